//! The events that charts mark: nodes that fail or restart, and changed policies. They are found by
//! comparing each period with the one before. This module does no I/O.

use std::collections::BTreeMap;

use prost::Message;
use warren_broker_core::definitions::PolicyKind;
use warren_broker_core::topology::Topology;

use super::KEPT_MILLIS;

/// The maximum number of kept annotations. The oldest are dropped first.
const ANNOTATIONS_MAX: usize = 1000;
/// The maximum number of policy changes per period, so that an import does not displace all other
/// annotations.
const POLICY_CHANGES_MAX: usize = 20;

pub const NODE_DOWN: &str = "node-down";
pub const NODE_UP: &str = "node-up";
pub const NODE_RESTARTED: &str = "node-restarted";
pub const POLICY_SET: &str = "policy-set";
pub const POLICY_DELETED: &str = "policy-deleted";
pub const OPERATOR_POLICY_SET: &str = "operator-policy-set";
pub const OPERATOR_POLICY_DELETED: &str = "operator-policy-deleted";
pub const KINDS: [&str; 7] = [
    NODE_DOWN,
    NODE_UP,
    NODE_RESTARTED,
    POLICY_SET,
    POLICY_DELETED,
    OPERATOR_POLICY_SET,
    OPERATOR_POLICY_DELETED,
];

#[derive(Clone, PartialEq, Message)]
pub struct Annotation {
    /// Milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub time: u64,
    /// One of [`KINDS`], unless a node of a later version has recorded it.
    #[prost(string, tag = "2")]
    pub kind: String,
    /// The name of the node or policy.
    #[prost(string, tag = "3")]
    pub name: String,
    /// The policy's vhost.
    #[prost(string, optional, tag = "4")]
    pub vhost: Option<String>,
}

/// A member of the cluster at the end of a period.
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) is_running: bool,
    /// When its process started, if it has reported.
    pub(super) started: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct KnownNode {
    /// 0 until the node has reported.
    #[prost(uint64, tag = "1")]
    started: u64,
    #[prost(bool, tag = "2")]
    is_down: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct KnownPolicy {
    #[prost(string, tag = "1")]
    vhost: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(bool, tag = "3")]
    is_operator: bool,
    #[prost(uint64, tag = "4")]
    version: u64,
}

impl KnownPolicy {
    pub(super) fn all(topology: &Topology) -> Vec<Self> {
        let all = topology.vhosts().flat_map(|vhost| {
            vhost.policies().iter().map(move |policy| Self {
                vhost: vhost.name().to_string(),
                name: policy.name.to_string(),
                is_operator: policy.kind == PolicyKind::Operator,
                version: policy.version.0,
            })
        });
        all.collect()
    }

    fn id(&self) -> (&str, &str, bool) {
        (&self.vhost, &self.name, self.is_operator)
    }

    fn annotation(&self, time: u64, is_deleted: bool) -> Annotation {
        let kind = match (self.is_operator, is_deleted) {
            (false, false) => POLICY_SET,
            (false, true) => POLICY_DELETED,
            (true, false) => OPERATOR_POLICY_SET,
            (true, true) => OPERATOR_POLICY_DELETED,
        };
        Annotation {
            time,
            kind: kind.to_owned(),
            name: self.name.clone(),
            vhost: Some(self.vhost.clone()),
        }
    }
}

/// The annotations, and the state with which the next period is compared. A starting node copies
/// both, so that it finds no event twice.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Annotations {
    /// In the order in which they were found.
    #[prost(message, repeated, tag = "1")]
    pub(super) found: Vec<Annotation>,
    /// The members that have been seen running.
    #[prost(btree_map = "uint64, message", tag = "2")]
    nodes: BTreeMap<u64, KnownNode>,
    #[prost(message, repeated, tag = "3")]
    policies: Vec<KnownPolicy>,
    /// The version of the definitions that had these policies, or 0 before the first comparison.
    #[prost(uint64, tag = "4")]
    pub(super) definitions: u64,
}

