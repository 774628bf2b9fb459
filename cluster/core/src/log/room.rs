//! Who may take what a disk has left. No segment is freed without a checkpoint, so that its room is
//! the last to go.
//!
//! Invariants:
//! - publishes leave two segments to what makes room, which leaves half of one to settles;
//! - a file of the log takes a checkpoint's room only when entries wait for it;
//! - while that room is short, a dead segment is kept for those entries, or goes to a checkpoint.

use crate::ids::ShardId;
use crate::log::Log;
use crate::machine::Allowance;

/// What a segment holds beside the payload of an only entry: its head, marks and a seal.
const LARGE_MARGIN_BYTES: u64 = 1024;
/// Bytes of a checkpoint for each body that it refers to, about.
const REFERENCE_BYTES: u64 = 28;
/// A block of the file system.
const CHECKPOINT_BYTES_MIN: u64 = 4096;

/// The next checkpoints of the queues' shards, in bytes.
#[derive(Default)]
pub(super) struct Estimate {
    largest: u64,
    /// What they have beyond those on disk, together.
    growth: u64,
    /// Their inline bytes; and those when publishes last found room, or the fewest since.
    inline: u64,
    inline_before: u64,
    shards: u64,
}

impl Log {
    /// Bytes of disk that publishes may take; `None` when they may not come: settles and votes
    /// may always, and find two segments and a checkpoint's room kept for them.
    #[must_use]
    pub fn room_for_publishes(&self) -> Option<u64> {
        let segment = u64::from(self.options.segment_bytes);
        // A margin, or the least growth of checkpoints would cost dead letters a whole segment.
        let margin = self.checkpoints.bytes_max() + segment / 4;
        let kept = 2 * segment + self.checkpoint_reserve() + margin + self.promised_bytes();
        // No entry that wants a segment of its own finds room there.
        let spare = segment * self.recycled.len() as u64;
        let enough = self.free_disk_bytes.saturating_add(spare) >= kept;
        (enough && !self.full).then(|| self.free_disk_bytes.saturating_sub(kept))
    }

    /// Whether a publish of so many bytes finds room.
    #[must_use]
    pub fn has_room_for(&self, bytes: usize) -> bool {
        let room = self.room_for_publishes();
        room.is_some_and(|room| room >= self.room_wanted(bytes))
    }

    /// Whether what makes room finds some, now that publishes find none: a queue that is to go, or
    /// so many bytes of dead letters. It may fill all files that can be had but half a segment,
    /// which is for settles: three eighths, where the next file then finds no room.
    #[must_use]
    pub fn has_room_to_make_room(&self, bytes: usize) -> bool {
        let segment = u64::from(self.options.segment_bytes);
        let kept = segment / 2 + bytes as u64 + self.promised_bytes();
        self.room_wanted(bytes) == 0 && self.bytes_in_files() >= kept
    }

    /// Room for dead letters that were admitted, held until they are appended: all shards may send
    /// theirs before the first are.
    pub fn hold_room(&mut self, bytes: usize) {
        self.admitted_bytes += bytes as u64;
    }

    /// Bytes that are to be written, and that the disk does not show yet.
    fn promised_bytes(&self) -> u64 {
        self.admitted_bytes + self.main.unasked_bytes()
    }

    /// Bytes that the log's next files take, those that are there and those that can be made.
    fn bytes_in_files(&self) -> u64 {
        let segment = u64::from(self.options.segment_bytes);
        let free = self.free_disk_bytes;
        let new = if self.full {
            0
        } else {
            free.saturating_sub(self.checkpoint_reserve()) / segment
        };
        let is_renaming = self.creating == Some(0);
        let is_zeroing = self.creating.is_some() && !is_renaming;
        let mut hoped = segment * (new + u64::from(is_zeroing));
        // A file that is due may find no room. Entries for it would then wait, and behind them the
        // settles that make room: until it is there it counts for little.
        if self.main.wants_file().is_some() {
            hoped = hoped.min(segment / 8);
        }
        let mut spare = u64::from(is_renaming);
        if !self.checkpoints_lack_room() {
            spare += self.recycled.len() as u64;
        }
        self.main.bytes_ahead() + segment * spare + hoped
    }

    /// Bytes that a publish of so many wants on this disk, and on those of other voters, beside
    /// what is kept: none where it fits into a segment, else a segment of its own.
    #[must_use]
    pub fn room_wanted(&self, bytes: usize) -> u64 {
        let fits = bytes as u64 + LARGE_MARGIN_BYTES <= u64::from(self.options.segment_bytes);
        if fits { 0 } else { 2 * bytes as u64 }
    }

