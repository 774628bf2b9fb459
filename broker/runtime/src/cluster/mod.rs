//! The cluster administration that the gRPC and HTTP APIs share. Each change describes itself for
//! the audit log, and `who` names the caller in the node's log.

pub mod health;
pub mod maintenance;
pub mod progress;
pub mod resize;
pub mod status;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use warren_api::admin_v1 as proto;
use warren_cluster::administration::{AddError, Refused};
use warren_cluster::cluster::{Cluster, TokenError};
use warren_cluster::join::Pairing;
use warren_cluster::task::BoxFuture;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::{Directory, NodeState};
use warren_cluster_core::placement;

use self::maintenance::Change;
use crate::audit::{Event, describe};
use crate::broker::Broker;
use crate::broker::health::{Assessment, Freshness};

const TOKEN_SECONDS_DEFAULT: u64 = 3600;
const TOKEN_SECONDS_MAX: u64 = 30 * 24 * 3600;
const TOKEN_USES_MAX: u32 = 1000;
/// How long an added node may take to join.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);

pub fn of(broker: &Broker) -> Result<Arc<Cluster>, Status> {
    broker
        .cluster()
        .ok_or_else(|| Status::unavailable("the node is starting"))
}

/// The members that are disconnected from this node or paused. This makes no network request.
pub fn unreachable_nodes(broker: &Broker) -> Vec<u64> {
    let Some(cluster) = broker.cluster() else {
        return Vec::new();
    };
    let (directory, running) = (cluster.directory(), cluster.running());
    let members = directory.members().map(|(id, _)| id);
    members
        .filter(|id| !running.contains(id))
        .map(|id| id.0)
        .collect()
}

/// A value of 0 for `uses` or `seconds` selects the default.
pub async fn create_join_token(
    broker: &Broker,
    who: &impl Display,
    uses: u32,
    seconds: u64,
) -> Result<proto::CreateJoinTokenResponse, Status> {
    let uses = uses.max(1);
    let seconds = if seconds == 0 {
        TOKEN_SECONDS_DEFAULT
    } else {
        seconds
    };
    let event = Event::new("join-token", "create")
        .with("uses", uses)
        .with("seconds", seconds);
    describe(event.clone());
    if uses > TOKEN_USES_MAX || seconds > TOKEN_SECONDS_MAX {
        return Err(Status::invalid_argument(format!(
            "a join token can admit at most {TOKEN_USES_MAX} nodes and be valid for at most \
             {TOKEN_SECONDS_MAX} seconds"
        )));
    }
    let cluster = of(broker)?;
    let token = cluster
        .create_join_token(uses, Duration::from_secs(seconds))
        .await;
    let token = token.map_err(|error| token_refused(&error))?;
    describe(event.name(token.id));
    tracing::info!(%who, token = %token.id, uses, seconds, "join token created");
    Ok(proto::CreateJoinTokenResponse {
        token: token.to_string(),
        id: token.id.to_string(),
        warning: cluster.authority_warning().unwrap_or_default().to_owned(),
    })
}

/// Adds a node that was started with `--await-join`.
pub async fn add_node(
    broker: &Broker,
    who: &impl Display,
    address: &str,
    fingerprint: &str,
) -> Result<NodeId, Status> {
    describe(Event::new("node", "add").with("address", address));
    let pairing = Pairing::parse(fingerprint);
    let pairing = pairing.map_err(|fault| Status::invalid_argument(fault.to_string()))?;
    let added = of(broker)?.add_node(address, pairing, ADD_TIMEOUT).await;
    let id = added.map_err(|error| match &error {
        AddError::Token(error) => token_refused(error),
        AddError::Offer(_) => Status::failed_precondition(error.to_string()),
        AddError::Late => Status::deadline_exceeded(error.to_string()),
    })?;
    tracing::info!(%who, node = %id, address, "node added");
    Ok(id)
}

pub async fn drain_node(broker: &Broker, who: &impl Display, id: NodeId) -> Result<(), Status> {
    describe(Event::new("node", "drain").name(id));
    check_drain(broker, id).await?;
    maintenance::change(broker, id, Change::Drain).await?;
    tracing::info!(%who, node = %id, "draining node");
    Ok(())
}

async fn check_drain(broker: &Broker, id: NodeId) -> Result<(), Status> {
    let node = of(broker)?;
    let overview = node.overview().await;
    if let Some(cause) = placement::drain_risk(&node.placed(&overview), id) {
        return Err(Status::failed_precondition(format!(
            "cannot drain node {id}: no healthy node could take over, because {}",
            cause.describe(&overview.directory)
        )));
    }
    Ok(())
}

