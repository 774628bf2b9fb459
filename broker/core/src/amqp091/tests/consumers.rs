//! Consumers: deliveries, acknowledgements, prefetch, cancelling both ways, direct replies.

use warren_cluster_core::ids::{NodeId, ShardId};
use warren_protocol::methods::{
    BasicAck, BasicCancel, BasicConsume, BasicGet, BasicNack, BasicQos, BasicRecover, BasicReject,
    ChannelClose, ChannelOpen, QueueDeclare, TxCommit, TxSelect,
};
use warren_protocol::{FieldTable, Properties, Table};

use super::world::{HOME, World, publish_flagged, publish_frames, short};
use crate::amqp091::Session;
use crate::client::Handler as _;
use crate::definitions::Owner;
use crate::dispatch::reply_address::parse_address;
use crate::endpoint::event::Event;
use crate::ids::SessionId;
use crate::shard::effect::Effect;
use crate::shard::input::Input;

pub(super) fn consume<'a>(queue: &'a str, tag: &'a str, no_ack: bool) -> BasicConsume<'a> {
    BasicConsume {
        queue: short(queue),
        consumer_tag: short(tag),
        no_local: false,
        no_ack,
        exclusive: false,
        nowait: false,
        arguments: Table::EMPTY,
    }
}

pub(super) fn basic_get(queue: &str, no_ack: bool) -> BasicGet<'_> {
    let queue = short(queue);
    BasicGet { queue, no_ack }
}

fn ack(delivery_tag: u64, multiple: bool) -> BasicAck {
    BasicAck {
        delivery_tag,
        multiple,
    }
}

fn qos(prefetch_count: u16, global: bool) -> BasicQos {
    BasicQos {
        prefetch_size: 0,
        prefetch_count,
        global,
    }
}

fn delivered(tag: &str, delivery: u64, redelivered: bool, queue: &str, body: &str) -> String {
    format!(
        "1 basic.deliver(consumer_tag=\"{tag}\", delivery_tag={delivery}, \
         redelivered={redelivered}, exchange=\"\", routing_key=\"{queue}\") = {body}"
    )
}

fn closed(code: u16, text: &str, ids: (u16, u16)) -> [String; 1] {
    [format!(
        "1 channel.close(reply_code={code}, reply_text=\"{text}\", class_id={}, method_id={})",
        ids.0, ids.1
    )]
}

#[test]
fn messages_are_delivered_in_order_and_acks_are_sent_as_ranges() {
    let mut world = World::new();
    let client = world.connect();
    for body in ["a", "b", "c", "d"] {
        world.publish(client, 1, "q1", body);
    }
    world.send(client, 1, consume("q1", "t", false));
    let said = world.said(client);
    assert_eq!(said[0], "1 basic.consume-ok(consumer_tag=\"t\")");
    let bodies = ["a", "b", "c", "d"];
    for (at, body) in bodies.into_iter().enumerate() {
        assert_eq!(
            said[at + 1],
            delivered("t", at as u64 + 1, false, "q1", body)
        );
    }
    world.asked.clear();
    world.send(client, 1, ack(3, true));
    assert_eq!(world.asked.len(), 1, "{:?}", world.asked);
    assert!(world.asked[0].contains("first: MessageId(1), last: MessageId(3), verdict: Ack"));
    world.send(client, 1, ack(0, true));
    assert_eq!(world.asked.len(), 2);
    world.send(client, 1, ack(4, false));
    assert_eq!(
        world.said(client),
        closed(
            406,
            "PRECONDITION_FAILED - unknown delivery tag 4",
            (60, 80)
        )
    );
}

#[test]
fn requeued_messages_are_redelivered() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, qos(1, false));
    world.send(client, 1, consume("q1", "t", false));
    world.publish(client, 1, "q1", "a");
    world.publish(client, 1, "q1", "b");
    let said = world.said(client);
    assert_eq!(said.len(), 3, "one at a time: {said:?}");
    let nack = BasicNack {
        delivery_tag: 1,
        multiple: false,
        requeue: true,
    };
    world.send(client, 1, nack);
    assert_eq!(world.said(client), [delivered("t", 2, true, "q1", "a")]);
    let reject = BasicReject {
        delivery_tag: 2,
        requeue: true,
    };
    world.send(client, 1, reject);
    assert_eq!(world.said(client), [delivered("t", 3, true, "q1", "a")]);
    world.send(client, 1, BasicRecover { requeue: true });
    let said = world.said(client);
    assert_eq!(said[0], "1 basic.recover-ok()");
    assert_eq!(said[1], delivered("t", 4, true, "q1", "a"));
    let drop = BasicReject {
        delivery_tag: 4,
        requeue: false,
    };
    world.send(client, 1, drop);
    assert_eq!(world.said(client), [delivered("t", 5, false, "q1", "b")]);
    world.send(client, 1, BasicRecover { requeue: false });
    assert!(world.said(client)[0].contains("540, reply_text=\"NOT_IMPLEMENTED - requeue=false"));
}

