//! Forms clusters of one to five nodes, with each way of finding peers and of giving the expected
//! size. Each cluster must serve clients, report no problem and log no warning.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;

use crate::broker::{Node, Running};
use crate::client::{Client, Kind};
use crate::cluster::net::replace_hosts_file;
use crate::folder::Folder;
use crate::formation::await_ready;
use crate::{Context, admin};

pub(crate) const TESTS: crate::Tests = crate::Tests {
    gate: crate::tests![
        new_cluster_of_two_listed_nodes_serves,
        new_cluster_of_four_nodes_behind_one_name_serves,
    ],
    long: crate::tests![
        new_cluster_forms_from_addresses,
        new_cluster_forms_from_one_name,
        new_cluster_forms_from_classic_config,
        new_cluster_forms_from_dns,
        new_cluster_forms_on_kubernetes,
        new_cluster_forms_from_a_token_file,
    ],
    external: crate::tests![],
};

const SIZES: RangeInclusive<usize> = 1..=5;
/// The name that resolves to all nodes, like that of a headless Service.
const SERVICE: &str = "warren.test";
/// All nodes have the same ports, because RabbitMQ's peer discovery names only hosts.
const PORTS: [u16; 4] = [5672, 15672, 15692, 25672];
/// These warnings are true on a busy machine, because they report a wait of several seconds.
const WARNINGS_OF_DELAYS: [&str; 3] = [
    "not a member of a cluster: ",
    "link: peer unreachable",
    "waiting for a token in ",
];

/// How the nodes find each other.
#[derive(Clone, Copy, Debug)]
enum Peers {
    Addresses,
    /// `warren.join` has one name for all nodes.
    Name,
    ClassicConfig,
    Dns,
    Kubernetes,
    TokenFile,
}

/// The setting that gives the expected size.
#[derive(Clone, Copy, Debug)]
enum Size {
    BootstrapExpect,
    Hint,
    /// The size is the length of the list of nodes, or unknown.
    Unset,
}

fn new_cluster_of_two_listed_nodes_serves(context: &Context, runtime: &Runtime) -> Result<()> {
    form_all(
        context,
        runtime,
        Peers::ClassicConfig,
        &[Size::Unset],
        2..=2,
    )
}

fn new_cluster_of_four_nodes_behind_one_name_serves(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    form_all(context, runtime, Peers::Dns, &[Size::Hint], 4..=4)
}

fn new_cluster_forms_from_addresses(context: &Context, runtime: &Runtime) -> Result<()> {
    let settings = [Size::BootstrapExpect];
    form_all(context, runtime, Peers::Addresses, &settings, SIZES)
}

fn new_cluster_forms_from_one_name(context: &Context, runtime: &Runtime) -> Result<()> {
    let settings = [Size::BootstrapExpect];
    form_all(context, runtime, Peers::Name, &settings, SIZES)
}

fn new_cluster_forms_from_classic_config(context: &Context, runtime: &Runtime) -> Result<()> {
    let settings = [Size::Unset, Size::Hint, Size::BootstrapExpect];
    form_all(context, runtime, Peers::ClassicConfig, &settings, SIZES)
}

fn new_cluster_forms_from_dns(context: &Context, runtime: &Runtime) -> Result<()> {
    let settings = [Size::Hint, Size::BootstrapExpect];
    form_all(context, runtime, Peers::Dns, &settings, SIZES)
}

fn new_cluster_forms_on_kubernetes(context: &Context, runtime: &Runtime) -> Result<()> {
    let settings = [Size::Hint, Size::BootstrapExpect];
    form_all(context, runtime, Peers::Kubernetes, &settings, SIZES)
}

fn new_cluster_forms_from_a_token_file(context: &Context, runtime: &Runtime) -> Result<()> {
    let settings = [Size::Unset, Size::BootstrapExpect];
    form_all(context, runtime, Peers::TokenFile, &settings, SIZES)
}

fn form_all(
    context: &Context,
    runtime: &Runtime,
    peers: Peers,
    settings: &[Size],
    counts: RangeInclusive<usize>,
) -> Result<()> {
    let folder = Folder::new("new-cluster-names")?;
    let hosts = folder.path().join("hosts");
    fs::write(&hosts, "")?;
    replace_hosts_file(&hosts)?;
    for count in counts {
        let lines = (0..count).map(|at| format!("{} {} {SERVICE}", ip(at), host(at)));
        fs::write(&hosts, Vec::from_iter(lines).join("\n") + "\n")?;
        for size in settings {
            form(context, runtime, (peers, *size), count)
                .with_context(|| format!("{count} nodes with {peers:?} and {size:?}"))?;
        }
    }
    Ok(())
}

