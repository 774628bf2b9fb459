//! Declarations: replies, the last declared queue, and queues that end with their connection.

use warren_cluster_core::ids::{NodeId, ShardId};
use warren_protocol::methods::{
    BasicGet, ChannelOpen, ExchangeDeclare, QueueBind, QueueDeclare, QueueDelete, QueuePurge,
};
use warren_protocol::{Method, Properties, Table, frame};

use super::consumers::consume;
use super::world::{World, connection_close, publish_frames, short};
use crate::definitions::{NodeIncarnation, Owner};
use crate::dispatch::work::Item;
use crate::ids::SessionId;
use crate::shard::input::Input;

pub(super) fn declare(name: &str, exclusive: bool) -> QueueDeclare<'_> {
    QueueDeclare {
        queue: short(name),
        passive: false,
        durable: !exclusive,
        exclusive,
        auto_delete: false,
        nowait: false,
        arguments: Table::EMPTY,
    }
}

pub(super) fn exchange(name: &str) -> ExchangeDeclare<'_> {
    ExchangeDeclare {
        exchange: short(name),
        kind: short("topic"),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        nowait: false,
        arguments: Table::EMPTY,
    }
}

pub(super) fn bind<'a>(queue: &'a str, exchange: &'a str, key: &'a str) -> QueueBind<'a> {
    QueueBind {
        queue: short(queue),
        exchange: short(exchange),
        routing_key: short(key),
        nowait: false,
        arguments: Table::EMPTY,
    }
}

#[test]
fn pipelined_methods_are_executed_in_order() {
    let mut world = World::new();
    let client = world.connect();
    world.hold = true;
    let mut bytes = bytes::BytesMut::new();
    exchange("x").encode_frame(1, &mut bytes);
    declare("new", false).encode_frame(1, &mut bytes);
    bind("", "x", "a.#").encode_frame(1, &mut bytes);
    bytes.extend_from_slice(&publish_frames(1, "x", "a.b", Properties::EMPTY, b"hi"));
    consume("", "t", true).encode_frame(1, &mut bytes);
    world.bytes(client, &bytes);
    assert!(world.said(client).is_empty());
    assert!(world.session(client).defers_end_of_input());
    world.release();
    assert!(!world.session(client).defers_end_of_input());
    assert_eq!(
        world.said(client),
        [
            "1 exchange.declare-ok()",
            "1 queue.declare-ok(queue=\"new\", message_count=0, consumer_count=0)",
            "1 queue.bind-ok()",
            "1 basic.consume-ok(consumer_tag=\"t\")",
            "1 basic.deliver(consumer_tag=\"t\", delivery_tag=1, redelivered=false, \
             exchange=\"x\", routing_key=\"a.b\") = hi"
        ]
    );
}

#[test]
fn replies_have_message_counts_and_nowait_suppresses_them() {
    let mut world = World::new();
    let client = world.connect();
    for _ in 0..3 {
        world.publish(client, 1, "q1", "x");
    }
    let passive = QueueDeclare {
        passive: true,
        ..declare("q1", false)
    };
    world.send(client, 1, passive);
    assert_eq!(
        world.said(client),
        ["1 queue.declare-ok(queue=\"q1\", message_count=3, consumer_count=0)"]
    );
    let purge = QueuePurge {
        queue: short(""),
        nowait: false,
    };
    world.send(client, 1, purge);
    assert_eq!(world.said(client), ["1 queue.purge-ok(message_count=3)"]);
    let nowait = QueueDeclare {
        nowait: true,
        ..declare("silent", false)
    };
    world.send(client, 1, nowait);
    assert!(world.said(client).is_empty());
    world.publish(client, 1, "silent", "x");
    let delete = QueueDelete {
        queue: short("silent"),
        if_unused: false,
        if_empty: false,
        nowait: false,
    };
    world.send(client, 1, delete);
    assert_eq!(world.said(client), ["1 queue.delete-ok(message_count=1)"]);
    world.send(client, 1, delete);
    assert_eq!(world.said(client), ["1 queue.delete-ok(message_count=0)"]);
}

#[test]
fn deleting_a_queue_cancels_its_consumers_and_fails_a_passive_declare() {
    let mut world = World::new();
    let client = world.connect();
    let other = world.connect();
    world.send(client, 1, consume("q1", "t", false));
    world.said(client);
    let delete = QueueDelete {
        queue: short("q1"),
        if_unused: false,
        if_empty: false,
        nowait: true,
    };
    world.send(other, 1, delete);
    assert!(world.said(other).is_empty());
    assert_eq!(
        world.said(client),
        ["1 basic.cancel(consumer_tag=\"t\", nowait=true)"]
    );
    let passive = QueueDeclare {
        passive: true,
        ..declare("q1", false)
    };
    world.send(client, 1, passive);
    assert_eq!(
        world.said(client),
        [
            "1 channel.close(reply_code=404, reply_text=\"NOT_FOUND - no queue 'q1' in vhost \
          '/'\", \
          class_id=50, method_id=10)"
        ]
    );
}

