//! The work of the watched clients: probes, dashboards, a flood and a wave of logins.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use warren_protocol::mqtt::{Properties, QoS, Will};
use warren_protocol::stream::{ClientFrame, Entry, OffsetSpec};

use super::super::clients::{Consumer, Endpoint, Publisher, Verdict};
use super::super::cluster::Cluster;
use super::protocols::{Protocol, Subscription};
use super::watch::{Progress, Watched};
use super::{MEMORY_BYTES, provider};
use crate::protocols::mqtt::{self, Login};
use crate::protocols::stream;
use crate::system::eventually;

const PROBE_PERIOD: Duration = Duration::from_millis(400);
/// One of this many messages of a probe is published through a new connection.
const VISIT_PERIOD: u64 = 6;
/// One message in this many is too large for a link that is slow or drops large packets.
const LARGE_PERIOD: u64 = 5;
const LARGE_BODY_BYTES: usize = 24 << 10;
const FLOOD_BODY_BYTES: usize = 120 << 10;
const FLOOD_BATCH: u64 = 16;
const STALLED_SUBSCRIPTIONS: u8 = 16;
/// Their retries alone arrive faster than a node's 64 concurrent requests finish.
const DEVICES: u32 = 400;

/// Starts a client that sends one message at a time to its own subscription.
pub(super) fn probe(
    cluster: &Cluster<'_>,
    node: usize,
    protocol: Protocol,
    is_durable: bool,
) -> Result<Watched> {
    let storage = if is_durable { "durable" } else { "in-memory" };
    let name = format!("{protocol:?}-{storage}-at-{}", node + 1);
    let subscription = Subscription {
        is_durable,
        ..Subscription::in_memory(protocol, &name, &format!("probes.{name}"))
    };
    start_probe(cluster, node, subscription, &json!({}))
}

/// Starts a probe whose messages form one ordered group, so a lost acknowledgement would stop it.
pub(super) fn ordered_probe(cluster: &Cluster<'_>, node: usize) -> Result<Watched> {
    let name = format!("ordered-at-{}", node + 1);
    let subscription = Subscription {
        is_durable: true,
        ..Subscription::in_memory(Protocol::Amqp091, &name, &format!("probes.{name}"))
    };
    start_probe(
        cluster,
        node,
        subscription,
        &json!({ "x-group-by": "routing-key" }),
    )
}

/// Starts a probe that publishes to a stream, reads it and stores its offset.
pub(super) fn stream_probe(cluster: &Cluster<'_>, node: usize) -> Result<Watched> {
    let name = format!("stream-at-{}", node + 1);
    let subscription = Subscription {
        is_durable: true,
        ..Subscription::in_memory(Protocol::Stream, &name, &name)
    };
    start_probe(
        cluster,
        node,
        subscription,
        &json!({ "x-queue-type": "stream" }),
    )
}

fn start_probe(
    cluster: &Cluster<'_>,
    node: usize,
    subscription: Subscription,
    arguments: &Value,
) -> Result<Watched> {
    let name = subscription.name.clone();
    if subscription.needs_queue() {
        let queue = json!({ "durable": true, "arguments": arguments });
        cluster.request("PUT", &format!("queues/%2F/{name}"), &queue)?;
        let binding = json!({ "routing_key": subscription.topic });
        cluster.request(
            "POST",
            &format!("bindings/%2F/e/amq.topic/q/{name}"),
            &binding,
        )?;
    }
    let endpoint = cluster.endpoint(node)?;
    let mut sent = 0;
    Ok(Watched::start(&name, node, false, move |progress| {
        run_probe(&endpoint, &subscription, &mut sent, progress)
    }))
}

fn run_probe(
    node: &Endpoint,
    subscription: &Subscription,
    sent: &mut u64,
    progress: &Progress,
) -> Result<()> {
    let Subscription {
        protocol,
        name,
        topic,
        ..
    } = subscription;
    let [resident, visitor] = ["resident", "visitor"].map(|it| format!("{name}-{it}"));
    // The permissions of this open connection come from the identity provider.
    let resident = Login {
        user: "resident",
        will: Some(Will {
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: Properties::EMPTY,
            topic: "wills",
            payload: b"offline",
        }),
        ..Login::clean(&resident)
    };
    let mut consumer = subscription.connect(node)?;
    let mut publisher = protocol.publisher(node, &resident, topic)?;
    loop {
        *sent += 1;
        let mut body = sent.to_string().into_bytes();
        if sent.is_multiple_of(LARGE_PERIOD) {
            body.resize(LARGE_BODY_BYTES, b' ');
        }
        let messages = [(*sent, body)];
        if sent.is_multiple_of(VISIT_PERIOD) {
            progress.awaits("a further connection")?;
            let mut visitor = protocol.publisher(node, &Login::clean(&visitor), topic)?;
            publish(&mut *visitor, &messages, progress)?;
        } else {
            publish(&mut *publisher, &messages, progress)?;
        }
        // A failover can repeat earlier messages.
        while receive(&mut *consumer, progress)? != messages[0].1 {}
        progress.step()?;
        thread::park_timeout(PROBE_PERIOD);
    }
}

