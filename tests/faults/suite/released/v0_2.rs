//! Release a58e50cd (cluster version 2), which added policies, dead-lettering, priorities, delays
//! and deduplication.

use anyhow::{Context as _, Result, ensure};
use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicPublishOptions};
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use warren_cluster_core::members::CLUSTER_VERSION;

use super::{WAIT_LIMIT, binary_of, full_stop, node_with_data_of, upgrade};
use crate::broker::{Node, Running};
use crate::client::{Client, Kind, answer};
use crate::http::{self, Api};
use crate::transient_objects::{Trio, eventually};
use crate::{Context, system};

const RELEASE: &str = "a58e50cd";
/// The `max-length` of the queue `short`, which dead-letters its overflow to the queue `dead`.
const MAX_LENGTH: u64 = 10;

/// The fixture holds the numbers 0 to 99, published to one queue or exchange per feature. Its
/// TTLs and delays end in December 2035.
pub(crate) fn data_of_a58e50cd_opens(context: &Context, runtime: &Runtime) -> Result<()> {
    let node = node_with_data_of(context, RELEASE)?;
    let running = check_data(runtime, &node)?;
    check_queue_limit(&node)?;
    running.stop()
}

/// Starts the node and checks the contents that all fixtures since this release have.
pub(super) fn check_data(runtime: &Runtime, node: &Node) -> Result<Running> {
    // The second start reads a log to which both versions have written.
    let running = node.start()?;
    await_new_version(node, "retried")?;
    running.kill()?;
    let running = node.start()?;
    check_definitions(node)?;
    runtime.block_on(check_messages(node))?;
    Ok(running)
}

fn check_definitions(node: &Node) -> Result<()> {
    for (path, field, expected) in [
        ("vhosts/shop", "/default_queue_type", json!("quorum")),
        ("topic-permissions/shop/app", "/0/write", json!("^a")),
        (
            "global-parameters/owner",
            "/value",
            json!({"team": "orders"}),
        ),
    ] {
        let found = http::api(node, &format!("/api/{path}"))?;
        ensure!(found.pointer(field) == Some(&expected), "{path}: {found}");
    }
    Ok(())
}

/// Checks the vhost's only limit in the fixtures that have no quotas.
pub(super) fn check_queue_limit(node: &Node) -> Result<()> {
    check_limits(node, "vhost-limits/shop", &json!({"max-queues": 50}))
}

pub(super) fn check_limits(node: &Node, path: &str, expected: &Value) -> Result<()> {
    let found = http::api(node, &format!("/api/{path}"))?;
    ensure!(found[0]["value"] == *expected, "{path}: {found}");
    Ok(())
}

async fn check_messages(node: &Node) -> Result<()> {
    let app = format!("amqp://app:app-secret@{}/shop", node.address("amqp"));
    Client::connect(&app).await?.close().await?;
    let client = Client::connect(&node.uri()).await?;

    client.publish("short", b"100").await?;
    check_overflow(&client, 101).await?;
    take_all(&client, "ttl", 0..100).await?;
    let by_priority = (0..5).rev().flat_map(|first| (first..100).step_by(5));
    take_all(&client, "prio", by_priority).await?;
    publish_duplicate(&client).await?;
    take_all(&client, "once", 0..7).await?;

    client.declare("recent", Kind::Durable).await?;
    api(node).must(201, "POST /api/bindings/%2F/e/history/q/recent", "{}")?;
    take_all(&client, "recent", 80..100).await?;

    let retried = client.get("retried").await?.context("`retried` is empty")?;
    let count = header(&retried, "x-delivery-count");
    ensure!(
        count == Some(&AMQPValue::LongLongInt(2)),
        "delivery count: {count:?}"
    );
    ensure!(
        client.get("retried").await?.is_none(),
        "`retried` has a second message"
    );
    system::until("100 delayed messages", WAIT_LIMIT, || {
        Ok(http::api(node, "/api/queues/%2F/amq.delayed.later")?["messages"] == 100)
    })?;
    client.close().await
}

