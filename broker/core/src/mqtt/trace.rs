//! Describes the packets of a traced client (decision 0166).
//!
//! Invariants:
//! - Only listed fields are shown. Applications put tokens into user names, payloads and the values
//!   of properties, so a trace has none of these.
//! - A description has a bounded length.

use std::fmt::Write as _;
use std::sync::Arc;

use warren_protocol::mqtt::{
    Connect, Header, PACKET_BYTES_MAX, Packet, Properties, Property, Publish, Reason, Version,
};

use super::MqttSession;
use crate::client::{Direction, Outbox, Traced, TracedPacket};
use crate::definitions::ClientRule;
use crate::printable::printable;

const DETAILS_BYTES_MAX: usize = 600;
/// The number of filters, codes and properties that a description names.
const ITEMS_MAX: usize = 16;

/// The trace of one connection.
pub(super) struct Tap {
    pub(super) trace: Arc<ClientRule>,
    /// The outbox's position after the last packet that was described.
    position: u32,
    packets: Vec<TracedPacket>,
}

impl Tap {
    /// The outbox always ends with a whole packet, so the tap can start there.
    pub(super) fn new(trace: Arc<ClientRule>, outbox: &Outbox) -> Self {
        Self {
            trace,
            position: outbox.end(),
            packets: Vec::new(),
        }
    }

    #[cold]
    pub(super) fn record(&mut self, direction: Direction, packet: &Packet<'_>, bytes: usize) {
        self.push(direction, packet.kind().name(), bytes, &describe(packet));
    }

    fn push(&mut self, direction: Direction, name: &'static str, bytes: usize, details: &str) {
        let details = details.trim_start();
        let mut shown = printable(&details[..details.floor_char_boundary(DETAILS_BYTES_MAX)]);
        if details.len().max(shown.len()) > DETAILS_BYTES_MAX {
            shown.truncate(shown.floor_char_boundary(DETAILS_BYTES_MAX));
            shown.push('…');
        }
        self.packets.push(TracedPacket {
            direction,
            name,
            bytes,
            details: shown,
        });
    }

    /// Records the packets that were added to the outbox since the last call.
    #[cold]
    pub(super) fn record_output(&mut self, outbox: &Outbox, version: Version) {
        let output = outbox.copy_from(self.position);
        self.position = outbox.end();
        let mut rest = &output[..];
        while let Ok(Some(header)) = Header::parse(rest, PACKET_BYTES_MAX) {
            match header.decode(rest, version) {
                Ok(packet) => self.record(Direction::Sent, &packet, header.size),
                Err(_) => self.push(Direction::Sent, header.kind.name(), header.size, ""),
            }
            rest = rest.get(header.size..).unwrap_or_default();
        }
    }
}

impl MqttSession {
    /// Takes the packets since the last call. The tap ends with its trace or its connection.
    #[cold]
    pub(super) fn take_tapped(&mut self) -> Option<Traced> {
        let now_ms = (self.client.endpoint.options.clock)();
        let mut tap = self.tap.take().filter(|it| !it.trace.has_expired(now_ms))?;
        tap.record_output(&self.client.outbox, self.terms.version);
        let has_ended = self.client.is_released();
        if has_ended {
            let failure = self.failure.as_ref();
            let cause = failure.map(|it| format!("by the server: {}: {}", it.reason, it.text));
            tap.push(Direction::Note, "CLOSED", 0, &cause.unwrap_or_default());
        }
        let traced = (!tap.packets.is_empty()).then(|| Traced {
            trace: Arc::clone(&tap.trace),
            packets: std::mem::take(&mut tap.packets),
        });
        self.tap = (!has_ended).then_some(tap);
        traced
    }
}

/// A list of `name=value` fields.
#[derive(Default)]
struct Fields(String);

impl Fields {
    fn add(&mut self, name: &str, value: impl std::fmt::Display) {
        // Writing to a string cannot fail.
        _ = write!(self.0, " {name}={value}");
    }

    fn add_text(&mut self, name: &str, text: &str) {
        let text = &text[..text.floor_char_boundary(DETAILS_BYTES_MAX)];
        self.add(name, format_args!("{text:?}"));
    }

