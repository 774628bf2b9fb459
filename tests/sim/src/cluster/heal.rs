//! Ends a cluster run: stops all faults, drains the queues and checks for leaks.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::ids::ShardId;
use warren_cluster_core::log::disk::FileName;
use warren_cluster_core::rows::Version;

use super::clients::ClientSlot;
use super::host::Host;
use super::net::NetworkConditions;
use super::{Cluster, Running};
use crate::checker::shared_changes::SERVICE_PREFIX;
use crate::client::{CHANGING, Client, Jobs};
use crate::client_kinds::Kind;
use crate::node::{Node, Phase};

/// The duration of a round, and the time within which the cluster must become idle.
const ROUND_MICROS: u64 = 8_000;
const SETTLE_MICROS_MAX: u64 = 300_000_000;
/// The maximum time without client progress before the cluster is idle.
const NO_PROGRESS_MICROS_MAX: u64 = 30_000_000;
/// The number of consecutive rounds for which the cluster must be idle.
const IDLE_ROUNDS: u32 = 25;
/// Once all nodes are running and connected and all shards have leaders, every publish must be
/// confirmed or refused within this time. It is much shorter than the timeout for resending a
/// batch.
const ANSWERED_MICROS_MAX: u64 = 5_000_000;
/// The maximum number of batch outcomes that may remain. They belong to the last batches that were
/// in flight together.
const OUTCOMES_FLOOR: usize = 2_000;
/// The maximum total size of the checkpoints of empty shards, plus one checkpoint that began just
/// before its shard was empty.
const FLOOR_CHECKPOINT_BYTES: u64 = 96 << 10;
/// The maximum number of segments in a log without messages.
const FLOOR_SEGMENTS: usize = 8;

impl Cluster {
    /// Ends all faults, drains the queues, and runs the final checks.
    pub(super) fn heal(&mut self) {
        self.trace.note("healing", self.now, 0);
        self.heals = true;
        self.end_all_faults();
        // Queues are longest now, and the drains remove their messages during the backup.
        self.wants_backup = true;
        self.add_drains();
        self.settle();
        if self.is_over() {
            return;
        }
        self.check_quiet();
        self.check_counts();
        self.checker.drained();
        self.check_agreement();
        self.check_queues();
        if !self.is_over() {
            self.check_leaks();
        }
    }

    pub(super) fn end_all_faults(&mut self) {
        self.net.heal();
        self.net.conditions = NetworkConditions::default();
        for at in 0..self.hosts.len() {
            let host = &mut self.hosts[at];
            host.resume(self.now);
            host.short_until = 0;
            host.disk.set_stalled(false);
            host.disk.set_failing_sync(false);
            host.disk.set_bytes_limit(host.disk_bytes);
            (host.stalled_until, host.full_until) = (0, 0);
            host.correct_clock();
            if let Some(node) = &mut host.node {
                node.alarm(None);
            }
        }
        self.hand_over_at = None;
        self.late_claim = None;
        for at in 0..self.hosts.len() {
            let ends = |node: &Node| matches!(node.phase(), Phase::Closing | Phase::Stopping);
            if self.hosts[at].node.as_ref().is_some_and(ends) {
                self.stop_lane(at);
            }
        }
        self.detect_disconnects();
    }

    /// Adds a consumer for each queue. Disconnected publishers do not reconnect.
    fn add_drains(&mut self) {
        self.reopen();
        for queue in 0..self.run_options.queues.len() {
            let auto_ack = false;
            self.places
                .push(ClientSlot::new(Kind::Consumer { queue, auto_ack }));
        }
    }

    /// Runs the cluster until it is idle.
    fn settle(&mut self) {
        let end = self.now + SETTLE_MICROS_MAX;
        let (mut quiet, mut moved_at) = (0, self.now);
        while quiet < IDLE_ROUNDS {
            if self.is_over() {
                return;
            }
            if self.now > end || self.now > moved_at + NO_PROGRESS_MICROS_MAX {
                let text = format!("it does not come to rest: {}", self.state());
                self.fail("liveness", &text);
                self.check_quiet();
                return;
            }
            self.start_all();
            self.detect_late_queues();
            self.checker.jobs.may_remain = self.has_messages();
            let moved = self.round();
            if moved {
                moved_at = self.now;
            }
            self.watch_suspected_nodes();
            self.watch_answers();
            self.pass(ROUND_MICROS);
            quiet = if moved || !self.is_idle_everywhere() {
                0
            } else {
                quiet + 1
            };
        }
    }

