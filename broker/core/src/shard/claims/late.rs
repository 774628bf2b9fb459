//! Restores a claim that arrives after the barrier, from a node that was declared down or has
//! restarted. Messages that were redelivered in the meantime stay with their new holders.
//!
//! Invariants:
//! - The leader delivers nothing until the claim is restored, because the node's earlier holders
//!   are obsolete, and the rest of the claim may hold the messages.
//! - The node's inputs wait for its claim. The inputs of other nodes do not.
//! - The node's holders of one queue are replaced in one step. Other nodes therefore never find a
//!   message requeued, or a consumer missing, that both the leader and the claim have.

use std::collections::VecDeque;

use warren_cluster_core::broken;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::machine::Context;

use crate::ids::{Holder, QueueId, SessionId};
use crate::shard::Shard;
use crate::shard::delivery::Delivery;
use crate::shard::effect::Effect;
use crate::shard::input::{Claim, ClaimedHolder, Input};

/// The late claims that are not completely restored, in order of arrival. A node has at most one.
#[derive(Debug, Default)]
pub(in crate::shard) struct LateClaims(VecDeque<LateClaim>);

#[derive(Debug)]
struct LateClaim {
    node: NodeId,
    /// The position in the leader's `sessions` from which the node's earlier holders are still to
    /// be compared with the claim. Restoring begins after the last one.
    uncompared: Option<(SessionId, QueueId, u32)>,
    /// The holders that are still to be restored, sorted by queue.
    holders: VecDeque<ClaimedHolder>,
}

impl LateClaims {
    #[inline]
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the input must wait for the claim of its node.
    #[inline]
    pub(in crate::shard) fn delays(&self, input: &Input) -> bool {
        let is_claiming = |session: SessionId| self.0.iter().any(|it| it.node == session.node());
        !self.is_empty() && input.session().is_some_and(is_claiming)
    }

    /// Drops the rest of a node's claim.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.0.retain(|it| it.node != node);
    }
}

impl Shard {
    /// Accepts a late claim, which replaces an unfinished one of the same node.
    pub(super) fn handle_late_claim(&mut self, claim: Claim, context: &mut Context<'_, Effect>) {
        let Claim { node, mut holders } = claim;
        holders.sort_by_cached_key(|it| it.queue);
        self.leader.backlog.begin_departure(node);
        self.leader.late_claims.forget(node);
        self.leader.late_claims.0.push_back(LateClaim {
            node,
            uncompared: Some((SessionId::all_of(node).0, QueueId(0), 0)),
            holders: holders.into(),
        });
        if self.leader.is_serving {
            self.restore_late_claims(context);
        }
    }

    /// Does this step's share of the late claims, and returns true if work remains.
    pub(in crate::shard) fn restore_late_claims(
        &mut self,
        context: &mut Context<'_, Effect>,
    ) -> bool {
        let mut budget = context.pacing.queues;
        while budget > 0
            && let Some(mut claim) = self.leader.late_claims.0.pop_front()
        {
            let active = self.leader.active_queues();
            budget -= self.remove_unclaimed(&mut claim, budget, context);
            while budget > 0
                && let Some(queue) = claim.holders.front().map(|it| it.queue)
            {
                budget = budget.saturating_sub(self.replace_holders(&mut claim, queue, context));
            }
            // Otherwise the step that ends the claim would serve all its queues.
            self.defer_active_from(active);
            let has_more = claim.uncompared.is_some() || !claim.holders.is_empty();
            if has_more && !broken!("late_claim_truncated") {
                self.leader.late_claims.0.push_front(claim);
                return true;
            }
            self.leader.backlog.end_departure(claim.node);
            for input in self.leader.pending.take_awaiting_claims() {
                self.receive_input(input, context);
            }
        }
        !self.leader.late_claims.is_empty()
    }

    /// Visits up to `limit` earlier holders of the node, and removes those of queues that the claim
    /// does not name. Returns the number of visited holders.
    fn remove_unclaimed(
        &mut self,
        claim: &mut LateClaim,
        limit: usize,
        context: &mut Context<'_, Effect>,
    ) -> usize {
        let Some(first) = claim.uncompared else {
            return 0;
        };
        let last = (SessionId::all_of(claim.node).1, QueueId(u64::MAX), u32::MAX);
        let mut earlier = self.leader.sessions.range(first..=last).copied();
        let visited: Vec<_> = earlier.by_ref().take(limit).collect();
        claim.uncompared = earlier.next();
        for &(session, queue, number) in &visited {
            let claimed = claim.holders.binary_search_by_key(&queue, |it| it.queue);
            if claimed.is_err() {
                self.remove_earlier_holder(queue, Holder { session, number }, false, context);
            }
        }
        visited.len()
    }

    /// Replaces the node's holders of `queue`, which is the first one in the rest of the claim.
    /// Returns the number of claimed holders.
    fn replace_holders(
        &mut self,
        claim: &mut LateClaim,
        queue: QueueId,
        context: &mut Context<'_, Effect>,
    ) -> usize {
        let count = claim.holders.partition_point(|it| it.queue == queue);
        let mut holders: Vec<_> = claim.holders.drain(..count).collect();
        // A takeover may have been applied since the claim arrived (rule 18).
        self.cancel_previous_owners(&mut holders, context);
        let delivery = self.slots.get(queue).and_then(|it| it.delivery.as_deref());
        let all = delivery.into_iter().flat_map(Delivery::holders);
        let earlier: Vec<_> = all.filter(|it| it.session.node() == claim.node).collect();
        let keeps_consumer = holders.iter().any(|it| it.consumer.is_some());
        for holder in earlier {
            self.remove_earlier_holder(queue, holder, keeps_consumer, context);
        }
        for holding in &holders {
            if let Some(at) = self.restore_holder(holding, context)
                && let Some(slot) = self.slots.at_mut(at)
                && let Some(delivery) = &mut slot.delivery
            {
                delivery.claim_late(holding.holder, &holding.held, &slot.queue);
                delivery.remove_if_unused(holding.holder, queue, &mut self.leader.sessions);
                self.leader.serve_restored(at, slot);
            }
        }
        count
    }

    /// With `keeps_consumer`, the claim has a consumer of the queue, so an auto-delete queue stays.
    fn remove_earlier_holder(
        &mut self,
        queue: QueueId,
        holder: Holder,
        keeps_consumer: bool,
        context: &mut Context<'_, Effect>,
    ) {
        let key = (holder.session, queue, holder.number);
        self.leader.sessions.remove(&key);
        if keeps_consumer {
            self.release_holder(queue, holder, false, context);
        } else {
            self.on_holder_removed(queue, holder, false, context);
        }
    }
}
