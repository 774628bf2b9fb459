//! The parts of a queue's delivery state that an ordinary queue does not allocate (decision 0171).

use std::collections::{BTreeMap, VecDeque};

use warren_cluster_core::ids::{Instant, Time};

use super::consumer_timeout::TimeoutRounds;
use super::dead_letter::Deaths;
use super::drain::MissedDrain;
use super::groups::Groups;
use super::priorities::{PriorityLevels, Unsorted};
use super::purge_and_close::{Closer, Purge};
use super::requeued::Requeued;
use super::run_set::RunSet;
use super::set_aside::SetAside;
use super::{Delivery, Get};
use crate::ids::{Holder, MessageId};
use crate::shard::compact::Empty;
use crate::shard::queue::Queue;
use crate::shard::queue::dead::DeathReason;
use crate::shard::timers::deadlines::Deadlines;

/// The state of a consumer timeout, a byte limit and a TTL. It is separate from the larger
/// [`Extras`], because one policy can give these limits to all queues.
#[derive(Debug, Default)]
pub(super) struct LimitState {
    pub(super) rounds: TimeoutRounds,
    /// The body bytes of the messages that are ready or wait for a retry, if they are counted. See
    /// [`super::max_length`].
    pub(super) waiting_bytes: Option<u64>,
    /// Messages from this id on arrived while a consumer was waiting, so they are exempt from their
    /// TTL.
    pub(super) exempt_from: Option<u64>,
    /// At least one exempt message has expired.
    pub(super) has_exempt_expired: bool,
}

const _: () = assert!(size_of::<LimitState>() <= 64);

impl Empty for LimitState {
    const EMPTY: &'static Self = &Self {
        rounds: TimeoutRounds::NONE,
        waiting_bytes: None,
        exempt_from: None,
        has_exempt_expired: false,
    };
}

/// The state of everything except delivering messages in order and acknowledging them.
#[derive(Debug, Default)]
pub(super) struct Extras {
    pub(super) requeued: Requeued,
    /// The messages in a retry delay, by its end on the monotonic clock.
    pub(super) awaiting_retry: Deadlines<Instant, u64>,
    pub(super) aside: Option<Box<SetAside>>,
    /// The ready messages that are ordered by priority instead of by id.
    pub(super) levels: PriorityLevels,
    pub(super) unsorted: Option<Unsorted>,
    pub(super) groups: Option<Box<Groups>>,
    /// The claims until all have arrived: a map from a run's first id to its last id and holder
    /// slot.
    pub(super) claimed: BTreeMap<u64, (u64, u32)>,
    /// The id after the newest claimed message. The ready messages from the cursor up to this id
    /// are ordered as if they were requeued.
    pub(super) unclaimed_below: u64,
    /// The number of messages that are being removed and are not in `checked_out`.
    pub(super) doomed: u64,
    /// The ids of the doomed messages at or above the cursor, and perhaps of some below it.
    pub(super) skipped: RunSet,
    /// The earliest expiry of requeued messages, until the leader's timers have taken it.
    pub(super) due: Option<Time>,
    /// The proposed single active consumer, until its command is applied.
    pub(super) activating: Option<Holder>,
    pub(super) gets: VecDeque<Get>,
    /// The slot of the latest delivery under a delivery rate, in nanoseconds.
    pub(super) last_slot: Option<u64>,
    pub(super) was_last_slot_a_get: bool,
    /// The end of the queue's pause, once it has passed.
    pub(super) ended_pause: Option<Time>,
    /// When to serve the queue again, until the leader's timers have taken it.
    pub(super) serve_at: Option<Instant>,
    pub(super) missed_drain: MissedDrain,
    pub(super) purges: VecDeque<Purge>,
    /// The arguments of a close command that is still to be proposed.
    pub(super) close: Option<(bool, MessageId)>,
    pub(super) closers: Vec<Closer>,
    pub(super) left_unused: bool,
    /// The number of annotations that are proposed and not applied. Redeliveries wait for them.
    pub(super) annotating: u32,
    pub(super) reserve_ahead: u64,
    /// The newest proposed reservation, which is the id below which messages may be delivered.
    pub(super) reserving: u64,
    /// The runs of ids whose numbers of failed deliveries are still to be proposed.
    pub(super) returns: Vec<(u64, u64, u16)>,
    /// The runs of ids that are being dead-lettered, until that is applied.
    pub(super) deaths: Deaths,
    /// The dropped and dead-lettered messages that are not in the shard's counters yet.
    pub(super) uncounted: Vec<(DeathReason, u64)>,
}

