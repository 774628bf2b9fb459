//! The replicated state of a stream: an index of its blocks, and the stored consumer offsets.
//!
//! A block is a run of consecutive messages that the log stores as one body. Catch-up, repair and
//! compaction therefore treat it like a message of a queue (decision 0084).
//!
//! Invariants:
//! - The blocks cover the offsets from [`Stream::first`] to [`Stream::next`] without gaps, and
//!   their times never decrease.
//! - A block id names the same bytes on every replica, and is never reused.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use warren_cluster_core::ids::{BodyLocation, Time};
use warren_cluster_core::machine::{Bodies, LiveRef};

use super::stream_clients::{Sequence, StreamClients};
use crate::definitions::links::SHOVEL_OFFSET_PREFIX;

/// The maximum number of stored offsets per stream.
pub const OFFSETS_MAX: usize = 10_000;
/// The number of blocks per range of [`Stream::live_ranges`].
const RANGE_BLOCKS: usize = 1024;

/// Consecutive messages of a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Block {
    pub(crate) first: u64,
    /// When the block's newest message was stored.
    pub(crate) time: Time,
    pub(crate) place: BodyLocation,
    /// The block's size in the log.
    pub(crate) len: u32,
    /// The number of messages, including those in sub-batches.
    pub(crate) count: u32,
    /// The size of the block's encoded messages and sub-batches.
    pub(crate) bytes: u32,
    /// The block was merged from smaller blocks. Otherwise it is a run of enqueue commands in one
    /// entry.
    pub(crate) is_packed: bool,
}

const _: () = assert!(size_of::<Block>() == 40);

/// The index of a stream's blocks, and its stored consumer offsets.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stream {
    pub(crate) blocks: VecDeque<Block>,
    /// The offset of the next message.
    pub(crate) next: u64,
    /// The first offset of the batch that was published last.
    pub(crate) last_batch: u64,
    pub(crate) bytes: u64,
    /// The offset at which each named consumer continues.
    pub(crate) offsets: BTreeMap<Bytes, u64>,
    /// It exists only if the stream has had a named producer or a consumer group.
    pub(crate) clients: Option<Box<StreamClients>>,
    /// The offsets whose blocks a running checkpoint has not written yet.
    pub(crate) unsaved: Range<u64>,
}

/// The first offset of the block with this id.
#[must_use]
pub fn first_offset_of_block(id: u64) -> u64 {
    id >> 1
}

impl Block {
    /// The block's id, which is its first offset and whether it is packed. That is unique, because
    /// a message is packed at most once.
    pub(crate) fn id(&self) -> u64 {
        self.first << 1 | u64::from(self.is_packed)
    }

    pub(crate) fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    fn live(&self) -> LiveRef {
        LiveRef {
            id: self.id(),
            place: self.place,
            len: self.len,
        }
    }
}

impl Stream {
    /// The oldest retained offset.
    pub(crate) fn first(&self) -> u64 {
        self.blocks.front().map_or(self.next, |block| block.first)
    }

    pub(crate) fn len(&self) -> u64 {
        self.next - self.first()
    }

    pub(crate) fn sequence(&self, producer: &[u8]) -> Option<Sequence> {
        self.clients.as_ref()?.producers.get(producer).copied()
    }

    /// Returns false if the stream has too many producers.
    pub(crate) fn raise_sequence(&mut self, producer: &[u8], last: Option<u64>, now: Time) -> bool {
        self.clients
            .get_or_insert_default()
            .raise(producer, last, now)
    }

    /// The index of the first block that ends after `offset`.
    fn index_of(&self, offset: u64) -> usize {
        self.blocks.partition_point(|block| block.end() <= offset)
    }

    /// The block that contains `offset`, and all later blocks.
    pub(crate) fn blocks_from(&self, offset: u64) -> impl Iterator<Item = &Block> + Clone {
        self.blocks.range(self.index_of(offset)..)
    }

    /// The first block with a message that was stored at `time` or later.
    pub(crate) fn block_at(&self, time: Time) -> Option<&Block> {
        let at = self.blocks.partition_point(|block| block.time < time);
        self.blocks.get(at)
    }

    /// The number of retained messages that a named consumer at `offset` has not processed.
    pub(crate) fn lag(&self, name: &[u8], offset: u64) -> u64 {
        match name.starts_with(SHOVEL_OFFSET_PREFIX) {
            true => 0,
            false => self.next.saturating_sub(offset.max(self.first())),
        }
    }

    /// The lowest offset at which a named consumer continues.
    pub(crate) fn slowest_offset(&self) -> Option<u64> {
        self.consumer_offsets().map(|it| *it.1).min()
    }

