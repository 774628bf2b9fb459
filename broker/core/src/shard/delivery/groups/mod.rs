//! Ordered groups and fair queues (decisions 0182 and 0183).
//!
//! The [`Schedule`] only chooses among the ready messages. The rest of [`Delivery`] still records
//! the state of each message, so the schedule can be dropped and rebuilt at any time.
//!
//! Invariants:
//! - Nothing is delivered until the schedule knows all taken messages.
//! - Ready messages enter the schedule in the order of their ids, so it can deliver while it is
//!   being built.
//! - A settled, expired, dropped or purged message blocks its ordered group until its removal is
//!   applied. Only the group's owner continues after an acknowledgement (rule 25).

mod batches;
mod deferral;
mod dropping;
mod schedule;
mod slab;
mod sorted_list;
mod suspects;

use std::ops::RangeInclusive;

use warren_cluster_core::broken;
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Bodies;

use super::checked_out::State;
use super::eviction::Head;
use super::quarantine::QUARANTINE;
use super::run_set::RunSet;
use super::settling::{Runs, add_to_runs};
use super::{Delivery, ServeContext};
use crate::definitions::grouping::{GroupMode, Grouping};
use crate::ids::MessageId;
use crate::shard::group_report::{Blocker, GroupLevels, GroupReport, GroupStatus};
use crate::shard::queue::blocks::Blocks;
use crate::shard::queue::dead::DeathReason;
use crate::shard::queue::group_keys::{GroupKey, NO_GROUP};
use crate::shard::queue::{EXPIRED_ON_ARRIVAL, Queue};
use dropping::Dropping;
use schedule::{Member, Sample, Schedule};
use suspects::Suspects;

/// The number of messages that one call adds to the schedule.
const INDEXED_PER_STEP: u32 = 2048;
/// A federated queue stops fetching other groups at this backlog. Otherwise one busy group would
/// move all messages away from the upstream's other consumers.
const FETCHED_MESSAGES_MAX: u64 = 100_000;
const FETCHED_BYTES_MAX: u64 = 256 << 20;
/// It also stops at this part of a length limit, which leaves room for the messages in flight.
const FETCHED_PART_OF_LIMIT: u64 = 10;

/// A resigning leader names at most this many runs of delivered messages per queue.
const DELIVERED_RUNS_MAX: usize = 16_384;

/// The leader's state of a queue with groups.
#[derive(Debug)]
pub(crate) struct Groups {
    settings: Grouping,
    schedule: Schedule,
    /// The id from which the schedule may lack taken messages.
    taken_from: Option<u64>,
    /// The id from which the schedule lacks the ready messages.
    ready_from: Option<u64>,
    /// The keys that this leader has read, because their messages are older than the settings.
    read_keys: Blocks<GroupKey>,
    /// The messages whose keys this leader could not read, because they are corrupt.
    unreadable: RunSet,
    /// The first and the latest message of the current round of `drop-head` and expiry.
    drops: Option<(u64, u64)>,
    dropping: Dropping,
    pub(super) suspects: Suspects,
    /// While the queue is being served, the number of deferred groups that wait for a drop.
    kept_credit: u64,
    /// See [`Delivery::expiry_time`].
    expiry_paused_at: Option<Time>,
    /// Indexing waits for the disk.
    pub(super) is_reading: bool,
}

impl Groups {
    fn new(settings: Grouping) -> Self {
        Self {
            schedule: Schedule::new(settings.mode),
            settings,
            taken_from: Some(0),
            ready_from: Some(0),
            read_keys: Blocks::default(),
            unreadable: RunSet::NONE,
            drops: None,
            dropping: Dropping::default(),
            suspects: Suspects::default(),
            kept_credit: 0,
            expiry_paused_at: None,
            is_reading: false,
        }
    }

    fn set_time(&mut self, now: Time) {
        self.schedule.seconds = u32::try_from(now.0 / 1000).unwrap_or(u32::MAX);
    }

    pub(super) fn is_indexed(&self) -> bool {
        self.taken_from.is_none() && self.ready_from.is_none()
    }

    /// Whether the groups are ordered, and none of them can deliver.
    fn is_exhausted(&self) -> bool {
        self.settings.mode.is_ordered() && self.is_indexed() && self.schedule.first().is_none()
    }

