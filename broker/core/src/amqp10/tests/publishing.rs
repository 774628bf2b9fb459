//! Outcomes, addresses, partial messages and flow control of publishers.

use std::sync::atomic::Ordering::Relaxed;

use warren_protocol::FieldTable;

use super::*;
use crate::amqp10::publish::NODE_ALARM_BYTES_MAX;
use crate::amqp091::tests::discards::discards;
use crate::amqp091::tests::quotas::{self, Periods};
use crate::amqp091::tests::unsent::force_close;
use crate::definitions::{ApplyTo, PolicyKey, PolicyKind, PolicyRow, Quota};
use crate::discards::Discard;

#[test]
fn outcomes_wait_for_storage_share_a_frame_and_precede_the_close() {
    let mut rig = Rig::new();
    assert_eq!(rig.sender(0, "/queues/q1"), ["attach", "credit 128"]);
    rig.sender(1, "/queues/q3");
    rig.world.hold = true;
    let mut out = BytesMut::new();
    for delivery_id in [u32::MAX, 0, 1, 2] {
        let head = frame::TransferHead {
            channel: 0,
            handle: delivery_id % 2,
            delivery_id,
            settled: false,
        };
        head.encode_message(&mut out, &data(b"a"), 512);
    }
    frame::encode(&mut out, 0, &Close::default());
    assert_eq!(rig.bytes(&out), NOTHING);
    assert_eq!(
        rig.release(),
        ["accepted 0-2", "accepted 4294967295-4294967295", "close"]
    );
}

#[test]
fn link_without_a_target_gets_one_outcome_per_address() {
    let mut rig = Rig::new();
    rig.request(
        "PUT /queues/full",
        &[("x-max-length", "0"), ("x-overflow", "reject-publish")],
    );
    rig.sender(0, "");
    for (to, outcome) in [
        ("/queues/q%31", "accepted 1-1"),
        ("/queues/none", "released 2-2"),
        ("/queues/full", "rejected 3-3"),
        ("/exchanges/none", "rejected 4-4"),
        ("q1", "rejected 5-5"),
        ("/exchanges/amq.topic/a", "released 6-6"),
    ] {
        assert_eq!(rig.transfer(0, &addressed(to, "", &data(b"a"))), [outcome]);
    }
    assert_eq!(
        rig.world.take_rejected(rig.client),
        ["not-stored 1", "invalid 2"]
    );
}

#[test]
fn version_1_addresses_declare_bind_and_route_by_subject() {
    let mut rig = Rig::new();
    assert_eq!(rig.sender(2, "/queue/a%2Fb")[0], "attach");
    assert!(rig.has_queue("a/b"));
    rig.receiver(1, "/topic/news.*");
    rig.sender(0, "/exchange/amq.topic");
    rig.transfer(0, &addressed("", "news.uk", &data(b"a")));
    assert_eq!(rig.allow(1, 1, false), ["a"]);
    rig.detach(1);
    assert_eq!(
        rig.receiver(1, "/exchange/none/a"),
        ["refusal", "detach not-found"]
    );
    assert!(!rig.has_queue("amq.gen"));
}

#[test]
fn partial_message_can_be_aborted_wait_for_the_lease_or_exceed_the_limit() {
    let mut rig = Rig::with(|it| it.world.endpoint_options().max_message_size = 20);
    rig.fill("/queues/q1", "");
    let (message, last) = (data(b"whole"), Transfer::default());
    let first = Transfer {
        delivery_id: Some(0),
        more: true,
        ..last
    };
    rig.send(&first, b"junk");
    rig.send(
        &Transfer {
            aborted: true,
            ..last
        },
        &[],
    );
    rig.send(&first, &message[..7]);
    let lease = std::mem::replace(&mut rig.world.definitions_valid_until, rig.world.now);
    assert_eq!(rig.send(&last, &message[7..]), NOTHING);
    rig.world.definitions_valid_until = lease;
    rig.world.wait_ms(50);
    assert_eq!(rig.bytes(&[]), ["accepted 0-0"]);
    assert_eq!(rig.allow(1, 9, false), ["whole"]);
    rig.send(&first, &[0; 15]);
    assert_eq!(rig.send(&first, &[0; 15]), ["detach message-size-exceeded"]);
    assert_eq!(
        rig.world
            .typed::<Amqp10Session>(0)
            .client
            .buffered
            .content_bytes,
        0
    );
}

