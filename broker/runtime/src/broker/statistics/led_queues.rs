//! Keeps the levels of the queues that this node leads, and their totals, from the changes that the
//! shards report.
//!
//! Invariant: each row of the table belongs to exactly one slot, and is counted once in the sums.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::stats::{QueueLevels, SlotChange};
use warren_cluster_core::ids::ShardId;

use super::gauges::{Gauge, QueueTotals};
use super::table::Table;

/// The result of looking a queue up in the topology.
pub(super) enum Owner {
    Vhost(Arc<str>),
    /// The broker's internal queues count only in the node's totals.
    Broker,
    /// This node's topology does not have the queue yet, or no longer has it.
    Unknown,
}

#[derive(Default)]
pub(super) struct LedQueues {
    pub(super) levels: Table<QueueLevels>,
    pub(super) sums: Sums,
    /// The queue in each slot of each shard. A shard reports a deleted queue only by its slot.
    slots: BTreeMap<ShardId, Vec<Slot>>,
    /// The slots whose queue has an unknown owner.
    unresolved: BTreeSet<(ShardId, u32)>,
}

#[derive(Clone, Default)]
struct Slot {
    queue: Option<QueueId>,
    /// It is kept because the topology does not have the vhost of a deleted queue.
    vhost: Option<Arc<str>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Lengths {
    pub(super) ready: u64,
    pub(super) unacked: u64,
    pub(super) dead: u64,
}

#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct Sums {
    pub(super) node: Lengths,
    /// Only vhosts that have messages.
    pub(super) vhosts: BTreeMap<Arc<str>, Lengths>,
    gauges: [u64; Gauge::ALL.len()],
    /// The number of queues with each value other than 0.
    timestamps: BTreeMap<u64, u64>,
    offset_lags: BTreeMap<u64, u64>,
}

impl LedQueues {
    /// Forgets all but the first `slots` slots of a shard.
    pub(super) fn truncate(&mut self, shard: ShardId, slots: u32) {
        let known = self.slots.get(&shard).map_or(0, Vec::len) as u32;
        (slots..known).for_each(|at| self.remove(shard, at));
        if let Some(all) = self.slots.get_mut(&shard).filter(|_| slots < known) {
            all.truncate(slots as usize);
            all.shrink_to_fit();
        }
    }

    /// `now` is in seconds since 1970.
    pub(super) fn apply(
        &mut self,
        shard: ShardId,
        change: &SlotChange,
        now: u64,
        owner: impl Fn(QueueId) -> Owner,
    ) {
        let (at, Some(mut levels)) = *change else {
            return self.remove(shard, change.0);
        };
        levels.changed_at = now;
        let before = self.levels.get(levels.id);
        let slot = self.slots.get(&shard).and_then(|it| it.get(at as usize));
        if let Some((slot, before)) = slot.filter(|it| it.queue == Some(levels.id)).zip(before) {
            if usage(&before) == usage(&levels) {
                levels.changed_at = before.changed_at;
            }
            let vhost = slot.vhost.as_ref();
            self.sums.count(&levels, vhost, u64::wrapping_add);
            self.sums.count(&before, vhost, u64::wrapping_sub);
            return self.levels.insert(levels.id, &levels);
        }
        if let Some(moved) = before {
            // Only a queue that was created again with the same id changes its slot.
            let mut slots = self.slots.get(&moved.shard).into_iter().flatten();
            if let Some(old) = slots.position(|it| it.queue == Some(moved.id)) {
                self.remove(moved.shard, old as u32);
            }
        }
        self.replace(shard, at, &levels, owner(levels.id));
    }

    /// Looks up the queues again that the topology did not have.
    pub(super) fn resolve(&mut self, owner: impl Fn(QueueId) -> Owner) {
        for (shard, at) in std::mem::take(&mut self.unresolved) {
            let queue = self.slots[&shard][at as usize].queue;
            if let Some(levels) = queue.and_then(|id| self.levels.get(id)) {
                self.replace(shard, at, &levels, owner(levels.id));
            }
        }
    }

    fn replace(&mut self, shard: ShardId, at: u32, levels: &QueueLevels, owner: Owner) {
        self.remove(shard, at);
        let vhost = match owner {
            Owner::Vhost(name) => Some(name),
            Owner::Broker => None,
            Owner::Unknown => {
                self.unresolved.insert((shard, at));
                None
            }
        };
        self.sums.count(levels, vhost.as_ref(), u64::wrapping_add);
        self.levels.insert(levels.id, levels);
        let (slots, at) = (self.slots.entry(shard).or_default(), at as usize);
        if at >= slots.capacity() {
            slots.reserve_exact(at + 1 + at / 8 - slots.len());
        }
        slots.resize(slots.len().max(at + 1), Slot::default());
        let queue = Some(levels.id);
        slots[at] = Slot { queue, vhost };
    }

