//! Permissions for publishes, wills, subscriptions and the sessions of other users.

use warren_cluster_core::rows::{Transaction, Write};
use warren_protocol::FieldTable;
use warren_protocol::methods::{BasicGet, QueuePurge};

use super::rig::*;
use crate::amqp091::tests::external::{answer, remote_user, review, token};
use crate::amqp091::tests::world::{publish_frames, short};
use crate::auth::external::{Decision, Inquiry};
use crate::auth::identity::Identity;
use crate::definitions::{
    ApplyTo, OptionalCheck, ParameterKey, ParameterRow, PermissionKey, PermissionRow, PolicyKey,
    PolicyKind, PolicyRow, TopicPermissionKey, TopicPermissionRow, UserKey,
};
use crate::dispatch::work::Item;
use crate::mqtt::suspended::WITHHELD_MAX;
use crate::shard::input::{Input, SET_ASIDE_SINCE};

/// A node whose user `device` has the permissions that RabbitMQ needs, for its own topics.
fn rig() -> Rig {
    let mut rig = Rig::new();
    rig.world
        .user("device", r"^(amq\.topic|mqtt-subscription-d.*qos[01])$");
    allow_topics(&mut rig, r"^{client_id}\.");
    rig
}

fn allow_topics(rig: &mut Rig, pattern: &str) {
    let key = TopicPermissionKey {
        user: "device",
        vhost: "/",
        exchange: b"amq.topic",
    };
    let row = TopicPermissionRow {
        write: pattern.to_owned(),
        read: pattern.to_owned(),
    };
    rig.world.put(key.encode(), row.encode());
}

#[test]
fn client_identifier_in_a_topic_permission_is_literal_text() {
    let mut rig = rig();
    for publish in [message("dx1/t", "x", 1), retained("dx1/t", "x", 0)] {
        let client = rig.subscriber(as_user("device", clean(V5, "d.1")), "d.1/#", 0);
        rig.publish(client, message("d.1/t", "x", 0));
        rig.publish(client, publish);
        rig.expect(client, &["d.1/t=x", "DISCONNECT 0x87", "closed"]);
    }
}

#[test]
fn forbidden_subscription_or_will_is_refused() {
    let mut rig = rig();
    rig.subscriber(as_user("device", clean(V5, "d2")), "d2/#", 0);
    for (id, filter) in [
        ("d1", "#"),
        ("d1", "d2/#"),
        ("d1", "$share/d1/#"),
        ("x", "x/t"),
    ] {
        let client = rig.connect(as_user("device", clean(V311, id)));
        rig.subscribe(client, filter, 1);
        rig.expect(client, &["SUBACK [80]", "closed"]);
    }
    let will = Some(Will {
        topic: "d2/state",
        ..Will::default()
    });
    rig.expect_refusal(
        Connect {
            will,
            ..as_user("device", clean(V5, "d1"))
        },
        0x87,
    );
}

#[test]
fn refusals_keep_the_connection_if_that_is_configured() {
    let mut rig = rig();
    rig.options.disconnect_on_unauthorized = false;
    let client = rig.connect(as_user("device", clean(V5, "d1")));
    rig.subscribe(client, "#", 1);
    (0..3).for_each(|level| rig.publish(client, message("t", "x", level)));
    rig.expect(client, &["SUBACK [87]", "PUBACK #1 0x87", "PUBREC #1 0x87"]);
    assert_eq!(discards(&mut rig.world, client), [(Discard::AtMostOnce, 1)]);
}

#[test]
fn other_user_gets_only_the_messages_that_it_may_read() {
    let mut rig = rig();
    let owner = rig.subscriber(persistent("d1"), "secret", 2);
    rig.subscribe(owner, "$share/g/secret", 1);
    rig.subscribe(owner, "d1/t", 1);
    rig.inject(&[message("secret", "x", 2), message("d1/t", "y", 1)]);
    let client = rig.open(as_user("device", persistent("d1")));
    rig.expect(client, &["CONNACK present", "d1/t=y q1 #2 dup"]);
    rig.puback(client, 2);
    let owner = rig.open(persistent("d1"));
    rig.expect(
        owner,
        &[
            "CONNACK present",
            "secret=x q2 #1 dup",
            "secret=x q1 #61441",
        ],
    );
}

