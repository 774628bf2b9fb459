//! Holds back the deliveries of a queue that is paused or has a delivery rate (decision 0194).
//!
//! Invariant: deliveries take slots that are one interval apart, and none precedes its slot. They
//! catch up after a late timer, but a queue that was idle gets no burst.

use warren_cluster_core::ids::{Instant, Now, Time};

use super::Delivery;
use crate::shard::queue::Queue;
use crate::shard::timers::wake_for;

/// A delivery that is at most this late keeps its slot.
const CATCH_UP_NANOS: u64 = 100_000_000;
/// A fast queue is served at this interval, with several messages at a time.
const STEP_MILLIS: u64 = 2;
/// A `basic.get` waits for at most this time for its slot. Otherwise it finds no message.
const GET_WAIT_NANOS: u64 = 1_000_000_000;

/// The result of [`Delivery::throttle_get`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum GetTurn {
    Now,
    Soon,
    Refused,
}

fn nanos(time: Instant) -> u64 {
    time.0.saturating_mul(1000)
}

impl Delivery {
    /// The number of messages that the queue may deliver now.
    #[inline]
    pub(super) fn allowed_deliveries(&self, queue: &Queue, now: Now) -> u64 {
        match queue.is_throttled() {
            true => self.free_slots(queue, now),
            false => u64::MAX,
        }
    }

    #[cold]
    fn free_slots(&self, queue: &Queue, now: Now) -> u64 {
        if paused_until(queue, now).is_some() {
            return 0;
        }
        let Some(interval) = interval(queue) else {
            return u64::MAX;
        };
        let first = self.next_slot(interval, now);
        let late = nanos(now.mono).checked_sub(first);
        late.map_or(0, |it| it / interval + 1)
    }

    fn next_slot(&self, interval: u64, now: Now) -> u64 {
        let next = self.extras.last_slot.map(|it| it + interval);
        next.filter(|it| nanos(now.mono) <= it + CATCH_UP_NANOS)
            .unwrap_or_else(|| nanos(now.mono))
    }

    /// Records deliveries that [`Self::allowed_deliveries`] has allowed.
    #[cold]
    pub(super) fn use_slots(&mut self, queue: &Queue, (count, is_get): (u64, bool), now: Now) {
        if let Some(interval) = interval(queue).filter(|_| count > 0) {
            self.extras.last_slot = Some(self.next_slot(interval, now) + (count - 1) * interval);
            self.extras.was_last_slot_a_get = is_get;
        }
    }

    /// Decides about the oldest waiting get.
    #[cold]
    pub(super) fn throttle_get(&self, queue: &Queue, now: Now) -> GetTurn {
        // Gets are served first, so a client that polls would otherwise take every slot.
        if self.extras.was_last_slot_a_get && self.holders.has_demand() {
            return GetTurn::Refused;
        }
        if self.free_slots(queue, now) > 0 {
            return GetTurn::Now;
        }
        let interval = interval(queue).filter(|_| paused_until(queue, now).is_none());
        let is_soon = interval.is_some_and(|interval| {
            let others = self.extras.gets.len() as u64 - 1;
            let last = self
                .next_slot(interval, now)
                .saturating_add(others.saturating_mul(interval));
            last <= nanos(now.mono) + GET_WAIT_NANOS
        });
        match is_soon && self.ready(queue) > 0 {
            true => GetTurn::Soon,
            false => GetTurn::Refused,
        }
    }

    /// Has the queue served when it may deliver again, if a client waits for that.
    #[cold]
    pub(super) fn schedule_throttled(&mut self, queue: &Queue, now: Now) {
        let until = paused_until(queue, now);
        self.extras.ended_pause = pause(queue).filter(|_| until.is_none());
        let at = match (until, interval(queue)) {
            _ if !self.is_awaited() || self.free_slots(queue, now) > 0 => return,
            (Some(until), _) => wake_for(until, now),
            (None, Some(interval)) if self.ready(queue) > 0 => {
                Instant(self.next_slot(interval, now).div_ceil(1000))
            }
            (None, _) => return,
        };
        self.serve_by(at.max(now.mono.plus_millis(STEP_MILLIS)));
    }

    /// Whether consumers cannot use all their credit, because of a rate or a pause.
    pub(super) fn is_held_back(&self, queue: &Queue) -> bool {
        interval(queue).is_some()
            || pause(queue).is_some_and(|it| self.extras.ended_pause != Some(it))
    }

    /// Makes a new leader wait for one interval, because its predecessor may just have delivered.
    pub(crate) fn take_over_rate(&mut self, now: Now) {
        self.extras.last_slot = Some(nanos(now.mono));
    }

    pub(super) fn serve_by(&mut self, at: Instant) {
        self.extras.serve_at = Some(self.extras.serve_at.map_or(at, |it| it.min(at)));
    }
}

fn interval(queue: &Queue) -> Option<u64> {
    let interval = queue.options.as_ref()?.delivery_interval;
    interval.filter(|it| *it > 0)
}

fn paused_until(queue: &Queue, now: Now) -> Option<Time> {
    pause(queue).filter(|it| now.wall < *it)
}

/// The end of the queue's pause, even if it has passed.
fn pause(queue: &Queue) -> Option<Time> {
    queue.options.as_ref()?.paused_until.map(Time)
}
