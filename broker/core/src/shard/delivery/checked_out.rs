//! The state of a message that this leader has delivered at least once and that is still queued.

use crate::shard::queue::blocks::{BLOCK_IDS, GONE, Record};

/// Where such a message is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    /// Out with the holder of this slot.
    Held(u32),
    /// Its removal is on the way into the log: nobody gets it any more.
    Leaving,
    /// Back, and to be handed out before newer ones.
    Returned,
    /// Back, and to be ready later: see [`super::delayed_retry`].
    AwaitingRetry,
}

/// What the leader knows of one message that is or was out. Its id is where it lies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckedOut {
    pub(crate) state: State,
    /// Failed deliveries, the ones that are not yet in the log included.
    pub(crate) delivery_count: u16,
    /// Its place in its block, and the round of the queue in which it went out.
    offset: u16,
}

/// Bits of `offset` that no place uses.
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

    /// One that goes out for the first time, in this round.
    #[inline]
    pub(super) fn out(state: State, delivery_count: u16, round: u8) -> Self {
        Self {
            state,
            delivery_count,
            offset: u16::from(round) << 10 & ROUND,
        }
    }

    /// It goes out again in this round.
    pub(super) fn set_round(&mut self, round: u8) {
        self.offset = self.offset & !ROUND | u16::from(round) << 10 & ROUND;
    }

    /// Rounds since it went out, as long as they are fewer than 32.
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
