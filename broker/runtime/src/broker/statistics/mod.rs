//! Cluster-wide statistics: queue lengths, connections and message rates.
//!
//! Sessions keep their own counters, and each shard's leader knows its queues. The collector
//! combines both into a [`Snapshot`] of this node, periodically and on demand. A [`View`] holds the
//! snapshots of all nodes, which are fetched only while they are being read.
//!
//! Invariant: the message path never waits for statistics and is never queried for a single queue.

mod cache;
mod collector;
mod consumer_list;
mod consumer_progress;
mod delivery_buffer;
mod deltas;
mod discards;
mod fresh;
pub mod gauges;
pub mod history;
mod inbox;
mod led_queues;
mod ledger;
pub mod logins;
mod peers;
mod process;
pub mod protocols;
mod queue_changes;
pub mod queue_index;
pub(super) mod rejections;
pub mod report;
mod requeue_loops;
pub mod stream_clients;
pub(super) mod suspensions;
mod table;
mod view;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;
use warren_broker_core::client::ClientSession;
use warren_broker_core::discards::{Discard, Discards};
use warren_cluster::cluster::Cluster;
use warren_cluster::task::{spawn, spawn_blocking};
use warren_cluster_core::ids::Time;

use self::cache::Cache;
use self::collector::Collector;
pub use self::collector::Snapshot;
pub use self::consumer_progress::{Progress, Stall, StuckConsumer};
pub use self::discards::QueueDiscards;
use self::fresh::Collections;
use self::history::{PERIOD_MILLIS, Recorder, Reporter};
use self::inbox::Inbox;
pub use self::ledger::{SessionReport, SocketInfo};
use self::logins::LoginCounts;
use self::peers::Exchanged;
pub use self::peers::{Reset, Subject};
pub use self::process::descriptors;
use self::queue_index::QueueIndexes;
use self::report::{Connections, Queues, Summary};
pub use self::requeue_loops::RequeueLoop;
pub use self::view::{ConsumerView, NodeView, View, ViewScope};
use super::{Broker, events};
use crate::background;
use crate::lock::lock;

/// The time from the end of a period until the other nodes' snapshots of it are requested.
const FOLLOW_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct Statistics {
    /// Discarded messages that no session and no shard counts, by reason.
    pub(super) discards: [AtomicU64; Discard::ALL.len()],
    inbox: Arc<Inbox>,
    rejections: std::sync::Mutex<rejections::RejectionLog>,
    pub(super) suspensions: std::sync::Mutex<suspensions::Suspensions>,
    pub(super) logins: Arc<LoginCounts>,
    collector: Arc<Mutex<Collector>>,
    local: Cache<Snapshot>,
    summaries: Exchanged<Summary>,
    queues: Exchanged<Queues>,
    connections: Exchanged<Connections>,
    queue_indexes: QueueIndexes,
    recorder: Recorder,
    collections: Collections,
}

impl SessionReport {
    /// Takes the session's counters.
    pub fn of(session: &mut impl ClientSession) -> Self {
        Self {
            id: session.id(),
            info: session.info(),
            tally: session.take_counters(),
            socket: None,
            endpoint: None,
        }
    }
}

impl Broker {
    pub fn login_counts(&self) -> &LoginCounts {
        &self.statistics.logins
    }

    pub fn queue_indexes(&self) -> &QueueIndexes {
        &self.statistics.queue_indexes
    }

    /// Adds a session's report that the collector has requested.
    pub fn report(&self, report: SessionReport) {
        self.count_rejections(&report);
        lock(&self.statistics.suspensions).enter(report.id, &report.info);
        self.statistics.inbox.answer(report);
    }

    /// Adds a session's last report. `is_listed` says that it has reported its socket before.
    pub fn report_last(&self, mut report: SessionReport, is_listed: bool) {
        // A full inbox drops the report.
        self.count_discards(&std::mem::take(&mut report.tally.discards));
        self.count_rejections(&report);
        lock(&self.statistics.suspensions).enter(report.id, &report.info);
        self.statistics.inbox.last(report, is_listed);
    }

