//! Requests routes for dead messages within the work budget, and proposes the routes.
//!
//! There is no pacing by time. The next batch is requested as soon as the node has answered the
//! previous one, which is in the lane's next step, so clients wait for one batch at most.

use std::sync::Arc;

use warren_cluster_core::broken;
use warren_cluster_core::machine::{Allowance, Context};

use super::store_order::keys_of;
use super::{CORRUPT_MILLIS, CROWDED_BYTES, Forwarding, Posting, Source};
use crate::definitions::DeadLetterTarget;
use crate::definitions::mqtt::StoreOptions;
use crate::discards::Discard;
use crate::ids::{MessageId, QueueId};
use crate::shard::command::{self, Target};
use crate::shard::dead_letter::pending::Urgency;
use crate::shard::effect::{DeadMessage, Effect};
use crate::shard::queue::Queue;
use crate::shard::stats::Counters;

/// The number of messages that all shards of a lane route per step.
const STEP_MESSAGES: usize = 256;
/// The maximum number of dead letters that all shards of a lane have in flight to targets that are
/// not blocked.
const WINDOW: usize = 4096;
/// The smallest share of `WINDOW` that a shard gets.
const WINDOW_MIN: usize = 64;
/// The limit on the bytes of messages whose routes are not in the log yet.
const EXPECTED_BYTES_MAX: u64 = 4 << 20;
/// The maximum bytes in a shard's outbox. Queues that are being deleted stop earlier, because they
/// also route to blocked targets.
const OUTBOX_BYTES_MAX: u64 = 32 << 20;
const HURRIED_BYTES_MAX: u64 = 24 << 20;
/// The time between two checks of a full disk's allowance.
const ALLOWANCE_MILLIS: u64 = 1000;
/// The estimated bytes that a dead letter adds to its message, which may consist only of headers.
const DEATH_BYTES: u64 = 256;

/// Which urgencies may still be routed in this step.
type Open = [bool; Urgency::COUNT];
/// A dead message's new exchange, key and properties, and its destination queues.
type Route<'a> = (&'a [u8], &'a [(Target, Vec<QueueId>)]);

/// The part of a dead message that its route leaves out.
#[derive(Clone, Copy)]
pub(super) enum Lost {
    Copies(u32),
    /// The whole message, because its queue is deleted while it waits for space.
    ToDeletion,
}

impl Lost {
    fn count(self, queue: &Queue, is_unroutable: bool, counters: &mut Counters) {
        match self {
            Self::Copies(0) if !is_unroutable => {}
            Self::Copies(dropped) => count_lost_copies(queue, dropped, counters),
            Self::ToDeletion => counters.count_discards(queue.id, Discard::QueueDeleted, 1),
        }
    }
}
/// The dead-letter targets of the previous message, with the queue and the band that select them.
type KnownTargets = Option<((QueueId, u8), Arc<[DeadLetterTarget]>)>;

impl Forwarding {
    pub(super) fn position(&self, queue: QueueId, message: MessageId) -> Option<usize> {
        self.routing
            .iter()
            .position(|(it, ..)| (it.1, it.2) == (queue, message.0))
    }

    /// Ignores the outstanding answers for these queues. Their messages are routed again later.
    pub(super) fn cancel_routing(&mut self, concerns: impl Fn(QueueId) -> bool) {
        for (unsent, bytes, keys) in std::mem::take(&mut self.routing).into_iter().rev() {
            if concerns(unsent.1) {
                self.expected -= 1;
                self.expected_bytes -= bytes;
                self.put_back(unsent);
            } else {
                self.routing.push_front((unsent, bytes, keys));
            }
        }
    }

    /// Proposes an empty route, which removes the message.
    fn discard(&mut self, (queue, id): (QueueId, u64), context: &mut Context<'_, Effect>) {
        self.end_release(queue, id);
        self.leave_store_order((queue, id));
        self.expected += 1;
        self.posting.push_back(Posting {
            message: (queue, MessageId(id)),
            letters: 1,
            bytes: 0,
            released_by: None,
        });
        context
            .proposals
            .push(|out| command::encode_route(out, queue, MessageId(id), &[], &[]));
    }

    fn next_urgency(&mut self, open: Open) -> Option<Urgency> {
        let can = |urgency| open[urgency as usize] && self.unrouted.has(urgency);
        if can(Urgency::Leaving) {
            return Some(Urgency::Leaving);
        }
        let (passes, dies) = (can(Urgency::Passing), can(Urgency::Dead));
        self.last_was_internal = passes && !(dies && self.last_was_internal);
        if self.last_was_internal {
            Some(Urgency::Passing)
        } else {
            dies.then_some(Urgency::Dead)
        }
    }

