//! A lane's background work: log events, checkpoints, compaction and shutdown.

use std::collections::BTreeSet;

use super::{Error, Lane, Lifecycle, queue_at, rows_at};
use crate::consensus::Consensus;
use crate::ids::{NodeId, Now, ShardId};
use crate::inbox::Outputs;
use crate::log::disk::{Completion, FileName};
use crate::log::{Event, Relocation};
use crate::machine::Machine;
use crate::replica::{Head, Replica};

/// The kind of a checkpoint's part that holds a replica's [`Head`].
pub(super) const HEAD_PART: u8 = 1;

impl<M: Machine, T: Copy> Lane<M, T> {
    pub(super) fn completed(&mut self, completion: Completion, now: Now) -> Result<(), Error> {
        self.store.log.complete(completion)?;
        self.take_events(now)
    }

    /// Takes what the log has to tell.
    pub(super) fn take_events(&mut self, now: Now) -> Result<(), Error> {
        while let Some(event) = self.store.log.pop_event() {
            match event {
                Event::Persisted(position) => {
                    self.large.persisted(position);
                    while let Some((shard, number)) = self.store.persisted(position) {
                        self.persisted(shard, number);
                    }
                }
                Event::Resume { shard, key } => self.resume(shard, key, now),
                Event::Relocate(relocation) => self.relocate(relocation),
                Event::CheckpointDurable { shard, index } => {
                    self.touched.insert(shard);
                    self.installed_is_saved(shard, Some(index));
                    self.vacated_is_saved(shard, true)?;
                }
                Event::CheckpointFailed { shard } => {
                    self.checkpoint_failed(shard);
                    self.installed_is_saved(shard, None);
                    self.vacated_is_saved(shard, false)?;
                }
                Event::CheckpointRead {
                    shard,
                    offset,
                    bytes,
                } => self.checkpoint_read(shard, offset, bytes),
            }
        }
        Ok(())
    }

    fn persisted(&mut self, shard: ShardId, number: u64) {
        self.touched.insert(shard);
        if let Some(at) = rows_at(shard) {
            self.rows[at].on_persisted(number);
        } else if let Some(at) = queue_at(shard, &self.options) {
            self.queues[at].on_persisted(number);
        }
    }

    fn resume(&mut self, shard: ShardId, key: u64, now: Now) {
        // Rows are always in memory.
        let Some(at) = queue_at(shard, &self.options) else {
            return;
        };
        self.touched.insert(shard);
        let mut turn = self.store.turn(shard, now, &mut self.emitted[at]);
        self.queues[at].resume(key, &mut turn);
        self.answer_bodies(shard);
        self.lend_again(shard);
    }

    fn relocate(&mut self, relocation: Relocation) {
        self.relocate_installing(&relocation);
        let Relocation {
            shard,
            key,
            id,
            from,
            to,
        } = relocation;
        let Some(at) = queue_at(shard, &self.options) else {
            return;
        };
        let mut bodies = self.store.log.bodies(shard);
        let machine = self.queues[at].machine_mut();
        machine.relocate(key, id, from, to, &mut bodies);
    }

    fn checkpoint_failed(&mut self, shard: ShardId) {
        if let Some(at) = rows_at(shard) {
            self.rows[at].machine_mut().checkpoint_abort();
        } else if let Some(at) = queue_at(shard, &self.options) {
            self.queues[at].machine_mut().checkpoint_abort();
        }
        // The log is whole without it; the next start replays more.
        self.checkpoints_at_end = false;
    }

    /// A slice of work that nobody waits for; true when there is more of it to do at once.
    pub(super) fn work_in_background(
        &mut self,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) -> bool {
        self.close_open();
        if let Some(shard) = self.store.log.checkpoint_shard() {
            if self.checkpoint_on(shard) {
                return true;
            }
        } else if let Some(shard) = self.store.log.checkpoint_wanted() {
            self.checkpoint(shard);
            return true;
        }
        if self.store.log.wants_copying() {
            self.copy();
            return true;
        }
        self.course == Lifecycle::Stopping && self.end(now, outputs)
    }

    /// Goes on copying what is live in segments that are mostly dead.
    fn copy(&mut self) {
        let (queues, options) = (&self.queues, &self.options);
        self.store.log.copy_live_bodies(|shard, key, ids, out| {
            if let Some(at) = queue_at(shard, options) {
                queues[at].machine().live(key, ids, out);
            }
        });
    }

    /// Erases a file, and forgets applied entries of the definitions: a node that joins would be
    /// sent them, and write the secret to its own log.
    pub(super) fn erase(&mut self, file: FileName) {
        self.store.log.erase(file);
        let (applied, _) = self.rows[0].applied();
        self.rows[0].consensus_mut().forget(applied);
    }

    /// Begins a checkpoint.
    pub(super) fn checkpoint(&mut self, shard: ShardId) {
        let log = &mut self.store.log;
        if let Some(at) = rows_at(shard) {
            begin(&mut self.rows[at], log);
        } else if let Some(at) = queue_at(shard, &self.options) {
            begin(&mut self.queues[at], log);
        }
    }

