//! Recovers the log at startup: reads the checkpoints, replays the later records, and resolves
//! references to deleted segments.
//!
//! An invalid record before a position that is marked as synced is corruption, and startup fails
//! with the file and offset. An invalid record at or after that position is a torn write. The log
//! is truncated there, the unsynced tail is rewritten ([`tail`]), and appending continues in a
//! segment with a new number. Valid records after the tear can therefore never reappear.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::ids::{BodyLocation, Index, SegmentId, ShardId, Term};
use crate::log::checkpoint_file::{self as checkpoint, Header, Reader, Step};
use crate::log::disk::{DiskError, FileName, RecoveryDisk};
use crate::log::record::{
    self, At, HEAD_BYTES, HardState, Head, Kind, SEGMENT_HEAD_BYTES, SegmentHead, VERSION,
};
use crate::log::{Error, Log, Options, Position, Relocation, compaction, tail};
use crate::machine::LiveRef;

const READ_BYTES: usize = 1 << 20;

/// A log that is being recovered.
pub struct Recovery {
    log: Log,
    checkpoints: BTreeMap<ShardId, Found>,
    /// The segments that have yet to be read, oldest first, with the lengths of their files.
    segments: VecDeque<(u32, u64)>,
    /// The last entry that was read for each shard.
    last: BTreeMap<ShardId, Index>,
    cursor: Cursor,
}

struct Found {
    header: Header,
    file_bytes: u64,
}

/// The read position in the first of the remaining segments.
struct Cursor {
    offset: u32,
    chunk: Bytes,
    chunk_at: u32,
}

/// A record that no checkpoint includes. Items are returned in the order in which they were
/// appended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Item {
    /// An entry, which replaces all earlier entries of its shard from its index on.
    Entry {
        shard: ShardId,
        term: Term,
        index: Index,
        entry_kind: u8,
        payload: Bytes,
        place: BodyLocation,
    },
    HardState {
        shard: ShardId,
        state: HardState,
    },
}

/// The reason why a checkpoint could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError<E> {
    #[error(transparent)]
    Log(Error),
    /// The caller has rejected a part.
    #[error("{file}: {cause}")]
    Part { file: FileName, cause: E },
}

impl Recovery {
    /// Lists the log's files, removes unfinished checkpoints, and rewrites data that may not be on
    /// disk.
    ///
    /// # Errors
    /// Fails if the disk cannot be read, or if a file is corrupt or belongs to another log or
    /// version.
    pub fn open(options: Options, disk: &mut dyn RecoveryDisk) -> Result<Self, Error> {
        let files = disk.list().map_err(|source| Error::List { source })?;
        let mut main = BTreeMap::new();
        let mut compacted = BTreeMap::new();
        let (mut found, mut markers) = (Vec::new(), Vec::new());
        for (file, len) in files {
            match file {
                FileName::Segment(id) if id.is_compacted() => {
                    compacted.insert(id.number(), len);
                }
                FileName::Segment(id) => {
                    main.insert(id.number(), len);
                }
                FileName::Checkpoint { number, .. } => found.push((number, file, len)),
                FileName::PartialCopy { label, from } => markers.push((from, label)),
                FileName::CheckpointPart { .. } => {
                    disk.remove(file).map_err(disk_error("removal", file))?;
                }
            }
        }
        found.sort_unstable();
        let checkpoints = found
            .into_iter()
            .map(|(number, file, len)| Ok((read_header(number, file, options.log, disk)?, len)))
            .collect::<Result<Vec<_>, Error>>()?;
        let begun = checkpoints.iter().map(|(header, _)| header.begun).max();
        tail::settle(options.log, begun.unwrap_or_default(), &mut main, disk)?;
        tail::settle_compacted(options.log, &compacted, disk)?;
        // New segments must not reuse a number that a file has or that a checkpoint may refer to.
        let last = |numbers: &BTreeMap<u32, u64>, named: fn(&Header) -> u32| {
            let files = numbers.keys().next_back().copied();
            let named = checkpoints.iter().map(|(header, _)| named(header)).max();
            files.max(named).unwrap_or(options.age.segments)
        };
        let main_last = last(&main, |header| header.begun.number());
        let compacted_last = last(&compacted, |header| header.compacted);
        let mut recovery = Self {
            log: Log::starting_at(options, main_last + 1, compacted_last + 1),
            checkpoints: BTreeMap::new(),
            segments: VecDeque::new(),
            last: BTreeMap::new(),
            cursor: Cursor::start(),
        };
        let log = &mut recovery.log;
        log.checkpoints.saw_number(log.options.age.checkpoints);
        for (header, file_bytes) in checkpoints {
            recovery.log.checkpoints.found(&header, file_bytes);
            recovery.log.floors.insert(header.shard, header.floor);
            recovery.last.insert(header.shard, header.index);
            let found = Found { header, file_bytes };
            recovery.checkpoints.insert(header.shard, found);
        }
        for (number, len) in compacted {
            let used = u32::try_from(len).unwrap_or(u32::MAX);
            recovery.log.store.compacted.found(number, used);
        }
        markers.sort_unstable();
        for (from, label) in markers {
            recovery
                .log
                .partial_copies
                .found(label, from, compacted_last);
        }
        recovery.find_segments(&main, disk)?;
        Ok(recovery)
    }

