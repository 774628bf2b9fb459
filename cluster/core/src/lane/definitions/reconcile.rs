//! Schedules the comparison of queue shards with the rows, one page at a time.
//!
//! A new leader must reconcile its shard before it acts. Every replica therefore checks its state
//! in the background, and a new leader visits only the positions that were not found to match.

use std::collections::BTreeMap;

use crate::ids::{ShardId, Term};
use crate::inbox::{Outputs, Reconciling};
use crate::lane::queue_at;
use crate::lane::shards::Shards;
use crate::machine::{CheckPage, Machine};

#[derive(Debug, Default)]
pub(crate) struct Reconciler {
    /// The new leaders that wait for their next page of rows.
    leaders: BTreeMap<ShardId, Reconciling>,
    /// The shard that was checked last.
    checked: usize,
}

impl<M: Machine, T: Copy> Shards<M, T> {
    /// Lets a new leader begin to serve, because its queues now match the definitions.
    pub(crate) fn finish_reconciling(&mut self, shard: ShardId, term: Term) {
        if let Some(at) = queue_at(shard, &self.options) {
            self.queues[at].reconciled(term);
            self.dirty.insert(shard);
        }
    }

    pub(crate) fn check_page(&mut self, page: &CheckPage<M::Input>) {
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

    pub(crate) fn recheck_all(&mut self) {
        for replica in &mut self.queues {
            replica.state_mut().recheck_all();
        }
    }
}

impl Reconciler {
    /// Queues a new leader's request for its next page, skipping the positions that are checked.
    pub(crate) fn continue_reconciling<M: Machine, T: Copy>(
        &mut self,
        shards: &mut Shards<M, T>,
        mut at: Reconciling,
    ) {
        if let Some(index) = queue_at(at.shard, &shards.options) {
            at.next = at
                .next
                .max(shards.queues[index].state_mut().checked_below());
            self.leaders.insert(at.shard, at);
        }
    }

    /// Requests one page per step for the new leaders.
    pub(crate) fn resume_reconciling<M: Machine, T: Copy>(
        &mut self,
        shards: &mut Shards<M, T>,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        while outputs.reconcile.is_none()
            && let Some((shard, at)) = self.leaders.pop_first()
        {
            outputs.reconcile = Some(at).filter(|it| shards.led_term(shard) == Some(it.term));
        }
    }

    /// Makes the leaders of all logged shards reconcile as new leaders do. The driver sends no
    /// inputs for the queues of a staged install, because one step would have to handle them all.
    pub(crate) fn reconcile_again<M: Machine, T: Copy>(
        &mut self,
        shards: &mut Shards<M, T>,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if !M::RECONCILES {
            return;
        }
        shards.recheck_all();
        // The response to this step's request would skip the earlier pages of the new definitions.
        if let Some(at) = outputs.reconcile.take() {
            self.leaders.insert(at.shard, at);
        }
        for replica in &mut shards.queues[1..] {
            if let Some(term) = replica.serving_term() {
                replica.forget_reconciled();
                let shard = replica.shard();
                let start = Reconciling {
                    shard,
                    term,
                    next: 0,
                };
                self.leaders.insert(shard, start);
            }
        }
        self.resume_reconciling(shards, outputs);
    }

    /// Requests one page per tick for the background check.
    pub(crate) fn request_check<M: Machine, T: Copy>(
        &mut self,
        shards: &mut Shards<M, T>,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if !M::RECONCILES || shards.options.shards == 0 {
            return;
        }
        let at = self.checked % shards.options.shards as usize + 1;
        self.checked = at;
        let replica = &mut shards.queues[at];
        if replica.is_here() {
            let next = replica
                .state_mut()
                .next_check(shards.store.definitions_version);
            outputs.check = next.map(|next| (replica.shard(), next));
        }
    }
}
