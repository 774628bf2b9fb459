//! Tests when a session stops and resumes reading, alarms, and the memory of idle sessions.

use std::sync::Arc;

use warren_cluster_core::batch::Outcome;
use warren_cluster_core::ids::ShardId;
use warren_protocol::methods::{
    ChannelClose, ChannelOpen, ConfirmSelect, ConnectionCloseOk, QueueDeclare,
};
use warren_protocol::{FieldTable, Properties, ShortStr, Table};

use super::consumers::{basic_get, consume};
use super::discards::levels;
use super::world::{World, connection_close, publish_flagged, publish_frames, short};
use crate::amqp091::Session;
use crate::client::State;
use crate::definitions::{
    ApplyTo, PolicyKey, PolicyKind, PolicyRow,
    policy_settings::{self, SettingError},
};
use crate::dispatch::publish_quotas::PublisherKey;
use crate::dispatch::reply_address::ReplyAddress;
use crate::endpoint::event::Event;

fn alarm(world: &mut World, client: usize, reason: Option<&str>) {
    world.event(client, Event::Blocked(reason.map(Arc::from)));
}

#[test]
fn alarm_blocks_only_publishers() {
    let mut world = World::new();
    let publisher = world.connect();
    let consumer = world.connect();
    world.send(consumer, 1, consume("q1", "t", true));
    world.said(consumer);
    for client in [publisher, consumer] {
        alarm(&mut world, client, Some("low on memory"));
        assert!(world.said(client).is_empty());
        assert_eq!(world.session(client).info().state, State::Blocking);
    }
    world.publish(publisher, 1, "q1", "a");
    assert_eq!(
        world.said(publisher),
        ["0 connection.blocked(reason=\"low on memory\")"]
    );
    assert_eq!(world.session(publisher).info().state, State::Blocked);
    assert!(world.said(consumer).is_empty(), "not even the first one");
    world.publish(publisher, 1, "q1", "b");
    assert!(world.unread(publisher) > 0);
    assert!(world.said(consumer).is_empty());
    alarm(&mut world, publisher, None);
    assert_eq!(world.said(publisher), ["0 connection.unblocked()"]);
    world.bytes(publisher, &[]);
    assert_eq!(world.unread(publisher), 0);
    assert_eq!(world.said(consumer).len(), 2);
}

#[test]
fn alarm_blocks_a_partly_received_message() {
    let mut world = World::new();
    let publisher = world.connect();
    let consumer = world.connect();
    world.send(consumer, 1, consume("q1", "t", true));
    world.said(consumer);
    let bytes = publish_frames(1, "", "q1", Properties::EMPTY, b"body");
    let body = bytes.len() - 12;
    world.bytes(publisher, &bytes[..body]);
    alarm(&mut world, publisher, Some("low on disk"));
    world.bytes(publisher, &bytes[body..]);
    assert!(world.unread(publisher) > 0);
    assert!(world.said(consumer).is_empty());
    alarm(&mut world, publisher, None);
    world.bytes(publisher, &[]);
    assert_eq!(world.said(consumer).len(), 1);
}

#[test]
fn a_connection_can_be_closed_by_the_node_during_an_alarm() {
    let mut world = World::new();
    let client = world.connect();
    alarm(&mut world, client, Some("low on disk"));
    world.publish(client, 1, "q1", "waits");
    let text = "bye".into();
    world.event(client, Event::Close { text });
    world.send(client, 0, ConnectionCloseOk);
    assert!(world.session(client).is_over());
}

