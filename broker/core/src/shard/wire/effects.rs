//! Encodes the effects for the sessions of another node.
//!
//! One message can contain several effects in sequence. A delivery with the
//! same contents as the previous delivery then omits them, so the consumers of a broadcast share
//! one body on the link and in the receiver's memory.

use bytes::{BufMut, Bytes};
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;
use warren_cluster_core::send_buffer::{SendBuffer, detached};

use super::{
    GROUPS, MQTT, STREAM, flag, groups, holder, messages, mqtt, put_count, put_holder,
    put_requester, requester, stream,
};
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};
use crate::shard::effect::{Delivered, DeliveredList, Effect, Refusal, Reply};

const DELIVER: u8 = 1;
const GET_RESULT: u8 = 2;
const ATTACHED: u8 = 3;
const REFUSED: u8 = 4;
const DETACHED: u8 = 5;
const CANCELLED: u8 = 6;
const SETTLED: u8 = 7;
const REPLY: u8 = 8;
/// The tag of `Effect::ConsumerTimeout`. All nodes can read it, because only queues with options
/// emit it.
const OVERDUE: u8 = 9;
/// The tag of a delivery that has the same contents as the previous one.
const DELIVER_SAME: u8 = 10;

/// The size of a peer message from which no further deliveries are packed into it.
const PACKED_BYTES: usize = 64 << 10;

/// Appends one or more of the first `effects`, and returns their number.
///
/// # Panics
/// If an effect is not for a session.
pub fn encode_effects(effects: &[Effect], out: &mut SendBuffer) -> usize {
    let first = effects.first().map_or(&[][..], Effect::deliveries);
    let lengths = first.iter().map(|it| it.message.len());
    // One allocation then suffices for a single delivery, and for those of a broadcast.
    out.reserve(
        lengths.chain(effects.iter().map(|_| HOLDER_BYTES)),
        DELIVERED_HEAD_BYTES,
    );
    let mut previous = None;
    for (count, effect) in effects.iter().enumerate() {
        match effect {
            Effect::Deliver {
                session,
                number,
                queue,
                messages,
            } if previous.is_some_and(|it| effect.repeats(it)) => {
                let out = out.open();
                put_for_holder(DELIVER_SAME, *queue, holder_of(*session, *number), out);
                messages.iter().for_each(|it| put_delivered_head(it, out));
            }
            _ if count > 0 && out.len() >= PACKED_BYTES => return count,
            _ => encode_effect(effect, out),
        }
        if matches!(effect, Effect::Deliver { .. }) {
            previous = Some(effect);
        }
    }
    effects.len()
}

fn encode_effect(effect: &Effect, out: &mut SendBuffer) {
    let head = out.open();
    match effect {
        Effect::Deliver {
            session,
            number,
            queue,
            messages,
        } => {
            put_for_holder(DELIVER, *queue, holder_of(*session, *number), head);
            put_count(messages.len(), head);
            put_all_delivered(messages, out);
        }
        Effect::GetResult {
            session,
            token,
            message,
            ready,
        } => {
            head.put_u8(GET_RESULT);
            put_requester(*session, *token, head);
            head.put_u64_le(*ready);
            head.put_u8(u8::from(message.is_some()));
            if let Some(message) = message {
                put_delivered(message, out);
            }
        }
        Effect::Attached { session, token } => put_answer(ATTACHED, *session, *token, head),
        Effect::Detached { session, token } => put_answer(DETACHED, *session, *token, head),
        Effect::Settled { session, token } => put_answer(SETTLED, *session, *token, head),
        Effect::Refused {
            session,
            token,
            refusal,
        } => {
            put_answer(REFUSED, *session, *token, head);
            head.put_u8(u8::from(*refusal == Refusal::ExclusiveUse));
        }
        Effect::Cancelled {
            session,
            number,
            queue,
        } => put_for_holder(CANCELLED, *queue, holder_of(*session, *number), head),
        Effect::ConsumerTimeout {
            session,
            number,
            queue,
            timeout,
        } => {
            put_for_holder(OVERDUE, *queue, holder_of(*session, *number), head);
            head.put_u64_le(*timeout);
        }
        Effect::Reply {
            requester,
            token,
            reply,
        } => {
            put_answer(REPLY, *requester, *token, head);
            put_reply(reply, out);
        }
        Effect::Closed { .. }
        | Effect::Dropped { .. }
        | Effect::Outdated { .. }
        | Effect::RouteRequest(_)
        | Effect::CatchUp { .. }
        | Effect::DeadLetters { .. }
        | Effect::StoredInHistory { .. }
        | Effect::Copies { .. } => unreachable!("handled by the leader's own node"),
    }
}

