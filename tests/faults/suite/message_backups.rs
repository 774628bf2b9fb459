//! Tests backups with messages: consistency under load, restores, and damaged files.

mod amqp10;
mod broadcasts;
mod mqtt;
mod restores;
mod tampering;

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_lite::StreamExt as _;
use serde_json::{Value, json as value};
use tokio::runtime::Runtime;

use crate::admin::{done, ends_with, json, metric};
use crate::broker::{Node, Running};
use crate::client::{Client, Kind, answer};
use crate::folder::Folder;
use crate::links::{LIMIT, Site};
use crate::{Context, http, system};

pub(crate) const TESTS: crate::Tests = crate::Tests {
    gate: crate::tests![
        backups_are_incremental_and_a_restore_is_selective_and_repeatable,
        amqp10::bare_message_survives_delay_dead_lettering_stream_shovel_and_restore,
        broadcasts::backup_shares_the_bodies_of_broadcasts_and_restores_one_queue_or_all,
    ],
    long: crate::tests![
        amqp10::each_incremental_backup_restores_its_own_annotations,
        backup_under_load_restores_every_message_on_one_node_and_on_five,
        restored_messages_keep_their_properties_expiry_and_delay,
        corrupt_pack_wrong_key_and_failed_backup_are_reported_and_lose_nothing,
        new_backup_stores_the_messages_of_a_corrupt_pack_again,
        stopped_node_ends_its_backup_and_deletes_the_files_at_its_next_start,
        mqtt::mqtt_sessions_and_retained_messages_survive_a_kill_and_a_restore,
        mqtt::restore_of_one_queue_keeps_the_expiry_and_the_will_of_only_its_session,
        mqtt::restore_leaves_the_subscriptions_of_a_device_that_was_connected_since_the_backup,
        restores::links_start_only_after_a_complete_restore_and_continue_at_their_position,
        restores::restored_links_keep_their_position_and_upstream_queue_under_another_name,
        restores::links_of_several_definitions_files_start_after_the_last_file,
        restores::dead_letters_of_a_restore_are_counted_and_do_not_shift_stream_offsets,
        restores::neither_a_length_limit_nor_an_expiry_discards_restored_messages,
        restores::second_backup_is_not_restored_on_top_and_a_purge_allows_a_new_restore,
        restores::shifted_stream_is_reported_although_it_has_all_stored_offsets,
        restores::restore_continues_after_a_memory_alarm_that_its_own_buffers_cause,
        tampering::replaced_edited_or_renamed_encrypted_backup_is_refused,
        tampering::encrypted_backup_of_version_0_3_is_restored_with_a_warning,
    ],
    external: crate::tests![],
};

const KEY: &str = "0123456789abcdef0123456789abcdef";
const DELAYED: &str = "/api/queues/shop/amq.delayed.later/messages";
const RING: [&str; 4] = ["ring-0", "ring-1", "ring-2", "ring-3"];
const IN_RING: u64 = 200;
const BACKLOG: u64 = 3000;
const BODY_BYTES: usize = 1024;

fn node(context: &Context, name: &str, backups: &Folder) -> Result<Node> {
    let mut node = Node::new(context, name)?;
    node.set("WARREN_CLUSTER_SHARDS", "4");
    node.set("WARREN_BACKUP_TIME", "off");
    node.set("WARREN_BACKUP_FOLDER", backups.path().to_string_lossy());
    Ok(node)
}

pub(crate) fn cluster(
    context: &Context,
    name: &str,
    size: usize,
    backups: &Folder,
) -> Result<Vec<(Node, Running)>> {
    let mut nodes: Vec<(Node, Running)> = Vec::new();
    for number in 0..size {
        let mut node = node(context, &format!("{name}-{number}"), backups)?;
        node.set("WARREN_BACKUP_ENCRYPTION_KEY", KEY);
        if let Some((first, _)) = nodes.first() {
            node.set(
                "WARREN_JOIN_TOKEN",
                done(first, &["cluster", "token"])?.trim(),
            );
        }
        let running = node.start()?;
        nodes.push((node, running));
    }
    Ok(nodes)
}

fn body(number: u64) -> Vec<u8> {
    format!("{number:0BODY_BYTES$}").into_bytes()
}

pub(crate) fn fill(runtime: &Runtime, node: &Node, queue: &str, numbers: Range<u64>) -> Result<()> {
    runtime.block_on(async {
        let (client, mut confirms) = (Client::connect(&node.uri()).await?, Vec::new());
        client.declare(queue, Kind::Durable).await?;
        for number in numbers {
            confirms.push(client.send(queue, &body(number)).await?);
        }
        for confirm in confirms {
            ensure!(answer("a confirm", confirm).await?.is_ack());
        }
        client.close().await
    })
}

