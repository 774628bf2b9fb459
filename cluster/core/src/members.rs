//! The cluster membership rows in shard 0 (nodes, replica assignments and join tokens), and the
//! transactions that change them.
//!
//! Invariants:
//! - Row kinds from [`KINDS_FIRST`] upwards belong to the cluster. Applications use lower kinds.
//! - Node ids and replica numbers are allocated from one row and are never reused.
//! - One atomic transaction uses a join token, allocates the node id and assigns its replica of
//!   shard 0.
//! - The leader of shard 0 assigns replicas, and each shard's leader performs the change.

mod admins;
mod codec;
mod directory;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod recovery;
pub mod steps;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::ids::{NodeId, ReplicaId, ShardId, Time};
use crate::rows::{Change, RowKey, Version};

pub use crate::machine::ReadReplicas;
pub use directory::{Admission, Directory, Founding, Wanted};

/// The version from which on every node keeps the authority's key itself, and no row has it.
pub const KEYS_SINCE: u32 = 2;
/// In the place of a key that was in its row: it may be in old logs and copies of them.
const KEY_WAS_LOGGED: &[u8] = b"was logged";

/// The version from which on administrators' certificates count only with a row.
pub const ADMINS_SINCE: u32 = 2;
/// Rows that there may be of administrators whose time is not over.
pub const ADMINS_MAX: usize = 1000;

/// The version from which on nodes can read [`crate::rows::Write::Leap`].
pub const LEAPS_SINCE: u32 = 2;

/// The version from which on nodes can read disk reports, compressed checkpoints and aliases.
pub const DISK_REPORTS_SINCE: u32 = 3;

/// The first version whose nodes can read several effects from one message.
pub const PACKED_EFFECTS_SINCE: u32 = 4;

/// The first version whose voters campaign in a different order for each shard.
pub const SHUFFLED_TURNS_SINCE: u32 = 4;

/// The first kind of row that is the cluster's own; all above are too.
pub const KINDS_FIRST: u8 = 240;
/// The version of the cluster that this build makes, and the newest that it can serve in.
///
/// What a version adds to logs, rows and messages between nodes is written only once the cluster
/// has it: then every member can read it.
pub const CLUSTER_VERSION: u32 = 4;

/// Kinds of rows. Numbers are never reused.
pub(crate) mod kind {
    pub(crate) const CLUSTER: u8 = 240;
    pub(crate) const AUTHORITY: u8 = 241;
    pub(crate) const NODE: u8 = 242;
    pub(crate) const NEXT: u8 = 243;
    pub(crate) const GRANT: u8 = 244;
    pub(crate) const REPLICAS: u8 = 245;
    /// Passed over by programs of version 1.
    pub(crate) const ADMIN: u8 = 246;
    /// Since cluster version 3.
    pub(crate) const READ_REPLICAS: u8 = 247;
}

const _: () = assert!(kind::CLUSTER >= KINDS_FIRST, "no kind of a user's");

/// Whether a row is one of the cluster's own.
#[must_use]
pub fn is_own(row: &RowKey) -> bool {
    row.kind >= KINDS_FIRST
}

/// The version that the cluster has from this change on, if the change is of its row.
#[must_use]
pub fn cluster_version(change: &Change) -> Option<u32> {
    let value = change.value.as_ref();
    let value = value.filter(|_| change.row == codec::single(kind::CLUSTER))?;
    let cluster = <Cluster as codec::Value>::decode(value).ok()?;
    Some(cluster.version)
}

/// The cluster's version according to these definitions; 0 before they have the cluster's row.
pub(crate) fn version_in(rows: &crate::rows::Rows) -> u32 {
    let row = rows.row(&codec::single(kind::CLUSTER));
    let cluster = row.and_then(|row| <Cluster as codec::Value>::decode(&row.value).ok());
    cluster.map_or(0, |cluster| cluster.version)
}

/// A value and the version of the write that made it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Versioned<V> {
    pub value: V,
    pub version: Version,
}

