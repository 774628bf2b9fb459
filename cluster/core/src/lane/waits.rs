//! Finds the publishes of this node that wait longest for their outcome, and the cause.

use super::Lane;
use crate::ids::{Instant, NodeId, ShardId};
use crate::machine::Machine;
use crate::replica::Replica;
use crate::timing::HUNG_DISK_MILLIS;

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

/// For each queue shard, a number of accepted batches, and the time since which not all of them
/// have been answered.
#[derive(Debug, Default)]
pub(super) struct Waits(Vec<(u64, Instant)>);

impl Waits {
    pub(super) fn tick<M: Machine, T: Copy>(&mut self, queues: &[Replica<M, T>], now: Instant) {
        self.0.resize(queues.len(), (0, now));
        for (watched, replica) in self.0.iter_mut().zip(queues) {
            let (accepted, answered) = replica.batch_counts();
            if watched.0 <= answered {
                *watched = (accepted, now);
            }
        }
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
                let (accepted, answered) = replica.batch_counts();
                if replica.consensus().is_alone() {
                    // A single node does not tick, and has only its disk to wait for.
                    let is_waiting = answered < accepted && !replica.shard().is_unlogged();
                    return is_waiting.then_some((disk_millis, replica));
                }
                let (_, since) = self.waits.0.get(at).filter(|it| answered < it.0)?;
                Some((now.micros_since(*since) / 1000, replica))
            });
        let (millis, replica) = waits.max_by_key(|it| it.0)?;
        let shard = replica.shard();
        let cause = match replica.leader().map(|it| it.1) {
            None => WaitCause::NoLeader,
            Some(_) if self.shards.store.blocked.contains(&shard) => WaitCause::FullDisks,
            Some(node) if node != self.shards.options.node && !self.peers.delivers(node) => {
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
