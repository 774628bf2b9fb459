//! Tracks this node's consumers, unacknowledged messages and pending requests in one shard.
//!
//! The state is kept at the point where inputs leave and effects arrive, rather than in the
//! sessions, so that a new leader receives one atomic claim (rule 7).
//!
//! Invariants:
//! - A message belongs to the holder that it was delivered to until its session settles it.
//! - Acknowledgements and cancelled consumers are kept until the leader reports them as logged.
//! - A request is kept until it is answered.

mod cancelled_consumers;
mod local_holder;
mod window_growth;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_cluster_core::ids::{NodeId, Seq};
use warren_cluster_core::machine::{self, Malformed};
use warren_cluster_core::send_buffer::SendBuffer;

use crate::ids::{Holder, QueueId, SessionId, Token};
use crate::shard::effect::{Delivered, Effect, Refusal, Reply};
use crate::shard::input::{Attach, Claim, ClaimedHolder, Input, Settle, Verdict, Window};
use crate::shard::mqtt::MqttRequest;
use crate::shard::mqtt::client::Connecting;
use crate::shard::{stream, wire};

use super::client::cancelled_consumers::CancelledConsumers;
use super::client::local_holder::{LocalConsumer, LocalHolder};

/// This node's side of one shard.
#[derive(Debug, Default)]
pub struct QueueClient {
    /// Ordered by session, so that the holders of an ending session form one range.
    holders: BTreeMap<(SessionId, QueueId, u32), LocalHolder>,
    in_flight: VecDeque<(Seq, Settle)>,
    /// The annotations that are not known to be logged.
    annotations: VecDeque<(Seq, Input)>,
    cancelled_consumers: CancelledConsumers,
    paused: BTreeSet<SessionId>,
    connecting: Connecting,
    /// The unanswered requests, in the order in which they were sent.
    requests: BTreeMap<u64, Input>,
    /// The key in `requests` of the request with this session and token.
    asked: BTreeMap<(SessionId, Token), u64>,
    next_request: u64,
    /// The shard can get another leader. This node then settles auto-ack deliveries when they
    /// arrive, because the leader cannot know that they did.
    may_fail_over: bool,
    /// The factor by which consumers' windows may grow.
    window_scale: u8,
}

fn key(queue: QueueId, holder: Holder) -> (SessionId, QueueId, u32) {
    (holder.session, queue, holder.number)
}

/// The session that waits for the reply to a request about a whole queue, and its token.
fn requester_of(input: &Input) -> Option<(SessionId, Token)> {
    match input {
        Input::Close {
            requester, token, ..
        }
        | Input::Purge {
            requester, token, ..
        }
        | Input::List {
            requester, token, ..
        }
        | Input::Discard {
            requester, token, ..
        }
        | Input::Count {
            requester, token, ..
        }
        | Input::CountPending {
            requester, token, ..
        }
        | Input::CountDemand {
            requester, token, ..
        }
        | Input::Backup {
            requester, token, ..
        }
        | Input::Recall {
            requester, token, ..
        } => Some((*requester, *token)),
        Input::SettleBarrier { session, token } => Some((*session, *token)),
        Input::Drain { holder, token, .. } => Some((holder.session, *token)),
        Input::Groups(it) => Some((it.requester, it.token)),
        Input::Stream(it) => Some((it.requester.session, it.requester.token)),
        _ => None,
    }
}

/// The consumer's settings as the leader receives them.
fn for_leader(attach: &Attach, may_fail_over: bool) -> Attach {
    let mut attach = attach.clone();
    if may_fail_over && attach.auto_ack {
        attach.auto_ack = false;
        attach.prefetch = 0;
    }
    attach
}

impl QueueClient {
    fn remember_request(&mut self, session: SessionId, token: Token, input: &Input) {
        let number = self.next_request;
        self.next_request += 1;
        if let Some(before) = self.asked.insert((session, token), number) {
            self.requests.remove(&before);
        }
        self.requests.insert(number, input.clone());
    }

    fn remember_query(&mut self, input: &Input) {
        if let Some((session, token)) = requester_of(input) {
            self.remember_request(session, token, input);
        }
    }

