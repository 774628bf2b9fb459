//! Hash and random exchanges, which route each message to exactly one binding.
//!
//! Invariants:
//! - Equal definitions give the same result on every node.
//! - With consistent hashing, adding or removing a binding moves no messages between the others.

use std::sync::Arc;

use warren_protocol::Properties;
use warren_protocol::table::{FieldTable, Value};

use super::table::Link;
use super::target::Target;
use crate::definitions::{ExchangeKind, QueueKind};
use crate::exception::Exception;
use crate::splitmix::mix;

/// The largest weight of a binding.
const WEIGHT_MAX: i64 = 10_000;

/// The part of a message that is hashed.
#[derive(Clone, PartialEq, Eq, Debug)]
enum HashOn {
    RoutingKey,
    Header(Box<[u8]>),
    CorrelationId,
    MessageId,
    Timestamp,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SelectBy {
    /// Each binding gets a share of the hashes that is proportional to its weight.
    Share,
    /// The hash modulo the number of targets selects the target.
    Remainder,
    Random,
}

/// The bindings, in the order of their targets.
#[derive(Clone)]
pub(super) struct BindingSelector {
    by: SelectBy,
    hash_on: HashOn,
    links: Arc<Vec<(Link, u32)>>,
}

impl BindingSelector {
    pub(super) fn new(kind: ExchangeKind, arguments: &FieldTable) -> Self {
        let by = match kind {
            ExchangeKind::ConsistentHash => SelectBy::Share,
            ExchangeKind::Random | ExchangeKind::LocalRandom => SelectBy::Random,
            _ => SelectBy::Remainder,
        };
        let hash_on = match by {
            // The arguments were validated when the exchange was declared.
            SelectBy::Share => HashOn::of(arguments).unwrap_or(HashOn::RoutingKey),
            SelectBy::Remainder | SelectBy::Random => HashOn::RoutingKey,
        };
        Self {
            by,
            hash_on,
            links: Arc::default(),
        }
    }

    pub(super) fn insert(&mut self, routing_key: &[u8], link: Link) {
        let weight = weight(routing_key).unwrap_or(1);
        let links = Arc::make_mut(&mut self.links);
        if let Err(at) = links.binary_search_by(|(other, _)| other.cmp(&link)) {
            links.insert(at, (link, weight));
        }
    }

    pub(super) fn remove(&mut self, link: &Link) {
        let links = Arc::make_mut(&mut self.links);
        links.retain(|(other, _)| other != link);
    }

    /// Whether the target depends only on the routing key.
    pub(super) fn depends_only_on_key(&self) -> bool {
        self.by != SelectBy::Random && self.hash_on == HashOn::RoutingKey
    }

