//! Subscriptions and acknowledgements.

use super::*;
use crate::amqp091::tests::external::{answer, remote_user, review};
use crate::amqp091::tests::unsent;
use crate::definitions::{TopicPermissionKey, TopicPermissionRow};
use crate::endpoint::event::Event;
use crate::operations::cleanups::Cleanup;

#[test]
fn cumulative_ack_covers_only_its_own_subscription() {
    for (mode, left) in [("client", &["c"][..]), ("client-individual", &["a", "c"])] {
        let mut node = Node::new();
        let client = node.client();
        node.ask(
            client,
            &[
                "SEND|destination:q2||other",
                "SUBSCRIBE|id:0|destination:q2|ack:client",
            ],
        );
        node.ask(
            client,
            &[
                "SEND|destination:q1||a",
                "SEND|destination:q1||b",
                "SEND|destination:q1||c",
            ],
        );
        let messages = node.ask(
            client,
            &[&format!("SUBSCRIBE|id:1|destination:q1|ack:{mode}")],
        );
        let ack = format!("ACK|id:{}", header(&messages[1], "ack"));
        assert_eq!(
            node.brief(client, &[&ack, &ack]),
            ["error precondition_failed"]
        );
        assert_eq!(node.drain("q1"), left);
        assert_eq!(node.drain("q2"), ["other"]);
    }
}

#[test]
fn nack_requeues_or_rejects_within_the_prefetch_limit() {
    let mut node = Node::new();
    let client = node.client_with("accept-version:1.1");
    node.ask(
        client,
        &["SEND|destination:q1||a", "SEND|destination:q1||b"],
    );
    let nack = |message: &str| format!("NACK|message-id:{}", header(message, "message-id"));
    let first = node.one(
        client,
        "SUBSCRIBE|id:a\\cb|destination:q1|ack:client|prefetch-count:1",
    );
    let again = node.one(client, &nack(&first));
    assert_eq!((body(&again), header(&again, "redelivered")), ("a", "true"));
    assert_eq!(
        node.brief(client, &[&(nack(&again) + "|requeue:false")]),
        ["b"]
    );
    assert_eq!(
        node.brief(client, &["UNSUBSCRIBE|id:a\\cb|receipt:1"]),
        ["receipt 1"]
    );
    assert_eq!(node.drain("q1"), ["b"]);
}

#[test]
fn unsubscribe_writes_automatically_acknowledged_messages_before_its_receipt() {
    let mut node = Node::new();
    let client = node.client();
    node.ask(client, &["SUBSCRIBE|id:1|destination:q1"]);
    node.hold = true;
    node.ask(client, &["SEND|destination:q1||a"]);
    node.ask(
        client,
        &["UNSUBSCRIBE|id:1|receipt:1", "DISCONNECT|receipt:2"],
    );
    node.release();
    assert_eq!(node.brief(client, &[]), ["a", "receipt 1", "receipt 2"]);
}

#[test]
fn queue_of_a_topic_subscription_is_deleted_when_the_client_unsubscribes() {
    let mut node = Node::new();
    let client = node.client();
    for mode in ["auto", "client"] {
        node.ask(
            client,
            &[&format!("SUBSCRIBE|id:1|destination:/topic/a|ack:{mode}")],
        );
        assert!(node.cleanups.is_empty());
        assert_eq!(node.ask(client, &["UNSUBSCRIBE|id:1"]), NOTHING);
        let Some(Cleanup::Remove { queue, .. }) = node.cleanups.pop() else {
            panic!("the queue stays with ack:{mode}");
        };
        let queue = node.topology.queue(queue).expect("still has its row");
        assert!(queue.name.starts_with(b"stomp-subscription-"));
    }
}

#[test]
fn queue_that_is_declared_after_its_connection_ended_is_deleted() {
    let mut node = Node::new();
    let client = node.client();
    node.hold = true;
    node.ask(client, &["SUBSCRIBE|destination:/topic/a"]);
    node.disconnect(client);
    assert!(!node.session(client).is_over());
    node.release();
    assert!(node.session(client).is_over() && !node.has_queue("stomp-subscription-"));
}

#[test]
fn durable_subscription_has_rabbitmqs_name_and_keeps_messages_until_it_is_deleted() {
    const SUBSCRIBE: &str = "SUBSCRIBE|id:my-id|destination:/topic/d.x|durable:true|\
                             auto-delete:false";
    let mut node = Node::new();
    let [first, second, third] = [(); 3].map(|()| node.client());
    node.ask(first, &[SUBSCRIBE, "DISCONNECT"]);
    assert!(node.has_queue("stomp-subscription-g6EPO_lBksP-XmBm1PZOtw"));
    node.ask(second, &["SEND|destination:/topic/d.x||a"]);
    assert_eq!(node.brief(second, &[SUBSCRIBE]), ["a"]);
    node.ask(third, &[SUBSCRIBE]);
    assert_eq!(
        node.brief(second, &["UNSUBSCRIBE|id:my-id|durable:true|receipt:1"]),
        ["receipt 1"]
    );
    assert!(!node.has_queue("stomp-subscription-"));
    assert_eq!(
        node.brief(third, &[]),
        ["error Server cancelled subscription"]
    );
}

