//! Appends to one series of segments: either the main log or the compacted bodies.
//!
//! Invariants:
//! - A batch is one write within one segment, and at most one is in flight. It ends with a sync,
//!   unless syncs are deferred.
//! - A batch starts with a mark of the position that was synced when the batch was issued.
//! - A finished segment ends with a seal, for which space is always reserved. The seal is always
//!   synced, because a later sync covers only the next segment's file.
//! - A batch is issued only after its file exists. Files of the main log are preallocated, so no
//!   write extends them.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::broken;
use crate::ids::{BodyLocation, Instant, SegmentId};
use crate::log::disk::{Contents, FileName, Op, Token};
use crate::log::position::Position;
use crate::log::record::{self, At, HEAD_BYTES, Head, PAYLOAD_BYTES_LIMIT, SEGMENT_HEAD_BYTES};

/// Compacted bodies up to this size are copied while they wait for their write. Each would
/// otherwise keep the buffer of a whole read alive (rule 14).
const COPIED_BYTES_MAX: usize = 2048;
/// The space that each segment reserves for a mark and a seal.
const RESERVED_BYTES: u32 = 2 * HEAD_BYTES;
/// After this time without an append, a separate mark records that everything is synced.
const IDLE_MARK_MILLIS: u64 = 100;
/// The interval between deferred syncs.
const DEFERRED_SYNC_MICROS: u64 = 1_000_000;
/// The first segment after a start is small, because startup waits for its file.
const FIRST_SEGMENT_BYTES: u32 = 8 << 20;

pub(super) struct Series {
    compacted: bool,
    log: u64,
    segment_bytes: u32,
    /// See [`super::Log::defer_syncs`].
    defers_syncs: bool,
    tail: Position,
    /// The size of the current segment.
    capacity: u32,
    /// The first segment of this process, and its size.
    first: (u32, u32),
    batches: VecDeque<Batch>,
    in_flight: Option<InFlight>,
    /// Since when the next write has been waiting for its file.
    file_wanted_since: Option<Instant>,
    pending_bytes: u64,
    written: Position,
    synced: Position,
    synced_at: Instant,
    /// When the last batch was written, if no mark has recorded the sync of all records yet.
    unmarked_since: Option<Instant>,
    /// Files exist for all segments up to this number.
    prepared: u32,
    /// The last segment whose file has been requested, which fixes its size.
    requested: u32,
    /// The segments with a non-standard size, in order. Each is listed until the tail has reached
    /// it and its file exists.
    sizes: VecDeque<(u32, u32)>,
    /// The ends of the finished segments that are not completely written yet.
    ends: VecDeque<Position>,
    /// The current segment is to be sealed before it is full.
    is_leaving: bool,
}

struct Batch {
    start: Position,
    end: Position,
    /// The first record is the mark, which gets its position when the batch is issued.
    records: Vec<(Head, Bytes)>,
    /// The batch is synced even if syncs are deferred.
    needs_sync: bool,
}

struct InFlight {
    end: Position,
    since: Instant,
    bytes: u64,
    sync: bool,
    /// The write's mark covers all records of the series.
    marks_all: bool,
}

/// The settings of a series.
pub(super) struct Setup {
    pub(super) compacted: bool,
    pub(super) log: u64,
    pub(super) segment_bytes: u32,
    /// The first segment to write. Its file does not exist yet.
    pub(super) number: u32,
}

impl Series {
    pub(super) fn new(setup: &Setup) -> Self {
        let tail = Position::new(setup.number, SEGMENT_HEAD_BYTES);
        let first_bytes = setup.segment_bytes.min(FIRST_SEGMENT_BYTES);
        Self {
            compacted: setup.compacted,
            log: setup.log,
            segment_bytes: setup.segment_bytes,
            defers_syncs: false,
            tail,
            capacity: first_bytes,
            first: (setup.number, first_bytes),
            batches: VecDeque::new(),
            in_flight: None,
            file_wanted_since: None,
            pending_bytes: 0,
            written: tail,
            synced: tail,
            synced_at: Instant(0),
            unmarked_since: None,
            prepared: setup.number - 1,
            requested: setup.number - 1,
            sizes: VecDeque::new(),
            ends: VecDeque::new(),
            is_leaving: false,
        }
    }

    /// The position of the next byte to append.
    pub(super) fn tail(&self) -> Position {
        self.tail
    }

