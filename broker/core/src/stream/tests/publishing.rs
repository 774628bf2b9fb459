//! Confirms, deduplication, sub-batches and alarms.

use warren_protocol::stream::{Compression, SubBatch};

use super::{
    Code, Entry, Frame, NOTHING, Node, credit, declare, encode, has_code, publish, subscribe,
};
use crate::amqp091::tests::quotas::Periods;
use crate::definitions::{PermissionKey, PermissionRow, Quota};
use crate::endpoint::event::Event;
use crate::shard::stream::PRODUCER_RETENTION_MILLIS;

#[test]
fn only_a_named_publisher_has_its_duplicates_dropped() {
    for (name, stored, sequence) in [("p", "0: a b d", 6), ("", "0: a b c d e", 0)] {
        let (mut node, client) = Node::start();
        node.expect(client, &declare(name), Code::OK);
        assert_eq!(
            node.ask(client, &publish(&[(0, "a"), (5, "b")])),
            ["confirm [0, 5]"]
        );
        let client = node.client("guest");
        node.expect(client, &declare(name), Code::OK);
        let again = publish(&[(5, "c"), (6, "d"), (2, "e")]);
        assert_eq!(node.ask(client, &again), ["confirm [5, 6, 2]"]);
        assert_eq!(node.contents(), [stored]);
        let answer = node.ask(
            client,
            &Frame::QuerySequence {
                id: 1,
                name,
                stream: "s",
            },
        );
        assert!(answer[0].contains(&format!("sequence: {sequence}")));
    }
}

#[test]
fn query_of_a_sequence_renews_the_name_only_for_a_writer() {
    for (write, name, is_renewed) in [("s", "p", true), ("s", "", false), ("x", "p", false)] {
        let (mut node, _) = Node::start();
        node.world.user("ann", "s");
        let key = PermissionKey {
            user: "ann",
            vhost: "/",
        };
        let row = PermissionRow {
            configure: String::new(),
            write: write.to_owned(),
            read: "s".to_owned(),
        };
        node.world.put(key.encode(), row.encode());
        let client = node.client("ann");
        let query = Frame::QuerySequence {
            id: 1,
            name,
            stream: "s",
        };
        node.expect(client, &query, Code::OK);
        let mut requests = node.world.asked.iter();
        assert_eq!(requests.any(|it| it.contains("RaiseSequence")), is_renewed);
    }
}

#[test]
fn retry_of_a_refused_batch_is_stored_although_a_later_batch_was_logged() {
    let (mut node, client) = Node::start();
    node.expect(client, &declare("p"), Code::OK);
    node.world.hold = true;
    assert_eq!(node.ask(client, &publish(&[(1, "a")])), NOTHING);
    assert_eq!(node.ask(client, &publish(&[(2, "b")])), NOTHING);
    let (session, first) = node.world.waiting.pop_front().expect("a batch");
    node.world.lane.refuse = true;
    node.world.item(session, first);
    node.world.lane.refuse = false;
    node.world.release();
    assert_eq!(node.received(client), ["update s"]);
    // After a publish error, the client would not resend this message.
    assert_eq!(node.ask(client, &publish(&[(3, "c")])), NOTHING);
    node.expect(client, &declare("p"), Code::OK);
    node.ask(client, &publish(&[(1, "a"), (2, "b"), (3, "c")]));
    assert_eq!(node.contents(), ["0: a b c"]);
}

#[test]
fn refused_batch_of_an_unnamed_publisher_gets_errors() {
    let (mut node, client) = Node::start();
    node.expect(client, &publish(&[(1, "a")]), Code::NO_PUBLISHER);
    node.expect(client, &declare(""), Code::OK);
    node.world.lane.refuse = true;
    node.expect(client, &publish(&[(1, "a")]), Code::STREAM_UNAVAILABLE);
}

#[test]
fn sub_batch_has_one_id_and_an_offset_per_message() {
    let (mut node, client) = Node::start();
    node.expect(client, &declare("p"), Code::OK);
    let mut buffer = Vec::new();
    let batch = SubBatch::pack(Compression::Gzip, &[b"a", b"b"], &mut buffer).expect("fits");
    let twice = |it| Frame::Publish {
        publisher: 0,
        entries: vec![(1, Entry::SubBatch(it)); 2],
    };
    assert_eq!(node.ask(client, &twice(batch)), ["confirm [1, 1]"]);
    assert_eq!(node.contents(), ["0: a b"]);
    let huge = SubBatch {
        size: 1 << 30,
        ..batch
    };
    let after = node.expect(client, &twice(huge), Code::PRECONDITION_FAILED);
    assert_eq!(after[1..], ["update s"]);
}

#[test]
fn large_frame_that_waits_for_its_own_batches_is_stored_once() {
    let (mut node, _) = Node::start();
    node.world.endpoint_options().in_flight_bytes_max = 100_000;
    let client = node.client("guest");
    node.expect(client, &declare(""), Code::OK);
    let body = "x".repeat(300_000);
    for piece in encode(&publish(&[(1, &body), (2, &body)])).chunks(50_000) {
        node.world.bytes(client, piece);
    }
    assert_eq!(node.received(client), ["confirm [1]", "confirm [2]"]);
    assert_eq!(
        node.contents(),
        [format!("0: {body}"), format!("1: {body}")]
    );
}

