//! Ordered groups and fair queues in every protocol, behind links, and after a restore.
//!
//! A message's first letter is its group. A later message proves that an earlier one was held back,
//! so no check waits for silence.

use anyhow::{Context as _, Result, ensure};
use futures_lite::StreamExt as _;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Consumer};
use serde_json::json;
use tokio::runtime::Runtime;
use warren_protocol::amqp10::{DeliveryState, Sections, Writer, descriptor};
use warren_protocol::mqtt::{Ack, Packet, Properties, Property, Publish, QoS};

use super::mqtt::Login;
use super::{address, amqp10, configure, mqtt, stomp};
use crate::admin::{self, done};
use crate::broker::Node;
use crate::client::{Client, answer};
use crate::folder::Folder;
use crate::links::Site;
use crate::system::eventually;
use crate::{Context, message_backups};

const BACKLOG: [&str; 4] = ["a1", "a2", "a3", "b1"];
const HEADER: &str = "customer";
const PREFETCH: u16 = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Protocol {
    Amqp091,
    Amqp10,
    Mqtt,
    Stomp,
}

/// A queue that is bound to the topics `NAME.GROUP`. In MQTT, it is a shared subscription.
struct Queue<'a> {
    runtime: &'a Runtime,
    node: &'a Node,
    protocol: Protocol,
    name: &'a str,
}

enum Worker<'a> {
    Amqp091(&'a Runtime, Box<(Client, Consumer)>),
    Amqp10(Box<amqp10::Client>),
    Mqtt(mqtt::Client),
    Stomp(stomp::Client),
}

pub(super) fn protocols_keep_groups_in_order_and_let_them_take_turns(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    // lapin cancels a dropped consumer in a task of the current runtime.
    let _entered = runtime.enter();
    let mut node = Node::new(context, "groups")?;
    configure(&mut node);
    let running = node.start()?;
    let site = Site::of(runtime, &node, "%2F")?;
    for (protocol, native_source) in [
        (Protocol::Amqp091, "group-id"),
        (Protocol::Amqp10, "group-id"),
        (Protocol::Mqtt, "routing-key"),
        (Protocol::Stomp, "routing-key"),
    ] {
        for (mode, source) in [("ordered", native_source), ("fair", "header:customer")] {
            let name = format!("{mode}-{protocol:?}");
            let queue = Queue {
                protocol,
                ..Queue::new(runtime, &node, &name)
            };
            queue.create(&site, mode, source)?;
            queue.fill(&site)?;
            let checked = match mode {
                "fair" => queue.check_turns(),
                _ => queue.check_order(),
            };
            checked.with_context(|| format!("queue {name}"))?;
        }
    }
    running.stop()
}

pub(super) fn groups_apply_behind_a_shovel_and_a_federated_exchange(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let _entered = runtime.enter();
    let node = Node::new(context, "linked-groups")?;
    let running = node.start()?;
    let site = Site::of(runtime, &node, "%2F")?;
    let [source, shovelled, federated] =
        ["source", "shovelled", "federated"].map(|it| Queue::new(runtime, &node, it));
    for queue in [&source, &shovelled, &federated] {
        queue.create(&site, "ordered", "header:customer")?;
    }

    source.fill(&site)?;
    let shovel = json!({
        "src-uri": "amqp://", "src-queue": "source",
        "dest-uri": "amqp://", "dest-queue": "shovelled",
    });
    site.define("shovel", "shovel", shovel)?;

    let upstream = Site::of(runtime, &node, "upstream")?;
    site.define("federation-upstream", "up", json!({ "uri": upstream.uri }))?;
    let policy = json!({ "pattern": "^amq.topic$", "definition": { "federation-upstream": "up" } });
    site.put("policies", "federation", &policy)?;
    eventually(|| {
        let bindings = upstream.api.get("/api/bindings/upstream")?.to_string();
        ensure!(bindings.contains("federated.*"), "{bindings}");
        Ok(())
    })?;
    federated.fill(&upstream)?;

    for queue in [shovelled, federated] {
        site.await_length(queue.name, BACKLOG.len() as u32)?;
        queue
            .check_order()
            .with_context(|| format!("queue {}", queue.name))?;
    }
    running.stop()
}

