//! Stores the bodies that other nodes supply to replace corrupt ones. They are appended to the
//! compacted series, and their machines are notified once they are on disk.

use bytes::Bytes;

use crate::log::damage::Damaged;
use crate::log::{Event, Log, Position, Relocation};

/// One that is on its way to the disk.
pub(super) struct RepairedBody {
    behind: Position,
    body: Damaged,
    to: crate::ids::BodyLocation,
    bytes: Bytes,
}

impl Log {
    /// The next message whose body is damaged here: to be answered by [`Log::repair`] or
    /// [`Log::give_up_body`].
    pub fn next_damaged(&mut self) -> Option<Damaged> {
        self.store.extents.damage.next()
    }

    /// Whether [`Log::next_damaged`] has one.
    #[must_use]
    pub fn has_damaged(&self) -> bool {
        self.store.extents.damage.has_next()
    }

    /// Another node had these bytes. Once they are on disk come [`Event::Relocate`], and
    /// [`Event::Resume`] for who waits.
    pub fn repair(&mut self, body: Damaged, bytes: Bytes) {
        let to = self.adopt(body.shard, body.key, body.id, &bytes);
        self.repaired.push_back(RepairedBody {
            behind: self.compacted.tail(),
            body,
            to,
            bytes,
        });
    }

    /// No other node has it. Whoever waits hears so when he asks again. True when that is news.
    pub fn give_up_body(&mut self, body: Damaged) -> bool {
        let is_new = self.store.extents.damage.lost(body);
        self.resume(vec![(body.shard, body.key)]);
        is_new
    }

    /// It is of no interest any more.
    pub fn forget_damaged(&mut self, body: Damaged) {
        self.store.extents.damage.forget_body(&body);
        self.resume(vec![(body.shard, body.key)]);
    }

    /// There is a node that may have what no other one had.
    pub fn ask_for_lost_again(&mut self) {
        self.store.extents.damage.ask_again();
    }

    /// Compacted were synced.
    pub(super) fn repairs_written(&mut self) {
        let durable = self.compacted.durable();
        while let Some(repaired) = self.repaired.pop_front_if(|it| it.behind <= durable) {
            let Damaged {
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

    /// What was on its way to the disk is given up: these begin anew.
    pub(super) fn retry_repairs(&mut self) {
        for repaired in std::mem::take(&mut self.repaired) {
            self.repair(repaired.body, repaired.bytes);
        }
    }
}
