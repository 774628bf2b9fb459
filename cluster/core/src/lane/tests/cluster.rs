//! Tests that acknowledged batches survive on all nodes, once and in order, despite partitions,
//! power failures and a network that drops, delays, duplicates and reorders messages.

mod backlogs;
mod clocks;
mod disks;
mod unsteady;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::double::{Ask, Double, put};
use crate::batch::Outcome;
use crate::ids::{Incarnation, Index, Instant, NodeId, Now, ShardId, Term, Time};
use crate::inbox::{Inbox, Input, Outputs};
use crate::lane::{Lane, Options};
use crate::log::sim::SimDisk;
use crate::peer_message::{self, PeerMessage, TrafficClass, TransferKind};
use crate::rows::{Committed, RowKey, Transaction, WaitFor, Write};

const SHARDS: u32 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ticket {
    Values {
        shard: ShardId,
        first: u64,
        count: u64,
    },
    Row {
        key: u8,
        value: u64,
    },
}

struct Node {
    id: NodeId,
    disk: SimDisk,
    lane: Option<Lane<Double, Ticket>>,
    inputs: Inbox<Ask, Ticket>,
    /// The skew of the wall clock, in milliseconds.
    skew: u64,
    /// The disk completes no operations.
    hangs: bool,
    /// The latency of each disk operation, and when the current one finishes.
    slow_micros: u64,
    busy_until: Option<Instant>,
    /// Increases with each start. Packets for an earlier incarnation are dropped.
    incarnation: u32,
    /// The last leader and term that this incarnation has seen for each shard.
    leaders: BTreeMap<ShardId, (Term, NodeId)>,
}

impl Node {
    /// Whether the disk is still working on an operation.
    fn is_busy(&mut self, now: Instant) -> bool {
        if self.slow_micros == 0 || self.disk.waiting().is_empty() || self.lane.is_none() {
            self.busy_until = None;
            return false;
        }
        let until = Instant(now.0 + self.slow_micros);
        let until = *self.busy_until.get_or_insert(until);
        if until <= now {
            self.busy_until = None;
        }
        now < until
    }
}

struct Packet {
    at: Instant,
    from: NodeId,
    to: NodeId,
    incarnation: u32,
    class: TrafficClass,
    bytes: Bytes,
}

#[derive(Clone, Copy, Default)]
struct NetworkConditions {
    /// The percentages of packets that are lost and duplicated.
    lost: u64,
    duplicated: u64,
    delay_micros: u64,
    /// This node gets no transfer messages for which the function is true.
    withheld: Option<(NodeId, TransferFilter)>,
}

type TransferFilter = fn(&TransferKind) -> bool;

pub(super) struct Cluster {
    seed: u64,
    random: u64,
    nodes: Vec<Node>,
    packets: Vec<Packet>,
    network: NetworkConditions,
    /// The broken links, as pairs of sender and receiver.
    cut: BTreeSet<(NodeId, NodeId)>,
    now: Instant,
    next_value: u64,
    proposed: BTreeMap<ShardId, BTreeSet<u64>>,
    stored: BTreeMap<ShardId, BTreeSet<u64>>,
    /// The number of refused batches.
    refused: u32,
    dropped: BTreeSet<u64>,
    rows: BTreeMap<u8, u64>,
    /// A hash of the state at each index that some node has applied.
    states: BTreeMap<(ShardId, Index), u64>,
    crashes: u32,
    sent_bytes: usize,
    /// A data connection that carries two bytes per microsecond, and until when it is busy.
    narrow: Option<((NodeId, NodeId), Instant)>,
}

fn options(node: NodeId, incarnation: u64, initial_voters: &[NodeId], seed: u64) -> Options {
    Options {
        segment_bytes: 32 << 10,
        recent_bytes: 16 << 10,
        read_cache_bytes: 64 << 10,
        checkpoint_bytes_min: 8 << 10,
        resend_after_millis: 1000,
        initial_voters: initial_voters.to_vec(),
        seed: seed ^ node.0,
        // The setting must have no effect on a node that has peers.
        confirms_before_sync: seed % 2 == 1 && initial_voters.len() > 1,
        ..Options::new(node, Incarnation(incarnation), SHARDS)
    }
}