/// An offline session of `d1` with these subscriptions.
fn offline_device(rig: &mut Rig, filters: &[&str]) {
    let client = rig.connect(as_user("device", persistent("d1")));
    filters.iter().for_each(|it| rig.subscribe(client, it, 0));
    rig.world.disconnect(client);
}

#[test]
fn subscription_continues_with_all_its_messages_when_its_permission_returns() {
    let mut rig = rig();
    offline_device(&mut rig, &["d1/t"]);
    rig.inject(&[message("d1/t", "queued", 0)]);
    allow_topics(&mut rig, "^mistyped");
    let client = rig.open(as_user("device", persistent("d1")));
    rig.inject(&[message("d1/t", "meanwhile", 0)]);
    rig.expect(client, &["CONNACK present"]);
    allow_topics(&mut rig, "^d1");
    rig.inject(&[message("d1/t", "later", 0)]);
    rig.expect(client, &["d1/t=queued", "d1/t=meanwhile", "d1/t=later"]);
}

#[test]
fn permitted_subscription_overtakes_withheld_messages_which_the_next_connection_gets() {
    let mut rig = rig();
    offline_device(&mut rig, &["d1/a", "d1/b", "$share/g/d1/c"]);
    allow_topics(&mut rig, "^d1.b");
    let client = rig.open(as_user("device", persistent("d1")));
    rig.inject(&["d1/a", "d1/b", "d1/c"].map(|it| message(it, "x", 0)));
    rig.expect(client, &["CONNACK present", "d1/b=x"]);
    allow_topics(&mut rig, "^d1");
    rig.expect(client, &["DISCONNECT 0x89", "closed"]);
    let client = rig.open(as_user("device", persistent("d1")));
    rig.expect(client, &["CONNACK present", "d1/a=x", "d1/c=x"]);
}

/// A client with one more message than it may pass over, followed by a permitted message.
fn paused_device() -> (Rig, usize) {
    let mut rig = rig();
    offline_device(&mut rig, &["d1/a", "d1/b"]);
    allow_topics(&mut rig, "^d1.b");
    let client = rig.open(as_user("device", persistent("d1")));
    let suspension = |rig: &mut Rig| rig.world.session(client).info().suspension;
    assert!(suspension(&mut rig).is_some_and(|it| &*it.filter == "d1/a" && !it.stops_all));
    let publisher = rig.world.connect();
    let properties = warren_protocol::Properties::EMPTY;
    let frames = publish_frames(1, "amq.topic", "d1.a", properties, b"x");
    for _ in 0..=WITHHELD_MAX {
        rig.world.bytes(publisher, &frames);
    }
    rig.inject(&[message("d1/b", "x", 0)]);
    rig.expect(client, &["CONNACK present"]);
    assert!(suspension(&mut rig).is_some_and(|it| it.stops_all));
    assert_eq!(discards(&mut rig.world, client), []);
    (rig, client)
}

#[test]
fn deliveries_pause_at_the_limit_of_withheld_messages_during_an_upgrade() {
    let (mut rig, client) = paused_device();
    allow_topics(&mut rig, "^d1");
    rig.expect(client, &["DISCONNECT 0x89", "closed"]);
    let client = rig.open(as_user("device", persistent("d1")));
    let batches = std::iter::repeat_with(|| rig.received(client));
    let received = Vec::from_iter(batches.take_while(|it| !it.is_empty()).flatten());
    let commands = received.iter().filter(|it| *it == "d1/a=x").count();
    assert_eq!(commands, WITHHELD_MAX as usize + 1);
    assert_eq!(received.last().unwrap(), "d1/b=x");
    assert_eq!(rig.world.session(client).info().suspension, None);
}

