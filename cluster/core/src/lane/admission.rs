//! Decides whether a batch may enter a log, given the space on the voters' disks.
//!
//! Invariants:
//! - a publish for a blocked shard waits at its own node before it is numbered, so that it keeps
//!   its order and does not hold up the dead letters that free space;
//! - publishes that were already in flight use the reserve, and are refused only beyond it;
//! - a leader appends a batch only if it fits on a majority of disks, because an entry that cannot
//!   be committed would hold up all settles.

pub(super) mod chunk_window;
pub(super) mod disks;
pub(super) mod held_publishes;
pub(super) mod large_entries;
pub(super) mod space;
pub(super) mod stalled_batches;

use bytes::Bytes;

use super::lifecycle::Lifecycle;
use super::peers::Peers;
use super::shards::Shards;
use super::{Lane, leader_of, queue_at};
use crate::batch::{Batch, HEADER_BYTES, Header, Kind, Outcome};
use crate::consensus::{Entry, EntryKind, Message};
use crate::ids::{Instant, Now, ShardId};
use crate::inbox::Outputs;
use crate::log::ReserveUse;
use crate::machine::Machine;
use crate::rows::{RowGap, Transaction};
use disks::Disks;
use held_publishes::HeldPublishes;
use large_entries::LargeEntryQueue;
use space::Space;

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
        let is_full = self.shards.store.log.space_for_publishes().is_none();
        let bytes_limit = self.shards.options.pending_bytes_limit;
        let blocks_publishers = self.held_publishes.blocks_publishers(bytes_limit, now)
            || (1..self.shards.queues.len())
                .all(|at| Space::new(&self.shards, &self.peers).is_blocked(at));
        DiskAlarm {
            is_full,
            blocks_publishers,
            limit: self.shards.store.log.full_below(),
        }
    }
}

/// The parts of a lane that decide when a batch enters a log.
pub(super) struct Admission<'a, M: Machine, T> {
    shards: &'a mut Shards<M, T>,
    peers: &'a mut Peers,
    lifecycle: &'a Lifecycle,
    disks: &'a mut Disks,
    held_publishes: &'a mut HeldPublishes<T>,
    large_entries: &'a mut LargeEntryQueue,
    alarm_floor_bytes: &'a mut Option<u64>,
}

impl<'a, M: Machine, T> Admission<'a, M, T> {
    #[inline]
    pub(super) fn of(lane: &'a mut Lane<M, T>) -> Self {
        Self {
            shards: &mut lane.shards,
            peers: &mut lane.peers,
            lifecycle: &lane.lifecycle,
            disks: &mut lane.disks,
            held_publishes: &mut lane.held_publishes,
            large_entries: &mut lane.large_entries,
            alarm_floor_bytes: &mut lane.alarm_floor_bytes,
        }
    }
}

