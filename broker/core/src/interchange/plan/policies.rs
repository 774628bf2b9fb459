//! Plans the import of a vhost's policies and operator policies.

use warren_cluster_core::ids::ShardId;

use super::contents::VhostImport;
use super::global::{delete, put};
use super::{Action, UnitPlan};
use crate::definitions::policy_settings::SettingError;
use crate::definitions::{OPTIONS_SINCE, PolicyKey, PolicyKind, Store};
use crate::interchange::ObjectKind;
use crate::interchange::diff;
use crate::operations::policies;
use crate::topology::{Policy, Vhost};

impl VhostImport<'_> {
    pub(super) fn policies(&self, shard: ShardId, unit: &mut UnitPlan) {
        let mut has_holding_queue = false;
        let mut validator = policies::Validator::new(self.present, self.cluster_version);
        for ((kind, name), wanted) in &self.wanted.policies {
            let object = object_kind(*kind);
            if self.cluster_version < OPTIONS_SINCE {
                let cause =
                    "policies are not supported until all nodes of the cluster have been upgraded";
                unit.entry(object, name, Action::Unsupported, cause);
                continue;
            }
            match validator.admit(*kind, name, wanted) {
                Ok(()) => {}
                Err(SettingError::Invalid(cause)) => {
                    unit.entry(object, name, Action::Conflict, cause);
                    continue;
                }
                Err(SettingError::Lacking(cause)) => {
                    unit.entry(object, name, Action::Unsupported, cause);
                    continue;
                }
            }
            let vhost = self.present;
            let needed = policies::holding_queue(vhost, self.name, wanted, shard);
            if let Some(queue) = needed.filter(|_| !has_holding_queue) {
                has_holding_queue = true;
                unit.puts.add(Store::Replicated, queue);
            }
            let present = vhost.and_then(|vhost| vhost.policies().get(*kind, name));
            let changes = present.map(|present| diff::policies(&present.row, wanted));
            let key = PolicyKey {
                vhost: self.name,
                kind: *kind,
                name,
            };
            let version = present.map(|policy| policy.version);
            let row = (key.encode(), version, wanted.encode());
            put(unit, object, name, &changes.unwrap_or_default(), row);
        }
    }

    /// Deletes policies of those kinds that the file lacks.
    pub(super) fn prune_policies(
        &self,
        vhost: &Vhost,
        prunes: impl Fn(PolicyKind) -> bool,
        unit: &mut UnitPlan,
    ) {
        for policy in vhost.policies().iter() {
            let key = (policy.kind, policy.name.to_string());
            if prunes(policy.kind) && !self.wanted.policies.contains_key(&key) {
                delete_policy(vhost, policy, unit);
            }
        }
    }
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
