//! The holders of a session. A holder is a consumer, or a channel's gets from one queue.
//!
//! Invariants:
//! - numbers ascend and are never reused within a session;
//! - a holder stays until nothing of it is outstanding, so that its messages can be settled.

use std::collections::BTreeMap;

use warren_cluster_core::ids::ShardId;
use warren_protocol::ShortString;

use super::stream::Cursor;
use crate::endpoint::spans::OpenSpans;
use crate::ids::QueueId;

/// A holder as its session knows it.
#[derive(Clone, Debug)]
pub(crate) struct HolderState {
    pub(crate) number: u32,
    pub(crate) channel: u16,
    pub(crate) auto_ack: bool,
    /// A no-ack consumer that a channel-wide prefetch can hold back. The shard keeps each message
    /// until the session has written it, so that a cancel or a disconnect does not lose it.
    pub(crate) acks_on_write: bool,
    pub(crate) exclusive: bool,
    /// The shard has said that no more comes.
    pub(crate) detached: bool,
    pub(crate) prefetch: u32,
    pub(crate) priority: i32,
    pub(crate) queue: QueueId,
    pub(crate) shard: ShardId,
    /// See [`crate::endpoint::permissions::FoundQueue`].
    pub(crate) counts: bool,
    /// Empty for `basic.get`.
    pub(crate) tag: ShortString,
    /// Messages in the channel's table of unacknowledged ones (or in a transaction).
    pub(crate) outstanding: u32,
    /// What the shard may hand over, or has handed over, and is not written yet.
    pub(crate) window: u32,
    /// Written, and not yet told to the shard.
    pub(crate) written_bytes: u64,
    /// Acknowledged since the counters were taken.
    pub(crate) acked: u64,
    /// Its own `x-consumer-timeout`.
    pub(crate) timeout: Option<u32>,
    /// The spans of its unacknowledged messages, by message ID.
    pub(crate) spans: OpenSpans,
    /// Of a consumer of a stream.
    pub(crate) stream: Option<Box<Cursor>>,
}

/// Holders by number.
#[derive(Debug, Default)]
pub(crate) struct HolderTable {
    holders: Vec<HolderState>,
    last_number: u32,
    /// What holders that are gone have acknowledged, by channel and queue.
    acks: BTreeMap<(u16, QueueId), u64>,
}

impl HolderTable {
    /// The number for a new holder, from 1.
    pub(crate) fn issue(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    /// Adds a holder with a number just issued.
    pub(crate) fn insert(&mut self, holding: HolderState) {
        debug_assert!(
            self.holders
                .last()
                .is_none_or(|last| last.number < holding.number)
        );
        self.holders.push(holding);
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, number: u32) -> Option<&mut HolderState> {
        let at = self.position(number)?;
        Some(&mut self.holders[at])
    }

    #[inline]
    pub(crate) fn get(&self, number: u32) -> Option<&HolderState> {
        Some(&self.holders[self.position(number)?])
    }

    pub(crate) fn remove(&mut self, number: u32) -> Option<HolderState> {
        let at = self.position(number)?;
        count_acks(&mut self.holders[at], &mut self.acks);
        Some(self.holders.remove(at))
    }

    /// Removes the holder if it is detached (or a `basic.get`) and nothing is outstanding.
    pub(crate) fn remove_if_spent(&mut self, number: u32) {
        if let Some(at) = self.position(number)
            && self.holders[at].detached
            && self.holders[at].outstanding == 0
        {
            self.remove(number);
        }
    }

    /// Takes out those that `goes` picks.
    pub(crate) fn extract(
        &mut self,
        mut goes: impl FnMut(&HolderState) -> bool,
    ) -> Vec<HolderState> {
        let mut gone: Vec<_> = self.holders.extract_if(.., |it| goes(it)).collect();
        for holding in &mut gone {
            count_acks(holding, &mut self.acks);
        }
        gone
    }

    /// What was acknowledged since the last call, by channel and queue.
    pub(crate) fn take_acks(&mut self) -> BTreeMap<(u16, QueueId), u64> {
        for holding in &mut self.holders {
            count_acks(holding, &mut self.acks);
        }
        std::mem::take(&mut self.acks)
    }

    pub(crate) fn acks_of_removed(&mut self) -> &mut BTreeMap<(u16, QueueId), u64> {
        &mut self.acks
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &HolderState> {
        self.holders.iter()
    }

    #[inline]
    fn position(&self, number: u32) -> Option<usize> {
        if let [only] = self.holders.as_slice() {
            return (only.number == number).then_some(0);
        }
        self.holders
            .binary_search_by_key(&number, |holding| holding.number)
            .ok()
    }
}

fn count_acks(holding: &mut HolderState, acks: &mut BTreeMap<(u16, QueueId), u64>) {
    if holding.acked > 0 {
        let sum = acks.entry((holding.channel, holding.queue)).or_default();
        *sum += std::mem::take(&mut holding.acked);
    }
}
