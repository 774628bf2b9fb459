//! The unacknowledged deliveries of a channel, by delivery tag.
//!
//! Invariants:
//! - entries are in ascending order of their tags; the first one is outstanding;
//! - at least half of the entries are outstanding once there are more than a few;
//! - messages that need no acknowledgement are not here, but have used up their tags.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use crate::ids::MessageId;

/// Settled entries are not removed from a table with fewer entries than this.
const COMPACT_FROM: usize = 64;

/// The holder number of a delivery without a holder. Real numbers start at 1.
const NO_HOLDER: u32 = 0;

/// An unacknowledged delivery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Unacked {
    pub(crate) tag: u64,
    pub(crate) message: MessageId,
    /// The number of the delivery's holder.
    pub(crate) holder: u32,
    /// Whether the delivery is still unacknowledged. A settled entry stays in the table while older
    /// ones are outstanding.
    outstanding: bool,
}

impl Unacked {
    /// Marks the delivery as requeued, if it belongs to this holder. Its tag stays valid, but
    /// settling it has no effect.
    pub(crate) fn disown(&mut self, holder: u32) {
        if self.holder == holder {
            self.holder = NO_HOLDER;
        }
    }
}

/// The unacknowledged deliveries of one channel.
#[derive(Debug, Default)]
pub(crate) struct UnackedTable {
    entries: VecDeque<Unacked>,
    outstanding: usize,
}

impl UnackedTable {
    /// The number of unacknowledged deliveries.
    pub(crate) fn len(&self) -> usize {
        self.outstanding
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Unacked> {
        self.entries.iter().filter(|it| it.outstanding).copied()
    }

    /// Adds a delivery. `tag` must be greater than all earlier tags.
    #[inline]
    pub(crate) fn push(&mut self, tag: u64, holder: u32, message: MessageId) {
        debug_assert!(self.entries.back().is_none_or(|last| last.tag < tag));
        self.entries.push_back(Unacked {
            tag,
            message,
            holder,
            outstanding: true,
        });
        self.outstanding += 1;
    }

    /// Removes and returns the delivery with this tag.
    #[inline]
    pub(crate) fn take(&mut self, tag: u64) -> Option<Unacked> {
        let front = self.entries.front()?;
        if front.tag == tag {
            let taken = self.entries.pop_front()?;
            self.outstanding -= 1;
            self.drop_dead_front();
            return Some(taken);
        }
        let at = self.position(tag)?;
        let entry = &mut self.entries[at];
        if !entry.outstanding {
            return None;
        }
        entry.outstanding = false;
        let taken = *entry;
        self.outstanding -= 1;
        self.compact();
        Some(taken)
    }

    /// Removes and returns the oldest delivery with one of these tags.
    #[inline]
    pub(crate) fn take_first_in(&mut self, tags: RangeInclusive<u64>) -> Option<Unacked> {
        let from = match self.entries.front()?.tag >= *tags.start() {
            true => 0,
            false => self.entries.partition_point(|it| it.tag < *tags.start()),
        };
        let mut within = self
            .entries
            .range(from..)
            .take_while(|it| it.tag <= *tags.end());
        let tag = within.find(|it| it.outstanding)?.tag;
        self.take(tag)
    }

    /// Removes all deliveries of this holder.
    pub(crate) fn remove_holder(&mut self, holder: u32) {
        self.entries
            .retain(|it| it.outstanding && it.holder != holder);
        self.outstanding = self.entries.len();
    }

    /// Removes all deliveries up to and including `tag`, oldest first. Tag 0 means all deliveries.
    /// Returns `false` and removes nothing if any other `tag` is not outstanding.
    pub(crate) fn take_through(&mut self, tag: u64, mut each: impl FnMut(&Unacked)) -> bool {
        let count = if tag == 0 {
            self.entries.len()
        } else {
            match self.position(tag) {
                Some(at) if self.entries[at].outstanding => at + 1,
                _ => return false,
            }
        };
        for entry in self.entries.drain(..count) {
            if entry.outstanding {
                self.outstanding -= 1;
                each(&entry);
            }
        }
        self.drop_dead_front();
        true
    }

    /// Marks all deliveries of this holder as requeued ([`Unacked::disown`]).
    pub(crate) fn disown(&mut self, holder: u32) {
        self.entries.iter_mut().for_each(|it| it.disown(holder));
    }

    /// Restores deliveries after a transaction was rolled back. `restored` may be in any order.
    pub(crate) fn restore(&mut self, restored: impl Iterator<Item = Unacked>) {
        self.entries.retain(|entry| entry.outstanding);
        self.entries.extend(restored.map(|entry| Unacked {
            outstanding: true,
            ..entry
        }));
        self.entries
            .make_contiguous()
            .sort_unstable_by_key(|e| e.tag);
        self.outstanding = self.entries.len();
    }

    /// Frees unused memory.
    pub(crate) fn trim(&mut self) {
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
        }
    }

