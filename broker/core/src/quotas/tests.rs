//! Several nodes share the quotas of one vhost.

use warren_cluster_core::ids::{Instant, NodeId, ShardId};

use super::*;
use crate::definitions::{ParameterKey, ParameterRow, Quota, VhostKey, VhostLimits, VhostRow};
use crate::testing::topology_of;

#[derive(Default)]
struct Node {
    meters: Meters,
    applied: AppliedQuotas,
    sharing: Sharing,
    report: Report,
}

struct Cluster {
    topology: Topology,
    nodes: Vec<Node>,
    now: Instant,
}

impl Cluster {
    fn new(count: u64, quota: Quota, limit: u64) -> Self {
        let limits = VhostLimits {
            quotas: Quotas::default().with(quota, Some(limit)),
            ..VhostLimits::default()
        };
        let topology = topology_of(vec![
            (
                VhostKey { name: "/" }.encode(),
                VhostRow::default().encode(),
            ),
            (
                ParameterKey::limits("/").encode(),
                ParameterRow::new(limits.to_table()).encode(),
            ),
        ]);
        let nodes = Vec::from_iter((1..=count).map(|own| {
            let mut node = Node::default();
            node.meters
                .insert(Tenant::Vhost("/".into()), Arc::default());
            let defaults = DefaultQuotas::default();
            node.applied =
                AppliedQuotas::find(&"/".into(), None, &topology, &defaults, &node.meters);
            let others = Vec::from_iter((1..=count).filter(|it| *it != own).map(NodeId));
            node.sharing.set_cluster(&others, 1);
            node
        }));
        Self {
            topology,
            nodes,
            now: Instant(10_000_000),
        }
    }

    /// The first node leads the only shard, and has measured `stored`.
    fn end_period(&mut self, mut stored: Option<u64>, reports_arrive: bool) {
        self.now = self.now.next();
        let reports = Vec::from_iter(self.nodes.iter().map(|it| it.report.clone()));
        for node in &mut self.nodes {
            for (from, report) in (1..).zip(&reports).filter(|_| reports_arrive) {
                node.sharing.handle_report(NodeId(from), report.clone());
            }
            let shard = stored.take().map(|it| {
                (
                    ShardId(1),
                    ByVhost::from([(
                        "/".into(),
                        Stored {
                            bytes: it,
                            ..Stored::default()
                        },
                    )]),
                )
            });
            let limits = (&self.topology, &DefaultQuotas::default());
            node.report = node.sharing.end_period(
                &node.meters,
                shard.into_iter().collect(),
                limits,
                self.now,
            );
        }
    }

    /// Each node tries a publish at its interval, for ten seconds. Returns the numbers that passed.
    fn publish_every(&mut self, intervals: &[u64]) -> Vec<u64> {
        let mut counts = vec![0; intervals.len()];
        for millis in 1..=10_000_u64 {
            self.now = self.now.plus_millis(1);
            for (at, interval) in intervals.iter().enumerate() {
                let applied = &self.nodes[at].applied;
                if millis.is_multiple_of(*interval) && applied.ready_at(Quota::Messages) <= self.now
                {
                    applied.charge_publish((1, 1), 1, self.now);
                    counts[at] += 1;
                }
            }
            if millis.is_multiple_of(PERIOD_MILLIS) {
                self.end_period(None, true);
            }
        }
        counts
    }

    /// Stores messages that count 100 bytes while any node has space, and returns their bytes.
    fn fill(&self) -> u64 {
        let mut bytes = 0;
        for node in &self.nodes {
            while node.applied.has_space(Tier::Ordinary) {
                node.applied.charge_publish((1, 36), 1, self.now);
                bytes += 100;
            }
        }
        bytes
    }
}

#[test]
fn busy_nodes_divide_the_rate_that_the_others_leave() {
    for (limit, intervals, expected) in [
        (300, &[1_u64][..], &[3000_u64][..]),
        (300, &[1, 1, 1], &[1000, 1000, 1000]),
        (300, &[1, 1, 50], &[1400, 1400, 200]),
        (1, &[1, 1, 1], &[3, 3, 3]),
    ] {
        let mut cluster = Cluster::new(3, Quota::Messages, limit);
        cluster.publish_every(intervals);
        let counts = cluster.publish_every(intervals);
        for (count, expected) in counts.iter().zip(expected) {
            assert!(
                count.abs_diff(*expected) <= 1 + expected / 100,
                "{counts:?}"
            );
        }
    }
}

#[test]
fn vhost_fills_to_its_limit_and_stays_full_without_a_leader() {
    for nodes in [1, 3, 10] {
        let mut cluster = Cluster::new(nodes, Quota::StoredBytes, 100_000);
        let mut stored = 0;
        for _ in 0..60 {
            cluster.end_period(Some(stored), true);
            stored += cluster.fill();
        }
        assert!(
            (100_000..=110_000 + 100 * nodes).contains(&stored),
            "{stored}"
        );
        (0..10).for_each(|_| cluster.end_period(None, true));
        assert!(
            cluster
                .nodes
                .iter()
                .all(|it| it.applied.is_full(Tier::Ordinary))
        );
        (0..2).for_each(|_| cluster.end_period(Some(0), true));
        assert!(
            cluster
                .nodes
                .iter()
                .all(|it| it.applied.has_space(Tier::Ordinary))
        );
    }
}

#[test]
fn node_gets_no_further_space_without_reports() {
    let mut cluster = Cluster::new(3, Quota::StoredBytes, 90_000);
    (0..3).for_each(|_| cluster.end_period(Some(0), true));
    assert_eq!(cluster.fill(), 90_000);
    (0..10).for_each(|_| cluster.end_period(None, false));
    assert_eq!(cluster.fill(), 0);
}

#[test]
fn largest_limits_do_not_overflow() {
    for quota in Quota::ALL {
        let mut cluster = Cluster::new(2, quota, u64::MAX - 1);
        cluster.nodes[0]
            .applied
            .charge_publish((1, 1 << 30), 10_000_000, cluster.now);
        (0..3).for_each(|_| cluster.end_period(Some(0), true));
        let applied = &cluster.nodes[0].applied;
        assert!(
            applied.has_space(Tier::Ordinary) && applied.slowest_publish_rate().0 <= cluster.now
        );
    }
}

#[test]
fn starting_node_does_not_stop_the_publishers_of_the_others() {
    let mut cluster = Cluster::new(2, Quota::StoredBytes, 90_000);
    cluster.nodes.truncate(1);
    for _ in 0..2 {
        for _ in 0..4 {
            cluster.nodes[0]
                .sharing
                .handle_report(NodeId(2), Report::default());
            cluster.end_period(Some(0), true);
        }
        assert_eq!(cluster.fill(), 45_000);
    }
}
