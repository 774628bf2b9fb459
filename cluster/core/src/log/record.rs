//! The on-disk format of segment headers and records.
//!
//! Every record is 8-byte aligned and has a 32-byte head, little endian: payload length u32, CRC32C
//! u32, kind u8, entry kind u8, zero u16, shard u32, term u64, index u64. The checksum is seeded
//! with the log's identity, the segment and the offset. Misplaced data and stale data in a recycled
//! file therefore never pass as a record.

use bytes::{BufMut, Bytes, BytesMut};

use crate::ids::{Index, SegmentId, ShardId, Term};
use crate::log::position::Position;

/// The format version that this build writes.
pub const VERSION: u32 = 1;
/// The size of a segment's header, after which its first record starts.
pub const SEGMENT_HEAD_BYTES: u32 = 4096;
/// The size of a record's head, after which its payload starts.
pub const HEAD_BYTES: u32 = 32;
/// The maximum size of a record's payload. Entries have at most 1 MiB, except for large messages.
pub const PAYLOAD_BYTES_LIMIT: u32 = 1 << 30;

const MAGIC: [u8; 8] = *b"WARRENSG";
const SEGMENT_HEAD_USED: usize = 32;

/// The type of a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// An entry of a shard's log.
    Entry = 1,
    /// A shard's term, vote and commit index.
    HardState = 2,
    /// The position up to which the series is known to be synced. Each write starts with a mark.
    Mark = 3,
    /// The last record of a finished segment.
    Seal = 4,
    /// A copy of a message body from a compacted segment. Its head has the queue's key in `term`,
    /// and the message's id in `index`.
    CompactedBody = 5,
}

/// A record's head without length and checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Head {
    pub kind: Kind,
    /// The Raft entry type of an entry, and otherwise 0 except for an alias.
    pub entry_kind: u8,
    pub shard: ShardId,
    /// A term, or for [`Kind::CompactedBody`] the queue's key.
    pub term: u64,
    /// An index, or for [`Kind::CompactedBody`] the message's id.
    pub index: u64,
}

/// A decoded record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Record<'a> {
    pub head: Head,
    pub payload: &'a [u8],
    /// The distance from this record's start to the next record.
    pub size: u32,
}

/// The reason why bytes are not a valid record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The record is incomplete, and this many bytes are needed to decode it.
    #[error("the record is truncated: {0} bytes are needed")]
    Short(u32),
    #[error("record length {0} exceeds the limit of {PAYLOAD_BYTES_LIMIT}")]
    Length(u32),
    #[error("record has checksum {found:#010x}, expected {expected:#010x}")]
    Checksum { found: u32, expected: u32 },
    #[error("record has unknown kind {0}")]
    Kind(u8),
}

/// A record's location, which is part of its checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct At {
    /// The log's id, which is derived from the node and the lane.
    pub log: u64,
    pub segment: SegmentId,
    pub offset: u32,
}

impl At {
    fn seed(self) -> u32 {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.log.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.segment.0.to_le_bytes());
        bytes[12..].copy_from_slice(&self.offset.to_le_bytes());
        crc32c::crc32c(&bytes)
    }
}

/// The space that a record with a payload of this length takes in a segment.
#[must_use]
pub fn size(payload: u32) -> u32 {
    (HEAD_BYTES + payload).next_multiple_of(8)
}

/// Appends the head of a record with this payload. The caller appends the payload and [`padding`].
pub fn encode_head(at: At, head: &Head, payload: &[u8], out: &mut BytesMut) {
    out.put_slice(&encoded_head(at, head, payload));
}

/// The head of a record with this payload.
pub(super) fn encoded_head(at: At, head: &Head, payload: &[u8]) -> [u8; HEAD_BYTES as usize] {
    let mut rest = [0; 24];
    rest[0] = head.kind as u8;
    rest[1] = head.entry_kind;
    rest[4..8].copy_from_slice(&head.shard.0.to_le_bytes());
    rest[8..16].copy_from_slice(&head.term.to_le_bytes());
    rest[16..24].copy_from_slice(&head.index.to_le_bytes());
    let length = u32::try_from(payload.len()).expect("payloads are below their limit");
    let mut out = [0; HEAD_BYTES as usize];
    out[..4].copy_from_slice(&length.to_le_bytes());
    out[4..8].copy_from_slice(&checksum(at, length, &rest, payload).to_le_bytes());
    out[8..].copy_from_slice(&rest);
    out
}

/// Zeros between the end of a payload and the next record.
#[must_use]
pub fn padding(payload: u32) -> &'static [u8] {
    let used = HEAD_BYTES + payload;
    &[0; 8][..(used.next_multiple_of(8) - used) as usize]
}

fn checksum(at: At, length: u32, rest: &[u8; 24], payload: &[u8]) -> u32 {
    let mut front = [0; 28];
    front[..4].copy_from_slice(&length.to_le_bytes());
    front[4..].copy_from_slice(rest);
    crc32c::crc32c_append(crc32c::crc32c_append(at.seed(), &front), payload)
}

