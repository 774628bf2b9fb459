//! The task that measures this node's queues and shares the quotas with the other nodes.
//!
//! Invariants:
//! - a node without meters sends no query and reads no queue;
//! - at most one query per node is in flight, and a period never waits for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use warren_broker_core::definitions::{Quota, RowStore};
use warren_broker_core::ids::QueueId;
use warren_broker_core::quotas::{
    ByVhost, MeterDirectory as _, Meters, PERIOD_MILLIS, Report, Sharing, StoredBytes, Tenant,
};
use warren_broker_core::shard::stored::Cursor;
use warren_broker_core::topology::Topology;
use warren_cluster::cluster::Cluster;
use warren_cluster::task::{spawn, spawn_blocking};
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::rows::Version;

use super::wire;
use crate::broker::Broker;
use crate::lock::lock;

/// This pause lets the lane handle the work that has arrived during a measurement.
const PAUSE: Duration = Duration::from_micros(200);

#[derive(Default)]
struct Periods {
    sharing: Sharing,
    stored: StoredBytes,
    /// The vhosts' values of `max-stored-bytes`, as of this version of the definitions.
    limited: BTreeMap<Arc<str>, u64>,
    version: Option<Version>,
}

/// Answers other nodes and ends the periods, for as long as the node runs.
pub fn start(broker: &Arc<Broker>, cluster: &Cluster) {
    wire::serve(Arc::clone(&broker.quotas), cluster);
    spawn(run(Arc::downgrade(broker)));
}

pub(super) fn peers(cluster: &Cluster) -> Vec<NodeId> {
    cluster
        .running()
        .into_iter()
        .filter(|it| *it != cluster.node())
        .collect()
}

async fn run(broker: Weak<Broker>) -> Option<()> {
    let mut periods = Periods::default();
    let mut fetches = JoinSet::<(NodeId, Option<Report>)>::new();
    let mut asked = BTreeSet::new();
    loop {
        tokio::time::sleep(Duration::from_millis(PERIOD_MILLIS * 4 / 5)).await;
        let peers = broker.upgrade().and_then(|it| periods.begin(&it));
        if let Some((cluster, peers)) = peers {
            for node in peers.into_iter().filter(|it| asked.insert(*it)) {
                fetches.spawn(wire::fetch(Arc::clone(&cluster), node));
            }
        }
        // The queries start late in the period, so that their responses are recent at its end.
        tokio::time::sleep(Duration::from_millis(PERIOD_MILLIS / 5)).await;
        while let Some(fetched) = fetches.try_join_next() {
            let (node, report) = fetched.ok()?;
            asked.remove(&node);
            if let Some(report) = report {
                periods.sharing.handle_report(node, report);
            }
        }
        let broker = broker.upgrade()?;
        if broker.cluster().is_some() && !lock(&broker.quotas.meters).is_empty() {
            let ending = spawn_blocking(move || {
                periods.end(&broker);
                periods
            });
            periods = ending.await.ok()?;
        } else {
            periods.sharing = Sharing::default();
            broker.quotas.report.store(Arc::default());
        }
    }
}

impl Periods {
    /// Returns the nodes to query, if there are any quotas to share.
    fn begin(&mut self, broker: &Broker) -> Option<(Arc<Cluster>, Vec<NodeId>)> {
        let cluster = broker.cluster()?;
        let topology = broker.topology.load_full();
        self.find_limited(&topology);
        // A vhost is measured even if it has no client here.
        for name in self.limited.keys() {
            broker.quotas.meter(&Tenant::Vhost(Arc::clone(name)));
        }
        if lock(&broker.quotas.meters).is_empty() {
            return None;
        }
        let peers = peers(&cluster);
        self.sharing.set_cluster(&peers, broker.lane().shards());
        Some((cluster, peers))
    }

    fn find_limited(&mut self, topology: &Topology) {
        let version = topology.version(RowStore::Replicated);
        if self.version.replace(version) == Some(version) {
            return;
        }
        let limited = BTreeMap::from_iter(topology.vhosts().filter_map(|it| {
            let limit = it.limits().quotas.limit(Quota::StoredBytes)?;
            Some((Arc::clone(it.name()), limit))
        }));
        if limited != self.limited {
            self.limited = limited;
            self.stored = StoredBytes::default();
        }
    }

    fn end(&mut self, broker: &Broker) {
        // The cluster or the limits may have changed since the period began.
        self.begin(broker);
        let shards = self.measure(broker);
        let meters: Meters = lock(&broker.quotas.meters).clone();
        let topology = broker.topology.load_full();
        let now = broker.now();
        let limits = (&*topology, &broker.config.limits.quotas);
        let report = self.sharing.end_period(&meters, shards, limits, now);
        broker.quotas.report.store(Arc::new(report));
        drop(meters);
        lock(&broker.quotas.meters).retain(|_, it| Arc::strong_count(it) > 1 || !it.is_idle(now));
    }

    fn measure(&mut self, broker: &Broker) -> BTreeMap<ShardId, ByVhost> {
        let mut sums = BTreeMap::new();
        if self.limited.is_empty() {
            return sums;
        }
        let lane = broker.lane();
        let limited = &self.limited;
        let owner = |id: QueueId| {
            let topology = broker.topology();
            let (vhost, limit) = limited.get_key_value(&*topology.queue(id)?.vhost)?;
            Some((Arc::clone(vhost), *limit))
        };
        for shard in (1..=lane.shards())
            .map(ShardId)
            .chain([ShardId::queues_of(lane.node())])
        {
            let read = |cursor: Cursor| {
                if lane.waiting() > 0 {
                    std::thread::sleep(PAUSE);
                }
                lane.inspect(|it| it.machine(shard)?.measure(cursor))
            };
            sums.extend(
                self.stored
                    .measure(shard, read, owner)
                    .map(|it| (shard, it)),
            );
        }
        sums
    }
}
