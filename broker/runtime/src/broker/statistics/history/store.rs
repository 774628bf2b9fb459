//! Stores the samples of many series within a fixed amount of memory. This module does no I/O.
//!
//! A metric is either a *level*, which its source reports as a value, or a *count*, which is the
//! sum of the increments that all nodes report. Only a changed value takes space.
//!
//! Invariant: recording a period changes no sample of an earlier period. It may expire some.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;

use super::{Change, FINE_MILLIS, Figure, KEPT_MILLIS, Key, PERIOD_MILLIS, SAMPLES_MAX};

/// The maximum number of series in a history. The one that was idle for longest is dropped first.
const SERIES_MAX: usize = 20_000;
/// The maximum number of values in a history. Each takes 16 bytes. The oldest are dropped first.
const POINTS_MAX: usize = 500_000;

const MINUTE: u32 = (60_000 / PERIOD_MILLIS) as u32;
/// The extra minute keeps the oldest samples of a ten-minute chart.
const FINE: u32 = (FINE_MILLIS / PERIOD_MILLIS) as u32 + MINUTE;
const KEPT: u32 = (KEPT_MILLIS / PERIOD_MILLIS) as u32;

/// A pseudo-metric that is 1 while the levels of a series were reported. In
/// [`History::coverage`], it is 1 while this node was recording.
const REPORTED: Figure = Figure(62);
/// A pseudo-metric of [`History::coverage`] that is 1 while the increments were complete.
const COUNTED: Figure = Figure(63);

/// The number of the last period that has ended at this time, in milliseconds since 1970.
pub(super) fn period_at(millis: u64) -> u32 {
    u32::try_from(millis / PERIOD_MILLIS).unwrap_or(u32::MAX - 1)
}

/// The levels of one series.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Levels {
    #[prost(fixed64, tag = "1")]
    pub(super) key: u64,
    /// In the order of [`Observation::figures`]. A later version may append values.
    #[prost(uint64, repeated, tag = "2")]
    pub(super) values: Vec<u64>,
}

/// Everything that is known about one period.
#[derive(Default)]
pub(super) struct Observation<'a> {
    /// The metrics that are levels. They are the same in every period of a history.
    pub(super) figures: &'a [Figure],
    /// The levels of other series are unknown.
    pub(super) levels: Vec<&'a Levels>,
    pub(super) increments: Vec<&'a Change>,
    /// No increment is missing. Otherwise the counts of this period are unknown.
    pub(super) is_counted: bool,
}

impl<'a> Observation<'a> {
    /// Groups adjacent increments by their key, so that they share one lookup. A key may repeat.
    fn increments_by_series(&self) -> impl Iterator<Item = (u64, &[&'a Change])> {
        let groups = self.increments.chunk_by(|a, b| a.key == b.key);
        groups.map(|changes| (changes[0].key, changes))
    }
}

/// A metric has this value from this period until its next point.
#[derive(Clone, Copy, PartialEq, Message)]
struct Point {
    #[prost(uint32, tag = "1")]
    figure: u32,
    #[prost(uint32, tag = "2")]
    period: u32,
    #[prost(uint64, tag = "3")]
    value: u64,
}

/// The values of one series. A metric is 0 before its first point.
#[derive(Clone, PartialEq, Message)]
struct Track {
    /// The first and the last period in which the series was reported.
    #[prost(uint32, tag = "1")]
    first: u32,
    #[prost(uint32, tag = "2")]
    last: u32,
    /// Sorted by metric, and then by period.
    #[prost(message, repeated, tag = "3")]
    points: Vec<Point>,
}

impl Track {
    /// The position after the metric's point for this period, and the value of that point.
    fn find(&self, Figure(figure): Figure, period: u32) -> (usize, u64) {
        let is_before = |it: &Point| (it.figure, it.period) <= (figure, period);
        let end = self.points.partition_point(is_before);
        let point = self.points[..end].last().filter(|it| it.figure == figure);
        (end, point.map_or(0, |it| it.value))
    }

    fn at(&self, figure: Figure, period: u32) -> u64 {
        self.find(figure, period).1
    }

    fn set(&mut self, figure: Figure, period: u32, value: u64) {
        let (end, before) = self.find(figure, period);
        if before == value {
            return;
        }
        let Figure(figure) = figure;
        let previous = self.points[..end].last_mut();
        if let Some(same) = previous.filter(|it| (it.figure, it.period) == (figure, period)) {
            same.value = value;
            return;
        }
        if self.points.len() == self.points.capacity() {
            self.points.reserve_exact(2 + self.points.len() / 4);
        }
        let point = Point {
            figure,
            period,
            value,
        };
        self.points.insert(end, point);
    }

