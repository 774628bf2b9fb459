//! `warren cluster recover`: recovers the definitions, removes the lost nodes, and then recovers
//! the queue shards.
//!
//! Invariants:
//! - each step follows from the cluster's current state, so repeating the call resumes it;
//! - a step is taken only if exactly the nodes that the operator named are unreachable, so a
//!   survivor that misses one request never loses its replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use warren_cluster::Overview;
use warren_cluster::administration::Refused;
use warren_cluster::cluster::Cluster;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::members::NodeState;
use warren_cluster_core::members::recovery::Diagnosis;

use super::{Action, STEP_PERIOD, diagnose, empty_hosts, node_of};
use crate::access::Administrator;
use crate::cluster::status;
use warren_api::admin_v1 as proto;
use warren_runtime::audit::{Event, describe, pass_over, undecided};
use warren_runtime::broker::Broker;

/// How long one call works on a recovery.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of queue names in a response.
const NAMES_MAX: usize = 100_000;

pub(in crate::cluster) async fn recover(
    broker: &Broker,
    cluster: &Cluster,
    who: &Administrator,
    request: &proto::RecoverClusterRequest,
) -> Result<proto::RecoverClusterResponse, Status> {
    let overview = cluster.overview().await;
    let lost = request
        .lost_nodes
        .iter()
        .map(|name| resolve(&overview, name));
    let mut lost = lost.collect::<Result<BTreeSet<_>, _>>()?;
    let event = Event::new("cluster", "recover").with("lost_nodes", list(&lost));
    if request.confirm {
        describe(event.clone());
    } else {
        pass_over();
        if lost.is_empty() {
            lost.extend(unreachable(&overview));
        }
    }
    let actions = plan(cluster, &overview, &lost)?;
    let response = proto::RecoverClusterResponse {
        lost_nodes: unreachable(&overview).map(|node| node.0).collect(),
        shards: report(broker, &actions),
        recovered: request.confirm,
    };
    if request.confirm {
        let shards = list(actions.iter().map(|it| it.shard));
        let emptied = list(
            actions
                .iter()
                .filter(|it| it.survivor.is_none())
                .map(|it| it.shard),
        );
        tracing::warn!(%who, lost = list(&lost), shards, emptied, "recovering the cluster");
        describe(event.with("shards", shards).with("emptied_shards", emptied));
        undecided();
        carry_out(cluster, who, &lost).await?;
    }
    Ok(response)
}

/// Finds a node by its number or name. Removed nodes count, so that a call can be repeated.
fn resolve(overview: &Overview, name: &str) -> Result<NodeId, Status> {
    let number = name.parse().ok().map(NodeId);
    let (members, removed): (Vec<_>, Vec<_>) = overview
        .directory
        .nodes
        .iter()
        .filter(|(id, row)| number.map_or(row.value.name == name, |number| number == **id))
        .partition(|(_, row)| row.value.is_member());
    match (&members[..], &removed[..]) {
        ([(id, _)], _) | ([], [.., (id, _)]) => Ok(**id),
        ([], []) => Err(Status::not_found(format!("there is no node '{name}'"))),
        _ => Err(Status::invalid_argument(format!(
            "several nodes are named '{name}': use their numbers"
        ))),
    }
}

fn unreachable(overview: &Overview) -> impl Iterator<Item = NodeId> {
    overview
        .nodes
        .iter()
        .filter(|(_, report)| report.is_err())
        .map(|(node, _)| *node)
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<_> = items.into_iter().map(|it| it.to_string()).collect();
    items.join(" ")
}

