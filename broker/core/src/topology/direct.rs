//! The table of a direct exchange: its bindings, sorted by the hash of their routing key.

use std::cmp::Ordering;
use std::hash::BuildHasher;
use std::sync::Arc;

use warren_cluster_core::packed_set::PackedSet;

use super::table::Target;
use super::{Binding, Seed};

#[derive(Clone)]
pub(super) struct DirectTable {
    seed: Seed,
    entries: PackedSet<Entry>,
}

#[derive(Clone)]
struct Entry {
    hash: u64,
    target: Target,
    binding: Arc<Binding>,
}

impl Entry {
    fn order(&self, hash: u64, target: &Target, binding: &Binding) -> Ordering {
        let by_target = (self.hash, &self.target).cmp(&(hash, target));
        let id = |it: &Binding| (it.store, it.version);
        by_target.then_with(|| id(&self.binding).cmp(&id(binding)))
    }
}

impl DirectTable {
    pub(super) fn new(seed: Seed) -> Self {
        let entries = PackedSet::default();
        Self { seed, entries }
    }

    pub(super) fn insert(&mut self, binding: &Arc<Binding>, target: Target) {
        let entry = Entry {
            hash: self.seed.hash_one(&*binding.routing_key),
            target,
            binding: Arc::clone(binding),
        };
        let compare = |a: &Entry, b: &Entry| a.order(b.hash, &b.target, &b.binding);
        self.entries.insert(entry, compare);
    }

    pub(super) fn remove(&mut self, binding: &Binding, target: &Target) {
        let hash = self.seed.hash_one(&*binding.routing_key);
        self.entries.remove(|it| it.order(hash, target, binding));
    }

    /// Shows the target of each binding that has this key.
    #[inline]
    pub(super) fn for_each<'a>(&'a self, key: &[u8], mut show: impl FnMut(&'a Target)) {
        let hash = self.seed.hash_one(key);
        let entries = self.entries.iter_from(|it| it.hash < hash);
        for entry in entries.take_while(|it| it.hash == hash) {
            if *entry.binding.routing_key == *key {
                show(&entry.target);
            }
        }
    }
}
