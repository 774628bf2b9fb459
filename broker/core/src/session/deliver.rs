//! Messages on their way to the client: encoded while the outbox has room, credit given back.
//!
//! Invariants:
//! - a consumer's messages are written in the order in which its shard handed them over, and
//!   nothing of it comes behind its `cancel-ok` or `basic.cancel`;
//! - what waits here is bounded by the consumers' windows (and direct replies by a byte limit);
//! - consumers of a channel with a `global` prefetch have no more than that unacknowledged, all
//!   together, and none of them is handed more than that.

use std::vec::IntoIter;

use bytes::{Bytes, BytesMut};
use warren_protocol::hot::{self, Deliver, GetOk};
use warren_protocol::methods::{BasicCancel, BasicCancelOk, BasicGetEmpty};
use warren_protocol::{Properties, ShortStr, content, limits};

use super::channel::{Channel, Wait};
use super::common::{Common, Pending, Turn};
use super::outbox::{BY_REFERENCE_BYTES, Outbox};
use super::tally::Count;
use crate::dispatch::settle::single;
use crate::ids::{QueueId, Token};
use crate::message::{self, MessageParts};
use crate::shard::effect::Delivered;
use crate::shard::input::{Input, Verdict};
use warren_cluster_core::ids::ShardId;

const DELIVERY_COUNT: &str = "x-delivery-count";
const ACQUIRED_COUNT: &str = "x-acquired-count";

/// What came of writing a batch of deliveries.
pub(super) enum Written {
    All,
    /// The outbox is full.
    OutboxFull,
    /// The channel's prefetch is used up.
    Gated,
}

