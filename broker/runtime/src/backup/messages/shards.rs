//! Takes a snapshot of all shards, keeps it alive, and queries the shards' leaders.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tokio::sync::oneshot;
use warren_broker_core::shard::backup::{LEASE_MILLIS, Query, Response, Step, encode_step};
use warren_broker_core::shard::effect::Reply;
use warren_broker_core::shard::input::Input;
use warren_broker_core::topology::Topology;
use warren_cluster::task::{JoinHandle, spawn};
use warren_cluster_core::batch::{Batch, Outcome};
use warren_cluster_core::ids::ShardId;

use super::streams::{self, Streams};
use crate::backup::Error;
use crate::broker::{Broker, random};

/// The time limit for a shard's response. It is much longer than an election.
const RESPONSE_WAIT: Duration = Duration::from_secs(30);
const RENEWAL_PERIOD: Duration = Duration::from_millis(LEASE_MILLIS / 6);

/// The messages of all shards at one moment. Dropping it releases them.
pub(in crate::backup) struct Snapshot {
    broker: Arc<Broker>,
    pub(super) id: u64,
    pub(in crate::backup) time_ms: u64,
    /// The definitions of that moment.
    pub(in crate::backup) topology: Arc<Topology>,
    /// The shards that are not released yet.
    pub(super) shards: BTreeSet<ShardId>,
    pub(super) streams: Streams,
    renewal: JoinHandle<()>,
}

/// Sends a query to the leader of a shard. A missing snapshot is an error.
pub(super) async fn query_shard(
    broker: &Broker,
    shard: ShardId,
    query: Query,
) -> Result<Response, Error> {
    let query = Box::new(query);
    let input = |requester, token| Input::Backup {
        query,
        requester,
        token,
    };
    let cause = match broker.query_leader(shard, input, RESPONSE_WAIT).await {
        Some(Reply::Backup(response)) => match *response {
            Response::Busy => format!(
                "another backup with messages is running; if its node has stopped, it ends within \
                 {} s",
                LEASE_MILLIS / 1000
            ),
            Response::NoSnapshot => format!(
                "shard {shard} has ended the backup, because a disk was full, this node was \
                 unreachable, or the backup took too long to start"
            ),
            response => return Ok(response),
        },
        _ => format!("shard {shard} does not respond; see `warren cluster status`"),
    };
    Err(Error::Cluster(cause))
}

pub(super) fn unexpected(shard: ShardId) -> Error {
    Error::Cluster(format!("shard {shard} sent an unexpected response"))
}

/// Waits until a batch is in the shard's log.
pub(super) async fn stored(
    shard: ShardId,
    outcome: oneshot::Receiver<Outcome>,
) -> Result<(), Error> {
    let cause = match tokio::time::timeout(RESPONSE_WAIT, outcome).await {
        Ok(Ok(Outcome::Stored)) => return Ok(()),
        Ok(_) => "a disk is full, or this node is stopping",
        Err(_) => "it has no leader, or a disk is full; see `warren cluster status`",
    };
    Err(Error::Cluster(format!(
        "cannot write to shard {shard}: {cause}"
    )))
}

impl Snapshot {
    pub(in crate::backup) async fn take(broker: &Arc<Broker>) -> Result<Self, Error> {
        let (id, shards) = (random().max(1), broker.lane().shards());
        let mut snapshot = Self {
            broker: Arc::clone(broker),
            id,
            time_ms: 0,
            topology: Arc::clone(&broker.topology()),
            shards: (1..=shards).map(ShardId).collect(),
            streams: Streams::new(),
            renewal: spawn(renew(Arc::clone(broker), id, shards)),
        };
        // The first shard decides between two backups that begin together.
        snapshot.begin(ShardId(1)).await?;
        try_join_all((2..=shards).map(|shard| snapshot.begin(ShardId(shard)))).await?;
        snapshot.streams = streams::describe_all(broker).await?;
        if !broker.await_fresh_definitions().await {
            let text = "this node has no current definitions; see `warren cluster status`";
            return Err(Error::Cluster(text.to_owned()));
        }
        snapshot.topology = Arc::clone(&broker.topology());
        snapshot.time_ms = broker.lane().now().wall.0;
        let cut = |shard: &ShardId| stored(*shard, snapshot.log(*shard, Step::Cut));
        try_join_all(snapshot.shards.iter().map(cut)).await?;
        Ok(snapshot)
    }

    async fn begin(&self, shard: ShardId) -> Result<(), Error> {
        stored(shard, self.log(shard, Step::Begin)).await?;
        self.history(shard).await.map(drop)
    }

    /// The snapshots that the shard's part of this backup can be based on.
    pub(super) async fn history(&self, shard: ShardId) -> Result<Vec<u64>, Error> {
        match self
            .query_shard(shard, Query::Status { backup: self.id })
            .await?
        {
            Response::Running { history } => Ok(history),
            _ => Err(unexpected(shard)),
        }
    }

    pub(super) async fn query_shard(
        &self,
        shard: ShardId,
        query: Query,
    ) -> Result<Response, Error> {
        query_shard(&self.broker, shard, query).await
    }

    /// Lets the shard delete the messages that it has kept only for this backup.
    pub(super) async fn release(&mut self, shard: ShardId) {
        // After a failure, the release is tried again at the end, or the lease runs out.
        if stored(shard, self.log(shard, Step::Release)).await.is_ok() {
            self.shards.remove(&shard);
        }
    }

    fn log(&self, shard: ShardId, step: Step) -> oneshot::Receiver<Outcome> {
        let mut batch = Batch::default();
        batch.push(|out| encode_step(out, step, self.id));
        // A backup is useful on a full disk too, for example before a purge.
        batch.use_reserve();
        self.broker.propose(shard, batch)
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        self.renewal.abort();
        for shard in &self.shards {
            drop(self.log(*shard, Step::Release));
        }
    }
}

/// A failure here is ignored, because the next read of that shard reports it.
async fn renew(broker: Arc<Broker>, backup: u64, shards: u32) {
    loop {
        tokio::time::sleep(RENEWAL_PERIOD).await;
        let status = |shard| query_shard(&broker, ShardId(shard), Query::Status { backup });
        let _ = tokio::time::timeout(RENEWAL_PERIOD, join_all((1..=shards).map(status))).await;
    }
}
