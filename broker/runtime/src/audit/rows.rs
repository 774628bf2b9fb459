//! Describes changed definitions rows for the audit log. Rows are captured as bytes and decoded
//! later by the writer thread.
//!
//! Invariant: a record shows only whether a user has a password and whether it changed. Values that
//! look like secrets are masked in arguments, policies and parameters.

use bytes::Bytes;
use serde_json::{Value, json};
use warren_broker_core::definitions::links::Component;
use warren_broker_core::definitions::{
    BindingKey, DestinationKind, ExchangeKey, ExchangeRow, InitialVersion, Mute, ParameterKey,
    ParameterRow, Pause, PermissionKey, PermissionRow, PolicyKey, PolicyKind, PolicyRow, QueueKey,
    QueueRow, RowError, Selector, TopicPermissionKey, TopicPermissionRow, UserKey, UserRow,
    VhostKey, VhostRow, kind,
};
use warren_broker_core::interchange::arguments_text;
use warren_broker_core::topology::Topology;
use warren_cluster_core::rows::{RowKey, Transaction, Write};
use warren_protocol::FieldTable;

use super::record::{Trail, text};
use super::{Event, Principal};

/// A field holds a secret if its name contains one of these words.
const SECRET_WORDS: [&str; 8] = [
    "password",
    "passphrase",
    "secret",
    "token",
    "credential",
    "private",
    "api_key",
    "apikey",
];
const MASK: &str = "***";

/// A row before and after a transaction. It has no `Debug`, because it contains password hashes.
pub(super) struct RowChange {
    pub(super) trail: Trail,
    row: RowKey,
    before: Option<Bytes>,
    after: Option<Bytes>,
}

/// The changes that a transaction makes to `topology`, without internal and unchanged rows.
pub(super) fn changes(
    who: &Principal,
    topology: &Topology,
    transaction: &Transaction,
) -> Vec<RowChange> {
    let mut changes: Vec<RowChange> = Vec::new();
    let pauses = matches!(transaction.writes.last(), Some(Write::Put { row, .. }) if is_pause(row));
    for write in &transaction.writes {
        let (row, after) = match write {
            Write::Put { row, value } => (row, Some(value.clone())),
            Write::Delete { row } => (row, None),
            Write::Leap(_) => continue,
        };
        // A user is deleted and written again in order to close the user's connections.
        if let Some(last) = changes.last_mut().filter(|last| last.row == *row) {
            last.after = after;
            continue;
        }
        let trail = match row.kind {
            kind::TOMBSTONE
            | kind::INCARNATION
            | kind::CONNECTION
            | kind::WEB_SESSION
            | kind::LINK_STATE
            | kind::PENDING_REPLAY => continue,
            kind::PARAMETER if is_of_cluster(row) => continue,
            // A new pause removes the rows of those that have ended, which is not the user's act.
            kind::PARAMETER if pauses && after.is_none() => continue,
            _ if who.is_administrator && !is_object(row) => Trail::Administration,
            _ if !who.is_administrator && is_transient(topology, row, after.as_deref()) => {
                Trail::Transient
            }
            _ => Trail::of_objects(who),
        };
        changes.push(RowChange {
            trail,
            row: row.clone(),
            before: value_of(topology, row),
            after,
        });
    }
    changes.retain(|change| change.before != change.after);
    changes
}

fn is_pause(row: &RowKey) -> bool {
    row.kind == kind::PARAMETER
        && ParameterKey::decode(&row.key).is_ok_and(|it| Pause::queue_of(it).is_some())
}

fn is_object(row: &RowKey) -> bool {
    matches!(row.kind, kind::QUEUE | kind::EXCHANGE | kind::BINDING)
}

/// Whether a parameter is the cluster's own record, which is no definition.
fn is_of_cluster(row: &RowKey) -> bool {
    ParameterKey::decode(&row.key).is_ok_and(|it| {
        (it.component == InitialVersion::KEY.component && it.vhost.is_empty())
            || it.is_unfinished_import()
    })
}

