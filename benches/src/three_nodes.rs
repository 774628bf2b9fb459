//! Three single-threaded nodes with in-memory disks and one replicated queue. The publisher uses
//! one follower and the consumer the other, so every message takes the longest path.
//!
//! Every round ends in the same state, so rounds can be repeated indefinitely.

use std::hint::black_box;
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_broker_core::client::SessionOptions;
use warren_broker_core::ids::SessionId;
use warren_cluster_core::ids::{Incarnation, Instant, NodeId, Now, ShardId, Time};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::lane;
use warren_cluster_core::log::sim::SimDisk;
use warren_protocol::methods::{BasicAck, ConfirmSelect};
use warren_sim::node::{Node, Options, Phase};
use warren_sim::trace::Trace;

use crate::requests::{QUEUE, consume, declare, handshake};
use crate::{BATCH, publishes};

const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The only queue shard.
const SHARD: ShardId = ShardId(1);
/// Simulated time for the elections and for each request during the setup.
const ELECTION_MILLIS: u64 = 10_000;
const REQUEST_MILLIS: u64 = 100;
/// The maximum number of passes over all nodes while the clock stands still.
const PASSES_MAX: u32 = 1000;

/// A session, the index of its node, and the bytes that the session has written.
struct Client {
    node: usize,
    session: SessionId,
    written: BytesMut,
}

/// The nodes and their clients.
pub struct ThreeNodes {
    nodes: Vec<(Node, SimDisk)>,
    trace: Trace,
    now: Instant,
    /// The index of the queue's leader. It is `None` during the setup, which is not counted.
    leader: Option<usize>,
    /// The publisher, then the consumer.
    clients: Vec<Client>,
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
        let mut cluster = Self {
            nodes: IDS.map(start).into(),
            trace: Trace::new(false),
            now: Instant(1_000_000),
            leader: None,
            clients: Vec::new(),
            publishes: publishes("", QUEUE, body_bytes),
            body_bytes,
            published: 0,
        };
        cluster.pass(ELECTION_MILLIS);
        let nodes = || cluster.nodes.iter().map(|(node, _)| node);
        assert!(nodes().all(|node| node.phase() == Phase::Serving));
        let leader = nodes().position(|node| node.leads().iter().any(|it| it.shard == SHARD));
        let leader = leader.expect("the queue shard has a leader");
        cluster.connect((leader + 1) % IDS.len(), |out| {
            declare(true, out);
            ConfirmSelect { nowait: false }.encode_frame(1, out);
        });
        cluster.connect((leader + 2) % IDS.len(), consume);
        cluster.round();
        cluster.leader = Some(leader);
        cluster
    }

    /// Publishes a batch, and runs the nodes until it is confirmed, delivered and settled.
    ///
    /// # Panics
    /// If a confirm or a delivery is missing.
    pub fn round(&mut self) {
        self.clients.iter_mut().for_each(|it| it.written.clear());
        let Client { node, session, .. } = self.clients[0];
        self.nodes[node].0.receive(session, &self.publishes);
        self.published += BATCH as u64;
        self.pass(20);
        let mut ack = BytesMut::new();
        BasicAck {
            delivery_tag: self.published,
            multiple: true,
        }
        .encode_frame(1, &mut ack);
        assert!(
            self.clients[0].written.ends_with(&ack),
            "the batch is confirmed"
        );
        let delivered = self.clients[1].written.len();
        assert!(
            delivered >= BATCH * self.body_bytes,
            "the batch is delivered"
        );
    }

    fn connect(&mut self, node: usize, requests: impl FnOnce(&mut BytesMut)) {
        let session = self.nodes[node].0.open_session(self.now, 1);
        let written = BytesMut::new();
        self.clients.push(Client {
            node,
            session,
            written,
        });
        let mut out = BytesMut::new();
        handshake(&mut out);
        requests(&mut out);
        self.nodes[node].0.receive(session, &out);
        self.pass(REQUEST_MILLIS);
    }

    /// Advances the clock in steps of 10 ms, and finishes all work that is due at each.
    fn pass(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            self.now = self.now.plus_millis(10);
            let comes_to_rest = (0..PASSES_MAX).any(|_| {
                self.turn_sessions();
                (0..IDS.len()).filter(|at| self.run_lane(*at)).count() == 0
            });
            assert!(comes_to_rest, "the lanes become idle");
        }
    }

    fn turn_sessions(&mut self) {
        for client in &mut self.clients {
            let node = &mut self.nodes[client.node].0;
            node.turn(client.session, self.now, usize::MAX);
            while node.unsent(client.session) > 0 {
                node.take_bytes(client.session, usize::MAX, &mut client.written);
            }
        }
    }

    /// Steps a lane if it has work, as the server does. Returns whether it had work.
    fn run_lane(&mut self, at: usize) -> bool {
        if !self.nodes[at].0.wants_turn(self.now) {
            return false;
        }
        match self.leader {
            None => self.step(at),
            Some(leader) if leader == at => self.step_leader(at),
            Some(_) => self.step_follower(at),
        }
        let (node, disk) = &mut self.nodes[at];
        while let Some(completion) = disk.complete_one() {
            node.push(Input::Disk(completion));
        }
        for mail in node.take_mail() {
            let to = IDS.iter().position(|id| *id == mail.to);
            self.nodes[to.expect("a member")].0.push(Input::Received {
                from: IDS[at],
                class: mail.class,
                envelope: Bytes::from(mail.parts.concat()),
                at: self.now,
            });
        }
        // A starting node always asks for a step, although it only waits for an election.
        self.nodes[at].0.phase() != Phase::Opening
    }

    // These two are counted by name. `black_box` keeps the compiler from merging them.
    #[inline(never)]
    fn step_leader(&mut self, at: usize) {
        self.step(at);
        black_box("leader");
    }

    #[inline(never)]
    fn step_follower(&mut self, at: usize) {
        self.step(at);
        black_box("follower");
    }

    fn step(&mut self, at: usize) {
        let now = Now {
            mono: self.now,
            wall: Time(1_700_000_000_000 + self.now.0 / 1000),
        };
        let (node, disk) = &mut self.nodes[at];
        node.step(now, disk, &mut self.trace)
            .expect("a step succeeds");
    }
}

/// Starts a node as one of three founding voters, so that no node has to join.
fn start(id: NodeId) -> (Node, SimDisk) {
    let options = Options {
        lane: lane::Options {
            segment_bytes: 4 << 20,
            initial_voters: IDS.into(),
            ..lane::Options::new(id, Incarnation(1), 1)
        },
        session: Arc::new(SessionOptions::default()),
        founds: id == IDS[0],
        alone: true,
        replica: None,
        incarnations: Rc::default(),
    };
    let mut disk = SimDisk::new(id.0);
    let mut node = Node::start(options, &mut disk, id.0).expect("a new disk");
    for other in IDS.into_iter().filter(|other| *other != id) {
        node.connected(other);
    }
    (node, disk)
}
