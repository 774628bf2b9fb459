//! A queue that is bound to a recent-history exchange misses no message that is in flight.

use std::collections::VecDeque;

use warren_cluster_core::ids::Instant;
use warren_cluster_core::rows::Write;
use warren_protocol::methods::{ConfirmSelect, ExchangeBind, QueueBind};
use warren_protocol::{FieldTable, Properties, Table};

use super::dead_letters::world;
use super::exchange_types::{exchange, numbers, publish};
use super::world::{World, publish_frames, short};
use crate::definitions::{PENDING_REPLAYS_SINCE, kind};
use crate::dispatch::work::Item;
use crate::node::{LaneInput, LaneOutputs, destination_of, handle_outputs};
use crate::shard::input::Input;

const CONFIRM: [&str; 1] = ["1 basic.ack(delivery_tag=2, multiple=false)"];

/// Runs `bind` while message 2 is routed and not stored. Message 1 is in the history. Returns the
/// subscriber and the publisher, whose batch is in `waiting`.
fn bind_during_publish(bind: impl FnOnce(&mut World, usize)) -> (World, usize, usize) {
    let (mut world, subscriber) = world(&["early", "late"].map(|it| (it, FieldTable::new())));
    let (kind, none) = ("x-recent-history", FieldTable::new());
    exchange(&mut world, subscriber, kind, &none, &[("early", "")]);
    let publisher = world.connect();
    world.send(publisher, 1, ConfirmSelect { nowait: false });
    publish(&mut world, publisher, "k", &none.clone().with("n", 1), None);
    assert_eq!(world.said(publisher).len(), 2);
    world.hold = true;
    publish(&mut world, publisher, "k", &none.with("n", 2), None);
    let in_flight = std::mem::take(&mut world.waiting);
    world.hold = false;
    bind(&mut world, subscriber);
    assert!(world.said(subscriber).concat().ends_with(".bind-ok()"));
    assert_eq!(numbers(&mut world, subscriber, "late"), [1]);
    world.waiting = in_flight;
    (world, subscriber, publisher)
}

fn bind_queue(world: &mut World, client: usize) {
    let bind = QueueBind {
        queue: short("late"),
        exchange: short("x"),
        routing_key: short(""),
        nowait: false,
        arguments: Table::EMPTY,
    };
    world.send(client, 1, bind);
}

fn bind_exchange(world: &mut World, client: usize) {
    world.bind("amq.direct", "late", "k");
    let bind = ExchangeBind {
        destination: short("amq.direct"),
        source: short("x"),
        routing_key: short(""),
        nowait: false,
        arguments: Table::EMPTY,
    };
    world.send(client, 1, bind);
}

#[test]
fn message_in_flight_reaches_a_new_binding_before_it_is_confirmed() {
    for bind in [bind_queue, bind_exchange] {
        let (mut world, subscriber, publisher) = bind_during_publish(bind);
        world.hold = true;
        for (session, batch) in std::mem::take(&mut world.waiting) {
            world.item(session, batch);
        }
        assert_eq!(world.said(publisher), [""; 0]);
        world.release();
        assert_eq!(world.said(publisher), CONFIRM);
        assert_eq!(numbers(&mut world, subscriber, "late"), [2]);
        assert_eq!(numbers(&mut world, subscriber, "early"), [1, 2]);
    }
}

#[test]
fn message_is_not_confirmed_while_its_node_may_not_know_a_new_binding() {
    let (mut world, subscriber, publisher) = bind_during_publish(bind_queue);
    let lease = std::mem::replace(&mut world.definitions_valid_until, Instant(0));
    world.release();
    world.wait_ms(200);
    assert!(!world.said(publisher).concat().contains("basic.ack"));
    world.definitions_valid_until = lease;
    world.wait_ms(200);
    assert!(world.said(publisher).contains(&CONFIRM[0].to_owned()));
    assert_eq!(numbers(&mut world, subscriber, "late"), [2]);
}

