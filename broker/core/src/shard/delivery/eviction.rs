//! Removes messages whose TTL has expired, or that exceed the length limit (`drop-head`).
//!
//! The leader selects them, because only it knows which messages are unacknowledged. A selected
//! message is no longer delivered. Unacknowledged messages are checked when they are requeued.

use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Bodies;

use crate::definitions::Overflow;
use crate::shard::effect::Effect;
use crate::shard::queue::blocks::NEVER;
use crate::shard::queue::dead::DeathReason;
use crate::shard::queue::reference::MessageRef;
use crate::shard::queue::{EXPIRED_ON_ARRIVAL, Queue, rank_of};
use crate::shard::stats::Counters;

use super::checked_out::State;
use super::settling::{Runs, add_run, add_to_runs};
use super::{Delivery, Length, Limits, ServeContext};

/// The next message to deliver.
pub(super) struct Head<'a> {
    pub(super) id: u64,
    /// The message was requeued.
    pub(super) requeued: bool,
    pub(super) message: &'a MessageRef,
}

impl Delivery {
    /// Records a new message with a TTL. If a consumer is waiting, it gets the message however
    /// short the TTL is.
    pub(crate) fn exempt_if_awaited(&mut self, id: u64) {
        if self.has_demand() || self.holders.delayed > 0 {
            self.limits.exempt_from.get_or_insert(id);
        }
    }

    /// Ends the exemption of new messages from their TTL, because no consumer is waiting any more.
    pub(super) fn end_ttl_exemption(&mut self, queue: &mut Queue) {
        if let Some(limits) = self.limits.allocated_mut()
            && let Some(exempt_from) = limits.exempt_from.take()
            && std::mem::take(&mut limits.has_exempt_expired)
        {
            self.watch_expiry(queue, exempt_from..=u64::MAX);
        }
    }

    /// Schedules the expiry of messages that were requeued or exempt.
    pub(super) fn watch_expiry(&mut self, queue: &mut Queue, ids: std::ops::RangeInclusive<u64>) {
        if queue.expires
            && let Some(time) = queue.watch_expiry(ids)
        {
            self.extras.due = Some(self.extras.due.map_or(time, |due| due.min(time)));
        }
    }

    /// Restores the expiry times at the end of a leadership. This leader has ignored those of its
    /// unacknowledged and evicted messages, and the next one must not.
    pub(crate) fn restore_expiries(&self, queue: &mut Queue) {
        if queue.expires {
            queue.watch_expiry(0..=self.cursor);
            for run in self.extras.skipped.iter() {
                queue.watch_expiry(run);
            }
            // Messages of higher priorities were delivered from beyond the cursor.
            if queue.has_levels {
                queue.watch_expiry(self.cursor..=self.seen);
            } else {
                // Groups also deliver from beyond the cursor.
                for (id, _) in self.checked_out.range(self.cursor..=u64::MAX) {
                    queue.watch_expiry(id..=id);
                }
            }
        }
    }

    /// The earliest expiry that [`Delivery::watch_expiry`] has found since the last call.
    pub(crate) fn take_due(&mut self) -> Option<Time> {
        self.extras.allocated_mut()?.due.take()
    }

