//! Who may take what a disk has left. No segment is freed without a checkpoint, so that its room is
//! the last to go.
//!
//! Invariants:
//! - publishes leave two segments to what makes room, which leaves half of one to settles;
//! - a file of the log takes a checkpoint's room only when entries wait for it;
//! - copies take it only for a segment that they free, which then goes back to the file system.

use crate::log::Log;

/// What a segment holds beside the payload of an only entry: its head, marks and a seal.
const LARGE_MARGIN_BYTES: u64 = 1024;
/// Bytes of a checkpoint for each body that it refers to, about.
const REFERENCE_BYTES: u64 = 28;

impl Log {
    /// Bytes of disk that publishes may take; `None` when they may not come: settles and votes
    /// may always, and find two segments and a checkpoint's room kept for them.
    #[must_use]
    pub fn room_for_publishes(&self) -> Option<u64> {
        let segment = u64::from(self.options.segment_bytes);
        // A margin, or the least growth of checkpoints would cost dead letters a whole segment.
        let margin = self.checkpoints.bytes_max() + segment / 4;
        let kept = 2 * segment + self.checkpoint_reserve() + margin + self.main.unasked_bytes();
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
        let kept = segment / 2 + bytes as u64 + self.main.unasked_bytes();
        self.room_wanted(bytes) == 0 && self.bytes_in_files() >= kept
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
        // settles that make room: until it is there it is good for a little, such as a deletion.
        if self.main.wants_file().is_some() {
            hoped = hoped.min(segment / 8);
        }
        let spare = self.recycled.len() as u64 + u64::from(is_renaming);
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
        if was_short || self.room_for_publishes().is_none() {
            self.looking = true;
            self.copies.look = true;
        }
    }

    /// An estimate of the next checkpoints, from the bodies that are held and the machines'
    /// [`crate::machine::Machine::inline_bytes`]: the last ones may be far smaller.
    pub fn estimate_checkpoints(&mut self, inline_bytes: u64) {
        let references = self.store.segments.references() + self.store.compacted.references();
        let bytes = references * REFERENCE_BYTES + inline_bytes;
        self.checkpoint_growth = bytes.saturating_sub(self.checkpoints.bytes_total());
    }

    /// See [`crate::machine::Context::allowance`].
    #[must_use]
    pub fn allowance(&self) -> Option<u64> {
        let is_short = self.room_for_publishes().is_none();
        is_short.then(|| u64::from(self.options.segment_bytes) / 16)
    }

    /// Bytes kept for checkpoints. Growth counts twice: it stays on disk, and is written again
    /// beside that.
    fn checkpoint_reserve(&self) -> u64 {
        let margin = u64::from(self.options.segment_bytes) / 8;
        self.checkpoints.bytes_max() + 2 * self.checkpoint_growth + margin
    }

    /// Whether checkpoints have their room after so many bytes are taken.
    pub(super) fn leaves_checkpoint_reserve(&self, bytes: u64) -> bool {
        self.free_disk_bytes >= bytes + self.checkpoint_reserve()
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
