//! Messages from other protocols reach the subscribers that they reach on RabbitMQ.

use warren_protocol::methods::QueueDeclare;
use warren_protocol::{FieldTable, Properties as Amqp, Table};

use super::rig::*;
use crate::amqp091::tests::world::{publish_frames, short};
use crate::definitions::mqtt::{CLIENT_ID_BYTES_MAX, MARKER, StoreLayout};
use crate::definitions::shard_choice::QueueShards as _;

fn publish(rig: &mut Rig, exchange: &str, key: &str) {
    let publisher = rig.world.connect();
    let frames = publish_frames(1, exchange, key, Amqp::EMPTY, b"x");
    rig.world.bytes(publisher, &frames);
}

#[test]
fn routing_key_reaches_a_filter_with_dots_or_stars_in_the_spelling_of_that_filter() {
    for (filter, key, topic) in [
        ("user.42.inbox", "user.42.inbox", "user.42.inbox"),
        (
            "spBv1.0/+/NCMD/#",
            "spBv1.0.g.NCMD.e.d",
            "spBv1.0/g/NCMD/e/d",
        ),
        ("+/10.0.0.7/#", "a/b.10.0.0.7", "a.b/10.0.0.7"),
        ("a.*.c", "a.b.c", "a/b/c"),
        ("a/*", "a.b", "a/b"),
        ("+/x", "$SYS.x", "$SYS/x"),
        ("sms/+", "sms.+49#", "sms/%2B49%23"),
        ("#", "", "/"),
    ] {
        for (prefix, others) in [("", 0), ("", 20), ("$share/g/", 0)] {
            let mut rig = Rig::new();
            let client = rig.subscriber(clean(V5, "c"), &format!("{prefix}{filter}"), 0);
            for other in 0..others {
                rig.subscribe(client, &format!("other.{other}/#"), 0);
                rig.expect(client, &["SUBACK [0]"]);
            }
            publish(&mut rig, "amq.topic", key);
            rig.expect(client, &[&format!("{topic}=x")]);
        }
    }
}

#[test]
fn topic_from_mqtt_is_not_routed_to_a_filter_that_has_dots_for_its_slashes() {
    let mut rig = Rig::new();
    let client = rig.subscriber(persistent("c"), "a.b/c", 0);
    let member = rig.subscriber(clean(V5, "m"), "$share/g/a.b/c", 0);
    rig.inject(&[
        message("a/b/c", "x", 0),
        retained("a/b/c", "x", 0),
        message("a.b.c", "x", 0),
    ]);
    rig.expect(client, &[]);
    rig.expect(member, &[]);
    assert_eq!(discards(&mut rig.world, client), []);
    rig.unsubscribe(client, &["a.b/c"]);
    rig.world.disconnect(client);
    publish(&mut rig, "amq.topic", "a.b.c");
    assert_eq!(levels(&rig.world, "mqtt-subscription-cqos1").ready, 0);
}

#[test]
fn routing_key_gets_the_identifiers_of_all_its_subscriptions_once() {
    let mut rig = Rig::new();
    let client = rig.connect(clean(V5, "c"));
    for (filter, id) in [("a/b", 1), ("a.b", 2), ("a.c", 3)] {
        rig.subscribe_with(
            client,
            &[(filter, qos(0).into())],
            &[Property::SubscriptionId(id)],
        );
        rig.expect(client, &["SUBACK [0]"]);
    }
    publish(&mut rig, "amq.topic", "a.b");
    rig.expect(client, &["a/b=x [SubscriptionId(1), SubscriptionId(2)]"]);
}

