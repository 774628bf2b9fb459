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
use crate::timing::SKEW_MILLIS_MAX;

/// The time of a shard that is ahead runs slower by one part in this many. One hour is caught up in
/// 32 hours.
const SLOWER: u64 = 32;

#[derive(Debug, Default)]
pub(super) struct EntryTime {
    /// The timestamp of an entry and when it was applied. Later timestamps are extrapolated from
    /// them.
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

    /// The timestamp for a new entry. `applied` is that of the last applied entry, which an earlier
    /// leader may have written.
    pub(super) fn read(&mut self, now: Now, applied: Time) -> Time {
        let passed = now.mono.micros_since(self.at);
        let mut extrapolated = Time(self.then.0 + (passed - passed / SLOWER) / 1000);
        if extrapolated < applied {
            (self.then, self.at) = (applied, now.mono);
            extrapolated = applied;
        }
        extrapolated.max(now.wall)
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
    fn shard_time_that_is_ahead_advances_slowly_until_the_clock_catches_up() {
        let mut time = EntryTime::default();
        let ahead = time.read(at(10, HOUR_MILLIS), at(0, 0).wall);
        assert_eq!(ahead, at(10, HOUR_MILLIS).wall);
        // The wall clock is corrected. A TTL of one second still lasts about one second.
        let mut last = ahead;
        for millis in 11..=1_010 {
            let next = time.read(at(millis, 0), last);
            assert!(next >= last);
            last = next;
        }
        assert!((960..=1_000).contains(&(last.0 - ahead.0)));
        // The result does not depend on how often the time is read.
        let later = 20 * HOUR_MILLIS;
        let extrapolated = time.read(at(later, 0), last);
        let left = extrapolated.0 - at(later, 0).wall.0;
        assert!((HOUR_MILLIS / 3..HOUR_MILLIS / 2).contains(&left), "{left}");
        assert_eq!(time.expires_by(at(later, 0), last), extrapolated);
        let caught_up = at(40 * HOUR_MILLIS, 0);
        assert_eq!(time.read(caught_up, extrapolated), caught_up.wall);
    }

    #[test]
    fn clock_error_does_not_affect_a_shard_without_entries_during_it() {
        let mut time = EntryTime::default();
        let entry = at(0, 0).wall;
        assert_eq!(
            time.read(at(10, HOUR_MILLIS), entry),
            at(10, HOUR_MILLIS).wall
        );
        assert_eq!(time.read(at(20, 0), entry), at(20, 0).wall);
    }

    #[test]
    fn new_leader_continues_from_the_last_entrys_time() {
        let mut time = EntryTime::default();
        let entry = at(5, HOUR_MILLIS).wall;
        assert_eq!(time.read(at(10, 0), entry), entry);
        let on = time.read(at(2_010, 0), entry);
        assert!((1_930..=2_000).contains(&(on.0 - entry.0)));
    }

    #[test]
    fn small_clock_skew_does_not_make_messages_expire_early() {
        let mut time = EntryTime::default();
        let entry = at(5, 400).wall;
        assert_eq!(time.read(at(10, 0), entry), entry);
        assert_eq!(time.expires_by(at(10, 0), entry), at(10, 0).wall);
    }
}