    /// Evicts expired messages anywhere in the queue. It checks at most `budget` messages, plus one
    /// block. Returns the time of the next check.
    pub(crate) fn expire(
        &mut self,
        queue: &mut Queue,
        serve: ServeContext,
        bodies: &mut dyn Bodies,
        budget: &mut u64,
    ) -> Option<Time> {
        if self.closing {
            return None;
        }
        if !self.is_sorted(queue) {
            return Some(serve.now.wall);
        }
        let now = self.expiry_time(serve.now.wall).0;
        let mut next = NEVER;
        let mut expired = Runs::default();
        let (by_rank, is_quorum) = (queue.has_levels, queue.is_quorum());
        for block in queue.messages.blocks_from(0) {
            if block.due > now {
                next = next.min(block.due);
                continue;
            }
            if *budget == 0 {
                next = now;
                break;
            }
            *budget = budget.saturating_sub(u64::from(block.live()));
            let mut due = NEVER;
            for (id, message) in block.iter() {
                let Some(expiry) = message.expiry() else {
                    continue;
                };
                let rank = by_rank.then(|| rank_of(message.band, is_quorum));
                let place = self.readiness(id, message, rank);
                match place.or_else(|| self.awaits_retry(id).then_some(Ready::Requeued)) {
                    None => {}
                    Some(_) if expiry.0 > now => due = due.min(expiry.0),
                    Some(Ready::New) if self.is_exempt(id, expiry) => {
                        self.limits.has_exempt_expired = true;
                    }
                    Some(_) => add_to_runs(&mut expired, id),
                }
            }
            block.due = due;
            next = next.min(due);
        }
        for &run in expired.iter() {
            if self.extras.unavailable() > 0 {
                (run.0..=run.1).for_each(|id| self.end_retry_delay(id));
            }
            self.evict(queue, run, Some(DeathReason::Expired), serve, bodies);
        }
        if next > now {
            // The timer must not spin while expiry is paused.
            next = next.max(serve.now.wall.0 + 1);
        }
        (next != NEVER).then_some(Time(next))
    }

    /// Enforces the length limit of a `drop-head` queue, but not on the messages from `kept_from`
    /// on. The queue may exceed it by `excess`. Returns true if the budget did not suffice.
    pub(crate) fn enforce_length(
        &mut self,
        queue: &mut Queue,
        (kept_from, excess): (Option<u64>, Length),
        serve: ServeContext,
        bodies: &mut dyn Bodies,
        budget: &mut u64,
    ) -> bool {
        if !self.is_sorted(queue) {
            return true;
        }
        let options = queue.options.as_ref();
        let Some(limits) = options
            .filter(|options| options.overflow == Overflow::DropHead)
            .and_then(|options| Limits::of(options))
            .map(|limits| limits.raised_by(excess))
        else {
            return false;
        };
        if limits.count_bytes() && !self.knows_bytes() {
            // Counting the bytes reads every reference, so it is charged to the budget.
            *budget = budget.saturating_sub(queue.messages.len());
        }
        // Messages for a parked consumer count as delivered, also while they are read from disk.
        let is_postponed = self.holders.parked > 0 || (self.suspended && self.has_postponed);
        self.has_postponed =
            is_postponed && self.ready(queue) > 0 && self.holders.credit_for(1, 0) > 0;
        if self.has_postponed && !self.closing {
            let (excess, has_more) = self.excess_after_postponed(queue, limits, budget);
            for id in excess {
                let id = self.head_of_largest_group().unwrap_or(id);
                if !queue
                    .messages
                    .get(id)
                    .is_some_and(|it| self.is_ready(id, it, queue))
                {
                    continue;
                }
                self.evict(queue, (id, id), Some(DeathReason::MaxLength), serve, bodies);
            }
            return has_more;
        }
        while !self.closing && limits.are_exceeded_by(self.length(queue, limits)) {
            if *budget == 0 {
                return true;
            }
            *budget -= 1;
            // As in RabbitMQ, this drops the next message to be delivered, whatever its priority.
            let head = self.head_of_largest_group();
            let head = head.or_else(|| self.head(queue).map(|head| head.id));
            let aside = self.first_set_aside();
            let aside = aside.filter(|id| head.is_none_or(|head| *id < head));
            let head = aside.inspect(|id| self.end_retry_delay(*id)).or(head);
            let Some(id) = head.filter(|id| kept_from.is_none_or(|kept| *id < kept)) else {
                break;
            };
            self.evict(queue, (id, id), Some(DeathReason::MaxLength), serve, bodies);
        }
        false
    }

