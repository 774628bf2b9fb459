//! The routing table of an exchange, with one variant per exchange type.
//!
//! Tables are persistent data structures, so clones share their unchanged parts. They hold resolved
//! targets instead of names, so routing needs no lookups.

use warren_cluster_core::rows::Version;

use super::Seed;
use super::binding::BindingRef;
use super::direct::DirectTable;
use super::hash_and_random::BindingSelector;
use super::headers::HeadersTable;
use super::target::{Target, TargetRef, Targets};
use super::topic::Trie;
use crate::definitions::{ExchangeKind, ExchangeRow, RowStore};

/// A binding's entry in a table that must tell bindings with the same target apart.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Link {
    pub(super) target: Target,
    row: (RowStore, Version),
}

/// An exchange's bindings, arranged for its type.
#[derive(Clone)]
pub(super) enum Table {
    Direct(DirectTable),
    Fanout(Targets),
    Topic(Trie),
    Headers(HeadersTable),
    /// Exchanges that choose a single binding.
    One(BindingSelector),
}

impl Link {
    fn new(binding: BindingRef<'_>, target: TargetRef<'_>) -> Self {
        Self {
            target: target.owned(),
            row: (binding.store, binding.version),
        }
    }

    #[cfg(test)]
    pub(super) fn of(target: Target, version: u64) -> Self {
        let row = (RowStore::Replicated, Version(version));
        Self { target, row }
    }
}

impl Table {
    pub(super) fn new(row: &ExchangeRow, seed: Seed) -> Self {
        match row.routes_as() {
            ExchangeKind::Direct | ExchangeKind::Delayed => Self::Direct(DirectTable::default()),
            ExchangeKind::Fanout
            | ExchangeKind::RecentHistory
            | ExchangeKind::Deduplicating
            | ExchangeKind::FederationUpstream => Self::Fanout(Targets::default()),
            ExchangeKind::Topic => Self::Topic(Trie::new(seed)),
            ExchangeKind::Headers => Self::Headers(HeadersTable::default()),
            kind @ (ExchangeKind::ConsistentHash
            | ExchangeKind::ModulusHash
            | ExchangeKind::Random
            | ExchangeKind::LocalRandom) => Self::One(BindingSelector::new(kind, &row.arguments)),
        }
    }

    /// Fills an empty table.
    pub(super) fn load<'a>(
        &mut self,
        links: impl Iterator<Item = (BindingRef<'a>, TargetRef<'a>)>,
    ) {
        match self {
            Self::Direct(table) => {
                *table = DirectTable::new(links.map(|it| ([it.0.fields.routing_key], it.1)));
            }
            Self::Fanout(targets) => *targets = Targets::new(links.map(|it| it.1)),
            Self::Topic(trie) => trie.load(links.map(|it| (it.0.fields, it.1))),
            Self::Headers(_) | Self::One(_) => links.for_each(|it| self.insert(it.0, it.1)),
        }
    }

    pub(super) fn insert(&mut self, binding: BindingRef<'_>, target: TargetRef<'_>) {
        let key = binding.fields.routing_key;
        match self {
            Self::Direct(table) => table.insert([key], target),
            Self::Fanout(targets) => targets.insert(target.owned()),
            Self::Topic(trie) => trie.insert(&binding.fields, target),
            Self::Headers(table) => table.insert(binding.arguments(), Link::new(binding, target)),
            Self::One(chooser) => chooser.insert(key, Link::new(binding, target)),
        }
    }

    pub(super) fn remove(&mut self, binding: BindingRef<'_>, target: TargetRef<'_>) {
        match self {
            Self::Direct(table) => _ = table.remove([binding.fields.routing_key], target),
            Self::Fanout(targets) => targets.remove(&target.owned()),
            Self::Topic(trie) => trie.remove(&binding.fields, target),
            Self::Headers(table) => table.remove(&Link::new(binding, target)),
            Self::One(chooser) => chooser.remove(&Link::new(binding, target)),
        }
    }
}
