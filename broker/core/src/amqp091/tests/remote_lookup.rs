//! Server-named queues of other nodes are looked up before they are reported as missing.

use warren_cluster_core::ids::NodeId;
use warren_protocol::methods::{
    BasicGet, ConfirmSelect, ExchangeBind, QueueDeclare, TxCommit, TxSelect,
};
use warren_protocol::{FieldTable, FieldValue, Properties, Table};

use super::exchange_types::exchange;
use super::world::{HOME, World, publish_flagged, publish_frames, short};
use crate::definitions::Owner;
use crate::endpoint::event::Event;
use crate::ids::SessionId;
use crate::server_names;

const ELSEWHERE: NodeId = NodeId(9);
const THIRD: NodeId = NodeId(10);

fn name(random: u64) -> String {
    name_of(ELSEWHERE, random)
}

pub(super) fn name_of(node: NodeId, random: u64) -> String {
    String::from_utf8(server_names::generate(b"amq.gen", node, random)).expect("letters")
}

/// Properties with a `CC` header that names these queues.
fn copied_to(queues: &[&str]) -> Vec<u8> {
    let keys = queues.iter().map(|queue| FieldValue::from(*queue));
    let headers = FieldTable::new().with("CC", FieldValue::Array(keys.collect()));
    Properties::EMPTY.edit().headers_from(&headers).finish()
}

fn passive(queue: &str) -> QueueDeclare<'_> {
    QueueDeclare {
        queue: short(queue),
        passive: true,
        durable: false,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::EMPTY,
    }
}

impl World {
    /// Publishes a mandatory message on channel 1, whose body is its routing key.
    fn publish_to(&mut self, client: usize, queue: &str) {
        let (to, body) = (("", queue), queue.as_bytes());
        let bytes = publish_flagged(1, to, (true, false), Properties::EMPTY, body);
        self.bytes(client, &bytes);
    }

    /// Answers the only pending lookup.
    fn answer(&mut self) {
        self.answer_with(true);
    }

    /// Fails the only pending lookup, as if its node were unreachable.
    fn give_up(&mut self) {
        self.answer_with(false);
    }

    fn answer_with(&mut self, is_known: bool) {
        let asked = std::mem::take(&mut self.catching_up);
        let [(client, node, token)] = asked[..] else {
            panic!("one question: {asked:?}");
        };
        assert!(node == ELSEWHERE || node == THIRD);
        self.event(client, Event::CaughtUp { token, is_known });
    }

    /// The reply to `basic.get` on channel 1.
    fn got(&mut self, client: usize, queue: &str) -> String {
        let get = BasicGet {
            queue: short(queue),
            no_ack: true,
        };
        self.send(client, 1, get);
        self.said(client).remove(0)
    }

    fn confirming(&mut self) -> usize {
        let client = self.connect();
        self.send(client, 1, ConfirmSelect { nowait: false });
        self.said(client);
        client
    }
}

#[test]
fn publish_waits_for_the_node_that_generated_the_name() {
    let mut world = World::new();
    let client = world.confirming();
    let (queue, gone) = (name(1), name(2));
    world.publish_to(client, &queue);
    world.publish_to(client, "q1");
    assert_eq!(world.said(client), [""; 0], "the channel keeps its order");
    world.queue(&queue, 1);
    world.answer();
    assert_eq!(
        world.said(client),
        ["1 basic.ack(delivery_tag=2, multiple=true)"]
    );
    assert!(world.got(client, &queue).ends_with(&format!("= {queue}")));
    assert!(world.catching_up.is_empty(), "it is known now");
    world.publish_to(client, &gone);
    assert_eq!(world.said(client), [""; 0]);
    world.answer();
    let said = world.said(client);
    assert!(
        said[0].starts_with("1 basic.return(reply_code=312"),
        "{said:?}"
    );
    assert_eq!(said[1], "1 basic.ack(delivery_tag=3, multiple=false)");
}

