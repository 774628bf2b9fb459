//! The options of a queue, such as TTL, length limits and dead-lettering. They are derived from its
//! arguments and policies, and enforced by its shard.
//!
//! Encoding: tag-length-value fields in ascending tag order, so equal options have equal bytes.
//! Numbers are little endian. Tag 1 is reserved for the shard.

use bytes::Bytes;

use super::grouping::Grouping;
use super::mqtt::StoreOptions;

/// The cluster version from which a stored message keeps its body size and its `BCC` keys. Older
/// log entries are applied by the earlier rules.
pub const LOSSLESS_SINCE: u32 = 3;

/// The argument that marks a queue whose length limits were chosen by Warren, not by its client.
pub const DEFAULT_LIMITS: &str = "x-default-limits";

const KIND: u8 = 2;
const MESSAGE_TTL: u8 = 3;
const EXPIRES: u8 = 4;
const MAX_LENGTH: u8 = 5;
const MAX_LENGTH_BYTES: u8 = 6;
const OVERFLOW: u8 = 7;
const DEAD_LETTER_EXCHANGE: u8 = 8;
const DEAD_LETTER_KEY: u8 = 9;
const DEAD_LETTER_STRATEGY: u8 = 10;
const MAX_PRIORITY: u8 = 11;
const DELIVERY_LIMIT: u8 = 12;
const CONSUMER_TIMEOUT: u8 = 13;
const DELAYED_RETRY: u8 = 14;
const DROP_AFTER: u8 = 15;
const DEDUPLICATION: u8 = 17;
const GROUPING: u8 = 18;
const DELIVERY_INTERVAL: u8 = 19;
const PAUSED_UNTIL: u8 = 20;
const STREAM: u8 = 25;
const MQTT_STORE: u8 = 26;

const QUORUM: u8 = 1;
const SINGLE_ACTIVE_CONSUMER: u8 = 2;
const DELAYS: u8 = 4;
const HOLDS: u8 = 8;
const REMEMBERS: u8 = 16;
const EXPIRES_WITH_SESSION: u8 = 32;
const REPORTS_OVERFLOW: u8 = 64;

/// The behaviour of a full queue (`x-overflow`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Overflow {
    /// Drops the message that would be delivered next.
    #[default]
    DropHead,
    /// Rejects new messages.
    RejectPublish,
    /// Rejects new messages and dead-letters them.
    RejectPublishDeadLetter,
}

/// The destination of a queue's dead-lettered messages.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeadLetterTarget {
    pub exchange: Box<[u8]>,
    /// Replaces the message's own routing keys.
    pub routing_key: Option<Box<[u8]>>,
    /// A dead-lettered message that cannot be delivered to its target is kept and retried.
    pub at_least_once: bool,
}

/// The delay before a requeued message is redelivered: `min` milliseconds times its number of
/// failures, up to `max`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DelayedRetry {
    /// Whether the delay applies after a failed delivery.
    pub failed: bool,
    /// Whether the delay applies if a client returned the message without marking it as failed.
    pub returned: bool,
    pub min: u64,
    pub max: u64,
}

/// The queue drops a message if it still remembers an earlier one with the same header value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Deduplication {
    pub header: Box<[u8]>,
    /// The number of values to remember. 0 means the values of the messages currently in the queue.
    pub size: u32,
    /// How long a value is remembered, in milliseconds.
    pub ttl: Option<u64>,
}

impl Deduplication {
    /// The header that is compared if the settings name no other.
    pub const HEADER: &[u8] = b"x-deduplication-header";
}

/// Which messages a stream keeps. Without a limit it keeps all of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    /// The age in milliseconds after which messages are removed.
    pub max_age: Option<u64>,
    pub max_bytes: Option<u64>,
}

