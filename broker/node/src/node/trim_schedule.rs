//! Decides when the node next checks for free heap memory to return to the system.
//!
//! Each check blocks allocations, for up to half a second with millions of queues.

use std::time::{Duration, Instant};

const PAUSE_MIN: Duration = Duration::from_secs(5);
/// A pause is this many times as long as the check before it, within the limits.
const PAUSE_FACTOR: u32 = 2000;
/// The longest pause while resident memory changes, and while it is steady.
const PAUSE_MAX: Duration = Duration::from_secs(60);
const STEADY_PAUSE_MAX: Duration = Duration::from_secs(1800);
/// Resident memory is steady while it changes by less than this fraction.
const STEADY_PARTS: u64 = 16;

pub(super) struct TrimSchedule {
    /// When the last check ended, and the resident memory then.
    checked_at: Instant,
    resident: u64,
    pause: Duration,
}

impl TrimSchedule {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            checked_at: now,
            resident: 0,
            pause: PAUSE_MIN,
        }
    }

    pub(super) fn is_due(&self, now: Instant, resident: u64) -> bool {
        now >= self.checked_at + self.pause.min(self.pause_max(resident))
    }

    /// Records a check that ran from `began` until `now` and left `resident` bytes.
    pub(super) fn checked(&mut self, began: Instant, now: Instant, resident: u64) {
        let pause = (now - began) * PAUSE_FACTOR;
        *self = Self {
            checked_at: now,
            resident,
            pause: pause.clamp(PAUSE_MIN, self.pause_max(resident)),
        };
    }

    fn pause_max(&self, resident: u64) -> Duration {
        if resident.abs_diff(self.resident) < self.resident / STEADY_PARTS {
            STEADY_PAUSE_MAX
        } else {
            PAUSE_MAX
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_checks_are_rare_only_while_resident_memory_is_steady() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let before = |seconds| at(seconds) - Duration::from_millis(400);
        let mut schedule = TrimSchedule::new(start);
        assert!(!schedule.is_due(at(4), 3000) && schedule.is_due(at(5), 3000));
        schedule.checked(before(5), at(5), 3000);
        assert!(!schedule.is_due(at(64), 3000) && schedule.is_due(at(65), 3000));
        schedule.checked(before(65), at(65), 3010);
        assert!(!schedule.is_due(at(864), 3020) && schedule.is_due(at(865), 3020));
        assert!(schedule.is_due(at(125), 4000), "growth ends the long pause");
        schedule.checked(at(900), at(900), 3010);
        assert!(schedule.is_due(at(905), 3010), "quick checks stay frequent");
    }
}
