//! The MQTT features of the ledger test, and their clients.
//!
//! Invariant: a flow subscribes only during the setup, so a lost subscription loses messages.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use anyhow::{Result, bail, ensure};
use serde_json::json;
use warren_protocol::mqtt::QoS::{self, AtLeastOnce, AtMostOnce, ExactlyOnce};
use warren_protocol::mqtt::{Ack, Kind, Packet, Publish};

use super::amqp::Publishing;
use super::bounds::PREFETCH;
use super::clients::{Connect, Consumer, Endpoint, Publisher, Verdict};
use super::devices::{Session, USER};
use super::features::Feature;
use super::flow::Site::Home;
use super::flow::{Builder, Reader};
use super::load::lock;
use crate::protocols::mqtt::{Client, Event, Login};

pub(super) const FEATURES: &[(&str, Feature)] = crate::tests![
    mqtt_to_queue,
    mqtt_session,
    mqtt_exactly_once,
    mqtt_shared_subscription
];

fn mqtt_to_queue(it: &mut Builder<'_>) {
    let (topic, queue) = (it.name("topic"), it.queue(Home, "queue", json!({})));
    it.bind(Home, "amq.topic", &queue, &topic);
    let qos = it.seed.choose(&[AtLeastOnce, ExactlyOnce]);
    define_publisher(it, qos);
    it.queue_outlet(Home, &queue).rerouted();
}

fn mqtt_session(it: &mut Builder<'_>) {
    let topic = it.name("topic");
    match it.seed.one_in(2) {
        true => define_publisher(it, AtLeastOnce),
        false => it.publisher(Home, Publishing::to_exchange("amq.topic", &topic)),
    }
    let reader = define_session(it, "reader", &topic, AtLeastOnce, PREFETCH);
    it.outlet(Home, &topic, reader).rerouted();
}

fn mqtt_exactly_once(it: &mut Builder<'_>) {
    let topic = it.name("topic");
    define_publisher(it, ExactlyOnce);
    let reader = define_session(it, "reader", &topic, ExactlyOnce, PREFETCH);
    it.outlet(Home, &topic, reader).path.is_exactly_once = true;
    // Neither a backup nor a migration has packet identifiers.
    (it.flow.can_restore, it.flow.can_migrate) = (false, false);
}

fn mqtt_shared_subscription(it: &mut Builder<'_>) {
    let filter = format!("$share/group/{}", it.name("topic"));
    define_publisher(it, AtLeastOnce);
    let first = define_session(it, "first", &filter, AtLeastOnce, PREFETCH / 2);
    let second = define_session(it, "second", &filter, AtLeastOnce, PREFETCH / 2);
    it.outlet(Home, &filter, first)
        .rerouted()
        .readers
        .push(second);
}

/// Publishes to the flow's `topic`. The seed decides which messages pass through a store, from
/// which the broker reroutes them.
pub(super) fn define_publisher(it: &mut Builder<'_>, qos: QoS) {
    let (client_id, topic) = (it.name("publisher"), it.name("topic"));
    let (expiry_seconds, retains) = (it.seed.choose(&[0_u32, 3600]), it.seed.one_in(2));
    let connect: Connect<dyn Publisher> = Box::new(move |endpoint| {
        let login = Login {
            expiry_seconds,
            ..Login::clean(&client_id)
        };
        let client = Client::connect(endpoint.address("mqtt")?, &login)?;
        Ok(Box::new(MqttPublisher {
            client,
            topic: topic.clone(),
            qos,
            retains,
        }))
    });
    it.publisher(Home, connect);
}

/// Connects a publisher at QoS 1.
pub(super) fn publisher(
    node: &Endpoint,
    login: &Login<'_>,
    topic: String,
) -> Result<Box<dyn Publisher>> {
    Ok(Box::new(MqttPublisher {
        client: Client::connect(node.address("mqtt")?, login)?,
        topic,
        qos: AtLeastOnce,
        retains: false,
    }))
}

struct MqttPublisher {
    client: Client,
    topic: String,
    qos: QoS,
    /// Whether every fourth message is retained.
    retains: bool,
}

impl Publisher for MqttPublisher {
    fn publish(
        &mut self,
        messages: &[(u64, Vec<u8>)],
        answer: &mut dyn FnMut(u64, bool),
    ) -> Result<()> {
        for (id, (number, body)) in (1_u16..).zip(messages) {
            self.client.send(&Packet::Publish(Publish {
                qos: self.qos,
                retain: self.retains && number.is_multiple_of(4),
                topic: &self.topic,
                id,
                payload: body,
                ..Publish::default()
            }))?;
        }
        let mut released = Vec::new();
        for (id, (number, _)) in (1_u16..).zip(messages) {
            match self.client.await_event()? {
                Event::Ack(kind, found, reason) if found == id => {
                    answer(*number, !reason.is_error());
                    released.extend((kind == Kind::PubRec && !reason.is_error()).then_some(id));
                }
                event => bail!("expected the answer to {id}, but received {event:?}"),
            }
        }
        for &id in &released {
            self.client.send(&Packet::PubRel(Ack::success(id)))?;
        }
        released
            .into_iter()
            .try_for_each(|id| self.client.expect_ack(Kind::PubComp, id))
    }
}

