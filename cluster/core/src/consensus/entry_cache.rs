//! Keeps in memory the log entries that raft-rs may still request.
//!
//! Invariants:
//! - Indexes ascend without gaps after `base`, the last discarded entry.
//! - `bytes` is the memory of the kept entries, including their overhead.
//! - The lane transfers snapshot contents separately. The library is given a snapshot only after
//!   the receiver has the contents.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::prelude::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::{Members, SnapshotOf, Start};
use crate::footprint;
use crate::ids::{Index, ReplicaId};

/// The bytes of applied entries that are always kept, for a peer that falls slightly behind.
const KEPT_BYTES_MIN: u64 = 2 << 20;
/// The maximum bytes of applied entries that are kept for a lagging peer. A peer that is further
/// behind gets a snapshot.
const KEPT_BYTES_MAX: u64 = 32 << 20;

pub(super) struct EntryCache {
    base_index: u64,
    base_term: u64,
    entries: VecDeque<Entry>,
    bytes: u64,
    hard: HardState,
    state: ConfState,
    /// The same membership as `state`, in Warren's type.
    members: Members,
    /// The entries after this index are kept for a peer that is being rebuilt.
    pinned: Option<Index>,
    /// Bytes kept in addition to the maximum, for a peer that has just installed a checkpoint.
    extra_bytes: u64,
    /// The peers for which raft-rs has requested a snapshot.
    wants: RefCell<BTreeSet<u64>>,
    /// The snapshots that peers have saved, and that raft-rs may now announce to them.
    offers: BTreeMap<u64, SnapshotOf>,
}

impl EntryCache {
    pub(super) fn new(start: Start) -> Self {
        let (index, term) = start.applied;
        let hard = HardState {
            term: start.hard.term.0,
            vote: start.hard.vote.0,
            commit: start.hard.commit.0.max(index.0),
            ..HardState::default()
        };
        let entries = start.entries.into_iter().map(super::Entry::into_raft);
        let entries: VecDeque<Entry> = entries.collect();
        Self {
            base_index: index.0,
            base_term: term.0,
            bytes: entries.iter().map(cost).sum(),
            entries,
            hard,
            state: start.members.clone().into_raft(),
            members: start.members,
            pinned: None,
            extra_bytes: 0,
            wants: RefCell::new(BTreeSet::new()),
            offers: BTreeMap::new(),
        }
    }

    fn last(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }

    /// The position of the entry `index` in `entries`.
    fn at(&self, index: u64) -> Option<usize> {
        let at = index.checked_sub(self.base_index + 1)?;
        usize::try_from(at).ok()
    }

    /// Adds entries that are being written to the log. They replace all entries from the first
    /// index on.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else {
            return;
        };
        let at = self
            .at(first.index)
            .expect("an applied entry is never replaced");
        assert!(at <= self.entries.len(), "entries follow each other");
        let replaced = self.entries.drain(at..).map(|entry| cost(&entry));
        self.bytes -= replaced.sum::<u64>();
        self.bytes += entries.iter().map(cost).sum::<u64>();
        self.entries.extend(entries);
    }

    /// Drops the entries up to and including `index`.
    pub(super) fn forget(&mut self, index: Index) {
        while self.base_index < index.0 && self.forget_first() {}
    }

    fn forget_first(&mut self) -> bool {
        let Some(entry) = self.entries.pop_front() else {
            return false;
        };
        self.bytes -= cost(&entry);
        footprint::shrink(&mut self.entries);
        self.base_index = entry.index;
        self.base_term = entry.term;
        true
    }

    /// Drops the applied entries that exceed the size limits. `behind` is the last entry that the
    /// slowest peer has.
    pub(super) fn forget_surplus(&mut self, applied: Index, behind: Index) {
        let pinned = self.pinned.map_or(u64::MAX, |index| index.0);
        while self.base_index < applied.0.min(pinned) {
            let needed = self.base_index >= behind.0;
            let limit = if needed {
                KEPT_BYTES_MAX + self.extra_bytes
            } else {
                KEPT_BYTES_MIN
            };
            if self.bytes <= limit || !self.forget_first() {
                return;
            }
            // The extra allowance shrinks as the peer catches up, and ends if the peer falls behind
            // again.
            self.extra_bytes = if needed {
                0
            } else {
                self.extra_bytes.min(self.bytes)
            };
        }
    }

    /// Replaces all entries with a snapshot.
    pub(super) fn restore(&mut self, snapshot: &Snapshot) {
        let metadata = snapshot.get_metadata();
        self.base_index = metadata.index;
        self.base_term = metadata.term;
        self.entries = VecDeque::new();
        self.bytes = 0;
        self.set_members(metadata.get_conf_state());
    }

    pub(super) fn first_retained_index(&self) -> Index {
        Index(self.base_index + 1)
    }

    pub(super) fn pin(&mut self, index: Option<Index>) {
        self.pinned = index;
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn keep_for_catch_up(&mut self) {
        self.extra_bytes = self.bytes;
    }

    pub(super) fn take_snapshot_requests(&mut self) -> Vec<ReplicaId> {
        if self.wants.get_mut().is_empty() {
            return Vec::new();
        }
        let wants = std::mem::take(self.wants.get_mut());
        wants.into_iter().map(ReplicaId).collect()
    }

    pub(super) fn offer(&mut self, to: ReplicaId, of: SnapshotOf) {
        self.offers.insert(to.0, of);
    }

    /// Withdraws a snapshot that the peer has not accepted. The peer may have advanced under
    /// another leader, so raft-rs must request a new one.
    pub(super) fn withdraw(&mut self, to: ReplicaId) {
        self.offers.remove(&to.0);
    }

    pub(super) fn set_members(&mut self, state: &ConfState) {
        self.state = state.clone();
        self.members = Members::of(state);
    }

    pub(super) fn members(&self) -> &Members {
        &self.members
    }
}

