//! Plans which nodes hold the replicas of each shard, and which node leads it.
//!
//! [`layout()`] is a pure, stateless function of the cluster, the options and the time. The leader
//! of the definitions shard calls it repeatedly and writes the result into the shards' rows. Each
//! shard's leader then changes its membership to match its row ([`crate::members::steps`]).
//! [`driver`] schedules both.
//!
//! Goals, in order of priority:
//! 1. Each shard has the configured number of replicas and an odd number of voters. Every node has
//!    the definitions. A two-node cluster has one voter and one learner. Read replicas are further
//!    learners.
//! 2. Replicas leave nodes that are removed, or down for longer than a delay, as soon as another
//!    node can take them.
//! 3. A shard's replicas span as many zones as possible.
//! 4. All nodes have the same number of replicas, and then about the same weight.
//! 5. All nodes lead the same number of shards, and a draining node leads none.
//! 6. A shard whose consumers wait for many round trips is led by their node.
//! 7. All nodes handle about the same message load. Only the [`driver`] measures goals 6 and 7.
//!
//! Invariants:
//! - A shard whose membership does not match its row yet is not changed, unless it waits for an
//!   unusable node.
//! - A shard without a majority is reported and not changed.
//! - A shard with a replica down is moved only to replace that replica.
//! - A node gets a replica only if a fifth of its space for messages stays free.
//! - A balanced cluster gives an empty layout, and no layout reverses an earlier one.

mod backoff;
mod balance;
pub mod driver;
mod facts;
mod layout;
mod leaders;
mod load;
mod paths;
mod risk;
mod target;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::fmt;

use crate::consensus::Members;
use crate::ids::{Index, NodeId, ReplicaId, ShardId, Time};
use crate::lane::{DiskStatus, PeerStatus};
use crate::members::{ReadReplicas, Wanted};
pub use risk::{
    Defect, RiskCause, StopRisk, drain_risk, nodes_of_zone, quorum_risk, removal_risk, stop_risk,
};
pub use view::{ReportedState, cluster, removable_node};

/// The state that an operator has requested for a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeState {
    Active,
    /// The node leads no shards and gets no new replicas, but keeps its current ones.
    Draining,
    /// All replicas move off the node.
    Removed,
}

/// A node as input for placement.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    pub id: NodeId,
    /// Nodes that can fail together have the same zone.
    pub zone: String,
    pub state: NodeState,
    /// Since when the node has been unreachable, or `None` if it is alive.
    pub down_since: Option<Time>,
    /// `None` if the node does not report its disk.
    pub disk: Option<DiskStatus>,
}

/// A replica that is assigned in the shard's row. It may not be a member yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replica {
    pub id: ReplicaId,
    /// The last entry that the replica has, as far as the leader knows.
    pub matched: Option<Index>,
}

/// A logged shard as its leader reports it, or else as its row describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shard {
    pub id: ShardId,
    pub members: Members,
    pub replicas: Vec<Replica>,
    /// The assignment in the shard's row.
    pub wanted: Wanted,
    pub leader: Option<NodeId>,
    pub committed: Index,
    /// The bytes of the shard's live messages.
    pub weight: u64,
    /// Members that have not caught up with the leader.
    pub lagging: Vec<ReplicaId>,
    /// A membership change towards the row is in progress, and can complete.
    pub is_busy: bool,
}

/// The complete input for a layout.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub shards: Vec<Shard>,
    pub read_replicas: BTreeMap<ShardId, ReadReplicas>,
    /// Each node's view of the others. Only the judgement of stops and removals uses it.
    pub peers: BTreeMap<NodeId, PeerStatus>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// The number of replicas per shard, if there are enough nodes.
    pub replication: usize,
    /// The maximum number of voters of shard 0. All other nodes are learners.
    pub definitions_voters: usize,
    /// The number of replicas of queue shards that are rebuilt concurrently. Nearly empty shards do
    /// not count, so that a new cluster gets all its replicas soon.
    pub copying_max: usize,
    /// The number of shards that change their voters or their leader concurrently.
    pub changes_max: usize,
    /// How long a node must be down before its replicas are rebuilt on other nodes.
    pub replace_after_millis: u64,
    /// A learner counts as caught up if it lacks at most this many entries.
    pub lag_entries_max: u64,
    /// Replicas move to balance weight only if that relieves the heavier node by this percentage of
    /// the mean weight per node.
    pub weight_gain_percent: u64,
    /// A move to balance weight must also relieve the heavier node by this many bytes.
    pub weight_gain_min_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            replication: 3,
            definitions_voters: 5,
            copying_max: 8,
            changes_max: 16,
            replace_after_millis: 10 * 60 * 1000,
            lag_entries_max: 1000,
            weight_gain_percent: 10,
            weight_gain_min_bytes: 256 << 20,
        }
    }
}

