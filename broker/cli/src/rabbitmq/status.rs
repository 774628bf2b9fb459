//! RabbitMQ-compatible subcommands that describe a node and its cluster.
//!
//! The text has RabbitMQ's headings and labels, because scripts search for them.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use clap::Subcommand;
use serde_json::{Value, json};

use super::checks::{cluster_status, names, reachable_nodes, running};
use super::{Call, clients, contents, plugins, vhosts};
use crate::output::{self, cell, printable};
use warren_api::admin_v1::diagnostics_client::DiagnosticsClient;
use warren_api::admin_v1::{self as proto, NodeState};
use warren_config::rabbitmq::RABBITMQ_VERSION;
use warren_config::rabbitmq::plugins::FEATURE_FLAGS;

/// `cluster_status` omits the details of a node that does not respond within this time.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Subcommand)]
#[command(rename_all = "snake_case")]
pub(super) enum Action {
    /// Show the node's status.
    Status,
    /// List the node's listeners.
    Listeners,
    /// Show the cluster's nodes.
    ClusterStatus,
    /// List the alarms of all reachable nodes.
    Alarms,
    /// Show the status, the clients, and the queues, exchanges and bindings of all vhosts.
    Report,
}

pub(super) async fn run(verb: Action, call: &Call) -> Result<()> {
    match verb {
        Action::Status => node_status(call).await,
        Action::Listeners => {
            let node = running(call).await?;
            let all = listeners(&node);
            if call.output.is_json() {
                let facts = json!({ "result": "ok", "node": node.name, "listeners": all });
                return Ok(output::json(&facts)?);
            }
            call.output
                .banner(format!("Listing the listeners of node {}", node.name));
            let lines = all
                .iter()
                .map(|it| format!("Interface: {}", listener_text(it)));
            Ok(output::lines(lines.collect())?)
        }
        Action::ClusterStatus => cluster(call).await,
        Action::Alarms => {
            let nodes = reachable_nodes(call).await?;
            let all = Vec::from_iter(nodes.iter().flat_map(alarms));
            if call.output.is_json() {
                let node = running(call).await?.name;
                let facts = json!({ "result": "ok", "node": node, "alarms": all });
                return Ok(output::json(&facts)?);
            }
            match all.is_empty() {
                true => call.output.passed("The cluster reported no alarms"),
                false => Ok(output::lines(all.iter().map(alarm_text).collect())?),
            }
        }
        Action::Report => report(call).await,
    }
}

async fn report(call: &Call) -> Result<()> {
    node_status(call).await?;
    cluster(call).await?;
    let columns = Vec::new;
    clients::run(
        clients::Action::ListConnections { columns: columns() },
        call,
    )
    .await?;
    clients::run(clients::Action::ListChannels { columns: columns() }, call).await?;
    for vhost in vhosts::all(call).await? {
        let call = Call {
            vhost: Some(vhost.name),
            ..call.clone()
        };
        for verb in [
            contents::Action::ListQueues(contents::Listing::default()),
            contents::Action::ListExchanges { columns: columns() },
            contents::Action::ListBindings { columns: columns() },
        ] {
            contents::run(verb, &call).await?;
        }
    }
    Ok(())
}

fn purpose(protocol: &str) -> &str {
    match protocol {
        "amqp" => "AMQP 0-9-1 and AMQP 1.0",
        "amqp/ssl" => "AMQP 0-9-1 and AMQP 1.0 over TLS",
        "clustering" => "inter-node and CLI tool communication",
        "http" => "HTTP API",
        "https" => "HTTP API over TLS (HTTPS)",
        "mqtt" => "MQTT",
        "stomp" => "STOMP",
        other => other,
    }
}

fn listeners(node: &proto::NodeDescription) -> Vec<Value> {
    let listener = |it: &proto::Listener| {
        let address: SocketAddr = it.address.parse().ok()?;
        let (interface, _) = it.address.rsplit_once(':')?;
        Some(json!({
            "node": node.name,
            "protocol": it.protocol,
            "interface": interface,
            "port": address.port(),
            "purpose": purpose(&it.protocol),
        }))
    };
    node.listeners.iter().filter_map(listener).collect()
}

/// The text that follows the label of the interface.
fn listener_text(listener: &Value) -> String {
    let [interface, port, protocol, purpose] =
        ["interface", "port", "protocol", "purpose"].map(|it| cell(&listener[it]));
    format!("{interface}, port: {port}, protocol: {protocol}, purpose: {purpose}")
}

fn alarms(node: &proto::NodeDescription) -> Vec<Value> {
    let alarm = |it| json!({ "type": "resource_limit", "node": node.name, "resource": it });
    node.alarms.iter().map(alarm).collect()
}

fn alarm_text(alarm: &Value) -> String {
    let resource = match alarm["resource"].as_str() {
        Some("disk") => "Free disk space",
        _ => "Memory",
    };
    format!("{resource} alarm on node {}", cell(&alarm["node"]))
}