    #[inline(never)]
    fn send_mqtt(&mut self, mut input: Input) -> Input {
        if let Input::Mqtt(request) = &mut input {
            self.connecting.send(request);
            let (session, token) = (request.owner.session, request.token);
            let has_ended = matches!(request.request, MqttRequest::Disconnect { .. });
            if !has_ended || self.forget_mqtt_queries(session) {
                self.remember_request(session, token, &input);
            }
        }
        input
    }

    /// Drops an ended connection's requests that change nothing, because clients keep reconnecting
    /// while a shard has no leader. Returns whether the connection may own a session.
    fn forget_mqtt_queries(&mut self, session: SessionId) -> bool {
        let (range, mut may_own) = ((session, Token(0))..=(session, Token(u64::MAX)), true);
        let tokens = self.asked.range(range).filter_map(|(key, number)| {
            let Some(Input::Mqtt(input)) = self.requests.get(number) else {
                return None;
            };
            match &input.request {
                MqttRequest::Connect(it) if it.ticket == 0 => may_own = false,
                request if request.is_query() => {}
                _ => return None,
            }
            Some(key.1)
        });
        for token in Vec::from_iter(tokens) {
            self.take_request(session, token);
        }
        may_own
    }

    fn take_request(&mut self, session: SessionId, token: Token) -> Option<Input> {
        let number = self.asked.remove(&(session, token))?;
        self.requests.remove(&number)
    }

    fn settle(&mut self, seq: Seq, settle: &Settle) {
        let key = key(settle.queue, settle.holder);
        if let Some(holding) = self.holders.get_mut(&key) {
            holding.held.release(settle.first.0, settle.last.0);
            if holding.is_idle() {
                self.holders.remove(&key);
            }
        }
        if matches!(settle.verdict, Verdict::Ack | Verdict::Reject) {
            self.in_flight.push_back((seq, *settle));
        }
    }

    fn credit(&mut self, (queue, holder): (QueueId, Holder), messages: u32, bytes: u64) -> Input {
        let mut credit = Window { messages, bytes };
        let holding = self.holders.get_mut(&key(queue, holder));
        if let Some(consumer) = holding.and_then(|holding| holding.consumer.as_mut()) {
            credit = consumer.credit(credit, self.window_scale);
        }
        Input::Credit {
            queue,
            holder,
            messages: credit.messages,
            bytes: credit.bytes,
        }
    }

    /// Records that the leader has taken a consumer's credit, so that no claim restores it.
    fn drained(&mut self, queue: QueueId, holder: Holder) {
        let holding = self.holders.get_mut(&key(queue, holder));
        if let Some(consumer) = holding.and_then(|holding| holding.consumer.as_mut()) {
            consumer.window_messages = 0;
        }
    }

    fn set_paused(&mut self, session: SessionId, is_paused: bool) {
        match is_paused {
            true => self.paused.insert(session),
            false => self.paused.remove(&session),
        };
    }

    fn cancelling(&mut self, seq: Seq, queue: QueueId, holder: Holder) {
        let holding = self.holders.get(&key(queue, holder));
        if let Some(consumer) = holding.and_then(|holding| holding.consumer.as_ref()) {
            self.cancelled_consumers
                .left(seq, consumer.to_attach(queue, holder));
        }
    }

    fn on_holder_removed(&mut self, seq: Seq, queue: QueueId, holder: Holder) {
        self.forget_requests(holder);
        let holding = self.holders.remove(&key(queue, holder));
        if let Some(consumer) = holding.and_then(|holding| holding.consumer) {
            self.cancelled_consumers
                .left(seq, consumer.to_attach(queue, holder));
        }
    }

    /// Drops the unanswered requests of a holder whose channel has closed. A late response
    /// would otherwise register the holder again.
    fn forget_requests(&mut self, holder: Holder) {
        let range = (holder.session, Token(0))..=(holder.session, Token(u64::MAX));
        let requests = &self.requests;
        let is_its = |number: &u64| match requests.get(number) {
            Some(Input::Attach(attach)) => attach.holder == holder,
            Some(Input::Get { holder: asked, .. } | Input::Drain { holder: asked, .. }) => {
                *asked == holder
            }
            _ => false,
        };
        let asked = self.asked.range(range).filter(|(_, at)| is_its(at));
        let asked: Vec<_> = asked.map(|(key, _)| *key).collect();
        for (session, token) in asked {
            self.take_request(session, token);
        }
    }

