//! A lane's write-ahead log. One series of segments holds the entries of all shards and also serves
//! as the store of message bodies.
//!
//! The log does no I/O. It takes appends and completions, and returns disk operations
//! ([`Log::submit`]) and events ([`Log::pop_event`]).
//!
//! Invariants:
//! - Data reported by [`Event::Persisted`] is on disk. If syncs are deferred, a power failure can
//!   remove the newest such data, and always leaves a prefix of the log.
//! - A segment is deleted only when durable checkpoints cover all its records, and the entries that
//!   have released its bodies are synced.
//! - Every referenced body is in memory, in its segment, or in a compacted record that names its
//!   owner.
//! - A body read from disk is returned only if its checksum matches. Otherwise it is a
//!   [`CorruptBody`] and is requested from another node.

mod bodies;
mod check;
pub mod checkpoint_file;
mod checkpoint_policy;
mod checkpoints;
mod compaction;
mod contents;
mod damage;
pub mod disk;
mod disk_budget;
mod erasure;
mod memory;
mod operations;
mod partial_copies;
mod position;
mod read_cache;
pub mod record;
mod record_index;
mod recovery;
mod recycled;
mod repair;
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

use crate::age::Age;
use crate::ids::{BodyLocation, Index, Instant, ShardId, Term};
use crate::log::bodies::BodyStore;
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
pub use damage::CorruptBody;
pub use disk_budget::ReserveUse;
pub use partial_copies::{CopyLabel, SavedBody};
pub use position::Position;
pub use record::HardState;
pub use recovery::{CheckpointError, Item, Recovery};
pub use sync_times::WriteTimes;
pub use transfer::DurableCheckpoint;

/// The free space that is required for a nearly empty checkpoint.
const SMALL_CHECKPOINT_BYTES: u64 = 1 << 20;

/// The settings of a lane's log.
#[derive(Clone, Debug)]
pub struct Options {
    /// The log's id, which is part of every checksum. It never changes for a data directory.
    pub log: u64,
    /// The size of a segment's file.
    pub segment_bytes: u32,
    /// The number of newest sealed segments that are exempt from compaction and trigger no
    /// checkpoint.
    pub segments_target: usize,
    /// The size of the cache of recent entries.
    pub recent_bytes: u64,
    /// The size of the cache of bodies that were read from the disk.
    pub read_cache_bytes: u64,
    /// A shard with a small checkpoint gets the next one after this many bytes of log. Larger
    /// checkpoints are further apart.
    pub checkpoint_bytes: u64,
    pub age: Age,
}

impl Options {
    /// The default settings for the log with this id.
    #[must_use]
    pub fn new(log: u64) -> Self {
        Self {
            log,
            segment_bytes: 64 << 20,
            segments_target: 4,
            recent_bytes: 64 << 20,
            read_cache_bytes: 32 << 20,
            checkpoint_bytes: 64 << 20,
            age: Age::default(),
        }
    }
}

/// A notification from the log to its lane.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// Everything appended before this position ([`Log::tail`] after the append) is durable.
    Persisted(Position),
    /// The bodies that the machine requested for this key are in memory. Call its `resume`.
    Resume { shard: ShardId, key: u64 },
    /// A body was copied. Call the machine's `relocate`.
    Relocate(Relocation),
    /// The checkpoint is durable, so the entries up to `index` may be discarded.
    CheckpointDurable { shard: ShardId, index: Index },
    /// The checkpoint was aborted because the disk is full. Call the machine's `checkpoint_abort`.
    CheckpointFailed { shard: ShardId },
    /// The bytes that [`Log::read_checkpoint`] has read from the shard's newest checkpoint.
    CheckpointRead {
        shard: ShardId,
        offset: u64,
        bytes: Bytes,
    },
    /// These bodies of the shard's partial copy are intact. They must be retained before the next
    /// [`Log::submit`], or they may be deleted.
    Verified {
        shard: ShardId,
        bodies: Vec<SavedBody>,
    },
}

/// The old and the new location of a body that was copied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Relocation {
    pub shard: ShardId,
    pub key: u64,
    pub id: u64,
    pub from: BodyLocation,
    pub to: BodyLocation,
}

/// A fatal failure of the log. The process must exit.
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

/// The log's values for the node's metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// The total size of all segment files, including the compacted ones.
    pub log_bytes: u64,
    /// The part of `log_bytes` that holds messages which are still queued.
    pub live_bytes: u64,
    pub segments: u32,
    /// The size of the cache of recent entries.
    pub recent_bytes: u64,
    /// The size of the cache of bodies that were read from the disk.
    pub read_cache_bytes: u64,
    /// The size of the unlogged shards' entries.
    pub memory_bytes: u64,
    /// The number of references to bodies on disk.
    pub references: u64,
    /// The number of completed writes to the main log.
    pub syncs: u64,
    /// The percentage of the segment numbers that the log has used up.
    pub used_numbers_percent: u32,
}

