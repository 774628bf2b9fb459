//! A single-threaded node with an in-memory disk, one confirming publisher and one consumer. Each
//! round publishes and consumes a batch, and times each stage.
//!
//! Every round ends in the same state, so rounds can be repeated indefinitely.

use std::hint::black_box;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant as Clock};

use bytes::BytesMut;
use warren_broker_core::client::SessionOptions;
use warren_broker_core::ids::SessionId;
use warren_cluster_core::ids::{self, Instant, NodeId, Now, Time};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::lane;
use warren_cluster_core::log::sim::SimDisk;
use warren_protocol::methods::ConfirmSelect;
use warren_sim::node::{Node, Options, Phase};
use warren_sim::trace::Trace;

use crate::requests::{QUEUE, consume, declare, handshake};
use crate::{BATCH, publishes};

/// How long the stages of a round took.
#[derive(Clone, Copy, Default, Debug)]
pub struct Stages {
    /// The publisher's session turns bytes into batches.
    pub publish: Duration,
    /// The lane's steps until the messages are stored and delivered, without the disk's work.
    pub lane: Duration,
    /// The consumer's session turns deliveries into bytes, and settles them automatically.
    pub deliver: Duration,
    /// The publisher's session turns outcomes into confirms.
    pub confirm: Duration,
}

/// The node and its clients.
pub struct SingleNode {
    node: Node,
    disk: SimDisk,
    trace: Trace,
    now: Instant,
    publisher: SessionId,
    consumer: SessionId,
    publishes: BytesMut,
    body_bytes: usize,
    written: BytesMut,
}

impl SingleNode {
    /// Starts a node with a durable or a transient queue. Messages have `body_bytes`.
    ///
    /// # Panics
    /// If the node does not start.
    #[must_use]
    pub fn new(durable: bool, body_bytes: usize) -> Self {
        let options = Options {
            lane: lane::Options {
                segment_bytes: 4 << 20,
                ..lane::Options::new(NodeId(1), ids::Incarnation(1), 1)
            },
            session: Arc::new(SessionOptions::default()),
            founds: true,
            alone: true,
            replica: None,
            incarnations: Rc::default(),
        };
        let mut disk = SimDisk::new(1);
        let node = Node::start(options, &mut disk, 1).expect("a new disk");
        let mut node = Self {
            node,
            disk,
            trace: Trace::new(false),
            now: Instant(1_000_000),
            publisher: SessionId(0),
            consumer: SessionId(0),
            publishes: publishes("", QUEUE, body_bytes),
            body_bytes,
            written: BytesMut::new(),
        };
        while node.node.phase() != Phase::Serving {
            node.drain_lane();
        }
        node.publisher = node.connect();
        node.consumer = node.connect();
        let mut out = BytesMut::new();
        declare(QUEUE, durable, &mut out);
        ConfirmSelect { nowait: false }.encode_frame(1, &mut out);
        node.say(node.publisher, &out);
        out.clear();
        consume(QUEUE, true, &mut out);
        node.say(node.consumer, &out);
        node.round();
        node
    }

    fn connect(&mut self) -> SessionId {
        let id = self.node.open_session(self.now, 1);
        let mut out = BytesMut::new();
        handshake(&mut out);
        self.say(id, &out);
        id
    }

    /// Passes bytes to a session, and runs the node until they are fully processed.
    fn say(&mut self, id: SessionId, bytes: &[u8]) {
        self.node.receive(id, bytes);
        for _ in 0..20 {
            self.node.turn(id, self.now, usize::MAX);
            self.drain_lane();
            self.node.turn(id, self.now, usize::MAX);
            self.write(id);
        }
    }

    fn drain_lane(&mut self) {
        loop {
            // Advances the clock, so that work which waits for a batch or a timer proceeds.
            self.now = self.now.plus_millis(10);
            self.step();
            let mut completed = false;
            while let Some(completion) = self.disk.complete_one() {
                self.node.push(Input::Disk(completion));
                completed = true;
            }
            if !completed && !self.node.wants_step {
                return;
            }
        }
    }

    // The stages are counted by name. `black_box` keeps the compiler from merging them.
    #[inline(never)]
    fn publish(&mut self) {
        black_box("publish");
        self.node.turn(self.publisher, self.now, usize::MAX);
    }

    #[inline(never)]
    fn confirm(&mut self) {
        black_box("confirm");
        self.node.turn(self.publisher, self.now, usize::MAX);
    }

    #[inline(never)]
    fn deliver(&mut self) {
        self.node.turn(self.consumer, self.now, usize::MAX);
    }

    #[inline(never)]
    fn step(&mut self) {
        let now = Now {
            mono: self.now,
            wall: Time(1_700_000_000_000 + self.now.0 / 1000),
        };
        self.node
            .step(now, &mut self.disk, &mut self.trace)
            .expect("a lane that lives");
    }

    /// Steps the lane until it has no work, and returns the time of its steps without the disk's.
    /// The node's clock does not advance, so no timer fires.
    fn run_lane(&mut self) -> Duration {
        let mut spent = Duration::ZERO;
        loop {
            let begun = Clock::now();
            self.step();
            spent += begun.elapsed();
            if self.disk.waiting().is_empty() && !self.node.wants_step {
                return spent;
            }
            while let Some(completion) = self.disk.complete_one() {
                self.node.push(Input::Disk(completion));
            }
        }
    }

    fn write(&mut self, id: SessionId) {
        self.written.clear();
        loop {
            let before = self.written.len();
            self.node.take_bytes(id, usize::MAX, &mut self.written);
            if self.written.len() == before {
                return;
            }
        }
    }

    /// Publishes, stores, confirms, delivers and settles a batch.
    ///
    /// # Panics
    /// If a message is missing, because the measurement would then be wrong.
    pub fn round(&mut self) -> Stages {
        let mut stages = Stages::default();
        self.node.receive(self.publisher, &self.publishes);
        let begun = Clock::now();
        self.publish();
        stages.publish = begun.elapsed();

        stages.lane = self.run_lane();

        let begun = Clock::now();
        self.confirm();
        stages.confirm = begun.elapsed();
        self.write(self.publisher);

        let begun = Clock::now();
        self.deliver();
        stages.deliver = begun.elapsed();
        self.write(self.consumer);
        let delivered = self.written.len();
        assert!(delivered >= BATCH * self.body_bytes, "all are delivered");

        // Credit and settles belong to no stage, because a busy node sends them with the next
        // batch.
        self.node.turn(self.consumer, self.now, usize::MAX);
        self.drain_lane();
        stages
    }
}
