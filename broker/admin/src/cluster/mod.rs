//! The gRPC service `Cluster`, which reports and changes nodes and shards.
//!
//! Any node responds for the whole cluster. It reads the desired state from the rows and queries
//! all nodes for the actual state.

mod recovery;
mod status;
mod work;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::tokio_stream::{StreamExt as _, once};
use tonic::{Request, Response, Status};
use warren_cluster::administration::{AddError, Refused};
use warren_cluster::cluster::{Cluster as Node, TokenError};
use warren_cluster::join::Pairing;
use warren_cluster::rotation::RotationStatus;
use warren_cluster::tls::{Fingerprint, pem};
use warren_cluster::token::TokenId;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::members::{Directory, NodeState};
use warren_cluster_core::placement;

use super::access::who;
use super::definitions::Answers;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::cluster_server::Cluster;
use warren_runtime::audit::{Event, describe, pass_over};
use warren_runtime::broker::{Broker, events};
use work::Work;

/// How long a join token is good for when nobody says.
const TOKEN_SECONDS: u64 = 3600;
/// A token that is good for longer is a hole.
const TOKEN_SECONDS_MAX: u64 = 30 * 24 * 3600;
const TOKEN_USES_MAX: u32 = 1000;
/// How long a node may take to join that was offered the cluster.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);
/// Those who watch the events at this node: each has a call open to every other one.
const WATCHERS_LIMIT: usize = 32;

pub(super) struct Service {
    broker: Arc<Broker>,
    watchers: Arc<Semaphore>,
    recovering: tokio::sync::Mutex<()>,
}

impl Service {
    pub(super) fn new(broker: Arc<Broker>) -> Self {
        Self {
            broker,
            watchers: Arc::new(Semaphore::new(WATCHERS_LIMIT)),
            recovering: tokio::sync::Mutex::default(),
        }
    }

    fn node(&self) -> Result<Arc<Node>, Status> {
        let node = self.broker.cluster();
        node.ok_or_else(|| Status::unavailable("the node is starting"))
    }
}

fn authority(spread: &RotationStatus, warning: Option<&str>) -> proto::Authority {
    proto::Authority {
        warning: warning.unwrap_or_default().to_owned(),
        certificate: pem(&spread.certificate),
        fingerprint: Fingerprint::of(&spread.certificate).to_string(),
        pending_nodes: spread.pending.iter().map(|node| node.0).collect(),
    }
}

#[tonic::async_trait]
impl Cluster for Service {
    async fn cluster_status(
        &self,
        request: Request<proto::ClusterStatusRequest>,
    ) -> Result<Response<proto::ClusterStatusResponse>, Status> {
        who(&request)?;
        let node = self.node()?;
        let overview = node.overview().await;
        let mut status = status::of_cluster(&node, &overview);
        status.name = self.broker.given_name().unwrap_or(status.name);
        Ok(Response::new(status))
    }

    type WatchEventsStream = Answers<proto::Event>;

    async fn watch_events(
        &self,
        request: Request<proto::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        who(&request)?;
        let present_names = request.get_ref().present_names;
        let place = Arc::clone(&self.watchers).try_acquire_owned();
        let place = place.map_err(|_| {
            let text = format!("{WATCHERS_LIMIT} watch the events of this node already");
            Status::resource_exhausted(text)
        })?;
        let told = self.node()?.watch_events().await;
        let events = ReceiverStream::new(told).filter_map(move |told| {
            let _place = &place;
            events::heard(told, present_names)
        });
        let end = once(Err(Status::unavailable("the node stops")));
        Ok(Response::new(Box::pin(events.map(Ok).chain(end))))
    }

    async fn create_join_token(
        &self,
        request: Request<proto::CreateJoinTokenRequest>,
    ) -> Result<Response<proto::CreateJoinTokenResponse>, Status> {
        let who = who(&request)?;
        let proto::CreateJoinTokenRequest { uses, ttl_seconds } = request.into_inner();
        let uses = if uses == 0 { 1 } else { uses };
        let seconds = if ttl_seconds == 0 {
            TOKEN_SECONDS
        } else {
            ttl_seconds
        };
        let event = Event::new("join-token", "create")
            .with("uses", uses)
            .with("seconds", seconds);
        describe(event.clone());
        if uses > TOKEN_USES_MAX || seconds > TOKEN_SECONDS_MAX {
            let text = format!(
                "a token is for {TOKEN_USES_MAX} nodes and {TOKEN_SECONDS_MAX} seconds at most"
            );
            return Err(Status::invalid_argument(text));
        }
        let life = Duration::from_secs(seconds);
        let token = self.node()?.create_join_token(uses, life).await;
        let token = token.map_err(|error| token_refused(&error))?;
        describe(event.name(token.id));
        tracing::info!(%who, token = %token.id, uses, seconds, "a join token was made");
        Ok(Response::new(proto::CreateJoinTokenResponse {
            token: token.to_string(),
            id: token.id.to_string(),
            warning: self
                .node()?
                .authority_warning()
                .unwrap_or_default()
                .to_owned(),
        }))
    }

