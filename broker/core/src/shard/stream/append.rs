//! The command with which stream clients publish, and its deduplication (decision 0186).
//!
//! Its fields are the producer's name, `after`, the entries and the messages. The last two follow
//! their sizes u32. An entry is a publishing id u64 and a number of messages u32, and a message is
//! an enqueue command without queues. A stored sub-batch counts as one message here. A block
//! includes the fields before the messages, so that consecutive commands form one block.
//!
//! Invariant: a producer's sequence never passes an id whose batch was refused.

use bytes::{BufMut as _, BytesMut};
use warren_cluster_core::broken;
use warren_cluster_core::ids::{BodyLocation, Time};
use warren_cluster_core::machine::{Context, Malformed};
use warren_cluster_core::read::Reader;

use super::command::{STREAM, StreamCommand, put_name, put_optional, read_name, read_optional};
use crate::discards::Discard;
use crate::ids::QueueId;
use crate::message::MessageParts;
use crate::message::sub_batch::{StoredBatch, offsets_of};
use crate::shard::Shard;
use crate::shard::command::{self, Command, ENQUEUE};
use crate::shard::effect::Effect;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::shard) struct Append<'a> {
    /// Empty if the producer has no name, and so no deduplication.
    producer: &'a [u8],
    /// The highest id that the producer has sent in commands that had no outcome yet.
    after: Option<u64>,
    entries: &'a [u8],
    messages: &'a [u8],
}

/// Collects the messages of one command.
#[derive(Default)]
pub(crate) struct AppendBuilder {
    entries: Vec<u8>,
    messages: BytesMut,
    count: u32,
}

impl AppendBuilder {
    #[inline]
    pub(crate) fn add(&mut self, message: &MessageParts<'_>) {
        command::encode_enqueue(&mut self.messages, &[], None, message);
        self.count += 1;
    }

    pub(crate) fn add_sub_batch(&mut self, stored: &StoredBatch<'_>) {
        // The command has no flags and no queues.
        self.messages.put_slice(&[ENQUEUE, 0, 0, 0, 0, 0]);
        self.messages.put_u32_le(stored.encoded_len() as u32);
        stored.encode(&mut self.messages);
        self.count += 1;
    }

    /// Gives this publishing id to the messages since the last call.
    pub(crate) fn end_entry(&mut self, id: u64) {
        self.entries.put_u64_le(id);
        self.entries.put_u32_le(std::mem::take(&mut self.count));
    }

    pub(crate) fn bytes(&self) -> usize {
        self.messages.len()
    }

    /// Appends the command, and empties the builder.
    pub(crate) fn finish(
        &mut self,
        queue: QueueId,
        producer: &[u8],
        after: Option<u64>,
        out: &mut BytesMut,
    ) {
        if self.count > 0 {
            self.end_entry(0);
        }
        let append = Append {
            producer,
            after,
            entries: &self.entries,
            messages: &self.messages,
        };
        StreamCommand::Append(append).encode(queue, out);
        self.entries.clear();
        self.messages.clear();
    }
}

impl<'a> Append<'a> {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        put_name(self.producer, out);
        put_optional(self.after, out);
        for part in [self.entries, self.messages] {
            out.put_u32_le(part.len() as u32);
            out.put_slice(part);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let (head, len) = Self::decode_head(reader)?;
        Ok(Self {
            messages: reader.take(len)?,
            ..head
        })
    }

    /// Stops before the messages, and also returns their size.
    fn decode_head(reader: &mut Reader<'a>) -> Result<(Self, usize), Malformed> {
        let producer = read_name(reader)?;
        let after = read_optional(reader)?;
        let len = reader.u32()? as usize;
        let head = Self {
            producer,
            after,
            entries: reader.take(len)?,
            messages: &[],
        };
        Ok((head, reader.u32()? as usize))
    }

    /// Advances to the first message, if a block continues with this command.
    #[inline]
    pub(super) fn skip_head(reader: &mut Reader<'a>) -> Result<(), Malformed> {
        if reader.clone().u8()? == STREAM {
            // The tag, the queue id and the kind.
            reader.take(10)?;
            Self::decode_head(reader)?;
        }
        Ok(())
    }
}

impl Shard {
    /// Applies a command whose `len` bytes after the tag begin at `place`.
    pub(super) fn apply_append(
        &mut self,
        (id, append): (QueueId, Append<'_>),
        (place, len, time): (BodyLocation, usize, Time),
        context: &mut Context<'_, Effect>,
    ) -> Result<(), Malformed> {
        let start = len - append.messages.len();
        let mut target = self.begin_append(id, &append, context);
        let mut entries = Reader::new("entries of an append", append.entries);
        let mut reader = Reader::new("messages of an append", append.messages);
        let keeps_all = append.producer.is_empty() || broken!("stream_duplicate_stored");
        while !entries.is_empty() {
            let publishing_id = Some(entries.u64()?);
            let count = entries.u32()?;
            let slot = match &mut target {
                Ok((at, last)) if keeps_all || publishing_id > *last => {
                    *last = publishing_id;
                    Ok(*at)
                }
                Ok(_) => Err(Discard::Duplicate),
                Err(reason) => Err(*reason),
            };
            let mut messages = 0_u64;
            for _ in 0..count {
                let before = reader.position();
                let Command::Enqueue { message, .. } = command::decode(&mut reader)? else {
                    return Err(reader.malformed("not a message"));
                };
                messages += u64::from(offsets_of(message));
                let offset = reader.position() - message.len();
                let head = if before == 0 {
                    1 + start + offset
                } else {
                    offset - before
                };
                if let Ok(at) = slot {
                    let place = place.plus((start + offset) as u32);
                    self.append_to_stream(at, place, (head as u32, message), time, context);
                }
            }
            match slot.err().filter(|_| self.leader.is_here()) {
                Some(reason @ Discard::Duplicate) => {
                    self.counters.count_discards(id, reason, messages);
                }
                Some(reason) => self.counters.totals.discards[reason] += messages,
                None => {}
            }
        }
        if let Ok((at, last)) = target
            && !append.producer.is_empty()
            && let Some(slot) = self.slots.at_mut(at)
        {
            slot.queue
                .stream_or_default()
                .raise_sequence(append.producer, last, time);
        }
        reader.finish("an append has messages without an entry")
    }

    /// The stream's slot and the producer's highest id, or the reason to drop all messages.
    fn begin_append(
        &mut self,
        id: QueueId,
        append: &Append<'_>,
        context: &mut Context<'_, Effect>,
    ) -> Result<(u32, Option<u64>), Discard> {
        let at = self.slots.find(id).ok_or(Discard::QueueDeleted)?;
        let queue = self.slots.at_mut(at).map(|slot| &mut slot.queue);
        let queue = queue.filter(|it| it.is_stream() && !it.closed);
        let queue = queue.ok_or(Discard::QueueDeleted)?;
        self.saving.before_header(queue, context);
        let known = queue.stream_or_default().sequence(append.producer);
        let last = known.and_then(|it| it.last);
        // An earlier batch was refused, so the session confirms nothing after it (rule 26).
        if !append.producer.is_empty() && last < append.after && !broken!("stream_gap_ignored") {
            return Err(Discard::PublishFailed);
        }
        Ok((at, last))
    }
}