    /// Classifies the log's files: those to replay, those that only hold bodies, and those that
    /// were created but never written.
    fn find_segments(
        &mut self,
        main: &BTreeMap<u32, u64>,
        disk: &mut dyn RecoveryDisk,
    ) -> Result<(), Error> {
        let mut unused = Vec::new();
        let from = self
            .checkpoints
            .values()
            .map(|found| found.header.replay_from);
        let from = from.max().unwrap_or(0);
        for (&number, &len) in main {
            if self.is_unused(number, disk)? {
                unused.push((number, len));
                continue;
            }
            for (hole, len) in unused.drain(..) {
                // This segment only looked unused. Later segments exist, so its header is
                // unreadable and its records may be needed.
                self.segments.push_back((hole, len));
            }
            self.segments.push_back((number, len));
        }
        for (number, len) in unused {
            let at = Position::new(number, SEGMENT_HEAD_BYTES);
            if self.newest_mark(number, 0, len, disk)? > at {
                let file = FileName::Segment(SegmentId(number));
                return Err(corrupt(file, 0, "the segment header is corrupt"));
            }
            let usual = len == u64::from(self.log.options.segment_bytes);
            if usual && self.log.recycled.is_empty() {
                self.log.recycled.add(number);
                self.log.main.widen();
                self.log.first = self.log.main.tail().number();
            } else {
                let file = FileName::Segment(SegmentId(number));
                disk.remove(file).map_err(disk_error("removal", file))?;
            }
        }
        for (number, len) in &self.segments {
            let used = u32::try_from(*len).unwrap_or(u32::MAX);
            self.log.store.segments.found(*number, used);
        }
        self.segments.retain(|(number, _)| *number >= from);
        let next = self.log.main.tail().number();
        self.log.store.segments.begin(next);
        Ok(())
    }

    fn is_unused(&self, number: u32, disk: &mut dyn RecoveryDisk) -> Result<bool, Error> {
        let file = FileName::Segment(SegmentId(number));
        let bytes = disk.read(file, 0, 64).map_err(disk_error("read", file))?;
        match record::parse_segment_head(SegmentId(number), &bytes) {
            SegmentHead::Unused => Ok(true),
            SegmentHead::Written { version, .. } if version != VERSION => {
                let cause = format!("it has format version {version}, this build reads {VERSION}");
                Err(corrupt(file, 0, cause))
            }
            SegmentHead::Written { log, .. } if log != self.log.options.log => {
                Err(corrupt(file, 0, "it belongs to another log"))
            }
            SegmentHead::Written { .. } => Ok(false),
        }
    }

    /// The log, whose message store the machines need while they are restored.
    pub fn log(&mut self) -> &mut Log {
        &mut self.log
    }

    /// The headers of the durable checkpoints. Each shard has at most one.
    #[must_use]
    pub fn checkpoints(&self) -> Vec<Header> {
        self.checkpoints
            .values()
            .map(|found| found.header)
            .collect()
    }