/// Publishes to the queue `once` with a deduplication key that the fixture already contains.
async fn publish_duplicate(client: &Client) -> Result<()> {
    let mut headers = FieldTable::default();
    headers.insert(
        "x-deduplication-header".into(),
        AMQPValue::LongString("3".into()),
    );
    let properties = BasicProperties::default().with_headers(headers);
    let (channel, options) = (&client.channel, BasicPublishOptions::default());
    let publish = channel.basic_publish("".into(), "once".into(), options, b"100", properties);
    answer("a confirm", answer("a publish", publish).await?).await?;
    Ok(())
}

pub(crate) fn full_stop_upgrade_from_a58e50cd(context: &Context, runtime: &Runtime) -> Result<()> {
    let released = binary_of(RELEASE)?;
    let mut trio = Trio::start_with(context, "upgraded", |node| node.set_program(&released))?;
    declare_short_queue(trio.node(0))?;
    let mut published = 0;
    runtime.block_on(publish_at_each_node(&trio, &mut published))?;
    full_stop::upgrade(context, runtime, &mut trio)?;
    runtime.block_on(overflow_again(&trio, published))?;
    trio.stop()
}

fn declare_short_queue(node: &Node) -> Result<()> {
    let short = json!({ "durable": true, "arguments": {
        "x-queue-type": "quorum",
        "x-max-length": MAX_LENGTH,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": "dead",
    }});
    api(node).must(201, "PUT /api/queues/%2F/dead", r#"{"durable":true}"#)?;
    api(node).must(201, "PUT /api/queues/%2F/short", &short.to_string())?;
    Ok(())
}

/// Publishes further messages, and checks all dead letters.
async fn overflow_again(trio: &Trio, mut published: u64) -> Result<()> {
    publish_at_each_node(trio, &mut published).await?;
    let client = trio.client(1).await?;
    check_overflow(&client, published).await?;
    client.close().await
}

/// Messages are dead-lettered with every mix of versions, and the cluster version does not rise
/// before the last node is upgraded. `check` runs for each mix, with the number of upgraded nodes.
pub(super) fn upgrade_with_dead_letters(
    context: &Context,
    runtime: &Runtime,
    mut trio: Trio,
    released_version: u64,
    check: impl Fn(&Trio, usize) -> Result<()>,
) -> Result<()> {
    declare_short_queue(trio.node(0))?;
    let mut published = 0;
    for node in 0..3 {
        runtime.block_on(publish_at_each_node(&trio, &mut published))?;
        check(&trio, node)?;
        let version = cluster_version(trio.node(0), "short")?;
        ensure!(
            version == released_version,
            "cluster version {version} with {node} upgraded nodes"
        );
        let nacked = upgrade(context, runtime, &mut trio, node)?;
        ensure!(nacked == 0, "{nacked} publishes were nacked");
    }
    (0..3).try_for_each(|node| await_new_version(trio.node(node), "short"))?;
    check(&trio, 3)?;
    runtime.block_on(overflow_again(&trio, published))?;
    trio.stop()
}

async fn publish_at_each_node(trio: &Trio, next: &mut u64) -> Result<()> {
    for node in 0..3 {
        let client = trio.client(node).await?;
        for _ in 0..MAX_LENGTH {
            client.publish("short", next.to_string().as_bytes()).await?;
            *next += 1;
        }
        client.close().await?;
    }
    Ok(())
}

/// The newest messages must be in `short`, and all others in `dead`.
async fn check_overflow(client: &Client, published: u64) -> Result<()> {
    let overflow = published - MAX_LENGTH;
    for message in take_all(client, "dead", 0..overflow).await? {
        let reason = header(&message, "x-first-death-reason");
        let expected = AMQPValue::LongString("maxlen".into());
        ensure!(reason == Some(&expected), "dead-lettered for {reason:?}");
        ensure!(latest_death_reason(&message) == Some(&expected));
    }
    take_all(client, "short", overflow..published).await?;
    Ok(())
}

/// Empties a queue that must hold exactly these numbers, in this order.
pub(super) async fn take_all(
    client: &Client,
    queue: &str,
    numbers: impl Iterator<Item = u64> + Clone,
) -> Result<Vec<Delivery>> {
    let count = numbers.clone().count() as u64;
    eventually("the queue length", || client.must_hold(queue, count)).await?;
    let mut messages = Vec::new();
    for number in numbers {
        let message = client.get(queue).await?;
        let message = message.with_context(|| format!("`{queue}` lacks message {number}"))?;
        let body = String::from_utf8_lossy(&message.data);
        ensure!(
            body == number.to_string(),
            "`{queue}` has {body} instead of {number}"
        );
        answer("an ack", message.acker.ack(BasicAckOptions::default())).await?;
        messages.push(message.delivery);
    }
    Ok(messages)
}

fn header<'a>(message: &'a Delivery, name: &str) -> Option<&'a AMQPValue> {
    message.properties.headers().as_ref()?.inner().get(name)
}

