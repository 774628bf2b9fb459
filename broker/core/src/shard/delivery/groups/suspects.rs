//! Finds the guilty message if a consumer keeps failing with several (decision 0182).
//!
//! A failure is *shared* if a session returns several messages as failed in one step. Messages that
//! keep failing in that way are *suspects*. Each suspect goes to a session that has no other
//! message of the queue, and gets none meanwhile. Its group waits, and other groups continue.
//!
//! Invariant: only a failure that is not shared removes a message for the delivery limit.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::ids::Instant;
use warren_cluster_core::machine::Bodies;

use crate::ids::SessionId;
use crate::shard::delivery::checked_out::State;
use crate::shard::delivery::{Delivery, ServeContext};
use crate::shard::queue::Queue;
use crate::shard::queue::dead::DeathReason;

/// One shared failure is usual, because every worker that is stopped has prefetched messages.
const SUSPECT_FAILURES: u16 = 2;
/// Suspects are delivered like other messages if no consumer was free for this long. A worker that
/// has crashed is usually back by then.
const WAIT_MILLIS: u64 = 30_000;

#[derive(Debug, Default)]
pub(in crate::shard::delivery) struct Suspects {
    /// The failed messages of this step, by their session.
    failures: BTreeMap<SessionId, Vec<u64>>,
    ids: BTreeSet<u64>,
    /// The suspects that wait for a free consumer, with the slots of their subqueues.
    waiting: BTreeMap<u64, u32>,
    waits_until: Instant,
    /// No consumer is free in this step.
    is_stuck: bool,
}

impl Suspects {
    pub(in crate::shard::delivery) fn note_failure(&mut self, session: SessionId, id: u64) {
        self.failures.entry(session).or_default().push(id);
    }

    #[inline]
    pub(super) fn forget(&mut self, id: u64) {
        if !self.ids.is_empty() {
            self.ids.remove(&id);
        }
    }
}

impl Delivery {
    /// Judges the failures of this step, and ends a wait that has been too long.
    pub(super) fn review_suspects(
        &mut self,
        queue: &mut Queue,
        serve: ServeContext,
        bodies: &mut dyn Bodies,
    ) {
        let Some(groups) = self.groups_mut() else {
            return;
        };
        let suspects = &mut groups.suspects;
        suspects.is_stuck = false;
        let failures = std::mem::take(&mut suspects.failures);
        if !suspects.waiting.is_empty() {
            let until = suspects.waits_until;
            if until <= serve.now.mono {
                suspects.ids.clear();
                for slot in std::mem::take(&mut suspects.waiting).into_values() {
                    groups.schedule.end_skip(slot);
                }
            } else {
                self.serve_by(until);
            }
        }
        for ids in failures.into_values() {
            let is_shared = ids.len() > 1;
            for id in ids {
                self.judge((id, is_shared), queue, serve, bodies);
            }
        }
    }

    fn judge(
        &mut self,
        (id, is_shared): (u64, bool),
        queue: &mut Queue,
        serve: ServeContext,
        bodies: &mut dyn Bodies,
    ) {
        let is_waiting = |state| matches!(state, State::Requeued | State::AwaitingRetry);
        let entry = self.checked_out.get(id).filter(|it| is_waiting(it.state));
        let limit = queue.options.as_ref().and_then(|it| it.delivery_limit);
        let Some((failures, limit)) = entry.map(|it| it.delivery_count).zip(limit) else {
            return;
        };
        let is_over_limit = u32::from(failures) > limit && id >= queue.counted_from();
        if is_over_limit && !is_shared {
            self.end_retry_delay(id);
            self.evict(
                queue,
                (id, id),
                Some(DeathReason::DeliveryLimit),
                serve,
                bodies,
            );
        } else if is_shared
            && (failures >= SUSPECT_FAILURES || u32::from(failures) >= limit)
            && let Some(groups) = self.groups_mut()
        {
            groups.suspects.ids.insert(id);
        }
    }

    /// Gives the next turn to a waiting suspect and a free consumer. Returns true if it has.
    #[inline(never)]
    pub(in crate::shard::delivery) fn offer_suspect(&mut self) -> bool {
        let waits = |it: &Suspects| !it.waiting.is_empty() && !it.is_stuck;
        self.groups()
            .is_some_and(|it| waits(&it.suspects) && !it.schedule.is_in_batch())
            && self.offer_oldest_suspect()
    }

    #[cold]
    fn offer_oldest_suspect(&mut self) -> bool {
        let free = self.holders.first_without_messages();
        let is_free = !self.extras.gets.is_empty()
            || free.is_some_and(|slot| self.holders.move_to_front(slot));
        let Some(groups) = self.groups_mut() else {
            return false;
        };
        groups.suspects.is_stuck = !is_free;
        if is_free && let Some((id, slot)) = groups.suspects.waiting.pop_first() {
            groups.schedule.put_first(slot, id);
        }
        is_free
    }

    /// Returns true if the next message is a suspect that has to wait for another consumer.
    #[inline(never)]
    pub(in crate::shard::delivery) fn skips_suspect(&mut self, id: u64, now: Instant) -> bool {
        self.groups()
            .is_some_and(|it| it.suspects.ids.contains(&id))
            && self.skip_if_busy(id, now)
    }

    #[cold]
    fn skip_if_busy(&mut self, id: u64, now: Instant) -> bool {
        let next = self.holders.next_consumer();
        let is_busy = next.is_some_and(|it| self.holders.has_busy_session(it.0));
        let is_get = !self.extras.gets.is_empty();
        let Some(groups) = self.groups_mut() else {
            return false;
        };
        // The group's owner may have acknowledged messages whose removal is still in flight.
        if (is_get || !is_busy) && groups.schedule.first_owner().is_none() {
            return false;
        }
        let suspects = &mut groups.suspects;
        if suspects.waiting.is_empty() {
            suspects.waits_until = now.plus_millis(WAIT_MILLIS);
        }
        suspects
            .waiting
            .extend(groups.schedule.skip_first(true).map(|slot| (id, slot)));
        let until = suspects.waits_until;
        self.serve_by(until);
        true
    }

    /// Returns true if the delivered message is a suspect, so that its consumer gets no other.
    #[inline(never)]
    pub(in crate::shard::delivery) fn isolate_suspect(
        &mut self,
        slot: u32,
        id: u64,
        now: Instant,
    ) -> bool {
        let Some(groups) = self.groups_mut().filter(|it| it.suspects.ids.contains(&id)) else {
            return false;
        };
        groups.suspects.waits_until = now.plus_millis(WAIT_MILLIS);
        self.holders.isolate(slot);
        true
    }
}
