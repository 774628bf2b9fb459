//! Converts between MQTT messages and stored messages, by RabbitMQ's rules.
//!
//! A stored message has AMQP 0-9-1 properties for other protocols, and a native part for MQTT.
//! After the fields of [`MqttPart`], the native part has these, with numbers in little endian:
//! - one byte with the QoS and two flags;
//! - with [`HAS_ARRIVAL`], the arrival time (u64, milliseconds since 1970);
//! - with [`HAS_LONG_TOPIC`], a topic that exceeds a routing key, after its length (u16);
//! - the MQTT 5 properties that subscribers receive unchanged.

use std::io::Write as _;

use bytes::BufMut as _;
use smallvec::SmallVec;
use warren_protocol::amqp10::address;
use warren_protocol::mqtt::{self, Property, QoS, Reason, topic};
use warren_protocol::{FieldTable, FieldValue, Properties, Property as Amqp, Table, Value};

use super::failure::Failure;
use super::keys::{self, KEY_BYTES_MAX};
use super::subscriptions::binding_key;
use super::{MqttOptions, Terms};
use crate::definitions::mqtt::{LEVEL_KEY_HEADER, level_key};
use crate::endpoint::flow::quotas::Stores;
use crate::endpoint::producer::Publish;
use crate::message::amqp10::{self, CORRELATION_ID, RESPONSE_TOPIC};
use crate::message::native::{AMQP_1_0, MqttPart};
use crate::message::{self, MessageParts};
use crate::shard::command::TTL_MILLIS_MAX;
use crate::shard::mqtt::SKEW_MILLIS;
use crate::topology::route::for_each_extra_key;

/// The maximum size of a message's topic and properties. Their AMQP form must fit into one frame.
const PROPERTIES_BYTES_MAX: usize = 96 * 1024;
const HAS_ARRIVAL: u8 = 0b100;
const HAS_LONG_TOPIC: u8 = 0b1000;
/// The maximum number of levels in a topic, which bounds the cost of routing.
const LEVELS_MAX: usize = KEY_BYTES_MAX + 1;

/// The content type of a body that consists of encoded AMQP 1.0 sections.
const ENCODED_CONTENT: &str = "message/vnd.rabbitmq.amqp";
const CLIENT_ID: &str = "x-opt-mqtt-client-id";

/// The publisher of a message.
pub(super) struct Origin<'a> {
    pub(super) options: &'a MqttOptions,
    pub(super) terms: &'a Terms,
    /// Reads the arrival time of a message that expires.
    pub(super) clock: Option<fn() -> u64>,
}

/// The converted parts of one message. A session reuses them, and frees them when it is idle.
#[derive(Default)]
pub(super) struct Buffers {
    /// The routing key of a publish, before it is shortened.
    pub(super) key: Vec<u8>,
    /// The level key of a publish. It is empty if it equals the routing key.
    pub(super) level_key: Vec<u8>,
    /// The AMQP properties of a publish, or the MQTT properties of a delivery.
    pub(super) properties: Vec<u8>,
    /// The topic of a delivery.
    pub(super) topic: String,
    pub(super) native: Vec<u8>,
    response_key: Vec<u8>,
}

impl Buffers {
    /// Converts a publish, except for its payload.
    #[inline]
    pub(super) fn fill(
        &mut self,
        publish: &mqtt::Publish<'_>,
        origin: &Origin<'_>,
    ) -> Result<(), Failure> {
        let (topic, sparkplug) = (publish.topic, origin.options.sparkplug);
        for buffer in [
            &mut self.key,
            &mut self.level_key,
            &mut self.properties,
            &mut self.native,
        ] {
            buffer.clear();
        }
        keys::push_routing_key(topic, sparkplug, &mut self.key);
        if !is_portable(topic) {
            let text = "the topic name contains a control character or a noncharacter";
            return Err(Failure::new(Reason::TOPIC_NAME_INVALID, text));
        }
        let is_long = self.has_long_key();
        if is_long {
            check_long_topic(publish)?;
        }
        let is_ambiguous = sparkplug || topic.as_bytes().contains(&b'.');
        if is_ambiguous || is_long {
            keys::push_level_key(topic, sparkplug, &mut self.level_key);
            if self.level_key == self.key && !is_long {
                self.level_key.clear();
            }
        }
        let part = MqttPart {
            retain: publish.retain,
            publisher: origin.terms.client_hash,
            topic: if publish.retain || is_ambiguous && !is_long {
                topic.as_bytes()
            } else {
                &[]
            },
            rest: &[],
        };
        part.encode(&mut self.native);
        if publish.properties.is_empty() && !origin.options.sets_client_id_header && !is_long {
            let [high, low] = Amqp::DeliveryMode.flag().to_be_bytes();
            self.properties
                .extend_from_slice(&[high, low, delivery_mode(publish.qos)]);
            self.native.push(publish.qos as u8);
            return Ok(());
        }
        self.fill_properties(publish, origin)
    }

