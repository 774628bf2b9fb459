//! Schedules the comparison of queue shards with the rows, one page at a time.
//!
//! A new leader must reconcile its shard before it acts. Every replica therefore checks its state
//! in the background, and a new leader visits only the positions that were not found to match.

use std::collections::BTreeMap;

use super::{Lane, queue_at};
use crate::ids::{ShardId, Term};
use crate::inbox::{Outputs, Reconciling};
use crate::machine::{CheckPage, Machine};

#[derive(Debug, Default)]
pub(super) struct Reconciler {
    /// The new leaders that wait for their next page of rows.
    leaders: BTreeMap<ShardId, Reconciling>,
    /// The shard that was checked last.
    checked: usize,
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Lets a new leader begin to serve, because its queues now match the definitions.
    pub(super) fn finish_reconciling(&mut self, shard: ShardId, term: Term) {
        if let Some(at) = queue_at(shard, &self.options) {
            self.queues[at].reconciled(term);
            self.dirty.insert(shard);
        }
    }

    /// Queues a new leader's request for its next page, skipping the positions that are checked.
    pub(super) fn continue_reconciling(&mut self, mut at: Reconciling) {
        if let Some(index) = queue_at(at.shard, &self.options) {
            at.next = at.next.max(self.queues[index].state_mut().checked_below());
            self.reconciler.leaders.insert(at.shard, at);
        }
    }

    /// Requests one page per step for the new leaders.
    pub(super) fn resume_reconciling(&mut self, outputs: &mut Outputs<M::Effect, T>) {
        while outputs.reconcile.is_none()
            && let Some((shard, at)) = self.reconciler.leaders.pop_first()
        {
            outputs.reconcile = Some(at).filter(|it| self.led_term(shard) == Some(it.term));
        }
    }

    /// Makes the leaders of all logged shards reconcile as new leaders do. The driver sends no
    /// inputs for the queues of a staged install, because one step would have to handle them all.
    pub(super) fn reconcile_again(&mut self, outputs: &mut Outputs<M::Effect, T>) {
        if !M::RECONCILES {
            return;
        }
        self.recheck_all();
        // The response to this step's request would skip the earlier pages of the new definitions.
        if let Some(at) = outputs.reconcile.take() {
            self.reconciler.leaders.insert(at.shard, at);
        }
        for replica in &mut self.queues[1..] {
            if let Some(term) = replica.serving_term() {
                replica.forget_reconciled();
                let shard = replica.shard();
                let start = Reconciling {
                    shard,
                    term,
                    next: 0,
                };
                self.reconciler.leaders.insert(shard, start);
            }
        }
        self.resume_reconciling(outputs);
    }

    /// Requests one page per tick for the background check.
    pub(super) fn request_check(&mut self, outputs: &mut Outputs<M::Effect, T>) {
        if !M::RECONCILES || self.options.shards == 0 {
            return;
        }
        let at = self.reconciler.checked % self.options.shards as usize + 1;
        self.reconciler.checked = at;
        let replica = &mut self.queues[at];
        if replica.is_here() {
            let next = replica
                .state_mut()
                .next_check(self.store.definitions_version);
            outputs.check = next.map(|next| (replica.shard(), next));
        }
    }

    pub(super) fn check_page(&mut self, page: &CheckPage<M::Input>) {
        if let Some(at) = queue_at(page.shard, &self.options) {
            let state = self.queues[at].state_mut();
            if state.checked_below() == page.positions.start {
                state.check(
                    &page.inputs,
                    page.positions.end,
                    self.store.definitions_version,
                );
            }
        }
    }

    pub(super) fn recheck_all(&mut self) {
        for replica in &mut self.queues {
            replica.state_mut().recheck_all();
        }
    }
}
