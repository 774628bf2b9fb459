//! A STOMP connection, with RabbitMQ's destinations and headers.
//!
//! Frames take effect in order. A frame that has to wait, for example for the declaration of its
//! queue, stays unconsumed and is handled again from its start. Only subscriptions and
//! acknowledgements overtake messages that flow control holds back.

mod acknowledge;
mod connect;
mod deliver;
mod destination;
mod error;
mod headers;
mod input;
mod queues;
mod receipts;
mod send;
mod subscribe;
mod transaction;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_protocol::FieldTable;
use warren_protocol::stomp::{HEARTBEAT, Version};

use self::connect::{Connecting, SILENT_INTERVALS};
use self::input::PartialFrame;
use self::queues::Stage;
use self::receipts::Receipts;
use self::subscribe::Subscription;
use self::transaction::Transaction;
use crate::auth::LoginError;
use crate::client::{
    Ahead, Cause, Channel, Client, EntryError, Handler, Lifecycle as _, Outgoing, OwnedNeed,
    SessionInfo,
};
use crate::dispatch::publish::ConfirmRun;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::consumer::settle::SettleBarrier;
use crate::endpoint::consumer::unacked::Unacked;
use crate::endpoint::context::StepContext;
use crate::endpoint::producer::Producer;
use crate::exception::Exception;
use crate::ids::Token;
use crate::operations::Answer;
use crate::shard::effect::Effect;

pub use crate::options::StompOptions;

const CHANNEL: u16 = 1;

/// A client connection that speaks STOMP 1.0, 1.1 or 1.2.
pub struct StompSession {
    client: Client,
    channel: Channel,
    options: Arc<StompOptions>,
    version: Version,
    /// The `session` header of `CONNECTED`, which is part of every message id.
    name: String,
    connecting: Option<Box<Connecting>>,
    partial: Option<Box<PartialFrame>>,
    /// The unconsumed bytes that are known to be an incomplete head.
    head_bytes_seen: usize,
    wait: Option<Wait>,
    /// The results of the operations that the current frame has already run.
    results: Vec<(Stage, Result<Answer, Exception>)>,
    receipts: Receipts,
    /// The subscriptions by their holder numbers.
    subscriptions: BTreeMap<u32, Box<Subscription>>,
    /// The holder numbers of the subscriptions that their shards are stopping.
    detaching: BTreeMap<Token, u32>,
    transactions: BTreeMap<Box<[u8]>, Transaction>,
    /// The error for which the server has closed the connection.
    failure: Option<String>,
}

/// The response that has to arrive before reading continues.
enum Wait {
    Operation(Stage),
    Attach {
        token: Token,
        number: u32,
        receipt: Option<u64>,
    },
    Delete {
        receipt: Option<u64>,
    },
    /// The results of all publishes so far.
    Confirms,
    Commit {
        barrier: SettleBarrier,
        receipt: Option<u64>,
    },
}

impl StompSession {
    #[must_use]
    pub fn new(mut client: Client, options: Arc<StompOptions>) -> Self {
        Self {
            channel: Channel::new(CHANNEL, &mut client),
            client,
            options,
            version: Version::V1_0,
            name: String::new(),
            connecting: None,
            partial: None,
            head_bytes_seen: 0,
            wait: None,
            results: Vec::new(),
            receipts: Receipts::default(),
            subscriptions: BTreeMap::new(),
            detaching: BTreeMap::new(),
            transactions: BTreeMap::new(),
            failure: None,
        }
    }
}

impl Handler for StompSession {
    type State = ();

