//! Flow control: decides when a session must stop taking publishes, and reports why.
//!
//! The causes are a resource alarm, an expired lease on the definitions, too many bytes in flight,
//! an unfinished import, a full queue (`queue_length`), a backlog of dead letters
//! (`dead_letter_backlog`) and `quotas`.
//!
//! Invariants:
//! - every pause ends through an event or a timeout, without further input from the client;
//! - nothing is routed or looked up in definitions whose lease has expired.

pub(super) mod dead_letter_backlog;
pub(super) mod queue_length;
pub(crate) mod quotas;

use std::num::NonZeroU64;
use std::sync::Arc;

use warren_cluster_core::ids::Instant;
use warren_cluster_core::timing::HUNG_DISK_MILLIS;
use warren_protocol::{Properties, ReplyCode};

use super::Endpoint;
use super::context::StepContext;
use super::producer::Publish;
use crate::exception::Exception;
use crate::ids::{QueueId, Token};
use crate::shard::effect::Reply;

/// The interval at which a waiting session checks whether the lease was renewed.
const RECHECK_MILLIS: u64 = 50;
const STALE: &str = "this node cannot reach the cluster's leader";
/// After it has taken this long, waiting clients are disconnected, so that they try another node.
const RELEASE_CLIENTS_MILLIS: u64 = 7_000;
const HUNG_DISK: &str = "this node's disk does not respond";
/// The interval at which a publisher checks whether an import has finished. It is longer, because
/// all clients of a vhost can wait for minutes.
const IMPORT_RECHECK_MILLIS: u64 = 500;
const IMPORTING: &str = "an import of this vhost is unfinished; repeat it if it was interrupted";
/// A client is disconnected after waiting this long for the lease, so that it can try another node.
/// Publishes wait longer, because another node may be no better.
const REQUEST_MILLIS_MAX: u64 = 30_000;
/// A pause that an exceeded publish quota causes is reported to the client after this time.
const FULL_MILLIS: u64 = 1000;

/// The channel number under which a queue pauses the whole connection.
const CONNECTION: u16 = 0;

/// The flow control state of a session.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    /// The reason of the active resource alarm.
    pub(crate) alarm: Option<Arc<str>>,
    /// A publish waits for the end of the alarm, or for a quota.
    pub(crate) blocked: bool,
    /// The time of the next check of the lease or of an import, while input waits for it.
    pub(crate) stale: Option<Instant>,
    /// The wait is for an import, so acknowledgements may overtake the publishes.
    pub(crate) awaits_import: bool,
    /// The time of the next periodic check. The session then calls [`Endpoint::check_missed`], and
    /// may use this timer for its own waits too.
    pub(crate) check_at: Option<Instant>,
    /// The reason to give to the client, from the first report until [`Endpoint::unblock`].
    pub(crate) reason: Option<Box<str>>,
    /// A queue of the newest publish. The driver uses it as a sample of the session's publishes.
    pub(crate) last_queue: QueueId,
    /// Queues pause single producers instead of the connection.
    isolates_producers: bool,
    /// An [`Instant`], in a form that saves eight bytes per connection.
    request_deadline: Option<NonZeroU64>,
    report_full_at: Option<Instant>,
}

impl Flow {
    /// Schedules the periodic check for `at` or earlier.
    pub(crate) fn check_by(&mut self, at: Instant) {
        self.check_at = Some(self.check_at.map_or(at, |known| known.min(at)));
    }
}

/// The earlier of two deadlines. This runs after every step, and an iterator costs more.
#[inline]
pub(crate) fn earliest(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        _ => a.or(b),
    }
}

impl Endpoint {
    /// Whether this publish has to wait. If so, the session calls [`Endpoint::block_publish`].
    #[inline]
    pub(crate) fn must_block_publish(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        self.must_block_content(cx)
            || self.is_over_quota(cx.now) && self.quota_holds(publish, properties, cx)
    }

    /// Whether even the rest of a message has to wait. A quota lets it finish, because partial
    /// messages use memory that all tenants share.
    #[inline]
    pub(crate) fn must_block_content(&self, cx: &StepContext<'_, '_>) -> bool {
        self.flow.alarm.is_some() || cx.is_stale()
    }

    /// Whether a publish to this exchange has to wait for its routes. If so, input is now blocked.
    #[inline]
    pub(crate) fn awaits_import(&mut self, exchange: &[u8], cx: &StepContext<'_, '_>) -> bool {
        cx.env.topology.has_unfinished_imports() && self.check_import(exchange, cx)
    }

