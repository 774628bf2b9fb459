//! Injects and repairs single-node faults of connections, processes, power, disks and clocks.

use warren_cluster_core::ids::Instant;
use warren_cluster_core::inbox::Input;
use warren_cluster_core::log::record::SEGMENT_HEAD_BYTES;
use warren_cluster_core::log::sim::SimDisk;

use super::World;
use crate::checker::Checker;
use crate::client::{CHANGING, HOLDING, Role};
use crate::connection::Link;
use crate::node::{Node, Phase, number};
use crate::policies::Policy;
use crate::rng::Rng;

/// The free space that a nearly full disk reports.
const LOW_DISK_BYTES: u64 = 1000;
/// The offset of a wrong clock, which exceeds every message's TTL. The maximum duration of the
/// fault is shorter than the time after which a node accepts a clock jump.
const WRONG_MILLIS: i64 = 2 * 86_400_000;
const WRONG_MILLIS_MAX: u64 = 50_000;
/// The length of an occasional long idle period. It exceeds the short TTLs, and the time after
/// which a node accepts a clock jump.
const LONG_MILLIS: u64 = 70_000;
/// The reason given for a simulated alarm.
const ALARM: &str = "low on memory";

impl World {
    /// Injects at most one random fault.
    pub(super) fn inject_fault(&mut self) {
        let faults = self.run_options.faults;
        let mut dice = self.rng.below(100_000);
        let mut is_chosen = |rate: u64| {
            let hit = dice < rate;
            dice = dice.wrapping_sub(rate);
            hit
        };
        if is_chosen(faults.crash) || (self.deletes_before_sync() && self.rng.permille(200)) {
            self.crash();
        } else if is_chosen(faults.kill) {
            self.kill();
        } else if is_chosen(faults.stop) {
            self.begin_stop();
        } else if is_chosen(faults.cut) {
            let at = self.any_slot();
            self.cut(at);
        } else if is_chosen(faults.stall) {
            self.stall();
        } else if is_chosen(faults.alarm) {
            self.alarm();
        } else if is_chosen(faults.short) {
            self.report_low_disk();
        } else if is_chosen(faults.jump) {
            self.idle();
        } else if is_chosen(faults.clock) && self.clock_error_millis == 0 {
            // Do not extend a clock fault, because a node accepts a jump that lasts for a minute.
            let ahead = self.rng.permille(500);
            self.set_the_clock(if ahead { WRONG_MILLIS } else { -WRONG_MILLIS });
        } else if is_chosen(faults.rot) && corrupt_old_bodies(&mut self.disk, &mut self.rng) {
            self.trace.note("a bit rots", 0, 0);
            self.checker.rots = true;
        } else if is_chosen(faults.policy) {
            self.change_policy();
        } else if is_chosen(faults.fail) {
            self.trace.note("the next sync fails", 0, 0);
            self.disk.set_failing_sync(true);
        }
        self.continue_shutdown();
    }

    /// Chooses a new policy for one queue, unless the previous change is still in progress.
    fn change_policy(&mut self) {
        let queue = self.run_options.queues.get(CHANGING as usize);
        if let Some(queue) = queue.filter(|_| self.policy.is_none()) {
            let policy = Policy::draw(&mut self.rng);
            self.trace.say(|| format!("{policy:?}"));
            self.checker.policy_comes(CHANGING, policy);
            self.policy = Some((*queue, policy));
        }
    }

    /// Requests the pending policies until the node applies them.
    pub(super) fn request_pending_policies(&mut self) {
        let holding = self.run_options.queues.get(HOLDING as usize);
        if let (Some(queue), Some(node)) = (holding, &mut self.node)
            && node.phase() == Phase::Serving
            && !self.checker.is_holding
        {
            self.checker.is_holding = node.holds(*queue);
            if !self.checker.is_holding {
                node.propose_hold_policy(*queue);
            }
        }
        let (Some((queue, policy)), Some(node)) = (self.policy, &mut self.node) else {
            return;
        };
        if node.phase() != Phase::Serving {
            return;
        }
        if node.obeys(queue, policy) {
            self.checker.policy_holds(CHANGING);
            self.policy = None;
        } else {
            node.propose_policy(queue, policy);
        }
    }

