//! How long the log's recent writes took, for detecting a slow disk.

use crate::ids::Instant;
use crate::log::Log;

const SAMPLES: usize = 15;
/// A larger write counts with its time per this many bytes, so that a busy disk is not called slow.
const WRITE_BYTES: u64 = 1 << 20;
/// Samples expire after this time without a write.
const VALID_MILLIS: u64 = 60_000;
/// A write that has taken this long counts before it completes, because it may never complete.
const HUNG_MICROS: u64 = 2_000_000;

#[derive(Default)]
pub(super) struct SyncTimes {
    micros: [u64; SAMPLES],
    next: usize,
    updated: Instant,
    /// The start and size of the write in flight.
    write: Option<(Instant, u64)>,
}

impl SyncTimes {
    /// Takes the write in flight. If there is none, the previous one has just completed.
    pub(super) fn observe(&mut self, write: Option<(Instant, u64)>, now: Instant) {
        if let (Some((since, bytes)), None) = (std::mem::replace(&mut self.write, write), write) {
            self.micros[self.next] = now.micros_since(since) / (1 + bytes / WRITE_BYTES);
            (self.next, self.updated) = ((self.next + 1) % SAMPLES, now);
        }
    }
}

impl Log {
    /// The median time of recent writes with their syncs, in microseconds; 0 if there were none.
    #[must_use]
    pub fn typical_sync_micros(&self, now: Instant) -> u64 {
        let times = &self.sync_times;
        let running = times.write.map_or(0, |(since, _)| now.micros_since(since));
        if running > HUNG_MICROS {
            return running;
        }
        if times.updated.plus_millis(VALID_MILLIS) < now {
            return 0;
        }
        let mut micros = times.micros;
        *micros.select_nth_unstable(SAMPLES / 2).1
    }
}
