//! Copies the live bodies of entries in memory into dense blocks, so that the entries are freed.
//!
//! Sparse entries are always packed. During a memory alarm, a *defragmentation* also packs entries
//! that are small or partly dead, because they keep pages resident that hold little else.
//!
//! Invariants:
//! - A body that several messages share is copied once.
//! - A defragmentation visits each entry once, and only as fast as the driver allows.

use std::ops::RangeInclusive;

use super::Memory;
use crate::ids::{BodyLocation, SegmentId, ShardId};
use crate::log::Relocation;
use crate::machine::LiveRef;

/// The approximate size of a block, and thus of one step's copies.
const BLOCK_BYTES: usize = 256 << 10;
/// The approximate number of entries and references that one step looks at.
const LOOKUPS_PER_STEP: usize = 2048;
/// A smaller entry shares a large part of its pages with other allocations.
const SMALL_BYTES: usize = 32 << 10;
/// An entry with more references is not defragmented, because that would take too long for one
/// step. The references then use more memory than the entry wastes.
const REFERENCES_MAX: u32 = 65_536;
/// A defragmentation begins once this fraction of the memory was released, and it packs the entries
/// in which this fraction is dead.
const WASTE_PARTS: u64 = 8;

/// The block that one step fills.
#[derive(Default)]
struct Block {
    bytes: Vec<u8>,
    /// The moved messages. Their new locations lack the block's number.
    moved: Vec<Relocation>,
    lookups: usize,
}

impl Memory {
    /// Lets a defragmentation visit `bytes` of entries. A new one begins only if enough was
    /// released since the last one.
    pub(in crate::log) fn defragment(&mut self, bytes: u64) {
        if self.unvisited.is_empty() && self.released_bytes > (self.bytes / WASTE_PARTS) as i64 {
            (self.unvisited, self.released_bytes) = (0..self.slots.len() as u32, 0);
        }
        self.allowance = bytes;
    }

    pub(in crate::log) fn wants_packing(&self) -> bool {
        !self.sparse.is_empty() || (self.allowance > 0 && !self.unvisited.is_empty())
    }

    /// Fills one block. Returns its location and the messages that must move there. The block is
    /// kept at least until [`Memory::applied`].
    pub(in crate::log) fn pack(
        &mut self,
        live: &mut impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
    ) -> Option<(BodyLocation, Vec<Relocation>)> {
        let mut block = Block::default();
        let mut visited = Vec::new();
        while block.bytes.len() < BLOCK_BYTES && block.lookups < LOOKUPS_PER_STEP {
            let Some(number) = self.next_to_visit() else {
                break;
            };
            block.lookups += 1;
            let slot = &self.slots[number as usize];
            let is_due = slot.listed || (slot.used && slot.live_count <= REFERENCES_MAX);
            if is_due && !slot.fresh && !visited.contains(&number) {
                visited.push(number);
                self.pack_entry(number, live, &mut block);
            }
        }
        if block.moved.is_empty() {
            return None;
        }
        let place = self.insert(block.bytes.into_boxed_slice().into());
        self.slots[place.segment.number() as usize].packed = true;
        block
            .moved
            .sort_unstable_by_key(|it| (it.shard, it.key, it.id));
        for moved in &mut block.moved {
            moved.to.segment = place.segment;
        }
        Some((place, block.moved))
    }

    fn next_to_visit(&mut self) -> Option<u32> {
        while let Some(number) = self.sparse.pop() {
            if self.slots[number as usize].listed {
                return Some(number);
            }
        }
        if self.allowance == 0 {
            return None;
        }
        let number = self.unvisited.next()?;
        let bytes = self.slots[number as usize].bytes.len() as u64;
        self.allowance = self.allowance.saturating_sub(bytes);
        Some(number)
    }

