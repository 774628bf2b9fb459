//! The gRPC service `Links`, which defines, lists and restarts shovels and federation links.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use warren_broker_core::auth::identity::Identity;
use warren_broker_core::definitions::links::{Component, Uri, without_passwords};
use warren_broker_core::interchange;
use warren_broker_core::operations::links;
use warren_broker_core::topology::Topology;
use warren_protocol::ShortString;

use super::access::who;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::links_server::{Links, LinksServer};
use warren_runtime::broker::Broker;

/// The maximum number of queues in one call of `DescribeQueues`.
const DESCRIBED_MAX: usize = 1000;

pub(super) struct Service {
    broker: Arc<Broker>,
}

pub(super) fn server(broker: &Arc<Broker>) -> LinksServer<Service> {
    let broker = Arc::clone(broker);
    LinksServer::new(Service { broker }).max_decoding_message_size(super::MESSAGE_BYTES_LIMIT)
}

fn component(name: &str) -> Result<Component, Status> {
    Component::from_name(name).ok_or_else(|| {
        Status::invalid_argument(format!(
            "component '{name}' is not supported; use shovel, federation-upstream or \
             federation-upstream-set"
        ))
    })
}

impl Service {
    /// The empty name stands for all vhosts.
    fn check_vhost(&self, name: &str) -> Result<(), Status> {
        match name.is_empty() || self.broker.topology().vhost(name).is_some() {
            true => Ok(()),
            false => Err(Status::not_found(format!("no vhost '{name}'"))),
        }
    }
}

#[tonic::async_trait]
impl Links for Service {
    async fn set_link_parameter(
        &self,
        request: Request<proto::SetLinkParameterRequest>,
    ) -> Result<Response<proto::SetLinkParameterResponse>, Status> {
        let who = who(&request)?;
        let it = request.into_inner().parameter.unwrap_or_default();
        let key = (&*it.vhost, component(&it.component)?, &*it.name);
        let row = interchange::parameter_from_json(&it.value);
        let row = row.map_err(|cause| Status::invalid_argument(format!("value: {cause}")))?;
        let change = |topology: &Topology| links::set(topology, key, &row, &Identity::Operator);
        self.broker.change(change).await?;
        tracing::info!(?it.vhost, it.component, ?it.name, %who, "parameter set");
        Ok(Response::new(proto::SetLinkParameterResponse {}))
    }

    async fn clear_link_parameter(
        &self,
        request: Request<proto::ClearLinkParameterRequest>,
    ) -> Result<Response<proto::ClearLinkParameterResponse>, Status> {
        let who = who(&request)?;
        let it = request.into_inner();
        let key = (&*it.vhost, component(&it.component)?, &*it.name);
        self.broker
            .change(|topology: &Topology| links::clear(topology, key))
            .await?;
        tracing::info!(?it.vhost, it.component, ?it.name, %who, "parameter cleared");
        warren_links::await_removed(&self.broker, key).await;
        Ok(Response::new(proto::ClearLinkParameterResponse {}))
    }

    async fn list_link_parameters(
        &self,
        request: Request<proto::ListLinkParametersRequest>,
    ) -> Result<Response<proto::ListLinkParametersResponse>, Status> {
        who(&request)?;
        let wanted = request.into_inner();
        self.check_vhost(&wanted.vhost)?;
        let mut vhosts = Vec::from_iter(self.broker.topology().vhosts().cloned());
        vhosts.retain(|it| wanted.vhost.is_empty() || **it.name() == *wanted.vhost);
        vhosts.sort_by(|a, b| a.name().cmp(b.name()));
        let parameters = vhosts.iter().flat_map(|vhost| {
            vhost
                .link_parameters()
                .iter()
                .map(|it| proto::LinkParameter {
                    vhost: vhost.name().to_string(),
                    component: it.component.name().to_owned(),
                    name: it.name.clone(),
                    value: match wanted.with_credentials {
                        true => interchange::parameter_text(&it.row),
                        false => interchange::parameter_text(&without_passwords(&it.row)),
                    },
                })
        });
        let parameters = parameters.collect();
        Ok(Response::new(proto::ListLinkParametersResponse {
            parameters,
        }))
    }

    async fn list_links(
        &self,
        request: Request<proto::ListLinksRequest>,
    ) -> Result<Response<proto::ListLinksResponse>, Status> {
        who(&request)?;
        let vhost = request.into_inner().vhost;
        self.check_vhost(&vhost)?;
        let mut links = warren_links::list(&self.broker).await;
        links.retain(|it| vhost.is_empty() || it.vhost == vhost);
        Ok(Response::new(proto::ListLinksResponse { links }))
    }

    async fn restart_link(
        &self,
        request: Request<proto::RestartLinkRequest>,
    ) -> Result<Response<proto::RestartLinkResponse>, Status> {
        who(&request)?;
        let (id, links) = (
            request.into_inner().id,
            warren_links::list(&self.broker).await,
        );
        let link = links.iter().find(|it| it.id == id);
        let link = link.ok_or_else(|| Status::not_found(format!("no link with the id '{id}'")))?;
        let restarted = warren_links::restart(&self.broker, link).await;
        restarted.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(proto::RestartLinkResponse {}))
    }

    async fn describe_queues(
        &self,
        request: Request<proto::DescribeQueuesRequest>,
    ) -> Result<Response<proto::DescribeQueuesResponse>, Status> {
        who(&request)?;
        let proto::DescribeQueuesRequest { uri, names } = request.into_inner();
        let uri = Uri::parse(&uri);
        let uri = uri.map_err(|cause| Status::invalid_argument(format!("uri: {cause}")))?;
        if names.len() > DESCRIBED_MAX {
            let text = format!("cannot describe more than {DESCRIBED_MAX} queues in one call");
            return Err(Status::invalid_argument(text));
        }
        let names = names.iter().map(|it| ShortString::try_from(it.as_str()));
        let names = names.collect::<Result<Vec<_>, _>>();
        let names = names.map_err(|error| Status::invalid_argument(format!("names: {error}")))?;
        let found = warren_links::describe_queues(&self.broker, &uri, &names).await;
        let found = found.map_err(Status::failed_precondition)?.into_iter();
        let queues = found.map(|it| proto::DescribedQueue {
            name: it.queue.to_string(),
            ready: it.messages,
            consumers: it.consumers,
        });
        let queues = queues.collect();
        Ok(Response::new(proto::DescribeQueuesResponse { queues }))
    }
}