/// A connected client that may read `d1/b` but not `d1/a`, whose queue has this policy.
fn suspended_device(policy: FieldTable) -> (Rig, usize) {
    let mut rig = rig();
    rig.world.topology.set_cluster_version(SET_ASIDE_SINCE);
    let key = PolicyKey {
        vhost: "/",
        kind: PolicyKind::User,
        name: "sessions",
    };
    let row = PolicyRow {
        pattern: "^mqtt-subscription-".to_owned(),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition: policy,
    };
    rig.world.put(key.encode(), row.encode());
    offline_device(&mut rig, &["d1/a", "d1/b"]);
    allow_topics(&mut rig, "^d1.b");
    let client = rig.open(as_user("device", persistent("d1")));
    rig.expect(client, &["CONNACK present"]);
    (rig, client)
}

/// Returns the permission, and takes the messages of the next connection.
fn resume(rig: &mut Rig) -> Vec<String> {
    allow_topics(rig, "^d1");
    let client = rig.open(as_user("device", persistent("d1")));
    let batches = std::iter::repeat_with(|| rig.received(client));
    Vec::from_iter(batches.take_while(|it| !it.is_empty()).flatten().skip(1))
}

#[test]
fn permitted_subscription_passes_any_number_of_withheld_messages_which_keep_their_order() {
    let (mut rig, mut client) = suspended_device(FieldTable::new());
    let (publisher, properties) = (rig.world.connect(), warren_protocol::Properties::EMPTY);
    let mut expected = Vec::new();
    for _ in 0..2 {
        for _ in 0..=WITHHELD_MAX {
            let body = expected.len().to_string();
            let frames = publish_frames(1, "amq.topic", "d1.a", properties, body.as_bytes());
            rig.world.bytes(publisher, &frames);
            expected.push(format!("d1/a={body}"));
        }
        rig.inject(&[message("d1/b", "x", 0)]);
        rig.expect(client, &["d1/b=x"]);
        let suspension = rig.world.session(client).info().suspension;
        assert!(suspension.is_some_and(|it| !it.stops_all));
        client = rig.open(as_user("device", persistent("d1")));
        rig.expect(client, &["CONNACK present"]);
    }
    assert!(resume(&mut rig) == expected);
}

#[test]
fn withheld_messages_obey_the_length_limit_and_the_ttl() {
    let limit = FieldTable::new().with("max-length", 2_i64);
    let ttl = FieldTable::new().with("message-ttl", 2500_i64);
    for (policy, reason) in [(limit, Discard::MaxLength), (ttl, Discard::Expired)] {
        let (mut rig, client) = suspended_device(policy);
        for payload in ["1", "2", "3", "4"] {
            rig.inject(&[message("d1/b", payload, 0), message("d1/a", payload, 0)]);
            rig.world.wait_ms(1000);
            rig.expect(client, &[&format!("d1/b={payload}")]);
        }
        assert_eq!(discards(&mut rig.world, client), [(reason, 2)]);
        assert_eq!(resume(&mut rig), ["d1/a=3", "d1/a=4"]);
    }
}

#[test]
fn withheld_messages_of_an_offline_session_can_be_fetched_and_purged() {
    let (mut rig, client) = suspended_device(FieldTable::new());
    rig.inject(&["1", "2", "3"].map(|it| message("d1/a", it, 0)));
    rig.world.disconnect(client);
    let (operator, queue) = (rig.world.connect(), short("mqtt-subscription-d1qos1"));
    let (no_ack, nowait) = (true, false);
    rig.world.send(operator, 1, BasicGet { queue, no_ack });
    rig.world.send(operator, 1, QueuePurge { queue, nowait });
    let said = rig.world.said(operator);
    assert!(
        said[0].contains("get-ok") && said[1].contains("=2"),
        "{said:?}"
    );
    assert_eq!(resume(&mut rig), [""; 0]);
}

#[test]
fn unsubscribe_ends_a_suspension_and_its_pause() {
    let (mut rig, client) = paused_device();
    rig.unsubscribe(client, &["d1/a"]);
    rig.expect(client, &["UNSUBACK [0]", "d1/b=x"]);
    assert_eq!(rig.world.session(client).info().suspension, None);
    assert_eq!(rig.queues_and_bindings(), (1, 1));
}

