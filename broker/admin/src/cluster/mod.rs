//! The gRPC service `Cluster`, which reports and changes nodes and shards.
//!
//! Any node responds for the whole cluster. It reads the desired state from the rows and queries
//! all nodes for the actual state.

mod recovery;
mod work;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::tokio_stream::{StreamExt as _, once};
use tonic::{Request, Response, Status};
use warren_broker_core::operations::mutes;
use warren_broker_core::topology::Topology;
use warren_cluster::cluster::Cluster as Node;
use warren_cluster::rotation::RotationStatus;
use warren_cluster::tls::{Fingerprint, pem};
use warren_cluster::token::TokenId;
use warren_cluster_core::ids::{NodeId, ShardId};

use super::access::who;
use super::definitions::Answers;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::cluster_server::Cluster;
use warren_runtime::audit::{Event, describe, pass_over};
use warren_runtime::broker::health::{Freshness, MuteRequest};
use warren_runtime::broker::{Broker, events};
use warren_runtime::cluster::progress::Work;
use warren_runtime::cluster::{self, refused, status};

/// The maximum number of event watchers on this node. Each keeps a call open to every other node.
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
        cluster::of(&self.broker)
    }
}

fn authority(rotation: &RotationStatus, warning: Option<&str>) -> proto::Authority {
    proto::Authority {
        warning: warning.unwrap_or_default().to_owned(),
        certificate: pem(&rotation.certificate),
        fingerprint: Fingerprint::of(&rotation.certificate).to_string(),
        pending_nodes: rotation.pending.iter().map(|node| node.0).collect(),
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
        let assessment = self.broker.health(Freshness::Current).await?;
        let mut status = status::of_cluster(&node, &assessment, &self.broker.topology());
        status.name = self.broker.given_name().unwrap_or(status.name);
        Ok(Response::new(status))
    }

    async fn create_mute(
        &self,
        request: Request<proto::CreateMuteRequest>,
    ) -> Result<Response<proto::Mute>, Status> {
        let (who, wanted) = (who(&request)?, request.into_inner());
        let request = MuteRequest {
            kind: wanted.kind,
            vhost: wanted.vhost,
            name: wanted.name,
            name_pattern: wanted.name_pattern,
            reason: wanted.reason,
            seconds: wanted.seconds,
        };
        let mute = request.into_mute(who.name(), events::now_millis());
        let mute = mute.map_err(|refusal| Status::invalid_argument(refusal.to_string()))?;
        let change = |topology: &Topology| mutes::set(topology, &mute);
        self.broker.change(change).await?;
        tracing::info!(kind = mute.kind.as_str(), %who, "problem muted");
        Ok(Response::new(cluster::health::mute(&mute)))
    }

    async fn delete_mute(
        &self,
        request: Request<proto::DeleteMuteRequest>,
    ) -> Result<Response<proto::DeleteMuteResponse>, Status> {
        let (who, id) = (who(&request)?, request.into_inner().id);
        let change = |topology: &Topology| mutes::clear(topology, &id, None);
        self.broker.change(change).await?;
        tracing::info!(?id, %who, "mute deleted");
        Ok(Response::new(proto::DeleteMuteResponse {}))
    }

    type WatchEventsStream = Answers<proto::Event>;

    async fn watch_events(
        &self,
        request: Request<proto::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        who(&request)?;
        let present_names = request.get_ref().present_names;
        let permit = Arc::clone(&self.watchers).try_acquire_owned();
        let permit = permit.map_err(|_| {
            let text = format!(
                "this node has reached its limit of {WATCHERS_LIMIT} event watchers; use another \
                 node"
            );
            Status::resource_exhausted(text)
        })?;
        let received = self.node()?.watch_events().await;
        let events = ReceiverStream::new(received).filter_map(move |received| {
            let _permit = &permit;
            events::heard(received, present_names)
        });
        let end = once(Err(Status::unavailable("the node is shutting down")));
        Ok(Response::new(Box::pin(events.map(Ok).chain(end))))
    }

    async fn create_join_token(
        &self,
        request: Request<proto::CreateJoinTokenRequest>,
    ) -> Result<Response<proto::CreateJoinTokenResponse>, Status> {
        let who = who(&request)?;
        let proto::CreateJoinTokenRequest { uses, ttl_seconds } = request.into_inner();
        cluster::create_join_token(&self.broker, &who, uses, ttl_seconds)
            .await
            .map(Response::new)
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
            .ok_or_else(|| Status::invalid_argument("a token ID must be 16 hexadecimal digits"))?;
        describe(Event::new("join-token", "revoke").name(token));
        let revoked = self.node()?.revoke_join_token(token).await;
        revoked.map_err(|why| refused(&why))?;
        tracing::info!(%who, %token, "join token revoked");
        Ok(Response::new(proto::RevokeJoinTokenResponse {}))
    }

    async fn get_authority(
        &self,
        request: Request<proto::GetAuthorityRequest>,
    ) -> Result<Response<proto::Authority>, Status> {
        who(&request)?;
        let rotation = self.node()?.authority().await;
        Ok(Response::new(authority(
            &rotation.map_err(|why| refused(&why))?,
            self.node()?.authority_warning(),
        )))
    }

    async fn rotate_authority(
        &self,
        request: Request<proto::RotateAuthorityRequest>,
    ) -> Result<Response<proto::Authority>, Status> {
        let who = who(&request)?;
        // This is logged first, because the caller may disconnect while the rotation waits for
        // nodes.
        tracing::warn!(%who, "cluster CA rotation requested");
        describe(Event::new("authority", "rotate"));
        let rotation = self.node()?.rotate_authority().await;
        Ok(Response::new(authority(
            &rotation.map_err(|why| refused(&why))?,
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
        let id = cluster::add_node(&self.broker, &who, &address, &fingerprint).await?;
        let node = self.node()?;
        let overview = node.overview().await;
        let nodes = status::of_placement(&node, &overview).nodes;
        let node = nodes.into_iter().find(|node| node.id == id.0);
        Ok(Response::new(proto::AddNodeResponse { node }))
    }

    type DrainNodeStream = Answers<proto::WorkProgress>;

    async fn drain_node(
        &self,
        request: Request<proto::DrainNodeRequest>,
    ) -> Result<Response<Self::DrainNodeStream>, Status> {
        let who = who(&request)?;
        let request = request.into_inner();
        let id = NodeId(request.node);
        let node = self.node()?;
        if !request.until_restart {
            cluster::drain_node(&self.broker, &who, id).await?;
        } else if id != node.node() {
            let text = "until_restart applies only to the node that receives the request";
            return Err(Status::invalid_argument(text));
        } else if !cluster::maintenance::drain(&self.broker, &who).await? {
            let progress = proto::WorkProgress {
                text: format!("node {id} is the only node, and refuses clients"),
                finished: true,
                ..proto::WorkProgress::default()
            };
            return Ok(Response::new(Box::pin(once(Ok(progress)))));
        }
        Ok(Response::new(work::watch(who, node, Work::Drain(id))))
    }

    async fn resume_node(
        &self,
        request: Request<proto::ResumeNodeRequest>,
    ) -> Result<Response<proto::ResumeNodeResponse>, Status> {
        let who = who(&request)?;
        let id = NodeId(request.into_inner().node);
        cluster::resume_node(&self.broker, &who, id).await?;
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
        cluster::remove_node(&self.broker, &who, id, force).await?;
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
        if cluster::may_leave(&self.broker, id, false).await? {
            let replaced = node.replace(id, by).await;
            replaced.map_err(|why| refused(&why))?;
        }
        tracing::info!(%who, node = %id, %by, "node replacement requested");
        Ok(Response::new(work::watch(who, node, Work::Remove(id))))
    }

    async fn resize_cluster(
        &self,
        request: Request<proto::ResizeClusterRequest>,
    ) -> Result<Response<proto::ResizeClusterResponse>, Status> {
        let who = who(&request)?;
        let step = cluster::resize::step(&self.broker, &who, request.into_inner());
        step.await.map(Response::new)
    }

    async fn list_shards(
        &self,
        request: Request<proto::ListShardsRequest>,
    ) -> Result<Response<proto::ListShardsResponse>, Status> {
        who(&request)?;
        let overview = self.node()?.overview().await;
        let shards = status::of_shards(&overview, &self.broker.topology());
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
        tracing::info!(%who, %shard, %from, %to, "replica move requested");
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
        let requested = node.prefer_leader(shard, to).await;
        requested.map_err(|why| refused(&why))?;
        tracing::info!(%who, %shard, %to, "leadership transfer requested");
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
            let requested = node.lay_out_now().await;
            requested.map_err(|why| refused(&why))?;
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
        let response = recovery::shard::recover(&self.broker, &node, &request).await?;
        if response.recovered {
            let (shard, by) = (request.shard, request.node);
            tracing::warn!(%who, shard, node = by, "shard recovered by force");
        }
        Ok(Response::new(response))
    }

    async fn predict_loss(
        &self,
        request: Request<proto::PredictLossRequest>,
    ) -> Result<Response<proto::PredictLossResponse>, Status> {
        who(&request)?;
        let proto::PredictLossRequest { nodes, zone } = request.into_inner();
        cluster::predict_loss(&self.broker, nodes, &zone)
            .await
            .map(Response::new)
    }
}