    #[cold]
    fn check_import(&mut self, exchange: &[u8], cx: &StepContext<'_, '_>) -> bool {
        let waits = cx.env.topology.awaits_import(self.vhost_name(), exchange);
        if waits {
            self.wait_for_import(cx);
        }
        waits
    }

    fn wait_for_import(&mut self, cx: &StepContext<'_, '_>) {
        let again = cx.now.plus_millis(IMPORT_RECHECK_MILLIS);
        self.flow.stale.get_or_insert(again);
        self.flow.awaits_import = true;
    }

    /// Whether input waits for the end of an alarm, for the definitions or for a queue.
    pub(crate) fn is_blocked(&self) -> bool {
        self.flow.blocked || self.flow.stale.is_some() || self.is_paused_by_queue()
    }

    /// Whether input waits for a queue that is full or has a backlog.
    pub(crate) fn is_paused_by_queue(&self) -> bool {
        self.is_producer_paused(CONNECTION)
    }

    /// Lets a queue pause only the producers that publish to it. The protocol must then stop those
    /// producers itself, for example by granting them no credit.
    pub fn isolate_producers(&mut self) {
        self.flow.isolates_producers = true;
    }

    /// Whether an isolated producer has to wait for a queue that is full or has a backlog.
    #[inline]
    pub(crate) fn is_producer_paused(&self, channel: u16) -> bool {
        self.backpressure
            .as_ref()
            .is_some_and(|it| it.pauses(channel))
    }

    /// The channel that has to wait if this channel's publish meets a full queue.
    fn channel_to_pause(&self, channel: u16) -> u16 {
        match self.flow.isolates_producers {
            true => channel,
            false => CONNECTION,
        }
    }

    fn has_full_queue(&self) -> bool {
        self.backpressure.as_ref().is_some_and(|it| it.has_full())
    }

    /// Whether a full queue or an exceeded publish quota slows this publisher.
    #[inline]
    pub(crate) fn is_throttled(&self) -> bool {
        self.publisher.is_slowed() || self.has_full_queue() || self.quota_timeout().is_some()
    }

    /// Schedules the report of an exceeded publish quota. Short pauses are not reported.
    pub(super) fn schedule_full_report(&mut self, now: Instant) {
        if self.publisher.is_at_limit() {
            let at = now.plus_millis(FULL_MILLIS);
            self.flow.report_full_at.get_or_insert(at);
        }
    }

    /// The earliest time at which a `poll_` function or the periodic check has work to do.
    pub(crate) fn timeout(&self) -> Option<Instant> {
        let due = earliest(self.flow.stale, self.flow.check_at);
        if !self.is_throttled() {
            return due;
        }
        let queues = self.backpressure.as_ref().and_then(|it| it.timeout());
        let due = earliest(due, self.quota_timeout());
        earliest(due, earliest(self.flow.report_full_at, queues))
    }

    /// Runs the timers of back-pressure. Returns true if publishing may resume.
    pub(crate) fn poll_backpressure(&mut self, cx: &mut StepContext<'_, '_>) -> bool {
        if self
            .flow
            .report_full_at
            .take_if(|at| *at <= cx.now)
            .is_some()
            && let Some(full) = self.publisher.full()
        {
            self.report_blocked(&format!("{full} is full"));
        }
        self.poll_full_queue(cx) | self.poll_backlog(cx) | self.poll_quotas(cx.now)
    }

    /// Handles a queue's response to a back-pressure query, and returns whether publishing may
    /// resume. Returns `None` for a response to any other request.
    pub(crate) fn handle_backpressure_reply(
        &mut self,
        token: Token,
        reply: &Reply,
        cx: &StepContext<'_, '_>,
    ) -> Option<bool> {
        self.handle_length(token, reply, cx)
            .or_else(|| self.handle_backlog(token, reply, cx.now))
    }

    /// Returns true once after the outcome of a batch has brought an exceeded publish quota below
    /// its limit.
    #[inline]
    pub(crate) fn take_freed(&mut self) -> bool {
        let is_freed = self.publisher.take_freed();
        if is_freed {
            self.flow.report_full_at = None;
        }
        is_freed
    }

    /// Ends back-pressure from queues when the client closes, because publishes that still wait at
    /// the deadline would be lost. Returns true if publishing may resume.
    pub(crate) fn begin_drain(&mut self) -> bool {
        self.is_draining = true;
        self.backpressure.take().is_some()
    }

