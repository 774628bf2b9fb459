//! Handles events from the rest of the node, and passes the protocol's share to its handler.
//!
//! Invariant: an event for a channel, consumer or request that no longer exists is harmless.

use warren_cluster_core::batch::Outcome;
use warren_protocol::ReplyCode;

use super::login::{self, Stage};
use super::{Cause, Handler, Lifecycle as _, Outgoing, read_ahead, renewal, review};
use crate::auth::external::Decision;
use crate::dispatch::subscribers;
use crate::endpoint::channel_of;
use crate::endpoint::context::StepContext;
use crate::endpoint::event::{Event, mark};
use crate::exception::Exception;
use crate::ids::{QueueId, Token};
use crate::operations::Response;
use crate::shard::effect::{Effect, Reply};

pub(super) fn handle_event(session: &mut impl Handler, event: Event, cx: &mut StepContext<'_, '_>) {
    let client = session.client_mut();
    match event {
        Event::Done { number, outcome } => handle_outcome(session, number, outcome, cx),
        Event::ConfirmedEarly { number } => {
            for run in client.endpoint.publisher.confirm_early(number) {
                session.published(&run, false);
            }
            session.batch_done(number, Outcome::Stored, cx);
            report_deferred_batches(session, cx);
        }
        Event::Shard(effect) => handle_effect(session, effect, cx),
        Event::Committed { token, committed } => {
            respond(session, token, Response::Committed(committed), cx);
        }
        Event::NotCommitted { token } => respond(session, token, Response::NotCommitted, cx),
        Event::CaughtUp { token, is_known } => match client.end_lookup(token, is_known) {
            true => session.wake(cx),
            false => session.caught_up(token, is_known, cx),
        },
        Event::DeliveriesRequeued => mark_unwritten_redelivered(session),
        Event::DirectReply { address, message } => {
            if let Err(error) = client.handle_reply(address, message) {
                session.report(error, Cause::Other, cx);
            }
        }
        Event::LoggedIn(checked) => {
            let pending = client.pending_login();
            if pending.is_some_and(|it| it.stage == Stage::Checking) {
                let result = client.complete_login(checked, cx);
                session.logged_in(result, cx);
            } else {
                renewal::complete(session, checked, cx);
            }
        }
        Event::Authorized { token, decision } => handle_decision(session, token, decision, cx),
        Event::Isolated => client.endpoint.note_isolation(cx),
        Event::Blocked(Some(reason)) => client.endpoint.raise_alarm(reason),
        Event::Blocked(None) => {
            if client.endpoint.clear_alarm() {
                session.wake(cx);
            }
            session.unblock();
        }
        Event::Close { text } => {
            read_ahead::publish_overtaken(session, cx);
            force_close(session, &text, cx);
        }
        Event::Finish { text, millis } => client.begin_finish(text, millis, cx),
        Event::Deleted(deletions) => {
            // The handshake checks the user and the vhost itself.
            if client.login.is_some()
                && let Some(text) = client.endpoint.revoked_by(&deletions, cx)
            {
                force_close(session, &text, cx);
            }
        }
        Event::LimitAdded => client.count_if_limited(cx.env.topology),
        Event::ClientRulesChanged => {
            if client.is_open() {
                session.rules_changed(cx);
            }
        }
        Event::PermissionsChanged(changed) => {
            if client.endpoint.principal.is_affected_by(&changed) {
                recheck_permissions(session, cx);
            }
        }
    }
}

/// Ends the consumers and subscriptions that the user's permissions no longer allow.
pub(super) fn recheck_permissions(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    for (number, refusal) in session.client().endpoint.forbidden_consumers(cx) {
        session.consumer_forbidden(number, refusal, cx);
    }
    if session.client().is_open() {
        session.permissions_changed(cx);
    }
}

fn handle_decision(
    session: &mut impl Handler,
    token: Token,
    decision: Option<Decision>,
    cx: &mut StepContext<'_, '_>,
) {
    let client = session.client_mut();
    if client.pending_login().is_some() {
        return login::resume_entry(session, decision, cx);
    }
    if client.is_review(token) {
        return review::handle_decision(session, decision, cx);
    }
    if client.operations.contains_key(&token) {
        return respond(session, token, Response::Authorized(decision), cx);
    }
    match client.endpoint.handle_decision(token, decision, cx.now) {
        Ok(true) => session.wake(cx),
        Ok(false) => {}
        Err(error) => {
            session.requeue_all(cx);
            session.report(error, Cause::Other, cx);
        }
    }
}

/// Closes the connection at the node's request. An unauthenticated client does not learn why.
pub(super) fn force_close(session: &mut impl Handler, text: &str, cx: &mut StepContext<'_, '_>) {
    let client = session.client_mut();
    client.note_forced_close();
    let pending = client.pending_login();
    if pending.is_some_and(|it| !it.is_authenticated()) {
        return session.finish(cx);
    }
    session.requeue_all(cx);
    let error = Exception::new(ReplyCode::ConnectionForced, text);
    session.report(error, Cause::Forced, cx);
}

/// Marks unwritten deliveries as redelivered, because other consumers may have received them
/// (rule 7).
fn mark_unwritten_redelivered(session: &mut impl Handler) {
    let (client, channels) = session.split();
    for pending in &mut client.deliveries {
        if let Outgoing::Messages { messages, .. } = pending {
            mark(messages.as_mut_slice());
        }
    }
    let held = channels.filter_map(|(_, consumers)| consumers.held.as_deref_mut());
    for (_, messages) in held.flat_map(|it| &mut it.deliveries) {
        mark(messages.as_mut_slice());
    }
}

