//! A subscription that receives a malformed block.

use bytes::BytesMut;
use warren_cluster_core::ids::Time;

use super::{Code, NOTHING, Node, credit, declare, publish, subscribe};
use crate::dispatch::work::Item;
use crate::endpoint::event::Event;
use crate::message::amqp10::VerbatimBuffers;
use crate::shard::effect::{Effect, Reply};
use crate::shard::input::Input;
use crate::shard::stream::{
    Position, Read, Requester, Run, StreamAnswer, StreamReply, StreamRequest,
};

fn held_read(node: &Node) -> (Requester, Read) {
    for (_, item) in &node.world.waiting {
        if let Item::Request {
            input: Input::Stream(input),
            ..
        } = item
            && let StreamRequest::Read(read) = &input.request
        {
            return (input.requester, read.clone());
        }
    }
    unreachable!("the session has requested no page")
}

/// Answers the held read in place of the shard.
fn answer_read(node: &mut Node, client: usize, answer: StreamAnswer) {
    let Requester {
        session,
        token,
        consumer,
    } = held_read(node).0;
    node.world.waiting.clear();
    let effect = Effect::Reply {
        requester: session,
        token,
        reply: Reply::Stream(Box::new(StreamReply { consumer, answer })),
    };
    node.world.event(client, Event::Shard(effect));
}

/// The client has received offset 6 from a block that lacks 7 and 8. The next read is held.
fn after_malformed_block() -> (Node, usize) {
    let (mut node, client) = Node::start();
    node.expect(client, &declare(""), Code::OK);
    node.expect(client, &subscribe("s", 0, &[]), Code::OK);
    // The first six pages list single messages.
    for offset in 0..6 {
        node.ask(client, &publish(&[(0, "m")]));
        assert_eq!(node.ask(client, &credit(1)), [format!("{offset}: m")]);
    }
    node.ask(client, &publish(&[(0, "a"), (0, "b"), (0, "c"), (0, "a")]));
    node.world.hold = true;
    assert_eq!(node.ask(client, &credit(1)), NOTHING);
    assert!(held_read(&node).1.accepts_runs);

    let mut message = BytesMut::new();
    VerbatimBuffers::default()
        .fill(b"a", "")
        .encode(&mut message);
    let runs = vec![
        Run::truncated(6, 9, &message),
        Run::truncated(9, 10, &message),
    ];
    let next = Position::new(10, Time(0));
    answer_read(&mut node, client, StreamAnswer::Runs { runs, next });
    assert_eq!(node.ask(client, &credit(1)), ["6: a"]);
    assert!(!held_read(&node).1.accepts_runs);
    (node, client)
}

#[test]
fn retry_after_a_malformed_block_neither_skips_nor_repeats_messages() {
    let (mut node, client) = after_malformed_block();
    node.world.release();
    assert_eq!(node.received(client), ["7: b c a"]);
}

#[test]
fn retry_that_finds_corruption_closes_the_connection() {
    let (mut node, client) = after_malformed_block();
    answer_read(
        &mut node,
        client,
        StreamAnswer::Corrupt { first: 6, last: 8 },
    );
    node.world.release();
    let frames = node.received(client);
    assert!(
        matches!(&frames[..], [it] if it.starts_with("Close")),
        "{frames:?}"
    );
}
