//! The leader's time-driven work: message TTL, length limits, queue expiry, delayed retries and
//! consumer timeouts.
//!
//! Invariant: each step does a bounded amount of work. The remainder is due immediately, and other
//! work runs in between.

pub(super) mod deadlines;

use std::collections::BTreeMap;

use warren_cluster_core::broken;
use warren_cluster_core::ids::{Instant, Now, Time};
use warren_cluster_core::machine::Context;

use crate::ids::{Holder, MessageId, QueueId};

use crate::definitions::Overflow;
use crate::shard::delivery::{Delivery, Limits, TimeoutOwner};
use crate::shard::queue::Queue;

use super::Shard;
use super::effect::Effect;
use super::leader::serve_context;
use super::slots::Slot;
use deadlines::{Deadlines, earlier};

/// The number of messages that a step checks or evicts per kind of timer. That takes well under a
/// millisecond.
const STEP_BUDGET: u64 = 512;
/// The budget for evictions before a request about a queue. Beyond it, the response may include
/// expired messages.
const REQUEST_BUDGET: u64 = 8192;
/// The maximum number of a queue's removals in flight, because they may all be applied in one step.
const REMOVALS_MAX: u64 = 8192;

/// The number of queues that one step checks for `x-expires`.
const EXPIRED_QUEUES_PER_STEP: usize = 1024;

/// If a queue's `x-expires` timer is this late, the node was paused.
const LATE_MILLIS: u64 = 1000;

/// The longest sleep before an eviction. Messages expire by the wall clock and the node wakes by
/// the monotonic clock, so this bounds the delay after a clock change or a suspended machine.
const WAKE_MILLIS_MAX: u64 = 60_000;

/// When to wake up for a deadline on the wall clock.
#[inline]
pub(super) fn wake_for(time: Time, now: Now) -> Instant {
    let left = time.0.saturating_sub(now.wall.0);
    now.mono.plus_millis(left.min(WAKE_MILLIS_MAX))
}

/// The leader's deadlines. A queue without any costs nothing here.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// When a queue has messages to evict, because they expire or exceed its length limit.
    evictions: Deadlines<Time>,
    /// When a queue's `x-expires` period ends.
    queue_expiries: Deadlines<Instant>,
    /// When a round of a consumer timeout ends.
    timeout_rounds: Deadlines<Instant, (QueueId, TimeoutOwner)>,
    /// When a queue's next retry delay ends.
    retries: Deadlines<Instant>,
}

impl Timers {
    /// Sets the timers that follow from a queue's messages and options.
    pub(super) fn schedule(&mut self, slot: &mut Slot, now: Now) {
        let queue = &mut slot.queue;
        if queue.expires
            && let Some(time) = queue.messages.next_due()
        {
            self.evictions.by(queue.id, Time(time));
        }
        if queue.options.is_some() {
            self.renew_expiry(slot, now);
            self.check_length(slot);
            self.index_groups(slot);
        }
    }

    /// Has the queue served in this step, if it has messages whose groups are not indexed.
    pub(super) fn index_groups(&mut self, slot: &Slot) {
        if slot.queue.grouping().is_some()
            && slot.queue.messages.len() > 0
            && slot
                .delivery
                .as_ref()
                .is_none_or(|it| it.can_index_groups())
        {
            self.evictions.by(slot.queue.id, Time(0));
        }
    }

    /// Evicts messages of the queue at this time, or earlier.
    #[inline]
    pub(super) fn evict_by(&mut self, queue: QueueId, time: Time) {
        self.evictions.by(queue, time);
    }

    pub(super) fn retry_by(&mut self, queue: QueueId, time: Instant) {
        self.retries.by(queue, time);
    }

    /// Restarts the queue's `x-expires` period, because a client has used the queue.
    pub(super) fn renew_expiry(&mut self, slot: &Slot, now: Now) {
        let options = slot.queue.options.as_ref();
        if let Some(expires) = options.and_then(|options| options.expires) {
            let time = now.mono.plus_millis(expires);
            if broken!("queue_use_does_not_reset_expiry") {
                self.queue_expiries.by(slot.queue.id, time);
                return;
            }
            self.queue_expiries.set(slot.queue.id, Some(time));
        }
    }

    /// Schedules `drop-head` for this step and returns true, if the queue may be too long.
    pub(super) fn check_length(&mut self, slot: &Slot) -> bool {
        let queue = &slot.queue;
        let options = queue.options.as_ref();
        let limits = options.filter(|options| options.overflow == Overflow::DropHead);
        let Some(limits) = limits.and_then(|options| Limits::of(options)) else {
            return false;
        };
        let may_exceed = match &slot.delivery {
            Some(delivery) => delivery.may_exceed(queue, limits),
            None => Delivery::default().may_exceed(queue, limits),
        };
        if may_exceed && queue.messages.len() > 0 {
            self.evictions.by(queue.id, Time(0));
        }
        may_exceed
    }

