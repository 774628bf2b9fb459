//! Policies that take a message's delay, expiry or deduplication key from its headers.

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::Write;
use warren_protocol::methods::{BasicAck, ConfirmSelect, QueueBind};
use warren_protocol::{FieldTable, FieldValue, Properties, Table};

use super::dead_letters::get;
use super::exchange_types::assert_closed_to_users;
use super::redelivery::requeue_delivery;
use super::world::{World, publish_frames, short};
use crate::definitions::{ApplyTo, HOLDING_QUEUE, PolicyKey, PolicyKind, PolicyRow, changes};

fn world(pattern: &str, definition: FieldTable) -> (World, usize) {
    let mut world = World::new();
    let queue = changes::create_own_queue("/", HOLDING_QUEUE, ShardId(2));
    for write in queue.writes {
        if let Write::Put { row, value } = write {
            world.put(row, value);
        }
    }
    let row = PolicyRow {
        pattern: pattern.to_owned(),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition,
    };
    let key = PolicyKey {
        vhost: "/",
        kind: PolicyKind::User,
        name: "tasks",
    };
    world.put(key.encode(), row.encode());
    let client = world.connect();
    (world, client)
}

fn publish(world: &mut World, client: usize, to: (&str, &str), headers: &FieldTable) -> String {
    let properties = Properties::EMPTY.edit().headers_from(headers).finish();
    let properties = Properties::from_raw(&properties);
    let bytes = publish_frames(1, to.0, to.1, properties, b"x");
    world.bytes(client, &bytes);
    world.said(client).concat()
}

/// The time this many milliseconds from now, in seconds.
fn from_now(world: &World, millis: i64) -> FieldValue {
    let now = i64::try_from(world.now.0 / 1000).expect("early");
    FieldValue::Double((now + millis) as f64 / 1000.0)
}

#[test]
fn users_cannot_access_the_holding_queue() {
    let (mut world, client) = world("^q1$", FieldTable::new().with("hold-until-header", "eta"));
    let due = FieldTable::new().with("eta", from_now(&world, 50));
    publish(&mut world, client, ("", "q1"), &due);
    assert_closed_to_users(&mut world, "amq.held");
    world.wait_ms(60);
    assert!(get(&mut world, client, "q1").is_some());
}

#[test]
fn held_message_reaches_its_queue_when_it_is_due() {
    let (mut world, client) = world("^q1$", FieldTable::new().with("hold-until-header", "eta"));
    for queue in ["q1", "q2"] {
        let bind = QueueBind {
            queue: short(queue),
            exchange: short("amq.fanout"),
            routing_key: short(""),
            nowait: false,
            arguments: Table::EMPTY,
        };
        world.send(client, 1, bind);
    }
    world.send(client, 1, ConfirmSelect { nowait: false });
    world.said(client);
    let due = FieldTable::new()
        .with("eta", from_now(&world, 50))
        .with("id", 7);
    let said = publish(&mut world, client, ("amq.fanout", ""), &due);
    assert!(said.contains("basic.ack(delivery_tag=1"), "{said}");
    assert!(get(&mut world, client, "q2").is_some(), "it does not wait");
    assert!(get(&mut world, client, "q1").is_none());
    world.wait_ms(49);
    assert!(get(&mut world, client, "q1").is_none());
    world.wait_ms(1);
    let (headers, _) = get(&mut world, client, "q1").expect("due");
    assert_eq!(headers, due, "as it was published");
    assert!(get(&mut world, client, "q1").is_none(), "once");
    // A message whose time has passed, or is not valid, is not held.
    for eta in [from_now(&world, -50), FieldValue::Void, "soon".into()] {
        let headers = FieldTable::new().with("eta", eta);
        publish(&mut world, client, ("", "q1"), &headers);
        assert!(get(&mut world, client, "q1").is_some(), "{headers:?}");
    }
}

#[test]
fn message_is_dropped_after_the_time_in_its_header() {
    let (mut world, client) = world(
        "^q1$",
        FieldTable::new().with("drop-after-header", "expires"),
    );
    let over = FieldTable::new().with("expires", from_now(&world, -1));
    publish(&mut world, client, ("", "q1"), &over);
    assert!(get(&mut world, client, "q1").is_none());
    for _ in 0..2 {
        let later = FieldTable::new().with("expires", from_now(&world, 50));
        publish(&mut world, client, ("", "q1"), &later);
    }
    world.wait_ms(49);
    assert!(get(&mut world, client, "q1").is_some());
    world.wait_ms(1);
    assert!(get(&mut world, client, "q1").is_none());
}

#[test]
fn duplicate_is_confirmed_but_not_enqueued() {
    let once = FieldTable::new()
        .with("message-deduplication", true)
        .with("deduplication-header", "id")
        .with("cache-ttl", 100);
    let (mut world, client) = world("^q1$", once);
    world.send(client, 1, ConfirmSelect { nowait: false });
    world.said(client);
    let id = |id: i32| FieldTable::new().with("id", id);
    for (tag, headers) in [id(1), id(1), id(2), id(1)].iter().enumerate() {
        let said = publish(&mut world, client, ("", "q1"), headers);
        let ack = format!("basic.ack(delivery_tag={}", tag + 1);
        assert!(said.contains(&ack), "stored for its publisher: {said}");
    }
    let first = get(&mut world, client, "q1").expect("the first");
    assert_eq!(first.0, id(1));
    assert_eq!(get(&mut world, client, "q1").expect("the other").0, id(2));
    assert!(get(&mut world, client, "q1").is_none());
    // A requeued message is not a duplicate.
    requeue_delivery(&mut world, client, 1, false);
    assert!(get(&mut world, client, "q1").is_some());
    world.wait_ms(100);
    publish(&mut world, client, ("", "q1"), &id(1));
    assert!(get(&mut world, client, "q1").is_some(), "it is forgotten");
    for _ in 0..2 {
        publish(&mut world, client, ("", "q1"), &FieldTable::new());
        assert!(get(&mut world, client, "q1").is_some(), "without an id");
    }
}

#[test]
fn without_a_cache_a_value_is_released_when_its_message_is_acknowledged() {
    let once = FieldTable::new().with("message-deduplication", true);
    let (mut world, client) = world("^q1$", once);
    let headers = FieldTable::new().with("x-deduplication-header", "a");
    for tag in 1..4 {
        publish(&mut world, client, ("", "q1"), &headers);
        assert!(get(&mut world, client, "q1").is_some());
        publish(&mut world, client, ("", "q1"), &headers);
        assert!(get(&mut world, client, "q1").is_none(), "the first is out");
        let ack = BasicAck {
            delivery_tag: tag,
            multiple: false,
        };
        world.send(client, 1, ack);
    }
}
