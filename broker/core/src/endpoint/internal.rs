//! A session with typed requests and responses, through which the node itself publishes and gets
//! messages.
//!
//! The driver calls [`InternalSession::submit`] and [`InternalSession::run`], passes on events, and
//! runs the session again after them and at [`InternalSession::timeout`]. The driver bounds the
//! session's memory by taking the responses to one group of requests before it submits the next.
//!
//! Invariants:
//! - requests start in order, and the first error closes the session;
//! - closing requeues all unsettled messages without counting a failed delivery;
//! - the session is not a connection: it counts towards no connection or channel limit, and causes
//!   no events in the event exchange.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::batch::Outcome;
use warren_cluster_core::ids::{Instant, NodeId};
use warren_protocol::{Properties, ReplyCode, ShortString};

use super::consumer::Consumers;
use super::consumer::deliver::parts;
use super::consumer::get::PendingGet;
use super::consumer::settle::{SettleBarrier, unknown_tag};
use super::context::StepContext;
use super::counters::SessionCounters;
use super::event::Event;
use super::external::ExternalAccess;
use super::permissions::{Exemptions, Principal};
use super::producer::confirms::ConfirmTracker;
use super::producer::{Producer, Publish};
use super::{Endpoint, Env};
use crate::auth::access::{Access, Resource};
use crate::auth::need::Need;
use crate::auth::subject::Subject;
use crate::definitions::QueueKind;
use crate::definitions::RowStore;
use crate::dispatch::work::Work;
use crate::endpoint::flow::quotas::Stores;
use crate::exception::Exception;
use crate::ids::{SessionId, Token};
use crate::message;
use crate::operations::limits;
use crate::shard::command::MIGRATED_SINCE;
use crate::shard::effect::{Delivered, Effect};
use crate::shard::input::Verdict;
use crate::topology::Topology;

pub use super::producer::confirms::Confirm;

const CHANNEL: u16 = 1;

/// The user and the vhost of an internal session.
#[derive(Clone, Debug)]
pub struct InternalLogin {
    /// The user, or `None` for an operator, who needs no permissions.
    pub user: Option<Subject>,
    pub vhost: Arc<str>,
    /// The session moves messages into a queue, so `CC` headers and interceptors do not apply.
    pub is_move: bool,
}

/// A message to publish.
#[derive(Clone, Debug)]
pub struct NewMessage {
    pub exchange: ShortString,
    pub routing_key: ShortString,
    /// The exchange and routing key that consumers and dead-lettering see, if they differ from
    /// those of the publish.
    pub stored_address: Option<(ShortString, ShortString)>,
    /// A migration moves the message into the queue that `routing_key` names.
    pub is_migrated: bool,
    /// The message's properties in the stored format.
    pub properties: Bytes,
    /// The native part of a message that is moved or replayed. Other messages have none.
    pub native: Bytes,
    pub body: Bytes,
}

/// Each request has one [`Response`], unless the session closes first.
#[derive(Clone, Debug)]
pub enum Request {
    /// Publishes a message. `id` must differ from that of every other unconfirmed publish.
    Publish { id: u32, message: NewMessage },
    /// Takes the next message of a queue, without waiting for unconfirmed publishes.
    Get { queue: ShortString },
    /// Settles deliveries by their tags.
    Settle(Vec<(u64, Verdict)>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// The confirm of a publish. Confirms can arrive in any order.
    Published { id: u32, confirm: Confirm },
    /// The result of a get, which is `None` if the queue is empty.
    GetResult(Option<Fetched>),
    /// The settlements are committed.
    Settled,
}

/// A message that a get has taken from its queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fetched {
    /// The delivery tag. Tags count up from 1.
    pub tag: u64,
    pub redelivered: bool,
    /// The number of ready messages that remain in the queue.
    pub remaining: u64,
    pub exchange: Bytes,
    pub routing_key: Bytes,
    pub properties: Bytes,
    pub native: Bytes,
    pub body: Bytes,
}

