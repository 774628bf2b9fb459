//! Cascades a deletion to the object's bindings, and to auto-delete exchanges that lose their last
//! binding.
//!
//! A transaction changes only one store, so a removal needs up to two. Each auto-delete exchange
//! gets a further transaction, because a concurrent bind keeps the exchange ([`super::bindings`])
//! and must not make the rest fail. Only rows in the current topology are deleted. Bindings created
//! concurrently are left dangling and are cleaned up later ([`super::orphans`]).

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;

use warren_cluster_core::rows::{Precondition, RowKey, Transaction, Version, Write};

use crate::definitions::mqtt::SHARED_PREFIX;
use crate::definitions::{DestinationKind, ExchangeKey, QueueKey, RowStore};
use crate::dispatch::work::Work;
use crate::ids::Token;
use crate::names::Name;
use crate::topology::{Binding, Exchange, Queue, Topology, Vhost};

type Bindings<'a> = Box<dyn Iterator<Item = Binding> + 'a>;

/// Collects the writes of a deletion for both stores.
pub(super) struct Removal<'a> {
    topology: &'a Topology,
    replicated: Transaction,
    local: Transaction,
    /// The deletions of exchanges that have lost their last binding, in cascade order.
    unbound: Vec<Transaction>,
    /// The rows that are already part of this removal.
    gone: BTreeSet<RowKey>,
    /// By vhost and auto-delete exchange, its bindings from the first one that is not in `gone`.
    /// Searching from the start after each deleted binding would take quadratic time.
    remaining: BTreeMap<(&'a str, &'a Name), Peekable<Bindings<'a>>>,
}

impl<'a> Removal<'a> {
    pub(super) fn new(topology: &'a Topology) -> Self {
        Self {
            topology,
            replicated: Transaction::default(),
            local: Transaction::default(),
            unbound: Vec::new(),
            gone: BTreeSet::new(),
            remaining: BTreeMap::new(),
        }
    }

    fn store(&mut self, store: RowStore) -> &mut Transaction {
        match store {
            RowStore::Replicated => &mut self.replicated,
            RowStore::Local => &mut self.local,
        }
    }

    /// Deletes a row, and returns false if that was already done. Another node deletes its own
    /// local rows when it sees this change.
    fn delete(&mut self, store: RowStore, row: RowKey, version: Version) -> bool {
        if !self.gone.insert(row.clone()) {
            return false;
        }
        if !self.topology.is_elsewhere(store, version) {
            self.store(store).writes.push(Write::Delete { row });
        }
        true
    }

    /// Replaces the queue's row with a tombstone, and deletes its bindings.
    pub(super) fn queue(&mut self, queue: &Queue) {
        let row = queue.row_key();
        let unchanged = Precondition::Unchanged(row.clone(), queue.version());
        if !self.delete(queue.store, row, queue.version()) {
            return;
        }
        if !self.topology.is_elsewhere(queue.store, queue.version()) {
            let transaction = self.store(queue.store);
            transaction.preconditions.push(unchanged);
            transaction.writes.push(queue.tombstone().put());
        }
        let topology = self.topology;
        if let Some(vhost) = topology.vhost(&queue.vhost) {
            self.bindings_to(vhost, DestinationKind::Queue, &queue.name);
        }
    }

    /// Deletes an exchange and all its bindings, provided that its row is unchanged.
    pub(super) fn exchange(&mut self, vhost: &'a Vhost, exchange: &Exchange) {
        let row = ExchangeKey {
            vhost: vhost.name(),
            name: &exchange.name,
        }
        .encode();
        let unchanged = Precondition::Unchanged(row.clone(), exchange.version);
        self.store(exchange.store).preconditions.push(unchanged);
        if exchange.is_predeclared() || !self.delete(exchange.store, row, exchange.version) {
            return;
        }
        let (queue, absent) = self.queue_of(vhost, exchange);
        self.store(exchange.store).preconditions.extend(absent);
        if let Some(queue) = queue {
            self.queue(queue);
        }
        for binding in vhost.bindings_of_source(&exchange.name) {
            self.delete(binding.store, binding.row_key(), binding.version);
        }
        self.bindings_to(vhost, DestinationKind::Exchange, &exchange.name);
    }

    /// The queue that is deleted together with an exchange. The queue of a shared MQTT subscription
    /// is declared after its exchange, so a precondition ensures that it is still missing.
    fn queue_of(
        &self,
        vhost: &'a Vhost,
        exchange: &Exchange,
    ) -> (Option<&'a Queue>, Option<Precondition>) {
        let (name, row) = (&*exchange.name, &exchange.row);
        let is_shared = row.internal && row.auto_delete && row.own_queue().is_none();
        if !(is_shared && name.starts_with(SHARED_PREFIX)) {
            return (vhost.own_queue(exchange), None);
        }
        let queue = vhost.queue(name);
        let key = QueueKey {
            vhost: vhost.name(),
            name,
        };
        let absent = queue.is_none().then(|| Precondition::Absent(key.encode()));
        let queue = queue.filter(|it| it.is_kept() && it.is_declared_by_mqtt());
        (queue, absent)
    }

