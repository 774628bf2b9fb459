//! The recent failures of one peer, as this node has observed them, and the peer's own report.

use std::collections::VecDeque;

use super::is_within;
use crate::ids::{Instant, NodeId};
use crate::peer_message::{Observation, SteadinessReport};
use crate::status::Failures;
use crate::timing::{
    DECLARE_DOWN_MILLIS, EVIDENCE_MILLIS, FAILURE_WINDOW_MILLIS, NODE_PROBATION_MILLIS,
    SETTLE_MILLIS,
};

/// The maximum number of failures that are remembered.
const FAILURES_MAX: usize = 100;

#[derive(Debug)]
struct Failure {
    at: Instant,
    is_crash: bool,
}

#[derive(Debug)]
pub(super) struct History {
    report: SteadinessReport,
    reported_at: Instant,
    /// The peer was declared down, and has not both returned and reported since.
    is_silent: bool,
    /// When the peer's current process was first heard, and when it was heard after a silence.
    started_at: Instant,
    heard_since: Instant,
    /// When the peer returned from its last failure.
    returned_at: Instant,
    /// Oldest first.
    failures: VecDeque<Failure>,
    /// The peer has not returned from the last of `failures`.
    is_failing: bool,
    /// Set while the peer keeps failing: its failures, and for how many milliseconds it must work.
    probation: Option<(Failures, u64)>,
    link_failed_at: Option<Instant>,
    /// The link is not relied on for a while, although it may be in use. It loses packets, or a
    /// restart has ended its probation.
    link_doubted_at: Option<Instant>,
}

impl History {
    pub(super) fn new(report: SteadinessReport, now: Instant) -> Self {
        Self {
            report,
            reported_at: now,
            is_silent: false,
            started_at: now,
            heard_since: now,
            returned_at: now,
            failures: VecDeque::new(),
            is_failing: false,
            probation: None,
            link_failed_at: None,
            link_doubted_at: None,
        }
    }

    pub(super) fn note_failed_link(&mut self, now: Instant) {
        self.link_failed_at = Some(now);
    }

    pub(super) fn doubt_link(&mut self, now: Instant) {
        self.note_failed_link(now);
        self.link_doubted_at = Some(now);
    }

    pub(super) fn doubts_link(&self, now: Instant) -> bool {
        is_within(EVIDENCE_MILLIS, self.link_doubted_at, now)
    }

    /// `is_down` is true if the report has arrived although this node has no route to the peer.
    pub(super) fn receive(
        &mut self,
        me: NodeId,
        mut report: SteadinessReport,
        is_down: bool,
        now: Instant,
    ) {
        // Reports can overtake each other when their path changes.
        if report.incarnation == self.report.incarnation {
            report.is_stopping |= self.report.is_stopping;
        } else if report.incarnation < self.report.incarnation && !self.is_silent {
            return;
        } else {
            (self.started_at, self.heard_since) = (now, now);
            // This node takes over what the peer's previous process knew about their link.
            let known = self.report.peers.get(&me);
            if self.observation(now).has_failed_link || known.is_some_and(|it| it.has_failed_link) {
                self.doubt_link(now);
            }
            if !self.report.is_stopping {
                self.fail(true, now);
            }
        }
        if !is_down && std::mem::take(&mut self.is_failing) {
            self.returned_at = now;
        }
        if !is_down && std::mem::take(&mut self.is_silent) {
            self.heard_since = now;
        }
        self.report = report;
        self.reported_at = now;
    }

    pub(super) fn tick(&mut self, is_down: bool, now: Instant) {
        self.is_silent |= is_down;
        if self.is_failing {
            return;
        }
        // A process is busy with its start for a while.
        let is_excused = self.report.is_stopping
            || self.reported_at < self.started_at.plus_millis(SETTLE_MILLIS);
        if is_down && !is_excused {
            self.fail(false, now);
        } else {
            let worked = self.worked_millis();
            self.probation.take_if(|(_, millis)| *millis <= worked);
        }
    }

    fn worked_millis(&self) -> u64 {
        self.reported_at.micros_since(self.returned_at) / 1000
    }

    fn fail(&mut self, is_crash: bool, now: Instant) {
        if std::mem::replace(&mut self.is_failing, true) {
            // The silence has turned out to be a crash.
            self.failures.pop_back();
        }
        self.failures
            .retain(|it| now < it.at.plus_millis(FAILURE_WINDOW_MILLIS));
        if self.failures.len() == FAILURES_MAX {
            self.failures.pop_front();
        }
        self.failures.push_back(Failure { at: now, is_crash });
        let crashes = self.failures.iter().filter(|it| it.is_crash).count();
        let failures = Failures {
            crashes: crashes as u8,
            silences: (self.failures.len() - crashes) as u8,
        };
        // A probation that is shorter than the time between two failures would always be passed.
        let (shortest, longest) = NODE_PROBATION_MILLIS.into_inner();
        let millis = (2 * self.worked_millis()).clamp(shortest, longest);
        let is_repeated = self.failures.len() >= usize::from(Failures::REPEATED);
        self.probation = is_repeated.then_some((failures, millis));
    }

    pub(super) fn observation(&self, now: Instant) -> Observation {
        Observation {
            is_silent: self.is_silent,
            has_failed_link: is_within(EVIDENCE_MILLIS, self.link_failed_at, now),
            failures: self.probation.map(|(failures, _)| failures),
        }
    }

    /// Whether the peer currently reports `node` as silent. After its own start or outage, it first
    /// needs time to hear that node.
    pub(super) fn witnesses_silence(&self, node: NodeId) -> bool {
        !self.is_silent
            && self.heard_since.plus_millis(DECLARE_DOWN_MILLIS) <= self.reported_at
            && self.report.peers.get(&node).is_some_and(|it| it.is_silent)
    }

    /// The peer's own observations, unless they are outdated.
    pub(super) fn report(&self, now: Instant) -> Option<&SteadinessReport> {
        (now < self.reported_at.plus_millis(EVIDENCE_MILLIS)).then_some(&self.report)
    }
}
