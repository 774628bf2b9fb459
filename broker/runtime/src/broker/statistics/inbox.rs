//! Buffers session reports for the ledger, so that connections never wait for the collector.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::ledger::SessionReport;
use crate::lock::lock;

/// With so many reports the ledger does not wait for its next survey.
const MANY: usize = 1024;
/// Beyond so many, reports of connections that come and go are dropped.
const REPORTS_MAX: usize = 65_536;

#[derive(Default)]
pub(super) struct Inbox {
    inner: Mutex<Inner>,
    answered: Condvar,
    /// Many reports wait.
    pub(super) filled: Notify,
}

#[derive(Default)]
struct Inner {
    reports: Vec<SessionReport>,
    /// Answers that a survey still waits for.
    awaited: usize,
}

impl Inbox {
    /// A report that was asked for.
    pub(super) fn answer(&self, report: SessionReport) {
        let mut inner = lock(&self.inner);
        inner.reports.push(report);
        if inner.awaited == 1 {
            self.answered.notify_one();
        }
        inner.awaited = inner.awaited.saturating_sub(1);
    }

    /// The last report of a session. `is_known`: the ledger has its connection, and must hear of
    /// the end.
    pub(super) fn last(&self, report: SessionReport, is_known: bool) {
        let mut inner = lock(&self.inner);
        if is_known || inner.reports.len() < REPORTS_MAX {
            inner.reports.push(report);
        }
        if inner.reports.len() >= MANY {
            self.filled.notify_one();
        }
    }

    /// Has `ask` put so many questions, and waits for the answers; those that take longer go into
    /// the next survey.
    pub(super) fn collect(&self, questions: usize, ask: impl FnOnce(), within: Duration) {
        lock(&self.inner).awaited = questions;
        ask();
        let inner = lock(&self.inner);
        let waited = self
            .answered
            .wait_timeout_while(inner, within, |inner| inner.awaited > 0);
        waited.unwrap_or_else(PoisonError::into_inner).0.awaited = 0;
    }

    pub(super) fn take(&self) -> Vec<SessionReport> {
        std::mem::take(&mut lock(&self.inner).reports)
    }
}
