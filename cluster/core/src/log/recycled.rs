//! Keeps dead segment files of the standard size for reuse. A new file must first be filled with
//! zeros, which costs as much I/O as writing the log itself.
//!
//! Invariants:
//! - With `sealed` segments, the pool holds at most `SEGMENTS_FEW - sealed` files or a quarter of
//!   `sealed`, and no more than [`RECYCLED_MAX`]. It holds more if one large checkpoint frees more.
//! - It holds at most one file if disk space is low or no file was needed for [`BUSY_MILLIS`]. The
//!   log's prepared next file counts as that one, unless disk space is low.

use std::collections::BTreeSet;

use crate::ids::Instant;

/// The maximum size of the pool. It holds several files, because a checkpoint frees several
/// segments together.
const RECYCLED_MAX: usize = 8;
/// The number of sealed and recycled segments of a log whose checkpoints keep up.
const SEGMENTS_FEW: usize = 4;
const BUSY_MILLIS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct Recycled {
    numbers: Vec<u32>,
    busy_until: Instant,
    /// The number of the log's sealed segments that are still needed.
    sealed: usize,
    /// The number of segments that the largest checkpoint frees together.
    per_checkpoint: usize,
    /// The disk has space for many more segments.
    roomy: bool,
    /// The file after the current segment already exists.
    ahead: bool,
}

impl Recycled {
    /// Removes a file from the pool, to be used as the next segment.
    pub(super) fn take(&mut self) -> Option<u32> {
        self.numbers.pop()
    }

    /// Removes and returns the files of the pool that are in `unwanted`.
    pub(super) fn take_among(&mut self, unwanted: &BTreeSet<u32>) -> Vec<u32> {
        self.numbers
            .extract_if(.., |it| unwanted.contains(it))
            .collect()
    }

    pub(super) fn add(&mut self, number: u32) {
        self.numbers.push(number);
    }

    /// Records that the log has needed a new file.
    pub(super) fn wanted(&mut self, now: Instant) {
        self.busy_until = now.plus_millis(BUSY_MILLIS);
    }

    pub(super) fn set_demand(&mut self, sealed: usize, per_checkpoint: usize) {
        (self.sealed, self.per_checkpoint) = (sealed, per_checkpoint);
    }

    /// Sets the conditions that determine the size of the pool.
    pub(super) fn set_conditions(&mut self, disk_is_roomy: bool, next_is_there: bool) {
        (self.roomy, self.ahead) = (disk_is_roomy, next_is_there);
    }

    /// The number of files that an idle log keeps.
    fn idle_size(&self) -> usize {
        usize::from(!(self.roomy && self.ahead))
    }

    /// Removes the oldest file if the pool is larger than its limit.
    pub(super) fn surplus(&mut self, now: Instant) -> Option<u32> {
        let kept = if now < self.busy_until && self.roomy {
            let few = SEGMENTS_FEW.saturating_sub(self.sealed);
            few.max(self.sealed / 4)
                .clamp(1, RECYCLED_MAX)
                .max(self.per_checkpoint)
        } else {
            self.idle_size()
        };
        (self.numbers.len() > kept).then(|| self.numbers.remove(0))
    }

    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// When the pool shrinks to its idle size, if it is larger.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.numbers.len() > self.idle_size()).then_some(self.busy_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(sealed: usize, now: Instant, (roomy, ahead): (bool, bool)) -> usize {
        let mut recycled = Recycled::default();
        recycled.wanted(Instant::default());
        recycled.set_demand(sealed, 0);
        recycled.set_conditions(roomy, ahead);
        (0..20).for_each(|number| recycled.add(number));
        while recycled.surplus(now).is_some() {}
        let settled = recycled.deadline().is_none_or(|at| now < at);
        assert!(settled, "nothing is to be done now");
        recycled.numbers.len()
    }

    #[test]
    fn pool_size_depends_on_the_number_of_sealed_segments() {
        let now = Instant::default();
        let sealed = [0, 1, 2, 3, 4, 7, 8, 31, 32, 1000];
        let found = sealed.map(|sealed| kept(sealed, now, (true, true)));
        assert_eq!(found, [4, 3, 2, 1, 1, 1, 2, 7, 8, 8]);
    }

    #[test]
    fn idle_log_or_low_disk_space_keeps_one_spare_file() {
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
