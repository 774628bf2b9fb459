//! Chooses the timestamps of a shard's entries, which determine message expiry.
//!
//! Replicas rely on entry time never going backwards. If a leader's clock was ahead, the shard's
//! time therefore stays ahead, and runs slightly slower until the wall clock catches up. New
//! messages get their full TTL, extended by that slowdown. Messages queued before the jump expire
//! early by the size of the jump.
//!
//! Invariants:
//! - Entry time is never behind the wall clock or the previous entry.
//! - A clock that was ahead does not affect shards that had no entry during that time.

use crate::ids::{Instant, Now, Time};

/// Clocks of nodes may be so many milliseconds apart: a shard that is no more ahead is not.
pub(super) const SKEW_MILLIS_MAX: u64 = 500;
/// By what part a shard that is ahead runs slower: an hour is caught up in a day and a third.
const SLOWER: u64 = 32;

#[derive(Debug, Default)]
pub(super) struct EntryTime {
    /// The time of an entry, and when it was applied; from then on it is reckoned.
    then: Time,
    at: Instant,
}

impl EntryTime {
    /// The time by which messages expire.
    pub(super) fn expires_by(&mut self, now: Now, applied: Time) -> Time {
        let time = self.read(now, applied);
        let is_ahead = time.0 > now.wall.0 + SKEW_MILLIS_MAX;
        if is_ahead { time } else { now.wall }
    }

    /// The time of an entry that is made now. `applied`: that of the entry applied last, whoever
    /// made it.
    pub(super) fn read(&mut self, now: Now, applied: Time) -> Time {
        let passed = now.mono.micros_since(self.at);
        let mut reckoned = Time(self.then.0 + (passed - passed / SLOWER) / 1000);
        if reckoned < applied {
            (self.then, self.at) = (applied, now.mono);
            reckoned = applied;
        }
        reckoned.max(now.wall)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MILLIS: u64 = 3_600_000;

    fn at(millis: u64, ahead: u64) -> Now {
        Now {
            mono: Instant(0).plus_millis(millis),
            wall: Time(1_700_000_000_000 + millis + ahead),
        }
    }

    #[test]
    fn a_shard_that_is_ahead_goes_on_and_is_caught_up() {
        let mut time = EntryTime::default();
        let ahead = time.read(at(10, HOUR_MILLIS), at(0, 0).wall);
        assert_eq!(ahead, at(10, HOUR_MILLIS).wall);
        // The clock is right again: what lives for a second lives for a second, whatever comes.
        let mut last = ahead;
        for millis in 11..=1_010 {
            let next = time.read(at(millis, 0), last);
            assert!(next >= last);
            last = next;
        }
        assert!((960..=1_000).contains(&(last.0 - ahead.0)));
        // Read seldom or often, it is the same.
        let later = 20 * HOUR_MILLIS;
        let reckoned = time.read(at(later, 0), last);
        let left = reckoned.0 - at(later, 0).wall.0;
        assert!((HOUR_MILLIS / 3..HOUR_MILLIS / 2).contains(&left), "{left}");
        assert_eq!(time.expires_by(at(later, 0), last), reckoned);
        let caught_up = at(40 * HOUR_MILLIS, 0);
        assert_eq!(time.read(caught_up, reckoned), caught_up.wall);
    }

    #[test]
    fn a_shard_without_entries_meanwhile_is_not_ahead() {
        let mut time = EntryTime::default();
        let entry = at(0, 0).wall;
        assert_eq!(
            time.read(at(10, HOUR_MILLIS), entry),
            at(10, HOUR_MILLIS).wall
        );
        assert_eq!(time.read(at(20, 0), entry), at(20, 0).wall);
    }

    #[test]
    fn whoever_leads_next_goes_on_from_the_last_entry() {
        let mut time = EntryTime::default();
        let entry = at(5, HOUR_MILLIS).wall;
        assert_eq!(time.read(at(10, 0), entry), entry);
        let on = time.read(at(2_010, 0), entry);
        assert!((1_930..=2_000).contains(&(on.0 - entry.0)));
    }

    #[test]
    fn clocks_that_are_a_little_apart_make_nothing_expire_early() {
        let mut time = EntryTime::default();
        let entry = at(5, 400).wall;
        assert_eq!(time.read(at(10, 0), entry), entry);
        assert_eq!(time.expires_by(at(10, 0), entry), at(10, 0).wall);
    }
}
