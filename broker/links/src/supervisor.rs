//! Starts and stops the links that this node owns.
//!
//! Every second, each node computes the owner of every link from the nodes that accept links. There
//! is no stored assignment. Delivery does not depend on the choice, because two owners would merely
//! be two consumers of the same queue.
//!
//! Invariants:
//! - A node starts a link only when no node that responds is still running it.
//! - A node without current definitions stops its links, because the others take them over.
//! - Only a link with one of the node's slots has a task.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};
use warren_api::admin_v1::{Link, ListLinksResponse};
use warren_cluster::cluster::Cluster;
use warren_cluster::task::{JoinHandle, spawn};
use warren_cluster::{until_next_poll, vital};
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::NodeState;
use warren_link_engine::assign::{self, LINKS_PER_NODE_MAX};
use warren_link_engine::memory::{Account, Destinations, Memory};
use warren_link_engine::plan::{self, Plan, Spec};
use warren_runtime::background;
use warren_runtime::broker::Broker;
use warren_runtime::broker::events::now_millis;
use warren_runtime::lock::lock;

use crate::orphans::Orphans;
use crate::peers::{self, PRESENCE, Presence, RESTART, STATUS};
use crate::status::{self, Gauges, Status};
use crate::task::{self, Launch};
use crate::writer::Writer;

/// Links keep running for this long without current definitions, which covers an election.
const STALE_LIMIT: Duration = Duration::from_millis(2500);
/// The time that a shutdown waits for the links.
const SHUTDOWN_LIMIT: Duration = Duration::from_secs(5);

struct Running {
    spec: Arc<Spec>,
    status: Arc<Status>,
    /// `None` while the link stops.
    stop: Option<oneshot::Sender<()>>,
    task: JoinHandle<()>,
}

impl Running {
    fn stop(&mut self) {
        if let Some(stop) = self.stop.take() {
            // The task may have ended already.
            let _ = stop.send(());
        }
    }
}

/// The links that this node owns.
#[derive(Default)]
struct Links {
    running: BTreeMap<u64, Running>,
    /// The links that are invalid or have no slot, each with the time since which it is so.
    refused: BTreeMap<u64, (Arc<Spec>, u64)>,
}

pub struct Supervisor {
    node_name: String,
    links: Mutex<Links>,
    memory: Arc<Memory>,
    destinations: Arc<Mutex<Destinations>>,
    accepts_links: AtomicBool,
    is_shutting_down: AtomicBool,
    /// Starts the next check at once.
    wake: Notify,
}

/// The state that the supervisor's task keeps between its checks.
#[derive(Default)]
struct Assignment {
    plan: Arc<Plan>,
    /// Of the topology that `plan` was derived from.
    fingerprint: Option<(usize, u64)>,
    /// The nodes whose last response said that they accept no links.
    refusing: BTreeSet<NodeId>,
    /// The candidates that `own` was computed for. `None` after a change of the plan.
    candidates: Option<Vec<NodeId>>,
    own: BTreeSet<u64>,
}

impl Supervisor {
    /// Starts the supervisor. Links start once the node serves clients.
    pub fn start(broker: &Arc<Broker>, cluster: &Arc<Cluster>) -> Arc<Self> {
        status::register_metrics();
        let supervisor = Arc::new(Self {
            node_name: broker.config().node_name.clone(),
            links: Mutex::default(),
            memory: Arc::default(),
            destinations: Arc::default(),
            accepts_links: AtomicBool::new(false),
            is_shutting_down: AtomicBool::new(false),
            wake: Notify::new(),
        });
        for topic in [PRESENCE, STATUS, RESTART] {
            let supervisor = Arc::clone(&supervisor);
            cluster.answer(topic, move |request| {
                std::future::ready(Ok(supervisor.respond(topic, &request)))
            });
        }
        let task = Arc::clone(&supervisor).run(Arc::clone(broker), Arc::clone(cluster));
        spawn(vital("the link supervisor", task));
        supervisor
    }

