//! Applies changed rows to a topology.
//!
//! Rows come from two independent stores and in any order: key order from a checkpoint, write order
//! from a transaction. Each step therefore preserves the topology's invariants by itself. A new
//! object links the bindings that were waiting for it, and a deleted object leaves its bindings
//! dangling.

use std::sync::Arc;

use imbl::OrdSet;
use warren_cluster_core::rows::{Change, RowKey, Version};

use super::binding_index::BindingIndex;
use super::load::{self, Loaded};
use super::queue_index::QueueIndex;
use super::table::Table;
use super::{
    ApplyError, Exchange, Grants, Indexes, Map, Permission, Queue, Seed, TopicPermission, Topology,
    User, Vhost,
};
use crate::definitions::links::Component;
use crate::definitions::{
    BindingFields, BindingKey, ClientRule, ConnectionRow, ExchangeKey, ExchangeRow, IncarnationRow,
    InitialVersion, Mute, OptionalCheck, ParameterKey, ParameterRow, Pattern, Pause, PermissionKey,
    PermissionRow, PolicyKey, PolicyKind, PolicyRow, Predeclared, QueueKey, RowError, RowStore,
    Selector, Tombstone, TopicPermissionKey, TopicPermissionRow, UserKey, UserRow, VhostKey,
    VhostLimits, VhostRow, kind,
};
use crate::names::Name;

/// One change, with its store and the serial of the topology that includes it.
pub(super) struct Step<'a> {
    pub(super) store: RowStore,
    serial: u64,
    seed: Seed,
    pub(super) change: &'a Change,
}

/// Whether the change is a part of deleting queues. The order of such changes does not matter.
fn is_deletion(change: &Change) -> bool {
    matches!(
        (change.row.kind, &change.value),
        (kind::QUEUE | kind::BINDING, None) | (kind::TOMBSTONE, Some(_))
    )
}

impl Topology {
    /// Applies a store's changes in the order of their versions.
    ///
    /// # Errors
    /// The first row that cannot be read. The other rows are still applied.
    pub fn apply(&mut self, store: RowStore, changes: &[Change]) -> Result<(), ApplyError> {
        self.serial += 1;
        let mut result = Ok(());
        let mut apply = |topology: &mut Self, change: &Change| {
            let tracked = topology.apply_change(store, change);
            if result.is_ok() {
                result = tracked;
            }
        };
        let mut loaded = Loaded::new();
        let runs =
            changes.chunk_by(|a, b| is_deletion(a) && is_deletion(b) || load::is_same_run(a, b));
        for run in runs {
            if let [first @ Change { value: Some(_), .. }, _, ..] = run
                && let Some(skipped) = self.load(store, &first.row, run.iter(), &mut loaded)
            {
                skipped.into_iter().for_each(|it| apply(self, it));
                continue;
            }
            load::forget_changed(&mut loaded, run);
            if is_deletion(&run[0]) && run[0].row.kind == kind::QUEUE {
                // The bindings are deleted first. Otherwise each would be recorded as dangling once
                // its queue is deleted.
                run.iter().rev().for_each(|it| apply(self, it));
            } else {
                run.iter().for_each(|it| apply(self, it));
            }
        }
        let version = match store {
            RowStore::Replicated => &mut self.replicated,
            RowStore::Local => &mut self.local,
        };
        *version = changes
            .iter()
            .map(|it| it.version)
            .fold(*version, Version::max);
        result
    }

    /// Records that the snapshot reflects all replicated writes up to `version`. That write may
    /// have left no row.
    pub fn reach(&mut self, version: Version) {
        self.replicated = version.max(self.replicated);
    }

