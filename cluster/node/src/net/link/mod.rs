//! Peer links. Each link has three connections: for control messages, bulk data and deliveries.
//!
//! A node writes only on connections that it dialed, and reads only on connections that it
//! accepted. It therefore knows the state only of its outgoing connections.
//!
//! Invariants:
//! - A message arrives complete, at most once, and in order within its traffic class, peer and
//!   connection. Lost messages are not reported, and higher layers resend them.
//! - The queued bytes per peer and class are bounded.
//! - One connection per peer and class is read. A newer one replaces an older one, which then
//!   delivers no further messages.
//! - If one connection of a link fails, the whole link is closed and dialed again.
//! - A peer's protocol error affects only that connection.
//!
//! Control connections have their own thread, and the rest runs on the runtime that started the
//! links. [`Links::send_all`] may be called from any thread.

mod accept;
mod backoff;
mod control_thread;
mod dial;
mod frame;
mod outlet;
mod peer;
mod queue;
mod search;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use smallvec::SmallVec;
use tokio::runtime::Handle;
use tokio::sync::watch;
use warren_cluster_core::ids::NodeId;
pub use warren_cluster_core::peer_message::TrafficClass;

pub use accept::Refusal;
use peer::Peer;

use crate::local::lineage::{Lineage, Start};
use crate::tls::{ClusterId, Credentials};
use crate::util::fatal::vital;

/// The maximum size of a control message.
pub const CONTROL_MESSAGE_BYTES_LIMIT: u32 = 1 << 20;

/// The number of connections per peer.
const CLASSES: usize = TrafficClass::ALL.len();

/// The settings of links. Only tests change the timeouts and limits.
#[derive(Clone, Debug)]
pub struct LinkOptions {
    /// Increases with every start of this node, so that peers can recognise an older process.
    pub incarnation: u64,
    /// The starts that the data directory has recorded, or `None` for links without a directory.
    pub lineage: Option<Arc<Lineage>>,
    /// Determines the jitter of reconnects.
    pub seed: u64,
    /// The maximum bytes of queued control messages per peer.
    pub control_bytes_limit: usize,
    /// The maximum bytes of queued data messages per peer, and separately of effects.
    pub data_bytes_limit: usize,
    /// The maximum size of a message with data or effects.
    pub message_bytes_limit: u32,
    /// The timeout for a TCP connection.
    pub connect_timeout: Duration,
    /// The timeout for the TLS and link handshakes together.
    pub handshake_timeout: Duration,
    /// A control connection is closed if its bytes are not acknowledged within this time.
    pub silence_limit: Duration,
    /// How long a stop waits for messages to be written.
    pub stop_timeout: Duration,
    /// How long a refused node without a row has to establish its link, before it is reported.
    pub newcomer_grace: Duration,
}

impl LinkOptions {
    #[must_use]
    pub fn new(incarnation: u64, seed: u64) -> Self {
        Self {
            incarnation,
            lineage: None,
            seed,
            control_bytes_limit: 8 << 20,
            data_bytes_limit: 64 << 20,
            message_bytes_limit: 528 << 20,
            connect_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(5),
            silence_limit: Duration::from_millis(warren_cluster_core::timing::LINK_RESET_MILLIS),
            stop_timeout: Duration::from_secs(1),
            newcomer_grace: Duration::from_secs(10),
        }
    }

    fn queue_bytes_limit(&self, class: TrafficClass) -> usize {
        match class {
            TrafficClass::Control => self.control_bytes_limit,
            TrafficClass::Data | TrafficClass::Effects => self.data_bytes_limit,
        }
    }

    fn message_bytes_limit(&self, class: TrafficClass) -> u32 {
        match class {
            TrafficClass::Control => CONTROL_MESSAGE_BYTES_LIMIT,
            TrafficClass::Data | TrafficClass::Effects => self.message_bytes_limit,
        }
    }
}

