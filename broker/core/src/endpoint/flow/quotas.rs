//! Makes a session's publishes wait for the quotas of its vhost, user and connection.
//!
//! A publish is charged after it was routed, and the session's next publish waits for the debt of
//! that moment. Sessions therefore take turns, and do not all wake for the same token.
//!
//! Invariant: a waiting session checks its quotas at least once per [`RECHECK_MILLIS`].

use std::collections::VecDeque;

use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;
use warren_cluster_core::rows::Precondition;

use crate::auth::subject::Subject;
use crate::endpoint::Endpoint;
use crate::ids::{SessionId, Token};
use crate::message::MessageParts;
use crate::operations::Operation;
use crate::quotas::{AppliedQuotas, PERIOD_MILLIS};
use crate::splitmix::mix;
use crate::topology::Topology;

/// The shortest pause. The batch after each pause costs a log entry and a sync on every replica.
const PAUSE_MILLIS_MIN: u64 = 100;
/// With equal pauses, a session that wakes just after another would always find the bucket empty.
const JITTER_MILLIS: u64 = 100;
const RECHECK_MILLIS: u64 = 1000;
/// Only a longer wait for a rate is reported, because some clients fail publishes while blocked.
const REPORT_MILLIS: u64 = 1000;
/// A longer wait for a measurement is reported. It means that a node does not respond.
const UNMEASURED_MILLIS: u64 = 5000;
const UNMEASURED: &str = "max-stored-bytes of the vhost may be reached, and is being measured";

/// A declaration that waits for its rate.
pub(crate) struct DelayedOperation {
    pub(crate) at: Instant,
    pub(crate) token: Token,
    pub(crate) user: Option<Subject>,
    pub(crate) operation: (Operation, Option<Precondition>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Rate,
    Full,
    Unmeasured,
}

#[derive(Clone, Copy)]
struct Wait {
    cause: Cause,
    since: Instant,
    check_at: Instant,
}

/// The state of a session to which a quota applies.
#[derive(Default)]
pub(crate) struct SessionQuotas {
    pub(crate) applied: AppliedQuotas,
    /// A protocol limits the operations that it runs at a time, and so the length of this queue.
    pub(crate) delayed: VecDeque<DelayedOperation>,
    /// The earliest time of the next publish.
    publish_at: Instant,
    wait: Option<Wait>,
}

impl SessionQuotas {
    #[inline(never)]
    fn cause_to_wait(&self, now: Instant) -> Option<Cause> {
        if self.publish_at > now {
            Some(Cause::Rate)
        } else if self.applied.has_space() {
            None
        } else if self.applied.is_full() {
            Some(Cause::Full)
        } else {
            Some(Cause::Unmeasured)
        }
    }

    #[inline(never)]
    fn charge_publish(&mut self, bytes: usize, queues: usize, now: Instant) {
        self.applied
            .charge_publish(bytes as u64, queues as u64, now);
        self.publish_at = self.applied.slowest_publish_rate().0;
    }

    /// Schedules the next check, and returns the reason if the client should know it.
    fn schedule(&mut self, session: SessionId, now: Instant) -> Option<String> {
        let since = self.wait.map_or(now, |it| it.since);
        let latest = now.plus_millis(RECHECK_MILLIS);
        // Another thread may have ended a period since the publish was refused.
        let cause = self.cause_to_wait(now).unwrap_or(Cause::Unmeasured);
        let (check_at, reason) = match cause {
            Cause::Rate => {
                let is_long = self.publish_at > now.plus_millis(REPORT_MILLIS);
                let (_, rate) = self.applied.slowest_publish_rate();
                let jitter = mix(now.0, session.0) % JITTER_MILLIS;
                let earliest = now.plus_millis(PAUSE_MILLIS_MIN + jitter);
                let at = self.publish_at.clamp(earliest, latest);
                (at, is_long.then(|| self.applied.rate_text(rate)))
            }
            Cause::Full => (latest, self.applied.full_text()),
            Cause::Unmeasured => {
                let is_long = now > since.plus_millis(UNMEASURED_MILLIS);
                let at = now.plus_millis(PERIOD_MILLIS / 2);
                (at, is_long.then(|| UNMEASURED.to_owned()))
            }
        };
        self.wait = Some(Wait {
            cause,
            since,
            check_at,
        });
        reason
    }
}

impl Endpoint {
    /// Looks up the session's quotas, when it opens and after any quota has changed.
    pub(crate) fn find_quotas(&mut self, topology: &Topology) {
        let defaults = &self.options.default_quotas;
        let user = self.principal.subject();
        let vhost = &self.principal.vhost;
        let mut applied = AppliedQuotas::find(
            vhost,
            user.as_ref(),
            topology,
            defaults,
            &*self.options.meters,
        );
        if user.is_some() && !self.principal.exemptions.is_internal {
            applied.add_own(
                &defaults.connection,
                self.quotas.as_ref().map(|it| &it.applied),
            );
        }
        // A new session waits for the debt too, because many clients connect for each message.
        let publish_at = applied.slowest_publish_rate().0;
        if let Some(quotas) = &mut self.quotas {
            quotas.publish_at = quotas.publish_at.min(publish_at);
            quotas.applied = applied;
        } else if !applied.is_empty() {
            self.quotas = Some(Box::new(SessionQuotas {
                applied,
                publish_at,
                ..SessionQuotas::default()
            }));
        }
    }

