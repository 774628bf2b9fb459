//! Limits the batches of dead letters that a shard has in flight.
//!
//! One message can have thousands of targets, and each batch holds a copy of its body.

use std::collections::BTreeMap;

use warren_cluster_core::ids::ShardId;

/// The bytes in flight to one shard. The last batch may exceed each limit.
const SHARD_BYTES_MAX: usize = 2 << 20;
/// The bytes in flight to all shards. Slow batches do not count, so that they block no other shard.
const BYTES_MAX: usize = 8 << 20;
/// A batch counts with at least this size, which limits the number of batches.
const BATCH_BYTES_MIN: usize = 8 << 10;

#[derive(Default)]
pub(super) struct SendWindow {
    by_shard: BTreeMap<ShardId, usize>,
    total: usize,
}

impl SendWindow {
    pub(super) fn add(&mut self, to: ShardId, bytes: usize, is_slow: bool) {
        let bytes = bytes.max(BATCH_BYTES_MIN);
        *self.by_shard.entry(to).or_default() += bytes;
        self.total += if is_slow { 0 } else { bytes };
    }

    pub(super) fn is_open(&self, to: ShardId) -> bool {
        self.total < BYTES_MAX
            && self
                .by_shard
                .get(&to)
                .is_none_or(|it| *it < SHARD_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_batches_close_only_their_own_shard() {
        let mut window = SendWindow::default();
        window.add(ShardId(1), BYTES_MAX, true);
        assert!(!window.is_open(ShardId(1)) && window.is_open(ShardId(2)));
        window.add(ShardId(2), BYTES_MAX, false);
        assert!(!window.is_open(ShardId(3)));
    }
}
