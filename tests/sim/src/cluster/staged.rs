//! Stages failure scenarios that are too unlikely to occur at random. They run at the end, in a
//! healthy cluster, so that no other fault hides their effects.

use warren_cluster_core::ids::{NodeId, ShardId};

use super::Cluster;
use crate::client::{CHANGING, QueueSpec, Role};
use crate::node::Node;
use crate::policies::Policy;

/// The delay of a node's definitions, and the time for which the node leads a shard without them.
const LAG_MICROS: u64 = 2_000_000;
const LED_MICROS: u64 = 600_000;
/// The scenario is skipped if a policy does not take effect within this time.
const APPLIED_MICROS: u64 = 1_000_000;
/// The scenario is skipped if no client publishes within this time.
const PUBLISHED_MICROS: u64 = 1_000_000;
/// How long the links to the publisher's node stay down. This is shorter than any lease or election
/// timeout, so no timeout makes the node resend.
const UNANSWERED_MICROS: u64 = 400_000;

impl Cluster {
    /// Runs randomly chosen scenarios, or none.
    pub(super) fn run_failure_scenario(&mut self) {
        match self.rng.below(6) {
            0 if self.recover_from_faults() => {
                self.lead_with_outdated_policy();
                self.stage_late_deliveries();
            }
            1 if self.recover_from_faults() => self.stage_late_claim(),
            2 if self.recover_from_faults() => self.lose_confirms(),
            3 if self.recover_from_faults() => self.stage_late_deliveries(),
            _ => {}
        }
    }

    /// Resets the links from all leaders to a publisher's node. The node's outgoing links stay up,
    /// so it notices nothing. The run heals meanwhile, so that no later publish triggers the lost
    /// confirms.
    fn lose_confirms(&mut self) {
        let waiting = |cluster: &Self| {
            let mut links = cluster.places.iter().filter_map(|it| it.link.as_ref());
            Some(links.find(|it| it.client.unconfirmed() > 0)?.session.node())
        };
        self.run_rounds_until(PUBLISHED_MICROS, |cluster| waiting(cluster).is_some());
        let Some(node) = waiting(self) else {
            return;
        };
        self.trace.note("answers are lost", node.0, 0);
        for host in &self.hosts {
            self.net.reset(host.id, node, UNANSWERED_MICROS);
        }
    }

    /// Transfers leadership to a node whose replica has a queue's new policy, but whose definitions
    /// still have the old one. The queue must keep the new policy.
    fn lead_with_outdated_policy(&mut self) {
        let settled = self.run_rounds_until(APPLIED_MICROS, |cluster| {
            cluster.request_pending_policies();
            cluster.policy.is_none()
        });
        let Some((queue, shard, first, successor)) =
            self.choose_nodes_for_lag().filter(|_| settled)
        else {
            return;
        };
        self.trace
            .note("lags behind", successor.0, u64::from(shard.0));
        // Delay only log entries, so that the node can still be elected.
        self.net.slow(first, successor, [0, LAG_MICROS, 0]);
        self.change_policy();
        let Some((_, policy, _)) = self.policy else {
            return;
        };
        if let Some(at) = self.host_of(first)
            && let Some(node) = &mut self.hosts[at].node
        {
            node.propose_policy(queue, policy);
        }
        let obeys = |cluster: &Self| cluster.node(successor)?.replica_obeys(queue, policy);
        if self.run_rounds_until(APPLIED_MICROS, |cluster| obeys(cluster) == Some(true)) {
            self.transfer_leadership(shard, successor);
            // The new leader would propose the old policy's options once it has processed the other
            // nodes' claims.
            let has_reverted = |cluster: &mut Self| obeys(cluster) == Some(false);
            let at_once = self.run_rounds_until(LED_MICROS, has_reverted);
            self.net.heal();
            if at_once || self.run_rounds_until(APPLIED_MICROS, has_reverted) {
                let text = format!("at node {successor} a queue went back from {policy:?}");
                self.checker.violate("has-a-reason", text);
            }
        }
        self.net.heal();
    }

    /// Returns the queue whose policy changes, its shard, the leader of the definitions, and a
    /// third node that can become the shard's leader.
    fn choose_nodes_for_lag(&self) -> Option<(QueueSpec, ShardId, NodeId, NodeId)> {
        let queue = *self.run_options.queues.get(CHANGING as usize)?;
        let (first, _) = self.leader_and_voters(ShardId::DEFINITIONS)?;
        let shard = self.node(first)?.shard_of(queue)?;
        let (leader, voters) = self.leader_and_voters(shard)?;
        let successor = voters
            .into_iter()
            .find(|it| ![first, leader].contains(it))?;
        // The queue must exist already, because a queue that is created during the change may have
        // either policy until the change is confirmed.
        let exists = self
            .node(successor)?
            .replica_obeys(queue, Policy::default());
        (leader != first && exists.is_some()).then_some((queue, shard, first, successor))
    }

    /// Runs the [`super::late_claim`] scenario with a consumer on the node that is declared down.
    fn stage_late_claim(&mut self) {
        let links = self.places.iter().filter_map(|place| place.link.as_ref());
        let candidates = links.filter_map(|link| {
            let Role::Consumer { queue, .. } = link.client.role() else {
                return None;
            };
            let node = link.session.node();
            let shard = self.node(node)?.shard_of(queue)?;
            let (leader, voters) = self.leader_and_voters(shard)?;
            let successor = voters.iter().find(|it| ![node, leader].contains(it))?;
            voters.contains(&node).then_some((shard, node, *successor))
        });
        let Some((shard, node, successor)) = { candidates }.next() else {
            return;
        };
        self.delay_responses(shard, node, successor);
        while self.late_claim.is_some() && !self.is_over() {
            self.run_round();
            self.continue_late_claim();
        }
    }

    /// Runs the cluster until `condition` holds. Returns false if that takes longer than `micros`.
    pub(super) fn run_rounds_until(
        &mut self,
        micros: u64,
        mut condition: impl FnMut(&mut Self) -> bool,
    ) -> bool {
        let end = self.now + micros;
        while self.now < end && !self.is_over() {
            if condition(self) {
                return true;
            }
            self.run_round();
        }
        false
    }

    pub(super) fn node(&self, id: NodeId) -> Option<&Node> {
        self.hosts[self.host_of(id)?].node.as_ref()
    }

    pub(super) fn node_mut(&mut self, id: NodeId) -> Option<&mut Node> {
        let at = self.host_of(id)?;
        self.hosts[at].node.as_mut()
    }

    pub(super) fn leader_and_voters(&self, shard: ShardId) -> Option<(NodeId, Vec<NodeId>)> {
        let mut nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        nodes.find_map(|node| {
            let led = node.leads().into_iter().find(|it| it.shard == shard)?;
            let voters = led.members.voters.iter().map(|id| id.node());
            Some((node.id(), voters.collect()))
        })
    }
}
