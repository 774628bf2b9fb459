//! Finds queues by id across vhosts. Consecutive queues of one vhost share one entry.
//!
//! Invariants:
//! - Each queue is in the vhost of the last range that starts at or before its id.
//! - Each range starts at an existing queue, so there are never more ranges than queues.

use std::sync::Arc;

use warren_cluster_core::packed_set::Entry;

use super::{Queue, Topology};
use crate::ids::QueueId;

/// The ids from `first` up to the next range.
#[derive(Clone, Debug)]
pub(super) struct IdRange {
    first: QueueId,
    vhost: Arc<str>,
}

impl Entry for IdRange {
    type Key = QueueId;

    #[inline]
    fn key(&self) -> QueueId {
        self.first
    }
}

impl Topology {
    #[inline]
    #[must_use]
    pub fn queue(&self, id: QueueId) -> Option<&Queue> {
        let range = self.id_ranges.floor(&id)?;
        self.vhost(&range.vhost)?.queues.get(id)
    }

    /// The queues of all vhosts, ascending by id.
    pub fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.queues_from(QueueId(0))
    }

    /// The queues of all vhosts whose ids are `first` or greater, ascending.
    pub fn queues_from(&self, first: QueueId) -> impl Iterator<Item = &Queue> {
        let start = self.id_ranges.floor(&first).map_or(first, |it| it.first);
        let ranges = self.id_ranges.iter_from(&start);
        let mut ends = ranges.clone().skip(1).map(|it| it.first);
        let queues = ranges.filter_map(move |range| {
            let end = ends.next();
            let queues = self
                .vhost(&range.vhost)?
                .queues
                .iter_from(first.max(range.first));
            Some(queues.take_while(move |it| end.is_none_or(|end| it.id() < end)))
        });
        queues.flatten()
    }

    /// Records that a queue was added to this vhost.
    pub(super) fn register_id(&mut self, id: QueueId, vhost: &Arc<str>) {
        if let Some(range) = self.id_ranges.floor(&id) {
            if range.vhost == *vhost {
                return;
            }
            if let Some(rest) = self.rest_of(range, id) {
                self.id_ranges.insert(rest);
            }
        }
        let vhost = Arc::clone(vhost);
        self.id_ranges.insert(IdRange { first: id, vhost });
    }

    /// Records that a queue was removed from its vhost.
    pub(super) fn unregister_id(&mut self, id: QueueId) {
        let Some(range) = self.id_ranges.get(&id) else {
            return;
        };
        let rest = self.rest_of(range, id);
        let ranges = &mut self.id_ranges;
        ranges.remove(&id);
        if let Some(rest) = rest {
            ranges.insert(rest);
        }
        let neighbours = ranges.floor(&id).zip(ranges.iter_from(&id).next());
        let redundant = neighbours.filter(|(before, after)| before.vhost == after.vhost);
        if let Some(first) = redundant.map(|(_, after)| after.first) {
            ranges.remove(&first);
        }
    }

    /// A range for the queues of `range` that follow `id`, if there are any.
    fn rest_of(&self, range: &IdRange, id: QueueId) -> Option<IdRange> {
        let mut later = self
            .vhost(&range.vhost)?
            .queues
            .iter_from(id)
            .map(Queue::id);
        let first = later.find(|it| *it > id)?;
        (self.id_ranges.floor(&first)?.first == range.first).then(|| IdRange {
            first,
            vhost: Arc::clone(&range.vhost),
        })
    }
}
