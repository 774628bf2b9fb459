//! The state of a vhost's `max-stored-bytes` on one node (decision 0181).
//!
//! Invariant: every [`Tier`] has a limit, so no kind of publish passes the quota without bound.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use super::meter::scaled;
use crate::ids::QueueId;

/// A queue is a *backlog* if it holds at least one part in this many of its vhost's limit.
pub(super) const BACKLOG_PARTS: u64 = 10;
/// Only a vhost that is far above its limit has more backlogs, and then no tier has space.
pub(super) const BACKLOGS_MAX: usize = 16;

/// How far a publish may take a vhost above its limit. The later tiers have space that the
/// publishers of a backlog cannot use up, so that the backlog's workers can continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Tier {
    #[default]
    Ordinary,
    /// The vhost has a backlog, and the message goes to other queues.
    BesideBacklog,
    /// The copies of a message that is already stored, and is routed later.
    Copies,
    /// The publish precedes an acknowledgement or a deletion.
    FreesSpace,
}

impl Tier {
    pub(super) const ALL: [Self; 4] = [
        Self::Ordinary,
        Self::BesideBacklog,
        Self::Copies,
        Self::FreesSpace,
    ];

    /// The stored bytes from which this tier's publishes wait. `unrouted` is the part that no
    /// client can consume yet. Copies always get some space above it, because only they can reduce
    /// it.
    pub(super) fn limit(self, quota: u64, unrouted: u64) -> u64 {
        match self {
            Self::Ordinary => quota,
            Self::BesideBacklog => scaled(quota, 115, 100),
            Self::Copies => {
                scaled(quota, 115, 100).max(unrouted.saturating_add(quota.div_ceil(20)))
            }
            Self::FreesSpace => scaled(quota, 120, 100),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Storage {
    /// It is 0 if there is no limit.
    pub(super) limit: AtomicU64,
    /// The last measurement of the whole cluster.
    pub(super) stored: AtomicU64,
    /// The total that this node has added.
    pub(super) admitted: AtomicU64,
    /// For each tier, the value of `admitted` from which it waits for the next measurement.
    pub(super) ceilings: [AtomicU64; Tier::ALL.len()],
    /// A publisher has waited for a measurement in this period.
    pub(super) has_slowed: AtomicBool,
    /// The ids of the vhost's backlogs. Unused entries are 0, which no queue has.
    backlogs: [AtomicU64; BACKLOGS_MAX],
}

impl Storage {
    pub(super) fn has_space(&self, tier: Tier) -> bool {
        self.limit.load(Relaxed) == 0
            || self.admitted.load(Relaxed) < self.ceilings[tier as usize].load(Relaxed)
    }

    /// The quota, if the tier's limit is reached.
    pub(super) fn reached_quota(&self, tier: Tier) -> Option<u64> {
        let quota = self.limit.load(Relaxed);
        (quota != 0 && self.stored.load(Relaxed) >= tier.limit(quota, 0)).then_some(quota)
    }

    pub(super) fn backlogs(&self) -> impl Iterator<Item = QueueId> {
        let ids = self.backlogs.iter().map(|it| it.load(Relaxed));
        ids.take_while(|it| *it != 0).map(QueueId)
    }

    pub(super) fn set_backlogs(&self, mut queues: impl Iterator<Item = QueueId>) {
        for entry in &self.backlogs {
            entry.store(queues.next().map_or(0, |it| it.0), Relaxed);
        }
    }
}
