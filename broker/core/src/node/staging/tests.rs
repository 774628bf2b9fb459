//! Tests that a staged topology has no effect until it is complete.

use warren_cluster_core::ids::Incarnation;
use warren_cluster_core::rows::{RowTable, Transaction, Version, Write};

use super::*;
use crate::amqp091::tests::world::{HOME, World};
use crate::definitions::{
    GENERATIONS_SINCE, Owner, QueueKey, Tombstone, VhostKey, VhostLimits, VhostRow,
};
use crate::ids::{QueueId, SessionId};
use crate::operations::users::{self, Secret};
use crate::operations::vhosts;

/// The version of the checkpoint.
const INSTALLED: Version = Version(900);

fn queue(name: &str, row: Option<&QueueRow>, version: u64) -> Change {
    let key = QueueKey {
        vhost: "/",
        name: name.as_bytes(),
    };
    Change {
        row: key.encode(),
        value: row.map(QueueRow::encode),
        version: Version(version),
    }
}

fn durable(name: &str, version: u64) -> Change {
    queue(name, Some(&QueueRow::durable_classic(ShardId(1))), version)
}

/// An exclusive queue of this node whose session does not exist.
fn ownerless(version: u64) -> Change {
    let row = QueueRow {
        owner: Some(Box::new(Owner {
            session: SessionId(99),
            node: HOME.node,
            incarnation: HOME.incarnation,
        })),
        ..QueueRow::durable_classic(ShardId(1))
    };
    queue("ownerless", Some(&row), version)
}

/// Handles the outputs of one step, and returns the follow-ups.
fn step(world: &mut World, mut outputs: LaneOutputs) -> Vec<LaneInput> {
    let mut follow_ups = VecDeque::new();
    crate::node::handle_outputs(world, &mut outputs, &mut follow_ups);
    assert!(outputs.is_empty());
    follow_ups.into()
}

fn chunk(staged: Vec<Change>) -> LaneOutputs {
    LaneOutputs {
        staged,
        ..LaneOutputs::default()
    }
}

fn last_chunk(changes: Vec<Change>) -> LaneOutputs {
    LaneOutputs {
        changes: vec![(ShardId::DEFINITIONS, changes)],
        restored: Some(INSTALLED),
        ..LaneOutputs::default()
    }
}

fn dropped_in_series(follow_ups: &[LaneInput]) -> Vec<QueueId> {
    let Some(Input::Series(series)) = follow_ups.last() else {
        panic!("{follow_ups:?}");
    };
    Vec::from_iter(series.iter().map(|it| match &it.1 {
        input::Input::Drop { queue } => *queue,
        other => panic!("{other:?}"),
    }))
}

fn has(world: &World, name: &str) -> bool {
    let vhost = world.topology.vhost("/").expect("the vhost exists");
    vhost.queue(name.as_bytes()).is_some()
}

#[test]
fn chunks_take_effect_together_and_cause_no_input_per_queue() {
    let mut world = World::new();
    let serial = world.topology.serial();
    for change in [queue("q1", None, INSTALLED.0), durable("a", 100)] {
        assert!(step(&mut world, chunk(vec![change])).is_empty());
        assert_eq!(world.topology.serial(), serial);
        assert!(has(&world, "q1") && !has(&world, "a"));
    }
    assert!(step(&mut world, last_chunk(vec![durable("b", 101)])).is_empty());
    assert!(!has(&world, "q1") && has(&world, "a") && has(&world, "b"));
    assert_eq!(world.topology.version(RowStore::Replicated), INSTALLED);
    assert!(world.staged_topology().is_none());
}

#[test]
fn local_changes_between_chunks_take_effect_immediately_and_stay() {
    let mut world = World::new();
    let other = NodeId(2);
    let row = QueueRow::durable_classic(ShardId::queues_of(other));
    let first = Version::local(other, Incarnation(1)).0;
    let local = |name: &str, number: u64| {
        let change = queue(name, Some(&row), first + number);
        (ShardId::LOCAL_DEFINITIONS, vec![change])
    };
    for (name, number) in [("x", 1), ("y", 2)] {
        let mut outputs = chunk(vec![durable(&number.to_string(), 100 + number)]);
        outputs.changes.push(local(name, number));
        step(&mut world, outputs);
        assert!(has(&world, name) && !has(&world, "1"));
    }
    let serial = world.topology.serial();
    let mut outputs = last_chunk(Vec::new());
    outputs.changes.push(local("z", 3));
    step(&mut world, outputs);
    assert!(["x", "y", "z", "1", "2"].iter().all(|it| has(&world, it)));
    assert!(world.topology.serial() > serial + 1);
}

#[test]
fn chunks_of_an_abandoned_install_never_take_effect() {
    let mut world = World::new();
    step(&mut world, chunk(vec![durable("abandoned", 100)]));
    let outputs = LaneOutputs {
        changes: vec![(ShardId::DEFINITIONS, vec![durable("logged", 50)])],
        discards_staged: true,
        ..LaneOutputs::default()
    };
    step(&mut world, outputs);
    step(&mut world, chunk(vec![durable("newer", 200)]));
    step(&mut world, last_chunk(Vec::new()));
    assert!(has(&world, "logged") && has(&world, "newer") && !has(&world, "abandoned"));
}