    fn session_gone(&mut self, seq: Seq, session: SessionId) {
        self.paused.remove(&session);
        let from = (session, QueueId(0), 0);
        let to = (session, QueueId(u64::MAX), u32::MAX);
        let gone: Vec<_> = self.holders.range(from..=to).map(|(key, _)| *key).collect();
        for (session, queue, number) in gone {
            self.on_holder_removed(seq, queue, Holder { session, number });
        }
        let range = (session, Token(0))..=(session, Token(u64::MAX));
        let asked: Vec<_> = self
            .asked
            .range(range)
            .map(|(key, at)| (*key, *at))
            .collect();
        for (key, number) in asked {
            // The requests of an operation stay, because it must run to completion.
            let ends = |input: &Input| {
                matches!(
                    input,
                    Input::Attach(_)
                        | Input::Get { .. }
                        | Input::Drain { .. }
                        | Input::SettleBarrier { .. }
                )
            };
            if self.requests.get(&number).is_none_or(ends) {
                self.asked.remove(&key);
                self.requests.remove(&number);
            }
        }
    }

    fn delivered(
        &mut self,
        (queue, holder): (QueueId, Holder),
        messages: &[Delivered],
        inputs: &mut Vec<Input>,
    ) -> bool {
        let Some(holding) = self.holders.get_mut(&key(queue, holder)) else {
            return false;
        };
        let Some(consumer) = &mut holding.consumer else {
            return false;
        };
        let bytes = Delivered::bytes(messages) as u64;
        consumer.window_messages = consumer
            .window_messages
            .saturating_sub(messages.len() as u32);
        consumer.window_bytes = consumer.window_bytes.saturating_sub(bytes);
        let auto_ack = consumer.auto_ack;
        if auto_ack && !self.may_fail_over {
            return true;
        }
        messages
            .iter()
            .for_each(|message| holding.held.hold(message.id.0));
        if auto_ack {
            settle_all(messages, queue, holder, inputs);
        }
        true
    }

    fn got(
        &mut self,
        session: SessionId,
        token: Token,
        message: Option<&Delivered>,
        inputs: &mut Vec<Input>,
    ) -> bool {
        let Some(Input::Get {
            queue,
            holder,
            auto_ack,
            ..
        }) = self.take_request(session, token)
        else {
            return false;
        };
        let settled = auto_ack && !self.may_fail_over;
        if let Some(message) = message.filter(|_| !settled) {
            self.holders
                .entry(key(queue, holder))
                .or_default()
                .held
                .hold(message.id.0);
            if auto_ack {
                settle_all(std::slice::from_ref(message), queue, holder, inputs);
            }
        }
        true
    }

    fn attached(&mut self, session: SessionId, token: Token) -> bool {
        let Some(Input::Attach(attach)) = self.take_request(session, token) else {
            return false;
        };
        let key = key(attach.queue, attach.holder);
        let holding = self.holders.entry(key).or_default();
        holding.reads_stream = attach.window == Window::STREAM;
        holding.consumer = Some(LocalConsumer::new(&attach));
        true
    }

    fn detached(&mut self, session: SessionId, token: Token) -> bool {
        let Some(Input::Detach { queue, holder, .. }) = self.take_request(session, token) else {
            return false;
        };
        self.stop(queue, holder);
        true
    }

    /// Ends a consumer. The holder keeps its unacknowledged messages.
    fn stop(&mut self, queue: QueueId, holder: Holder) {
        let key = key(queue, holder);
        if let Some(holding) = self.holders.get_mut(&key) {
            holding.consumer = None;
            if holding.is_idle() {
                self.holders.remove(&key);
            }
        }
    }
}

/// Sorts runs of ids and merges overlapping ones. They overlap if a leader missed a settle and
/// delivered the message again.
fn join(runs: &mut Vec<(u64, u64)>) {
    runs.sort_unstable();
    runs.dedup_by(|next, run| {
        let joins = next.0 <= run.1;
        if joins {
            run.1 = run.1.max(next.1);
        }
        joins
    });
}

/// Acknowledges messages as they arrive.
fn settle_all(messages: &[Delivered], queue: QueueId, holder: Holder, inputs: &mut Vec<Input>) {
    let runs = messages.chunk_by(|one, next| one.id.0 + 1 == next.id.0);
    inputs.extend(runs.map(|run| {
        Input::Settle(Settle {
            queue,
            holder,
            first: run[0].id,
            last: run[run.len() - 1].id,
            verdict: Verdict::Ack,
        })
    }));
}

