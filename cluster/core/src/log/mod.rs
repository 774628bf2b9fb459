//! A lane's write-ahead log. One series of segments holds the entries of all shards and also serves
//! as the store of message bodies.
//!
//! The log does no I/O. It takes appends and completions, and returns disk operations
//! ([`Log::submit`]) and events ([`Log::pop_event`]).
//!
//! Invariants:
//! - Data reported by [`Event::Persisted`] is on disk.
//! - A segment is deleted only when durable checkpoints cover all its records and no machine
//!   references a body in it.
//! - Every referenced body is in memory, in its segment, or in a compacted record that names its
//!   owner.
//! - A body read from disk is returned only if its checksum matches. Otherwise it is [`Damaged`]
//!   and is requested from another node.

mod bodies;
mod check;
pub mod checkpoint_file;
mod checkpoints;
mod compaction;
mod damage;
pub mod disk;
mod disk_budget;
mod erasure;
mod memory;
mod operations;
mod position;
mod read_cache;
pub mod record;
mod record_index;
mod recovery;
mod recycled;
mod repair;
mod replay_limit;
mod runs;
mod segments;
mod series;
pub mod sim;
mod sync_times;
mod tail;
mod transfer;
mod write_cache;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::ids::{BodyLocation, Index, Instant, ShardId, Term};
use crate::log::bodies::Store;
use crate::log::checkpoint_file::{Header, Writer};
use crate::log::checkpoints::Checkpoints;
use crate::log::compaction::Copies;
use crate::log::disk::{DiskError, FileName, Token};
use crate::log::erasure::Erasure;
use crate::log::memory::Memory;
use crate::log::read_cache::Extents;
use crate::log::record::{HEAD_BYTES, Head, Kind};
use crate::log::recycled::Recycled;
use crate::log::segments::{Cover, Segments};
use crate::log::series::{Series, Setup};
use crate::log::write_cache::WriteCache;

pub use bodies::View;
pub use damage::Damaged;
pub use disk_budget::ReserveUse;
pub use position::Position;
pub use record::HardState;
pub use recovery::{CheckpointError, Item, Recovery};
pub use sync_times::WriteTimes;
pub use transfer::DurableCheckpoint;

/// Log bytes after which it is worth a look whether a checkpoint is due.
const LOOK_BYTES: u64 = 1 << 20;
/// What a checkpoint takes that has next to nothing in it.
const SMALL_CHECKPOINT_BYTES: u64 = 1 << 20;

/// How a lane's log is kept.
#[derive(Clone, Debug)]
pub struct Options {
    /// The log's identity: part of every checksum. Never changes for a folder.
    pub log: u64,
    /// Bytes of a segment's file.
    pub segment_bytes: u32,
    /// Sealed segments that are not worth a checkpoint or copying.
    pub segments_target: usize,
    /// Recent entries kept in memory, in bytes.
    pub recent_bytes: u64,
    /// Bodies read back from disk and kept for a while, in bytes.
    pub read_cache_bytes: u64,
    /// A shard's checkpoint is due after so many bytes of log, or twice its size if that is more.
    pub checkpoint_bytes: u64,
    /// Entries count as persisted when they are written, not when they are synced.
    pub sync_is_left_to_the_os: bool,
}

impl Options {
    /// The defaults for a log with this identity.
    #[must_use]
    pub fn new(log: u64) -> Self {
        Self {
            log,
            segment_bytes: 64 << 20,
            segments_target: 4,
            recent_bytes: 64 << 20,
            read_cache_bytes: 32 << 20,
            checkpoint_bytes: 64 << 20,
            sync_is_left_to_the_os: false,
        }
    }
}

/// What the log has to tell its lane.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// Everything appended before this position ([`Log::tail`] after the append) is durable.
    Persisted(Position),
    /// What the machine wanted under this key is in memory: call its `resume`.
    Resume { shard: ShardId, key: u64 },
    /// A body was copied: call the machine's `relocate`.
    Relocate(Relocation),
    /// The checkpoint is durable: entries up to `index` may be forgotten.
    CheckpointDurable { shard: ShardId, index: Index },
    /// The disk was full; the log gave the checkpoint up: call the machine's `checkpoint_abort`.
    CheckpointFailed { shard: ShardId },
    /// Part of the shard's newest checkpoint ([`Log::read_checkpoint`]).
    CheckpointRead {
        shard: ShardId,
        offset: u64,
        bytes: Bytes,
    },
}

