//! Keeps dead segment files of the standard size for reuse. A new file must first be filled with
//! zeros, which costs as much I/O and memory as writing the log itself.
//!
//! Invariants:
//! - With `sealed` segments, the pool holds at most `SEGMENTS_FEW - sealed` files or a quarter of
//!   `sealed`, and never more than [`RECYCLED_MAX`].
//! - It holds at most one file if disk space is low or no file was needed for [`BUSY_MILLIS`]. The
//!   log's prepared next file counts as that one, unless disk space is low.

use std::collections::BTreeSet;

use crate::ids::Instant;

/// A checkpoint frees several segments at once.
const RECYCLED_MAX: usize = 8;
/// A log that is not behind with its checkpoints has so many that are sealed or kept.
const SEGMENTS_FEW: usize = 4;
const BUSY_MILLIS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct Recycled {
    numbers: Vec<u32>,
    busy_until: Instant,
    /// Segments of the log that are sealed and not dead.
    sealed: usize,
    /// The disk has room for many more.
    roomy: bool,
    /// The file after the one that is written is there.
    ahead: bool,
}

impl Recycled {
    /// One that becomes a file now.
    pub(super) fn take(&mut self) -> Option<u32> {
        self.numbers.pop()
    }

    /// Those of `unwanted` that were kept.
    pub(super) fn take_among(&mut self, unwanted: &BTreeSet<u32>) -> Vec<u32> {
        self.numbers
            .extract_if(.., |it| unwanted.contains(it))
            .collect()
    }

    pub(super) fn add(&mut self, number: u32) {
        self.numbers.push(number);
    }

    /// A file was wanted.
    pub(super) fn wanted(&mut self, now: Instant) {
        self.busy_until = now.plus_millis(BUSY_MILLIS);
    }

    /// So many segments are sealed and not dead.
    pub(super) fn are_beside(&mut self, sealed: usize) {
        self.sealed = sealed;
    }

    /// How things are around them.
    pub(super) fn look(&mut self, disk_is_roomy: bool, next_is_there: bool) {
        (self.roomy, self.ahead) = (disk_is_roomy, next_is_there);
    }

    /// How many are kept where nothing happens.
    fn least(&self) -> usize {
        usize::from(!(self.roomy && self.ahead))
    }

    /// The oldest that is not to be kept any longer.
    pub(super) fn surplus(&mut self, now: Instant) -> Option<u32> {
        let kept = if now < self.busy_until && self.roomy {
            let few = SEGMENTS_FEW.saturating_sub(self.sealed);
            few.max(self.sealed / 4).clamp(1, RECYCLED_MAX)
        } else {
            self.least()
        };
        (self.numbers.len() > kept).then(|| self.numbers.remove(0))
    }

    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// When there will be some that are not to be kept any longer.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.numbers.len() > self.least()).then_some(self.busy_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(sealed: usize, now: Instant, (roomy, ahead): (bool, bool)) -> usize {
        let mut recycled = Recycled::default();
        recycled.wanted(Instant::default());
        recycled.are_beside(sealed);
        recycled.look(roomy, ahead);
        (0..20).for_each(|number| recycled.add(number));
        while recycled.surplus(now).is_some() {}
        let settled = recycled.deadline().is_none_or(|at| now < at);
        assert!(settled, "nothing is to be done now");
        recycled.numbers.len()
    }

    #[test]
    fn what_is_kept_follows_what_lives() {
        let now = Instant::default();
        let sealed = [0, 1, 2, 3, 4, 7, 8, 31, 32, 1000];
        let found = sealed.map(|sealed| kept(sealed, now, (true, true)));
        assert_eq!(found, [4, 3, 2, 1, 1, 1, 2, 7, 8, 8]);
    }

    #[test]
    fn one_is_kept_when_nothing_is_written_or_the_disk_is_short() {
        let now = Instant::default();
        let idle = now.plus_millis(BUSY_MILLIS);
        for ahead in [true, false] {
            assert_eq!(kept(40, now, (false, ahead)), 1);
            assert_eq!(kept(40, idle, (false, ahead)), 1);
            let next = usize::from(ahead);
            assert_eq!(kept(40, idle, (true, ahead)) + next, 1, "ahead: {ahead}");
        }
    }
}