/// A lane's write-ahead log and message store.
pub struct Log {
    options: Options,
    main: Series,
    compacted: Series,
    copies: Copies,
    store: BodyStore,
    checkpoints: Checkpoints,
    /// The bytes that each shard has appended since its last checkpoint began.
    appended: BTreeMap<ShardId, u64>,
    /// The shard's value in `appended` before the current checkpoint began. It is restored if that
    /// checkpoint fails.
    appended_before: u64,
    /// Each shard's applied index, which its next checkpoint would reach ([`Log::note_applied`]).
    applied: BTreeMap<ShardId, Index>,
    /// For each shard, the position before which its records belong to a removed replica.
    floors: BTreeMap<ShardId, Position>,
    /// The shard whose checkpoint was due at the last check.
    wanted: Option<ShardId>,
    needs_check: bool,
    unchecked_bytes: u64,
    /// The segment at which a replay would begin, according to the latest checkpoint.
    replay_from: u32,
    events: VecDeque<Event>,
    jobs: BTreeMap<Token, (Job, FileName)>,
    last_token: u64,
    /// The first segment whose file has the standard size.
    first: u32,
    /// While the next file is being created: its size, which the measured free space may not
    /// reflect yet.
    creating: Option<u64>,
    creating_compacted: bool,
    recycled: Recycled,
    erasure: Erasure,
    free_disk_bytes: u64,
    /// The free space that the operator wants publishes to leave ([`Log::set_free_disk_limit`]).
    free_disk_limit: u64,
    /// A replica waits for disk space ([`Log::set_space_wanted`]).
    is_space_wanted: bool,
    /// At the last measurement, dead bytes took much of the space that the log may use.
    has_much_dead_space: bool,
    sync_times: sync_times::SyncTimes,
    /// Each shard's references to bodies on disk.
    references: BTreeMap<ShardId, bodies::References>,
    estimate: disk_budget::Estimate,
    /// The space that is reserved for the entries of this step ([`Log::expect_entries`]).
    arriving_bytes: u64,
    /// The segments that were created small, or compacted, because the disk was full.
    not_recyclable: BTreeSet<u32>,
    /// A file could not be created or written, because the disk is full.
    full: bool,
    /// The segment numbers are nearly used up ([`disk_budget::NUMBERS_MAX`]).
    is_used_up: bool,
    /// The number of times that a full disk has lost adopted bodies ([`Log::adopted_losses`]).
    adopted_losses: u64,
    /// Intact copies from other nodes that are being written to replace corrupt bodies.
    repaired: VecDeque<repair::RepairedBody>,
    syncs: u64,
    /// The number of [`Log::hold_checkpoint`] calls per shard that are not released yet.
    held: BTreeMap<ShardId, u32>,
    checkpoint_reads: VecDeque<transfer::Wanted>,
    partial_copies: partial_copies::PartialCopies,
}

/// The purpose of a disk operation.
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
    /// The creation of a partial copy's marker.
    Marker,
    /// A read that verifies this shard's partial copy.
    Verify(ShardId),
}

impl Log {
    /// A log for an empty directory.
    #[must_use]
    pub fn blank(options: Options) -> Self {
        let mut log = Self::starting_at(options, 1, 1);
        log.store.segments.begin(1);
        log
    }

    /// A log that appends to segments with these unused numbers.
    fn starting_at(options: Options, number: u32, compacted: u32) -> Self {
        let series = |compacted, number| {
            Series::new(&Setup {
                compacted,
                log: options.log,
                segment_bytes: options.segment_bytes,
                number,
            })
        };
        Self {
            main: series(false, number),
            compacted: series(true, compacted),
            copies: Copies::new(),
            store: BodyStore {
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
            needs_check: false,
            unchecked_bytes: 0,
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
            has_much_dead_space: false,
            sync_times: sync_times::SyncTimes::default(),
            references: BTreeMap::new(),
            estimate: disk_budget::Estimate::default(),

            arriving_bytes: 0,
            not_recyclable: BTreeSet::new(),
            full: false,
            is_used_up: false,
            adopted_losses: 0,
            repaired: VecDeque::new(),
            syncs: 0,
            held: BTreeMap::new(),
            checkpoint_reads: VecDeque::new(),
            partial_copies: partial_copies::PartialCopies::default(),
            options,
        }
    }

    /// Appends an entry, and returns the location of its payload. The payload is kept by reference,
    /// so it must fill most of its buffer (rule 14). `entry_kind` is opaque to the log.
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
        if shard.is_rows() {
            self.main.require_sync();
        }
        let number = place.segment.number();
        let segments = &mut self.store.segments;
        segments.note_entry(number, shard, index, term);
        segments.note_start(number, place.offset - HEAD_BYTES);
        if has_bodies(shard, payload) {
            self.store.recent.push(place, payload);
        }
        place
    }