fn row(key: u8) -> RowKey {
    RowKey {
        kind: 1,
        key: Bytes::copy_from_slice(&[key]),
    }
}

impl Cluster {
    pub(super) fn new(seed: u64, nodes: u64) -> Self {
        let ids: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        let node = |id: &NodeId| Node {
            id: *id,
            disk: SimDisk::new(seed ^ (id.0 << 20)),
            lane: None,
            inputs: Inbox::default(),
            skew: 0,
            hangs: false,
            slow_micros: 0,
            busy_until: None,
            incarnation: 0,
            leaders: BTreeMap::new(),
        };
        let mut cluster = Self {
            seed,
            random: seed,
            nodes: ids.iter().map(node).collect(),
            packets: Vec::new(),
            network: NetworkConditions::default(),
            cut: BTreeSet::new(),
            now: Instant(0),
            next_value: 1,
            proposed: BTreeMap::new(),
            stored: BTreeMap::new(),
            refused: 0,
            dropped: BTreeSet::new(),
            rows: BTreeMap::new(),
            states: BTreeMap::new(),
            crashes: 0,
            sent_bytes: 0,
            narrow: None,
        };
        for at in 0..cluster.nodes.len() {
            cluster.nodes[at].skew = cluster.below(400);
            cluster.start(at);
        }
        cluster
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % bound
    }

    fn any_node(&mut self) -> usize {
        self.below(self.nodes.len() as u64) as usize
    }

    fn shard(&mut self) -> ShardId {
        ShardId(1 + self.below(u64::from(SHARDS)) as u32)
    }

    fn start(&mut self, at: usize) {
        let initial_voters: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let node = &mut self.nodes[at];
        node.incarnation += 1;
        node.leaders.clear();
        let options = options(
            node.id,
            u64::from(node.incarnation),
            &initial_voters,
            self.seed,
        );
        let lane = Lane::recover(options, &mut node.disk, |_| Double::default());
        node.lane = Some(lane.expect("the lane recovers from its own disk"));
        node.inputs.clear();
        self.connect(at);
    }

    /// Reports each working link of this node to both its ends.
    fn connect(&mut self, at: usize) {
        let id = self.nodes[at].id;
        for other in 0..self.nodes.len() {
            let node = self.nodes[other].id;
            let up = self.nodes[other].lane.is_some() && self.nodes[at].lane.is_some();
            if other == at || !up || self.cut.contains(&(id, node)) {
                continue;
            }
            self.nodes[at].inputs.push_back(Input::Connected { node });
            self.nodes[other]
                .inputs
                .push_back(Input::Connected { node: id });
        }
    }

    fn crash(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        (node.lane, node.busy_until) = (None, None);
        node.disk.crash();
        node.inputs.clear();
        self.crashes += 1;
        let id = node.id;
        for other in &mut self.nodes {
            if other.lane.is_some() {
                other.inputs.push_back(Input::Disconnected { node: id });
            }
        }
    }

    fn now(&self, at: usize) -> Now {
        Now {
            mono: self.now,
            wall: Time(1_000_000 + self.now.0 / 1000 + self.nodes[at].skew),
        }
    }

    /// Steps a node once. Returns whether it has more work.
    fn step(&mut self, at: usize) -> bool {
        let now = self.now(at);
        let node = &mut self.nodes[at];
        let Some(lane) = &mut node.lane else {
            return false;
        };
        let mut outputs = Outputs::default();
        let more = super::step(lane, now, &mut node.inputs, &mut outputs, &mut node.disk);
        let from = node.id;
        assert!(outputs.malformed.is_empty(), "{:?}", outputs.malformed);
        for envelope in outputs.mail {
            self.post(from, envelope.to, envelope.class, &envelope.parts);
        }
        for (ticket, outcome) in outputs.outcomes {
            self.done(ticket, outcome);
        }
        for (ticket, committed) in outputs.committed {
            self.committed(ticket, committed.as_ref());
        }
        self.check_agreement(at);
        more
    }

