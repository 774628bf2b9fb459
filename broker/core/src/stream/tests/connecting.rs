//! Logins, permissions and bad input.

use super::{Code, Frame, NOTHING, Node, create, declare, encode, has_code, publish, subscribe};
use crate::endpoint::event::Event;

#[test]
fn failed_login_or_open_ends_the_connection_with_its_code() {
    let (mut node, _) = Node::start();
    let client = node.socket();
    assert!(has_code(
        &node.log_in(client, "guest", "wrong"),
        Code::AUTHENTICATION_FAILED
    ));
    assert!(node.world.session(client).is_finished());
    let client = node.socket();
    node.log_in(client, "guest", "guest");
    let vhost = "closed";
    node.expect(client, &Frame::Open { id: 1, vhost }, Code::VHOST_REFUSED);
    assert!(node.world.session(client).is_finished());
}

/// The Java client would not reconnect after a `Close` frame.
#[test]
fn shutdown_closes_the_socket_without_a_frame() {
    let (mut node, client) = Node::start();
    let text = "shutdown".into();
    node.world.event(client, Event::Close { text });
    assert_eq!(node.received(client), NOTHING);
    assert!(node.world.session(client).is_finished());
}

#[test]
fn renewal_cannot_change_the_user() {
    let (mut node, client) = Node::start();
    assert!(has_code(&node.log_in(client, "guest", "guest"), Code::OK));
    assert!(has_code(
        &node.log_in(client, "ann", "guest"),
        Code::USER_CHANGED
    ));
}

#[test]
fn renewal_cannot_change_the_mechanism_even_to_an_unknown_one() {
    for mechanism in ["AMQPLAIN", "OTHER"] {
        let (mut node, client) = Node::start();
        let renewal = Frame::Authenticate {
            id: 1,
            mechanism,
            data: &[],
        };
        node.expect(client, &renewal, Code::MECHANISM_CHANGED);
    }
}

#[test]
fn bad_frame_closes_only_its_connection() {
    let (mut node, bystander) = Node::start();
    let early = encode(&declare(""));
    let cases: [(bool, &[u8], Code); 5] = [
        (false, b"\0\x02\0\0", Code::FRAME_TOO_LARGE),
        (false, &early, Code::UNKNOWN_FRAME),
        (true, b"\x01\0\0\0\0\x02", Code::FRAME_TOO_LARGE),
        (true, b"\0\0\0\x04\0\x63\0\x01", Code::UNKNOWN_FRAME),
        (true, b"\0\0\0\0", Code::UNKNOWN_FRAME),
    ];
    for (is_open, bytes, code) in cases {
        let client = if is_open {
            node.client("guest")
        } else {
            node.socket()
        };
        node.world.bytes(client, bytes);
        assert!(has_code(&node.received(client), code), "{bytes:?}");
        assert!(node.world.session(client).is_finished());
    }
    node.expect(bystander, &declare(""), Code::OK);
}

#[test]
fn revoked_permissions_refuse_publishes_and_requests() {
    let (mut node, _) = Node::start();
    node.world.user("ann", "^s$");
    let client = node.client("ann");
    node.expect(client, &declare(""), Code::OK);
    node.world.user("ann", "^other$");
    for frame in [
        publish(&[(1, "a")]),
        declare(""),
        subscribe("s", 1, &[]),
        create("t", &[]),
    ] {
        node.expect(client, &frame, Code::ACCESS_REFUSED);
    }
}
