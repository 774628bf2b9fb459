//! QoS 2 in both directions, with a new connection between any two steps.

use super::rig::*;
use crate::ids::{Holder, MessageId};
use crate::shard::input::{Input, Settle, Verdict};

#[test]
fn repeated_publish_is_delivered_once_until_its_identifier_is_released() {
    for connect in [clean(V311, "c"), persistent("c")] {
        let mut rig = Rig::new();
        let subscriber = rig.subscriber(clean(V5, "s"), "t", 0);
        let client = rig.connect(connect);
        rig.publish(client, message("t", "a", 2));
        rig.publish(client, message("t", "a", 2));
        rig.send(client, Packet::PubRel(Ack::success(1)));
        rig.publish(
            client,
            Publish {
                dup: true,
                ..message("t", "b", 2)
            },
        );
        rig.expect(
            client,
            &["PUBREC #1", "PUBREC #1", "PUBCOMP #1", "PUBREC #1"],
        );
        rig.expect(subscriber, &["t=a", "t=b"]);
    }
}

#[test]
fn publisher_continues_on_a_new_connection() {
    let mut rig = Rig::new();
    let subscriber = rig.subscriber(clean(V5, "s"), "t", 0);
    rig.connect(persistent("c"));
    for (packet, response) in [
        (Packet::Publish(message("t", "a", 2)), "PUBREC #1"),
        (Packet::Publish(message("t", "a", 2)), "PUBREC #1"),
        (Packet::PubRel(Ack::success(1)), "PUBCOMP #1"),
        (Packet::PubRel(Ack::success(1)), "PUBCOMP #1 0x92"),
        (Packet::Publish(message("t", "b", 2)), "PUBREC #1"),
    ] {
        let client = rig.open(persistent("c"));
        rig.send(client, packet);
        rig.expect(client, &["CONNACK present", response]);
    }
    rig.expect(subscriber, &["t=a", "t=b"]);
}

#[test]
fn subscriber_continues_on_a_new_connection() {
    let mut rig = Rig::new();
    let client = rig.subscriber(persistent("c"), "t", 2);
    rig.inject(&[message("t", "x", 2)]);
    rig.expect(client, &["t=x q2 #1"]);
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present", "t=x q2 #1 dup"]);
    rig.world.hold = true;
    rig.send(client, Packet::PubRec(Ack::success(1)));
    rig.expect(client, &[]);
    rig.world.release();
    rig.expect(client, &["PUBREL #1"]);
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present", "PUBREL #1"]);
    rig.send(client, Packet::PubComp(Ack::success(1)));
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present"]);
}

#[test]
fn lower_qos_does_not_overtake_a_delivery_that_waits_for_the_store() {
    let mut rig = Rig::new();
    let client = rig.subscriber(persistent("c"), "t", 2);
    rig.world.disconnect(client);
    rig.inject(&[2, 2, 0, 2, 1].map(|level| message("t", "", level)));
    let client = rig.open(persistent("c"));
    rig.expect(
        client,
        &[
            "CONNACK present",
            "t= q2 #1",
            "t= q2 #2",
            "t=",
            "t= q2 #4",
            "t= q1 #5",
        ],
    );
}

#[test]
fn identifier_of_an_expired_delivery_is_released() {
    let mut rig = Rig::new();
    let client = rig.subscriber(persistent("c"), "t", 2);
    let properties = properties(&[Property::MessageExpiry(1)]);
    rig.inject(&[Publish {
        properties,
        ..message("t", "a", 2)
    }]);
    rig.world.disconnect(client);
    rig.world.wait_ms(2000);
    rig.inject(&[message("t", "b", 2)]);
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present", "PUBREL #1", "t=b q2 #2"]);
}

#[test]
fn message_that_the_queue_delivers_again_is_not_resent_on_the_same_connection() {
    let mut rig = Rig::new();
    let client = rig.subscriber(persistent("c"), "t", 2);
    rig.inject(&[message("t", "x", 2)]);
    let vhost = rig.world.topology.vhost("/").expect("the vhost");
    let to = vhost
        .queue(b"mqtt-subscription-cqos1")
        .expect("the queue")
        .destination();
    let requeue = Settle {
        queue: to.queue,
        holder: Holder {
            session: rig.world.session(client).id(),
            number: 1,
        },
        first: MessageId(1),
        last: MessageId(1),
        verdict: Verdict::Requeue { failed: false },
    };
    rig.world.send_input(to.shard, Input::Settle(requeue));
    rig.expect(client, &["t=x q2 #1"]);
    let unacknowledged =
        |rig: &mut Rig| rig.world.session(client).info().channels[0].messages_unacknowledged;
    assert_eq!(unacknowledged(&mut rig), 2);
    rig.send(client, Packet::PubRec(Ack::success(1)));
    rig.expect(client, &["PUBREL #1"]);
    assert_eq!(unacknowledged(&mut rig), 0);
}

#[test]
fn delivery_counts_towards_the_receive_maximum_until_pubcomp() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean_with("c", &[Property::ReceiveMaximum(1)]), "t", 2);
    rig.inject(&[message("t", "x", 2); 2]);
    rig.send(client, Packet::PubRec(Ack::success(1)));
    rig.expect(client, &["t=x q2 #1", "PUBREL #1"]);
    rig.send(client, Packet::PubComp(Ack::success(1)));
    rig.puback(client, 2);
    rig.expect(client, &["t=x q2 #2", "DISCONNECT 0x82", "closed"]);
}

#[test]
fn too_many_unreleased_publishes_close_the_connection() {
    let (mut rig, mut bytes) = (Rig::new(), Vec::new());
    let client = rig.connect(clean(V5, "c"));
    for id in 1..=8193 {
        Packet::Publish(Publish {
            id,
            ..message("t", "", 2)
        })
        .encode(V5, &mut bytes);
    }
    rig.world.bytes(client, &bytes);
    assert_eq!(rig.received(client)[8192..], ["DISCONNECT 0x93", "closed"]);
}

#[test]
fn identifier_of_a_delivery_that_expires_at_the_takeover_is_released() {
    let mut rig = Rig::new();
    rig.subscriber(persistent("c"), "t", 2);
    let properties = properties(&[Property::MessageExpiry(1)]);
    rig.inject(&[Publish {
        properties,
        ..message("t", "a", 2)
    }]);
    rig.world.wait_ms(2000);
    let client = rig.open(persistent("c"));
    rig.world.wait_ms(1000);
    rig.expect(client, &["CONNACK present", "PUBREL #1"]);
}

#[test]
fn delivery_that_has_begun_is_resent_after_unsubscribe() {
    let mut rig = Rig::new();
    let client = rig.subscriber(persistent("c"), "t", 2);
    rig.inject(&[message("t", "x", 2)]);
    rig.unsubscribe(client, &["t"]);
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present", "t=x q2 #1 dup"]);
}
