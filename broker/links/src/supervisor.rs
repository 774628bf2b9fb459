//! Starts and stops the links that this node owns.
//!
//! Every second, each node computes the owner of every link from the nodes that accept links. There
//! is no stored assignment. Delivery does not depend on the choice, because two owners would merely
//! be two consumers of the same queue.
//!
//! Invariants:
//! - A node starts a link only when no node that responds is still running it.
//! - A node without current definitions stops its links, because the others take them over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use warren_api::admin_v1::{Link, ListLinksResponse};
use warren_cluster::cluster::Cluster;
use warren_cluster::{until_next_look, vital};
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::NodeState;
use warren_runtime::background;
use warren_runtime::broker::Broker;
use warren_runtime::lock::lock;

use crate::engine::plan::{self, Plan, Spec};
use crate::link::{self, Stop};
use crate::peers::{self, PRESENCE, Presence, RESTART, STATUS};
use crate::status::{self, Status};

/// Links keep running for this long without current definitions, which covers an election.
const STALE_LIMIT: Duration = Duration::from_millis(2500);
/// The time that a shutdown waits for the links.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(3);

struct Running {
    spec: Arc<Spec>,
    status: Arc<Status>,
    /// `None` while the link stops.
    stop: Option<oneshot::Sender<Stop>>,
    task: JoinHandle<()>,
}

impl Running {
    fn stop(&mut self, why: Stop) {
        if let Some(stop) = self.stop.take() {
            // The task may have ended already.
            let _ = stop.send(why);
        }
    }
}

/// The links of this node.
#[derive(Default)]
pub struct Supervisor {
    links: Mutex<BTreeMap<u64, Running>>,
    accepts_links: AtomicBool,
    is_shutting_down: AtomicBool,
    /// Starts the next check at once.
    wake: Notify,
}

/// The state that the supervisor's task keeps between its checks.
#[derive(Default)]
struct Assignment {
    plan: Plan,
    /// The serial of the topology that `plan` was derived from.
    serial: u64,
    /// The nodes whose last response said that they accept no links.
    refusing: BTreeSet<NodeId>,
}

impl Supervisor {
    /// Starts the supervisor. Links start once the node serves clients.
    pub fn start(broker: &Arc<Broker>, cluster: &Arc<Cluster>) -> Arc<Self> {
        status::register_metrics();
        let supervisor = Arc::new(Self::default());
        for topic in [PRESENCE, STATUS, RESTART] {
            let supervisor = Arc::clone(&supervisor);
            cluster.answer(topic, move |request| {
                std::future::ready(Ok(supervisor.respond(topic, &request)))
            });
        }
        let task = Arc::clone(&supervisor).run(Arc::clone(broker), Arc::clone(cluster));
        tokio::spawn(vital("the link supervisor", task));
        supervisor
    }

    /// Stops all links, and waits briefly for their last confirms.
    pub async fn shut_down(&self) {
        self.is_shutting_down.store(true, Ordering::Release);
        lock(&self.links)
            .values_mut()
            .for_each(|it| it.stop(Stop::Pause));
        let deadline = Instant::now() + SHUTDOWN_LIMIT;
        let is_stopped = || lock(&self.links).values().all(|it| it.task.is_finished());
        while !is_stopped() && Instant::now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
    }

    fn accepts_links(&self) -> bool {
        self.accepts_links.load(Ordering::Acquire) && !self.is_shutting_down.load(Ordering::Acquire)
    }

    fn statuses(&self) -> Vec<Link> {
        let links = lock(&self.links);
        let active = links.values().filter(|it| it.stop.is_some());
        active.map(|it| it.status.get()).collect()
    }

    fn respond(&self, topic: &str, request: &[u8]) -> Bytes {
        let response = match topic {
            STATUS => ListLinksResponse {
                links: self.statuses(),
            }
            .encode_to_vec(),
            PRESENCE => {
                if !request.is_empty() {
                    self.wake.notify_one();
                }
                let mut links = lock(&self.links);
                links.retain(|_, it| !it.task.is_finished());
                let (accepts_links, links) =
                    (self.accepts_links(), links.keys().copied().collect());
                Presence {
                    accepts_links,
                    links,
                }
                .encode_to_vec()
            }
            _ => {
                let id = u64::from_str_radix(&String::from_utf8_lossy(request), 16).ok();
                let mut links = lock(&self.links);
                let found = id
                    .and_then(|id| links.get_mut(&id))
                    .map(|it| it.stop(Stop::Pause));
                Vec::from_iter(found.map(|()| 1))
            }
        };
        response.into()
    }

