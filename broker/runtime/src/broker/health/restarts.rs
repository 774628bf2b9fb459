//! Tells a node that is being restarted from one that has failed. Both reduce the redundancy.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::ids::NodeId;

use super::assess::Facts;
use super::shards::Cluster;

/// The time that a node gets to return after a graceful shutdown, and again to catch up.
pub(super) const RESTART_MS: u64 = 300_000;

/// When each graceful shutdown was first seen. The nodes report a shutdown only until the stopped
/// node connects again, which is before it responds to requests.
#[derive(Clone, Debug, Default)]
pub(super) struct Shutdowns(BTreeMap<NodeId, u64>);

impl Shutdowns {
    pub(super) fn note(&mut self, nodes: impl IntoIterator<Item = NodeId>, now_ms: u64) {
        for node in nodes {
            self.0.entry(node).or_insert(now_ms);
        }
    }

    /// Forgets the nodes that have returned, and returns those that are restarting.
    pub(super) fn update(&mut self, facts: Facts<'_>, cluster: &Cluster<'_>) -> BTreeSet<NodeId> {
        let announced = facts.nodes.values().flat_map(|it| &it.shut_down);
        let announced = BTreeSet::from_iter(announced.map(|it| NodeId(*it)));
        self.0.retain(|id, _| {
            let is_silent = cluster.is_down(*id) || !facts.nodes.contains_key(id);
            facts.directory.nodes.contains_key(id) && (is_silent || announced.contains(id))
        });
        self.note(announced, facts.now_ms);
        let stopped = self.0.iter();
        let stopped = stopped.filter(|it| facts.now_ms.abs_diff(*it.1) < RESTART_MS);
        let started = facts.nodes.iter().filter(|(id, report)| {
            report.is_complete && report.uptime_ms < RESTART_MS && !cluster.is_down(**id)
        });
        let started = started.map(|it| *it.0);
        stopped.map(|it| *it.0).chain(started).collect()
    }
}