    const HEARTBEAT: &'static [u8] = HEARTBEAT;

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
        let of_client = self.client.heartbeat.silence_max_ms() / SILENT_INTERVALS / 1000;
        info.heartbeat = info.heartbeat.max(of_client);
        info.channels.push(self.channel.info());
        let details = FieldTable::new().with("session_id", format!("\"{}\"", self.name));
        info.protocol_details = details.to_bytes().into();
        info.failure.clone_from(&self.failure);
    }

    fn read(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> usize {
        self.handle_frames(input, cx)
    }

    fn read_ahead(&mut self, input: &[u8], cx: &mut StepContext<'_, '_>) -> Ahead {
        self.read_frame_ahead(input, cx)
    }

    fn count_unconfirmed(&mut self, input: &[u8]) -> u64 {
        self.unconfirmed_messages(input)
    }

    fn logged_in(&mut self, result: Result<(), LoginError>, cx: &mut StepContext<'_, '_>) {
        if let Err(error) = self.enter_vhost(result, cx) {
            self.refuse(&error, None, cx);
        }
    }

    fn entered(&mut self, cx: &mut StepContext<'_, '_>) {
        self.answer_connect(cx.now);
    }

    fn entry_refused(&mut self, vhost: &str, refusal: EntryError, cx: &mut StepContext<'_, '_>) {
        self.refuse(&connect::entry_error(vhost, refusal), None, cx);
    }

    fn operation_done(
        &mut self,
        _token: Token,
        result: Result<Answer, Exception>,
        cx: &mut StepContext<'_, '_>,
    ) {
        match self.wait.take() {
            Some(Wait::Operation(stage)) => self.results.push((stage, result)),
            Some(Wait::Delete { receipt }) => self.complete(receipt, result.map(drop), cx),
            other => self.wait = other,
        }
    }

    fn published(&mut self, run: &ConfirmRun, is_refused: bool) {
        self.channel.confirms.batch_done(run, is_refused);
    }

    fn effect(&mut self, effect: Effect, cx: &mut StepContext<'_, '_>) {
        match effect {
            Effect::Attached { token, .. } => self.attached(token, Ok(()), cx),
            Effect::Refused { token, refusal, .. } => self.attached(token, Err(refusal), cx),
            Effect::Detached { token, .. } => self.detached(token),
            Effect::Settled { token, .. } => self.settled(token),
            _ => {}
        }
    }

    fn write_confirms(&mut self, cx: &mut StepContext<'_, '_>) {
        self.write_receipts(cx);
    }

    fn write(&mut self, next: Outgoing, cx: &mut StepContext<'_, '_>) {
        self.write_outgoing(next, cx);
    }

    fn fail(&mut self, error: Exception, _cause: Cause, cx: &mut StepContext<'_, '_>) {
        self.refuse(&error.into(), None, cx);
    }

    fn standing_needs(&self, cx: &StepContext<'_, '_>) -> Vec<OwnedNeed> {
        let mut needs = self.client.endpoint.consumer_needs(cx);
        needs.extend(self.exchange_needs(cx));
        needs
    }

    fn permissions_changed(&mut self, cx: &mut StepContext<'_, '_>) {
        if let Some((number, error)) = self.forbidden_subscription(cx) {
            self.consumer_forbidden(number, error, cx);
        }
    }

    fn timed_out(&mut self, cx: &mut StepContext<'_, '_>) {
        let text = format!("the client sent nothing for {SILENT_INTERVALS} heartbeat intervals");
        self.failure = Some(text);
        self.abort(cx);
    }

    fn release(&mut self, cx: &mut StepContext<'_, '_>) {
        self.wait = None;
        self.release_partial();
        self.subscriptions.clear();
        self.detaching.clear();
        self.fail_deliveries(cx);
        self.transactions.clear();
        self.channel.release(&mut self.client, cx);
    }

    fn uncommitted_deliveries(&self) -> Vec<Unacked> {
        let settles = self.transactions.values().flat_map(|it| &it.settles);
        settles.map(|it| it.0).collect()
    }

    fn is_waiting(&self) -> bool {
        self.wait.is_some() || self.receipts.is_full()
    }

    fn is_busy(&self) -> bool {
        self.subscriptions.values().any(|it| it.is_ending)
    }

    fn drained(&mut self, cx: &mut StepContext<'_, '_>) {
        self.write_last_receipt();
        self.finish(cx);
    }

    fn trim(&mut self) {
        self.channel.trim();
        self.receipts.trim();
        self.results.shrink_to_fit();
    }
}
