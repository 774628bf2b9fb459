//! Connects the MQTT session to the layer that all protocols share.
//!
//! Invariant: after its release, a session only finishes its publishes and its operations.

use std::sync::Arc;

use warren_cluster_core::batch::Outcome;
use warren_cluster_core::ids::Instant;
use warren_protocol::mqtt::Reason;
use warren_protocol::{FieldTable, ReplyCode};

use super::failure::Failure;
use super::subscribe::TO_RECEIVE;
use super::{CHANNEL, MqttSession};
use crate::auth::LoginError;
use crate::client::{
    Ahead, Cause, Client, EntryError, Handler, Lifecycle as _, Outgoing, OwnedNeed, SessionInfo,
    Traced, publish_overtaken,
};
use crate::dispatch::publish::ConfirmRun;
use crate::endpoint::channel_of;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::earliest;
use crate::endpoint::producer::Producer;
use crate::exception::Exception;
use crate::ids::Token;
use crate::operations::Answer;
use crate::shard::effect::{Effect, Refusal, Reply};
use crate::shard::mqtt::MqttReply;

impl MqttSession {
    /// The time by which the cluster must have stored the session or its changed subscriptions.
    #[inline]
    fn request_deadline(&self) -> Option<Instant> {
        match &self.reconciliation {
            Some(reconciliation) => Some(reconciliation.deadline),
            None => self.handshake.as_ref()?.deadline,
        }
    }
}

impl Handler for MqttSession {
    type State = ();

    const HEARTBEAT: &'static [u8] = &[0xd0, 0];
    const PING: &'static [u8] = &[0xc0, 0];

    fn client(&self) -> &Client {
        &self.client
    }

    fn client_mut(&mut self) -> &mut Client {
        &mut self.client
    }

    fn split(
        &mut self,
    ) -> (
        &mut Client,
        impl Iterator<Item = (&mut Producer, &mut Consumers)>,
    ) {
        (&mut self.client, std::iter::once(self.channel.halves()))
    }

    fn describe(&self, info: &mut SessionInfo) {
        let mut channel = self.channel.info();
        channel.global_prefetch_count = self.terms.in_flight_max;
        info.channels.push(channel);
        info.heartbeat = self.client.heartbeat.silence_max_ms() / 1500;
        info.client_id = Some(Arc::clone(&self.terms.client_id));
        let will = String::from_utf8_lossy(self.will_key().unwrap_or(b"undefined"));
        let details = FieldTable::new()
            .with("clean_sess", !self.terms.is_persistent)
            .with("exchange", self.options.exchange.as_str())
            .with("will_msg", &*will);
        info.suspension = self.describe_suspension();
        info.protocol_details = details.to_bytes().into();
        info.failure = self
            .failure
            .as_ref()
            .map(|it| format!("{}: {}", it.reason, it.text));
    }

    fn read(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        let consumed = self.read_packets(input, cx);
        self.submit_steps(cx);
        consumed
    }

