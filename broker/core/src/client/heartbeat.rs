//! Sends heartbeats and detects dead clients.
//!
//! Any traffic counts as a heartbeat. The server sends a heartbeat after a little more than half an
//! interval of silence. To save wake-ups, a heartbeat that is almost due is sent when the client's
//! heartbeat arrives, and timers are aligned to multiples of [`STEP_MILLIS`].

use warren_cluster_core::ids::Instant;

use crate::endpoint::flow::earliest;

/// The time of a heartbeat is rounded down to a multiple of this.
const STEP_MILLIS: u64 = 50;
/// A shorter interval could be rounded down to a time that has passed.
const INTERVAL_MILLIS_MIN: u64 = 2 * STEP_MILLIS;
/// The idle time after which a heartbeat is due, in sixteenths of the interval.
const DUE: u64 = 9;
/// The idle time after which a heartbeat is sent in response to input, in sixteenths of the
/// interval.
const PIGGYBACK: u64 = 6;

/// The heartbeat timers of one connection. They are off until [`Heartbeat::start`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heartbeat {
    interval_ms: u32,
    silence_max_ms: u32,
    sent: Instant,
    received: Instant,
}

/// The action that is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Due {
    Nothing,
    Send,
    /// The peer has been silent for too long.
    Dead,
}

impl Heartbeat {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            interval_ms: 0,
            silence_max_ms: 0,
            sent: now,
            received: now,
        }
    }

    /// Starts the timers with the interval that the server has promised, and the time for which the
    /// client may be silent. 0 leaves a timer off.
    pub(crate) fn start(&mut self, interval_ms: u64, silence_max_ms: u64, now: Instant) {
        let limited = |millis: u64| u32::try_from(millis).unwrap_or(u32::MAX);
        self.interval_ms = match interval_ms {
            0 => 0,
            millis => limited(millis.max(INTERVAL_MILLIS_MIN)),
        };
        self.silence_max_ms = limited(silence_max_ms);
        self.sent = now;
        self.received = now;
    }

    pub(crate) fn seconds(&self) -> u64 {
        u64::from(self.interval_ms) / 1000
    }

    pub(crate) fn silence_max_ms(&self) -> u64 {
        self.silence_max_ms.into()
    }

    pub(crate) fn sent(&mut self, now: Instant) {
        self.sent = now;
    }

    pub(crate) fn received(&mut self, now: Instant) {
        self.received = now;
    }

    pub(crate) fn timeout(&self) -> Option<Instant> {
        earliest(self.send_at(), self.dead_at())
    }

    pub(crate) fn due(&self, now: Instant) -> Due {
        if self.dead_at().is_some_and(|at| now >= at) {
            Due::Dead
        } else if self.send_at().is_some_and(|at| now >= at) {
            Due::Send
        } else {
            Due::Nothing
        }
    }

    /// Whether a heartbeat is due soon enough to send it now, in response to input.
    pub(crate) fn can_piggyback(&self, now: Instant) -> bool {
        self.interval_ms != 0 && now >= self.silent_for(PIGGYBACK)
    }

    fn silent_for(&self, sixteenths: u64) -> Instant {
        self.sent
            .plus_millis(u64::from(self.interval_ms) * sixteenths / 16)
    }

    fn send_at(&self) -> Option<Instant> {
        let at = self.silent_for(DUE).0;
        (self.interval_ms != 0).then_some(Instant(at - at % (STEP_MILLIS * 1000)))
    }

    fn dead_at(&self) -> Option<Instant> {
        (self.silence_max_ms != 0).then(|| self.received.plus_millis(self.silence_max_ms()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_is_sent_after_half_an_interval_and_peer_is_dead_after_three() {
        let at = |ms: u64| Instant(ms * 1000);
        let mut heartbeat = Heartbeat::new(at(0));
        assert_eq!(heartbeat.timeout(), None);
        assert_eq!(heartbeat.due(at(1_000_000)), Due::Nothing);
        assert!(!heartbeat.can_piggyback(at(1_000_000)));
        heartbeat.start(16_000, 48_000, at(0));
        assert_eq!(heartbeat.timeout(), Some(at(9_000)));
        assert_eq!(heartbeat.due(at(8_999)), Due::Nothing);
        heartbeat.sent(at(49));
        assert_eq!(heartbeat.timeout(), Some(at(9_000)));
        heartbeat.sent(at(0));
        assert_eq!(heartbeat.due(at(9_000)), Due::Send);
        heartbeat.sent(at(42_000));
        assert_eq!(heartbeat.timeout(), Some(at(48_000)));
        assert_eq!(heartbeat.due(at(48_000)), Due::Dead);
        heartbeat.received(at(47_000));
        assert_eq!(heartbeat.due(at(48_000)), Due::Nothing);
    }

    #[test]
    fn heartbeat_that_is_almost_due_is_sent_when_input_arrives() {
        let at = |ms: u64| Instant(ms * 1000);
        let mut heartbeat = Heartbeat::new(at(0));
        heartbeat.start(16_000, 48_000, at(0));
        assert!(!heartbeat.can_piggyback(at(5_999)));
        // The client's heartbeat arrives after half an interval, before the timer is due.
        assert!(heartbeat.can_piggyback(at(8_000)));
        assert_eq!(heartbeat.due(at(8_000)), Due::Nothing);
        heartbeat.sent(at(8_000));
        assert!(!heartbeat.can_piggyback(at(8_000)));
        assert_eq!(heartbeat.timeout(), Some(at(17_000)));
    }
}
