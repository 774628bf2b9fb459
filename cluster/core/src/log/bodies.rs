//! A lane's message store, which counts references to bodies and looks them up in the caches.

use bytes::Bytes;

use crate::ids::{BodyLocation, SegmentId, ShardId};
use crate::log::damage::CorruptBody;
use crate::log::memory::Memory;
use crate::log::read_cache::Extents;
use crate::log::segments::Segments;
use crate::log::write_cache::WriteCache;
use crate::machine;

/// The segment tables and caches through which bodies are found. It is separate from the log's
/// writers, so that both can be borrowed together.
pub(super) struct BodyStore {
    pub(super) segments: Segments,
    pub(super) compacted: Segments,
    pub(super) memory: Memory,
    pub(super) recent: WriteCache,
    pub(super) extents: Extents,
}

impl BodyStore {
    pub(super) fn get(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        if place.segment.is_memory() {
            return self.memory.get(place, len);
        }
        if len == 0 {
            return Some(Bytes::new());
        }
        if !place.segment.is_compacted()
            && let Some(found) = self.recent.get(place, len)
        {
            return Some(found);
        }
        self.extents.get(place, len)
    }

    pub(super) fn series(&mut self, segment: SegmentId) -> &mut Segments {
        if segment.is_compacted() {
            &mut self.compacted
        } else {
            &mut self.segments
        }
    }
}

impl View<'_> {
    /// Whether the body is corrupt or missing on this node's disk.
    #[must_use]
    pub fn is_corrupt(&self, place: BodyLocation, len: u32) -> bool {
        self.store.extents.damage.has(place, len)
    }
}

/// A shard's references to bodies on disk.
#[derive(Default)]
pub(super) struct References {
    pub(super) count: u64,
    pub(super) bytes: u64,
    /// The value of `count` when the shard's last checkpoint began.
    pub(super) checkpointed: u64,
    /// The references that were added since then.
    pub(super) added: u64,
}

/// One shard's view of the message store.
pub struct View<'a> {
    pub(super) store: &'a mut BodyStore,
    pub(super) references: &'a mut References,
    pub(super) shard: ShardId,
}

impl machine::Bodies for View<'_> {
    fn get(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        self.store.get(place, len)
    }

    fn peek(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        let found = self.store.extents.peek(place, len);
        found.or_else(|| self.store.get(place, len))
    }

    fn get_range(&mut self, place: BodyLocation, len: u32) -> Option<Bytes> {
        self.store.extents.get(place, len)
    }

    fn want(&mut self, key: u64, id: u64, place: BodyLocation, len: u32) -> bool {
        // An unlogged body that is not in memory has been released, and cannot be read from
        // anywhere.
        debug_assert!(!place.segment.is_memory(), "{place} was released");
        let (shard, extents) = (self.shard, &mut self.store.extents);
        if extents.damage.has(place, len) {
            return extents.damage.want(CorruptBody {
                shard,
                key,
                id,
                place,
                len,
            });
        }
        extents.want(shard, key, place, len);
        true
    }

    fn want_next(&mut self, key: u64, next: &mut dyn Iterator<Item = (BodyLocation, u32)>) {
        let BodyStore {
            recent, extents, ..
        } = &mut *self.store;
        // Read-ahead stops at the first body in the write cache, because all later ones are cached
        // too.
        let old = |(place, _): &(BodyLocation, u32)| {
            place.segment.is_compacted() || !recent.reaches(*place)
        };
        extents.want_next(self.shard, key, &mut next.take_while(old));
    }

    fn retain(&mut self, key: u64, id: u64, place: BodyLocation, len: u32) {
        if place.segment == SegmentId::NOWHERE {
            return;
        }
        if place.segment.is_memory() {
            self.store.memory.retain(self.shard, key, id, place, len);
        } else {
            self.references.count += 1;
            self.references.added += 1;
            self.references.bytes += u64::from(len);
            let shard = self.shard;
            self.store
                .series(place.segment)
                .retain(shard, key, id, place, len);
        }
    }

    fn release(&mut self, place: BodyLocation, len: u32) {
        if place.segment == SegmentId::NOWHERE {
            return;
        }
        if place.segment.is_memory() {
            self.store.memory.release(place, len);
        } else {
            self.references.count = self.references.count.saturating_sub(1);
            self.references.bytes = self.references.bytes.saturating_sub(u64::from(len));
            self.store.series(place.segment).release(place, len);
        }
    }
}
