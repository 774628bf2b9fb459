//! Retained messages: wildcards, options, paging and their order with live messages.

use std::cell::Cell;

use super::rig::*;
use crate::definitions::mqtt::MqttLimits;
use crate::dispatch::work::Item;
use crate::shard::input::Input;

#[test]
fn new_subscription_gets_the_newest_value_of_each_matching_topic() {
    let mut rig = Rig::new();
    rig.inject(&[
        retained("a/1", "old", 1),
        retained("a/1", "new", 2),
        message("a/1", "live", 1),
        retained("a/2.5", "dotted", 0),
        retained("a/3", "deleted", 1),
        retained("a/3", "", 1),
        retained("b/1", "other", 1),
    ]);
    let client = rig.connect(clean(V311, "c"));
    rig.subscribe(client, "a/+", 1);
    rig.expect(
        client,
        &[
            "SUBACK [1]",
            "a/1=new q1 #61441 retain",
            "a/2.5=dotted retain",
        ],
    );
    rig.inject(&[retained("a/2.5", "later", 0)]);
    rig.expect(client, &["a/2.5=later"]);
    rig.subscriber(clean(V5, "member"), "$share/g/a/+", 1);
}

#[test]
fn options_decide_when_retained_messages_and_their_flag_are_sent() {
    let mut rig = Rig::new();
    rig.inject(&[retained("t", "x", 0)]);
    let client = rig.connect(clean(V5, "c"));
    for (filter, retain_handling, packets) in [
        ("+", RetainHandling::Never, 1),
        ("t", RetainHandling::IfNew, 2),
        ("t", RetainHandling::IfNew, 1),
        ("t", RetainHandling::Always, 2),
    ] {
        let options = SubscriptionOptions {
            retain_handling,
            retain_as_published: true,
            ..qos(0).into()
        };
        rig.subscribe_with(client, &[(filter, options)], &[]);
        rig.expect(client, &["SUBACK [0]", "t=x retain"][..packets]);
    }
    rig.inject(&[retained("t", "y", 0), message("t", "z", 0)]);
    rig.expect(client, &["t=y retain", "t=z"]);
}

#[test]
fn live_update_follows_the_retained_value_that_a_slow_client_has_not_received() {
    let mut rig = Rig::new();
    rig.inject(&[retained("a", "old", 1), retained("b", "old", 1)]);
    let client = rig.connect(clean_with("c", &[Property::ReceiveMaximum(1)]));
    rig.subscribe(client, "#", 1);
    rig.inject(&[retained("b", "new", 0)]);
    rig.expect(client, &["SUBACK [1]", "a=old q1 #61441 retain"]);
    rig.puback(client, 61441);
    rig.expect(client, &["b=old q1 #61442 retain", "b=new"]);
}

#[test]
fn wildcard_subscription_gets_all_pages() {
    let mut rig = Rig::new();
    let topics = Vec::from_iter((0..3000).map(|it| format!("t/{it:04}")));
    rig.inject(&Vec::from_iter(
        topics.iter().map(|it| retained(it, "x", 0)),
    ));
    let client = rig.connect(clean(V5, "c"));
    rig.subscribe(client, "t/#", 0);
    let expected = Vec::from_iter(topics.iter().map(|it| format!("{it}=x retain")));
    assert!(rig.received(client)[1..] == expected);
}

#[test]
fn unsubscribe_stops_the_retained_messages_of_its_filter() {
    let mut rig = Rig::new();
    rig.inject(&[retained("a", "x", 1), retained("b", "x", 1)]);
    let client = rig.subscriber(clean_with("c", &[Property::ReceiveMaximum(1)]), "live", 0);
    rig.subscribe(client, "+", 1);
    rig.inject(&[message("live", "y", 0)]);
    rig.unsubscribe(client, &["+"]);
    rig.puback(client, 61441);
    rig.expect(
        client,
        &[
            "SUBACK [1]",
            "a=x q1 #61441 retain",
            "UNSUBACK [0]",
            "live=y",
        ],
    );
}

