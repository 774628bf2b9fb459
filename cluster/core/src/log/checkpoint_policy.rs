//! Decides when a shard gets a checkpoint: to free segments, to limit the entries that a restart
//! applies, or to limit the log that a restart reads.
//!
//! Invariants:
//! - Other queues' traffic causes a checkpoint only if that is worth [`GAIN_FACTOR`] times its
//!   size, unless disk space is short. A long backlog therefore costs them little.
//! - The segments are examined only after one of them has changed its state.

use std::collections::{BTreeMap, BTreeSet};

use super::segments::Urgency;
use super::{Log, checkpoints};
use crate::ids::ShardId;

/// After this many appended bytes, the log checks whether a shard has appended enough.
const CHECK_BYTES: u64 = 1 << 20;
/// The bytes of log that checkpoints must free, or spare a restart, per byte that they write.
const GAIN_FACTOR: u64 = 6;

impl Log {
    /// Checks whether a checkpoint is due, if enough has changed since the last check.
    pub(super) fn check_for_checkpoint(&mut self) {
        if !self.needs_check && self.unchecked_bytes < CHECK_BYTES {
            return;
        }
        self.unchecked_bytes = 0;
        let has_changed = std::mem::take(&mut self.needs_check);
        self.wanted = match has_changed {
            _ if !self.has_space_for_checkpoint() => None,
            true => self
                .due_to_free()
                .or_else(|| self.due_to_entries())
                .or_else(|| self.due_to_limit_replay()),
            false => self.wanted.or_else(|| self.due_to_entries()),
        };
    }

    pub(super) fn urgency(&self) -> Urgency {
        let spared = self.options.segments_target;
        match self.has_much_dead_space {
            _ if self.is_short_of_space() => Urgency::High,
            true => Urgency::Raised { spared },
            false => Urgency::Low { spared },
        }
    }

    /// The number of segments that the log may gain until the largest checkpoint frees them.
    pub(super) fn segments_between_checkpoints(&self) -> usize {
        let bytes = GAIN_FACTOR * self.checkpoints.bytes_max();
        (bytes / u64::from(self.options.segment_bytes)) as usize
    }

    /// Whether a new checkpoint of the shard may begin. It may not while one is being written or is
    /// held. A hold is ignored if disk space is short, because it only saves work.
    fn may_checkpoint(&self, shard: ShardId) -> bool {
        let is_held = self.held.contains_key(&shard) && !self.is_short_of_space();
        self.checkpoints.shard() != Some(shard) && !is_held
    }

    /// A shard that has appended much since its last checkpoint.
    fn due_to_entries(&self) -> Option<ShardId> {
        let has_much_log = |(shard, bytes): &(&ShardId, &u64)| {
            let previous = self.checkpoints.bytes(**shard);
            let interval = checkpoints::interval(self.options.checkpoint_bytes, previous);
            // A restart's time depends on the messages that it applies, more than on their size.
            let references = self.references.get(shard);
            let has_many = references.is_none_or(|it| it.added >= it.checkpointed);
            self.may_checkpoint(**shard)
                && **bytes > interval
                && (has_many || **bytes > GAIN_FACTOR * previous)
        };
        self.appended.iter().find(has_much_log).map(|it| *it.0)
    }

