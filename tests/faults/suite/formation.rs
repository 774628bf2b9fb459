//! Identical nodes that form a cluster from a shared secret, replace lost disks and are resized.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::runtime::Runtime;
use warren_launcher::Starting;

use crate::broker::{Node, Running};
use crate::client::{Client, Kind};
use crate::cluster::Operator;
use crate::{Context, admin, http, system};

pub(crate) const TESTS: crate::Tests = crate::Tests {
    gate: crate::tests![
        identical_nodes_form_one_cluster_and_replace_a_lost_disk,
        status_reports_a_cluster_whose_shards_work_while_no_node_serves,
    ],
    long: crate::tests![
        unlisted_member_keeps_wiped_nodes_from_forming_a_second_cluster,
        resize_removes_nodes_that_then_idle_and_can_join_again,
        cluster_that_shrank_to_one_node_delivers_after_a_restart,
        stop_hook_of_rabbitmqs_operator_waits_and_drains_until_the_restart,
        restarted_founder_accepts_no_clients_until_its_shards_are_replicated,
    ],
    external: crate::tests![],
};

const LIMIT: Duration = Duration::from_secs(120);
const SECRET: &str = "a secret that all nodes share";
const QUEUES: usize = 12;

/// Nodes `n0`, `n1` and so on, which differ only in their names and ports.
fn nodes(context: &Context, test: &str, count: usize) -> Result<Vec<Node>> {
    let nodes = (0..count).map(|at| Node::new(context, &format!("{test}-{at}")));
    let mut nodes = nodes.collect::<Result<Vec<_>>>()?;
    list_peers(&mut nodes);
    for (at, node) in nodes.iter_mut().enumerate() {
        node.set("WARREN_NODE_NAME", format!("n{at}"));
        node.set("WARREN_CLUSTER_SHARDS", "6");
        node.set("WARREN_CLUSTER_SECRET", SECRET);
        node.set("WARREN_CLUSTER_REJOIN", "true");
        node.set("WARREN_BOOTSTRAP_EXPECT", "3");
    }
    Ok(nodes)
}

fn list_peers(nodes: &mut [Node]) {
    let peers = Vec::from_iter(nodes.iter().take(3).map(|it| it.address("cluster")));
    for node in nodes {
        node.set("WARREN_JOIN", peers.join(","));
    }
}

fn start_together(nodes: &[Node]) -> Result<Vec<Running>> {
    let starting = nodes.iter().map(Node::spawn).collect::<Result<Vec<_>>>()?;
    let running = starting.into_iter().zip(nodes);
    running.map(|(it, node)| await_ready(it, node)).collect()
}

pub(crate) fn await_ready(starting: Starting, node: &Node) -> Result<Running> {
    let running = starting.wait(node.data())?;
    await_probe(node, "/health/ready", 200, "ok")?;
    Ok(running)
}

fn await_probe(node: &Node, path: &str, status: u16, words: &str) -> Result<()> {
    let mut last = None;
    let found = system::until(&format!("{words} in {path}"), LIMIT, || {
        last = http::send(&node.address("metrics"), "GET", path).ok();
        Ok(last
            .as_ref()
            .is_some_and(|it| it.0 == status && it.1.contains(words)))
    });
    found.with_context(|| format!("{last:?}; {}", warren_launcher::tail(&node.log_path())))
}

/// Waits until a node is alive and not ready, and reports this reason.
fn await_waiting(node: &Node, reason: &str) -> Result<()> {
    let metric = format!("warren_cluster_formation_waiting{{reason=\"{reason}\"}} 1");
    await_probe(node, "/metrics", 200, &metric)?;
    await_probe(node, "/health/live", 200, "ok")?;
    await_probe(node, "/health/ready", 503, "")
}

/// Runs a command as a Job would: with the secret and without a data directory.
fn job(server: &Node, words: &[&str]) -> Result<String> {
    let file = server.folder().join("secret");
    fs::write(&file, format!("{SECRET}\r\n"))?;
    let file = file.to_string_lossy();
    let words = [words, &["--cluster-secret-file", &file]].concat();
    Ok(Operator::without_certificate(server).does(&words)?.out)
}

/// The cluster's id, and its members as `name=id`.
fn members(server: &Node) -> Result<(Value, Vec<String>)> {
    let status: Value = serde_json::from_str(&job(server, &["cluster", "status", "--json"])?)?;
    let nodes = status["nodes"].as_array().context("no nodes")?.iter();
    let mut nodes = Vec::from_iter(nodes.map(|it| format!("{}={}", it["name"], it["id"])));
    nodes.sort();
    Ok((status["id"].clone(), nodes))
}

