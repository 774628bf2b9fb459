//! The log commands that only streams have.
//!
//! Layout, little endian: the tag, the queue id, a kind byte, and the fields of that kind.

use bytes::{BufMut, BytesMut};
use warren_cluster_core::ids::Time;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;

use super::append::Append;
use super::request::Requester;
use super::wire::{put_requester, read_requester};
use crate::ids::{Holder, QueueId, SessionId};
use crate::shard::queue::stream_clients::GroupChange;

/// The tag of all these commands.
pub(in crate::shard) const STREAM: u8 = 26;

const PACK: u8 = 1;
const TRIM: u8 = 2;
const START: u8 = 3;
const STORE: u8 = 4;
const FORGET: u8 = 5;
/// This kind and the following ones need cluster version 5.
const APPEND: u8 = 6;
const GROUP: u8 = 7;
const QUERY: u8 = 8;
const QUERY_SEQUENCE: u8 = 9;
const RAISE_SEQUENCE: u8 = 10;

/// A command for one stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::shard) enum StreamCommand<'a> {
    /// Replaces the blocks from offset `first` to below `end`. The new block ends the command.
    Pack {
        first: u64,
        end: u64,
        block: &'a [u8],
    },
    /// Removes the blocks below an offset, because of their age or the size of the stream.
    Trim {
        below: u64,
        is_expired: bool,
    },
    /// Reads or changes a named offset or sequence, and answers the request for that.
    Offset {
        requester: Requester,
        name: &'a [u8],
        change: OffsetChange,
    },
    Append(Append<'a>),
    Group {
        name: &'a [u8],
        member: Holder,
        change: GroupChange,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::shard) enum OffsetChange {
    /// Stores the offset only if the name has none.
    Start {
        offset: u64,
        not_before: Time,
    },
    Store(u64),
    Forget,
    /// Queries go through the log, so that they follow the changes that are not applied yet.
    Query,
    QuerySequence,
    RaiseSequence(Option<u64>),
}

impl<'a> StreamCommand<'a> {
    pub(super) fn encode(&self, queue: QueueId, out: &mut BytesMut) {
        out.put_u8(STREAM);
        out.put_u64_le(queue.0);
        match *self {
            Self::Append(append) => {
                out.put_u8(APPEND);
                append.encode(out);
            }
            Self::Group {
                name,
                member,
                change,
            } => {
                out.put_u8(GROUP);
                put_name(name, out);
                put_holder(member, out);
                put_group_change(change, out);
            }
            Self::Pack { first, end, block } => {
                out.put_u8(PACK);
                out.put_u64_le(first);
                out.put_u64_le(end);
                out.put_u32_le(block.len() as u32);
                out.put_slice(block);
            }
            Self::Trim { below, is_expired } => {
                out.put_u8(TRIM);
                out.put_u64_le(below);
                out.put_u8(u8::from(is_expired));
            }
            Self::Offset {
                requester,
                name,
                change,
            } => {
                match change {
                    OffsetChange::Start { offset, not_before } => {
                        out.put_u8(START);
                        out.put_u64_le(offset);
                        out.put_u64_le(not_before.0);
                    }
                    OffsetChange::Store(offset) => {
                        out.put_u8(STORE);
                        out.put_u64_le(offset);
                    }
                    OffsetChange::Forget => out.put_u8(FORGET),
                    OffsetChange::Query => out.put_u8(QUERY),
                    OffsetChange::QuerySequence => out.put_u8(QUERY_SEQUENCE),
                    OffsetChange::RaiseSequence(last) => {
                        out.put_u8(RAISE_SEQUENCE);
                        put_optional(last, out);
                    }
                }
                put_requester(requester, out);
                put_name(name, out);
            }
        }
    }

    /// Validates the command after the tag and returns its bytes. The decoded form would enlarge
    /// every `Command`, and slow down the other commands.
    #[inline(never)]
    pub(in crate::shard) fn skip(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
        let mut walk = reader.clone();
        Self::decode(&mut walk)?;
        reader.take(walk.position() - reader.position())
    }

    /// Reads what follows the tag.
    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<(QueueId, Self), Malformed> {
        Ok((QueueId(reader.u64()?), Self::decode_kind(reader)?))
    }

    fn decode_kind(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let change = match reader.u8()? {
            PACK => {
                let (first, end, len) = (reader.u64()?, reader.u64()?, reader.u32()?);
                if end <= first {
                    return Err(reader.malformed("a block has no messages"));
                }
                let block = reader.take(len as usize)?;
                return Ok(Self::Pack { first, end, block });
            }
            TRIM => {
                let (below, is_expired) = (reader.u64()?, reader.u8()? != 0);
                return Ok(Self::Trim { below, is_expired });
            }
            START => OffsetChange::Start {
                offset: reader.u64()?,
                not_before: Time(reader.u64()?),
            },
            STORE => OffsetChange::Store(reader.u64()?),
            FORGET => OffsetChange::Forget,
            QUERY => OffsetChange::Query,
            QUERY_SEQUENCE => OffsetChange::QuerySequence,
            RAISE_SEQUENCE => OffsetChange::RaiseSequence(read_optional(reader)?),
            APPEND => return Append::decode(reader).map(Self::Append),
            GROUP => {
                return Ok(Self::Group {
                    name: read_name(reader)?,
                    member: read_holder(reader)?,
                    change: read_group_change(reader)?,
                });
            }
            _ => return Err(reader.malformed("unknown stream command")),
        };
        Ok(Self::Offset {
            requester: read_requester(reader)?,
            name: read_name(reader)?,
            change,
        })
    }
}

/// Appends the name of a consumer. Longer names than 255 bytes are refused before they get here.
pub(super) fn put_name(name: &[u8], out: &mut impl BufMut) {
    let name = &name[..name.len().min(255)];
    out.put_u8(name.len() as u8);
    out.put_slice(name);
}

pub(super) fn read_name<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    let len = reader.u8()?;
    reader.take(len.into())
}

pub(super) fn put_optional(number: Option<u64>, out: &mut impl BufMut) {
    out.put_u8(u8::from(number.is_some()));
    out.put_u64_le(number.unwrap_or(0));
}

pub(super) fn read_optional(reader: &mut Reader<'_>) -> Result<Option<u64>, Malformed> {
    Ok((reader.u8()? != 0).then_some(reader.u64()?))
}

pub(super) fn put_holder(holder: Holder, out: &mut impl BufMut) {
    out.put_u64_le(holder.session.0);
    out.put_u32_le(holder.number);
}

pub(super) fn read_holder(reader: &mut Reader<'_>) -> Result<Holder, Malformed> {
    Ok(Holder {
        session: SessionId(reader.u64()?),
        number: reader.u32()?,
    })
}

fn put_group_change(change: GroupChange, out: &mut BytesMut) {
    let (kind, value) = match change {
        GroupChange::Join { partition } => (0, u64::from(partition)),
        GroupChange::Leave => (1, 0),
        GroupChange::SteppedDown { epoch } => (2, epoch),
    };
    out.put_u8(kind);
    out.put_u64_le(value);
}

fn read_group_change(reader: &mut Reader<'_>) -> Result<GroupChange, Malformed> {
    match (reader.u8()?, reader.u64()?) {
        (0, value) => Ok(GroupChange::Join {
            partition: value as u32,
        }),
        (1, _) => Ok(GroupChange::Leave),
        (2, epoch) => Ok(GroupChange::SteppedDown { epoch }),
        _ => Err(reader.malformed("unknown change of a consumer group")),
    }
}
