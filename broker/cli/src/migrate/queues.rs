//! The queues of either cluster, and which of them can be moved.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use serde_json::Value;
use warren_broker_model::definitions::mqtt::{MARKER, StoreName, client_of};

use super::held;
use warren_api::admin_v1 as proto;

const STREAM: &str =
    "is a stream, which is copied only into this cluster and with `move --streams`";
const RESERVED: &str = "has a reserved name";

/// The vhost and the name of a queue.
pub(super) type Key = (String, String);
pub(super) type Queues = BTreeMap<Key, Queue>;

/// A count is `None` if the cluster has not reported it.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    /// Ready and unacknowledged messages, and pending dead letters.
    pub(super) messages: Option<u64>,
    /// The ready messages, from a passive declare. Unlike statistics, they are exact.
    pub(super) ready: Option<u64>,
    pub(super) consumers: Option<u64>,
    /// Differs from that of every earlier queue of this name. Only this cluster reports it.
    pub(super) id: Option<u64>,
    /// All messages that the queue has ever stored. Only this cluster reports them.
    pub(super) stored: Option<u64>,
    /// The part of `stored` that migrations have moved directly into the queue.
    pub(super) migrated: Option<u64>,
    pub(super) arguments: Value,
    pub(super) policy: String,
    pub(super) operator_policy: String,
    pub(super) is_quorum: bool,
    pub(super) is_stream: bool,
    /// The length of a stream that is being copied.
    pub(super) retained: Option<u64>,
    /// Why the queue's messages cannot be moved.
    pub(super) obstacle: Option<&'static str>,
}

impl Queue {
    /// Reads an entry of `GET /api/queues`.
    pub(super) fn of_json(queue: &Value) -> Self {
        let flags = ["durable", "auto_delete", "exclusive"].map(|it| queue[it] == true);
        let text = |field: &str| queue[field].as_str().unwrap_or_default().to_owned();
        Self {
            messages: queue["messages"].as_u64(),
            consumers: queue["consumers"].as_u64(),
            arguments: queue["arguments"].clone(),
            policy: text("policy"),
            operator_policy: text("operator_policy"),
            is_quorum: queue["type"] == "quorum",
            is_stream: queue["type"] == "stream",
            obstacle: match queue["type"] == "stream" {
                true => Some(STREAM),
                false => obstacle(flags, &queue["arguments"]),
            },
            ..Self::default()
        }
    }

    pub(super) fn of_proto(status: &proto::QueueStatus, queue: &proto::Queue) -> Self {
        let arguments = serde_json::from_str(&queue.arguments).unwrap_or_default();
        Self {
            messages: queue
                .counts
                .map(|it| it.ready + it.unacked + status.pending_dead_letters),
            consumers: queue.counts.map(|it| it.consumers.into()),
            id: status.id,
            stored: status.stored,
            migrated: status.migrated,
            policy: queue.policy.clone(),
            operator_policy: queue.operator_policy.clone(),
            is_quorum: queue.kind == "quorum",
            is_stream: queue.kind == "stream",
            obstacle: match str::from_utf8(&queue.name) {
                Ok(name) if name.starts_with("amq.") => Some(RESERVED),
                Ok(_) if queue.kind == "stream" => Some(STREAM),
                Ok(_) => obstacle(
                    [queue.durable, queue.auto_delete, queue.exclusive],
                    &arguments,
                ),
                Err(_) => Some("has a name that is not UTF-8"),
            },
            arguments,
            ..Self::default()
        }
    }

    /// Takes the counts from the response to a passive declare.
    pub(super) fn set_declared(&mut self, messages: u64, consumers: u64) {
        match self.is_stream {
            true => self.retained = Some(messages),
            false => (self.ready, self.consumers) = (Some(messages), Some(consumers)),
        }
    }
}

/// Marks the server-named queues of a RabbitMQ as unmovable. The import skips them, and no client
/// can declare their names.
pub(super) fn exclude_reserved_names(queues: &mut Queues) {
    let reserved = queues.iter_mut().filter(|it| it.0.1.starts_with("amq."));
    for (_, queue) in reserved.filter(|it| it.1.obstacle.is_none() || it.1.is_stream) {
        queue.obstacle = Some(RESERVED);
    }
}

