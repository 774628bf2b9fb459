//! The queue of deliveries that wait for space in the outbox, or for a limit of their channel.
//!
//! Invariants:
//! - a consumer's messages are written in the shard's order;
//! - waiting deliveries are bounded by the consumers' credit, and direct replies by a byte limit.

use bytes::Bytes;
use warren_protocol::ReplyCode;

use super::{Admission, Client, Outbox};
use crate::discards::Discard;
use crate::dispatch::reply_address::ReplyAddress;
use crate::dispatch::settle::single;
use crate::endpoint::Endpoint;
use crate::endpoint::consumer::Consumers;
use crate::endpoint::consumer::deliver::{DeliverySink, Written};
use crate::endpoint::context::StepContext;
use crate::exception::Exception;
use crate::shard::effect::{Delivered, DeliveredIter, DeliveredList};
use crate::shard::input::Verdict;

/// The connection is closed if more than this many bytes of replies wait for space in the outbox.
const REPLY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Output that must keep its order among the deliveries.
#[derive(Debug)]
pub(crate) enum Outgoing {
    /// Marks the position at which to write the channel's held deliveries.
    Resume { channel: u16 },
    Messages {
        number: u32,
        messages: DeliveredIter,
    },
    /// The shard has stopped a consumer that the client is cancelling.
    Detached { channel: u16, number: u32 },
    /// The consumer's queue was deleted.
    Cancelled { number: u32 },
    /// The shard has stopped a consumer that the server is cancelling.
    Ended { number: u32 },
    /// The shard has given up the link credit of a consumer, and has this many messages left.
    Drained { number: u32, available: u64 },
    /// The consumer has exceeded its timeout, which is in milliseconds.
    Overdue { number: u32, timeout: u64 },
    Reply {
        address: ReplyAddress,
        message: Bytes,
    },
}

/// Writes deliveries in the format of a protocol.
pub(crate) trait Encoder {
    /// Precedes each run of messages for the consumer with this number.
    #[inline(always)]
    fn begin(&mut self, _number: u32, _endpoint: &Endpoint, _cx: &StepContext<'_, '_>) {}

    /// Decides how the next message of a consumer is delivered.
    #[inline(always)]
    fn admit(&mut self, _consumer_tag: &[u8], _next: &Delivered) -> Admission {
        Admission::Write
    }

    fn write(&mut self, outbox: &mut Outbox, tag: u64, consumer_tag: &[u8], delivered: &Delivered);
}

struct OutboxSink<'a, E> {
    outbox: &'a mut Outbox,
    bytes_max: usize,
    encoder: &'a mut E,
}

impl<E: Encoder> DeliverySink for OutboxSink<'_, E> {
    #[inline(always)]
    fn is_full(&self) -> bool {
        self.outbox.len() >= self.bytes_max
    }

    #[inline(always)]
    fn admit(&mut self, consumer_tag: &[u8], next: &Delivered) -> Admission {
        self.encoder.admit(consumer_tag, next)
    }

    #[inline(always)]
    fn write(&mut self, tag: u64, consumer_tag: &[u8], delivered: &Delivered) {
        self.encoder
            .write(self.outbox, tag, consumer_tag, delivered);
    }
}

impl<P> Client<P> {
    #[inline]
    pub(super) fn queue_messages(&mut self, number: u32, messages: DeliveredList) {
        let messages = messages.into_iter();
        let pending = Outgoing::Messages { number, messages };
        self.deliveries.push_back(pending);
    }

    /// Queues a direct reply for one of the channels.
    ///
    /// # Errors
    /// If too many replies are unread. A single reply is always accepted, whatever its size.
    pub(crate) fn handle_reply(
        &mut self,
        address: ReplyAddress,
        message: Bytes,
    ) -> Result<(), Exception> {
        if !self.is_open() {
            self.endpoint.counters().discards[Discard::ConsumerGone] += 1;
            return Ok(());
        }
        let is_first = self.reply_bytes == 0;
        self.reply_bytes += message.len();
        let reply = Outgoing::Reply { address, message };
        self.deliveries.push_back(reply);
        if is_first || self.reply_bytes <= REPLY_BYTES_MAX {
            return Ok(());
        }
        let text = format!("unread direct replies exceed {REPLY_BYTES_MAX} bytes");
        Err(Exception::new(ReplyCode::ResourceError, text))
    }

    /// Takes the next entry of the queue, if the outbox has space for it.
    #[inline]
    pub(super) fn next_outgoing(&mut self) -> Option<Outgoing> {
        if !self.has_room() {
            return None;
        }
        match self.deliveries.front()? {
            // The end of the connection requeues or counts these messages.
            Outgoing::Messages { .. } | Outgoing::Resume { .. } | Outgoing::Reply { .. }
                if self.outbox.is_closed() =>
            {
                return None;
            }
            Outgoing::Reply { message, .. } => self.reply_bytes -= message.len(),
            _ => {}
        }
        self.deliveries.pop_front()
    }

