//! Keeps the entries of unlogged shards in memory while any of their bodies is referenced.
//!
//! Invariants:
//! - An applied entry is freed as soon as it has no live bodies.
//! - The table is no longer than the peak number of entries, and is empty if there are none.
//! - An entry that is less than a quarter live is listed once for compaction ([`packing`]).

mod packing;

use std::ops::Range;

use bytes::Bytes;

use crate::ids::{BodyLocation, SegmentId, ShardId};
use crate::log::runs::Runs;

/// Entries below this size are not compacted.
const SPARSE_BYTES: usize = 4096;
/// The memory that an entry uses in addition to its bytes.
const ENTRY_BYTES: u64 = 160;

#[derive(Default)]
pub(super) struct Memory {
    slots: Vec<Slot>,
    free: Vec<u32>,
    held: usize,
    bytes: u64,
    sparse: Vec<u32>,
    /// The slots that the current defragmentation has not visited yet.
    unvisited: Range<u32>,
    /// The bytes that it may still visit until the driver allows more.
    allowance: u64,
    /// The bytes of the references that were released since it began, apart from the moved ones.
    released_bytes: i64,
}

#[derive(Default)]
struct Slot {
    bytes: Bytes,
    live_bytes: u64,
    live_count: u32,
    /// The entry is not applied yet, so it is kept even without references.
    fresh: bool,
    listed: bool,
    used: bool,
    /// The bodies were copied from other entries, so their ids can be far apart.
    packed: bool,
    runs: Runs,
}

impl Memory {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Stores an entry, which is kept at least until [`Memory::applied`].
    pub(super) fn insert(&mut self, bytes: Bytes) -> BodyLocation {
        let number = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            u32::try_from(self.slots.len() - 1).expect("fewer entries than memory")
        });
        self.bytes += bytes.len() as u64 + ENTRY_BYTES;
        self.held += 1;
        self.slots[number as usize] = Slot {
            bytes,
            fresh: true,
            used: true,
            ..Slot::default()
        };
        BodyLocation {
            segment: SegmentId::memory(number),
            offset: 0,
        }
    }

    /// Reports that the entry is applied, so it can be freed once it has no references.
    pub(super) fn applied(&mut self, place: BodyLocation) {
        let number = place.segment.number();
        if let Some(slot) = self.slots.get_mut(number as usize) {
            slot.fresh = false;
            self.settle(number);
        }
    }

    pub(super) fn get(&self, place: BodyLocation, len: u32) -> Option<Bytes> {
        let slot = self.slots.get(place.segment.number() as usize)?;
        let (from, to) = (place.offset as usize, place.offset as usize + len as usize);
        (slot.used && to <= slot.bytes.len()).then(|| slot.bytes.slice(from..to))
    }

    pub(super) fn retain(
        &mut self,
        shard: ShardId,
        key: u64,
        id: u64,
        place: BodyLocation,
        len: u32,
    ) {
        if let Some(slot) = self.slots.get_mut(place.segment.number() as usize) {
            debug_assert!(slot.used);
            slot.live_bytes += u64::from(len);
            slot.live_count += 1;
            if slot.packed {
                slot.runs.note_exactly(shard, key, id);
                self.released_bytes -= i64::from(len);
            } else {
                slot.runs.note(shard, key, id);
            }
        }
    }

    pub(super) fn release(&mut self, place: BodyLocation, len: u32) {
        let number = place.segment.number();
        if let Some(slot) = self.slots.get_mut(number as usize) {
            debug_assert!(slot.live_count > 0);
            slot.live_bytes = slot.live_bytes.saturating_sub(u64::from(len));
            slot.live_count = slot.live_count.saturating_sub(1);
            self.released_bytes = self.released_bytes.saturating_add(len.into());
            self.settle(number);
        }
    }

    /// Frees the slot if it has no live bodies, or lists it for compaction if it has few.
    fn settle(&mut self, number: u32) {
        let slot = &mut self.slots[number as usize];
        if slot.fresh || !slot.used {
            return;
        }
        if slot.live_count > 0 {
            let large = slot.bytes.len() >= SPARSE_BYTES;
            if large && !slot.listed && slot.live_bytes * 4 < slot.bytes.len() as u64 {
                slot.listed = true;
                self.sparse.push(number);
            }
            return;
        }
        self.bytes -= slot.bytes.len() as u64 + ENTRY_BYTES;
        *slot = Slot::default();
        self.held -= 1;
        if self.held == 0 {
            *self = Self::default();
        } else {
            self.free.push(number);
        }
    }
}