impl Annotations {
    pub(super) fn compare_nodes(&mut self, time: u64, members: &[Member]) {
        let before = std::mem::take(&mut self.nodes);
        for member in members {
            let known = before.get(&member.id).copied();
            let Some(known) = known.or_else(|| member.is_running.then(KnownNode::default)) else {
                continue;
            };
            let now = KnownNode {
                started: member.started.unwrap_or(known.started),
                is_down: !member.is_running,
            };
            let event = if known.started != 0 && now.started != known.started {
                // The node's clock may be ahead of this one.
                Some((NODE_RESTARTED, now.started.min(time)))
            } else if now.is_down {
                (!known.is_down).then_some((NODE_DOWN, time))
            } else if known.is_down && known.started != 0 && member.started.is_none() {
                // Only its report tells whether the node has restarted.
                self.nodes.insert(member.id, known);
                continue;
            } else {
                known.is_down.then_some((NODE_UP, time))
            };
            self.nodes.insert(member.id, now);
            self.found.extend(event.map(|(kind, time)| Annotation {
                time,
                kind: kind.to_owned(),
                name: member.name.clone(),
                vhost: None,
            }));
        }
    }

    /// Definitions that are older than the last compared ones are ignored, because they come from
    /// a node that is still catching up.
    pub(super) fn compare_policies(
        &mut self,
        time: u64,
        definitions: u64,
        policies: impl FnOnce() -> Vec<KnownPolicy>,
    ) {
        if definitions <= self.definitions {
            return;
        }
        let before = std::mem::replace(&mut self.policies, policies());
        if std::mem::replace(&mut self.definitions, definitions) == 0 {
            return;
        }
        let mut deleted = BTreeMap::from_iter(before.iter().map(|it| (it.id(), it)));
        let mut changes = Vec::new();
        for policy in &self.policies {
            if deleted.remove(&policy.id()) != Some(policy) {
                changes.push((policy, false));
            }
        }
        changes.extend(deleted.into_values().map(|policy| (policy, true)));
        for (policy, is_deleted) in changes.into_iter().take(POLICY_CHANGES_MAX) {
            self.found.push(policy.annotation(time, is_deleted));
        }
    }

    pub(super) fn expire(&mut self, now: u64) {
        let oldest = now.saturating_sub(KEPT_MILLIS);
        self.found.retain(|it| it.time >= oldest);
        let excess = self.found.len().saturating_sub(ANNOTATIONS_MAX);
        self.found.drain(..excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(annotations: &mut Annotations) -> Vec<String> {
        let found = annotations.found.drain(..);
        let text = |it: Annotation| format!("{} {} {}", it.time, it.kind, it.name);
        found.map(text).collect()
    }

    #[test]
    fn each_failure_return_and_restart_of_a_node_is_found_once() {
        let mut annotations = Annotations::default();
        for (time, is_running, started) in [
            (10, false, None),
            (20, true, Some(15)),
            (30, false, None),
            (40, false, None),
            (50, true, Some(15)),
            (60, true, Some(55)),
            (70, false, None),
            (80, true, None),
            (90, true, Some(75)),
            (100, true, None),
        ] {
            let member = Member {
                id: 1,
                name: "a".to_owned(),
                is_running,
                started,
            };
            annotations.compare_nodes(time, &[member]);
        }
        annotations.compare_nodes(110, &[]);
        let expected = [
            "30 node-down a",
            "50 node-up a",
            "55 node-restarted a",
            "70 node-down a",
            "75 node-restarted a",
        ];
        assert_eq!(take(&mut annotations), expected);
    }

    fn policy(name: &str, version: u64) -> KnownPolicy {
        KnownPolicy {
            name: name.to_owned(),
            version,
            ..KnownPolicy::default()
        }
    }

    #[test]
    fn policy_changes_are_found_only_in_newer_definitions() {
        let mut annotations = Annotations::default();
        annotations.compare_policies(10, 5, || vec![policy("a", 1), policy("b", 2)]);
        annotations.compare_policies(20, 1, || vec![policy("a", 1)]);
        annotations.compare_policies(30, 7, || vec![policy("a", 1), policy("b", 7)]);
        annotations.compare_policies(40, 9, || vec![policy("b", 7), policy("c", 9)]);
        let expected = ["30 policy-set b", "40 policy-set c", "40 policy-deleted a"];
        assert_eq!(take(&mut annotations), expected);
    }

    #[test]
    fn annotations_are_limited_per_period_in_total_and_by_age() {
        let mut annotations = Annotations::default();
        for version in 1..100 {
            let names = (0..2 * POLICY_CHANGES_MAX).map(|it| it.to_string());
            let policies = || names.map(|name| policy(&name, version)).collect();
            annotations.compare_policies(version, version, policies);
            annotations.expire(version);
        }
        assert_eq!(annotations.found.len(), ANNOTATIONS_MAX);
        annotations.expire(KEPT_MILLIS + 99);
        assert_eq!(annotations.found.len(), POLICY_CHANGES_MAX);
    }
}
