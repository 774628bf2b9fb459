//! Tests dead-lettering as clients see it.

use warren_protocol::frame;
use warren_protocol::methods::{BasicGet, BasicReject, ConfirmSelect, QueueDeclare};
use warren_protocol::{ContentHeader, FieldTable, FieldValue, FrameKind, Properties, Table};

use super::world::{World, publish_frames, short};

/// A world with these queues, and a client.
pub(crate) fn world(queues: &[(&str, FieldTable)]) -> (World, usize) {
    let mut world = World::new();
    let client = world.connect();
    for (name, arguments) in queues {
        let arguments = arguments.to_bytes();
        let declare = QueueDeclare {
            queue: short(name),
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            nowait: false,
            arguments: Table::from_raw(&arguments),
        };
        world.send(client, 1, declare);
        let said = world.said(client);
        assert!(said[0].starts_with("1 queue.declare-ok"), "{said:?}");
    }
    (world, client)
}

/// Arguments that dead-letter a queue's messages to the named queue.
pub(super) fn dead_letters_to(queue: &'static str) -> FieldTable {
    FieldTable::new()
        .with("x-dead-letter-exchange", "")
        .with("x-dead-letter-routing-key", queue)
}

fn publish(world: &mut World, client: usize, queue: &str, body: &str) {
    let properties = Properties::EMPTY.edit().expiration(short("99999")).finish();
    let properties = Properties::from_raw(&properties);
    let bytes = publish_frames(1, "", queue, properties, body.as_bytes());
    world.bytes(client, &bytes);
}

/// Gets the next message without acknowledging it. Returns its headers and whether it has an
/// expiration.
pub(crate) fn get(world: &mut World, client: usize, queue: &str) -> Option<(FieldTable, bool)> {
    let get = BasicGet {
        queue: short(queue),
        no_ack: false,
    };
    world.send(client, 1, get);
    let bytes = world.raw(client);
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        let frame = frame::parse(rest, 131_072).expect("well-formed");
        let (frame, used) = frame.expect("whole");
        if frame.kind == FrameKind::Header {
            let header = ContentHeader::parse(frame.payload).expect("a header");
            let headers = header.properties.headers().unwrap_or_default();
            let headers = headers.to_field_table().expect("a table");
            return Some((headers, header.properties.expiration().is_some()));
        }
        rest = &rest[used..];
    }
    None
}

pub(super) fn reject(world: &mut World, client: usize, delivery_tag: u64) {
    let requeue = false;
    world.send(
        client,
        1,
        BasicReject {
            delivery_tag,
            requeue,
        },
    );
}

/// Queue, reason and count of each death, the newest first.
pub(super) fn deaths(headers: &FieldTable) -> Vec<String> {
    let deaths = headers.get("x-death").and_then(FieldValue::as_array);
    let deaths = deaths.unwrap_or_default().iter();
    let shown = deaths.map(|death| {
        let death = death.as_table().expect("a table");
        let text = |name| {
            death
                .get(name)
                .and_then(FieldValue::as_str)
                .expect("a text")
        };
        let count = death.get("count").and_then(FieldValue::as_i64);
        format!(
            "{} {} {}",
            text("queue"),
            text("reason"),
            count.expect("a number")
        )
    });
    shown.collect()
}

#[test]
fn rejected_message_is_dead_lettered_with_its_history() {
    let (mut world, client) = world(&[
        ("work", dead_letters_to("dead")),
        ("dead", FieldTable::new()),
    ]);
    publish(&mut world, client, "work", "x");
    get(&mut world, client, "work").expect("the message");
    reject(&mut world, client, 1);
    let (headers, expires) = get(&mut world, client, "dead").expect("the letter");
    assert_eq!(deaths(&headers), ["work rejected 1"]);
    assert!(!expires, "its time to live was that of the first queue");
    let death = headers.get("x-death").and_then(FieldValue::as_array);
    let death = death.and_then(|all| all[0].as_table()).expect("a death");
    let expiration = death.get("original-expiration");
    assert_eq!(expiration.and_then(FieldValue::as_str), Some("99999"));
    let keys = FieldValue::Array(vec!["work".into()]);
    assert_eq!(death.get("routing-keys"), Some(&keys));
    for name in ["x-first-death-queue", "x-last-death-queue"] {
        assert_eq!(headers.get(name).and_then(FieldValue::as_str), Some("work"));
    }
    assert!(get(&mut world, client, "work").is_none());
}

#[test]
fn expired_and_overflowing_messages_are_dead_lettered() {
    let brief = dead_letters_to("dead").with("x-message-ttl", 20);
    let short_one = dead_letters_to("dead").with("x-max-length", 1);
    let queues = [
        ("brief", brief),
        ("short", short_one),
        ("dead", FieldTable::new()),
    ];
    let (mut world, client) = world(&queues);
    publish(&mut world, client, "brief", "x");
    assert!(get(&mut world, client, "dead").is_none());
    world.wait_ms(20);
    let (headers, _) = get(&mut world, client, "dead").expect("the letter");
    assert_eq!(deaths(&headers), ["brief expired 1"]);
    publish(&mut world, client, "short", "first");
    publish(&mut world, client, "short", "second");
    let (headers, _) = get(&mut world, client, "dead").expect("the letter");
    assert_eq!(deaths(&headers), ["short maxlen 1"]);
}

