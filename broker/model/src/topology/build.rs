//! Applies changed rows to a topology.
//!
//! Rows come from two independent stores and in any order: key order from a checkpoint, write order
//! from a transaction. Each step therefore preserves the topology's invariants by itself. A new
//! object links the bindings that were waiting for it, and a deleted object leaves its bindings
//! dangling.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use imbl::OrdSet;
use warren_cluster_core::packed_set::PackedSet;
use warren_cluster_core::rows::{Change, RowKey, Version};

use super::binding_index::BindingIndex;
use super::entries::{Hashed, RowId, Stored};
use super::table::{Table, Target};
use super::{
    ApplyError, Binding, BindingArguments, Exchange, Grants, Indexes, Map, Permission, Queue, Seed,
    SharedFields, TopicPermission, Topology, User, Vhost,
};
use super::{apply_order, effective_options};
use crate::definitions::links::Component;
use crate::definitions::{
    BindingFields, BindingKey, ClientRule, ConnectionRow, DestinationKind, ExchangeKey,
    ExchangeRow, IncarnationRow, InitialVersion, Mute, OptionalCheck, ParameterKey, ParameterRow,
    Pattern, PermissionKey, PermissionRow, PolicyKey, PolicyKind, PolicyRow, Predeclared, QueueKey,
    QueueRow, RowError, RowStore, Selector, Tombstone, TopicPermissionKey, TopicPermissionRow,
    UserKey, UserRow, VhostKey, VhostLimits, VhostRow, kind,
};
use crate::names::Name;

/// One change, with its store and the serial of the topology that includes it.
pub(super) struct Step<'a> {
    pub(super) store: RowStore,
    serial: u64,
    seed: Seed,
    pub(super) change: &'a Change,
}

impl Topology {
    /// Applies a store's changes in the order of their versions.
    ///
    /// # Errors
    /// The first row that cannot be read. The other rows are still applied.
    pub fn apply(&mut self, store: RowStore, changes: &[Change]) -> Result<(), ApplyError> {
        self.serial += 1;
        let mut result = Ok(());
        apply_order::for_each(changes, |change| {
            let step = Step {
                store,
                serial: self.serial,
                seed: self.seed,
                change,
            };
            let applied = self.apply_row(&step);
            let tracked = self.indexes.unreadable.track(store, change, applied);
            if result.is_ok() {
                result = tracked;
            }
            let version = match store {
                RowStore::Replicated => &mut self.replicated,
                RowStore::Local => &mut self.local,
            };
            *version = change.version.max(*version);
        });
        result
    }

    /// Records that the snapshot reflects all replicated writes up to `version`. That write may
    /// have left no row.
    pub fn reach(&mut self, version: Version) {
        self.replicated = version.max(self.replicated);
    }

    fn apply_row(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let kind = step.change.row.kind;
        let of_node = [
            kind::EXCHANGE,
            kind::QUEUE,
            kind::BINDING,
            kind::TOMBSTONE,
            kind::CONNECTION,
            kind::AUTHOR,
        ];
        if step.store == RowStore::Local && !of_node.contains(&kind) {
            let field = "the kind of a node-local row";
            return Err(RowError::Unknown { field, value: kind });
        }
        match kind {
            kind::VHOST => self.apply_vhost(step),
            kind::USER => self.apply_user(step),
            kind::PERMISSION => self.apply_permission(step),
            kind::TOPIC_PERMISSION => self.apply_topic_permission(step),
            kind::EXCHANGE => {
                let key = ExchangeKey::decode(&step.change.row.key)?;
                let row = step.value(ExchangeRow::decode)?;
                self.in_vhost(key.vhost, step, |vhost, indexes| match row {
                    Some(row) => vhost.put_exchange(key.name, row, step, indexes),
                    None => vhost.delete_exchange(key.name, step, indexes),
                });
                Ok(())
            }
            kind::QUEUE => {
                let key = QueueKey::decode(&step.change.row.key)?;
                let row = step.value(|value| self.indexes.queue_row(value))?;
                self.in_vhost(key.vhost, step, |vhost, indexes| match row {
                    Some(row) => vhost.put_queue(key.name, row, step, indexes),
                    None => vhost.delete_queue(key.name, step, indexes),
                });
                Ok(())
            }
            kind::BINDING => {
                let key = BindingKey::decode(&step.change.row.key)?;
                let present = step.value(BindingKey::check_value)?.is_some();
                let (vhost, fields) = BindingFields::decode(&step.change.row.key)?;
                self.in_vhost(vhost, step, |vhost, indexes| {
                    vhost.delete_binding(&fields, step, indexes);
                    if present {
                        let arguments = BindingArguments::new(key.arguments, fields.arguments);
                        vhost.put_binding(fields, arguments, step, indexes);
                    }
                });
                Ok(())
            }
            kind::TOMBSTONE => {
                let queue = Tombstone::decode_key(&step.change.row.key)?;
                let row = step.value(|value| Tombstone::decode(queue, value))?;
                match row {
                    Some(tombstone) => self.indexes.tombstones.insert(queue, tombstone),
                    None => self.indexes.tombstones.remove(&queue),
                };
                Ok(())
            }
            kind::INCARNATION => self.apply_incarnation(step),
            kind::POLICY => self.apply_policy(step),
            kind::PARAMETER => self.apply_parameter(step),
            kind::CONNECTION => self.apply_connection(step),
            kind::WEB_SESSION => self.apply_web_session(step.change),
            kind::LINK_STATE => self.apply_link_state(step.change),
            // Rows of other kinds are not part of the topology.
            _ => Ok(()),
        }
    }

