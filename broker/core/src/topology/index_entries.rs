//! The entries of a vhost's ordered indexes. They compare by the fields of the object that they
//! point to, so that the indexes hold no copies of keys.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::Arc;

use equivalent::{Comparable, Equivalent};
use warren_cluster_core::rows::Version;

use super::{Binding, Queue};
use crate::definitions::Store;

/// A queue in the order of its name's hash. A tree of these takes half the memory of a hash map,
/// and is copied in smaller pieces.
#[derive(Clone)]
pub(super) struct QueueByName {
    pub(super) hash: u64,
    pub(super) queue: Arc<Queue>,
}

/// The lookup key of a [`QueueByName`].
pub(super) struct HashedName<'a> {
    pub(super) hash: u64,
    pub(super) name: &'a [u8],
}

/// A binding in the order of its row key.
#[derive(Clone)]
pub(super) struct ByKey(pub(super) Arc<Binding>);

/// A binding in the order of its source, and then of its creation.
#[derive(Clone)]
pub(super) struct BySource(pub(super) Arc<Binding>);

/// The lookup key of a [`BySource`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SourceKey<'a> {
    pub(super) source: &'a [u8],
    pub(super) store: Store,
    pub(super) version: Version,
}

impl QueueByName {
    fn hashed(&self) -> HashedName<'_> {
        HashedName {
            hash: self.hash,
            name: &self.queue.name,
        }
    }
}

impl HashedName<'_> {
    #[inline]
    fn order(&self, other: &HashedName<'_>) -> Ordering {
        let by_hash = self.hash.cmp(&other.hash);
        by_hash.then_with(|| self.name.cmp(other.name))
    }
}

impl Comparable<QueueByName> for HashedName<'_> {
    #[inline]
    fn compare(&self, entry: &QueueByName) -> Ordering {
        self.order(&entry.hashed())
    }
}

impl Equivalent<QueueByName> for HashedName<'_> {
    fn equivalent(&self, entry: &QueueByName) -> bool {
        self.compare(entry).is_eq()
    }
}

impl Ord for QueueByName {
    fn cmp(&self, other: &Self) -> Ordering {
        self.hashed().order(&other.hashed())
    }
}

impl PartialOrd for QueueByName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for QueueByName {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for QueueByName {}

impl Borrow<[u8]> for ByKey {
    fn borrow(&self) -> &[u8] {
        &self.0.key
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for ByKey {}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key.cmp(&other.0.key)
    }
}

impl<'a> SourceKey<'a> {
    pub(super) fn of(binding: &'a Binding) -> Self {
        Self {
            source: &binding.source,
            store: binding.store,
            version: binding.version,
        }
    }
}

impl Comparable<BySource> for SourceKey<'_> {
    fn compare(&self, entry: &BySource) -> Ordering {
        self.cmp(&SourceKey::of(&entry.0))
    }
}

impl Equivalent<BySource> for SourceKey<'_> {
    fn equivalent(&self, entry: &BySource) -> bool {
        self.compare(entry).is_eq()
    }
}

impl Ord for BySource {
    fn cmp(&self, other: &Self) -> Ordering {
        SourceKey::of(&self.0).compare(other)
    }
}

impl PartialOrd for BySource {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for BySource {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for BySource {}
