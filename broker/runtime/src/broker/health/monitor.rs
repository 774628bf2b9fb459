//! Collects the facts from all nodes, on request and periodically, and answers such requests.
//!
//! The periodic assessment gives findings their start times, and is what the metrics show, so that
//! a scrape never waits for another node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use warren_api::admin_v1::ListLinksResponse;
use warren_cluster::Overview;
use warren_cluster::cluster::Cluster;
use warren_cluster::task::{BoxFuture, spawn};
use warren_cluster_core::ids::NodeId;

use super::assess::{Facts, GRACE_MS, Memory, assess};
use super::certificates;
use super::finding::{Assurance, Health};
use super::limits::{Usage, nearly_full_vhosts};
use super::queue_problems::QueueProblems;
use super::report::{NodeReport, Resources, Symptoms};
use super::symptoms::{Sample, Watcher};
use crate::background;
use crate::broker::Broker;
use crate::broker::events::now_millis;
use crate::lock::lock;

/// The response is a [`NodeReport`]. A request that is not empty means [`Freshness::Current`].
const REPORT: &str = "health.report";
/// The response is a `ListLinksResponse` with the node's own shovels and federation links.
pub const LINK_STATUS: &str = "links.status";

/// The time between two periodic assessments, and the shorter one while something is changing.
const PERIOD: Duration = Duration::from_secs(10);
const SHORT_PERIOD: Duration = Duration::from_secs(1);
const RESPONSE_LIMIT: Duration = Duration::from_secs(2);
/// A check repeats its assessment after this time at first, and at most until its wait ends.
const FIRST_RETRY: Duration = Duration::from_millis(50);
const DECISION_WAIT: Duration = Duration::from_millis(GRACE_MS + 2000);
/// After this time, a node reports its earlier symptoms instead of waiting for new ones.
const SYMPTOMS_WAIT: Duration = Duration::from_secs(1);
/// After looking for symptoms, a node pauses for this multiple of the time that it took.
const PAUSE_TIMES: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// How recent the statistics of queues must be. Nodes, shards and alarms are always current.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// The nodes use the snapshots that they have, which can be several seconds old.
    Recent,
    Current,
}

pub struct Assessment {
    /// The state of nodes and shards from which `health` was computed.
    pub overview: Overview,
    pub health: Arc<Health>,
}

#[derive(Default)]
pub(in crate::broker) struct Monitor {
    memory: Mutex<Memory>,
    last: Mutex<Option<Arc<Health>>>,
    /// Notified while a suspicion is within its grace period.
    unsure: Arc<Notify>,
    /// The watcher, and the end of its pause.
    watcher: Arc<tokio::sync::Mutex<(Watcher, Option<Instant>)>>,
    /// The symptoms, and when their statistics were collected.
    symptoms: Mutex<(Symptoms, Option<std::time::Instant>)>,
}

/// Answers other nodes and assesses the cluster, for as long as the node runs.
pub fn start(broker: &Arc<Broker>, cluster: &Cluster) {
    let weak = Arc::downgrade(broker);
    cluster.answer(REPORT, move |request: Bytes| {
        let broker = weak.upgrade();
        async move {
            let broker = broker.ok_or("the node is stopping")?;
            let cluster = broker.cluster().ok_or("the node is starting")?;
            let freshness = match request.is_empty() {
                true => Freshness::Recent,
                false => Freshness::Current,
            };
            let json = serde_json::to_vec(&broker.own_report(&cluster, freshness).await);
            json.map(Bytes::from).map_err(|error| error.to_string())
        }
    });
    spawn(keep(Arc::downgrade(broker)));
    spawn(note_shutdowns(Arc::downgrade(broker)));
}

/// A node can stop and connect again between two assessments.
async fn note_shutdowns(weak: Weak<Broker>) -> Option<()> {
    let mut reachable = weak.upgrade()?.cluster()?.reachable();
    loop {
        reachable.changed().await.ok()?;
        let broker = weak.upgrade()?;
        let nodes = broker.cluster()?.shut_down_nodes();
        // An assessment holds the lock on a background thread.
        let noting = background::spawn(move || {
            let mut memory = lock(&broker.health.memory);
            memory.shutdowns.note(nodes, now_millis());
        });
        noting.await.ok()?;
    }
}

