//! Makes a session's publishes wait for the quotas of its vhost, user and connection.
//!
//! A publish is charged after it was routed, and the session's next publish waits for the debt of
//! that moment. Sessions therefore take turns, and do not all wake for the same token.
//!
//! Invariants:
//! - a waiting session checks its quotas at least once per [`RECHECK_MILLIS`];
//! - a message is routed before its publish only if the vhost lacks space.

use std::collections::VecDeque;

use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;
use warren_cluster_core::rows::Precondition;
use warren_protocol::Properties;

use crate::auth::subject::Subject;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::endpoint::producer::Publish;
use crate::ids::{SessionId, Token};
use crate::message::MessageParts;
use crate::message::sub_batch::StoredBatch;
use crate::operations::Operation;
use crate::quotas::{AppliedQuotas, PERIOD_MILLIS, Tier};
use crate::splitmix::mix;
use crate::topology::{Destination, Topology};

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
/// The last input of a client that has disconnected may exceed a rate by this time's worth.
const DEBT_MILLIS_MAX: u64 = 600_000;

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

/// The effect of a publish on the vhost's stored bytes, in addition to its copies for queues.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Stores {
    #[default]
    OnlyCopies,
    /// An MQTT store keeps the message.
    Message,
    /// The publish deletes a retained message.
    Deletion,
}

#[derive(Clone, Copy)]
struct Wait {
    cause: Cause,
    /// A hash of the facts from which the publish has its tier.
    basis: u64,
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
    /// The tier of the publish that was last refused.
    tier: Tier,
    /// From this time on, publishes become a debt instead of waiting for a rate.
    overdraws_at: Option<Instant>,
    /// When a ping that waits behind publishes needs its next answer.
    answers_at: Instant,
    /// The holder that has last shown the session to be a worker.
    working_holder: u32,
}

impl SessionQuotas {
    fn waits_for_rate(&self, now: Instant) -> bool {
        let overdraws = self.overdraws_at.is_some_and(|at| at <= now);
        self.publish_at > now.plus_millis(if overdraws { DEBT_MILLIS_MAX } else { 0 })
    }

    #[inline(never)]
    fn cause_to_wait(&self, tier: Tier, now: Instant) -> Option<Cause> {
        if self.waits_for_rate(now) {
            Some(Cause::Rate)
        } else if self.applied.has_space(tier) {
            None
        } else if self.applied.is_full(tier) {
            Some(Cause::Full)
        } else {
            Some(Cause::Unmeasured)
        }
    }

    fn full_text(&self) -> Option<String> {
        Some(format!("{} is reached", self.applied.storage_text()?))
    }

    #[inline(never)]
    fn charge_publish(&mut self, (messages, bytes): (u64, usize), queues: usize, now: Instant) {
        self.applied
            .charge_publish((messages, bytes as u64), queues as u64, now);
        self.publish_at = self.applied.slowest_publish_rate().0;
    }