/// The numbers of a shard's replicas, and of the voters among them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardSize {
    pub replicas: usize,
    pub voters: usize,
}

impl Options {
    /// The size that placement gives a queue shard in a cluster of this many nodes. Shard 0 is at
    /// least as large. Code that waits for replicas must use this, or it may wait forever.
    #[must_use]
    pub fn shard_size(&self, nodes: usize) -> ShardSize {
        let replicas = nodes.min(self.replication).max(1);
        let voters = facts::odd(replicas);
        ShardSize { replicas, voters }
    }

    /// Whether the shards of a cluster of this many nodes keep a majority without any one node.
    #[must_use]
    pub fn has_spare_voter(&self, nodes: usize) -> bool {
        self.shard_size(nodes).voters > 1
    }
}

/// The reason for a change of placement.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reason {
    /// The shard has too few replicas.
    Missing,
    /// This node has been down for longer than the replacement delay.
    Down(NodeId),
    /// This node is being removed.
    Removed(NodeId),
    /// The number or the choice of voters must change.
    Voters,
    /// A policy requests more read replicas.
    ReadReplicas,
    /// Two replicas are in one zone, while another zone could take one.
    Zones,
    /// This node has more replicas than others.
    ReplicaCount(NodeId),
    /// This node stores more bytes than others.
    Weight(NodeId),
    /// The leader's node is draining.
    Draining(NodeId),
    /// The leader's replica is being removed.
    Replaced,
    /// This node leads more shards than others.
    Leaders(NodeId),
    /// This node handles more messages than others.
    Load(NodeId),
    /// The consumers on this node wait for many round trips to another node.
    Consumers(NodeId),
}

/// A shard's new assignment, and the reason for it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub shard: ShardId,
    pub wanted: Wanted,
    pub reason: Reason,
}

/// A replica that is to be moved or created, now or in a later layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    pub shard: ShardId,
    pub from: Option<NodeId>,
    pub to: NodeId,
    pub reason: Reason,
}

/// The reason why a shard's placement cannot be corrected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("only {alive} of {voters} voters are alive: no majority")]
    NoMajority { alive: usize, voters: usize },
    #[error("the shard has no leader")]
    NoLeader,
    #[error("no other node can take over the replica on node {0}")]
    NoRoom(NodeId),
    #[error("no node has enough free disk space for another replica")]
    NoDiskSpace,
}

/// The changes to write into the rows now, and the work that remains.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Layout {
    /// The changes to make now, most urgent first.
    pub changes: Vec<Change>,
    /// The number of changes that are postponed by the limits on concurrent changes.
    pub waiting: usize,
    /// All foreseeable replica moves, including those of `changes`.
    pub moves: Vec<Move>,
    pub blocked: Vec<(ShardId, Obstacle)>,
}

impl Layout {
    /// Whether every replica is in place or already moving there.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.waiting == 0 && self.moves.is_empty()
    }
}

/// Computes the next changes. It has no side effects, so it also serves as a dry run.
#[must_use]
pub fn layout(cluster: &Cluster, options: &Options, now: Time) -> Layout {
    let facts = facts::Facts::new(cluster, options, now);
    let targets = target::all(&facts);
    layout::layout(&facts, &targets)
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => write!(f, "too few replicas"),
            Self::Down(node) => write!(f, "node {node} is down"),
            Self::Removed(node) => write!(f, "node {node} is being removed"),
            Self::Voters => write!(f, "the set of voters must change"),
            Self::ReadReplicas => write!(f, "too few read replicas"),
            Self::Zones => write!(f, "spreading replicas across zones"),
            Self::ReplicaCount(node) => write!(f, "node {node} has more replicas than other nodes"),
            Self::Weight(node) => write!(f, "node {node} stores more data than other nodes"),
            Self::Draining(node) => write!(f, "node {node} is draining"),
            Self::Replaced => write!(f, "the leader's replica is being removed"),
            Self::Leaders(node) => write!(f, "node {node} leads more shards than other nodes"),
            Self::Load(node) => write!(f, "node {node} handles more messages than other nodes"),
            Self::Consumers(node) => write!(f, "moving a leader to its consumers on node {node}"),
        }
    }
}
