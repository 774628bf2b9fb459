//! Log compaction: copies the live bodies of mostly dead segments to a separate series, so that the
//! segments can be deleted. Also locates the copies after a restart.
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

use bytes::Bytes;

use crate::ids::{BodyLocation, SegmentId, ShardId};
use crate::log::check::check;
use crate::log::damage::Damaged;
use crate::log::disk::{FileName, RecoveryDisk};
use crate::log::read_cache::Extents;
use crate::log::record::{At, HEAD_BYTES, Head, Kind, SEGMENT_HEAD_BYTES};
use crate::log::runs::Run;
use crate::log::segments::Segments;
use crate::log::{Event, Job, Log, Position, Relocation};
use crate::machine::LiveRef;

/// References looked up in one turn, about; bodies copied in one, and copies taken over. Small
/// messages have a hundred times more of them to a byte than usual ones.
const REFS_A_TURN: usize = 2048;
/// References that are kept at a time: what else is live is looked up when they are copied.
const REFS_MAX: usize = 16_384;
/// Queues asked in one turn.
const RUNS_A_TURN: usize = 512;
/// Bytes copied in one turn, about.
const BYTES_A_TURN: u64 = 1 << 20;
/// Copies that wait for the disk, in bytes.
const WAITING_BYTES_LIMIT: u64 = 4 << 20;
/// The `entry_kind` of an alias, and the size of its record.
const ALIAS: u8 = 1;
const ALIAS_BYTES: u64 = HEAD_BYTES as u64 + 16;
const READ_BYTES: u32 = 1 << 20;
/// Who reads, where bodies are wanted to be copied: the definitions have none of their own.
pub(super) const COPIER: (ShardId, u64) = (ShardId::DEFINITIONS, 0);

pub(super) struct Copies {
    victim: Option<Victim>,
    /// Copies in memory that their machines have not taken over yet.
    fresh: Vec<BodyLocation>,
    /// Segments or entries may have become sparse since the last look.
    pub(super) look: bool,
    /// See [`Log::allow_aliases`].
    uses_aliases: bool,
}

impl Copies {
    pub(super) fn new() -> Self {
        Self {
            victim: None,
            fresh: Vec::new(),
            look: true,
            uses_aliases: false,
        }
    }

    /// The disk space that the segment being emptied needs for its copies.
    pub(super) fn reserved_bytes(&self) -> u64 {
        self.victim.as_ref().map_or(0, |victim| victim.bytes)
    }

    /// What was wanted is in memory, or damaged.
    pub(super) fn resume(&mut self) {
        if let Some(victim) = &mut self.victim {
            victim.reading = false;
        }
    }

    /// The segment went while it was being read: nothing of it is live any more.
    pub(super) fn give_up_read(&mut self, segment: SegmentId) {
        let victim = self.victim.as_mut();
        if let Some(victim) = victim.filter(|it| it.segment == segment) {
            victim.refs.clear();
        }
    }
}

struct Victim {
    segment: SegmentId,
    /// The segment of copies that was written to when this began.
    first_copy: u32,
    /// The size of all its copies.
    bytes: u64,
    /// Set if the segment is only measured: the size of the copies so far.
    measured: Option<u64>,
    /// The copy of each body so far, by the body's offset and length.
    copied: BTreeMap<(u32, u32), BodyLocation>,
    /// Queues still to be asked, the last first.
    runs: Vec<Run>,
    /// What is to be copied; by offset once all were asked.
    refs: VecDeque<Copy>,
    asked: bool,
    reading: bool,
    /// Appended, by the position behind the copy.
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
    fn damaged(&self) -> Damaged {
        Damaged {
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
            asked: false,
            reading: false,
            appended: VecDeque::new(),
        }
    }

