//! Forced recovery after the permanent loss of nodes. Both calls report what would be lost, and
//! act only with the operator's confirmation.

pub(super) mod cluster;
pub(super) mod shard;

use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tonic::Status;
use warren_cluster::Overview;
use warren_cluster::administration::Refused;
use warren_cluster::cluster::Cluster;
use warren_cluster_core::ids::{NodeId, ReplicaId, ShardId};
use warren_cluster_core::lane::ShardStatus;
use warren_cluster_core::members::recovery::{self, Diagnosis};

/// The pause between two steps of a recovery.
const STEP_PERIOD: Duration = Duration::from_millis(200);

/// How a shard continues.
#[derive(Clone, Copy)]
struct Action<'a> {
    shard: ShardId,
    node: NodeId,
    /// The replica on `node`; `None` if the shard starts empty.
    survivor: Option<&'a ShardStatus>,
}

impl Action<'_> {
    async fn step(self, cluster: &Cluster) -> Result<(), Refused> {
        match self.survivor {
            Some(survivor) => cluster.recover(self.node, survivor).await,
            None => cluster.start_empty(self.node, self.shard).await,
        }
    }
}

/// Refuses a second recovery through this node, which could choose other replicas than the first.
pub(super) fn exclusive(lock: &Mutex<()>) -> Result<MutexGuard<'_, ()>, Status> {
    lock.try_lock()
        .map_err(|_| Status::aborted("another recovery is in progress on this node"))
}

fn node_of(status: &ShardStatus) -> NodeId {
    status.replica.map(ReplicaId::node).unwrap_or_default()
}

fn diagnose<'a>(cluster: &Cluster, overview: &'a Overview, shard: ShardId) -> Diagnosis<'a> {
    let reachable: Vec<_> = overview.replicas().filter(|it| it.shard == shard).collect();
    let row = overview.directory.replicas.get(&shard);
    row.map_or(Diagnosis::Lost, |row| {
        recovery::diagnose(&row.value, &reachable, cluster.node())
    })
}

/// The nodes on which a shard can start empty.
fn empty_hosts(overview: &Overview, shard: ShardId) -> Result<Vec<NodeId>, Status> {
    let is_able = |node: &NodeId| overview.nodes[node].is_ok();
    let hosts: Vec<_> = overview.nodes.keys().copied().filter(is_able).collect();
    if shard == ShardId::DEFINITIONS || hosts.is_empty() {
        let text =
            format!("no reachable node has a replica of shard {shard} or can start it empty");
        return Err(Status::failed_precondition(text));
    }
    Ok(hosts)
}
