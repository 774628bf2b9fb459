//! Simulates a cluster for one seed, with hosts, a network, clients and faults.
//!
//! A run starts with one node, which others join. Load and faults follow for a number of steps. All
//! faults are then repaired, and the final state is checked.
//!
//! Invariants:
//! - The seed and the number of steps determine the whole run.
//! - At most one disk is lost at a time, and its replicas are rebuilt before the next loss.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use warren_broker_core::ids::SessionId;
use warren_cluster_core::ids::{Incarnation, Index, NodeId, Seq, ShardId, Term};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::lane;
use warren_cluster_core::log::sim::SimDisk;
use warren_cluster_core::members::Directory;
use warren_cluster_core::rows::Version;

use crate::checker::Checker;
use crate::client::QueueSpec;
use crate::client_kinds::Kind;
use crate::connection::Link;
use crate::node::{Node, Options, Phase};
use crate::policies::Policy;
use crate::report::{Report, RunStats};
use crate::rng::Rng;
use crate::trace::Trace;

mod amqp10;
mod backlog;
mod backup;
mod bandwidth;
mod bystanders;
mod clients;
mod faults;
mod forwarding;
mod groups;
mod heal;
mod host;
mod late_claim;
mod late_delivery;
mod latency;
mod links;
mod mqtt;
mod net;
mod operator;
#[cfg(test)]
mod outage;
mod overload;
mod placement_driver;
mod policy;
#[cfg(test)]
mod regions;
mod restore;
mod retransmissions;
mod run_options;
mod shrink;
mod socket;
mod staged;
mod stream_protocol;
mod streams;
mod watch;
mod wire;

pub use amqp10::run_amqp10;
pub use bystanders::{run_bystanders, run_quotas};
use clients::ClientSlot;
pub use forwarding::run_links;
pub use groups::run_groups;
use host::{Host, wall};
use late_claim::LateClaim;
pub use latency::run_latency;
pub use mqtt::run_mqtt;
use net::{Event, Net, Nodes};
use operator::Operator;
pub use overload::run_overload;
pub use placement_driver::newest_version;
use run_options::RunOptions;
pub use stream_protocol::run_stream_protocol;
use streams::Streams;

/// All initial nodes must have joined within this time.
const FORMING_MICROS_MAX: u64 = 60_000_000;
/// The interval at which a node is told its free disk space.
const MEASURE_MICROS: u64 = 100_000;

/// Runs a seed for `steps` steps, then ends all faults and checks the final state.
#[must_use]
pub fn run(seed: u64, steps: u64, trace: Trace) -> Report {
    let mut cluster = Cluster::new(seed, trace);
    cluster.form();
    if restore::is_chosen(seed) {
        cluster.begin_restores(seed);
    }
    cluster.go(steps);
    cluster.report()
}

/// Like [`run`], with additional clients that use streams.
#[must_use]
pub fn run_with_streams(seed: u64, steps: u64, trace: Trace) -> Report {
    let mut cluster = Cluster::new(seed, trace);
    cluster.form();
    cluster.streams = Some(Streams::new(seed));
    if seed.is_multiple_of(3) {
        cluster.operator.push(operator::Task::ReadReplicas);
    }
    cluster.go(steps);
    cluster.report()
}

