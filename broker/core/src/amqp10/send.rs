//! Writes messages as transfer frames, within the link's credit and the session's window.
//!
//! Invariant: a session has a [`Remainder`] only while its window is closed, so the frames of two
//! deliveries are never interleaved.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use warren_cluster_core::broken;
use warren_protocol::amqp10::condition;
use warren_protocol::amqp10::frame::TransferHead;

use super::Shared;
use super::fault::Fault;
use super::link::LinkState;
use super::session::Session;
use crate::client::{Admission, Client, Encoder, Outbox};
use crate::discards::Discard;
use crate::endpoint::consumer::deliver::parts;
use crate::endpoint::counters::{Count, NO_QUEUE};
use crate::ids::MessageId;
use crate::message::amqp10::{self, History};
use crate::shard::effect::Delivered;

/// The most bytes that all [`MemoryQueue`]s of a connection hold, apart from one message.
const QUEUED_BYTES_MAX: usize = 16 << 20;
/// The memory that a queued message takes in addition to its contents.
const QUEUED_OVERHEAD_BYTES: usize = 64;

/// The unsent parts of a message that needs several frames.
pub(super) struct Remainder {
    head: TransferHead,
    parts: [Bytes; 3],
    /// No queue has the message any more.
    is_only_copy: bool,
}

impl Session {
    #[inline]
    fn begin_delivery(&mut self, handle: u32, settled: bool) -> TransferHead {
        let delivery_id = self.next_delivery as u32;
        self.next_delivery += 1;
        TransferHead {
            channel: self.channel,
            handle,
            delivery_id,
            settled,
        }
    }

    #[inline]
    fn count_frame(&mut self) {
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
        self.remote_window -= 1;
    }

    /// Drops the message that a closed window has interrupted, and counts it if it is lost.
    pub(super) fn drop_remainder(&mut self, client: &mut Client<Shared>) {
        if self.remainder.take().is_some_and(|it| it.is_only_copy) {
            client.endpoint.counters().discards[Discard::ConsumerGone] += 1;
        }
    }

    /// Whether a closed window has interrupted a message of this link.
    #[inline]
    pub(super) fn is_sending(&self, handle: u32) -> bool {
        self.remainder
            .as_ref()
            .is_some_and(|it| it.head.handle == handle)
    }

    pub(super) fn send_remainder(&mut self, frame_max: u32, outbox: &mut Outbox) {
        while self.remote_window > 0
            && let Some(remainder) = &mut self.remainder
        {
            let left: usize = remainder.parts.iter().map(Bytes::len).sum();
            let mut room = left.min(frame_max as usize - TransferHead::BYTES);
            let more = room < left;
            remainder.head.encode(outbox.tail(), room, more);
            for part in &mut remainder.parts {
                let piece = part.split_to(room.min(part.len()));
                room -= piece.len();
                outbox.append(&piece, &piece);
            }
            self.count_frame();
            if !more {
                self.remainder = None;
            }
        }
    }
}

/// Writes the deliveries of one link.
pub(super) struct TransferEncoder<'a> {
    pub(super) session: &'a mut Session,
    /// A buffer for the sections before the body.
    pub(super) sections: &'a mut BytesMut,
    pub(super) link: u16,
    pub(super) handle: u32,
    pub(super) is_settled: bool,
    pub(super) is_stream: bool,
    pub(super) frame_max: u32,
    pub(super) size_max: Option<u64>,
    pub(super) credit: u32,
    pub(super) written: u32,
    pub(super) fault: Option<Fault>,
}

impl TransferEncoder<'_> {
    /// Fills `sections`, and returns the body and the sections after it.
    #[inline]
    fn encode<'m>(&mut self, delivered: &'m Delivered) -> [&'m [u8]; 2] {
        let parts = parts(&delivered.message);
        let history = History {
            redelivered: delivered.redelivered,
            failures: delivered.delivery_count & 0xffff,
        };
        self.sections.clear();
        amqp10::encode(&parts, history, self.sections)
    }
}

