//! Buffers the delivery counts of a collection, to add them in the order of their queues.
//!
//! The queues of different connections are interleaved. Only a buffer that spans most connections
//! therefore turns random accesses to the topology and the table into sequential ones.

use warren_broker_core::endpoint::counters::Traffic;
use warren_broker_core::ids::QueueId;

use super::protocols::ProtocolLabel;

/// These entries take 8 MiB.
const QUEUES_MAX: usize = 1 << 19;
const COUNTS_MAX: usize = 1 << 15;
/// The number of recent counts that are searched for an equal one.
const SEARCH_MAX: usize = 8;

/// The counts of one channel for one queue.
pub(super) type Deliveries = (ProtocolLabel, Traffic);

#[derive(Debug, Default)]
pub(super) struct DeliveryBuffer {
    /// Each queue has an index into `counts`, because most queues of a broadcast have equal counts.
    queues: Vec<(QueueId, usize)>,
    counts: Vec<Deliveries>,
}

impl DeliveryBuffer {
    pub(super) fn push(&mut self, id: QueueId, counts: &Deliveries) {
        let end = self.counts.len();
        let equal = (end.saturating_sub(SEARCH_MAX)..end).rfind(|at| self.counts[*at] == *counts);
        if equal.is_none() {
            self.counts.push(*counts);
        }
        self.queues.push((id, equal.unwrap_or(end)));
    }

    pub(super) fn is_full(&self) -> bool {
        self.queues.len() >= QUEUES_MAX || self.counts.len() >= COUNTS_MAX
    }

    pub(super) fn sorted(&mut self) -> impl Iterator<Item = (QueueId, &Deliveries)> {
        self.queues.sort_unstable_by_key(|it| it.0);
        let counts = &self.counts;
        self.queues.iter().map(move |(id, at)| (*id, &counts[*at]))
    }
}

#[cfg(test)]
mod tests {
    use warren_broker_core::endpoint::counters::Count;

    use super::*;

    #[test]
    fn each_queue_keeps_its_counts_and_equal_counts_fill_the_buffer_later() {
        for (variants, capacity) in [(3, QUEUES_MAX as u64), (99, COUNTS_MAX as u64)] {
            let counts = |id: u64| {
                let protocol = [ProtocolLabel::Amqp091, ProtocolLabel::Amqp10][id as usize % 2];
                (protocol, Traffic::of(Count::Ack, id % variants))
            };
            let mut buffer = DeliveryBuffer::default();
            for id in (0..capacity).rev() {
                assert!(!buffer.is_full());
                buffer.push(QueueId(id), &counts(id));
            }
            assert!(buffer.is_full());
            let sorted = buffer.sorted().map(|(id, it)| (id.0, *it));
            assert!(sorted.eq((0..capacity).map(|id| (id, counts(id)))));
        }
    }
}
