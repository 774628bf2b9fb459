//! Sub-batches that are stored as they were published, and their readers.

use warren_protocol::stream::{Compression, SubBatch};

use super::{Code, Entry, Frame, NOTHING, Node, OffsetSpec, declare, publish, subscribe};
use crate::message::sub_batch::SUB_BATCHES_SINCE;

fn with_publisher() -> (Node, usize) {
    let (mut node, client) = Node::start();
    node.world.topology.set_cluster_version(SUB_BATCHES_SINCE);
    node.expect(client, &declare(""), Code::OK);
    (node, client)
}

fn publish_batches<'a>(batches: &[SubBatch<'a>]) -> Frame<'a> {
    Frame::Publish {
        publisher: 0,
        entries: (1..)
            .zip(batches.iter().copied().map(Entry::SubBatch))
            .collect(),
    }
}

/// The stream has `a b` with gzip, `c d` with LZ4, and then `e`.
fn with_batches() -> Node {
    let (mut node, client) = with_publisher();
    let [mut first, mut second] = [Vec::new(), Vec::new()];
    let batches = [
        SubBatch::pack(Compression::Gzip, &[b"a", b"b"], &mut first),
        SubBatch::pack(Compression::Lz4, &[b"c", b"d"], &mut second),
    ];
    node.ask(
        client,
        &publish_batches(&batches.map(|it| it.expect("fits"))),
    );
    node.ask(client, &publish(&[(3, "e")]));
    node
}

fn client_of(node: &mut Node, platform: &str) -> usize {
    let client = node.socket();
    let properties = vec![("product", "RabbitMQ Stream"), ("platform", platform)];
    node.ask(client, &Frame::PeerProperties { id: 1, properties });
    node.log_in(client, "guest", "guest");
    node.expect(client, &Frame::Open { id: 1, vhost: "/" }, Code::OK);
    client
}

#[test]
fn sub_batch_is_decompressed_only_for_a_reader_that_needs_it() {
    let unpacked = ["0: a b c d e"];
    for (platform, is_enabled, start, expected) in [
        ("Java", true, 0, &["0: (2 Gzip) (2 Lz4) e"][..]),
        ("Java", true, 1, &["1: b (2 Lz4) e"]),
        ("Rust", true, 0, &unpacked),
        ("Java", false, 0, &unpacked),
    ] {
        let mut node = with_batches();
        node.options.published_chunks = Some(is_enabled);
        let client = client_of(&mut node, platform);
        let request = Frame::Subscribe {
            id: 1,
            subscription: 0,
            stream: "s",
            start: OffsetSpec::Offset(start),
            credit: 9,
            properties: Vec::new(),
        };
        assert_eq!(node.expect(client, &request, Code::OK), expected);
    }
}

#[test]
fn filter_treats_the_messages_of_a_sub_batch_as_unfiltered() {
    for (matches, expected) in [("true", &["0: a b c d e"][..]), ("false", &NOTHING)] {
        let mut node = with_batches();
        let client = node.client("guest");
        let properties = [("filter.0", "eu"), ("match-unfiltered", matches)];
        let chunks = node.expect(client, &subscribe("s", 9, &properties), Code::OK);
        assert_eq!(chunks, expected);
    }
}

#[test]
fn oversized_sub_batch_is_refused_alone_and_a_corrupt_one_is_not_stored() {
    let (mut node, client) = with_publisher();
    let mut buffer = Vec::new();
    let batch = SubBatch::pack(Compression::Gzip, &[b"a"], &mut buffer).expect("fits");
    let size = 1 << 30;
    let frame = publish_batches(&[SubBatch { size, ..batch }, batch]);
    let after = node.expect(client, &frame, Code::PRECONDITION_FAILED);
    assert_eq!(after, ["confirm [2]"]);
    let data = &batch.data[1..];
    let frame = publish_batches(&[SubBatch { data, ..batch }]);
    node.expect(client, &frame, Code::UNKNOWN_FRAME);
    assert_eq!(node.contents(), ["0: a"]);
}

#[test]
fn large_sub_batch_is_decompressed_in_parts() {
    let (mut node, client) = with_publisher();
    let bodies = ["a", "b", "c", "d"].map(|it| it.repeat(600_000));
    let mut buffer = Vec::new();
    let messages = bodies.each_ref().map(String::as_bytes);
    let batch = SubBatch::pack(Compression::Lz4, &messages, &mut buffer).expect("fits");
    node.ask(client, &publish_batches(&[batch]));
    let expected = (0..).zip(&bodies).map(|(at, it)| format!("{at}: {it}"));
    assert!(node.contents() == Vec::from_iter(expected));
}

#[test]
fn frame_that_expands_greatly_waits_for_its_confirms() {
    let (mut node, client) = with_publisher();
    let mut buffer = Vec::new();
    let message = vec![0_u8; 8 << 20];
    let batch = SubBatch::pack(Compression::Lz4, &[&message], &mut buffer).expect("fits");
    node.world.hold = true;
    assert_eq!(node.ask(client, &publish_batches(&[batch; 2])), NOTHING);
    assert!(node.world.unread(client) > 0);
    node.world.release();
    assert_eq!(node.received(client), ["confirm [1]", "confirm [2]"]);
}
