//! Tests a store of which some messages go to an unreachable shard.

use warren_cluster_core::ids::ShardId;

use super::*;
use crate::shard::command::{Target, encode_enqueue};

const HEALTHY: ShardId = ShardId(8);
const UNREACHABLE: ShardId = ShardId(9);
/// These two publishers share the 16 bits that a store keeps per message.
const STUCK: u64 = 1;
const OTHER: u64 = 2;

/// Routes every message to a healthy shard, and topics below `bad` also to the unreachable one.
struct Node {
    stores: Stores,
    is_bound: bool,
    /// The batches that the unreachable shard has not answered. `None` once it is back.
    unanswered: Option<Vec<u32>>,
    /// The bodies that the healthy shard has stored.
    arrived: Vec<String>,
}

impl Node {
    /// The store has more messages for the unreachable shard than its outbox takes.
    fn stalled() -> Self {
        let mut node = Self {
            stores: Stores::new(),
            is_bound: true,
            unanswered: Some(Vec::new()),
            arrived: Vec::new(),
        };
        for value in 0..200 {
            node.publish(STUCK, "bad", &value.to_string());
            node.pass(100);
        }
        assert!((1..200).contains(&node.arrived.len()));
        node
    }

    fn publish(&mut self, publisher: u64, topic: &str, body: &str) {
        let mut native = Vec::new();
        let part = MqttPart {
            retain: true,
            publisher,
            topic: topic.as_bytes(),
            rest: b"rest",
        };
        part.encode(&mut native);
        let parts = MessageParts {
            routing_key: topic.as_bytes(),
            native: &native,
            body: body.as_bytes(),
            ..MessageParts::default()
        };
        self.stores
            .offer(|out| encode_enqueue(out, &[RETAINED], None, &parts));
        self.pass(0);
    }

    fn pass(&mut self, millis: u64) {
        self.stores.rig.pass(millis);
        while self.stores.round_trip() {
            for dead in std::mem::take(&mut self.stores.unrouted) {
                self.route(&dead);
            }
            for effect in std::mem::take(&mut self.stores.others) {
                let Effect::DeadLetters {
                    to, batch, letters, ..
                } = effect
                else {
                    continue;
                };
                if to == HEALTHY {
                    self.arrived
                        .extend(letters.iter().map(|it| body(&it.message)));
                }
                match self.unanswered.as_mut().filter(|_| to == UNREACHABLE) {
                    Some(unanswered) => unanswered.push(batch),
                    None => self.stores.rig.input(Input::Forwarded {
                        batch,
                        stored: true,
                    }),
                }
            }
        }
    }

    fn route(&mut self, dead: &DeadMessage) {
        let is_bad = parts(&dead.message).routing_key.starts_with(b"bad") && self.is_bound;
        let shards = [HEALTHY].into_iter().chain(is_bad.then_some(UNREACHABLE));
        self.stores.rig.input(Input::Route {
            queue: dead.queue,
            message: dead.id,
            head: vec![0; 60_000].into(),
            to: shards.map(|it| (Target::from(it), vec![QUEUE])).collect(),
            dropped: 0,
        });
    }

    fn recover(&mut self) {
        for batch in self.unanswered.take().unwrap_or_default() {
            self.stores.rig.input(Input::Forwarded {
                batch,
                stored: true,
            });
        }
        self.pass(0);
        self.pass(200);
    }

    fn is_flushed(&mut self, publisher: u64) -> bool {
        self.stores
            .request(RETAINED, publisher, MqttRequest::Flush { publisher });
        self.stores.reply(publisher) == Some(MqttReply::Done)
    }
}

#[test]
fn publisher_of_another_topic_passes_the_messages_for_an_unreachable_shard() {
    let mut node = Node::stalled();
    node.publish(OTHER, "good", "passes");
    assert_eq!(node.arrived.last().expect("has messages"), "passes");
    assert!(node.is_flushed(OTHER) && !node.is_flushed(STUCK));
}

#[test]
fn waiting_messages_keep_the_order_of_each_topic_and_publisher() {
    for is_unbound in [false, true] {
        let mut node = Node::stalled();
        let before = node.arrived.len();
        node.publish(STUCK, "a", "200");
        node.publish(OTHER, "a", "201");
        node.publish(OTHER, "b", "202");
        node.pass(200);
        assert_eq!(node.arrived.len(), before);
        node.is_bound = !is_unbound;
        node.publish(3, "b", "203");
        match is_unbound {
            true => node.pass(200),
            false => node.recover(),
        }
        assert_eq!(
            node.arrived,
            Vec::from_iter((0..204).map(|it| it.to_string()))
        );
        assert_eq!(node.is_flushed(STUCK), !is_unbound);
    }
}

#[test]
fn messages_of_many_waiting_publishers_all_follow_the_recovery_of_their_target() {
    let mut node = Node::stalled();
    (10..40).for_each(|publisher| node.publish(publisher, &format!("bad/{publisher}"), "x"));
    node.recover();
    assert_eq!(node.arrived.len(), 230);
}
