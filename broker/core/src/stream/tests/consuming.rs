//! Credit, filters, stored offsets and consumer groups.

use warren_cluster_core::machine::NODE_LEASE_MILLIS;
use warren_protocol::stream::key;

use super::{
    Code, Entry, Frame, NOTHING, Node, OffsetSpec, create_super_stream, credit, declare, has_code,
    publish, subscribe,
};
use crate::stream::deadlines::RESPONSE_MILLIS;

const GROUP: [(&str, &str); 3] = [
    ("single-active-consumer", "true"),
    ("name", "g"),
    ("super-stream", "x"),
];

fn updated(id: u32, offset: u64) -> Frame<'static> {
    Frame::ConsumerUpdated {
        id,
        code: Code::OK,
        start: OffsetSpec::Offset(offset),
    }
}

#[test]
fn filter_ends_a_chunk_at_each_gap_and_each_chunk_needs_credit() {
    let (mut node, client) = Node::start();
    node.expect(client, &declare(""), Code::OK);
    let entries = ["eu", "eu", "us", "", "eu"].map(|it| (0, it, Entry::Message(b"m")));
    node.ask(
        client,
        &Frame::PublishV2 {
            publisher: 0,
            entries: entries.to_vec(),
        },
    );
    let filtered = subscribe("s", 1, &[("filter.0", "eu")]);
    assert_eq!(node.expect(client, &filtered, Code::OK), ["0: m m"]);
    node.expect(client, &filtered, Code::SUBSCRIPTION_EXISTS);
    assert_eq!(node.ask(client, &credit(1)), ["4: m"]);
}

#[test]
fn published_chunk_has_the_messages_between_the_matches_of_one_batch() {
    let (mut node, client) = Node::start();
    node.expect(client, &declare(""), Code::OK);
    for _ in 0..2 {
        let entries =
            ["us", "eu", "us", "eu", "us"].map(|it| (0, it, Entry::Message(it.as_bytes())));
        let entries = entries.to_vec();
        node.ask(
            client,
            &Frame::PublishV2 {
                publisher: 0,
                entries,
            },
        );
        node.world.wait_ms(1);
    }
    node.options.published_chunks = Some(true);
    let reader = node.client("guest");
    let filtered = subscribe("s", 9, &[("filter.0", "eu")]);
    let chunks = node.expect(reader, &filtered, Code::OK);
    assert_eq!(chunks, ["1: eu us eu", "6: eu us eu"]);
}

#[test]
fn credit_of_a_member_counts_published_batches() {
    let (mut node, client) = Node::start();
    node.expect(client, &declare(""), Code::OK);
    for _ in 0..3 {
        node.ask(client, &publish(&[(0, "a"), (0, "b")]));
        node.world.wait_ms(1);
    }
    assert_eq!(node.contents(), ["0: a b a b a b"]);
    node.expect(client, &subscribe("s", 2, &GROUP), Code::OK);
    assert_eq!(node.ask(client, &updated(1, 0)), ["0: a b", "2: a b"]);
}

#[test]
fn requests_that_their_shard_does_not_answer_get_a_retryable_error() {
    for request in [
        subscribe("s", 1, &[]),
        subscribe("s", 1, &GROUP),
        declare("p"),
        Frame::Stats { id: 1, stream: "s" },
    ] {
        let (mut node, client) = Node::start();
        node.world.hold = true;
        assert_eq!(node.ask(client, &request), NOTHING);
        node.world.wait_ms(RESPONSE_MILLIS);
        let responses = node.received(client);
        assert!(
            has_code(&responses, Code::STREAM_UNAVAILABLE),
            "{request:?}"
        );
        node.world.release();
        assert_eq!(node.received(client), NOTHING);
        node.expect(client, &request, Code::OK);
    }
}

#[test]
fn queries_of_offsets_and_sequences_wait_for_their_shard() {
    let (id, name, stream) = (1, "c", "s");
    for (query, code) in [
        (Frame::QueryOffset { id, name, stream }, Code::NO_OFFSET),
        (Frame::QuerySequence { id, name, stream }, Code::OK),
    ] {
        let (mut node, client) = Node::start();
        node.world.hold = true;
        node.ask(client, &query);
        node.world.wait_ms(2 * RESPONSE_MILLIS);
        assert_eq!(node.received(client), NOTHING);
        node.world.release();
        assert!(has_code(&node.received(client), code));
    }
}

#[test]
fn second_version_of_deliver_has_the_end_of_the_stream() {
    let (mut node, client) = Node::start();
    let commands = vec![(key::DELIVER, 1, 2)];
    node.expect(
        client,
        &Frame::CommandVersions { id: 1, commands },
        Code::OK,
    );
    node.expect(client, &declare(""), Code::OK);
    node.ask(client, &publish(&[(0, "m"); 500]));
    assert_eq!(
        node.expect(client, &subscribe("s", 1, &[]), Code::OK),
        ["committed 499"]
    );
}

