//! Fragmented and large frames, and frames that have to wait.

use warren_cluster_core::ids::{Instant, NodeId};
use warren_cluster_core::rows::RowGap;

use super::*;
use crate::definitions::RowStore;
use crate::discards::Discard;
use crate::endpoint::event::Event;
use crate::node::Driver;
use crate::server_names;

#[test]
fn frame_is_handled_once_with_any_fragmentation() {
    let mut node = Node::new();
    let client = node.client();
    for (size, step) in [(5, 1), (100_000, 7_001), (100_000, 50_000)] {
        for length in [String::new(), format!("|content-length:{size}")] {
            let (queue, text) = (format!("new{step}.{}", length.len()), "x".repeat(size));
            let frame = encode(&format!("SEND|destination:{queue}{length}||{text}"));
            for piece in frame.as_bytes().chunks(step) {
                node.bytes(client, piece);
                assert!(node.unread(client) < 16 * 1024);
            }
            assert!(node.drain(&queue) == [text]);
        }
    }
    assert_eq!(
        node.typed::<StompSession>(client)
            .client
            .buffered
            .content_bytes,
        0
    );
}

#[test]
fn endless_or_abandoned_body_closes_the_connection() {
    let mut node = Node::new();
    node.endpoint_options().max_message_size = 50_000;
    for (pieces, error) in [
        (3, "error precondition_failed"),
        (2, "error resource_error"),
    ] {
        let client = node.client();
        node.bytes(client, b"SEND\ndestination:q1\n\n");
        (0..pieces).for_each(|_| node.bytes(client, &[b'x'; 20_000]));
        (0..14).for_each(|_| node.wait_ms(10_000));
        assert_eq!(node.brief(client, &[]), [error]);
    }
}

#[test]
fn alarm_holds_a_send_without_expiring_the_clients_heartbeats() {
    let mut node = Node::new();
    let client = node.client_with("heart-beat:1000,0");
    node.event(client, Event::Blocked(Some("low on memory".into())));
    let frames = [
        "SUBSCRIBE|destination:q1|receipt:1",
        "SEND|destination:q1||a",
    ];
    assert_eq!(node.brief(client, &frames), ["receipt 1"]);
    node.wait_ms(60_000);
    node.event(client, Event::Blocked(None));
    assert_eq!(node.brief(client, &[]), ["a"]);
}

#[test]
fn unread_messages_without_a_receipt_are_counted() {
    for size in [1, 40_000] {
        let mut node = Node::new();
        let client = node.client();
        node.event(client, Event::Blocked(Some("low on memory".into())));
        let body = "x".repeat(size);
        let frames = ["", "|receipt:1", ""].map(|it| format!("SEND|destination:q1{it}||{body}"));
        let input = frames.map(|it| encode(&it)).join("\n").into_bytes();
        let (first, rest) = input.split_at(size / 2);
        node.bytes(client, first);
        node.bytes(client, rest);
        let unread = &input[input.len() - node.unread(client)..];
        node.session(client).discard_input(unread);
        let discards = node.session(client).take_counters().discards;
        assert_eq!(discards[Discard::PublishFailed], 2);
    }
}

#[test]
fn messages_without_a_receipt_behind_an_error_are_counted() {
    let oversized = format!("SEND|destination:q1|receipt:1||{}", "x".repeat(40_000));
    let unknown_exchange = "SEND|destination:/exchange/missing||x";
    for (first, cut) in [(unknown_exchange, 0), (&oversized, 0), (&oversized, 20_000)] {
        let mut node = Node::new();
        node.endpoint_options().max_message_size = 30_000;
        let client = node.client();
        let plain = "SEND|destination:q1||x";
        let input = [first, plain, plain].map(encode).concat().into_bytes();
        node.bytes(client, &input[..cut]);
        node.bytes(client, &input[cut..]);
        assert!(node.session(client).is_finished());
        let unread = &input[input.len() - node.unread(client)..];
        node.session(client).discard_input(unread);
        let discards = node.session(client).take_counters().discards;
        assert_eq!(discards[Discard::PublishFailed], 2, "{cut}");
    }
}

#[test]
fn client_subscribes_and_acknowledges_behind_a_blocked_send() {
    for size in [1, 40_000] {
        let mut node = Node::new();
        let client = node.client();
        node.ask(
            client,
            &["SEND|destination:q1||a", "SEND|destination:q1||b"],
        );
        node.event(client, Event::Blocked(Some("low on memory".into())));
        let status = "x".repeat(size);
        let send = encode(&format!("SEND|destination:status|receipt:s||{status}"));
        send.as_bytes()
            .chunks(20_000)
            .for_each(|it| node.bytes(client, it));
        node.wait_ms(250);
        let subscribe = "SUBSCRIBE|destination:/topic/t|receipt:t";
        assert_eq!(node.brief(client, &[subscribe]), ["receipt t"]);
        let first = node.one(
            client,
            "SUBSCRIBE|destination:q1|ack:client|prefetch-count:1",
        );
        let ack = format!("ACK|id:{}", header(&first, "ack"));
        assert_eq!(
            node.brief(client, &["SEND|destination:status||2", &ack]),
            ["b"]
        );
        assert_eq!(node.drain("status"), NOTHING);
        node.event(client, Event::Blocked(None));
        assert_eq!(node.brief(client, &[]), ["receipt s"]);
        assert!(node.drain("status") == [&status, "2"]);
    }
}

