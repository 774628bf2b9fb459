//! Tells whether a batch fits on the disks of a shard's voters.

use super::has_messages;
use crate::batch::HEADER_BYTES;
use crate::consensus::{Consensus, Message};
use crate::ids::{ReplicaId, ShardId};
use crate::lane::peers::Peers;
use crate::lane::queue_at;
use crate::lane::shards::Shards;
use crate::log::ReserveUse;
use crate::machine::Machine;
use crate::replica::Budget;

/// This node's disk, and those of its peers as they have reported them.
pub(crate) struct Space<'a, M: Machine, T> {
    shards: &'a Shards<M, T>,
    peers: &'a Peers,
}

impl<'a, M: Machine, T: Copy> Space<'a, M, T> {
    pub(crate) fn new(shards: &'a Shards<M, T>, peers: &'a Peers) -> Self {
        Self { shards, peers }
    }

    /// Whether the leader of a logged queue shard accepts no publishes.
    pub(crate) fn is_blocked(&self, at: usize) -> bool {
        let is_full = self.shards.store.log.space_for_publishes().is_none();
        if !is_full && !self.peers.any_disk_is_full() {
            return false;
        }
        let (shard, leader) = (
            self.shards.queues[at].shard(),
            self.shards.queues[at].leader(),
        );
        match leader.map(|(_, node)| node) {
            Some(node) if node == self.shards.options.node => {
                is_full || self.shards.store.blocked.contains(&shard)
            }
            // A shard without a leader's report counts as blocked, because the batch could not be
            // stored now anyway.
            node => {
                let report = node.and_then(|node| self.peers.disk_of(node));
                report.is_none_or(|it| it.blocked.contains(&shard))
            }
        }
    }

    /// Whether another node's publishes do not fit now. They should wait briefly, because the next
    /// segment or another leader may take them.
    pub(crate) fn lacks_space_for(&self, shard: ShardId, entry: &[u8]) -> bool {
        let payload = entry.get(HEADER_BYTES..).unwrap_or_default();
        self.shards.store.blocked.contains(&shard)
            && self.shards.queues[shard.0 as usize]
                .serving_term()
                .is_some()
            && !payload.is_empty()
            && !M::frees_space(payload)
            && !self.fits(shard.0 as usize, payload, payload.len())
    }

    /// The bytes of this node's own batches that a leader here may append in this step. They may
    /// have waited since they were accepted, for example for an election.
    pub(crate) fn budget(&self, at: usize) -> Option<Budget> {
        self.shards
            .store
            .blocked
            .contains(&self.shards.queues[at].shard())
            .then(|| Budget {
                publishes: self.shards.store.log.space_for_accepted(),
                dead_letters: self.space_with_voters(at, ReserveUse::DeadLetters),
                spent: 0,
            })
    }

    /// Bytes that fit on this disk, and on the disks of a majority of voters that have caught up.
    pub(crate) fn space_with_voters(&self, at: usize, purpose: ReserveUse) -> u64 {
        let (log, consensus) = (&self.shards.store.log, self.shards.queues[at].consensus());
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
    pub(crate) fn fits(&self, at: usize, payload: &[u8], len: usize) -> bool {
        let (log, replica) = (&self.shards.store.log, &self.shards.queues[at]);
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
            && (!self.shards.store.blocked.contains(&replica.shard())
                || self.space_with_voters(at, purpose) >= len as u64)
    }

    pub(crate) fn fits_reserve(&self, shard: ShardId, message: &Message, bytes: usize) -> bool {
        let entries = message.entries();
        let purpose = match entries.iter().rfind(|entry| has_messages(entry)) {
            Some(entry) if entry.index <= message.commit() => ReserveUse::LatePublishes,
            _ if self.others_suffice(shard) => ReserveUse::Definitions,
            None if entries[0].index > message.commit() => return true,
            _ => ReserveUse::Uncommitted,
        };
        self.shards.store.log.reserve_for(purpose) >= bytes as u64
    }

    /// Whether a voter is connected and stores the entries that it is sent.
    pub(crate) fn is_current(&self, consensus: &Consensus, voter: ReplicaId) -> bool {
        voter == consensus.replica()
            || (self.peers.is_connected(voter.node()) && consensus.keeps_up(voter))
    }

    /// Whether the other voters of a queue shard are a majority with disk space.
    pub(crate) fn others_suffice(&self, shard: ShardId) -> bool {
        let Some(at) = queue_at(shard, &self.shards.options) else {
            return false;
        };
        let members = self.shards.queues[at].consensus().members();
        let has_space = |it: ReplicaId| {
            self.peers.is_connected(it.node()) && !self.peers.has_full_disk(it.node())
        };
        !members.votes(self.shards.queues[at].id()) || members.is_quorum(has_space)
    }
}