    async fn run(self: Arc<Self>, broker: Arc<Broker>, cluster: Arc<Cluster>) {
        let (mut assignment, mut fresh_at) = (Assignment::default(), None);
        loop {
            let _ = timeout(until_next_look(), self.wake.notified()).await;
            if !broker.lane().is_behind() {
                fresh_at = Some(Instant::now());
            }
            let is_fresh = fresh_at.is_some_and(|at| at.elapsed() < STALE_LIMIT);
            self.accepts_links
                .store(is_fresh && broker.serves(), Ordering::Release);
            assignment.update_plan(&broker).await;
            if assignment.plan.is_empty() && lock(&self.links).is_empty() {
                continue;
            }
            let (candidates, taken) = assignment.survey(&broker, &cluster).await;
            let is_own = |id| plan::owner(id, &candidates) == Some(cluster.node());
            self.reconcile(&broker, &assignment.plan, is_own, &taken);
            status::update_gauges(&self.statuses());
        }
    }

    /// `taken` are the links that some node is running.
    fn reconcile(
        &self,
        broker: &Arc<Broker>,
        plan: &Plan,
        is_own: impl Fn(u64) -> bool,
        taken: &BTreeSet<u64>,
    ) {
        let mut links = lock(&self.links);
        links.retain(|_, it| !it.task.is_finished());
        let is_wanted = |id| self.accepts_links() && is_own(id);
        for (id, link) in links.iter_mut() {
            let next = plan.get(id);
            let next_job = next.and_then(|it| it.job.as_ref().ok());
            if link
                .spec
                .job
                .as_ref()
                .is_ok_and(|it| it.abandons_queue(next_job))
            {
                link.stop(Stop::DeleteQueue);
            } else if next != Some(&link.spec) || !is_wanted(*id) {
                link.stop(Stop::Pause);
            }
        }
        for (id, spec) in plan {
            if links.contains_key(id) || taken.contains(id) || !is_wanted(*id) {
                continue;
            }
            let status = Arc::new(Status::new(Arc::clone(spec), &broker.config().node_name));
            let (spec, (stop, stopped)) = (Arc::clone(spec), oneshot::channel());
            let task = link::run(
                Arc::clone(broker),
                Arc::clone(&spec),
                Arc::clone(&status),
                stopped,
            );
            let (stop, task) = (Some(stop), tokio::spawn(task));
            links.insert(
                *id,
                Running {
                    spec,
                    status,
                    stop,
                    task,
                },
            );
        }
    }
}

impl Assignment {
    async fn update_plan(&mut self, broker: &Broker) {
        let topology = Arc::clone(&broker.topology());
        if std::mem::replace(&mut self.serial, topology.serial()) == topology.serial() {
            return;
        }
        self.plan = match plan::has_links(&topology) {
            true => {
                let planning = background::spawn(move || plan::plan(&topology));
                planning.await.expect("planning does not panic")
            }
            false => Plan::new(),
        };
    }

    /// Returns the nodes that can own links, and the links that are running somewhere.
    async fn survey(&mut self, broker: &Broker, cluster: &Cluster) -> (Vec<NodeId>, BTreeSet<u64>) {
        let mut taken = BTreeSet::new();
        for (node, response) in peers::ask_all(cluster, PRESENCE, &[]).await {
            let presence = Presence::decode(response).unwrap_or_default();
            taken.extend(presence.links);
            match presence.accepts_links {
                true => self.refusing.remove(&node),
                false => self.refusing.insert(node),
            };
        }
        let mut candidates = Vec::new();
        for (node, row) in cluster.directory().members() {
            // A node that is reachable only through a relay does not respond, but is not gone.
            if node != cluster.node() && broker.lane().is_gone(node) {
                self.refusing.remove(&node);
            } else if row.state == NodeState::Active && !self.refusing.contains(&node) {
                candidates.push(node);
            }
        }
        (candidates, taken)
    }
}
