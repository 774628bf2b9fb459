//! An AMQP 1.0 connection, with RabbitMQ's addresses and management link (decision 0130).
//!
//! Frames take effect in order. A frame that has to wait stays unconsumed and is handled again
//! from its start. Most frames only mark their link as due, and all due links are served once per
//! read, so that credit and dispositions are batched.

mod address;
mod attach;
mod consume;
mod fault;
mod handshake;
mod input;
mod link;
mod management;
mod outcomes;
mod overdue;
mod publish;
mod send;
mod session;
mod settle;
mod terminus;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::BytesMut;
use warren_protocol::amqp10::{Close, condition, frame};

use self::fault::Fault;
use self::handshake::Handshake;
use self::link::Links;
use self::management::Renewal;
use self::outcomes::Outcomes;
use self::session::Sessions;
use self::terminus::Setup;
use crate::auth::LoginError;
use crate::auth::external::EXPIRED_TEXT;
use crate::client::{
    Ahead, Cause, Client, ClientSession, EntryError, Handler, Lifecycle as _, Outgoing, OwnedNeed,
    SessionInfo, State,
};
use crate::dispatch::publish::ConfirmRun;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::context::StepContext;
use crate::endpoint::producer::Producer;
use crate::endpoint::rejections::Rejection;
use crate::exception::Exception;
use crate::ids::Token;
use crate::message::amqp10::Buffers;
use crate::operations::Answer;
use crate::shard::effect::Effect;

/// A client connection that speaks AMQP 1.0.
pub struct Amqp10Session {
    client: Client<Shared>,
    /// `None` once the server has sent `open`.
    handshake: Option<Box<Handshake>>,
    sessions: Sessions,
    links: Links,
    /// The operations of the `attach` frame that is being handled.
    setup: Option<Box<Setup>>,
    /// The operation that has to end before reading continues.
    awaited: Option<Token>,
    renewal: Option<Box<Renewal>>,
    /// By channel and handle, the delivery id of a link's latest message in several frames, if that
    /// message is settled.
    settled_parts: BTreeMap<(u16, u32), Option<u32>>,
    scratch: Scratch,
    failure: Option<Box<str>>,
}

/// The state that all links of a connection use.
#[derive(Default)]
pub(crate) struct Shared {
    /// The largest frame that the client accepts.
    frame_max: u32,
    /// The bytes of direct replies and management responses that wait for credit.
    queued_bytes: usize,
    /// Whether the sessions have been told of an alarm.
    is_alarmed: bool,
    /// The bytes that the client may still publish during the current alarm.
    alarm_allowance: usize,
    replies_changed: bool,
    /// Whether the client is a shovel or a tool of Warren, which shows why its `open` was refused.
    is_own_client: bool,
}

/// Buffers that are reused for each message, and freed when the connection is idle.
#[derive(Default)]
struct Scratch {
    publish: Buffers,
    sections: BytesMut,
    outcomes: Vec<Outcomes>,
}

impl Amqp10Session {
    #[must_use]
    pub fn new(mut client: Client) -> Self {
        client.endpoint.isolate_producers();
        Self {
            client: client.with(Shared::default()),
            handshake: Some(Box::default()),
            sessions: Sessions::default(),
            links: Links::default(),
            setup: None,
            awaited: None,
            renewal: None,
            settled_parts: BTreeMap::new(),
            scratch: Scratch::default(),
            failure: None,
        }
    }

    /// Creates the session of a client that has sent the AMQP 1.0 header to an AMQP port.
    #[must_use]
    pub fn boxed(client: Client) -> Box<dyn ClientSession> {
        Box::new(Self::new(client))
    }

    /// Closes the connection with an error.
    fn close(&mut self, fault: &Fault, cx: &mut StepContext<'_, '_>) {
        let text = fault.error().to_string();
        self.client.note_refusal(Rejection::Handshake, &text);
        self.failure = Some(text.into());
        self.write_all_outcomes();
        if self.prepare_close(cx) {
            let error = Some(fault.error());
            frame::encode(self.client.out(), 0, &Close { error });
        }
        self.finish(cx);
    }
}

impl Handler for Amqp10Session {
    type State = Shared;

    const HEARTBEAT: &'static [u8] = frame::HEARTBEAT;

    fn client(&self) -> &Client<Shared> {
        &self.client
    }

    fn client_mut(&mut self) -> &mut Client<Shared> {
        &mut self.client
    }

    fn split(
        &mut self,
    ) -> (
        &mut Client<Shared>,
        impl Iterator<Item = (&mut Producer, &mut Consumers)>,
    ) {
        (
            &mut self.client,
            self.links.iter_mut().map(|it| it.state.channel.halves()),
        )
    }

    fn describe(&self, info: &mut SessionInfo) {
        (info.frame_max, info.channel_max) = (self.client.wire.frame_max, self.channel_max());
        info.heartbeat = self.client.heartbeat.silence_max_ms() / 1000 / handshake::SILENT_PERIODS;
        info.failure = self.failure.as_deref().map(str::to_owned);
        info.channels = self.links.iter().map(|it| it.info(self)).collect();
        let endpoint = &self.client.endpoint;
        if info.state == State::Blocking && self.sessions.iter().any(|it| it.publishers > 0) {
            info.state = State::Blocked;
            info.blocked_reason = endpoint.flow.alarm.as_deref().map(Into::into);
        } else if info.state == State::Running && info.blocked_reason.is_some() {
            info.state = State::Flow;
        }
    }

