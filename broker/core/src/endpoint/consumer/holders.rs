//! The holders of a session. A holder is a consumer, or a channel's gets from one queue.
//!
//! Invariants:
//! - numbers ascend and are never reused within a session;
//! - a holder stays until nothing of it is outstanding, so that its messages can be settled;
//! - the cost of an operation on one holder is at most logarithmic in their number, amortised.

pub(crate) mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;

use foldhash::fast::FixedState;
use warren_cluster_core::ids::ShardId;
use warren_protocol::ShortString;

use self::report::{Deliveries, Unreported};
use super::stream::Cursor;
use crate::endpoint::spans::OpenSpans;
use crate::ids::QueueId;

/// The session's state of one holder.
#[derive(Clone, Debug)]
pub(crate) struct HolderState {
    pub(crate) number: u32,
    pub(crate) channel: u16,
    pub(crate) auto_ack: bool,
    /// A no-ack consumer that the session can hold back. The shard keeps each message
    /// until the session has written it, so that a cancel or a disconnect does not lose it.
    pub(crate) acks_on_write: bool,
    /// The protocol grants the credit itself.
    pub(crate) has_link_credit: bool,
    /// The consumer's credit is being recalled from the shard, so it gets none.
    pub(crate) is_recalled: bool,
    pub(crate) exclusive: bool,
    /// The holder is a consumer whose cancellation has not started.
    pub(super) is_active: bool,
    /// The holder is listed in [`Unreported::changed`].
    pub(super) is_changed: bool,
    /// The shard has confirmed that it sends no more messages.
    pub(crate) detached: bool,
    pub(crate) prefetch: u32,
    pub(crate) priority: i32,
    pub(crate) queue: QueueId,
    pub(crate) shard: ShardId,
    /// Redeliveries carry a delivery count, as in a quorum queue.
    pub(crate) counts: bool,
    /// The consumer tag. It is empty for `basic.get`.
    pub(crate) tag: ShortString,
    /// Messages in the channel's table of unacknowledged ones (or in a transaction).
    pub(crate) outstanding: u32,
    /// The credit that the shard has, plus the deliveries that are not written yet.
    pub(crate) window: u32,
    /// Bytes that were written but not yet reported to the shard.
    pub(crate) written_bytes: u64,
    pub(super) deliveries: Deliveries,
    /// The value of `outstanding` that was last reported to statistics, if they list this consumer.
    pub(super) reported: Option<u32>,
    /// The consumer's `x-consumer-timeout` argument.
    pub(crate) timeout: Option<u32>,
    /// The spans of its unacknowledged messages, by message ID.
    pub(crate) spans: OpenSpans,
    /// The position of a stream consumer.
    pub(crate) stream: Option<Box<Cursor>>,
}

// The size is limited so that a million consumers fit into memory.
const _: () = assert!(size_of::<Option<HolderState>>() <= 112);

impl HolderState {
    /// Whether the shard deletes a message before the session has written it.
    pub(crate) fn loses_unwritten(&self) -> bool {
        self.auto_ack && !self.acks_on_write
    }

    pub(crate) fn is_consumer(&self) -> bool {
        !self.tag.as_bytes().is_empty()
    }

    fn index_key(&self) -> (u16, u32, u32) {
        (self.channel, hash(self.tag.as_bytes()), self.number)
    }
}

fn hash(tag: &[u8]) -> u32 {
    FixedState::default().hash_one(tag) as u32
}

/// The use of a prefetch limit that the consumers of a channel share.
#[derive(Debug)]
pub(super) struct SharedPrefetch {
    pub(super) outstanding: u32,
    /// The consumers that have settled messages since credit was last granted.
    pub(super) settled: BTreeSet<u32>,
}

type SharedByChannel = BTreeMap<u16, SharedPrefetch>;

/// Holders by number, and by channel and tag.
#[derive(Debug, Default)]
pub(crate) struct HolderTable {
    /// The holder numbers in ascending order. They are separate from `holders`, so that a search
    /// reads few cache lines.
    numbers: Vec<u32>,
    /// The holder for each entry of `numbers`. A removed holder leaves a gap, and at most half of
    /// the entries are gaps.
    holders: Vec<Option<HolderState>>,
    /// The channel, the hash of the tag and the number of each holder.
    index: BTreeSet<(u16, u32, u32)>,
    last_number: u32,
    /// The use of each channel's shared prefetch limit, for the channels that have one.
    shared: Option<Box<SharedByChannel>>,
    /// The changes that wait for the next statistics report. They are boxed to keep sessions
    /// without consumers small.
    unreported: Option<Box<Unreported>>,
}

impl HolderTable {
    /// The number for a new holder, from 1.
    pub(crate) fn issue(&mut self) -> u32 {
        self.last_number = self.last_number.saturating_add(1);
        self.last_number
    }

    /// Whether the connection must end, because numbers are never reused. The remaining ones last
    /// until it is closed.
    pub(crate) fn are_numbers_used_up(&self) -> bool {
        self.last_number >= u32::MAX - (1 << 24)
    }

    #[cfg(test)]
    pub(crate) fn skip_numbers(&mut self, count: u32) {
        self.last_number += count;
    }

    /// Adds a holder with a number just issued.
    pub(crate) fn insert(&mut self, mut holding: HolderState) {
        debug_assert!(self.numbers.last() < Some(&holding.number));
        if self.holders.len() == self.holders.capacity() {
            // The capacity grows in smaller steps, because doubling would leave up to half of it
            // unused.
            self.holders.reserve_exact(self.holders.len() / 8 + 1);
        }
        holding.is_changed = true;
        self.unreported().changed.push_back(holding.number);
        self.index.insert(holding.index_key());
        self.numbers.push(holding.number);
        self.holders.push(Some(holding));
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, number: u32) -> Option<&mut HolderState> {
        let at = self.position(number)?;
        let holding = self.holders[at].as_mut()?;
        if !holding.is_changed {
            holding.is_changed = true;
            let unreported = self.unreported.get_or_insert_default();
            unreported.changed.push_back(number);
        }
        Some(holding)
    }

