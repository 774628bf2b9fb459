//! SUBSCRIBE and UNSUBSCRIBE: matching, options, limits and shared subscriptions.

use proptest::prelude::*;
use warren_protocol::mqtt::topic;

use super::rig::*;
use crate::dispatch::work::Item;
use crate::mqtt::MqttOptions;
use crate::mqtt::subscriptions::{Names, Subscription, SubscriptionTable};

#[test]
fn resumed_subscription_receives_exactly_the_topics_that_match() {
    let topics = [
        "a",
        "a/",
        "/",
        "a/b",
        "a.b",
        "a/b.c",
        "a/b/c",
        "a/*",
        "$SYS/a",
        ".",
        "ä/€",
        "spBv1.0/a",
        "spBv1___0/a",
    ];
    let filters = ["#", "+", "+/+", "a/#", "a/+", "+/b.c", "$SYS/#", "*/#"];
    for (filter, sparkplug) in filters
        .iter()
        .chain(&topics)
        .flat_map(|it| [(it, false), (it, true)])
    {
        let mut rig = Rig::new();
        rig.options.sparkplug = sparkplug;
        rig.subscriber(persistent("c"), filter, 1);
        let client = rig.open(persistent("c"));
        rig.expect(client, &["CONNACK present"]);
        rig.inject(&topics.map(|topic| message(topic, "", 0)));
        let matching = topics
            .iter()
            .filter(|it| topic::matches(filter.as_bytes(), it.as_bytes()));
        let expected = Vec::from_iter(matching.map(|it| format!("{it}=")));
        assert_eq!(rig.received(client), expected, "{filter}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(warren_cluster_core::cases!(256)))]

    #[test]
    fn table_finds_the_same_subscriptions_as_a_scan(
        filters in prop::collection::vec(r"((a|a!|ab|\+|)/){0,3}(a|ab|\+|#|/)", 0..200),
        name in r"((a|a!|ab|\$|)/){0,3}(a|ab|/)",
    ) {
        let (mut table, options) = (SubscriptionTable::default(), SubscriptionOptions::default());
        for filter in filters {
            let subscription =
                Subscription { filter: filter.into(), options, id: 0, is_imported: false };
            table.insert(subscription, &MqttOptions::default());
        }
        let (mut found, mut expected) = (Vec::new(), table.all().to_vec());
        let names = Names { topic: &name, key: b"", is_foreign: false };
        table.for_each_match(names, |it| found.push(it.clone()));
        found.sort_by(|a, b| a.filter.cmp(&b.filter));
        expected.retain(|it| topic::matches(it.filter.as_bytes(), name.as_bytes()));
        prop_assert_eq!(found, expected);
    }
}

#[test]
fn overlapping_subscriptions_deliver_once_with_all_identifiers() {
    let mut rig = Rig::new();
    let first = rig.connect(persistent("c"));
    rig.subscribe_with(
        first,
        &[("a/#", qos(0).into())],
        &[Property::SubscriptionId(4)],
    );
    rig.subscribe_with(
        first,
        &[("a/+", qos(1).into())],
        &[Property::SubscriptionId(5)],
    );
    let client = rig.open(persistent("c"));
    rig.inject(&[message("a/b", "x", 2), message("a", "y", 2)]);
    let both = "a/b=x q1 #1 [SubscriptionId(4), SubscriptionId(5)]";
    rig.expect(
        client,
        &["CONNACK present", both, "a=y [SubscriptionId(4)]"],
    );
}

#[test]
fn second_subscribe_replaces_the_options_and_the_binding() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean(V5, "c"), "t", 1);
    rig.subscribe(client, "t", 0);
    rig.inject(&[message("t", "x", 1)]);
    rig.expect(client, &["SUBACK [0]", "t=x"]);
    assert_eq!(rig.queues_and_bindings(), (1, 1));
}

#[test]
fn unsubscribe_removes_only_its_own_filter() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean(V5, "c"), "a/+", 1);
    rig.subscribe(client, "a/*", 1);
    rig.unsubscribe(client, &["a/+", "a/+", "b", "#/"]);
    rig.inject(&[message("a/b", "x", 0), message("a/*", "y", 0)]);
    rig.expect(client, &["SUBACK [1]", "UNSUBACK [0, 11, 11, 8f]", "a/*=y"]);
    assert_eq!(
        discards(&mut rig.world, client),
        [(Discard::NotSubscribed, 1)]
    );
}