#[test]
fn alarm_closes_the_window_while_settlements_still_arrive() {
    let mut rig = Rig::new();
    rig.fill("/queues/q1", "a");
    rig.allow(1, 1, false);
    assert_eq!(
        rig.event(Event::Blocked(Some("low on memory".into()))),
        ["window closed"]
    );
    assert_eq!(rig.transfer(0, &data(b"in flight")), ["accepted 1-1"]);
    rig.settle(0, 0, DeliveryState::Released);
    assert_eq!(rig.allow(1, 2, false), ["a"]);
    assert_eq!(rig.sender(2, "/queues/q2"), ["attach", "credit 0"]);
    assert_eq!(
        rig.event(Event::Blocked(None)),
        ["window open", "credit 128"]
    );
}

#[test]
fn settlements_and_credit_overtake_a_transfer_beyond_the_allowance() {
    let mut rig = Rig::new();
    rig.fill("/queues/q1", "a");
    rig.allow(1, 1, false);
    rig.event(Event::Blocked(Some("low on memory".into())));
    rig.world
        .options
        .alarm_bytes
        .store(NODE_ALARM_BYTES_MAX, Relaxed);
    assert_eq!(rig.transfer(0, &data(b"waits")), NOTHING);
    rig.world.wait_ms(250);
    rig.settle(0, 0, DeliveryState::Released);
    assert_eq!(rig.allow(1, 2, false), ["a"]);
    assert_eq!(
        rig.event(Event::Blocked(None)),
        ["window open", "accepted 1-1"]
    );
}

#[test]
fn unread_settled_messages_are_counted() {
    let mut rig = Rig::new();
    let mut unread = BytesMut::from(frame::HEARTBEAT);
    let frames = [
        (0, true, true),
        (0, true, false),
        (1, false, false),
        (2, true, false),
    ];
    for (id, settled, more) in frames {
        let transfer = Transfer {
            delivery_id: Some(id),
            settled,
            more,
            ..Transfer::default()
        };
        frame::encode_with_payload(&mut unread, 0, &transfer, &data(b"x"));
    }
    rig.world.session(rig.client).discard_input(&unread);
    let counted = discards(&mut rig.world, rig.client);
    assert_eq!(counted, [(Discard::PublishFailed, 2)]);
}

#[test]
fn connections_share_a_limit_during_an_alarm() {
    let mut rig = Rig::new();
    rig.sender(0, "/queues/q1");
    rig.event(Event::Blocked(Some("low on disk".into())));
    let of_others = NODE_ALARM_BYTES_MAX - 1;
    rig.world.options.alarm_bytes.store(of_others, Relaxed);
    assert_eq!(rig.transfer(0, &data(b"a")), ["accepted 0-0"]);
    assert_eq!(rig.transfer(0, &data(b"b")), NOTHING);
    assert_eq!(
        rig.event(Event::Blocked(None)),
        ["window open", "accepted 1-1"]
    );
    rig.sender(1, "/queues/q1");
    assert_eq!(rig.world.options.alarm_bytes.load(Relaxed), 0);
}

#[test]
fn full_queue_stops_only_its_own_link() {
    let mut rig = Rig::new();
    let definition = FieldTable::new()
        .with("max-length", 1)
        .with("overflow", "slow-publish");
    let row = PolicyRow {
        pattern: "^slow$".to_owned(),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition,
    };
    let key = PolicyKey {
        vhost: "/",
        kind: PolicyKind::User,
        name: "slow",
    };
    rig.world.put(key.encode(), row.encode());
    rig.request("PUT /queues/slow", &[]);
    rig.sender(0, "/queues/slow");
    rig.sender(1, "/queues/q1");
    for (handle, grants) in [(0, 0), (1, 1)] {
        let frames = (0..128).flat_map(|_| rig.transfer(handle, &data(b"a")));
        assert_eq!(frames.filter(|it| it.starts_with("credit")).count(), grants);
    }
    rig.request("DELETE /queues/slow/messages", &[]);
    rig.world.wait_ms(50);
    assert_eq!(rig.bytes(frame::HEARTBEAT), ["credit 1"]);
}

#[test]
fn deleted_queue_detaches_its_links() {
    let mut rig = Rig::new();
    rig.fill("/queues/q1", "a");
    assert!(
        rig.request("DELETE /queues/q1", &[])
            .contains(&"detach resource-deleted".into())
    );
    assert_eq!(rig.transfer(0, &data(b"a")), ["detach resource-deleted"]);
}

#[test]
fn older_addresses_can_be_forbidden() {
    let mut rig = Rig::with(|it| it.world.options.permits_address_v1 = false);
    let refused = ["refusal", "detach invalid-field"];
    assert_eq!(rig.sender(0, "new"), refused);
    assert_eq!(rig.receiver(1, "/queue/new"), refused);
    assert!(!rig.has_queue("new"));
    assert_eq!(rig.receiver(2, "/queues/q1"), ["attach"]);
}

