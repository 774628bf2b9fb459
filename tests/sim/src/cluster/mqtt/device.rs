//! A simulated MQTT client, which keeps its side of the session across connections.

use std::collections::{BTreeMap, BTreeSet};

use warren_broker_core::protocol::Protocol;
use warren_protocol::mqtt::{
    Ack, ConnAck, Connect, Header, Packet, Properties, Property, Publish, QoS, Status, Subscribe,
    Subscriptions, Version, Will, parse,
};

use super::ledger::{Arrivals, Fate, Ledger, Message};
use crate::cluster::Cluster;
use crate::cluster::socket::Socket;
use crate::rng::Rng;
use crate::run_options::any;

/// A session expiry or will delay that does not end during a run.
const LONG_SECONDS: u32 = 20_000;
/// Publishers use only this many packet ids, so that they reuse each one soon.
const PACKET_IDS: u16 = 6;
const RECONNECT_MICROS: u64 = 100_000;
/// A topic without subscribers. Its publishes have their result before earlier ones are stored.
const UNUSED_TOPIC: &str = "unused";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// A persistent session that subscribes to all messages before the first publish.
    Observer(QoS),
    /// A persistent session that publishes, and has a will.
    Publisher,
    /// A clean session that subscribes to the retained topics in each connection.
    Viewer,
    /// A persistent session that subscribes to the retained topics in each connection, and
    /// sometimes hangs up instead of acknowledging a retained message.
    Resubscriber,
    /// A client that never resumes its session. It has a will and a shared subscription.
    Visitor,
}

/// A publish that is not complete.
struct InFlight {
    id: u16,
    number: usize,
    is_received: bool,
}

struct Connection {
    socket: Socket,
    number: u64,
    is_accepted: bool,
    has_live_message: bool,
    will: Option<usize>,
}

pub(super) struct Device {
    pub(super) role: Role,
    name: usize,
    version: Version,
    rng: Rng,
    connection: Option<Connection>,
    connects_at: u64,
    has_session: bool,
    is_subscribed: bool,
    /// The subscription has no guarantee while its node fails (rule 11).
    pub(super) may_miss: bool,
    in_flight: Vec<InFlight>,
    /// The packet ids of the QoS 2 deliveries that wait for PUBREL.
    pending: BTreeSet<u16>,
    /// The topics of the retained deliveries that the server has to resend, by packet id.
    withheld: BTreeMap<u16, String>,
    /// The packets that were sent since the last turn, for the trace.
    sent: Vec<u8>,
    pub(super) arrivals: Arrivals,
    /// The latest message of each retained topic.
    pub(super) view: BTreeMap<String, usize>,
    /// Earlier connections, whose output the client no longer reads.
    pub(super) abandoned: Vec<Socket>,
    /// The number of the latest connection that an operator has disconnected, or 0.
    pub(super) evicted: u64,
}

impl Device {
    pub(super) fn new(role: Role, name: usize, mut rng: Rng) -> Self {
        Self {
            role,
            name,
            version: match role {
                Role::Resubscriber => Version::V5,
                _ => any(&mut rng, &[Version::V311, Version::V5, Version::V5]),
            },
            rng,
            connection: None,
            connects_at: 0,
            has_session: false,
            is_subscribed: false,
            may_miss: false,
            in_flight: Vec::new(),
            pending: BTreeSet::new(),
            withheld: BTreeMap::new(),
            sent: Vec::new(),
            arrivals: Arrivals::default(),
            view: BTreeMap::new(),
            abandoned: Vec::new(),
            evicted: 0,
        }
    }

    pub(super) fn host(&self) -> Option<usize> {
        Some(self.connection.as_ref()?.socket.host)
    }

    /// The will of the current connection.
    pub(super) fn will(&self) -> Option<usize> {
        self.connection.as_ref()?.will
    }

    /// The number and the client id of the current connection, after its CONNACK.
    pub(super) fn accepted_connection(&self) -> Option<(u64, String)> {
        let number = self.connection.as_ref().filter(|it| it.is_accepted)?.number;
        Some((number, self.client_id(number)))
    }

    fn client_id(&self, connection: u64) -> String {
        match self.role {
            Role::Visitor => format!("v{connection}"),
            _ => format!("c{}", self.name),
        }
    }

    fn is_accepted(&self) -> bool {
        self.connection.as_ref().is_some_and(|it| it.is_accepted)
    }

    /// The response that the client waits for, if there is one.
    pub(super) fn awaited(&self) -> Option<String> {
        let awaited = match (self.in_flight.first(), self.pending.first()) {
            _ if !self.is_accepted() => "CONNACK".to_owned(),
            _ if self.connection.as_ref()?.number == self.evicted => "its eviction".to_owned(),
            _ if !self.is_subscribed => "SUBACK".to_owned(),
            (Some(it), _) => format!("the acknowledgement of message {}", it.number),
            (_, Some(id)) => format!("PUBREL {id}"),
            (None, None) => format!("the resend of {:?}", self.withheld.first_key_value()?),
        };
        Some(format!(
            "client {} ({:?}) waits for {awaited}",
            self.name, self.role
        ))
    }

