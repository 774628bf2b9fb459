//! Creates and drops queues in their shards to match changes of the definitions.
//!
//! Invariant: a queue is dropped only because of its tombstone, never because its row is absent.
//!
//! This runs on every change before the change becomes visible, so a queue is created in its shard
//! before the first publish or consumer can name it. Both commands are idempotent, because all rows
//! are reported as changes after a restart.

use std::collections::BTreeSet;

use bytes::Bytes;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::{Change, Transaction, Version};

use crate::definitions::{QueueRow, Store, Tombstone, kind};
use crate::ids::QueueId;
use crate::shard::input::{Input, QueueConfig};
use crate::topology::{Queue, Topology};

/// The inputs that follow from rows of `store` that changed; `topology` has them.
///
/// Unreadable rows are skipped, because [`Topology::apply`] reports them.
#[must_use]
pub fn reconcile(topology: &Topology, store: Store, changes: &[Change]) -> Vec<(ShardId, Input)> {
    let mut inputs = Vec::new();
    for change in changes {
        let Some(value) = &change.value else {
            continue;
        };
        match change.row.kind {
            kind::QUEUE => {
                let Ok(row) = QueueRow::decode(value) else {
                    continue;
                };
                let id = row.id(store, change.version);
                // Without its vhost it is no queue yet, or none any more.
                let create = match topology.queue(id) {
                    Some(queue) => create(topology, queue),
                    None => Input::Create {
                        queue: id,
                        config: QueueConfig {
                            auto_delete: row.auto_delete,
                            options: Bytes::new(),
                            version: Version(0),
                            cluster_version: topology.cluster_version(),
                        },
                    },
                };
                inputs.push((row.shard, create));
            }
            kind::TOMBSTONE => {
                let queue = Tombstone::decode_key(&change.row.key);
                if let Ok(Tombstone { queue, shard }) =
                    queue.and_then(|it| Tombstone::decode(it, value))
                {
                    inputs.push((shard, Input::Drop { queue }));
                }
            }
            _ => {}
        }
    }
    inputs
}

/// A queue as it is to be.
pub(super) fn config(topology: &Topology, queue: &Queue) -> QueueConfig {
    QueueConfig {
        auto_delete: queue.row.auto_delete,
        options: topology.options(queue).encode(),
        version: topology.version(Store::Replicated),
        cluster_version: topology.cluster_version(),
    }
}

fn create(topology: &Topology, queue: &Queue) -> Input {
    Input::Create {
        queue: queue.id(),
        config: config(topology, queue),
    }
}

/// The inputs for shards that this node leads from here on: every queue that there is, and every
/// tombstone. What changes later comes through [`reconcile`].
#[must_use]
pub fn lead(topology: &Topology, shards: &BTreeSet<ShardId>) -> Vec<(ShardId, Input)> {
    let queues = topology
        .queues()
        .filter(|queue| shards.contains(&queue.row.shard));
    let creates = queues.map(|queue| (queue.row.shard, create(topology, queue)));
    let gone = topology
        .tombstones()
        .filter(|it| shards.contains(&it.shard));
    let drops = gone.map(|it| (it.shard, Input::Drop { queue: it.queue }));
    creates.chain(drops).collect()
}

/// The shard has dropped the queue: its tombstone is not needed any more.
#[must_use]
pub fn forget(queue: QueueId) -> (ShardId, Transaction) {
    let store = if queue.is_local() {
        Store::Local
    } else {
        Store::Replicated
    };
    let transaction = Transaction {
        preconditions: Vec::new(),
        writes: vec![Tombstone::delete(queue)],
    };
    (store.shard(), transaction)
}
