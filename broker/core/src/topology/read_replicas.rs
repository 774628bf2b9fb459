//! Computes the read replicas that the policies of streams request for each shard.

use std::collections::BTreeMap;

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::machine::ReadReplicas;

use super::{Policy, Topology};
use crate::definitions::QueueKind;
use crate::definitions::policy_settings::{READ_REPLICAS, read_replicas};

fn requested(policy: &Policy) -> Option<ReadReplicas> {
    read_replicas(policy.row.definition.get(READ_REPLICAS)?)
}

impl Topology {
    /// A shard gets the most that any of its streams requests. This visits every queue of the
    /// vhosts that have such a policy.
    #[must_use]
    pub fn read_replicas(&self) -> BTreeMap<ShardId, ReadReplicas> {
        let mut shards = BTreeMap::<_, ReadReplicas>::new();
        let vhosts = self.vhosts();
        for vhost in vhosts.filter(|it| it.policies.iter().any(|it| requested(it).is_some())) {
            for stream in vhost.queues().filter(|it| it.row.kind == QueueKind::Stream) {
                let policy = vhost.queue_policy(&stream.name, QueueKind::Stream);
                if let Some(wanted) = policy.and_then(|it| requested(it)) {
                    let shard = shards.entry(stream.row.shard).or_default();
                    shard.count = shard.count.max(wanted.count);
                    shard.per_zone |= wanted.per_zone;
                }
            }
        }
        shards
    }
}
