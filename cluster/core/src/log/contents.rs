//! The bytes of a disk write, in a form that the disk thread encodes.
//!
//! The lane only assigns positions to records. Their checksums and copies take time per byte, so
//! they are left to the thread that performs the write, which does not hold the lane's lock.

use std::convert::Infallible;

use bytes::Bytes;

use crate::log::record::{self, At, Head, SEGMENT_HEAD_BYTES};

/// The data of an [`Op::Write`](crate::log::disk::Op::Write).
#[derive(Clone, Debug)]
pub enum Contents {
    /// Bytes that are already encoded.
    Encoded(Bytes),
    /// Consecutive records of a segment, of which the first is at `start`. The segment's header
    /// precedes its first record.
    Records {
        start: At,
        records: Vec<(Head, Bytes)>,
    },
}

impl Contents {
    /// The number of encoded bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        match self {
            Self::Encoded(bytes) => bytes.len() as u64,
            Self::Records { start, records } => {
                let sizes = records.iter().map(|(_, it)| record::size(it.len() as u32));
                u64::from(start.offset - Self::file_offset(*start) + sizes.sum::<u32>())
            }
        }
    }

    /// The file offset of the write whose first record is at `start`.
    pub(super) fn file_offset(start: At) -> u32 {
        match start.offset {
            SEGMENT_HEAD_BYTES => 0,
            offset => offset,
        }
    }

    /// Passes the encoded bytes to `put`, in order. Each payload directly follows its checksum, so
    /// `put` finds it in the CPU's cache.
    ///
    /// # Errors
    /// Returns the first error of `put`.
    pub fn encode<E>(&self, mut put: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        let (mut at, records) = match self {
            Self::Encoded(bytes) => return put(bytes),
            Self::Records { start, records } => (*start, records),
        };
        if Self::file_offset(at) == 0 {
            put(&record::encode_segment_head(at.log, at.segment, false))?;
        }
        for (head, payload) in records {
            let length = payload.len() as u32;
            put(&record::encoded_head(at, head, payload))?;
            put(payload)?;
            put(record::padding(length))?;
            at.offset += record::size(length);
        }
        Ok(())
    }

    /// The encoded bytes in one buffer.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.size() as usize);
        let Ok(()) = self.encode(|part| {
            bytes.extend_from_slice(part);
            Ok::<(), Infallible>(())
        });
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::SegmentId;

    #[test]
    fn records_are_valid_at_their_offsets_in_a_new_and_in_a_begun_segment() {
        for (offset, header_bytes) in [(SEGMENT_HEAD_BYTES, SEGMENT_HEAD_BYTES), (8192, 0)] {
            let (log, segment) = (3, SegmentId(5));
            let mut at = At {
                log,
                segment,
                offset,
            };
            let records = [0, 1, 8, 5003].map(|len| (Head::seal(), Bytes::from(vec![7; len])));
            let contents = Contents::Records {
                start: at,
                records: records.to_vec(),
            };
            let bytes = contents.to_vec();
            assert_eq!(bytes.len() as u64, contents.size());
            let mut rest = &bytes[header_bytes as usize..];
            for (head, payload) in records {
                let found = record::parse(at, rest).expect("is valid");
                assert_eq!((found.head, found.payload), (head, &payload[..]));
                at.offset += found.size;
                rest = &rest[found.size as usize..];
            }
            assert!(rest.is_empty());
        }
    }
}
