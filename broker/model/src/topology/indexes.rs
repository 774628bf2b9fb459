//! Maintains the indexes that span all vhosts: queues by shard and owner, and dangling rows.

use std::sync::Arc;

use warren_cluster_core::rows::{RowKey, Version};

use super::binding::BindingRef;
use super::build::Step;
use super::queue_index::QueueIndex;
use super::{Dangling, Indexes, Queue, Vhost};
use crate::definitions::{ExchangeKey, PolicyKey, QueueKind, QueueRow, RowStore, Tombstone, kind};
use crate::names::Name;

fn by_node(queue: &Queue) -> Option<(u64, u64)> {
    Some((queue.row.owning_incarnation()?.node.0, queue.id().0))
}

fn by_owner(queue: &Queue) -> Option<(u64, u64)> {
    Some((queue.row.owner.as_ref()?.session.0, queue.id().0))
}

impl Indexes {
    /// Adds or removes a queue.
    pub(super) fn set_queue(&mut self, queue: &Queue, is_present: bool) {
        if self
            .queues_by_shard
            .set(queue.destination().pair(), is_present)
            != is_present
        {
            self.count_queue(queue, is_present);
        }
        if let Some(pair) = by_node(queue) {
            self.queues_by_node.set(pair, is_present);
        }
        if let Some(pair) = by_owner(queue) {
            self.owned.set(pair, is_present);
        }
    }

    pub(super) fn add_queues(&mut self, queues: &QueueIndex) {
        queues.iter().for_each(|it| self.count_queue(it, true));
        self.queues_by_shard
            .extend(queues.iter().map(|it| it.destination().pair()));
        self.queues_by_node
            .extend(queues.iter().filter_map(by_node));
        self.owned.extend(queues.iter().filter_map(by_owner));
    }

    fn count_queue(&mut self, queue: &Queue, is_added: bool) {
        match (queue.row.kind, is_added) {
            (QueueKind::Stream, true) => _ = self.streams.insert(queue.id()),
            (QueueKind::Stream, false) => _ = self.streams.remove(&queue.id()),
            _ => {}
        }
        let shard = queue.row.shard;
        match (self.queue_counts.get_mut(&shard), is_added) {
            (Some(count), true) => *count += 1,
            (None, true) => _ = self.queue_counts.insert(shard, 1),
            (Some(count), false) if *count > 1 => *count -= 1,
            (_, false) => _ = self.queue_counts.remove(&shard),
        }
    }

    /// Whether an earlier row with this key is listed as dangling or unreadable.
    pub(super) fn is_flagged(&self, store: RowStore, row: &RowKey) -> bool {
        self.dangling.contains_key(row) || self.unreadable.contains(store, row)
    }

    /// Lists a row whose vhost does not exist as dangling.
    pub(super) fn dangle(&mut self, row: &RowKey, step: &Step<'_>) {
        let early = match step.store {
            RowStore::Local => step.change.value.clone(),
            // Replicated rows arrive in order, so the vhost was deleted.
            RowStore::Replicated => None,
        };
        let value = step.change.value.as_deref();
        let value = value.filter(|_| row.kind == kind::QUEUE);
        let queue = value.and_then(|value| QueueRow::decode(value).ok());
        let queue = queue.map(|queue| Tombstone {
            queue: queue.id(step.store, step.change.version),
            shard: queue.shard,
        });
        let it = Dangling {
            store: step.store,
            version: step.change.version,
            early,
            queue,
        };
        self.dangling.insert(row.clone(), it);
    }

    /// Lists an applied row as dangling, because its vhost or its other end is missing.
    fn dangle_known(
        &mut self,
        row: RowKey,
        store: RowStore,
        version: Version,
        queue: Option<Tombstone>,
    ) {
        let it = Dangling {
            store,
            version,
            early: None,
            queue,
        };
        self.dangling.insert(row, it);
    }

    pub(super) fn dangle_binding(&mut self, vhost: &str, binding: BindingRef<'_>) {
        self.dangle_known(
            binding.fields.encode(vhost),
            binding.store,
            binding.version,
            None,
        );
    }

    /// Removes a row from the dangling ones, because it is now linked or was deleted.
    pub(super) fn settle(&mut self, row: &RowKey, store: RowStore) {
        if self.dangling.is_empty() {
            return;
        }
        if self.dangling.get(row).is_some_and(|it| it.store == store) {
            self.dangling.remove(row);
        }
    }

    /// Lists all remaining rows of a deleted vhost as dangling.
    pub(super) fn forget_vhost(&mut self, vhost: &Vhost) {
        for queue in vhost.queues() {
            self.set_queue(queue, false);
            let tombstone = Some(queue.tombstone());
            self.dangle_known(queue.row_key(), queue.store, queue.version(), tombstone);
        }
        for exchange in vhost.exchanges.values() {
            if exchange.is_predeclared() {
                continue;
            }
            let key = ExchangeKey {
                vhost: &vhost.name,
                name: &exchange.name,
            };
            self.dangle_known(key.encode(), exchange.store, exchange.version, None);
        }
        let mut bindings = vhost.bindings.all();
        while let Some(binding) = bindings.advance() {
            self.dangle_binding(&vhost.name, binding);
            let source = binding.fields.source;
            if vhost.exchange(source).is_none() {
                self.missing_sources
                    .remove(&(Arc::clone(&vhost.name), Name::new(source)));
            }
        }
        for policy in vhost.policies.iter() {
            let key = PolicyKey {
                vhost: &vhost.name,
                kind: policy.kind,
                name: &policy.name,
            };
            self.dangle_known(key.encode(), RowStore::Replicated, policy.version, None);
        }
        for it in vhost.link_parameters.iter() {
            self.dangle_known(
                it.row_key(&vhost.name),
                RowStore::Replicated,
                it.version,
                None,
            );
        }
    }
}
