//! Encodes requests about streams, and their answers, for other nodes.
//!
//! Layout, little endian: a kind byte, then the fields in order. A list begins with its count u32.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;
use warren_cluster_core::send_buffer::SendBuffer;

use super::command::{put_name, put_optional, read_name, read_optional};
use super::request::{
    ConsumerOffset, Entry, Filter, Membership, Position, Read, Requester, Source, Start,
    StreamAnswer, StreamInput, StreamReply, StreamRequest, Summary,
};
use super::run::{Format, Run};
use crate::ids::{QueueId, SessionId, Token};
use crate::message::filter::Expression;
use crate::shard::queue::stream_clients::Role;

const SEEK: u8 = 1;
const READ: u8 = 2;
const STORE: u8 = 3;
const DESCRIBE: u8 = 4;
const QUERY_OFFSET: u8 = 5;
const QUERY_SEQUENCE: u8 = 6;
const RAISE_SEQUENCE: u8 = 7;
const WATCH: u8 = 8;
const AWAIT_ROLE: u8 = 9;
const LIST_SEQUENCES: u8 = 10;
const READ_RUNS: u8 = 11;

const GONE: u8 = 1;
const POSITION: u8 = 2;
const PAGE: u8 = 3;
const ELSEWHERE: u8 = 4;
const CORRUPT: u8 = 5;
const STORED: u8 = 6;
const TOO_MANY_OFFSETS: u8 = 7;
const SUMMARY: u8 = 8;
const NUMBER: u8 = 9;
const SEQUENCES: u8 = 10;
const ROLE: u8 = 11;
const TOO_MANY_MEMBERS: u8 = 12;
const UNCHANGED: u8 = 13;
const TOO_MANY_PRODUCERS: u8 = 14;
const RUNS: u8 = 15;

/// The flag of a filter whose values are followed by an expression.
const HAS_EXPRESSION: u8 = 2;
const FILLS_GAPS: u8 = 4;

/// Bytes that precede each message of a page.
const ENTRY_HEAD_BYTES: usize = 20;

pub(super) fn put_requester(requester: Requester, out: &mut impl BufMut) {
    out.put_u64_le(requester.session.0);
    out.put_u64_le(requester.token.0);
    out.put_u32_le(requester.consumer);
}

pub(super) fn read_requester(reader: &mut Reader<'_>) -> Result<Requester, Malformed> {
    Ok(Requester {
        session: SessionId(reader.u64()?),
        token: Token(reader.u64()?),
        consumer: reader.u32()?,
    })
}

fn put_role(role: Role, out: &mut impl BufMut) {
    let (kind, epoch) = match role {
        Role::Outside => (0, 0),
        Role::Waiting => (1, 0),
        Role::Active(epoch) => (2, epoch),
        Role::SteppingDown(epoch) => (3, epoch),
    };
    out.put_u8(kind);
    out.put_u64_le(epoch);
}

fn read_role(reader: &mut Reader<'_>) -> Result<Role, Malformed> {
    match (reader.u8()?, reader.u64()?) {
        (0, _) => Ok(Role::Outside),
        (1, _) => Ok(Role::Waiting),
        (2, epoch) => Ok(Role::Active(epoch)),
        (3, epoch) => Ok(Role::SteppingDown(epoch)),
        _ => Err(reader.malformed("unknown role of a consumer")),
    }
}

fn put_position(position: Position, out: &mut impl BufMut) {
    out.put_u64_le(position.offset);
    out.put_u64_le(position.not_before.0);
    out.put_u64_le(position.hint.0);
    out.put_u32_le(position.hint.1);
}

fn read_position(reader: &mut Reader<'_>) -> Result<Position, Malformed> {
    Ok(Position {
        offset: reader.u64()?,
        not_before: Time(reader.u64()?),
        hint: (reader.u64()?, reader.u32()?),
    })
}

