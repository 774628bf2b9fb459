//! Tests cluster-wide statistics and Prometheus metrics on three nodes.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_lite::StreamExt as _;
use lapin::options::BasicAckOptions;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::admin::{done, metric, said};
use crate::broker::{Node, Process};
use crate::client::{Client, Kind, answer};
use crate::http::{self, api, encoded};
use crate::perf::Perf;
use crate::transient_objects::Trio;
use crate::{Context, Ignored, system};

const LIMIT: Duration = Duration::from_secs(60);
const HISTORY: &str =
    "/api/overview?msg_rates_age=300&msg_rates_incr=5&lengths_age=300&lengths_incr=5";
const SAMPLES: &str = "/queue_totals/messages_details/samples";
const DASHBOARDS: &str = include_str!("../testdata/dashboards.txt");
const JOIN: &str = "* on(instance, job) group_left(rabbitmq_cluster, rabbitmq_node) \
    rabbitmq_identity_info{rabbitmq_cluster=\"$rabbitmq_cluster\", namespace=\"$namespace\", \
    rabbitmq_endpoint=\"$endpoint\"}";

/// Waits until the response has these values at these JSON pointers, and returns it.
fn shows(node: &Node, path: &str, expected: &Value) -> Result<Value> {
    let mut last = Value::Null;
    let waited = system::until(path, LIMIT, || {
        last = api(node, path)?;
        let mut expected = expected.as_object().into_iter().flatten();
        Ok(expected.all(|(pointer, value)| last.pointer(pointer).unwrap_or_default() == value))
    });
    waited.with_context(|| format!("{expected} in {last}"))?;
    Ok(last)
}

/// Node 0 has a publisher. Node 1 has a consumer with two of three messages unacknowledged.
async fn work(trio: &Trio) -> Result<(Client, Client, lapin::Consumer)> {
    let (publisher, consumer) = (trio.client(0).await?, trio.client(1).await?);
    publisher.declare("work", Kind::Durable).await?;
    publisher.declare("own", Kind::Exclusive).await?;
    for queue in ["work", "work", "work", "own"] {
        publisher.publish(queue, b"message").await?;
    }
    let mut deliveries = consumer.consume("work").await?;
    let first = answer("a delivery", async { deliveries.next().await.transpose() }).await?;
    let first = first.context("the consumer has ended")?;
    answer("basic.ack", first.ack(BasicAckOptions::default())).await?;
    Ok((publisher, consumer, deliveries))
}

/// The ledger sorts the counts of a channel that has used more queues than it lists as targets.
pub(crate) fn channel_with_many_queues_has_exact_counters(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let node = Node::new(context, "many-counters")?;
    let running = node.start()?;
    let names = Vec::from_iter((0..100).map(|number| format!("q{number}")));
    let _connected = runtime.block_on(async {
        let client = Client::connect(&node.uri()).await?;
        for name in &names {
            client.declare(name, Kind::Durable).await?;
            client.publish(name, b"message").await?;
        }
        let mut consumers = Vec::new();
        for name in &names {
            consumers.push(client.consume(name).await?);
        }
        anyhow::Ok((client, consumers))
    })?;
    let expected = json!({ "/message_stats/deliver": 1, "/messages_unacknowledged": 1 });
    for name in &names {
        shows(&node, &format!("/api/queues/%2F/{name}"), &expected)?;
    }
    running.stop()
}

/// The restarted node 1 has copied the samples from `before` its failure.
fn past_survives_the_restart(trio: &Trio, before: &Value) -> Result<()> {
    let before = before.pointer(SAMPLES).and_then(Value::as_array);
    let newest = before.and_then(|it| it.first()).context("a sample")?;
    system::until("the earlier sample", LIMIT, || {
        let after = api(trio.node(1), HISTORY)?;
        let after = after.pointer(SAMPLES).and_then(Value::as_array);
        Ok(after.is_some_and(|it| it.contains(newest)))
    })?;
    system::until("the annotation of the restart", LIMIT, || {
        let found = api(trio.node(2), "/api/annotations")?;
        let mut found = found["items"].as_array().into_iter().flatten();
        Ok(found.any(|it| it["kind"] == "node-restarted"))
    })
}

