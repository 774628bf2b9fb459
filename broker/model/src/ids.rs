//! Identifiers of sessions, queues, messages, holders and requests.

use warren_cluster_core::ids::NodeId;
use warren_cluster_core::rows::Version;

/// Identifies a client connection for the life of its node's process. The top 16 bits are the node.
/// If all other bits are 0, the id stands for the node itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SessionId(pub u64);

/// Identifies a queue, and is never reused. It is the version of the row that created the queue.
/// Queues of the local definitions have the top bit set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct QueueId(pub u64);

/// Identifies a message within its queue. Ids start at 1 and ascend in order of arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MessageId(pub u64);

/// A consumer, or a channel's `basic.get` calls on one queue. The session assigns `number` and
/// never reuses it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Holder {
    pub session: SessionId,
    pub number: u32,
}

/// Matches a response to a request of a session or of the HTTP API. The requester chooses it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u64);

impl SessionId {
    const NODE_SHIFT: u32 = 48;

    /// The id that a node uses for its own requests.
    #[inline]
    #[must_use]
    pub fn of_node(node: NodeId) -> Self {
        Self(node.0 << Self::NODE_SHIFT)
    }

    /// A session of a node. `number` must be unique on that node and below 2^48.
    #[inline]
    #[must_use]
    pub fn new(node: NodeId, number: u64) -> Self {
        debug_assert!(
            number >> Self::NODE_SHIFT == 0,
            "48 bits are enough for a process' life"
        );
        Self(node.0 << Self::NODE_SHIFT | number)
    }

    /// The node to which the session's client is connected.
    #[inline]
    #[must_use]
    pub fn node(self) -> NodeId {
        NodeId(self.0 >> Self::NODE_SHIFT)
    }

    /// The first and the last id that a session of the node can have.
    #[must_use]
    pub fn all_of(node: NodeId) -> (Self, Self) {
        let first = Self::of_node(node);
        (first, Self(first.0 | ((1 << Self::NODE_SHIFT) - 1)))
    }
}

impl QueueId {
    const LOCAL: u64 = 1 << 63;

    /// The id of a queue whose row is in the local definitions.
    #[inline]
    #[must_use]
    pub fn local(version: u64) -> Self {
        Self(version | Self::LOCAL)
    }

    /// The version of the row that created the queue.
    pub(crate) fn version(self) -> u64 {
        self.0 & !Self::LOCAL
    }

    /// The write to shard 0 without which other nodes cannot find the queue. It is 0 for a queue in
    /// local definitions, which they look up on demand.
    #[must_use]
    pub fn replicated_at(self) -> Version {
        let created = Version(self.version());
        created.node().map_or(created, |_| Version(0))
    }

    /// Whether the queue lives in this node's unlogged shard.
    #[inline]
    #[must_use]
    pub fn is_local(self) -> bool {
        self.0 & Self::LOCAL != 0
    }
}