fn gigabytes(bytes: Option<u64>) -> String {
    let text = |bytes| format!("{} gb", (bytes as f64 / 1e5).round() / 1e4);
    bytes.map_or_else(|| "unknown".to_owned(), text)
}

/// Prints each heading and its lines, with empty lines in between.
fn sections<const N: usize>(all: [(&str, Vec<String>); N]) -> Result<()> {
    let text = all.map(|(heading, lines)| match lines.is_empty() {
        true => format!("{heading}\n\n(none)"),
        false => {
            let lines = Vec::from_iter(lines.iter().map(|it| printable(it)));
            format!("{heading}\n\n{}", lines.join("\n"))
        }
    });
    Ok(writeln!(io::stdout(), "{}", text.join("\n\n"))?)
}

fn bullets(items: &[String]) -> Vec<String> {
    items.iter().map(|it| format!(" * {it}")).collect()
}

/// A node before 0.5.0 does not report its operating system.
fn os(node: &proto::NodeDescription) -> Option<&str> {
    Some(node.os.as_str()).filter(|it| !it.is_empty())
}

fn status_json(node: &proto::NodeDescription) -> Value {
    let descriptors = node.file_descriptors.as_ref().map(|it| {
        json!({
            "total_used": it.used,
            "total_limit": it.limit,
            "sockets_used": node.connections,
            "sockets_limit": it.connection_limit,
        })
    });
    json!({
        "node": node.name,
        "pid": node.pid,
        "os": os(node),
        "uptime": node.uptime_ms / 1000,
        "product_name": "Warren",
        "product_version": node.version,
        "rabbitmq_version": RABBITMQ_VERSION,
        "is_under_maintenance": !node.serving,
        "data_directory": node.data_dir,
        "config_files": node.config_files,
        "log_files": node.log_files,
        "file_descriptors": descriptors,
        "active_plugins": plugins::active(node),
        "tags": [],
        "alarms": alarms(node),
        "listeners": listeners(node),
        "memory": { "total": { "rss": node.resident_bytes } },
        "vm_memory_calculation_strategy": "rss",
        "vm_memory_high_watermark_limit": node.memory_limit_bytes,
        "disk_free": node.disk_free_bytes,
        "disk_free_limit": node.disk_free_limit_bytes,
        "totals": {
            "connection_count": node.connections,
            "queue_count": node.queues,
            "virtual_host_count": node.vhosts,
        },
    })
}

async fn node_status(call: &Call) -> Result<()> {
    let node = running(call).await?;
    if call.output.is_json() {
        return Ok(output::json(&status_json(&node))?);
    }
    call.output.banner(format!("Status of node {}", node.name));
    let runtime = vec![
        format!("OS PID: {}", node.pid),
        format!("OS: {}", os(&node).unwrap_or("unknown")),
        format!("Uptime (seconds): {}", node.uptime_ms / 1000),
        format!("Is under maintenance?: {}", !node.serving),
        "Product name: Warren".to_owned(),
        format!("Product version: {}", node.version),
        format!("RabbitMQ version: {RABBITMQ_VERSION}"),
        format!("Node name: {}", node.name),
    ];
    let memory = vec![
        format!(
            "Total memory used: {}",
            gigabytes(Some(node.resident_bytes))
        ),
        "Calculation strategy: rss".to_owned(),
        format!(
            "Memory high watermark setting: {}",
            gigabytes(node.memory_limit_bytes)
        ),
    ];
    let disk = vec![
        format!(
            "Low free disk space watermark: {}",
            gigabytes(node.disk_free_limit_bytes)
        ),
        format!("Free disk space: {}", gigabytes(node.disk_free_bytes)),
    ];
    let totals = vec![
        format!("Connection count: {}", node.connections),
        format!("Queue count: {}", node.queues),
        format!("Virtual host count: {}", node.vhosts),
    ];
    let descriptors = node.file_descriptors.iter();
    let descriptors = descriptors.map(|it| format!("Total: {}, limit: {}", it.used, it.limit));
    let active = plugins::active(&node).into_iter();
    let listener = |it| format!("Interface: {}", listener_text(it));
    sections([
        ("Runtime", runtime),
        ("Plugins", active.map(|it| format!(" * {it}")).collect()),
        (
            "Data directory",
            vec![format!("Node data directory: {}", node.data_dir)],
        ),
        ("Config files", bullets(&node.config_files)),
        ("Log file(s)", bullets(&node.log_files)),
        ("Alarms", alarms(&node).iter().map(alarm_text).collect()),
        ("Memory", memory),
        ("File Descriptors", descriptors.collect()),
        ("Free Disk Space", disk),
        ("Totals", totals),
        ("Listeners", listeners(&node).iter().map(listener).collect()),
    ])
}

