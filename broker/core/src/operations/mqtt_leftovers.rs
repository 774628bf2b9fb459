//! Deletes the session queues and groups that a node declared just before it failed.
//!
//! Invariants:
//! - only objects without bindings are examined, and only after a grace period, because SUBSCRIBE
//!   and imports bind after they declare;
//! - the session store decides about a queue, so a session never loses its queue.

use warren_cluster_core::ids::Instant;
use warren_cluster_core::rows::Version;

use super::removal::Removal;
use crate::definitions::mqtt::{SHARED_PREFIX, StoreName, client_of};
use crate::definitions::{DestinationKind, RowStore};
use crate::dispatch::mqtt::SessionStore;
use crate::dispatch::work::Work;
use crate::ids::{QueueId, SessionId, Token};
use crate::topology::{Queue, Topology, Vhost};

/// The minimum age of a leftover, and the pause between two searches.
pub const GRACE_MILLIS: u64 = 600_000;
/// The number of queues that one step examines, and of groups that it deletes per vhost.
const STEP_OBJECTS: usize = 1024;

/// A periodic search, which the leader of the definitions runs while it has all local rows.
#[derive(Debug, Default)]
pub struct MqttLeftovers {
    /// The start of the search, and the newest version of the rows that it covers.
    planned: Option<(Instant, Version)>,
    next: QueueId,
}

impl MqttLeftovers {
    pub fn step(&mut self, topology: &Topology, now: Instant, grace_millis: u64, work: &mut Work) {
        let plan = (
            now.plus_millis(grace_millis),
            topology.version(RowStore::Replicated),
        );
        let (start, newest) = *self.planned.get_or_insert(plan);
        if now < start {
            return;
        }
        let mut queues = topology.queues_from(self.next);
        let page = queues.by_ref().take(STEP_OBJECTS);
        for queue in page.filter(|it| it.version() <= newest) {
            offer_to_session(topology, queue, work);
        }
        if let Some(queue) = queues.next() {
            self.next = queue.id();
            return;
        }
        for vhost in topology.vhosts() {
            if vhost.mqtt_store(StoreName::Retained).is_some() {
                delete_empty_groups(topology, vhost, newest, work);
            }
        }
        (self.planned, self.next) = (Some(plan), QueueId::default());
    }
}

/// Lets the store give an unbound queue to its session, or close it if there is no session.
fn offer_to_session(topology: &Topology, queue: &Queue, work: &mut Work) {
    // No connection has this id, so the reply is dropped.
    let (_, requester) = SessionId::all_of(topology.home());
    if let Some(client_id) = client_of(&queue.name)
        && queue.is_kept()
        && queue.is_declared_by_mqtt()
        && let Some(vhost) = topology.vhost(&queue.vhost)
        && vhost
            .bindings_of_destination(DestinationKind::Queue, &queue.name)
            .next()
            .is_none()
        && let Some(store) = SessionStore::find(vhost, client_id, requester, 0)
    {
        store.adopt(client_id, queue.id(), Token(queue.id().0), work);
    }
}

fn delete_empty_groups(topology: &Topology, vhost: &Vhost, newest: Version, work: &mut Work) {
    let empty = vhost.exchanges().filter(|it| {
        it.name.starts_with(SHARED_PREFIX)
            && it.row.internal
            && it.row.auto_delete
            && it.version <= newest
            && !vhost.is_source(&it.name)
    });
    for exchange in empty.take(STEP_OBJECTS) {
        let mut removal = Removal::new(topology);
        removal.exchange(vhost, exchange);
        removal.submit(None, work);
    }
}
