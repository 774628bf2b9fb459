//! Finds and deletes orphaned rows.
//!
//! A declare can commit long after its client has disconnected, and a binding after its queue was
//! deleted. Orphans are therefore detected whenever they appear, and their deletion is retried
//! until it succeeds.

use warren_cluster_core::rows::{Change, Precondition, RowKey, Transaction, Write};

use super::removal::Removal;
use crate::definitions::{
    BindingKey, DestinationKind, ExchangeKey, NodeIncarnation, QueueKey, QueueRow, RowStore,
    StoreBatches, VhostKey, kind,
};
use crate::dispatch::work::Work;
use crate::ids::SessionId;
use crate::operations::cleanups::{Cleanup, RowDeleter};
use crate::topology::Topology;

/// The maximum number of rows that one sweep deletes. The next sweep follows soon.
const SWEPT_MAX: usize = 4096;

/// Finds new exclusive queues of this node whose connection has ended, in this incarnation or an
/// earlier one. Returns each with its session. Call it after the topology is published, so that a
/// connection that ends later sees its queues.
#[must_use]
pub fn ownerless(
    store: RowStore,
    changes: &[Change],
    home: NodeIncarnation,
    is_open: impl Fn(SessionId) -> bool,
) -> Vec<(Cleanup, SessionId)> {
    let queues = changes.iter().filter(|it| it.row.kind == kind::QUEUE);
    let left = queues.filter_map(|change| {
        let value = change.value.as_deref()?;
        let owner = QueueRow::decode_owner(value)?;
        let is_owned = || owner.incarnation == home.incarnation && is_open(owner.session);
        if owner.node != home.node || is_owned() {
            return None;
        }
        let queue = QueueRow::decode(value).ok()?.id(store, change.version);
        let by = RowDeleter::Us;
        Some((Cleanup::Remove { queue, by }, owner.session))
    });
    left.collect()
}

/// The cleanups that verify the deletion of an ended connection's exclusive queues.
#[must_use]
pub fn of_session(topology: &Topology, session: SessionId) -> Vec<Cleanup> {
    let queues = topology.queues_owned_by(session);
    let left = queues.map(|queue| Cleanup::Remove {
        queue: queue.id(),
        by: RowDeleter::Owner,
    });
    left.collect()
}

/// The preconditions that a row's vhost, or an end of its binding, is still missing.
fn lacks(topology: &Topology, row: &RowKey) -> Vec<Precondition> {
    let Some(name) = vhost_of(row) else {
        return Vec::new();
    };
    let Some(vhost) = topology.vhost(name) else {
        return vec![Precondition::Absent(VhostKey { name }.encode())];
    };
    let binding = (row.kind == kind::BINDING).then(|| BindingKey::decode(&row.key));
    let Some(Ok(binding)) = binding else {
        return Vec::new();
    };
    let exchange = |name| {
        ExchangeKey {
            vhost: vhost.name(),
            name,
        }
        .encode()
    };
    let mut lacks = Vec::new();
    if vhost.exchange(binding.source).is_none() {
        lacks.push(exchange(binding.source));
    }
    let name = binding.destination;
    match binding.destination_kind {
        DestinationKind::Queue if vhost.queue(name).is_none() => {
            let vhost = vhost.name();
            lacks.push(QueueKey { vhost, name }.encode());
        }
        DestinationKind::Exchange if vhost.exchange(name).is_none() => lacks.push(exchange(name)),
        DestinationKind::Queue | DestinationKind::Exchange => {}
    }
    lacks.into_iter().map(Precondition::Absent).collect()
}

fn vhost_of(row: &RowKey) -> Option<&str> {
    match row.kind {
        kind::QUEUE => QueueKey::decode(&row.key).ok().map(|it| it.vhost),
        kind::EXCHANGE => ExchangeKey::decode(&row.key).ok().map(|it| it.vhost),
        kind::BINDING => BindingKey::decode(&row.key).ok().map(|it| it.vhost),
        _ => None,
    }
}

/// Deletes rows whose vhost, source or destination is missing. It covers this node's local rows,
/// and the replicated rows if `leads_definitions` is set. Rows that change meanwhile stay.
///
/// It also deletes auto-delete exchanges whose last bindings were deleted concurrently, so that
/// each deletion still saw another binding. That requires `knows_all`, which means that this node
/// has the local rows of all other nodes.
pub fn sweep(topology: &Topology, leads_definitions: bool, knows_all: bool, work: &mut Work) {
    let swept = |store, version| match store {
        RowStore::Replicated => leads_definitions,
        RowStore::Local => !topology.is_elsewhere(store, version),
    };
    let stores = leads_definitions
        .then_some(RowStore::Replicated)
        .into_iter()
        .chain([RowStore::Local]);
    let mut gathered = [StoreBatches::default(), StoreBatches::default()];
    let dangling = stores.flat_map(|it| topology.dangling_in(it));
    for (store, row, version) in dangling.take(SWEPT_MAX) {
        let mut writes = vec![Write::Delete { row: row.clone() }];
        writes.extend(topology.dangling_queue(&row).map(|queue| queue.put()));
        // The row is valid again if the missing object has been created meanwhile.
        let mut preconditions = lacks(topology, &row);
        preconditions.push(Precondition::Unchanged(row.clone(), version));
        gathered[store as usize].add(Transaction {
            preconditions,
            writes,
        });
    }
    for (store, gathered) in [RowStore::Replicated, RowStore::Local]
        .into_iter()
        .zip(gathered)
    {
        for transaction in gathered.finish() {
            work.transact(store.shard(), transaction, None);
        }
    }
    let vhosts = topology.vhosts().filter(|_| knows_all);
    let unbound = vhosts.flat_map(|vhost| vhost.unbound().map(move |exchange| (vhost, exchange)));
    let unbound = unbound.filter(|(_, exchange)| swept(exchange.store, exchange.version));
    for (vhost, exchange) in unbound.take(SWEPT_MAX) {
        let mut removal = Removal::new(topology);
        removal.exchange(vhost, exchange);
        removal.submit(None, work);
    }
}

#[cfg(test)]
mod tests;