/// Whether the row is a queue that is deleted with its clients, or a binding to such a queue.
fn is_transient(topology: &Topology, row: &RowKey, after: Option<&[u8]>) -> bool {
    let judge = |row: &QueueRow| !row.durable || row.auto_delete || row.is_exclusive();
    let known = |vhost, name| Some(judge(&topology.vhost(vhost)?.queue(name)?.row));
    let found = || match (row.kind, after) {
        (kind::QUEUE, Some(after)) => Some(judge(&QueueRow::decode(after).ok()?)),
        (kind::QUEUE, None) => {
            let key = QueueKey::decode(&row.key).ok()?;
            known(key.vhost, key.name)
        }
        (kind::BINDING, _) => {
            let key = BindingKey::decode(&row.key).ok()?;
            let to_queue = key.destination_kind == DestinationKind::Queue;
            known(key.vhost, key.destination).filter(|_| to_queue)
        }
        _ => None,
    };
    found().unwrap_or(false)
}

/// The row's current value in the topology.
fn value_of(topology: &Topology, row: &RowKey) -> Option<Bytes> {
    let key = &row.key;
    Some(match row.kind {
        kind::VHOST => {
            let vhost = topology.vhost(VhostKey::decode(key).ok()?.name)?;
            vhost.row().encode()
        }
        kind::USER => topology.user(UserKey::decode(key).ok()?.name)?.row.encode(),
        kind::PERMISSION => {
            let key = PermissionKey::decode(key).ok()?;
            topology.permission(key.user, key.vhost)?.row.encode()
        }
        kind::TOPIC_PERMISSION => {
            let key = TopicPermissionKey::decode(key).ok()?;
            let grants = topology.grants(key.user, key.vhost)?;
            grants.topic(key.exchange)?.row.encode()
        }
        kind::EXCHANGE => {
            let key = ExchangeKey::decode(key).ok()?;
            topology.vhost(key.vhost)?.exchange(key.name)?.row.encode()
        }
        kind::QUEUE => {
            let key = QueueKey::decode(key).ok()?;
            topology.vhost(key.vhost)?.queue(key.name)?.row.encode()
        }
        kind::BINDING => {
            let vhost = topology.vhost(BindingKey::decode(key).ok()?.vhost)?;
            vhost.binding(row).map(|_| BindingKey::value())?
        }
        kind::POLICY => {
            let key = PolicyKey::decode(key).ok()?;
            let policies = topology.vhost(key.vhost)?.policies();
            policies.get(key.kind, key.name)?.row.encode()
        }
        kind::PARAMETER => parameter_of(topology, ParameterKey::decode(key).ok()?)?.encode(),
        _ => return None,
    })
}

fn parameter_of(topology: &Topology, key: ParameterKey<'_>) -> Option<ParameterRow> {
    if key == ParameterKey::global(key.name) {
        return Some(topology.global_parameter(key.name)?.1.clone());
    }
    if key == Mute::key(key.name) {
        return Some(topology.mute(key.name)?.to_row());
    }
    if let Some(queue) = Pause::queue_of(key) {
        return Some(topology.pause(queue)?.to_row());
    }
    let vhost = topology.vhost(key.vhost)?;
    if let Some((kind, selector)) = Selector::of_key(key) {
        return Some(vhost.client_rules(kind).get(&selector)?.to_row());
    }
    if let Some(component) = Component::from_name(key.component) {
        return Some(
            vhost
                .link_parameters()
                .get(component, key.name)?
                .row
                .clone(),
        );
    }
    if key == ParameterKey::limits(key.vhost) {
        let table = vhost.limits().to_table();
        return vhost.limits_version().map(|_| ParameterRow { table });
    }
    let is_on = (key == ParameterKey::tracing(key.vhost) && vhost.is_traced())
        || (key == ParameterKey::protection(key.vhost) && vhost.is_protected());
    is_on.then(|| ParameterRow::new(true))
}

type Described = Result<Event, RowError>;

impl RowChange {
    pub(super) fn weight(&self) -> usize {
        let values = [&self.before, &self.after].into_iter().flatten();
        size_of::<Self>() + self.row.key.len() + values.map(Bytes::len).sum::<usize>()
    }