impl Encoder for TransferEncoder<'_> {
    #[inline]
    fn admit(&mut self, _consumer_tag: &[u8], next: &Delivered) -> Admission {
        let has_credit = self.written < self.credit || broken!("amqp10_credit_exceeded");
        if !has_credit || self.session.remote_window == 0 {
            return Admission::Hold;
        }
        if self.size_max.is_some() {
            let [body, tail] = self.encode(next);
            let size = self.sections.len() + body.len() + tail.len();
            self.fault = check_size(size, self.size_max).err();
        }
        if self.fault.is_some() {
            Admission::Hold
        } else {
            Admission::Write
        }
    }

    #[inline]
    fn write(&mut self, outbox: &mut Outbox, tag: u64, _: &[u8], delivered: &Delivered) {
        let [body, tail] = self.encode(delivered);
        let (session, message) = (&mut *self.session, &delivered.message);
        self.written += 1;
        if !self.is_settled {
            session
                .unsettled
                .push(session.next_delivery, self.link.into(), MessageId(tag));
        }
        let head = session.begin_delivery(self.handle, self.is_settled);
        let size = self.sections.len() + body.len() + tail.len();
        if TransferHead::BYTES + size > self.frame_max as usize {
            let parts = [
                Bytes::copy_from_slice(self.sections),
                message.slice_ref(body),
                message.slice_ref(tail),
            ];
            session.remainder = Some(Box::new(Remainder {
                head,
                parts,
                is_only_copy: self.is_settled && !self.is_stream,
            }));
            return session.send_remainder(self.frame_max, outbox);
        }
        let out = outbox.tail();
        head.encode(out, size, false);
        out.extend_from_slice(self.sections);
        outbox.append(message, body);
        if !tail.is_empty() {
            outbox.append(message, tail);
        }
        session.count_frame();
    }
}

/// Checks a message against the `max-message-size` of the client's link.
pub(super) fn check_size(size: usize, max: Option<u64>) -> Result<(), Fault> {
    max.filter(|max| size as u64 > *max).map_or(Ok(()), |max| {
        let text = format!("the next message ({size} bytes) exceeds max-message-size ({max})");
        Err(Fault::new(condition::MESSAGE_SIZE_EXCEEDED, text))
    })
}

/// Converts a stored message to its sections.
pub(super) fn encode_reply(message: &Bytes) -> Bytes {
    let (parts, mut out) = (parts(message), BytesMut::with_capacity(message.len()));
    let [body, tail] = amqp10::encode(
        &parts,
        History {
            redelivered: false,
            failures: 0,
        },
        &mut out,
    );
    out.extend_from_slice(body);
    out.extend_from_slice(tail);
    out.freeze()
}

/// The encoded direct replies or management responses of a link. They are sent settled.
#[derive(Default)]
pub(super) struct MemoryQueue {
    messages: VecDeque<Bytes>,
    /// The nonce of the link's direct reply-to address. A management link has none.
    pub(super) reply_nonce: Option<u64>,
}

impl MemoryQueue {
    pub(super) fn len(&self) -> u64 {
        self.messages.len() as u64
    }

    /// # Errors
    /// If too many messages wait. The message is added anyway, and counted when the link ends.
    pub(super) fn push(&mut self, message: Bytes, shared: &mut Shared) -> Result<(), Fault> {
        let is_full = shared.queued_bytes > QUEUED_BYTES_MAX;
        shared.queued_bytes += message.len() + QUEUED_OVERHEAD_BYTES;
        self.messages.push_back(message);
        if is_full {
            let text = format!("over {QUEUED_BYTES_MAX} bytes of replies wait for link credit");
            return Err(Fault::new(condition::RESOURCE_LIMIT_EXCEEDED, text));
        }
        Ok(())
    }

    pub(super) fn send(
        &mut self,
        state: &mut LinkState,
        session: &mut Session,
        client: &mut Client<Shared>,
    ) {
        while state.credit > 0
            && session.remote_window > 0
            && let Some(message) = self.messages.pop_front()
        {
            client.wire.queued_bytes -= message.len() + QUEUED_OVERHEAD_BYTES;
            state.use_credit(1);
            if self.reply_nonce.is_some() {
                state
                    .channel
                    .consumers
                    .count_deliveries(NO_QUEUE, Count::DeliverNoAck, 1, 0);
            }
            let head = session.begin_delivery(state.handle, true);
            let parts = [message, Bytes::new(), Bytes::new()];
            session.remainder = Some(Box::new(Remainder {
                head,
                parts,
                is_only_copy: self.reply_nonce.is_some(),
            }));
            session.send_remainder(client.wire.frame_max, &mut client.outbox);
        }
    }

    pub(super) fn release(self, client: &mut Client<Shared>) {
        let sizes = self
            .messages
            .iter()
            .map(|it| it.len() + QUEUED_OVERHEAD_BYTES);
        client.wire.queued_bytes -= sizes.sum::<usize>();
        if self.reply_nonce.is_some() {
            client.wire.replies_changed = true;
            client.endpoint.counters().discards[Discard::ConsumerGone] += self.len();
        }
    }
}
