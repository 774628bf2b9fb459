//! Findings about nodes, shards, disks and backups.

use warren_cluster_core::lane::{CatchUp, Failures, PeerStatus, Wait, WaitCause};

use super::super::assess::GRACE_MS;
use super::super::restarts::RESTART_MS;
use super::super::waits::StalledPublish;
use super::*;

fn states(health: &Health) -> String {
    Vec::from_iter(health.shards.values().map(|it| it.name())).join(" ")
}

fn set_state(world: &mut World, node: u64, state: NodeState) {
    let row = world.directory.nodes.get_mut(&NodeId(node)).unwrap();
    row.value.state = state;
}

/// Node 3 fails, and node 1 takes over its shard.
fn fail_over(world: &mut World) {
    world.kill(3);
    world.elect(1, 2);
}

fn lose_majority(world: &mut World) {
    world.kill(2);
    world.kill(3);
}

/// Node 4 has joined, and gets a replica of shard 1 in place of node 1.
fn grow(world: &mut World) {
    world.add_node(4, START_MS);
    let row = world.directory.replicas.get_mut(&ShardId(1)).unwrap();
    row.value.voters[2] = replica(4);
    let leader = world.status(2, 1);
    leader.members.learners.push(replica(4));
    leader.health.lagging.push(replica(4));
}

fn peers(world: &mut World, node: u64) -> &mut PeerStatus {
    world.report(node).peers.get_or_insert_with(|| PeerStatus {
        direct: (1..=3).map(NodeId).collect(),
        ..PeerStatus::default()
    })
}

/// Node 3 loses packets, so in its own view node 1 fails.
fn lose_packets(world: &mut World) {
    let failures = Failures {
        crashes: 0,
        silences: 4,
    };
    peers(world, 1).unsteady.insert(NodeId(3), failures);
    peers(world, 3).suspected.insert(NodeId(1));
    world.status(3, 2).health.lagging.push(replica(1));
}

/// The leader of shard 1 has not heard from node 3.
fn miss_follower(world: &mut World) {
    let leader = world.status(2, 1);
    leader.matched.retain(|it| it.0 != replica(3));
    leader.health.lagging.push(replica(3));
}

#[test]
#[rustfmt::skip]
fn each_incident_has_its_findings_immediately_and_after_the_grace_period() {
    type Stage = fn(&mut World);
    const SAME: &str = "same";
    let rows: &[(Stage, &str, &str, &str)] = &[
        (|_| {}, "", SAME, "healthy healthy healthy"),
        (fail_over, "node-unreachable=n3", SAME, "degraded degraded degraded"),
        (|it| it.kill(3), "node-unreachable=n3 leader-election",
            "no-leader node-unreachable=n3", "degraded degraded unavailable"),
        (lose_majority, "no-majority no-leader node-unreachable=n2 node-unreachable=n3", SAME,
            "unavailable unavailable unavailable"),
        (|it| it.status(2, 1).leader = None, "leader-election", "no-leader",
            "healthy unavailable healthy"),
        (|it| it.status(1, 0).leader = None, "leader-election", "no-leader",
            "unavailable unavailable unavailable"),
        (|it| it.status(2, 1).health.lagging.push(replica(3)), "replicas-lagging=n3", SAME,
            "healthy degraded healthy"),
        (miss_follower, "leader-election", "replicas-lagging=n3", "healthy degraded healthy"),
        (|it| it.status(2, 1).health.lagging = vec![replica(1), replica(3)],
            "replicas-lagging=n1 replicas-lagging=n3 leader-election",
            "no-majority replicas-lagging=n1 replicas-lagging=n3", "healthy unavailable healthy"),
        (|it| it.status(2, 1).health.is_blocked = true, "publishes-blocked", SAME,
            "healthy unavailable healthy"),
        (|it| it.node(2).is_behind = true, "", "node-partitioned=n2", "healthy healthy healthy"),
        (|it| it.node(2).hears = vec![1, 2], "", "nodes-separated nodes-disconnected",
            "healthy healthy healthy"),
        (|it| peers(it, 2).direct.retain(|it| it.0 != 3), "", "nodes-disconnected",
            "healthy healthy healthy"),
        (|it| peers(it, 2).suspected.extend([NodeId(3)]), "", "link-flapping",
            "healthy healthy healthy"),
        (|it| (1..=2).for_each(|node| it.node(node).serves_clients = false), "", SAME,
            "healthy healthy healthy"),
        (|it| (1..=3).for_each(|node| it.node(node).serves_clients = false), "not-serving", SAME,
            "healthy healthy healthy"),
        (lose_packets, "node-unsteady=n3", SAME, "degraded degraded degraded"),
        (|it| it.node(2).resources.memory_alarm = true, "memory-alarm=n2", SAME,
            "healthy healthy healthy"),
        (|it| it.node(2).symptoms_age_ms = 45_000, "", "statistics-missing=n2",
            "healthy healthy healthy"),
        (|it| it.node(2).is_complete = false, "", "statistics-missing=n2",
            "healthy healthy healthy"),
        (|it| it.report(3).disk = Some(DiskStatus::default()), "disk-full=n3", SAME,
            "degraded degraded degraded"),
        (|it| set_state(it, 3, NodeState::Draining), "node-drained=n3", SAME,
            "healthy healthy healthy"),
        (grow, "node-joining=n4 replicas-moving", SAME, "healthy moving healthy"),
        (|it| { grow(it); it.kill(4); }, "node-joining=n4 replicas-moving", SAME,
            "healthy moving healthy"),
    ];
    for (at, (stage, first, later, shards)) in rows.iter().enumerate() {
        let mut world = World::new();
        stage(&mut world);
        assert_eq!(kinds(&world.after(0).findings), *first, "row {at}");
        assert_eq!(kinds(&world.after(GRACE_MS - 1).findings), *first, "row {at}");
        let health = world.after(1);
        let later = if *later == SAME { first } else { later };
        assert_eq!(kinds(&health.findings), *later, "row {at}");
        assert_eq!(states(&health), *shards, "row {at}");
        assert!(health.findings.iter().all(|it| it.since_ms == START_MS), "row {at}");
        if health.findings.iter().any(|it| it.remedy.contains("cluster recover")) {
            assert_eq!(health.shard_counts().available, 0, "row {at}");
        }
    }
}

