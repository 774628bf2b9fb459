//! Workers in maintenance, with a shared prefetch limit, and on paused queues.

use warren_protocol::FieldTable;
use warren_protocol::methods::{BasicAck, BasicQos};

use super::consumers::{basic_get, consume};
use super::dead_letters::world;
use super::delivery_order::{delivered, publish, quorum};
use super::redelivery::requeue_delivery;
use super::world::World;
use crate::definitions::delivery_rate::THROTTLES_SINCE;
use crate::endpoint::event::Event;
use crate::operations::{Refusal, pauses};

fn ordered() -> FieldTable {
    quorum().with("x-group-by", "routing-key")
}

fn ack(world: &mut World, client: usize, delivery_tag: u64) {
    let multiple = false;
    world.send(
        client,
        1,
        BasicAck {
            delivery_tag,
            multiple,
        },
    );
}

/// A worker that has the message `a` when its node is drained.
fn drained_worker(arguments: FieldTable) -> (World, usize) {
    let (mut world, worker) = world(&[("q", arguments)]);
    publish(&mut world, worker, "q", "a");
    world.send(worker, 1, consume("q", "t", false));
    assert_eq!(delivered(&mut world, &[worker]), ["0:a"]);
    let (text, millis) = ("maintenance".into(), 20_000);
    world.event(worker, Event::Finish { text, millis });
    (world, worker)
}

fn is_told_to_close(world: &mut World, client: usize) -> bool {
    let said = world.said(client);
    assert!(said.len() <= 1, "{said:?}");
    said.concat().contains("connection.close(reply_code=320")
}

#[test]
fn drain_waits_for_the_acknowledgement_of_an_ordered_message_and_delivers_no_other() {
    let (mut world, worker) = drained_worker(ordered());
    let other = world.connect();
    publish(&mut world, other, "q", "b");
    world.wait_ms(19_000);
    assert!(!is_told_to_close(&mut world, worker));
    ack(&mut world, worker, 1);
    assert!(is_told_to_close(&mut world, worker));
    world.send(other, 1, consume("q", "t", false));
    assert_eq!(delivered(&mut world, &[other]), ["1:b"]);
}

#[test]
fn drained_worker_gets_no_further_message_of_an_ordered_queue() {
    let (mut world, worker) = drained_worker(quorum().with("x-group-by", "group-id"));
    publish(&mut world, worker, "q", "b");
    world.send(worker, 1, basic_get("q", false));
    assert!(world.said(worker).concat().contains("basic.get-empty"));
}

#[test]
fn drain_closes_a_slow_worker_at_its_deadline_and_other_consumers_at_once() {
    let (mut world, worker) = drained_worker(ordered());
    world.wait_ms(20_000);
    assert!(is_told_to_close(&mut world, worker));
    let (mut world, consumer) = drained_worker(quorum());
    assert!(is_told_to_close(&mut world, consumer));
}

#[test]
fn nack_reaches_the_explicit_delivery_limit_of_an_ordered_queue() {
    let (mut world, worker) = world(&[("q", ordered().with("x-delivery-limit", 1))]);
    publish(&mut world, worker, "q", "a b");
    world.send(worker, 1, consume("q", "t", false));
    for tag in [1, 2] {
        requeue_delivery(&mut world, worker, tag, false);
    }
    assert_eq!(delivered(&mut world, &[worker]), ["0:a", "0:a!", "0:b"]);
}

#[test]
fn busy_channel_leaves_the_messages_of_its_other_queue_to_an_idle_worker() {
    let mut world = World::new();
    let [busy, idle] = [(); 2].map(|()| world.connect());
    let qos = BasicQos {
        prefetch_size: 0,
        prefetch_count: 1,
        global: true,
    };
    world.send(busy, 1, qos);
    for queue in ["q1", "q2"] {
        world.send(busy, 1, consume(queue, queue, false));
    }
    publish(&mut world, idle, "q1", "long");
    publish(&mut world, idle, "q2", "a");
    world.send(idle, 1, consume("q2", "t", false));
    assert_eq!(delivered(&mut world, &[busy, idle]), ["0:long"]);
    (0..2).for_each(|_| world.wait_ms(250));
    assert_eq!(delivered(&mut world, &[busy, idle]), ["1:a!"]);
    ack(&mut world, busy, 1);
    world.disconnect(idle);
    assert_eq!(delivered(&mut world, &[busy]), ["0:a!"]);
}

#[test]
fn busy_channel_keeps_the_order_of_messages_that_arrive_during_its_recall() {
    let mut world = World::new();
    let [busy, publisher] = [(); 2].map(|()| world.connect());
    let qos = BasicQos {
        prefetch_size: 0,
        prefetch_count: 2,
        global: true,
    };
    world.send(busy, 1, qos);
    for queue in ["q1", "q2"] {
        world.send(busy, 1, consume(queue, queue, false));
    }
    publish(&mut world, publisher, "q1", "x y");
    publish(&mut world, publisher, "q2", "a");
    world.wait_ms(250);
    world.hold = true;
    publish(&mut world, publisher, "q2", "b");
    world.wait_ms(250);
    world.release();
    (1..=2).for_each(|tag| ack(&mut world, busy, tag));
    let expected = ["0:x", "0:y", "0:a!", "0:b!"];
    assert_eq!(delivered(&mut world, &[busy]), expected);
}

fn request(queue: &str) -> pauses::Request<'_> {
    pauses::Request {
        vhost: "/",
        queue: queue.as_bytes(),
        seconds: None,
        reason: "",
        user: "ann",
        now_ms: 0,
    }
}

#[test]
fn paused_queue_accepts_messages_and_acknowledgements_and_delivers_when_it_is_resumed() {
    let (mut world, worker) = world(&[("q", quorum())]);
    world.topology.set_cluster_version(THROTTLES_SINCE);
    world.send(worker, 1, consume("q", "t", false));
    publish(&mut world, worker, "q", "a");
    let pause = pauses::pause(&world.topology, request("q"));
    world.transact(&pause.expect("is valid"));
    publish(&mut world, worker, "q", "b");
    ack(&mut world, worker, 1);
    world.wait_ms(60_000);
    assert_eq!(delivered(&mut world, &[worker]), ["0:a"]);
    let resume = pauses::resume(&world.topology, "/", b"q");
    world.transact(&resume.expect("is valid"));
    assert_eq!(delivered(&mut world, &[worker]), ["0:b"]);
}

#[test]
fn invalid_pauses_are_refused_with_their_cause() {
    let stream = FieldTable::new().with("x-queue-type", "stream");
    let (mut world, _) = world(&[("q", quorum()), ("s", stream)]);
    let error = |world: &World, request| match pauses::pause(&world.topology, request) {
        Err(Refusal::Invalid(text) | Refusal::NotFound(text)) => text,
        other => panic!("{other:?}"),
    };
    world.topology.set_cluster_version(THROTTLES_SINCE - 1);
    assert!(error(&world, request("q")).contains("finish the upgrade"));
    world.topology.set_cluster_version(THROTTLES_SINCE);
    assert!(error(&world, request("s")).contains("a stream cannot be paused"));
    assert!(error(&world, request("x")).contains("no queue 'x'"));
    for seconds in [0, u64::MAX].map(Some) {
        let request = pauses::Request {
            seconds,
            ..request("q")
        };
        assert!(error(&world, request).contains("duration"));
    }
}
