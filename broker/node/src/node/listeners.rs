//! Binds all of a node's ports at startup, and starts listening on each when its service is ready.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use serde_json::json;
use tokio::net::TcpListener;
use warren_cluster::files;

use super::telemetry;
use warren_config::Config;
use warren_config::limits::TcpOptions;
use warren_config::protocols::OptionalProtocol;
use warren_net::listener::{self, Bound};
use warren_runtime::ports::{Port, Service};

/// Sockets that are bound but not served yet.
pub(super) struct Listeners(Vec<(Port, Bound)>);

impl Listeners {
    pub(super) fn bind(config: &Config) -> anyhow::Result<Self> {
        Self::bind_ports(config, Port::configured(config)?)
    }

    pub(super) fn bind_ports(config: &Config, ports: Vec<Port>) -> anyhow::Result<Self> {
        let bound = ports.into_iter().map(|port| {
            let mut bound = listener::bind(port.address, port.names().setting)?;
            let options = match port.service {
                Service::Amqp => config.limits.tcp,
                Service::Optional(protocol) => config.protocols.listener(protocol).tcp,
                _ => TcpOptions::default(),
            };
            bound
                .configure(options)
                .context("cannot apply tcp_listen_options")?;
            if port.service == Service::Optional(OptionalProtocol::Stream) {
                bound.limit_segments();
            }
            let address = bound.address()?;
            Ok((Port { address, ..port }, bound))
        });
        bound.collect::<anyhow::Result<_>>().map(Self)
    }

    /// The bound addresses of the ports that are not open yet.
    pub(super) fn ports(&self) -> Vec<Port> {
        self.0.iter().map(|(port, _)| port.clone()).collect()
    }

    /// Opens the ports of a service, each with an equal share of `connections`.
    pub(super) fn share(
        &mut self,
        service: Service,
        connections: usize,
    ) -> anyhow::Result<Vec<(Port, TcpListener, usize)>> {
        let open = self.open(service)?;
        let limit = connections / open.len().max(1);
        Ok(open.into_iter().map(|it| (it.0, it.1, limit)).collect())
    }

    pub(super) fn open(&mut self, service: Service) -> anyhow::Result<Vec<(Port, TcpListener)>> {
        let wanted = self.0.extract_if(.., |(port, _)| port.service == service);
        wanted
            .map(|(port, bound)| Ok((port, bound.listen()?)))
            .collect()
    }
}

/// Adds the cluster port, and moves the ports with TLS to the end.
pub(super) fn add_cluster_port(ports: &mut Vec<Port>, address: SocketAddr) {
    ports.push(Port {
        service: Service::Cluster,
        address,
        tls: None,
    });
    ports.sort_by_key(|port| port.tls.is_some());
}

/// A full disk must not stop the start, because only a running node lets consumers free space.
fn write_node_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let Err(error) = files::write(path, bytes) else {
        return Ok(());
    };
    if !matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    ) {
        return Err(error);
    }
    // Overwriting the file of the last start needs no new block on most file systems.
    let overwritten = File::options().write(true).open(path).and_then(|mut file| {
        file.write_all(bytes)?;
        file.set_len(bytes.len() as u64)
    });
    if let Err(error) = overwritten {
        tracing::warn!(%error, "cannot update node.json; commands may need the node's address");
    }
    Ok(())
}

/// The name and address of the first port of each kind.
fn first_ports(ports: &[Port]) -> Vec<(&'static str, SocketAddr)> {
    let mut first: Vec<(&str, SocketAddr)> = Vec::new();
    for port in ports {
        let name = port.names().own;
        if first.iter().all(|it| it.0 != name) {
            first.push((name, port.address));
        }
    }
    first
}

/// Writes `node.json`.
pub(super) fn publish_ports(config: &Config, ports: &[Port]) -> anyhow::Result<()> {
    let mut document = json!({ "node": config.node_name, "pid": std::process::id() });
    for (name, address) in first_ports(ports) {
        document[name] = address.to_string().into();
    }
    let path = config.data_dir.join("node.json");
    write_node_file(&path, format!("{document:#}\n").as_bytes())
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Writes `node.json` and the `ready` line.
pub(super) fn announce(config: &Config, ports: &[Port]) -> anyhow::Result<()> {
    publish_ports(config, ports)?;
    let mut line = format!("ready node={}", config.node_name);
    for (name, address) in first_ports(ports) {
        line += &format!(" {name}={address}");
    }
    for port in ports.iter().filter(|it| it.service == Service::Http) {
        tracing::info!("web console at {}{}/", origin(port), config.path_prefix);
    }
    telemetry::announce(line);
    if config.is_drop_in {
        super::supervisor::notify_ready();
        // The line that test containers wait for.
        telemetry::announce("Server startup complete".to_owned());
    }
    Ok(())
}

/// The scheme, host and port at which a browser on this machine reaches a listener.
fn origin(port: &Port) -> String {
    let scheme = if port.tls.is_some() { "https" } else { "http" };
    match port.address.ip().is_unspecified() {
        true => format!("{scheme}://localhost:{}", port.address.port()),
        false => format!("{scheme}://{}", port.address),
    }
}
