//! Breaks one link at a time, in one or both directions, in an otherwise healthy cluster. No client
//! may be blocked, because a third node relays and every queue keeps a majority.

use warren_cluster_core::ids::ShardId;

use super::{Cluster, Host, Running};
use crate::node::{Node, Phase};

const ROUND_MICROS: u64 = 20_000;
/// The scenario is skipped if the cluster does not recover from the run's faults within this time.
const CALM_MICROS_MAX: u64 = 10_000_000;
/// Two nodes have exchanged messages within this time after their link is repaired.
const RECONNECTED_MICROS: u64 = 2_000_000;
/// How long the link stays broken, and the time after which no client may be blocked by it.
const BROKEN_MICROS: u64 = 4_000_000;
const MISSED_MICROS: u64 = 2_000_000;
/// A leadership transfer for balancing completes within this time, which is shorter than an
/// election timeout.
const TRANSFER_MICROS: u64 = 500_000;

impl Cluster {
    /// Breaks a link in a quarter of the runs, after the other faults have ended.
    pub(super) fn break_links(&mut self) {
        if !self.rng.permille(250) || !self.recover_until(Self::are_routes_direct) {
            return;
        }
        self.break_a_link();
        self.net.heal();
        let end = self.now + RECONNECTED_MICROS;
        while self.now < end && !self.is_over() {
            self.run_round();
        }
    }

    /// Ends all faults, and returns whether the cluster then becomes healthy in time.
    pub(super) fn recover_from_faults(&mut self) -> bool {
        self.recover_until(Self::is_connected)
    }

    fn recover_until(&mut self, is_network_ready: fn(&Self) -> bool) -> bool {
        self.end_all_faults();
        let end = self.now + CALM_MICROS_MAX;
        while !(self.operator.is_idle() && self.is_settled() && is_network_ready(self)) {
            self.start_all();
            self.run_round();
            if self.is_over() || self.now > end {
                return false;
            }
        }
        true
    }

    /// Whether all nodes are connected to each other in both directions.
    pub(super) fn is_connected(&self) -> bool {
        let running = Running(&self.hosts);
        let mut hosts = self.hosts.iter().filter(|host| !host.is_removed);
        hosts.all(|host| self.net.reaches_all(host.id, &running))
    }

    /// Whether all links are connected and in use. A repaired link stays unused during its
    /// probation. Breaking a link of its relay would then cut two routes, and could isolate a node.
    fn are_routes_direct(&self) -> bool {
        let hosts = self.hosts.iter().filter(|host| !host.is_removed);
        let mut nodes = hosts.filter_map(|host| host.node.as_ref());
        self.is_connected() && !nodes.any(Node::uses_relay)
    }

    pub(super) fn run_round(&mut self) {
        self.watch_healthy_links();
        self.watch_suspected_nodes();
        self.watch_backlog();
        self.round();
        self.pass(ROUND_MICROS);
    }

    fn break_a_link(&mut self) {
        let nodes: Vec<_> = self.hosts.iter().filter(|host| !host.is_removed).collect();
        let nodes: Vec<_> = nodes.into_iter().map(|host| host.id).collect();
        let count = nodes.len() as u64;
        if count < 3 {
            return;
        }
        let one = self.rng.below(count);
        let other = (one + 1 + self.rng.below(count - 1)) % count;
        let (one, other) = (nodes[one as usize], nodes[other as usize]);
        self.trace.note("a link breaks", one.0, other.0);
        self.net.block(one, other);
        if self.rng.permille(500) {
            self.net.block(other, one);
        }
        let began = self.now;
        let mut led_at = began;
        while self.now < began + BROKEN_MICROS && !self.is_over() {
            self.run_round();
            if self.leaderless().is_none() {
                led_at = self.now;
            }
            if self.now > began + MISSED_MICROS {
                self.check_no_client_is_blocked(led_at);
            }
        }
    }

    /// Checks that every node may route, and that every shard has a leader or had one a moment ago.
    fn check_no_client_is_blocked(&mut self, led_at: u64) {
        let mut texts = Vec::new();
        for host in self.hosts.iter().filter(|host| !host.is_removed) {
            let now = host.now(self.now).mono;
            let serves = |node: &&Node| node.phase() == Phase::Serving;
            if let Some(node) = host.node.as_ref().filter(serves)
                && node.definitions_valid_until() <= now
            {
                texts.push(format!("node {} waits for definitions", host.id));
            }
        }
        let handed_over = self.now <= led_at + TRANSFER_MICROS;
        let leaderless: Option<ShardId> = self.leaderless().filter(|_| !handed_over);
        texts.extend(leaderless.map(|shard| format!("nobody leads shard {shard}")));
        for text in texts {
            let text = format!("one link is broken, and {text}: {}", self.state());
            self.checker.violate("liveness", text);
        }
    }

    /// Checks that every routing node knows each change of definitions that this node has confirmed
    /// to a client.
    pub(super) fn check_answered(&mut self, at: usize) {
        let Some(node) = &mut self.hosts[at].node else {
            return;
        };
        let id = node.id();
        let Some(version) = node.take_answered() else {
            return;
        };
        let mut texts = Vec::new();
        // After a freeze, a node does not route until it has read its clocks.
        let runs = |host: &&Host| !host.is_removed && !host.was_frozen;
        for host in self.hosts.iter().filter(runs) {
            let now = host.now(self.now).mono;
            let misses = |node: &&Node| {
                let routes = node.phase() == Phase::Serving && now < node.definitions_valid_until();
                routes && node.version() < version
            };
            if let Some(node) = host.node.as_ref().filter(misses) {
                texts.push(format!(
                    "node {id} has answered for {version:?}, and node {} routes by {:?}",
                    host.id,
                    node.version()
                ));
            }
        }
        for text in texts {
            self.checker.violate("declared-is-declared", text);
        }
    }
}