/// The state of a cluster run.
struct Cluster {
    rng: Rng,
    trace: Trace,
    checker: Checker,
    run_options: RunOptions,
    /// Microseconds since the run began.
    now: u64,
    hosts: Vec<Host>,
    net: Net,
    operator: Operator,
    places: Vec<ClientSlot>,
    /// Broken connections whose sessions still exist.
    broken: Vec<Link>,
    step: u64,
    /// For each pair of nodes, the time until which their messages to each other may be late or
    /// lost.
    rough_until: BTreeMap<(NodeId, NodeId), u64>,
    next_id: u32,
    stats: RunStats,
    /// The leader of each shard in each term.
    leads: BTreeMap<(ShardId, Term), NodeId>,
    /// For each claim that a node has made to a leader, the last input that was acknowledged.
    claims: BTreeMap<(ShardId, Term, NodeId, Incarnation), Seq>,
    /// The hash of each shard's state at an index, and the first node that reported it.
    states: BTreeMap<(ShardId, Index), (u64, NodeId)>,
    /// `declared` is the number of declared queues, with a version of the definitions that has them
    /// all. `known` is the version that has all confirmed changes of each churning client.
    declared: (usize, Version),
    known: BTreeMap<u32, Version>,
    /// Churning clients that were replaced while they had an unanswered request.
    forsaken: BTreeSet<u32>,
    /// The approximate number of messages in all queues.
    backlog: u64,
    /// A planned leadership transfer: its step, shard and target node.
    hand_over_at: Option<(u64, ShardId, NodeId)>,
    /// The state of the late-claim scenario: the new leader, the claiming node and the stage.
    late_claim: Option<(NodeId, NodeId, LateClaim)>,
    /// Until this time, nodes may still receive timestamps from a wrong clock.
    clock_doubted_until: u64,
    /// A policy that not all nodes apply yet, with its queue and the time of the last request.
    policy: Option<(QueueSpec, Policy, u64)>,
    /// The time of the last request for the policy that delays messages by a header.
    hold_proposed_at: u64,
    /// The run is in its final phase, without faults.
    heals: bool,
    /// The disks keep their limited sizes until the end: see [`backlog`].
    has_small_disks: bool,
    /// The cluster shrinks to one node before the run heals.
    shrinks: bool,
    /// The time since which nothing has delayed confirms, and the number of confirms at that time.
    calm_since: Option<(u64, u64)>,
    takes_backups: bool,
    /// Begins a backup at the next opportunity, instead of at a random time.
    wants_backup: bool,
    backup: Option<backup::Backup>,
    restores: Option<restore::Restores>,
    streams: Option<Streams>,
    /// The host, its incarnation and the session of each disconnected stream client.
    stream_sessions: Vec<(usize, u64, SessionId)>,
    over: bool,
}

/// The hosts, as the network sees them.
struct Running<'a>(&'a [Host]);

impl Running<'_> {
    fn host(&self, node: NodeId) -> Option<&Host> {
        self.0.iter().find(|host| host.id == node)
    }
}

impl Nodes for Running<'_> {
    fn incarnation(&self, node: NodeId) -> Option<u64> {
        let host = self.host(node)?;
        host.node.as_ref().map(|_| host.incarnation)
    }

    fn knows(&self, node: NodeId, other: NodeId) -> bool {
        let node = self.host(node).and_then(|host| host.node.as_ref());
        node.is_some_and(|node| {
            let directory = node.directory();
            let is_member = |directory: &Directory| {
                let row = directory.nodes.get(&other);
                row.is_some_and(|row| row.value.is_member())
            };
            // A node learns from its peers of nodes that joined while it was away.
            let is_newer = directory
                .next
                .as_ref()
                .is_some_and(|next| other >= next.value.node);
            let told = || {
                let others = node.reachable().iter().filter_map(|id| self.host(*id));
                let mut others = others.filter_map(|host| host.node.as_ref());
                others.any(|it| is_member(it.directory()))
            };
            // A node that has just joined was given the addresses of all members.
            directory.nodes.is_empty() || is_member(directory) || (is_newer && told())
        })
    }
}

/// The maximum number of consecutive steps without input or output, apart from checkpoint chunks. A
/// lane must sleep while it waits for its disk or for other nodes. Compacting a sparse segment
/// takes two such steps, and several segments may be due in a row.
const IDLE_TURNS_MAX: u32 = 20;

impl Cluster {
    fn new(seed: u64, trace: Trace) -> Self {
        let mut rng = Rng::new(seed);
        let mut run_options = RunOptions::draw(&mut rng.fork());
        if seed.is_multiple_of(backlog::ONE_SEED_IN) {
            run_options.lane.segment_bytes = backlog::SEGMENT_BYTES;
        }
        // The setting must lose nothing in a cluster. The single-node runs cover a lone node.
        run_options.lane.confirms_before_sync = seed % 3 == 2 && !shrink::is_chosen(seed);
        Self::with_options(seed, run_options, rng, trace)
    }