    /// Ends the faults whose duration has elapsed.
    pub(super) fn end_faults(&mut self) {
        if self.stalled_until == self.step {
            self.disk.set_stalled(false);
        }
        if self.short_until == self.step {
            self.push(Input::FreeDisk { bytes: u64::MAX });
        }
        if self.alarm_until == self.step
            && let Some(node) = &mut self.node
        {
            node.alarm(None);
        }
    }

    /// Advances the clock without running anything.
    fn idle(&mut self) {
        let mut millis = self.rng.between(1, 2000);
        if self.clock_error_millis == 0 && self.rng.permille(20) {
            millis += LONG_MILLIS;
        }
        self.trace.note("time passes", 0, millis);
        self.pass(millis * 1000);
    }

    fn set_the_clock(&mut self, clock_error_millis: i64) {
        self.trace
            .note("clock is set", 0, clock_error_millis.unsigned_abs());
        self.clock_error_millis = clock_error_millis;
        // A node that has not read its clock yet cannot detect the jump.
        let is_new = |node: &Node| node.phase() == Phase::Opening;
        if self.node.as_ref().is_some_and(is_new) {
            self.checker.clock_was_wrong = true;
            self.began_with_wrong_clock = true;
            if clock_error_millis > 0 {
                self.checker.clock_was_ahead();
            }
        }
        let millis = self.rng.below(WRONG_MILLIS_MAX);
        self.clock_error_until = self.now.mono.plus_millis(millis);
        self.pass(0);
    }

    /// Sets the wall clock for a starting node. It is usually correct, and sometimes far ahead for
    /// a while.
    fn start_the_clock(&mut self) {
        let ahead = self.run_options.faults.clock > 0 && !self.is_healing && self.rng.permille(200);
        if ahead {
            self.set_the_clock(WRONG_MILLIS);
            self.checker.clock_was_ahead();
        } else {
            self.set_the_clock_right();
        }
    }

    pub(super) fn set_the_clock_right(&mut self) {
        self.clock_error_until = Instant(0);
        self.pass(0);
    }

    fn stall(&mut self) {
        self.trace.note("disk stalls", 0, 0);
        self.disk.set_stalled(true);
        self.stalled_until = self.step + self.rng.between(1, 300);
    }

    fn alarm(&mut self) {
        self.trace.note("alarm", 0, 0);
        if let Some(node) = &mut self.node {
            node.alarm(Some(ALARM));
            self.alarm_until = self.step + self.rng.between(1, 300);
        }
    }

    fn report_low_disk(&mut self) {
        self.trace.note("disk is short of room", 0, 0);
        let bytes = LOW_DISK_BYTES;
        self.push(Input::FreeDisk { bytes });
        self.short_until = self.step + self.rng.between(1, 300);
    }

    /// Breaks a client's connection. The node does not notice immediately.
    pub(super) fn cut(&mut self, at: usize) {
        let slot = &mut self.slots[at];
        let Some(link) = slot.link.take() else {
            return;
        };
        self.trace.note("cut", number(link.session), 0);
        self.stats.cuts += 1;
        lose_unacknowledged(&link, &mut self.checker);
        self.broken.push(link);
    }

    /// Lets the node notice one of the broken connections.
    pub(super) fn notice_break(&mut self) {
        if self.broken.is_empty() {
            return;
        }
        let at = self.rng.below(self.broken.len() as u64) as usize;
        let link = &mut self.broken[at];
        let Some(node) = &mut self.node else {
            return;
        };
        if link.noticed {
            return;
        }
        self.trace.note("break noticed", number(link.session), 0);
        node.disconnect(link.session, self.now.mono);
        // The node kept delivering to the consumer until now.
        lose_unacknowledged(link, &mut self.checker);
        link.client.fails(&mut self.checker);
        link.noticed = true;
        if !node.has_session(link.session) {
            self.broken.swap_remove(at);
        }
    }