    /// Goes on with the checkpoint under way, as far as the disk keeps up.
    fn checkpoint_on(&mut self, shard: ShardId) -> bool {
        if !self.store.log.checkpoint_is_hungry() {
            return false;
        }
        let Some(writer) = self.store.log.checkpoint_writer(shard) else {
            return false;
        };
        let budget = self.options.checkpoint_step_bytes;
        let whole = if let Some(at) = rows_at(shard) {
            self.rows[at].machine_mut().checkpoint_step(budget, writer)
        } else if let Some(at) = queue_at(shard, &self.options) {
            self.queues[at]
                .machine_mut()
                .checkpoint_step(budget, writer)
        } else {
            true
        };
        if whole {
            self.store.log.checkpoint_finish();
        }
        !whole
    }

    /// Takes nothing any more and finishes what is under way.
    pub(super) fn stop(&mut self) {
        if self.course == Lifecycle::Running {
            self.course = Lifecycle::Stopping;
            self.checkpoints_at_end = true;
            self.rows.iter_mut().for_each(Replica::hurry);
            self.queues.iter_mut().for_each(Replica::hurry);
            self.touched.extend(self.shards());
        }
    }

    /// What the start found in a shard's log and did not know to be agreed on is applied, or gone:
    /// a checkpoint before that would keep the log that it is to free.
    fn close_open(&mut self) {
        self.open.retain(|shard, found| {
            let open = with_replica!(self, *shard, it => {
                it.applied().0 < (*found).min(it.consensus().last().0)
            });
            if open != Some(true) {
                self.store.log.release_checkpoint(*shard);
            }
            open == Some(true)
        });
    }

    /// When all is answered and on disk: the last word of those that lead, the checkpoints that
    /// shorten the next start, one by one, then the end. True when there is more to do at once.
    fn end(&mut self, now: Now, outputs: &mut Outputs<M::Effect, T>) -> bool {
        let nodes = &self.nodes;
        let busy = self.rows.iter().any(|it| waits(it, nodes));
        let busy = busy || self.queues.iter().any(|it| waits(it, nodes));
        if busy || self.awaits_nodes() {
            return false;
        }
        // What others lead would keep the disk busy for as long as anybody publishes.
        let leads = |consensus: &Consensus| consensus.leads().is_some() && !consensus.is_alone();
        let leads_rows = self.rows.iter().any(|it| leads(it.consensus()));
        self.follows = leads_rows || self.queues.iter().any(|it| leads(it.consensus()));
        if self.writes() {
            return false;
        }
        if !std::mem::replace(&mut self.has_resigned, true) {
            self.shards().for_each(|shard| self.resign(shard, now));
            self.touched.extend(self.shards());
            return true;
        }
        let worth = self.options.last_checkpoint_bytes_min;
        let unsaved = |shard: &ShardId| self.store.log.bytes_since_checkpoint(*shard) >= worth;
        if self.checkpoints_at_end
            && let Some(shard) = self.shards().find(unsaved)
        {
            self.checkpoint(shard);
            return true;
        }
        self.course = Lifecycle::Stopped;
        outputs.stopped = true;
        false
    }

    /// What keeps a lane that is to stop, for the log.
    #[must_use]
    pub fn unfinished(&self) -> String {
        let nodes = &self.nodes;
        let rows = self.rows.iter().filter(|it| waits(it, nodes));
        let queues = self.queues.iter().filter(|it| waits(it, nodes));
        let led = rows.map(|it| (it.shard(), it.leader()));
        let led = led.chain(queues.map(|it| (it.shard(), it.leader())));
        let mut all: Vec<String> = led
            .map(|(shard, leader)| match leader {
                Some((_, node)) => format!("shard {shard} waits for node {node}"),
                None => format!("shard {shard} has no leader"),
            })
            .collect();
        if self.awaits_nodes() {
            all.push("other nodes have not responded".to_owned());
        }
        if self.writes() {
            all.push("disk writes are pending".to_owned());
        }
        all.join("; ")
    }

    /// Whether other nodes owe answers about rows, or about queues that they host.
    fn awaits_nodes(&self) -> bool {
        self.shared.is_busy() || self.hosts_are_busy()
    }

    /// Whether something is on its way to the disk.
    fn writes(&self) -> bool {
        !self.store.is_quiet() || !self.store.log.checkpoint_is_idle()
    }

    /// The logged shards.
    fn shards(&self) -> impl Iterator<Item = ShardId> + use<M, T> {
        (0..=self.options.shards).map(ShardId)
    }
}

/// Whether something of this node waits in a shard, and for somebody who may answer: the last nodes
/// of a cluster that stops are no majority, and whom they took for the leader is gone.
fn waits<M: Machine, T: Copy>(replica: &Replica<M, T>, nodes: &BTreeSet<NodeId>) -> bool {
    let leader = replica.leader().map(|(_, node)| node);
    let answers = leader.is_some_and(|leader| nodes.contains(&leader));
    let has_in_flight =
        !replica.shard().is_rows() && (replica.has_in_flight() || replica.owes_a_claim());
    (replica.is_busy() && (replica.leads().is_some() || answers)) || (has_in_flight && answers)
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
