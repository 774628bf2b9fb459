//! Applies the command that puts a message from a backup into a queue, and keeps the queue's length
//! limit and `x-expires` from undoing that.

use warren_cluster_core::ids::{BodyLocation, Instant, Time};
use warren_cluster_core::machine::Context;

use super::{BackupState, LEASE_MILLIS, LOSSLESS_RESTORES_SINCE, Restore};
use crate::definitions::Overflow;
use crate::ids::QueueId;
use crate::message;
use crate::shard::Shard;
use crate::shard::delivery::{Length, Limits};
use crate::shard::effect::Effect;
use crate::shard::queue::Queue;

/// How far a restore has filled a queue beyond its limits. Unacknowledged messages do not count
/// towards a limit, but are ready after a restore.
#[derive(Clone, Copy, Debug)]
pub(super) struct Excess {
    /// The id after the last restored message.
    pub(super) end: u64,
    pub(super) length: Length,
}

impl BackupState {
    /// The length by which a queue may exceed its limits, until its restored messages have left.
    pub(in crate::shard) fn excess(&self, queue: &Queue) -> Length {
        let oldest = || queue.messages.first_from(0);
        let is_left = |it: &&Excess| oldest().is_some_and(|(id, _)| id < it.end);
        let excess = self.excess.get(&queue.id).filter(is_left);
        excess.map_or_else(Length::default, |it| it.length)
    }

    fn record_excess(&mut self, queue: &Queue) {
        // The limit of a recent-history queue is the length of its history.
        let options = queue.options.as_ref();
        let options = options.filter(|it| it.overflow == Overflow::DropHead && !it.remembers);
        let Some(limits) = options.and_then(|it| Limits::of(it)) else {
            return;
        };
        let length = limits.excess_of(Length {
            messages: queue.messages.len(),
            bytes: queue.bytes,
        });
        if length != Length::default() {
            let end = queue.next;
            self.excess.insert(queue.id, Excess { end, length });
        }
    }
}

impl Shard {
    /// The time until which a restore keeps the queue from expiring, if that is after `now`. The
    /// period of a restored queue starts at the end of the restore.
    pub(in crate::shard) fn kept_by_restore(
        &self,
        queue: QueueId,
        now: Instant,
    ) -> Option<Instant> {
        let restoring_at = self.leader.backup.restoring_at?;
        let expires = self.slots.get(queue)?.queue.options.as_ref()?.expires;
        let period = expires.filter(|_| self.backup.has_restored(queue));
        let until = restoring_at.plus_millis(period.unwrap_or(0).max(LEASE_MILLIS));
        (now < until).then_some(until)
    }

    /// Neither a `reject-publish` limit nor deduplication refuses the message, because its queue
    /// has accepted it before.
    pub(super) fn restore_message(
        &mut self,
        restore: &Restore<'_>,
        (place, now): (BodyLocation, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let (key, state, bytes) = (
            (restore.queue, restore.source),
            restore.state,
            restore.message,
        );
        let found = self.slots.find(restore.queue);
        let found = found.and_then(|at| Some((at, self.slots.at_mut(at)?)));
        let Some((at, slot)) = found.filter(|(_, it)| !it.queue.closed) else {
            return;
        };
        if self.backup.restored.get(&key).copied().unwrap_or(0) != restore.after {
            return;
        }
        self.backup.restored.insert(key, restore.id);
        if slot.queue.is_stream() {
            return self.restore_to_stream(at, restore, (place, now), context);
        }
        if let Some(options) = slot.queue.store_options() {
            return self.restore_to_store(options, restore, (place, now), context);
        }
        if self.leader.is_here() {
            self.leader.used(slot, context.now);
        }
        let next = slot.queue.next;
        if let Some(reason) = state
            .death
            .filter(|_| slot.queue.has_dead_letter_exchange())
        {
            let body = (place, bytes.len());
            self.enqueue_as_dead(restore.queue, body, (reason, now), context);
            // Without this mark, its `x-death` header would be taken for a client's and replaced.
            let dead = self.slots.at_mut(at).and_then(|it| it.queue.dead_mut());
            let dead = dead.and_then(|it| it.messages.get_mut(next));
            if let Some(message) = dead.filter(|_| state.was_dead_letter) {
                message.set_was_dead_letter();
            }
            return;
        }
        let (queue, epoch) = (&mut slot.queue, self.saving.epoch());
        self.saving.before(queue, next..=next, context);
        // This records the message's value, so that a later publish of it is a duplicate.
        queue.is_duplicate(bytes, state.was_dead_letter, now, true);
        let (band, lengths) = (
            queue.band(bytes),
            (bytes.len() as u32, message::head_len(bytes)),
        );
        let facts = (state.expiry, state.was_dead_letter, band);
        queue.add_group_key(bytes);
        let id = queue.enqueue(place, lengths, facts, epoch, context.bodies);
        queue.set_delivery_count(id..=id, restore.delivery_count);
        // A consumer may have processed the message after the backup was made.
        queue.mark_delivered(id, band);
        if self.versions.cluster >= LOSSLESS_RESTORES_SINCE {
            self.backup.record_excess(queue);
        }
        self.leader
            .enqueued((at, slot), id, (state.expiry, band), false);
    }
}
