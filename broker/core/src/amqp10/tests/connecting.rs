//! The handshake, limits, refused links and bad frames.

use super::*;

#[test]
fn failed_handshake_reports_its_cause() {
    let mut rig = Rig::unconnected();
    assert_eq!(rig.connect("wrong", None), ["sasl 1"]);
    assert_eq!(rig.world.take_rejected(rig.client), ["credentials 1"]);
    assert!(rig.world.session(rig.client).is_over());
    assert_eq!(
        rig.connect("guest", Some("vhost:none"))[1..],
        ["open", "close not-found"]
    );
    assert_eq!(
        rig.connect("guest", Some("vhost:closed"))[2],
        "close unauthorized-access"
    );
    assert_eq!(rig.connect("guest", Some("broker.example"))[2], "begin");
}

#[test]
fn refused_vhost_closes_the_socket_of_another_product_without_open() {
    let mut rig = Rig::unconnected();
    rig.product = "RabbitMQ";
    for hostname in ["vhost:none", "vhost:closed"] {
        assert_eq!(rig.connect("guest", Some(hostname)), ["sasl 0"]);
        assert_eq!(rig.world.take_rejected(rig.client), ["vhost 1"]);
        assert!(rig.world.session(rig.client).is_over());
    }
}

#[test]
fn oversized_frame_closes_the_connection_before_and_after_the_login() {
    let (mut rig, head) = (Rig::new(), b"\0\x10\0\0\x02\0\0\0");
    assert_eq!(rig.bytes(head), ["close framing-error"]);
    rig.client = rig.world.accept_with(Protocol::Amqp10, Amqp10Session::new);
    rig.bytes(frame::SASL_HEADER);
    assert_eq!(rig.bytes(head), ["sasl 1"]);
}

#[test]
fn sessions_and_links_are_limited() {
    let (mut rig, mut out) = (Rig::new(), BytesMut::new());
    assert_eq!(rig.sender(256, "/queues/q1"), ["end framing-error"]);
    assert_eq!(rig.sender(0, "/queues/q1"), NOTHING);
    assert_eq!(rig.send(&End::default(), &[]), NOTHING);
    for channel in [0, 63, 64] {
        frame::encode(&mut out, channel, &Begin::default());
    }
    assert_eq!(rig.bytes(&out), ["begin", "begin", "close framing-error"]);
}

#[test]
fn refused_link_ignores_its_frames_and_leaves_the_session_open() {
    let mut rig = Rig::with(|it| it.world.user("guest", "^q"));
    let valid = receiver(1, "/queues/q1");
    let browser = valid.source.map(|it| Source {
        distribution_mode: Some(Symbol("copy")),
        ..it
    });
    for (attach, error) in [
        (receiver(1, "/queues/q9"), "detach not-found"),
        (receiver(1, "/queues/secret"), "detach unauthorized-access"),
        (receiver(1, "/queues/q%zz"), "detach invalid-field"),
        (
            receiver(1, "/exchanges/amq.topic/a"),
            "detach invalid-field",
        ),
        (
            Attach {
                target: Some(TargetKind::Coordinator),
                ..valid
            },
            "detach not-implemented",
        ),
        (
            Attach {
                unsettled: Map::parse(b"\xc1\x03\x02@@"),
                ..valid
            },
            "detach not-implemented",
        ),
        (
            Attach {
                source: browser,
                ..valid
            },
            "detach not-implemented",
        ),
    ] {
        assert_eq!(rig.send(&attach, &[]), ["refusal", error]);
        assert_eq!(rig.allow(1, 1, true), NOTHING);
        assert_eq!(rig.detach(1), NOTHING);
    }
    assert_eq!(
        rig.sender(0, "/queues/q1"),
        ["refusal", "detach unauthorized-access"]
    );
    assert_eq!(rig.send(&valid, &[]), ["attach"]);
}

#[test]
fn revoked_permission_detaches_the_consumer() {
    let mut rig = Rig::new();
    rig.receiver(1, "/queues/q1");
    rig.world.user("guest", "^$");
    let changed = std::sync::Arc::new([("guest".into(), "/".into())].into());
    assert_eq!(
        rig.event(Event::PermissionsChanged(changed)),
        ["detach unauthorized-access"]
    );
}

#[test]
fn silent_client_is_disconnected_after_three_heartbeat_periods() {
    let mut rig = Rig::new();
    assert_eq!(rig.world.session(rig.client).info().heartbeat, 60);
    rig.world.wait_ms(179_000);
    assert_eq!(rig.bytes(&[]), NOTHING);
    rig.world.wait_ms(2000);
    assert_eq!(rig.bytes(&[]), ["close resource-limit-exceeded"]);
}

#[test]
fn configured_mechanisms_can_exclude_anonymous() {
    for (is_unset, outcome) in [(true, "sasl 0"), (false, "sasl 1")] {
        let mut rig = Rig::unconnected();
        rig.world.options.amqp10_adds_anonymous = is_unset;
        rig.client = rig.world.accept_with(Protocol::Amqp10, Amqp10Session::new);
        let mut out = BytesMut::from(&frame::SASL_HEADER[..]);
        let init = sasl::Init {
            mechanism: Symbol("ANONYMOUS"),
            initial_response: None,
            hostname: None,
        };
        frame::encode_sasl(&mut out, &init);
        assert_eq!(rig.bytes(&out), [outcome]);
    }
}
