//! Issues the log's disk operations and handles their completions.
//!
//! Invariants:
//! - Every issued operation stays in `jobs` until it completes.
//! - A failure is fatal, unless no durability guarantee depends on the operation.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::broken;
use crate::ids::{BodyLocation, Instant, SegmentId, ShardId};
use crate::log::bodies::BodyStore;
use crate::log::checkpoints::Progress;
use crate::log::compaction::COPIER;
use crate::log::disk::{Completion, Data, DiskError, FileName, Op, Token};
use crate::log::read_cache::Span;
use crate::log::{Error, Event, Job, Log};

/// A disk with free space for this many segments counts as having plenty, for the pool of recycled
/// files.
const ROOMY_SEGMENTS: u64 = 32;
/// On a full disk, new files have this fraction of a segment's size. Small files can be freed
/// sooner, so that dead letters and settles can pass through the reserve indefinitely.
const SMALL_FILE_ONE_IN: u32 = 8;
const SMALLEST_FILE_ONE_IN: u32 = 64;

impl Log {
    pub(super) fn file_bytes_min(&self) -> u32 {
        self.options.segment_bytes / SMALLEST_FILE_ONE_IN
    }

    pub(super) fn token(last: &mut u64) -> Token {
        *last += 1;
        Token(*last)
    }

    /// Issues the pending disk operations. Call it at the end of every step, and at
    /// [`Log::deadline`].
    pub fn submit(&mut self, now: Instant, ops: &mut Vec<Op>) {
        self.arriving_bytes = 0;
        self.store.recent.trim(self.main.written());
        self.create_file(now, ops);
        let token = Self::token(&mut self.last_token);
        self.sync_times.observe(self.main.write_in_flight(), now);
        let will_be_read = || self.store.segments.has_backlog(self.options.recent_bytes);
        if let Some(op) = self.main.submit(now, token, will_be_read) {
            self.sync_times.observe(self.main.write_in_flight(), now);
            self.issue(Job::Log, op, ops);
        }
        self.submit_copies();
        self.create_compacted_file(ops);
        let token = Self::token(&mut self.last_token);
        if let Some(op) = self.compacted.submit(now, token, || true) {
            self.issue(Job::Compacted, op, ops);
        }
        // If a power failure undid a settle, its message would need its body again (rule 5).
        if !self.has_unsynced_writes() || broken!("deletion_before_sync") {
            self.drop_dead(now, ops);
        }
        self.check_for_checkpoint();
        self.submit_checkpoint(ops);
        self.submit_checkpoint_reads(ops);
        self.submit_reads(ops);
        self.submit_partial_copies(ops);
    }

    fn create_file(&mut self, now: Instant, ops: &mut Vec<Op>) {
        if self.creating.is_some() {
            return;
        }
        let Some(number) = self.main.wants_file() else {
            return;
        };
        let zeroed = self.main.zeroed_bytes(number);
        let usual = zeroed <= u64::from(self.options.segment_bytes);
        let file = FileName::Segment(SegmentId(number));
        if number >= SegmentId::NUMBERS {
            // The log has counted as full for a million segments, and now waits like one.
            return;
        }
        let is_early = number > self.main.tail().number();
        if is_early && self.checkpoints_lack_space() {
            return;
        }
        self.recycled.wanted(now);
        let spare = if usual { self.recycled.take() } else { None };
        let token = Self::token(&mut self.last_token);
        let (op, taken) = match spare {
            Some(spare) => {
                let from = FileName::Segment(SegmentId(spare));
                let to = file;
                (Op::Rename { from, to, token }, 0)
            }
            None if self.full => return,
            None => {
                let size = match self.space_for_publishes() {
                    Some(_) => u32::MAX,
                    None => self.options.segment_bytes / SMALL_FILE_ONE_IN,
                };
                if is_early && !self.leaves_reserve(zeroed.min(size.into())) {
                    return;
                }
                // The file takes at most half of the free space, so that checkpoints keep the other
                // half.
                let half = u32::try_from(self.free_disk_bytes / 2).unwrap_or(u32::MAX);
                self.main
                    .shrink(number, size.min(half).max(self.file_bytes_min()));
                let zeroed = self.main.zeroed_bytes(number);
                if zeroed < u64::from(self.options.segment_bytes) {
                    self.not_recyclable.insert(number);
                }
                (
                    Op::Create {
                        file,
                        zeroed,
                        token,
                    },
                    zeroed,
                )
            }
        };
        self.spend(taken);
        self.main.file_requested(number);
        self.creating = Some(taken);
        self.issue(Job::NextFile { number }, op, ops);
    }

