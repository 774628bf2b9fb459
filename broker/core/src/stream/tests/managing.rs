//! Creating and deleting streams and super streams.

use warren_cluster_core::ids::ShardId;

use super::{Code, Frame, Node, create, create_super_stream, declare, subscribe};
use crate::amqp091::tests::quotas::Periods;
use crate::definitions::Quota;
use crate::definitions::shard_choice::{QueueShards, ShardChooser};

/// Three nodes, whose shards are all available or all unavailable.
struct ThreeNodes(bool);

impl QueueShards for ThreeNodes {
    fn chooser(&self, turn: u64) -> ShardChooser {
        2_u32.chooser(turn)
    }

    fn is_available(&self, _: ShardId) -> bool {
        self.0
    }

    fn nodes(&self) -> usize {
        3
    }
}

#[test]
fn metadata_lists_a_replica_per_other_node_unless_the_stream_is_unavailable() {
    let (mut node, client) = Node::start();
    let streams = vec!["s"];
    let metadata = Frame::Metadata { id: 1, streams };
    node.world.shards = Box::new(ThreeNodes(true));
    assert!(node.ask(client, &metadata)[0].contains(r#"("s", Code(1), 0, [1, 2])"#));
    node.world.shards = Box::new(ThreeNodes(false));
    for request in [metadata, declare(""), subscribe("s", 1, &[])] {
        node.expect(client, &request, Code::STREAM_UNAVAILABLE);
    }
}

#[test]
fn create_and_delete_distinguish_their_errors() {
    let (mut node, client) = Node::start();
    let limit = [("max-length-bytes", "1000")];
    for (frame, code) in [
        (create("s", &[]), Code::STREAM_EXISTS),
        (create("s", &limit), Code::PRECONDITION_FAILED),
        (
            create("t", &[("max-age", "soon")]),
            Code::PRECONDITION_FAILED,
        ),
        (create("t", &limit), Code::OK),
        (create("", &[]), Code::PRECONDITION_FAILED),
        (
            Frame::Delete {
                id: 1,
                stream: "q1",
            },
            Code::NO_STREAM,
        ),
    ] {
        node.expect(client, &frame, code);
    }
}

#[test]
fn deletion_reaches_idle_publishers_and_consumers() {
    let (mut node, client) = Node::start();
    let [publisher, consumer] = ["guest"; 2].map(|it| node.client(it));
    node.expect(publisher, &declare(""), Code::OK);
    node.expect(consumer, &subscribe("s", 0, &[]), Code::OK);
    node.world.wait_ms(61_000);
    node.expect(client, &Frame::Delete { id: 1, stream: "s" }, Code::OK);
    assert_eq!(node.received(publisher), ["update s"]);
    assert_eq!(node.received(consumer), ["update s"]);
}

#[test]
fn super_stream_is_created_whole_with_ordered_partitions_in_different_shards() {
    let (mut node, client) = Node::start();
    let list = Frame::Partitions { id: 1, name: "x" };
    node.expect(
        client,
        &create_super_stream(["z", "s"]),
        Code::STREAM_EXISTS,
    );
    node.expect(
        client,
        &create_super_stream(["z", "amq.a"]),
        Code::PRECONDITION_FAILED,
    );
    node.expect(client, &list, Code::NO_STREAM);
    node.expect(client, &create_super_stream(["z", "a"]), Code::OK);
    assert!(node.ask(client, &list)[0].contains(r#"["z", "a"]"#));
    let route = Frame::Route {
        id: 1,
        routing_key: "eu",
        name: "x",
    };
    assert!(node.ask(client, &route)[0].contains(r#"["a"]"#));
    let vhost = node.world.topology.vhost("/").expect("exists");
    let shards = [b"z", b"a"].map(|it| vhost.queue(it).expect("exists").row.shard);
    assert_ne!(shards[0], shards[1]);
    let delete = Frame::DeleteSuperStream { id: 1, name: "x" };
    node.expect(client, &delete, Code::OK);
    node.expect(client, &delete, Code::NO_STREAM);
    node.expect(client, &create("z", &[]), Code::OK);
}

#[test]
fn repeated_creations_and_deletions_wait_until_the_first_has_propagated() {
    let (mut node, client) = Node::start();
    let delete_super_stream = Frame::DeleteSuperStream { id: 1, name: "x" };
    for (frame, code) in [
        (create("t", &[]), Code::STREAM_EXISTS),
        (Frame::Delete { id: 1, stream: "t" }, Code::NO_STREAM),
        (create_super_stream(["a", "b"]), Code::STREAM_EXISTS),
        (delete_super_stream, Code::NO_STREAM),
    ] {
        node.expect(client, &frame, Code::OK);
        node.world.delay_propagation();
        assert!(node.ask(client, &frame).is_empty());
        node.world.release();
        assert!(super::has_code(&node.received(client), code));
    }
}

#[test]
fn each_part_of_a_super_stream_counts_as_a_declaration() {
    let (mut node, _) = Node::start();
    Periods::start(&mut node.world, Quota::Declarations, Some(1));
    let client = node.client("guest");
    node.expect(client, &create_super_stream(["a", "b"]), Code::OK);
    assert!(node.ask(client, &create("t", &[])).is_empty());
    node.world.wait_ms(3_000);
    assert!(node.received(client).is_empty());
    node.world.wait_ms(2_000);
    assert!(super::has_code(&node.received(client), Code::OK));
}
