//! Decides on the late and refused batches for one host, and writes the reports that they need.
//!
//! Invariants:
//! - One report is in flight, and a queue is reported once however many copies it misses.
//! - Pending reports are deleted only when every batch that was confirmed early is stored, or is
//!   reported as missed.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use warren_cluster_core::broken;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::inbox::{Input, Outcome, Progress, RemoteBatch};
use warren_cluster_core::rows::{Precondition, Transaction, WaitFor};

use super::receivers::Receivers;
use super::report::{self, QUEUES_MAX, Report, Status};
use super::{REPORTER, Step};
use crate::definitions::{IncarnationRow, NodeIncarnation};
use crate::dispatch::work::Ticket;
use crate::ids::QueueId;
use crate::node::dead_letters::SENDER;

/// The maximum number of batches that wait for a report. Flow control normally keeps it far lower.
const WAITING_MAX: usize = 1 << 20;
/// The maximum number of queues that are remembered as missed. A forgotten one is reported again.
const MISSED_MAX: usize = 1 << 20;

/// A batch that waits for a report.
#[derive(Debug)]
struct Waiting {
    ticket: Ticket,
    status: Status,
    unreported: Vec<QueueId>,
}

#[derive(Debug, Default)]
pub(super) struct Reporter {
    /// The newest incarnation of the host that had a reported queue.
    incarnation: u64,
    last_number: u64,
    waiting: BTreeMap<u64, Waiting>,
    /// The batches that were confirmed early, and have no outcome yet.
    confirmed: BTreeSet<u64>,
    in_flight: Option<(Status, BTreeSet<QueueId>)>,
    /// A report has failed in this step. An immediate retry would keep the lane busy.
    has_failed: bool,
    /// The queues in committed reports of each status.
    missed: BTreeSet<QueueId>,
    pending: BTreeSet<QueueId>,
    pending_reports: Vec<Report>,
}

impl Reporter {
    pub(super) fn handle_batch(&mut self, batch: &RemoteBatch<Ticket>, step: &mut Step<'_>) {
        self.waiting.remove(&batch.id);
        if batch.progress == Progress::Stored {
            self.confirmed.remove(&batch.id);
            return step.outcomes.push((batch.ticket, Outcome::Stored));
        }
        let receivers = Receivers::of(&batch.copies, &step.topology);
        let is_spared =
            self.confirmed.contains(&batch.id) || self.spares_publisher(batch, &receivers, step);
        let status = match (batch.progress, is_spared) {
            (Progress::Late, false) => return,
            (Progress::Late, true) => Status::Pending,
            (_, false) => return step.outcomes.push((batch.ticket, Outcome::Refused)),
            (_, true) => {
                step.discards += &receivers.discards;
                Status::Missed
            }
        };
        self.incarnation = self.incarnation.max(receivers.incarnation);
        let mut unreported = receivers.guaranteed;
        unreported.retain(|it| !self.is_reported(*it, status));
        let waiting = Waiting {
            ticket: batch.ticket,
            status,
            unreported,
        };
        self.answer_or_keep(batch.id, waiting, step);
    }

    /// Whether the publisher may get a confirm although the host has not stored the batch.
    fn spares_publisher(
        &self,
        batch: &RemoteBatch<Ticket>,
        to: &Receivers,
        step: &Step<'_>,
    ) -> bool {
        let is_forwarded = batch.ticket.session == SENDER;
        let is_allowed = match batch.progress {
            // A shard's next leader could overtake a late dead letter, which the host would then
            // drop as a duplicate.
            Progress::Late => !(is_forwarded || to.has_refusing || to.has_declared),
            Progress::Refused => !to.has_refusing,
            Progress::HostFailed => true,
            Progress::SenderFailed | Progress::Stored => false,
        };
        // An earlier leader may have routed a dead letter to a queue that is still unknown here.
        let is_in_doubt = is_forwarded && to.has_unknown && !step.is_fresh;
        is_allowed
            && !is_in_doubt
            && !to.has_shared
            && self.waiting.len() < WAITING_MAX
            && !broken!("publisher_bears_subscriber_failure")
    }

    fn is_reported(&self, queue: QueueId, status: Status) -> bool {
        self.missed.contains(&queue)
            || match status {
                Status::Pending => {
                    self.pending.contains(&queue) || broken!("late_copy_not_reported")
                }
                Status::Missed => broken!("missed_copy_not_reported"),
            }
    }

