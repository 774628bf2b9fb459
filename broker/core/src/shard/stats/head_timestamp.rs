//! The `timestamp` property of each queue's oldest message, for statistics.
//!
//! Queues keep no properties in memory, so the leader reads the oldest message when statistics are
//! collected. Invariants: a message is read once, disk reads are rate-limited, and publishes and
//! deliveries do no work for this.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::ids::Instant;
use warren_cluster_core::machine::{Bodies, Context};
use warren_protocol::Properties;

use crate::ids::QueueId;
use crate::message::MessageParts;
use crate::shard::Shard;
use crate::shard::effect::Effect;
use crate::shard::queue::Queue;

/// Bytes per second that a shard reads from disk. The last message may exceed it.
const READ_BYTES_PER_SECOND: u32 = 4 << 20;
/// The bytes that the log reads for even the smallest message.
const READ_BYTES_MIN: u32 = 128 << 10;
/// The largest message that is read from disk. A larger one would evict the consumers' read-ahead.
const MESSAGE_BYTES_MAX: u32 = 17 << 20;

#[derive(Debug, Default)]
pub(super) struct HeadTimestamps {
    /// The oldest message of each queue, as far as it has been read.
    known: BTreeMap<QueueId, Head>,
    /// The queues whose oldest message was not read because the budget was used up.
    deferred: BTreeSet<QueueId>,
    /// The bytes that may still be read, and when that budget is renewed.
    budget: u32,
    renewal: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Head {
    /// The id of the message whose timestamp was read. It is `None` while the disk read is in
    /// flight, and the previous timestamp is reported meanwhile.
    message: Option<u64>,
    timestamp: Option<u64>,
}

impl HeadTimestamps {
    pub(super) fn timestamp(&self, queue: QueueId) -> Option<u64> {
        self.known.get(&queue)?.timestamp
    }

    pub(super) fn forget(&mut self, queue: QueueId) {
        self.known.remove(&queue);
        self.deferred.remove(&queue);
    }

    pub(super) fn needs_read(&self, queue: &Queue) -> bool {
        let oldest = queue.messages.first_from(0).map(|(id, _)| Some(id));
        let is_stale = oldest != self.known.get(&queue.id).map(|it| it.message);
        is_stale && !queue.closed && !self.deferred.contains(&queue.id)
    }

    /// Takes the timestamp if a disk read for this queue was in flight.
    pub(super) fn resume(&mut self, queue: &Queue, bodies: &mut dyn Bodies) {
        if self
            .known
            .get(&queue.id)
            .is_some_and(|it| it.message.is_none())
        {
            self.read(queue, bodies);
        }
    }

    fn read(&mut self, queue: &Queue, bodies: &mut dyn Bodies) {
        self.deferred.remove(&queue.id);
        let previous = self.known.remove(&queue.id).unwrap_or_default();
        let Some((id, message)) = queue.messages.first_from(0) else {
            return;
        };
        let (place, len) = (message.place, message.len);
        let bytes = bodies.get(place, len);
        let parts = bytes.as_deref().and_then(MessageParts::decode);
        let mut head = Head {
            message: Some(id),
            timestamp: parts.and_then(|it| Properties::from_raw(it.properties).timestamp()),
        };
        if bytes.is_none() && len <= MESSAGE_BYTES_MAX {
            if self.budget == 0 {
                self.deferred.insert(queue.id);
                return;
            }
            self.budget = self.budget.saturating_sub(len.max(READ_BYTES_MIN));
            if bodies.want(queue.id.0, id, place, len) {
                head = Head {
                    message: None,
                    ..previous
                };
            }
        }
        self.known.insert(queue.id, head);
    }
}

impl Shard {
    /// The queues that need [`crate::shard::input::Input::ReadHeads`] before [`Self::take_changes`]
    /// is called with the same arguments. The first call of a collection also retries some deferred
    /// reads. `is_due` can postpone the first read in a slot, which then stays marked.
    #[must_use]
    pub fn stale_heads(&self, from: u32, max: usize, is_due: impl Fn(u32) -> bool) -> Vec<QueueId> {
        let heads = &self.leader.statistics.heads;
        let marked = self.slots.marked(from).take(max);
        let stale = marked.filter_map(|at| {
            let queue = &self.slots.at(at)?.queue;
            let is_wanted = is_due(at) || heads.known.contains_key(&queue.id);
            (is_wanted && heads.needs_read(queue)).then_some(queue.id)
        });
        let retries = heads.deferred.iter().take(if from == 0 { max } else { 0 });
        retries.copied().chain(stale).collect()
    }

    pub(in crate::shard) fn read_heads(
        &mut self,
        queues: &[QueueId],
        context: &mut Context<'_, Effect>,
    ) {
        let (heads, now) = (&mut self.leader.statistics.heads, context.now.mono);
        if heads.renewal.is_none_or(|renewal| renewal <= now) {
            heads.budget = READ_BYTES_PER_SECOND;
            heads.renewal = Some(now.plus_millis(1000));
        }
        for id in queues {
            match self.slots.get_mut(*id).filter(|slot| !slot.queue.closed) {
                Some(slot) => heads.read(&slot.queue, context.bodies),
                None => heads.forget(*id),
            }
        }
    }
}
