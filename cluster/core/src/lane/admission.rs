//! Decides whether a batch may enter a log, given the space on the voters' disks.
//!
//! Invariants:
//! - a publish for a blocked shard waits at its own node before it is numbered, so that it keeps
//!   its order and does not hold up the dead letters that free space;
//! - publishes that were already in flight use the reserve, and are refused only beyond it;
//! - a leader appends a batch only if it fits on a majority of disks, because an entry that cannot
//!   be committed would hold up all settles.

use bytes::Bytes;

use super::{Lane, leader_of, queue_at};
use crate::batch::{Batch, HEADER_BYTES, Header, Kind, Outcome};
use crate::consensus::{Entry, EntryKind, Message};
use crate::ids::{Instant, Now, ReplicaId, ShardId};
use crate::inbox::Outputs;
use crate::log::ReserveUse;
use crate::machine::Machine;
use crate::replica::Budget;
use crate::rows::{RowGap, Transaction};

/// During a memory alarm, other nodes' batches may add this much to the unlogged queues.
const ALARM_RESERVE_BYTES: u64 = 16 << 20;
/// A follower drops entries while this many bytes wait for its disk.
const PENDING_BYTES_MAX: u64 = 256 << 20;

/// The disk state from which a node's disk alarm is computed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskAlarm {
    /// This node's disk is full.
    pub is_full: bool,
    /// This node's publishers must wait, because of this disk or those of other nodes.
    pub blocks_publishers: bool,
    /// The free space below which this node's disk is full.
    pub limit: u64,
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
        let is_full = self.store.log.space_for_publishes().is_none();
        let bytes_limit = self.options.pending_bytes_limit;
        let blocks_publishers = self.held_publishes.blocks_publishers(bytes_limit, now)
            || (1..self.queues.len()).all(|at| self.is_blocked(at));
        DiskAlarm {
            is_full,
            blocks_publishers,
            limit: self.store.log.full_below(),
        }
    }

    /// Whether the leader of a logged queue shard accepts no publishes.
    fn is_blocked(&self, at: usize) -> bool {
        let is_full = self.store.log.space_for_publishes().is_none();
        if !is_full && !self.peers.any_disk_is_full() {
            return false;
        }
        let (shard, leader) = (self.queues[at].shard(), self.queues[at].leader());
        match leader.map(|(_, node)| node) {
            Some(node) if node == self.options.node => {
                is_full || self.store.blocked.contains(&shard)
            }
            // A shard without a leader's report counts as blocked, because the batch could not be
            // stored now anyway.
            node => {
                let report = node.and_then(|node| self.peers.disk_of(node));
                report.is_none_or(|it| it.blocked.contains(&shard))
            }
        }
    }

    /// Accepts a batch from this node's sessions. Returns false if it is refused.
    #[must_use]
    pub(super) fn propose(&mut self, shard: ShardId, batch: Batch, ticket: T, now: Now) -> bool {
        let at = queue_at(shard, &self.options);
        let Some(at) = at.filter(|_| self.lifecycle.is_running()) else {
            return false;
        };
        let must_wait = !shard.is_unlogged()
            && (self.held_publishes.has(shard) || self.is_blocked(at))
            && !M::frees_space(batch.payload())
            && !batch.uses_reserve();
        if !must_wait {
            return self.push(at, batch, ticket, now);
        }
        if self.held_publishes.bytes() > self.options.pending_bytes_limit {
            return false;
        }
        self.held_publishes.push(shard, batch, ticket, now.mono);
        true
    }

    /// Passes a batch to the shard's replica if it fits on the disks. Returns false if it is
    /// refused.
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
        self.dirty.insert(shard);
        is_admitted && self.queues[at].push(batch, ticket, now)
    }

    /// Wakes the next shard whose chunks fit into the node's window.
    pub(super) fn grant_chunks(&mut self, now: Instant) {
        let is_reachable = |shard: ShardId| {
            let leader = shard
                .host()
                .or_else(|| leader_of(shard, &self.queues, &self.options));
            leader.is_some_and(|it| it == self.options.node || self.peers.is_connected(it))
        };
        let granted = self
            .store
            .chunks
            .grant(self.peers.connected().len(), is_reachable, now);
        self.dirty.extend(granted);
    }

    /// Makes the rest of a broadcast wait like other publishes if its shard has become blocked.
    pub(super) fn block_paced(&mut self, at: usize, now: Instant) {
        let shard = self.queues[at].shard();
        let is_blocked = !shard.is_unlogged() && self.lifecycle.is_running() && self.is_blocked(at);
        self.queues[at].block_paced(is_blocked);
        if is_blocked {
            self.held_publishes.hold_broadcast(shard, now);
        }
    }

    /// Sends held publishes to the shards that are no longer blocked. During a shutdown, all of
    /// them are tried against the disk's reserve.
    pub(super) fn release_held_publishes(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) {
        if self.held_publishes.is_empty() {
            return;
        }
        for shard in self.held_publishes.broadcast_shards() {
            if !self.is_blocked(shard.0 as usize) {
                self.held_publishes.release_broadcast(shard);
                self.dirty.insert(shard);
            }
        }
        for shard in self.held_publishes.shards() {
            let at = shard.0 as usize;
            // Only a limited number of bytes is released per step, because the disk may fill up
            // again.
            let window = self.options.segment_bytes as usize / 64;
            while (!self.lifecycle.is_running()
                || (!self.is_blocked(at) && self.queues[at].unanswered_bytes() <= window))
                && let Some((batch, ticket)) = self.held_publishes.pop(shard)
            {
                if !self.push(at, batch, ticket, now) {
                    outputs.outcomes.push((ticket, Outcome::Refused));
                }
            }
        }
    }

    /// Whether the bytes that wait for the disk stay within their limit if this batch is added.
    fn keeps_up_with(&self, batch: &Batch) -> bool {
        let pending = self.store.log.pending_bytes();
        let limit = self.options.pending_bytes_limit as u64;
        pending == 0 || pending + batch.len() as u64 <= limit
    }

    pub(super) fn set_memory_alarm(&mut self, is_raised: bool) {
        self.alarm_floor_bytes = is_raised.then_some(self.alarm_floor_bytes.unwrap_or(u64::MAX));
    }

    /// Whether another node's batch may enter the unlogged queues. A refusal disconnects their
    /// owners, which may be the consumers that can end the alarm.
    fn has_memory_for(&mut self, payload: &[u8]) -> bool {
        let Some(floor) = &mut self.alarm_floor_bytes else {
            return true;
        };
        let used = self.store.log.memory_bytes();
        *floor = used.min(*floor);
        used - *floor + payload.len() as u64 <= ALARM_RESERVE_BYTES
            && self.queues[0].machine().is_consumed_soon(payload)
    }

    /// Whether another node's entry may enter the shard's log. If so, space is reserved for it.
    pub(super) fn admit(&mut self, shard: ShardId, entry: &Bytes) -> bool {
        let payload = entry.get(HEADER_BYTES..).unwrap_or_default();
        let has_capacity = match queue_at(shard, &self.options) {
            _ if shard.is_unlogged() => !M::is_gap_notice(payload) && self.has_memory_for(payload),
            Some(at) => self.admit_batch(at, payload),
            None if self.store.log.admits(ReserveUse::Definitions, entry.len()) => true,
            // A node starts no consumers until its report is stored, and consumers free the disk.
            // A refusal would save little space, because it is logged too.
            None => Transaction::decode(&entry.slice_ref(payload))
                .is_ok_and(|it| RowGap::are_all_writes_of(&it)),
        };
        self.lifecycle.is_running() && has_capacity
    }

    /// Whether another node's publishes do not fit now. They should wait briefly, because the next
    /// segment or another leader may take them.
    pub(super) fn lacks_space_for(&self, shard: ShardId, entry: &[u8]) -> bool {
        let payload = entry.get(HEADER_BYTES..).unwrap_or_default();
        self.store.blocked.contains(&shard)
            && self.queues[shard.0 as usize].serving_term().is_some()
            && !payload.is_empty()
            && !M::frees_space(payload)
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

    /// Deducts bytes from the voters' disk reserves. The bytes are multiplied by the number of
    /// peers, because the leaders on those nodes may each use as much before the voters' next
    /// reports.
    pub(super) fn charge_voters(&mut self, at: usize, bytes: u64) {
        if bytes == 0 || !self.store.blocked.contains(&self.queues[at].shard()) {
            return;
        }
        let bytes = bytes * self.peers.connected().len() as u64;
        for voter in &self.queues[at].consensus().members().voters {
            self.peers.charge_reserve(voter.node(), bytes);
        }
    }

    /// The bytes of this node's own batches that a leader here may append in this step. They may
    /// have waited since they were accepted, for example for an election.
    pub(super) fn budget(&self, at: usize) -> Option<Budget> {
        self.store
            .blocked
            .contains(&self.queues[at].shard())
            .then(|| Budget {
                publishes: self.store.log.space_for_accepted(),
                dead_letters: self.space_with_voters(at, ReserveUse::DeadLetters),
                spent: 0,
            })
    }

    /// Bytes that fit on this disk, and on the disks of a majority of voters that have caught up.
    fn space_with_voters(&self, at: usize, purpose: ReserveUse) -> u64 {
        let (log, consensus) = (&self.store.log, self.queues[at].consensus());
        let free_space = |voter: ReplicaId| match self.peers.disk_of(voter.node()) {
            _ if !self.is_current(consensus, voter) => 0,
            Some(disk) if disk.free_bytes.is_none() => match purpose {
                ReserveUse::DeadLetters => disk.dead_letters,
                _ => disk.late_publishes,
            },
            _ => u64::MAX,
        };
        let members = consensus.members();
        let candidates = members
            .all()
            .map(free_space)
            .filter(|bytes| members.is_quorum(|it| free_space(it) >= *bytes));
        let own = log
            .space_for_publishes()
            .map_or_else(|| log.reserve_for(purpose), |_| u64::MAX);
        candidates.max().unwrap_or(0).min(own)
    }

    /// Whether a batch fits on this disk and on those of a majority of the shard's voters.
    fn fits(&self, at: usize, payload: &[u8], len: usize) -> bool {
        let (log, replica) = (&self.store.log, &self.queues[at]);
        let purpose = match M::frees_space(payload) {
            true => ReserveUse::DeadLetters,
            false => ReserveUse::LatePublishes,
        };
        let own_segment = log.extra_space_for(len);
        let has_a_segment = |voter: ReplicaId| {
            let disk = self.peers.disk_of(voter.node());
            disk.is_none_or(|it| it.free_bytes.unwrap_or(it.dead_letters) >= own_segment)
        };
        log.admits(purpose, len)
            && (own_segment == 0 || replica.consensus().members().is_quorum(has_a_segment))
            && (!self.store.blocked.contains(&replica.shard())
                || self.space_with_voters(at, purpose) >= len as u64)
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
            shard.is_rows() || log.has_space_for(bytes) || self.fits_reserve(shard, message, bytes);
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
