//! PUBLISH from a client: acknowledgements, order, aliases and flow control.

use warren_cluster_core::ids::{NodeId, ShardId};

use super::rig::*;
use crate::amqp091::tests::quotas::{self, Periods};
use crate::definitions::Quota;

#[test]
fn pubacks_wait_for_storage_and_keep_the_publish_order() {
    let mut rig = Rig::new();
    rig.world.bind("amq.topic", "q1", "one");
    rig.world.bind("amq.topic", "q2", "two");
    let client = rig.connect(clean(V5, "c"));
    rig.world.hold = true;
    for (id, topic) in [(7, "one"), (3, "none"), (5, "two")] {
        rig.publish(
            client,
            Publish {
                id,
                ..message(topic, "x", 1)
            },
        );
    }
    let (session, last_batch) = rig.world.waiting.pop_back().expect("a batch");
    rig.world.item(session, last_batch);
    rig.expect(client, &[]);
    rig.world.release();
    rig.expect(client, &["PUBACK #7", "PUBACK #3 0x10", "PUBACK #5"]);
}

#[test]
fn publish_that_is_not_stored_is_never_acknowledged_as_stored() {
    for (version, publish, expected) in [
        (V5, message("t", "x", 1), &["PUBACK #1 0x97"][..]),
        (V5, retained("t", "x", 1), &["PUBACK #1 0x97"]),
        (V5, message("t", "x", 0), &["DISCONNECT 0x97", "closed"]),
        (V5, message("t", "x", 2), &["DISCONNECT 0x97", "closed"]),
        (V311, message("t", "x", 1), &["closed"]),
        (V311, retained("t", "x", 0), &["closed"]),
    ] {
        let mut rig = Rig::new();
        rig.world.bind("amq.topic", "q1", "t");
        let client = rig.connect(clean(version, "c"));
        rig.world.lane.refuse = true;
        rig.publish(client, publish);
        rig.expect(client, expected);
        let lost = (publish.qos == QoS::AtMostOnce).then_some((Discard::AtMostOnce, 1));
        assert_eq!(discards(&mut rig.world, client), lost.as_slice());
    }
}

#[test]
fn unroutable_publish_is_counted_if_no_reason_code_reports_it() {
    let mut rig = Rig::new();
    let client = rig.connect(clean(V311, "c"));
    rig.publish(client, message("t", "x", 1));
    rig.expect(client, &["PUBACK #1"]);
    assert_eq!(discards(&mut rig.world, client), [(Discard::Unroutable, 1)]);
}

#[test]
fn publishes_keep_their_order_across_all_routes() {
    let mut rig = Rig::new();
    let subscriber = rig.subscriber(clean(V5, "s"), "t", 0);
    let client = rig.connect(persistent("c"));
    let kinds = [(1, false), (1, true), (2, false), (2, true)];
    let pairs = kinds
        .iter()
        .flat_map(|first| kinds.iter().flat_map(move |it| [first, it]));
    let (mut bytes, mut acks, mut deliveries) = (Vec::new(), Vec::new(), Vec::new());
    for (&(level, retain), id) in pairs.zip(1_u16..) {
        Packet::Publish(Publish {
            id,
            retain,
            ..message("t", &id.to_string(), level)
        })
        .encode(V5, &mut bytes);
        acks.push(format!(
            "{} #{id}",
            if level == 1 { "PUBACK" } else { "PUBREC" }
        ));
        deliveries.push(format!("t={id}"));
    }
    rig.world.bytes(client, &bytes);
    assert_eq!(rig.received(client), acks);
    assert_eq!(rig.received(subscriber), deliveries);
}

#[test]
fn topic_alias_stands_for_its_latest_topic() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean(V5, "c"), "#", 0);
    let properties = properties(&[Property::TopicAlias(16)]);
    for topic in ["a", "", "b", ""] {
        rig.publish(
            client,
            Publish {
                properties,
                ..message(topic, "x", 0)
            },
        );
    }
    rig.expect(client, &["a=x", "a=x", "b=x", "b=x"]);
}

#[test]
fn alarm_pauses_a_publisher_and_answers_its_pings() {
    for size in [1, 300_000] {
        let (mut rig, payload) = (Rig::new(), "x".repeat(size));
        let client = rig.subscriber(
            Connect {
                keep_alive: 1,
                ..clean(V5, "c")
            },
            "t",
            0,
        );
        rig.world
            .event(client, Event::Blocked(Some("low on memory".into())));
        for piece in Packet::Publish(message("t", &payload, 1))
            .to_vec(V5)
            .chunks(50_000)
        {
            rig.world.bytes(client, piece);
        }
        for _ in 0..5 {
            rig.world.wait_ms(1_000);
            rig.world.bytes(client, &Packet::PingReq.to_vec(V5));
        }
        let mut received = rig.received(client);
        assert!(received.iter().all(|it| it == "PINGRESP"));
        rig.world.event(client, Event::Blocked(None));
        received.extend(rig.received(client));
        let (pongs, others): (Vec<_>, Vec<_>) =
            received.into_iter().partition(|it| it == "PINGRESP");
        assert!(others == ["PUBACK #1".to_owned(), format!("t={payload}")]);
        assert_eq!(pongs.len(), 5);
        let session = rig.world.typed::<crate::mqtt::MqttSession>(client);
        assert_eq!(session.client.buffered.content_bytes, 0);
    }
}