#[test]
fn stream_is_read_from_the_requested_offset() {
    let mut node = Node::new();
    let client = node.client();
    node.ask(
        client,
        &[
            "SEND|destination:s|x-queue-type:stream||a",
            "SEND|destination:s||b",
        ],
    );
    let message = node.one(
        client,
        "SUBSCRIBE|destination:s|ack:client|prefetch-count:5|x-stream-offset:offset=1",
    );
    assert_eq!(
        (body(&message), header(&message, "x-stream-offset")),
        ("b", "1")
    );
}

#[test]
fn lost_permission_closes_a_subscriber() {
    let mut node = Node::new();
    let client = node.client();
    node.ask(client, &["SUBSCRIBE|destination:q1"]);
    node.user("guest", "^q2$");
    assert_eq!(node.brief(client, &[]), ["error access_refused"]);
}

#[test]
fn lost_permission_for_its_exchange_or_topic_closes_a_subscriber() {
    for (destination, expected) in [
        ("q1", ""),
        ("/topic/open", ""),
        ("/exchange/amq.direct/secret", ""),
        ("/topic/secret", "error access_refused"),
        ("/exchange/amq.topic/secret", "error access_refused"),
        ("/exchange/amq.fanout", "error access_refused"),
    ] {
        let mut node = Node::new();
        let client = node.client();
        let subscribe = format!("SUBSCRIBE|id:0|destination:{destination}|receipt:s");
        assert_eq!(node.brief(client, &[&subscribe]), ["receipt s"]);
        node.user("guest", "gen|stomp|q1|topic|direct");
        let key = TopicPermissionKey {
            user: "guest",
            vhost: "/",
            exchange: b"amq.topic",
        };
        let row = TopicPermissionRow {
            write: String::new(),
            read: "^open$".to_owned(),
        };
        node.put(key.encode(), row.encode());
        let replies = node.brief(client, &[]);
        assert_eq!(replies.concat(), expected, "{destination}");
    }
}

#[test]
fn unwritten_delivery_that_a_leader_took_back_is_marked_as_redelivered() {
    let mut node = Node::new();
    let client = node.client();
    node.ask(client, &["SUBSCRIBE|destination:q1|ack:client"]);
    node.hold = true;
    node.ask(client, &["SEND|destination:q1"]);
    let (id, batch) = node.waiting.pop_front().expect("has a batch");
    node.item(id, batch);
    node.event(client, Event::DeliveriesRequeued);
    assert_eq!(header(&node.ask(client, &[])[0], "redelivered"), "true");
}

#[test]
fn ended_subscription_counts_only_sent_messages() {
    for ending in ["forced", "lost", "unsubscribed"] {
        let mut node = Node::new();
        node.world = unsent::world_with_retries("q");
        let client = node.client();
        let subscribe = "SUBSCRIBE|id:1|destination:/amq/queue/q|ack:client";
        assert_eq!(node.brief(client, &[subscribe]), ["sent"]);
        let end = |world: &mut World| match ending {
            "forced" => unsent::force_close(world, client),
            "lost" => world.disconnect(client),
            _ => world.bytes(client, encode("UNSUBSCRIBE|id:1").as_bytes()),
        };
        unsent::assert_only_sent_message_counts(&mut node.world, "q", ending == "lost", end);
    }
}

#[test]
fn review_closes_the_subscriber_of_a_denied_topic() {
    let mut node = Node::new();
    let client = node.socket(|_| {});
    node.session(client).trust(remote_user());
    for frame in [
        "CONNECT|accept-version:1.2",
        "SUBSCRIBE|id:0|destination:/topic/t|receipt:s",
    ] {
        node.ask(client, &[frame]);
        answer(&mut node, client, Some(true));
    }
    review(&mut node, client, "other");
    assert_eq!(node.brief(client, &[]), ["receipt s"]);
    review(&mut node, client, "t");
    assert_eq!(node.brief(client, &[]), ["error access_refused"]);
}

#[test]
fn subscription_waits_until_an_existing_queue_has_propagated() {
    let mut node = Node::new();
    let client = node.client();
    node.delay_propagation();
    let subscribe = "SUBSCRIBE|destination:/queue/q1|receipt:s";
    assert_eq!(node.ask(client, &[subscribe]), NOTHING);
    node.release();
    assert_eq!(node.brief(client, &[]), ["receipt s"]);
}