    fn add_flag(&mut self, name: &str, is_set: bool) {
        if is_set {
            self.0.extend([" ", name]);
        }
    }

    fn add_all<T>(&mut self, mut items: impl Iterator<Item = T>, add: impl Fn(&mut Self, T)) {
        items.by_ref().take(ITEMS_MAX).for_each(|it| add(self, it));
        if let more @ 1.. = items.count() {
            self.add("more", more);
        }
    }

    fn add_connect(&mut self, connect: &Connect<'_>) {
        let version = match connect.version {
            Version::V31 => "3.1",
            Version::V311 => "3.1.1",
            Version::V5 => "5.0",
        };
        self.add("version", version);
        self.add("keep_alive", connect.keep_alive);
        self.add_flag("clean_start", connect.clean_start);
        self.add_flag("has_user", connect.user.is_some());
        self.add_flag("has_password", connect.password.is_some());
        if let Some(will) = &connect.will {
            self.add_text("will_topic", will.topic);
            self.add("will_qos", will.qos as u8);
            self.add_flag("will_retain", will.retain);
            self.add_properties(will.properties);
        }
    }

    fn add_publish(&mut self, publish: &Publish<'_>) {
        self.add_text("topic", publish.topic);
        self.add("qos", publish.qos as u8);
        if publish.id != 0 {
            self.add("id", publish.id);
        }
        self.add_flag("retain", publish.retain);
        self.add_flag("dup", publish.dup);
        self.add("payload_bytes", publish.payload.len());
    }

    fn add_properties(&mut self, properties: Properties<'_>) {
        self.add_all(properties.iter(), |fields, property| match property {
            Property::MessageExpiry(it) => fields.add("message_expiry", it),
            Property::SessionExpiry(it) => fields.add("session_expiry", it),
            Property::WillDelay(it) => fields.add("will_delay", it),
            Property::SubscriptionId(it) => fields.add("subscription_id", it),
            Property::ReceiveMaximum(it) => fields.add("receive_maximum", it),
            Property::MaximumPacketSize(it) => fields.add("maximum_packet_size", it),
            Property::TopicAliasMaximum(it) => fields.add("topic_alias_maximum", it),
            Property::TopicAlias(it) => fields.add("topic_alias", it),
            Property::ResponseTopic(it) => fields.add_text("response_topic", it),
            Property::User(name, _) => fields.add_text("user_property", name),
            _ => {}
        });
    }
}

fn describe(packet: &Packet<'_>) -> String {
    let mut fields = Fields::default();
    let properties = match packet {
        Packet::Connect(it) => {
            fields.add_connect(it);
            it.properties
        }
        Packet::ConnAck(it) => {
            fields.add("reason", it.reason);
            fields.add_flag("session_present", it.session_present);
            it.properties
        }
        Packet::Publish(it) => {
            fields.add_publish(it);
            it.properties
        }
        Packet::PubAck(it) | Packet::PubRec(it) | Packet::PubRel(it) | Packet::PubComp(it) => {
            fields.add("id", it.id);
            if it.reason != Reason::SUCCESS {
                fields.add("reason", it.reason);
            }
            it.properties
        }
        Packet::Subscribe(it) => {
            fields.add("id", it.id);
            fields.add_all(it.subscriptions.iter(), |fields, (filter, options)| {
                fields.add_text("filter", filter);
                fields.add("qos", options.qos as u8);
            });
            it.properties
        }
        Packet::Unsubscribe(it) => {
            fields.add("id", it.id);
            fields.add_all(it.filters.iter(), |all, it| all.add_text("filter", it));
            it.properties
        }
        Packet::SubAck(it) | Packet::UnsubAck(it) => {
            fields.add("id", it.id);
            fields.add_all(it.codes.iter(), |all, it| all.add("reason", Reason(*it)));
            it.properties
        }
        Packet::Disconnect(it) | Packet::Auth(it) => {
            fields.add("reason", it.reason);
            it.properties
        }
        Packet::PingReq | Packet::PingResp => Properties::EMPTY,
    };
    fields.add_properties(properties);
    fields.0
}