impl Channel {
    /// Writes messages of one consumer while there is room.
    pub(super) fn write_messages(
        &mut self,
        number: u32,
        messages: &mut IntoIter<Delivered>,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> Written {
        let limit = common.options.outbox_bytes;
        let (mut room, holder) = (self.room(common), common.holder(number));
        let Some(holding) = common.holders.get_mut(number) else {
            return Written::All;
        };
        let queue = holding.queue;
        let traced = turn
            .env
            .topology
            .traces()
            .then(|| messages.as_slice().to_vec());
        let mut written = Written::All;
        let (first_tag, mut redelivered) = (self.next_tag, 0);
        while !messages.as_slice().is_empty() {
            if common.outbox.len() >= limit {
                written = Written::OutboxFull;
                break;
            }
            if room == 0 && (!holding.auto_ack || holding.acks_on_write) {
                written = Written::Gated;
                break;
            }
            let Some(delivered) = messages.next() else {
                break;
            };
            let tag = self.next_tag;
            self.next_tag += 1;
            if !holding.auto_ack {
                self.unacked.push(tag, number, delivered.id);
                holding.outstanding += 1;
                room -= 1;
            } else if holding.acks_on_write {
                let ack = single(queue, holder, delivered.id, Verdict::Ack);
                common.settles.add(holding.shard, ack, turn.work);
            }
            redelivered += u64::from(delivered.redelivered);
            holding.window = holding.window.saturating_sub(1);
            holding.written_bytes += delivered.message.len() as u64;
            let counted = (holding.counts && delivered.delivery_count > 0)
                .then(|| with_delivery_count(&delivered));
            let delivered = counted.unwrap_or(delivered);
            let (consumer_tag, channel) = (holding.tag.as_bytes(), self.number);
            let (outbox, frame_max) = (&mut common.outbox, common.frame_max);
            write_delivery(outbox, frame_max, channel, tag, consumer_tag, &delivered);
        }
        let count = match holding.auto_ack {
            true => Count::DeliverNoAck,
            false => Count::Deliver,
        };
        self.count_out(queue, count, self.next_tag - first_tag, redelivered);
        if let Some(traced) = traced {
            let out = traced.len() - messages.as_slice().len();
            common.trace_deliveries(self.number, queue, &traced[..out], turn);
        }
        common.give_credit(number, self.global_prefetch, turn);
        written
    }

    /// The shared limit that a consumer is under; 0 is none.
    pub(super) fn shared_limit(&self, auto_ack: bool) -> u16 {
        if auto_ack { 0 } else { self.global_prefetch }
    }

    /// How many messages more the shared limit lets the consumers have. What `basic.get` took does
    /// not count; what is acknowledged in a transaction does until the commit.
    #[inline]
    fn room(&self, common: &Common) -> u32 {
        if self.global_prefetch == 0 {
            return u32::MAX;
        }
        let holders = common.holders.iter();
        let own = holders.filter(|it| it.channel == self.number);
        let consumers = own.filter(|it| !it.tag.as_bytes().is_empty());
        let out: u32 = consumers.map(|it| it.outstanding).sum();
        u32::from(self.global_prefetch).saturating_sub(out)
    }

    /// The shared limit has changed, or messages were settled under it: gated deliveries try again,
    /// in order and before newer ones, and the shards may hand out as much as there is room for.
    pub(super) fn open_gate(&mut self, common: &mut Common, turn: &mut Turn<'_, '_>) {
        if self.room(common) > 0 {
            for pending in self.gated.drain(..).rev() {
                common.deliveries.push_front(pending);
            }
        }
        for &number in &self.consumers {
            common.give_credit(number, self.global_prefetch, turn);
        }
    }

    /// Gated messages of a consumer that is cancelled go back to their queue.
    pub(super) fn return_gated(
        &mut self,
        number: u32,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) {
        let holder = common.holder(number);
        let Some(holding) = common.holders.get(number) else {
            return;
        };
        let (queue, shard) = (holding.queue, holding.shard);
        let verdict = Verdict::Requeue { failed: false };
        self.gated.retain_mut(|pending| {
            let Pending::Messages {
                number: of,
                messages,
            } = pending
            else {
                return true;
            };
            if *of != number {
                return true;
            }
            for delivered in messages {
                let settle = single(queue, holder, delivered.id, verdict);
                common.settles.add(shard, settle, turn.work);
            }
            false
        });
    }

    /// The answer to `basic.get` has come.
    pub(super) fn got(
        &mut self,
        token: Token,
        message: Option<&Delivered>,
        ready: u64,
        common: &mut Common,
        turn: &mut Turn<'_, '_>,
    ) -> bool {
        let Some(Wait::Get {
            token: asked,
            queue,
            auto_ack,
            ..
        }) = self.wait.as_deref()
        else {
            return false;
        };
        if *asked != token {
            return false;
        }
        let (queue, auto_ack) = (*queue, *auto_ack);
        self.wait = None;
        let count = match (message, auto_ack) {
            (None, _) => Count::GetEmpty,
            (Some(_), true) => Count::GetNoAck,
            (Some(_), false) => Count::Get,
        };
        let redelivered = message.is_some_and(|it| it.redelivered);
        self.count_out(queue.id, count, 1, u64::from(redelivered));
        match message {
            None => BasicGetEmpty.encode_frame(self.number, common.out()),
            Some(delivered) => {
                let tag = self.tag();
                if !auto_ack {
                    let number = self.getter(queue, common, turn);
                    self.unacked.push(tag, number, delivered.id);
                    if let Some(holding) = common.holders.get_mut(number) {
                        holding.outstanding += 1;
                    }
                }
                let ready = u32::try_from(ready).unwrap_or(u32::MAX);
                let counted = (queue.counts && delivered.delivery_count > 0)
                    .then(|| with_delivery_count(delivered));
                let delivered = counted.as_ref().unwrap_or(delivered);
                write_get_ok(common, self.number, tag, ready, delivered);
                if turn.env.topology.traces() {
                    let delivered = std::slice::from_ref(delivered);
                    common.trace_deliveries(self.number, queue.id, delivered, turn);
                }
            }
        }
        true
    }
}

/// The message with headers that say how often it was out, and how often that has failed.
#[cold]
fn with_delivery_count(delivered: &Delivered) -> Delivered {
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

/// The two counts that a shard gives in one number. A new leader knows the failures alone, and the
/// message was out at least as often.
fn counts(both: u32) -> [(&'static str, u32); 2] {
    let (failed, acquired) = (both & 0xffff, both >> 16);
    [
        (DELIVERY_COUNT, failed),
        (ACQUIRED_COUNT, acquired.max(failed)),
    ]
}

fn parts(message: &Bytes) -> MessageParts<'_> {
    // What a shard hands out it has decoded when it was stored.
    MessageParts::decode(message).unwrap_or_default()
}

/// Writes one delivery to a consumer.
#[inline]
pub(super) fn write_delivery(
    outbox: &mut Outbox,
    frame_max: u32,
    channel: u16,
    tag: u64,
    consumer_tag: &[u8],
    delivered: &Delivered,
) {
    let parts = parts(&delivered.message);
    let visible = message::visible(parts.properties);
    let deliver = Deliver {
        consumer_tag,
        delivery_tag: tag,
        redelivered: delivered.redelivered,
        exchange: parts.exchange,
        routing_key: parts.routing_key,
    };
    let properties = Properties::from_raw(&visible);
    let out = outbox.tail();
    if parts.body.len() < BY_REFERENCE_BYTES {
        hot::encode_delivery(out, channel, &deliver, properties, parts.body, frame_max);
    } else {
        hot::encode_delivery_head(out, channel, &deliver, properties, parts.body.len());
        write_body(
            outbox,
            frame_max,
            channel,
            &delivered.message,
            parts.body.len(),
        );
    }
}

fn write_get_ok(common: &mut Common, channel: u16, tag: u64, ready: u32, delivered: &Delivered) {
    let parts = parts(&delivered.message);
    let visible = message::visible(parts.properties);
    let get_ok = GetOk {
        delivery_tag: tag,
        redelivered: delivered.redelivered,
        exchange: parts.exchange,
        routing_key: parts.routing_key,
        message_count: ready,
    };
    let frame_max = common.frame_max;
    hot::encode_get_ok(common.out(), channel, &get_ok);
    let body_bytes = parts.body.len();
    if body_bytes < BY_REFERENCE_BYTES {
        content::encode(
            common.out(),
            channel,
            Properties::from_raw(&visible),
            parts.body,
            frame_max,
        );
    } else {
        let header = content::ContentHeader {
            class_id: content::CLASS_BASIC,
            weight: 0,
            body_size: body_bytes as u64,
            properties: Properties::from_raw(&visible),
        };
        header.encode_frame(channel, common.out());
        write_body(
            &mut common.outbox,
            frame_max,
            channel,
            &delivered.message,
            body_bytes,
        );
    }
}

/// Writes the last `body_bytes` of `message` as body frames, by reference.
fn write_body(
    outbox: &mut Outbox,
    frame_max: u32,
    channel: u16,
    message: &Bytes,
    body_bytes: usize,
) {
    let start = message.len() - body_bytes;
    for frame in content::body_frames(channel, body_bytes, frame_max) {
        outbox.tail().extend_from_slice(&frame.head);
        outbox.push(message.slice(start + frame.range.start..start + frame.range.end));
        outbox.tail().extend_from_slice(&[limits::FRAME_END]);
    }
}

impl Common {
    /// Tells the shard what was written for a consumer, once that is half a window. Under a
    /// `shared` limit it is told at once what was settled: more than that limit is not to wait here
    /// while others could have it.
    #[inline]
    fn give_credit(&mut self, number: u32, shared: u16, turn: &mut Turn<'_, '_>) {
        let window = self.options.window;
        let holder = self.holder(number);
        let Some(holding) = self.holders.get_mut(number) else {
            return;
        };
        let (missing, least) = if shared == 0 || holding.auto_ack {
            let missing = window.messages.saturating_sub(holding.window);
            (missing, window.messages / 2)
        } else {
            let has = holding.window.saturating_add(holding.outstanding);
            (window.most(shared).saturating_sub(has), 1)
        };
        if missing < least && holding.written_bytes < window.bytes / 2 {
            return;
        }
        holding.window += missing;
        let input = Input::Credit {
            queue: holding.queue,
            holder,
            messages: missing,
            bytes: std::mem::take(&mut holding.written_bytes),
        };
        let shard = holding.shard;
        // Behind what was settled: what goes back to its queue is handed out before what follows
        // it.
        self.ask(shard, input, turn.work);
    }

    /// Tells the client that a consumer is no more, and forgets what nobody can settle now.
    pub(super) fn write_cancel(&mut self, channel: u16, tag: &[u8]) {
        if self.cancel_notify
            && let Ok(consumer_tag) = ShortStr::new(tag)
        {
            let cancel = BasicCancel {
                consumer_tag,
                nowait: true,
            };
            cancel.encode_frame(channel, self.out());
        }
    }

    /// Answers `basic.cancel`.
    pub(super) fn write_cancel_ok(&mut self, channel: u16, tag: &[u8]) {
        if let Ok(consumer_tag) = ShortStr::new(tag) {
            BasicCancelOk { consumer_tag }.encode_frame(channel, self.out());
        }
    }
}

/// A `basic.get` that is under way, for the shard.
pub(super) fn get_input(
    queue: QueueId,
    holder: crate::ids::Holder,
    auto_ack: bool,
    token: Token,
    shard: ShardId,
    work: &mut crate::dispatch::work::Work,
) {
    let input = Input::Get {
        queue,
        holder,
        auto_ack,
        token,
    };
    work.ask(shard, input);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_was_out_as_often_as_it_has_failed_at_least() {
        assert_eq!(counts(2), [(DELIVERY_COUNT, 2), (ACQUIRED_COUNT, 2)]);
        let both = 5 << 16 | 2;
        assert_eq!(counts(both), [(DELIVERY_COUNT, 2), (ACQUIRED_COUNT, 5)]);
    }
}