impl Storage for EntryCache {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState {
            hard_state: self.hard.clone(),
            conf_state: self.state.clone(),
        })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let compacted = raft::Error::Store(StorageError::Compacted);
        let (Some(from), Some(to)) = (self.at(low), self.at(high)) else {
            return Err(compacted);
        };
        if to > self.entries.len() {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        // The size limit is applied here, so that not all entries are copied for each message to a
        // lagging peer.
        let (max_size, mut bytes) = (max_size.into(), 0);
        let enough = self.entries.range(from..to).take_while(|entry| {
            let before = bytes;
            bytes += entry.data.len() as u64;
            max_size.is_none_or(|max| before <= max)
        });
        let mut entries: Vec<Entry> = enough.cloned().collect();
        raft::util::limit_size(&mut entries, max_size);
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base_index {
            return Ok(self.base_term);
        }
        let at = self
            .at(index)
            .ok_or(raft::Error::Store(StorageError::Compacted))?;
        let entry = self.entries.get(at);
        let entry = entry.ok_or(raft::Error::Store(StorageError::Unavailable))?;
        Ok(entry.term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request: u64, to: u64) -> raft::Result<Snapshot> {
        let wait = raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable);
        match self.offers.get(&to) {
            // A snapshot is usable only if the entries after it can still be sent.
            Some(of) if of.index.0 >= request.max(self.base_index) => Ok(of.clone().into_raft()),
            _ => {
                self.wants.borrow_mut().insert(to);
                Err(wait)
            }
        }
    }
}

fn cost(entry: &Entry) -> u64 {
    footprint::entry_bytes::<Entry>(&entry.data)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::consensus::{DurableState, Settings};
    use crate::ids::Term;

    /// The headers with which an entry arrives from its leader.
    const HEADER_BYTES: usize = 150;
    const DATA: &[u8] = &[7; 80];

    fn used_bytes(cache: &EntryCache) -> u64 {
        let buffers = cache.entries.len() * (DATA.len() + HEADER_BYTES);
        (buffers + cache.entries.capacity() * size_of::<Entry>()) as u64
    }

    #[test]
    fn small_entries_stay_within_the_limits_while_a_peer_lags_and_afterwards() {
        const LAST: Index = Index(200_000);
        let mut cache = EntryCache::new(Start {
            replica: ReplicaId(1),
            hard: DurableState::default(),
            members: Members::default(),
            applied: (Index(0), Term(0)),
            entries: Vec::new(),
            settings: Settings::default(),
        });
        for index in 1..=LAST.0 {
            cache.append(vec![Entry {
                index,
                data: Bytes::from_static(DATA),
                ..Entry::default()
            }]);
            cache.forget_surplus(Index(index), Index(0));
        }
        assert!((KEPT_BYTES_MAX / 2..=KEPT_BYTES_MAX).contains(&used_bytes(&cache)));
        cache.forget_surplus(LAST, LAST);
        assert!((KEPT_BYTES_MIN / 2..=KEPT_BYTES_MIN).contains(&used_bytes(&cache)));
    }
}
