//! The connection handshake and each way in which it can fail.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};
use warren_protocol::FieldTable;
use warren_protocol::methods::{
    ChannelOpen, ConnectionOpen, ConnectionStartOk, ConnectionTuneOk, ConnectionUpdateSecret,
};
use warren_protocol::preamble::PROTOCOL_HEADER;
use warren_protocol::{LongStr, Method, ShortStr, Table, frame};

use super::world::{World, connection_close, short};
use crate::amqp091::{AmqpSession, OpenAmqp10, Session};
use crate::auth::identity::Identity;
use crate::auth::{Authenticator, Login, LoginError, LoginSource};
use crate::endpoint::event::Event;
use crate::protocol::Protocol;
use crate::topology::Topology;

/// Salt and digest of the password `guest`.
pub(super) fn guest_hash() -> Vec<u8> {
    let salt = *b"salt";
    let mut hasher = Sha256::new();
    hasher.update(salt);
    hasher.update(b"guest");
    let mut hash = salt.to_vec();
    hash.extend_from_slice(&hasher.finalize());
    hash
}

fn tune_ok(channel_max: u16, frame_max: u32, heartbeat: u16) -> ConnectionTuneOk {
    ConnectionTuneOk {
        channel_max,
        frame_max,
        heartbeat,
    }
}

fn open(vhost: &str) -> ConnectionOpen<'_> {
    ConnectionOpen {
        virtual_host: short(vhost),
    }
}

#[test]
fn connection_start_reports_both_rabbitmq_and_warren() {
    let mut world = World::new();
    let client = world.accept();
    world.bytes(client, &PROTOCOL_HEADER);
    let raw = world.raw(client);
    let (frame, _) = frame::parse(&raw, 131_072).expect("valid").expect("whole");
    let Ok(Method::ConnectionStart(start)) = Method::parse(frame.payload) else {
        panic!("not connection.start");
    };
    let properties = start.server_properties.to_field_table().expect("a table");
    let text = |name| properties.get(name).and_then(|value| value.as_str());
    assert_eq!(text("product"), Some("RabbitMQ"));
    assert_eq!(text("version"), Some("4.3.0"));
    assert_eq!(text("cluster_name"), Some("warren"));
    assert!(text("platform").is_some_and(|platform| platform.starts_with("Warren ")));
    assert!(text("information").is_some_and(|text| text.contains("Warren")));
    let capabilities = properties.get("capabilities").and_then(|v| v.as_table());
    let capabilities = capabilities.expect("a table");
    assert_eq!(capabilities.len(), 9);
    assert!(
        capabilities
            .iter()
            .all(|(_, value)| value.as_bool() == Some(true))
    );
    assert_eq!(start.mechanisms, LongStr::from("PLAIN AMQPLAIN"));
    assert_eq!(start.locales, LongStr::from("en_US"));
}

#[test]
fn unsupported_protocol_header_is_answered_with_the_supported_one() {
    let mut world = World::new();
    for bytes in [
        &b"GET / HTTP/1.1\r\n"[..],
        b"AMQP\x00\x01\x00\x00",
        b"AMQP\x03\x01\x00\x00",
    ] {
        let client = world.accept();
        world.bytes(client, bytes);
        assert_eq!(world.raw(client)[..], PROTOCOL_HEADER);
        assert!(world.session(client).is_over());
    }
}

#[test]
fn protocol_headers_of_older_clients_are_accepted() {
    let mut world = World::new();
    for header in [
        b"AMQP\x01\x01\x00\x09",
        b"AMQP\x01\x01\x08\x00",
        b"AMQP\x01\x01\x09\x01",
    ] {
        let client = world.accept();
        world.bytes(client, header);
        let said = world.said(client);
        let start = "0 connection.start(version_major=0, version_minor=9";
        assert!(said[0].starts_with(start), "{said:?}");
    }
}