    /// Lets the node notice all broken connections.
    pub(super) fn detect_disconnects(&mut self) {
        while self.node.is_some() && self.broken.iter().any(|link| !link.noticed) {
            self.notice_break();
        }
    }

    fn crash(&mut self) {
        if self.node.is_some() {
            self.trace.note("power goes", 0, 0);
            self.stats.crashes += 1;
            self.die();
            self.excuse_unsynced_writes();
            self.disk.crash();
        }
    }

    pub(super) fn kill(&mut self) {
        if self.node.is_some() {
            self.trace.note("process is killed", 0, 0);
            self.stats.kills += 1;
            self.die();
            self.disk.kill();
        }
    }

    fn die(&mut self) {
        self.seen = None;
        self.remember(false);
        self.disk.set_stalled(false);
        self.disconnect_all();
        self.checker.node_died();
    }

    fn disconnect_all(&mut self) {
        for at in 0..self.slots.len() {
            self.cut(at);
        }
        for link in self.broken.drain(..) {
            lose_unacknowledged(&link, &mut self.checker);
        }
    }

    /// Begins a graceful shutdown by asking the clients to disconnect.
    pub(super) fn begin_stop(&mut self) {
        if let Some(node) = &mut self.node
            && node.phase() == Phase::Serving
        {
            self.trace.note("stop", 0, 0);
            node.close();
        }
    }

    /// Stops the lane of a closing node after a random delay.
    pub(super) fn continue_shutdown(&mut self) {
        let is_closing = |node: &Node| node.phase() == Phase::Closing;
        if self.node.as_ref().is_some_and(is_closing) && self.rng.permille(20) {
            self.stop_lane();
        }
    }

    pub(super) fn stop_lane(&mut self) {
        self.trace.note("lane stops", 0, 0);
        self.disconnect_all();
        if let Some(node) = &mut self.node {
            node.stop();
        }
    }

    /// Completes the node's graceful shutdown.
    pub(super) fn stopped(&mut self) {
        self.trace.note("stopped", 0, 0);
        self.stats.stops += 1;
        self.seen = self.node.as_ref().and_then(Node::seen);
        self.remember(true);
        self.disk.kill();
        self.checker.node_stopped();
    }

    /// Drops the node, and saves its state for comparison after the restart.
    fn remember(&mut self, graceful: bool) {
        if let Some(node) = self.node.take() {
            self.before = Some((node.states(), graceful));
        }
    }

    /// Starts the node from the contents of its disk.
    pub(super) fn start(&mut self) {
        self.start_the_clock();
        let seed = self.rng.draw();
        match Node::start(self.run_options.node.clone(), &mut self.disk, seed) {
            Ok(node) => {
                if let Some((before, graceful)) = self.before.take()
                    && let Some(text) = before.difference(&node.states(), graceful)
                {
                    self.fail("replicas-agree", &text);
                }
                self.trace.note("start", node.metrics().log_bytes, 0);
                self.node = Some(node);
            }
            Err(error) => self.fail("recovery", &error.to_string()),
        }
    }
}

/// Flips a bit in an old segment, whose entries recovery does not read. Returns false if there is
/// no such segment.
pub(crate) fn corrupt_old_bodies(disk: &mut SimDisk, rng: &mut Rng) -> bool {
    let files = disk.old_segments();
    if files.is_empty() {
        return false;
    }
    let file = files[rng.below(files.len() as u64) as usize];
    let len = disk.len(file).unwrap_or(0);
    // Skip the segment header, because it identifies the log and every start reads it.
    let head = u64::from(SEGMENT_HEAD_BYTES);
    let offset = head + rng.below(len.saturating_sub(head).max(1));
    disk.flip_bit(file, offset, rng.below(8) as u8)
}

/// Records that deliveries in flight to an auto-ack consumer are lost with its connection.
fn lose_unacknowledged(link: &Link, checker: &mut Checker) {
    if let Some(consumer) = link.client.consumer() {
        checker.consumer_gone(consumer);
    }
    if let Role::Consumer {
        queue,
        auto_ack: true,
        ..
    } = link.client.role()
    {
        checker.auto_ack_consumer_lost(queue.number);
    }
}
