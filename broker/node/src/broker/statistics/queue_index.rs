//! What lists filter and sort queues by, side by side in memory.
//!
//! Each queue of a topology is an allocation of its own, and its name another: a visit to all of
//! them is two misses of the processor's cache for each.
//!
//! Always holds: an index is of exactly one state of its vhost; it is made of the one before by
//! visiting only the queues that are new; and it goes when nobody has wanted it for a minute.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::{Queue, Vhost};
use warren_cluster_core::ids::ShardId;

use super::UNWANTED_MAX;
use super::report::ById;
use crate::lock::lock;

/// A queue, and what can be known of it without a visit.
#[derive(Clone, Copy)]
pub(crate) struct Indexed<'a> {
    pub(crate) queue: &'a Arc<Queue>,
    pub(crate) name: &'a [u8],
    pub(crate) id: QueueId,
    pub(crate) shard: ShardId,
}

pub(crate) struct QueueIndex {
    /// It keeps its queues where they are, so that an address names one.
    vhost: Arc<Vhost>,
    /// In the order of the vhost's queues.
    entries: Vec<Entry>,
    names: Vec<u8>,
}

struct Entry {
    address: usize,
    name: Range<usize>,
    id: QueueId,
    shard: ShardId,
}

/// An index, and when it was last wanted.
type Kept = (Instant, Arc<QueueIndex>);

/// The newest index of each vhost.
#[derive(Default)]
pub(crate) struct QueueIndexes(Mutex<BTreeMap<Arc<str>, Kept>>);

impl<'a> Indexed<'a> {
    pub(crate) fn of(queue: &'a Arc<Queue>) -> Self {
        Self {
            queue,
            name: &queue.name,
            id: queue.id(),
            shard: queue.row.shard,
        }
    }
}

impl QueueIndex {
    fn new(vhost: Arc<Vhost>, before: Option<&Self>) -> Self {
        let mut entries = Vec::with_capacity(vhost.queues().len());
        let mut names = Vec::with_capacity(before.map_or(0, |it| it.names.len()));
        let (mut next, mut places) = (0, None);
        for queue in vhost.queues() {
            let address = Arc::as_ptr(queue).addr();
            // Queues that stay keep their order.
            let known = before.and_then(|before| {
                let is_next = before
                    .entries
                    .get(next)
                    .is_some_and(|it| it.address == address);
                if !is_next {
                    next = *places
                        .get_or_insert_with(|| before.places())
                        .get(&address)?;
                }
                next += 1;
                Some(before.show(&before.entries[next - 1], queue))
            });
            let Indexed {
                name, id, shard, ..
            } = known.unwrap_or_else(|| Indexed::of(queue));
            names.extend_from_slice(name);
            let name = names.len() - name.len()..names.len();
            entries.push(Entry {
                address,
                name,
                id,
                shard,
            });
        }
        Self {
            vhost,
            entries,
            names,
        }
    }

    fn places(&self) -> ById<usize, usize> {
        self.entries.iter().map(|it| it.address).zip(0..).collect()
    }

    fn show<'a>(&'a self, entry: &Entry, queue: &'a Arc<Queue>) -> Indexed<'a> {
        Indexed {
            queue,
            name: &self.names[entry.name.clone()],
            id: entry.id,
            shard: entry.shard,
        }
    }

    pub(crate) fn queues(&self) -> impl Iterator<Item = Indexed<'_>> {
        let both = self.entries.iter().zip(self.vhost.queues());
        both.map(|(entry, queue)| self.show(entry, queue))
    }
}

impl QueueIndexes {
    /// Long work where the vhost is large.
    pub(crate) fn of(&self, vhost: &Arc<Vhost>) -> Arc<QueueIndex> {
        let before = lock(&self.0).get(vhost.name()).map(|it| Arc::clone(&it.1));
        let index = match &before {
            Some(before) if Arc::ptr_eq(&before.vhost, vhost) => Arc::clone(before),
            _ => Arc::new(QueueIndex::new(Arc::clone(vhost), before.as_deref())),
        };
        let kept = (Instant::now(), Arc::clone(&index));
        lock(&self.0).insert(Arc::clone(vhost.name()), kept);
        index
    }

    /// Long work too: an index may be the last to hold a large vhost.
    pub(super) fn forget_unwanted(&self) {
        let mut all = lock(&self.0);
        let unwanted = all.extract_if(.., |_, (wanted, _)| wanted.elapsed() > UNWANTED_MAX);
        let _unwanted: Vec<_> = unwanted.collect();
        drop(all);
    }
}