    pub(super) fn defers_syncs(&self) -> bool {
        self.defers_syncs
    }

    pub(super) fn defer_syncs(&mut self, defers: bool) {
        self.defers_syncs = defers;
    }

    /// Makes the write of the last appended record end with a sync.
    pub(super) fn require_sync(&mut self) {
        if let Some(batch) = self.batches.back_mut() {
            batch.needs_sync = true;
        }
    }

    /// Whether a power failure could undo a completed write.
    pub(super) fn has_unsynced_writes(&self) -> bool {
        self.synced < self.written
    }

    /// The position up to which the series is synced.
    pub(super) fn synced(&self) -> Position {
        self.synced
    }

    /// Whether the current segment is nearly full while the next file is still being created.
    pub(super) fn next_file_is_late(&self) -> bool {
        self.requested > self.prepared
            && self.prepared <= self.tail.number()
            && self.tail.offset() > self.capacity - self.capacity / 8
    }

    /// The position up to which the series is written, though perhaps not synced.
    pub(super) fn written(&self) -> Position {
        self.written
    }

    /// The appended bytes whose write has not completed.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }

    /// Since when the series has been waiting for a write, or for the file that the next write
    /// needs.
    pub(super) fn waits_since(&self) -> Option<Instant> {
        let written = self.in_flight.as_ref().map(|write| write.since);
        written.or(self.file_wanted_since)
    }

    /// The start and size of the write in flight.
    pub(super) fn write_in_flight(&self) -> Option<(Instant, u64)> {
        self.in_flight
            .as_ref()
            .map(|write| (write.since, write.bytes))
    }

    pub(super) fn id(&self, number: u32) -> SegmentId {
        if self.compacted {
            SegmentId::compacted(number)
        } else {
            SegmentId(number)
        }
    }

    /// Appends a record, and returns the location of its payload.
    pub(super) fn append(&mut self, head: &Head, payload: &Bytes) -> BodyLocation {
        let length = u32::try_from(payload.len()).expect("payloads are below their limit");
        assert!(
            length <= PAYLOAD_BYTES_LIMIT,
            "payloads are below their limit"
        );
        self.seal_if_full(record::size(length));
        self.open_batch();
        let at = self.at(self.tail);
        let payload = match self.compacted && payload.len() <= COPIED_BYTES_MAX {
            true => Bytes::copy_from_slice(payload),
            false => payload.clone(),
        };
        self.push(*head, payload);
        BodyLocation {
            segment: at.segment,
            offset: at.offset + HEAD_BYTES,
        }
    }

    fn at(&self, position: Position) -> At {
        At {
            log: self.log,
            segment: self.id(position.number()),
            offset: position.offset(),
        }
    }

    /// Adds a record to the open batch.
    fn push(&mut self, head: Head, payload: Bytes) {
        let bytes = record::size(payload.len() as u32);
        self.tail = Position::new(self.tail.number(), self.tail.offset() + bytes);
        self.pending_bytes += u64::from(bytes);
        let batch = self.batches.back_mut().expect("a batch is open");
        batch.records.push((head, payload));
        batch.end = self.tail;
    }

    /// Seals the segment if a record of `size` bytes does not fit. A record that fits no standard
    /// segment gets one of its own size, which is the next one whose file is not requested yet.
    fn seal_if_full(&mut self, size: u32) {
        let needed = HEAD_BYTES + size + RESERVED_BYTES;
        while self.tail.offset() + needed > self.capacity {
            let number = self.tail.number();
            let open = self.compacted || number > self.requested;
            if self.tail.offset() == SEGMENT_HEAD_BYTES && open {
                self.capacity = SEGMENT_HEAD_BYTES + needed;
                self.sizes.push_back((number, self.capacity));
                return;
            }
            self.seal();
        }
    }

    /// Seals the current segment early if the next file exists, and otherwise requests that file.
    pub(super) fn seal_early(&mut self) {
        self.is_leaving = true;
        if self.is_ahead() {
            self.seal();
        }
    }

    fn seal(&mut self) {
        self.is_leaving = false;
        self.open_batch();
        self.push(Head::seal(), Bytes::new());
        if !broken!("seal_not_synced") {
            self.require_sync();
        }
        self.ends.push_back(self.tail);
        self.tail = Position::new(self.tail.number() + 1, SEGMENT_HEAD_BYTES);
        self.capacity = self.size_of(self.tail.number());
    }