/// Consumes all messages of a queue, and returns their numbers.
pub(crate) fn drain(runtime: &Runtime, node: &Node, queue: &str) -> Result<Vec<u64>> {
    runtime.block_on(async {
        let (client, mut numbers) = (Client::connect(&node.uri()).await?, Vec::new());
        let count = client.declare(queue, Kind::Passive).await?;
        let note = |_, body: &[u8]| {
            ensure!(body.len() == BODY_BYTES, "a body has {} bytes", body.len());
            numbers.push(str::from_utf8(body)?.parse()?);
            Ok(())
        };
        client.drain(queue, count.into(), note).await?;
        client.close().await.map(|()| numbers)
    })
}

/// Moves messages to the next queue of the ring: publish, wait for the confirm, acknowledge.
async fn work(uri: &str, at: usize, moved: &AtomicU64, stop: &AtomicBool) -> Result<()> {
    let client = Client::connect(uri).await?;
    let mut consumer = client.consume(RING[at]).await?;
    while !stop.load(Ordering::Relaxed) {
        if let Ok(next) = tokio::time::timeout(Duration::from_millis(50), consumer.next()).await {
            let delivery = next.context("cancelled")??;
            client
                .publish(RING[(at + 1) % RING.len()], &delivery.data)
                .await?;
            answer("an ack", delivery.acker.ack(Default::default())).await?;
            moved.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(())
}

pub(crate) fn back_up(node: &Node) -> Result<(String, Value)> {
    let made = json(node, &["backup", "create", "--messages"])?;
    let name = made["name"].as_str().context("no name")?;
    Ok((name.to_owned(), made["messages"].clone()))
}

pub(crate) fn backup_under_load_restores_every_message_on_one_node_and_on_five(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("message-backups")?;
    let source = cluster(context, "backup-source", 3, &backups)?;
    let first = &source[0].0;
    fill(runtime, first, "backlog", 0..BACKLOG)?;
    for (at, queue) in (0..).zip(RING) {
        fill(
            runtime,
            first,
            queue,
            at * IN_RING / 4..(at + 1) * IN_RING / 4,
        )?;
    }
    let (moved, stop) = (&AtomicU64::new(0), &AtomicBool::new(false));
    let name = std::thread::scope(|scope| {
        let workers = [0, 1, 2, 3].map(|at| {
            let uri = source[at % 3].0.uri();
            scope.spawn(move || runtime.block_on(work(&uri, at, moved, stop)))
        });
        let has_moved = || Ok(moved.load(Ordering::Relaxed) > IN_RING);
        // The second backup is incremental, and is made by another node.
        let made = system::until("workers to move messages", LIMIT, has_moved)
            .and_then(|()| back_up(first))
            .and_then(|_| back_up(&source[2].0));
        stop.store(true, Ordering::Relaxed);
        for worker in workers {
            worker.join().ok().context("a worker panicked")??;
        }
        made.map(|(name, _)| name)
    })?;
    for (_, running) in source {
        running.kill()?;
    }

    for size in [1, 5] {
        let target = cluster(context, &format!("backup-target-{size}"), size, &backups)?;
        let node = &target[size - 1].0;
        done(node, &["backup", "restore", &name])?;
        ensure!(drain(runtime, node, "backlog")?.into_iter().eq(0..BACKLOG));
        let mut in_ring = Vec::new();
        for queue in RING {
            in_ring.extend(drain(runtime, node, queue)?);
        }
        let duplicates = in_ring.len() as u64 - IN_RING.min(in_ring.len() as u64);
        println!("{size} nodes: {duplicates} duplicates among {IN_RING} moving messages");
        ensure!(BTreeSet::from_iter(in_ring).into_iter().eq(0..IN_RING));
    }
    Ok(())
}

fn packs(backups: &Folder) -> Result<Vec<PathBuf>> {
    let mut packs = Vec::new();
    for entry in fs::read_dir(backups.path())? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("packs-") {
            for pack in fs::read_dir(entry.path())? {
                packs.push(pack?.path());
            }
        }
    }
    packs.sort();
    Ok(packs)
}

pub(crate) fn backups_are_incremental_and_a_restore_is_selective_and_repeatable(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("incremental-backups")?;
    let node = node(context, "backup-incremental", &backups)?;
    let running = node.start()?;
    fill(runtime, &node, "a", 0..BACKLOG)?;
    fill(runtime, &node, "b", 0..10)?;
    let (first, totals) = back_up(&node)?;
    ensure!(
        totals["count"] == BACKLOG + 10 && totals["queues"] == 2,
        "{totals}"
    );
    ensure!(back_up(&node)?.1["added_bytes"] == 0);
    fill(runtime, &node, "a", BACKLOG..BACKLOG + 5)?;
    let (name, totals) = back_up(&node)?;
    ensure!(totals["added_bytes"].as_u64() < Some(6 * 1100), "{totals}");

    let refused = ends_with(&node, &["backup", "restore", &name, "--queue", "b"], 3)?;
    ensure!(refused.contains("still has messages"), "{refused}");
    let copy = ["backup", "restore", &name, "--queue", "a", "--to", "copy"];
    let planned = json(&node, &[&copy[..], &["--dry-run"]].concat())?;
    ensure!(
        planned["created"] == 1 && planned["messages"]["done"] == BACKLOG + 5,
        "{planned}"
    );
    ensure!(!done(&node, &["queue", "list"])?.contains("copy"));
    ends_with(
        &node,
        &[&copy[..], &["--dry-run", "--messages-only"]].concat(),
        3,
    )?;
    let typo = [
        "backup",
        "restore",
        &name,
        "--queue",
        "c",
        "--messages-only",
    ];
    ensure!(ends_with(&node, &typo, 1)?.contains("no queue 'c'"));
    let api = http::Api::of(&node).login("guest", "guest");
    api.must(400, "POST /api/backups?messages=true", "")?;
    api.must(
        400,
        &format!("POST /api/backup-jobs/restore/{name}"),
        r#"{"dry_run":true}"#,
    )?;
    done(&node, &copy)?;
    running.kill()?;
    let running = node.start()?;
    ensure!(json(&node, &copy)?["messages"]["skipped"] == BACKLOG + 5);
    ensure!(
        drain(runtime, &node, "copy")?
            .into_iter()
            .eq(0..BACKLOG + 5)
    );

    drain(runtime, &node, "a")?;
    packs_are_deleted_with_their_last_backup(&node, &backups, &first)?;
    running.stop()
}

fn packs_are_deleted_with_their_last_backup(
    node: &Node,
    backups: &Folder,
    first: &str,
) -> Result<()> {
    fs::remove_dir_all(backups.path().join(first))?;
    let before = packs(backups)?;
    let last = done(node, &["backup", "create", "--messages", "--full"])?;
    ensure!(before.iter().all(|it| it.exists()));
    for backup in json(node, &["backup", "list"])?["backups"]
        .as_array()
        .context("no list")?
    {
        let name = backup["name"].as_str().filter(|it| *it != last.trim());
        name.map_or(Ok(()), |it| fs::remove_dir_all(backups.path().join(it)))?;
    }
    done(node, &["backup", "create"])?;
    ensure!(!before.iter().any(|it| it.exists()));
    done(node, &["backup", "verify", last.trim()]).map(drop)
}

pub(crate) fn restored_messages_keep_their_properties_expiry_and_delay(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("timed-backups")?;
    let mut source = node(context, "backup-timed", &backups)?;
    source.set("WARREN_BACKUP_MESSAGES", "true");
    source.set("WARREN_BACKUP_TIME", "02:00");
    let running = source.start()?;
    system::until("the daily backup", LIMIT, || {
        Ok(metric(
            &source,
            "warren_backup_messages_last_success_timestamp_seconds",
        )
        .is_ok())
    })?;
    let site = Site::of(runtime, &source, "shop")?;
    site.put(
        "queues",
        "timed",
        &value!({"durable": true, "arguments": {"x-message-ttl": 600_000}}),
    )?;
    let delayed = value!({"type": "x-delayed-message", "durable": true,
        "arguments": {"x-delayed-type": "fanout"}});
    site.put("exchanges", "later", &delayed)?;
    let publish = value!({"routing_key": "", "payload": "x", "payload_encoding": "string",
        "properties": {"headers": {"x-delay": 600_000}}});
    site.api.must(
        200,
        "POST /api/exchanges/shop/later/publish",
        &publish.to_string(),
    )?;
    site.publish("", "timed", 0..3)?;
    let peek = |site: &Site<'_>| {
        let get = value!({"count": 3, "ackmode": "ack_requeue_true", "encoding": "auto"});
        let messages = site
            .api
            .must(200, "POST /api/queues/shop/timed/get", &get.to_string())?;
        anyhow::Ok(messages.json()[0].clone())
    };
    let (before, due) = (peek(&site)?, http::api(&source, DELAYED)?);
    let (name, totals) = back_up(&source)?;
    ensure!(totals["count"] == 4, "{totals}");
    running.kill()?;

    let target = node(context, "backup-timed-target", &backups)?;
    let running = target.start()?;
    done(&target, &["backup", "restore", &name, "--vhost", "shop"])?;
    let after = peek(&Site::of(runtime, &target, "shop")?)?;
    ensure!(after["redelivered"] == true && before["redelivered"] == false);
    for field in ["payload", "properties", "routing_key", "message_count"] {
        ensure!(after[field] == before[field], "{after} is not {before}");
    }
    let restored = http::api(&target, DELAYED)?;
    ensure!(
        restored["items"] == due["items"] && due["items"][0]["due_at"].is_u64(),
        "{restored} is not {due}"
    );
    running.stop()
}