    /// Schedules the next check, and returns the reason if the client should know it.
    fn schedule(&mut self, session: SessionId, basis: u64, now: Instant) -> Option<String> {
        let since = self.wait.map_or(now, |it| it.since);
        let latest = now.plus_millis(RECHECK_MILLIS);
        // Another thread may have ended a period since the publish was refused.
        let cause = self.cause_to_wait(self.tier, now);
        let cause = cause.unwrap_or(Cause::Unmeasured);
        let (check_at, reason) = match cause {
            Cause::Rate => {
                let is_long = self.publish_at > now.plus_millis(REPORT_MILLIS);
                let (_, rate) = self.applied.slowest_publish_rate();
                let jitter = mix(now.0, session.0) % JITTER_MILLIS;
                let earliest = now.plus_millis(PAUSE_MILLIS_MIN + jitter);
                let at = self.publish_at.clamp(earliest, latest);
                (at, is_long.then(|| self.applied.rate_text(rate)))
            }
            Cause::Full => (latest, self.full_text()),
            Cause::Unmeasured => {
                self.applied.note_slowed();
                let is_long = now > since.plus_millis(UNMEASURED_MILLIS);
                let at = now.plus_millis(PERIOD_MILLIS / 2);
                (at, is_long.then(|| UNMEASURED.to_owned()))
            }
        };
        self.wait = Some(Wait {
            cause,
            basis,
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
            applied.add_own(defaults, self.quotas.as_ref().map(|it| &it.applied));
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
    pub(in crate::endpoint) fn charge_publish(
        &mut self,
        parts: &MessageParts<'_>,
        queues: usize,
        now: Instant,
    ) {
        if let Some(quotas) = &mut self.quotas {
            quotas.charge_publish((1, parts.encoded_len()), queues, now);
        }
    }

    pub(in crate::endpoint) fn charge_sub_batch(&mut self, stored: &StoredBatch<'_>, now: Instant) {
        if let Some(quotas) = &mut self.quotas {
            quotas.charge_publish((stored.batch.messages.into(), stored.encoded_len()), 1, now);
        }
    }

    /// Whether an ordinary publish has to wait. The last publishes of a closing session do not.
    #[inline]
    pub(crate) fn is_over_quota(&self, now: Instant) -> bool {
        let quotas = self.quotas.as_ref();
        quotas.is_some_and(|it| it.cause_to_wait(Tier::Ordinary, now).is_some())
            && !self.is_draining
    }

    /// Whether this publish has to wait, although [`Self::is_over_quota`] has exceptions.
    #[cold]
    pub(crate) fn quota_holds(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let now = cx.now;
        if self.quotas.as_ref().is_none_or(|it| it.waits_for_rate(now)) {
            return self.quotas.is_some();
        }
        let Ok(vhost) = cx.vhost(self, publish.exchange) else {
            return false;
        };
        let mut routing = self.take_routing();
        // A publish that cannot be routed gets its error instead of waiting.
        let is_routed = !publish.is_reply() && routing.route(vhost, publish, properties).is_ok();
        let found = if is_routed { routing.found().0 } else { &[] };
        let holds = self.quota_holds_copies(found, publish.stores, now);
        self.put_routing(routing);
        holds
    }

    /// Like [`Self::quota_holds`], for a message whose queues are known.
    #[cold]
    pub(crate) fn quota_holds_copies(
        &mut self,
        found: &[Destination],
        stores: Stores,
        now: Instant,
    ) -> bool {
        let frees_space = stores == Stores::Deletion || self.is_worker();
        let Some(quotas) = &mut self.quotas else {
            return false;
        };
        if found.is_empty() && stores != Stores::Message && !broken!("full_vhost_blocks_workers") {
            return quotas.waits_for_rate(now);
        }
        let is_beside_backlog = || {
            let mut backlogs = quotas.applied.backlogs().peekable();
            stores == Stores::OnlyCopies
                && backlogs.peek().is_some()
                && backlogs.all(|id| found.iter().all(|to| to.queue != id))
        };
        quotas.tier = match frees_space {
            _ if broken!("full_vhost_blocks_workers") => Tier::Ordinary,
            true => Tier::FreesSpace,
            false if is_beside_backlog() => Tier::BesideBacklog,
            false => Tier::Ordinary,
        };
        quotas.cause_to_wait(quotas.tier, now).is_some()
    }

    /// Whether the session has messages that it may acknowledge after its next publish.
    fn is_worker(&mut self) -> bool {
        let Some(quotas) = &mut self.quotas else {
            return false;
        };
        let known = self.holders.get(quotas.working_holder).into_iter();
        let mut holders = known.chain(self.holders.iter());
        let found = holders.find(|it| it.outstanding > 0 && it.stream.is_none());
        quotas.working_holder = found.map_or(0, |it| it.number);
        found.is_some() || self.principal.exemptions.is_transfer
    }

    /// The result changes if a waiting publish may have another tier now.
    fn basis_of_tier(&mut self) -> u64 {
        let is_worker = u64::from(self.is_worker());
        let backlogs = self.quotas.iter().flat_map(|it| it.applied.backlogs());
        backlogs.fold(is_worker, |hash, it| mix(hash, it.0))
    }

    pub(crate) fn is_vhost_full(&self) -> bool {
        let quotas = self.quotas.as_ref();
        quotas.is_some_and(|it| it.applied.is_full(Tier::Ordinary))
    }

    /// The reason to refuse a publish, for a protocol that can give one per message. The refusal
    /// counts as a message, so that a client that retries at once keeps to its rate. The client of
    /// a closing session would not learn of a refusal.
    #[inline]
    pub(crate) fn refuse_if_vhost_is_full(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<String> {
        if !self.is_vhost_full() || self.is_draining || !self.quota_holds(publish, properties, cx) {
            return None;
        }
        let quotas = self.quotas.as_mut();
        let quotas = quotas.filter(|it| it.cause_to_wait(it.tier, cx.now) == Some(Cause::Full))?;
        quotas.charge_publish((1, 0), 0, cx.now);
        quotas.full_text()
    }

    /// Lets the remaining input of a client that has disconnected pass its rates from this time on.
    pub(crate) fn overdraw_rates_from(&mut self, at: Instant) {
        if let Some(quotas) = &mut self.quotas {
            quotas.overdraws_at = Some(quotas.overdraws_at.map_or(at, |it| it.min(at)));
        }
    }

    pub(crate) fn waits_for_rate(&self) -> bool {
        let wait = self.quotas.as_ref().and_then(|it| it.wait);
        wait.is_some_and(|it| it.cause == Cause::Rate)
    }

    /// Returns true once per `interval_ms` for as long as publishes keep waiting for a quota.
    pub(crate) fn take_due_answer(&mut self, interval_ms: u64, now: Instant) -> bool {
        let Some(quotas) = self.quotas.as_mut().filter(|it| it.wait.is_some()) else {
            return false;
        };
        if now < quotas.answers_at {
            return false;
        }
        let previous = std::mem::replace(&mut quotas.answers_at, now.plus_millis(interval_ms));
        now <= previous.plus_millis(2 * RECHECK_MILLIS)
    }

    /// The quota that slows the session, also if the wait is too short to be told to the client.
    pub(crate) fn slowing_quota(&self) -> Option<String> {
        let quotas = self.quotas.as_ref()?;
        match quotas.wait?.cause {
            Cause::Rate => {
                let (_, rate) = quotas.applied.slowest_publish_rate();
                Some(quotas.applied.rate_text(rate))
            }
            Cause::Full => quotas.full_text(),
            Cause::Unmeasured => Some(format!(
                "{} is too small for this traffic, or is nearly reached",
                quotas.applied.storage_text()?
            )),
        }
    }

    /// The end of a wait for a rate, if the wait is too short to be reported.
    pub(crate) fn short_quota_wait(&self, now: Instant) -> Option<Instant> {
        let at = self.quotas.as_ref()?.publish_at;
        (now < at && at <= now.plus_millis(REPORT_MILLIS)).then_some(at)
    }

    pub(super) fn wait_for_quota(&mut self, now: Instant) {
        self.flow.blocked = true;
        // A rate has no tiers, and its waits are frequent.
        let is_rate = self
            .quotas
            .as_ref()
            .is_some_and(|it| it.waits_for_rate(now));
        let (id, basis) = (self.id, if is_rate { 0 } else { self.basis_of_tier() });
        if let Some(reason) = self
            .quotas
            .as_mut()
            .and_then(|it| it.schedule(id, basis, now))
        {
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
        let Some(wait) = self.quotas.as_ref().and_then(|it| it.wait) else {
            return false;
        };
        if now < wait.check_at {
            return false;
        }
        let has_same_tier = wait.cause == Cause::Rate || wait.basis == self.basis_of_tier();
        let Some(quotas) = &mut self.quotas else {
            return false;
        };
        // A new cause has another reason, and a protocol may refuse the publish for it.
        let has_same_cause = quotas.cause_to_wait(quotas.tier, now) == Some(wait.cause);
        let stays_blocked = broken!("quota_never_unblocks") && self.flow.reason.is_some();
        if self.flow.blocked && (has_same_cause && has_same_tier || stays_blocked) {
            self.wait_for_quota(now);
            return false;
        }
        quotas.wait = None;
        self.flow.blocked &= self.flow.alarm.is_some();
        true
    }
}