    /// Checks the invariant `answered`: in a healthy cluster, no publisher waits for a resend
    /// timer.
    fn watch_answers(&mut self) {
        let running = Running(&self.hosts);
        let mut hosts = self.hosts.iter().filter(|host| !host.is_removed);
        let serves = |host: &Host| {
            let node = host.node.as_ref();
            node.is_some_and(|node| {
                node.phase() == Phase::Serving && node.disk_status().free_bytes.is_some()
            }) && self.net.reaches_all(host.id, &running)
        };
        if !hosts.all(serves) || self.leaderless().is_some() {
            self.calm_since = None;
            return;
        }
        // The sender of a dropped peer message is not notified, so it does need the resend timer.
        let again_at = self.net.lost_at + 1_000 * self.run_options.lane.resend_after_millis;
        // Three conditions delay confirms legitimately for as long as publishers make progress: a
        // queue that throttles its publishers, a backlog of publishes after a disk alarm, and
        // broadcasts in several chunks, which are committed one after another.
        let chunk_queues = self.run_options.session.endpoint.broadcast_chunk_queues;
        let has_tiny_chunks = self.run_options.queues.len() > chunk_queues;
        let (slows, confirmed) = (self.checker.may_slow(CHANGING), self.checker.confirmed);
        self.calm_since
            .take_if(|it| (slows || self.has_small_disks || has_tiny_chunks) && it.1 < confirmed);
        let (since, _) = *self.calm_since.get_or_insert((self.now, confirmed));
        if self.now < since.max(again_at) + ANSWERED_MICROS_MAX {
            return;
        }
        let links = self.places.iter().filter_map(|place| place.link.as_ref());
        let waits = links
            .filter(|link| link.client.unconfirmed() > 0)
            .map(|link| {
                let (node, state) = (link.session.node(), link.client.state());
                format!("a publisher at node {node} {state}, and all is well")
            });
        for text in waits.collect::<Vec<_>>() {
            self.checker.violate("answered", text);
        }
    }

    /// Starts every node that is down.
    pub(super) fn start_all(&mut self) {
        for at in 0..self.hosts.len() {
            let host = &self.hosts[at];
            if host.node.is_none() && !host.is_removed && !self.over {
                self.start(at);
            }
        }
    }

    fn is_idle_everywhere(&self) -> bool {
        let is_quiet = |place: &ClientSlot| match &place.link {
            Some(link) => link.client.is_quiet() && self.has_cleaned_up(place),
            None => place.closed,
        };
        self.operator.is_idle()
            && self.places.iter().all(is_quiet)
            && self.broken.is_empty()
            && self.backup.is_none()
            && self.snapshot_left().is_none()
            && !self.has_messages()
            && self.nodes().all(|node| node.queue_counts().2 == 0)
            && self
                .nodes()
                .all(|node| node.disk_status().free_bytes.is_some())
            && self.is_settled()
            && self.replicas_are_in_sync()
    }

    fn has_messages(&self) -> bool {
        self.nodes()
            .any(|node| node.message_count(&self.shards_of(node)) > 0)
    }

    fn has_cleaned_up(&self, place: &ClientSlot) -> bool {
        match place.kind {
            Kind::Churner { id } => Client::has_tidied_up(id, &self.checker),
            Kind::Instance => self.nodes().all(|it| it.named_like(SERVICE_PREFIX) == 0),
            _ => true,
        }
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.hosts.iter().filter_map(|host| host.node.as_ref())
    }

    /// The shards of which the node is currently a member. A removed replica may not know of its
    /// removal, and keeps its old state.
    pub(super) fn shards_of(&self, node: &Node) -> BTreeSet<ShardId> {
        let led = self.nodes().flat_map(Node::leads);
        let here = led.filter(|it| it.members.on(node.id()).is_some());
        here.map(|it| it.shard).collect()
    }

    /// Whether all replicas of each shard have applied the same index.
    pub(super) fn replicas_are_in_sync(&self) -> bool {
        let led = self.nodes().flat_map(Node::leads);
        let led: BTreeMap<_, _> = led.map(|it| (it.shard, it.applied)).collect();
        self.nodes().all(|node| {
            let shards = self.shards_of(node);
            let mut here = node
                .shards()
                .into_iter()
                .filter(|it| shards.contains(&it.shard));
            here.all(|it| led.get(&it.shard) == Some(&it.applied))
        })
    }

    /// Checks that no client is waiting for a response.
    fn check_quiet(&mut self) {
        let places = self.places.iter();
        let waits = places.filter_map(|place| match &place.link {
            Some(link) if link.client.is_quiet() && self.has_cleaned_up(place) => None,
            None if place.closed => None,
            Some(link) => {
                let (role, state) = (link.client.role(), link.client.state());
                let node = link.session.node();
                Some(format!("waits for ever: {role:?} at node {node} {state}"))
            }
            None => Some(format!("waits for ever: {:?} cannot connect", place.kind)),
        });
        for text in waits.collect::<Vec<_>>() {
            self.checker.violate("liveness", text);
        }
    }

    /// Checks that all queues are empty, and that every node knows all declared queues.
    fn check_counts(&mut self) {
        let durable = self.checker.declared_count();
        let mut texts = Vec::new();
        for node in self.nodes() {
            let (id, messages) = (node.id(), node.message_count(&self.shards_of(node)));
            let (named, _) = node.names();
            if messages > 0 || named < durable {
                texts.push(format!(
                    "node {id} has {messages} messages, {named} queues of {durable}"
                ));
            }
        }
        for text in texts {
            self.checker.violate("declared-is-declared", text);
        }
    }