    /// Starts the rounds of the consumer timeout, if the queue has unacknowledged messages.
    #[inline]
    pub(super) fn begin_rounds(&mut self, queue: &Queue, delivery: &mut Delivery, now: Now) {
        let Some(options) = &queue.options else {
            return;
        };
        delivery.begin_rounds(options.consumer_timeout, now.mono, |owner, end| {
            self.timeout_rounds.set((queue.id, owner), Some(end));
        });
    }

    /// Cancels the timers whose durations come from the queue's options.
    pub(super) fn forget_options(&mut self, queue: QueueId) {
        self.queue_expiries.set(queue, None);
        self.timeout_rounds.set((queue, None), None);
    }

    pub(super) fn forget(&mut self, queue: QueueId) {
        self.forget_options(queue);
        self.evictions.set(queue, None);
        self.retries.set(queue, None);
    }

    /// The earliest deadline, on the monotonic clock.
    pub(super) fn deadline(&self, now: Now) -> Option<Instant> {
        let eviction = self.evictions.first().map(|time| wake_for(time, now));
        let of_consumers = earlier(self.timeout_rounds.first(), self.retries.first());
        earlier(earlier(eviction, self.queue_expiries.first()), of_consumers)
    }
}

impl Shard {
    /// Runs the timers that are due, each kind with its own budget.
    pub(super) fn run_timers(&mut self, context: &mut Context<'_, Effect>) {
        let now = context.now;
        if self.leader.resigned {
            // The next leader runs the timers.
            return;
        }
        let mut budget = STEP_BUDGET;
        while budget > 0
            && let Some(queue) = self.leader.timers.evictions.take_due(now.wall)
        {
            budget -= 1;
            self.evict_due(queue, &mut budget, context);
        }
        let mut budget = STEP_BUDGET;
        while budget > 0
            && let Some(queue) = self.leader.timers.retries.take_due(now.mono)
        {
            budget -= 1;
            self.end_retry_delays(queue, &mut budget, now.mono);
        }
        self.check_consumer_timeouts(context);
        self.expire_queues(context);
    }

    #[inline]
    fn check_consumer_timeouts(&mut self, context: &mut Context<'_, Effect>) {
        let now = context.now.mono;
        let mut budget = STEP_BUDGET;
        let mut ended = BTreeMap::<QueueId, Vec<TimeoutOwner>>::new();
        // The number of queues per step is limited, because the rounds of all queues end together.
        while ended.len() < STEP_BUDGET as usize
            && let Some((queue, owner)) = self.leader.timers.timeout_rounds.take_due(now)
        {
            ended.entry(queue).or_default().push(owner);
        }
        for (queue, owners) in ended {
            if budget == 0 {
                // The budget is used up, so the next step checks these rounds.
                for owner in owners {
                    let rounds = &mut self.leader.timers.timeout_rounds;
                    rounds.set((queue, owner), Some(now));
                }
                continue;
            }
            let checked = self.end_rounds((queue, &owners), context);
            budget = budget.saturating_sub(checked + 1);
        }
    }

    #[inline]
    fn expire_queues(&mut self, context: &mut Context<'_, Effect>) {
        let now = context.now;
        for _ in 0..EXPIRED_QUEUES_PER_STEP {
            let due = self.leader.timers.queue_expiries.first();
            let Some(queue) = self.leader.timers.queue_expiries.take_due(now.mono) else {
                break;
            };
            // Clients could not use the queue while this node was paused, so its period restarts.
            let is_late = due.is_some_and(|due| due.plus_millis(LATE_MILLIS) < now.mono);
            match self.slots.get(queue).filter(|_| is_late) {
                Some(slot) => self.leader.timers.renew_expiry(slot, now),
                None if self.expires_with_session(queue) => {}
                None => match self.kept_by_restore(queue, now.mono) {
                    Some(until) => self.leader.timers.queue_expiries.set(queue, Some(until)),
                    None => self.close_if_unused(queue, context),
                },
            }
        }
    }

    /// Makes messages ready whose retry delay has ended.
    fn end_retry_delays(&mut self, queue: QueueId, budget: &mut u64, now: Instant) {
        let Some(at) = self.slots.find(queue) else {
            return;
        };
        if let Some(slot) = self.slots.at_mut(at)
            && let Some(delivery) = &mut slot.delivery
        {
            delivery.wake(&mut slot.queue, now, budget);
            // Serving the queue schedules its next retry.
            self.leader.activate(at, delivery);
        }
    }