    /// Drops the points that no sample from `first` on needs. Before `fine`, only whole minutes
    /// have samples.
    fn prune(&mut self, first: u32, fine: u32) {
        self.points.dedup_by(|later, earlier| {
            let is_same_minute = later.period.div_ceil(MINUTE) == earlier.period.div_ceil(MINUTE);
            let replaces = later.figure == earlier.figure
                && (later.period <= first || (later.period <= fine && is_same_minute));
            if replaces {
                *earlier = *later;
            }
            replaces
        });
        let kept = self.points.len();
        self.points.shrink_to(2 + kept + kept / 4);
    }
}

/// The samples of one kind of series. Nodes send it to each other.
#[derive(Clone, PartialEq, Message)]
pub(super) struct History {
    /// The oldest and the newest period. Both are 0 if the history is empty.
    #[prost(uint32, tag = "1")]
    first: u32,
    #[prost(uint32, tag = "2")]
    last: u32,
    /// The metrics that are levels.
    #[prost(uint32, repeated, tag = "3")]
    levels: Vec<u32>,
    #[prost(message, required, tag = "4")]
    coverage: Track,
    #[prost(btree_map = "fixed64, message", tag = "5")]
    tracks: BTreeMap<u64, Track>,
}

impl History {
    /// The oldest period, or `None` if the history is empty.
    pub(super) fn oldest(&self) -> Option<u32> {
        (self.last > 0).then_some(self.first)
    }

    pub(super) fn newest(&self) -> u32 {
        self.last
    }

    /// Whether the clock was set back so far that recording this period drops the whole history.
    pub(super) fn is_ahead_of(&self, period: u32) -> bool {
        period.saturating_add(MINUTE) < self.last
    }

    /// Adds a period. A period that is already recorded is ignored.
    pub(super) fn record(&mut self, period: u32, seen: &Observation<'_>) {
        if self.is_ahead_of(period) {
            *self = Self::default();
        }
        if period <= self.last {
            return;
        }
        let before = std::mem::replace(&mut self.last, period);
        if before == 0 {
            self.first = period;
        }
        self.levels = seen.figures.iter().map(|it| it.0).collect();
        if before + 1 < period {
            self.coverage.set(REPORTED, before + 1, 0);
        }
        self.coverage.set(REPORTED, period, 1);
        self.coverage.set(COUNTED, period, seen.is_counted.into());
        self.admit(seen);
        if !seen.figures.is_empty() {
            self.record_levels(seen);
        }
        for (key, changes) in seen.increments_by_series() {
            let Some(track) = self.tracks.get_mut(&key) else {
                continue;
            };
            for change in changes.iter().filter(|it| it.figure < REPORTED.0) {
                let figure = Figure(change.figure);
                let sum = track.at(figure, period).saturating_add_signed(change.by);
                track.set(figure, period, sum);
            }
        }
        if before / MINUTE != period / MINUTE {
            self.prune(period.saturating_sub(KEPT));
        }
        while self.first < period && self.points() > POINTS_MAX {
            self.prune(self.first + (period - self.first).div_ceil(8));
        }
    }

    /// Creates the tracks of new series, as far as there is space. Series with levels come first.
    fn admit(&mut self, seen: &Observation<'_>) {
        let (period, mut new) = (self.last, Vec::new());
        let keys = seen.levels.iter().map(|it| it.key);
        for key in keys.chain(seen.increments_by_series().map(|it| it.0)) {
            match self.tracks.get_mut(&key) {
                Some(track) => track.last = period,
                None if new.last() != Some(&key) && new.len() < SERIES_MAX => new.push(key),
                None => {}
            }
        }
        let excess = (self.tracks.len() + new.len()).saturating_sub(SERIES_MAX);
        if excess > 0 {
            let idle = self.tracks.iter().filter(|(_, it)| it.last < period);
            let mut idle: Vec<(u32, u64)> = idle.map(|(key, it)| (it.last, *key)).collect();
            idle.sort_unstable();
            for (_, key) in idle.into_iter().take(excess) {
                self.tracks.remove(&key);
            }
        }
        for key in new {
            if self.tracks.len() < SERIES_MAX {
                self.tracks.entry(key).or_insert_with(|| Track {
                    first: period,
                    last: period,
                    points: Vec::new(),
                });
            }
        }
    }