#[test]
fn closing_a_channel_or_connection_requeues_its_messages() {
    let mut world = World::new();
    let client = world.connect();
    world.publish(client, 1, "q1", "a");
    world.send(client, 1, consume("q1", "t", false));
    world.said(client);
    let close = ChannelClose {
        reply_code: 200,
        reply_text: short("bye"),
        class_id: 0,
        method_id: 0,
    };
    world.send(client, 1, close);
    assert_eq!(world.said(client), ["1 channel.close-ok()"]);
    world.send(client, 1, ChannelOpen);
    world.said(client);
    world.send(client, 1, consume("q1", "u", false));
    assert_eq!(world.said(client)[1], delivered("u", 1, true, "q1", "a"));
    world.disconnect(client);
    assert!(world.session(client).is_over());
    let other = world.connect();
    world.send(other, 1, consume("q1", "v", true));
    assert_eq!(world.said(other)[1], delivered("v", 1, true, "q1", "a"));
}

#[test]
fn credit_is_renewed_so_that_more_than_one_window_is_delivered() {
    let mut world = World::new();
    world.endpoint_options().window.messages = 10;
    let client = world.connect();
    world.send(client, 1, consume("q1", "t", true));
    for _ in 0..100 {
        world.publish(client, 1, "q1", "x");
    }
    world.said(client);
    let publisher = world.connect();
    for _ in 0..100 {
        world.publish(publisher, 1, "q1", "x");
    }
    let said = world.said(client);
    assert_eq!(said.len(), 100);
    assert_eq!(said[99], delivered("t", 200, false, "q1", "x"));
    assert_eq!(
        world.session(client).info().channels[0].messages_unacknowledged,
        0
    );
}

fn deliveries(said: &[String]) -> usize {
    let delivered = |line: &&String| line.contains(" basic.deliver(");
    said.iter().filter(delivered).count()
}

#[test]
fn global_prefetch_can_be_raised_and_removed() {
    let mut world = World::new();
    let [client, other] = [world.connect(), world.connect()];
    for _ in 0..30 {
        world.publish(client, 1, "q1", "x");
    }
    world.send(client, 1, qos(4, true));
    world.send(client, 1, consume("q1", "t", false));
    assert_eq!(deliveries(&world.said(client)), 4);
    world.send(client, 1, qos(12, true));
    assert_eq!(deliveries(&world.said(client)), 8);
    world.send(client, 1, ack(5, true));
    assert_eq!(deliveries(&world.said(client)), 5);
    // Messages beyond the consumer's limit stay available to other clients.
    let get = basic_get("q1", true);
    world.send(other, 1, get);
    let said = world.said(other);
    assert!(said[0].contains("redelivered=false"), "{said:?}");
    assert!(said[0].contains("message_count=12"), "{said:?}");
    world.send(client, 1, qos(2, false));
    assert_eq!(
        deliveries(&world.said(client)),
        12,
        "a limit for consumers to come"
    );
}

#[test]
fn global_prefetch_ignores_gets_and_uncommitted_acks() {
    let mut world = World::new();
    let client = world.connect();
    for _ in 0..9 {
        world.publish(client, 1, "q1", "x");
    }
    let get = basic_get("q1", false);
    for _ in 0..3 {
        world.send(client, 1, get);
    }
    world.send(client, 1, qos(2, true));
    world.said(client);
    world.send(client, 1, consume("q1", "t", false));
    assert_eq!(
        deliveries(&world.said(client)),
        2,
        "what was got does not count"
    );
    // In a transaction, an acknowledgement frees the limit only at the commit.
    world.send(client, 1, TxSelect);
    world.send(client, 1, ack(0, true));
    assert_eq!(deliveries(&world.said(client)), 0);
    world.send(client, 1, TxCommit);
    assert_eq!(deliveries(&world.said(client)), 2);
}

