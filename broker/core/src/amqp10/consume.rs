//! Links on which the server sends: their credit, and drains (decision 0131).
//!
//! Invariants:
//! - a link never exceeds its credit, even after the client has reduced it;
//! - a drain is answered once, after its last delivery;
//! - the shard gets no credit while it is asked to return its credit.

use bytes::{Bytes, BytesMut};
use warren_cluster_core::broken;
use warren_protocol::amqp10::{Flow, condition, serial_distance};

use super::fault::Fault;
use super::link::{Link, LinkState};
use super::overdue::Overdue;
use super::send::{self, MemoryQueue, TransferEncoder};
use super::session::Session;
use super::{Amqp10Session, Shared};
use crate::client::{Client, Outgoing};
use crate::discards::Discard;
use crate::endpoint::channel_of;
use crate::endpoint::context::StepContext;
use crate::ids::Token;
use crate::shard::effect::{DeliveredIter, Effect, Refusal, Reply};

/// No message is this large, so a client's limit from this size on needs no check.
const UNLIMITED_BYTES: u64 = 1 << 30;

pub(super) struct Sender {
    pub(super) origin: Origin,
    pub(super) size_max: Option<u64>,
    wants_drain: bool,
}

pub(super) enum Origin {
    Queue(Consumer),
    Memory(MemoryQueue),
}

pub(super) struct Consumer {
    holder: u32,
    is_settled: bool,
    is_stream: bool,
    attaching: Option<Box<Attaching>>,
    /// The consumer has timed out, and `holder` no longer exists.
    pub(super) overdue: Option<Box<Overdue>>,
    recall: Recall,
    /// The recall began after the client's newest drain request, so it can answer that request.
    is_recall_current: bool,
}

/// A consumer that waits for its shard, with both possible `attach` frames.
pub(super) struct Attaching {
    pub(super) token: Token,
    pub(super) queue: Vec<u8>,
    pub(super) acceptance: BytesMut,
    pub(super) refusal: BytesMut,
}

/// The state of asking the shard to use or return its credit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recall {
    None,
    Asked(Token),
    Answered { available: u64 },
}

impl Sender {
    pub(super) fn new(origin: Origin, size_max: Option<u64>) -> Self {
        let size_max = size_max.filter(|it| (1..UNLIMITED_BYTES).contains(it));
        Self {
            origin,
            size_max,
            wants_drain: false,
        }
    }

    pub(super) fn handle_flow(&mut self, state: &mut LinkState, flow: &Flow<'_>) {
        let in_flight = serial_distance(flow.delivery_count.unwrap_or(0), state.delivery_count);
        let credit = flow
            .link_credit
            .map_or(state.credit, |it| it.saturating_sub(in_flight));
        if let Origin::Queue(consumer) = &mut self.origin {
            consumer.is_recall_current &= (credit, flow.drain) == (state.credit, self.wants_drain);
        }
        (state.credit, self.wants_drain) = (credit, flow.drain);
    }

    pub(super) fn serve(
        &mut self,
        state: &mut LinkState,
        session: &mut Session,
        client: &mut Client<Shared>,
        cx: &mut StepContext<'_, '_>,
    ) {
        // A flow frame would count a delivery that the client has received only in part.
        let handle = state.handle;
        let available = match &mut self.origin {
            _ if session.is_sending(handle) => return,
            Origin::Queue(consumer) if consumer.attaching.is_some() => return,
            Origin::Queue(consumer) if consumer.overdue.is_some() => Some(0),
            Origin::Queue(consumer) => {
                if state.credit > 0 && session.remote_window > 0 {
                    client.resume_deliveries(&mut state.channel.consumers, cx);
                }
                consumer.serve(state, self.wants_drain, client, cx)
            }
            Origin::Memory(queue) => {
                queue.send(state, session, client);
                Some(queue.len())
            }
        };
        let is_empty = available == Some(0) || broken!("amqp10_drain_answered_early");
        let is_drained = self.wants_drain && (state.credit == 0 || is_empty);
        // The answer to a drain also serves as its echo.
        if !session.is_sending(handle) && (is_drained || state.owes_flow && !self.wants_drain) {
            if is_drained {
                state.use_credit(state.credit);
                self.wants_drain = false;
            }
            let available = available.map(|it| u32::try_from(it).unwrap_or(u32::MAX));
            state.write_flow(session, (available, is_drained), client.out());
        }
    }