    /// Closes the urgencies that have used up a full disk's allowance. Dead letters from before the
    /// disk was full do not count, because they may be blocked forever and already have their
    /// space.
    fn apply_allowance(&mut self, open: &mut Open, bytes: u64, context: &Context<'_, Effect>) {
        let before = self.bytes_when_full.map_or(bytes, |it| it.min(bytes));
        self.bytes_when_full = context.allowance.map(|_| before);
        let Some(Allowance { own, shared }) = context.allowance else {
            return;
        };
        for (urgency, allowed) in [
            (Urgency::Leaving, own + shared),
            (Urgency::Passing, own + shared / 2),
            (Urgency::Dead, own),
        ] {
            if bytes - before + self.expected_bytes > allowed && self.unrouted.has(urgency) {
                open[urgency as usize] = false;
                self.route_again = Some(context.now.mono.plus_millis(ALLOWANCE_MILLIS));
            }
        }
    }

    /// Removes the next purged dead letters.
    pub(super) fn discard_purged(
        &mut self,
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        while self.expected < WINDOW / context.busy_shards + 1
            && let Some(message) = self.purged.next(Urgency::Dead)
        {
            self.discard(message, context);
            source
                .counters
                .count_discards(message.0, Discard::Purged, 1);
        }
    }

    pub(super) fn request_routes(
        &mut self,
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        if self.paused_until.is_some() || !self.routing.is_empty() {
            return;
        }
        let (bytes, shares) = (source.outbox.bytes(), context.busy_shards);
        let window = if bytes < CROWDED_BYTES {
            WINDOW / shares
        } else {
            0
        };
        let window = window
            .max(WINDOW_MIN)
            .saturating_sub(self.moving(source.outbox));
        let mut open = [bytes < OUTBOX_BYTES_MAX; Urgency::COUNT];
        open[Urgency::Leaving as usize] = bytes < HURRIED_BYTES_MAX;
        let mut known = None;
        for _ in 0..STEP_MESSAGES.div_ceil(shares) {
            self.apply_allowance(&mut open, bytes, context);
            if self.expected >= window || self.expected_bytes >= EXPECTED_BYTES_MAX / shares as u64
            {
                return;
            }
            let Some(urgency) = self.next_urgency(open) else {
                return;
            };
            open[urgency as usize] = self.request_route(urgency, &mut known, source, context);
        }
        if self.routing.is_empty() {
            // No route request is in flight whose response would continue the work, so a step is
            // scheduled.
            self.route_again = Some(context.now.mono);
        }
    }

    /// Requests the route of the next dead message. Returns false if that message has to be read
    /// from disk first.
    fn request_route(
        &mut self,
        urgency: Urgency,
        known: &mut KnownTargets,
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) -> bool {
        let Some((queue, id)) = self.unrouted.next(urgency) else {
            return true;
        };
        let slot = source.slots.get(queue);
        let Some((slot, dead)) = slot.and_then(|slot| Some((slot, slot.queue.dead()?))) else {
            self.unrouted.remove(urgency, queue);
            self.forget(queue);
            return true;
        };
        let Some(message) = dead.messages.get(id).filter(|it| !it.is_routed()) else {
            self.end_release(queue, id);
            self.leave_store_order((queue, id));
            return true;
        };
        let (place, len) = (message.place, message.len);
        if place.is_settled() {
            self.discard((queue, id), context);
            return true;
        }
        let Some(bytes) = context.bodies.peek(place, len) else {
            if context.bodies.want(queue.0, id, place, len) {
                // The queue keeps its turn, because reads for other queues could evict this body
                // before its next one.
                self.put_back((urgency, queue, id));
                self.unrouted.stay(urgency);
                return false;
            }
            // The body is corrupt. The message stays until it is repaired or the queue is deleted.
            self.end_release(queue, id);
            self.leave_store_order((queue, id));
            if self.deleting.contains(&queue) {
                source.counters.count_discards(queue, Discard::Corrupt, 1);
                self.discard((queue, id), context);
            } else {
                self.retry_corrupt((urgency, queue, id), context);
            }
            return true;
        };
        let (reason, time) = message.death();
        let selector = (queue, message.band);
        known.take_if(|it| it.0 != selector);
        let (_, targets) =
            known.get_or_insert_with(|| (selector, slot.queue.targets_of(message).into()));
        let estimate = u64::from(len) + DEATH_BYTES;
        let keys = slot.queue.store_options().map(|_| keys_of(&bytes));
        self.routing
            .push_back(((urgency, queue, id), estimate, keys));
        self.expected += 1;
        self.expected_bytes += estimate;
        context.effects.push(Effect::RouteRequest(DeadMessage {
            shard: source.shard,
            queue,
            id: MessageId(id),
            reason,
            time,
            was_dead_letter: message.was_dead_letter(),
            targets: Arc::clone(targets),
            looked_up: self.lookups.finished(queue, id),
            message: slot.queue.annotated(id, bytes),
        }));
        true
    }