#[test]
fn a_global_prefetch_is_shared_by_consumers() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, consume("q1", "t", false));
    world.send(client, 1, consume("q2", "u", false));
    world.send(client, 1, qos(3, true));
    world.said(client);
    for at in 0..4 {
        world.publish(client, 1, "q1", &format!("t{at}"));
        world.publish(client, 1, "q2", &format!("u{at}"));
    }
    let said = world.said(client);
    assert_eq!(said.len(), 3, "{said:?}");
    world.send(client, 1, ack(2, true));
    let said = world.said(client);
    assert_eq!(said.len(), 2, "{said:?}");
    // A cancel requeues the messages that waited for the limit. Removing the limit delivers the
    // rest.
    let cancel = BasicCancel {
        consumer_tag: short("u"),
        nowait: false,
    };
    world.send(client, 1, cancel);
    assert_eq!(
        world.said(client),
        ["1 basic.cancel-ok(consumer_tag=\"u\")"]
    );
    world.send(client, 1, qos(0, true));
    let said = world.said(client);
    assert_eq!(said[0], "1 basic.qos-ok()");
    assert!(
        said[1..].iter().all(|line| line.contains("\"t\"")),
        "{said:?}"
    );
    let get = basic_get("q2", true);
    world.send(client, 1, get);
    assert!(world.said(client)[0].starts_with("1 basic.get-ok("));
}

#[test]
fn requeued_message_is_delivered_first_under_a_global_prefetch() {
    let mut world = World::new();
    let client = world.connect();
    world.publish(client, 1, "q1", "a");
    world.publish(client, 1, "q1", "b");
    world.send(client, 1, qos(1, true));
    world.send(client, 1, consume("q1", "t", false));
    world.said(client);
    let nack = BasicNack {
        delivery_tag: 1,
        multiple: false,
        requeue: true,
    };
    world.send(client, 1, nack);
    let said = world.said(client);
    assert_eq!(deliveries(&said), 1);
    assert!(said[0].contains("redelivered=true"), "{said:?}");
}

#[test]
fn client_cancel_stops_deliveries_and_frees_the_tag() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, consume("q1", "t", false));
    world.publish(client, 1, "q1", "a");
    world.said(client);
    let cancel = |nowait| BasicCancel {
        consumer_tag: short("t"),
        nowait,
    };
    world.send(client, 1, cancel(false));
    assert_eq!(
        world.said(client),
        ["1 basic.cancel-ok(consumer_tag=\"t\")"]
    );
    world.send(client, 1, cancel(false));
    assert_eq!(
        world.said(client),
        ["1 basic.cancel-ok(consumer_tag=\"t\")"]
    );
    // Unacknowledged messages can still be settled, and the tag can be reused.
    world.publish(client, 1, "q1", "b");
    assert!(world.said(client).is_empty());
    world.send(client, 1, ack(1, false));
    world.send(client, 1, consume("q1", "t", false));
    assert_eq!(world.said(client)[1], delivered("t", 2, false, "q1", "b"));
    world.send(client, 1, cancel(true));
    assert!(world.said(client).is_empty());
}

#[test]
fn dropping_a_queue_cancels_its_consumer() {
    let mut world = World::new();
    let queue = world.queue("doomed", 2);
    let client = world.connect();
    world.send(client, 1, consume("doomed", "t", false));
    world.publish(client, 1, "doomed", "a");
    world.said(client);
    world.send_input(ShardId(2), Input::Drop { queue });
    assert_eq!(
        world.said(client),
        ["1 basic.cancel(consumer_tag=\"t\", nowait=true)"]
    );
    // The unacknowledged message can still be settled.
    world.send(client, 1, ack(1, false));
    assert!(world.said(client).is_empty());
}

