//! The recent failures of one peer, as this node has observed them.
//!
//! All times are milliseconds during which this node was running, so that its own pauses are not
//! attributed to the peer.

use std::collections::VecDeque;

use crate::ids::NodeId;
use crate::peer_message::{Observation, SteadinessReport};
use crate::status::Failures;
use crate::timing::{DECLARE_DOWN_MILLIS, KEEPALIVE_MILLIS};

/// A peer is silent once it has missed three reports.
const SILENCE_MILLIS: u64 = 3 * KEEPALIVE_MILLIS + 100;
/// A process is busy with its start for this long, so a silence does not count.
const START_MILLIS: u64 = 10_000;
/// Failures count for this long. It covers three restarts with the longest delay of Kubernetes.
const WINDOW_MILLIS: u64 = 15 * 60_000;
/// The bounds of the time for which a peer must work before it is trusted again.
const PROBATION_MILLIS_MIN: u64 = 60_000;
const PROBATION_MILLIS_MAX: u64 = 300_000;
/// The observations of a silent peer stay valid for this long.
const REPORT_VALID_MILLIS: u64 = 30_000;
/// A failure of the direct link is remembered for this long.
const FAILED_LINK_MILLIS: u64 = 30_000;
/// The maximum number of failures that are remembered.
const FAILURES_MAX: usize = 100;

#[derive(Debug)]
struct Failure {
    at: u64,
    is_crash: bool,
}

#[derive(Debug)]
pub(super) struct History {
    report: SteadinessReport,
    heard_at: u64,
    /// Since when the peer's current process has been heard without a silence.
    heard_since: u64,
    /// When the peer's current process was first heard.
    started_at: u64,
    /// When the peer returned from its last failure.
    returned_at: u64,
    /// Oldest first.
    failures: VecDeque<Failure>,
    /// The peer has not returned from the last of `failures`.
    is_failing: bool,
    /// Set while the peer keeps failing: its failures, and for how long it must work.
    probation: Option<(Failures, u64)>,
    /// Until this time, the direct link counts as recently failed.
    failed_link_until: u64,
    /// Until this time, the link is not relied on although it may be in use. It loses packets, or a
    /// restart has ended its probation.
    doubted_link_until: u64,
}

impl History {
    pub(super) fn new(report: SteadinessReport, now: u64) -> Self {
        Self {
            report,
            heard_at: now,
            heard_since: now,
            started_at: now,
            returned_at: now,
            failures: VecDeque::new(),
            is_failing: false,
            probation: None,
            failed_link_until: 0,
            doubted_link_until: 0,
        }
    }

    pub(super) fn note_failed_link(&mut self, now: u64) {
        self.failed_link_until = now + FAILED_LINK_MILLIS;
    }

    pub(super) fn doubt_link(&mut self, now: u64) {
        self.note_failed_link(now);
        self.doubted_link_until = self.failed_link_until;
    }

    pub(super) fn doubts_link(&self, now: u64) -> bool {
        now < self.doubted_link_until
    }

    pub(super) fn receive(&mut self, me: NodeId, mut report: SteadinessReport, now: u64) {
        // Reports can overtake each other when their path changes.
        if report.incarnation == self.report.incarnation {
            report.is_stopping |= self.report.is_stopping;
        } else if report.incarnation < self.report.incarnation && !self.is_silent(now) {
            return;
        } else {
            self.started_at = now;
            // This node takes over what the peer's previous process knew about their link.
            let known = self.report.peers.get(&me);
            if now < self.failed_link_until || known.is_some_and(|it| it.has_failed_link) {
                self.doubt_link(now);
            }
            if !self.report.is_stopping {
                self.fail(true, now);
            }
        }
        if std::mem::take(&mut self.is_failing) {
            self.returned_at = now;
        }
        if self.is_silent(now) || report.incarnation != self.report.incarnation {
            self.heard_since = now;
        }
        self.report = report;
        self.heard_at = now;
    }

    pub(super) fn tick(&mut self, now: u64) {
        if self.is_failing {
            return;
        }
        let is_excused = self.report.is_stopping || self.heard_at < self.started_at + START_MILLIS;
        if self.is_silent(now) && !is_excused {
            self.fail(false, now);
        } else {
            let worked = self.heard_at - self.returned_at;
            self.probation.take_if(|(_, millis)| *millis <= worked);
        }
    }

    fn fail(&mut self, is_crash: bool, now: u64) {
        if std::mem::replace(&mut self.is_failing, true) {
            // The silence has turned out to be a crash.
            self.failures.pop_back();
        }
        self.failures.retain(|it| now < it.at + WINDOW_MILLIS);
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
        let worked = self.heard_at - self.returned_at;
        let millis = (2 * worked).clamp(PROBATION_MILLIS_MIN, PROBATION_MILLIS_MAX);
        let is_repeated = self.failures.len() >= usize::from(Failures::REPEATED);
        self.probation = is_repeated.then_some((failures, millis));
    }

    fn is_silent(&self, now: u64) -> bool {
        self.heard_at + SILENCE_MILLIS <= now
    }

    pub(super) fn observation(&self, now: u64) -> Observation {
        Observation {
            is_silent: self.is_silent(now),
            has_failed_link: now < self.failed_link_until,
            failures: self.probation.map(|(failures, _)| failures),
        }
    }

    /// Whether the peer currently reports `node` as silent. After its own start or outage, it first
    /// needs time to hear that node.
    pub(super) fn witnesses_silence(&self, node: NodeId, now: u64) -> bool {
        !self.is_silent(now)
            && self.heard_since + DECLARE_DOWN_MILLIS <= self.heard_at
            && self.report.peers.get(&node).is_some_and(|it| it.is_silent)
    }

    /// The peer's own observations, unless they are outdated.
    pub(super) fn report(&self, now: u64) -> Option<&SteadinessReport> {
        (now < self.heard_at + REPORT_VALID_MILLIS).then_some(&self.report)
    }
}
