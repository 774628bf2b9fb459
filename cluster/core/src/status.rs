//! The state of shards, disks and peers as a lane reports it, for operators and for placement.

use std::collections::{BTreeMap, BTreeSet};

use crate::consensus::Members;
use crate::ids::{Index, NodeId, ReplicaId, ShardId, Term};
use crate::impediment::{Impediment, Reason};
use crate::machine::RoundTrips;

/// A shard as this node knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardStatus {
    pub shard: ShardId,
    /// This node's replica, if it has one.
    pub replica: Option<ReplicaId>,
    pub leader: Option<(Term, NodeId)>,
    pub members: Members,
    pub applied: (Index, Term),
    pub committed: Index,
    /// The index and term of the replica's last log entry.
    pub last: (Index, Term),
    /// The last entry that each member has. It is empty unless this node is the leader.
    pub matched: Vec<(ReplicaId, Index)>,
    pub health: ShardHealth,
}

impl ShardStatus {
    /// The last entry that a member is known to have.
    #[must_use]
    pub fn matched_by(&self, member: ReplicaId) -> Index {
        let found = self.matched.iter().find(|it| it.0 == member);
        found.map_or(Index(0), |it| it.1)
    }

    /// Whether a replica is a voter that has all committed entries.
    #[must_use]
    pub fn is_up_to_date(&self, replica: ReplicaId) -> bool {
        self.members.voters.contains(&replica) && self.matched_by(replica) >= self.committed
    }
}

/// A shard's size, lag and disk problems.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardHealth {
    /// The leader's consumers. Only the leader's own node knows the number.
    pub consumers: u64,
    /// Members that are more than about a second behind; empty unless this node is the leader.
    pub lagging: Vec<ReplicaId>,
    /// The reasons why members should not lead. A member can have several.
    pub impediments: Vec<(ReplicaId, Impediment)>,
    /// Why this node has become the leader, if it is.
    pub leader_reason: Option<Reason>,
    /// This node is the leader, and publishes wait for disk space.
    pub is_blocked: bool,
    /// Bytes of live messages. A body counts once for each queue that has it.
    pub bytes: u64,
    /// The bytes that this replica has applied since its start, plus a fixed cost per command.
    pub work: u64,
    /// The round trips that consumers have waited for. Only the leader counts them.
    pub round_trips: RoundTrips,
    /// Set while this node's replica catches up from a checkpoint.
    pub catch_up: Option<CatchUp>,
}

impl ShardHealth {
    /// The members whose disk, links or process have a lasting fault. Each can appear repeatedly.
    pub fn impaired(&self) -> impl Iterator<Item = ReplicaId> {
        let lasting = self.impediments.iter().filter(|it| it.1.is_lasting_fault());
        lasting.map(|it| it.0)
    }

    #[must_use]
    pub fn is_impaired(&self, member: ReplicaId) -> bool {
        self.impaired().any(|it| it == member)
    }
}

/// The progress of a replica that catches up from a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CatchUp {
    pub done_bytes: u64,
    /// The size of the transfer. It includes the missing bodies once the checkpoint has arrived.
    pub total_bytes: u64,
    pub waits_for_space: bool,
    /// An estimate from the recent rate. It is `None` unless bodies are arriving.
    pub seconds_left: Option<u64>,
}

/// The state of a node's disk, for status and placement.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskStatus {
    /// Bytes left for publishes. `None` means that the disk is full.
    pub free_bytes: Option<u64>,
    /// Bytes of the messages that the node's replicas hold.
    pub live_bytes: u64,
    pub sync_micros: u64,
    pub is_slow: bool,
}

/// A node's view of the other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PeerStatus {
    /// The nodes with which it has a working link.
    pub direct: BTreeSet<NodeId>,
    /// The nodes that it reaches directly or through a relay.
    pub reached: BTreeSet<NodeId>,
    /// The nodes whose disk is full, or was full a moment ago. They can include the node itself.
    pub full: BTreeSet<NodeId>,
    /// The nodes with which it keeps losing contact. The cause can be at either end.
    pub suspected: BTreeSet<NodeId>,
    /// The nodes that keep failing, according to all reports. They can include the node itself.
    pub unsteady: BTreeMap<NodeId, Failures>,
    /// The node has begun a graceful shutdown.
    pub is_stopping: bool,
}

/// A node's failures within 15 minutes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Failures {
    /// The restarts without a graceful shutdown.
    pub crashes: u8,
    /// The other interruptions, such as pauses and bursts of packet loss.
    pub silences: u8,
}

impl Failures {
    /// The number of failures from which another one is expected.
    pub const REPEATED: u8 = 3;
}
