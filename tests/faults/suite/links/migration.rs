//! Tests `warren migrate` from another Warren and from RabbitMQ.

mod fleets;
mod verification;

use std::collections::BTreeSet;
use std::process::Command;

use super::rabbitmq::RabbitMq;
use super::*;
use crate::Context;
use crate::admin::{said, verb};

pub(crate) const TESTS: crate::Tests = crate::Tests {
    gate: crate::tests![migration_keeps_order_and_routing_keys_and_can_be_reversed,],
    long: crate::tests![
        fleets::migration_in_turns_loses_nothing_when_the_command_and_the_node_are_killed,
        fleets::late_subscription_is_copied_until_its_client_switches_and_is_then_a_loss,
        fleets::repeated_import_leaves_the_sessions_of_clients_that_have_switched,
        fleets::clean_start_does_not_delay_the_migration_of_other_sessions,
        fleets::retained_messages_reach_connected_subscribers_and_are_not_moved_back,
        verification::migration_counts_survive_a_kill_and_a_restart,
        verification::waiting_command_continues_after_its_node_has_restarted,
        verification::finish_fails_for_missing_and_unverifiable_messages_until_they_are_accepted,
        verification::neither_switched_publishers_nor_a_ttl_at_the_source_hide_a_loss,
        verification::migration_keeps_expiring_queues_and_waits_for_held_messages,
        verification::ordered_migration_keeps_the_order_of_a_queue_that_rejects_messages,
        verification::interrupted_finish_is_repeated_and_keeps_the_copy_of_a_stream,
        verification::migration_back_names_the_remedy_for_a_foreign_user_id_and_then_continues,
        verification::migration_works_with_a_source_without_statistics,
    ],
    external: crate::tests![migration_under_load_survives_a_killed_node_with_rabbitmq,],
};

/// `warren migrate` against `node`.
fn command(node: &Node, (http, amqp): (&str, &str), words: &str) -> Command {
    let words = Vec::from_iter(["migrate"].into_iter().chain(words.split(' ')));
    let mut command = verb(node, &words);
    command
        .args(["--from", &format!("http://{http}"), "--from-user", "guest"])
        .args(["--from-amqp", &format!("amqp://{amqp}")])
        .env("WARREN_FROM_PASSWORD", "guest");
    command
}

/// Runs `warren migrate` against `node`, and fails unless it exits with `code`.
pub(crate) fn migrate(node: &Node, from: (&str, &str), words: &str, code: i32) -> Result<String> {
    let output = command(node, from, words).output()?;
    ensure!(
        output.status.code() == Some(code),
        "{words:?}: {}",
        said(&output)
    );
    Ok(said(&output))
}

