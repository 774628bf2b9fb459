//! Tracks why each segment is still needed: live bodies, or records that no durable checkpoint
//! covers.
//!
//! Invariants:
//! - The table has only the segments that exist, so no cost depends on their numbers.
//! - `live_count` is the number of references that machines hold into the segment.
//! - A shard pins a segment until its durable checkpoint covers its last entry and hard state
//!   there. Entries after the checkpoint that have an older term were replaced ([`Cover::covers`])
//!   and pin nothing.
//! - A segment triggers compaction or a checkpoint only after it has been sparse for
//!   [`SETTLING_MILLIS`], because ongoing consumption, purges or dead-lettering may empty it
//!   anyway.
//! - References into deleted segments are counted separately. After a restart, a checkpoint may
//!   refer to segments whose bodies were compacted, or consumed by entries that are not replayed
//!   yet.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::ids::{BodyLocation, Index, Instant, ShardId, Term};
use crate::log::position::Position;
use crate::log::record::HEAD_BYTES;
use crate::log::record_index::RecordIndex;
use crate::log::runs::{Run, Runs};

const SETTLING_MILLIS: u64 = 1000;
/// The write cache holds entries of this many of the newest segments.
const CACHED_SEGMENTS: u32 = 2;
/// This many segments before those show whether messages outlive the write cache. They are too new
/// to be compacted.
const RECENT_SEGMENTS: u32 = 3;

/// The log records that a shard's durable checkpoint makes unnecessary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Cover {
    /// The last entry that the checkpoint includes.
    pub(super) index: Index,
    pub(super) term: Term,
    /// The log's tail when the checkpoint began. The checkpoint includes all earlier hard states.
    pub(super) begun: Position,
}

impl Cover {
    /// Whether the checkpoint includes the entry or its replacement. Terms never decrease along a
    /// log, so a later entry with an older term must have been replaced.
    pub(super) fn covers(&self, index: Index, term: Term) -> bool {
        index <= self.index || term < self.term
    }
}

pub(super) struct Segments {
    /// In the order of their numbers.
    table: VecDeque<Segment>,
    /// The number of the next segment to begin.
    next: u32,
    sealed_count: usize,
    /// Deleted segments that are still referenced.
    ghosts: BTreeMap<u32, Segment>,
    /// The largest number of a missing segment that was referenced.
    named: u32,
    /// A segment may have become dead or sparse since the last check.
    changed: bool,
    /// When the next segment will have been sparse for long enough.
    settles_at: Option<Instant>,
}

/// Which segments are freed by checkpoints and compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Urgency {
    /// Sparse segments, except for this many of the newest ones.
    Low { spared: usize },
    /// Dead bytes take much of the disk, so a segment that is a third dead is freed too.
    Raised { spared: usize },
    /// Space is short. A gain of a quarter is enough, so that purging one of several queues whose
    /// messages are interleaved frees space.
    High,
}

impl Urgency {
    fn spared(self) -> usize {
        match self {
            Self::Low { spared } | Self::Raised { spared } => spared,
            Self::High => 0,
        }
    }
}

pub(super) struct Segment {
    number: u32,
    /// The segment is complete, and is never written again.
    is_sealed: bool,
    /// The offset of the last record's end. It is 0 while the segment is open.
    used: u32,
    live_bytes: u64,
    live_count: u64,
    /// Compaction could not empty the segment, and is not tried again.
    stuck: bool,
    /// `live_bytes` at its last measurement, and the size that its copies had then. The copies are
    /// smaller if queues share bodies.
    measured: Option<(u64, u64)>,
    /// When the segment became sparse.
    sparse_since: Option<Instant>,
    /// The segment has been sparse for [`SETTLING_MILLIS`].
    settled: bool,
    /// The id ranges of the segment's messages, indexed by shard number. Sorting a single list for
    /// a million queues would stall the lane.
    runs: Vec<Runs>,
    shards: Vec<Pin>,
    starts: RecordIndex,
}

#[derive(Clone, Copy)]
struct Pin {
    shard: ShardId,
    /// The largest index and the largest term of the shard's entries in this segment.
    index: Index,
    term: Term,
    /// The position of the shard's last hard state, or the smallest position if it has none.
    state: Position,
}

impl Pin {
    fn is_covered_by(&self, cover: &Cover) -> bool {
        cover.covers(self.index, self.term)
            && (self.state == Position::default() || self.state < cover.begun)
    }
}

