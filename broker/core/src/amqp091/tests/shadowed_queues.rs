//! A node-local exclusive queue loses its name to a queue that another node has declared meanwhile.

use warren_protocol::Table;
use warren_protocol::methods::QueueBind;

use super::declaring::declare;
use super::world::{World, short};
use crate::definitions::RowStore;

fn assert_only_the_replicated_queue_is_left(world: &mut World, loser: usize) {
    world.wait_ms(1);
    let said = world.said(loser).concat();
    assert!(said.contains("declared on another node"), "{said}");
    let vhost = world.topology.vhost("/").expect("exists");
    let queue = vhost.queue(b"mine").expect("exists");
    assert_eq!(queue.store, RowStore::Replicated);
    assert_eq!(vhost.bindings_of_source(b"amq.fanout").count(), 0);
}

#[test]
fn owner_is_disconnected_if_a_replicated_queue_takes_the_name_of_its_queue() {
    let mut world = World::new();
    let loser = world.connect();
    world.send(loser, 1, declare("mine", true));
    let bind = QueueBind {
        queue: short("mine"),
        exchange: short("amq.fanout"),
        routing_key: short(""),
        nowait: false,
        arguments: Table::EMPTY,
    };
    world.send(loser, 1, bind);
    assert_eq!(world.said(loser).len(), 2);
    world.queue("mine", 1);
    assert_only_the_replicated_queue_is_left(&mut world, loser);
}

#[test]
fn owner_is_disconnected_if_its_declare_commits_after_that_of_a_replicated_queue() {
    let mut world = World::new();
    let loser = world.connect();
    world.hold = true;
    world.send(loser, 1, declare("mine", true));
    world.queue("mine", 1);
    world.release();
    assert_only_the_replicated_queue_is_left(&mut world, loser);
}
