//! Delayed retry: if the queue's options ask for it, a requeued message waits before it is
//! redelivered, with a backoff that grows each time.
//! An AMQP 1.0 consumer can ask for a time instead.
//!
//! Only the leader knows the delays. A new leader redelivers these messages immediately.

use warren_cluster_core::ids::{Instant, Now, Time};
use warren_protocol::{Table, Value, amqp10};

use crate::definitions::DelayedRetry;
use crate::shard::input::Annotate;
use crate::shard::queue::Queue;
use crate::shard::timers::deadlines::earlier;

use super::checked_out::State;
use super::{Delivery, Limits};

/// The longest delay that a consumer can ask for, which is ten years.
const ASKED_MILLIS_MAX: u64 = 10 * 365 * 24 * 3600 * 1000;

/// The retry delay of a message with this many failures. `failed` is whether this delivery failed.
pub(super) fn millis(retry: &DelayedRetry, failed: bool, failures: u16) -> u64 {
    let applies = if failed { retry.failed } else { retry.returned };
    let millis = retry.min.saturating_mul(u64::from(failures.max(1)));
    if applies { millis.min(retry.max) } else { 0 }
}

/// The annotation `x-opt-delivery-time`, in milliseconds since 1970.
fn delivery_time(headers: Table<'_>) -> Option<u64> {
    let get = |name: &str| headers.get(name.as_bytes()).ok().flatten();
    match get("x-opt-delivery-time")? {
        // Only the original of a timestamp has its milliseconds (decision 0163).
        Value::Timestamp(seconds) => match get("x-encoded-x-opt-delivery-time") {
            Some(Value::Binary(encoded)) => match amqp10::Value::parse(encoded).ok()?.0 {
                amqp10::Value::Timestamp(millis) => millis.try_into().ok(),
                _ => None,
            },
            _ => Some(seconds.saturating_mul(1000)),
        },
        other => other.as_i64()?.try_into().ok(),
    }
}

impl Delivery {
    /// Remembers a future delivery time for the requeue that follows these annotations.
    pub(crate) fn ask_retry_time(&mut self, input: &Annotate, now: Now) {
        let id = input.message.0;
        if let Some(time) = delivery_time(Table::from_raw(&input.headers))
            && time > now.wall.0
            && let Some(slot) = self.holders.find(input.holder)
            && let Some(entry) = self.checked_out.get(id)
            && entry.state == State::Held(slot)
        {
            let millis = (time - now.wall.0).min(ASKED_MILLIS_MAX);
            self.extras.requeued.ask_delay(id, millis);
        }
    }

    /// The number of messages that are ready, wait for a retry or are set aside.
    pub(crate) fn waiting(&self, queue: &Queue) -> u64 {
        self.ready(queue) + self.extras.unavailable()
    }

    pub(crate) fn awaiting_retry(&self) -> u64 {
        self.extras.awaiting_retry.len() as u64
    }

    /// Whether the message waits for a retry or is set aside.
    pub(crate) fn awaits_retry(&self, id: u64) -> bool {
        let entry = self.checked_out.get(id);
        entry.is_some_and(|entry| entry.state == State::AwaitingRetry)
    }

    /// Makes a message ready if it waits for a retry.
    pub(super) fn end_retry_delay(&mut self, id: u64) {
        let entry = self.checked_out.get_mut(id);
        if let Some(entry) = entry.filter(|entry| entry.state == State::AwaitingRetry) {
            entry.state = State::Requeued;
            self.extras.end_wait(id);
            self.extras.requeued.push(id);
            if let Some(groups) = self.groups_mut() {
                groups.requeued(id);
            }
        }
    }

    /// The end of the message's retry delay, if it has one.
    pub(crate) fn retry_at(&self, id: u64) -> Option<Instant> {
        self.extras.awaiting_retry.get(id)
    }

    /// When the queue needs to be served again, such as at the end of the earliest retry delay.
    #[inline]
    pub(crate) fn take_next_retry(&mut self) -> Option<Instant> {
        let extras = self.extras.allocated_mut()?;
        earlier(extras.awaiting_retry.first(), extras.serve_at.take())
    }

    /// Makes messages ready whose retry delay has ended, within the step's budget.
    pub(crate) fn wake(&mut self, queue: &mut Queue, now: Instant, budget: &mut u64) {
        while *budget > 0
            && let Some(id) = self.extras.awaiting_retry.take_due(now)
        {
            *budget -= 1;
            self.end_retry_delay(id);
            self.watch_expiry(queue, id..=id);
        }
        // `drop-head` cannot remove messages during their delay, so the queue may be too long.
        let limits = queue.options.as_ref().and_then(|it| Limits::of(it));
        if limits.is_some_and(|limits| self.may_exceed(queue, limits)) {
            self.extras.due = Some(Time(0));
        }
    }
}
