//! Tracks the caller of an API call from authentication to response, for its audit records.
//!
//! Invariant: a call that may change something is always recorded, even if it fails or the caller
//! disconnects. A read-only call is recorded if it is denied.

use std::fmt::Display;
use std::sync::{Arc, Mutex};

use super::record::text;
use super::{Audit, Event, Outcome, Principal};
use crate::lock::lock;

tokio::task_local! {
    static CURRENT: Arc<Scope>;
}

struct Scope {
    who: Principal,
    told: Mutex<CallDetails>,
}

/// What the handler has said of its call.
#[derive(Default)]
struct CallDetails {
    event: Option<Event>,
    /// Its success has records of its own, or needs none.
    is_covered: bool,
    /// What it has asked for may be done, though it fails.
    is_undecided: bool,
}

impl Scope {
    fn new(who: Principal) -> Arc<Self> {
        let told = Mutex::default();
        Arc::new(Self { who, told })
    }
}

impl Principal {
    /// Whom this task works for.
    pub fn current() -> Self {
        let who = CURRENT.try_with(|scope| scope.who.clone());
        who.unwrap_or(Self::NODE)
    }
}

/// Says what the present call is about; its guard records that with the outcome.
pub fn describe(event: Event) {
    // Outside of a call there is no guard to tell.
    let _ = CURRENT.try_with(|scope| lock(&scope.told).event = Some(event));
}

/// Says that the present call needs no record if it succeeds.
pub fn pass_over() {
    let _ = CURRENT.try_with(|scope| lock(&scope.told).is_covered = true);
}

/// Says that the present call has stopped waiting for what may still be done.
pub fn undecided() {
    let _ = CURRENT.try_with(|scope| lock(&scope.told).is_undecided = true);
}

/// Work for another task, which does it for whom this one works.
pub fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let scope = CURRENT.try_with(Arc::clone);
    CURRENT.scope(scope.unwrap_or_else(|_| Scope::new(Principal::NODE)), work)
}

/// Work outside of any call, whose changes are somebody's.
pub fn on_behalf_of<F: Future>(who: Principal, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(Scope::new(who), work)
}

/// A call under way. It is recorded when this goes.
pub struct Call<'a> {
    audit: &'a Audit,
    scope: Arc<Scope>,
    method: Option<String>,
    path: String,
    only_reads: bool,
    outcome: Outcome,
    reason: Option<String>,
}

impl<'a> Call<'a> {
    /// `method` is HTTP's; `path` has no secret in it.
    pub fn new(
        audit: &'a Audit,
        who: Principal,
        method: Option<&str>,
        path: &str,
        only_reads: bool,
    ) -> Self {
        Self {
            audit,
            scope: Scope::new(who),
            method: method.map(text),
            path: text(path),
            only_reads,
            outcome: Outcome::Unknown,
            reason: None,
        }
    }

    /// Runs the handler.
    pub async fn run<F: Future>(&self, handler: F) -> F::Output {
        CURRENT.scope(Arc::clone(&self.scope), handler).await
    }

    pub fn succeeded(mut self) {
        self.outcome = Outcome::Success;
    }

    pub fn failed(mut self, reason: impl Display) {
        (self.outcome, self.reason) = (Outcome::Failure, Some(text(reason)));
    }

    /// The caller lacks the right.
    pub fn denied(mut self, reason: impl Display) {
        self.only_reads = false;
        self.failed(reason);
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let told = std::mem::take(&mut *lock(&self.scope.told));
        let is_covered = told.is_covered && self.outcome == Outcome::Success;
        if told.event.is_none() && (self.only_reads || is_covered) {
            return;
        }
        if told.is_undecided && self.outcome == Outcome::Failure {
            self.outcome = Outcome::Unknown;
        }
        let event = Event {
            outcome: self.outcome,
            reason: self.reason.take(),
            method: self.method.take(),
            path: Some(std::mem::take(&mut self.path)),
            ..told.event.unwrap_or_else(|| Event::new("request", ""))
        };
        self.audit.record_by(self.scope.who.clone(), event);
    }
}
