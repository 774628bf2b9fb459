//! A sorted index of a vhost's queues, which stores the fields for filtering and sorting
//! contiguously.
//!
//! Invariants:
//! - An index reflects exactly one state of its vhost.
//! - An update copies only the changed queues, unless a list is still reading the previous index.
//! - The index is updated even without requests, so the first page does not have to sort all names.
//!   A large vhost has an index only while its queues are being listed.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use foldhash::fast::FixedState;
use warren_broker_core::ids::QueueId;
use warren_broker_core::topology::{Queue, Topology, Vhost};
use warren_cluster_core::ids::ShardId;

use crate::lock::lock;

/// Up to this many names are sorted by direct comparison.
const FEW: usize = 16;
/// How long an index may lag per queue, and at most. An update moves all its rows, but lagging
/// keeps deleted queues and bindings in memory.
const LAG_EACH: Duration = Duration::from_micros(500);
const LAG_MAX: Duration = Duration::from_secs(60);
/// With more queues, an index is updated only on request, and is dropped if it stays unused.
const UNREQUESTED_QUEUES_MAX: usize = 10_000;
const UNUSED_MAX: Duration = Duration::from_secs(120);

/// A queue, with the fields that can be read without following its pointer.
#[derive(Clone)]
pub struct Indexed {
    pub queue: Queue,
    /// The offset of its name in the index's names. Each name is preceded by a length byte.
    name: usize,
    pub id: QueueId,
    pub shard: ShardId,
    /// Four bytes of the name while it is sorted.
    part: u32,
}

#[derive(Clone, Default)]
pub struct QueueIndex {
    /// The indexed state of the vhost, and the time of the last update.
    vhost: Option<(Arc<Vhost>, Instant)>,
    /// Sorted by name.
    queues: Vec<Indexed>,
    names: Vec<u8>,
}

/// Each index has its own lock, because other callers wait while it is updated.
type Kept = Arc<Mutex<Arc<QueueIndex>>>;

/// The index of each vhost.
#[derive(Default)]
pub struct QueueIndexes {
    all: Mutex<BTreeMap<Arc<str>, Kept>>,
    /// When the index of each vhost was last requested, if that was recently.
    requested: Mutex<BTreeMap<Arc<str>, Instant>>,
    /// Held during [`Self::catch_up`], which may take longer than a period on a busy machine.
    catching_up: tokio::sync::Mutex<()>,
}

impl QueueIndex {
    /// Sorted by name.
    pub fn queues(&self) -> &[Indexed] {
        &self.queues
    }

    pub fn name(&self, queue: &Indexed) -> &[u8] {
        name_at(&self.names, queue.name)
    }

    fn is_of(&self, vhost: &Arc<Vhost>) -> bool {
        self.vhost
            .as_ref()
            .is_some_and(|it| Arc::ptr_eq(&it.0, vhost))
    }

    /// Updates the index to another state of its vhost.
    fn follow(&mut self, vhost: &Arc<Vhost>) {
        let before = self.vhost.replace((Arc::clone(vhost), Instant::now()));
        let (deleted, new) = differences(before.as_ref().map(|it| &*it.0), vhost);
        if deleted.is_empty() && new.is_empty() {
            return;
        }
        let (queues, names) = (&mut self.queues, &mut self.names);
        queues.retain(|it| !deleted.contains(&it.id));
        let known = queues.len();
        queues.shrink_to(2 * (known + new.len()));
        queues.reserve_exact(new.len());
        queues.extend(new.iter().map(|&queue| Indexed {
            queue: queue.clone(),
            name: append(names, &queue.name),
            id: queue.id(),
            shard: queue.row.shard,
            part: 0,
        }));
        sort(&mut queues[known..], names, 0);
        if known > 0 && !new.is_empty() {
            // A stable sort merges the two sorted runs.
            queues.sort_by_key(|it| name_at(names, it.name));
        }
        // Store the names in the same order, so that a filter reads them sequentially.
        let before = std::mem::replace(names, Vec::with_capacity(names.len()));
        for queue in queues {
            queue.name = append(names, name_at(&before, queue.name));
        }
        names.shrink_to_fit();
    }
}

/// Whether an index of this size and age should be updated after its vhost has changed.
fn is_due(indexed: usize, age: Duration, present: usize) -> bool {
    let lag = LAG_EACH.saturating_mul(indexed.try_into().unwrap_or(u32::MAX));
    age >= lag.min(LAG_MAX) || indexed.abs_diff(present) > indexed / 8
}