#[test]
fn unacknowledged_retained_message_outlasts_a_suspension() {
    let mut rig = rig();
    rig.inject(&[retained("d1/t", "x", 1)]);
    let client = rig.connect(as_user("device", persistent("d1")));
    rig.subscribe(client, "d1/t", 1);
    allow_topics(&mut rig, "^mistyped");
    let client = rig.open(as_user("device", persistent("d1")));
    rig.expect(client, &["CONNACK present"]);
    allow_topics(&mut rig, "^d1");
    let client = rig.open(as_user("device", persistent("d1")));
    rig.expect(client, &["CONNACK present", "d1/t=x q1 #61441 retain"]);
}

#[test]
fn remote_backend_is_asked_again_about_a_suspended_subscription() {
    let mut rig = rig();
    let owner = rig.subscriber(persistent("d1"), "t", 0);
    rig.world.disconnect(owner);
    rig.inject(&[message("t", "x", 0)]);
    let client = rig.accept(V5);
    rig.world.session(client).trust(remote_user());
    rig.send(client, Packet::Connect(persistent("d1")));
    while let Some(Inquiry {
        question, token, ..
    }) = rig.world.inquiries.pop()
    {
        let decision = Some(Decision {
            is_allowed: question.need.is_none_or(|it| it.get().parts().2.is_none()),
            valid_ms: 5000,
        });
        rig.world
            .event(client, Event::Authorized { token, decision });
        rig.world.wait_ms(0);
    }
    rig.expect(client, &["CONNACK present"]);
    rig.world.wait_ms(30_000);
    answer(&mut rig.world, client, Some(true));
    rig.expect(client, &["t=x"]);
}

#[test]
fn message_to_the_name_of_a_session_needs_no_topic_permission() {
    let mut rig = rig();
    let client = rig.subscriber(as_user("device", clean(V5, "d1")), "d1/t", 0);
    let publisher = rig.world.connect();
    rig.world
        .publish(publisher, 1, "mqtt-subscription-d1qos0", "x");
    rig.expect(client, &["mqtt-subscription-d1qos0=x"]);
}

#[test]
fn group_needs_a_permission_and_has_a_limit_only_if_the_check_is_on() {
    for (is_on, codes) in [(false, "SUBACK [1, 1, 1]"), (true, "SUBACK [1, 87, 97]")] {
        let mut rig = rig();
        (
            rig.options.disconnect_on_unauthorized,
            rig.options.groups_max,
        ) = (false, 1);
        let key = ParameterKey::global(OptionalCheck::SharedGroups.parameter());
        rig.world
            .put(key.encode(), ParameterRow::new(is_on).encode());
        rig.world.user(
            "device",
            r"^(amq\.topic|mqtt-subscription-.*|mqtt-share-own/.*)$",
        );
        let client = rig.connect(as_user("device", clean(V5, "d1")));
        let filters = ["$share/own/d1/a", "$share/other/d1/a", "$share/own/d1/b"];
        rig.subscribe_with(client, &filters.map(|it| (it, qos(1).into())), &[]);
        rig.expect(client, &[codes]);
    }
}

#[test]
fn delayed_will_of_a_remote_user_is_cancelled_by_its_review() {
    for (is_denied, wills) in [(false, &["state="][..]), (true, &[])] {
        let mut rig = rig();
        let watcher = rig.subscriber(clean(V5, "w"), "#", 0);
        let client = rig.accept(V5);
        rig.world.session(client).trust(remote_user());
        let will = Some(Will {
            topic: "state",
            properties: properties(&[Property::WillDelay(20)]),
            ..Will::default()
        });
        rig.send(
            client,
            Packet::Connect(Connect {
                will,
                ..persistent("d1")
            }),
        );
        answer(&mut rig.world, client, Some(true));
        rig.expect(client, &["CONNACK"]);
        rig.world.disconnect(client);
        let review = rig.world.will_reviews.pop().expect("a review");
        assert_eq!((review.pause().as_secs(), review.questions.len()), (14, 3));
        if is_denied {
            let cancel = Input::Mqtt(Box::new(review.cancel));
            rig.world.send_input(review.store.shard, cancel);
        }
        rig.expect(watcher, &[]);
        rig.world.wait_ms(20_000);
        rig.expect(watcher, wills);
    }
}

