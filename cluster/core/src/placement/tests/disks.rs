//! Placement and status with shard sizes, free disk space and lagging replicas.

use crate::consensus::Members;
use crate::ids::{Index, NodeId, ShardId, Term, Time};
use crate::lane::{CatchUp, DiskStatus, ShardHealth, ShardStatus, founding};
use crate::members::{Directory, NodeState, ReadReplicas, Replicas, Versioned, Wanted, fixtures};
use crate::placement::driver::{Report, Reports};
use crate::placement::{
    Layout, Obstacle, Options, ReportedState, cluster, layout, quorum_risk, stop_risk,
};
use crate::rows::Version;

const MIB: u64 = 1 << 20;

/// Nodes 1 to 3 have three shards of 100 MiB, which node 1 leads. Node 4 has only this free space.
fn four_nodes(free_space: Option<u64>) -> (Directory, Reports) {
    let (mut directory, mut reports, version) = (Directory::default(), Reports::new(), Version(1));
    let voters = |shard| Vec::from([1, 2, 3].map(|node| founding(shard, NodeId(node))));
    let shards = [1, 2, 3].map(ShardId);
    for shard in shards {
        let value = Replicas {
            voters: voters(shard),
            ..Replicas::default()
        };
        directory
            .replicas
            .insert(shard, Versioned { value, version });
    }
    for node in (1..=4).map(NodeId) {
        let value = fixtures::node(node.0);
        directory.nodes.insert(node, Versioned { value, version });
        let replicas = shards.map(|shard| ShardStatus {
            shard,
            replica: Some(founding(shard, node)),
            leader: Some((Term(1), NodeId(1))),
            members: Members {
                voters: voters(shard),
                ..Members::default()
            },
            applied: (Index(9), Term(1)),
            committed: Index(9),
            last: (Index(9), Term(1)),
            matched: voters(shard).into_iter().map(|it| (it, Index(9))).collect(),
            health: ShardHealth {
                bytes: 100 * MIB,
                ..ShardHealth::default()
            },
        });
        let (replicas, free_space, live_bytes) = match node.0 {
            4 => (Vec::new(), free_space, 0),
            _ => (replicas.into(), Some(MIB), 300 * MIB),
        };
        let disk = Some(DiskStatus {
            free_bytes: free_space,
            live_bytes,
            ..DiskStatus::default()
        });
        reports.insert(
            node,
            Ok(Report {
                version: 3,
                replicas,
                disk,
                peers: None,
            }),
        );
    }
    (directory, reports)
}

#[test]
fn a_lost_node_is_replaced_only_as_far_as_the_disks_have_space() {
    for (free_space, moves) in [(None, 0), (Some(110), 0), (Some(300), 2), (Some(400), 3)] {
        let (directory, mut reports) = four_nodes(free_space.map(|it| it * MIB));
        reports.insert(NodeId(3), Err(String::new()));
        let options = Options::default();
        let now = Time(options.replace_after_millis);
        let plan = layout(
            &cluster(
                &directory,
                &ReportedState::of_reports(&reports),
                &options,
                now,
            ),
            &options,
            now,
        );
        let held = plan
            .blocked
            .iter()
            .filter(|it| it.1 == Obstacle::NoDiskSpace);
        assert_eq!((plan.moves.len(), held.count()), (moves, 3 - moves));
    }
}

#[test]
fn balancing_does_not_fill_a_small_disk() {
    for (free_space, moves) in [(110, 0), (200, 1), (1000, 2)] {
        let ((directory, reports), options) =
            (four_nodes(Some(free_space * MIB)), Options::default());
        let cluster = cluster(
            &directory,
            &ReportedState::of_reports(&reports),
            &options,
            Time(0),
        );
        assert_eq!(layout(&cluster, &options, Time(0)).moves.len(), moves);
    }
}

#[test]
fn a_lagging_replica_does_not_count_towards_a_majority() {
    let ((directory, mut reports), options) = (four_nodes(Some(MIB)), Options::default());
    for report in reports.values_mut().flatten().take(3) {
        let health = &mut report.replicas[0].health;
        health.lagging = vec![founding(ShardId(1), NodeId(3))];
        health.catch_up = Some(CatchUp {
            done_bytes: MIB,
            seconds_left: None,
            total_bytes: 5 * MIB,
            waits_for_space: false,
        });
    }
    let cluster = cluster(
        &directory,
        &ReportedState::of_reports(&reports),
        &options,
        Time(0),
    );
    assert_eq!(stop_risk(&cluster, NodeId(2)).unwrap().shards, [ShardId(1)]);
    assert_eq!(quorum_risk(&cluster, &[NodeId(2)]), [ShardId(1)]);
    assert_eq!(stop_risk(&cluster, NodeId(3)), None);
}

