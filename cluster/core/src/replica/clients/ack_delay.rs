//! Combines the acknowledgements of a channel between a node and a leader.
//!
//! A consumer with prefetch 1 causes one input and one effect per message. Acknowledging each of
//! them would double the writes and wake-ups of both nodes.
//!
//! Invariants:
//! - A channel acknowledges at most once per period, unless that is urgent.
//! - An acknowledgement does not wait once it would free an eighth of the sender's window.

use crate::ids::Instant;
use crate::replica::Window;

/// The length of a period. All channels of a node have the same periods, so their delayed
/// acknowledgements share one step.
const PERIOD_MICROS: u64 = 10_000;
/// The period for effects. Its end wakes the lane, and only frees a little of the leader's memory.
const EFFECTS_PERIOD_MICROS: u64 = 100_000;
/// The sender's window divided by this number may wait for an acknowledgement.
const WINDOW_PARTS: usize = 8;

/// Decides when the receiving end of a channel acknowledges.
#[derive(Debug, Default)]
pub(super) struct AckDelay {
    is_for_effects: bool,
    /// The end of the period in which the last acknowledgement was sent.
    until: Instant,
    /// The items that have arrived since the last acknowledgement.
    unacked: Window,
}

impl AckDelay {
    pub(super) fn for_effects() -> Self {
        Self {
            is_for_effects: true,
            ..Self::default()
        }
    }

    /// Counts an item of this size that contains `count` inputs or effects.
    pub(super) fn received(&mut self, bytes: usize, count: usize) {
        self.unacked.bytes += bytes;
        self.unacked.count += count;
    }

    /// Whether an acknowledgement can wait until the [`Self::deadline`].
    pub(super) fn can_wait(&self, window: Window, now: Instant) -> bool {
        now < self.until
            && self.unacked.bytes < window.bytes / WINDOW_PARTS
            && self.unacked.count < window.count / WINDOW_PARTS
    }

    pub(super) fn deadline(&self) -> Instant {
        self.until
    }

    pub(super) fn sent(&mut self, now: Instant) {
        let period = match self.is_for_effects {
            true => EFFECTS_PERIOD_MICROS,
            false => PERIOD_MICROS,
        };
        self.until = Instant(now.0 - now.0 % period + period);
        self.unacked = Window::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Window = Window {
        bytes: 8000,
        count: 80,
    };

    #[test]
    fn only_further_acknowledgements_of_a_period_wait() {
        let mut delay = AckDelay::default();
        delay.received(1, 1);
        assert!(!delay.can_wait(WINDOW, Instant(13_000)));
        delay.sent(Instant(13_000));
        delay.received(1, 1);
        assert!(delay.can_wait(WINDOW, Instant(19_999)));
        assert_eq!(delay.deadline(), Instant(20_000));
        assert!(!delay.can_wait(WINDOW, delay.deadline()));
    }

    #[test]
    fn eighth_of_the_window_is_acknowledged_immediately() {
        let (mut delay, now) = (AckDelay::default(), Instant(0));
        for (bytes, count) in [(1, 0), (0, 1)] {
            delay.sent(now);
            delay.received(999, 9);
            assert!(delay.can_wait(WINDOW, now));
            delay.received(bytes, count);
            assert!(!delay.can_wait(WINDOW, now));
        }
    }
}