    #[inline(never)]
    fn fill_properties(
        &mut self,
        publish: &mqtt::Publish<'_>,
        origin: &Origin<'_>,
    ) -> Result<(), Failure> {
        check_properties(publish)?;
        let (mut amqp, flags_at) = (Projection::default(), self.native.len());
        self.native.push(publish.qos as u8);
        if self.has_long_key() {
            self.native[flags_at] |= HAS_LONG_TOPIC;
            self.native.put_u16_le(publish.topic.len() as u16);
            self.native.put_slice(publish.topic.as_bytes());
        }
        self.response_key.clear();
        for property in publish.properties.iter() {
            match property {
                Property::TopicAlias(_) | Property::WillDelay(_) => continue,
                Property::MessageExpiry(seconds) => {
                    amqp.expiration = Some(TTL_MILLIS_MAX.min(u64::from(seconds) * 1000));
                    continue;
                }
                Property::ContentType(text) if text.is_ascii() && text.len() <= 255 => {
                    amqp.content_type = Some(text);
                }
                Property::CorrelationData(data) => match mqtt::string(data) {
                    Some(text) if text.len() <= 255 => amqp.correlation_id = Some(text),
                    _ => amqp.headers.insert(0, (CORRELATION_ID, data)),
                },
                Property::ResponseTopic(topic) => {
                    keys::push_level_key(topic, origin.options.sparkplug, &mut self.response_key);
                }
                // AMQP would take these headers for routing keys.
                Property::User("CC" | "BCC" | LEVEL_KEY_HEADER, _) => {}
                Property::User(name, value) if name.len() <= 255 => {
                    amqp.headers.push((name, value.as_bytes()));
                }
                _ => {}
            }
            property.encode(&mut self.native);
        }
        if let (Some(_), Some(clock)) = (amqp.expiration, origin.clock) {
            let arrival = clock();
            amqp.timestamp = Some(arrival / 1000);
            self.native[flags_at] |= HAS_ARRIVAL;
            self.native
                .splice(flags_at + 1..flags_at + 1, arrival.to_le_bytes());
        }
        if !self.response_key.is_empty() {
            amqp.headers.insert(0, (RESPONSE_TOPIC, &self.response_key));
        }
        if origin.options.sets_client_id_header {
            amqp.headers
                .insert(0, (CLIENT_ID, origin.terms.client_id.as_bytes()));
        }
        amqp.encode(publish.qos, &mut self.properties);
        Ok(())
    }

    #[inline]
    pub(super) fn has_long_key(&self) -> bool {
        self.key.len() > KEY_BYTES_MAX
    }

    #[inline]
    pub(super) fn address<'a>(&'a self, options: &'a MqttOptions) -> Publish<'a> {
        Publish {
            exchange: options.exchange.as_bytes(),
            routing_key: keys::shortened(&self.key),
            native: &self.native,
            mandatory: false,
            unreachable: false,
            stores: Stores::OnlyCopies,
        }
    }

    /// Adds the level key as a second routing key, and as a header for links.
    pub(super) fn with_level_key(&self, properties: Properties<'_>) -> Vec<u8> {
        let mut headers = properties.headers().unwrap_or_default().as_bytes().to_vec();
        let keys = vec![FieldValue::LongStr(self.level_key.clone())];
        let mut added = FieldTable::new().with("BCC", keys);
        if !self.has_long_key() {
            added = added.with(
                LEVEL_KEY_HEADER,
                FieldValue::LongStr(self.level_key.clone()),
            );
        }
        added.encode(&mut headers);
        properties
            .edit()
            .headers(Table::from_raw(&headers))
            .finish()
    }
}

