//! A connection that speaks RabbitMQ's stream protocol (decision 0185).
//!
//! A request to a shard does not pause reading, so an unavailable stream delays no other stream of
//! the connection. Its response may therefore follow those of later requests.

mod connect;
mod deadlines;
mod deliver;
mod groups;
mod input;
mod manage;
mod names;
mod publish;
mod requests;
mod respond;
mod subscribe;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::BytesMut;
use warren_cluster_core::ids::Instant;
use warren_protocol::stream::{Code, HEARTBEAT};

use self::connect::Handshake;
use self::deadlines::Awaited;
use self::manage::Change;
use self::publish::{Publisher, Scratch};
use self::requests::Pending;
use self::respond::{Request, code_of};
use self::subscribe::Subscription;
use crate::auth::LoginError;
use crate::client::{
    Ahead, Cause, Channel, Client, EntryError, Handler, Outgoing, Phase, SessionInfo, StreamInfo,
};
use crate::dispatch::publish::ConfirmRun;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::context::StepContext;
use crate::endpoint::producer::Producer;
use crate::exception::Exception;
use crate::ids::{QueueId, Token};
use crate::operations::Answer;
use crate::shard::effect::{Effect, Reply};

pub use crate::options::StreamOptions;

const CHANNEL: u16 = 1;
/// Reading pauses while this many requests wait for their shards.
const PENDING_MAX: usize = 4096;

/// A client connection that speaks the stream protocol.
pub struct StreamSession {
    client: Client,
    channel: Channel,
    options: Arc<StreamOptions>,
    handshake: Handshake,
    /// The login, open or close that waits for the shared client layer.
    current: Request,
    /// The start of a large frame.
    partial: Option<BytesMut>,
    publishers: BTreeMap<u8, Box<Publisher>>,
    /// The named publishers that a metadata update has ended. Their frames that were in flight get
    /// no publish errors, because the client would skip those messages when it resends the others.
    interrupted: BTreeMap<u8, QueueId>,
    /// The number of entries that were taken from a `Publish` frame that had to wait.
    published_entries: usize,
    /// A `Publish` frame has arrived before the response to its named publisher's declaration.
    awaits_registration: bool,
    /// A publisher has too many unconfirmed bytes in sub-batches.
    awaits_confirms: bool,
    scratch: Option<Box<Scratch>>,
    subscriptions: BTreeMap<u8, Box<Subscription>>,
    /// The id and the stream of a member that a repeated `Subscribe` has ended, until the next one.
    repeated_member: Option<(u8, QueueId)>,
    /// The subscriptions that may have a chunk to write or a page to request.
    ready: VecDeque<u8>,
    /// The deadline and the subscription of each unanswered consumer update, by correlation id.
    updates: BTreeMap<u32, (Instant, u8)>,
    next_update: u32,
    pending: BTreeMap<Token, Pending>,
    /// The requests that need a response, oldest first. Later ones may have been answered.
    deadlines: VecDeque<(Instant, Awaited)>,
    /// The requests that report the deletion of the publishers' streams.
    watches: BTreeMap<QueueId, Token>,
    change: Option<Box<Change>>,
    /// The error for which the server has closed the connection.
    failure: Option<String>,
}

impl StreamSession {
    #[must_use]
    pub fn new(mut client: Client, options: Arc<StreamOptions>) -> Self {
        Self {
            channel: Channel::new(CHANNEL, &mut client),
            client,
            options,
            handshake: Handshake::default(),
            current: Request::default(),
            partial: None,
            publishers: BTreeMap::new(),
            interrupted: BTreeMap::new(),
            published_entries: 0,
            awaits_registration: false,
            awaits_confirms: false,
            scratch: None,
            subscriptions: BTreeMap::new(),
            repeated_member: None,
            ready: VecDeque::new(),
            updates: BTreeMap::new(),
            next_update: 0,
            pending: BTreeMap::new(),
            deadlines: VecDeque::new(),
            watches: BTreeMap::new(),
            change: None,
            failure: None,
        }
    }
}

