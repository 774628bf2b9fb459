//! Checks ordered groups and fair queues while workers, leaders and nodes fail (rule 25).
//!
//! The ordered queue is used during the faults, and has a poison group. The fair queue gets its
//! backlog before the faults, and is consumed after them. In between, each node is drained.

mod client;
mod ledger;
mod policy;

use warren_protocol::FieldTable;

use super::Cluster;
use super::run_options::RunOptions;
use crate::checker::MessageKey;
use crate::report::Report;
use crate::rng::Rng;
use crate::run_options::any;
use crate::trace::Trace;
use client::Client;
use ledger::{BACKLOG, FAIR, Ledger, NOISY, ORDERED};

const CLIENTS: usize = 4;
const GROUPS_PER_CLIENT: u32 = 2;
const STEPS: u64 = 2000;
/// Without faults, each phase must end within this time.
const PATIENCE_MICROS: u64 = 180_000_000;

/// Runs the scenario of a seed.
#[must_use]
pub fn run_groups(seed: u64, trace: Trace) -> Report {
    let mut rng = Rng::new(seed);
    let mut options = RunOptions {
        nodes: 3,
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
    let mut cluster = Cluster::with_options(seed, options, rng.fork(), trace);
    cluster.takes_backups = false;
    cluster.form();
    let batch_size = any(&mut rng, &[1, 1, 3]);
    let mut run = Run {
        arguments: arguments(batch_size, &mut rng),
        rng,
        cluster,
        ledger: Ledger {
            batch_size,
            ttl: [None, None, Some("5"), Some("100")][(seed % 4) as usize],
            ..Ledger::default()
        },
        clients: Vec::new(),
        opened: 0,
        is_ending: false,
    };
    run.prepare();
    run.load();
    run.finish();
    let mut report = run.cluster.report();
    report.stats.published += run.ledger.published;
    report.stats.confirmed += run.ledger.confirmed.len() as u64;
    report.stats.delivered += run.ledger.receivers.len() as u64;
    report
}

/// The arguments of the ordered queue and of the fair queue.
fn arguments(batch_size: u16, rng: &mut Rng) -> [FieldTable; 2] {
    let with_mode = |mode: &'static str| {
        FieldTable::new()
            .with("x-group-by", "header:group")
            .with("x-group-mode", mode)
    };
    let mut ordered = with_mode(any(rng, &["ordered", "ordered-fair"]))
        .with("x-group-batch-size", i64::from(batch_size));
    if rng.permille(500) {
        // The changing policy applies only without these arguments.
        ordered = FieldTable::new();
    }
    if rng.permille(500) {
        ordered = ordered
            .with("x-queue-type", "quorum")
            .with("x-delivery-limit", -1_i64)
            .with("x-consumer-timeout", 0_i64)
            .with("x-delayed-retry-type", "all")
            .with("x-delayed-retry-min", 20_i64);
    }
    [ordered, with_mode("fair")]
}

fn is_poison(key: MessageKey) -> bool {
    key.queue == ORDERED && key.publisher == NOISY
}

struct Run {
    rng: Rng,
    cluster: Cluster,
    arguments: [FieldTable; 2],
    ledger: Ledger,
    clients: Vec<Client>,
    opened: u32,
    /// The clients acknowledge the poison group, and one consumes the fair queue.
    is_ending: bool,
}

impl Run {
    fn prepare(&mut self) {
        self.run_until("liveness", |run| {
            run.is_settled() && run.clients.first().is_some_and(Client::is_ready)
        });
        let Some(client) = self.clients.first_mut() else {
            return;
        };
        for group in (0..BACKLOG).map(|_| NOISY).chain(1..=3) {
            client.publish(FAIR, group, &mut self.ledger);
        }
        for _ in 0..5 {
            client.publish(ORDERED, NOISY, &mut self.ledger);
        }
        self.run_until("liveness", |run| {
            run.clients.iter().all(|it| it.unconfirmed.is_empty())
        });
    }

    fn load(&mut self) {
        for _ in 0..STEPS {
            let cluster = &mut self.cluster;
            if cluster.is_over() {
                return;
            }
            cluster.step += 1;
            let micros_max = any(&mut self.rng, &[300, 300, 4_000, 4_000, 20_000]);
            cluster.pass(self.rng.below(micros_max));
            cluster.stir();
            cluster.inject_fault();
            if self.rng.permille(10)
                && let Some((shard, _, successor)) = cluster.leader_and_successor()
            {
                cluster.transfer_leadership(shard, successor);
            }
            cluster.end_faults();
            cluster.watch();
            if self.rng.permille(5) {
                self.change_policy();
            }
            self.act();
            self.turn_clients();
        }
    }