/// The descriptions of the reachable nodes. A failure causes only a warning, because people ask for
/// the cluster's status when nodes fail.
async fn describe_all(
    status: &proto::ClusterStatusResponse,
    call: &Call,
) -> Result<Vec<proto::NodeDescription>> {
    let here = call.target().await?;
    let mut all = Vec::new();
    for node in status.nodes.iter().filter(|it| it.reachable) {
        let other = node.addresses.first();
        let other = other.filter(|_| node.id != status.answered_by);
        let target = other.map_or_else(|| here.clone(), |it| here.at(it.clone()));
        let describe = async {
            let mut client = DiagnosticsClient::new(target.connect().await.ok()?);
            let request = proto::DescribeNodeRequest {};
            client.describe_node(request).await.ok()
        };
        match tokio::time::timeout(PEER_TIMEOUT, describe).await {
            Ok(Some(description)) => all.push(description.into_inner()),
            _ => eprintln!(
                "warning: the alarms and listeners of {} are missing, because it did not respond",
                printable(&node.name)
            ),
        }
    }
    Ok(all)
}

fn maintenance(node: &proto::NodeStatus, described: &[proto::NodeDescription]) -> &'static str {
    let refuses = |it: &proto::NodeDescription| it.name == node.name && it.running && !it.serving;
    match node.state() != NodeState::Active || described.iter().any(refuses) {
        true => "under maintenance",
        false => "not under maintenance",
    }
}

/// The names of the nodes with their numbers of CPU cores. A node before 0.5.0 is omitted.
fn cpu_cores(described: &[proto::NodeDescription]) -> Vec<(&str, u32)> {
    described
        .iter()
        .filter_map(|it| Some((it.name.as_str(), it.cpu_cores?)))
        .collect()
}

fn cluster_json(
    status: &proto::ClusterStatusResponse,
    described: &[proto::NodeDescription],
) -> Value {
    let members = names(status, |_| true);
    let reachable = names(status, |it| it.reachable);
    let version = json!({ "rabbitmq_name": "Warren", "rabbitmq_version": RABBITMQ_VERSION });
    let nodes = status.nodes.iter();
    let states = nodes.map(|it| (&it.name, maintenance(it, described)));
    json!({
        "cluster_name": status.name,
        "disk_nodes": members,
        "ram_nodes": [],
        "cluster_tags": [],
        "feature_flags": FEATURE_FLAGS.map(plugins::feature_flag),
        "running_nodes": reachable,
        "versions": Value::from_iter(reachable.iter().map(|it| (*it, version.clone()))),
        "cpu_cores": Value::from_iter(cpu_cores(described)),
        "maintenance_status": Value::from_iter(states),
        "alarms": Vec::from_iter(described.iter().flat_map(alarms)),
        // The sides of a partition never diverge, which is what RabbitMQ reports here.
        "partitions": {},
        "listeners": Value::from_iter(described.iter().map(|it| (&it.name, listeners(it)))),
    })
}

async fn cluster(call: &Call) -> Result<()> {
    let status = cluster_status(call).await?;
    let described = describe_all(&status, call).await?;
    if call.output.is_json() {
        return Ok(output::json(&cluster_json(&status, &described))?);
    }
    let all_alarms = Vec::from_iter(described.iter().flat_map(alarms));
    let members = names(&status, |_| true);
    let reachable = names(&status, |it| it.reachable);
    let cores = cpu_cores(&described);
    let total_cores: u64 = cores.iter().map(|it| u64::from(it.1)).sum();
    let basics = vec![
        format!("Cluster name: {}", status.name),
        format!("Total CPU cores available cluster-wide: {total_cores}"),
    ];
    let cores = cores
        .iter()
        .map(|(node, cores)| format!("Node: {node}, available CPU cores: {cores}"));
    let own = status.nodes.iter().find(|it| it.id == status.answered_by);
    let own = own.map_or("", |it| &it.name);
    call.output.banner(format!("Cluster status of node {own}"));
    let state = |it: &proto::NodeStatus| {
        format!("Node: {}, status: {}", it.name, maintenance(it, &described))
    };
    let version = |it: &proto::NodeDescription| format!("{}: Warren {}", it.name, it.version);
    let listener = |it: Value| {
        format!(
            "Node: {}, interface: {}",
            cell(&it["node"]),
            listener_text(&it)
        )
    };
    sections([
        ("Basics", basics),
        (
            "Disk Nodes",
            members.into_iter().map(String::from).collect(),
        ),
        (
            "Running Nodes",
            reachable.into_iter().map(String::from).collect(),
        ),
        ("Versions", described.iter().map(version).collect()),
        ("CPU Cores", cores.collect()),
        (
            "Maintenance status",
            status.nodes.iter().map(state).collect(),
        ),
        ("Alarms", all_alarms.iter().map(alarm_text).collect()),
        ("Network Partitions", Vec::new()),
        (
            "Listeners",
            described.iter().flat_map(listeners).map(listener).collect(),
        ),
    ])
}
