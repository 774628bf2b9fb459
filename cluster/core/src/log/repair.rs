//! Stores the bodies that other nodes supply to replace corrupt ones. They are appended to the
//! compacted series, and their machines are notified once they are on disk.

use bytes::Bytes;

use crate::log::damage::CorruptBody;
use crate::log::{Event, Log, Position, Relocation};

/// An intact copy that is being written to the disk.
pub(super) struct RepairedBody {
    end: Position,
    body: CorruptBody,
    to: crate::ids::BodyLocation,
    bytes: Bytes,
}

impl Log {
    /// The next message whose body is corrupt here. The caller must respond with [`Log::repair`] or
    /// [`Log::mark_body_lost`].
    pub fn next_corrupt(&mut self) -> Option<CorruptBody> {
        self.store.extents.damage.next()
    }

    /// Whether [`Log::next_corrupt`] would return a message.
    #[must_use]
    pub fn has_corrupt(&self) -> bool {
        self.store.extents.damage.has_next()
    }

    /// Stores the copy that another node has supplied. Once it is on disk, [`Event::Relocate`] and
    /// [`Event::Resume`] follow.
    pub fn repair(&mut self, body: CorruptBody, bytes: Bytes) {
        let to = self.adopt(body.shard, body.key, body.id, &bytes);
        self.repaired.push_back(RepairedBody {
            end: self.compacted.tail(),
            body,
            to,
            bytes,
        });
    }

    /// Records that no other node has the body, which its reader learns at its next request.
    /// Returns true the first time.
    pub fn mark_body_lost(&mut self, body: CorruptBody) -> bool {
        let is_new = self.store.extents.damage.lost(body);
        self.resume(vec![(body.shard, body.key)]);
        is_new
    }

    /// Ends the repair of a body that is no longer needed.
    pub fn forget_corrupt(&mut self, body: CorruptBody) {
        self.store.extents.damage.forget_body(&body);
        self.resume(vec![(body.shard, body.key)]);
    }

    /// Requests all lost bodies again, because another node may have them now.
    pub fn retry_lost_bodies(&mut self) {
        self.store.extents.damage.retry_lost();
    }

    /// Reports the repaired bodies that are now on disk.
    pub(super) fn repairs_written(&mut self) {
        let durable = self.compacted.synced();
        while let Some(repaired) = self.repaired.pop_front_if(|it| it.end <= durable) {
            let CorruptBody {
                shard,
                key,
                id,
                place,
                ..
            } = repaired.body;
            self.store.extents.damage.forget_body(&repaired.body);
            self.events.push_back(Event::Relocate(Relocation {
                shard,
                key,
                id,
                from: place,
                to: repaired.to,
            }));
            self.events.push_back(Event::Resume { shard, key });
        }
    }

    /// Appends the repaired bodies again, after their pending write was abandoned.
    pub(super) fn retry_repairs(&mut self) {
        for repaired in std::mem::take(&mut self.repaired) {
            self.repair(repaired.body, repaired.bytes);
        }
    }
}