/// Appends the start of an effect for a holder.
fn put_for_holder(kind: u8, queue: QueueId, holder: Holder, out: &mut impl BufMut) {
    out.put_u8(kind);
    put_holder(queue, holder, out);
}

fn put_answer(kind: u8, session: SessionId, token: Token, out: &mut impl BufMut) {
    out.put_u8(kind);
    put_requester(session, token, out);
}

fn holder_of(session: SessionId, number: u32) -> Holder {
    Holder { session, number }
}

/// The number of bytes that precede the messages for one holder.
const HOLDER_BYTES: usize = 25;
/// The number of bytes that precede a delivered message.
const DELIVERED_HEAD_BYTES: usize = 17;

fn put_all_delivered(messages: &[Delivered], out: &mut SendBuffer) {
    let lengths = messages.iter().map(|it| it.message.len());
    out.reserve(lengths, DELIVERED_HEAD_BYTES);
    messages
        .iter()
        .for_each(|message| put_delivered(message, out));
}

fn put_delivered_head(message: &Delivered, out: &mut impl BufMut) {
    out.put_u64_le(message.id.0);
    out.put_u8(u8::from(message.redelivered));
    out.put_u32_le(message.delivery_count);
}

fn put_delivered(message: &Delivered, out: &mut SendBuffer) {
    put_delivered_head(message, out.open());
    put_count(message.message.len(), out.open());
    out.attach(&message.message);
}

fn put_reply(reply: &Reply, buffer: &mut SendBuffer) {
    let out = buffer.open();
    match reply {
        Reply::NoQueue => out.put_u8(0),
        Reply::Counts {
            ready,
            unacked,
            consumers,
        } => {
            out.put_u8(1);
            out.put_u64_le(*ready);
            out.put_u64_le(*unacked);
            out.put_u32_le(*consumers);
        }
        Reply::Purged { messages } => {
            out.put_u8(2);
            out.put_u64_le(*messages);
        }
        Reply::Closed { messages } => {
            out.put_u8(3);
            out.put_u64_le(*messages);
        }
        Reply::Pending { messages, bytes } => {
            out.put_u8(8);
            out.put_u64_le(*messages);
            out.put_u64_le(*bytes);
        }
        Reply::InUse => out.put_u8(4),
        Reply::NotEmpty => out.put_u8(5),
        Reply::Recalled => out.put_u8(6),
        Reply::Groups(report) => groups::put_report(report, out),
        Reply::Backup(_) => out.put_u8(10),
        Reply::Messages(page) => {
            out.put_u8(if messages::has_contents(page) { 9 } else { 7 });
            messages::put_page(page, out);
        }
        Reply::Mqtt(reply) => {
            out.put_u8(MQTT);
            mqtt::put_reply(reply, buffer);
        }
        Reply::Stream(reply) => {
            out.put_u8(STREAM);
            stream::put_reply(reply, buffer);
        }
    }
    messages::put_contents(reply, buffer);
}

/// Reads the effects of one message. A body is copied unless it is a large part of the message.
///
/// # Errors
/// If no node of this version sends such bytes.
pub fn decode_effects(bytes: &Bytes) -> Result<Vec<Effect>, Malformed> {
    let mut reader = Reader::new("effect from another node", bytes);
    let (mut effects, mut previous) = (Vec::<Effect>::new(), None::<usize>);
    while effects.is_empty() || !reader.is_empty() {
        let effect = match (reader.u8()?, previous) {
            (DELIVER_SAME, Some(at)) => read_same(&mut reader, effects[at].deliveries())?,
            (kind, _) => read_effect(kind, &mut reader, bytes)?,
        };
        if matches!(effect, Effect::Deliver { .. }) {
            previous = Some(effects.len());
        }
        effects.push(effect);
    }
    Ok(effects)
}

fn read_same(reader: &mut Reader<'_>, previous: &[Delivered]) -> Result<Effect, Malformed> {
    let (queue, Holder { session, number }) = holder(reader)?;
    let mut messages = DeliveredList::from(previous);
    for message in &mut messages {
        (message.id, message.redelivered, message.delivery_count) = delivered_head(reader)?;
    }
    Ok(Effect::Deliver {
        session,
        number,
        queue,
        messages,
    })
}