/// Decodes the record at the start of `bytes`, whose location is `at`.
///
/// # Errors
/// Fails if the record is invalid or incomplete. [`Error::Short`] has the number of bytes needed.
pub fn parse(at: At, bytes: &[u8]) -> Result<Record<'_>, Error> {
    let Some(front) = bytes.first_chunk::<{ HEAD_BYTES as usize }>() else {
        return Err(Error::Short(HEAD_BYTES));
    };
    let length = u32_at(front, 0);
    if length > PAYLOAD_BYTES_LIMIT {
        return Err(Error::Length(length));
    }
    let size = size(length);
    if bytes.len() < size as usize {
        return Err(Error::Short(size));
    }
    let payload = &bytes[HEAD_BYTES as usize..(HEAD_BYTES + length) as usize];
    let mut rest = [0; 24];
    rest.copy_from_slice(&front[8..]);
    let (found, expected) = (u32_at(front, 4), checksum(at, length, &rest, payload));
    if found != expected {
        return Err(Error::Checksum { found, expected });
    }
    let head = Head {
        kind: kind(front[8])?,
        entry_kind: front[9],
        shard: ShardId(u32_at(front, 12)),
        term: u64_at(front, 16),
        index: u64_at(front, 24),
    };
    Ok(Record {
        head,
        payload,
        size,
    })
}

fn kind(byte: u8) -> Result<Kind, Error> {
    match byte {
        1 => Ok(Kind::Entry),
        2 => Ok(Kind::HardState),
        3 => Ok(Kind::Mark),
        4 => Ok(Kind::Seal),
        5 => Ok(Kind::CompactedBody),
        other => Err(Error::Kind(other)),
    }
}

/// The record size that a plausible head declares. The checksum is not verified.
#[must_use]
pub fn declared_size(head: &[u8; HEAD_BYTES as usize]) -> Option<u32> {
    let length = u32_at(head, 0);
    let is_one = kind(head[8]).is_ok() && head[10..12] == [0, 0];
    (is_one && length <= PAYLOAD_BYTES_LIMIT).then(|| size(length))
}

/// The synced position in the mark at the start of `bytes`, if there is a valid one. It is cheap if
/// there is none.
#[must_use]
pub fn mark_at(at: At, bytes: &[u8]) -> Option<Position> {
    let front = bytes.first_chunk::<{ HEAD_BYTES as usize }>()?;
    if u32_at(front, 0) != 0 || front[8] != Kind::Mark as u8 {
        return None;
    }
    parse(at, front).ok().and_then(|record| record.mark())
}

impl Head {
    /// The head of a mark for this synced position.
    #[must_use]
    pub fn mark(synced: Position) -> Self {
        Self {
            kind: Kind::Mark,
            entry_kind: 0,
            shard: ShardId(0),
            term: 0,
            index: synced.as_u64(),
        }
    }

    /// The head of the record that ends a segment.
    #[must_use]
    pub fn seal() -> Self {
        Self {
            kind: Kind::Seal,
            entry_kind: 0,
            shard: ShardId(0),
            term: 0,
            index: 0,
        }
    }
}

impl Record<'_> {
    /// The synced position that a mark carries.
    #[must_use]
    pub fn mark(&self) -> Option<Position> {
        (self.head.kind == Kind::Mark).then_some(Position::from_u64(self.head.index))
    }
}

/// A shard's Raft hard state: its term, vote and commit index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    pub term: Term,
    /// The replica that got the vote in `term`, or 0.
    pub vote: u64,
    pub commit: Index,
}

impl HardState {
    pub(crate) fn parts(self, shard: ShardId) -> (Head, [u8; 8]) {
        let head = Head {
            kind: Kind::HardState,
            entry_kind: 0,
            shard,
            term: self.term.0,
            index: self.commit.0,
        };
        (head, self.vote.to_le_bytes())
    }

    /// Decodes a hard state. Returns `None` if the payload has the wrong length.
    pub(crate) fn from_record(head: &Head, payload: &[u8]) -> Option<Self> {
        Some(Self {
            term: Term(head.term),
            vote: u64::from_le_bytes(payload.try_into().ok()?),
            commit: Index(head.index),
        })
    }
}

/// Encodes a segment's header. `moved` means that its records were moved from elsewhere in the log,
/// from the position in its first mark.
#[must_use]
pub fn encode_segment_head(log: u64, segment: SegmentId, moved: bool) -> Bytes {
    let mut out = BytesMut::with_capacity(SEGMENT_HEAD_BYTES as usize);
    out.put_slice(&MAGIC);
    out.put_u32_le(VERSION);
    out.put_u32_le(segment.0);
    out.put_u64_le(log);
    out.put_u32_le(u32::from(moved));
    out.put_u32_le(crc32c::crc32c(&out));
    out.resize(SEGMENT_HEAD_BYTES as usize, 0);
    out.freeze()
}

/// The decoded header of a segment's file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SegmentHead {
    /// The file has no header, or is a recycled file that still has another segment's header.
    Unused,
    /// The log with this id has written the segment, in this format version.
    Written { log: u64, version: u32, moved: bool },
}

/// Decodes the header at the start of the file of `segment`.
#[must_use]
pub fn parse_segment_head(segment: SegmentId, bytes: &[u8]) -> SegmentHead {
    let Some(front) = bytes.first_chunk::<SEGMENT_HEAD_USED>() else {
        return SegmentHead::Unused;
    };
    let whole = front[..8] == MAGIC && u32_at(front, 28) == crc32c::crc32c(&front[..28]);
    if !whole || u32_at(front, 12) != segment.0 {
        return SegmentHead::Unused;
    }
    SegmentHead::Written {
        version: u32_at(front, 8),
        log: u64_at(front, 16),
        moved: u32_at(front, 24) != 0,
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(word)
}
