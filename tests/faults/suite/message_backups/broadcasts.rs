//! Tests the size and the restore of a backup whose queues have the same messages.

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use lapin::BasicProperties;
use tokio::runtime::Runtime;

use super::{BODY_BYTES, KEY, back_up, body, drain, fill, node};
use crate::Context;
use crate::admin::done;
use crate::broker::Node;
use crate::client::{Client, Kind, answer};
use crate::folder::Folder;

const EXCHANGE: &str = "amq.fanout";
const QUEUES: u64 = 64;
const BROADCASTS: u64 = 100;

fn queue(number: u64) -> String {
    format!("user-{number}")
}

async fn subscribe_all(node: &Node) -> Result<()> {
    let client = Client::connect(&node.uri()).await?;
    for name in (0..QUEUES).map(queue) {
        client.declare(&name, Kind::Durable).await?;
        let bind = client.channel.queue_bind(
            name.as_str().into(),
            EXCHANGE.into(),
            "".into(),
            Default::default(),
            Default::default(),
        );
        answer("queue.bind-ok", bind).await?;
    }
    client.close().await
}

async fn broadcast(node: &Node, numbers: Range<u64>) -> Result<()> {
    let client = Client::connect(&node.uri()).await?;
    let mut confirms = Vec::new();
    for payload in numbers.map(body) {
        let publish = client.channel.basic_publish(
            EXCHANGE.into(),
            "".into(),
            Default::default(),
            &payload,
            BasicProperties::default().with_delivery_mode(2),
        );
        confirms.push(answer("a publish", publish).await?);
    }
    for confirm in confirms {
        ensure!(answer("a confirm", confirm).await?.is_ack());
    }
    client.close().await
}

async fn purge(node: &Node, name: &str) -> Result<()> {
    let client = Client::connect(&node.uri()).await?;
    let purged = client.channel.queue_purge(name.into(), Default::default());
    answer("queue.purge-ok", purged).await?;
    client.close().await
}

/// Creates a backup, which must add less than a fifth of one copy per queue of `BROADCASTS` bodies.
fn small_backup(node: &Node) -> Result<String> {
    let (name, totals) = back_up(node)?;
    let added = totals["added_bytes"].as_u64().context("no size")?;
    ensure!(
        added < QUEUES * BROADCASTS * BODY_BYTES as u64 / 5,
        "{totals}"
    );
    Ok(name)
}

pub(crate) fn backup_shares_the_bodies_of_broadcasts_and_restores_one_queue_or_all(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("broadcast-backups")?;
    let mut source = node(context, "backup-broadcast", &backups)?;
    source.set("WARREN_BACKUP_ENCRYPTION_KEY", KEY);
    let running = source.start()?;
    runtime.block_on(subscribe_all(&source))?;
    runtime.block_on(broadcast(&source, 0..BROADCASTS))?;
    small_backup(&source)?;

    // The second backup reuses blocks whose bodies were stored for a queue that is now empty. The
    // last queue has a message of its own between the broadcasts.
    let last = queue(QUEUES - 1);
    let end = 2 * BROADCASTS + 1;
    runtime.block_on(purge(&source, &queue(0)))?;
    fill(runtime, &source, &last, BROADCASTS..BROADCASTS + 1)?;
    runtime.block_on(broadcast(&source, BROADCASTS + 1..end))?;
    let name = small_backup(&source)?;
    done(&source, &["backup", "verify", &name])?;
    running.kill()?;

    let mut target = node(context, "backup-broadcast-target", &backups)?;
    target.set("WARREN_BACKUP_ENCRYPTION_KEY", KEY);
    let running = target.start()?;
    done(&target, &["backup", "restore", &name, "--queue", &last])?;
    ensure!(!done(&target, &["queue", "list"])?.contains(&queue(0)));
    ensure!(drain(runtime, &target, &last)?.into_iter().eq(0..end));

    done(&target, &["backup", "restore", &name])?;
    ensure!(drain(runtime, &target, &last)?.is_empty(), "duplicates");
    for number in 0..QUEUES - 1 {
        let first = if number == 0 { BROADCASTS } else { 0 };
        let expected = (first..end).filter(|it| *it != BROADCASTS);
        let found = drain(runtime, &target, &queue(number))?;
        ensure!(found.iter().copied().eq(expected), "{number}: {found:?}");
    }
    running.stop()
}