    /// Records the delivery or the quarantine of [`Delivery::head_by_group`].
    pub(super) fn delivered(&mut self, id: u64, is_taken: bool) {
        debug_assert_eq!(self.schedule.first().map(|it| it.id), Some(id));
        self.schedule.deliver_first(is_taken);
        if !is_taken {
            self.read_keys.remove(id);
        }
    }

    /// Records that a taken message is ready again.
    pub(super) fn requeued(&mut self, id: u64) {
        let is_indexed = self.ready_from.is_none_or(|from| id < from);
        self.schedule
            .release(id, is_indexed && !broken!("group_skips_requeued"));
    }

    /// Records that a ready message is being removed. With `blocks`, its group waits for that.
    pub(super) fn evicted(&mut self, id: u64, queue: &Queue, blocks: bool) {
        match self.member(id, queue) {
            Some(member) if blocks => self.schedule.take(member),
            Some(member) => self.schedule.remove(member),
            None => {}
        }
        self.read_keys.remove(id);
    }

    /// Records that an undelivered message is being removed through the log. If a crash loses that
    /// command, the next leader delivers the message, even an expired one if its clock is behind.
    pub(super) fn dropped(&mut self, id: u64, queue: &Queue, reason: Option<DeathReason>) {
        let blocks = self.settings.mode.is_ordered()
            && queue.messages.get(id).is_some_and(|it| {
                !it.place.is_settled() && it.expiry() != Some(EXPIRED_ON_ARRIVAL)
            });
        if !blocks || !matches!(reason, Some(DeathReason::MaxLength | DeathReason::Expired)) {
            return self.evicted(id, queue, blocks);
        }
        if let Some(member) = self.member(id, queue).filter(|it| it.group != NO_GROUP) {
            self.dropping.insert(id, member.group);
        }
        self.evicted(id, queue, false);
        if self
            .drops
            .is_none_or(|it| queue.messages.get(it.1).is_none())
        {
            self.expiry_paused_at = None;
        }
        let round = self.drops.filter(|it| queue.messages.get(it.0).is_some());
        self.drops = Some((round.map_or(id, |it| it.0), id));
    }

    /// Whether the group whose turn it is has a drop in flight.
    fn awaits_drop(&self) -> bool {
        !self.dropping.is_empty()
            && self
                .schedule
                .first()
                .is_some_and(|it| self.dropping.has(it.group))
    }

    /// Records that a taken message waits for a retry or a repair, so no later one may follow it.
    pub(super) fn interrupted(&mut self, id: u64) {
        self.schedule.disown(id);
    }

    /// Records that a message has left the queue.
    pub(super) fn removed(&mut self, id: u64) {
        self.schedule.release(id, false);
        self.dropping.remove(id);
        self.suspects.forget(id);
        self.read_keys.remove(id);
    }

    /// Records that claims have made messages unacknowledged.
    pub(super) fn claimed(&mut self) {
        self.taken_from = Some(0);
    }

    /// Frees a part of a discarded state. Returns true if little is left.
    pub(crate) fn free(&mut self, budget: &mut usize) -> bool {
        self.schedule.free(budget)
    }

    /// Requests the bodies that the groups will need after message `id`.
    pub(super) fn read_ahead(&self, id: u64, queue: &Queue, bodies: &mut dyn Bodies) {
        let later = self.schedule.upcoming().into_iter().filter(|it| *it > id);
        let next = later.filter_map(|it| queue.messages.get(it));
        bodies.want_next(queue.id.0, &mut next.map(|it| (it.place, it.len)));
    }

    /// Returns `None` if the message's key is unknown.
    fn member(&self, id: u64, queue: &Queue) -> Option<Member> {
        let key = queue
            .group_key(id)
            .or_else(|| self.read_keys.get(id).copied())?;
        let group = key.group();
        // A quorum queue's default priority would let a group starve one that sets the lowest.
        let rank = match queue.messages.get(id)?.band {
            0 if self.settings.mode.is_fair() => 0,
            band => queue.rank(band),
        };
        Some(Member { id, group, rank })
    }

