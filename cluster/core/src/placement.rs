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
//! 6. All nodes handle about the same message load. Only the [`driver`] measures that.
//!
//! Invariants:
//! - A shard whose membership does not match its row yet is not changed, unless it waits for an
//!   unusable node.
//! - A shard without a majority is reported and not changed.
//! - A shard with a replica down is moved only to replace that replica.
//! - A node gets a replica only if a fifth of its space for messages stays free.
//! - A balanced cluster gives an empty layout, and no layout reverses an earlier one.

mod balance;
pub mod driver;
mod facts;
mod layout;
mod leaders;
mod load;
mod paths;
mod problems;
mod risk;
mod target;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::fmt;

use crate::consensus::Members;
use crate::ids::{Index, NodeId, ReplicaId, ShardId, Time};
use crate::lane::DiskStatus;
use crate::members::{ReadReplicas, Wanted};
pub use problems::{Problem, problems};
pub use risk::{needs_node, nodes_of_zone, quorum_risk, would_break};
pub use view::{Known, cluster, gone};

/// What an operator wants of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeState {
    Active,
    /// Leads nothing and gets no new copies; keeps those that it has.
    Draining,
    /// Everything moves away.
    Removed,
}

/// A node as the cluster knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    pub id: NodeId,
    /// Nodes that fail together have the same.
    pub zone: String,
    pub state: NodeState,
    /// Since when the node is not heard of; `None` when it is alive.
    pub down_since: Option<Time>,
    /// `None` if the node does not report its disk.
    pub disk: Option<DiskStatus>,
}

/// A copy of a shard that the definitions' rows name, whether it is a member yet or not.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replica {
    pub id: ReplicaId,
    /// How far it has the log, as far as the leader knows.
    pub matched: Option<Index>,
}

/// A logged shard as its leader, or else the definitions' rows, know it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shard {
    pub id: ShardId,
    pub members: Members,
    pub replicas: Vec<Replica>,
    /// What its row says.
    pub wanted: Wanted,
    pub leader: Option<NodeId>,
    pub committed: Index,
    /// Bytes of its live messages.
    pub weight: u64,
    /// Members that have not caught up with the leader.
    pub lagging: Vec<ReplicaId>,
    /// Its members are on their way to what the row says, and will come to it.
    pub is_busy: bool,
}

/// All that a plan is made from.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub shards: Vec<Shard>,
    pub read_replicas: BTreeMap<ShardId, ReadReplicas>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// Copies of a shard, where there are as many nodes.
    pub replication: usize,
    /// Voters of the definitions shard at most; the other nodes learn.
    pub definitions_voters: usize,
    /// Copies of queue shards that are filled at the same time. Shards with next to nothing in
    /// their logs do not count: a new cluster has all its replicas soon.
    pub copying_max: usize,
    /// Rows that change votes or the lead at a time.
    pub changes_max: usize,
    /// How long a node is down before its copies are made anew elsewhere.
    pub replace_after_millis: u64,
    /// A learner gets the vote when it has all but this many of the entries.
    pub lag_entries_max: u64,
    /// Weight moves only if that takes at least this share of a node's mean weight away from the
    /// heavier node..
    pub weight_gain_percent: u64,
    /// ..and at least this many bytes.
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

/// Why something is to be done.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reason {
    /// There are fewer copies than wanted.
    Missing,
    /// This node is down for longer than the delay.
    Down(NodeId),
    /// This node is being removed.
    Removed(NodeId),
    /// More or fewer voters are wanted, or others.
    Voters,
    /// A policy requests more read replicas.
    ReadReplicas,
    /// Two copies are in one zone while another zone has room.
    Zones,
    /// This node has more copies than others.
    Copies(NodeId),
    /// This node has more weight than others.
    Weight(NodeId),
    /// This node, which leads, drains.
    Draining(NodeId),
    /// The leader's copy is to go.
    Replaced,
    /// This node leads more than others.
    Leaders(NodeId),
    /// This node handles more messages than others.
    Load(NodeId),
}

/// What a shard's row becomes, and why.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    pub shard: ShardId,
    pub wanted: Wanted,
    pub reason: Reason,
}

/// A copy that moves, or is made; may wait for its turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    pub shard: ShardId,
    pub from: Option<NodeId>,
    pub to: NodeId,
    pub reason: Reason,
}

/// Why nothing can be done for a shard though something ought to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Hold {
    #[error("only {alive} of {voters} voters are alive: no majority")]
    NoMajority { alive: usize, voters: usize },
    #[error("the shard has no leader")]
    NoLeader,
    #[error("no other node can take over the replica on node {0}")]
    NoRoom(NodeId),
    #[error("no node has enough free disk space for another replica")]
    NoDiskSpace,
}

/// What to write into rows now, and what will be left to do.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Layout {
    /// In the order of their urgency.
    pub changes: Vec<Change>,
    /// Changes that wait for their turn.
    pub waiting: usize,
    /// All copies that are to be made, those of `changes` too, as far as can be foreseen.
    pub moves: Vec<Move>,
    pub held: Vec<(ShardId, Hold)>,
}

impl Layout {
    /// Whether all is where it belongs, or on its way there.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.waiting == 0 && self.moves.is_empty()
    }
}

/// What to write next. Also a dry run: nothing is done by asking.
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
            Self::Copies(node) => write!(f, "node {node} has more replicas than other nodes"),
            Self::Weight(node) => write!(f, "node {node} stores more data than other nodes"),
            Self::Draining(node) => write!(f, "node {node} is draining"),
            Self::Replaced => write!(f, "the leader's replica is being removed"),
            Self::Leaders(node) => write!(f, "node {node} leads more shards than other nodes"),
            Self::Load(node) => write!(f, "node {node} handles more messages than other nodes"),
        }
    }
}