    /// Passes each part of the shard's checkpoint and its kind to `take`, in the order of writing.
    ///
    /// # Errors
    /// Fails if the checkpoint is corrupt, or if `take` rejects a part.
    pub fn read_checkpoint<E>(
        &mut self,
        shard: ShardId,
        disk: &mut dyn RecoveryDisk,
        mut take: impl FnMut(u8, &[u8]) -> Result<(), E>,
    ) -> Result<(), CheckpointError<E>> {
        let Some(found) = self.checkpoints.get(&shard) else {
            return Ok(());
        };
        let number = found.header.number;
        let file = FileName::Checkpoint { shard, number };
        let damaged = |at, cause: checkpoint::Error| {
            CheckpointError::Log(corrupt(file, at, cause.to_string()))
        };
        let mut reader = Reader::new(number);
        let (mut chunk, mut chunk_at, mut want) = (Bytes::new(), 0, 0);
        loop {
            let at = reader.offset();
            let skipped = (at - chunk_at) as usize;
            match reader.step(&chunk[skipped..]).map_err(|e| damaged(at, e))? {
                Step::Need(bytes) if bytes == want && chunk_at == at => {
                    return Err(damaged(at, checkpoint::Error::Short { at }));
                }
                Step::Need(bytes) => {
                    (chunk_at, want) = (at, bytes);
                    chunk = disk
                        .read(file, at, bytes.max(READ_BYTES))
                        .map_err(|source| CheckpointError::Log(disk_error("read", file)(source)))?;
                }
                Step::Header(_) => {}
                Step::Part { kind, bytes } => {
                    take(kind, bytes).map_err(|cause| CheckpointError::Part { file, cause })?;
                }
                Step::End if reader.offset() == found.file_bytes => return Ok(()),
                Step::End => {
                    let cause = "unexpected bytes after the footer";
                    return Err(damaged(at, checkpoint::Error::Malformed { at, cause }));
                }
            }
        }
    }

    /// The next record that no checkpoint includes, or `None` at the end of the log.
    ///
    /// # Errors
    /// Fails if the disk cannot be read, or if an invalid record is not a torn write at the end.
    pub fn next(&mut self, disk: &mut dyn RecoveryDisk) -> Result<Option<Item>, Error> {
        while let Some(&(number, len)) = self.segments.front() {
            match self.read_record(number, len, disk)? {
                Read::Item(item) => return Ok(Some(item)),
                Read::Nothing => {}
                Read::Sealed => self.leave_segment(number, disk)?,
                Read::Bad(cause) => self.stop_or_cut(number, len, cause, disk)?,
            }
        }
        Ok(None)
    }

    fn read_record(
        &mut self,
        number: u32,
        len: u64,
        disk: &mut dyn RecoveryDisk,
    ) -> Result<Read, Error> {
        let file = FileName::Segment(SegmentId(number));
        let offset = self.cursor.offset;
        if offset == 0 {
            // A segment in this list looks unused only if its header is corrupt.
            if self.is_unused(number, disk)? {
                return Ok(Read::Bad(record::Error::Kind(0)));
            }
            self.cursor.offset = SEGMENT_HEAD_BYTES;
            return Ok(Read::Nothing);
        }
        let at = At {
            log: self.log.options.log,
            segment: SegmentId(number),
            offset,
        };
        let skipped = (offset - self.cursor.chunk_at) as usize;
        let rest = self.cursor.chunk.get(skipped..).unwrap_or_default();
        let record = match record::parse(at, rest) {
            Ok(record) => record,
            Err(record::Error::Short(size)) if u64::from(offset) + u64::from(size) <= len => {
                let bytes = (size as usize).max(READ_BYTES);
                self.cursor.chunk = disk
                    .read(file, u64::from(offset), bytes)
                    .map_err(disk_error("read", file))?;
                self.cursor.chunk_at = offset;
                if self.cursor.chunk.len() < size as usize {
                    return Err(corrupt(
                        file,
                        u64::from(offset),
                        "the file was truncated during recovery",
                    ));
                }
                return Ok(Read::Nothing);
            }
            Err(cause) => return Ok(Read::Bad(cause)),
        };
        let from = skipped + HEAD_BYTES as usize;
        let to = from + record.payload.len();
        let (head, size) = (record.head, record.size);
        self.cursor.offset += size;
        self.log.store.segments.note_start(number, offset);
        let payload = part(&self.cursor.chunk, from, to);
        self.take(at, &head, payload)
    }