    /// Like [`Self::member`], but reads an unknown key. That may set `is_reading` instead.
    fn read_member(&mut self, id: u64, queue: &Queue, bodies: &mut dyn Bodies) -> Option<Member> {
        if let Some(member) = self.member(id, queue) {
            return Some(member);
        }
        let message = queue.messages.get(id)?;
        let key = if message.place.is_settled() {
            GroupKey::NONE
        } else if let Some(bytes) = bodies.peek(message.place, message.len) {
            GroupKey::of(&self.settings.source, &bytes)
        } else if bodies.want(queue.id.0, id, message.place, message.len) {
            let next = queue.messages.range(id + 1..=u64::MAX);
            bodies.want_next(queue.id.0, &mut next.map(|(_, it)| (it.place, it.len)));
            self.is_reading = true;
            return None;
        } else {
            // The body is corrupt, so the message will be quarantined.
            if !self.unreadable.contains(id) {
                self.unreadable.insert(id);
            }
            GroupKey::NONE
        };
        self.read_keys.insert(id, key, 0);
        self.member(id, queue)
    }
}

impl Delivery {
    #[inline]
    pub(super) fn groups(&self) -> Option<&Groups> {
        self.extras.allocated()?.groups.as_deref()
    }

    #[inline]
    pub(super) fn groups_mut(&mut self) -> Option<&mut Groups> {
        self.extras.allocated_mut()?.groups.as_deref_mut()
    }

    #[inline]
    pub(crate) fn has_groups(&self) -> bool {
        self.groups().is_some()
    }

    #[inline]
    pub(crate) fn has_ordered_groups(&self) -> bool {
        self.groups()
            .is_some_and(|it| it.settings.mode.is_ordered())
    }

    #[inline]
    pub(crate) fn has_fair_groups(&self) -> bool {
        self.groups().is_some_and(|it| it.settings.mode.is_fair())
    }

    /// The message that a fair queue drops at its length limit.
    pub(super) fn head_of_largest_group(&self) -> Option<u64> {
        let groups = self.groups().filter(|it| it.settings.mode.is_fair());
        groups?.schedule.head_of_largest()
    }

    /// The ready messages of a group that this leader has indexed.
    pub(crate) fn size_of_group(&self, group: u64) -> u64 {
        self.groups().map_or(0, |it| it.schedule.size_of(group))
    }

    /// The runs of the checked-out messages, if the queue has groups and the runs are few.
    pub(crate) fn delivered_runs(&self) -> Option<Vec<(u64, u64)>> {
        self.groups()?;
        let mut runs = Runs::default();
        for (id, _) in self.checked_out.range(0..=u64::MAX) {
            add_to_runs(&mut runs, id);
            if runs.len() > DELIVERED_RUNS_MAX {
                return None;
            }
        }
        Some(runs.to_vec())
    }

    /// Brings the groups up to date before the queue is served.
    #[inline(never)]
    pub(super) fn prepare_groups(
        &mut self,
        queue: &mut Queue,
        serve: ServeContext,
        bodies: &mut dyn Bodies,
    ) {
        if let Some(groups) = self.groups_mut() {
            groups.set_time(serve.now.wall);
        }
        self.review_suspects(queue, serve, bodies);
        if self.can_index_groups() {
            self.index_groups(queue, serve.now.wall, bodies);
        }
    }

    /// Whether a federation link should treat the queue as empty, because all its groups are
    /// blocked and it has room for others.
    pub(crate) fn needs_other_groups(&self, queue: &Queue) -> bool {
        let bound = |limit: Option<u64>, most: u64| {
            limit.map_or(most, |it| most.min(it / FETCHED_PART_OF_LIMIT))
        };
        self.groups().is_some_and(Groups::is_exhausted)
            && queue.options.as_ref().is_some_and(|it| {
                self.waiting(queue) < bound(it.max_length, FETCHED_MESSAGES_MAX)
                    && queue.bytes < bound(it.max_length_bytes, FETCHED_BYTES_MAX)
            })
    }

    /// Whether serving the queue would add messages to its schedule.
    pub(crate) fn can_index_groups(&self) -> bool {
        self.groups()
            .is_some_and(|it| !it.is_indexed() && !it.is_reading)
    }

    /// Whether a removal in flight may unblock a group. A client that acknowledges and then polls
    /// must not be told that the queue is empty.
    pub(super) fn awaits_group_release(&self, queue: &Queue) -> bool {
        self.has_ordered_groups()
            && self.ready(queue) > 0
            && (self.leaving > 0
                || !self.extras.purges.is_empty()
                || self.open_drops(queue).is_some())
    }

    /// The first message of the current round of drops, unless all of the round is applied.
    fn open_drops(&self, queue: &Queue) -> Option<u64> {
        let (first, latest) = self.groups()?.drops?;
        queue.messages.get(latest).map(|_| first)
    }

