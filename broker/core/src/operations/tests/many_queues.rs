//! Tests that a mass disconnect deletes queues promptly, with a bounded number of retries.

use warren_cluster_core::ids::Instant;

use super::*;
use crate::operations::cleanups::{Cleanup, Cleanups, IN_FLIGHT_MAX};

/// A cluster in which session 1 owns this many replicated exclusive queues.
fn with_exclusive_queues(count: usize) -> World {
    let mut world = World::new();
    let peer = IncarnationRow {
        incarnation: 1,
        fenced: false,
    };
    let join = Transaction {
        preconditions: Vec::new(),
        writes: vec![peer.put(NodeId(2))],
    };
    world.transact(ShardId::DEFINITIONS, &join);
    for number in 0..count {
        declared(world.run(1, queue(&format!("q{number}"), false, true)));
    }
    world
}

#[test]
fn a_closing_session_submits_all_its_deletions_immediately() {
    let mut world = with_exclusive_queues(100);
    declared(world.run(1, queue("", false, true)));
    world.end_session(1);
    assert_eq!(world.vhost().queues().len(), 0);
}

#[test]
fn cleanups_back_off_without_a_leader_and_finish_within_their_window() {
    let mut world = with_exclusive_queues(3 * IN_FLIGHT_MAX);
    let (mut cleanups, mut work) = (Cleanups::default(), Work::default());
    for cleanup in orphans::of_session(&world.topology, SessionId(1)) {
        cleanups.add(cleanup, Instant(0));
    }
    let mut attempts = Vec::new();
    for second in 0..13 {
        if cleanups.work(Instant(second * 1_000_000), &world.topology, &mut work) {
            attempts.push((second, work.items.drain(..).count()));
        }
    }
    assert_eq!(
        attempts,
        [(1, IN_FLIGHT_MAX), (2, 1), (4, 1), (8, 1), (12, 1)]
    );
    while let Some(now) = cleanups.deadline() {
        cleanups.work(now, &world.topology, &mut work);
        assert!(work.items.len() <= IN_FLIGHT_MAX);
        world.carry_out(&mut work);
    }
    assert_eq!(world.vhost().queues().len(), 0);

    let now = Instant(60_000_000);
    for tombstone in world.topology.tombstones() {
        cleanups.add(Cleanup::Forget(tombstone.queue), now);
    }
    while cleanups.work(now, &world.topology, &mut work) {
        assert_eq!(work.items.len(), 1);
        world.carry_out(&mut work);
    }
    assert_eq!(world.topology.tombstones().count(), 0);
}
