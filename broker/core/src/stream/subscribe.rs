//! Starts and ends subscriptions, and passes them the answers of their shards.
//!
//! Invariant: the response to `Subscribe` follows the seek, or the entry into the group. A message
//! that is published after a response to `next` is therefore delivered.

use bytes::Bytes;
use warren_protocol::Table;
use warren_protocol::stream::{Code, OffsetSpec};

use super::StreamSession;
use super::connect::{property, table_of};
use super::deadlines::Awaited;
use super::deliver::Reader;
use super::groups::Lease;
use super::requests::ask;
use super::respond::{Request, Stop, require};
use crate::auth::access::Access;
use crate::client::SubscriptionInfo;
use crate::definitions::limits::NAME_BYTES_MAX;
use crate::endpoint::context::StepContext;
use crate::endpoint::permissions::FoundQueue;
use crate::ids::{QueueId, Token};
use crate::shard::stream::{Filter, Membership, Role, StreamAnswer, StreamRequest};

/// The maximum size of a subscription's properties, because every read repeats its filter values.
const PROPERTIES_BYTES_MAX: usize = 64 << 10;

pub(super) struct Subscription {
    pub(super) queue: FoundQueue,
    stream: Box<str>,
    /// The consumer's holder number.
    pub(super) number: u32,
    /// The `Subscribe` request, until it has its response.
    pub(super) request: Option<Request>,
    /// The token of the attach request, and later of the request for a new role.
    pub(super) awaited: Option<Token>,
    pub(super) membership: Option<Membership>,
    pub(super) lease: Lease,
    pub(super) reader: Reader,
}

impl Subscription {
    pub(super) fn info(&self, id: u8) -> SubscriptionInfo {
        let role = self.membership.as_ref().map(|it| it.known);
        self.reader
            .info(id, role.map(|it| matches!(it, Role::Active(_))))
    }
}

fn filter(properties: &[(&str, &str)]) -> Option<Filter> {
    let values = properties.iter().filter(|it| it.0.starts_with("filter."));
    let values = Vec::from_iter(values.map(|it| Bytes::copy_from_slice(it.1.as_bytes())));
    let matches_unfiltered = property(properties, "match-unfiltered") == Some("true");
    (!values.is_empty()).then(|| Filter::new(values, matches_unfiltered))
}

impl StreamSession {
    pub(super) fn subscribe(
        &mut self,
        request: Request,
        (id, stream): (u8, &str),
        (start, credit): (OffsetSpec, u16),
        properties: &[(&str, &str)],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let queue = self.available_stream(Access::Read, stream, cx)?;
        self.claim_subscription_id(id, queue.id, cx)?;
        let table = table_of(properties);
        require(start != OffsetSpec::None && table.len() <= PROPERTIES_BYTES_MAX)?;
        let membership = self.membership(stream, properties, cx)?;
        let endpoint = &mut self.client.endpoint;
        let tag = format!("stream.subid-{id}");
        let consumers = &mut self.channel.consumers;
        let (number, token) = consumers.attach_reader(queue, tag.as_bytes(), endpoint, cx.work);
        endpoint
            .holders
            .keep_arguments(number, Table::from_raw(&table));
        let filter = filter(properties).map(|it| it.filling_gaps(self.has_published_chunks(cx)));
        let mut reader = Reader::new((queue, number), start, credit, filter);
        if self.handshake.knows_deliver_v2 {
            reader.track_end(cx.now);
        }
        let subscription = Subscription {
            queue,
            stream: stream.into(),
            number,
            request: Some(request),
            awaited: Some(token),
            membership,
            lease: Lease::default(),
            reader,
        };
        self.subscriptions.insert(id, Box::new(subscription));
        self.set_deadline(Awaited::Subscription(id, number), cx.now);
        Ok(())
    }

    /// Refuses an id that is in use. The Java client sends a request that times out three times,
    /// and forgets the id after an error. A repeat therefore also ends a group's member, which
    /// could otherwise become active and stop its group.
    fn claim_subscription_id(
        &mut self,
        id: u8,
        queue: QueueId,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let code = match self.subscriptions.get(&id) {
            Some(it) if it.membership.is_some() && it.queue.id == queue => {
                self.remove_subscription(id, Code::STREAM_UNAVAILABLE, cx);
                self.repeated_member = Some((id, queue));
                Code::STREAM_UNAVAILABLE
            }
            Some(_) => Code::SUBSCRIPTION_EXISTS,
            None if self.repeated_member.take() == Some((id, queue)) => Code::STREAM_UNAVAILABLE,
            None => return Ok(()),
        };
        Err(Stop::Refused(code))
    }

