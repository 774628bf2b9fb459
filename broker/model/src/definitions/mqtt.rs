//! The names and the placement of the queues that MQTT uses (decision 0122).
//!
//! Invariant: the hash, the names and the number of a vhost's stores never change, because stored
//! sessions and backups depend on them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};
use warren_protocol::mqtt::{QoS, SubscriptionOptions};
use warren_protocol::{Properties, Value};

use crate::splitmix::mix;

/// The cluster version from which stores restore wills, forward restored retained messages, and
/// cancel the will of an offline session. It applies to older log entries and to the command line.
pub const WILL_CONTROL_SINCE: u32 = 5;

/// The longest client id that fits into the name of its session's queue.
pub const CLIENT_ID_BYTES_MAX: usize = NAME_BYTES_MAX - SESSION_PREFIX.len() - SESSION_SUFFIX.len();
/// The start of the name that a shared subscription's queue and exchange have.
pub const SHARED_PREFIX: &[u8] = b"mqtt-share-";
/// The argument of the queues that MQTT connections declare. Their names are not reserved,
/// so a name does not show that MQTT may limit or delete a queue.
pub const MARKER: &str = "x-mqtt";
/// The argument with the client id of a clean session, if the name of its queue lacks that id.
pub const CLIENT_ID: &str = "x-mqtt-client-id";
/// The global parameter that exists while an import adds subscriptions which a client's later
/// UNSUBSCRIBE must prevent (decision 0160).
pub const IMPORT_PARAMETER: &str = "internal_session_import";
/// The binding argument with the options of a subscription.
pub const OPTIONS: &str = "x-mqtt-options";

const NAME_BYTES_MAX: usize = 255;
pub(crate) const SESSION_PREFIX: &[u8] = b"mqtt-subscription-";
const SESSION_SUFFIX: &[u8] = b"qos1";
/// The length of the dash and the random part at the end of a generated name.
pub(crate) const GENERATED_BYTES: usize = 23;
const SESSIONS_PREFIX: &[u8] = b"amq.mqtt.sessions.";
const RETAINED: &[u8] = b"amq.mqtt.retained";
/// The name of a session store ends with its number, in these digits and without a leading zero.
const DIGITS: &[u8; 16] = b"0123456789abcdef";

/// The number of a vhost's session stores (decision 0122).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreLayout {
    /// The layout of a vhost that had stores or session queues before version 0.5.0.
    Narrow = 16,
    /// One store per shard of a cluster with the default settings.
    Wide = 64,
}

impl StoreLayout {
    pub const ALL: [Self; 2] = [Self::Narrow, Self::Wide];

    pub fn session_stores(self) -> impl Iterator<Item = StoreName> {
        (0..self as u8).map(StoreName::Sessions)
    }

    /// The stores of the wide layout begin with those of the narrow one.
    pub fn stores(self) -> impl Iterator<Item = StoreName> {
        std::iter::once(StoreName::Retained).chain(self.session_stores())
    }

    #[must_use]
    pub fn store_of(self, client_id: &[u8]) -> StoreName {
        self.store_of_hash(client_hash(client_id))
    }

    /// The store of the client with this [`client_hash`].
    #[must_use]
    pub fn store_of_hash(self, hash: u64) -> StoreName {
        StoreName::Sessions((hash % self as u64) as u8)
    }
}

/// One of the internal queues that hold a vhost's MQTT state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreName {
    /// The store for the sessions whose client ids hash to this number.
    Sessions(u8),
    Retained,
}

impl StoreName {
    /// The inverse of [`Self::queue`].
    #[must_use]
    pub fn parse(queue: &[u8]) -> Option<Self> {
        let value = |digit| DIGITS.iter().position(|it| it == digit);
        let number = match queue.strip_prefix(SESSIONS_PREFIX) {
            Some([low]) => value(low)?,
            Some([high @ b'1'..=b'9', low]) => value(high)? * DIGITS.len() + value(low)?,
            _ => return (queue == RETAINED).then_some(Self::Retained),
        };
        (number < StoreLayout::Wide as usize).then_some(Self::Sessions(number as u8))
    }