    fn apply_policy(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let key = PolicyKey::decode(&step.change.row.key)?;
        let row = step.value(PolicyRow::decode)?;
        self.in_vhost(key.vhost, step, |vhost, _| {
            vhost.put_policy(key, row, step);
        });
        Ok(())
    }

    fn apply_incarnation(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let node = IncarnationRow::decode_key(&step.change.row.key)?;
        match step.value(IncarnationRow::decode)? {
            Some(incarnation) => {
                let incarnation = (step.change.version, incarnation);
                self.indexes.incarnations.insert(node, incarnation);
            }
            None => drop(self.indexes.incarnations.remove(&node)),
        }
        Ok(())
    }

    fn apply_connection(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let session = ConnectionRow::decode_key(&step.change.row.key)?;
        let row = step.value(ConnectionRow::decode)?;
        self.indexes.usage.set(session, row);
        Ok(())
    }

    fn apply_parameter(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let key = ParameterKey::decode(&step.change.row.key)?;
        let row = step.value(ParameterRow::decode)?;
        let version = step.change.version;
        if key == ParameterKey::limits(key.vhost) {
            let limits = row.as_ref().and_then(|row| row.value()?.as_table());
            let limits = limits.map(|limits| (version, VhostLimits::of_table(limits)));
            self.in_vhost(key.vhost, step, |vhost, _| vhost.limits = limits);
        } else if key == ParameterKey::tracing(key.vhost) {
            let is_on = row.is_some();
            self.in_vhost(key.vhost, step, |vhost, _| {
                vhost.is_traced = is_on;
                vhost.track_refusing(None, None);
            });
            self.traces = self.vhosts.values().any(|vhost| vhost.is_traced);
        } else if key == ParameterKey::protection(key.vhost) {
            let is_on = row.is_some();
            self.in_vhost(key.vhost, step, |vhost, _| vhost.is_protected = is_on);
        } else if let Some(component) = Component::from_name(key.component) {
            self.in_vhost(key.vhost, step, |vhost, _| {
                vhost.link_parameters.put(component, key.name, row, version);
            });
        } else if let Some((kind, selector)) = Selector::of_key(key) {
            let rule = row.and_then(|row| ClientRule::of_row(key, &row));
            self.in_vhost(key.vhost, step, |vhost, _| {
                vhost.client_rules[kind as usize].put(selector, rule);
            });
        } else if key == ParameterKey::global(key.name) {
            if OptionalCheck::from_parameter(key.name).is_some() {
                self.security = step.serial;
            }
            let name = Arc::from(key.name);
            let parameters = &mut self.indexes.parameters;
            match row {
                Some(row) => parameters.insert(name, (version, Arc::new(row))),
                None => parameters.remove(&name),
            };
        } else if key == InitialVersion::KEY {
            let initial = row.as_ref().and_then(InitialVersion::of_row);
            self.initial_version = initial.unwrap_or_default();
        } else if key == Mute::key(key.name) {
            let mutes = &mut self.indexes.mutes;
            match row.as_ref().and_then(Mute::of_row) {
                Some(mute) => mutes.insert(Arc::from(key.name), Arc::new(mute)),
                None => mutes.remove(key.name),
            };
        }
        Ok(())
    }

