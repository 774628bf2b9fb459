//! Publishing: routes a validated message and writes it into the batches of its queues.
//!
//! A session calls [`Endpoint::check_size`], [`Endpoint::validate`] and [`Producer::publish`], in
//! this order. Each batch later has its outcome in an `Event::Done`.
//!
//! Invariant: the body is copied only into its batches, unless it enters a history ([`histories`]).

pub(crate) mod accounting;
pub(crate) mod confirms;
mod enqueue;
mod expiration;
pub(super) mod histories;
pub(super) mod interceptors;
pub(super) mod refusals;
pub(super) mod routing;
mod supersede;
mod validate;

use bytes::BytesMut;
use warren_protocol::Properties;

use self::accounting::Fate;
use super::Endpoint;
use super::context::StepContext;
use super::counters::ChannelCounters;
use super::flow::quotas::Stores;
use super::remote_lookup::RemoteLookups;
use crate::dispatch::reply_address::{self, ADDRESS_PREFIX, ReplyAddress};
use crate::dispatch::work::{DirectReply, Item};
use crate::exception::Exception;
use crate::message::MessageParts;

/// The address of a publish. Both names have at most 255 bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Publish<'a> {
    pub(crate) exchange: &'a [u8],
    pub(crate) routing_key: &'a [u8],
    /// The publisher wants to know if the message is unroutable.
    pub(crate) mandatory: bool,
    /// The message names a queue that may exist on an unreachable node, so it is refused.
    pub(crate) unreachable: bool,
    /// The metadata of a protocol other than AMQP 0-9-1 ([`MessageParts::native`]).
    pub(crate) native: &'a [u8],
    pub(crate) stores: Stores,
}

impl<'a> Publish<'a> {
    /// Whether this is a direct reply, which bypasses all queues.
    #[inline]
    pub(crate) fn is_reply(&self) -> bool {
        self.exchange.is_empty() && self.routing_key.starts_with(ADDRESS_PREFIX.as_bytes())
    }

    #[inline]
    pub(crate) fn parts(&self, properties: &'a [u8], body: &'a [u8]) -> MessageParts<'a> {
        MessageParts {
            exchange: self.exchange,
            routing_key: self.routing_key,
            properties,
            native: self.native,
            body,
        }
    }
}

/// The result of routing a message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PublishResult {
    /// The number of batch outcomes that the confirm waits for. With 0, it is due immediately.
    pub(crate) batches: u32,
    /// The confirm is negative.
    pub(crate) is_refused: bool,
    /// The message is mandatory and unroutable. The session reports that before the confirm.
    pub(crate) is_returned: bool,
}

/// The publishing half of a channel.
#[derive(Default)]
pub(crate) struct Producer {
    channel: u16,
    /// Distinguishes the channel from earlier channels with the same number.
    pub(crate) incarnation: u32,
    /// Whether statistics count its publishes as publishes with confirms.
    pub(crate) wants_confirms: bool,
    /// The queue counts the next copy as the message of a migration.
    pub(crate) is_migrating: bool,
    /// The number of the newest batch with one of its messages, plus one. 0 if there is none.
    pub(crate) batches_end: u64,
    pub(crate) lookups: RemoteLookups,
    pub(super) counters: Option<Box<ChannelCounters>>,
}

impl Producer {
    pub(crate) fn new(channel: u16, incarnation: u32) -> Self {
        Self {
            channel,
            incarnation,
            ..Self::default()
        }
    }

    /// Whether every publish of this channel has its outcome.
    pub(crate) fn has_published(&self, endpoint: &Endpoint) -> bool {
        self.batches_end == 0 || endpoint.publisher.is_done_through(self.batches_end - 1)
    }

