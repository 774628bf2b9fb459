//! No message is dropped silently: it is kept, or its discard is counted or reported.

use warren_cluster_core::ids::{NodeId, ShardId};
use warren_protocol::methods::{
    BasicConsume, ChannelOpen, ConfirmSelect, QueueDeclare, QueueDelete, QueuePurge, TxCommit,
    TxSelect,
};
use warren_protocol::{FieldTable, FieldValue, Properties, Table};

use super::dead_letters::{dead_letters_to, get, reject, world};
use super::unsent::force_close;
use super::world::{World, publish_flagged, publish_frames, short};
use crate::definitions::{ApplyTo, PolicyKey, PolicyKind, PolicyRow};
use crate::discards::Discard;
use crate::node::LaneOutputs;
use crate::server_names;
use crate::shard::stats::QueueLevels;

pub(crate) fn levels(world: &World, name: &str) -> QueueLevels {
    let vhost = world.topology.vhost("/").expect("the vhost");
    let id = vhost.queue(name.as_bytes()).expect("the queue").id();
    let mut all = Vec::new();
    for shard in world.lane.shards() {
        shard.collect_statistics(0, u32::MAX, &mut all);
    }
    all.into_iter().find(|it| it.id == id).unwrap_or_default()
}

pub(crate) fn discards(world: &mut World, client: usize) -> Vec<(Discard, u64)> {
    let mut sum = world.session(client).take_counters().discards;
    world
        .lane
        .shards()
        .for_each(|it| sum += &it.counters().discards);
    let all = Discard::ALL.into_iter().map(|it| (it, sum[it]));
    all.filter(|it| it.1 > 0).collect()
}

pub(crate) fn delete(world: &mut World, client: usize, queue: &str) {
    world.send(
        client,
        1,
        QueueDelete {
            queue: short(queue),
            if_unused: false,
            if_empty: false,
            nowait: false,
        },
    );
    assert!(world.said(client).concat().contains("delete-ok"));
}

pub(crate) fn consume(world: &mut World, client: usize, queue: &str) {
    world.send(
        client,
        1,
        BasicConsume {
            queue: short(queue),
            consumer_tag: short(queue),
            no_local: false,
            no_ack: true,
            exclusive: false,
            nowait: true,
            arguments: Table::EMPTY,
        },
    );
}

pub(super) fn limited(length: i32) -> FieldTable {
    with("x-max-length", length).with("x-overflow", "reject-publish")
}

fn with(key: &'static str, value: impl Into<FieldValue>) -> FieldTable {
    FieldTable::new().with(key, value)
}

fn set_policy(world: &mut World, definition: FieldTable) {
    let key = PolicyKey {
        vhost: "/",
        kind: PolicyKind::User,
        name: "policy",
    };
    let row = PolicyRow {
        pattern: "^q1$".to_owned(),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition,
    };
    world.put(key.encode(), row.encode());
}

fn publish(world: &mut World, client: usize, key: &str, headers: &FieldTable) {
    let properties = Properties::EMPTY.edit().headers_from(headers).finish();
    world.bytes(
        client,
        &publish_frames(1, "", key, Properties::from_raw(&properties), b"x"),
    );
}

#[test]
fn queue_arguments_that_discard_are_counted_by_reason() {
    for (arguments, reason) in [
        (with("x-message-ttl", 0), Discard::Expired),
        (with("x-max-length", 0), Discard::MaxLength),
        (limited(0), Discard::QueueFull),
        (
            dead_letters_to("missing").with("x-message-ttl", 0),
            Discard::DeadLetterUnroutable,
        ),
        (
            dead_letters_to("q").with("x-message-ttl", 0),
            Discard::DeadLetterCycle,
        ),
    ] {
        let (mut world, client) = world(&[("q", arguments)]);
        world.publish(client, 1, "q", "x");
        assert_eq!(discards(&mut world, client), [(reason, 1)]);
        assert!(world.said(client).is_empty(), "the connection stays open");
    }
}

#[test]
fn client_actions_that_discard_are_counted_by_reason() {
    let once = with("x-queue-type", "quorum").with("x-delivery-limit", 0);
    let (mut world, client) = world(&[("once", once)]);
    for key in ["missing", "q1", "q2", "q2", "q3", "once"] {
        world.publish(client, 1, key, "x");
    }
    get(&mut world, client, "q1");
    reject(&mut world, client, 1);
    world.send(
        client,
        1,
        QueuePurge {
            queue: short("q2"),
            nowait: false,
        },
    );
    delete(&mut world, client, "q3");
    get(&mut world, client, "once");
    world.disconnect(client);
    assert_eq!(
        discards(&mut world, client),
        [
            (Discard::Unroutable, 1),
            (Discard::Rejected, 1),
            (Discard::DeliveryLimit, 1),
            (Discard::Purged, 2),
            (Discard::QueueDeleted, 1)
        ]
    );
}