    /// Whether evictions must wait for the rest of their round, which ends with its first commit.
    /// Otherwise a full queue would always have a drop in flight, and never unblock its groups.
    pub(crate) fn pauses_drops(&self, queue: &Queue) -> bool {
        let first = self.open_drops(queue);
        first.is_some_and(|id| queue.messages.get(id).is_none()) && self.has_demand()
    }

    /// The time up to which messages have expired. It does not advance while a consumer waits for
    /// the commit of an expiry. Otherwise a busy group's next message would expire during each
    /// commit, and the group would never deliver.
    #[inline(never)]
    pub(super) fn expiry_time(&self, now: Time) -> Time {
        let paused_at = self.groups().and_then(|it| it.expiry_paused_at);
        paused_at
            .filter(|it| *it <= now && self.is_awaited())
            .unwrap_or(now)
    }

    /// Records that messages have expired, which may have blocked their groups.
    pub(super) fn pause_expiry(&mut self, queue: &Queue, now: Time) {
        let is_awaited = self.open_drops(queue).is_some() && self.is_awaited();
        let paused_at = is_awaited.then(|| self.expiry_time(now));
        if let Some(groups) = self.groups_mut() {
            groups.expiry_paused_at = paused_at;
        }
    }

    /// Ends the pause after serving, if the removals are applied or many more are to come.
    pub(super) fn resume_expiry(&mut self, queue: &Queue) {
        if (self.budget == 0 || self.open_drops(queue).is_none())
            && let Some(groups) = self.groups_mut()
        {
            groups.expiry_paused_at = None;
        }
    }

    /// Restarts the groups if a repair has made a key readable. Returns the discarded state.
    pub(crate) fn regroup_repaired(&mut self, id: u64, queue: &Queue) -> Option<Box<Groups>> {
        if !self.groups()?.unreadable.contains(id) {
            return None;
        }
        self.restart_groups(queue)
    }

    /// Restarts the groups if the queue's settings have changed. Returns the discarded state.
    pub(super) fn configure_groups(&mut self, queue: &Queue) -> Option<Box<Groups>> {
        if self.groups().map(|it| &it.settings) == queue.grouping() {
            return None;
        }
        self.restart_groups(queue)
    }

    /// Starts a new schedule if the queue has groups. Returns the discarded state.
    pub(super) fn restart_groups(&mut self, queue: &Queue) -> Option<Box<Groups>> {
        let discarded = self.take_groups();
        if let Some(settings) = queue.grouping() {
            self.extras.groups = Some(Box::new(Groups::new(settings.clone())));
        }
        discarded
    }

    /// Removes the state of the groups, which can be too large to free in one step.
    pub(crate) fn take_groups(&mut self) -> Option<Box<Groups>> {
        self.extras.allocated_mut()?.groups.take()
    }

    /// Adds a message that was just enqueued, unless indexing will reach it.
    pub(crate) fn add_to_group(&mut self, id: u64, queue: &Queue) {
        if let Some(groups) = self.groups_mut().filter(|it| it.ready_from.is_none())
            && let Some(member) = groups.member(id, queue)
        {
            groups.schedule.add(member);
        }
    }

    /// Records a holder's acknowledgements, whose command is still to be committed.
    // A separate pass keeps the loop of a plain queue small enough to be inlined.
    #[inline(never)]
    pub(super) fn acknowledge_in_groups(&mut self, slot: u32, ids: RangeInclusive<u64>) {
        let releases = broken!("group_released_before_commit");
        if let Some(groups) = &mut self.extras.groups
            && (groups.settings.batch_size > 1
                || groups.settings.mode == GroupMode::Fair
                || releases)
        {
            self.checked_out.for_range(ids, |id, entry| {
                if entry.state == State::Held(slot) {
                    match releases {
                        true => groups.removed(id),
                        false => groups.schedule.rest(id),
                    }
                }
            });
        }
    }