#[test]
fn handshake_succeeds_one_byte_at_a_time() {
    let mut world = World::new();
    let client = world.accept();
    for byte in PROTOCOL_HEADER {
        world.bytes(client, &[byte]);
    }
    let mut frames = bytes::BytesMut::new();
    let empty = FieldTable::new().to_bytes();
    let start_ok = ConnectionStartOk {
        client_properties: Table::from_raw(&empty),
        mechanism: short("PLAIN"),
        response: LongStr(b"\0guest\0guest"),
        locale: short("en_US"),
    };
    start_ok.encode_frame(0, &mut frames);
    tune_ok(10, 4096, 30).encode_frame(0, &mut frames);
    open("/").encode_frame(0, &mut frames);
    for byte in frames {
        world.bytes(client, &[byte]);
    }
    let said = world.said(client);
    assert!(said[0].starts_with("0 connection.start("), "{said:?}");
    assert_eq!(
        said[1..],
        [
            "0 connection.tune(channel_max=2047, frame_max=131072, heartbeat=60)",
            "0 connection.open-ok()"
        ]
    );
    let info = world.session(client).info();
    assert_eq!(
        (info.frame_max, info.channel_max, info.heartbeat),
        (4096, 10, 30)
    );
    assert_eq!((&*info.user, &*info.vhost), ("guest", "/"));
}

#[test]
fn failed_login_is_reported_only_to_clients_with_the_capability() {
    let mut world = World::new();
    for (user, password) in [("guest", "wrong"), ("nobody", "guest"), ("guest", "")] {
        let client = world.accept();
        world.bytes(client, &PROTOCOL_HEADER);
        world.said(client);
        world.start_ok(client, user, password);
        assert_eq!(
            world.said(client),
            [
                "0 connection.close(reply_code=403, reply_text=\"ACCESS_REFUSED - Login was \
              refused using authentication mechanism PLAIN. For details see the broker logfile.\", \
              class_id=0, method_id=0)"
            ]
        );
        let client = world.accept();
        world.bytes(client, &PROTOCOL_HEADER);
        world.said(client);
        let response = format!("\0{user}\0{password}");
        let start_ok = ConnectionStartOk {
            client_properties: Table::EMPTY,
            mechanism: short("PLAIN"),
            response: LongStr(response.as_bytes()),
            locale: short("en_US"),
        };
        world.send(client, 0, start_ok);
        assert!(world.said(client).is_empty());
        assert!(world.session(client).is_over());
    }
}

/// An authenticator that leaves every login to the driver.
#[derive(Debug)]
pub(crate) struct Elsewhere;

impl Authenticator for Elsewhere {
    fn note_login(&self, _: &str, _: LoginSource, _: Result<(), LoginError>) {}

    fn check_fast(&self, _: &Topology, _: &Login, _: LoginSource) -> Option<Identity> {
        None
    }
}

#[test]
fn handshake_waits_for_an_asynchronous_login() {
    let mut world = World::new();
    world.options.authenticator = Some(Arc::new(Elsewhere));
    let begin = |world: &mut World| {
        let client = world.accept();
        world.bytes(client, &PROTOCOL_HEADER);
        world.said(client);
        world.start_ok(client, "guest", "secret");
        let login = world
            .session(client)
            .take_login()
            .expect("to be checked")
            .login;
        assert_eq!((&*login.user, &*login.password), ("guest", &b"secret"[..]));
        client
    };
    let client = begin(&mut world);
    // Some clients do not wait for connection.tune.
    world.send(client, 0, tune_ok(2047, 131_072, 0));
    world.send(client, 0, open("/"));
    assert!(world.said(client).is_empty());
    let user = Arc::clone(world.topology.user("guest").expect("is there"));
    let identity = Ok(Identity::User(user));
    world.event(client, Event::LoggedIn(identity.clone()));
    world.bytes(client, &[]);
    let said = world.said(client);
    assert_eq!(said.last().expect("open-ok"), "0 connection.open-ok()");

    let client = begin(&mut world);
    let error = LoginError::WrongPassword;
    world.event(client, Event::LoggedIn(Err(error)));
    let said = world.said(client);
    assert!(said[0].contains("reply_code=403"), "{said:?}");

    // A client that is told that it is refused may never retry.
    for error in [LoginError::Throttled, LoginError::Busy] {
        let client = begin(&mut world);
        world.event(client, Event::LoggedIn(Err(error)));
        world.wait_ms(9_999);
        assert!(world.said(client).is_empty() && !world.session(client).is_over());
        world.wait_ms(1);
        assert!(world.said(client).is_empty() && world.session(client).is_over());
    }

    let client = begin(&mut world);
    world.wait_ms(10_000);
    assert!(world.session(client).is_over());
    world.event(client, Event::LoggedIn(identity));
    assert!(world.said(client).is_empty());
}