/// A cycle that includes a rejection is a retry loop. Any other cycle would never end.
#[test]
fn cycle_continues_only_if_a_client_rejects_the_message() {
    let waiting = dead_letters_to("work").with("x-message-ttl", 10);
    let (mut world, client) = world(&[("work", dead_letters_to("wait")), ("wait", waiting)]);
    publish(&mut world, client, "work", "x");
    for (round, tag) in [(1, 1), (2, 2)] {
        let (headers, _) = get(&mut world, client, "work").expect("the message");
        assert_eq!(deaths(&headers).len(), if round == 1 { 0 } else { 2 });
        reject(&mut world, client, tag);
        world.wait_ms(10);
    }
    let (headers, _) = get(&mut world, client, "work").expect("the message again");
    assert_eq!(deaths(&headers), ["wait expired 2", "work rejected 2"]);

    let round = |to| dead_letters_to(to).with("x-message-ttl", 10);
    let (mut world, client) = self::world(&[("a", round("b")), ("b", round("a"))]);
    publish(&mut world, client, "a", "x");
    for _ in 0..4 {
        world.wait_ms(10);
    }
    assert!(get(&mut world, client, "a").is_none() && get(&mut world, client, "b").is_none());
}

#[test]
fn cycle_between_two_full_queues_ends() {
    let full = |to| dead_letters_to(to).with("x-max-length", 3);
    let (mut world, client) = world(&[("a", full("b")), ("b", full("a"))]);
    for queue in ["a", "b"] {
        (0..10).for_each(|_| publish(&mut world, client, queue, "x"));
    }
    for _ in 0..10 {
        world.wait_ms(10);
    }
    for queue in ["a", "b"] {
        let left = (0..10).take_while(|_| get(&mut world, client, queue).is_some());
        assert_eq!(left.count(), 3, "{queue}");
    }
}

/// If a client's `x-death` header were trusted, its message could be dropped as part of a cycle.
#[test]
fn x_death_header_from_a_client_is_ignored() {
    let (mut world, client) = world(&[
        ("brief", dead_letters_to("dead").with("x-message-ttl", 10)),
        ("dead", FieldTable::new()),
    ]);
    let death = FieldTable::new()
        .with("queue", "dead")
        .with("reason", "expired")
        .with("count", 7);
    let headers = FieldTable::new().with("x-death", vec![FieldValue::Table(death)]);
    let properties = Properties::EMPTY.edit().headers_from(&headers).finish();
    let properties = Properties::from_raw(&properties);
    let bytes = publish_frames(1, "", "brief", properties, b"x");
    world.bytes(client, &bytes);
    world.wait_ms(10);
    let (headers, _) = get(&mut world, client, "dead").expect("the letter");
    assert_eq!(deaths(&headers), ["brief expired 1"]);
}

/// Only a queue with `reject-publish` keeps unroutable dead letters. Other queues fall back to
/// at-most-once.
#[test]
fn unroutable_at_least_once_dead_letter_waits_for_its_target() {
    let falls_back = dead_letters_to("dead")
        .with("x-queue-type", "quorum")
        .with("x-max-length", 1)
        .with("x-dead-letter-strategy", "at-least-once");
    let keeps = falls_back.clone().with("x-overflow", "reject-publish");
    let (mut world, client) = world(&[("keeps", keeps), ("falls-back", falls_back)]);
    for (queue, tag) in [("keeps", 1), ("falls-back", 2)] {
        publish(&mut world, client, queue, "x");
        get(&mut world, client, queue).expect("the message");
        reject(&mut world, client, tag);
    }
    world.send(client, 1, ConfirmSelect { nowait: false });
    world.said(client);
    publish(&mut world, client, "keeps", "y");
    let said = world.said(client).concat();
    assert!(
        said.contains("basic.nack"),
        "it counts as the queue's: {said}"
    );
    world.queue("dead", 1);
    world.wait_ms(10_000);
    let (headers, _) = get(&mut world, client, "dead").expect("the letter");
    assert_eq!(deaths(&headers), ["keeps rejected 1"]);
    assert!(get(&mut world, client, "dead").is_none());
}

#[test]
fn dead_letters_of_a_deleted_queue_still_arrive() {
    let (mut world, client) = world(&[
        ("work", dead_letters_to("dead")),
        ("dead", FieldTable::new()),
    ]);
    publish(&mut world, client, "work", "x");
    get(&mut world, client, "work").expect("the message");
    reject(&mut world, client, 1);
    let delete = warren_protocol::methods::QueueDelete {
        queue: short("work"),
        if_unused: false,
        if_empty: false,
        nowait: false,
    };
    world.send(client, 1, delete);
    assert_eq!(world.said(client), ["1 queue.delete-ok(message_count=0)"]);
    assert!(get(&mut world, client, "dead").is_some());
}
