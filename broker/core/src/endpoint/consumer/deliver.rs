//! Delivers messages to a consumer: assigns delivery tags, applies the shared prefetch limit and
//! grants the shard new credit.
//!
//! Invariant: the consumers of a channel together never have more unacknowledged messages than its
//! shared prefetch limit.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use warren_protocol::{Properties, ShortStr};

use super::Consumers;
use crate::dispatch::settle::single;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::endpoint::spans::{Outcome, TracingSink};
use crate::message::{self, MessageParts};
use crate::shard::effect::{Delivered, DeliveredIter};
use crate::shard::input::{Input, Verdict};

const DELIVERY_COUNT: &str = "x-delivery-count";
const ACQUIRED_COUNT: &str = "x-acquired-count";

/// The protocol's output for deliveries.
pub(crate) trait DeliverySink {
    fn is_full(&self) -> bool;
    fn admit(&mut self, consumer_tag: &[u8], next: &Delivered) -> Admission;
    fn write(&mut self, tag: u64, consumer_tag: &[u8], delivered: &Delivered);
}

/// A protocol's decision about the next message of a consumer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Admission {
    Write,
    /// The message is written, and acknowledged without waiting for the client.
    WriteSettled,
    /// The message is not meant for this client. It is acknowledged without being written.
    Skip,
    /// This message and all later messages of the channel wait until deliveries are resumed.
    Hold,
}

/// The deliveries that wait for a channel's shared prefetch limit or for its protocol.
#[derive(Debug, Default)]
pub(crate) struct HeldDeliveries {
    /// The messages with their holder numbers, oldest first.
    pub(crate) deliveries: VecDeque<(u32, DeliveredIter)>,
    /// Whether a retry is queued.
    pub(crate) is_resuming: bool,
    /// Whether newer messages must wait too, because of an [`Admission::Hold`].
    pub(crate) stops_all: bool,
    /// The channel's next delivery tag when it was last checked for being busy.
    pub(crate) checked_tag: u64,
}

/// Why [`Consumers::deliver`] stopped.
pub(crate) enum Written {
    All,
    SinkFull,
    /// The channel's prefetch is used up.
    PrefetchReached,
    Held,
}

impl Consumers {
    /// Writes messages of one consumer until the sink is full or the prefetch limit is reached.
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        number: u32,
        messages: &mut DeliveredIter,
        sink: &mut impl DeliverySink,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> Written {
        match endpoint.has_tracer() {
            true => self.write_with_spans(number, messages, sink, endpoint, cx),
            false => self.write(number, messages, sink, endpoint, cx),
        }
    }