    fn with_options(seed: u64, mut run_options: RunOptions, mut rng: Rng, trace: Trace) -> Self {
        run_options.lane.age = crate::run_options::age_of(seed);
        trace.say(|| format!("{run_options:?}"));
        let mut cluster = Self {
            checker: Checker::of_seed(seed),
            places: clients::client_slots(&run_options, &mut rng),
            operator: Operator::new(run_options.nodes),
            trace,
            run_options,
            now: 0,
            hosts: Vec::new(),
            net: Net::default(),
            broken: Vec::new(),
            step: 0,
            rough_until: BTreeMap::new(),
            next_id: 0,
            stats: RunStats::default(),
            leads: BTreeMap::new(),
            claims: BTreeMap::new(),
            states: BTreeMap::new(),
            declared: (0, Version::default()),
            known: BTreeMap::new(),
            forsaken: BTreeSet::new(),
            backlog: 0,
            hand_over_at: None,
            late_claim: None,
            clock_doubted_until: 0,
            policy: None,
            hold_proposed_at: 0,
            heals: false,
            has_small_disks: false,
            shrinks: shrink::is_chosen(seed),
            calm_since: None,
            wants_backup: false,
            takes_backups: seed.is_multiple_of(backup::ONE_SEED_IN),
            backup: None,
            restores: None,
            streams: None,
            stream_sessions: Vec::new(),
            over: false,
            rng,
        };
        cluster.checker.ahead = 2 * cluster.run_options.skew_millis;
        cluster.add_host(NodeId(1), None);
        cluster
    }

    /// Adds a host whose node is already a member, and starts it.
    fn add_host(&mut self, id: NodeId, replica: Option<warren_cluster_core::ids::ReplicaId>) {
        let options = Options {
            lane: lane::Options {
                node: id,
                log: id.0,
                initial_voters: replica.is_none().then_some(id).into_iter().collect(),
                seed: self.rng.draw(),
                ..self.run_options.lane.clone()
            },
            session: self.run_options.session.clone(),
            founds: replica.is_none(),
            alone: false,
            replica,
            incarnations: Rc::default(),
        };
        let mut host = Host::new(options, SimDisk::new(self.rng.draw()));
        host.skew_millis = self.rng.below(self.run_options.skew_millis + 1);
        host.offset_micros += self.rng.below(1 << 40);
        host.drift_ppm = self.rng.below(self.run_options.drift_ppm + 1);
        let others: Vec<NodeId> = self.hosts.iter().map(|host| host.id).collect();
        self.net.add(id, others.into_iter());
        self.hosts.push(host);
        self.start(self.hosts.len() - 1);
    }

    /// Runs until all initial nodes have joined.
    fn form(&mut self) {
        while !self.is_over() {
            self.round();
            self.pass(5_000);
            if self.operator.is_idle() && self.is_settled() {
                self.trace.note("formed", self.hosts.len() as u64, self.now);
                return;
            }
            if self.now > FORMING_MICROS_MAX {
                let text = format!("the cluster does not form: {}", self.state());
                self.fail("liveness", &text);
            }
        }
    }

    fn go(&mut self, steps: u64) {
        for step in 1..=steps {
            if self.is_over() {
                self.trace.say(|| self.state());
                return;
            }
            self.step = step;
            self.trace.at(step);
            let micros = match self.rng.below(20) {
                0..12 => self.rng.below(300),
                12..18 => self.rng.below(4_000),
                _ => self.rng.below(30_000),
            };
            self.pass(micros);
            self.stir();
            self.back_up(true);
            self.continue_restores();
            self.inject_fault();
            self.end_faults();
            self.watch();
        }
        self.finish_streams();
        self.finish_restores();
        if !self.is_over() {
            self.break_links();
        }
        if !self.is_over() {
            self.run_failure_scenario();
        }
        if !self.is_over() {
            self.build_backlog();
        }
        if !self.is_over() {
            self.shrink_to_one_node();
        }
        if !self.is_over() {
            self.heal();
        }
    }

    fn pass(&mut self, micros: u64) {
        self.now += micros;
        self.checker.now = wall(self.now);
    }