    /// Connects if necessary, and exchanges packets. Returns whether any has arrived.
    pub(super) fn turn(&mut self, cluster: &mut Cluster, ledger: &mut Ledger) -> bool {
        self.abandoned.retain_mut(|it| it.pump(cluster));
        if self.connection.is_none() && self.connects_at <= cluster.now {
            self.connect(cluster, ledger);
        }
        let Some(connection) = &mut self.connection else {
            return false;
        };
        let mut sent = &self.sent[..];
        while cluster.trace.is_detailed()
            && let Ok(Some((packet, size))) = parse(sent, self.version, usize::MAX)
        {
            cluster
                .trace
                .detail(|| format!("client {} sends {}", self.name, describe(&packet)));
            sent = &sent[size..];
        }
        self.sent.clear();
        connection.socket.pump(cluster);
        let (is_closed, mut has_received) = (connection.socket.is_closed(), false);
        while let Some(input) = self.connection.as_mut().map(|it| &mut it.socket.input)
            && let Some(header) = Header::parse(input, usize::MAX).expect("a valid header")
            && header.size <= input.len()
        {
            let bytes = input.split_to(header.size);
            let packet = header.decode(&bytes, self.version).expect("a valid packet");
            cluster.trace.bytes(&bytes);
            cluster
                .trace
                .say(|| format!("client {} gets {}", self.name, describe(&packet)));
            match packet {
                Packet::Publish(it) if self.withholds(&it, ledger) => self.hang_up(cluster),
                _ => self.receive(&packet, ledger),
            }
            has_received = true;
        }
        if is_closed {
            self.hang_up(cluster);
        }
        has_received
    }

    /// Leaves the connection without DISCONNECT. If the next connection will take it over, the node
    /// may never notice.
    pub(super) fn hang_up(&mut self, cluster: &mut Cluster) {
        let Some(mut connection) = self.connection.take() else {
            return;
        };
        cluster
            .trace
            .note("hangs up", self.name as u64, connection.number);
        cluster.stats.cuts += 1;
        let is_taken_over = connection.is_accepted && self.role != Role::Visitor;
        if !(is_taken_over && self.rng.permille(500)) {
            connection.socket.closes_at = Some(cluster.now + any(&mut self.rng, &[0, 300_000]));
        }
        let output = &mut connection.socket.output;
        output.truncate(self.rng.below(output.len() as u64 + 1) as usize);
        self.abandoned.push(connection.socket);
        self.connects_at = cluster.now + self.rng.below(RECONNECT_MICROS);
    }

    /// Disconnects for good, which cancels the will. An MQTT 5 client also ends its session.
    pub(super) fn leave(&mut self, ledger: &mut Ledger) {
        let mut buffer = Vec::new();
        let properties = Properties::write(&[Property::SessionExpiry(0)], &mut buffer);
        self.send(Packet::Disconnect(Status {
            properties,
            ..Status::default()
        }));
        self.connects_at = u64::MAX;
        if let Some(connection) = self.connection.take() {
            self.abandoned.push(connection.socket);
            if let Some(will) = connection.will {
                ledger.messages[will].fate = Fate::Forbidden;
            }
        }
    }

    /// Whether the client has not left, or its session outlasts [`Self::leave`].
    pub(super) fn stays(&self) -> bool {
        self.connects_at != u64::MAX || self.is_persistent() && self.version != Version::V5
    }

    pub(super) fn is_persistent(&self) -> bool {
        !matches!(self.role, Role::Viewer | Role::Visitor)
    }

    fn send(&mut self, packet: Packet<'_>) {
        if let Some(connection) = &mut self.connection {
            let bytes = packet.to_vec(self.version);
            connection.socket.output.extend_from_slice(&bytes);
            self.sent.extend(bytes);
        }
    }