fn flip_byte(path: &Path, at: usize) -> Result<()> {
    let mut bytes = fs::read(path)?;
    bytes[at] ^= 1;
    Ok(fs::write(path, bytes)?)
}

pub(crate) fn corrupt_pack_wrong_key_and_failed_backup_are_reported_and_lose_nothing(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("damaged-backups")?;
    let mut node = node(context, "backup-damaged", &backups)?;
    let key = node.folder().join("key");
    fs::write(&key, KEY)?;
    node.set("WARREN_BACKUP_ENCRYPTION_KEY_FILE", key.to_string_lossy());
    let running = node.start()?;
    fill(runtime, &node, "q", 0..BACKLOG)?;
    let (name, _) = back_up(&node)?;
    let pack = packs(&backups)?.pop().context("no pack")?;
    ensure!(!fs::read(&pack)?.windows(32).any(|it| it == [b'0'; 32]));

    fs::write(&key, KEY.to_uppercase())?;
    let refused = ends_with(&node, &["backup", "restore", &name], 1)?;
    ensure!(
        refused.contains("warren.backup.encryption_key"),
        "{refused}"
    );
    fs::write(&key, format!("{}\n{KEY}\n", KEY.to_uppercase()))?;
    done(&node, &["backup", "verify", &name])?;
    fs::write(&key, KEY)?;

    // This is in the second of several blocks.
    flip_byte(&pack, 2_000_000)?;
    let faults = ends_with(&node, &["backup", "verify", &name], 3)?;
    ensure!(
        faults.contains("queue 'q' in vhost '/'") && faults.contains("corrupt"),
        "{faults}"
    );
    let restore = ["backup", "restore", &name, "--queue", "q", "--to", "copy"];
    ensure!(ends_with(&node, &restore, 3)?.contains("only up to a corrupt block"));
    let start = drain(runtime, &node, "copy")?;
    ensure!(start.len() < 2000 && start.iter().copied().eq(0..start.len() as u64));
    flip_byte(&pack, 2_000_000)?;
    done(&node, &restore)?;
    ensure!(
        drain(runtime, &node, "copy")?
            .into_iter()
            .eq(start.len() as u64..BACKLOG)
    );
    ensure!(
        back_up(&node)?.1["added_bytes"].as_u64() > Some(3_000_000),
        "the pack is avoided"
    );
    running.stop()?;

    // No disk has this much space to spare.
    node.set("WARREN_DISK_FREE_LIMIT_ABSOLUTE", "1PB");
    let (running, before) = (node.start()?, packs(&backups)?);
    let failed = ends_with(&node, &["backup", "create", "--messages", "--full"], 1)?;
    ensure!(failed.contains("bytes free"), "{failed}");
    ensure!(packs(&backups)? == before && metric(&node, "warren_backup_failed_total")? == 1.0);
    done(&node, &["backup", "verify", &name])?;
    ensure!(drain(runtime, &node, "q")?.into_iter().eq(0..BACKLOG));
    running.stop()
}