pub(crate) fn any_node_shows_the_queues_and_clients_of_all(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let mut trio = Trio::start(context, "statistics")?;
    // Samples add up the recorded periods, so they would lack traffic from before the first one.
    let recording = json!({ "/churn_rates/channel_closed_details/samples/1/sample": 0 });
    shows(trio.node(2), HISTORY, &recording)?;
    let (publisher, consumer, _deliveries) = runtime.block_on(work(&trio))?;
    let other = trio.node(2);
    let expected = json!({
        "/messages_ready": 0, "/messages_unacknowledged": 2, "/consumers": 1,
        "/message_stats/publish": 3, "/message_stats/deliver": 3, "/message_stats/ack": 1,
        "/consumer_details/0/queue/name": "work",
    });
    let work = shows(other, "/api/queues/%2F/work", &expected)?;
    let expected = json!({
        "/object_totals/connections": 2, "/object_totals/consumers": 1,
        "/queue_totals/messages": 3, "/message_stats/confirm": 4, "/churn_rates/queue_created": 2,
    });
    shows(other, "/api/overview", &expected)?;
    let expected = json!({ "/items/0/name": "work", "/items/1/messages_ready": 1 });
    shows(
        other,
        "/api/queues?page=1&sort=messages&sort_reverse=true",
        &expected,
    )?;
    // The time before the cluster started has no samples.
    let expected = json!({
        "/message_stats/publish_details/samples/0/sample": 4,
        "/message_stats/publish_details/samples/60": null,
        "/queue_totals/messages_details/samples/0/sample": 3,
    });
    // A response without any recorded sample has the current value as its only one.
    let mut before = Value::Null;
    system::until("two recorded samples", LIMIT, || {
        before = shows(other, HISTORY, &expected)?;
        Ok(before.pointer(&format!("{SAMPLES}/1")).is_some())
    })?;

    let name = work.pointer("/consumer_details/0/channel_details/connection_name");
    let name = name
        .and_then(Value::as_str)
        .context("a connection's name")?;
    let path = format!("/api/connections/{}", encoded(name));
    let (status, _) = http::send(&other.address("http"), "DELETE", &path)?;
    ensure!(status == 204, "{path}: {status}");
    system::until("the close", LIMIT, || {
        Ok(!consumer.connection.status().connected())
    })?;
    // The counts of a closed connection stay in the queue's totals.
    let expected = json!({ "/messages_ready": 2, "/consumers": 0, "/message_stats/deliver": 3 });
    shows(other, "/api/queues/%2F/work", &expected)?;
    let delivered = metric(trio.node(1), "rabbitmq_queue_messages_delivered_ack_total")?;
    ensure!(delivered == 3.0, "{delivered} were delivered");

    runtime.block_on(publisher.close())?;
    trio.kill(1)?;
    let running = json!({ "/0/running": false, "/1/running": true });
    shows(trio.node(2), "/api/nodes?sort=running", &running)?;
    trio.start_again(1)?;
    let expected = json!({ "/messages_ready": 2, "/message_stats/publish": 3 });
    shows(trio.node(1), "/api/queues/%2F/work", &expected)?;
    past_survives_the_restart(&trio, &before)?;
    trio.stop()
}

pub(crate) fn statistics_order_consumers_consistently_and_sum_all_objects(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    const CLIENTS: usize = 12;
    let trio = Trio::start(context, "sums")?;
    let _clients = runtime.block_on(async {
        let mut clients = Vec::new();
        for number in 0..CLIENTS {
            let (client, own) = (trio.client(0).await?, format!("own-{number}"));
            client.declare("shared", Kind::Durable).await?;
            client.declare(&own, Kind::Exclusive).await?;
            for queue in ["shared", "shared", &own] {
                client.publish(queue, b"message").await?;
            }
            clients.push((client.consume("shared").await?, client));
        }
        anyhow::Ok(clients)
    })?;
    let all = json!({ format!("/{}/queue/name", CLIENTS - 1): "shared" });
    // Other fields, such as `unsettled_seconds`, change between two requests.
    let consumers = "/api/consumers?columns=consumer_tag,channel_details,queue";
    let first = shows(trio.node(0), consumers, &all)?;
    for node in [1, 2] {
        let other = shows(trio.node(node), consumers, &all)?;
        ensure!(other == first, "{other} beside {first}");
    }
    for (name, each) in [
        ("rabbitmq_queue_messages", 3),
        ("rabbitmq_queue_consumers", 1),
        ("rabbitmq_queue_messages_persistent", 2),
        ("rabbitmq_connection_channels", 1),
        ("rabbitmq_channel_messages_unacked", 2),
        ("rabbitmq_global_publishers", 1),
    ] {
        for path in ["/metrics", "/metrics/per-object"] {
            system::until(&format!("{name} in {path}"), LIMIT, || {
                Ok(sum(&trio, path, name)? == each * CLIENTS)
            })?;
        }
    }
    trio.stop()
}

