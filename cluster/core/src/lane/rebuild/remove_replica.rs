//! Removes a replica that is no longer a member of its shard, to free its disk space.
//!
//! Invariants:
//! - The replica's bodies stay referenced until a checkpoint that records the removal is durable.
//!   After an earlier crash, the replica reappears and is removed again.
//! - Its log records are never attributed to another replica
//!   ([`crate::log::checkpoint_file::Header`]).
//! - The shard's next replica on this node has a larger id and starts empty.

use std::collections::BTreeMap;

use super::Rebuild;
use crate::consensus::{DurableState, Members};
use crate::ids::{BodyLocation, Index, ReplicaId, ShardId, Term};
use crate::lane::background::HEAD_PART;
use crate::lane::{DEFINITIONS, Error, queue_at, rows_at};
use crate::log::Log;
use crate::machine::{Bodies, LiveRef, Machine, Visitor};
use crate::replica::{Replica, State};
use crate::rows::Rows;

/// The removals that are in progress on this node.
#[derive(Default)]
pub(crate) struct ReplicaRemovals {
    active: BTreeMap<ShardId, ReplicaRemoval>,
    /// The definitions of removed replicas. The driver still uses them until the next replica has
    /// installed a checkpoint.
    definitions: Rows,
}

struct ReplicaRemoval {
    replica: ReplicaId,
    held: Option<HeldBodies>,
    /// The replica to create once the removal is complete.
    successor: Option<ReplicaId>,
}

/// The bodies of a detached replica, which stay referenced until the removal is durable.
struct HeldBodies {
    refs: Vec<(BodyLocation, u32)>,
    begun: bool,
}

impl ReplicaRemovals {
    /// The shard's replica that is being removed.
    pub(crate) fn replica(&self, shard: ShardId) -> Option<ReplicaId> {
        self.active.get(&shard).map(|it| it.replica)
    }

    /// The definitions of removed replicas, from which the driver's next changes must start.
    pub(crate) fn definitions(&self) -> &Rows {
        &self.definitions
    }

    /// Drops the definitions of removed replicas, because the driver has newer ones.
    pub(crate) fn forget_definitions(&mut self) {
        self.definitions = Rows::default();
    }

    /// Returns true if the shard has a removal in progress. `replica` is then added after it.
    pub(crate) fn defer_addition(&mut self, shard: ShardId, replica: ReplicaId) -> bool {
        let Some(removal) = self.active.get_mut(&shard) else {
            return false;
        };
        if replica != removal.replica {
            removal.successor = Some(replica);
        }
        true
    }
}

