//! Builds this node's report of a period, from which all nodes record their samples.
//!
//! Invariants:
//! - A report has the values of levels, and not their changes, so a lost report affects only its
//!   own period.
//! - The size of a report does not depend on the number of queues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;
use warren_broker_core::endpoint::counters::Count;
use warren_broker_core::ids::QueueId;
use warren_broker_core::shard::stats::QueueLevels;
use warren_broker_core::topology::Topology;
use warren_cluster_core::ids::{NodeId, ShardId};

use super::store::Levels;
use super::{Change, Figure, Key, Series};
use crate::broker::statistics::report::{Queues, Summary};

/// The maximum number of queues whose levels the whole cluster reports in a period. A cluster with
/// more queues reports those that are in use.
const QUEUES_MAX: usize = 10_000;
/// After this time without a change, a queue gives its place in the report to another one.
const IDLE_MILLIS: u64 = 60_000;
/// The maximum number of increments of queues in a report, and of other series.
const INCREMENTS_MAX: usize = 30_000;

// The levels of each kind of series, in the order in which nodes exchange them.
pub(super) const VHOST_LEVELS: [Figure; 3] = [Figure::READY, Figure::UNACKED, Figure::DEAD];
pub(super) const QUEUE_LEVELS: [Figure; 4] = [
    Figure::READY,
    Figure::UNACKED,
    Figure::DEAD,
    Figure::of(Count::Publish),
];
pub(super) const NODE_LEVELS: [Figure; 13] = [
    Figure::MEMORY,
    Figure::DESCRIPTORS,
    Figure::SOCKETS,
    Figure::DISK_FREE,
    Figure::WRITTEN_BYTES,
    Figure::SYNCS,
    Figure::CONNECTIONS_OPENED,
    Figure::CONNECTIONS_CLOSED,
    Figure::CHANNELS_OPENED,
    Figure::CHANNELS_CLOSED,
    Figure::QUEUES_DECLARED,
    Figure::QUEUES_CREATED,
    Figure::QUEUES_DELETED,
];

/// One node's part of a period.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PeriodReport {
    /// The end of the period, and the start of the process, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub(super) end: u64,
    #[prost(uint64, tag = "2")]
    pub(super) started: u64,
    /// The shards that the node leads.
    #[prost(uint32, repeated, tag = "3")]
    pub(super) led: Vec<u32>,
    #[prost(message, required, tag = "4")]
    pub(super) node: Levels,
    /// The node's share of each vhost in which it has messages.
    #[prost(message, repeated, tag = "5")]
    pub(super) vhosts: Vec<Levels>,
    #[prost(message, repeated, tag = "6")]
    pub(super) queues: Vec<Levels>,
    /// The increments of the cluster, the vhosts and the exchanges.
    #[prost(message, required, tag = "7")]
    pub(super) total_counts: Increments,
    #[prost(message, required, tag = "8")]
    pub(super) queue_counts: Increments,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Increments {
    #[prost(message, repeated, tag = "1")]
    pub(super) changes: Vec<Change>,
    /// Some changes are omitted, because there were too many.
    #[prost(bool, tag = "2")]
    pub(super) is_truncated: bool,
}

impl Increments {
    fn of(changes: impl Iterator<Item = Change>) -> Self {
        let mut increments = Self::default();
        increments.add(changes);
        increments
    }

    fn add(&mut self, mut changes: impl Iterator<Item = Change>) {
        let space = INCREMENTS_MAX.saturating_sub(self.changes.len());
        self.changes.extend(changes.by_ref().take(space));
        self.is_truncated |= changes.next().is_some();
    }
}

impl PeriodReport {
    /// Adds the increments of an earlier report that the receiver has missed.
    pub(super) fn add_missed(&mut self, missed: &Self) {
        for (sum, more) in [
            (&mut self.total_counts, &missed.total_counts),
            (&mut self.queue_counts, &missed.queue_counts),
        ] {
            sum.add(more.changes.iter().copied());
            sum.is_truncated |= more.is_truncated;
        }
    }
}