    #[inline]
    fn position(&self, tag: u64) -> Option<usize> {
        let front = self.entries.front()?;
        // If the tags have no gaps, no search is needed.
        let guess = usize::try_from(tag.checked_sub(front.tag)?).ok()?;
        if self.entries.get(guess).is_some_and(|e| e.tag == tag) {
            return Some(guess);
        }
        self.entries.binary_search_by_key(&tag, |e| e.tag).ok()
    }

    fn drop_dead_front(&mut self) {
        while self.entries.front().is_some_and(|e| !e.outstanding) {
            self.entries.pop_front();
        }
    }

    fn compact(&mut self) {
        if self.entries.len() > COMPACT_FROM && self.outstanding * 2 < self.entries.len() {
            self.entries.retain(|entry| entry.outstanding);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(tags: impl IntoIterator<Item = u64>) -> UnackedTable {
        let mut table = UnackedTable::default();
        for tag in tags {
            table.push(tag, 1, MessageId(tag * 10));
        }
        table
    }

    fn through(table: &mut UnackedTable, tag: u64) -> Option<Vec<u64>> {
        let mut taken = Vec::new();
        table
            .take_through(tag, |entry| taken.push(entry.tag))
            .then_some(taken)
    }

    #[test]
    fn each_tag_can_be_settled_once_in_any_order() {
        let mut table = table([1, 2, 3, 5, 8]);
        assert_eq!(table.take(3).map(|e| e.message), Some(MessageId(30)));
        assert_eq!(table.take(3), None);
        assert_eq!(table.take(4), None);
        assert_eq!(table.take(9), None);
        assert_eq!(table.take(0), None);
        assert_eq!(through(&mut table, 4), None);
        assert_eq!(through(&mut table, 3), None);
        assert_eq!(through(&mut table, 5), Some(vec![1, 2, 5]));
        assert_eq!(table.len(), 1);
        assert_eq!(through(&mut table, 0), Some(vec![8]));
        assert_eq!(through(&mut table, 0), Some(vec![]));
        assert_eq!(through(&mut table, 8), None);
    }

    #[test]
    fn settled_deliveries_can_be_restored() {
        let mut table = table(1..=4);
        let mut taken = Vec::new();
        table.take_through(2, |entry| taken.push(*entry));
        taken.extend(table.take(4));
        table.restore(taken.into_iter().rev());
        assert_eq!(table.len(), 4);
        assert_eq!(through(&mut table, 0), Some(vec![1, 2, 3, 4]));
    }

    #[test]
    fn one_old_delivery_does_not_keep_settled_entries_in_memory() {
        let mut table = table([1]);
        for tag in 2..10_000 {
            table.push(tag, 1, MessageId(tag));
            assert!(table.take(tag).is_some());
            assert!(table.entries.len() <= COMPACT_FROM + 1);
        }
        assert_eq!(table.len(), 1);
    }
}
