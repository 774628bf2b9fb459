//! Divides the remaining disk space between publishes, compaction, settles and checkpoints. The
//! space for checkpoints is used last, because no segment can be freed without one.
//!
//! Invariants:
//! - Publishes leave two segments for work that frees space, and that work leaves half a segment
//!   for settles.
//! - A log file uses the checkpoint reserve only if entries are waiting for the file.
//! - While that reserve is short, a dead segment is kept for those entries or freed for a
//!   checkpoint.

use crate::ids::{SegmentId, ShardId};
use crate::log::Log;
use crate::log::record::HEAD_BYTES;
use crate::log::segments::Urgency;
use crate::machine::Allowance;

/// The space that a segment with a single entry needs for its header, marks and seal.
const LARGE_MARGIN_BYTES: u64 = 1024;
/// The approximate bytes of a checkpoint per referenced body.
const REFERENCE_BYTES: u64 = 28;
/// The space of the smallest checkpoint, which is one block of the file system.
const CHECKPOINT_BYTES_MIN: u64 = 4096;

/// The log counts as full from this segment number on. The remaining numbers let consumers empty
/// it.
pub(super) const NUMBERS_MAX: u32 = SegmentId::NUMBERS - (1 << 20);
/// Compaction becomes more eager once the free space is less than this multiple of the dead bytes.
const FREE_PER_DEAD_BYTE: u64 = 3;

/// The estimated size of the queue shards' next checkpoints, in bytes.
#[derive(Default)]
pub(super) struct Estimate {
    largest: u64,
    /// By how much the next checkpoints together exceed the checkpoints on disk.
    growth: u64,
    /// The total [`crate::machine::Machine::inline_bytes`] of the shards.
    inline: u64,
    /// The lowest value of `inline` since the disk last had space for publishes.
    inline_before: u64,
    shards: u64,
}

/// The uses of a full disk's reserve. Each use must leave a part of the reserve to the variants
/// below it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReserveUse {
    /// Publishes that were in flight when the disk filled up.
    LatePublishes,
    DeadLetters,
    /// Changes of definitions. They may use the reserve because deleting a queue frees space.
    Definitions,
    /// Batches that a leader has appended. They hold up all settles until a majority has them.
    Uncommitted,
}

impl Log {
    /// The disk space that publishes may use. `None` means that the disk is full, so that only the
    /// reserve of two segments and the space for checkpoints remain.
    #[must_use]
    pub fn space_for_publishes(&self) -> Option<u64> {
        let (free, kept) = (self.free_disk_bytes, self.kept_bytes());
        // The result leaves out recycled segments, because an entry that needs a segment of its own
        // cannot use one.
        let enough =
            free.saturating_add(self.recycled_bytes()) >= kept && free >= self.free_disk_limit;
        (enough && !self.full && !self.is_used_up)
            .then(|| free.saturating_sub(kept.max(self.free_disk_limit)))
    }

    fn kept_bytes(&self) -> u64 {
        let segment = u64::from(self.options.segment_bytes);
        // Without a margin, the smallest growth of checkpoints would take a whole segment from dead
        // letters.
        let margin = self.checkpoints.bytes_max() + segment / 4;
        2 * segment + self.checkpoint_reserve() + margin + self.promised_bytes()
    }

    fn recycled_bytes(&self) -> u64 {
        u64::from(self.options.segment_bytes) * self.recycled.len() as u64
    }

    /// The free space below which the disk counts as full.
    #[must_use]
    pub fn full_below(&self) -> u64 {
        self.kept_bytes()
            .saturating_sub(self.recycled_bytes())
            .max(self.free_disk_limit)
    }

    /// [`Self::space_for_publishes`] including the segments that wait to be reused.
    #[must_use]
    pub fn space_with_recycled(&self) -> Option<u64> {
        self.space_for_publishes()
            .map(|_| self.free_disk_bytes.saturating_sub(self.full_below()))
    }