impl<M: Machine, T: Copy> Rebuild<'_, M, T> {
    pub(crate) fn remove_replica(&mut self, shard: ShardId, replica: ReplicaId) {
        let here = with_replica!(self.shards, shard, it => it.id());
        if here == Some(replica) && replica != ReplicaId(0) && !shard.is_unlogged() {
            self.removals
                .active
                .entry(shard)
                .or_insert_with(|| ReplicaRemoval {
                    replica,
                    held: None,
                    successor: None,
                });
        }
    }

    /// Replaces this node's replica of shard 0 if the leader addresses a later one. The rows also
    /// record the removal, but only members receive them.
    pub(crate) fn replace_superseded_definitions(&mut self, replica: ReplicaId) {
        let (shard, here) = (ShardId::DEFINITIONS, self.shards.rows[DEFINITIONS].id());
        if self.shards.rows[DEFINITIONS].is_succeeded_by(replica) {
            self.remove_replica(shard, here);
            // If Raft refuses, the leader's next message causes another attempt.
            let _ = self.add_replica(shard, replica);
        }
    }

    pub(crate) fn continue_replica_removals(&mut self) {
        if self.removals.active.is_empty() {
            return;
        }
        let shards: Vec<ShardId> = self.removals.active.keys().copied().collect();
        for shard in shards {
            self.detach_replica(shard);
            self.save_removal(shard);
        }
    }

    /// Detaches the replica from its shard, once it has no leadership, write or transfer in
    /// progress.
    fn detach_replica(&mut self, shard: ShardId) {
        let Some(removal) = self.removals.active.get_mut(&shard) else {
            return;
        };
        if removal.held.is_some() {
            return;
        }
        self.abandon_install(shard);
        self.shards.store.log.end_copy(shard);
        let busy = self.transfers.is_active(shard) || self.shards.store.awaits(shard);
        let rows = (shard == ShardId::DEFINITIONS)
            .then(|| self.shards.rows[DEFINITIONS].machine().clone());
        let log = &mut self.shards.store.log;
        let held = with_replica!(self.shards, shard, it => detach(it, busy, log)).flatten();
        if let Some(rows) = rows.filter(|_| held.is_some()) {
            self.removals.definitions.merge(&rows);
        }
        if let (Some(held), Some(removal)) = (held, self.removals.active.get_mut(&shard)) {
            removal.held = Some(held);
            self.shards.dirty.insert(shard);
        }
    }

    /// Begins the checkpoint that records the removal.
    fn save_removal(&mut self, shard: ShardId) {
        let idle = self.shards.store.log.takes_small_checkpoint();
        let Some(removal) = self.removals.active.get_mut(&shard) else {
            return;
        };
        let replica = removal.replica;
        let held = removal.held.as_mut();
        let Some(held) = held.filter(|held| idle && !held.begun) else {
            return;
        };
        held.begun = true;
        let log = &mut self.shards.store.log;
        with_replica!(self.shards, shard, it => begin_checkpoint(it, replica, log));
    }

    /// Completes a removal if its checkpoint was `saved`. Otherwise the checkpoint is tried again.
    ///
    /// # Errors
    /// Fails if Raft cannot start the shard's next replica.
    pub(crate) fn removal_checkpoint_ended(
        &mut self,
        shard: ShardId,
        saved: bool,
    ) -> Result<(), Error> {
        let removal = self.removals.active.get_mut(&shard);
        let Some(held) = removal.and_then(|it| it.held.as_mut()) else {
            return Ok(());
        };
        if !saved || !held.begun {
            held.begun = false;
            return Ok(());
        }
        let Some(removal) = self.removals.active.remove(&shard) else {
            return Ok(());
        };
        if let Some(held) = removal.held {
            let mut bodies = self.shards.store.log.bodies(shard);
            for (place, len) in held.refs {
                bodies.release(place, len);
            }
            self.shards.store.log.finish_removal(shard);
        }
        match removal.successor {
            Some(next) => self.add_replica(shard, next),
            None => Ok(()),
        }
    }
}

/// Returns the replica's references to bodies, or `None` if it cannot be detached yet.
fn detach<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    busy: bool,
    log: &mut Log,
) -> Option<HeldBodies> {
    let leads = replica.consensus().leader_term().is_some() || replica.serving_term().is_some();
    if busy || leads {
        return None;
    }
    let state: State<M> = replica.detach();
    log.begin_removal(replica.shard());
    let mut refs = Vec::new();
    state.machine().retain_all(&mut Visitor(|_, body: LiveRef| {
        refs.push((body.place, body.len));
    }));
    Some(HeldBodies { refs, begun: false })
}

fn begin_checkpoint<M: Machine, T: Copy>(
    replica: &mut Replica<M, T>,
    vote: ReplicaId,
    log: &mut Log,
) {
    let shard = replica.shard();
    // The checkpoint covers no entry, because the next replica's log may start at index 1.
    let (index, term) = (Index(0), Term(0));
    log.checkpoint_begin(shard, index, term);
    let mut head = replica.head();
    head.replica = ReplicaId(0);
    head.applied = (index, term);
    // The vote field records the removed id, so that an outdated row cannot bring it back.
    head.hard = DurableState {
        vote,
        ..DurableState::default()
    };
    head.members = Members::default();
    let writer = log.checkpoint_writer(shard).expect("begun above");
    writer.part(HEAD_PART, &head.encode());
    replica.machine_mut().checkpoint_begin(writer);
}
