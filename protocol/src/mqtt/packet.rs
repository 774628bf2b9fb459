//! The packets and their fields. One set of types serves all versions.

use std::fmt;

use super::wire::{Fields, put_binary};
use super::{Properties, Reason};

/// The protocol version. Its value is the protocol level in CONNECT.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Version {
    V31 = 3,
    #[default]
    V311 = 4,
    V5 = 5,
}

impl Version {
    pub(super) fn protocol_name(self) -> &'static [u8] {
        match self {
            Self::V31 => b"MQIsdp",
            Self::V311 | Self::V5 => b"MQTT",
        }
    }
}

/// The quality of service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum QoS {
    #[default]
    AtMostOnce = 0,
    AtLeastOnce = 1,
    ExactlyOnce = 2,
}

impl QoS {
    #[inline]
    #[must_use]
    pub fn from_level(level: u8) -> Option<Self> {
        match level {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }
}

/// The type of a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Connect = 1,
    ConnAck,
    Publish,
    PubAck,
    PubRec,
    PubRel,
    PubComp,
    Subscribe,
    SubAck,
    Unsubscribe,
    UnsubAck,
    PingReq,
    PingResp,
    Disconnect,
    Auth,
}

const KINDS: [(Kind, &str); 15] = [
    (Kind::Connect, "CONNECT"),
    (Kind::ConnAck, "CONNACK"),
    (Kind::Publish, "PUBLISH"),
    (Kind::PubAck, "PUBACK"),
    (Kind::PubRec, "PUBREC"),
    (Kind::PubRel, "PUBREL"),
    (Kind::PubComp, "PUBCOMP"),
    (Kind::Subscribe, "SUBSCRIBE"),
    (Kind::SubAck, "SUBACK"),
    (Kind::Unsubscribe, "UNSUBSCRIBE"),
    (Kind::UnsubAck, "UNSUBACK"),
    (Kind::PingReq, "PINGREQ"),
    (Kind::PingResp, "PINGRESP"),
    (Kind::Disconnect, "DISCONNECT"),
    (Kind::Auth, "AUTH"),
];

impl Kind {
    /// The type of the packet that starts with this byte.
    #[inline]
    #[must_use]
    pub fn of(first_byte: u8) -> Option<Self> {
        Some(KINDS[usize::from(first_byte >> 4).checked_sub(1)?].0)
    }