    /// Cancels the consumers that have exceeded their timeout, and requeues all their messages.
    /// Returns the number of messages that were checked.
    fn end_rounds(
        &mut self,
        (queue, owners): (QueueId, &[TimeoutOwner]),
        context: &mut Context<'_, Effect>,
    ) -> u64 {
        let slot = self.slots.get_mut(queue);
        let Some((slot, delivery)) =
            slot.and_then(|slot| Some((&slot.queue, slot.delivery.as_mut()?)))
        else {
            return 0;
        };
        let checked = delivery.unacked();
        // A message on which workers hang would otherwise block its group forever.
        let counts_as_failure = delivery.has_ordered_groups();
        let late = delivery.end_rounds(owners, context.now.mono);
        self.leader.timers.begin_rounds(slot, delivery, context.now);
        let options = slot.options.as_ref();
        let of_queue = options.and_then(|options| options.consumer_timeout);
        for (holder, own) in late {
            let Holder { session, number } = holder;
            context.effects.push(Effect::ConsumerTimeout {
                session,
                number,
                queue,
                timeout: own.or(of_queue).unwrap_or(0),
            });
            if !broken!("consumer_timeout_does_not_requeue") {
                self.on_holder_removed(queue, holder, counts_as_failure, context);
            }
        }
        checked
    }

    /// Evicts messages that have expired or exceed the length limit, and schedules the next
    /// eviction.
    fn evict_due(&mut self, queue: QueueId, budget: &mut u64, context: &mut Context<'_, Effect>) {
        let Some(at) = self.slots.find(queue) else {
            return;
        };
        let Some(slot) = self.slots.at_mut(at).filter(|slot| !slot.queue.closed) else {
            return;
        };
        let serve_context = serve_context(self.options.logged, slot, context.now);
        let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
        if !delivery.is_sorted(&slot.queue) {
            // Sorting has used this step's budget.
            *budget = 0;
            self.leader
                .timers
                .evictions
                .set(queue, Some(context.now.wall));
            return;
        }

        let must_wait = delivery.removals() >= REMOVALS_MAX || delivery.pauses_drops(&slot.queue);
        if self.options.logged && must_wait {
            let soon = Time(context.now.wall.0 + 1);
            self.leader.timers.evictions.set(queue, Some(soon));
            return;
        }
        let mut next = if slot.queue.expires {
            delivery.expire(&mut slot.queue, serve_context, context.bodies, budget)
        } else {
            None
        };
        if delivery.has_fair_groups() && delivery.can_index_groups() {
            // `drop-head` needs the sizes of the groups.
            delivery.index_groups(&slot.queue, context.now.wall, context.bodies);
        }
        let kept_from = self.leader.replays.first_unsent(queue);
        let excess = self.backup.excess(&slot.queue);
        if delivery.enforce_length(
            &mut slot.queue,
            (kept_from, excess),
            serve_context,
            context.bodies,
            budget,
        ) {
            next = Some(context.now.wall);
        }
        delivery.report_overflow(&slot.queue, context.effects);
        delivery.propose(&slot.queue, context);
        delivery.count_deaths(&slot.queue, &mut self.counters);
        self.leader.timers.evictions.set(queue, next);
        if delivery.has_demand() || delivery.can_index_groups() {
            // The messages behind the evicted ones can be delivered now.
            self.leader.activate(at, delivery);
        }
        self.leader.free_if_idle(slot);
    }

    /// Runs the queue's due evictions, so that the response to a request does not include them.
    pub(super) fn expire(&mut self, queue: QueueId, context: &mut Context<'_, Effect>) {
        let now = context.now.wall;
        if let Some(at) = self.slots.find(queue)
            && let Some(slot) = self.slots.at_mut_unmarked(at)
            && let Some(delivery) = &mut slot.delivery
            && let Some(time) = delivery.take_due()
        {
            self.leader.timers.evictions.by(queue, time);
        }
        let mut budget = REQUEST_BUDGET;
        while budget > 0 && self.leader.timers.evictions.is_due(queue, now) {
            budget -= 1;
            self.evict_due(queue, &mut budget, context);
        }
    }

    /// Closes a queue whose `x-expires` period has ended. If it has consumers, the period restarts
    /// when the last one leaves.
    fn close_if_unused(&mut self, queue: QueueId, context: &mut Context<'_, Effect>) {
        let Some(at) = self.slots.find(queue) else {
            return;
        };
        let Some(slot) = self.slots.at_mut(at) else {
            return;
        };
        let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
        let is_used = delivery.consumers() > 0 && !broken!("queue_expires_with_consumers");
        if !slot.queue.closed && !delivery.is_closing() && !is_used {
            delivery.close(&slot.queue, true, MessageId(0), context);
            self.leader.activate(at, delivery);
        }
        self.leader.free_if_idle(slot);
    }
}
