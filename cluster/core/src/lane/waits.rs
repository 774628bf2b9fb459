//! Finds the publishes of this node that wait longest for their outcome, and the cause.

use std::collections::VecDeque;

use super::Lane;
use crate::ids::{Instant, NodeId, ShardId};
use crate::machine::Machine;
use crate::replica::Replica;
use crate::timing::{HUNG_DISK_MILLIS, LATE_MILLIS};

/// Batches that this node has accepted for a shard, and that have no outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Wait {
    pub shard: ShardId,
    /// The oldest of them has waited at least this long.
    pub millis: u64,
    pub cause: WaitCause,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitCause {
    NoLeader,
    /// This node's disk does not finish a write.
    OwnDisk,
    FullDisks,
    /// The leader is on this node, which is silent or does not get its work in time.
    Route(NodeId),
    /// The leader is on this node, and commits too slowly.
    Leader(NodeId),
}

/// The maximum number of samples per shard. Later batches are timed once these are answered.
const SAMPLES_MAX: usize = 64;

/// For each queue shard, the numbers of batches that were accepted by certain times. Not all of
/// them have been answered.
#[derive(Debug, Default)]
pub(super) struct Waits(Vec<VecDeque<(u64, Instant)>>);

impl Waits {
    pub(super) fn tick<M: Machine, T: Copy>(&mut self, queues: &[Replica<M, T>], now: Instant) {
        self.0.resize(queues.len(), VecDeque::new());
        for (at, replica) in queues.iter().enumerate() {
            self.sample(
                at,
                (replica.origin.accepted(), replica.origin.answered()),
                now,
            );
        }
    }

    fn sample(&mut self, at: usize, (accepted, answered): (u64, u64), now: Instant) {
        let samples = &mut self.0[at];
        while samples.pop_front_if(|it| it.0 <= answered).is_some() {}
        let is_due = samples
            .back()
            .is_none_or(|&(count, time)| count < accepted && time.plus_millis(LATE_MILLIS) <= now);
        if is_due && answered < accepted && samples.len() < SAMPLES_MAX {
            samples.push_back((accepted, now));
        }
    }

    fn oldest(&self, at: usize, answered: u64) -> Option<Instant> {
        let mut samples = self.0.get(at)?.iter();
        samples.find(|it| answered < it.0).map(|it| it.1)
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// For how many milliseconds this node's disk has been busy with one write.
    #[must_use]
    pub fn disk_wait_millis(&self, now: Instant) -> u64 {
        self.shards.store.log.running_write_micros(now) / 1000
    }

    #[must_use]
    pub fn longest_wait(&self, now: Instant) -> Option<Wait> {
        let disk_millis = self.disk_wait_millis(now);
        let waits = self
            .shards
            .queues
            .iter()
            .enumerate()
            .filter_map(|(at, replica)| {
                let (accepted, answered) = (replica.origin.accepted(), replica.origin.answered());
                if replica.consensus().is_alone() {
                    // A single node does not tick, and has only its disk to wait for.
                    let is_waiting = answered < accepted && !replica.shard().is_unlogged();
                    return is_waiting.then_some((disk_millis, replica));
                }
                let since = self.waits.oldest(at, answered)?;
                Some((now.micros_since(since) / 1000, replica))
            });
        let (millis, replica) = waits.max_by_key(|it| it.0)?;
        let shard = replica.shard();
        let cause = match replica.leader().map(|it| it.1) {
            None => WaitCause::NoLeader,
            Some(_) if self.shards.store.blocked.contains(&shard) => WaitCause::FullDisks,
            Some(node)
                if node != self.shards.options.node
                    && (!self.peers.delivers(node)
                        || self.shards.store.mail.backlog(node, shard) > 0) =>
            {
                WaitCause::Route(node)
            }
            Some(node) if node == self.shards.options.node && disk_millis > HUNG_DISK_MILLIS => {
                WaitCause::OwnDisk
            }
            Some(node) => WaitCause::Leader(node),
        };
        Some(Wait {
            shard,
            millis,
            cause,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_is_timed_while_an_earlier_one_still_waits() {
        let (mut waits, at) = (Waits(vec![VecDeque::new()]), |it| {
            Instant(0).plus_millis(it)
        });
        for (counts, millis) in [((1, 0), 0), ((2, 0), 300), ((2, 1), 4_500)] {
            waits.sample(0, counts, at(millis));
        }
        assert_eq!([1, 2].map(|it| waits.oldest(0, it)), [Some(at(300)), None]);
    }
}