    fn post(&mut self, from: NodeId, to: NodeId, class: TrafficClass, parts: &[Bytes]) {
        let bytes = Bytes::from(parts.concat());
        self.sent_bytes += bytes.len();
        if let Some((_, is_withheld)) = self.network.withheld.filter(|it| it.0 == to) {
            let mut messages = peer_message::open(&bytes)
                .expect("is well formed")
                .into_iter();
            if messages.any(|it| matches!(it.1, PeerMessage::Transfer(it) if is_withheld(&it.kind)))
            {
                return;
            }
        }
        let copies = if self.below(100) < self.network.lost {
            0
        } else if self.below(100) < self.network.duplicated {
            2
        } else {
            1
        };
        for _ in 0..copies {
            let usual = if class == TrafficClass::Control {
                200
            } else {
                500
            };
            let mut delay = usual + self.below(1 + self.network.delay_micros);
            if let Some((link, until)) = &mut self.narrow
                && (*link, class) == ((from, to), TrafficClass::Data)
            {
                until.0 = until.0.max(self.now.0) + bytes.len() as u64 / 2;
                delay += until.0 - self.now.0;
            }
            let incarnation = self.nodes[(to.0 - 1) as usize].incarnation;
            self.packets.push(Packet {
                at: Instant(self.now.0 + delay),
                from,
                to,
                incarnation,
                class,
                bytes: bytes.clone(),
            });
        }
    }

    fn done(&mut self, ticket: Ticket, outcome: Outcome) {
        let Ticket::Values {
            shard,
            first,
            count,
        } = ticket
        else {
            panic!("a ticket of a transaction");
        };
        self.refused += u32::from(outcome == Outcome::Refused);
        if outcome == Outcome::Stored {
            let stored = self.stored.entry(shard).or_default();
            for value in first..first + count {
                assert!(stored.insert(value), "answered twice");
            }
        }
    }

    fn committed(&mut self, ticket: Ticket, committed: Option<&Committed>) {
        let Ticket::Row { key, value } = ticket else {
            panic!("a ticket of a batch");
        };
        match committed {
            Some(Committed::Yes { .. }) => drop(self.rows.insert(key, value)),
            Some(Committed::Conflict { .. }) => panic!("nothing conflicts here"),
            // The result is unknown, because this node installed a checkpoint that contains the
            // transaction.
            None => {}
        }
    }

    /// Checks that replicas with the same applied index have the same state, and that a node never
    /// goes back to an earlier leader.
    fn check_agreement(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let Some(lane) = &node.lane else {
            return;
        };
        for shard in (1..=SHARDS).map(ShardId) {
            if let Some(leader) = lane.status(shard).expect("hosted").leader {
                let before = node.leaders.insert(shard, leader);
                let id = node.id;
                assert!(
                    before <= Some(leader),
                    "{id}: {before:?} led, now {leader:?}"
                );
            }
            let (index, _) = lane.status(shard).expect("hosted").applied;
            let values = lane.machine(shard).expect("hosted").values();
            let mut hash = values.len() as u64;
            for value in values {
                hash = hash.wrapping_mul(0x0100_0000_01b3) ^ value;
            }
            let before = *self.states.entry((shard, index)).or_insert(hash);
            let id = node.id;
            assert_eq!(before, hash, "node {id}, shard {shard}, index {index}");
        }
    }

    /// Advances time by `micros`, from event to event.
    fn advance(&mut self, micros: u64) {
        let until = Instant(self.now.0 + micros);
        loop {
            self.work();
            let packets = self.packets.iter().map(|packet| packet.at);
            let lanes = self.nodes.iter().filter_map(|node| node.lane.as_ref());
            let deadlines = lanes.filter_map(Lane::deadline);
            let disks = self.nodes.iter().filter_map(|node| node.busy_until);
            let next = packets.chain(deadlines).chain(disks).min();
            let next = next.unwrap_or(until);
            let next = next.max(Instant(self.now.0 + 20)).min(until);
            self.now = next;
            self.deliver();
            if self.now == until {
                self.work();
                return;
            }
        }
    }

