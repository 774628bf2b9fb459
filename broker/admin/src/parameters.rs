//! The gRPC service `Parameters`, which sets, clears and lists global parameters.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use warren_broker_core::interchange;
use warren_broker_core::operations::parameters;
use warren_broker_core::topology::Topology;

use super::access::who;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::parameters_server::Parameters;
use warren_runtime::broker::Broker;

pub(super) struct Service {
    pub(super) broker: Arc<Broker>,
}

#[tonic::async_trait]
impl Parameters for Service {
    async fn set_parameter(
        &self,
        request: Request<proto::SetParameterRequest>,
    ) -> Result<Response<proto::SetParameterResponse>, Status> {
        let who = who(&request)?;
        let proto::Parameter { name, value } = request.into_inner().parameter.unwrap_or_default();
        let row = interchange::parameter_from_json(&value);
        let row = row.map_err(|cause| Status::invalid_argument(format!("value: {cause}")))?;
        let change = |_: &Topology| parameters::set(&name, &row);
        self.broker.change(change).await?;
        tracing::info!(?name, %who, "parameter set");
        Ok(Response::new(proto::SetParameterResponse {}))
    }

    async fn clear_parameter(
        &self,
        request: Request<proto::ClearParameterRequest>,
    ) -> Result<Response<proto::ClearParameterResponse>, Status> {
        let who = who(&request)?;
        let name = request.into_inner().name;
        let change = |topology: &Topology| parameters::clear(topology, &name);
        self.broker.change(change).await?;
        tracing::info!(?name, %who, "parameter cleared");
        Ok(Response::new(proto::ClearParameterResponse {}))
    }

    async fn list_parameters(
        &self,
        request: Request<proto::ListParametersRequest>,
    ) -> Result<Response<proto::ListParametersResponse>, Status> {
        who(&request)?;
        let topology = self.broker.topology();
        let parameters = topology.global_parameters();
        let parameters = parameters.map(|(name, row)| proto::Parameter {
            name: name.to_string(),
            value: interchange::parameter_text(row),
        });
        let parameters = parameters.collect();
        Ok(Response::new(proto::ListParametersResponse { parameters }))
    }
}
