//! Plans the deletion of objects that the imported file does not contain.
//!
//! Only objects that a file could contain are pruned. That excludes predeclared, transient and
//! exclusive objects, and internal exchanges and their bindings, which RabbitMQ does not export.
//! Bindings of exclusive queues to a pruned exchange are left dangling and are cleaned up later.

use std::sync::Arc;

use warren_cluster_core::rows::{Precondition, RowKey, Transaction, Write};

use super::contents::{VhostImport, file_key};
use super::links::delete_link_parameter;
use super::policies::delete_policy;
use super::{Action, Planner, UnitPlan};
use crate::definitions::mqtt::{SHARED_PREFIX, is_group_exchange};
use crate::definitions::{DestinationKind, ExchangeKey, RowStore};
use crate::interchange::{BindingDefinition, ObjectKind, touches_internal};
use crate::topology::{Binding, Exchange, Queue, Vhost};

impl Planner<'_> {
    /// Deletes everything that this node has in a pruned vhost, including transient objects.
    pub(super) fn empty_vhost(&self, name: &str, unit: &mut UnitPlan) {
        let Some(vhost) = self.topology.vhost(name) else {
            return;
        };
        // Other nodes delete their own local objects when they learn that the vhost is deleted.
        let topology = self.topology;
        for binding in in_order(vhost, |it| !topology.is_elsewhere(it.store, it.version)) {
            delete_binding(&binding, unit);
        }
        for queue in queues(vhost, |it| !topology.is_elsewhere(it.store, it.version())) {
            delete_queue(&queue, unit);
        }
        for exchange in exchanges(vhost, |exchange| !exchange.is_predeclared()) {
            delete_exchange(vhost, &exchange, unit);
        }
        for policy in vhost.policies().iter() {
            delete_policy(vhost, policy, unit);
        }
        for parameter in vhost.link_parameters().iter() {
            delete_link_parameter(vhost, parameter, unit);
        }
    }
}

impl VhostImport<'_> {
    /// Deletes the objects that the file lacks, of the kinds for which it has a section.
    pub(super) fn prune(
        &self,
        [of_exchanges, of_queues, of_bindings]: [bool; 3],
        unit: &mut UnitPlan,
    ) {
        let Some(vhost) = self.present else {
            return;
        };
        let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        let is_pruned_group = |exchange: &Exchange| {
            of_queues
                && is_group_exchange(&exchange.name, exchange.row.auto_delete)
                && !self.is_group_in_use(vhost, &exchange.name)
                && !self.wanted.queues.contains_key(&text(&exchange.name))
        };
        let deleted_exchanges = exchanges(vhost, |exchange| {
            of_exchanges
                && exchange.is_kept()
                && !exchange.name.starts_with(b"amq.")
                && !exchange.is_predeclared()
                && (!exchange.row.internal || is_pruned_group(exchange))
                && !self.wanted.exchanges.contains_key(&text(&exchange.name))
        });
        let deleted_queues = queues(vhost, |queue| {
            of_queues
                && queue.is_kept()
                && !self.wanted.queues.contains_key(&text(&queue.name))
                && !self.is_group_in_use(vhost, &queue.name)
        });
        let deleted_bindings = in_order(vhost, |binding| {
            of_bindings
                && vhost.keeps(binding)
                && !touches_internal(vhost, binding)
                && !self.is_session_in_use(binding.destination_kind, &text(&binding.destination))
                && !self.is_group_in_use(vhost, &binding.destination)
                && !self
                    .wanted
                    .bindings
                    .contains_key(&file_key(self.name, binding))
        });
        for binding in deleted_bindings {
            delete_binding(&binding, unit);
        }
        for queue in deleted_queues {
            self.delete_bindings_to(vhost, DestinationKind::Queue, &queue.name, unit);
            delete_queue(&queue, unit);
        }
        for exchange in deleted_exchanges {
            self.delete_bindings_to(vhost, DestinationKind::Exchange, &exchange.name, unit);
            for binding in vhost.bindings_of_source(&exchange.name) {
                delete_replicated(&binding, unit);
            }
            delete_exchange(vhost, &exchange, unit);
        }
    }

    /// Whether the name belongs to a shared subscription that has a session in use as a member.
    fn is_group_in_use(&self, vhost: &Vhost, name: &[u8]) -> bool {
        name.starts_with(SHARED_PREFIX)
            && vhost
                .bindings_of_source(name)
                .any(|it| self.is_session_in_use(it.destination_kind, &it.destination.to_text()))
    }

    /// Deletes the bindings to a pruned queue or exchange, even if bindings are not pruned.
    fn delete_bindings_to(
        &self,
        vhost: &Vhost,
        kind: DestinationKind,
        name: &[u8],
        unit: &mut UnitPlan,
    ) {
        for binding in vhost.bindings_of_destination(kind, name) {
            delete_replicated(&binding, unit);
        }
    }
}

