//! Keeps this node's meters of quotas, and answers questions about their use.
//!
//! Invariant: a session locks the directory only when it opens, or when a quota has changed.

mod periods;
mod wire;

use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use warren_broker_core::definitions::Quota;
use warren_broker_core::operations::Actor;
use warren_broker_core::quotas::{
    AppliedQuotas, Meter, MeterDirectory, Meters, Report, Tenant, Usage, usage,
};
use warren_cluster::task::spawn_blocking;
use warren_cluster_core::ids::NodeId;

pub use self::periods::start;
use super::Broker;
use crate::lock::lock;

#[derive(Debug, Default)]
pub(super) struct NodeQuotas {
    meters: Mutex<Meters>,
    /// This node's report of the last period.
    report: ArcSwap<Report>,
}

impl MeterDirectory for NodeQuotas {
    fn meter(&self, tenant: &Tenant) -> Arc<Meter> {
        Arc::clone(lock(&self.meters).entry(tenant.clone()).or_default())
    }
}

impl NodeQuotas {
    pub(super) fn stored_bytes(&self, tenant: &Tenant) -> u64 {
        lock(&self.meters)
            .get(tenant)
            .map_or(0, |it| it.stored_bytes())
    }
}

impl Broker {
    /// The use of all quotas, and the running nodes whose rates are missing from it.
    pub async fn quota_usage(self: &Arc<Self>) -> (Vec<Usage>, Vec<NodeId>) {
        let mut reports = vec![self.quotas.report.load_full()];
        let mut missing = Vec::new();
        if let Some(cluster) = self.cluster() {
            let peers = periods::peers(&cluster);
            let fetches = peers
                .iter()
                .map(|node| wire::fetch(Arc::clone(&cluster), *node));
            let fetches = Vec::from_iter(fetches);
            for (node, report) in futures_util::future::join_all(fetches).await {
                match report {
                    Some(report) => reports.push(Arc::new(report)),
                    None => missing.push(node),
                }
            }
        }
        let broker = Arc::clone(self);
        let rows = spawn_blocking(move || broker.usage_in(&reports)).await;
        (rows.unwrap_or_default(), missing)
    }

    /// The rates of this node's clients, and the stored bytes of the whole cluster.
    pub fn local_quota_usage(&self) -> Vec<Usage> {
        self.usage_in(&[self.quotas.report.load_full()])
    }

    fn usage_in(&self, reports: &[Arc<Report>]) -> Vec<Usage> {
        let topology = self.topology.load_full();
        usage((&*topology, &self.config.limits.quotas), reports, |it| {
            self.quotas.stored_bytes(it)
        })
    }

    /// Waits until the rates allow a declaration that has no connection.
    ///
    /// # Errors
    /// The name and the owner of the quota, if the wait would be too long.
    pub async fn await_declarations(&self, actor: &Actor, count: u64) -> Result<(), String> {
        let now = self.now();
        let defaults = &self.config.limits.quotas;
        let user = actor.user.as_ref();
        let applied = AppliedQuotas::find(
            &actor.vhost,
            user,
            &self.topology(),
            defaults,
            &*self.quotas,
        );
        let at = applied.reserve(Quota::Declarations, count, now)?;
        if at > now {
            tokio::time::sleep_until(self.tokio_instant(at)).await;
        }
        Ok(())
    }
}
