//! Collects the state of a shard as this node sees it.

use super::{Lane, ShardHealth, ShardStatus, queue_at, rows_at};
use crate::ids::ShardId;
use crate::machine::Machine;
use crate::replica::Replica;

impl<M: Machine, T: Copy> Lane<M, T> {
    /// The state of a logged shard.
    #[must_use]
    pub fn status(&self, shard: ShardId) -> Option<ShardStatus> {
        let mut status = match rows_at(shard) {
            Some(at) => self.status_of(&self.rows[at]),
            None => self.status_of(&self.queues[queue_at(shard, &self.options)?]),
        };
        if let Some(vacating) = self.vacating.get(&shard) {
            // The replica counts until its removal is on disk.
            status.replica = Some(vacating.replica());
        }
        Some(status)
    }

    fn status_of<N: Machine, U: Copy>(&self, replica: &Replica<N, U>) -> ShardStatus {
        let (shard, consensus) = (replica.shard(), replica.consensus());
        let members = consensus.members();
        let matched = members
            .all()
            .filter_map(|peer| Some((peer, consensus.matched(peer)?)));
        let matched: Vec<_> = matched.collect();
        let lagging = matched
            .iter()
            .filter(|(peer, index)| *peer != replica.id() && *index < consensus.caught_up_index());
        ShardStatus {
            shard,
            replica: replica.is_here().then(|| replica.id()),
            leader: replica.leader(),
            health: ShardHealth {
                lagging: lagging.map(|(peer, _)| *peer).collect(),
                impaired: members
                    .all()
                    .filter(|it| self.is_impaired(it.node()))
                    .collect(),
                is_blocked: consensus.leads().is_some() && self.store.blocked.contains(&shard),
                bytes: self.store.log.referenced_bytes(shard),
                work: replica.work(),
                consumers: replica.machine().consumers(),
                catch_up: self.install_progress(shard),
            },
            matched,
            applied: replica.applied(),
            committed: consensus.hard().commit,
            last: consensus.last(),
            members: members.clone(),
        }
    }
}
