//! Records counts and latencies over time, for the plots of the HTML report.
//!
//! Invariant: there are at most [`POINTS_MAX`] points. In a long run, each covers more time.

use super::clock::seconds;
use super::gauge::Totals;
use super::histogram::Histogram;
use super::report::{microseconds, rate};

const POINTS_MAX: usize = 1000;
/// A shorter interval, as at the end of a run, is merged because its rate would be mostly noise.
const INTERVAL_SECONDS_MIN: f64 = 0.5;

/// The names of [`Timeline::rates`] and of [`Timeline::latencies`], by index.
pub(super) const RATES: [&str; 3] = ["sent", "confirmed", "received"];
pub(super) const LATENCIES: [&str; 4] = [
    "end to end p50",
    "end to end p99",
    "confirm p50",
    "confirm p99",
];

/// One interval. Times are in seconds since the start.
#[derive(Debug, Clone, Copy, Default)]
struct Point {
    from: f64,
    to: f64,
    counts: [u64; 3],
    micros: [Option<f64>; 4],
}

impl Point {
    /// Keeps the higher latencies, so that merging cannot hide a stall.
    fn extend(&mut self, next: &Self) {
        self.to = next.to;
        for (count, more) in self.counts.iter_mut().zip(next.counts) {
            *count += more;
        }
        for (micros, other) in self.micros.iter_mut().zip(next.micros) {
            *micros = micros.iter().copied().chain(other).reduce(f64::max);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Timeline {
    start_ns: u64,
    totals: [u64; 3],
    points: Vec<Point>,
    /// The last point is extended until it covers this many seconds.
    interval: f64,
}

impl Timeline {
    pub(super) const fn start_at(&mut self, start_ns: u64) {
        self.start_ns = start_ns;
    }

    /// `latencies` has the end-to-end and the confirm latencies since the previous call.
    pub(super) fn add(&mut self, now_ns: u64, totals: &Totals, latencies: [&Histogram; 2]) {
        let totals = [totals.sent, totals.confirmed, totals.received];
        let before = std::mem::replace(&mut self.totals, totals);
        let point = Point {
            from: self.points.last().map_or(0.0, |last| last.to),
            to: seconds(now_ns.saturating_sub(self.start_ns)),
            counts: std::array::from_fn(|at| totals[at] - before[at]),
            micros: [(0, 50.0), (0, 99.0), (1, 50.0), (1, 99.0)].map(|(at, percent)| {
                let histogram = latencies[at];
                (histogram.count() > 0).then(|| microseconds(histogram.percentile(percent)))
            }),
        };
        let is_short = point.to - point.from < INTERVAL_SECONDS_MIN;
        match self.points.last_mut() {
            Some(last) if is_short || last.to - last.from < self.interval => last.extend(&point),
            _ => self.points.push(point),
        }
        if self.points.len() == POINTS_MAX {
            let merged = self
                .points
                .as_chunks()
                .0
                .iter()
                .map(|&[mut first, second]| {
                    first.extend(&second);
                    first
                });
            self.points = merged.collect();
            self.interval = point.to / self.points.len() as f64;
        }
    }

    /// Seconds and messages per second. Empty if nothing of this kind was counted.
    pub(super) fn rates(&self, index: usize) -> Vec<(f64, f64)> {
        let points = self.points.iter().filter(|_| self.totals[index] > 0);
        points
            .map(|it| (it.to, rate(it.counts[index], it.to - it.from)))
            .collect()
    }

    /// Seconds and microseconds, for the intervals in which a latency was measured.
    pub(super) fn latencies(&self, index: usize) -> Vec<(f64, f64)> {
        let points = self.points.iter();
        points
            .filter_map(|it| Some((it.to, it.micros[index]?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(timeline: &mut Timeline, millis: u64, sent: u64, latency_ns: u64) {
        let mut latency = Histogram::default();
        latency.record(latency_ns);
        let totals = Totals {
            sent,
            ..Totals::default()
        };
        timeline.add(
            millis * 1_000_000,
            &totals,
            [&latency, &Histogram::default()],
        );
    }

    #[test]
    fn short_last_interval_is_merged_and_unused_series_are_empty() {
        let mut timeline = Timeline::default();
        add(&mut timeline, 1000, 100, 5000);
        add(&mut timeline, 2000, 300, 7000);
        add(&mut timeline, 2250, 350, 6000);
        assert_eq!(timeline.rates(0), [(1.0, 100.0), (2.25, 200.0)]);
        assert_eq!(timeline.latencies(1), [(1.0, 5.0), (2.25, 7.0)]);
        assert!(timeline.rates(1).is_empty() && timeline.latencies(2).is_empty());
    }

    #[test]
    fn long_run_stays_bounded_and_keeps_its_rate_and_its_stall() {
        let mut timeline = Timeline::default();
        for second in 1..=5000 {
            let latency_ns = if second == 77 { 9000 } else { 1000 };
            add(&mut timeline, second * 1000, second * 10, latency_ns);
        }
        let rates = timeline.rates(0);
        assert!((POINTS_MAX / 2..POINTS_MAX).contains(&rates.len()));
        assert!(rates.iter().all(|(_, rate)| *rate == 10.0));
        assert_eq!(rates.last(), Some(&(5000.0, 10.0)));
        let latencies = timeline.latencies(1);
        assert_eq!(latencies.iter().filter(|it| it.1 == 9.0).count(), 1);
    }
}
