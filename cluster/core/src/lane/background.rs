//! Handles the events of the shared log, and does its background work: checkpoints and compaction.

use super::rebuild::Rebuild;
use super::shards::Shards;
use super::{DEFINITIONS, Error, Lane, queue_at, rows_at};

use crate::broken;
use crate::ids::{Now, ShardId};
use crate::inbox::Outputs;
use crate::log::disk::FileName;
use crate::log::{Event, Relocation};
use crate::machine::Machine;
use crate::replica::{Head, Replica};

/// The kind of the checkpoint part that holds a replica's [`Head`].
pub(super) const HEAD_PART: u8 = 1;

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Handles finished syncs, reads, copies and checkpoints.
    pub(super) fn handle_log_events(&mut self, now: Now) -> Result<(), Error> {
        while let Some(event) = self.shards.store.log.pop_event() {
            match event {
                Event::Persisted(position) => {
                    self.large_entries.persisted(position);
                    while let Some((shard, number)) = self.shards.store.pop_persisted(position) {
                        self.shards.ready_persisted(shard, number);
                    }
                }
                Event::Resume { shard, key } => self.bodies_loaded(shard, key, now),
                Event::Verified { shard, bodies } => Rebuild::of(self).reuse_bodies(shard, &bodies),
                Event::Relocate(relocation) => self.relocate(relocation),
                Event::CheckpointDurable { shard, index } => {
                    self.shards.dirty.insert(shard);
                    Rebuild::of(self).installed_is_saved(shard, Some(index));
                    Rebuild::of(self).removal_checkpoint_ended(shard, true)?;
                }
                Event::CheckpointFailed { shard } => {
                    self.checkpoint_failed(shard);
                    Rebuild::of(self).installed_is_saved(shard, None);
                    Rebuild::of(self).removal_checkpoint_ended(shard, false)?;
                }
                Event::CheckpointRead {
                    shard,
                    offset,
                    bytes,
                } => Rebuild::of(self).checkpoint_read(shard, offset, &bytes),
            }
        }
        Ok(())
    }

    fn bodies_loaded(&mut self, shard: ShardId, key: u64, now: Now) {
        // Only queue shards read bodies from the disk.
        let Some(at) = queue_at(shard, &self.shards.options) else {
            return;
        };
        self.shards.dirty.insert(shard);
        let mut resources = self
            .shards
            .store
            .resources(shard, now, &mut self.shards.emitted[at]);
        self.shards.queues[at].resume(key, &mut resources);
        Rebuild::of(self).send_requested_bodies(shard);
        Rebuild::of(self).retry_peer_reads(shard);
    }

    fn relocate(&mut self, relocation: Relocation) {
        Rebuild::of(self).relocate_installing(&relocation);
        let Relocation {
            shard,
            key,
            id,
            from,
            to,
        } = relocation;
        let Some(at) = queue_at(shard, &self.shards.options) else {
            return;
        };
        let mut bodies = self.shards.store.log.bodies(shard);
        let machine = self.shards.queues[at].machine_mut();
        machine.relocate(key, id, from, to, &mut bodies);
    }

    fn checkpoint_failed(&mut self, shard: ShardId) {
        if let Some(at) = rows_at(shard) {
            self.shards.rows[at].machine_mut().checkpoint_abort();
        } else if let Some(at) = queue_at(shard, &self.shards.options) {
            self.shards.queues[at].machine_mut().checkpoint_abort();
        }
        self.lifecycle.checkpoint_failed();
    }

    /// Does a bounded amount of work that no client waits for. Returns true if more can be done
    /// immediately.
    pub(super) fn run_background_work(
        &mut self,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> bool {
        self.commits.release_resolved_tails(&mut self.shards);
        if let Some(shard) = self.shards.store.log.checkpoint_shard() {
            if self.shards.continue_checkpoint(shard) {
                return true;
            }
        } else if let Some(shard) = self.shards.store.log.checkpoint_wanted() {
            self.shards.checkpoint(shard);
            return true;
        }
        if self.shards.store.log.wants_copying() {
            self.shards.continue_compaction();
            return true;
        }
        self.lifecycle.is_stopping() && self.continue_shutdown(now, outputs)
    }
}