#[test]
fn publish_waits_while_the_definitions_are_stale() {
    let mut world = World::new();
    let publisher = world.connect();
    let consumer = world.connect();
    world.send(consumer, 1, consume("q1", "t", true));
    world.said(consumer);
    world.definitions_valid_until = world.now;
    // Methods that do not depend on the definitions are still handled.
    world.send(publisher, 2, ChannelOpen);
    assert_eq!(world.said(publisher), ["2 channel.open-ok()"]);
    world.publish(publisher, 1, "q1", "a");
    assert!(world.unread(publisher) > 0);
    world.wait_ms(10);
    assert!(
        world.said(publisher).is_empty(),
        "nobody is told of a moment"
    );
    world.wait_ms(100);
    assert_eq!(
        world.said(publisher),
        ["0 connection.blocked(reason=\"this node cannot reach the cluster's leader\")"]
    );
    assert_eq!(world.session(publisher).info().state, State::Blocked);
    world.wait_ms(100);
    assert!(world.said(consumer).is_empty());
    world.definitions_valid_until = world.now.plus_millis(1000);
    world.wait_ms(100);
    world.bytes(publisher, &[]);
    assert_eq!(world.said(publisher), ["0 connection.unblocked()"]);
    assert_eq!(world.unread(publisher), 0);
    assert_eq!(world.said(consumer).len(), 1);
    assert_eq!(world.session(publisher).info().state, State::Running);
}

/// A partitioned node must not report a queue as missing, because it may have been declared on
/// another node. It must not let its client wait forever either.
#[test]
fn declare_waits_a_limited_time_for_stale_definitions() {
    let declare = QueueDeclare {
        queue: short("new"),
        passive: true,
        durable: true,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::EMPTY,
    };
    let mut world = World::new();
    let client = world.connect();
    world.definitions_valid_until = world.now;
    world.send(client, 1, declare);
    world.wait_ms(40);
    assert!(world.said(client).is_empty());
    world.queue("new", 1);
    world.definitions_valid_until = world.now.plus_millis(1000);
    world.wait_ms(100);
    world.bytes(client, &[]);
    assert_eq!(
        world.said(client),
        ["1 queue.declare-ok(queue=\"new\", message_count=0, consumer_count=0)"]
    );
    world.definitions_valid_until = world.now;
    world.send(client, 1, declare);
    for _ in 0..299 {
        world.wait_ms(100);
    }
    assert_eq!(world.said(client).len(), 1, "it is told that it is blocked");
    world.wait_ms(200);
    let said = world.said(client);
    assert!(
        said[0].starts_with("0 connection.close(reply_code=541"),
        "{said:?}"
    );
}

#[test]
fn partial_and_held_publishes_wait_for_stale_definitions() {
    let mut world = World::new();
    let publisher = world.connect();
    let consumer = world.connect();
    world.send(consumer, 1, consume("q1", "t", true));
    world.said(consumer);
    let body = vec![b'x'; 9_000];
    let bytes = publish_frames(1, "", "q1", Properties::EMPTY, &body);
    world.bytes(publisher, &bytes[..7_000]);
    assert_eq!(world.unread(publisher), 0, "the first part is taken");
    world.definitions_valid_until = world.now;
    world.bytes(publisher, &bytes[7_000..]);
    assert!(world.unread(publisher) > 0);
    world.wait_ms(100);
    assert!(world.said(consumer).is_empty());
    world.definitions_valid_until = world.now.plus_millis(1000);
    world.wait_ms(100);
    world.bytes(publisher, &[]);
    assert_eq!(world.said(consumer).len(), 1);
    world.said(publisher);

    // The same applies to a publish that is held behind a request of its channel.
    world.definitions_valid_until = world.now.plus_millis(1000);
    world.hold = true;
    let get = basic_get("q1", true);
    world.publish(publisher, 1, "q1", "first");
    world.send(publisher, 1, get);
    world.publish(publisher, 1, "q1", "second");
    assert_eq!(world.unread(publisher), 0);
    world.definitions_valid_until = world.now;
    world.release();
    world.wait_ms(10);
    assert_eq!(world.said(consumer).len(), 1, "the first one alone");
    world.definitions_valid_until = world.now.plus_millis(1000);
    world.wait_ms(100);
    assert_eq!(world.said(consumer).len(), 1);
}

