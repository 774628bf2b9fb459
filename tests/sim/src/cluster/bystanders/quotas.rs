//! Checks the quotas of a vhost, into which clients of all protocols publish without a pause.
//!
//! Nodes end their periods at different times, reports get lost, leaderships move, and a node
//! crashes. Workers then drain the full vhost, although each of their tasks publishes a result.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BytesMut};
use warren_broker_core::definitions::{Quota, Quotas};
use warren_broker_core::protocol::Protocol;
use warren_broker_core::quotas::PERIOD_MILLIS;
use warren_broker_core::shard::stored::MESSAGE_OVERHEAD_BYTES;

use super::scenario::PROTOCOLS;
use super::{Run, SECOND};
use crate::cluster::Cluster;
use crate::cluster::socket::Socket;
use crate::cluster::wire::{self, Event, Queue, Settings, Wire};
use crate::node::quotas::Periods;
use crate::report::Report;
use crate::run_options::any;
use crate::trace::Trace;

const TOPIC: &str = "flood";
const RESULTS: &str = "results";
/// The body of every result. No message of the flood has this number.
const RESULT: usize = 999_999_999;
/// The number of queues that get each message.
const COPIES: u64 = 3;
const BODY_BYTES: u64 = 1000;
const UNANSWERED_MAX: u64 = 32;
const PATIENCE_MICROS: u64 = 240 * SECOND;

/// Runs the quota scenario of a seed.
#[must_use]
pub fn run_quotas(seed: u64, trace: Trace) -> Report {
    let mut it = QuotaRun::new(Run::new(seed, trace));
    it.connect_consumers(TOPIC);
    it.connect_publishers(0);
    it.check_rate();
    it.check_stored_bytes();
    let mut report = it.run.cluster.report();
    report.stats.published = it.traffic.published as u64;
    report.stats.confirmed = it.traffic.confirmed.len() as u64;
    report.stats.delivered = it.traffic.delivered.len() as u64;
    report
}

#[derive(Default)]
struct Traffic {
    published: usize,
    confirmed: BTreeSet<usize>,
    /// Each delivered message, with the number of its consumer.
    delivered: BTreeSet<(usize, u64)>,
}

struct Client {
    number: u64,
    socket: Socket,
    wire: Box<dyn Wire>,
    is_subscribed: bool,
    heartbeat_at: u64,
    /// Message numbers by their position in the connection's publishes.
    sent: BTreeMap<u64, usize>,
    confirmed: u64,
    refused: u64,
    /// The client publishes until it has this many confirms.
    goal: u64,
    /// A worker's acknowledgements, each by the sequence of the result whose confirm it waits for.
    acks: Option<BTreeMap<u64, BytesMut>>,
    results: u64,
}

impl Client {
    fn connect(
        cluster: &mut Cluster,
        number: u64,
        protocol: Protocol,
        (topic, filter): (&str, &str),
    ) -> Self {
        let settings = Settings {
            name: format!("{filter}-{number}"),
            protocol,
            topic: topic.to_owned(),
            filter: filter.to_owned(),
            queue: if protocol == Protocol::Amqp091 {
                Queue::Durable
            } else {
                Queue::Private
            },
        };
        let host = cluster.rng.below(cluster.hosts.len() as u64) as usize;
        let socket = Socket::open_at(cluster, host, protocol, &settings.name);
        let mut socket = socket.expect("clients connect only while all nodes run");
        Self {
            number,
            wire: wire::connect(&settings, &mut socket.output),
            socket,
            is_subscribed: false,
            heartbeat_at: cluster.now,
            sent: BTreeMap::new(),
            confirmed: 0,
            refused: 0,
            goal: 0,
            acks: (topic == RESULTS).then(BTreeMap::new),
            results: 0,
        }
    }

    fn unanswered(&self) -> u64 {
        self.sent.len() as u64 - self.confirmed - self.refused
    }