pub(super) fn federated_queue_fetches_other_groups_while_one_is_blocked(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let _entered = runtime.enter();
    let node = Node::new(context, "federated-groups")?;
    let running = node.start()?;
    let site = Site::of(runtime, &node, "%2F")?;
    let upstream = Site::of(runtime, &node, "upstream")?;
    let queue = Queue::new(runtime, &node, "jobs");
    queue.create(&upstream, "ordered", "header:customer")?;
    site.define("federation-upstream", "up", json!({ "uri": upstream.uri }))?;
    let definition = json!({ "federation-upstream": "up", "group-by": "header:customer" });
    let mut policy = json!({ "pattern": "^jobs$", "apply-to": "queues", "definition": definition });
    // Only an import accepts this combination, so that older backups can be restored.
    site.api
        .must(400, "PUT /api/policies/%2F/jobs", &policy.to_string())?;
    (policy["name"], policy["vhost"], policy["priority"]) = ("jobs".into(), "/".into(), 0.into());
    let definitions = json!({ "policies": [policy] }).to_string();
    site.api.must(204, "POST /api/definitions", &definitions)?;
    site.bind("amq.topic", "jobs", "jobs.*")?;

    // The queue has a backlog before it has a consumer, so the link never finds it empty.
    queue.publish(&site, "a1")?;
    queue.publish(&site, "a2")?;
    // A queue has statistics, and so problems, only after its first use.
    await_problem(&node, "order-not-kept")?;
    for body in ["a3", "b1", "a4", "b2"] {
        queue.publish(&upstream, body)?;
    }
    let mut first = queue.worker(0)?;
    first.hold("a1")?;
    first.process(&["b1", "b2"])?;
    let mut second = queue.worker(1)?;
    first.leave()?;
    second.process(&["a1", "a2", "a3", "a4"])?;
    second.leave()?;
    running.stop()
}

pub(super) fn groups_apply_to_restored_messages(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let _entered = runtime.enter();
    let backups = Folder::new("group-backups")?;
    let (old, running) = message_backups::cluster(context, "groups-old", 1, &backups)?.remove(0);
    let site = Site::of(runtime, &old, "%2F")?;
    for mode in ["ordered", "fair"] {
        let queue = Queue::new(runtime, &old, mode);
        queue.create(&site, mode, "header:customer")?;
        queue.fill(&site)?;
    }
    // The backup must keep an unacknowledged message at the front of its group.
    let mut worker = Queue::new(runtime, &old, "ordered").worker(0)?;
    worker.hold("a1")?;
    let (backup, _) = message_backups::back_up(&old)?;
    worker.leave()?;
    running.kill()?;

    let (new, running) = message_backups::cluster(context, "groups-new", 1, &backups)?.remove(0);
    done(&new, &["backup", "restore", &backup])?;
    Queue::new(runtime, &new, "ordered").check_order()?;
    Queue::new(runtime, &new, "fair").check_turns()?;
    running.stop()
}

pub(super) fn protocols_obey_pauses_and_delivery_rates(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let _entered = runtime.enter();
    let mut node = Node::new(context, "pauses")?;
    configure(&mut node);
    let running = node.start()?;
    let site = Site::of(runtime, &node, "%2F")?;
    for protocol in [
        Protocol::Amqp091,
        Protocol::Amqp10,
        Protocol::Mqtt,
        Protocol::Stomp,
    ] {
        let name = format!("paused-{protocol:?}");
        let queue = Queue {
            protocol,
            ..Queue::new(runtime, &node, &name)
        };
        queue
            .check_pause_and_rate(&site)
            .with_context(|| format!("queue {name}"))?;
    }
    let policy =
        json!({ "pattern": "^paused-Stomp$", "priority": 9, "definition": { "max-length": 9 } });
    let reply = site
        .api
        .must(201, "PUT /api/policies/%2F/other", &policy.to_string())?;
    ensure!(
        reply.header("warning").is_some(),
        "the order has ended without a warning"
    );
    await_problem(&node, "order-not-kept")?;

    site.api
        .must(404, "PUT /api/queues/%2F/missing/pause", "{}")?;
    site.api.must(
        400,
        "PUT /api/queues/%2F/paused-Stomp/pause",
        r#"{"for":"1h"}"#,
    )?;
    site.api.must(
        204,
        "PUT /api/queues/%2F/paused-Stomp/pause",
        r#"{"seconds":3600}"#,
    )?;
    running.kill()?;
    let running = node.start()?;
    await_problem(&node, "queue-paused")?;
    eventually(|| {
        let events = done(&node, &["audit"])?;
        ensure!(
            events.contains("queue-pause") && events.contains("guest"),
            "{events}"
        );
        Ok(())
    })?;
    running.stop()
}

fn await_problem(node: &Node, kind: &str) -> Result<()> {
    eventually(|| {
        let health = crate::http::api(node, "/api/problems")?.to_string();
        ensure!(health.contains(kind), "{kind} is missing in {health}");
        Ok(())
    })
}

