//! Combines the outcomes of batches into one result per publish (rule 11).
//!
//! Invariant: every publish has exactly one result, after all its batches have their outcome. It is
//! [`Confirm::Refused`] if any of them was refused.

use std::collections::{BTreeMap, VecDeque};

use super::PublishResult;
use crate::dispatch::publish::ConfirmRun;
use crate::endpoint::spans::{OpenSpans, Outcome};

/// The final result of a publish.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Confirm {
    Stored,
    /// The message was mandatory, and no queue has received it.
    Unroutable,
    /// At least one queue is full or unreachable. Other queues may have stored the message.
    Refused,
}

/// Publishes `first..end` of a channel.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Range {
    pub(crate) first: u64,
    pub(crate) end: u64,
}

/// A publish whose result is not simply the outcome of one batch.
#[derive(Clone, Copy, Debug)]
struct Pending {
    batches_left: u32,
    confirm: Confirm,
}

/// The results of a channel's publishes. A channel takes them either with [`Self::pop`] or with
/// [`Self::pop_in_order`].
#[derive(Debug, Default)]
pub(crate) struct ConfirmTracker {
    issued: u64,
    taken: u64,
    /// The results other than refusals that were taken since [`Self::take_positive`].
    positive: u64,
    /// The positive results that statistics must not count, because they confirm no publish.
    requests: u64,
    results: VecDeque<(Range, Confirm)>,
    is_unsorted: bool,
    pending: BTreeMap<u64, Pending>,
    pub(crate) spans: OpenSpans,
}

impl ConfirmTracker {
    /// Assigns the number of a new publish. The first is 1.
    #[inline]
    pub(crate) fn issue(&mut self) -> u64 {
        self.issued += 1;
        self.issued
    }

    /// The number of issued numbers whose result has not been taken.
    pub(crate) fn unconfirmed(&self) -> u64 {
        self.issued.saturating_sub(self.taken)
    }

    /// Records how a publish was routed.
    #[inline]
    pub(crate) fn routed(&mut self, seq: u64, routed: PublishResult) {
        let confirm = match (routed.is_refused, routed.is_returned) {
            (true, _) => Confirm::Refused,
            (false, true) => Confirm::Unroutable,
            (false, false) => Confirm::Stored,
        };
        match (routed.batches, confirm) {
            (1, Confirm::Stored) => {}
            (0, _) => self.resolve(seq, confirm),
            (batches_left, _) => {
                let pending = Pending {
                    batches_left,
                    confirm,
                };
                self.pending.insert(seq, pending);
            }
        }
    }

    /// Records the result of a publish that waits for no batch.
    pub(crate) fn resolve(&mut self, seq: u64, confirm: Confirm) {
        self.push(seq, seq + 1, confirm);
    }

    /// Records the success of another kind of request, whose reply keeps its order among confirms.
    pub(crate) fn resolve_request(&mut self, seq: u64) {
        self.requests += 1;
        self.resolve(seq, Confirm::Stored);
    }

    /// Records the outcome of the batch that contains this run.
    #[inline]
    pub(crate) fn batch_done(&mut self, run: &ConfirmRun, is_refused: bool) {
        let confirm = match is_refused {
            true => Confirm::Refused,
            false => Confirm::Stored,
        };
        let (first, end) = (run.first, run.first + u64::from(run.count));
        if run.spread || !self.pending.is_empty() {
            (first..end).for_each(|seq| self.part_done(seq, run.spread, confirm));
        } else {
            self.push(first, end, confirm);
        }
    }

    #[inline(never)]
    fn part_done(&mut self, seq: u64, is_spread: bool, confirm: Confirm) {
        let Some(pending) = self.pending.get_mut(&seq) else {
            if !is_spread {
                self.resolve(seq, confirm);
            }
            return;
        };
        pending.batches_left -= 1;
        if confirm == Confirm::Refused {
            pending.confirm = confirm;
        }
        if pending.batches_left == 0 {
            let confirm = pending.confirm;
            self.pending.remove(&seq);
            self.resolve(seq, confirm);
        }
    }

    #[inline]
    fn push(&mut self, first: u64, end: u64, confirm: Confirm) {
        if let Some((last, result)) = self.results.back_mut() {
            if last.end == first && *result == confirm {
                last.end = end;
                return;
            }
            self.is_unsorted |= first < last.first;
        }
        self.results.push_back((Range { first, end }, confirm));
    }

