//! Assigns the messages of one queue to consumers. This state exists only on the leader.
//!
//! Invariants:
//! - A live message below `cursor` is checked out, unless it is *doomed*: a pending purge covers
//!   it, or it is being evicted without having been delivered.
//! - A message at or above `cursor` is ready and has not been delivered by this leader, unless it
//!   is in `skipped`, which is also doomed, or a priority or a group has let it overtake others.
//! - A message has at most one holder. Once its removal is proposed, it has none and gets none.
//! - A consumer holds no more messages than its prefetch, and is sent no more than its window.
//! - Requeued messages are delivered before newer ones. They keep their original order, except in
//!   quorum queues (see [`requeued`]). A queue with [`groups`] has its own order.
//! - In a logged shard, no message at or above the queue's reservation is delivered.
//! - A message whose body is lost is quarantined, and later messages are still delivered.
//!
//! This module reads the queue and proposes changes. It changes a queue directly only in an
//! unlogged shard, which has no log to wait for.

mod checked_out;
mod claims;
mod consumer_timeout;
mod dead_letter;
mod delayed_retry;
mod drain;
mod eviction;
mod extras;
mod groups;
mod holders;
mod max_length;
mod postponed;
mod priorities;
mod purge_and_close;
mod quarantine;
mod requeued;
mod rotation;
mod run_set;
mod set_aside;
mod settling;
mod single_active_consumer;
#[cfg(test)]
mod tests;
mod throttle;

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::broken;
use warren_cluster_core::ids::{Instant, Now};
use warren_cluster_core::machine::{Bodies, Context};

use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};
use crate::shard::backlog::{Backlog, Traffic};
use crate::shard::command;
use crate::shard::compact::LazyBox;
use crate::shard::effect::{Delivered, Effect, Refusal, Reply};
use crate::shard::input::Attach;
use crate::shard::queue::Queue;
use crate::shard::queue::blocks::Blocks;
use crate::shard::queue::dead::DeathReason;

pub(crate) use consumer_timeout::TimeoutOwner;
pub(crate) use groups::Groups;
pub(crate) use max_length::{Length, Limits};
pub(crate) use settling::holders_of;

use checked_out::{CheckedOut, State};
use extras::{Extras, LimitState};
use holders::Holders;
use settling::Runs;
use throttle::GetTurn;

/// The initial number of messages by which a reservation is ahead of deliveries.
pub(crate) const RESERVE_AHEAD: u64 = 4096;
/// The maximum number of messages by which a reservation is ahead of deliveries.
const RESERVE_AHEAD_MAX: u64 = 65_536;

/// An index of all holders in a shard, by session, queue and holder number.
pub(crate) type Sessions = BTreeSet<(SessionId, QueueId, u32)>;

/// The facts about the shard and the term that deliveries depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServeContext {
    /// Whether changes go through the log. Otherwise they are made immediately.
    pub(crate) logged: bool,
    /// Messages below this id may have been delivered by an earlier leader.
    pub(crate) suspect: u64,
    /// Messages expire by its wall clock, which also stamps the entries.
    pub(crate) now: Now,
}

/// The backlog in which a queue's consumers wait if their node is congested or their session is
/// paused.
pub(crate) struct Parking<'a> {
    pub(crate) backlog: &'a mut Backlog,
    /// The queue's slot, and why it is being served.
    pub(crate) queue: (u32, Traffic),
}

/// The maximum number of expired messages that one step evicts while it looks for a delivery.
const EXPIRED_PER_STEP: u16 = 8192;

/// The leader's state of one queue: its holders, and the messages that are not simply ready.
#[derive(Debug, Default)]
pub(crate) struct Delivery {
    checked_out: Blocks<CheckedOut>,
    /// The first id that this leader has neither delivered nor skipped.
    cursor: u64,
    /// The id from which this leader has delivered no message.
    seen: u64,
    /// The number of messages in [`State::Held`].
    held: u64,
    /// The number of messages in [`State::Leaving`].
    leaving: u64,
    /// The number of expired messages that this step may still evict at the head.
    budget: u16,
    holders: Holders,
    /// A close is in progress. `closers` wait for its result.
    closing: bool,
    /// A body is being read from disk, and deliveries wait for it.
    suspended: bool,
    /// The queue is in the leader's list of queues to serve at the end of the step.
    pub(crate) active: bool,
    /// The queue is in the shard's backlog.
    pub(crate) is_deferred: bool,
    /// `drop-head` has kept messages for a consumer, so the length needs another check.
    pub(crate) has_postponed: bool,
    /// The runs of ids whose removal is still to be proposed.
    settles: Runs,
    limits: LazyBox<LimitState>,
    extras: LazyBox<Extras>,
}

