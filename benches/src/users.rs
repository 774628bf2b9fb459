//! Users on three nodes. Each has a durable queue, two bindings and a consumer, and shares a
//! gateway connection with other users.
//!
//! The public methods are counted by name, and each does its work once per user.

use std::ops::Range;

use bytes::BytesMut;
use warren_protocol::frame::{self, FrameKind};
use warren_protocol::limits::FRAME_MAX_BYTES_DEFAULT;
use warren_protocol::methods::BasicAck;

use crate::cluster::Cluster;
use crate::publish;
use crate::requests::{bind, consume, declare};

const SHARDS: u32 = 8;
const GATEWAYS: usize = 64;
const USERS_PER_GATEWAY: usize = 32;
/// This time includes the logging of deferred settles.
const SETTLE_MILLIS: u64 = 110;
/// In this time, every replica checks its new queues in the background, one shard per tick. That is
/// a cost of the arrival, and would otherwise be counted for whatever follows.
const CHECK_MILLIS: u64 = 3000;

pub struct Users {
    cluster: Cluster,
    /// The requests of each gateway.
    arrivals: Vec<BytesMut>,
    messages: BytesMut,
    broadcast: BytesMut,
    /// The number of deliveries that each gateway has acknowledged.
    acknowledged: u64,
}

impl Users {
    /// Connects the gateways, and encodes their requests so that this work is not counted.
    #[must_use]
    pub fn new(body: &[u8]) -> Self {
        let mut cluster = Cluster::new(SHARDS);
        cluster.upgrade(SHARDS);
        (0..GATEWAYS).for_each(|gateway| cluster.connect(gateway, |_| {}));
        let mut arrivals = vec![BytesMut::new(); GATEWAYS];
        let mut messages = BytesMut::new();
        for user in 0..GATEWAYS * USERS_PER_GATEWAY {
            let queue = format!("inbox.{user}");
            let out = &mut arrivals[user % GATEWAYS];
            declare(&queue, true, out);
            bind(&queue, "amq.topic", &format!("user.{user}.#"), out);
            bind(&queue, "amq.fanout", "", out);
            consume(&queue, false, out);
            publish(
                "amq.topic",
                &format!("user.{user}.chat"),
                body,
                &mut messages,
            );
        }
        let mut broadcast = BytesMut::new();
        publish("amq.fanout", "", body, &mut broadcast);
        Self {
            cluster,
            arrivals,
            messages,
            broadcast,
            acknowledged: 0,
        }
    }

    #[inline(never)]
    pub fn arrive(&mut self) {
        for (gateway, requests) in self.arrivals.iter().enumerate() {
            self.cluster.send(gateway, requests);
        }
        self.await_frames(FrameKind::Method, 4 * USERS_PER_GATEWAY);
        self.cluster.pass(CHECK_MILLIS);
    }

    /// Sends each user a message of its own.
    #[inline(never)]
    pub fn message(&mut self) {
        self.cluster.send(0, &self.messages);
        self.consume();
    }

    #[inline(never)]
    pub fn broadcast(&mut self) {
        self.cluster.send(0, &self.broadcast);
        self.consume();
    }

    fn consume(&mut self) {
        self.await_frames(FrameKind::Body, USERS_PER_GATEWAY);
        let first = self.acknowledged + 1;
        self.acknowledged += USERS_PER_GATEWAY as u64;
        let acks = acks(first..self.acknowledged + 1);
        (0..GATEWAYS).for_each(|gateway| self.cluster.send(gateway, &acks));
        self.cluster.pass(SETTLE_MILLIS);
    }

    /// Runs the nodes until each gateway has received `count` further frames of this kind.
    fn await_frames(&mut self, kind: FrameKind, count: usize) {
        self.cluster.forget_received();
        let have_arrived = (0..1000).any(|_| {
            self.cluster.pass(10);
            (0..GATEWAYS).all(|it| count_frames(self.cluster.received(it), kind) == count)
        });
        assert!(have_arrived, "each gateway gets {count} {kind:?} frames");
    }
}

fn acks(tags: Range<u64>) -> BytesMut {
    let mut out = BytesMut::new();
    for delivery_tag in tags {
        let ack = BasicAck {
            delivery_tag,
            multiple: false,
        };
        ack.encode_frame(1, &mut out);
    }
    out
}

fn count_frames(mut bytes: &[u8], kind: FrameKind) -> usize {
    let mut count = 0;
    while let Ok(Some((frame, size))) = frame::parse(bytes, FRAME_MAX_BYTES_DEFAULT) {
        count += usize::from(frame.kind == kind);
        bytes = &bytes[size..];
    }
    count
}
