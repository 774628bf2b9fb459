//! Transactions.

use super::*;
use crate::endpoint::event::Event;

const BEGIN: &str = "BEGIN|transaction:t";
const SEND: &str = "SEND|transaction:t|destination:q2||out";
const COMMIT: &str = "COMMIT|transaction:t|receipt:c";

/// A client whose open transaction acknowledges a message of q1 and sends one to q2.
fn forwarding(node: &mut Node) -> usize {
    let client = node.client();
    node.ask(client, &["SEND|destination:q1||in"]);
    let message = node.one(client, "SUBSCRIBE|destination:q1|ack:client");
    let ack = format!("ACK|transaction:t|receipt:a|id:{}", header(&message, "ack"));
    assert_eq!(node.brief(client, &[BEGIN, SEND, &ack]), ["receipt a"]);
    assert_eq!(node.drain("q2"), NOTHING);
    client
}

#[test]
fn only_a_successful_commit_takes_effect() {
    let invalid = "SEND|transaction:t|destination:/x";
    for (frames, is_refused, reply, lengths) in [
        (&[COMMIT][..], false, "receipt c", [0, 1]),
        (&[COMMIT], true, "error Message refused", [1, 0]),
        (
            &["ABORT|transaction:t|receipt:a"],
            false,
            "receipt a",
            [1, 0],
        ),
        (
            &["UNSUBSCRIBE|destination:q1", COMMIT],
            false,
            "error Bad transaction",
            [1, 0],
        ),
        (
            &[invalid, COMMIT],
            false,
            "error Unknown destination",
            [1, 0],
        ),
    ] {
        let mut node = Node::new();
        let client = forwarding(&mut node);
        node.lane.refuse = is_refused;
        assert_eq!(node.brief(client, frames), [reply]);
        assert_eq!(
            node.typed::<StompSession>(client)
                .client
                .buffered
                .transaction_bytes,
            0
        );
        node.disconnect(client);
        assert_eq!(["q1", "q2"].map(|it| node.drain(it).len()), lengths);
    }
}

#[test]
fn commit_waits_for_flow_control_and_publishes_each_message_once() {
    let mut node = Node::new();
    node.endpoint_options().in_flight_bytes_max = 1;
    let client = forwarding(&mut node);
    node.ask(client, &[SEND, SEND]);
    node.event(client, Event::Blocked(Some("low on memory".into())));
    assert_eq!(node.ask(client, &[COMMIT]), NOTHING);
    node.event(client, Event::Blocked(None));
    assert_eq!(node.brief(client, &[]), ["receipt c"]);
    assert_eq!(node.drain("q2"), ["out"; 3]);
}

#[test]
fn transaction_beyond_the_memory_limit_closes_the_connection() {
    let mut node = Node::new();
    node.options.transaction_bytes_max = 1000;
    let client = forwarding(&mut node);
    assert_eq!(
        node.brief(client, &[SEND; 10]),
        ["error precondition_failed"]
    );
}

#[test]
fn cumulative_acknowledgements_of_a_transaction_may_overlap() {
    let mut node = Node::new();
    let client = node.client();
    node.ask(client, &["SEND|destination:q1||in"; 2]);
    let messages = node.ask(client, &["SUBSCRIBE|destination:q1|ack:client"]);
    let ack = |at: usize| format!("ACK|transaction:t|id:{}", header(&messages[at], "ack"));
    assert_eq!(
        node.brief(client, &[BEGIN, &ack(1), &ack(0), COMMIT]),
        ["receipt c"]
    );
    node.disconnect(client);
    assert_eq!(node.drain("q1"), NOTHING);
}

#[test]
fn commit_replaces_a_message_of_a_deduplicating_queue() {
    let once = warren_protocol::FieldTable::new().with("x-message-deduplication", true);
    let mut node = Node::new();
    (*node, _) = crate::amqp091::tests::dead_letters::world(&[("jobs", once)]);
    let version = crate::shard::command::SUPERSEDE_SINCE;
    node.topology.set_cluster_version(version);
    let client = node.client();
    let send = "SEND|destination:jobs|x-deduplication-header:a";
    node.ask(client, &[&format!("{send}||first")]);
    let message = node.one(client, "SUBSCRIBE|destination:jobs|ack:client");
    let ack = format!("ACK|transaction:t|id:{}", header(&message, "ack"));
    let again = format!("{send}|transaction:t||second");
    node.ask(client, &[BEGIN, &again, &ack, COMMIT]);
    node.disconnect(client);
    assert_eq!(node.drain("jobs"), ["second"]);
}
