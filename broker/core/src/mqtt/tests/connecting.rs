//! CONNECT: versions, logins, vhosts, client identifiers and keep-alive.

use warren_protocol::{FieldTable, mqtt};

use super::rig::*;
use crate::definitions::{ParameterKey, ParameterRow};
use crate::endpoint::event::STOP_TEXT;
use crate::mqtt::MqttSession;

#[test]
fn every_version_connects_and_receives_its_own_publish() {
    for (version, name) in [(V31, "MQTT 3.1.0"), (V311, "MQTT 3.1.1"), (V5, "MQTT 5.0")] {
        let mut rig = Rig::new();
        let client = rig.subscriber(clean(version, "c"), "a/+", 0);
        rig.publish(client, message("a/b", "x", 0));
        rig.send(client, Packet::PingReq);
        rig.expect(client, &["a/b=x", "PINGRESP"]);
        assert_eq!(rig.world.session(client).info().protocol_name(), name);
        rig.send(client, Packet::Disconnect(Status::default()));
        assert!(rig.world.session(client).is_over());
        assert_eq!(rig.queues_and_bindings(), (0, 0));
    }
}

#[test]
fn connack_announces_limits_and_an_assigned_identifier() {
    let mut rig = Rig::new();
    let client = rig.open(clean_with("", &[Property::SessionExpiry(u32::MAX)]));
    let bytes = rig.world.raw(client);
    let connack = format!("{:?}", mqtt::parse(&bytes, V5, 100));
    let expected = "[ReceiveMaximum(8192), MaximumPacketSize(16777216), TopicAliasMaximum(16), \
                    SessionExpiry(86400), AssignedClientId(";
    assert!(connack.contains(expected), "{connack}");
    rig.connect(clean(V311, ""));
    rig.expect(client, &[]);
}

#[test]
fn refused_connect_gets_the_matching_code() {
    let mut rig = Rig::new();
    for version in [V311, V5] {
        let guest = as_user("guest", clean(version, "c"));
        rig.expect_refusal(
            Connect {
                password: Some(b"wrong"),
                ..guest
            },
            0x86,
        );
        rig.expect_refusal(
            Connect {
                password: None,
                ..guest
            },
            0x86,
        );
        rig.expect_refusal(as_user("missing:guest", guest), 0x86);
        rig.expect_refusal(as_user("closed:guest", guest), 0x87);
        rig.expect_refusal(clean(version, &"x".repeat(234)), 0x85);
        rig.expect_refusal(clean(version, "a\nb"), 0x85);
    }
    rig.expect_refusal(Connect::default(), 0x85);
    rig.expect_refusal(
        clean_with("c", &[Property::AuthenticationMethod("SCRAM-SHA-1")]),
        0x8c,
    );
    rig.expect_refusal(clean_with("c", &[Property::MaximumPacketSize(5)]), 0x95);
    rig.options.allow_anonymous = false;
    rig.expect_refusal(clean(V5, "c"), 0x86);
}

#[test]
fn vhost_is_selected_by_user_name_then_certificate_then_port() {
    let mut rig = Rig::new();
    for (name, key, vhost) in [
        ("mqtt_port_to_vhost_mapping", "1884", "closed"),
        ("mqtt_default_vhosts", "CN=a", "/"),
    ] {
        let row = ParameterRow::new(FieldTable::new().with(key, vhost));
        rig.world
            .put(ParameterKey::global(name).encode(), row.encode());
    }
    rig.transport.local_port = 1884;
    rig.expect_refusal(clean(V5, "c"), 0x87);
    rig.connect(as_user("/:guest", clean(V5, "c")));
    rig.transport.certified_user = Some("CN=a".to_owned());
    rig.connect(clean(V5, "c"));
    rig.expect_refusal(as_user("closed:guest", clean(V5, "c")), 0x87);
}

#[test]
fn certificate_gives_the_user_and_restricts_the_client_identifier() {
    let mut rig = Rig::new();
    rig.world.user("CN=a", ".*");
    rig.options.certificate_login = true;
    rig.transport.certified_user = Some("CN=a".to_owned());
    rig.transport.certified_client_id = Some("a".to_owned());
    let client = rig.connect(clean(V5, "a"));
    assert_eq!(&*rig.world.session(client).info().user, "CN=a");
    rig.expect_refusal(clean(V5, "b"), 0x85);
    rig.expect_refusal(clean(V5, ""), 0x85);
}

#[test]
fn packets_after_connect_wait_for_connack() {
    let mut rig = Rig::new();
    rig.world.hold = true;
    let client = rig.open(clean(V311, "c"));
    rig.subscribe(client, "t", 0);
    rig.publish(client, message("t", "x", 0));
    rig.expect(client, &[]);
    rig.world.release();
    rig.expect(client, &["CONNACK", "SUBACK [0]", "t=x"]);
}

#[test]
fn connect_fails_if_the_store_does_not_answer() {
    let mut rig = Rig::new();
    rig.world.hold = true;
    let client = rig.open(clean(V311, "c"));
    rig.world.wait_ms(10_000);
    rig.expect(client, &["CONNACK 0x88", "closed"]);
    rig.world.release();
    assert!(rig.world.session(client).is_over());
}

#[test]
fn silent_client_is_disconnected_after_one_and_a_half_keep_alives() {
    let mut rig = Rig::new();
    let client = rig.connect(Connect {
        keep_alive: 10,
        ..clean(V5, "c")
    });
    rig.world.wait_ms(14_000);
    rig.send(client, Packet::PingReq);
    rig.world.wait_ms(14_900);
    rig.expect(client, &["PINGRESP"]);
    rig.world.wait_ms(200);
    rig.expect(client, &["DISCONNECT 0x8d", "closed"]);
}

#[test]
fn operator_closes_the_connection_with_a_reason() {
    let mut rig = Rig::new();
    let client = rig.connect(clean(V5, "c"));
    rig.world.event(
        client,
        Event::Close {
            text: "main\0tenance".into(),
        },
    );
    rig.expect(client, &["DISCONNECT 0x98", "closed"]);
    assert_eq!(
        rig.failure(client),
        r"administrative action (0x98): main\u{0}tenance"
    );
}

#[test]
fn idle_session_is_small_and_frees_its_buffers() {
    let mut rig = Rig::new();
    let client = rig.subscriber(clean(V5, "c"), "t", 0);
    rig.publish(client, message("t", "x", 0));
    rig.world.wait_ms(6_000);
    let session = rig.world.typed::<MqttSession>(client);
    assert!(session.buffers.is_none() && session.handshake.is_none() && session.retained.is_none());
    assert!(
        size_of::<MqttSession>() <= 2048,
        "{}",
        size_of::<MqttSession>()
    );
}

#[test]
fn shutdown_has_its_own_reason_code() {
    let mut rig = Rig::new();
    let (client, text) = (rig.connect(clean(V5, "c")), STOP_TEXT.into());
    rig.world.event(client, Event::Close { text });
    rig.expect(client, &["DISCONNECT 0x8b", "closed"]);
}
