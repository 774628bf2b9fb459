//! Checks the named producers and consumer groups of a super stream under faults (rules 26 and 27).
//!
//! After the random faults, the node of an active member is partitioned for long enough to be
//! declared down, while its clients stay connected.

mod connection;
mod ledger;
mod member;
mod producer;

use std::sync::Arc;

use super::Cluster;
use super::run_options::RunOptions;
use crate::report::Report;
use crate::rng::Rng;
use crate::run_options::any;
use crate::trace::Trace;
use connection::{Connection, PARTITIONS};
use ledger::Ledger;
use member::Member;
use producer::Producer;

const PRODUCERS: u32 = 4;
const MEMBERS_PER_PARTITION: usize = 3;
const STEPS: u64 = 2000;
const HANDOVER_MILLIS: u64 = 2000;
const PARTITION_MICROS: u64 = 6_000_000;
/// Without faults, the clients must catch up within this time.
const PATIENCE_MICROS: u64 = 180_000_000;

/// Runs the scenario of a seed.
#[must_use]
pub fn run_stream_protocol(seed: u64, trace: Trace) -> Report {
    let mut rng = Rng::new(seed);
    let mut options = RunOptions {
        nodes: any(&mut rng, &[3, 3, 5]),
        publishers: 0,
        consumers: 0,
        getters: 0,
        churners: 0,
        auto_delete_clients: 0,
        callers: 0,
        owners: 0,
        ..RunOptions::draw(&mut rng)
    };
    // These faults need the cluster's own clients.
    (options.faults.disconnect, options.faults.policy) = (0, 0);
    // A member's lease cannot expire while its host's clock is frozen.
    options.faults.freeze = 0;
    let stream = Arc::make_mut(&mut options.stream);
    stream.handover_millis = HANDOVER_MILLIS;
    stream.published_chunks = Some(true);
    // A node then refuses batches whenever its shard is slow.
    if rng.permille(500) {
        options.lane.pending_bytes_limit = 6 << 10;
    }
    let mut cluster = Cluster::with_options(seed, options, rng.fork(), trace);
    cluster.takes_backups = false;
    cluster.form();
    let mut run = Run {
        rng,
        cluster,
        ledgers: PARTITIONS.map(|_| Ledger::default()),
        producers: (0..PRODUCERS).map(Producer::new).collect(),
        members: Vec::new(),
        abandoned: Vec::new(),
        opened: 0,
    };
    run.catch_up();
    run.load();
    run.catch_up();
    run.partition_active_member();
    run.catch_up();
    run.cluster.watch_states();
    let delivered = run.delivered();
    let mut report = run.cluster.report();
    for producer in &run.producers {
        report.stats.published += producer.messages();
        report.stats.confirmed += producer.confirmed_messages();
    }
    report.stats.delivered += delivered;
    report
}

struct Run {
    rng: Rng,
    cluster: Cluster,
    ledgers: [Ledger; PARTITIONS.len()],
    producers: Vec<Producer>,
    members: Vec<Member>,
    /// Earlier connections of producers. Their batches race with the resent ones.
    abandoned: Vec<Connection>,
    opened: u32,
}

impl Run {
    fn load(&mut self) {
        for _ in 0..STEPS {
            let cluster = &mut self.cluster;
            if cluster.is_over() {
                return;
            }
            cluster.step += 1;
            let micros_max = any(&mut self.rng, &[300, 4_000, 4_000, 20_000]);
            cluster.pass(self.rng.below(micros_max));
            cluster.stir();
            cluster.inject_fault();
            cluster.end_faults();
            cluster.watch();
            self.create_messages();
            self.disturb_clients();
            self.turn_clients();
        }
    }

    fn create_messages(&mut self) {
        for producer in &mut self.producers {
            if self.rng.permille(15) {
                producer.create(self.rng.between(1, 20));
            }
        }
    }

    fn disturb_clients(&mut self) {
        for connection in self
            .producers
            .iter_mut()
            .filter_map(|it| it.connection.as_mut())
        {
            if self.rng.permille(2) {
                connection.socket.closes_at = Some(self.cluster.now + self.rng.below(500_000));
            }
        }
        for member in self.members.iter_mut().filter(|it| !it.is_silent) {
            match self.rng.below(5000) {
                0 => member.is_silent = true,
                1..10 => member.connection.close(),
                _ => {}
            }
        }
    }

    fn partition_active_member(&mut self) {
        if let Some(member) = self.members.iter().find(|it| it.next.is_some()) {
            let node = self.cluster.hosts[member.connection.socket.host].id;
            self.cluster.isolate(node);
        }
        let end = self.cluster.now + PARTITION_MICROS;
        while !self.cluster.is_over() && self.cluster.now < end {
            self.create_messages();
            self.round();
        }
    }

    fn delivered(&self) -> u64 {
        self.ledgers.iter().map(|it| it.log.len() as u64).sum()
    }

    /// Ends the faults, and runs until all messages are confirmed and delivered.
    fn catch_up(&mut self) {
        self.cluster.end_all_faults();
        let deadline = self.cluster.now + PATIENCE_MICROS;
        let created: u64 = self.producers.iter().map(Producer::messages).sum();
        while !self.cluster.is_over() {
            let confirmed: u64 = self
                .producers
                .iter()
                .map(Producer::confirmed_messages)
                .sum();
            let delivered = self.delivered();
            let is_settled = self.cluster.operator.is_idle() && self.cluster.is_settled();
            let unmet = match (is_settled && confirmed == created, delivered == created) {
                (true, true) => return,
                (true, false) => "stream-group-continues",
                (false, _) => "liveness",
            };
            if self.cluster.now > deadline {
                let state = self.cluster.state();
                let text = format!(
                    "{created} sent, {confirmed} confirmed, {delivered} delivered; {state}"
                );
                return self.cluster.fail(unmet, &text);
            }
            for _ in 0..20 {
                self.round();
            }
        }
    }

    fn round(&mut self) {
        self.cluster.start_all();
        self.cluster.round();
        self.turn_clients();
        self.cluster.pass(10_000);
    }

    /// Runs the clients, and replaces the connections that have ended.
    fn turn_clients(&mut self) {
        let cluster = &mut self.cluster;
        cluster.trace.at(cluster.now / 1000);
        cluster.watch_suspected_nodes();
        self.abandoned.retain_mut(|it| it.socket.pump(cluster));
        for producer in &mut self.producers {
            producer.publish(&mut self.rng);
            if let Some(connection) = producer.connection.as_mut().filter(|it| it.is_open()) {
                connection.socket.pump(cluster);
            } else {
                let next = Connection::open(cluster, &mut self.opened);
                self.abandoned.extend(producer.reconnect(next));
            }
            if let Err((invariant, text)) = producer.read() {
                cluster.fail(invariant, &text);
            }
        }
        for member in &mut self.members {
            member.act(cluster, &mut self.ledgers[member.partition]);
        }
        self.members.retain_mut(|member| {
            let ledger = &mut self.ledgers[member.partition];
            member.turn(cluster, ledger)
        });
        for partition in 0..PARTITIONS.len() {
            let members = self.members.iter().filter(|it| it.partition == partition);
            if members.count() < MEMBERS_PER_PARTITION {
                let connection = Connection::open(cluster, &mut self.opened);
                self.members
                    .extend(connection.map(|it| Member::new(it, partition)));
            }
        }
    }
}
