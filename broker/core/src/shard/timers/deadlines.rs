//! An ordered set of deadlines, by queue or message, which tells the leader when to wake up.
//!
//! Invariants:
//! - `of` and `order` contain the same keys with the same times.
//! - A deadline may be early but never late, so the caller checks again when it fires.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::ids::Instant;

use crate::ids::QueueId;

/// At most one deadline per key. A key is a queue unless stated otherwise.
#[derive(Debug)]
pub(in crate::shard) struct Deadlines<T, K = QueueId> {
    of: BTreeMap<K, T>,
    order: BTreeSet<(T, K)>,
}

impl<T, K> Deadlines<T, K> {
    pub(in crate::shard) const NONE: Self = Self {
        of: BTreeMap::new(),
        order: BTreeSet::new(),
    };
}

impl<T, K> Default for Deadlines<T, K> {
    fn default() -> Self {
        Self::NONE
    }
}

impl<T: Ord + Copy, K: Ord + Copy> Deadlines<T, K> {
    pub(in crate::shard) fn len(&self) -> usize {
        self.of.len()
    }

    /// Sets or removes the key's deadline.
    pub(in crate::shard) fn set(&mut self, queue: K, time: Option<T>) {
        if self.of.is_empty() && time.is_none() {
            return;
        }
        let before = match time {
            Some(time) => self.of.insert(queue, time),
            None => self.of.remove(&queue),
        };
        if before == time {
            return;
        }
        if let Some(before) = before {
            self.order.remove(&(before, queue));
        }
        if let Some(time) = time {
            self.order.insert((time, queue));
        }
    }

    /// Sets the key's deadline, unless it has an earlier one.
    pub(in crate::shard) fn by(&mut self, queue: K, time: T) {
        if self.of.get(&queue).is_none_or(|known| time < *known) {
            self.set(queue, Some(time));
        }
    }

    pub(in crate::shard) fn get(&self, queue: K) -> Option<T> {
        self.of.get(&queue).copied()
    }

    pub(in crate::shard) fn is_due(&self, queue: K, now: T) -> bool {
        self.of.get(&queue).is_some_and(|time| *time <= now)
    }

    /// Removes and returns the key with the earliest deadline, if that has passed.
    pub(in crate::shard) fn take_due(&mut self, now: T) -> Option<K> {
        let (_, queue) = self
            .order
            .first()
            .copied()
            .filter(|(time, _)| *time <= now)?;
        self.set(queue, None);
        Some(queue)
    }

    /// The earliest deadline.
    pub(in crate::shard) fn first(&self) -> Option<T> {
        self.order.first().map(|(time, _)| *time)
    }
}

#[inline]
pub(in crate::shard) fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, None) => one,
        (None, other) => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_due_once_in_the_order_of_their_deadlines() {
        let mut times = Deadlines::default();
        let queue = QueueId;
        times.set(queue(9), None);
        times.set(queue(1), Some(30));
        times.set(queue(2), Some(20));
        times.set(queue(3), Some(10));
        times.set(queue(3), Some(40));
        times.set(queue(1), Some(30));
        times.by(queue(1), 35);
        assert_eq!(times.first(), Some(20));
        assert_eq!(times.take_due(19), None);
        assert!(times.is_due(queue(2), 20) && !times.is_due(queue(1), 20));
        assert_eq!(times.take_due(30), Some(queue(2)));
        assert_eq!(times.take_due(30), Some(queue(1)));
        assert_eq!(times.take_due(30), None);
        times.by(queue(3), 39);
        assert_eq!(times.first(), Some(39));
        times.set(queue(3), None);
        assert_eq!(times.first(), None);
        assert_eq!(times.take_due(99), None);
    }
}