fn handle_effect<H: Handler>(session: &mut H, effect: Effect, cx: &mut StepContext<'_, '_>) {
    let client = session.client_mut();
    if let Effect::Reply { token, .. } = effect
        && client.take_recall(token)
    {
        return;
    }
    let holders = &client.endpoint.holders;
    match effect {
        Effect::Deliver {
            number, messages, ..
        } => {
            if let Some(shard) = holders.get(number).map(|it| it.shard)
                && !client.is_finishing(number)
            {
                client.count_unwritten(shard, &messages, cx);
                client.queue_messages(number, messages);
            }
        }
        Effect::Cancelled { number, .. } => {
            client.deliveries.push_back(Outgoing::Cancelled { number });
        }
        Effect::ConsumerTimeout {
            number,
            queue,
            timeout: Effect::OVERFLOWED,
            ..
        } => {
            if holders.get(number).is_some() {
                handle_overflow(session, queue, cx);
            }
        }
        Effect::ConsumerTimeout {
            number, timeout, ..
        } if holders.get(number).is_none_or(|it| it.is_consumer()) => {
            let overdue = Outgoing::Overdue { number, timeout };
            client.deliveries.push_back(overdue);
        }
        Effect::Reply {
            token,
            reply: Reply::Stream(reply),
            ..
        } if !H::READS_STREAMS => {
            let (number, channel) = (reply.consumer, channel_of(token));
            let is_recall = client.endpoint.is_stream_recall(number, token);
            match client.endpoint.handle_stream_reply(token, *reply, cx) {
                Ok(messages) if messages.is_empty() => {}
                Ok(messages) => client.queue_messages(number, messages.into()),
                Err(error) => return session.report(error, Cause::Stream { channel }, cx),
            }
            if is_recall {
                let available = client.endpoint.end_stream_recall(number).into();
                client
                    .deliveries
                    .push_back(Outgoing::Drained { number, available });
            }
        }
        Effect::Reply { token, reply, .. } if client.operations.contains_key(&token) => {
            respond(session, token, Response::Reply(reply), cx);
        }
        Effect::Reply {
            token, ref reply, ..
        } => match client.endpoint.handle_backpressure_reply(token, reply, cx) {
            Some(true) => session.wake(cx),
            Some(false) => {}
            None => session.effect(effect, cx),
        },
        other => session.effect(other, cx),
    }
}

/// Disconnects a subscriber whose queue has dropped messages, if it has a delivery guarantee.
fn handle_overflow(session: &mut impl Handler, queue: QueueId, cx: &mut StepContext<'_, '_>) {
    let topology = cx.env.topology;
    let has_guarantee = topology.queue(queue).and_then(|it| {
        let vhost = topology.vhost(&it.vhost)?;
        subscribers::has_guarantee(it, vhost)
    });
    if has_guarantee == Some(true) && session.client().is_open() {
        let text = "a subscription has missed messages, because it fell too far behind";
        read_ahead::publish_overtaken(session, cx);
        force_close(session, text, cx);
    }
}

fn respond(
    session: &mut impl Handler,
    token: Token,
    response: Response,
    cx: &mut StepContext<'_, '_>,
) {
    let client = session.client_mut();
    let pending = client.pending_login();
    if pending.is_some_and(|it| it.stage == Stage::Counting(token)) {
        login::open(session, cx);
    } else if let Some(at) = client.leaving.iter().position(|it| it.0 == token) {
        client.leaving[at].1 -= 1;
        client.leaving = client
            .leaving
            .iter()
            .copied()
            .filter(|it| it.1 > 0)
            .collect();
        client.renew_drain_deadline(cx.now);
        // Retries failed deletions, unless shard 0 is still unavailable.
        if client.leaving.is_empty() && response != Response::NotCommitted {
            client.delete_exclusive_queues(cx);
        }
    } else if let Some(result) = client.resume_operation(token, response, cx) {
        session.operation_done(token, result, cx);
    }
}

fn handle_outcome(
    session: &mut impl Handler,
    number: u64,
    outcome: Outcome,
    cx: &mut StepContext<'_, '_>,
) {
    if !session
        .client_mut()
        .endpoint
        .defers_outcome(number, outcome)
    {
        batch_done(session, number, outcome, cx);
    }
    report_deferred_batches(session, cx);
}

#[inline]
pub(super) fn report_deferred_batches(session: &mut impl Handler, cx: &mut StepContext<'_, '_>) {
    while let Some(number) = session.client_mut().endpoint.take_stored_batch(cx) {
        batch_done(session, number, Outcome::Stored, cx);
    }
}

fn batch_done(
    session: &mut impl Handler,
    number: u64,
    outcome: Outcome,
    cx: &mut StepContext<'_, '_>,
) {
    let client = session.client_mut();
    client.renew_drain_deadline(cx.now);
    let is_refused = match outcome {
        Outcome::Stored => false,
        Outcome::Refused => true,
    };
    let reported = is_refused.then(|| client.endpoint.batch_refused(number, cx));
    let is_refused = is_refused && !session.defers_refusal(number, cx);
    for run in session.client_mut().endpoint.publisher.done(number) {
        session.published(&run, is_refused);
    }
    if let Some(Err(error)) = reported {
        session.report(error, Cause::Publish, cx);
    }
    if session.client_mut().endpoint.take_freed() {
        session.unblock();
    }
    session.batch_done(number, outcome, cx);
}
