//! Tests that memory and disk alarms block only publishers, and that publishing resumes afterwards.

use std::time::Duration;

use anyhow::{Result, ensure};
use lapin::Event;
use tokio::runtime::Runtime;

use crate::Context;
use crate::admin::{ends_with, rabbitmqctl};
use crate::broker::{Node, Running};
use crate::client::{Client, Kind, answer, event};
use crate::flood::{Flood, body};
use crate::{http, system};

/// The time in which an alarm must be raised or cleared.
const ALARM_LIMIT: Duration = Duration::from_secs(20);

/// The status and body of `GET /api/health/checks/alarms`.
pub(crate) fn health(node: &Node) -> Result<(u16, String)> {
    http::send(&node.address("http"), "GET", "/api/health/checks/alarms")
}

/// Waits until the health check responds with this status, and returns its body.
pub(crate) fn health_becomes(node: &Node, status: u16) -> Result<String> {
    let mut found = (0, String::new());
    system::until(&format!("health {status}"), ALARM_LIMIT, || {
        found = health(node)?;
        Ok(found.0 == status)
    })?;
    Ok(found.1)
}

/// Waits until a successful `warren` command prints `text`.
fn await_output(node: &Node, words: &[&str], text: &str) -> Result<()> {
    system::until(text, ALARM_LIMIT, || {
        Ok(ends_with(node, words, 0)?.contains(text))
    })
}

fn is_blocked(event: &Event) -> bool {
    matches!(event, Event::ConnectionBlocked(_))
}

pub(crate) fn memory_alarm_blocks_only_publishers(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let mut node = Node::new(context, "memory-alarm")?;
    node.set("WARREN_VM_MEMORY_HIGH_WATERMARK_ABSOLUTE", "150MiB");
    let running = node.start()?;
    ensure!(health(&node)?.0 == 200, "an alarm from the start");
    runtime.block_on(fill_and_empty_memory(&node))?;
    running.stop()
}

/// A transient queue keeps its messages only in memory, so enough of them raise the alarm.
async fn fill_and_empty_memory(node: &Node) -> Result<()> {
    const QUEUE: &str = "in-memory";
    const BODY_BYTES: usize = 64 << 10;
    /// Far more than the limit of 150 MiB, so the publisher must be blocked earlier.
    const MESSAGES_MAX: u64 = 6_400;
    let publisher = Client::connect(&node.uri()).await?;
    publisher.declare(QUEUE, Kind::Transient).await?;
    let mut flood = Flood::start(&publisher, QUEUE, MESSAGES_MAX, BODY_BYTES);
    let reason = flood.blocked().await?;
    ensure!(reason == "low on memory", "blocked: {reason}");
    let found = health_becomes(node, 503)?;
    ensure!(found.contains("\"memory\""), "health says {found}");
    await_output(node, &["cluster", "status", "--json"], "memory-alarm")?;
    await_output(
        node,
        &["connection", "list"],
        "1 connection is blocked: low on memory",
    )?;

    let consumer = Client::connect(&node.uri()).await?;
    let answers = flood.drain(&consumer, QUEUE).await?;
    ensure!(answers.refused.is_empty(), "refused: {:?}", answers.refused);
    let sent = answers.confirmed.len();
    health_becomes(node, 200)?;
    publisher.publish(QUEUE, b"again").await?;
    println!("blocked after {sent} messages of 64 KiB, unblocked when they were consumed");
    publisher.close().await?;
    consumer.close().await
}

pub(crate) fn memory_alarm_clears_when_one_of_two_interleaved_queues_is_purged(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let node = Node::new(context, "memory-fragments")?;
    let running = node.start()?;
    runtime.block_on(purge_one_of_two_queues(&node, &running))?;
    running.stop()
}

async fn purge_one_of_two_queues(node: &Node, running: &Running) -> Result<()> {
    const QUEUES: [&str; 2] = ["kept", "purged"];
    const MESSAGES: u64 = 30_000;
    const BODY_BYTES: usize = 1500;
    let client = Client::connect(&node.uri()).await?;
    for queue in QUEUES {
        client.declare(queue, Kind::Transient).await?;
    }
    for number in 0..MESSAGES {
        let body = body(number, BODY_BYTES);
        client.send(QUEUES[0], &body).await?;
        match number % 16 {
            15 => client.publish(QUEUES[1], &body).await?,
            _ => drop(client.send(QUEUES[1], &body).await?),
        }
    }
    // The node gets below this limit only if many of the purged bytes return to the system.
    let limit = running.memory_peak_bytes()? - MESSAGES * BODY_BYTES as u64 / 3;
    let purge = client
        .channel
        .queue_purge(QUEUES[1].into(), Default::default());
    answer("queue.purge-ok", purge).await?;
    rabbitmqctl(
        node,
        &format!("set_vm_memory_high_watermark absolute {limit}"),
    )?;
    health_becomes(node, 200)?;
    let check = |number, found: &[u8]| {
        ensure!(
            found == body(number, BODY_BYTES),
            "message {number} differs"
        );
        Ok(())
    };
    client.drain(QUEUES[0], MESSAGES, check).await?;
    client.close().await
}

pub(crate) fn disk_alarm_blocks_only_publishers(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    const QUEUE: &str = "kept";
    let mut node = Node::new(context, "disk-alarm")?;
    let running = node.start()?;
    runtime.block_on(async {
        let client = Client::connect(&node.uri()).await?;
        client.declare(QUEUE, Kind::Durable).await?;
        for number in 0..100_u8 {
            client.publish(QUEUE, &[number]).await?;
        }
        client.close().await
    })?;
    running.stop()?;

    node.set("WARREN_DISK_FREE_LIMIT_ABSOLUTE", "1000TB");
    let running = node.start()?;
    // The alarm must be raised at startup, or the first clients' messages would be accepted.
    let (status, body) = health(&node)?;
    let names_disk = body.contains("\"disk\"");
    ensure!(status == 503 && names_disk, "health says {status} {body}");
    runtime.block_on(async {
        let publisher = Client::connect(&node.uri()).await?;
        let mut events = Box::pin(publisher.connection.events_listener());
        let waiting = publisher.send(QUEUE, b"too much").await?;
        let blocked = event("connection.blocked", &mut events, is_blocked).await?;
        ensure!(
            matches!(&blocked, Event::ConnectionBlocked(reason) if reason == "low on disk"),
            "{blocked:?}"
        );
        let consumer = Client::connect(&node.uri()).await?;
        let in_order = |number: u64, body: &[u8]| {
            ensure!(body == [number as u8], "found {body:?} as {number}");
            Ok(())
        };
        consumer.drain(QUEUE, 100, in_order).await?;
        // The logins could not be recorded during the alarm.
        let audit = ends_with(&node, &["audit"], 3)?;
        ensure!(audit.contains("records were dropped"), "{audit}");
        drop(waiting);
        consumer.close().await
    })?;
    running.stop()?;

    node.set("WARREN_DISK_FREE_LIMIT_ABSOLUTE", "1MB");
    let running = node.start()?;
    ensure!(health(&node)?.0 == 200, "the alarm outlived its reason");
    runtime.block_on(async {
        let client = Client::connect(&node.uri()).await?;
        client.publish(QUEUE, b"again").await?;
        client.close().await
    })?;
    running.stop()
}
