//! A producer with its confirms, and a group of consumers. Most protocols need one per connection.

use warren_protocol::Properties;

use super::{ChannelInfo, Client};
use crate::endpoint::consumer::Consumers;
use crate::endpoint::context::StepContext;
use crate::endpoint::producer::confirms::ConfirmTracker;
use crate::endpoint::producer::{Producer, Publish};
use crate::exception::Exception;
use crate::shard::input::Verdict;

/// A sequence of publishes and a sequence of deliveries.
pub(crate) struct Channel {
    pub(crate) producer: Producer,
    pub(crate) consumers: Consumers,
    pub(crate) confirms: ConfirmTracker,
}

impl Channel {
    /// Opens a channel. The number 0 is reserved for the connection.
    pub(crate) fn new<P>(number: u16, client: &mut Client<P>) -> Self {
        Self {
            producer: Producer::new(number, client.incarnation()),
            consumers: Consumers::new(number, 0),
            confirms: ConfirmTracker::default(),
        }
    }

    /// Checks, routes and enqueues a message that [`Client::may_start_publish`] has let pass. `seq`
    /// is its number in [`Self::confirms`], if it needs a confirm.
    ///
    /// # Errors
    /// If the message is invalid or forbidden, or its exchange is missing. `seq` gets no result.
    #[inline]
    pub(crate) fn publish<P>(
        &mut self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        body: &[u8],
        seq: Option<u64>,
        client: &mut Client<P>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Exception> {
        let (endpoint, producer) = (&mut client.endpoint, &mut self.producer);
        let (mut publish, key) = (*publish, publish.routing_key);
        if let Some(lookups) = &client.lookups
            && endpoint.names_queue(publish.exchange, cx)
        {
            let results = &mut producer.lookups;
            results.clone_from(&lookups.results);
            publish.unreachable |= results.is_unreachable((key, properties), endpoint, cx);
        }
        endpoint.check_size(body.len() as u64)?;
        let rewritten = endpoint.validate(&publish, properties, None, cx)?;
        let rewritten = rewritten.as_deref();
        let properties = rewritten.map_or(properties, Properties::from_raw);
        producer.wants_confirms = seq.is_some();
        let routed = producer.publish(&publish, properties, body, seq, endpoint, cx)?;
        if endpoint.has_tracer() {
            let confirm = seq.map(|seq| (&mut self.confirms.spans, seq));
            endpoint.start_publish_span(&publish, (properties, body), routed, confirm);
        }
        if let Some(seq) = seq {
            self.confirms.routed(seq, routed);
        }
        Ok(())
    }

    /// Settles a delivery. Returns false if the tag is unknown or already settled.
    #[inline]
    pub(crate) fn settle<P>(
        &mut self,
        tag: u64,
        verdict: Verdict,
        client: &mut Client<P>,
        cx: &mut StepContext<'_, '_>,
    ) -> bool {
        let Some(entry) = self.consumers.unacked.take(tag) else {
            return false;
        };
        client.endpoint.settle(&entry, verdict, cx);
        client.resume_deliveries(&mut self.consumers, cx);
        true
    }

    /// Ends a consumer without waiting for its shard. Its messages are requeued without counting a
    /// failed delivery, and settling them later has no effect.
    pub(crate) fn remove_consumer<P>(
        &mut self,
        number: u32,
        client: &mut Client<P>,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.end_consumer(number, false, client, cx);
    }

    /// Like [`Self::remove_consumer`]. With `failed`, the unsettled deliveries count as failed.
    pub(crate) fn end_consumer<P>(
        &mut self,
        number: u32,
        failed: bool,
        client: &mut Client<P>,
        cx: &mut StepContext<'_, '_>,
    ) {
        client.count_undelivered_to(number);
        client.count_lost_held(&self.consumers, Some(number));
        let endpoint = &mut client.endpoint;
        self.consumers.deactivate(number, endpoint);
        endpoint.requeue_holders(&[number], self.consumers.unacked.iter(), failed, cx);
        let Some(holding) = self.consumers.remove_holder(number, endpoint) else {
            return;
        };
        if holding.has_link_credit {
            self.consumers.unacked.remove_holder(number);
        }
        endpoint.gone(holding.shard, holding.queue, number, cx.work);
        if !holding.detached {
            client.announce_consumer("consumer.deleted", &holding, cx);
        }
        client.resume_deliveries(&mut self.consumers, cx);
    }

    /// Ends the consumers. The shards requeue their messages as failed deliveries.
    pub(crate) fn release<P>(&mut self, client: &mut Client<P>, cx: &mut StepContext<'_, '_>) {
        client.count_lost_held(&self.consumers, None);
        if client.is_released() {
            client.release_consumers(cx);
        } else {
            client.announce_consumers_gone(Some(self.consumers.channel), cx);
            client.count_undelivered(Some(self.consumers.channel));
        }
        self.consumers.release(&mut client.endpoint, cx.work);
        client.endpoint.keep_counters(self.halves());
    }

    /// The producer and the consumers, with their counters brought up to date.
    pub(crate) fn halves(&mut self) -> (&mut Producer, &mut Consumers) {
        self.producer.count_confirms(self.confirms.take_positive());
        (&mut self.producer, &mut self.consumers)
    }

    pub(crate) fn info(&self) -> ChannelInfo {
        ChannelInfo {
            number: self.consumers.channel,
            incarnation: self.producer.incarnation,
            confirm: self.producer.wants_confirms,
            global_prefetch_count: self.consumers.shared_prefetch,
            messages_unacknowledged: self.consumers.unacked.len(),
            messages_unconfirmed: self.confirms.unconfirmed(),
            ..ChannelInfo::default()
        }
    }

    /// Frees spare memory.
    pub(crate) fn trim(&mut self) {
        self.consumers.unacked.trim();
        self.confirms.trim();
    }
}
