//! Dead-lettering: moves rejected, expired and evicted messages to their target queues.
//!
//! A dead message first waits to be routed (`pending`). The node routes it (`routing`), and the
//! route is *posted* to the log (`apply`, `outbox`). The leader then sends a copy, called a
//! *letter*, to each target (`forward`). Messages without a route may wait in `unroutable`. Delayed
//! and held messages take the same path.
//!
//! Invariants:
//! - nothing is sent before the log has its route;
//! - the work per step and the letters in flight are bounded, for all shards of a lane together;
//! - posted letters are bounded in bytes, because checkpoints hold their headers. On a full disk
//!   they grow by no more than its allowance and one message;
//! - a target that takes no letters delays only messages that are routed to it.

mod apply;
mod forward;
mod lookups;
pub(super) mod outbox;
pub(super) mod pending;
mod routing;
mod unroutable;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_cluster_core::ids::Instant;
use warren_cluster_core::machine::Context;

use super::Shard;
use super::command::Target;
use super::dead_letter::pending::{Runs, Unrouted, Urgency};
use super::dead_letter::unroutable::Unroutable;
use super::effect::Effect;
use super::input::Input;
use crate::ids::{MessageId, QueueId};
use forward::TargetSender;
use lookups::Lookups;

/// Above this many bytes of posted letters, which only blocked targets cause, a shard posts few
/// letters at a time. That leaves capacity for many more blocked targets.
const CROWDED_BYTES: u64 = 8 << 20;
/// The time after which a corrupt body is requested again.
const DAMAGED_MILLIS: u64 = 30_000;

/// The state of dead-lettering that is not replicated.
#[derive(Debug, Default)]
pub(super) struct Forwarding {
    unrouted: Unrouted,
    /// Unposted messages that a purge has selected for removal.
    purged: Unrouted,
    /// Messages that the node is routing, oldest first, with the estimated size of a letter.
    routing: VecDeque<(Unsent, u64)>,
    /// Routes that are proposed and not applied, oldest first.
    posting: VecDeque<Posting>,
    /// The letters that `routing` and `posting` will become, and their bytes.
    expected: usize,
    expected_bytes: u64,
    /// Messages that an outlet had parked and that are to be routed again.
    released: BTreeMap<(QueueId, u64), Target>,
    /// Queues whose deletion waits until all their dead messages are posted.
    hurried: BTreeSet<QueueId>,
    /// Messages with corrupt bodies, and the time of the next attempt.
    damaged: Vec<Unsent>,
    damaged_again: Option<Instant>,
    unroutable: Unroutable,
    lookups: Lookups,
    /// Routing pauses until this time, because the definitions are stale.
    paused_until: Option<Instant>,
    /// The last message was a delayed or held one. These alternate with dead letters.
    passed: bool,
    /// The bytes of letters when the disk became full, or the minimum since then.
    bytes_when_full: Option<u64>,
    /// When to route again although nothing has happened.
    route_again: Option<Instant>,
    outlets: BTreeMap<Target, TargetSender>,
    /// The target of each batch in flight.
    in_flight: BTreeMap<u32, Target>,

    /// Something may have changed since the last flush.
    pub(super) is_due: bool,
    /// The shard uses a share of the lane's budget.
    pub(super) is_busy: bool,
}

/// An unposted dead message.
type Unsent = (Urgency, QueueId, u64);

#[derive(Debug)]
struct Posting {
    message: (QueueId, MessageId),
    letters: usize,
    bytes: u64,
    released_by: Option<Target>,
}

impl Forwarding {
    /// Messages have died, and are to be routed.
    pub(super) fn died(&mut self, urgency: Urgency, queue: QueueId, ids: (u64, u64)) {
        self.is_due = true;
        self.unrouted.push(self.urgency(urgency, queue), queue, ids);
    }

    fn urgency(&self, urgency: Urgency, queue: QueueId) -> Urgency {
        if self.lookups.suspends(queue) {
            Urgency::Suspended
        } else if self.hurried.contains(&queue) {
            Urgency::Leaving
        } else {
            urgency
        }
    }

    /// The log has the message's route.
    pub(super) fn posted(&mut self, queue: QueueId, message: MessageId) {
        self.is_due = true;
        if let Some(posting) = self
            .posting
            .pop_front_if(|it| it.message == (queue, message))
        {
            self.expected -= posting.letters;
            self.expected_bytes -= posting.bytes;
            if let Some(outlet) = posting.released_by.and_then(|it| self.outlets.get_mut(&it)) {
                outlet.posting -= 1;
            }
        }
    }

    /// The body of a dead message has moved, perhaps because it was repaired.
    pub(super) fn repaired(&mut self, urgency: Urgency, (queue, id): (QueueId, u64), posted: bool) {
        let is_it = |it: &Unsent| (it.1, it.2) == (queue, id);
        if !posted && let Some(at) = self.damaged.iter().position(is_it) {
            self.damaged.swap_remove(at);
            self.died(urgency, queue, (id, id));
        }
        for outlet in self.outlets.values_mut() {
            self.is_due |= outlet.retry_damaged();
        }
    }

