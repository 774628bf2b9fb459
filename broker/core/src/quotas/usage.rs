//! Lists each tenant's use of its quotas, for operators.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::meter::{SCALE, scaled};
use super::{Report, Tenant};
use crate::definitions::{DefaultQuotas, Quota};
use crate::topology::Topology;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Usage {
    pub tenant: Tenant,
    pub quota: Quota,
    pub limit: u64,
    /// The stored bytes, or the recent use per second.
    pub used: u64,
    /// The quota slows or blocks clients.
    pub is_reached: bool,
}

/// Sums the rates of these reports, and lists the quotas that are nearest to their limits first.
/// An external user is listed only while it is active.
pub fn usage(
    (topology, defaults): (&Topology, &DefaultQuotas),
    reports: &[Arc<Report>],
    stored_bytes: impl Fn(&Tenant) -> u64,
) -> Vec<Usage> {
    let vhosts = topology.vhosts().filter(|it| it.limits().quotas.apply());
    let users = topology.users().filter(|it| it.row.limits.quotas.apply());
    let mut tenants = BTreeSet::from_iter(vhosts.map(|it| Tenant::Vhost(Arc::clone(it.name()))));
    tenants.extend(users.map(|it| Tenant::User(Arc::clone(&it.name))));
    tenants.extend(reports.iter().flat_map(|it| it.demands.keys().cloned()));
    let mut rows = Vec::new();
    for tenant in tenants {
        let quotas = tenant.quotas(topology, defaults);
        for quota in Quota::ALL {
            let Some(limit) = quotas.limit(quota) else {
                continue;
            };
            let (used, is_reached) = if quota == Quota::StoredBytes {
                let stored = stored_bytes(&tenant);
                let is_slowed = reports.iter().any(|it| it.slowed.contains(tenant.name()));
                (stored, stored >= limit || is_slowed)
            } else {
                let demands = reports.iter().filter_map(|it| it.demands.get(&tenant));
                let mut demands = demands.map(|it| it[quota as usize]);
                let sum = demands
                    .clone()
                    .fold(SCALE / 2, |sum, it| sum.saturating_add(it.rate));
                (sum / SCALE, demands.any(|it| it.is_limited))
            };
            rows.push(Usage {
                tenant: tenant.clone(),
                quota,
                limit,
                used,
                is_reached,
            });
        }
    }
    rows.sort_by_cached_key(|it| Reverse((it.is_reached, scaled(it.used, 100, it.limit))));
    rows
}