impl Segment {
    fn new(number: u32) -> Self {
        Self {
            number,
            is_sealed: false,
            used: 0,
            live_bytes: 0,
            live_count: 0,
            stuck: false,
            measured: None,
            sparse_since: None,
            settled: false,
            runs: Vec::new(),
            shards: Vec::new(),
            starts: RecordIndex::default(),
        }
    }

    fn retain(&mut self, shard: ShardId, key: u64, id: u64, len: u32) {
        self.live_bytes += u64::from(len);
        self.live_count += 1;
        let at = shard.0 as usize;
        if at >= self.runs.len() {
            self.runs.resize_with(at + 1, Runs::default);
        }
        self.runs[at].note(shard, key, id);
    }

    /// Releases one reference to a body in the segment. Returns true if it was the segment's last
    /// reference.
    fn release(&mut self, len: u32) -> bool {
        debug_assert!(self.live_count > 0);
        self.live_bytes = self.live_bytes.saturating_sub(u64::from(len));
        self.live_count = self.live_count.saturating_sub(1);
        if self.live_count == 0 {
            self.live_bytes = 0;
            self.runs = Vec::new();
        }
        self.live_count == 0
    }

    fn is_sparse(&self) -> bool {
        self.live_bytes * 4 < u64::from(self.used)
    }

    /// Updates `settled`. Returns the time at which it will become true, if that is pending.
    fn settle(&mut self, now: Instant) -> Option<Instant> {
        if !self.is_sealed || !self.is_sparse() {
            (self.sparse_since, self.settled) = (None, false);
            return None;
        }
        let since = *self.sparse_since.get_or_insert(now);
        let at = since.plus_millis(SETTLING_MILLIS);
        self.settled = at <= now;
        (!self.settled).then_some(at)
    }

    fn copy_bytes(&self) -> u64 {
        let unshared = self.live_bytes + self.live_count * u64::from(HEAD_BYTES);
        let measured = self.measured.filter(|(live, _)| self.live_bytes <= *live);
        measured.map_or(unshared, |(_, bytes)| bytes.min(unshared))
    }

    /// Whether compacting the segment frees enough space.
    fn is_worth_emptying(&self, urgency: Urgency) -> bool {
        match urgency {
            Urgency::Low { .. } => self.is_sparse() && self.settled,
            Urgency::Raised { .. } => self.copy_bytes() * 3 < u64::from(self.used) * 2,
            Urgency::High => self.copy_bytes() * 4 < u64::from(self.used) * 3,
        }
    }

    fn pin(&mut self, shard: ShardId) -> &mut Pin {
        let at = match self.shards.iter().position(|pin| pin.shard == shard) {
            Some(at) => at,
            None => {
                self.shards.push(Pin {
                    shard,
                    index: Index(0),
                    term: Term(0),
                    state: Position::default(),
                });
                self.shards.len() - 1
            }
        };
        &mut self.shards[at]
    }

    /// The shards with records in this segment that their checkpoints do not cover.
    fn pinned_by(&self, covers: &BTreeMap<ShardId, Cover>) -> impl Iterator<Item = ShardId> {
        let uncovered =
            |pin: &&Pin| !pin.is_covered_by(&covers.get(&pin.shard).copied().unwrap_or_default());
        self.shards.iter().filter(uncovered).map(|pin| pin.shard)
    }

    fn is_pinned(&self, covers: &BTreeMap<ShardId, Cover>) -> bool {
        self.pinned_by(covers).next().is_some()
    }

    fn is_kept_by_bodies(&self, covers: &BTreeMap<ShardId, Cover>) -> bool {
        self.live_count > 0 && !self.stuck && !self.is_pinned(covers)
    }
}

impl Segments {
    /// A series whose next segment is `number`.
    pub(super) fn new(number: u32) -> Self {
        Self {
            table: VecDeque::new(),
            next: number,
            sealed_count: 0,
            ghosts: BTreeMap::new(),
            named: 0,
            changed: false,
            settles_at: None,
        }
    }

    #[inline]
    fn position(&self, number: u32) -> Option<usize> {
        // The newest segments are used most, and their numbers are usually consecutive.
        let age = self.next.wrapping_sub(number) as usize;
        let guess = self.table.len().wrapping_sub(age);
        if self.table.get(guess).is_some_and(|it| it.number == number) {
            return Some(guess);
        }
        self.table
            .binary_search_by_key(&number, |it| it.number)
            .ok()
    }

