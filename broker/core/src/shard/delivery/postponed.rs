//! Length limits for queues with parked consumers.
//!
//! A parked consumer has credit, and only back-pressure delays its deliveries. The messages that it
//! would have received by now are *postponed*. They count as delivered, so that a congested node
//! does not make a queue drop or refuse more than it otherwise would.

use std::collections::VecDeque;

use super::{Delivery, Length, Limits};
use crate::shard::queue::Queue;
use crate::shard::queue::reference::MessageRef;

/// In a step's budget, reading this many references costs as much as dropping one message.
const READS_PER_DROP: u64 = 16;

impl Delivery {
    /// The first `budget` messages that `drop-head` must remove, and whether there are more. They
    /// follow the postponed messages.
    pub(super) fn excess_after_postponed(
        &mut self,
        queue: &Queue,
        limits: Limits,
        budget: &mut u64,
    ) -> (Vec<u64>, bool) {
        let (length, ready) = (self.length(queue, limits), self.ready(queue));
        if !limits.are_exceeded_by(length) || self.holders.credit_for(ready, usize::MAX) >= ready {
            return (Vec::new(), false);
        }
        let mut messages = self.ready_in_order(queue);
        let postponed = self.take_postponed(ready, &mut messages);
        let mut length = length.without(postponed);
        let mut excess = messages.map_while(|(id, message)| {
            let is_excess = limits.are_exceeded_by(length);
            length = length.without(Length::of(message));
            is_excess.then_some(id)
        });
        let ids: Vec<u64> = excess.by_ref().take(*budget as usize).collect();
        let has_more = ids.len() as u64 == *budget && excess.next().is_some();
        *budget = budget.saturating_sub(ids.len() as u64 + postponed.messages / READS_PER_DROP);
        (ids, has_more)
    }

    /// The body bytes of the next `count` messages to be delivered.
    pub(super) fn bytes_of_next(&self, queue: &Queue, count: u64) -> u64 {
        let next = self.ready_in_order(queue).take(count as usize);
        next.map(|(_, message)| message.counted_len()).sum()
    }

    /// Advances `messages` past those that the consumers have credit for, in round-robin order.
    fn take_postponed<'a>(
        &self,
        ready: u64,
        messages: &mut impl Iterator<Item = (u64, &'a MessageRef)>,
    ) -> Length {
        let mut credits: VecDeque<_> = self.holders.credits().take(ready as usize).collect();
        let mut postponed = Length::default();
        while let Some(mut credit) = credits.pop_front()
            && let Some((_, message)) = messages.next()
        {
            postponed = postponed.and(Length::of(message));
            if credit.spend(message.len.into()) {
                credits.push_back(credit);
            }
        }
        postponed
    }

    /// The ready messages, in the order in which [`Self::head`] would return them.
    fn ready_in_order<'a>(
        &'a self,
        queue: &'a Queue,
    ) -> impl Iterator<Item = (u64, &'a MessageRef)> {
        let find = move |id| Some((id, queue.messages.get(id)?));
        let default = queue.rank(0);
        let mut ranked = self.extras.levels.iter().peekable();
        let mut unranked = queue
            .messages
            .range(self.cursor..=u64::MAX)
            .filter(move |(id, message)| message.band == 0 && !self.extras.skipped.contains(*id))
            .filter(move |(id, _)| *id >= self.seen || self.checked_out.get(*id).is_none())
            .peekable();
        let mut requeued = self.extras.requeued.iter().filter_map(find).peekable();
        std::iter::from_fn(move || {
            let first = requeued.peek().map(|it| it.0);
            let unclaimed = unranked.next_if(|it| self.is_unclaimed_before(it.0, first));
            if let Some(next) = unclaimed.or_else(|| requeued.next()) {
                return Some(next);
            }
            let next = match ranked.peek() {
                Some(&(rank, _)) if rank > default => None,
                Some(&(rank, id)) => unranked.next_if(|it| rank < default || it.0 < id),
                None => unranked.next(),
            };
            next.or_else(|| find(ranked.next()?.1))
        })
    }
}
