//! Tests streams while nodes are killed and while a disk is corrupt.

use std::fs;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;

use super::{Cluster, NODES};
use crate::Context;
use crate::admin::metric;
use crate::broker::Node;
use crate::streams::{consume, expect, publish};

/// More than a leader keeps in memory, so a replica that misses them needs a checkpoint.
const MISSED: u64 = 2_000;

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