#[test]
fn own_queues_of_an_early_chunk_are_cleaned_up_after_the_last_one() {
    let mut world = World::new();
    let unlogged = QueueRow::durable_classic(ShardId::queues_of(HOME.node));
    let created = queue("unlogged", None, 0).row;
    let dropped = QueueId(world.put(created, unlogged.encode()).0);
    let changes = vec![queue("unlogged", None, INSTALLED.0), ownerless(100)];
    assert!(step(&mut world, chunk(changes)).is_empty());
    assert!(world.cleanups.is_empty());
    let follow_ups = step(&mut world, last_chunk(Vec::new()));
    assert_eq!(dropped_in_series(&follow_ups), [dropped]);
    assert_eq!(world.cleanups.len(), 1);
}

#[test]
fn tombstones_cause_one_follow_up_that_drops_only_own_queues() {
    let mut world = World::new();
    let shards = [ShardId::queues_of(HOME.node), ShardId(1)];
    let changes = (100..200)
        .zip(shards.into_iter().cycle())
        .map(|(id, shard)| {
            let queue = QueueId(id);
            Change {
                row: Tombstone::key(queue),
                value: Some(Tombstone { queue, shard }.encode()),
                version: Version(id + 100),
            }
        });
    assert!(step(&mut world, chunk(changes.collect())).is_empty());
    let follow_ups = step(&mut world, last_chunk(Vec::new()));
    assert_eq!(follow_ups.len(), 1);
    let own = Vec::from_iter((100..200).step_by(2).map(QueueId));
    assert_eq!(dropped_in_series(&follow_ups), own);
    assert_eq!(world.topology.tombstones().count(), 100);
}

#[test]
fn initial_rows_add_their_queues_and_cause_a_cleanup_of_the_ownerless_ones() {
    let mut world = World::new();
    let mut rows = RowTable::default();
    rows.apply(&durable("a", 100));
    rows.apply(&ownerless(101));
    let outputs = LaneOutputs {
        initial_rows: Some(rows),
        ..last_chunk(Vec::new())
    };
    step(&mut world, outputs);
    assert!(has(&world, "a") && has(&world, "ownerless"));
    assert_eq!(world.cleanups.len(), 1);
}

#[test]
fn checkpoint_closes_the_connections_of_a_disconnected_or_recreated_user_only() {
    type Changing = fn(&Topology) -> Option<Transaction>;
    let cases: [(Changing, bool); 3] = [
        (
            |it| users::set_password(it, "guest", &Secret::none(), false).ok(),
            false,
        ),
        (
            |it| users::set_password(it, "guest", &Secret::none(), true).ok(),
            true,
        ),
        (
            |it| users::add(it, "other", &Secret::none(), &[]).ok(),
            true,
        ),
    ];
    for (change, closes) in cases {
        let mut world = World::new();
        world.topology.set_cluster_version(GENERATIONS_SINCE);
        let client = world.connect();
        let write = change(&world.topology).and_then(|mut it| it.writes.pop());
        let Some(Write::Put { value, .. }) = write else {
            panic!("the user's row is not written");
        };
        // A checkpoint has only the last write of a row.
        world.take(last_chunk(vec![Change {
            row: crate::definitions::UserKey { name: "guest" }.encode(),
            value: Some(value),
            version: INSTALLED,
        }]));
        let said = world.said(client).concat();
        assert_eq!(said.contains("CONNECTION_FORCED"), closes, "{said}");
    }
}

#[test]
fn checkpoint_closes_the_connections_of_a_recreated_vhost_but_not_of_a_changed_one() {
    for is_recreated in [false, true] {
        let mut world = World::new();
        world.topology.set_cluster_version(GENERATIONS_SINCE);
        let client = world.connect();
        let topology = &world.topology;
        let transaction = match is_recreated {
            true => vhosts::add(
                topology,
                "new",
                &VhostRow::default(),
                VhostLimits::default(),
            ),
            false => vhosts::change(topology, "/", |row| row.description = "d".to_owned()),
        };
        let Some(Write::Put { value, .. }) = transaction.ok().map(|it| it.writes[0].clone()) else {
            panic!("the vhost's row is not written");
        };
        world.take(last_chunk(vec![Change {
            row: VhostKey { name: "/" }.encode(),
            value: Some(value),
            version: INSTALLED,
        }]));
        let said = world.said(client).concat();
        assert_eq!(said.contains("CONNECTION_FORCED"), is_recreated, "{said}");
    }
}

#[test]
fn checkpoint_drops_an_unlogged_queue_whose_name_was_declared_again() {
    let mut world = World::new();
    let unlogged = QueueRow::durable_classic(ShardId::queues_of(HOME.node));
    let old = QueueId(world.put(queue("q", None, 0).row, unlogged.encode()).0);
    step(&mut world, chunk(vec![durable("q", 100)]));
    let follow_ups = step(&mut world, last_chunk(Vec::new()));
    assert_eq!(dropped_in_series(&follow_ups), [old]);
}
