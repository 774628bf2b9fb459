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
use crate::ids::{Now, Seq};
use crate::machine::Machine;

pub(super) struct PacedBatches<T> {
    /// Each batch with the number of the input that the leader must have first, or 0.
    by_source: BTreeMap<u64, VecDeque<(Batch, T, Seq)>>,
    /// The newest delayed input of each source, and the newest input that the leader has.
    delayed_inputs: BTreeMap<u64, Seq>,
    acked: Seq,
    /// The shard accepts no publishes, because disks are full.
    is_blocked: bool,
    /// The lane has memory for more copies of shared bytes.
    may_copy: bool,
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
            acked: Seq(0),
            is_blocked: false,
            may_copy: false,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn input_delayed(&mut self, source: u64, seq: Seq) {
        self.delayed_inputs.insert(source, seq);
    }

    pub(super) fn inputs_acked(&mut self, upto: Seq) {
        self.acked = self.acked.max(upto);
        self.delayed_inputs.retain(|_, seq| *seq > upto);
    }

    /// A new claim numbers the inputs from the start.
    pub(super) fn forget_inputs(&mut self) {
        self.acked = Seq(0);
        self.delayed_inputs.clear();
        self.by_source
            .values_mut()
            .flatten()
            .for_each(|it| it.2 = Seq(0));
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
    fn is_due(&self, (batch, _, input): &(Batch, T, Seq), chunks: u16) -> bool {
        *input <= self.acked
            && (self.may_copy || batch.shared_len() == 0)
            && (batch.per_round() == 0 || chunks < batch.per_round())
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
                chunks += u16::from(batch.per_round() > 0);
                self.may_copy &= batch.shared_len() == 0;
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

    /// Removes all batches, and returns their tickets.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = T> {
        let all = std::mem::replace(self, Self::new()).by_source.into_values();
        all.flatten().map(|(_, ticket, _)| ticket)
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Takes a batch of this node. Returns false if it is refused.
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

    pub(crate) fn has_paced(&self) -> bool {
        !self.paced.turns.is_empty()
    }

    pub(crate) fn block_paced(&mut self, is_blocked: bool) {
        self.paced.is_blocked = is_blocked;
    }

    /// Decides whether the next round may copy the shared bytes of one batch.
    pub(crate) fn allow_copy(&mut self, may_copy: bool) {
        self.paced.may_copy = may_copy;
    }

    pub(crate) fn waits_to_copy(&self) -> bool {
        let mut first = self.paced.by_source.values().filter_map(VecDeque::front);
        !self.paced.may_copy && first.any(|it| it.0.shared_len() > 0)
    }

    pub(crate) fn has_round_in_flight(&self) -> bool {
        self.origin.answered() < self.paced.round_end
    }

    /// A round in flight counts as full.
    fn chunks_in_flight(&self) -> u16 {
        if self.has_round_in_flight() {
            u16::MAX
        } else {
            0
        }
    }

    #[inline]
    pub(crate) fn is_round_due(&self) -> bool {
        if !self.has_paced() || self.paced.is_blocked {
            return false;
        }
        let chunks = self.chunks_in_flight();
        let mut first = self.paced.by_source.values().filter_map(VecDeque::front);
        first.any(|it| self.paced.is_due(it, chunks))
    }

    /// Releases the next round of chunks. Returns the refused tickets and the copied bytes.
    pub(crate) fn release_round(&mut self, now: Now) -> (Vec<T>, usize) {
        let (mut refused, mut copied) = (Vec::new(), 0);
        for (mut batch, ticket) in self.paced.next_round(self.chunks_in_flight()) {
            let is_chunk = batch.per_round() > 0;
            copied += batch.shared_len();
            batch.copy_shared();
            if !self.push_now(batch, ticket, now) {
                refused.push(ticket);
            } else if is_chunk {
                self.paced.round_end = self.origin.accepted();
            }
        }
        (refused, copied)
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
    fn batch_waits_for_the_earlier_inputs_of_its_source_but_not_for_a_round() {
        let mut paced = PacedBatches::new();
        paced.input_delayed(1, Seq(5));
        assert!(paced.must_hold(&batch(1, 0)) && !paced.must_hold(&batch(2, 0)));
        paced.push(batch(1, 0), ());
        paced.input_delayed(1, Seq(9));
        paced.push(batch(1, 0), ());
        for (acked, released) in [(4, 0), (5, 1), (8, 0)] {
            paced.inputs_acked(Seq(acked));
            assert_eq!(paced.next_round(u16::MAX).len(), released);
        }
        paced.forget_inputs();
        assert_eq!(paced.next_round(u16::MAX).len(), 1);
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