// The size is limited so that a million consumers fit into memory.
const _: () = assert!(size_of::<Delivery>() <= 248);

/// A `basic.get` that waits for its message.
#[derive(Debug)]
struct Get {
    slot: u32,
    auto_ack: bool,
    ignores_throttle: bool,
    token: Token,
}

/// The result of [`Delivery::next`].
enum Next {
    Message {
        delivered: Delivered,
        requeued: bool,
    },
    Nothing,
    /// The next message waits for its body, its reservation, a drop or the index of groups.
    Later,
    /// The next consumer or the next group has changed.
    Again,
}

impl Delivery {
    /// The number of messages that can be delivered now.
    pub(crate) fn ready(&self, queue: &Queue) -> u64 {
        let extras = self.extras.allocated();
        let others = extras.map_or(0, |it| it.doomed + it.unavailable());
        queue.messages.len() - self.held - self.leaving - others
    }

    /// The number of messages that are being removed.
    pub(crate) fn removals(&self) -> u64 {
        self.leaving + self.extras.doomed
    }

    pub(crate) fn unacked(&self) -> u64 {
        self.held
    }

    #[cfg(test)]
    pub(crate) fn checked_out_count(&self) -> u64 {
        self.checked_out.len()
    }

    pub(crate) fn consumers(&self) -> u32 {
        self.holders.consumers()
    }

    pub(crate) fn holders(&self) -> impl Iterator<Item = Holder> {
        self.holders.iter().map(|(holder, _)| holder)
    }

    /// The consumers for which a federation link should fetch messages.
    pub(crate) fn idle_consumers(&self, queue: &Queue, now: Instant) -> u32 {
        let is_polling = self.consumers() > 0 && self.extras.missed_drain.is_demand(queue, now);
        self.holders.idle_consumers().max(is_polling.into())
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.closing
    }