#[test]
fn delete_ok_is_sent_before_the_cancel_of_the_channels_own_consumer() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, consume("q1", "t", false));
    world.publish(client, 1, "q1", "out");
    world.said(client);
    let delete = QueueDelete {
        queue: short("q1"),
        if_unused: false,
        if_empty: false,
        nowait: false,
    };
    world.send(client, 1, delete);
    assert_eq!(
        world.said(client),
        [
            "1 queue.delete-ok(message_count=0)",
            "1 basic.cancel(consumer_tag=\"t\", nowait=true)"
        ]
    );
    world.send(client, 1, consume("q2", "t", false));
    assert_eq!(
        world.said(client),
        ["1 basic.consume-ok(consumer_tag=\"t\")"]
    );
}

#[test]
fn passive_declare_needs_any_permission_on_the_name() {
    let mut world = World::new();
    world.user("other", "^(mine|amq.topic)");
    let passive = |name| QueueDeclare {
        passive: true,
        ..declare(name, false)
    };
    let look = |name| ExchangeDeclare {
        passive: true,
        ..exchange(name)
    };
    let cases: [(Method<'_>, &str); 5] = [
        (
            passive("q1").into(),
            "403, reply_text=\"ACCESS_REFUSED - configure access to queue 'q1'",
        ),
        (
            passive("none").into(),
            "403, reply_text=\"ACCESS_REFUSED - configure access to queue",
        ),
        (
            passive("mine").into(),
            "404, reply_text=\"NOT_FOUND - no queue 'mine'",
        ),
        (
            look("amq.direct").into(),
            "403, reply_text=\"ACCESS_REFUSED - configure access to exch",
        ),
        (look("amq.topic").into(), "1 exchange.declare-ok()"),
    ];
    for (method, expected) in cases {
        let client = world.login("other");
        world.send(client, 1, ChannelOpen);
        world.said(client);
        world.send(client, 1, method);
        let said = world.said(client);
        assert!(said[0].contains(expected), "{said:?}");
    }
}

#[test]
fn exclusive_queues_are_deleted_with_their_connection() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, declare("", true));
    let raw = world.raw(client);
    let (answer, _) = frame::parse(&raw, 131_072).expect("valid").expect("whole");
    let Ok(Method::QueueDeclareOk(declared)) = Method::parse(answer.payload) else {
        panic!("not declare-ok");
    };
    let name = declared.queue.to_string();
    assert!(name.starts_with("amq.gen-"), "{name}");
    world.publish(client, 1, &name, "mine");
    let get = BasicGet {
        queue: short(&name),
        no_ack: true,
    };
    world.send(client, 1, get);
    assert!(world.said(client)[0].ends_with("= mine"));
    let other = world.connect();
    world.send(other, 1, get);
    assert!(world.said(other)[0].contains("405, reply_text=\"RESOURCE_LOCKED"));
    world.disconnect(client);
    let third = world.connect();
    world.send(third, 1, get);
    assert!(world.said(third)[0].contains("404, reply_text=\"NOT_FOUND"));
}

#[test]
fn an_operation_outlives_its_connection() {
    let mut world = World::new();
    let client = world.connect();
    world.hold = true;
    world.send(client, 1, declare("left", false));
    world.disconnect(client);
    assert!(world.session(client).is_finished());
    assert!(!world.session(client).is_over());
    world.release();
    assert!(world.session(client).is_over());
    let other = world.connect();
    let passive = QueueDeclare {
        passive: true,
        ..declare("left", false)
    };
    world.send(other, 1, passive);
    assert!(world.said(other)[0].starts_with("1 queue.declare-ok("));
}

#[test]
fn exclusive_queue_created_after_its_connection_ended_is_deleted() {
    let mut world = World::new();
    let client = world.connect();
    world.hold = true;
    world.send(client, 1, declare("mine", true));
    world.disconnect(client);
    world.release();
    assert!(world.session(client).is_over());
    let other = world.connect();
    world.send(other, 1, declare("mine", true));
    let said = world.said(other);
    assert!(said[0].starts_with("1 queue.declare-ok("), "{said:?}");
}

#[test]
fn declare_waits_for_a_name_that_an_unreachable_node_holds() {
    let owner = Owner {
        session: SessionId(5 << 48 | 1),
        node: NodeId(5),
        incarnation: 1,
    };
    let declare = || QueueDeclare {
        queue: short("its"),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::EMPTY,
    };
    let mut world = World::new();
    world.lose(NodeId(5));
    world.queue_of("its", 1, Some(owner));
    let client = world.connect();
    world.send(client, 1, declare());
    for _ in 0..130 {
        world.wait_ms(100);
    }
    assert!(world.said(client).is_empty());
    // The node was fenced, and another client has declared the name.
    world.queue("its", 1);
    world.wait_ms(100);
    let said = world.said(client).concat();
    assert!(said.contains("queue.declare-ok"), "{said}");
    // The wait has a time limit.
    world.queue_of("its", 1, Some(owner));
    world.send(client, 1, declare());
    for _ in 0..300 {
        assert!(world.said(client).is_empty());
        world.wait_ms(100);
    }
    let said = world.said(client).concat();
    assert!(said.contains("405"), "{said}");
}