    /// Appends a shard's term, vote and commit index.
    pub fn append_hard_state(&mut self, shard: ShardId, state: HardState) {
        let (head, vote) = state.parts(shard);
        let place = self.append(shard, &head, &Bytes::copy_from_slice(&vote));
        self.main.require_sync();
        let position = Position::new(place.segment.number(), place.offset - HEAD_BYTES);
        self.store.segments.note_state(position, shard);
    }

    fn append(&mut self, shard: ShardId, head: &Head, payload: &Bytes) -> BodyLocation {
        let place = self.main.append(head, payload);
        self.store.segments.begin_through(place.segment.number());
        let bytes = u64::from(HEAD_BYTES) + payload.len() as u64;
        *self.appended.entry(shard).or_default() += bytes;
        self.unchecked_bytes += bytes;
        place
    }

    /// Registers an entry that recovery has read.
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
        self.unchecked_bytes += bytes;
        if has_bodies(shard, payload) {
            self.store.recent.push(place, payload);
            self.store.recent.trim(Position::from_u64(u64::MAX));
        }
    }

    /// Stores an unlogged shard's entry in memory, at least until [`Log::memory_applied`].
    pub fn append_memory(&mut self, payload: Bytes) -> BodyLocation {
        self.store.memory.insert(payload)
    }

    /// Reports that the entry at this location was applied. It is freed once it has no references.
    pub fn memory_applied(&mut self, place: BodyLocation) {
        self.store.memory.applied(place);
    }

    /// The position after the last appended record.
    #[must_use]
    pub fn tail(&self) -> Position {
        self.main.tail()
    }

    /// The position of the last [`Event::Persisted`].
    #[must_use]
    pub fn persisted(&self) -> Position {
        self.main.written()
    }

    /// Sets whether the entries of queue shards count as persisted once they are written. A sync
    /// then follows within about a second. Definitions, hard states, copies and checkpoints are
    /// always synced.
    ///
    /// Defer syncs only while no other node relies on this log (rule 4).
    pub fn defer_syncs(&mut self, defers: bool) {
        self.main.defer_syncs(defers);
    }

    #[must_use]
    pub fn defers_syncs(&self) -> bool {
        self.main.defers_syncs()
    }

    /// Whether a power failure could remove entries that were reported as persisted.
    #[must_use]
    pub fn has_unsynced_writes(&self) -> bool {
        self.main.has_unsynced_writes()
    }

    /// Whether writes will soon have to wait for the next segment file.
    #[must_use]
    pub fn next_file_is_late(&self) -> bool {
        self.main.next_file_is_late()
    }

    /// The appended bytes that are not durable yet.
    #[must_use]
    pub fn pending_bytes(&self) -> u64 {
        self.main.pending_bytes()
    }

    /// The time at which [`Log::submit`] must be called even without new records.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        if self.has_unsynced_writes() {
            // The other deadlines are for deleting files, which waits for the sync.
            return self.main.mark_due();
        }
        let all = [
            self.main.mark_due(),
            self.recycled.deadline(),
            self.store.segments.deadline(),
            self.store.compacted.deadline(),
        ];
        all.into_iter().flatten().min()
    }

    /// Whether a checkpoint or a compaction is due.
    #[must_use]
    pub fn wants_work(&self) -> bool {
        self.checkpoint_wanted().is_some() || self.wants_copying()
    }

    /// The message store for the machine of `shard`.
    pub fn bodies(&mut self, shard: ShardId) -> View<'_> {
        View {
            store: &mut self.store,
            references: self.references.entry(shard).or_default(),
            shard,
        }
    }

    /// The shard's message store, and the writer of its checkpoint if one is in progress.
    pub fn split(&mut self, shard: ShardId) -> (View<'_>, Option<&mut Writer>) {
        let view = View {
            store: &mut self.store,
            references: self.references.entry(shard).or_default(),
            shard,
        };
        (view, self.checkpoints.writer(shard))
    }

    pub fn pop_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// The size of the bodies that exist only in memory.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.store.memory.bytes()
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
            references: self.references.values().map(|it| it.count).sum(),
            syncs: self.syncs,
            used_numbers_percent: self.highest_number() / (disk_budget::NUMBERS_MAX / 100),
        }
    }
}

