//! Applies the policy of [`crate::leadership`], announces new leaders, and changes the members of
//! shards.
//!
//! Invariant: a node that should not lead still votes.

use std::collections::BTreeMap;

use super::{Lane, queue_at, rows_at};
use crate::broken;
use crate::ids::{Instant, NodeId, Now, ReplicaId, ShardId, Term};
use crate::inbox::Outputs;
use crate::leadership::{self, Impediment, LeaderChange, Reason, Stage, Standing};
use crate::machine::Machine;
use crate::members::HANDOVERS_SINCE;
use crate::peer_message::PeerMessage;
use crate::replica::Replica;
use crate::rows::Version;
use crate::timing::{HUNG_DISK_MILLIS, SETTLE_MILLIS};

#[derive(Debug, Default)]
pub(super) struct Leadership {
    /// The reason for each shard's newest leadership on this node, and its term.
    reasons: BTreeMap<ShardId, (Term, Reason)>,
    /// The definitions for which another node's batch has waited in vain, and until when that
    /// counts.
    missing: (Version, Instant),
}

impl Leadership {
    /// The leader of `term` is about to transfer the shard to this node.
    pub(super) fn note_handover(&mut self, shard: ShardId, term: Term, reason: Reason) {
        let next = Term(term.0.saturating_add(1));
        if self.reasons.get(&shard).is_none_or(|it| it.0 <= next) {
            self.reasons.insert(shard, (next, reason));
        }
    }

    pub(super) fn reason(&self, shard: ShardId, term: Term) -> Option<Reason> {
        let (known, reason) = *self.reasons.get(&shard)?;
        (known == term).then_some(reason)
    }

    pub(super) fn note_missing_definitions(&mut self, version: Version, now: Instant) {
        self.missing = (version, now.plus_millis(SETTLE_MILLIS));
    }

