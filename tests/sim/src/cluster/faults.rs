//! Injects and repairs faults of hosts, processes, disks, links and clients.

use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::inbox::Input;
use warren_cluster_core::lane;
use warren_cluster_core::leadership::Reason;
use warren_cluster_core::members::NodeState;

use super::bandwidth::CLASSES;
use super::net::NetworkConditions;
use super::operator::Task;
use super::{Cluster, Host};
use crate::node::{Node, Phase};
use crate::world::faults::corrupt_old_bodies;

const SECOND_MICROS: u64 = 1_000_000;
/// The maximum time for which a process waits for its lane to stop.
const STOP_MICROS_MAX: u64 = 3 * SECOND_MICROS;
/// The free space that a nearly full disk reports.
const LOW_DISK_BYTES: u64 = 1000;
/// The maximum delay of a single connection. It exceeds the time for which peer messages are valid.
const LATE_MICROS_MAX: u64 = 2_500_000;
/// The offset of a wrong clock. It exceeds every message's TTL.
const WRONG_MILLIS: i64 = 2 * 86_400_000;
/// The minimum duration of a host freeze. It exceeds the safety margin of leases.
const FREEZE_MICROS_MIN: u64 = 150_000;
/// The reason given for a simulated alarm.
const ALARM: &str = "low on memory";
/// The minimum and maximum size of a cluster.
const NODES_MIN: usize = 3;
const NODES_MAX: usize = 7;
/// The number of bits flipped on a disk that is to be lost.
const FLIPPED_BITS: u64 = 200;

impl Cluster {
    /// Injects at most one random fault.
    pub(super) fn inject_fault(&mut self) {
        let faults = self.run_options.faults;
        let mut dice = self.rng.below(100_000);
        let mut is_chosen = |rate: u64| {
            let hit = dice < rate;
            dice = dice.wrapping_sub(rate);
            hit
        };
        let at = self.rng.below(self.hosts.len() as u64) as usize;
        if is_chosen(faults.crash) {
            self.crash(at);
        } else if is_chosen(faults.kill) {
            self.kill(at);
        } else if is_chosen(faults.stop) {
            self.begin_stop(at);
        } else if is_chosen(faults.pause) {
            self.trace.note("pause", self.hosts[at].id.0, 0);
            self.hosts[at].paused_until = self.now + self.rng.below(3 * SECOND_MICROS);
        } else if is_chosen(faults.freeze) {
            self.freeze(at);
        } else if is_chosen(faults.disconnect) {
            let place = self.rng.below(self.places.len() as u64) as usize;
            self.break_connection(place);
        } else if is_chosen(faults.stall) {
            self.trace.note("disk stalls", self.hosts[at].id.0, 0);
            self.hosts[at].disk.set_stalled(true);
            self.hosts[at].stalled_until = self.now + self.rng.below(SECOND_MICROS);
        } else if is_chosen(faults.low_disk) {
            self.report_low_disk(at);
        } else if is_chosen(faults.full) {
            self.fill(at);
        } else if is_chosen(faults.alarm) {
            self.alarm(at);
        } else if is_chosen(faults.clock) {
            self.set_wrong_clock(at);
        } else if is_chosen(faults.transfer) {
            self.transfer_any_leadership();
        } else {
            self.inject_network_fault(dice);
        }
        self.continue_shutdowns();
    }

    /// Injects at most one random fault that affects links or the whole cluster.
    fn inject_network_fault(&mut self, mut dice: u64) {
        let faults = self.run_options.faults;
        let mut is_chosen = |rate: u64| {
            let hit = dice < rate;
            dice = dice.wrapping_sub(rate);
            hit
        };
        let (one, two) = (self.any_id(), self.any_id());
        if is_chosen(faults.one_way) {
            self.trace.note("one way is blocked", one.0, two.0);
            self.net.block(one, two);
        } else if is_chosen(faults.both_ways) {
            self.trace.note("both ways are blocked", one.0, two.0);
            self.net.block(one, two);
            self.net.block(two, one);
        } else if is_chosen(faults.block_definitions_leader) {
            self.block_definitions_leader(one);
        } else if is_chosen(faults.isolate) {
            self.isolate(one);
        } else if is_chosen(faults.slow) {
            self.slow_down(one, two);
        } else if is_chosen(faults.conditions) {
            self.net.conditions = NetworkConditions {
                lost: [0, 0, 5, 30][self.rng.below(4) as usize],
                delay_micros: [0, 1_000, 10_000, 50_000][self.rng.below(4) as usize],
            };
        } else if is_chosen(faults.lag) {
            self.lag_behind();
        } else if is_chosen(faults.partition_leader) {
            self.isolate_a_leader();
        } else if is_chosen(faults.late_claim) {
            self.begin_late_claim();
        } else if is_chosen(faults.join) {
            self.add_node();
        } else if is_chosen(faults.drain) {
            self.drain();
        } else if is_chosen(faults.lose_disk) {
            self.lose_a_disk();
        } else if is_chosen(faults.repair) {
            self.repair();
        } else if is_chosen(faults.corrupt) {
            self.corrupt_body();
        } else if is_chosen(faults.policy) {
            self.change_policy();
        } else if is_chosen(faults.fail_sync) {
            self.trace.note("the next sync fails", one.0, 0);
            let host = self.hosts.iter_mut().find(|host| host.id == one);
            if let Some(host) = host {
                host.disk.set_failing_sync(true);
            }
        }
    }