impl Handler for StreamSession {
    type State = ();
    const HEARTBEAT: &'static [u8] = HEARTBEAT;
    const READS_STREAMS: bool = true;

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
        channel.messages_unconfirmed = self.publishers.values().map(|it| it.unconfirmed()).sum();
        info.channels.push(channel);
        info.stream = Some(Box::new(StreamInfo {
            publishers: self
                .publishers
                .iter()
                .map(|(id, it)| it.info(*id))
                .collect(),
            subscriptions: self
                .subscriptions
                .iter()
                .map(|(id, it)| it.info(*id))
                .collect(),
        }));
        info.frame_max = self.handshake.frame_max;
        info.failure.clone_from(&self.failure);
    }

    fn read(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        self.handle_frames(input, cx)
    }

    fn read_ahead(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Ahead {
        self.read_frame_ahead(input, cx)
    }

    /// Every publish of this protocol has a confirm.
    fn count_unconfirmed(&mut self, _input: &[u8]) -> u64 {
        0
    }

    fn logged_in(&mut self, result: Result<(), LoginError>, cx: &mut StepContext<'_, '_>) {
        self.answer_login(result, cx);
    }

    fn entered(&mut self, cx: &mut StepContext<'_, '_>) {
        self.answer_open(cx.now);
    }

    fn entry_refused(&mut self, _vhost: &str, refusal: EntryError, cx: &mut StepContext<'_, '_>) {
        self.refuse_connection(Code::VHOST_REFUSED, &refusal.error.text, cx);
    }

    fn renewed(&mut self, result: Result<(), Exception>, cx: &mut StepContext<'_, '_>) {
        match result {
            Ok(()) => self.respond(self.current, Code::OK),
            Err(error) => self.refuse_connection(Code::AUTHENTICATION_FAILED, &error.text, cx),
        }
    }

    fn operation_done(
        &mut self,
        _token: Token,
        result: Result<Answer, Exception>,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.continue_change(result, cx);
    }

    fn published(&mut self, run: &ConfirmRun, is_refused: bool) {
        if let Some(publisher) = self.publishers.get_mut(&(run.channel as u8)) {
            publisher.batch_done(run, is_refused);
        }
        self.awaits_confirms = false;
    }

    fn effect(&mut self, effect: Effect, cx: &mut StepContext<'_, '_>) {
        match effect {
            Effect::Attached { token, .. } => self.attached(token, true, cx),
            Effect::Refused { token, .. } => self.attached(token, false, cx),
            Effect::Reply {
                token,
                reply: Reply::Stream(reply),
                ..
            } => match reply.consumer {
                0 => self.handle_answer(token, &reply.answer, cx),
                _ => self.handle_consumer_answer(token, reply.answer, cx),
            },
            _ => {}
        }
    }

    fn write_confirms(&mut self, cx: &mut StepContext<'_, '_>) {
        self.confirm(cx);
        self.deliver(cx);
    }

    fn write(&mut self, next: Outgoing, cx: &mut StepContext<'_, '_>) {
        if let Outgoing::Cancelled { number } | Outgoing::Overdue { number, .. } = next
            && let Some(queue) = self.client.endpoint.holders.get(number).map(|it| it.queue)
        {
            self.end_stream(queue, cx);
        }
    }

    fn fail(&mut self, error: Exception, _cause: Cause, cx: &mut StepContext<'_, '_>) {
        self.disconnect(code_of(&error), &error.text, cx);
    }

    fn release(&mut self, cx: &mut StepContext<'_, '_>) {
        self.partial = None;
        self.scratch = None;
        self.publishers.clear();
        self.subscriptions.clear();
        self.updates.clear();
        self.pending.clear();
        self.deadlines.clear();
        self.awaits_registration = false;
        self.awaits_confirms = false;
        self.watches.clear();
        self.channel.release(&mut self.client, cx);
    }

    fn is_waiting(&self) -> bool {
        self.change.is_some() || self.awaits_registration || self.pending.len() >= PENDING_MAX
    }

    fn holds_publishes(&self) -> bool {
        self.awaits_confirms
    }

    /// The response to a close therefore means that the earlier offsets are stored.
    fn is_busy(&self) -> bool {
        self.pending
            .values()
            .any(|it| !matches!(it, Pending::Refused))
    }

    fn deadline(&self) -> Option<Instant> {
        let request = self.deadlines.front().map(|it| it.0);
        self.updates.values().map(|it| it.0).chain(request).min()
    }

    fn poll(&mut self, cx: &mut StepContext<'_, '_>) {
        self.expire_updates(cx);
        self.expire_requests(cx);
    }

    fn drained(&mut self, cx: &mut StepContext<'_, '_>) {
        self.respond(self.current, Code::OK);
        let deadline = self.client.close_deadline(cx.now);
        self.client.phase = Phase::Leaving { deadline };
    }

    fn trim(&mut self) {
        self.scratch = None;
    }
}