#[test]
fn user_without_permission_for_the_queue_can_neither_resume_nor_discard_its_session() {
    let mut rig = rig();
    let owner = rig.subscriber(persistent("server"), "t", 1);
    rig.expect_refusal(as_user("device", persistent("server")), 0x87);
    rig.expect_refusal(as_user("device", clean(V5, "server")), 0x87);
    rig.expect(owner, &[]);
}

#[test]
fn subscriber_is_disconnected_only_if_a_change_removes_its_permission() {
    let mut rig = rig();
    let client = rig.subscriber(as_user("device", clean(V5, "d1")), "d1/t", 0);
    allow_topics(&mut rig, "^d1");
    rig.inject(&[message("d1/t", "x", 0)]);
    rig.expect(client, &["d1/t=x"]);
    allow_topics(&mut rig, "^d2");
    rig.expect(client, &["DISCONNECT 0x87", "closed"]);
}

#[test]
fn denied_subscription_and_clean_start_are_reported_to_the_audit_log() {
    let mut rig = rig();
    rig.subscriber(persistent("server"), "t", 1);
    let client = rig.connect(as_user("device", clean(V5, "d1")));
    rig.world.hold = true;
    rig.subscribe(client, "#", 1);
    rig.open(as_user("device", clean(V5, "server")));
    let denials = rig.world.waiting.iter().filter_map(|it| match &it.1 {
        Item::Ended(ended) if ended.result.is_err() => Some(ended.action),
        _ => None,
    });
    assert_eq!(
        Vec::from_iter(denials),
        [("binding", "create"), ("queue", "delete")]
    );
}

#[test]
fn message_from_another_exchange_needs_the_permission_for_its_topic() {
    let mut rig = rig();
    let client = rig.subscriber(as_user("device", persistent("d1")), "d1/t", 1);
    rig.world.bind("amq.fanout", "mqtt-subscription-d1qos1", "");
    let (publisher, empty) = (rig.world.connect(), warren_protocol::Properties::EMPTY);
    for key in ["secret", "d1.other"] {
        let frames = publish_frames(1, "amq.fanout", key, empty, b"x");
        rig.world.bytes(publisher, &frames);
    }
    rig.expect(client, &["d1/other=x"]);
}

#[test]
fn will_is_cancelled_if_its_permission_is_removed() {
    let mut rig = rig();
    let watcher = rig.subscriber(clean(V5, "w"), "#", 0);
    let will = Some(Will {
        topic: "d1/state",
        ..Will::default()
    });
    let client = rig.connect(Connect {
        will,
        ..as_user("device", clean(V5, "d1"))
    });
    allow_topics(&mut rig, "^d2");
    rig.expect(client, &["DISCONNECT 0x87", "closed"]);
    rig.expect(watcher, &[]);
}

#[test]
fn delayed_will_is_published_only_if_its_user_still_has_the_permission() {
    for (pattern, wills) in [("^{client_id}", &["d1/state="][..]), ("^d2", &[])] {
        let mut rig = rig();
        let watcher = rig.subscriber(clean(V5, "w"), "#", 0);
        let will = Some(Will {
            topic: "d1/state",
            properties: properties(&[Property::WillDelay(5)]),
            ..Will::default()
        });
        let client = rig.connect(Connect {
            will,
            ..as_user("device", persistent("d1"))
        });
        rig.world.disconnect(client);
        rig.expect(watcher, &[]);
        allow_topics(&mut rig, pattern);
        rig.world.wait_ms(5000);
        rig.expect(watcher, wills);
    }
}

