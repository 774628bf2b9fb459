//! Plans the import of users, vhosts and permissions.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::rows::{Precondition, RowKey, Transaction, Version, Write};
use warren_protocol::table::FieldTable;

use super::{Action, Planner, UnitPlan, unfinished};
use crate::auth::identity::ADMINISTRATOR;
use crate::auth::password;
use crate::definitions::{
    CLUSTER_NAME, ParameterKey, ParameterRow, Pattern, PatternError, PermissionKey, PermissionRow,
    RowStore, TopicPermissionKey, UserKey, UserLimits, UserRow, VhostKey, VhostLimits, VhostRow,
};
use crate::interchange::{Notes, ObjectKind, Secret, Section, UserDefinition, diff};
use crate::names::Name;
use crate::splitmix::mix;
use crate::topology::{Grants, User};

/// The users and vhosts that pruning deletes.
#[derive(Default)]
pub(super) struct Pruned {
    pub(super) users: BTreeSet<Arc<str>>,
    pub(super) vhosts: BTreeSet<Arc<str>>,
    /// Users that the file lacks, but that are kept because no administrator would be left.
    kept: BTreeSet<Arc<str>>,
}

impl Planner<'_> {
    /// Finds the users and the unprotected vhosts that pruning deletes, because the file lacks
    /// them.
    pub(super) fn leaving(&self) -> Pruned {
        let mut leaving = Pruned::default();
        let file = self.definitions;
        if self.prunes(Section::Vhosts) {
            let vhosts = self.topology.vhosts().filter(|vhost| !vhost.is_protected());
            let vhosts = vhosts.map(|vhost| vhost.name());
            let lacking = vhosts.filter(|name| {
                let name: &str = name;
                !file.vhosts.contains_key(name) && !file.contents.contains_key(name)
            });
            leaving.vhosts = lacking.cloned().collect();
        }
        if self.prunes(Section::Users) {
            let users = self.topology.users().map(|user| &user.name);
            let lacking = users.filter(|name| !file.users.contains_key(&***name));
            leaving.users = lacking.cloned().collect();
        }
        if self.loses_administrators(&leaving) {
            let administrates = |name: &Arc<str>| {
                let user = self.topology.user(name);
                user.is_some_and(|user| user.row.has_tag(ADMINISTRATOR))
            };
            leaving.kept = leaving
                .users
                .iter()
                .filter(|name| administrates(name))
                .cloned()
                .collect();
            leaving.users.retain(|name| !administrates(name));
        }
        leaving
    }

    /// Whether the import would remove the last administrator, or the last one that can log in.
    fn loses_administrators(&self, leaving: &Pruned) -> bool {
        let file = self.definitions;
        let lost = |must_log_in: bool| {
            let in_file = file.users.values().any(|user| {
                let administrates = user.tags.iter().any(|tag| tag == ADMINISTRATOR);
                administrates && (!must_log_in || user.secret.allows_login())
            });
            let administrates = |user: &Arc<User>| {
                let row = &user.row;
                let can_log_in = row.password_hash.len() == password::hash_bytes(row.algorithm);
                row.has_tag(ADMINISTRATOR) && (!must_log_in || can_log_in)
            };
            let stays = |user: &&Arc<User>| {
                !leaving.users.contains(&user.name) && !file.users.contains_key(&*user.name)
            };
            let mut left = self.topology.users().filter(stays);
            self.topology.users().any(administrates) && !in_file && !left.any(administrates)
        };
        lost(false) || lost(true)
    }

    pub(super) fn global(&self, leaving: &Pruned, unit: &mut UnitPlan) {
        self.unsupported(unit);
        self.users(leaving, unit);
        self.vhost_rows(unit);
        self.protections(unit);
        // A permission without its topic permissions would allow every routing key.
        let first = unit.entries.len();
        self.topic_permissions(leaving, unit);
        let topics = unit.entries.len() - first;
        self.permissions(leaving, unit);
        unit.entries[first..].rotate_left(topics);
        if self.definitions.vhost.is_none() {
            self.vhost_limits(leaving, unit);
        }
        self.global_parameters(unit);
        self.delete_pruned(leaving, unit);
    }

    /// Plans the file's vhost limits. The limits of other vhosts are deleted only by pruning.
    pub(super) fn vhost_limits(&self, leaving: &Pruned, unit: &mut UnitPlan) {
        let kind = ObjectKind::VhostLimit;
        for (name, wanted) in &self.definitions.vhost_limits {
            let present = self.topology.vhost(name);
            if present.is_none() && !self.definitions.vhosts.contains_key(name) {
                let cause = format!("vhost '{name}' not found");
                unit.entry(kind, name, Action::Conflict, cause);
                continue;
            }
            let version = present.and_then(|vhost| vhost.limits_version());
            let changes = match (present, version) {
                (Some(vhost), Some(_)) => diff::vhost_limits(&vhost.limits(), wanted),
                _ => Vec::new(),
            };
            if *wanted == VhostLimits::default() && version.is_none() {
                unit.entry(kind, name, Action::Same, "");
                continue;
            }
            let row = ParameterKey::limits(name).encode();
            let value = ParameterRow::new(wanted.to_table()).encode();
            put(unit, kind, name, &changes, (row, version, value));
        }
        let tells_all = self.prunes(Section::Vhosts) && self.prunes(Section::Parameters);
        for vhost in self.topology.vhosts().filter(|_| tells_all) {
            let name = vhost.name();
            let is_missing = !self.definitions.vhost_limits.contains_key(&**name);
            if let Some(version) = vhost.limits_version()
                && (is_missing || leaving.vhosts.contains(name))
            {
                let row = ParameterKey::limits(name).encode();
                delete(unit, kind, &**name, row, version);
            }
        }
    }

    fn global_parameters(&self, unit: &mut UnitPlan) {
        let kind = ObjectKind::GlobalParameter;
        for (name, wanted) in &self.definitions.global_parameters {
            let present = self.topology.global_parameter(name);
            let changes = present.map(|(_, row)| diff::parameters(row, wanted));
            let row = ParameterKey::global(name).encode();
            let version = present.map(|(version, _)| version);
            let row = (row, version, wanted.encode());
            put(unit, kind, name, &changes.unwrap_or_default(), row);
        }
        let prunes = self.prunes(Section::GlobalParameters);
        for (name, _) in self.topology.global_parameters().filter(|_| prunes) {
            if let Some((version, _)) = self.topology.global_parameter(name)
                && !self.definitions.global_parameters.contains_key(&**name)
                // The cluster name is never pruned. The parser skips it, so every file seems to
                // lack it.
                && **name != *CLUSTER_NAME
            {
                let row = ParameterKey::global(name).encode();
                delete(unit, kind, &**name, row, version);
            }
        }
    }

    fn users(&self, leaving: &Pruned, unit: &mut UnitPlan) {
        let no_administrator = self.loses_administrators(leaving);
        for (at, (name, wanted)) in self.definitions.users.iter().enumerate() {
            let present = self.topology.user(name).map(AsRef::as_ref);
            let (row, changes) = self.user_row(at, wanted, present);
            let was_administrator = present.is_some_and(|user| user.row.has_tag(ADMINISTRATOR));
            if no_administrator && was_administrator {
                let cause = "this would leave no user with the tag 'administrator' who can log in";
                unit.entry(ObjectKind::User, name, Action::Conflict, cause);
                continue;
            }
            let key = UserKey { name }.encode();
            let version = present.map(|user| user.version);
            let value = row.encode();
            put(
                unit,
                ObjectKind::User,
                name,
                &changes,
                (key, version, value),
            );
        }
    }

    /// The user's new row, and its differences from the existing one.
    fn user_row(
        &self,
        at: usize,
        wanted: &UserDefinition,
        present: Option<&User>,
    ) -> (UserRow, Vec<String>) {
        let mut changes = Vec::new();
        let (algorithm, password_hash) = match (&wanted.secret, present) {
            (Secret::Hash { algorithm, hash }, _) => (*algorithm, hash.clone()),
            (Secret::Password(password), Some(user))
                if password::check(&user.row, password.as_bytes()).is_ok() =>
            {
                (user.row.algorithm, user.row.password_hash.clone())
            }
            (Secret::Password(password), _) => {
                let algorithm = self.topology.password_hashing();
                let first = mix(self.options.random, at as u64);
                let random = u128::from(first) << 64 | u128::from(mix(first, at as u64));
                let random = random.to_be_bytes();
                let hash = password::hash_new(algorithm, random, password.as_bytes());
                (algorithm, hash)
            }
        };
        let row = UserRow {
            password_hash,
            algorithm,
            tags: wanted.tags.clone(),
            limits: self.user_limits(wanted, present),
            generation: present
                .map_or_else(|| self.topology.new_generation(), |it| it.row.generation),
        };
        if let Some(user) = present {
            let same = user.row.password_hash == row.password_hash;
            if !same || user.row.algorithm != row.algorithm {
                changes.push("password".to_owned());
            }
            let mut tags = user.row.tags.clone();
            tags.sort_unstable();
            if tags != row.tags {
                let joined = |tags: &[String]| tags.join(",");
                let (from, to) = (joined(&tags), joined(&row.tags));
                changes.push(format!("tags: '{from}' -> '{to}'"));
            }
            let (from, to) = (user.row.limits.to_table(), row.limits.to_table());
            diff::limits(&mut changes, &from, &to);
        }
        (row, changes)
    }

    /// The existing limits, overridden by the file's. RabbitMQ merges them too, because its exports
    /// list the limits of every user, even if there are none.
    fn user_limits(&self, wanted: &UserDefinition, present: Option<&User>) -> UserLimits {
        let present = present.map(|user| user.row.limits).unwrap_or_default();
        let Some(in_file) = &wanted.limits else {
            return present;
        };
        let mut limits = match self.options.resets {
            true => FieldTable::new(),
            false => present.to_table(),
        };
        for (name, limit) in in_file.iter() {
            limits.set(name.clone(), limit.clone());
        }
        UserLimits::of_table(&limits)
    }

    fn vhost_rows(&self, unit: &mut UnitPlan) {
        for (name, wanted) in &self.definitions.vhosts {
            let (wanted, unsupported) = self.vhost_to_be(name, wanted);
            if let Some(cause) = unsupported {
                unit.entry(ObjectKind::Vhost, name, Action::Unsupported, cause);
            }
            let present = self.topology.vhost(name);
            let changes = present.map(|vhost| {
                let mut row: VhostRow = vhost.row().clone();
                row.tags.sort_unstable();
                diff::vhosts(&row, &wanted)
            });
            let key = VhostKey { name }.encode();
            let version = present.map(|vhost| vhost.version());
            let generation =
                present.map_or_else(|| self.topology.new_generation(), |it| it.row().generation);
            let value = VhostRow {
                generation,
                ..wanted
            }
            .encode();
            let changes = changes.unwrap_or_default();
            let row = (key, version, value);
            if let Some(mut piece) = change(unit, ObjectKind::Vhost, name, &changes, row) {
                piece.writes.extend(self.marker_of_new_vhost(name));
                unit.puts.add(RowStore::Replicated, piece);
            }
        }
    }

    fn protections(&self, unit: &mut UnitPlan) {
        for name in &self.definitions.protected {
            let present = self.topology.vhost(name);
            if present.is_none_or(|vhost| !vhost.is_protected()) {
                let key = ParameterKey::protection(name);
                let row = (key.encode(), None, ParameterRow::new(true).encode());
                let name = format!("{}/{name}", key.component);
                put(unit, ObjectKind::Parameter, &name, &[], row);
            }
        }
    }

    /// The vhost's new row, and the reason if a setting is unsupported. If the file has no default
    /// queue type, the existing one stays, because clients rely on it when they redeclare queues.
    pub(super) fn vhost_to_be(&self, name: &str, wanted: &VhostRow) -> (VhostRow, Option<String>) {
        let mut row = wanted.clone();
        let kind = match &*wanted.default_queue_type {
            "" if !self.options.resets => None,
            "" | "classic" | "quorum" | "stream" => return (row, None),
            other => Some(other),
        };
        let present = self.topology.vhost(name).map(|vhost| vhost.row());
        row.default_queue_type = present
            .map(|row| row.default_queue_type.clone())
            .unwrap_or_default();
        let Some(kind) = kind else {
            return (row, None);
        };
        let cause = format!(
            "default queue type '{kind}' is not supported yet; the vhost keeps its current default"
        );
        (row, Some(cause))
    }

    fn permissions(&self, leaving: &Pruned, unit: &mut UnitPlan) {
        for ((user, vhost), wanted) in &self.definitions.permissions {
            let name = diff::permission_name(user, vhost);
            if let Some(cause) = self.lacks(leaving, user, vhost) {
                unit.entry(ObjectKind::Permission, name, Action::Conflict, cause);
                continue;
            }
            let present = self.topology.permission(user, vhost);
            let changes = present.map(|present| diff::permissions(&present.row, wanted));
            let key = PermissionKey { user, vhost }.encode();
            let version = present.map(|permission| permission.version);
            let value = PermissionRow::encode(wanted);
            let changes = changes.unwrap_or_default();
            if version.is_none() || !changes.is_empty() {
                let PermissionRow {
                    configure,
                    write,
                    read,
                } = wanted;
                let patterns = [("configure", configure), ("write", write), ("read", read)];
                let label = format!("permission {name}");
                if let Some(cause) = check_patterns(&label, patterns, &mut unit.notes) {
                    unit.entry(ObjectKind::Permission, name, Action::Unsupported, cause);
                    continue;
                }
            }
            let row = (key, version, value);
            put(unit, ObjectKind::Permission, &name, &changes, row);
        }
    }

    fn topic_permissions(&self, leaving: &Pruned, unit: &mut UnitPlan) {
        let kind = ObjectKind::TopicPermission;
        for (named, wanted) in &self.definitions.topic_permissions {
            let (user, vhost, exchange) = named;
            let name = diff::topic_permission_name(named);
            if let Some(cause) = self.lacks(leaving, user, vhost) {
                unit.entry(kind, name, Action::Conflict, cause);
                continue;
            }
            let exchange = exchange.as_bytes();
            let grants = self.topology.grants(user, vhost);
            let present = grants.and_then(|grants| grants.topic(exchange));
            let changes = present.map(|present| diff::topic_permissions(&present.row, wanted));
            let changes = changes.unwrap_or_default();
            if present.is_none() || !changes.is_empty() {
                let patterns = [("write", &wanted.write), ("read", &wanted.read)];
                let name = format!("topic permission '{name}'");
                // Leaving a topic permission out would allow every routing key.
                if let Some(cause) = check_patterns(&name, patterns, &mut unit.notes) {
                    unit.notes
                        .push(format!("{name} may deny every routing key: {cause}"));
                }
            }
            let key = TopicPermissionKey {
                user,
                vhost,
                exchange,
            };
            let version = present.map(|permission| permission.version);
            let row = (key.encode(), version, wanted.encode());
            put(unit, kind, &name, &changes, row);
        }
    }

    /// The reason why a permission cannot be created: its user or its vhost is missing.
    fn lacks(&self, leaving: &Pruned, user: &str, vhost: &str) -> Option<String> {
        let file = self.definitions;
        let has_user = file.users.contains_key(user)
            || (self.topology.user(user).is_some() && !leaving.users.contains(user));
        let has_vhost = file.vhosts.contains_key(vhost)
            || (self.topology.vhost(vhost).is_some() && !leaving.vhosts.contains(vhost));
        match (has_user, has_vhost) {
            (false, _) => Some(format!("user '{user}' not found")),
            (true, false) => Some(format!("vhost '{vhost}' not found")),
            (true, true) => None,
        }
    }

    /// Deletes the users, vhosts and permissions that the file lacks, and the permissions of the
    /// deleted users and vhosts.
    fn delete_pruned(&self, leaving: &Pruned, unit: &mut UnitPlan) {
        let prunes = self.prunes(Section::Permissions);
        let has_orphans = !leaving.users.is_empty() || !leaving.vhosts.is_empty();
        let mut grants = Vec::new();
        if prunes || has_orphans || self.prunes(Section::TopicPermissions) {
            grants.extend(self.topology.all_grants());
        }
        grants.sort_unstable_by(|a, b| (a.0, a.1).cmp(&(b.0, b.1)));
        for (user, vhost, grants) in grants {
            let key = (user.to_string(), vhost.to_string());
            let orphaned = leaving.users.contains(user) || leaving.vhosts.contains(vhost);
            let lacking = prunes && !self.definitions.permissions.contains_key(&key);
            if let Some(permission) = grants.permission()
                && (orphaned || lacking)
                && !leaving.kept.contains(user)
            {
                let name = diff::permission_name(user, vhost);
                let row = PermissionKey { user, vhost }.encode();
                delete(unit, ObjectKind::Permission, name, row, permission.version);
            }
            let prunes = self.prunes(Section::TopicPermissions) && !leaving.kept.contains(user);
            let lacks = |exchange: &Name| {
                let key = (user.to_string(), vhost.to_string(), exchange.to_text());
                orphaned || (prunes && !self.definitions.topic_permissions.contains_key(&key))
            };
            delete_topic_permissions(user, vhost, grants, lacks, unit);
        }
        for name in &leaving.kept {
            let cause = "not in the file, but kept because no administrator would be left";
            unit.entry(ObjectKind::User, &**name, Action::Same, cause);
        }
        for name in &leaving.users {
            if let Some(user) = self.topology.user(name) {
                let row = UserKey { name }.encode();
                delete(unit, ObjectKind::User, &**name, row, user.version);
            }
        }
        for name in &leaving.vhosts {
            if let Some(vhost) = self.topology.vhost(name) {
                let row = VhostKey { name }.encode();
                for marker in self.topology.unfinished_imports(name) {
                    let deletion = unfinished::deletion(name, marker);
                    unit.deletes.add(RowStore::Replicated, deletion);
                }
                delete(unit, ObjectKind::Vhost, &**name, row, vhost.version());
            }
        }
    }
}