/// The settings that a shard enforces for a queue.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct QueueOptions {
    /// A quorum queue redelivers requeued messages first, and counts failed deliveries.
    pub quorum: bool,
    pub single_active_consumer: bool,
    /// Holds each message for the delay in its `x-delay` header.
    pub delays: bool,
    /// Holds each message until the time that was recorded when it was enqueued.
    pub holds: bool,
    /// Keeps messages regardless of their TTL.
    pub remembers: bool,
    /// The message TTL in milliseconds.
    pub message_ttl: Option<u64>,
    /// The queue is deleted after it has been unused for this many milliseconds.
    pub expires: Option<u64>,
    /// `expires` applies only until the queue belongs to an MQTT session.
    pub expires_with_session: bool,
    /// The maximum number of ready messages.
    pub max_length: Option<u64>,
    /// The maximum total size of the bodies of ready messages.
    pub max_length_bytes: Option<u64>,
    pub overflow: Overflow,
    /// Consumers that acknowledge are told when a length limit drops messages.
    pub reports_overflow: bool,
    pub dead_letters: Option<DeadLetterTarget>,
    /// The highest priority, or `None` if the queue has no priorities.
    pub max_priority: Option<u8>,
    /// The number of failed deliveries after which a message is dropped or dead-lettered.
    pub delivery_limit: Option<u32>,
    /// How long a delivery may remain unacknowledged, in milliseconds.
    pub consumer_timeout: Option<u64>,
    pub delayed_retry: Option<DelayedRetry>,
    /// The header with the time at which a message expires.
    pub drop_after: Option<Box<[u8]>>,
    pub deduplication: Option<Deduplication>,
    pub grouping: Option<Grouping>,
    /// The least time between two deliveries, in nanoseconds.
    pub delivery_interval: Option<u64>,
    /// Nothing is delivered before this time, in milliseconds since 1970.
    pub paused_until: Option<u64>,
    /// Set for a stream, which has no other options.
    pub stream: Option<Retention>,
    /// Set for an internal queue with MQTT state, which has no other options.
    pub mqtt_store: Option<StoreOptions>,
}

