//! Decides whether an idle connection busy-polls instead of sleeping.
//!
//! If a client waits for each response (prefetch 1, get, declare), both sides sleep and wake once
//! per message, which costs more than the message itself. If most of its waits are short, a
//! connection therefore polls for the length of such a wait.
//!
//! Invariants:
//! - At most one connection per process polls, and the runtime's other tasks run between polls.
//! - Each long wait cancels several short ones, so a connection stops polling if that often fails.
//! - A connection does not poll if a thread has parked since the connection last woke up.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use warren_cluster_core::ids::Instant;

/// The longest wait that counts as short. It is the time of a few thread wake-ups.
const SHORT_MICROS: u64 = 100;
/// The score from which a connection polls. A short wait adds 1, and a long wait subtracts this.
const SHORT_WAITS: u8 = 4;
/// The highest score. It outlasts a few long waits, which a publisher or a sync causes regularly.
/// Polling would be slow to resume after them, because sleeping makes the next waits long too.
const SCORE_MAX: u8 = 16;
/// A connection does not poll before this many waits. Many connections end after a few requests,
/// and polling for them would take a core from the others.
const FIRST_WAITS: u8 = 32;

/// Whether any connection of this process is polling.
static IS_ANY_POLLING: AtomicBool = AtomicBool::new(false);
/// How often a connection thread has parked. The count wraps around.
static PARKS: AtomicU32 = AtomicU32::new(0);

/// Records that a connection thread is about to sleep. The runtime must call this.
///
/// That thread may then wait for the events of all sockets. Each request would have to wake it
/// before the polling thread could see the request, which is slower than not polling. A connection
/// that sleeps once continues on the waiting thread, and can poll there.
pub fn record_thread_park() {
    PARKS.fetch_add(1, Ordering::Relaxed);
}

/// The recent waits of one connection.
#[derive(Debug, Default)]
pub(crate) struct BusyPoll {
    /// When the connection became idle.
    idle_since: Option<Instant>,
    /// Rises with short waits and falls with long ones, up to [`SCORE_MAX`].
    score: u8,
    /// Waits so far, up to [`FIRST_WAITS`].
    waits: u8,
    /// This connection is the one that polls.
    is_polling: bool,
    /// The value of [`PARKS`] when the connection last woke up.
    parks: u32,
}

impl BusyPoll {
    /// Records that the connection had work, which ends the current wait.
    pub(crate) fn record_progress(&mut self, now: Instant) {
        let Some(since) = self.idle_since.take() else {
            return;
        };
        if !self.is_polling {
            self.parks = PARKS.load(Ordering::Relaxed);
        }
        self.stop_polling();
        self.waits = FIRST_WAITS.min(self.waits + 1);
        self.score = match now.micros_since(since) <= SHORT_MICROS {
            true => SCORE_MAX.min(self.score + 1),
            false => self.score.saturating_sub(SHORT_WAITS),
        };
    }

    /// Whether the idle connection should poll again immediately instead of sleeping.
    pub(crate) fn should_poll(&mut self, now: Instant) -> bool {
        let since = *self.idle_since.get_or_insert(now);
        if self.score < SHORT_WAITS || self.waits < FIRST_WAITS {
            return false;
        }
        if now.micros_since(since) > SHORT_MICROS || self.parks != PARKS.load(Ordering::Relaxed) {
            self.stop_polling();
            return false;
        }
        if !self.is_polling {
            self.is_polling = !IS_ANY_POLLING.swap(true, Ordering::Relaxed);
        }
        self.is_polling
    }

    fn stop_polling(&mut self) {
        if std::mem::take(&mut self.is_polling) {
            IS_ANY_POLLING.store(false, Ordering::Relaxed);
        }
    }
}

impl Drop for BusyPoll {
    fn drop(&mut self) {
        self.stop_polling();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(busy_poll: &mut BusyPoll, from: u64, micros: u64) -> bool {
        let should_poll = busy_poll.should_poll(Instant(from));
        busy_poll.record_progress(Instant(from + micros));
        should_poll
    }

    /// This is a single test, because only one connection per process can poll.
    #[test]
    fn one_connection_polls_after_short_waits_and_stops_after_several_long_ones() {
        let mut first = BusyPoll::default();
        for at in 0..u64::from(FIRST_WAITS) {
            assert!(
                !wait(&mut first, at * 100, 20),
                "not before it has seen some"
            );
        }
        assert!(wait(&mut first, 10_000, SHORT_MICROS), "then it does");
        assert!(first.should_poll(Instant(11_000)));

        let mut second = BusyPoll::default();
        for at in 0..2 * u64::from(FIRST_WAITS) {
            assert!(!wait(&mut second, at * 100, 20), "the place is taken");
        }
        first.record_progress(Instant(11_001));
        assert!(
            second.should_poll(Instant(12_000)),
            "and free after the wait"
        );
        assert!(second.should_poll(Instant(12_000 + SHORT_MICROS)));
        assert!(
            !second.should_poll(Instant(12_001 + SHORT_MICROS)),
            "long enough"
        );
        assert!(
            first.should_poll(Instant(13_000)),
            "the place is free again"
        );
        drop(first);
        assert!(!second.should_poll(Instant(14_000)), "the wait is long");
        second.record_progress(Instant(15_000));
        let polls = [20, 30, 40, 50].map(|millis| wait(&mut second, millis * 1000, 900));
        assert_eq!(polls, [true, true, true, false]);
        for at in 0..=u64::from(SHORT_WAITS) {
            let should_poll = wait(&mut second, 92_000 + at * 100, 20);
            assert_eq!(
                should_poll,
                at == u64::from(SHORT_WAITS),
                "a few are enough now"
            );
        }

        assert!(second.should_poll(Instant(93_000)));
        record_thread_park();
        second.record_progress(Instant(93_020));
        let polls = [94_000, 95_000].map(|at| wait(&mut second, at, 20));
        assert_eq!(polls, [false, true], "it sleeps once after a park");
    }
}
