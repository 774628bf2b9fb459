//! Restores a queue's holders and unacknowledged messages from the claims sent to a new leader.
//!
//! Claims arrive from several nodes in any order, but checked-out messages are stored in id order.
//! The claims are therefore collected first and applied together.

use std::collections::BTreeMap;

use crate::ids::{Holder, QueueId};
use crate::shard::input::Attach;
use crate::shard::queue::Queue;

use super::checked_out::{CheckedOut, State};
use super::{Delivery, Sessions};

/// The maximum number of a queue's unclaimed messages that a new leader requeues. If there are
/// more, they all stay ready, because groups may have let a claimed message overtake millions.
const REQUEUED_MAX: u64 = 65_536;

impl Delivery {
    /// Adds a holder of the previous leader, with its settings if it is a consumer.
    pub(crate) fn restore_holder(
        &mut self,
        holder: Holder,
        queue: QueueId,
        consumer: Option<&Attach>,
        sessions: &mut Sessions,
    ) {
        let slot = self.enter(holder, queue, sessions);
        if let Some(attach) = consumer {
            self.holders.consume(slot, attach);
        }
    }

    /// Collects a holder's runs of ids for [`Delivery::settle_claims`].
    pub(crate) fn claim(&mut self, holder: Holder, held: &[(u64, u64)]) {
        let Some(slot) = self.holders.find(holder) else {
            return;
        };
        for (first, last) in held.iter().filter(|(first, last)| first <= last) {
            add(&mut self.extras.claimed, (*first, *last), slot);
        }
    }

    /// Applies the collected claims. Claimed messages that the queue still has become
    /// unacknowledged. Unclaimed messages before them are requeued, or stay ready.
    pub(crate) fn settle_claims(&mut self, queue: &Queue, sessions: &mut Sessions) {
        let Some(extras) = self.extras.allocated_mut() else {
            return;
        };
        let claimed = std::mem::take(&mut extras.claimed);
        self.shrink(queue);
        let Some(newest) = claimed.values().map(|(last, _)| *last).max() else {
            return;
        };
        debug_assert_eq!(
            self.checked_out.len(),
            0,
            "a new leader has handed nothing out"
        );
        self.forget_bytes();
        let newest = newest.min(queue.next.saturating_sub(1));
        if queue.has_levels || self.has_groups() || has_many_unclaimed(newest, &claimed, queue) {
            self.restore_only_claimed(newest, &claimed, queue);
        } else {
            self.restore_in_order(newest, &claimed, queue);
        }
        self.seen = newest + 1;
        // Removes cancelled consumers whose messages are all settled.
        for (_, slot) in claimed.values() {
            self.leave(*slot, queue.id, sessions);
        }
    }

    /// Leaves the unclaimed messages ready, because a priority or a group may have overtaken any
    /// number of them.
    fn restore_only_claimed(
        &mut self,
        newest: u64,
        claimed: &BTreeMap<u64, (u64, u32)>,
        queue: &Queue,
    ) {
        for (&first, &(last, slot)) in claimed.range(..=newest) {
            for (id, message) in queue.messages.range(first..=last.min(newest)) {
                let entry = CheckedOut::new(State::Held(slot), message.delivery_count);
                self.checked_out.push(id, entry, 0);
                self.extras.levels.remove(id);
                self.held += 1;
                self.holders.hold_message(slot);
            }
        }
        if let Some(groups) = self.groups_mut() {
            groups.claimed();
        } else if queue.has_levels {
            self.sort_from_start(newest + 1);
            self.is_sorted(queue);
            self.cursor = newest + 1;
        } else {
            self.extras.unclaimed_below = newest + 1;
        }
    }

    /// Checks out all messages up to `newest`, so that a late claim can still get its own.
    fn restore_in_order(
        &mut self,
        newest: u64,
        claimed: &BTreeMap<u64, (u64, u32)>,
        queue: &Queue,
    ) {
        for (id, message) in queue.messages.range(0..=newest) {
            let run = claimed.range(..=id).next_back();
            let slot = run.and_then(|(_, (last, slot))| (id <= *last).then_some(*slot));
            let state = slot.map_or(State::Requeued, State::Held);
            let count = message.delivery_count;
            self.checked_out.push(id, CheckedOut::new(state, count), 0);
            if let Some(slot) = slot {
                self.held += 1;
                self.holders.hold_message(slot);
            } else {
                self.extras.requeued.insert(id);
                self.extras.unclaimed_below = newest + 1;
            }
        }
        self.cursor = newest + 1;
    }

