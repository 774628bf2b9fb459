//! Requeued messages that are waiting for redelivery.
//!
//! A classic queue redelivers them in id order. A quorum queue uses the order of requeueing, so
//! that a poison message does not block the others, and counts the deliveries of each message.

use std::collections::BTreeMap;

/// The first sort key of messages in the order of requeueing. It is above all ids.
const BY_RETURN: u64 = 1 << 62;

#[derive(Debug, Default)]
pub(super) struct Requeued {
    /// A map from sort key to id. The lowest key is delivered first.
    turns: BTreeMap<u64, u64>,
    /// A map from id to sort key, for the keys that are not the id.
    keys: BTreeMap<u64, u64>,
    returns: u64,
    /// In a quorum queue, the number of earlier deliveries of each message, even while it is
    /// unacknowledged.
    acquired: BTreeMap<u64, u16>,
    /// The retry delays that consumers have asked for, until they requeue those messages.
    asked: BTreeMap<u64, u64>,
}

impl Requeued {
    pub(super) const NONE: Self = Self {
        turns: BTreeMap::new(),
        keys: BTreeMap::new(),
        returns: 0,
        acquired: BTreeMap::new(),
        asked: BTreeMap::new(),
    };

    /// Requeues a message at its original position.
    pub(super) fn insert(&mut self, id: u64) {
        self.turns.insert(id, id);
    }

    /// Requeues a message behind all other requeued ones.
    pub(super) fn push(&mut self, id: u64) {
        self.returns += 1;
        let key = BY_RETURN + self.returns;
        self.turns.insert(key, id);
        self.keys.insert(id, key);
    }

    /// Counts a delivery. `times` is the number of earlier ones, if this leader has counted none.
    pub(super) fn count(&mut self, id: u64, times: u16) {
        let acquired = self.acquired.entry(id).or_insert(times);
        *acquired = acquired.saturating_add(1);
    }

    /// Sets the delay of a message's next requeue, in milliseconds.
    pub(super) fn ask_delay(&mut self, id: u64, millis: u64) {
        self.asked.insert(id, millis);
    }

    #[inline]
    pub(super) fn take_asked_delay(&mut self, id: u64) -> Option<u64> {
        self.asked.remove(&id)
    }

    /// Removes an id, and returns whether it was present.
    pub(super) fn remove(&mut self, id: u64) -> bool {
        let key = match self.keys.is_empty() {
            true => id,
            false => self.keys.remove(&id).unwrap_or(id),
        };
        self.turns.remove(&key).is_some()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Whether nothing is recorded about any message.
    pub(super) fn is_unused(&self) -> bool {
        self.is_empty() && self.acquired.is_empty() && self.asked.is_empty()
    }

    pub(super) fn first(&self) -> Option<u64> {
        self.turns.first_key_value().map(|(_, id)| *id)
    }

    /// Whether the requeued message `id` precedes the original position of message `other`.
    pub(super) fn precedes(&self, id: u64, other: u64) -> bool {
        id < other && !self.keys.contains_key(&id)
    }

    /// The ids in the order of redelivery.
    pub(super) fn iter(&self) -> impl Iterator<Item = u64> {
        self.turns.values().copied()
    }

    /// Removes and returns all ids, in the order of redelivery.
    pub(super) fn take(&mut self) -> Vec<u64> {
        self.keys.clear();
        std::mem::take(&mut self.turns).into_values().collect()
    }

    /// Removes all ids, and keeps the delivery counts.
    pub(super) fn clear(&mut self) {
        self.turns.clear();
        self.keys.clear();
    }

    /// The number of earlier deliveries of a message, as far as this leader knows.
    pub(super) fn acquired(&self, id: u64) -> u16 {
        self.acquired.get(&id).copied().unwrap_or_default()
    }

    /// Forgets the delivery count and the asked delay of a removed message.
    #[inline]
    pub(super) fn forget(&mut self, id: u64) {
        if !self.acquired.is_empty() {
            self.acquired.remove(&id);
        }
        if !self.asked.is_empty() {
            self.asked.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_ordered_by_id_or_by_the_time_of_requeueing() {
        let mut requeued = Requeued::default();
        for id in [5, 3, 4] {
            requeued.insert(id);
        }
        assert_eq!(requeued.first(), Some(3));
        assert!(requeued.remove(3) && !requeued.remove(3));
        requeued.clear();
        for id in [5, 3, 4] {
            requeued.count(id, 0);
            requeued.push(id);
        }
        assert_eq!(requeued.first(), Some(5));
        assert!(requeued.remove(5));
        requeued.count(5, 0);
        requeued.push(5);
        assert_eq!((requeued.acquired(5), requeued.acquired(3)), (2, 1));
        assert_eq!(requeued.first(), Some(3));
        requeued.forget(5);
        assert_eq!(requeued.acquired(5), 0);
    }
}