    /// The time of the next retry.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let own = earlier(self.paused_until, self.damaged_again);
        let own = earlier(own, earlier(self.unroutable.again, self.route_again));
        let own = earlier(own, self.lookups.again);
        if self.outlets.is_empty() {
            return own;
        }
        self.outlets
            .values()
            .map(TargetSender::deadline)
            .fold(own, earlier)
    }

    /// The queue is being deleted, so its dead messages are routed first and wait for nothing.
    pub(super) fn hurry(&mut self, queue: QueueId) {
        if !self.hurried.insert(queue) {
            return;
        }
        self.is_due = true;
        for run in self.take_waiting(queue) {
            self.died(Urgency::Leaving, queue, run);
        }
        self.unrouted.hurry(queue);
    }

    /// Discards the queue's unposted messages that cannot move, so that a purge frees their space.
    /// Letters that are about to arrive are kept.
    pub(super) fn purge(&mut self, queue: QueueId, is_disk_full: bool) {
        self.is_due = true;
        let mut runs = self.take_waiting(queue);
        if is_disk_full {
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
        let outlets = self.outlets.values_mut();
        let parked = outlets.filter_map(|it| it.parked.remove(Urgency::Dead, queue));
        let damaged = self.damaged.extract_if(.., |it| it.1 == queue);
        let runs = parked
            .flat_map(Runs::all)
            .chain(self.unroutable.take(queue));
        runs.chain(damaged.map(|it| (it.2, it.2))).collect()
    }

    /// The queue was deleted, together with its unposted messages.
    pub(super) fn forget(&mut self, queue: QueueId) {
        self.is_due = true;
        self.is_routed(queue);
        self.take_waiting(queue);
        self.purged.remove(Urgency::Dead, queue);
        while let Some((&(_, id), _)) = self.released.range((queue, 0)..=(queue, u64::MAX)).next() {
            self.end_release(queue, id);
        }
    }

    /// All dead messages of the queue are posted.
    pub(super) fn is_routed(&mut self, queue: QueueId) {
        self.hurried.remove(&queue);
        self.lookups.forget(queue);
        self.unrouted.remove(Urgency::Suspended, queue);
    }

    /// Retries the messages that had to wait until now.
    fn wake(&mut self, now: Instant) {
        self.route_again = None;
        self.paused_until.take_if(|at| *at <= now);
        if self.damaged_again.take_if(|at| *at <= now).is_some() {
            for damaged in std::mem::take(&mut self.damaged).into_iter().rev() {
                self.put_back(damaged);
            }
        }
        for (queue, id) in self.unroutable.wake(now) {
            self.died(Urgency::Dead, queue, (id, id));
        }
        self.retry_lookups(now);
    }

    fn put_back(&mut self, (urgency, queue, id): Unsent) {
        let urgency = self.urgency(urgency, queue);
        self.unrouted.put_back(urgency, queue, id);
    }
}

/// The number of the next batch. 0 is reserved for batches whose outcome no shard waits for.
pub(super) fn next_batch(last: u32) -> u32 {
    last.wrapping_add(1).max(1)
}

fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, None) => one,
        (None, other) => other,
    }
}

impl Shard {
    /// Finds the dead messages that the previous leader has left.
    pub(super) fn find_dead(&mut self) {
        let forwarding = &mut self.leader.forwarding;
        for slot in self.slots.iter() {
            let Some(dead) = slot.queue.dead() else {
                continue;
            };
            let urgency = Urgency::of(&slot.queue);
            for (id, message) in dead.messages.range(0..=u64::MAX) {
                if !message.is_posted() {
                    forwarding.died(urgency, slot.queue.id, (id, id));
                }
            }
        }
        forwarding.is_due |= self.letters.bytes() > 0;
    }

    /// Routes and sends the next letters at the end of a step.
    pub(super) fn forward(&mut self, context: &mut Context<'_, Effect>) {
        let now = context.now.mono;
        let forwarding = &mut self.leader.forwarding;
        if !forwarding.is_due && forwarding.deadline().is_none_or(|at| at > now) {
            return;
        }
        forwarding.wake(now);
        forwarding.is_due = false;
        self.send_letters(context);
        self.leader.forwarding.release_parked(&self.letters);
        self.request_routes(context);
        self.discard_purged(context);
        let forwarding = &mut self.leader.forwarding;
        forwarding.is_busy = forwarding.expected + forwarding.moving(&self.letters) > 0;
        if !forwarding.is_busy {
            forwarding.routing.shrink_to(8);
            forwarding.posting.shrink_to(8);
        }
    }

    /// Takes the route of a dead message, or the outcome of a batch or a lookup.
    pub(super) fn take_answer(&mut self, input: &Input, context: &mut Context<'_, Effect>) {
        let now = context.now.mono;
        let forwarding = &mut self.leader.forwarding;
        forwarding.is_due = true;
        match *input {
            Input::Post {
                queue,
                message,
                ref head,
                ref to,
                dropped,
            } => self.take_route((queue, message), (head, to), dropped, context),
            Input::PutOff {
                queue,
                message,
                millis,
            } if forwarding.position(queue, message).is_some() => {
                forwarding.paused_until = Some(now.plus_millis(millis));
                forwarding.cancel_routing(|_| true);
            }
            Input::LookUp {
                queue,
                message,
                node,
            } => self.look_up((queue, message), node, context),
            Input::Forwarded { batch, stored } => {
                // Batch numbers are unique, so only one of these three knows this one.
                forwarding.end_batch(batch, stored, context);
                forwarding.end_lookup(batch, stored, now);
                self.recalled(batch, stored);
            }
            _ => {}
        }
    }
}