pub(in crate::shard) fn put_input(input: &StreamInput, out: &mut impl BufMut) {
    out.put_u64_le(input.queue.0);
    put_requester(input.requester, out);
    match &input.request {
        StreamRequest::Seek { start, name } => {
            let (kind, value) = match *start {
                Start::Offset(offset) => (0, offset),
                Start::Last => (1, 0),
                Start::Next => (2, 0),
                Start::Time(time) => (3, time.0),
                Start::Age(millis) => (4, millis),
            };
            out.put_slice(&[SEEK, kind]);
            out.put_u64_le(value);
            put_name(name.as_deref().unwrap_or_default(), out);
        }
        StreamRequest::Read(read) => {
            let kind = if read.accepts_runs { READ_RUNS } else { READ };
            out.put_slice(&[kind, u8::from(read.source == Source::LeaderNow)]);
            put_position(read.from, out);
            out.put_u32_le(read.messages);
            out.put_u32_le(read.bytes);
            out.put_u8(u8::from(read.filter.is_some()));
            if let Some(filter) = &read.filter {
                put_filter(filter, out);
            }
        }
        StreamRequest::Store { name, offset } => {
            out.put_slice(&[STORE, u8::from(offset.is_some())]);
            out.put_u64_le(offset.unwrap_or(0));
            put_name(name, out);
        }
        StreamRequest::Describe => out.put_u8(DESCRIBE),
        StreamRequest::QueryOffset(name) => {
            out.put_u8(QUERY_OFFSET);
            put_name(name, out);
        }
        StreamRequest::QuerySequence(name) => {
            out.put_u8(QUERY_SEQUENCE);
            put_name(name, out);
        }
        StreamRequest::RaiseSequence { name, last } => {
            out.put_u8(RAISE_SEQUENCE);
            put_name(name, out);
            put_optional(*last, out);
        }
        StreamRequest::Watch => out.put_u8(WATCH),
        StreamRequest::AwaitRole(it) => {
            out.put_u8(AWAIT_ROLE);
            put_name(&it.group, out);
            out.put_u32_le(it.partition);
            put_role(it.known, out);
        }
        StreamRequest::ListSequences => out.put_u8(LIST_SEQUENCES),
    }
}

pub(in crate::shard) fn read_input(reader: &mut Reader<'_>) -> Result<StreamInput, Malformed> {
    let (queue, requester) = (QueueId(reader.u64()?), read_requester(reader)?);
    let request = match reader.u8()? {
        SEEK => StreamRequest::Seek {
            start: match (reader.u8()?, reader.u64()?) {
                (0, offset) => Start::Offset(offset),
                (1, _) => Start::Last,
                (2, _) => Start::Next,
                (3, millis) => Start::Time(Time(millis)),
                (4, millis) => Start::Age(millis),
                _ => return Err(reader.malformed("unknown start of a stream consumer")),
            },
            name: Some(Bytes::copy_from_slice(read_name(reader)?)).filter(|it| !it.is_empty()),
        },
        kind @ (READ | READ_RUNS) => StreamRequest::Read(Read {
            accepts_runs: kind == READ_RUNS,
            source: match reader.u8()? {
                0 => Source::Leader,
                _ => Source::LeaderNow,
            },
            from: read_position(reader)?,
            messages: reader.u32()?,
            bytes: reader.u32()?,
            filter: (reader.u8()? != 0)
                .then(|| read_filter(reader))
                .transpose()?,
        }),
        STORE => StreamRequest::Store {
            offset: (reader.u8()? != 0).then_some(reader.u64()?),
            name: Bytes::copy_from_slice(read_name(reader)?),
        },
        DESCRIBE => StreamRequest::Describe,
        QUERY_OFFSET => StreamRequest::QueryOffset(Bytes::copy_from_slice(read_name(reader)?)),
        QUERY_SEQUENCE => StreamRequest::QuerySequence(Bytes::copy_from_slice(read_name(reader)?)),
        RAISE_SEQUENCE => StreamRequest::RaiseSequence {
            name: Bytes::copy_from_slice(read_name(reader)?),
            last: read_optional(reader)?,
        },
        WATCH => StreamRequest::Watch,
        AWAIT_ROLE => StreamRequest::AwaitRole(Membership {
            group: Bytes::copy_from_slice(read_name(reader)?),
            partition: reader.u32()?,
            known: read_role(reader)?,
        }),
        LIST_SEQUENCES => StreamRequest::ListSequences,
        _ => return Err(reader.malformed("unknown stream request")),
    };
    Ok(StreamInput {
        queue,
        requester,
        request,
    })
}