    fn record_levels(&mut self, seen: &Observation<'_>) {
        let period = self.last;
        let mut reported: Vec<u64> = seen.levels.iter().map(|it| it.key).collect();
        reported.sort_unstable();
        for (key, track) in &mut self.tracks {
            track.set(REPORTED, period, reported.binary_search(key).is_ok().into());
        }
        for levels in &seen.levels {
            if let Some(track) = self.tracks.get_mut(&levels.key) {
                for (figure, value) in seen.figures.iter().zip(&levels.values) {
                    track.set(*figure, period, *value);
                }
            }
        }
    }

    fn points(&self) -> usize {
        self.tracks.values().map(|it| it.points.len()).sum()
    }

    /// Expires the samples before this period.
    fn prune(&mut self, first: u32) {
        self.first = self.first.max(first);
        let (first, fine) = (self.first, self.last.saturating_sub(FINE));
        let expired = self.last.saturating_sub(KEPT);
        self.coverage.prune(first, fine);
        self.tracks.retain(|_, track| {
            track.prune(first, fine);
            track.last >= expired
        });
    }

    /// A copy of the periods from `first` on, with one series or all.
    pub(super) fn extract(&self, first: u32, key: Option<Key>) -> Self {
        let keys = key.map_or(0..=u64::MAX, |Key(key)| key..=key);
        let tracks = self.tracks.range(keys);
        let mut copy = Self {
            first: self.first,
            last: self.last,
            levels: self.levels.clone(),
            coverage: self.coverage.clone(),
            tracks: tracks.map(|(key, it)| (*key, it.clone())).collect(),
        };
        copy.prune(first);
        copy
    }

    /// The sum of these metrics over these tracks, if it is known. A series adds nothing to the
    /// sum before its first report, so that a new vhost does not hide the past of the others.
    fn sum(&self, tracks: &[&Track], figures: &[Figure], period: u32) -> Option<u64> {
        let is_kept = (self.first..=self.last).contains(&period)
            && (period.is_multiple_of(MINUTE) || period.saturating_add(FINE) >= self.last);
        if !is_kept || self.coverage.at(REPORTED, period) == 0 {
            return None;
        }
        let mut sum = None;
        for track in tracks.iter().filter(|it| it.first <= period) {
            for figure in figures {
                let is_known = match self.levels.contains(&figure.0) {
                    true => track.at(REPORTED, period) == 1,
                    false => self.coverage.at(COUNTED, period) == 1,
                };
                let value = is_known.then(|| track.at(*figure, period))?;
                sum = Some(value.saturating_add(sum.unwrap_or(0)));
            }
        }
        sum
    }
}

/// The requested samples.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Range {
    pub age_millis: u64,
    /// Not 0.
    pub step_millis: u64,
}

/// The histories from which a request reads its samples. Each series is in one of them.
#[derive(Clone, Debug, Default)]
pub struct Past(pub(super) Vec<Arc<History>>);

impl Past {
    /// The times and values of the sum of `figures` over `keys`, newest first. The times are
    /// multiples of the step. Unknown samples are omitted, and the sum over no keys is always 0.
    pub fn samples(
        &self,
        (keys, figures): (&[Key], &[Figure]),
        now: u64,
        range: Range,
    ) -> Vec<(u64, u64)> {
        // A period is recorded shortly after its end. Until then, the range ends a period earlier.
        let recorded = self.0.iter().map(|it| it.last).max().unwrap_or(0);
        let end = (u64::from(recorded) + 1) * PERIOD_MILLIS - 1;
        let end = end.clamp(now.saturating_sub(PERIOD_MILLIS), now);
        let step = range.step_millis;
        let steps = 0..=(range.age_millis / step).min(SAMPLES_MAX);
        let times = steps.map_while(|it| (end - end % step).checked_sub(it.checked_mul(step)?));
        if keys.is_empty() {
            return times.map(|time| (time, 0)).collect();
        }
        for history in &self.0 {
            let tracks = keys.iter().filter_map(|key| history.tracks.get(&key.0));
            let tracks: Vec<&Track> = tracks.collect();
            if !tracks.is_empty() {
                let sample = |time| Some((time, history.sum(&tracks, figures, period_at(time))?));
                return times.filter_map(sample).collect();
            }
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests;