#[test]
fn invalid_and_excess_filters_are_refused_one_by_one() {
    let (mut rig, long) = (Rig::new(), "x".repeat(256));
    rig.options.subscriptions_max = 3;
    let client = rig.connect(clean(V5, "c"));
    for filters in [&["a#", "a", &long][..], &["b", "c", "d"], &["a"], &["a"; 4]] {
        let list = Vec::from_iter(filters.iter().map(|it| (*it, qos(0).into())));
        rig.subscribe_with(client, &list, &[]);
    }
    rig.expect(
        client,
        &[
            "SUBACK [8f, 0, 8f]",
            "SUBACK [0, 0, 97]",
            "SUBACK [0]",
            "DISCONNECT 0x97",
            "closed",
        ],
    );
}

#[test]
fn failed_subscribe_is_undone_and_explained() {
    let mut rig = Rig::new();
    rig.options.exchange = "missing".to_owned();
    let client = rig.connect(persistent("c"));
    rig.subscribe(client, "$share/g/t", 1);
    rig.expect(client, &["SUBACK [83]", "DISCONNECT 0x83", "closed"]);
    assert!(rig.failure(client).contains("no exchange 'missing'"));
    assert_eq!(rig.queues_and_bindings(), (1, 0));
}

#[test]
fn no_local_and_bridges_skip_only_their_own_messages() {
    let no_local = SubscriptionOptions {
        no_local: true,
        ..qos(0).into()
    };
    let bridge = Connect {
        is_bridge: true,
        ..clean(V311, "c")
    };
    for (connect, options) in [(clean(V5, "c"), no_local), (bridge, qos(0).into())] {
        let mut rig = Rig::new();
        let client = rig.connect(connect);
        rig.subscribe_with(client, &[("t", options)], &[]);
        rig.publish(client, message("t", "own", 0));
        rig.inject(&[message("t", "other", 0)]);
        rig.expect(client, &["SUBACK [0]", "t=other"]);
        assert_eq!(discards(&mut rig.world, client), []);
    }
}

#[test]
fn each_group_gets_a_message_once() {
    let mut rig = Rig::new();
    let members = ["a", "b"].map(|id| rig.subscriber(clean(V311, id), "$share/g/t/+", 0));
    let other = rig.subscriber(clean(V5, "c"), "$share/h/t/+", 0);
    rig.inject(&[message("t/1", "", 1), message("t/2", "", 1)]);
    rig.expect(other, &["t/1=", "t/2="]);
    let mut shares = members.map(|member| rig.received(member));
    shares.sort();
    assert_eq!(shares, [["t/1="], ["t/2="]]);
}

#[test]
fn group_keeps_messages_until_its_last_member_leaves() {
    let mut rig = Rig::new();
    let offline = rig.subscriber(persistent("a"), "$share/g/t", 1);
    rig.world.disconnect(offline);
    let failing = rig.connect(clean(V5, "b"));
    rig.subscribe(failing, "$share/g/t", 2);
    rig.inject(&[message("t", "x", 2)]);
    rig.expect(failing, &["SUBACK [1]", "t=x q1 #61441"]);
    rig.world.disconnect(failing);
    let resumed = rig.open(persistent("a"));
    rig.puback(resumed, 61441);
    rig.unsubscribe(resumed, &["$share/g/t"]);
    rig.expect(
        resumed,
        &["CONNACK present", "t=x q1 #61441", "UNSUBACK [0]"],
    );
    assert_eq!(rig.queues_and_bindings(), (1, 0));
    assert_eq!(discards(&mut rig.world, resumed), []);
}

/// Sends a packet, and delays its first change of definitions until the world is released.
fn delay_definitions(rig: &mut Rig, send: impl FnOnce(&mut Rig)) {
    rig.world.hold = true;
    send(rig);
    while !matches!(rig.world.waiting[0].1, Item::Transact { .. }) {
        let (session, item) = rig.world.waiting.pop_front().expect("an item");
        rig.world.item(session, item);
    }
    rig.world.hold = false;
}