    /// Stops all links, and waits briefly for their last confirms and for their states.
    pub async fn shut_down(&self) {
        self.is_shutting_down.store(true, Ordering::Release);
        lock(&self.links)
            .running
            .values_mut()
            .for_each(Running::stop);
        let deadline = Instant::now() + SHUTDOWN_LIMIT;
        let is_stopped = || {
            lock(&self.links)
                .running
                .values()
                .all(|it| it.task.is_finished())
        };
        while !is_stopped() && Instant::now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
    }

    fn accepts_links(&self) -> bool {
        self.accepts_links.load(Ordering::Acquire) && !self.is_shutting_down.load(Ordering::Acquire)
    }

    fn statuses(&self) -> Vec<Link> {
        let links = lock(&self.links);
        let active = links.running.values().filter(|it| it.stop.is_some());
        let refused = links.refused.values();
        let refused = refused.map(|(spec, since)| status::refused(spec, &self.node_name, *since));
        active.map(|it| it.status.get()).chain(refused).collect()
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
                links.running.retain(|_, it| !it.task.is_finished());
                // Other nodes do not know the static shovels, and would take them for deleted.
                let shared = links.running.iter().filter(|it| !it.1.spec.is_static());
                Presence {
                    accepts_links: self.accepts_links(),
                    links: shared.map(|it| *it.0).collect(),
                }
                .encode_to_vec()
            }
            _ => {
                let id = u64::from_str_radix(&String::from_utf8_lossy(request), 16).ok();
                let mut links = lock(&self.links);
                let is_refused = id.is_some_and(|id| links.refused.contains_key(&id));
                let found = id.and_then(|id| links.running.get_mut(&id));
                let is_found = found.map(Running::stop).is_some() || is_refused;
                Vec::from_iter(is_found.then_some(1))
            }
        };
        response.into()
    }

    async fn run(self: Arc<Self>, broker: Arc<Broker>, cluster: Arc<Cluster>) {
        let (mut assignment, mut fresh_at) = (Assignment::default(), None);
        let (writer, mut orphans) = (Writer::start(&broker), Orphans::default());
        loop {
            let _ = timeout(until_next_poll(), self.wake.notified()).await;
            if !broker.lane().is_behind() {
                fresh_at = Some(Instant::now());
            }
            let is_fresh = fresh_at.is_some_and(|at| at.elapsed() < STALE_LIMIT);
            self.accepts_links
                .store(is_fresh && broker.serves(), Ordering::Release);
            assignment.update_plan(&broker).await;
            orphans.sweep(&broker, &cluster, &assignment.plan, &writer);
            if assignment.plan.links.is_empty() && lock(&self.links).running.is_empty() {
                lock(&self.links).refused.clear();
            } else {
                let elsewhere = assignment.survey(&broker, &cluster).await;
                self.memory.set_watermark(broker.limits().memory);
                self.reconcile((&broker, &writer), &assignment, &elsewhere);
            }
            lock(&self.destinations).remove_unused();
            self.update_gauges();
        }
    }

    /// `elsewhere` are the links that other nodes are running.
    fn reconcile(
        &self,
        (broker, writer): (&Arc<Broker>, &Writer),
        assignment: &Assignment,
        elsewhere: &BTreeSet<u64>,
    ) {
        let Links { running, refused } = &mut *lock(&self.links);
        running.retain(|_, it| !it.task.is_finished());
        let is_active = |id: &u64| running.get(id).is_some_and(|it| it.stop.is_some());
        let stays = |id: &u64| is_active(id) && running[id].status.prefers_to_stay();
        let wanted = assignment.plan.links.iter().filter(|&(id, _)| {
            let is_own = assignment.own.contains(id);
            let is_free = !elsewhere.contains(id);
            self.accepts_links()
                && ((is_own && (is_free || is_active(id))) || (is_free && stays(id)))
        });
        let wanted = Vec::from_iter(wanted.map(|it| it.1));
        let valid = wanted.iter().filter(|it| it.job.is_ok());
        let valid = valid.map(|it| (&*it.vhost, it.id, is_active(&it.id)));
        let chosen = assign::share_slots(valid, LINKS_PER_NODE_MAX);
        for (id, link) in running.iter_mut() {
            if !chosen.contains(id) || assignment.plan.links.get(id) != Some(&link.spec) {
                link.stop();
            }
        }
        let before = std::mem::take(refused);
        let mut is_logged = false;
        for spec in wanted {
            let (Ok(job), true) = (&spec.job, chosen.contains(&spec.id)) else {
                let since = before
                    .get(&spec.id)
                    .filter(|it| it.0 == *spec)
                    .map(|it| it.1);
                // A policy can add thousands of such links at once.
                if since.is_none() && !std::mem::replace(&mut is_logged, true) {
                    status::log_refusal(spec);
                }
                refused.insert(
                    spec.id,
                    (Arc::clone(spec), since.unwrap_or_else(now_millis)),
                );
                continue;
            };
            if running.contains_key(&spec.id) || running.len() >= LINKS_PER_NODE_MAX {
                continue;
            }
            let status = Arc::new(Status::new(Arc::clone(spec), &self.node_name));
            let launch = Launch {
                broker: Arc::clone(broker),
                writer: writer.clone(),
                account: Account::new(&self.memory),
                destinations: Arc::clone(&self.destinations),
                spec: Arc::clone(spec),
                status: Arc::clone(&status),
            };
            let (spec, (stop, stopped)) = (Arc::clone(spec), oneshot::channel());
            let task = spawn(task::run(launch, job.clone(), stopped));
            let link = Running {
                spec,
                status,
                stop: Some(stop),
                task,
            };
            running.insert(link.spec.id, link);
        }
    }

    fn update_gauges(&self) {
        let (links, mut gauges) = (lock(&self.links), Gauges::default());
        let active = links.running.values().filter(|it| it.stop.is_some());
        active.for_each(|it| it.status.add_to(&mut gauges));
        links
            .refused
            .values()
            .for_each(|it| gauges.add_refused(&it.0));
        gauges.publish();
    }
}