    /// Adds an entry's live bodies to the block, unless the entry is large and dense.
    fn pack_entry(
        &self,
        number: u32,
        live: &mut impl FnMut(ShardId, u64, RangeInclusive<u64>, &mut Vec<LiveRef>),
        block: &mut Block,
    ) {
        let (slot, segment) = (&self.slots[number as usize], SegmentId::memory(number));
        let runs = match slot.packed {
            true => slot.runs.unmerged(),
            false => slot.runs.merged(),
        };
        let (mut found, mut references) = (Vec::new(), Vec::new());
        for run in runs {
            live(run.shard, run.key, run.min..=run.max, &mut found);
            block.lookups += found.len().max(1);
            let here = found.drain(..).filter(|it| it.place.segment == segment);
            references.extend(here.map(|it| (run, it)));
        }
        references.sort_unstable_by_key(|(_, it)| (it.place.offset, it.len));
        let bodies = references.chunk_by(|a, b| (a.1.place, a.1.len) == (b.1.place, b.1.len));
        let live_bytes: u64 = bodies.clone().map(|it| u64::from(it[0].1.len)).sum();
        let bytes = slot.bytes.len() as u64;
        if slot.bytes.len() >= SMALL_BYTES && live_bytes + bytes / WASTE_PARTS > bytes {
            return;
        }
        for sharing in bodies {
            let Some(body) = self.get(sharing[0].1.place, sharing[0].1.len) else {
                continue;
            };
            let offset = block.bytes.len() as u32;
            block.bytes.extend_from_slice(&body);
            block
                .moved
                .extend(sharing.iter().map(|(run, it)| Relocation {
                    shard: run.shard,
                    key: run.key,
                    id: it.id,
                    from: it.place,
                    to: BodyLocation { segment, offset },
                }));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const SHARD: ShardId = ShardId(1);
    const LEN: u32 = 1000;

    /// The memory, and the location of each message by its queue and id.
    #[derive(Default)]
    struct Rig {
        memory: Memory,
        places: BTreeMap<(u64, u64), BodyLocation>,
        looked_up: usize,
    }

    impl Rig {
        /// Stores an entry with one body for each id, which all of its `queues` share.
        fn store(&mut self, ids: std::ops::Range<u64>, queues: impl Fn(u64) -> Vec<u64>) {
            let bodies = ids.clone().flat_map(|id| [id as u8; LEN as usize]);
            let entry = self.memory.insert(bodies.collect());
            for (at, id) in (0..).zip(ids) {
                for key in queues(id) {
                    self.memory
                        .retain(SHARD, key, id, entry.plus(at * LEN), LEN);
                    self.places.insert((key, id), entry.plus(at * LEN));
                }
            }
            self.memory.applied(entry);
        }

        fn delete(&mut self, queue: u64) {
            for (_, place) in self.places.extract_if(.., |(key, _), _| *key == queue) {
                self.memory.release(place, LEN);
            }
        }

        /// Returns the number of moved messages.
        fn defragment(&mut self, allowance: u64) -> usize {
            self.memory.defragment(allowance);
            let mut count = 0;
            while self.memory.wants_packing() {
                let packed = self.memory.pack(&mut |_, key, ids, out| {
                    let found = self.places.range((key, *ids.start())..=(key, *ids.end()));
                    out.extend(found.map(|(&(_, id), &place)| LiveRef {
                        id,
                        place,
                        len: LEN,
                    }));
                    self.looked_up += out.len();
                });
                let Some((block, moved)) = packed else {
                    continue;
                };
                for it in &moved {
                    assert_eq!(self.places.insert((it.key, it.id), it.to), Some(it.from));
                    self.memory.retain(SHARD, it.key, it.id, it.to, LEN);
                    self.memory.release(it.from, LEN);
                }
                self.memory.applied(block);
                count += moved.len();
            }
            for (&(_, id), place) in &self.places {
                let body = self.memory.get(*place, LEN).expect("is live");
                assert_eq!(body, [id as u8; LEN as usize][..]);
            }
            count
        }
    }

    #[test]
    fn defragmentation_frees_the_half_of_each_entry_that_a_deleted_queue_had() {
        for per_entry in [1, 2, 100] {
            let mut rig = Rig::default();
            for first in (0..2000).step_by(per_entry) {
                let queues = |id| if id % 2 == 0 { vec![1] } else { vec![2, 3] };
                rig.store(first..first + per_entry as u64, queues);
            }
            assert_eq!(rig.defragment(u64::MAX), 0, "nothing was released");
            rig.delete(1);
            assert_eq!(rig.defragment(0), 0);
            assert!((1..1000).contains(&rig.defragment(200_000)));
            rig.defragment(u64::MAX);
            assert!(rig.memory.bytes() < 1_010_000 && rig.memory.held < 10);
            assert_eq!(rig.defragment(u64::MAX), 0, "it is not repeated");
            (2..=3).for_each(|queue| rig.delete(queue));
            assert_eq!(rig.memory.bytes(), 0);
        }
    }

    #[test]
    fn block_of_distant_messages_is_searched_without_the_messages_between_them() {
        let mut rig = Rig::default();
        for id in (0..3000).map(|it| it * 1009 % 3000) {
            rig.store(id..id + 1, |id| vec![id % 3]);
        }
        rig.delete(0);
        assert!(rig.defragment(u64::MAX) >= 2000);
        rig.delete(1);
        rig.looked_up = 0;
        assert!(rig.defragment(u64::MAX) >= 1000);
        assert!(rig.looked_up <= 2000, "{}", rig.looked_up);
    }
}