async fn fill(node: &Node) -> Result<()> {
    let client = Client::connect(&node.uri()).await?;
    for queue in (0..QUEUES).map(|it| format!("q{it}")) {
        client.declare(&queue, Kind::Durable).await?;
        client.publish(&queue, b"kept").await?;
    }
    client.close().await
}

async fn must_have_all(node: &Node) -> Result<()> {
    let client = Client::connect(&node.uri()).await?;
    for queue in (0..QUEUES).map(|it| format!("q{it}")) {
        client.must_hold(&queue, 1).await?;
    }
    client.close().await
}

pub(crate) fn identical_nodes_form_one_cluster_and_replace_a_lost_disk(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let mut nodes = nodes(context, "formation", 3)?;
    let early = [nodes[0].spawn()?, nodes[1].spawn()?];
    await_waiting(&nodes[0], "peer_unreachable")?;
    nodes[2].set("WARREN_CLUSTER_SECRET", "another secret altogether");
    let wrong = nodes[2].spawn()?;
    await_waiting(&nodes[2], "wrong_secret")?;
    wrong.kill()?;
    nodes[2].set("WARREN_CLUSTER_SECRET", SECRET);
    let starting = early.into_iter().chain([nodes[2].spawn()?]).zip(&nodes);
    let running = starting.map(|(it, node)| await_ready(it, node));
    let mut running = running.collect::<Result<Vec<_>>>()?;
    let (cluster, before) = members(&nodes[2])?;
    ensure!(before.len() == 3, "{before:?}");
    runtime.block_on(fill(&nodes[1]))?;

    // The node that bootstrapped loses its disk while the others are down.
    running.drain(..).try_for_each(Running::kill)?;
    fs::remove_dir_all(nodes[0].data())?;
    let empty = nodes[0].spawn()?;
    await_waiting(&nodes[0], "peer_unreachable")?;
    running = start_together(&nodes[1..])?;
    running.insert(0, await_ready(empty, &nodes[0])?);
    // Ready means that it has replaced its predecessor, so another node may stop at once.
    job(&nodes[1], &["node", "await-safe-stop", "--timeout", "30"])?;
    running.remove(1).kill()?;
    runtime.block_on(must_have_all(&nodes[0]))?;
    let critical = ["node", "await-safe-stop", "--timeout", "1"];
    Operator::new(&nodes[2], &nodes[2]).is_told_no(&critical)?;

    // All nodes return at new addresses.
    running.drain(..).try_for_each(Running::stop)?;
    nodes.iter_mut().try_for_each(Node::change_ports)?;
    list_peers(&mut nodes);
    let _running = start_together(&nodes)?;
    job(&nodes[0], &["cluster", "resize", "3"])?;
    let (same, after) = members(&nodes[0])?;
    ensure!(
        same == cluster && after[0] == "\"n0\"=4" && after[1..] == before[1..],
        "{after:?}"
    );
    runtime.block_on(must_have_all(&nodes[1]))
}

pub(crate) fn resize_removes_nodes_that_then_idle_and_can_join_again(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let mut nodes = nodes(context, "resize", 6)?;
    let mut running = start_together(&nodes[..5])?;
    job(&nodes[0], &["cluster", "resize", "5"])?;
    runtime.block_on(fill(&nodes[4]))?;

    nodes[5].set("WARREN_NODE_NAME", "n1");
    let namesake = nodes[5].spawn()?;
    await_probe(&nodes[5], "/health/ready", 503, "is already named n1")?;
    namesake.kill()?;

    // The second run has nothing to do. The first is sent to a node that it removes.
    for server in [4, 0] {
        job(&nodes[server], &["cluster", "resize", "3", "--shrink-only"])?;
        ensure!(members(&nodes[0])?.1.len() == 3);
    }
    await_waiting(&nodes[3], "removed")?;
    await_waiting(&nodes[4], "removed")?;
    runtime.block_on(must_have_all(&nodes[0]))?;

    job(&nodes[1], &["cluster", "resize", "4"])?;
    let (_, names) = members(&nodes[0])?;
    ensure!(names.len() == 4 && names[3] == "\"n3\"=6", "{names:?}");
    running.remove(4).stop()?;
    let _restarted = await_ready(nodes[4].spawn()?, &nodes[4])?;
    let mut entries = fs::read_dir(nodes[4].data())?.flatten();
    let aside = entries.find(|it| it.file_name().to_string_lossy().starts_with("removed-"));
    ensure!(
        aside
            .context("nothing was set aside")?
            .path()
            .join("lane-0")
            .exists()
    );
    runtime.block_on(must_have_all(&nodes[4]))
}

