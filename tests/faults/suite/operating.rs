//! Tests the subcommands for queues, messages and clients against real nodes.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use lapin::Event;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::Context;
use crate::admin::{done, ends_with, json, said, verb};
use crate::broker::{Node, Process};
use crate::client::{self, Client, Kind};
use crate::transient_objects::eventually;

/// A name that would clear a terminal.
const NASTY: &str = "q\x1b[2J\u{9b}";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

pub(crate) fn operators_publish_get_and_move_messages(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let node = Node::new(context, "operating-messages")?;
    let running = node.start()?;
    let client = runtime.block_on(Client::connect(&node.uri()))?;
    for queue in ["a", "b"] {
        runtime.block_on(client.declare(queue, Kind::Durable))?;
    }
    let file = node.folder().join("body");
    fs::write(&file, [0xff, 0])?;
    done(
        &node,
        &[
            "message",
            "publish",
            "a",
            NASTY,
            "--properties",
            r#"{"headers":{"n":1}}"#,
        ],
    )?;
    done(
        &node,
        &["message", "publish", "a", "--file", &file.to_string_lossy()],
    )?;
    ends_with(&node, &words("message publish nobody x"), 3)?;
    let refusal = ends_with(
        &node,
        &words(r#"message publish a x --properties {"colour":1}"#),
        1,
    )?;
    ensure!(refusal.contains("colour"), "{refusal}");
    let shown = done(&node, &words("message get a"))?;
    ensure!(shown.contains(r"q\u{1b}[2J\u{9b}"), "{shown:?}");
    // A message that cannot be printed stays in its queue.
    let mut get = verb(&node, &words("message get a --ackmode ack_requeue_false"));
    let output = get.stdout(fs::File::create("/dev/full")?).output()?;
    ensure!(!output.status.success(), "{}", said(&output));
    runtime.block_on(eventually("it is back", || client.must_hold("a", 2)))?;
    ensure!(json(&node, &words("message move a --to-queue b"))? == json!({ "messages": 2 }));
    let got = json(
        &node,
        &words("message get b --count 5 --ackmode ack_requeue_false"),
    )?;
    ensure!(
        got[0]["payload"] == NASTY && got[0]["properties"]["headers"]["n"] == 1,
        "{got}"
    );
    ensure!(
        got[1]["payload"] == "/wA=" && got[1]["payload_encoding"] == "base64",
        "{got}"
    );
    for queue in ["a", "b"] {
        runtime.block_on(client.must_hold(queue, 0))?;
    }
    running.stop()
}

pub(crate) fn a_move_loses_nothing_when_its_node_is_killed(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    const MESSAGES: u32 = 10_000;
    /// The batch size of a move. A kill duplicates at most one batch.
    const DUPLICATES_MAX: u32 = 256;
    let node = Node::new(context, "operating-kill")?;
    let running = node.start()?;
    let client = runtime.block_on(Client::connect(&node.uri()))?;
    runtime.block_on(async {
        client.declare("to", Kind::Durable).await?;
        client.declare("from", Kind::Durable).await?;
        for number in 1..MESSAGES {
            drop(client.send("from", &number.to_be_bytes()).await?);
        }
        client.publish("from", &MESSAGES.to_be_bytes()).await
    })?;
    let command = words("message move from --to-queue to");
    let mut mover = Process(
        verb(&node, &command)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?,
    );
    while runtime.block_on(client.declare("to", Kind::Passive))? == 0 {
        ensure!(
            mover.0.try_wait()?.is_none_or(|it| it.success()),
            "the move has failed"
        );
    }
    running.kill()?;
    mover.0.wait()?;
    let running = node.start()?;
    println!("after the kill: {}", done(&node, &command)?.trim());
    runtime.block_on(async {
        let client = Client::connect(&node.uri()).await?;
        client.must_hold("from", 0).await?;
        let (count, mut seen) = (client.declare("to", Kind::Passive).await?, BTreeSet::new());
        let look = |_, body: &[u8]| {
            let number = u32::from_be_bytes(body.try_into()?);
            ensure!(
                !seen.insert(number) || seen.len() == number as usize,
                "{number} is early"
            );
            Ok(())
        };
        client.drain("to", count.into(), look).await?;
        ensure!(
            seen.len() == MESSAGES as usize && count <= MESSAGES + DUPLICATES_MAX,
            "{} of {count}",
            seen.len()
        );
        Ok(())
    })?;
    running.stop()
}

pub(crate) fn operators_see_queues_and_clients_and_close_connections(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let node = Node::new(context, "operating-lists")?;
    let running = node.start()?;
    let client = runtime.block_on(Client::connect(&node.uri()))?;
    let _consumer = runtime.block_on(async {
        client.declare("idle", Kind::Durable).await?;
        client.declare(NASTY, Kind::Durable).await?;
        client.publish(NASTY, b"held").await?;
        client.consume(NASTY).await
    })?;
    runtime.block_on(eventually("statistics have it", || async {
        let queue = json(&node, &["queue", "show", NASTY])?;
        let held = &queue["consumer_details"][0]["messages_unacknowledged"];
        ensure!(queue["messages"] == 1 && held == 1, "{queue}");
        ensure!(queue["bindings"][0]["routing_key"] == NASTY, "{queue}");
        Ok(())
    }))?;
    let first = &json(&node, &words("connection list --of-user guest"))?[0];
    let peer = format!("127.0.0.1:{}", first["peer_port"]);
    lists_have_the_client(&node, &peer)?;
    bindings_and_consumers_are_shown(&node)?;
    ends_with(&node, &words("connection close"), 2)?;
    let mut events = std::pin::pin!(client.connection.events_listener());
    done(&node, &["connection", "close", &peer, "--reason", "enough"])?;
    let is_told =
        |event: &Event| matches!(event, Event::Error(it) if it.to_string().contains("enough"));
    runtime.block_on(client::event("connection.close", &mut events, is_told))?;
    running.stop()
}

fn lists_have_the_client(node: &Node, peer: &str) -> Result<()> {
    let connection = format!("connection show {peer}");
    let channel = format!("channel show {peer} 1");
    for (line, pointer, wanted) in [
        ("queue list", "/0/name", json!("idle")),
        (
            "queue list --sort messages --limit 1",
            "/0/name",
            json!(NASTY),
        ),
        ("exchange show amq.topic", "/type", json!("topic")),
        (
            "binding list --destination idle",
            "/0/routing_key",
            json!("idle"),
        ),
        ("connection list --of-user nobody", "", json!([])),
        (
            connection.as_str(),
            "/channel_details/0/confirm",
            json!(true),
        ),
        (channel.as_str(), "/consumer_count", json!(1)),
        ("consumer list --queue idle", "", json!([])),
        ("top --count 1", "/queues/0/name", json!(NASTY)),
        ("top --count 1", "/totals/connections", json!(1)),
    ] {
        let found = json(node, &words(line))?;
        ensure!(found.pointer(pointer) == Some(&wanted), "{line}: {found}");
    }
    for line in [
        "queue list",
        "binding list",
        "consumer list",
        "consumer list --json",
        "top --count 1",
        connection.as_str(),
    ] {
        let shown = done(node, &words(line))?;
        ensure!(
            shown.contains("[2J") && !shown.contains(['\x1b', '\u{9b}']),
            "{line}: {shown:?}"
        );
    }
    for line in [
        "queue show no",
        "queue list --vhost no",
        "connection close 127.0.0.1:1",
    ] {
        ends_with(node, &words(line), 1)?;
    }
    Ok(())
}

fn bindings_and_consumers_are_shown(node: &Node) -> Result<()> {
    let consumers = json(node, &words("consumer list"))?;
    let tag = consumers[0]["consumer_tag"].as_str().context("a tag")?;
    for (line, field, narrower) in [
        (vec!["consumer", "show", tag], "queue_name", "--queue"),
        (
            vec!["binding", "show", "", NASTY],
            "routing_key",
            "--routing-key",
        ),
    ] {
        let found = json(node, &line)?;
        ensure!(found[0][field] == NASTY && found[1].is_null(), "{found}");
        let shown = done(node, &line)?;
        ensure!(
            shown.contains(&field.replace('_', " ")) && !shown.contains('\x1b'),
            "{shown:?}"
        );
        ends_with(node, &[&line[..], &[narrower, "idle"]].concat(), 1)?;
    }
    ends_with(node, &words("consumer show no"), 1)?;
    Ok(())
}

pub(crate) fn completions_and_man_pages_include_nested_subcommands(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let node = Node::new(context, "operating-help")?;
    let script = r#"source <("$0" completions bash); COMP_WORDS=(warren message mo); COMP_CWORD=2
        _warren warren mo message; echo "${COMPREPLY[@]}"; "$0" man "$1""#;
    let mut bash = Command::new("bash");
    let output = bash
        .args(["-c", script])
        .arg(node.binary())
        .arg(node.folder())
        .output()?;
    ensure!(
        output.status.success() && said(&output) == "move\n",
        "{}",
        said(&output)
    );
    let page =
        fs::read_to_string(node.folder().join("warren-message-move.1")).context("the page")?;
    ensure!(page.contains(r"to\-exchange"), "{page}");
    Ok(())
}