    /// Tells the consumers that acknowledge if a default limit has dropped messages. This must
    /// precede [`Self::count_deaths`].
    pub(crate) fn report_overflow(&self, queue: &Queue, effects: &mut Vec<Effect>) {
        if queue.options.as_ref().is_some_and(|it| it.reports_overflow)
            && self
                .extras
                .uncounted
                .iter()
                .any(|it| it.0 == DeathReason::MaxLength)
        {
            let consumers = self.holders.all_consumers().filter(|it| !it.1.auto_ack);
            effects.extend(consumers.map(|(holder, _)| Effect::ConsumerTimeout {
                session: holder.session,
                number: holder.number,
                queue: queue.id,
                timeout: Effect::OVERFLOWED,
            }));
        }
    }

    /// Whether a waiting consumer gets the message although it has expired.
    fn is_exempt(&self, id: u64, expiry: Time) -> bool {
        self.limits
            .exempt_from
            .is_some_and(|exempt_from| exempt_from <= id)
            && expiry > EXPIRED_ON_ARRIVAL
    }

    /// Whether the message at the head has expired and is not exempt.
    pub(super) fn has_expired(&self, head: &Head<'_>, now: Time) -> bool {
        let expiry = head
            .message
            .expiry()
            .filter(|it| *it <= now && *it <= self.expiry_time(now));
        expiry.is_some_and(|expiry| head.requeued || !self.is_exempt(head.id, expiry))
    }

    /// Whether the message can be delivered.
    pub(crate) fn is_ready(&self, id: u64, message: &MessageRef, queue: &Queue) -> bool {
        let rank = queue.has_levels.then(|| queue.rank(message.band));
        self.readiness(id, message, rank).is_some()
    }

    /// Why the message is ready, or `None` if it is unacknowledged or being removed.
    fn readiness(&self, id: u64, message: &MessageRef, rank: Option<u8>) -> Option<Ready> {
        match self.checked_out.get(id) {
            Some(entry) => (entry.state == State::Requeued).then_some(Ready::Requeued),
            None if rank.is_some_and(|rank| self.extras.levels.contains(rank, id)) => {
                Some(Ready::New)
            }
            // A ready message with a priority would be in `levels`, so this one is being removed.
            None if message.band != 0 => None,
            None if id < self.cursor || self.extras.skipped.contains(id) => None,
            None => Some(Ready::New),
        }
    }

    /// Starts to remove a run of ready messages, which are no longer delivered. With a `reason`,
    /// they are dead-lettered if the queue has a dead-letter exchange.
    pub(super) fn evict(
        &mut self,
        queue: &mut Queue,
        (first, last): (u64, u64),
        reason: Option<DeathReason>,
        serve: ServeContext,
        bodies: &mut dyn Bodies,
    ) {
        if let Some(reason) = reason {
            self.count_dead(reason, last - first + 1);
        }
        let death = reason.filter(|_| queue.has_dead_letter_exchange());
        let waits = serve.logged || death.is_some();
        let head = queue.messages.first_from(self.cursor);
        let is_head = head.is_some_and(|(id, _)| id == first);
        for id in first..=last {
            self.take_bytes(queue, id);
            let was_out = match self.checked_out.get_mut(id) {
                Some(entry) => {
                    entry.state = State::Leaving;
                    true
                }
                None => false,
            };
            if (!was_out || !self.extras.requeued.remove(id))
                && !self.extras.levels.is_empty()
                && let Some(message) = queue.messages.get(id)
            {
                self.extras.levels.remove_at(queue.rank(message.band), id);
            }
            if let Some(groups) = self.groups_mut() {
                match serve.logged && !was_out {
                    true => groups.dropped(id, queue, reason),
                    false => groups.evicted(id, queue, waits && was_out),
                }
            }
            match (waits, was_out) {
                (true, true) => self.leaving += 1,
                (true, false) => {
                    self.extras.doomed += 1;
                    if is_head {
                        self.cursor = id + 1;
                    } else if id >= self.cursor {
                        self.extras.skipped.insert(id);
                    }
                }
                (false, true) => drop(self.checked_out.remove(id)),
                (false, false) => {}
            }
        }
        if self.has_groups() && reason == Some(DeathReason::Expired) {
            self.pause_expiry(queue, serve.now.wall);
        }
        if let Some(reason) = death {
            self.extras.deaths.add(reason, (first, last));
        } else if serve.logged {
            add_run(&mut self.settles, (first, last));
        } else {
            queue.remove(first..=last, bodies, |_| {});
        }
    }