#[test]
fn unacknowledged_retained_messages_are_resent_with_their_identifiers() {
    let mut rig = Rig::new();
    rig.inject(&[("a", 1), ("b", 1), ("c", 2)].map(|it| retained(it.0, "x", it.1)));
    let client = rig.connect(persistent("c"));
    rig.subscribe(client, "+", 2);
    rig.puback(client, 61441);
    let client = rig.open(persistent("c"));
    rig.expect(
        client,
        &[
            "CONNACK present",
            "b=x q1 #61442 dup retain",
            "c=x q2 #61443 dup retain",
        ],
    );
    rig.puback(client, 61442);
    rig.send(client, Packet::PubRec(Ack::success(61443)));
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present", "PUBREL #61443"]);
}

#[test]
fn identifier_of_a_deleted_retained_message_is_released() {
    let mut rig = Rig::new();
    rig.inject(&[retained("t", "x", 2)]);
    let client = rig.connect(persistent("c"));
    rig.subscribe(client, "t", 2);
    rig.inject(&[retained("t", "", 0)]);
    rig.expect(client, &["SUBACK [2]", "t=x q2 #61441 retain", "t="]);
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present", "PUBREL #61441"]);
}

#[test]
fn publish_above_the_quota_is_counted_once() {
    for (level, reason) in [(0, Discard::AtMostOnce), (1, Discard::RetainedLimit)] {
        let mut rig = Rig::new();
        rig.world.topology.set_mqtt_limits(MqttLimits {
            retained_bytes: 1,
            ..MqttLimits::default()
        });
        let client = rig.connect(clean(V5, "c"));
        rig.publish(client, retained("t", "large", level));
        assert_eq!(discards(&mut rig.world, client), [(reason, 1)]);
    }
}

#[test]
fn resumed_session_continues_with_its_unsent_retained_messages() {
    let mut rig = Rig::new();
    rig.inject(&["a", "b/1", "b/2", "c", "d"].map(|it| retained(it, "x", 1)));
    rig.options.prefetch = 1;
    let client = rig.connect(persistent("c"));
    rig.subscribe_with(
        client,
        &["a", "b/+", "c", "d"].map(|it| (it, qos(1).into())),
        &[],
    );
    rig.unsubscribe(client, &["d"]);
    rig.puback(client, 61441);
    rig.options.prefetch = 10;
    let client = rig.open(persistent("c"));
    rig.expect(
        client,
        &[
            "CONNACK present",
            "b/1=x q1 #61442 dup retain",
            "b/2=x q1 #61441 retain",
            "c=x q1 #61443 retain",
        ],
    );
    (61441..=61443).for_each(|id| rig.puback(client, id));
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present"]);
}

#[test]
fn value_published_after_suback_reaches_a_resumed_session_once() {
    let mut rig = Rig::new();
    rig.inject(&["a", "b"].map(|it| retained(it, "old", 1)));
    rig.options.prefetch = 1;
    let client = rig.connect(persistent("c"));
    rig.subscribe(client, "+", 1);
    rig.expect(client, &["SUBACK [1]", "a=old q1 #61441 retain"]);
    rig.send(client, Packet::Disconnect(Status::default()));
    rig.inject(&[retained("c", "new", 0)]);
    rig.options.prefetch = 10;
    let client = rig.open(persistent("c"));
    rig.expect(
        client,
        &[
            "CONNACK present",
            "a=old q1 #61441 dup retain",
            "b=old q1 #61442 retain",
            "c=new",
        ],
    );
}

#[test]
fn waiting_retained_message_expires_only_if_its_store_agrees() {
    thread_local!(static MILLIS: Cell<u64> = const { Cell::new(0) });
    for (waited, next) in [(3000, "c"), (0, "b")] {
        MILLIS.set(1000);
        let mut rig = Rig::new();
        rig.options.prefetch = 1;
        rig.world.endpoint_options().clock = || MILLIS.get();
        let mut publishes = ["a", "b", "c"].map(|it| retained(it, "x", 1));
        publishes[1].properties = properties(&[Property::MessageExpiry(1)]);
        rig.inject(&publishes);
        let client = rig.connect(clean(V311, "c"));
        rig.subscribe(client, "+", 1);
        rig.expect(client, &["SUBACK [1]", "a=x q1 #61441 retain"]);
        MILLIS.set(4000);
        rig.world.wait_ms(waited);
        rig.puback(client, 61441);
        rig.expect(client, &[&format!("{next}=x q1 #61442 retain")]);
    }
}

