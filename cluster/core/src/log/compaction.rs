//! Log compaction: copies the live bodies of mostly dead segments to a separate series, so that the
//! segments can be deleted. Also locates the copies after a restart. `segments.rs` decides which
//! segments are sparse enough to compact.
//!
//! Invariants:
//! - A machine learns of a copy only when the copy is on disk.
//! - One segment is compacted at a time, with bounded reads and writes per step.
//! - A compacted segment is not deleted while it may receive copies that are not referenced yet.
//! - A copy's record names its shard, queue and message, so a reference to a deleted segment can be
//!   resolved.
//! - A body that several queues share is copied once per file. The other queues get an *alias*, a
//!   record with the location and length of that copy. Segments count such a body once per queue,
//!   so they are measured exactly when space is short.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use crate::ids::{BodyLocation, SegmentId, ShardId};
use crate::log::check::check;
use crate::log::damage::CorruptBody;
use crate::log::disk::{FileName, RecoveryDisk};
use crate::log::read_cache::Extents;
use crate::log::record::{At, HEAD_BYTES, Head, Kind, Record, SEGMENT_HEAD_BYTES};
use crate::log::runs::Run;
use crate::log::segments::{Segments, Urgency};
use crate::log::{Event, Job, Log, Position, Relocation};
use crate::machine::LiveRef;

/// The approximate number of references that one step looks up, copies or relocates. A limit in
/// bytes is not enough, because small messages have a hundred times more references per byte.
const REFS_PER_STEP: usize = 2048;
/// The maximum number of references in memory. Further ones are looked up after these are copied.
const REFS_MAX: usize = 16_384;
/// The maximum number of queues that one step queries.
const RUNS_PER_STEP: usize = 512;
/// The approximate number of bytes that one step copies.
const BYTES_PER_STEP: u64 = 1 << 20;
/// The maximum bytes of copies that wait for the disk.
const WAITING_BYTES_LIMIT: u64 = 4 << 20;
/// The `entry_kind` that marks a record as an alias.
const ALIAS: u8 = 1;
/// The size of an alias's record.
const ALIAS_BYTES: u64 = HEAD_BYTES as u64 + 16;
const READ_BYTES: u32 = 1 << 20;
/// The shard and key under which compaction reads bodies. No other reader uses them, because shard
/// 0 has no bodies.
pub(super) const COPIER: (ShardId, u64) = (ShardId::DEFINITIONS, 0);

pub(super) struct Copies {
    victim: Option<Victim>,
    /// Copies in memory that their machines do not reference yet.
    fresh: Vec<BodyLocation>,
    /// Segments or entries may have become sparse since the last check.
    pub(super) needs_check: bool,
}

impl Copies {
    pub(super) fn new() -> Self {
        Self {
            victim: None,
            fresh: Vec::new(),
            needs_check: true,
        }
    }

    /// The disk space that the segment being emptied needs for its copies.
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.victim.as_ref().map_or(0, |victim| victim.bytes)
    }

    /// Continues after a read, whose bodies are now in memory or known to be corrupt.
    pub(super) fn resume(&mut self) {
        if let Some(victim) = &mut self.victim {
            victim.reading = false;
        }
    }

    /// Drops the pending copies from a segment that was deleted during a read, because none of its
    /// bodies is live.
    pub(super) fn abandon_read(&mut self, segment: SegmentId) {
        let victim = self.victim.as_mut();
        if let Some(victim) = victim.filter(|it| it.segment == segment) {
            victim.refs.clear();
        }
    }
}

/// The segment that is being compacted or measured.
struct Victim {
    segment: SegmentId,
    /// The open segment of compacted bodies when this compaction began.
    first_copy: u32,
    /// The total size of the segment's copies.
    bytes: u64,
    /// The size that the copies would have so far. It is set only if the segment is measured and
    /// not compacted.
    measured: Option<u64>,
    /// The copy of each body so far, by the body's offset and length.
    copied: BTreeMap<(u32, u32), BodyLocation>,
    /// The id ranges of the queues that have yet to be queried. They are taken from the end.
    runs: Vec<Run>,
    /// The bodies to copy. They are sorted by offset once the queries are done.
    refs: VecDeque<Copy>,
    is_queried: bool,
    reading: bool,
    /// The copies that were appended, each with the position of its end.
    appended: VecDeque<(Position, Relocation)>,
}

