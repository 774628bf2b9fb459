//! The barrier at which a new leader waits for each node's claim of its consumers and
//! unacknowledged messages (rule 7).
//!
//! Invariants:
//! - Until the barrier is passed, the leader delivers, answers and decides nothing. It only creates
//!   queues and sets their options.
//! - A claimed message stays with the claiming holder and is not delivered to another one.
//! - An unclaimed message that precedes a claimed one is delivered as a redelivery.
//! - Holders are restored and removed over several steps, because a node can have a million.
//!   A claim that arrives once that has begun is [`late`].

mod late;

use std::collections::{BTreeSet, VecDeque};

use warren_cluster_core::broken;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::machine::Context;

use crate::ids::{Holder, QueueId, SessionId};
use crate::shard::delivery::Delivery;

use super::Shard;
use super::effect::Effect;
use super::input::{Claim, ClaimedHolder};
use super::leader::Leader;
use super::slots::Slot;

pub(super) use late::LateClaims;

/// The nodes that a new leader waits for, and the claims that it has received.
#[derive(Debug, Default)]
pub(super) struct Barrier {
    nodes: BTreeSet<NodeId>,
    /// Each node's holders that are still to be restored, sorted by queue. They are merged only
    /// while they are restored, because one step passes the barriers of all shards that have waited
    /// for a failed node.
    claims: Vec<(NodeId, VecDeque<ClaimedHolder>)>,
}

impl Barrier {
    pub(super) fn is_restoring(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Stops waiting for a node, and drops its claim.
    fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        self.claims.retain(|it| it.0 != node);
    }

    fn add(&mut self, mut claim: Claim) {
        self.forget(claim.node);
        claim.holders.sort_by_cached_key(|it| it.queue);
        self.claims.push((claim.node, claim.holders.into()));
    }

    fn first_queue(&self) -> Option<QueueId> {
        let first_holders = self.claims.iter().filter_map(|it| it.1.front());
        first_holders.map(|it| it.queue).min()
    }

    /// Removes the next holder of the first queue.
    fn take_holder(&mut self, queue: QueueId) -> Option<ClaimedHolder> {
        let mut claims = self.claims.iter_mut();
        claims.find_map(|(_, holders)| holders.pop_front_if(|it| it.queue == queue))
    }
}

impl Leader {
    /// Schedules the deliveries of a queue whose holders were restored.
    fn serve_restored(&mut self, at: u32, slot: &mut Slot) {
        let is_too_long = self.timers.check_length(slot);
        let is_idle = slot.queue.messages.len() == 0 && slot.queue.options.is_none();
        match &mut slot.delivery {
            Some(delivery) if is_too_long => self.activate(at, delivery),
            Some(delivery) if !is_idle => self.defer(at, delivery),
            _ => self.free_if_idle(slot),
        }
    }
}

impl Shard {
    /// Makes the leader wait for the claims of these nodes before it delivers anything.
    pub(super) fn raise_barrier(&mut self, nodes: &[NodeId], context: &mut Context<'_, Effect>) {
        let nodes = if broken!("no_barrier") {
            BTreeSet::new()
        } else {
            nodes.iter().copied().collect()
        };
        self.leader.barrier = Some(Barrier {
            nodes,
            ..Barrier::default()
        });
        self.restore_claims(context);
    }

    /// Handles a node's report of its consumers and unacknowledged messages.
    pub(super) fn handle_claim(&mut self, mut claim: Claim, context: &mut Context<'_, Effect>) {
        // Requests from an earlier process of the node are obsolete.
        self.leader.pending.forget_node(claim.node);
        self.leader.mqtt.forget_node(claim.node, context.now);
        let Some(mut barrier) = self.leader.barrier.take_if(|it| !it.is_restoring()) else {
            self.handle_late_claim(claim, context);
            return;
        };
        self.cancel_previous_owners(&mut claim.holders, context);
        barrier.add(claim);
        self.leader.barrier = Some(barrier);
        self.restore_claims(context);
    }

    /// Stops waiting for a node that was declared down, and requeues its sessions' messages.
    pub(super) fn declare_down(&mut self, node: NodeId, context: &mut Context<'_, Effect>) {
        self.leader.pending.forget_node(node);
        self.leader.mqtt.forget_node(node, context.now);
        self.leader.late_claims.forget(node);
        self.leader.members_declared_down(node);
        match &mut self.leader.barrier {
            // The node's holders are removed once all are restored.
            Some(barrier) if barrier.is_restoring() => self.leader.backlog.begin_departure(node),
            Some(barrier) => {
                barrier.forget(node);
                self.restore_claims(context);
            }
            None => self.remove_holders_of(node, context.pacing.queues, context),
        }
    }

