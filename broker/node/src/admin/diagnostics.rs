//! The service `Diagnostics`: the node that is asked, and its certificates.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::access::who;
use crate::audit::{Event, describe};
use crate::broker::Broker;
use crate::proto::admin_v1 as proto;
use crate::proto::admin_v1::diagnostics_server::Diagnostics;
use crate::tasks::certificates;

pub(super) struct Service {
    pub(super) broker: Arc<Broker>,
}

#[tonic::async_trait]
impl Diagnostics for Service {
    async fn describe_node(
        &self,
        request: Request<proto::DescribeNodeRequest>,
    ) -> Result<Response<proto::NodeDescription>, Status> {
        who(&request)?;
        Ok(Response::new(description(&self.broker)))
    }

    async fn reload_certificates(
        &self,
        request: Request<proto::ReloadCertificatesRequest>,
    ) -> Result<Response<proto::NodeDescription>, Status> {
        who(&request)?;
        describe(Event::new("certificate", "reload"));
        let mut failed = Vec::new();
        for (protocol, tls) in certificates::all(&self.broker) {
            failed.extend(
                certificates::reload(&self.broker, protocol, &tls)
                    .await
                    .err(),
            );
        }
        if !failed.is_empty() {
            return Err(Status::failed_precondition(failed.join("; ")));
        }
        Ok(Response::new(description(&self.broker)))
    }
}

fn description(broker: &Broker) -> proto::NodeDescription {
    let listeners = broker.open_ports().map(|port| proto::Listener {
        protocol: port.names().protocol.to_owned(),
        address: port.address.to_string(),
        certificate_expiry: port
            .tls
            .as_ref()
            .and_then(|tls| Some(tls.loaded().expiry()?.timestamp())),
    });
    proto::NodeDescription {
        name: broker.config().node_name.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
        running: broker.is_running(),
        serving: broker.serves(),
        alarms: broker.alarms().resources().map(String::from).collect(),
        listeners: listeners.collect(),
        connections: broker.sessions().count() as u64,
        resident_bytes: broker.resident(),
    }
}
