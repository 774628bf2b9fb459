//! The events that the rest of the node sends to a session.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::batch::Outcome;
use warren_cluster_core::rows::{Change, Committed, Version};

use crate::auth::LoginError;
use crate::auth::external::Decision;
use crate::auth::identity::Identity;
use crate::definitions::{UserKey, UserRow, VhostKey, VhostRow, kind};
use crate::dispatch::reply_address::ReplyAddress;
use crate::ids::Token;
use crate::shard::effect::{Delivered, Effect};
use crate::topology::Topology;

/// The text of [`Event::Close`] when the node stops.
pub const STOP_TEXT: &str = "broker forced connection closure with reason 'shutdown'";
/// The part of the reason in [`Event::Blocked`] that stands for a memory alarm.
pub const LOW_ON_MEMORY: &str = "low on memory";

/// An event for one session. The events of one shard arrive in order. The topology that is passed
/// with an event is at least as new as the event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The outcome of a batch of publishes.
    Done { number: u64, outcome: Outcome },
    /// The publishes of a batch may be confirmed, because only subscribers on a slow node still
    /// lack them. [`Self::Done`] follows, and is never a refusal.
    ConfirmedEarly { number: u64 },
    /// The outcome of a transaction.
    Committed { token: Token, committed: Committed },
    /// The node could not accept a transaction, because it is stopping or its log is full.
    NotCommitted { token: Token },
    /// Whether the requested rows are in the topology. Their node may be unreachable.
    CaughtUp { token: Token, is_known: bool },
    /// An effect from a queue's leader.
    Shard(Effect),
    /// Leaders may have requeued the deliveries that arrived before this event and are not written
    /// yet.
    DeliveriesRequeued,
    /// This node has lost its lease on the definitions.
    Isolated,
    /// A reply for a channel's direct reply consumer. It is dropped if the nonce belongs to an
    /// earlier consumer.
    DirectReply {
        address: ReplyAddress,
        message: Bytes,
    },
    /// The result of the login request from `ClientSession::take_login`.
    LoggedIn(Result<Identity, LoginError>),
    /// A backend's decision, or `None` if the backend is unavailable.
    Authorized {
        token: Token,
        decision: Option<Decision>,
    },
    /// Publishers are blocked for this reason (such as "low on memory"), or unblocked if `None`.
    Blocked(Option<Arc<str>>),
    /// The server closes the connection: 320 CONNECTION_FORCED with this text.
    Close { text: Arc<str> },
    /// Like [`Self::Close`], but the client first gets up to `millis` to acknowledge its messages
    /// of ordered groups.
    Finish { text: Arc<str>, millis: u64 },
    /// Closes the connection if it uses one of these vhosts or users. It is sent to every session
    /// of the node.
    Deleted(Arc<[Deletion]>),
    /// Consumers of these users may have lost their permission. It is sent to every session of the
    /// node.
    PermissionsChanged(UserVhosts),
    /// A vhost or a user has a new limit, towards which open connections count, or its quotas have
    /// changed. It is sent to every session of the node.
    LimitAdded,
    /// A ban or a trace has changed that may apply to this session's MQTT client.
    ClientRulesChanged,
}

/// A list of pairs of a user and a vhost.
pub type UserVhosts = Arc<BTreeSet<(Arc<str>, Arc<str>)>>;

/// The deletion of a vhost or a user, which closes their connections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Deletion {
    pub name: Arc<str>,
    pub is_vhost: bool,
    /// The version of the write that deleted it.
    pub version: Version,
}

impl Deletion {
    /// The deletion that a change represents, if any. A checkpoint shows a deleted and recreated
    /// user or vhost only as a new generation, which differs from that in the topology `before`.
    #[must_use]
    pub fn of(change: &Change, before: &Topology) -> Option<Self> {
        let key = &change.row.key;
        let (name, is_vhost) = match change.row.kind {
            kind::VHOST => (VhostKey::decode(key).ok()?.name, true),
            kind::USER => (UserKey::decode(key).ok()?.name, false),
            _ => return None,
        };
        let is_kept = match &change.value {
            Some(value) if is_vhost => {
                VhostRow::decode(value).ok()?.generation == before.vhost(name)?.row().generation
            }
            Some(value) => {
                UserRow::decode(value).ok()?.generation == before.user(name)?.row.generation
            }
            None => false,
        };
        if is_kept {
            return None;
        }
        Some(Self {
            name: name.into(),
            is_vhost,
            version: change.version,
        })
    }
}

/// Formats the deletion as RabbitMQ's reply text.
impl fmt::Display for Deletion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_vhost { "vhost" } else { "user" };
        write!(f, "{kind} '{}' is deleted", self.name)
    }
}

/// The reply text for connections whose user's password was changed.
pub(crate) fn password_changed(user: &str) -> String {
    format!("password of user '{user}' was changed")
}

impl Event {
    /// Marks the event's messages as redelivered, because another consumer may have received them.
    pub fn mark_redelivered(&mut self) {
        match self {
            Self::Shard(Effect::Deliver { messages, .. }) => mark(messages),
            Self::Shard(Effect::GetResult { message, .. }) => mark(message.as_mut_slice()),
            _ => {}
        }
    }
}

/// Marks messages as redelivered.
pub(crate) fn mark(messages: &mut [Delivered]) {
    messages.iter_mut().for_each(|it| it.redelivered = true);
}