    fn create_compacted_file(&mut self, ops: &mut Vec<Op>) {
        if self.creating_compacted || self.full {
            return;
        }
        if let Some(number) = self.compacted.wants_file() {
            let op = Op::Create {
                file: FileName::Segment(SegmentId::compacted(number)),
                zeroed: self.compacted.zeroed_bytes(number),
                token: Self::token(&mut self.last_token),
            };
            self.creating_compacted = true;
            self.issue(Job::CompactedFile { number }, op, ops);
        }
    }

    pub(super) fn issue(&mut self, job: Job, op: Op, ops: &mut Vec<Op>) {
        self.jobs.insert(op.token(), (job, op.file()));
        ops.push(op);
    }

    fn drop_dead(&mut self, now: Instant, ops: &mut Vec<Op>) {
        if self.store.segments.take_changed(now) {
            self.copies.needs_check = true;
            self.needs_check = true;
            let covers = &self.checkpoints.covers;
            for (number, used) in self.store.segments.take_dead(covers, |_| false) {
                self.store.extents.forget(SegmentId(number));
                let usual = !self.not_recyclable.remove(&number)
                    && number >= self.first
                    && used <= self.options.segment_bytes;
                if usual {
                    self.recycled.add(number);
                } else {
                    self.remove(FileName::Segment(SegmentId(number)), ops);
                }
            }
            for number in self.recycled.take_among(&self.erasure.segments) {
                self.remove(FileName::Segment(SegmentId(number)), ops);
            }
            let sealed = self.store.segments.sealed_count();
            self.recycled
                .set_demand(sealed, self.segments_between_checkpoints());
        }
        let usable = self.free_disk_bytes.saturating_sub(self.free_disk_limit);
        let roomy = usable / ROOMY_SEGMENTS > u64::from(self.options.segment_bytes);
        self.recycled.set_conditions(roomy, self.main.is_ahead());
        while let Some(number) = self.recycled.surplus(now) {
            self.remove(FileName::Segment(SegmentId(number)), ops);
        }
        if self.needs_check
            && self.needs_recycled_space()
            && let Some(number) = self.recycled.take()
        {
            self.remove(FileName::Segment(SegmentId(number)), ops);
        }
        if self.store.compacted.take_changed(now) {
            self.copies.needs_check = true;
            let fresh = self.first_fresh_copy();
            let is_held = |number| number >= fresh || self.partial_copies.holds(number);
            for (number, _) in self.store.compacted.take_dead(&BTreeMap::new(), is_held) {
                let segment = SegmentId::compacted(number);
                self.store.extents.forget(segment);
                self.remove(FileName::Segment(segment), ops);
            }
        }
    }

    pub(super) fn remove(&mut self, file: FileName, ops: &mut Vec<Op>) {
        let token = Self::token(&mut self.last_token);
        self.issue(Job::Remove, Op::Remove { file, token }, ops);
    }

    fn submit_checkpoint(&mut self, ops: &mut Vec<Op>) {
        let synced = self.main.synced();
        let last = &mut self.last_token;
        while let Some(op) = self.checkpoints.submit(synced, || Self::token(last)) {
            let removal = matches!(op, Op::Remove { .. });
            let job = if removal {
                Job::Remove
            } else {
                Job::Checkpoint
            };
            self.jobs.insert(op.token(), (job, op.file()));
            ops.push(op);
        }
    }

