//! Methods that find their work already done.

use warren_protocol::Method;
use warren_protocol::methods::{
    ExchangeBind, ExchangeDeclare, ExchangeDelete, QueueDeclare, QueueDelete, QueueUnbind,
};

use super::declaring::{bind, declare, exchange};
use super::world::{World, short};
use crate::dispatch::work::Item;

fn unbind<'a>(queue: &'a str, key: &'a str) -> QueueUnbind<'a> {
    let bind = bind(queue, "x", key);
    QueueUnbind {
        queue: bind.queue,
        exchange: bind.exchange,
        routing_key: bind.routing_key,
        arguments: bind.arguments,
    }
}

/// Methods in an order in which each one succeeds.
fn changes() -> Vec<Method<'static>> {
    let auto_delete = ExchangeDeclare {
        auto_delete: true,
        ..exchange("temporary")
    };
    let passive_exchange = ExchangeDeclare {
        passive: true,
        ..exchange("x")
    };
    let passive_queue = QueueDeclare {
        passive: true,
        ..declare("new", false)
    };
    let between_exchanges = ExchangeBind {
        destination: short("x"),
        source: short("amq.fanout"),
        routing_key: short(""),
        nowait: false,
        arguments: passive_queue.arguments,
    };
    let delete_queue = QueueDelete {
        queue: short("new"),
        if_unused: false,
        if_empty: false,
        nowait: false,
    };
    let delete_exchange = ExchangeDelete {
        exchange: short("x"),
        if_unused: false,
        nowait: false,
    };
    vec![
        exchange("x").into(),
        passive_exchange.into(),
        auto_delete.into(),
        declare("new", false).into(),
        passive_queue.into(),
        bind("new", "x", "k").into(),
        bind("new", "temporary", "k").into(),
        between_exchanges.into(),
        unbind("new", "k").into(),
        delete_queue.into(),
        delete_exchange.into(),
    ]
}

#[test]
fn repeated_change_waits_until_the_first_one_has_propagated() {
    let mut world = World::new();
    let [first, second] = [world.connect(), world.connect()];
    for method in changes() {
        world.send(first, 1, method);
        let response = world.said(first);
        assert!(response[0].contains("-ok("), "{response:?}");
        world.delay_propagation();
        world.send(second, 1, method);
        assert!(world.said(second).is_empty(), "{method:?}");
        let writes_nothing = |(_, item): &(_, Item)| match item {
            Item::Transact { transaction, .. } => transaction.writes.is_empty(),
            _ => false,
        };
        assert!(world.waiting.iter().all(writes_nothing), "{method:?}");
        world.release();
        assert_eq!(world.said(second), response);
    }
}

#[test]
fn repeating_a_propagated_change_submits_no_transaction() {
    let mut world = World::new();
    let client = world.connect();
    for method in changes() {
        world.send(client, 1, method);
        let response = world.said(client);
        world.hold = true;
        world.send(client, 1, method);
        let is_transaction = |(_, item): &(_, Item)| matches!(item, Item::Transact { .. });
        assert!(!world.waiting.iter().any(is_transaction), "{method:?}");
        world.release();
        assert_eq!(world.said(client), response);
    }
}

#[test]
fn repeated_bind_and_unbind_of_a_queue_in_local_definitions_wait() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, exchange("x"));
    world.send(client, 1, declare("", true));
    world.said(client);
    for method in [Method::from(bind("", "x", "k")), unbind("", "k").into()] {
        world.send(client, 1, method);
        let response = world.said(client);
        world.delay_propagation();
        world.send(client, 1, method);
        assert!(world.said(client).is_empty(), "{method:?}");
        world.release();
        assert_eq!(world.said(client), response);
    }
}
