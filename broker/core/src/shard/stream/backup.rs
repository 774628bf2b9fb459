//! Reads the messages of a stream for a backup, and appends messages from a backup.
//!
//! In a backup, a message's id is its offset plus one, and its time of storage takes the place of
//! the expiry. A snapshot needs no copies, because retention pauses while it exists. A
//! sub-batch has the id of its first message, and each further id is a [`CONTINUATION`].

use bytes::Bytes;
use warren_cluster_core::ids::{BodyLocation, Time};
use warren_cluster_core::machine::{Bodies, Context};

use super::block;
use crate::ids::QueueId;
use crate::message::sub_batch::{CONTINUATION, offsets_of};
use crate::shard::Shard;
use crate::shard::backup::{
    IdRange, MessageState, READ_BYTES, READ_MESSAGES, RESTORE_HEAD_BYTES, Restore, SavedMessage,
};
use crate::shard::effect::Effect;
use crate::shard::queue::stream::Stream;

/// A response ends within a block at this number, because sub-batches can have millions of offsets.
const RECORDS_MAX: usize = 16 * READ_MESSAGES;

/// The first messages of the range. `None` while the first block is being read from disk.
pub(in crate::shard) fn read(
    stream: &Stream,
    IdRange { queue, first, last }: IdRange,
    bodies: &mut dyn Bodies,
) -> Option<Vec<SavedMessage>> {
    let (mut found, mut size) = (Vec::new(), 0);
    let blocks = stream.blocks_from(first.saturating_sub(1));
    let mut blocks = blocks.take_while(|block| block.first < last);
    while found.len() < READ_MESSAGES
        && size < READ_BYTES
        && let Some(block) = blocks.next()
    {
        let bytes = bodies.get(block.place, block.len);
        if bytes.is_none() && bodies.want(queue.0, block.id(), block.place, block.len) {
            bodies.want_next(queue.0, &mut blocks.map(|it| (it.place, it.len)));
            return (!found.is_empty()).then_some(found);
        }
        // The messages of a corrupt block are reported as empty.
        let bytes = bytes.unwrap_or_default();
        let mut reader = block::reader(&bytes);
        let mut next = block.first + 1;
        while next <= block.end().min(last) {
            let (time, message, count) = match block::next_message(block, &mut reader) {
                Ok((time, it)) => (time, bytes.slice_ref(it), offsets_of(it).into()),
                Err(_) => (block.time, Bytes::new(), block.end() + 1 - next),
            };
            for id in next.max(first)..(next + count).min(last + 1) {
                if found.len() >= RECORDS_MAX {
                    return Some(found);
                }
                let message = match id == next || message.is_empty() {
                    true => message.clone(),
                    false => Bytes::from_static(CONTINUATION),
                };
                size += message.len();
                found.push(saved(queue, id, time, message));
            }
            next += count;
        }
    }
    Some(found)
}

fn saved(queue: QueueId, id: u64, time: Time, message: Bytes) -> SavedMessage {
    SavedMessage {
        queue,
        id,
        state: MessageState {
            expiry: Some(time),
            ..MessageState::default()
        },
        message,
        copy_of: None,
    }
}

impl Shard {
    /// A stream that has never had a message starts at the offset of the backup's first message.
    pub(in crate::shard) fn restore_to_stream(
        &mut self,
        at: u32,
        restore: &Restore<'_>,
        (place, now): (BodyLocation, Time),
        context: &mut Context<'_, Effect>,
    ) {
        let Some(queue) = self.slots.at_mut(at).map(|slot| &mut slot.queue) else {
            return;
        };
        self.saving.before_header(queue, context);
        if queue.stream_or_default().next == 0 {
            queue.next = restore.id.max(1);
            queue.stream_or_default().next = queue.next - 1;
        }
        let stream = queue.stream_or_default();
        let earliest = stream.blocks.back().map_or(Time(0), |block| block.time);
        let time = restore.state.expiry.unwrap_or(now).min(now).max(earliest);
        let stored = (RESTORE_HEAD_BYTES, restore.message);
        self.append_to_stream(at, place, stored, time, context);
    }
}