/// A body that lies elsewhere now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Relocation {
    pub shard: ShardId,
    pub key: u64,
    pub id: u64,
    pub from: BodyLocation,
    pub to: BodyLocation,
}

/// Why the log cannot go on. Each of them ends the process.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot list the log's files: {source}")]
    List { source: DiskError },
    #[error("{action} of {file} failed: {source}")]
    Disk {
        action: &'static str,
        file: FileName,
        source: DiskError,
    },
    #[error("{file} is corrupt at byte {offset}: {cause}")]
    Corrupt {
        file: FileName,
        offset: u64,
        cause: String,
    },
}

/// Figures for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// Bytes of segment files, the log's and the compacted ones together.
    pub log_bytes: u64,
    /// Of these, bytes of messages that queues still have.
    pub live_bytes: u64,
    pub segments: u32,
    /// Recent entries in memory, in bytes.
    pub recent_bytes: u64,
    /// Bodies read back and kept, in bytes.
    pub read_cache_bytes: u64,
    /// Entries of unlogged shards, in bytes.
    pub memory_bytes: u64,
    /// Syncs of the log that were answered.
    pub syncs: u64,
}

/// See the module.
pub struct Log {
    options: Options,
    main: Series,
    compacted: Series,
    copies: Copies,
    store: Store,
    checkpoints: Checkpoints,
    /// Log bytes of each shard since its last checkpoint began.
    appended: BTreeMap<ShardId, u64>,
    /// The same, before the checkpoint under way began: it may fail.
    appended_before: u64,
    /// See [`Log::note_applied`].
    applied: BTreeMap<ShardId, Index>,
    /// Before these the log is of earlier replicas of their shards.
    floors: BTreeMap<ShardId, Position>,
    /// The shard to write a checkpoint of, as of the last look.
    wanted: Option<ShardId>,
    looking: bool,
    unlooked_bytes: u64,
    /// Where a replay begins according to the latest checkpoint.
    replay_from: u32,
    events: VecDeque<Event>,
    jobs: BTreeMap<Token, (Job, FileName)>,
    last_token: u64,
    /// From this segment on files have the usual size.
    first: u32,
    /// The next file is being made, which takes so many bytes that the disk may not show yet.
    creating: Option<u64>,
    creating_compacted: bool,
    recycled: Recycled,
    erasure: Erasure,
    free_disk_bytes: u64,
    /// See [`Log::set_free_disk_limit`].
    free_disk_limit: u64,
    /// See [`Log::set_space_wanted`].
    is_space_wanted: bool,
    sync_times: sync_times::SyncTimes,
    /// References of each shard to bodies on disk.
    references: BTreeMap<ShardId, bodies::References>,
    estimate: disk_budget::Estimate,
    /// See [`Log::expect_entries`].
    arriving_bytes: u64,
    /// Segments whose files are too small to be recycled.
    small_files: BTreeSet<u32>,
    /// A file could not be made or written for want of space.
    full: bool,
    /// See [`Log::adopted_losses`].
    adopted_losses: u64,
    /// Bodies of other nodes in place of damaged ones, on their way to the disk.
    repaired: VecDeque<repair::RepairedBody>,
    syncs: u64,
    /// Shards whose checkpoints are held, and how often.
    held: BTreeMap<ShardId, u32>,
    checkpoint_reads: VecDeque<transfer::Wanted>,
}

/// What an operation was for.
enum Job {
    Log,
    NextFile {
        number: u32,
    },
    Compacted,
    CompactedFile {
        number: u32,
    },
    Remove,
    Checkpoint,
    CheckpointRead {
        shard: ShardId,
        number: u64,
        offset: u64,
    },
    Read,
}

impl Log {
    /// A log in an empty folder.
    #[must_use]
    pub fn blank(options: Options) -> Self {
        let mut log = Self::starting_at(options, 1, 1);
        log.store.segments.begin(1);
        log
    }

