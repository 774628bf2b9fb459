//! Tracks which nodes have a full or slow disk, and the consequences for each shard.
//!
//! A full disk is treated like a stopped node:
//! - a shard accepts publishes while its leader and a majority of its voters have space. Otherwise
//!   the shard is *blocked*, and publishes wait at their nodes ([`super::admission`]);
//! - a leader sends no messages to a full follower unless it needs that follower for a majority.
//!   The follower is *paused*: it keeps its reserve, votes, and catches up later.

use std::collections::{BTreeMap, BTreeSet};

use super::peers::Peers;
use super::store::SharedResources;
use super::{DEFINITIONS, DiskStatus, Lane, queue_at};
use crate::consensus::Consensus;
use crate::ids::{Instant, NodeId, ReplicaId, ShardId};
use crate::log::ReserveUse;
use crate::machine::Machine;
use crate::members;
use crate::peer_message::{DiskReport, PeerMessage};

/// How often an unchanged report is repeated, because messages between nodes can be lost.
const REPORT_MILLIS: u64 = 1_000;
/// A disk is slow if its syncs take this long, and this many times as long as those of the median
/// of the other nodes. It stays slow until it is below half of either threshold.
const SLOW_MICROS: u64 = 40_000;
const SLOW_FACTOR: u64 = 4;
/// A node gets no leaderships for this long after its disk was full, because a disk near the limit
/// crosses it with every checkpoint.
const RECENTLY_FULL_MILLIS: u64 = 10_000;

/// The disks of this node and of the nodes that it is connected to.
#[derive(Debug, Default)]
pub(super) struct Disks {
    peers: BTreeMap<NodeId, DiskReport>,
    /// The number of `peers` with a full disk.
    full_peers: usize,
    /// When nodes, including this one, last had a full disk.
    recently_full: BTreeMap<NodeId, Instant>,
    /// This node's last report.
    own: DiskReport,
    report_at: Instant,
    /// A peer's disk has filled up or has space again, so the disks are reviewed without waiting
    /// for the next tick.
    is_outdated: bool,
}

impl Disks {
    pub(super) fn update(&mut self, node: NodeId, report: Option<DiskReport>) {
        let was_full = self.is_full(node);
        match report {
            Some(report) => self.peers.insert(node, report),
            None => self.peers.remove(&node),
        };
        self.full_peers = self
            .peers
            .values()
            .filter(|it| it.free_bytes.is_none())
            .count();
        self.is_outdated |= was_full != self.is_full(node);
    }

    pub(super) fn report_of(&self, peer: NodeId) -> Option<&DiskReport> {
        self.peers.get(&peer)
    }

    /// Deducts bytes from a peer's reserve, until its next report replaces the estimate.
    pub(super) fn charge_reserve(&mut self, peer: NodeId, bytes: u64) {
        if let Some(disk) = self.peers.get_mut(&peer) {
            disk.late_publishes = disk.late_publishes.saturating_sub(bytes);
            disk.dead_letters = disk.dead_letters.saturating_sub(bytes);
        }
    }

    /// Sends the report to all nodes at the next tick.
    pub(super) fn report_again(&mut self) {
        self.report_at = Instant(0);
    }

    /// Whether another node has a full disk.
    pub(super) fn any_is_full(&self) -> bool {
        self.full_peers > 0
    }

    pub(super) fn is_full(&self, peer: NodeId) -> bool {
        self.peers
            .get(&peer)
            .is_some_and(|it| it.free_bytes.is_none())
    }

    pub(super) fn recently_full(&self) -> impl Iterator<Item = NodeId> {
        self.recently_full.keys().copied()
    }

    fn note_full(&mut self, own: Option<NodeId>, now: Instant) {
        let peers = self.peers.iter().filter(|(_, it)| it.free_bytes.is_none());
        let full = peers.map(|(node, _)| *node).chain(own);
        self.recently_full.extend(full.map(|node| (node, now)));
        self.recently_full
            .retain(|_, at| now < at.plus_millis(RECENTLY_FULL_MILLIS));
    }

