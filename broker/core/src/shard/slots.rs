//! Stores a shard's queues in a slab, with an index by queue id.
//!
//! Invariant: every id in the index refers to the slot of that queue, and all other slots are free.
//!
//! A queue with at most one message costs one slot and one index entry, and no allocation of its
//! own. Slots are allocated in fixed-size chunks, so growth copies nothing and leaves few slots
//! empty. A shard without queues keeps one chunk.
//!
//! Mutable access marks a slot as changed, so that statistics and quotas can skip idle queues.

use std::cell::Cell;
// tidy: allow hash-map: it is never iterated, and its hash has no seed.
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use crate::ids::QueueId;
use crate::shard::delivery::Delivery;
use crate::shard::queue::Queue;
use crate::shard::queue::options::{Options, SharedOptions};

/// A queue and its leader-only state.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) queue: Queue,
    /// The leader's delivery state. It is created on demand, and freed when it holds no
    /// information.
    pub(super) delivery: Option<Box<Delivery>>,
    /// Messages below this id may have been delivered by an earlier leader.
    pub(super) suspect: u64,
}

impl Slot {
    #[inline]
    pub(super) fn has_ordered_groups(&self) -> bool {
        self.delivery
            .as_ref()
            .is_some_and(|it| it.has_ordered_groups())
    }

    /// On the leader: the id from which no message was ever delivered, and the exceptions. Those
    /// are the messages of each listed priority below the listed id.
    pub(super) fn delivery_marks(&self) -> (u64, BTreeMap<u8, u64>) {
        let (mut from, mut below) = self.inherited_marks();
        match &self.delivery {
            Some(delivery) if self.queue.has_levels => {
                delivery.add_delivery_marks(&self.queue, &mut below);
            }
            Some(delivery) => from = from.max(delivery.first_undelivered()),
            None => {}
        }
        (from, below)
    }

    /// Like [`Self::delivery_marks`], without the deliveries of this leader.
    pub(super) fn inherited_marks(&self) -> (u64, BTreeMap<u8, u64>) {
        let below = self.queue.delivery_marks().cloned().unwrap_or_default();
        (self.suspect.max(1), below)
    }

    /// The runs of queued messages that this leader has delivered, if groups have let them overtake
    /// others. Returns `None` without groups, or if there are too many runs to log.
    pub(super) fn overtaking_deliveries(&self) -> Option<Vec<(u64, u64)>> {
        self.delivery.as_ref()?.delivered_runs()
    }
}

// The size is limited so that a million queues fit into memory.
const _: () = assert!(size_of::<Option<Slot>>() <= 136);

const CHUNK_SLOTS: usize = u64::BITS as usize;

#[derive(Debug)]
struct Chunk {
    slots: Box<[Option<Slot>; CHUNK_SLOTS]>,
    /// One bit per slot. Both of its readers clear it, and have only shared access.
    changed: Cell<u64>,
    /// The changes that quotas have seen, and statistics have not.
    unreported: Cell<u64>,
    /// The changes that only quotas have yet to see.
    unmeasured: Cell<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    chunks: Vec<Chunk>,
    /// The number of slots that were ever used. Later slots are free, and are not listed in `free`.
    end: u32,
    free: Vec<u32>,
    index: HashMap<QueueId, u32, BuildHasherDefault<IdHasher>>,
    shared: SharedOptions,
}

/// Spreads the dense ids with one multiplication, and combines both halves of the product.
#[derive(Debug, Default)]
struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word) * 0x9e37_79b9_7f4a_7c15;
        self.0 = (product >> 64) as u64 ^ product as u64;
    }
}

/// The slots of a chunk whose bits are set.
fn slots_of(chunk: usize, mut bits: u64) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let lowest = bits.trailing_zeros();
        bits &= bits.checked_sub(1)?;
        Some((chunk * CHUNK_SLOTS) as u32 + lowest)
    })
}

impl Slots {
    /// The number of queues.
    pub(super) fn len(&self) -> usize {
        self.index.len()
    }

    /// The number of slots, including free ones.
    pub(super) fn end(&self) -> u32 {
        self.end
    }

    // Inlined because it runs for each message.
    #[inline(always)]
    pub(super) fn find(&self, id: QueueId) -> Option<u32> {
        self.index.get(&id).copied()
    }

    pub(super) fn at(&self, slot: u32) -> Option<&Slot> {
        let slot = slot as usize;
        self.chunks.get(slot / CHUNK_SLOTS)?.slots[slot % CHUNK_SLOTS].as_ref()
    }

    pub(super) fn at_mut(&mut self, slot: u32) -> Option<&mut Slot> {
        self.slot_mut(slot)?.as_mut()
    }

    pub(super) fn get(&self, id: QueueId) -> Option<&Slot> {
        self.at(self.find(id)?)
    }

    pub(super) fn get_mut(&mut self, id: QueueId) -> Option<&mut Slot> {
        let slot = self.find(id)?;
        self.at_mut(slot)
    }

    fn slot_mut(&mut self, slot: u32) -> Option<&mut Option<Slot>> {
        let slot = slot as usize;
        let chunk = self.chunks.get_mut(slot / CHUNK_SLOTS)?;
        *chunk.changed.get_mut() |= 1 << (slot % CHUNK_SLOTS);
        Some(&mut chunk.slots[slot % CHUNK_SLOTS])
    }

