//! Exchange types and the row format of an exchange.
//!
//! Key: vhost, name. Value, version 1: type u8, flags u8 (1 durable, 2 auto-delete, 4 internal, 8
//! with an incarnation), with flag 8 a node and its incarnation (u64 each), arguments as a table to
//! the end. Earlier builds tied a transient exchange to the node that declared it. That incarnation
//! is still decoded, but ignored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use warren_cluster_core::rows::RowKey;
use warren_protocol::table::{FieldTable, FieldValue};

use super::codec::{Reader, RowError, Writer};
use super::mqtt::StoreName;
use super::{Deduplication, kind};

/// The argument of an internal queue that holds its exchange's name, if that name does not fit into
/// the queue's name.
const LONG_NAME: &str = "x-exchange";

const VERSION: u8 = 1;
const DURABLE: u8 = 1;
const AUTO_DELETE: u8 = 2;
const INTERNAL: u8 = 4;
const INCARNATION: u8 = 8;

/// The exchange type, which determines the bindings that a message is routed to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ExchangeKind {
    Direct,
    Fanout,
    Topic,
    Headers,
    /// Routes each message to one binding, chosen by a consistent hash. Adding or removing a
    /// binding does not move keys between the other bindings.
    ConsistentHash,
    /// Routes each message to one binding, chosen by a hash modulo the number of bindings.
    ModulusHash,
    /// Routes each message to one random binding.
    Random,
    /// Behaves like `Random`. RabbitMQ chooses among the queues on the client's node, but Warren's
    /// queues are not tied to a node.
    LocalRandom,
    /// Holds each message for the delay in its header, and then routes it like another exchange
    /// type.
    Delayed,
    /// Routes like `Fanout`, and also sends the most recent messages to each new binding.
    RecentHistory,
    /// Routes like `Fanout`, but drops a message if an earlier one had the same header value.
    Deduplicating,
    /// A fanout exchange through which a downstream broker's federation link receives messages. The
    /// link itself enforces the hop limit.
    FederationUpstream,
}

/// The purpose of the system queue behind an exchange. The queue is created and deleted together
/// with the exchange.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OwnQueue {
    /// Holds delayed messages until they are routed.
    Delays,
    /// Forwards messages, and drops duplicates.
    Deduplicates,
    /// Keeps the most recent messages.
    Remembers,
}

impl OwnQueue {
    /// The longest exchange name that fits into the name of its queue.
    pub const EXCHANGE_BYTES_MAX: usize = u8::MAX as usize - Self::Deduplicates.prefix().len() - 1;

    const ALL: [Self; 3] = [Self::Delays, Self::Deduplicates, Self::Remembers];

    const fn prefix(self) -> &'static [u8] {
        match self {
            Self::Delays => b"amq.delayed",
            Self::Deduplicates => b"amq.deduplicated",
            Self::Remembers => b"amq.history",
        }
    }

    /// The name of the system queue of `exchange`.
    #[must_use]
    pub fn name(self, exchange: &[u8]) -> Vec<u8> {
        if exchange.len() <= Self::EXCHANGE_BYTES_MAX {
            return [self.prefix(), b".", exchange].concat();
        }
        // A hashed name has a different separator, which prevents a collision with an exchange that
        // is named like a hash.
        let hash = URL_SAFE_NO_PAD.encode(Sha256::digest(exchange));
        [self.prefix(), b":", hash.as_bytes()].concat()
    }

    /// The arguments of this exchange's queue.
    pub(super) fn arguments(exchange: &[u8]) -> FieldTable {
        if exchange.len() <= Self::EXCHANGE_BYTES_MAX {
            return FieldTable::new();
        }
        FieldTable::new().with(LONG_NAME, FieldValue::LongStr(exchange.to_vec()))
    }

    /// Whether a queue name has the form of an internal queue, including [`HOLDING_QUEUE`].
    #[inline]
    #[must_use]
    pub fn is_internal_name(queue: &[u8]) -> bool {
        let has_prefix =
            |own: Self| matches!(queue.strip_prefix(own.prefix()), Some([b'.' | b':', ..]));
        queue == HOLDING_QUEUE
            || StoreName::parse(queue).is_some()
            || Self::ALL.into_iter().any(has_prefix)
    }

    /// The inverse of [`Self::name`]: the purpose and the exchange of a system queue with this
    /// name.
    #[must_use]
    pub fn exchange_of<'a>(queue: &'a [u8], arguments: &'a FieldTable) -> Option<(Self, &'a [u8])> {
        let is_it = |own: Self| match queue.strip_prefix(own.prefix())? {
            [b'.', exchange @ ..] => Some((own, exchange)),
            [b':', ..] => {
                let exchange = arguments.get(LONG_NAME)?.as_long_str()?;
                (own.name(exchange) == queue).then_some((own, exchange))
            }
            _ => None,
        };
        Self::ALL.into_iter().find_map(is_it)
    }
}

