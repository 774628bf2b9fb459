//! Finds the queues whose ordered groups stay blocked, or are not kept in order.

use warren_broker_core::definitions::delivery_rate::THROTTLES_SINCE;
use warren_broker_core::definitions::mqtt;
use warren_broker_core::definitions::policy_settings::{has_upstream, suits};
use warren_broker_core::shard::stats::QueueLevels;
use warren_broker_core::topology::{Queue, Topology};

use super::kinds::Kind;

/// A problem of a queue's groups.
pub(super) struct GroupProblem {
    pub(super) kind: Kind,
    pub(super) detail: String,
    pub(super) since_ms: Option<u64>,
}

/// `stuck_after_seconds` is 0 if it is unknown.
pub(super) fn problem(
    (topology, queue): (&Topology, &Queue),
    levels: &QueueLevels,
    stuck_after_seconds: u64,
    now_ms: u64,
) -> Option<GroupProblem> {
    // A node of an earlier version cannot read a report with these kinds.
    if topology.cluster_version() < THROTTLES_SINCE {
        return None;
    }
    let since = levels.groups.blocked_since;
    let seconds = (now_ms / 1000).saturating_sub(since);
    if since > 0 && stuck_after_seconds > 0 && seconds >= stuck_after_seconds {
        return Some(GroupProblem {
            kind: Kind::GroupBlocked,
            detail: format!("One message has blocked the later ones of its group for {seconds} s"),
            since_ms: Some(since * 1000),
        });
    }
    Some(GroupProblem {
        kind: Kind::OrderNotKept,
        detail: broken_order(topology, queue)?,
        since_ms: None,
    })
}

fn broken_order(topology: &Topology, queue: &Queue) -> Option<String> {
    let vhost = topology.vhost(&queue.vhost)?;
    let mut ordering = vhost.policies().ordering().peekable();
    if ordering.peek().is_none() && queue.row.arguments.is_empty() {
        return None;
    }
    let applied = || vhost.queue_policy(&queue.name, queue.row.kind);
    if vhost.has_ordered_groups(queue) {
        let federating = applied().filter(|it| has_upstream(&it.row.definition))?;
        return Some(format!(
            "The policy '{}' federates the queue, so the upstream's workers can process the same \
             groups",
            federating.name
        ));
    }
    let policy = ordering
        .find(|it| it.row.apply_to.takes_queue(queue.row.kind) && it.matches(&queue.name))?;
    // MQTT defines the order of a session, and a queue's own arguments are a deliberate choice.
    if mqtt::client_of(&queue.name).is_some() || queue.row.arguments.get("x-group-by").is_some() {
        return None;
    }
    let why = match suits(&policy.row.definition, queue.row.kind) {
        true => format!("the policy '{}' has precedence", applied()?.name),
        false => format!(
            "it has a key that a {} queue does not support",
            queue.row.kind.name()
        ),
    };
    Some(format!(
        "The policy '{}' would order the queue's groups, but does not apply, because {why}",
        policy.name
    ))
}
