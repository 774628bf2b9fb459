//! Encodes MQTT requests and replies for other nodes. The log has requests in the same form.
//!
//! Numbers are little endian. Lists and bytes follow their length u32, and an absent id is 0.

use bytes::{BufMut, Bytes};
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;
use warren_cluster_core::send_buffer::SendBuffer;

use super::{
    ConnectRequest, Connected, EndReason, MqttInput, MqttReply, MqttRequest, Owner, PacketStep,
    RetainedDelivery, UnsentRetained, Will, wire_inspect,
};
use crate::ids::{MessageId, QueueId, Token};
use crate::shard::wire::{flag, put_count, put_name as put_bytes};

const CONNECT: u8 = 1;
const WATCH: u8 = 2;
const ADOPT: u8 = 3;
const UPDATE: u8 = 4;
const FLUSH: u8 = 5;
const READ_RETAINED: u8 = 6;
const DISCONNECT: u8 = 7;
const DESCRIBE: u8 = 8;
const GET_NEXT_ID: u8 = 9;
const CHECK_QUOTA: u8 = 10;
const CANCEL_WILL: u8 = 11;
const INSPECT: u8 = 12;
const EVICT: u8 = 13;
const GET_LIFETIMES: u8 = 14;

const RELEASED: u8 = 1;
const SENDING: u8 = 2;
const RECEIVED: u8 = 3;
const COMPLETED: u8 = 4;
const SENDING_RETAINED: u8 = 5;
const REBINDING: u8 = 6;
const UNSENT: u8 = 7;
const SENT_UP_TO: u8 = 8;

const TICKET: u8 = 1;
const CONNECTED: u8 = 2;
const DONE: u8 = 3;
const RETAINED: u8 = 4;
const TAKEN_OVER: u8 = 5;
const LOST: u8 = 6;
const FULL: u8 = 7;
const NEXT_ID: u8 = 8;
const FITS: u8 = 9;
const LISTING: u8 = 10;
const EVICTED: u8 = 11;
const LIFETIMES: u8 = 12;

pub(in crate::shard) fn put_input(input: &MqttInput, out: &mut impl BufMut) {
    out.put_u64_le(input.store.0);
    input.owner.encode(out);
    out.put_u64_le(input.token.0);
    match &input.request {
        MqttRequest::Connect(connect) => put_connect(connect, out),
        MqttRequest::Watch => out.put_u8(WATCH),
        MqttRequest::Describe => out.put_u8(DESCRIBE),
        MqttRequest::NextId => out.put_u8(GET_NEXT_ID),
        MqttRequest::Lifetimes(first) => {
            out.put_u8(GET_LIFETIMES);
            out.put_u64_le(first.0);
        }
        MqttRequest::CheckQuota { topic, size } => {
            out.put_u8(CHECK_QUOTA);
            put_bytes(topic, out);
            out.put_u64_le(*size);
        }
        MqttRequest::CancelWill { client_id, ticket } => {
            out.put_u8(CANCEL_WILL);
            put_bytes(client_id, out);
            out.put_u64_le(*ticket);
        }
        MqttRequest::Inspect(query) => {
            out.put_u8(INSPECT);
            wire_inspect::put_query(query, out);
        }
        MqttRequest::Evict {
            client_id,
            ticket,
            ends_session,
        } => {
            out.put_slice(&[EVICT, u8::from(*ends_session)]);
            put_bytes(client_id, out);
            out.put_u64_le(*ticket);
        }
        MqttRequest::Adopt { queue, client_id } => {
            out.put_u8(ADOPT);
            out.put_u64_le(queue.0);
            put_bytes(client_id, out);
        }
        MqttRequest::Update(steps) => {
            out.put_u8(UPDATE);
            put_count(steps.len(), out);
            steps.iter().for_each(|step| put_step(step, out));
        }
        MqttRequest::Flush { publisher } => {
            out.put_u8(FLUSH);
            out.put_u64_le(*publisher);
        }
        MqttRequest::ReadRetained {
            filter,
            after,
            live_from,
        } => {
            out.put_u8(READ_RETAINED);
            put_bytes(filter, out);
            put_bytes(after, out);
            out.put_u64_le(live_from.unwrap_or(0));
        }
        MqttRequest::Disconnect {
            publishes_will,
            record,
        } => {
            out.put_slice(&[DISCONNECT, u8::from(*publishes_will)]);
            put_bytes(record, out);
        }
    }
}

fn put_connect(connect: &ConnectRequest, out: &mut impl BufMut) {
    out.put_u8(CONNECT);
    out.put_u64_le(connect.ticket);
    out.put_u8(u8::from(connect.clean_start));
    put_bytes(&connect.record, out);
    out.put_u8(u8::from(connect.will.is_some()));
    if let Some(will) = &connect.will {
        out.put_u32_le(will.delay);
        put_bytes(&will.message, out);
    }
}

