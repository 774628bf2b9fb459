//! Closes the connections whose exclusive queues may miss messages, because another node has
//! reported that it routes without their local definitions (rule 10).

use std::collections::{BTreeSet, VecDeque};

use warren_cluster_core::broken;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::inbox::Input;
use warren_cluster_core::rows::{
    Change, Precondition, RowGap, Transaction, Version, WaitFor, Write,
};

use super::{Driver, LaneInput, Notice};
use crate::definitions::{DestinationKind, RowStore};
use crate::endpoint::event::Event;
use crate::server_names;
use crate::topology::{Queue, Topology};

const CLOSE_TEXT: &str = "an exclusive queue may have missed messages while this node was \
                          unreachable; reconnect and subscribe again";

/// Acts on a change of the definitions if it is a report about this node, and deletes the report.
pub(super) fn apply(
    driver: &mut impl Driver,
    change: &Change,
    follow_ups: &mut VecDeque<LaneInput>,
) {
    let Some(gap) = RowGap::of(change).filter(|it| it.owner == driver.home().node) else {
        return;
    };
    let topology = driver.topology();
    let sessions: BTreeSet<_> = topology
        .queues_tied_to(gap.owner)
        .filter(|queue| may_miss_messages(&topology, queue, gap.copied))
        .filter_map(|queue| queue.row.owner.as_ref().map(|owner| owner.session))
        .filter(|session| driver.is_open(*session) && !broken!("row_gap_ignored"))
        .collect();
    let closed = sessions.len() as u64;
    for session in sessions {
        let text = CLOSE_TEXT.into();
        driver.send_events(session, [Event::Close { text }]);
    }
    if closed > 0 {
        let router = gap.router;
        driver.notice(Notice::RoutingGap { router, closed });
    }
    follow_ups.push_back(Input::Transact {
        shard: ShardId::DEFINITIONS,
        transaction: Transaction {
            preconditions: vec![Precondition::Unchanged(gap.key(), change.version)],
            writes: vec![Write::Delete { row: gap.key() }],
        },
        wait: WaitFor::Nothing,
    });
}

/// Whether a node with this version of the local definitions lacks a route to the queue.
fn may_miss_messages(topology: &Topology, queue: &Queue, copied: Version) -> bool {
    if queue.store != RowStore::Local {
        return false;
    }
    // A publish to an unknown generated name is looked up, and fails if that is impossible.
    if !copied.includes(queue.version()) && server_names::home_of(&queue.name).is_none() {
        return true;
    }
    topology.vhost(&queue.vhost).is_some_and(|vhost| {
        let mut bindings = vhost.bindings_of_destination(DestinationKind::Queue, &queue.name);
        bindings.any(|binding| !copied.includes(binding.version))
    })
}