pub(crate) fn discards_and_pending_dead_letters_are_reported(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let trio = Trio::start(context, "pending")?;
    let source = json!({
        "max-length": 0, "dead-letter-exchange": "", "dead-letter-routing-key": "full",
    });
    for (name, policy) in [
        (
            "full",
            json!({ "max-length": 1, "overflow": "reject-publish" }),
        ),
        ("source", source),
        ("dropping", json!({ "max-length": 0 })),
    ] {
        done(
            trio.node(0),
            &["policy", "set", name, name, &policy.to_string()],
        )?;
    }
    runtime.block_on(async {
        let client = trio.client(0).await?;
        for queue in ["full", "source", "dropping"] {
            client.declare(queue, Kind::Durable).await?;
        }
        for queue in ["source", "source", "source", "dropping"] {
            client.publish(queue, b"message").await?;
        }
        anyhow::Ok(())
    })?;
    let expected = json!({ "/messages": 2, "/messages_ready": 0, "/messages_dlx": 2 });
    shows(trio.node(1), "/api/queues/%2F/source", &expected)?;
    for (name, count) in [
        ("rabbitmq_queue_messages", 3),
        ("warren_dead_letters_pending", 2),
    ] {
        system::until(name, LIMIT, || Ok(sum(&trio, "/metrics", name)? == count))?;
    }
    system::until("the discard", LIMIT, || {
        Ok(sum(&trio, "/metrics", "warren_messages_discarded_total")? > 0)
    })?;
    system::until("the list", LIMIT, || {
        Ok(done(trio.node(0), &["queue", "list"])?.contains("source (2 pending dead letters)"))
    })?;
    trio.stop()
}

/// The sum of a metric's series over all nodes.
fn sum(trio: &Trio, path: &str, name: &str) -> Result<usize> {
    (0..3).map(|node| sum_at(trio.node(node), path, name)).sum()
}

/// The sum of a metric's series at one node.
fn sum_at(node: &Node, path: &str, name: &str) -> Result<usize> {
    let mut sum = 0;
    let text = http::get(&node.address("metrics"), path)?;
    for (series, value) in text.lines().filter_map(|it| it.rsplit_once(' ')) {
        if series.split('{').next() == Some(name) {
            sum += value.parse::<usize>()?;
        }
    }
    Ok(sum)
}

pub(crate) fn top_redraws_in_place_and_fits_its_terminal(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    const ROWS: usize = 16;
    if !system::runs("script", &["--version"]) {
        return Err(Ignored("util-linux's script is not installed".to_owned()).into());
    }
    let node = Node::new(context, "top")?;
    let running = node.start()?;
    runtime.block_on(async {
        let client = Client::connect(&node.uri()).await?;
        for number in 0..2 * ROWS {
            client
                .declare(&format!("q-{number}"), Kind::Durable)
                .await?;
        }
        client.close().await
    })?;
    let line = format!("stty rows {ROWS} cols 200; \"$WARREN\" top --count 2 --interval 1");
    let output = Command::new("script")
        .args(["--quiet", "--return", "--command", &line, "/dev/null"])
        .envs([("WARREN", node.binary()), ("WARREN_DATA_DIR", node.data())])
        .env("TERM", "xterm")
        .stdin(Stdio::null())
        .output()?;
    let text = said(&output);
    let pictures = Vec::from_iter(text.split("\x1b[H").skip(1));
    let fits = |it: &&str| it.matches('\n').count() < ROWS && it.contains("q-");
    ensure!(output.status.success(), "{text}");
    ensure!(pictures.len() == 2 && pictures.iter().all(fits), "{text:?}");
    running.stop()
}

