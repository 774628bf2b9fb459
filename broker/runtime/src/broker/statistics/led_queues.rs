//! Keeps the levels of the queues that this node leads, and their totals, from the changes that the
//! shards report.
//!
//! Invariants:
//! - Each row of the table belongs to exactly one slot, and is counted once in the sums.
//! - A queue is looked up in the topology only once it has messages at a collection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::group_report::GroupLevels;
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
    /// Whether each slot had messages when it was last reported.
    backlogs: BTreeMap<ShardId, Vec<bool>>,
    /// The slots whose queue has an unknown owner.
    unresolved: BTreeSet<(ShardId, u32)>,
    /// The names that the slots share.
    vhosts: BTreeSet<VhostName>,
}

/// The outer pointer has half the size of the inner one.
type VhostName = Arc<Arc<str>>;

#[derive(Clone, Default)]
struct Slot {
    /// It is 0 in an unused slot.
    queue: QueueId,
    /// It is kept because the topology does not have the vhost of a deleted queue.
    vhost: Option<VhostName>,
}

// The size is limited so that a million queues fit into memory.
const _: () = assert!(size_of::<Slot>() <= 16);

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
    largest_groups: BTreeMap<u64, u64>,
    blocked_times: BTreeMap<u64, u64>,
    groups: u64,
    blocked_groups: u64,
}

impl LedQueues {
    pub(super) fn backlogs(&self, shard: ShardId) -> &[bool] {
        self.backlogs.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// Forgets all but the first `slots` slots of a shard.
    pub(super) fn truncate(&mut self, shard: ShardId, slots: u32) {
        let known = self.slots.get(&shard).map_or(0, Vec::len) as u32;
        (slots..known).for_each(|at| self.remove(shard, at));
        truncate_slots(&mut self.slots, shard, slots);
        truncate_slots(&mut self.backlogs, shard, slots);
    }

    /// Each slot and each queue appears at most once in `changes`. `now` is in seconds since 1970.
    pub(super) fn apply_all(
        &mut self,
        shard: ShardId,
        changes: &[SlotChange],
        now: u64,
        owner: impl Fn(QueueId) -> Owner,
    ) {
        let mut known = Vec::with_capacity(changes.len());
        for (at, levels) in changes {
            let Some(levels) = levels else {
                self.remove(shard, *at);
                continue;
            };
            if slot_mut(&mut self.slots, shard, *at).queue == levels.id {
                known.push((*at, levels));
                continue;
            }
            self.remove(shard, *at);
            self.remove_moved(levels.id);
            slot_mut(&mut self.slots, shard, *at).queue = levels.id;
            *slot_mut(&mut self.backlogs, shard, *at) = false;
            self.write(shard, &[(*at, levels)], now, &owner);
        }
        self.write(shard, &known, now, &owner);
    }

    /// Updates the rows and the sums of queues that already have their slots.
    fn write(
        &mut self,
        shard: ShardId,
        changes: &[(u32, &QueueLevels)],
        now: u64,
        owner: &impl Fn(QueueId) -> Owner,
    ) {
        let slots = self.slots.entry(shard).or_default();
        let backlogs = self.backlogs.entry(shard).or_default();
        let items = changes.iter().map(|it| (it.1.id, *it));
        self.levels.update_all(items, |before, (at, levels)| {
            let slot = &mut slots[at as usize];
            backlogs[at as usize] = levels.messages() > 0;
            if let Some(before) = &before {
                self.sums
                    .count(before, slot.vhost.as_deref(), u64::wrapping_sub);
            }
            if slot.vhost.is_none() && has_contents(levels) {
                match owner(levels.id) {
                    Owner::Vhost(name) => slot.vhost = Some(intern(&mut self.vhosts, name)),
                    Owner::Broker => {}
                    Owner::Unknown => _ = self.unresolved.insert((shard, at)),
                }
            }
            self.sums
                .count(levels, slot.vhost.as_deref(), u64::wrapping_add);
            let idle = before.filter(|it| usage(it) == usage(levels));
            QueueLevels {
                changed_at: idle.map_or(now, |it| it.changed_at),
                ..*levels
            }
        });
    }

    /// Looks up the queues again that the topology did not have.
    pub(super) fn resolve(&mut self, owner: impl Fn(QueueId) -> Owner) {
        for (shard, at) in std::mem::take(&mut self.unresolved) {
            if let Some(levels) = self.levels.get(self.slots[&shard][at as usize].queue) {
                self.write(shard, &[(at, &levels)], levels.changed_at, &owner);
            }
        }
        self.vhosts.retain(|it| Arc::strong_count(it) > 1);
    }

    /// Only a queue that was created again with the same id changes its slot.
    fn remove_moved(&mut self, id: QueueId) {
        if let Some(moved) = self.levels.get(id)
            && let Some(slots) = self.slots.get(&moved.shard)
            && let Some(at) = slots.iter().position(|it| it.queue == id)
        {
            self.remove(moved.shard, at as u32);
        }
    }

    fn remove(&mut self, shard: ShardId, at: u32) {
        let slots = self.slots.get_mut(&shard);
        let slot = slots.and_then(|it| it.get_mut(at as usize));
        let slot = slot.map(std::mem::take).unwrap_or_default();
        self.unresolved.remove(&(shard, at));
        if slot.queue != QueueId(0)
            && let Some(levels) = self.levels.remove(slot.queue)
        {
            *slot_mut(&mut self.backlogs, shard, at) = false;
            self.sums
                .count(&levels, slot.vhost.as_deref(), u64::wrapping_sub);
        }
    }
}

fn truncate_slots<T>(all: &mut BTreeMap<ShardId, Vec<T>>, shard: ShardId, len: u32) {
    if let Some(slots) = all.get_mut(&shard).filter(|it| it.len() > len as usize) {
        slots.truncate(len as usize);
        slots.shrink_to_fit();
    }
}

fn slot_mut<T: Clone + Default>(
    all: &mut BTreeMap<ShardId, Vec<T>>,
    shard: ShardId,
    at: u32,
) -> &mut T {
    let slots = all.entry(shard).or_default();
    let at = at as usize;
    if at >= slots.capacity() {
        slots.reserve_exact(at + 1 + at / 8 - slots.len());
    }
    slots.resize(slots.len().max(at + 1), T::default());
    &mut slots[at]
}

fn intern(names: &mut BTreeSet<VhostName>, name: Arc<str>) -> VhostName {
    names.get(&name).cloned().unwrap_or_else(|| {
        let name = Arc::new(name);
        names.insert(Arc::clone(&name));
        name
    })
}

/// Whether the queue adds more than its consumers to the sums.
fn has_contents(it: &QueueLevels) -> bool {
    it.total() | it.bytes | it.blocks | it.head_timestamp | it.offset_lag != 0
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
        if !has_contents(levels) {
            // Internal queues have no consumers, so the owner does not matter.
            for gauge in [Gauge::Consumers, Gauge::Capacity] {
                let sum = &mut self.gauges[gauge as usize];
                *sum = operation(*sum, gauge.of(levels));
            }
            return;
        }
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
        self.groups = operation(self.groups, levels.groups.count);
        self.blocked_groups = operation(self.blocked_groups, levels.groups.blocked);
        for (counts, value) in [
            (&mut self.largest_groups, levels.groups.largest),
            (&mut self.blocked_times, levels.groups.blocked_since),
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
            groups: GroupLevels {
                count: self.groups,
                blocked: self.blocked_groups,
                largest: self.largest_groups.keys().next_back().copied().unwrap_or(0),
                blocked_since: self.blocked_times.keys().next().copied().unwrap_or(0),
                ..GroupLevels::default()
            },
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
    // Cloning a vhost's name would write to a counter that all threads share.
    let value = match map.get_mut(key) {
        Some(value) => value,
        None => map.entry(key.clone()).or_default(),
    };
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
            led.apply_all(SHARD, &[change], 1, vhost);
            let totals = led.sums.totals();
            assert_eq!((led.levels.len(), totals.oldest), (queues, Some(oldest)));
            assert_eq!(totals.sum(Gauge::Ready), ready);
            assert_eq!(led.backlogs(SHARD).iter().filter(|it| **it).count(), queues);
            assert_eq!(led.sums.vhosts["/"].ready, ready);
        }
        led.truncate(SHARD, 0);
        assert_eq!((led.levels.len(), led.sums), (0, Sums::default()));
    }