    /// What the file system has left.
    pub fn set_free_disk(&mut self, bytes: u64) {
        let was_short = self.room_for_publishes().is_none();
        self.free_disk_bytes = bytes.saturating_sub(self.creating.unwrap_or(0));
        if self.free_disk_bytes > u64::from(self.options.segment_bytes) {
            self.full = false;
        }
        self.spend(self.compacted.pending_bytes());
        // A batch that its leader refuses is never appended.
        self.admitted_bytes /= 2;
        if self.room_for_publishes().is_none() && self.has_dead_copies() {
            self.abandon_copies();
        }
        if was_short || self.room_for_publishes().is_none() {
            self.looking = true;
            self.copies.look = true;
        }
    }

    /// An estimate of the next checkpoints, from the bodies that are held and the machines'
    /// [`crate::machine::Machine::inline_bytes`]: the last ones may be far smaller.
    pub fn estimate_checkpoints(&mut self, shards: impl IntoIterator<Item = (ShardId, u64)>) {
        let mut next = Estimate::default();
        for (shard, inline) in shards {
            let references = self.references.get(&shard).copied().unwrap_or(0);
            let bytes = references * REFERENCE_BYTES + inline;
            next.largest = next.largest.max(bytes);
            next.growth += bytes.saturating_sub(self.checkpoints.bytes(shard));
            next.inline += inline;
            next.shards += 1;
        }
        next.inline_before = match self.room_for_publishes() {
            Some(_) => next.inline,
            None => next.inline.min(self.estimate.inline_before),
        };
        self.estimate = next;
    }

    /// See [`crate::machine::Context::allowance`].
    #[must_use]
    pub fn allowance(&self) -> Option<Allowance> {
        self.room_for_publishes().is_none().then(|| {
            let all = u64::from(self.options.segment_bytes) / 16;
            let grown = self.estimate.inline - self.estimate.inline_before;
            Allowance {
                own: all / self.estimate.shards.max(1),
                shared: if grown < 2 * all { all } else { 0 },
            }
        })
    }

    /// Bytes that checkpoints need: all may grow, and one is written beside its last.
    fn checkpoint_need(&self) -> u64 {
        self.estimate.growth + self.checkpoints.bytes_max().max(self.estimate.largest)
    }

    /// Bytes that a new file leaves them, as they go on growing.
    fn checkpoint_reserve(&self) -> u64 {
        self.checkpoint_need() + u64::from(self.options.segment_bytes) / 8
    }

    pub(super) fn checkpoints_lack_room(&self) -> bool {
        self.free_disk_bytes <= self.checkpoint_need() + CHECKPOINT_BYTES_MIN
    }

    /// Whether a dead segment's room is wanted by what frees others. Without that it is kept:
    /// another program may be filling the disk, and settles and the next start need a file.
    pub(super) fn needs_recycled_room(&self) -> bool {
        let covers = &self.checkpoints.covers;
        let has_victim = || self.store.segments.victim(0, u64::MAX, covers).is_some();
        !self.recycled.is_empty()
            && self.checkpoints_lack_room()
            && !self.main.waits_for_file()
            && (self.due_to_free().is_some() || has_victim())
    }

    /// Whether checkpoints and the copies under way have their room after so many bytes are taken.
    pub(super) fn leaves_reserve(&self, bytes: u64) -> bool {
        let sparse = u64::from(self.options.segment_bytes) / 4;
        let copies = if self.copies.are_under_way() {
            sparse
        } else {
            0
        };
        self.free_disk_bytes >= bytes + copies + self.checkpoint_reserve()
    }

    /// Bytes that a segment's copies may take. They free more, but only if all of them fit beside
    /// the checkpoints of that time.
    pub(super) fn room_for_copies(&self) -> u64 {
        let meanwhile = u64::from(self.options.segment_bytes) / 8;
        self.free_disk_bytes
            .saturating_sub(self.checkpoint_need().min(meanwhile))
    }

    /// A checkpoint is what makes room: it is tried as well where a segment found none.
    pub(super) fn has_room_for_a_checkpoint(&self) -> bool {
        !self.full || self.free_disk_bytes > self.checkpoints.bytes_max()
    }

    /// A file takes its room at once; how much there is, is looked at more seldom.
    pub(super) fn spend(&mut self, bytes: u64) {
        self.free_disk_bytes = self.free_disk_bytes.saturating_sub(bytes);
    }

    /// The disk said so; what it has left is not known before it is looked at again.
    pub(super) fn found_full(&mut self) {
        self.full = true;
        self.free_disk_bytes = 0;
    }
}