impl<'a> Queue<'a> {
    fn check_pause_and_rate(&self, site: &Site<'_>) -> Result<()> {
        let set_rate = |rate: &str| {
            let definition = json!({ "group-by": "header:customer", "max-delivery-rate": rate });
            let policy =
                json!({ "pattern": self.name, "apply-to": "queues", "definition": definition });
            site.put("policies", self.name, &policy)
        };
        let name = self.full_name();
        let await_ready = |count: u64| {
            eventually(|| {
                let report = admin::json(self.node, &["queue", "groups", &name])?;
                let ready = report["largest"].as_array().into_iter().flatten();
                let ready: u64 = ready.filter_map(|it| it["ready"].as_u64()).sum();
                ensure!(ready == count, "{report}");
                Ok(())
            })
        };
        self.create(site, "ordered", "header:customer")?;
        set_rate("1/h")?;
        done(self.node, &["queue", "pause", &name, "--reason", "a test"])?;
        let mut worker = self.worker(0)?;
        self.fill(site)?;
        await_ready(4)?;
        done(self.node, &["queue", "resume", &name])?;
        worker.process(&["a1"])?;
        await_ready(3)?;
        set_rate("5 per second")?;
        worker.hold("a2")?;
        worker.process(&["b1"])?;
        worker.leave()
    }

    fn full_name(&self) -> String {
        match self.protocol {
            Protocol::Mqtt => format!("mqtt-share-workers/{}/+", self.name),
            _ => self.name.to_owned(),
        }
    }

    fn new(runtime: &'a Runtime, node: &'a Node, name: &'a str) -> Self {
        Self {
            runtime,
            node,
            protocol: Protocol::Amqp091,
            name,
        }
    }

    fn create(&self, site: &Site<'_>, mode: &str, source: &str) -> Result<()> {
        let name = self.name;
        let definition = json!({ "group-by": source, "group-mode": mode });
        let policy = json!({ "pattern": name, "apply-to": "queues", "definition": definition });
        site.put("policies", name, &policy)?;
        if self.protocol != Protocol::Mqtt {
            return site.bind("amq.topic", name, &format!("{name}.*"));
        }
        for number in 0..2 {
            let mut member = self.member(number)?;
            member.subscribe(&format!("$share/workers/{name}/+"), QoS::AtLeastOnce)?;
            member.disconnect()?;
        }
        Ok(())
    }

    fn member(&self, number: usize) -> Result<mqtt::Client> {
        let client_id = format!("{}-{number}", self.name);
        mqtt::Client::connect(&address(self.node, "mqtt")?, &Login::persistent(&client_id))
    }

    fn fill(&self, site: &Site<'_>) -> Result<()> {
        BACKLOG.iter().try_for_each(|body| self.publish(site, body))
    }

    /// Publishes with the group in every place that the protocol has, and waits for the confirm.
    fn publish(&self, site: &Site<'_>, body: &str) -> Result<()> {
        let group = &body[..1];
        let key = format!("{}.{group}", self.name);
        let destination = format!("/topic/{key}");
        match self.protocol {
            Protocol::Amqp091 => self.runtime.block_on(async {
                let confirm = send(&site.client, &key, group, body).await?;
                ensure!(
                    answer("a confirm", confirm).await?.is_ack(),
                    "{body} was refused"
                );
                Ok(())
            }),
            Protocol::Amqp10 => {
                let mut sender = amqp10::Client::sender(&self.node.address("amqp"), &destination)?;
                sender.send(&amqp10_message(group, body))?;
                ensure!(sender.await_outcome()?.1, "{body} was refused");
                Ok(())
            }
            Protocol::Mqtt => {
                let mut client =
                    mqtt::Client::connect(&address(self.node, "mqtt")?, &Login::clean(""))?;
                let properties = [Property::User(HEADER, group)];
                client.publish(Publish {
                    qos: QoS::AtLeastOnce,
                    topic: &key.replace('.', "/"),
                    id: 1,
                    properties: Properties::write(&properties, &mut Vec::new()),
                    payload: body.as_bytes(),
                    ..Publish::default()
                })
            }
            Protocol::Stomp => {
                let mut client = stomp::Client::connect(&address(self.node, "stomp")?)?;
                let headers = [
                    ("destination", destination.as_str()),
                    (HEADER, group),
                    ("receipt", "sent"),
                ];
                client.send("SEND", &headers, body.as_bytes())?;
                client.await_frame("RECEIPT").map(drop)
            }
        }
    }

