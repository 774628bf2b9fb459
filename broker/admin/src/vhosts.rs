//! The gRPC service `Vhosts`, which manages vhosts and lists their contents.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use warren_broker_core::definitions::{VhostLimits, VhostRow};
use warren_broker_core::operations::{limits, vhosts};
use warren_broker_core::topology::{Topology, Vhost};

use super::access::who;
use super::{lists, quotas};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::vhosts_server::Vhosts;
use warren_runtime::broker::Broker;

pub(super) struct Service {
    pub(super) broker: Arc<Broker>,
}

#[tonic::async_trait]
impl Vhosts for Service {
    async fn add_vhost(
        &self,
        request: Request<proto::AddVhostRequest>,
    ) -> Result<Response<proto::AddVhostResponse>, Status> {
        let who = who(&request)?;
        let proto::Vhost {
            name,
            description,
            tags,
            default_queue_type,
            limits,
            tracing,
        } = request.into_inner().vhost.unwrap_or_default();
        let row = VhostRow {
            description,
            tags,
            default_queue_type,
            ..VhostRow::default()
        };
        let limits = limits_of(limits.unwrap_or_default())?;
        let change = |topology: &Topology| vhosts::add(topology, &name, &row, limits);
        self.broker.change(change).await?;
        if tracing {
            let change = |topology: &Topology| vhosts::set_tracing(topology, &name, true);
            self.broker.change(change).await?;
        }
        tracing::info!(vhost = ?name, %who, "vhost added");
        Ok(Response::new(proto::AddVhostResponse {}))
    }

    async fn change_vhost(
        &self,
        request: Request<proto::ChangeVhostRequest>,
    ) -> Result<Response<proto::ChangeVhostResponse>, Status> {
        let who = who(&request)?;
        let proto::ChangeVhostRequest {
            name,
            description,
            tags,
            default_queue_type,
            protected,
        } = request.into_inner();
        let change = |row: &mut VhostRow| {
            if let Some(description) = &description {
                row.description.clone_from(description);
            }
            if let Some(proto::VhostTags { tags }) = &tags {
                row.tags.clone_from(tags);
            }
            if let Some(kind) = &default_queue_type {
                row.default_queue_type.clone_from(kind);
            }
        };
        let change = |topology: &Topology| vhosts::change(topology, &name, change);
        self.broker.change(change).await?;
        if let Some(is_on) = protected {
            let protect = |topology: &Topology| vhosts::set_protection(topology, &name, is_on);
            self.broker.change(protect).await?;
        }
        tracing::info!(vhost = ?name, %who, "vhost changed");
        Ok(Response::new(proto::ChangeVhostResponse {}))
    }

    async fn delete_vhost(
        &self,
        request: Request<proto::DeleteVhostRequest>,
    ) -> Result<Response<proto::DeleteVhostResponse>, Status> {
        let who = who(&request)?;
        let name = request.into_inner().name;
        let Some(vhost) = self.broker.topology().vhost(&name).cloned() else {
            return Err(Status::not_found(format!("no vhost '{name}'")));
        };
        let unprotected = vhosts::check_unprotected(&vhost);
        unprotected.map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;
        let left = |topology: &Topology| vhosts::delete(topology, &name);
        self.broker.delete(left).await?;
        tracing::info!(vhost = ?name, %who, "vhost deleted");
        Ok(Response::new(proto::DeleteVhostResponse {}))
    }

    async fn list_queues(
        &self,
        request: Request<proto::ListContentsRequest>,
    ) -> Result<Response<proto::ListQueuesResponse>, Status> {
        who(&request)?;
        let queues = lists::of(&self.broker, &request.get_ref().vhost, lists::queues).await?;
        Ok(Response::new(proto::ListQueuesResponse { queues }))
    }

    async fn list_exchanges(
        &self,
        request: Request<proto::ListContentsRequest>,
    ) -> Result<Response<proto::ListExchangesResponse>, Status> {
        who(&request)?;
        let exchanges = lists::of(&self.broker, &request.get_ref().vhost, lists::exchanges).await?;
        Ok(Response::new(proto::ListExchangesResponse { exchanges }))
    }

    async fn list_bindings(
        &self,
        request: Request<proto::ListContentsRequest>,
    ) -> Result<Response<proto::ListBindingsResponse>, Status> {
        who(&request)?;
        let bindings = lists::of(&self.broker, &request.get_ref().vhost, lists::bindings).await?;
        Ok(Response::new(proto::ListBindingsResponse { bindings }))
    }

    async fn list_vhosts(
        &self,
        request: Request<proto::ListVhostsRequest>,
    ) -> Result<Response<proto::ListVhostsResponse>, Status> {
        who(&request)?;
        let topology = self.broker.topology();
        let vhost = |vhost: &Arc<Vhost>| {
            let row = vhost.row();
            proto::Vhost {
                name: vhost.name().to_string(),
                description: row.description.clone(),
                tags: row.tags.clone(),
                default_queue_type: row.default_queue_type.clone(),
                limits: Some(shown(vhost.limits())),
                tracing: vhost.is_traced(),
            }
        };
        let mut vhosts: Vec<proto::Vhost> = topology.vhosts().map(vhost).collect();
        vhosts.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(Response::new(proto::ListVhostsResponse {
            vhosts,
            default_queue_type: self.broker.config().default_queue_kind.name().to_owned(),
        }))
    }

    async fn set_vhost_limits(
        &self,
        request: Request<proto::SetVhostLimitsRequest>,
    ) -> Result<Response<proto::SetVhostLimitsResponse>, Status> {
        let who = who(&request)?;
        let proto::SetVhostLimitsRequest { name, limits } = request.into_inner();
        let limits = limits_of(limits.unwrap_or_default())?;
        let change = |topology: &Topology| limits::set_of_vhost(topology, &name, limits);
        self.broker.change(change).await?;
        tracing::info!(
            vhost = ?name, max_connections = limits.connections_max,
            max_queues = limits.queues_max, %who, "vhost limits set"
        );
        Ok(Response::new(proto::SetVhostLimitsResponse {}))
    }

    async fn list_quotas(
        &self,
        request: Request<proto::ListQuotasRequest>,
    ) -> Result<Response<proto::ListQuotasResponse>, Status> {
        who(&request)?;
        let (rows, missing) = self.broker.quota_usage().await;
        Ok(Response::new(proto::ListQuotasResponse {
            quotas: rows.iter().map(quotas::usage).collect(),
            unreachable_nodes: missing.iter().map(|it| it.0).collect(),
        }))
    }

    async fn set_vhost_tracing(
        &self,
        request: Request<proto::SetVhostTracingRequest>,
    ) -> Result<Response<proto::SetVhostTracingResponse>, Status> {
        let who = who(&request)?;
        let proto::SetVhostTracingRequest { name, tracing } = request.into_inner();
        let change = |topology: &Topology| vhosts::set_tracing(topology, &name, tracing);
        self.broker.change(change).await?;
        tracing::info!(vhost = ?name, is_on = tracing, %who, "vhost tracing set");
        Ok(Response::new(proto::SetVhostTracingResponse {}))
    }
}

fn limits_of(limits: proto::VhostLimits) -> Result<VhostLimits, Status> {
    Ok(VhostLimits {
        connections_max: limits.max_connections,
        queues_max: limits.max_queues,
        quotas: quotas::parse(limits.quotas)?,
    })
}

fn shown(limits: VhostLimits) -> proto::VhostLimits {
    proto::VhostLimits {
        max_connections: limits.connections_max,
        max_queues: limits.queues_max,
        quotas: quotas::shown(limits.quotas),
    }
}
