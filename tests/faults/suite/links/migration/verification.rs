//! Tests that `warren migrate` accounts for every message, and exits with 0 only if it can.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::mpsc;

use super::*;
use crate::admin::done;
use crate::broker::Process;

const FINISH: &str = "finish --quiet-period 1";

/// The source and the new cluster of a migration.
struct Pair {
    old: Node,
    new: Node,
}

impl Pair {
    fn new(context: &Context, name: &str) -> Result<Self> {
        Ok(Self {
            old: Node::new(context, &format!("{name}-old"))?,
            new: Node::new(context, &format!("{name}-new"))?,
        })
    }

    fn sites<'a>(&self, runtime: &'a Runtime) -> Result<[Site<'a>; 2]> {
        let site = |node| Site::of(runtime, node, "%2F");
        Ok([site(&self.old)?, site(&self.new)?])
    }

    fn run(&self, words: &str, code: i32) -> Result<String> {
        let (http, amqp) = (self.old.address("http"), self.old.address("amqp"));
        migrate(&self.new, (&http, &amqp), words, code)
    }

    /// Fails unless the command exits with `code` and prints `text`.
    fn expect(&self, words: &str, code: i32, text: &str) -> Result<()> {
        let said = self.run(words, code)?;
        ensure!(said.contains(text), "{words}: no '{text}' in {said}");
        Ok(())
    }

    /// The rows that `finish` prints.
    fn report(&self, flags: &str, code: i32) -> Result<Value> {
        let said = self.run(&format!("{FINISH} --json{flags}"), code)?;
        let mut values = serde_json::Deserializer::from_str(&said).into_iter();
        values.next().context("no report")?.context(said.clone())
    }
}

fn set_policy(site: &Site<'_>, pattern: &str, definition: &Value) -> Result<()> {
    let policy = json!({ "pattern": pattern, "definition": definition, "apply-to": "queues" });
    site.put("policies", "test", &policy)
}

fn reject_beyond(site: &Site<'_>, pattern: &str, length: u32) -> Result<()> {
    let definition = json!({ "max-length": length, "overflow": "reject-publish" });
    set_policy(site, pattern, &definition)
}

fn fill(site: &Site<'_>, queue: &str, messages: u64) -> Result<()> {
    site.declare(queue)?;
    site.publish("", queue, 0..messages)
}

fn publish_with(site: &Site<'_>, queue: &str, properties: BasicProperties) -> Result<()> {
    site.runtime.block_on(async {
        let (channel, options) = (&site.client.channel, BasicPublishOptions::default());
        let sent = channel.basic_publish("".into(), queue.into(), options, b"0", properties);
        let confirm = answer("a confirm", answer("a publish", sent).await?).await?;
        ensure!(confirm.is_ack(), "refused");
        Ok(())
    })
}

pub(crate) fn migration_counts_survive_a_kill_and_a_restart(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let pair = Pair::new(context, "migrate-counts")?;
    let (_old_running, running) = (pair.old.start()?, pair.new.start()?);
    let [old, new] = pair.sites(runtime)?;
    // These push the moved queue onto the second page of the source's list.
    for number in 0..510 {
        runtime.block_on(old.client.declare(&format!("a{number}"), Kind::Exclusive))?;
    }
    fill(&old, "orders", 300)?;
    pair.run("definitions", 0)?;
    pair.run("move", 0)?;
    old.publish("", "orders", 300..400)?;
    system::until("the messages", LIMIT, || {
        Ok(runtime.block_on(new.client.declare("orders", Kind::Passive))? >= 400)
    })?;
    running.kill()?;
    old.publish("", "orders", 400..500)?;
    let running = pair.new.start()?;
    pair.run("move", 0)?;
    running.stop()?;
    let _running = pair.new.start()?;
    let row = &pair.report("", 0)?[0];
    let [moved, arrived] = ["moved", "arrived"].map(|it| row[it].as_u64());
    ensure!(row["result"] == "verified", "{row}");
    ensure!(Some(500) <= moved && moved <= arrived, "{row}");
    ensure!(row["arrived"] == row["messages"], "{row}");
    Ok(())
}