    fn membership(
        &self,
        stream: &str,
        properties: &[(&str, &str)],
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Option<Membership>, Stop> {
        if property(properties, "single-active-consumer") != Some("true") {
            return Ok(None);
        }
        let name = property(properties, "name").unwrap_or_default();
        require((1..=NAME_BYTES_MAX).contains(&name.len()))?;
        let partitions =
            property(properties, "super-stream").and_then(|it| self.partitions(it, cx).ok());
        let partitions = partitions.unwrap_or_default();
        let partition = partitions
            .iter()
            .position(|it| *it.stream == *stream.as_bytes());
        Ok(Some(Membership {
            group: Bytes::copy_from_slice(name.as_bytes()),
            partition: partition.unwrap_or(0) as u32,
            known: Role::Outside,
        }))
    }

    pub(super) fn attached(
        &mut self,
        token: Token,
        is_attached: bool,
        cx: &mut StepContext<'_, '_>,
    ) {
        let found = self
            .subscriptions
            .iter_mut()
            .find(|it| it.1.awaited == Some(token));
        let Some((&id, subscription)) = found else {
            return;
        };
        if !is_attached {
            self.remove_subscription(id, Code::NO_STREAM, cx);
            return;
        }
        subscription.awaited = None;
        self.client.consumer_started(subscription.number, cx);
        if subscription.membership.is_some() {
            self.await_role(id, cx);
        } else {
            subscription
                .reader
                .seek(OffsetSpec::None, &mut self.client.endpoint, cx);
        }
    }

    /// Reports the role that a group's member has assumed, and waits for its next one.
    pub(super) fn await_role(&mut self, id: u8, cx: &mut StepContext<'_, '_>) {
        if let Some(it) = self.subscriptions.get_mut(&id)
            && let Some(request) = it.membership.clone().map(StreamRequest::AwaitRole)
        {
            it.awaited = Some(ask(
                &mut self.client.endpoint,
                (it.queue, it.number),
                request,
                cx,
            ));
            // A page may have waited for the request that this one follows.
            it.lease.requested_at = None;
            self.mark_ready(id);
        }
    }

    pub(super) fn handle_consumer_answer(
        &mut self,
        token: Token,
        answer: StreamAnswer,
        cx: &mut StepContext<'_, '_>,
    ) {
        let mut all = self.subscriptions.iter_mut();
        let found = all.find(|(_, it)| it.awaited == Some(token) || it.reader.awaits(token));
        let Some((&id, subscription)) = found else {
            return;
        };
        let queue = subscription.queue.id;
        subscription.awaited.take_if(|it| *it == token);
        match answer {
            StreamAnswer::TooManyMembers if subscription.request.is_some() => {
                self.remove_subscription(id, Code::PRECONDITION_FAILED, cx);
            }
            StreamAnswer::Gone | StreamAnswer::TooManyMembers => self.end_stream(queue, cx),
            StreamAnswer::Corrupt { .. } => self.close_for(queue, &answer, cx),
            StreamAnswer::Unchanged => self.await_role(id, cx),
            StreamAnswer::Role(role) => {
                self.answer_subscribe(id, Code::OK);
                self.assume_role(id, role, cx);
            }
            answer => {
                if subscription.reader.handle_answer(token, answer) {
                    self.answer_subscribe(id, Code::OK);
                    self.mark_ready(id);
                }
            }
        }
    }

    /// Responds to `Subscribe`, unless that has happened.
    fn answer_subscribe(&mut self, id: u8, code: Code) {
        if let Some(request) = self
            .subscriptions
            .get_mut(&id)
            .and_then(|it| it.request.take())
        {
            self.respond(request, code);
        }
    }

    pub(super) fn unsubscribe(
        &mut self,
        request: Request,
        id: u8,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let removed = self.remove_subscription(id, Code::OK, cx);
        removed.ok_or(Stop::Refused(Code::NO_SUBSCRIPTION))?;
        self.respond(request, Code::OK);
        Ok(())
    }

    /// Returns the name of the stream. An unanswered `Subscribe` gets `code`.
    pub(super) fn remove_subscription(
        &mut self,
        id: u8,
        code: Code,
        cx: &mut StepContext<'_, '_>,
    ) -> Option<Box<str>> {
        self.answer_subscribe(id, code);
        let subscription = self.subscriptions.remove(&id)?;
        self.updates.retain(|_, it| it.1 != id);
        self.channel
            .remove_consumer(subscription.number, &mut self.client, cx);
        Some(subscription.stream)
    }
}