/// An idle session frees its buffers, but must keep the confirms that it is about to write.
#[test]
fn a_publish_that_waited_long_for_definitions_is_confirmed() {
    let mut world = World::new();
    let client = world.connect();
    world.send(client, 1, ConfirmSelect { nowait: false });
    world.hold = true;
    let get = basic_get("q1", true);
    world.send(client, 1, get);
    world.publish(client, 1, "nowhere", "held");
    assert_eq!(world.unread(client), 0);
    world.definitions_valid_until = world.now;
    world.release();
    world.wait_ms(10);
    world.said(client);
    for _ in 0..100 {
        world.wait_ms(100);
    }
    world.said(client);
    world.definitions_valid_until = world.now.plus_millis(1000);
    world.wait_ms(100);
    assert_eq!(
        world.said(client),
        [
            "0 connection.unblocked()",
            "1 basic.ack(delivery_tag=1, multiple=false)"
        ]
    );
}

#[test]
fn reading_stops_at_the_limit_on_publishes_in_flight() {
    let mut world = World::new();
    world.endpoint_options().in_flight_bytes_max = 10_000;
    let client = world.connect();
    world.hold = true;
    let body = vec![b'x'; 3_000];
    for _ in 0..10 {
        let bytes = publish_frames(1, "", "q1", Properties::EMPTY, &body);
        world.bytes(client, &bytes);
    }
    assert!(!world.session(client).wants_read());
    assert!(world.unread(client) > 15_000);
    for _ in 0..5 {
        world.release();
    }
    assert!(world.session(client).wants_read());
    assert_eq!(world.unread(client), 0);
}

#[test]
fn reading_stops_at_the_limit_on_held_frames() {
    let mut world = World::new();
    world.options.held_bytes_max = 1_000;
    let client = world.connect();
    world.publish(client, 1, "q1", "first");
    world.send(client, 2, ChannelOpen);
    world.hold = true;
    let get = basic_get("q1", true);
    world.send(client, 1, get);
    for _ in 0..30 {
        world.publish(client, 1, "q1", "later");
    }
    assert!(!world.session(client).wants_read());
    world.release();
    assert!(world.session(client).wants_read());
    assert_eq!(world.unread(client), 0);
    let said = world.said(client);
    assert!(
        said.last().is_some_and(|line| line.ends_with("= first")),
        "{said:?}"
    );
}

#[test]
fn close_waits_for_earlier_publishes() {
    let mut world = World::new();
    let client = world.connect();
    world.hold = true;
    world.publish(client, 1, "q1", "x");
    let close = connection_close();
    world.send(client, 0, close);
    assert!(world.said(client).is_empty());
    assert!(!world.session(client).is_finished());
    world.release();
    assert_eq!(world.said(client), ["0 connection.close-ok()"]);
    assert!(world.session(client).is_leaving());
    // The wait has a time limit.
    let client = world.connect();
    world.hold = true;
    world.publish(client, 1, "q1", "x");
    world.send(client, 0, close);
    world.wait_ms(10_000);
    assert!(world.session(client).is_finished());
}

#[test]
fn close_waits_for_publishes_that_need_fresh_definitions() {
    let mut world = World::new();
    let client = world.connect();
    world.hold = true;
    let get = basic_get("q1", true);
    world.send(client, 1, get);
    world.publish(client, 1, "q1", "late");
    world.send(client, 0, connection_close());
    world.definitions_valid_until = world.now;
    world.release();
    world.wait_ms(500);
    assert!(!world.said(client).join("").contains("close-ok"));
    world.definitions_valid_until = world.now.plus_millis(1000);
    world.wait_ms(100);
    assert_eq!(
        world.said(client),
        ["0 connection.unblocked()", "0 connection.close-ok()"]
    );
    let other = world.connect();
    world.send(other, 1, get);
    assert!(world.said(other)[0].ends_with("= late"));
}

/// A single-threaded client does not read until it has finished writing.
#[test]
fn client_can_send_a_large_message_before_it_reads_one() {
    let mut world = World::new();
    let client = world.connect();
    let large = vec![b'x'; 15 << 20];
    let message = publish_frames(1, "", "nowhere", Properties::EMPTY, &large);
    let mandatory = publish_flagged(1, ("", "nowhere"), (true, false), Properties::EMPTY, &large);
    for bytes in [&mandatory, &message, &message] {
        let taken = world.bytes_without_reading(client, bytes);
        assert_eq!(taken, bytes.len());
    }
    assert!(world.session(client).outbox().len() > large.len());
    for _ in 0..2 {
        world.bytes_without_reading(client, &mandatory);
    }
    assert!(!world.session(client).wants_read(), "there is a limit");
}