    fn connect(&mut self, cluster: &mut Cluster, ledger: &mut Ledger) {
        let Some(socket) = Socket::open(cluster, Protocol::Mqtt, self.name) else {
            return;
        };

        ledger.connections += 1;
        let client_id = self.client_id(ledger.connections);
        let expiry = match self.role {
            Role::Visitor => any(&mut self.rng, &[0, 2]),
            Role::Viewer => 0,
            _ => LONG_SECONDS,
        };
        let will = self.draw_will(ledger);
        self.connection = Some(Connection {
            socket,
            number: ledger.connections,
            is_accepted: false,
            has_live_message: false,
            will: will.map(|it| it.0),
        });
        let limit = Property::ReceiveMaximum(any(&mut self.rng, &[2, 20, 1000]));
        let (mut buffer, mut will_buffer) = (Vec::new(), Vec::new());
        let (number, delay) = will.unwrap_or_default();
        let properties = Properties::write(&[Property::WillDelay(delay)], &mut will_buffer);
        let payload = number.to_string();
        self.send(Packet::Connect(Connect {
            version: self.version,
            clean_start: !self.is_persistent(),
            properties: Properties::write(&[Property::SessionExpiry(expiry), limit], &mut buffer),
            client_id: &client_id,
            will: will.map(|_| Will {
                qos: QoS::ExactlyOnce,
                retain: ledger.messages[number].retain,
                properties,
                topic: &ledger.messages[number].topic,
                payload: payload.as_bytes(),
            }),
            user: Some("guest"),
            password: Some(b"guest"),
            ..Connect::default()
        }));
    }

    /// Returns the will's message and its delay.
    fn draw_will(&mut self, ledger: &mut Ledger) -> Option<(usize, u32)> {
        let (delay, fate) = match self.role {
            Role::Observer(_) | Role::Viewer | Role::Resubscriber => return None,
            Role::Visitor => (any(&mut self.rng, &[0, 1, LONG_SECONDS]), Fate::Unknown),
            // The client resumes its session within this delay, which cancels the will.
            Role::Publisher if self.version == Version::V5 && self.rng.permille(300) => {
                (LONG_SECONDS, Fate::Forbidden)
            }
            Role::Publisher => (0, Fate::Unknown),
        };
        let retain = self.rng.permille(300);
        let message = Message {
            topic: format!(
                "{}/will/{}",
                if retain { "state" } else { "data" },
                self.name
            ),
            qos: QoS::ExactlyOnce,
            retain,
            fate,
            connection: None,
        };
        Some((ledger.add(message), delay))
    }

    /// Publishes a random message, if the client is a publisher with a free packet id.
    pub(super) fn publish(&mut self, ledger: &mut Ledger) {
        let id = (1..=PACKET_IDS).find(|id| self.in_flight.iter().all(|it| it.id != *id));
        let Some(id) = id.filter(|_| self.role == Role::Publisher && self.is_accepted()) else {
            return;
        };
        let topic = match self.rng.below(8) {
            0 => UNUSED_TOPIC.to_owned(),
            // Each topic gets only a few values, so that a wrong last one is noticed.
            1..4 => format!("state/{}", ledger.messages.len() / 10),
            _ => format!("data/{}", self.name),
        };
        let number = ledger.add(Message {
            retain: topic.starts_with("state/"),
            topic,
            qos: any(&mut self.rng, &[QoS::AtLeastOnce, QoS::ExactlyOnce]),
            fate: Fate::Unknown,
            connection: self.connection.as_ref().map(|it| it.number),
        });
        self.send_publish((id, number), false, ledger);
        self.in_flight.push(InFlight {
            id,
            number,
            is_received: false,
        });
    }

    fn send_publish(&mut self, (id, number): (u16, usize), dup: bool, ledger: &Ledger) {
        let message = &ledger.messages[number];
        self.send(Packet::Publish(Publish {
            dup,
            qos: message.qos,
            retain: message.retain,
            topic: &message.topic,
            id,
            payload: number.to_string().as_bytes(),
            ..Publish::default()
        }));
    }

    fn receive(&mut self, packet: &Packet<'_>, ledger: &mut Ledger) {
        match packet {
            Packet::ConnAck(ack) if !ack.reason.is_error() => self.accepted(ack, ledger),
            Packet::SubAck(ack) if ack.codes.iter().all(|it| *it < 0x80) => {
                self.is_subscribed = true;
            }
            Packet::SubAck(_) => self.subscribe(),
            Packet::Publish(publish) => self.delivered(publish, ledger),
            Packet::PubAck(ack) => self.acknowledged(ack, QoS::AtLeastOnce, ledger),
            Packet::PubRec(ack) => self.acknowledged(ack, QoS::ExactlyOnce, ledger),
            Packet::PubComp(ack) => self.in_flight.retain(|it| it.id != ack.id),
            Packet::PubRel(ack) => {
                self.pending.remove(&ack.id);
                self.send(Packet::PubComp(Ack::success(ack.id)));
            }
            _ => {}
        }
    }