    /// The target of a message. `draw` is a new random number for each message.
    pub(super) fn choose(
        &self,
        routing_key: &[u8],
        properties: Properties<'_>,
        draw: u64,
    ) -> Option<&Target> {
        // A target with several bindings counts once, with the weight of the first binding.
        let same = |at: usize| at > 0 && self.links[at - 1].0.target == self.links[at].0.target;
        let firsts = || (0..self.links.len()).filter(|at| !same(*at));
        let at = match self.by {
            SelectBy::Share => {
                let hash = self.hash_on.hash(routing_key, properties);
                let cost = |at: &usize| {
                    let (link, weight) = &self.links[*at];
                    cost(mix(hash, target_hash(&link.target)), *weight)
                };
                firsts().min_by(|one, other| cost(one).total_cmp(&cost(other)))?
            }
            SelectBy::Remainder | SelectBy::Random => {
                let number = match self.by {
                    SelectBy::Random => mix(draw, 0),
                    _ => hash_of(routing_key),
                };
                let count = firsts().count() as u64;
                let nth = number.checked_rem(count)?;
                firsts().nth(nth as usize)?
            }
        };
        Some(&self.links[at].0.target)
    }
}

/// The cost of a binding for weighted rendezvous hashing. The binding with the lowest cost gets the
/// message, so its share is its weight divided by the sum of all weights.
fn cost(hash: u64, weight: u32) -> f64 {
    // The hash is mapped to a fraction strictly between 0 and 1.
    let part = ((hash >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
    -part.ln() / f64::from(weight)
}

fn target_hash(target: &Target) -> u64 {
    match target {
        Target::Queue(destination) => destination.queue.0,
        Target::Exchange(name) => hash_of(name),
    }
}

fn hash_of(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let words = words.iter().chain([&last]);
    words.fold(bytes.len() as u64, |hash, word| {
        mix(hash ^ u64::from_le_bytes(*word), 1)
    })
}

impl HashOn {
    fn of(arguments: &FieldTable) -> Result<Self, Exception> {
        let text = |key| arguments.get(key).and_then(|value| value.as_long_str());
        match (text("hash-header"), text("hash-property")) {
            (None, None) => Ok(Self::RoutingKey),
            (Some(_), Some(_)) => Err(Exception::precondition(
                "hash-header and hash-property are mutually exclusive",
            )),
            (Some(header), None) => Ok(Self::Header(Box::from(header))),
            (None, Some(b"correlation_id")) => Ok(Self::CorrelationId),
            (None, Some(b"message_id")) => Ok(Self::MessageId),
            (None, Some(b"timestamp")) => Ok(Self::Timestamp),
            (None, Some(other)) => {
                let other = String::from_utf8_lossy(other);
                let text = format!("Unsupported property: {other}");
                Err(Exception::precondition(text))
            }
        }
    }

    /// All messages that lack the header or property have the same hash.
    fn hash(&self, routing_key: &[u8], properties: Properties<'_>) -> u64 {
        let text = |text: Option<warren_protocol::ShortStr<'_>>| {
            text.map_or(0, |text| hash_of(text.as_bytes()))
        };
        match self {
            Self::RoutingKey => hash_of(routing_key),
            Self::CorrelationId => text(properties.correlation_id()),
            Self::MessageId => text(properties.message_id()),
            Self::Timestamp => properties.timestamp().map_or(0, |it| mix(it, 1)),
            Self::Header(name) => {
                let headers = properties.headers().unwrap_or_default();
                match headers.get(name).ok().flatten() {
                    Some(Value::LongStr(text)) => hash_of(text.as_bytes()),
                    Some(Value::Binary(bytes)) => hash_of(bytes),
                    Some(other) => other.as_i64().map_or(0, |it| mix(it as u64, 1)),
                    None => 0,
                }
            }
        }
    }
}

fn weight(routing_key: &[u8]) -> Option<u32> {
    let number: i64 = str::from_utf8(routing_key).ok()?.parse().ok()?;
    u32::try_from(number.clamp(1, WEIGHT_MAX)).ok()
}

/// Refuses a consistent-hash exchange with invalid arguments.
///
/// # Errors
/// 406, with RabbitMQ's text.
pub fn check_exchange(arguments: &FieldTable) -> Result<(), Exception> {
    HashOn::of(arguments).map(|_| ())
}

/// Refuses a binding that an exchange of this type cannot use. `to` is the type of the destination,
/// if that is a queue.
///
/// # Errors
/// 406, with RabbitMQ's text.
pub fn check_binding(
    kind: ExchangeKind,
    routing_key: &[u8],
    to: Option<QueueKind>,
) -> Result<(), Exception> {
    let key = String::from_utf8_lossy(routing_key);
    let text = match (kind, to) {
        (ExchangeKind::ConsistentHash, _) => match key.parse::<i64>() {
            Ok(1..=WEIGHT_MAX) => return Ok(()),
            Ok(number) if number > WEIGHT_MAX => {
                format!("The binding key must not be greater than {WEIGHT_MAX}")
            }
            Ok(_) => "The binding key must be greater than 0".to_owned(),
            Err(_) => format!("The binding key must be an integer: <<\"{key}\">>"),
        },
        (ExchangeKind::LocalRandom, _) if !key.is_empty() => {
            format!("Non empty binding '{key}' key not permitted")
        }
        (ExchangeKind::LocalRandom, None) => "Destination not found".to_owned(),
        (ExchangeKind::LocalRandom, Some(kind @ (QueueKind::Quorum | QueueKind::Stream))) => {
            let kind = kind.name();
            format!("Queue type rabbit_{kind}_queue not valid for this exchange type")
        }
        _ => return Ok(()),
    };
    Err(Exception::precondition(text))
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::ids::ShardId;

    use super::*;
    use crate::ids::QueueId;
    use crate::topology::Destination;

    fn chooser(kind: ExchangeKind, arguments: &FieldTable, weights: &[&str]) -> BindingSelector {
        let mut chooser = BindingSelector::new(kind, arguments);
        for (at, weight) in weights.iter().enumerate() {
            chooser.insert(weight.as_bytes(), link(at as u64));
        }
        chooser
    }

    fn link(number: u64) -> Link {
        let destination = Destination {
            shard: ShardId(1),
            queue: QueueId(number),
        };
        Link::of(Target::Queue(destination), number)
    }

    fn queue_of(chooser: &BindingSelector, key: u32, properties: &[u8]) -> u64 {
        let properties = Properties::from_raw(properties);
        let draw = mix(7, u64::from(key));
        match chooser.choose(key.to_string().as_bytes(), properties, draw) {
            Some(Target::Queue(to)) => to.queue.0,
            _ => unreachable!("there are queues"),
        }
    }

    #[test]
    fn shares_follow_the_weights_and_survive_the_removal_of_a_binding() {
        let none = FieldTable::new();
        let mut hash = chooser(ExchangeKind::ConsistentHash, &none, &["1", "2", "1", "4"]);
        let before: Vec<u64> = (0..8000).map(|key| queue_of(&hash, key, &[0, 0])).collect();
        for (queue, share) in [(0, 1000), (1, 2000), (2, 1000), (3, 4000)] {
            let count = before.iter().filter(|it| **it == queue).count();
            assert!(count.abs_diff(share) < share / 8, "{queue} has {count}");
        }
        hash.remove(&link(2));
        for (key, queue) in before.into_iter().enumerate() {
            let now = queue_of(&hash, key as u32, &[0, 0]);
            assert!(
                now == queue || queue == 2,
                "{key} went from {queue} to {now}"
            );
        }
    }

    #[test]
    fn random_and_modulus_exchanges_reach_every_binding() {
        for kind in [ExchangeKind::Random, ExchangeKind::ModulusHash] {
            let chooser = chooser(kind, &FieldTable::new(), &["", "a", ""]);
            let mut counts = [0; 3];
            for key in 0..3000 {
                counts[queue_of(&chooser, key, &[0, 0]) as usize] += 1;
            }
            assert!(
                counts.iter().all(|it| (800..1200).contains(it)),
                "{counts:?}"
            );
        }
        let empty = BindingSelector::new(ExchangeKind::Random, &FieldTable::new());
        assert!(empty.choose(b"", Properties::EMPTY, 5).is_none());
    }

    #[test]
    fn only_the_configured_header_or_property_is_hashed() {
        let by_header = FieldTable::new().with("hash-header", "user");
        let hash = chooser(ExchangeKind::ConsistentHash, &by_header, &["1"; 9]);
        let headers = FieldTable::new().with("user", "ann");
        let ann = Properties::EMPTY.edit().headers_from(&headers).finish();
        let queues = (0..50).map(|key| queue_of(&hash, key, &ann));
        assert!(queues.clone().all(|it| Some(it) == queues.clone().next()));
        assert!(!hash.depends_only_on_key());
    }

    #[test]
    fn invalid_arguments_and_bindings_are_refused() {
        let text = |result: Result<(), Exception>| result.map_err(|it| it.text);
        let both = FieldTable::new()
            .with("hash-header", "a")
            .with("hash-property", "message_id");
        let exclusive = "hash-header and hash-property are mutually exclusive";
        assert_eq!(text(check_exchange(&both)), Err(exclusive.to_owned()));
        let other = FieldTable::new().with("hash-property", "app_id");
        let unsupported = "Unsupported property: app_id".to_owned();
        assert_eq!(text(check_exchange(&other)), Err(unsupported));
        let (hash, local) = (ExchangeKind::ConsistentHash, ExchangeKind::LocalRandom);
        let (classic, quorum) = (Some(QueueKind::Classic), Some(QueueKind::Quorum));
        for (kind, key, to, expected) in [
            (hash, "7", quorum, ""),
            (hash, "7", None, ""),
            (hash, "0", classic, "The binding key must be greater than 0"),
            (
                hash,
                "x",
                classic,
                "The binding key must be an integer: <<\"x\">>",
            ),
            (
                hash,
                "10001",
                classic,
                "The binding key must not be greater than 10000",
            ),
            (local, "", classic, ""),
            (
                local,
                "x",
                classic,
                "Non empty binding 'x' key not permitted",
            ),
            (
                local,
                "",
                quorum,
                "Queue type rabbit_quorum_queue not valid for this exchange type",
            ),
            (local, "", None, "Destination not found"),
            (ExchangeKind::Random, "x", quorum, ""),
        ] {
            let found = text(check_binding(kind, key.as_bytes(), to));
            assert_eq!(found.err().unwrap_or_default(), expected, "{kind:?} {key}");
        }
    }
}