    fn take(&mut self, at: At, head: &Head, payload: Bytes) -> Result<Read, Error> {
        let file = FileName::Segment(at.segment);
        match head.kind {
            Kind::Mark => Ok(Read::Nothing),
            Kind::Seal => Ok(Read::Sealed),
            Kind::Entry => self.handle_entry(at, head, payload),
            Kind::HardState => {
                let state = HardState::from_record(head, &payload).ok_or_else(|| {
                    corrupt(
                        file,
                        u64::from(at.offset),
                        "the Raft hard state has the wrong length",
                    )
                })?;
                let position = Position::new(at.segment.number(), at.offset);
                let found = self.checkpoints.get(&head.shard);
                if found.is_some_and(|found| position < found.header.begun) {
                    return Ok(Read::Nothing);
                }
                self.log.store.segments.note_state(position, head.shard);
                let shard = head.shard;
                Ok(Read::Item(Item::HardState { shard, state }))
            }
            Kind::CompactedBody => Err(corrupt(
                file,
                u64::from(at.offset),
                "unexpected record of a compacted message body",
            )),
        }
    }

    fn handle_entry(&mut self, at: At, head: &Head, payload: Bytes) -> Result<Read, Error> {
        let (shard, index, term) = (head.shard, Index(head.index), Term(head.term));
        let position = Position::new(at.segment.number(), at.offset);
        // A replaced entry must be skipped, even if its replacement was deleted with its segment.
        // Otherwise the replica would take it for the end of its log, and vote for candidates that
        // lack committed entries.
        let cover = self.log.checkpoints.covers.get(&shard);
        let floor = self.log.floors.get(&shard);
        if cover.is_some_and(|it| it.covers(index, term)) || floor.is_some_and(|it| position < *it)
        {
            return Ok(Read::Nothing);
        }
        let last = self.last.entry(shard).or_insert(self.log.options.age.index);
        if index.0 > last.0 + 1 {
            let cause = format!("entry {index} of shard {shard} follows entry {last}");
            let file = FileName::Segment(at.segment);
            return Err(corrupt(file, u64::from(at.offset), cause));
        }
        *last = index;
        let place = BodyLocation {
            segment: at.segment,
            offset: at.offset + HEAD_BYTES,
        };
        self.log
            .recovered_entry(shard, (index, term), place, &payload);
        Ok(Read::Item(Item::Entry {
            shard,
            term,
            index,
            entry_kind: head.entry_kind,
            payload,
            place,
        }))
    }

    /// Handles an invalid record at the cursor. A torn write is truncated, and corruption is an
    /// error.
    fn stop_or_cut(
        &mut self,
        number: u32,
        len: u64,
        cause: record::Error,
        disk: &mut dyn RecoveryDisk,
    ) -> Result<(), Error> {
        let offset = self.cursor.offset;
        let last = self.segments.len() == 1;
        if u64::from(offset) == len && !last {
            return self.leave_segment(number, disk);
        }
        let bad = Position::new(number, offset);
        let file = FileName::Segment(SegmentId(number));
        let damaged = || corrupt(file, u64::from(offset), cause.to_string());
        if self.newest_mark(number, offset, len, disk)? > bad {
            return Err(damaged());
        }
        let later: Vec<(u32, u64)> = self.segments.iter().skip(1).copied().collect();
        for (later, len) in &later {
            if self.newest_mark(*later, 0, *len, disk)? > bad {
                return Err(damaged());
            }
        }
        for (later, _) in later {
            let file = FileName::Segment(SegmentId(later));
            disk.remove(file).map_err(disk_error("removal", file))?;
            self.log.store.segments.lost(later);
        }
        self.segments.truncate(1);
        self.leave_segment(number, disk)
    }