fn put_filter(filter: &Filter, out: &mut impl BufMut) {
    let expression = filter.expression.as_ref().map(Expression::source);
    let flags = u8::from(filter.matches_unfiltered) | (u8::from(filter.fills_gaps) * FILLS_GAPS);
    out.put_u8(flags | expression.map_or(0, |_| HAS_EXPRESSION));
    out.put_u32_le(filter.values.len() as u32);
    for value in filter.values.iter().map(|it| &it[..]).chain(expression) {
        out.put_u32_le(value.len() as u32);
        out.put_slice(value);
    }
}

fn read_filter(reader: &mut Reader<'_>) -> Result<Arc<Filter>, Malformed> {
    let flags = reader.u8()?;
    let mut values = Vec::new();
    for _ in 0..reader.u32()? {
        let len = reader.u32()? as usize;
        values.push(Bytes::copy_from_slice(reader.take(len)?));
    }
    let mut expression = None;
    if flags & HAS_EXPRESSION != 0 {
        let len = reader.u32()? as usize;
        let compiled = Expression::compile(reader.take(len)?);
        expression = Some(compiled.map_err(|_| reader.malformed("invalid filter expression"))?);
    }
    let filter = Filter::new(values, flags & 1 != 0).and(expression);
    Ok(Arc::new(filter.filling_gaps(flags & FILLS_GAPS != 0)))
}

/// Appends a reply. Large messages are attached by reference.
pub(in crate::shard) fn put_reply(reply: &StreamReply, buffer: &mut SendBuffer) {
    let out = buffer.open();
    out.put_u32_le(reply.consumer);
    match &reply.answer {
        StreamAnswer::Gone => out.put_u8(GONE),
        StreamAnswer::Elsewhere => out.put_u8(ELSEWHERE),
        StreamAnswer::Stored => out.put_u8(STORED),
        StreamAnswer::TooManyOffsets => out.put_u8(TOO_MANY_OFFSETS),
        StreamAnswer::TooManyMembers => out.put_u8(TOO_MANY_MEMBERS),
        StreamAnswer::TooManyProducers => out.put_u8(TOO_MANY_PRODUCERS),
        StreamAnswer::Unchanged => out.put_u8(UNCHANGED),
        StreamAnswer::Number(number) => {
            out.put_u8(NUMBER);
            put_optional(*number, out);
        }
        StreamAnswer::Role(role) => {
            out.put_u8(ROLE);
            put_role(*role, out);
        }
        StreamAnswer::Sequences(all) => {
            out.put_u8(SEQUENCES);
            out.put_u32_le(all.len() as u32);
            for (name, last) in all {
                put_name(name, out);
                out.put_u64_le(*last);
            }
        }
        StreamAnswer::Position(position) => {
            out.put_u8(POSITION);
            put_position(*position, out);
        }
        StreamAnswer::Corrupt { first, last } => {
            out.put_u8(CORRUPT);
            out.put_u64_le(*first);
            out.put_u64_le(*last);
        }
        StreamAnswer::Summary(summary) => {
            out.put_u8(SUMMARY);
            out.put_u64_le(summary.first);
            out.put_u64_le(summary.next);
            out.put_u64_le(summary.bytes);
            out.put_u32_le(summary.offsets.len() as u32);
            for stored in &summary.offsets {
                put_name(&stored.name, out);
                out.put_u64_le(stored.offset);
                out.put_u64_le(stored.lag);
            }
        }
        StreamAnswer::Runs { runs, next } => put_runs(runs, *next, buffer),
        StreamAnswer::Page { entries, next } => {
            out.put_u8(PAGE);
            put_position(*next, out);
            out.put_u32_le(entries.len() as u32);
            buffer.reserve(entries.iter().map(|it| it.message.len()), ENTRY_HEAD_BYTES);
            for entry in entries {
                let out = buffer.open();
                out.put_u64_le(entry.offset);
                out.put_u64_le(entry.time.0);
                out.put_u32_le(entry.message.len() as u32);
                buffer.attach(&entry.message);
            }
        }
    }
}