#[test]
fn tuning_beyond_the_offer_is_refused() {
    let cases = [
        (
            tune_ok(0, 131_072, 0),
            "negotiated channel_max = 0 is higher than the maximum allowed value (2047)",
        ),
        (
            tune_ok(4000, 131_072, 0),
            "negotiated channel_max = 4000 is higher than the maximum allowed value (2047)",
        ),
        (
            tune_ok(1, 0, 0),
            "negotiated frame_max = 0 is higher than the maximum allowed value (131072)",
        ),
        (
            tune_ok(1, 4095, 0),
            "negotiated frame_max = 4095 is lower than the minimum allowed value (4096)",
        ),
    ];
    for (tune_ok, text) in cases {
        let mut world = World::new();
        let client = world.accept();
        world.bytes(client, &PROTOCOL_HEADER);
        world.start_ok(client, "guest", "guest");
        world.said(client);
        world.send(client, 0, tune_ok);
        let expected = format!(
            "0 connection.close(reply_code=530, reply_text=\"NOT_ALLOWED - {text}\", \
             class_id=10, method_id=30)"
        );
        assert_eq!(world.said(client), [expected]);
    }
}

#[test]
fn a_vhost_must_exist_and_be_allowed() {
    let cases = [
        ("nowhere", "vhost nowhere not found"),
        (
            "closed",
            "access to vhost 'closed' refused for user 'guest'",
        ),
    ];
    for (vhost, text) in cases {
        let mut world = World::new();
        let client = world.accept();
        world.bytes(client, &PROTOCOL_HEADER);
        world.start_ok(client, "guest", "guest");
        world.send(client, 0, tune_ok(2047, 131_072, 0));
        world.said(client);
        world.send(client, 0, open(vhost));
        let expected = format!(
            "0 connection.close(reply_code=530, reply_text=\"NOT_ALLOWED - {text}\", \
             class_id=10, method_id=40)"
        );
        assert_eq!(world.said(client), [expected]);
    }
}

#[test]
fn unexpected_method_or_timeout_ends_the_handshake() {
    let mut world = World::new();
    let client = world.accept();
    world.bytes(client, &PROTOCOL_HEADER);
    world.said(client);
    world.send(client, 0, open("/"));
    assert_eq!(
        world.said(client),
        [
            "0 connection.close(reply_code=504, reply_text=\"CHANNEL_ERROR - unexpected method in \
          connection state starting\", class_id=10, method_id=40)"
        ]
    );
    let silent = world.accept();
    world.bytes(silent, b"AMQP");
    world.wait_ms(9_999);
    assert!(!world.session(silent).is_finished());
    world.wait_ms(1);
    assert!(world.session(silent).is_over());
}

#[test]
fn heartbeats_are_sent_and_a_silent_client_is_disconnected() {
    let mut world = World::new();
    let client = world.accept();
    world.bytes(client, &PROTOCOL_HEADER);
    world.start_ok(client, "guest", "guest");
    world.send(client, 0, tune_ok(2047, 131_072, 10));
    world.send(client, 0, open("/"));
    world.said(client);
    world.wait_ms(5_700);
    assert_eq!(world.said(client), ["heartbeat"]);
    world.bytes(client, &frame::HEARTBEAT);
    assert_eq!(world.said(client), [""; 0]);
    world.wait_ms(5_000);
    world.bytes(client, &frame::HEARTBEAT);
    assert_eq!(world.said(client), ["heartbeat"], "it goes along");
    world.wait_ms(5_000);
    assert_eq!(world.said(client), [""; 0]);
    world.wait_ms(20_000);
    assert!(!world.session(client).is_finished());
    world.wait_ms(5_000);
    assert!(world.session(client).is_over());
}

