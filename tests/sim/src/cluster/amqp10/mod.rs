//! Checks the link credit and drains of AMQP 1.0 while leaders change (decision 0131).

mod client;

use super::Cluster;
use super::run_options::RunOptions;
use crate::report::Report;
use crate::rng::Rng;
use crate::run_options::any;
use crate::trace::Trace;
use client::Client;

const CLIENTS: usize = 3;
const STEPS: u64 = 1500;
/// Without faults, the clients must have all their answers and messages within this time.
const PATIENCE_MICROS: u64 = 120_000_000;

/// Runs the AMQP 1.0 scenario of a seed.
#[must_use]
pub fn run_amqp10(seed: u64, trace: Trace) -> Report {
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
    // These faults need clients of AMQP 0-9-1.
    (options.faults.disconnect, options.faults.policy) = (0, 0);
    let mut cluster = Cluster::with_options(seed, options, rng.fork(), trace);
    cluster.takes_backups = false;
    cluster.form();
    let mut run = Run {
        rng,
        cluster,
        clients: Vec::new(),
        opened: 0,
    };
    run.settle();
    run.load();
    run.cluster.end_all_faults();
    run.settle();
    let mut report = run.cluster.report();
    for client in run.clients {
        report.stats.published += u64::from(client.published);
        report.stats.confirmed += client.accepted.len() as u64;
        report.stats.delivered += client.received.len() as u64;
    }
    report
}

struct Run {
    rng: Rng,
    cluster: Cluster,
    clients: Vec<Client>,
    opened: usize,
}

impl Run {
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
            self.clients.iter_mut().for_each(Client::act);
            self.turn_clients();
        }
    }

    /// Runs the clients, and replaces one whose connection has ended.
    fn turn_clients(&mut self) {
        self.cluster.trace.at(self.cluster.now / 1000);
        self.clients.retain_mut(|it| it.turn(&mut self.cluster));
        if self.clients.len() < CLIENTS {
            self.opened += 1;
            self.clients.extend(Client::open(
                &mut self.cluster,
                self.opened,
                self.rng.fork(),
            ));
        }
    }

    /// Runs without faults until no client waits for anything.
    fn settle(&mut self) {
        let deadline = self.cluster.now + PATIENCE_MICROS;
        while !self.cluster.is_over() {
            for _ in 0..20 {
                self.cluster.start_all();
                self.cluster.round();
                self.clients.iter_mut().for_each(Client::fetch_rest);
                self.turn_clients();
                self.cluster.pass(10_000);
            }
            let is_settled = self.cluster.operator.is_idle() && self.cluster.is_settled();
            let awaited = self.clients.iter().find_map(Client::awaited);
            if is_settled && awaited.is_none() && self.clients.len() == CLIENTS {
                return self.cluster.watch_states();
            }
            if self.cluster.now > deadline {
                let text = awaited.as_deref().unwrap_or("the cluster does not settle");
                self.cluster.fail("liveness", text);
            }
        }
    }
}