    fn act(&mut self) {
        let Self {
            rng,
            ledger,
            clients,
            ..
        } = self;
        for client in clients.iter_mut().filter(|it| it.is_ready()) {
            if rng.permille(20) {
                let group =
                    client.number * GROUPS_PER_CLIENT + rng.below(GROUPS_PER_CLIENT.into()) as u32;
                for _ in 0..rng.between(1, 5) {
                    client.publish(ORDERED, group, ledger);
                }
            }
            if !client.held.is_empty() && rng.permille(200) {
                let at = rng.below(client.held.len() as u64) as usize;
                let requeue = is_poison(client.held[at].1) || rng.permille(150);
                client.settle(at, requeue, ledger);
            }
            if rng.permille(2) {
                client.disconnect(ledger);
            }
        }
    }

    fn finish(&mut self) {
        self.cluster.end_all_faults();
        self.run_until("group-not-starved", |run| {
            run.ledger
                .waiting()
                .all(|it| it.queue == FAIR || is_poison(*it))
        });
        self.run_until("liveness", Self::is_settled);
        self.ledger.is_maintenance = true;
        (0..self.cluster.hosts.len()).for_each(|at| self.drain_node(at));
        self.ledger.is_maintenance = false;
        self.is_ending = true;
        self.run_until("liveness", |run| {
            run.is_settled() && run.ledger.waiting().next().is_none()
        });
        self.cluster.watch_states();
    }

    /// Closes the node's connections and moves a leadership, while the workers are busy.
    fn drain_node(&mut self, at: usize) {
        for _ in 0..100 {
            self.cluster.round();
            self.act();
            self.turn_clients();
            self.cluster.pass(2_000);
        }
        let Some(node) = &mut self.cluster.hosts[at].node else {
            return;
        };
        node.drain_clients();
        if let Some((shard, _, successor)) = self.cluster.leader_and_successor() {
            self.cluster.transfer_leadership(shard, successor);
        }
        let newest = self.opened;
        self.turn_clients();
        self.run_until("liveness", |run| {
            let mut clients = run.clients.iter();
            clients.all(|it| it.host() != at || it.number > newest)
        });
    }

    fn is_settled(&self) -> bool {
        self.cluster.operator.is_idle() && self.cluster.is_settled()
    }

    /// Runs the clients, and replaces one whose connection has ended.
    fn turn_clients(&mut self) {
        self.cluster.trace.at(self.cluster.now / 1000);
        self.cluster.watch_suspected_nodes();
        for client in &self.clients {
            if client.is_suspected(&mut self.cluster) {
                self.ledger.suspected.insert(client.number);
            }
        }
        self.clients
            .retain_mut(|it| it.turn(&mut self.cluster, &mut self.ledger));
        if self.opened == 0 && !self.has_policy() {
            self.change_policy();
        } else if self.clients.len() < CLIENTS {
            self.opened += 1;
            let client = Client::open(&mut self.cluster, self.opened, &self.arguments);
            self.clients.extend(client);
        }
    }

    /// Lets the clients settle all their messages.
    fn work(&mut self) {
        for client in &mut self.clients {
            while let Some(&(_, key)) = client.held.first() {
                client.settle(0, is_poison(key) && !self.is_ending, &mut self.ledger);
            }
        }
        if self.is_ending
            && let Some(client) = self.clients.first_mut()
        {
            client.consume_fair_queue();
        }
    }

    /// Runs without faults until the condition holds. Otherwise the invariant is violated.
    fn run_until(&mut self, invariant: &'static str, condition: impl Fn(&Self) -> bool) {
        let deadline = self.cluster.now + PATIENCE_MICROS;
        while !self.cluster.is_over() && !condition(self) {
            for _ in 0..20 {
                self.cluster.start_all();
                self.cluster.round();
                self.work();
                self.turn_clients();
                self.cluster.pass(10_000);
            }
            if self.cluster.now > deadline {
                let waiting: Vec<_> = self.ledger.waiting().take(10).collect();
                let text = format!("the run does not end; waiting messages: {waiting:?}");
                self.cluster.fail(invariant, &text);
            }
        }
    }
}