/// Creates a persistent session during the setup, and returns its consumer.
fn define_session(
    it: &mut Builder<'_>,
    suffix: &str,
    filter: &str,
    qos: QoS,
    receive_maximum: u16,
) -> Reader {
    let user = json!({ "password": "guest", "tags": "" });
    it.request(Home, "PUT", format!("users/{USER}"), user);
    let all = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    it.request(Home, "PUT", format!("permissions/%2F/{USER}"), all);
    let (client_id, filter) = (it.name(suffix), filter.to_owned());
    it.run_client(Home, move |endpoint| {
        let login = Login {
            user: USER,
            ..Login::persistent(&client_id)
        };
        let mut client = Client::connect(endpoint.address("mqtt")?, &login)?;
        client.subscribe(&filter, qos)?;
        client.disconnect()
    });
    let session = Arc::new(Session {
        client_id: it.name(suffix),
        ..Session::default()
    });
    it.flow.sessions.push(Arc::clone(&session));
    let unreleased = PacketIds::default();
    Reader::new(Box::new(move |endpoint| {
        let client_id = &session.client_id;
        let login = Login {
            user: USER,
            receive_maximum,
            ..Login::persistent(client_id)
        };
        let client = Client::connect(endpoint.address("mqtt")?, &login);
        let count = match client {
            Ok(_) => &session.accepted,
            Err(_) => &session.refused,
        };
        count.fetch_add(1, Ordering::Relaxed);
        let client = client?;
        ensure!(client.is_resumed, "the session {client_id} is lost");
        Ok(Box::new(MqttConsumer {
            client,
            qos,
            unreleased: Arc::clone(&unreleased),
            ack: None,
        }))
    }))
}

/// Connects with a new session, and subscribes.
pub(super) fn subscriber(
    node: &Endpoint,
    login: &Login<'_>,
    filter: &str,
    qos: QoS,
) -> Result<Box<dyn Consumer>> {
    let mut client = Client::connect(node.address("mqtt")?, login)?;
    client.subscribe(filter, qos)?;
    Ok(Box::new(MqttConsumer {
        client,
        qos,
        unreleased: PacketIds::default(),
        ack: None,
    }))
}

type PacketIds = Arc<Mutex<BTreeSet<u16>>>;

struct MqttConsumer {
    client: Client,
    qos: QoS,
    /// The deliveries at QoS 2 that await their PUBREL. They outlast a connection.
    unreleased: PacketIds,
    /// The acknowledgement of the latest delivery.
    ack: Option<Packet<'static>>,
}

impl Consumer for MqttConsumer {
    fn receive(&mut self) -> Result<Option<Vec<u8>>> {
        while let Some(event) = self.client.poll()? {
            match event {
                Event::Message(message) if self.qos == AtMostOnce => return Ok(Some(message.body)),
                // A migration sends each retained value in addition to its queued message.
                Event::Message(message) if message.qos == AtLeastOnce && message.retain => {
                    self.client
                        .send(&Packet::PubAck(Ack::success(message.id)))?;
                }
                Event::Message(message) if message.qos == AtLeastOnce => {
                    self.ack = Some(Packet::PubAck(Ack::success(message.id)));
                    return Ok(Some(message.body));
                }
                Event::Message(message) if message.qos == ExactlyOnce => {
                    self.ack = Some(Packet::PubRec(Ack::success(message.id)));
                    if lock(&self.unreleased).insert(message.id) {
                        return Ok(Some(message.body));
                    }
                    self.settle(Verdict::Accept)?;
                }
                Event::Ack(Kind::PubRel, id, _) => {
                    lock(&self.unreleased).remove(&id);
                    self.client.send(&Packet::PubComp(Ack::success(id)))?;
                }
                event => bail!("the node sent {event:?}"),
            }
        }
        Ok(None)
    }

    fn settle(&mut self, verdict: Verdict) -> Result<()> {
        match (verdict, self.ack.take()) {
            (Verdict::Accept, Some(ack)) => self.client.send(&ack),
            (Verdict::Accept, None) if self.qos == AtMostOnce => Ok(()),
            _ => bail!("an MQTT consumer can only accept its latest message"),
        }
    }
}

/// Closes the connection properly, so that the node processes the last acknowledgements.
impl Drop for MqttConsumer {
    fn drop(&mut self) {
        // The connection may have failed already.
        let _ = self.client.disconnect();
    }
}
