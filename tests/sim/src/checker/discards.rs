//! Every accepted message is queued, delivered, or counted as discarded for a reason that applies.

use std::collections::{BTreeMap, BTreeSet};

use warren_broker_core::discards::Discard;
use warren_broker_core::shard::Shard;
use warren_broker_core::shard::stats::ShardCounters;
use warren_cluster_core::ids::ShardId;

use super::{Checker, MessageKey, MessageState};
use crate::client::rejects_publishes;

/// The counters of all replicas that ever ran.
#[derive(Default)]
pub(super) struct Counters {
    sum: ShardCounters,
    /// By node, process and shard.
    last: BTreeMap<(u64, u64, ShardId), ShardCounters>,
}

impl Checker {
    /// Records that a publish without confirms was accepted: the broker has responded to a later
    /// method and has reported no error.
    pub fn accepted(&mut self, key: MessageKey) {
        self.notes.push(("accepted", key));
        if let Some(state) = self.messages.get_mut(&key) {
            state.accepted = true;
            self.confirmed += 1;
        }
    }

    /// Records that a power failure may have undone everything that clients have seen of these
    /// messages, except for a refusal.
    pub fn may_roll_back(&mut self, keys: &BTreeSet<MessageKey>) {
        for key in keys {
            let letter = self.messages.remove(&key.as_dead_letter());
            if let Some(state) = self.messages.get_mut(&key.source()) {
                state.acknowledged |= letter.is_some_and(|it| it.acknowledged);
                (state.confirmed, state.accepted) = (false, false);
                (state.deliveries, state.stored_before) = (0, None);
            }
        }
        for (_, confirmed) in self.remembered.values_mut() {
            *confirmed = 0;
        }
    }

    /// Reads a replica's counters and checks its length limits.
    pub fn sees_shard(&mut self, id: (u64, u64, ShardId), shard: &Shard) {
        let last = self.counters.last.entry(id).or_default();
        if last != shard.counters() {
            self.counters.sum.add_growth(last, shard.counters());
            *last = *shard.counters();
        }
        self.check_capped(shard);
    }

    /// Compares the number of missing messages with the discard counters. The counters can be
    /// higher, because a new leader may count a discard again, and because some discarded messages
    /// were never accepted.
    pub(super) fn check_discards(&mut self, may_expire: impl Fn(&MessageState) -> bool) {
        let (mut died, mut died_or_rejected, mut all, mut lost) = (0, 0, 0, Vec::new());
        for (key, state) in &self.messages {
            let is_delivered = state.acknowledged
                || state.may_be_lost
                || self.is_acknowledged(&key.as_dead_letter());
            if is_delivered || !(state.confirmed || state.accepted) {
                continue;
            }
            all += 1;
            let is_direct = !state.goes_around && state.due.is_none();
            if !state.confirmed && is_direct && rejects_publishes(key.queue) {
                continue;
            }
            if !self.may_be_gone(*key, state, may_expire(state)) {
                lost.push(*key);
            }
            died += u64::from(!state.was_rejected);
            died_or_rejected += 1;
        }
        if lost.len() > self.damaged.len() {
            self.violate(
                "accounted",
                format!(
                    "{lost:?} were accepted and are gone; corrupt: {:?}",
                    self.damaged
                ),
            );
        }
        if self.counters.last.is_empty() {
            // The checker's own tests have no shards.
            return;
        }
        let discards = self.counters.sum.discards;
        // If a policy is removed while a message is being dead-lettered, the message has no
        // dead-letter exchange.
        let mut counted = self.damaged.len() as u64
            + discards[Discard::MaxLength]
            + discards[Discard::DeadLetterUnroutable];
        for (gone, reason) in [
            (died, Discard::Expired),
            (died_or_rejected, Discard::Rejected),
            (all, Discard::QueueFull),
        ] {
            counted += discards[reason];
            if gone > counted {
                self.violate(
                    "accounted",
                    format!("{gone} messages are gone, but only {counted} were counted"),
                );
            }
        }
    }
}
