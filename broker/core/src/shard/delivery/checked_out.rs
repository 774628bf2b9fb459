//! The state of a message that this leader has delivered at least once and that is still queued.

use crate::shard::queue::blocks::{BLOCK_IDS, GONE, Record};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    /// The message is unacknowledged, and belongs to the holder in this slot.
    Held(u32),
    /// The message's removal is proposed, so it is not delivered again.
    Leaving,
    /// Requeued. It is delivered before newer messages.
    Requeued,
    /// Requeued, and waiting for its retry delay ([`super::delayed_retry`]) or for another consumer
    /// ([`super::set_aside`]).
    AwaitingRetry,
}

/// The leader's record of one delivered message. Its position in the index gives its id.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckedOut {
    pub(crate) state: State,
    /// The number of failed deliveries, including those that are not logged yet.
    pub(crate) delivery_count: u16,
    /// Two packed values: the message's position in its block of ids, and the round of the consumer
    /// timeout in which it was delivered.
    offset: u16,
}

/// The bits of `offset` that hold the round of the consumer timeout.
const ROUND: u16 = 0b11111 << 10;
const _: () = assert!(BLOCK_IDS == 1 << 10 && ROUND & GONE == 0);

const _: () = assert!(size_of::<CheckedOut>() == 12);

impl CheckedOut {
    pub(crate) fn new(state: State, delivery_count: u16) -> Self {
        Self {
            state,
            delivery_count,
            offset: 0,
        }
    }

    /// The record of a first delivery in this round.
    #[inline]
    pub(super) fn out(state: State, delivery_count: u16, round: u8) -> Self {
        Self {
            state,
            delivery_count,
            offset: u16::from(round) << 10 & ROUND,
        }
    }

    /// Records a redelivery in this round.
    pub(super) fn set_round(&mut self, round: u8) {
        self.offset = self.offset & !ROUND | u16::from(round) << 10 & ROUND;
    }

    /// The number of timeout rounds since the message's delivery, modulo 32.
    pub(super) fn rounds_until(&self, round: u8) -> u8 {
        round.wrapping_sub((self.offset >> 10) as u8) & 0b11111
    }
}

impl Record for CheckedOut {
    #[inline]
    fn offset(&self) -> u16 {
        self.offset & !ROUND
    }

    #[inline]
    fn set_offset(&mut self, offset: u16) {
        self.offset = self.offset & ROUND | offset;
    }
}