    fn turn(&mut self, cluster: &mut Cluster, traffic: &mut Traffic) {
        while self.unanswered() < self.goal.saturating_sub(self.confirmed).min(UNANSWERED_MAX)
            && self.wire.has_credit()
        {
            let mut body = traffic.published.to_string().into_bytes();
            body.resize(BODY_BYTES as usize, b' ');
            let sequence = self.sent.len() as u64 + 1;
            self.sent.insert(sequence, traffic.published);
            traffic.published += 1;
            self.wire.publish(sequence, &body, &mut self.socket.output);
        }
        let socket = &mut self.socket;
        if self.is_subscribed && self.heartbeat_at <= cluster.now {
            self.heartbeat_at = cluster.now + 10 * SECOND;
            self.wire.heartbeat(&mut socket.output);
        }
        socket.pump_up_to(cluster, [usize::MAX; 3]);
        let mut answer = BytesMut::new();
        while let Some((size, event)) = self.wire.read(&socket.input, &mut answer) {
            cluster.trace.bytes(&socket.input[..size]);
            socket.input.advance(size);
            match (&event, &mut self.acks) {
                (Some(Event::Delivered(_)), Some(acks)) => {
                    self.results += 1;
                    let body = RESULT.to_string().into_bytes();
                    self.wire.publish(self.results, &body, &mut socket.output);
                    acks.insert(self.results, answer.split());
                }
                (Some(Event::Confirmed(first, last)), Some(acks)) => {
                    answer.extend(
                        acks.extract_if(*first..=*last, |_, _| true)
                            .flat_map(|it| it.1),
                    );
                }
                _ => {}
            }
            socket.output.extend_from_slice(&answer.split());
            match event {
                None | Some(Event::Delivered(RESULT)) => {}
                Some(Event::Subscribed) => self.is_subscribed = true,
                Some(Event::Confirmed(first, last)) => {
                    for (_, number) in self.sent.range(first..=last) {
                        self.confirmed += u64::from(traffic.confirmed.insert(*number));
                    }
                }
                Some(Event::Delivered(it)) => _ = traffic.delivered.insert((it, self.number)),
                Some(Event::Failed(text)) if text.contains("Rejected") => self.refused += 1,
                Some(Event::Failed(text)) => cluster.fail("quota-resumes", &text),
            }
        }
        socket.output.extend_from_slice(&answer);
    }
}

struct QuotaRun {
    run: Run,
    /// Each node's state, and the end of its period.
    nodes: Vec<(Periods, u64)>,
    publishers: Vec<Client>,
    consumers: Vec<Client>,
    traffic: Traffic,
    /// All reports are lost until this time.
    silent_until: u64,
}

impl QuotaRun {
    fn new(mut run: Run) -> Self {
        run.clients.clear();
        run.faults.clear();
        let cluster = &mut run.cluster;
        let mut nodes = Vec::new();
        for host in &mut cluster.hosts {
            let periods = host.node.as_mut().expect("has started").start_quotas();
            nodes.push((
                periods,
                cluster.now + cluster.rng.below(PERIOD_MILLIS * 1000),
            ));
        }
        let mut it = Self {
            run,
            nodes,
            publishers: Vec::new(),
            consumers: Vec::new(),
            traffic: Traffic::default(),
            silent_until: 0,
        };
        it.run_until("all nodes serve", |it| {
            it.run.cluster.hosts.iter().all(|host| host.is_serving())
        });
        it
    }

    /// With the topic [`RESULTS`], the consumers are workers, whose results another client
    /// consumes.
    fn connect_consumers(&mut self, topic: &str) {
        let mut connect =
            |at, topics| Client::connect(&mut self.run.cluster, at, Protocol::Amqp091, topics);
        self.consumers = (0..COPIES).map(|at| connect(at, (topic, TOPIC))).collect();
        self.consumers.push(connect(COPIES, (TOPIC, RESULTS)));
        self.run_until("consumers subscribe", |it| {
            it.consumers.iter().all(|it| it.is_subscribed)
        });
    }

    /// Connects one publisher per protocol. Their numbers begin at `first`.
    fn connect_publishers(&mut self, first: u64) {
        for (at, protocol) in (first..).zip(PROTOCOLS) {
            self.publishers.push(Client::connect(
                &mut self.run.cluster,
                at,
                protocol,
                (TOPIC, "unused"),
            ));
        }
        self.run_until("publishers connect", |it| {
            it.publishers.iter().all(|it| it.is_subscribed)
        });
    }

    /// Makes this the vhost's only quota, and starts the publishers.
    fn flood(&mut self, quota: Quota, limit: u64) {
        let quotas = Quotas::default().with(quota, Some(limit));
        self.run_until("the quota is set", |it| {
            let mut nodes = it
                .run
                .cluster
                .hosts
                .iter_mut()
                .filter_map(|it| it.node.as_mut());
            nodes.all(|node| node.propose_quotas(quotas))
        });
        self.run_for(2 * SECOND);
        self.publishers.iter_mut().for_each(|it| it.goal = u64::MAX);
    }

    fn check_rate(&mut self) {
        let rate: u64 = any(&mut self.run.cluster.rng, &[10, 40, 100]);
        self.flood(Quota::Messages, rate);
        self.run_for(5 * SECOND);
        let before = Vec::from_iter(self.publishers.iter().map(|it| it.confirmed));
        self.run_for(10 * SECOND);
        let counts = Vec::from_iter(
            self.publishers
                .iter()
                .zip(before)
                .map(|it| it.0.confirmed - it.1),
        );
        if counts.iter().sum::<u64>().abs_diff(10 * rate) > rate || counts.contains(&0) {
            self.run.fail(
                "quota-rate",
                &format!("{counts:?} messages in 10 s, at a rate of {rate}"),
            );
        }
        self.drain();
    }

