//! Adds and removes the exchanges, queues and bindings of a vhost, and keeps its routing tables in
//! step with them.
//!
//! Invariant: a binding is linked exactly once while both its ends exist. The tables count equal
//! links, so a repeated link or unlink would change routes.

use std::sync::Arc;

use super::binding::BindingRef;
use super::build::Step;
use super::table::Table;
use super::target::{Target, TargetRef};
use super::{Exchange, Indexes, Queue, Vhost};
use crate::definitions::{BindingFields, DestinationKind, ExchangeRow, RowStore};
use crate::names::Name;

impl Vhost {
    pub(super) fn put_exchange(
        &mut self,
        name: &[u8],
        row: ExchangeRow,
        step: &Step<'_>,
        indexes: &mut Indexes,
    ) {
        self.unbound.remove(name);
        if let Some(present) = self.exchanges.get_mut(name) {
            // If the type or the arguments differ, the exchange was deleted and declared again. A
            // node that was disconnected sees only the final row.
            if (present.row.kind, &present.row.arguments) == (row.kind, &row.arguments) {
                let exchange = Arc::make_mut(present);
                exchange.row = row;
                exchange.version = step.change.version;
                exchange.store = step.store;
                exchange.generation = self.serial;
                return;
            }
            self.remove_exchange(name, indexes);
        }
        // A binding to the exchange itself has no target yet, so it is linked as an incoming one.
        let mut table = Table::new(&row, self.seed);
        for binding in self.bindings_of_source(name) {
            let binding = binding.borrowed();
            if let Some(target) = self.target(&binding.fields) {
                table.insert(binding, target);
            }
        }
        let exchange = Exchange {
            name: Name::new(name),
            store: step.store,
            version: step.change.version,
            table,
            own: row.own_queue(),
            row,
            generation: self.serial,
            by_policy: self.alternate_by_policy(name),
        };
        self.exchanges
            .insert(exchange.name.clone(), Arc::new(exchange));
        self.track_source(name, indexes);
        self.track_alternate(name);
        self.link_incoming(DestinationKind::Exchange, name, indexes);
    }

    pub(super) fn delete_exchange(&mut self, name: &[u8], store: RowStore, indexes: &mut Indexes) {
        if self.exchange(name).is_some_and(|it| it.store == store) {
            self.remove_exchange(name, indexes);
        }
    }

    fn remove_exchange(&mut self, name: &[u8], indexes: &mut Indexes) {
        self.unlink_incoming(DestinationKind::Exchange, name, indexes);
        self.exchanges.remove(name);
        self.unbound.remove(name);
        self.track_source(name, indexes);
        self.track_alternate(name);
    }

    /// Records whether an exchange passes its unroutable messages to the default exchange.
    pub(super) fn track_alternate(&mut self, name: &[u8]) {
        if self.exchange(name).and_then(|it| it.alternate()) == Some(b"") {
            self.default_alternates.insert(Name::new(name));
        } else if !self.default_alternates.is_empty() {
            self.default_alternates.remove(name);
        }
    }

    /// Records whether an exchange has bindings although it does not exist.
    fn track_source(&self, name: &[u8], indexes: &mut Indexes) {
        let key = (Arc::clone(&self.name), Name::new(name));
        let is_missing = self.exchange(name).is_none() && self.is_source(name);
        match (is_missing, indexes.missing_sources.contains(&key)) {
            (true, false) => _ = indexes.missing_sources.insert(key),
            (false, true) => _ = indexes.missing_sources.remove(&key),
            _ => {}
        }
    }

    /// Adds a queue. The vhost must not have one with the same name.
    pub(super) fn add_queue(&mut self, queue: &Queue, indexes: &mut Indexes) {
        self.queues.insert(queue.clone());
        self.track_queue(queue, true, indexes);
        self.link_incoming(DestinationKind::Queue, &queue.name, indexes);
    }

    pub(super) fn remove_queue(&mut self, queue: &Queue, indexes: &mut Indexes) {
        self.unlink_incoming(DestinationKind::Queue, &queue.name, indexes);
        self.queues.remove(queue);
        self.track_queue(queue, false, indexes);
    }

