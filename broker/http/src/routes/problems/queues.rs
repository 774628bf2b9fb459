//! Problems of single queues.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker_core::definitions::{Overflow, QueueKind};
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::{Queue, Vhost};
use warren_runtime::broker::statistics::View;
use warren_runtime::broker::statistics::history::{Figure, Past, Range, Series};

use super::Problem;
use crate::names;
use crate::routes::queue_lists::state_of;

/// A backlog is growing if it has grown between all of these samples.
pub(super) const TREND: Range = Range {
    age_millis: 45_000,
    step_millis: 15_000,
};
const BACKLOG_MIN: u64 = 100;
const QUEUES_PER_KIND: usize = 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Unavailable,
    Full,
    Growing,
    NoConsumers,
}

/// Adds the largest problems of each kind to `problems`, and returns how many it has omitted.
pub(super) fn find(
    view: &View,
    vhosts: &[Arc<Vhost>],
    history: (&Past, u64),
    problems: &mut Vec<Problem>,
) -> usize {
    let mut found = Vec::new();
    let vhosts = BTreeMap::from_iter(vhosts.iter().map(|it| (&**it.name(), it)));
    let topology = &view.topology;
    // Only a queue that has ready messages or no leader can have a problem.
    let backlogs = view.column(|it| it.ready).into_keys();
    let shards = topology.queue_counts().map(|(shard, _)| shard);
    let unled = shards.filter(|it| view.leader(*it).is_none_or(|node| node.queues.is_none()));
    let unled = unled.flat_map(|shard| topology.queues_of_shard(shard, QueueId(0)));
    for queue in backlogs.filter_map(|id| topology.queue(id)).chain(unled) {
        if let Some(vhost) = vhosts.get(&*queue.vhost).filter(|_| !queue.is_own()) {
            found.extend(check(view, vhost, queue, history).map(|it| (it, queue)));
        }
    }
    found.sort_unstable_by_key(|((kind, messages), queue)| (*kind, Reverse(*messages), queue.id()));
    let mut omitted = 0;
    for same in found.chunk_by(|(a, _), (b, _)| a.0 == b.0) {
        omitted += same.len().saturating_sub(QUEUES_PER_KIND);
        problems.extend(
            same.iter()
                .take(QUEUES_PER_KIND)
                .map(|(finding, queue)| describe(*finding, queue)),
        );
    }
    omitted
}

/// The queue's most urgent problem, with the number of messages that it concerns.
fn check(
    view: &View,
    vhost: &Vhost,
    queue: &Queue,
    (past, now): (&Past, u64),
) -> Option<(Kind, u64)> {
    let Some(levels) = view.levels(queue) else {
        return (state_of(view, queue.row.shard) != "running").then_some((Kind::Unavailable, 0));
    };
    // The messages of a stream are its history, and no backlog.
    let ready = Some(levels.ready).filter(|it| *it > 0 && queue.row.kind != QueueKind::Stream)?;
    let options = view.topology.options(queue);
    let reaches = |value, limit: Option<u64>| limit.is_some_and(|limit| value >= limit);
    let is_at_limit = reaches(ready, options.max_length)
        || reaches(
            levels.bytes - levels.unacked_bytes(),
            options.max_length_bytes,
        );
    if (is_at_limit && options.overflow != Overflow::DropHead)
        || reaches(ready, vhost.intake(queue, None).slows_at)
    {
        return Some((Kind::Full, ready));
    }
    if levels.consumers == 0 {
        // A retry queue has no consumers by design: its messages expire into another queue.
        let is_retry_queue = options.message_ttl.is_some() && options.dead_letters.is_some();
        return (!is_retry_queue).then_some((Kind::NoConsumers, ready));
    }
    let samples = past.samples(
        (&[Series::Queue(queue.id()).key()], &[Figure::READY]),
        ready,
        now,
        TREND,
    );
    Some((Kind::Growing, steady_growth(&samples)?))
}

fn steady_growth(newest_first: &[(u64, u64)]) -> Option<u64> {
    let ((_, newest), (_, oldest)) = (newest_first.first()?, newest_first.last()?);
    (*newest >= BACKLOG_MIN && newest_first.is_sorted_by(|a, b| a.1 > b.1)).then(|| newest - oldest)
}

fn describe((kind, count): (Kind, u64), queue: &Queue) -> Problem {
    let messages = format!("{count} message{}", if count == 1 { "" } else { "s" });
    let (kind, cause) = match kind {
        Kind::Unavailable => (
            "queue-unavailable",
            "No reachable node leads this queue.".to_owned(),
        ),
        Kind::Full => (
            "queue-full",
            format!("It is at its limit with {messages}, so publishes are rejected or slowed."),
        ),
        Kind::Growing => (
            "backlog-growing",
            format!("Its consumers fell behind by {messages} in the last minute."),
        ),
        Kind::NoConsumers => (
            "no-consumers",
            format!("It has {messages} ready, and no consumer is subscribed."),
        ),
    };
    Problem {
        vhost: Some(queue.vhost.to_string()),
        name_encoded: names::encoded(&queue.name),
        ..Problem::new(kind, "queue", Some(names::text(&queue.name)), cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bursts_and_small_backlogs_do_not_count_as_growth() {
        let growth = |ready: [u64; 4]| steady_growth(&ready.map(|it| (0, it)));
        assert_eq!(growth([400, 300, 200, 100]), Some(300));
        assert_eq!(growth([9000, 0, 0, 0]), None);
        assert_eq!(growth([4, 3, 2, 1]), None);
    }
}