    /// Blocks input until the alarm ends, the lease is valid and the quotas allow it. Not even one
    /// publish passes, because many clients open a connection per message.
    #[cold]
    pub(crate) fn block_publish(&mut self, cx: &StepContext<'_, '_>) {
        if let Some(reason) = self.flow.alarm.clone() {
            self.flow.blocked = true;
            self.report_blocked(&reason);
        } else if !cx.is_stale() {
            self.wait_for_quota(cx.now);
        }
        if cx.is_stale() {
            self.wait_for_definitions(cx);
        }
    }

    /// A client whose publishes are in flight is told now. They may be waiting for disk space, and
    /// then the client may never send the next publish.
    pub(crate) fn raise_alarm(&mut self, reason: Arc<str>) {
        if self.publisher.has_in_flight() {
            self.report_blocked(&reason);
        }
        self.flow.alarm = Some(reason);
    }

    /// Ends the alarm. Returns true if a publish was waiting for that.
    pub(crate) fn clear_alarm(&mut self) -> bool {
        self.flow.alarm = None;
        std::mem::take(&mut self.flow.blocked)
    }

    /// Sets the reason to give to the client, unless there already is one.
    pub(crate) fn report_blocked(&mut self, reason: &str) {
        self.flow.reason.get_or_insert_with(|| reason.into());
    }

    /// Clears the reason that was given to the client in `connection.blocked`, if nothing blocks
    /// the session any more.
    pub(crate) fn unblock(&mut self) {
        if !self.is_blocked() && !self.has_full_queue() && self.publisher.full().is_none() {
            self.flow.reason = None;
        }
    }

    /// Blocks input until the lease on the definitions is renewed.
    pub(crate) fn wait_for_definitions(&mut self, cx: &StepContext<'_, '_>) {
        let again = cx.now.plus_millis(RECHECK_MILLIS);
        self.flow.stale.get_or_insert(again);
        self.flow.awaits_import = false;
    }

    /// Blocks input for a limited time, because the next request reads the definitions.
    #[cold]
    pub(crate) fn block_request(&mut self, cx: &StepContext<'_, '_>) {
        let by = cx.now.plus_millis(REQUEST_MILLIS_MAX);
        let by = NonZeroU64::new(by.0);
        self.flow.request_deadline = self.flow.request_deadline.or(by);
        self.wait_for_definitions(cx);
    }

    /// Gives a client's waiting publishes the same time limit as a request.
    pub(crate) fn limit_wait(&mut self, cx: &StepContext<'_, '_>) {
        if self.flow.stale.is_some() && self.flow.request_deadline.is_none() && cx.is_stale() {
            self.block_request(cx);
        }
    }

    /// A client that waits for a confirm sends nothing that could be blocked.
    pub(crate) fn note_isolation(&mut self, cx: &StepContext<'_, '_>) {
        if self.publisher.has_in_flight() && cx.is_stale() {
            self.wait_for_definitions(cx);
        }
    }

    /// Checks the lease if that is due. Returns true if input that waited for it may resume.
    ///
    /// # Errors
    /// If a request has waited for too long, or if this node's disk has hung for too long.
    pub(crate) fn poll_definitions(&mut self, cx: &StepContext<'_, '_>) -> Result<bool, Exception> {
        if self.flow.stale.take_if(|at| *at <= cx.now).is_none() {
            return Ok(false);
        }
        if !cx.is_stale() {
            self.flow.request_deadline = None;
            self.flow.awaits_import &= cx.env.topology.is_importing(self.vhost_name());
            if self.flow.awaits_import {
                self.wait_for_import(cx);
                self.report_blocked(IMPORTING);
            }
            return Ok(!self.flow.awaits_import);
        }
        self.wait_for_definitions(cx);
        let disk_millis = cx.env.disk_wait_millis;
        if disk_millis >= RELEASE_CLIENTS_MILLIS {
            let text = format!("{HUNG_DISK}; connect to another node");
            return Err(Exception::new(ReplyCode::ConnectionForced, text));
        }
        self.report_blocked(if disk_millis > HUNG_DISK_MILLIS {
            HUNG_DISK
        } else {
            STALE
        });
        match self.flow.request_deadline {
            Some(by) if by.get() <= cx.now.0 => {
                let text = format!("{STALE}; connect to another node");
                Err(Exception::new(ReplyCode::InternalError, text))
            }
            _ => Ok(false),
        }
    }
}