#[test]
fn long_replay_delivers_each_message_once_at_its_offset() {
    let (mut node, client) = Node::start();
    node.expect(client, &declare(""), Code::OK);
    let bodies = Vec::from_iter((0..20_000).map(|it: u32| it.to_string()));
    for batch in bodies.chunks(5_000) {
        let batch = Vec::from_iter(batch.iter().map(|it| (0, it.as_str())));
        node.ask(client, &publish(&batch));
    }
    node.expect(client, &subscribe("s", 0, &[]), Code::OK);
    let mut received = Vec::new();
    while let [chunk] = &node.ask(client, &credit(1))[..] {
        let (offset, messages) = chunk.split_once(": ").expect("a chunk");
        assert_eq!(offset, received.len().to_string());
        received.extend(messages.split(' ').map(str::to_owned));
    }
    assert_eq!(received, bodies);
}

#[test]
fn message_from_amqp_arrives_as_sections() {
    let (mut node, _) = Node::start();
    let amqp = node.world.connect();
    node.world.publish(amqp, 1, "s", "body");
    let chunk = node.contents().remove(0);
    assert!(
        chunk.contains("x-routing-key") && chunk.ends_with("\x04body"),
        "{chunk}"
    );
}

#[test]
fn stored_offset_zero_differs_from_none() {
    let (mut node, client) = Node::start();
    let query = Frame::QueryOffset {
        id: 1,
        name: "c",
        stream: "s",
    };
    node.expect(client, &query, Code::NO_OFFSET);
    node.ask(
        client,
        &Frame::StoreOffset {
            name: "c",
            stream: "s",
            offset: 0,
        },
    );
    assert_eq!(
        node.ask(client, &query),
        ["Offset { id: 1, code: Code(1), offset: 0 }"]
    );
}

#[test]
fn next_member_takes_over_from_a_lost_or_silent_one() {
    let (mut node, client) = Node::start();
    node.expect(client, &declare(""), Code::OK);
    node.ask(client, &publish(&[(0, "a"), (1, "b")]));
    let [first, silent, last] = ["guest"; 3].map(|it| node.client(it));
    let join = subscribe("s", 5, &GROUP);
    assert_eq!(node.expect(first, &join, Code::OK), ["active true"]);
    assert_eq!(node.expect(silent, &join, Code::OK), NOTHING);
    assert_eq!(node.expect(last, &join, Code::OK), NOTHING);
    assert_eq!(node.ask(first, &updated(1, 0)), ["0: a b"]);
    node.world.disconnect(first);
    assert_eq!(node.received(last), NOTHING);
    node.world.wait_ms(30_000);
    assert_eq!(node.received(silent), ["active true", "update s"]);
    assert_eq!(node.received(last), ["active true"]);
    assert_eq!(node.ask(last, &updated(1, 1)), ["1: b"]);
}

#[test]
fn repeated_subscription_to_a_group_leaves_no_member() {
    for is_answered in [false, true] {
        let (mut node, client) = Node::start();
        let join = subscribe("s", 5, &GROUP);
        node.world.hold = !is_answered;
        assert_eq!(node.ask(client, &join).is_empty(), !is_answered);
        node.expect(client, &join, Code::STREAM_UNAVAILABLE);
        node.expect(client, &join, Code::STREAM_UNAVAILABLE);
        node.world.release();
        assert_eq!(node.received(client), NOTHING);
        assert_eq!(node.expect(client, &join, Code::OK), ["active true"]);
    }
}

#[test]
fn partition_moves_after_its_consumer_responds_or_at_the_deadline() {
    for responds in [true, false] {
        let (mut node, first) = Node::start();
        node.expect(first, &create_super_stream(["x-0", "x-1"]), Code::OK);
        let join = subscribe("x-1", 5, &GROUP);
        assert_eq!(node.expect(first, &join, Code::OK), ["active true"]);
        node.ask(first, &updated(1, 0));
        let second = node.client("guest");
        assert_eq!(node.expect(second, &join, Code::OK), NOTHING);
        assert_eq!(node.received(first), ["active false"]);
        if responds {
            node.ask(first, &updated(2, 0));
        } else {
            node.world.wait_ms(30_000);
        }
        assert_eq!(node.received(second), ["active true"]);
        assert_eq!(node.received(first), NOTHING);
    }
}

#[test]
fn member_gets_no_chunk_while_it_cannot_renew_its_lease() {
    let (mut node, client) = Node::start();
    node.expect(client, &declare(""), Code::OK);
    node.ask(client, &publish(&[(0, "a")]));
    // The page then has two chunks, and the second one waits in the session.
    node.world.wait_ms(2000);
    node.ask(client, &publish(&[(1, "b")]));
    node.expect(client, &subscribe("s", 1, &GROUP), Code::OK);
    assert_eq!(node.ask(client, &updated(1, 0)), ["0: a"]);
    node.world.hold = true;
    node.world.wait_ms(NODE_LEASE_MILLIS);
    assert_eq!(node.ask(client, &credit(1)), NOTHING);
    node.world.release();
    assert_eq!(node.received(client), ["1: b"]);
}
