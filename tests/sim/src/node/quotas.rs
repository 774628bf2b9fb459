//! A node's periodic work for the quotas of the vhost `/`.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker_core::definitions::{DefaultQuotas, Quota, Quotas};
use warren_broker_core::operations::limits;
use warren_broker_core::quotas::{Meters, Report, Sharing, StoredBytes, Tenant};
use warren_cluster_core::ids::{Instant, ShardId};

use super::Node;

#[derive(Default)]
pub(crate) struct Periods {
    meters: Meters,
    stored: StoredBytes,
    pub(crate) sharing: Sharing,
    pub(crate) report: Report,
}

impl Periods {
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.meters.values().map(|it| it.stored_bytes()).sum()
    }
}

impl Node {
    /// Gives the node its own meter, which later sessions charge.
    pub(crate) fn start_quotas(&mut self) -> Periods {
        let meters = Meters::from([(Tenant::Vhost("/".into()), Arc::default())]);
        let session = Arc::make_mut(&mut self.options.session);
        Arc::make_mut(&mut session.endpoint).meters = Arc::new(meters.clone());
        Periods {
            meters,
            ..Periods::default()
        }
    }

    /// Returns whether the vhost has these quotas, and otherwise proposes them.
    pub(crate) fn propose_quotas(&mut self, quotas: Quotas) -> bool {
        let are_set = self
            .topology
            .vhost("/")
            .is_some_and(|it| it.limits().quotas == quotas);
        if !are_set
            && let Ok(transaction) =
                limits::change_of_vhost(&self.topology, "/", |it| it.quotas = quotas)
        {
            self.transact(transaction);
        }
        are_set
    }

    pub(crate) fn end_quota_period(&self, periods: &mut Periods, now: Instant) {
        let mut shards = BTreeMap::new();
        let replicated = (1..=self.options.lane.shards).map(ShardId);
        for shard in replicated.chain([ShardId::queues_of(self.home.node)]) {
            let sums = periods.stored.measure(
                shard,
                |cursor| self.lane.machine(shard)?.measure(cursor),
                |id| {
                    let vhost = self.topology.vhost(&self.topology.queue(id)?.vhost)?;
                    let limit = vhost.limits().quotas.limit(Quota::StoredBytes);
                    Some((Arc::clone(vhost.name()), limit.unwrap_or(u64::MAX)))
                },
            );
            shards.extend(sums.map(|it| (shard, it)));
        }
        let limits = (&self.topology, &DefaultQuotas::default());
        periods.report = periods
            .sharing
            .end_period(&periods.meters, shards, limits, now);
    }
}
