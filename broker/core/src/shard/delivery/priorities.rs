//! Orders ready messages by priority. Holds messages with a non-default priority, and requeued
//! messages that return to their position among them.

use std::collections::{BTreeMap, BTreeSet};

use crate::shard::queue::Queue;

use super::Delivery;

/// Message ids by rank. Higher ranks are delivered first.
#[derive(Debug, Default)]
pub(super) struct PriorityLevels(BTreeMap<u8, BTreeSet<u64>>);

impl PriorityLevels {
    pub(super) const NONE: Self = Self(BTreeMap::new());

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn insert(&mut self, rank: u8, id: u64) {
        self.0.entry(rank).or_default().insert(id);
    }

    /// Removes an id, and returns whether it was present.
    pub(super) fn remove(&mut self, id: u64) -> bool {
        // The removed message is usually the next one.
        if let Some((rank, first)) = self.first()
            && first == id
        {
            return self.remove_at(rank, id);
        }
        let mut levels = self.0.iter_mut();
        let Some((&rank, ids)) =
            levels.find_map(|(rank, ids)| ids.remove(&id).then_some((rank, ids)))
        else {
            return false;
        };
        if ids.is_empty() {
            self.0.remove(&rank);
        }
        true
    }

    /// Like [`Self::remove`], if the rank is known.
    pub(super) fn remove_at(&mut self, rank: u8, id: u64) -> bool {
        let Some(ids) = self.0.get_mut(&rank) else {
            return false;
        };
        let was_there = ids.remove(&id);
        if ids.is_empty() {
            self.0.remove(&rank);
        }
        was_there
    }

    pub(super) fn contains(&self, rank: u8, id: u64) -> bool {
        self.0.get(&rank).is_some_and(|ids| ids.contains(&id))
    }

    /// The oldest message of the highest rank.
    pub(super) fn first(&self) -> Option<(u8, u64)> {
        let (rank, ids) = self.0.last_key_value()?;
        Some((*rank, *ids.first()?))
    }

    /// The ranks and ids in the order of delivery.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u8, u64)> {
        let levels = self.0.iter().rev();
        levels.flat_map(|(rank, ids)| ids.iter().map(|id| (*rank, *id)))
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// The messages that a new leader has not added to its levels yet.
#[derive(Debug)]
pub(super) struct Unsorted {
    /// The next id to add.
    next: u64,
    /// Messages below this id are added even if they have the default priority.
    below: u64,
}

impl Delivery {
    /// Starts to rebuild the levels from the queue's messages.
    pub(super) fn sort_from_start(&mut self, below: u64) {
        self.extras.unsorted = Some(Unsorted { next: 0, below });
    }

    /// Adds the next messages to their levels. Returns true once all are added, which deliveries
    /// wait for.
    pub(crate) fn is_sorted(&mut self, queue: &Queue) -> bool {
        let Some(extras) = self.extras.allocated_mut() else {
            return true;
        };
        let Some(Unsorted { next, below }) = &mut extras.unsorted else {
            return true;
        };
        let mut messages = queue.messages.range(*next..=u64::MAX);
        for (id, message) in messages.by_ref().take(SORTED_PER_STEP) {
            *next = id + 1;
            let has_rank = message.band != 0 || id < *below;
            if has_rank && self.checked_out.get(id).is_none() {
                extras.levels.insert(queue.rank(message.band), id);
            }
        }
        let is_done = messages.next().is_none();
        if is_done {
            extras.unsorted = None;
        }
        is_done
    }
}

/// The number of messages that one step adds to the levels. That takes about a millisecond.
const SORTED_PER_STEP: usize = 8192;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_message_of_the_highest_rank_is_first() {
        let mut levels = PriorityLevels::default();
        for (rank, id) in [(1, 5), (9, 7), (9, 6), (0, 1)] {
            levels.insert(rank, id);
        }
        assert_eq!(levels.first(), Some((9, 6)));
        assert!(levels.remove(6) && !levels.remove(6) && levels.contains(9, 7));
        assert!(!levels.remove_at(1, 7) && levels.remove_at(9, 7));
        assert_eq!(levels.first(), Some((1, 5)));
        assert!(levels.remove(5) && levels.remove(1) && levels.is_empty());
    }
}
