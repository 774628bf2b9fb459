//! Publishes `queue.policy.updated` and `queue.policy.cleared` for each queue whose policy changes.
//!
//! Invariants:
//! - a policy can match a million queues, so the lane only records the change, and a task publishes
//!   the events in steps;
//! - at most one change per vhost waits. A further change is merged with it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use warren_protocol::FieldTable;

use super::{AUTHOR_HEADER, emit, named, with_policy};
use crate::definitions::{PolicyKind, QueueKind};
use crate::dispatch::work::Work;
use crate::ids::QueueId;
use crate::topology::{Policy, Queue, Topology, Vhost};

/// The number of queues that one step examines.
const STEP_QUEUES: usize = 32;

/// A vhost before and after a change of its policies.
pub struct ChangedPolicies {
    pub(super) before: Arc<Vhost>,
    pub(super) after: Arc<Vhost>,
    pub(super) author: Box<str>,
}

/// The changes whose events are not started yet.
#[derive(Default)]
pub struct WaitingPolicies(BTreeMap<Arc<str>, ChangedPolicies>);

impl fmt::Debug for WaitingPolicies {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_set().entries(self.0.keys()).finish()
    }
}

impl WaitingPolicies {
    pub fn add(&mut self, mut change: ChangedPolicies) {
        let vhost = Arc::clone(change.after.name());
        if let Some(earlier) = self.0.remove(&vhost) {
            change.before = earlier.before;
        }
        self.0.insert(vhost, change);
    }

    pub fn take_next(&mut self) -> Option<ChangedPolicies> {
        self.0.pop_first().map(|(_, change)| change)
    }
}

/// The progress of publishing the events of one change.
pub struct PolicyEvents {
    change: ChangedPolicies,
    /// The queues with lower ids have been examined.
    next: QueueId,
}

impl PolicyEvents {
    #[must_use]
    pub fn new(change: ChangedPolicies) -> Self {
        let next = QueueId(0);
        Self { change, next }
    }

    /// Publishes the events of the next queues. Returns whether further queues remain.
    pub fn step(&mut self, topology: &Topology, now: u64, work: &mut Work) -> bool {
        let mut queues = self.change.after.queues_from(self.next);
        for queue in queues.by_ref().take(STEP_QUEUES) {
            self.next = QueueId(queue.id().0 + 1);
            if let Some((key, headers)) = self.change.event(queue) {
                emit(topology, key, headers, now, work);
            }
        }
        queues.next().is_some()
    }
}

impl ChangedPolicies {
    fn event(&self, queue: &Queue) -> Option<(&'static str, FieldTable)> {
        let [before, after] = [&self.before, &self.after].map(|it| policies_of(it, queue));
        let mut pairs = before.into_iter().zip(after);
        let (_, current) = pairs.find(|(before, after)| {
            before.map(|it| (&it.name, &it.row)) != after.map(|it| (&it.name, &it.row))
        })?;
        let module = match queue.row.kind {
            QueueKind::Classic => "rabbit_classic_queue",
            QueueKind::Quorum => "rabbit_quorum_queue",
            QueueKind::Stream => "rabbit_stream_queue",
        };
        let headers = named(&queue.name, &queue.vhost)
            .with("type", module)
            .with(AUTHOR_HEADER, &*self.author);
        Some(match current {
            Some(it) => ("queue.policy.updated", with_policy(headers, &it.row)),
            None => ("queue.policy.cleared", headers),
        })
    }
}

/// The user policy and the operator policy that apply to the queue.
fn policies_of<'a>(vhost: &'a Vhost, queue: &Queue) -> [Option<&'a Arc<Policy>>; 2] {
    let [user, operator] = vhost.policy_names(queue);
    [(PolicyKind::User, user), (PolicyKind::Operator, operator)]
        .map(|(kind, name)| vhost.policies().get(kind, name?))
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::ids::ShardId;

    use super::*;
    use crate::definitions::{ApplyTo, PolicyKey, PolicyRow, QueueKey, QueueRow};
    use crate::definitions::{VhostKey, VhostRow};

    /// A vhost with the queues `a` and `b`, and a policy with this pattern.
    fn vhost(pattern: Option<&str>) -> Arc<Vhost> {
        let (vhost, kind, name) = ("v", PolicyKind::User, "p");
        let row = VhostRow::default().encode();
        let mut rows = vec![(VhostKey { name: vhost }.encode(), row)];
        rows.extend([b"a", b"b"].map(|name| {
            let row = QueueRow::durable_classic(ShardId(1));
            (QueueKey { vhost, name }.encode(), row.encode())
        }));
        rows.extend(pattern.map(|pattern| {
            let row = PolicyRow {
                pattern: pattern.to_owned(),
                apply_to: ApplyTo::Queues,
                priority: 0,
                definition: FieldTable::new().with("max-length", 5),
            };
            (PolicyKey { vhost, kind, name }.encode(), row.encode())
        }));
        let topology = crate::testing::topology_of(rows);
        Arc::clone(topology.vhost(vhost).expect("it has a row"))
    }

    /// The events of the queues `a` and `b`, if the policy has these patterns in turn.
    fn keys(patterns: &[Option<&str>]) -> [Option<&'static str>; 2] {
        let mut waiting = WaitingPolicies::default();
        for pair in patterns.windows(2) {
            waiting.add(ChangedPolicies {
                before: vhost(pair[0]),
                after: vhost(pair[1]),
                author: "ann".into(),
            });
        }
        let change = waiting.take_next().expect("a change");
        assert!(waiting.take_next().is_none());
        [b"a", b"b"].map(|name| Some(change.event(change.after.queue(name)?)?.0))
    }

    #[test]
    fn each_step_continues_after_the_queues_of_the_previous_step() {
        let vhost = "v";
        let mut rows = vec![(
            VhostKey { name: vhost }.encode(),
            VhostRow::default().encode(),
        )];
        rows.extend((0..=2 * STEP_QUEUES).map(|number| {
            let text = number.to_string();
            let (name, row) = (text.as_bytes(), QueueRow::durable_classic(ShardId(1)));
            (QueueKey { vhost, name }.encode(), row.encode())
        }));
        let topology = crate::testing::topology_of(rows);
        let vhost = topology.vhost(vhost).expect("it has a row");
        let mut events = PolicyEvents::new(ChangedPolicies {
            before: Arc::clone(vhost),
            after: Arc::clone(vhost),
            author: "ann".into(),
        });
        for has_more in [true, true, false] {
            assert_eq!(events.step(&topology, 0, &mut Work::default()), has_more);
        }
    }

    #[test]
    fn only_queues_whose_policy_changes_have_an_event() {
        let (updated, cleared) = (Some("queue.policy.updated"), Some("queue.policy.cleared"));
        assert_eq!(keys(&[None, Some("a")]), [updated, None]);
        assert_eq!(keys(&[Some("a"), Some("a")]), [None, None]);
        assert_eq!(keys(&[Some("a"), Some("b")]), [cleared, updated]);
        assert_eq!(keys(&[Some("a"), Some("b"), None]), [cleared, None]);
    }
}