    /// Adds discards that no report of a session contains.
    pub(super) fn count_discards(&self, discards: &Discards) {
        for reason in Discard::ALL.into_iter().filter(|it| discards[*it] > 0) {
            let total = &self.statistics.discards[reason as usize];
            total.fetch_add(discards[reason], Ordering::Relaxed);
        }
    }

    /// A recent snapshot of this node.
    pub async fn snapshot(self: &Arc<Self>) -> Arc<Snapshot> {
        let survey = || {
            let broker = Arc::clone(self);
            async move { broker.survey(false).await }
        };
        self.statistics.local.get(survey).await.unwrap_or_default()
    }

    /// The latest snapshot of this node, which can be a period old. This starts no collection.
    pub(crate) fn last_snapshot(&self) -> Arc<Snapshot> {
        self.statistics.local.last().unwrap_or_default()
    }

    /// Collects a new snapshot. `None` if the node is stopping.
    async fn survey(self: &Arc<Self>, ends_period: bool) -> Option<Arc<Snapshot>> {
        let mut collector = Arc::clone(&self.statistics.collector).lock_owned().await;
        let (broker, began) = (Arc::clone(self), Instant::now());
        let asking = spawn_blocking(move || (collector.ask(&broker), collector, broker));
        let (raw_statistics, mut collector, broker) = asking.await.ok()?;
        let summing = background::spawn(move || {
            let snapshot = Arc::new(collector.sum_up(&broker, raw_statistics, ends_period));
            if ends_period {
                let cache = &broker.statistics.local;
                cache.put(Arc::clone(&snapshot), began);
            }
            snapshot
        });
        summing.await.ok()
    }

    /// `None` when the node stops.
    async fn with_collector<R: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Collector, &Self) -> R + Send + 'static,
    ) -> Option<R> {
        let mut collector = Arc::clone(&self.statistics.collector).lock_owned().await;
        let broker = Arc::clone(self);
        let working = spawn_blocking(move || work(&mut collector, &broker));
        working.await.ok()
    }
}

/// Fetches the parts that were requested recently, and updates the indexes of queues.
async fn follow(broker: Weak<Broker>) -> Option<()> {
    tokio::time::sleep(FOLLOW_DELAY).await;
    let broker = broker.upgrade()?;
    let cluster = broker.cluster()?;
    let following = background::spawn(move || {
        broker.statistics.summaries.follow(&cluster);
        broker.statistics.queues.follow(&cluster);
        broker.statistics.connections.follow(&cluster);
        let topology = Arc::clone(&broker.topology());
        broker.queue_indexes().catch_up(&topology);
    });
    following.await.ok()
}

/// Answers other nodes and ends the periods, for as long as the node runs.
pub fn start(broker: &Arc<Broker>, cluster: &Arc<Cluster>) {
    rejections::register_metrics();
    peers::answer(broker, cluster);
    history::start(broker, cluster);
    let inbox = Arc::clone(&broker.statistics.inbox);
    spawn(keep(Arc::downgrade(broker), inbox));
}

async fn keep(broker: Weak<Broker>, inbox: Arc<Inbox>) -> Option<()> {
    let mut end = Instant::now();
    let mut reporter = Reporter::default();
    loop {
        let is_over = tokio::time::timeout_at(end, inbox.filled.notified()).await;
        let broker = broker.upgrade()?;
        if is_over.is_ok() && Instant::now() < end {
            broker.with_collector(Collector::drain).await;
            continue;
        }
        if let Some(snapshot) = broker.survey(true).await {
            reporter = broker.report_period(reporter, snapshot).await;
        }
        spawn(follow(Arc::downgrade(&broker)));
        let now = Time(events::now_millis());
        let left = now.millis_to_multiple(PERIOD_MILLIS, PERIOD_MILLIS / 2);
        end = Instant::now() + Duration::from_millis(left);
    }
}