    /// Sets the free space that the operator wants publishes to leave.
    pub fn set_free_disk_limit(&mut self, bytes: u64) {
        self.free_disk_limit = bytes;
    }

    /// While a replica waits for space, the log frees segments as eagerly as on a full disk.
    pub fn set_space_wanted(&mut self, is_wanted: bool) {
        self.is_space_wanted = is_wanted;
    }

    pub(super) fn is_short_of_space(&self) -> bool {
        self.is_space_wanted || self.space_for_publishes().is_none()
    }

    /// Bytes that a replica may fetch to catch up.
    #[must_use]
    pub fn space_for_catch_up(&self, may_use_reserve: bool) -> u64 {
        let segment = u64::from(self.options.segment_bytes);
        let kept = match may_use_reserve {
            true => segment + self.checkpoint_reserve(),
            false => {
                (self.kept_bytes() - self.recycled_bytes().min(segment)).max(self.free_disk_limit)
            }
        };
        self.free_disk_bytes.saturating_sub(kept)
    }

    /// The disk space that fetched bodies take, with their records and two checkpoints.
    #[must_use]
    pub fn adopted_bytes(body_bytes: u64, references: u64) -> u64 {
        body_bytes + references * (u64::from(HEAD_BYTES) + 2 * REFERENCE_BYTES)
    }

    /// Bytes of the shard's live messages. A body counts once for each queue that has it.
    #[must_use]
    pub fn referenced_bytes(&self, shard: ShardId) -> u64 {
        self.references.get(&shard).map_or(0, |it| it.bytes)
    }

    /// Whether a publish of this size fits without using the reserve.
    #[must_use]
    pub fn has_space_for(&self, bytes: usize) -> bool {
        let free_space = self.space_for_publishes();
        free_space.is_some_and(|free_space| free_space >= self.extra_space_for(bytes))
    }

    /// Bytes of the reserve that are left for this use.
    #[must_use]
    pub fn reserve_for(&self, purpose: ReserveUse) -> u64 {
        let segment = u64::from(self.options.segment_bytes);
        let kept = match purpose {
            ReserveUse::LatePublishes => segment * 3 / 2,
            ReserveUse::DeadLetters => segment / 2,
            ReserveUse::Definitions => segment / 4,
            ReserveUse::Uncommitted => segment / 8,
        };
        let mut left = self.left_beside(kept);
        if self.main.wants_file().is_some() {
            // Only existing files are counted, because creating the next file may fail. Entries
            // that wait for it would then hold up all settles.
            left = left.min(
                self.main
                    .bytes_ahead()
                    .saturating_sub(kept.min(self.main.capacity() / 4)),
            );
        }
        left.saturating_sub(self.promised_bytes())
    }

    /// The bytes that a leader may still append for publishes that its own node has already
    /// accepted.
    #[must_use]
    pub fn space_for_accepted(&self) -> u64 {
        self.left_beside(u64::from(self.options.segment_bytes) / 2)
            .saturating_sub(self.promised_bytes())
    }

    /// The largest entry that leaves `kept` bytes. An entry cannot span two files.
    fn left_beside(&self, kept: u64) -> u64 {
        let segment = u64::from(self.options.segment_bytes);
        let new_file = self
            .free_disk_bytes
            .saturating_sub(self.checkpoint_reserve() + segment / 8);
        let largest = self
            .main
            .largest_gap()
            .max(new_file)
            .max(self.recycled_bytes().min(segment));
        self.available_bytes().saturating_sub(kept).min(largest)
    }

    /// Whether a batch of this size fits, if necessary into the reserve.
    #[must_use]
    pub fn admits(&self, purpose: ReserveUse, bytes: usize) -> bool {
        self.has_space_for(bytes)
            || self.reserve_for(purpose) > self.extra_space_for(bytes).max(bytes as u64)
    }

    /// Reserves space for entries of this size, which will be appended before the step ends.
    pub fn expect_entries(&mut self, bytes: usize) {
        self.arriving_bytes += bytes as u64;
    }