impl QueueOptions {
    /// The default options are encoded as zero bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let kind = u8::from(self.quorum) * QUORUM
            + u8::from(self.single_active_consumer) * SINGLE_ACTIVE_CONSUMER
            + u8::from(self.delays) * DELAYS
            + u8::from(self.holds) * HOLDS
            + u8::from(self.remembers) * REMEMBERS
            + u8::from(self.reports_overflow) * REPORTS_OVERFLOW
            + u8::from(self.expires_with_session) * EXPIRES_WITH_SESSION;
        put(&mut out, KIND, (kind != 0).then_some(&[kind]));
        let word = |number: Option<u64>| number.map(u64::to_le_bytes);
        put(&mut out, MESSAGE_TTL, word(self.message_ttl).as_ref());
        put(&mut out, EXPIRES, word(self.expires).as_ref());
        put(&mut out, MAX_LENGTH, word(self.max_length).as_ref());
        put(
            &mut out,
            MAX_LENGTH_BYTES,
            word(self.max_length_bytes).as_ref(),
        );
        let overflow = match self.overflow {
            Overflow::DropHead => None,
            Overflow::RejectPublish => Some(&[1]),
            Overflow::RejectPublishDeadLetter => Some(&[2]),
        };
        put(&mut out, OVERFLOW, overflow);
        if let Some(target) = &self.dead_letters {
            put(&mut out, DEAD_LETTER_EXCHANGE, Some(&target.exchange));
            put(&mut out, DEAD_LETTER_KEY, target.routing_key.as_ref());
            let strategy = target.at_least_once.then_some(&[1]);
            put(&mut out, DEAD_LETTER_STRATEGY, strategy);
        }
        put(
            &mut out,
            MAX_PRIORITY,
            self.max_priority.map(|it| [it]).as_ref(),
        );
        let limit = self.delivery_limit.map(u32::to_le_bytes);
        put(&mut out, DELIVERY_LIMIT, limit.as_ref());
        put(
            &mut out,
            CONSUMER_TIMEOUT,
            word(self.consumer_timeout).as_ref(),
        );
        let retry = self.delayed_retry.map(DelayedRetry::encode);
        put(&mut out, DELAYED_RETRY, retry.as_ref());
        put(&mut out, DROP_AFTER, self.drop_after.as_ref());
        let deduplication = self.deduplication.as_ref().map(Deduplication::encode);
        put(&mut out, DEDUPLICATION, deduplication.as_ref());
        let grouping = self.grouping.as_ref().map(Grouping::encode);
        put(&mut out, GROUPING, grouping.as_ref());
        let interval = word(self.delivery_interval);
        put(&mut out, DELIVERY_INTERVAL, interval.as_ref());
        put(&mut out, PAUSED_UNTIL, word(self.paused_until).as_ref());
        put(
            &mut out,
            STREAM,
            self.stream.map(Retention::encode).as_ref(),
        );
        let store = self.mqtt_store.map(StoreOptions::encode);
        put(&mut out, MQTT_STORE, store.as_ref());
        out.into()
    }

    /// The inverse of [`Self::encode`]. Unknown fields are ignored, and malformed input yields the
    /// default options.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        Self::read(bytes).unwrap_or_default()
    }

    fn read(mut bytes: &[u8]) -> Option<Self> {
        let mut options = Self::default();
        while let [tag, len, rest @ ..] = bytes {
            let (value, rest) = rest.split_at_checked(usize::from(*len))?;
            bytes = rest;
            match *tag {
                KIND => {
                    let [kind] = value else { return None };
                    options.quorum = kind & QUORUM != 0;
                    options.single_active_consumer = kind & SINGLE_ACTIVE_CONSUMER != 0;
                    options.delays = kind & DELAYS != 0;
                    options.holds = kind & HOLDS != 0;
                    options.remembers = kind & REMEMBERS != 0;
                    options.reports_overflow = kind & REPORTS_OVERFLOW != 0;
                    options.expires_with_session = kind & EXPIRES_WITH_SESSION != 0;
                }
                MESSAGE_TTL => options.message_ttl = Some(number(value)?),
                EXPIRES => options.expires = Some(number(value)?),
                MAX_LENGTH => options.max_length = Some(number(value)?),
                MAX_LENGTH_BYTES => options.max_length_bytes = Some(number(value)?),
                OVERFLOW => {
                    options.overflow = match value {
                        [1] => Overflow::RejectPublish,
                        [2] => Overflow::RejectPublishDeadLetter,
                        _ => return None,
                    }
                }
                DEAD_LETTER_EXCHANGE => {
                    options.dead_letters.get_or_insert_default().exchange = Box::from(value);
                }
                DEAD_LETTER_KEY => {
                    let target = options.dead_letters.get_or_insert_default();
                    target.routing_key = Some(Box::from(value));
                }
                DEAD_LETTER_STRATEGY => {
                    options.dead_letters.get_or_insert_default().at_least_once = value == [1];
                }
                MAX_PRIORITY => options.max_priority = Some(*value.first()?),
                DELIVERY_LIMIT => {
                    options.delivery_limit = Some(u32::from_le_bytes(value.try_into().ok()?));
                }
                CONSUMER_TIMEOUT => options.consumer_timeout = Some(number(value)?),
                DELAYED_RETRY => options.delayed_retry = Some(DelayedRetry::decode(value)?),
                DROP_AFTER => options.drop_after = Some(Box::from(value)),
                DEDUPLICATION => options.deduplication = Some(Deduplication::decode(value)?),
                GROUPING => options.grouping = Some(Grouping::decode(value)?),
                DELIVERY_INTERVAL => options.delivery_interval = Some(number(value)?),
                PAUSED_UNTIL => options.paused_until = Some(number(value)?),
                STREAM => options.stream = Some(Retention::decode(value)?),
                MQTT_STORE => options.mqtt_store = Some(StoreOptions::decode(value)?),
                _ => {}
            }
        }
        bytes.is_empty().then_some(options)
    }
}

