//! Tests the order of a restore's steps, and restores into queues that are not new.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json as value};
use tokio::runtime::Runtime;

use super::{KEY, back_up, drain, fill, flip_byte, node, packs};
use crate::admin::{done, ends_with, json, metric};
use crate::broker::Node;
use crate::client::{Client, Kind};
use crate::folder::Folder;
use crate::links::Site;
use crate::{Context, http, streams};

fn has_links(node: &Node) -> Result<bool> {
    Ok(http::api(node, "/api/parameters/shovel")? != value!([]))
}

pub(crate) fn links_start_only_after_a_complete_restore_and_continue_at_their_position(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("link-backups")?;
    let old = node(context, "links-last-old", &backups)?;
    let running = old.start()?;
    runtime.block_on(streams::publish(&old.uri(), 0..50))?;
    let site = Site::of(runtime, &old, "%2F")?;
    site.declare("out")?;
    let arguments =
        value!({"x-stream-offset": "first", "x-stream-automatic-offset-tracking": true});
    let shovel = value!({"src-uri": "amqp://", "src-queue": "events", "src-consumer-name": "export",
        "src-consumer-args": arguments, "dest-uri": "amqp://", "dest-queue": "out"});
    site.define("shovel", "export", shovel)?;
    streams::await_offset(&old, "export", 50)?;
    let (name, _) = back_up(&old)?;
    running.kill()?;

    let new = node(context, "links-last-new", &backups)?;
    let running = new.start()?;
    let restore = ["backup", "restore", &name];
    let with = |flag| [&restore[..], &[flag]].concat();
    let planned = done(&new, &with("--dry-run"))?;
    let named = "would be started: shovel 'export' in vhost '/', from queue 'events'";
    ensure!(planned.contains(named), "{planned}");

    let pack = packs(&backups)?.pop().context("no pack")?;
    flip_byte(&pack, 100)?;
    let failed = ends_with(&new, &restore, 3)?;
    ensure!(failed.contains("the links were not started"), "{failed}");
    ensure!(!has_links(&new)?);
    flip_byte(&pack, 100)?;
    let rehearsed = done(&new, &with("--without-links"))?;
    ensure!(rehearsed.contains("not started yet: shovel") && !has_links(&new)?);

    let report = json(&new, &restore)?;
    ensure!(
        report["created"] == 1 && report["omitted_links"] == 0,
        "{report}"
    );
    ensure!(json(&new, &with("--links-only"))?["same"] == 1);
    runtime.block_on(streams::publish(&new.uri(), 50..51))?;
    streams::await_offset(&new, "export", 51)?;
    Site::of(runtime, &new, "%2F")?.await_length("out", 51)?;
    running.stop()
}

pub(crate) fn restored_links_keep_their_position_and_upstream_queue_under_another_name(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("link-state-backups")?;
    let named = |name| {
        let mut node = node(context, &format!("link-state-{name}"), &backups)?;
        node.set("WARREN_CLUSTER_NAME", name);
        node.set("WARREN_BACKUP_ENCRYPTION_KEY", KEY);
        anyhow::Ok((node.start()?, node))
    };
    let ((_remote_running, remote), (running, old)) = (named("remote")?, named("old")?);
    runtime.block_on(streams::publish(&old.uri(), 0..50))?;
    let remote = Site::of(runtime, &remote, "%2F")?;
    let site = Site::of(runtime, &old, "%2F")?;
    let export = value!({"src-uri": "amqp://", "src-queue": "events", "dest-uri": remote.uri,
        "src-consumer-args": {"x-stream-offset": "first"}, "dest-queue": "out"});
    site.define("shovel", "export", export)?;
    let fetch = value!({"src-uri": remote.uri, "src-exchange": "amq.fanout",
        "dest-uri": "amqp://", "dest-queue": "in"});
    site.define("shovel", "fetch", fetch)?;
    site.await_position("export", 50)?;
    site.await_link("fetch", "running", "")?;
    let (name, _) = back_up(&old)?;
    running.kill()?;
    remote.publish("amq.fanout", "", 0..10)?;

    let (running, new) = named("new")?;
    let planned = done(&new, &["backup", "restore", &name, "--dry-run"])?;
    let queue = "takes over the upstream queue 'shovel: amq.fanout -> old:/:fetch'";
    ensure!(planned.contains(queue), "{planned}");
    done(&new, &["backup", "restore", &name])?;
    let site = Site::of(runtime, &new, "%2F")?;
    site.await_length("in", 10)?;
    runtime.block_on(streams::publish(&new.uri(), 50..51))?;
    site.await_position("export", 51)?;
    remote.await_length("out", 51)?;
    running.stop()
}

