//! Connects a lane to the peer links, and reads the set of peers from the rows of shard 0.
//!
//! Invariants:
//! - Messages to a node are sent in the order in which the lane produced them. One thread sends at
//!   a time, and other threads do not wait for it.
//! - Sending never blocks the lane. Its lock is released first, and a full link drops the message.
//! - The incoming bytes that wait for the lane are bounded. At the limit, connections are not read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, TryLockError};

use tokio::sync::{Notify, watch};
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::inbox::{Input, Outputs};
use warren_cluster_core::members::{Directory, is_own};
use warren_cluster_core::peer_message::{Envelope, TrafficClass};

use crate::net::link::Links;
use crate::tls::mismatch::ClusterMismatch;
use crate::util::sync::lock;

/// The connections of a traffic class are not read while this many of its bytes wait for the lane.
const INTAKE_BYTES_LIMIT: usize = 16 << 20;

/// The state through which a lane exchanges messages with other nodes.
pub(crate) struct Peers {
    outbox: Mutex<Vec<Envelope>>,
    /// Locked by the sending thread. The vector is a spare buffer, which is otherwise empty.
    sending: Mutex<Vec<Envelope>>,
    links: OnceLock<Links>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) directory: watch::Sender<Arc<Directory>>,
    /// The nodes to which this node has a direct link.
    pub(crate) linked: watch::Sender<BTreeSet<NodeId>>,
    /// The relay of each peer whose direct link is not in use.
    pub(crate) relays: watch::Sender<BTreeMap<NodeId, NodeId>>,
    /// The nodes that have a link or a relay. Each change of either notifies the subscribers.
    pub(crate) reachable: watch::Sender<BTreeSet<NodeId>>,
    pub(crate) leaving: Arc<Leaving>,
    /// The node of another cluster that a caller last expected at this address.
    pub(crate) sought: watch::Sender<Option<ClusterMismatch>>,
}

/// Counts the bytes from other nodes that the lane has not handled yet.
#[derive(Default)]
pub(crate) struct Intake {
    bytes: [AtomicUsize; TrafficClass::ALL.len()],
    capacity_freed: Notify,
}

/// The nodes that have announced their shutdown, each with whether its link has changed since.
#[derive(Debug, Default)]
pub(crate) struct Leaving(Mutex<BTreeMap<NodeId, bool>>);

impl Leaving {
    pub(crate) fn add(&self, node: NodeId) {
        lock(&self.0).insert(node, false);
    }

    /// Whether the node is shutting down, and is still connected.
    pub(crate) fn has(&self, node: NodeId) -> bool {
        lock(&self.0).get(&node) == Some(&false)
    }

    /// The nodes that have not connected again since their announcement.
    pub(crate) fn all(&self) -> Vec<NodeId> {
        lock(&self.0).keys().copied().collect()
    }

    fn link_changed(&self, node: NodeId, is_connected: bool) {
        let mut nodes = lock(&self.0);
        if is_connected {
            nodes.remove(&node);
        } else if let Some(has_changed) = nodes.get_mut(&node) {
            *has_changed = true;
        }
    }
}

impl Peers {
    pub(crate) fn new() -> Self {
        Self {
            outbox: Mutex::default(),
            sending: Mutex::default(),
            links: OnceLock::new(),
            intake: Arc::default(),
            directory: watch::Sender::default(),
            linked: watch::Sender::default(),
            relays: watch::Sender::default(),
            reachable: watch::Sender::default(),
            leaving: Arc::default(),
            sought: watch::Sender::default(),
        }
    }

    /// Enables sending. Returns false if the links were already set.
    pub(crate) fn set_links(&self, links: Links) -> bool {
        self.links.set(links).is_ok()
    }

    /// Whether another node is reachable.
    pub(super) fn has_any(&self) -> bool {
        !self.reachable.borrow().is_empty()
    }

    pub(super) fn set_linked(&self, node: NodeId, is_linked: bool) {
        self.linked.send_if_modified(|linked| match is_linked {
            true => linked.insert(node),
            false => linked.remove(&node),
        });
        self.leaving.link_changed(node, is_linked);
        self.update_reachable();
    }

