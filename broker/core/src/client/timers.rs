//! The timers of a connection: the deadlines of its phases, heartbeats, flow control and trimming.

use std::collections::VecDeque;

use warren_cluster_core::ids::Instant;

use super::heartbeat::Due;
use super::lifecycle::poll_drain;
use super::login::{self, Stage};
use super::{
    Cause, Client, Handler, Lifecycle as _, Phase, busy_channels, operations, read_ahead, review,
};
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::earliest;
use crate::protocol::Protocol;

/// Unused memory is freed after the session has been idle for this long.
const TRIM_AFTER_MS: u64 = 5_000;

/// The time at which [`run`] is due.
#[inline]
pub(super) fn next(session: &impl Handler) -> Option<Instant> {
    let client = session.client();
    match &client.phase {
        Phase::Open => {
            let own = earliest(client.heartbeat.timeout(), client.trim_at());
            let own = earliest(own, earliest(client.expires_at(), client.review_at()));
            let own = earliest(
                own,
                earliest(client.read_ahead_at(), client.delayed_until()),
            );
            let own = earliest(own, earliest(client.finish_deadline(), client.busy_check()));
            earliest(earliest(own, client.endpoint.timeout()), session.deadline())
        }
        Phase::Handshake(login) => Some(login.deadline),
        Phase::Draining { deadline } => earliest(Some(*deadline), client.endpoint.flow.stale),
        Phase::Closing { deadline, .. } => Some(*deadline),
        Phase::Leaving { deadline } => earliest(Some(*deadline), client.trim_at()),
        // A peer that does not read must not keep its socket.
        Phase::Finished if client.outbox.is_empty() => None,
        Phase::Finished => Some(client.close_deadline(client.active)),
    }
}

/// Handles the timers that are due.
pub(super) fn run(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    let (client, now) = (session.client(), cx.now);
    match &client.phase {
        Phase::Handshake(pending) if now >= pending.deadline => match pending.stage {
            Stage::Counting(_) => login::open(session, cx),
            _ => session.abort(cx),
        },
        Phase::Draining { deadline }
        | Phase::Closing { deadline, .. }
        | Phase::Leaving { deadline }
            if now >= *deadline =>
        {
            session.abort(cx);
        }
        Phase::Draining { .. } => {
            // Publishes that were sent before the close are handled first.
            poll_definitions(session, cx);
            poll_drain(session, cx);
        }
        Phase::Open if client.expires_at().is_some_and(|at| now >= at) => {
            read_ahead::publish_overtaken(session, cx);
            if session.client().is_open() {
                session.requeue_all(cx);
                session.expired(cx);
            }
        }
        Phase::Open => {
            session.client_mut().poll_read_ahead(now);
            review::poll(session, cx);
            busy_channels::poll(session, cx);
            poll_heartbeat(session, cx);
            poll_definitions(session, cx);
            check_waits(session, cx);
            operations::start_delayed(session, cx);
            if session.client_mut().endpoint.poll_backpressure(cx) {
                session.wake(cx);
            }
        }
        Phase::Finished if now >= client.close_deadline(client.active) => session.abort(cx),
        Phase::Handshake(_) | Phase::Closing { .. } | Phase::Leaving { .. } | Phase::Finished => {}
    }
    if session.client().trim_at().is_some_and(|at| now >= at) {
        session.client_mut().trim();
        session.trim();
    }
}

/// Resumes waiting input if the lease on the definitions was renewed.
fn poll_definitions(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    let endpoint = &mut session.client_mut().endpoint;
    endpoint.limit_wait(cx);
    match endpoint.poll_definitions(cx) {
        Ok(true) => {
            super::events::report_deferred_batches(session, cx);
            session.wake(cx);
        }
        Ok(false) => {}
        Err(error) => session.report(error, Cause::Other, cx),
    }
}

fn poll_heartbeat<H: Handler>(session: &mut H, cx: &mut StepContext<'_, '_>) {
    let is_unread = session.is_stalled() && !read_ahead::may_read(session);
    let client = session.client_mut();
    // Some AMQP clients send no heartbeats while they are blocked, even if those would be read.
    if is_unread || client.is_paused() && client.protocol != Protocol::Mqtt {
        // The client is not considered silent while reading is paused, because its heartbeats may
        // be waiting in the socket.
        client.heartbeat.received(cx.now);
    }
    // A ping may be behind minutes of publishes. A third of the silence is half a keep-alive.
    if let (Protocol::Mqtt, true, interval @ 1..) = (
        client.protocol,
        is_unread,
        client.heartbeat.silence_max_ms() / 3,
    ) && client.endpoint.take_due_answer(interval, cx.now)
    {
        client.send_heartbeat(H::HEARTBEAT, cx.now);
    }
    match client.heartbeat.due(cx.now) {
        Due::Nothing => {}
        Due::Send => client.send_heartbeat(H::HEARTBEAT, cx.now),
        Due::Dead => {
            // A last packet gets the full time to be written.
            client.active = cx.now;
            read_ahead::publish_overtaken(session, cx);
            if session.client().is_open() {
                session.timed_out(cx);
            }
        }
    }
}

/// Runs the periodic check of lost publishes and unfinished messages, and the protocol's timers.
fn check_waits(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    let check_at = &mut session.client_mut().endpoint.flow.check_at;
    let is_check_due = check_at.take_if(|at| *at <= cx.now).is_some();
    if is_check_due {
        let (partial, could_send) = (session.partial_message(), !session.is_stalled());
        let client = session.client_mut();
        if let Err(error) = client.endpoint.check_missed(cx) {
            return session.report(error, Cause::Publish, cx);
        }
        let checked = client.endpoint.check_holder_numbers();
        if let Err(error) = checked.and_then(|()| client.check_unfinished(partial, could_send, cx))
        {
            return session.report(error, Cause::Other, cx);
        }
    }
    let is_due = is_check_due || session.deadline().is_some_and(|at| at <= cx.now);
    if is_due && session.client().is_open() {
        session.poll(cx);
    }
}

impl<P> Client<P> {
    pub(super) fn send_heartbeat(&mut self, packet: &[u8], now: Instant) {
        self.out().extend_from_slice(packet);
        self.heartbeat.sent(now);
    }

    fn trim_at(&self) -> Option<Instant> {
        let trimmable = self.outbox.is_trimmable() || self.endpoint.is_trimmable();
        trimmable.then(|| self.active.plus_millis(TRIM_AFTER_MS))
    }

    fn trim(&mut self) {
        self.outbox.trim();
        self.endpoint.trim();
        if self.deliveries.is_empty() {
            self.deliveries = VecDeque::new();
        }
    }
}
