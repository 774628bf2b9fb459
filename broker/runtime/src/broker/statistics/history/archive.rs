//! Combines the nodes' reports of a period into the cluster's samples. This module does no I/O.
//!
//! Invariant: a sum is recorded only if none of its parts is missing or counted twice.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;

use super::annotations::{Annotations, Member};
use super::reporter::{Increments, NODE_LEVELS, PeriodReport, QUEUE_LEVELS, VHOST_LEVELS};
use super::store::{History, Levels, Observation, period_at};
use super::{Key, Series};

/// The cluster at the end of a period.
pub(super) struct Period {
    /// In milliseconds since 1970.
    pub(super) end: u64,
    pub(super) members: Vec<Member>,
    /// By the id of the node.
    pub(super) reports: BTreeMap<u64, PeriodReport>,
    /// The shards that have queues.
    pub(super) shards: Vec<u32>,
    pub(super) vhosts: Vec<Key>,
}

/// This node's record of the cluster's past. Readers share the histories, which are copied if a
/// reader still has one at the end of a period.
#[derive(Clone, Debug, Default)]
pub(super) struct Archive {
    pub(super) nodes: Arc<History>,
    /// The cluster, the vhosts and the exchanges.
    pub(super) totals: Arc<History>,
    pub(super) queues: Arc<History>,
    pub(super) annotations: Annotations,
    /// The end of the last report from each node that was running in the last period.
    pub(super) received: BTreeMap<u64, u64>,
}

/// The wire form of an [`Archive`].
#[derive(Message)]
pub(super) struct ArchiveCopy {
    #[prost(message, required, tag = "1")]
    nodes: History,
    #[prost(message, required, tag = "2")]
    totals: History,
    #[prost(message, required, tag = "3")]
    queues: History,
    #[prost(message, required, tag = "4")]
    annotations: Annotations,
}

impl Archive {
    pub(super) fn record(&mut self, seen: &Period) {
        let (period, last) = (period_at(seen.end), self.nodes.newest());
        if self.nodes.is_ahead_of(period) {
            *self = Self::default();
        } else if period <= last {
            return;
        }
        let has_all_nodes = self.receive(seen);
        let reports = || seen.reports.values();
        let counted = |part: fn(&PeriodReport) -> &Increments| Observation {
            increments: reports().flat_map(|it| &part(it).changes).collect(),
            is_counted: has_all_nodes && reports().all(|it| !part(it).is_truncated),
            ..Observation::default()
        };
        let nodes = Observation {
            figures: &NODE_LEVELS,
            levels: reports().map(|it| &it.node).collect(),
            ..Observation::default()
        };
        Arc::make_mut(&mut self.nodes).record(period, &nodes);
        let sums = seen.vhost_levels();
        let totals = Observation {
            figures: &VHOST_LEVELS,
            levels: sums.iter().collect(),
            ..counted(|it| &it.total_counts)
        };
        Arc::make_mut(&mut self.totals).record(period, &totals);
        let queues = Observation {
            figures: &QUEUE_LEVELS,
            levels: reports().flat_map(|it| &it.queues).collect(),
            ..counted(|it| &it.queue_counts)
        };
        Arc::make_mut(&mut self.queues).record(period, &queues);
        // After a pause, this node has not yet heard from the others.
        if last == 0 || period <= last + 1 {
            self.annotations.compare_nodes(seen.end, &seen.members);
        }
        self.annotations.expire(seen.end);
    }

    /// Notes the reports, and returns whether they cover the traffic of all clients. A node that
    /// is down has no clients, but the traffic of its last period is lost. A node in a minority
    /// cannot tell whether the others are down.
    fn receive(&mut self, seen: &Period) -> bool {
        let before = std::mem::take(&mut self.received);
        let (mut is_complete, mut running) = (true, 0);
        for member in &seen.members {
            let known = before.get(&member.id).copied();
            let reported = seen.reports.get(&member.id).map(|it| it.end);
            is_complete &= reported.is_some() || !(member.is_running || known.is_some());
            running += usize::from(member.is_running);
            if let Some(end) = reported.or_else(|| known.filter(|_| member.is_running)) {
                self.received.insert(member.id, end);
            }
        }
        is_complete && 2 * running > seen.members.len()
    }

    /// Whether this archive reaches further back than one that begins with this period.
    pub(super) fn is_older_than(&self, oldest: Option<u32>) -> bool {
        let own = self.nodes.oldest();
        own.is_some_and(|own| oldest.is_none_or(|other| own < other))
    }

    pub(super) fn into_copy(self) -> ArchiveCopy {
        ArchiveCopy {
            nodes: Arc::unwrap_or_clone(self.nodes),
            totals: Arc::unwrap_or_clone(self.totals),
            queues: Arc::unwrap_or_clone(self.queues),
            annotations: self.annotations,
        }
    }

    pub(super) fn of_copy(copy: ArchiveCopy) -> Self {
        Self {
            nodes: Arc::new(copy.nodes),
            totals: Arc::new(copy.totals),
            queues: Arc::new(copy.queues),
            annotations: copy.annotations,
            received: BTreeMap::new(),
        }
    }
}

impl Period {
    /// The levels of the cluster and of each vhost. There are none unless exactly one node has
    /// reported for each shard.
    fn vhost_levels(&self) -> Vec<Levels> {
        let mut leaders = BTreeMap::<u32, u32>::new();
        for shard in self.reports.values().flat_map(|it| &it.led) {
            *leaders.entry(*shard).or_default() += 1;
        }
        if self.shards.iter().any(|it| leaders.get(it) != Some(&1)) {
            return Vec::new();
        }
        let mut cluster = [0_u64; VHOST_LEVELS.len()];
        let mut vhosts = BTreeMap::from_iter(self.vhosts.iter().map(|key| (key.0, cluster)));
        for share in self.reports.values().flat_map(|it| &it.vhosts) {
            for sums in vhosts.get_mut(&share.key).into_iter().chain([&mut cluster]) {
                for (sum, value) in sums.iter_mut().zip(&share.values) {
                    *sum = sum.saturating_add(*value);
                }
            }
        }
        let all = [(Series::Cluster.key().0, cluster)]
            .into_iter()
            .chain(vhosts);
        let levels = all.map(|(key, values)| Levels {
            key,
            values: values.to_vec(),
        });
        levels.collect()
    }
}

#[cfg(test)]
mod tests;