pub(in crate::shard) fn read_reply(
    reader: &mut Reader<'_>,
    whole: &Bytes,
) -> Result<StreamReply, Malformed> {
    let consumer = reader.u32()?;
    let answer = match reader.u8()? {
        GONE => StreamAnswer::Gone,
        ELSEWHERE => StreamAnswer::Elsewhere,
        STORED => StreamAnswer::Stored,
        TOO_MANY_OFFSETS => StreamAnswer::TooManyOffsets,
        TOO_MANY_MEMBERS => StreamAnswer::TooManyMembers,
        TOO_MANY_PRODUCERS => StreamAnswer::TooManyProducers,
        UNCHANGED => StreamAnswer::Unchanged,
        NUMBER => StreamAnswer::Number(read_optional(reader)?),
        ROLE => StreamAnswer::Role(read_role(reader)?),
        SEQUENCES => {
            let mut all = Vec::new();
            for _ in 0..reader.u32()? {
                all.push((Bytes::copy_from_slice(read_name(reader)?), reader.u64()?));
            }
            StreamAnswer::Sequences(all)
        }
        POSITION => StreamAnswer::Position(read_position(reader)?),
        CORRUPT => StreamAnswer::Corrupt {
            first: reader.u64()?,
            last: reader.u64()?,
        },
        SUMMARY => StreamAnswer::Summary(read_summary(reader)?),
        RUNS => read_runs(reader, whole)?,
        PAGE => {
            let next = read_position(reader)?;
            let mut entries = Vec::new();
            for _ in 0..reader.u32()? {
                let (offset, time, len) = (reader.u64()?, Time(reader.u64()?), reader.u32()?);
                let message = whole.slice_ref(reader.take(len as usize)?);
                entries.push(Entry {
                    offset,
                    time,
                    message,
                });
            }
            StreamAnswer::Page { entries, next }
        }
        _ => return Err(reader.malformed("unknown stream answer")),
    };
    Ok(StreamReply { consumer, answer })
}

fn put_runs(runs: &[Run], next: Position, buffer: &mut SendBuffer) {
    let out = buffer.open();
    out.put_u8(RUNS);
    put_position(next, out);
    out.put_u32_le(runs.len() as u32);
    for run in runs {
        let out = buffer.open();
        out.put_u32_le(run.bytes.len() as u32);
        out.put_u64_le(run.offset);
        out.put_u64_le(run.end);
        out.put_u64_le(run.time.0);
        out.put_u8(run.format as u8);
        buffer.attach(&run.bytes);
    }
}

fn read_runs(reader: &mut Reader<'_>, whole: &Bytes) -> Result<StreamAnswer, Malformed> {
    let next = read_position(reader)?;
    let mut runs = Vec::new();
    for _ in 0..reader.u32()? {
        let len = reader.u32()? as usize;
        let run = Run {
            offset: reader.u64()?,
            end: reader.u64()?,
            time: Time(reader.u64()?),
            format: match reader.u8()? {
                0 => Format::Unpacked,
                1 => Format::Packed,
                _ => return Err(reader.malformed("unknown format of a block")),
            },
            bytes: whole.slice_ref(reader.take(len)?),
        };
        if run.end <= run.offset {
            return Err(reader.malformed("a run has no messages"));
        }
        runs.push(run);
    }
    Ok(StreamAnswer::Runs { runs, next })
}

fn read_summary(reader: &mut Reader<'_>) -> Result<Summary, Malformed> {
    let mut summary = Summary {
        first: reader.u64()?,
        next: reader.u64()?,
        bytes: reader.u64()?,
        offsets: Vec::new(),
    };
    for _ in 0..reader.u32()? {
        summary.offsets.push(ConsumerOffset {
            name: Bytes::copy_from_slice(read_name(reader)?),
            offset: reader.u64()?,
            lag: reader.u64()?,
        });
    }
    Ok(summary)
}