    pub(super) fn event(&self) -> Event {
        let described = match self.row.kind {
            kind::VHOST => self.vhost(),
            kind::USER => self.user(),
            kind::PERMISSION => self.permission(),
            kind::TOPIC_PERMISSION => self.topic_permission(),
            kind::EXCHANGE => self.exchange(),
            kind::QUEUE => self.queue(),
            kind::BINDING => self.binding(),
            kind::POLICY => self.policy(),
            kind::PARAMETER => self.parameter(),
            _ => Ok(self.begin("definition")),
        };
        described.unwrap_or_else(|_| self.begin("definition"))
    }

    fn begin(&self, kind: &'static str) -> Event {
        let verb = match (&self.before, &self.after) {
            (None, _) => "create",
            (Some(_), Some(_)) => "change",
            (Some(_), None) => "delete",
        };
        Event::new(kind, verb)
    }

    /// The event, with the row before and after the change as `state` describes it.
    fn describe<R>(
        &self,
        kind: &'static str,
        decode: impl Fn(&[u8]) -> Result<R, RowError>,
        state: impl Fn(R) -> Value,
    ) -> Described {
        let of = |value: &Option<Bytes>| value.as_deref().map(|it| decode(it).map(&state));
        let (before, after) = (of(&self.before).transpose()?, of(&self.after).transpose()?);
        Ok(self.begin(kind).states(before, after))
    }

    fn vhost(&self) -> Described {
        let name = VhostKey::decode(&self.row.key)?.name;
        let event = self.describe("vhost", VhostRow::decode, |row| {
            json!({
                "description": row.description,
                "tags": row.tags,
                "default_queue_type": row.default_queue_type,
            })
        })?;
        Ok(event.vhost(name).name(name))
    }

    fn user(&self) -> Described {
        let name = UserKey::decode(&self.row.key)?.name;
        let event = self.describe("user", UserRow::decode, |row| {
            json!({
                "tags": row.tags,
                "limits": table(&row.limits.to_table()),
                "has_password": !row.password_hash.is_empty(),
            })
        })?;
        let (Some(before), Some(after)) = (&self.before, &self.after) else {
            return Ok(event.name(name));
        };
        let hash = |value| UserRow::decode(value).map(|row| row.password_hash);
        let is_changed = hash(before)? != hash(after)?;
        Ok(event.name(name).with("password_changed", is_changed))
    }

    fn permission(&self) -> Described {
        let key = PermissionKey::decode(&self.row.key)?;
        let event = self.describe(
            "permission",
            PermissionRow::decode,
            |row| json!({ "configure": row.configure, "write": row.write, "read": row.read }),
        )?;
        Ok(event.vhost(key.vhost).name(key.user))
    }

    fn topic_permission(&self) -> Described {
        let key = TopicPermissionKey::decode(&self.row.key)?;
        let mut event = self.describe(
            "topic-permission",
            TopicPermissionRow::decode,
            |row| json!({ "write": row.write, "read": row.read }),
        )?;
        event.exchange = Some(name(key.exchange));
        Ok(event.vhost(key.vhost).name(key.user))
    }

    fn exchange(&self) -> Described {
        let key = ExchangeKey::decode(&self.row.key)?;
        let event = self.describe("exchange", ExchangeRow::decode, |row| {
            json!({
                "type": row.kind.name(),
                "durable": row.durable,
                "auto_delete": row.auto_delete,
                "internal": row.internal,
                "arguments": table(&row.arguments),
            })
        })?;
        Ok(event.vhost(key.vhost).name(name(key.name)))
    }

    fn queue(&self) -> Described {
        let key = QueueKey::decode(&self.row.key)?;
        let event = self.describe("queue", QueueRow::decode, |row| {
            json!({
                "type": row.kind.name(),
                "durable": row.durable,
                "auto_delete": row.auto_delete,
                "exclusive": row.is_exclusive(),
                "arguments": table(&row.arguments),
            })
        })?;
        Ok(event.vhost(key.vhost).name(name(key.name)))
    }

    fn binding(&self) -> Described {
        let key = BindingKey::decode(&self.row.key)?;
        let mut event = self.describe("binding", BindingKey::check_value, |()| {
            json!({
                "destination_type": destination_type(key.destination_kind),
                "routing_key": name(key.routing_key),
                "arguments": table(&key.arguments),
            })
        })?;
        event.exchange = Some(name(key.source));
        Ok(event.vhost(key.vhost).name(name(key.destination)))
    }

