//! Limits the reads and background writes in flight, so that the log's writes do not wait behind
//! them (decision 0193).
//!
//! The window grows while requests take about as long as they do without a queue, and shrinks when
//! they queue in the disk. It therefore needs no knowledge of the disk's speed.
//!
//! Invariant: one read and one background write may always run, so neither starves.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The size of a read request, and that of a write request per two units of the window.
pub(super) const REQUEST_BYTES: usize = 128 << 10;
/// The range of the window, in requests.
pub(super) const SIZES: RangeInclusive<usize> = 2..=16;
/// The time for which requests may queue in the disk.
const QUEUEING_MAX: Duration = Duration::from_millis(2);
/// A request has reached the disk if it takes this long, plus a nanosecond per byte.
const DISK_LATENCY_MIN: Duration = Duration::from_micros(100);
/// After this many requests that were served from memory, reads are no longer split.
const CACHED_REQUESTS: u32 = 64;
/// The disk's own time is measured again after this many requests, because its speed can change.
const PERIOD_REQUESTS: u32 = 1024;
/// It is the median of this many requests with the smallest window. The fastest one would not do,
/// because a read can find its block already on the way.
const SAMPLES: usize = 9;

#[derive(Debug)]
pub(super) struct Window {
    size: usize,
    /// The prompt requests since the size last changed.
    prompt: usize,
    /// The disk's own time at the last measurement.
    unloaded: Duration,
    /// The times of the current measurement.
    samples: Vec<Duration>,
    /// The requests that began before the window last shrank, and that are still in flight.
    ignored: usize,
    requests: u32,
    cached: u32,
    pub(super) is_writing: bool,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: *SIZES.start(),
            prompt: 0,
            unloaded: Duration::ZERO,
            samples: Vec::new(),
            ignored: 0,
            requests: 0,
            cached: 0,
            is_writing: false,
        }
    }
}

impl Window {
    /// The number of reads that may be in flight. A background write takes half of the window.
    pub(super) fn reads(&self) -> usize {
        self.size >> u8::from(self.is_writing)
    }

    pub(super) fn write_bytes(&self) -> usize {
        self.size * REQUEST_BYTES / 2
    }

    /// Whether the recent reads came from memory. One thread serves those best, in one piece.
    pub(super) fn reads_are_cached(&self) -> bool {
        self.cached >= CACHED_REQUESTS
    }

    pub(super) fn record_read(&mut self, bytes: usize, time: Duration) {
        if time < DISK_LATENCY_MIN + Duration::from_nanos(bytes as u64) {
            self.cached = self.cached.saturating_add(1);
        } else {
            self.cached = 0;
            self.record(time);
        }
    }

    /// Records the time of a request that has reached the disk.
    pub(super) fn record(&mut self, time: Duration) {
        self.requests += 1;
        if self.requests == PERIOD_REQUESTS {
            // The queue must drain, or its delay would count as the disk's own.
            (self.ignored, self.size, self.requests) = (self.size, *SIZES.start(), 0);
            self.samples.clear();
        }
        if self.ignored > 0 {
            self.ignored -= 1;
            return;
        }
        if self.samples.len() < SAMPLES {
            self.samples.push(time);
            if self.samples.len() == SAMPLES {
                self.samples.sort_unstable();
                self.unloaded = self.samples[SAMPLES / 2];
            }
            return;
        }
        self.prompt += 1;
        if time > self.unloaded + QUEUEING_MAX {
            // The other requests in flight have waited in the same queue.
            self.ignored = self.size - 1;
            (self.size, self.prompt) = ((self.size * 3 / 4).max(*SIZES.start()), 0);
        } else if self.prompt >= self.size {
            (self.size, self.prompt) = ((self.size + 1).min(*SIZES.end()), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Reads from a disk with this service time and latency, in microseconds. Returns the
    /// percentage of the time for which the disk works, and the mean time that a request queues.
    fn read(window: &mut Window, service: u64, latency: u64) -> (u64, u64) {
        const REQUESTS: u64 = 20_000;
        let (mut now, mut free_at, mut queued, mut running) = (0, 0_u64, 0, VecDeque::new());
        for request in 0..REQUESTS {
            if request % 10 == 0 {
                // This read has waited for a block that another one had requested.
                window.record_read(4096, Duration::from_micros(300));
            }
            while running.len() >= window.reads()
                && let Some((began, end)) = running.pop_front()
            {
                now = end;
                window.record_read(4096, Duration::from_micros(end - began));
            }
            queued += free_at.saturating_sub(now);
            free_at = free_at.max(now) + service;
            running.push_back((now, free_at + latency));
        }
        (100 * REQUESTS * service / free_at, queued / REQUESTS)
    }

    #[test]
    fn disk_stays_busy_with_a_short_queue_whenever_its_speed_changes() {
        let mut window = Window::default();
        for (service, latency) in [
            (1_050, 600),
            (333, 600),
            (62, 600),
            (600, 5_000),
            (1_050, 600),
        ] {
            let (busy, queued) = read(&mut window, service, latency);
            assert!(
                busy >= 80 && queued <= 2_500,
                "{service}: {busy} %, {queued} µs"
            );
        }
    }

    #[test]
    fn reads_and_writes_continue_on_an_overloaded_disk() {
        let mut window = Window {
            is_writing: true,
            ..Window::default()
        };
        for millis in 0..100 {
            window.record(Duration::from_millis(10 * millis));
        }
        assert_eq!((window.reads(), window.write_bytes()), (1, REQUEST_BYTES));
    }

    #[test]
    fn one_read_from_the_disk_ends_the_treatment_as_cached() {
        let mut window = Window::default();
        for _ in 0..CACHED_REQUESTS {
            assert!(!window.reads_are_cached());
            window.record_read(1 << 20, Duration::from_micros(300));
        }
        assert!(window.reads_are_cached());
        window.record_read(4096, Duration::from_micros(300));
        assert!(!window.reads_are_cached());
    }
}
