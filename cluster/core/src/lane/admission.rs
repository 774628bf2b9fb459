//! Decides whether a batch may enter a log, given the space on the voters' disks.
//!
//! Invariants:
//! - a publish for a blocked shard waits at its own node before it is numbered, so that it keeps
//!   its order and does not hold up the dead letters that free space;
//! - publishes that were already in flight use the reserve, and are refused only beyond it;
//! - a leader appends a batch only if it fits on a majority of disks, because an entry that cannot
//!   be committed would hold up all settles.

use std::collections::{BTreeMap, VecDeque};

use super::{Lane, Lifecycle, queue_at};
use crate::batch::{Batch, HEADER_BYTES, Header, Kind, Outcome};
use crate::consensus::{Entry, EntryKind, Message};
use crate::ids::{Instant, Now, ReplicaId, ShardId};
use crate::inbox::Outputs;
use crate::log::ReserveUse;
use crate::machine::Machine;
use crate::replica::Budget;

/// Publishers are blocked once publishes have waited for this long. A full leader needs less time
/// to hand its shards over.
const BLOCK_AFTER_MILLIS: u64 = 2_000;
/// They are blocked immediately once this fraction of the limit of waiting bytes is used.
const BLOCK_AT_ONE_IN: usize = 16;
/// A follower drops entries while this many bytes wait for its disk.
const PENDING_BYTES_MAX: u64 = 256 << 20;

/// This node's publishes that wait for disk space.
pub(super) struct Waiting<T> {
    batches: BTreeMap<ShardId, VecDeque<(Batch, T, Instant)>>,
    bytes: usize,
    /// The blocked shards that hold chunks of broadcasts, and since when.
    paced: BTreeMap<ShardId, Instant>,
}

/// The input of a node's disk alarm.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskAlarm {
    /// This node's disk is full.
    pub is_full: bool,
    /// This node's publishers must wait, because of this disk or those of other nodes.
    pub blocks_publishers: bool,
    /// The free space below which this node's disk is full.
    pub limit: u64,
}

impl<T> Default for Waiting<T> {
    fn default() -> Self {
        Self {
            batches: BTreeMap::new(),
            bytes: 0,
            paced: BTreeMap::new(),
        }
    }
}

/// Whether an entry has publishes or dead letters, rather than commands of the leader.
pub(super) fn has_messages(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal
        && Header::decode(&entry.data)
            .is_ok_and(|it| matches!(it.kind, Kind::Numbered | Kind::Partial))
}

impl<M: Machine, T: Copy> Lane<M, T> {
    #[must_use]
    pub fn disk_alarm(&self, now: Instant) -> DiskAlarm {
        let is_full = self.store.log.room_for_publishes().is_none();
        let oldest = self.waiting.batches.values().filter_map(VecDeque::front);
        let mut oldest = oldest.map(|it| &it.2).chain(self.waiting.paced.values());
        let blocks_publishers = oldest.any(|since| since.plus_millis(BLOCK_AFTER_MILLIS) <= now)
            || self.waiting.bytes > self.options.unpaid_bytes_limit / BLOCK_AT_ONE_IN
            || (1..self.queues.len()).all(|at| self.is_blocked(at));
        DiskAlarm {
            is_full,
            blocks_publishers,
            limit: self.store.log.full_below(),
        }
    }

    /// Whether the leader of a logged queue shard accepts no publishes.
    fn is_blocked(&self, at: usize) -> bool {
        let is_full = self.store.log.room_for_publishes().is_none();
        if !is_full && !self.disks.any_is_full() {
            return false;
        }
        let (shard, leader) = (self.queues[at].shard(), self.queues[at].leader());
        match leader.map(|(_, node)| node) {
            Some(node) if node == self.options.node => {
                is_full || self.store.blocked.contains(&shard)
            }
            // Without a leader's report the batch could not be stored now anyway.
            node => {
                let report = node.and_then(|node| self.disks.peers.get(&node));
                report.is_none_or(|it| it.blocked.contains(&shard))
            }
        }
    }

    /// Takes a batch of this node. Returns false if it is refused.
    #[must_use]
    pub(super) fn propose(&mut self, shard: ShardId, batch: Batch, ticket: T, now: Now) -> bool {
        if let Some(node) = self.other_host(shard) {
            return self.propose_to_host(node, batch, ticket, now);
        }
        let at = queue_at(shard, &self.options);
        let Some(at) = at.filter(|_| self.course == Lifecycle::Running) else {
            return false;
        };
        let must_wait = !shard.is_unlogged()
            && (self.waiting.batches.contains_key(&shard) || self.is_blocked(at))
            && !M::makes_room(batch.payload())
            && !batch.uses_reserve();
        if !must_wait {
            return self.push(at, batch, ticket, now);
        }
        if self.waiting.bytes > self.options.unpaid_bytes_limit {
            return false;
        }
        self.waiting.bytes += batch.full_len();
        let waiting = self.waiting.batches.entry(shard).or_default();
        waiting.push_back((batch, ticket, now.mono));
        true
    }

