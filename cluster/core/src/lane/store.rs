//! The resources that a lane's shards share: the log, the outgoing mail and the budgets of a step.
//! Also tracks which shard waits for which write.

use std::collections::{BTreeSet, VecDeque};

use super::admission::chunk_window::ChunkWindow;
use super::run::ApplyBudget;
use super::{LaneMetrics, Limits};
use crate::consensus::{DurableState, Entry, EntryKind};
use crate::ids::{BodyLocation, NodeId, Now, ShardId};
use crate::latencies::Latencies;
use crate::log::{HardState, Log, Position};
use crate::machine::CheckpointWriter;
use crate::peer_message::Mail;
use crate::replica::StepResources;
use crate::rows::Version;

/// The factor by which bulk work slows down while the next segment file is late. If bulk work
/// filled the current segment, all clients would wait for that file.
const LATE_FILE_SLOWDOWN: usize = 64;
/// The maximum number of shares into which a step's bulk work is divided. Smaller shares would be
/// inefficient.
const BULK_SHARES_MAX: usize = 8;

pub(super) struct SharedResources {
    pub(super) log: Log,
    pub(super) limits: Limits,
    pub(super) applying: ApplyBudget,
    /// The number of holders for which this step may still build claims.
    pub(super) claim_budget: usize,
    pub(super) chunks: ChunkWindow,
    /// The messages that go to other nodes at the end of the step.
    pub(super) mail: Mail,
    /// The version of the definitions at the start of this step. The driver has already submitted
    /// the inputs that follow from it.
    pub(super) definitions_version: Version,
    /// Shards whose leaders have bulk work.
    busy: BTreeSet<ShardId>,
    /// The time from an entry's append to its commit, in the shards that this node leads.
    pub(super) commits: Latencies,
    /// The shards that accept no publishes, because disks are full ([`super::admission::disks`]).
    pub(super) blocked: BTreeSet<ShardId>,
    /// The followers that are sent no publishes, because their disk is full.
    pub(super) paused: BTreeSet<(ShardId, NodeId)>,
    /// The Raft readies that wait for a sync of the log, in log order.
    awaited: VecDeque<Awaited>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Awaited {
    position: Position,
    shard: ShardId,
    number: u64,
}

impl SharedResources {
    pub(super) fn new(log: Log, limits: Limits) -> Self {
        Self {
            log,
            limits,
            applying: ApplyBudget::default(),
            claim_budget: 0,
            chunks: ChunkWindow::default(),
            mail: Mail::default(),
            definitions_version: Version(0),
            busy: BTreeSet::new(),
            commits: Latencies::default(),
            blocked: BTreeSet::new(),
            paused: BTreeSet::new(),
            awaited: VecDeque::new(),
        }
    }

    /// Lends a replica the resources that it needs to run.
    pub(super) fn resources<'a, E>(
        &'a mut self,
        shard: ShardId,
        now: Now,
        effects: &'a mut Vec<E>,
    ) -> StepResources<'a, E> {
        let allowance = self
            .log
            .allowance(self.blocked.contains(&shard))
            .filter(|_| !shard.is_unlogged());
        let busy_shards = match self.busy.len() {
            0 => 1,
            busy if self.log.next_file_is_late() => busy * LATE_FILE_SLOWDOWN,
            busy => busy,
        };
        let (bodies, writer) = self.log.split(shard);
        StepResources {
            now,
            bodies,
            effects,
            mail: &mut self.mail,
            definitions_version: self.definitions_version,
            limits: &self.limits,
            busy_shards,
            bulk_queues: self
                .limits
                .step_queues
                .div_ceil(busy_shards.min(BULK_SHARES_MAX)),
            allowance,
            checkpoint: writer.map(|writer| writer as &mut dyn CheckpointWriter),
        }
    }

    pub(super) fn note_bulk_work(&mut self, shard: ShardId, has_some: bool) {
        if has_some {
            self.busy.insert(shard);
        } else if !self.busy.is_empty() {
            self.busy.remove(&shard);
        }
    }

    pub(super) fn append(&mut self, shard: ShardId, entry: &Entry) -> BodyLocation {
        if shard.is_unlogged() {
            return self.log.append_memory(entry.data.clone());
        }
        if entry.kind != EntryKind::Normal {
            // Another node may join the shard, and would rely on this log (rule 4).
            self.log.defer_syncs(false);
        }
        let kind = entry.kind as u8;
        self.log
            .append_entry(shard, entry.term, entry.index, kind, &entry.data)
    }

    pub(super) fn append_hard_state(&mut self, shard: ShardId, hard: DurableState) {
        let state = HardState {
            term: hard.term,
            vote: hard.vote.0,
            commit: hard.commit,
        };
        self.log.append_hard_state(shard, state);
    }

    /// Notes that the shard's ready `number` is persisted once the log's current tail is synced.
    pub(super) fn await_disk(&mut self, shard: ShardId, number: u64) {
        if shard.is_unlogged() {
            return;
        }
        self.awaited.push_back(Awaited {
            position: self.log.tail(),
            shard,
            number,
        });
    }

    /// Whether one of the shard's readies waits for the disk.
    pub(super) fn awaits(&self, shard: ShardId) -> bool {
        self.awaited.iter().any(|awaited| awaited.shard == shard)
    }

    /// Removes the next ready that is persisted now that the log is synced up to `position`.
    pub(super) fn pop_persisted(&mut self, position: Position) -> Option<(ShardId, u64)> {
        self.awaited
            .pop_front_if(|awaited| awaited.position <= position)
            .map(|awaited| (awaited.shard, awaited.number))
    }

    /// Reports that the entry at `place` was applied, so that an unlogged entry's memory can be
    /// freed.
    pub(super) fn applied(&mut self, shard: ShardId, place: BodyLocation) {
        if shard.is_unlogged() {
            self.log.memory_applied(place);
        }
    }

    /// Whether all appends are synced and reported to Raft.
    pub(super) fn is_synced(&self) -> bool {
        self.awaited.is_empty() && self.log.pending_bytes() == 0 && !self.log.has_unsynced_writes()
    }

    pub(super) fn metrics(&self, channel_bytes: u64) -> LaneMetrics {
        let status = self.log.status();
        LaneMetrics {
            log_bytes: status.log_bytes,
            live_bytes: status.live_bytes,
            commits: self.commits,
            segments: status.segments,
            recent_bytes: status.recent_bytes + status.read_cache_bytes,
            memory_bytes: status.memory_bytes,
            channel_bytes,
        }
    }
}
