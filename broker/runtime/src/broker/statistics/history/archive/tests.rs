//! Tests the samples of a cluster of three nodes, of which some fail.

use warren_broker_core::ids::QueueId;
use warren_cluster_core::ids::NodeId;

use super::super::annotations::{NODE_DOWN, NODE_RESTARTED};
use super::super::{Change, Figure, PERIOD_MILLIS, Past, Range};
use super::*;

const START: u64 = 6_000_000;
const VHOST: Series<'static> = Series::Vhost("/");
const COUNT: Figure = Figure::SENT_BYTES;

/// A node in one period.
#[derive(Clone, Copy)]
enum Node {
    /// It reports, and leads these shards. Shard N has queue N with 100 messages.
    Leads(&'static [u32]),
    /// It runs but sends no report, for example because it has an older version.
    Silent,
    Down,
}

use Node::{Down, Leads, Silent};

const HEALTHY: [Node; 3] = [Leads(&[1]), Leads(&[2]), Leads(&[3])];

/// Each node sends one byte per period.
fn report(id: u64, end: u64, led: &[u32]) -> PeriodReport {
    let levels = |series: Series<'_>, value| Levels {
        key: series.key().0,
        values: vec![value],
    };
    let queue = |shard: &u32| levels(Series::Queue(QueueId((*shard).into())), 100);
    let change = Change {
        key: VHOST.key().0,
        figure: COUNT.0,
        by: 1,
    };
    PeriodReport {
        end,
        started: 1,
        led: led.to_vec(),
        node: levels(Series::Node(NodeId(id)), id),
        vhosts: vec![levels(VHOST, 100 * led.len() as u64)],
        queues: led.iter().map(queue).collect(),
        total_counts: Increments {
            changes: vec![change],
            is_truncated: false,
        },
        queue_counts: Increments::default(),
    }
}

fn period(at: u64, nodes: [Node; 3]) -> Period {
    let end = START + at * PERIOD_MILLIS;
    let (mut members, mut reports) = (Vec::new(), BTreeMap::new());
    for (id, node) in (1..).zip(nodes) {
        if let Leads(led) = node {
            reports.insert(id, report(id, end, led));
        }
        members.push(Member {
            id,
            name: id.to_string(),
            is_running: !matches!(node, Down),
            started: matches!(node, Leads(_)).then_some(1),
        });
    }
    Period {
        end,
        members,
        reports,
        shards: vec![1, 2, 3],
        vhosts: vec![VHOST.key()],
    }
}

fn recorded(periods: &[[Node; 3]]) -> Archive {
    let mut archive = Archive::default();
    for (at, nodes) in (0..).zip(periods) {
        archive.record(&period(at, *nodes));
    }
    archive
}

/// The sample of each period since [`START`]. A gap is shown as `-`.
fn chart(archive: &Archive, series: Series<'_>, figure: Figure) -> String {
    let histories = [&archive.nodes, &archive.totals, &archive.queues];
    let now = u64::from(archive.nodes.newest()) * PERIOD_MILLIS;
    let range = Range {
        age_millis: now - START,
        step_millis: PERIOD_MILLIS,
    };
    let past = Past(histories.map(Arc::clone).to_vec());
    let samples = BTreeMap::from_iter(past.samples((&[series.key()], &[figure]), now, range));
    let times = (START..=now).step_by(PERIOD_MILLIS as usize);
    let text = |time: u64| {
        samples
            .get(&time)
            .map_or_else(|| "-".to_owned(), u64::to_string)
    };
    times.map(text).collect::<Vec<_>>().join(" ")
}

#[test]
fn failure_of_a_node_leaves_a_gap_and_changes_no_earlier_sample() {
    let archive = recorded(&[
        HEALTHY,
        HEALTHY,
        [Leads(&[1]), Leads(&[2]), Down],
        [Leads(&[1, 3]), Leads(&[2]), Down],
        HEALTHY,
    ]);
    for (series, figure, expected) in [
        (Series::Cluster, Figure::READY, "300 300 - 300 300"),
        (VHOST, Figure::READY, "300 300 - 300 300"),
        (VHOST, COUNT, "3 6 - 10 13"),
        (
            Series::Queue(QueueId(1)),
            Figure::READY,
            "100 100 100 100 100",
        ),
        (
            Series::Queue(QueueId(3)),
            Figure::READY,
            "100 100 - 100 100",
        ),
        (Series::Node(NodeId(3)), Figure::MEMORY, "3 3 - - 3"),
    ] {
        assert_eq!(chart(&archive, series, figure), expected, "{series:?}");
    }
}

#[test]
fn shard_that_two_nodes_report_makes_the_totals_unknown() {
    let archive = recorded(&[HEALTHY, [Leads(&[1, 2]), Leads(&[2]), Leads(&[3])]]);
    assert_eq!(chart(&archive, VHOST, Figure::READY), "300 -");
    let queue = Series::Queue(QueueId(2));
    assert_eq!(chart(&archive, queue, Figure::READY), "100 100");
}

#[test]
fn counts_are_unknown_while_a_running_node_is_silent_and_in_a_minority() {
    let silent = [Leads(&[1, 3]), Leads(&[2]), Silent];
    let archive = recorded(&[HEALTHY, silent, silent]);
    assert_eq!(chart(&archive, VHOST, COUNT), "3 - -");
    assert_eq!(chart(&archive, VHOST, Figure::READY), "300 300 300");
    let alone = [Leads(&[]), Down, Down];
    assert_eq!(
        chart(&recorded(&[HEALTHY, alone, alone]), VHOST, COUNT),
        "3 - -"
    );
}

#[test]
fn restarted_node_continues_the_copy_of_another_node() {
    let mut other = recorded(&[HEALTHY, [Leads(&[1]), Leads(&[2]), Down]]);
    assert!(other.is_older_than(None) && !other.is_older_than(other.nodes.oldest()));
    assert!(!Archive::default().is_older_than(None));
    let sent = other.clone().into_copy().encode_to_vec();
    let mut restarted = Archive::of_copy(ArchiveCopy::decode(&sent[..]).expect("is readable"));
    let mut next = period(2, HEALTHY);
    next.members[2].started = Some(next.end - 1);
    for archive in [&mut other, &mut restarted] {
        archive.record(&next);
        assert_eq!(chart(archive, VHOST, Figure::READY), "300 - 300");
        assert_eq!(chart(archive, VHOST, COUNT), "3 - 8");
        let kinds = Vec::from_iter(archive.annotations.found.iter().map(|it| &*it.kind));
        assert_eq!(kinds, [NODE_DOWN, NODE_RESTARTED]);
    }
}

#[test]
fn paused_node_does_not_mark_the_others_as_down() {
    let mut archive = recorded(&[HEALTHY]);
    archive.record(&period(3, [Leads(&[]), Down, Down]));
    archive.record(&period(4, HEALTHY));
    assert!(archive.annotations.found.is_empty());
    assert_eq!(chart(&archive, VHOST, Figure::READY), "300 - - - 300");
}
