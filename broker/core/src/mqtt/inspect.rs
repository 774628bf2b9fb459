//! Shows MQTT's queues, bindings and stored messages to operators as sessions, subscriptions and
//! publishes.
//!
//! The searches read a whole vhost, so callers run them on a background thread.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use warren_protocol::mqtt::{QoS, SubscriptionOptions, topic};

use super::convert::{Buffers, StoredMessage};
use super::subscriptions::{Subscription, binding_key};
use super::{MqttOptions, keys};
use crate::auth::access::{Access, Resource};
use crate::auth::need::{Need, OwnedNeed};
use crate::definitions::mqtt::{
    CLIENT_ID, addressed_client, client_of_clean_queue, is_anonymous_clean_queue, is_session_name,
    session_queue,
};
use crate::definitions::{DestinationKind, QueueKind};
use crate::glob;
use crate::message::MessageParts;
use crate::shard::mqtt::SessionSummary;
use crate::topology::{Queue, Topology, Vhost};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedSubscription {
    /// The filter as the client sent it, including `$share/GROUP/`.
    pub filter: Box<str>,
    pub options: SubscriptionOptions,
    /// The subscription identifier, or 0.
    pub id: u32,
}

/// A will or a retained message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedMessage<'a> {
    pub topic: String,
    pub qos: QoS,
    pub retain: bool,
    pub payload: &'a [u8],
}

/// The client ids that a search considers.
#[derive(Clone, Copy, Debug)]
pub struct IdRange<'a> {
    /// A [`glob`] pattern.
    pub pattern: &'a [u8],
    pub after: &'a [u8],
    /// The greatest id to consider.
    pub last: Option<&'a [u8]>,
    /// The maximum number of ids. The lowest ones are returned.
    pub limit: usize,
}

/// The lowest ids that a search has found so far.
struct Lowest<'a, 'r> {
    range: IdRange<'r>,
    ids: BTreeSet<&'a [u8]>,
    /// The greatest of the ids, once they have reached the limit.
    greatest: Option<&'a [u8]>,
}

impl<'a, 'r> Lowest<'a, 'r> {
    fn new(range: IdRange<'r>) -> Self {
        Self {
            range,
            ids: BTreeSet::new(),
            greatest: None,
        }
    }

    /// A queue's name can have any bytes, but client ids and the positions of pages are text.
    fn admits(&self, id: &[u8]) -> bool {
        self.greatest.is_none_or(|it| id < it)
            && self.range.last.is_none_or(|it| id <= it)
            && id > self.range.after
            && glob::matches(self.range.pattern, id)
            && str::from_utf8(id).is_ok()
    }

    fn insert(&mut self, id: &'a [u8]) {
        self.ids.insert(id);
        if self.ids.len() > self.range.limit {
            self.ids.pop_last();
        }
        if self.ids.len() == self.range.limit {
            self.greatest = self.ids.last().copied();
        }
    }

    fn finish(self) -> Vec<Bytes> {
        self.ids.into_iter().map(Bytes::copy_from_slice).collect()
    }
}

/// The queue of a client's persistent session. After an import, the session has only this queue
/// until its client connects.
#[must_use]
pub fn persistent_queue<'a>(vhost: &'a Vhost, client_id: &[u8]) -> Option<&'a Queue> {
    let queue = vhost.queue(&session_queue(client_id));
    queue.filter(|it| can_hold_session(it))
}

/// RabbitMQ's queue for the subscriptions at QoS 0, which exists until its client connects.
fn second_queue<'a>(vhost: &'a Vhost, client_id: &[u8]) -> Option<&'a Queue> {
    let mut name = session_queue(client_id);
    *name.last_mut()? = b'0';
    vhost.queue(&name).filter(|it| can_hold_session(it))
}

