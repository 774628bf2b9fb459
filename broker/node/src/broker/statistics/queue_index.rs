//! The queues of a vhost by name, with what lists filter and sort them by side by side in memory.
//!
//! Each queue of a topology is an allocation of its own, and its name another: a visit to all of
//! them is two misses of the processor's cache for each.
//!
//! Always holds: an index is of exactly one state of its vhost; it is made of the one before by
//! visiting only the queues that are new, unless a list still reads that one; and it goes when
//! nobody has wanted it for a minute.

use std::collections::{BTreeMap, HashSet};
use std::hint::black_box;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use foldhash::fast::FixedState;
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::{Queue, Vhost};
use warren_cluster_core::ids::ShardId;

use super::UNWANTED_MAX;
use crate::background::{yield_point, yielding};
use crate::lock::lock;

/// Queues that are fetched into the processor's cache together.
const VISITS_AT_ONCE: usize = 32;
/// So few names are sorted by comparing them.
const FEW: usize = 16;

/// A queue, and what can be known of it without a visit.
#[derive(Clone)]
pub(crate) struct Indexed {
    pub(crate) queue: Arc<Queue>,
    /// Where its name stands among those of its index, behind a byte with the length.
    name: usize,
    pub(crate) id: QueueId,
    pub(crate) shard: ShardId,
    /// Four bytes of the name while it is sorted.
    part: u32,
}

#[derive(Clone, Default)]
pub(crate) struct QueueIndex {
    vhost: Option<Arc<Vhost>>,
    /// In the order of names.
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
        name_at(&self.names, queue.name)
    }

    /// Becomes the index of another state of its vhost.
    fn follow(&mut self, vhost: &Arc<Vhost>) {
        // It keeps its queues where they are, so that an address names one.
        let known = yielding(&self.queues).map(|it| Arc::as_ptr(&it.queue));
        let mut gone: HashSet<_, FixedState> = known.collect();
        let (queues, names) = (&mut self.queues, &mut self.names);
        let known = queues.len();
        queues.reserve_exact(vhost.queues().len().saturating_sub(known));
        let mut new = yielding(vhost.queues()).filter(|it| !gone.remove(&Arc::as_ptr(it)));
        let mut some = Vec::with_capacity(VISITS_AT_ONCE);
        loop {
            some.extend(new.by_ref().take(VISITS_AT_ONCE));
            if some.is_empty() {
                break;
            }
            prefetch(&some);
            queues.extend(some.drain(..).map(|queue| Indexed {
                queue: Arc::clone(queue),
                name: append(names, &queue.name),
                id: queue.id(),
                shard: queue.row.shard,
                part: 0,
            }));
        }
        drop(new);
        sort(&mut queues[known..], names, 0);
        if known > 0 {
            queues.retain(|it| !gone.contains(&Arc::as_ptr(&it.queue)));
            queues.shrink_to(2 * queues.len());
            // A stable sort merges the two that are in order.
            queues.sort_by_key(|it| {
                yield_point();
                name_at(names, it.name)
            });
        }
        // The names in the same order: a filter then reads them from front to back.
        let before = std::mem::replace(names, Vec::with_capacity(names.len()));
        for queue in yielding(queues) {
            queue.name = append(names, name_at(&before, queue.name));
        }
        names.shrink_to_fit();
        self.vhost = Some(Arc::clone(vhost));
    }
}

/// Plain reads wait for memory side by side; the counts of references would one after another.
fn prefetch(queues: &[&Arc<Queue>]) {
    for queue in queues {
        let first = queue.name.first().copied();
        black_box((Arc::strong_count(queue), queue.id(), queue.row.shard, first));
    }
}

/// Gives where the name stands. AMQP has none that is longer than a byte can say.
fn append(names: &mut Vec<u8>, name: &[u8]) -> usize {
    let (at, length) = (names.len(), u8::try_from(name.len()).unwrap_or(u8::MAX));
    names.push(length);
    names.extend_from_slice(&name[..length.into()]);
    at
}

fn name_at(names: &[u8], at: usize) -> &[u8] {
    &names[at + 1..][..names[at].into()]
}

/// Sorts names whose first `depth` bytes are the same, by numbers: most comparisons visit no name,
/// and nothing is allocated.
fn sort(queues: &mut [Indexed], names: &[u8], depth: usize) {
    // Names that differ only in the zeros that they end with are alike at every depth.
    if queues.len() <= FEW || depth > u8::MAX.into() {
        return queues.sort_unstable_by_key(|it| name_at(names, it.name));
    }
    for queue in yielding(&mut *queues) {
        let name = name_at(names, queue.name);
        let byte = |at| name.get(depth + at).copied().unwrap_or(0);
        queue.part = u32::from_be_bytes(std::array::from_fn(byte));
    }
    queues.sort_unstable_by_key(|it| it.part);
    for alike in queues.chunk_by_mut(|a, b| a.part == b.part) {
        sort(alike, names, depth + size_of::<u32>());
    }
}

impl QueueIndexes {
    /// Whether there is none of any state of the vhost, and nobody makes one.
    pub(crate) fn lacks(&self, vhost: &Vhost) -> bool {
        !lock(&self.0).contains_key(vhost.name())
    }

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
