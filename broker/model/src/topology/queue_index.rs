//! Stores the queues of a vhost by value, and finds them by id or by name.

use std::hash::BuildHasher;

use warren_cluster_core::packed_set::{Entry, PackedSet};

use super::{Queue, Seed};
use crate::definitions::mqtt::client_of;
use crate::ids::QueueId;
use crate::names::Name;

#[derive(Clone)]
pub(super) struct QueueIndex {
    seed: Seed,
    by_id: PackedSet<Queue>,
    by_name: PackedSet<NameHash>,
    /// No queue of an MQTT session has a lower id, so most vhosts are never searched for them.
    first_session: QueueId,
}

/// The hash of a queue's name, and its id. Without padding, they take 12 bytes.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed(4))]
struct NameHash {
    hash: u32,
    id: u64,
}

impl Entry for NameHash {
    // A single number is compared without branches.
    type Key = u128;
    const LEAF_MAX: usize = 128;

    #[inline]
    fn key(&self) -> u128 {
        u128::from(self.hash) << 64 | u128::from(self.id)
    }
}

impl NameHash {
    #[inline]
    fn new(seed: Seed, name: &[u8], QueueId(id): QueueId) -> Self {
        // Unit tests have too few queues for collisions of the whole hash.
        let mask = if cfg!(test) { 0xfff } else { u32::MAX };
        let hash = seed.hash_one(name) as u32 & mask;
        Self { hash, id }
    }
}

impl Entry for Queue {
    type Key = QueueId;

    #[inline]
    fn key(&self) -> QueueId {
        self.id()
    }

    fn compact(leaf: &mut [Self]) {
        Name::pack(leaf, |it| &mut it.name);
    }
}

fn is_of_session(queue: &Queue) -> bool {
    client_of(&queue.name).is_some()
}

impl QueueIndex {
    /// An index of queues with distinct names and strictly ascending ids.
    pub(super) fn new(seed: Seed, queues: impl IntoIterator<Item = Queue>) -> Self {
        let by_id = PackedSet::from_sorted(queues);
        let mut hashes = Vec::from_iter(
            by_id
                .iter()
                .map(|it| NameHash::new(seed, &it.name, it.id())),
        );
        hashes.sort_unstable_by_key(NameHash::key);
        let session = by_id.iter().find(|it| is_of_session(it));
        Self {
            seed,
            first_session: session.map_or(QueueId(u64::MAX), Queue::id),
            by_id,
            by_name: PackedSet::from_sorted(hashes),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    #[inline]
    pub(super) fn get(&self, id: QueueId) -> Option<&Queue> {
        self.by_id.get(&id)
    }

    #[inline]
    pub(super) fn named(&self, name: &[u8]) -> Option<&Queue> {
        let mut last = NameHash::new(self.seed, name, QueueId(u64::MAX));
        loop {
            let found = self.by_name.floor(&last.key());
            let id = found.filter(|it| it.hash == last.hash)?.id;
            if let Some(queue) = self.get(QueueId(id)).filter(|it| *it.name == *name) {
                return Some(queue);
            }
            last.id = id.checked_sub(1)?;
        }
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Queue> {
        self.by_id.iter()
    }

    pub(super) fn iter_from(&self, first: QueueId) -> impl Iterator<Item = &Queue> {
        self.by_id.iter_from(&first)
    }

    /// The queues that have the name of a persistent MQTT session's queue.
    pub(super) fn of_sessions(&self) -> impl Iterator<Item = &Queue> {
        self.iter_from(self.first_session)
            .filter(|it| is_of_session(it))
    }

    /// Adds or replaces a queue. No queue with another id may have its name.
    pub(super) fn insert(&mut self, queue: Queue) {
        if is_of_session(&queue) {
            self.first_session = self.first_session.min(queue.id());
        }
        self.by_name
            .insert(NameHash::new(self.seed, &queue.name, queue.id()));
        self.by_id.insert(queue);
    }

    pub(super) fn remove(&mut self, queue: &Queue) {
        self.by_name
            .remove(&NameHash::new(self.seed, &queue.name, queue.id()).key());
        self.by_id.remove(&queue.id());
    }
}