impl machine::ShardClient<Input, Effect> for QueueClient {
    fn is_local_read(input: &Input) -> bool {
        matches!(input, Input::Stream(input) if input.is_local_read())
    }

    fn is_of_session(input: &Input) -> bool {
        !Self::is_local_read(input) && !input.is_of_node()
    }

    fn observes_batches(input: &Input) -> bool {
        !matches!(
            input,
            Input::Claim(_)
                | Input::Annotate(_)
                | Input::Settle(_)
                | Input::SettleBarrier { .. }
                | Input::Credit { .. }
                | Input::Pause { .. }
                | Input::RemoveHolder { .. }
                | Input::SessionEnded { .. }
        )
    }

    fn observed_key(input: &Input) -> Option<u64> {
        // A stream's reader may have seen any offered entry, and a store refers to other queues.
        let observes_all = matches!(input, Input::Stream(_) | Input::Mqtt(_));
        input.queue().filter(|_| !observes_all).map(|it| it.0)
    }

    fn source_of(input: &Input) -> Option<u64> {
        input.session().map(|it| it.0)
    }

    fn send(&mut self, seq: Seq, input: Input) -> Input {
        match &input {
            Input::Mqtt(_) => return self.send_mqtt(input),
            Input::Create { .. }
            | Input::Configure { .. }
            | Input::Drop { .. }
            | Input::Route { .. }
            | Input::PostponeRouting { .. }
            | Input::AwaitSpace { .. }
            | Input::LookUp { .. }
            | Input::ReadHeads(_)
            | Input::Copying { .. }
            | Input::Forwarded { .. }
            | Input::Claim(_) => {}
            Input::Attach(attach) => {
                self.remember_request(attach.holder.session, attach.token, &input);
                return Input::Attach(for_leader(attach, self.may_fail_over));
            }
            Input::Detach {
                queue,
                holder,
                token,
            } => {
                if self.cancelled_consumers.sent_again(seq, *token) {
                    return input;
                }
                self.cancelling(seq, *queue, *holder);
                self.remember_request(holder.session, *token, &input);
            }
            Input::Get { holder, token, .. } => {
                self.remember_request(holder.session, *token, &input);
                let mut get = input;
                if let Input::Get { auto_ack, .. } = &mut get {
                    *auto_ack &= !self.may_fail_over;
                }
                return get;
            }
            Input::Close { .. }
            | Input::Purge { .. }
            | Input::List { .. }
            | Input::Groups(_)
            | Input::Discard { .. }
            | Input::Count { .. }
            | Input::CountPending { .. }
            | Input::CountDemand { .. }
            | Input::Backup { .. }
            | Input::Recall { .. }
            | Input::SettleBarrier { .. }
            | Input::Drain { .. }
            | Input::Stream(_) => self.remember_query(&input),
            Input::Annotate(_) => self.annotations.push_back((seq, input.clone())),
            Input::RemoveHolder { queue, holder } => self.on_holder_removed(seq, *queue, *holder),
            Input::SessionEnded { session } => self.session_gone(seq, *session),
            Input::Pause { session, is_paused } => self.set_paused(*session, *is_paused),
            Input::Credit {
                queue,
                holder,
                messages,
                bytes,
            } => return self.credit((*queue, *holder), *messages, *bytes),
            Input::Settle(settle) => self.settle(seq, settle),
        }
        input
    }

