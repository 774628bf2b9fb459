//! Validates, sets and clears policies and operator policies.

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::{Precondition, Transaction, Write};

use super::Refusal;
use super::users::check_name;
use crate::definitions::policy_settings::{SettingError, has_ordered_groups, has_upstream};
use crate::definitions::{PolicyKey, PolicyRow, VhostKey, delivery_rate};
use crate::topology::Topology;
use crate::topology::new_policies::{Validator, holding_queue};

/// Creates or replaces a policy. If the policy holds messages and the vhost has no holding queue,
/// that is created in `shard`.
///
/// # Errors
/// If the policy is invalid or the vhost does not exist.
pub fn set(
    topology: &Topology,
    key: PolicyKey<'_>,
    policy: &PolicyRow,
    shard: ShardId,
) -> Result<Transaction, Refusal> {
    check(topology, key, policy)?;
    check_name("the policy's name", key.name)?;
    let Some(vhost) = topology.vhost(key.vhost) else {
        return Err(Refusal::NotFound(format!("no vhost '{}'", key.vhost)));
    };
    let existing = vhost.policies().get(key.kind, key.name);
    check_new_settings(topology, existing.map(|it| &it.row), policy)?;
    let mut transaction = holding_queue(Some(vhost), key.vhost, policy, shard).unwrap_or_default();
    let vhost = VhostKey { name: key.vhost };
    transaction
        .preconditions
        .push(Precondition::Present(vhost.encode()));
    transaction.writes.push(Write::Put {
        row: key.encode(),
        value: policy.encode(),
    });
    Ok(transaction)
}

/// Validates a policy's settings and pattern.
fn check(topology: &Topology, key: PolicyKey<'_>, policy: &PolicyRow) -> Result<(), Refusal> {
    let vhost = topology.vhost(key.vhost).map(AsRef::as_ref);
    match Validator::new(vhost).admit(key.kind, key.name, policy) {
        Ok(()) => Ok(()),
        Err(SettingError::Invalid(text)) => {
            Err(Refusal::Invalid(format!("Validation failed\n\n{text}\n")))
        }
        Err(SettingError::NotSupported(text)) => Err(Refusal::Invalid(text)),
    }
}

/// Refuses settings that cannot keep their promise. An import accepts them, and so does a policy
/// that already has them, so that backups and existing scripts keep working.
fn check_new_settings(
    topology: &Topology,
    existing: Option<&PolicyRow>,
    policy: &PolicyRow,
) -> Result<(), Refusal> {
    let federates_groups =
        |it: &PolicyRow| has_ordered_groups(&it.definition) && has_upstream(&it.definition);
    if federates_groups(policy) && !existing.is_some_and(federates_groups) {
        return Err(Refusal::Invalid(
            "ordered groups cannot be combined with queue federation, because the workers of both \
             queues would process one group at the same time; move the messages with a shovel, or \
             set group-mode to 'fair'"
                .to_owned(),
        ));
    }
    if policy.definition.get(delivery_rate::KEY).is_some() {
        super::pauses::check_version(topology, delivery_rate::KEY)?;
    }
    Ok(())
}

/// Deletes a policy.
///
/// # Errors
/// If it does not exist.
pub fn clear(topology: &Topology, key: PolicyKey<'_>) -> Result<Transaction, Refusal> {
    let vhost = topology.vhost(key.vhost);
    let policy = vhost.and_then(|vhost| vhost.policies().get(key.kind, key.name));
    let Some(policy) = policy else {
        let text = format!("no policy '{}' in vhost '{}'", key.name, key.vhost);
        return Err(Refusal::NotFound(text));
    };
    let row = key.encode();
    Ok(Transaction {
        preconditions: vec![Precondition::Unchanged(row.clone(), policy.version)],
        writes: vec![Write::Delete { row }],
    })
}