    /// Prepares the link's `detach` frame, and requeues its messages without counting a failure.
    pub(super) fn stop(
        &mut self,
        state: &mut LinkState,
        session: &mut Session,
        has_failed: bool,
        client: &mut Client<Shared>,
        cx: &mut StepContext<'_, '_>,
    ) {
        if session.is_sending(state.handle) {
            session.drop_remainder(client);
        }
        let Origin::Queue(consumer) = &mut self.origin else {
            return;
        };
        if let Some(it) = consumer.attaching.take() {
            client.out().extend_from_slice(if has_failed {
                &it.refusal
            } else {
                &it.acceptance
            });
        }
        let is_overdue = consumer.overdue.is_some();
        if is_overdue || state.channel.consumers.unacked.len() > 0 {
            session.unsettled.remove_holder(state.number().into());
        }
        if !is_overdue {
            state.channel.remove_consumer(consumer.holder, client, cx);
        }
    }
}

impl Link {
    /// Ends a consumer before its session ends. Its unsettled deliveries count as failed, unlike
    /// the messages that were still on their way to the client.
    pub(super) fn abandon(&mut self, client: &mut Client<Shared>, cx: &mut StepContext<'_, '_>) {
        if let Some((state, sender)) = self.sender()
            && let Origin::Queue(consumer) = &sender.origin
            && consumer.overdue.is_none()
        {
            state
                .channel
                .end_consumer(consumer.holder, true, client, cx);
        }
    }
}

impl Consumer {
    pub(super) fn new(
        holder: u32,
        is_settled: bool,
        is_stream: bool,
        attaching: Attaching,
    ) -> Self {
        Self {
            holder,
            is_settled,
            is_stream,
            attaching: Some(Box::new(attaching)),
            overdue: None,
            recall: Recall::None,
            is_recall_current: false,
        }
    }

    /// Adjusts the shard's credit to the link's. Returns the number of messages that are available,
    /// if a current recall has just found it.
    fn serve(
        &mut self,
        state: &mut LinkState,
        wants_drain: bool,
        client: &mut Client<Shared>,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<u64> {
        let (consumers, endpoint) = (&mut state.channel.consumers, &mut client.endpoint);
        let available = match self.recall {
            Recall::None => None,
            Recall::Asked(_) => return None,
            Recall::Answered { .. } if state.credit > 0 && consumers.held.is_some() => return None,
            Recall::Answered { available } => {
                self.recall = Recall::None;
                let unsent = consumers.end_recall(self.holder, endpoint, cx.work);
                self.is_recall_current.then_some(available + unsent)
            }
        };
        if wants_drain && available == Some(0) {
            return available;
        }
        let wants_drain = wants_drain && state.credit > 0;
        if let Some(token) = endpoint.set_link_credit(self.holder, state.credit, wants_drain, cx) {
            (self.recall, self.is_recall_current) = (Recall::Asked(token), wants_drain);
        }
        available
    }
}

impl Amqp10Session {
    /// The number of a holder's link, or 0.
    pub(super) fn link_of(&self, holder: u32) -> u16 {
        self.client
            .endpoint
            .holders
            .get(holder)
            .map_or(0, |it| it.channel)
    }

    fn consumer(&mut self, link: u16) -> Option<&mut Consumer> {
        match &mut self.links.get_mut(link)?.sender()?.1.origin {
            Origin::Queue(consumer) => Some(consumer),
            Origin::Memory(_) => None,
        }
    }

    pub(super) fn consumer_attached(
        &mut self,
        token: Token,
        result: Result<(), Refusal>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let link = channel_of(token);
        let Some(consumer) = self.consumer(link) else {
            return;
        };
        let Some(attaching) = consumer.attaching.take_if(|it| it.token == token) else {
            return;
        };
        let holder = consumer.holder;
        if let Err(refusal) = result {
            self.client.out().extend_from_slice(&attaching.refusal);
            let error = self.client.refusal_error(refusal, &attaching.queue);
            return self.fail_link(link, &error.into(), cx);
        }
        self.client.out().extend_from_slice(&attaching.acceptance);
        self.client.consumer_started(holder, cx);
        self.links.mark_due(link);
    }

