//! Holds this node's publishes while their shard has no disk space ([`crate::lane::admission`]).
//!
//! Invariant: the batches of each shard leave in their order of arrival.

use std::collections::{BTreeMap, VecDeque};

use crate::batch::Batch;
use crate::ids::{Instant, ShardId};
use crate::timing::FAILOVER_MILLIS;

/// Publishers are blocked immediately once this fraction of the byte limit is used.
const BLOCK_AT_ONE_IN: usize = 16;

/// The batches that wait for disk space, before they are numbered.
pub(crate) struct HeldPublishes<T> {
    /// Each batch with its ticket and its time of arrival. No list is empty.
    batches: BTreeMap<ShardId, VecDeque<(Batch, T, Instant)>>,
    bytes: usize,
    /// The blocked shards whose replicas hold chunks of broadcasts, and since when.
    broadcasts: BTreeMap<ShardId, Instant>,
}

impl<T> HeldPublishes<T> {
    pub(crate) fn new() -> Self {
        Self {
            batches: BTreeMap::new(),
            bytes: 0,
            broadcasts: BTreeMap::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.broadcasts.is_empty()
    }

    /// Whether a new batch for the shard must wait behind others.
    pub(crate) fn has(&self, shard: ShardId) -> bool {
        self.batches.contains_key(&shard)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push(&mut self, shard: ShardId, batch: Batch, ticket: T, now: Instant) {
        self.bytes += batch.full_len();
        let batches = self.batches.entry(shard).or_default();
        batches.push_back((batch, ticket, now));
    }

    pub(crate) fn pop(&mut self, shard: ShardId) -> Option<(Batch, T)> {
        let batches = self.batches.get_mut(&shard)?;
        let (batch, ticket, _) = batches.pop_front()?;
        if batches.is_empty() {
            self.batches.remove(&shard);
        }
        self.bytes -= batch.full_len();
        Some((batch, ticket))
    }

    /// The shards that have waiting batches.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        self.batches.keys().copied().collect()
    }

    pub(crate) fn hold_broadcast(&mut self, shard: ShardId, now: Instant) {
        self.broadcasts.entry(shard).or_insert(now);
    }

    pub(crate) fn release_broadcast(&mut self, shard: ShardId) {
        self.broadcasts.remove(&shard);
    }

    /// The shards that have a waiting broadcast.
    pub(crate) fn broadcast_shards(&self) -> Vec<ShardId> {
        self.broadcasts.keys().copied().collect()
    }

    /// Whether publishes have waited so long, or are so large, that publishers must be blocked.
    pub(crate) fn blocks_publishers(&self, bytes_limit: usize, now: Instant) -> bool {
        let oldest = self.batches.values().filter_map(VecDeque::front);
        let mut oldest = oldest.map(|it| &it.2).chain(self.broadcasts.values());
        oldest.any(|since| since.plus_millis(FAILOVER_MILLIS) <= now)
            || self.bytes > bytes_limit / BLOCK_AT_ONE_IN
    }
}
