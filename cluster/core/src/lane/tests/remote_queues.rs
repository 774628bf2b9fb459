//! Tests the exchange of unlogged rows and the use of remote unlogged queues over a lossy network.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::double::{Ask, Double, put};
use super::net_node::Node;
use crate::batch::Outcome;
use crate::ids::{Incarnation, NodeId, Now, ReplicaId, ShardId, Time};
use crate::inbox::{Inbox, Input, Outputs};
use crate::lane::{Lane, Options};
use crate::log::sim::SimDisk;
use crate::peer_message::{self, PeerMessage, TrafficClass};
use crate::rows::{Committed, RowKey, Transaction, Version, WaitFor, Write};
use crate::timing::TICK_MILLIS;

pub(super) struct Net {
    pub(super) nodes: Vec<Node>,
    linked: BTreeSet<(usize, usize)>,
    pub(super) random: u64,
    /// The percentage of envelopes that are lost.
    pub(super) lost: u64,
    /// The number of Raft messages sent per shard.
    pub(super) messages: BTreeMap<ShardId, u64>,
    /// The number of entries sent per shard and receiver.
    pub(super) entries: BTreeMap<(ShardId, usize), usize>,
    /// The bytes sent on all data connections.
    pub(super) data_bytes: usize,
    /// Whether nodes forward relayed messages.
    pub(super) relays: bool,
    /// All messages to this node except control messages wait until [`Net::release_held`].
    pub(super) held_up: Option<usize>,
    /// The directed links that carry only control messages.
    pub(super) stalled_links: BTreeSet<(usize, usize)>,
    /// Whether a node takes no steps while it has a part of an install of the definitions.
    pub(super) pauses_staging: bool,
    /// This node takes no steps, so its inputs accumulate.
    pub(super) stalled: Option<usize>,
    waiting: VecDeque<Input<Ask, u32>>,
    pub(super) now: Now,
    /// The nodes that start with a replica of every logged shard.
    initial_voters: Vec<NodeId>,
}

pub(super) fn key(number: u64) -> RowKey {
    RowKey {
        kind: 7,
        key: Bytes::copy_from_slice(&number.to_be_bytes()),
    }
}

impl Net {
    /// This many nodes, which have only unlogged shards.
    fn new(nodes: u64, random: u64) -> Self {
        Self::founded_by(Vec::new(), nodes, random)
    }

    pub(super) fn founded_by(initial_voters: Vec<NodeId>, nodes: u64, random: u64) -> Self {
        let node = |id| Node {
            id: NodeId(id),
            disk: SimDisk::new(id),
            incarnation: 0,
            lane: None,
            inputs: Inbox::default(),
            outputs: Outputs::default(),
            rows: BTreeMap::new(),
            definitions: BTreeMap::new(),
            staged: Vec::new(),
            step_rows_max: 0,
        };
        let mut net = Self {
            nodes: (1..=nodes).map(node).collect(),
            linked: BTreeSet::new(),
            random,
            lost: 0,
            messages: BTreeMap::new(),
            entries: BTreeMap::new(),
            data_bytes: 0,
            relays: true,
            held_up: None,
            stalled_links: BTreeSet::new(),
            pauses_staging: false,
            stalled: None,
            waiting: VecDeque::new(),
            now: Now {
                wall: Time(1_000_000),
                ..Now::default()
            },
            initial_voters,
        };
        (0..net.nodes.len()).for_each(|at| net.start(at));
        net
    }

    /// Three nodes with replicas of all shards, after five seconds. Also returns the position of
    /// this shard's leader.
    pub(super) fn of_three(shard: ShardId) -> (Self, usize) {
        let initial_voters = vec![NodeId(1), NodeId(2), NodeId(3)];
        let mut net = Self::founded_by(initial_voters, 3, 1);
        for (a, b) in [(0, 1), (0, 2), (1, 2)] {
            net.link(a, b);
        }
        net.pass(5_000);
        let status = net.lane(0).status(shard);
        let leader = status
            .and_then(|it| it.leader)
            .expect("a leader is elected");
        (net, (leader.1.0 - 1) as usize)
    }

