//! Encodes backup queries and their responses for a leader on another node. Each begins with a
//! kind byte, and each list with its length.

use bytes::{BufMut, Bytes};
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;
use warren_cluster_core::send_buffer::SendBuffer;

use super::command::read_state;
use super::{IdRange, MessageState, Query, QueueContents, Response, Run, SavedMessage};
use crate::ids::QueueId;

/// A flag beside a run's death code, which says that a digest follows. Messages have annotations
/// only from cluster version 4, so no older node receives it.
const ANNOTATED: u8 = 0x80;
/// Takes the place of a message's length, and says that the position of its original follows.
const COPY: u32 = u32::MAX;

fn put_numbers(numbers: &[u64], out: &mut impl BufMut) {
    numbers.iter().for_each(|number| out.put_u64_le(*number));
}

fn put_list<T, B: BufMut>(items: &[T], out: &mut B, put: impl Fn(&T, &mut B)) {
    out.put_u32_le(items.len() as u32);
    items.iter().for_each(|item| put(item, out));
}

fn list<'a, T>(
    reader: &mut Reader<'a>,
    read: impl Fn(&mut Reader<'a>) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    (0..reader.u32()?).map(|_| read(reader)).collect()
}

fn put_range(range: &IdRange, out: &mut impl BufMut) {
    put_numbers(&[range.queue.0, range.first, range.last], out);
}

fn range(reader: &mut Reader<'_>) -> Result<IdRange, Malformed> {
    let ((queue, first), last) = (position(reader)?, reader.u64()?);
    match first <= last {
        true => Ok(IdRange { queue, first, last }),
        false => Err(reader.malformed("an ID range ends before its start")),
    }
}

fn position(reader: &mut Reader<'_>) -> Result<(QueueId, u64), Malformed> {
    Ok((QueueId(reader.u64()?), reader.u64()?))
}

pub(in crate::shard) fn put_query(query: &Query, out: &mut impl BufMut) {
    match query {
        Query::Status { backup } => {
            out.put_u8(0);
            out.put_u64_le(*backup);
        }
        Query::Index { backup, from } => {
            out.put_u8(1);
            put_numbers(&[*backup, from.0.0, from.1], out);
        }
        Query::Read {
            backup,
            ranges,
            shares_bodies,
        } => {
            out.put_u8(if *shares_bodies { 5 } else { 2 });
            out.put_u64_le(*backup);
            put_list(ranges, out, |it, out| put_range(it, out));
        }
        Query::Restored(sources) => {
            out.put_u8(3);
            put_list(sources, out, |it, out| put_numbers(&[it.0.0, it.1], out));
        }
        Query::Contents(queues) => {
            out.put_u8(4);
            put_list(queues, out, |it, out| out.put_u64_le(it.0));
        }
        Query::KeepQueues => out.put_u8(6),
    }
}

pub(in crate::shard) fn query(reader: &mut Reader<'_>) -> Result<Query, Malformed> {
    Ok(match reader.u8()? {
        0 => Query::Status {
            backup: reader.u64()?,
        },
        1 => Query::Index {
            backup: reader.u64()?,
            from: position(reader)?,
        },
        kind @ (2 | 5) => Query::Read {
            backup: reader.u64()?,
            ranges: list(reader, range)?,
            shares_bodies: kind == 5,
        },
        3 => Query::Restored(list(reader, position)?),
        4 => Query::Contents(list(reader, |reader| reader.u64().map(QueueId))?),
        6 => Query::KeepQueues,
        _ => return Err(reader.malformed("unknown backup query")),
    })
}

pub(in crate::shard) fn put_response(response: &Response, buffer: &mut SendBuffer) {
    let out = buffer.open();
    match response {
        Response::NoSnapshot => out.put_u8(0),
        Response::Busy => out.put_u8(1),
        Response::Running { history } => {
            out.put_u8(2);
            put_list(history, out, |it, out| out.put_u64_le(*it));
        }
        Response::Index { runs, next } => {
            out.put_u8(3);
            put_list(runs, out, |run, out| {
                put_range(&run.ids, out);
                out.put_u16_le(run.delivery_count);
                let flag = u8::from(run.annotations.is_some()) * ANNOTATED;
                out.put_u8(MessageState::death_code(run.death) | flag);
                put_numbers(run.annotations.as_slice(), out);
            });
            put_list(next.as_slice(), out, |it, out| {
                put_numbers(&[it.0.0, it.1], out);
            });
        }
        Response::Restored(counts) => {
            out.put_u8(4);
            put_list(counts, out, |it, out| {
                out.put_u64_le(it.unwrap_or(u64::MAX));
            });
        }
        Response::Contents(queues) => {
            out.put_u8(6);
            put_list(queues, out, |it, out| {
                put_numbers(&[it.messages, it.pending], out);
                out.put_u8(it.was_restored.into());
            });
        }
        Response::Messages(messages) => {
            out.put_u8(5);
            out.put_u32_le(messages.len() as u32);
            for saved in messages {
                let out = buffer.open();
                put_numbers(&[saved.queue.0, saved.id], out);
                out.put_slice(&saved.state.encode());
                if let Some(original) = saved.copy_of {
                    out.put_u32_le(COPY);
                    out.put_u16_le(original);
                } else {
                    out.put_u32_le(saved.message.len() as u32);
                    buffer.attach(&saved.message);
                }
            }
        }
    }
}

fn messages(reader: &mut Reader<'_>, whole: &Bytes) -> Result<Vec<SavedMessage>, Malformed> {
    let mut all = Vec::<SavedMessage>::new();
    for _ in 0..reader.u32()? {
        let (queue, id) = position(reader)?;
        let state = read_state(reader)?;
        let len = reader.u32()?;
        let copy_of = (len == COPY).then(|| reader.u16()).transpose()?;
        let message = match copy_of.map(|at| all.get(usize::from(at))) {
            None => whole.slice_ref(reader.take(len as usize)?),
            Some(Some(original)) => original.message.clone(),
            Some(None) => return Err(reader.malformed("a copy precedes its original")),
        };
        all.push(SavedMessage {
            queue,
            id,
            state,
            message,
            copy_of,
        });
    }
    Ok(all)
}

/// The messages of the response are slices of `whole`.
pub(in crate::shard) fn response(
    reader: &mut Reader<'_>,
    whole: &Bytes,
) -> Result<Response, Malformed> {
    Ok(match reader.u8()? {
        0 => Response::NoSnapshot,
        1 => Response::Busy,
        2 => Response::Running {
            history: list(reader, Reader::u64)?,
        },
        3 => Response::Index {
            runs: list(reader, |reader| {
                let (ids, delivery_count, flags) = (range(reader)?, reader.u16()?, reader.u8()?);
                Ok(Run {
                    ids,
                    delivery_count,
                    death: MessageState::death_of(flags),
                    annotations: (flags & ANNOTATED != 0).then(|| reader.u64()).transpose()?,
                })
            })?,
            next: list(reader, position)?.pop(),
        },
        4 => Response::Restored(list(reader, |reader| {
            Ok(Some(reader.u64()?).filter(|it| *it != u64::MAX))
        })?),
        5 => Response::Messages(messages(reader, whole)?),
        6 => Response::Contents(list(reader, |reader| {
            Ok(QueueContents {
                messages: reader.u64()?,
                pending: reader.u64()?,
                was_restored: reader.u8()? != 0,
            })
        })?),
        _ => return Err(reader.malformed("unknown backup response")),
    })
}