    async fn list_join_tokens(
        &self,
        request: Request<proto::ListJoinTokensRequest>,
    ) -> Result<Response<proto::ListJoinTokensResponse>, Status> {
        who(&request)?;
        let tokens = self.node()?.join_tokens().into_iter();
        let tokens = tokens.map(|(grant, left)| proto::JoinToken {
            id: grant.id.to_string(),
            uses_left: grant.uses_left,
            seconds_left: left.as_secs(),
        });
        Ok(Response::new(proto::ListJoinTokensResponse {
            tokens: tokens.collect(),
        }))
    }

    async fn revoke_join_token(
        &self,
        request: Request<proto::RevokeJoinTokenRequest>,
    ) -> Result<Response<proto::RevokeJoinTokenResponse>, Status> {
        let who = who(&request)?;
        let id = request.into_inner().id;
        let token = TokenId::parse(&id);
        let token = token
            .ok_or_else(|| Status::invalid_argument("a token's id has 16 hexadecimal digits"))?;
        describe(Event::new("join-token", "revoke").name(token));
        let revoked = self.node()?.revoke_join_token(token).await;
        revoked.map_err(|why| refused(&why))?;
        tracing::info!(%who, %token, "a join token was withdrawn");
        Ok(Response::new(proto::RevokeJoinTokenResponse {}))
    }

    async fn get_authority(
        &self,
        request: Request<proto::GetAuthorityRequest>,
    ) -> Result<Response<proto::Authority>, Status> {
        who(&request)?;
        let spread = self.node()?.authority().await;
        Ok(Response::new(authority(
            &spread.map_err(|why| refused(&why))?,
            self.node()?.authority_warning(),
        )))
    }

    async fn rotate_authority(
        &self,
        request: Request<proto::RotateAuthorityRequest>,
    ) -> Result<Response<proto::Authority>, Status> {
        let who = who(&request)?;
        // Ahead of it: the caller may leave while nodes are waited for.
        tracing::warn!(%who, "the cluster's authority is to be rotated");
        describe(Event::new("authority", "rotate"));
        let spread = self.node()?.rotate_authority().await;
        Ok(Response::new(authority(
            &spread.map_err(|why| refused(&why))?,
            self.node()?.authority_warning(),
        )))
    }

    async fn add_node(
        &self,
        request: Request<proto::AddNodeRequest>,
    ) -> Result<Response<proto::AddNodeResponse>, Status> {
        let who = who(&request)?;
        let proto::AddNodeRequest {
            address,
            fingerprint,
        } = request.into_inner();
        describe(Event::new("node", "add").with("address", &*address));
        let pairing = Pairing::parse(&fingerprint);
        let pairing = pairing.map_err(|fault| Status::invalid_argument(fault.to_string()))?;
        let node = self.node()?;
        let added = node.add_node(&address, pairing, ADD_TIMEOUT).await;
        let id = added.map_err(|error| match &error {
            AddError::Token(error) => token_refused(error),
            AddError::Offer(_) => Status::failed_precondition(error.to_string()),
            AddError::Late => Status::deadline_exceeded(error.to_string()),
        })?;
        tracing::info!(%who, node = %id, address, "a node was added");
        let overview = node.overview().await;
        let nodes = status::of_cluster(&node, &overview).nodes;
        let node = nodes.into_iter().find(|node| node.id == id.0);
        Ok(Response::new(proto::AddNodeResponse { node }))
    }

    type DrainNodeStream = Answers<proto::WorkProgress>;