fn ip(at: usize) -> String {
    format!("127.0.0.{}", at + 11)
}

fn host(at: usize) -> String {
    format!("node-{at}.{SERVICE}")
}

fn node_name(at: usize) -> String {
    format!("rabbit@{}", host(at))
}

fn form(context: &Context, runtime: &Runtime, way: (Peers, Size), count: usize) -> Result<()> {
    let folder = Folder::new("new-cluster")?;
    let mut nodes = Vec::new();
    for at in 0..count {
        let mut node = Node::at(context, &format!("new-cluster-{at}"), &ip(at), PORTS)?;
        configure(&mut node, way, (at, count), folder.path());
        nodes.push(node);
    }
    let starting = nodes.iter().map(Node::spawn).collect::<Result<Vec<_>>>()?;
    let running = starting.into_iter().zip(&nodes);
    let running = running.map(|(it, node)| await_ready(it, node));
    let running = running.collect::<Result<Vec<_>>>()?;
    // A resize to the present size waits until all replicas and leaders are in place.
    admin::done(&nodes[0], &["cluster", "resize", &count.to_string()])?;
    admin::done(&nodes[0], &["cluster", "check", "--redundancy"])?;
    runtime.block_on(check_messages(&nodes))?;
    // The logs are read first, because each node that stops makes the others warn.
    nodes.iter().try_for_each(check_log)?;
    running.into_iter().try_for_each(Running::kill)
}

fn configure(node: &mut Node, way: (Peers, Size), (at, count): (usize, usize), shared: &Path) {
    const BACKEND: &str = "WARREN_CLUSTER_FORMATION_PEER_DISCOVERY_BACKEND";
    let all = |name: &dyn Fn(usize) -> String| Vec::from_iter((0..count).map(name)).join(",");
    let address = |host: &str| format!("{host}:{}", PORTS[3]);
    node.set("WARREN_NODE_NAME", node_name(at));
    node.set("WARREN_CLUSTER_SHARDS", "6");
    if !matches!(way.0, Peers::TokenFile) {
        node.set("WARREN_CLUSTER_SECRET", "a secret that all nodes share");
    }
    match way.0 {
        Peers::Addresses => node.set("WARREN_JOIN", all(&|it| address(&ip(it)))),
        Peers::Name => node.set("WARREN_JOIN", address(SERVICE)),
        Peers::ClassicConfig => {
            node.set(BACKEND, "classic_config");
            node.set(
                "WARREN_CLUSTER_FORMATION_CLASSIC_CONFIG_NODES",
                all(&node_name),
            );
        }
        Peers::Dns => {
            node.set(BACKEND, "dns");
            node.set("WARREN_CLUSTER_FORMATION_DNS_HOSTNAME", SERVICE);
        }
        Peers::Kubernetes => node.set(BACKEND, "k8s"),
        Peers::TokenFile => {
            let token = shared.join("token");
            node.set("WARREN_BOOTSTRAP_TOKEN_FILE", token.to_string_lossy());
            if at > 0 {
                node.set("WARREN_JOIN", address(&ip(0)));
            }
        }
    }
    let key = match way.1 {
        Size::BootstrapExpect => "WARREN_BOOTSTRAP_EXPECT",
        Size::Hint => "WARREN_CLUSTER_FORMATION_TARGET_CLUSTER_SIZE_HINT",
        Size::Unset => return,
    };
    node.set(key, count.to_string());
}

/// Each node confirms a message, and the next node delivers it.
async fn check_messages(nodes: &[Node]) -> Result<()> {
    for (at, node) in nodes.iter().enumerate() {
        let queue = format!("q{at}");
        let publisher = Client::connect(&node.uri()).await?;
        publisher.declare(&queue, Kind::Durable).await?;
        publisher.publish(&queue, b"body").await?;
        publisher.close().await?;
        let consumer = Client::connect(&nodes[(at + 1) % nodes.len()].uri()).await?;
        let message = consumer.get(&queue).await?;
        ensure!(message.is_some(), "the message of node {at} is missing");
        consumer.close().await?;
    }
    Ok(())
}

fn check_log(node: &Node) -> Result<()> {
    let log = fs::read_to_string(node.log_path())?;
    ensure!(log.contains(" INFO "), "the log has no levels: {log}");
    let warnings = log.lines().filter(|line| {
        (line.contains(" WARN ") || line.contains(" ERROR "))
            && !WARNINGS_OF_DELAYS.iter().any(|it| line.contains(it))
    });
    let warnings = Vec::from_iter(warnings).join("\n");
    ensure!(warnings.is_empty(), "a node has logged:\n{warnings}");
    Ok(())
}
