//! Schedules the dead messages that have not been routed yet.
//!
//! Invariants:
//! - The messages of one queue are taken in the order in which they were dead-lettered.
//! - Queues with the same urgency are served round-robin.
//! - The cost per entry is logarithmic in the number of queues.

use std::collections::{BTreeMap, VecDeque};

use crate::ids::QueueId;
use crate::shard::queue::Queue;

/// The priority of a queue's dead messages. Earlier variants are routed first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::shard) enum Urgency {
    /// The queue is being deleted.
    Leaving,
    /// The queue is internal, and forwards delayed, held or deduplicated messages.
    Passing,
    Dead,
    /// The queue waits for the local definitions of another node or for space, and is skipped.
    Suspended,
}

impl Urgency {
    pub(in crate::shard) const COUNT: usize = 4;

    /// The urgency of a queue that is not being deleted.
    pub(in crate::shard) fn of(queue: &Queue) -> Self {
        if queue.forwards_messages() {
            Self::Passing
        } else {
            Self::Dead
        }
    }
}

#[derive(Debug, Default)]
pub(in crate::shard) struct Unrouted {
    queues: BTreeMap<(Urgency, QueueId), Runs>,
    counts: [usize; Urgency::COUNT],
    /// For each urgency, the id of the queue that was served last.
    last: [u64; Urgency::COUNT],
}

/// Runs of ids in the order of dead-lettering. Most queues have one.
#[derive(Debug)]
pub(in crate::shard) struct Runs {
    first: (u64, u64),
    later: VecDeque<(u64, u64)>,
}

impl Runs {
    pub(in crate::shard) fn all(self) -> impl Iterator<Item = (u64, u64)> {
        std::iter::once(self.first).chain(self.later)
    }
}

impl Unrouted {
    /// Whether any message has this urgency.
    pub(in crate::shard) fn has(&self, urgency: Urgency) -> bool {
        self.counts[urgency as usize] > 0
    }

    pub(in crate::shard) fn has_any(&self) -> bool {
        !self.queues.is_empty()
    }

    /// Adds messages behind the others of their queue.
    pub(in crate::shard) fn push(
        &mut self,
        urgency: Urgency,
        queue: QueueId,
        (first, last): (u64, u64),
    ) {
        let Some(runs) = self.queues.get_mut(&(urgency, queue)) else {
            let runs = Runs {
                first: (first, last),
                later: VecDeque::new(),
            };
            self.insert(urgency, queue, runs);
            return;
        };
        let newest = runs.later.back_mut().unwrap_or(&mut runs.first);
        if newest.1 + 1 == first {
            newest.1 = last;
        } else {
            runs.later.push_back((first, last));
        }
    }

    /// Returns a message from [`Self::next`] to the front of its queue.
    pub(in crate::shard) fn put_back(&mut self, urgency: Urgency, queue: QueueId, id: u64) {
        if let Some(runs) = self.queues.get_mut(&(urgency, queue)) {
            let later = std::mem::replace(&mut runs.first, (id, id));
            runs.later.push_front(later);
        } else {
            self.push(urgency, queue, (id, id));
        }
    }

    /// Lets [`Self::next`] serve the same queue again.
    pub(in crate::shard) fn stay(&mut self, urgency: Urgency) {
        let last = &mut self.last[urgency as usize];
        *last = last.saturating_sub(1);
    }

    /// Removes and returns the next message.
    pub(in crate::shard) fn next(&mut self, urgency: Urgency) -> Option<(QueueId, u64)> {
        let last = &mut self.last[urgency as usize];
        let end = (urgency, QueueId(u64::MAX));
        let after = (urgency, QueueId(last.saturating_add(1)));
        let mut found = self.queues.range_mut(after..=end).next();
        if found.is_none() {
            let start = (urgency, QueueId(0));
            found = self.queues.range_mut(start..=end).next();
        }
        let (&(_, queue), runs) = found?;
        *last = queue.0;
        let (first, end) = runs.first;
        if first < end {
            runs.first.0 += 1;
        } else if let Some(next) = runs.later.pop_front() {
            runs.first = next;
        } else {
            self.remove(urgency, queue);
        }
        Some((queue, first))
    }

    /// Gives the messages of a queue that is being deleted the highest urgency.
    pub(in crate::shard) fn expedite(&mut self, queue: QueueId) {
        self.reclassify(queue, &[Urgency::Passing, Urgency::Dead], Urgency::Leaving);
    }

    /// Gives a queue's messages another urgency.
    pub(in crate::shard) fn reclassify(&mut self, queue: QueueId, from: &[Urgency], to: Urgency) {
        for urgency in from {
            let runs = self.remove(*urgency, queue).into_iter();
            for run in runs.flat_map(Runs::all) {
                self.push(to, queue, run);
            }
        }
    }

    fn insert(&mut self, urgency: Urgency, queue: QueueId, runs: Runs) {
        self.queues.insert((urgency, queue), runs);
        self.counts[urgency as usize] += 1;
    }

    /// Removes a queue's messages of this urgency.
    pub(in crate::shard) fn remove(&mut self, urgency: Urgency, queue: QueueId) -> Option<Runs> {
        let runs = self.queues.remove(&(urgency, queue))?;
        self.counts[urgency as usize] -= 1;
        Some(runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rest(unrouted: &mut Unrouted, urgency: Urgency) -> Vec<(u64, u64)> {
        let all = std::iter::from_fn(|| unrouted.next(urgency));
        all.map(|(queue, id)| (queue.0, id)).collect()
    }

    #[test]
    fn queues_take_turns_and_keep_the_order_of_dead_lettering() {
        let (mut unrouted, dead) = (Unrouted::default(), Urgency::Dead);
        let [one, two, three] = [1, 2, 3].map(QueueId);
        unrouted.push(dead, one, (5, 6));
        unrouted.push(dead, one, (2, 2));
        unrouted.push(dead, one, (3, 3));
        unrouted.push(dead, three, (9, 9));
        assert_eq!(unrouted.next(dead), Some((one, 5)));
        unrouted.put_back(dead, one, 5);
        unrouted.stay(dead);
        assert_eq!(unrouted.next(dead), Some((one, 5)), "its turn once more");
        unrouted.push(dead, two, (1, 1));
        let expected = [(2, 1), (3, 9), (1, 6), (1, 2), (1, 3)];
        assert_eq!(rest(&mut unrouted, dead), expected);
        assert!(!unrouted.has(dead));
    }

    #[test]
    fn messages_of_a_deleted_queue_get_the_highest_urgency() {
        let mut unrouted = Unrouted::default();
        unrouted.push(Urgency::Dead, QueueId(1), (1, 2));
        unrouted.push(Urgency::Dead, QueueId(2), (5, 5));
        unrouted.push(Urgency::Dead, QueueId(2), (3, 3));
        unrouted.expedite(QueueId(2));
        assert_eq!(rest(&mut unrouted, Urgency::Leaving), [(2, 5), (2, 3)]);
        assert_eq!(rest(&mut unrouted, Urgency::Dead), [(1, 1), (1, 2)]);
    }
}