    /// Performs a random subset of the possible actions that are not faults.
    fn stir(&mut self) {
        self.net_turns();
        let first = self.rng.below(self.hosts.len() as u64) as usize;
        for number in 0..self.hosts.len() {
            let at = (first + number) % self.hosts.len();
            if self.hosts[at].is_running(self.now) {
                let answers = [0, 1, 3, 10][self.rng.below(4) as usize];
                self.hosts[at].complete_disk_operations(answers);
                if self.hosts[at].was_frozen || self.rng.permille(850) {
                    self.lane_turns(at);
                }
                if self.rng.permille(300) {
                    self.tend(at);
                }
            }
        }
        for _ in 0..4 {
            self.step_one_client();
        }
        self.move_stream_clients(150);
        self.end_stream_sessions();
        self.operate();
    }

    /// Runs the network and every disk, lane and client once. Returns whether any client or session
    /// moved bytes.
    fn round(&mut self) -> bool {
        self.net_turns();
        for at in 0..self.hosts.len() {
            if self.hosts[at].node.is_some() {
                self.hosts[at].complete_disk_operations(u64::MAX);
                self.lane_turns(at);
                self.tend(at);
            }
        }
        let moved = self.step_all_clients();
        self.end_stream_sessions();
        self.operate();
        self.back_up(false);
        self.watch_roles();
        self.tell_messages();
        moved
    }

    fn net_turns(&mut self) {
        let running = Running(&self.hosts);
        let events = self.net.step(&running, self.now, &mut self.rng);
        for (to, event) in events {
            let host = self.hosts.iter_mut().find(|host| host.id == to);
            let Some(host) = host else { continue };
            let at = host.now(self.now).mono;
            let Some(node) = host.node.as_mut() else {
                continue;
            };
            match event {
                Event::Received {
                    from,
                    class,
                    envelope,
                } => {
                    node.push(Input::Received {
                        from,
                        class,
                        envelope,
                        at,
                    });
                }
                Event::Connected(other) => {
                    self.trace.note("connected", to.0, other.0);
                    node.connected(other);
                }
                Event::Lost(other) => {
                    self.trace.note("lost", to.0, other.0);
                    node.disconnected(other);
                }
                Event::Retransmitting(other) => {
                    self.trace.note("retransmitting", to.0, other.0);
                    node.push(Input::LinkRetransmitting { node: other });
                }
            }
        }
    }

    fn lane_turns(&mut self, at: usize) {
        let turned = self.hosts[at].step(self.now, &mut self.trace);
        let host = &mut self.hosts[at];
        let id = host.id;
        let late = host.shutdown_deadline.is_some_and(|by| by <= self.now);
        let Some(node) = &mut host.node else {
            return;
        };
        match turned {
            Ok(_) if late => {
                self.stopped(at);
                return;
            }
            Ok(false) => return,
            Ok(true) => {}
            Err(error) => {
                self.handle_node_failure(at, &error);
                return;
            }
        }
        node.show_shards(&mut self.checker);
        self.checker
            .record_corruptions(&node.take_corruptions(), false);
        let mail = node.take_mail();
        let (incarnation, sent) = (node.phase(), mail.len());
        if mail.iter().any(net::is_flood) {
            let text = format!("node {id} floods another one: {}", node.state());
            return self.checker.violate("rests", text);
        }
        for envelope in &mail {
            self.net.post(id, envelope, self.now, &mut self.rng);
        }
        self.trace.count(id.0, sent as u64);
        self.stats.renewals += node.take_renewals();
        if node.take_clearing() {
            self.checker.transient_exchanges_deleted();
        }
        if let Some(members) = node.take_cleared() {
            self.see_cleared(at, &members);
        }
        for envelope in &mail {
            self.check_claims(id, envelope);
        }
        self.check_step(at);
        if incarnation == Phase::Stopped {
            self.stopped(at);
        }
    }

    /// Checks the invariants that hold after every step of a lane.
    fn check_step(&mut self, at: usize) {
        let Some(node) = &mut self.hosts[at].node else {
            return;
        };
        let id = node.id();
        if node.idle_turns > IDLE_TURNS_MAX {
            let text = format!("node {id} turns for nothing: {}", node.state());
            self.checker.violate("rests", text);
        }
        for (from, malformed) in node.take_foreign() {
            let text = format!("node {id} cannot read what node {from} sent: {malformed}");
            self.checker.violate("wire", text);
        }
        self.check_answered(at);
    }