fn publish(
    publisher: &mut dyn Publisher,
    messages: &[(u64, Vec<u8>)],
    progress: &Progress,
) -> Result<()> {
    progress.awaits("a confirm")?;
    let mut are_confirmed = true;
    publisher.publish(messages, &mut |_, it| are_confirmed &= it)?;
    ensure!(are_confirmed, "the publish was refused");
    Ok(())
}

fn receive(consumer: &mut dyn Consumer, progress: &Progress) -> Result<Vec<u8>> {
    loop {
        progress.awaits("a delivery")?;
        if let Some(body) = consumer.receive()? {
            consumer.settle(Verdict::Accept)?;
            return Ok(body);
        }
    }
}

/// Starts subscribers with in-memory queues, each of which gets the messages of all probes.
pub(super) fn dashboards(endpoint: &Endpoint, node: usize) -> Vec<Watched> {
    let acknowledging = Protocol::WITH_SUBSCRIPTIONS.map(|it| (it, QoS::AtLeastOnce));
    let kinds = acknowledging
        .into_iter()
        .chain([(Protocol::Mqtt, QoS::AtMostOnce)]);
    Vec::from_iter(kinds.map(|(protocol, qos)| {
        let name = format!("dashboard-{protocol:?}-{qos:?}");
        let subscription = Subscription {
            qos,
            ..Subscription::in_memory(protocol, &name, "probes.#")
        };
        let endpoint = endpoint.clone();
        Watched::start(&name, node, false, move |progress| {
            let mut consumer = subscription.connect(&endpoint)?;
            loop {
                receive(&mut *consumer, progress)?;
                progress.step()?;
            }
        })
    }))
}

/// Starts a bystander that publishes more to this topic than its node has memory for.
pub(super) fn flood(endpoint: Endpoint, node: usize, topic: &'static str) -> Watched {
    Watched::start("flood", node, true, move |progress| {
        let mut publisher = Protocol::Amqp091.publisher(&endpoint, &Login::clean(""), topic)?;
        let batch = Vec::from_iter((0..FLOOD_BATCH).map(|it| (it, vec![0; FLOOD_BODY_BYTES])));
        for _ in 0..MEMORY_BYTES * 5 / 4 / (FLOOD_BATCH * FLOOD_BODY_BYTES as u64) {
            publish(&mut *publisher, &batch, progress)?;
            progress.step()?;
        }
        Ok(())
    })
}

/// Connects a stream client that gives credit for more than its node has memory for, and then never
/// reads. Its subscriptions share one stream, which saves disk space.
pub(super) fn stalled_stream_reader(cluster: &Cluster<'_>, node: usize) -> Result<stream::Client> {
    let name = "stalled-stream";
    let queue = json!({ "durable": true, "arguments": { "x-queue-type": "stream" } });
    cluster.request("PUT", &format!("queues/%2F/{name}"), &queue)?;
    let endpoint = cluster.endpoint(node)?;
    let mut client =
        eventually(|| stream::Client::publisher(endpoint.address("stream")?, name, ""))?;
    let body = vec![0; FLOOD_BODY_BYTES];
    let message = stream::message(&body);
    let bytes = MEMORY_BYTES * 5 / 4 / u64::from(STALLED_SUBSCRIPTIONS);
    for id in 0..bytes / FLOOD_BODY_BYTES as u64 {
        let mut is_confirmed = false;
        let entries = vec![(id, Entry::Message(&message))];
        client.publish_entries(entries, &mut |_, it| is_confirmed = it)?;
        ensure!(is_confirmed, "the publish was refused");
    }
    for subscription in 0..STALLED_SUBSCRIPTIONS {
        client.call(&ClientFrame::Subscribe {
            id: 1,
            subscription,
            stream: name,
            start: OffsetSpec::First,
            credit: 0,
            properties: Vec::new(),
        })?;
    }
    for subscription in 0..STALLED_SUBSCRIPTIONS {
        client.send(&ClientFrame::Credit {
            subscription,
            credit: 10_000,
        })?;
    }
    Ok(client)
}

/// Starts devices that retry until the slow identity provider has admitted them.
pub(super) fn devices(endpoint: &Endpoint, node: usize) -> Vec<Watched> {
    Vec::from_iter((0..DEVICES).map(|number| {
        let name = format!("{}{number}", provider::SLOW_USERS);
        let user = name.clone();
        let endpoint = endpoint.clone();
        // Arrivals overlap with retries, so that no device finds the provider idle.
        let mut delay = 2 * provider::TIMEOUT * number / DEVICES;
        Watched::start(&name, node, false, move |_| {
            thread::park_timeout(std::mem::take(&mut delay));
            let login = Login {
                user: &user,
                ..Login::clean(&user)
            };
            mqtt::Client::connect(endpoint.address("mqtt")?, &login)?.disconnect()
        })
    }))
}