fn put_step(step: &PacketStep, out: &mut impl BufMut) {
    let (tag, id) = match *step {
        PacketStep::SendingRetained(ref delivery) => {
            out.put_u8(SENDING_RETAINED);
            return delivery.encode(out);
        }
        PacketStep::Rebinding(has_begun) => return out.put_slice(&[REBINDING, has_begun.into()]),
        PacketStep::Unsent(ref unsent) => {
            out.put_u8(UNSENT);
            return unsent.encode(out);
        }
        PacketStep::SentUpTo(filter, ref topic) => {
            out.put_u8(SENT_UP_TO);
            out.put_u32_le(filter);
            return put_bytes(topic, out);
        }
        PacketStep::Released(id) => (RELEASED, id),
        PacketStep::Sending(id, _) => (SENDING, id),
        PacketStep::Received(id) => (RECEIVED, id),
        PacketStep::Completed(id) => (COMPLETED, id),
    };
    out.put_u8(tag);
    out.put_u16_le(id);
    if let PacketStep::Sending(_, message) = step {
        out.put_u64_le(message.map_or(0, |it| it.0));
    }
}

/// Reads a request. `keep` copies or shares its bytes.
pub(in crate::shard) fn read_input(
    reader: &mut Reader<'_>,
    keep: impl Fn(&[u8]) -> Bytes,
) -> Result<MqttInput, Malformed> {
    Ok(MqttInput {
        store: QueueId(reader.u64()?),
        owner: Owner::decode(reader)?,
        token: Token(reader.u64()?),
        request: match reader.u8()? {
            CONNECT => MqttRequest::Connect(ConnectRequest {
                ticket: reader.u64()?,
                clean_start: flag(reader)?,
                record: keep(bytes(reader)?),
                will: match flag(reader)? {
                    true => Some(Will {
                        delay: reader.u32()?,
                        message: keep(bytes(reader)?),
                    }),
                    false => None,
                },
            }),
            WATCH => MqttRequest::Watch,
            DESCRIBE => MqttRequest::Describe,
            GET_NEXT_ID => MqttRequest::NextId,
            GET_LIFETIMES => MqttRequest::Lifetimes(MessageId(reader.u64()?)),
            CHECK_QUOTA => MqttRequest::CheckQuota {
                topic: keep(bytes(reader)?),
                size: reader.u64()?,
            },
            CANCEL_WILL => MqttRequest::CancelWill {
                client_id: keep(bytes(reader)?),
                ticket: reader.u64()?,
            },
            INSPECT => MqttRequest::Inspect(wire_inspect::read_query(reader)?),
            EVICT => MqttRequest::Evict {
                ends_session: flag(reader)?,
                client_id: keep(bytes(reader)?),
                ticket: reader.u64()?,
            },
            ADOPT => MqttRequest::Adopt {
                queue: QueueId(reader.u64()?),
                client_id: keep(bytes(reader)?),
            },
            UPDATE => MqttRequest::Update(list(reader, step)?),
            FLUSH => MqttRequest::Flush {
                publisher: reader.u64()?,
            },
            READ_RETAINED => MqttRequest::ReadRetained {
                filter: keep(bytes(reader)?),
                after: keep(bytes(reader)?),
                live_from: optional_id(reader)?,
            },
            DISCONNECT => MqttRequest::Disconnect {
                publishes_will: flag(reader)?,
                record: keep(bytes(reader)?),
            },
            _ => return Err(reader.malformed("unknown MQTT request")),
        },
    })
}

fn step(reader: &mut Reader<'_>) -> Result<PacketStep, Malformed> {
    Ok(match reader.u8()? {
        RELEASED => PacketStep::Released(reader.u16()?),
        SENDING => PacketStep::Sending(reader.u16()?, optional_id(reader)?.map(MessageId)),
        SENDING_RETAINED => PacketStep::SendingRetained(RetainedDelivery::decode(reader)?),
        RECEIVED => PacketStep::Received(reader.u16()?),
        COMPLETED => PacketStep::Completed(reader.u16()?),
        REBINDING => PacketStep::Rebinding(flag(reader)?),
        UNSENT => PacketStep::Unsent(UnsentRetained::decode(reader)?),
        SENT_UP_TO => PacketStep::SentUpTo(reader.u32()?, bytes(reader)?.into()),
        _ => return Err(reader.malformed("unknown QoS 2 step")),
    })
}