pub(crate) fn links_of_several_definitions_files_start_after_the_last_file(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let mut node = Node::new(context, "links-last-files")?;
    let folder = node.folder().join("definitions");
    let shovel = |queue| {
        value!({"vhost": "/", "component": "shovel", "name": "move", "value": {
            "src-uri": "amqp://", "src-queue": "in", "dest-uri": "amqp://", "dest-queue": queue}})
    };
    let queue = |name: String| value!({"vhost": "/", "name": name, "durable": true});
    let filler = Value::from_iter((0..5000).map(|number| queue(format!("user-{number}"))));
    let files = [
        value!({"parameters": [shovel("overridden")], "users": [{"name": "guest",
            "password": "guest", "tags": ["administrator"]}]}),
        value!({"parameters": [shovel("out")]}),
        value!({"queues": filler}),
        value!({"queues": [{"vhost": "/", "name": "out", "durable": true, "type": "quorum"}]}),
    ];
    fs::create_dir_all(&folder)?;
    for (number, file) in files.iter().enumerate() {
        fs::write(folder.join(format!("{number}.json")), file.to_string())?;
    }
    node.set("WARREN_LOAD_DEFINITIONS", folder.to_string_lossy());
    let running = node.start()?;
    let site = Site::of(runtime, &node, "%2F")?;
    site.await_link("move", "running", "")?;
    // A shovel that starts early declares its destination as a classic queue.
    ensure!(site.api.get("/api/queues/%2F/out")?["type"] == "quorum");
    site.api.must(404, "GET /api/queues/%2F/overridden", "")?;
    running.stop()
}