    /// Writes the messages of an [`Outgoing::Messages`], and keeps those that have to wait.
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        consumers: &mut Consumers,
        number: u32,
        mut messages: DeliveredIter,
        encoder: &mut impl Encoder,
        cx: &mut StepContext<'_, '_>,
    ) {
        let written = match &consumers.held {
            Some(held) if held.stops_all => Written::Held,
            _ => self.write_messages(consumers, number, &mut messages, encoder, cx),
        };
        match written {
            Written::All => {}
            Written::SinkFull => {
                let rest = Outgoing::Messages { number, messages };
                self.deliveries.push_front(rest);
            }
            Written::PrefetchReached | Written::Held => {
                let held = consumers.held.get_or_insert_default();
                held.stops_all |= matches!(written, Written::Held);
                held.deliveries.push_back((number, messages));
                if matches!(written, Written::PrefetchReached) {
                    self.watch_busy_channels(cx.now);
                }
            }
        }
    }

    fn write_messages(
        &mut self,
        consumers: &mut Consumers,
        number: u32,
        messages: &mut DeliveredIter,
        encoder: &mut impl Encoder,
        cx: &mut StepContext<'_, '_>,
    ) -> Written {
        encoder.begin(number, &self.endpoint, cx);
        let mut sink = OutboxSink {
            outbox: &mut self.outbox,
            bytes_max: self.options.outbox_bytes,
            encoder,
        };
        consumers.deliver(number, messages, &mut sink, &mut self.endpoint, cx)
    }

    /// Retries the channel's held deliveries, before newer deliveries.
    pub(crate) fn resume_deliveries(
        &mut self,
        consumers: &mut Consumers,
        cx: &mut StepContext<'_, '_>,
    ) {
        if consumers.held.as_ref().is_some_and(|it| !it.is_resuming)
            && consumers.capacity(&mut self.endpoint) > 0
            && let Some(held) = &mut consumers.held
        {
            held.is_resuming = true;
            let channel = consumers.channel;
            self.deliveries.push_front(Outgoing::Resume { channel });
        }
        consumers.grant_credit(&mut self.endpoint, cx);
    }

    /// Writes as many held deliveries as the channel and the outbox allow. The others stay in
    /// place, so the cost of an acknowledgement does not depend on their number.
    pub(crate) fn deliver_held(
        &mut self,
        consumers: &mut Consumers,
        encoder: &mut impl Encoder,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Some(mut held) = consumers.held.take() else {
            return;
        };
        while let Some((number, messages)) = held.deliveries.front_mut() {
            match self.write_messages(consumers, *number, messages, encoder, cx) {
                Written::All => {
                    held.deliveries.pop_front();
                }
                Written::SinkFull => {
                    let channel = consumers.channel;
                    self.deliveries.push_front(Outgoing::Resume { channel });
                    break;
                }
                written @ (Written::PrefetchReached | Written::Held) => {
                    held.stops_all |= matches!(written, Written::Held);
                    held.is_resuming = false;
                    break;
                }
            }
        }
        if !held.deliveries.is_empty() {
            consumers.held = Some(held);
        }
    }

    /// Requeues the held deliveries of a consumer that is being cancelled.
    pub(crate) fn requeue_held(
        &mut self,
        consumers: &mut Consumers,
        number: u32,
        cx: &mut StepContext<'_, '_>,
    ) {
        let endpoint = &mut self.endpoint;
        let (Some(holding), Some(held)) = (endpoint.holders.get(number), &mut consumers.held)
        else {
            return;
        };
        let (queue, shard, holder) = (holding.queue, holding.shard, endpoint.holder(number));
        held.deliveries.retain_mut(|(of, messages)| {
            if *of == number {
                for delivered in messages {
                    let settle = single(queue, holder, delivered.id, Verdict::Unsent);
                    endpoint.settles.add(shard, settle, cx.work);
                }
            }
            *of != number
        });
    }

    /// Counts unwritten deliveries that will not be requeued, for a closing channel or for all.
    pub(crate) fn count_undelivered(&mut self, channel: Option<u16>) {
        let lost = self.deliveries.iter().map(|pending| match pending {
            Outgoing::Messages { number, messages } => {
                let holding = self.endpoint.holders.get(*number);
                let holding = holding.filter(|it| channel.is_none_or(|of| of == it.channel));
                u64::from(holding.is_some_and(|it| it.loses_unwritten())) * messages.len() as u64
            }
            // A reply for a closed channel is counted when it reaches the front of the queue.
            Outgoing::Reply { .. } => u64::from(channel.is_none()),
            _ => 0,
        });
        let lost: u64 = lost.sum();
        self.endpoint.counters().discards[Discard::ConsumerGone] += lost;
    }

    /// Counts the queued messages of one consumer that will not be requeued.
    pub(super) fn count_undelivered_to(&mut self, consumer: u32) {
        let holding = self.endpoint.holders.get(consumer);
        if holding.is_some_and(|it| it.loses_unwritten()) {
            let lost = self.deliveries.iter().map(|pending| match pending {
                Outgoing::Messages { number, messages } if *number == consumer => messages.len(),
                _ => 0,
            });
            self.endpoint.counters().discards[Discard::ConsumerGone] += lost.sum::<usize>() as u64;
        }
    }

    /// Counts the held messages that will not be requeued, for one consumer or for all.
    pub(super) fn count_lost_held(&mut self, consumers: &Consumers, consumer: Option<u32>) {
        for (number, messages) in consumers.held.iter().flat_map(|it| &it.deliveries) {
            let holding = self.endpoint.holders.get(*number);
            if consumer.is_none_or(|it| it == *number)
                && holding.is_some_and(|it| it.loses_unwritten())
            {
                self.endpoint.counters().discards[Discard::ConsumerGone] += messages.len() as u64;
            }
        }
    }
}