    fn submit_reads(&mut self, ops: &mut Vec<Op>) {
        if !self.store.extents.has_wants() {
            return;
        }
        let (segments, compacted) = (&self.store.segments, &self.store.compacted);
        let written = (self.main.written(), self.compacted.written());
        let span = |place: BodyLocation, len: u32| {
            let is_compacted = place.segment.is_compacted();
            let table = if is_compacted { compacted } else { segments };
            let (from, to) = table.starts_around(place, len);
            let written = if is_compacted { written.1 } else { written.0 };
            let end = table.readable(place.segment.number(), written);
            Span { from, to, end }
        };
        let last = &mut self.last_token;
        let mut resumes = Vec::new();
        let first = ops.len();
        self.store
            .extents
            .plan(span, || Self::token(last), ops, &mut resumes);
        for op in &ops[first..] {
            self.jobs.insert(op.token(), (Job::Read, op.file()));
        }
        self.resume(resumes);
    }

    pub(super) fn resume(&mut self, mut resumes: Vec<(ShardId, u64)>) {
        resumes.sort_unstable();
        resumes.dedup();
        for (shard, key) in resumes {
            if (shard, key) == COPIER {
                self.copies.resume();
            } else {
                self.events.push_back(Event::Resume { shard, key });
            }
        }
    }

    /// Handles the completion of a disk operation.
    ///
    /// # Errors
    /// Fails if a write or sync has failed. The process must then exit (rule 6).
    pub fn complete(&mut self, completion: Completion) -> Result<(), Error> {
        let Some((job, file)) = self.jobs.remove(&completion.token) else {
            return Ok(());
        };
        match (job, completion.result) {
            (Job::Read, Ok(Data::Bytes(bytes))) => {
                self.read(completion.token, file, &bytes);
                Ok(())
            }
            (
                Job::CheckpointRead {
                    shard,
                    number,
                    offset,
                },
                Ok(Data::Bytes(bytes)),
            ) => {
                if self.is_newest_checkpoint(shard, number) {
                    self.events.push_back(Event::CheckpointRead {
                        shard,
                        offset,
                        bytes,
                    });
                }
                Ok(())
            }
            (Job::Verify(shard), result) => {
                let bytes = match result {
                    Ok(Data::Bytes(bytes)) => bytes,
                    _ => Bytes::new(),
                };
                self.verify(shard, completion.token, &bytes);
                Ok(())
            }
            (job, Ok(_)) => {
                self.done(&job, file);
                Ok(())
            }
            (job, Err(source)) => self.failed(completion.token, &job, file, source),
        }
    }

    pub(super) fn exists(&self, file: FileName) -> bool {
        let FileName::Segment(id) = file else {
            return false;
        };
        let segments = if id.is_compacted() {
            &self.store.compacted
        } else {
            &self.store.segments
        };
        segments.exists(id.number())
    }

    fn read(&mut self, token: Token, file: FileName, bytes: &Bytes) {
        let FileName::Segment(segment) = file else {
            return;
        };
        if !self.exists(file) {
            self.abandon_read(token, segment);
            return;
        }
        let BodyStore {
            segments,
            compacted,
            extents,
            ..
        } = &mut self.store;
        let (table, series) = if segment.is_compacted() {
            (compacted, &self.compacted)
        } else {
            (segments, &self.main)
        };
        let number = segment.number();
        let end = table.readable(number, series.written());
        let note = |offset| table.note_start(number, offset);
        let mut resumes = Vec::new();
        let log = (self.options.log, end);
        extents.complete(token, bytes, log, note, &mut resumes);
        self.resume(resumes);
    }

