//! The queue statistics that a shard's leader reports. They are not replicated.

mod head_timestamp;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use warren_cluster_core::broken;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::machine::Bodies;

use crate::discards::{Discard, Discards};
use crate::ids::{Holder, QueueId};

use super::Shard;
use super::group_report::GroupLevels;
use super::queue::Queue;
use super::queue::dead::DeathReason;
use super::queue::reference::MessageRef;
use super::queue::stream::Block;
use super::slots::Slot;
use head_timestamp::HeadTimestamps;

/// The statistics of one queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QueueLevels {
    pub id: QueueId,
    pub shard: ShardId,
    pub ready: u64,
    pub unacked: u64,
    /// The body bytes of the ready and unacknowledged messages. If an earlier version stored a
    /// message in a queue without options, its properties count too.
    pub bytes: u64,
    /// The part of `ready` that waits for a delayed retry.
    pub awaiting_retry: u64,
    /// Dead messages whose dead letters have not arrived. They are not part of the other counts.
    pub dead: u64,
    /// The number of messages that the queue has accepted since it was created.
    pub published: u64,
    /// The part of `published` that migrations have stored.
    pub migrated: u64,
    pub consumers: u32,
    /// At least one consumer could take a message now.
    pub has_capacity: bool,
    /// The single active consumer, if the queue has one.
    pub active: Option<Holder>,
    /// The `timestamp` property of the oldest message, or 0.
    pub head_timestamp: u64,
    pub attempts: Attempts,
    /// When the statistics collector last saw a change, in seconds since 1970, or 0.
    pub changed_at: u64,
    /// For a stream, the largest number of messages that follow a stored consumer offset.
    pub offset_lag: u64,
    /// For a stream, the most messages that retention has removed before a named consumer's offset
    /// had passed them.
    pub missed: u64,
    pub stored_offsets: u64,
    /// For a stream, the number of blocks in its index.
    pub blocks: u64,
    pub groups: GroupLevels,
}

/// A slot's number and its queue. `None` if the slot is free, or its queue is closed or unused.
pub type SlotChange = (u32, Option<QueueLevels>);

/// Uses of a queue that did not change it, since its leader was elected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Attempts {
    /// Publishes that were refused because the queue was full.
    pub refused: u64,
    pub empty_gets: u64,
}

/// The statistics that only the leader knows, and that begin again in each term.
#[derive(Debug, Default)]
pub(super) struct LeaderStatistics {
    heads: HeadTimestamps,
    attempts: BTreeMap<QueueId, Attempts>,
    /// A series of statistics collections has begun in this term ([`Shard::begin_statistics`]).
    has_begun_statistics: Cell<bool>,
}

impl LeaderStatistics {
    pub(super) fn attempts(&mut self, queue: QueueId) -> &mut Attempts {
        self.attempts.entry(queue).or_default()
    }

    /// A disk read for the queue has completed.
    pub(super) fn resume(&mut self, queue: &Queue, bodies: &mut dyn Bodies) {
        self.heads.resume(queue, bodies);
    }

    pub(super) fn forget(&mut self, queue: QueueId) {
        self.heads.forget(queue);
        self.attempts.remove(&queue);
    }
}

impl QueueLevels {
    /// The memory that a queue needs per message.
    pub const REFERENCE_BYTES: u64 = size_of::<MessageRef>() as u64;

    #[must_use]
    pub fn messages(&self) -> u64 {
        self.ready.saturating_add(self.unacked)
    }

    /// Whether the queue has a backlog, all of which waits for earlier messages of its groups.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.groups.is_exhausted && self.groups.blocked > 0
    }

    /// Whether messages wait for a consumer.
    #[must_use]
    pub fn awaits_consumer(&self) -> bool {
        self.ready > 0 && !self.groups.is_exhausted
    }

    /// All messages of the queue, including pending dead letters.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.messages().saturating_add(self.dead)
    }

    /// An estimate that assumes the same average size for ready and unacknowledged messages.
    #[must_use]
    pub fn unacked_bytes(&self) -> u64 {
        share(self.bytes, self.unacked, self.messages())
    }

    /// Returns `figure` if the queue's messages are in a log, and otherwise 0.
    #[must_use]
    pub fn on_disk(&self, figure: u64) -> u64 {
        figure - self.in_memory(figure)
    }

    /// Returns `figure` if the queue's messages are only in memory, and otherwise 0.
    #[must_use]
    pub fn in_memory(&self, figure: u64) -> u64 {
        if self.shard.is_unlogged() { figure } else { 0 }
    }

    /// The memory that the queue's messages use, in bytes.
    #[must_use]
    pub fn memory(&self) -> u64 {
        if self.blocks > 0 {
            return self.blocks.saturating_mul(size_of::<Block>() as u64);
        }
        let references = self.total().saturating_mul(Self::REFERENCE_BYTES);
        references.saturating_add(self.in_memory(self.bytes))
    }
}