    /// A shovel's offset is a position in another stream.
    fn consumer_offsets(&self) -> impl Iterator<Item = (&Bytes, &u64)> {
        let all = self.offsets.iter();
        all.filter(|it| !it.0.starts_with(SHOVEL_OFFSET_PREFIX))
    }

    /// Deletes the lowest stored offset, if retention has removed its message.
    pub(crate) fn forget_overtaken_offset(&mut self) {
        let lowest = self.consumer_offsets().min_by_key(|it| *it.1);
        let overtaken = lowest.filter(|it| *it.1 < self.first());
        if let Some(name) = overtaken.map(|it| it.0.clone()) {
            self.offsets.remove(&name);
        }
    }

    /// Appends the message or the sub-batch of the enqueue command at `place`, which takes `count`
    /// offsets. Returns whether it begins a block.
    ///
    /// Two commands are adjacent only within one entry, because a header precedes each entry. All
    /// replicas therefore form the same blocks, although their locations differ.
    pub(crate) fn append(
        &mut self,
        key: u64,
        (place, len): (BodyLocation, u32),
        (count, bytes, time): (u32, u32, Time),
        bodies: &mut dyn Bodies,
    ) -> bool {
        let first = self.next;
        self.next += u64::from(count);
        self.bytes += u64::from(bytes);
        if let Some(last) = self.blocks.back_mut()
            && !last.is_packed
            && last.place.segment == place.segment
            && last.place.offset.checked_add(last.len) == Some(place.offset)
            && let Some(total) = last.count.checked_add(count)
        {
            bodies.retain(key, last.id(), last.place, last.len + len);
            bodies.release(last.place, last.len);
            last.len += len;
            last.count = total;
            last.time = time;
            last.bytes += bytes;
            return false;
        }
        let block = Block {
            first,
            time,
            place,
            len,
            count,
            bytes,
            is_packed: false,
        };
        bodies.retain(key, block.id(), place, len);
        self.blocks.push_back(block);
        self.last_batch = first;
        true
    }

    /// Replaces the blocks of exactly these offsets with one packed block. Does nothing if
    /// retention has removed some of them.
    pub(crate) fn pack(
        &mut self,
        key: u64,
        offsets: Range<u64>,
        (place, len): (BodyLocation, u32),
        bodies: &mut dyn Bodies,
    ) {
        let range = self.index_of(offsets.start)..self.index_of(offsets.end);
        let parts = self.blocks.range(range.clone());
        let (Some(&first), Some(&last)) = (parts.clone().next(), parts.clone().next_back()) else {
            return;
        };
        if (first.first..last.end()) != offsets || parts.clone().any(|it| it.is_packed) {
            return;
        }
        let packed = Block {
            first: first.first,
            time: last.time,
            place,
            len,
            count: parts.clone().map(|it| it.count).sum(),
            bytes: parts.map(|it| it.bytes).sum(),
            is_packed: true,
        };
        bodies.retain(key, packed.id(), place, len);
        for part in self.blocks.drain(range.clone()) {
            bodies.release(part.place, part.len);
        }
        self.blocks.insert(range.start, packed);
    }

    /// Removes the blocks that end at or before `offset`. Returns the number of their messages.
    pub(crate) fn trim(&mut self, offset: u64, bodies: &mut dyn Bodies) -> u64 {
        let first = self.first();
        while let Some(block) = self.blocks.pop_front_if(|block| block.end() <= offset) {
            self.bytes -= u64::from(block.bytes);
            bodies.release(block.place, block.len);
        }
        if self.blocks.len() * 4 < self.blocks.capacity() {
            self.blocks.shrink_to(self.blocks.len() * 2);
        }
        self.first() - first
    }

    pub(crate) fn live(&self, ids: RangeInclusive<u64>) -> impl Iterator<Item = LiveRef> {
        let from = self.blocks.partition_point(|it| it.id() < *ids.start());
        let blocks = self.blocks.range(from..).map(Block::live);
        blocks.take_while(move |it| it.id <= *ids.end())
    }

    pub(crate) fn live_ranges(&self) -> impl Iterator<Item = RangeInclusive<u64>> {
        let starts = (0..self.blocks.len()).step_by(RANGE_BLOCKS);
        starts.map(|at| {
            let last = (at + RANGE_BLOCKS).min(self.blocks.len()) - 1;
            self.blocks[at].id()..=self.blocks[last].id()
        })
    }

    pub(crate) fn relocate(
        &mut self,
        (key, id): (u64, u64),
        from: BodyLocation,
        to: BodyLocation,
        bodies: &mut dyn Bodies,
    ) {
        if let Ok(at) = self.blocks.binary_search_by_key(&id, Block::id)
            && let Some(block) = self.blocks.get_mut(at).filter(|it| it.place == from)
        {
            block.place = to;
            bodies.retain(key, id, to, block.len);
            bodies.release(from, block.len);
        }
    }
}