    /// Delays all connections of a link, or only one of them, so that messages on the other
    /// connections overtake its messages.
    fn slow_down(&mut self, one: NodeId, two: NodeId) {
        let micros = [0, 5_000, 100_000, 500_000][self.rng.below(4) as usize];
        let mut slow_micros = [micros; CLASSES];
        if self.rng.permille(500) {
            slow_micros = [0; CLASSES];
            let class = self.rng.below(CLASSES as u64) as usize;
            slow_micros[class] = self.rng.below(LATE_MICROS_MAX);
        }
        self.trace
            .note("a way takes longer", one.0, slow_micros.iter().sum());
        self.net.slow(one, two, slow_micros);
    }

    fn any_id(&mut self) -> NodeId {
        let at = self.rng.below(self.hosts.len() as u64) as usize;
        self.hosts[at].id
    }

    /// Ends the faults whose duration has elapsed.
    pub(super) fn end_faults(&mut self) {
        for host in &mut self.hosts {
            if host.stalled_until > 0 && host.stalled_until <= self.now {
                host.stalled_until = 0;
                host.disk.set_stalled(false);
            }
            if host.full_until > 0 && host.full_until <= self.now {
                host.full_until = 0;
                host.disk.set_bytes_limit(u64::MAX);
            }
            if host.clock_error_until > 0 && host.clock_error_until <= self.now {
                host.correct_clock();
            }
            if host.alarm_until > 0 && host.alarm_until <= self.now {
                host.alarm_until = 0;
                if let Some(node) = &mut host.node {
                    node.alarm(None);
                }
            }
        }
        if let Some((step, shard, to)) = self.hand_over_at
            && step <= self.step
        {
            self.hand_over_at = None;
            self.transfer_leadership(shard, to);
        }
        self.continue_late_claim();
    }

    fn report_low_disk(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        self.trace.note("disk is short of room", host.id.0, 0);
        host.short_until = self.now + self.rng.below(SECOND_MICROS);
        if let Some(node) = &mut host.node {
            node.push(Input::FreeDisk {
                bytes: LOW_DISK_BYTES,
            });
        }
    }

    /// Limits the disk to slightly more than its current usage.
    fn fill(&mut self, at: usize) {
        let segment = u64::from(self.run_options.lane.segment_bytes);
        let host = &mut self.hosts[at];
        let limit = host.disk.used_bytes() + self.rng.below(6 * segment);
        self.trace.note("disk is full", host.id.0, limit);
        host.disk.set_bytes_limit(limit);
        host.full_until = self.now + self.rng.below(3 * SECOND_MICROS);
    }

    /// Freezes a host for long enough that its node can detect the freeze. Detection needs a
    /// correct wall clock, so a host with a wrong clock is skipped.
    fn freeze(&mut self, at: usize) {
        let micros = self.rng.between(FREEZE_MICROS_MIN, 3 * SECOND_MICROS);
        let host = &mut self.hosts[at];
        if host.paused_until <= self.now && host.clock_error_until == 0 {
            self.trace.note("stands still", host.id.0, micros);
            host.freeze(self.now, self.now + micros);
        }
    }

