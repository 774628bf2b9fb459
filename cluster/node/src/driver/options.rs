//! The cluster's part of the configuration.

use std::path::PathBuf;

use warren_cluster_core::age::Age;

/// The default of [`Options::pending_bytes_limit`].
pub const PENDING_BYTES_LIMIT: usize = 256 << 20;

/// The settings of a node's storage.
#[derive(Clone, Debug)]
pub struct Options {
    /// The data directory, which is created if necessary.
    pub dir: PathBuf,
    /// A name for operators and logs. The node's identity is a separate number that never changes.
    pub name: String,
    /// `warren.cluster.shards`: the number of queue shards, which is fixed when the first node
    /// starts.
    pub shards: u32,
    /// The size of a log segment's file.
    pub segment_bytes: u32,
    /// Recent message bodies kept in memory, in bytes of their backing buffers.
    pub recent_bytes: u64,
    /// The size of the cache for message bodies that were read from disk, in bytes.
    pub read_cache_bytes: u64,
    /// Bytes of batches that may wait for their outcome in one shard; more are refused.
    pub pending_bytes_limit: usize,
    /// `warren.storage.sync = "os"`: a lone node confirms without waiting for the disk. The last
    /// second's messages are lost if the machine fails, but not if only the process does.
    pub confirms_before_sync: bool,
    /// `warren.cluster.transfer_rate`: the bytes per second at which this node fetches replicas.
    pub transfer_bytes_per_second: u64,
    pub age: Age,
}

impl Options {
    /// The default settings for a data directory.
    #[must_use]
    pub fn new(dir: PathBuf, name: String) -> Self {
        Self {
            dir,
            name,
            shards: 64,
            segment_bytes: 64 << 20,
            recent_bytes: 64 << 20,
            read_cache_bytes: 32 << 20,
            pending_bytes_limit: PENDING_BYTES_LIMIT,
            confirms_before_sync: false,
            transfer_bytes_per_second: 64 << 20,
            age: Age::default(),
        }
    }
}