    async fn drain_node(
        &self,
        request: Request<proto::DrainNodeRequest>,
    ) -> Result<Response<Self::DrainNodeStream>, Status> {
        let who = who(&request)?;
        let id = NodeId(request.into_inner().node);
        let node = self.node()?;
        describe(Event::new("node", "drain").name(id));
        set_state(&node, id, NodeState::Draining).await?;
        tracing::info!(%who, node = %id, "a node drains");
        Ok(Response::new(work::watch(who, node, Work::Drain(id))))
    }

    async fn resume_node(
        &self,
        request: Request<proto::ResumeNodeRequest>,
    ) -> Result<Response<proto::ResumeNodeResponse>, Status> {
        let who = who(&request)?;
        let id = NodeId(request.into_inner().node);
        describe(Event::new("node", "resume").name(id));
        set_state(&*self.node()?, id, NodeState::Active).await?;
        tracing::info!(%who, node = %id, "a node is active again");
        Ok(Response::new(proto::ResumeNodeResponse {}))
    }

    type RemoveNodeStream = Answers<proto::WorkProgress>;

    async fn remove_node(
        &self,
        request: Request<proto::RemoveNodeRequest>,
    ) -> Result<Response<Self::RemoveNodeStream>, Status> {
        let who = who(&request)?;
        let proto::RemoveNodeRequest { node: id, force } = request.into_inner();
        let (id, node) = (NodeId(id), self.node()?);
        describe(Event::new("node", "remove").name(id).with("force", force));
        self.remove(&node, id, force).await?;
        tracing::info!(%who, node = %id, force, "a node is to leave");
        Ok(Response::new(work::watch(who, node, Work::Remove(id))))
    }

    type ReplaceNodeStream = Answers<proto::WorkProgress>;

    async fn replace_node(
        &self,
        request: Request<proto::ReplaceNodeRequest>,
    ) -> Result<Response<Self::ReplaceNodeStream>, Status> {
        let who = who(&request)?;
        let proto::ReplaceNodeRequest { node: id, by } = request.into_inner();
        let (id, by, node) = (NodeId(id), NodeId(by), self.node()?);
        describe(Event::new("node", "replace").name(id).with("by", by.0));
        if self.may_leave(&node, id, false).await? {
            let replaced = node.replace(id, by).await;
            replaced.map_err(|why| refused(&why))?;
        }
        tracing::info!(%who, node = %id, %by, "a node is to be replaced");
        Ok(Response::new(work::watch(who, node, Work::Remove(id))))
    }

    async fn list_shards(
        &self,
        request: Request<proto::ListShardsRequest>,
    ) -> Result<Response<proto::ListShardsResponse>, Status> {
        who(&request)?;
        let overview = self.node()?.overview().await;
        let queues = status::queues_by_shard(&self.broker.topology());
        let shards = status::of_shards(&overview, &queues);
        Ok(Response::new(proto::ListShardsResponse { shards }))
    }

    type MoveReplicaStream = Answers<proto::WorkProgress>;

    async fn move_replica(
        &self,
        request: Request<proto::MoveReplicaRequest>,
    ) -> Result<Response<Self::MoveReplicaStream>, Status> {
        let who = who(&request)?;
        let proto::MoveReplicaRequest { shard, from, to } = request.into_inner();
        describe(
            Event::new("shard", "move")
                .name(shard)
                .with("from", from)
                .with("to", to),
        );
        let (shard, from, to) = (ShardId(shard), NodeId(from), NodeId(to));
        let node = self.node()?;
        let moved = node.move_replica(shard, from, to).await;
        moved.map_err(|why| refused(&why))?;
        tracing::info!(%who, %shard, %from, %to, "a replica is to move");
        let work = Work::Move { shard, from, to };
        Ok(Response::new(work::watch(who, node, work)))
    }

    type TransferLeaderStream = Answers<proto::WorkProgress>;

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<Self::TransferLeaderStream>, Status> {
        let who = who(&request)?;
        let proto::TransferLeaderRequest { shard, to } = request.into_inner();
        describe(Event::new("shard", "transfer").name(shard).with("to", to));
        let (shard, to) = (ShardId(shard), NodeId(to));
        let node = self.node()?;
        let asked = node.prefer_leader(shard, to).await;
        asked.map_err(|why| refused(&why))?;
        tracing::info!(%who, %shard, %to, "a lead is to move");
        let work = Work::Transfer { shard, to };
        Ok(Response::new(work::watch(who, node, work)))
    }

