//! Stores the policies of a vhost and finds the one that applies to a name.

use std::cmp::Reverse;
use std::sync::Arc;

use warren_cluster_core::rows::Version;
use warren_protocol::FieldValue;

use super::effective_options;
use crate::definitions::limits::STORED_POLICIES_COST_MAX;
use crate::definitions::{Pattern, PolicyKind, PolicyRow, policy_settings};

/// A stored policy whose pattern costs at most this many bytes is never disabled.
const SIMPLE_PATTERN_COST_MAX: u64 = 16 << 10;

/// A policy and its pattern.
#[derive(Debug)]
pub struct Policy {
    pub kind: PolicyKind,
    pub name: Box<str>,
    pub version: Version,
    pub row: PolicyRow,
    pub(crate) pattern: Pattern,
    /// The policy matches nothing, because its pattern exceeds the limits for stored patterns.
    pub(crate) is_disabled: bool,
    /// The policy has no effect, so it loses a tie. RabbitMQ picks any policy in a tie, and users
    /// expect the one that has an effect.
    is_idle: bool,
}

impl Policy {
    /// Whether the policy's pattern matches the name.
    #[must_use]
    pub fn matches(&self, name: &[u8]) -> bool {
        !self.is_disabled && self.pattern.matches(name)
    }
}

/// The policies of a vhost, sorted by kind and then by descending precedence.
#[derive(Clone, Debug, Default)]
pub struct Policies {
    list: Vec<Arc<Policy>>,
    /// A number that increases with each change of the policies.
    pub(super) generation: u32,
    /// At least one policy can make a queue refuse, slow or hold a publish.
    pub(super) concern_publishers: bool,
    /// At least one policy slows publishers or holds messages.
    pub(super) slow_or_hold: bool,
    /// At least one policy sets an alternate exchange.
    pub(super) set_alternates: bool,
}

impl Policy {
    fn new(kind: PolicyKind, name: &str, version: Version, row: PolicyRow) -> Self {
        Self {
            kind,
            name: Box::from(name),
            version,
            pattern: Pattern::of_policy(&row.pattern),
            is_disabled: false,
            is_idle: policy_settings::is_idle(&row.definition),
            row,
        }
    }
}

impl Policies {
    /// Replaces the policy of this kind and name, or deletes it if `row` is `None`.
    pub(super) fn put(
        &mut self,
        kind: PolicyKind,
        name: &str,
        row: Option<PolicyRow>,
        version: Version,
    ) {
        self.generation = self.generation.wrapping_add(1);
        self.list.retain(|it| (it.kind, &*it.name) != (kind, name));
        let policy = row.map(|row| Policy::new(kind, name, version, row));
        self.list.extend(policy.map(Arc::new));
        self.concern_publishers = self.list.iter().any(|it| {
            let definition = &it.row.definition;
            effective_options::refuses(definition.get("overflow"))
                || definition.get(policy_settings::HOLD_UNTIL).is_some()
        });
        self.slow_or_hold = self.list.iter().any(|it| {
            let definition = &it.row.definition;
            let overflow = definition.get("overflow").and_then(FieldValue::as_str);
            overflow == Some(policy_settings::SLOW_PUBLISH)
                || definition.get(policy_settings::HOLD_UNTIL).is_some()
        });
        self.list.sort_by(|a, b| {
            let rank = |policy: &Policy| {
                let priority = Reverse(policy.row.priority);
                (policy.kind, priority, policy.is_idle)
            };
            rank(a).cmp(&rank(b)).then_with(|| a.name.cmp(&b.name))
        });
        let sets_alternate =
            |it: &Arc<Policy>| it.row.definition.get("alternate-exchange").is_some();
        self.set_alternates = self.list.iter().any(sets_alternate);
        self.disable_costliest(kind);
    }

    /// Disables the costliest policies of this kind until the rest fit the limit. The result does
    /// not depend on the order in which the policies arrived, so all nodes agree on it.
    fn disable_costliest(&mut self, kind: PolicyKind) {
        let of_kind = self.list.iter_mut().filter(|it| it.kind == kind);
        let mut costly =
            Vec::from_iter(of_kind.filter(|it| it.pattern.cost() > SIMPLE_PATTERN_COST_MAX));
        costly.sort_by_key(|it| it.pattern.cost());
        let mut total = 0;
        for policy in costly {
            total += policy.pattern.cost();
            let is_disabled = total > STORED_POLICIES_COST_MAX || policy.pattern.is_disabled();
            if is_disabled != policy.is_disabled {
                // Replacing the policy also frees its compiled pattern.
                let fresh = Policy::new(kind, &policy.name, policy.version, policy.row.clone());
                *policy = Arc::new(Policy {
                    is_disabled,
                    ..fresh
                });
            }
        }
    }

    /// Compiles all patterns now, so that the message path does not have to.
    pub fn precompile(&self) {
        let enabled = self.iter().filter(|it| !it.is_disabled);
        enabled.for_each(|it| it.pattern.precompile());
    }

    /// The enabled policies that give queues ordered groups.
    pub fn ordering(&self) -> impl Iterator<Item = &Policy> {
        let all = self.iter().map(|it| -> &Policy { it });
        all.filter(|it| !it.is_disabled && policy_settings::has_ordered_groups(&it.row.definition))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Policy>> {
        self.list.iter()
    }

    #[must_use]
    pub fn get(&self, kind: PolicyKind, name: &str) -> Option<&Arc<Policy>> {
        self.iter().find(|it| (it.kind, &*it.name) == (kind, name))
    }

    /// The policy at this position of the list.
    pub(super) fn at(&self, position: usize) -> Option<&Arc<Policy>> {
        self.list.get(position)
    }

    /// The policy of this kind that applies to a name. `takes` selects the policies for the type of
    /// object.
    #[must_use]
    pub fn find(
        &self,
        kind: PolicyKind,
        name: &[u8],
        takes: impl Fn(&PolicyRow) -> bool,
    ) -> Option<&Arc<Policy>> {
        self.at(self.position(kind, name, takes)?)
    }

    /// Like [`Self::find`], but returns the position.
    pub(super) fn position(
        &self,
        kind: PolicyKind,
        name: &[u8],
        takes: impl Fn(&PolicyRow) -> bool,
    ) -> Option<usize> {
        let mut policies = self.iter();
        policies.position(|it| it.kind == kind && takes(&it.row) && it.matches(name))
    }
}