    /// The name of the store's queue.
    #[must_use]
    pub fn queue(self) -> Vec<u8> {
        match self {
            Self::Sessions(at) => {
                let digits = [at >> 4, at & 0xf].map(|it| DIGITS[usize::from(it)]);
                [
                    SESSIONS_PREFIX,
                    digits.strip_prefix(b"0").unwrap_or(&digits),
                ]
                .concat()
            }
            Self::Retained => RETAINED.to_vec(),
        }
    }

    /// The number that selects the store's shard. The stores of a vhost get consecutive shards.
    pub(super) fn position(self, vhost: &str) -> u64 {
        let first = client_hash(vhost.as_bytes()) >> 32;
        match self {
            Self::Sessions(at) => first + 1 + u64::from(at),
            Self::Retained => first,
        }
    }
}

/// A node's limits on stored MQTT state. Those of a shard's leader apply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MqttLimits {
    /// The maximum number of sessions per vhost.
    pub sessions: u64,
    /// The `max-length` of a persistent session's or a shared subscription's queue, unless a policy
    /// or an argument sets one.
    pub queued_messages: u64,
    /// The maximum number of retained messages per vhost, and their maximum total size.
    pub retained_messages: u64,
    pub retained_bytes: u64,
}

impl Default for MqttLimits {
    fn default() -> Self {
        Self {
            sessions: 10_000_000,
            queued_messages: 1_000_000,
            retained_messages: 2_000_000,
            retained_bytes: 4 << 30,
        }
    }
}

/// The purpose and the limits of a store, as its shard knows them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreOptions {
    Sessions { limit: u64 },
    Retained { messages: u64, bytes: u64 },
}

impl StoreOptions {
    #[must_use]
    pub fn new(name: StoreName, layout: StoreLayout, limits: &MqttLimits) -> Self {
        match name {
            StoreName::Sessions(_) => Self::Sessions {
                limit: limits.sessions.div_ceil(layout as u64),
            },
            StoreName::Retained => Self::Retained {
                messages: limits.retained_messages,
                bytes: limits.retained_bytes,
            },
        }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        match self {
            Self::Sessions { limit } => limit.to_le_bytes().to_vec(),
            Self::Retained { messages, bytes } => [messages, bytes].map(u64::to_le_bytes).concat(),
        }
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        match value.as_chunks() {
            ([limit], []) => Some(Self::Sessions {
                limit: u64::from_le_bytes(*limit),
            }),
            ([messages, bytes], []) => Some(Self::Retained {
                messages: u64::from_le_bytes(*messages),
                bytes: u64::from_le_bytes(*bytes),
            }),
            _ => None,
        }
    }
}

#[must_use]
pub fn client_hash(client_id: &[u8]) -> u64 {
    let bytes = client_id.iter();
    bytes.fold(0, |hash, byte| mix(hash, u64::from(*byte) + 1))
}

/// The name of a persistent session's queue, which is the same as in RabbitMQ.
#[must_use]
pub fn session_queue(client_id: &[u8]) -> Vec<u8> {
    [SESSION_PREFIX, client_id, SESSION_SUFFIX].concat()
}

/// The inverse of [`session_queue`].
#[must_use]
pub fn client_of(queue: &[u8]) -> Option<&[u8]> {
    let rest = queue.strip_prefix(SESSION_PREFIX)?;
    rest.strip_suffix(SESSION_SUFFIX)
}

/// The start of the generated name of a clean session's queue. It has the client id if that fits.
#[must_use]
pub fn clean_queue_prefix(client_id: &[u8]) -> Vec<u8> {
    let prefix = [SESSION_PREFIX, client_id].concat();
    match prefix.len() + GENERATED_BYTES <= NAME_BYTES_MAX {
        true => prefix,
        false => SESSION_PREFIX[..SESSION_PREFIX.len() - 1].to_vec(),
    }
}

/// Whether a name was generated from a [`clean_queue_prefix`] without a client id.
#[must_use]
pub fn is_anonymous_clean_queue(queue: &[u8]) -> bool {
    is_session_name(queue) && queue.len() == SESSION_PREFIX.len() - 1 + GENERATED_BYTES
}

/// The client id in a name that was generated from [`clean_queue_prefix`].
#[must_use]
pub fn client_of_clean_queue(queue: &[u8]) -> Option<&[u8]> {
    let rest = queue.strip_prefix(SESSION_PREFIX)?;
    let (client_id, generated) = rest.split_at(rest.len().checked_sub(GENERATED_BYTES)?);
    generated.starts_with(b"-").then_some(client_id)
}