    fn policy(&self) -> Described {
        let key = PolicyKey::decode(&self.row.key)?;
        let kind = match key.kind {
            PolicyKind::User => "policy",
            PolicyKind::Operator => "operator-policy",
        };
        let event = self.describe(kind, PolicyRow::decode, |row| {
            json!({
                "pattern": row.pattern,
                "apply_to": row.apply_to.name(),
                "priority": row.priority,
                "definition": table(&row.definition),
            })
        })?;
        Ok(event.vhost(key.vhost).name(key.name))
    }

    fn parameter(&self) -> Described {
        let key = ParameterKey::decode(&self.row.key)?;
        let describe = |kind| self.describe(kind, ParameterRow::decode, |row| table(&row.table));
        Ok(if key == ParameterKey::limits(key.vhost) {
            describe("vhost-limits")?.vhost(key.vhost).name(key.vhost)
        } else if key == ParameterKey::tracing(key.vhost) {
            self.begin("vhost-tracing").vhost(key.vhost).name(key.vhost)
        } else if key == ParameterKey::protection(key.vhost) {
            self.begin("vhost-protection")
                .vhost(key.vhost)
                .name(key.vhost)
        } else if Component::from_name(key.component).is_some() {
            let event = describe("parameter")?.with("component", key.component);
            event.vhost(key.vhost).name(key.name)
        } else if Pause::queue_of(key).is_some() {
            let row = self.after.as_ref().or(self.before.as_ref());
            let row = row.map(|it| ParameterRow::decode(it)).transpose()?;
            let pause = row.as_ref().and_then(Pause::of_row).unwrap_or_default();
            let mut event = self.begin("queue-pause");
            if self.after.is_some() {
                let millis = pause.until_ms.map(|it| it.saturating_sub(pause.since_ms));
                let duration =
                    millis.map_or_else(|| "unlimited".into(), |it| format!("{} s", it / 1000));
                event = event
                    .with("duration", duration)
                    .with("reason", pause.reason);
            }
            event.vhost(&pause.vhost).name(&pause.queue)
        } else if key == Mute::key(key.name) {
            describe("mute")?.name(key.name)
        } else if let Some((kind, selector)) = Selector::of_key(key) {
            let event = describe(kind.component())?.with("type", selector.type_name());
            event.vhost(key.vhost).name(selector.value())
        } else if is_secret(key.name) {
            self.begin("parameter").name(key.name)
        } else {
            describe("parameter")?.name(key.name)
        })
    }
}

fn destination_type(kind: DestinationKind) -> &'static str {
    match kind {
        DestinationKind::Queue => "queue",
        DestinationKind::Exchange => "exchange",
    }
}

pub(super) fn name(bytes: &[u8]) -> String {
    text(String::from_utf8_lossy(bytes))
}

/// The table as JSON, with its secrets masked.
fn table(table: &FieldTable) -> Value {
    if table.is_empty() {
        return json!({});
    }
    let mut value = serde_json::from_str(&arguments_text(table)).unwrap_or_default();
    mask(&mut value);
    value
}

fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('-', "_");
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

fn mask(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                if is_secret(name) {
                    *value = MASK.into();
                } else {
                    mask(value);
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(mask),
        Value::String(text) => mask_uri(text),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// A URI may have a password before its host, and another one in its query.
fn mask_uri(text: &mut String) {
    let Some(begin) = text.find("://").map(|at| at + 3) else {
        return;
    };
    if let Some(length) = text[begin..].rfind('@') {
        text.replace_range(begin..begin + length, MASK);
    }
    if let Some(query) = text[begin..].find('?') {
        text.replace_range(begin + query + 1.., MASK);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_look_like_secrets_are_masked() {
        let mut value = json!({
            "uri": ["amqp://ann:p@ss@host/v", "amqps://host?password=p"],
            "inner": { "Api-Key": { "a": 1 }, "client_secret": "s" },
            "x-dead-letter-routing-key": "stays@home",
        });
        mask(&mut value);
        let masked = json!({
            "uri": ["amqp://***@host/v", "amqps://host?***"],
            "inner": { "Api-Key": "***", "client_secret": "***" },
            "x-dead-letter-routing-key": "stays@home",
        });
        assert_eq!(value, masked);
    }
}
