//! Holds back the chunks of broadcasts ([`Batch::pace`]), so that other publishes overtake them.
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

pub(super) struct PacedBatches<T> {
    by_source: BTreeMap<u64, VecDeque<(Batch, T)>>,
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
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn must_hold(&self, batch: &Batch) -> bool {
        batch.per_round() > 0 || self.by_source.contains_key(&batch.source())
    }

    fn push(&mut self, batch: Batch, ticket: T) {
        let waiting = self.by_source.entry(batch.source()).or_default();
        if waiting.is_empty() {
            self.turns.push_back(batch.source());
        }
        self.bytes += batch.len();
        waiting.push_back((batch, ticket));
    }

    /// The next source's chunks, with the ordinary batches that waited behind them.
    fn next_round(&mut self) -> Vec<(Batch, T)> {
        let mut round = Vec::new();
        let source = self.turns.pop_front();
        let Some((source, mut waiting)) = source.and_then(|it| self.by_source.remove_entry(&it))
        else {
            return round;
        };
        let fits =
            |batch: &Batch, taken| batch.per_round() == 0 || taken < usize::from(batch.per_round());
        while let Some(next) = waiting.pop_front_if(|(batch, _)| fits(batch, round.len())) {
            self.bytes -= next.0.len();
            round.push(next);
        }
        if !waiting.is_empty() {
            self.by_source.insert(source, waiting);
            self.turns.push_back(source);
        }
        round
    }

    /// Removes all batches, and returns their tickets.
    pub(super) fn abandon(&mut self) -> impl Iterator<Item = T> {
        let all = std::mem::replace(self, Self::new()).by_source.into_values();
        all.flatten().map(|(_, ticket)| ticket)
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

    pub(crate) fn is_round_due(&self) -> bool {
        !self.paced.turns.is_empty() && self.origin.answered() >= self.paced.round_end
    }

    /// Releases the next round of chunks, and returns the tickets of those that are refused.
    pub(crate) fn release_round(&mut self, now: Now) -> Vec<T> {
        let mut refused = Vec::new();
        for (batch, ticket) in self.paced.next_round() {
            if !self.push_now(batch, ticket, now) {
                refused.push(ticket);
            }
        }
        self.paced.round_end = self.origin.accepted();
        refused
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
    fn sources_take_turns_and_keep_their_own_order() {
        let mut paced = PacedBatches::new();
        let batches = [(1, 1), (1, 1), (1, 0), (2, 2), (2, 2), (2, 2)];
        for (ticket, (source, per_round)) in batches.into_iter().enumerate() {
            assert!(paced.must_hold(&batch(source, per_round)));
            paced.push(batch(source, per_round), ticket);
        }
        assert!(!paced.must_hold(&batch(3, 0)));
        for expected in [&[0][..], &[3, 4], &[1, 2], &[5]] {
            let tickets: Vec<usize> = paced.next_round().iter().map(|it| it.1).collect();
            assert_eq!(tickets, expected);
        }
        assert!(!paced.must_hold(&batch(1, 0)));
        assert_eq!(paced.bytes(), 0);
    }
}
