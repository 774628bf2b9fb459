//! Release 45fa73ee (cluster version 3), which added streams, shovels and message backups.

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use futures_lite::StreamExt as _;
use lapin::options::BasicAckOptions;
use serde_json::json;
use tokio::runtime::Runtime;
use warren_cluster_core::members::OLDEST_CLUSTER_VERSION;

use super::v0_2::{check_data, check_queue_limit, take_all};
use super::{binary_of, full_stop, node_with_data_of};
use crate::admin::{done, ends_with};
use crate::broker::{Node, Running};
use crate::client::{Client, answer};
use crate::links::Site;
use crate::transient_objects::Trio;
use crate::{Context, streams};

const RELEASE: &str = "45fa73ee";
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

pub(crate) fn full_stop_upgrade_from_45fa73ee_with_a_missing_node(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let released = binary_of(RELEASE)?;
    let mut trio = Trio::start_with(context, "upgraded", |node| node.set_program(&released))?;
    define_shovel(runtime, trio.node(0))?;
    check_stream_and_shovel(runtime, &trio, 0)?;
    let missing = (released.as_path(), OLDEST_CLUSTER_VERSION);
    full_stop::upgrade_with_a_missing_node(context, runtime, &mut trio, missing)?;
    check_stream_and_shovel(runtime, &trio, 1)?;
    trio.stop()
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

pub(super) fn define_shovel(runtime: &Runtime, node: &Node) -> Result<()> {
    let site = Site::of(runtime, node, "%2F")?;
    site.declare("in")?;
    site.declare("out")?;
    let shovel = json!({
        "src-uri": "amqp://", "src-queue": "in", "dest-uri": "amqp://", "dest-queue": "out",
    });
    site.define("shovel", "move", shovel)
}
