//! The effect of policies on existing queues and exchanges.

use warren_cluster_core::rows::{Version, Write};
use warren_protocol::methods::{QueueDeclare, QueuePurge};
use warren_protocol::{FieldTable, FieldValue, Properties, Table};

use super::dead_letters::world;
use super::world::{World, publish_frames, short};
use crate::definitions::{ApplyTo, ExchangeKind, PolicyKey, PolicyKind, PolicyRow, RowStore};
use crate::shard::input::{Input, QueueConfig};

pub(super) fn set(
    world: &mut World,
    kind: PolicyKind,
    name: &str,
    key: &'static str,
    value: FieldValue,
) {
    let row = PolicyRow {
        pattern: "^q".to_owned(),
        apply_to: ApplyTo::All,
        priority: 0,
        definition: FieldTable::new().with(key, value),
    };
    let vhost = "/";
    world.put(PolicyKey { vhost, kind, name }.encode(), row.encode());
}

/// Deletes a user policy.
pub(super) fn clear(world: &mut World, name: &str) {
    let key = PolicyKey {
        vhost: "/",
        kind: PolicyKind::User,
        name,
    };
    world.write(Write::Delete { row: key.encode() });
}

fn count(world: &mut World, client: usize, queue: &str) -> String {
    let declare = QueueDeclare {
        queue: short(queue),
        passive: true,
        durable: true,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::EMPTY,
    };
    world.send(client, 1, declare);
    let said = world.said(client).concat();
    let (_, rest) = said.split_once("message_count=").expect("declare-ok");
    rest.split(',').next().unwrap_or_default().to_owned()
}

#[test]
fn policy_applies_to_existing_queues() {
    let mut world = World::new();
    let client = world.connect();
    (0..5).for_each(|_| world.publish(client, 1, "q1", "x"));
    set(
        &mut world,
        PolicyKind::User,
        "short",
        "max-length",
        3.into(),
    );
    assert_eq!(count(&mut world, client, "q1"), "3", "without a publish");
    set(
        &mut world,
        PolicyKind::Operator,
        "cap",
        "max-length",
        2.into(),
    );
    assert_eq!(count(&mut world, client, "q1"), "2", "the smaller number");
    // Setting the same policy again changes nothing.
    for _ in 0..3 {
        set(
            &mut world,
            PolicyKind::Operator,
            "cap",
            "max-length",
            9.into(),
        );
    }
    (0..5).for_each(|_| world.publish(client, 1, "q1", "x"));
    assert_eq!(count(&mut world, client, "q1"), "3");
    let purge = QueuePurge {
        queue: short("q1"),
        nowait: false,
    };
    world.send(client, 1, purge);
    assert_eq!(world.said(client), ["1 queue.purge-ok(message_count=3)"]);
}

#[test]
fn argument_applies_again_after_the_policy_is_deleted() {
    let (mut world, client) = world(&[("q", FieldTable::new().with("x-max-length", 5))]);
    let fill = |world: &mut World| {
        (0..9).for_each(|_| world.publish(client, 1, "q", "x"));
        count(world, client, "q")
    };
    assert_eq!(fill(&mut world), "5");
    for (most, expected) in [(9, "5"), (3, "3")] {
        let kind = PolicyKind::User;
        set(&mut world, kind, "short", "max-length", most.into());
        assert_eq!(fill(&mut world), expected, "the policy says {most}");
    }
    clear(&mut world, "short");
    assert_eq!(fill(&mut world), "5");
}

/// The previous leader had newer definitions, whose last write was a delete.
#[test]
fn refused_options_apply_once_a_snapshot_reaches_their_version() {
    let (mut world, client) = world(&[("q", FieldTable::new())]);
    set(
        &mut world,
        PolicyKind::User,
        "short",
        "max-length",
        1.into(),
    );
    let version = Version(world.topology.version(RowStore::Replicated).0 + 2);
    let vhost = world.topology.vhost("/").expect("is there");
    let queue = vhost.queue(b"q").expect("is declared");
    let config = QueueConfig {
        cluster_version: 0,
        awaits_adoption: false,
        auto_delete: false,
        options: world.topology.options(queue).encode(),
        version,
    };
    let (shard, queue) = (queue.row.shard, queue.id());
    world.send_input(shard, Input::Configure { queue, config });
    clear(&mut world, "short");
    let fill = |world: &mut World| {
        (0..3).for_each(|_| world.publish(client, 1, "q", "x"));
        count(world, client, "q")
    };
    assert_eq!(fill(&mut world), "1");
    world.restore(version);
    assert_eq!(fill(&mut world), "4");
}

#[test]
fn a_policy_reaches_each_of_many_queues() {
    let mut world = World::new();
    let client = world.connect();
    // More queues than one step updates, in several shards.
    let names: Vec<String> = (0..600).map(|at| format!("q-{at}")).collect();
    for (at, name) in names.iter().enumerate() {
        world.queue(name, 1 + at as u32 % 2);
        world.publish(client, 1, name, "x");
    }
    set(&mut world, PolicyKind::User, "none", "max-length", 0.into());
    let left = |name: &&String| count(&mut world, client, name) != "0";
    assert_eq!(names.iter().find(left), None);
}

#[test]
fn ttl_policy_applies_only_to_later_messages() {
    let mut world = World::new();
    let client = world.connect();
    world.publish(client, 1, "q1", "old");
    set(
        &mut world,
        PolicyKind::User,
        "brief",
        "message-ttl",
        10.into(),
    );
    world.publish(client, 1, "q1", "new");
    assert_eq!(count(&mut world, client, "q1"), "2");
    world.wait_ms(10);
    assert_eq!(count(&mut world, client, "q1"), "1");
}

#[test]
fn policy_sets_an_alternate_exchange() {
    let mut world = World::new();
    let client = world.connect();
    world.exchange("qx", ExchangeKind::Direct, false);
    world.exchange("rest", ExchangeKind::Fanout, false);
    world.bind("rest", "q2", "");
    let publish = |world: &mut World| {
        let bytes = publish_frames(1, "qx", "nowhere", Properties::EMPTY, b"x");
        world.bytes(client, &bytes);
        count(world, client, "q2")
    };
    assert_eq!(publish(&mut world), "0");
    set(
        &mut world,
        PolicyKind::User,
        "all",
        "alternate-exchange",
        "rest".into(),
    );
    assert_eq!(publish(&mut world), "1");
}