/// The history has message 1. The queue `source` dead-letters its messages to the exchange.
fn with_history() -> (World, usize) {
    let none = FieldTable::new;
    let source = none().with("x-dead-letter-exchange", "x");
    let source = source.with("x-dead-letter-routing-key", "k");
    let source = source.with("x-message-ttl", 0);
    let (mut world, client) = world(&[("early", none()), ("late", none()), ("source", source)]);
    world.topology.set_cluster_version(PENDING_REPLAYS_SINCE);
    exchange(
        &mut world,
        client,
        "x-recent-history",
        &none(),
        &[("early", "")],
    );
    publish(&mut world, client, "k", &none().with("n", 1), None);
    (world, client)
}

/// Commits a binding for a client that is lost before it has requested the replay.
fn interrupt_bind(world: &mut World) {
    let client = world.connect();
    world.hold = true;
    bind_queue(world, client);
    let (session, commit) = world.waiting.pop_front().expect("writes the binding");
    world.item(session, commit);
    world.wait_ms(1);
    let (_, replay) = world.waiting.pop_front().expect("requests the replay");
    let is_recall = |input: &Input| matches!(input, Input::Recall { .. });
    assert!(matches!(&replay, Item::Request { input, .. } if is_recall(input)));
    world.hold = false;
}

#[test]
fn repeated_bind_completes_an_interrupted_replay_and_then_costs_nothing() {
    let (mut world, client) = with_history();
    interrupt_bind(&mut world);
    bind_queue(&mut world, client);
    assert_eq!(world.said(client), ["1 queue.bind-ok()"]);
    assert_eq!(numbers(&mut world, client, "late"), [1]);
    world.hold = true;
    bind_queue(&mut world, client);
    assert_eq!(world.said(client), ["1 queue.bind-ok()"]);
    assert!(world.waiting.is_empty());
}

#[test]
fn marker_of_an_interrupted_replay_is_an_orphan_once_its_binding_is_deleted() {
    let (mut world, _) = with_history();
    interrupt_bind(&mut world);
    assert_eq!(world.topology.dangling().count(), 0);
    let vhost = world.topology.vhost("/").expect("exists");
    let bindings = Vec::from_iter(vhost.bindings_of_source(b"x").map(|it| it.row_key()));
    for row in bindings {
        world.write(Write::Delete { row });
    }
    let orphans = world.topology.dangling().map(|it| it.1.kind);
    assert_eq!(Vec::from_iter(orphans), [kind::PENDING_REPLAY]);
}

/// Dead-letters message 2, and returns the batches that send it to its targets.
fn route_dead_letter(world: &mut World, client: usize) -> Vec<LaneInput> {
    let headers = FieldTable::new().with("n", 2);
    let properties = Properties::EMPTY.edit().headers_from(&headers).finish();
    let frames = publish_frames(1, "", "source", Properties::from_raw(&properties), b"");
    world.hold = true;
    world.bytes(client, &frames);
    world.hold = false;
    let (session, item) = world.waiting.pop_front().expect("has a batch");
    let crate::node::Destination::Lane(publish) = destination_of(session, item) else {
        panic!("a batch goes to the lane");
    };
    let (mut outputs, mut inputs) = (LaneOutputs::default(), VecDeque::new());
    world.lane.step(world.now, publish, &mut outputs);
    world.now = world.now.plus_millis(1);
    world.lane.pass(world.now, &mut outputs);
    let mut batches = Vec::new();
    loop {
        handle_outputs(world, &mut outputs, &mut inputs);
        match inputs.pop_front() {
            Some(batch @ LaneInput::Propose { .. }) => batches.push(batch),
            Some(input) => world.lane.step(world.now, input, &mut outputs),
            None => return batches,
        }
    }
}

#[test]
fn dead_letter_in_flight_reaches_a_new_binding_and_no_other_one_twice() {
    for bind in [bind_queue, bind_exchange] {
        let (mut world, client) = with_history();
        let in_flight = route_dead_letter(&mut world, client);
        assert!(!in_flight.is_empty());
        bind(&mut world, client);
        assert!(world.said(client).concat().ends_with(".bind-ok()"));
        assert_eq!(numbers(&mut world, client, "late"), [1]);
        for batch in in_flight {
            let mut outputs = LaneOutputs::default();
            world.lane.step(world.now, batch, &mut outputs);
            world.take(outputs);
        }
        assert_eq!(numbers(&mut world, client, "late"), [2]);
        assert_eq!(numbers(&mut world, client, "early"), [1, 2]);
    }
}