fn share(bytes: u64, some: u64, all: u64) -> u64 {
    // The usual cases avoid a slow 128-bit division.
    if some == 0 {
        return 0;
    }
    if some == all {
        return bytes;
    }
    (u128::from(bytes) * u128::from(some) / u128::from(all.max(1))) as u64
}

/// A queue's dead-letter strategy, as RabbitMQ's metrics name it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Strategy {
    Disabled,
    AtMostOnce,
    AtLeastOnce,
}

/// Counts the events in a shard while this replica was its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardCounters {
    pub queues_created: u64,
    pub queues_deleted: u64,
    /// Indexed by queue type (classic, quorum), [`Strategy`] and [`DeathReason`].
    pub deaths: [[[u64; DeathReason::ALL.len()]; 3]; 2],
    /// Dead messages of queues with [`Strategy::AtLeastOnce`] that all targets have stored.
    pub deaths_confirmed: u64,
    /// The `modified` outcomes whose annotations exceeded a limit.
    pub annotations_dropped: u64,
    /// The messages that retention has removed before all named consumers had processed them.
    pub stream_messages_missed: u64,
    pub discards: Discards,
}

impl ShardCounters {
    /// Adds the increase between two readings of a replica. A replaced replica starts again at 0.
    pub fn add_growth(&mut self, before: &Self, now: &Self) {
        let growth = |before: u64, now: u64| now.checked_sub(before).unwrap_or(now);
        self.queues_created += growth(before.queues_created, now.queues_created);
        self.queues_deleted += growth(before.queues_deleted, now.queues_deleted);
        self.deaths_confirmed += growth(before.deaths_confirmed, now.deaths_confirmed);
        self.annotations_dropped += growth(before.annotations_dropped, now.annotations_dropped);
        self.stream_messages_missed +=
            growth(before.stream_messages_missed, now.stream_messages_missed);
        for reason in Discard::ALL {
            self.discards[reason] += growth(before.discards[reason], now.discards[reason]);
        }
        let [before, now] = [before, now].map(|it| it.deaths.as_flattened().as_flattened());
        let sums = self.deaths.as_flattened_mut().as_flattened_mut();
        for (sum, (before, now)) in sums.iter_mut().zip(before.iter().zip(now)) {
            *sum += growth(*before, *now);
        }
    }
}

/// The messages that queues have discarded, by queue and reason.
pub type DiscardsByQueue = BTreeMap<(QueueId, Discard), u64>;

/// A shard's totals, and the discards of single queues that statistics have not taken yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Counters {
    pub(super) totals: ShardCounters,
    /// The statistics collector empties it every few seconds, and has only shared access. A queue
    /// therefore costs no memory here unless it is discarding messages.
    unreported: RefCell<DiscardsByQueue>,
}

impl Counters {
    /// Counts discarded messages for the shard and for their queue.
    #[inline(never)]
    pub(super) fn count_discards(&mut self, queue: QueueId, reason: Discard, messages: u64) {
        if messages > 0 {
            self.totals.discards[reason] += messages;
            let unreported = self.unreported.get_mut();
            *unreported.entry((queue, reason)).or_default() += messages;
        }
    }

    pub(super) fn count_deaths(&mut self, queue: &Queue, reason: DeathReason, messages: u64) {
        if let Some(strategy) = Strategy::of(queue) {
            let of_kind = &mut self.totals.deaths[usize::from(queue.is_quorum())];
            of_kind[strategy as usize][reason as usize] += messages;
            if strategy == Strategy::Disabled && !broken!("discard_not_counted") {
                let reason = match reason {
                    DeathReason::Rejected => Discard::Rejected,
                    DeathReason::Expired => Discard::Expired,
                    DeathReason::MaxLength => Discard::MaxLength,
                    DeathReason::DeliveryLimit => Discard::DeliveryLimit,
                };
                self.count_discards(queue.id, reason, messages);
            }
        } else if queue.store_options().is_some() {
            // The leader evicts nothing from an MQTT store but expired retained messages.
            self.totals.discards[Discard::Expired] += messages;
        }
    }

    /// Counts the messages that are deleted with their queue. Routed dead letters are still sent.
    pub(super) fn count_deletion(&mut self, queue: &Queue) {
        let unrouted = queue.dead().map_or(0, |dead| dead.unrouted);
        let messages = queue.messages.len() + unrouted + queue.retained();
        self.totals.discards[Discard::QueueDeleted] += messages;
    }

    pub(super) fn count_arrival(&mut self, queue: &Queue) {
        let is_confirmed = Strategy::of(queue) == Some(Strategy::AtLeastOnce);
        self.totals.deaths_confirmed += u64::from(is_confirmed);
    }
}

impl Strategy {
    /// The queue's strategy, or `None` for an internal queue, which forwards its messages instead
    /// of dead-lettering them.
    fn of(queue: &Queue) -> Option<Self> {
        if queue.forwards_messages() || queue.options.as_ref().is_some_and(|it| it.remembers) {
            return None;
        }
        Some(
            match (queue.has_dead_letter_exchange(), queue.keeps_unroutable()) {
                (false, _) => Self::Disabled,
                (true, false) => Self::AtMostOnce,
                (true, true) => Self::AtLeastOnce,
            },
        )
    }
}

