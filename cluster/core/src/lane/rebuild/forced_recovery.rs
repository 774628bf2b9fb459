//! Makes this node's replica the only voter of a shard whose majority is permanently lost.

use super::Rebuild;
use crate::ids::{Now, ShardId, Time};
use crate::inbox::Recovery;
use crate::lane::shards::Shards;
use crate::lane::{DEFINITIONS, Error, queue_at, rows_at};
use crate::machine::Machine;
use crate::replica::Replica;
use crate::rows::{Transaction, Write};

impl<M: Machine, T: Copy> Rebuild<'_, M, T> {
    /// Takes the next step of a recovery. The shard's status shows the result.
    pub(crate) fn recover_shard(&mut self, recovery: Recovery, now: Now) -> Result<(), Error> {
        let (shard, mut writes) = (recovery.shard, recovery.writes);
        if self.installs.is_working(shard) || self.removals.replica(shard).is_some() {
            return Ok(());
        }
        let now = self.clock.for_recovery(now);
        self.abandon_install(shard);
        self.shards.store.log.end_copy(shard);
        self.installs.forget_deferred(shard);
        self.shards
            .prepare_recovery(shard, recovery.may_start_empty, now)
            .map_err(|cause| Error::Consensus { shard, cause })?;
        // The version jumps past all lost writes, because queue shards may still use their
        // versions: as queue ids, and to refuse older options.
        let version = self.shards.rows[DEFINITIONS].machine().version();
        writes.insert(0, Write::Leap(version.beyond_lost(now.wall)));
        let first = (shard == ShardId::DEFINITIONS).then(|| Transaction {
            preconditions: Vec::new(),
            writes,
        });
        let first = first.as_ref().map(Transaction::batch);
        with_replica!(self.shards, shard, it => it.recover(first, now.wall));
        // An empty state becomes durable only through a checkpoint.
        self.shards.store.log.request_checkpoint(shard);
        self.shards.dirty.insert(shard);
        self.shards.ticker.wake();
        Ok(())
    }
}

impl<M: Machine, T: Copy> Shards<M, T> {
    /// Gives Raft a state to continue from, if the replica has not had one yet.
    pub(crate) fn prepare_recovery(
        &mut self,
        shard: ShardId,
        may_start_empty: bool,
        now: Now,
    ) -> Result<(), crate::consensus::Error> {
        // A pending write would be reported to a Raft instance that did not request it.
        if self.store.awaits(shard) {
            return Ok(());
        }
        let settings = self.options.raft_settings(shard);
        if may_start_empty && let Some(at) = queue_at(shard, &self.options) {
            let time = self.latest_time(now);
            self.queues[at].install_empty(time, settings)?;
        }
        let saved = self.store.log.durable_checkpoint(shard).map(|it| it.index);
        let resumed = with_replica!(self, shard, it => {
            (saved == Some(it.applied().0)).then(|| it.resume_from_installed(settings))
        });
        resumed.flatten().unwrap_or(Ok(()))
    }

    /// The time at which an emptied shard starts. Machines derive sequence numbers from the entry
    /// time, which stays ahead of the clock if the cluster's clocks were once ahead.
    pub(crate) fn latest_time(&self, now: Now) -> Time {
        let logged = self.queues.iter().filter(|it| !it.shard().is_unlogged());
        let start = now.wall.max(self.rows[DEFINITIONS].applied_time());
        logged.map(Replica::applied_time).fold(start, Time::max)
    }
}