    /// Asks some more queues what of the segment is live.
    fn ask(&mut self, live: &mut impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>)) {
        let before = self.refs.len();
        let mut found = Vec::new();
        for _ in 0..RUNS_A_TURN {
            let is_full = self.refs.len() >= REFS_MAX;
            let Some(run) = self.runs.pop_if(|_| !is_full) else {
                self.refs.make_contiguous().sort_by_key(|copy| copy.place);
                self.asked = true;
                return;
            };
            let last = run.max.min(run.min + REFS_A_TURN as u64);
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
            if self.refs.len() - before > REFS_A_TURN {
                return;
            }
        }
    }

    /// Whether a turn takes it further without an answer of the disk. `durable`: how far copies are
    /// on disk; `has_room`: they may take more.
    fn can_go_on(&self, durable: Position, has_room: bool) -> bool {
        let written = |(behind, _): &(Position, _)| *behind <= durable;
        let copies = has_room && !self.reading && !self.refs.is_empty();
        !self.asked || copies || self.is_idle() || self.appended.front().is_some_and(written)
    }

    /// What was found is copied.
    fn is_idle(&self) -> bool {
        self.asked && self.refs.is_empty() && self.appended.is_empty() && !self.reading
    }

    /// Has the next ones read.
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
    /// Whether [`Log::copy_live_bodies`] has something to do.
    #[must_use]
    pub fn wants_copying(&self) -> bool {
        match &self.copies.victim {
            Some(victim) => victim.can_go_on(self.compacted.durable(), self.takes_copies()),
            None => self.copies.look || self.store.memory.has_sparse(),
        }
    }

    /// Goes on with copying live bodies out of segments (and entries in memory) that are mostly
    /// dead. One bounded turn; `live` is the machines' [`crate::machine::Machine::live`]. What
    /// was copied comes as [`Event::Relocate`].
    pub fn copy_live_bodies(
        &mut self,
        mut live: impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
    ) {
        self.copy_memory(&mut live);
        self.tell_copied();
        if let Some(victim) = &mut self.copies.victim
            && victim.is_idle()
        {
            if !victim.runs.is_empty() {
                victim.asked = false;
            } else if self.events.is_empty() {
                self.leave_victim();
            }
        }
        if self.copies.victim.is_none() {
            self.copies.look = false;
            self.copies.victim = self.choose_victim().or_else(|| self.choose_to_measure());
        }
        if let Some(victim) = &mut self.copies.victim
            && !victim.asked
        {
            victim.ask(&mut live);
        }
    }

    /// Aliases are written only once the node cannot return to a version that does not know them.
    pub fn allow_aliases(&mut self, is_allowed: bool) {
        self.copies.uses_aliases = is_allowed;
    }

    /// An install has ended. Compaction could not find its references before.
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
        if !self.copies.uses_aliases || !self.is_short_of_space() {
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
        let payload = [to.segment.0, to.offset, copy.len]
            .map(u32::to_le_bytes)
            .concat();
        let at = self.append_compacted(ALIAS, (copy.shard, copy.key, copy.id), &payload.into());
        // In another file, no reference would keep the alias.
        (at.segment == to.segment).then_some(to)
    }

    fn choose_victim(&self) -> Option<Victim> {
        if self.full {
            return None;
        }
        let (spared, room) = (self.segments_spared(), self.room_for_copies());
        let tail = self.compacted.tail().number();
        let main = &self.store.segments;
        let covers = &self.checkpoints.covers;
        let erased = || main.victim_among(&self.erasure.segments, covers);
        if let Some(number) = main.victim(spared, room, covers).or_else(erased) {
            return Some(Victim::new(SegmentId(number), main, tail));
        }
        let compacted = &self.store.compacted;
        let number = compacted.victim(spared.min(1), room, &BTreeMap::new())?;
        let id = SegmentId::compacted(number);
        Some(Victim::new(id, compacted, tail))
    }

    /// Everything found in the victim was copied; when something still refers to it, it is left
    /// alone.
    fn leave_victim(&mut self) {
        if let Some(victim) = self.copies.victim.take() {
            self.store.compacted.look_again();
            let number = victim.segment.number();
            let series = self.store.series(victim.segment);
            if let Some(bytes) = victim.measured {
                series.set_measured(number, bytes);
                self.looking = true;
            } else if series.live_count(number) > 0 {
                series.give_up(number);
            }
        }
        self.copies.look = true;
    }

    /// Whether copies may wait for the disk beside those that do.
    fn takes_copies(&self) -> bool {
        self.compacted.pending_bytes() < WAITING_BYTES_LIMIT
    }

    fn copy_memory(
        &mut self,
        live: &mut impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
    ) {
        let (mut found, mut copied) = (Vec::new(), 0);
        let before = self.copies.fresh.len();
        while copied < BYTES_A_TURN
            && self.copies.fresh.len() - before < REFS_A_TURN
            && let Some((segment, runs)) = self.store.memory.next_sparse()
        {
            for run in runs {
                live(run.shard, run.key, run.min..=run.max, &mut found);
                for live in found.drain(..).filter(|live| live.place.segment == segment) {
                    let Some(bytes) = self.store.memory.get(live.place, live.len) else {
                        continue;
                    };
                    copied += u64::from(live.len);
                    let to = self.store.memory.insert(Bytes::copy_from_slice(&bytes));
                    self.copies.fresh.push(to);
                    self.events.push_back(Event::Relocate(Relocation {
                        shard: run.shard,
                        key: run.key,
                        id: live.id,
                        from: live.place,
                        to,
                    }));
                }
            }
        }
    }

    /// Copies some more, and asks for what has to be read.
    pub(super) fn submit_copies(&mut self) {
        if self.events.is_empty() {
            for place in std::mem::take(&mut self.copies.fresh) {
                self.store.memory.applied(place);
            }
        }
        let Some(mut victim) = self.copies.victim.take() else {
            return;
        };
        if victim.asked {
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
        let enough = victim.appended.len() + REFS_A_TURN;
        while copied < BYTES_A_TURN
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
                // A copy would be taken for what was written: it stays until another node helps.
                extents.damage.noticed(copy.damaged());
                victim.refs.pop_front();
                continue;
            };
            copied += u64::from(copy.len) + u64::from(HEAD_BYTES);
            victim.refs.pop_front();
            let alias = self.append_alias(victim, copy);
            let to = alias.unwrap_or_else(|| self.adopt(copy.shard, copy.key, copy.id, &bytes));
            if self.copies.uses_aliases {
                victim.copied.insert((copy.place.offset, copy.len), to);
            }
            let relocation = Relocation {
                shard: copy.shard,
                key: copy.key,
                id: copy.id,
                from: copy.place,
                to,
            };
            let behind = self.compacted.tail();
            victim.appended.push_back((behind, relocation));
        }
    }

    /// Copies were synced.
    pub(super) fn compacted_written(&mut self) {
        while let Some((number, end)) = self.compacted.take_sealed() {
            self.store.compacted.seal(number, end);
        }
    }

    /// Copies of this segment on may have nobody yet who refers to them, and are no dead ones.
    pub(super) fn first_fresh_copy(&self) -> u32 {
        let victim = self.copies.victim.as_ref();
        victim.map_or(u32::MAX, |victim| victim.first_copy)
    }

    /// The next copies that are on disk: their machines may take them over.
    fn tell_copied(&mut self) {
        let durable = self.compacted.durable();
        let Some(victim) = &mut self.copies.victim else {
            return;
        };
        for _ in 0..REFS_A_TURN {
            let written = |(behind, _): &mut (Position, _)| *behind <= durable;
            let Some((_, copied)) = victim.appended.pop_front_if(written) else {
                return;
            };
            self.events.push_back(Event::Relocate(copied));
        }
    }

    /// The disk is full: what is copied so far is left where it is, the rest waits.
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

    /// Whether the open segment of copies is at rest and has mostly dead ones. It goes only once it
    /// is sealed, and may hold the room that a checkpoint needs to free whole segments.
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

