//! Release 45fa73ee (cluster version 3), which added streams, shovels and message backups.

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use futures_lite::StreamExt as _;
use lapin::options::BasicAckOptions;
use serde_json::json;
use tokio::runtime::Runtime;

use super::v0_2::{check_data, check_queue_limit, take_all, upgrade_with_dead_letters};
use super::{WAIT_LIMIT, binary_of, node_with_data_of};
use crate::admin::{done, ends_with};
use crate::broker::{Node, Running};
use crate::client::{Client, answer};
use crate::links::Site;
use crate::protocols::check_during_upgrade;
use crate::transient_objects::Trio;
use crate::{Context, http, streams, system};

const RELEASE: &str = "45fa73ee";
const RELEASED_VERSION: u64 = 3;
const BACKUP: &str = "warren-warren@vm-20261229T181434.592Z";
/// The number of messages that each mix of versions appends to the stream.
const BATCH: u64 = 10;

/// The fixture has the contents of the one for 0.2.0. It adds the stream `log` with a stored
/// offset, a shovel from `in` to `out`, and a message backup.
pub(crate) fn data_of_45fa73ee_opens(context: &Context, runtime: &Runtime) -> Result<()> {
    let mut node = node_with_data_of(context, RELEASE)?;
    let running = check_data_and_backup(runtime, &mut node, BACKUP)?;
    check_queue_limit(&node)?;
    running.stop()
}

/// Starts the node and checks the contents that all fixtures since this release have.
pub(super) fn check_data_and_backup(
    runtime: &Runtime,
    node: &mut Node,
    backup: &str,
) -> Result<Running> {
    node.set("WARREN_BACKUP_KEEP_DAYS", "3650");
    let running = check_data(runtime, node)?;
    done(node, &["backup", "verify", backup])?;
    let restore = [
        "backup", "restore", backup, "--queue", "ttl", "--to", "restored",
    ];
    let report = ends_with(node, &restore, 0)?;
    ensure!(report.contains("100 messages"), "{report}");
    runtime.block_on(async {
        read_log(node, "", 0..3000).await?;
        read_log(node, "reader", 40..41).await?;
        let client = Client::connect(&node.uri()).await?;
        take_all(&client, "restored", 0..100).await?;
        client.publish("in", b"7").await?;
        take_all(&client, "out", 7..8).await?;
        client.close().await
    })?;
    Ok(running)
}

async fn read_log(node: &Node, name: &str, numbers: Range<u64>) -> Result<()> {
    let (client, mut consumer) = streams::consume_from(&node.uri(), "log", name).await?;
    for number in numbers {
        let next = async { consumer.next().await.transpose() };
        let delivery = answer("a delivery", next).await?.context("cancelled")?;
        let expected = format!("{number}{}", " ".repeat(500));
        ensure!(
            delivery.data == expected.as_bytes(),
            "message {number} of the stream differs"
        );
        answer("an ack", delivery.acker.ack(BasicAckOptions::default())).await?;
    }
    client.close().await
}

/// Streams and shovels work with every mix of versions. The newer protocols wait for the last node.
pub(crate) fn rolling_upgrade_from_45fa73ee(context: &Context, runtime: &Runtime) -> Result<()> {
    let released = binary_of(RELEASE)?;
    let trio = Trio::start_with(context, "upgraded", |node| {
        node.set_program(&released);
        node.enable_protocols();
    })?;
    define_shovel(runtime, trio.node(0))?;
    upgrade_with_dead_letters(
        context,
        runtime,
        trio,
        RELEASED_VERSION,
        |trio, upgraded| {
            if upgraded > 0 {
                check_during_upgrade(trio.node(0), upgraded == 3)?;
            }
            if upgraded == 1 {
                // A node of the release would ignore the flag, and restore all definitions.
                let restore = ["backup", "restore", BACKUP, "--links-only"];
                let refused = ends_with(trio.node(0), &restore, 1)?;
                ensure!(refused.contains("needs version 0.4"), "{refused}");
                check_chart(runtime, trio.node(0), trio.node(2))?;
            }
            check_stream_and_shovel(runtime, trio, upgraded)
        },
    )
}

/// Each node serves the whole stream, a named consumer continues at its stored offset, and the
/// shovel moves a message.
pub(super) fn check_stream_and_shovel(
    runtime: &Runtime,
    trio: &Trio,
    upgraded: usize,
) -> Result<()> {
    let node = trio.node(upgraded % 3);
    let first = upgraded as u64 * BATCH;
    let end = first + BATCH;
    runtime.block_on(streams::publish(&node.uri(), first..end))?;
    (0..3).try_for_each(|reader| streams::read(runtime, trio.node(reader), "", 0..end))?;
    streams::read(runtime, node, "audit", first..end)?;
    streams::await_offset(node, "audit", end)?;
    runtime.block_on(async {
        let client = Client::connect(&node.uri()).await?;
        let body = first.to_string();
        client.publish("in", body.as_bytes()).await?;
        // A shovel may repeat earlier messages after its node has restarted.
        let mut moved = client.consume("out").await?;
        loop {
            let next = async { moved.next().await.transpose() };
            let delivery = answer("the shovel", next).await?.context("cancelled")?;
            answer("an ack", delivery.acker.ack(BasicAckOptions::default())).await?;
            if delivery.data == body.as_bytes() {
                return client.close().await;
            }
        }
    })
}

/// A publish on an upgraded node must appear as a step in the samples of a released node.
fn check_chart(runtime: &Runtime, upgraded: &Node, released: &Node) -> Result<()> {
    runtime.block_on(async {
        let client = Client::connect(&upgraded.uri()).await?;
        let (options, properties) = Default::default();
        let (channel, exchange) = (&client.channel, "amq.match".into());
        let publish = channel.basic_publish(exchange, "".into(), options, b"", properties);
        answer("a confirm", answer("a publish", publish).await?).await?;
        client.close().await
    })?;
    system::until("the publish to appear in the chart", WAIT_LIMIT, || {
        let path = "/api/exchanges/%2F/amq.match?msg_rates_age=300&msg_rates_incr=5";
        let exchange = http::api(released, path)?;
        let samples = &exchange["message_stats"]["publish_in_details"]["samples"];
        Ok(samples[0]["sample"] == 1 && samples[60]["sample"] == 0)
    })?;
    Ok(())
}

pub(super) fn define_shovel(runtime: &Runtime, node: &Node) -> Result<()> {
    let site = Site::of(runtime, node, "%2F")?;
    site.declare("in")?;
    site.declare("out")?;
    let shovel = json!({
        "src-uri": "amqp://", "src-queue": "in", "dest-uri": "amqp://", "dest-queue": "out",
    });
    site.define("shovel", "move", shovel)
}
