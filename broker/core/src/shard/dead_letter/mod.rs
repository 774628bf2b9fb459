//! Dead-lettering: moves rejected, expired and evicted messages to their target queues.
//!
//! A dead message first waits to be routed (`pending`). The node routes it (`routing`), and the
//! route is logged (`apply`), which adds one copy per target to the `outbox`. Such a copy is a
//! *dead letter*, and the leader sends it to its target (`forward`). Messages without a route may
//! wait in `unroutable`. Delayed and held messages take the same path, and so do those of MQTT
//! stores (`store_order`).
//!
//! Invariants:
//! - nothing is sent before the log has its route;
//! - the work per step and the dead letters in flight are bounded per lane;
//! - the outbox is bounded in bytes, because checkpoints hold its headers. On a full disk it grows
//!   by no more than the disk's allowance and one message;
//! - a target that accepts no dead letters delays only messages that are routed to it.

mod apply;
mod forward;
mod lookups;
pub(super) mod outbox;
pub(super) mod pending;
mod routing;
mod store_order;
mod unroutable;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_cluster_core::ids::{Instant, ShardId};
use warren_cluster_core::machine::Context;

use self::routing::Lost;
use super::command::Target;
use super::dead_letter::pending::{Runs, Unrouted, Urgency};
use super::dead_letter::unroutable::Unroutable;
use super::effect::Effect;
use super::input::Input;
use super::slots::Slots;
use super::stats::Counters;
use super::timers::deadlines::earlier;
use crate::ids::{MessageId, QueueId};
use forward::TargetSender;
use lookups::Lookups;
use outbox::Outbox;
use store_order::{Keys, StoreOrder};

/// Above this many bytes in the outbox, which only blocked targets cause, a shard routes few
/// messages at a time. That leaves capacity for many more blocked targets.
const CROWDED_BYTES: u64 = 8 << 20;
/// The time after which a corrupt body is requested again.
const CORRUPT_MILLIS: u64 = 30_000;

/// The state of dead-lettering that is not replicated.
#[derive(Debug, Default)]
pub(super) struct Forwarding {
    unrouted: Unrouted,
    /// Unrouted messages that a purge has selected for removal.
    purged: Unrouted,
    /// Messages that the node is routing, oldest first, with the estimated size of a dead letter.
    /// Only the messages of MQTT stores have keys.
    routing: VecDeque<(Unsent, u64, Option<Keys>)>,
    /// Routes that are proposed and not applied, oldest first.
    posting: VecDeque<Posting>,
    /// The number and bytes of the dead letters that the messages in `routing` and `posting` will
    /// become.
    expected: usize,
    expected_bytes: u64,
    /// Messages that a sender had parked and that are to be routed again.
    released: BTreeMap<(QueueId, u64), Target>,
    /// Queues whose deletion waits until all their dead messages are routed.
    deleting: BTreeSet<QueueId>,
    /// Messages with corrupt bodies, and the time of the next attempt.
    corrupt: Vec<Unsent>,
    corrupt_again: Option<Instant>,
    unroutable: Unroutable,
    lookups: Lookups,
    stores: StoreOrder,
    /// Routing pauses until this time, because the definitions are stale.
    paused_until: Option<Instant>,
    /// The last message was a delayed or held one. These alternate with dead letters.
    last_was_internal: bool,
    /// The bytes in the outbox when the disk became full, or the minimum since then.
    bytes_when_full: Option<u64>,
    /// When to continue routing even if no input or entry arrives.
    route_again: Option<Instant>,
    senders: BTreeMap<Target, TargetSender>,
    /// The target of each batch in flight.
    in_flight: BTreeMap<u32, Target>,

    /// Dead-lettering may have new work since the last flush.
    is_due: bool,
    is_busy: bool,
}

/// The parts of the source shard that [`Forwarding`] works on.
pub(super) struct Source<'a> {
    pub(super) shard: ShardId,
    pub(super) cluster_version: u32,
    pub(super) slots: &'a Slots,
    pub(super) outbox: &'a Outbox,
    pub(super) counters: &'a mut Counters,
    pub(super) batch_numbers: &'a mut BatchNumbers,
}

/// Numbers the batches that a leader asks its node to send. No two batches of a process share a
/// number, even across terms.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BatchNumbers(u32);

impl BatchNumbers {
    /// 0 is reserved for batches whose outcome no shard waits for.
    pub(super) fn issue(&mut self) -> u32 {
        self.0 = self.0.wrapping_add(1).max(1);
        self.0
    }
}