/// Where the copies lie of everything that is referred to in segments that are gone; what has none
/// lies nowhere.
pub(super) fn find(
    log: &Log,
    disk: &mut dyn RecoveryDisk,
    mut live: impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
) -> Vec<Relocation> {
    let mut missing = BTreeMap::new();
    let mut found = Vec::new();
    let main = &log.store.segments;
    let compacted = &log.store.compacted;
    let mut ask = |series: &Segments, number: u32, id: SegmentId| {
        for run in series.runs(number) {
            live(run.shard, run.key, run.min..=run.max, &mut found);
            for live in found.drain(..).filter(|live| live.place.segment == id) {
                missing.insert((run.shard, run.key, live.id), (live.place, live.len, None));
            }
        }
    };
    for number in main.ghosts() {
        ask(main, number, SegmentId(number));
    }
    for number in compacted.ghosts() {
        ask(compacted, number, SegmentId::compacted(number));
    }
    if missing.is_empty() {
        return Vec::new();
    }
    for number in compacted.existing_numbers() {
        scan(log, number, disk, |head, to, len| {
            let owner = (head.shard, head.term, head.index);
            if let Some((_, wanted, copy)) = missing.get_mut(&owner)
                && *wanted == len
            {
                *copy = Some(to);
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

/// Calls `take` with every sound record of a segment of compacted bodies.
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
            // What lies behind may be readable.
            at.offset = at.offset.saturating_add(len.next_multiple_of(8));
            continue;
        };
        let checked = check(at, &chunk, end, |offset, record| {
            let offset = offset + HEAD_BYTES;
            if record.head.kind == Kind::CompactedBody && record.head.entry_kind == ALIAS {
                if let [file, offset, len] = record.payload.as_chunks().0
                    && u32::from_le_bytes(*file) == segment.0
                {
                    let offset = u32::from_le_bytes(*offset);
                    take(
                        &record.head,
                        BodyLocation { segment, offset },
                        u32::from_le_bytes(*len),
                    );
                }
            } else if record.head.kind == Kind::CompactedBody {
                let place = BodyLocation { segment, offset };
                take(&record.head, place, record.payload.len() as u32);
            }
        });
        at.offset = checked.next;
        want = READ_BYTES.max(checked.needs);
    }
}