    /// Routes and enqueues a validated message. `seq` is its confirm number, if it needs a confirm.
    ///
    /// # Errors
    /// 404 or 403 for the exchange, and 406 for invalid routing headers.
    #[inline(always)]
    pub(crate) fn publish(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        body: &[u8],
        seq: Option<u64>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<PublishResult, Exception> {
        let mut routed = PublishResult::default();
        if publish.is_reply() {
            routed.is_returned = self.publish_reply(publish, properties, body, endpoint, cx);
            return Ok(routed);
        }
        let vhost = cx.vhost(endpoint, publish.exchange)?;
        let mut routing = endpoint.take_routing();
        if publish.unreachable {
            match seq {
                Some(_) => routed.is_refused = true,
                None => self.lookups.count_missed(endpoint, cx),
            }
        }
        if let Err(error) = routing.route(vhost, publish, properties) {
            endpoint.put_routing(routing);
            return Err(error);
        }
        if routing.found().0.is_empty() {
            // A refused message is not reported as unroutable, because its queue may exist.
            routed.is_returned = publish.mandatory && !routed.is_refused;
            let parts = publish.parts(properties.as_bytes(), body);
            self.account(
                &parts,
                Fate::unroutable(publish, routed.is_returned),
                endpoint,
                cx,
            );
        } else {
            routed.is_returned = publish.mandatory && routing.is_history_only();
            let rewritten = routing.stored_properties(properties);
            let parts = publish.parts(rewritten.as_deref().unwrap_or(properties.as_bytes()), body);
            let (found, queues) = routing.found();
            // The other queues still get a refused message, but its confirm does not wait for them.
            let seq = seq.filter(|_| !routed.is_refused);
            let batches = self.enqueue(&parts, found, queues, seq, endpoint, cx);
            routed.batches = if routed.is_refused { 0 } else { batches };
            if !routing.histories().is_empty() {
                endpoint.watch_histories(routing.histories(), &parts, cx);
            }
        }
        endpoint.put_routing(routing);
        Ok(routed)
    }

    /// Routes by `publish`, but stores `message` with its own exchange and routing key.
    pub(crate) fn publish_copy(
        &mut self,
        publish: &Publish<'_>,
        message: &MessageParts<'_>,
        seq: u64,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<PublishResult, Exception> {
        let vhost = cx.vhost(endpoint, publish.exchange)?;
        let (mut routing, mut routed) = (endpoint.take_routing(), PublishResult::default());
        let outcome = routing.route(vhost, publish, Properties::EMPTY);
        let (found, queues) = routing.found();
        routed.is_returned = found.is_empty();
        if outcome.is_ok() && !routed.is_returned {
            self.begin_enqueue(message, found, endpoint, cx);
            routed.batches =
                self.enqueue_slow_path(message, found, queues, Some(seq), endpoint, cx);
            if !routing.histories().is_empty() {
                endpoint.watch_histories(routing.histories(), message, cx);
            }
        }
        endpoint.put_routing(routing);
        outcome.map(|()| routed)
    }

    /// Sends a direct reply to its consumer. Returns true if it is to be returned as unroutable.
    pub(crate) fn publish_reply(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        body: &[u8],
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let parts = publish.parts(properties.as_bytes(), body);
        let Some(address) = endpoint.reply_consumer(publish.routing_key, cx) else {
            self.account(
                &parts,
                Fate::unroutable(publish, publish.mandatory),
                endpoint,
                cx,
            );
            return publish.mandatory;
        };
        self.account(&parts, Fate::Reply, endpoint, cx);
        let mut message = BytesMut::with_capacity(parts.encoded_len());
        parts.encode(&mut message);
        let message = message.freeze();
        cx.work
            .items
            .push(Item::Reply(DirectReply { address, message }));
        false
    }
}

impl Endpoint {
    /// Resolves a direct reply-to name, if its consumer exists in this session's vhost.
    pub(crate) fn reply_consumer(
        &self,
        name: &[u8],
        cx: &StepContext<'_, '_>,
    ) -> Option<ReplyAddress> {
        let address = reply_address::parse_address(name)?.within(self.vhost_name());
        cx.env.replies.alive(address).then_some(address)
    }
}