    /// A log that goes on with these segments, which were never used.
    fn starting_at(options: Options, number: u32, compacted: u32) -> Self {
        let series = |compacted, number| {
            Series::new(&Setup {
                compacted,
                log: options.log,
                segment_bytes: options.segment_bytes,
                // What was synced once must not depend on a copy that is not.
                unsynced: options.sync_is_left_to_the_os && !compacted,
                number,
            })
        };
        Self {
            main: series(false, number),
            compacted: series(true, compacted),
            copies: Copies::new(),
            store: Store {
                segments: Segments::new(number),
                compacted: Segments::new(compacted),
                memory: Memory::default(),
                recent: WriteCache::new(options.recent_bytes),
                extents: Extents::new(options.read_cache_bytes),
            },
            checkpoints: Checkpoints::default(),
            appended: BTreeMap::new(),
            appended_before: 0,
            applied: BTreeMap::new(),
            floors: BTreeMap::new(),
            wanted: None,
            looking: false,
            unlooked_bytes: 0,
            replay_from: 0,
            events: VecDeque::new(),
            jobs: BTreeMap::new(),
            last_token: 0,
            first: number + 1,
            creating: None,
            creating_compacted: false,
            recycled: Recycled::default(),
            erasure: Erasure::default(),
            free_disk_bytes: u64::MAX,
            free_disk_limit: 0,
            is_space_wanted: false,
            sync_times: sync_times::SyncTimes::default(),
            references: BTreeMap::new(),
            estimate: disk_budget::Estimate::default(),

            arriving_bytes: 0,
            small_files: BTreeSet::new(),
            full: false,
            adopted_losses: 0,
            repaired: VecDeque::new(),
            syncs: 0,
            held: BTreeMap::new(),
            checkpoint_reads: VecDeque::new(),
            options,
        }
    }

    /// Appends an entry and gives the place of the payload's first byte. The payload is kept by
    /// reference: it must fill most of its buffer. `entry_kind` is the consensus layer's own.
    pub fn append_entry(
        &mut self,
        shard: ShardId,
        term: Term,
        index: Index,
        entry_kind: u8,
        payload: &Bytes,
    ) -> BodyLocation {
        let head = Head {
            kind: Kind::Entry,
            entry_kind,
            shard,
            term: term.0,
            index: index.0,
        };
        let place = self.append(shard, &head, payload);
        let number = place.segment.number();
        let segments = &mut self.store.segments;
        segments.note_entry(number, shard, index, term);
        segments.note_start(number, place.offset - HEAD_BYTES);
        if has_bodies(shard, payload) {
            self.store.recent.push(place, payload);
        }
        place
    }

    /// Appends a shard's term, vote and commit.
    pub fn append_hard_state(&mut self, shard: ShardId, state: HardState) {
        let (head, vote) = state.parts(shard);
        let place = self.append(shard, &head, &Bytes::copy_from_slice(&vote));
        let position = Position::new(place.segment.number(), place.offset - HEAD_BYTES);
        self.store.segments.note_state(position, shard);
    }

    fn append(&mut self, shard: ShardId, head: &Head, payload: &Bytes) -> BodyLocation {
        let place = self.main.append(head, payload);
        self.store.segments.begin_through(place.segment.number());
        let bytes = u64::from(HEAD_BYTES) + payload.len() as u64;
        *self.appended.entry(shard).or_default() += bytes;
        self.unlooked_bytes += bytes;
        place
    }

    /// An entry that recovery found.
    fn recovered_entry(
        &mut self,
        shard: ShardId,
        (index, term): (Index, Term),
        place: BodyLocation,
        payload: &Bytes,
    ) {
        let number = place.segment.number();
        self.store.segments.note_entry(number, shard, index, term);
        let bytes = u64::from(HEAD_BYTES) + payload.len() as u64;
        *self.appended.entry(shard).or_default() += bytes;
        self.unlooked_bytes += bytes;
        if has_bodies(shard, payload) {
            self.store.recent.push(place, payload);
            self.store.recent.trim(Position::from_u64(u64::MAX));
        }
    }

    /// Takes an entry of an unlogged shard into memory, until [`Log::memory_applied`] at least.
    pub fn append_memory(&mut self, payload: Bytes) -> BodyLocation {
        self.store.memory.insert(payload)
    }

    /// The entry at this place was applied: it goes when nothing of it is retained.
    pub fn memory_applied(&mut self, place: BodyLocation) {
        self.store.memory.applied(place);
    }

    /// Everything appended so far lies before this.
    #[must_use]
    pub fn tail(&self) -> Position {
        self.main.tail()
    }

    /// Everything before this is durable.
    #[must_use]
    pub fn persisted(&self) -> Position {
        self.main.durable()
    }

    /// Whether writes will soon have to wait for the next segment file.
    #[must_use]
    pub fn next_file_is_late(&self) -> bool {
        self.main.next_file_is_late()
    }

    /// Bytes appended that are not durable.
    #[must_use]
    pub fn pending_bytes(&self) -> u64 {
        self.main.pending_bytes()
    }