#[derive(Clone, Copy)]
struct Copy {
    shard: ShardId,
    key: u64,
    id: u64,
    place: BodyLocation,
    len: u32,
}

impl Copy {
    fn damaged(&self) -> CorruptBody {
        CorruptBody {
            shard: self.shard,
            key: self.key,
            id: self.id,
            place: self.place,
            len: self.len,
        }
    }
}

impl Victim {
    fn new(segment: SegmentId, series: &Segments, first_copy: u32) -> Self {
        Self {
            segment,
            first_copy,
            bytes: series.copy_bytes(segment.number()),
            runs: series.runs(segment.number()),
            refs: VecDeque::new(),
            measured: None,
            copied: BTreeMap::new(),
            is_queried: false,
            reading: false,
            appended: VecDeque::new(),
        }
    }

    /// Queries some more queues for their live bodies in the segment.
    fn query(
        &mut self,
        live: &mut impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
    ) {
        let before = self.refs.len();
        let mut found = Vec::new();
        for _ in 0..RUNS_PER_STEP {
            let is_full = self.refs.len() >= REFS_MAX;
            let Some(run) = self.runs.pop_if(|_| !is_full) else {
                self.refs.make_contiguous().sort_by_key(|copy| copy.place);
                self.is_queried = true;
                return;
            };
            let last = run.max.min(run.min + REFS_PER_STEP as u64);
            if last < run.max {
                let min = last + 1;
                self.runs.push(Run { min, ..run });
            }
            live(run.shard, run.key, run.min..=last, &mut found);
            let here = found
                .drain(..)
                .filter(|live| live.place.segment == self.segment);
            self.refs.extend(here.map(|live| Copy {
                shard: run.shard,
                key: run.key,
                id: live.id,
                place: live.place,
                len: live.len,
            }));
            if self.refs.len() - before > REFS_PER_STEP {
                return;
            }
        }
    }

    /// Whether a step can make progress without waiting for the disk. Copies up to `durable` are on
    /// disk, and `has_capacity` allows more to be appended.
    fn can_progress(&self, durable: Position, has_capacity: bool) -> bool {
        let written = |(end, _): &(Position, _)| *end <= durable;
        let copies = has_capacity && !self.reading && !self.refs.is_empty();
        !self.is_queried || copies || self.is_idle() || self.appended.front().is_some_and(written)
    }

    /// Whether all bodies found so far have been copied.
    fn is_idle(&self) -> bool {
        self.is_queried && self.refs.is_empty() && self.appended.is_empty() && !self.reading
    }

    /// Requests the next bodies from the disk.
    fn read(&mut self, extents: &mut Extents) {
        let mut refs = self.refs.iter().map(|copy| (copy.place, copy.len));
        if let Some((place, len)) = refs.next() {
            let (shard, key) = COPIER;
            extents.want(shard, key, place, len);
            extents.want_next(shard, key, &mut refs);
            self.reading = true;
        }
    }
}

impl Log {
    /// Whether [`Log::copy_live_bodies`] has work to do.
    #[must_use]
    pub fn wants_copying(&self) -> bool {
        let for_disk = match &self.copies.victim {
            Some(victim) => victim.can_progress(self.compacted.synced(), self.takes_copies()),
            None => self.copies.needs_check,
        };
        for_disk || self.store.memory.wants_packing()
    }

    /// Does one bounded step of compaction, for sparse segments and for sparse entries in memory.
    /// `live` calls [`crate::machine::Machine::live`]. Each finished copy is reported as an
    /// [`Event::Relocate`].
    pub fn copy_live_bodies(
        &mut self,
        mut live: impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
    ) {
        self.copy_memory(&mut live);
        self.report_copies();
        if let Some(victim) = &mut self.copies.victim
            && victim.is_idle()
        {
            if !victim.runs.is_empty() {
                victim.is_queried = false;
            } else if self.events.is_empty() {
                self.finish_victim();
            }
        }
        if self.copies.victim.is_none() {
            self.copies.needs_check = false;
            self.copies.victim = self.choose_victim().or_else(|| self.choose_to_measure());
        }
        if let Some(victim) = &mut self.copies.victim
            && !victim.is_queried
        {
            victim.query(&mut live);
        }
    }

    /// Lets compaction try all segments again after an install. It could not find the new state's
    /// references before.
    pub fn reconsider_copies(&mut self) {
        self.store.compacted.reconsider();
    }