    /// Applies a late claim. The holder gets back the messages that no other holder has by now.
    pub(crate) fn claim_late(&mut self, holder: Holder, held: &[(u64, u64)], queue: &Queue) {
        let Some(slot) = self.holders.find(holder) else {
            return;
        };
        self.forget_bytes();
        if let Some(groups) = self.groups_mut() {
            groups.claimed();
        }
        for (first, last) in held {
            self.hold_overtaken(slot, (*first, *last), queue);
            let mut taken = Vec::new();
            self.checked_out.for_range(*first..=*last, |id, entry| {
                if matches!(entry.state, State::Requeued | State::AwaitingRetry) {
                    entry.state = State::Held(slot);
                    taken.push(id);
                }
            });
            for id in taken {
                if !self.extras.requeued.remove(id) {
                    self.extras.levels.remove(id);
                }
                self.extras.end_wait(id);
                self.held += 1;
                self.holders.hold_message(slot);
            }
        }
    }

    /// Gives a holder the messages of its run that have stayed ready because of [`REQUEUED_MAX`].
    fn hold_overtaken(&mut self, slot: u32, (first, last): (u64, u64), queue: &Queue) {
        if self.seen <= self.cursor || queue.has_levels || self.has_groups() {
            return;
        }
        for (id, message) in queue.messages.range(first..=last.min(self.seen - 1)) {
            if self.checked_out.get(id).is_none() && self.is_ready(id, message, queue) {
                let entry = CheckedOut::new(State::Held(slot), message.delivery_count);
                self.checked_out.insert(id, entry, 0);
                self.held += 1;
                self.holders.hold_message(slot);
            }
        }
    }

    /// Removes the holder if it is no consumer and has no messages or requests.
    pub(crate) fn remove_if_unused(
        &mut self,
        holder: Holder,
        queue: QueueId,
        sessions: &mut Sessions,
    ) {
        if let Some(slot) = self.holders.find(holder) {
            self.leave(slot, queue, sessions);
        }
    }
}

/// Whether the messages up to `newest` outnumber the claimed ids by more than [`REQUEUED_MAX`].
fn has_many_unclaimed(newest: u64, claimed: &BTreeMap<u64, (u64, u32)>, queue: &Queue) -> bool {
    let runs = claimed.range(..=newest);
    let ids: u64 = runs.map(|(first, run)| run.0.min(newest) - first + 1).sum();
    let most = ids + REQUEUED_MAX;
    queue.messages.len() > most
        && queue
            .messages
            .range(0..=newest)
            .nth(most as usize)
            .is_some()
}

/// Adds a holder's run. A node that was declared down may not know it, and claim messages that
/// other holders have by now. The last claim of a message wins, and the rest of the earlier run
/// stays.
fn add(claimed: &mut BTreeMap<u64, (u64, u32)>, (first, last): (u64, u64), slot: u32) {
    let before = claimed.range(..first).next_back();
    if let Some((&start, &(end, other))) = before.filter(|(_, (end, _))| *end >= first) {
        claimed.insert(start, (first - 1, other));
        if end > last {
            claimed.insert(last + 1, (end, other));
        }
    }
    while let Some((&start, &(end, other))) = claimed.range(first..=last).next() {
        claimed.remove(&start);
        if end > last {
            claimed.insert(last + 1, (end, other));
        }
    }
    claimed.insert(first, (last, slot));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn last_claim_of_a_message_wins(
            runs in prop::collection::vec((0u64..30, 0u64..10), 0..12),
        ) {
            let mut claimed = BTreeMap::new();
            let mut expected = BTreeMap::new();
            for (slot, (first, more)) in (0..).zip(runs) {
                add(&mut claimed, (first, first + more), slot);
                expected.extend((first..=first + more).map(|id| (id, slot)));
            }
            let runs = claimed.iter();
            let ids = |(first, (last, slot)): (&u64, &(u64, u32))| {
                let slot = *slot;
                (*first..=*last).map(move |id| (id, slot))
            };
            let each = runs.flat_map(ids);
            prop_assert!(each.eq(expected));
        }
    }
}