/// The queues that the client's next connection would resume. The queue for QoS 1 comes last.
#[must_use]
pub fn resumable_queues<'a>(vhost: &'a Vhost, client_id: &[u8]) -> Vec<&'a Queue> {
    let second = second_queue(vhost, client_id).into_iter();
    second.chain(persistent_queue(vhost, client_id)).collect()
}

fn can_hold_session(queue: &Queue) -> bool {
    queue.is_kept() && queue.row.kind != QueueKind::Stream
}

/// The queue of a stored session, which has none before its first subscription.
#[must_use]
pub fn queue_of<'a>(topology: &'a Topology, session: &SessionSummary) -> Option<&'a Queue> {
    match session.queue {
        Some(queue) => topology.queue(queue),
        None => {
            let mut owned = topology.queues_owned_by(session.connection?);
            owned.find(|it| it.is_declared_by_mqtt())
        }
    }
}

/// The ids of the clients that have [`resumable_queues`] which are not `is_known`, ascending.
#[must_use]
pub fn clients_with_queue(
    vhost: &Vhost,
    range: IdRange<'_>,
    is_known: impl Fn(&Queue) -> bool,
) -> Vec<Bytes> {
    let mut lowest = Lowest::new(range);
    for queue in vhost.queues() {
        if let Some((id, _)) = addressed_client(&queue.name)
            && lowest.admits(id)
            && can_hold_session(queue)
            && !is_known(queue)
        {
            lowest.insert(id);
        }
    }
    lowest.finish()
}

/// The ids of the clients with a subscription that shares a topic with this filter, ascending.
#[must_use]
pub fn subscribers(
    vhost: &Vhost,
    filter: &str,
    range: IdRange<'_>,
    options: &MqttOptions,
) -> Vec<Bytes> {
    let (key, mut lowest) = (binding_key(filter, options), Lowest::new(range));
    let (group, filter) = topic::split_shared(filter);
    for binding in vhost.bindings() {
        let name = &binding.destination;
        if binding.destination_kind == DestinationKind::Queue
            && is_session_name(name)
            && let Some(id) = client_of_queue(vhost, name)
            && lowest.admits(id)
            && overlap(&key, &binding.routing_key, b'.', b"*")
            && let Some(queue) = vhost.queue(name)
            && let Some(it) = Subscription::from_binding(&binding, queue, options)
            && let (own_group, own) = topic::split_shared(&it.filter)
            && group.is_none_or(|_| group == own_group)
            && filters_overlap(filter, own)
            // The queue outlives the decoded binding.
            && let Some(id) = client_of_queue(vhost, &queue.name)
        {
            lowest.insert(id);
        }
    }
    lowest.finish()
}

fn client_of_queue<'a>(vhost: &'a Vhost, queue: &'a [u8]) -> Option<&'a [u8]> {
    if is_anonymous_clean_queue(queue)
        && let Some(found) = vhost.queue(queue)
        && found.row.is_exclusive()
        && found.is_declared_by_mqtt()
    {
        return found.row.arguments.get(CLIENT_ID)?.as_long_str();
    }
    let addressed = addressed_client(queue).map(|it| it.0);
    match (addressed, client_of_clean_queue(queue)) {
        (Some(_), Some(clean)) if vhost.queue(queue)?.row.is_exclusive() => Some(clean),
        (persistent, clean) => persistent.or(clean),
    }
}

/// Whether a topic exists that both filters match.
fn filters_overlap(a: &str, b: &str) -> bool {
    let hides =
        |filter: &str, other: &str| filter.starts_with(['+', '#']) && other.starts_with('$');
    !hides(a, b) && !hides(b, a) && overlap(a.as_bytes(), b.as_bytes(), b'/', b"+")
}

