//! Chunks, which deliver messages with consecutive offsets.
//!
//! Layout: magic u8, type u8, entries u16, messages u32, timestamp i64, epoch u64, first offset
//! u64, CRC-32 of the data, size u32 of the data, eight bytes that clients ignore, and the data.

use bytes::{BufMut as _, BytesMut};

use super::field::{Field, sized};
use super::{DecodeError, Entry, SubBatch, key};

/// The magic number, the format's version, and the type of a chunk of messages.
const MAGIC: u16 = 0x5000;
const HEAD_BYTES: usize = 48;
/// The fields of a `Deliver` frame of version 2 before its chunk.
const DELIVER_HEAD_BYTES_MAX: usize = 17;
const SUB_BATCH_HEAD_BYTES: usize = 11;

/// A chunk whose checksum is correct.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Chunk<'a> {
    pub first_offset: u64,
    /// In milliseconds since 1970.
    pub timestamp: i64,
    pub messages: u32,
    entries: u16,
    data: &'a [u8],
}

impl<'a> Chunk<'a> {
    pub fn entries(&self) -> impl Iterator<Item = Result<Entry<'a>, DecodeError>> + use<'a> {
        let mut rest = self.data;
        let error = DecodeError::Malformed("an entry of a chunk is truncated or invalid");
        (0..self.entries).map(move |_| Entry::read(&mut rest).ok_or(error))
    }

    fn head(&self) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        let mut out = &mut head[..];
        out.put_u16(MAGIC);
        out.put_u16(self.entries);
        out.put_u32(self.messages);
        out.put_i64(self.timestamp);
        out.put_u64(1);
        out.put_u64(self.first_offset);
        out.put_u32(crc32fast::hash(self.data));
        out.put_u32(self.data.len() as u32);
        head
    }
}

impl<'a> Field<'a> for Chunk<'a> {
    fn read(input: &mut &'a [u8]) -> Option<Self> {
        let (magic, entries, messages) = <(u16, u16, u32)>::read(input)?;
        let (timestamp, _, first_offset) = <(i64, u64, u64)>::read(input)?;
        let (checksum, size, _) = <(u32, u32, u64)>::read(input)?;
        let data = input.split_off(..size as usize)?;
        let chunk = Self {
            first_offset,
            timestamp,
            messages,
            entries,
            data,
        };
        (magic == MAGIC && checksum == crc32fast::hash(data)).then_some(chunk)
    }

    fn write(&self, out: &mut BytesMut) {
        out.put_slice(&self.head());
        out.put_slice(self.data);
    }
}

/// Writes a `Deliver` frame in place, so that each message is copied only once.
pub struct ChunkWriter<'a> {
    out: &'a mut BytesMut,
    frame_start: usize,
    data_start: usize,
    entries: u16,
    /// The messages of sub-batches, apart from the first of each.
    further_messages: u32,
}

impl<'a> ChunkWriter<'a> {
    /// With `committed`, the frame has version 2.
    pub fn new(out: &'a mut BytesMut, subscription: u8, committed: Option<u64>) -> Self {
        let frame_start = out.len();
        let version = 1 + u16::from(committed.is_some());
        (0_u32, key::DELIVER, version, subscription).write(out);
        if let Some(offset) = committed {
            out.put_u64(offset);
        }
        out.put_bytes(0, HEAD_BYTES);
        Self {
            frame_start,
            data_start: out.len(),
            entries: 0,
            further_messages: 0,
            out,
        }
    }

    /// Adds the message that `write` appends. Returns false, and adds nothing, if the chunk is full
    /// or the frame would exceed `frame_max`. The first message is always added.
    #[inline]
    pub fn push(&mut self, frame_max: usize, write: impl FnOnce(&mut BytesMut)) -> bool {
        let before = self.out.len();
        sized(self.out, write);
        let is_too_large = self.entries > 0 && self.out.len() - self.frame_start > frame_max;
        if is_too_large || self.entries == u16::MAX {
            self.out.truncate(before);
            return false;
        }
        self.entries += 1;
        true
    }

    /// Like [`Self::push`], but even a first sub-batch is refused if it exceeds `frame_max`.
    pub fn push_sub_batch(&mut self, frame_max: usize, batch: SubBatch<'_>) -> bool {
        let bytes = self.out.len() - self.frame_start + SUB_BATCH_HEAD_BYTES + batch.data.len();
        if bytes > frame_max || self.entries == u16::MAX {
            return false;
        }
        Entry::SubBatch(batch).write(self.out);
        self.entries += 1;
        self.further_messages += u32::from(batch.messages.saturating_sub(1));
        true
    }

    /// Whether a chunk with only this sub-batch is within `frame_max`.
    #[must_use]
    pub fn fits(batch: &SubBatch<'_>, frame_max: usize) -> bool {
        DELIVER_HEAD_BYTES_MAX + HEAD_BYTES + SUB_BATCH_HEAD_BYTES + batch.data.len() <= frame_max
    }

    pub fn finish(self, first_offset: u64, timestamp: i64) {
        let Self {
            out,
            frame_start,
            data_start,
            entries,
            further_messages,
        } = self;
        let chunk = Chunk {
            first_offset,
            timestamp,
            messages: u32::from(entries) + further_messages,
            entries,
            data: &out[data_start..],
        };
        let head = chunk.head();
        out[data_start - HEAD_BYTES..data_start].copy_from_slice(&head);
        let size = (out.len() - frame_start - 4) as u32;
        out[frame_start..frame_start + 4].copy_from_slice(&size.to_be_bytes());
    }
}
