//! Runs the engine of shovels and federation links between two simulated clusters.
//!
//! A publisher sends numbered messages to the source, while the link is stopped and moved and both
//! clusters have faults. Consumers at the destination record what arrives. When all faults have
//! ended, the run checks the guarantees of decision 0082.

mod clients;
mod faults;
mod ledger;
mod pipe;
mod runs;
mod scenario;

use std::collections::BTreeMap;

use warren_broker_core::auth::identity::Identity;
use warren_broker_core::definitions::links::{Component, Declaration};
use warren_broker_core::definitions::{
    ApplyTo, LinkKey, ParameterRow, PolicyKey, PolicyKind, PolicyRow,
};
use warren_broker_core::operations::links;
use warren_broker_core::topology::Topology;
use warren_cluster_core::rows::{Precondition, Transaction, Write};
use warren_link_engine::link::State;
use warren_protocol::methods::QueueDelete;
use warren_protocol::{FieldTable, Method, ShortStr};

use super::Cluster;
use crate::node::Node;
use crate::report::Report;
use crate::rng::Rng;
use crate::trace::Trace;
use clients::Client;
use faults::Incident;
use ledger::Ledger;
use pipe::Pipe;
use runs::Run;
use scenario::{FROM, OUT, Obstacle, Scenario, Source, TO};

/// The cluster that runs the links, and the other one.
const HOME: usize = 0;
const REMOTE: usize = 1;

/// A round takes longer if no client and no link has moved a byte in the previous one.
const BUSY_ROUND_MICROS: u64 = 2_000;
const IDLE_ROUND_MICROS: u64 = 10_000;
const SUPERVISE_MICROS: u64 = 200_000;
/// The time over which messages and incidents are spread.
const LOAD_MICROS: u64 = 4_000_000;
const PATIENCE_MICROS: u64 = 120_000_000;

/// Runs the link scenario of a seed.
#[must_use]
pub fn run_links(seed: u64, trace: Trace) -> Report {
    let mut run = Forwarding::new(seed, trace);
    run.prepare();
    run.load();
    run.check_messages();
    match run.scenario.source {
        Source::Stream(_) if run.rng.permille(400) => run.replace_stream(),
        _ => run.delete_links(),
    }
    run.report()
}

struct Forwarding {
    rng: Rng,
    scenario: Scenario,
    sites: [Cluster; 2],
    runs: Vec<Run>,
    clients: Vec<Client>,
    /// Closed sockets whose sessions still exist.
    closed: Vec<Pipe>,
    ledger: Ledger,
    /// The link parameters that the home cluster must get. `None` deletes one.
    parameters: BTreeMap<(Component, &'static str), Option<ParameterRow>>,
    preferred_host: usize,
    /// No node may run links.
    holds_links: bool,
    last_token: u64,
    supervise_at: u64,
    repair_at: Option<u64>,
}

impl Forwarding {
    fn new(seed: u64, trace: Trace) -> Self {
        let mut rng = Rng::new(seed);
        let scenario = Scenario::draw(&mut rng);
        trace.say(|| format!("{scenario:?}"));
        let mut sites = [(HOME, trace), (REMOTE, Trace::new(false))].map(|(site, trace)| {
            let options = scenario.run_options(site, &mut rng);
            let mut cluster = Cluster::with_options(seed, options, rng.fork(), trace);
            cluster.takes_backups = false;
            cluster.form();
            cluster
        });
        let now = sites[HOME].now.max(sites[REMOTE].now);
        for cluster in &mut sites {
            while cluster.now < now {
                cluster.pass(IDLE_ROUND_MICROS.min(now - cluster.now));
                cluster.round();
            }
        }
        Self {
            rng,
            scenario,
            sites,
            runs: Vec::new(),
            clients: Vec::new(),
            closed: Vec::new(),
            ledger: Ledger::default(),
            parameters: BTreeMap::new(),
            preferred_host: 0,
            holds_links: false,
            last_token: 0,
            supervise_at: 0,
            repair_at: None,
        }
    }