pub(crate) fn dead_letters_of_a_restore_are_counted_and_do_not_shift_stream_offsets(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("dead-letter-backups")?;
    let mut old = node(context, "streams-first-old", &backups)?;
    // In one shard, the older queue precedes the stream in the backup.
    old.set("WARREN_CLUSTER_SHARDS", "1");
    let running = old.start()?;
    let site = Site::of(runtime, &old, "%2F")?;
    let arguments = value!({"x-message-ttl": 1, "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "events"});
    site.put(
        "queues",
        "short",
        &value!({"durable": true, "arguments": arguments}),
    )?;
    runtime.block_on(streams::publish(&old.uri(), 0..1500))?;
    // Unacknowledged messages do not expire, but are ready after a restore.
    let _unacknowledged = site.consume("short")?;
    for number in 0..5 {
        site.publish("", "short", number..number + 1)?;
        site.await_length("short", 0)?;
    }
    let (name, _) = back_up(&old)?;
    running.kill()?;

    let new = node(context, "streams-first-new", &backups)?;
    let running = new.start()?;
    let planned = json(&new, &["backup", "restore", &name, "--dry-run"])?;
    ensure!(planned["messages"]["expired"] == 5, "{planned}");
    let report = done(&new, &["backup", "restore", &name])?;
    ensure!(report.contains("5 messages are past their TTL"), "{report}");
    streams::read(runtime, &new, "", 0..1500)?;
    Site::of(runtime, &new, "%2F")?.await_length("events", 1505)?;
    running.stop()
}

pub(crate) fn neither_a_length_limit_nor_an_expiry_discards_restored_messages(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("limit-backups")?;
    let old = node(context, "limits-old", &backups)?;
    let running = old.start()?;
    let site = Site::of(runtime, &old, "%2F")?;
    site.declare("q")?;
    // Unacknowledged messages do not count towards the limit, but are ready after a restore.
    let _unacknowledged = site.consume("q")?;
    let policy = value!({"pattern": "^q$", "definition": {"max-length": 1, "expires": 1000}});
    site.put("policies", "limits", &policy)?;
    for number in 0..5 {
        site.publish("", "q", number..number + 1)?;
        site.await_length("q", 0)?;
    }
    let (name, _) = back_up(&old)?;
    running.kill()?;

    let new = node(context, "limits-new", &backups)?;
    let running = new.start()?;
    done(&new, &["backup", "restore", &name])?;
    // The restored queue has had no client for longer than this transient one when it expires.
    let site = Site::of(runtime, &new, "%2F")?;
    let witness = value!({"durable": false, "arguments": {"x-expires": 3000}});
    site.put("queues", "witness", &witness)?;
    site.await_list("queues", |all| all.iter().all(|it| it["name"] != "witness"))?;
    ensure!(runtime.block_on(site.client.declare("q", Kind::Passive))? == 5);
    running.stop()
}

pub(crate) fn second_backup_is_not_restored_on_top_and_a_purge_allows_a_new_restore(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("two-backups")?;
    let old = node(context, "two-backups-old", &backups)?;
    let running = old.start()?;
    fill(runtime, &old, "q", 0..100)?;
    let (first, _) = back_up(&old)?;
    fill(runtime, &old, "q", 100..110)?;
    let (second, _) = back_up(&old)?;
    running.kill()?;

    let new = node(context, "two-backups-new", &backups)?;
    let running = new.start()?;
    done(&new, &["backup", "restore", &first])?;
    let restore = ["backup", "restore", &second];
    for words in [&restore[..], &[&restore[..], &["--dry-run"]].concat()] {
        let refused = ends_with(&new, words, 3)?;
        ensure!(
            refused.contains("restored from another backup"),
            "{refused}"
        );
    }
    done(&new, &[&restore[..], &["--allow-duplicates"]].concat())?;
    let site = Site::of(runtime, &new, "%2F")?;
    site.await_length("q", 210)?;
    site.api
        .must(204, "DELETE /api/queues/%2F/q/contents", "")?;
    done(&new, &restore)?;
    ensure!(drain(runtime, &new, "q")?.into_iter().eq(0..110));
    running.stop()
}

pub(crate) fn shifted_stream_is_reported_although_it_has_all_stored_offsets(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let backups = Folder::new("shifted-backups")?;
    let old = node(context, "shifted-old", &backups)?;
    let running = old.start()?;
    runtime.block_on(streams::publish(&old.uri(), 0..120))?;
    streams::read(runtime, &old, "audit", 0..100)?;
    streams::await_offset(&old, "audit", 100)?;
    let (name, _) = back_up(&old)?;
    running.kill()?;

    let new = node(context, "shifted-new", &backups)?;
    let running = new.start()?;
    let pack = packs(&backups)?.pop().context("no pack")?;
    let in_last_block = usize::try_from(fs::metadata(&pack)?.len())? - 100;
    flip_byte(&pack, in_last_block)?;
    ends_with(&new, &["backup", "restore", &name], 3)?;
    flip_byte(&pack, in_last_block)?;
    // The stream's clients start although only a part of it is restored.
    streams::read(runtime, &new, "audit", 0..10)?;
    streams::await_offset(&new, "audit", 10)?;
    runtime.block_on(streams::publish(&new.uri(), 120..121))?;
    let report = ends_with(&new, &["backup", "restore", &name], 3)?;
    ensure!(report.contains("may have other offsets"), "{report}");
    running.stop()
}

pub(crate) fn restore_continues_after_a_memory_alarm_that_its_own_buffers_cause(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    const MESSAGE_BYTES: usize = 48 << 20;
    let backups = Folder::new("large-backups")?;
    let mut old = node(context, "large-old", &backups)?;
    old.set("WARREN_MAX_MESSAGE_SIZE", (2 * MESSAGE_BYTES).to_string());
    let running = old.start()?;
    let idle_bytes = metric(&old, "rabbitmq_process_resident_memory_bytes")? as usize;
    runtime.block_on(async {
        let client = Client::connect(&old.uri()).await?;
        client.declare("large", Kind::Durable).await?;
        for _ in 0..3 {
            client.publish("large", &vec![7; MESSAGE_BYTES]).await?;
        }
        client.close().await
    })?;
    let (name, _) = back_up(&old)?;
    running.kill()?;

    // The restore holds the current message, its copy in a batch, and the next message.
    let watermark = idle_bytes + 5 * MESSAGE_BYTES / 2;
    let mut new = node(context, "large-new", &backups)?;
    let key = "WARREN_VM_MEMORY_HIGH_WATERMARK_ABSOLUTE";
    new.set(key, watermark.to_string());
    let running = new.start()?;
    let report = done(&new, &["backup", "restore", &name])?;
    ensure!(report.contains("3 of 3 messages"), "{report}");
    running.stop()
}
