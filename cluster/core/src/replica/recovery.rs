//! A replica's part in the forced recovery of its shard.

use super::{Head, Replica};
use crate::batch::Batch;
use crate::consensus::{Consensus, DurableState, Error, Members, Settings, Start};
use crate::ids::{Index, Term, Time};
use crate::machine::Machine;

impl<M: Machine, T: Copy> Replica<M, T> {
    /// The time of the last applied entry.
    pub(crate) fn applied_time(&self) -> Time {
        self.state.time()
    }

    /// Gives a replica without any state an empty one, as if a leader had sent a checkpoint. Like
    /// such a state, it counts only once it is on disk.
    pub(crate) fn install_empty(&mut self, time: Time, settings: Settings) -> Result<(), Error> {
        if !self.is_here() || !self.members().voters.is_empty() || self.applied().0 > Index(0) {
            return Ok(());
        }
        let term = self.recovery_term(time);
        self.restart_consensus(term, Members::default(), settings)?;
        self.state.restore(Head {
            applied: (Index(1), term),
            time,
            ..self.head()
        });
        self.installed = Some(Members {
            voters: vec![self.id()],
            ..Members::default()
        });
        Ok(())
    }

    /// Continues from an installed state that is on disk, as a restart would. The leader that
    /// should have announced this state to Raft is lost.
    pub(crate) fn resume_from_installed(&mut self, settings: Settings) -> Result<(), Error> {
        let Some(members) = self.installed.take() else {
            return Ok(());
        };
        self.installed_is_saved();
        let term = self.consensus.hard().term.max(self.applied().1);
        self.restart_consensus(term, members, settings)
    }

    fn restart_consensus(
        &mut self,
        term: Term,
        members: Members,
        settings: Settings,
    ) -> Result<(), Error> {
        self.logged.forget_unapplied();
        self.consensus = Consensus::new(Start {
            replica: self.id(),
            hard: DurableState {
                term,
                commit: self.applied().0,
                ..self.consensus.hard()
            },
            members,
            applied: self.applied(),
            entries: Vec::new(),
            settings,
        })?;
        Ok(())
    }

    /// Becomes the only voter, unless the replica has a leader or no state. `first` is applied
    /// before all batches that wait for a leader.
    pub(crate) fn recover(&mut self, first: Option<Batch>, now: Time) {
        if self.installed.is_some() || self.members().voters.is_empty() {
            return;
        }
        let first = first.map(|batch| super::sealed(batch, self.state.time()));
        self.consensus.recover(self.recovery_term(now), first);
    }

    fn recovery_term(&self, now: Time) -> Term {
        let newest_leader = self.newest_leader.map_or(Term(0), |(term, _)| term);
        newest_leader
            .max(self.consensus.hard().term)
            .after_recovery(now)
    }
}