impl Fetched {
    fn new(tag: u64, delivered: &Delivered, remaining: u64) -> Self {
        let stored = &delivered.message;
        let parts = parts(stored);
        let visible = message::visible(parts.properties);
        Self {
            tag,
            redelivered: delivered.redelivered,
            remaining,
            exchange: Bytes::copy_from_slice(parts.exchange),
            routing_key: Bytes::copy_from_slice(parts.routing_key),
            properties: Bytes::copy_from_slice(Properties::from_raw(&visible).as_bytes()),
            native: Bytes::copy_from_slice(parts.native),
            // The body is copied, because a slice would keep the whole log buffer alive for as long
            // as the caller has it.
            body: Bytes::copy_from_slice(parts.body),
        }
    }
}

/// The response that has to arrive before the next request starts.
enum Awaited {
    Lookup {
        token: Token,
        node: NodeId,
        requests: usize,
    },
    Get(PendingGet),
    Settle(SettleBarrier),
}

/// A producer and a consumer inside the node.
pub struct InternalSession {
    endpoint: Endpoint,
    producer: Producer,
    consumers: Consumers,
    requests: VecDeque<Request>,
    awaited: Option<Awaited>,
    confirms: ConfirmTracker,
    responses: VecDeque<Response>,
    error: Option<Exception>,
}

impl InternalSession {
    /// # Errors
    /// 404 if the vhost does not exist, and 530 if the vhost or the user may have no connections.
    pub fn open(
        mut endpoint: Endpoint,
        login: InternalLogin,
        topology: &Topology,
    ) -> Result<Self, Exception> {
        let Some(vhost) = topology.vhost(&login.vhost) else {
            let text = format!("no vhost '{}'", login.vhost);
            return Err(Exception::new(ReplyCode::NotFound, text));
        };
        if let Some(user) = &login.user {
            let of_user = user
                .account()
                .and_then(|it| topology.user(it))
                .and_then(|it| it.row.limits.connections_max);
            // Operators set a limit of 0 to close a vhost or to lock a user out.
            if [vhost.limits().connections_max, of_user].contains(&Some(0)) {
                limits::check_connection(topology, vhost, user)?;
            }
        }
        endpoint.open(Principal {
            exemptions: Exemptions {
                is_internal: true,
                is_operator: login.user.is_none(),
                is_move: login.is_move,
                is_transfer: false,
            },
            external: login
                .user
                .as_ref()
                .and_then(Subject::external)
                .map(|it| ExternalAccess::new(it, &login.vhost)),
            user: login
                .user
                .as_ref()
                .map(Subject::name)
                .cloned()
                .unwrap_or_default(),
            vhost: login.vhost,
            client_id: None,
            definitions: topology.version(RowStore::Replicated),
        });
        endpoint.find_quotas(topology);
        let mut producer = Producer::new(CHANNEL, 0);
        producer.wants_confirms = true;
        Ok(Self {
            endpoint,
            producer,
            consumers: Consumers::new(CHANNEL, 0),
            requests: VecDeque::new(),
            awaited: None,
            confirms: ConfirmTracker::default(),
            responses: VecDeque::new(),
            error: None,
        })
    }

    #[must_use]
    pub fn id(&self) -> SessionId {
        self.endpoint.id
    }

    /// Queues a request for the next [`InternalSession::run`].
    pub fn submit(&mut self, request: Request) {
        self.requests.push_back(request);
    }

    /// Takes the next response, if there is one.
    ///
    /// # Errors
    /// The reason why the session has closed, after all earlier responses were taken.
    pub fn take_response(&mut self) -> Result<Option<Response>, Exception> {
        match (self.responses.pop_front(), &self.error) {
            (None, Some(error)) => Err(error.clone()),
            (response, _) => Ok(response),
        }
    }

    /// The reason why flow control holds requests back.
    #[must_use]
    pub fn blocked_reason(&self) -> Option<&str> {
        self.endpoint.flow.reason.as_deref()
    }

