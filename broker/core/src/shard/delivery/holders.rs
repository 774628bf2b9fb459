//! Tracks a queue's consumers and other holders, their credit, and the round-robin delivery order.
//!
//! Invariants:
//! - A consumer that can accept a message is in the ring of its priority, unless it is parked.
//! - A holder's `held` is the number of checked-out messages that refer to its slot.
//! - A holder that is not consuming, holding messages or waiting has no slot.

mod isolation;

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::broken;
use warren_cluster_core::ids::NodeId;

use crate::ids::{Holder, QueueId, Token};
use crate::shard::backlog::{Backlog, Parked, Traffic};
use crate::shard::compact::{Empty, InlineVec, LazyBox};
use crate::shard::effect::{Delivered, DeliveredList, Effect};
use crate::shard::input::Attach;

use super::Parking;
use super::consumer_timeout::OwnTimeout;
use super::drain::Stall;
use super::rotation::Rotation;

/// The capacity of a consumer's list of deliveries once it has a second message.
const LIST_CAPACITY: usize = 8;

/// The number of messages of any size for which length limits assume that a consumer has credit.
/// RabbitMQ passes as many to a channel before the channel has written any.
const UNWRITTEN: u64 = 200;

/// A consumer's settings and its remaining window.
#[derive(Debug)]
pub(crate) struct Consumer {
    pub(crate) auto_ack: bool,
    pub(crate) exclusive: bool,
    priority: i32,
    /// The maximum number of unacknowledged messages. 0 is no limit.
    prefetch: u32,
    window_messages: u32,
    /// The bytes that may still be sent to the consumer. The value is negative if the last message
    /// was larger than the remaining window.
    window_bytes: i64,
    in_ring: bool,
    /// The consumer gets no further message until its session has none.
    is_isolated: bool,
    /// The consumer is parked in the shard's backlog, and gets no messages.
    parked: Option<Parked>,
    /// Whether the backlog has a turn for the consumer, for each kind of [`Traffic`].
    has_turn: [bool; 2],
    /// The consumer's position in the order of attaching.
    arrival: u64,
    /// The position of the consumer's latest deliveries among the effects of its queue.
    effect: u32,
}

/// A consumer, a cancelled consumer with unacknowledged messages, or a channel that uses
/// `basic.get`.
#[derive(Debug)]
pub(crate) struct HolderState {
    pub(crate) holder: Holder,
    pub(crate) held: u32,
    /// The number of the holder's unanswered gets.
    pub(crate) waiting: u32,
    pub(crate) consumer: Option<Consumer>,
    /// The state of `x-consumer-timeout`, if the consumer has its own timeout.
    pub(crate) own_timeout: Option<Box<OwnTimeout>>,
}

/// All holders of a queue.
#[derive(Debug, Default)]
pub(crate) struct Holders {
    states: InlineVec<Option<HolderState>>,
    consumers: u32,
    /// The consumers with credit.
    rotation: Rotation,
    /// The queue has a single active consumer.
    pub(crate) single: bool,
    /// The `exclusive` flag of consumers is ignored, as in RabbitMQ's quorum queues.
    pub(crate) shared: bool,
    /// The active consumer gets no more messages.
    paused: bool,
    /// A parked consumer may have only a turn for [`Traffic::Bulk`].
    pub(super) awaits_bulk: bool,
    /// The number of consumers that are [`Parked::Delayed`].
    pub(super) delayed: u32,
    /// The number of all parked consumers.
    pub(super) parked: u32,
    pub(super) extras: LazyBox<HolderExtras>,
}

/// The state that a queue with one ordinary consumer does not allocate.
#[derive(Debug, Default)]
pub(super) struct HolderExtras {
    /// The free slots, except slot 0.
    free: Vec<u32>,
    /// The slots of all holders, except the one in slot 0.
    slots: BTreeMap<Holder, u32>,
    /// The slot of the single active consumer.
    active: Option<u32>,
    /// The number of consumers that have attached while the queue had another one.
    arrivals: u64,
    /// The number of holders with their own timeout.
    timed: u32,
    /// A consumer may be isolated.
    has_isolated: bool,
    /// The slots of the consumers whose drains are unanswered.
    pub(super) drains: Vec<(u32, Holder, Token)>,
}

impl Empty for HolderExtras {
    const EMPTY: &'static Self = &Self {
        free: Vec::new(),
        slots: BTreeMap::new(),
        active: None,
        arrivals: 0,
        timed: 0,
        has_isolated: false,
        drains: Vec::new(),
    };
}