    #[inline]
    fn get(&self, number: u32) -> Option<&Segment> {
        self.table.get(self.position(number)?)
    }

    #[inline]
    fn existing(&mut self, number: u32) -> Option<&mut Segment> {
        let at = self.position(number)?;
        self.table.get_mut(at)
    }

    /// The segments from this number on.
    fn from(&self, number: u32) -> impl Iterator<Item = &Segment> {
        let at = self.table.partition_point(|it| it.number < number);
        self.table.range(at..)
    }

    /// Begins all segments up to and including this one, which the log's tail has reached.
    pub(super) fn begin_through(&mut self, number: u32) {
        while self.next <= number {
            self.begin(self.next);
        }
    }

    /// Makes `number` the next segment to begin. The skipped numbers never existed.
    pub(super) fn skip_to(&mut self, number: u32) {
        self.next = self.next.max(number);
    }

    /// Adds an open segment. Earlier open segments stay open until [`Segments::seal`].
    pub(super) fn begin(&mut self, number: u32) {
        debug_assert!(self.table.back().is_none_or(|it| it.number < number));
        self.table.push_back(Segment::new(number));
        self.next = number + 1;
    }

    /// Adds a segment that was found at startup, with its used bytes.
    pub(super) fn found(&mut self, number: u32, used: u32) {
        self.begin(number);
        self.seal(number, used);
    }

    /// Marks a segment as complete, after all its records are on disk.
    pub(super) fn seal(&mut self, number: u32, used: u32) {
        if let Some(segment) = self.existing(number) {
            segment.used = used;
            let was_open = !std::mem::replace(&mut segment.is_sealed, true);
            self.sealed_count += usize::from(was_open);
            self.changed = true;
        }
    }

    pub(super) fn note_entry(&mut self, number: u32, shard: ShardId, index: Index, term: Term) {
        if let Some(segment) = self.existing(number) {
            let pin = segment.pin(shard);
            pin.index = pin.index.max(index);
            pin.term = pin.term.max(term);
        }
    }

    /// Adds a record's offset to the segment's index.
    pub(super) fn note_start(&mut self, number: u32, offset: u32) {
        if let Some(segment) = self.existing(number) {
            segment.starts.note(offset);
        }
    }

    /// The known record starts around a range: the last one at or before its start, and the first
    /// one at or after its end.
    pub(super) fn starts_around(&self, place: BodyLocation, len: u32) -> (u32, Option<u32>) {
        let Some(segment) = self.get(place.segment.number()) else {
            return (place.offset, None);
        };
        let from = segment.starts.before(place.offset).min(place.offset);
        let end = place.offset.saturating_add(len);
        (from, segment.starts.after(end))
    }

    pub(super) fn note_state(&mut self, position: Position, shard: ShardId) {
        if let Some(segment) = self.existing(position.number()) {
            segment.pin(shard).state = position;
        }
    }

    pub(super) fn retain(
        &mut self,
        shard: ShardId,
        key: u64,
        id: u64,
        place: BodyLocation,
        len: u32,
    ) {
        let number = place.segment.number();
        if let Some(segment) = self.existing(number) {
            segment.retain(shard, key, id, len);
        } else {
            self.named = self.named.max(number);
            let ghost = self.ghosts.entry(number);
            ghost
                .or_insert_with(|| Segment::new(number))
                .retain(shard, key, id, len);
        }
    }

    pub(super) fn release(&mut self, place: BodyLocation, len: u32) {
        let number = place.segment.number();
        if let Some(segment) = self.existing(number) {
            let was_sparse = segment.is_sparse();
            let dead = segment.release(len);
            if segment.is_sealed && (dead || segment.is_sparse() != was_sparse) {
                self.changed = true;
            }
        } else if let Some(ghost) = self.ghosts.get_mut(&number)
            && ghost.release(len)
        {
            self.ghosts.remove(&number);
        }
    }

    /// The largest number of a missing segment that was referenced, or 0.
    pub(super) fn named(&self) -> u32 {
        self.named
    }

    /// Stops the shard's records from keeping any segment.
    pub(super) fn unpin(&mut self, shard: ShardId) {
        for segment in &mut self.table {
            segment.shards.retain(|pin| pin.shard != shard);
        }
        self.recheck();
    }

