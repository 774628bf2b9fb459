//! Keeps other messages away from a session that has a suspect. All consumers of a session usually
//! belong to one process, so they fail together.

use super::Holders;
use crate::ids::Holder;

impl Holders {
    /// The slots of all holders in the session of this one.
    fn siblings(&self, slot: u32) -> impl Iterator<Item = u32> {
        let session = self.state(slot).map(|it| it.holder.session);
        session.into_iter().flat_map(|session| {
            let of = |number| Holder { session, number };
            let others = self.extras.slots.range(of(0)..=of(u32::MAX));
            let first = self.state(0).filter(|it| it.holder.session == session);
            first.map(|_| 0).into_iter().chain(others.map(|it| *it.1))
        })
    }

    /// Whether the holder's session has an unacknowledged message.
    pub(in crate::shard::delivery) fn has_busy_session(&self, slot: u32) -> bool {
        let mut states = self.siblings(slot).filter_map(|it| self.state(it));
        states.any(|it| it.held > 0)
    }

    /// The first consumer with credit whose session has no unacknowledged message.
    pub(in crate::shard::delivery) fn first_without_messages(&self) -> Option<u32> {
        let mut slots = self.rotation.iter().map(|it| it.1);
        slots.find(|it| !self.has_busy_session(*it))
    }

    /// Gives the holder's session no further message until it has settled its only one.
    pub(in crate::shard::delivery) fn isolate(&mut self, slot: u32) {
        if !self.has_busy_session(slot) {
            return;
        }
        self.extras.has_isolated = true;
        for slot in Vec::from_iter(self.siblings(slot)) {
            if let Some(consumer) = self.consumer_mut(slot) {
                consumer.is_isolated = true;
                if std::mem::take(&mut consumer.in_ring) {
                    let priority = consumer.priority;
                    self.rotation.remove(priority, slot);
                }
            }
        }
    }

    #[cold]
    pub(super) fn end_isolation(&mut self, slot: u32) {
        if self.has_busy_session(slot) {
            return;
        }
        let mut has_ended = false;
        for slot in Vec::from_iter(self.siblings(slot)) {
            let consumer = self.consumer_mut(slot);
            has_ended |= consumer.is_some_and(|it| std::mem::take(&mut it.is_isolated));
            self.join_ring(slot);
        }
        if has_ended {
            let has_isolated = self.all_consumers().any(|it| it.1.is_isolated);
            self.extras.has_isolated = has_isolated;
        }
    }
}