    /// Declares both ends, defines the link, and waits until it has begun.
    fn prepare(&mut self) {
        let scenario = self.scenario;
        self.administer(scenario.source_site, scenario.source_declarations());
        if scenario.obstacle != Obstacle::Late {
            self.administer(
                1 - scenario.source_site,
                scenario.destination_declarations(),
            );
        }
        if let Source::FederatedExchange | Source::FederatedQueue = scenario.source {
            self.federate(if scenario.has_exchange { OUT } else { TO });
            self.define_upstream("first");
        } else {
            let row = ParameterRow::new(scenario.shovel());
            let key = (Component::Shovel, scenario.shovel_name());
            self.parameters.insert(key, Some(row));
        }
        self.wait("link-recovers", |it| {
            let has_begun = |run: &Run| run.link.state().0 != State::Starting;
            let needs_consumer = scenario.source == Source::Stream(Some("last"));
            let mut states = it.topology().link_states().map(|it| it.1);
            let has_attached = states
                .any(|it| it.source_cluster.is_some() && (it.has_read_stream || !needs_consumer));
            let needs_no_state = scenario.source == Source::FederatedQueue;
            it.runs.iter().any(has_begun) && (has_attached || needs_no_state)
        });
        self.clients.push(Client::publisher(scenario.source_site));
        if scenario.obstacle != Obstacle::Expiring {
            self.add_consumers();
        }
    }

    fn add_consumers(&mut self) {
        let site = 1 - self.scenario.source_site;
        let queues = self.scenario.destination_queues().into_iter();
        let consumers = queues.map(|(queue, is_slow)| Client::consumer(site, queue, is_slow));
        self.clients.extend(consumers);
    }

    /// Publishes in bursts, and causes the incidents between and during them.
    fn load(&mut self) {
        let (scenario, began) = (self.scenario, self.sites[HOME].now);
        let mut incidents = vec![Incident::Move; scenario.stops as usize];
        incidents.extend((0..scenario.faults).map(|_| self.draw_fault()));
        let mut times = Vec::from_iter(incidents.iter().map(|_| self.rng.below(LOAD_MICROS)));
        if scenario.source == Source::FederatedExchange && self.rng.permille(700) {
            let at = self.rng.below(LOAD_MICROS / 4);
            let shared = 1 + (self.rng.below(LOAD_MICROS / 2) >> self.rng.below(2));
            // After the move, both links replace the internal exchange at the same time.
            incidents.extend([
                Incident::AddUpstream,
                Incident::Move,
                Incident::DeleteFirstUpstream,
            ]);
            times.extend([at, at + shared / 2, at + shared]);
        }
        let mut schedule = Vec::from_iter(times.into_iter().zip(incidents));
        schedule.sort_by_key(|it| it.0);
        schedule.push((LOAD_MICROS, Incident::Move));
        for (at, incident) in schedule {
            while self.sites[HOME].now < began + at && !self.is_over() {
                self.allow_messages(self.sites[HOME].now - began);
                self.round();
            }
            if at < LOAD_MICROS {
                // The incident then meets messages in flight.
                self.ledger.allowed += 10;
                (0..self.rng.below(12)).for_each(|_| self.round());
                self.cause(incident);
            }
        }
        self.wait("link-recovers", |it| it.repair_at.is_none());
        match scenario.obstacle {
            Obstacle::Late => {
                self.administer(
                    1 - scenario.source_site,
                    scenario.destination_declarations(),
                );
            }
            Obstacle::Expiring => self.add_consumers(),
            Obstacle::None | Obstacle::Full => {}
        }
    }

    fn allow_messages(&mut self, elapsed: u64) {
        if self.rng.permille(50) {
            let due = u64::from(self.scenario.messages) * elapsed / LOAD_MICROS;
            self.ledger.allowed = self.ledger.allowed.max(due as u32);
        }
    }