    /// Whether a segment is being measured, which takes steps but no disk operations.
    #[must_use]
    pub fn is_measuring(&self) -> bool {
        self.copies
            .victim
            .as_ref()
            .is_some_and(|it| it.measured.is_some())
    }

    fn choose_to_measure(&mut self) -> Option<Victim> {
        if !self.is_short_of_space() {
            return None;
        }
        let segment = self.store.segments.unmeasured().map(SegmentId);
        let segment =
            segment.or_else(|| self.store.compacted.unmeasured().map(SegmentId::compacted))?;
        Some(Victim {
            bytes: 0,
            measured: Some(0),
            ..Victim::new(segment, self.store.series(segment), u32::MAX)
        })
    }

    /// Appends an alias, if the body has a copy in the file that is being written.
    fn append_alias(&mut self, victim: &Victim, copy: Copy) -> Option<BodyLocation> {
        let to = *victim.copied.get(&(copy.place.offset, copy.len))?;
        let at = self.append_alias_of((copy.shard, copy.key, copy.id), to, copy.len);
        // The alias is used only if it is in the same file as the copy. The reference points to the
        // copy, so it would not keep another file from being deleted.
        (at.segment == to.segment).then_some(to)
    }

    /// Records that a message shares the body at `to`. Returns the location of that record.
    pub(super) fn append_alias_of(
        &mut self,
        message: (ShardId, u64, u64),
        to: BodyLocation,
        len: u32,
    ) -> BodyLocation {
        let payload = [to.segment.0, to.offset, len].map(u32::to_le_bytes);
        self.append_compacted(ALIAS, message, &payload.concat().into())
    }

    fn choose_victim(&mut self) -> Option<Victim> {
        if self.full {
            return None;
        }
        let (urgency, free_space) = (self.urgency(), self.space_for_copies());
        let tail = self.compacted.tail().number();
        let main = &self.store.segments;
        let covers = &self.checkpoints.covers;
        let erased = || main.victim_among(&self.erasure.segments, covers);
        if let Some(number) = main.victim(urgency, free_space, covers).or_else(erased) {
            // The copies take free space, which the next compaction needs again.
            if self.is_short_of_space() {
                self.not_recyclable.insert(number);
            }
            return Some(Victim::new(SegmentId(number), main, tail));
        }
        let compacted = &self.store.compacted;
        // Copies expire in about the order of their writing, so they are copied again early only
        // if this series wastes much space itself.
        let urgency = match urgency {
            Urgency::High => urgency,
            Urgency::Raised { .. } if self.wastes_space(compacted.dead_bytes()) => {
                Urgency::Raised { spared: 1 }
            }
            _ => Urgency::Low { spared: 1 },
        };
        let number = compacted.victim(urgency, free_space, &BTreeMap::new())?;
        let id = SegmentId::compacted(number);
        Some(Victim::new(id, compacted, tail))
    }

    /// Ends the compaction or measurement of a segment. A segment that still has references after
    /// its compaction is not tried again.
    fn finish_victim(&mut self) {
        if let Some(victim) = self.copies.victim.take() {
            self.store.compacted.recheck();
            let number = victim.segment.number();
            let series = self.store.series(victim.segment);
            if let Some(bytes) = victim.measured {
                series.set_measured(number, bytes);
                self.needs_check = true;
            } else if series.live_count(number) > 0 {
                series.mark_stuck(number);
            }
        }
        self.copies.needs_check = true;
    }

    /// Whether more copies may be queued for the disk.
    fn takes_copies(&self) -> bool {
        self.compacted.pending_bytes() < WAITING_BYTES_LIMIT
    }

    fn copy_memory(
        &mut self,
        live: &mut impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
    ) {
        if let Some((block, moved)) = self.store.memory.pack(live) {
            self.copies.fresh.push(block);
            self.events.extend(moved.into_iter().map(Event::Relocate));
        }
    }

    /// Lets compaction look at `bytes` of the entries in memory, and move their bodies together.
    pub fn defragment_memory(&mut self, bytes: u64) {
        self.store.memory.defragment(bytes);
    }

