//! Limits the memory that a node uses for the copies of large broadcasts.
//!
//! Each shard logs its own copy of a body, so 16 MiB for 64 shards would take 1 GiB. The chunks
//! therefore share the body while they wait, and only a few shards have a copy in flight.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{Instant, ShardId};

/// No copy is made while this many bytes are in flight.
const BYTES_MAX: usize = 4 << 20;
/// A copy counts only for this long, so that an unavailable shard does not block the others.
const COUNTED_MILLIS: u64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct BodyCopies {
    /// The size of each shard's copy, and the time until which it counts.
    in_flight: BTreeMap<ShardId, (usize, Instant)>,
    waiting: BTreeSet<ShardId>,
}

impl BodyCopies {
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.waiting.is_empty()
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.in_flight.values().map(|it| it.0).sum::<usize>() < BYTES_MAX
    }

    pub(super) fn begin(&mut self, shard: ShardId, bytes: usize, now: Instant) {
        if bytes > 0 {
            self.in_flight
                .insert(shard, (bytes, now.plus_millis(COUNTED_MILLIS)));
        }
    }

    pub(super) fn end(&mut self, shard: ShardId) {
        self.in_flight.remove(&shard);
    }

    pub(super) fn wait(&mut self, shard: ShardId) {
        self.waiting.insert(shard);
    }

    /// The shards that should try again.
    pub(super) fn wake(&mut self, now: Instant) -> BTreeSet<ShardId> {
        self.in_flight.retain(|_, it| now < it.1);
        match self.has_capacity() {
            true => std::mem::take(&mut self.waiting),
            false => BTreeSet::new(),
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.waiting.first()?;
        self.in_flight.values().map(|it| it.1).min()
    }
}