/// The client id and the QoS in one of the two names that RabbitMQ gives to a session's queues.
#[must_use]
pub fn addressed_client(name: &[u8]) -> Option<(&[u8], QoS)> {
    let (level, rest) = name.strip_prefix(SESSION_PREFIX)?.split_last()?;
    let qos = match level {
        b'0' => QoS::AtMostOnce,
        b'1' => QoS::AtLeastOnce,
        _ => return None,
    };
    Some((rest.strip_suffix(b"qos")?, qos))
}

/// Whether the name can belong to the queue of a persistent or a clean session.
#[inline]
#[must_use]
pub fn is_session_name(queue: &[u8]) -> bool {
    queue.starts_with(SESSION_PREFIX)
}

/// The QoS of the subscription that a binding with these encoded arguments records.
pub(crate) fn subscribed_qos(arguments: &[u8]) -> QoS {
    let options = warren_protocol::Table::from_raw(arguments).get(OPTIONS.as_bytes());
    let options = options.ok().flatten().and_then(|it| it.as_i64());
    let options = options.and_then(|it| SubscriptionOptions::from_byte(it.try_into().ok()?));
    options.map_or(QoS::AtLeastOnce, |it| it.qos)
}

/// The name of a shared subscription's queue and exchange.
#[must_use]
pub fn shared_queue(group: &[u8], filter: &[u8]) -> Vec<u8> {
    let name = [SHARED_PREFIX, group, b"/", filter].concat();
    if name.len() <= NAME_BYTES_MAX && !name.iter().any(|it| matches!(it, b'\r' | b'\n')) {
        return name;
    }
    // A hashed name has no slash, so it differs from all plain names.
    let hash = URL_SAFE_NO_PAD.encode(Sha256::digest(name));
    [SHARED_PREFIX, hash.as_bytes()].concat()
}

/// Whether an internal exchange has the members of a shared subscription as its bindings.
#[must_use]
pub fn is_group_exchange(name: &[u8], auto_delete: bool) -> bool {
    auto_delete && name.starts_with(SHARED_PREFIX)
}

/// The header that lets a link keep a topic with dots. It has the topic's level key, in which dots
/// and slashes are swapped. Unlike `CC`, it adds no route if an application copies it.
pub const LEVEL_KEY_HEADER: &str = "x-mqtt-level-key";

/// The value of [`LEVEL_KEY_HEADER`], if it belongs to this routing key.
#[must_use]
pub fn level_key<'a>(properties: Properties<'a>, routing_key: &[u8]) -> Option<&'a [u8]> {
    let Ok(Some(Value::LongStr(key))) = properties.headers()?.get(LEVEL_KEY_HEADER.as_bytes())
    else {
        return None;
    };
    let dotted = key.0.iter().map(|it| if *it == b'/' { &b'.' } else { it });
    dotted.eq(routing_key).then_some(key.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_fit_into_a_queue_name() {
        for name in StoreLayout::Wide.stores() {
            assert_eq!(StoreName::parse(&name.queue()), Some(name));
        }
        assert_eq!(StoreName::Sessions(15).queue(), b"amq.mqtt.sessions.f");
        for number in ["", "40", "0f", "A", "+1", "100"] {
            let name = format!("amq.mqtt.sessions.{number}");
            assert_eq!(StoreName::parse(name.as_bytes()), None);
        }
        let id = [b'x'; CLIENT_ID_BYTES_MAX];
        assert_eq!(session_queue(&id).len(), NAME_BYTES_MAX);
        assert_eq!(client_of(&session_queue(&id)), Some(&id[..]));
        assert_eq!(shared_queue(b"g", b"a/#"), b"mqtt-share-g/a/#");
        assert!(shared_queue(&id, &id).len() <= NAME_BYTES_MAX);
        assert!(!shared_queue(b"g", b"a\nb").contains(&b'\n'));
    }

    #[test]
    fn client_hash_is_that_of_stored_sessions() {
        assert_eq!(client_hash(b"sensor-1"), 0x52c3_40b2_e2d1_72ae);
        let stores = StoreLayout::ALL.map(|it| it.store_of(b"sensor-1"));
        assert_eq!(stores, [0xe, 0x2e].map(StoreName::Sessions));
    }
}