    fn push(&mut self, at: usize, batch: Batch, ticket: T, now: Now) -> bool {
        let replica = &self.queues[at];
        let shard = replica.shard();
        // A leader on another node checks the disks itself.
        let is_remote = replica
            .leader()
            .is_some_and(|(_, node)| node != self.options.node);
        let is_admitted = shard.is_unlogged()
            || is_remote
            || (self.keeps_up_with(&batch) && self.fits(at, batch.payload(), batch.full_len()));
        self.touched.insert(shard);
        is_admitted && self.queues[at].push(batch, ticket, now)
    }

    /// Wakes the next shard whose chunks fit into the node's window.
    pub(super) fn grant_chunks(&mut self, now: Instant) {
        let is_reachable = |shard: ShardId| {
            let leader = shard
                .host()
                .or_else(|| Some(self.queues[queue_at(shard, &self.options)?].leader()?.1));
            leader.is_some_and(|it| it == self.options.node || self.nodes.contains(&it))
        };
        let granted = self.store.chunks.grant(self.nodes.len(), is_reachable, now);
        self.touched.extend(granted);
    }

    /// Lets the rest of a broadcast wait like other publishes if its shard has become blocked.
    pub(super) fn block_paced(&mut self, at: usize, now: Instant) {
        let shard = self.queues[at].shard();
        let is_blocked =
            !shard.is_unlogged() && self.course == Lifecycle::Running && self.is_blocked(at);
        self.queues[at].block_paced(is_blocked);
        if is_blocked {
            self.waiting.paced.entry(shard).or_insert(now);
        }
    }

    /// Sends waiting publishes to the shards that are no longer blocked. A lane that stops tries
    /// the reserve for all of them.
    pub(super) fn release_waiting(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        if self.waiting.batches.is_empty() && self.waiting.paced.is_empty() {
            return;
        }
        let paced = std::mem::take(&mut self.waiting.paced).into_iter();
        let (blocked, free) = paced.partition(|(shard, _)| self.is_blocked(shard.0 as usize));
        self.waiting.paced = blocked;
        self.touched.extend(free.into_keys());
        let mut all = std::mem::take(&mut self.waiting.batches);
        all.retain(|shard, batches| {
            let at = shard.0 as usize;
            // A little at a time, because the disk may fill up again.
            let window = self.options.segment_bytes as usize / 64;
            while (self.course != Lifecycle::Running
                || (!self.is_blocked(at) && self.queues[at].unanswered_bytes() <= window))
                && let Some((batch, ticket, _)) = batches.pop_front()
            {
                self.waiting.bytes -= batch.full_len();
                if !self.push(at, batch, ticket, now) {
                    outputs.done.push((ticket, Outcome::Refused));
                }
            }
            !batches.is_empty()
        });
        self.waiting.batches = all;
    }

    /// Whether the disk has written enough to take more.
    fn keeps_up_with(&self, batch: &Batch) -> bool {
        let pending = self.store.log.pending_bytes();
        let limit = self.options.unpaid_bytes_limit as u64;
        pending == 0 || pending + batch.len() as u64 <= limit
    }

    /// Whether another node's entry may enter the shard's log. If so, space is reserved for it.
    pub(super) fn admit(&mut self, shard: ShardId, entry: &[u8]) -> bool {
        let has_room = match queue_at(shard, &self.options) {
            _ if shard.is_unlogged() => !self.scarce,
            Some(at) => self.admit_batch(at, entry.get(HEADER_BYTES..).unwrap_or_default()),
            None => self.store.log.admits(ReserveUse::Definitions, entry.len()),
        };
        self.course == Lifecycle::Running && has_room
    }

    /// Whether another node's publishes do not fit now. They should wait briefly, because the next
    /// segment or another leader may take them.
    pub(super) fn lacks_room_for(&self, shard: ShardId, entry: &[u8]) -> bool {
        let payload = entry.get(HEADER_BYTES..).unwrap_or_default();
        self.store.blocked.contains(&shard)
            && self.queues[shard.0 as usize].leads().is_some()
            && !payload.is_empty()
            && !M::makes_room(payload)
            && !self.fits(shard.0 as usize, payload, payload.len())
    }

