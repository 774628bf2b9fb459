//! The exchange types that RabbitMQ provides as plugins.

use bytes::BytesMut;
use warren_protocol::methods::{
    BasicAck, BasicConsume, BasicGet, BasicPublish, ExchangeBind, ExchangeDeclare, ExchangeDelete,
    QueueBind, QueueDelete, QueuePurge,
};
use warren_protocol::{FieldTable, FieldValue, Method, Properties, Table, content};

use super::dead_letters::{get, reject, world};
use super::declaring::declare;
use super::delivery_order::quorum;
use super::world::{World, publish_flagged, publish_frames, short};
use crate::dispatch::work::Item;
use crate::shard::input::Input;

/// Declares an exchange of this type, binds queues to it, and returns the last reply.
pub(super) fn exchange(
    world: &mut World,
    client: usize,
    kind: &str,
    arguments: &FieldTable,
    bindings: &[(&str, &str)],
) -> String {
    let arguments = arguments.to_bytes();
    let declare = ExchangeDeclare {
        exchange: short("x"),
        kind: short(kind),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        nowait: false,
        arguments: Table::from_raw(&arguments),
    };
    world.send(client, 1, declare);
    for (queue, key) in bindings {
        let bind = QueueBind {
            queue: short(queue),
            exchange: short("x"),
            routing_key: short(key),
            nowait: false,
            arguments: Table::from_raw(&[]),
        };
        world.send(client, 1, bind);
    }
    world.said(client).pop().unwrap_or_default()
}

pub(super) fn publish(
    world: &mut World,
    client: usize,
    key: &str,
    headers: &FieldTable,
    ttl: Option<&str>,
) {
    let mut properties = Properties::EMPTY.edit().headers_from(headers);
    if let Some(ttl) = ttl {
        properties = properties.expiration(short(ttl));
    }
    let properties = properties.finish();
    let bytes = publish_frames(1, "x", key, Properties::from_raw(&properties), b"hello");
    world.bytes(client, &bytes);
}

pub(super) fn by_topic() -> FieldTable {
    FieldTable::new().with("x-delayed-type", "topic")
}

#[test]
fn delayed_message_is_routed_after_its_delay() {
    let (mut world, client) = world(&[("late", FieldTable::new())]);
    let kind = "x-delayed-message";
    let said = exchange(&mut world, client, kind, &by_topic(), &[("late", "a.*")]);
    assert!(said.contains("queue.bind-ok"), "{said}");
    let delay = |value: FieldValue| FieldTable::new().with("x-delay", value);
    publish(&mut world, client, "a.b", &delay(50.into()), Some("30"));
    publish(&mut world, client, "a.b", &delay("20".into()), None);
    publish(&mut world, client, "other", &delay(10.into()), None);
    publish(&mut world, client, "a.b", &delay(0.into()), None);
    let waited = |found: Option<(FieldTable, bool)>| {
        let (headers, expires) = found?;
        assert!(headers.get("x-death").is_none());
        let waited = headers.get("x-delay").and_then(FieldValue::as_i64)?;
        Some((waited, expires))
    };
    assert_eq!(waited(get(&mut world, client, "late")), Some((0, false)));
    assert_eq!(waited(get(&mut world, client, "late")), None);
    world.wait_ms(20);
    assert_eq!(waited(get(&mut world, client, "late")), Some((-20, false)));
    world.wait_ms(30);
    assert_eq!(waited(get(&mut world, client, "late")), Some((-50, true)));
    // The message's time to live starts when it is routed.
    publish(&mut world, client, "a.b", &delay(50.into()), Some("30"));
    world.wait_ms(50);
    world.wait_ms(30);
    assert_eq!(waited(get(&mut world, client, "late")), None);
}

/// Truncated to 32 bits, this delay would end almost immediately.
#[test]
fn a_delay_may_be_longer_than_four_bytes_of_milliseconds() {
    let (mut world, client) = world(&[("late", FieldTable::new())]);
    let kind = "x-delayed-message";
    exchange(&mut world, client, kind, &by_topic(), &[("late", "#")]);
    let long = (1 << 32) + 5;
    for delay in [FieldValue::Long(long), FieldValue::Double(long as f64)] {
        let headers = FieldTable::new().with("x-delay", delay);
        publish(&mut world, client, "a", &headers, None);
        world.wait_ms(long as u64 - 1);
        assert!(get(&mut world, client, "late").is_none());
        world.wait_ms(1);
        let (headers, _) = get(&mut world, client, "late").expect("its time has come");
        let waited = headers.get("x-delay").and_then(FieldValue::as_i64);
        assert_eq!(waited, Some(-long));
    }
}