pub(crate) fn unlisted_member_keeps_wiped_nodes_from_forming_a_second_cluster(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let nodes = nodes(context, "unlisted", 4)?;
    let mut running = start_together(&nodes)?;

    // A node that was removed after an interrupted join has only its revoked key.
    running.remove(3).kill()?;
    job(&nodes[0], &["cluster", "resize", "3", "--shrink-only"])?;
    let tls = nodes[3].data().join("tls");
    let key = fs::read(tls.join("node.key"))?;
    fs::remove_dir_all(nodes[3].data())?;
    fs::create_dir_all(&tls)?;
    fs::write(tls.join("node.key"), key)?;
    let _survivor = await_ready(nodes[3].spawn()?, &nodes[3])?;

    running.into_iter().try_for_each(Running::kill)?;
    for node in &nodes[..3] {
        fs::remove_dir_all(node.data())?;
    }
    let _first = nodes[0].spawn()?;
    system::until("a query from the survivor", LIMIT, || {
        let log = fs::read_to_string(nodes[0].log_path())?;
        Ok(log.contains("an existing cluster expects a node"))
    })?;
    let _others = [nodes[1].spawn()?, nodes[2].spawn()?];
    await_waiting(&nodes[1], "cluster_unreachable")
}

pub(crate) fn cluster_that_shrank_to_one_node_delivers_after_a_restart(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let nodes = nodes(context, "shrunk", 3)?;
    let running = start_together(&nodes)?;
    runtime.block_on(fill(&nodes[2]))?;
    job(&nodes[0], &["cluster", "resize", "1"])?;
    running.into_iter().try_for_each(Running::kill)?;
    let _last = await_ready(nodes[0].spawn()?, &nodes[0])?;
    runtime.block_on(must_have_all(&nodes[0]))
}

pub(crate) fn restarted_founder_accepts_no_clients_until_its_shards_are_replicated(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    const REASON: &str = "fewer than 3 replicas";
    let mut nodes = nodes(context, "founder", 3)?;
    // The nodes are admitted, but get no replicas while their disks count as full.
    for node in &mut nodes {
        node.set("WARREN_DISK_FREE_LIMIT_ABSOLUTE", "1000TB");
    }
    let mut starting = nodes.iter().map(Node::spawn).collect::<Result<Vec<_>>>()?;
    for node in &nodes {
        await_probe(node, "/health/ready", 503, REASON)?;
    }
    starting.drain(..).try_for_each(Starting::kill)?;
    starting = nodes.iter().map(Node::spawn).collect::<Result<Vec<_>>>()?;
    for node in &nodes {
        await_probe(node, "/health/ready", 503, REASON)?;
    }
    starting.drain(..).try_for_each(Starting::kill)?;
    for node in &mut nodes {
        node.set("WARREN_DISK_FREE_LIMIT_ABSOLUTE", "1MB");
    }
    let _running = start_together(&nodes)?;
    runtime.block_on(fill(&nodes[0]))
}

pub(crate) fn status_reports_a_cluster_whose_shards_work_while_no_node_serves(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut node = nodes(context, "not-serving", 1)?.remove(0);
    node.set("WARREN_BOOTSTRAP_EXPECT", "1");
    await_ready(node.spawn()?, &node)?.stop()?;
    node.set("WARREN_BOOTSTRAP_EXPECT", "3");
    let waiting = node.spawn()?;
    await_probe(&node, "/health/ready", 503, "only 1 of 3 nodes")?;
    let status: Value = serde_json::from_str(&job(&node, &["cluster", "status", "--json"])?)?;
    ensure!(status["problems"][0]["kind"] == "not-serving", "{status}");
    waiting.kill()
}

pub(crate) fn stop_hook_of_rabbitmqs_operator_waits_and_drains_until_the_restart(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let nodes = nodes(context, "stop-hook", 3)?;
    let mut running = start_together(&nodes)?;
    let other = &nodes[0];
    let node = &nodes[2];
    admin::rabbitmqctl(other, "has_reached_target_cluster_size")?;
    admin::rabbitmqctl(node, "await_online_quorum_plus_one -t 120")?;
    admin::rabbitmqctl(node, "drain -t 120")?;
    await_probe(node, "/health/ready", 503, "drained")?;
    running.pop();
    for line in [
        "has_reached_target_cluster_size",
        "await_online_quorum_plus_one -t 3",
    ] {
        system::until(line, LIMIT, || Ok(admin::rabbitmqctl(other, line).is_err()))?;
    }
    running.push(await_ready(node.spawn()?, node)?);
    runtime.block_on(fill(node))?;

    // A drain by Warren's own command outlives the restart, even if the hook runs after it.
    system::eventually(|| admin::done(other, &["node", "drain", "n2"]))?;
    await_probe(node, "/health/ready", 503, "drained")?;
    admin::rabbitmqctl(node, "drain -t 120")?;
    running.pop();
    running.push(node.start()?);
    await_probe(node, "/health/ready", 503, "drained")?;
    admin::rabbitmqctl(node, "revive")?;
    await_probe(node, "/health/ready", 200, "ok")
}