#[test]
fn update_secret_accepts_any_secret() {
    let mut world = World::new();
    let client = world.connect();
    let update = |secret: &'static str| ConnectionUpdateSecret {
        new_secret: LongStr::from(secret),
        reason: ShortStr::from_static("rotation"),
    };
    for secret in ["guest", "new_secret", ""] {
        world.send(client, 0, update(secret));
        assert_eq!(world.said(client), ["0 connection.update-secret-ok()"]);
    }
    world.publish(client, 1, "q1", "x");
    assert!(world.said(client).is_empty(), "the connection goes on");
}

#[test]
fn client_or_server_can_close_the_connection() {
    let mut world = World::new();
    let client = world.connect();
    let close = connection_close();
    world.send(client, 0, close);
    assert_eq!(world.said(client), ["0 connection.close-ok()"]);
    assert!(world.session(client).is_leaving());
    assert!(
        !world.session(client).is_finished(),
        "the socket is the client's to close"
    );
    world.disconnect(client);
    assert!(world.session(client).is_over());

    let client = world.connect();
    let text = "Node was put into maintenance mode";
    world.event(client, Event::Close { text: text.into() });
    assert_eq!(
        world.said(client),
        [format!(
            "0 connection.close(reply_code=320, reply_text=\"CONNECTION_FORCED - {text}\", \
             class_id=0, method_id=0)"
        )]
    );
    world.send(client, 3, ChannelOpen);
    assert!(world.said(client).is_empty());
    world.send(client, 0, warren_protocol::methods::ConnectionCloseOk);
    assert!(world.session(client).is_over());
}

#[test]
fn client_has_a_limited_time_to_close_its_socket() {
    let mut world = World::new();
    let close = connection_close();
    let [slow, present] = [world.connect(), world.connect()];
    for client in [slow, present] {
        world.send(client, 0, close);
        world.said(client);
    }
    world.wait_ms(9_000);
    world.bytes(slow, &[1; 100]);
    assert!(world.said(slow).is_empty() && world.session(slow).is_leaving());
    // A stopping node does not wait for a client that has completed the closing handshake.
    let text = "bye".into();
    world.event(present, Event::Close { text });
    assert!(world.said(present).is_empty() && world.session(present).is_over());
    world.wait_ms(1_000);
    assert!(world.session(slow).is_over());
}

#[test]
fn client_and_server_may_close_concurrently() {
    let mut world = World::new();
    let client = world.connect();
    let text = "bye".into();
    world.event(client, Event::Close { text });
    let close = connection_close();
    world.send(client, 0, close);
    assert_eq!(world.said(client)[1..], ["0 connection.close-ok()"]);
    assert!(!world.session(client).is_finished());
    world.send(client, 0, warren_protocol::methods::ConnectionCloseOk);
    assert!(world.session(client).is_over());
}

#[test]
fn protocol_header_chooses_the_session_which_keeps_an_earlier_alarm() {
    let mut world = World::new();
    let open: OpenAmqp10 = |client| Box::new(Session::new(client));
    for (header, protocol) in [
        (PROTOCOL_HEADER, Protocol::Amqp091),
        (*b"AMQP\x03\x01\0\0", Protocol::Amqp10),
    ] {
        let client = world.accept_with(Protocol::Amqp091, |it| AmqpSession::new(it, Some(open)));
        world.event(client, Event::Blocked(Some("low on memory".into())));
        for byte in header {
            world.bytes(client, &[byte]);
        }
        assert_eq!(world.session(client).info().protocol, protocol);
        assert!(world.session(client).is_alarmed());
    }
}