    fn set_relays(&self, relays: &BTreeMap<NodeId, NodeId>) {
        let before = self.relays.send_replace(relays.clone());
        for (peer, relay) in relays.iter().filter(|it| before.get(it.0) != Some(it.1)) {
            let cause = match (
                before.contains_key(peer),
                self.linked.borrow().contains(peer),
            ) {
                (true, _) => "the previous relay is slower or has failed",
                (false, true) => "the link is silent or slow, or drops packets",
                (false, false) => "the link is not connected",
            };
            tracing::info!(%peer, %relay, cause, "link: relaying through another node");
        }
        for peer in before.keys().filter(|it| !relays.contains_key(it)) {
            tracing::info!(%peer, "link: no longer relaying");
        }
        self.update_reachable();
    }

    fn update_reachable(&self) {
        self.reachable.send_modify(|reachable| {
            let mut nodes = self.linked.borrow().clone();
            nodes.extend(self.relays.borrow().keys());
            for node in nodes.symmetric_difference(reachable) {
                self.leaving.link_changed(*node, nodes.contains(node));
            }
            *reachable = nodes;
        });
    }

    /// Queues outgoing messages under the lane's lock. [`Self::send`] sends them.
    pub(crate) fn post(&self, mail: &mut Vec<Envelope>) {
        if !mail.is_empty() {
            lock(&self.outbox).append(mail);
        }
    }

    /// Applies a step's changes of membership rows, under the lane's lock. Returns the inputs that
    /// add and remove this node's replicas.
    pub(crate) fn handle_outputs<E, I, T>(
        &self,
        node: NodeId,
        outputs: &mut Outputs<E, T>,
    ) -> Vec<Input<I, T>> {
        for (from, malformed) in outputs.malformed.drain(..) {
            tracing::warn!(node = %from, %malformed, "cannot decode a message from another node");
        }
        if let Some(relays) = outputs.relays.take() {
            self.set_relays(&relays);
        }
        let changes = outputs.changes.iter();
        let definitions = changes.filter(|it| it.0 == ShardId::DEFINITIONS);
        let mut rows = definitions.flat_map(|(_, changes)| changes);
        if !rows.any(|change| is_own(&change.row)) {
            return Vec::new();
        }
        let mut directory = Directory::clone(&self.directory.borrow());
        let (replicas, applied) = directory.handle_changes(node, &outputs.changes);
        if let Err(malformed) = applied {
            tracing::error!(%malformed, "cannot decode a cluster membership row");
        }
        self.directory.send_replace(Arc::new(directory));
        replicas
    }

    /// Sends the queued messages, without the lane's lock. Returns immediately if another thread is
    /// sending.
    pub(crate) fn send(&self) {
        // The sending thread checks the outbox again after it unlocks, so other threads can leave
        // their messages to it.
        while !lock(&self.outbox).is_empty() {
            let mut sending = match self.sending.try_lock() {
                Ok(sending) => sending,
                Err(TryLockError::WouldBlock) => return,
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            };
            std::mem::swap(&mut *sending, &mut *lock(&self.outbox));
            let messages = sending.drain(..);
            if let Some(links) = self.links.get() {
                links.send_all(messages.map(|Envelope { to, class, parts }| (to, class, parts)));
            }
        }
    }
}

impl Intake {
    pub(super) fn received(&self, class: TrafficClass, bytes: usize) {
        self.bytes[class as usize].fetch_add(bytes, Ordering::SeqCst);
    }

    /// The lane has handled this many bytes.
    pub(crate) fn taken(&self, class: TrafficClass, bytes: usize) {
        let waiting = &self.bytes[class as usize];
        if bytes > 0 && waiting.fetch_sub(bytes, Ordering::SeqCst) > INTAKE_BYTES_LIMIT {
            self.capacity_freed.notify_waiters();
        }
    }

    pub(super) fn has_capacity(&self, class: TrafficClass) -> bool {
        self.bytes[class as usize].load(Ordering::SeqCst) <= INTAKE_BYTES_LIMIT
    }

    pub(super) async fn wait_for_capacity(&self, class: TrafficClass) {
        loop {
            let mut capacity_freed = std::pin::pin!(self.capacity_freed.notified());
            // This subscribes before the check, so that no notification is missed.
            capacity_freed.as_mut().enable();
            if self.has_capacity(class) {
                return;
            }
            capacity_freed.await;
        }
    }
}
