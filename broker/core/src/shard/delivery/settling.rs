//! Settles delivered messages by acknowledging, rejecting or requeueing them.

use warren_cluster_core::broken;
use warren_cluster_core::machine::{Bodies, Context};

use crate::ids::{Holder, QueueId, SessionId};
use crate::shard::command;
use crate::shard::compact::InlineVec;
use crate::shard::effect::Effect;
use crate::shard::input::{Settle, Verdict};
use crate::shard::queue::Queue;
use crate::shard::queue::dead::DeathReason;

use super::checked_out::State;
use super::{Delivery, ServeContext, Sessions, delayed_retry};

/// Runs of message ids, each with its first and last id.
pub(super) type Runs = InlineVec<(u64, u64)>;

impl Delivery {
    /// Settles those messages of a run that the holder has. Returns true if that leaves a consumer
    /// without messages while others are ready, so that it waits for this round trip.
    pub(crate) fn settle(
        &mut self,
        queue: &mut Queue,
        settle: &Settle,
        serve: ServeContext,
        sessions: &mut Sessions,
        bodies: &mut dyn Bodies,
    ) -> bool {
        let Some(slot) = self.holders.find(settle.holder) else {
            return false;
        };
        if settle.first > settle.last {
            return false;
        }
        let ids = settle.first.0..=settle.last.0;
        let count = match settle.verdict {
            Verdict::Reject if queue.has_dead_letter_exchange() => self.mark_dead(slot, ids),
            Verdict::Ack | Verdict::Reject if serve.logged => self.mark_settled(slot, ids),
            Verdict::Ack | Verdict::Reject => self.remove(queue, slot, ids, bodies),
            Verdict::Requeue { .. } | Verdict::Unsent => {
                self.requeue(queue, slot, ids, settle.verdict, serve, bodies)
            }
            Verdict::Withheld | Verdict::TooLarge => {
                self.set_aside(queue, (slot, settle), serve, bodies)
            }
        };
        if matches!(settle.verdict, Verdict::Reject) {
            self.count_dead(DeathReason::Rejected, u64::from(count));
        }
        self.held -= u64::from(count);
        self.holders.release_messages(slot, count);
        let Some(state) = self.holders.state(slot).filter(|it| it.consumer.is_some()) else {
            self.leave(slot, queue.id, sessions);
            return false;
        };
        count > 0 && state.held == 0 && self.ready(queue) > 0
    }

    /// Removes a holder and requeues its messages, as failed deliveries if `failed` is set. Returns
    /// whether it was a consumer.
    pub(crate) fn remove_holder(
        &mut self,
        queue: &mut Queue,
        (holder, failed): (Holder, bool),
        serve: ServeContext,
        sessions: &mut Sessions,
        bodies: &mut dyn Bodies,
    ) -> bool {
        let Some(slot) = self.holders.find(holder) else {
            return false;
        };
        let stopped = self.holders.stop(slot);
        if let Some(extras) = self.extras.allocated_mut() {
            extras.gets.retain(|get| get.slot != slot);
        }
        let count = if self.holders.state(slot).is_some_and(|state| state.held > 0) {
            let verdict = Verdict::Requeue { failed };
            self.requeue(queue, slot, 0..=u64::MAX, verdict, serve, bodies)
        } else {
            0
        };
        self.held -= u64::from(count);
        if let Some(state) = self.holders.state_mut(slot) {
            debug_assert_eq!(
                state.held, count,
                "checked-out messages and their holder agree"
            );
            state.held = 0;
            state.waiting = 0;
        }
        self.leave(slot, queue.id, sessions);
        stopped
    }

    /// Forgets a message that an applied command has removed.
    pub(crate) fn forget(&mut self, id: u64, queue: QueueId, sessions: &mut Sessions) {
        if let Some(extras) = self.extras.allocated_mut() {
            extras.forget(id);
        }
        let Some(entry) = self.checked_out.remove(id) else {
            if self.extras.skipped.remove(id) || id < self.cursor {
                self.extras.doomed -= 1;
            } else {
                self.forget_bytes();
            }
            return;
        };
        match entry.state {
            State::Leaving => self.leaving -= 1,
            State::Requeued => {
                self.forget_bytes();
                if !self.extras.requeued.remove(id) {
                    self.extras.levels.remove(id);
                }
            }
            State::AwaitingRetry => {
                self.forget_bytes();
                self.extras.awaiting_retry.set(id, None);
            }
            State::Held(slot) => {
                self.held -= 1;
                self.holders.release_messages(slot, 1);
                self.leave(slot, queue, sessions);
            }
        }
    }

