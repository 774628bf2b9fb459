//! `warren shard recover`: one shard continues on a node that the operator chooses.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use warren_cluster::Overview;
use warren_cluster::cluster::Cluster;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::lane::ShardStatus;
use warren_cluster_core::members::recovery::{Diagnosis, is_survivor, position};

use super::{Action, STEP_PERIOD, diagnose, empty_hosts, node_of};
use crate::cluster::{refused, status};
use warren_api::admin_v1 as proto;
use warren_runtime::audit::undecided;
use warren_runtime::broker::Broker;

/// How long the replica may take to become the leader.
const LEAD_TIMEOUT: Duration = Duration::from_secs(30);
const LOSS: &str = "Data that only unreachable replicas have is lost: messages that were \
                    confirmed, and acknowledgements.";

pub(in crate::cluster) async fn recover(
    broker: &Broker,
    cluster: &Cluster,
    request: &proto::RecoverShardRequest,
) -> Result<proto::RecoverShardResponse, Status> {
    let (shard, node) = (ShardId(request.shard), NodeId(request.node));
    let overview = cluster.overview().await;
    let row = overview.directory.replicas.get(&shard);
    let row = row.ok_or_else(|| Status::not_found(format!("there is no shard {shard}")))?;
    let best = best_survivor(cluster, &overview, shard)?;
    let chosen = match request.node {
        0 => best,
        _ => action(&overview, shard, node, best)?.survivor,
    };
    let loss = match chosen.zip(best) {
        Some((chosen, best)) => describe_rollback(chosen, best),
        None => describe_empty(broker, shard),
    };
    let recovered = request.node != 0 && request.confirm;
    let text = if recovered {
        carry_out(cluster, shard, node, chosen.is_none()).await?;
        format!(
            "Node {node} now leads shard {shard} as its only replica; new replicas are added \
             automatically. {loss}"
        )
    } else {
        format!("{loss} Nothing was done. To recover the shard, use --node and --confirm.")
    };
    Ok(proto::RecoverShardResponse {
        replicas: status::replicas(&overview, shard, &row.value, None),
        text,
        recovered,
    })
}

/// The most recent replica, if there is one. Fails if the shard needs no recovery.
fn best_survivor<'a>(
    cluster: &Cluster,
    overview: &'a Overview,
    shard: ShardId,
) -> Result<Option<&'a ShardStatus>, Status> {
    let text = match diagnose(cluster, overview, shard) {
        Diagnosis::Minority(best) => return Ok(Some(best)),
        Diagnosis::Lost => return Ok(None),
        Diagnosis::Led(node) => format!("shard {shard} is led by node {node}"),
        Diagnosis::Electing => format!("a majority of shard {shard}'s replicas is reachable"),
    };
    Err(Status::failed_precondition(format!(
        "{text}: there is nothing to recover"
    )))
}

/// Checks the operator's choice. A shard never starts empty while a survivor is reachable.
fn action<'a>(
    overview: &'a Overview,
    shard: ShardId,
    node: NodeId,
    best: Option<&ShardStatus>,
) -> Result<Action<'a>, Status> {
    let row = overview.directory.replicas.get(&shard);
    let survivor = overview
        .replicas()
        .find(|it| it.shard == shard && node_of(it) == node)
        .filter(|it| row.is_some_and(|row| is_survivor(&row.value, it)));
    let text = if best.is_some() && survivor.is_none() {
        format!("node {node} has no replica of shard {shard} that is reachable and has data")
    } else if best.is_none() && !empty_hosts(overview, shard)?.contains(&node) {
        format!("node {node} is unreachable, or its version cannot start a shard empty")
    } else {
        return Ok(Action {
            shard,
            node,
            survivor,
        });
    };
    Err(Status::failed_precondition(text))
}

async fn carry_out(
    cluster: &Cluster,
    shard: ShardId,
    node: NodeId,
    may_start_empty: bool,
) -> Result<(), Status> {
    let until = Instant::now() + LEAD_TIMEOUT;
    let is_lost = |it| matches!(it, Diagnosis::Minority(_) | Diagnosis::Lost);
    if shard != ShardId::DEFINITIONS
        && is_lost(diagnose(
            cluster,
            &cluster.overview().await,
            ShardId::DEFINITIONS,
        ))
    {
        return Err(Status::failed_precondition(
            "recover shard 0 first: it has no majority",
        ));
    }
    undecided();
    loop {
        let overview = cluster.overview().await;
        let stepped = match diagnose(cluster, &overview, shard) {
            Diagnosis::Led(leader) if leader == node => return Ok(()),
            Diagnosis::Minority(best) => {
                action(&overview, shard, node, Some(best))?
                    .step(cluster)
                    .await
            }
            Diagnosis::Lost if may_start_empty => cluster.start_empty(node, shard).await,
            _ => Ok(()),
        };
        if Instant::now() > until {
            stepped.map_err(|why| refused(&why))?;
            let text = format!("node {node} does not lead shard {shard} yet: repeat the command");
            return Err(Status::deadline_exceeded(text));
        }
        tokio::time::sleep(STEP_PERIOD).await;
    }
}

fn describe_rollback(chosen: &ShardStatus, best: &ShardStatus) -> String {
    let (node, (term, last)) = (node_of(chosen), position(chosen));
    let text = format!("The replica on node {node} ends at entry {last} of term {term}. {LOSS}");
    if position(best) <= position(chosen) {
        return text;
    }
    let (node, (_, last)) = (node_of(best), position(best));
    format!("{text} The replica on node {node} has more, up to entry {last}, which is lost too.")
}

fn describe_empty(broker: &Broker, shard: ShardId) -> String {
    let (names, count) = status::queues_of(&broker.topology(), &[shard], status::QUEUES_MAX);
    format!(
        "No reachable node has a replica of shard {shard}, so it starts empty. Its {count} queues \
         lose all their messages: {}.",
        names.join(", ")
    )
}
