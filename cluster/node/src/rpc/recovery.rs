//! Performs a forced recovery of one of this node's replicas, at an operator's request.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use warren_cluster_core::ids::{Index, ReplicaId, ShardId, Term};
use warren_cluster_core::inbox::Recovery;

use crate::proto::node_v1 as proto;
use crate::rpc::client::NodeRpc;
use crate::util::task::spawn;

/// The time limit for the row of a recovered shard 0 to change.
const ROW_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which that row is polled.
const ROW_PERIOD: Duration = Duration::from_millis(50);

/// Forces a local replica to become the only voter, if it has not changed since the operator saw
/// it.
pub(crate) fn recover_here(
    rpc: &Arc<NodeRpc>,
    request: &proto::RecoverRequest,
) -> Result<(), String> {
    let registrar = &rpc.registrar;
    let hosted = registrar.lane.hosted();
    let found = hosted.iter().find(|status| status.shard.0 == request.shard);
    let status = found.ok_or("this node has no replica of the shard")?;
    if status.replica != Some(ReplicaId(request.replica)) {
        return Err("this node's replica of the shard has been replaced".to_owned());
    }
    // A leader needs a recovery only if its followers have no disk space to catch up.
    let may_be_stalled = status.shard != ShardId::DEFINITIONS && !status.health.lagging.is_empty();
    if status.leader.is_some_and(|(_, node)| node == rpc.me()) && !may_be_stalled {
        return Ok(());
    }
    if status.last != (Index(request.last), Term(request.last_term)) {
        return Err("the replica's log has changed; repeat the command".to_owned());
    }
    let (directory, replica) = (registrar.directory(), ReplicaId(request.replica));
    let mut writes = Vec::new();
    if status.shard == ShardId::DEFINITIONS {
        // These writes overwrite any change of the row by entries that are not applied yet.
        let recovered = directory.recovered(status.shard, replica);
        writes = recovered.unwrap_or_default().writes;
        if !rpc.is_recovering.swap(true, Ordering::AcqRel) {
            spawn(await_row(Arc::clone(rpc), replica));
        }
    }
    registrar.lane.recover(Recovery {
        shard: status.shard,
        may_start_empty: request.may_start_empty,
        writes,
    });
    Ok(())
}

/// Pauses placement until the row of the definitions lists only `replica`.
async fn await_row(rpc: Arc<NodeRpc>, replica: ReplicaId) {
    let registrar = &rpc.registrar;
    let until = Instant::now() + ROW_TIMEOUT;
    while Instant::now() < until {
        let directory = registrar.directory();
        let row = directory.replicas.get(&ShardId::DEFINITIONS);
        if row.is_some_and(|row| row.value.all().eq([replica])) {
            break;
        }
        tokio::time::sleep(ROW_PERIOD).await;
    }
    rpc.is_recovering.store(false, Ordering::Release);
}