    fn check_stored_bytes(&mut self) {
        let cluster = &mut self.run.cluster;
        let limit: u64 = any(&mut cluster.rng, &[100_000, 1_000_000]);
        let silence = any(&mut cluster.rng, &[0, 10 * SECOND]);
        for consumer in &mut self.consumers {
            consumer.socket.closes_at = Some(cluster.now);
        }
        let before = self.traffic.confirmed.len();
        self.flood(Quota::StoredBytes, limit);
        self.silent_until = self.run.cluster.now + silence;
        self.run_until("the vhost is full", |it| {
            it.nodes.iter().all(|it| it.0.stored_bytes() >= limit)
        });
        for _ in 0..3 {
            if let Some((shard, _, successor)) = self.run.cluster.leader_and_successor() {
                self.run.cluster.transfer_leadership(shard, successor);
            }
            self.run_for(2 * SECOND);
        }
        self.crash_while_full(limit);
        let each = COPIES * (BODY_BYTES + MESSAGE_OVERHEAD_BYTES);
        let stored = (self.traffic.confirmed.len() - before) as u64 * each;
        let most = limit + limit / 10 + PROTOCOLS.len() as u64 * each;
        if !(limit * 8 / 10..=most).contains(&stored) {
            self.run.fail(
                "quota-stored",
                &format!("the vhost is full at {stored} of {limit} bytes"),
            );
        }
        if !self.run.cluster.is_over() {
            self.connect_consumers(RESULTS);
            self.drain();
        }
    }

    /// The crashed node loses its publishers and its meters. New publishers join after its start.
    fn crash_while_full(&mut self, limit: u64) {
        if self.run.cluster.is_over() {
            return;
        }
        let at = self.run.cluster.rng.below(self.nodes.len() as u64) as usize;
        self.publishers.retain(|it| it.socket.host != at);
        self.run.restart.crash(&mut self.run.cluster, at);
        self.nodes[at].0 = Periods::default();
        self.run_until("the node serves again", |it| {
            it.run.cluster.hosts[at].is_serving()
        });
        let Some(node) = &mut self.run.cluster.hosts[at].node else {
            return;
        };
        self.nodes[at].0 = node.start_quotas();
        self.run_until("the node knows that the vhost is full", |it| {
            it.nodes[at].0.stored_bytes() >= limit
        });
        self.connect_publishers(PROTOCOLS.len() as u64);
        self.publishers.iter_mut().for_each(|it| it.goal = u64::MAX);
        self.run_for(2 * SECOND);
    }

    /// Each publisher must get a further confirm, and each consumer all confirmed messages.
    fn drain(&mut self) {
        self.publishers
            .iter_mut()
            .for_each(|it| it.goal = it.confirmed + 1);
        self.run_until("publishers continue", |it| {
            it.publishers
                .iter()
                .all(|it| it.confirmed >= it.goal && it.unanswered() == 0)
        });
        self.run_until("exactly the confirmed messages arrive", |it| {
            let copies = |number: usize| (0..COPIES).map(move |at| (number, at));
            let expected = it.traffic.confirmed.iter().copied().flat_map(copies);
            expected.eq(it.traffic.delivered.iter().copied())
        });
        self.run_for(SECOND);
    }

    fn run_until(&mut self, awaited: &str, condition: impl Fn(&mut Self) -> bool) {
        let deadline = self.run.cluster.now + PATIENCE_MICROS;
        while !self.run.cluster.is_over() && !condition(self) {
            self.run_for(SECOND / 4);
            if self.run.cluster.now > deadline {
                self.run.fail(
                    "quota-resumes",
                    &format!("timed out waiting until {awaited}"),
                );
            }
        }
    }

    fn run_for(&mut self, micros: u64) {
        let end = self.run.cluster.now + micros;
        while self.run.cluster.now < end && !self.run.cluster.is_over() {
            self.run.round();
            (0..self.nodes.len()).for_each(|at| self.end_period_if_due(at));
            for client in self.publishers.iter_mut().chain(&mut self.consumers) {
                client.turn(&mut self.run.cluster, &mut self.traffic);
            }
        }
    }

    fn end_period_if_due(&mut self, at: usize) {
        let cluster = &mut self.run.cluster;
        if self.nodes[at].1 > cluster.now {
            return;
        }
        self.nodes[at].1 += PERIOD_MILLIS * 1000;
        let own = cluster.hosts[at].id;
        let running = cluster.hosts.iter().filter(|it| it.node.is_some());
        let peers = Vec::from_iter(running.map(|it| it.id).filter(|it| *it != own));
        let shards = cluster.run_options.lane.shards;
        self.nodes[at].0.sharing.set_cluster(&peers, shards);
        for (from, host) in cluster.hosts.iter().enumerate() {
            if cluster.now >= self.silent_until && !cluster.rng.permille(30) {
                let report = self.nodes[from].0.report.clone();
                self.nodes[at].0.sharing.handle_report(host.id, report);
            }
        }
        let host = &cluster.hosts[at];
        if let Some(node) = &host.node {
            node.end_quota_period(&mut self.nodes[at].0, host.now(cluster.now).mono);
        }
    }
}