    pub(super) fn lane(&self, at: usize) -> &Lane<Double, u32> {
        self.nodes[at].lane.as_ref().expect("started")
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % bound
    }

    pub(super) fn start(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.incarnation += 1;
        let founds = self.initial_voters.contains(&node.id);
        let options = Options {
            initial_voters: self
                .initial_voters
                .iter()
                .copied()
                .filter(|_| founds)
                .collect(),
            ..Options::new(node.id, Incarnation(node.incarnation), 1)
        };
        let lane = Lane::recover(options, &mut node.disk, |_| Double::default());
        node.lane = Some(lane.expect("the lane recovers from its own disk"));
        node.rows.clear();
        node.definitions.clear();
        node.staged.clear();
        self.run();
    }

    pub(super) fn crash(&mut self, at: usize) {
        for other in 0..self.nodes.len() {
            self.unlink(at, other);
        }
        let node = &mut self.nodes[at];
        node.lane = None;
        node.disk.crash();
        node.inputs.clear();
        node.outputs = Outputs::default();
    }

    pub(super) fn link(&mut self, a: usize, b: usize) {
        for (from, to) in [(a, b), (b, a)] {
            self.connect(from, to);
        }
        self.run();
    }

    /// Connects the link in one direction only.
    pub(super) fn link_one_way(&mut self, from: usize, to: usize) {
        self.connect(from, to);
        self.run();
    }

    fn connect(&mut self, from: usize, to: usize) {
        if self.linked.insert((from, to)) {
            let node = self.nodes[to].id;
            self.nodes[from].inputs.push_back(Input::Connected { node });
        }
    }

    pub(super) fn unlink(&mut self, a: usize, b: usize) {
        for (from, to) in [(a, b), (b, a)] {
            if self.linked.remove(&(from, to)) {
                let node = self.nodes[to].id;
                let lost = Input::Disconnected { node };
                self.nodes[from].inputs.push_back(lost);
            }
        }
        self.run();
    }

    /// Silently drops all messages in one direction, until [`Self::link`] repairs the link.
    pub(super) fn drop_silently(&mut self, from: usize, to: usize) {
        self.linked.remove(&(from, to));
    }

    /// Gives a lane an input, and runs all lanes.
    pub(super) fn input(&mut self, at: usize, input: Input<Ask, u32>) {
        self.nodes[at].inputs.push_back(input);
        self.run();
    }

    pub(super) fn id(&self, at: usize) -> NodeId {
        self.nodes[at].id
    }

    /// Asks a node to transfer its leadership of a shard.
    pub(super) fn transfer(&mut self, shard: ShardId, at: usize, to: ReplicaId) {
        let transfer = Input::TransferLeadership {
            shard,
            to,
            reason: crate::leadership::Reason::Preferred,
        };
        self.nodes[at].inputs.push_back(transfer);
        self.run();
    }

    /// Reports to a node that its link to another node is disconnected.
    pub(super) fn disconnect(&mut self, from: usize, to: usize) {
        let node = self.nodes[to].id;
        let lost = Input::Disconnected { node };
        self.nodes[from].inputs.push_back(lost);
        self.run();
    }

    /// Steps all lanes until none has more work.
    fn run(&mut self) {
        super::rest(|| {
            let mut moves = false;
            for at in 0..self.nodes.len() {
                moves |= self.step(at);
            }
            moves
        });
    }

