//! Three single-threaded nodes with in-memory disks and one replicated queue. The publisher uses
//! one follower and the consumer the other, so every message takes the longest path.
//!
//! Every round ends in the same state, so rounds can be repeated indefinitely.

use bytes::BytesMut;
use warren_cluster_core::ids::ShardId;
use warren_protocol::methods::{BasicAck, ConfirmSelect};

use crate::cluster::Cluster;
use crate::requests::{QUEUE, consume, declare};
use crate::{BATCH, publishes};

const PUBLISHER: usize = 0;
const CONSUMER: usize = 1;

/// The nodes and their clients.
pub struct ThreeNodes {
    cluster: Cluster,
    publishes: BytesMut,
    body_bytes: usize,
    published: u64,
}

impl ThreeNodes {
    /// Forms the cluster and connects the clients. Messages have `body_bytes`.
    ///
    /// # Panics
    /// If the cluster does not form.
    #[must_use]
    pub fn new(body_bytes: usize) -> Self {
        let mut cluster = Cluster::new(1);
        let leader = cluster.leader_of(ShardId(1));
        cluster.connect(leader + 1, |out| {
            declare(QUEUE, true, out);
            ConfirmSelect { nowait: false }.encode_frame(1, out);
        });
        cluster.connect(leader + 2, |out| consume(QUEUE, true, out));
        let mut nodes = Self {
            cluster,
            publishes: publishes("", QUEUE, body_bytes),
            body_bytes,
            published: 0,
        };
        nodes.round();
        nodes.cluster.counted_leader = Some(leader);
        nodes
    }

    /// Publishes a batch, and runs the nodes until it is confirmed, delivered and settled.
    ///
    /// # Panics
    /// If a confirm or a delivery is missing.
    pub fn round(&mut self) {
        self.cluster.forget_received();
        self.cluster.send(PUBLISHER, &self.publishes);
        self.published += BATCH as u64;
        self.cluster.pass(20);
        let mut ack = BytesMut::new();
        BasicAck {
            delivery_tag: self.published,
            multiple: true,
        }
        .encode_frame(1, &mut ack);
        assert!(
            self.cluster.received(PUBLISHER).ends_with(&ack),
            "the batch is confirmed"
        );
        let delivered = self.cluster.received(CONSUMER).len();
        assert!(
            delivered >= BATCH * self.body_bytes,
            "the batch is delivered"
        );
    }
}
