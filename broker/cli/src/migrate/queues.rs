//! The queues of either cluster, and which of them can be moved.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use anyhow::{Result, bail};
use serde_json::Value;

use warren_api::admin_v1 as proto;

const STREAM: &str =
    "is a stream, which is copied only into this cluster and with `move --streams`";

/// By vhost and name.
pub(super) type Queues = BTreeMap<(String, String), Queue>;

#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    /// Ready and unacknowledged. `None` if the cluster has not reported them.
    pub(super) messages: Option<u64>,
    pub(super) consumers: u64,
    pub(super) arguments: Value,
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
        Self {
            messages: queue["messages"].as_u64(),
            consumers: queue["consumers"].as_u64().unwrap_or(0),
            arguments: queue["arguments"].clone(),
            is_quorum: queue["type"] == "quorum",
            is_stream: queue["type"] == "stream",
            retained: None,
            obstacle: match queue["type"] == "stream" {
                true => Some(STREAM),
                false => obstacle(flags, &queue["arguments"]),
            },
        }
    }

    pub(super) fn of_proto(queue: &proto::Queue) -> Self {
        let arguments = serde_json::from_str(&queue.arguments).unwrap_or_default();
        Self {
            messages: queue.counts.map(|it| it.ready + it.unacked),
            consumers: queue.counts.map_or(0, |it| it.consumers.into()),
            is_quorum: queue.kind == "quorum",
            is_stream: queue.kind == "stream",
            retained: None,
            obstacle: match str::from_utf8(&queue.name) {
                Ok(name) if name.starts_with("amq.") => Some("has a reserved name"),
                Ok(_) if queue.kind == "stream" => Some(STREAM),
                Ok(_) => obstacle(
                    [queue.durable, queue.auto_delete, queue.exclusive],
                    &arguments,
                ),
                Err(_) => Some("has a name that is not UTF-8"),
            },
            arguments,
        }
    }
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
pub(super) fn select_streams(queues: &mut Queues, is_selected: impl Fn(&(String, String)) -> bool) {
    let streams = queues.iter_mut().filter(|it| it.1.obstacle == Some(STREAM));
    for (_, stream) in streams.filter(|it| is_selected(it.0)) {
        stream.retained = stream.messages;
        (stream.obstacle, stream.messages, stream.consumers) = (None, Some(0), 0);
    }
}

/// Fails unless the copy of each stream that has no shovel yet is an empty stream.
pub(super) fn require_empty_streams(
    from: &Queues,
    to: &Queues,
    has_shovel: impl Fn(&(String, String)) -> bool,
) -> Result<()> {
    let mut new = movable(from).filter(|(key, it)| it.is_stream && !has_shovel(key));
    let is_empty = |it: &Queue| it.is_stream && it.messages == Some(0);
    match new.find(|it| !to.get(it.0).is_some_and(is_empty)) {
        Some(((vhost, name), _)) => bail!(
            "'{name}' in vhost '{vhost}' must be an empty stream in this cluster, because the \
             history would follow its messages; delete it and run `warren migrate definitions`"
        ),
        None => Ok(()),
    }
}

/// A sentence for each copy of a stream that is shorter or longer than its source, as `order` says.
pub(super) fn uneven_streams(from: &Queues, to: &Queues, order: Ordering) -> Vec<String> {
    let streams = movable(from).filter(|it| it.1.is_stream);
    let uneven = streams.filter_map(|(key @ (vhost, name), stream)| {
        let copied = to.get(key).and_then(|it| it.messages).unwrap_or(0);
        let retained = stream.retained.filter(|it| copied.cmp(it) == order)?;
        Some(format!(
            "stream '{name}' in vhost '{vhost}' has {retained} messages at the source, and \
             {copied} here"
        ))
    });
    uneven.collect()
}

pub(super) fn movable(queues: &Queues) -> impl Iterator<Item = (&(String, String), &Queue)> {
    queues.iter().filter(|it| it.1.obstacle.is_none())
}

/// A sentence for each queue that has messages and cannot be moved.
pub(super) fn unmovable(queues: &Queues) -> impl Iterator<Item = String> {
    queues.iter().filter_map(|((vhost, name), queue)| {
        let (reason, messages) = (queue.obstacle?, queue.messages.filter(|it| *it > 0)?);
        Some(format!(
            "queue '{name}' in vhost '{vhost}' {reason}, so its {messages} messages are not moved"
        ))
    })
}

/// Fails unless every movable queue of `from` also exists in `to`.
pub(super) fn require_copies(from: &Queues, to: &Queues) -> Result<()> {
    match movable(from).find(|it| !to.contains_key(it.0)) {
        Some(((vhost, name), _)) => bail!(
            "queue '{name}' in vhost '{vhost}' does not exist in this cluster; run `warren migrate \
             definitions`, or declare the queue"
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
}