    /// Queues the shard's answer to a recall behind the deliveries that preceded it.
    pub(super) fn handle_drain_reply(&mut self, token: Token, reply: &Reply) {
        let consumer = self.consumer(channel_of(token));
        if let Some(consumer) = consumer.filter(|it| it.recall == Recall::Asked(token)) {
            let available = match reply {
                Reply::Counts { ready, .. } => *ready,
                _ => 0,
            };
            let number = consumer.holder;
            self.client
                .deliveries
                .push_back(Outgoing::Drained { number, available });
        }
    }

    pub(super) fn write_outgoing(&mut self, next: Outgoing, cx: &mut StepContext<'_, '_>) {
        match next {
            Outgoing::Messages { number, messages } => {
                self.deliver(self.link_of(number), Some(messages), cx);
            }
            Outgoing::Resume { channel } => self.deliver(channel, None, cx),
            Outgoing::Drained { number, available } => {
                let link = self.link_of(number);
                if let Some(consumer) = self.consumer(link) {
                    consumer.recall = Recall::Answered { available };
                    self.links.mark_due(link);
                }
            }
            Outgoing::Cancelled { number } => {
                let text = "the link's queue was deleted, or its node is unreachable";
                let fault = Fault::new(condition::RESOURCE_DELETED, text);
                self.fail_link(self.link_of(number), &fault, cx);
            }
            Outgoing::Overdue {
                number,
                timeout: Effect::REVOKED,
            } => {
                // RabbitMQ's Java client would not notice a forced detach.
                if self.client.endpoint.holders.get(number).is_some() {
                    let text = "a forced recovery has revoked the deliveries";
                    self.close(&Fault::new(condition::CONNECTION_FORCED, text), cx);
                }
            }
            Outgoing::Overdue { number, .. } => self.release_overdue(number, cx),
            Outgoing::Reply { address, message } => {
                let link = self.links.get_mut(address.channel);
                if link.is_some_and(|it| it.reply_nonce() == Some(address.nonce)) {
                    self.send_from_memory(address.channel, send::encode_reply(&message), cx);
                } else {
                    self.client.endpoint.counters().discards[Discard::ConsumerGone] += 1;
                }
            }
            Outgoing::Detached { .. } | Outgoing::Ended { .. } => {}
        }
    }

    /// Writes new messages, or else the messages that the link holds.
    fn deliver(
        &mut self,
        link: u16,
        messages: Option<DeliveredIter>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Some((state, sender)) = self.links.get_mut(link).and_then(Link::sender) else {
            return;
        };
        let session = self.sessions.get_mut(state.session);
        let (Origin::Queue(consumer), Some(session)) = (&sender.origin, session) else {
            return;
        };
        let mut encoder = TransferEncoder {
            session,
            sections: &mut self.scratch.sections,
            link,
            handle: state.handle,
            is_settled: consumer.is_settled,
            is_stream: consumer.is_stream,
            frame_max: self.client.wire.frame_max,
            size_max: sender.size_max,
            credit: state.credit,
            written: 0,
            fault: None,
        };
        let (client, consumers) = (&mut self.client, &mut state.channel.consumers);
        match messages {
            Some(messages) => {
                client.deliver(consumers, consumer.holder, messages, &mut encoder, cx);
            }
            None => client.deliver_held(consumers, &mut encoder, cx),
        }
        state.use_credit(encoder.written);
        match encoder.fault {
            Some(fault) => self.fail_link(link, &fault, cx),
            None => self.links.mark_due(link),
        }
    }

    /// Queues a direct reply or a management response.
    pub(super) fn send_from_memory(
        &mut self,
        link: u16,
        message: Bytes,
        cx: &mut StepContext<'_, '_>,
    ) {
        if let Some((_, sender)) = self.links.get_mut(link).and_then(Link::sender)
            && let Origin::Memory(queue) = &mut sender.origin
        {
            let fits = send::check_size(message.len(), sender.size_max);
            match queue.push(message, &mut self.client.wire).and(fits) {
                Ok(()) => self.links.mark_due(link),
                Err(fault) => self.fail_link(link, &fault, cx),
            }
        }
    }
}
