//! Tracks the longest recent lane step, and the total time for which the lane's lock was held.
//! A step delays all other work on the lane.

use warren_cluster_core::ids::Instant;

/// The longest turn counts for this long, and for as long again.
const PERIOD_MILLIS: u64 = 15_000;

/// The longest turns of this period and of the one before.
#[derive(Debug, Default)]
pub(crate) struct StepTimes {
    begun: Instant,
    longest: [u64; 2],
    locked_micros: u64,
}

impl StepTimes {
    /// A turn is over that began at `from`.
    pub(crate) fn add(&mut self, from: Instant, to: Instant) {
        if self.begun.plus_millis(PERIOD_MILLIS) <= to {
            let was_idle = self.begun.plus_millis(2 * PERIOD_MILLIS) <= to;
            self.longest = [0, if was_idle { 0 } else { self.longest[0] }];
            self.begun = to;
        }
        self.longest[0] = self.longest[0].max(to.0.saturating_sub(from.0));
        self.add_locked(from, to);
    }

    /// Counts time under the lane's lock, without treating it as a step.
    pub(crate) fn add_locked(&mut self, from: Instant, to: Instant) {
        self.locked_micros += to.0.saturating_sub(from.0);
    }

    pub(crate) fn locked_micros(&self) -> u64 {
        self.locked_micros
    }

    /// Microseconds of the longest one.
    pub(crate) fn longest(&self) -> u64 {
        self.longest[0].max(self.longest[1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_time_sums_steps_and_queries_but_not_idle_time() {
        let mut turns = StepTimes::default();
        turns.add(Instant(0), Instant(7));
        turns.add_locked(Instant(100), Instant(130));
        turns.add(Instant(90_000_000), Instant(90_000_002));
        assert_eq!((turns.locked_micros(), turns.longest()), (39, 2));
    }

    #[test]
    fn a_long_turn_is_forgotten_after_a_while() {
        let mut turns = StepTimes::default();
        let at = |millis: u64| Instant(millis * 1000);
        turns.add(at(0), at(7));
        turns.add(at(10), at(12));
        assert_eq!(turns.longest(), 7000);
        turns.add(at(20_000), at(20_001));
        assert_eq!(turns.longest(), 7000);
        turns.add(at(40_000), at(40_002));
        assert_eq!(turns.longest(), 2000);
        turns.add(at(90_000), at(90_001));
        assert_eq!(turns.longest(), 1000, "nothing happened for long");
    }
}