    fn step(&mut self, at: usize) -> bool {
        if self.stalled == Some(at) || self.pauses_staging && !self.nodes[at].staged.is_empty() {
            return false;
        }
        let (now, node) = (self.now, &mut self.nodes[at]);
        let Some(lane) = &mut node.lane else {
            node.inputs.clear();
            return false;
        };
        let (inputs, outputs) = (&mut node.inputs, &mut node.outputs);
        let more = super::step(lane, now, inputs, outputs, &mut node.disk);
        while let Some(completion) = node.disk.complete_one() {
            node.inputs.push_back(Input::Disk(completion));
        }
        node.apply_rows();
        node.outputs.roles.clear();
        let mail = std::mem::take(&mut node.outputs.mail);
        let from = node.id;
        let sent = !mail.is_empty();
        for envelope in mail {
            let (to, class) = ((envelope.to.0 - 1) as usize, envelope.class);
            let envelope = envelope.parts.concat();
            if !self.relays && peer_message::is_relayed(&envelope) {
                continue;
            }
            let envelope = Bytes::from(envelope);
            if class == TrafficClass::Data {
                self.data_bytes += envelope.len();
            }
            for (shard, peer_message) in peer_message::open(&envelope).expect("its own") {
                if let PeerMessage::Raft(message) = peer_message {
                    *self.messages.entry(shard).or_default() += 1;
                    *self.entries.entry((shard, to)).or_default() += message.entries_count();
                }
            }
            let is_stalled =
                class != TrafficClass::Control && self.stalled_links.contains(&(at, to));
            if self.below(100) < self.lost || !self.linked.contains(&(at, to)) || is_stalled {
                continue;
            }
            let at = now.mono;
            let received = Input::Received {
                from,
                class,
                envelope,
                at,
            };
            if self.held_up == Some(to) && class != TrafficClass::Control {
                self.waiting.push_back(received);
            } else {
                self.nodes[to].inputs.push_back(received);
            }
        }
        more || sent || !self.nodes[at].inputs.is_empty()
    }

    /// Delivers the delayed messages, and stops delaying.
    pub(super) fn release_held(&mut self) {
        if let Some(to) = self.held_up.take() {
            self.nodes[to].inputs.extend(self.waiting.drain(..));
        }
        self.run();
    }

    /// Drops the delayed messages, and stops delaying.
    pub(super) fn lose_held(&mut self) {
        self.held_up = None;
        self.waiting.clear();
    }

    pub(super) fn pass(&mut self, millis: u64) {
        for _ in 0..millis.div_ceil(40) {
            self.now.mono = self.now.mono.plus_millis(40);
            self.now.wall.0 += 40;
            for node in &mut self.nodes {
                node.inputs.push_back(Input::Tick);
            }
            self.run();
        }
    }

    fn transact(&mut self, at: usize, ticket: impl Into<Option<u32>>, write: Write) {
        self.transact_in(ShardId::LOCAL_DEFINITIONS, at, ticket, write);
    }

    pub(super) fn transact_in(
        &mut self,
        shard: ShardId,
        at: usize,
        ticket: impl Into<Option<u32>>,
        write: Write,
    ) {
        self.write(shard, at, WaitFor::everywhere(ticket.into()), write);
    }

    pub(super) fn write(&mut self, shard: ShardId, at: usize, wait: WaitFor<u32>, write: Write) {
        self.nodes[at].inputs.push_back(Input::Transact {
            shard,
            transaction: Transaction {
                preconditions: Vec::new(),
                writes: vec![write],
            },
            wait,
        });
    }

    /// Writes an unlogged row whose response does not wait for other nodes.
    fn put_here(&mut self, at: usize, ticket: u32, number: u64) {
        let (row, value) = (key(number), Bytes::from(vec![7; 100]));
        let (shard, put) = (ShardId::LOCAL_DEFINITIONS, Write::Put { row, value });
        self.write(shard, at, WaitFor::Here(ticket), put);
        self.run();
    }

    fn catch_up(&mut self, at: usize, with: usize, ticket: u32) {
        let node = self.nodes[with].id;
        let input = Input::FetchRows { node, ticket };
        self.nodes[at].inputs.push_back(input);
        self.run();
    }

    /// Removes the results of the node's fetches.
    fn caught_up(&mut self, at: usize) -> Vec<(u32, bool)> {
        std::mem::take(&mut self.nodes[at].outputs.caught_up)
    }

