//! Behaviour that applications written for RabbitMQ 3.8 to 4.2 rely on.

use warren_protocol::methods::{BasicAck, BasicCancel, BasicConsume, BasicRecover};
use warren_protocol::{FieldTable, Table};

use super::dead_letters::{dead_letters_to, deaths, get, world};
use super::delivery_order::{consume, delivered, drain, publish, quorum};
use super::discards::levels;
use super::policies::set;
use super::redelivery::requeue_delivery;
use super::world::{World, short};
use crate::definitions::PolicyKind;
use crate::definitions::policy_settings::COUNTS_NACK;

fn none() -> FieldTable {
    FieldTable::new()
}

fn limited() -> World {
    let arguments = dead_letters_to("dead")
        .with("x-queue-type", "quorum")
        .with("x-delivery-limit", "2");
    world(&[("dead", none()), ("q", arguments)]).0
}

/// Publishes a message and nacks it up to `most` times. Returns the client and its deliveries.
fn nack_repeatedly(world: &mut World, most: u64) -> (usize, u64) {
    let (client, mut deliveries) = (world.connect(), 0);
    publish(world, client, "q", "poison");
    while deliveries < most && get(world, client, "q").is_some() {
        deliveries += 1;
        requeue_delivery(world, client, deliveries, false);
    }
    (client, deliveries)
}

fn cancel(world: &mut World, client: usize, tag: &str) {
    let (consumer_tag, nowait) = (short(tag), false);
    world.send(
        client,
        1,
        BasicCancel {
            consumer_tag,
            nowait,
        },
    );
}

#[test]
fn nack_counts_by_operator_policy_then_policy_then_setting() {
    for (setting, user, operator, counts) in [
        (false, None, None, false),
        (true, None, None, true),
        (false, Some(true), None, true),
        (true, Some(false), None, false),
        (false, Some(false), Some(true), true),
    ] {
        let mut world = limited();
        world.endpoint_options().counts_nack = setting;
        for (kind, value) in [(PolicyKind::User, user), (PolicyKind::Operator, operator)] {
            if let Some(value) = value {
                set(&mut world, kind, "p", COUNTS_NACK, value.into());
            }
        }
        let (client, deliveries) = nack_repeatedly(&mut world, 10);
        assert_eq!(deliveries, if counts { 3 } else { 10 });
        let dead = get(&mut world, client, "dead").map(|it| deaths(&it.0).concat());
        assert_eq!(dead.is_some_and(|it| it.contains("delivery_limit")), counts);
    }
}

#[test]
fn basic_recover_counts_towards_the_delivery_limit_like_nack() {
    let mut world = limited();
    world.endpoint_options().counts_nack = true;
    let (client, _) = nack_repeatedly(&mut world, 2);
    assert!(get(&mut world, client, "q").is_some());
    world.send(client, 1, BasicRecover { requeue: true });
    assert!(get(&mut world, client, "dead").is_some());
}

#[test]
fn looping_message_is_reported_unless_its_requeues_are_counted() {
    for (arguments, counts_nack, nacks, is_loop) in [
        (quorum(), false, 24, false),
        (quorum(), false, 25, true),
        (quorum().with("x-delivery-limit", 99), true, 50, false),
        (none(), true, 25, true),
    ] {
        let (mut world, _) = world(&[("q", arguments)]);
        world.endpoint_options().counts_nack = counts_nack;
        let (client, _) = nack_repeatedly(&mut world, nacks);
        let expected = is_loop.then(|| levels(&world, "q").id);
        assert_eq!(world.session(client).take_counters().looping, expected);
    }
}

#[test]
fn classic_queue_accepts_older_arguments_and_applies_its_consumer_timeout() {
    let older = none()
        .with("x-queue-type", "undefined")
        .with("x-queue-version", 1)
        .with("x-max-in-memory-length", 0)
        .with("x-quorum-initial-group-size", 3)
        .with("x-delayed-retry-type", "all")
        .with("x-stream-filter-size-bytes", 16);
    let timed = older.clone().with("x-consumer-timeout", "800");
    let (mut world, client) = world(&[("q", timed), ("q", older)]);
    consume(&mut world, client, "q", &none());
    publish(&mut world, client, "q", "a");
    assert_eq!(delivered(&mut world, &[client]), ["0:a"]);
    (0..11).for_each(|_| world.wait_ms(100));
    assert!(world.said(client).concat().contains("basic.cancel("));
    assert!(get(&mut world, client, "q").is_some());
}

#[test]
fn default_prefetch_limits_a_consumer_without_qos() {
    let mut world = World::new();
    world.options.default_prefetch = 2;
    let client = world.connect();
    consume(&mut world, client, "q1", &none());
    publish(&mut world, client, "q1", "a b c");
    assert_eq!(delivered(&mut world, &[client]), ["0:a", "0:b"]);
}

#[test]
fn cancel_of_a_classic_consumer_waits_for_earlier_publishes() {
    let (mut world, client) = world(&[]);
    consume(&mut world, client, "q1", &none());
    world.said(client);
    world.hold = true;
    world.publish(client, 1, "q1", "a");
    cancel(&mut world, client, "t");
    assert_eq!(world.waiting.len(), 1, "only the publish is in flight");
    world.release();
    let said = world.said(client).concat();
    let before = said.split_once("cancel-ok").expect("is answered").0;
    assert!(before.contains("basic.deliver"), "{said}");
}

#[test]
fn global_prefetch_holds_back_a_no_ack_consumer_and_loses_nothing() {
    for disconnects in [false, true] {
        let mut world = World::new();
        world.options.default_global_prefetch = 1;
        let (client, other) = (world.connect(), world.connect());
        consume(&mut world, client, "q1", &none());
        let no_ack = BasicConsume {
            queue: short("q2"),
            consumer_tag: short("auto"),
            no_local: false,
            no_ack: true,
            exclusive: false,
            nowait: false,
            arguments: Table::EMPTY,
        };
        world.send(client, 1, no_ack);
        publish(&mut world, other, "q1", "a");
        publish(&mut world, other, "q2", "b c");
        assert_eq!(delivered(&mut world, &[client]), ["0:a"]);
        let (delivery_tag, multiple) = (1, false);
        world.send(
            client,
            1,
            BasicAck {
                delivery_tag,
                multiple,
            },
        );
        assert_eq!(delivered(&mut world, &[client]), ["0:b", "0:c"]);
        publish(&mut world, other, "q1", "d");
        publish(&mut world, other, "q2", "e");
        match disconnects {
            true => world.disconnect(client),
            false => cancel(&mut world, client, "auto"),
        }
        assert_eq!(drain(&mut world, other, "q2", true), "e!");
    }
}

#[test]
fn quorum_queue_of_length_zero_serves_a_waiting_consumer() {
    let arguments = quorum()
        .with("x-max-length", 0)
        .with("x-overflow", "reject-publish");
    let (mut world, client) = world(&[("q", arguments)]);
    consume(&mut world, client, "q", &none());
    publish(&mut world, client, "q", "a b");
    assert_eq!(delivered(&mut world, &[client]), ["0:a", "0:b"]);
}