    /// Appends more copies, and requests the bodies that must be read first.
    pub(super) fn submit_copies(&mut self) {
        if self.events.is_empty() {
            for place in std::mem::take(&mut self.copies.fresh) {
                self.store.memory.applied(place);
            }
        }
        let Some(mut victim) = self.copies.victim.take() else {
            return;
        };
        if victim.is_queried {
            self.append_copies(&mut victim);
        }
        self.copies.victim = Some(victim);
    }

    fn append_copies(&mut self, victim: &mut Victim) {
        let series = self.store.series(victim.segment);
        if series.live_count(victim.segment.number()) == 0 {
            victim.refs.clear();
        }
        if let Some(measured) = &mut victim.measured {
            for Copy { place, len, .. } in victim.refs.drain(..) {
                let is_first = victim.copied.insert((place.offset, len), place).is_none();
                *measured += ALIAS_BYTES + if is_first { u64::from(len) } else { 0 };
            }
        }
        let mut copied = 0;
        let enough = victim.appended.len() + REFS_PER_STEP;
        while copied < BYTES_PER_STEP
            && victim.appended.len() < enough
            && self.takes_copies()
            && !victim.reading
            && let Some(copy) = victim.refs.front().copied()
        {
            let found = self.store.get(copy.place, copy.len);
            let extents = &mut self.store.extents;
            let Some(bytes) = found else {
                if !extents.damage.has(copy.place, copy.len) {
                    victim.read(extents);
                    return;
                }
                // A copy would give the corrupt body a valid checksum, so it stays until it is
                // repaired.
                extents.damage.noticed(copy.damaged());
                victim.refs.pop_front();
                continue;
            };
            copied += u64::from(copy.len) + u64::from(HEAD_BYTES);
            victim.refs.pop_front();
            let alias = self.append_alias(victim, copy);
            let to = alias.unwrap_or_else(|| self.adopt(copy.shard, copy.key, copy.id, &bytes));
            victim.copied.insert((copy.place.offset, copy.len), to);
            let relocation = Relocation {
                shard: copy.shard,
                key: copy.key,
                id: copy.id,
                from: copy.place,
                to,
            };
            let end = self.compacted.tail();
            victim.appended.push_back((end, relocation));
        }
    }

    /// Seals the segments of compacted bodies that are completely written.
    pub(super) fn compacted_written(&mut self) {
        while let Some((number, end)) = self.compacted.take_sealed() {
            self.store.compacted.seal(number, end);
        }
    }

    /// The first segment that may hold copies without references yet. It and later ones must not be
    /// deleted.
    pub(super) fn first_fresh_copy(&self) -> u32 {
        let victim = self.copies.victim.as_ref();
        victim.map_or(u32::MAX, |victim| victim.first_copy)
    }

    /// Reports the next copies that are on disk, so that their machines can refer to them.
    fn report_copies(&mut self) {
        let durable = self.compacted.synced();
        let Some(victim) = &mut self.copies.victim else {
            return;
        };
        for _ in 0..REFS_PER_STEP {
            let written = |(end, _): &mut (Position, _)| *end <= durable;
            let Some((_, copied)) = victim.appended.pop_front_if(written) else {
                return;
            };
            self.events.push_back(Event::Relocate(copied));
        }
    }

    /// Stops the compaction because the disk is full. Copies that are already written stay where
    /// they are.
    pub(super) fn abandon_copies(&mut self) {
        self.copies.victim = None;
        let last = self.compacted.tail().number();
        let left = self.compacted.abandon();
        self.store.compacted.seal(left.number(), left.offset());
        for number in left.number() + 1..=last {
            self.store.compacted.seal(number, SEGMENT_HEAD_BYTES);
        }
        self.retry_repairs();
    }

    /// Whether the open segment of copies is idle and mostly dead. It can be deleted only after it
    /// is sealed, and it may hold the space that a checkpoint needs to free whole segments.
    pub(super) fn has_dead_copies(&self) -> bool {
        let tail = self.compacted.tail();
        let writes =
            |(job, _): &(Job, _)| matches!(job, Job::Compacted | Job::CompactedFile { .. });
        let live = self.store.compacted.copy_bytes(tail.number());
        let is_sparse = 2 * live + u64::from(self.options.segment_bytes / 8) < tail.offset().into();
        tail.offset() > SEGMENT_HEAD_BYTES
            && (live == 0 || is_sparse)
            && self.copies.victim.is_none()
            && self.compacted.pending_bytes() == 0
            && !self.jobs.values().any(writes)
    }
}

