//! Clients that consume while their own publishes wait.

use warren_cluster_core::rows::Write;

use super::rig::*;
use crate::amqp091::tests::world::{World, publish_frames};
use crate::definitions::{ParameterKey, ParameterRow};
use crate::endpoint::Env;

#[test]
fn device_that_publishes_first_takes_its_backlog_during_an_alarm() {
    for size in [1, 100_000] {
        let mut rig = Rig::new();
        let watcher = rig.subscriber(clean(V5, "w"), "status", 0);
        let client = rig.connect(clean_with("c", &[Property::ReceiveMaximum(1)]));
        rig.world
            .event(client, Event::Blocked(Some("low on memory".into())));
        let status = "x".repeat(size);
        for piece in Packet::Publish(retained("status", &status, 1))
            .to_vec(V5)
            .chunks(70_000)
        {
            rig.world.bytes(client, piece);
        }
        rig.subscribe(client, "t", 1);
        rig.world.wait_ms(250);
        rig.expect(client, &["SUBACK [1]"]);
        rig.inject(&[message("t", "a", 1), message("t", "b", 1)]);
        rig.expect(client, &["t=a q1 #1"]);
        rig.publish(client, message("status", "2", 0));
        rig.puback(client, 1);
        rig.send(client, Packet::PingReq);
        rig.expect(client, &["t=b q1 #2", "PINGRESP"]);
        rig.expect(watcher, &[]);
        rig.world.event(client, Event::Blocked(None));
        rig.expect(client, &["PUBACK #1"]);
        assert!(rig.received(watcher) == [&format!("status={status}"), "status=2"]);
    }
}

#[test]
fn subscribe_and_puback_overtake_a_publish_that_its_store_does_not_finish() {
    let mut rig = Rig::new();
    let connect = Connect {
        keep_alive: 100,
        ..clean_with("c", &[Property::ReceiveMaximum(1)])
    };
    let client = rig.subscriber(connect, "t", 1);
    rig.inject(&[message("t", "a", 1), message("t", "b", 1)]);
    rig.world.hold = true;
    rig.publish(client, retained("status", "online", 1));
    let (session, batch) = rig.world.waiting.pop_front().expect("a batch");
    rig.world.item(session, batch);
    rig.world.waiting.clear();
    rig.world.hold = false;
    rig.subscribe(client, "t", 1);
    rig.puback(client, 1);
    rig.expect(client, &["t=a q1 #1"]);
    rig.world.wait_ms(2000);
    rig.expect(client, &["SUBACK [1]", "t=b q1 #2"]);
    rig.world.wait_ms(100_000);
    rig.expect(client, &[]);
    rig.world.wait_ms(50_000);
    rig.expect(client, &["DISCONNECT 0x8d", "closed"]);
}

#[test]
fn disconnect_waits_for_deferred_publishes() {
    let mut rig = Rig::new();
    let watcher = rig.subscriber(clean(V5, "w"), "t", 0);
    let client = rig.connect(clean(V311, "c"));
    rig.world
        .event(client, Event::Blocked(Some("low on disk".into())));
    rig.publish(client, message("t", "a", 0));
    rig.world.wait_ms(250);
    rig.send(client, Packet::Disconnect(Status::default()));
    rig.expect(client, &[]);
    rig.world.event(client, Event::Blocked(None));
    rig.expect(client, &["closed"]);
    rig.expect(watcher, &["t=a"]);
}

#[test]
fn takeover_publishes_a_message_that_an_acknowledgement_has_overtaken() {
    let mut rig = Rig::new();
    let watcher = rig.subscriber(clean(V5, "w"), "result", 0);
    let client = rig.subscriber(clean(V5, "c"), "t", 1);
    rig.inject(&[message("t", "a", 1)]);
    rig.expect(client, &["t=a q1 #1"]);
    rig.world
        .event(client, Event::Blocked(Some("low on memory".into())));
    rig.publish(client, message("result", "r", 0));
    rig.world.wait_ms(250);
    rig.puback(client, 1);
    rig.expect(watcher, &[]);
    rig.connect(clean(V5, "c"));
    rig.expect(watcher, &["result=r"]);
}

#[test]
fn unread_messages_at_qos_0_are_counted_also_after_a_takeover() {
    for (size, is_taken_over) in [(1, false), (1, true), (100_000, false), (100_000, true)] {
        let mut rig = Rig::new();
        let client = rig.connect(clean(V311, "c"));
        rig.world
            .event(client, Event::Blocked(Some("low on disk".into())));
        let payload = "0".repeat(size);
        let packets = [0, 1, 0].map(|it| Packet::Publish(message("t", &payload, it)).to_vec(V311));
        let input = packets.concat();
        let (first, rest) = input.split_at(size / 2);
        rig.world.bytes(client, first);
        rig.world.bytes(client, rest);
        if is_taken_over {
            rig.connect(clean(V311, "c"));
        }
        let unread = &input[input.len() - rig.world.unread(client)..];
        rig.world.session(client).discard_input(unread);
        let discards = rig.world.session(client).take_counters().discards;
        assert_eq!(discards[Discard::AtMostOnce], 2);
    }
}