    /// Whether a resource alarm is active or a quota is reached, and no publish is in flight.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        let it = &self.endpoint;
        (it.flow.alarm.is_some() || it.quota_timeout().is_some()) && it.publisher.newest().is_none()
    }

    /// Marks the session as one end of an operator's move within the vhost. Its gets ignore pauses
    /// and delivery rates, and its publishes have the space of a worker.
    pub fn begin_transfer(&mut self) {
        self.endpoint.principal.exemptions.is_transfer = true;
    }

    /// The time at which the rates allow the next publish, if that is within the next second.
    #[must_use]
    pub fn short_quota_wait(&self, now: Instant) -> Option<Instant> {
        self.endpoint.short_quota_wait(now)
    }

    /// The time at which [`InternalSession::run`] is due even without an event.
    #[must_use]
    pub fn timeout(&self) -> Option<Instant> {
        self.endpoint.timeout().filter(|_| self.error.is_none())
    }

    /// Handles due timers and starts as many requests as flow control allows.
    pub fn run(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) {
        self.step(&mut StepContext::new(now, env, work), |session, cx| {
            session.poll_timers(cx)?;
            session.start_requests(cx)
        });
    }

    pub fn handle_event(&mut self, now: Instant, env: &Env<'_>, event: Event, work: &mut Work) {
        self.step(&mut StepContext::new(now, env, work), |session, cx| {
            session.try_handle_event(event, cx)
        });
    }

    /// Ends the session and returns its counters.
    pub fn close(&mut self, now: Instant, env: &Env<'_>, work: &mut Work) -> SessionCounters {
        self.step(&mut StepContext::new(now, env, work), |_, _| {
            Err(forced("the session is closed"))
        });
        self.endpoint
            .take_counters([(&mut self.producer, &mut self.consumers)])
    }

    /// Runs `act` unless the session is closed, and closes the session if `act` fails.
    fn step(
        &mut self,
        cx: &mut StepContext<'_, '_>,
        act: impl FnOnce(&mut Self, &mut StepContext<'_, '_>) -> Result<(), Exception>,
    ) {
        if self.error.is_some() {
            return;
        }
        self.error = act(self, cx).err();
        if self.error.is_some() {
            let numbers = self.endpoint.holders.of_channel(CHANNEL);
            let sent = self.consumers.unacked.iter();
            self.endpoint.requeue_holders(&numbers, sent, false, cx);
            self.endpoint.release(cx.work);
        }
        self.endpoint.end_step(cx);
    }

    fn poll_timers(&mut self, cx: &mut StepContext<'_, '_>) -> Result<(), Exception> {
        if self.endpoint.poll_definitions(cx)? {
            self.report_deferred_batches(cx)?;
        }
        let endpoint = &mut self.endpoint;
        endpoint.poll_backpressure(cx);
        if endpoint.flow.check_at.take_if(|at| *at <= cx.now).is_some() {
            endpoint.check_missed(cx)?;
        }
        if endpoint.flow.alarm.is_none() {
            endpoint.unblock();
        }
        Ok(())
    }

    fn start_requests(&mut self, cx: &mut StepContext<'_, '_>) -> Result<(), Exception> {
        while self.awaited.is_none()
            && !self.endpoint.is_blocked()
            && !self.endpoint.publisher.is_at_limit()
            && let Some(request) = self.requests.pop_front()
        {
            if self.awaits_decision(&request, cx) || self.must_wait(&request, cx) {
                self.requests.push_front(request);
                break;
            }
            match request {
                Request::Publish { id, message } => self.publish(id, &message, cx)?,
                Request::Get { queue } => {
                    let get = self.consumers.get(queue, false, &mut self.endpoint, cx)?;
                    self.awaited = Some(Awaited::Get(get));
                }
                Request::Settle(verdicts) => self.settle(&verdicts, cx)?,
            }
            self.producer.lookups.advance(1);
        }
        Ok(())
    }

    fn awaits_decision(&mut self, request: &Request, cx: &mut StepContext<'_, '_>) -> bool {
        let endpoint = &mut self.endpoint;
        match request {
            Request::Publish { message, .. } if endpoint.asks_backend() => {
                let address = (message.exchange.as_bytes(), message.routing_key.as_bytes());
                endpoint.publish_awaits_decision(
                    address,
                    Properties::from_raw(&message.properties),
                    cx,
                )
            }
            Request::Get { queue } => {
                let need = Need::Resource(Access::Read, Resource::Queue(queue.as_bytes()));
                endpoint.awaits_decision(need, cx)
            }
            Request::Publish { .. } | Request::Settle(_) => false,
        }
    }

    /// Whether the request has to wait for the end of an alarm, for the lease or for another node.
    fn must_wait(&mut self, request: &Request, cx: &mut StepContext<'_, '_>) -> bool {
        let (endpoint, lookups) = (&mut self.endpoint, &self.producer.lookups);
        let node = match request {
            Request::Get { .. } if cx.is_stale() => {
                endpoint.block_request(cx);
                return true;
            }
            Request::Publish { message, .. } => {
                let key = message.routing_key.as_bytes();
                let properties = Properties::from_raw(&message.properties);
                let publish = Publish {
                    exchange: message.exchange.as_bytes(),
                    routing_key: key,
                    ..Publish::default()
                };
                if endpoint.must_block_publish(&publish, properties, cx) {
                    endpoint.block_publish(cx);
                    return true;
                }
                if endpoint.awaits_import(message.exchange.as_bytes(), cx) {
                    return true;
                }
                if !endpoint.names_queue(message.exchange.as_bytes(), cx) {
                    return false;
                }
                lookups
                    .node_to_query(key, endpoint, cx)
                    .or_else(|| lookups.node_to_query_for_cc(properties, endpoint, cx))
            }
            Request::Get { queue } => lookups.node_to_query(queue.as_bytes(), endpoint, cx),
            Request::Settle(_) => None,
        };
        self.awaited = node.map(|node| Awaited::Lookup {
            token: endpoint.query_node(node, CHANNEL, cx.work),
            node,
            requests: self.requests.len() + 1,
        });
        node.is_some()
    }

    fn publish(
        &mut self,
        id: u32,
        message: &NewMessage,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let (endpoint, producer) = (&mut self.endpoint, &mut self.producer);
        let (exchange, routing_key) = (message.exchange.as_bytes(), message.routing_key.as_bytes());
        let (properties, body) = (Properties::from_raw(&message.properties), &message.body);
        let unreachable = endpoint.names_queue(exchange, cx)
            && producer
                .lookups
                .is_unreachable((routing_key, properties), endpoint, cx);
        let publish = Publish {
            exchange,
            routing_key,
            mandatory: true,
            native: &message.native,
            unreachable,
            stores: Stores::OnlyCopies,
        };
        endpoint.check_size(body.len() as u64)?;
        let rewritten = endpoint.validate(&publish, properties, None, cx)?;
        let properties = rewritten
            .as_deref()
            .map_or(properties, Properties::from_raw);
        let vhost = cx.env.topology.vhost(endpoint.vhost_name());
        let queue = vhost.and_then(|it| it.queue(routing_key));
        producer.is_migrating = message.is_migrated
            && cx.env.topology.cluster_version() >= MIGRATED_SINCE
            && queue.is_some_and(|it| it.row.kind != QueueKind::Stream);
        let routed = match &message.stored_address {
            Some((exchange, routing_key)) => {
                let mut copy = publish.parts(properties.as_bytes(), body);
                (copy.exchange, copy.routing_key) = (exchange.as_bytes(), routing_key.as_bytes());
                producer.publish_copy(&publish, &copy, id.into(), endpoint, cx)?
            }
            None => producer.publish(&publish, properties, body, Some(id.into()), endpoint, cx)?,
        };
        self.confirms.routed(id.into(), routed);
        self.handle_confirms();
        Ok(())
    }

    fn handle_confirms(&mut self) {
        while let Some((range, confirm)) = self.confirms.pop() {
            let ids = (range.first..range.end).map(|id| id as u32);
            self.responses
                .extend(ids.map(|id| Response::Published { id, confirm }));
        }
        self.producer.count_confirms(self.confirms.take_positive());
    }

    fn settle(
        &mut self,
        verdicts: &[(u64, Verdict)],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let mut settles = Vec::with_capacity(verdicts.len());
        for &(tag, verdict) in verdicts {
            let entry = self.consumers.unacked.take(tag);
            settles.push((entry.ok_or_else(|| unknown_tag(tag))?, verdict));
        }
        let barrier = self.endpoint.settle_durably(CHANNEL, &settles, cx);
        if barrier.is_done() {
            self.respond(Response::Settled);
        } else {
            self.awaited = Some(Awaited::Settle(barrier));
        }
        Ok(())
    }

    fn respond(&mut self, response: Response) {
        self.awaited = None;
        self.responses.push_back(response);
    }

    fn try_handle_event(
        &mut self,
        event: Event,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        match event {
            Event::Done { number, outcome } => {
                if !self.endpoint.defers_outcome(number, outcome) {
                    self.batch_done(number, outcome, cx)?;
                }
                self.report_deferred_batches(cx)?;
            }
            Event::ConfirmedEarly { number } => {
                for run in self.endpoint.publisher.confirm_early(number) {
                    self.confirms.batch_done(&run, false);
                }
                self.handle_confirms();
                self.report_deferred_batches(cx)?;
            }
            Event::Shard(effect) => self.handle_effect(effect, cx)?,
            Event::CaughtUp {
                token: answered,
                is_known,
            } => {
                if let Some(Awaited::Lookup {
                    token,
                    node,
                    requests,
                }) = self.awaited
                    && token == answered
                {
                    self.producer.lookups.record(node, requests, is_known);
                    self.awaited = None;
                }
            }
            Event::Authorized { token, decision } => {
                self.endpoint.handle_decision(token, decision, cx.now)?;
            }
            Event::Blocked(Some(reason)) => self.endpoint.raise_alarm(reason),
            Event::Blocked(None) => {
                self.endpoint.clear_alarm();
            }
            Event::LimitAdded => self.endpoint.find_quotas(cx.env.topology),
            Event::Close { text } | Event::Finish { text, .. } => return Err(forced(&text)),
            Event::Deleted(deletions) => {
                if let Some(text) = self.endpoint.revoked_by(&deletions, cx) {
                    return Err(forced(&text));
                }
            }
            // These events are ignored, because this session has no login, declarations or
            // subscriptions, and checks the permissions of each request.
            Event::Committed { .. }
            | Event::NotCommitted { .. }
            | Event::DeliveriesRequeued
            | Event::Isolated
            | Event::DirectReply { .. }
            | Event::LoggedIn(_)
            | Event::ClientRulesChanged
            | Event::PermissionsChanged(_) => {}
        }
        Ok(())
    }

    fn report_deferred_batches(&mut self, cx: &mut StepContext<'_, '_>) -> Result<(), Exception> {
        while let Some(number) = self.endpoint.take_stored_batch(cx) {
            self.batch_done(number, Outcome::Stored, cx)?;
        }
        Ok(())
    }

    fn batch_done(
        &mut self,
        number: u64,
        outcome: Outcome,
        cx: &StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let is_refused = outcome == Outcome::Refused;
        let reported = is_refused.then(|| self.endpoint.batch_refused(number, cx));
        for run in self.endpoint.publisher.done(number) {
            self.confirms.batch_done(&run, is_refused);
        }
        self.handle_confirms();
        self.endpoint.take_freed();
        reported.unwrap_or(Ok(()))
    }

    fn handle_effect(
        &mut self,
        effect: Effect,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let endpoint = &mut self.endpoint;
        match (effect, &mut self.awaited) {
            (
                Effect::GetResult {
                    token,
                    message,
                    ready,
                    ..
                },
                Some(Awaited::Get(get)),
            ) if get.token == token => {
                let got = self
                    .consumers
                    .handle_get_response(get, message, endpoint, cx);
                let fetched = got.map(|(tag, delivered)| Fetched::new(tag, &delivered, ready));
                self.respond(Response::GetResult(fetched));
            }
            (Effect::Reply { token, .. }, Some(Awaited::Get(get))) if get.token == token => {
                return Err(endpoint.no_queue(get.name.as_bytes()));
            }
            (Effect::Reply { token, reply, .. }, _) => {
                endpoint.handle_backpressure_reply(token, &reply, cx);
            }
            (Effect::Settled { token, .. }, Some(Awaited::Settle(barrier))) => {
                barrier.handle_response(token);
                if barrier.is_done() {
                    self.respond(Response::Settled);
                }
            }
            (Effect::Cancelled { number, .. }, _) => {
                self.consumers.remove_holder(number, endpoint);
            }
            // The shard has requeued the holder's messages, so their tags must settle nothing.
            (
                Effect::ConsumerTimeout {
                    number, timeout, ..
                },
                _,
            ) if timeout != Effect::OVERFLOWED => {
                self.consumers.unacked.disown(number);
                if let Some(holding) = endpoint.holders.get_mut(number) {
                    holding.outstanding = 0;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

fn forced(text: &str) -> Exception {
    Exception::new(ReplyCode::ConnectionForced, text)
}
