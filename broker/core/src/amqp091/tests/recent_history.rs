//! A queue that is bound to a recent-history exchange misses no message that is in flight.

use warren_cluster_core::ids::Instant;
use warren_protocol::methods::{ConfirmSelect, ExchangeBind, QueueBind};
use warren_protocol::{FieldTable, Table};

use super::dead_letters::world;
use super::exchange_types::{exchange, numbers, publish};
use super::world::{World, short};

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