#[test]
fn silent_publisher_is_disconnected_although_it_is_blocked() {
    let mut rig = Rig::new();
    let client = rig.connect(Connect {
        keep_alive: 1,
        ..clean(V5, "c")
    });
    rig.world
        .event(client, Event::Blocked(Some("low on memory".into())));
    rig.world
        .bytes(client, &Packet::Publish(message("t", "x", 1)).to_vec(V5));
    (0..8).for_each(|_| rig.world.wait_ms(250));
    rig.expect(client, &["DISCONNECT 0x8d", "closed"]);
}

#[test]
fn stored_properties_beyond_one_frame_count_towards_the_message_size() {
    let (mut rig, value) = (Rig::new(), "v".repeat(40_000));
    rig.world.endpoint_options().max_message_size = 4;
    let client = rig.connect(clean(V5, "c"));
    let list = [Property::User("a", &value), Property::User("b", &value)];
    for properties in [properties(&list[..1]), properties(&list)] {
        rig.publish(
            client,
            Publish {
                properties,
                ..message("t", "full", 1)
            },
        );
    }
    rig.expect(client, &["PUBACK #1 0x10", "DISCONNECT 0x95", "closed"]);
}

#[test]
fn publish_to_a_transient_queue_of_a_lost_node_is_acknowledged_only_if_that_node_is_fenced() {
    for (is_fenced, expected) in [(true, "PUBACK #1"), (false, "closed")] {
        let (mut rig, node) = (Rig::new(), NodeId(5));
        rig.world.incarnations(node, false);
        rig.world.queue("far", ShardId::queues_of(node).0);
        rig.world.bind("amq.topic", "far", "t");
        let client = rig.connect(clean(V311, "c"));
        rig.world.lose(node);
        rig.world.lane.refuse = true;
        rig.publish(client, message("t", "x", 1));
        rig.world.wait_ms(6000);
        rig.expect(client, &[]);
        match is_fenced {
            true => rig.world.incarnations(node, true),
            false => rig.world.lose(NodeId(6)),
        }
        (0..2).for_each(|_| rig.world.wait_ms(6000));
        rig.expect(client, &[expected]);
    }
}

#[test]
fn store_that_does_not_forward_pauses_a_connection_for_a_limited_time() {
    let mut rig = Rig::new();
    let client = rig.connect(persistent("c"));
    rig.world.hold = true;
    rig.publish(client, message("t", "x", 2));
    let (session, batch) = rig.world.waiting.pop_front().expect("a batch");
    rig.world.item(session, batch);
    rig.publish(client, message("t", &"x".repeat(5000), 0));
    rig.world.wait_ms(59_000);
    rig.expect(client, &[]);
    rig.world.wait_ms(1000);
    rig.expect(client, &["DISCONNECT 0x97", "closed"]);
}

/// Fills the vhost through the topic `t`, and returns the publisher.
pub(super) fn fill_vhost(rig: &mut Rig, connect: Connect<'_>) -> usize {
    let mut periods = Periods::start(&mut rig.world, Quota::StoredBytes, Some(1000));
    rig.world.bind("amq.topic", "q1", "t");
    let client = rig.connect(connect);
    rig.publish(client, message("t", &"x".repeat(1000), 1));
    rig.expect(client, &["PUBACK #1"]);
    periods.measure(&rig.world);
    client
}

#[test]
fn full_vhost_refuses_a_publish_only_if_a_reason_code_can_say_so() {
    for (connect, level, expected) in [
        (clean(V5, "c"), 1, &["PUBACK #1 0x97"][..]),
        (clean(V5, "c"), 2, &["PUBREC #1 0x97"]),
        (persistent("c"), 2, &[]),
        (clean(V311, "c"), 1, &[]),
    ] {
        let mut rig = Rig::new();
        let client = fill_vhost(&mut rig, connect);
        rig.publish(client, message("t", "x", level));
        rig.expect(client, expected);
    }
}

#[test]
fn full_vhost_refuses_a_publish_that_has_waited_for_a_rate() {
    let mut rig = Rig::new();
    let client = fill_vhost(&mut rig, clean(V5, "c"));
    quotas::set(&mut rig.world, Quota::Messages, Some(1));
    (0..3).for_each(|_| rig.publish(client, message("t", "x", 1)));
    rig.expect(client, &["PUBACK #1 0x97"; 2]);
    rig.world.wait_ms(1000);
    rig.world.bytes(client, &[]);
    rig.expect(client, &["PUBACK #1 0x97"]);
}

#[test]
fn full_vhost_stores_an_overtaken_publish_when_its_connection_ends() {
    let mut rig = Rig::new();
    let mut periods = Periods::start(&mut rig.world, Quota::StoredBytes, Some(1000));
    let watcher = rig.subscriber(clean(V5, "watcher"), "results", 0);
    let worker = rig.subscriber(clean(V5, "worker"), "jobs", 1);
    rig.world.bind("amq.topic", "q1", "jobs");
    rig.inject(&[message("jobs", &"x".repeat(1000), 1)]);
    assert_eq!(rig.received(worker).len(), 1);
    periods.measure(&rig.world);
    rig.publish(worker, message("results", "a", 0));
    rig.publish(worker, message("results", "b", 1));
    rig.world.wait_ms(250);
    rig.puback(worker, 1);
    rig.world.disconnect(worker);
    rig.expect(watcher, &["results=a", "results=b"]);
}