    /// Sets a host's wall clock wrong, until the fault ends, even across a restart. Only one clock
    /// is wrong at a time, because the nodes could not otherwise tell which clocks are correct.
    fn set_wrong_clock(&mut self, at: usize) {
        let still = self.hosts[at].paused_until > self.now;
        if still || self.clock_doubted_until > self.now {
            return;
        }
        let ahead = self.rng.permille(700);
        let host = &mut self.hosts[at];
        self.trace.note("clock is set", host.id.0, u64::from(ahead));
        host.clock_error_millis = if ahead { WRONG_MILLIS } else { -WRONG_MILLIS };
        host.clock_error_until = self.now + self.rng.below(10 * SECOND_MICROS);
        self.clock_doubted_until = host.clock_error_until + 10 * SECOND_MICROS;
    }

    fn alarm(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        self.trace.note("alarm", host.id.0, 0);
        if let Some(node) = &mut host.node {
            node.alarm(Some(ALARM));
            host.alarm_until = self.now + self.rng.below(SECOND_MICROS);
        }
    }

    /// Blocks the link between a node and the leader of the definitions. The node's other links
    /// stay up.
    fn block_definitions_leader(&mut self, node: NodeId) {
        let leaders: Vec<NodeId> = self
            .hosts
            .iter()
            .filter_map(|host| host.node.as_ref())
            .filter(|it| {
                it.leads()
                    .iter()
                    .any(|led| led.shard == ShardId::DEFINITIONS)
            })
            .map(Node::id)
            .collect();
        for leader in leaders {
            self.trace
                .note("does not hear the leader", node.0, leader.0);
            self.net.block(leader, node);
            self.net.block(node, leader);
        }
    }

    pub(super) fn isolate(&mut self, node: NodeId) {
        self.trace.note("isolated", node.0, 0);
        for at in 0..self.hosts.len() {
            let other = self.hosts[at].id;
            self.net.block(node, other);
            self.net.block(other, node);
        }
    }

    /// Picks a random shard, and returns it with its leader and another voter.
    pub(super) fn leader_and_successor(&mut self) -> Option<(ShardId, NodeId, NodeId)> {
        let led: Vec<_> = self
            .hosts
            .iter()
            .filter_map(|host| host.node.as_ref())
            .flat_map(|node| node.leads().into_iter().map(|it| (node.id(), it)))
            .filter(|(_, status)| status.members.voters.len() > 1)
            .collect();
        if led.is_empty() {
            return None;
        }
        let (leader, status) = &led[self.rng.below(led.len() as u64) as usize];
        let successors = status.members.voters.iter().map(|id| id.node());
        let successors: Vec<NodeId> = successors.filter(|node| node != leader).collect();
        let successor = *successors.get(self.rng.below(successors.len().max(1) as u64) as usize)?;
        Some((status.shard, *leader, successor))
    }

    fn transfer_any_leadership(&mut self) {
        if let Some((shard, _, successor)) = self.leader_and_successor() {
            self.transfer_leadership(shard, successor);
        }
    }

    /// Asks the shard's leader to transfer leadership to the node `to`.
    pub(super) fn transfer_leadership(&mut self, shard: ShardId, to: NodeId) {
        self.trace.note("handed over", u64::from(shard.0), to.0);
        for host in &mut self.hosts {
            let Some(node) = &mut host.node else {
                continue;
            };
            let led = node.leads().into_iter().find(|it| it.shard == shard);
            if let Some(to) = led.and_then(|it| it.members.on(to)) {
                let reason = Reason::Preferred;
                node.push(Input::TransferLeadership { shard, to, reason });
            }
        }
    }

    /// Delays a node's definitions, and soon afterwards makes it the leader of a shard (safety
    /// rule 1).
    fn lag_behind(&mut self) {
        let Some((shard, _, successor)) = self.leader_and_successor() else {
            return;
        };
        let leads = |host: &&Host| {
            let node = host.node.as_ref();
            node.is_some_and(|it| {
                it.leads()
                    .iter()
                    .any(|led| led.shard == ShardId::DEFINITIONS)
            })
        };
        let Some(first) = self.hosts.iter().find(leads).map(|host| host.id) else {
            return;
        };
        self.trace
            .note("lags behind", successor.0, u64::from(shard.0));
        self.net
            .slow(first, successor, [2 * SECOND_MICROS; CLASSES]);
        let steps = self.rng.between(50, 300);
        self.hand_over_at = Some((self.step + steps, shard, successor));
    }

    /// Partitions a leader from its peers, but not from its clients (safety rule 8).
    fn isolate_a_leader(&mut self) {
        if let Some((_, leader, _)) = self.leader_and_successor() {
            self.isolate(leader);
        }
    }

    fn active(&self) -> usize {
        self.hosts.iter().filter(|host| !host.is_removed).count()
    }