#[test]
fn delay_that_is_not_a_number_is_refused() {
    let (mut world, client) = world(&[("late", FieldTable::new())]);
    let kind = "x-delayed-message";
    exchange(&mut world, client, kind, &by_topic(), &[("late", "#")]);
    for delay in [
        FieldValue::Float(f32::NAN),
        FieldValue::Double(f64::NAN),
        FieldValue::Double(f64::INFINITY),
        FieldValue::Double(f64::NEG_INFINITY),
        FieldValue::Double(1e19),
        "soon".into(),
        "99999999999999999999".into(),
        FieldValue::Bool(true),
    ] {
        let publisher = world.connect();
        let headers = FieldTable::new().with("x-delay", delay);
        publish(&mut world, publisher, "a", &headers, None);
        let said = world.said(publisher).concat();
        let text = "PRECONDITION_FAILED - invalid x-delay header: not a number";
        assert!(said.contains(text) && said.contains("406"), "{said}");
        assert!(get(&mut world, client, "late").is_none(), "{headers:?}");
    }
    for none in [FieldValue::Bool(false), FieldValue::Void, "".into()] {
        let headers = FieldTable::new().with("x-delay", none);
        publish(&mut world, client, "a", &headers, None);
        assert!(get(&mut world, client, "late").is_some(), "{headers:?}");
    }
}

#[test]
fn delayed_exchange_with_the_longest_name_delays_and_routes() {
    let (mut world, client) = world(&[]);
    let (name, arguments) = ("x".repeat(255), by_topic().to_bytes());
    let declare = ExchangeDeclare {
        exchange: short(&name),
        kind: short("x-delayed-message"),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        nowait: true,
        arguments: Table::from_raw(&arguments),
    };
    world.send(client, 1, declare);
    world.bind(&name, "q1", "#");
    let headers = FieldTable::new().with("x-delay", 10);
    let properties = Properties::EMPTY.edit().headers_from(&headers).finish();
    world.bytes(
        client,
        &publish_frames(1, &name, "a", Properties::from_raw(&properties), b""),
    );
    assert!(get(&mut world, client, "q1").is_none());
    world.wait_ms(20);
    assert!(get(&mut world, client, "q1").is_some());
}

#[test]
fn deleting_a_delayed_exchange_discards_its_messages() {
    let (mut world, client) = world(&[("late", FieldTable::new())]);
    let kind = "x-delayed-message";
    exchange(&mut world, client, kind, &by_topic(), &[("late", "#")]);
    let delay = FieldTable::new().with("x-delay", 20);
    publish(&mut world, client, "a", &delay, None);
    let other = world.connect();
    let delete = QueueDelete {
        queue: short("amq.delayed.x"),
        if_unused: false,
        if_empty: false,
        nowait: false,
    };
    world.send(other, 1, delete);
    let said = world.said(other).join("");
    let text = "deletion of system queue 'amq.delayed.x' in vhost '/' not allowed";
    assert!(said.contains(text), "{said}");
    let delete = ExchangeDelete {
        exchange: short("x"),
        if_unused: false,
        nowait: false,
    };
    world.send(client, 1, delete);
    assert_eq!(world.said(client), ["1 exchange.delete-ok()"]);
    let said = exchange(&mut world, client, kind, &by_topic(), &[("late", "#")]);
    assert!(said.contains("queue.bind-ok"), "{said}");
    world.wait_ms(20);
    assert!(get(&mut world, client, "late").is_none());
}

#[test]
fn users_cannot_access_the_internal_queue_of_an_exchange() {
    let (mut world, client) = world(&[("late", FieldTable::new())]);
    let kind = "x-delayed-message";
    exchange(&mut world, client, kind, &by_topic(), &[("late", "#")]);
    let delayed = FieldTable::new().with("x-delay", 20).with("n", 1);
    publish(&mut world, client, "a", &delayed, None);
    assert_closed_to_users(&mut world, "amq.delayed.x");
    world.wait_ms(20);
    assert_eq!(numbers(&mut world, client, "late"), [1]);
}