    fn read_ahead(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Ahead {
        self.read_packet_ahead(input, cx)
    }

    fn count_unconfirmed(&mut self, input: &[u8]) -> u64 {
        self.unconfirmed_messages(input)
    }

    fn logged_in(&mut self, result: Result<(), LoginError>, cx: &mut StepContext<'_, '_>) {
        let entered = self.enter_vhost(result, cx);
        self.close_on_error(entered, cx);
    }

    fn entered(&mut self, cx: &mut StepContext<'_, '_>) {
        if let Some(handshake) = &mut self.handshake {
            handshake.deadline = Some(cx.now.plus_millis(self.client.options.handshake_timeout_ms));
        }
        self.resume(cx);
    }

    fn entry_refused(&mut self, _: &str, refusal: EntryError, cx: &mut StepContext<'_, '_>) {
        self.close(&refusal.into(), cx);
    }

    fn resume(&mut self, cx: &mut StepContext<'_, '_>) {
        if self.unmatched.is_some() {
            self.resume_deliveries(cx);
        }
        let result = self
            .advance_handshake(cx)
            .and_then(|()| self.recheck_subscriptions(cx));
        self.close_on_error(result, cx);
    }

    fn operation_done(
        &mut self,
        token: Token,
        result: Result<Answer, Exception>,
        cx: &mut StepContext<'_, '_>,
    ) {
        if self.client.is_released() {
            if let Ok(Answer::QueueDeclared { name, .. }) = &result {
                self.hand_over_queue(name, cx);
            }
            return self.delete_empty_groups(cx);
        }
        let operation = self.handshake.as_mut().and_then(|it| it.operation.take());
        let result = match (operation, result) {
            (Some(_), Ok(_)) => self.advance_handshake(cx),
            (Some(_), Err(error)) => Err(error.into()),
            (None, result) => self.handle_reconcile_response(token, result.map(Some), cx),
        };
        self.close_on_error(result, cx);
    }

    fn defers_refusal(&mut self, batch: u64, cx: &StepContext<'_, '_>) -> bool {
        let is_deferred = self.client.endpoint.await_fence(batch, cx);
        self.unconfirmed.awaits_fence |= is_deferred;
        is_deferred
    }

    fn published(&mut self, run: &ConfirmRun, is_refused: bool) {
        self.channel.confirms.batch_done(run, is_refused);
    }

    fn batch_done(&mut self, _: u64, _: Outcome, cx: &mut StepContext<'_, '_>) {
        if self.client.is_released() {
            self.give_up_session(cx);
        }
        let result = self.handle_confirms(cx);
        self.close_on_error(result, cx);
    }

    fn effect(&mut self, effect: Effect, cx: &mut StepContext<'_, '_>) {
        if let Effect::Reply {
            reply: Reply::Mqtt(reply),
            ..
        } = &effect
            && matches!(**reply, MqttReply::Ended(_))
        {
            publish_overtaken(self, cx);
        }
        let result = match effect {
            _ if self.client.is_released() => Ok(()),
            Effect::Reply { token, reply, .. } => match reply {
                Reply::Mqtt(reply) => self.handle_store_reply(token, *reply, cx),
                Reply::NoQueue if channel_of(token) == CHANNEL => Err(Failure::unavailable(
                    "the vhost's session store was deleted",
                )),
                _ => Ok(()),
            },
            Effect::Attached { token, .. } => self.handle_reconcile_response(token, Ok(None), cx),
            Effect::Refused { token, refusal, .. } => {
                let (code, cause) = match refusal {
                    Refusal::NoQueue => (ReplyCode::NotFound, "was deleted"),
                    Refusal::ExclusiveUse => {
                        (ReplyCode::ResourceLocked, "has an exclusive consumer")
                    }
                };
                let error = Exception::new(code, format!("the queue of a subscription {cause}"));
                self.handle_reconcile_response(token, Err(error), cx)
            }
            _ => Ok(()),
        };
        self.close_on_error(result, cx);
    }

    #[inline]
    fn write_confirms(&mut self, cx: &mut StepContext<'_, '_>) {
        if self.retained.is_some() {
            self.write_retained(cx);
        }
    }

    fn write(&mut self, next: Outgoing, cx: &mut StepContext<'_, '_>) {
        let holders = &self.client.endpoint.holders;
        match next {
            Outgoing::Messages { number, messages } => {
                self.with_deliverer(|it, client, consumers| {
                    client.deliver(consumers, number, messages, it, cx);
                });
            }
            Outgoing::Resume { .. } => {
                self.with_deliverer(|it, client, consumers| client.deliver_held(consumers, it, cx));
            }
            // MQTT cannot cancel a subscription. The client subscribes again after it reconnects.
            Outgoing::Cancelled { number } if holders.get(number).is_some() => {
                let text = "the queue of a subscription was deleted";
                publish_overtaken(self, cx);
                self.close(&Failure::new(Reason::ADMINISTRATIVE_ACTION, text), cx);
            }
            Outgoing::Overdue { number, .. } if holders.get(number).is_some() => {
                let text = "unacknowledged deliveries have timed out or were revoked";
                publish_overtaken(self, cx);
                self.close(&Failure::new(Reason::IMPLEMENTATION_ERROR, text), cx);
            }
            _ => {}
        }
        self.submit_steps(cx);
        if !self.window.returned.is_empty() {
            self.return_unwritten(cx);
        }
        if self.window.expiry_check.is_some() {
            self.ask_about_expiry(cx);
        }
        if self.unmatched.is_some() {
            self.decide_unmatched(cx);
        }
    }

    fn fail(&mut self, error: Exception, _: Cause, cx: &mut StepContext<'_, '_>) {
        self.close(&error.into(), cx);
    }

    fn release(&mut self, cx: &mut StepContext<'_, '_>) {
        self.submit_steps(cx);
        // Devices reconnect often, which must not count towards a delivery limit.
        self.requeue_all(cx);
        self.client.endpoint.publisher.flush(cx.work);
        // This cancels the will of a user that was deleted.
        _ = self.recheck_will(cx);
        self.give_up_session(cx);
        self.handshake = None;
        self.release_partial();
        (self.reconciliation, self.retained) = (None, None);
        self.channel.release(&mut self.client, cx);
        self.delete_empty_groups(cx);
    }

    #[inline]
    fn is_waiting(&self) -> bool {
        self.request_deadline().is_some() || self.unconfirmed.awaits_quota()
    }

    #[inline]
    fn holds_publishes(&self) -> bool {
        self.unconfirmed.holds_publishes()
    }

    fn has_will(&self) -> bool {
        self.will_key().is_some()
    }

    fn is_busy(&self) -> bool {
        self.client.endpoint.publisher.newest().is_some()
    }

    #[inline]
    fn deadline(&self) -> Option<Instant> {
        let own = self.request_deadline().or(self.window.check_at);
        let own = earliest(own, self.will_paused_until());
        let own = earliest(own, self.suspended.as_ref().and_then(|it| it.recheck_at));
        earliest(own, self.unconfirmed.deadline(&self.client))
    }

    fn poll(&mut self, cx: &mut StepContext<'_, '_>) {
        if self.will_paused_until().is_some() {
            self.resume(cx);
        }
        self.check_interrupted(cx);
        let result = self
            .poll_confirms(cx)
            .and_then(|()| self.poll_suspended(cx));
        self.close_on_error(result, cx);
        if self.request_deadline().is_some_and(|at| at <= cx.now) {
            let text = "the cluster did not store the session or its subscriptions in time";
            self.close(&Failure::unavailable(text), cx);
        }
    }

    fn timed_out(&mut self, cx: &mut StepContext<'_, '_>) {
        let text = "the client sent nothing for 1.5 times its keep alive";
        self.close(&Failure::new(Reason::KEEP_ALIVE_TIMEOUT, text), cx);
    }

    /// Permissions apply to RabbitMQ's queue names and to topics, and not to the consumed queues.
    fn consumer_forbidden(&mut self, _: u32, _: Exception, _: &mut StepContext<'_, '_>) {}

    fn standing_needs(&self, cx: &StepContext<'_, '_>) -> Vec<OwnedNeed> {
        let subscriptions = self.subscriptions.all().iter();
        let needs =
            subscriptions.flat_map(|it| self.subscription_needs(it, TO_RECEIVE, cx.env.topology));
        needs.chain(self.needs_of_will()).collect()
    }

    fn permissions_changed(&mut self, cx: &mut StepContext<'_, '_>) {
        (self.must_recheck, self.unmatched) = (true, None);
        let result = self
            .recheck_will(cx)
            .and_then(|()| self.recheck_subscriptions(cx));
        self.close_on_error(result, cx);
    }

    fn rules_changed(&mut self, cx: &mut StepContext<'_, '_>) {
        if let Err(failure) = self.recheck_rules(cx) {
            publish_overtaken(self, cx);
            self.close(&failure, cx);
        }
    }

    #[inline]
    fn traced(&mut self) -> Option<Traced> {
        self.tap.as_ref()?;
        self.take_tapped()
    }

    fn trim(&mut self) {
        self.buffers = None;
        self.channel.trim();
        self.unconfirmed.trim();
        self.subscriptions.trim();
        self.window.trim();
        self.trim_expiry_check();
        self.steps.trim();
    }
}