/// The actions for all shards that need one, with the definitions first.
fn plan<'a>(
    cluster: &Cluster,
    overview: &'a Overview,
    lost: &BTreeSet<NodeId>,
) -> Result<Vec<Action<'a>>, Status> {
    if overview.directory.replicas.is_empty() {
        return Err(Status::unavailable(
            "this node has no definitions yet: use another node",
        ));
    }
    for (node, report) in &overview.nodes {
        let text = match (report, lost.contains(node)) {
            (Ok(_), true) => format!("node {node} is reachable, so it is not lost"),
            (Err(why), false) => {
                format!("node {node} is unreachable ({why}): start it, or name it as lost")
            }
            _ => continue,
        };
        return Err(Status::failed_precondition(text));
    }
    let mut actions = Vec::new();
    for (&shard, row) in &overview.directory.replicas {
        let (node, survivor) = match diagnose(cluster, overview, shard) {
            Diagnosis::Led(_) | Diagnosis::Electing => continue,
            Diagnosis::Minority(best) => (node_of(best), Some(best)),
            Diagnosis::Lost => {
                let hosts = empty_hosts(overview, shard)?;
                let assigned = hosts.iter().find(|node| row.value.on(**node).is_some());
                (
                    *assigned.unwrap_or(&hosts[shard.0 as usize % hosts.len()]),
                    None,
                )
            }
        };
        actions.push(Action {
            shard,
            node,
            survivor,
        });
    }
    Ok(actions)
}

fn report(broker: &Broker, actions: &[Action<'_>]) -> Vec<proto::ShardRecovery> {
    let (topology, mut names_left) = (broker.topology(), NAMES_MAX);
    let shards = actions.iter().map(|action| {
        let (queues, queue_count) = status::queues_of(&topology, &[action.shard], names_left);
        names_left -= queues.len();
        proto::ShardRecovery {
            shard: action.shard.0,
            node: action.node.0,
            missing_bytes: action
                .survivor
                .and_then(|it| it.health.catch_up)
                .map_or(0, |it| it.total_bytes),
            empty: action.survivor.is_none(),
            queues,
            queue_count,
        }
    });
    shards.collect()
}

async fn carry_out(
    cluster: &Cluster,
    who: &Administrator,
    lost: &BTreeSet<NodeId>,
) -> Result<(), Status> {
    let until = Instant::now() + TIMEOUT;
    loop {
        // The recovered definitions may hold a revocation that this node had missed.
        who.check()?;
        let Err(pending) = step(cluster, lost).await else {
            return Ok(());
        };
        if Instant::now() > until {
            let text = format!("the recovery is incomplete: {pending}. Run it again to resume");
            return Err(Status::deadline_exceeded(text));
        }
        tokio::time::sleep(STEP_PERIOD).await;
    }
}

/// Takes the next step. Until the recovery is complete, the error says what it waits for.
async fn step(cluster: &Cluster, lost: &BTreeSet<NodeId>) -> Result<(), String> {
    let text = |why: Refused| why.to_string();
    let overview = cluster.overview().await;
    let actions = plan(cluster, &overview, lost).map_err(|it| it.message().to_owned())?;
    let is_led = |shard| matches!(diagnose(cluster, &overview, shard), Diagnosis::Led(_));
    if !is_led(ShardId::DEFINITIONS) {
        if let Some(action) = actions
            .first()
            .filter(|it| it.shard == ShardId::DEFINITIONS)
        {
            action.step(cluster).await.map_err(text)?;
        }
        return Err("shard 0 has no leader".to_owned());
    }
    // Links refuse a removed node, so it cannot return while its replicas are being replaced.
    if let Some(node) = unreachable(&overview).next() {
        cluster
            .set_state(node, NodeState::Removed)
            .await
            .map_err(text)?;
        return Err("the lost nodes are being removed".to_owned());
    }
    for action in actions {
        action
            .step(cluster)
            .await
            .map_err(|why| format!("shard {}: {why}", action.shard))?;
    }
    match overview
        .directory
        .replicas
        .keys()
        .find(|shard| !is_led(**shard))
    {
        Some(shard) => Err(format!("shard {shard} has no leader")),
        None => Ok(()),
    }
}
