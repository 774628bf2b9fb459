//! The queues of either cluster, and which of them can be moved.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use serde_json::Value;

use warren_api::admin_v1 as proto;

/// By vhost and name.
pub(super) type Queues = BTreeMap<(String, String), Queue>;

#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    /// Ready and unacknowledged. `None` if the cluster has not reported them.
    pub(super) messages: Option<u64>,
    pub(super) consumers: u64,
    pub(super) arguments: Value,
    pub(super) is_quorum: bool,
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
            obstacle: match queue["type"] == "stream" {
                true => Some("is a stream"),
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
            obstacle: match str::from_utf8(&queue.name) {
                Ok(name) if name.starts_with("amq.") => Some("has a reserved name"),
                Ok(_) if queue.kind == "stream" => Some("is a stream"),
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