    pub(super) fn count_dead(&mut self, reason: DeathReason, messages: u64) {
        match self
            .extras
            .uncounted
            .iter_mut()
            .find(|(of, _)| *of == reason)
        {
            Some((_, sum)) => *sum += messages,
            None => self.extras.uncounted.push((reason, messages)),
        }
    }

    /// Adds the messages that were dropped or dead-lettered since the last call to the counters.
    #[inline]
    pub(in crate::shard) fn count_deaths(&mut self, queue: &Queue, counters: &mut Counters) {
        while let Some(extras) = self.extras.allocated_mut()
            && let Some((reason, messages)) = extras.uncounted.pop()
        {
            counters.count_deaths(queue, reason, messages);
        }
    }

    /// The next message to deliver, if groups are ignored.
    #[inline]
    pub(super) fn head<'a>(&mut self, queue: &'a Queue) -> Option<Head<'a>> {
        let extras = self.extras.allocated();
        if self.seen <= self.cursor
            && extras.is_none_or(|it| {
                it.requeued.is_empty()
                    && it.levels.is_empty()
                    && it.skipped.is_empty()
                    && it.aside.is_none()
            })
        {
            let (id, message) = queue.messages.first_from(self.cursor)?;
            if message.band == 0 {
                return Some(Head {
                    id,
                    requeued: false,
                    message,
                });
            }
        }
        self.head_by_priority(queue)
    }

    /// Like [`Self::head`], if the delivery order differs from the order of arrival.
    #[inline(never)]
    fn head_by_priority<'a>(&mut self, queue: &'a Queue) -> Option<Head<'a>> {
        if self.extras.aside.is_some() {
            self.offer_withheld();
        }
        let requeued = self.extras.requeued.first();
        if self.cursor < self.extras.unclaimed_below
            && let Some(next) = self.next_in_order(queue)
            && self.is_unclaimed_before(next.id, requeued)
        {
            return Some(next);
        }
        if let Some(id) = requeued {
            return self.ready_at(id, queue);
        }
        let Some((rank, id)) = self.extras.levels.first() else {
            return self.next_in_order(queue);
        };
        let default = queue.rank(0);
        if rank > default {
            return self.ready_at(id, queue);
        }
        match self.next_in_order(queue) {
            Some(next) if default > rank || (default == rank && next.id < id) => Some(next),
            _ => self.ready_at(id, queue),
        }
    }

    /// Whether message `id` was left unclaimed by a failover, and precedes the next requeued one.
    pub(super) fn is_unclaimed_before(&self, id: u64, requeued: Option<u64>) -> bool {
        id < self.extras.unclaimed_below
            && requeued.is_none_or(|it| !self.extras.requeued.precedes(it, id))
    }

    /// Looks up a message that is in `requeued` or in `levels`.
    fn ready_at<'a>(&self, id: u64, queue: &'a Queue) -> Option<Head<'a>> {
        let message = queue.messages.get(id);
        debug_assert!(message.is_some(), "a ready message is in the queue");
        let requeued = self.checked_out.get(id).is_some();
        message.map(|message| Head {
            id,
            requeued,
            message,
        })
    }

    /// The oldest undelivered message that has the default priority.
    fn next_in_order<'a>(&mut self, queue: &'a Queue) -> Option<Head<'a>> {
        loop {
            let (id, message) = queue.messages.first_from(self.cursor)?;
            if let Some(last) = self.extras.skipped.run_of(id) {
                self.cursor = last + 1;
            } else if message.band != 0 || (id < self.seen && self.checked_out.get(id).is_some()) {
                self.cursor = id + 1;
            } else {
                let requeued = false;
                return Some(Head {
                    id,
                    requeued,
                    message,
                });
            }
        }
    }
}

/// The kinds of ready messages.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ready {
    /// This leader has not delivered the message.
    New,
    Requeued,
}
