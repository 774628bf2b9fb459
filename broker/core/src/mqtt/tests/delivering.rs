//! PUBLISH to a client: its limits, aliases, properties, expiry and slow subscribers.

use std::cell::Cell;

use super::rig::*;
use crate::dispatch::mqtt::FREE_PACKET_IDS;
use crate::shard::mqtt::LIFETIMES_SINCE;

#[test]
fn receive_maximum_holds_later_messages_in_order() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean_with("c", &[Property::ReceiveMaximum(2)]), "t", 1);
    rig.inject(&[("a", 1), ("b", 1), ("c", 1), ("d", 0)].map(|it| message("t", it.0, it.1)));
    rig.expect(client, &["t=a q1 #1", "t=b q1 #2"]);
    rig.puback(client, 2);
    rig.expect(client, &["t=c q1 #3", "t=d"]);
}

#[test]
fn message_waits_while_its_packet_identifier_is_in_use() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean(V5, "c"), "t", 1);
    rig.inject(&[message("t", "first", 1)]);
    let between = usize::from(FREE_PACKET_IDS.start() - 2);
    let publisher = rig.connect(clean(V5, "p"));
    rig.world.bytes(
        publisher,
        &Packet::Publish(message("t", "", 0))
            .to_vec(V5)
            .repeat(between),
    );
    rig.publish(publisher, message("t", "second", 1));
    assert_eq!(rig.received(client).len(), 1 + between);
    rig.puback(client, 1);
    rig.expect(client, &["t=second q1 #1"]);
}

#[test]
fn message_above_the_packet_size_of_the_client_is_dropped_and_counted() {
    let (mut rig, payload) = (Rig::new(), "x".repeat(25));
    let limits = [
        Property::MaximumPacketSize(30),
        Property::TopicAliasMaximum(1),
    ];
    let client = rig.subscriber(clean_with("c", &limits), "t", 0);
    rig.inject(&[message("t", &payload, 0), message("t", &payload[1..], 0)]);
    rig.expect(client, &[&format!("t={}", &payload[1..])]);
    assert_eq!(
        discards(&mut rig.world, client),
        [(Discard::PacketTooLarge, 1)]
    );
}

#[test]
fn first_topics_get_aliases_up_to_the_maximum_of_the_client() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean_with("c", &[Property::TopicAliasMaximum(1)]), "#", 0);
    rig.inject(&["a", "b", "a"].map(|topic| message(topic, "x", 0)));
    rig.expect(
        client,
        &["a=x [TopicAlias(1)]", "b=x", "=x [TopicAlias(1)]"],
    );
}

#[test]
fn request_properties_reach_the_subscriber_unchanged() {
    let mut rig = Rig::new();
    let [new, old] = [clean(V5, "new"), clean(V311, "old")].map(|it| rig.subscriber(it, "t", 0));
    let properties = properties(&[
        Property::User("z", "1"),
        Property::ResponseTopic("replies/a.b"),
        Property::User("CC", "2"),
        Property::User("z", "0"),
        Property::CorrelationData(b"\0\xff"),
        Property::ContentType("tëxt"),
        Property::PayloadIsUtf8(true),
    ]);
    rig.inject(&[Publish {
        properties,
        ..message("t", "x", 0)
    }]);
    rig.expect(new, &[&format!("t=x {properties:?}")]);
    rig.expect(old, &["t=x"]);
}

#[test]
fn waiting_message_expires_or_arrives_with_its_remaining_time() {
    thread_local!(static MILLIS: Cell<u64> = const { Cell::new(1000) });
    let mut rig = Rig::new();
    rig.world.endpoint_options().clock = || MILLIS.get();
    let client = rig.subscriber(persistent("c"), "t", 0);
    rig.world.disconnect(client);
    rig.inject(&[2, 10, u32::MAX].map(|seconds| Publish {
        properties: properties(&[Property::MessageExpiry(seconds)]),
        ..message("t", "x", 1)
    }));
    MILLIS.set(4000);
    rig.world.wait_ms(3000);
    let client = rig.open(persistent("c"));
    rig.expect(
        client,
        &[
            "CONNACK present",
            "t=x [MessageExpiry(7)]",
            "t=x [MessageExpiry(315359997)]",
        ],
    );
    assert_eq!(discards(&mut rig.world, client), [(Discard::Expired, 1)]);
}