    /// Checks a startup that has deleted the transient exchanges. This is correct only if none of
    /// the other `members` was serving the whole time.
    fn see_cleared(&mut self, at: usize, members: &[NodeId]) {
        self.checker.transient_exchanges_deleted();
        let (id, began) = match &self.hosts[at].node {
            Some(node) => (node.id(), node.began()),
            None => return,
        };
        let others = self.hosts.iter().filter_map(|host| host.node.as_ref());
        let serves = |node: &Node| {
            members.contains(&node.id()) && node.phase() == Phase::Serving && node.began() < began
        };
        let others: Vec<_> = { others }.filter(|it| serves(it)).map(Node::id).collect();
        if !others.is_empty() {
            let text = format!("node {id} took the cluster for new, which {others:?} served");
            self.checker.violate("declared-is-declared", text);
        }
    }

    /// Runs a node's background tasks.
    fn tend(&mut self, at: usize) {
        let is_first = |node: &Node| {
            node.leads()
                .iter()
                .any(|it| it.shard == ShardId::DEFINITIONS)
        };
        let host = &self.hosts[at];
        let due = self.now >= host.drive_at;
        let first = host.node.as_ref().filter(|node| due && is_first(node));
        let reports = first.map(|node| {
            let id = node.id();
            let heard = |other: &&Node| other.id() == id || node.reachable().contains(&other.id());
            let nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
            placement_driver::reports(nodes.filter(heard))
        });
        let host = &mut self.hosts[at];
        let mono = host.now(self.now).mono;
        let Some(node) = &mut host.node else {
            return;
        };
        node.do_chores(mono);
        if due && self.now >= host.sweep_at {
            host.sweep_at = self.now + self.run_options.sweep_micros;
            node.sweep(reports.is_some());
            node.fence_unreachable(reports.is_some(), self.run_options.fence_after_millis, mono);
        }
        if self.now >= host.measured_at {
            host.measured_at = self.now + MEASURE_MICROS;
            if self.has_small_disks {
                self.stats.disk_alarms += u64::from(node.follow_disk_alarm(mono));
            }
            if host.short_until <= self.now {
                let bytes = host.disk.free_bytes();
                node.push(Input::FreeDisk { bytes });
            }
        }
        if due {
            host.drive_at = self.now + placement_driver::PERIOD_MICROS;
            placement_driver::work(&mut host.driver, node, reports.as_ref(), self.now);
        }
    }

    fn tell_messages(&mut self) {
        for (what, key) in self.checker.notes.drain(..) {
            self.trace.message(what, key);
        }
    }

    fn is_over(&self) -> bool {
        self.over || !self.checker.violations().is_empty()
    }

    fn report(self) -> Report {
        let checker = &self.checker;
        let stats = RunStats {
            leads: self.leads.len() as u64,
            unavailable: checker.unavailable,
            calls: checker.calls,
            calls_certain: checker.calls_certain,
            ..self.stats
        };
        Report::new(checker, &self.trace, stats)
    }

    /// Reports a violation and ends the run.
    fn fail(&mut self, invariant: &'static str, text: &str) {
        self.checker.violate(invariant, text.to_owned());
        self.over = true;
    }

    /// The index of a random host whose node is serving.
    fn any_serving(&mut self) -> Option<usize> {
        let hosts = (0..self.hosts.len()).filter(|at| self.hosts[*at].is_serving());
        let hosts: Vec<usize> = hosts.collect();
        if hosts.is_empty() {
            return None;
        }
        let at = self.rng.below(hosts.len() as u64) as usize;
        Some(hosts[at])
    }

    fn host_of(&self, node: NodeId) -> Option<usize> {
        self.hosts.iter().position(|host| host.id == node)
    }

    /// The number of shared queues that clients may use. It grows during the run.
    fn queues_open(&self) -> usize {
        let all = self.run_options.queues.len();
        if self.heals {
            return all;
        }
        (1 + self.step as usize * all / 4_000).min(all)
    }
}

/// Whether this kind of client has its own queues, which it deletes at the end.
fn is_own(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::Churner { .. }
            | Kind::AutoDelete { .. }
            | Kind::Owner { .. }
            | Kind::Instance
            | Kind::Worker
    )
}
