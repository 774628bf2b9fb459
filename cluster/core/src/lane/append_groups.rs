//! Decides when the spare appends of all shards leave (decision 0178).
//!
//! They need no timer. A leader cannot apply or offer their entries before a sync ends, and if its
//! disk hangs, the next tick or heartbeat sends them.
//!
//! Invariant: appends wait only for the end of one sync, and only while syncs are short.

use crate::ids::Instant;
use crate::log::Position;

/// Appends do not wait for a longer sync, because the followers' disks may be faster.
const SYNC_MICROS_MAX: u64 = 4_000;

#[derive(Debug, Default)]
pub(super) struct AppendGroups {
    /// The oldest position that waits for a sync, and since when it has been the oldest.
    oldest: Option<Position>,
    since: Instant,
    was_sync_long: bool,
}

impl AppendGroups {
    /// Returns whether spare appends wait for a later step.
    pub(super) fn end_step(&mut self, oldest: Option<Position>, now: Instant) -> bool {
        let before = std::mem::replace(&mut self.oldest, oldest);
        let is_long = before.is_some() && now.micros_since(self.since) >= SYNC_MICROS_MAX;
        if oldest != before {
            self.since = now;
            if before.is_some() {
                self.was_sync_long = is_long;
                return false;
            }
        }
        oldest.is_some() && !is_long && !self.was_sync_long
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_wait_only_for_the_end_of_a_short_sync() {
        let mut groups = AppendGroups::default();
        for (micros, oldest, waits, why) in [
            (0, None, false, "the disk is idle"),
            (9_000, Some(1), true, "a sync starts"),
            (10_000, Some(2), false, "it ends"),
            (10_100, Some(2), true, "the next one runs"),
            (14_000, Some(2), false, "the disk hangs"),
            (15_000, None, false, "the sync ends"),
            (20_000, Some(3), false, "the last sync was long"),
            (21_000, None, false, "a short sync ends"),
            (30_000, Some(4), true, "the disk is fast again"),
        ] {
            let oldest = oldest.map(Position::from_u64);
            assert_eq!(groups.end_step(oldest, Instant(micros)), waits, "{why}");
        }
    }
}
