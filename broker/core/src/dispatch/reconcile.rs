//! Creates and drops queues in their shards to match changes of the definitions.
//!
//! Invariant: a queue is dropped only because of its tombstone, never because its row is absent.
//!
//! This runs on every change before the change becomes visible, so a queue is created in its shard
//! before the first publish or consumer can name it. Both commands are idempotent, because all rows
//! are reported as changes after a restart.

use bytes::Bytes;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::machine::CheckPage;
use warren_cluster_core::rows::{Change, Transaction, Version};

use crate::definitions::{ParameterKey, Pause, QueueRow, RowStore, Tombstone, kind, mqtt};
use crate::ids::QueueId;
use crate::shard::input::{Input, QueueConfig};
use crate::topology::{Queue, Topology};

/// The number of queues that a new leader reconciles per step. The lane handles heartbeats between
/// two such pages. Without that, a node that takes over a million queues would lose its leaderships
/// before it has finished.
const PAGE_QUEUES: usize = 1000;

/// A page of tombstones starts at this position plus the id of its first queue. No queue has such
/// an id. The positions follow those of all replicated queues, so the background check skips none.
const TOMBSTONES: u64 = 1 << 62;

/// The inputs that follow from changed rows of `store`. `topology` includes the changes.
///
/// Unreadable rows are skipped, because [`Topology::apply`] reports them.
#[must_use]
pub fn reconcile(
    topology: &Topology,
    store: RowStore,
    changes: &[Change],
) -> Vec<(ShardId, Input)> {
    let mut inputs = Vec::new();
    for change in changes {
        if change.row.kind == kind::PARAMETER
            && let Some(paused) = ParameterKey::decode(&change.row.key)
                .ok()
                .and_then(Pause::queue_of)
            && let Some(queue) = topology.queue(paused)
        {
            let config = config(topology, queue);
            inputs.push((
                queue.row.shard,
                Input::Configure {
                    queue: paused,
                    config,
                },
            ));
        }
        let Some(value) = &change.value else {
            continue;
        };
        match change.row.kind {
            kind::QUEUE => {
                let Ok(row) = QueueRow::decode(value) else {
                    continue;
                };
                let id = row.id(store, change.version);
                // The topology omits a queue whose vhost does not exist yet, or was deleted.
                let create = match topology.queue(id) {
                    Some(queue) => create(topology, queue),
                    None => Input::Create {
                        queue: id,
                        config: QueueConfig {
                            auto_delete: row.auto_delete,
                            options: Bytes::new(),
                            version: Version(0),
                            cluster_version: topology.cluster_version(),
                            awaits_adoption: false,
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

/// The configuration that a queue should have in its shard.
pub(super) fn config(topology: &Topology, queue: &Queue) -> QueueConfig {
    QueueConfig {
        auto_delete: queue.row.auto_delete,
        options: topology.options(queue).encode(),
        version: topology.version(RowStore::Replicated),
        cluster_version: topology.cluster_version(),
        awaits_adoption: mqtt::client_of(&queue.name).is_some() && queue.is_kept(),
    }
}

fn create(topology: &Topology, queue: &Queue) -> Input {
    Input::Create {
        queue: queue.id(),
        config: config(topology, queue),
    }
}

/// A page of the inputs for a shard that this node has begun to lead, from position `first` on.
/// Also returns the start of the next page. The pages cover every queue, and then every tombstone.
/// Later changes arrive through [`reconcile`].
#[must_use]
pub fn lead(topology: &Topology, shard: ShardId, first: QueueId) -> (Vec<Input>, Option<QueueId>) {
    if first.0 >= TOMBSTONES && !first.is_local() {
        return tombstone_page(topology, shard, QueueId(first.0 - TOMBSTONES));
    }
    let mut queues = topology.queues_of_shard(shard, first);
    let page = queues.by_ref().take(PAGE_QUEUES);
    let mut inputs: Vec<Input> = page.map(|queue| create(topology, queue)).collect();
    if let Some(queue) = queues.next() {
        return (inputs, Some(queue.id()));
    }
    let (drops, next) = tombstone_page(topology, shard, QueueId(0));
    inputs.extend(drops);
    (inputs, next)
}

fn tombstone_page(
    topology: &Topology,
    shard: ShardId,
    first: QueueId,
) -> (Vec<Input>, Option<QueueId>) {
    let mut inputs = Vec::new();
    for it in topology
        .tombstones_from(first)
        .filter(|it| it.shard == shard)
    {
        // Local queues have no position. They do not exist yet when their shard gets its leader.
        if inputs.len() >= PAGE_QUEUES && it.queue.0 < TOMBSTONES {
            return (inputs, Some(QueueId(TOMBSTONES + it.queue.0)));
        }
        inputs.push(Input::Drop { queue: it.queue });
    }
    (inputs, None)
}

/// The queues from `first` on that a replica compares with its state in one step.
#[must_use]
pub fn check_page(topology: &Topology, shard: ShardId, first: u64) -> CheckPage<Input> {
    let (mut positions, mut inputs) = (first..first, Vec::new());
    for queue in topology
        .queues_of_shard(shard, QueueId(first))
        .take(PAGE_QUEUES)
    {
        positions.end = queue.id().0 + 1;
        inputs.push(create(topology, queue));
    }
    CheckPage {
        shard,
        positions,
        inputs,
    }
}

/// The transaction that deletes the tombstone of a queue that its shard has dropped.
#[must_use]
pub fn forget(queue: QueueId) -> (ShardId, Transaction) {
    let store = if queue.is_local() {
        RowStore::Local
    } else {
        RowStore::Replicated
    };
    let transaction = Transaction {
        preconditions: Vec::new(),
        writes: vec![Tombstone::delete(queue)],
    };
    (store.shard(), transaction)
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::definitions::{QueueKey, VhostKey, VhostRow};

    #[test]
    fn a_new_leader_gets_each_queue_of_its_shard_once_in_pages() {
        let queue = |at: usize| {
            let name = at.to_string();
            let key = QueueKey {
                vhost: "/",
                name: name.as_bytes(),
            };
            let row = QueueRow::durable_classic([ShardId(1), ShardId(2), ShardId(3)][at % 3]);
            (key.encode(), row.encode())
        };
        let mut rows = vec![(
            VhostKey { name: "/" }.encode(),
            VhostRow::default().encode(),
        )];
        rows.extend((0..3 * (PAGE_QUEUES + 1)).map(queue));
        let topology = crate::testing::topology_of(rows);

        let (first_page, next) = lead(&topology, ShardId(2), QueueId(0));
        let (last_page, end) = lead(&topology, ShardId(2), next.expect("one queue is left"));
        assert_eq!((first_page.len(), end), (PAGE_QUEUES, None));
        let created = first_page
            .iter()
            .chain(&last_page)
            .map(|input| match input {
                Input::Create { queue, .. } => *queue,
                other => panic!("{other:?}"),
            });
        let expected = topology.queues().filter(|it| it.row.shard == ShardId(2));
        assert!(created.eq(expected.map(|it| it.id())));
        let counts = topology.queue_counts().map(|(_, count)| count as usize);
        assert!(counts.eq([PAGE_QUEUES + 1; 3]));
    }

    #[test]
    fn a_new_leader_gets_each_tombstone_of_its_shard_once_in_pages() {
        let ids = (1..=4 * PAGE_QUEUES as u64 + 1).map(QueueId);
        let rows = ids
            .clone()
            .zip([ShardId(1), ShardId(2)].into_iter().cycle());
        let rows =
            rows.map(|(queue, shard)| (Tombstone::key(queue), Tombstone { queue, shard }.encode()));
        let topology = crate::testing::topology_of(rows.collect());

        let (mut position, mut dropped) = (Some(QueueId(0)), Vec::new());
        for len in [PAGE_QUEUES, PAGE_QUEUES, 1] {
            let (page, next) = lead(&topology, ShardId(1), position.expect("a page is left"));
            assert_eq!(page.len(), len);
            dropped.extend(page.iter().map(|input| match input {
                Input::Drop { queue } => *queue,
                other => panic!("{other:?}"),
            }));
            position = next;
        }
        assert_eq!(position, None);
        assert!(ids.step_by(2).eq(dropped));
    }
}