#[test]
fn no_check_can_pass_during_the_grace_period_of_a_fault_that_it_reports() {
    type Stage = fn(&mut World);
    let join: Stage = |it| {
        it.directory = Directory::default();
        it.replicas.clear();
        it.nodes.clear();
    };
    let undecided = |health: &Health| {
        [Assurance::Availability, Assurance::Redundancy].map(|it| health.undecided(it).len())
    };
    let rows: [(Stage, [usize; 2], &str); 3] = [
        (|it| it.status(2, 1).leader = None, [1, 1], "no-leader"),
        (miss_follower, [0, 1], "replicas-lagging=n3"),
        (join, [1, 1], "no-leader"),
    ];
    for (stage, shards, fault) in rows {
        let mut world = World::new();
        stage(&mut world);
        let health = world.after(0);
        assert_eq!(undecided(&health), shards, "{fault}");
        assert_eq!(kinds(health.faults_and_elections()), "leader-election");
        let health = world.after(GRACE_MS);
        assert_eq!(undecided(&health), [0, 0], "{fault}");
        assert_eq!(kinds(health.faults_and_elections()), fault);
    }
}

#[test]
fn one_dead_node_of_three_leaves_all_shards_available() {
    let mut world = World::new();
    fail_over(&mut world);
    let health = world.after(0);
    let counts = health.shard_counts();
    assert_eq!((counts.available, counts.reduced_redundancy), (3, 3));
    assert_eq!(health.list(|_, _| true).status(), "warning");
}

#[test]
fn grace_period_and_start_time_begin_again_after_a_recovery() {
    let mut world = World::new();
    world.status(2, 1).leader = None;
    world.after(0);
    assert!(world.memory.is_unsure(world.now_ms));
    world.elect(2, 1);
    world.after(GRACE_MS);
    world.status(2, 1).leader = None;
    let health = world.after(GRACE_MS);
    assert_eq!(kinds(&health.findings), "leader-election");
    assert_eq!(health.findings[0].since_ms, world.now_ms);
}

#[test]
fn outage_of_the_definitions_says_that_all_publishers_wait() {
    let mut world = World::new();
    world.status(1, 0).leader = None;
    world.nodes.values_mut().for_each(|it| it.is_behind = true);
    world.after(0);
    let health = world.after(GRACE_MS);
    assert_eq!(kinds(&health.findings), "no-leader");
    assert!(health.findings[0].cause.contains("all publishers"));
}

#[test]
fn scale_down_is_suspected_only_if_the_last_nodes_were_shut_down_gracefully() {
    let remedy = |stopped: [u64; 2], shut_down: &[u64]| {
        let mut world = World::new();
        stopped.into_iter().for_each(|it| world.kill(it));
        let survivor = world.nodes.values_mut().next().unwrap();
        survivor.shut_down = shut_down.to_vec();
        let mut findings = world.after(0).findings.into_iter();
        let found = findings.find(|it| it.kind.name() == "scaled-down");
        found.map(|it| it.remedy.into_owned())
    };
    let text = remedy([2, 3], &[2, 3]).unwrap();
    assert!(text.contains("scale back up to 3 nodes, run `warren cluster resize 1`"));
    assert_eq!(remedy([2, 3], &[]), None);
    assert_eq!(remedy([2, 3], &[3]), None);
    assert_eq!(remedy([1, 2], &[1, 2]), None);
}