#[test]
fn messages_at_qos_0_that_cause_or_follow_an_error_are_counted() {
    for size in [1, 100_000] {
        let mut rig = Rig::new();
        let client = rig.connect(clean(V311, "c"));
        let payload = "0".repeat(size);
        let publishes = [("\u{1}", 0), ("t", 0), ("t", 1), ("t", 0)];
        let packets = publishes.map(|it| Packet::Publish(message(it.0, &payload, it.1)));
        let input = packets.map(|it| it.to_vec(V311)).concat();
        let (first, rest) = input.split_at(size / 2);
        rig.world.bytes(client, first);
        rig.world.bytes(client, rest);
        rig.expect(client, &["closed"]);
        let unread = &input[input.len() - rig.world.unread(client)..];
        rig.world.session(client).discard_input(unread);
        assert_eq!(discards(&mut rig.world, client), [(Discard::AtMostOnce, 3)]);
    }
}

#[test]
fn end_of_a_connection_is_awaited_only_if_it_has_a_subscription_or_a_will() {
    let mut rig = Rig::new();
    let will = Some(Will {
        topic: "state",
        ..Will::default()
    });
    let with_will = Connect {
        will,
        ..clean(V5, "c")
    };
    let clients = [
        rig.connect(clean(V5, "a")),
        rig.subscriber(clean(V5, "b"), "t", 0),
        rig.connect(with_will),
    ];
    let (topology, other) = (&rig.world.topology.clone(), World::new());
    let env = Env {
        topology,
        ..other.env()
    };
    let awaited = clients.map(|it| rig.world.session(it).is_end_awaited(&env));
    assert_eq!(awaited, [false, true, true]);
}

#[test]
fn publishes_of_both_protocols_wait_for_an_unfinished_import_and_then_reach_its_bindings() {
    let mut rig = Rig::new();
    let (device, service) = (rig.connect(clean(V5, "c")), rig.world.connect());
    let row = ParameterKey::unfinished_import("/", "parts").encode();
    rig.world.put(row.clone(), ParameterRow::new(true).encode());
    rig.publish(device, message("t", "x", 1));
    let properties = warren_protocol::Properties::EMPTY;
    rig.world.bytes(
        service,
        &publish_frames(1, "amq.topic", "t", properties, b"x"),
    );
    for _ in 0..100 {
        rig.world.wait_ms(500);
        rig.world.bytes(service, &[]);
    }
    rig.expect(device, &[]);
    let said = rig.world.said(service);
    assert!(said.len() == 1 && said[0].contains("import"), "{said:?}");
    rig.world.bind("amq.topic", "q1", "t");
    rig.world.write(Write::Delete { row });
    rig.world.wait_ms(500);
    rig.world.bytes(service, &[]);
    rig.expect(device, &["PUBACK #1"]);
    assert_eq!(rig.world.said(service), ["0 connection.unblocked()"]);
    assert_eq!(levels(&rig.world, "q1").ready, 2);
}

#[test]
fn acknowledgement_overtakes_a_publish_that_waits_for_an_import() {
    use warren_protocol::methods::BasicAck;

    let mut rig = Rig::new();
    let (world, properties) = (&mut rig.world, warren_protocol::Properties::EMPTY);
    let worker = world.connect();
    world.bytes(worker, &publish_frames(1, "", "q1", properties, b"job"));
    assert!(crate::amqp091::tests::dead_letters::get(world, worker, "q1").is_some());
    let row = ParameterKey::unfinished_import("/", "amq.topic").encode();
    world.put(row, ParameterRow::new(false).encode());
    world.bytes(
        worker,
        &publish_frames(1, "amq.topic", "t", properties, b"x"),
    );
    let ack = BasicAck {
        delivery_tag: 1,
        multiple: false,
    };
    world.send(worker, 1, ack);
    for _ in 0..4 {
        world.wait_ms(200);
        world.bytes(worker, &[]);
    }
    assert!(world.said(worker).concat().contains("import"));
    world.disconnect(worker);
    assert_eq!(levels(world, "q1").ready, 0);
}

#[test]
fn publisher_is_told_of_a_hung_disk_and_is_then_disconnected() {
    let mut rig = Rig::new();
    let (world, properties) = (&mut rig.world, warren_protocol::Properties::EMPTY);
    let (publisher, idle) = (world.connect(), world.connect());
    world.definitions_valid_until = world.now;
    world.bytes(publisher, &publish_frames(1, "", "q1", properties, b"x"));
    for (millis, expected) in [(1_000, "connection.blocked"), (7_000, "CONNECTION_FORCED")] {
        world.disk_wait_millis = millis;
        world.wait_ms(100);
        world.bytes(publisher, &[]);
        let said = world.said(publisher).concat();
        assert!(said.contains(expected) && said.contains("disk"), "{said}");
    }
    assert!(world.said(idle).is_empty());
}

#[test]
fn isolated_node_releases_its_publishers_after_thirty_seconds() {
    let mut rig = Rig::new();
    let world = &mut rig.world;
    let [blocked, unconfirmed, idle] = [(); 3].map(|()| world.connect());
    world.hold = true;
    world.publish(unconfirmed, 1, "q1", "x");
    world.definitions_valid_until = world.now;
    world.publish(blocked, 1, "q1", "x");
    for client in [blocked, unconfirmed, idle] {
        world.event(client, Event::Isolated);
    }
    for (millis, expected) in [(100, "connection.blocked"), (30_000, "INTERNAL_ERROR")] {
        world.wait_ms(millis);
        for client in [blocked, unconfirmed] {
            world.bytes(client, &[]);
            let said = world.said(client).concat();
            assert!(said.contains(expected), "{said}");
        }
    }
    assert!(world.said(idle).is_empty());
}