/// A dead message whose route is not logged yet.
type Unsent = (Urgency, QueueId, u64);

#[derive(Debug)]
struct Posting {
    message: (QueueId, MessageId),
    letters: usize,
    bytes: u64,
    released_by: Option<Target>,
}

impl Forwarding {
    /// Schedules the routing of messages that have been dead-lettered.
    pub(super) fn note_dead(&mut self, urgency: Urgency, queue: QueueId, ids: (u64, u64)) {
        self.is_due = true;
        self.unrouted.push(self.urgency(urgency, queue), queue, ids);
    }

    fn urgency(&self, urgency: Urgency, queue: QueueId) -> Urgency {
        if self.lookups.suspends(queue) {
            Urgency::Suspended
        } else if self.deleting.contains(&queue) {
            Urgency::Leaving
        } else {
            urgency
        }
    }

    /// Records that a message's route is in the log.
    pub(super) fn note_routed(&mut self, queue: QueueId, message: MessageId) {
        self.is_due = true;
        if let Some(posting) = self
            .posting
            .pop_front_if(|it| it.message == (queue, message))
        {
            self.expected -= posting.letters;
            self.expected_bytes -= posting.bytes;
            if let Some(sender) = posting.released_by.and_then(|it| self.senders.get_mut(&it)) {
                sender.posting -= 1;
            }
        }
    }

    /// Reports that the body of a dead message has moved, perhaps because it was repaired.
    pub(super) fn repaired(
        &mut self,
        urgency: Urgency,
        (queue, id): (QueueId, u64),
        was_routed: bool,
    ) {
        let is_it = |it: &Unsent| (it.1, it.2) == (queue, id);
        if !was_routed && let Some(at) = self.corrupt.iter().position(is_it) {
            self.corrupt.swap_remove(at);
            self.note_dead(urgency, queue, (id, id));
        }
        for sender in self.senders.values_mut() {
            self.is_due |= sender.retry_corrupt();
        }
    }