    /// Bytes that will be written, and that the measured free space does not reflect yet.
    fn promised_bytes(&self) -> u64 {
        self.arriving_bytes + self.main.unrequested_bytes()
    }

    /// The bytes that the log can still take, in existing files and in files that can be created.
    fn available_bytes(&self) -> u64 {
        let new = self
            .free_disk_bytes
            .saturating_sub(self.checkpoint_reserve());
        let mut files = self.main.bytes_ahead() + self.creating.unwrap_or(0);
        if !self.checkpoints_lack_space() {
            files += self.recycled_bytes();
        }
        files.saturating_add(if self.full { 0 } else { new })
    }

    /// Whether the open segment should be closed early, because it holds much of the reserve and
    /// few live messages.
    fn tail_holds_reserve(&self) -> bool {
        let (tail, segment) = (self.main.tail(), u64::from(self.options.segment_bytes));
        let used = u64::from(tail.offset());
        self.available_bytes() < segment
            && used > segment / 4
            && self.store.segments.copy_bytes(tail.number()) < used / 4
    }

    /// The extra disk space that a publish of this size needs on each voter. It is 0 unless the
    /// publish needs a segment of its own.
    #[must_use]
    pub fn extra_space_for(&self, bytes: usize) -> u64 {
        let fits = bytes as u64 + LARGE_MARGIN_BYTES <= u64::from(self.options.segment_bytes);
        if fits { 0 } else { 2 * bytes as u64 }
    }

    /// Records the measured free space of the file system.
    pub fn set_free_disk(&mut self, bytes: u64) {
        let was_short = self.space_for_publishes().is_none();
        self.free_disk_bytes = bytes.saturating_sub(self.creating.unwrap_or(0));
        if self.free_disk_bytes > 2 * u64::from(self.file_bytes_min()) {
            self.full = false;
        }
        self.spend(self.compacted.pending_bytes());
        if self.is_short_of_space() && self.has_dead_copies() {
            self.abandon_copies();
        }
        if self.tail_holds_reserve() {
            self.main.seal_early();
        }
        self.is_used_up = self.highest_number() >= NUMBERS_MAX;
        let dead_bytes = self.store.segments.dead_bytes() + self.store.compacted.dead_bytes();
        self.has_much_dead_space = self.wastes_space(dead_bytes);
        if was_short || self.is_short_of_space() || self.has_much_dead_space {
            self.needs_check = true;
            self.copies.needs_check = true;
        }
    }

    pub(super) fn wastes_space(&self, dead_bytes: u64) -> bool {
        self.space_with_recycled().unwrap_or(0) / FREE_PER_DEAD_BYTE < dead_bytes
    }

    pub(super) fn highest_number(&self) -> u32 {
        self.main
            .tail()
            .number()
            .max(self.compacted.tail().number())
    }

    pub(super) fn note_checkpoint_references(&mut self, shard: ShardId) {
        let references = self.references.entry(shard).or_default();
        (references.checkpointed, references.added) = (references.count, 0);
    }

    /// The size of the shard's last checkpoint, corrected for the messages that it has gained or
    /// lost since.
    pub(super) fn next_checkpoint_bytes(&self, shard: ShardId) -> u64 {
        let references = self.references.get(&shard);
        let (now, then) = references.map_or((0, 0), |it| (it.count, it.checkpointed));
        let rest = self
            .checkpoints
            .bytes(shard)
            .saturating_sub(then * REFERENCE_BYTES);
        rest + now * REFERENCE_BYTES
    }

    /// Estimates the size of the next checkpoints, which may be far larger than the previous ones.
    /// It uses the referenced bodies and each shard's [`crate::machine::Machine::inline_bytes`].
    pub fn estimate_checkpoints(&mut self, shards: impl IntoIterator<Item = (ShardId, u64)>) {
        let mut next = Estimate::default();
        for (shard, inline) in shards {
            let references = self.references.get(&shard).map_or(0, |it| it.count);
            let bytes = references * REFERENCE_BYTES + inline;
            next.largest = next.largest.max(bytes);
            next.growth += bytes.saturating_sub(self.checkpoints.bytes(shard));
            next.inline += inline;
            next.shards += 1;
        }
        next.inline_before = match self.space_for_publishes() {
            Some(_) => next.inline,
            None => next.inline.min(self.estimate.inline_before),
        };
        self.estimate = next;
    }