/// Whether every client accepts this string. A client may close its connection if it receives a
/// control character or a noncharacter, and would get that message again after each reconnect.
#[inline]
fn is_portable(text: &str) -> bool {
    text.bytes().all(|it| matches!(it, b' '..=b'~')) || !text.contains(keys::is_disallowed)
}

#[inline]
fn portable(bytes: &[u8]) -> Option<&str> {
    let text = str::from_utf8(bytes).ok();
    text.filter(|it| it.len() <= usize::from(u16::MAX) && is_portable(it))
}

fn check_properties(publish: &mqtt::Publish<'_>) -> Result<(), Failure> {
    let are_portable = publish.properties.iter().all(|it| match it {
        Property::ContentType(text) | Property::ResponseTopic(text) => is_portable(text),
        Property::User(name, value) => is_portable(name) && is_portable(value),
        _ => true,
    });
    let text = if publish.topic.len() + publish.properties.as_bytes().len() > PROPERTIES_BYTES_MAX {
        format!("the topic and the properties exceed {PROPERTIES_BYTES_MAX} bytes")
    } else if !are_portable {
        "a property contains a control character or a noncharacter".to_owned()
    } else {
        return Ok(());
    };
    Err(Failure::new(Reason::IMPLEMENTATION_ERROR, text))
}

#[cold]
fn check_long_topic(publish: &mqtt::Publish<'_>) -> Result<(), Failure> {
    let text = if publish.retain {
        format!("the topic of a retained message is longer than {KEY_BYTES_MAX} bytes")
    } else if publish.topic.split('/').count() > LEVELS_MAX {
        format!("the topic name has more than {LEVELS_MAX} levels")
    } else {
        return Ok(());
    };
    Err(Failure::new(Reason::TOPIC_NAME_INVALID, text))
}

fn delivery_mode(qos: QoS) -> u8 {
    if qos == QoS::AtMostOnce { 1 } else { 2 }
}

/// The AMQP properties of an MQTT message. `PropertiesEditor` would allocate for each of them.
#[derive(Default)]
struct Projection<'a> {
    content_type: Option<&'a str>,
    /// Only the first header with each name is written.
    headers: SmallVec<[(&'a str, &'a [u8]); 16]>,
    correlation_id: Option<&'a str>,
    expiration: Option<u64>,
    timestamp: Option<u64>,
}

impl Projection<'_> {
    /// Writes the properties into an empty buffer.
    fn encode(mut self, qos: QoS, out: &mut Vec<u8>) {
        let put_short = |out: &mut Vec<u8>, text: &str| {
            out.put_u8(text.len() as u8);
            out.put_slice(text.as_bytes());
        };
        let mut flags = Amqp::DeliveryMode.flag();
        out.put_u16(0);
        if let Some(content_type) = self.content_type {
            flags |= Amqp::ContentType.flag();
            put_short(out, content_type);
        }
        if !self.headers.is_empty() {
            flags |= Amqp::Headers.flag();
            self.headers.sort_by_key(|it| it.0);
            self.headers.dedup_by_key(|it| it.0);
            let sizes = self
                .headers
                .iter()
                .map(|(name, value)| 6 + name.len() + value.len());
            out.put_u32(sizes.sum::<usize>() as u32);
            for (name, value) in &self.headers {
                put_short(out, name);
                out.put_u8(b'S');
                out.put_u32(value.len() as u32);
                out.put_slice(value);
            }
        }
        out.put_u8(delivery_mode(qos));
        if let Some(correlation_id) = self.correlation_id {
            flags |= Amqp::CorrelationId.flag();
            put_short(out, correlation_id);
        }
        if let Some(millis) = self.expiration {
            flags |= Amqp::Expiration.flag();
            out.put_u8(millis.max(1).ilog10() as u8 + 1);
            write!(out, "{millis}").expect("writing to a vector cannot fail");
        }
        if let Some(seconds) = self.timestamp {
            flags |= Amqp::Timestamp.flag();
            out.put_u64(seconds);
        }
        out[..2].copy_from_slice(&flags.to_be_bytes());
    }
}