#[test]
fn frames_wait_for_the_lease_on_the_definitions() {
    for frame in [
        "SEND|destination:q1|receipt:1",
        "SUBSCRIBE|destination:/topic/a|receipt:1",
    ] {
        let mut node = Node::new();
        let client = node.client();
        node.definitions_valid_until = node.now;
        assert_eq!(node.ask(client, &[frame]), NOTHING);
        node.definitions_valid_until = Instant(u64::MAX);
        node.wait_ms(50);
        assert_eq!(node.brief(client, &[]), ["receipt 1"]);
    }
}

#[test]
fn lookup_on_another_node_covers_only_the_frames_that_had_arrived() {
    let (mut node, other) = (Node::new(), NodeId(9));
    node.incarnations(other, false);
    let client = node.client();
    let name = String::from_utf8(server_names::generate(b"amq.gen", other, 1)).expect("is text");
    let send = format!("SEND|destination:/reply-queue/{name}|receipt:r");
    node.ask(client, &[&send, &send]);
    assert_eq!(node.ask(client, &[&send]), NOTHING);
    for (is_known, replies) in [
        (true, &["receipt r"; 2][..]),
        (false, &["error Message refused"]),
    ] {
        let (_, _, token) = node.catching_up.pop().expect("has asked");
        node.event(client, Event::CaughtUp { token, is_known });
        assert_eq!(node.brief(client, &[]), replies);
    }
}

#[test]
fn reported_gap_closes_only_subscribers_whose_bindings_the_router_lacks() {
    let mut node = Node::new();
    let [known, unknown, unbound] = [(); 3].map(|()| node.client());
    node.ask(known, &["SUBSCRIBE|destination:/topic/t"]);
    let copied = node.topology.version(RowStore::Local);
    node.ask(unknown, &["SUBSCRIBE|destination:/topic/t"]);
    node.ask(unbound, &["SEND|destination:q1|reply-to:/temp-queue/r"]);
    for (owner, closes) in [(NodeId(8), false), (node.home().node, true)] {
        let gap = RowGap {
            owner,
            router: NodeId(9),
            copied,
        };
        node.put(gap.key(), bytes::Bytes::new());
        node.wait_ms(0);
        let frames = node.ask(unknown, &[]).concat();
        assert_eq!(
            frames.contains("may have missed messages"),
            closes,
            "{frames}"
        );
        assert_eq!(node.ask(known, &[]), NOTHING);
        assert_eq!(node.ask(unbound, &[]), NOTHING);
    }
}

#[test]
fn slow_subscriber_with_its_own_limit_keeps_only_its_newest_messages() {
    let mut node = Node::new();
    node.stomp.backlog_messages_max = 1;
    let client = node.client();
    let subscribe = "SUBSCRIBE|destination:/topic/t|ack:client|prefetch-count:1|x-max-length:2";
    assert_eq!(node.ask(client, &[subscribe]), NOTHING);
    let first = node.one(client, "SEND|destination:/topic/t||a");
    for body in ["b", "c", "d"] {
        node.ask(client, &[&format!("SEND|destination:/topic/t||{body}")]);
    }
    let ack = format!("ACK|id:{}", header(&first, "ack"));
    assert_eq!(node.brief(client, &[&ack]), ["c"]);
}

#[test]
fn redeclaration_ignores_the_default_limits_of_a_named_queue() {
    let mut node = Node::new();
    let topic = "/topic/t|x-queue-name:named";
    let plain = "/queue/named|durable:false|auto-delete:true";
    for (limit, destination) in [(1, topic), (2, topic), (2, plain)] {
        node.stomp.backlog_messages_max = limit;
        let client = node.client();
        let frame = format!("SUBSCRIBE|destination:{destination}|x-message-ttl:9|receipt:r");
        assert_eq!(node.brief(client, &[&frame]), ["receipt r"]);
    }
}

#[test]
fn subscriber_that_acknowledges_is_disconnected_at_a_default_limit() {
    for name in ["", "|x-queue-name:named"] {
        let mut node = Node::new();
        node.stomp.backlog_messages_max = 1;
        let client = node.client();
        let subscribe = format!("SUBSCRIBE|destination:/topic/t|ack:client|prefetch-count:1{name}");
        let send = "SEND|destination:/topic/t||a";
        assert_eq!(node.ask(client, &[&subscribe]), NOTHING);
        assert_eq!(node.brief(client, &[send]), ["a"]);
        assert_eq!(node.ask(client, &[send]), NOTHING);
        assert!(
            node.ask(client, &[send])
                .concat()
                .contains("missed messages")
        );
    }
}

#[test]
fn long_head_in_pieces_and_a_second_nul_are_accepted() {
    let mut node = Node::new();
    let (client, value) = (node.client(), "x".repeat(3000));
    let frame = encode(&format!("SEND|destination:q1|long:{value}||a\0"));
    for piece in frame.repeat(2).as_bytes().chunks(70) {
        node.bytes(client, piece);
    }
    assert_eq!(node.drain("q1"), ["a", "a"]);
}