    pub(super) fn lacks_definitions(&self, known: Version, now: Instant) -> bool {
        known < self.missing.0 && now < self.missing.1
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// The impediments of this node or a peer that concern all its shards.
    pub(super) fn impediments(&self, node: NodeId) -> impl Iterator<Item = Impediment> + use<M, T> {
        let (peers, is_me) = (&self.peers, node == self.shards.options.node);
        let (is_slow, is_skewed) = match is_me {
            true => (self.disks.is_own_slow(), self.clock.skew().is_some()),
            false => (
                peers.disk_of(node).is_some_and(|it| it.is_slow),
                self.clock.is_skewed(node),
            ),
        };
        // The peer lacks definitions that this node has had for a second or more.
        let is_behind = self.row_sync.version_of(node) < self.definitions_lease.earlier_version();
        [
            (peers.is_unsteady(node), Impediment::Unsteady),
            (is_slow, Impediment::SlowDisk),
            (peers.was_recently_full(node), Impediment::FullDisk),
            (
                peers.is_poorly_linked(node) && !broken!("poor_links_lead"),
                Impediment::PoorLinks,
            ),
            (!is_me && is_behind, Impediment::OldDefinitions),
            (is_skewed, Impediment::SkewedClock),
            (!is_me && peers.is_stopping(node), Impediment::Stopping),
            (
                !is_me && !peers.is_responsive(node),
                Impediment::Unreachable,
            ),
        ]
        .into_iter()
        .filter_map(|(applies, impediment)| applies.then_some(impediment))
    }

    /// This node's impediment that affects its behaviour in Raft most.
    pub(super) fn own_impediment(&self, now: Instant) -> Option<Impediment> {
        // Only Raft acts on a hung disk, because it can compare the voters' disks (rule 6).
        let is_hung = self.shards.store.log.sync_age(now) > 1000 * HUNG_DISK_MILLIS;
        let all = self.impediments(self.shards.options.node);
        let all = all.chain(is_hung.then_some(Impediment::HungDisk));
        all.max_by_key(|it| it.fitness())
    }

    /// Notifies all connected nodes of the leaderships that began in this step.
    pub(super) fn announce_leaderships(
        &mut self,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let node = self.shards.options.node;
        for (shard, leads) in &outputs.roles {
            let Some(term) = leads.filter(|_| *shard != ShardId::LOCAL_DEFINITIONS) else {
                continue;
            };
            if !shard.is_unlogged() {
                let is_alone = with_replica!(self.shards, *shard, it => it.consensus().is_alone());
                let otherwise = match self.shards.cluster_version() {
                    _ if is_alone == Some(true) => Reason::Start,
                    HANDOVERS_SINCE.. => Reason::Election,
                    _ => Reason::Unknown,
                };
                let reason = self.leadership.reason(*shard, term).unwrap_or(otherwise);
                self.leadership.reasons.insert(*shard, (term, reason));
                outputs.leader_changes.push(LeaderChange {
                    shard: *shard,
                    reason,
                    stage: Stage::Began,
                });
            }
            // Ticks are needed, because a new leader waits for the claims of removed nodes until a
            // tick declares them down.
            if self
                .shards
                .queue_replica(*shard)
                .is_some_and(Replica::watches_nodes)
            {
                self.shards.ticker.ensure_scheduled(now);
            }
            for to in self.peers.connected() {
                let announcement = PeerMessage::Leader { node, term };
                self.shards.store.mail.send(*to, *shard, &announcement);
            }
        }
    }

    /// Transfers a leadership, unless the target is barred. Such a node would refuse it, or only
    /// transfer it away again.
    pub(super) fn transfer_leadership(
        &mut self,
        shard: ShardId,
        to: ReplicaId,
        reason: Reason,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let Some(mut status) = self.status(shard).filter(|it| !it.matched.is_empty()) else {
            return;
        };
        // Raft lets the target catch up first.
        status.health.lagging.clear();
        if let Standing::Barred(because) = leadership::standing(&status, to, &|_| None) {
            let stage = Stage::Dropped {
                to: to.node(),
                because,
            };
            return outputs.leader_changes.push(LeaderChange {
                shard,
                reason,
                stage,
            });
        }
        self.announce_handover(shard, to.node(), reason, now.mono, outputs);
        self.shards.resign(shard, now);
        let _ = with_replica!(self.shards, shard, it => it.consensus_mut().transfer(to));
        self.shards.dirty.insert(shard);
    }

    /// Gives up a leadership that this node cannot keep, even if the best other voter is barred.
    pub(super) fn yield_leadership(
        &mut self,
        shard: ShardId,
        impediment: Option<Impediment>,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let Some(status) = self.status(shard) else {
            return;
        };
        let mut others = status.members.voters.clone();
        others.retain(|it| Some(*it) != status.replica);
        let is_demoted = others.len() == status.members.voters.len();
        let reason = impediment
            .filter(|_| !is_demoted)
            .map_or(Reason::Moved, Reason::Impeded);
        let successor = leadership::successor(&status, &others, None, &|_| None).map(|it| it.0);
        if let Some(to) = successor {
            self.announce_handover(shard, to.node(), reason, now, outputs);
        }
        with_replica!(self.shards, shard, it => it.consensus_mut().resign(successor));
        self.shards.ticker.require_next();
        self.shards.dirty.insert(shard);
    }

    fn announce_handover(
        &mut self,
        shard: ShardId,
        to: NodeId,
        mut reason: Reason,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        // A hung disk also seems slow, and stores no definitions.
        if let Reason::Impeded(Impediment::SlowDisk | Impediment::OldDefinitions) = reason
            && self.shards.store.log.running_write_micros(now) > 1000 * HUNG_DISK_MILLIS
        {
            reason = Reason::Impeded(Impediment::HungDisk);
        }
        let stage = Stage::Offered { to };
        outputs.leader_changes.push(LeaderChange {
            shard,
            reason,
            stage,
        });
        let term = with_replica!(self.shards, shard, it => it.consensus().leader_term()).flatten();
        if let Some(term) = term.filter(|_| self.shards.cluster_version() >= HANDOVERS_SINCE) {
            self.shards
                .store
                .mail
                .send(to, shard, &PeerMessage::Handover { term, reason });
        }
    }
}