/// Finds the copies of all referenced bodies whose segments are deleted. A body without a copy is
/// relocated to [`SegmentId::NOWHERE`]. The newest copies are read first, and none of a shard is
/// sought before the segment that `oldest` returns.
pub(super) fn find(
    log: &Log,
    disk: &mut dyn RecoveryDisk,
    oldest: impl Fn(ShardId) -> u32,
    mut live: impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
) -> Vec<Relocation> {
    let mut missing = BTreeMap::new();
    let mut found = Vec::new();
    let main = &log.store.segments;
    let compacted = &log.store.compacted;
    let mut query = |series: &Segments, number: u32, id: SegmentId| {
        for run in series.runs(number) {
            live(run.shard, run.key, run.min..=run.max, &mut found);
            for live in found.drain(..).filter(|live| live.place.segment == id) {
                missing.insert((run.shard, run.key, live.id), (live.place, live.len, None));
            }
        }
    };
    for number in main.ghosts() {
        query(main, number, SegmentId(number));
    }
    for number in compacted.ghosts() {
        query(compacted, number, SegmentId::compacted(number));
    }
    let mut sought = BTreeMap::<ShardId, usize>::new();
    for (shard, ..) in missing.keys() {
        *sought.entry(*shard).or_default() += 1;
    }
    for number in Vec::from_iter(compacted.numbers_from(0)).into_iter().rev() {
        sought.retain(|shard, count| *count > 0 && oldest(*shard) <= number);
        if sought.is_empty() {
            break;
        }
        scan(log, number, disk, |head, to, len| {
            let owner = (head.shard, head.term, head.index);
            if let Some((_, wanted, copy)) = missing.get_mut(&owner)
                && *wanted == len
                && copy.is_none_or(|it: BodyLocation| it.segment == to.segment)
                && copy.replace(to).is_none()
            {
                sought.entry(head.shard).and_modify(|count| *count -= 1);
            }
        });
    }
    let relocation =
        |((shard, key, id), (from, _, copy)): (_, (BodyLocation, u32, Option<BodyLocation>))| {
            let nowhere = BodyLocation {
                segment: SegmentId::NOWHERE,
                offset: 0,
            };
            Relocation {
                shard,
                key,
                id,
                from,
                to: copy.unwrap_or(nowhere),
            }
        };
    missing.into_iter().map(relocation).collect()
}

/// The location and length of the body that a record names, if it is an alias.
pub(super) fn alias_target(record: &Record<'_>) -> Option<(BodyLocation, u32)> {
    let is_alias = (record.head.kind, record.head.entry_kind) == (Kind::CompactedBody, ALIAS);
    let [segment, offset, len] = *record.payload.as_chunks().0 else {
        return None;
    };
    let place = BodyLocation {
        segment: SegmentId(u32::from_le_bytes(segment)),
        offset: u32::from_le_bytes(offset),
    };
    is_alias.then_some((place, u32::from_le_bytes(len)))
}

/// Calls `take` with every valid record of a segment of compacted bodies.
fn scan(
    log: &Log,
    number: u32,
    disk: &mut dyn RecoveryDisk,
    mut take: impl FnMut(&Head, BodyLocation, u32),
) {
    let segment = SegmentId::compacted(number);
    let end = log.store.compacted.readable(number, Position::default());
    let mut at = At {
        log: log.options.log,
        segment,
        offset: SEGMENT_HEAD_BYTES,
    };
    let mut want = READ_BYTES;
    while at.offset < end {
        let len = want.min(end - at.offset);
        let file = FileName::Segment(segment);
        let read = disk.read(file, u64::from(at.offset), len as usize);
        let Some(chunk) = read.ok().filter(|chunk| chunk.len() == len as usize) else {
            // The rest of the file may still be readable.
            at.offset = at.offset.saturating_add(len.next_multiple_of(8));
            continue;
        };
        let checked = check(at, &chunk, end, |offset, record| {
            let offset = offset + HEAD_BYTES;
            if let Some((place, len)) = alias_target(record) {
                if place.segment == segment {
                    take(&record.head, place, len);
                }
            } else if (record.head.kind, record.head.entry_kind) == (Kind::CompactedBody, 0) {
                let place = BodyLocation { segment, offset };
                take(&record.head, place, record.payload.len() as u32);
            }
        });
        at.offset = checked.next;
        want = READ_BYTES.max(checked.needs);
    }
}
