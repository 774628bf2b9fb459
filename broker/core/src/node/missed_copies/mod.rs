//! Lets the owners of exclusive queues bear the failure of their own node, instead of the
//! publishers on other nodes (decision 0152).
//!
//! Invariant: a publish is confirmed without a copy that has a delivery guarantee only after
//! shard 0 has a report that names the queue. The owner then gets the copy or is disconnected, even
//! if the publisher's node crashes. The host does not wait for the report if its lane has found the
//! gap, so that the owner receives no later message.

mod receivers;
mod report;
mod reporter;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::inbox::{Gap, Outcome};
use warren_cluster_core::rows::{Change, Committed};

use self::receivers::Receivers;
use self::report::{Report, Status, has_ended};
use self::reporter::Reporter;
use super::{Driver, LaneInput, LaneOutputs, Notice};
use crate::definitions::{NodeIncarnation, kind};
use crate::discards::{Discard, Discards};
use crate::dispatch::work::Ticket;
use crate::endpoint::event::Event;
use crate::ids::{QueueId, SessionId};
use crate::topology::Topology;

/// The session id in the tickets of reports. No real session has it.
const REPORTER: SessionId = SessionId(u64::MAX - 1);

const CLOSE_TEXT: &str = "a subscription or exclusive queue may have missed messages while this \
                          node was unreachable or low on memory; reconnect and subscribe again";

/// A node's state for the copies that have not reached exclusive queues.
#[derive(Debug, Default)]
pub struct MissedCopies {
    /// This node's own reports, by the node of their queues.
    reporters: BTreeMap<NodeId, Reporter>,
    /// The reports in shard 0 that this node may still have to act on or to delete.
    stored: BTreeMap<Report, Bytes>,
}

/// The node's view during one step, and the results of that step.
struct Step<'a> {
    topology: Topology,
    is_fresh: bool,
    home: NodeIncarnation,
    follow_ups: &'a mut VecDeque<LaneInput>,
    outcomes: &'a mut Vec<(Ticket, Outcome)>,
    confirmed: Vec<Ticket>,
    discards: Discards,
    /// The sessions to close, by the node that has reported their queues.
    closed: BTreeMap<NodeId, BTreeSet<SessionId>>,
}

/// Handles late and refused batches, and adds their outcomes to `outputs`. The topology must
/// already include the changes in `outputs`.
pub(super) fn handle_outputs(
    driver: &mut impl Driver,
    outputs: &mut LaneOutputs,
    follow_ups: &mut VecDeque<LaneInput>,
) {
    let definitions = || {
        outputs
            .changes
            .iter()
            .filter(|it| it.0 == ShardId::DEFINITIONS)
    };
    if outputs.remote_batches.is_empty()
        && outputs.gaps.is_empty()
        && definitions().next().is_none()
        && outputs.committed.iter().all(|it| it.0.session != REPORTER)
        && !driver.missed_copies().has_retries()
    {
        return;
    }
    let mut step = Step {
        topology: driver.topology(),
        is_fresh: driver.definitions_are_fresh(),
        home: driver.home(),
        follow_ups,
        outcomes: &mut outputs.outcomes,
        confirmed: Vec::new(),
        discards: Discards::default(),
        closed: BTreeMap::new(),
    };
    for gap in outputs.gaps.drain(..) {
        step.handle_gap(&gap);
    }
    let mut state = driver.missed_copies();
    for (_, changes) in definitions() {
        state.handle_changes(changes, &mut step);
    }
    for batch in outputs.remote_batches.drain(..) {
        let reporter = state.reporters.entry(batch.host).or_default();
        reporter.handle_batch(&batch, &mut step);
    }
    for (ticket, result) in outputs
        .committed
        .extract_if(.., |it| it.0.session == REPORTER)
    {
        let reporter = state.reporters.entry(NodeId(ticket.number)).or_default();
        reporter.handle_result(matches!(result, Some(Committed::Yes { .. })), &mut step);
    }
    for (host, reporter) in &mut state.reporters {
        reporter.write(*host, &mut step);
    }
    drop(state);
    step.notify(driver);
}

impl MissedCopies {
    fn has_retries(&self) -> bool {
        self.reporters.values().any(Reporter::must_retry)
    }

    /// Closes the owners of this node's reported queues, and deletes the finished reports.
    fn handle_changes(&mut self, changes: &[Change], step: &mut Step<'_>) {
        let mut due = Vec::new();
        for change in changes {
            match (Report::of(&change.row), &change.value) {
                (Some(report), Some(queues)) => {
                    self.stored.insert(report, queues.clone());
                    due.push(report);
                }
                (Some(report), None) => drop(self.stored.remove(&report)),
                (None, _) => {}
            }
        }
        if changes.iter().any(|it| it.row.kind == kind::INCARNATION) {
            self.reporters
                .values_mut()
                .for_each(Reporter::forget_missed);
            due = self.stored.keys().copied().collect();
        }
        due.retain(|report| {
            let is_missed =
                report.status == Status::Missed || has_ended(&step.topology, report.router);
            // Every node deletes the reports about a lost host, because any one may crash.
            (is_missed && report.host == step.home) || has_ended(&step.topology, report.host)
        });
        let home = step.home;
        for report in due.iter().filter(|it| it.host == home) {
            let ids = self
                .stored
                .get(report)
                .into_iter()
                .flat_map(|it| report::queues(it));
            step.close_owners(report.router.node, ids);
        }
        // A deletion may have been refused, and a change shows that shard 0 accepts writes again.
        due.extend(self.stored.keys().copied().filter(|report| {
            let reporter = self.reporters.get(&report.host.node);
            report.router == step.home
                && !has_ended(&step.topology, report.router)
                && !has_ended(&step.topology, report.host)
                && reporter.is_some_and(|it| it.has_deleted(report))
        }));
        step.follow_ups.extend(report::deletions(&due));
    }
}

impl Step<'_> {
    /// A refusal leaves no gap if the router passes it on to the publisher.
    fn handle_gap(&mut self, gap: &Gap) {
        let to = Receivers::of(&gap.copies, &self.topology);
        let is_passed_on = gap.is_refused && (to.has_refusing || to.has_shared);
        if !is_passed_on {
            self.close_owners(gap.router, to.guaranteed.into_iter());
        }
    }

    fn close_owners(&mut self, router: NodeId, queues: impl Iterator<Item = QueueId>) {
        let owners = queues.filter_map(|id| self.topology.queue(id)?.row.owner.as_deref());
        let owners = owners.filter(|it| it.incarnation == self.home.incarnation);
        let closed = self.closed.entry(router).or_default();
        closed.extend(owners.map(|it| it.session));
    }

    fn notify(self, driver: &mut impl Driver) {
        for Ticket { session, number } in self.confirmed {
            driver.send_events(session, [Event::ConfirmedEarly { number }]);
        }
        for reason in Discard::ALL {
            if self.discards[reason] > 0 {
                driver.notice(Notice::Discarded(reason, self.discards[reason]));
            }
        }
        for (router, mut sessions) in self.closed {
            sessions.retain(|it| driver.is_open(*it));
            let closed = sessions.len() as u64;
            for session in sessions {
                let text = CLOSE_TEXT.into();
                driver.send_events(session, [Event::Close { text }]);
            }
            if closed > 0 {
                driver.notice(Notice::RoutingGap { router, closed });
            }
        }
    }
}