/// The ids of the deleted queues, and the new queues. A changed queue is in both. Two states
/// of a vhost both list their queues by id, so one pass compares them.
fn differences<'a>(
    before: Option<&Vhost>,
    now: &'a Vhost,
) -> (HashSet<QueueId, FixedState>, Vec<&'a Queue>) {
    let (mut deleted, mut new) = (HashSet::default(), Vec::new());
    let mut rest = now.queues().peekable();
    for old in before.into_iter().flat_map(Vhost::queues) {
        new.extend(std::iter::from_fn(|| rest.next_if(|it| it.id() < old.id())));
        let is_it = |it: &&Queue| {
            (it.id(), it.version(), &it.name) == (old.id(), old.version(), &old.name)
                && it.row == old.row
        };
        if rest.next_if(is_it).is_none() {
            deleted.insert(old.id());
        }
    }
    new.extend(rest);
    (deleted, new)
}

/// Returns the name's offset. The length of every AMQP name fits into one byte.
fn append(names: &mut Vec<u8>, name: &[u8]) -> usize {
    let (at, length) = (names.len(), u8::try_from(name.len()).unwrap_or(u8::MAX));
    names.push(length);
    names.extend_from_slice(&name[..length.into()]);
    at
}

fn name_at(names: &[u8], at: usize) -> &[u8] {
    &names[at + 1..][..names[at].into()]
}

/// Sorts names whose first `depth` bytes are equal. It compares their next bytes as numbers, so
/// most comparisons read no name, and nothing is allocated.
fn sort(queues: &mut [Indexed], names: &[u8], depth: usize) {
    // Names that differ only in trailing zeros are equal at every depth.
    if queues.len() <= FEW || depth > u8::MAX.into() {
        return queues.sort_unstable_by_key(|it| name_at(names, it.name));
    }
    for queue in &mut *queues {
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
    fn kept(&self, vhost: &Vhost) -> Kept {
        Arc::clone(lock(&self.all).entry(Arc::clone(vhost.name())).or_default())
    }

    /// This is slow for a large vhost.
    pub fn of(&self, vhost: &Arc<Vhost>) -> Arc<QueueIndex> {
        lock(&self.requested).insert(Arc::clone(vhost.name()), Instant::now());
        let kept = self.kept(vhost);
        let mut index = lock(&kept);
        if !index.is_of(vhost) {
            Arc::make_mut(&mut index).follow(vhost);
        }
        Arc::clone(&index)
    }

    /// Updates the indexes that are due, and drops those of deleted vhosts. This can be slow.
    pub(super) fn catch_up(&self, topology: &Topology) {
        let Ok(_turn) = self.catching_up.try_lock() else {
            return;
        };
        let mut all = lock(&self.all);
        let deleted = all.extract_if(.., |name, _| topology.vhost(name).is_none());
        let _deleted: Vec<_> = deleted.collect();
        drop(all);
        lock(&self.requested).retain(|_, at| at.elapsed() < UNUSED_MAX);
        for vhost in topology.vhosts() {
            let kept = self.kept(vhost);
            let mut index = lock(&kept);
            if vhost.queues().len() > UNREQUESTED_QUEUES_MAX {
                if !lock(&self.requested).contains_key(vhost.name()) {
                    *index = Arc::default();
                }
                continue;
            }
            let age = index.vhost.as_ref().map_or(LAG_MAX, |it| it.1.elapsed());
            if !index.is_of(vhost) && is_due(index.queues.len(), age, vhost.queues().len()) {
                Arc::make_mut(&mut index).follow(vhost);
            }
        }
    }

    /// The number of queues in a vhost's index, without updating it.
    pub fn count(&self, vhost: &str) -> Option<usize> {
        lock(&self.all).get(vhost).map(|it| lock(it).queues.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_index_lags_for_a_minute_unless_much_has_changed() {
        let period = Duration::from_secs(5);
        assert!(is_due(1000, period, 1000));
        assert!(!is_due(1_000_000, period, 1_001_000));
        assert!(is_due(1_000_000, LAG_MAX, 1_000_000));
        assert!(is_due(1_000_000, period, 800_000) && is_due(1_000_000, period, 1_200_000));
    }
}