/// The state that is kept between two reports.
#[derive(Default)]
pub(in crate::broker::statistics) struct Reporter {
    started: u64,
    before: Option<Arc<Queues>>,
    /// In a cluster with too many queues: the reported queues, and the time of their last change.
    active: BTreeMap<QueueId, u64>,
}

impl Reporter {
    /// `None` at the first call, whose snapshot is from the node's start and not from the end of a
    /// period. `members` is the number of the cluster's nodes, and `now` the time of the snapshot.
    pub(super) fn report(
        &mut self,
        (topology, members): (&Topology, usize),
        (summary, queues): (&Summary, &Arc<Queues>),
        now: u64,
    ) -> Option<PeriodReport> {
        let Some(before) = self.before.replace(Arc::clone(queues)) else {
            self.started = now.saturating_sub(summary.process.uptime_millis);
            return None;
        };
        let (me, end) = (topology.home(), summary.changes.end);
        let count: usize = topology.queue_counts().map(|it| it.1 as usize).sum();
        let reported: Vec<QueueId> = if count <= QUEUES_MAX {
            self.active.clear();
            let led = queues.led.iter().map(|it| ShardId(*it));
            let all = led.flat_map(|shard| topology.queues_of_shard(shard, QueueId(0)));
            all.map(|it| it.id()).collect()
        } else {
            self.select(&before, queues, end, QUEUES_MAX.div_ceil(members.max(1)));
            self.active.keys().copied().collect()
        };
        let levels = |id| queue_levels(id, &queues.levels.get(id).unwrap_or_default());
        let vhosts = summary.vhosts.iter().map(|it| Levels {
            key: Series::Vhost(&it.name).key().0,
            values: vec![it.ready, it.unacked, it.dead],
        });
        let vhosts = vhosts.filter(|it| it.values.iter().any(|value| *value > 0));
        let counts = queues.changes.traffic();
        let counts = counts.map(|(Key(key), Figure(figure), by)| Change { key, figure, by });
        Some(PeriodReport {
            end,
            started: self.started,
            led: queues.led.clone(),
            node: Levels {
                key: Series::Node(me).key().0,
                values: NODE_LEVELS.map(|it| summary.figure(it)).to_vec(),
            },
            vhosts: vhosts.collect(),
            queues: reported.into_iter().map(levels).collect(),
            total_counts: total_counts(me, summary),
            queue_counts: Increments::of(counts),
        })
    }

    /// Updates the active queues, of which there are at most `limit`. A queue stays for as long as
    /// it changes, so that its samples have no gaps.
    fn select(&mut self, before: &Queues, now: &Queues, end: u64, limit: usize) {
        self.active.retain(|id, changed| {
            let levels = now.levels.get(*id);
            if levels != before.levels.get(*id) {
                *changed = end;
            }
            levels.is_some()
        });
        // After an election, all queues of the shard are new in the table, even idle ones.
        let changed = now.levels.changes_since(&before.levels);
        let changed = changed.filter(|(_, _, levels)| before.led.contains(&levels.shard.0));
        let new = changed.map(|it| it.0);
        let new: Vec<QueueId> = new
            .filter(|id| !self.active.contains_key(id))
            .take(limit)
            .collect();
        if self.active.len() + new.len() > limit {
            self.active
                .retain(|_, changed| end.saturating_sub(*changed) < IDLE_MILLIS);
        }
        let space = limit.saturating_sub(self.active.len());
        let admitted = new.into_iter().take(space);
        self.active.extend(admitted.map(|id| (id, end)));
    }
}

fn queue_levels(id: QueueId, it: &QueueLevels) -> Levels {
    let published = it.published.saturating_add(it.attempts.refused);
    Levels {
        key: Series::Queue(id).key().0,
        values: vec![it.ready, it.unacked, it.dead, published],
    }
}