#[test]
fn node_that_returns_with_its_old_disk_is_told_to_remove_its_successor() {
    let mut world = World::new();
    world.add_node(4, 0);
    world.kill(4);
    set_state(&mut world, 3, NodeState::Leaving);
    assert!(!kinds(&world.after(0).findings).contains("lost-successor"));
    let successor = world.directory.nodes.get_mut(&NodeId(4)).unwrap();
    successor.value.name = "n3".to_owned();
    assert!(world.after(0).findings[0].remedy.contains("node remove 4"));
}

#[test]
fn admitted_node_that_never_starts_becomes_a_problem() {
    let mut world = World::new();
    grow(&mut world);
    world.kill(4);
    let health = world.after(60_000);
    assert_eq!(kinds(health.cluster_faults()), "node-unreachable=n4");
}

#[test]
fn replica_on_a_node_that_was_removed_by_force_is_missing() {
    let mut world = World::new();
    fail_over(&mut world);
    set_state(&mut world, 3, NodeState::Removed);
    world.replicas.remove(&NodeId(3));
    assert_eq!(kinds(world.after(0).cluster_faults()), "replicas-missing");
}

#[test]
fn lost_replica_without_a_disk_to_move_to_is_reported() {
    let mut world = World::new();
    world.add_node(4, 0);
    world.report(4).disk = Some(DiskStatus::default());
    fail_over(&mut world);
    let health = world.after(0);
    let found = kinds(&health.findings);
    assert_eq!(
        found,
        "no-space-for-replica node-unreachable=n3 disk-full=n4"
    );
    assert!(health.findings[2].remedy.contains("limits of streams"));
}

#[test]
fn lagging_node_shows_the_progress_of_its_copy() {
    let mut world = World::new();
    miss_follower(&mut world);
    world.status(3, 1).health.catch_up = Some(CatchUp {
        done_bytes: 1 << 20,
        total_bytes: 5 << 20,
        waits_for_space: false,
        seconds_left: Some(100),
    });
    assert_eq!(
        world.after(0).findings[0].cause,
        "The node lags behind in shard 1. 1 of 5 MiB are copied to 1 replica. The remaining 4 MiB \
         take about 2 min."
    );
    let leader = world.status(1, 0);
    leader.matched.retain(|it| it.0 != replica(3));
    leader.health.lagging.push(replica(3));
    leader.health.bytes = 8 << 20;
    let cause = &world.after(0).findings[0].cause;
    let end = "1 other with 8 MiB will follow. The remaining 12 MiB take about 5 min.";
    assert!(cause.ends_with(end), "{cause}");
}