#[test]
fn unwritten_no_ack_deliveries_are_counted() {
    let mut world = World::new();
    world.options.outbox_bytes = 0;
    let client = world.connect();
    consume(&mut world, client, "q1");
    world.publish(client, 1, "q1", "x");
    world.disconnect(client);
    assert_eq!(discards(&mut world, client), [(Discard::ConsumerGone, 1)]);
}

#[test]
fn cache_ttl_header_ends_deduplication() {
    let (mut world, client) = world(&[(
        "q",
        with("x-message-deduplication", true).with("x-cache-size", 10),
    )]);
    publish(
        &mut world,
        client,
        "q",
        &with("x-deduplication-header", "a"),
    );
    let headers = with("x-deduplication-header", "b").with("x-cache-ttl", 100);
    for _ in 0..3 {
        publish(&mut world, client, "q", &headers);
        world.wait_ms(60);
    }
    assert_eq!(levels(&world, "q").ready, 3);
    assert_eq!(discards(&mut world, client), [(Discard::Duplicate, 1)]);
}

#[test]
fn failed_publish_without_confirms_closes_the_connection() {
    for queue in ["q1", "limited"] {
        let (mut world, client) = world(&[("limited", limited(10))]);
        world.lane.refuse = true;
        world.publish(client, 1, queue, "x");
        let said = world.said(client).concat();
        assert!(
            said.contains("506") && said.contains("not stored"),
            "{said}"
        );
        assert_eq!(discards(&mut world, client), [(Discard::PublishFailed, 1)]);
    }
}

#[test]
fn failure_at_a_remote_transient_queue_is_reported_if_its_node_survives() {
    for is_fenced in [false, true] {
        let (mut world, client) = world(&[]);
        world.incarnations(NodeId(2), false);
        world.queue("remote", ShardId::queues_of(NodeId(2)).0);
        world.lane.refuse = true;
        world.publish(client, 1, "remote", "x");
        world.incarnations(NodeId(2), is_fenced);
        (0..7).for_each(|_| world.wait_ms(1000));
        assert_eq!(world.said(client).concat().contains("506"), !is_fenced);
        assert_eq!(discards(&mut world, client), [(Discard::PublishFailed, 1)]);
    }
}

#[test]
fn policy_with_quorum_settings_applies_to_a_classic_queue() {
    for key in [
        "consumer-timeout",
        "consumer-disconnected-timeout",
        "delayed-retry-min",
    ] {
        let (mut world, client) = world(&[]);
        set_policy(
            &mut world,
            with(key, 1000)
                .with("dead-letter-exchange", "")
                .with("dead-letter-routing-key", "q2"),
        );
        world.publish(client, 1, "q1", "x");
        get(&mut world, client, "q1");
        reject(&mut world, client, 1);
        assert_eq!(levels(&world, "q2").ready, 1, "{key}");
    }
}

#[test]
fn byte_limit_on_a_backlog_counts_only_bodies() {
    for (header_bytes, limit) in [(400, 10), (400, 4), (40_000, 10)] {
        let (mut world, client) = world(&[]);
        let headers = with("trace", "y".repeat(header_bytes));
        (0..10).for_each(|_| publish(&mut world, client, "q1", &headers));
        set_policy(&mut world, with("max-length-bytes", limit));
        assert_eq!(levels(&world, "q1").ready, limit as u64);
    }
}

#[test]
fn redeclaring_a_quorum_queue_renews_its_expiry() {
    let arguments = with("x-queue-type", "quorum").with("x-expires", 1000);
    let (mut world, client) = world(&[("q", arguments.clone())]);
    world.publish(client, 1, "q", "x");
    for passive in [false, true, false] {
        world.wait_ms(700);
        world.send(
            client,
            1,
            QueueDeclare {
                queue: short("q"),
                passive,
                durable: true,
                exclusive: false,
                auto_delete: false,
                nowait: false,
                arguments: Table::from_raw(&arguments.to_bytes()),
            },
        );
        assert_eq!(levels(&world, "q").ready, 1);
    }
}

#[test]
fn quorum_queue_of_length_zero_serves_a_waiting_consumer() {
    let (mut world, client) = world(&[("q", limited(0).with("x-queue-type", "quorum"))]);
    consume(&mut world, client, "q");
    world.publish(client, 1, "q", "x");
    assert!(world.said(client).concat().contains("basic.deliver"));
}

