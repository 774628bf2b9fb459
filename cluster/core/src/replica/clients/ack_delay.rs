//! Combines the acknowledgements of a channel between a node and a leader.
//!
//! A consumer with prefetch 1 causes one input and one effect per message. Acknowledging each of
//! them would double the writes and wake-ups of both nodes.
//!
//! Invariants:
//! - A busy channel of inputs acknowledges once per period, because batches can wait for that.
//! - Other acknowledgements leave with the node's next control message or heartbeat.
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
    /// The items that have arrived since the last acknowledgement that left immediately.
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
        now < self.until && self.frees_little(window)
    }

    fn frees_little(&self, window: Window) -> bool {
        self.unacked.bytes < window.bytes / WINDOW_PARTS
            && self.unacked.count < window.count / WINDOW_PARTS
    }

    pub(super) fn deadline(&self) -> Instant {
        self.until
    }

    /// Records an acknowledgement, and returns whether it must leave immediately.
    pub(super) fn send(&mut self, is_urgent: bool, window: Window, now: Instant) -> bool {
        let (period, is_busy) = match self.is_for_effects {
            true => (EFFECTS_PERIOD_MICROS, false),
            false => (PERIOD_MICROS, now.0 < self.until.0 + PERIOD_MICROS),
        };
        let is_immediate = is_urgent || is_busy || !self.frees_little(window);
        self.until = Instant(now.0 - now.0 % period + period);
        if is_immediate {
            self.unacked = Window::default();
        }
        is_immediate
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
        delay.send(true, WINDOW, Instant(13_000));
        delay.received(1, 1);
        assert!(delay.can_wait(WINDOW, Instant(19_999)));
        assert_eq!(delay.deadline(), Instant(20_000));
        assert!(!delay.can_wait(WINDOW, delay.deadline()));
    }

    #[test]
    fn quiet_channel_needs_its_own_write_only_for_an_eighth_of_the_window() {
        let mut delay = AckDelay::default();
        let is_immediate = [100, 200, 300, 400, 410].map(|millis| {
            delay.received(1, 4);
            delay.send(false, WINDOW, Instant(millis * 1000))
        });
        assert_eq!(is_immediate, [false, false, true, false, true]);
    }

    #[test]
    fn eighth_of_the_window_is_acknowledged_immediately() {
        let (mut delay, now) = (AckDelay::default(), Instant(0));
        for (bytes, count) in [(1, 0), (0, 1)] {
            delay.send(true, WINDOW, now);
            delay.received(999, 9);
            assert!(delay.can_wait(WINDOW, now));
            delay.received(bytes, count);
            assert!(!delay.can_wait(WINDOW, now));
        }
    }
}