    /// Proposes the collected closes, purges, settles, dead messages and failure counts.
    pub(crate) fn propose(&mut self, queue: &Queue, context: &mut Context<'_, Effect>) {
        if self.extras.allocated().is_some() {
            self.propose_close(queue, context);
            self.propose_purge(queue, context);
            // The next message of an ordered group waits for these commands (rule 25).
            let removes = !self.settles.is_empty() || self.extras.deaths.has_unproposed();
            context.urgent |=
                removes && self.has_ordered_groups() && !broken!("group_released_before_commit");
        }
        let deduplicates_while_queued = queue.deduplicates_while_queued();
        let queue = queue.id;
        if !self.settles.is_empty() {
            merge(&mut self.settles);
            let runs = &self.settles;
            let write = |out: &mut _| command::encode_settle(out, queue, runs);
            context.proposals.push_deferrable(write);
            context.urgent |= deduplicates_while_queued;
            self.settles.clear(KEPT_RUNS);
        }
        let Some(extras) = self.extras.allocated_mut() else {
            return;
        };
        extras.deaths.propose(queue, context);
        if !extras.returns.is_empty() {
            // The sort is stable, so the newest count of an id stays last.
            extras.returns.sort_by_key(|run| run.0);
            let runs = newest(&extras.returns);
            let write = |out: &mut _| command::encode_return(out, queue, &runs);
            context.proposals.push(write);
            extras.returns = Vec::new();
        }
    }

    /// Marks the holder's messages in `ids` for removal. Returns their number.
    fn mark_settled(&mut self, slot: u32, ids: std::ops::RangeInclusive<u64>) -> u32 {
        if self.has_groups() {
            self.acknowledge_in_groups(slot, ids.clone());
        }
        let mut count = 0;
        let settles = &mut self.settles;
        self.checked_out.for_range(ids, |id, entry| {
            if entry.state == State::Held(slot) {
                entry.state = State::Leaving;
                count += 1;
                add_to_runs(settles, id);
            }
        });
        self.leaving += u64::from(count);
        count
    }

    /// Marks the holder's messages in `ids` for dead-lettering. Returns their number.
    fn mark_dead(&mut self, slot: u32, ids: std::ops::RangeInclusive<u64>) -> u32 {
        if self.has_fair_groups() && !self.has_ordered_groups() {
            self.acknowledge_in_groups(slot, ids.clone());
        }
        let mut count = 0;
        let deaths = &mut self.extras.deaths;
        self.checked_out.for_range(ids, |id, entry| {
            if entry.state == State::Held(slot) {
                entry.state = State::Leaving;
                count += 1;
                deaths.add(DeathReason::Rejected, (id, id));
            }
        });
        self.leaving += u64::from(count);
        count
    }

    /// Removes the holder's messages in `ids` from an unlogged queue. Returns their number.
    fn remove(
        &mut self,
        queue: &mut Queue,
        slot: u32,
        ids: std::ops::RangeInclusive<u64>,
        bodies: &mut dyn Bodies,
    ) -> u32 {
        let mut count = 0;
        let mut runs = Runs::default();
        let mut extras = self.extras.allocated_mut();
        self.checked_out.remove_range(ids, |id, entry| {
            let picked = entry.state == State::Held(slot);
            if picked {
                count += 1;
                if let Some(extras) = &mut extras {
                    extras.forget(id);
                }
                add_to_runs(&mut runs, id);
            }
            picked
        });
        for &(first, last) in runs.iter() {
            queue.remove(first..=last, bodies, |_| {});
        }
        count
    }