    #[inline(never)]
    fn write_with_spans(
        &mut self,
        number: u32,
        messages: &mut DeliveredIter,
        sink: &mut impl DeliverySink,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> Written {
        let (options, topology) = (Arc::clone(&endpoint.options), cx.env.topology);
        let (Some(tracer), Some(holding)) = (&options.tracer, endpoint.holders.get_mut(number))
        else {
            return Written::All;
        };
        let Some(queue) = topology.queue(holding.queue) else {
            return self.write(number, messages, sink, endpoint, cx);
        };
        let mut spans = std::mem::take(&mut holding.spans);
        let mut sink = TracingSink {
            sink,
            tracer: &**tracer,
            client: (&queue.vhost, endpoint.peer),
            queue: &queue.name,
            spans: &mut spans,
            is_settled: false,
        };
        let written = self.write(number, messages, &mut sink, endpoint, cx);
        match endpoint.holders.get_mut(number).filter(|it| !it.auto_ack) {
            Some(holding) => holding.spans = spans,
            None => spans.end_all(Outcome::Sent),
        }
        written
    }

    fn write(
        &mut self,
        number: u32,
        messages: &mut DeliveredIter,
        sink: &mut impl DeliverySink,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> Written {
        let (mut capacity, holder) = (self.capacity(endpoint), endpoint.holder(number));
        let Some(holding) = endpoint.holders.get_mut(number) else {
            return Written::All;
        };
        let queue = holding.queue;
        let topology = cx.env.topology;
        let traced = topology.traces().then(|| messages.as_slice().to_vec());
        let mut written = Written::All;
        let uncovered = messages.len().saturating_sub(holding.window as usize);
        let (first_tag, mut redelivered, mut settled) = (self.next_tag, 0, 0);
        while let Some(next) = messages.as_slice().first() {
            if sink.is_full() {
                written = Written::SinkFull;
                break;
            }
            if capacity == 0 && (!holding.auto_ack || holding.acks_on_write) {
                written = Written::PrefetchReached;
                break;
            }
            let admission = sink.admit(holding.tag.as_bytes(), next);
            if admission == Admission::Hold {
                written = Written::Held;
                break;
            }
            let Some(delivered) = messages.next() else {
                break;
            };
            let tag = self.next_tag;
            if !holding.auto_ack && admission == Admission::Write {
                self.unacked.push(tag, number, delivered.id);
                holding.outstanding += 1;
                capacity -= 1;
            } else if !holding.loses_unwritten() && holding.stream.is_none() {
                let ack = single(queue, holder, delivered.id, Verdict::Ack);
                endpoint.settles.add(holding.shard, ack, cx.work);
            }
            holding.window = holding.window.saturating_sub(1);
            holding.written_bytes += delivered.message.len() as u64;
            if admission == Admission::Skip {
                continue;
            }
            self.next_tag += 1;
            redelivered += u32::from(delivered.redelivered);
            settled += u32::from(admission == Admission::WriteSettled && !holding.auto_ack);
            let counted = (holding.counts && delivered.delivery_count > 0)
                .then(|| with_delivery_count(&delivered));
            let delivered = counted.unwrap_or(delivered);
            sink.write(tag, holding.tag.as_bytes(), &delivered);
        }
        let delivered = (self.next_tag - first_tag) as u32;
        holding.deliveries.add(delivered, redelivered, settled);
        if self.shared_prefetch != 0 && !holding.auto_ack {
            endpoint.holders.shared(self.channel).outstanding += delivered - settled;
        }
        if let Some(traced) = traced {
            let out = traced.len() - messages.as_slice().len();
            endpoint.trace_deliveries(self.channel, queue, &traced[..out], cx);
        }
        let excess = uncovered.saturating_sub(messages.len()) as u32;
        endpoint.give_credit(number, self.shared_prefetch, excess, cx);
        written
    }

    /// How many more messages the shared prefetch limit allows. Gets do not count. A message that
    /// is acknowledged in a transaction counts until the commit.
    #[inline]
    pub(crate) fn capacity(&self, endpoint: &mut Endpoint) -> u32 {
        if self.shared_prefetch == 0 {
            return u32::MAX;
        }
        let out = endpoint.holders.shared(self.channel).outstanding;
        u32::from(self.shared_prefetch).saturating_sub(out)
    }

    /// Grants credit to a consumer that has none, as soon as its channel can take a message.
    pub(crate) fn renew_credit(
        &mut self,
        number: u32,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        if self.capacity(endpoint) == 0 {
            endpoint.holders.await_credit(self.channel, number);
        } else if endpoint.holders.is_active(number) {
            endpoint.give_credit(number, self.shared_prefetch, 0, cx);
        }
    }

    /// Grants credit to all consumers if the shared limit has changed, and otherwise to the
    /// consumers that have settled messages. It must be called after each change of the limit.
    pub(crate) fn grant_credit(&mut self, endpoint: &mut Endpoint, cx: &mut StepContext<'_, '_>) {
        let (limit, holders) = (self.shared_prefetch, &mut endpoint.holders);
        let numbers = if std::mem::replace(&mut self.granted_for, limit) != limit {
            match limit {
                0 => holders.end_shared(self.channel),
                _ => holders.shared(self.channel).settled.clear(),
            }
            holders.of_channel(self.channel)
        } else if limit != 0 {
            Vec::from_iter(std::mem::take(&mut holders.shared(self.channel).settled))
        } else {
            return;
        };
        for number in numbers {
            if endpoint.holders.is_active(number) {
                endpoint.give_credit(number, limit, 0, cx);
            }
        }
    }
}

impl Endpoint {
    /// Grants the shard new credit once half a window is written. Under a `shared` limit, credit
    /// follows each settlement, so that no message waits here while another consumer could take it.
    /// `excess` counts the messages that were written beyond the window, because it has grown.
    #[inline]
    fn give_credit(&mut self, number: u32, shared: u16, excess: u32, cx: &mut StepContext<'_, '_>) {
        let window = self.options.window;
        let holder = self.holder(number);
        let Some(holding) = self
            .holders
            .get_mut(number)
            .filter(|it| !it.has_link_credit && !it.is_recalled)
        else {
            return;
        };
        if holding.stream.is_some() {
            return self.stream_changed(number);
        }
        let (missing, least) = if shared == 0 || holding.auto_ack {
            let missing = window.messages.saturating_sub(holding.window);
            (missing, window.messages / 2)
        } else {
            let has = holding.window.saturating_add(holding.outstanding);
            (window.message_limit(shared).saturating_sub(has), 1)
        };
        if missing < least && holding.written_bytes < window.bytes / 2 {
            return;
        }
        holding.window += missing;
        let input = Input::Credit {
            queue: holding.queue,
            holder,
            messages: missing + if shared == 0 { excess } else { 0 },
            bytes: std::mem::take(&mut holding.written_bytes),
        };
        let shard = holding.shard;
        // Settlements go first, so that a requeued message is delivered before newer messages.
        self.request(shard, input, cx.work);
    }
}

/// Adds the headers that count the deliveries and the failed deliveries of a message.
#[cold]
pub(crate) fn with_delivery_count(delivered: &Delivered) -> Delivered {
    let parts = parts(&delivered.message);
    let visible = message::visible(parts.properties);
    let known = Properties::from_raw(&visible);
    let headers = known.headers();
    let headers = headers.and_then(|headers| headers.to_field_table().ok());
    let mut headers = headers.unwrap_or_default();
    for (name, count) in counts(delivered.delivery_count) {
        if count > 0 {
            let name = ShortStr::truncated(name).to_short_string();
            headers.set(name, i64::from(count).into());
        }
    }
    let properties = known.edit().headers_from(&headers).finish();
    let parts = MessageParts {
        properties: &properties,
        ..parts
    };
    let mut message = BytesMut::with_capacity(parts.encoded_len());
    parts.encode(&mut message);
    Delivered {
        message: message.freeze(),
        ..delivered.clone()
    }
}

#[inline(always)]
pub(crate) fn parts(message: &Bytes) -> MessageParts<'_> {
    // The shard decoded the message when it was stored, so this cannot fail.
    MessageParts::decode(message).unwrap_or_default()
}

/// Splits the two counts that a shard packs into one number. A new leader knows only the failures,
/// and the message was delivered at least that often.
fn counts(both: u32) -> [(&'static str, u32); 2] {
    let (failed, acquired) = (both & 0xffff, both >> 16);
    [
        (DELIVERY_COUNT, failed),
        (ACQUIRED_COUNT, acquired.max(failed)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acquired_count_is_at_least_the_delivery_count() {
        assert_eq!(counts(2), [(DELIVERY_COUNT, 2), (ACQUIRED_COUNT, 2)]);
        let both = 5 << 16 | 2;
        assert_eq!(counts(both), [(DELIVERY_COUNT, 2), (ACQUIRED_COUNT, 5)]);
    }
}