    /// Steps each node until it has no more work. Disks complete their operations at random times.
    fn work(&mut self) {
        for at in 0..self.nodes.len() {
            for _ in 0..100 {
                let more = self.step(at);
                let mut answered = false;
                if self.below(3) > 0 && !self.nodes[at].hangs {
                    let now = self.now;
                    let node = &mut self.nodes[at];
                    if node.is_busy(now) {
                        break;
                    }
                    while let Some(completion) = node.disk.complete_one() {
                        answered = true;
                        if node.lane.is_some() {
                            node.inputs.push_back(Input::Disk(completion));
                        }
                    }
                }
                if !more && !answered && self.nodes[at].inputs.is_empty() {
                    break;
                }
            }
        }
    }

    fn deliver(&mut self) {
        let now = self.now;
        let mut due = Vec::new();
        let mut at = 0;
        while at < self.packets.len() {
            if self.packets[at].at <= now {
                due.push(self.packets.swap_remove(at));
            } else {
                at += 1;
            }
        }
        for packet in due {
            let cut = self.cut.contains(&(packet.from, packet.to));
            let node = &mut self.nodes[(packet.to.0 - 1) as usize];
            if !cut && node.lane.is_some() && node.incarnation == packet.incarnation {
                node.inputs.push_back(Input::Received {
                    from: packet.from,
                    class: packet.class,
                    envelope: packet.bytes,
                    at: now,
                });
            }
        }
    }

    pub(super) fn propose(&mut self, at: usize) {
        if self.nodes[at].lane.is_none() {
            return;
        }
        let shard = self.shard();
        let count = 1 + self.below(4);
        let len = match self.below(12) {
            0 => 20_000,
            1 => 0,
            _ => self.below(2000) as u32,
        };
        let first = self.next_value;
        self.next_value += count;
        let values: Vec<u64> = (first..first + count).collect();
        self.proposed.entry(shard).or_default().extend(&values);
        self.nodes[at].inputs.push_back(Input::Propose {
            shard,
            batch: put(&values, len),
            ticket: Ticket::Values {
                shard,
                first,
                count,
            },
        });
    }

    fn drop_some(&mut self, at: usize) {
        let shard = self.shard();
        let Some(lane) = &self.nodes[at].lane else {
            return;
        };
        let kept = &lane.machine(shard).expect("hosted").kept;
        let first: Vec<_> = kept
            .iter()
            .take(4)
            .map(|(id, it)| (*id, it.value))
            .collect();
        for (id, value) in first {
            self.dropped.insert(value);
            let input = Ask::Drop(id);
            self.nodes[at]
                .inputs
                .push_back(Input::Machine { shard, input });
        }
    }

    fn transact(&mut self, at: usize) {
        if self.nodes[at].lane.is_none() {
            return;
        }
        let key = self.below(5) as u8;
        let value = self.next_value;
        self.next_value += 1;
        let write = Write::Put {
            row: row(key),
            value: Bytes::copy_from_slice(&value.to_le_bytes()),
        };
        self.nodes[at].inputs.push_back(Input::Transact {
            shard: ShardId::DEFINITIONS,
            transaction: Transaction {
                preconditions: Vec::new(),
                writes: vec![write],
            },
            wait: WaitFor::Everywhere(Ticket::Row { key, value }),
        });
    }

    fn act(&mut self) {
        let at = self.any_node();
        match self.below(60) {
            0..25 => self.propose(at),
            25..35 => self.drop_some(at),
            35..38 => self.transact(at),
            38 => {
                self.network = NetworkConditions {
                    lost: self.below(20),
                    duplicated: self.below(20),
                    delay_micros: [0, 3_000, 60_000][self.below(3) as usize],
                    withheld: None,
                };
            }
            39 => {
                let other = self.any_node();
                let (a, b) = (self.nodes[at].id, self.nodes[other].id);
                self.cut.insert((a, b));
                if self.below(2) == 0 {
                    self.cut.insert((b, a));
                }
            }
            40 => self.heal(),
            41 if self.nodes[at].lane.is_some() => self.crash(at),
            42..44 if self.nodes[at].lane.is_none() => self.start(at),
            44 => self.transfer_leadership(at),
            _ => {}
        }
        let micros = [100, 2_000, 30_000][self.below(3) as usize];
        self.advance(micros);
    }

