//! What a replica knows about its entries in the shared log: where the unapplied ones are, and up
//! to which index none can be replaced.

use std::collections::VecDeque;

use crate::consensus::{DurableState, Entry};
use crate::ids::{BodyLocation, Index, Instant, Term};

/// The commit index is logged again after this many bytes have been applied.
pub(crate) const RECORD_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct Logged {
    unapplied: VecDeque<Appended>,
    /// The last entry in this node's log or checkpoint that is known to be committed.
    committed: Index,
    /// The bytes that were applied since the commit index was last logged.
    unrecorded_bytes: u64,
}

#[derive(Debug)]
struct Appended {
    index: Index,
    term: Term,
    place: BodyLocation,
    /// When the entry was appended. It is `None` for an entry that was found at startup.
    at: Option<Instant>,
}

impl Logged {
    pub(super) fn new(committed: Index) -> Self {
        Self {
            unapplied: VecDeque::new(),
            committed,
            unrecorded_bytes: 0,
        }
    }

    /// Records the location of an entry, which replaces all entries from its index on.
    pub(crate) fn push(&mut self, entry: &Entry, place: BodyLocation, at: Option<Instant>) {
        while self
            .unapplied
            .pop_back_if(|it| it.index >= entry.index)
            .is_some()
        {}
        self.unapplied.push_back(Appended {
            index: entry.index,
            term: entry.term,
            place,
            at,
        });
    }

    /// Removes the entry that is applied next, and returns its location.
    pub(super) fn pop(&mut self, entry: &Entry) -> BodyLocation {
        let next = self.unapplied.pop_front();
        let next = next.expect("appended before it is applied");
        assert_eq!(next.index, entry.index, "applied in the order of the log");
        assert_eq!(next.term, entry.term, "applied as it was appended");
        next.place
    }

    pub(super) fn has_unapplied(&self) -> bool {
        !self.unapplied.is_empty()
    }

    pub(super) fn forget_unapplied(&mut self) {
        self.unapplied.clear();
    }

    pub(crate) fn next_location(&self) -> BodyLocation {
        let next = self.unapplied.front();
        next.map_or_else(BodyLocation::default, |it| it.place)
    }

    pub(super) fn next_appended_at(&self) -> Option<Instant> {
        self.unapplied.front()?.at
    }

    pub(super) fn note_applied(&mut self, entry: &Entry) {
        self.committed = entry.index;
        self.unrecorded_bytes += entry.data.len() as u64;
    }

    pub(super) fn note_checkpoint(&mut self, index: Index) {
        self.committed = self.committed.max(index);
    }

    /// Whether at least `bytes` were applied since this last returned true.
    pub(super) fn take_unrecorded(&mut self, bytes: u64) -> bool {
        let is_due = self.unrecorded_bytes >= bytes;
        if is_due {
            self.unrecorded_bytes = 0;
        }
        is_due
    }

    /// The hard state as it is logged. Its commit index is the last entry that was applied from
    /// this node's log, because no entry up to it can be replaced. Later committed entries may not
    /// be written yet, and an installed state may differ from the log.
    pub(crate) fn recorded(&self, hard: DurableState) -> DurableState {
        DurableState {
            commit: self.committed,
            ..hard
        }
    }
}
