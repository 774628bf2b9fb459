//! The service `Diagnostics`: the state, settings and certificates of the called node, and the
//! checks of `warren doctor`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::access::who;
use super::explain_access;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::diagnostics_server::Diagnostics;
use warren_cluster::task::spawn_blocking;
use warren_config::log_level;
use warren_config::protocols::OptionalProtocol;
use warren_runtime::audit::{Event, describe};
use warren_runtime::broker::{Broker, statistics};
use warren_runtime::control::{SET_LOG_LEVEL, SET_PROTOCOL, STOP};
use warren_runtime::doctor;
use warren_runtime::tasks::certificates;

const SETTING_BYTES_MAX: usize = 1024;
const SIGNING_KEY_BYTES_MAX: usize = 64 << 10;
/// The prefixes of keys that end in the name of a protocol, and in the id of a signing key.
const PROTOCOL: &str = "warren.protocols.";
const SIGNING_KEY: &str = "auth_oauth2.signing_keys.";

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

    async fn configure_node(
        &self,
        request: Request<proto::ConfigureNodeRequest>,
    ) -> Result<Response<proto::NodeDescription>, Status> {
        let who = who(&request)?;
        let proto::ConfigureNodeRequest { key, value } = request.into_inner();
        let event = || Event::new("node", "configure").name(self.broker.lane().node());
        describe(event());
        let is_signing_key = key.starts_with(SIGNING_KEY);
        let limit = match is_signing_key {
            true => SIGNING_KEY_BYTES_MAX,
            false => SETTING_BYTES_MAX,
        };
        if key.len() > SETTING_BYTES_MAX || value.len() > limit {
            return Err(Status::invalid_argument(format!(
                "the setting's key is longer than {SETTING_BYTES_MAX} bytes, or its value is \
                 longer than {limit} bytes"
            )));
        }
        let (broker, setting) = (Arc::clone(&self.broker), (key.clone(), value.clone()));
        spawn_blocking(move || configure(&broker, &setting.0, &setting.1))
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|it| Status::new(it.code(), format!("{key}: {}", it.message())))?;
        // Only an accepted value is known not to be a secret, and a signing key may be one.
        let value = if is_signing_key { "***".into() } else { value };
        tracing::info!(key, ?value, %who, "setting changed until the next restart");
        describe(event().with("setting", key).with("value", value));
        Ok(Response::new(description(&self.broker)))
    }

    async fn list_findings(
        &self,
        request: Request<proto::ListFindingsRequest>,
    ) -> Result<Response<proto::ListFindingsResponse>, Status> {
        who(&request)?;
        let findings = doctor::examine(&self.broker).await?;
        let checks = doctor::CHECKS.iter().map(|check| {
            let own = findings.iter().filter(|it| it.check == *check);
            proto::Check {
                name: check.name.to_owned(),
                category: check.category.to_owned(),
                is_error: check.is_error,
                fix: check.fix.to_owned(),
                findings: Vec::from_iter(own.map(|it| proto::Finding {
                    subject: it.subject.clone(),
                    message: it.message.clone(),
                })),
            }
        });
        let checks = checks.collect();
        Ok(Response::new(proto::ListFindingsResponse { checks }))
    }

    async fn explain_access(
        &self,
        request: Request<proto::ExplainAccessRequest>,
    ) -> Result<Response<proto::ExplainAccessResponse>, Status> {
        who(&request)?;
        explain_access::run(&self.broker, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn stop_node(
        &self,
        request: Request<proto::StopNodeRequest>,
    ) -> Result<Response<proto::NodeDescription>, Status> {
        let who = who(&request)?;
        describe(Event::new("node", "shutdown").name(self.broker.lane().node()));
        tracing::info!(%who, "shutdown requested");
        STOP.notify_one();
        Ok(Response::new(description(&self.broker)))
    }
}

fn configure(broker: &Broker, key: &str, value: &str) -> Result<(), Status> {
    let mut protocols = OptionalProtocol::ALL.into_iter();
    if let Some(protocol) = protocols.find(|it| key.strip_prefix(PROTOCOL) == Some(it.name())) {
        let is_enabled = value.parse();
        let is_enabled =
            is_enabled.map_err(|_| Status::invalid_argument("expected true or false"))?;
        let set = SET_PROTOCOL.get();
        let set = set.ok_or_else(|| Status::unavailable("the node is starting"))?;
        return set(protocol, is_enabled)
            .map_err(|it| Status::failed_precondition(format!("{it:#}")));
    }
    set_value(broker, key, value).map_err(Status::invalid_argument)
}

fn set_value(broker: &Broker, key: &str, value: &str) -> Result<(), String> {
    if let Some(id) = key.strip_prefix(SIGNING_KEY) {
        let backends = broker.backends();
        let backends = backends.ok_or("auth_backends does not list oauth2")?;
        return backends.add_signing_key(id, value);
    }
    match SET_LOG_LEVEL.get().filter(|_| key == "log.default.level") {
        Some(set) => set(&log_level(value)?).map_err(|error| error.to_string()),
        None => broker.set_alarm_threshold(key, value),
    }
}

fn absolute_text(path: &Path) -> String {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| PathBuf::from(path));
    absolute.display().to_string()
}

fn log_files(broker: &Broker) -> Vec<String> {
    let config = broker.config();
    let [console_level, _] = config.logging.levels();
    let console = (console_level != "off").then(|| "<stderr>".to_owned());
    let file = config.log_file().as_deref().map(absolute_text);
    file.into_iter().chain(console).collect()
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
    let topology = broker.topology();
    let os = match std::env::consts::OS {
        "linux" => "Linux",
        "macos" => "macOS",
        other => other,
    };
    let cores = std::thread::available_parallelism();
    let (used, limit) = statistics::descriptors();
    let config_files = broker.config().sources.files.iter();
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
        memory_limit_bytes: Some(broker.limits().memory),
        disk_free_limit_bytes: Some(broker.limits().disk_free),
        expected_nodes: broker.config().bootstrap_expect.map(u32::from),
        uptime_ms: broker.gauges().uptime().as_millis() as u64,
        disk_free_bytes: Some(broker.disk_free()).filter(|it| *it != u64::MAX),
        data_dir: broker.config().data_dir.display().to_string(),
        vhosts: topology.vhosts().count() as u64,
        queues: topology.vhosts().map(|it| it.queues().len() as u64).sum(),
        os: os.to_owned(),
        cpu_cores: Some(cores.map_or(1, |it| it.get() as u32)),
        file_descriptors: Some(proto::FileDescriptors {
            used,
            limit,
            connection_limit: broker.clients_max() as u64,
        }),
        log_files: log_files(broker),
        config_files: config_files.map(|it| absolute_text(it)).collect(),
    }
}