    fn check_messages(&mut self) {
        let scenario = self.scenario;
        self.wait("link-recovers", |it| {
            let has_published = it.ledger.published == it.ledger.allowed;
            has_published && !it.clients.iter().any(Client::awaits_confirms)
        });
        self.wait("link-loses-nothing", |it| {
            it.ledger.first_missing(&scenario).is_none()
        });
        self.wait("link-recovers", |it| {
            let is_idle =
                |run: &Run| run.link.state().0 == State::Running && run.link.counts().pending == 0;
            !it.runs.is_empty() && it.runs.iter().all(is_idle)
        });
        self.run_for(300_000);
        let seconds = self.sites[HOME].now / 1_000_000;
        let (found, limit) = (
            self.ledger.duplicates(),
            self.ledger.duplicates_max(&scenario, seconds),
        );
        if found > limit {
            self.fail(
                "link-duplicates",
                &format!("{found} duplicates instead of {limit}"),
            );
        }
        if let Some((number, passed)) = self.ledger.first_overtaken(&scenario) {
            self.fail(
                "link-order",
                &format!("{passed} messages have passed message {number}"),
            );
        }
        if scenario.is_migration {
            let key = LinkKey::of_shovel("/", scenario.shovel_name());
            self.wait("link-count", |it| {
                let total = it
                    .topology()
                    .link_state(&key)
                    .map_or(0, |it| it.1.forwarded);
                (it.ledger.confirmed.len() as u64..=it.ledger.deliveries()).contains(&total)
            });
        }
    }

    /// Replaces the source stream while the link is stopped. The link must say so, and must not
    /// forward only the messages of the new stream that lie beyond its position.
    fn replace_stream(&mut self) {
        let scenario = self.scenario;
        self.holds_links = true;
        self.wait("link-recovers", |it| it.runs.is_empty());
        let delete = Declaration::new(&Method::QueueDelete(QueueDelete {
            queue: ShortStr::from_static(FROM),
            if_unused: false,
            if_empty: false,
            nowait: false,
        }));
        let methods = [vec![delete], scenario.source_declarations()].concat();
        self.administer(scenario.source_site, methods);
        let first_new = self.ledger.published;
        self.ledger.allowed +=
            self.rng
                .between(1, 2 * u64::from(self.ledger.published) + 1) as u32;
        self.holds_links = false;
        let has_position = self
            .topology()
            .link_states()
            .any(|it| it.1.position.is_some());
        self.wait("link-position", |it| {
            let doubts = |run: &Run| run.link.state().1.contains("if the stream was replaced");
            !has_position || it.runs.iter().any(doubts)
        });
        self.run_for(1_500_000);
        let mut arrivals = self.ledger.arrivals.values().flatten();
        if has_position && arrivals.any(|it| it.0 >= first_new) {
            self.fail("link-position", "the link has forwarded the new stream");
        }
    }

    /// A deleted link must leave neither its queue at the source nor its state.
    fn delete_links(&mut self) {
        // A restarted node takes its links back. If one is deleted during that move, no run cleans
        // up, and the driver's sweep of orphans, which is not simulated, reports its queue.
        self.wait("link-recovers", |it| {
            let has_arrived = |run: &Run| run.host == it.preferred_host;
            !it.runs.is_empty() && it.runs.iter().all(has_arrived)
        });
        let keys = Vec::from_iter(self.runs.iter().map(|it| it.spec.key()));
        self.parameters.values_mut().for_each(|it| *it = None);
        self.wait("link-cleans-up", |it| {
            let source = it.sites[it.scenario.source_site].nodes().next();
            let mut queues = source.into_iter().flat_map(|it| it.definitions().queues());
            let has_queue = queues.any(|it| it.row.arguments.get("x-internal-purpose").is_some());
            let has_state = keys
                .iter()
                .any(|key| it.topology().link_state(key).is_some());
            it.runs.is_empty() && !has_queue && !has_state
        });
    }

    /// The definitions of the home cluster's most advanced node.
    fn topology(&self) -> &Topology {
        let node = self.sites[HOME].nodes().max_by_key(|it| it.version());
        node.map(Node::definitions)
            .expect("is called only while a node runs")
    }

    fn administer(&mut self, site: usize, methods: Vec<Declaration>) {
        self.clients.push(Client::administrator(site, methods));
        self.wait("link-recovers", |it| {
            it.clients.last().is_some_and(Client::is_done)
        });
        if let Some(mut client) = self.clients.pop() {
            client.disconnect(&mut self.closed);
        }
    }

    fn federate(&mut self, name: &str) {
        let key = PolicyKey {
            vhost: "/",
            kind: PolicyKind::User,
            name: "federate",
        };
        let policy = PolicyRow {
            pattern: format!("^{name}$"),
            apply_to: ApplyTo::All,
            priority: 0,
            definition: FieldTable::new().with("federation-upstream-set", "all"),
        };
        let (row, value) = (key.encode(), policy.encode());
        if let Some(node) = &mut self.sites[HOME].hosts[0].node {
            node.transact(Transaction {
                preconditions: Vec::new(),
                writes: vec![Write::Put { row, value }],
            });
        }
    }