    /// A shard whose checkpoint would allow a file to be deleted.
    pub(super) fn due_to_free(&self) -> Option<ShardId> {
        let (covers, urgency) = (&self.checkpoints.covers, self.urgency());
        // A checkpoint that began in the current segment lacks only entries that were not applied
        // then. The next checkpoint therefore waits for a new segment, unless there is no space for
        // that segment.
        let helps = |shard: &ShardId| {
            let cover = covers.get(shard).copied().unwrap_or_default();
            let lags = || urgency == Urgency::High && self.applied.get(shard) > Some(&cover.index);
            (cover.begun.number() < self.main.tail().number() || lags())
                && self.may_checkpoint(*shard)
        };
        let mut pinned = Vec::from_iter(self.store.segments.pinned(urgency, covers));
        if let Some(space) = self
            .space_with_recycled()
            .filter(|_| urgency != Urgency::High)
        {
            // Waiting for a gain must not fill the disk.
            let required = |bytes: u64| (GAIN_FACTOR * bytes).min(space / 2);
            keep_worthwhile(&mut pinned, |it| self.next_checkpoint_bytes(it), required);
        }
        let erased = || {
            let mut shards = self.erasure.checkpoints.iter().copied();
            shards.find(|it| self.may_checkpoint(*it))
        };
        let mut shards = pinned.into_iter().flat_map(|it| it.1);
        shards.find(helps).or_else(erased)
    }

    /// A shard whose checkpoint would shorten a long replay. Recovery begins at the oldest segment
    /// with a record that no checkpoint covers, even if its shard has been idle since.
    fn due_to_limit_replay(&self) -> Option<ShardId> {
        let (covers, segments) = (&self.checkpoints.covers, &self.store.segments);
        let bytes: u64 = covers.keys().map(|it| self.checkpoints.bytes(*it)).sum();
        let worth = bytes * GAIN_FACTOR / u64::from(self.options.segment_bytes);
        let allowed = u32::try_from(worth.max(2 * self.options.segments_target as u64)).ok()?;
        let end = self.main.tail().number().checked_sub(allowed)?;
        // A shard with a recent checkpoint is skipped. The entries that it lacks were not applied
        // then, and may still not be.
        let is_due = |shard: &ShardId| {
            covers.get(shard).is_none_or(|it| it.begun.number() < end)
                && self.may_checkpoint(*shard)
        };
        segments
            .numbers_from(self.replay_from)
            .take_while(|number| *number < end)
            .flat_map(|number| segments.pinned_by(number, covers))
            .find(is_due)
            .filter(|_| !self.is_short_of_space())
    }
}

/// Keeps the segments whose gains together justify the checkpoints of the shards that pin them.
/// A large checkpoint does not delay the segments that only smaller ones pin.
fn keep_worthwhile(
    pinned: &mut Vec<(u64, Vec<ShardId>)>,
    size: impl Fn(ShardId) -> u64,
    required: impl Fn(u64) -> u64,
) {
    let largest = |shards: &[ShardId]| shards.iter().map(|it| size(*it)).max();
    let mut by_largest = BTreeMap::<_, (u64, BTreeSet<ShardId>)>::new();
    for (gain, shards) in pinned.iter() {
        let group = by_largest.entry(largest(shards)).or_default();
        group.0 += gain;
        group.1.extend(shards);
    }
    let (mut gain, mut shards, mut limit) = (0, BTreeSet::new(), None);
    for (largest, group) in by_largest {
        gain += group.0;
        shards.extend(group.1);
        if gain >= required(shards.iter().map(|it| size(*it)).sum()) {
            limit = largest;
        }
    }
    pinned.retain(|(_, shards)| largest(shards) <= limit);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of segments that are kept. Each frees 100 bytes, and shard `n` writes `n` bytes.
    fn kept(pins: &[&[u32]]) -> usize {
        let shards = |pins: &[u32]| pins.iter().copied().map(ShardId).collect();
        let mut pinned = Vec::from_iter(pins.iter().map(|it| (100, shards(it))));
        keep_worthwhile(&mut pinned, |it| it.0.into(), |bytes| 2 * bytes);
        pinned.len()
    }

    #[test]
    fn segments_must_be_worth_all_checkpoints_that_free_them() {
        assert_eq!([kept(&[&[30]]), kept(&[&[30, 31]])], [1, 0]);
        assert_eq!(kept(&[&[30, 31], &[30]]), 2);
        assert_eq!(kept(&[&[1, 500], &[1], &[2]]), 2);
    }
}
