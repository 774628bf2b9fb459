//! Dead letters that name a new server-named queue of another node.
//!
//! The declare of such a queue is answered before other nodes know the queue. Before a dead letter
//! counts as unroutable, the leader therefore fetches that node's local definitions. The source
//! queue's other dead letters wait meanwhile, which keeps their order. They wait in the same way
//! if their vhost has no space for their copies.

use std::collections::BTreeMap;

use warren_cluster_core::ids::{Instant, NodeId};
use warren_cluster_core::machine::Context;

use super::{Forwarding, Source};
use crate::ids::{MessageId, QueueId};
use crate::shard::dead_letter::pending::Urgency;
use crate::shard::effect::Effect;

/// The time between two lookups at an unreachable node. They end when the node is fenced.
const AGAIN_MILLIS: u64 = 200;

#[derive(Debug, Default)]
pub(super) struct Lookups {
    pending: BTreeMap<QueueId, Lookup>,
    /// For each source queue and node, the message id below which a finished lookup is valid.
    finished: BTreeMap<QueueId, BTreeMap<NodeId, u64>>,
    pub(super) retry_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Lookup {
    /// The batch number of the lookup in flight, or `None` after a failure.
    batch: Option<u32>,
    /// It is `None` if the queue waits for space instead.
    node: Option<NodeId>,
    below: u64,
    urgency: Urgency,
}

impl Lookups {
    pub(super) fn suspends(&self, queue: QueueId) -> bool {
        self.pending.contains_key(&queue)
    }

    /// The nodes that were asked after the message was enqueued.
    pub(super) fn finished(&self, queue: QueueId, id: u64) -> Vec<NodeId> {
        let nodes = self.finished.get(&queue).into_iter().flatten();
        nodes
            .filter_map(|(node, below)| (id < *below).then_some(*node))
            .collect()
    }

    pub(super) fn forget(&mut self, queue: QueueId) {
        self.pending.remove(&queue);
        self.finished.remove(&queue);
    }
}

impl Forwarding {
    pub(super) fn end_lookup(&mut self, batch: u32, succeeded: bool, now: Instant) {
        let mut pending = self.lookups.pending.iter_mut();
        let Some((&queue, lookup)) = pending.find(|(_, it)| it.batch == Some(batch)) else {
            return;
        };
        if succeeded && let Some(node) = lookup.node {
            let finished = self.lookups.finished.entry(queue).or_default();
            finished.insert(node, lookup.below);
            self.resume(queue);
        } else {
            lookup.batch = None;
            self.lookups
                .retry_at
                .get_or_insert_with(|| now.plus_millis(AGAIN_MILLIS));
        }
    }

    pub(super) fn retry_lookups(&mut self, now: Instant) {
        if self.lookups.retry_at.take_if(|at| *at <= now).is_some() {
            let failed = self
                .lookups
                .pending
                .iter()
                .filter(|it| it.1.batch.is_none());
            for queue in failed.map(|it| *it.0).collect::<Vec<_>>() {
                self.resume(queue);
            }
        }
    }

    fn resume(&mut self, queue: QueueId) {
        if let Some(lookup) = self.lookups.pending.remove(&queue) {
            let urgency = self.urgency(lookup.urgency, queue);
            self.unrouted
                .reclassify(queue, &[Urgency::Suspended], urgency);
        }
    }

    pub(super) fn look_up(
        &mut self,
        (queue, message): (QueueId, MessageId),
        node: NodeId,
        source: &mut Source<'_>,
        context: &mut Context<'_, Effect>,
    ) {
        let batch = source.batch_numbers.issue();
        if self.suspend((queue, message), Some((node, batch)), source) {
            let from = source.shard;
            context.effects.push(Effect::CatchUp { from, node, batch });
        }
    }

    pub(super) fn await_space(
        &mut self,
        message: (QueueId, MessageId),
        source: &Source<'_>,
        now: Instant,
    ) {
        if self.suspend(message, None, source) {
            let again = now.plus_millis(AGAIN_MILLIS);
            self.lookups.retry_at.get_or_insert(again);
        }
    }

    /// Returns whether the queue was waiting for space.
    pub(super) fn end_wait_for_space(&mut self, queue: QueueId) -> bool {
        let lookup = self.lookups.pending.get(&queue);
        let waits = lookup.is_some_and(|it| it.node.is_none());
        if waits {
            self.resume(queue);
        }
        waits
    }

    /// Stops routing the queue's messages. Returns false if this one is no longer being routed.
    fn suspend(
        &mut self,
        (queue, message): (QueueId, MessageId),
        query: Option<(NodeId, u32)>,
        source: &Source<'_>,
    ) -> bool {
        if self.position(queue, message).is_none() {
            return false;
        }
        self.cancel_routing(|of| of == queue);
        let Some(slot) = source.slots.get(queue).filter(|it| it.queue.has_unrouted()) else {
            return false;
        };
        let (node, batch) = query.unzip();
        let lookup = Lookup {
            batch,
            node,
            below: slot.queue.next,
            urgency: Urgency::of(&slot.queue),
        };
        self.lookups.pending.insert(queue, lookup);
        let active = [Urgency::Leaving, Urgency::Passing, Urgency::Dead];
        self.unrouted.reclassify(queue, &active, Urgency::Suspended);
        true
    }
}
