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
pub use directory::{Admission, Bootstrap, Directory, Wanted};

/// The first cluster version in which every node stores the CA's key itself, so that no row
/// contains it.
pub const KEYS_SINCE: u32 = 2;
/// The marker that replaces the CA's key in its row. It records that old logs and their copies may
/// still contain the key.
const KEY_WAS_LOGGED: &[u8] = b"was logged";

/// The first cluster version in which an administrator's certificate is valid only if it has a row.
pub const ADMINS_SINCE: u32 = 2;
/// The maximum number of administrators that have not expired.
pub const ADMINS_MAX: usize = 1000;

/// The first cluster version whose nodes recognise a [`crate::machine::Machine::gap_notice`].
pub const GAP_NOTICES_SINCE: u32 = 6;

/// The first cluster version whose nodes can read large probes and the reasons of handovers.
pub const HANDOVERS_SINCE: u32 = 6;

/// Row kinds from this one upwards belong to the cluster.
pub const KINDS_FIRST: u8 = 240;
/// The cluster version that this build bootstraps, and the newest that it supports.
///
/// A version's new log entries, rows and peer messages are written only once the cluster has that
/// version, because only then can every member read them.
pub const CLUSTER_VERSION: u32 = 6;
/// The cluster version of the previous release. Nodes do not link with older peers, so they use
/// this version's features even if the cluster's row is lower (decision 0192).
pub const OLDEST_CLUSTER_VERSION: u32 = 5;

/// The kinds of the cluster's rows. Numbers are never reused.
pub(crate) mod kind {
    pub(crate) const CLUSTER: u8 = 240;
    pub(crate) const AUTHORITY: u8 = 241;
    pub(crate) const NODE: u8 = 242;
    pub(crate) const NEXT: u8 = 243;
    pub(crate) const GRANT: u8 = 244;
    pub(crate) const REPLICAS: u8 = 245;
    /// An administrator's row. Nodes of cluster version 1 ignore it.
    pub(crate) const ADMIN: u8 = 246;
    /// The row with the shards' read replicas. It exists since cluster version 3.
    pub(crate) const READ_REPLICAS: u8 = 247;
    // 248 is the kind of `rows::RowGap`. It exists since cluster version 4.
    // 252 is `rows::MISSED_COPIES_KIND`. It exists since cluster version 5.
}

const _: () = assert!(
    kind::CLUSTER >= KINDS_FIRST,
    "the cluster's kinds are reserved"
);

/// Whether a row belongs to the cluster, and not to the application.
#[must_use]
pub fn is_own(row: &RowKey) -> bool {
    row.kind >= KINDS_FIRST
}

/// The cluster version that this change sets, if it changes the cluster's row.
#[must_use]
pub fn cluster_version(change: &Change) -> Option<u32> {
    let value = change.value.as_ref();
    let value = value.filter(|_| change.row == codec::single(kind::CLUSTER))?;
    let cluster = <Cluster as codec::Value>::decode(value).ok()?;
    Some(cluster.version)
}

/// The cluster version in these definitions, or 0 if they do not have the cluster's row yet.
pub(crate) fn version_in(rows: &crate::rows::Rows) -> u32 {
    let row = rows.row(&codec::single(kind::CLUSTER));
    let cluster = row.and_then(|row| <Cluster as codec::Value>::decode(&row.value).ok());
    cluster.map_or(0, |cluster| cluster.version)
}

/// Whether these definitions show that the node was removed from the cluster.
pub(crate) fn is_removed_in(rows: &crate::rows::Rows, node: NodeId) -> bool {
    let row = rows.row(&codec::node_key(node));
    let node = row.and_then(|row| <Node as codec::Value>::decode(&row.value).ok());
    node.is_some_and(|node| !node.is_member())
}

/// A value and the version of the write that stored it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Versioned<V> {
    pub value: V,
    pub version: Version,
}

/// The cluster's identity and fixed settings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    pub id: u128,
    /// The cluster version. It is raised once every node supports the higher one.
    pub version: u32,
    /// The display name.
    pub name: String,
    /// The number of queue shards, which never changes.
    pub shards: u32,
    pub created_at: Time,
}