/// The increments of the vhosts and exchanges, and their sums for [`Series::Cluster`].
fn total_counts(me: NodeId, summary: &Summary) -> Increments {
    let (node, cluster) = (Series::Node(me).key().0, Series::Cluster.key().0);
    let vhosts = summary.vhosts.iter();
    let vhosts: BTreeSet<u64> = vhosts.map(|it| Series::Vhost(&it.name).key().0).collect();
    let counts = summary.changes.changes.iter().copied();
    let counts = counts.filter(|it| !VHOST_LEVELS.contains(&Figure(it.figure)));
    let mut sums = BTreeMap::<u32, i64>::new();
    for change in counts.clone() {
        let is_churn = change.key == node && Figure(change.figure).is_churn();
        if is_churn || vhosts.contains(&change.key) {
            *sums.entry(change.figure).or_default() += change.by;
        }
    }
    let sums = sums.into_iter().map(|(figure, by)| Change {
        key: cluster,
        figure,
        by,
    });
    Increments::of(sums.chain(counts.filter(|it| it.key != node)))
}

#[cfg(test)]
mod tests {
    use super::super::Frame;
    use super::*;
    use crate::broker::statistics::report::VhostTotals;
    use crate::broker::statistics::table::Table;

    /// The queues of shard 1, each with its id and length.
    fn queues(lengths: &[(u64, u64)]) -> Queues {
        let levels = lengths.iter().map(|&(id, ready)| QueueLevels {
            id: QueueId(id),
            shard: ShardId(1),
            ready,
            ..QueueLevels::default()
        });
        Queues {
            led: vec![1],
            levels: Table::of(levels.map(|it| (it.id, it))),
            ..Queues::default()
        }
    }

    #[test]
    fn queue_keeps_its_place_in_the_report_until_it_is_idle_or_deleted() {
        let (mut reporter, mut before) = (Reporter::default(), Queues::default());
        for (end, lengths, expected) in [
            (0, &[(1, 1), (2, 1), (3, 1)][..], &[][..]),
            (1, &[(1, 2), (2, 2), (3, 1)], &[1, 2]),
            (2, &[(1, 3), (2, 2), (3, 2)], &[1, 2]),
            (2 * IDLE_MILLIS, &[(1, 4), (2, 2), (3, 3)], &[1, 3]),
            (4 * IDLE_MILLIS, &[(2, 2), (3, 3)], &[3]),
        ] {
            let now = queues(lengths);
            reporter.select(&before, &now, end, 2);
            let active: Vec<u64> = reporter.active.keys().map(|it| it.0).collect();
            assert_eq!(active, expected, "{end}");
            before = now;
        }
    }

    #[test]
    fn cluster_counts_the_traffic_of_vhosts_and_the_churn_of_the_node() {
        let (me, publish) = (NodeId(1), Figure::of(Count::Publish));
        let changes = [
            (Series::Vhost("a"), publish, 1),
            (Series::Vhost("b"), publish, 2),
            (Series::Vhost("b"), Figure::READY, 4),
            (Series::Exchange("a", b"x"), publish, 8),
            (Series::Node(me), Figure::CHANNELS_OPENED, 16),
            (Series::Node(me), Figure::MEMORY, 32),
        ];
        let changes = changes.map(|(series, figure, by)| (series.key(), figure, by));
        let vhosts = ["a", "b"].map(|name| VhostTotals {
            name: name.to_owned(),
            ..VhostTotals::default()
        });
        let summary = Summary {
            vhosts: vhosts.to_vec(),
            changes: Frame::new(0, 0, changes.into_iter()),
            ..Summary::default()
        };
        let counts = total_counts(me, &summary).changes;
        let of_cluster = counts.iter().filter(|it| it.key == Series::Cluster.key().0);
        let of_cluster: Vec<_> = of_cluster.map(|it| (Figure(it.figure), it.by)).collect();
        assert_eq!(of_cluster, [(publish, 3), (Figure::CHANNELS_OPENED, 16)]);
        assert_eq!(counts.len(), 5);
    }

    #[test]
    fn increments_beyond_the_limit_are_omitted_and_flagged() {
        let changes = |count| std::iter::repeat_n(Change::default(), count);
        let mut report = PeriodReport {
            queue_counts: Increments::of(changes(INCREMENTS_MAX)),
            ..PeriodReport::default()
        };
        assert!(!report.queue_counts.is_truncated);
        report.add_missed(&PeriodReport {
            queue_counts: Increments::of(changes(1)),
            ..PeriodReport::default()
        });
        assert!(report.queue_counts.is_truncated);
        assert_eq!(report.queue_counts.changes.len(), INCREMENTS_MAX);
    }
}