fn delivered_head(reader: &mut Reader<'_>) -> Result<(MessageId, bool, u32), Malformed> {
    Ok((MessageId(reader.u64()?), flag(reader)?, reader.u32()?))
}

fn read_effect(kind: u8, reader: &mut Reader<'_>, whole: &Bytes) -> Result<Effect, Malformed> {
    Ok(match kind {
        DELIVER | CANCELLED => {
            let (queue, holder) = holder(reader)?;
            let Holder { session, number } = holder;
            if kind == CANCELLED {
                return Ok(Effect::Cancelled {
                    session,
                    number,
                    queue,
                });
            }
            let count = reader.u32()? as usize;
            let possible = (whole.len() - reader.position()) / DELIVERED_HEAD_BYTES;
            let mut messages = DeliveredList::with_capacity(count.min(possible));
            for _ in 0..count {
                messages.push(delivered(reader, whole)?);
            }
            Effect::Deliver {
                session,
                number,
                queue,
                messages,
            }
        }
        OVERDUE => {
            let (queue, holder) = holder(reader)?;
            Effect::ConsumerTimeout {
                session: holder.session,
                number: holder.number,
                queue,
                timeout: reader.u64()?,
            }
        }
        GET_RESULT..=REPLY => {
            let (session, token) = requester(reader)?;
            answer(kind, session, token, reader, whole)?
        }
        _ => return Err(reader.malformed("unknown kind")),
    })
}

fn answer(
    kind: u8,
    session: SessionId,
    token: Token,
    reader: &mut Reader<'_>,
    whole: &Bytes,
) -> Result<Effect, Malformed> {
    Ok(match kind {
        GET_RESULT => {
            let ready = reader.u64()?;
            let has_one = flag(reader)?;
            let message = has_one.then(|| delivered(reader, whole)).transpose()?;
            Effect::GetResult {
                session,
                token,
                message,
                ready,
            }
        }
        ATTACHED => Effect::Attached { session, token },
        REFUSED => {
            let refusal = match reader.u8()? {
                0 => Refusal::NoQueue,
                1 => Refusal::ExclusiveUse,
                _ => return Err(reader.malformed("unknown refusal")),
            };
            Effect::Refused {
                session,
                token,
                refusal,
            }
        }
        DETACHED => Effect::Detached { session, token },
        SETTLED => Effect::Settled { session, token },
        _ => Effect::Reply {
            requester: session,
            token,
            reply: reply(reader, whole)?,
        },
    })
}

fn delivered(reader: &mut Reader<'_>, whole: &Bytes) -> Result<Delivered, Malformed> {
    let (id, redelivered, delivery_count) = delivered_head(reader)?;
    let len = reader.u32()? as usize;
    let message = reader.take(len)?;
    Ok(Delivered {
        id,
        redelivered,
        delivery_count,
        message: detached(whole.slice_ref(message), whole.len()),
    })
}

fn reply(reader: &mut Reader<'_>, whole: &Bytes) -> Result<Reply, Malformed> {
    Ok(match reader.u8()? {
        0 => Reply::NoQueue,
        1 => Reply::Counts {
            ready: reader.u64()?,
            unacked: reader.u64()?,
            consumers: reader.u32()?,
        },
        2 => Reply::Purged {
            messages: reader.u64()?,
        },
        3 => Reply::Closed {
            messages: reader.u64()?,
        },
        4 => Reply::InUse,
        5 => Reply::NotEmpty,
        6 => Reply::Recalled,
        7 => Reply::Messages(Box::new(messages::page(reader)?)),
        8 => Reply::Pending {
            messages: reader.u64()?,
            bytes: reader.u64()?,
        },
        9 => Reply::Messages(Box::new(messages::page_with_contents(reader, whole)?)),
        10 => Reply::Backup(Box::new(crate::shard::backup::wire::response(
            reader, whole,
        )?)),
        GROUPS => Reply::Groups(Box::new(groups::report(reader)?)),
        MQTT => Reply::Mqtt(Box::new(mqtt::read_reply(reader)?)),
        STREAM => Reply::Stream(Box::new(stream::read_reply(reader, whole)?)),
        _ => return Err(reader.malformed("unknown reply")),
    })
}
