//! Checks that a partial fault does not spread to bystanders, the clients that have no part in it.
//!
//! Clients of all four protocols work through an incident with one or two faults, and often a
//! rolling restart. The faults then end, and every client must recover only by retrying.

mod client;
mod faults;
mod quotas;
mod restart;
mod scenario;

use warren_broker_core::protocol::Protocol;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::members::all_shards;
use warren_cluster_core::timing::LEASE_EXPIRY_WAIT_MILLIS;

use super::Cluster;
use super::wire::{Queue, Settings};
use crate::report::Report;
use crate::rng::Rng;
use crate::run_options::any;
use crate::trace::Trace;
use client::{Client, Ledger, Role};
use faults::{Fault, Kind};
pub use quotas::run_quotas;
use restart::RollingRestart;

const SECOND: u64 = 1_000_000;
/// The resolution of simulated time, and therefore the latency of links and disks.
const ROUND_MICROS: u64 = 20_000;
/// The interval at which nodes update their alarms and run their placement.
const MONITOR_MICROS: u64 = SECOND / 2;
/// The longest pause of a bystander, for each fault or restart that affects replication at a time.
const PAUSE_MICROS_MAX: u64 = 5 * SECOND;
/// A subscription declares and binds a queue. A node that loses packets keeps renewing its
/// definitions lease, so each of these changes can wait for that lease to expire (rule 10).
const LEASE_WAITS_MICROS: u64 = 2 * 1000 * LEASE_EXPIRY_WAIT_MILLIS;
/// The time in which all other clients must recover once their fault has ended.
const RECOVERY_MICROS_MAX: u64 = 15 * SECOND;
/// The most new leaders of one shard that a fault or a restart may cause, even if it repeats.
const ELECTIONS_MAX: usize = 8;
const INCIDENT_MICROS: u64 = 15 * SECOND;
/// Enough repetitions of a fault to exceed `ELECTIONS_MAX` if each causes an election.
const LONG_INCIDENT_CYCLES: u64 = 10;
/// The time that the product has to notice a fault, before it is asked about a stop.
const DETECTION_MICROS: u64 = 6 * SECOND;
const DETECTION_CYCLES: u64 = 3;
/// Until this time, the product attributes silences to the start of the nodes.
const START_MICROS: u64 = 13 * SECOND;
const RESTART_MICROS: u64 = 14 * SECOND;
/// The sleeper's backlog keeps up the memory alarm while it has more messages than this.
const BACKLOG_MAX: usize = 20;

/// Runs the bystander scenario of a seed.
#[must_use]
pub fn run_bystanders(seed: u64, trace: Trace) -> Report {
    let mut run = Run::new(seed, trace);
    run.subscribe();
    run.incident();
    run.recover();
    run.overload();
    run.finish()
}

struct Run {
    cluster: Cluster,
    clients: Vec<Client>,
    ledger: Ledger,
    faults: Vec<Fault>,
    /// The start of the incident, while it lasts.
    incident_at: Option<u64>,
    is_tolerable: bool,
    restart: RollingRestart,
    is_overloaded: bool,
}

impl Run {
    fn new(seed: u64, trace: Trace) -> Self {
        let mut rng = Rng::new(seed);
        let options = scenario::run_options(&mut rng.fork());
        let hosts = options.nodes as usize;
        let count = any(&mut rng, &[1, 1, 1, 2, 2]);
        let faults = Vec::from_iter((0..count).map(|_| Fault::draw(&mut rng, hosts)));
        let clients = scenario::clients(&mut rng, hosts, &faults);
        let mut cluster = Cluster::with_options(seed, options, rng, trace);
        cluster.takes_backups = false;
        cluster.form();
        Self {
            cluster,
            clients,
            ledger: Ledger::default(),
            is_tolerable: faults::are_tolerable(&faults, hosts),
            faults,
            incident_at: None,
            restart: RollingRestart::default(),
            is_overloaded: false,
        }
    }

    /// Creates all queues before the first publish.
    fn subscribe(&mut self) {
        let clients = std::mem::take(&mut self.clients);
        for Client { settings, host, .. } in &clients {
            if settings.queue == Queue::Durable && settings.protocol != Protocol::Mqtt {
                let settings = Settings {
                    protocol: Protocol::Amqp091,
                    ..settings.clone()
                };
                self.clients
                    .push(Client::new(Role::Worker, settings, *host));
            }
        }
        self.recover();
        self.clients.iter_mut().for_each(|it| it.is_online = false);
        self.run_for(SECOND / 4);
        self.clients = clients;
        self.recover();
        for client in &mut self.clients {
            client.is_online = client.role != Role::Sleeper;
            client.publishes = !matches!(client.role, Role::Dashboard | Role::Viewer);
        }
        self.run_for(SECOND);
    }

