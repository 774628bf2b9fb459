//! Deletes the rows of closed or ownerless queues, and the tombstones of dropped queues.
//!
//! Invariant: a cleanup is retried until the rows show that it is done, because a transaction may
//! be refused or lost in a leader change.

use std::collections::VecDeque;

use warren_cluster_core::ids::Instant;

use crate::dispatch::reconcile;
use crate::dispatch::work::Work;
use crate::ids::QueueId;
use crate::shard::effect::Effect;
use crate::topology::Topology;

/// What does not show in the rows is done again after this. A connection that is over has as long
/// to delete the rows of its queues.
const AGAIN_MILLIS: u64 = 1_000;
/// Whoever asked for a queue to be deleted has so long to delete its rows: while they are there, he
/// can ask again how many messages there were. Their name is free for whoever wants it meanwhile.
const ANSWERED_MILLIS: u64 = 10_000;

/// One thing to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cleanup {
    /// The queue is closed, or its connection is gone: its row goes.
    Remove { queue: QueueId, by: RowDeleter },
    /// The queue is dropped: its tombstone goes.
    Forget(QueueId),
}

/// All of them, and when they are due.
#[derive(Debug, Default)]
pub struct Cleanups {
    /// Due at once.
    new: VecDeque<Cleanup>,
    /// In the order of their times.
    later: VecDeque<(Instant, Cleanup)>,
    /// The same, of what somebody has asked for.
    asked: VecDeque<(Instant, Cleanup)>,
}

/// Whose work it is first to delete the rows of a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RowDeleter {
    Us,
    /// The connection that had it, as it ends.
    Owner,
    /// Whoever has asked for it to be closed.
    Asker,
}

impl Cleanup {
    /// What an effect of a shard's leader wants done; `None` where it is for a session.
    #[must_use]
    pub fn of(effect: &Effect) -> Option<Self> {
        match *effect {
            Effect::Closed { queue, asked } => {
                let by = if asked {
                    RowDeleter::Asker
                } else {
                    RowDeleter::Us
                };
                Some(Self::Remove { queue, by })
            }
            Effect::Dropped { queue } => Some(Self::Forget(queue)),
            _ => None,
        }
    }

    /// Whether it is in nobody's way: it may wait for others.
    #[must_use]
    pub fn can_wait(self) -> bool {
        match self {
            Self::Remove { by, .. } => by != RowDeleter::Us,
            Self::Forget(_) => true,
        }
    }

    fn is_left(self, topology: &Topology) -> bool {
        match self {
            Self::Remove { queue, .. } => topology.queue(queue).is_some(),
            Self::Forget(queue) => topology.has_tombstone(queue),
        }
    }

    fn start(self, topology: &Topology, work: &mut Work) {
        match self {
            Self::Remove { queue, .. } => super::remove(topology, queue, work),
            Self::Forget(queue) => {
                let (shard, transaction) = reconcile::forget(queue);
                work.transact(shard, transaction, None);
            }
        }
    }
}

impl Cleanups {
    /// Keeps it to be done.
    pub fn add(&mut self, cleanup: Cleanup, now: Instant) {
        match cleanup {
            Cleanup::Remove {
                by: RowDeleter::Asker,
                ..
            } => {
                let at = now.plus_millis(ANSWERED_MILLIS);
                self.asked.push_back((at, cleanup));
            }
            Cleanup::Remove {
                by: RowDeleter::Owner,
                ..
            } => self.put_off(cleanup, now),
            Cleanup::Remove {
                by: RowDeleter::Us, ..
            }
            | Cleanup::Forget(_) => self.new.push_back(cleanup),
        }
    }

    fn put_off(&mut self, cleanup: Cleanup, now: Instant) {
        let at = now.plus_millis(AGAIN_MILLIS);
        self.later.push_back((at, cleanup));
    }

    /// When [`Self::work`] wants to be called.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let later = self.later.front().into_iter().chain(self.asked.front());
        if self.new.is_empty() {
            later.map(|(at, _)| *at).min()
        } else {
            Some(Instant(0))
        }
    }

    /// Does what is due and not done yet; whether it did anything.
    pub fn work(&mut self, now: Instant, topology: &Topology, work: &mut Work) -> bool {
        let mut any = false;
        let due = |it: &mut (Instant, Cleanup)| it.0 <= now;
        for later in [&mut self.later, &mut self.asked] {
            while let Some((_, cleanup)) = later.pop_front_if(due) {
                if cleanup.is_left(topology) {
                    self.new.push_back(cleanup);
                }
            }
        }
        while let Some(cleanup) = self.new.pop_front() {
            any = true;
            cleanup.start(topology, work);
            self.put_off(cleanup, now);
        }
        any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId(4);

    #[test]
    fn what_was_noted_is_done_at_once_and_forgotten_when_the_rows_show_it() {
        let topology = Topology::new(1);
        let (mut cleanups, mut work) = (Cleanups::default(), Work::default());
        cleanups.add(Cleanup::Forget(QUEUE), Instant(5));
        assert_eq!(cleanups.deadline(), Some(Instant(0)));
        assert!(cleanups.work(Instant(5), &topology, &mut work));
        assert_eq!(work.items.len(), 1);
        let again = Instant(5).plus_millis(AGAIN_MILLIS);
        assert_eq!(cleanups.deadline(), Some(again));
        assert!(
            !cleanups.work(again, &topology, &mut work),
            "no tombstone is left"
        );
        assert_eq!(cleanups.deadline(), None);
    }

    #[test]
    fn whoever_deletes_a_queue_has_time_to_do_it() {
        let topology = Topology::new(1);
        let (mut cleanups, mut work) = (Cleanups::default(), Work::default());
        for (by, millis) in [
            (RowDeleter::Asker, ANSWERED_MILLIS),
            (RowDeleter::Owner, AGAIN_MILLIS),
        ] {
            cleanups.add(Cleanup::Remove { queue: QUEUE, by }, Instant(0));
            assert!(!cleanups.work(Instant(0), &topology, &mut work));
            assert_eq!(cleanups.deadline(), Some(Instant(millis * 1000)));
        }
    }
}