    fn retry_corrupt(&mut self, message: (Urgency, QueueId, u64), context: &Context<'_, Effect>) {
        self.corrupt.push(message);
        let again = context.now.mono.plus_millis(CORRUPT_MILLIS);
        self.corrupt_again.get_or_insert(again);
    }

    /// Proposes the route of a message, unless the message has to wait.
    pub(super) fn handle_route(
        &mut self,
        (queue, message): (QueueId, MessageId),
        (head, to): Route<'_>,
        lost: Lost,
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        let at = self.position(queue, message);
        let Some((_, estimate, keys)) = at.and_then(|at| self.routing.remove(at)) else {
            return;
        };
        self.expected -= 1;
        self.expected_bytes -= estimate;
        let released_by = self.end_release(queue, message.0);
        let Some(slot) = source.slots.get(queue).filter(|it| !it.queue.is_dropped()) else {
            return;
        };
        let can_wait = !self.deleting.contains(&queue);
        if to.is_empty()
            && can_wait
            && slot.queue.keeps_unroutable()
            && !broken!("unroutable_dead_letter_dropped")
        {
            self.unroutable.keep(queue, message.0, context.now.mono);
            return;
        }
        for run in self.unroutable.over(queue, message.0) {
            self.note_dead(Urgency::Dead, queue, run);
        }
        if let Some(keys) = keys {
            let (message, now) = ((queue, message.0), context.now.mono);
            if can_wait && self.parks_in_store((message, keys), to, source.outbox, now) {
                return;
            }
            self.leave_store_order(message);
        }
        if can_wait
            && keys.is_none()
            && let Some(sender) = self.blocking_sender(to, released_by, source.outbox)
        {
            let id = message.0;
            sender.parked.push(Urgency::Dead, queue, (id, id));
            return;
        }
        lost.count(&slot.queue, to.is_empty(), source.counters);
        let bytes = to
            .iter()
            .map(|(_, queues)| head.len() + size_of_val(&**queues));
        let posting = Posting {
            message: (queue, message),
            letters: to.len().max(1),
            bytes: estimate.max(bytes.sum::<usize>() as u64),
            released_by,
        };
        let is_large = posting.bytes > estimate;
        self.add_posting(posting);
        context
            .proposals
            .push(|out| command::encode_route(out, queue, message, head, to));
        context.urgent = true;
        // A wide fanout makes the dead letters far larger than was estimated for this batch.
        if is_large
            && self.expected_bytes > context.allowance.map_or(EXPECTED_BYTES_MAX, |it| it.own)
        {
            self.cancel_routing(|_| true);
        }
    }

    fn add_posting(&mut self, posting: Posting) {
        self.expected += posting.letters;
        self.expected_bytes += posting.bytes;
        if let Some(target) = posting.released_by {
            self.senders.entry(target).or_default().posting += 1;
        }
        self.posting.push_back(posting);
    }
}

/// Counts the discards of a route that is empty or has left out copies.
fn count_lost_copies(queue: &Queue, dropped: u32, counters: &mut Counters) {
    let (reason, count) = match (queue.store_options(), Urgency::of(queue), dropped) {
        // A retained message without subscribers is still stored.
        (Some(StoreOptions::Retained { .. }), _, 0) => return,
        (Some(_), ..) => {
            counters.totals.discards[Discard::Unroutable] += 1;
            return;
        }
        (None, _, 0) => (Discard::DeadLetterUnroutable, 1),
        (None, Urgency::Passing, _) => (Discard::DeadLetterUnroutable, dropped.into()),
        (None, ..) => (Discard::DeadLetterCycle, dropped.into()),
    };
    counters.count_discards(queue.id, reason, count);
}