    /// Adds the next messages to the schedule, and asks for another step if more remain.
    #[cold]
    pub(crate) fn index_groups(&mut self, queue: &Queue, now: Time, bodies: &mut dyn Bodies) {
        let Some(mut groups) = self.extras.groups.take() else {
            return;
        };
        groups.set_time(now);
        for _ in 0..INDEXED_PER_STEP {
            match (groups.taken_from, groups.ready_from) {
                _ if groups.is_reading => break,
                (Some(from), _) => {
                    groups.taken_from = self.index_taken(&mut groups, from, queue, bodies);
                }
                (None, Some(from)) => {
                    groups.ready_from = self.index_ready(&mut groups, from, queue, bodies);
                }
                (None, None) => break,
            }
        }
        self.extras.groups = Some(groups);
        if self.can_index_groups() {
            self.extras.due = Some(now);
        }
    }

    /// Indexes one checked-out message. Returns the id at which to continue.
    fn index_taken(
        &self,
        groups: &mut Groups,
        from: u64,
        queue: &Queue,
        bodies: &mut dyn Bodies,
    ) -> Option<u64> {
        let (id, entry) = self.checked_out.first_from(from)?;
        if entry.state != State::Requeued
            && !broken!("group_ignores_claims")
            && let Some(member) = groups.read_member(id, queue, bodies)
        {
            groups.schedule.take(member);
        }
        Some(id + u64::from(!groups.is_reading))
    }

    /// Indexes one message if it is ready or being removed. Returns the id at which to continue.
    fn index_ready(
        &self,
        groups: &mut Groups,
        from: u64,
        queue: &Queue,
        bodies: &mut dyn Bodies,
    ) -> Option<u64> {
        let (id, message) = queue.messages.first_from(from)?;
        let is_ready = self.is_ready(id, message, queue);
        let blocks = groups.settings.mode.is_ordered() && !broken!("group_ignores_claims");
        if (is_ready || blocks)
            && let Some(member) = groups.read_member(id, queue, bodies)
        {
            match is_ready {
                true => groups.schedule.add(member),
                false => groups.schedule.take(member),
            }
        }
        Some(id + u64::from(!groups.is_reading))
    }

    /// The next message to deliver from a queue with groups.
    #[inline(never)]
    pub(super) fn head_by_group<'a>(&mut self, queue: &'a Queue) -> Option<Head<'a>> {
        loop {
            let groups = self.groups_mut().filter(|it| it.taken_from.is_none())?;
            let member = groups.schedule.first()?;
            let id = member.id;
            if let Some(message) = queue.messages.get(id) {
                debug_assert!(self.is_ready(id, message, queue), "{id} is not ready");
                let requeued = self.checked_out.get(id).is_some();
                return Some(Head {
                    id,
                    requeued,
                    message,
                });
            }
            // A command has removed the message, although this leader has not evicted it.
            groups.schedule.remove(member);
        }
    }

    pub(crate) fn group_levels(&self) -> Option<GroupLevels> {
        self.groups().map(|it| GroupLevels {
            count: it.schedule.count(),
            blocked: it.schedule.blocked_count(),
            largest: it.schedule.largest_size(),
            is_exhausted: it.is_exhausted(),
            blocked_since: it.schedule.blocked_since().map_or(0, u64::from),
        })
    }

    /// The largest and the blocked groups, without their keys.
    pub(crate) fn group_report(&self, queue: &Queue, limit: usize) -> GroupReport {
        let Some(groups) = self.groups() else {
            return GroupReport::default();
        };
        let status = |sample: Sample| GroupStatus {
            key: None,
            message: MessageId(sample.id),
            ready: sample.ready,
            taken: sample.taken,
            failures: queue
                .messages
                .get(sample.id)
                .map_or(0, |it| it.delivery_count),
            blocker: self.blocker(sample.id, queue),
        };
        let schedule = &groups.schedule;
        GroupReport {
            groups: schedule.count(),
            is_indexing: !groups.is_indexed(),
            largest: schedule.largest(limit).into_iter().map(status).collect(),
            blocked: schedule.blocked(limit).into_iter().map(status).collect(),
        }
    }

    fn blocker(&self, id: u64, queue: &Queue) -> Option<Blocker> {
        let Some(entry) = self.checked_out.get(id) else {
            let is_ready = self.is_ready(id, queue.messages.get(id)?, queue);
            return (!is_ready).then_some(Blocker::Removal);
        };
        Some(match entry.state {
            State::Requeued => return None,
            State::Leaving => Blocker::Removal,
            State::AwaitingRetry => Blocker::RetryDelay,
            State::Held(slot) => match self.holders.state(slot)?.holder {
                holder if holder == QUARANTINE => Blocker::Corrupt,
                holder => Blocker::Holder(holder),
            },
        })
    }
}