#[test]
fn imported_subscription_matches_by_routing_key_until_its_client_spells_it() {
    for (level, sparkplug) in [(0, false), (1, false), (1, true)] {
        let (mut rig, queue) = (Rig::new(), format!("mqtt-subscription-cqos{level}"));
        rig.options.sparkplug = sparkplug;
        let shard = 2_u32.chooser(0).of_session("/", StoreLayout::Narrow, b"c");
        rig.world.queue(&queue, shard.0);
        let key = if sparkplug {
            "spBv1___0.g.#"
        } else {
            "spBv1.0.g.#"
        };
        rig.world.bind("amq.topic", &queue, key);
        let client = rig.open(persistent("c"));
        rig.inject(&[message("spBv1.0/g/e", "x", 0)]);
        rig.expect(client, &["CONNACK present", "spBv1.0/g/e=x"]);

        rig.subscribe(client, "spBv1.0/g/#", 1);
        rig.subscribe(client, "a/b", 1);
        assert_eq!(rig.queues_and_bindings(), (1, 2));
        let client = rig.open(persistent("c"));
        let topics = ["spBv1/0/g/e", "a.b", "spBv1.0/g/e"];
        rig.inject(&topics.map(|it| message(it, "y", 0)));
        rig.expect(client, &["CONNACK present", "spBv1.0/g/e=y"]);
    }
}

#[test]
fn unsubscribe_removes_an_imported_subscription_whose_filter_had_a_dot() {
    let (mut rig, queue) = (Rig::new(), "mqtt-subscription-cqos0");
    rig.world.queue(queue, 1);
    rig.world.bind("amq.topic", queue, "a.b.c");
    let client = rig.open(persistent("c"));
    rig.unsubscribe(client, &["a.b/c"]);
    rig.expect(client, &["CONNACK present", "UNSUBACK [0]"]);
    assert_eq!(rig.queues_and_bindings(), (1, 0));
}

#[test]
fn every_kind_of_session_is_reached_once_by_the_queue_names_of_rabbitmq() {
    for (connect, level) in [
        (clean(V5, "c"), 0),
        (clean(V5, "c"), 1),
        (persistent("c"), 1),
    ] {
        let mut rig = Rig::new();
        let client = rig.subscriber(connect, "t", level);
        publish(&mut rig, "", "mqtt-subscription-cqos0");
        publish(&mut rig, "", "mqtt-subscription-cqos1");
        rig.expect(client, &[&format!("mqtt-subscription-cqos{level}=x")]);
    }
    let mut rig = Rig::new();
    rig.subscriber(clean(V5, "c"), "t", 0);
    let client = rig.subscriber(persistent("c"), "t", 0);
    publish(&mut rig, "", "mqtt-subscription-cqos0");
    rig.expect(client, &["mqtt-subscription-cqos0=x"]);
}

#[test]
fn clean_session_with_the_longest_identifier_can_subscribe() {
    let (mut rig, id) = (Rig::new(), "c".repeat(CLIENT_ID_BYTES_MAX));
    let client = rig.subscriber(clean(V5, &id), "t", 0);
    publish(&mut rig, "amq.topic", "t");
    rig.expect(client, &["t=x"]);
}

#[test]
fn persistent_session_with_a_similar_name_does_not_hide_a_clean_session() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean(V5, "c"), "t", 0);
    let other = rig.subscriber(persistent("c-123456789012345678"), "t", 0);
    publish(&mut rig, "", "mqtt-subscription-cqos0");
    rig.expect(client, &["mqtt-subscription-cqos0=x"]);
    rig.expect(other, &[]);
}

#[test]
fn amqp_client_cannot_declare_a_queue_that_passes_for_a_clean_session() {
    let mut rig = Rig::new();
    let arguments = FieldTable::new().with(MARKER, true).to_bytes();
    let declare = QueueDeclare {
        queue: short("mqtt-subscription-c-1234567890123456789012"),
        passive: false,
        durable: false,
        exclusive: true,
        auto_delete: false,
        nowait: false,
        arguments: Table::from_raw(&arguments),
    };
    let client = rig.world.connect();
    rig.world.send(client, 1, declare);
    let said = rig.world.said(client).concat();
    assert!(said.contains("PRECONDITION_FAILED"), "{said}");
}
