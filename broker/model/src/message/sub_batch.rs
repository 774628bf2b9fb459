//! The stored form of a stream client's sub-batch, which takes one offset per message.
//!
//! It has the layout of a message with format 2. The routing key is the stream's name, and the body
//! is the published data. The place of the properties has, little endian: the compression u8, the
//! number of messages u16 and their declared size u32.
//!
//! Invariant: only streams and their backups contain this format.

use bytes::{BufMut as _, BytesMut};
use warren_protocol::stream::{Compression, SubBatch};

use super::{HEAD_BYTES, MessageParts};

/// The first cluster version whose streams store sub-batches.
pub const SUB_BATCHES_SINCE: u32 = 6;
/// The maximum size of a decompressed sub-batch.
pub const SUB_BATCH_BYTES_MAX: usize = 16 << 20;

pub(super) const FORMAT: u8 = 2;
const FIELDS_BYTES: usize = 7;

/// A backup has one record per offset. This sub-batch without messages stands for each offset of a
/// sub-batch except the first.
pub const CONTINUATION: &[u8] = &[0, 0, FORMAT, 0, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StoredBatch<'a> {
    /// The routing key of all messages, which has at most 255 bytes.
    pub routing_key: &'a [u8],
    pub batch: SubBatch<'a>,
}

impl<'a> StoredBatch<'a> {
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        HEAD_BYTES + self.routing_key.len() + FIELDS_BYTES + self.batch.data.len()
    }

    pub fn encode(&self, out: &mut BytesMut) {
        out.put_slice(&[0, self.routing_key.len() as u8, FORMAT, 0]);
        out.put_u32_le(FIELDS_BYTES as u32);
        out.put_slice(self.routing_key);
        out.put_u8(self.batch.compression as u8);
        out.put_u16_le(self.batch.messages);
        out.put_u32_le(self.batch.size);
        out.put_slice(self.batch.data);
    }

    /// Returns `None` for a single message, and for a malformed sub-batch.
    #[inline]
    #[must_use]
    pub fn decode(stored: &'a [u8]) -> Option<Self> {
        is_sub_batch(stored).then(|| Self::decode_fields(stored))?
    }

    fn decode_fields(stored: &'a [u8]) -> Option<Self> {
        let parts = MessageParts::decode(stored)?;
        let &[compression, low, high, size @ ..] =
            parts.properties.first_chunk::<FIELDS_BYTES>()?;
        Some(Self {
            routing_key: parts.routing_key,
            batch: SubBatch {
                compression: *Compression::ALL.get(usize::from(compression))?,
                messages: u16::from_le_bytes([low, high]),
                size: u32::from_le_bytes(size),
                data: parts.body,
            },
        })
    }
}

#[inline]
#[must_use]
pub fn is_sub_batch(stored: &[u8]) -> bool {
    stored.get(2) == Some(&FORMAT)
}

/// The number of offsets that a stored message or sub-batch takes.
#[inline]
#[must_use]
pub fn offsets_of(stored: &[u8]) -> u32 {
    StoredBatch::decode(stored).map_or(1, |it| it.batch.messages.max(1).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::is_known;

    #[test]
    fn sub_batch_round_trips_and_takes_one_offset_per_message() {
        for compression in Compression::ALL {
            let mut buffer = Vec::new();
            let batch = SubBatch::pack(compression, &[b"a", b"b", b"c"], &mut buffer);
            let stored = StoredBatch {
                routing_key: b"events",
                batch: batch.expect("fits"),
            };
            let mut out = BytesMut::new();
            stored.encode(&mut out);
            assert_eq!(StoredBatch::decode(&out), Some(stored));
            assert_eq!((out.len(), offsets_of(&out)), (stored.encoded_len(), 3));
            assert!(is_known(&out));
        }
        let continuation = StoredBatch::decode(CONTINUATION).expect("is well formed");
        assert_eq!(continuation.batch.messages, 0);
        assert_eq!(offsets_of(&[0; HEAD_BYTES]), 1);
    }
}