    fn is_slow(&self, sync_micros: u64) -> bool {
        let scaled = sync_micros * if self.own.is_slow { 2 } else { 1 };
        if scaled < SLOW_MICROS || self.peers.is_empty() {
            return false;
        }
        let mut others: Vec<u64> = self.peers.values().map(|it| it.sync_micros).collect();
        others.sort_unstable();
        scaled / SLOW_FACTOR >= others[(others.len() - 1) / 2]
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    pub(super) fn receive_disk_report(&mut self, from: NodeId, report: DiskReport, now: Instant) {
        self.peers.note_report(from, now);
        self.disks.update(from, Some(report));
    }

    pub(super) fn cluster_version(&self) -> u32 {
        members::version_in(self.rows[DEFINITIONS].machine())
    }

    #[must_use]
    pub fn disk_status(&self) -> DiskStatus {
        DiskStatus {
            free_bytes: self.store.log.space_with_recycled(),
            live_bytes: self.store.log.status().live_bytes,
            sync_micros: self.disks.own.sync_micros,
            is_slow: self.disks.own.is_slow,
        }
    }

    /// Whether a node should not lead shards, because its disk is full or slow.
    pub(super) fn is_impaired(&self, node: NodeId) -> bool {
        let own = (node == self.options.node).then_some(&self.disks.own);
        let report = own.or_else(|| self.disks.peers.get(&node));
        self.disks.recently_full.contains_key(&node) || report.is_some_and(|it| it.is_slow)
    }

    /// Passes a measurement of the free space to the log.
    pub(super) fn set_free_disk(&mut self, bytes: u64) {
        let rows = self.rows.iter().map(|it| (it.shard(), it.applied().0));
        let queues = self.queues.iter().map(|it| (it.shard(), it.applied().0));
        self.store.log.note_applied(rows.chain(queues));
        self.estimate_checkpoints();
        self.review_deferred();
        self.store.log.set_free_disk(bytes);
    }

    /// Updates the disk space that the log reserves for the next checkpoints.
    pub(super) fn estimate_checkpoints(&mut self) {
        let logged = self.queues.iter().filter(|it| !it.shard().is_unlogged());
        let inline = logged.map(|it| (it.shard(), it.machine().inline_bytes()));
        self.store.log.estimate_checkpoints(inline);
    }

    /// Whether a voter is connected and stores the entries that it is sent.
    pub(super) fn is_current(&self, consensus: &Consensus, voter: ReplicaId) -> bool {
        voter == consensus.replica()
            || (self.peers.is_connected(voter.node()) && consensus.keeps_up(voter))
    }

    /// Whether the other voters of a queue shard are a majority with disk space.
    pub(super) fn others_suffice(&self, shard: ShardId) -> bool {
        let Some(at) = queue_at(shard, &self.options) else {
            return false;
        };
        let members = self.queues[at].consensus().members();
        let has_space =
            |it: ReplicaId| self.peers.is_connected(it.node()) && !self.disks.is_full(it.node());
        !members.votes(self.queues[at].id()) || members.is_quorum(has_space)
    }

    /// Reacts to a disk that has just filled up or has space again.
    pub(super) fn review_disks_if_changed(&mut self, now: Instant) {
        let has_capacity = self.store.log.space_for_publishes().is_some();
        if self.disks.is_outdated || has_capacity != self.disks.own.free_bytes.is_some() {
            self.review_disks(now);
        }
    }

    /// Decides which shards are blocked and which followers are paused, and reports to the others.
    pub(super) fn review_disks(&mut self, now: Instant) {
        self.disks.is_outdated = false;
        let is_full = self.store.log.space_for_publishes().is_none();
        self.disks
            .note_full(is_full.then_some(self.options.node), now);
        let (mut blocked, mut paused) = (BTreeSet::new(), BTreeSet::new());
        let affected = if is_full || self.disks.any_is_full() {
            &self.queues[1..]
        } else {
            &[]
        };
        for replica in affected.iter().filter(|it| it.is_here()) {
            let (shard, consensus) = (replica.shard(), replica.consensus());
            let members = consensus.members();
            let is_current = |it| self.is_current(consensus, it);
            let lacks_space = |it: ReplicaId| self.disks.is_full(it.node());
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
        (self.store.blocked, self.store.paused) = (blocked, paused);
        self.disks.report(&mut self.store, &self.peers, now);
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
            is_slow: self.is_slow(sync_micros),
            blocked: store.blocked.clone(),
        };
        let essentials = |it: &DiskReport| (it.free_bytes.is_some(), it.is_slow, it.dead_letters);
        let has_changed =
            essentials(&report) != essentials(before) || report.blocked != before.blocked;
        if has_changed || self.report_at <= now {
            self.report_at = now.plus_millis(REPORT_MILLIS);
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
