//! Replaces the stored sub-batches of a page with their messages.
//!
//! Invariant: the reader does this, and never the lane, because decompression takes long.

use bytes::BytesMut;

use super::request::{Entry, Filter, Position, StreamAnswer};
use crate::message::amqp10::VerbatimBuffers;
use crate::message::filter::Evaluation;
use crate::message::sub_batch::{SUB_BATCH_BYTES_MAX, StoredBatch, is_sub_batch, offsets_of};

/// A reader keeps at most this many bytes of a sub-batch, plus one message. It reads and
/// decompresses a larger one again, because a connection can have hundreds of readers.
const UNPACKED_BYTES_MAX: usize = 1 << 20;

/// The messages that a reader wants of a sub-batch. A replica cannot select them.
#[derive(Clone, Copy, Default)]
pub(crate) struct Selection<'a> {
    pub(crate) from: u64,
    pub(crate) filter: Option<&'a Filter>,
    /// In milliseconds since 1970, for the filter's expression.
    pub(crate) now: u64,
}

impl Entry {
    /// The offset after the message, or after the last message of the sub-batch.
    #[inline]
    pub(crate) fn end(&self) -> u64 {
        self.offset + u64::from(offsets_of(&self.message))
    }

    /// The first selected messages of a sub-batch, and the position of its rest. The error is the
    /// answer `Corrupt`.
    pub(crate) fn unpack(
        &self,
        selection: Selection<'_>,
    ) -> Result<(Vec<Self>, Option<Position>), StreamAnswer> {
        let corrupt = || StreamAnswer::Corrupt {
            first: self.offset,
            last: self.end() - 1,
        };
        let stored = StoredBatch::decode(&self.message).ok_or_else(corrupt)?;
        let mut plain = Vec::new();
        let messages = stored.batch.unpack(SUB_BATCH_BYTES_MAX, &mut plain);
        let messages = (self.offset..).zip(messages.map_err(|_| corrupt())?);
        let mut buffers = VerbatimBuffers::default();
        let mut evaluation = Evaluation::at(selection.now);
        let mut out = BytesMut::new();
        let mut ends = Vec::new();
        let mut rest = None;
        for (offset, message) in messages.filter(|it| it.0 >= selection.from) {
            let start = out.len();
            if start >= UNPACKED_BYTES_MAX {
                rest = Some(Position::before_more(offset));
                break;
            }
            let mut parts = buffers.fill(message, "");
            parts.routing_key = stored.routing_key;
            parts.encode(&mut out);
            let filter = selection.filter;
            match filter.is_none_or(|it| it.matches(&out[start..], &mut evaluation)) {
                true => ends.push((offset, out.len() - start)),
                false => out.truncate(start),
            }
        }
        let mut all = out.freeze();
        let entries = ends.into_iter().map(|(offset, len)| Self {
            offset,
            time: self.time,
            message: all.split_to(len),
        });
        Ok((entries.collect(), rest))
    }
}

impl StreamAnswer {
    /// The same answer without sub-batches. A page ends before one that is corrupt, and can end
    /// within a large one.
    pub(crate) fn unpacked(self, selection: Selection<'_>) -> Self {
        let (stored, next) = match self {
            Self::Page { entries, next } if entries.iter().any(|it| is_sub_batch(&it.message)) => {
                (entries, next)
            }
            other => return other,
        };
        let mut entries = Vec::new();
        for entry in stored {
            if !is_sub_batch(&entry.message) {
                entries.push(entry);
                continue;
            }
            match entry.unpack(selection) {
                Ok((messages, None)) => entries.extend(messages),
                Ok((messages, Some(next))) => {
                    entries.extend(messages);
                    return Self::Page { entries, next };
                }
                Err(corrupt) if entries.is_empty() => return corrupt,
                Err(_) => {
                    let next = Position::before_more(entry.offset);
                    return Self::Page { entries, next };
                }
            }
        }
        Self::Page { entries, next }
    }
}