    fn put(&mut self, at: usize, ticket: u32, number: u64) {
        let (row, value) = (key(number), Bytes::from(vec![7; 100]));
        self.transact(at, ticket, Write::Put { row, value });
        self.run();
    }

    fn propose(&mut self, at: usize, host: usize, ticket: u32, values: &[u64]) {
        let shard = ShardId::queues_of(self.nodes[host].id);
        self.propose_to(shard, at, ticket, values);
    }

    pub(super) fn propose_to(&mut self, shard: ShardId, at: usize, ticket: u32, values: &[u64]) {
        let batch = put(values, 10);
        self.nodes[at].inputs.push_back(Input::Propose {
            shard,
            batch,
            ticket,
        });
        self.run();
    }

    fn values(&self, at: usize) -> Vec<u64> {
        let node = &self.nodes[at];
        let lane = node.lane.as_ref().expect("started");
        let machine = lane.machine(ShardId::queues_of(node.id));
        machine.expect("hosted").values()
    }

    pub(super) fn done(&mut self, at: usize) -> Vec<(u32, Outcome)> {
        std::mem::take(&mut self.nodes[at].outputs.outcomes)
    }

    /// Removes the results of the node's transactions, and returns the committed versions.
    pub(super) fn answered(&mut self, at: usize) -> Vec<Version> {
        let committed = std::mem::take(&mut self.nodes[at].outputs.committed);
        let versions = committed.into_iter().filter_map(|(_, committed)| {
            let Some(Committed::Yes { first }) = committed else {
                return None;
            };
            Some(first)
        });
        versions.collect()
    }

    pub(super) fn committed(&mut self, at: usize) -> Vec<u32> {
        let committed = std::mem::take(&mut self.nodes[at].outputs.committed);
        let yes = |committed: &Option<Committed>| matches!(committed, Some(Committed::Yes { .. }));
        assert!(committed.iter().all(|(_, it)| yes(it)), "{committed:?}");
        committed.into_iter().map(|(ticket, _)| ticket).collect()
    }
}

#[test]
fn all_nodes_have_an_unlogged_row_before_its_change_is_acknowledged() {
    let mut net = Net::new(3, 1);
    net.put(0, 1, 1);
    assert_eq!(net.committed(0), [1], "no other node is connected");
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        net.link(a, b);
    }
    for at in 0..3 {
        assert!(net.nodes[at].rows.contains_key(&key(1)), "sent immediately");
    }
    net.put(0, 2, 2);
    assert_eq!(net.committed(0), [2]);
    assert!(net.nodes[2].rows.contains_key(&key(2)));
    let row = key(1);
    net.transact(0, 3, Write::Delete { row });
    net.run();
    assert_eq!(net.committed(0), [3]);
    assert!(!net.nodes[1].rows.contains_key(&key(1)));
}

#[test]
fn change_without_a_response_is_sent_with_an_urgent_change_or_at_the_next_tick() {
    let mut net = Net::new(2, 1);
    net.link(0, 1);
    net.put(0, 1, 1);
    net.put(0, 2, 2);
    let delete = |number| Write::Delete { row: key(number) };
    let has = |net: &Net, number| net.nodes[1].rows.contains_key(&key(number));
    net.transact(0, None, delete(1));
    net.run();
    assert!(has(&net, 1), "the delete waits to be batched");
    net.put(0, 3, 3);
    assert!(!has(&net, 1) && has(&net, 3), "in order, at once");
    net.transact(0, None, delete(2));
    net.run();
    assert!(has(&net, 2));
    net.pass(2 * TICK_MILLIS);
    assert!(!has(&net, 2), "with the tick");
    assert_eq!(net.committed(0), [1, 2, 3], "deletes have no response");
}