fn in_order(vhost: &Vhost, is_deleted: impl Fn(&Binding) -> bool) -> Vec<Binding> {
    let bindings = vhost.bindings().filter(|binding| is_deleted(binding));
    let mut bindings: Vec<_> = bindings.collect();
    bindings.sort_by_cached_key(|binding| binding.row_key());
    bindings
}

fn queues(vhost: &Vhost, is_deleted: impl Fn(&Queue) -> bool) -> Vec<Queue> {
    let queues = vhost.queues().filter(|queue| is_deleted(queue));
    let mut queues: Vec<_> = queues.cloned().collect();
    queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    queues
}

fn exchanges(vhost: &Vhost, is_deleted: impl Fn(&Exchange) -> bool) -> Vec<Arc<Exchange>> {
    let exchanges = vhost.exchanges().filter(|exchange| is_deleted(exchange));
    let mut exchanges: Vec<_> = exchanges.cloned().collect();
    exchanges.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    exchanges
}

fn delete_replicated(binding: &Binding, unit: &mut UnitPlan) {
    if binding.store == RowStore::Replicated {
        delete_binding(binding, unit);
    }
}

fn delete_binding(binding: &Binding, unit: &mut UnitPlan) {
    let shown = BindingDefinition {
        source: binding.source.to_text(),
        destination: binding.destination.to_text(),
        destination_kind: binding.destination_kind,
        routing_key: binding.routing_key.to_text(),
        arguments: binding.arguments.clone(),
    };
    let row = binding.row_key();
    if unit.deleted_rows.insert(row.clone()) {
        unit.entry(ObjectKind::Binding, shown.to_string(), Action::Delete, "");
        let unchanged = Precondition::Unchanged(row.clone(), binding.version);
        delete(binding.store, row, unchanged, None, unit);
    }
}

fn delete_queue(queue: &Queue, unit: &mut UnitPlan) {
    let cause = match (&queue.row.owner, queue.store) {
        (Some(_), _) => "exclusive; its messages are deleted too",
        (None, _) if !queue.row.durable => "transient; its messages are deleted too",
        (None, _) => "its messages are deleted too",
    };
    unit.entry(
        ObjectKind::Queue,
        queue.name.to_text(),
        Action::Delete,
        cause,
    );
    let row = queue.row_key();
    let unchanged = Precondition::Unchanged(row.clone(), queue.version());
    let tombstone = queue.tombstone().put();
    delete(queue.store, row, unchanged, Some(tombstone), unit);
}

fn delete_exchange(vhost: &Vhost, exchange: &Exchange, unit: &mut UnitPlan) {
    unit.entry(
        ObjectKind::Exchange,
        exchange.name.to_text(),
        Action::Delete,
        "",
    );
    let key = ExchangeKey {
        vhost: vhost.name(),
        name: &exchange.name,
    };
    let row = key.encode();
    let unchanged = Precondition::Unchanged(row.clone(), exchange.version);
    delete(exchange.store, row, unchanged, None, unit);
    if let Some(own) = vhost.own_queue(exchange) {
        let row = own.row_key();
        let unchanged = Precondition::Unchanged(row.clone(), own.version());
        let tombstone = own.tombstone().put();
        delete(own.store, row, unchanged, Some(tombstone), unit);
    }
}

fn delete(
    store: RowStore,
    row: RowKey,
    unchanged: Precondition,
    besides: Option<Write>,
    unit: &mut UnitPlan,
) {
    let mut writes = vec![Write::Delete { row }];
    writes.extend(besides);
    let piece = Transaction {
        preconditions: vec![unchanged],
        writes,
    };
    unit.deletes.add(store, piece);
}