/// The result of choosing a single active consumer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Choice {
    pub(crate) active: Option<Holder>,
    /// The active consumer gets no more messages, because a consumer of a higher priority is
    /// waiting.
    pub(crate) paused: bool,
}

impl Consumer {
    fn request_turn(&mut self, holder: Holder, queue: (u32, Traffic), backlog: &mut Backlog) {
        if !std::mem::replace(&mut self.has_turn[queue.1 as usize], true) {
            backlog.add_turn(queue, holder);
        }
    }

    fn has_credit(&self, held: u32) -> bool {
        let covered = self.auto_ack || self.prefetch == 0 || held < self.prefetch;
        covered && !self.is_isolated && self.window_messages > 0 && self.window_bytes > 0
    }

    fn credit(&self, held: u32) -> Option<Credit> {
        let is_limited = !self.auto_ack && self.prefetch > 0;
        self.has_credit(held).then(|| Credit {
            messages: match is_limited {
                true => self.window_messages.min(self.prefetch - held).into(),
                false => self.window_messages.into(),
            },
            bytes: self.window_bytes.unsigned_abs(),
            of_any_size: UNWRITTEN,
        })
    }
}

/// The deliveries that a consumer could receive now, as length limits count them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Credit {
    messages: u64,
    bytes: u64,
    /// The number of messages that `bytes` does not limit.
    of_any_size: u64,
}

impl Credit {
    /// The number of messages of this size that the credit covers.
    fn covers(self, len: usize) -> u64 {
        let fitting = self.bytes / len.max(1) as u64;
        self.messages.min(fitting.max(self.of_any_size))
    }

    /// Subtracts one message, and returns whether credit remains.
    pub(super) fn spend(&mut self, bytes: u64) -> bool {
        self.messages -= 1;
        self.bytes = self.bytes.saturating_sub(bytes);
        self.of_any_size = self.of_any_size.saturating_sub(1);
        self.messages > 0 && (self.bytes > 0 || self.of_any_size > 0)
    }
}

impl Holders {
    pub(crate) fn is_empty(&self) -> bool {
        self.state(0).is_none() && self.extras.slots.is_empty()
    }

    pub(crate) fn consumers(&self) -> u32 {
        self.consumers
    }

    /// The consumers that can take a message now and whose priority is not negative.
    pub(crate) fn idle_consumers(&self) -> u32 {
        self.rotation.iter().filter(|it| it.0 >= 0).count() as u32
    }

    pub(super) fn has_negative_priority(&self, slot: u32) -> bool {
        let consumer = self.state(slot).and_then(|it| it.consumer.as_ref());
        consumer.is_some_and(|it| it.priority < 0)
    }

    /// Whether any consumer can take a message.
    pub(crate) fn has_demand(&self) -> bool {
        self.rotation.first().is_some()
    }

    /// The number of messages of this size that the consumers have credit for, including parked
    /// ones. Counting stops at `enough`.
    pub(crate) fn credit_for(&self, enough: u64, len: usize) -> u64 {
        let (mut covered, mut credits) = (0, self.credits());
        while covered < enough
            && let Some(credit) = credits.next()
        {
            covered += credit.covers(len);
        }
        covered
    }

    /// The credit of each consumer that has any, including parked consumers.
    pub(super) fn credits(&self) -> impl Iterator<Item = Credit> {
        let slots = self.rotation.iter();
        let is_parked =
            |it: &&HolderState| it.consumer.as_ref().is_some_and(|it| it.parked.is_some());
        let parked = self
            .states
            .iter()
            .flatten()
            .filter(is_parked)
            .take(self.parked as usize);
        let all = slots.filter_map(|it| self.state(it.1)).chain(parked);
        all.filter_map(|it| it.consumer.as_ref()?.credit(it.held))
    }

    pub(crate) fn has_exclusive(&self) -> bool {
        self.consumers == 1 && self.all_consumers().any(|(_, consumer)| consumer.exclusive)
    }

    fn all(&self) -> impl Iterator<Item = &HolderState> + Clone {
        let slots = std::iter::once(&0).chain(self.extras.slots.values());
        slots.filter_map(|slot| self.state(*slot))
    }

    pub(super) fn all_consumers(&self) -> impl Iterator<Item = (Holder, &Consumer)> {
        let states = self.all();
        states.filter_map(|state| Some((state.holder, state.consumer.as_ref()?)))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Holder, bool)> {
        let states = self.all();
        states.map(|state| (state.holder, state.consumer.is_some()))
    }

    /// Whether any holder has its own timeout.
    #[inline]
    pub(super) fn have_own_timeouts(&self) -> bool {
        self.extras.timed > 0
    }

