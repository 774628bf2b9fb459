//! Reads the system clocks for the node's lanes.
//!
//! The lane's monotonic clock includes system suspend, so leases expire during it. Runtime timers,
//! such as client heartbeats, use a clock that excludes suspend, so that clients are not blamed for
//! the gap.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use warren_cluster_core::ids::{self, Now, Time};
use warren_cluster_core::timing::BEAT_MILLIS;
use warren_platform::since_boot;

/// A second, more or less: a number of beats.
const LOOK_MILLIS: u64 = 7 * BEAT_MILLIS;

/// A machine that slept for less than this was not missed. Steps that follow each other faster do
/// not look.
const SLEEP_MICROS_MIN: u64 = 20_000;

/// Two looks at clocks that are no further apart are one moment.
const MOMENT_MICROS: u64 = 5_000;
/// How often both clocks are looked at before what they show is taken as it is.
const TRIES: u32 = 8;

/// Counts from the moment it was started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: Duration,
    start_awake: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self {
            start: since_boot(),
            start_awake: Instant::now(),
        }
    }

    /// Both, as they were at one moment: a thread that has to wait between the two would see one
    /// clock run ahead of the other, as after a pause.
    pub(crate) fn now(&self) -> Now {
        let mut mono = self.mono();
        for _ in 0..TRIES {
            let wall = wall();
            let after = self.mono();
            if after.micros_since(mono) < MOMENT_MICROS {
                return Now { mono, wall };
            }
            mono = after;
        }
        Now { mono, wall: wall() }
    }

    /// The monotonic one alone, for half of the price of both.
    pub(crate) fn mono(&self) -> ids::Instant {
        instant(since_boot().saturating_sub(self.start))
    }

    /// The one that stands still while the machine sleeps.
    pub(crate) fn awake(&self) -> ids::Instant {
        instant(self.start_awake.elapsed())
    }

    /// A moment of the lane's clock, which shows `now`, on the one that stands still; what is over
    /// is at its beginning.
    pub(crate) fn while_awake(&self, at: ids::Instant, now: ids::Instant) -> ids::Instant {
        match at.micros_since(now) {
            0 => ids::Instant(0),
            left => ids::Instant(self.awake().0.saturating_add(left)),
        }
    }
}

/// Notices that the machine slept. For how long it did is known to the second only, on many
/// machines: leases must not count on it.
#[derive(Debug, Default)]
pub(crate) struct Sleeps {
    looked: ids::Instant,
    asleep_micros: u64,
}

impl Sleeps {
    /// Whether the machine slept since the last look, as the lane's clock shows `now`.
    pub(crate) fn slept(&mut self, now: ids::Instant, awake: impl Fn() -> ids::Instant) -> bool {
        let passed = now.micros_since(self.looked);
        self.looked = now;
        if passed < SLEEP_MICROS_MIN {
            return false;
        }
        // Whoever had to wait between the two clocks takes it for less, never for more.
        let asleep = now.micros_since(awake());
        let slept = asleep > self.asleep_micros + SLEEP_MICROS_MIN;
        self.asleep_micros = self.asleep_micros.max(asleep);
        slept
    }
}

/// By how many milliseconds the clock on the wall is ahead of the monotonic one.
pub(crate) fn wall_ahead(now: Now) -> i64 {
    now.wall.0.wrapping_sub(now.mono.0 / 1000).cast_signed()
}

fn instant(since: Duration) -> ids::Instant {
    ids::Instant(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
}

fn wall() -> Time {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let millis = since.map_or(0, |since| since.as_millis());
    Time(u64::try_from(millis).unwrap_or(u64::MAX))
}

/// How long whatever looks around about once a second waits for its next turn: all of it, on nodes
/// that agree about the time, comes at the same moments, and with beats. What comes together costs
/// one wake-up.
#[must_use]
pub fn until_next_look() -> Duration {
    Duration::from_millis(left(wall()))
}

fn left(wall: Time) -> u64 {
    wall.millis_to_multiple(LOOK_MILLIS, LOOK_MILLIS / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_slept_is_noticed_once() {
        let mut sleeps = Sleeps::default();
        let mut slept = |millis: u64, awake: u64| {
            let at = |millis| ids::Instant(0).plus_millis(millis);
            sleeps.slept(at(millis), || at(awake))
        };
        assert!(!slept(1_000, 1_000));
        assert!(!slept(1_150, 1_150));
        assert!(slept(9_000, 1_300), "it slept for nearly eight seconds");
        assert!(!slept(9_150, 1_450));
        // Whoever reads the clocks had to wait in between.
        assert!(!slept(9_300, 3_000));
        assert!(!slept(11_000, 3_300));
        assert!(slept(11_200, 3_400), "for a tenth of a second");
    }

    #[test]
    fn what_is_over_is_over_on_every_clock() {
        let clock = Clock::start();
        let now = clock.mono();
        assert_eq!(clock.while_awake(now, now), ids::Instant(0));
        let left = clock.while_awake(now.plus_millis(60_000), now);
        let left = left.micros_since(clock.awake());
        assert!((1..=60_000_000).contains(&left), "{left}");
    }

    #[test]
    fn all_look_at_the_same_moments_and_not_too_often() {
        for wall in 0..3 * LOOK_MILLIS {
            let left = left(Time(wall));
            assert!((LOOK_MILLIS / 2..LOOK_MILLIS + LOOK_MILLIS / 2).contains(&left));
            assert!((wall + left).is_multiple_of(LOOK_MILLIS));
        }
    }
}