    /// Returns a queue's delivery state, and creates it if necessary.
    pub(crate) fn of<'d>(delivery: &'d mut Option<Box<Self>>, queue: &Queue) -> &'d mut Self {
        delivery.get_or_insert_with(|| {
            let mut delivery = Self::default();
            if queue.has_levels {
                delivery.sort_from_start(0);
                delivery.is_sorted(queue);
            }
            let options = queue.options.as_ref();
            let single = options.is_some_and(|it| it.single_active_consumer);
            delivery.holders.single = single && !broken!("no_single_active_consumer");
            delivery.holders.shared = queue.is_quorum();
            delivery.configure_groups(queue);
            Box::new(delivery)
        })
    }

    /// Adapts to new options of the queue. Returns the discarded state of its groups.
    pub(crate) fn reconfigured(&mut self, queue: &Queue) -> Option<Box<Groups>> {
        self.holders.shared = queue.is_quorum();
        self.forget_bytes();
        if let Some(limits) = self.limits.allocated_mut() {
            limits.rounds.stop();
        }
        if let Some(extras) = self.extras.allocated_mut() {
            extras.last_slot.take_if(|_| !queue.is_throttled());
            extras.was_last_slot_a_get = false;
            extras.ended_pause.take_if(|_| !queue.is_throttled());
        }
        self.configure_groups(queue)
    }

    /// The id from which this leader has delivered no message.
    pub(crate) fn first_undelivered(&self) -> u64 {
        self.seen
    }

    /// Raises the id of each priority in `below` past the queued messages that this leader has
    /// delivered.
    pub(crate) fn add_delivery_marks(&self, queue: &Queue, below: &mut BTreeMap<u8, u64>) {
        for (id, _) in self.checked_out.range(0..=u64::MAX) {
            if let Some(message) = queue.messages.get(id) {
                let below = below.entry(message.band).or_default();
                *below = (id + 1).max(*below);
            }
        }
    }

    /// Adds a new message that has a priority. In a classic queue it may overtake requeued
    /// messages, so those are ordered by priority too.
    pub(crate) fn add_prioritized(&mut self, id: u64, queue: &Queue, band: u8) {
        if !queue.is_quorum() {
            self.extras.unclaimed_below = 0;
        }
        if !self.extras.requeued.is_empty() && !queue.is_quorum() {
            for id in self.extras.requeued.take() {
                // A repaired message is requeued by id, although it may have a priority.
                let band = queue.messages.get(id).map_or(0, |message| message.band);
                self.extras.levels.insert(queue.rank(band), id);
            }
        }
        self.extras.levels.insert(queue.rank(band), id);
    }

    /// Whether a consumer or a get could take a message now.
    pub(crate) fn has_demand(&self) -> bool {
        !self.suspended && self.is_awaited()
    }

    /// Whether a get or a consumer with credit waits, possibly for the disk.
    fn is_awaited(&self) -> bool {
        !self.closing && (self.holders.has_demand() || !self.extras.gets.is_empty())
    }

    /// Whether a new `Delivery` would be equivalent.
    pub(crate) fn is_idle(&self) -> bool {
        self.holders.is_empty()
            && self.checked_out.len() == 0
            && self.extras.levels.is_empty()
            && self.extras.purges.is_empty()
            && self.extras.doomed == 0
            && self.extras.annotating == 0
            && self.limits.exempt_from.is_none()
            && self.extras.due.is_none()
            && self.extras.last_slot.is_none()
            && self.settles.is_empty()
            && self.extras.returns.is_empty()
            && self.extras.deaths.is_empty()
            && !self.closing
            && !self.active
    }

    /// Adds a consumer.
    pub(crate) fn attach(
        &mut self,
        attach: &Attach,
        sessions: &mut Sessions,
    ) -> Result<(), Refusal> {
        if self.closing {
            return Err(Refusal::NoQueue);
        }
        let others = self.holders.consumers() > 0;
        let is_taken = attach.exclusive && (others || self.holders.single);
        if !self.holders.shared && (self.holders.has_exclusive() || is_taken) {
            return Err(Refusal::ExclusiveUse);
        }
        let slot = self.enter(attach.holder, attach.queue, sessions);
        self.holders.consume(slot, attach);
        Ok(())
    }

    /// Cancels a consumer, which keeps its unacknowledged messages. Returns false if there was
    /// none.
    pub(crate) fn detach(
        &mut self,
        holder: Holder,
        queue: QueueId,
        sessions: &mut Sessions,
    ) -> bool {
        let Some(slot) = self.holders.find(holder) else {
            return false;
        };
        let stopped = self.holders.stop(slot);
        self.leave(slot, queue, sessions);
        stopped
    }

    pub(crate) fn credit(&mut self, holder: Holder, messages: u32, bytes: u64) {
        if let Some(slot) = self.holders.find(holder) {
            self.holders.credit(slot, messages, bytes);
        }
    }

    pub(crate) fn unpark(&mut self, holder: Holder, traffic: Traffic) {
        if let Some(slot) = self.holders.find(holder) {
            self.holders.unpark(slot, traffic);
        }
    }

    /// Lets the consumers of the queue in `slot` overtake the broadcast that has parked them.
    #[inline]
    pub(crate) fn expedite(&mut self, slot: u32, backlog: &mut Backlog) {
        if self.holders.awaits_bulk {
            self.holders.expedite(slot, backlog);
        }
    }

    pub(crate) fn annotation_proposed(&mut self) {
        self.extras.annotating += 1;
    }

    pub(crate) fn annotation_applied(&mut self) {
        self.extras.annotating = self.extras.annotating.saturating_sub(1);
    }

    /// Queues a `basic.get`, which [`Delivery::serve`] answers.
    pub(crate) fn get(
        &mut self,
        holder: Holder,
        (auto_ack, ignores_throttle): (bool, bool),
        token: Token,
        queue: QueueId,
        sessions: &mut Sessions,
    ) {
        let slot = self.enter(holder, queue, sessions);
        if let Some(state) = self.holders.state_mut(slot) {
            state.waiting += 1;
        }
        self.extras.gets.push_back(Get {
            slot,
            auto_ack,
            ignores_throttle,
            token,
        });
    }

    /// Continues after a disk read.
    pub(crate) fn resume(&mut self) {
        self.suspended = false;
        if let Some(groups) = self.groups_mut() {
            groups.is_reading = false;
        }
    }

    /// Answers gets, and delivers to the consumers that have credit.
    pub(crate) fn serve(
        &mut self,
        queue: &mut Queue,
        serve: ServeContext,
        sessions: &mut Sessions,
        mut parking: Parking<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        if self.closing {
            return;
        }
        self.choose_active(queue, context);
        if !self.is_sorted(queue) {
            self.extras.due = Some(serve.now.wall);
            return;
        }
        if self.has_groups() {
            self.prepare_groups(queue, serve, context.bodies);
        }
        self.budget = EXPIRED_PER_STEP;
        let first_effect = context.effects.len();
        let waits = self.suspended
            || self.serve_gets(queue, serve, sessions, context)
            || self.serve_consumers(queue, serve, &mut parking, context);
        if !waits {
            self.end_ttl_exemption(queue);
        }
        // A pause also covers the read of the next body, or a group on disk would never deliver.
        if self.has_groups() && (!self.suspended || context.effects.len() > first_effect) {
            self.resume_expiry(queue);
        }
        if queue.is_throttled() {
            self.schedule_throttled(queue, serve.now);
        }
        if !self.holders.extras.drains.is_empty() {
            let waits = waits || self.awaits_group_release(queue);
            self.answer_drains(queue, waits, context);
        }
    }

    /// Answers gets. Returns true if the next message is not available yet.
    fn serve_gets(
        &mut self,
        queue: &mut Queue,
        serve: ServeContext,
        sessions: &mut Sessions,
        context: &mut Context<'_, Effect>,
    ) -> bool {
        while let Some(get) = self.extras.gets.front() {
            let (slot, auto_ack, token) = (get.slot, get.auto_ack, get.token);
            let is_throttled = queue.is_throttled() && !get.ignores_throttle;
            let turn = is_throttled.then(|| self.throttle_get(queue, serve.now));
            let next = match turn {
                Some(GetTurn::Soon) => Next::Later,
                Some(GetTurn::Refused) => Next::Nothing,
                Some(GetTurn::Now) | None => self.next(queue, serve, context),
            };
            let may_deliver = turn != Some(GetTurn::Refused);
            let message = match next {
                Next::Again => continue,
                Next::Later => return true,
                Next::Nothing if may_deliver && self.awaits_group_release(queue) => return true,
                Next::Nothing => None,
                Next::Message {
                    delivered,
                    requeued,
                } => {
                    let holder = (!auto_ack).then_some(slot);
                    self.record_delivery(
                        queue,
                        serve,
                        context.bodies,
                        &delivered,
                        requeued,
                        holder,
                    );
                    if is_throttled {
                        self.use_slots(queue, (1, true), serve.now);
                    }
                    Some(delivered)
                }
            };
            self.extras.gets.pop_front();
            let Some(state) = self.holders.state_mut(slot) else {
                continue;
            };
            state.waiting -= 1;
            state.held += u32::from(message.is_some() && !auto_ack);
            let session = state.holder.session;
            self.leave(slot, queue.id, sessions);
            let ready = self.ready(queue);
            context.effects.push(Effect::GetResult {
                session,
                token,
                message,
                ready,
            });
        }
        false
    }

    /// Delivers to consumers. Returns true if the next message is not available yet.
    fn serve_consumers(
        &mut self,
        queue: &mut Queue,
        serve: ServeContext,
        parking: &mut Parking<'_>,
        context: &mut Context<'_, Effect>,
    ) -> bool {
        let congested = context.pacing.congested;
        let may_park = parking.backlog.may_park(congested);
        let first_effect = context.effects.len();
        let mut waits = false;
        let has_set_aside = self.extras.aside.is_some();
        let allowed = self.allowed_deliveries(queue, serve.now);
        let mut left = allowed;
        while left > 0 {
            if has_set_aside {
                self.offer_declined();
            }
            let Some((slot, auto_ack)) = self.holders.next_consumer() else {
                break;
            };
            if may_park && self.ready(queue) > 0 && self.holders.park_first(parking, congested) {
                self.end_batch();
                continue;
            }
            let holder = (!auto_ack).then_some(slot);
            let (delivered, requeued) = match self.next(queue, serve, context) {
                Next::Message {
                    delivered,
                    requeued,
                } => (delivered, requeued),
                Next::Again => continue,
                Next::Nothing => break,
                Next::Later => {
                    waits = true;
                    break;
                }
            };
            self.record_delivery(queue, serve, context.bodies, &delivered, requeued, holder);
            let id = delivered.id.0;
            self.holders
                .give(slot, (queue.id, delivered), context.effects, first_effect);
            left -= 1;
            if self.has_groups() && !self.isolate_suspect(slot, id, serve.now.mono) {
                self.extend_batch(slot, id);
            }
        }
        if allowed != u64::MAX {
            self.use_slots(queue, (allowed - left, false), serve.now);
        }
        if self.has_groups() {
            self.end_batch();
            waits |= self.restore_deferred_groups();
        }
        // Congestion must not let a message expire that a consumer was ready for.
        waits || (self.holders.delayed > 0 && context.effects.len() == first_effect)
    }

    /// The next message to deliver, with its body. Expired messages before it are evicted.
    fn next(
        &mut self,
        queue: &mut Queue,
        serve: ServeContext,
        context: &mut Context<'_, Effect>,
    ) -> Next {
        loop {
            let has_groups = self.has_groups();
            let head = match has_groups {
                true if self.offer_suspect() => return Next::Again,
                true => match self.head_by_group(queue) {
                    Some(head) if self.skips_suspect(head.id, serve.now.mono) => {
                        return Next::Again;
                    }
                    Some(_) if self.redirect_to_owner() => return Next::Again,
                    head => head,
                },
                false => self.head(queue),
            };
            let Some(head) = head else {
                let is_final = self.groups().is_none_or(Groups::is_indexed);
                return if is_final { Next::Nothing } else { Next::Later };
            };
            let (id, message, requeued) = (head.id, head.message, head.requeued);
            let is_settled = message.place.is_settled();
            if is_settled || self.has_expired(&head, serve.now.wall) {
                let Some(budget) = self.budget.checked_sub(1) else {
                    self.extras.due = Some(serve.now.wall);
                    return self.defer_group();
                };
                self.budget = budget;
                let reason = (!is_settled).then_some(DeathReason::Expired);
                self.evict(queue, (id, id), reason, serve, context.bodies);
                continue;
            }
            if !requeued && serve.logged && !self.is_reserved(id, queue, context) {
                return Next::Later;
            }
            if has_groups && let Some(next) = self.wait_for_drops(message.len as usize) {
                return next;
            }
            if (requeued || id < serve.suspect) && self.extras.annotating > 0 {
                return Next::Later;
            }
            let (place, len) = (message.place, message.len);
            let Some(bytes) = context.bodies.get(place, len) else {
                if !context.bodies.want(queue.id.0, id, place, len) {
                    self.quarantine(queue, id, message.delivery_count, requeued);
                    continue;
                }
                if !requeued {
                    self.read_ahead(id, queue, context.bodies);
                }
                self.suspended = true;
                return Next::Later;
            };
            return Next::Message {
                delivered: Delivered {
                    id: MessageId(id),
                    redelivered: requeued
                        || id < serve.suspect
                        || message.was_delivered()
                        || queue.was_delivered(id, message.band),
                    delivery_count: self.delivery_count(id, message.delivery_count, requeued),
                    message: queue.annotated(id, bytes),
                },
                requeued,
            };
        }
    }

    /// The failed deliveries of a message, and in the upper half all its deliveries.
    #[inline(always)]
    fn delivery_count(&self, id: u64, stored: u16, requeued: bool) -> u32 {
        if requeued && let Some(entry) = self.checked_out.get(id) {
            let acquired = self.extras.requeued.acquired(id);
            return u32::from(acquired) << 16 | u32::from(entry.delivery_count);
        }
        stored.into()
    }

    /// Requests the bodies that will be delivered after message `id`.
    fn read_ahead(&self, id: u64, queue: &Queue, bodies: &mut dyn Bodies) {
        if let Some(groups) = self.groups() {
            return groups.read_ahead(id, queue, bodies);
        }
        let next = queue.messages.range(id + 1..=u64::MAX);
        let mut next = next.map(|(_, message)| (message.place, message.len));
        bodies.want_next(queue.id.0, &mut next);
    }

    /// Removes the next message from the order of delivery. `is_held` is false for an auto-ack.
    #[inline]
    fn advance(&mut self, queue: &Queue, id: u64, requeued: bool, is_held: bool) {
        if self.extras.allocated().is_some_and(|it| {
            requeued || !it.levels.is_empty() || it.groups.is_some() || id < it.unclaimed_below
        }) {
            self.advance_out_of_order(queue, id, requeued, is_held);
        } else {
            self.cursor = id + 1;
        }
    }

    /// Like [`Self::advance`], if the delivery order may differ from the order of arrival.
    #[inline(never)]
    fn advance_out_of_order(&mut self, queue: &Queue, id: u64, requeued: bool, is_held: bool) {
        let extras = &mut *self.extras;
        let is_redelivery = requeued || id < extras.unclaimed_below;
        let keeps_place = is_held && queue.is_quorum();
        let was_listed = (is_redelivery && extras.requeued.deliver(id, keeps_place))
            || (!extras.levels.is_empty() && extras.levels.remove(id));
        if let Some(groups) = &mut extras.groups {
            groups.delivered(id, is_held);
            self.seen = self.seen.max(id + 1);
        } else if !requeued && !was_listed {
            self.cursor = id + 1;
        }
    }

    /// Records a delivery to `holder`. Without a holder, it is an auto-ack and removes the message.
    fn record_delivery(
        &mut self,
        queue: &mut Queue,
        serve: ServeContext,
        bodies: &mut dyn Bodies,
        message: &Delivered,
        requeued: bool,
        holder: Option<u32>,
    ) {
        let id = message.id.0;
        let state = holder.map_or(State::Leaving, State::Held);
        let round = self.round_of(holder);
        self.seen = self.seen.max(id + 1);
        self.take_bytes(queue, id);
        self.advance(queue, id, requeued, holder.is_some());
        if holder.is_none() && !serve.logged {
            if requeued {
                self.checked_out.remove(id);
            }
            queue.remove(id..=id, bodies, |_| {});
            return;
        }
        if requeued {
            if let Some(entry) = self.checked_out.get_mut(id) {
                entry.state = state;
                entry.set_round(round);
            }
        } else {
            let entry = CheckedOut::out(state, message.delivery_count as u16, round);
            self.checked_out.insert(id, entry, 0);
        }
        if holder.is_some() {
            self.held += 1;
        } else {
            self.leaving += 1;
            settling::add_to_runs(&mut self.settles, id);
        }
    }

    /// Whether the reservation covers the message. Also extends the reservation in advance.
    fn is_reserved(&mut self, id: u64, queue: &Queue, context: &mut Context<'_, Effect>) -> bool {
        let ahead = self.extras.reserve_ahead.max(RESERVE_AHEAD);
        let reserved = id < queue.reserved;
        if !reserved && self.extras.reserving > queue.reserved {
            // The consumers are faster than the log, so later reservations are larger.
            self.extras.reserve_ahead = (ahead * 2).min(RESERVE_AHEAD_MAX);
            context.urgent = true;
        } else if queue.reserved.saturating_sub(id) < ahead / 2
            && self.extras.reserving <= queue.reserved
        {
            if !reserved {
                self.extras.reserve_ahead = (ahead * 2).min(RESERVE_AHEAD_MAX);
                context.urgent = true;
            }
            self.extras.reserving = queue.reserved.max(id) + ahead;
            let reserved = MessageId(self.extras.reserving);
            let write = |out: &mut _| command::encode_reserve(out, queue.id, reserved);
            context.proposals.push(write);
        }
        reserved
    }

    fn enter(&mut self, holder: Holder, queue: QueueId, sessions: &mut Sessions) -> u32 {
        let (slot, new) = self.holders.enter(holder);
        if new {
            sessions.insert((holder.session, queue, holder.number));
        }
        slot
    }

    fn leave(&mut self, slot: u32, queue: QueueId, sessions: &mut Sessions) {
        if let Some(holder) = self.holders.leave(slot) {
            sessions.remove(&(holder.session, queue, holder.number));
        }
    }
}

fn reply(requester: SessionId, token: Token, reply: Reply) -> Effect {
    Effect::Reply {
        requester,
        token,
        reply,
    }
}
