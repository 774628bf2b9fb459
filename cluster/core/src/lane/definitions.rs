//! Changes rows, and keeps this node's copy of the definitions current (rule 10).

pub(super) mod fetch_local_rows;
pub(super) mod lease;
mod local_rows;
pub(super) mod reconcile;
pub(super) mod row_catch_up;
pub(super) mod row_sync;

use super::clock::WallClock;
use super::lifecycle::Lifecycle;
use super::peers::Peers;
use super::remote_queues::RemoteQueues;
use super::shards::Shards;
use super::{Lane, rows_at};
use crate::ids::{Now, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::rows::{RowGap, Transaction, WaitFor, Write};
use fetch_local_rows::RowFetches;
use lease::DefinitionsLease;
use row_catch_up::RowCatchUp;
use row_sync::RowSync;

/// The parts of a lane that exchange rows with other nodes.
pub(super) struct Definitions<'a, M: Machine, T> {
    shards: &'a mut Shards<M, T>,
    peers: &'a Peers,
    clock: &'a WallClock,
    remote_queues: &'a RemoteQueues<M, T>,
    lifecycle: &'a mut Lifecycle,
    row_sync: &'a mut RowSync<T>,
    row_fetches: &'a mut RowFetches<T>,
    row_catch_up: &'a mut RowCatchUp,
    definitions_lease: &'a mut DefinitionsLease,
}

impl<'a, M: Machine, T> Definitions<'a, M, T> {
    #[inline]
    pub(super) fn of(lane: &'a mut Lane<M, T>) -> Self {
        Self {
            shards: &mut lane.shards,
            peers: &lane.peers,
            clock: &lane.clock,
            remote_queues: &lane.remote_queues,
            lifecycle: &mut lane.lifecycle,
            row_sync: &mut lane.row_sync,
            row_fetches: &mut lane.row_fetches,
            row_catch_up: &mut lane.row_catch_up,
            definitions_lease: &mut lane.definitions_lease,
        }
    }
}

impl<M: Machine, T: Copy> Definitions<'_, M, T> {
    pub(super) fn submit_transaction(
        &mut self,
        shard: ShardId,
        transaction: &Transaction,
        wait: WaitFor<T>,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        if transaction.is_empty() {
            self.await_applied_rows(shard, wait, now, outputs);
        } else if !self.transact(shard, transaction, wait, now) {
            outputs.committed.extend(wait.ticket().map(|it| (it, None)));
        }
    }

    /// Queues a transaction for a shard of rows. Returns false if it is refused.
    #[must_use]
    pub(super) fn transact(
        &mut self,
        shard: ShardId,
        transaction: &Transaction,
        wait: WaitFor<T>,
        now: Now,
    ) -> bool {
        let Some(at) = rows_at(shard) else {
            return false;
        };
        let is_deletion = |write: &Write| matches!(write, Write::Delete { .. });
        if shard == ShardId::LOCAL_DEFINITIONS
            && self.shards.rows[at]
                .machine()
                .version()
                .used_local_percent()
                >= 100
            && !transaction.writes.iter().all(is_deletion)
        {
            return false;
        }
        // A leftover report of late copies would disconnect subscribers that have received them.
        if self.lifecycle.is_stopping()
            && self.remote_queues.may_withdraw_report(now.mono)
            && shard == ShardId::DEFINITIONS
            && matches!(wait, WaitFor::Nothing)
            && transaction.writes.iter().all(is_deletion)
        {
            self.lifecycle.resume_replication();
        } else if !self.lifecycle.is_running() {
            return false;
        }
        if !matches!(wait, WaitFor::Everywhere(_) | WaitFor::Routers(_)) {
            // No response waits for this change, so only the next tick sends it to other nodes.
            self.shards.ticker.require_next();
        }
        self.shards.dirty.insert(shard);
        let mut batch = transaction.batch();
        // A full disk admits a report, but not the other transactions of its entry.
        if RowGap::are_all_writes_of(transaction) {
            batch.forbid_merging();
        }
        self.shards.rows[at].push(batch, wait, now)
    }
}
