//! Holds back the chunks of broadcasts ([`Batch::pace`]), so that other publishes overtake them.
//! Also holds a session's batches while its earlier inputs wait for the channel to the leader.
//!
//! Invariants:
//! - The batches of one source keep their order.
//! - Sources take turns, and one round of chunks is in flight per shard, however many sources wait.
//! - Waiting batches have no outcome, so their publishers' limits on bytes in flight bound them.

use std::collections::{BTreeMap, VecDeque};

use super::Replica;
use crate::batch::Batch;
use crate::ids::Now;
use crate::machine::Machine;

/// A chunk count that marks a round as full, so that it takes no more chunks.
const ROUND_IS_FULL: u16 = u16::MAX;

/// The size of the chunks that a shard proposes together.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoundSize {
    /// The work that the chunks cause, where one full chunk counts as [`Self::FULL_CHUNK`].
    pub(crate) work: usize,
    /// The bytes of a shared body that were copied for the round.
    pub(crate) copied_bytes: usize,
}

impl RoundSize {
    pub(crate) const FULL_CHUNK: usize = 1 << 16;
}

/// An input's position is the number of inputs from the claim up to that input.
pub(crate) struct PacedBatches<T> {
    /// The waiting batches of each source. Each has its ticket, and the position of the input that
    /// must reach the leader before it, or 0.
    by_source: BTreeMap<u64, VecDeque<(Batch, T, u64)>>,
    /// The position of each source's newest delayed input.
    delayed_inputs: BTreeMap<u64, u64>,
    /// The position of the newest input that the leader has acknowledged.
    acked: u64,
    /// The shard accepts no publishes, because disks are full.
    is_blocked: bool,
    /// The keys of `by_source`, in the order of their turns.
    turns: VecDeque<u64>,
    bytes: usize,
    /// The round in flight ends when the origin has answered this many batches.
    round_end: u64,
}