/// The key of an exchange's row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExchangeKey<'a> {
    pub vhost: &'a str,
    pub name: &'a [u8],
}

/// The declared properties of an exchange.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExchangeRow {
    pub kind: ExchangeKind,
    /// A transient exchange lasts only as long as the cluster runs without interruption.
    pub durable: bool,
    /// The exchange is deleted when the last binding with it as the source is removed.
    pub auto_delete: bool,
    /// Only other exchanges can route messages to the exchange; clients cannot publish to it.
    pub internal: bool,
    pub arguments: FieldTable,
}

/// The system queue in each vhost that holds messages until their scheduled time, on behalf of
/// their destination queues.
pub const HOLDING_QUEUE: &[u8] = b"amq.held";

/// The routing type of a delayed exchange, from `x-delayed-type`.
#[must_use]
pub fn delayed_type(arguments: &FieldTable) -> Option<ExchangeKind> {
    let name = arguments.get("x-delayed-type")?.as_long_str()?;
    let kind = ExchangeKind::from_name(name)?;
    kind.own_queue().is_none().then_some(kind)
}

/// The default of `x-recent-history-length`.
const HISTORY_LENGTH: u64 = 20;

/// The number of messages that a recent-history exchange keeps.
#[must_use]
pub fn history_length(arguments: &FieldTable) -> u64 {
    let length = arguments.get("x-recent-history-length");
    let length = length.and_then(FieldValue::as_i64);
    length.map_or(HISTORY_LENGTH, i64::unsigned_abs)
}

/// The default of `x-cache-size`: the number of header values remembered for deduplication.
const CACHE_SIZE: u32 = 100_000;

/// The deduplication settings in an exchange's arguments.
#[must_use]
pub fn deduplication(arguments: &FieldTable) -> Deduplication {
    let number = |key| arguments.get(key).and_then(count);
    let header = arguments.get("x-deduplication-header");
    let header = header.and_then(FieldValue::as_long_str);
    let size = number("x-cache-size").and_then(|size| u32::try_from(size).ok());
    Deduplication {
        header: Box::from(header.unwrap_or(Deduplication::HEADER)),
        size: size.unwrap_or(CACHE_SIZE),
        ttl: number("x-cache-ttl"),
    }
}

/// Parses a positive integer. It also accepts a string, because clients of RabbitMQ's deduplication
/// plugin often send one.
#[must_use]
pub(super) fn count(value: &FieldValue) -> Option<u64> {
    let number = match value.as_str() {
        Some(text) => text.parse().ok(),
        None => value.as_i64().and_then(|number| u64::try_from(number).ok()),
    };
    number.filter(|number| *number > 0)
}

/// A built-in exchange, which has no row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Predeclared {
    pub name: &'static str,
    pub kind: ExchangeKind,
    pub internal: bool,
}

impl Predeclared {
    /// The exchanges of every vhost. The default exchange has the empty name.
    const ALL: [Self; 7] = [
        Self::new("", ExchangeKind::Direct),
        Self::new("amq.direct", ExchangeKind::Direct),
        Self::new("amq.fanout", ExchangeKind::Fanout),
        Self::new("amq.headers", ExchangeKind::Headers),
        Self::new("amq.match", ExchangeKind::Headers),
        Self {
            name: "amq.rabbitmq.trace",
            kind: ExchangeKind::Topic,
            internal: true,
        },
        Self::new("amq.topic", ExchangeKind::Topic),
    ];

    /// The exchange to which cluster events are published. It exists only in one vhost.
    pub const EVENTS: Self = Self {
        name: "amq.rabbitmq.event",
        kind: ExchangeKind::Topic,
        internal: true,
    };
    pub const VHOST_OF_EVENTS: &str = "/";

    /// The predeclared exchanges of this vhost.
    pub fn of_vhost(name: &str) -> impl Iterator<Item = Self> {
        let events = (name == Self::VHOST_OF_EVENTS).then_some(Self::EVENTS);
        Self::ALL.into_iter().chain(events)
    }

    const fn new(name: &'static str, kind: ExchangeKind) -> Self {
        Self {
            name,
            kind,
            internal: false,
        }
    }

    /// The row that an equivalent declaration would create.
    #[must_use]
    pub fn row(self) -> ExchangeRow {
        ExchangeRow {
            kind: self.kind,
            durable: true,
            auto_delete: false,
            internal: self.internal,
            arguments: FieldTable::new(),
        }
    }
}

impl ExchangeKind {
    pub const ALL: [Self; 12] = [
        Self::Direct,
        Self::Fanout,
        Self::Topic,
        Self::Headers,
        Self::Delayed,
        Self::ConsistentHash,
        Self::ModulusHash,
        Self::Random,
        Self::LocalRandom,
        Self::RecentHistory,
        Self::Deduplicating,
        Self::FederationUpstream,
    ];