/// Whether parts of the payload may be read again. Rows are copied when they are applied.
fn has_bodies(shard: ShardId, payload: &Bytes) -> bool {
    !payload.is_empty() && !shard.is_rows()
}

/// Checkpoints.
impl Log {
    /// The bytes that the shard has appended since its last checkpoint began.
    #[must_use]
    pub fn bytes_since_checkpoint(&self, shard: ShardId) -> u64 {
        self.appended.get(&shard).copied().unwrap_or(0)
    }

    /// Records the shards' applied indexes, which their next checkpoints would reach.
    pub fn note_applied(&mut self, shards: impl IntoIterator<Item = (ShardId, Index)>) {
        self.applied.extend(shards);
    }

    /// The shard whose checkpoint should begin now, unless one is in progress. That is a shard
    /// which pins a sparse or very old segment, or which has appended much since its last
    /// checkpoint.
    #[must_use]
    pub fn checkpoint_wanted(&self) -> Option<ShardId> {
        self.wanted.filter(|_| self.checkpoints.is_idle())
    }

    /// Whether a checkpoint can begin that is required for another purpose than freeing the log.
    #[must_use]
    pub fn takes_checkpoint(&self) -> bool {
        self.checkpoints.is_idle() && self.has_space_for_checkpoint()
    }

    /// Whether a nearly empty checkpoint can begin. It needs little space, and frees more.
    #[must_use]
    pub fn takes_small_checkpoint(&self) -> bool {
        self.checkpoints.is_idle() && (!self.full || self.free_disk_bytes > SMALL_CHECKPOINT_BYTES)
    }

    /// The shard whose checkpoint is in progress.
    #[must_use]
    pub fn checkpoint_shard(&self) -> Option<ShardId> {
        self.checkpoints.shard()
    }

    /// Whether the previous checkpoint is completely finished, so that another can begin.
    #[must_use]
    pub fn checkpoint_is_idle(&self) -> bool {
        self.checkpoints.is_idle()
    }

    /// Begins a checkpoint of `shard`, which has applied all entries up to `index`. The replica's
    /// own state, such as its hard state, goes into parts of kinds other than 0.
    ///
    /// # Panics
    /// Panics unless [`Log::checkpoint_is_idle`].
    pub fn checkpoint_begin(&mut self, shard: ShardId, index: Index, term: Term) {
        let begun = self.main.tail();
        let covers = &mut self.checkpoints.covers;
        let before = covers.insert(shard, Cover { index, term, begun });
        let pinned = self.store.segments.first_pinned(covers);
        // The checkpoint covers nothing until it is durable, so the previous cover is restored.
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
            compacted: self.compacted.tail().number().min(self.first_fresh_copy()),
            floor: self.floors.get(&shard).copied().unwrap_or_default(),
        });
        self.note_checkpoint_references(shard);
        self.appended_before = self.appended.insert(shard, 0).unwrap_or(0);
        self.erasure.checkpoints.remove(&shard);
        self.wanted = None;
        self.needs_check = true;
    }

    /// Discards the shard's records so far, because its replica is being removed. This takes effect
    /// once an empty checkpoint that begins afterwards is durable ([`Log::finish_removal`]).
    pub fn begin_removal(&mut self, shard: ShardId) {
        if self.checkpoint_shard() == Some(shard) {
            self.checkpoint_abort();
        }
        self.floors.insert(shard, self.main.tail());
    }

    /// Completes a replica's removal, after its empty checkpoint is durable. The next replica's
    /// entries may start at any index.
    pub fn finish_removal(&mut self, shard: ShardId) {
        self.store.segments.unpin(shard);
    }

    /// The writer of the shard's checkpoint, while that is in progress and not finished.
    pub fn checkpoint_writer(&mut self, shard: ShardId) -> Option<&mut Writer> {
        self.checkpoints.writer(shard)
    }

    /// Whether the disk keeps up with the checkpoint. If not, this step should write no more of it.
    #[must_use]
    pub fn checkpoint_can_write(&self) -> bool {
        self.checkpoints.can_write()
    }

    /// Finishes writing the checkpoint. [`Event::CheckpointDurable`] follows later.
    pub fn checkpoint_finish(&mut self) {
        self.checkpoints.finish();
    }

    /// Aborts the checkpoint in progress, if there is one. No event follows.
    pub fn checkpoint_abort(&mut self) {
        if let Some(shard) = self.checkpoints.shard() {
            self.checkpoints.abort();
            self.checkpoint_failed(shard);
        }
    }

    fn checkpoint_failed(&mut self, shard: ShardId) {
        *self.appended.entry(shard).or_default() += self.appended_before;
        self.needs_check = true;
    }
}

#[cfg(test)]
mod tests;