    /// When [`Log::submit`] should be called though nothing happens.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let all = [
            self.main.mark_due(),
            self.recycled.deadline(),
            self.store.segments.deadline(),
            self.store.compacted.deadline(),
        ];
        all.into_iter().flatten().min()
    }

    /// Whether there is a checkpoint to begin, or something to copy.
    #[must_use]
    pub fn wants_work(&self) -> bool {
        self.checkpoint_wanted().is_some() || self.wants_copying()
    }

    /// The bodies as the machine of `shard` sees them.
    pub fn bodies(&mut self, shard: ShardId) -> View<'_> {
        View {
            store: &mut self.store,
            references: self.references.entry(shard).or_default(),
            shard,
        }
    }

    /// The bodies, and the writer of the shard's checkpoint while one is being written.
    pub fn split(&mut self, shard: ShardId) -> (View<'_>, Option<&mut Writer>) {
        let view = View {
            store: &mut self.store,
            references: self.references.entry(shard).or_default(),
            shard,
        };
        (view, self.checkpoints.writer(shard))
    }

    /// The next thing to tell.
    pub fn pop_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    #[must_use]
    pub fn status(&self) -> Status {
        let (segments, bytes) = self.store.segments.totals(self.options.segment_bytes);
        let (compacted, compacted_bytes) = self.store.compacted.totals(0);
        Status {
            log_bytes: bytes + compacted_bytes,
            live_bytes: self.store.segments.live_bytes() + self.store.compacted.live_bytes(),
            segments: segments + compacted,
            recent_bytes: self.store.recent.bytes(),
            read_cache_bytes: self.store.extents.bytes(),
            memory_bytes: self.store.memory.bytes(),
            syncs: self.syncs,
        }
    }
}

/// Whether anybody may ask for a part of the payload again: rows are copied out when applied.
fn has_bodies(shard: ShardId, payload: &Bytes) -> bool {
    !payload.is_empty() && !shard.is_rows()
}

/// Checkpoints.
impl Log {
    /// Log bytes of the shard since its last checkpoint began.
    #[must_use]
    pub fn bytes_since_checkpoint(&self, shard: ShardId) -> u64 {
        self.appended.get(&shard).copied().unwrap_or(0)
    }

    /// How far shards have applied their entries, which is as far as their checkpoints would reach.
    pub fn note_applied(&mut self, shards: impl IntoIterator<Item = (ShardId, Index)>) {
        self.applied.extend(shards);
    }

    /// The shard whose checkpoint should be written next, if one should and none is under way:
    /// one that pins a sparse or very old segment, or one with much log since its last.
    #[must_use]
    pub fn checkpoint_wanted(&self) -> Option<ShardId> {
        self.wanted.filter(|_| self.checkpoints.is_idle())
    }

    /// Whether one can begin that has to be written, whatever else it is good for.
    #[must_use]
    pub fn takes_checkpoint(&self) -> bool {
        self.checkpoints.is_idle() && self.has_room_for_a_checkpoint()
    }

    /// The same, of one that has next to nothing in it and makes room.
    #[must_use]
    pub fn takes_small_checkpoint(&self) -> bool {
        self.checkpoints.is_idle() && (!self.full || self.free_disk_bytes > SMALL_CHECKPOINT_BYTES)
    }

    /// Looks for one when enough has happened since the last look.
    fn look_for_checkpoint(&mut self) {
        if !self.looking && self.unlooked_bytes < LOOK_BYTES {
            return;
        }
        self.looking = false;
        self.unlooked_bytes = 0;
        self.wanted = if self.has_room_for_a_checkpoint() {
            self.due()
        } else {
            None
        };
    }

    /// Sealed segments that are left alone though little in them lives: none where room is scarce.
    fn segments_spared(&self) -> usize {
        if self.is_short_of_space() {
            0
        } else {
            self.options.segments_target
        }
    }

    fn due(&self) -> Option<ShardId> {
        let has_much_log = |(shard, bytes): &(&ShardId, &u64)| {
            let twice = 2 * self.checkpoints.bytes(**shard);
            self.may_checkpoint(**shard) && **bytes > self.options.checkpoint_bytes.max(twice)
        };
        let long = || {
            self.appended
                .iter()
                .find(has_much_log)
                .map(|(shard, _)| *shard)
        };
        let due = self.due_to_free().or_else(long);
        due.or_else(|| self.due_to_limit_replay())
    }