pub(crate) fn waiting_command_continues_after_its_node_has_restarted(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let pair = Pair::new(context, "migrate-reconnect")?;
    let (_old_running, running) = (pair.old.start()?, pair.new.start()?);
    let old = Site::of(runtime, &pair.old, "%2F")?;
    fill(&old, "orders", 30)?;
    pair.run("definitions", 0)?;
    pair.run("move", 0)?;
    // This consumer makes `finish` wait.
    let inbox = old.consume("orders")?;
    let is_waiting = |text: &str| text.contains("still has 1 consumers");
    system::until("the statistics", LIMIT, || {
        Ok(is_waiting(&pair.run("finish --timeout 0", 3)?))
    })?;
    let (http, amqp) = (pair.old.address("http"), pair.old.address("amqp"));
    let mut finish = command(&pair.new, (&http, &amqp), &format!("{FINISH} --timeout 3m"));
    let mut finish = Process(
        finish
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?,
    );
    let mut lines = BufReader::new(finish.0.stderr.take().context("is piped")?).lines();
    ensure!(lines.any(|it| it.is_ok_and(|it| is_waiting(&it))));

    running.kill()?;
    drop(inbox);
    runtime.block_on(old.client.close())?;
    let _running = pair.new.start()?;
    let rest = Vec::from_iter(lines.map_while(Result::ok));
    ensure!(finish.0.wait()?.success(), "{rest:?}");
    Ok(())
}

pub(crate) fn finish_fails_for_missing_and_unverifiable_messages_until_they_are_accepted(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let pair = Pair::new(context, "migrate-proof")?;
    let _running = (pair.old.start()?, pair.new.start()?);
    let [old, new] = pair.sites(runtime)?;
    for queue in ["deleted", "intact", "legacy", "vanished"] {
        fill(&old, queue, 50)?;
    }
    fill(&old, "purged", 1500)?;
    pair.run("definitions", 0)?;
    set_policy(&new, "intact", &json!({ "max-length": 10 }))?;
    pair.expect("move", 1, "would drop all except 10")?;
    reject_beyond(&new, "purged", 10)?;
    // This is all that version 0.3.0 stored of a migration.
    let shovel = json!({
        "src-uri": old.uri, "src-queue": "legacy", "src-predeclared": true,
        "dest-uri": "amqp:///%2F", "dest-queue": "legacy", "dest-predeclared": true,
        "dest-keep-routing": true,
    });
    new.define("shovel", "migrate:legacy", shovel)?;
    new.await_length("legacy", 50)?;
    pair.run("move --timeout 0", 3)?;
    new.await_link("migrate:purged", "blocked", "")?;
    done(&pair.old, &["queue", "purge", "purged"])?;
    new.delete("policies", "test")?;
    pair.run("move", 0)?;
    new.delete("queues", "deleted")?;
    old.delete("queues", "vanished")?;
    pair.run("definitions", 0)?;

    let report = pair.report("", 3)?;
    let results = [0, 1, 2, 3, 4].map(|it| report[it]["result"].as_str().unwrap_or_default());
    let expected = [
        "different",
        "verified",
        "unverified",
        "different",
        "unverified",
    ];
    ensure!(
        results == expected && report[2]["moved"].is_null(),
        "{report}"
    );
    ensure!(
        report[0]["moved"] == 50 && report[0]["arrived"] == 0,
        "{report}"
    );
    pair.report(" --accept-unverified", 3)?;
    pair.report(" --accept-differences", 3)?;
    pair.report(" --accept-unverified --accept-differences", 0)?;
    new.await_list("links", <[Value]>::is_empty)?;
    ensure!(!done(&pair.new, &["parameter", "list"])?.contains("migration"));
    Ok(())
}

pub(crate) fn neither_switched_publishers_nor_a_ttl_at_the_source_hide_a_loss(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let pair = Pair::new(context, "migrate-hidden")?;
    let _running = (pair.old.start()?, pair.new.start()?);
    let [old, new] = pair.sites(runtime)?;
    set_policy(&old, "purged", &json!({ "message-ttl": 3_600_000 }))?;
    fill(&old, "purged", 1500)?;
    fill(&old, "switched", 50)?;
    old.declare("thinned")?;
    let mut headers = FieldTable::default();
    headers.insert("x-deduplication-header".into(), AMQPValue::LongInt(1));
    for _ in 0..5 {
        let properties = BasicProperties::default().with_headers(headers.clone());
        publish_with(&old, "thinned", properties)?;
    }
    // Only the destination drops duplicates.
    let arguments = json!({ "x-message-deduplication": true });
    new.put(
        "queues",
        "thinned",
        &json!({ "durable": true, "arguments": arguments }),
    )?;
    new.declare("purged")?;
    new.declare("switched")?;
    reject_beyond(&new, "purged", 10)?;
    pair.run("move --timeout 0", 3)?;
    new.await_link("migrate:purged", "blocked", "")?;
    done(&pair.old, &["queue", "purge", "purged"])?;
    new.delete("policies", "test")?;
    pair.run("move", 0)?;
    new.publish("", "switched", 50..60)?;
    new.publish("", "thinned", 0..10)?;

    let report = pair.report("", 3)?;
    let results = [0, 1, 2].map(|it| report[it]["result"].as_str().unwrap_or_default());
    ensure!(
        results == ["unverified", "verified", "different"],
        "{report}"
    );
    ensure!(
        report[1]["arrived"] == 50 && report[2]["arrived"] == 1,
        "{report}"
    );
    Ok(())
}

