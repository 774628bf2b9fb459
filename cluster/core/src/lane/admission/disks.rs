//! Reports this node's disk, and decides what full disks mean for each shard.
//!
//! A full disk is treated like a stopped node:
//! - a shard accepts publishes while its leader and a majority of its voters have space. Otherwise
//!   the shard is *blocked*, and publishes wait at their nodes ([`crate::lane::admission`]);
//! - a leader sends no messages to a full follower unless it needs that follower for a majority.
//!   The follower is *paused*: it keeps its reserve, votes, and catches up later.

use std::collections::BTreeSet;

use super::Admission;
use super::space::Space;
use crate::ids::{Instant, ReplicaId, ShardId};
use crate::lane::peers::Peers;
use crate::lane::rebuild::Rebuild;
use crate::lane::store::SharedResources;
use crate::lane::{DiskStatus, Lane};
use crate::log::ReserveUse;
use crate::machine::Machine;
use crate::peer_message::{DiskReport, PeerMessage};
use crate::timing::RETRY_MILLIS;

/// A disk is slow if its syncs take this long, and this many times as long as those of the median
/// of the other nodes. It stays slow until it is below half of either threshold.
const SLOW_MICROS: u64 = 40_000;
const SLOW_FACTOR: u64 = 4;

/// This node's disk, as it was last reported to the other nodes.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    own: DiskReport,
    report_at: Instant,
    /// A peer's disk has filled up or has space again, so the disks are reviewed without waiting
    /// for the next tick.
    pub(crate) is_outdated: bool,
}

impl Disks {
    pub(crate) fn is_own_slow(&self) -> bool {
        self.own.is_slow
    }

    /// Sends the report to all nodes at the next tick.
    pub(crate) fn report_again(&mut self) {
        self.report_at = Instant(0);
    }

    fn is_slow(&self, sync_micros: u64, peers: &Peers) -> bool {
        let scaled = sync_micros * if self.own.is_slow { 2 } else { 1 };
        if scaled < SLOW_MICROS {
            return false;
        }
        let mut others: Vec<u64> = peers.disks().map(|it| it.sync_micros).collect();
        others.sort_unstable();
        let median = others.get(others.len().saturating_sub(1) / 2);
        median.is_some_and(|it| scaled / SLOW_FACTOR >= *it)
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// A driver calls this before each step, so that a busy lane is not mistaken for a slow disk.
    pub fn set_write_times(&mut self, times: crate::lane::WriteTimes) {
        self.shards.store.log.set_write_times(times);
    }

    #[must_use]
    pub fn disk_status(&self) -> DiskStatus {
        DiskStatus {
            free_bytes: self.shards.store.log.space_with_recycled(),
            live_bytes: self.shards.store.log.status().live_bytes,
            sync_micros: self.disks.own.sync_micros,
            is_slow: self.disks.own.is_slow,
        }
    }

    /// Passes a measurement of the free space to the log.
    pub(crate) fn set_free_disk(&mut self, bytes: u64) {
        let rows = self
            .shards
            .rows
            .iter()
            .map(|it| (it.shard(), it.applied().0));
        let queues = self
            .shards
            .queues
            .iter()
            .map(|it| (it.shard(), it.applied().0));
        self.shards.store.log.note_applied(rows.chain(queues));
        self.shards.estimate_checkpoints();
        Rebuild::of(self).review_deferred();
        self.shards.store.log.set_free_disk(bytes);
    }
}

impl<M: Machine, T: Copy> Admission<'_, M, T> {
    /// Reacts to a disk that has just filled up or has space again.
    pub(crate) fn review_disks_if_changed(&mut self, now: Instant) {
        let has_capacity = self.shards.store.log.space_for_publishes().is_some();
        if self.disks.is_outdated || has_capacity != self.disks.own.free_bytes.is_some() {
            self.review_disks(now);
        }
    }

    /// Decides which shards are blocked and which followers are paused, and reports to the others.
    pub(crate) fn review_disks(&mut self, now: Instant) {
        self.disks.is_outdated = false;
        let is_full = self.shards.store.log.space_for_publishes().is_none();
        if is_full {
            self.peers.note_own_full_disk();
        }
        let (mut blocked, mut paused) = (BTreeSet::new(), BTreeSet::new());
        let affected = if is_full || self.peers.any_disk_is_full() {
            &self.shards.queues[1..]
        } else {
            &[]
        };
        for replica in affected.iter().filter(|it| it.is_here()) {
            let (shard, consensus) = (replica.shard(), replica.consensus());
            let members = consensus.members();
            let is_current = |it| Space::new(self.shards, self.peers).is_current(consensus, it);
            let lacks_space = |it: ReplicaId| self.peers.has_full_disk(it.node());
            let full = || members.all().filter(|it| lacks_space(*it));
            let has_spare = members.is_quorum(|it| is_current(it) && !lacks_space(it));
            if is_full || (!has_spare && full().any(|it| members.votes(it))) {
                blocked.insert(shard);
            }
            let has_majority = members.is_quorum(is_current);
            let is_spare = |it: &ReplicaId| {
                has_spare || !members.votes(*it) || (has_majority && !is_current(*it))
            };
            paused.extend(full().filter(is_spare).map(|it| (shard, it.node())));
        }
        (self.shards.store.blocked, self.shards.store.paused) = (blocked, paused);
        self.disks.report(&mut self.shards.store, self.peers, now);
    }
}

impl Disks {
    /// Measures this node's disk, and sends the report if it has changed or is due.
    fn report(&mut self, store: &mut SharedResources, peers: &Peers, now: Instant) {
        let (log, before) = (&store.log, &self.own);
        let (free_space, sync_micros) = (log.space_for_publishes(), log.typical_sync_micros(now));
        let reserve = |purpose| free_space.map_or_else(|| log.reserve_for(purpose), |_| 0);
        let report = DiskReport {
            free_bytes: free_space,
            late_publishes: reserve(ReserveUse::LatePublishes),
            dead_letters: reserve(ReserveUse::DeadLetters),
            sync_micros,
            is_slow: self.is_slow(sync_micros, peers),
            blocked: store.blocked.clone(),
        };
        let essentials = |it: &DiskReport| (it.free_bytes.is_some(), it.is_slow, it.dead_letters);
        let has_changed =
            essentials(&report) != essentials(before) || report.blocked != before.blocked;
        if has_changed || self.report_at <= now {
            self.report_at = now.plus_millis(RETRY_MILLIS);
            let message = PeerMessage::Disk(report.clone());
            for node in peers.connected() {
                if has_changed || free_space.is_none() {
                    store.mail.send(*node, ShardId::DEFINITIONS, &message);
                } else {
                    store
                        .mail
                        .send_with_idle_heartbeat(*node, ShardId::DEFINITIONS, &message);
                }
            }
        }
        self.own = report;
    }
}