    fn apply_vhost(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let VhostKey { name } = VhostKey::decode(&step.change.row.key)?;
        let row = step.value(VhostRow::decode)?;
        match (self.vhosts.get_mut(name), row) {
            (Some(vhost), Some(row)) => {
                let vhost = Arc::make_mut(vhost);
                vhost.row = row;
                vhost.version = step.change.version;
                vhost.serial = step.serial;
            }
            (None, Some(row)) => {
                let vhost = Arc::new(Vhost::new(name, row, step));
                self.vhosts.insert(vhost.name.clone(), vhost);
                return self.apply_early(step);
            }
            (Some(_), None) => {
                if let Some(vhost) = self.vhosts.remove(name) {
                    self.indexes.forget_vhost(&vhost);
                }
            }
            (None, None) => {}
        }
        Ok(())
    }

    /// Applies the node-local rows that arrived before their vhost.
    fn apply_early(&mut self, vhost: &Step<'_>) -> Result<(), RowError> {
        // The keys of a vhost and of its objects all start with the vhost's name.
        let name = &vhost.change.row.key;
        for kind in [kind::EXCHANGE, kind::QUEUE, kind::BINDING] {
            let first = RowKey {
                kind,
                key: name.clone(),
            };
            let rows = self.indexes.dangling.range(first..);
            let rows = rows.take_while(|(row, _)| row.kind == kind && row.key.starts_with(name));
            let early = rows.filter_map(|(row, it)| {
                let value = it.early.clone()?;
                Some(Change {
                    row: row.clone(),
                    value: Some(value),
                    version: it.version,
                })
            });
            for change in early.collect::<Vec<_>>() {
                self.indexes.dangling.remove(&change.row);
                self.apply_row(&Step {
                    store: RowStore::Local,
                    change: &change,
                    ..*vhost
                })?;
            }
        }
        Ok(())
    }

    fn apply_user(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let UserKey { name } = UserKey::decode(&step.change.row.key)?;
        self.security = step.serial;
        match step.value(UserRow::decode)? {
            Some(row) => {
                let name: Arc<str> = Arc::from(name);
                let version = step.change.version;
                let before = self.users.get(&*name);
                let same = before.filter(|it| it.row.password_hash == row.password_hash);
                let user = User {
                    name: name.clone(),
                    version,
                    proof: same.map(|it| it.proof.clone()).unwrap_or_default(),
                    row,
                };
                self.users.insert(name, Arc::new(user));
            }
            None => {
                self.users.remove(name);
            }
        }
        Ok(())
    }

    fn apply_permission(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let PermissionKey { user, vhost } = PermissionKey::decode(&step.change.row.key)?;
        let row = step.value(PermissionRow::decode)?;
        let permission = row.map(|row| Arc::new(Permission::new(row, step.change.version)));
        self.change_grants(user, vhost, step, |grants| grants.permission = permission);
        Ok(())
    }

    fn apply_topic_permission(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let key = TopicPermissionKey::decode(&step.change.row.key)?;
        let row = step.value(TopicPermissionRow::decode)?;
        let version = step.change.version;
        self.change_grants(key.user, key.vhost, step, |grants| match row {
            Some(row) => {
                let permission = Arc::new(TopicPermission {
                    version,
                    row,
                    read: Default::default(),
                });
                grants.topics.insert(Name::new(key.exchange), permission);
            }
            None => {
                grants.topics.remove(key.exchange);
            }
        });
        Ok(())
    }

    fn change_grants(
        &mut self,
        user: &str,
        vhost: &str,
        step: &Step<'_>,
        change: impl FnOnce(&mut Grants),
    ) {
        self.security = step.serial;
        let mut vhosts = self.grants.remove(user);
        let vhosts_of_user = vhosts.get_or_insert_with(|| Map::with_hasher(step.seed));
        let mut grants = vhosts_of_user.remove(vhost).unwrap_or_else(|| {
            Arc::new(Grants {
                serial: 0,
                permission: None,
                topics: Map::with_hasher(step.seed),
            })
        });
        let changed = Arc::make_mut(&mut grants);
        changed.serial = step.serial;
        change(changed);
        if grants.permission.is_some() || !grants.topics.is_empty() {
            vhosts_of_user.insert(Arc::from(vhost), grants);
        }
        if let Some(vhosts) = vhosts.filter(|vhosts| !vhosts.is_empty()) {
            self.grants.insert(Arc::from(user), vhosts);
        }
    }

