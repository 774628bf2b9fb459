//! Announces and transfers leaderships, and changes the members of shards.

use super::{Error, Lane, queue_at, rows_at};
use crate::consensus::MemberChange;
use crate::ids::{Instant, Now, ReplicaId, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::peer_message::PeerMessage;
use crate::replica::Replica;

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Whether this node was elected leader of a queue shard, and has yet to apply earlier entries
    /// or to reconcile its queues.
    pub(super) fn is_taking_over(&self, shard: ShardId) -> bool {
        self.queue_replica(shard)
            .is_some_and(|it| it.consensus().leader_term().is_some() && !it.may_serve())
    }

    /// Notifies all connected nodes of the leaderships that began in this step.
    pub(super) fn announce_leaderships(&mut self, now: Instant, outputs: &Outputs<M::Effect, T>) {
        let node = self.options.node;
        for (shard, leads) in &outputs.roles {
            let Some(term) = leads.filter(|_| *shard != ShardId::LOCAL_DEFINITIONS) else {
                continue;
            };
            // Ticks are needed, because a new leader waits for the claims of removed nodes until a
            // tick declares them down.
            if self
                .queue_replica(*shard)
                .is_some_and(Replica::watches_nodes)
            {
                self.ticker.ensure_scheduled(now);
            }
            for to in self.peers.connected() {
                let announcement = PeerMessage::Leader { node, term };
                self.store.mail.send(*to, *shard, &announcement);
            }
        }
    }

    /// Transfers a leadership, unless the target's clock is wrong, its definitions lag or most of
    /// its links fail. Such a node would refuse it, or only transfer it away again.
    pub(super) fn transfer_leadership(&mut self, shard: ShardId, to: ReplicaId, now: Now) {
        let node = to.node();
        if self.clock.is_skewed(node)
            || self.has_old_definitions(node)
            || self.peers.is_poorly_linked(node)
        {
            return;
        }
        self.resign(shard, now);
        let _ = with_replica!(self, shard, it => it.consensus_mut().transfer(to));
        self.dirty.insert(shard);
    }

    /// Makes the leader of a queue shard log the leader-only state that its successor needs.
    pub(super) fn resign(&mut self, shard: ShardId, now: Now) {
        if let Some(at) = queue_at(shard, &self.options) {
            let mut resources = self.store.resources(shard, now, &mut self.emitted[at]);
            self.queues[at].resign(&mut resources);
        }
    }

    pub(super) fn change_members(&mut self, shard: ShardId, changes: &[MemberChange]) {
        // Raft refuses on a follower, or during another change. Placement then plans again.
        let _ = with_replica!(self, shard, it => it.consensus_mut().propose_members(changes));
        self.dirty.insert(shard);
        self.ticker.wake();
    }

    /// Creates an empty replica, unless this node has one. If the shard's previous replica is still
    /// being removed, the new one is created afterwards.
    pub(super) fn add_replica(&mut self, shard: ShardId, replica: ReplicaId) -> Result<(), Error> {
        if self.removals.defer_addition(shard, replica) {
            return Ok(());
        }
        let settings = self.options.raft_settings(shard);
        let here = replica.node() == self.options.node;
        let added = with_replica!(self, shard, it => {
            if here && !it.is_here() { it.create(replica, settings) } else { Ok(()) }
        });
        self.dirty.insert(shard);
        self.ticker.wake();
        added
            .unwrap_or(Ok(()))
            .map_err(|cause| Error::Consensus { shard, cause })
    }
}
