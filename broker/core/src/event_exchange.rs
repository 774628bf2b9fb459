//! Publishes events about definitions, connections and consumers to the exchange
//! `amq.rabbitmq.event` in the vhost `/`.
//!
//! Invariant: no operation waits for an event, and no event is built unless the exchange has a
//! binding.

mod policies;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::rows::{Change, Transaction};
use warren_protocol::{FieldTable, FieldValue, Properties};

pub use self::policies::{ChangedPolicies, PolicyEvents, WaitingPolicies};
use crate::definitions::links::{Component, without_passwords};
use crate::definitions::{
    Author, BindingKey, DestinationKind, ExchangeKey, ExchangeRow, OwnQueue, ParameterKey,
    ParameterRow, PermissionKey, PermissionRow, PolicyKey, PolicyKind, PolicyRow, Predeclared,
    QueueKey, QueueRow, RowError, TopicPermissionKey, TopicPermissionRow, UserKey, UserRow,
    VhostKey, VhostRow, kind,
};
use crate::dispatch::work::{Item, Work};
use crate::message::MessageParts;
use crate::shard::command::encode_enqueue;
use crate::splitmix;
use crate::topology::{Destination, Exchange, RouteBuffer, Topology, Vhost};

const EXCHANGE: &[u8] = Predeclared::EVENTS.name.as_bytes();

const AUTHOR_HEADER: &str = "user_who_performed_action";
/// RabbitMQ's name for an unknown user. It stands for the author of an unsigned transaction.
const UNKNOWN_USER: &str = "unknown";

/// Whether the event exchange has a binding.
#[must_use]
pub fn has_bindings(topology: &Topology) -> bool {
    let vhost = topology.vhost(Predeclared::VHOST_OF_EVENTS);
    vhost.is_some_and(|vhost| vhost.is_source(EXCHANGE))
}

/// Names the user in the events of this transaction, if events are published.
pub fn sign(topology: &Topology, transaction: &mut Transaction, user: &str) {
    if has_bindings(topology) {
        Author::sign(transaction, user);
    }
}

/// The changes with the names of their authors, without the changes that only name an author.
fn with_authors(changes: &[Change]) -> impl Iterator<Item = (usize, &Change, &str)> {
    let mut authors = changes.iter().filter_map(Author::of).peekable();
    changes.iter().enumerate().filter_map(move |(at, change)| {
        if Author::of(change).is_some() {
            authors.next();
            return None;
        }
        let author = authors.peek();
        let author = author.filter(|it| it.versions.contains(&change.version));
        Some((at, change, author.map_or(UNKNOWN_USER, |it| it.name)))
    })
}

/// The vhosts whose policies are among these changes.
pub(crate) fn changed_policies(
    (before, next): (&Topology, &Topology),
    changes: &[Change],
) -> impl Iterator<Item = ChangedPolicies> {
    let policies = with_authors(changes).filter(|it| it.1.row.kind == kind::POLICY);
    policies.filter_map(move |(_, change, author)| {
        let vhost = PolicyKey::decode(&change.row.key).ok()?.vhost;
        Some(ChangedPolicies {
            before: Arc::clone(before.vhost(vhost)?),
            after: Arc::clone(next.vhost(vhost)?),
            author: author.into(),
        })
    })
}

/// The batch number of batches whose outcome no session waits for.
pub(crate) const UNAWAITED_BATCH: u64 = u64::MAX;

/// Publishes an event to the queues that are bound for it. `now` is in milliseconds since 1970.
pub fn emit(topology: &Topology, key: &str, headers: FieldTable, now: u64, work: &mut Work) {
    publish(topology, key, headers, now, |shard, write| {
        let mut batch = Batch::new(0);
        batch.push(write);
        if key.starts_with("alarm.") {
            // The event must not wait for the end of the alarm that it reports.
            batch.use_reserve();
        }
        work.items.push(Item::Propose {
            shard,
            batch,
            number: UNAWAITED_BATCH,
        });
    });
}