/// The events that links report. The methods run on the runtime's threads and must not block.
///
/// Incoming and outgoing connections are independent. A message of a restarted peer may therefore
/// arrive before the loss of its old link is reported.
pub trait LinkEvents: Send + Sync + 'static {
    /// A message has arrived. The messages of one connection are reported in order.
    fn message(&self, from: NodeId, class: TrafficClass, bytes: Bytes);

    /// Messages to `peer` can be sent from now on. `incarnation` is from its handshake.
    fn connected(&self, peer: NodeId, incarnation: u64);

    /// The link to `peer` is lost, and its unwritten messages are dropped.
    fn lost(&self, peer: NodeId);

    /// TCP is retransmitting to `peer` after a timeout. This is repeated while it lasts.
    fn retransmitting(&self, _peer: NodeId) {}

    /// A connection was refused. The refusal is already logged.
    fn refused(&self, _from: SocketAddr, _why: &Refusal) {}

    /// Called before each message is read. It returns a future to wait for if the receiver is full.
    /// The sender's queue then fills up, and drops further messages.
    fn backpressure(
        &self,
        _from: NodeId,
        _class: TrafficClass,
    ) -> Option<Pin<Box<dyn Future<Output = ()> + Send + '_>>> {
        None
    }
}

/// The state of the link to one peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinkStatus {
    pub peer: NodeId,
    /// The peer's incarnation, if the link is established.
    pub connected: Option<u64>,
    /// The link is established, and the peer has sent a message within
    /// [`LinkOptions::silence_limit`]. A link to a hung process lasts until its kernel's buffers
    /// are full.
    pub is_responsive: bool,
    /// The queued bytes per class: control, data and effects.
    pub waiting_bytes: [usize; CLASSES],
    /// The messages per class that were dropped since the peer was added.
    pub dropped: [u64; CLASSES],
    /// The bytes that were sent since the peer was added, without the overhead of TLS and TCP.
    pub sent_bytes: u64,
    /// Why the last attempt to connect has failed.
    pub fault: Option<String>,
}

/// All links of a node. Clones share them.
#[derive(Clone)]
pub struct Links {
    shared: Arc<Shared>,
}

/// The state that all tasks of the links share.
struct Shared {
    credentials: Arc<Credentials>,
    options: LinkOptions,
    events: Arc<dyn LinkEvents>,
    runtime: Handle,
    /// The runtime of the control connections, or `None` if its thread could not be started.
    control: Option<(Handle, tokio::sync::oneshot::Sender<()>)>,
    peers: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    changes: Mutex<Changes>,
    /// The IP address from which each peer last connected.
    sources: watch::Sender<BTreeMap<NodeId, IpAddr>>,
    /// The refused nodes that are within [`LinkOptions::newcomer_grace`].
    newcomers: Mutex<BTreeSet<NodeId>>,
}

/// The state that is locked while the set of peers changes.
#[derive(Default)]
struct Changes {
    stopped: bool,
    /// Removed peers whose tasks have not ended yet.
    ending: BTreeMap<NodeId, Arc<Peer>>,
}

impl Links {
    /// Starts without peers. It must be called on a tokio runtime, which then runs the links.
    #[must_use]
    pub fn start(
        options: LinkOptions,
        credentials: Arc<Credentials>,
        events: Arc<dyn LinkEvents>,
    ) -> Self {
        let control = control_thread::start().inspect_err(|error| {
            tracing::error!(%error, "link: no thread for heartbeats, so load can delay them");
        });
        Self {
            shared: Arc::new(Shared {
                credentials,
                options,
                events,
                runtime: Handle::current(),
                control: control.ok(),
                peers: ArcSwap::default(),
                changes: Mutex::default(),
                sources: watch::Sender::default(),
                newcomers: Mutex::default(),
            }),
        }
    }

    /// Sets the peers and their addresses (`host:port`, tried in order). Other nodes are
    /// disconnected. An established link is kept if only its addresses change.
    ///
    /// # Panics
    /// If an earlier call has panicked.
    pub fn set_peers(&self, peers: Vec<(NodeId, Vec<String>)>) {
        let shared = &self.shared;
        let mut changes = shared.lock();
        if changes.stopped {
            return;
        }
        changes.ending.retain(|_, peer| !peer.is_over());
        let old = shared.peers.load_full();
        let mut new = BTreeMap::new();
        let mut made = Vec::new();
        for (node, addresses) in peers {
            if node == shared.credentials.node() {
                continue;
            }
            let known = old.get(&node).or_else(|| new.get(&node)).cloned();
            let peer = match known {
                Some(peer) => {
                    peer.move_to(addresses);
                    peer
                }
                None => {
                    let peer = Arc::new(Peer::new(node, addresses, &shared.options));
                    made.push((peer.clone(), changes.ending.remove(&node)));
                    peer
                }
            };
            new.insert(node, peer);
        }
        for (node, peer) in old.iter().filter(|(node, _)| !new.contains_key(node)) {
            changes.ending.insert(*node, peer.clone());
        }
        shared
            .sources
            .send_modify(|sources| sources.retain(|node, _| new.contains_key(node)));
        shared.peers.store(Arc::new(new));
        changes.ending.values().for_each(|peer| peer.end());
        for (peer, earlier) in made {
            let dialing = dial::run(shared.clone(), peer, earlier);
            shared.runtime.spawn(vital("a link to a node", dialing));
        }
    }