#[test]
fn invalid_consume_closes_the_channel_with_its_error() {
    let bad_priority = FieldTable::new().with("x-priority", "high").to_bytes();
    let priority = BasicConsume {
        arguments: Table::from_raw(&bad_priority),
        ..consume("q1", "t", false)
    };
    let locked = "RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'locked' in \
                  vhost '/'. It could be originally declared on another connection or the \
                  exclusive property value does not match that of the original declaration.";
    let cases = [
        (
            consume("nope", "t", false),
            404,
            "NOT_FOUND - no queue 'nope' in vhost '/'",
        ),
        (
            consume("", "t", false),
            404,
            "NOT_FOUND - no previously declared queue",
        ),
        (consume("locked", "t", false), 405, locked),
        (
            priority,
            406,
            "PRECONDITION_FAILED - invalid arg 'x-priority' for queue 'q1' in vhost '/': \
             \\\"expected integer, got longstr\\\"",
        ),
        (
            BasicConsume {
                exclusive: true,
                ..consume("used", "t", false)
            },
            403,
            "ACCESS_REFUSED - queue 'used' in vhost '/' in exclusive use",
        ),
        (
            consume("amq.rabbitmq.reply-to", "t", false),
            406,
            "PRECONDITION_FAILED - reply consumer cannot acknowledge",
        ),
    ];
    for (consume_it, code, text) in cases {
        let mut world = World::new();
        let owner = Owner {
            session: SessionId(77),
            node: NodeId(HOME.node.0),
            incarnation: HOME.incarnation,
        };
        world.queue_of("locked", 1, Some(owner));
        world.queue("used", 1);
        let other = world.connect();
        world.send(other, 1, consume("used", "first", false));
        let client = world.connect();
        world.send(client, 1, consume_it);
        assert_eq!(world.said(client), closed(code, text, (60, 20)));
    }
}

#[test]
fn duplicate_tags_and_too_many_consumers_are_refused() {
    let mut world = World::new();
    world.options.consumer_max_per_channel = 2;
    let client = world.connect();
    world.send(client, 1, consume("q1", "", false));
    let said = world.said(client);
    assert!(
        said[0].starts_with("1 basic.consume-ok(consumer_tag=\"amq.ctag-"),
        "{said:?}"
    );
    world.send(client, 1, consume("q1", "t", false));
    world.said(client);
    world.send(client, 1, consume("q1", "u", false));
    assert!(world.said(client)[0].contains("reached maximum (2) of consumers per channel"));
    let client = world.connect();
    world.send(client, 1, consume("q1", "t", false));
    world.said(client);
    world.send(client, 1, consume("q2", "t", false));
    assert_eq!(
        world.said(client),
        [
            "0 connection.close(reply_code=530, reply_text=\"NOT_ALLOWED - attempt to reuse \
          consumer tag 't'\", class_id=60, method_id=20)"
        ]
    );
}

#[test]
fn direct_reply_reaches_the_requesting_channel() {
    let mut world = World::new();
    let client = world.connect();
    let reply_to = "amq.rabbitmq.reply-to";
    world.send(client, 1, consume(reply_to, "r", true));
    assert_eq!(
        world.said(client),
        ["1 basic.consume-ok(consumer_tag=\"r\")"]
    );
    let properties = Properties::EMPTY.edit().reply_to(short(reply_to)).finish();
    let properties = Properties::from_raw(&properties);
    let bytes = publish_frames(1, "", "q1", properties, b"question");
    world.bytes(client, &bytes);

    let server = world.connect();
    let get = basic_get("q1", true);
    world.send(server, 1, get);
    let raw = world.raw(server);
    let text = String::from_utf8_lossy(&raw).into_owned();
    let at = text.find("amq.rabbitmq.reply-to.").expect("an address");
    let address = text[at..at + 58].to_owned();
    let told = parse_address(address.as_bytes()).expect("an address");
    world.enlist(told.within("/"));
    world.publish(server, 1, &address, "answer");
    let said = world.said(client);
    assert_eq!(said.len(), 1);
    assert!(
        said[0].ends_with("= answer") && said[0].contains("\"r\""),
        "{said:?}"
    );

    let declare = |queue| QueueDeclare {
        queue,
        passive: true,
        durable: false,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::EMPTY,
    };
    world.send(server, 1, declare(short(&address)));
    assert!(world.said(server)[0].ends_with("message_count=0, consumer_count=1)"));
    let dead = format!("{}{}", &address[..50], "00000000");
    let bytes = publish_flagged(1, ("", &dead), (true, false), Properties::EMPTY, b"late");
    world.bytes(server, &bytes);
    assert!(world.said(server)[0].starts_with("1 basic.return(reply_code=312"));
    world.send(server, 1, declare(short(&dead)));
    assert!(world.said(server)[0].contains("404, reply_text=\"NOT_FOUND - no queue '"));
    world.send(client, 1, consume(reply_to, "again", true));
    assert!(world.said(client)[0].contains("PRECONDITION_FAILED - reply consumer already set"));
    world.send(client, 2, ChannelOpen);
    world.said(client);
    let bytes = publish_frames(2, "", "q1", properties, b"question");
    world.bytes(client, &bytes);
    assert!(world.said(client)[0].contains("406, reply_text=\"PRECONDITION_FAILED - fast reply"));
}