    /// The system queue that every exchange of this type has.
    #[must_use]
    pub fn own_queue(self) -> Option<OwnQueue> {
        match self {
            Self::Delayed => Some(OwnQueue::Delays),
            Self::RecentHistory => Some(OwnQueue::Remembers),
            Self::Deduplicating => Some(OwnQueue::Deduplicates),
            _ => None,
        }
    }

    /// The type's name in `exchange.declare`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Fanout => "fanout",
            Self::Topic => "topic",
            Self::Headers => "headers",
            Self::ConsistentHash => "x-consistent-hash",
            Self::ModulusHash => "x-modulus-hash",
            Self::Random => "x-random",
            Self::LocalRandom => "x-local-random",
            Self::Delayed => "x-delayed-message",
            Self::RecentHistory => "x-recent-history",
            Self::Deduplicating => "x-message-deduplication",
            Self::FederationUpstream => "x-federation-upstream",
        }
    }

    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.name().as_bytes() == name)
    }

    fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.code() == code)
    }

    fn code(self) -> u8 {
        match self {
            Self::Direct => 1,
            Self::Fanout => 2,
            Self::Topic => 3,
            Self::Headers => 4,
            Self::Delayed => 5,
            Self::ConsistentHash => 6,
            Self::ModulusHash => 7,
            Self::Random => 8,
            Self::LocalRandom => 9,
            Self::RecentHistory => 10,
            Self::Deduplicating => 11,
            Self::FederationUpstream => 12,
        }
    }
}

impl<'a> ExchangeKey<'a> {
    #[must_use]
    pub fn encode(self) -> RowKey {
        let key = Writer::key().bytes(self.vhost.as_bytes()).bytes(self.name);
        RowKey {
            kind: kind::EXCHANGE,
            key: key.finish(),
        }
    }

    /// # Errors
    /// If the bytes are not a valid key of this kind.
    pub fn decode(key: &'a [u8]) -> Result<Self, RowError> {
        let mut reader = Reader::key(key);
        let vhost = reader.text("vhost")?;
        let name = reader.bytes("exchange")?;
        reader.finish()?;
        Ok(Self { vhost, name })
    }
}

impl ExchangeRow {
    /// The exchange type whose routing algorithm this exchange uses.
    #[inline]
    #[must_use]
    pub fn routes_as(&self) -> ExchangeKind {
        match self.kind {
            ExchangeKind::Delayed => delayed_type(&self.arguments).unwrap_or(ExchangeKind::Direct),
            ExchangeKind::RecentHistory
            | ExchangeKind::Deduplicating
            | ExchangeKind::FederationUpstream => ExchangeKind::Fanout,
            kind => kind,
        }
    }

    /// The exchange's system queue. An exchange of any type gets one if `x-message-deduplication`
    /// is set.
    #[must_use]
    pub fn own_queue(&self) -> Option<OwnQueue> {
        let enabled = self.arguments.get("x-message-deduplication");
        let enabled = enabled
            .and_then(FieldValue::as_bool)
            .filter(|enabled| *enabled);
        let by_argument = || enabled.map(|_| OwnQueue::Deduplicates);
        self.kind.own_queue().or_else(by_argument)
    }

    /// The `alternate-exchange`, which receives messages that match no binding.
    #[must_use]
    pub fn alternate(&self) -> Option<&[u8]> {
        self.arguments.get("alternate-exchange")?.as_long_str()
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        let flags = u8::from(self.durable) * DURABLE
            + u8::from(self.auto_delete) * AUTO_DELETE
            + u8::from(self.internal) * INTERNAL;
        let writer = Writer::value(VERSION).u8(self.kind.code()).u8(flags);
        writer.table(&self.arguments).finish()
    }

    /// # Errors
    /// If the bytes are not a valid row of this kind.
    pub fn decode(value: &[u8]) -> Result<Self, RowError> {
        let mut reader = Reader::value(value, VERSION)?;
        let code = reader.u8("exchange type")?;
        let kind = ExchangeKind::from_code(code).ok_or(RowError::Unknown {
            field: "exchange type",
            value: code,
        })?;
        let flags = reader.u8("flags")?;
        if flags & !(DURABLE | AUTO_DELETE | INTERNAL | INCARNATION) != 0 {
            let field = "flags";
            return Err(RowError::Unknown {
                field,
                value: flags,
            });
        }
        if flags & INCARNATION != 0 {
            reader.u64("node")?;
            reader.u64("incarnation")?;
        }
        Ok(Self {
            kind,
            durable: flags & DURABLE != 0,
            auto_delete: flags & AUTO_DELETE != 0,
            internal: flags & INTERNAL != 0,
            arguments: reader.table()?,
        })
    }
}
