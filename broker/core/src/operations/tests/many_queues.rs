//! Tests that mass reconnects and disconnects cause a bounded amount of work.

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
fn a_redeclare_without_a_reply_queries_the_leader_only_if_the_queue_can_end_by_itself() {
    let expires = FieldTable::new().with("x-expires", 1000);
    for (durable, auto_delete, arguments, queries) in [
        (true, false, FieldTable::new(), 0),
        (false, false, FieldTable::new(), 1),
        (true, true, FieldTable::new(), 1),
        (true, false, expires, 1),
    ] {
        let mut world = World::new();
        let declare = Operation::DeclareQueueNoWait(DeclareQueue {
            name: "q".into(),
            passive: false,
            durable,
            exclusive: false,
            auto_delete,
            arguments,
        });
        declared(world.run(1, declare.clone()));
        let version = world.replicated.version();
        assert_eq!(declared(world.run(2, declare)), "q");
        assert_eq!(
            (world.asked.len(), world.replicated.version()),
            (queries, version)
        );
    }
}

#[test]
fn a_closing_session_deletes_its_replicated_queues_in_pages() {
    let mut world = with_exclusive_queues(SESSION_DELETIONS_MAX + 1);
    let local = declared(world.run(1, queue("", false, true)));
    world.end_session(1);
    assert!(!world.has_queue(&local));
    assert_eq!(world.vhost().queues().len(), 1);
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
    for second in 0..12 {
        if cleanups.work(Instant(second * 1_000_000), &world.topology, &mut work) {
            attempts.push((second, work.items.drain(..).count()));
        }
    }
    assert_eq!(attempts, [0, 1, 3, 7, 11].map(|it| (it, IN_FLIGHT_MAX)));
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
