//! Requeued messages that are waiting for redelivery.
//!
//! A classic queue redelivers them in id order. A quorum queue uses the order of requeueing, so
//! that a poison message does not block the others, and counts the deliveries of each message.
//!
//! In a quorum queue, a message that never reached its client (an *unsent* message) goes back to
//! the place from which it was delivered. It does not overtake the messages that were delivered
//! before it and are returned together with it (decision 0131).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The position of a message in the order of redelivery.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum SortKey {
    Id(u64),
    /// With the number of the return.
    Returned(u64),
    /// A first delivery that was unsent, with the message's rank and id.
    Unsent(Reverse<u8>, u64),
}

/// The returns since the last redelivery. A consumer returns its sent and its unsent messages
/// separately, in either order.
#[derive(Debug, Default)]
struct Round {
    /// The earlier places and the ids of the sent messages that have lost those places.
    moved: BTreeSet<(SortKey, u64)>,
    /// The last place that an unsent message has taken again.
    unsent: Option<SortKey>,
}

impl Round {
    const NONE: Self = Self {
        moved: BTreeSet::new(),
        unsent: None,
    };
}

#[derive(Debug, Default)]
pub(super) struct Requeued {
    /// A map from sort key to id. The lowest key is delivered first.
    turns: BTreeMap<SortKey, u64>,
    /// A map from id to sort key, for the keys that are not the id.
    keys: BTreeMap<u64, SortKey>,
    returns: u64,
    /// In a quorum queue, the places from which the unacknowledged redeliveries were taken.
    taken: BTreeMap<u64, SortKey>,
    round: Round,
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
        taken: BTreeMap::new(),
        round: Round::NONE,
        acquired: BTreeMap::new(),
        asked: BTreeMap::new(),
    };

    /// Requeues a message at its original position.
    pub(super) fn insert(&mut self, id: u64) {
        self.turns.insert(SortKey::Id(id), id);
    }

    fn insert_at(&mut self, key: SortKey, id: u64) {
        self.turns.insert(key, id);
        if key != SortKey::Id(id) {
            self.keys.insert(id, key);
        }
    }

    /// Requeues a message behind the others that clients have returned.
    pub(super) fn push(&mut self, id: u64) {
        self.taken.remove(&id);
        self.returns += 1;
        self.insert_at(SortKey::Returned(self.returns), id);
    }

    /// Requeues a message that the client of a quorum queue has received.
    pub(super) fn return_sent(&mut self, id: u64) {
        let place = self.taken.remove(&id).unwrap_or(SortKey::Id(id));
        if Some(place) < self.round.unsent && !self.is_empty() {
            self.insert_at(place, id);
        } else {
            self.push(id);
            self.round.moved.insert((place, id));
        }
    }

    /// Requeues an unsent message of a quorum queue. `is_restored` means that it was among the
    /// messages that a failover has put first. Any other first delivery stays behind all returned
    /// messages, even those that are returned later.
    pub(super) fn return_unsent(&mut self, id: u64, rank: u8, is_restored: bool) {
        let restored = is_restored.then_some(SortKey::Id(id));
        let Some(place) = self.taken.remove(&id).or(restored) else {
            return self.insert_at(SortKey::Unsent(Reverse(rank), id), id);
        };
        self.insert_at(place, id);
        self.round.unsent = self.round.unsent.max(Some(place));
        while let Some(&(earlier, sent)) = self.round.moved.first().filter(|it| it.0 < place) {
            self.round.moved.pop_first();
            if self.remove(sent) {
                self.insert_at(earlier, sent);
            }
        }
    }

    /// Removes a message for its delivery, and returns whether it was present. With `keeps_place`,
    /// its place is remembered until it is returned or forgotten.
    pub(super) fn deliver(&mut self, id: u64, keeps_place: bool) -> bool {
        self.round = Round::NONE;
        let place = self.remove_place(id);
        if let Some(place @ (SortKey::Id(_) | SortKey::Returned(_))) = place
            && keeps_place
        {
            self.taken.insert(id, place);
        }
        place.is_some()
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
        self.remove_place(id).is_some()
    }

    fn remove_place(&mut self, id: u64) -> Option<SortKey> {
        let key = self.keys.remove(&id).unwrap_or(SortKey::Id(id));
        self.turns.remove(&key)?;
        if self.turns.is_empty() {
            self.round.moved.clear();
        }
        Some(key)
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Whether nothing is recorded about any message.
    pub(super) fn is_unused(&self) -> bool {
        self.is_empty()
            && self.taken.is_empty()
            && self.acquired.is_empty()
            && self.asked.is_empty()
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
        let ids = self.iter().collect();
        self.clear();
        ids
    }

    /// Removes all ids, and keeps the delivery counts.
    pub(super) fn clear(&mut self) {
        self.turns.clear();
        self.keys.clear();
        self.round = Round::NONE;
    }

    /// The number of earlier deliveries of a message, as far as this leader knows.
    pub(super) fn acquired(&self, id: u64) -> u16 {
        self.acquired.get(&id).copied().unwrap_or_default()
    }

    /// Forgets the place, the delivery count and the asked delay of a removed message.
    #[inline]
    pub(super) fn forget(&mut self, id: u64) {
        if !self.taken.is_empty() {
            self.taken.remove(&id);
        }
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
    fn unsent_messages_follow_returned_ones_by_rank_and_id() {
        let mut requeued = Requeued::default();
        for (id, rank) in [(2, 4), (3, 9), (1, 4), (4, 4)] {
            requeued.return_unsent(id, rank, false);
        }
        requeued.push(7);
        assert!(requeued.remove(4));
        assert_eq!(requeued.take(), [7, 3, 1, 2]);
    }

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
