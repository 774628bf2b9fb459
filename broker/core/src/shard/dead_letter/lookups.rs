//! Dead letters that name a new server-named queue of another node.
//!
//! The declare of such a queue is answered before other nodes know the queue. Before a dead letter
//! counts as unroutable, the leader therefore fetches that node's local definitions. The source
//! queue's other dead letters wait meanwhile, which keeps their order.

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
    node: NodeId,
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
        if succeeded {
            let finished = self.lookups.finished.entry(queue).or_default();
            finished.insert(lookup.node, lookup.below);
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
        if self.position(queue, message).is_none() {
            return;
        }
        self.cancel_routing(|of| of == queue);
        let Some(slot) = source.slots.get(queue).filter(|it| it.queue.has_unrouted()) else {
            return;
        };
        let batch = source.batch_numbers.issue();
        let from = source.shard;
        let lookup = Lookup {
            batch: Some(batch),
            node,
            below: slot.queue.next,
            urgency: Urgency::of(&slot.queue),
        };
        self.lookups.pending.insert(queue, lookup);
        let active = [Urgency::Leaving, Urgency::Passing, Urgency::Dead];
        self.unrouted.reclassify(queue, &active, Urgency::Suspended);
        context.effects.push(Effect::CatchUp { from, node, batch });
    }
}