/// As a user with all permissions, tries every method that reads from a queue or adds to it.
pub(super) fn assert_closed_to_users(world: &mut World, name: &str) {
    let (queue, nowait, arguments) = (short(name), false, Table::EMPTY);
    let no_ack = true;
    let consume = BasicConsume {
        queue,
        consumer_tag: short("c"),
        no_local: false,
        no_ack,
        exclusive: false,
        nowait,
        arguments,
    };
    let bind = QueueBind {
        queue,
        exchange: short("amq.fanout"),
        routing_key: short(""),
        nowait,
        arguments,
    };
    let methods: [Method<'_>; 4] = [
        BasicGet { queue, no_ack }.into(),
        consume.into(),
        QueuePurge { queue, nowait }.into(),
        bind.into(),
    ];
    let text = format!("ACCESS_REFUSED - access to system queue '{name}' in vhost '/' not allowed");
    for method in methods {
        let client = world.connect();
        world.send(client, 1, method);
        let said = world.said(client).concat();
        assert!(said.contains(&text), "{said}");
    }
    let client = world.connect();
    let mandatory = BasicPublish {
        exchange: short(""),
        routing_key: queue,
        mandatory: true,
        immediate: false,
    };
    let mut bytes = BytesMut::new();
    mandatory.encode_frame(1, &mut bytes);
    content::encode(&mut bytes, 1, Properties::EMPTY, b"x", 4096);
    world.bytes(client, &bytes);
    let said = world.said(client).concat();
    assert!(said.contains("NO_ROUTE"), "{said}");
}

#[test]
fn hash_and_random_exchanges_route_each_message_to_one_queue() {
    let queues = ["a", "b", "c"].map(|name| (name, FieldTable::new()));
    for (kind, key) in [
        ("x-consistent-hash", "1"),
        ("x-modulus-hash", "1"),
        ("x-random", "1"),
        ("x-local-random", ""),
    ] {
        let (mut world, client) = world(&queues);
        let bindings = ["a", "b", "c"].map(|queue| (queue, key));
        let said = exchange(&mut world, client, kind, &FieldTable::new(), &bindings);
        assert!(said.contains("queue.bind-ok"), "{said}");
        for key in 0..30 {
            let key = key.to_string();
            publish(&mut world, client, &key, &FieldTable::new(), None);
        }
        let mut counts = [0; 3];
        for (count, queue) in counts.iter_mut().zip(["a", "b", "c"]) {
            while get(&mut world, client, queue).is_some() {
                *count += 1;
            }
        }
        assert_eq!(counts.iter().sum::<i32>(), 30, "{kind}");
        assert!(counts.iter().all(|it| *it > 2), "{kind}: {counts:?}");
    }
}

/// The number `n` of each message that is in the queue.
pub(super) fn numbers(world: &mut World, client: usize, queue: &str) -> Vec<i64> {
    let next = || get(world, client, queue);
    let headers = std::iter::from_fn(next).map(|(headers, _)| headers);
    let number = |headers: FieldTable| headers.get("n").and_then(FieldValue::as_i64);
    headers.filter_map(number).collect()
}

#[test]
fn late_history_does_not_reach_the_next_owner_of_an_exclusive_name() {
    replace_queue_during_replay(true);
}

#[test]
fn late_history_does_not_reach_the_next_queue_of_the_same_name() {
    replace_queue_during_replay(false);
}

