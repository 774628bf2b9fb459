//! Maintenance mode that ends when the node restarts, as in RabbitMQ (decision 0165).
//!
//! It is an ordinary drain, and a marker row that makes the next start resume the node.
//!
//! Invariants:
//! - The marker is written before the drain, so a crash cannot leave the node drained.
//! - A permanent drain deletes the marker first, so a restart never ends that drain.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use warren_broker_core::definitions::{InitialVersion, ParameterKey, ParameterRow, RowStore};
use warren_cluster::administration::Refused;
use warren_cluster::cluster::Cluster;
use warren_cluster::task::spawn;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::NodeState;
use warren_cluster_core::rows::{Committed, Precondition, RowKey, Transaction, Write};

use crate::audit::{Event, Principal, describe};
use crate::broker::Broker;

const RETRY_PERIOD: Duration = Duration::from_secs(1);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);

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
    // An earlier drain stays permanent or temporary.
    if !is_draining(&cluster) {
        commit(broker, Vec::new(), mark(node)).await?;
    }
    super::begin_drain(broker, who, node).await.map(|()| true)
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
    // The topology does not have the marker, so a conditional write tests for it.
    let is_marked = vec![Precondition::Present(marker(node))];
    if !is_draining(&cluster) || !commit(broker, is_marked, mark(node)).await? {
        return Ok(());
    }
    match cluster.set_state(node, NodeState::Active).await {
        Err(cause @ Refused::Unavailable(_)) => return Err(super::refused(&cause)),
        // The node's removal has begun in the meantime.
        Err(cause) => tracing::warn!(%cause, "the node stays in maintenance mode"),
        Ok(()) => {
            tracing::info!("leaving maintenance mode, because the node has restarted");
            let event = Event::new("node", "resume").name(node);
            broker.audit().record_by(Principal::SYSTEM, event);
        }
    }
    unmark(broker, node).await
}

/// Makes a current or later drain of the node permanent. The node may be down.
pub(super) async fn unmark(broker: &Broker, node: NodeId) -> Result<(), Status> {
    let row = marker(node);
    let is_marked = vec![Precondition::Present(row.clone())];
    commit(broker, is_marked, Write::Delete { row })
        .await
        .map(drop)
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

fn mark(node: NodeId) -> Write {
    Write::Put {
        row: marker(node),
        value: ParameterRow::new(true).encode(),
    }
}

/// Returns whether the preconditions were met.
async fn commit(
    broker: &Broker,
    preconditions: Vec<Precondition>,
    write: Write,
) -> Result<bool, Status> {
    let transaction = Transaction {
        preconditions,
        writes: vec![write],
    };
    let committing = broker.commit(RowStore::Replicated, transaction);
    match tokio::time::timeout(COMMIT_TIMEOUT, committing).await {
        Ok(Some(committed)) => Ok(matches!(committed, Committed::Yes { .. })),
        Ok(None) | Err(_) => Err(Status::unavailable(
            "the cluster is unavailable: it has not stored whether the drain ends at a restart",
        )),
    }
}