pub(super) fn title((vhost, name): &Key) -> String {
    format!("queue '{name}' in vhost '{vhost}'")
}

fn obstacle(
    [durable, auto_delete, exclusive]: [bool; 3],
    arguments: &Value,
) -> Option<&'static str> {
    let reasons = [
        (exclusive, "is exclusive"),
        // The shovel's consumer would keep the queue alive, or delete it by disconnecting.
        (auto_delete, "is auto-delete"),
        (!durable, "is not durable"),
        (
            !arguments["x-internal-purpose"].is_null(),
            "belongs to a link of another broker",
        ),
    ];
    reasons.into_iter().find(|it| it.0).map(|it| it.1)
}

/// Makes the selected streams movable. Copying does not empty a stream, and its consumers take
/// nothing from the shovel, so neither is counted.
pub(super) fn select_streams(queues: &mut Queues, is_selected: impl Fn(&Key) -> bool) {
    let streams = queues.iter_mut().filter(|it| it.1.obstacle == Some(STREAM));
    for (_, stream) in streams.filter(|it| is_selected(it.0)) {
        stream.retained = stream.messages;
        (stream.obstacle, stream.messages, stream.consumers) = (None, Some(0), Some(0));
    }
}

/// Fails unless the copy of each stream that has no shovel yet is an empty stream. `finishing` has
/// the vhosts in which `finish` was interrupted.
pub(super) fn require_empty_streams(
    from: &Queues,
    to: &Queues,
    has_shovel: impl Fn(&Key) -> bool,
    finishing: &BTreeSet<String>,
) -> Result<()> {
    let mut new = movable(from).filter(|(key, it)| it.is_stream && !has_shovel(key));
    let is_empty = |it: &Queue| it.is_stream && it.messages == Some(0);
    match new.find(|it| !to.get(it.0).is_some_and(is_empty)) {
        Some(((vhost, name), _)) if finishing.contains(vhost) => bail!(
            "`warren migrate finish` was interrupted in vhost '{vhost}'; keep the stream '{name}', \
             and run `finish` again"
        ),
        Some(((vhost, name), _)) => bail!(
            "'{name}' in vhost '{vhost}' must be an empty stream in this cluster, because the \
             history would follow its messages. If an earlier migration has copied it, keep it and \
             leave out --streams. Only if you do not need its messages, delete it and run `warren \
             migrate definitions`"
        ),
        None => Ok(()),
    }
}

/// A sentence for each copy of a stream that is shorter or longer than its source, as `order` says.
pub(super) fn uneven_streams(from: &Queues, to: &Queues, order: Ordering) -> Vec<String> {
    let streams = movable(from).filter(|it| it.1.is_stream);
    let uneven = streams.filter_map(|(key @ (vhost, name), stream)| {
        let copied = to.get(key).map_or(Some(0), |it| it.messages)?;
        let retained = stream.retained.filter(|it| copied.cmp(it) == order)?;
        Some(format!(
            "stream '{name}' in vhost '{vhost}' has {retained} messages at the source, and \
             {copied} here"
        ))
    });
    uneven.collect()
}

pub(super) fn movable(queues: &Queues) -> impl Iterator<Item = (&Key, &Queue)> {
    queues.iter().filter(|it| it.1.obstacle.is_none())
}

/// An MQTT session continues from its moved queue, without its record in such a store.
fn is_session_store(name: &str) -> bool {
    matches!(
        StoreName::parse(name.as_bytes()),
        Some(StoreName::Sessions(_))
    )
}

/// The queues whose messages stay at the origin, each with the reason.
fn left_behind(queues: &Queues) -> impl Iterator<Item = (&Key, &Queue, &'static str)> {
    let others = queues
        .iter()
        .filter(|(key, _)| !held::passes_messages_on(&key.1) && !is_session_store(&key.1));
    others.filter_map(|(key, queue)| Some((key, queue, queue.obstacle?)))
}