#[test]
fn user_id_of_another_user_is_unauthorized() {
    let mut rig = Rig::new();
    rig.sender(0, "/queues/q1");
    for (user, outcome) in [
        ("guest", "accepted 0-0"),
        ("bob", "detach unauthorized-access"),
    ] {
        let fields = |it: &mut Writer<'_>| _ = it.null().binary(user.as_bytes());
        let message = Writer::collect(|it| {
            it.composite(descriptor::PROPERTIES, fields)
                .raw(&data(b"a"));
        });
        assert_eq!(rig.transfer(0, &message), [outcome]);
    }
}

#[test]
fn unread_message_that_only_its_first_frame_marks_as_settled_is_counted() {
    let part = |is_first: bool| Transfer {
        delivery_id: is_first.then_some(0),
        settled: is_first,
        more: is_first,
        ..Transfer::default()
    };
    for is_first_read in [false, true] {
        let mut rig = Rig::new();
        rig.sender(0, "/queues/q1");
        let mut unread = BytesMut::new();
        match is_first_read {
            true => drop(rig.send(&part(true), b"x")),
            false => frame::encode_with_payload(&mut unread, 0, &part(true), b"x"),
        }
        frame::encode_with_payload(&mut unread, 0, &part(false), b"x");
        force_close(&mut rig.world, rig.client);
        rig.world.session(rig.client).discard_input(&unread);
        let counted = discards(&mut rig.world, rig.client);
        assert_eq!(counted, [(Discard::PublishFailed, 1)]);
    }
}

#[test]
fn settled_messages_that_cause_or_follow_a_detach_are_counted_once() {
    let mut rig = Rig::new();
    rig.sender(0, "/queues/q1");
    let part = |settled, more| Transfer {
        delivery_id: Some(0),
        settled,
        more,
        ..Transfer::default()
    };
    let one = [(Discard::PublishFailed, 1)];
    rig.send(&part(true, true), b"ju");
    assert_eq!(
        rig.send(&part(false, false), b"nk"),
        ["detach decode-error"]
    );
    assert_eq!(discards(&mut rig.world, rig.client), one);
    for ends_session in [false, true] {
        if ends_session {
            assert_eq!(rig.transfer(5, b""), ["end unattached-handle"]);
        }
        for frame in [part(true, true), part(true, false), part(false, false)] {
            assert_eq!(rig.send(&frame, b"x"), NOTHING);
        }
        assert_eq!(discards(&mut rig.world, rig.client), one);
    }
}

#[test]
fn rejection_names_the_queue_of_its_link() {
    let mut rig = Rig::new();
    let arguments = [("x-max-length", "0"), ("x-overflow", "reject-publish")];
    let mut out = BytesMut::new();
    for (handle, address) in [(0, "/queues/a"), (1, "/queues/b")] {
        rig.request(&format!("PUT {address}"), &arguments);
        rig.sender(handle, address);
        let head = frame::TransferHead {
            channel: 0,
            handle,
            delivery_id: 2 + handle,
            settled: false,
        };
        head.encode_message(&mut out, &data(b"a"), 512);
    }
    rig.world.bytes(rig.client, &out);
    let frames = rig.world.raw(rig.client);
    for name in ["a", "b"] {
        let text = format!("queue '{name}' in vhost '/' has exceeded its maximum length");
        assert!(String::from_utf8_lossy(&frames).contains(&text), "{name}");
    }
}

fn sender_in_full_vhost(product: &'static str) -> Rig {
    let mut periods = Periods::default();
    let mut rig = Rig::with(|rig| {
        rig.product = product;
        periods = Periods::start(&mut rig.world, Quota::StoredBytes, Some(10));
    });
    rig.sender(0, "/queues/q1");
    assert_eq!(rig.transfer(0, &data(b"a")), ["accepted 0-0"]);
    periods.measure(&rig.world);
    rig
}

#[test]
fn full_vhost_rejects_messages_and_keeps_the_link() {
    let mut rig = sender_in_full_vhost("QpidJMS");
    assert_eq!(rig.transfer(0, &data(b"b")), ["rejected 1-1"]);
    assert_eq!(rig.world.take_rejected(rig.client), ["not-stored 1"]);
}

#[test]
fn full_vhost_makes_a_shovel_wait_so_that_it_keeps_its_order() {
    let mut rig = sender_in_full_vhost("Warren");
    assert!(rig.transfer(0, &data(b"b")).is_empty());
    quotas::set(&mut rig.world, Quota::StoredBytes, None);
    rig.world.wait_ms(1000);
    assert_eq!(rig.bytes(&[]), ["accepted 1-1"]);
}