#[test]
fn one_lookup_covers_only_the_publishes_received_before_it() {
    let mut world = World::new();
    let client = world.confirming();
    let mut bytes = Vec::new();
    for random in 0..50 {
        let publish = publish_frames(1, "", &name(random), Properties::EMPTY, b"late");
        bytes.extend_from_slice(&publish);
    }
    world.bytes(client, &bytes);
    // This publish arrives after the lookup has started.
    world.publish_to(client, &name(70));
    world.answer();
    assert_eq!(
        world.said(client),
        ["1 basic.ack(delivery_tag=50, multiple=true)"]
    );
    world.queue(&name(70), 2);
    world.answer();
    assert_eq!(
        world.said(client),
        ["1 basic.ack(delivery_tag=51, multiple=false)"]
    );
    world.publish_to(client, &name(71));
    assert_eq!(world.catching_up.len(), 1, "and so on");
}

#[test]
fn lookup_blocks_no_other_channel_and_survives_a_disconnect() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 2, warren_protocol::methods::ChannelOpen);
    world.said(client);
    world.publish_to(client, &name(1));
    world.publish(client, 2, "q1", "now");
    let get = BasicGet {
        queue: short("q1"),
        no_ack: true,
    };
    world.send(client, 2, get);
    assert!(world.said(client)[0].ends_with("= now"));
    world.disconnect(client);
    world.answer();
    assert!(world.session(client).is_over());
}

#[test]
fn every_method_that_names_a_queue_waits() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, passive(&name(1)));
    assert_eq!(world.said(client), [""; 0]);
    let owner = Owner {
        session: SessionId(77),
        node: ELSEWHERE,
        incarnation: 1,
    };
    world.queue_of(&name(1), 1, Some(owner));
    world.answer();
    assert!(world.said(client)[0].contains("405, reply_text=\"RESOURCE_LOCKED"));
    let other = world.connect();
    world.send(other, 1, passive(&name(2)));
    world.answer();
    assert!(world.said(other)[0].contains("404, reply_text=\"NOT_FOUND"));
    // A name that this node generated needs no lookup.
    let third = world.connect();
    let own = server_names::generate(b"amq.gen", HOME.node, 5);
    let own = String::from_utf8(own).expect("letters");
    world.send(third, 1, passive(&own));
    assert!(world.catching_up.is_empty());
    assert!(world.said(third)[0].contains("404, reply_text=\"NOT_FOUND"));
}

#[test]
fn cc_keys_are_looked_up_even_if_the_publish_arrives_in_parts() {
    let properties = copied_to(&[&name(1)]);
    let properties = Properties::from_raw(&properties);
    for pieces in [false, true] {
        let mut world = World::new();
        let client = world.confirming();
        let bytes = publish_frames(1, "", "q1", properties, b"copied");
        if pieces {
            for byte in bytes.chunks(1) {
                world.bytes(client, byte);
            }
        } else {
            world.bytes(client, &bytes);
        }
        assert_eq!(world.said(client), [""; 0]);
        world.queue(&name(1), 1);
        world.answer();
        assert_eq!(
            world.said(client),
            ["1 basic.ack(delivery_tag=1, multiple=false)"]
        );
        assert!(world.got(client, &name(1)).ends_with("= copied"));
        // Only the default exchange treats routing keys as queue names.
        let bytes = publish_frames(1, "amq.direct", &name(3), properties, b"");
        world.bytes(client, &bytes);
        assert!(world.catching_up.is_empty());
    }
}

#[test]
fn transaction_looks_up_the_name_at_publish_time() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, TxSelect);
    world.said(client);
    world.publish_to(client, &name(1));
    world.send(client, 1, TxCommit);
    assert_eq!(world.said(client), [""; 0]);
    world.queue(&name(1), 1);
    world.answer();
    assert_eq!(world.said(client), ["1 tx.commit-ok()"]);
    assert!(
        world
            .got(client, &name(1))
            .ends_with(&format!("= {}", name(1)))
    );
}