    fn admit_batch(&mut self, at: usize, payload: &[u8]) -> bool {
        let fits = self.fits(at, payload, payload.len());
        if fits {
            self.store.log.expect_entries(payload.len());
            self.charge_voters(at, payload.len() as u64);
        }
        fits
    }

    /// Counts bytes against the voters' reserves. Until their next reports, the leaders on other
    /// nodes may each take as much again.
    pub(super) fn charge_voters(&mut self, at: usize, bytes: u64) {
        if bytes == 0 || !self.store.blocked.contains(&self.queues[at].shard()) {
            return;
        }
        let bytes = bytes * self.nodes.len() as u64;
        for voter in &self.queues[at].consensus().members().voters {
            if let Some(disk) = self.disks.peers.get_mut(&voter.node()) {
                disk.late_publishes = disk.late_publishes.saturating_sub(bytes);
                disk.dead_letters = disk.dead_letters.saturating_sub(bytes);
            }
        }
    }

    /// The bytes of this node's own batches that a leader here may append in this step. They may
    /// have waited since they were accepted, for example for an election.
    pub(super) fn budget(&self, at: usize) -> Option<Budget> {
        self.store
            .blocked
            .contains(&self.queues[at].shard())
            .then(|| Budget {
                publishes: self.store.log.room_for_accepted(),
                dead_letters: self.room_with_voters(at, ReserveUse::DeadLetters),
                spent: 0,
            })
    }

    /// Bytes that fit on this disk, and on the disks of a majority of voters that have caught up.
    fn room_with_voters(&self, at: usize, purpose: ReserveUse) -> u64 {
        let (log, consensus) = (&self.store.log, self.queues[at].consensus());
        let room = |voter: ReplicaId| match self.disks.peers.get(&voter.node()) {
            _ if !self.is_current(consensus, voter) => 0,
            Some(disk) if disk.room.is_none() => match purpose {
                ReserveUse::DeadLetters => disk.dead_letters,
                _ => disk.late_publishes,
            },
            _ => u64::MAX,
        };
        let members = consensus.members();
        let candidates = members
            .all()
            .map(room)
            .filter(|bytes| members.are_decided_by(|it| room(it) >= *bytes));
        let own = log
            .room_for_publishes()
            .map_or_else(|| log.reserve_for(purpose), |_| u64::MAX);
        candidates.max().unwrap_or(0).min(own)
    }

    /// Whether a batch fits on this disk and on those of a majority of the shard's voters.
    fn fits(&self, at: usize, payload: &[u8], len: usize) -> bool {
        let (log, replica) = (&self.store.log, &self.queues[at]);
        let purpose = match M::makes_room(payload) {
            true => ReserveUse::DeadLetters,
            false => ReserveUse::LatePublishes,
        };
        let own_segment = log.room_wanted(len);
        let has_a_segment = |voter: ReplicaId| {
            let disk = self.disks.peers.get(&voter.node());
            disk.is_none_or(|it| it.room.unwrap_or(it.dead_letters) >= own_segment)
        };
        log.admits(purpose, len)
            && (own_segment == 0 || replica.consensus().members().are_decided_by(has_a_segment))
            && (!self.store.blocked.contains(&replica.shard())
                || self.room_with_voters(at, purpose) >= len as u64)
    }

    /// Whether a follower drops a leader's entries because its disk cannot take them. The leader
    /// sends them again, and stays the leader as long as its heartbeats are answered.
    pub(super) fn drops_entries(&mut self, shard: ShardId, message: &Message) -> bool {
        let (log, entries) = (&self.store.log, message.entries());
        if entries.is_empty() {
            return false;
        }
        if log.pending_bytes() > PENDING_BYTES_MAX {
            return true;
        }
        let bytes = entries.iter().map(|entry| entry.data.len()).sum();
        let fits =
            shard.is_rows() || log.has_room_for(bytes) || self.fits_reserve(shard, message, bytes);
        if fits {
            self.store.log.expect_entries(bytes);
        }
        !fits
    }

    fn fits_reserve(&self, shard: ShardId, message: &Message, bytes: usize) -> bool {
        let entries = message.entries();
        let purpose = match entries.iter().rfind(|entry| has_messages(entry)) {
            Some(entry) if entry.index <= message.commit() => ReserveUse::LatePublishes,
            _ if self.others_suffice(shard) => ReserveUse::Definitions,
            None if entries[0].index > message.commit() => return true,
            _ => ReserveUse::Uncommitted,
        };
        self.store.log.reserve_for(purpose) >= bytes as u64
    }
}
