//! Preserves the replicas' commit indexes across a restart.
//!
//! Raft does not require the commit index to be durable. The lane logs it anyway, because a
//! restarted replica protects only entries that it knows to be committed against a leader that has
//! lost them (rule 4). The entries after the logged index are the shard's *uncommitted tail*, which
//! a leader must confirm or replace.

use std::collections::BTreeMap;

use super::shards::Shards;
use super::{queue_at, rows_at};
use crate::ids::{Index, Instant, ShardId};
use crate::log::Log;
use crate::machine::Machine;

/// The interval at which changed commit indexes are written to the log.
const RECORD_MILLIS: u64 = 1_000;

/// Schedules the logging of commit indexes, and tracks the uncommitted tails found at startup.
pub(super) struct CommitTracker {
    recorded_at: Instant,
    /// The last index of each shard's uncommitted tail, until that tail is applied or replaced.
    tails: BTreeMap<ShardId, Index>,
}

impl CommitTracker {
    /// Postpones the checkpoints of shards with an uncommitted tail. Such a checkpoint could not
    /// free the segments that hold the tail.
    pub(super) fn new(tails: BTreeMap<ShardId, Index>, log: &mut Log) -> Self {
        tails.keys().for_each(|shard| log.hold_checkpoint(*shard));
        Self {
            recorded_at: Instant(0),
            tails,
        }
    }

    /// Whether the commit indexes are due to be logged. It returns true at most once per interval.
    fn take_due(&mut self, now: Instant) -> bool {
        let is_due = self.recorded_at.plus_millis(RECORD_MILLIS) <= now;
        if is_due {
            self.recorded_at = now;
        }
        is_due
    }

    /// Allows checkpoints again for the shards whose tail no longer `remains`.
    fn release(&mut self, log: &mut Log, mut remains: impl FnMut(ShardId, Index) -> bool) {
        self.tails.retain(|shard, end| {
            let remains = remains(*shard, *end);
            if !remains {
                log.release_checkpoint(*shard);
            }
            remains
        });
    }
}

impl CommitTracker {
    /// Logs the commit indexes that have changed, if that is due.
    pub(super) fn record_commits<M: Machine, T: Copy>(
        &mut self,
        shards: &mut Shards<M, T>,
        now: Instant,
    ) {
        if !shards.store.log.has_space_for(0) || !self.take_due(now) {
            return;
        }
        let rows = shards
            .rows
            .iter_mut()
            .map(|it| (it.shard(), it.commit_after(1)));
        let queues = shards
            .queues
            .iter_mut()
            .map(|it| (it.shard(), it.commit_after(1)));
        for (shard, hard) in rows.chain(queues) {
            if let Some(hard) = hard {
                shards.store.append_hard_state(shard, hard);
            }
        }
    }

    /// Allows checkpoints of the shards whose tail has been applied or replaced.
    pub(super) fn release_resolved_tails<M: Machine, T: Copy>(
        &mut self,
        shards: &mut Shards<M, T>,
    ) {
        self.release(&mut shards.store.log, |shard, end| {
            let remains = with_replica!(shards, shard, it => {
                it.applied().0 < end.min(it.consensus().last().0)
            });
            remains == Some(true)
        });
    }
}
