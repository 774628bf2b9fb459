//! A single-shard fixture that repeatedly enqueues, delivers and settles a batch, to measure the
//! steady state. Bodies are in memory.

use bytes::Bytes;
use warren_broker_core::ids::{Holder, MessageId, QueueId, SessionId, Token};
use warren_broker_core::message::MessageParts;
use warren_broker_core::shard::command::{self, Create};
use warren_broker_core::shard::effect::Effect;
use warren_broker_core::shard::input::{Attach, Input, Settle, Verdict, Window};
use warren_broker_core::shard::{Shard, ShardOptions};
use warren_cluster_core::batch::{Batch, HEADER_BYTES, Header, Kind};
use warren_cluster_core::ids::{
    BodyLocation, Index, Now, OriginId, SegmentId, Seq, ShardId, Term, Time,
};
use warren_cluster_core::machine::{ApplyMeta, Bodies, Context, Machine, Pacing};

use crate::{BATCH, PERSISTENT};

const HOLDER: Holder = Holder {
    session: SessionId(1),
    number: 1,
};

/// The latest applied batch. The shard never requests an older body.
struct Newest(Bytes);

impl Bodies for Newest {
    fn get(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        let from = place.offset as usize;
        Some(self.0.slice(from..from + len as usize))
    }

    fn want(&mut self, _key: u64, _id: u64, _place: BodyLocation, _len: u32) -> bool {
        true
    }
    fn retain(&mut self, _key: u64, _id: u64, _place: BodyLocation, _len: u32) {}
    fn release(&mut self, _place: BodyLocation, _len: u32) {}
}

/// A shard in the leader role, with one consumer per queue.
pub struct Queues {
    shard: Shard,
    bodies: Newest,
    effects: Vec<Effect>,
    proposals: Batch,
    index: u64,
    batch: Bytes,
    queues: u64,
    /// The sequence number of the next batch's first message.
    next: u64,
}

impl Queues {
    /// Creates this many queues, for messages of `body_bytes`.
    #[must_use]
    pub fn new(logged: bool, queues: u64, body_bytes: usize) -> Self {
        let mut all = Self {
            shard: Shard::new(ShardOptions {
                logged,
                ..ShardOptions::of(ShardId(1))
            }),
            bodies: Newest(Bytes::new()),
            effects: Vec::new(),
            proposals: Batch::default(),
            index: 0,
            batch: publishes(queues, body_bytes),
            queues,
            next: 1,
        };
        all.with(|shard, context| shard.lead(&[], Term(0), context));
        for queue in 1..=queues {
            all.begin(QueueId(queue));
        }
        all.apply_proposals();
        all
    }

    /// Creates a queue with a consumer.
    fn begin(&mut self, queue: QueueId) {
        let create = Create {
            queue,
            auto_delete: false,
            reserved: MessageId(1),
            options: &[],
        };
        let mut batch = Batch::new(64);
        batch.push(|out| command::encode_create(out, &create));
        self.apply(&seal(batch), 1);
        let attach = Attach {
            holder: HOLDER,
            queue,
            auto_ack: false,
            exclusive: false,
            priority: 0,
            prefetch: 0,
            timeout: None,
            window: Window {
                messages: 2 * BATCH as u32,
                bytes: 64 << 20,
            },
            token: Token(1),
        };
        self.with(|shard, context| shard.input(Input::Attach(attach), context));
    }

    fn with(&mut self, act: impl FnOnce(&mut Shard, &mut Context<'_, Effect>)) {
        let mut context = Context {
            now: Now::default(),
            leadership: Some(Term(1)),
            bodies: &mut self.bodies,
            effects: &mut self.effects,
            proposals: &mut self.proposals,
            urgent: false,
            busy_shards: 1,
            pacing: Pacing::default(),
            allowance: None,
            checkpoint: None,
        };
        act(&mut self.shard, &mut context);
    }

    fn apply(&mut self, payload: &Bytes, commands: u32) {
        self.index += 1;
        let meta = ApplyMeta {
            index: Index(self.index),
            term: Term(1),
            time: Time(0),
            commands,
            place: BodyLocation {
                segment: SegmentId(1),
                offset: 0,
            },
        };
        self.with(|shard, context| {
            let applied = shard.apply(&meta, payload, context);
            applied.expect("its own commands");
        });
    }

    /// Flushes the shard, and applies its proposals until it makes no more.
    fn apply_proposals(&mut self) {
        loop {
            self.with(Shard::flush);
            let proposals = std::mem::take(&mut self.proposals);
            if proposals.is_empty() {
                return;
            }
            let commands = proposals.commands();
            self.apply(&seal(proposals), commands);
        }
    }

    /// Applies a batch of messages.
    ///
    /// # Panics
    /// If the shard cannot apply the batch.
    #[inline(never)]
    pub fn enqueue(&mut self) {
        let batch = self.batch.clone();
        self.bodies.0 = batch.clone();
        self.apply(&batch, BATCH as u32);
    }

    /// Delivers the batch.
    #[inline(never)]
    pub fn deliver(&mut self) {
        self.apply_proposals();
    }

    /// The consumers' acknowledgements, once the whole batch is delivered.
    ///
    /// # Panics
    /// If a message was not delivered.
    pub fn answers(&mut self) -> Vec<Input> {
        self.check();
        self.settles()
    }

    /// Applies the acknowledgements, which removes the messages.
    #[inline(never)]
    pub fn settle(&mut self, answers: Vec<Input>) {
        for input in answers {
            self.with(|shard, context| shard.input(input, context));
        }
        self.apply_proposals();
        self.effects.clear();
        self.next += BATCH as u64 / self.queues;
    }

    fn check(&mut self) {
        let delivered = self.effects.drain(..).map(|effect| match effect {
            Effect::Deliver { messages, .. } => messages.len(),
            _ => 0,
        });
        assert!(delivered.sum::<usize>() >= BATCH, "all are out");
    }

    /// The inputs that a session sends after it has written a batch and its client has acknowledged
    /// each message separately.
    fn settles(&self) -> Vec<Input> {
        let each = BATCH as u64 / self.queues;
        let queues = (1..=self.queues).map(QueueId);
        let of_queue = |queue| {
            let settles = (self.next..self.next + each).map(MessageId);
            let settles = settles.map(move |id| {
                Input::Settle(Settle {
                    queue,
                    holder: HOLDER,
                    first: id,
                    last: id,
                    verdict: Verdict::Ack,
                })
            });
            let credit = Input::Credit {
                queue,
                holder: HOLDER,
                messages: each as u32,
                bytes: 1 << 20,
            };
            std::iter::once(credit).chain(settles)
        };
        queues.flat_map(of_queue).collect()
    }
}

/// A batch of messages, which go to the queues in turn.
fn publishes(queues: u64, body_bytes: usize) -> Bytes {
    let body = vec![b'x'; body_bytes];
    let message = MessageParts {
        exchange: b"amq.topic",
        routing_key: b"a.routing.key",
        properties: &PERSISTENT,
        native: &[],
        body: &body,
    };
    let mut batch = Batch::new(BATCH * (body_bytes + 128));
    for number in 0..BATCH as u64 {
        let queue = QueueId(1 + number % queues);
        batch.push(|out| command::encode_enqueue(out, &[queue], None, &message));
    }
    seal(batch)
}

fn seal(batch: Batch) -> Bytes {
    let header = Header {
        kind: Kind::Leader,
        commands: 0,
        origin: OriginId(0),
        seq: Seq(0),
        acked_below: Seq(0),
        time: Time(0),
    };
    batch.seal(header).slice(HEADER_BYTES..)
}