pub(crate) fn new_backup_stores_the_messages_of_a_corrupt_pack_again(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("rotten-backups")?;
    let node = node(context, "backup-rotten", &backups)?;
    let running = node.start()?;
    fill(runtime, &node, "q", 0..BACKLOG)?;
    let (first, _) = back_up(&node)?;
    flip_byte(&packs(&backups)?.pop().context("no pack")?, 2_000_000)?;
    let (second, _) = back_up(&node)?;
    done(&node, &["backup", "verify", &second])?;
    let jobs = done(&node, &["backup", "jobs", "--json"])?;
    ensure!(jobs.contains(&format!("{first} lacks")), "{jobs}");
    ensure!(back_up(&node)?.1["added_bytes"] == 0);
    running.stop()
}

pub(crate) fn stopped_node_ends_its_backup_and_deletes_the_files_at_its_next_start(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("interrupted-backups")?;
    let mut node = node(context, "backup-interrupted", &backups)?;
    node.set("WARREN_BACKUP_RATE", "1KiB");
    let running = node.start()?;
    fill(runtime, &node, "q", 0..BACKLOG)?;
    let api = http::Api::of(&node).login("guest", "guest");
    api.must(200, "POST /api/backup-jobs/create", "")?;
    let has_marker = || {
        let mut entries = fs::read_dir(backups.path())?.flatten();
        Ok(entries.any(|it| it.file_name().to_string_lossy().starts_with(".part-")))
    };
    system::until("the backup to begin", LIMIT, has_marker)?;
    running.stop()?;
    node.set("WARREN_BACKUP_RATE", "0");
    let running = node.start()?;
    system::until("the cleanup", LIMIT, || has_marker().map(|it| !it))?;
    ensure!(back_up(&node)?.1["count"] == BACKLOG);
    running.stop()
}