    /// A checkpoint that is being written need not be written again. Holding one only saves work,
    /// so it must not keep a disk full.
    fn may_checkpoint(&self, shard: ShardId) -> bool {
        let is_held = self.held.contains_key(&shard) && !self.is_short_of_space();
        self.checkpoints.shard() != Some(shard) && !is_held
    }

    /// The shard whose checkpoint would let a file go.
    fn due_to_free(&self) -> Option<ShardId> {
        let covers = &self.checkpoints.covers;
        let spared = self.segments_spared();
        let may = |shard| self.may_checkpoint(shard);
        // One begun since the tail came here lacks only what was not applied yet. That waits for
        // the next segment, unless there may be none.
        let helps = |shard: ShardId| {
            let cover = covers.get(&shard).copied().unwrap_or_default();
            let lags = || spared == 0 && self.applied.get(&shard) > Some(&cover.index);
            (cover.begun.number() < self.main.tail().number() || lags()) && may(shard)
        };
        let pinning = self.store.segments.pinning(spared, covers, helps);
        let erased = || self.erasure.checkpoints.iter().copied().find(|it| may(*it));
        pinning.or_else(erased)
    }

    /// The shard of the checkpoint under way.
    #[must_use]
    pub fn checkpoint_shard(&self) -> Option<ShardId> {
        self.checkpoints.shard()
    }

    /// Whether a checkpoint can be begun: the last one is done with, also on disk.
    #[must_use]
    pub fn checkpoint_is_idle(&self) -> bool {
        self.checkpoints.is_idle()
    }

    /// Begins the checkpoint of `shard` with everything up to the entry `index` applied. Its
    /// hard state and what else the replica keeps go in as parts of kinds other than 0.
    ///
    /// # Panics
    /// When one is under way ([`Log::checkpoint_is_idle`]).
    pub fn checkpoint_begin(&mut self, shard: ShardId, index: Index, term: Term) {
        let begun = self.main.tail();
        let covers = &mut self.checkpoints.covers;
        let before = covers.insert(shard, Cover { index, term, begun });
        let pinned = self.store.segments.first_pinned(covers);
        // It covers nothing before it is durable.
        match before {
            Some(before) => covers.insert(shard, before),
            None => covers.remove(&shard),
        };
        self.replay_from = pinned.unwrap_or(u32::MAX).min(begun.number());
        self.checkpoints.begin(Header {
            shard,
            index,
            term,
            log: self.options.log,
            number: 0,
            begun,
            replay_from: self.replay_from,
            compacted: self.compacted.tail().number(),
            floor: self.floors.get(&shard).copied().unwrap_or_default(),
        });
        self.appended_before = self.appended.insert(shard, 0).unwrap_or(0);
        self.erasure.checkpoints.remove(&shard);
        self.wanted = None;
        self.looking = true;
    }

    /// What the log has of the shard so far counts no more: its replica is given up. In force once
    /// a checkpoint of nothing that begins after this is durable: [`Log::given_up`].
    pub fn give_up(&mut self, shard: ShardId) {
        if self.checkpoint_shard() == Some(shard) {
            self.checkpoint_abort();
        }
        self.floors.insert(shard, self.main.tail());
    }

    /// The checkpoint of nothing is durable, and nothing came after it: the entries of the next
    /// replica may begin anew, with any index.
    pub fn given_up(&mut self, shard: ShardId) {
        self.store.segments.unpin(shard);
    }

    /// The writer of the shard's checkpoint while it is under way and not finished.
    pub fn checkpoint_writer(&mut self, shard: ShardId) -> Option<&mut Writer> {
        self.checkpoints.writer(shard)
    }

    /// Whether the disk keeps up: when not, write no more of the checkpoint in this step.
    #[must_use]
    pub fn checkpoint_is_hungry(&self) -> bool {
        self.checkpoints.is_hungry()
    }

    /// All of it is written; it becomes durable later ([`Event::CheckpointDurable`]).
    pub fn checkpoint_finish(&mut self) {
        self.checkpoints.finish();
    }

    /// Gives it up, if one is under way. No event follows.
    pub fn checkpoint_abort(&mut self) {
        if let Some(shard) = self.checkpoints.shard() {
            self.checkpoints.abort();
            self.checkpoint_failed(shard);
        }
    }

    fn checkpoint_failed(&mut self, shard: ShardId) {
        *self.appended.entry(shard).or_default() += self.appended_before;
        self.looking = true;
    }
}

#[cfg(test)]
mod tests;