/// Compares two filters, or their binding keys, level by level. `any` matches one level.
fn overlap(a: &[u8], b: &[u8], separator: u8, any: &[u8]) -> bool {
    let is_separator = |it: &u8| *it == separator;
    let (mut a, mut b) = (a.split(is_separator), b.split(is_separator));
    loop {
        match (a.next(), b.next()) {
            (Some(b"#"), _) | (_, Some(b"#")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || a == any || b == any => {}
            _ => return false,
        }
    }
}

/// The subscriptions of a session's queue and of its imported queue for QoS 0, ordered by filter.
#[must_use]
pub fn subscriptions(
    vhost: &Vhost,
    queue: &Queue,
    options: &MqttOptions,
) -> Vec<ListedSubscription> {
    let second = addressed_client(&queue.name).and_then(|it| second_queue(vhost, it.0));
    let mut newest = BTreeMap::new();
    for source in second.into_iter().chain([queue]) {
        let is_second = second.is_some_and(|it| it.id() == source.id());
        let mut bindings =
            Vec::from_iter(vhost.bindings_of_destination(DestinationKind::Queue, &source.name));
        // An interrupted change of options leaves two bindings, of which the newer one applies.
        bindings.sort_by_key(|it| it.version);
        let bound = bindings.iter();
        for mut it in bound.filter_map(|it| Subscription::from_binding(it, source, options)) {
            if is_second {
                it.options.qos = QoS::AtMostOnce;
            }
            newest.insert(it.filter, (it.options, it.id));
        }
    }
    let listed = newest
        .into_iter()
        .map(|(filter, (options, id))| ListedSubscription {
            filter,
            options,
            id,
        });
    listed.collect()
}

/// Decodes a store's message, whose payload may be truncated.
#[must_use]
pub fn message<'a>(stored: &'a [u8], options: &MqttOptions) -> Option<ListedMessage<'a>> {
    let message = StoredMessage::new(MessageParts::decode(stored)?);
    let mut buffers = Buffers::default();
    message.write_topic(options.sparkplug, &mut buffers);
    Some(ListedMessage {
        topic: buffers.topic,
        qos: message.qos,
        retain: message.native.is_some_and(|it| it.retain),
        payload: message.parts.body,
    })
}

/// The permissions with which an MQTT client subscribes to a filter or publishes to a topic.
#[must_use]
pub fn topic_needs(access: Access, topic: &str, options: &MqttOptions) -> [OwnedNeed; 2] {
    let (exchange, mut key) = (options.exchange.as_bytes(), Vec::new());
    keys::push_routing_key(topic, options.sparkplug, &mut key);
    let topic = Need::Topic {
        access,
        exchange,
        key: &key,
    };
    [Need::Resource(access, Resource::Exchange(exchange)), topic].map(OwnedNeed::from)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    fn filter() -> impl Strategy<Value = String> {
        let levels = vec(select(&["a", "$s", "+"][..]), 0..4);
        (levels, any::<bool>()).prop_map(|(mut levels, is_open)| {
            levels.extend((is_open || levels.is_empty()).then_some("#"));
            levels.join("/")
        })
    }

    #[test]
    fn id_that_is_not_text_is_not_listed() {
        let lowest = Lowest::new(IdRange {
            pattern: b"*",
            after: b"",
            last: None,
            limit: 1,
        });
        assert!(lowest.admits("é".as_bytes()) && !lowest.admits(b"\xff"));
    }

    proptest! {
        #[test]
        fn filters_overlap_if_a_topic_matches_both(a in filter(), b in filter()) {
            let mut topics = vec!["a".to_owned(), "$s".to_owned()];
            for at in 0..6 {
                topics.extend(["a", "$s"].map(|level| format!("{}/{level}", topics[at])));
            }
            let matches = |filter: &str, it: &str| topic::matches(filter.as_bytes(), it.as_bytes());
            let has_common = topics.iter().any(|it| matches(&a, it) && matches(&b, it));
            prop_assert_eq!(filters_overlap(&a, &b), has_common);
            let [a, b] = [a, b].map(|it| binding_key(&it, &MqttOptions::default()));
            prop_assert!(!has_common || overlap(&a, &b, b'.', b"*"));
        }
    }
}
