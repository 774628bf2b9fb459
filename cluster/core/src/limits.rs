//! The limits that keep a lane's steps short and its channels to other nodes small.

/// Each limit must be at least 1. Tests lower them to reach overload with little data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Bytes of effects in flight from a shard's leader to one node.
    pub channel_window_bytes: usize,
    /// The number of inputs, or of effects, in flight between a shard's leader and one node.
    pub channel_window_items: usize,
    /// The largest factor by which windows grow for a distant peer.
    pub window_scale_max: usize,
    /// Bytes of definitions in one Raft append. They are far slower to apply than messages, so
    /// their window is smaller.
    pub definitions_append_bytes: usize,
    /// The maximum number of inputs of each priority that one step takes.
    pub step_inputs: usize,
    /// The total size of the inputs of each priority that one step takes, counted in bytes of
    /// batches.
    pub step_input_bytes: usize,
    /// The bytes of committed entries that one step applies. Beyond it, each shard applies only a
    /// little more.
    pub step_apply_bytes: usize,
    /// The number of queues that the bulk work of all shards may visit in one step. It is also
    /// the number of rows that an install of shard 0 compares in one step, and the number of
    /// holders after which a step builds no further claim.
    pub step_queues: usize,
    /// A replica that still has to fetch more bytes than this lets smaller replicas overtake it.
    pub large_install_bytes: u64,
    /// Bytes of entries that a leader keeps for a replica that installs a checkpoint, unless four
    /// times the checkpoint's size is more. Beyond that, the replica needs a further checkpoint.
    /// It must exceed the 32 MiB that a leader keeps for any follower that lags.
    pub transfer_entry_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            channel_window_bytes: 2 << 20,
            channel_window_items: 512,
            window_scale_max: 16,
            definitions_append_bytes: 64 << 10,
            step_inputs: 1024,
            step_input_bytes: 4 << 20,
            step_apply_bytes: 256 << 10,
            step_queues: 1024,
            large_install_bytes: 16 << 20,
            transfer_entry_bytes: 256 << 20,
        }
    }
}