async fn keep(weak: Weak<Broker>) -> Option<()> {
    let (mut reachable, unsure) = {
        let broker = weak.upgrade()?;
        let unsure = Arc::clone(&broker.health.unsure);
        (broker.cluster()?.reachable(), unsure)
    };
    loop {
        sleep(SHORT_PERIOD).await;
        // It fails only if the node is stopping.
        let _ = weak.upgrade()?.health(Freshness::Recent).await;
        tokio::select! {
            () = sleep(PERIOD - SHORT_PERIOD) => {}
            () = unsure.notified() => {}
            changed = reachable.changed() => changed.ok()?,
        }
    }
}

fn stopping() -> Status {
    Status::unavailable("the node is shutting down")
}

impl Broker {
    /// Queries all nodes and computes the findings. This works without a leader.
    ///
    /// # Errors
    /// If the node is starting or stopping.
    pub fn health(
        self: &Arc<Self>,
        freshness: Freshness,
    ) -> BoxFuture<'_, Result<Assessment, Status>> {
        Box::pin(async move {
            let cluster = self.cluster();
            let cluster = cluster.ok_or_else(|| Status::unavailable("the node is starting"))?;
            let (overview, responses) =
                tokio::join!(cluster.overview(), query(&cluster, freshness));
            let nodes = background::spawn(move || parse(responses))
                .await
                .map_err(|_| stopping())?;
            let broker = Arc::clone(self);
            let assessing = background::spawn(move || {
                let health = broker.assess(&cluster, &overview, &nodes);
                Assessment { overview, health }
            });
            assessing.await.map_err(|_| stopping())
        })
    }

    /// Like [`Self::health`], but waits until each current election has ended or has become a
    /// fault. A check would otherwise pass in the first seconds of an outage.
    ///
    /// # Errors
    /// If the node is starting or stopping.
    pub async fn decided_health(
        self: &Arc<Self>,
        freshness: Freshness,
        wanted: Assurance,
    ) -> Result<Arc<Health>, Status> {
        let mut health = self.health(freshness).await?.health;
        let (until, mut pause) = (Instant::now() + DECISION_WAIT, FIRST_RETRY);
        // Later elections are not awaited, because a rebalancing has one after another.
        let mut awaited = health.undecided(wanted);
        while !awaited.is_empty() && Instant::now() < until {
            sleep(pause).await;
            pause = (pause * 2).min(SHORT_PERIOD);
            health = self.health(freshness).await?.health;
            awaited = &awaited & &health.undecided(wanted);
        }
        Ok(health)
    }

    /// The latest assessment, which can be ten seconds old. `None` while the node starts.
    pub fn last_health(&self) -> Option<Arc<Health>> {
        lock(&self.health.last).clone()
    }

    pub fn queue_problems(&self) -> QueueProblems {
        let health = self.last_health().unwrap_or_default();
        QueueProblems::new(health, &self.topology(), now_millis())
    }

    fn assess(
        &self,
        cluster: &Cluster,
        overview: &Overview,
        nodes: &BTreeMap<NodeId, NodeReport>,
    ) -> Arc<Health> {
        let (topology, backup) = (Arc::clone(&self.topology()), &self.config().backup);
        let mut memory = lock(&self.health.memory);
        let facts = Facts {
            now_ms: now_millis(),
            directory: &overview.directory,
            replicas: &overview.nodes,
            nodes,
            placement: cluster.placement_options(),
            topology: &topology,
            has_daily_backups: backup.time.is_some(),
            has_message_backups: backup.messages,
        };
        let (health, next) = assess(facts, &memory);
        if next.is_unsure(facts.now_ms) {
            self.health.unsure.notify_one();
        }
        let health = Arc::new(health);
        *memory = next;
        *lock(&self.health.last) = Some(Arc::clone(&health));
        health
    }

    async fn own_report(
        self: &Arc<Self>,
        cluster: &Arc<Cluster>,
        freshness: Freshness,
    ) -> NodeReport {
        let looking = Arc::clone(self).look_for_symptoms(Arc::clone(cluster), freshness);
        // After the timeout, the task continues for the next request.
        let _ = timeout(SYMPTOMS_WAIT, spawn(looking)).await;
        let (alarms, limits, readings) = (self.alarms(), self.limits(), self.resources.readings());
        let channel_limit = self
            .session_options
            .get()
            .and_then(|it| it.channel_limit.as_ref());
        let (symptoms, collected) = lock(&self.health.symptoms).clone();
        let now = self.lane().now().mono;
        let used = self.lane().inspect(|lane| lane.used_numbers());
        let wait = self.lane().inspect(|lane| lane.longest_wait(now));
        NodeReport {
            is_complete: true,
            resources: Resources {
                memory_used: readings.resident,
                memory_limit: limits.memory,
                memory_alarm: alarms.memory,
                connections: self.sessions.count() as u64,
                disk_free: readings.disk_free,
                disk_free_limit: limits.disk_free.max(readings.log.limit),
                disk_alarm: alarms.disk,
                disk_is_bypassed: alarms.disk_is_bypassed,
            },
            serves_clients: self.serves(),
            is_behind: self.lane().is_behind(),
            behind_ms: self.lane().behind_millis(),
            clock_skew_ms: self.lane().clock_skew_millis(),
            used_segment_numbers_percent: used.segments_percent,
            used_local_versions_percent: used.local_versions_percent,
            disk_wait_ms: self.lane().disk_wait_millis(),
            stalled_publish: wait.and_then(super::waits::StalledPublish::of),
            hears: cluster.running().iter().map(|it| it.0).collect(),
            shut_down: cluster.shut_down_nodes().iter().map(|it| it.0).collect(),
            uptime_ms: self.gauges.uptime().as_millis() as u64,
            auth_problems: self
                .backends()
                .map(warren_backends::Backends::problems)
                .unwrap_or_default(),
            backups: lock(&self.backups.status).clone(),
            certificates: certificates::of_ports(&self.ports()),
            connections: Usage::of((self.sessions().count(), self.clients_max())),
            channels: channel_limit
                .map(|it| Usage::of(it.usage()))
                .unwrap_or_default(),
            stored_bytes: nearly_full_vhosts(&self.topology(), |it| self.quotas.stored_bytes(it)),
            rejections: self.recent_rejections(),
            suspensions: lock(&self.statistics.suspensions).by_vhost(),
            symptoms,
            symptoms_age_ms: collected.map_or(u64::MAX, |it| it.elapsed().as_millis() as u64),
        }
    }

    /// Does nothing while another task looks, and during the pause after that.
    async fn look_for_symptoms(self: Arc<Self>, cluster: Arc<Cluster>, freshness: Freshness) {
        let Ok(mut watcher) = Arc::clone(&self.health.watcher).try_lock_owned() else {
            return;
        };
        if watcher.1.is_some_and(|until| Instant::now() < until) {
            return;
        }
        let snapshot = match freshness {
            Freshness::Recent => self.last_snapshot(),
            Freshness::Current => self.snapshot().await,
        };
        // The query fails until the links have started.
        let links = cluster.query_node(cluster.node(), LINK_STATUS, Bytes::new());
        let links = links.await.unwrap_or_default();
        let looking = background::spawn(move || {
            let (began, topology) = (Instant::now(), Arc::clone(&self.topology()));
            let links = ListLinksResponse::decode(links).unwrap_or_default().links;
            let symptoms = watcher.0.observe(Sample {
                now_ms: now_millis(),
                topology: &topology,
                queues: &snapshot.queues,
                exchanges: &snapshot.summary.exchanges,
                discards: &snapshot.totals.discards,
                links: &links,
                disk_free: snapshot.summary.process.disk_free,
            });
            *lock(&self.health.symptoms) = (symptoms, snapshot.collected);
            watcher.1 = Some(Instant::now() + (began.elapsed() * PAUSE_TIMES).min(PAUSE_MAX));
        });
        // It fails only if the node is stopping.
        let _ = looking.await;
    }
}

/// The responses of the running nodes, including this one.
async fn query(cluster: &Cluster, freshness: Freshness) -> Vec<(NodeId, Bytes)> {
    let request = match freshness {
        Freshness::Recent => "",
        Freshness::Current => "current",
    };
    let queries = cluster.running().into_iter().map(|node| async move {
        let response = cluster.query_node(node, REPORT, Bytes::from(request));
        Some((node, timeout(RESPONSE_LIMIT, response).await.ok()?.ok()?))
    });
    join_all(queries).await.into_iter().flatten().collect()
}

fn parse(responses: Vec<(NodeId, Bytes)>) -> BTreeMap<NodeId, NodeReport> {
    let responses = responses.into_iter();
    let reports =
        responses.filter_map(|(id, json)| Some((id, serde_json::from_slice(&json).ok()?)));
    reports.collect()
}