/// The certificate authority (CA) that signs the nodes' certificates. `Debug` hides the fields,
/// because the key is a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificateAuthority {
    /// The CA's certificate in DER form.
    pub certificate: Bytes,
    /// In a cluster of version 1, the CA's key in PEM form. Otherwise it is empty, or marks that a
    /// key was logged.
    pub key: Bytes,
    /// The CA that this one has replaced. It is never set in a cluster of version 1.
    pub former: Option<FormerCertificateAuthority>,
}

/// A previous CA. It no longer signs certificates, but administrators may still trust it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormerCertificateAuthority {
    /// The previous CA's certificate in DER form.
    pub certificate: Bytes,
    /// The certificate that the previous CA signed for its successor's key, in DER form.
    pub cross_signed: Bytes,
}

/// A node's membership state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeState {
    Active,
    /// The node leads no shards, gets no new replicas and serves no clients. It keeps its replicas.
    Draining,
    /// All replicas are moving off the node, after which it is removed.
    Leaving,
    /// The node is no longer a member. Its id is never reused.
    Removed,
}

/// A node's row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// The display name.
    pub name: String,
    pub zone: String,
    /// The addresses for other nodes and administrators, each as `host:port`.
    pub addresses: Vec<String>,
    pub amqp: Vec<String>,
    pub http: Vec<String>,
    pub state: NodeState,
    pub joined: Time,
    /// The public key with which the node joined.
    pub key: Bytes,
}

/// The SHA-256 of an administrator's public key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct AdminKey(pub [u8; 32]);

/// An administrator, who is identified by a public key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Administrator {
    /// The display name.
    pub name: String,
    /// The node whose data directory holds the key, if any.
    pub node: Option<NodeId>,
    pub made: Time,
    /// The expiry time. `None` means that the key is valid while its node is a member.
    pub until: Option<Time>,
    /// When the key was revoked.
    pub revoked: Option<Time>,
}

/// The next ids to allocate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Next {
    pub node: NodeId,
    /// The lower 32 bits of the next replica's id.
    pub replica: u32,
}

/// The replicas that are assigned to a shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Replicas {
    /// The first voter is the preferred leader.
    pub voters: Vec<ReplicaId>,
    pub learners: Vec<ReplicaId>,
    /// Replicas that are no longer assigned, but may still be members. They can be assigned again.
    pub retired: Vec<ReplicaId>,
    /// Replicas whose data a forced recovery has abandoned. They are never assigned again.
    pub abandoned: Vec<ReplicaId>,
    /// Former members that their nodes must delete. They are never assigned again.
    pub to_delete: Vec<ReplicaId>,
}

impl Node {
    /// Whether the node has not been removed from the cluster.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.state != NodeState::Removed
    }
}

impl CertificateAuthority {
    /// The CA's key, if the row still has it for nodes of version 1.
    #[must_use]
    pub fn logged_key(&self) -> Option<&Bytes> {
        let is_key = !self.key.is_empty() && self.key != KEY_WAS_LOGGED;
        is_key.then_some(&self.key)
    }

    /// Whether this key or an earlier one used to be in the row, and may still be in the log's
    /// files.
    #[must_use]
    pub fn was_logged(&self) -> bool {
        self.key == KEY_WAS_LOGGED
    }
}

/// Displays the first eight bytes, by which operators refer to the key.
impl std::fmt::Display for AdminKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut first = self.0.iter().take(8);
        first.try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl Replicas {
    /// The assigned voters and learners.
    pub fn all(&self) -> impl Iterator<Item = ReplicaId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    /// The node's assigned or retired replica.
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<ReplicaId> {
        let mut known = self.all().chain(self.retired.iter().copied());
        known.find(|replica| replica.node() == node)
    }

    /// The node's assigned replica.
    #[must_use]
    pub fn on(&self, node: NodeId) -> Option<ReplicaId> {
        self.all().find(|replica| replica.node() == node)
    }
}

impl std::fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Authority(..)")
    }
}

/// Shard 0 and all queue shards.
pub fn all_shards(shards: u32) -> impl Iterator<Item = ShardId> {
    (0..=shards).map(ShardId)
}