    /// Queues messages, each given as parts, and returns how many were queued. Those may arrive,
    /// and the others are dropped. Writers are woken only at the end, so that they can write all
    /// messages together.
    pub fn send_all(
        &self,
        messages: impl IntoIterator<Item = (NodeId, TrafficClass, Vec<Bytes>)>,
    ) -> usize {
        let peers = self.shared.peers.load();
        let mut outlets: SmallVec<[_; 16]> = SmallVec::new();
        for (to, class, parts) in messages {
            let outlet = peers.get(&to).map(|peer| peer.outlet(class));
            outlets.extend(
                outlet
                    .filter(|it| it.queue.push(parts))
                    .map(|it| (it, class)),
            );
        }
        let is_asleep = TrafficClass::ALL.map(|class| self.is_asleep(class));
        for (outlet, class) in &outlets {
            outlet.wake(is_asleep[*class as usize]);
        }
        outlets.len()
    }

    /// Whether all threads that serve the class are asleep.
    fn is_asleep(&self, class: TrafficClass) -> bool {
        let metrics = self.shared.runtime_of(class).metrics();
        // An odd count means that the worker is parked.
        (0..metrics.num_workers()).all(|worker| metrics.worker_park_unpark_count(worker) % 2 == 1)
    }

    /// Queues one message, and returns whether it was accepted.
    #[cfg(test)]
    fn send(
        &self,
        to: NodeId,
        class: TrafficClass,
        parts: impl IntoIterator<Item = Bytes>,
    ) -> bool {
        self.send_all([(to, class, parts.into_iter().collect())]) == 1
    }

    /// The state of each link, ordered by peer.
    #[must_use]
    pub fn status(&self) -> Vec<LinkStatus> {
        let peers = self.shared.peers.load();
        peers.values().map(|peer| peer.status()).collect()
    }

    /// Subscribes to the IP address from which each authenticated peer last connected.
    #[must_use]
    pub fn sources(&self) -> watch::Receiver<BTreeMap<NodeId, IpAddr>> {
        self.shared.sources.subscribe()
    }

    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.shared.credentials.cluster()
    }

    /// Writes the queued messages within [`LinkOptions::stop_timeout`], and closes all links
    /// permanently.
    ///
    /// # Panics
    /// If a thread has panicked in [`Self::set_peers`].
    pub async fn stop(&self) {
        let (peers, ending) = {
            let mut changes = self.shared.lock();
            changes.stopped = true;
            (
                self.shared.peers.load_full(),
                std::mem::take(&mut changes.ending),
            )
        };
        peers.values().for_each(|peer| peer.drain());
        let drained = async {
            for peer in peers.values() {
                peer.unlinked().await;
            }
        };
        let in_time = tokio::time::timeout(self.shared.options.stop_timeout, drained).await;
        self.shared.peers.store(Arc::default());
        peers.values().for_each(|peer| peer.end());
        for peer in peers.values().chain(ending.values()) {
            peer.ended().await;
        }
        if in_time.is_err() {
            tracing::warn!("links: stopped before all messages were written");
        }
    }
}

impl fmt::Debug for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Links({:?})", self.shared.credentials)
    }
}

impl Shared {
    fn runtime_of(&self, class: TrafficClass) -> &Handle {
        match &self.control {
            Some((control, _)) if class == TrafficClass::Control => control,
            _ => &self.runtime,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Changes> {
        self.changes.lock().expect("nothing panics under this lock")
    }

    /// The latest start of `peer` that this node has seen.
    fn seen(&self, peer: NodeId) -> Start {
        let lineage = self.options.lineage.as_ref();
        lineage.map(|it| it.seen(peer)).unwrap_or_default()
    }

    fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers.load().get(&node).cloned()
    }
}