    /// Handles a read from a segment that was deleted meanwhile, so that no message refers to it.
    fn abandon_read(&mut self, token: Token, segment: SegmentId) {
        let mut resumes = Vec::new();
        self.store.extents.abandon(token, &mut resumes);
        self.copies.abandon_read(segment);
        self.resume(resumes);
    }

    fn done(&mut self, job: &Job, file: FileName) {
        match job {
            Job::Log => {
                self.syncs += 1;
                self.main.complete();
                self.events.push_back(Event::Persisted(self.persisted()));
                while let Some((number, end)) = self.main.take_sealed() {
                    self.store.segments.seal(number, end);
                }
            }
            Job::NextFile { number } => {
                self.creating = None;
                self.main.prepared(*number);
            }
            Job::Compacted => {
                self.compacted.complete();
                self.compacted_written();
                self.repairs_written();
            }
            Job::CompactedFile { number } => {
                self.creating_compacted = false;
                self.compacted.prepared(*number);
            }
            // Removing the remains of a checkpoint that did not fit leaves the disk as full as
            // before.
            Job::Remove if matches!(file, FileName::CheckpointPart { .. }) => {}
            Job::Remove => {
                self.needs_check |= self.full;
                self.copies.needs_check |= self.full;
                self.full = false;
            }
            Job::Checkpoint => {
                if let Progress::Durable { shard, index } = self.checkpoints.complete() {
                    let cover = &self.checkpoints.covers[&shard];
                    self.store.segments.cover(shard, cover);
                    self.events
                        .push_back(Event::CheckpointDurable { shard, index });
                }
            }
            Job::Read | Job::CheckpointRead { .. } | Job::Marker | Job::Verify(_) => {}
        }
    }

    /// Handles a failed operation. A full disk is not fatal if no durability guarantee depends on
    /// the operation. The next file is then created later, or the checkpoint is aborted.
    fn failed(
        &mut self,
        token: Token,
        job: &Job,
        file: FileName,
        source: DiskError,
    ) -> Result<(), Error> {
        let action = match job {
            Job::NextFile { number } if source == DiskError::Full => {
                self.creating = None;
                let is_smaller = self.main.shrink(*number, self.file_bytes_min());
                self.found_full();
                // If entries may be waiting for this file, it is retried immediately with the
                // smallest size.
                self.full = !is_smaller || *number > self.main.tail().number();
                return Ok(());
            }
            Job::Checkpoint if source == DiskError::Full => {
                self.found_full();
                if let Some(shard) = self.checkpoints.failed() {
                    self.checkpoint_failed(shard);
                    self.events.push_back(Event::CheckpointFailed { shard });
                }
                return Ok(());
            }
            Job::CompactedFile { .. } | Job::Compacted if source == DiskError::Full => {
                self.creating_compacted = false;
                self.found_full();
                self.abandon_copies();
                self.adopted_losses += 1;
                return Ok(());
            }
            Job::Read => {
                match file {
                    FileName::Segment(segment) if !self.exists(file) => {
                        self.abandon_read(token, segment);
                    }
                    _ => {
                        let mut resumes = Vec::new();
                        self.store.extents.failed(token, &mut resumes);
                        self.resume(resumes);
                    }
                }
                return Ok(());
            }
            Job::CheckpointRead { shard, number, .. }
                if !self.is_newest_checkpoint(*shard, *number) =>
            {
                return Ok(());
            }
            Job::CheckpointRead { shard, .. } => {
                // The whole state is still in memory, so a new checkpoint replaces the unreadable
                // one.
                self.request_checkpoint(*shard);
                return Ok(());
            }
            // Both only save work.
            Job::Marker | Job::Verify(_) => return Ok(()),
            Job::Log | Job::Compacted | Job::Checkpoint => "write",
            Job::NextFile { .. } | Job::CompactedFile { .. } => "creation",
            Job::Remove => "removal",
        };
        Err(Error::Disk {
            action,
            file,
            source,
        })
    }
}