#[test]
fn a_node_keeps_its_replica_until_the_remaining_ones_have_caught_up() {
    let ((mut directory, reports), options) = (four_nodes(None), Options::default());
    directory.nodes.remove(&NodeId(4));
    let mut cluster = cluster(
        &directory,
        &ReportedState::of_reports(&reports),
        &options,
        Time(0),
    );
    cluster.nodes[1].state = crate::placement::NodeState::Removed;
    cluster.shards[0].lagging = vec![founding(ShardId(1), NodeId(3))];
    let changes = layout(&cluster, &options, Time(0)).changes;
    assert!(
        changes.iter().map(|it| it.shard.0).eq([2, 3]),
        "{changes:?}"
    );
}

/// Gives node 4 a read replica of each shard that has never caught up.
fn add_lagging_read_replicas(directory: &mut Directory, reports: &mut Reports) {
    for (shard, row) in &mut directory.replicas {
        row.value.learners.push(founding(*shard, NodeId(4)));
    }
    for status in reports
        .values_mut()
        .flatten()
        .flat_map(|it| &mut it.replicas)
    {
        let learner = founding(status.shard, NodeId(4));
        status.members.learners.push(learner);
        status.health.lagging.push(learner);
    }
}

fn request_read_replicas(directory: &mut Directory) {
    let value = ReadReplicas {
        count: 1,
        per_zone: false,
    };
    let rows = directory.replicas.iter();
    let rows = rows.map(|(shard, row)| {
        (
            *shard,
            Versioned {
                value,
                version: row.version,
            },
        )
    });
    directory.read_replicas = rows.collect();
}

fn plan(directory: &Directory, reports: &Reports, options: &Options) -> Layout {
    let known = ReportedState::of_reports(reports);
    layout(
        &cluster(directory, &known, options, Time(0)),
        options,
        Time(0),
    )
}

#[test]
fn read_replica_that_fits_on_no_disk_holds_up_nothing() {
    let (mut directory, reports) = four_nodes(None);
    request_read_replicas(&mut directory);
    assert_eq!(plan(&directory, &reports, &Options::default()).blocked, []);
}

#[test]
fn lagging_read_replica_is_dropped_before_any_voter() {
    let (mut directory, mut reports) = four_nodes(None);
    add_lagging_read_replicas(&mut directory, &mut reports);
    let changes = plan(&directory, &reports, &Options::default()).changes;
    assert_eq!(changes.len(), 3);
    for Wanted { voters, learners } in changes.into_iter().map(|it| it.wanted) {
        assert!(learners.is_empty() && !voters.contains(&NodeId(4)));
    }
}

#[test]
fn lagging_read_replicas_do_not_delay_the_removal_of_a_node() {
    let (mut directory, mut reports) = four_nodes(None);
    request_read_replicas(&mut directory);
    add_lagging_read_replicas(&mut directory, &mut reports);
    let (value, version) = (fixtures::node(5), Version(1));
    directory
        .nodes
        .insert(NodeId(5), Versioned { value, version });
    let leaving = directory.nodes.get_mut(&NodeId(3)).expect("it is a member");
    leaving.value.state = NodeState::Leaving;
    let options = Options {
        copying_max: 2,
        ..Options::default()
    };
    let layout = plan(&directory, &reports, &options);
    assert_eq!(layout.changes.len(), 2, "{layout:?}");
    for Wanted { voters, learners } in layout.changes.into_iter().map(|it| it.wanted) {
        assert!(voters.contains(&NodeId(5)), "{voters:?}");
        assert_eq!(learners, [NodeId(4)]);
    }
}

#[test]
fn lost_replicas_of_small_shards_are_replaced_first() {
    let (directory, mut reports) = four_nodes(Some(1000 * MIB));
    reports.insert(NodeId(3), Err(String::new()));
    let options = Options {
        copying_max: 1,
        ..Options::default()
    };
    let now = Time(options.replace_after_millis);
    let mut cluster = cluster(
        &directory,
        &ReportedState::of_reports(&reports),
        &options,
        now,
    );
    cluster.shards[1].weight = 20 * MIB;
    let changes = layout(&cluster, &options, now).changes;
    assert!(changes.iter().map(|it| it.shard.0).eq([2]));
}
