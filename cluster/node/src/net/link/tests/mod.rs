//! Shared helpers for testing links over loopback.

#[cfg(target_os = "linux")]
mod dead_peers;
mod nodes;
mod unauthenticated;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use warren_cluster_core::ids::NodeId;

use super::{LinkEvents, LinkOptions, LinkStatus, Links, Refusal, TrafficClass};
use crate::net::grpc::Routes;
use crate::net::listener::{Listener, Port};
use crate::testing::{Cluster, wall_clock};
use crate::tls::{Credentials, NodeKeys};

/// A test fails if an expected event takes longer than this.
const DEADLINE: Duration = Duration::from_secs(20);

#[derive(Debug)]
enum Event {
    Message(NodeId, TrafficClass, Bytes),
    Connected(NodeId, u64),
    Lost(NodeId),
    Refused(Refusal),
}

/// Records the events of links.
struct Recorder {
    events: mpsc::UnboundedSender<Event>,
    /// Whether the receiver accepts more messages.
    room: watch::Receiver<bool>,
}

impl Recorder {
    fn record(&self, event: Event) {
        // This fails if the test has already ended.
        let _ = self.events.send(event);
    }
}

impl LinkEvents for Recorder {
    fn message(&self, from: NodeId, class: TrafficClass, bytes: Bytes) {
        self.record(Event::Message(from, class, bytes));
    }

    fn connected(&self, peer: NodeId, incarnation: u64) {
        self.record(Event::Connected(peer, incarnation));
    }

    fn lost(&self, peer: NodeId) {
        self.record(Event::Lost(peer));
    }

    fn refused(&self, _from: SocketAddr, why: &Refusal) {
        self.record(Event::Refused(why.clone()));
    }

    fn backpressure(
        &self,
        _from: NodeId,
        class: TrafficClass,
    ) -> Option<Pin<Box<dyn Future<Output = ()> + Send + '_>>> {
        if class == TrafficClass::Control || *self.room.borrow() {
            return None;
        }
        let mut room = self.room.clone();
        Some(Box::pin(async move {
            let _ = room.wait_for(|room| *room).await;
        }))
    }
}

/// A node's links and cluster port.
struct Node {
    id: NodeId,
    links: Links,
    port: Port,
    events: mpsc::UnboundedReceiver<Event>,
    /// The events that arrived before the expected one.
    kept: VecDeque<Event>,
    room: watch::Sender<bool>,
}

fn options(incarnation: u64) -> LinkOptions {
    LinkOptions {
        handshake_timeout: Duration::from_secs(10),
        newcomer_grace: Duration::ZERO,
        ..LinkOptions::new(incarnation, 1)
    }
}

fn keys(cluster: &Cluster, node: u64) -> NodeKeys {
    cluster.keys(node, wall_clock())
}

impl Node {
    async fn start(cluster: &Cluster, id: u64) -> Self {
        let any = "127.0.0.1:0".parse().expect("an address");
        Self::start_at(any, &keys(cluster, id), options(1)).await
    }

    async fn start_at(address: SocketAddr, keys: &NodeKeys, options: LinkOptions) -> Self {
        let credentials = Arc::new(Credentials::new(keys).expect("credentials"));
        let (sender, events) = mpsc::unbounded_channel();
        let room = watch::Sender::new(true);
        let recorder = Recorder {
            events: sender,
            room: room.subscribe(),
        };
        let timeout = options.handshake_timeout;
        let links = Links::start(options, credentials.clone(), Arc::new(recorder));
        let listener = Listener::bind(address).await.expect("binds");
        let port = listener
            .start(&credentials, links.clone(), Routes::default(), timeout)
            .expect("starts");
        Self {
            id: keys.node,
            links,
            port,
            events,
            kept: VecDeque::new(),
            room,
        }
    }

    fn as_peer(&self) -> (NodeId, Vec<String>) {
        (self.id, vec![self.port.address().to_string()])
    }

    /// Waits for an event for which `pick` returns a value, and keeps the other events.
    async fn wait<T>(&mut self, what: &str, mut pick: impl FnMut(&Event) -> Option<T>) -> T {
        let found = self.kept.iter().enumerate().find_map(|(at, event)| {
            let picked = pick(event)?;
            Some((at, picked))
        });
        if let Some((at, picked)) = found {
            self.kept.remove(at);
            return picked;
        }
        let waiting = async {
            loop {
                let event = self.events.recv().await.expect("the links live");
                match pick(&event) {
                    Some(picked) => return picked,
                    None => self.kept.push_back(event),
                }
            }
        };
        match tokio::time::timeout(DEADLINE, waiting).await {
            Ok(picked) => picked,
            Err(_) => panic!("node {} waits for {what}; it has {:?}", self.id, self.kept),
        }
    }

    async fn connected(&mut self, peer: u64) -> u64 {
        let pick = |event: &Event| match event {
            Event::Connected(node, incarnation) if node.0 == peer => Some(*incarnation),
            _ => None,
        };
        self.wait("a connection", pick).await
    }

    async fn lost(&mut self, peer: u64) {
        let pick = |event: &Event| matches!(event, Event::Lost(n) if n.0 == peer).then_some(());
        self.wait("a loss", pick).await;
    }

    /// The next message of a class.
    async fn message(&mut self, class: TrafficClass) -> (NodeId, Bytes) {
        let pick = |event: &Event| match event {
            Event::Message(from, of, bytes) if *of == class => Some((*from, bytes.clone())),
            _ => None,
        };
        self.wait("a message", pick).await
    }

    async fn refused(&mut self) -> Refusal {
        let pick = |event: &Event| match event {
            Event::Refused(refusal) => Some(refusal.clone()),
            _ => None,
        };
        self.wait("a refusal", pick).await
    }

    /// Waits until the link to `peer` has failed with a cause that contains `text`.
    async fn fault(&self, peer: u64, text: &str) {
        let seen = async {
            loop {
                let status = self.links.status();
                let of_peer = status.iter().find(|status| status.peer.0 == peer);
                let fault = of_peer.and_then(|status| status.fault.as_ref());
                if fault.is_some_and(|fault| fault.contains(text)) {
                    return;
                }
                // tidy: allow sleep: the status is a snapshot, there is no event to wait for
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let seen = tokio::time::timeout(DEADLINE, seen).await;
        assert!(
            seen.is_ok(),
            "wanted {text:?}, is {:?}",
            self.links.status()
        );
    }

    async fn stop(self) {
        self.port.stop().await;
        self.links.stop().await;
    }
}

/// Links every node to every other node.
async fn join(nodes: &mut [Node]) {
    let peers: Vec<_> = nodes.iter().map(Node::as_peer).collect();
    for node in nodes.iter() {
        node.links.set_peers(peers.clone());
    }
    for node in nodes.iter_mut() {
        let own = node.id;
        for (other, _) in peers.iter().filter(|(id, _)| *id != own) {
            node.connected(other.0).await;
        }
    }
}

/// Nodes 1 and 2, linked to each other.
async fn pair(cluster: &Cluster) -> [Node; 2] {
    let mut nodes = [Node::start(cluster, 1).await, Node::start(cluster, 2).await];
    join(&mut nodes).await;
    nodes
}