/// A stored message of any protocol, as an MQTT subscriber sees it.
pub(super) struct StoredMessage<'a> {
    pub(super) parts: MessageParts<'a>,
    pub(super) qos: QoS,
    /// The native part of a message from MQTT. Its `rest` has only the properties.
    pub(super) native: Option<MqttPart<'a>>,
    arrival: Option<u64>,
}

impl<'a> StoredMessage<'a> {
    #[inline]
    pub(super) fn new(parts: MessageParts<'a>) -> Self {
        Self::from_mqtt(parts).unwrap_or_else(|| {
            let qos = match Properties::from_raw(parts.properties).is_persistent() {
                true => QoS::AtLeastOnce,
                false => QoS::AtMostOnce,
            };
            Self {
                parts,
                qos,
                native: None,
                arrival: None,
            }
        })
    }

    #[inline]
    fn from_mqtt(parts: MessageParts<'a>) -> Option<Self> {
        let mut native = MqttPart::decode(parts.native)?;
        let (flags, mut arrival) = (*native.rest.split_off_first()?, None);
        if flags & HAS_ARRIVAL != 0 {
            let (time, rest) = native.rest.split_first_chunk()?;
            (arrival, native.rest) = (Some(u64::from_le_bytes(*time)), rest);
        }
        if flags & HAS_LONG_TOPIC != 0 {
            let (len, rest) = native.rest.split_first_chunk()?;
            (native.topic, native.rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        }
        Some(Self {
            parts,
            qos: QoS::from_level(flags & 3)?,
            native: Some(native),
            arrival,
        })
    }

    /// For the AMQP form of an MQTT message, whose timestamp is its arrival time if it expires.
    pub(super) fn arrived_at_its_timestamp(self) -> Self {
        let seconds = Properties::from_raw(self.parts.properties).timestamp();
        Self {
            arrival: seconds.map(|it| it.saturating_mul(1000)),
            ..self
        }
    }

    /// Sets [`Buffers::topic`]. Returns whether that is derived from a routing key that no MQTT
    /// client has chosen.
    #[inline]
    pub(super) fn write_topic(&self, sparkplug: bool, buffers: &mut Buffers) -> bool {
        buffers.topic.clear();
        let published = self
            .native
            .as_ref()
            .map(|it| it.topic)
            .filter(|it| !it.is_empty());
        if let Some(topic) = published.and_then(mqtt::string) {
            buffers.key.clear();
            keys::push_routing_key(topic, sparkplug, &mut buffers.key);
            // Dead-lettering may have replaced the routing key.
            if keys::shortened(&buffers.key) == self.parts.routing_key {
                buffers.topic.push_str(topic);
                return false;
            }
        }
        let (mut key, mut is_foreign) = (self.parts.routing_key, self.native.is_none());
        if is_foreign
            && let Some(exact) = level_key(Properties::from_raw(self.parts.properties), key)
        {
            (key, is_foreign) = (exact, false);
        }
        keys::push_escaped_topic(key, sparkplug, &mut buffers.topic);
        is_foreign
    }

    /// The `CC` and `BCC` keys of a message from another protocol, each with its topic.
    pub(super) fn extra_names(&self, sparkplug: bool) -> Vec<(Vec<u8>, String)> {
        let mut names = Vec::new();
        for_each_extra_key(Properties::from_raw(self.parts.properties), |key| {
            let mut topic = String::new();
            keys::push_escaped_topic(key, sparkplug, &mut topic);
            names.push((key.to_vec(), topic));
        });
        names
    }

    /// Whether the binding of this filter routes the message, even if the topic does not match.
    #[cold]
    pub(super) fn is_routed_by(&self, filter: &str, options: &MqttOptions) -> bool {
        let (pattern, mut flat) = (binding_key(filter, options), Vec::new());
        keys::push_routing_key(topic::split_shared(filter).1, options.sparkplug, &mut flat);
        let routes = |key: &[u8]| keys::routes(&pattern, key) || keys::routes(&flat, key);
        let mut is_routed = routes(self.parts.routing_key);
        for_each_extra_key(Properties::from_raw(self.parts.properties), |key| {
            is_routed |= routes(key);
        });
        is_routed && self.parts.exchange == options.exchange.as_bytes()
    }

    /// Whether the Message Expiry Interval has passed by this node's clock.
    #[inline]
    pub(super) fn seems_expired(&self, clock: fn() -> u64) -> bool {
        self.arrival.is_some_and(|arrival| {
            let waited = clock().saturating_sub(arrival).saturating_sub(SKEW_MILLIS);
            let ttl = message::ttl(Properties::from_raw(self.parts.properties));
            ttl.is_some_and(|millis| millis < waited)
        })
    }

    /// Appends the MQTT 5 properties.
    #[inline]
    pub(super) fn write_properties(
        &self,
        options: &MqttOptions,
        clock: fn() -> u64,
        out: &mut Vec<u8>,
    ) {
        let amqp = Properties::from_raw(self.parts.properties);
        if let Some(millis) = message::ttl(amqp) {
            let waited = self
                .arrival
                .map_or(0, |arrival| clock().saturating_sub(arrival));
            let seconds = millis.saturating_sub(waited).div_ceil(1000);
            Property::MessageExpiry(u32::try_from(seconds).unwrap_or(u32::MAX)).encode(out);
        }
        match &self.native {
            Some(native) => out.extend_from_slice(native.rest),
            None => properties_from_amqp(&self.parts, options, out),
        }
    }
}

#[inline]
fn push_topic_name(key: &[u8], sparkplug: bool, out: &mut String) {
    if let Some(key) = portable(key).filter(|key| topic::check_name(key).is_ok()) {
        keys::push_topic(key, sparkplug, out);
    }
}

/// Omits every value for which a client could close its connection.
fn properties_from_amqp(parts: &MessageParts<'_>, options: &MqttOptions, out: &mut Vec<u8>) {
    let (amqp, sparkplug) = (Properties::from_raw(parts.properties), options.sparkplug);
    let mut content_type = amqp.content_type().and_then(|it| portable(it.as_bytes()));
    let (mut response_topic, is_amqp10) = (String::new(), parts.native.first() == Some(&AMQP_1_0));
    if is_amqp10 {
        match amqp.message_type().and_then(|it| portable(it.as_bytes())) {
            Some(amqp10::ENCODED_TYPE) => content_type = Some(ENCODED_CONTENT),
            Some(kind) => Property::User(amqp10::BASIC_TYPE, kind).encode(out),
            None => {}
        }
        let reply_to = amqp.reply_to().unwrap_or_default().as_bytes();
        if let Some(key) = address::routing_key(reply_to, options.exchange.as_bytes()) {
            push_topic_name(&key, sparkplug, &mut response_topic);
        }
    }
    if let Some(text) = content_type {
        Property::ContentType(text).encode(out);
    }
    let mut correlation = amqp.correlation_id().map(|it| it.as_bytes());
    for (name, value) in amqp.headers().unwrap_or_default().iter().flatten() {
        let Some(name) = portable(name.as_bytes()) else {
            continue;
        };
        let mut put = |text: &str| Property::User(name, text).encode(out);
        match (name, value) {
            (LEVEL_KEY_HEADER, _) => {}
            (RESPONSE_TOPIC, Value::LongStr(key)) if response_topic.is_empty() => {
                push_topic_name(key.0, sparkplug, &mut response_topic);
            }
            (CORRELATION_ID, Value::LongStr(data)) if correlation.is_none() => {
                correlation = Some(data.0);
            }
            (CORRELATION_ID, Value::Binary(data)) if is_amqp10 => {
                correlation = correlation.or(Some(data));
            }
            (amqp10::MESSAGE_ID, _) if is_amqp10 => {}
            (_, Value::LongStr(text)) => portable(text.0).into_iter().for_each(put),
            (_, Value::Bool(flag)) => put(if flag { "true" } else { "false" }),
            (_, Value::Void) => put(""),
            (_, Value::Timestamp(seconds)) => put(&seconds.to_string()),
            (_, Value::Float(number)) => put(&format!("{number:?}")),
            (_, Value::Double(number)) => put(&format!("{number:?}")),
            (_, other) => other
                .as_i64()
                .into_iter()
                .for_each(|it| put(&it.to_string())),
        }
    }
    if let Some(data) = correlation.filter(|it| it.len() <= usize::from(u16::MAX)) {
        Property::CorrelationData(data).encode(out);
    }
    if !response_topic.is_empty() {
        Property::ResponseTopic(&response_topic).encode(out);
    }
}
