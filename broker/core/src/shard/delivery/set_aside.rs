//! Sets aside the messages that an MQTT client cannot take, so that they block no others.
//!
//! A *withheld* message belongs to a suspended subscription, and waits for the session's next
//! consumer (decision 0160). A *declined* message exceeds the packet size of some members of a
//! group, and waits for another member (decision 0123).
//!
//! Invariants:
//! - Such a message is in [`State::AwaitingRetry`] without a deadline, so it expires, is purged and
//!   counts towards the length limit like any other waiting message.
//! - A message becomes ready just before its delivery, so no step visits all of them.
//! - A new leader knows nothing of this, and delivers the messages again.

use std::collections::{BTreeMap, BTreeSet};

use warren_cluster_core::machine::Bodies;

use super::checked_out::State;
use super::holders::Holders;
use super::{Delivery, ServeContext};
use crate::ids::Holder;
use crate::shard::input::{Settle, Verdict};
use crate::shard::queue::Queue;

#[derive(Debug, Default)]
pub(super) struct SetAside {
    withheld: BTreeSet<u64>,
    /// The consumer that has returned the withheld messages below `offer_from`.
    withheld_from: Option<Holder>,
    offer_from: u64,
    declined: BTreeSet<u64>,
    /// The consumers that have declined each message. An entry lasts until the message is removed.
    decliners: BTreeMap<u64, BTreeSet<Holder>>,
    /// The dropped messages that are not in the shard's counters yet.
    too_large: u64,
}

impl SetAside {
    pub(super) fn len(&self) -> u64 {
        (self.withheld.len() + self.declined.len()) as u64
    }

    pub(super) fn is_unused(&self) -> bool {
        self.len() + self.too_large == 0 && self.decliners.is_empty()
    }

    pub(super) fn first(&self) -> Option<u64> {
        let firsts = [self.withheld.first(), self.declined.first()];
        firsts.into_iter().flatten().min().copied()
    }

    pub(super) fn remove(&mut self, id: u64) {
        self.withheld.remove(&id);
        self.declined.remove(&id);
    }

    /// The message has left the queue.
    #[cold]
    pub(super) fn forget(&mut self, id: u64) {
        self.remove(id);
        self.decliners.remove(&id);
    }
}

/// Whether the queue has a consumer that may accept the message. One with a negative priority does
/// not count, because it may never get a turn.
fn has_taker(holders: &Holders, decliners: &BTreeSet<Holder>) -> bool {
    let mut others = holders
        .all_consumers()
        .filter(|it| !decliners.contains(&it.0));
    others.any(|it| {
        holders
            .find(it.0)
            .is_some_and(|it| !holders.has_negative_priority(it))
    })
}

impl Delivery {
    /// Handles [`Verdict::Withheld`] and [`Verdict::TooLarge`]. Returns the number of messages.
    #[cold]
    pub(super) fn set_aside(
        &mut self,
        queue: &mut Queue,
        (slot, settle): (u32, &Settle),
        serve: ServeContext,
        bodies: &mut dyn Bodies,
    ) -> u32 {
        let mut ids = Vec::new();
        self.checked_out
            .for_range(settle.first.0..=settle.last.0, |id, entry| {
                if entry.state == State::Held(slot) {
                    entry.state = State::AwaitingRetry;
                    ids.push(id);
                }
            });
        for &id in &ids {
            self.add_bytes(queue, id);
            self.watch_expiry(queue, id..=id);
            if let Some(groups) = self.groups_mut() {
                groups.interrupted(id);
            }
            let aside = self.extras.aside.get_or_insert_default();
            if settle.verdict == Verdict::Withheld {
                aside.withheld.insert(id);
                aside.withheld_from = Some(settle.holder);
                aside.offer_from = aside.offer_from.max(id + 1);
                continue;
            }
            let decliners = aside.decliners.entry(id).or_default();
            decliners.insert(settle.holder);
            if has_taker(&self.holders, decliners) {
                aside.declined.insert(id);
            } else {
                aside.too_large += 1;
                self.end_retry_delay(id);
                self.evict(queue, (id, id), None, serve, bodies);
            }
        }
        ids.len() as u32
    }

    /// The number of messages that were dropped since the last call, because no consumer took them.
    pub(crate) fn take_too_large(&mut self) -> u64 {
        let aside = self.extras.allocated_mut().and_then(|it| it.aside.as_mut());
        aside.map_or(0, |it| std::mem::take(&mut it.too_large))
    }

    /// Makes a withheld message ready if it is the next one for a new consumer.
    #[cold]
    pub(super) fn offer_withheld(&mut self) {
        let requeued = self.extras.requeued.first();
        let Some(aside) = &mut self.extras.aside else {
            return;
        };
        let state = |holder| self.holders.state(self.holders.find(holder)?);
        let has_ended = |holder: &mut Holder| state(*holder).is_none_or(|it| it.consumer.is_none());
        if aside.withheld_from.take_if(has_ended).is_some() {
            aside.offer_from = 0;
        }
        if let Some(&id) = aside.withheld.range(aside.offer_from..).next()
            && requeued.is_none_or(|it| id < it)
        {
            aside.offer_from = id + 1;
            self.return_to_its_place(id);
        }
    }

    /// Gives the next turn to a consumer that has credit and has not declined the oldest declined
    /// message, and makes that message ready.
    #[cold]
    pub(super) fn offer_declined(&mut self) {
        let aside = self.extras.aside.as_ref();
        let aside = aside.filter(|_| self.extras.requeued.is_empty());
        let oldest = aside.and_then(|it| it.decliners.get_key_value(it.declined.first()?));
        let Some((&id, decliners)) = oldest else {
            return;
        };
        let is_offered = match self.holders.next_except(decliners) {
            Some(slot) => self.holders.move_to_front(slot),
            // If all other consumers have left, the next refusal drops the message.
            None => !has_taker(&self.holders, decliners),
        };
        if is_offered {
            self.return_to_its_place(id);
        }
    }

    fn return_to_its_place(&mut self, id: u64) {
        self.end_retry_delay(id);
        self.extras.requeued.remove(id);
        self.extras.requeued.insert(id);
    }

    /// The oldest message that is set aside.
    pub(super) fn first_set_aside(&self) -> Option<u64> {
        self.extras.aside.as_ref()?.first()
    }
}