    #[must_use]
    pub fn name(self) -> &'static str {
        KINDS[self as usize - 1].1
    }

    pub(super) const fn bit(self) -> u16 {
        1 << self as u16
    }

    /// The first byte of a packet. Only PUBLISH has variable flags in it.
    #[inline]
    pub(super) fn first_byte(self) -> u8 {
        let is_flagged = matches!(self, Self::PubRel | Self::Subscribe | Self::Unsubscribe);
        (self as u8) << 4 | u8::from(is_flagged) << 1
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Packet<'a> {
    Connect(Connect<'a>),
    ConnAck(ConnAck<'a>),
    Publish(Publish<'a>),
    PubAck(Ack<'a>),
    PubRec(Ack<'a>),
    PubRel(Ack<'a>),
    PubComp(Ack<'a>),
    Subscribe(Subscribe<'a>),
    SubAck(Results<'a>),
    Unsubscribe(Unsubscribe<'a>),
    UnsubAck(Results<'a>),
    PingReq,
    PingResp,
    Disconnect(Status<'a>),
    Auth(Status<'a>),
}

impl Packet<'_> {
    #[inline]
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Self::Connect(_) => Kind::Connect,
            Self::ConnAck(_) => Kind::ConnAck,
            Self::Publish(_) => Kind::Publish,
            Self::PubAck(_) => Kind::PubAck,
            Self::PubRec(_) => Kind::PubRec,
            Self::PubRel(_) => Kind::PubRel,
            Self::PubComp(_) => Kind::PubComp,
            Self::Subscribe(_) => Kind::Subscribe,
            Self::SubAck(_) => Kind::SubAck,
            Self::Unsubscribe(_) => Kind::Unsubscribe,
            Self::UnsubAck(_) => Kind::UnsubAck,
            Self::PingReq => Kind::PingReq,
            Self::PingResp => Kind::PingResp,
            Self::Disconnect(_) => Kind::Disconnect,
            Self::Auth(_) => Kind::Auth,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Connect<'a> {
    pub version: Version,
    /// The highest bit of the protocol level, with which Mosquitto's bridges identify themselves.
    pub is_bridge: bool,
    /// Clean Start in MQTT 5, and Clean Session in earlier versions.
    pub clean_start: bool,
    /// The maximum time between two packets of the client, in seconds. 0 is no limit.
    pub keep_alive: u16,
    pub properties: Properties<'a>,
    pub client_id: &'a str,
    pub will: Option<Will<'a>>,
    pub user: Option<&'a str>,
    pub password: Option<&'a [u8]>,
}

/// Omits the password and the properties, which can contain authentication data.
impl fmt::Debug for Connect<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connect")
            .field("version", &self.version)
            .field("clean_start", &self.clean_start)
            .field("client_id", &self.client_id)
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// The message that the server publishes if a connection ends without a normal DISCONNECT.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Will<'a> {
    pub qos: QoS,
    pub retain: bool,
    pub properties: Properties<'a>,
    pub topic: &'a str,
    pub payload: &'a [u8],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ConnAck<'a> {
    /// MQTT 3.1 does not have this flag.
    pub session_present: bool,
    pub reason: Reason,
    pub properties: Properties<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Publish<'a> {
    pub dup: bool,
    pub qos: QoS,
    pub retain: bool,
    /// The topic name. It is empty only if the properties have a topic alias.
    pub topic: &'a str,
    /// The packet identifier, which is 0 at QoS 0.
    pub id: u16,
    pub properties: Properties<'a>,
    pub payload: &'a [u8],
}

/// The fields of PUBACK, PUBREC, PUBREL and PUBCOMP.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ack<'a> {
    pub id: u16,
    pub reason: Reason,
    pub properties: Properties<'a>,
}

impl Ack<'_> {
    #[inline]
    #[must_use]
    pub fn success(id: u16) -> Self {
        Self {
            id,
            ..Self::default()
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subscribe<'a> {
    pub id: u16,
    pub properties: Properties<'a>,
    pub subscriptions: Subscriptions<'a>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unsubscribe<'a> {
    pub id: u16,
    pub properties: Properties<'a>,
    pub filters: Filters<'a>,
}

/// The fields of SUBACK and UNSUBACK.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Results<'a> {
    pub id: u16,
    pub properties: Properties<'a>,
    /// One [`Reason`] per filter. Before MQTT 5, every error is sent as 0x80, and UNSUBACK has no
    /// codes.
    pub codes: &'a [u8],
}

/// The fields of DISCONNECT and AUTH.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Status<'a> {
    pub reason: Reason,
    pub properties: Properties<'a>,
}

/// When a SUBSCRIBE sends the matching retained messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RetainHandling {
    #[default]
    Always = 0,
    IfNew = 1,
    Never = 2,
}

/// The options of a subscription. Versions before MQTT 5 have only `qos`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SubscriptionOptions {
    pub qos: QoS,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub retain_handling: RetainHandling,
}

impl From<QoS> for SubscriptionOptions {
    fn from(qos: QoS) -> Self {
        Self {
            qos,
            ..Self::default()
        }
    }
}

impl SubscriptionOptions {
    #[must_use]
    pub fn from_byte(byte: u8) -> Option<Self> {
        Some(Self {
            qos: QoS::from_level(byte & 3)?,
            no_local: byte & 4 != 0,
            retain_as_published: byte & 8 != 0,
            retain_handling: match byte >> 4 {
                0 => RetainHandling::Always,
                1 => RetainHandling::IfNew,
                2 => RetainHandling::Never,
                _ => return None,
            },
        })
    }

    #[must_use]
    pub fn to_byte(self) -> u8 {
        self.qos as u8
            | u8::from(self.no_local) << 2
            | u8::from(self.retain_as_published) << 3
            | (self.retain_handling as u8) << 4
    }
}

/// The topic filters and options of a SUBSCRIBE, in wire form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subscriptions<'a>(pub(super) &'a [u8]);

impl<'a> Subscriptions<'a> {
    /// Encodes a list, replacing the contents of `buffer`.
    pub fn write(list: &[(&str, SubscriptionOptions)], buffer: &'a mut Vec<u8>) -> Self {
        buffer.clear();
        for (filter, options) in list {
            put_binary(buffer, filter);
            buffer.push(options.to_byte());
        }
        Self(buffer)
    }

    pub fn iter(self) -> impl Iterator<Item = (&'a str, SubscriptionOptions)> {
        let mut fields = Fields::new(self.0);
        std::iter::from_fn(move || {
            let filter = fields.string("topic filter").ok()?;
            let options = fields.u8("options byte").ok()?;
            Some((filter, SubscriptionOptions::from_byte(options)?))
        })
    }
}

/// The topic filters of an UNSUBSCRIBE, in wire form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Filters<'a>(pub(super) &'a [u8]);

impl<'a> Filters<'a> {
    /// Encodes a list, replacing the contents of `buffer`.
    pub fn write(list: &[&str], buffer: &'a mut Vec<u8>) -> Self {
        buffer.clear();
        list.iter().for_each(|filter| put_binary(buffer, filter));
        Self(buffer)
    }

    pub fn iter(self) -> impl Iterator<Item = &'a str> {
        let mut fields = Fields::new(self.0);
        std::iter::from_fn(move || fields.string("topic filter").ok())
    }
}
