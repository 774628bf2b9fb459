//! The time, the topology and the output queue that an endpoint uses during one step.

use warren_cluster_core::ids::{Instant, NodeId};
use warren_cluster_core::rows::Propagated;

use crate::definitions::shard_choice::QueueShards;
use crate::dispatch::reply_address::ReplyAddress;
use crate::dispatch::work::Work;
use crate::operations::NodeIncarnation;
use crate::topology::{Topology, Vhost};

/// The state of the node that a driver passes to each step.
pub struct Env<'a> {
    pub topology: &'a Topology,
    pub replies: &'a dyn ReplyDirectory,
    /// The cluster's queue shards.
    pub shards: &'a dyn QueueShards,
    /// This node and its current incarnation.
    pub home: NodeIncarnation,
    /// The end of the lease on this topology. After it, publishes wait (rule 10).
    pub definitions_valid_until: Instant,
    /// For how long the node's disk has been busy with one write.
    pub disk_wait_millis: u64,
    pub propagated: Propagated,
}

/// Finds direct reply-to consumers and reachable nodes.
pub trait ReplyDirectory {
    /// Whether the address currently has a reply consumer.
    fn alive(&self, address: ReplyAddress) -> bool;

    /// Whether that node is reachable.
    fn reaches(&self, node: NodeId) -> bool;
}

/// The inputs and the output of one call from the driver.
pub(crate) struct StepContext<'a, 'e> {
    pub(crate) now: Instant,
    pub(crate) env: &'a Env<'e>,
    pub(crate) work: &'a mut Work,
    /// The endpoint's vhost, cached after the first lookup.
    pub(crate) vhost: Option<&'a Vhost>,
}

impl<'a, 'e> StepContext<'a, 'e> {
    /// Whether the lease on the definitions has expired, so that no message may be routed.
    #[inline]
    pub(crate) fn is_stale(&self) -> bool {
        self.now >= self.env.definitions_valid_until
    }

    pub(crate) fn new(now: Instant, env: &'a Env<'e>, work: &'a mut Work) -> Self {
        Self {
            now,
            env,
            work,
            vhost: None,
        }
    }
}