pub(crate) fn migration_keeps_expiring_queues_and_waits_for_held_messages(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let pair = Pair::new(context, "migrate-held")?;
    let _running = (pair.old.start()?, pair.new.start()?);
    let [old, new] = pair.sites(runtime)?;
    set_policy(&old, "tasks", &json!({ "hold-until-header": "eta" }))?;
    fill(&old, "tasks", 20)?;
    let mut headers = FieldTable::default();
    headers.insert(
        "eta".into(),
        AMQPValue::LongString("2999-01-01T00:00:00Z".into()),
    );
    publish_with(
        &old,
        "tasks",
        BasicProperties::default().with_headers(headers),
    )?;
    let waiting = "1 messages wait in internal queue 'amq.held'";
    system::until("the statistics", LIMIT, || {
        Ok(pair.run("check", 0)?.contains(waiting))
    })?;
    pair.run("definitions", 0)?;
    set_policy(&new, "", &json!({ "expires": 10_000 }))?;
    pair.expect("move", 0, waiting)?;

    // The moved queue has had no client for longer than this one when it expires.
    new.declare("witness")?;
    new.await_list("queues", |all| all.iter().any(|it| it["name"] == "witness"))?;
    new.await_list("queues", |all| all.iter().all(|it| it["name"] != "witness"))?;
    pair.expect(&format!("{FINISH} --timeout 3"), 3, waiting)?;
    let said = pair.run(&format!("{FINISH} --ignore-delayed"), 0)?;
    ensure!(said.contains("1 messages stay in internal queue"), "{said}");
    ensure!(said.contains("expires with its messages"), "{said}");
    new.consume("tasks")?.expect(0..20).map(drop)
}

pub(crate) fn ordered_migration_keeps_the_order_of_a_queue_that_rejects_messages(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let pair = Pair::new(context, "migrate-order")?;
    let _running = (pair.old.start()?, pair.new.start()?);
    let [old, new] = pair.sites(runtime)?;
    fill(&old, "jobs", 400)?;
    pair.run("definitions", 0)?;
    reject_beyond(&new, "jobs", 20)?;
    pair.run("move --ordered --timeout 0", 3)?;
    new.await_link("migrate:jobs", "blocked", "")?;
    let mut next = 0;
    system::until("all messages", 3 * LIMIT, || {
        while let Some(got) = runtime.block_on(new.client.get("jobs"))? {
            let number: u64 = str::from_utf8(&got.delivery.data)?.parse()?;
            ensure!(number == next, "got message {number} instead of {next}");
            let ack = got.delivery.acker.ack(BasicAckOptions::default());
            runtime.block_on(answer("an ack", ack))?;
            next += 1;
        }
        Ok(next == 400)
    })?;
    pair.expect(FINISH, 0, "1 of 1 queues were verified")
}

pub(crate) fn interrupted_finish_is_repeated_and_keeps_the_copy_of_a_stream(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let pair = Pair::new(context, "migrate-interrupted")?;
    let _running = (pair.old.start()?, pair.new.start()?);
    let [old, new] = pair.sites(runtime)?;
    let stream = json!({ "durable": true, "arguments": { "x-queue-type": "stream" } });
    old.put("queues", "events", &stream)?;
    old.publish("", "events", 0..30)?;
    fill(&old, "orders", 30)?;
    pair.run("definitions", 0)?;
    pair.run("move --streams", 0)?;
    new.await_length("events", 30)?;
    // These are the first two changes that `finish` makes.
    let mark = [
        "parameter",
        "set",
        "internal_migration:in:finishing",
        r#"["/"]"#,
    ];
    done(&pair.new, &mark)?;
    new.delete("parameters/shovel", "migrate:events")?;
    new.await_list("links", |all| all.len() == 1)?;

    pair.expect(
        "move --streams",
        1,
        "keep the stream 'events', and run `finish` again",
    )?;
    let said = pair.run(FINISH, 0)?;
    ensure!(!said.contains("not moved"), "{said}");
    ensure!(!done(&pair.new, &["parameter", "list"])?.contains("migration"));
    new.await_length("events", 30)
}