/// The client may want to continue on another node.
#[test]
fn a_channel_closes_though_its_publishes_have_no_outcome() {
    let mut world = World::new();
    let client = world.connect();
    world.hold = true;
    world.publish(client, 1, "q1", "x");
    let close = ChannelClose {
        reply_code: 200,
        reply_text: ShortStr::EMPTY,
        class_id: 0,
        method_id: 0,
    };
    world.send(client, 1, close);
    // The same applies to a channel that waits for a response.
    world.send(client, 2, ChannelOpen);
    let get = basic_get("q1", true);
    world.send(client, 2, get);
    world.send(client, 2, close);
    world.wait_ms(9_900);
    assert_eq!(world.said(client), ["2 channel.open-ok()"]);
    world.wait_ms(200);
    assert_eq!(
        world.said(client),
        ["1 channel.close-ok()", "2 channel.close-ok()"]
    );
}

#[test]
fn single_direct_reply_may_have_any_size() {
    let mut world = World::new();
    let client = world.connect();
    let address = ReplyAddress {
        session: world.session(client).id(),
        channel: 1,
        nonce: 0,
    };
    let common = &mut world.typed::<Session>(client).conn;
    assert!(
        common
            .handle_reply(address, vec![0; 70 << 20].into())
            .is_ok()
    );
    let second = common.handle_reply(address, vec![0; 1 << 20].into());
    assert!(
        second.is_err(),
        "too many unread replies close the connection"
    );
}

#[test]
fn idle_session_uses_little_memory() {
    let mut world = World::new();
    let client = world.connect();
    world.publish(client, 1, "q1", "x");
    world.said(client);
    let trim_at = world
        .session(client)
        .timeout()
        .expect("memory to give back");
    let ms = trim_at.micros_since(world.now).div_ceil(1000);
    world.wait_ms(ms);
    assert_eq!(world.session(client).timeout(), None);
    assert!(size_of::<Session>() <= 1_136, "{}", size_of::<Session>());
    let channel = size_of::<crate::amqp091::channel::Channel>();
    assert!(channel < 400, "{channel}");
}

#[test]
fn client_that_never_reads_is_disconnected() {
    let mut world = World::new();
    let client = world.connect();
    let close = connection_close();
    let mut bytes = bytes::BytesMut::new();
    close.encode_frame(0, &mut bytes);
    world.bytes_without_reading(client, &bytes);
    assert!(world.session(client).is_leaving());
    assert!(!world.session(client).outbox().is_empty());
    let due = world.session(client).timeout().expect("a last deadline");
    world.now = due;
    world.time_passes(client);
    assert!(world.session(client).outbox().is_empty());
    assert_eq!(world.session(client).timeout(), None);
}

fn slow_publish(world: &mut World) {
    let row = PolicyRow {
        pattern: "^q1$".to_owned(),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition: FieldTable::new()
            .with("max-length", 20)
            .with("overflow", "slow-publish"),
    };
    let key = PolicyKey {
        vhost: "/",
        kind: PolicyKind::User,
        name: "slow",
    };
    world.put(key.encode(), row.encode());
}

#[test]
fn full_queue_slows_only_its_own_publishers() {
    let mut world = World::new();
    slow_publish(&mut world);
    let (publisher, other) = (world.connect(), world.connect());
    for number in 0..40 {
        world.publish(publisher, 1, "q1", &number.to_string());
        world.publish(other, 1, "q2", "x");
    }
    assert_eq!(
        world.said(publisher),
        ["0 connection.blocked(reason=\"queue 'q1' in vhost '/' is full\")"]
    );
    assert!(world.unread(publisher) > 0);
    assert_eq!(world.unread(other), 0);
    // One publish per second is let through, because the publisher may also be the consumer.
    let before = levels(&world, "q1").ready;
    for _ in 0..19 {
        world.wait_ms(50);
        world.bytes(publisher, &[]);
    }
    assert_eq!(levels(&world, "q1").ready, before);
    for _ in 0..3 {
        world.wait_ms(50);
        world.bytes(publisher, &[]);
    }
    assert_eq!(levels(&world, "q1").ready, before + 1);
    assert!(world.said(publisher).is_empty(), "it is still full");
    let consumer = world.connect();
    world.send(consumer, 1, consume("q1", "t", true));
    for _ in 0..4 {
        world.wait_ms(50);
        world.bytes(publisher, &[]);
    }
    assert_eq!(world.unread(publisher), 0);
    assert_eq!(world.said(publisher), ["0 connection.unblocked()"]);
    let delivered = world.said(consumer);
    assert_eq!(delivered.len(), 41, "nothing was refused or dropped");
    assert!(delivered[40].ends_with(" = 39"), "in their order");
}

