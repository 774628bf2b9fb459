//! Consecutive messages in their stored form, which a session reads in place (decision 0188).

use bytes::{Buf as _, Bytes};
use warren_cluster_core::ids::Time;

use super::block;
use super::request::Entry;
use crate::message::sub_batch::offsets_of;
use crate::shard::command::ENQUEUE;

/// The rest of a block, or a single message or sub-batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run {
    /// The offset of the first remaining message.
    pub(crate) offset: u64,
    /// The offset after the last message.
    pub(crate) end: u64,
    /// When the newest message was stored.
    pub(super) time: Time,
    pub(super) format: Format,
    pub(super) bytes: Bytes,
}

/// The numbers of the two formats of a block are sent to other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Format {
    Unpacked = 0,
    Packed = 1,
    Message = 2,
}

impl From<Entry> for Run {
    fn from(entry: Entry) -> Self {
        Self {
            offset: entry.offset,
            end: entry.end(),
            time: entry.time,
            format: Format::Message,
            bytes: entry.message,
        }
    }
}

impl Run {
    /// The first message with its time and its stored size, or `None` if it is malformed.
    #[inline(always)]
    pub(crate) fn front(&self) -> Option<(Time, &[u8], usize)> {
        match (self.format, &self.bytes[..]) {
            (Format::Message, message) => Some((self.time, message, message.len())),
            // The enqueue commands of an append have no flags and no queues.
            (Format::Unpacked, [ENQUEUE, 0, 0, 0, 0, 0, rest @ ..]) => {
                let (len, rest) = rest.split_first_chunk::<4>()?;
                let (message, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
                Some((self.time, message, self.bytes.len() - rest.len()))
            }
            (format, bytes) => {
                let mut reader = block::reader(bytes);
                let is_packed = format == Format::Packed;
                let (time, message) =
                    block::read_message(is_packed, self.time, &mut reader).ok()?;
                Some((time, message, reader.position()))
            }
        }
    }

    /// Removes the first message or sub-batch, whose stored size [`Self::front`] has returned.
    #[inline]
    pub(crate) fn advance(&mut self, offsets: u32, size: usize) {
        self.offset += u64::from(offsets);
        self.bytes.advance(size);
    }

    /// Removes and returns the first message or sub-batch, unless it is malformed.
    pub(crate) fn take_front(&mut self) -> Option<Entry> {
        let (time, message, size) = self.front()?;
        let entry = Entry {
            offset: self.offset,
            time,
            message: self.bytes.slice_ref(message),
        };
        self.advance(offsets_of(&entry.message), size);
        Some(entry)
    }

    /// A packed block whose bytes end after its first message.
    #[cfg(test)]
    pub(crate) fn truncated(offset: u64, end: u64, message: &[u8]) -> Self {
        let mut bytes = 0_u64.to_le_bytes().to_vec();
        bytes.extend_from_slice(&(message.len() as u32).to_le_bytes());
        bytes.extend_from_slice(message);
        Self {
            offset,
            end,
            time: Time(0),
            format: Format::Packed,
            bytes: bytes.into(),
        }
    }
}