    /// The value of [`crate::machine::Context::allowance`]. `is_blocked` means that other nodes'
    /// disks are full.
    #[must_use]
    pub fn allowance(&self, is_blocked: bool) -> Option<Allowance> {
        (is_blocked || self.space_for_publishes().is_none()).then(|| {
            let all = u64::from(self.options.segment_bytes) / 16;
            let grown = self.estimate.inline - self.estimate.inline_before;
            Allowance {
                own: all / self.estimate.shards.max(1),
                shared: if grown < 2 * all { all } else { 0 },
            }
        })
    }

    /// The space that checkpoints need: all may grow, and one is written while its predecessor
    /// exists.
    fn checkpoint_need(&self) -> u64 {
        self.estimate.growth + self.checkpoints.bytes_max().max(self.estimate.largest)
    }

    /// The space that a new file must leave for checkpoints, with a margin for further growth.
    fn checkpoint_reserve(&self) -> u64 {
        self.checkpoint_need() + u64::from(self.options.segment_bytes) / 8
    }

    pub(super) fn checkpoints_lack_space(&self) -> bool {
        self.free_disk_bytes <= self.checkpoint_need() + CHECKPOINT_BYTES_MIN
    }

    /// Whether a recycled segment must be deleted so that a checkpoint or compaction can free
    /// others. Otherwise it is kept, because another program may be filling the disk, and settles
    /// and the next start need a file.
    pub(super) fn needs_recycled_space(&self) -> bool {
        let covers = &self.checkpoints.covers;
        let has_victim = || {
            self.store
                .segments
                .victim(Urgency::High, u64::MAX, covers)
                .is_some()
        };
        if self.recycled.is_empty() || self.main.waits_for_file() {
            return false;
        }
        self.copies_lack_space()
            || self.checkpoints_lack_space() && (self.due_to_free().is_some() || has_victim())
    }

    /// Whether compaction would free space, but stands still because no copies fit.
    fn copies_lack_space(&self) -> bool {
        let series = [&self.store.segments, &self.store.compacted];
        let space = self.space_for_copies();
        let smallest = || {
            series
                .iter()
                .filter_map(|it| it.smallest_victim_bytes())
                .min()
        };
        self.is_short_of_space()
            && self.copies.reserved_bytes() == 0
            && smallest().is_some_and(|bytes| bytes > space)
    }

    /// Whether checkpoints and the current compaction still fit after `bytes` are used.
    pub(super) fn leaves_reserve(&self, bytes: u64) -> bool {
        let copies = self.copies.reserved_bytes();
        self.free_disk_bytes >= bytes + copies + self.checkpoint_reserve()
    }

    /// The space that one segment's copies may use. Compaction frees space only if all copies fit
    /// together with the checkpoints that are written meanwhile.
    pub(super) fn space_for_copies(&self) -> u64 {
        let meanwhile = u64::from(self.options.segment_bytes) / 8;
        self.free_disk_bytes
            .saturating_sub(self.checkpoint_need().min(meanwhile))
    }

    /// A checkpoint frees space, so it may be tried even if a segment could not be created.
    pub(super) fn has_space_for_checkpoint(&self) -> bool {
        !self.full || self.free_disk_bytes > self.checkpoints.bytes_max()
    }

    /// Deducts newly used space immediately, because the free space is measured only periodically.
    pub(super) fn spend(&mut self, bytes: u64) {
        self.free_disk_bytes = self.free_disk_bytes.saturating_sub(bytes);
    }

    /// Records that an operation failed for lack of space. The free space counts as 0 until the
    /// next measurement.
    pub(super) fn found_full(&mut self) {
        self.full = true;
        self.free_disk_bytes = 0;
    }
}