    fn worker(&self, number: usize) -> Result<Worker<'a>> {
        let Self {
            runtime,
            node,
            name,
            ..
        } = *self;
        Ok(match self.protocol {
            Protocol::Amqp091 => {
                let client = runtime.block_on(Client::connect(&node.uri()))?;
                let consumer = runtime.block_on(client.consume(name))?;
                Worker::Amqp091(runtime, Box::new((client, consumer)))
            }
            Protocol::Amqp10 => {
                let source = format!("/queues/{name}");
                let client =
                    amqp10::Client::receiver(&node.address("amqp"), &source, PREFETCH, &[])?;
                Worker::Amqp10(Box::new(client))
            }
            Protocol::Mqtt => Worker::Mqtt(self.member(number)?),
            Protocol::Stomp => {
                let mut client = stomp::Client::connect(&address(node, "stomp")?)?;
                client.subscribe(&format!("/amq/queue/{name}"), PREFETCH)?;
                Worker::Stomp(client)
            }
        })
    }

    /// A held message blocks only its group, and another worker continues with that message.
    fn check_order(&self) -> Result<()> {
        let mut first = self.worker(0)?;
        first.hold("a1")?;
        first.process(&["b1"])?;
        let mut second = self.worker(1)?;
        self.await_single_blocked_group()?;
        first.leave()?;
        second.process(&["a1", "a2", "a3"])?;
        second.leave()
    }

    fn await_single_blocked_group(&self) -> Result<()> {
        let name = self.full_name();
        eventually(|| {
            let report = admin::json(self.node, &["queue", "groups", &name])?;
            let blocked = &report["blocked"][0];
            let is_held = blocked["ready"] == 2 && blocked["blocked_by"] == "consumer";
            ensure!(report["groups"] == 1 && is_held, "{report}");
            Ok(())
        })
    }

    fn check_turns(&self) -> Result<()> {
        let mut worker = self.worker(0)?;
        worker.hold("a1")?;
        worker.process(&["b1", "a2", "a3"])?;
        worker.leave()
    }
}

/// Publishes to `amq.topic`, with the group as a header and as the `group-id`.
pub(super) async fn send(
    client: &Client,
    key: &str,
    group: &str,
    body: &str,
) -> Result<lapin::PublisherConfirm> {
    let mut headers = FieldTable::default();
    headers.insert(HEADER.into(), AMQPValue::LongString(group.into()));
    let properties = BasicProperties::default()
        .with_delivery_mode(2)
        .with_headers(headers)
        .with_app_id(group.into());
    let sent = client.channel.basic_publish(
        "amq.topic".into(),
        key.into(),
        Default::default(),
        body.as_bytes(),
        properties,
    );
    answer("a publish", sent).await
}

fn amqp10_message(group: &str, body: &str) -> bytes::BytesMut {
    const FIELDS_BEFORE_GROUP_ID: usize = 10;
    Writer::collect(|writer| {
        writer.raw(amqp10::DURABLE_HEADER);
        writer.composite(descriptor::PROPERTIES, |fields| {
            for _ in 0..FIELDS_BEFORE_GROUP_ID {
                fields.null();
            }
            fields.string(group);
        });
        writer
            .described(descriptor::APPLICATION_PROPERTIES)
            .map(|it| _ = it.string(HEADER).string(group));
        writer.described(descriptor::DATA).binary(body.as_bytes());
    })
}

impl Worker<'_> {
    fn hold(&mut self, body: &str) -> Result<()> {
        self.expect(body, false)
    }

    fn process(&mut self, bodies: &[&str]) -> Result<()> {
        bodies.iter().try_for_each(|body| self.expect(body, true))
    }

    fn expect(&mut self, expected: &str, acknowledges: bool) -> Result<()> {
        let body = match self {
            Self::Amqp091(runtime, client) => {
                let next = async { client.1.next().await.transpose() };
                let delivery = runtime
                    .block_on(answer("a delivery", next))?
                    .context("cancelled")?;
                if acknowledges {
                    runtime.block_on(answer("an ack", delivery.acker.ack(Default::default())))?;
                }
                delivery.data
            }
            Self::Amqp10(client) => {
                let message = client.await_message()?;
                if acknowledges {
                    client.dispose(DeliveryState::Accepted)?;
                }
                Sections::scan(&message)?.data.unwrap_or_default().to_vec()
            }
            Self::Mqtt(client) => {
                let message = client.expect_message(expected)?;
                if acknowledges {
                    client.send(&Packet::PubAck(Ack::success(message.id)))?;
                }
                message.body
            }
            Self::Stomp(client) => {
                let frame = client.await_frame("MESSAGE")?;
                if acknowledges {
                    client.send("ACK", &[("id", frame.header("ack"))], b"")?;
                }
                frame.body
            }
        };
        ensure!(
            body == expected.as_bytes(),
            "expected {expected}, but received {}",
            body.escape_ascii()
        );
        Ok(())
    }

    fn leave(self) -> Result<()> {
        match self {
            Self::Amqp091(runtime, client) => runtime.block_on(client.0.close()),
            // This client closes its connection when it is dropped.
            Self::Amqp10(_) => Ok(()),
            Self::Mqtt(mut client) => client.disconnect(),
            Self::Stomp(mut client) => client.disconnect(),
        }
    }
}