    /// Rewrites a queue that keeps its name, its id and its shard, and therefore its links.
    pub(super) fn replace_queue(&mut self, old: &Queue, new: &Queue, indexes: &mut Indexes) {
        self.track_queue(old, false, indexes);
        self.queues.insert(new.clone());
        self.track_queue(new, true, indexes);
    }

    fn track_queue(&mut self, queue: &Queue, is_present: bool, indexes: &mut Indexes) {
        indexes.set_queue(queue, is_present);
        if queue.refuses() {
            self.refusing.set(queue.destination().pair(), is_present);
            self.update_may_refuse();
        }
    }

    /// Updates `may_refuse` after a change of a queue, a policy or tracing.
    pub(super) fn update_may_refuse(&mut self) {
        let by_policy = self.policies.concern_publishers;
        self.may_refuse = !self.refusing.is_empty() || by_policy || self.is_traced;
    }

    /// Writes or deletes a binding.
    pub(super) fn set_binding(
        &mut self,
        fields: BindingFields<'_>,
        step: &Step<'_>,
        indexes: &mut Indexes,
    ) {
        let (store, version) = (step.store, step.change.version);
        let binding = BindingRef {
            fields,
            store,
            version,
        };
        let is_present = step.change.value.is_some();
        let removed = self.bindings.set(binding, is_present);
        if let Some(removed) = removed {
            self.unlink(removed);
            indexes.settle(&step.change.row, removed.store);
        }
        if is_present {
            self.unbound.remove(fields.source);
            self.link(binding, indexes);
        }
        let Some(source) = self.exchange(fields.source) else {
            return self.track_source(fields.source, indexes);
        };
        if source.row.auto_delete && removed.is_some() && !self.is_source(fields.source) {
            self.unbound.insert(Name::new(fields.source));
        }
    }

    /// The binding's destination, if it exists.
    pub(super) fn target<'a>(&self, binding: &BindingFields<'a>) -> Option<TargetRef<'a>> {
        let name = binding.destination;
        match binding.destination_kind {
            DestinationKind::Queue => self.queue(name).map(|it| Target::Queue(it.destination())),
            DestinationKind::Exchange => self.exchange(name).map(|_| Target::Exchange(name)),
        }
    }

    /// The routing table of an exchange, whose cached routes become invalid.
    pub(super) fn table_mut(&mut self, exchange: &[u8]) -> Option<&mut Table> {
        let exchange = Arc::make_mut(self.exchanges.get_mut(exchange)?);
        exchange.generation = self.serial;
        Some(&mut exchange.table)
    }

    /// Adds the binding to its source's table, or lists it as dangling if it has no destination.
    fn link(&mut self, binding: BindingRef<'_>, indexes: &mut Indexes) {
        let Some(target) = self.target(&binding.fields) else {
            return indexes.dangle_binding(&self.name, binding);
        };
        if let Some(table) = self.table_mut(binding.fields.source) {
            table.insert(binding, target);
        }
        if !indexes.dangling.is_empty() {
            indexes.settle(&binding.fields.encode(&self.name), binding.store);
        }
    }

    /// Removes the binding from its source's table, if both ends exist.
    fn unlink(&mut self, binding: BindingRef<'_>) {
        if let Some(target) = self.target(&binding.fields)
            && let Some(table) = self.table_mut(binding.fields.source)
        {
            table.remove(binding, target);
        }
    }

    /// Links the bindings that were waiting for a new destination.
    fn link_incoming(&mut self, kind: DestinationKind, name: &[u8], indexes: &mut Indexes) {
        // Each waiting binding is listed as dangling, so most declarations need no search.
        if indexes.dangling.is_empty() {
            debug_assert!(self.bindings.of_destination(kind, name).advance().is_none());
            return;
        }
        let index = self.bindings.clone();
        let mut incoming = index.of_destination(kind, name);
        while let Some(binding) = incoming.advance() {
            self.link(binding, indexes);
        }
    }

    /// Unlinks the bindings of a destination that is about to be removed.
    fn unlink_incoming(&mut self, kind: DestinationKind, name: &[u8], indexes: &mut Indexes) {
        let index = self.bindings.clone();
        let mut incoming = index.of_destination(kind, name);
        while let Some(binding) = incoming.advance() {
            self.unlink(binding);
            indexes.dangle_binding(&self.name, binding);
        }
    }
}
