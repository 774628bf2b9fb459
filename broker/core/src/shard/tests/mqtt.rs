//! Tests MQTT's stores through a node's client of the shard.

mod blocked_targets;
mod retained;
mod sessions;

use bytes::{Bytes, BytesMut};
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::{NodeId, Seq};
use warren_cluster_core::machine::{Admission, ShardClient};
use warren_cluster_core::send_buffer::SendBuffer;

use crate::definitions::QueueOptions;
use crate::definitions::mqtt::{StoreOptions, client_hash};
use crate::ids::{MessageId, QueueId, SessionId, Token};
use crate::message::MessageParts;
use crate::message::native::MqttPart;
use crate::shard::backup::{MessageState, Restore, encode_restore};
use crate::shard::client::QueueClient;
use crate::shard::effect::{DeadMessage, Effect, Reply};
use crate::shard::input::Input;
use crate::shard::mqtt::{MqttInput, MqttReply, MqttRequest, Owner};
use crate::shard::rig::Rig;
use crate::shard::wire;

const SESSIONS: QueueId = QueueId(1);
const RETAINED: QueueId = QueueId(2);
const QUEUE: QueueId = QueueId(3);
const NODE: NodeId = NodeId(2);
const CLIENT: &[u8] = b"client";

/// A shard with both stores and a queue, and the node of all connections.
struct Stores {
    rig: Rig,
    client: QueueClient,
    tokens: u64,
    /// The replies that have reached connections, by the connection's number.
    replies: Vec<(u64, MqttReply)>,
    unrouted: Vec<DeadMessage>,
    others: Vec<Effect>,
}

fn owner(number: u64) -> Owner {
    let session = SessionId::new(NODE, number);
    Owner { session, nonce: 7 }
}

/// A message of [`CLIENT`], which is retained if it has a topic.
fn message(topic: &str, body: &str) -> Bytes {
    let (mut native, mut out) = (Vec::new(), BytesMut::new());
    let part = MqttPart {
        retain: !topic.is_empty(),
        publisher: client_hash(CLIENT),
        topic: topic.as_bytes(),
        rest: b"rest",
    };
    part.encode(&mut native);
    let parts = MessageParts {
        native: &native,
        body: body.as_bytes(),
        ..MessageParts::default()
    };
    parts.encode(&mut out);
    out.freeze()
}

fn parts(message: &[u8]) -> MessageParts<'_> {
    MessageParts::decode(message).expect("is a message")
}

fn body(message: &[u8]) -> String {
    String::from_utf8_lossy(parts(message).body).into_owned()
}

/// Encodes and decodes a value as a link does. Every truncation of a short one must be refused.
fn transmit<T, E>(
    encode: impl FnOnce(&mut SendBuffer),
    decode: impl Fn(&Bytes) -> Result<T, E>,
) -> T {
    let mut buffer = SendBuffer::default();
    encode(&mut buffer);
    let bytes = buffer.into_bytes();
    assert!((0..bytes.len().min(200)).all(|len| decode(&bytes.slice(..len)).is_err()));
    decode(&bytes).unwrap_or_else(|_| panic!("cannot decode {bytes:?}"))
}

impl Stores {
    fn new() -> Self {
        let mut stores = Self {
            rig: Rig::new(true),
            client: QueueClient::default(),
            tokens: 0,
            replies: Vec::new(),
            unrouted: Vec::new(),
            others: Vec::new(),
        };
        stores.limit(u64::MAX, u64::MAX);
        stores.rig.create(QUEUE, &QueueOptions::default());
        stores
    }

    fn limit(&mut self, messages: u64, bytes: u64) {
        for (store, options) in [
            (SESSIONS, StoreOptions::Sessions { limit: messages }),
            (RETAINED, StoreOptions::Retained { messages, bytes }),
        ] {
            let options = QueueOptions {
                mqtt_store: Some(options),
                ..QueueOptions::default()
            };
            self.rig.create(store, &options);
        }
    }

    fn send(&mut self, input: Input) {
        let input = self.client.send(Seq(1), input);
        self.rig.input(transmit(
            |out| wire::encode_input(&input, out),
            wire::decode_input,
        ));
    }

    fn request(&mut self, store: QueueId, connection: u64, request: MqttRequest) {
        self.tokens += 1;
        let (owner, token) = (owner(connection), Token(self.tokens));
        self.send(Input::Mqtt(Box::new(MqttInput {
            store,
            owner,
            token,
            request,
        })));
    }

