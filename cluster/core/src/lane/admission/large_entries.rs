//! Proposes this node's large entries one at a time.
//!
//! A 16 MiB message for ten queues can become ten large entries, which occupy a disk for a second.
//! The log is sequential, so other publishes would wait for all of them. The next large entry is
//! therefore sent only when the previous one has an outcome and the entries queued behind it are on
//! disk.
//!
//! Invariant: an unanswered entry blocks the others for at most [`LARGE_ENTRY_TURN_MILLIS`].

use std::collections::VecDeque;

use super::Admission;
use crate::ids::{Instant, ShardId};
use crate::log::Position;
use crate::machine::Machine;
use crate::origin::LargeEntryState;
use crate::timing::LARGE_ENTRY_TURN_MILLIS;

#[derive(Debug, Default)]
pub(crate) struct LargeEntryQueue {
    /// The shard whose large entry is in flight, and when its turn times out.
    holder: Option<(ShardId, Instant)>,
    /// The shards with a large entry, in order of arrival.
    waiting: VecDeque<Waiting>,
    /// The log must be synced up to here before the next turn begins.
    sync_first: Position,
    persisted: Position,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Waiting {
    shard: ShardId,
    /// Other batches wait behind the entry, which gives the shard priority.
    followed: bool,
    since: Instant,
}

impl LargeEntryQueue {
    /// Updates a shard's state after it has run. `tail` is the current end of the log.
    fn note(&mut self, shard: ShardId, large: LargeEntryState, tail: Position, now: Instant) {
        let holds = self.holder.is_some_and(|(holder, _)| holder == shard);
        if holds && large != LargeEntryState::Released {
            self.holder = None;
            self.sync_first = tail;
        }
        let place = self.waiting.iter().position(|it| it.shard == shard);
        match (large, place) {
            (LargeEntryState::Waiting { followed }, Some(at)) => {
                self.waiting[at].followed = followed;
            }
            (LargeEntryState::Waiting { followed }, None) => self.waiting.push_back(Waiting {
                shard,
                followed,
                since: now,
            }),
            (LargeEntryState::None | LargeEntryState::Released, Some(at)) => {
                self.waiting.remove(at);
            }
            (LargeEntryState::None | LargeEntryState::Released, None) => {}
        }
    }

    pub(crate) fn persisted(&mut self, position: Position) {
        self.persisted = position;
    }

    /// Begins the next shard's turn, if one can begin now.
    fn next(&mut self, now: Instant) -> Option<ShardId> {
        let first = self.waiting.front()?;
        let busy = self.holder.is_some_and(|(_, until)| now < until);
        if busy || self.persisted < self.sync_first {
            return None;
        }
        let is_old = first.since.plus_millis(LARGE_ENTRY_TURN_MILLIS) <= now;
        let followed = self.waiting.iter().position(|it| it.followed);
        let at = followed.filter(|_| !is_old).unwrap_or(0);
        let next = self.waiting.remove(at)?.shard;
        self.holder = Some((next, now.plus_millis(LARGE_ENTRY_TURN_MILLIS)));
        Some(next)
    }

    /// When the current turn times out, if other shards are waiting.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let (_, until) = self.holder?;
        (!self.waiting.is_empty()).then_some(until)
    }
}

impl<M: Machine, T: Copy> Admission<'_, M, T> {
    /// Updates the queue of large entries after the shard at `at` has run.
    pub(crate) fn note_large_entry(&mut self, at: usize, now: Instant) {
        let replica = &self.shards.queues[at];
        let (large, tail) = (replica.origin.large(), self.shards.store.log.tail());
        if large != LargeEntryState::None || self.large_entries.holder.is_some() {
            self.large_entries.note(replica.shard(), large, tail, now);
        }
    }

    /// Lets the next large entry be proposed, if its turn has come.
    pub(crate) fn release_next_large_entry(&mut self, now: Instant) {
        if self.large_entries.waiting.is_empty() {
            return;
        }
        if self.shards.store.log.pending_bytes() == 0 {
            // Nothing is pending, so the tail counts as synced. It may be at the start of a new
            // segment, for which no sync is reported.
            self.large_entries.persisted(self.shards.store.log.tail());
        }
        let next = self.large_entries.next(now);
        if let Some((shard, at)) =
            next.and_then(|it| Some((it, crate::lane::queue_at(it, &self.shards.options)?)))
        {
            self.shards.queues[at].origin.release_large_entry();
            self.shards.dirty.insert(shard);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAITS: LargeEntryState = LargeEntryState::Waiting { followed: false };
    const FOLLOWED: LargeEntryState = LargeEntryState::Waiting { followed: true };

    fn at(millis: u64) -> Instant {
        Instant(millis * 1000)
    }

    #[test]
    fn large_entries_are_proposed_singly_and_shards_with_waiting_batches_have_priority() {
        let [one, two, three] = [1, 2, 3].map(ShardId);
        let (start, end) = (Position::new(1, 8), Position::new(1, 80));
        let mut turns = LargeEntryQueue::default();
        assert_eq!(turns.next(at(0)), None);
        for shard in [one, two, three] {
            turns.note(shard, WAITS, start, at(0));
        }
        assert_eq!(turns.next(at(0)), Some(one));
        turns.note(one, LargeEntryState::Released, start, at(1));
        turns.note(three, FOLLOWED, start, at(1));
        assert_eq!(turns.next(at(1)), None, "one at a time");
        turns.note(one, LargeEntryState::None, end, at(2));
        assert_eq!(
            turns.next(at(2)),
            None,
            "earlier entries must be synced first"
        );
        turns.persisted(end);
        assert_eq!(turns.next(at(3)), Some(three));
        turns.note(three, LargeEntryState::Released, end, at(3));
        assert_eq!(turns.deadline(), Some(at(3 + LARGE_ENTRY_TURN_MILLIS)));
        assert_eq!(
            turns.next(at(3 + LARGE_ENTRY_TURN_MILLIS)),
            Some(two),
            "the turn has timed out"
        );
        assert_eq!(turns.deadline(), None);
    }
}