    /// Like [`Self::at_mut`], for a change that statistics do not show.
    pub(super) fn at_mut_unmarked(&mut self, slot: u32) -> Option<&mut Slot> {
        let slot = slot as usize;
        let chunk = self.chunks.get_mut(slot / CHUNK_SLOTS)?;
        *chunk.unmeasured.get_mut() |= 1 << (slot % CHUNK_SLOTS);
        chunk.slots[slot % CHUNK_SLOTS].as_mut()
    }

    /// Marks a queue whose statistics have changed outside its slot.
    pub(super) fn mark(&mut self, id: QueueId) {
        self.get_mut(id);
    }

    pub(super) fn mark_all(&self) {
        self.chunks.iter().for_each(|it| it.changed.set(u64::MAX));
    }

    pub(super) fn unmark(&self, slot: u32) {
        let slot = slot as usize;
        if let Some(chunk) = self.chunks.get(slot / CHUNK_SLOTS) {
            let bit = 1_u64 << (slot % CHUNK_SLOTS);
            chunk
                .unmeasured
                .update(|bits| bits | (chunk.changed.get() & bit));
            chunk.changed.update(|bits| bits & !bit);
            chunk.unreported.update(|bits| bits & !bit);
        }
    }

    /// The marked slots, starting at `from`, in ascending order. Some may be free.
    pub(super) fn marked(&self, from: u32) -> impl Iterator<Item = u32> {
        let chunks = self
            .chunks
            .iter()
            .enumerate()
            .skip(from as usize / CHUNK_SLOTS);
        let marked = chunks
            .flat_map(|(at, chunk)| slots_of(at, chunk.changed.get() | chunk.unreported.get()));
        marked.filter(move |slot| (from..self.end).contains(slot))
    }

    /// The slots of a chunk that have changed since the last call, or all of them.
    pub(super) fn take_unmeasured(
        &self,
        at: usize,
        all: bool,
    ) -> Option<impl Iterator<Item = u32>> {
        let chunk = self.chunks.get(at)?;
        let changed = chunk.changed.take();
        chunk.unreported.update(|bits| bits | changed);
        let bits = chunk.unmeasured.take() | changed;
        Some(slots_of(at, if all { u64::MAX } else { bits }))
    }

    /// Allocates a slot that was never used.
    fn begin(&mut self) -> u32 {
        let slot = self.end;
        if slot as usize == self.chunks.len() * CHUNK_SLOTS {
            self.chunks.push(Chunk {
                slots: Box::new([const { None }; CHUNK_SLOTS]),
                changed: Cell::new(0),
                unreported: Cell::new(0),
                unmeasured: Cell::new(0),
            });
        }
        self.end += 1;
        slot
    }

    /// Whether any queue may refuse publishes.
    pub(super) fn some_refuse(&self) -> bool {
        self.shared.some_refuse()
    }

    /// Whether [`Queue::deduplicates_while_queued`] may be true for any queue.
    pub(super) fn some_deduplicate_while_queued(&self) -> bool {
        self.shared.some_deduplicate_while_queued()
    }

    /// Decodes options. Queues with equal options share them.
    pub(super) fn options(&mut self, bytes: &[u8]) -> Option<Arc<Options>> {
        self.shared.keep(bytes)
    }

    pub(super) fn insert(&mut self, queue: Queue) -> &mut Slot {
        let id = queue.id;
        let entry = Slot {
            queue,
            delivery: None,
            suspect: 0,
        };
        let slot = self.free.pop().unwrap_or_else(|| self.begin());
        self.index.insert(id, slot);
        let free = self.slot_mut(slot).expect("begun");
        free.insert(entry)
    }

    pub(super) fn remove(&mut self, id: QueueId) -> Option<Slot> {
        let slot = self.index.remove(&id)?;
        let removed = self.slot_mut(slot).and_then(Option::take);
        self.free.push(slot);
        if self.index.is_empty() {
            self.clear();
        }
        removed
    }

    /// Frees the memory of an empty shard. One chunk is kept, in case queues are created and
    /// deleted one at a time.
    fn clear(&mut self) {
        self.chunks.truncate(1);
        self.chunks.shrink_to(1);
        self.end = 0;
        self.free.clear();
        self.free.shrink_to(CHUNK_SLOTS);
        self.index.shrink_to(CHUNK_SLOTS);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Slot> {
        let all = self.chunks.iter().flat_map(|chunk| chunk.slots.iter());
        all.flatten()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Slot> {
        self.mark_all();
        let all = self
            .chunks
            .iter_mut()
            .flat_map(|chunk| chunk.slots.iter_mut());
        all.flatten()
    }

    /// The ids in ascending order.
    pub(super) fn ids(&self) -> Vec<QueueId> {
        let mut ids: Vec<_> = self.iter().map(|slot| slot.queue.id).collect();
        ids.sort_unstable();
        ids
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_the_last_queue_frees_all_chunks_but_one() {
        let mut slots = Slots::default();
        for round in 0..2 {
            let ids = (1..=1000).map(|number| QueueId(round * 1000 + number));
            for id in ids.clone() {
                slots.insert(Queue::new(id, 0));
            }
            assert_eq!((slots.len(), slots.end()), (1000, 1000));
            for id in ids {
                assert_eq!(slots.remove(id).map(|slot| slot.queue.id), Some(id));
            }
            assert_eq!((slots.len(), slots.end()), (0, 0));
            assert_eq!((slots.chunks.len(), slots.chunks.capacity()), (1, 1));
            assert!(slots.free.is_empty() && slots.free.capacity() <= CHUNK_SLOTS);
            assert!(slots.index.capacity() <= 2 * CHUNK_SLOTS);
            assert!(slots.iter().next().is_none());
        }
    }
}
