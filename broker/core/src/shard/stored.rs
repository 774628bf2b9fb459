//! Measures the bytes that a leader's queues store, for the quotas of their vhosts.
//!
//! Invariant: one call reads a bounded number of queues, and a shard supports only one reader.

use super::Shard;
use super::queue::Queue;
use super::queue::blocks::Blocks;
use super::queue::reference::MessageRef;
use crate::ids::QueueId;

/// The bytes that each message counts for its log record and its reference in checkpoints.
pub const MESSAGE_OVERHEAD_BYTES: u64 = 64;
/// Measuring a queue scans one block of its messages, and one of its dead messages.
const QUEUES_AT_ONCE: usize = 128;
const CHUNKS_AT_ONCE: usize = 4096;

/// The position in a pass over the queues.
#[derive(Clone, Copy, Debug)]
pub struct Cursor {
    chunk: usize,
    /// The pass also reads the queues that have not changed since the last one.
    reads_all: bool,
}

impl Cursor {
    pub(crate) fn first(reads_all: bool) -> Self {
        Self {
            chunk: 0,
            reads_all,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    pub(crate) bytes: u64,
    /// The part that the shard has yet to route to other queues.
    pub(crate) unrouted: u64,
}

#[derive(Debug)]
pub struct Measured {
    /// The slot, id and stored bytes of each queue. A free slot has 0 bytes.
    pub(crate) queues: Vec<(u32, QueueId, Size)>,
    /// The slots from this number on are free.
    pub(crate) slots: u32,
    pub(crate) next: Option<Cursor>,
}

impl Shard {
    /// Continues a pass. Returns `None` unless this replica is the leader.
    #[must_use]
    pub fn measure(&self, mut cursor: Cursor) -> Option<Measured> {
        self.queues_led()?;
        let mut measured = Measured {
            queues: Vec::new(),
            slots: self.slots.end(),
            next: None,
        };
        let end = cursor.chunk + CHUNKS_AT_ONCE;
        while cursor.chunk < end && measured.queues.len() < QUEUES_AT_ONCE {
            let Some(slots) = self.slots.take_unmeasured(cursor.chunk, cursor.reads_all) else {
                return Some(measured);
            };
            measured
                .queues
                .extend(slots.map(|at| match self.slots.at(at) {
                    Some(slot) => (at, slot.queue.id, measure_queue(&slot.queue)),
                    None => (at, QueueId(0), Size::default()),
                }));
            cursor.chunk += 1;
        }
        measured.next = Some(cursor);
        Some(measured)
    }
}

fn measure_queue(queue: &Queue) -> Size {
    let sum = |it: &Blocks<MessageRef>| it.bytes() + it.len() * MESSAGE_OVERHEAD_BYTES;
    let dead = queue.dead().map_or(0, |it| sum(&it.messages));
    let stream = queue.stream().map_or(0, |it| it.bytes);
    let annotations = queue.annotation_table().map_or(0, |it| it.bytes() as u64);
    let bytes = sum(&queue.messages) + dead + stream + annotations;
    let unrouted = if queue.forwards_messages() {
        bytes
    } else {
        dead
    };
    Size { bytes, unrouted }
}