    fn incident(&mut self) {
        let shards = all_shards(self.cluster.run_options.lane.shards);
        let leaders = Vec::from_iter(shards.map(|it| (it, self.leader_count(it))));
        self.incident_at = Some(self.cluster.now);
        if self.is_tolerable && self.cluster.rng.permille(400) {
            self.restart_nodes();
        } else if self.cluster.rng.permille(300) {
            self.run_for(INCIDENT_MICROS.max(LONG_INCIDENT_CYCLES * self.cycle_micros()));
        } else {
            self.run_for(INCIDENT_MICROS);
        }
        self.incident_at = None;
        // The leaderships of a new cluster may still move once for balance.
        let limit = 1 + ELECTIONS_MAX * (self.replication_faults() + self.restart.stops);
        for (shard, before) in leaders {
            let count = self.leader_count(shard) - before;
            if count > limit {
                let text = format!("shard {shard} has had {count} new leaders");
                self.fail("elections-bounded", &text);
            }
        }
    }

    fn restart_nodes(&mut self) {
        // A fault that comes and goes cannot be foreseen until it has repeated.
        if self.cycle_micros() > 0 {
            self.run_for(START_MICROS.saturating_sub(self.cluster.now));
        }
        self.run_for(DETECTION_MICROS + DETECTION_CYCLES * self.cycle_micros());
        let hosts = self.cluster.hosts.len();
        let first = self.cluster.rng.below(hosts as u64) as usize;
        self.restart.remaining = (first..hosts).chain(0..first).collect();
        self.run_for(RESTART_MICROS);
        self.restart.remaining.clear();
        if self.restart.stops == 0 && self.replication_faults() == 0 {
            self.fail("liveness", "no node may stop, although all replicas work");
        }
    }

    /// Raises the memory alarm of all nodes until the sleeper has consumed its backlog.
    fn overload(&mut self) {
        if let Some(at) = self.clients.iter().position(|it| it.role == Role::Sleeper) {
            self.cluster.trace.note("overload", 0, 0);
            self.is_overloaded = true;
            self.run_for(SECOND);
            self.clients[at].is_online = true;
            self.recover();
        }
    }

    /// Runs until no client has a wait that began before this call.
    fn recover(&mut self) {
        self.run_for(ROUND_MICROS);
        let mut began = self.cluster.now;
        while !self.cluster.is_over() {
            self.round();
            if self
                .restart
                .host()
                .is_some_and(|at| self.restart.keeps_down(at))
            {
                began = self.cluster.now;
                continue;
            }
            let Some((client, subject)) = self.clients.iter().find_map(|client| {
                let (since, subject) = client.wait(&self.ledger)?;
                (since <= began || !client.publishes || !client.is_subscribed())
                    .then_some((client, subject))
            }) else {
                return;
            };
            if self.cluster.now > began + RECOVERY_MICROS_MAX {
                let missing = Vec::from_iter(client.missing().take(10));
                let text = format!("{client} still waits for {subject}, and lacks {missing:?}");
                self.fail("all-recover", &text);
            }
        }
    }

    /// Checks that all clients work again, and that every confirmed message arrives.
    fn finish(mut self) -> Report {
        self.run_for(2 * SECOND);
        self.clients.iter_mut().for_each(|it| it.publishes = false);
        self.recover();
        self.cluster.watch_states();
        let mut report = self.cluster.report();
        report.stats.published = self.ledger.messages.len() as u64;
        report.stats.confirmed = self.ledger.confirmed;
        report.stats.delivered = self.ledger.delivered;
        report
    }

    fn run_for(&mut self, micros: u64) {
        let end = self.cluster.now + micros;
        while self.cluster.now < end && !self.cluster.is_over() {
            self.round();
        }
    }

    fn round(&mut self) {
        self.cluster.pass(ROUND_MICROS);
        self.cluster.trace.at(self.cluster.now / 1000);
        self.switch_faults();
        self.restart.step(&mut self.cluster);
        let has_backlog =
            |it: &Client| it.role == Role::Sleeper && it.missing().len() > BACKLOG_MAX;
        self.is_overloaded &= self.clients.iter().any(has_backlog);
        self.cluster.net_turns();
        (0..self.cluster.hosts.len()).for_each(|at| self.run_host(at));
        self.cluster.watch_roles();
        (0..self.clients.len()).for_each(|at| self.run_client(at));
        for number in self.ledger.newly_confirmed.drain(..) {
            self.ledger.confirmed += 1;
            for client in &mut self.clients {
                client.expect(number, &self.ledger.messages[number], self.cluster.now);
            }
        }
    }

    fn switch_faults(&mut self) {
        let elapsed = self.incident_at.map(|at| self.cluster.now - at);
        for at in 0..self.faults.len() {
            let fault = &mut self.faults[at];
            if fault.is_active != elapsed.is_some_and(|it| fault.is_due(it)) {
                fault.is_active = !fault.is_active;
                self.cluster.trace.say(|| format!("{fault:?}"));
                faults::apply_to_links(&self.faults, &mut self.cluster);
            }
        }
    }

