//! Checks a queue against `max-length` and `max-length-bytes`. As in RabbitMQ, ready messages and
//! messages waiting for a delayed retry both count.
//!
//! Body bytes are counted once and then updated as messages are requeued or removed. If an update
//! would be complicated, the count is discarded and recomputed on demand.

use crate::definitions::QueueOptions;
use crate::shard::queue::Queue;
use crate::shard::queue::reference::MessageRef;

use super::Delivery;

/// A queue's length limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    messages: Option<u64>,
    bytes: Option<u64>,
}

/// A number of messages and their body bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Length {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
}

impl Length {
    pub(super) fn of(message: &MessageRef) -> Self {
        Self {
            messages: 1,
            bytes: message.counted_len(),
        }
    }

    pub(super) fn without(self, other: Self) -> Self {
        Self {
            messages: self.messages.saturating_sub(other.messages),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }

    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            messages: self.messages + other.messages,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Limits {
    /// The queue's limits, or `None` if it has none.
    pub(crate) fn of(options: &QueueOptions) -> Option<Self> {
        let limits = Self {
            messages: options.max_length,
            bytes: options.max_length_bytes,
        };
        (limits.messages.is_some() || limits.bytes.is_some()).then_some(limits)
    }

    pub(crate) fn are_exceeded_by(self, length: Length) -> bool {
        self.messages.is_some_and(|most| length.messages > most)
            || self.bytes.is_some_and(|most| length.bytes > most)
    }

    /// The part of a length that is above the limits.
    pub(crate) fn excess_of(self, length: Length) -> Length {
        length.without(Length {
            messages: self.messages.unwrap_or(u64::MAX),
            bytes: self.bytes.unwrap_or(u64::MAX),
        })
    }

    /// The limits without one part in `parts`.
    pub(crate) fn without_part(self, parts: u64) -> Self {
        Self {
            messages: self.messages.map(|it| it - it / parts),
            bytes: self.bytes.map(|it| it - it / parts),
        }
    }

    pub(super) fn raised_by(self, length: Length) -> Self {
        Self {
            messages: self.messages.map(|it| it.saturating_add(length.messages)),
            bytes: self.bytes.map(|it| it.saturating_add(length.bytes)),
        }
    }

    pub(crate) fn count_bytes(self) -> bool {
        self.bytes.is_some()
    }
}

impl Delivery {
    /// The length of the queue. Bytes are counted only if they are limited.
    pub(crate) fn length(&mut self, queue: &Queue, limits: Limits) -> Length {
        if limits.count_bytes() && self.limits.waiting_bytes.is_none() {
            self.limits.waiting_bytes = Some(self.count_waiting_bytes(queue));
        }
        Length {
            messages: self.waiting(queue),
            bytes: self.limits.waiting_bytes.unwrap_or(0),
        }
    }

    /// Returns the queue's length without the messages that consumers already have credit for. The
    /// second result is how many of `messages` incoming messages, of about `len` bytes each, that
    /// credit also covers.
    pub(crate) fn length_once_served(
        &mut self,
        queue: &Queue,
        limits: Limits,
        (messages, len): (u64, usize),
    ) -> (Length, u64) {
        let mut length = self.length(queue, limits);
        if self.has_ordered_groups() || self.is_held_back(queue) {
            // A consumer cannot use its credit for a blocked group, or before the queue's rate.
            return (length, 0);
        }
        let ready = self.ready(queue);
        let covered = self.holders.credit_for(ready + messages, len);
        length.messages -= covered.min(ready);
        if length.messages == 0 {
            length.bytes = 0;
        } else if self.holders.parked > 0
            && let Some(limit) = limits.bytes
            && length.bytes + messages * len as u64 > limit
        {
            // This reads up to `covered` references, so only a nearly full queue pays for it.
            let postponed = self.bytes_of_next(queue, covered);
            length.bytes = length.bytes.saturating_sub(postponed);
        }
        (length, covered.saturating_sub(ready))
    }

    /// Whether the queue may exceed its limits. This does not count unknown bytes.
    pub(crate) fn may_exceed(&self, queue: &Queue, limits: Limits) -> bool {
        let (messages, bytes) = (self.waiting(queue), self.limits.waiting_bytes);
        let is_unknown = limits.count_bytes() && bytes.is_none();
        let bytes = bytes.unwrap_or(0);
        is_unknown || limits.are_exceeded_by(Length { messages, bytes })
    }

    /// Whether the queue's bytes are counted. A new `Delivery` would have to count them again.
    pub(crate) fn knows_bytes(&self) -> bool {
        self.limits.waiting_bytes.is_some()
    }

    /// Discards the byte count after a complicated change, or because the limit may be gone.
    pub(super) fn forget_bytes(&mut self) {
        if self.knows_bytes() {
            self.limits.waiting_bytes = None;
        }
    }

    /// Counts a message that was enqueued or requeued.
    pub(crate) fn add_bytes(&mut self, queue: &Queue, id: u64) {
        if let Some(bytes) = self.counted_bytes() {
            *bytes += queue.counted_len(id);
        }
    }

    /// Subtracts a message that was delivered or evicted.
    #[inline]
    pub(super) fn take_bytes(&mut self, queue: &Queue, id: u64) {
        if let Some(bytes) = self.counted_bytes() {
            *bytes = bytes.saturating_sub(queue.counted_len(id));
        }
    }

    #[inline]
    fn counted_bytes(&mut self) -> Option<&mut u64> {
        self.limits.allocated_mut()?.waiting_bytes.as_mut()
    }

    fn count_waiting_bytes(&self, queue: &Queue) -> u64 {
        let all = queue.messages.range(0..=u64::MAX);
        let waiting = all
            .filter(|(id, message)| self.awaits_retry(*id) || self.is_ready(*id, message, queue));
        waiting.map(|(_, message)| message.counted_len()).sum()
    }
}