    /// Forgets the records that a shard's new checkpoint covers.
    pub(super) fn cover(&mut self, shard: ShardId, cover: &Cover) {
        for segment in self.table.iter_mut().filter(|it| !it.shards.is_empty()) {
            let pins = &mut segment.shards;
            pins.retain(|pin| pin.shard != shard || !pin.is_covered_by(cover));
            if pins.is_empty() {
                pins.shrink_to_fit();
            }
        }
        self.recheck();
    }

    /// Schedules a check for dead segments.
    pub(super) fn recheck(&mut self) {
        self.changed = true;
    }

    /// Whether a segment may have become dead since the last call, or has now been sparse for long
    /// enough.
    pub(super) fn take_changed(&mut self, now: Instant) -> bool {
        let is_due = self.settles_at.is_some_and(|at| at <= now);
        let changed = std::mem::take(&mut self.changed) || is_due;
        if changed {
            let next = self.table.iter_mut().filter_map(|it| it.settle(now));
            self.settles_at = next.min();
        }
        changed
    }

    /// The time at which [`Segments::take_changed`] must be called even without changes.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.settles_at
    }

    /// Removes the sealed segments that are no longer needed (rule 5), unless they are held.
    /// Returns their numbers and used bytes.
    pub(super) fn take_dead(
        &mut self,
        covers: &BTreeMap<ShardId, Cover>,
        is_held: impl Fn(u32) -> bool,
    ) -> Vec<(u32, u32)> {
        let mut dead = Vec::new();
        self.table.retain(|it| {
            let is_dead =
                it.is_sealed && it.live_count == 0 && !it.is_pinned(covers) && !is_held(it.number);
            dead.extend(is_dead.then_some((it.number, it.used)));
            !is_dead
        });
        self.sealed_count -= dead.len();
        dead
    }

    /// Forgets a segment that recovery has removed after a torn write.
    pub(super) fn lost(&mut self, number: u32) {
        if let Some(lost) = self.position(number).and_then(|at| self.table.remove(at)) {
            self.sealed_count -= usize::from(lost.is_sealed);
        }
    }

    /// The numbers of the segments from `first` on.
    pub(super) fn numbers_from(&self, first: u32) -> impl Iterator<Item = u32> {
        self.from(first).map(|it| it.number)
    }

    /// The old segments that checkpoints would help to free: the bytes that each would free, and
    /// the shards that pin it.
    pub(super) fn pinned<'a>(
        &'a self,
        urgency: Urgency,
        covers: &'a BTreeMap<ShardId, Cover>,
    ) -> impl Iterator<Item = (u64, Vec<ShardId>)> {
        self.old(urgency)
            .filter(move |it| it.is_worth_emptying(urgency) && it.is_pinned(covers))
            .map(|it| {
                let gain = u64::from(it.used).saturating_sub(it.copy_bytes());
                (gain, it.pinned_by(covers).collect())
            })
    }

    /// An old segment to compact: only a few live bodies keep it, and their copies fit into
    /// `free_space`.
    pub(super) fn victim(
        &self,
        urgency: Urgency,
        free_space: u64,
        covers: &BTreeMap<ShardId, Cover>,
    ) -> Option<u32> {
        self.old(urgency)
            .filter(|it| it.copy_bytes() <= free_space)
            .filter(|it| it.is_worth_emptying(urgency) && it.is_kept_by_bodies(covers))
            .min_by_key(|it| !it.is_sparse())
            .map(|it| it.number)
    }

    /// The least space that a full disk needs to compact a segment, now or after a checkpoint.
    pub(super) fn smallest_victim_bytes(&self) -> Option<u64> {
        self.old(Urgency::High)
            .filter(|it| it.live_count > 0 && !it.stuck && it.is_worth_emptying(Urgency::High))
            .map(|it| it.copy_bytes())
            .min()
    }

    /// The disk space that copies of a segment's live bodies take.
    pub(super) fn copy_bytes(&self, number: u32) -> u64 {
        self.get(number).map_or(0, Segment::copy_bytes)
    }

    /// A sealed segment whose references have changed since its last measurement.
    pub(super) fn unmeasured(&self) -> Option<u32> {
        // A measurement visits all references, so it is repeated only after a sixteenth of the
        // bytes have been released.
        let is_due = |it: &Segment| {
            it.measured.is_none_or(|(live, _)| {
                !(live - live.min(it.used.into()) / 16..=live).contains(&it.live_bytes)
            })
        };
        let mut sealed = self.old(Urgency::High);
        sealed
            .find(|it| it.live_count > 0 && is_due(it))
            .map(|it| it.number)
    }

    pub(super) fn set_measured(&mut self, number: u32, copy_bytes: u64) {
        if let Some(segment) = self.existing(number) {
            segment.measured = Some((segment.live_bytes, copy_bytes));
        }
    }

    /// Forgets measurements and failed attempts, because more references can be found now.
    pub(super) fn reconsider(&mut self) {
        for segment in &mut self.table {
            (segment.stuck, segment.measured) = (false, None);
        }
        self.recheck();
    }

    /// The first of these segments that is kept only by live bodies, however many it has.
    pub(super) fn victim_among(
        &self,
        numbers: &BTreeSet<u32>,
        covers: &BTreeMap<ShardId, Cover>,
    ) -> Option<u32> {
        let is_kept = |number: &u32| {
            self.sealed(*number)
                .is_some_and(|it| it.is_kept_by_bodies(covers))
        };
        numbers.iter().copied().find(is_kept)
    }

    /// The shards with records in a sealed segment that their checkpoints do not cover.
    pub(super) fn pinned_by(
        &self,
        number: u32,
        covers: &BTreeMap<ShardId, Cover>,
    ) -> impl Iterator<Item = ShardId> {
        self.sealed(number)
            .into_iter()
            .flat_map(|it| it.pinned_by(covers))
    }

    fn sealed(&self, number: u32) -> Option<&Segment> {
        self.get(number).filter(|it| it.is_sealed)
    }

    /// The sealed segments from the oldest on, except for the newest ones that are spared.
    fn old(&self, urgency: Urgency) -> impl Iterator<Item = &Segment> {
        let sealed = self.table.iter().filter(|it| it.is_sealed);
        sealed.take(self.sealed_count.saturating_sub(urgency.spared()))
    }

    /// Excludes a segment from compaction, because copying did not empty it.
    pub(super) fn mark_stuck(&mut self, number: u32) {
        if let Some(segment) = self.existing(number) {
            segment.stuck = true;
        }
    }

    pub(super) fn runs(&self, number: u32) -> Vec<Run> {
        let segment = self.get(number).or_else(|| self.ghosts.get(&number));
        segment
            .map(|segment| segment.runs.iter().flat_map(Runs::merged).collect())
            .unwrap_or_default()
    }

    pub(super) fn exists(&self, number: u32) -> bool {
        self.position(number).is_some()
    }

    pub(super) fn live_count(&self, number: u32) -> u64 {
        let segment = self.get(number).or_else(|| self.ghosts.get(&number));
        segment.map_or(0, |segment| segment.live_count)
    }

    /// The end of a segment's readable bytes, if the series is written up to `written`.
    pub(super) fn readable(&self, number: u32, written: Position) -> u32 {
        let sealed = self.sealed(number);
        let open = if number == written.number() {
            written.offset()
        } else {
            0
        };
        sealed.map_or(open, |segment| segment.used)
    }

    /// The deleted segments that are still referenced.
    pub(super) fn ghosts(&self) -> Vec<u32> {
        self.ghosts.keys().copied().collect()
    }

    /// The oldest segment with a record that no checkpoint covers.
    pub(super) fn first_pinned(&self, covers: &BTreeMap<ShardId, Cover>) -> Option<u32> {
        let pinned = self.table.iter().find(|it| it.is_pinned(covers));
        pinned.map(|it| it.number)
    }

    pub(super) fn sealed_count(&self) -> usize {
        self.sealed_count
    }

    /// The bytes that compaction could free in the sealed segments.
    pub(super) fn dead_bytes(&self) -> u64 {
        let sealed = self.old(Urgency::High);
        sealed
            .map(|it| u64::from(it.used).saturating_sub(it.copy_bytes()))
            .sum()
    }

    /// The bytes of live bodies. A shared body counts once per queue, but a sealed segment never
    /// counts for more than its size.
    pub(super) fn live_bytes(&self) -> u64 {
        let live = |segment: &Segment| match segment.is_sealed {
            true => segment.live_bytes.min(u64::from(segment.used)),
            false => segment.live_bytes,
        };
        self.table.iter().map(live).sum()
    }

    /// Whether new messages are likely to outlive a write cache of this size, so that they will be
    /// read from their files. That is so if they are piling up, or if some of the preceding ones
    /// are still queued. Old backlogs say nothing about new messages, and do not count.
    pub(super) fn has_backlog(&self, cache_bytes: u64) -> bool {
        let mut cached = 0;
        for segment in self.table.iter().rev() {
            let age = self.next - segment.number;
            if age <= CACHED_SEGMENTS {
                cached += segment.live_bytes;
            } else if age > CACHED_SEGMENTS + RECENT_SEGMENTS {
                break;
            } else if segment.live_bytes > 0 {
                return true;
            }
        }
        cached > cache_bytes / 2
    }

    /// The number of segments and their total size. An open segment counts as `open_bytes`.
    pub(super) fn totals(&self, open_bytes: u32) -> (u32, u64) {
        let bytes = |it: &Segment| u64::from(if it.is_sealed { it.used } else { open_bytes });
        (self.table.len() as u32, self.table.iter().map(bytes).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::SegmentId;

    #[test]
    fn backlog_is_a_burst_or_a_recent_message_that_has_left_the_write_cache() {
        const CACHE_BYTES: u64 = 1000;
        let place = BodyLocation {
            segment: SegmentId(1),
            offset: 0,
        };
        let mut segments = Segments::new(1);
        segments.begin(1);
        segments.retain(ShardId(1), 7, 1, place, 500);
        assert!(!segments.has_backlog(CACHE_BYTES));
        segments.retain(ShardId(1), 7, 2, place, 1);
        assert!(segments.has_backlog(CACHE_BYTES));
        segments.release(place, 500);
        let found = [2, 3, 4, 5, 6].map(|number| {
            segments.begin(number);
            segments.has_backlog(CACHE_BYTES)
        });
        assert_eq!(found, [false, true, true, true, false]);
    }

    #[test]
    fn sparse_segment_is_compacted_only_after_a_delay_unless_space_is_short() {
        const MESSAGES: u32 = 10;
        let place = |id| BodyLocation {
            segment: SegmentId(1),
            offset: id * 100,
        };
        let mut segments = Segments::new(1);
        segments.begin(1);
        for id in 0..MESSAGES {
            segments.retain(ShardId(1), 1, u64::from(id), place(id), 100);
        }
        segments.seal(1, MESSAGES * 100);
        for id in 0..MESSAGES - 2 {
            segments.release(place(id), 100);
        }
        let covers = BTreeMap::new();
        assert!(segments.take_changed(Instant(0)) && !segments.take_changed(Instant(0)));
        assert_eq!(
            segments.victim(Urgency::High, 1000, &covers),
            Some(1),
            "space is short"
        );
        assert_eq!(
            segments.victim(Urgency::High, 200, &covers),
            None,
            "the copies do not fit"
        );
        segments.begin(2);
        segments.seal(2, 0);
        assert!(segments.take_changed(Instant(0)));
        assert_eq!(
            segments.victim(Urgency::Low { spared: 1 }, 1000, &covers),
            None
        );
        let settled = segments.deadline().expect("it is sparse");
        assert!(segments.take_changed(settled));
        assert_eq!(
            segments.victim(Urgency::Low { spared: 1 }, 1000, &covers),
            Some(1)
        );
        assert_eq!(segments.deadline(), None);
    }

    #[test]
    fn segments_that_may_still_receive_copies_are_not_deleted() {
        let mut segments = Segments::new(1);
        for number in 1..=3 {
            segments.begin(number);
            segments.seal(number, 100);
        }
        let covers = BTreeMap::new();
        assert_eq!(segments.take_dead(&covers, |it| it >= 2), [(1, 100)]);
        assert_eq!(segments.take_dead(&covers, |_| false), [(2, 100), (3, 100)]);
    }

    #[test]
    fn table_has_no_entries_for_the_numbers_between_its_segments() {
        let mut segments = Segments::new(1);
        for number in [1, 2, 900_000_000] {
            segments.found(number, 100);
        }
        let place = BodyLocation {
            segment: SegmentId(1),
            offset: 0,
        };
        segments.retain(ShardId(1), 7, 1, place, 10);
        segments.begin_through(900_000_002);
        assert_eq!(segments.take_dead(&BTreeMap::new(), |_| false).len(), 2);
        let numbers = Vec::from_iter(segments.numbers_from(0));
        assert_eq!(numbers, [1, 900_000_001, 900_000_002]);
        assert_eq!((segments.live_count(1), segments.sealed_count()), (1, 1));
        assert!(!segments.exists(2));
    }
}
