//! Tests that an AMQP 1.0 message keeps its bytes on every path through the broker.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tokio::runtime::Runtime;
use warren_protocol::amqp10::{DeliveryState, Map, Modified, Writer};

use super::{back_up, node};
use crate::Context;
use crate::admin::done;
use crate::folder::Folder;
use crate::links::{Site, amqp10};
use crate::protocols::amqp10::Client;

const MESSAGES: u32 = 6;
const DELAY_OF_100_MS: &[u8] = b"\x00\x53\x72\xc1\x0c\x02\xa3\x07x-delay\x54\x64";

/// Moves the queue `copies` to the queue `kept`, with both ways of publishing inside a node.
fn move_locally(site: &Site<'_>) -> Result<()> {
    for (from, to, keeps_routing) in [("copies", "moved", false), ("moved", "kept", true)] {
        site.declare(to)?;
        let shovel = json!({
            "src-protocol": "local", "src-uri": "amqp://", "src-queue": from,
            "dest-protocol": "local", "dest-uri": "amqp://", "dest-queue": to,
            "dest-keep-routing": keeps_routing, "dest-add-forward-headers": true,
        });
        site.define("shovel", to, shovel)?;
    }
    Ok(())
}

pub(crate) fn bare_message_survives_delay_dead_lettering_stream_shovel_and_restore(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("amqp10-backups")?;
    let source = node(context, "amqp10-source", &backups)?;
    let running = source.start()?;
    let site = Site::of(runtime, &source, "%2F")?;
    let arguments = json!({ "x-delayed-type": "fanout" });
    site.put(
        "exchanges",
        "later",
        &json!({ "type": "x-delayed-message", "arguments": arguments }),
    )?;
    site.declare("copies")?;
    site.bind("later", "expiring", "")?;
    let arguments = json!({ "x-queue-type": "stream" });
    site.put(
        "queues",
        "log",
        &json!({ "durable": true, "arguments": arguments }),
    )?;
    let expiry = json!({
        "message-ttl": 0, "dead-letter-exchange": "", "dead-letter-routing-key": "log",
    });
    site.put(
        "policies",
        "expiry",
        &json!({ "pattern": "^expiring$", "definition": expiry }),
    )?;
    site.define(
        "shovel",
        "copy",
        amqp10::shovel(["amqp://"; 2], ["/queues/log", "/queues/copies"]),
    )?;
    site.await_link("copy", "running", "")?;
    Client::sender(&source.address("amqp"), "/exchanges/later")?
        .publish(DELAY_OF_100_MS, MESSAGES)?;
    site.await_position("copy", MESSAGES.into())?;
    let (name, _) = back_up(&source)?;
    running.stop()?;

    let target = node(context, "amqp10-target", &backups)?;
    let (running, address) = (target.start()?, target.address("amqp"));
    done(&target, &["backup", "restore", &name])?;
    move_locally(&Site::of(runtime, &target, "%2F")?)?;
    Client::receiver(&address, "/queues/kept", 10, &[])?
        .expect(0..MESSAGES)
        .context("the queue")?;
    let filters = [
        ("rabbitmq:stream-offset-spec", "first"),
        ("amqp:sql-filter", "number % 2 = 0 AND p.subject = 's'"),
    ];
    Client::receiver(&address, "/queues/log", 10, &filters)?
        .expect((0..MESSAGES).step_by(2))
        .context("the stream")?;
    running.stop()
}

fn annotate(address: &str, value: &str) -> Result<()> {
    let map = Writer::collect(|writer| {
        writer.map(|map| _ = map.symbol("x-opt-reason").string(value));
    });
    let mut client = Client::receiver(address, "/queues/work", 1, &[])?;
    client.await_message()?;
    client.dispose(DeliveryState::Modified(Modified {
        delivery_failed: false,
        undeliverable_here: false,
        message_annotations: Map::parse(&map),
    }))?;
    // The redelivery shows that the annotation is logged.
    client.await_message().map(drop)
}

pub(crate) fn each_incremental_backup_restores_its_own_annotations(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("annotation-backups")?;
    let source = node(context, "annotation-source", &backups)?;
    let (running, address) = (source.start()?, source.address("amqp"));
    Site::of(runtime, &source, "%2F")?.declare("work")?;
    Client::sender(&address, "/queues/work")?.publish(b"", 1)?;
    back_up(&source)?;
    let mut saved = Vec::new();
    for value in ["first-reason", "second-reason"] {
        annotate(&address, value)?;
        saved.push((back_up(&source)?.0, value));
    }
    let (_, unchanged) = back_up(&source)?;
    ensure!(unchanged["added_bytes"] == 0, "{unchanged}");
    running.stop()?;

    for (name, value) in saved {
        let target = node(context, value, &backups)?;
        let (running, address) = (target.start()?, target.address("amqp"));
        done(&target, &["backup", "restore", &name])?;
        let message = Client::receiver(&address, "/queues/work", 1, &[])?.await_message()?;
        let text = String::from_utf8_lossy(&message);
        ensure!(text.contains(value), "{value} is missing in {text:?}");
        running.stop()?;
    }
    Ok(())
}