impl Retention {
    fn encode(self) -> Vec<u8> {
        let limits = [self.max_age, self.max_bytes];
        limits
            .map(|it| it.unwrap_or(u64::MAX).to_le_bytes())
            .concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (age, size) = bytes.split_at_checked(8)?;
        let limit = |value: u64| (value < u64::MAX).then_some(value);
        Some(Self {
            max_age: limit(number(age)?),
            max_bytes: limit(number(size)?),
        })
    }
}

impl DelayedRetry {
    fn encode(self) -> Vec<u8> {
        let which = u8::from(self.failed) | u8::from(self.returned) << 1;
        let mut out = vec![which];
        out.extend_from_slice(&self.min.to_le_bytes());
        out.extend_from_slice(&self.max.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[which], rest) = bytes.split_first_chunk()?;
        let (min, max) = rest.split_at_checked(8)?;
        Some(Self {
            failed: which & 1 != 0,
            returned: which & 2 != 0,
            min: number(min)?,
            max: number(max)?,
        })
    }
}

impl Deduplication {
    fn encode(&self) -> Vec<u8> {
        let mut out = self.size.to_le_bytes().to_vec();
        out.extend_from_slice(&self.ttl.unwrap_or(u64::MAX).to_le_bytes());
        out.extend_from_slice(&self.header);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (size, rest) = bytes.split_first_chunk()?;
        let (ttl, header) = rest.split_at_checked(8)?;
        Some(Self {
            header: Box::from(header),
            size: u32::from_le_bytes(*size),
            ttl: Some(number(ttl)?).filter(|ttl| *ttl < u64::MAX),
        })
    }
}

fn number(value: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(value.try_into().ok()?))
}

/// Appends the field if it has a value. Values are truncated to 255 bytes, which no valid name
/// exceeds.
fn put(out: &mut Vec<u8>, tag: u8, value: Option<&impl AsRef<[u8]>>) {
    let Some(value) = value else { return };
    let value = value.as_ref();
    let value = &value[..value.len().min(255)];
    out.extend_from_slice(&[tag, value.len() as u8]);
    out.extend_from_slice(value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definitions::grouping::{GroupMode, GroupSource};

    #[test]
    fn options_round_trip_and_defaults_encode_to_zero_bytes() {
        assert!(QueueOptions::default().encode().is_empty());
        let options = QueueOptions {
            stream: Some(Retention {
                max_age: Some(7),
                max_bytes: None,
            }),
            expires_with_session: true,
            mqtt_store: Some(StoreOptions::Retained {
                messages: 1,
                bytes: 2,
            }),
            delivery_interval: Some(5),
            paused_until: Some(u64::MAX),
            quorum: true,
            single_active_consumer: true,
            delays: true,
            holds: true,
            remembers: true,
            reports_overflow: true,
            message_ttl: Some(0),
            expires: Some(9),
            max_length: Some(1),
            max_length_bytes: Some(u64::MAX),
            overflow: Overflow::RejectPublishDeadLetter,
            dead_letters: Some(DeadLetterTarget {
                exchange: Box::default(),
                routing_key: Some(Box::from(&b"key"[..])),
                at_least_once: true,
            }),
            max_priority: Some(0),
            delivery_limit: Some(20),
            consumer_timeout: Some(1),
            delayed_retry: Some(DelayedRetry {
                failed: true,
                returned: false,
                min: 1,
                max: u64::MAX,
            }),
            drop_after: Some(Box::from(&b"expires"[..])),
            deduplication: Some(Deduplication {
                header: Box::from(&b"id"[..]),
                size: 7,
                ttl: None,
            }),
            grouping: Some(Grouping {
                source: GroupSource::Header(Box::from(&b"tenant"[..])),
                mode: GroupMode::OrderedFair,
                batch_size: 300,
            }),
        };
        let bytes = options.encode();
        assert_eq!(QueueOptions::decode(&bytes), options);
        let later = [&bytes[..], &[200, 1, 1]].concat();
        assert_eq!(
            QueueOptions::decode(&later),
            options,
            "a field of a later build"
        );
        assert_eq!(
            QueueOptions::decode(&bytes[..bytes.len() - 1]),
            QueueOptions::default()
        );
    }
}
