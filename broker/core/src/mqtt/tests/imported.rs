//! Sessions whose queues come from RabbitMQ's definitions.

use super::rig::*;
use crate::amqp091::tests::unsent;
use crate::definitions::mqtt::StoreLayout;
use crate::definitions::shard_choice::QueueShards as _;

const QUEUE: &str = "mqtt-subscription-cqos1";

/// A node with RabbitMQ's queues for subscriptions to `zero` at QoS 0 and to `one` at QoS 1.
fn rig(is_misplaced: bool) -> Rig {
    let mut rig = Rig::new();
    let shard = 2_u32
        .chooser(0)
        .of_session("/", StoreLayout::Narrow, b"c")
        .0;
    for (queue, key) in [("mqtt-subscription-cqos0", "zero"), (QUEUE, "one")] {
        rig.world
            .queue(queue, if is_misplaced { 3 - shard } else { shard });
        rig.world.bind("amq.topic", queue, key);
    }
    rig
}

#[test]
fn session_has_the_subscriptions_of_both_queues() {
    let mut rig = rig(false);
    let client = rig.open(persistent("c"));
    rig.inject(&[message("one", "x", 1), message("zero", "y", 1)]);
    rig.expect(client, &["CONNACK present", "one=x q1 #1", "zero=y"]);
    assert_eq!(rig.queues_and_bindings(), (1, 2));
}

#[test]
fn empty_queue_in_another_shard_is_replaced_by_a_new_session() {
    let mut rig = rig(true);
    rig.subscriber(persistent("c"), "t", 1);
    assert_eq!(rig.queues_and_bindings(), (1, 1));
}

#[test]
fn messages_in_another_shard_are_deleted_only_by_a_clean_start() {
    let mut rig = rig(true);
    rig.inject(&[message("one", "x", 1)]);
    let client = rig.open(persistent("c"));
    assert!(rig.failure(client).contains("not empty"));
    assert_eq!(rig.queues_and_bindings(), (1, 1));
    rig.connect(clean(V5, "c"));
    assert_eq!(rig.queues_and_bindings(), (0, 0));
}

#[test]
fn quorum_queue_counts_only_sent_messages_after_a_disconnect() {
    let mut rig = Rig::new();
    // The queue's first message is transient, so it is settled when it is sent.
    rig.world = unsent::world_with_retries(QUEUE);
    rig.world.bind("amq.topic", QUEUE, "one");
    let client = rig.open(persistent("c"));
    rig.inject(&[message("one", "x", 1)]);
    let first = format!("{QUEUE}=sent");
    rig.expect(client, &["CONNACK present", &first, "one=x q1 #2"]);
    unsent::assert_only_sent_message_counts(&mut rig.world, QUEUE, false, |world| {
        world.disconnect(client);
    });
}
