//! The barrier at which a new leader waits for each node's claim of its consumers and
//! unacknowledged messages (rule 7).
//!
//! Invariants:
//! - Until the barrier is passed, the leader delivers, answers and decides nothing. It only creates
//!   queues and sets their options.
//! - A claimed message stays with the claiming holder and is not delivered to another one.
//! - An unclaimed message that precedes a claimed one was delivered before, and is requeued.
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
    claims: Vec<Claim>,
    /// Once all claims have arrived: the holders that are still to be restored, sorted by queue.
    restoring: VecDeque<ClaimedHolder>,
}

impl Barrier {
    pub(super) fn is_restoring(&self) -> bool {
        self.nodes.is_empty()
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
        self.pass_barrier(context);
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
        barrier.nodes.remove(&claim.node);
        barrier.claims.retain(|other| other.node != claim.node);
        barrier.claims.push(claim);
        self.leader.barrier = Some(barrier);
        self.pass_barrier(context);
    }

    /// Stops waiting for a node that was declared down, and requeues its sessions' messages.
    pub(super) fn declare_down(&mut self, node: NodeId, context: &mut Context<'_, Effect>) {
        self.leader.pending.forget_node(node);
        self.leader.mqtt.forget_node(node, context.now);
        self.leader.late_claims.forget(node);
        match &mut self.leader.barrier {
            // The node's holders are removed once all are restored.
            Some(barrier) if barrier.is_restoring() => self.leader.backlog.begin_departure(node),
            Some(barrier) => {
                barrier.nodes.remove(&node);
                barrier.claims.retain(|claim| claim.node != node);
                self.pass_barrier(context);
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

    /// Begins to restore the claims, if no node is awaited any more.
    fn pass_barrier(&mut self, context: &mut Context<'_, Effect>) {
        let Some(barrier) = self.leader.barrier.as_mut().filter(|it| it.is_restoring()) else {
            return;
        };
        let mut holders: Vec<_> = barrier.claims.drain(..).flat_map(|it| it.holders).collect();
        holders.sort_by_cached_key(|it| it.queue);
        barrier.restoring = holders.into();
        self.restore_claims(context);
    }

    /// Restores the claims on this step's share of the queues. The leader starts to act after the
    /// last queue. Returns true if queues or late claims remain.
    pub(super) fn restore_claims(&mut self, context: &mut Context<'_, Effect>) -> bool {
        let Some(mut barrier) = self.leader.barrier.take_if(|it| it.is_restoring()) else {
            return false;
        };
        for _ in 0..context.pacing.queues.min(barrier.restoring.len()) {
            self.restore_first_queue(&mut barrier.restoring, context);
        }
        if !barrier.restoring.is_empty() {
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
        holders: &mut VecDeque<ClaimedHolder>,
        context: &mut Context<'_, Effect>,
    ) {
        let queue = holders.front().map(|it| it.queue);
        while let Some(holding) = holders.pop_front_if(|it| Some(it.queue) == queue) {
            if let Some(at) = self.restore_holder(&holding, context)
                && let Some(slot) = self.slots.at_mut(at)
                && let Some(delivery) = &mut slot.delivery
            {
                delivery.claim(holding.holder, &holding.held);
                if holders.front().map(|it| it.queue) != queue {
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
