//! The typed rows of the definitions (vhosts, users, exchanges, queues, bindings and others) and
//! their encoding.
//!
//! Invariants:
//! - A value starts with a version byte. Decoding any bytes returns a value or a [`RowError`].
//! - A key is a list of length-prefixed parts, starting with the vhost, so rows of one kind with a
//!   common prefix are adjacent.
//! - Kinds are numbered in dependency order: a vhost sorts before its exchanges and queues, and
//!   those sort before their bindings.
//!
//! Each file's header gives the layout of its row. Changing a layout requires a new version byte.

use warren_cluster_core::ids::ShardId;

pub mod arguments;
mod author;
mod batching;
mod binding;
pub mod changes;
mod client_rule;
mod codec;
mod connection;
mod declare;
pub mod decode_check;
pub mod delivery_rate;
pub mod equivalence;
mod exchange;
pub mod grouping;
mod incarnation;
pub mod limits;
mod link_state;
pub mod links;
pub mod mqtt;
mod mute;
mod optional_checks;
mod parameter;
mod pattern;
mod pause;
mod permission;
mod policy;
pub mod policy_settings;
mod queue;
mod queue_options;
mod quota;
pub mod shard_choice;
mod tombstone;
mod user;
mod vhost;
mod web_session;

pub use author::Author;
pub use batching::StoreBatches;
pub use batching::TRANSACTION_BYTES_MAX;
pub(crate) use batching::TransactionBatcher;
pub(crate) use binding::BindingFields;
pub use binding::{BindingKey, canonical_arguments};
pub use client_rule::{ClientFacts, ClientRule, RuleKind, Selector};
pub use codec::RowError;
pub use connection::ConnectionRow;
pub use declare::{Bind, DeclareExchange, DeclareQueue, DestinationKind};
pub use exchange::{
    ExchangeKey, ExchangeKind, ExchangeRow, HOLDING_QUEUE, OwnQueue, Predeclared, deduplication,
    delayed_type, history_length,
};
pub use incarnation::{IncarnationRow, NodeIncarnation};
pub use link_state::{LINK_STATE_SINCE, LinkKey, LinkState, StreamPosition, link_hash};
pub use mute::Mute;
pub use optional_checks::{InitialVersion, OptionalCheck};
pub use parameter::{CLUSTER_NAME, ParameterKey, ParameterRow};
pub use pattern::{Pattern, PatternError};
pub use pause::Pause;
pub use permission::{PermissionKey, PermissionRow, TopicPermissionKey, TopicPermissionRow};
pub use policy::{ApplyTo, PolicyKey, PolicyKind, PolicyRow};
pub use queue::{Owner, QueueKey, QueueKind, QueueRow};
pub use queue_options::{
    DEFAULT_LIMITS, DeadLetterTarget, Deduplication, DelayedRetry, LOSSLESS_SINCE, Overflow,
    QueueOptions, Retention,
};
pub use quota::{DefaultQuotas, Quota, Quotas};
pub use tombstone::Tombstone;
pub use user::{GENERATIONS_SINCE, HashingAlgorithm, UserKey, UserLimits, UserRow};
pub use vhost::{VhostKey, VhostLimits, VhostRow};
pub use web_session::WebSessionRow;

/// Kinds of rows. Numbers are never reused.
pub mod kind {
    pub const VHOST: u8 = 1;
    pub const USER: u8 = 2;
    pub const PERMISSION: u8 = 3;
    pub const TOPIC_PERMISSION: u8 = 4;
    pub const EXCHANGE: u8 = 5;
    pub const QUEUE: u8 = 6;
    pub const BINDING: u8 = 7;
    pub const TOMBSTONE: u8 = 8;
    pub const PARAMETER: u8 = 10;
    pub const POLICY: u8 = 11;
    pub const INCARNATION: u8 = 12;
    pub const CONNECTION: u8 = 13;
    pub const WEB_SESSION: u8 = 14;
    pub const LINK_STATE: u8 = 15;
    /// No such row is ever stored. See [`super::Author`].
    pub const AUTHOR: u8 = 16;
    /// Marks a binding to a recent-history exchange until it has received the history. The row has
    /// the binding's key and store, and an empty value.
    pub const PENDING_REPLAY: u8 = 17;
}

/// The first cluster version whose nodes know [`kind::PENDING_REPLAY`], and the other formats that
/// complete the history of a new binding.
pub const PENDING_REPLAYS_SINCE: u32 = 6;

/// The store that contains a row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum RowStore {
    /// The row is in shard 0, which every node replicates.
    Replicated,
    /// On the client's node, without a log. Only that node writes the row, and it sends copies to
    /// the other nodes. This store has the exclusive queues whose names no other client can
    /// declare, and the bindings to them.
    Local,
}

impl RowStore {
    /// The shard whose state machine contains the store's rows.
    #[inline]
    #[must_use]
    pub fn shard(self) -> ShardId {
        match self {
            Self::Replicated => ShardId::DEFINITIONS,
            Self::Local => ShardId::LOCAL_DEFINITIONS,
        }
    }

    /// The store in this shard, or `None` for a shard of queues.
    #[inline]
    #[must_use]
    pub fn of_shard(shard: ShardId) -> Option<Self> {
        match shard {
            ShardId::DEFINITIONS => Some(Self::Replicated),
            ShardId::LOCAL_DEFINITIONS => Some(Self::Local),
            _ => None,
        }
    }

    /// The store for a queue. `has_unique_name` means that the same name cannot be declared on
    /// another node.
    #[inline]
    #[must_use]
    pub fn of_queue(exclusive: bool, has_unique_name: bool) -> Self {
        if exclusive && has_unique_name {
            Self::Local
        } else {
            Self::Replicated
        }
    }

    /// The store for a binding between objects in these stores.
    #[must_use]
    pub fn of_binding(source: Self, destination: Self) -> Self {
        source.max(destination)
    }
}

/// The byte for a destination kind in a binding's key. Queues sort before exchanges.
fn destination_byte(kind: DestinationKind) -> u8 {
    match kind {
        DestinationKind::Queue => 0,
        DestinationKind::Exchange => 1,
    }
}

#[cfg(test)]
mod tests;