    /// Charges a message that goes to this number of queues.
    #[inline(always)]
    pub(crate) fn charge_publish(&mut self, parts: &MessageParts<'_>, queues: usize, now: Instant) {
        if let Some(quotas) = &mut self.quotas {
            quotas.charge_publish(parts.encoded_len(), queues, now);
        }
    }

    /// Whether the next publish has to wait. The last publishes of a closing session do not.
    #[inline]
    pub(crate) fn is_over_quota(&self, now: Instant) -> bool {
        let quotas = self.quotas.as_ref();
        quotas.is_some_and(|it| it.cause_to_wait(now).is_some()) && !self.is_draining
    }

    pub(crate) fn is_vhost_full(&self) -> bool {
        self.quotas.as_ref().is_some_and(|it| it.applied.is_full())
    }

    /// The reason to refuse a publish, for a protocol that can give one per message. The refusal
    /// counts as a message, so that a client that retries at once keeps to its rate. The client of
    /// a closing session would not learn of a refusal.
    #[inline]
    pub(crate) fn refuse_if_vhost_is_full(&mut self, now: Instant) -> Option<String> {
        let quotas = self.quotas.as_mut().filter(|it| it.publish_at <= now)?;
        let text = quotas.applied.full_text().filter(|_| !self.is_draining)?;
        quotas.charge_publish(0, 0, now);
        Some(text)
    }

    /// The end of a wait for a rate, if the wait is too short to be reported.
    pub(crate) fn short_quota_wait(&self, now: Instant) -> Option<Instant> {
        let at = self.quotas.as_ref()?.publish_at;
        (now < at && at <= now.plus_millis(REPORT_MILLIS)).then_some(at)
    }

    pub(super) fn wait_for_quota(&mut self, now: Instant) {
        self.flow.blocked = true;
        let id = self.id;
        if let Some(reason) = self.quotas.as_mut().and_then(|it| it.schedule(id, now)) {
            self.report_blocked(&reason);
        }
    }

    /// The time of the next check, while a publish waits for a quota.
    #[inline]
    pub(crate) fn quota_timeout(&self) -> Option<Instant> {
        Some(self.quotas.as_ref()?.wait?.check_at)
    }

    /// Returns true if the waiting publish should be tried again.
    pub(super) fn poll_quotas(&mut self, now: Instant) -> bool {
        let is_due = self.quota_timeout().is_some_and(|at| at <= now);
        let Some(quotas) = self.quotas.as_mut().filter(|_| is_due) else {
            return false;
        };
        // A new cause has another reason, and a protocol may refuse the publish for it.
        let has_same_cause = quotas.cause_to_wait(now) == quotas.wait.map(|it| it.cause);
        let stays_blocked = broken!("quota_never_unblocks") && self.flow.reason.is_some();
        if self.flow.blocked && (has_same_cause || stays_blocked) {
            self.wait_for_quota(now);
            return false;
        }
        quotas.wait = None;
        self.flow.blocked &= self.flow.alarm.is_some();
        true
    }
}
