//! The settings of a lane.

use crate::age::Age;
use crate::consensus;
use crate::ids::{Incarnation, NodeId, ShardId};
use crate::limits::Limits;

/// The identity, size and limits of a lane.
#[derive(Clone, Debug)]
pub struct Options {
    pub node: NodeId,
    /// Identifies this run of the node's process. It is larger than that of every earlier run.
    pub incarnation: Incarnation,
    /// The id in the log's files, which differs from that of every other data directory.
    pub log: u64,
    /// The number of queue shards. Their ids start at 1.
    pub shards: u32,
    /// The initial voters of every shard, if the disk is empty. This is the node itself when it
    /// bootstraps a cluster, and empty when it joins one.
    pub initial_voters: Vec<NodeId>,
    /// Randomises election timeouts.
    pub seed: u64,
    pub segment_bytes: u32,
    pub recent_bytes: u64,
    pub read_cache_bytes: u64,
    /// Confirms a publish without waiting for its sync, while the node is alone in its cluster.
    pub confirms_before_sync: bool,
    /// The maximum bytes of batches that wait for an outcome in one shard, or for the disk in all
    /// shards together. Further batches are refused. Flow control normally keeps both far lower.
    pub pending_bytes_limit: usize,
    /// Milliseconds after which a batch without an outcome is sent again.
    pub resend_after_millis: u64,
    /// A shard's checkpoint is due once its log has grown by this many bytes, and by twice the size
    /// of its previous checkpoint.
    pub checkpoint_bytes_min: u64,
    /// At shutdown, a shard gets a checkpoint only if its log has grown by this many bytes.
    pub last_checkpoint_bytes_min: u64,
    /// The approximate number of checkpoint bytes that one step writes.
    pub checkpoint_step_bytes: usize,
    /// The maximum rate at which a replica downloads its state while it is being rebuilt.
    pub transfer_bytes_per_second: u64,
    pub limits: Limits,
    pub age: Age,
}

impl Options {
    /// The default settings for a node that bootstraps a cluster.
    #[must_use]
    pub fn new(node: NodeId, incarnation: Incarnation, shards: u32) -> Self {
        Self {
            node,
            incarnation,
            log: node.0,
            shards,
            initial_voters: vec![node],
            seed: node.0,
            segment_bytes: 64 << 20,
            recent_bytes: 64 << 20,
            read_cache_bytes: 32 << 20,
            confirms_before_sync: false,
            pending_bytes_limit: 256 << 20,
            resend_after_millis: 10_000,
            checkpoint_bytes_min: 16 << 20,
            last_checkpoint_bytes_min: 1 << 20,
            checkpoint_step_bytes: 64 << 10,
            transfer_bytes_per_second: 64 << 20,
            limits: Limits::default(),
            age: Age::default(),
        }
    }

    /// The Raft settings of this node's replica of a shard.
    pub(super) fn raft_settings(&self, shard: ShardId) -> consensus::Settings {
        let is_definitions = shard == ShardId::DEFINITIONS;
        consensus::Settings {
            seed: self.seed.wrapping_add(u64::from(shard.0)),
            campaign_key: (!shard.is_rows()).then_some(shard.0),
            broadcasts_commits: is_definitions,
            append_bytes_max: is_definitions.then_some(self.limits.definitions_append_bytes as u64),
        }
    }
}