    /// The holders with their own timeout: slot, number of unacknowledged messages, and timeout.
    pub(super) fn timed(&mut self) -> impl Iterator<Item = (u32, u32, &mut OwnTimeout)> {
        let states = (0..).zip(self.states.iter_mut());
        states.filter_map(|(slot, state)| {
            let state = state.as_mut()?;
            Some((slot, state.held, state.own_timeout.as_deref_mut()?))
        })
    }

    pub(crate) fn find(&self, holder: Holder) -> Option<u32> {
        match self.state(0) {
            Some(first) if first.holder == holder => Some(0),
            _ => self.extras.slots.get(&holder).copied(),
        }
    }

    pub(crate) fn state(&self, slot: u32) -> Option<&HolderState> {
        self.states.get(slot as usize)?.as_ref()
    }

    pub(crate) fn state_mut(&mut self, slot: u32) -> Option<&mut HolderState> {
        self.states.get_mut(slot as usize)?.as_mut()
    }

    /// Finds or adds a holder. Returns its slot, and whether it is new.
    pub(crate) fn enter(&mut self, holder: Holder) -> (u32, bool) {
        if let Some(slot) = self.find(holder) {
            return (slot, false);
        }
        let state = Some(HolderState {
            holder,
            held: 0,
            waiting: 0,
            consumer: None,
            own_timeout: None,
        });
        let mut slot = 0;
        if self.state(0).is_some() {
            slot = self
                .extras
                .free
                .pop()
                .unwrap_or_else(|| self.states.len() as u32);
            self.extras.slots.insert(holder, slot);
        }
        match self.states.get_mut(slot as usize) {
            Some(free) => *free = state,
            None => self.states.push(state),
        }
        (slot, true)
    }

    /// Makes the holder of `slot` a consumer.
    pub(crate) fn consume(&mut self, slot: u32, attach: &Attach) {
        if self.consumers > 0 {
            self.extras.arrivals += 1;
        }
        let arrival = self.extras.arrivals;
        let Some(state) = self.state_mut(slot) else {
            return;
        };
        if state.consumer.is_some() {
            return;
        }
        state.consumer = Some(Consumer {
            auto_ack: attach.auto_ack,
            exclusive: attach.exclusive,
            priority: attach.priority,
            prefetch: attach.prefetch,
            window_messages: attach.window.messages,
            window_bytes: i64::try_from(attach.window.bytes).unwrap_or(i64::MAX),
            in_ring: false,
            is_isolated: false,
            parked: None,
            arrival,
            has_turn: [false; 2],
            effect: 0,
        });
        if let Some(timeout) = attach.timeout
            && state.own_timeout.is_none()
        {
            state.own_timeout = Some(Box::new(OwnTimeout::new(timeout.into())));
            self.extras.timed += 1;
        }
        self.consumers += 1;
        self.join_ring(slot);
    }

    /// Cancels the consumer in this slot. Returns false if the holder was no consumer.
    pub(crate) fn stop(&mut self, slot: u32) -> bool {
        let Some(consumer) = self.state_mut(slot).and_then(|state| state.consumer.take()) else {
            return false;
        };
        self.consumers -= 1;
        self.delayed -= u32::from(consumer.parked == Some(Parked::Delayed));
        self.parked -= u32::from(consumer.parked.is_some());
        if let Some(extras) = self.extras.allocated_mut() {
            extras.drains.retain(|it| it.0 != slot);
            extras.active.take_if(|active| *active == slot);
        }
        self.rotation.remove(consumer.priority, slot);
        true
    }

    /// Chooses the single active consumer. In a classic queue, the current one stays. In a quorum
    /// queue, a higher priority takes over once the current one has no unacknowledged messages.
    pub(crate) fn choose(&self, active: Option<Holder>, by_priority: bool) -> Choice {
        let consumers = self
            .all()
            .filter_map(|it| Some((it.holder, it.held, it.consumer.as_ref()?)));
        let rank = |(_, _, consumer): &(Holder, u32, &Consumer)| {
            let priority = if by_priority { consumer.priority } else { 0 };
            (std::cmp::Reverse(priority), consumer.arrival)
        };
        let is_active = |it: &(Holder, u32, &Consumer)| Some(it.0) == active;
        let present = consumers.clone().find(is_active);
        let stays = |it: &(Holder, u32, &Consumer)| !by_priority || it.1 > 0;
        let first = consumers.min_by_key(rank);
        let better = |it: &(Holder, u32, &Consumer)| {
            first.is_some_and(|first| first.2.priority > it.2.priority)
        };
        match present {
            Some(present) if stays(&present) || !better(&present) => Choice {
                active: Some(present.0),
                paused: by_priority && better(&present),
            },
            _ => Choice {
                active: first.map(|(holder, ..)| holder),
                paused: false,
            },
        }
    }

