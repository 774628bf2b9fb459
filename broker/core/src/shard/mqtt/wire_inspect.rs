//! Encodes an operator's queries and their listings for other nodes, by the rules of `wire`.

use bytes::{BufMut, Bytes};
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;

use super::wire::{copied, list, optional_id};
use super::{Listing, Query, RetainedSummary, SessionSummary};
use crate::ids::{MessageId, QueueId, SessionId};
use crate::shard::wire::{flag, put_count, put_name as put_bytes};

const SESSIONS: u8 = 1;
const CLIENTS: u8 = 2;
const RETAINED: u8 = 3;

pub(super) fn put_query(query: &Query, out: &mut impl BufMut) {
    let (tag, selection, after, limit) = match query {
        Query::Clients(ids) => {
            out.put_u8(CLIENTS);
            put_count(ids.len(), out);
            return ids.iter().for_each(|id| put_bytes(id, out));
        }
        Query::Sessions {
            pattern,
            after,
            limit,
        } => (SESSIONS, pattern, after, limit),
        Query::Retained {
            filter,
            after,
            limit,
        } => (RETAINED, filter, after, limit),
    };
    out.put_u8(tag);
    put_bytes(selection, out);
    put_bytes(after, out);
    out.put_u32_le(*limit);
}

pub(super) fn read_query(reader: &mut Reader<'_>) -> Result<Query, Malformed> {
    Ok(match reader.u8()? {
        CLIENTS => Query::Clients(list(reader, copied)?),
        SESSIONS => Query::Sessions {
            pattern: copied(reader)?,
            after: copied(reader)?,
            limit: reader.u32()?,
        },
        RETAINED => Query::Retained {
            filter: copied(reader)?,
            after: copied(reader)?,
            limit: reader.u32()?,
        },
        _ => return Err(reader.malformed("unknown MQTT query")),
    })
}

pub(super) fn put_listing(listing: &Listing, out: &mut impl BufMut) {
    put_count(listing.sessions.len(), out);
    for it in &listing.sessions {
        put_bytes(&it.client_id, out);
        out.put_u64_le(it.connection.map_or(0, |it| it.0));
        out.put_u64_le(it.ticket);
        out.put_u64_le(it.offline_since.0);
        out.put_u32_le(it.expiry);
        out.put_u64_le(it.queue.unwrap_or_default().0);
        out.put_u64_le(it.will.map_or(0, |(id, _)| id.0));
        out.put_u32_le(it.will.map_or(0, |(_, delay)| delay));
    }
    put_count(listing.retained.len(), out);
    for it in &listing.retained {
        put_bytes(&it.topic, out);
        out.put_u64_le(it.message.0);
        out.put_u32_le(it.bytes);
        out.put_u64_le(it.expiry.map_or(0, |it| it.0));
    }
    out.put_u8(listing.next.is_some().into());
    if let Some(next) = &listing.next {
        put_bytes(next, out);
    }
    out.put_u64_le(listing.total);
}

pub(super) fn read_listing(reader: &mut Reader<'_>) -> Result<Listing, Malformed> {
    Ok(Listing {
        sessions: list(reader, session)?,
        retained: list(reader, retained)?,
        next: next_key(reader)?,
        total: reader.u64()?,
    })
}

fn next_key(reader: &mut Reader<'_>) -> Result<Option<Bytes>, Malformed> {
    flag(reader)?.then(|| copied(reader)).transpose()
}

fn session(reader: &mut Reader<'_>) -> Result<SessionSummary, Malformed> {
    Ok(SessionSummary {
        client_id: copied(reader)?,
        connection: optional_id(reader)?.map(SessionId),
        ticket: reader.u64()?,
        offline_since: Time(reader.u64()?),
        expiry: reader.u32()?,
        queue: optional_id(reader)?.map(QueueId),
        will: optional_id(reader)?.map(MessageId).zip(Some(reader.u32()?)),
    })
}

fn retained(reader: &mut Reader<'_>) -> Result<RetainedSummary, Malformed> {
    Ok(RetainedSummary {
        topic: copied(reader)?,
        message: MessageId(reader.u64()?),
        bytes: reader.u32()?,
        expiry: optional_id(reader)?.map(Time),
    })
}