pub async fn resume_node(broker: &Broker, who: &impl Display, id: NodeId) -> Result<(), Status> {
    describe(Event::new("node", "resume").name(id));
    maintenance::change(broker, id, Change::Resume).await?;
    if id == of(broker)?.node() {
        broker.set_suspended(false);
    }
    tracing::info!(%who, node = %id, "node resumed");
    Ok(())
}

pub async fn remove_node(
    broker: &Broker,
    who: &impl Display,
    id: NodeId,
    force: bool,
) -> Result<(), Status> {
    describe(Event::new("node", "remove").name(id).with("force", force));
    if may_leave(broker, id, force).await? {
        let state = if force {
            NodeState::Removed
        } else {
            NodeState::Leaving
        };
        set_state(broker, id, state).await?;
    }
    tracing::info!(%who, node = %id, force, "removing node");
    Ok(())
}

/// The queues that would lose their majority without `nodes` or, if there are none, without `zone`.
pub fn predict_loss<'a>(
    broker: &'a Arc<Broker>,
    nodes: Vec<u64>,
    zone: &'a str,
) -> BoxFuture<'a, Result<proto::PredictLossResponse, Status>> {
    Box::pin(async move {
        let node = of(broker)?;
        let Assessment { overview, health } = broker.health(Freshness::Recent).await?;
        let cluster = node.placed(&overview);
        let nodes: Vec<NodeId> = if nodes.is_empty() {
            placement::nodes_of_zone(&cluster, zone)
        } else {
            nodes.into_iter().map(NodeId).collect()
        };
        if nodes.is_empty() {
            return Err(Status::not_found(format!("no node is in zone `{zone}`")));
        }
        let directory = &overview.directory;
        if let Some(unknown) = nodes.iter().find(|id| !is_member(directory, **id)) {
            return Err(refused(&Refused::UnknownNode(*unknown)));
        }
        let shards = placement::quorum_risk(&cluster, &nodes);
        let topology = broker.topology();
        let (queues, queue_count) = status::queues_of(&topology, &shards, status::QUEUES_MAX);
        Ok(proto::PredictLossResponse {
            shards: shards.into_iter().map(|shard| shard.0).collect(),
            queues,
            queue_count,
            problems: health::problems(&health),
        })
    })
}

/// Refuses a removal that would cost queues their majority, unless it is forced. Returns false if
/// the node has already left.
pub async fn may_leave(broker: &Broker, id: NodeId, force: bool) -> Result<bool, Status> {
    let node = of(broker)?;
    let overview = node.overview().await;
    if !overview.directory.nodes.contains_key(&id) {
        return Err(refused(&Refused::UnknownNode(id)));
    }
    if !is_member(&overview.directory, id) {
        // The node has already left.
        return Ok(false);
    }
    if let Some(risk) = node.removal_risk(&overview, &[id]).filter(|_| !force) {
        let topology = broker.topology();
        let (queues, count) = status::queues_of(&topology, &risk.shards, 100);
        let shards: Vec<String> = risk
            .shards
            .iter()
            .map(|shard| shard.0.to_string())
            .collect();
        let more = count.saturating_sub(queues.len() as u64);
        let more = if more > 0 {
            format!(" and {more} more")
        } else {
            String::new()
        };
        return Err(Status::failed_precondition(format!(
            "cannot remove node {id}: these shards would have no majority: {}; affected queues: \
             {}{more}; cause: {}",
            shards.join(", "),
            Vec::from_iter(queues.iter().map(|it| it.strip_prefix("//").unwrap_or(it))).join(", "),
            risk.describe(&overview.directory),
        )));
    }
    Ok(true)
}

fn is_member(directory: &Directory, id: NodeId) -> bool {
    let row = directory.nodes.get(&id);
    row.is_some_and(|row| row.value.is_member())
}

async fn set_state(broker: &Broker, id: NodeId, state: NodeState) -> Result<(), Status> {
    let set = of(broker)?.set_state(id, state).await;
    set.map_err(|why| refused(&why))
}

pub fn refused(why: &Refused) -> Status {
    let text = why.to_string();
    match why {
        Refused::UnknownNode(_)
        | Refused::UnknownShard(_)
        | Refused::UnknownToken(_)
        | Refused::UnknownAdministrator(_) => Status::not_found(text),
        Refused::Never(_) | Refused::NotNow(_) => Status::failed_precondition(text),
        Refused::Unavailable(_) => Status::unavailable(text),
    }
}

fn token_refused(error: &TokenError) -> Status {
    let text = error.to_string();
    match error {
        TokenError::Issue(_) | TokenError::Useless => Status::invalid_argument(text),
        TokenError::TooMany => Status::failed_precondition(text),
        TokenError::Unavailable(_) => Status::unavailable(text),
    }
}
