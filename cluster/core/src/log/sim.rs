//! A deterministic simulated disk. It delays and reorders completions, tears unsynced writes on
//! power loss, corrupts data, fills up and hangs.
//!
//! Reads go through a simulated page cache. After a failed sync, the cache treats the lost pages as
//! clean, so only writing them again makes them durable. Creations, renames and removals are
//! durable once the directory is synced. Until then a power failure can undo the latest ones.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::log::checkpoint_file::{Reader, Step};
use crate::log::disk::{Completion, Data, DiskError, FileName, Op, Queue, RecoveryDisk};

const SECTOR: usize = 512;

/// A disk in memory. The test decides when an operation completes ([`SimDisk::complete_one`]).
#[derive(Clone)]
pub struct SimDisk {
    random: u64,
    files: BTreeMap<FileName, File>,
    /// The changes to the directory since its last sync, oldest first.
    changes: Vec<Change>,
    waiting: Vec<Op>,
    bytes_limit: u64,
    stalled: bool,
    failing: bool,
    /// Sectors that cannot be read.
    broken: BTreeSet<(FileName, u64)>,
    /// The next sync fails.
    failing_sync: bool,
    /// A sync of this process has failed.
    failed_sync: bool,
    /// The total bytes written, for tests that measure them.
    written_bytes: u64,
}

#[derive(Clone, Default)]
struct File {
    data: Vec<u8>,
    synced_len: usize,
    /// The previous contents of the sectors that were written since the last sync.
    unsynced: BTreeMap<usize, Vec<u8>>,
    /// The contents on disk of the sectors whose sync failed.
    lost: BTreeMap<usize, Vec<u8>>,
}

/// A change to the directory, with the data needed to undo it.
#[derive(Clone)]
enum Change {
    /// A file was created, and may have replaced another.
    Created(FileName, Option<File>),
    /// A file was renamed, and may have replaced another.
    Renamed(FileName, FileName, Option<File>),
    Removed(FileName, File),
}