    /// Applies a change inside a vhost. If the vhost does not exist, the row is listed as dangling.
    fn in_vhost(
        &mut self,
        name: &str,
        step: &Step<'_>,
        change: impl FnOnce(&mut Vhost, &mut Indexes),
    ) {
        let Some(vhost) = self.vhosts.get_mut(name) else {
            match step.change.value {
                Some(_) => self.indexes.dangle(&step.change.row, step),
                None => self.indexes.settle(&step.change.row, step.store),
            }
            return;
        };
        let vhost = Arc::make_mut(vhost);
        vhost.serial = step.serial;
        change(vhost, &mut self.indexes);
    }
}

impl Step<'_> {
    /// The decoded row, or `None` if it was deleted.
    fn value<T>(
        &self,
        decode: impl FnOnce(&[u8]) -> Result<T, RowError>,
    ) -> Result<Option<T>, RowError> {
        self.change.value.as_deref().map(decode).transpose()
    }
}

impl Permission {
    fn new(row: PermissionRow, version: Version) -> Self {
        Self {
            version,
            configure: Pattern::new(&row.configure),
            write: Pattern::new(&row.write),
            read: Pattern::new(&row.read),
            row,
        }
    }
}

impl Vhost {
    fn new(name: &str, row: VhostRow, step: &Step<'_>) -> Self {
        let mut exchanges = Map::with_hasher(step.seed);
        for predeclared in Predeclared::of_vhost(name) {
            let name = Name::from(predeclared.name);
            let exchange = Exchange {
                name: name.clone(),
                store: RowStore::Replicated,
                version: Version(0),
                row: predeclared.row(),
                generation: step.serial,
                table: Table::new(&predeclared.row(), step.seed),
                own: None,
                by_policy: None,
            };
            exchanges.insert(name, Arc::new(exchange));
        }
        Self {
            seed: step.seed,
            name: Arc::from(name),
            version: step.change.version,
            row,
            serial: step.serial,
            exchanges,
            queues: PackedSet::default(),
            bindings: BindingIndex::new(step.seed),
            unbound: OrdSet::new(),
            policies: Arc::default(),
            link_parameters: Default::default(),
            client_rules: Default::default(),
            limits: None,
            refusing: PackedSet::default(),
            may_refuse: false,
            is_traced: false,
            is_protected: false,
        }
    }

    /// Sets or removes a policy.
    fn put_policy(&mut self, key: PolicyKey<'_>, row: Option<PolicyRow>, step: &Step<'_>) {
        let policies = Arc::make_mut(&mut self.policies);
        policies.put(key.kind, key.name, row, step.change.version);
        self.track_refusing(None, None);
        self.update_alternates(step.serial);
    }

    /// Gives each exchange the alternate exchange of its current policy.
    pub(super) fn update_alternates(&mut self, serial: u64) {
        let exchanges = self.exchanges.values();
        let changed = exchanges.filter_map(|exchange| {
            let by_policy = self.alternate_by_policy(&exchange.name);
            (by_policy != exchange.by_policy).then(|| (exchange.name.clone(), by_policy))
        });
        for (name, by_policy) in changed.collect::<Vec<_>>() {
            if let Some(exchange) = self.exchanges.get_mut(&name) {
                let exchange = Arc::make_mut(exchange);
                exchange.by_policy = by_policy;
                exchange.generation = serial;
            }
        }
    }

    /// The alternate exchange that a policy sets for an exchange of this name.
    pub(super) fn alternate_by_policy(&self, name: &[u8]) -> Option<Box<[u8]>> {
        // This runs on the lane, which should not compile or match patterns needlessly.
        if !self.policies.set_alternates {
            return None;
        }
        let takes = |row: &PolicyRow| row.apply_to.takes_exchanges();
        let policy = self.policies.find(PolicyKind::User, name, takes)?;
        let alternate = policy.row.definition.get("alternate-exchange")?;
        alternate.as_long_str().map(Box::from)
    }