fn replace_queue_during_replay(is_next_exclusive: bool) {
    let (mut world, first) = world(&[]);
    let second = world.connect();
    exchange(
        &mut world,
        first,
        "x-recent-history",
        &FieldTable::new(),
        &[],
    );
    publish(
        &mut world,
        first,
        "k",
        &FieldTable::new().with("n", 1),
        None,
    );
    let bind = || QueueBind {
        queue: short("mine"),
        exchange: short("x"),
        routing_key: short(""),
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    world.send(first, 1, declare("mine", true));
    world.hold = true;
    world.send(first, 1, bind());
    let (session, replay) = loop {
        let (session, item) = world.waiting.pop_front().expect("a step of the bind");
        if let Item::Request {
            input: Input::Recall { .. },
            ..
        } = item
        {
            break (session, item);
        }
        world.item(session, item);
        world.wait_ms(1);
    };
    world.release();
    world.disconnect(first);
    world.send(second, 1, declare("mine", is_next_exclusive));
    world.send(second, 1, bind());
    world.item(session, replay);
    world.wait_ms(1);
    world.said(second);
    assert_eq!(numbers(&mut world, second, "mine"), [1]);
}

#[test]
fn new_binding_receives_the_recent_history() {
    let queues = ["early", "late", "behind"].map(|name| (name, FieldTable::new()));
    let (mut world, client) = world(&queues);
    let length = FieldTable::new().with("x-recent-history-length", 3);
    let said = exchange(
        &mut world,
        client,
        "x-recent-history",
        &length,
        &[("early", "")],
    );
    assert!(said.contains("queue.bind-ok"), "{said}");
    for number in 1..=5 {
        // The expiration applies in queues, not in the history.
        let numbered = FieldTable::new().with("n", number);
        publish(&mut world, client, "k", &numbered, Some("5"));
    }
    let not_kept = FieldTable::new().with("x-recent-history-no-store", true);
    publish(&mut world, client, "k", &not_kept.with("n", 6), None);
    assert_eq!(numbers(&mut world, client, "early"), [1, 2, 3, 4, 5, 6]);
    world.wait_ms(10);
    for (queue, expected) in [("late", vec![3, 4, 5]), ("late", vec![])] {
        let bind = QueueBind {
            queue: short(queue),
            exchange: short("x"),
            routing_key: short("k"),
            nowait: false,
            arguments: Table::from_raw(&[]),
        };
        world.send(client, 1, bind);
        assert_eq!(world.said(client), ["1 queue.bind-ok()"]);
        assert_eq!(numbers(&mut world, client, queue), expected);
    }
    // A newly bound exchange routes the history like new publishes.
    let bind = QueueBind {
        queue: short("behind"),
        exchange: short("amq.direct"),
        routing_key: short("k"),
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    world.send(client, 1, bind);
    let bind = ExchangeBind {
        destination: short("amq.direct"),
        source: short("x"),
        routing_key: short(""),
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    world.send(client, 1, bind);
    assert_eq!(world.said(client).len(), 2);
    assert_eq!(numbers(&mut world, client, "behind"), [3, 4, 5]);
}

#[test]
fn mandatory_message_is_returned_if_only_the_history_stores_it() {
    let (mut world, client) = world(&[("late", FieldTable::new())]);
    exchange(
        &mut world,
        client,
        "x-recent-history",
        &FieldTable::new(),
        &[],
    );
    let headers = FieldTable::new().with("n", 1);
    let properties = Properties::EMPTY.edit().headers_from(&headers).finish();
    let properties = Properties::from_raw(&properties);
    let bytes = publish_flagged(1, ("x", ""), (true, false), properties, b"hello");
    world.bytes(client, &bytes);
    let said = world.said(client).join("");
    assert!(said.contains("NO_ROUTE"), "{said}");
    let bind = QueueBind {
        queue: short("late"),
        exchange: short("x"),
        routing_key: short(""),
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    world.send(client, 1, bind);
    world.said(client);
    assert_eq!(numbers(&mut world, client, "late"), [1]);
}

#[test]
fn deduplicating_exchange_routes_each_value_once() {
    let by_type = FieldTable::new().with("x-cache-size", "2");
    let by_type = by_type.with("x-cache-ttl", 100);
    let by_argument = FieldTable::new().with("x-message-deduplication", true);
    let by_argument = by_argument.with("x-cache-size", 2).with("x-cache-ttl", 100);
    let named = by_argument.clone().with("x-deduplication-header", "id");
    for (kind, arguments, header) in [
        ("x-message-deduplication", by_type, "x-deduplication-header"),
        ("fanout", by_argument, "x-deduplication-header"),
        ("fanout", named, "id"),
    ] {
        let (mut world, client) = world(&[("q", FieldTable::new())]);
        let said = exchange(&mut world, client, kind, &arguments, &[("q", "")]);
        assert!(said.contains("queue.bind-ok"), "{said}");
        let send = |world: &mut World, value: &str, number: i32| {
            let headers = FieldTable::new().with(header, value).with("n", number);
            publish(world, client, "k", &headers, None);
        };
        for (number, value) in (1..).zip(["a", "a", "b", "a", "c", "a"]) {
            send(&mut world, value, number);
        }
        // A message without the header is never a duplicate.
        for number in [7, 8] {
            publish(
                &mut world,
                client,
                "k",
                &FieldTable::new().with("n", number),
                None,
            );
        }
        let mut found = numbers(&mut world, client, "q");
        found.sort_unstable();
        assert_eq!(found, [1, 3, 5, 6, 7, 8], "{kind}: two are known at a time");
        world.wait_ms(100);
        send(&mut world, "a", 9);
        assert_eq!(numbers(&mut world, client, "q"), [9], "{kind}");
    }
}

#[test]
fn deduplication_value_is_released_when_its_message_is_acknowledged() {
    let once = FieldTable::new().with("x-message-deduplication", true);
    let (mut world, client) = world(&[("jobs", once)]);
    let headers = FieldTable::new().with("x-deduplication-header", "a");
    let properties = Properties::EMPTY.edit().headers_from(&headers).finish();
    let publish = publish_frames(1, "", "jobs", Properties::from_raw(&properties), b"x");
    world.bytes(client, &publish);
    for delivery_tag in 1..=3 {
        assert!(get(&mut world, client, "jobs").is_some(), "{delivery_tag}");
        let multiple = false;
        let mut together = BytesMut::new();
        BasicAck {
            delivery_tag,
            multiple,
        }
        .encode_frame(1, &mut together);
        together.extend_from_slice(&publish);
        world.bytes(client, &together);
    }
}

#[test]
fn delay_does_not_count_as_the_first_death() {
    let dying = FieldTable::new().with("x-dead-letter-exchange", "");
    let dying = dying.with("x-dead-letter-routing-key", "dead");
    let (mut world, client) = world(&[("late", dying), ("dead", FieldTable::new())]);
    let kind = "x-delayed-message";
    exchange(&mut world, client, kind, &by_topic(), &[("late", "#")]);
    let headers = FieldTable::new().with("x-delay", 10);
    publish(&mut world, client, "k", &headers, None);
    world.wait_ms(10);
    get(&mut world, client, "late").expect("the message");
    reject(&mut world, client, 1);
    let (headers, _) = get(&mut world, client, "dead").expect("the letter");
    let first = headers.get("x-first-death-queue");
    assert_eq!(first.and_then(FieldValue::as_str), Some("late"));
}

#[test]
fn invalid_arguments_and_bindings_are_refused() {
    for (kind, arguments, binding, text) in [
        (
            "x-delayed-message",
            FieldTable::new(),
            None,
            "Invalid argument, 'x-delayed-type' must be an existing exchange type",
        ),
        (
            "x-delayed-message",
            FieldTable::new().with("x-delayed-type", "fast"),
            None,
            "unknown exchange type 'fast'",
        ),
        (
            "x-recent-history",
            FieldTable::new().with("x-recent-history-length", 0),
            None,
            "Invalid argument 0, 'x-recent-history-length' must be a positive integer",
        ),
        (
            "x-message-deduplication",
            FieldTable::new(),
            None,
            "Missing or invalid argument, 'x-cache-size' must be an integer greater than 0",
        ),
        (
            "x-message-deduplication",
            FieldTable::new()
                .with("x-cache-size", "5")
                .with("x-cache-ttl", "no"),
            None,
            "Invalid argument, 'x-cache-ttl' must be an integer greater than 0",
        ),
        (
            "x-recent-history",
            FieldTable::new().with("x-message-deduplication", true),
            None,
            "an exchange of type 'x-recent-history' cannot have x-message-deduplication",
        ),
        (
            "x-consistent-hash",
            FieldTable::new().with("hash-property", "type"),
            None,
            "Unsupported property: type",
        ),
        (
            "x-consistent-hash",
            FieldTable::new(),
            Some(("q", "heavy")),
            "The binding key must be an integer: <<",
        ),
        (
            "x-delayed-message",
            FieldTable::new().with("x-delayed-type", "x-consistent-hash"),
            Some(("q", "heavy")),
            "The binding key must be an integer: <<",
        ),
        (
            "x-local-random",
            FieldTable::new(),
            Some(("replicated", "")),
            "Queue type rabbit_quorum_queue not valid for this exchange type",
        ),
    ] {
        let (mut world, client) = world(&[("q", FieldTable::new()), ("replicated", quorum())]);
        let said = exchange(&mut world, client, kind, &arguments, binding.as_slice());
        assert!(said.contains(text) && said.contains("406"), "{said}");
    }
}