    #[inline]
    pub(crate) fn get(&self, number: u32) -> Option<&HolderState> {
        self.holders[self.position(number)?].as_ref()
    }

    /// Whether the holder is a consumer whose cancellation has not started.
    pub(crate) fn is_active(&self, number: u32) -> bool {
        self.get(number).is_some_and(|it| it.is_active)
    }

    /// The number of the channel's active consumer with this tag.
    pub(crate) fn find(&self, channel: u16, tag: &[u8]) -> Option<u32> {
        let hash = hash(tag);
        let keys = self
            .index
            .range((channel, hash, 0)..=(channel, hash, u32::MAX));
        let mut candidates = keys.rev().filter_map(|key| self.get(key.2));
        let found = candidates.find(|it| it.is_active && it.tag.as_bytes() == tag);
        found.map(|it| it.number)
    }

    /// The numbers of the channel's holders, ascending.
    pub(crate) fn of_channel(&self, channel: u16) -> Vec<u32> {
        let keys = self
            .index
            .range((channel, 0, 0)..=(channel, u32::MAX, u32::MAX));
        let mut numbers = Vec::from_iter(keys.map(|key| key.2));
        numbers.sort_unstable();
        numbers
    }

    pub(crate) fn remove(&mut self, number: u32) -> Option<HolderState> {
        let at = self.position(number)?;
        let mut holding = self.holders[at].take()?;
        self.index.remove(&holding.index_key());
        self.unreported().add_removed(&mut holding);
        if let Some(shared) = self.tracked(holding.channel)
            && holding.is_consumer()
        {
            shared.outstanding = shared.outstanding.saturating_sub(holding.outstanding);
            shared.settled.remove(&number);
        }
        if self.index.len() * 2 < self.holders.len() {
            self.close_gaps();
        }
        Some(holding)
    }

    fn unreported(&mut self) -> &mut Unreported {
        self.unreported.get_or_insert_default()
    }

    fn close_gaps(&mut self) {
        self.holders.retain(Option::is_some);
        self.holders.shrink_to_fit();
        self.numbers = self.iter().map(|it| it.number).collect();
        let changed = &mut self.unreported.get_or_insert_default().changed;
        changed.retain(|it| self.numbers.binary_search(it).is_ok());
    }

    /// Removes the holder if it is detached (or a `basic.get`) and nothing is outstanding.
    pub(crate) fn remove_if_spent(&mut self, number: u32) {
        if self
            .get(number)
            .is_some_and(|it| it.detached && it.outstanding == 0)
        {
            self.remove(number);
        }
    }

    /// Removes all holders when the session ends.
    pub(crate) fn clear(&mut self) {
        for holding in self.holders.iter_mut().flatten() {
            let unreported = self.unreported.get_or_insert_default();
            unreported.add_deliveries(holding);
            unreported.arguments = None;
        }
        *self = Self {
            last_number: self.last_number,
            unreported: self.unreported.take(),
            ..Self::default()
        };
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &HolderState> {
        self.holders.iter().flatten()
    }

    /// Tracks the channel's use of its shared prefetch limit until [`Self::end_shared`].
    pub(super) fn shared(&mut self, channel: u16) -> &mut SharedPrefetch {
        let mut outstanding = 0;
        if self.tracked(channel).is_none() {
            let own = self.of_channel(channel).into_iter();
            let consumers = own.filter_map(|it| self.get(it).filter(|it| it.is_consumer()));
            outstanding = consumers.map(|it| it.outstanding).sum();
        }
        let all = self.shared.get_or_insert_default();
        all.entry(channel).or_insert_with(|| SharedPrefetch {
            outstanding,
            settled: BTreeSet::new(),
        })
    }

    /// Gives the consumer new credit when its channel next settles a message.
    pub(super) fn await_credit(&mut self, channel: u16, number: u32) {
        self.shared(channel).settled.insert(number);
    }

    pub(super) fn end_shared(&mut self, channel: u16) {
        if let Some(all) = &mut self.shared {
            all.remove(&channel);
        }
    }

    fn tracked(&mut self, channel: u16) -> Option<&mut SharedPrefetch> {
        self.shared.as_mut()?.get_mut(&channel)
    }

    /// Counts a settled message, and returns its holder.
    #[inline]
    pub(super) fn settle(&mut self, number: u32) -> Option<&mut HolderState> {
        if self.shared.is_some() {
            self.settle_shared(number);
        }
        let holding = self.get_mut(number)?;
        holding.outstanding = holding.outstanding.saturating_sub(1);
        Some(holding)
    }

    #[inline(never)]
    fn settle_shared(&mut self, number: u32) {
        let consumer = self.get(number).filter(|it| it.is_consumer());
        let channel = consumer.map(|it| it.channel);
        if let Some(shared) = channel.and_then(|it| self.tracked(it)) {
            shared.outstanding = shared.outstanding.saturating_sub(1);
            shared.settled.insert(number);
        }
    }

    #[inline]
    fn position(&self, number: u32) -> Option<usize> {
        // The position is guessed first, because consecutive numbers need no search.
        let guess = number.wrapping_sub(*self.numbers.first()?) as usize;
        if self.numbers.get(guess) == Some(&number) {
            return Some(guess);
        }
        self.numbers.binary_search(&number).ok()
    }
}