    fn remove(&mut self, shard: ShardId, at: u32) {
        let slots = self.slots.get_mut(&shard);
        let slot = slots.and_then(|it| it.get_mut(at as usize));
        let slot = slot.map(std::mem::take).unwrap_or_default();
        self.unresolved.remove(&(shard, at));
        if let Some(levels) = slot.queue.and_then(|id| self.levels.get(id)) {
            self.sums
                .count(&levels, slot.vhost.as_ref(), u64::wrapping_sub);
            self.levels.remove(levels.id);
        }
    }
}

/// A queue is idle while these values stay the same.
fn usage(it: &QueueLevels) -> impl PartialEq + use<> {
    (
        it.published,
        it.ready,
        it.unacked,
        it.consumers,
        it.attempts,
    )
}

impl Sums {
    /// Adds or subtracts a queue, depending on `operation`.
    fn count(
        &mut self,
        levels: &QueueLevels,
        vhost: Option<&Arc<str>>,
        operation: impl Fn(u64, u64) -> u64,
    ) {
        let count_lengths = |sum: &mut Lengths| {
            sum.ready = operation(sum.ready, levels.ready);
            sum.unacked = operation(sum.unacked, levels.unacked);
            sum.dead = operation(sum.dead, levels.dead);
        };
        count_lengths(&mut self.node);
        let Some(vhost) = vhost else {
            return;
        };
        if levels.total() > 0 {
            update(&mut self.vhosts, vhost, count_lengths);
        }
        for gauge in Gauge::ALL {
            let sum = &mut self.gauges[gauge as usize];
            *sum = operation(*sum, gauge.of(levels));
        }
        for (counts, value) in [
            (&mut self.timestamps, levels.head_timestamp),
            (&mut self.offset_lags, levels.offset_lag),
        ] {
            if value != 0 {
                update(counts, &value, |count| *count = operation(*count, 1));
            }
        }
    }

    pub(super) fn totals(&self) -> QueueTotals {
        QueueTotals {
            sums: self.gauges,
            oldest: self.timestamps.keys().next().copied(),
            offset_lag: self.offset_lags.keys().next_back().copied().unwrap_or(0),
        }
    }
}

/// Changes a value in a map that omits default values.
fn update<K: Ord + Clone, V: Default + PartialEq>(
    map: &mut BTreeMap<K, V>,
    key: &K,
    change: impl FnOnce(&mut V),
) {
    let value = map.entry(key.clone()).or_default();
    change(value);
    if *value == V::default() {
        map.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn queue(slot: u32, id: u64, ready: u64) -> SlotChange {
        let levels = QueueLevels {
            id: QueueId(id),
            shard: SHARD,
            ready,
            head_timestamp: ready,
            ..QueueLevels::default()
        };
        (slot, Some(levels))
    }

    fn vhost(_: QueueId) -> Owner {
        Owner::Vhost("/".into())
    }

    #[test]
    fn totals_follow_changed_replaced_moved_and_deleted_queues() {
        let mut led = LedQueues::default();
        for (change, queues, ready, oldest) in [
            (queue(0, 1, 5), 1, 5, 5),
            (queue(9, 2, 7), 2, 12, 5),
            (queue(0, 1, 8), 2, 15, 7),
            (queue(9, 3, 9), 2, 17, 8),
            (queue(4, 3, 1), 2, 9, 1),
            ((9, None), 2, 9, 1),
            ((4, None), 1, 8, 8),
        ] {
            led.apply(SHARD, &change, 1, vhost);
            let totals = led.sums.totals();
            assert_eq!((led.levels.len(), totals.oldest), (queues, Some(oldest)));
            assert_eq!(totals.sum(Gauge::Ready), ready);
            assert_eq!(led.sums.vhosts["/"].ready, ready);
        }
        led.truncate(SHARD, 0);
        assert_eq!((led.levels.len(), led.sums), (0, Sums::default()));
    }

    #[test]
    fn idle_queue_keeps_its_change_time_and_joins_its_vhost_once_the_topology_has_it() {
        let mut led = LedQueues::default();
        led.apply(SHARD, &queue(0, 1, 5), 10, |_| Owner::Unknown);
        led.apply(SHARD, &queue(1, 2, 3), 10, |_| Owner::Broker);
        led.resolve(|_| Owner::Unknown);
        assert!(led.sums.vhosts.is_empty());
        led.resolve(vhost);
        led.apply(SHARD, &queue(0, 1, 5), 20, vhost);
        assert_eq!((led.sums.node.ready, led.sums.vhosts["/"].ready), (8, 5));
        assert_eq!(led.levels.get(QueueId(1)).map(|it| it.changed_at), Some(10));
    }
}