    /// Ends the segment at the cursor. The last segment is also truncated and synced, which makes
    /// its records durable.
    fn leave_segment(&mut self, number: u32, disk: &mut dyn RecoveryDisk) -> Result<(), Error> {
        let file = FileName::Segment(SegmentId(number));
        let end = self.cursor.offset;
        if self.segments.len() == 1 {
            disk.truncate(file, u64::from(end))
                .map_err(disk_error("truncation", file))?;
        }
        self.log.store.segments.seal(number, end);
        self.segments.pop_front();
        self.cursor = Cursor::start();
        Ok(())
    }

    fn newest_mark(
        &self,
        number: u32,
        from: u32,
        len: u64,
        disk: &mut dyn RecoveryDisk,
    ) -> Result<Position, Error> {
        let log = self.log.options.log;
        tail::newest_mark(log, SegmentId(number), from, len, disk)
    }

    /// Finds the copies of referenced bodies whose segments are deleted. Call it after all entries
    /// that are known to be committed are applied. `live` calls [`crate::machine::Machine::live`].
    ///
    /// A body without a copy is relocated to [`SegmentId::NOWHERE`]. Either an unapplied entry has
    /// settled it, or its copy was found to be corrupt in this run or an earlier one. The shards in
    /// `incomplete` have such entries, so a search through all their copies would often be in vain.
    #[must_use]
    pub fn relocations(
        &mut self,
        disk: &mut dyn RecoveryDisk,
        incomplete: &[ShardId],
        live: impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
    ) -> Vec<Relocation> {
        // The margin is for checkpoints of 0.5.0, which ignore the copies that are in flight.
        let oldest = |shard| match self.checkpoints.get(&shard) {
            Some(it) if incomplete.contains(&shard) => it.header.compacted.saturating_sub(1),
            _ => 0,
        };
        compaction::find(&self.log, disk, oldest, live)
    }

    /// Returns the log, which is ready for appends.
    ///
    /// # Panics
    /// Panics unless [`Recovery::next`] has returned `None`.
    #[must_use]
    pub fn finish(self) -> Log {
        assert!(self.segments.is_empty(), "the whole log was read");
        let mut log = self.log;
        // A checkpoint may refer to compacted segments that were begun after it and are already
        // deleted.
        log.compacted.skip_to(log.store.compacted.named() + 1);
        let next = log.compacted.tail().number();
        log.store.compacted.skip_to(next);
        for shard in self.checkpoints.keys() {
            log.note_checkpoint_references(*shard);
        }
        log
    }
}

/// Reads a checkpoint's header, and checks that it belongs to the log with the id `log`.
fn read_header(
    number: u64,
    file: FileName,
    log: u64,
    disk: &mut dyn RecoveryDisk,
) -> Result<Header, Error> {
    let bytes = disk.read(file, 0, 4096).map_err(disk_error("read", file))?;
    let header = match Reader::new(number).step(&bytes) {
        Ok(Step::Header(header)) => header,
        Ok(_) => return Err(corrupt(file, 0, "it has no header")),
        Err(error) => return Err(corrupt(file, 0, error.to_string())),
    };
    let shard = header.shard;
    let named = FileName::Checkpoint { shard, number };
    if header.log != log || named != file || header.number != number {
        return Err(corrupt(file, 0, "it belongs to another log"));
    }
    Ok(header)
}

enum Read {
    Item(Item),
    /// There is no item yet, because a record was skipped or more of the file was read.
    Nothing,
    Sealed,
    Bad(record::Error),
}

impl Cursor {
    fn start() -> Self {
        Self {
            offset: 0,
            chunk: Bytes::new(),
            chunk_at: 0,
        }
    }
}

/// Extracts a range of a chunk. A small range is copied, so that it does not keep the chunk alive.
pub(super) fn part(chunk: &Bytes, from: usize, to: usize) -> Bytes {
    if (to - from) * 4 < chunk.len() {
        return Bytes::copy_from_slice(&chunk[from..to]);
    }
    chunk.slice(from..to)
}

pub(super) fn disk_error(action: &'static str, file: FileName) -> impl FnOnce(DiskError) -> Error {
    move |source| Error::Disk {
        action,
        file,
        source,
    }
}

pub(super) fn corrupt(file: FileName, offset: u64, cause: impl Into<String>) -> Error {
    Error::Corrupt {
        file,
        offset,
        cause: cause.into(),
    }
}
