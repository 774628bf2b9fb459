//! The queues of a vhost by name, with what lists filter and sort them by side by side in memory.
//!
//! Each queue of a topology is an allocation of its own, and its name another: a visit to all of
//! them is two misses of the processor's cache for each.
//!
//! Always holds: an index is of exactly one state of its vhost; it is made of the one before by
//! visiting only the queues that are new, unless a list still reads that one; and it goes when
//! nobody has wanted it for a minute.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use foldhash::fast::FixedState;
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::{Queue, Vhost};
use warren_cluster_core::ids::ShardId;

use super::UNWANTED_MAX;
use crate::lock::lock;

/// A queue, and what can be known of it without a visit.
#[derive(Clone)]
pub(crate) struct Indexed {
    pub(crate) queue: Arc<Queue>,
    /// Among the names of its index.
    name: Range<usize>,
    pub(crate) id: QueueId,
    pub(crate) shard: ShardId,
}

#[derive(Clone, Default)]
pub(crate) struct QueueIndex {
    vhost: Option<Arc<Vhost>>,
    /// Both in the order of names.
    queues: Vec<Indexed>,
    names: Vec<u8>,
}

/// When an index was last wanted, and the index: who needs a newer one keeps others waiting.
type Kept = (Instant, Arc<Mutex<Arc<QueueIndex>>>);

/// The index of each vhost.
#[derive(Default)]
pub(crate) struct QueueIndexes(Mutex<BTreeMap<Arc<str>, Kept>>);

impl QueueIndex {
    /// In the order of their names.
    pub(crate) fn queues(&self) -> &[Indexed] {
        &self.queues
    }

    pub(crate) fn name(&self, queue: &Indexed) -> &[u8] {
        &self.names[queue.name.clone()]
    }

    /// Becomes the index of another state of its vhost.
    fn follow(&mut self, vhost: &Arc<Vhost>) {
        // It keeps its queues where they are, so that an address names one.
        let known = self.queues.iter().map(|it| Arc::as_ptr(&it.queue));
        let mut gone: HashSet<_, FixedState> = known.collect();
        let mut names = std::mem::take(&mut self.names);
        for queue in vhost.queues().filter(|it| !gone.remove(&Arc::as_ptr(it))) {
            self.queues.push(Indexed {
                queue: Arc::clone(queue),
                name: append(&mut names, &queue.name),
                id: queue.id(),
                shard: queue.row.shard,
            });
        }
        let queues = &mut self.queues;
        queues.retain(|it| !gone.contains(&Arc::as_ptr(&it.queue)));
        queues.shrink_to(2 * queues.len());
        // A stable sort merges: those that were there are in order.
        queues.sort_by_key(|it| &names[it.name.clone()]);
        let bytes = queues.iter().map(|it| it.name.len()).sum();
        self.names.reserve_exact(bytes);
        for queue in queues {
            queue.name = append(&mut self.names, &names[queue.name.clone()]);
        }
        self.vhost = Some(Arc::clone(vhost));
    }
}

/// Gives where the name stands.
fn append(names: &mut Vec<u8>, name: &[u8]) -> Range<usize> {
    names.extend_from_slice(name);
    names.len() - name.len()..names.len()
}

impl QueueIndexes {
    /// Long work where the vhost is large.
    pub(crate) fn of(&self, vhost: &Arc<Vhost>) -> Arc<QueueIndex> {
        let mut all = lock(&self.0);
        let kept = all.entry(Arc::clone(vhost.name()));
        let (wanted, index) = kept.or_insert_with(|| (Instant::now(), Arc::default()));
        *wanted = Instant::now();
        let index = Arc::clone(index);
        drop(all);
        let mut index = lock(&index);
        if index
            .vhost
            .as_ref()
            .is_none_or(|it| !Arc::ptr_eq(it, vhost))
        {
            Arc::make_mut(&mut index).follow(vhost);
        }
        Arc::clone(&index)
    }

    /// Long work too: an index may be the last to hold a large vhost.
    pub(super) fn forget_unwanted(&self) {
        let mut all = lock(&self.0);
        let unwanted = all.extract_if(.., |_, (wanted, _)| wanted.elapsed() > UNWANTED_MAX);
        let _unwanted: Vec<_> = unwanted.collect();
        drop(all);
    }
}