impl SimDisk {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            random: seed,
            files: BTreeMap::new(),
            changes: Vec::new(),
            waiting: Vec::new(),
            bytes_limit: u64::MAX,
            stalled: false,
            failing: false,
            broken: BTreeSet::new(),
            failing_sync: false,
            failed_sync: false,
            written_bytes: 0,
        }
    }

    /// A random number below `bound`.
    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.random;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (word ^ (word >> 31)) % bound.max(1)
    }

    /// Queues an operation, which takes effect when it completes.
    pub fn submit(&mut self, op: Op) {
        self.waiting.push(op);
    }

    /// The operations that have not completed yet.
    #[must_use]
    pub fn waiting(&self) -> &[Op] {
        &self.waiting
    }

    /// Completes the first operation of a random queue. Returns `None` while the disk is stalled or
    /// has no operations.
    pub fn complete_one(&mut self) -> Option<Completion> {
        if self.stalled || self.waiting.is_empty() {
            return None;
        }
        let queues = [Queue::Log, Queue::Bulk, Queue::Read];
        let heads: Vec<usize> = queues
            .iter()
            .filter_map(|queue| self.waiting.iter().position(|op| op.queue() == *queue))
            .collect();
        let at = heads[self.below(heads.len() as u64) as usize];
        let op = self.waiting.remove(at);
        let token = op.token();
        let part = matches!(op.file(), FileName::CheckpointPart { .. });
        let changes = !matches!(op, Op::Write { .. } | Op::Read { .. });
        let result = self.run(op);
        if changes && !part && result.is_ok() {
            self.changes.clear();
        }
        Some(Completion { token, result })
    }

    fn run(&mut self, op: Op) -> Result<Data, DiskError> {
        if self.failing {
            return Err(failure());
        }
        match op {
            Op::Create { file, zeroed, .. } => {
                self.check_space(zeroed)?;
                let data = vec![0; zeroed as usize];
                let before = self.files.insert(file, File::synced(data));
                self.changes.push(Change::Created(file, before));
            }
            Op::Write {
                file,
                offset,
                contents,
                sync,
                ..
            } => self.write(file, offset, &contents.to_vec(), sync)?,
            Op::Read {
                file, offset, len, ..
            } if self.is_broken(file, offset, len.into()) => {
                return Err(DiskError::Io("a sector cannot be read".to_owned()));
            }
            Op::Read {
                file, offset, len, ..
            } => return self.read(file, offset, len as usize).map(Data::Bytes),
            Op::Rename { from, to, .. } => {
                let moved = self.files.remove(&from).ok_or_else(|| missing(from))?;
                let before = self.files.insert(to, moved);
                self.changes.push(Change::Renamed(from, to, before));
            }
            Op::Remove { file, .. } => self.remove_file(file),
        }
        Ok(Data::Done)
    }

    fn remove_file(&mut self, name: FileName) {
        if let Some(file) = self.files.remove(&name) {
            self.changes.push(Change::Removed(name, file));
        }
    }

    fn check_space(&self, bytes: u64) -> Result<(), DiskError> {
        if self.used_bytes() + bytes > self.bytes_limit {
            return Err(DiskError::Full);
        }
        Ok(())
    }

    fn write(
        &mut self,
        name: FileName,
        offset: u64,
        bytes: &[u8],
        sync: bool,
    ) -> Result<(), DiskError> {
        let len = bytes.len();
        let end = offset as usize + len;
        let grows = self
            .len(name)
            .map_or(0, |have| end.saturating_sub(have as usize));
        self.check_space(grows as u64)?;
        self.written_bytes += len as u64;
        let file = self.files.get_mut(&name).ok_or_else(|| missing(name))?;
        file.put(offset as usize, bytes);
        if !sync {
            return Ok(());
        }
        if std::mem::take(&mut self.failing_sync) {
            file.fail_sync();
            self.failed_sync = true;
            return Err(failure());
        }
        file.sync();
        Ok(())
    }

    /// Simulates a power failure. Each pending operation is lost, or happens without a completion.
    /// All, none or a random subset of the unsynced sectors survive.
    pub fn crash(&mut self) {
        self.failing = false;
        (self.failing_sync, self.failed_sync) = (false, false);
        self.stalled = false;
        for op in std::mem::take(&mut self.waiting) {
            let reached_the_disk = self.below(2) == 0;
            if reached_the_disk {
                self.begin(op);
            }
        }
        let kept = self.below(self.changes.len() as u64 + 1) as usize;
        for change in self.changes.split_off(kept).into_iter().rev() {
            self.undo(change);
        }
        self.changes.clear();
        let names: Vec<FileName> = self.files.keys().copied().collect();
        for name in names {
            self.tear(name);
        }
    }

    /// Performs an operation without syncing it and without a completion.
    fn begin(&mut self, op: Op) {
        let created = match &op {
            Op::Create { file, .. } => Some(*file),
            _ => None,
        };
        let done = self.run(unsynced(op)).is_ok();
        if let Some(file) = created.and_then(|created| self.files.get_mut(&created))
            && done
        {
            file.synced_len = 0;
        }
    }

    fn undo(&mut self, change: Change) {
        let (name, before) = match change {
            Change::Created(name, before) => {
                self.files.remove(&name);
                (name, before)
            }
            Change::Renamed(from, to, before) => {
                if let Some(moved) = self.files.remove(&to) {
                    self.files.insert(from, moved);
                }
                (to, before)
            }
            Change::Removed(name, file) => (name, Some(file)),
        };
        if let Some(before) = before {
            self.files.insert(name, before);
        }
    }

    /// Simulates the death of the process. A prefix of each queue's pending operations takes
    /// effect. Written data stays in the page cache, and is not synced.
    pub fn kill(&mut self) {
        (self.failing_sync, self.failed_sync) = (false, false);
        let waiting = std::mem::take(&mut self.waiting);
        for queue in [Queue::Log, Queue::Bulk] {
            let mut left = self.below(waiting.len() as u64 + 1);
            for op in waiting.iter().filter(|op| op.queue() == queue) {
                if left == 0 {
                    break;
                }
                left -= 1;
                self.begin(op.clone());
            }
        }
    }

    fn tear(&mut self, name: FileName) {
        let mode = self.below(3);
        let Some(file) = self.files.get_mut(&name) else {
            return;
        };
        let unsynced = std::mem::take(&mut file.unsynced);
        let never_written = std::mem::take(&mut file.lost);
        let keeps_length = mode != 0;
        let torn: Vec<(usize, Vec<u8>)> = unsynced
            .into_iter()
            .filter(|_| match mode {
                0 => true,
                1 => false,
                _ => self.below(2) == 0,
            })
            .collect();
        let Some(file) = self.files.get_mut(&name) else {
            return;
        };
        for (sector, before) in torn.into_iter().chain(never_written) {
            let start = sector * SECTOR;
            let end = (start + SECTOR).min(file.data.len());
            if start < end {
                file.data[start..end].fill(0);
                let kept = before.len().min(end - start);
                file.data[start..start + kept].copy_from_slice(&before[..kept]);
            }
        }
        if !keeps_length {
            file.data.truncate(file.synced_len);
        }
        file.sync();
    }

    /// While this is set, no operation completes.
    pub fn set_stalled(&mut self, stalled: bool) {
        self.stalled = stalled;
    }

    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.stalled
    }

    /// While this is set, every operation fails.
    pub fn set_failing(&mut self, failing: bool) {
        self.failing = failing;
    }

    /// Makes the next sync fail. Its data then exists only in the page cache, even if later syncs
    /// succeed.
    pub fn set_failing_sync(&mut self, failing: bool) {
        self.failing_sync = failing;
    }

    /// Whether a sync has failed since the last call.
    pub fn take_failed_sync(&mut self) -> bool {
        std::mem::take(&mut self.failed_sync)
    }

    /// Whether a power failure could undo a write to the main log.
    #[must_use]
    pub fn has_unsynced_log(&self) -> bool {
        self.files.iter().any(|(name, file)| {
            matches!(name, FileName::Segment(id) if !id.is_compacted())
                && !(file.unsynced.is_empty() && file.lost.is_empty())
        })
    }

    /// Sets the capacity of the disk.
    pub fn set_bytes_limit(&mut self, bytes_limit: u64) {
        self.bytes_limit = bytes_limit;
    }

    /// Flips one bit on the disk. Returns false if the file has no such byte.
    pub fn flip_bit(&mut self, file: FileName, offset: u64, bit: u8) -> bool {
        let file = self.files.get_mut(&file);
        let Some(byte) = file.and_then(|file| file.data.get_mut(offset as usize)) else {
            return false;
        };
        *byte ^= 1 << (bit % 8);
        true
    }

    /// The segments that only hold bodies: the compacted ones, and those that recovery no longer
    /// replays.
    #[must_use]
    pub fn old_segments(&self) -> Vec<FileName> {
        let replay_from = |(name, file): (&FileName, &File)| {
            let FileName::Checkpoint { number, .. } = name else {
                return None;
            };
            match Reader::new(*number).step(&file.data) {
                Ok(Step::Header(header)) => Some(header.replay_from),
                _ => None,
            }
        };
        let from = self.files.iter().filter_map(replay_from).max();
        let is_old = |name: &FileName| match name {
            FileName::Segment(id) => id.is_compacted() || id.number() < from.unwrap_or(0),
            _ => false,
        };
        self.files.keys().copied().filter(is_old).collect()
    }

    /// Makes reads of the sector at this offset fail, except during recovery.
    pub fn break_sector(&mut self, file: FileName, offset: u64) {
        self.broken.insert((file, offset / SECTOR as u64));
    }

    fn is_broken(&self, file: FileName, offset: u64, len: u64) -> bool {
        let first = offset / SECTOR as u64;
        let last = (offset + len.max(1) - 1) / SECTOR as u64;
        let broken = self.broken.range((file, first)..=(file, last));
        broken.count() > 0
    }

    /// The total size of all files.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.files.values().map(|file| file.data.len() as u64).sum()
    }

    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        self.bytes_limit.saturating_sub(self.used_bytes())
    }

    /// The total bytes written to this disk.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    #[must_use]
    pub fn names(&self) -> Vec<FileName> {
        self.files.keys().copied().collect()
    }

    /// The length of a file, if it exists.
    #[must_use]
    pub fn len(&self, file: FileName) -> Option<u64> {
        self.files.get(&file).map(|file| file.data.len() as u64)
    }

    /// Whether the disk has no files.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Creates a synced file, for fixtures.
    pub fn put(&mut self, file: FileName, data: Vec<u8>) {
        self.files.insert(file, File::synced(data));
    }
}

