//! A sparse index of record offsets in a segment. Reads start at these offsets, because only whole
//! records can be verified.
//!
//! Invariant: the offsets ascend, and each is the start of a record.

use crate::log::record::SEGMENT_HEAD_BYTES;

/// Bytes between two starts that are noted, at least.
const APART_BYTES: u32 = 16 << 10;

#[derive(Default)]
pub(super) struct RecordIndex(Vec<u32>);

impl RecordIndex {
    /// A record begins there: mostly behind all that are known.
    pub(super) fn note(&mut self, start: u32) {
        let at = match self.0.last() {
            Some(last) if start <= *last => self.0.partition_point(|it| *it <= start),
            _ => self.0.len(),
        };
        let before = at
            .checked_sub(1)
            .map_or(SEGMENT_HEAD_BYTES, |at| self.0[at]);
        let behind = self.0.get(at).copied().unwrap_or(u32::MAX);
        if start - before.min(start) >= APART_BYTES && behind - start >= APART_BYTES {
            self.0.insert(at, start);
        }
    }

    /// The last known start that is not behind `offset`.
    pub(super) fn before(&self, offset: u32) -> u32 {
        let at = self.0.partition_point(|it| *it <= offset);
        at.checked_sub(1)
            .map_or(SEGMENT_HEAD_BYTES, |at| self.0[at])
    }

    /// The first known start that is not before `offset`.
    pub(super) fn behind(&self, offset: u32) -> Option<u32> {
        let at = self.0.partition_point(|it| *it < offset);
        self.0.get(at).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_start_is_kept_every_so_often() {
        let mut starts = RecordIndex::default();
        assert_eq!((starts.before(9000), starts.behind(9000)), (4096, None));
        for start in (4096..200_000).step_by(1000).rev().chain([4096, 4100]) {
            starts.note(start);
        }
        let first = starts.behind(0).expect("noted");
        assert!(starts.0.is_sorted());
        assert!(starts.0.windows(2).all(|it| it[1] - it[0] >= APART_BYTES));
        assert!(
            starts
                .0
                .windows(2)
                .all(|it| it[1] - it[0] < 2 * APART_BYTES)
        );
        assert_eq!(starts.before(first - 1), 4096);
        assert_eq!(starts.before(first), first);
        assert_eq!(starts.behind(first), Some(first));
    }
}