    /// Applies one change, and records whether its row is unreadable.
    pub(super) fn apply_change(
        &mut self,
        store: RowStore,
        change: &Change,
    ) -> Result<(), ApplyError> {
        let step = Step {
            store,
            serial: self.serial,
            seed: self.seed,
            change,
        };
        let applied = self.apply_row(&step);
        self.indexes.unreadable.track(store, change, applied)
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
            kind::PENDING_REPLAY,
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
                    None => vhost.delete_exchange(key.name, step.store, indexes),
                });
                Ok(())
            }
            kind::QUEUE => self.apply_queue(step),
            kind::BINDING => {
                let (vhost, fields) = BindingFields::decode(&step.change.row.key)?;
                fields.table()?;
                step.value(BindingKey::check_value)?;
                self.in_vhost(vhost, step, |vhost, indexes| {
                    vhost.set_binding(fields, step, indexes);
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
            kind::PENDING_REPLAY => {
                self.apply_pending_replay(step.store, step.change);
                Ok(())
            }
            // Rows of other kinds are not part of the topology.
            _ => Ok(()),
        }
    }

    fn apply_queue(&mut self, step: &Step<'_>) -> Result<(), RowError> {
        let key = QueueKey::decode(&step.change.row.key)?;
        let (store, version) = (step.store, step.change.version);
        let fields = step.value(|value| self.queue_fields(key.vhost, (store, version), value))?;
        let new = fields.map(|it| Queue::new(it.row.id(store, version), key.name, it));
        if let Some(new) = &new {
            self.free_id(new);
        }
        let (mut removed, mut added) = (None, None);
        if store == RowStore::Local && !self.indexes.shadowed.is_empty() {
            self.indexes.shadowed.remove(&step.change.row);
        }
        self.in_vhost(key.vhost, step, |vhost, indexes| {
            if let Some(known) = vhost.queue(key.name).cloned() {
                // Two nodes may have declared the same name while they could not reach each other.
                // The replicated queue then wins, and a deletion affects only its own store.
                if let Some(new) = new.as_ref().filter(|_| known.store != store) {
                    let local = if store == RowStore::Local {
                        new
                    } else {
                        &known
                    };
                    indexes
                        .shadowed
                        .insert(step.change.row.clone(), local.clone());
                }
                if known.store < store || known.store > store && new.is_none() {
                    return;
                }
                if let Some(new) = new
                    .as_ref()
                    .filter(|it| it.destination() == known.destination())
                {
                    return vhost.replace_queue(&known, new, indexes);
                }
                vhost.remove_queue(&known, indexes);
                removed = Some(known.id());
            }
            added = new.inspect(|it| vhost.add_queue(it, indexes));
        });
        if let Some(id) = removed {
            self.unregister_id(id);
            self.indexes.trim_recent_rows();
        }
        if let Some(queue) = added {
            self.register_id(queue.id(), &queue.vhost);
        }
        Ok(())
    }

    /// Removes another queue that has the id of `new`. A node can have such a queue from a history
    /// that a forced recovery has discarded. A later change replaces or deletes its row.
    fn free_id(&mut self, new: &Queue) {
        let is_other = |it: &&Queue| (&it.vhost, &it.name) != (&new.vhost, &new.name);
        if let Some(other) = self.queue(new.id()).filter(is_other).cloned()
            && let Some(vhost) = self.vhosts.get_mut(&other.vhost).map(Arc::make_mut)
        {
            vhost.serial = self.serial;
            vhost.remove_queue(&other, &mut self.indexes);
            self.unregister_id(other.id());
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
                vhost.update_may_refuse();
            });
            self.traces = self.vhosts.values().any(|vhost| vhost.is_traced);
        } else if key == ParameterKey::protection(key.vhost) {
            let is_on = row.is_some();
            self.in_vhost(key.vhost, step, |vhost, _| vhost.is_protected = is_on);
        } else if key.is_unfinished_import() {
            let mut markers = (self.unfinished_imports.remove(key.vhost)).unwrap_or_default();
            markers.set(key.name, row.map(|it| it == ParameterRow::new(true)));
            if markers.names().next().is_some() {
                self.unfinished_imports.insert(key.vhost.into(), markers);
            }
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
        } else if let Some(queue) = Pause::queue_of(key) {
            let pauses = &mut self.indexes.pauses;
            match row.as_ref().and_then(Pause::of_row) {
                Some(pause) => pauses.insert(queue, Arc::new(pause)),
                None => pauses.remove(&queue),
            };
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
                    vhost.queues().for_each(|it| self.unregister_id(it.id()));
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
            queues: QueueIndex::new(step.seed, []),
            bindings: BindingIndex::default(),
            unbound: OrdSet::new(),
            default_alternates: Default::default(),
            policies: Arc::default(),
            link_parameters: Default::default(),
            client_rules: Default::default(),
            limits: None,
            refusing: Default::default(),
            may_refuse: false,
            is_traced: false,
            is_protected: false,
        }
    }

    /// Sets or removes a policy.
    fn put_policy(&mut self, key: PolicyKey<'_>, row: Option<PolicyRow>, step: &Step<'_>) {
        let policies = Arc::make_mut(&mut self.policies);
        policies.put(key.kind, key.name, row, step.change.version);
        self.update_may_refuse();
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
            self.track_alternate(&name);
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
}