impl File {
    fn synced(data: Vec<u8>) -> Self {
        Self {
            synced_len: data.len(),
            data,
            unsynced: BTreeMap::new(),
            lost: BTreeMap::new(),
        }
    }

    fn put(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if bytes.is_empty() {
            return;
        }
        for sector in offset / SECTOR..=(end - 1) / SECTOR {
            let start = (sector * SECTOR).min(self.data.len());
            let stop = (start + SECTOR).min(self.data.len());
            let lost = self.lost.remove(&sector);
            let before = &self.data[start..stop];
            self.unsynced
                .entry(sector)
                .or_insert_with(|| lost.unwrap_or_else(|| before.to_vec()));
        }
        if self.data.len() < end {
            self.data.resize(end, 0);
        }
        self.data[offset..end].copy_from_slice(bytes);
    }

    fn fail_sync(&mut self) {
        self.lost.append(&mut self.unsynced);
    }

    fn sync(&mut self) {
        self.unsynced.clear();
        self.synced_len = self.data.len();
    }
}

/// Removes the sync from a write, because an interrupted write is not synced.
fn unsynced(mut op: Op) -> Op {
    if let Op::Write { sync, .. } = &mut op {
        *sync = false;
    }
    op
}

fn failure() -> DiskError {
    DiskError::Io("input/output error".to_owned())
}