    /// Ensures that the last batch belongs to the current segment, and reserves space for its mark.
    fn open_batch(&mut self) {
        let open = self
            .batches
            .back()
            .is_some_and(|batch| batch.start.number() == self.tail.number());
        if open {
            return;
        }
        self.batches.push_back(Batch {
            start: self.tail,
            end: self.tail,
            records: Vec::new(),
            needs_sync: false,
        });
        self.push(Head::mark(self.synced), Bytes::new());
    }

    /// The number and length of the next finished segment that is completely written.
    pub(super) fn take_sealed(&mut self) -> Option<(u32, u32)> {
        let written = self.written;
        let end = self.ends.pop_front_if(|end| *end <= written)?;
        Some((end.number(), end.offset()))
    }

    /// The segment whose file should be created next, if any.
    pub(super) fn wants_file(&self) -> Option<u32> {
        let last = self.tail.number();
        let used = self.tail.offset() - SEGMENT_HEAD_BYTES;
        let ahead = !self.compacted && (used > self.capacity / 2 || self.is_leaving);
        let begun = !self.compacted || !self.batches.is_empty();
        let wanted = if ahead { last + 1 } else { last };
        (begun && self.prepared < wanted).then_some(self.prepared + 1)
    }

    /// Whether the file after the current segment exists.
    pub(super) fn is_ahead(&self) -> bool {
        self.prepared > self.tail.number()
    }

    /// The size of the current segment.
    pub(super) fn capacity(&self) -> u64 {
        self.capacity.into()
    }

    /// The most bytes that can still be appended to a single existing file.
    pub(super) fn largest_gap(&self) -> u64 {
        let all = self.bytes_ahead();
        let here = all.min(self.capacity.saturating_sub(self.tail.offset()).into());
        here.max(all - here)
    }

    /// The bytes that can still be appended to existing files.
    pub(super) fn bytes_ahead(&self) -> u64 {
        if self.prepared < self.tail.number() {
            return 0;
        }
        let next = if self.is_ahead() {
            self.size_of(self.tail.number() + 1)
        } else {
            0
        };
        u64::from(self.capacity.saturating_sub(self.tail.offset())) + u64::from(next)
    }

    /// Records that the file of segment `number` is being created, which fixes its size.
    pub(super) fn file_requested(&mut self, number: u32) {
        self.requested = self.requested.max(number);
    }

    /// Records that the file of segment `number` exists, and that its directory is synced.
    pub(super) fn prepared(&mut self, number: u32) {
        self.prepared = self.prepared.max(number);
        self.requested = self.requested.max(number);
        let reached = number.min(self.tail.number());
        while self.sizes.pop_front_if(|it| it.0 <= reached).is_some() {}
    }

    /// The total size of the files that appended records need and that are not requested yet.
    pub(super) fn unrequested_bytes(&self) -> u64 {
        // Each step asks this many times, and the files have usually been requested.
        if self.requested >= self.tail.number() {
            return 0;
        }
        let unasked = self.requested + 1..=self.tail.number();
        unasked.map(|number| self.zeroed_bytes(number)).sum()
    }

    /// The size to which the file of segment `number` is preallocated with zeros.
    pub(super) fn zeroed_bytes(&self, number: u32) -> u64 {
        if self.compacted {
            0
        } else {
            u64::from(self.size_of(number))
        }
    }

    fn size_of(&self, number: u32) -> u32 {
        let unusual = self
            .sizes
            .iter()
            .chain([&self.first])
            .find(|it| it.0 == number);
        unusual.map_or(self.segment_bytes, |it| it.1)
    }

    /// Gives the first segment the standard size.
    pub(super) fn widen(&mut self) {
        self.first.1 = self.segment_bytes;
        self.capacity = self.segment_bytes;
    }

    /// Reduces the size of a segment that has no file yet to `bytes`, or to its records so far.
    /// Returns whether it became smaller.
    pub(super) fn shrink(&mut self, number: u32, bytes: u32) -> bool {
        let end = self
            .ends
            .iter()
            .chain([&self.tail])
            .find(|it| it.number() == number);
        let bytes = bytes.max(end.map_or(SEGMENT_HEAD_BYTES, |end| end.offset()) + RESERVED_BYTES);
        if bytes >= self.size_of(number) {
            return false;
        }
        self.sizes.retain(|it| it.0 != number);
        let at = self.sizes.partition_point(|it| it.0 < number);
        self.sizes.insert(at, (number, bytes));
        if number == self.tail.number() {
            self.capacity = bytes;
        }
        true
    }

