//! Logins, versions, heartbeats and closing.

use super::*;
use crate::amqp091::tests::handshake::Elsewhere;
use crate::auth::LoginError;
use crate::definitions::VhostLimits;
use crate::endpoint::event::Event;
use crate::operations::limits;

fn refusal(node: &mut Node, prepare: fn(&mut Client), frame: &str) -> String {
    let client = node.socket(prepare);
    let reply = node.one(client, frame);
    assert!(node.session(client).is_over(), "{reply}");
    body(&reply).to_owned()
}

#[test]
fn highest_common_version_is_negotiated_and_listed() {
    let mut node = Node::new();
    for (headers, name) in [
        ("host:/", "STOMP 1.0"),
        ("accept-version:1.1,1.0,9", "STOMP 1.1"),
    ] {
        let client = node.client_with(headers);
        let info = node.session(client).info();
        assert_eq!((&*info.protocol_name(), &*info.user), (name, "guest"));
    }
}

#[test]
fn failed_handshake_names_its_cause_and_closes() {
    let mut node = Node::new();
    for (frame, cause) in [
        ("CONNECT|accept-version:2.0", "Supported versions"),
        (
            "CONNECT|login:guest|passcode:no",
            "Access refused for user 'guest'",
        ),
        ("CONNECT|login:guest", "Access refused"),
        ("CONNECT|host:closed", "Virtual host 'closed' access denied"),
        ("CONNECT|host:none", "Virtual host 'none' access denied"),
        ("CONNECT|heart-beat:1", "'heart-beat' must be"),
        ("SEND|content-length:70000", "the frame exceeds 65536 bytes"),
        ("SEND|destination:q1", "You must log in"),
        ("GET / HTTP/1.1", "the frame does not start"),
    ] {
        let text = refusal(&mut node, |_| {}, frame);
        assert!(text.starts_with(cause), "{frame}: {text}");
    }
}

#[test]
fn credentials_in_connect_may_be_escaped_or_literal() {
    let mut node = Node::new();
    for user in ["a:b", r"c\cd", r"e\nf"] {
        node.user(user, ".*");
    }
    for (login, user) in [
        ("a:b", "a:b"),
        (r"a\cb", "a:b"),
        (r"c\\cd", r"c\cd"),
        (r"c\cd", r"c\cd"),
        (r"e\nf", r"e\nf"),
    ] {
        let client = node.client_with(&format!("login:{login}|passcode:guest"));
        assert_eq!(&*node.session(client).info().user, user);
    }
    let text = refusal(&mut node, |_| {}, r"CONNECT|login:a\cb|passcode:no");
    assert_eq!(text, "Access refused for user 'a:b'");
}

#[test]
fn passcode_of_an_external_user_is_checked_once_and_literally() {
    let mut node = Node::new();
    node.options.authenticator = Some(Arc::new(Elsewhere));
    let client = node.socket(|_| {});
    assert_eq!(
        node.ask(client, &[r"CONNECT|login:ann|passcode:a\cb"]),
        NOTHING
    );
    let request = node.session(client).take_login().expect("is checked");
    assert_eq!(request.login.password, br"a\cb");
    node.event(client, Event::LoggedIn(Err(LoginError::WrongPassword)));
    assert!(node.session(client).take_login().is_none());
    assert_eq!(node.brief(client, &[]), ["error Bad CONNECT"]);
}

#[test]
fn anonymous_login_obeys_loopback_users_and_can_be_disabled() {
    let mut node = Node::new();
    let remote: fn(&mut Client) = |it| it.endpoint.peer.address = [192, 0, 2, 1].into();
    assert!(refusal(&mut node, remote, "CONNECT").starts_with("Access refused"));
    node.options.anonymous_login = None;
    assert!(refusal(&mut node, |_| {}, "CONNECT").starts_with("Access refused"));
}

#[test]
fn foreign_web_page_cannot_log_in_as_a_loopback_user() {
    let mut node = Node::new();
    for frame in ["CONNECT", "CONNECT|login:guest|passcode:guest"] {
        assert!(
            refusal(&mut node, |it| it.use_websocket(true), frame).starts_with("Access refused")
        );
    }
    node.user("app", ".*");
    let client = node.socket(|it| it.use_websocket(true));
    node.one(client, "CONNECT|login:app|passcode:guest");
    assert_eq!(node.session(client).info().protocol_name(), "Web STOMP 1.0");
}

#[test]
fn certificate_identifies_the_user_only_if_enabled() {
    let mut node = Node::new();
    node.user("device", ".*");
    for (is_enabled, user) in [(false, "guest"), (true, "device")] {
        node.stomp.certificate_login = is_enabled;
        let client = node.socket(|it| it.certify("device".to_owned()));
        node.one(client, "CONNECT");
        assert_eq!(&*node.session(client).info().user, user);
    }
}

#[test]
fn implicit_connection_waits_until_it_counts_towards_the_limit() {
    let mut node = Node::new();
    node.write(limits::write(
        "/",
        VhostLimits {
            connections_max: Some(1),
            ..VhostLimits::default()
        },
    ));
    node.stomp.implicit_connect = true;
    let client = node.socket(|_| {});
    assert_eq!(
        node.brief(client, &["SEND|destination:q1|receipt:1"]),
        ["receipt 1"]
    );
    assert!(refusal(&mut node, |_| {}, "CONNECT").ends_with("limit (1) is reached"));
    node.disconnect(client);
    node.client();
}

#[test]
fn heartbeats_are_sent_and_a_silent_client_is_closed() {
    let mut node = Node::new();
    let client = node.socket(|_| {});
    assert_eq!(
        header(
            &node.one(client, "CONNECT|heart-beat:10,2000"),
            "heart-beat"
        ),
        "2000,1000"
    );
    node.wait_ms(2000);
    assert_eq!(&node.raw(client)[..], b"\n");
    node.bytes(client, b"\r\n");
    node.wait_ms(2999);
    assert!(!node.session(client).is_finished());
    node.wait_ms(1);
    assert!(node.session(client).is_over());
    assert_eq!(
        node.session(client).info().failure.as_deref(),
        Some("the client sent nothing for 3 heartbeat intervals")
    );
}

#[test]
fn disconnect_is_answered_after_earlier_messages_are_stored() {
    let mut node = Node::new();
    let client = node.client();
    node.hold = true;
    assert_eq!(
        node.ask(
            client,
            &["SEND|destination:q1||a", "DISCONNECT|receipt:bye"]
        ),
        NOTHING
    );
    node.release();
    assert_eq!(node.brief(client, &[]), ["receipt bye"]);
    assert!(node.session(client).is_over());
    assert_eq!(node.drain("q1"), ["a"]);
}

#[test]
fn forced_close_reports_its_reason_and_requeues() {
    let mut node = Node::new();
    let client = node.client();
    node.ask(
        client,
        &[
            "SUBSCRIBE|destination:q1|ack:client",
            "SEND|destination:q1||a",
        ],
    );
    node.event(client, Event::Close { text: "bye".into() });
    assert_eq!(node.brief(client, &[]), ["error connection_forced"]);
    assert_eq!(node.drain("q1"), ["a"]);
}