    /// Deletes a binding, and its source if that is an auto-delete exchange without other bindings.
    pub(super) fn binding(&mut self, vhost: &'a Vhost, binding: &Binding) {
        if self.delete(binding.store, binding.row_key(), binding.version) {
            self.source_lost_binding(vhost, binding);
        }
    }

    fn bindings_to(&mut self, vhost: &'a Vhost, kind: DestinationKind, name: &Name) {
        let bindings: Vec<Binding> = vhost.bindings_of_destination(kind, name).collect();
        for binding in &bindings {
            self.delete(binding.store, binding.row_key(), binding.version);
        }
        for binding in &bindings {
            self.source_lost_binding(vhost, binding);
        }
    }

    fn source_lost_binding(&mut self, vhost: &'a Vhost, lost: &Binding) {
        let source = &lost.source;
        let Some(exchange) = vhost.exchange(source) else {
            return;
        };
        if !exchange.row.auto_delete {
            return;
        }
        let all = || -> Bindings<'a> { Box::new(vhost.bindings_of_source(&exchange.name)) };
        let remaining = self.remaining.entry((&**vhost.name(), &exchange.name));
        let remaining = remaining.or_insert_with(|| all().peekable());
        let is_gone = |it: &Binding| self.gone.contains(&it.row_key());
        while remaining.next_if(is_gone).is_some() {}
        if remaining.peek().is_none() {
            self.unbound(vhost, exchange, lost);
        }
    }

    /// Deletes an auto-delete exchange, unless its last binding still exists or it has a new one.
    fn unbound(&mut self, vhost: &'a Vhost, exchange: &Exchange, lost: &Binding) {
        let row = ExchangeKey {
            vhost: vhost.name(),
            name: &exchange.name,
        }
        .encode();
        if !self.gone.insert(row.clone()) {
            return;
        }
        let mut transaction = Transaction {
            preconditions: vec![Precondition::Unchanged(row.clone(), exchange.version)],
            writes: vec![Write::Delete { row }],
        };
        let (queue, absent) = self.queue_of(vhost, exchange);
        transaction.preconditions.extend(absent);
        if let Some(own) = queue {
            let row = own.row_key();
            transaction
                .preconditions
                .push(Precondition::Unchanged(row.clone(), own.version()));
            let tombstone = own.tombstone().put();
            transaction
                .writes
                .extend([Write::Delete { row }, tombstone]);
        }
        if lost.store == RowStore::Replicated {
            let absent = Precondition::Absent(lost.row_key());
            transaction.preconditions.push(absent);
        }
        let kind = DestinationKind::Exchange;
        let bindings = vhost.bindings_of_destination(kind, &exchange.name);
        let to_queue = queue
            .into_iter()
            .flat_map(|it| vhost.bindings_of_destination(DestinationKind::Queue, &it.name));
        let bindings: Vec<Binding> = bindings.chain(to_queue).collect();
        for binding in &bindings {
            if self.gone.insert(binding.row_key()) {
                let row = binding.row_key();
                transaction.writes.push(Write::Delete { row });
            }
        }
        self.unbound.push(transaction);
        for binding in &bindings {
            self.source_lost_binding(vhost, binding);
        }
    }

    /// Takes the writes for shard 0 that were collected since the last call. The caller combines
    /// the parts into transactions that also delete each exchange's last binding.
    pub(super) fn take_parts(&mut self) -> impl Iterator<Item = Transaction> + use<> {
        let mut unbound = std::mem::take(&mut self.unbound);
        for exchange in &mut unbound {
            let unchanged = |it: &Precondition| matches!(it, Precondition::Unchanged(..));
            exchange.preconditions.retain(unchanged);
        }
        let pieces = unbound.into_iter();
        let pieces = pieces.chain([std::mem::take(&mut self.replicated)]);
        pieces.filter(|piece| !piece.writes.is_empty())
    }

    /// Whether the removal also auto-deletes exchanges.
    pub(super) fn takes_exchanges(&self) -> bool {
        !self.unbound.is_empty()
    }

    /// Submits the collected transactions. `wanted` names the store whose outcome the caller
    /// awaits, and its token. If exchanges are auto-deleted, the token is answered after the last
    /// of them.
    ///
    /// Later calls still treat these rows as deleted.
    pub(super) fn submit(&mut self, wanted: Option<(RowStore, Token)>, work: &mut Work) {
        let mut unbound = std::mem::take(&mut self.unbound);
        let last = unbound.pop();
        let of_main = wanted.filter(|_| last.is_none());
        for (store, transaction) in [
            (RowStore::Replicated, std::mem::take(&mut self.replicated)),
            (RowStore::Local, std::mem::take(&mut self.local)),
        ] {
            let token = of_main
                .filter(|(of, _)| *of == store)
                .map(|(_, token)| token);
            if token.is_some() || !transaction.writes.is_empty() {
                work.transact(store.shard(), transaction, token);
            }
        }
        let shard = RowStore::Replicated.shard();
        for transaction in unbound {
            work.transact(shard, transaction, None);
        }
        if let Some(last) = last {
            work.transact(shard, last, wanted.map(|(_, token)| token));
        }
    }
}