#[test]
fn publish_at_qos_2_of_a_persistent_session_is_either_retained_or_refused() {
    let mut rig = Rig::new();
    rig.world.topology.set_mqtt_limits(MqttLimits {
        retained_messages: 1,
        ..MqttLimits::default()
    });
    let client = rig.connect(persistent("c"));
    for (id, topic, payload, response) in [
        (1, "a", "old", "PUBREC #1"),
        (2, "b", "x", "PUBREC #2 0x97"),
        (2, "a", "new", "PUBREC #2"),
    ] {
        rig.publish(
            client,
            Publish {
                id,
                ..retained(topic, payload, 2)
            },
        );
        rig.expect(client, &[response]);
    }
    assert_eq!(
        discards(&mut rig.world, client),
        [(Discard::RetainedLimit, 1)]
    );
    let older = rig.connect(Connect {
        clean_start: false,
        ..clean(V311, "d")
    });
    rig.publish(older, retained("b", "x", 2));
    rig.expect(older, &["closed"]);
    rig.subscribe(client, "#", 0);
    rig.expect(client, &["SUBACK [0]", "a=new retain"]);
}

#[test]
fn retained_message_that_expires_while_suback_waits_is_not_sent() {
    thread_local!(static MILLIS: Cell<u64> = const { Cell::new(1000) });
    let mut rig = Rig::new();
    rig.world.endpoint_options().clock = || MILLIS.get();
    let mut publishes = ["a", "b"].map(|it| retained(it, "x", 1));
    publishes[0].properties = properties(&[Property::MessageExpiry(1)]);
    rig.inject(&publishes);
    let client = rig.connect(persistent("c"));
    rig.world.hold = true;
    rig.subscribe(client, "+", 1);
    let mut attaches = Vec::new();
    while let Some((session, item)) = rig.world.waiting.pop_front() {
        if matches!(
            item,
            Item::Request {
                input: Input::Attach(_),
                ..
            }
        ) {
            attaches.push((session, item));
        } else {
            rig.world.item(session, item);
        }
        rig.expect(client, &[]);
    }
    assert!(rig.world.asked.iter().any(|it| it.contains("ReadRetained")));
    MILLIS.set(4000);
    rig.world.wait_ms(3000);
    rig.world.waiting.extend(attaches);
    rig.world.release();
    rig.expect(client, &["SUBACK [1]", "b=x q1 #61441 retain"]);
}

#[test]
fn session_whose_node_fails_right_after_suback_gets_later_values_once_and_in_order() {
    let mut rig = Rig::new();
    let client = rig.connect(persistent("c"));
    rig.world.hold = true;
    rig.subscribe(client, "t", 0);
    while rig.received(client).is_empty() {
        let (session, item) = rig.world.waiting.pop_front().expect("SUBACK waits for it");
        rig.world.item(session, item);
    }
    rig.world.disconnect(client);
    // The failure loses all requests for which SUBACK has not waited.
    rig.world.waiting.clear();
    rig.world.release();
    rig.inject(&["1", "2"].map(|it| retained("t", it, 0)));
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present", "t=1", "t=2"]);
}

#[test]
fn values_published_after_suback_reach_a_slow_clean_session_once_and_in_order() {
    let mut rig = Rig::new();
    rig.inject(&["a/1", "a/2"].map(|it| retained(it, "x", 1)));
    let client = rig.connect(clean_with("c", &[Property::ReceiveMaximum(1)]));
    rig.subscribe_with(client, &["a/+", "b"].map(|it| (it, qos(1).into())), &[]);
    rig.expect(client, &["SUBACK [1, 1]", "a/1=x q1 #61441 retain"]);
    rig.inject(&["1", "2"].map(|it| retained("b", it, 0)));
    rig.puback(client, 61441);
    rig.expect(client, &["a/2=x q1 #61442 retain", "b=1", "b=2"]);
}
