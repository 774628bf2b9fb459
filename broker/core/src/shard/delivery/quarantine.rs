//! Quarantines messages whose bodies are corrupt on every node, so that delivery continues.
//!
//! They stay in the queue and count as unacknowledged, under a holder that belongs to no session.
//! This lasts until another node supplies the bodies, or the queue is purged or deleted.

use std::ops::RangeInclusive;

use crate::ids::{Holder, SessionId};
use crate::shard::queue::Queue;

use super::Delivery;
use super::checked_out::{CheckedOut, State};

/// The holder of quarantined messages. No session has this id, because node ids start at 1.
pub(super) const QUARANTINE: Holder = Holder {
    session: SessionId(0),
    number: 0,
};

impl Delivery {
    /// Quarantines a message. `requeued` is whether it was requeued.
    pub(super) fn quarantine(
        &mut self,
        queue: &Queue,
        id: u64,
        delivery_count: u16,
        requeued: bool,
    ) {
        self.forget_bytes();
        let (slot, _) = self.holders.enter(QUARANTINE);
        self.holders.hold_message(slot);
        self.held += 1;
        let state = State::Held(slot);
        self.advance(queue, id, requeued, true);
        if let Some(groups) = self.groups_mut() {
            groups.interrupted(id);
        }
        if requeued {
            if let Some(entry) = self.checked_out.get_mut(id) {
                entry.state = state;
            }
        } else {
            self.checked_out
                .insert(id, CheckedOut::new(state, delivery_count), 0);
        }
    }

    /// Requeues the quarantined messages in `ids`.
    pub(crate) fn release_quarantined(&mut self, ids: RangeInclusive<u64>) {
        let Some(slot) = self.holders.find(QUARANTINE) else {
            return;
        };
        self.forget_bytes();
        let extras = &mut *self.extras;
        let mut count = 0;
        self.checked_out.for_range(ids, |id, entry| {
            if entry.state == State::Held(slot) {
                entry.state = State::Requeued;
                extras.requeued.insert(id);
                if let Some(groups) = &mut extras.groups {
                    groups.requeued(id);
                }
                count += 1;
            }
        });
        self.held -= u64::from(count);
        self.holders.release_messages(slot, count);
        self.holders.leave(slot);
    }
}