    /// Whether the file of the segment that is to be written next is missing.
    pub(super) fn waits_for_file(&self) -> bool {
        let first = self.batches.front();
        first.is_some_and(|batch| batch.start.number() > self.prepared)
    }

    /// Issues the next batch with this `token`, unless a write is in flight. `will_be_read` tells
    /// whether the page cache should keep the batch.
    pub(super) fn submit(
        &mut self,
        now: Instant,
        token: Token,
        will_be_read: impl FnOnce() -> bool,
    ) -> Option<Op> {
        if self.in_flight.is_some() {
            return None;
        }
        if self.waits_for_file() {
            self.file_wanted_since.get_or_insert(now);
            return None;
        }
        self.file_wanted_since = None;
        if self.batches.is_empty() && self.mark_due().is_some_and(|due| due <= now) {
            self.seal_if_full(0);
            self.open_batch();
        }
        let mut batch = self.batches.pop_front()?;
        let is_idle = batch.records.len() == 1;
        let sync = self.syncs_now(now, is_idle || batch.needs_sync);
        self.in_flight = Some(InFlight {
            end: batch.end,
            since: now,
            bytes: batch.bytes(),
            sync,
            marks_all: is_idle && !self.has_unsynced_writes(),
        });
        batch.records[0].0 = Head::mark(self.synced);
        let (start, records) = (self.at(batch.start), batch.records);
        Some(Op::Write {
            file: FileName::Segment(start.segment),
            offset: Contents::file_offset(start).into(),
            contents: Contents::Records { start, records },
            sync,
            // Without syncs, the page cache is what keeps confirms from waiting for the disk.
            uncached: !self.defers_syncs && !will_be_read(),
            token,
        })
    }

    fn syncs_now(&self, now: Instant, is_required: bool) -> bool {
        if broken!("no_fsync") {
            return false;
        }
        !self.defers_syncs || is_required || now.micros_since(self.synced_at) > DEFERRED_SYNC_MICROS
    }

    /// Starts at a segment of at least this number. Call it only before the first append.
    pub(super) fn skip_to(&mut self, number: u32) {
        if number > self.tail.number() {
            debug_assert!(self.batches.is_empty() && self.in_flight.is_none());
            self.tail = Position::new(number, SEGMENT_HEAD_BYTES);
            self.written = self.tail;
            self.synced = self.tail;
            self.prepared = number - 1;
            self.requested = number - 1;
        }
    }

    /// Discards all unwritten records and continues in a new segment. Returns the end of the
    /// written records.
    pub(super) fn abandon(&mut self) -> Position {
        let left = self.written;
        self.in_flight = None;
        self.file_wanted_since = None;
        self.batches.clear();
        self.ends.clear();
        self.pending_bytes = 0;
        self.tail = Position::new(self.tail.number() + 1, SEGMENT_HEAD_BYTES);
        self.capacity = self.segment_bytes;
        self.prepared(self.tail.number() - 1);
        self.written = self.tail;
        self.synced = self.tail;
        left
    }

    /// When an idle series should write a mark to record that everything is synced.
    pub(super) fn mark_due(&self) -> Option<Instant> {
        let since = self.unmarked_since.filter(|_| !self.compacted)?;
        let idle = self.in_flight.is_none() && self.batches.is_empty();
        idle.then(|| since.plus_millis(IDLE_MARK_MILLIS))
    }

    /// Completes the write in flight.
    pub(super) fn complete(&mut self) {
        let Some(write) = self.in_flight.take() else {
            return;
        };
        debug_assert!(write.bytes > 0);
        self.pending_bytes -= write.bytes;
        self.written = write.end;
        if write.sync || broken!("no_fsync") {
            self.synced = write.end;
            self.synced_at = write.since;
        }
        self.unmarked_since = (!write.marks_all).then_some(write.since);
    }
}

impl Batch {
    fn bytes(&self) -> u64 {
        u64::from(self.end.offset() - self.start.offset())
    }
}
