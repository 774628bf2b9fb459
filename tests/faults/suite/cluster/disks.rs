//! Tests a hung disk and a full disk on one of three nodes.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;

use super::hanging_disk::HangingDisk;
use super::{Cluster, survive};
use crate::Context;
use crate::admin::done;
use crate::broker::Node;
use crate::client::{Client, Kind};
use crate::flood::{Answers, body, number_of};
use crate::folder::Folder;
use crate::full_disk::SmallDisk;
use crate::http;

/// The size of the disk that is filled.
const DISK_BYTES: u64 = 64 << 20;
const BODY_BYTES: usize = 16 << 10;
/// The space that stays free for checkpoints.
const LEFT_BYTES: u64 = 1 << 20;
/// More messages than fit on the disk.
const MESSAGES_MAX: u64 = 2 * DISK_BYTES / BODY_BYTES as u64;
/// Enough queues to use all shards.
const QUEUES: u64 = 12;
/// The number of messages in flight.
const WINDOW: u64 = 32;

pub(crate) fn cluster_hung_disk(context: &Context, runtime: &Runtime) -> Result<()> {
    let victim = 1;
    let mut disk = None;
    let mut cluster = Cluster::start(context, "cluster-hang", |at, node| {
        if at == victim {
            let mounted = HangingDisk::mount()?;
            node.keep_data_in(mounted.mounted.join("data"));
            disk = Some(mounted);
        }
        Ok(())
    })?;
    let disk = disk.context("the disk is mounted")?;
    for _ in 0..context.rounds(1, 3) {
        let tally = runtime.block_on(survive(
            &mut cluster,
            "hung disk",
            victim,
            async |_| {
                disk.freeze()?;
                Ok(Instant::now())
            },
            |_| disk.thaw(),
        ))?;
        println!("{} confirmed", tally.confirmed);
    }
    cluster.stop()
}

pub(crate) fn cluster_full_disk(context: &Context, runtime: &Runtime) -> Result<()> {
    let victim = 1;
    // Declared first, so that it is deleted after the disk is unmounted.
    let folder = Folder::new("small-disk")?;
    let mut disk = None;
    let mut cluster = Cluster::start(context, "cluster-full", |at, node| {
        node.set("WARREN_LOG_SEGMENT_BYTES", "4MiB");
        node.set("WARREN_DISK_FREE_LIMIT_ABSOLUTE", "0");
        if at == victim {
            let mounted = SmallDisk::mount(&folder.path().join("disk"), DISK_BYTES)?;
            node.keep_data_in(mounted.0.join("data"));
            disk = Some(mounted);
        }
        Ok(())
    })?;
    let disk = disk.context("the disk is mounted")?;
    for round in 0..context.rounds(1, 3) {
        // Publishes through another node, whose own disk has space.
        let answers = runtime.block_on(fill(&cluster.nodes[0], round))?;
        let status = done(&cluster.nodes[0], &["cluster", "status"])?;
        ensure!(status.contains("problem: node 2"), "{status}");
        let address = cluster.nodes[0].address("http");
        let (code, text) = http::send(&address, "GET", "/api/health/checks/replication")?;
        ensure!(code == 503, "{text}");
        // From here on, not even a new segment fits until messages are consumed.
        disk.take_all_but(LEFT_BYTES)?;
        runtime.block_on(declare_meanwhile(&cluster, round))?;
        for running in cluster.running.iter_mut().flatten() {
            running.must_run()?;
        }
        runtime.block_on(drain(&cluster.nodes[2], round, &answers))?;
        cluster.settle()?;
    }
    cluster.stop()?;
    drop(disk);
    Ok(())
}

fn queue(round: u64, number: u64) -> String {
    format!("filling-{round}-{}", number % QUEUES)
}

/// Publishes more than fits on the small disk. Every message must be confirmed.
async fn fill(node: &Node, round: u64) -> Result<Answers> {
    let client = Client::connect(&node.uri()).await?;
    for number in 0..QUEUES {
        client.declare(&queue(round, number), Kind::Durable).await?;
    }
    let mut answers = Answers::default();
    let mut number = 0;
    while number < MESSAGES_MAX {
        let mut confirms = Vec::new();
        for _ in 0..WINDOW {
            let body = body(number, BODY_BYTES);
            confirms.push((number, client.send(&queue(round, number), &body).await?));
            number += 1;
        }
        for (number, confirm) in confirms {
            answers.take(number, confirm).await?;
        }
    }
    ensure!(answers.refused.is_empty(), "refused: {:?}", answers.refused);
    Ok(answers)
}

/// Declares must succeed on every node while a majority of the disks has space.
async fn declare_meanwhile(cluster: &Cluster, round: u64) -> Result<()> {
    for (at, node) in cluster.nodes.iter().enumerate() {
        let client = Client::connect(&node.uri()).await?;
        let queue = format!("declared-{round}-{at}");
        let declared = client.declare(&queue, Kind::Durable).await;
        declared.with_context(|| format!("at node {} while a disk is full", at + 1))?;
        client.close().await?;
    }
    Ok(())
}

async fn drain(node: &Node, round: u64, answers: &Answers) -> Result<()> {
    let client = Client::connect(&node.uri()).await?;
    let mut all = Vec::new();
    for at in 0..QUEUES {
        let queue = queue(round, at);
        let held = u64::from(client.declare(&queue, Kind::Passive).await?);
        let mut found = Vec::new();
        let keep = |_: u64, body: &[u8]| {
            found.push(number_of(body));
            Ok(())
        };
        client.drain(&queue, held, keep).await?;
        ensure!(found.is_sorted(), "'{queue}' is out of order: {found:?}");
        all.append(&mut found);
    }
    let doubled = all.len();
    all.sort_unstable();
    all.dedup();
    ensure!(doubled == all.len(), "{} were doubled", doubled - all.len());
    answers.must_be(&all)?;
    println!(
        "a follower's disk was full: {} confirmed, {} refused, {} found",
        answers.confirmed.len(),
        answers.refused.len(),
        all.len()
    );
    client.close().await
}