    /// Pauses the active consumer while another one waits to replace it.
    pub(crate) fn set_paused(&mut self, paused: bool) {
        if std::mem::replace(&mut self.paused, paused) == paused {
            return;
        }
        let Some(slot) = self.extras.active else {
            return;
        };
        if paused {
            self.leave_rings();
        } else {
            self.join_ring(slot);
        }
    }

    fn leave_rings(&mut self) {
        while let Some(slot) = self.rotation.pop_first() {
            if let Some(consumer) = self.consumer_mut(slot) {
                consumer.in_ring = false;
            }
        }
    }

    /// Sets the single active consumer.
    pub(crate) fn activate(&mut self, holder: Option<Holder>) {
        let slot = holder.and_then(|holder| self.find(holder));
        if !self.single || slot == self.extras.active {
            return;
        }
        self.extras.active = slot;
        self.paused = false;
        self.leave_rings();
        if let Some(slot) = slot {
            self.join_ring(slot);
        }
    }

    /// Removes the holder in this slot if it is no consumer and has no messages or requests.
    pub(crate) fn leave(&mut self, slot: u32) -> Option<Holder> {
        let state = self.state(slot)?;
        if state.consumer.is_some() || state.held > 0 || state.waiting > 0 {
            return None;
        }
        let holder = state.holder;
        if state.own_timeout.is_some() {
            self.extras.timed -= 1;
        }
        self.states[slot as usize] = None;
        if slot > 0 {
            self.extras.slots.remove(&holder);
            self.extras.free.push(slot);
        }
        Some(holder)
    }

    /// Extends a consumer's window by the deliveries that its session has written.
    pub(crate) fn credit(&mut self, slot: u32, messages: u32, bytes: u64) {
        let Some(consumer) = self.consumer_mut(slot) else {
            return;
        };
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        consumer.window_messages = consumer.window_messages.saturating_add(messages);
        consumer.window_bytes = consumer.window_bytes.saturating_add(bytes);
        self.join_ring(slot);
    }

    /// Returns `None` if the slot has no consumer.
    pub(super) fn stall(&self, slot: u32) -> Option<Stall> {
        let state = self.state(slot)?;
        Some(match state.consumer.as_ref()? {
            it if !it.has_credit(state.held) => Stall::NoCredit,
            it if it.parked.is_some() => Stall::Parked,
            it if it.in_ring => Stall::NoMessage,
            _ => Stall::Inactive,
        })
    }

    /// Sets the number of messages that a consumer may receive to zero.
    pub(super) fn take_credit(&mut self, slot: u32) {
        if let Some(consumer) = self.consumer_mut(slot) {
            consumer.window_messages = 0;
            if std::mem::take(&mut consumer.in_ring) {
                let priority = consumer.priority;
                self.rotation.remove(priority, slot);
            }
        }
    }

    /// Records that `count` of the holder's messages were settled or requeued.
    pub(crate) fn release_messages(&mut self, slot: u32, count: u32) {
        let Some(state) = self.state_mut(slot) else {
            return;
        };
        state.held -= count;
        if state.held == 0 && self.extras.has_isolated {
            self.end_isolation(slot);
        }
        self.join_ring(slot);
    }

    /// Counts a message that the holder has without a delivery, as after a claim.
    pub(crate) fn hold_message(&mut self, slot: u32) {
        if let Some(state) = self.state_mut(slot) {
            state.held += 1;
        }
    }

    /// The slot of the next consumer to serve, and whether it uses auto-ack. A consumer leaves the
    /// ring here if a `basic.get` of the same holder has used its credit.
    pub(crate) fn next_consumer(&mut self) -> Option<(u32, bool)> {
        loop {
            let slot = self.rotation.first()?;
            let state = self.state_mut(slot)?;
            let consumer = state.consumer.as_mut()?;
            if consumer.has_credit(state.held) {
                return Some((slot, consumer.auto_ack));
            }
            consumer.in_ring = false;
            self.rotation.pop_first();
        }
    }