#[test]
fn locally_acknowledged_row_arrives_with_a_fetch_or_at_the_next_tick() {
    let mut net = Net::new(3, 1);
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        net.link(a, b);
    }
    let has = |net: &Net, at: usize, number| net.nodes[at].rows.contains_key(&key(number));
    net.put_here(0, 1, 1);
    assert_eq!(net.committed(0), [1]);
    assert!(!has(&net, 1, 1) && !has(&net, 2, 1), "not sent yet");
    net.catch_up(1, 0, 7);
    assert_eq!(net.caught_up(1), [(7, true)]);
    assert!(has(&net, 1, 1), "it is there with the answer");
    net.put_here(0, 2, 2);
    net.pass(2 * TICK_MILLIS);
    assert!(has(&net, 1, 2) && has(&net, 2, 2), "with the tick");
    // A fetch succeeds even if there are no new rows.
    net.catch_up(2, 0, 8);
    assert_eq!(net.caught_up(2), [(8, true)]);
    assert_eq!(net.committed(0), [2]);
}

#[test]
fn successful_fetch_has_all_earlier_rows_despite_message_loss() {
    let mut gave_up = 0;
    for seed in 0..crate::cases!(200) {
        let mut net = Net::new(2, seed);
        net.link(0, 1);
        for number in 0..20 {
            net.lost = 0;
            net.pass(600);
            net.lost = 20;
            net.put_here(0, 1, number);
            let before = net.now.mono;
            net.catch_up(1, 0, number as u32);
            let is_complete = loop {
                if let [(_, is_complete)] = net.caught_up(1)[..] {
                    break is_complete;
                }
                net.pass(40);
            };
            let in_time = net.now.mono < before.plus_millis(1_000);
            let there = net.nodes[1].rows.contains_key(&key(number));
            assert!(there || !in_time, "seed {seed}, row {number}");
            assert!(there || !is_complete, "seed {seed}, row {number}: not said");
            gave_up += u64::from(!there);
        }
    }
    assert!(
        gave_up < crate::cases!(1_000),
        "{gave_up} fetches gave up, which is over a quarter"
    );
}

#[test]
fn fetch_from_a_silent_or_disconnected_node_fails_promptly() {
    let mut net = Net::new(2, 1);
    net.link(0, 1);
    net.pass(1_000);
    net.lost = 100;
    net.put_here(0, 1, 1);
    net.catch_up(1, 0, 7);
    net.pass(900);
    assert_eq!(net.caught_up(1), []);
    net.pass(200);
    assert_eq!(net.caught_up(1), [(7, false)], "for a second at most");
    net.catch_up(1, 0, 8);
    assert_eq!(net.caught_up(1), [(8, false)], "and not again");
    net.lost = 0;
    net.pass(2_000);
    net.lost = 100;
    net.catch_up(1, 0, 9);
    assert_eq!(net.caught_up(1), [], "it was heard of");
    net.unlink(0, 1);
    assert_eq!(net.caught_up(1), [(9, false)], "it is disconnected");
    net.catch_up(1, 0, 10);
    assert_eq!(net.caught_up(1), [(10, false)]);
}

#[test]
fn unresponsive_node_delays_only_one_response() {
    let mut net = Net::new(2, 1);
    net.link(0, 1);
    net.lost = 100;
    net.put(0, 1, 1);
    net.pass(2_400);
    assert_eq!(net.committed(0), []);
    net.pass(200);
    assert_eq!(net.committed(0), [1], "for a bounded time");
    net.put(0, 2, 2);
    assert_eq!(net.committed(0), [2], "and not again");
    net.lost = 0;
    net.pass(2_000);
    assert!(
        net.nodes[1].rows.contains_key(&key(2)),
        "the row was resent"
    );
    net.lost = 100;
    net.put(0, 3, 3);
    assert_eq!(net.committed(0), [], "it had caught up");
}