    /// Removes up to `limit` holders of a node's sessions. Later steps remove the others.
    pub(super) fn remove_holders_of(
        &mut self,
        node: NodeId,
        limit: usize,
        context: &mut Context<'_, Effect>,
    ) {
        self.leader.backlog.begin_departure(node);
        let (first, last) = SessionId::all_of(node);
        let range = (first, QueueId(0), 0)..=(last, QueueId(u64::MAX), u32::MAX);
        let holders = self.leader.sessions.extract_if(range, |_| true);
        let holders: Vec<_> = holders.take(limit).collect();
        if holders.len() < limit {
            self.leader.backlog.end_departure(node);
        }
        for (session, queue, number) in holders {
            self.on_holder_removed(queue, Holder { session, number }, false, context);
        }
    }

    /// Restores the claims on this step's share of the queues, unless a node is still awaited. The
    /// leader starts to act after the last queue. Returns true if queues or late claims remain.
    pub(super) fn restore_claims(&mut self, context: &mut Context<'_, Effect>) -> bool {
        let Some(mut barrier) = self.leader.barrier.take_if(|it| it.is_restoring()) else {
            return false;
        };
        for _ in 0..context.pacing.queues {
            let Some(queue) = barrier.first_queue() else {
                break;
            };
            self.restore_first_queue(&mut barrier, queue, context);
        }
        if barrier.first_queue().is_some() {
            self.leader.barrier = Some(barrier);
            return true;
        }
        self.leader.is_serving = true;
        #[cfg(warren_breaks)]
        for queue in self.slots.ids() {
            let drops = broken!("reconcile_absence") && self.options.logged;
            if drops && !self.leader.wanted.contains(&queue) {
                let drop = |out: &mut _| super::command::encode_drop(out, queue);
                context.proposals.push(drop);
            }
        }
        for input in self.leader.pending.take_awaiting_claims() {
            self.receive_input(input, context);
        }
        !self.leader.late_claims.is_empty()
    }

    fn restore_first_queue(
        &mut self,
        barrier: &mut Barrier,
        queue: QueueId,
        context: &mut Context<'_, Effect>,
    ) {
        while let Some(holding) = barrier.take_holder(queue) {
            if let Some(at) = self.restore_holder(&holding, context)
                && let Some(slot) = self.slots.at_mut(at)
                && let Some(delivery) = &mut slot.delivery
            {
                delivery.claim(holding.holder, &holding.held);
                if barrier.first_queue() != Some(queue) {
                    delivery.settle_claims(&slot.queue, &mut self.leader.sessions);
                    self.leader.serve_restored(at, slot);
                }
            }
        }
    }

    /// Adds the holder to its queue's delivery. If the queue was deleted, a consumer is cancelled.
    fn restore_holder(
        &mut self,
        holding: &ClaimedHolder,
        context: &mut Context<'_, Effect>,
    ) -> Option<u32> {
        let found = self.slots.find(holding.queue);
        let slot = found.and_then(|at| Some((at, self.slots.at_mut(at)?)));
        let Some((at, slot)) = slot.filter(|(_, slot)| !slot.queue.closed) else {
            if holding.consumer.is_some() {
                context.effects.push(Effect::Cancelled {
                    session: holding.holder.session,
                    number: holding.holder.number,
                    queue: holding.queue,
                });
            }
            return None;
        };
        let delivery = Delivery::of(&mut slot.delivery, &slot.queue);
        let consumer = holding.consumer.as_ref();
        let sessions = &mut self.leader.sessions;
        delivery.restore_holder(holding.holder, holding.queue, consumer, sessions);
        if slot.queue.is_stream() {
            self.leader.stream_is_consumed(holding.queue);
        }
        Some(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_claims_are_merged_by_queue_and_then_by_arrival() {
        let mut barrier = Barrier::default();
        for (node, queues) in [(1, [9, 8]), (2, [7, 5]), (1, [6, 5])] {
            let node = NodeId(node);
            let session = SessionId::new(node, 1);
            let holders = Vec::from(queues.map(|queue| ClaimedHolder {
                queue: QueueId(queue),
                holder: Holder { session, number: 1 },
                consumer: None,
                held: Vec::new(),
            }));
            barrier.add(Claim { node, holders });
        }
        let merged = Vec::from_iter(std::iter::from_fn(|| {
            let queue = barrier.first_queue()?;
            let session = barrier.take_holder(queue)?.holder.session;
            Some((queue.0, session.node().0))
        }));
        assert_eq!(merged, [(5, 2), (5, 1), (6, 1), (7, 2)]);
    }
}