    /// Gives a message to the consumer that [`Self::next_consumer`] has returned, and advances to
    /// the next one. The effects from `first_effect` on are this queue's, one per consumer.
    #[inline]
    pub(crate) fn give(
        &mut self,
        slot: u32,
        (queue, message): (QueueId, Delivered),
        effects: &mut Vec<Effect>,
        first_effect: usize,
    ) {
        let Some(state) = self.states.get_mut(slot as usize).and_then(Option::as_mut) else {
            return;
        };
        let Some(consumer) = &mut state.consumer else {
            return;
        };
        state.held += u32::from(!consumer.auto_ack);
        consumer.window_messages -= 1;
        consumer.window_bytes -= message.message.len() as i64;
        consumer.in_ring = consumer.has_credit(state.held);
        if consumer.in_ring {
            self.rotation.advance();
        } else {
            self.rotation.pop_first();
        }
        if let Some(Effect::Deliver {
            session,
            number,
            messages,
            ..
        }) = effects.get_mut(first_effect + consumer.effect as usize)
            && (*session, *number) == (state.holder.session, state.holder.number)
        {
            if !messages.spilled() {
                messages.grow(LIST_CAPACITY);
            }
            messages.push(message);
        } else {
            consumer.effect = (effects.len() - first_effect) as u32;
            effects.push(Effect::Deliver {
                session: state.holder.session,
                number: state.holder.number,
                queue,
                messages: DeliveredList::from_buf([message]),
            });
        }
    }

    /// The slot of the first consumer with credit that is not one of these.
    pub(super) fn next_except(&self, others: &BTreeSet<Holder>) -> Option<u32> {
        let mut slots = self.rotation.iter().map(|it| it.1);
        slots.find(|it| {
            self.state(*it)
                .is_some_and(|it| !others.contains(&it.holder))
        })
    }

    pub(super) fn is_in_ring(&self, slot: u32) -> bool {
        matches!(self.stall(slot), Some(Stall::NoMessage))
    }

    /// Gives the next turn to a consumer. Returns false if a higher priority precedes it.
    pub(super) fn move_to_front(&mut self, slot: u32) -> bool {
        self.rotation.move_to_front(slot)
    }

    /// Parks the consumer whose turn it is, if it must not be served now. Returns true if so.
    pub(crate) fn park_first(&mut self, parking: &mut Parking<'_>, congested: &[NodeId]) -> bool {
        let first = self.rotation.first().and_then(|slot| self.state_mut(slot));
        let Some(HolderState {
            holder,
            consumer: Some(consumer),
            ..
        }) = first
        else {
            return false;
        };
        let Some(why) = parking.backlog.reason_to_park(holder.session, congested) else {
            return false;
        };
        consumer.in_ring = false;
        consumer.parked = Some(why);
        consumer.request_turn(*holder, parking.queue, parking.backlog);
        self.rotation.pop_first();
        self.awaits_bulk |= parking.queue.1 == Traffic::Bulk;
        self.delayed += u32::from(why == Parked::Delayed);
        self.parked += 1;
        true
    }

    /// Gives all parked consumers of the queue in `queue_slot` a turn for ordinary traffic.
    #[cold]
    pub(super) fn expedite(&mut self, queue_slot: u32, backlog: &mut Backlog) {
        self.awaits_bulk = false;
        for state in self.states.iter_mut().flatten() {
            if let Some(consumer) = state.consumer.as_mut().filter(|it| it.parked.is_some()) {
                consumer.request_turn(state.holder, (queue_slot, Traffic::Ordinary), backlog);
            }
        }
    }

    /// Returns a consumer to the rotation, because its turn for this traffic has come.
    pub(crate) fn unpark(&mut self, slot: u32, traffic: Traffic) {
        if let Some(consumer) = self.consumer_mut(slot) {
            consumer.has_turn[traffic as usize] = broken!("parked_without_turn");
            let why = consumer.parked.take();
            self.delayed -= u32::from(why == Some(Parked::Delayed));
            self.parked -= u32::from(why.is_some());
            self.join_ring(slot);
        }
    }

    fn consumer_mut(&mut self, slot: u32) -> Option<&mut Consumer> {
        self.state_mut(slot)?.consumer.as_mut()
    }

    #[cfg(test)]
    pub(super) fn is_inline(&self) -> bool {
        self.states.is_inline()
            && self.extras.allocated().is_none()
            && !matches!(self.rotation, Rotation::Many(_))
    }

    /// Puts a consumer with credit at the end of its ring, if it is not in it.
    fn join_ring(&mut self, slot: u32) {
        if self.single && (self.paused || self.extras.active != Some(slot)) {
            return;
        }
        let Some(state) = self.states.get_mut(slot as usize).and_then(Option::as_mut) else {
            return;
        };
        let Some(consumer) = &mut state.consumer else {
            return;
        };
        if consumer.in_ring || consumer.parked.is_some() || !consumer.has_credit(state.held) {
            return;
        }
        consumer.in_ring = true;
        self.rotation.push(consumer.priority, slot);
    }
}