    fn add_node(&mut self) {
        if self.operator.is_idle() && self.active() < NODES_MAX {
            self.operator.join();
        }
    }

    /// Drains a node, and then resumes or removes it. Does nothing if the cluster has its minimum
    /// size.
    fn drain(&mut self) {
        let at = self.rng.below(self.hosts.len() as u64) as usize;
        if !self.operator.is_idle() || self.hosts[at].is_removed || self.active() <= NODES_MIN {
            return;
        }
        let node = self.hosts[at].id;
        self.trace.note("is drained", node.0, 0);
        let state = NodeState::Draining;
        self.operator.push(Task::State { node, state });
        self.operator.push(Task::AwaitNoLeadership { node });
        if self.rng.permille(300) {
            let state = NodeState::Active;
            self.operator.push(Task::State { node, state });
        } else {
            let state = NodeState::Leaving;
            self.operator.push(Task::State { node, state });
            self.operator.push(Task::AwaitRemoval { node });
        }
    }

    /// Powers off a node and corrupts its disk (safety rule 4).
    fn lose_a_disk(&mut self) {
        let at = self.rng.below(self.hosts.len() as u64) as usize;
        // The remaining replicas must be able to continue, so every shard must be fully placed.
        let calm = self.operator.is_idle() && self.is_settled();
        let is_corrupt =
            |host: &Host| (host.has_corrupt_disk || host.has_corrupt_bodies) && !host.is_removed;
        let another = self.hosts.iter().any(is_corrupt);
        if !calm || another || self.hosts[at].is_removed || self.active() < NODES_MIN {
            return;
        }
        self.crash(at);
        let names = self.hosts[at].disk.names();
        if names.is_empty() {
            return;
        }
        for _ in 0..FLIPPED_BITS {
            let file = names[self.rng.below(names.len() as u64) as usize];
            let len = self.hosts[at].disk.len(file).unwrap_or(0);
            let (offset, bit) = (self.rng.below(len.max(1)), self.rng.below(8) as u8);
            self.hosts[at].disk.flip_bit(file, offset, bit);
        }
        self.trace.note("disk rots", self.hosts[at].id.0, 0);
        self.checker.rots = true;
        self.hosts[at].has_corrupt_disk = true;
        self.start(at);
    }

    /// Flips a bit in an old message body. Only one node is affected, so the others have intact
    /// copies.
    fn corrupt_body(&mut self) {
        let damaged =
            |host: &Host| (host.has_corrupt_disk || host.has_corrupt_bodies) && !host.is_removed;
        let at = match self.hosts.iter().position(damaged) {
            Some(at) if self.hosts[at].has_corrupt_bodies => at,
            Some(_) => return,
            None => self.rng.below(self.hosts.len() as u64) as usize,
        };
        // Every shard must be fully placed, or this node may have the only copy.
        let calm = self.operator.is_idle() && self.is_settled();
        let host = &mut self.hosts[at];
        if host.is_removed || !calm || !corrupt_old_bodies(&mut host.disk, &mut self.rng) {
            return;
        }
        self.trace.note("a bit rots", host.id.0, 0);
        host.has_corrupt_bodies = true;
        self.checker.rots = true;
    }

    /// Removes a node whose data is lost, and lets a new node join.
    fn lost(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        self.trace.note("is lost", host.id.0, 0);
        self.stats.losses += 1;
        host.is_removed = true;
        let (node, state) = (host.id, NodeState::Leaving);
        self.operator.push(Task::State { node, state });
        self.operator.push(Task::AwaitRemoval { node });
        self.operator.join();
    }

    /// Restarts a node or unblocks links.
    fn repair(&mut self) {
        let down = |host: &Host| host.node.is_none() && !host.is_removed;
        let down: Vec<usize> = (0..self.hosts.len())
            .filter(|at| down(&self.hosts[*at]))
            .collect();
        if !down.is_empty() && self.rng.permille(500) {
            let at = down[self.rng.below(down.len() as u64) as usize];
            self.start(at);
        } else if !self.net.unblock(&mut self.rng) || self.rng.permille(200) {
            let conditions = self.net.conditions;
            if self.late_claim.is_none() {
                self.net.heal();
            }
            self.net.conditions = conditions;
        }
    }

    pub(super) fn crash(&mut self, at: usize) {
        if self.hosts[at].node.is_some() {
            self.trace.note("power goes", self.hosts[at].id.0, 0);
            self.stats.crashes += 1;
            self.end_process(at);
            self.hosts[at].disk.crash();
        }
    }

