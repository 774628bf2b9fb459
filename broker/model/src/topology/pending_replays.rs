//! Looks up the bindings that have yet to receive the messages of a recent-history exchange.

use bytes::Bytes;
use imbl::OrdMap;
use warren_cluster_core::rows::{Change, RowKey, Version};

use super::Topology;
use crate::definitions::{BindingFields, RowStore, kind};

/// The version of each marker, by its store and the key of its binding.
pub(super) type Markers = OrdMap<(RowStore, Bytes), Version>;

impl Topology {
    pub(super) fn apply_pending_replay(&mut self, store: RowStore, change: &Change) {
        let markers = &mut self.indexes.pending_replays;
        let key = (store, Bytes::copy_from_slice(&change.row.key));
        match change.value {
            Some(_) => markers.insert(key, change.version),
            None => markers.remove(&key),
        };
    }

    /// The version of the row that marks this binding's replay as pending.
    #[must_use]
    pub fn pending_replay(&self, store: RowStore, binding: &RowKey) -> Option<Version> {
        let markers = &self.indexes.pending_replays;
        markers.get(&(store, binding.key.clone())).copied()
    }

    /// The markers whose bindings were deleted before their replays had ended.
    pub(super) fn dangling_replays(&self) -> impl Iterator<Item = (RowStore, RowKey, Version)> {
        let markers = self.indexes.pending_replays.iter();
        markers.filter_map(|((store, key), version)| {
            let row = |kind| RowKey {
                kind,
                key: key.clone(),
            };
            let vhost = BindingFields::decode(key).ok();
            let vhost = vhost.and_then(|(name, _)| self.vhost(name));
            let binding = vhost.and_then(|it| it.binding(&row(kind::BINDING)));
            let marker = (*store, row(kind::PENDING_REPLAY), *version);
            binding.is_none().then_some(marker)
        })
    }
}