/// Builds and routes an event's message, and calls `push` with the command for each queue.
fn publish(
    topology: &Topology,
    key: &str,
    headers: FieldTable,
    now: u64,
    mut push: impl FnMut(ShardId, &dyn Fn(&mut BytesMut)),
) {
    let vhost = topology.vhost(Predeclared::VHOST_OF_EVENTS);
    let Some((vhost, exchange)) = vhost.and_then(|it| Some((it, it.exchange(EXCHANGE)?))) else {
        return;
    };
    let millis = i64::try_from(now).unwrap_or(i64::MAX);
    let headers = headers.with("timestamp_in_ms", millis);
    let properties = Properties::EMPTY.edit().headers_from(&headers);
    let properties = properties.delivery_mode(2).timestamp(now / 1000).finish();
    let parts = MessageParts {
        exchange: EXCHANGE,
        routing_key: key.as_bytes(),
        properties: &properties,
        native: &[],
        body: &[],
    };
    // The random number is derived from the event, because two events in the same millisecond are
    // rarely equal.
    let random = properties
        .iter()
        .fold(now, |random, byte| splitmix::mix(random, u64::from(*byte)));
    for to in receivers(vhost, exchange, &parts, random) {
        push(to.shard, &|out| {
            encode_enqueue(out, &[to.queue], None, &parts);
        });
    }
}

/// Routes a message that the broker created. `random` must differ for each message, because random
/// exchanges use it.
pub(crate) fn receivers(
    vhost: &Vhost,
    exchange: &Exchange,
    message: &MessageParts<'_>,
    random: u64,
) -> Vec<Destination> {
    let mut buffer = RouteBuffer::new(random);
    let properties = Properties::from_raw(message.properties);
    let routed = vhost.route(exchange, message.routing_key, properties, &mut buffer);
    match routed {
        Ok(()) => buffer.destinations().to_vec(),
        Err(_) => Vec::new(),
    }
}

/// The events for changed rows, as batches for the shards of the bound queues. `before` is the
/// topology before the changes. Only changes for which `is_told_here` is true are published.
#[must_use]
pub fn of_changes(
    (before, next): (&Topology, &Topology),
    changes: &[Change],
    now: u64,
    is_told_here: impl Fn(&Change) -> bool,
) -> Vec<(ShardId, Batch)> {
    let mut batches = BTreeMap::<ShardId, Batch>::new();
    for (at, change, author) in with_authors(changes) {
        if !is_told_here(change) || is_written_again(change, &changes[at + 1..]) {
            continue;
        }
        // Unreadable rows are reported when the topology applies them.
        for (key, headers) in of_change((before, next), change).unwrap_or_default() {
            let headers = headers.with(AUTHOR_HEADER, author);
            publish(next, key, headers, now, |shard, write| {
                let batch = batches.entry(shard).or_insert_with(|| Batch::new(0));
                batch.push(write);
            });
        }
    }
    batches.into_iter().collect()
}

/// Whether a user's row is deleted and then written again, which is how a password changes.
fn is_written_again(change: &Change, next: &[Change]) -> bool {
    let is_deletion = change.row.kind == kind::USER && change.value.is_none();
    is_deletion && next.iter().any(|it| it.row == change.row)
}