/// The driver passes the remaining input again only after an event, and here none follows.
#[test]
fn session_resumes_reading_as_soon_as_its_vhost_is_below_its_quota() {
    let mut world = World::new();
    let client = world.connect();
    let shares = Arc::clone(&world.endpoint_options().shares);
    let others = PublisherKey::new(&shares, &Arc::from("somebody"), &Arc::from("/"));
    let much = others.count(ShardId(9), 1 << 30);
    let message = publish_frames(1, "", "q1", Properties::EMPTY, &[b'x'; 1000]);
    world.hold = true;
    for _ in 0..9 {
        world.bytes(client, &message.repeat(30));
    }
    assert!(!world.session(client).wants_read(), "it is slowed");
    for number in 0..8 {
        let outcome = Outcome::Stored;
        world.event(client, Event::Done { number, outcome });
    }
    assert!(world.session(client).wants_read());
    assert!(
        world
            .typed::<Session>(client)
            .conn
            .endpoint
            .publisher
            .is_slowed()
    );
    drop(much);
    let burst = message.repeat(100);
    let taken = world.bytes_without_reading(client, &burst);
    assert_eq!(taken, burst.len());
}

#[test]
fn publisher_has_fewer_bytes_in_flight_while_its_vhost_exceeds_its_quota() {
    let mut world = World::new();
    let client = world.connect();
    let shares = Arc::clone(&world.endpoint_options().shares);
    let others = PublisherKey::new(&shares, &Arc::from("somebody"), &Arc::from("/"));
    let much = others.count(ShardId(9), 1 << 30);
    world.hold = true;
    let body = "x".repeat(1000);
    for _ in 0..600 {
        world.publish(client, 1, "q1", &body);
    }
    let left = world.unread(client);
    assert!(left > 300_000, "of 600 kB {left} wait");
    assert!(world.said(client).is_empty(), "it may be over soon");
    world.wait_ms(1000);
    let said = world.said(client);
    assert_eq!(said, ["0 connection.blocked(reason=\"vhost '/' is full\")"]);
    drop(much);
    world.release();
    assert_eq!(world.unread(client), 0);
    assert_eq!(world.said(client), ["0 connection.unblocked()"]);
}

#[test]
fn blocked_client_that_stops_publishing_is_still_unblocked() {
    let mut world = World::new();
    slow_publish(&mut world);
    let publisher = world.connect();
    let mut said = Vec::new();
    for number in 0..40 {
        world.publish(publisher, 1, "q1", &number.to_string());
        said.extend(world.said(publisher));
        if !said.is_empty() {
            break;
        }
    }
    assert_eq!(said.len(), 1, "{said:?}");
    // The client stops publishing.
    for _ in 0..40 {
        world.wait_ms(50);
        world.bytes(publisher, &[]);
    }
    assert_eq!(world.unread(publisher), 0);
    let consumer = world.connect();
    world.send(consumer, 1, consume("q1", "t", true));
    for _ in 0..400 {
        world.wait_ms(50);
        world.bytes(publisher, &[]);
    }
    assert!(world.said(consumer).len() > 15, "the queue is empty");
    assert_eq!(world.said(publisher), ["0 connection.unblocked()"]);
}

