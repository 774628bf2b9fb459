//! Merges the events of all nodes for a subscriber, and resubscribes when a node returns.
//!
//! Invariants:
//! - No events are requested while there is no subscriber.
//! - Each event arrives at most once, and the events of one node arrive in order.
//! - The sender's certificate determines which node an event is attributed to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use warren_cluster_core::ids::NodeId;

use crate::cluster::Cluster;
use crate::rpc::client::{EventStream, NodeRpc};
use crate::rpc::event_log::{Logged, Position, Reader};
use crate::util::task::spawn;

/// The number of events that are queued for a slow subscriber. Further ones wait on their nodes.
const WAITING_MAX: usize = 64;
/// The delay before subscribing again to a node that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// An item of a subscription, with the node that it comes from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeEvent {
    pub node: NodeId,
    pub logged: Logged,
}

impl Cluster {
    /// Subscribes to the future events of all nodes. When this returns, every reachable node has
    /// the subscription. It ends when this node stops or the receiver is dropped.
    pub async fn watch_events(&self) -> mpsc::Receiver<NodeEvent> {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        let watch = Watch {
            rpc: Arc::clone(&self.rpc),
            begun: Instant::now(),
            sender,
        };
        let own = self.rpc.event_log.read();
        // The channel closes when every task has dropped its sender after its first attempt.
        let (first, mut asked) = mpsc::channel::<()>(1);
        spawn(watch.run(own, first));
        let _ = asked.recv().await;
        receiver
    }
}

#[derive(Clone)]
struct Watch {
    rpc: Arc<NodeRpc>,
    begun: Instant,
    sender: mpsc::Sender<NodeEvent>,
}

impl Watch {
    /// Follows all members for as long as the subscriber exists.
    async fn run(self, own: Reader, first: mpsc::Sender<()>) {
        let me = self.rpc.me();
        let mut directory = self.rpc.registrar.directory.clone();
        // Dropping the set ends all tasks.
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().forward_own(me, own));
        let mut heard: BTreeMap<NodeId, AbortHandle> = BTreeMap::new();
        let mut first = Some(first);
        loop {
            let members: BTreeSet<NodeId> = {
                let directory = directory.borrow_and_update();
                let members = directory.members().map(|(id, _)| id);
                members.filter(|id| *id != me).collect()
            };
            heard.retain(|node, task| {
                let stays = members.contains(node);
                if !stays {
                    task.abort();
                }
                stays
            });
            for node in members {
                let start = || tasks.spawn(self.clone().follow(node, first.clone()));
                heard.entry(node).or_insert_with(start);
            }
            first = None;
            while tasks.try_join_next().is_some() {}
            tokio::select! {
                changed = directory.changed() => if changed.is_err() {
                    return;
                },
                () = self.sender.closed() => return,
                () = self.rpc.event_log.closed() => return,
            }
        }
    }

    async fn forward_own(self, me: NodeId, mut own: Reader) {
        while let Some(heard) = own.next().await {
            let event = NodeEvent {
                node: me,
                logged: heard,
            };
            if self.sender.send(event).await.is_err() {
                return;
            }
        }
    }

    /// Follows one node, and resumes at the last position after each failure.
    async fn follow(self, node: NodeId, mut first: Option<mpsc::Sender<()>>) {
        let mut at = Position::default();
        loop {
            let stream = self.rpc.events_of(node, at, self.begun).await;
            drop(first.take());
            match stream {
                Ok(stream) => {
                    self.forward(node, stream, &mut at).await;
                    self.rpc.forget(node);
                }
                Err(error) => {
                    tracing::debug!(%node, error, "cannot receive events from another node");
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Forwards the stream's items until it ends.
    async fn forward(&self, node: NodeId, mut stream: EventStream, at: &mut Position) {
        while let Some((next, heard)) = stream.next().await {
            *at = next;
            let Some(heard) = heard else { continue };
            if self
                .sender
                .send(NodeEvent {
                    node,
                    logged: heard,
                })
                .await
                .is_err()
            {
                return;
            }
        }
    }
}