impl Empty for Extras {
    const EMPTY: &'static Self = &Self {
        requeued: Requeued::NONE,
        awaiting_retry: Deadlines::NONE,
        aside: None,
        levels: PriorityLevels::NONE,
        unsorted: None,
        groups: None,
        claimed: BTreeMap::new(),
        unclaimed_below: 0,
        doomed: 0,
        skipped: RunSet::NONE,
        due: None,
        activating: None,
        gets: VecDeque::new(),
        last_slot: None,
        was_last_slot_a_get: false,
        ended_pause: None,
        serve_at: None,
        missed_drain: MissedDrain::NONE,
        purges: VecDeque::new(),
        close: None,
        closers: Vec::new(),
        left_unused: false,
        annotating: 0,
        reserve_ahead: 0,
        reserving: 0,
        returns: Vec::new(),
        deaths: Deaths::NONE,
        uncounted: Vec::new(),
    };
}

impl Extras {
    /// Returns a message to the order of delivery.
    pub(super) fn requeue(&mut self, id: u64, was_sent: bool, queue: &Queue) {
        let rank = queue.messages.get(id).map(|it| queue.rank(it.band));
        match (queue.is_quorum(), rank) {
            (true, Some(rank)) if !was_sent => {
                let is_restored = id < self.unclaimed_below;
                self.requeued.return_unsent(id, rank, is_restored);
            }
            (true, _) => self.requeued.return_sent(id),
            // In a classic queue, a requeued message returns to its position among the priorities.
            (false, Some(rank)) if queue.has_levels => self.levels.insert(rank, id),
            (false, _) => self.requeued.insert(id),
        }
        if let Some(groups) = &mut self.groups {
            groups.requeued(id);
        }
    }

    /// Keeps a requeued message out of the order of delivery until its retry.
    pub(super) fn await_retry(&mut self, id: u64, until: Instant) {
        self.awaiting_retry.set(id, Some(until));
        if let Some(groups) = &mut self.groups {
            groups.interrupted(id);
        }
    }

    /// The number of messages that wait for a retry or are set aside.
    #[inline]
    pub(super) fn unavailable(&self) -> u64 {
        self.awaiting_retry.len() as u64 + self.aside.as_ref().map_or(0, |it| it.len())
    }

    /// Records that a message no longer waits for a retry, and is no longer set aside.
    pub(super) fn end_wait(&mut self, id: u64) {
        self.awaiting_retry.set(id, None);
        if let Some(aside) = &mut self.aside {
            aside.remove(id);
        }
    }

    /// Forgets a message that has left the queue.
    #[inline]
    pub(super) fn forget(&mut self, id: u64) {
        self.requeued.forget(id);
        if let Some(aside) = &mut self.aside {
            aside.forget(id);
        }
        if let Some(groups) = &mut self.groups {
            groups.removed(id);
        }
    }

    /// Whether the default value would be equivalent.
    fn is_empty(&self, queue: &Queue, cursor: u64) -> bool {
        // The pattern names every field, so that a new one cannot be forgotten.
        let Self {
            requeued,
            awaiting_retry,
            aside,
            levels,
            unsorted: None,
            groups: None,
            claimed,
            unclaimed_below,
            doomed: 0,
            skipped,
            due: None,
            activating: None,
            gets,
            last_slot: None,
            was_last_slot_a_get: _,
            ended_pause: None,
            serve_at: None,
            missed_drain,
            purges,
            close: None,
            closers,
            left_unused: false,
            annotating: 0,
            reserve_ahead: 0,
            reserving,
            returns,
            deaths,
            uncounted,
        } = self
        else {
            return false;
        };
        requeued.is_unused()
            && awaiting_retry.len() == 0
            && aside.as_ref().is_none_or(|it| it.is_unused())
            && levels.is_empty()
            && claimed.is_empty()
            && *unclaimed_below <= cursor
            && skipped.is_empty()
            && gets.is_empty()
            && *missed_drain == MissedDrain::NONE
            && purges.is_empty()
            && closers.is_empty()
            && *reserving <= queue.reserved
            && returns.is_empty()
            && deaths.is_empty()
            && uncounted.is_empty()
    }
}

impl Delivery {
    /// Frees the extras if they hold no information.
    #[inline]
    pub(crate) fn shrink(&mut self, queue: &Queue) {
        self.extras.free_if(|it| it.is_empty(queue, self.cursor));
    }

    /// Whether this record and its [`LimitState`] are the only allocations.
    #[cfg(test)]
    pub(crate) fn is_inline(&self) -> bool {
        self.extras.allocated().is_none()
            && self.checked_out.is_inline()
            && self.settles.is_inline()
            && self.holders.is_inline()
    }

    #[cfg(test)]
    pub(crate) fn has_limit_state(&self) -> bool {
        self.limits.allocated().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::delivery::holders::HolderExtras;

    fn assert_is_default<T: Empty + std::fmt::Debug>() {
        assert_eq!(format!("{:?}", T::EMPTY), format!("{:?}", T::default()));
    }

    #[test]
    fn unallocated_state_reads_like_newly_allocated_state() {
        assert_is_default::<Extras>();
        assert_is_default::<LimitState>();
        assert_is_default::<HolderExtras>();
    }
}