pub(crate) fn migration_keeps_order_and_routing_keys_and_can_be_reversed(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let blue = Node::new(context, "migrate-blue")?;
    let green = Node::new(context, "migrate-green")?;
    let (blue_running, green_running) = (blue.start()?, green.start()?);
    let (http, amqp) = (blue.address("http"), blue.address("amqp"));
    let run = |words, code| migrate(&green, (&http, &amqp), words, code);
    let old = Site::of(runtime, &blue, "shop")?;
    old.bind("amq.topic", "orders", "order.*")?;
    old.publish("amq.topic", "order.paid", 0..300)?;
    old.define("federation-upstream", "up", json!({ "uri": "amqp:///%2F" }))?;
    ensure!(run("check --vhost shop", 0)?.contains("create queue 'orders'"));
    for words in ["check --vhost typo", "move --vhost typo"] {
        ensure!(run(words, 1)?.contains("no vhost 'typo'"));
    }
    let own = (&*green.address("http"), &*green.address("amqp"));
    ensure!(migrate(&green, own, "move", 1)?.contains("names the cluster that this command"));
    let internal = json!({ "type": "fanout", "durable": true, "internal": true });
    old.put("exchanges", "inner", &internal)?;
    old.bind("inner", "orders", "")?;
    ensure!(run("move", 1)?.contains("run `warren migrate definitions`"));
    ensure!(run("definitions", 0)?.contains("skipped 1 shovels and federation upstreams"));

    let not_amqp = migrate(&green, (&http, &http), "move", 1)?;
    ensure!(not_amqp.contains("cannot count the queues") && !not_amqp.contains("guest@"));

    // A full destination delays the migration, which then continues.
    let new = Site::of(runtime, &green, "shop")?;
    new.await_list("bindings", |all| {
        all.iter().any(|it| it["source"] == "inner")
    })?;
    let full = json!({ "max-length": 100, "overflow": "reject-publish" });
    new.put(
        "policies",
        "full",
        &json!({ "pattern": "", "definition": full }),
    )?;
    ensure!(run("move --ordered --timeout 1", 3)?.contains("Stop the publishers"));
    new.await_link("migrate:orders", "blocked", "may be full")?;
    policymaker_must_not_see_the_password(&green)?;
    ensure!(run("finish --timeout 1", 3)?.contains("Not done yet"));
    new.delete("policies", "full")?;
    run("move", 0)?;
    let report = run("finish --quiet-period 1 --json", 0)?;
    ensure!(
        report.contains(r#""moved": 300"#) && report.contains(r#""messages": 300"#),
        "{report}"
    );
    new.await_list("links", <[Value]>::is_empty)?;
    let first = runtime
        .block_on(new.client.get("orders"))?
        .context("no message")?
        .delivery;
    ensure!((first.exchange.as_str(), first.routing_key.as_str()) == ("amq.topic", "order.paid"));
    ensure!(first.properties == properties(), "{first:?}");
    runtime.block_on(answer(
        "an ack",
        first.acker.ack(BasicAckOptions::default()),
    ))?;

    new.declare("added")?;
    new.publish("", "added", 0..5)?;
    run("back", 0)?;
    run("finish --quiet-period 1", 0)?;
    old.consume("orders")?.expect(1..300)?;
    old.consume("added")?.expect(0..5)?;
    blue_running.stop().and_then(|()| green_running.stop())
}

fn policymaker_must_not_see_the_password(node: &Node) -> Result<()> {
    let api = Api::of(node).login("guest", "guest");
    let user = json!({ "password": "pw", "tags": "policymaker" });
    put(&api, "users/ann", &user)?;
    let permission = json!({ "configure": "", "write": "", "read": "" });
    put(&api, "permissions/shop/ann", &permission)?;
    let ann = Api::of(node).login("ann", "pw");
    for path in ["", "/shovel/shop/migrate:orders"] {
        let shown = ann.get(&format!("/api/parameters{path}"))?.to_string();
        ensure!(
            shown.contains("src-uri") && !shown.contains(":guest@"),
            "{shown}"
        );
    }
    Ok(())
}

/// Three nodes on loopback addresses, so that they can reach RabbitMQ.
fn three_nodes(context: &Context) -> Result<Vec<Node>> {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 1..=3 {
        let mut node = Node::new(context, &format!("migrate-{number}"))?;
        node.set("WARREN_NODE_NAME", format!("warren{number}"));
        node.set("WARREN_CLUSTER_SHARDS", "6");
        let token = nodes.first().unwrap_or(&node).folder().join("token");
        node.set("WARREN_BOOTSTRAP_TOKEN_FILE", token.to_string_lossy());
        if let Some(first) = nodes.first() {
            node.set("WARREN_JOIN", first.address("cluster"));
        }
        nodes.push(node);
    }
    Ok(nodes)
}

pub(crate) fn migration_under_load_survives_a_killed_node_with_rabbitmq(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    const QUEUES: [&str; 4] = ["q1", "q2", "q3", "q4"];
    const BATCH: u64 = 1000;
    let (rabbitmq, nodes) = (RabbitMq::start()?, three_nodes(context)?);
    let mut running = nodes.iter().map(Node::start).collect::<Result<Vec<_>>>()?;
    let from = (&*rabbitmq.http, &*rabbitmq.amqp);
    let (old, run) = (Site::at(runtime, from, "%2F")?, |words| {
        migrate(&nodes[0], from, words, 0)
    });
    let quorum = json!({ "durable": true, "arguments": { "x-queue-type": "quorum" } });
    let publish = |batch: u64| {
        let numbers = batch * BATCH..(batch + 1) * BATCH;
        QUEUES
            .iter()
            .try_for_each(|queue| old.publish("", queue, numbers.clone()))
    };
    QUEUES
        .iter()
        .try_for_each(|queue| old.put("queues", queue, &quorum))?;
    publish(0)?;
    ensure!(run("check")?.contains("4 quorum queues count basic.nack"));
    run("definitions")?;
    run("move")?;

    let new = Site::of(runtime, &nodes[0], "%2F")?;
    let is_elsewhere = |it: &Value| it["state"] == "running" && it["node"] != "warren1";
    let links = new.await_list("links", |all| all.iter().any(is_elsewhere))?;
    let victim = if links.iter().any(|it| it["node"] == "warren2") {
        2
    } else {
        3
    };
    system::until("all shards to have three replicas", LIMIT, || {
        let mut check = verb(&nodes[0], &["cluster", "quorum-check", &victim.to_string()]);
        Ok(check.output()?.status.success())
    })?;
    publish(1)?;
    running.remove(victim - 1).kill()?;
    publish(2)?;
    println!("{}", run("finish --timeout 5m")?);

    for queue in QUEUES {
        old.await_length(queue, 0)?;
        let stored = runtime.block_on(new.client.declare(queue, Kind::Passive))?;
        let mut inbox = new.consume(queue)?;
        let numbers = (0..stored).map(|_| Ok(inbox.next()?.0));
        let numbers = numbers.collect::<Result<BTreeSet<_>>>()?;
        ensure!(
            numbers.into_iter().eq(0..3 * BATCH),
            "'{queue}' lacks messages"
        );
        // One failure duplicates at most the default prefetch count plus one.
        ensure!(
            u64::from(stored) <= 3 * BATCH + 1001,
            "'{queue}' has {stored} messages"
        );
    }
    Ok(())
}