    fn run_host(&mut self, at: usize) {
        let cluster = &mut self.cluster;
        let has = |kind| faults::is_active(&self.faults, kind, Some(at));
        if cluster.hosts[at].node.is_none() && !has(Kind::Crash) && !self.restart.keeps_down(at) {
            cluster.start(at);
        }
        faults::apply_to_host(&self.faults, cluster, at);
        let host = &mut cluster.hosts[at];
        if !host.is_running(cluster.now) {
            return;
        }
        let now = host.now(cluster.now).mono;
        let is_due = host.drive_at <= cluster.now;
        if let Some(node) = host.node.as_mut().filter(|_| is_due) {
            let is_over_watermark = node.metrics().memory_bytes > scenario::WATERMARK_BYTES;
            node.update_alarms(
                is_over_watermark || self.is_overloaded || has(Kind::MemoryAlarm),
                now,
            );
        }
        host.complete_disk_operations(u64::MAX);
        cluster.lane_turns(at);
        cluster.tend(at);
        if is_due {
            cluster.hosts[at].drive_at = cluster.now + MONITOR_MICROS;
        }
    }

    /// Whether the client has a part in a current fault.
    fn is_affected(&self, client: &Client) -> bool {
        let affects = |fault: &Fault| {
            !self.is_tolerable
                || fault.affects_clients_of(client.host)
                || (fault.kind == Kind::SlowProvider && client.needs_provider())
        };
        self.is_overloaded
            || client.is_stalled
            || !client.is_online
            || self.restart.host() == Some(client.host)
            || self.faults.iter().any(|it| it.is_active && affects(it))
    }

    fn run_client(&mut self, at: usize) {
        let now = self.cluster.now;
        let causes = self.replication_faults() + usize::from(self.restart.stops > 0);
        let client = &mut self.clients[at];
        client.is_stalled = client.role == Role::Viewer
            && faults::is_active(&self.faults, Kind::StalledSubscriber, None);
        let confirms_before = self.ledger.newly_confirmed.len();
        let result = client.turn(&mut self.cluster, &mut self.ledger);
        if self.is_affected(&self.clients[at]) {
            self.clients[at].affected_until = now + RECOVERY_MICROS_MAX;
        }
        let client = &self.clients[at];
        let is_bystander = client.affected_until <= now;
        if let Err(reason) = result {
            let text = format!("{client} fails: {reason}");
            self.cluster.stats.cuts += 1;
            self.cluster.trace.say(|| text.clone());
            // MQTT 3.1.1 cannot give a reason.
            let is_gap = text.contains("may have missed messages")
                || (client.settings.protocol == Protocol::Mqtt
                    && client.settings.queue == Queue::Private);
            let must_learn_of_gap =
                is_gap && faults::can_lose_early_copies(&self.faults, client.host);
            if is_bystander && !must_learn_of_gap {
                self.fail("bystander-stays", &text);
            }
        } else if is_bystander {
            if self.incident_at.is_some() {
                let confirms = self.ledger.newly_confirmed.len() - confirms_before;
                self.cluster.stats.bystander_confirms += confirms as u64;
            }
            let mut pause_max = PAUSE_MICROS_MAX * causes.max(1) as u64;
            let loses_packets = |it: &Fault| matches!(it.kind, Kind::PacketLoss { .. });
            let declares = client.settings.queue != Queue::Durable
                || client.settings.protocol == Protocol::Mqtt;
            if declares && !client.is_subscribed() && self.faults.iter().any(loses_packets) {
                pause_max += LEASE_WAITS_MICROS;
            }
            if let Some((since, subject)) = client.wait(&self.ledger)
                && now > since + pause_max
            {
                let text = format!(
                    "{client} has waited {} ms for {subject}",
                    (now - since) / 1000
                );
                self.fail("bystander-continues", &text);
            }
        }
    }

    /// The longest period of a fault that comes and goes, or 0.
    fn cycle_micros(&self) -> u64 {
        let cycles = self.faults.iter().filter_map(|it| it.cycle_micros);
        cycles.map(|it| it.0 + it.1).max().unwrap_or(0)
    }

    fn replication_faults(&self) -> usize {
        self.faults
            .iter()
            .filter(|it| it.affects_replication())
            .count()
    }

    fn leader_count(&self, shard: ShardId) -> usize {
        self.cluster.leads.keys().filter(|it| it.0 == shard).count()
    }

    fn fail(&mut self, invariant: &'static str, text: &str) {
        if !self.cluster.is_over() {
            self.cluster.trace.say(|| self.cluster.state());
            let nodes = self.cluster.hosts.len();
            let stops = self.restart.stops;
            let text = format!("{text} ({nodes} nodes, {stops} stops, {:?})", self.faults);
            self.cluster.fail(invariant, &text);
        }
    }
}