#[test]
fn will_of_a_deleted_user_is_cancelled() {
    let mut rig = rig();
    let watcher = rig.subscriber(clean(V5, "w"), "#", 0);
    let will = Some(Will {
        topic: "d1/state",
        ..Will::default()
    });
    let client = rig.connect(Connect {
        will,
        ..as_user("device", clean(V5, "d1"))
    });
    let rows = [
        UserKey { name: "device" }.encode(),
        PermissionKey {
            user: "device",
            vhost: "/",
        }
        .encode(),
    ];
    rig.world.transact(&Transaction {
        preconditions: Vec::new(),
        writes: rows.map(|row| Write::Delete { row }).into(),
    });
    assert!(rig.world.session(client).is_finished());
    rig.expect(watcher, &[]);
}

#[test]
fn read_permission_does_not_allow_taking_a_session() {
    let mut rig = rig();
    rig.subscriber(persistent("d1"), "d1/t", 1);
    let row = PermissionRow {
        configure: String::new(),
        write: String::new(),
        read: ".*".to_owned(),
    };
    rig.world.put(
        PermissionKey {
            user: "device",
            vhost: "/",
        }
        .encode(),
        row.encode(),
    );
    rig.expect_refusal(as_user("device", persistent("d1")), 0x87);
}

#[test]
fn topic_permission_applies_to_the_whole_of_a_long_topic() {
    let (mut rig, level) = (rig(), "a".repeat(300));
    allow_topics(&mut rig, "^a+$");
    let client = rig.connect(as_user("device", clean(V5, "d1")));
    rig.publish(client, message(&level, "x", 1));
    rig.publish(client, message(&format!("{level}/b"), "x", 1));
    rig.expect(client, &["PUBACK #1 0x10", "DISCONNECT 0x87", "closed"]);
}

fn open_as(rig: &mut Rig, identity: Identity) -> usize {
    let client = rig.accept(V5);
    rig.world.session(client).trust(identity);
    rig.send(client, Packet::Connect(clean(V5, "d1")));
    client
}

#[test]
fn remote_backend_decides_every_step_and_gets_the_client_id() {
    let mut rig = rig();
    let refused = open_as(&mut rig, remote_user());
    answer(&mut rig.world, refused, Some(false));
    rig.expect(refused, &["CONNACK 0x87", "closed"]);
    let client = open_as(&mut rig, remote_user());
    let mut asked = answer(&mut rig.world, client, Some(true));
    rig.subscribe(client, "t", 0);
    asked.extend(answer(&mut rig.world, client, Some(true)));
    rig.publish(client, message("t", "x", 0));
    asked.extend(answer(&mut rig.world, client, Some(true)));
    rig.expect(client, &["CONNACK", "SUBACK [0]", "t=x"]);
    assert!(asked.iter().all(|it| it.client_id.as_deref() == Some("d1")));
}

#[test]
fn expired_token_ends_the_connection_with_maximum_connect_time() {
    let mut rig = rig();
    let client = open_as(&mut rig, token("ann", "read:*/*"));
    rig.world.wait_ms(10_000);
    rig.expect(client, &["CONNACK", "DISCONNECT 0xa0", "closed"]);
}

#[test]
fn review_ends_a_denied_subscription_and_cancels_a_denied_will() {
    for (denied, wills) in [("t", &["state="][..]), ("state", &[]), ("/", &[])] {
        let mut rig = rig();
        let watcher = rig.subscriber(clean(V5, "w"), "#", 0);
        let client = rig.accept(V5);
        rig.world.session(client).trust(remote_user());
        let will = Some(Will {
            topic: "state",
            ..Will::default()
        });
        rig.send(
            client,
            Packet::Connect(Connect {
                will,
                ..clean(V5, "d1")
            }),
        );
        answer(&mut rig.world, client, Some(true));
        rig.subscribe(client, "t", 0);
        answer(&mut rig.world, client, Some(true));
        review(&mut rig.world, client, "other");
        rig.expect(client, &["CONNACK", "SUBACK [0]"]);
        review(&mut rig.world, client, denied);
        assert!(rig.world.session(client).is_finished(), "{denied}");
        rig.expect(watcher, wills);
    }
}