impl Assignment {
    async fn update_plan(&mut self, broker: &Broker) {
        let fingerprint = Some(plan::fingerprint(&broker.topology()));
        if std::mem::replace(&mut self.fingerprint, fingerprint) != fingerprint {
            (self.plan, self.candidates) = (Arc::new(peers::plan(broker).await), None);
        }
    }

    /// Finds this node's links. Returns the links that other nodes are running.
    async fn survey(&mut self, broker: &Broker, cluster: &Cluster) -> BTreeSet<u64> {
        let (mut elsewhere, here) = (BTreeSet::new(), cluster.node());
        for (node, response) in peers::query_all_nodes(cluster, PRESENCE, &[]).await {
            let presence = Presence::decode(response).unwrap_or_default();
            elsewhere.extend(presence.links.into_iter().filter(|_| node != here));
            match presence.accepts_links {
                true => self.refusing.remove(&node),
                false => self.refusing.insert(node),
            };
        }
        let mut candidates = Vec::new();
        for (node, row) in cluster.directory().members() {
            // A node that is reachable only through a relay does not respond, but is not gone.
            if node != here && broker.lane().is_unreachable(node) {
                self.refusing.remove(&node);
            } else if row.state == NodeState::Active && !self.refusing.contains(&node) {
                candidates.push(node);
            }
        }
        if self.candidates.replace(candidates.clone()).as_ref() != Some(&candidates) {
            let plan = Arc::clone(&self.plan);
            let choosing = background::spawn(move || {
                let is_own = |it: &&Arc<Spec>| {
                    it.is_static() || assign::owner(it.id, &candidates) == Some(here)
                };
                plan.links.values().filter(is_own).map(|it| it.id).collect()
            });
            self.own = choosing.await.expect("choosing owners does not panic");
        }
        elsewhere
    }
}