    /// Requeues the holder's messages in `ids`. Returns their number.
    fn requeue(
        &mut self,
        queue: &mut Queue,
        slot: u32,
        ids: std::ops::RangeInclusive<u64>,
        verdict: Verdict,
        serve: ServeContext,
        bodies: &mut dyn Bodies,
    ) -> u32 {
        let was_sent = verdict != Verdict::Unsent;
        let failed = matches!(verdict, Verdict::Requeue { failed: true })
            || broken!("every_requeue_counts_as_failure");
        let mut count = 0;
        let mut span = (u64::MAX, 0);
        let options = queue.options.as_ref();
        let limit = options.and_then(|it| it.delivery_limit);
        let retry = options.and_then(|it| it.delayed_retry).filter(|_| was_sent);
        let counted_from = queue.counted_from();
        let mut over_limit = Runs::default();
        let is_judged_later = failed && limit.is_some() && self.has_groups();
        let session = self.holders.state(slot).map(|it| it.holder.session);
        let is_quorum = queue.is_quorum();
        let extras = &mut *self.extras;
        let limits = self.limits.allocated_mut();
        let mut waiting_bytes = limits.and_then(|it| it.waiting_bytes.as_mut());
        self.checked_out.for_range(ids, |id, entry| {
            if entry.state != State::Held(slot) {
                return;
            }
            count += 1;
            span = (span.0.min(id), id);
            let failures = entry.delivery_count.saturating_add(u16::from(failed));
            let exceeds_limit = limit.is_some_and(|limit| u32::from(failures) > limit);
            let is_over_limit = failed && exceeds_limit && id >= counted_from && !is_judged_later;
            if is_judged_later && let Some((groups, session)) = extras.groups.as_mut().zip(session)
            {
                groups.suspects.note_failure(session, id);
            }
            if is_quorum && was_sent {
                extras.requeued.count(id, entry.delivery_count);
            }
            let retry = retry.filter(|_| !is_over_limit);
            let delay = retry.map_or(0, |retry| delayed_retry::millis(&retry, failed, failures));
            let asked = extras.requeued.take_asked_delay(id);
            let delay = asked.filter(|_| !is_over_limit).unwrap_or(delay);
            if failed {
                entry.delivery_count = failures;
                match is_over_limit {
                    true => add_to_runs(&mut over_limit, id),
                    false => add_counted(&mut extras.returns, id, failures),
                }
            }
            if let Some(bytes) = &mut waiting_bytes {
                **bytes += queue.counted_len(id);
            }
            if delay > 0 {
                entry.state = State::AwaitingRetry;
                extras.await_retry(id, serve.now.mono.plus_millis(delay));
                return;
            }
            entry.state = State::Requeued;
            extras.requeue(id, was_sent, queue);
        });
        if count > 0 {
            self.finish_requeue(queue, span, &over_limit, serve, bodies);
        }
        count
    }

    /// Completes a requeue of the ids in `span`. Those in `over_limit` have exceeded the delivery
    /// limit.
    fn finish_requeue(
        &mut self,
        queue: &mut Queue,
        span: (u64, u64),
        over_limit: &[(u64, u64)],
        serve: ServeContext,
        bodies: &mut dyn Bodies,
    ) {
        if !serve.logged {
            for (first, last, failures) in std::mem::take(&mut self.extras.returns) {
                queue.set_delivery_count(first..=last, failures);
            }
        }
        self.watch_expiry(queue, span.0..=span.1);
        for &run in over_limit {
            self.evict(queue, run, Some(DeathReason::DeliveryLimit), serve, bodies);
        }
    }
}

/// The capacity for runs that a queue keeps between steps.
const KEPT_RUNS: usize = 64;

/// Extends the last run by an id, or starts a new run.
pub(super) fn add_to_runs(runs: &mut Runs, id: u64) {
    add_run(runs, (id, id));
}

/// Like [`add_to_runs`], for a run of ids.
pub(super) fn add_run(runs: &mut Runs, (first, last): (u64, u64)) {
    match runs.last_mut() {
        Some(run) if run.1 + 1 == first => run.1 = last,
        _ => runs.push((first, last)),
    }
}

fn add_counted(runs: &mut Vec<(u64, u64, u16)>, id: u64, count: u16) {
    match runs.last_mut() {
        Some(run) if run.1 + 1 == id && run.2 == count => run.1 = id,
        _ => runs.push((id, id, count)),
    }
}

/// Sorts runs that do not overlap, and merges adjacent ones.
pub(super) fn merge(runs: &mut Runs) {
    let Some(runs) = runs.heap_mut() else {
        return;
    };
    if !runs.is_sorted() {
        runs.sort_unstable();
    }
    runs.dedup_by(|next, run| {
        let touches = run.1 + 1 == next.0;
        if touches {
            run.1 = next.1;
        }
        touches
    });
}

/// Removes overlaps from runs that are sorted by their first id. Counts only increase, so the
/// larger count of an id is the newer one.
fn newest(runs: &[(u64, u64, u16)]) -> Vec<(u64, u64, u16)> {
    if runs.windows(2).all(|pair| pair[0].1 < pair[1].0) {
        return runs.to_vec();
    }
    let mut counts = std::collections::BTreeMap::new();
    for &(first, last, count) in runs {
        for id in first..=last {
            let known = counts.entry(id).or_insert(count);
            *known = count.max(*known);
        }
    }
    let mut out = Vec::new();
    for (id, count) in counts {
        add_counted(&mut out, id, count);
    }
    out
}

/// The holders of a session, ordered by queue and number.
pub(crate) fn holders_of(sessions: &Sessions, session: SessionId) -> Vec<(QueueId, Holder)> {
    let first = (session, QueueId(0), 0);
    let last = (session, QueueId(u64::MAX), u32::MAX);
    let found = sessions.range(first..=last);
    found
        .map(|&(session, queue, number)| (queue, Holder { session, number }))
        .collect()
}