fn latest_death_reason(message: &Delivery) -> Option<&AMQPValue> {
    let death = header(message, "x-death")?.as_array()?.as_slice().first()?;
    death.as_field_table()?.inner().get("reason")
}

fn api(node: &Node) -> Api {
    Api::of(node).login("guest", "guest")
}

/// The status of any quorum queue reports the cluster version.
fn cluster_version(node: &Node, quorum_queue: &str) -> Result<u64> {
    let status = api(node).get(&format!("/api/queues/quorum/%2F/{quorum_queue}/status"))?;
    let version = status[0]["Machine Version"].as_u64();
    version.with_context(|| format!("no version in {status}"))
}

fn await_new_version(node: &Node, quorum_queue: &str) -> Result<()> {
    system::until("the cluster version to rise", WAIT_LIMIT, || {
        Ok(cluster_version(node, quorum_queue)? == u64::from(CLUSTER_VERSION))
    })
}

pub(crate) fn single_node_upgrade_from_a58e50cd_copes_with_unreadable_rows_and_costly_patterns(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    let mut node = Node::new(context, "stored-input")?;
    node.set_program(&binary_of(RELEASE)?);
    let (running, api) = (node.start()?, api(&node));
    api.must(201, "PUT /api/queues/%2F/q", r#"{"durable":true}"#)?;
    let nested = (0..64).fold(json!(1), |inner, _| json!([inner]));
    let deep = json!({ "type": "direct", "durable": true, "arguments": { "a": nested } });
    let declares = ["PUT /api/queues/%2F/deep", "PUT /api/exchanges/%2F/deep"];
    for request in declares {
        api.must(201, request, &deep.to_string())?;
    }
    for (name, look_aheads) in [("large", 20), ("huge", 200)] {
        let policy = crate::oversized::costly_policy(look_aheads);
        api.must(201, &format!("PUT /api/policies/%2F/{name}"), &policy)?;
    }
    running.stop()?;

    node.set_program(&context.binary);
    let running = node.start()?;
    for request in declares {
        system::until("the unreadable row is swept", WAIT_LIMIT, || {
            Ok(api.send(request, r#"{"type":"direct"}"#)?.status == 201)
        })?;
    }
    ensure!(api.get("/api/queues/%2F/q")?["policy"] == "large");
    system::until("the disabled policy is reported", WAIT_LIMIT, || {
        Ok(crate::admin::metric(&node, "warren_disabled_patterns").ok() == Some(1.0))
    })?;
    api.must(204, "DELETE /api/policies/%2F/huge", "")?;
    running.stop()?;
    let log = std::fs::read_to_string(node.log_path())?;
    ensure!(log.contains("policy 'huge' in vhost '/' has a pattern that is too complex"));
    Ok(())
}