/// Notes invalid patterns, which deny access. Returns the reason if a pattern exceeds a limit.
fn check_patterns<const N: usize>(
    name: &str,
    patterns: [(&str, &String); N],
    notes: &mut Notes,
) -> Option<String> {
    for (what, pattern) in patterns {
        match Pattern::new(pattern).check() {
            Ok(()) => {}
            Err(error @ PatternError::Invalid(_)) => {
                notes.push(format!(
                    "{name}: the {what} pattern matches nothing, because {error}"
                ));
            }
            Err(error) => return Some(format!("{what}: {error}")),
        }
    }
    None
}

/// Deletes topic permissions. They would otherwise apply to the next user with the same name.
fn delete_topic_permissions(
    user: &str,
    vhost: &str,
    grants: &Grants,
    is_deleted: impl Fn(&Name) -> bool,
    unit: &mut UnitPlan,
) {
    let mut topics: Vec<_> = grants
        .topics()
        .filter(|(exchange, _)| is_deleted(exchange))
        .collect();
    topics.sort_unstable_by(|a, b| a.0.cmp(b.0));
    for (exchange, permission) in topics {
        let key = TopicPermissionKey {
            user,
            vhost,
            exchange,
        };
        let name = format!("{user}/{vhost}/{exchange}");
        let kind = ObjectKind::TopicPermission;
        delete(unit, kind, name, key.encode(), permission.version);
    }
}

