//! Three single-threaded nodes with in-memory disks, and their clients.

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
use warren_cluster_core::rows::WaitFor;
use warren_sim::cluster::newest_version;
use warren_sim::node::{Node, Options, Phase};
use warren_sim::trace::Trace;

use crate::requests::handshake;

const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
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

pub(crate) struct Cluster {
    nodes: Vec<(Node, SimDisk)>,
    trace: Trace,
    now: Instant,
    /// If this is set, the steps of this node and those of the others are counted separately.
    pub(crate) counted_leader: Option<usize>,
    clients: Vec<Client>,
}

impl Cluster {
    pub(crate) fn new(shards: u32) -> Self {
        let mut cluster = Self {
            nodes: IDS.map(|id| start(id, shards)).into(),
            trace: Trace::new(false),
            now: Instant(1_000_000),
            counted_leader: None,
            clients: Vec::new(),
        };
        cluster.pass(ELECTION_MILLIS);
        let mut nodes = cluster.nodes.iter();
        assert!(nodes.all(|(node, _)| node.phase() == Phase::Serving));
        cluster
    }

    /// Gives the cluster the newest version.
    pub(crate) fn upgrade(&mut self, shards: u32) {
        self.nodes[0].0.push(Input::Transact {
            shard: ShardId::DEFINITIONS,
            transaction: newest_version(shards),
            wait: WaitFor::Nothing,
        });
        self.pass(ELECTION_MILLIS);
    }

    pub(crate) fn leader_of(&self, shard: ShardId) -> usize {
        let mut nodes = self.nodes.iter();
        let leader = nodes.position(|(node, _)| node.leads().iter().any(|it| it.shard == shard));
        leader.expect("the shard has a leader")
    }

    pub(crate) fn send(&mut self, client: usize, bytes: &[u8]) {
        let Client { node, session, .. } = self.clients[client];
        self.nodes[node].0.receive(session, bytes);
    }

    /// The bytes that a client has received since [`Self::forget_received`].
    pub(crate) fn received(&self, client: usize) -> &[u8] {
        &self.clients[client].written
    }

    pub(crate) fn forget_received(&mut self) {
        self.clients.iter_mut().for_each(|it| it.written.clear());
    }

    /// Adds the next client. The index of its node wraps around.
    pub(crate) fn connect(&mut self, node: usize, requests: impl FnOnce(&mut BytesMut)) {
        let node = node % IDS.len();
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
    pub(crate) fn pass(&mut self, millis: u64) {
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
        match self.counted_leader {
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
fn start(id: NodeId, shards: u32) -> (Node, SimDisk) {
    let options = Options {
        lane: lane::Options {
            segment_bytes: 4 << 20,
            initial_voters: IDS.into(),
            ..lane::Options::new(id, Incarnation(1), shards)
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
