//! Counts the stored MQTT sessions for the metrics.
//!
//! A store's length in the statistics also includes wills, so each used store is asked.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use warren_broker_core::shard::mqtt::{MqttReply, MqttRequest, Query};
use warren_broker_core::topology::Queue;
use warren_cluster::task::BoxFuture;

use crate::broker::Broker;
use crate::broker::statistics::Snapshot;

/// A scrape must not wait for an election.
const COUNT_TIME: Duration = Duration::from_millis(500);

/// The sessions in the shards that this node leads. `None` if a store does not respond in time.
pub fn count_sessions<'a>(broker: &'a Broker, led: &'a Snapshot) -> BoxFuture<'a, Option<u64>> {
    Box::pin(async move { timeout(COUNT_TIME, count(broker, led)).await.ok()? })
}

async fn count(broker: &Broker, led: &Snapshot) -> Option<u64> {
    let is_used = |store: &Queue| {
        let levels = led.queues.levels.get(store.id());
        led.queues.led.contains(&store.row.shard.0) && levels.is_some_and(|it| it.total() > 0)
    };
    let vhosts = Vec::from_iter(broker.topology().vhosts().cloned());
    let mut sessions = 0;
    for vhost in &vhosts {
        let mut requests = Vec::new();
        for store in vhost.session_stores().filter(|it| is_used(it)) {
            let only_total = MqttRequest::Inspect(Query::Clients(Vec::new()));
            requests.push(broker.request_from_store(store, only_total));
        }
        for reply in join_all(requests).await {
            let MqttReply::Listing(listing) = reply? else {
                return None;
            };
            sessions += listing.total;
        }
    }
    Some(sessions)
}