    pub(super) fn kill(&mut self, at: usize) {
        if self.hosts[at].node.is_some() {
            self.trace.note("process is killed", self.hosts[at].id.0, 0);
            self.stats.kills += 1;
            self.end_process(at);
            self.hosts[at].disk.kill();
        }
    }

    /// Ends a node's process.
    pub(super) fn end_process(&mut self, at: usize) {
        self.watch_roles();
        if self.rng.permille(300) {
            self.watch_states_of(at);
        }
        let host = &mut self.hosts[at];
        (host.node, host.shutdown_deadline) = (None, None);
        host.disk.set_stalled(false);
        let id = host.id;
        self.disconnect_all(at);
        self.net.close_links_of(id, self.now, &mut self.rng);
        self.checker.node = id.0;
        self.checker.node_died();
    }

    /// Begins a graceful shutdown: transfers leaderships and closes client connections.
    pub(super) fn begin_stop(&mut self, at: usize) {
        let Some(node) = &mut self.hosts[at].node else {
            return;
        };
        if node.phase() != Phase::Serving {
            return;
        }
        self.trace.note("stop", node.id().0, 0);
        node.push(Input::AnnounceStop);
        let me = node.id();
        for status in node.leads() {
            let voters = status.members.voters.iter();
            let successor = voters.copied().find(|id| id.node() != me);
            if let Some(to) = successor {
                let shard = status.shard;
                let reason = Reason::Preferred;
                node.push(Input::TransferLeadership { shard, to, reason });
            }
        }
        node.close();
        // The node's unacknowledged messages are requeued before its clients learn of the shutdown.
        self.checker.set_doubtful(me.0, true);
    }

    /// Stops the lane of a closing node after a random delay.
    fn continue_shutdowns(&mut self) {
        for at in 0..self.hosts.len() {
            let node = self.hosts[at].node.as_ref();
            let closing = node.is_some_and(|node| node.phase() == Phase::Closing);
            if closing && self.rng.permille(20) {
                self.stop_lane(at);
            }
        }
    }

    pub(super) fn stop_lane(&mut self, at: usize) {
        self.trace.note("lane stops", self.hosts[at].id.0, 0);
        self.disconnect_all(at);
        let host = &mut self.hosts[at];
        host.shutdown_deadline = Some(self.now + STOP_MICROS_MAX);
        if let Some(node) = &mut host.node {
            node.stop();
        }
    }

    /// Completes a node's graceful shutdown.
    pub(super) fn stopped(&mut self, at: usize) {
        self.trace.note("stopped", self.hosts[at].id.0, 0);
        self.stats.stops += 1;
        self.watch_states_of(at);
        self.end_process(at);
        self.hosts[at].disk.kill();
    }

    /// Handles a fatal error of a node's lane. The run fails unless an injected fault explains the
    /// error.
    pub(super) fn handle_node_failure(&mut self, at: usize, error: &lane::Error) {
        let host = &mut self.hosts[at];
        let unsynced = host.disk.take_failed_sync();
        self.trace.say(|| format!("node {} ends: {error}", host.id));
        let full = host.full_until > 0;
        let (id, has_corrupt_disk) = (host.id, host.has_corrupt_disk);
        if has_corrupt_disk {
            self.kill(at);
            self.lost(at);
        } else if full || unsynced {
            self.kill(at);
        } else {
            self.fail("lane", &format!("node {id}: {error}"));
        }
    }

    /// Starts a node from the contents of its disk.
    pub(super) fn start(&mut self, at: usize) {
        // A node without other voters cannot tell a wrong clock from its own downtime.
        // A member that has just joined does not vote yet.
        let definitions = self.nodes().flat_map(|it| it.shards());
        let definitions = definitions.filter(|it| it.shard == ShardId::DEFINITIONS);
        let voters = definitions.map(|it| it.members.voters.len());
        if voters.min().is_none_or(|voters| voters < 3) {
            self.hosts[at].correct_clock();
        }
        let host = &mut self.hosts[at];
        match host.start() {
            Ok(()) => {
                self.trace.note("start", host.id.0, host.incarnation);
                host.unreachable_since = Some(self.now);
                self.watch_states_of(at);
            }
            Err(error) if host.has_corrupt_disk => {
                self.trace
                    .say(|| format!("node {} does not start: {error}", self.hosts[at].id));
                self.lost(at);
            }
            Err(error) => {
                let text = format!("node {}: {error}", host.id);
                self.fail("recovery", &text);
            }
        }
    }
}
