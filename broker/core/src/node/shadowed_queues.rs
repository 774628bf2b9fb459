//! Ends the node-local exclusive queues whose names a replicated queue has taken.
//!
//! A node that is alone declares exclusive queues locally. If a second node begins to serve clients
//! at that moment, it can declare the same name in shard 0, and that queue gets all messages.

use std::collections::VecDeque;

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::inbox::Input;
use warren_cluster_core::rows::{Precondition, Transaction, WaitFor, Write};

use super::{Driver, LaneInput};
use crate::definitions::{DestinationKind, RowStore};
use crate::endpoint::event::Event;
use crate::topology::{Queue, Topology};

/// Deletes this node's shadowed queues, and closes their connections.
pub(super) fn end(
    driver: &mut impl Driver,
    topology: &Topology,
    follow_ups: &mut VecDeque<LaneInput>,
) {
    let queues = topology.shadowed_queues();
    for queue in queues.filter(|it| !topology.is_elsewhere(it.store, it.version())) {
        if let Some(owner) = &queue.row.owner {
            let name = String::from_utf8_lossy(&queue.name);
            let text = format!(
                "the exclusive queue '{name}' is deleted, because a queue of that name was \
                 declared on another node at the same time"
            );
            driver.send_events(owner.session, [Event::Close { text: text.into() }]);
        }
        follow_ups.push_back(Input::Transact {
            shard: ShardId::LOCAL_DEFINITIONS,
            transaction: removal(topology, queue),
            wait: WaitFor::Nothing,
        });
    }
}

/// Deletes a queue and its local bindings, which would otherwise lead to the replicated queue.
fn removal(topology: &Topology, queue: &Queue) -> Transaction {
    let row = queue.row_key();
    let mut writes = vec![Write::Delete { row: row.clone() }, queue.tombstone().put()];
    if let Some(vhost) = topology.vhost(&queue.vhost) {
        let bindings = vhost.bindings_of_destination(DestinationKind::Queue, &queue.name);
        let own = bindings.filter(|it| {
            it.store == RowStore::Local && !topology.is_elsewhere(it.store, it.version)
        });
        writes.extend(own.map(|it| Write::Delete { row: it.row_key() }));
    }
    Transaction {
        preconditions: vec![Precondition::Unchanged(row, queue.version())],
        writes,
    }
}
