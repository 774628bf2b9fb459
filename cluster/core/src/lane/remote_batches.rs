//! Tracks this node's batches for other nodes' unlogged queues, and describes the late and the
//! refused ones to the driver, which decides whether their publishers are affected (decision 0152).
//!
//! Invariant: each batch has one outcome, in `Outputs::outcomes` or in `Outputs::remote_batches`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::batch::Outcome;
use crate::ids::{Instant, NodeId};
use crate::inbox::{Outputs, Progress, RemoteBatch};
use crate::machine::Copies;
use crate::timing::{LATE_MILLIS, SETTLE_MILLIS};

/// The maximum number of queues in a gap notice, which then has 128 KiB.
const NOTICE_KEYS_MAX: usize = 1 << 14;

/// The batches without an outcome. The limit of each host's origin bounds them.
pub(super) struct RemoteBatches<T> {
    by_host: BTreeMap<NodeId, Unanswered<T>>,
    /// The queues that need a gap notice. They are bounded by those that their host had before it
    /// was fenced.
    missed: BTreeMap<NodeId, BTreeSet<u64>>,
    last_id: u64,
    withdraws_until: Instant,
}

struct Unanswered<T> {
    /// A gap notice has no ticket.
    batches: BTreeMap<u64, (Option<T>, Arc<[Copies]>)>,
    /// The time of the host's last answer, or of the first batch.
    since: Instant,
    /// The batches up to this id were reported as late.
    late_upto: u64,
}

impl<T> Default for RemoteBatches<T> {
    fn default() -> Self {
        Self {
            by_host: BTreeMap::new(),
            missed: BTreeMap::new(),
            last_id: 0,
            withdraws_until: Instant(0),
        }
    }
}

impl<T: Copy> RemoteBatches<T> {
    /// Registers a batch, and returns its id.
    pub(super) fn add(
        &mut self,
        host: NodeId,
        ticket: Option<T>,
        copies: Vec<Copies>,
        now: Instant,
    ) -> u64 {
        self.last_id += 1;
        let unanswered = self.by_host.entry(host).or_insert_with(|| Unanswered {
            batches: BTreeMap::new(),
            since: now,
            late_upto: 0,
        });
        unanswered
            .batches
            .insert(self.last_id, (ticket, copies.into()));
        self.last_id
    }

    /// Removes the queues for the host's next gap notice.
    #[inline]
    pub(super) fn take_missed(&mut self, host: NodeId) -> Option<Vec<u64>> {
        let missed = self.missed.get_mut(&host)?;
        let keys = Vec::from_iter(std::iter::from_fn(|| missed.pop_first()).take(NOTICE_KEYS_MAX));
        if missed.is_empty() {
            self.missed.remove(&host);
        }
        Some(keys)
    }

    pub(super) fn is_late(&self, host: NodeId, now: Instant) -> bool {
        let unanswered = self.by_host.get(&host);
        unanswered.is_some_and(|it| it.since.plus_millis(LATE_MILLIS) <= now)
    }

    pub(super) fn may_withdraw_report(&self, now: Instant) -> bool {
        now < self.withdraws_until
    }

    /// Reports the host's batches that have become late.
    pub(super) fn report_late<E>(
        &mut self,
        host: NodeId,
        now: Instant,
        outputs: &mut Outputs<E, T>,
    ) {
        if self.is_late(host, now)
            && let Some(unanswered) = self.by_host.get_mut(&host)
        {
            for (&id, (ticket, copies)) in unanswered.batches.range(unanswered.late_upto + 1..) {
                if let Some(ticket) = ticket.filter(|_| !copies.is_empty()) {
                    outputs.remote_batches.push(RemoteBatch {
                        id,
                        host,
                        ticket,
                        copies: Arc::clone(copies),
                        progress: Progress::Late,
                    });
                }
            }
            unanswered.late_upto = self.last_id;
        }
    }

    /// Reports the outcome of a batch.
    pub(super) fn finish<E>(
        &mut self,
        (host, id): (NodeId, u64),
        progress: Progress,
        now: Instant,
        outputs: &mut Outputs<E, T>,
    ) {
        let Some(unanswered) = self.by_host.get_mut(&host) else {
            return;
        };
        let Some((ticket, copies)) = unanswered.batches.remove(&id) else {
            return;
        };
        if matches!(progress, Progress::Stored | Progress::Refused) {
            unanswered.since = now;
        } else if progress == Progress::HostFailed || ticket.is_none() {
            for missed in copies.iter().filter(|it| !it.is_at_most_once) {
                self.missed.entry(host).or_default().insert(missed.key);
            }
        }
        let was_late = id <= unanswered.late_upto;
        if unanswered.batches.is_empty() {
            self.by_host.remove(&host);
        }
        let Some(ticket) = ticket else {
            return;
        };
        if progress == Progress::Stored && was_late {
            self.withdraws_until = now.plus_millis(SETTLE_MILLIS);
        }
        if progress == Progress::Stored && (!was_late || copies.is_empty()) {
            outputs.outcomes.push((ticket, Outcome::Stored));
        } else if copies.is_empty() {
            outputs.outcomes.push((ticket, Outcome::Refused));
        } else {
            outputs.remote_batches.push(RemoteBatch {
                id,
                host,
                ticket,
                copies,
                progress,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_reported_as_late_once_and_only_while_the_host_answers_nothing() {
        let host = NodeId(2);
        let at = |millis| Instant(0).plus_millis(millis);
        let copies = Copies {
            key: 1,
            count: 1,
            is_at_most_once: false,
        };
        let mut batches = RemoteBatches::default();
        let mut outputs = Outputs::<(), char>::default();
        let ids = ['a', 'b'].map(|it| (host, batches.add(host, Some(it), vec![copies], at(0))));
        batches.finish(ids[0], Progress::Stored, at(1), &mut outputs);
        batches.report_late(host, at(LATE_MILLIS), &mut outputs);
        assert!(outputs.remote_batches.is_empty());
        for millis in 1..3 {
            batches.report_late(host, at(LATE_MILLIS + millis), &mut outputs);
        }
        assert!(!batches.may_withdraw_report(at(900)));
        batches.finish(ids[1], Progress::Stored, at(900), &mut outputs);
        assert!(batches.may_withdraw_report(at(900)));
        assert!(!batches.may_withdraw_report(at(900 + SETTLE_MILLIS)));
        assert_eq!(outputs.outcomes, [('a', Outcome::Stored)]);
        let reported = outputs
            .remote_batches
            .iter()
            .map(|it| (it.ticket, it.progress));
        assert!(reported.eq([('b', Progress::Late), ('b', Progress::Stored)]));
        assert!(!batches.is_late(host, at(9_000)));
    }
}