#[test]
fn batches_go_to_the_host_and_their_outcomes_come_back() {
    let mut net = Net::new(2, 1);
    net.link(0, 1);
    net.propose(1, 0, 1, &[10, 11]);
    net.propose(0, 0, 2, &[12]);
    net.propose(1, 0, 3, &[13]);
    assert_eq!(net.values(0), [10, 11, 12, 13]);
    assert_eq!(net.done(0), [(2, Outcome::Stored)]);
    let both = [(1, Outcome::Stored), (3, Outcome::Stored)];
    assert_eq!(net.done(1), both);
    // After a short outage, the batch is resent and stored once.
    net.unlink(0, 1);
    net.propose(1, 0, 4, &[14]);
    net.pass(400);
    assert_eq!(net.done(1), []);
    net.link(0, 1);
    net.pass(1_000);
    assert_eq!(net.done(1), [(4, Outcome::Stored)]);
    assert_eq!(net.values(0), [10, 11, 12, 13, 14]);
}

#[test]
fn batches_for_a_host_that_is_down_are_refused() {
    let mut net = Net::new(2, 1);
    net.link(0, 1);
    net.propose(1, 0, 1, &[10]);
    assert_eq!(net.done(1), [(1, Outcome::Stored)]);
    net.crash(0);
    net.propose(1, 0, 2, &[11]);
    assert_eq!(net.done(1), [], "it may be back in a moment");
    net.pass(2_100);
    assert_eq!(net.done(1), [(2, Outcome::Refused)]);
    net.propose(1, 0, 3, &[12]);
    assert_eq!(net.done(1), [(3, Outcome::Refused)]);
    net.start(0);
    net.link(0, 1);
    net.pass(600);
    net.propose(1, 0, 4, &[13]);
    net.pass(600);
    assert_eq!(net.done(1), [(4, Outcome::Stored)]);
    assert_eq!(net.values(0), [13]);
}

#[test]
fn batch_for_a_hosts_previous_process_is_refused_after_its_restart() {
    let mut net = Net::new(2, 1);
    net.link(0, 1);
    net.propose(1, 0, 1, &[10]);
    net.done(1);
    net.lost = 100;
    net.propose(1, 0, 2, &[11]);
    net.crash(0);
    net.lost = 0;
    net.start(0);
    net.link(0, 1);
    net.pass(100);
    assert_eq!(net.done(1), [(2, Outcome::Refused)], "without waiting");
    assert_eq!(net.values(0), []);
}

#[test]
fn silent_host_is_declared_down_and_is_usable_once_it_responds() {
    let mut net = Net::new(2, 1);
    net.link(0, 1);
    net.propose(1, 0, 1, &[10]);
    net.done(1);
    net.pass(10_000);
    let lane = net.nodes[1].lane.as_ref().expect("started");
    assert!(
        !lane.is_down(NodeId(1), net.now.mono),
        "it sends keepalives"
    );
    net.lost = 100;
    net.propose(1, 0, 2, &[11]);
    net.pass(2_600);
    assert_eq!(net.done(1), [(2, Outcome::Refused)]);
    net.lost = 0;
    net.pass(1_000);
    net.propose(1, 0, 3, &[12]);
    net.pass(600);
    assert_eq!(
        net.done(1),
        [(3, Outcome::Stored)],
        "the host is usable again"
    );
}