    fn put_exchange(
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
                exchange.generation = step.serial;
                return;
            }
            self.remove_exchange(name, indexes);
        }
        let name = Name::new(name);
        let exchange = Exchange {
            name: name.clone(),
            store: step.store,
            version: step.change.version,
            table: Table::new(&row, step.seed),
            own: row.own_queue(),
            row,
            generation: step.serial,
            by_policy: self.alternate_by_policy(&name),
        };
        self.exchanges.insert(name.clone(), Arc::new(exchange));
        let mut waiting: Vec<_> = self.bindings_of_source(&name).cloned().collect();
        waiting.extend(
            self.bindings_of_destination(DestinationKind::Exchange, &name)
                .filter(|binding| binding.source != name)
                .cloned(),
        );
        for binding in waiting {
            self.link(&binding, step.serial, indexes);
        }
    }

    fn delete_exchange(&mut self, name: &[u8], step: &Step<'_>, indexes: &mut Indexes) {
        let stored = |exchange: &Arc<Exchange>| exchange.store == step.store;
        if !self.exchanges.get(name).is_some_and(stored) {
            return;
        }
        self.remove_exchange(name, indexes);
    }

    fn remove_exchange(&mut self, name: &[u8], indexes: &mut Indexes) {
        let serial = self.serial;
        let incoming: Vec<_> = self
            .bindings_of_destination(DestinationKind::Exchange, name)
            .cloned()
            .collect();
        for binding in incoming {
            self.unlink(&binding, serial);
            indexes.dangle_binding(&binding);
        }
        let outgoing: Vec<_> = self.bindings_of_source(name).cloned().collect();
        self.exchanges.remove(name);
        self.unbound.remove(name);
        for binding in outgoing {
            indexes.dangle_binding(&binding);
        }
    }

    fn put_queue(
        &mut self,
        name: &[u8],
        row: Arc<QueueRow>,
        step: &Step<'_>,
        indexes: &mut Indexes,
    ) {
        let known = self.queue(name).cloned();
        // Two nodes may have declared the same name while they could not reach each other.
        let outranked = |known: &Arc<Queue>| known.store < step.store;
        if known.as_ref().is_some_and(outranked) {
            return;
        }
        let queue = Arc::new(Queue {
            vhost: self.name.clone(),
            name: known
                .as_ref()
                .map_or_else(|| Name::new(name), |known| known.name.clone()),
            store: step.store,
            version: step.change.version,
            row,
            known: AtomicU64::new(effective_options::UNKNOWN),
        });
        let moved = known
            .as_ref()
            .is_none_or(|known| known.destination() != queue.destination());
        let hash = self.seed.hash_one(name);
        let before = match known {
            Some(known) if moved => {
                self.remove_queue(&known, step.serial, indexes);
                None
            }
            Some(known) => self.queues.remove(&(hash, known.row_id())),
            None => None,
        };
        self.queues.insert(Hashed(hash, Arc::clone(&queue)));
        self.track_refusing(before.as_ref().map(|it| &*it.1), Some(&queue));
        indexes.add_queue(&queue);
        if moved {
            let waiting: Vec<_> = self
                .bindings_of_destination(DestinationKind::Queue, name)
                .cloned()
                .collect();
            for binding in waiting {
                self.link(&binding, step.serial, indexes);
            }
        }
    }

    fn delete_queue(&mut self, name: &[u8], step: &Step<'_>, indexes: &mut Indexes) {
        let known = self.queue(name).cloned();
        if let Some(known) = known.filter(|known| known.store == step.store) {
            self.remove_queue(&known, step.serial, indexes);
        }
    }

    fn remove_queue(&mut self, queue: &Queue, serial: u64, indexes: &mut Indexes) {
        let incoming: Vec<_> = self
            .bindings_of_destination(DestinationKind::Queue, &queue.name)
            .cloned()
            .collect();
        for binding in incoming {
            self.unlink(&binding, serial);
            indexes.dangle_binding(&binding);
        }
        let hash = self.seed.hash_one(&*queue.name);
        let gone = self.queues.remove(&(hash, queue.row_id()));
        self.track_refusing(gone.as_ref().map(|it| &*it.1), None);
        indexes.remove_queue(queue);
    }

    /// Updates `refusing` and `may_refuse` after a change of a queue, a policy or tracing.
    fn track_refusing(&mut self, gone: Option<&Queue>, come: Option<&Queue>) {
        let refuses = |it: &&Queue| effective_options::refuses(it.row.arguments.get("x-overflow"));
        if let Some(queue) = gone.filter(refuses) {
            self.refusing.remove(&(queue.row.shard, queue.id()));
        }
        if let Some(queue) = come.filter(refuses) {
            self.refusing.insert((queue.row.shard, queue.id()));
        }
        let by_policy = self.policies.concern_publishers;
        self.may_refuse = !self.refusing.is_empty() || by_policy || self.is_traced;
    }

    fn put_binding(
        &mut self,
        key: BindingFields<'_>,
        arguments: BindingArguments,
        step: &Step<'_>,
        indexes: &mut Indexes,
    ) {
        let end = self.end(key.destination_kind, key.destination);
        let (destination, target) = end.unzip();
        let destination = destination.map_or_else(|| Name::new(key.destination), Name::clone);
        let id = RowId::new(step.store, step.change.version);
        let previous = self.bindings.previous(key.source, id);
        // Queues are mostly bound by their own name, or all with the same key.
        let known_keys = [Some(&destination), previous.map(|it| &it.routing_key)];
        let routing_key = known_keys
            .into_iter()
            .flatten()
            .find(|it| it.as_bytes() == key.routing_key);
        let is_similar = |it: &&Binding| {
            (it.store, it.destination_kind, it.fields().arguments)
                == (step.store, key.destination_kind, key.arguments)
        };
        let shared = previous.filter(is_similar).map(|it| Arc::clone(&it.shared));
        let shared = shared.unwrap_or_else(|| {
            let source = self.exchanges.get(key.source);
            Arc::new(SharedFields {
                vhost: Arc::clone(&self.name),
                store: step.store,
                source: source.map_or_else(|| Name::new(key.source), |it| it.name.clone()),
                source_hash: self.bindings.source_hash(key.source),
                destination_kind: key.destination_kind,
                arguments,
            })
        });
        let binding = Arc::new(Binding {
            shared,
            version: step.change.version,
            routing_key: routing_key.map_or_else(|| Name::new(key.routing_key), Name::clone),
            destination,
        });
        self.unbound.remove(&binding.source);
        self.bindings.insert(&binding);
        self.link_to(target, &binding, step.serial, indexes);
    }

    fn delete_binding(&mut self, key: &BindingFields<'_>, step: &Step<'_>, indexes: &mut Indexes) {
        let Some(binding) = self.bindings.get(key).cloned() else {
            return;
        };
        // A row with the same identity in the other store stays, unless this row replaces it.
        if binding.store != step.store && step.change.value.is_none() {
            return;
        }
        self.unlink(&binding, step.serial);
        indexes.settle(&step.change.row, binding.store);
        self.bindings.remove(&binding);
        let source = self.exchanges.get(&binding.source);
        let goes = source.is_some_and(|source| source.row.auto_delete);
        if goes && self.bindings_of_source(&binding.source).next().is_none() {
            self.unbound.insert(binding.source.clone());
        }
    }

    /// The binding's destination, if it exists.
    fn target(&self, binding: &Binding) -> Option<Target> {
        Some(self.end(binding.destination_kind, &binding.destination)?.1)
    }

    /// The shared name and the target of a queue or exchange.
    fn end(&self, kind: DestinationKind, name: &[u8]) -> Option<(&Name, Target)> {
        match kind {
            DestinationKind::Queue => {
                let queue = self.queue(name)?;
                Some((&queue.name, Target::Queue(queue.destination())))
            }
            DestinationKind::Exchange => {
                let name = &self.exchanges.get(name)?.name;
                Some((name, Target::Exchange(name.clone())))
            }
        }
    }

    /// Adds the binding to its source's table, or lists it as dangling if an end is missing.
    fn link(&mut self, binding: &Arc<Binding>, serial: u64, indexes: &mut Indexes) {
        self.link_to(self.target(binding), binding, serial, indexes);
    }

    fn link_to(
        &mut self,
        target: Option<Target>,
        binding: &Arc<Binding>,
        serial: u64,
        indexes: &mut Indexes,
    ) {
        match (target, self.exchanges.get_mut(&binding.source)) {
            (Some(target), Some(source)) => {
                let source = Arc::make_mut(source);
                source.generation = serial;
                source.table.insert(binding, target);
                if !indexes.dangling.is_empty() {
                    indexes.settle(&binding.row_key(), binding.store);
                }
            }
            _ => indexes.dangle_binding(binding),
        }
    }

    /// Removes the binding from its source's table. Both ends must still exist.
    fn unlink(&mut self, binding: &Binding, serial: u64) {
        let target = self.target(binding);
        if let (Some(target), Some(source)) = (target, self.exchanges.get_mut(&binding.source)) {
            let source = Arc::make_mut(source);
            source.generation = serial;
            source.table.remove(binding, target);
        }
    }
}
