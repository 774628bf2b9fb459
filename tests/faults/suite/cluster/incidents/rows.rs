//! The tables of incidents and of healthy changes.

use anyhow::{Context as _, Result, ensure};
use futures_lite::StreamExt as _;
use lapin::options::BasicNackOptions;
use serde_json::{Value, json};

use super::super::NODES;
use super::super::net::Fault;
use super::site::Site;
use super::tools::Verdict::{Degraded, DiskAlarm, MemoryAlarm, Outage, QueueRefuses, Workload};
use super::{Change, Incident};
use crate::client::{Client, answer};

/// The name of the queue, exchange, policy or shovel that has the problem.
const SUBJECT: &str = "subject";
const FULL: &str = "set_disk_free_limit 900PB";
const FREE: &str = "set_disk_free_limit 50MB";

#[rustfmt::skip]
pub(super) const INCIDENTS: &[Incident] = &[
    Incident { name: "one node is killed", is_in_gate: true,
        verdict: Degraded, kind: "node-unreachable",
        stage: |it| it.take(2)?.kill(), heal: |it| it.start_stopped() },
    Incident { name: "one node hangs", is_in_gate: false,
        verdict: Degraded, kind: "node-unreachable",
        stage: |it| it.signal(1, libc::SIGSTOP), heal: |it| it.signal(1, libc::SIGCONT) },
    Incident { name: "another node is partitioned", is_in_gate: false,
        verdict: Degraded, kind: "node-unreachable",
        stage: |it| it.net.break_link(2, Fault::Partition), heal: |it| it.net.heal(2) },
    Incident { name: "one disk is full", is_in_gate: false,
        verdict: Degraded, kind: "disk-full",
        stage: |it| it.rabbitmqctl(2, FULL), heal: |it| it.rabbitmqctl(2, FREE) },
    Incident { name: "two nodes are killed", is_in_gate: true,
        verdict: Outage, kind: "no-leader",
        stage: |it| (1..NODES).try_for_each(|at| it.take(at)?.kill()),
        heal: |it| it.start_stopped() },
    Incident { name: "the last nodes are stopped without a resize", is_in_gate: false,
        verdict: Outage, kind: "scaled-down", stage: scale_down, heal: |it| it.start_stopped() },
    Incident { name: "the publisher's node is partitioned", is_in_gate: false,
        verdict: Outage, kind: "no-leader",
        stage: |it| it.net.break_link(0, Fault::Partition), heal: |it| it.net.heal(0) },
    Incident { name: "the link from the publisher's node to a leader is broken", is_in_gate: false,
        verdict: Outage, kind: "no-leader",
        stage: |it| it.net.separate(0, 2), heal: |it| it.net.heal(0) },
    Incident { name: "all disks are full", is_in_gate: false,
        verdict: DiskAlarm, kind: "disk-alarm",
        stage: |it| (0..NODES).try_for_each(|at| it.rabbitmqctl(at, FULL)),
        heal: |it| (0..NODES).try_for_each(|at| it.rabbitmqctl(at, FREE)) },
    Incident { name: "the publisher's node is short of memory", is_in_gate: false,
        verdict: MemoryAlarm, kind: "memory-alarm",
        stage: |it| it.rabbitmqctl(0, "set_vm_memory_high_watermark absolute 1"),
        heal: |it| it.rabbitmqctl(0, "set_vm_memory_high_watermark absolute 2GB") },
    Incident { name: "a queue is full", is_in_gate: false,
        verdict: QueueRefuses, kind: "queue-full", stage: fill_to_the_limit, heal: delete_queue },
    Incident { name: "a policy discards messages", is_in_gate: true,
        verdict: Workload, kind: "messages-discarded", stage: discard, heal: delete_policy },
    Incident { name: "a queue has no consumers", is_in_gate: false,
        verdict: Workload, kind: "no-consumers",
        stage: |it| with_messages(it, &json!({})), heal: delete_queue },
    Incident { name: "a consumer never acknowledges", is_in_gate: false,
        verdict: Workload, kind: "consumer-stuck", stage: |it| consume(it, 0), heal: delete_queue },
    Incident { name: "a consumer keeps requeueing", is_in_gate: false,
        verdict: Workload, kind: "requeue-loop", stage: |it| consume(it, 100), heal: delete_queue },
    Incident { name: "publishes match no queue", is_in_gate: false,
        verdict: Workload, kind: "unroutable-publishes", stage: publish_unroutable,
        heal: |it| it.request("DELETE /api/exchanges/%2F/subject", "") },
    Incident { name: "a shovel has a wrong password", is_in_gate: false,
        verdict: Workload, kind: "link-failed", stage: add_failing_shovel, heal: delete_shovel },
];

#[rustfmt::skip]
pub(super) const CHANGES: &[Change] = &[
    Change { name: "a node is drained and resumed", is_in_gate: true, stops_a_node: false,
        make: drain_and_resume },
    Change { name: "the cluster grows", is_in_gate: false, stops_a_node: false, make: grow },
    Change { name: "the cluster shrinks", is_in_gate: false, stops_a_node: false, make: shrink },
    Change { name: "nodes are restarted in turn", is_in_gate: false, stops_a_node: true,
        make: restart_in_turn },
];