#[test]
fn close_succeeds_while_a_declare_waits_for_its_name() {
    let owner = crate::definitions::Owner {
        session: crate::ids::SessionId(5 << 48 | 1),
        node: warren_cluster_core::ids::NodeId(5),
        incarnation: 1,
    };
    let mut world = World::new();
    world.lose(owner.node);
    world.queue_of("its", 1, Some(owner));
    let client = world.connect();
    let declare = QueueDeclare {
        queue: short("its"),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::EMPTY,
    };
    world.send(client, 1, declare);
    world.wait_ms(100);
    let close = connection_close();
    world.send(client, 0, close);
    let mut said = world.said(client);
    for _ in 0..350 {
        world.wait_ms(100);
        said.extend(world.said(client));
    }
    assert_eq!(said, ["0 connection.close-ok()"]);
}

#[test]
fn large_messages_are_slowed_while_their_vhost_exceeds_its_quota() {
    let mut world = World::new();
    let client = world.connect();
    let shares = Arc::clone(&world.endpoint_options().shares);
    let others = PublisherKey::new(&shares, &Arc::from("somebody"), &Arc::from("/"));
    let _much = others.count(ShardId(9), 1 << 30);
    world.hold = true;
    for _ in 0..6 {
        // Each message has 600 kB, and is split into frames.
        let bytes = in_frames(600_000);
        world.bytes(client, &bytes);
    }
    let left = world.unread(client);
    assert!(left > 2_000_000, "of 3.6 MB {left} wait");
}

/// The frames of a publish with a body of this length.
fn in_frames(len: usize) -> Vec<u8> {
    let small = publish_frames(1, "", "q1", Properties::EMPTY, b"x");
    // Remove the body frame: 7 bytes of head, 1 of body and 1 of frame end.
    let mut out = small[..small.len() - 9].to_vec();
    let at = out.len();
    // The header frame ends with the body size (8 bytes), the flags (2) and the frame end (1).
    let size = at - 3 - 8;
    out[size..size + 8].copy_from_slice(&(len as u64).to_be_bytes());
    let mut left = len;
    while left > 0 {
        let part = left.min(100_000);
        out.extend_from_slice(&[3, 0, 1]);
        out.extend_from_slice(&(part as u32).to_be_bytes());
        out.extend(std::iter::repeat_n(b'x', part));
        out.push(0xce);
        left -= part;
    }
    out
}

#[test]
fn close_does_not_wait_for_lifecycle_events() {
    for listens in [false, true] {
        let mut world = World::new();
        if listens {
            world.bind("amq.rabbitmq.event", "q2", "connection.*");
        }
        world.hold = true;
        let client = world.connect();
        let close = connection_close();
        world.send(client, 0, close);
        let mut said = world.said(client);
        for _ in 0..150 {
            world.wait_ms(100);
            said.extend(world.said(client));
        }
        assert_eq!(said, ["0 connection.close-ok()"], "listens: {listens}");
    }
}

#[test]
fn slow_publish_policy_without_max_length_is_refused() {
    let definition = FieldTable::new().with("overflow", "slow-publish");
    let text = "overflow 'slow-publish' requires max-length";
    let refused = policy_settings::check(&definition, PolicyKind::User);
    assert_eq!(refused, Err(SettingError::Invalid(text.to_owned())));
}

#[test]
fn full_queue_pauses_only_its_own_producers_if_they_are_isolated() {
    let mut world = World::new();
    slow_publish(&mut world);
    let client = world.connect();
    world
        .typed::<Session>(client)
        .conn
        .endpoint
        .isolate_producers();
    for channel in [2, 3] {
        world.send(client, channel, ChannelOpen);
    }
    for _ in 0..20 {
        for (channel, queue) in [(1, "q1"), (2, "q2"), (3, "q1")] {
            world.publish(client, channel, queue, "x");
        }
    }
    let paused = |world: &mut World| {
        let endpoint = &world.typed::<Session>(client).conn.endpoint;
        [1, 2, 3].map(|channel| endpoint.is_producer_paused(channel))
    };
    assert_eq!(paused(&mut world), [true, false, true]);
    world.send(client, 2, consume("q1", "c", true));
    world.wait_ms(50);
    assert_eq!(paused(&mut world), [false; 3]);
}