#[test]
fn publish_to_a_queue_of_an_unreachable_node_is_nacked() {
    let mut world = World::new();
    world.incarnations(ELSEWHERE, false);
    let client = world.confirming();
    let publish = publish_frames(1, "", &name(1), Properties::EMPTY, b"body");
    world.bytes(client, &publish);
    world.give_up();
    assert_eq!(
        world.said(client),
        ["1 basic.nack(delivery_tag=1, multiple=false, requeue=false)"]
    );
    // Returning the message as unroutable would be wrong too.
    world.publish_to(client, &name(1));
    world.give_up();
    assert_eq!(
        world.said(client),
        ["1 basic.nack(delivery_tag=2, multiple=false, requeue=false)"]
    );
    // The last part of the publish arrives after the lookup has failed.
    let (begins, ends) = publish.split_at(publish.len() - 3);
    world.bytes(client, begins);
    world.give_up();
    world.bytes(client, ends);
    assert_eq!(
        world.said(client),
        ["1 basic.nack(delivery_tag=3, multiple=false, requeue=false)"]
    );
    // Without confirms, a return is the only way to inform the publisher.
    let plain = world.connect();
    world.publish_to(plain, &name(1));
    world.give_up();
    assert!(world.said(plain)[0].starts_with("1 basic.return(reply_code=312"));
    // After the node is fenced, its queues no longer exist.
    world.incarnations(ELSEWHERE, true);
    world.bytes(client, &publish);
    world.give_up();
    assert_eq!(
        world.said(client),
        ["1 basic.ack(delivery_tag=4, multiple=false)"]
    );
}

#[test]
fn unreachable_cc_queue_nacks_the_message_but_other_queues_get_it() {
    let mut world = World::new();
    world.incarnations(ELSEWHERE, false);
    world.incarnations(THIRD, false);
    let client = world.confirming();
    // The nodes are queried in sequence, and each only once.
    let (here, there) = (name(1), name_of(THIRD, 2));
    let properties = copied_to(&[&here, &there, &name_of(THIRD, 3)]);
    let properties = Properties::from_raw(&properties);
    let publish = publish_frames(1, "", "q1", properties, b"copied");
    world.bytes(client, &publish);
    world.answer();
    world.give_up();
    assert!(world.catching_up.is_empty(), "and not again");
    assert_eq!(
        world.said(client),
        ["1 basic.nack(delivery_tag=1, multiple=false, requeue=false)"]
    );
    assert!(world.got(client, "q1").ends_with("= copied"));
}

#[test]
fn commit_fails_if_a_destination_is_unreachable() {
    let mut world = World::new();
    world.incarnations(ELSEWHERE, false);
    let client = world.connect();
    world.send(client, 1, TxSelect);
    world.said(client);
    world.publish_to(client, &name(1));
    world.give_up();
    world.send(client, 1, TxCommit);
    let said = world.said(client);
    assert!(
        said[0].contains("406, reply_text=\"PRECONDITION_FAILED"),
        "{said:?}"
    );
}

/// Messages pass from `amq.fanout` to the exchange `x`, and from there to the default exchange.
fn with_default_alternate() -> (World, usize) {
    let mut world = World::new();
    let client = world.confirming();
    let arguments = FieldTable::new().with("alternate-exchange", "");
    exchange(&mut world, client, "direct", &arguments, &[]);
    let bind = ExchangeBind {
        destination: short("x"),
        source: short("amq.fanout"),
        routing_key: short(""),
        nowait: false,
        arguments: Table::EMPTY,
    };
    world.send(client, 1, bind);
    assert_eq!(world.said(client), ["1 exchange.bind-ok()"]);
    (world, client)
}

#[test]
fn any_name_that_reaches_the_default_exchange_as_an_alternate_is_looked_up() {
    let queue = name(1);
    let copied = copied_to(&[&queue]);
    let (none, copied) = (Properties::EMPTY, Properties::from_raw(&copied));
    for (exchange, key, properties) in [("x", "other", copied), ("amq.fanout", &queue, none)] {
        let bytes = publish_frames(1, exchange, key, properties, b"reply");
        for piece in [bytes.len(), 1] {
            let (mut world, client) = with_default_alternate();
            bytes.chunks(piece).for_each(|it| world.bytes(client, it));
            assert_eq!(world.said(client), [""; 0], "{exchange}, {piece}");
            world.queue(&queue, 1);
            world.answer();
            assert!(world.said(client).concat().contains("basic.ack"));
            assert!(world.got(client, &queue).ends_with("= reply"));
        }
    }
}