    #[test]
    fn queue_is_looked_up_only_for_its_first_backlog_and_its_consumers_always_count() {
        let mut led = LedQueues::default();
        let lookups = std::cell::Cell::new(0);
        for (ready, expected) in [(0, 0), (0, 0), (3, 1), (0, 1), (4, 1)] {
            let levels = queue(0, 1, ready)
                .1
                .map(|it| QueueLevels { consumers: 2, ..it });
            led.apply_all(SHARD, &[(0, levels)], 1, |id| {
                lookups.update(|it| it + 1);
                vhost(id)
            });
            let sums = [Gauge::Consumers, Gauge::Ready].map(|it| led.sums.totals().sum(it));
            assert_eq!((lookups.get(), sums), (expected, [2, ready]));
            assert_eq!(led.backlogs(SHARD), [ready > 0]);
        }
        led.truncate(SHARD, 0);
        led.resolve(vhost);
        assert_eq!((led.vhosts.len(), led.sums), (0, Sums::default()));
    }

    #[test]
    fn idle_queue_keeps_its_change_time_and_joins_its_vhost_once_the_topology_has_it() {
        let mut led = LedQueues::default();
        led.apply_all(SHARD, &[queue(0, 1, 5)], 10, |_| Owner::Unknown);
        led.apply_all(SHARD, &[queue(1, 2, 3)], 10, |_| Owner::Broker);
        led.resolve(|_| Owner::Unknown);
        assert!(led.sums.vhosts.is_empty());
        led.resolve(vhost);
        led.apply_all(SHARD, &[queue(0, 1, 5)], 20, vhost);
        assert_eq!((led.sums.node.ready, led.sums.vhosts["/"].ready), (8, 5));
        assert_eq!(led.levels.get(QueueId(1)).map(|it| it.changed_at), Some(10));
    }

    #[test]
    fn one_batch_can_change_swap_delete_and_add_queues() {
        let mut led = LedQueues::default();
        let first = [0_u32, 1, 2, 3, 4].map(|at| queue(at, u64::from(at) + 1, 100));
        led.apply_all(SHARD, &first, 1, vhost);
        let second = [
            queue(0, 1, 1),
            queue(1, 3, 3),
            queue(2, 2, 2),
            (3, None),
            queue(4, 5, 0),
            queue(5, 6, 6),
        ];
        led.apply_all(SHARD, &second, 2, vhost);
        let rows = Vec::from_iter(led.levels.iter().map(|(id, it)| (id.0, it.ready)));
        assert_eq!(rows, [(1, 1), (2, 2), (3, 3), (5, 0), (6, 6)]);
        assert_eq!(led.sums.vhosts["/"].ready, 12);
        assert_eq!(led.backlogs(SHARD), [true, true, true, false, false, true]);
    }
}
