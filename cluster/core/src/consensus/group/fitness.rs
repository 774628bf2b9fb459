//! Decides whether a replica is unfit to lead, and resigns.

use raft::StateRole;

use super::{Group, PROMPT_TICKS, UNFIT_TICKS};
use crate::consensus::Fitness;
use crate::ids::ReplicaId;
use crate::timing::IDLE_HEARTBEAT_MILLIS;

impl Group {
    pub(super) fn is_unfit(&self) -> bool {
        match self.fitness {
            Fitness::Fit | Fitness::Unsteady => false,
            Fitness::PoorlyLinked => {
                let raft = &self.node.raft;
                raft.state == StateRole::Leader && self.resigned_in.is_none_or(|it| it == raft.term)
            }
            Fitness::Slow => {
                let leads = self.node.raft.state == StateRole::Leader;
                !leads || self.node.raft.raft_log.persisted < self.outpaced
            }
            Fitness::Unfit => true,
        }
    }

    /// Checks whether other voters' disks are faster than the leader's. If they are equally slow, a
    /// transfer would only cause a long outage, because each vote must be synced first.
    pub(super) fn compare_disks(&mut self) {
        let raft = &self.node.raft;
        if raft.state != StateRole::Leader {
            (self.ends, self.outpaced, self.stuck) = ([0; PROMPT_TICKS + 2], 0, (0, 0));
            return;
        }
        let (last, persisted) = (raft.raft_log.last_index(), raft.raft_log.persisted);
        let others_have = |index: u64| {
            let mut others = self.voters.iter().filter(|voter| **voter != raft.id);
            others.any(|voter| raft.prs().get(*voter).is_some_and(|it| it.matched >= index))
        };
        self.ends.rotate_right(1);
        self.ends[0] = last;
        let [.., end, before] = self.ends;
        if before < end && persisted < end && others_have(end) {
            self.outpaced = end;
        }
        let ticks = match self.stuck {
            (at, ticks) if at == persisted => ticks + 1,
            _ => 0,
        };
        self.stuck = (persisted, ticks);
        if ticks > 4 * UNFIT_TICKS && persisted < last && others_have(persisted + 1) {
            self.outpaced = persisted + 1;
        }
    }

    /// Whether this replica leads although it is unfit, or was demoted to a learner. It resigns at
    /// most once per term.
    pub(in crate::consensus) fn must_resign(&self) -> bool {
        let (raft, members) = (&self.node.raft, self.members());
        raft.state == StateRole::Leader
            && self.lease_given_up != Some(raft.term)
            && (!members.votes(self.id()) || (self.is_unfit() && !members.is_sole_voter(self.id())))
    }

    /// Transfers the leadership, or steps down if that is impossible.
    pub(in crate::consensus) fn resign(&mut self, successor: Option<ReplicaId>) {
        self.resigned_in = Some(self.node.raft.term);
        if successor.is_none_or(|it| self.transfer(it).is_err()) {
            self.step_down();
            self.lease = self.lease();
        }
    }

    /// Whether another voter has missed several heartbeats.
    pub(super) fn is_silent(&self, voter: ReplicaId) -> bool {
        self.answered_by(voter)
            .plus_millis(3 * IDLE_HEARTBEAT_MILLIS)
            < self.now
    }
}