/// A routing key and its headers.
type Event = (&'static str, FieldTable);

/// The events for a changed row. An internal row has none. `before` is the topology before the
/// change.
///
/// # Errors
/// If this build cannot read the row.
fn of_change(
    (before, next): (&Topology, &Topology),
    change: &Change,
) -> Result<Vec<Event>, RowError> {
    let key = &change.row.key;
    let value = change.value.as_deref();
    Ok(match change.row.kind {
        kind::VHOST => of_vhost((before, next), VhostKey::decode(key)?.name, value)?,
        kind::USER => of_user(before, UserKey::decode(key)?.name, value)?,
        kind::PERMISSION => vec![of_permission(PermissionKey::decode(key)?, value)?],
        kind::TOPIC_PERMISSION => {
            vec![of_topic_permission(
                TopicPermissionKey::decode(key)?,
                value,
            )?]
        }
        kind::EXCHANGE => Vec::from_iter(of_exchange(
            (before, next),
            ExchangeKey::decode(key)?,
            value,
        )?),
        kind::QUEUE => Vec::from_iter(of_queue((before, next), QueueKey::decode(key)?, value)?),
        kind::BINDING => vec![of_binding(&BindingKey::decode(key)?, value.is_some())],
        kind::POLICY => of_policy(PolicyKey::decode(key)?, value)?,
        kind::PARAMETER => of_parameter(before, ParameterKey::decode(key)?, value)?,
        _ => Vec::new(),
    })
}

/// A vhost's predeclared exchanges have no rows, so their events accompany those of the vhost.
fn of_vhost(
    (before, next): (&Topology, &Topology),
    name: &str,
    value: Option<&[u8]>,
) -> Result<Vec<Event>, RowError> {
    let headers = FieldTable::new().with("name", name);
    let exchanges = Predeclared::of_vhost(name).map(|it| (named(it.name.as_bytes(), name), it));
    let Some(row) = value.map(VhostRow::decode).transpose()? else {
        let deleted = exchanges.map(|(headers, _)| ("exchange.deleted", headers));
        return Ok(deleted.chain([("vhost.deleted", headers)]).collect());
    };
    let vhost = next.vhost(name);
    let is_protected = vhost.is_some_and(|it| it.is_protected());
    let headers = headers
        .with("description", &*row.description)
        .with("tags", texts(&row.tags))
        .with("default_queue_type", next.default_queue_kind(&row).name())
        .with("tracing", vhost.is_some_and(|it| it.is_traced()))
        .with("protected_from_deletion", is_protected);
    Ok(match before.vhost(name) {
        Some(known) if *known.row() == row => Vec::new(),
        Some(_) => vec![(
            "vhost.updated",
            headers.with("deletion_protection", is_protected),
        )],
        None => {
            let created = exchanges.map(|(headers, it)| exchange_created(headers, it.row(), ""));
            created.chain([("vhost.created", headers)]).collect()
        }
    })
}

fn of_user(before: &Topology, name: &str, value: Option<&[u8]>) -> Result<Vec<Event>, RowError> {
    let headers = || FieldTable::new().with("name", name);
    let Some(row) = value.map(UserRow::decode).transpose()? else {
        return Ok(vec![("user.deleted", headers())]);
    };
    let mut events = Vec::new();
    let known = before.user(name).map(|it| &it.row);
    match known {
        None => events.push(("user.created", headers())),
        Some(known) if known.password_hash == row.password_hash => {}
        Some(_) => {
            events.push(("user.password.changed", headers()));
            if row.password_hash.is_empty() {
                events.push(("user.password.cleared", headers()));
            }
        }
    }
    if known.is_none_or(|it| it.tags != row.tags) {
        events.push(("user.tags.set", headers().with("tags", texts(&row.tags))));
    }
    if known.map(|it| it.limits).unwrap_or_default() != row.limits {
        let limits = row.limits.to_table();
        let headers = headers().with("username", name);
        events.push(("user.limits.set", with_limits(headers.clone(), &limits)));
        if limits.is_empty() {
            events.push(("user.limits.cleared", headers));
        }
    }
    Ok(events)
}

/// Adds the limits as a table, and each of them as a header of its own.
fn with_limits(mut headers: FieldTable, limits: &FieldTable) -> FieldTable {
    for (name, limit) in limits.iter() {
        headers.set(name.clone(), limit.clone());
    }
    headers.with("limits", limits.clone())
}

fn of_permission(key: PermissionKey<'_>, value: Option<&[u8]>) -> Result<Event, RowError> {
    let headers = FieldTable::new().with("user", key.user);
    let headers = headers.with("vhost", key.vhost);
    Ok(match value.map(PermissionRow::decode).transpose()? {
        Some(row) => {
            let headers = headers.with("configure", row.configure);
            let headers = headers.with("write", row.write).with("read", row.read);
            ("permission.created", headers)
        }
        None => ("permission.deleted", headers),
    })
}

fn of_topic_permission(
    key: TopicPermissionKey<'_>,
    value: Option<&[u8]>,
) -> Result<Event, RowError> {
    let headers = FieldTable::new().with("user", key.user);
    let headers = headers.with("vhost", key.vhost);
    let headers = headers.with("exchange", text(key.exchange));
    Ok(match value.map(TopicPermissionRow::decode).transpose()? {
        Some(row) => {
            let headers = headers.with("write", row.write).with("read", row.read);
            ("topic.permission.created", headers)
        }
        None => ("topic.permission.deleted", headers),
    })
}

fn of_exchange(
    (before, next): (&Topology, &Topology),
    key: ExchangeKey<'_>,
    value: Option<&[u8]>,
) -> Result<Option<Event>, RowError> {
    let headers = named(key.name, key.vhost);
    let Some(row) = value.map(ExchangeRow::decode).transpose()? else {
        return Ok(Some(("exchange.deleted", headers)));
    };
    let known = before.vhost(key.vhost);
    if known.is_some_and(|vhost| vhost.exchange(key.name).is_some()) {
        // The row was rewritten without a change.
        return Ok(None);
    }
    let takes = |policy: &PolicyRow| policy.apply_to.takes_exchanges();
    let vhost = next.vhost(key.vhost);
    let policy = vhost.and_then(|it| it.policies().find(PolicyKind::User, key.name, takes));
    let policy = policy.map_or("", |it| &it.name);
    Ok(Some(exchange_created(headers, row, policy)))
}

fn exchange_created(headers: FieldTable, row: ExchangeRow, policy: &str) -> Event {
    let headers = headers.with("type", row.kind.name()).with("policy", policy);
    let headers = headers.with("durable", row.durable);
    let headers = headers.with("auto_delete", row.auto_delete);
    let headers = headers.with("internal", row.internal);
    ("exchange.created", headers.with("arguments", row.arguments))
}

/// Internal queues have no events, because no list shows them.
fn of_queue(
    (before, next): (&Topology, &Topology),
    key: QueueKey<'_>,
    value: Option<&[u8]>,
) -> Result<Option<Event>, RowError> {
    let [known, current] = [before, next].map(|it| it.vhost(key.vhost)?.queue(key.name));
    if OwnQueue::is_internal_name(key.name) && current.or(known).is_some_and(|it| it.is_own()) {
        return Ok(None);
    }
    let mut headers = named(key.name, key.vhost);
    let Some(row) = value.map(QueueRow::decode).transpose()? else {
        if let Some(queue) = known {
            headers = headers.with("type", queue.row.kind.name());
        }
        return Ok(Some(("queue.deleted", headers)));
    };
    if known.is_some() {
        return Ok(None);
    }
    let headers = headers.with("type", row.kind.name());
    let headers = headers.with("durable", row.durable);
    let headers = headers.with("auto_delete", row.auto_delete);
    let headers = headers.with("exclusive", row.is_exclusive());
    let headers = headers.with("arguments", row.arguments);
    Ok(Some(("queue.created", headers)))
}

fn of_binding(key: &BindingKey<'_>, is_there: bool) -> Event {
    let destination_kind = match key.destination_kind {
        DestinationKind::Queue => "queue",
        DestinationKind::Exchange => "exchange",
    };
    let headers = FieldTable::new()
        .with("source_name", text(key.source))
        .with("source_kind", "exchange")
        .with("destination_name", text(key.destination))
        .with("destination_kind", destination_kind)
        .with("routing_key", text(key.routing_key))
        .with("vhost", key.vhost)
        .with("arguments", key.arguments.clone());
    if is_there {
        ("binding.created", headers)
    } else {
        ("binding.deleted", headers)
    }
}

/// In RabbitMQ, an operator policy is also a parameter.
fn of_policy(key: PolicyKey<'_>, value: Option<&[u8]>) -> Result<Vec<Event>, RowError> {
    let is_operators = key.kind == PolicyKind::Operator;
    let row = value.map(PolicyRow::decode).transpose()?;
    let identity = named(key.name.as_bytes(), key.vhost);
    let headers = identity.clone().with("is_operator_policy", is_operators);
    let mut events = match &row {
        Some(row) => vec![("policy.set", with_policy(headers, row))],
        None if is_operators => vec![
            ("policy.cleared", headers),
            ("operator.policy.cleared", identity),
        ],
        None => vec![("policy.cleared", headers)],
    };
    if is_operators {
        let key = ParameterKey {
            vhost: key.vhost,
            component: "operator_policy",
            name: key.name,
        };
        let value = row.map(|it| with_policy(FieldTable::new(), &it).into());
        events.push(parameter_event(key, value));
    }
    Ok(events)
}

fn with_policy(headers: FieldTable, row: &PolicyRow) -> FieldTable {
    headers
        .with("pattern", &*row.pattern)
        .with("apply-to", row.apply_to.name())
        .with("priority", row.priority)
        .with("definition", row.definition.clone())
}

fn of_parameter(
    before: &Topology,
    key: ParameterKey<'_>,
    value: Option<&[u8]>,
) -> Result<Vec<Event>, RowError> {
    let mut row = value.map(ParameterRow::decode).transpose()?;
    if key.is_unfinished_import() || (row.is_none() && was_absent(before, key)) {
        return Ok(Vec::new());
    }
    if Component::from_name(key.component).is_some() {
        row = row.as_ref().map(without_passwords);
    }
    let value = row.map(|row| {
        row.value()
            .cloned()
            .unwrap_or_else(|| row.table.clone().into())
    });
    let mut events = vec![parameter_event(key, value.clone())];
    if key == ParameterKey::limits(key.vhost) {
        let headers = named(key.vhost.as_bytes(), key.vhost);
        events.push(match value.as_ref().and_then(FieldValue::as_table) {
            Some(limits) => ("vhost.limits.set", with_limits(headers, limits)),
            None => ("vhost.limits.cleared", headers),
        });
    }
    Ok(events)
}

/// Whether a vhost lacked this setting. Creating or deleting a vhost deletes the rows of its
/// settings, even if they do not exist.
fn was_absent(before: &Topology, key: ParameterKey<'_>) -> bool {
    let vhost = before.vhost(key.vhost);
    if key == ParameterKey::limits(key.vhost) {
        vhost.is_none_or(|it| it.limits_version().is_none())
    } else if key == ParameterKey::tracing(key.vhost) {
        vhost.is_none_or(|it| !it.is_traced())
    } else {
        key == ParameterKey::protection(key.vhost) && vhost.is_none_or(|it| !it.is_protected())
    }
}

fn parameter_event(key: ParameterKey<'_>, value: Option<FieldValue>) -> Event {
    let component = match key == ParameterKey::global(key.name) {
        true => "global",
        false => key.component,
    };
    let headers = named(key.name.as_bytes(), key.vhost).with("component", component);
    match value {
        Some(value) => ("parameter.set", headers.with("value", value)),
        None => ("parameter.cleared", headers),
    }
}

fn texts(all: &[String]) -> Vec<FieldValue> {
    all.iter().map(|it| FieldValue::from(it.as_str())).collect()
}

fn named(name: &[u8], vhost: &str) -> FieldTable {
    FieldTable::new()
        .with("name", text(name))
        .with("vhost", vhost)
}

/// A text header, with the type that RabbitMQ's events and traces use.
pub(crate) fn text(bytes: &[u8]) -> FieldValue {
    FieldValue::LongStr(bytes.to_vec())
}

#[cfg(test)]
mod tests {
    use warren_cluster_core::read::Reader;

    use super::*;
    use crate::definitions::ExchangeKind;
    use crate::ids::QueueId;
    use crate::shard::command::{Command, decode};

    /// A topology in which an exchange of this type receives all events, and has these queues with
    /// these binding arguments.
    fn topology(kind: ExchangeKind, queues: [(&str, FieldTable); 2]) -> Topology {
        let vhost = Predeclared::VHOST_OF_EVENTS;
        let exchange = ExchangeRow {
            kind,
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: FieldTable::new(),
        };
        let bind = |source, to: (DestinationKind, &str), key, arguments| {
            let key = BindingKey {
                vhost,
                source,
                destination: to.1.as_bytes(),
                destination_kind: to.0,
                routing_key: key,
                arguments,
            };
            (key.encode(), BindingKey::value())
        };
        let of_exchange = (DestinationKind::Exchange, "x");
        let name = b"x".as_slice();
        let mut rows = vec![
            (
                VhostKey { name: vhost }.encode(),
                VhostRow::default().encode(),
            ),
            (ExchangeKey { vhost, name }.encode(), exchange.encode()),
            bind(EXCHANGE, of_exchange, b"#", FieldTable::new()),
        ];
        for (name, arguments) in queues {
            let row = QueueRow::durable_classic(ShardId(3));
            let to = (DestinationKind::Queue, name);
            let name = name.as_bytes();
            rows.push((QueueKey { vhost, name }.encode(), row.encode()));
            rows.push(bind(b"x", to, b"", arguments));
        }
        crate::testing::topology_of(rows)
    }

    /// The queues that receive an event about this user, at each of these times.
    fn told(topology: &Topology, user: &str, times: std::ops::Range<u64>) -> Vec<QueueId> {
        let mut all = Vec::new();
        for now in times {
            let headers = FieldTable::new().with("user", user);
            publish(topology, "user.created", headers, now, |_, write| {
                let mut out = BytesMut::new();
                write(&mut out);
                let mut reader = Reader::new("event", &out);
                let Ok(Command::Enqueue { queues, .. }) = decode(&mut reader) else {
                    unreachable!("a message");
                };
                all.extend(queues.iter());
            });
        }
        all
    }

    #[test]
    fn events_are_routed_by_their_headers() {
        let wants = |user: &str| FieldTable::new().with("user", user);
        let queues = [("a", wants("a")), ("b", wants("b"))];
        let topology = topology(ExchangeKind::Headers, queues);
        let queue = |name: &[u8]| {
            let vhost = topology.vhost(Predeclared::VHOST_OF_EVENTS);
            let queue = vhost.and_then(|vhost| vhost.queue(name));
            queue.expect("it is there").id()
        };
        for user in ["a", "b"] {
            assert_eq!(told(&topology, user, 0..1), [queue(user.as_bytes())]);
        }
        assert_eq!(told(&topology, "c", 0..1), []);
    }

    #[test]
    fn random_exchange_spreads_events_over_its_queues() {
        let queues = [("a", FieldTable::new()), ("b", FieldTable::new())];
        let topology = topology(ExchangeKind::Random, queues);
        let mut queues = told(&topology, "a", 0..50);
        assert_eq!(queues.len(), 50);
        queues.sort_unstable();
        queues.dedup();
        assert_eq!(queues.len(), 2);
    }
}