/// A sentence for each queue that has messages and cannot be moved.
pub(super) fn unmovable(queues: &Queues) -> impl Iterator<Item = String> {
    left_behind(queues).filter_map(|(key, queue, reason)| {
        let (title, messages) = (title(key), queue.messages.filter(|it| *it > 0)?);
        Some(format!(
            "{title} {reason}, so its {messages} messages are not moved"
        ))
    })
}

/// One sentence for all queues that cannot be moved and may have messages.
pub(super) fn unmovable_of_unknown_length(queues: &Queues) -> Option<String> {
    let mut unknown = left_behind(queues).filter(|it| it.1.messages.is_none());
    let (first, ..) = unknown.next()?;
    Some(format!(
        "{} queues that are not moved have an unknown length, such as {}",
        unknown.count() + 1,
        title(first)
    ))
}

/// Fails unless every movable queue of `from` also exists in `to`.
pub(super) fn require_copies(from: &Queues, to: &Queues) -> Result<()> {
    match movable(from).find(|(key, _)| !to.contains_key(key)) {
        Some(((vhost, name), _)) => bail!(
            "queue '{name}' in vhost '{vhost}' does not exist in this cluster; run `warren migrate \
             definitions`, or declare the queue"
        ),
        None => Ok(()),
    }
}

/// Fails if a movable queue belongs to an MQTT session or group. Moving back replaces routing keys.
pub(super) fn require_no_mqtt(from: &Queues) -> Result<()> {
    let found = movable(from).find(|(key, queue)| {
        client_of(key.1.as_bytes()).is_some() || !queue.arguments[MARKER].is_null()
    });
    match found {
        Some((key, _)) => bail!(
            "{} belongs to MQTT subscribers, and its messages would get the queue's name as their \
             topic; stop the MQTT publishers, let the subscribers empty their queues, and then add \
             --ignore-mqtt-topics",
            title(key)
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn queues_of_mqtt_sessions_and_groups_prevent_moving_back() {
        for (name, arguments, is_refused) in [
            ("orders", json!({}), false),
            ("mqtt-subscription-aqos1", json!({}), true),
            ("mqtt-share-g/t", json!({ "x-mqtt": true }), true),
        ] {
            let queue = Queue::of_json(&json!({ "durable": true, "arguments": arguments }));
            let from = Queues::from([(("v".to_owned(), name.to_owned()), queue)]);
            assert_eq!(require_no_mqtt(&from).is_err(), is_refused, "{name}");
        }
    }

    #[test]
    fn copy_of_a_stream_is_compared_with_the_length_of_its_source() {
        let of_length = |messages: u64| {
            let stream = Queue::of_json(&json!({ "type": "stream", "messages": messages }));
            Queues::from([(Default::default(), stream)])
        };
        let mut from = of_length(5);
        select_streams(&mut from, |_| true);
        let count = |copied, order| uneven_streams(&from, &of_length(copied), order).len();
        assert_eq!([4, 5, 6].map(|it| count(it, Ordering::Less)), [1, 0, 0]);
        assert_eq!([4, 5, 6].map(|it| count(it, Ordering::Greater)), [0, 0, 1]);
    }

    #[test]
    fn durable_server_named_queue_of_rabbitmq_is_reported_and_needs_no_copy() {
        let queue = Queue::of_json(&json!({ "durable": true, "messages": 5 }));
        let mut from = Queues::from([(("v".to_owned(), "amq.gen-1".to_owned()), queue)]);
        exclude_reserved_names(&mut from);
        require_copies(&from, &Queues::new()).unwrap();
        let text = unmovable(&from).next().unwrap();
        assert!(text.contains("reserved name, so its 5 messages"), "{text}");
    }

    #[test]
    fn finished_copy_of_a_stream_is_to_be_kept_after_an_interrupted_finish() {
        let stream = Queue::of_json(&json!({ "type": "stream", "messages": 5 }));
        let to = Queues::from([(Key::default(), stream)]);
        let mut from = to.clone();
        select_streams(&mut from, |_| true);
        let finishing = BTreeSet::from([String::new()]);
        let error = require_empty_streams(&from, &to, |_| false, &finishing).unwrap_err();
        let advice = error.to_string();
        assert!(advice.contains("run `finish` again") && !advice.contains("delete"));
    }
}