pub(in crate::shard) fn put_reply(reply: &MqttReply, buffer: &mut SendBuffer) {
    let out = buffer.open();
    match reply {
        MqttReply::Ticket(ticket) => {
            out.put_u8(TICKET);
            out.put_u64_le(*ticket);
        }
        MqttReply::Connected(it) => {
            out.put_slice(&[CONNECTED, it.is_present.into(), it.has_forwarded.into()]);
            out.put_u64_le(it.queue.unwrap_or_default().0);
            put_count(it.incoming.len(), out);
            it.incoming.iter().for_each(|id| out.put_u16_le(*id));
            put_count(it.outgoing.len(), out);
            for (id, message) in &it.outgoing {
                out.put_u16_le(*id);
                out.put_u64_le(message.map_or(0, |it| it.0));
            }
            put_count(it.retained.len(), out);
            it.retained.iter().for_each(|delivery| delivery.encode(out));
            it.unsent.encode(out);
            out.put_u8(it.is_rebinding.into());
        }
        MqttReply::Done => out.put_u8(DONE),
        MqttReply::Fits(fits) => out.put_slice(&[FITS, u8::from(*fits)]),
        MqttReply::Lifetimes(millis) => {
            out.put_u8(LIFETIMES);
            put_count(millis.len(), out);
            millis.iter().for_each(|it| out.put_u32_le(*it));
        }
        MqttReply::NextId(id) => {
            out.put_u8(NEXT_ID);
            out.put_u64_le(*id);
        }
        MqttReply::Ended(EndReason::TakenOver) => out.put_u8(TAKEN_OVER),
        MqttReply::Ended(EndReason::Lost) => out.put_u8(LOST),
        MqttReply::Ended(EndReason::Full) => out.put_u8(FULL),
        MqttReply::Ended(EndReason::Evicted) => out.put_u8(EVICTED),
        MqttReply::Listing(listing) => {
            out.put_u8(LISTING);
            wire_inspect::put_listing(listing, out);
        }
        MqttReply::Retained { messages, next } => {
            out.put_slice(&[RETAINED, u8::from(next.is_some())]);
            if let Some(next) = next {
                put_bytes(next, out);
            }
            put_count(messages.len(), out);
            for message in messages {
                put_count(message.len(), buffer.open());
                buffer.attach(message);
            }
        }
    }
}

pub(in crate::shard) fn read_reply(reader: &mut Reader<'_>) -> Result<MqttReply, Malformed> {
    Ok(match reader.u8()? {
        TICKET => MqttReply::Ticket(reader.u64()?),
        CONNECTED => MqttReply::Connected(Connected {
            is_present: flag(reader)?,
            has_forwarded: flag(reader)?,
            queue: optional_id(reader)?.map(QueueId),
            incoming: list(reader, Reader::u16)?,
            outgoing: list(reader, |it| {
                Ok((it.u16()?, optional_id(it)?.map(MessageId)))
            })?,
            retained: list(reader, RetainedDelivery::decode)?,
            unsent: UnsentRetained::decode(reader)?,
            is_rebinding: flag(reader)?,
        }),
        DONE => MqttReply::Done,
        FITS => MqttReply::Fits(flag(reader)?),
        LIFETIMES => MqttReply::Lifetimes(list(reader, Reader::u32)?),
        NEXT_ID => MqttReply::NextId(reader.u64()?),
        TAKEN_OVER => MqttReply::Ended(EndReason::TakenOver),
        LOST => MqttReply::Ended(EndReason::Lost),
        FULL => MqttReply::Ended(EndReason::Full),
        EVICTED => MqttReply::Ended(EndReason::Evicted),
        LISTING => MqttReply::Listing(wire_inspect::read_listing(reader)?),
        RETAINED => MqttReply::Retained {
            next: flag(reader)?.then(|| copied(reader)).transpose()?,
            messages: list(reader, copied)?,
        },
        _ => return Err(reader.malformed("unknown MQTT reply")),
    })
}

pub(in crate::shard) fn bytes<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    let len = reader.u32()? as usize;
    reader.take(len)
}

/// A page can wait for a slow subscriber, so it must not keep a link's buffer alive (rule 14).
pub(super) fn copied(reader: &mut Reader<'_>) -> Result<Bytes, Malformed> {
    bytes(reader).map(Bytes::copy_from_slice)
}

pub(super) fn optional_id(reader: &mut Reader<'_>) -> Result<Option<u64>, Malformed> {
    Ok(Some(reader.u64()?).filter(|id| *id != 0))
}

pub(super) fn list<'a, T>(
    reader: &mut Reader<'a>,
    read: impl Fn(&mut Reader<'a>) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    (0..reader.u32()?).map(|_| read(reader)).collect()
}
