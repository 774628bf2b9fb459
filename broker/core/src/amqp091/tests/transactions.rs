//! Transactions that acknowledge one message and publish another.

use warren_protocol::methods::{BasicAck, ChannelCloseOk, ChannelOpen, TxCommit, TxSelect};
use warren_protocol::{FieldTable, Properties};

use super::dead_letters::{get, world};
use super::delivery_order::quorum;
use super::world::{World, publish_frames};
use crate::shard::command::SUPERSEDE_SINCE;

const COMMITTED: [&str; 1] = ["1 tx.commit-ok()"];

fn publish(world: &mut World, client: usize, queue: &str) {
    let headers = FieldTable::new().with("x-deduplication-header", "job");
    let properties = Properties::EMPTY.edit().headers_from(&headers).finish();
    let properties = Properties::from_raw(&properties);
    world.bytes(client, &publish_frames(1, "", queue, properties, b"work"));
}

/// Takes a message of `in` on a new channel, and commits its acknowledgement with a publish.
fn forward(world: &mut World, client: usize, to: &str) -> Vec<String> {
    world.send(client, 1, TxSelect);
    assert!(get(world, client, "in").is_some());
    let ack = BasicAck {
        delivery_tag: 1,
        multiple: false,
    };
    world.send(client, 1, ack);
    publish(world, client, to);
    world.send(client, 1, TxCommit);
    world.said(client)
}

fn count(world: &mut World, queue: &str) -> usize {
    let client = world.connect();
    std::iter::from_fn(|| get(world, client, queue)).count()
}

#[test]
fn commit_that_ends_before_its_publish_is_stored_keeps_the_acknowledged_message() {
    let (mut world, client) = world(&[("in", FieldTable::new())]);
    publish(&mut world, client, "in");
    world.is_disk_full = true;
    assert!(forward(&mut world, client, "q2").is_empty());
    world.disconnect(client);
    world.waiting.clear();
    assert_eq!([count(&mut world, "in"), count(&mut world, "q2")], [1, 0]);
}

#[test]
fn refused_commits_keep_the_acknowledged_message_beyond_its_delivery_limit() {
    let full = FieldTable::new().with("x-overflow", "reject-publish");
    let (mut world, client) = world(&[
        ("in", quorum().with("x-delivery-limit", 1)),
        ("out", full.with("x-max-length", 0)),
    ]);
    publish(&mut world, client, "in");
    for _ in 0..3 {
        let said = forward(&mut world, client, "out");
        assert!(said[0].contains("partial tx completion"), "{said:?}");
        world.send(client, 1, ChannelCloseOk);
        world.send(client, 1, ChannelOpen);
    }
    assert_eq!(forward(&mut world, client, "q2"), COMMITTED);
    assert_eq!([count(&mut world, "in"), count(&mut world, "q2")], [0, 1]);
}

#[test]
fn commit_replaces_a_message_of_a_deduplicating_queue() {
    for version in [SUPERSEDE_SINCE - 1, SUPERSEDE_SINCE] {
        let once = FieldTable::new().with("x-message-deduplication", true);
        let (mut world, client) = world(&[("in", once)]);
        world.topology.set_cluster_version(version);
        publish(&mut world, client, "in");
        assert_eq!(forward(&mut world, client, "in"), COMMITTED);
        let other = world.connect();
        publish(&mut world, other, "in");
        assert_eq!(count(&mut world, "in"), 1, "the new message is an original");
    }
}

#[test]
fn repeating_an_interrupted_replacement_leaves_one_message() {
    let once = FieldTable::new().with("x-message-deduplication", true);
    let (mut world, client) = world(&[("in", once)]);
    world.topology.set_cluster_version(SUPERSEDE_SINCE);
    publish(&mut world, client, "in");
    world.is_disk_full = true;
    assert!(forward(&mut world, client, "in").is_empty());
    world.disconnect(client);
    world.is_disk_full = false;
    world.release();
    let client = world.connect();
    assert_eq!(forward(&mut world, client, "in"), COMMITTED);
    assert_eq!(count(&mut world, "in"), 1);
}

#[test]
fn refused_commit_to_another_queue_keeps_the_id_of_its_input() {
    let once = FieldTable::new().with("x-message-deduplication", true);
    let full = FieldTable::new().with("x-overflow", "reject-publish");
    let (mut world, client) = world(&[("in", once), ("out", full.with("x-max-length", 0))]);
    world.topology.set_cluster_version(SUPERSEDE_SINCE);
    publish(&mut world, client, "in");
    assert!(forward(&mut world, client, "out")[0].contains("partial tx completion"));
    world.disconnect(client);
    let client = world.connect();
    publish(&mut world, client, "in");
    assert_eq!(count(&mut world, "in"), 1);
}
