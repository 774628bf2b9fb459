//! Validates, sets and clears policies and operator policies.

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::{Precondition, Transaction, Write};

use super::Refusal;
use super::users::check_name;
use crate::definitions::policy_settings::SettingError;
use crate::definitions::{PolicyKey, PolicyRow, VhostKey};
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
