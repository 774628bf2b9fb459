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
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use smallvec::SmallVec;
use tokio::runtime::Handle;
use warren_cluster_core::ids::NodeId;
pub use warren_cluster_core::peer_message::TrafficClass;

pub use accept::Refusal;
use peer::Peer;

use crate::fatal::vital;
use crate::local::lineage::{Lineage, Start};
use crate::tls::{ClusterId, Credentials};

/// Bytes that a control message can have.
pub const CONTROL_MESSAGE_BYTES_LIMIT: u32 = 1 << 20;

/// The number of connections per peer.
const CLASSES: usize = TrafficClass::ALL.len();

/// How links behave. The defaults are those of a cluster; tests want other times and bounds.
#[derive(Clone, Debug)]
pub struct LinkOptions {
    /// Grows with every start of this node: an older process of the same node is recognised.
    pub incarnation: u64,
    /// The starts that the data folder knows; `None` for links without a folder.
    pub lineage: Option<Arc<Lineage>>,
    /// Decides the jitter of reconnects.
    pub seed: u64,
    /// Bytes of control messages that may wait for a peer.
    pub control_bytes_limit: usize,
    /// Bytes of data messages that may wait for a peer, and of effects.
    pub data_bytes_limit: usize,
    /// Bytes that a data message or effects can have.
    pub message_bytes_limit: u32,
    /// How long a connection may take to be there.
    pub connect_timeout: Duration,
    /// How long TLS and the greeting may take together.
    pub handshake_timeout: Duration,
    /// A control connection whose bytes are not acknowledged for so long is given up.
    pub silence_limit: Duration,
    /// How long a stop waits for messages to be written.
    pub stop_timeout: Duration,
}

impl LinkOptions {
    /// The defaults.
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
            silence_limit: Duration::from_secs(3),
            stop_timeout: Duration::from_secs(1),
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

/// What links tell their owner. Called on the runtime's threads: whoever waits here holds a
/// connection up, so nobody does.
///
/// What a peer says and whether it can be told something are two directions, with no order
/// between them: a message of a restarted peer may come before its older link is told lost.
pub trait LinkEvents: Send + Sync + 'static {
    /// A message has arrived. One connection's come one after the other.
    fn message(&self, from: NodeId, class: TrafficClass, bytes: Bytes);

    /// Messages to `peer` go out from now on. `incarnation` is the one that it said.
    fn connected(&self, peer: NodeId, incarnation: u64);

    /// They do not any more; those not yet written are dropped.
    fn lost(&self, peer: NodeId);

    /// Somebody was turned away; it is in the log already.
    fn refused(&self, _from: SocketAddr, _why: &Refusal) {}

    /// Asked before each message is read: something to wait for when there is no room for it.
    /// The sender's queue fills meanwhile, and then it drops.
    fn room(
        &self,
        _from: NodeId,
        _class: TrafficClass,
    ) -> Option<Pin<Box<dyn Future<Output = ()> + Send + '_>>> {
        None
    }
}

/// How a peer's link is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinkStatus {
    pub peer: NodeId,
    /// The peer's incarnation while the link holds.
    pub connected: Option<u64>,
    /// The link holds, and the peer has said something within [`LinkOptions::silence_limit`]. The
    /// link to a process that hangs holds until its kernel has no more room.
    pub is_heard: bool,
    /// Bytes that wait, by class: control, data, effects.
    pub waiting_bytes: [usize; CLASSES],
    /// Messages dropped since the peer was named, by class.
    pub dropped: [u64; CLASSES],
    /// Why it does not hold, as the last attempt saw it.
    pub fault: Option<String>,
}

/// All links of a node. Clones are the same links.
#[derive(Clone)]
pub struct Links {
    shared: Arc<Shared>,
}

/// What all tasks of the links see.
struct Shared {
    credentials: Arc<Credentials>,
    options: LinkOptions,
    events: Arc<dyn LinkEvents>,
    runtime: Handle,
    /// `None` if the thread could not be started.
    control: Option<(Handle, tokio::sync::oneshot::Sender<()>)>,
    peers: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
    changes: Mutex<Changes>,
}

/// Held by whoever changes the peers.
#[derive(Default)]
struct Changes {
    stopped: bool,
    /// Peers that are none any more, until nothing runs for them.
    ending: BTreeMap<NodeId, Arc<Peer>>,
}

impl Links {
    /// Starts without peers. Must be called on a tokio runtime, and keeps to it.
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
            }),
        }
    }

    /// Says who the peers are and where (`host:port`, tried in order). Whoever is not named any
    /// more is cut off; a link that holds is kept when its addresses change.
    ///
    /// # Panics
    /// When a thread panicked in here before.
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
        shared.peers.store(Arc::new(new));
        changes.ending.values().for_each(|peer| peer.end());
        for (peer, earlier) in made {
            let dialing = dial::run(shared.clone(), peer, earlier);
            shared.runtime.spawn(vital("a link to a node", dialing));
        }
    }

    /// Sends messages, each made of parts, or drops them; how many were taken: the others surely
    /// do not arrive, these may. Nobody is woken before all are there: the thread that writes the
    /// first would be done with it before the next one comes.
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
        // Odd: it has gone to sleep once more than it has woken.
        (0..metrics.num_workers()).all(|worker| metrics.worker_park_unpark_count(worker) % 2 == 1)
    }

    /// Whether a message was taken.
    #[cfg(test)]
    fn send(
        &self,
        to: NodeId,
        class: TrafficClass,
        parts: impl IntoIterator<Item = Bytes>,
    ) -> bool {
        self.send_all([(to, class, parts.into_iter().collect())]) == 1
    }

    /// How the links are, in the order of their peers.
    #[must_use]
    pub fn status(&self) -> Vec<LinkStatus> {
        let peers = self.shared.peers.load();
        peers.values().map(|peer| peer.status()).collect()
    }

    /// The cluster that the links are of.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.shared.credentials.cluster()
    }

    /// Writes what waits, within [`LinkOptions::stop_timeout`], and ends every link for good.
    ///
    /// # Panics
    /// When a thread panicked in [`Self::set_peers`].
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
