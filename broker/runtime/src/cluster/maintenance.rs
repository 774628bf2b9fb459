//! Maintenance mode that ends when the node restarts, as in RabbitMQ (decision 0165).
//!
//! It is an ordinary drain, and a marker row that makes the next start resume the node.
//!
//! Invariant: one transaction changes the node's state and its marker. Neither a crash nor a
//! concurrent change can therefore make a drain permanent, or let a restart end a permanent one.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tonic::Status;
use warren_broker_core::definitions::{InitialVersion, ParameterKey, ParameterRow, RowStore};
use warren_cluster::cluster::Cluster;
use warren_cluster::task::spawn;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::{Directory, NodeState};
use warren_cluster_core::rows::{Committed, Precondition, RowKey, Transaction, Write};

use crate::audit::{Event, Principal, describe};
use crate::broker::Broker;

const UNDRAINED: &str = "maintenance/undrained";
const RETRY_PERIOD: Duration = Duration::from_secs(1);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);

/// A change of a node's maintenance mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// Also makes a current drain permanent. The node may be down.
    Drain,
    /// A current drain stays permanent or temporary.
    DrainUntilRestart,
    Resume,
    /// Ends only a drain that has the marker.
    ResumeAfterRestart,
}

/// Begins to answer the queries of [`undrained_connections`].
pub fn serve(broker: &Arc<Broker>, cluster: &Cluster) {
    let broker = Arc::downgrade(broker);
    cluster.answer(UNDRAINED, move |_| {
        let count = broker.upgrade().map_or(0, |it| it.undrained_sessions()) as u64;
        std::future::ready(Ok(count.to_le_bytes().to_vec().into()))
    });
}

/// The connections that a draining node has yet to close, because their workers are finishing. A
/// node that is down or has an earlier version waits for none.
pub async fn undrained_connections(cluster: &Cluster, node: NodeId) -> u64 {
    let response = cluster
        .query_node(node, UNDRAINED, bytes::Bytes::new())
        .await;
    let bytes = response.ok().and_then(|it| it[..].try_into().ok());
    bytes.map_or(0, u64::from_le_bytes)
}

/// Drains this node until it restarts or is resumed. Returns whether its leaderships will move.
pub async fn drain(broker: &Broker, who: &impl Display) -> Result<bool, Status> {
    let cluster = super::of(broker)?;
    let node = cluster.node();
    describe(Event::new("node", "drain").name(node));
    if cluster.directory().members().count() == 1 {
        // The only node must keep its leaderships, so it only refuses clients.
        broker.set_suspended(true);
        return Ok(false);
    }
    super::check_drain(broker, node).await?;
    change(broker, node, Change::DrainUntilRestart).await?;
    tracing::info!(%who, %node, "draining node");
    Ok(true)
}

/// Resumes this node if it was drained until its restart. After a failure, the startup continues
/// and a task retries.
pub async fn end_after_restart(broker: &Arc<Broker>) {
    if resume(broker).await.is_ok() {
        return;
    }
    let broker = Arc::clone(broker);
    spawn(async move {
        while let Err(status) = resume(&broker).await {
            tracing::warn!(
                cause = status.message(),
                "cannot leave maintenance mode yet"
            );
            tokio::time::sleep(RETRY_PERIOD).await;
        }
    });
}

async fn resume(broker: &Broker) -> Result<(), Status> {
    let cluster = super::of(broker)?;
    let node = cluster.node();
    if is_draining(&cluster) && change(broker, node, Change::ResumeAfterRestart).await? {
        tracing::info!("leaving maintenance mode, because the node has restarted");
        let event = Event::new("node", "resume").name(node);
        broker.audit().record_by(Principal::SYSTEM, event);
    }
    Ok(())
}

/// Returns once this node's rows have the change, or false if a marker that it needs is missing.
pub(super) async fn change(broker: &Broker, node: NodeId, change: Change) -> Result<bool, Status> {
    let cluster = super::of(broker)?;
    let unavailable = || {
        Status::unavailable(
            "the cluster is unavailable: it has not stored the change of the maintenance mode",
        )
    };
    let mut rows = cluster.watch();
    let committing = async {
        loop {
            let directory = Arc::clone(&rows.borrow_and_update());
            let (transaction, sets_state) = plan(&cluster, &directory, node, change)?;
            let version_in = |it: &Directory| it.nodes.get(&node).map(|row| row.version);
            let committed = broker.commit(RowStore::Replicated, transaction).await;
            let is_done = match committed.ok_or_else(unavailable)? {
                Committed::Yes { .. } if !sets_state => return Ok(true),
                Committed::Yes { .. } => true,
                Committed::Conflict { row, .. } if row == marker(node) => return Ok(false),
                Committed::Conflict { .. } => false,
            };
            let newer = rows.wait_for(|it| version_in(it) != version_in(&directory));
            newer.await.map_err(|_| unavailable())?;
            if is_done {
                return Ok(true);
            }
        }
    };
    timeout(COMMIT_TIMEOUT, committing)
        .await
        .map_err(|_| unavailable())?
}

/// The transaction, and whether it writes the node's row. It fails if that row has changed since
/// `directory`, even if the node seems to have the wanted state already.
fn plan(
    cluster: &Cluster,
    directory: &Directory,
    node: NodeId,
    change: Change,
) -> Result<(Transaction, bool), Status> {
    let state = match change {
        Change::Drain | Change::DrainUntilRestart => NodeState::Draining,
        Change::Resume | Change::ResumeAfterRestart => NodeState::Active,
    };
    let planned = cluster.plan_state(directory, node, state);
    let planned = planned.map_err(|why| super::refused(&why))?;
    let sets_state = planned.is_some();
    let mut transaction = planned
        .or_else(|| directory.keep_node(node))
        .unwrap_or_default();
    let row = marker(node);
    if change == Change::ResumeAfterRestart {
        // The topology does not have the marker, so a precondition tests for it.
        transaction
            .preconditions
            .push(Precondition::Present(row.clone()));
    }
    if change != Change::DrainUntilRestart {
        transaction.writes.push(Write::Delete { row });
    } else if sets_state {
        let value = ParameterRow::new(true).encode();
        transaction.writes.push(Write::Put { row, value });
    }
    Ok((transaction, sets_state))
}

fn is_draining(cluster: &Cluster) -> bool {
    let directory = cluster.directory();
    let row = directory.nodes.get(&cluster.node());
    row.is_some_and(|row| row.value.state == NodeState::Draining)
}

/// No API lists or exports the parameters of this component, and older nodes ignore them.
fn marker(node: NodeId) -> RowKey {
    let name = &format!("resume-at-start-{}", node.0);
    let key = ParameterKey {
        name,
        ..InitialVersion::KEY
    };
    key.encode()
}