#[test]
fn late_unsubscribe_of_the_previous_connection_keeps_a_renewed_subscription() {
    for (filter, clean_start) in [("t", false), ("t", true), ("$share/g/t", false)] {
        let mut rig = Rig::new();
        let old = rig.subscriber(persistent("c"), filter, 1);
        delay_definitions(&mut rig, |rig| rig.unsubscribe(old, &[filter]));
        let new = rig.open(Connect {
            clean_start,
            ..persistent("c")
        });
        rig.subscribe(new, filter, 1);
        assert_eq!(rig.received(new)[1..], ["SUBACK [1]"]);
        rig.world.release();
        rig.inject(&[message("t", "x", 0)]);
        rig.expect(new, &["t=x"]);
        assert!(rig.world.session(old).is_over());
    }
}

#[test]
fn late_subscribe_of_the_previous_connection_has_no_effect() {
    let mut rig = Rig::new();
    let old = rig.subscriber(persistent("c"), "t", 1);
    delay_definitions(&mut rig, |rig| rig.subscribe(old, "t", 0));
    rig.open(persistent("c"));
    rig.world.release();
    assert_eq!(rig.queues_and_bindings(), (1, 1));
    let new = rig.open(persistent("c"));
    rig.inject(&[message("t", "x", 1)]);
    rig.expect(new, &["CONNACK present", "t=x q1 #1"]);
}

#[test]
fn binding_from_an_operator_becomes_a_subscription_of_a_connected_client() {
    let mut rig = Rig::new();
    let client = rig.subscriber(persistent("c"), "t", 1);
    rig.world
        .bind("amq.topic", "mqtt-subscription-cqos1", "a.*");
    rig.inject(&[message("a/b", "x", 1)]);
    rig.expect(client, &["a/b=x q1 #1"]);
}

#[test]
fn unacknowledged_delivery_is_resent_after_unsubscribe() {
    let mut rig = Rig::new();
    let client = rig.subscriber(persistent("c"), "t", 1);
    rig.subscribe(client, "other", 0);
    rig.inject(&[message("t", "x", 2)]);
    rig.unsubscribe(client, &["t"]);
    let client = rig.open(persistent("c"));
    rig.expect(client, &["CONNACK present", "t=x q1 #1 dup"]);
}

#[test]
fn redelivered_message_that_only_its_routing_key_matches_is_not_sent() {
    let mut rig = Rig::new();
    rig.options.prefetch = 1;
    rig.subscriber(persistent("c"), "#", 1);
    rig.inject(&["a", "b", "$SYS"].map(|topic| message(topic, "x", 1)));
    rig.options.prefetch = 3;
    let client = rig.open(persistent("c"));
    rig.expect(
        client,
        &["CONNACK present", "a=x q1 #1 dup", "b=x q1 #2 dup"],
    );
}

#[test]
fn topic_above_the_length_of_a_routing_key_matches_by_all_its_levels() {
    let (mut rig, topic) = (Rig::new(), format!("a/{}/end", "ä".repeat(32_764)));
    let whole = rig.subscriber(clean(V5, "whole"), "a/+/end", 0);
    let others = ["a/+", "$share/g/a/+"].map(|it| rig.subscriber(clean(V5, it), it, 0));
    let publisher = rig.connect(persistent("p"));
    for level in [0, 2] {
        rig.publish(publisher, message(&topic, "x", level));
        assert!(rig.received(whole) == [format!("{topic}=x")]);
        assert!(others.iter().all(|it| rig.received(*it).is_empty()));
    }
}

#[test]
fn close_during_subscribe_leaves_nothing_after_the_session_has_expired() {
    for has_queue in [false, true] {
        let mut rig = Rig::new();
        let client = rig.connect(persistent("c"));
        if has_queue {
            rig.subscribe(client, "t", 1);
        }
        delay_definitions(&mut rig, |rig| rig.subscribe(client, "$share/g/t", 1));
        rig.world.disconnect(client);
        rig.world.release();
        assert_eq!(rig.queues_and_bindings().0, 1);
        rig.world.wait_ms(61_000);
        // A remaining queue would make the session present.
        rig.connect(persistent("c"));
        let vhost = rig.world.topology.vhost("/").expect("the vhost");
        assert!(vhost.exchange(b"mqtt-share-g/t").is_none());
    }
}

#[test]
fn repeated_subscription_waits_until_its_binding_has_propagated() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean(V5, "a"), "t", 1);
    rig.world.delay_propagation();
    rig.subscribe(client, "t", 1);
    rig.expect(client, &[]);
    rig.world.release();
    rig.expect(client, &["SUBACK [1]"]);
}