    /// Commits, and passes the effects to the node. Returns whether there were any.
    fn round_trip(&mut self) -> bool {
        self.rig.commit();
        let (effects, mut inputs) = (std::mem::take(&mut self.rig.effects), Vec::new());
        for effect in &effects {
            if effect.session().is_some() {
                let one = std::slice::from_ref(effect);
                assert_eq!(
                    transmit(
                        |out| _ = wire::encode_effects(one, out),
                        wire::decode_effects
                    ),
                    one
                );
            }
            match effect.clone() {
                _ if !self.client.receive(effect, &mut inputs) => {}
                Effect::Reply {
                    reply: Reply::Mqtt(reply),
                    ..
                } if matches!(*reply, MqttReply::Ticket(_)) => {}
                Effect::Reply {
                    requester,
                    reply: Reply::Mqtt(reply),
                    ..
                } => {
                    self.replies
                        .push((requester.0 - owner(0).session.0, *reply));
                }
                Effect::RouteRequest(dead) => self.unrouted.push(dead),
                other => self.others.push(other),
            }
        }
        inputs.into_iter().for_each(|it| self.send(it));
        !effects.is_empty()
    }

    /// Runs until nothing happens, and takes the connection's latest reply.
    fn reply(&mut self, connection: u64) -> Option<MqttReply> {
        while self.round_trip() {}
        let at = self.replies.iter().rposition(|it| it.0 == connection)?;
        Some(self.replies.remove(at).1)
    }

    fn offer(&mut self, write: impl FnOnce(&mut BytesMut)) -> Admission {
        let mut batch = Batch::new(0);
        batch.push(write);
        let admission = self.rig.offer(batch);
        self.rig.commit();
        admission
    }

    /// Routes the messages that the stores publish, and returns their bodies.
    fn published(&mut self) -> Vec<String> {
        let mut bodies = Vec::new();
        while self.round_trip() || !self.unrouted.is_empty() {
            for dead in std::mem::take(&mut self.unrouted) {
                bodies.push(body(&dead.message));
                self.rig.input(Input::Route {
                    queue: dead.queue,
                    message: dead.id,
                    head: Bytes::new(),
                    to: [].into(),
                    dropped: 0,
                });
            }
        }
        bodies
    }

    /// Replaces the leader with a replica that has only a checkpoint.
    fn fail_over(&mut self) {
        self.rig.commit();
        self.rig.begin_checkpoint();
        let chunks = self.rig.step_checkpoint(1 << 30).expect("fits");
        let before = self.rig.dump();
        self.rig.restart(&chunks, self.rig.applied);
        assert_eq!(self.rig.dump(), before);
        self.unrouted.clear();
        self.rig.commit();
    }

    /// Lets the node send its claim, and repeat its requests.
    fn claim(&mut self) {
        let claim = self.client.claim(NODE, true);
        for input in claim.into_iter().chain(self.client.take_unsettled()) {
            self.send(input);
        }
        while self.round_trip() {}
    }

    /// Checks that a checkpoint has the state from its start, although `change` runs during it.
    fn during_checkpoint(&mut self, change: impl FnOnce(&mut Self)) {
        self.rig.commit();
        let (start, before) = (self.rig.applied, self.rig.dump());
        self.rig.begin_checkpoint();
        change(self);
        let chunks = self.rig.step_checkpoint(1 << 30).expect("fits");
        let mut replica = Rig::new(true);
        replica.restart(&chunks, 0);
        assert!(replica.dump() == before);
        let after = self.rig.dump();
        self.rig.restart(&chunks, start);
        assert!(self.rig.dump() == after && after != before);
    }

    fn restore(&mut self, queue: QueueId, messages: &[Bytes]) {
        for (after, message) in (0..).zip(messages) {
            let restore = Restore {
                queue,
                source: 1,
                id: after + 1,
                after,
                delivery_count: 0,
                state: MessageState::default(),
                message,
            };
            self.offer(|out| encode_restore(out, &restore));
        }
    }

    fn is_empty(&self) -> bool {
        self.rig.store.held.is_empty() && self.rig.shard.mqtt.checkpoint_bytes() == 0
    }
}

#[test]
fn leader_reports_a_message_as_expired_only_beyond_the_skew_of_healthy_clocks() {
    let mut stores = Stores::new();
    stores.rig.publish(&[QUEUE], Some(1000), b"expiring");
    stores.rig.publish(&[QUEUE], None, b"lasting");
    stores.rig.commit();
    let mut ask = |queue, first| {
        stores.request(queue, 1, MqttRequest::Lifetimes(MessageId(first)));
        stores.reply(1)
    };
    let reply = |millis: &[u32]| Some(MqttReply::Lifetimes(millis.to_vec()));
    assert_eq!(ask(QUEUE, 1), reply(&[1500, u32::MAX]));
    assert_eq!(ask(QUEUE, u64::MAX), reply(&[0]));
    assert_eq!(ask(QueueId(99), 1), reply(&[0]));
}
