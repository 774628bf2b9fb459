//! Identifier and time types used throughout the workspace.
//!
//! Interfaces use these types instead of bare integers, so that a term cannot be confused with an
//! index.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

id!(
    /// One node of a cluster, for the life of its data folder: a small number, given by the
    /// cluster and never reused. The first node is 1.
    NodeId(u64)
);
id!(
    /// One replicated state and its log. 0 is the definitions shard.
    ShardId(u32)
);
id!(
    /// One run of a node's process: larger than that of every run before, never 0. Lets a shard
    /// tell a request to open an origin that was sent twice from one of the node's next
    /// incarnation.
    Incarnation(u64)
);
id!(
    /// One copy of a shard; never reused within the shard, also when a node is rebuilt. The
    /// upper half is the node that has it, the lower half a number of its own.
    ReplicaId(u64)
);
id!(
    /// One lane of a node; counted from 0.
    LaneId(u16)
);
id!(
    /// A Raft term.
    Term(u64)
);

impl Term {
    const ELECTION_BITS: u32 = 20;

    /// The upper bits of the term. A forced recovery starts a later epoch, so a node that sees one
    /// knows that the shard may have lost committed entries.
    #[must_use]
    pub fn epoch(self) -> u64 {
        self.0 >> Self::ELECTION_BITS
    }

    /// The term of a forced recovery. It is derived from the time, because the lost replicas may
    /// have been recovered themselves, in an epoch that this node has never seen.
    pub(crate) fn after_recovery(self, now: Time) -> Self {
        let seconds = (now.0 / 1000).min(u64::from(u32::MAX));
        // Elections among the lost replicas may have reached the next epoch.
        Self(seconds.max(self.epoch() + 2) << Self::ELECTION_BITS)
    }
}

id!(
    /// The index of an entry in its shard's log; the first entry has 1.
    Index(u64)
);
id!(
    /// A node's numbered sequence of batches into one shard: the index of the entry that opened it.
    OriginId(u64)
);
id!(
    /// The number of a batch within its origin; the first is 1.
    Seq(u64)
);
id!(
    /// Wall-clock time in milliseconds since 1970. Enters replicated state only with an entry.
    Time(u64)
);
id!(
    /// Monotonic time in microseconds since the process (or the simulation) started.
    Instant(u64)
);
id!(
    /// A segment of a lane's log. The top bit marks the series of compacted bodies, the next one
    /// bodies that are held in memory for an unlogged shard.
    SegmentId(u32)
);

impl ReplicaId {
    /// The `number`-th replica that a node was given of a shard.
    #[must_use]
    pub fn new(node: NodeId, number: u32) -> Self {
        Self(node.0 << 32 | u64::from(number))
    }

    /// The node that has it.
    #[must_use]
    pub fn node(self) -> NodeId {
        NodeId(self.0 >> 32)
    }
}

impl ShardId {
    /// The definitions: rows that every node has.
    pub const DEFINITIONS: Self = Self(0);
    /// Rows of objects that live and die with a client of this node; not logged. Other nodes have
    /// them too, as this one tells them.
    pub const LOCAL_DEFINITIONS: Self = Self(u32::MAX);

    const UNLOGGED: u32 = 1 << 31;

    /// The queues of a node that are not logged: exclusive and transient ones.
    #[must_use]
    pub fn queues_of(node: NodeId) -> Self {
        debug_assert!(node.0 < u64::from(Self::UNLOGGED - 1), "nodes are few");
        Self(Self::UNLOGGED | node.0 as u32)
    }

    /// The node whose unlogged queues these are.
    #[must_use]
    pub fn host(self) -> Option<NodeId> {
        let is_host = self.is_unlogged() && self != Self::LOCAL_DEFINITIONS;
        is_host.then_some(NodeId(u64::from(self.0 & !Self::UNLOGGED)))
    }

    /// Whether the shard is ordered by its lane alone and kept in memory.
    #[must_use]
    pub fn is_unlogged(self) -> bool {
        self.0 & Self::UNLOGGED != 0
    }

    /// Whether the shard's machine is the rows machine.
    #[must_use]
    pub fn is_rows(self) -> bool {
        self == Self::DEFINITIONS || self == Self::LOCAL_DEFINITIONS
    }
}

impl SegmentId {
    /// No segment: what lies there is gone everywhere, and whoever refers to it will hear so.
    pub const NOWHERE: Self = Self(0);

    const COMPACTED: u32 = 1 << 31;
    const MEMORY: u32 = 1 << 30;

    /// The `number`-th segment of the series of compacted bodies.
    #[must_use]
    pub fn compacted(number: u32) -> Self {
        Self(number | Self::COMPACTED)
    }

    /// The `number`-th piece of memory of an unlogged shard (numbers wrap within 30 bits).
    #[must_use]
    pub fn memory(number: u32) -> Self {
        Self((number & (Self::MEMORY - 1)) | Self::MEMORY)
    }

    #[must_use]
    pub fn is_compacted(self) -> bool {
        self.0 & Self::COMPACTED != 0
    }

    #[must_use]
    pub fn is_memory(self) -> bool {
        !self.is_compacted() && self.0 & Self::MEMORY != 0
    }

    /// The number within its series.
    #[must_use]
    pub fn number(self) -> u32 {
        self.0 & (Self::MEMORY - 1)
    }
}

impl Time {
    /// Milliseconds until the next multiple of `period` that is at least `least` away: what nodes
    /// that agree about the time do then, they do together.
    #[must_use]
    pub fn millis_to_multiple(self, period: u64, least: u64) -> u64 {
        let left = period - self.0 % period;
        if left < least { left + period } else { left }
    }
}

impl Instant {
    /// Microseconds from `earlier` to `self`, 0 when `earlier` is later.
    #[must_use]
    pub fn micros_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    #[must_use]
    pub fn plus_millis(self, millis: u64) -> Self {
        Self(self.0.saturating_add(millis.saturating_mul(1000)))
    }

    /// The first moment after this one. A clock that stood still shows the same one again.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Both clocks, read once by the driver before each step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    pub mono: Instant,
    pub wall: Time,
}

/// Where a message's bytes lie in a lane's log: never part of what replicas compare.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct BodyLocation {
    pub segment: SegmentId,
    /// Bytes from the start of the segment's file.
    pub offset: u32,
}

impl BodyLocation {
    /// Replaces the place of a message that a lagging replica knows to be settled. A leader sees
    /// it only if the shard was recovered from that replica, and then removes the message.
    pub const SETTLED: Self = Self {
        segment: SegmentId::NOWHERE,
        offset: 1,
    };

    #[inline]
    #[must_use]
    pub fn is_settled(self) -> bool {
        self == Self::SETTLED
    }

    /// The place `bytes` further on in the same segment.
    #[inline]
    #[must_use]
    pub fn plus(self, bytes: u32) -> Self {
        Self {
            segment: self.segment,
            offset: self.offset + bytes,
        }
    }
}

impl fmt::Display for BodyLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let series = if self.segment.is_compacted() {
            "survivors"
        } else if self.segment.is_memory() {
            "memory"
        } else {
            "log"
        };
        write!(f, "{series} {} at {}", self.segment.number(), self.offset)
    }
}

/// The replica that a founder of a cluster has of a shard.
#[must_use]
pub fn founding(shard: ShardId, node: NodeId) -> ReplicaId {
    ReplicaId::new(node, shard.0.wrapping_add(1))
}