    /// Whether [`Self::pop`] has a result.
    #[inline]
    pub(crate) fn has_results(&self) -> bool {
        !self.results.is_empty()
    }

    /// Takes the result of consecutive publishes, without waiting for earlier publishes.
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<(Range, Confirm)> {
        let (range, confirm) = self.results.pop_front()?;
        self.count_taken(range, confirm);
        Some((range, confirm))
    }

    /// Takes the result of the oldest publish, if it has one.
    #[inline]
    pub(crate) fn pop_in_order(&mut self) -> Option<(u64, Confirm)> {
        if std::mem::take(&mut self.is_unsorted) {
            self.results.make_contiguous().sort_by_key(|it| it.0.first);
        }
        let (first, end) = (self.taken + 1, self.taken + 2);
        let (range, confirm) = self.results.front_mut().filter(|it| it.0.first == first)?;
        let confirm = *confirm;
        range.first = end;
        if range.end == end {
            self.results.pop_front();
        }
        self.count_taken(Range { first, end }, confirm);
        Some((first, confirm))
    }

    #[inline]
    fn count_taken(&mut self, Range { first, end }: Range, confirm: Confirm) {
        self.taken += end - first;
        let mut outcome = Outcome::Refused;
        if confirm != Confirm::Refused {
            self.positive += end - first;
            outcome = Outcome::Confirmed;
        }
        if !self.spans.is_empty() {
            self.spans.end(first..end, outcome);
        }
    }

    /// The number of positive confirms since the last call, for statistics.
    pub(crate) fn take_positive(&mut self) -> u64 {
        let requests = self.requests.min(self.positive);
        self.requests -= requests;
        std::mem::take(&mut self.positive) - requests
    }

    /// Frees spare memory.
    pub(crate) fn trim(&mut self) {
        self.results.shrink_to_fit();
        if self.pending.is_empty() {
            self.pending = BTreeMap::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(tracker: &mut ConfirmTracker, batches: u32, is_returned: bool) -> ConfirmRun {
        let first = tracker.issue();
        let routed = PublishResult {
            batches,
            is_returned,
            ..PublishResult::default()
        };
        tracker.routed(first, routed);
        ConfirmRun {
            channel: 1,
            incarnation: 1,
            first,
            count: 1,
            spread: batches > 1,
        }
    }

    fn in_order(tracker: &mut ConfirmTracker) -> Vec<Confirm> {
        std::iter::from_fn(|| Some(tracker.pop_in_order()?.1)).collect()
    }

    #[test]
    fn publish_in_several_batches_is_refused_if_any_batch_is_refused() {
        for refused in 0..4 {
            let mut tracker = ConfirmTracker::default();
            let run = publish(&mut tracker, 3, false);
            for batch in 0..3 {
                assert_eq!(tracker.pop(), None);
                tracker.batch_done(&run, batch == refused);
            }
            let (_, confirm) = tracker.pop().expect("has a result");
            assert_eq!(confirm == Confirm::Refused, refused < 3);
        }
    }

    #[test]
    fn ordered_results_wait_for_the_oldest_publish() {
        let mut tracker = ConfirmTracker::default();
        let oldest = publish(&mut tracker, 1, false);
        let second = publish(&mut tracker, 1, false);
        publish(&mut tracker, 0, true);
        tracker.batch_done(&second, true);
        assert_eq!(in_order(&mut tracker), []);
        tracker.batch_done(&oldest, false);
        let expected = [Confirm::Stored, Confirm::Refused, Confirm::Unroutable];
        assert_eq!(in_order(&mut tracker), expected);
        assert_eq!((tracker.unconfirmed(), tracker.take_positive()), (0, 2));
    }

    #[test]
    fn publish_that_only_enters_a_history_stays_unroutable_within_a_run() {
        let mut tracker = ConfirmTracker::default();
        let runs = [false, true, false].map(|it| publish(&mut tracker, 1, it));
        let count = 3;
        tracker.batch_done(&ConfirmRun { count, ..runs[0] }, false);
        let expected = [Confirm::Stored, Confirm::Unroutable, Confirm::Stored];
        assert_eq!(in_order(&mut tracker), expected);
    }
}
