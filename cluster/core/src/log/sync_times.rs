//! How long the log's recent writes took, for detecting a slow disk.

use crate::ids::Instant;
use crate::log::Log;

const SAMPLES: usize = 15;
/// The duration of a larger write is scaled down to this size, so that a busy disk is not taken for
/// a slow one.
const WRITE_BYTES: u64 = 1 << 20;
/// Samples expire after this time without a write.
const VALID_MILLIS: u64 = 60_000;
/// A write that has taken this long counts before it completes, because it may never complete.
const HUNG_MICROS: u64 = 2_000_000;

/// The times of the log's writes as the disk thread measures them. Unlike the lane's own
/// measurements, they exclude the time for which a busy lane leaves a completion waiting.
#[derive(Clone, Copy, Debug)]
pub struct WriteTimes {
    /// The age of the running operation, or 0.
    pub running_micros: u64,
    pub last_micros: u64,
}

impl Default for WriteTimes {
    /// Without a measurement from the disk thread, only the lane's own times are used.
    fn default() -> Self {
        Self {
            running_micros: u64::MAX,
            last_micros: u64::MAX,
        }
    }
}

#[derive(Default)]
pub(super) struct SyncTimes {
    measured: WriteTimes,
    micros: [u64; SAMPLES],
    next: usize,
    updated: Instant,
    /// When the process last continued after a pause.
    resumed: Instant,
    /// The start and size of the write in flight.
    write: Option<(Instant, u64)>,
}

impl SyncTimes {
    /// Records the write in flight. If there is none, the previous one has just completed.
    pub(super) fn observe(&mut self, write: Option<(Instant, u64)>, now: Instant) {
        if let (Some((since, bytes)), None) = (std::mem::replace(&mut self.write, write), write) {
            let micros = now.micros_since(since).min(self.measured.last_micros);
            self.micros[self.next] = micros / (1 + bytes / WRITE_BYTES);
            (self.next, self.updated) = ((self.next + 1) % SAMPLES, now);
        }
    }
}

impl Log {
    pub fn set_write_times(&mut self, times: WriteTimes) {
        self.sync_times.measured = times;
    }

    /// Reports that the whole process was paused until now, so that the write in flight is not
    /// counted as slow.
    pub(crate) fn process_resumed(&mut self, now: Instant) {
        self.sync_times.resumed = now;
    }

    /// Microseconds for which the log has been waiting for a write or for its next file.
    #[must_use]
    pub fn sync_age(&self, now: Instant) -> u64 {
        let age = self
            .main
            .waits_since()
            .map_or(0, |since| now.micros_since(since));
        match self.main.write_in_flight() {
            Some(_) => age.min(self.sync_times.measured.running_micros),
            None => age,
        }
    }

    /// The age of the write in flight, without a pause of the process.
    pub(crate) fn running_write_micros(&self, now: Instant) -> u64 {
        let times = &self.sync_times;
        let since = times.write.map(|it| it.0.max(times.resumed));
        since.map_or(0, |it| {
            now.micros_since(it).min(times.measured.running_micros)
        })
    }

    /// The median time of recent writes with their syncs, in microseconds; 0 if there were none.
    #[must_use]
    pub fn typical_sync_micros(&self, now: Instant) -> u64 {
        let times = &self.sync_times;
        let running = self.running_write_micros(now);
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