#[test]
fn commit_returns_or_reroutes_a_message_whose_queue_was_deleted() {
    for is_redeclared in [false, true] {
        let (mut world, client) = world(&[]);
        world.send(client, 1, TxSelect);
        world.bytes(
            client,
            &publish_flagged(1, ("", "q1"), (true, false), Properties::EMPTY, b"x"),
        );
        delete(&mut world, client, "q1");
        if is_redeclared {
            world.queue("q1", 2);
        }
        world.send(client, 1, TxCommit);
        let said = world.said(client).concat();
        assert!(said.ends_with("tx.commit-ok()"), "{said}");
        assert_eq!(said.contains("NO_ROUTE"), !is_redeclared);
        assert!(!is_redeclared || levels(&world, "q1").ready == 1);
    }
}

#[test]
fn dead_letter_follows_bcc_keys_that_no_consumer_sees() {
    let (mut world, client) = world(&[("q", with("x-dead-letter-exchange", "amq.direct"))]);
    world.bind("amq.direct", "q2", "secret");
    publish(
        &mut world,
        client,
        "q",
        &with("BCC", vec![FieldValue::from("secret")]),
    );
    let (headers, _) = get(&mut world, client, "q").expect("the message");
    assert!(headers.is_empty());
    reject(&mut world, client, 1);
    consume(&mut world, client, "q2");
    let bytes = world.raw(client);
    let letter = String::from_utf8_lossy(&bytes);
    assert!(
        letter.contains("x-death") && !letter.contains("secret"),
        "{letter}"
    );
}

#[test]
fn dead_letter_waits_for_the_definitions_of_a_new_server_named_queue() {
    for exists in [true, false] {
        let name = server_names::generate(b"amq.gen", NodeId(2), 7);
        let name = String::from_utf8(name).expect("ASCII");
        let (mut world, client) = world(&[(
            "q",
            with("x-dead-letter-exchange", "").with("x-message-ttl", 0),
        )]);
        world.incarnations(NodeId(2), false);
        world.bind("amq.fanout", "q", "");
        world.bytes(
            client,
            &publish_frames(1, "amq.fanout", &name, Properties::EMPTY, b"x"),
        );
        for is_reachable in [false, true] {
            assert_eq!(levels(&world, "q").dead, 1);
            if exists && is_reachable {
                world.queue(&name, 1);
            }
            let ticket = world.lane.lookups.pop().expect("a lookup");
            world.take(LaneOutputs {
                caught_up: vec![(ticket, is_reachable)],
                ..LaneOutputs::default()
            });
            world.wait_ms(1000);
        }
        match exists {
            true => assert_eq!(levels(&world, &name).ready, 1),
            false => assert_eq!(
                discards(&mut world, client),
                [(Discard::DeadLetterUnroutable, 1)]
            ),
        }
    }
}

fn refuse_publish(world: &mut World, client: usize) {
    let frames = publish_frames(1, "missing", "", Properties::EMPTY, b"x");
    world.bytes(client, &frames);
}

#[test]
fn publishes_without_confirms_are_counted_after_the_server_has_closed_their_channel() {
    let ends: [fn(&mut World, usize); 3] = [
        |world, client| refuse_publish(world, client),
        force_close,
        |world, client| {
            refuse_publish(world, client);
            force_close(world, client);
        },
    ];
    for (at, end) in ends.into_iter().enumerate() {
        let (mut world, client) = world(&[]);
        end(&mut world, client);
        world.publish(client, 1, "q1", "read");
        let unread = publish_frames(1, "", "q1", Properties::EMPTY, b"unread");
        world.session(client).discard_input(&unread);
        let counted = discards(&mut world, client);
        assert_eq!(counted, [(Discard::PublishFailed, 2)], "{at}");
    }
}

#[test]
fn ended_connection_lists_its_batches_in_flight_that_have_no_confirms() {
    let (mut world, client) = world(&[]);
    world.send(client, 2, ChannelOpen);
    world.send(client, 2, ConfirmSelect { nowait: false });
    world.hold = true;
    world.publish(client, 1, "q1", "plain");
    world.publish(client, 2, "q2", "confirmed");
    world.disconnect(client);
    let batches = world.session(client).unconfirmed_batches();
    let discards = Vec::from_iter(batches.iter().map(|it| it.discards[0]));
    assert_eq!(discards, [(Discard::PublishFailed, 1)]);
}