impl Shard {
    /// Adds the statistics of `slots` slots, starting at `from`. It skips queues that have never
    /// had a message and have no consumer. Returns the slot at which to continue.
    pub fn collect_statistics(
        &self,
        from: u32,
        slots: u32,
        into: &mut Vec<QueueLevels>,
    ) -> Option<u32> {
        let end = from.saturating_add(slots).min(self.slots.end());
        into.extend((from..end).filter_map(|at| self.levels_of(self.slots.at(at)?)));
        (end < self.slots.end()).then_some(end)
    }

    fn levels_of(&self, slot: &Slot) -> Option<QueueLevels> {
        let is_used = self.options.published(&slot.queue) > 0
            || slot.delivery.is_some()
            || self.leader.statistics.attempts.contains_key(&slot.queue.id);
        (is_used && !slot.queue.closed).then(|| QueueLevels {
            migrated: self.backup.migrated(slot.queue.id),
            ..levels(self.options, slot, &self.leader.statistics)
        })
    }

    /// Begins a series of calls of [`Self::take_changes`]. Returns the number of slots whose
    /// earlier results the caller may keep, which is 0 after a change of leadership.
    pub fn begin_statistics(&self) -> u32 {
        if !self.leader.is_serving {
            return 0;
        }
        if self.leader.statistics.has_begun_statistics.replace(true) {
            return self.slots.end();
        }
        self.slots.mark_all();
        0
    }

    /// Adds up to `max` slots, starting at `from`, that may have changed since they were last
    /// taken. Returns the slot at which to continue. A shard supports only one such reader.
    pub fn take_changes(&self, from: u32, max: usize, into: &mut Vec<SlotChange>) -> Option<u32> {
        if !self.leader.statistics.has_begun_statistics.get() {
            return None;
        }
        let mut marked = self.slots.marked(from);
        for at in marked.by_ref().take(max) {
            let slot = self.slots.at(at);
            if slot.is_none_or(|it| !self.leader.statistics.heads.needs_read(&it.queue)) {
                self.slots.unmark(at);
            }
            into.push((at, slot.and_then(|it| self.levels_of(it))));
        }
        marked.next()
    }

    /// The number of queues, if this replica is the leader and has restored all claims.
    #[must_use]
    pub fn queues_led(&self) -> Option<usize> {
        self.leader.is_serving.then(|| self.slots.len())
    }

    #[must_use]
    pub fn counters(&self) -> &ShardCounters {
        &self.counters.totals
    }

    /// The number of the shard's newest dead letter.
    #[must_use]
    pub fn last_dead_letter(&self) -> u64 {
        self.outbox.last_number()
    }

    /// Takes the discards of single queues since the last call.
    #[must_use]
    pub fn take_discards(&self) -> DiscardsByQueue {
        self.counters.unreported.take()
    }
}

fn levels(options: super::ShardOptions, slot: &Slot, statistics: &LeaderStatistics) -> QueueLevels {
    let (queue, delivery) = (&slot.queue, slot.delivery.as_deref());
    let all = queue.messages.len();
    let ready = delivery.map_or(all, |it| it.waiting(queue));
    let unacked = delivery.map_or(0, |it| it.unacked());
    let stream = queue.stream();
    let slowest = stream.and_then(|it| Some((it, it.slowest_offset()?)));
    QueueLevels {
        id: queue.id,
        shard: options.shard,
        ready: ready + queue.retained(),
        unacked,
        // Messages that are being removed are assumed to have the average size.
        bytes: stream.map_or_else(|| share(queue.bytes, ready + unacked, all), |it| it.bytes),
        awaiting_retry: delivery.map_or(0, |it| it.awaiting_retry()),
        dead: queue.dead().map_or(0, |it| it.messages.len()),
        published: options.published(queue),
        migrated: 0,
        consumers: delivery.map_or(0, |it| it.consumers()),
        has_capacity: delivery.is_some_and(|it| it.has_demand()),
        active: queue.active(),
        head_timestamp: statistics
            .heads
            .timestamp(queue.id)
            .filter(|_| all > 0)
            .unwrap_or(0),
        attempts: statistics
            .attempts
            .get(&queue.id)
            .copied()
            .unwrap_or_default(),
        changed_at: 0,
        groups: delivery
            .and_then(|it| it.group_levels())
            .unwrap_or_default(),
        offset_lag: slowest.map_or(0, |(it, offset)| {
            it.next.saturating_sub(offset.max(it.first()))
        }),
        missed: slowest.map_or(0, |(it, offset)| it.first().saturating_sub(offset)),
        stored_offsets: stream.map_or(0, |it| it.offsets.len() as u64),
        blocks: stream.map_or(0, |it| it.blocks.len() as u64),
    }
}