fn missing(file: FileName) -> DiskError {
    DiskError::Io(format!("{file} does not exist"))
}

impl RecoveryDisk for SimDisk {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.changes.clear();
        let sized = |(name, file): (&FileName, &File)| (*name, file.data.len() as u64);
        Ok(self.files.iter().map(sized).collect())
    }

    fn read(&mut self, file: FileName, offset: u64, len: usize) -> Result<Bytes, DiskError> {
        let data = &self.files.get(&file).ok_or_else(|| missing(file))?.data;
        let start = (offset as usize).min(data.len());
        let end = start.saturating_add(len).min(data.len());
        Ok(Bytes::copy_from_slice(&data[start..end]))
    }

    fn write(&mut self, file: FileName, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        if let Entry::Vacant(name) = self.files.entry(file) {
            name.insert(File::default());
            self.changes.push(Change::Created(file, None));
        }
        Self::write(self, file, offset, bytes, false)
    }

    fn sync(&mut self, file: FileName) -> Result<(), DiskError> {
        let file = self.files.get_mut(&file).ok_or_else(|| missing(file))?;
        file.sync();
        self.changes.clear();
        Ok(())
    }

    fn truncate(&mut self, file: FileName, len: u64) -> Result<(), DiskError> {
        let file = self.files.get_mut(&file).ok_or_else(|| missing(file))?;
        file.data.truncate(len as usize);
        file.lost
            .retain(|sector, _| sector * SECTOR < file.data.len());
        file.sync();
        Ok(())
    }

    fn remove(&mut self, file: FileName) -> Result<(), DiskError> {
        self.remove_file(file);
        self.changes.clear();
        Ok(())
    }
}