    fn receive(&mut self, effect: &Effect, inputs: &mut Vec<Input>) -> bool {
        match effect {
            Effect::Deliver {
                session,
                number,
                queue,
                messages,
            } => {
                let (session, number) = (*session, *number);
                let holder = Holder { session, number };
                self.delivered((*queue, holder), messages, inputs)
            }
            Effect::GetResult {
                session,
                token,
                message,
                ..
            } => self.got(*session, *token, message.as_ref(), inputs),
            Effect::Attached { session, token } => self.attached(*session, *token),
            Effect::Detached { session, token } => self.detached(*session, *token),
            Effect::Refused { session, token, .. } | Effect::Settled { session, token } => {
                self.take_request(*session, *token).is_some()
            }
            // A stream read that the local replica served was never sent to a leader. Its session
            // ignores repeated answers.
            Effect::Reply {
                requester,
                token,
                reply,
            } => match self.take_request(*requester, *token) {
                Some(Input::Mqtt(request)) => self.connecting.receive(request, reply, inputs),
                Some(Input::Drain { queue, holder, .. }) => {
                    self.drained(queue, holder);
                    true
                }
                request => request.is_some() || matches!(reply, Reply::Stream(_)),
            },
            Effect::ConsumerTimeout {
                session,
                number,
                queue,
                timeout: Effect::OVERFLOWED,
            } => self.holders.contains_key(&(*session, *queue, *number)),
            Effect::Cancelled {
                session,
                number,
                queue,
            }
            | Effect::ConsumerTimeout {
                session,
                number,
                queue,
                ..
            } => {
                let (session, number) = (*session, *number);
                let holder = Holder { session, number };
                let known = self.holders.contains_key(&key(*queue, holder));
                self.holders.remove(&key(*queue, holder));
                known
            }
            Effect::Closed { .. }
            | Effect::Dropped { .. }
            | Effect::Outdated { .. }
            | Effect::RouteRequest(_)
            | Effect::CatchUp { .. }
            | Effect::DeadLetters { .. }
            | Effect::StoredInHistory { .. }
            | Effect::Copies { .. } => true,
        }
    }

    fn logged(&mut self, seq: Seq) {
        while self.in_flight.front().is_some_and(|(of, _)| *of <= seq) {
            self.in_flight.pop_front();
        }
        while self.annotations.pop_front_if(|it| it.0 <= seq).is_some() {}
        self.cancelled_consumers.logged(seq);
    }

    fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
            || !self.annotations.is_empty()
            || !self.cancelled_consumers.is_empty()
    }

    fn has_holders(&self) -> bool {
        !self.holders.is_empty() || !self.requests.is_empty()
    }

    fn holder_count(&self) -> usize {
        self.holders.len()
    }

    fn claim(&mut self, node: NodeId, may_fail_over: bool) -> Option<Input> {
        self.may_fail_over = may_fail_over;
        let holders = self
            .holders
            .iter_mut()
            .map(|(&(session, queue, number), holding)| {
                if let Some(consumer) = &mut holding.consumer {
                    consumer.growth.shrink(&mut consumer.window_bytes);
                }
                let holder = Holder { session, number };
                let claimed = ClaimedHolder {
                    queue,
                    holder,
                    consumer: holding
                        .consumer
                        .as_ref()
                        .map(|it| for_leader(&it.to_attach(queue, holder), may_fail_over)),
                    held: holding.held.iter().collect(),
                };
                ((session, queue, number), claimed)
            });
        let mut holders: BTreeMap<_, _> = holders.collect();
        let none = |queue, holder| ClaimedHolder {
            queue,
            holder,
            consumer: None,
            held: Vec::new(),
        };
        // Settled messages count as unacknowledged until their settles are known to be logged.
        // Those follow the claim, and the leader must not redeliver the messages in between.
        for (_, settle) in &self.in_flight {
            let holding = holders.entry(key(settle.queue, settle.holder));
            let holding = holding.or_insert_with(|| none(settle.queue, settle.holder));
            holding.held.push((settle.first.0, settle.last.0));
        }
        for attach in self.cancelled_consumers.claims() {
            let holding = holders.entry(key(attach.queue, attach.holder));
            let holding = holding.or_insert_with(|| none(attach.queue, attach.holder));
            holding
                .consumer
                .get_or_insert_with(|| for_leader(&attach, may_fail_over));
        }
        let mut holders: Vec<ClaimedHolder> = holders.into_values().collect();
        for holding in &mut holders {
            join(&mut holding.held);
        }
        Some(Input::Claim(Claim { node, holders }))
    }

    /// The leader may still settle some deliveries itself. A second settle is harmless, and counts
    /// as logged once the leader's own is.
    fn settle_on_arrival(&mut self) {
        self.may_fail_over = true;
    }

    fn take_unsettled(&mut self) -> Vec<Input> {
        let in_flight = std::mem::take(&mut self.in_flight).into_iter();
        let pause = |&session| Input::Pause {
            session,
            is_paused: true,
        };
        let mut all: Vec<_> = self.paused.iter().map(pause).collect();
        all.extend(self.annotations.drain(..).map(|it| it.1));
        all.extend(in_flight.map(|(_, settle)| Input::Settle(settle)));
        all.extend(self.cancelled_consumers.take());
        self.asked.clear();
        all.extend(std::mem::take(&mut self.requests).into_values());
        if broken!("amqp10_drain_not_resent") {
            all.retain(|it| !matches!(it, Input::Drain { .. }));
        }
        all
    }

    /// A holder of unacknowledged messages ends as after a consumer timeout. Otherwise its late
    /// acknowledgement could remove a new message that has the same id.
    fn revoke_deliveries(&mut self) -> Vec<Effect> {
        self.in_flight.clear();
        self.annotations.clear();
        let mut effects = Vec::from_iter(self.requests.values().filter_map(stream::revoke_watch));
        self.holders.retain(|&(session, queue, number), holding| {
            let is_automatic = holding.consumer.as_ref().is_some_and(|it| it.auto_ack);
            let stays = std::mem::take(&mut holding.held).is_empty() || is_automatic;
            let stays = stays && !holding.reads_stream;
            if !stays {
                effects.push(Effect::ConsumerTimeout {
                    session,
                    number,
                    queue,
                    timeout: Effect::REVOKED,
                });
            }
            stays
        });
        effects
    }

    fn abandon(&mut self) -> Vec<Effect> {
        self.asked.clear();
        let requests = std::mem::take(&mut self.requests).into_values();
        let mut effects: Vec<_> = requests
            .filter_map(|request| Self::refuse(&request))
            .collect();
        for ((session, queue, number), holding) in std::mem::take(&mut self.holders) {
            if holding.consumer.is_some() {
                effects.push(Effect::Cancelled {
                    session,
                    number,
                    queue,
                });
            }
        }
        self.in_flight.clear();
        self.annotations.clear();
        self.cancelled_consumers.clear();
        effects
    }

    fn refuse(input: &Input) -> Option<Effect> {
        match *input {
            Input::Attach(Attach { holder, token, .. }) => Some(Effect::Refused {
                session: holder.session,
                token,
                refusal: Refusal::NoQueue,
            }),
            Input::Get { holder, token, .. } => Some(Effect::Reply {
                requester: holder.session,
                token,
                reply: Reply::NoQueue,
            }),
            Input::Detach { holder, token, .. } => Some(Effect::Detached {
                session: holder.session,
                token,
            }),
            Input::SettleBarrier { session, token } => Some(Effect::Settled { session, token }),
            Input::Stream(_) => None,
            _ => requester_of(input).map(|(requester, token)| Effect::Reply {
                requester,
                token,
                reply: Reply::NoQueue,
            }),
        }
    }

    fn shed(&mut self, input: &Input, effects: &mut Vec<Effect>) -> bool {
        match input {
            Input::Mqtt(request) if self.connecting.shed(request, effects) => {
                // Only the reply to a remembered request reaches its session.
                self.remember_request(request.owner.session, request.token, input);
                true
            }
            _ => false,
        }
    }

    fn node_of(effect: &Effect) -> Option<NodeId> {
        effect.session().map(SessionId::node)
    }

    fn set_window_scale(&mut self, scale: usize) {
        self.window_scale = u8::try_from(scale).unwrap_or(u8::MAX);
    }

    fn visit_bodies(effects: &mut [Effect], mut visit: impl FnMut(u64, u64, &mut Bytes)) {
        for effect in effects {
            if let Effect::Deliver {
                queue, messages, ..
            } = effect
            {
                // A redelivery can have annotations that the stored message lacks.
                for delivered in messages.iter_mut().filter(|it| !it.redelivered) {
                    visit(queue.0, delivered.id.0, &mut delivered.message);
                }
            }
        }
    }

    fn encode_input(input: &Input, out: &mut SendBuffer) {
        wire::encode_input(input, out);
    }

    fn encode_effects(effects: &[Effect], out: &mut SendBuffer) -> usize {
        wire::encode_effects(effects, out)
    }

    fn decode_input(bytes: &Bytes) -> Result<Input, Malformed> {
        wire::decode_input(bytes)
    }

    fn decode_effects(bytes: &Bytes) -> Result<Vec<Effect>, Malformed> {
        wire::decode_effects(bytes)
    }
}

#[cfg(test)]
impl QueueClient {
    fn is_idle(&self) -> bool {
        self.holders.is_empty()
            && !machine::ShardClient::has_in_flight(self)
            && self.requests.is_empty()
    }
}

#[cfg(test)]
mod tests;