#[test]
fn slow_subscriber_of_a_clean_session_is_disconnected_when_its_queue_overflows() {
    let mut rig = Rig::new();
    rig.world.endpoint_options().window.messages = 4;
    (rig.options.prefetch, rig.options.clean_queue_messages_max) = (1, 5);
    let client = rig.subscriber(clean(V311, "c"), "t", 1);
    rig.inject(&[message("t", "x", 1); 50]);
    rig.expect(client, &["t=x q1 #1", "closed"]);
}

#[test]
fn error_code_from_the_subscriber_rejects_the_message() {
    let mut rig = Rig::new();
    let client = rig.subscriber(persistent("c"), "t", 2);
    rig.inject(&[message("t", "a", 1), message("t", "b", 2)]);
    let error = |id| Ack {
        reason: Reason::UNSPECIFIED_ERROR,
        ..Ack::success(id)
    };
    rig.send(client, Packet::PubAck(error(1)));
    rig.send(client, Packet::PubRec(error(2)));
    rig.expect(client, &["t=a q1 #1", "t=b q2 #2"]);
    assert_eq!(discards(&mut rig.world, client), [(Discard::Rejected, 2)]);
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present"]);
}

#[test]
fn held_message_expires_only_if_its_queue_agrees() {
    thread_local!(static MILLIS: Cell<u64> = const { Cell::new(0) });
    for (waited, expired) in [(3000, Some((Discard::Expired, 1))), (0, None)] {
        MILLIS.set(1000);
        let mut rig = Rig::new();
        rig.options.prefetch = 1;
        rig.world.endpoint_options().clock = || MILLIS.get();
        let client = rig.subscriber(clean(V311, "c"), "t", 1);
        let expiring = Publish {
            properties: properties(&[Property::MessageExpiry(1)]),
            ..message("t", "b", 1)
        };
        rig.inject(&[message("t", "a", 1), expiring]);
        rig.expect(client, &["t=a q1 #1"]);
        MILLIS.set(4000);
        rig.world.wait_ms(waited);
        rig.puback(client, 1);
        let delivery = expired.is_none().then_some("t=b q1 #2 dup");
        rig.expect(client, delivery.as_slice());
        assert_eq!(discards(&mut rig.world, client), expired.as_slice());
    }
}

#[test]
fn wrong_clock_neither_drops_nor_reorders_held_messages() {
    thread_local!(static MILLIS: Cell<u64> = const { Cell::new(0) });
    for (waited, expected) in [
        (0, &["t=b", "t=c", "t=d", "t=e"][..]),
        (3000, &["t=c", "t=d", "t=e"]),
        (6000, &["t=c", "t=e"]),
    ] {
        MILLIS.set(1000);
        let mut rig = Rig::new();
        rig.world.topology.set_cluster_version(LIFETIMES_SINCE);
        rig.options.prefetch = 1;
        rig.world.endpoint_options().clock = || MILLIS.get();
        let client = rig.subscriber(clean(V311, "c"), "t", 1);
        let expiring = |payload, seconds| Publish {
            properties: properties(&[Property::MessageExpiry(seconds)]),
            ..message("t", payload, 0)
        };
        rig.inject(&[message("t", "first", 1), message("t", "second", 1)]);
        let lasting = |payload| message("t", payload, 0);
        rig.inject(&[
            expiring("b", 1),
            lasting("c"),
            expiring("d", 5),
            lasting("e"),
        ]);
        rig.expect(client, &["t=first q1 #1"]);
        MILLIS.set(3_600_000);
        rig.world.wait_ms(waited);
        rig.puback(client, 1);
        rig.expect(client, &[&["t=second q1 #2"], expected].concat());
        let expired = discards(&mut rig.world, client)
            .first()
            .map_or(0, |it| it.1);
        assert_eq!(expired as usize + expected.len(), 4);
    }
}
