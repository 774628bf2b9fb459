//! The gRPC service `Mqtt`, which manages MQTT clients, retained messages, bans and traces.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::mqtt_server::{Mqtt, MqttServer};
use warren_runtime::broker::Broker;
use warren_runtime::devices::Devices;
use warren_runtime::messages::Caller;

use super::access::{Administrator, who};

type Answer<T> = Result<Response<T>, Status>;

pub(super) struct Service {
    broker: Arc<Broker>,
}

/// An imported retained message can have a body of up to `max_message_size`.
pub(super) fn server(broker: &Arc<Broker>) -> MqttServer<Service> {
    let limit = super::limit_with_body(broker);
    let broker = Arc::clone(broker);
    MqttServer::new(Service { broker }).max_decoding_message_size(limit)
}

impl Service {
    fn open(&self, who: &Administrator, vhost: &str) -> Result<Devices, Status> {
        let caller = Caller {
            user: None,
            vhost: vhost.into(),
            address: who.address(),
        };
        Devices::open(&self.broker, caller)
    }
}

#[tonic::async_trait]
impl Mqtt for Service {
    async fn list_mqtt_clients(
        &self,
        request: Request<proto::ListMqttClientsRequest>,
    ) -> Answer<proto::ListMqttClientsResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        devices.list_clients(&request).await.map(Response::new)
    }

    async fn get_mqtt_client(
        &self,
        request: Request<proto::GetMqttClientRequest>,
    ) -> Answer<proto::MqttClient> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        devices.client(&request.client_id).await.map(Response::new)
    }

    async fn disconnect_mqtt_client(
        &self,
        request: Request<proto::DisconnectMqttClientRequest>,
    ) -> Answer<proto::DisconnectMqttClientResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        let was_connected = devices.disconnect(&request.client_id).await?;
        let response = proto::DisconnectMqttClientResponse { was_connected };
        Ok(Response::new(response))
    }

    async fn end_mqtt_session(
        &self,
        request: Request<proto::EndMqttSessionRequest>,
    ) -> Answer<proto::EndMqttSessionResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        let was_connected = devices.end_session(&request.client_id).await?;
        let response = proto::EndMqttSessionResponse { was_connected };
        Ok(Response::new(response))
    }

    async fn list_retained(
        &self,
        request: Request<proto::ListRetainedRequest>,
    ) -> Answer<proto::ListRetainedResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        devices.list_retained(&request).await.map(Response::new)
    }

    async fn get_retained(
        &self,
        request: Request<proto::GetRetainedRequest>,
    ) -> Answer<proto::RetainedMessage> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        devices.retained(&request.topic).await.map(Response::new)
    }

    async fn delete_retained(
        &self,
        request: Request<proto::DeleteRetainedRequest>,
    ) -> Answer<proto::DeleteRetainedResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        devices.delete_retained(&request).await.map(Response::new)
    }

    async fn import_retained(
        &self,
        request: Request<proto::ImportRetainedRequest>,
    ) -> Answer<proto::ImportRetainedResponse> {
        who(&request)?;
        let proto::ImportRetainedRequest { vhost, messages } = request.into_inner();
        warren_runtime::backup::import_retained(&self.broker, &vhost, messages).await?;
        Ok(Response::new(proto::ImportRetainedResponse {}))
    }

    async fn list_mqtt_bans(
        &self,
        request: Request<proto::ListMqttBansRequest>,
    ) -> Answer<proto::ListMqttBansResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        devices.list_bans(&request.after).map(Response::new)
    }

    async fn create_mqtt_ban(
        &self,
        request: Request<proto::CreateMqttBanRequest>,
    ) -> Answer<proto::MqttBan> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        devices.ban(&request, who.name()).await.map(Response::new)
    }

    async fn delete_mqtt_ban(
        &self,
        request: Request<proto::DeleteMqttBanRequest>,
    ) -> Answer<proto::DeleteMqttBanResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        devices.lift_ban(&request.r#type, &request.value).await?;
        Ok(Response::new(proto::DeleteMqttBanResponse {}))
    }

    async fn list_mqtt_traces(
        &self,
        request: Request<proto::ListMqttTracesRequest>,
    ) -> Answer<proto::ListMqttTracesResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let traces = self.open(&who, &request.vhost)?.list_traces();
        Ok(Response::new(proto::ListMqttTracesResponse { traces }))
    }

    async fn start_mqtt_trace(
        &self,
        request: Request<proto::StartMqttTraceRequest>,
    ) -> Answer<proto::MqttTrace> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        let started = devices.start_trace(&request.client_id, request.seconds, who.name());
        started.await.map(Response::new)
    }

    async fn read_mqtt_trace(
        &self,
        request: Request<proto::ReadMqttTraceRequest>,
    ) -> Answer<proto::ReadMqttTraceResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        let read = devices.read_trace(&request.client_id, &request.cursor);
        read.await.map(Response::new)
    }

    async fn delete_mqtt_trace(
        &self,
        request: Request<proto::DeleteMqttTraceRequest>,
    ) -> Answer<proto::DeleteMqttTraceResponse> {
        let (who, request) = (who(&request)?, request.into_inner());
        let devices = self.open(&who, &request.vhost)?;
        devices.delete_trace(&request.client_id).await?;
        Ok(Response::new(proto::DeleteMqttTraceResponse {}))
    }
}