#[test]
fn alarm_holds_publishes_but_not_credit() {
    let (mut node, client) = Node::start();
    node.expect(client, &declare(""), Code::OK);
    node.ask(client, &publish(&[(1, "a")]));
    assert_eq!(
        node.expect(client, &subscribe("s", 0, &[]), Code::OK),
        NOTHING
    );
    node.world
        .event(client, Event::Blocked(Some("low on memory".into())));
    assert_eq!(node.ask(client, &publish(&[(2, "b")])), NOTHING);
    node.world.wait_ms(300);
    assert_eq!(node.ask(client, &credit(1)), ["0: a"]);
    node.world.event(client, Event::Blocked(None));
    assert_eq!(node.received(client), ["confirm [2]"]);
}

#[test]
fn message_rate_pauses_a_frame_between_its_entries() {
    let (mut node, _) = Node::start();
    Periods::start(&mut node.world, Quota::Messages, Some(10));
    let client = node.client("guest");
    node.expect(client, &declare(""), Code::OK);
    let confirms = node.ask(client, &publish(&[(7, "m"); 500])).concat();
    assert!(
        (1..100).contains(&confirms.matches('7').count()),
        "{confirms}"
    );
    node.world.wait_ms(1000);
    assert!(node.received(client)[0].starts_with("confirm"));
}

#[test]
fn publish_waits_for_the_registration_of_its_name() {
    let (mut node, client) = Node::start();
    node.world.hold = true;
    node.ask(client, &declare("p"));
    node.ask(client, &publish(&[(1, "a")]));
    assert!(node.world.unread(client) > 0);
    node.world.release();
    assert_eq!(node.received(client)[1..], ["confirm [1]"]);
}

#[test]
fn repeated_declaration_replaces_a_publisher_until_it_has_published() {
    for name in ["p", ""] {
        let (mut node, client) = Node::start();
        node.expect(client, &declare(name), Code::OK);
        node.expect(client, &declare("other"), Code::PRECONDITION_FAILED);
        node.expect(client, &declare(name), Code::OK);
        assert_eq!(node.ask(client, &publish(&[(1, "a")])), ["confirm [1]"]);
        node.expect(client, &declare(name), Code::PRECONDITION_FAILED);
    }
}

#[test]
fn new_id_takes_over_a_name_only_from_a_repeated_declaration() {
    let (mut node, client) = Node::start();
    let with_new_id = Frame::DeclarePublisher {
        id: 2,
        publisher: 1,
        name: "p",
        stream: "s",
    };
    node.world.hold = true;
    assert_eq!(node.ask(client, &declare("p")), NOTHING);
    node.expect(client, &with_new_id, Code::PRECONDITION_FAILED);
    assert_eq!(node.ask(client, &declare("p")), NOTHING);
    assert_eq!(node.ask(client, &with_new_id), NOTHING);
    node.world.release();
    let responses = node.received(client);
    assert!(has_code(&responses, Code::STREAM_UNAVAILABLE));
    assert!(has_code(&responses[2..], Code::OK), "{responses:?}");
    node.expect(client, &publish(&[(1, "a")]), Code::NO_PUBLISHER);
}

#[test]
fn named_publisher_ends_only_if_it_cannot_renew_its_name() {
    for (is_partitioned, expected) in [(false, "confirm [1]"), (true, "update s")] {
        let (mut node, client) = Node::start();
        node.expect(client, &declare("p"), Code::OK);
        node.world.hold = is_partitioned;
        for _ in 0..7 {
            node.world.wait_ms(PRODUCER_RETENTION_MILLIS / 7);
        }
        node.world.release();
        assert_eq!(node.ask(client, &publish(&[(1, "a")]))[0], expected);
    }
}

#[test]
fn named_publisher_cannot_skip_messages_that_a_permission_has_refused() {
    let (mut node, _) = Node::start();
    node.world.user("ann", "^s$");
    let client = node.client("ann");
    node.expect(client, &declare("p"), Code::OK);
    node.world.user("ann", "^other$");
    let after = node.expect(client, &publish(&[(1, "a")]), Code::ACCESS_REFUSED);
    assert_eq!(after, ["update s"]);
    node.world.user("ann", "^s$");
    node.expect(client, &publish(&[(2, "b")]), Code::NO_PUBLISHER);
}

fn publisher_of_small_messages(name: &str) -> (Node, usize) {
    let (mut node, _) = Node::start();
    node.world.endpoint_options().max_message_size = 4;
    let client = node.client("guest");
    node.expect(client, &declare(name), Code::OK);
    (node, client)
}

const WITH_OVERSIZED: [(u64, &str); 3] = [(1, "a"), (2, "large"), (3, "c")];

#[test]
fn named_publisher_cannot_skip_an_oversized_message() {
    for messages in [&WITH_OVERSIZED[..2], &WITH_OVERSIZED[..]] {
        let (mut node, client) = publisher_of_small_messages("p");
        let after = node.expect(client, &publish(messages), Code::PRECONDITION_FAILED);
        assert_eq!(after[messages.len() - 2..], ["update s"]);
        node.expect(client, &publish(&[(4, "d")]), Code::NO_PUBLISHER);
        node.expect(client, &declare("p"), Code::OK);
        node.ask(client, &publish(&[(1, "a"), (2, "b"), (3, "c")]));
        assert_eq!(node.contents(), ["0: a b c"]);
    }
}

#[test]
fn unnamed_publisher_continues_after_an_oversized_message() {
    let (mut node, client) = publisher_of_small_messages("");
    let after = node.expect(client, &publish(&WITH_OVERSIZED), Code::PRECONDITION_FAILED);
    assert_eq!(after, ["confirm [1, 3]"]);
}