#[test]
fn memory_alarm_names_the_largest_use_on_its_own_node() {
    for (sessions, connections, expected) in [
        (200 << 20, 10, "MQTT sessions and groups take about 200 MiB"),
        (20 << 20, 50_000, "Close unused connections"),
        (1 << 20, 10, "`warren top`"),
    ] {
        let mut world = World::new();
        let of_leader = &mut world.node(1).symptoms.memory;
        of_leader.entry(1).or_default().sessions = sessions;
        of_leader
            .entry(ShardId::queues_of(NodeId(1)).0)
            .or_default()
            .transient = 900 << 20;
        let node = &mut world.node(2).resources;
        node.memory_alarm = true;
        node.memory_used = 300 << 20;
        node.connections = connections;
        let text = world.after(0).findings[0].text();
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn disk_alarm_is_attributed_to_the_disk_that_blocks_publishers() {
    let cause = |disk_free, is_bypassed| {
        let mut world = World::new();
        let node = &mut world.node(1).resources;
        (node.disk_alarm, node.disk_is_bypassed) = (true, is_bypassed);
        (node.disk_free, node.disk_free_limit) = (disk_free, 100);
        world.after(0).findings.pop().map(|it| it.cause)
    };
    assert!(cause(50, false).unwrap().contains("too low"));
    assert!(cause(900, false).unwrap().contains("other nodes"));
    assert_eq!(cause(50, true), None);
}

#[test]
fn only_a_steadily_filling_disk_gets_an_estimate() {
    let cause = |free: [u64; 4]| {
        let mut world = World::new();
        let node = world.node(1);
        node.resources.disk_free = free[3];
        node.symptoms.disk_free = (0..).step_by(60_000).zip(free).collect();
        world.after(0).findings.pop().map(|it| it.cause)
    };
    let steady = cause([160, 140, 130, 100]).unwrap();
    assert!(steady.contains("about 10 min"), "{steady}");
    assert_eq!(cause([900, 900, 900, 100]), None);
    assert_eq!(cause([300, 200, 90, 100]), None);
}

#[test]
fn backup_is_stale_after_25_hours_unless_nodes_have_just_started_or_cannot_tell() {
    let is_stale = |newest_ms: Option<u64>, uptime_ms: u64, is_complete: bool| {
        let mut world = World::new();
        world.has_daily_backups = true;
        world.node(2).backups.newest_ms = newest_ms;
        world.node(3).is_complete = is_complete;
        for node in world.nodes.values_mut() {
            node.uptime_ms = uptime_ms;
        }
        kinds(&world.after(0).findings) == "backup-stale"
    };
    let (overdue, uptime) = (START_MS - 25 * 3_600_000, 3_600_000);
    assert!(is_stale(Some(overdue), uptime, true) && is_stale(None, uptime, true));
    assert!(!is_stale(Some(overdue + 1), uptime, true));
    assert!(!is_stale(None, 0, true) && !is_stale(None, uptime, false));
}

#[test]
fn node_is_restarting_for_a_limited_time_after_a_graceful_shutdown_but_not_after_a_crash() {
    let restarts = |world: &mut World, millis| world.after(millis).restarting.contains(&NodeId(3));
    let mut world = World::new();
    for downtime in [RESTART_MS - 1, RESTART_MS] {
        fail_over(&mut world);
        assert!(!restarts(&mut world, 0));
        world.node(2).shut_down = vec![3];
        assert!(restarts(&mut world, 0));
        // The node has connected again, but does not respond yet.
        world.node(2).shut_down.clear();
        assert_eq!(restarts(&mut world, downtime), downtime < RESTART_MS);
        world.add_node(3, 0);
        for uptime_ms in [0, RESTART_MS] {
            world.node(3).uptime_ms = uptime_ms;
            assert_eq!(restarts(&mut world, 0), uptime_ms == 0);
        }
    }
}

#[test]
fn long_wait_is_reported_once_with_its_cause() {
    let wait = |millis| Wait {
        shard: ShardId(1),
        millis,
        cause: WaitCause::Route(NodeId(2)),
    };
    assert!(StalledPublish::of(wait(4_999)).is_none());
    let mut world = World::new();
    world.node(3).stalled_publish = StalledPublish::of(wait(6_000));
    let findings = &world.after(0).findings;
    assert_eq!(kinds(findings), "publishes-stalled=n3");
    assert!(findings[0].cause.contains("route to its leader n2"));
    (world.node(3).is_behind, world.node(3).disk_wait_ms) = (true, 6_000);
    assert_eq!(kinds(&world.after(GRACE_MS).findings), "disk-hung=n3");
}

#[test]
fn publishers_that_are_blocked_for_five_seconds_are_a_critical_problem() {
    let mut world = World::new();
    (world.node(3).is_behind, world.node(3).behind_ms) = (true, 4_999);
    assert_eq!(kinds(&world.after(0).findings), "");
    world.node(3).behind_ms = 5_000;
    assert_eq!(kinds(&world.after(1).findings), "publishes-stalled=n3");
    assert_eq!(
        kinds(&world.after(GRACE_MS).findings),
        "node-partitioned=n3"
    );
}

#[test]
fn skewed_clock_is_reported_with_its_direction() {
    let mut world = World::new();
    world.node(2).clock_skew_ms = Some(-900);
    let findings = &world.after(0).findings;
    assert_eq!(kinds(findings), "clock-skewed=n2");
    assert!(findings[0].cause.contains("900 ms behind"));
}

#[test]
fn leader_whose_report_is_late_causes_no_outage_while_its_peers_hear_it() {
    let mut world = World::new();
    for node in [2, 3] {
        world.replicas.insert(NodeId(node), Err(String::new()));
    }
    peers(&mut world, 1).reached = (2..=3).map(NodeId).collect();
    world.after(0);
    assert_eq!(states(&world.after(GRACE_MS)), "degraded degraded degraded");
}

#[test]
fn node_that_runs_out_of_numbers_is_reported_with_its_remedy() {
    let mut world = World::new();
    world.node(1).used_local_versions_percent = 89;
    world.node(2).used_local_versions_percent = 90;
    world.node(3).used_segment_numbers_percent = 95;
    let findings = &world.after(0).findings;
    assert_eq!(kinds(findings), "numbers-low=n2 numbers-low=n3");
    assert!(findings[0].remedy.starts_with("Restart") && findings[1].remedy.starts_with("Raise"));
}
