//! MQTT clients for the test node. Received packets are compared as text.

use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) use warren_protocol::mqtt::Version::{V5, V31, V311};
use warren_protocol::mqtt::{self, Filters, Subscribe, Subscriptions, Unsubscribe, Version};
pub(super) use warren_protocol::mqtt::{
    Ack, Connect, Packet, Properties, Property, Publish, QoS, Reason, RetainHandling, Status,
    SubscriptionOptions, Will,
};

pub(super) use crate::amqp091::tests::discards::{discards, levels};
use crate::amqp091::tests::world::World;
pub(super) use crate::discards::Discard;
pub(super) use crate::endpoint::event::Event;
use crate::mqtt::{MqttOptions, MqttSession, MqttTransport};
use crate::protocol::Protocol;

pub(super) struct Rig {
    pub(super) world: World,
    pub(super) options: MqttOptions,
    pub(super) transport: MqttTransport,
    versions: BTreeMap<usize, Version>,
}

pub(super) fn properties(list: &[Property<'_>]) -> Properties<'static> {
    Properties::write(list, Box::leak(Box::default()))
}

pub(super) fn qos(level: u8) -> QoS {
    QoS::from_level(level).expect("0, 1 or 2")
}

/// The CONNECT of a clean session.
pub(super) fn clean(version: Version, client_id: &str) -> Connect<'_> {
    Connect {
        version,
        client_id,
        clean_start: true,
        ..Connect::default()
    }
}

/// The CONNECT of a clean session of MQTT 5 with these properties.
pub(super) fn clean_with<'a>(client_id: &'a str, list: &[Property<'_>]) -> Connect<'a> {
    Connect {
        properties: properties(list),
        ..clean(V5, client_id)
    }
}

/// The CONNECT of a session of MQTT 5 that expires after 60 seconds.
pub(super) fn persistent(client_id: &str) -> Connect<'_> {
    Connect {
        clean_start: false,
        ..clean_with(client_id, &[Property::SessionExpiry(60)])
    }
}

pub(super) fn as_user<'a>(user: &'a str, connect: Connect<'a>) -> Connect<'a> {
    Connect {
        user: Some(user),
        password: Some(b"guest"),
        ..connect
    }
}

/// A publish whose packet identifier is 1.
pub(super) fn message<'a>(topic: &'a str, payload: &'a str, level: u8) -> Publish<'a> {
    Publish {
        topic,
        payload: payload.as_bytes(),
        qos: qos(level),
        id: 1,
        ..Publish::default()
    }
}

pub(super) fn retained<'a>(topic: &'a str, payload: &'a str, level: u8) -> Publish<'a> {
    Publish {
        retain: true,
        ..message(topic, payload, level)
    }
}

impl Rig {
    pub(super) fn new() -> Self {
        let world = World::new();
        Self {
            world,
            options: MqttOptions::default(),
            transport: MqttTransport::default(),
            versions: BTreeMap::new(),
        }
    }

    pub(super) fn accept(&mut self, version: Version) -> usize {
        let (options, transport) = (Arc::new(self.options.clone()), self.transport.clone());
        let client = self.world.accept_with(Protocol::Mqtt, |mut client| {
            if let Some(user) = &transport.certified_user {
                client.certify(user.clone());
            }
            MqttSession::new(client, options).with_transport(transport)
        });
        self.versions.insert(client, version);
        client
    }

    /// Sends CONNECT, and leaves the response unread.
    pub(super) fn open(&mut self, connect: Connect<'_>) -> usize {
        let client = self.accept(connect.version);
        self.send(client, Packet::Connect(connect));
        client
    }

    /// Starts a new session.
    #[track_caller]
    pub(super) fn connect(&mut self, connect: Connect<'_>) -> usize {
        let client = self.open(connect);
        self.expect(client, &["CONNACK"]);
        client
    }

    #[track_caller]
    pub(super) fn expect_refusal(&mut self, connect: Connect<'_>, code: u8) {
        let client = self.open(connect);
        self.expect(client, &[&format!("CONNACK {code:#x}"), "closed"]);
    }

    #[track_caller]
    pub(super) fn subscriber(&mut self, connect: Connect<'_>, filter: &str, level: u8) -> usize {
        let client = self.connect(connect);
        self.subscribe(client, filter, level);
        self.expect(client, &[&format!("SUBACK [{level}]")]);
        client
    }

    pub(super) fn send(&mut self, client: usize, packet: Packet<'_>) {
        self.world
            .bytes(client, &packet.to_vec(self.versions[&client]));
        self.run();
    }

    pub(super) fn publish(&mut self, client: usize, publish: Publish<'_>) {
        self.send(client, Packet::Publish(publish));
    }

    /// Publishes from a connection of its own.
    pub(super) fn inject(&mut self, publishes: &[Publish<'_>]) {
        let client = self.connect(clean(V5, "publisher"));
        for (publish, id) in publishes.iter().zip(1..) {
            self.publish(client, Publish { id, ..*publish });
        }
        self.world.disconnect(client);
    }

    pub(super) fn puback(&mut self, client: usize, id: u16) {
        self.send(client, Packet::PubAck(Ack::success(id)));
    }

    pub(super) fn subscribe(&mut self, client: usize, filter: &str, level: u8) {
        self.subscribe_with(client, &[(filter, qos(level).into())], &[]);
    }

    pub(super) fn subscribe_with(
        &mut self,
        client: usize,
        filters: &[(&str, SubscriptionOptions)],
        list: &[Property<'_>],
    ) {
        let (properties, mut buffer) = (properties(list), Vec::new());
        let subscriptions = Subscriptions::write(filters, &mut buffer);
        self.send(
            client,
            Packet::Subscribe(Subscribe {
                id: 9,
                properties,
                subscriptions,
            }),
        );
    }

    pub(super) fn unsubscribe(&mut self, client: usize, filters: &[&str]) {
        let (properties, mut buffer) = (Properties::EMPTY, Vec::new());
        let filters = Filters::write(filters, &mut buffer);
        self.send(
            client,
            Packet::Unsubscribe(Unsubscribe {
                id: 9,
                properties,
                filters,
            }),
        );
    }

    /// Runs the shards' pending work, and passes unread input again.
    fn run(&mut self) {
        for _ in 0..4 {
            self.world.wait_ms(0);
            for client in self.versions.keys() {
                self.world.bytes(*client, &[]);
            }
        }
    }

    /// Takes the received packets, followed by `closed` if the server has closed the connection.
    pub(super) fn received(&mut self, client: usize) -> Vec<String> {
        self.run();
        let (bytes, mut packets) = (self.world.raw(client), Vec::new());
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let parsed = mqtt::parse(rest, self.versions[&client], usize::MAX);
            let (packet, size) = parsed.expect("a valid packet").expect("a whole packet");
            packets.push(describe(&packet));
            rest = &rest[size..];
        }
        packets.extend(
            self.world
                .session(client)
                .is_finished()
                .then(|| "closed".to_owned()),
        );
        packets
    }

    #[track_caller]
    pub(super) fn expect(&mut self, client: usize, packets: &[&str]) {
        let received = self.received(client);
        assert_eq!(received, packets, "{}", self.failure(client));
    }

    /// The reason for closing that the log shows.
    pub(super) fn failure(&mut self, client: usize) -> String {
        self.world
            .session(client)
            .info()
            .failure
            .unwrap_or_default()
    }

    /// The number of queues and bindings of MQTT subscriptions.
    pub(super) fn queues_and_bindings(&self) -> (usize, usize) {
        let vhost = self.world.topology.vhost("/").expect("the vhost");
        let queues = vhost.queues().filter(|it| it.name.starts_with(b"mqtt-"));
        let bindings = vhost
            .bindings()
            .filter(|it| it.destination.starts_with(b"mqtt-"));
        (queues.count(), bindings.count())
    }
}

/// Omits the fields that have their default, and the properties of packets other than PUBLISH.
fn describe(packet: &Packet<'_>) -> String {
    let shown = |is_shown: bool, text: &str| {
        if is_shown {
            format!(" {text}")
        } else {
            String::new()
        }
    };
    let code = |reason: Reason| shown(reason.0 != 0, &format!("{:#x}", reason.0));
    let name = packet.kind().name();
    match packet {
        Packet::Publish(it) => [
            format!("{}={}", it.topic, String::from_utf8_lossy(it.payload)),
            shown(it.id != 0, &format!("q{} #{}", it.qos as u8, it.id)),
            shown(it.dup, "dup"),
            shown(it.retain, "retain"),
            shown(!it.properties.is_empty(), &format!("{:?}", it.properties)),
        ]
        .concat(),
        Packet::ConnAck(it) => format!(
            "{name}{}{}",
            code(it.reason),
            shown(it.session_present, "present")
        ),
        Packet::PubAck(it) | Packet::PubRec(it) | Packet::PubRel(it) | Packet::PubComp(it) => {
            format!("{name} #{}{}", it.id, code(it.reason))
        }
        Packet::SubAck(it) | Packet::UnsubAck(it) => format!("{name} {:x?}", it.codes),
        Packet::Disconnect(it) => format!("{name}{}", code(it.reason)),
        _ => name.to_owned(),
    }
}