#[test]
fn a_declare_waits_until_the_queue_of_a_fenced_node_is_deleted() {
    let node = NodeId(5);
    let owner = Owner {
        session: SessionId::new(node, 1),
        node,
        incarnation: 1,
    };
    let mut world = World::new();
    world.queue_of("its", 1, Some(owner));
    world.incarnations(node, true);
    let client = world.connect();
    world.send(client, 1, declare("its", false));
    world.wait_ms(40_000);
    assert!(!world.said(client).concat().contains("405"));
    world.queue("its", 1);
    world.wait_ms(100);
    assert!(world.said(client).concat().contains("queue.declare-ok"));
}

#[test]
fn a_close_is_answered_after_all_exclusive_queues_are_deleted() {
    let mut world = World::new();
    world.incarnations(NodeId(5), false);
    let (client, before) = (world.connect(), world.topology.queues().count());
    for number in 0..100 {
        world.send(client, 1, declare(&format!("mine.{number}"), true));
    }
    assert_eq!(world.said(client).len(), 100);
    world.send(client, 0, connection_close());
    assert!(world.said(client).concat().contains("connection.close-ok"));
    assert_eq!(world.topology.queues().count(), before);
}

#[test]
fn a_no_wait_redeclare_replaces_a_queue_of_which_only_the_row_remains() {
    let mut world = World::new();
    let client = world.connect();
    let queue = world.queue("closed", 1);
    world.send_input(ShardId(1), Input::Drop { queue });
    let redeclare = QueueDeclare {
        nowait: true,
        ..declare("closed", false)
    };
    world.send(client, 1, redeclare);
    world.publish(client, 1, "closed", "kept");
    world.send(client, 1, consume("closed", "t", true));
    let said = world.said(client).concat();
    assert!(said.ends_with("= kept"), "{said}");
}

#[test]
fn a_declare_waits_until_the_transient_queue_of_a_fenced_node_is_deleted() {
    let (mut world, node, incarnation) = (World::new(), NodeId(5), 1);
    let id = world.queue("its", 1);
    let queue = world.topology.queue(id).expect("the queue exists");
    let (key, mut row) = (queue.row_key(), (*queue.row).clone());
    row.durable = false;
    row.home = Some(Box::new(NodeIncarnation { node, incarnation }));
    world.put(key, row.encode());
    world.incarnations(node, true);
    let client = world.connect();
    world.send(client, 1, declare("its", false));
    world.wait_ms(40_000);
    assert!(!world.said(client).concat().contains("channel.close"));
    world.queue("its", 1);
    world.wait_ms(100);
    assert!(world.said(client).concat().contains("queue.declare-ok"));
}

#[test]
fn a_close_does_not_time_out_while_batches_and_deletions_complete() {
    let mut world = World::new();
    world.incarnations(NodeId(5), false);
    let client = world.connect();
    for name in ["a", "b", "c"] {
        world.send(client, 1, declare(name, true));
    }
    world.hold = true;
    world.publish(client, 1, "q1", "x");
    world.publish(client, 1, "q2", "x");
    world.send(client, 0, connection_close());
    while let Some((id, item)) = world.waiting.pop_front() {
        if matches!(item, Item::Propose { .. } | Item::Transact { .. }) {
            world.wait_ms(world.options.close_timeout_ms * 3 / 5);
        }
        world.item(id, item);
    }
    assert!(world.said(client).concat().contains("connection.close-ok"));
}

#[test]
fn repeated_declarations_write_nothing_and_only_the_queue_needs_its_leader() {
    let mut world = World::new();
    let client = world.connect();
    let declare_all = |world: &mut World| {
        world.send(client, 1, exchange("x"));
        world.send(client, 1, bind("q1", "x", "a.#"));
        world.send(client, 1, declare("q1", false));
    };
    declare_all(&mut world);
    let first = world.said(client);
    world.hold = true;
    declare_all(&mut world);
    assert_eq!(world.said(client), first[..2]);
    let (session, request) = world.waiting.pop_front().expect("a request");
    assert!(
        matches!(&request, Item::Request { input, .. } if matches!(input, Input::Count { .. }))
    );
    world.item(session, request);
    assert_eq!(world.said(client), first[2..]);
    assert!(world.waiting.is_empty());
}

#[test]
fn a_declare_waits_only_for_publishes_that_its_count_must_include() {
    let mut world = World::new();
    let client = world.connect();
    world.is_disk_full = true;
    world.publish(client, 1, "q1", "x");
    let no_wait = QueueDeclare {
        nowait: true,
        ..declare("q1", false)
    };
    world.send(client, 1, no_wait);
    for queue in ["q2", "new", "q1"] {
        world.send(client, 1, declare(queue, false));
    }
    assert_eq!(world.said(client).len(), 2, "only q1 is in that shard");
    world.is_disk_full = false;
    world.release();
    let said = world.said(client).concat();
    assert!(said.contains("message_count=1"), "{said}");
}
