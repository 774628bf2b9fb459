//! Keeps durable queues from expiring during a restore, because their consumers start after it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use warren_broker_core::shard::backup::{LOSSLESS_RESTORES_SINCE, Query};
use warren_broker_core::shard::input::Input;
use warren_cluster::task::{JoinHandle, spawn};
use warren_cluster_core::ids::ShardId;

use crate::broker::Broker;

/// This is far below the lease, because a new leader knows of no restore until the next query.
const PERIOD: Duration = Duration::from_millis(250);
const RESPONSE_WAIT: Duration = Duration::from_secs(30);

/// The queues can expire again one lease after this is dropped.
pub(crate) struct KeptQueues(JoinHandle<()>);

impl KeptQueues {
    pub(crate) fn keep(broker: &Arc<Broker>) -> Self {
        let broker = Arc::clone(broker);
        Self(spawn(async move {
            if broker.topology().cluster_version() >= LOSSLESS_RESTORES_SINCE {
                join_all((1..=broker.lane().shards()).map(|it| renew(&broker, ShardId(it)))).await;
            }
        }))
    }
}

impl Drop for KeptQueues {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn renew(broker: &Broker, shard: ShardId) {
    loop {
        let input = |requester, token| Input::Backup {
            query: Box::new(Query::KeepQueues),
            requester,
            token,
        };
        broker.query_leader(shard, input, RESPONSE_WAIT).await;
        tokio::time::sleep(PERIOD).await;
    }
}