    /// Checks that all replicas of each shard have the same state.
    fn check_agreement(&mut self) {
        self.watch_states();
    }

    /// Checks on every node that only the run's durable queues remain.
    fn check_queues(&mut self) {
        // Each queue may have a feeder queue and a dead-letter queue. Two more queues hold delayed
        // messages, and two test a length limit.
        let durable = 3 * self.run_options.queues.len() + 4 + Jobs::QUEUES;
        let mut texts = Vec::new();
        for node in self.nodes() {
            let id = node.id();
            let (_, _, tombstones) = node.queue_counts();
            let (named, local) = node.names();
            // An auto-delete queue remains if its declare took effect after its client had
            // disconnected, because it never had a consumer.
            let auto_delete_queues = node.named_like(Client::AUTO_DELETE_PREFIX);
            let shards = self.shards_of(node);
            let (held, outcomes) = (node.queue_count(&shards), node.outcome_count(&shards));
            let memory = node.metrics().memory_bytes;
            if named - auto_delete_queues > durable || held > named || tombstones > 0 {
                let names = node.replicated_names();
                texts.push(format!(
                    "node {id}: {named} queues have names, {held} are in shards, {tombstones} \
                     tombstones: {durable} may have been used; {names:?}"
                ));
            }
            // An auto-delete queue also remains if its client moved to another node before
            // consuming.
            if (memory > 0 && local == 0) || outcomes > OUTCOMES_FLOOR {
                texts.push(format!(
                    "node {id}: {memory} bytes of unlogged queues, {outcomes} outcomes"
                ));
            }
        }
        for text in texts {
            self.checker.violate("nothing-leaks", text);
        }
    }

    /// Shuts down and restarts all nodes, and checks that the definitions survive and the disks are
    /// nearly empty.
    fn check_leaks(&mut self) {
        self.places.clear();
        let versions: Vec<Version> = self.nodes().map(Node::version).collect();
        for at in 0..self.hosts.len() {
            if self.hosts[at].node.is_some() {
                self.stop_lane(at);
            }
        }
        let end = self.now + SETTLE_MICROS_MAX;
        while self.hosts.iter().any(|host| host.node.is_some()) {
            if self.is_over() {
                return;
            }
            if self.now > end {
                let text = format!("it does not stop: {}", self.state());
                self.fail("liveness", &text);
                return;
            }
            self.round();
            self.pass(ROUND_MICROS);
        }
        self.settle();
        let after: Vec<Version> = self.nodes().map(Node::version).collect();
        if after < versions && !self.is_over() {
            let text = format!("definitions were at {versions:?}, now {after:?}");
            self.checker.violate("declared-is-declared", text);
        }
        if self.nodes().any(|node| node.has_exchange(Client::PASSING)) && !self.is_over() {
            let text = "a transient exchange is there after all nodes were stopped".to_owned();
            self.checker.violate("nothing-leaks", text);
        }
        self.check_disks();
    }

    fn check_disks(&mut self) {
        let lane = &self.run_options.lane;
        // A shard's log entries remain if the shard writes no final checkpoint.
        if lane.last_checkpoint_bytes_min != 1 {
            return;
        }
        for host in self.hosts.iter().filter(|host| !host.is_removed) {
            // A removed replica keeps its data, in case it is added again.
            let shards = host
                .node
                .as_ref()
                .map(|node| (self.shards_of(node), node.shards()));
            let keeps = shards.is_some_and(|(counts, all)| {
                let mut left = all.iter().filter(|it| !counts.contains(&it.shard));
                left.any(|it| it.applied.0.0 > 0)
            });
            if keeps {
                continue;
            }
            let (id, disk) = (host.id, &host.disk);
            let names = disk.names().into_iter();
            let files: Vec<_> = names.map(|it| (it, disk.len(it).unwrap_or(0))).collect();
            // Count segments instead of their bytes, because a large entry makes its segment
            // larger.
            let is_segment = |it: &&(FileName, u64)| matches!(it.0, FileName::Segment(_));
            let segments = files.iter().filter(is_segment).count();
            let others = files.iter().filter(|it| !is_segment(it));
            let bytes: u64 = others.map(|(_, bytes)| *bytes).sum();
            // The last checkpoint may predate the drain. It is replaced only after the log has
            // grown by the same size.
            let floor = FLOOR_CHECKPOINT_BYTES + lane.checkpoint_bytes_min;
            if segments > FLOOR_SEGMENTS || bytes > floor {
                let shards = host.node.as_ref().map(Node::shards);
                let text = format!(
                    "node {id}: more is on the disk than at the start: {files:?}, {shards:?}"
                );
                self.checker.violate("nothing-leaks", text);
            }
        }
    }
}