    /// Asks a node to transfer a random shard's leadership to a random node.
    fn transfer_leadership(&mut self, at: usize) {
        let shard = self.shard();
        let other = self.any_node();
        let to = crate::lane::founding(shard, self.nodes[other].id);
        if self.nodes[at].lane.is_some() && other != at {
            self.nodes[at].inputs.push_back(Input::TransferLeadership {
                shard,
                to,
                reason: crate::leadership::Reason::Preferred,
            });
        }
    }

    fn heal(&mut self) {
        self.cut.clear();
        for at in 0..self.nodes.len() {
            if self.nodes[at].lane.is_some() {
                self.connect(at);
            }
        }
    }

    /// Repairs all faults, lets the cluster recover, and checks the invariants.
    fn settle(&mut self) {
        self.network = NetworkConditions::default();
        for at in 0..self.nodes.len() {
            if self.nodes[at].lane.is_none() {
                self.start(at);
            }
        }
        self.heal();
        for _ in 0..40 {
            self.advance(250_000);
        }
        self.check();
    }

    fn check(&mut self) {
        for shard in (1..=SHARDS).map(ShardId) {
            let statuses: Vec<_> = self
                .nodes
                .iter()
                .map(|node| {
                    let lane = node.lane.as_ref().expect("started");
                    lane.status(shard).expect("hosted")
                })
                .collect();
            let leader = statuses[0].leader;
            assert!(leader.is_some(), "shard {shard} has a leader");
            for status in &statuses {
                assert_eq!(status.leader, leader, "all know the leader of {shard}");
                assert_eq!(status.applied, statuses[0].applied, "all caught up");
            }
            let heads: Vec<_> = self
                .nodes
                .iter()
                .map(|node| {
                    let lane = node.lane.as_ref().expect("started");
                    let head = lane.head(shard).expect("hosted");
                    (
                        head.origins,
                        head.time,
                        lane.machine(shard).expect("hosted").values(),
                    )
                })
                .collect();
            assert!(heads.iter().all(|head| *head == heads[0]), "replicas agree");
            let values = &heads[0].2;
            let proposed = self.proposed.entry(shard).or_default();
            assert!(values.iter().all(|it| proposed.contains(it)), "no ghosts");
            let kept: BTreeSet<u64> = values.iter().copied().collect();
            assert_eq!(kept.len(), values.len(), "once in");
            for value in self.stored.entry(shard).or_default().difference(&kept) {
                assert!(self.dropped.contains(value), "confirmed survives: {value}");
            }
        }
        for node in &self.nodes {
            let rows = node
                .lane
                .as_ref()
                .expect("started")
                .rows(ShardId::DEFINITIONS);
            for key in self.rows.keys() {
                assert!(rows.expect("hosted").row(&row(*key)).is_some());
            }
        }
    }
}

#[test]
fn three_nodes_elect_leaders_and_take_batches_from_all() {
    let mut cluster = Cluster::new(1, 3);
    cluster.advance(3_000_000);
    for round in 0..30 {
        cluster.propose(round % 3);
        cluster.advance(1_000);
    }
    cluster.advance(1_000_000);
    let stored: usize = cluster.stored.values().map(BTreeSet::len).sum();
    let proposed: usize = cluster.proposed.values().map(BTreeSet::len).sum();
    assert_eq!(stored, proposed, "all are answered");
    cluster.check();
}

/// How many queue shards each node leads.
fn led(cluster: &Cluster) -> Vec<usize> {
    let led = |node: &Node| {
        let lane = node.lane.as_ref().expect("started");
        let shards = (1..=SHARDS).map(ShardId);
        let statuses = shards.filter_map(|shard| lane.status(shard));
        let leads = statuses.filter(|it| it.leader.is_some_and(|(_, leader)| leader == node.id));
        leads.count()
    };
    cluster.nodes.iter().map(led).collect()
}

/// A node that leads at least one queue shard.
fn leader(cluster: &Cluster) -> usize {
    let led = led(cluster);
    led.iter().position(|led| *led > 0).expect("a node leads")
}