    fn define_upstream(&mut self, name: &'static str) {
        let row = ParameterRow::new(self.scenario.upstream());
        self.parameters
            .insert((Component::Upstream, name), Some(row));
    }

    fn delete_upstream(&mut self, name: &'static str) {
        self.parameters.insert((Component::Upstream, name), None);
    }

    /// Requests the first missing parameter, or else the deletion of an unwanted one.
    fn change_parameters(&mut self) {
        let home = &mut self.sites[HOME];
        let Some(node) = home
            .any_serving()
            .and_then(|at| home.hosts[at].node.as_mut())
        else {
            return;
        };
        let topology = node.definitions();
        let present = topology.vhost("/").map(|it| it.link_parameters());
        let set = self
            .parameters
            .iter()
            .find_map(|(&(component, name), row)| {
                let row = row
                    .as_ref()
                    .filter(|_| present.is_some_and(|it| it.get(component, name).is_none()))?;
                let set = links::set(topology, ("/", component, name), row, &Identity::Operator);
                let mut transaction = set.expect("the scenario's definition is valid");
                // A repeated request must not restart the link.
                let absent = component.key("/", name).encode();
                transaction.preconditions.push(Precondition::Absent(absent));
                Some(transaction)
            });
        let mut unwanted = self.parameters.iter().filter(|it| it.1.is_none());
        let clear =
            || unwanted.find_map(|(key, _)| links::clear(topology, ("/", key.0, key.1)).ok());
        if let Some(transaction) = set.or_else(clear) {
            node.transact(transaction);
        }
    }

    fn round(&mut self) {
        self.repair();
        if self.supervise_at <= self.sites[HOME].now {
            self.supervise_at = self.sites[HOME].now + SUPERVISE_MICROS;
            self.change_parameters();
            self.supervise();
        }
        let mut has_moved = self.turn_links();
        for client in &mut self.clients {
            has_moved |= client.turn(&mut self.sites, &mut self.ledger, &mut self.closed);
        }
        self.closed.retain_mut(|it| !it.end(&mut self.sites));
        for cluster in &mut self.sites {
            cluster.round();
            cluster.pass(if has_moved {
                BUSY_ROUND_MICROS
            } else {
                IDLE_ROUND_MICROS
            });
            cluster.trace.at(cluster.now / 1000);
        }
    }

    fn run_for(&mut self, micros: u64) {
        let end = self.sites[HOME].now + micros;
        while self.sites[HOME].now < end && !self.is_over() {
            self.round();
        }
    }

    /// Runs until the condition holds. It violates `invariant` if that takes too long.
    fn wait(&mut self, invariant: &'static str, is_done: impl Fn(&Self) -> bool) {
        let end = self.sites[HOME].now + PATIENCE_MICROS;
        while !self.is_over() && !is_done(self) {
            if self.sites[HOME].now > end {
                let links = self
                    .runs
                    .iter()
                    .map(|it| (it.link.state(), it.link.counts()));
                let (links, missing) = (
                    Vec::from_iter(links),
                    self.ledger.first_missing(&self.scenario),
                );
                let text = format!(
                    "the links stay at {links:?}, and the first missing message is {missing:?}"
                );
                return self.fail(invariant, &text);
            }
            self.run_for(5 * IDLE_ROUND_MICROS);
        }
    }

    fn fail(&mut self, invariant: &'static str, text: &str) {
        if !self.is_over() {
            self.sites[HOME].fail(invariant, &format!("{text}; {:?}", self.scenario));
        }
    }

    fn is_over(&self) -> bool {
        self.sites.iter().any(Cluster::is_over)
    }

    fn report(self) -> Report {
        let [mut report, remote] = self.sites.map(Cluster::report);
        report.violations.extend(remote.violations);
        report.trace ^= remote.trace.rotate_left(1);
        report.stats.add(&remote.stats);
        report.stats.published = self.ledger.published.into();
        report.stats.confirmed = self.ledger.confirmed.len() as u64;
        report.stats.delivered = self.ledger.deliveries();
        report.stats.redelivered = self.ledger.duplicates();
        report.stats.stops = self.ledger.stops;
        report
    }
}