#[test]
fn fence_deletes_an_incarnations_rows_and_a_new_incarnation_restores_them() {
    let mut net = Net::new(2, 1);
    net.link(0, 1);
    net.put(0, 1, 1);
    let fence = Input::Fence {
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    net.nodes[1].inputs.push_back(fence);
    net.put(0, 2, 2);
    net.pass(3_000);
    assert!(net.nodes[1].rows.is_empty(), "the fenced rows are ignored");
    let incarnation = Incarnation(2);
    net.nodes[0]
        .inputs
        .push_back(Input::NewIncarnation { incarnation });
    net.run();
    assert_eq!(net.nodes[1].rows.len(), 2);
    net.put(0, 3, 3);
    assert_eq!(net.nodes[1].rows.len(), 3);
}

#[test]
fn batches_of_others_are_refused_while_memory_is_scarce() {
    let mut net = Net::new(2, 1);
    net.link(0, 1);
    net.nodes[0]
        .inputs
        .push_back(Input::MemoryAlarm { memory: true });
    net.propose(1, 0, 1, &[10]);
    assert_eq!(net.done(1), [(1, Outcome::Refused)]);
    net.nodes[0]
        .inputs
        .push_back(Input::MemoryAlarm { memory: false });
    net.propose(1, 0, 2, &[11]);
    assert_eq!(net.done(1), [(2, Outcome::Stored)]);
    assert_eq!(net.values(0), [11]);
}

/// A node without a replica learns the leader only from announcements, which can be lost.
#[test]
fn node_without_a_replica_learns_the_leader_after_a_lost_announcement() {
    let mut net = Net::founded_by(vec![NodeId(1)], 2, 1);
    net.lost = 100;
    net.link(0, 1);
    net.lost = 0;
    net.propose_to(ShardId(1), 1, 1, &[10]);
    assert_eq!(net.done(1), []);
    net.pass(2_000);
    assert_eq!(net.done(1), [(1, Outcome::Stored)]);
    // The announcement of the next term is lost too, so the node still assumes the previous term.
    net.lost = 100;
    net.crash(0);
    net.start(0);
    net.link(0, 1);
    net.lost = 0;
    net.pass(2_000);
    net.propose_to(ShardId(1), 1, 2, &[11]);
    net.pass(2_000);
    assert_eq!(net.done(1), [(2, Outcome::Stored)]);
}

#[test]
fn post_arrives_only_while_the_link_is_connected() {
    let mut net = Net::new(2, 1);
    let post = |text: &'static str| Input::Post {
        to: NodeId(2),
        bytes: Bytes::from_static(text.as_bytes()),
    };
    net.nodes[0].inputs.push_back(post("lost"));
    net.run();
    net.link(0, 1);
    net.nodes[0].inputs.push_back(post("here"));
    net.run();
    let here = (NodeId(1), Bytes::from_static(b"here"));
    assert_eq!(net.nodes[1].outputs.posts, [here]);
    assert_eq!(net.nodes[0].outputs.lost_posts, 1);
}

/// All nodes change rows while links break, processes restart and messages are lost.
#[test]
fn unlogged_rows_converge_despite_crashes_and_message_loss() {
    for seed in 0..crate::cases!(40) {
        eprintln!("seed {seed}");
        let mut net = Net::new(3, seed);
        for _ in 0..150 {
            let (at, other) = (net.below(3) as usize, net.below(3) as usize);
            // No two nodes have rows of one key.
            let row = key(net.below(300) * 3 + at as u64);
            match net.below(20) {
                0..9 => {
                    let value = Bytes::from(vec![1; net.below(2_000) as usize]);
                    net.transact(at, 0, Write::Put { row, value });
                }
                9..13 => net.transact(at, 0, Write::Delete { row }),
                13 => net.unlink(at, other),
                14 | 15 if at != other => net.link(at, other),
                16 if net.below(4) == 0 => {
                    net.crash(at);
                    net.start(at);
                }
                17 => net.lost = net.below(50),
                _ => net.pass(200),
            }
            net.run();
        }
        net.lost = 0;
        for (a, b) in [(0, 1), (0, 2), (1, 2)] {
            net.unlink(a, b);
            net.link(a, b);
        }
        net.pass(3_000);
        let mut all = BTreeMap::new();
        for node in &net.nodes {
            let lane = node.lane.as_ref().expect("started");
            let own = lane.rows(ShardId::LOCAL_DEFINITIONS).expect("hosted");
            all.extend(own.all().into_iter().map(|it| (it.row, it.version)));
        }
        for node in &net.nodes {
            assert!(
                node.outputs.malformed.is_empty(),
                "{:?}",
                node.outputs.malformed
            );
            let seen: Vec<_> = node.rows.keys().collect();
            assert_eq!(seen, all.keys().collect::<Vec<_>>(), "node {}", node.id);
        }
    }
}
