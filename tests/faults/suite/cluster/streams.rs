//! Tests streams while nodes are killed and while a disk is corrupt.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, ensure};
use futures_lite::StreamExt as _;
use lapin::Consumer;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::{AMQPValue, FieldTable};
use tokio::runtime::Runtime;

use super::{Cluster, NODES};
use crate::Context;
use crate::admin::metric;
use crate::broker::Node;
use crate::client::{Client, Kind, answer};

const STREAM: &str = "events";
const BODY_BYTES: usize = 20_000;
/// More than a leader keeps in memory, so a replica that misses them needs a checkpoint.
const MISSED: u64 = 2_000;

fn body(offset: u64) -> Vec<u8> {
    let mut body = format!("offset {offset:06} ").into_bytes();
    body.resize(BODY_BYTES, b'a' + (offset % 26) as u8);
    body
}

async fn publish(uri: &str, offsets: Range<u64>) -> Result<()> {
    let client = Client::connect(uri).await?;
    let mut arguments = FieldTable::default();
    arguments.insert(
        "x-queue-type".into(),
        AMQPValue::LongString("stream".into()),
    );
    client
        .declare_with(STREAM, Kind::Durable, arguments)
        .await?;
    for first in offsets.clone().step_by(50) {
        let mut confirms = Vec::new();
        for offset in first..offsets.end.min(first + 50) {
            confirms.push(client.send(STREAM, &body(offset)).await?);
        }
        for confirm in confirms {
            ensure!(answer("a confirm", confirm).await?.is_ack());
        }
    }
    client.close().await
}

/// A consumer that starts at offset 0, or at the stored offset of its name.
async fn consume(uri: &str, name: &str) -> Result<(Client, Consumer)> {
    let client = Client::connect(uri).await?;
    answer(
        "basic.qos-ok",
        client.channel.basic_qos(20, BasicQosOptions::default()),
    )
    .await?;
    let mut arguments = FieldTable::default();
    arguments.insert("x-stream-offset".into(), AMQPValue::LongLongInt(0));
    let is_named = AMQPValue::Boolean(!name.is_empty());
    arguments.insert("x-stream-automatic-offset-tracking".into(), is_named);
    let options = BasicConsumeOptions::default();
    let consume = client
        .channel
        .basic_consume(STREAM.into(), name.into(), options, arguments);
    let consumer = answer("basic.consume-ok", consume).await?;
    Ok((client, consumer))
}

async fn expect(consumer: &mut Consumer, offsets: Range<u64>) -> Result<()> {
    for offset in offsets {
        let next = async { consumer.next().await.transpose() };
        let delivery = answer(&format!("offset {offset}"), next)
            .await?
            .context("cancelled")?;
        let headers = delivery.properties.headers().as_ref();
        let found = headers.and_then(|it| it.inner().get("x-stream-offset")?.as_long_long_int());
        ensure!(
            found == Some(offset.cast_signed()),
            "got {found:?} instead of {offset}"
        );
        ensure!(
            delivery.data == body(offset),
            "offset {offset} has another body"
        );
        answer(
            "an ack to be taken",
            delivery.acker.ack(BasicAckOptions::default()),
        )
        .await?;
    }
    Ok(())
}

/// Flips a bit in every copy of the message on the node's disk.
fn corrupt(node: &Node, offset: u64) -> Result<()> {
    let (wanted, mut copies) = (format!("offset {offset:06} "), 0);
    for entry in fs::read_dir(node.data().join("lane-0"))? {
        let path = entry?.path();
        let bytes = fs::read(&path)?;
        let windows = bytes.windows(wanted.len()).enumerate();
        for (at, _) in windows.filter(|(_, it)| it[0] == b'o' && *it == wanted.as_bytes()) {
            let file = fs::File::options().write(true).open(&path)?;
            file.write_all_at(&[bytes[at + 100] ^ 4], at as u64 + 100)?;
            copies += 1;
        }
    }
    ensure!(copies > 0, "offset {offset} is not on the disk");
    Ok(())
}

pub(crate) fn cluster_stream_has_no_gaps_after_kills_catch_up_and_corruption(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let mut cluster = Cluster::start(context, "cluster-stream", |_, node| {
        node.set("WARREN_LOG_YOUNG_BYTES", "1MiB");
        Ok(())
    })?;
    runtime.block_on(publish(&cluster.uri(0), 0..100))?;
    let mut shards = cluster.queues()?.into_values();
    let (leader, _) = shards
        .find(|(_, queues)| *queues > 0)
        .context("no shard has the stream")?;
    let [victim, reader, other] = [0, 1, 2].map(|it| (leader - 1 + it) % NODES);

    let (client, mut consumer) = runtime.block_on(consume(&cluster.uri(reader), "audit"))?;
    runtime.block_on(expect(&mut consumer, 0..50))?;
    cluster.kill(victim)?;
    let end = 100 + MISSED;
    runtime.block_on(async {
        publish(&cluster.uri(other), 100..end).await?;
        expect(&mut consumer, 50..end - 10).await?;
        client.close().await
    })?;

    cluster.start_again(victim)?;
    cluster.settle()?;
    corrupt(&cluster.nodes[other], 7)?;
    runtime.block_on(async {
        let (client, mut consumer) = consume(&cluster.uri(reader), "audit").await?;
        expect(&mut consumer, end - 10..end).await?;
        client.close().await?;
        for at in [other, victim] {
            let (client, mut consumer) = consume(&cluster.uri(at), "").await?;
            expect(&mut consumer, 0..end).await?;
            client.close().await?;
        }
        anyhow::Ok(())
    })?;
    // Only the node that has read its own copy can have noticed the corruption.
    ensure!(metric(&cluster.nodes[other], "warren_messages_damaged_total")? > 0.0);
    cluster.stop()
}