/// The cluster as a whole.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    pub id: u128,
    /// What all nodes can do; raised when the last one can.
    pub version: u32,
    /// For people.
    pub name: String,
    /// Queue shards, fixed.
    pub shards: u32,
    pub founded: Time,
}

/// The authority that signs the nodes' certificates. Not shown: the key is a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Authority {
    /// DER form.
    pub certificate: Bytes,
    /// Empty. Clusters of version 1 have the key here, in PEM form.
    pub key: Bytes,
    /// The one that it has replaced. Never in clusters of version 1.
    pub former: Option<FormerAuthority>,
}

/// An authority that signs no more, and that administrators may still know the cluster by.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormerAuthority {
    /// DER forms.
    pub certificate: Bytes,
    /// The certificate that it signed for its successor's key.
    pub cross_signed: Bytes,
}

/// Where a node is in its life.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeState {
    Active,
    /// It leads nothing, gets nothing new and serves no clients; it keeps its replicas.
    Draining,
    /// Everything moves away from it; then it is removed.
    Leaving,
    /// It is no member; its id is never given again.
    Removed,
}

/// A node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// For people.
    pub name: String,
    pub zone: String,
    /// Where other nodes and administrators reach it, `host:port` each.
    pub addresses: Vec<String>,
    pub amqp: Vec<String>,
    pub http: Vec<String>,
    pub state: NodeState,
    pub joined: Time,
    /// The public key that it asked to join with.
    pub key: Bytes,
}

/// The SHA-256 of an administrator's public key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct AdminKey(pub [u8; 32]);

/// A key that lets somebody administrate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Administrator {
    /// For people.
    pub name: String,
    /// The node in whose folder the key is.
    pub node: Option<NodeId>,
    pub made: Time,
    /// `None`: for as long as its node is a member.
    pub until: Option<Time>,
    /// Since when it does not count any more.
    pub revoked: Option<Time>,
}

/// What is given next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Next {
    pub node: NodeId,
    /// The lower half of the next replica's id.
    pub replica: u32,
}

/// The replicas that a shard is to have.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Replicas {
    /// The first one is to lead.
    pub voters: Vec<ReplicaId>,
    pub learners: Vec<ReplicaId>,
    /// Of nodes that had one before: members still, perhaps. They may be wanted again.
    pub retired: Vec<ReplicaId>,
    /// What these had agreed to was given up: they are never wanted again.
    pub lost: Vec<ReplicaId>,
    /// No members any more: their nodes are to forget them. Never wanted again.
    pub gone: Vec<ReplicaId>,
}

impl Node {
    /// Whether it takes part in the cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.state != NodeState::Removed
    }
}

impl Authority {
    /// The key, while nodes of version 1 may need it.
    #[must_use]
    pub fn logged_key(&self) -> Option<&Bytes> {
        let is_key = !self.key.is_empty() && self.key != KEY_WAS_LOGGED;
        is_key.then_some(&self.key)
    }

    /// Whether its key, or a former one, was in this row, and may be in files of the log.
    #[must_use]
    pub fn was_logged(&self) -> bool {
        self.key == KEY_WAS_LOGGED
    }
}

/// What operators call it by: the first bytes.
impl std::fmt::Display for AdminKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut first = self.0.iter().take(8);
        first.try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl Replicas {
    /// Voters and learners.
    pub fn all(&self) -> impl Iterator<Item = ReplicaId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// The replica that a node is to have, or had.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<ReplicaId> {
        let mut known = self.all().chain(self.retired.iter().copied());
        known.find(|replica| replica.node() == node)
    }

    /// The replica that a node is to have.
    #[must_use]
    pub fn on(&self, node: NodeId) -> Option<ReplicaId> {
        self.all().find(|replica| replica.node() == node)
    }
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authority(..)")
    }
}

/// Shard 0 and all queue shards.
pub fn all_shards(shards: u32) -> impl Iterator<Item = ShardId> {
    (0..=shards).map(ShardId)
}