    fn accepted(&mut self, ack: &ConnAck<'_>, ledger: &mut Ledger) {
        let Some(connection) = &mut self.connection else {
            return;
        };
        connection.is_accepted = true;
        let will = connection.will.map(|it| &mut ledger.messages[it]);
        if let Some(will) = will.filter(|it| it.fate == Fate::Unknown) {
            will.fate = Fate::Required;
        }
        if self.has_session && ack.session_present != self.is_persistent() {
            ledger.violate(
                "mqtt-one-owner",
                format!("client {} gets {ack:?}", self.name),
            );
        }
        self.has_session = true;
        if !self.is_persistent() {
            (self.is_subscribed, self.pending, self.view) = Default::default();
        }
        self.is_subscribed &= self.role != Role::Resubscriber;
        if !self.is_subscribed {
            self.subscribe();
        }
        // A QoS 1 publish is not resent, so that no message may be stored twice.
        for it in std::mem::take(&mut self.in_flight) {
            if it.is_received {
                self.send(Packet::PubRel(Ack::success(it.id)));
            } else if ledger.messages[it.number].qos == QoS::ExactlyOnce {
                ledger.messages[it.number].connection = None;
                self.send_publish((it.id, it.number), true, ledger);
            } else {
                continue;
            }
            self.in_flight.push(it);
        }
    }

    fn subscribe(&mut self) {
        let qos = any(
            &mut self.rng,
            &[QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce],
        );
        self.may_miss = self.role == Role::Viewer && qos == QoS::AtMostOnce;
        let filters = match self.role {
            Role::Observer(qos) => vec![("data/#", qos.into()), ("state/#", qos.into())],
            Role::Viewer | Role::Resubscriber => vec![("state/#", qos.into())],
            Role::Visitor => vec![("$share/group/data/+", qos.into())],
            Role::Publisher => {
                self.is_subscribed = true;
                return;
            }
        };
        self.send(Packet::Subscribe(Subscribe {
            id: 1,
            properties: Properties::default(),
            subscriptions: Subscriptions::write(&filters, &mut Vec::new()),
        }));
    }

    fn acknowledged(&mut self, ack: &Ack<'_>, qos: QoS, ledger: &mut Ledger) {
        let waits = |it: &InFlight| !it.is_received && ledger.messages[it.number].qos == qos;
        let oldest = self.in_flight.iter().position(waits);
        let Some(at) = oldest.filter(|at| self.in_flight[*at].id == ack.id) else {
            let text = format!("client {} gets {ack:?} out of order", self.name);
            return ledger.violate("mqtt-ack-order", text);
        };
        let message = &mut ledger.messages[self.in_flight[at].number];
        if !ack.reason.is_error() && message.topic != UNUSED_TOPIC {
            message.fate = Fate::Required;
        }
        if ack.reason.is_error() || qos == QoS::AtLeastOnce {
            self.in_flight.remove(at);
        } else {
            self.in_flight[at].is_received = true;
            self.send(Packet::PubRel(Ack::success(ack.id)));
        }
    }

    /// Checks the resend of a retained message, and decides whether to ignore this delivery.
    fn withholds(&mut self, publish: &Publish<'_>, ledger: &mut Ledger) -> bool {
        if let Some(topic) = self.withheld.remove(&publish.id)
            && !(publish.dup && publish.topic == topic)
        {
            ledger.violate(
                "mqtt-packet-id",
                format!("{publish:?} is not the resend of {topic}"),
            );
        }
        let withholds = self.role == Role::Resubscriber
            && publish.retain
            && publish.qos != QoS::AtMostOnce
            && self.rng.permille(10);
        if withholds {
            self.withheld.insert(publish.id, publish.topic.to_owned());
        }
        withholds
    }

    fn delivered(&mut self, publish: &Publish<'_>, ledger: &mut Ledger) {
        let Some(number) = ledger.identify(publish) else {
            return;
        };
        if let Some(connection) = self
            .connection
            .as_mut()
            .filter(|_| self.role == Role::Viewer)
        {
            if publish.retain && connection.has_live_message {
                ledger.violate(
                    "mqtt-retained-newest",
                    format!("retained message {number} follows a live one"),
                );
            }
            connection.has_live_message |= !publish.retain;
        }
        let is_pending = publish.qos == QoS::ExactlyOnce && !self.pending.insert(publish.id);
        let is_new = match self.role {
            Role::Observer(_) => ledger.observe(&mut self.arrivals, (number, publish), is_pending),
            _ => !is_pending,
        };
        if is_new && ledger.messages[number].retain {
            self.view.insert(publish.topic.to_owned(), number);
        }
        match publish.qos {
            QoS::AtMostOnce => {}
            QoS::AtLeastOnce => self.send(Packet::PubAck(Ack::success(publish.id))),
            QoS::ExactlyOnce => self.send(Packet::PubRec(Ack::success(publish.id))),
        }
    }
}

/// A packet for the trace, with the number of its message.
fn describe(packet: &Packet<'_>) -> String {
    let payload = match packet {
        Packet::Publish(it) => it.payload,
        Packet::Connect(Connect { will: Some(it), .. }) => it.payload,
        _ => return format!("{packet:?}"),
    };
    format!("message {} in {packet:?}", payload.escape_ascii())
}
