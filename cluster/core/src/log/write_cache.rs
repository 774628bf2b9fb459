//! Caches the newest log entries in memory, within a budget.
//!
//! Invariants:
//! - Entries are ordered by position, and the oldest is evicted first.
//! - An entry is never evicted before it is written to its file.
//! - `bytes` is the memory of the entries, including their overhead.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::footprint;
use crate::ids::BodyLocation;
use crate::log::position::Position;

pub(super) struct WriteCache {
    entries: VecDeque<Entry>,
    bytes: u64,
    bytes_limit: u64,
    /// The entry that the last search found. The next search usually finds the same or the
    /// following one.
    hint: usize,
}

struct Entry {
    start: Position,
    bytes: Bytes,
}

impl Entry {
    fn has(&self, from: Position, len: u32) -> bool {
        let Some(skipped) = from.as_u64().checked_sub(self.start.as_u64()) else {
            return false;
        };
        skipped + u64::from(len) <= self.bytes.len() as u64
    }

    fn slice(&self, from: Position, len: u32) -> Bytes {
        let skipped = (from.as_u64() - self.start.as_u64()) as usize;
        self.bytes.slice(skipped..skipped + len as usize)
    }
}

impl WriteCache {
    pub(super) fn new(bytes_limit: u64) -> Self {
        Self {
            entries: VecDeque::new(),
            bytes: 0,
            bytes_limit,
            hint: 0,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds the newest entry.
    pub(super) fn push(&mut self, place: BodyLocation, bytes: &Bytes) {
        let start = Position::new(place.segment.number(), place.offset);
        debug_assert!(self.entries.back().is_none_or(|last| last.start < start));
        self.bytes += footprint::entry_bytes::<Entry>(bytes);
        self.entries.push_back(Entry {
            start,
            bytes: bytes.clone(),
        });
    }

    /// Evicts the oldest entries before `written` until the cache is within its budget.
    pub(super) fn trim(&mut self, written: Position) {
        while self.bytes > self.bytes_limit {
            if self
                .entries
                .front()
                .is_none_or(|entry| entry.start >= written)
            {
                return;
            }
            if let Some(entry) = self.entries.pop_front() {
                self.bytes -= footprint::entry_bytes::<Entry>(&entry.bytes);
                footprint::shrink(&mut self.entries);
                self.hint = self.hint.saturating_sub(1);
            }
        }
    }

    /// Whether the location is at or after the oldest cached entry.
    pub(super) fn reaches(&self, place: BodyLocation) -> bool {
        let at = Position::new(place.segment.number(), place.offset);
        self.entries.front().is_some_and(|entry| entry.start <= at)
    }

    pub(super) fn get(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        let from = Position::new(place.segment.number(), place.offset);
        for index in [self.hint, self.hint + 1] {
            if let Some(entry) = self.entries.get(index)
                && entry.has(from, len)
            {
                self.hint = index;
                return Some(entry.slice(from, len));
            }
        }
        let index = self
            .entries
            .partition_point(|entry| entry.start <= from)
            .checked_sub(1)?;
        let entry = self
            .entries
            .get(index)
            .filter(|entry| entry.has(from, len))?;
        let found = entry.slice(from, len);
        self.hint = index;
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::SegmentId;

    const LIMIT_BYTES: usize = 4 << 20;
    /// The headers with which an entry arrives from its leader.
    const HEADER_BYTES: usize = 150;

    #[test]
    fn buffers_and_slots_stay_within_the_limit_with_small_and_then_large_entries() {
        let (mut cache, mut offset) = (WriteCache::new(LIMIT_BYTES as u64), 0);
        for (len, count) in [(80, 30_000), (16_000, 300)] {
            let entry = Bytes::from(vec![7; len]);
            for _ in 0..count {
                let segment = SegmentId(1);
                cache.push(BodyLocation { segment, offset }, &entry);
                cache.trim(Position::from_u64(u64::MAX));
                offset += len as u32;
            }
            let buffers = cache.entries.len() * (len + HEADER_BYTES);
            let used = buffers + cache.entries.capacity() * size_of::<Entry>();
            assert!((LIMIT_BYTES / 2..=LIMIT_BYTES).contains(&used), "{used}");
        }
    }
}