pub(crate) fn migration_back_names_the_remedy_for_a_foreign_user_id_and_then_continues(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let pair = Pair::new(context, "migrate-user-id")?;
    let _running = (pair.old.start()?, pair.new.start()?);
    let [old, new] = pair.sites(runtime)?;
    let allow_any_user_id = |site: &Site<'_>| {
        let user = json!({ "password": "guest", "tags": "administrator,impersonator" });
        put(&site.api, "users/guest", &user)
    };
    allow_any_user_id(&new)?;
    fill(&new, "orders", 300)?;
    publish_with(
        &new,
        "orders",
        BasicProperties::default().with_user_id("ann".into()),
    )?;
    pair.expect("back --timeout 0", 3, "`impersonator`")?;
    system::until("the remedy", LIMIT, || {
        Ok(pair
            .run("finish --timeout 0", 3)?
            .contains("`impersonator`"))
    })?;
    allow_any_user_id(&old)?;
    let row = &pair.report("", 0)?[0];
    ensure!(row["moved"] == 301 && row["result"] == "verified", "{row}");
    // The first refusal may leave the earlier messages unconfirmed, but later ones repeat nothing.
    let stored = runtime.block_on(old.client.declare("orders", Kind::Passive))?;
    ensure!((301..=601).contains(&stored), "{stored} messages");
    Ok(())
}

/// Answers one request as RabbitMQ does without statistics, and returns its path.
fn respond_without_statistics(api: &Api, mut client: &TcpStream) -> Result<String> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|it| !it.is_empty()));
    let path = head.first().and_then(|it| it.split(' ').nth(1));
    let path = path.context("no request")?;
    let reply = api.send(&format!("GET {path}"), "")?;
    let mut body = reply.json();
    if path == "/api/overview" {
        (body["product_name"], body["disable_stats"]) = (json!("RabbitMQ"), json!(true));
    } else if path == "/api/definitions" {
        (body["queues"], body["bindings"]) = (json!([]), json!([]));
    }
    for entry in body.as_array_mut().into_iter().flatten() {
        let has_totals = path.contains("enable_queue_totals=true") && entry["type"] != "stream";
        let is_hidden =
            |key: &str| key.starts_with("consumer") || (key.starts_with("message") && !has_totals);
        if let Some(fields) = entry.as_object_mut() {
            fields.retain(|key, _| !is_hidden(key));
        }
    }
    let (status, body) = (reply.status, body.to_string());
    let head = format!(
        "HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {}",
        body.len()
    );
    client.write_all(format!("{head}\r\n\r\n{body}").as_bytes())?;
    Ok(path.to_owned())
}

pub(crate) fn migration_works_with_a_source_without_statistics(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let pair = Pair::new(context, "migrate-no-statistics")?;
    let _running = (pair.old.start()?, pair.new.start()?);
    let old = Site::of(runtime, &pair.old, "shop")?;
    let (listener, api) = (TcpListener::bind("127.0.0.1:0")?, old.api.clone());
    let (http, amqp) = (listener.local_addr()?.to_string(), pair.old.address("amqp"));
    let (sender, paths) = mpsc::channel();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let _ = sender.send(respond_without_statistics(&api, &client));
        }
    });
    let run = |words: &str, code| {
        migrate(
            &pair.new,
            (&http, &amqp),
            &format!("{words} --vhost shop"),
            code,
        )
    };
    old.bind("amq.topic", "orders", "order.*")?;
    old.publish("amq.topic", "order.paid", 0..100)?;
    system::until("the length", LIMIT, || {
        Ok(run("check", 0)?.contains("with 100 messages"))
    })?;
    run("definitions", 0)?;

    let application = Site::of(runtime, &pair.old, "shop")?;
    application.declare("idle")?;
    let stream = json!({ "durable": true, "arguments": { "x-queue-type": "stream" } });
    old.put("queues", "events", &stream)?;
    old.publish("", "events", 0..30)?;
    run("definitions", 0)?;
    let inbox = application.consume("idle")?;
    ensure!(run("move --ordered", 1)?.contains("still has 1 consumers"));
    let new = Site::of(runtime, &pair.new, "shop")?;
    let groups = json!({ "pattern": "^idle$", "definition": { "group-by": "routing-key" } });
    new.put("policies", "groups", &groups)?;
    ensure!(run("move --streams", 1)?.contains("has ordered groups"));
    run("move --streams --ignore-group-order", 0)?;
    new.await_length("events", 30)?;
    ensure!(run("finish --quiet-period 1 --timeout 5", 3)?.contains("still has 1 consumers"));
    drop(inbox);
    runtime.block_on(application.client.close())?;
    ensure!(run(FINISH, 0)?.contains("3 of 3 queues were verified"));

    new.publish("amq.topic", "order.paid", 100..101)?;
    new.consume("orders")?.expect(0..101)?;
    for path in paths.try_iter() {
        let path = path?;
        let is_light = path == "/api/queues/shop?enable_queue_totals=true";
        ensure!(is_light || !path.starts_with("/api/queues"), "{path}");
    }
    Ok(())
}