    /// The time of the next retry.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let own = earlier(self.paused_until, self.corrupt_again);
        let own = earlier(own, earlier(self.unroutable.again, self.route_again));
        let own = earlier(own, earlier(self.lookups.retry_at, self.stores.retry_at));
        if self.senders.is_empty() {
            return own;
        }
        self.senders
            .values()
            .map(TargetSender::deadline)
            .fold(own, earlier)
    }

    /// Routes the dead messages of a queue that is being deleted first, without any waiting.
    pub(super) fn expedite(&mut self, queue: QueueId) {
        if !self.deleting.insert(queue) {
            return;
        }
        self.is_due = true;
        self.end_wait_for_space(queue);
        let of_store = self.stores.take(queue).into_iter().map(|id| (id, id));
        for run in self.take_waiting(queue).into_iter().chain(of_store) {
            self.note_dead(Urgency::Leaving, queue, run);
        }
        self.unrouted.expedite(queue);
    }

    /// Discards the queue's unrouted messages that cannot move, so that a purge frees their space.
    /// Dead letters that are about to arrive are kept.
    pub(super) fn purge(&mut self, queue: QueueId, is_disk_full: bool) {
        self.is_due = true;
        let mut runs = self.take_waiting(queue);
        if self.end_wait_for_space(queue) || is_disk_full {
            for urgency in [Urgency::Dead, Urgency::Passing] {
                runs.extend(
                    self.unrouted
                        .remove(urgency, queue)
                        .into_iter()
                        .flat_map(Runs::all),
                );
            }
        }
        for run in runs {
            self.purged.push(Urgency::Dead, queue, run);
        }
    }

    /// Whether a queue's pending messages should slow its publishers. The queue of a delayed
    /// exchange serves many targets, so messages that wait for one full target do not count.
    pub(super) fn slows(&self, urgency: Urgency) -> bool {
        urgency != Urgency::Passing || self.unrouted.has(urgency)
    }

    /// Removes the queue's messages that are parked, unroutable or corrupt.
    fn take_waiting(&mut self, queue: QueueId) -> Vec<(u64, u64)> {
        let senders = self.senders.values_mut();
        let parked = senders.filter_map(|it| it.parked.remove(Urgency::Dead, queue));
        let corrupt = self.corrupt.extract_if(.., |it| it.1 == queue);
        let runs = parked
            .flat_map(Runs::all)
            .chain(self.unroutable.take(queue));
        runs.chain(corrupt.map(|it| (it.2, it.2))).collect()
    }

    /// The queue was deleted, together with its unrouted messages.
    pub(super) fn forget(&mut self, queue: QueueId) {
        self.is_due = true;
        self.end_routing(queue);
        self.take_waiting(queue);
        self.stores.take(queue);
        self.purged.remove(Urgency::Dead, queue);
        while let Some((&(_, id), _)) = self.released.range((queue, 0)..=(queue, u64::MAX)).next() {
            self.end_release(queue, id);
        }
    }

    /// Records that all dead messages of the queue are routed.
    pub(super) fn end_routing(&mut self, queue: QueueId) {
        self.deleting.remove(&queue);
        self.lookups.forget(queue);
        self.unrouted.remove(Urgency::Suspended, queue);
    }

    /// Retries the messages that had to wait until now.
    fn wake(&mut self, now: Instant) {
        self.route_again = None;
        self.paused_until.take_if(|at| *at <= now);
        if self.corrupt_again.take_if(|at| *at <= now).is_some() {
            for corrupt in std::mem::take(&mut self.corrupt).into_iter().rev() {
                self.put_back(corrupt);
            }
        }
        for (queue, id) in self.unroutable.wake(now) {
            self.note_dead(Urgency::Dead, queue, (id, id));
        }
        self.retry_lookups(now);
        self.retry_stores(now);
    }

    fn put_back(&mut self, (urgency, queue, id): Unsent) {
        let urgency = self.urgency(urgency, queue);
        self.unrouted.put_back(urgency, queue, id);
    }

    /// Finds the dead messages that the previous leader has left.
    pub(super) fn recover(&mut self, slots: &Slots, letters: &Outbox) {
        for slot in slots.iter() {
            let Some(dead) = slot.queue.dead() else {
                continue;
            };
            let urgency = Urgency::of(&slot.queue);
            for (id, message) in dead.messages.range(0..=u64::MAX) {
                if !message.is_routed() {
                    self.note_dead(urgency, slot.queue.id, (id, id));
                }
            }
        }
        self.is_due |= letters.bytes() > 0;
    }

    /// Requests a step, because a body was read or the outbox has changed.
    pub(super) fn notify(&mut self) {
        self.is_due = true;
    }

    /// Whether the shard uses a share of the lane's budget.
    #[inline]
    pub(super) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Whether [`Self::step`] has anything to do.
    #[inline]
    pub(super) fn has_work(&self, now: Instant) -> bool {
        self.is_due || self.deadline().is_some_and(|at| at <= now)
    }

    /// Routes and sends the next dead letters.
    pub(super) fn step(&mut self, source: &mut Source<'_>, context: &mut Context<'_, Effect>) {
        self.wake(context.now.mono);
        self.is_due = false;
        self.send_dead_letters(source, context);
        self.release_parked(source.outbox);
        self.request_routes(source, context);
        self.discard_purged(source, context);
        self.is_busy = self.expected + self.moving(source.outbox) > 0;
        if !self.is_busy {
            self.routing.shrink_to(8);
            self.posting.shrink_to(8);
        }
    }

    /// Handles the route of a dead message, or the outcome of a batch or a lookup.
    pub(super) fn handle(
        &mut self,
        input: &Input,
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        let now = context.now.mono;
        self.is_due = true;
        match *input {
            Input::Route {
                queue,
                message,
                ref head,
                ref to,
                dropped,
            } => self.handle_route(
                (queue, message),
                (head, to),
                Lost::Copies(dropped),
                source,
                context,
            ),
            Input::PostponeRouting {
                queue,
                message,
                millis,
            } if self.position(queue, message).is_some() => {
                self.paused_until = Some(now.plus_millis(millis));
                self.cancel_routing(|_| true);
            }
            // A deletion cannot wait, and must not take the vhost far above its quota.
            Input::AwaitSpace { queue, message } if self.deleting.contains(&queue) => {
                self.handle_route(
                    (queue, message),
                    (&[], &[]),
                    Lost::ToDeletion,
                    source,
                    context,
                );
            }
            Input::AwaitSpace { queue, message } => {
                self.await_space((queue, message), source, now);
            }
            Input::LookUp {
                queue,
                message,
                node,
            } => self.look_up((queue, message), node, source, context),
            Input::Forwarded { batch, stored } => {
                self.end_batch((batch, stored), source, context);
                self.end_lookup(batch, stored, now);
            }
            _ => {}
        }
    }
}