/// Adds the entry for an object, and the write if the object is new or changed.
pub(super) fn put(
    unit: &mut UnitPlan,
    kind: ObjectKind,
    name: &str,
    changes: &[String],
    row: (RowKey, Option<Version>, Bytes),
) {
    let Some(piece) = change(unit, kind, name, changes, row) else {
        return;
    };
    let batcher = match kind {
        ObjectKind::User | ObjectKind::Permission | ObjectKind::TopicPermission => &mut unit.access,
        _ => &mut unit.puts,
    };
    batcher.add(RowStore::Replicated, piece);
}

/// Adds the entry for an object. Returns the write if the object is new or changed.
fn change(
    unit: &mut UnitPlan,
    kind: ObjectKind,
    name: &str,
    changes: &[String],
    (row, version, value): (RowKey, Option<Version>, Bytes),
) -> Option<Transaction> {
    let action = match version {
        None => Action::Create,
        Some(_) if changes.is_empty() => Action::Same,
        Some(_) => Action::Change,
    };
    unit.entry(kind, name, action, changes.join(", "));
    if action == Action::Same {
        return None;
    }
    let precondition = match version {
        None => Precondition::Absent(row.clone()),
        Some(version) => Precondition::Unchanged(row.clone(), version),
    };
    Some(Transaction {
        preconditions: vec![precondition],
        writes: vec![Write::Put { row, value }],
    })
}

pub(super) fn delete(
    unit: &mut UnitPlan,
    kind: ObjectKind,
    name: impl Into<String>,
    row: RowKey,
    version: Version,
) {
    unit.entry(kind, name, Action::Delete, "");
    let piece = Transaction {
        preconditions: vec![Precondition::Unchanged(row.clone(), version)],
        writes: vec![Write::Delete { row }],
    };
    unit.deletes.add(RowStore::Replicated, piece);
}
