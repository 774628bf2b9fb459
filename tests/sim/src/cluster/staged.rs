//! Stages failure scenarios that are too unlikely to occur at random. They run at the end, in a
//! healthy cluster, so that no other fault hides their effects.

use warren_cluster_core::ids::{NodeId, ShardId};

use super::Cluster;
use crate::client::{CHANGING, QueueSpec, Role};
use crate::node::Node;
use crate::policies::Policy;

/// How late a node hears of definitions, and for how long it leads without them.
const LAG_MICROS: u64 = 2_000_000;
const LED_MICROS: u64 = 600_000;
/// A policy is obeyed within this, or the accident is left out.
const OBEYED_MICROS: u64 = 1_000_000;
/// Somebody publishes within this, or the accident is left out.
const PUBLISHED_MICROS: u64 = 1_000_000;
/// Shorter than any lease or election: nothing else makes the node ask again.
const UNANSWERED_MICROS: u64 = 400_000;

impl Cluster {
    /// Perhaps one of them.
    pub(super) fn stage_an_accident(&mut self) {
        match self.rng.below(6) {
            0 if self.calm_down() => self.lead_by_an_old_policy(),
            1 if self.calm_down() => self.stage_late_claim(),
            2 if self.calm_down() => self.lose_answers(),
            _ => {}
        }
    }

    /// Leaders have no way to a publisher's node, which has its ways to them and notices nothing.
    /// The run heals meanwhile, so that no later publish brings the answers.
    fn lose_answers(&mut self) {
        let waiting = |cluster: &Self| {
            let mut links = cluster.places.iter().filter_map(|it| it.link.as_ref());
            Some(links.find(|it| it.client.unconfirmed() > 0)?.session.node())
        };
        self.go_round_until(PUBLISHED_MICROS, |cluster| waiting(cluster).is_some());
        let Some(node) = waiting(self) else {
            return;
        };
        self.trace.note("answers are lost", node.0, 0);
        for host in &self.hosts {
            self.net.reset(host.id, node, UNANSWERED_MICROS);
        }
    }

    /// A node whose replica has a queue's new policy, and whose definitions have the one before,
    /// takes the lead: the queue keeps the new one.
    fn lead_by_an_old_policy(&mut self) {
        let settled = self.go_round_until(OBEYED_MICROS, |cluster| {
            cluster.pursue_policies();
            cluster.policy.is_none()
        });
        let Some((queue, shard, first, heir)) = self.cast_for_a_lag().filter(|_| settled) else {
            return;
        };
        self.trace.note("lags behind", heir.0, u64::from(shard.0));
        // Entries alone: it is to be elected.
        self.net.slow(first, heir, [0, LAG_MICROS, 0]);
        self.change_policy();
        let Some((_, policy, _)) = self.policy else {
            return;
        };
        if let Some(at) = self.host_of(first)
            && let Some(node) = &mut self.hosts[at].node
        {
            node.ask_for_policy(queue, policy);
        }
        let obeys = |cluster: &Self| cluster.node(heir)?.replica_obeys(queue, policy);
        if self.go_round_until(OBEYED_MICROS, |cluster| obeys(cluster) == Some(true)) {
            self.hand_over(shard, heir);
            // What it made of the old policy is proposed once it understands the others' claims.
            let went_back = |cluster: &mut Self| obeys(cluster) == Some(false);
            let at_once = self.go_round_until(LED_MICROS, went_back);
            self.net.heal();
            if at_once || self.go_round_until(OBEYED_MICROS, went_back) {
                let text = format!("at node {heir} a queue went back from {policy:?}");
                self.checker.violate("has-a-reason", text);
            }
        }
        self.net.heal();
    }

    /// The queue whose policy changes, its shard, who leads the definitions, and a third node that
    /// can take the shard's lead.
    fn cast_for_a_lag(&self) -> Option<(QueueSpec, ShardId, NodeId, NodeId)> {
        let queue = *self.run_options.queues.get(CHANGING as usize)?;
        let (first, _) = self.leader_and_voters(ShardId::DEFINITIONS)?;
        let shard = self.node(first)?.shard_of(queue)?;
        let (leader, voters) = self.leader_and_voters(shard)?;
        let heir = voters
            .into_iter()
            .find(|it| ![first, leader].contains(it))?;
        // One that is made meanwhile may have either policy until the change is answered.
        let is_made = self.node(heir)?.replica_obeys(queue, Policy::default());
        (leader != first && is_made.is_some()).then_some((queue, shard, first, heir))
    }

    /// See [`super::late_claim`]: with a consumer at the node that is ruled out.
    fn stage_late_claim(&mut self) {
        let links = self.places.iter().filter_map(|place| place.link.as_ref());
        let casts = links.filter_map(|link| {
            let Role::Consumer { queue, .. } = link.client.role() else {
                return None;
            };
            let node = link.session.node();
            let shard = self.node(node)?.shard_of(queue)?;
            let (leader, voters) = self.leader_and_voters(shard)?;
            let heir = voters.iter().find(|it| ![node, leader].contains(it))?;
            voters.contains(&node).then_some((shard, node, *heir))
        });
        let Some((shard, node, heir)) = { casts }.next() else {
            return;
        };
        self.answer_late(shard, node, heir);
        while self.late_claim.is_some() && !self.is_over() {
            self.go_round();
            self.continue_late_claim();
        }
    }

    /// Whether it came to be so within that time.
    fn go_round_until(&mut self, micros: u64, mut is_so: impl FnMut(&mut Self) -> bool) -> bool {
        let end = self.now + micros;
        while self.now < end && !self.is_over() {
            if is_so(self) {
                return true;
            }
            self.go_round();
        }
        false
    }

    fn node(&self, id: NodeId) -> Option<&Node> {
        self.hosts[self.host_of(id)?].node.as_ref()
    }

    fn leader_and_voters(&self, shard: ShardId) -> Option<(NodeId, Vec<NodeId>)> {
        let mut nodes = self.hosts.iter().filter_map(|host| host.node.as_ref());
        nodes.find_map(|node| {
            let led = node.leads().into_iter().find(|it| it.shard == shard)?;
            let voters = led.members.voters.iter().map(|id| id.node());
            Some((node.id(), voters.collect()))
        })
    }
}
