//! Plans the import of a vhost's policies and operator policies.
//!
//! A federation policy starts links if its vhost already has an upstream. Changes to such a policy
//! are therefore planned together with the links.

use warren_cluster_core::ids::ShardId;

use super::contents::VhostImport;
use super::global::{delete, put};
use super::links::federates;
use super::{Action, Links, UnitPlan};
use crate::definitions::links::{POLICY_KEYS, POLICY_UPSTREAM_PATTERN};
use crate::definitions::policy_settings::SettingError;
use crate::definitions::{PolicyKey, PolicyKind, PolicyRow, RowStore};
use crate::interchange::ObjectKind;
use crate::interchange::diff;
use crate::topology::{Policy, Vhost, new_policies};

/// An upstream pattern that selects nothing, because no upstream has an empty name.
const NO_UPSTREAM: &str = "^$";

impl VhostImport<'_> {
    pub(super) fn policies(&self, shard: ShardId, unit: &mut UnitPlan, links: &mut UnitPlan) {
        let (mut has_holding_queue, has_only_links) = (false, self.links == Links::Only);
        let mut validator = new_policies::Validator::new(self.present);
        let needs_placeholders = self.links == Links::Omit && !self.is_federating();
        for (key @ (kind, name), wanted) in &self.wanted.policies {
            let present = self.present.and_then(|it| it.policies().get(*kind, name));
            let affects_links =
                self.affects_links(wanted) || present.is_some_and(|it| self.affects_links(&it.row));
            if has_only_links && !affects_links {
                continue;
            }
            if let Err((action, cause)) = Self::check_policy(&mut validator, key, wanted) {
                let target = if affects_links {
                    &mut *links
                } else {
                    &mut *unit
                };
                target.entry(object_kind(*kind), name, action, cause);
                continue;
            }
            let needed = new_policies::holding_queue(self.present, self.name, wanted, shard);
            if let Some(queue) = needed.filter(|_| !has_holding_queue) {
                has_holding_queue = true;
                unit.puts.add(RowStore::Replicated, queue);
            }
            if !affects_links {
                self.put_policy(key, wanted, unit);
                continue;
            }
            if needs_placeholders {
                self.put_policy(key, &placeholder(wanted), unit);
            }
            if self.put_policy(key, wanted, links) && federates(wanted) {
                self.describe_link("federation policy", name, "", links);
            }
        }
    }

    fn check_policy(
        validator: &mut new_policies::Validator<'_>,
        (kind, name): &(PolicyKind, String),
        wanted: &PolicyRow,
    ) -> Result<(), (Action, String)> {
        let admitted = validator.admit(*kind, name, wanted);
        admitted.map_err(|error| match error {
            SettingError::Invalid(cause) => (Action::Conflict, cause),
            SettingError::NotSupported(cause) => (Action::Unsupported, cause),
        })
    }

    /// Plans the import of one policy. Returns whether it is new or changed.
    fn put_policy(
        &self,
        (kind, name): &(PolicyKind, String),
        wanted: &PolicyRow,
        unit: &mut UnitPlan,
    ) -> bool {
        let present = self.present.and_then(|it| it.policies().get(*kind, name));
        let changes = present.map(|present| diff::policies(&present.row, wanted));
        let changes = changes.unwrap_or_default();
        let key = PolicyKey {
            vhost: self.name,
            kind: *kind,
            name,
        };
        let row = (key.encode(), present.map(|it| it.version), wanted.encode());
        put(unit, object_kind(*kind), name, &changes, row);
        present.is_none() || !changes.is_empty()
    }

    fn affects_links(&self, policy: &PolicyRow) -> bool {
        self.has_upstreams && federates(policy)
    }

    /// Whether a federation link may be running. A placeholder could then override its policy,
    /// which would delete the link and its upstream queue.
    fn is_federating(&self) -> bool {
        let mut policies = self.present.iter().flat_map(|it| it.policies().iter());
        policies.any(|it| {
            let pattern = it.row.definition.get(POLICY_UPSTREAM_PATTERN);
            federates(&it.row) && pattern.and_then(|it| it.as_str()) != Some(NO_UPSTREAM)
        })
    }

    /// Deletes the policies that the file lacks, if `prunes` allows that for their kind.
    pub(super) fn prune_policies(
        &self,
        prunes: impl Fn(PolicyKind) -> bool,
        unit: &mut UnitPlan,
        links: &mut UnitPlan,
    ) {
        let Some(vhost) = self.present else {
            return;
        };
        for policy in vhost.policies().iter().filter(|it| prunes(it.kind)) {
            let key = (policy.kind, policy.name.to_string());
            if self.wanted.policies.contains_key(&key) {
                continue;
            }
            if self.affects_links(&policy.row) {
                delete_policy(vhost, policy, links);
            } else if self.links != Links::Only {
                delete_policy(vhost, policy, unit);
            }
        }
    }
}

/// A federation policy that selects no upstream. It stands in while the links are omitted, so that
/// the policy's other keys, such as a dead-letter exchange, apply to restored messages.
fn placeholder(policy: &PolicyRow) -> PolicyRow {
    let mut row = policy.clone();
    if federates(policy) {
        for key in POLICY_KEYS {
            row.definition.remove(key);
        }
        row.definition = row.definition.with(POLICY_UPSTREAM_PATTERN, NO_UPSTREAM);
    }
    row
}

pub(super) fn delete_policy(vhost: &Vhost, policy: &Policy, unit: &mut UnitPlan) {
    let key = PolicyKey {
        vhost: vhost.name(),
        kind: policy.kind,
        name: &policy.name,
    };
    let (object, name) = (object_kind(policy.kind), &*policy.name);
    delete(unit, object, name, key.encode(), policy.version);
}

fn object_kind(of: PolicyKind) -> ObjectKind {
    match of {
        PolicyKind::User => ObjectKind::Policy,
        PolicyKind::Operator => ObjectKind::OperatorPolicy,
    }
}