pub(crate) fn prometheus_has_data_for_every_query_of_the_dashboards(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    if !system::runs("prometheus", &["--version"]) {
        return Err(Ignored("prometheus is not installed".to_owned()).into());
    }
    let trio = Trio::start(context, "prometheus")?;
    let first = trio.node(0);
    let uris = [0, 1, 2].map(|node| trio.node(node).uri());
    let flags = "--rate 200 --time 120 --queues 6 --producers 6 --consumers 6 --durable \
                 --persistent --confirm 10 --ack each";
    let load = Perf::start_at(first, &uris, "throughput", flags)?;
    let (_prometheus, address) = start_prometheus(&trio)?;
    let cluster = api(first, "/api/overview")?["cluster_name"].clone();
    let query = |query: &str| -> Result<Vec<Value>> {
        let variables = [
            ("JOIN", JOIN),
            ("$rabbitmq_cluster", cluster.as_str().unwrap_or_default()),
            ("$namespace", "test"),
            ("$endpoint", "aggregated"),
            ("$__rate_interval", "1m"),
            ("$__range", "1m"),
        ];
        let replace = |query: String, (name, value)| query.replace(name, value);
        let query = variables.into_iter().fold(query.to_owned(), replace);
        let path = format!("/api/v1/query?query={}", encoded(&query));
        let answer: Value = serde_json::from_str(&http::get(&address, &path)?)?;
        Ok(answer["data"]["result"]
            .as_array()
            .cloned()
            .unwrap_or_default())
    };
    // All four paths of all nodes are scraped without an error, and two scrapes have seen the load.
    let scraped = "count(up == 1) == 12 and count(rate(rabbitmq_global_messages_acknowledged_total\
                   {job=\"aggregated\"}[1m]) > 0) == 3";
    system::until("scrapes", LIMIT, || {
        Ok(query(scraped).is_ok_and(|it| !it.is_empty()))
    })?;
    let own = [
        "rabbitmq_detailed_queue_messages{vhost=\"/\"}",
        "rabbitmq_channel_messages_published_total{job=\"per-object\",exchange=\"\"} > 0",
        "rabbitmq_memory_other_system_bytes > 0",
        "warren_commit_latency_seconds_count > 0",
        "warren_sync_latency_seconds_count > 0",
        "warren_link_lag_entries and warren_link_up == 1",
        "warren_log_dead_bytes > 0",
    ];
    let queries = DASHBOARDS.lines().filter(|it| !it.starts_with('#'));
    for text in queries.chain(own) {
        let series = query(text).with_context(|| text.to_owned())?;
        let is_number = |series: &Value| series["value"][1] != "NaN";
        ensure!(
            !series.is_empty() && series.iter().all(is_number),
            "{text}: {series:?}"
        );
    }
    drop(load);
    trio.stop()
}

/// Starts Prometheus with one job per path of the metrics port.
fn start_prometheus(trio: &Trio) -> Result<(Process, String)> {
    let targets = [0, 1, 2].map(|node| trio.node(node).address("metrics"));
    let job = |name: &str, path: &str| {
        json!({
            "job_name": name,
            "metrics_path": path,
            "params": { "family": ["queue_coarse_metrics", "queue_metrics", "exchange_names"] },
            "static_configs": [{ "targets": targets, "labels": { "namespace": "test" } }],
        })
    };
    let config = json!({
        "global": { "scrape_interval": "2s" },
        "scrape_configs": [
            job("aggregated", "/metrics"),
            job("per-object", "/metrics/per-object"),
            job("detailed", "/metrics/detailed"),
            job("memory", "/metrics/memory-breakdown"),
        ],
    });
    let folder = trio.node(0).folder();
    // JSON is valid YAML.
    fs::write(folder.join("prometheus.yml"), config.to_string())?;
    let address = format!("127.0.0.1:{}", system::free_port()?);
    let child = Command::new("prometheus")
        .args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=prometheus",
        ])
        .arg(format!("--web.listen-address={address}"))
        .current_dir(folder)
        .stdin(Stdio::null())
        .stderr(fs::File::create(folder.join("prometheus.log"))?)
        .spawn()?;
    Ok((Process(child), address))
}