impl<M: Machine, T: Copy> Admission<'_, M, T> {
    /// Accepts a batch from this node's sessions. Returns false if it is refused.
    #[must_use]
    pub(super) fn propose(&mut self, shard: ShardId, batch: Batch, ticket: T, now: Now) -> bool {
        let at = queue_at(shard, &self.shards.options);
        let Some(at) = at.filter(|_| self.lifecycle.is_running()) else {
            return false;
        };
        let must_wait = !shard.is_unlogged()
            && (self.held_publishes.has(shard)
                || Space::new(self.shards, self.peers).is_blocked(at))
            && !M::frees_space(batch.payload())
            && !batch.uses_reserve();
        if !must_wait {
            return self.push(at, batch, ticket, now);
        }
        if self.held_publishes.bytes() > self.shards.options.pending_bytes_limit {
            return false;
        }
        self.held_publishes.push(shard, batch, ticket, now.mono);
        true
    }

    /// Passes a batch to the shard's replica if it fits on the disks. Returns false if it is
    /// refused.
    fn push(&mut self, at: usize, batch: Batch, ticket: T, now: Now) -> bool {
        let replica = &self.shards.queues[at];
        let shard = replica.shard();
        // A leader on another node checks the disks itself.
        let is_remote = replica
            .leader()
            .is_some_and(|(_, node)| node != self.shards.options.node);
        let is_admitted = shard.is_unlogged()
            || is_remote
            || (self.shards.keeps_up_with(&batch)
                && Space::new(self.shards, self.peers).fits(at, batch.payload(), batch.full_len()));
        self.shards.dirty.insert(shard);
        is_admitted && self.shards.queues[at].push(batch, ticket, now)
    }

    /// Wakes the next shard whose chunks fit into the node's window.
    pub(super) fn grant_chunks(&mut self, now: Instant) {
        let is_reachable = |shard: ShardId| {
            let leader = shard
                .host()
                .or_else(|| leader_of(shard, &self.shards.queues, &self.shards.options));
            leader.is_some_and(|it| it == self.shards.options.node || self.peers.is_connected(it))
        };
        let granted =
            self.shards
                .store
                .chunks
                .grant(self.peers.connected().len(), is_reachable, now);
        self.shards.dirty.extend(granted);
    }

    /// Makes the rest of a broadcast wait like other publishes if its shard has become blocked.
    pub(super) fn block_paced(&mut self, at: usize, now: Instant) {
        let shard = self.shards.queues[at].shard();
        let is_blocked = !shard.is_unlogged()
            && self.lifecycle.is_running()
            && Space::new(self.shards, self.peers).is_blocked(at);
        self.shards.queues[at].paced.set_blocked(is_blocked);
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
            if !Space::new(self.shards, self.peers).is_blocked(shard.0 as usize) {
                self.held_publishes.release_broadcast(shard);
                self.shards.dirty.insert(shard);
            }
        }
        for shard in self.held_publishes.shards() {
            let at = shard.0 as usize;
            // Only a limited number of bytes is released per step, because the disk may fill up
            // again.
            let window = self.shards.options.segment_bytes as usize / 64;
            while (!self.lifecycle.is_running()
                || (!Space::new(self.shards, self.peers).is_blocked(at)
                    && self.shards.queues[at].unanswered_bytes() <= window))
                && let Some((batch, ticket)) = self.held_publishes.pop(shard)
            {
                if !self.push(at, batch, ticket, now) {
                    outputs.outcomes.push((ticket, Outcome::Refused));
                }
            }
        }
    }

    pub(super) fn set_memory_alarm(&mut self, is_raised: bool) {
        *self.alarm_floor_bytes = is_raised.then_some(self.alarm_floor_bytes.unwrap_or(u64::MAX));
    }

    /// Whether another node's batch may enter the unlogged queues. A refusal disconnects their
    /// owners, which may be the consumers that can end the alarm.
    fn has_memory_for(&mut self, payload: &[u8]) -> bool {
        let Some(floor) = self.alarm_floor_bytes else {
            return true;
        };
        let used = self.shards.store.log.memory_bytes();
        *floor = used.min(*floor);
        used - *floor + payload.len() as u64 <= ALARM_RESERVE_BYTES
            && self.shards.queues[0].machine().is_consumed_soon(payload)
    }

    /// Whether another node's entry may enter the shard's log. If so, space is reserved for it.
    pub(super) fn admit(&mut self, shard: ShardId, entry: &Bytes) -> bool {
        let payload = entry.get(HEADER_BYTES..).unwrap_or_default();
        let has_capacity = match queue_at(shard, &self.shards.options) {
            _ if shard.is_unlogged() => !M::is_gap_notice(payload) && self.has_memory_for(payload),
            Some(at) => self.admit_batch(at, payload),
            None if self
                .shards
                .store
                .log
                .admits(ReserveUse::Definitions, entry.len()) =>
            {
                true
            }
            // A node starts no consumers until its report is stored, and consumers free the disk.
            // A refusal would save little space, because it is logged too.
            None => Transaction::decode(&entry.slice_ref(payload))
                .is_ok_and(|it| RowGap::are_all_writes_of(&it)),
        };
        self.lifecycle.is_running() && has_capacity
    }

    fn admit_batch(&mut self, at: usize, payload: &[u8]) -> bool {
        let fits = Space::new(self.shards, self.peers).fits(at, payload, payload.len());
        if fits {
            self.shards.store.log.expect_entries(payload.len());
            self.charge_voters(at, payload.len() as u64);
        }
        fits
    }

    /// Deducts bytes from the voters' disk reserves. The bytes are multiplied by the number of
    /// peers, because the leaders on those nodes may each use as much before the voters' next
    /// reports.
    pub(super) fn charge_voters(&mut self, at: usize, bytes: u64) {
        if bytes == 0
            || !self
                .shards
                .store
                .blocked
                .contains(&self.shards.queues[at].shard())
        {
            return;
        }
        let bytes = bytes * self.peers.connected().len() as u64;
        for voter in &self.shards.queues[at].consensus().members().voters {
            self.peers.charge_reserve(voter.node(), bytes);
        }
    }

    /// Whether a follower drops a leader's entries because its disk cannot take them. The leader
    /// sends them again, and stays the leader as long as its heartbeats are answered.
    pub(super) fn drops_entries(&mut self, shard: ShardId, message: &Message) -> bool {
        let (log, entries) = (&self.shards.store.log, message.entries());
        if entries.is_empty() {
            return false;
        }
        if log.pending_bytes() > PENDING_BYTES_MAX {
            return true;
        }
        let bytes = entries.iter().map(|entry| entry.data.len()).sum();
        let fits = shard.is_rows()
            || log.has_space_for(bytes)
            || Space::new(self.shards, self.peers).fits_reserve(shard, message, bytes);
        if fits {
            self.shards.store.log.expect_entries(bytes);
        }
        !fits
    }
}