#[test]
fn deleting_a_queue_frees_its_part_of_the_global_prefetch() {
    let mut world = World::new();
    let client = world.connect();
    let going = world.queue("going", 1);
    world.queue("staying", 1);
    world.send(client, 1, qos(1, true));
    world.send(client, 1, consume("going", "a", false));
    world.send(client, 1, consume("staying", "b", false));
    world.publish(client, 1, "going", "1");
    world.publish(client, 1, "staying", "2");
    let said = world.said(client).join(" ");
    assert!(said.ends_with("= 1"), "{said}");
    world.send_input(ShardId(1), Input::Drop { queue: going });
    let said = world.said(client).join(" ");
    assert!(said.ends_with("= 2"), "{said}");
}

/// The shard closes a queue before the queue's row is deleted.
#[test]
fn get_from_a_queue_that_is_being_deleted_fails_with_not_found() {
    let mut world = World::new();
    let client = world.connect();
    let queue = world.queue("going", 1);
    world.send_input(ShardId(1), Input::Drop { queue });
    let get = basic_get("going", true);
    world.send(client, 1, get);
    let closed = "1 channel.close(reply_code=404, reply_text=\"NOT_FOUND - no queue 'going' in \
                  vhost '/'\", class_id=60, method_id=70)";
    assert_eq!(world.said(client), [closed]);
}

#[test]
fn consumer_timeout_cancels_the_consumer_or_closes_its_channel() {
    let mut world = World::new();
    let queue = world.queue("slow", 1);
    let too_late = |world: &mut World, client: usize| {
        let overdue = Effect::ConsumerTimeout {
            session: world.session(client).id(),
            number: 1,
            queue,
            timeout: 60_000,
        };
        world.event(client, Event::Shard(overdue));
        world.said(client)
    };
    let closed = "1 channel.close(reply_code=406, reply_text=\"PRECONDITION_FAILED - delivery \
                  acknowledgement on channel 1 timed out. Timeout value used: 60000 ms. This \
                  timeout value can be configured, see consumers doc guide to learn more\", \
                  class_id=0, method_id=0)";
    for can_be_told in [true, false] {
        let consumer = world.connect();
        world.typed::<Session>(consumer).conn.wire.cancel_notify = can_be_told;
        world.send(consumer, 1, consume("slow", "t", false));
        world.said(consumer);
        let expected = match can_be_told {
            true => "1 basic.cancel(consumer_tag=\"t\", nowait=true)",
            false => closed,
        };
        assert_eq!(too_late(&mut world, consumer), [expected]);
    }
}

#[test]
fn an_ack_under_a_shared_limit_leaves_the_backlog_in_place_and_in_order() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, consume("q1", "t", false));
    world.send(client, 1, qos(1, true));
    for number in 0..10 {
        world.publish(client, 1, "q1", &number.to_string());
    }
    assert_eq!(deliveries(&world.said(client)), 1);
    for tag in 1..10 {
        let mut bytes = bytes::BytesMut::new();
        ack(tag, false).encode_frame(1, &mut bytes);
        world.bytes_without_reading(client, &bytes);
        assert!(world.typed::<Session>(client).conn.deliveries.len() <= 1);
        let next = delivered("t", tag + 1, false, "q1", &tag.to_string());
        assert_eq!(world.said(client), [next]);
    }
}

#[test]
fn connection_is_closed_before_the_numbers_of_its_consumers_wrap() {
    let mut world = World::new();
    let client = world.connect();
    let endpoint = &mut world.typed::<Session>(client).client_mut().endpoint;
    endpoint.holders.skip_numbers(u32::MAX - (1 << 24));
    world.send(client, 1, consume("q1", "t", false));
    world.wait_ms(1);
    let said = world.said(client).join("\n");
    assert!(said.contains("connection.close(reply_code=320"), "{said}");
}