impl<T> PacedBatches<T> {
    pub(super) fn new() -> Self {
        Self {
            by_source: BTreeMap::new(),
            turns: VecDeque::new(),
            bytes: 0,
            round_end: 0,
            delayed_inputs: BTreeMap::new(),
            acked: 0,
            is_blocked: false,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn input_delayed(&mut self, source: u64, position: u64) {
        self.delayed_inputs.insert(source, position);
    }

    pub(super) fn inputs_acked(&mut self, upto: u64) {
        self.acked = self.acked.max(upto);
        self.delayed_inputs.retain(|_, position| *position > upto);
    }

    /// Forgets the positions of the delayed inputs, because a new claim counts from the start.
    pub(super) fn forget_inputs(&mut self) {
        self.acked = 0;
        self.delayed_inputs.clear();
        self.by_source
            .values_mut()
            .flatten()
            .for_each(|it| it.2 = 0);
    }

    fn must_hold(&self, batch: &Batch) -> bool {
        batch.per_round() > 0
            || self.by_source.contains_key(&batch.source())
            || self.delayed_inputs.contains_key(&batch.source())
    }

    fn push(&mut self, batch: Batch, ticket: T) {
        let waiting = self.by_source.entry(batch.source()).or_default();
        if waiting.is_empty() {
            self.turns.push_back(batch.source());
        }
        self.bytes += batch.full_len();
        let input = self.delayed_inputs.get(&batch.source()).copied();
        waiting.push_back((batch, ticket, input.unwrap_or_default()));
    }

    /// Whether a batch can be released. `chunks` counts the chunks of this round so far.
    fn is_due(&self, (batch, _, input): &(Batch, T, u64), chunks: u16) -> bool {
        *input <= self.acked && (batch.per_round() == 0 || chunks < batch.per_round())
    }

    /// Removes the batches that are due. A source that had chunks among them goes to the back.
    fn next_round(&mut self, mut chunks: u16) -> Vec<(Batch, T)> {
        let (mut round, mut served) = (Vec::new(), Vec::new());
        for source in std::mem::take(&mut self.turns) {
            let mut waiting = self.by_source.remove(&source).unwrap_or_default();
            let chunks_before = chunks;
            while let Some((batch, ticket, _)) = waiting.pop_front_if(|it| self.is_due(it, chunks))
            {
                self.bytes -= batch.full_len();
                chunks = match batch.shared_len() {
                    0 => chunks + u16::from(batch.per_round() > 0),
                    _ => ROUND_IS_FULL,
                };
                round.push((batch, ticket));
            }
            if !waiting.is_empty() {
                self.by_source.insert(source, waiting);
                match chunks == chunks_before {
                    true => self.turns.push_back(source),
                    false => served.push(source),
                }
            }
        }
        self.turns.extend(served);
        round
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    pub(crate) fn set_blocked(&mut self, is_blocked: bool) {
        self.is_blocked = is_blocked;
    }

    /// Whether [`Replica::release_round`] would release a batch.
    #[inline]
    pub(crate) fn has_due(&self, with_chunks: bool) -> bool {
        if self.is_empty() || self.is_blocked {
            return false;
        }
        let chunks = if with_chunks { 0 } else { ROUND_IS_FULL };
        let mut first = self.by_source.values().filter_map(VecDeque::front);
        first.any(|it| self.is_due(it, chunks))
    }

    /// Removes all batches, and returns their tickets.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = T> {
        let all = std::mem::replace(self, Self::new()).by_source.into_values();
        all.flatten().map(|(_, ticket, _)| ticket)
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Accepts a batch of this node. Returns false if it is refused.
    #[must_use]
    pub(crate) fn push(&mut self, batch: Batch, ticket: T, now: Now) -> bool {
        if !self.paced.must_hold(&batch) {
            return self.push_now(batch, ticket, now);
        }
        let fits = self.paced.bytes < self.origin.bytes_limit();
        if fits {
            self.paced.push(batch, ticket);
        }
        fits
    }

    pub(crate) fn has_round_in_flight(&self) -> bool {
        self.origin.answered() < self.paced.round_end
    }

    /// Releases the batches that are due. Returns the refused tickets and the size of the chunks.
    pub(crate) fn release_round(&mut self, with_chunks: bool, now: Now) -> (Vec<T>, RoundSize) {
        let (mut refused, mut size) = (Vec::new(), RoundSize::default());
        let chunks = if with_chunks { 0 } else { ROUND_IS_FULL };
        for (mut batch, ticket) in self.paced.next_round(chunks) {
            let work = RoundSize::FULL_CHUNK.checked_div(batch.per_round().into());
            size.copied_bytes += batch.shared_len();
            batch.copy_shared();
            if !self.push_now(batch, ticket, now) {
                refused.push(ticket);
            } else if let Some(work) = work {
                size.work += work;
                self.paced.round_end = self.origin.accepted();
            }
        }
        (refused, size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(source: u64, per_round: u16) -> Batch {
        let mut batch = Batch::of(b"command");
        batch.set_source(source);
        batch.pace(per_round);
        batch
    }

    #[test]
    fn batch_is_released_once_its_publishers_earlier_inputs_are_acknowledged() {
        let mut paced = PacedBatches::new();
        paced.input_delayed(1, 5);
        assert!(paced.must_hold(&batch(1, 0)) && !paced.must_hold(&batch(2, 0)));
        paced.push(batch(1, 0), ());
        paced.input_delayed(1, 9);
        paced.push(batch(1, 0), ());
        for (acked, released) in [(4, 0), (5, 1), (8, 0)] {
            paced.inputs_acked(acked);
            assert_eq!(paced.next_round(ROUND_IS_FULL).len(), released);
        }
        paced.forget_inputs();
        assert_eq!(paced.next_round(ROUND_IS_FULL).len(), 1);
    }

    #[test]
    fn sources_take_turns_and_keep_their_own_order() {
        let mut paced = PacedBatches::new();
        let batches = [(1, 1), (1, 1), (1, 0), (2, 2), (2, 2), (2, 2)];
        for (ticket, (source, per_round)) in batches.into_iter().enumerate() {
            assert!(paced.must_hold(&batch(source, per_round)));
            paced.push(batch(source, per_round), ticket);
        }
        assert!(!paced.must_hold(&batch(3, 0)));
        for expected in [&[0, 3][..], &[1, 2, 4], &[5]] {
            let tickets: Vec<usize> = paced.next_round(0).iter().map(|it| it.1).collect();
            assert_eq!(tickets, expected);
        }
        assert!(!paced.must_hold(&batch(1, 0)));
        assert_eq!(paced.bytes(), 0);
    }
}