/// Asserts that the victim loses all its leaderships under load. Returns the number of shards that
/// each node leads.
fn assert_loses_leaderships(cluster: &mut Cluster, victim: usize) -> Vec<usize> {
    for round in 0..60 {
        cluster.propose(round % 3);
        cluster.advance(50_000);
    }
    let led_now = led(cluster);
    let seed = cluster.seed;
    assert_eq!(led_now[victim], 0, "seed {seed}: {led_now:?}");
    assert_eq!(led_now.iter().sum::<usize>(), SHARDS as usize);
    led_now
}

#[test]
fn leader_with_a_hung_disk_transfers_its_leaderships() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(seed, 3);
        cluster.advance(3_000_000);
        let victim = leader(&cluster);
        cluster.nodes[victim].hangs = true;
        assert_loses_leaderships(&mut cluster, victim);
        // The new leaders also store the victim's own batches.
        cluster.advance(2_000_000);
        let stored: usize = cluster.stored.values().map(BTreeSet::len).sum();
        let proposed: usize = cluster.proposed.values().map(BTreeSet::len).sum();
        assert_eq!(stored, proposed, "seed {seed}");
        cluster.nodes[victim].hangs = false;
        cluster.settle();
    }
}

#[test]
fn leader_with_a_skewed_clock_transfers_its_leaderships() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(seed, 3);
        cluster.advance(3_000_000);
        let victim = leader(&cluster);
        let before = cluster.nodes[victim].skew;
        cluster.nodes[victim].skew = before + 3_600_000;
        let led_now = assert_loses_leaderships(&mut cluster, victim);
        // Transfers to the victim are refused.
        let replica = |at: usize, shard| {
            let lane = cluster.nodes[at].lane.as_ref().expect("started");
            lane.status(shard).and_then(|it| it.replica).expect("here")
        };
        let moves: Vec<_> = (0..3)
            .flat_map(|at| (1..=SHARDS).map(move |shard| (at, ShardId(shard))))
            .map(|(at, shard)| (at, shard, replica(victim, shard)))
            .collect();
        for (at, shard, to) in moves {
            cluster.nodes[at]
                .inputs
                .push_back(Input::TransferLeadership {
                    shard,
                    to,
                    reason: crate::leadership::Reason::Preferred,
                });
        }
        cluster.advance(1_000_000);
        assert_eq!(led(&cluster), led_now, "seed {seed}");
        cluster.nodes[victim].skew = before;
        cluster.settle();
        let stored: usize = cluster.stored.values().map(BTreeSet::len).sum();
        let proposed: usize = cluster.proposed.values().map(BTreeSet::len).sum();
        assert_eq!(stored, proposed, "seed {seed}");
    }
}

#[test]
fn leaders_do_not_change_while_all_disks_hang() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(seed, 3);
        cluster.advance(3_000_000);
        let before = led(&cluster);
        cluster.nodes.iter_mut().for_each(|node| node.hangs = true);
        for round in 0..60 {
            // These batches give every shard an entry to write.
            cluster.propose(round % 3);
            cluster.advance(50_000);
        }
        assert_eq!(led(&cluster), before, "seed {seed}");
        cluster.nodes.iter_mut().for_each(|node| node.hangs = false);
        cluster.settle();
        let stored: usize = cluster.stored.values().map(BTreeSet::len).sum();
        let proposed: usize = cluster.proposed.values().map(BTreeSet::len).sum();
        assert_eq!(stored, proposed, "seed {seed}");
    }
}

#[test]
fn confirmed_batches_survive_random_crashes_and_network_faults() {
    let (mut crashes, mut stored) = (0, 0);
    // The last three seeds are regressions: a checkpoint that was replaced during its transfer, a
    // checkpoint whose commit index exceeded its contents, and an election after a snapshot.
    for seed in (0..crate::cases!(30)).chain([318, 324, 918]) {
        eprintln!("seed {seed}");
        let mut cluster = Cluster::new(seed, 3);
        cluster.advance(2_000_000);
        for _ in 0..400 {
            cluster.act();
        }
        cluster.settle();
        crashes += cluster.crashes;
        stored += cluster.stored.values().map(BTreeSet::len).sum::<usize>();
    }
    assert!(crashes > crate::cases!(20), "{crashes} crashes");
    assert!(stored > crate::cases!(2000), "{stored} stored");
}