fn scale_down(site: &mut Site<'_>) -> Result<()> {
    for at in (1..NODES).rev() {
        site.signal(at, libc::SIGTERM)?;
        site.take(at)?.wait()?;
    }
    Ok(())
}

fn connect(site: &Site<'_>) -> Result<Client> {
    site.runtime.block_on(Client::connect(&site.nodes[0].uri()))
}

/// Declares the queue with these arguments, and publishes three messages to it.
fn with_messages(site: &Site<'_>, arguments: &Value) -> Result<()> {
    let queue = json!({ "durable": true, "arguments": arguments });
    site.request("PUT /api/queues/%2F/subject", &queue.to_string())?;
    let client = connect(site)?;
    site.runtime.block_on(async {
        for _ in 0..3 {
            client.publish(SUBJECT, b"").await?;
        }
        client.close().await
    })
}

fn delete_queue(site: &mut Site<'_>) -> Result<()> {
    if let Some((client, _consumer)) = site.client.take() {
        site.runtime.block_on(client.close())?;
    }
    site.request("DELETE /api/queues/%2F/subject", "")
}

fn fill_to_the_limit(site: &mut Site<'_>) -> Result<()> {
    let arguments = json!({ "x-max-length": 3, "x-overflow": "reject-publish" });
    with_messages(site, &arguments)?;
    let client = connect(site)?;
    site.runtime.block_on(async {
        let confirm = answer("a nack", client.send(SUBJECT, b"").await?).await?;
        ensure!(confirm.is_nack(), "the full queue has accepted a message");
        client.close().await
    })
}

fn discard(site: &mut Site<'_>) -> Result<()> {
    with_messages(site, &json!({}))?;
    let policy = json!({ "pattern": SUBJECT, "definition": { "max-length": 1 } });
    site.request("PUT /api/policies/%2F/subject", &policy.to_string())
}

fn delete_policy(site: &mut Site<'_>) -> Result<()> {
    site.request("DELETE /api/policies/%2F/subject", "")?;
    delete_queue(site)
}

/// Starts a consumer that requeues this many deliveries, and then settles nothing.
fn consume(site: &mut Site<'_>, requeues: u32) -> Result<()> {
    with_messages(site, &json!({}))?;
    let client = connect(site)?;
    let consumer = site.runtime.block_on(async {
        let mut consumer = client.consume(SUBJECT).await?;
        for _ in 0..requeues {
            let next = async { consumer.next().await.transpose() };
            let delivery = answer("a delivery", next).await?.context("cancelled")?;
            let options = BasicNackOptions {
                requeue: true,
                multiple: false,
            };
            answer("a nack to be taken", delivery.acker.nack(options)).await?;
        }
        anyhow::Ok(consumer)
    })?;
    site.client = Some((client, consumer));
    Ok(())
}

fn publish_unroutable(site: &mut Site<'_>) -> Result<()> {
    site.request("PUT /api/exchanges/%2F/subject", r#"{"type": "direct"}"#)?;
    let client = connect(site)?;
    site.runtime.block_on(async {
        let (options, properties) = Default::default();
        let channel = &client.channel;
        let publish = channel.basic_publish(SUBJECT.into(), "".into(), options, b"", properties);
        answer("a confirm", answer("a publish", publish).await?).await?;
        client.close().await
    })
}

fn add_failing_shovel(site: &mut Site<'_>) -> Result<()> {
    let uri = site.nodes[1].uri().replace("guest:guest", "shovel:wrong");
    let shovel = json!({ "value": {
        "src-uri": uri, "src-queue": SUBJECT, "dest-uri": uri, "dest-queue": "target",
    }});
    let request = "PUT /api/parameters/shovel/%2F/subject";
    site.request(request, &shovel.to_string())
}

fn delete_shovel(site: &mut Site<'_>) -> Result<()> {
    site.request("DELETE /api/parameters/shovel/%2F/subject", "")
}

fn drain_and_resume(site: &mut Site<'_>) -> Result<()> {
    site.run("node drain warren2")?;
    let status = site.run("cluster status")?;
    ensure!(status.contains("changing: node 2 (warren2)"), "{status}");
    site.run("node resume warren2").map(drop)
}

/// Runs a resize, whose progress must not read like an outage.
fn resize(site: &Site<'_>, nodes: usize) -> Result<()> {
    let said = site.run(&format!("cluster resize {nodes} --timeout 5m"))?;
    for words in ["cluster recover", "Start the node", "; start "] {
        ensure!(!said.contains(words), "{said}");
    }
    Ok(())
}

fn grow(site: &mut Site<'_>) -> Result<()> {
    let starting = site.nodes[NODES].spawn()?;
    resize(site, NODES + 1)?;
    site.running[NODES] = Some(starting.wait(site.nodes[NODES].data())?);
    Ok(())
}

fn shrink(site: &mut Site<'_>) -> Result<()> {
    resize(site, NODES)?;
    site.take(NODES).map(drop)
}

fn restart_in_turn(site: &mut Site<'_>) -> Result<()> {
    for at in 1..NODES {
        site.take(at)?.stop()?;
        site.tools.must_report_restart()?;
        site.start_stopped()?;
        site.settle()?;
    }
    Ok(())
}
