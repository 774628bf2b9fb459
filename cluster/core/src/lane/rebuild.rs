//! Creates, fills, repairs and removes this node's replicas, and serves those of other nodes.

mod forced_recovery;
pub(super) mod install;
pub(super) mod remove_replica;
pub(super) mod repair;
pub(super) mod transfer;

use super::clock::WallClock;
use super::definitions::reconcile::Reconciler;
use super::peers::Peers;
use super::shards::Shards;
use super::{Error, Lane, queue_at, rows_at};
use crate::ids::{Instant, NodeId, ReplicaId, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::peer_message::Transfer;
use install::Installs;
use remove_replica::ReplicaRemovals;
use repair::Repairs;
use transfer::Transfers;

/// The parts of a lane that move the state of replicas.
pub(super) struct Rebuild<'a, M: Machine, T> {
    shards: &'a mut Shards<M, T>,
    peers: &'a Peers,
    clock: &'a WallClock,
    reconciler: &'a mut Reconciler,
    transfers: &'a mut Transfers,
    installs: &'a mut Installs<M>,
    repairs: &'a mut Repairs,
    removals: &'a mut ReplicaRemovals,
}

impl<'a, M: Machine, T> Rebuild<'a, M, T> {
    #[inline]
    pub(super) fn of(lane: &'a mut Lane<M, T>) -> Self {
        Self {
            shards: &mut lane.shards,
            peers: &lane.peers,
            clock: &lane.clock,
            reconciler: &mut lane.reconciler,
            transfers: &mut lane.transfers,
            installs: &mut lane.installs,
            repairs: &mut lane.repairs,
            removals: &mut lane.removals,
        }
    }
}

impl<M: Machine, T: Copy> Rebuild<'_, M, T> {
    pub(super) fn receive(
        &mut self,
        (from, shard): (NodeId, ShardId),
        transfer: Transfer,
        now: Instant,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        self.shards.dirty.insert(shard);
        if repair::is_repair(&transfer) {
            self.receive_repair_message(from, shard, transfer);
        } else if transfer.is_of_sender() {
            self.receive_from_sender(from, shard, transfer, now, outputs);
        } else {
            self.receive_transfer_request(from, shard, transfer, now);
        }
    }

    /// Creates an empty replica, unless this node has one. If the shard's previous replica is still
    /// being removed, the new one is created afterwards.
    pub(super) fn add_replica(&mut self, shard: ShardId, replica: ReplicaId) -> Result<(), Error> {
        if self.removals.defer_addition(shard, replica) {
            return Ok(());
        }
        let settings = self.shards.options.raft_settings(shard);
        let here = replica.node() == self.shards.options.node;
        let added = with_replica!(self.shards, shard, it => {
            if here && !it.is_here() { it.create(replica, settings) } else { Ok(()) }
        });
        self.shards.dirty.insert(shard);
        self.shards.ticker.wake();
        added
            .unwrap_or(Ok(()))
            .map_err(|cause| Error::Consensus { shard, cause })
    }
}
