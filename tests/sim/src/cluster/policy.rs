//! Changes a queue's policy through any serving node, and retries until all nodes apply it.

use super::Cluster;
use crate::client::{CHANGING, HOLDING};
use crate::node::{Node, Phase};
use crate::policies::Policy;

/// What did not happen is asked for again after this.
const AGAIN_MICROS: u64 = 500_000;

impl Cluster {
    /// One of the queues gets another policy, once it obeys the one before.
    pub(super) fn change_policy(&mut self) {
        let queue = self.run_options.queues.get(CHANGING as usize);
        if let Some(queue) = queue.filter(|_| self.policy.is_none()) {
            let policy = Policy::draw(&mut self.rng);
            self.trace.say(|| format!("{policy:?}"));
            self.checker.policy_comes(CHANGING, policy);
            self.policy = Some((*queue, policy, 0));
        }
    }

    /// Sees to the policies that are to come.
    pub(super) fn pursue_policies(&mut self) {
        let holding = self.run_options.queues.get(HOLDING as usize);
        if let Some(queue) = holding.filter(|_| !self.checker.is_holding).copied() {
            self.checker.is_holding = self.all(|node| node.holds(queue));
            if !self.checker.is_holding && self.asked_to_hold_at + AGAIN_MICROS <= self.now {
                self.asked_to_hold_at = self.now;
                let at = self.any_serving();
                if let Some(node) = at.and_then(|at| self.hosts[at].node.as_mut()) {
                    node.ask_to_hold(queue);
                }
            }
        }
        let Some((queue, policy, asked_at)) = self.policy else {
            return;
        };
        if self.all(|node| node.obeys(queue, policy)) {
            self.checker.policy_holds(CHANGING);
            self.policy = None;
        } else if asked_at + AGAIN_MICROS <= self.now
            && let Some(at) = self.any_serving()
            && let Some(node) = &mut self.hosts[at].node
        {
            node.ask_for_policy(queue, policy);
            self.policy = Some((queue, policy, self.now));
        }
    }

    /// Whether all nodes serve and are so.
    fn all(&self, are_so: impl Fn(&Node) -> bool) -> bool {
        let is_so = |node: &Node| node.phase() == Phase::Serving && are_so(node);
        let mut hosts = self.hosts.iter().filter(|host| !host.gone);
        hosts.all(|host| host.runs(self.now) && host.node.as_ref().is_some_and(is_so))
    }
}