impl<M: Machine, T: Copy> Shards<M, T> {
    /// Applies `confirms_before_sync` once no shard has another member. A replica that forgot
    /// acknowledged entries would contradict the other replicas (rule 4), whereas a lone node only
    /// returns to an earlier state. Appending a membership change ends the deferral.
    pub(super) fn defer_syncs_if_alone(&mut self) {
        if !self.options.confirms_before_sync || self.store.log.defers_syncs() {
            return;
        }
        let mut logged = self.queues.iter().filter(|it| !it.shard().is_unlogged());
        let is_alone = self.rows[DEFINITIONS].consensus().stays_only_member()
            && logged.all(|it| it.consensus().stays_only_member());
        let defers = is_alone || broken!("replica_defers_syncs");
        self.store.log.defer_syncs(defers);
    }

    pub(super) fn ready_persisted(&mut self, shard: ShardId, number: u64) {
        self.dirty.insert(shard);
        if let Some(at) = rows_at(shard) {
            self.rows[at].consensus_mut().on_persisted(number);
        } else if let Some(at) = queue_at(shard, &self.options) {
            self.queues[at].consensus_mut().on_persisted(number);
        }
    }

    /// Continues to copy the live bodies out of segments that are mostly dead.
    pub(super) fn continue_compaction(&mut self) {
        let (queues, options) = (&self.queues, &self.options);
        self.store.log.copy_live_bodies(|shard, key, ids, out| {
            if let Some(at) = queue_at(shard, options) {
                queues[at].machine().live(key, ids, out);
            }
        });
    }

    /// Erases a file that contains a secret. Also drops the applied entries of shard 0 from memory,
    /// because a joining node would receive them and write the secret to its own log.
    pub(super) fn erase(&mut self, file: FileName) {
        self.store.log.erase(file);
        let (applied, _) = self.rows[DEFINITIONS].applied();
        self.rows[DEFINITIONS].consensus_mut().forget(applied);
    }

    pub(super) fn checkpoint(&mut self, shard: ShardId) {
        let log = &mut self.store.log;
        if let Some(at) = rows_at(shard) {
            begin(&mut self.rows[at], log);
        } else if let Some(at) = queue_at(shard, &self.options) {
            begin(&mut self.queues[at], log);
        }
    }

    /// Continues the checkpoint in progress, as far as the disk keeps up. Returns true if more can
    /// be written immediately.
    pub(super) fn continue_checkpoint(&mut self, shard: ShardId) -> bool {
        if !self.store.log.checkpoint_can_write() {
            return false;
        }
        let Some(writer) = self.store.log.checkpoint_writer(shard) else {
            return false;
        };
        let budget = self.options.checkpoint_step_bytes;
        let is_complete = if let Some(at) = rows_at(shard) {
            self.rows[at].machine_mut().checkpoint_step(budget, writer)
        } else if let Some(at) = queue_at(shard, &self.options) {
            self.queues[at]
                .machine_mut()
                .checkpoint_step(budget, writer)
        } else {
            true
        };
        if is_complete {
            self.store.log.checkpoint_finish();
        }
        !is_complete
    }
}

fn begin<M: Machine, T: Copy>(replica: &mut Replica<M, T>, log: &mut crate::log::Log) {
    let (index, term) = replica.applied();
    let shard = replica.shard();
    log.checkpoint_begin(shard, index, term);
    let head: Head = replica.head();
    let writer = log.checkpoint_writer(shard).expect("begun above");
    writer.part(HEAD_PART, &head.encode());
    replica.machine_mut().checkpoint_begin(writer);
}
