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
    /// Identifies a node for as long as its data directory exists. The cluster assigns small
    /// numbers from 1, and never reuses one.
    NodeId(u64)
);
id!(
    /// Identifies a shard, which is a replicated state machine with its own Raft log. Shard 0 holds
    /// the definitions.
    ShardId(u32)
);
id!(
    /// Identifies one run of a node's process. It is never 0, and is larger than that of every
    /// earlier run. A shard uses it to distinguish a repeated request to open an origin from the
    /// request of a restarted node.
    Incarnation(u64)
);
id!(
    /// Identifies one copy of a shard. An id is never reused within its shard, even if a node is
    /// rebuilt. The upper 32 bits are the node, and the lower 32 bits are a serial number.
    ReplicaId(u64)
);
id!(
    /// Identifies a lane within its node, counting from 0.
    LaneId(u16)
);
id!(
    /// A Raft term.
    Term(u64)
);

impl Term {
    const ELECTION_BITS: u32 = 20;

    /// The upper bits of the term. A forced recovery skips epochs, whereas a million elections only
    /// lead to the next one.
    #[must_use]
    pub fn epoch(self) -> u64 {
        self.0 >> Self::ELECTION_BITS
    }

    /// Whether the shard was recovered by force since that term, and so may have lost committed
    /// entries.
    pub(crate) fn is_recovered_since(self, earlier: Self) -> bool {
        self.epoch() > earlier.epoch() + 1
    }

    /// The term of a forced recovery. It is derived from the time, because the lost replicas may
    /// have been recovered themselves, in an epoch that this node has never seen.
    pub(crate) fn after_recovery(self, now: Time) -> Self {
        let seconds = (now.0 / 1000).min(u64::from(u32::MAX));
        // Elections among the lost replicas may have reached the next epoch.
        Self(seconds.max(self.epoch() + 3) << Self::ELECTION_BITS)
    }
}

id!(
    /// The index of an entry in its shard's log. The first entry has index 1.
    Index(u64)
);
id!(
    /// Identifies an origin, which is a node's numbered sequence of batches to one shard. The value
    /// is the index of the entry that opened the origin.
    OriginId(u64)
);
id!(
    /// A sequence number, such as that of a batch within its origin. The first is 1.
    Seq(u64)
);
id!(
    /// Wall-clock time in milliseconds since 1970. Replicated state gets it only from log entries.
    Time(u64)
);
id!(
    /// Monotonic time in microseconds since the process (or the simulation) started.
    Instant(u64)
);
id!(
    /// Identifies a segment of a lane's log. Bit 31 marks a segment of compacted bodies. Bit 30
    /// marks a memory buffer with the bodies of an unlogged shard.
    SegmentId(u32)
);

impl ReplicaId {
    /// The id of a node's replica with this serial number.
    #[must_use]
    pub fn new(node: NodeId, number: u32) -> Self {
        Self(node.0 << 32 | u64::from(number))
    }

    /// The node that hosts the replica.
    #[must_use]
    pub fn node(self) -> NodeId {
        NodeId(self.0 >> 32)
    }
}

impl ShardId {
    /// The shard of the definitions, which every node replicates.
    pub const DEFINITIONS: Self = Self(0);
    /// The unlogged rows of objects that are deleted together with a client of this node. The node
    /// copies them to its peers.
    pub const LOCAL_DEFINITIONS: Self = Self(u32::MAX);

    const UNLOGGED: u32 = 1 << 31;

    /// The shard of a node's unlogged queues, which are its exclusive and transient queues.
    #[must_use]
    pub fn queues_of(node: NodeId) -> Self {
        debug_assert!(node.0 < u64::from(Self::UNLOGGED - 1), "nodes are few");
        Self(Self::UNLOGGED | node.0 as u32)
    }

    /// The owning node, if this is a shard of unlogged queues.
    #[must_use]
    pub fn host(self) -> Option<NodeId> {
        let is_host = self.is_unlogged() && self != Self::LOCAL_DEFINITIONS;
        is_host.then_some(NodeId(u64::from(self.0 & !Self::UNLOGGED)))
    }

    /// Whether the shard exists only in memory, without Raft or a log.
    #[must_use]
    pub fn is_unlogged(self) -> bool {
        self.0 & Self::UNLOGGED != 0
    }

    /// Whether the shard's state machine holds rows, and not queues.
    #[must_use]
    pub fn is_rows(self) -> bool {
        self == Self::DEFINITIONS || self == Self::LOCAL_DEFINITIONS
    }
}

impl SegmentId {
    /// Stands for a missing segment. A body with this location is not stored on this node.
    pub const NOWHERE: Self = Self(0);

    /// The count of the numbers in each series.
    pub const NUMBERS: u32 = Self::MEMORY;

    const COMPACTED: u32 = 1 << 31;
    const MEMORY: u32 = 1 << 30;

    /// The `number`-th segment of the series of compacted bodies.
    #[must_use]
    pub fn compacted(number: u32) -> Self {
        Self(number | Self::COMPACTED)
    }

    /// The id of an unlogged shard's memory buffer. The numbers wrap around within 30 bits.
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

    /// The segment's number within its series: log, compacted or memory.
    #[must_use]
    pub fn number(self) -> u32 {
        self.0 & (Self::MEMORY - 1)
    }
}

impl Time {
    /// Milliseconds until the next multiple of `period` that is at least `least` away. Nodes whose
    /// clocks agree can use it to act at the same time.
    #[must_use]
    pub fn millis_to_multiple(self, period: u64, least: u64) -> u64 {
        let left = period - self.0 % period;
        if left < least { left + period } else { left }
    }
}

impl Instant {
    /// Microseconds from `earlier` to `self`, or 0 if `earlier` is later.
    #[must_use]
    pub fn micros_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    #[must_use]
    pub fn plus_millis(self, millis: u64) -> Self {
        Self(self.0.saturating_add(millis.saturating_mul(1000)))
    }

    /// The first instant after this one. Comparing with it excludes the events from before a pause,
    /// during which the clock did not advance.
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

impl Now {
    /// The monotonic time at which the wall clock reaches the next multiple of `period_millis` that
    /// is at least `min_millis` away.
    pub(crate) fn next_aligned(self, period_millis: u64, min_millis: u64) -> Instant {
        self.mono
            .plus_millis(self.wall.millis_to_multiple(period_millis, min_millis))
    }
}

/// The location of a message body in this node's log. It differs between replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct BodyLocation {
    pub segment: SegmentId,
    /// Bytes from the start of the segment's file.
    pub offset: u32,
}

impl BodyLocation {
    /// Replaces the location of a message that a lagging replica knows to be settled. A leader sees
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

    /// The location that is `bytes` later in the same segment.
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

/// The id of the replica that a node gets when it bootstraps a cluster.
#[must_use]
pub fn founding(shard: ShardId, node: NodeId) -> ReplicaId {
    ReplicaId::new(node, shard.0.wrapping_add(1))
}
