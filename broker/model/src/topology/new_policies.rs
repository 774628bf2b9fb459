//! The checks and the holding queue of new policies, which operations and imports share.

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::Transaction;

use super::Vhost;
use crate::definitions::limits::POLICIES_COST_MAX;
use crate::definitions::policy_settings::{self, SettingError};
use crate::definitions::{HOLDING_QUEUE, Pattern, PolicyKind, PolicyRow, changes};

/// Creates the holding queue, if the policy needs it and it does not exist.
#[must_use]
pub fn holding_queue(
    vhost: Option<&Vhost>,
    name: &str,
    policy: &PolicyRow,
    shard: ShardId,
) -> Option<Transaction> {
    policy.definition.get(policy_settings::HOLD_UNTIL)?;
    let known = vhost.and_then(|vhost| vhost.queue(HOLDING_QUEUE));
    let is_missing = known.is_none();
    is_missing.then(|| changes::create_own_queue(name, HOLDING_QUEUE, shard))
}

/// Validates new policies of one vhost, and charges their patterns to the vhost's budget.
pub struct Validator<'a> {
    vhost: Option<&'a Vhost>,
    /// The cost per [`PolicyKind`], so that a policymaker cannot use up the operator's budget.
    costs: [u64; 2],
}

impl<'a> Validator<'a> {
    pub fn new(vhost: Option<&'a Vhost>) -> Self {
        let mut costs = [0; 2];
        let policies = vhost.iter().flat_map(|it| it.policies().iter());
        for policy in policies.filter(|it| !it.is_disabled) {
            costs[policy.kind as usize] += policy.pattern.cost();
        }
        Self { vhost, costs }
    }

    /// Checks a policy that replaces any policy of this kind and name.
    pub fn admit(
        &mut self,
        kind: PolicyKind,
        name: &str,
        policy: &PolicyRow,
    ) -> Result<(), SettingError> {
        let present = self.vhost.and_then(|it| it.policies().get(kind, name));
        let present = present.filter(|it| !it.is_disabled);
        // A pattern that is already in effect may stay, even if it predates the limits.
        if present.is_some_and(|it| it.row.pattern == policy.pattern) {
            return policy_settings::check_policy(policy, kind);
        }
        let pattern = Pattern::of_policy(&policy.pattern);
        pattern
            .check()
            .map_err(|error| SettingError::Invalid(format!("pattern: {error}")))?;
        policy_settings::check_policy(policy, kind)?;
        let before = self.costs[kind as usize];
        let after = before + pattern.cost() - present.map_or(0, |it| it.pattern.cost());
        if after > POLICIES_COST_MAX.max(before) {
            return Err(SettingError::Invalid(format!(
                "pattern: the estimated size of all policy patterns of this vhost would exceed {} \
                 MiB; delete or simplify policies",
                POLICIES_COST_MAX >> 20
            )));
        }
        self.costs[kind as usize] = after;
        Ok(())
    }
}