    async fn rebalance(
        &self,
        request: Request<proto::RebalanceRequest>,
    ) -> Result<Response<proto::RebalanceResponse>, Status> {
        who(&request)?;
        let dry_run = request.into_inner().dry_run;
        let node = self.node()?;
        let overview = node.overview().await;
        let layout = node.layout(&node.placed(&overview));
        if dry_run {
            pass_over();
        } else {
            describe(Event::new("cluster", "rebalance"));
            let asked = node.lay_out_now().await;
            asked.map_err(|why| refused(&why))?;
        }
        Ok(Response::new(status::of_layout(&overview, &layout)))
    }

    async fn recover_cluster(
        &self,
        request: Request<proto::RecoverClusterRequest>,
    ) -> Result<Response<proto::RecoverClusterResponse>, Status> {
        let (who, node) = (who(&request)?, self.node()?);
        let _exclusive = recovery::exclusive(&self.recovering)?;
        let recovered = recovery::cluster::recover(&self.broker, &node, &who, request.get_ref());
        recovered.await.map(Response::new)
    }

    async fn recover_shard(
        &self,
        request: Request<proto::RecoverShardRequest>,
    ) -> Result<Response<proto::RecoverShardResponse>, Status> {
        let who = who(&request)?;
        let request = request.into_inner();
        let node = self.node()?;
        let event = Event::new("shard", "recover").name(request.shard);
        describe(
            event
                .with("node", request.node)
                .with("confirm", request.confirm),
        );
        let answer = recovery::shard::recover(&self.broker, &node, &request).await?;
        if answer.recovered {
            let (shard, by) = (request.shard, request.node);
            tracing::warn!(%who, shard, node = by, "a shard was recovered by force");
        }
        Ok(Response::new(answer))
    }

    async fn predict_loss(
        &self,
        request: Request<proto::PredictLossRequest>,
    ) -> Result<Response<proto::PredictLossResponse>, Status> {
        who(&request)?;
        let proto::PredictLossRequest { nodes, zone } = request.into_inner();
        let node = self.node()?;
        let overview = node.overview().await;
        let cluster = node.placed(&overview);
        let nodes: Vec<NodeId> = if nodes.is_empty() {
            placement::nodes_of_zone(&cluster, &zone)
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
        let topology = self.broker.topology();
        let (queues, queue_count) = status::queues_of(&topology, &shards, status::QUEUES_MAX);
        Ok(Response::new(proto::PredictLossResponse {
            shards: shards.into_iter().map(|shard| shard.0).collect(),
            queues,
            queue_count,
            problems: status::problems(&node, &overview),
        }))
    }
}

impl Service {
    /// Makes a node leave, unless queues would lose their majority by it.
    async fn remove(&self, node: &Node, id: NodeId, force: bool) -> Result<(), Status> {
        let state = if force {
            NodeState::Removed
        } else {
            NodeState::Leaving
        };
        if !self.may_leave(node, id, force).await? {
            return Ok(());
        }
        set_state(node, id, state).await
    }

    /// Refuses a removal by which queues would lose their majority, unless it is forced. False
    /// where the node has left before.
    async fn may_leave(&self, node: &Node, id: NodeId, force: bool) -> Result<bool, Status> {
        let overview = node.overview().await;
        if !overview.directory.nodes.contains_key(&id) {
            return Err(refused(&Refused::UnknownNode(id)));
        }
        if !is_member(&overview.directory, id) {
            // There is nothing left to do, or to refuse.
            return Ok(false);
        }
        let broken = node.would_break(&overview, id);
        if !broken.is_empty() && !force {
            let topology = self.broker.topology();
            let (queues, count) = status::queues_of(&topology, &broken, 100);
            let shards: Vec<String> = broken.iter().map(|shard| shard.0.to_string()).collect();
            let more = count.saturating_sub(queues.len() as u64);
            let more = if more > 0 {
                format!(" and {more} more")
            } else {
                String::new()
            };
            return Err(Status::failed_precondition(format!(
                "without node {id} these shards would have no majority: {}; their queues: {}{more}",
                shards.join(", "),
                queues.join(", "),
            )));
        }
        Ok(true)
    }
}

fn is_member(directory: &Directory, id: NodeId) -> bool {
    let row = directory.nodes.get(&id);
    row.is_some_and(|row| row.value.is_member())
}

async fn set_state(node: &Node, id: NodeId, state: NodeState) -> Result<(), Status> {
    let set = node.set_state(id, state).await;
    set.map_err(|why| refused(&why))
}

pub(super) fn refused(why: &Refused) -> Status {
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