    fn answer_or_keep(&mut self, id: u64, batch: Waiting, step: &mut Step<'_>) {
        if !batch.unreported.is_empty() {
            self.waiting.insert(id, batch);
        } else if batch.status == Status::Pending {
            self.confirmed.insert(id);
            step.confirmed.push(batch.ticket);
        } else {
            self.confirmed.remove(&id);
            step.outcomes.push((batch.ticket, Outcome::Stored));
        }
    }

    /// Handles the result of the report in flight.
    pub(super) fn handle_result(&mut self, is_committed: bool, step: &mut Step<'_>) {
        let Some((status, queues)) = self.in_flight.take() else {
            return;
        };
        if !is_committed {
            return self.handle_failure(step);
        }
        if self.missed.len() + queues.len() > MISSED_MAX {
            self.forget_missed();
        }
        match status {
            Status::Pending => self.pending.extend(queues),
            Status::Missed => self.missed.extend(queues),
        }
        for (id, mut batch) in mem::take(&mut self.waiting) {
            batch
                .unreported
                .retain(|it| !self.is_reported(*it, batch.status));
            self.answer_or_keep(id, batch, step);
        }
    }

    /// Refuses the missed batches, and leaves the late ones to wait for their host. A batch that
    /// is already confirmed keeps its pending report, and is reported again in a later step.
    fn handle_failure(&mut self, step: &mut Step<'_>) {
        self.has_failed = true;
        let given_up = self
            .waiting
            .extract_if(.., |id, _| !self.confirmed.contains(id));
        let missed = given_up.filter(|(_, it)| it.status == Status::Missed);
        step.outcomes
            .extend(missed.map(|(_, it)| (it.ticket, Outcome::Refused)));
    }

    /// Whether a failed report has to be written again.
    pub(super) fn must_retry(&self) -> bool {
        self.in_flight.is_none() && !self.waiting.is_empty()
    }

    /// Whether this reporter has already asked for the deletion of one of its reports.
    pub(super) fn has_deleted(&self, report: &Report) -> bool {
        report.status == Status::Pending && !self.pending_reports.contains(report)
    }

    pub(super) fn forget_missed(&mut self) {
        self.missed.clear();
    }

    /// Writes the next report, or deletes the pending reports if no batch needs them.
    pub(super) fn write(&mut self, node: NodeId, step: &mut Step<'_>) {
        if mem::take(&mut self.has_failed) {
            return;
        }
        if self.waiting.is_empty() && self.confirmed.is_empty() {
            // The deletion also follows a report in flight. If this node's disk hangs, that report
            // commits without this node learning of it.
            if let Some((Status::Pending, queues)) = &mut self.in_flight {
                queues.clear();
            }
            self.pending.clear();
            let reports = mem::take(&mut self.pending_reports);
            step.follow_ups.extend(report::deletions(&reports));
        }
        let status = self.waiting.values().map(|it| it.status).max();
        let Some(status) = status.filter(|_| self.in_flight.is_none()) else {
            return;
        };
        let batches = self.waiting.values().filter(|it| it.status == status);
        let mut queues = BTreeSet::new();
        for queue in batches.flat_map(|it| &it.unreported) {
            if queues.insert(*queue) && queues.len() == QUEUES_MAX {
                break;
            }
        }
        self.last_number += 1;
        let incarnation = self.incarnation;
        let report = Report {
            host: NodeIncarnation { node, incarnation },
            router: step.home,
            number: self.last_number,
            status,
        };
        let mut transaction = Transaction::default();
        transaction.writes.push(report.put(&queues));
        if status == Status::Pending {
            self.pending_reports.push(report);
            // If this node is the partitioned one, a report that commits after its fence would
            // disconnect healthy subscribers.
            if let Some((version, _)) = step.topology.incarnation(step.home.node) {
                let row = IncarnationRow::key(step.home.node);
                transaction
                    .preconditions
                    .push(Precondition::Unchanged(row, version));
            }
        }
        self.in_flight = Some((status, queues));
        step.follow_ups.push_back(Input::Transact {
            shard: ShardId::DEFINITIONS,
            transaction,
            wait: WaitFor::Here(Ticket {
                session: REPORTER,
                number: node.0,
            }),
        });
    }
}