    fn read(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        self.follow_alarm();
        let consumed = self.handle_frames(input, cx);
        self.serve_due(cx);
        consumed
    }

    fn read_ahead(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Ahead {
        self.read_frame_ahead(input, cx)
    }

    fn count_unconfirmed(&mut self, input: &[u8]) -> u64 {
        self.unconfirmed_messages(input)
    }

    fn logged_in(&mut self, result: Result<(), LoginError>, cx: &mut StepContext<'_, '_>) {
        self.answer_login(result, cx);
    }

    fn entered(&mut self, cx: &mut StepContext<'_, '_>) {
        self.write_open(cx);
    }

    fn entry_refused(&mut self, _vhost: &str, refusal: EntryError, cx: &mut StepContext<'_, '_>) {
        self.close(&handshake::refusal(refusal), cx);
    }

    fn renewed(&mut self, result: Result<(), Exception>, cx: &mut StepContext<'_, '_>) {
        self.answer_renewal(result, cx);
    }

    fn expired(&mut self, cx: &mut StepContext<'_, '_>) {
        self.close(
            &Fault::new(condition::UNAUTHORIZED_ACCESS, EXPIRED_TEXT),
            cx,
        );
    }

    fn operation_done(
        &mut self,
        token: Token,
        result: Result<Answer, Exception>,
        cx: &mut StepContext<'_, '_>,
    ) {
        let was_awaited = self.awaited.take_if(|it| *it == token).is_some();
        match &mut self.setup {
            Some(setup) if was_awaited => setup.results.push(result),
            _ => self.request_done(token, result, cx),
        }
    }

    fn published(&mut self, run: &ConfirmRun, is_refused: bool) {
        if let Some(link) = self.links.get_mut(run.channel)
            && link.state.channel.producer.incarnation == run.incarnation
        {
            link.state.channel.confirms.batch_done(run, is_refused);
            self.links.mark_due(run.channel);
        }
    }

    fn effect(&mut self, effect: Effect, cx: &mut StepContext<'_, '_>) {
        match effect {
            Effect::Attached { token, .. } => self.consumer_attached(token, Ok(()), cx),
            Effect::Refused { token, refusal, .. } => {
                self.consumer_attached(token, Err(refusal), cx);
            }
            Effect::Reply { token, reply, .. } => self.handle_drain_reply(token, &reply),
            _ => {}
        }
    }

    fn write_confirms(&mut self, cx: &mut StepContext<'_, '_>) {
        self.follow_alarm();
        self.serve_due(cx);
    }

    fn write(&mut self, next: Outgoing, cx: &mut StepContext<'_, '_>) {
        self.write_outgoing(next, cx);
        self.serve_due(cx);
    }

    fn fail(&mut self, error: Exception, cause: Cause, cx: &mut StepContext<'_, '_>) {
        match cause {
            Cause::Stream { channel } => self.fail_link(channel, &error.into(), cx),
            Cause::Forced => {
                let text = format!("Connection forced: {}", error.text);
                self.close(&Fault::new(condition::CONNECTION_FORCED, text), cx);
            }
            Cause::Publish | Cause::Other => self.close(&error.into(), cx),
        }
    }

    fn release(&mut self, cx: &mut StepContext<'_, '_>) {
        (self.setup, self.awaited) = (None, None);
        for link in self.links.iter_mut() {
            link.abandon(&mut self.client, cx);
        }
        for link in self.links.take_all() {
            link.release(&mut self.client, cx);
        }
        for session in self.sessions.iter_mut() {
            session.drop_remainder(&mut self.client);
        }
        self.sessions = Sessions::default();
    }

    fn is_waiting(&self) -> bool {
        self.awaited.is_some()
    }

    fn resume(&mut self, _cx: &mut StepContext<'_, '_>) {
        self.links.retry_stopped();
    }

    fn drained(&mut self, cx: &mut StepContext<'_, '_>) {
        frame::encode(self.client.out(), 0, &Close::default());
        self.finish(cx);
    }

    fn timed_out(&mut self, cx: &mut StepContext<'_, '_>) {
        let millis = self.client.heartbeat.silence_max_ms();
        let text = format!("no frame has arrived within the idle timeout of {millis} ms");
        self.close(&Fault::new(condition::RESOURCE_LIMIT_EXCEEDED, text), cx);
    }

    fn consumer_forbidden(&mut self, number: u32, error: Exception, cx: &mut StepContext<'_, '_>) {
        self.fail_link(self.link_of(number), &error.into(), cx);
    }

    fn standing_needs(&self, cx: &StepContext<'_, '_>) -> Vec<OwnedNeed> {
        let mut needs = self.client.endpoint.consumer_needs(cx);
        needs.extend(self.exchange_needs(cx));
        needs.extend(self.overdue_needs(cx));
        needs
    }

    fn permissions_changed(&mut self, cx: &mut StepContext<'_, '_>) {
        self.recheck_exchange_sources(cx);
    }

    fn channel_count(&self) -> u32 {
        self.sessions.iter().count() as u32
    }

    fn changed_reply_consumers(&mut self) -> Option<Vec<(u16, u64)>> {
        let of = |link: &link::Link| Some((link.state.number(), link.reply_nonce()?));
        std::mem::take(&mut self.client.wire.replies_changed)
            .then(|| self.links.iter().filter_map(of).collect())
    }

    fn trim(&mut self) {
        self.scratch = Scratch::default();
        self.links.iter_mut().for_each(|it| it.state.channel.trim());
        self.sessions.iter_mut().for_each(|it| it.unsettled.trim());
    }
}
