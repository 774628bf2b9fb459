//! Routes dead letters and adds RabbitMQ's `x-death` and related headers.
//!
//! Invariant: values that a client wrote into these headers are ignored. Only values written by the
//! broker are read.

mod first_death;
mod histories;
mod router;

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::{NodeId, ShardId, Time};
use warren_protocol::{FieldTable, FieldValue, Properties, Property, ShortStr, ShortString};

use crate::definitions::mqtt::{StoreName, is_session_name};
use crate::definitions::{DeadLetterTarget, DestinationKind, HOLDING_QUEUE, OwnQueue};
use crate::ids::{QueueId, SessionId};
use crate::message::native::{self, MqttPart};
use crate::message::{self, DEATHS, DELAY, HELD_UNTIL, MessageParts};
use crate::server_names;
use crate::shard::command::{
    Target, WhenFull, encode_dead_letter, encode_enqueue, encode_when_full,
};
use crate::shard::effect::{DeadMessage, DeathReason, OutgoingDeadLetter};
use crate::shard::input::Recipient;
use crate::topology::route::for_each_extra_key;
use crate::topology::{Destination, Queue, RouteBuffer, Topology, Vhost};
use first_death::FirstDeath;

pub use histories::copies_for_new_bindings;
pub use router::Router;

/// An unlogged shard restarts its sequence numbers with the process. A dead letter's number
/// therefore begins at the incarnation with which the process started, shifted by this many bits.
const INCARNATION_SHIFT: u32 = 32;

/// The header with the names of the queues for which a message is held.
const HELD_FOR: &str = "x-held-for";
/// The header with the id of the holding queue. It is set if other queues get the message
/// immediately.
const HELD_IN: &str = "x-held-in";
/// The names of the headers about the first and the latest dead-lettering.
const FIRST_REASON: &str = "x-first-death-reason";
const FIRST_QUEUE: &str = "x-first-death-queue";
const FIRST_EXCHANGE: &str = "x-first-death-exchange";
const LAST_REASON: &str = "x-last-death-reason";
const LAST_QUEUE: &str = "x-last-death-queue";
const LAST_EXCHANGE: &str = "x-last-death-exchange";
const CC: &str = "CC";
const BCC: &str = "BCC";

/// The node of a server-named queue that the message names and that is not known here yet.
fn node_to_query(topology: &Topology, dead: &DeadMessage) -> Option<NodeId> {
    let parts = MessageParts::decode(&dead.message)?;
    let properties = Properties::from_raw(parts.properties);
    let missing = |name: &[u8]| {
        let node = server_names::home_of(name).filter(|it| !dead.looked_up.contains(it))?;
        let vhost = topology.vhost(&topology.queue(dead.queue)?.vhost)?;
        let is_live = topology.incarnation(node).is_some_and(|(_, it)| !it.fenced);
        (is_live && vhost.queue(name).is_none()).then_some(node)
    };
    let mut keys = dead.targets.iter().map(|it| it.routing_key.as_deref());
    let mut node = keys.clone().flatten().find_map(missing);
    if keys.any(|key| key.is_none()) {
        // The message's own routing keys apply. They also routed the message if it was held.
        node = node.or_else(|| missing(parts.routing_key));
        for_each_extra_key(properties, |key| node = node.or_else(|| missing(key)));
    }
    node
}

/// Gives each queue that can refuse dead letters its own target, and the others one per chunk.
fn targets(
    topology: &Topology,
    source: QueueId,
    found: Vec<(ShardId, Vec<QueueId>)>,
    chunk_queues: usize,
) -> Vec<(Target, Vec<QueueId>)> {
    let source = topology.queue(source);
    let vhost = source.and_then(|it| topology.vhost(&it.vhost));
    let refusing = vhost.filter(|it| it.may_refuse());
    let mut to = Vec::with_capacity(found.len());
    for (shard, mut queues) in found {
        if let Some(vhost) = refusing {
            let refuses = |&mut queue: &mut QueueId| {
                vhost.queue_may_refuse(Destination { shard, queue })
                    && topology
                        .queue(queue)
                        .is_some_and(|it| vhost.intake(it, None).refuses)
            };
            for queue in queues.extract_if(.., refuses) {
                let limited = Some(queue);
                to.push((Target { shard, limited }, vec![queue]));
            }
        }
        if queues.len() > chunk_queues {
            let chunks = queues.chunks(chunk_queues);
            to.extend(chunks.map(|chunk| (shard.into(), chunk.to_vec())));
        } else if !queues.is_empty() {
            to.push((shard.into(), queues));
        }
    }
    to
}

/// The properties with other headers. A hidden `BCC` header stays hidden.
pub(super) fn with_headers(properties: Properties<'_>, headers: &FieldTable) -> Vec<u8> {
    let edited = properties.edit().headers_from(headers).finish();
    message::hiding_bcc(edited, message::hides_bcc(properties.as_bytes()))
}

type Found = (Bytes, Vec<(ShardId, Vec<QueueId>)>);

/// Further results of [`find`].
#[derive(Default)]
struct Notes {
    /// Copies that are left out because of a cycle or a deleted queue.
    dropped: u32,
    /// The head and the queues are the same for any first death with this routing key.
    is_repeatable: bool,
    /// The queues of the recent-history exchanges on the route.
    histories: Vec<Destination>,
}

fn find(topology: &Topology, dead: &DeadMessage, notes: &mut Notes) -> Option<Found> {
    let queue = topology.queue(dead.queue)?;
    let vhost = topology.vhost(&queue.vhost)?;
    if let Some((own, exchange)) = queue.exchange() {
        return find_passed(topology, vhost, (own, exchange), dead, notes);
    }
    if queue.is_holding() {
        return find_held(vhost, dead, &mut notes.dropped);
    }
    let parts = MessageParts::decode(&dead.message)?;
    if let Some(store) = queue.mqtt_store() {
        let found = find_published(topology, (vhost, store), (dead, &parts), notes);
        let is_kept = MqttPart::decode(parts.native).is_some_and(|it| it.retain);
        notes.dropped = u32::from(!is_kept && found.as_ref().is_none_or(|it| it.1.is_empty()));
        return found;
    }
    let is_first = first_death::only_appends(&parts);
    // The first target that has a route applies. A newer one may follow the original one.
    let mut found = dead.targets.iter().filter_map(|target| {
        if !is_first {
            return find_by(vhost, queue, target, (dead, &parts), notes);
        }
        let death = FirstDeath {
            reason: dead.reason,
            seconds: dead.time.0 / 1000,
            queue: &queue.name,
            exchange: &target.exchange,
            routing_key: target.routing_key.as_deref(),
        };
        find_first(vhost, &death, (dead, &parts), notes)
    });
    found.find(|(_, to)| !to.is_empty())
}

/// Routes a first death. Its headers are written only if an exchange reads them.
fn find_first(
    vhost: &Vhost,
    death: &FirstDeath<'_>,
    (dead, parts): (&DeadMessage, &MessageParts<'_>),
    notes: &mut Notes,
) -> Option<Found> {
    let exchange = vhost.exchange(death.exchange)?;
    let routing_key = death.routing_key.unwrap_or(parts.routing_key);
    let (mut buffer, mut properties) = (RouteBuffer::new(dead.id.0), Vec::new());
    let is_by_key = vhost.route_by_key(exchange, routing_key, &mut buffer);
    if !is_by_key {
        let routed = Properties::from_raw(death.letter(parts, &mut properties).properties);
        vhost
            .route(exchange, routing_key, routed, &mut buffer)
            .ok()?;
    }
    notes.is_repeatable = is_by_key;
    notes.histories.extend_from_slice(buffer.histories());
    let head = death.short_head();
    let to = buffer.destinations().iter().filter(|to| {
        let is_cycle = to.queue == dead.queue && dead.reason != DeathReason::Rejected;
        notes.dropped += u32::from(is_cycle);
        !is_cycle
    });
    Some((head, by_shard(to)))
}

/// Routes a message whose existing headers have to be edited.
fn find_by(
    vhost: &Vhost,
    queue: &Queue,
    target: &DeadLetterTarget,
    (dead, parts): (&DeadMessage, &MessageParts<'_>),
    notes: &mut Notes,
) -> Option<Found> {
    let exchange = vhost.exchange(&target.exchange)?;
    let keeps_bcc = target.routing_key.is_none() && message::hides_bcc(parts.properties);
    let mut headers = headers(Properties::from_raw(parts.properties));
    record_death(&mut headers, queue, dead, parts);
    if target.routing_key.is_some() {
        headers.remove(CC);
    }
    if !keeps_bcc {
        headers.remove(BCC);
    }
    let properties = Properties::from_raw(parts.properties).edit();
    let properties = properties.remove(Property::Expiration);
    let properties = message::hiding_bcc(properties.headers_from(&headers).finish(), keeps_bcc);
    let routing_key = target.routing_key.as_deref().unwrap_or(parts.routing_key);
    let mut buffer = RouteBuffer::new(dead.id.0);
    let routed = Properties::from_raw(&properties);
    vhost
        .route(exchange, routing_key, routed, &mut buffer)
        .ok()?;
    notes.histories.extend_from_slice(buffer.histories());
    let cycle = cycle(vhost, &headers);
    let to = buffer.destinations().iter().filter(|to| {
        let is_cycle = cycle.contains(&to.queue);
        notes.dropped += u32::from(is_cycle);
        !is_cycle
    });
    let head = MessageParts {
        exchange: &target.exchange,
        routing_key,
        properties: &properties,
        ..*parts
    };
    Some((encoded_head(&head), by_shard(to)))
}

/// Routes a message from an exchange's internal queue, as if it were published now.
fn find_passed(
    topology: &Topology,
    vhost: &Vhost,
    (own, exchange): (OwnQueue, &[u8]),
    dead: &DeadMessage,
    notes: &mut Notes,
) -> Option<Found> {
    let exchange = vhost.exchange(exchange)?;
    let parts = MessageParts::decode(&dead.message)?;
    let mut headers = headers(Properties::from_raw(parts.properties));
    if own == OwnQueue::Delays {
        let asked = Properties::from_raw(parts.properties).headers();
        let waited = asked.and_then(message::delay).unwrap_or(1);
        let waited = waited.saturating_neg();
        let waited = i32::try_from(waited).map_or(FieldValue::Long(waited), FieldValue::SignedInt);
        headers.set(ShortStr::truncated(DELAY).to_short_string(), waited);
    }
    // The message becomes a dead letter, so a client's `x-death` header would be trusted later.
    if !dead.was_dead_letter {
        headers.remove(DEATHS);
    }
    let mut properties = with_headers(Properties::from_raw(parts.properties), &headers);
    let mut buffer = RouteBuffer::new(dead.id.0);
    let routed = Properties::from_raw(&properties);
    vhost
        .route_on(exchange, parts.routing_key, routed, &mut buffer)
        .ok()?;
    notes.histories.extend_from_slice(buffer.histories());
    if !message::hides_bcc(&properties) && headers.remove(BCC).is_some() {
        properties = with_headers(Properties::from_raw(parts.properties), &headers);
    }
    let to = hold(
        topology,
        vhost,
        buffer.destinations(),
        &mut properties,
        dead.time,
    );
    let head = MessageParts {
        properties: &properties,
        ..parts
    };
    Some((encoded_head(&head), to))
}

/// Routes a will, a QoS 2 publish or a retained publish, as if it were published now. A retained
/// message from a session store goes only to the store of retained messages, which routes it.
fn find_published(
    topology: &Topology,
    (vhost, store): (&Vhost, StoreName),
    (dead, parts): (&DeadMessage, &MessageParts<'_>),
    notes: &mut Notes,
) -> Option<Found> {
    let published = Properties::from_raw(parts.properties);
    let mut properties = super::wills::authorize(topology, vhost, parts)?;
    // The message becomes a dead letter, so a client's `x-death` header would be trusted later.
    if message::was_dead_lettered(&dead.message) {
        let mut headers = headers(Properties::from_raw(&properties));
        while headers.remove(DEATHS).is_some() {}
        properties = with_headers(published, &headers);
    }
    let retains = MqttPart::decode(parts.native).is_some_and(|it| it.retain);
    let to = if retains && store != StoreName::Retained {
        by_shard([vhost.mqtt_store(StoreName::Retained)?.destination()].iter())
    } else {
        let exchange = vhost.exchange(parts.exchange)?;
        let mut buffer = RouteBuffer::new(dead.id.0).with_mqtt_origin(true);
        vhost
            .route(exchange, parts.routing_key, published, &mut buffer)
            .ok()?;
        notes.histories.extend_from_slice(buffer.histories());
        let found = buffer.destinations();
        if store == StoreName::Retained && native::is_restored(parts.native) {
            // Other queues have had this message when it was published.
            let queue = |to: &Destination| topology.queue(to.queue);
            by_shard(
                found
                    .iter()
                    .filter(|to| queue(to).is_some_and(|it| is_session_name(&it.name))),
            )
        } else {
            hold(topology, vhost, found, &mut properties, dead.time)
        }
    };
    let properties = &properties;
    Some((
        encoded_head(&MessageParts {
            properties,
            ..*parts
        }),
        to,
    ))
}

/// Replaces the queues that hold the message until later with the holding queue. All dead letters
/// of a message share their properties, so [`without_hold`] removes the hold for the other queues.
fn hold(
    topology: &Topology,
    vhost: &Vhost,
    found: &[Destination],
    properties: &mut Vec<u8>,
    now: Time,
) -> Vec<(ShardId, Vec<QueueId>)> {
    let published = Properties::from_raw(properties);
    let waiting = vhost
        .queue(HOLDING_QUEUE)
        .filter(|_| vhost.may_slow_or_hold());
    let (Some(waiting), Some(headers)) = (waiting, published.headers()) else {
        return by_shard(found.iter());
    };
    let (mut others, mut names, mut last) = (Vec::new(), Vec::new(), 0);
    for to in found {
        let queue = topology.queue(to.queue);
        let until = queue.and_then(|queue| vhost.intake(queue, Some(headers)).held_until);
        match queue.zip(until) {
            Some((queue, until)) if until > now.0 => {
                names.push(FieldValue::LongStr(queue.name.to_vec()));
                last = until.max(last);
            }
            _ => others.push(*to),
        }
    }
    let mut to = by_shard(others.iter());
    if !names.is_empty() {
        let waiting = waiting.destination();
        to.push((waiting.shard, vec![waiting.queue]));
        let held = held_for(published, names, last);
        let held = Properties::from_raw(&held);
        let mut headers = self::headers(held);
        let queue = FieldValue::Long(waiting.queue.0 as i64);
        headers.set(ShortStr::truncated(HELD_IN).to_short_string(), queue);
        *properties = with_headers(held, &headers);
    }
    to
}

/// The properties without the hold headers, unless the dead letter is for the holding queue.
fn without_hold(properties: Properties<'_>, queues: &[QueueId]) -> Option<Vec<u8>> {
    let held_in = properties.headers()?.get(HELD_IN.as_bytes()).ok()??;
    if queues == [QueueId(held_in.as_i64()? as u64)] {
        return None;
    }
    let mut headers = headers(properties);
    for name in [HELD_FOR, HELD_UNTIL, HELD_IN] {
        headers.remove(name);
    }
    Some(with_headers(properties, &headers))
}

/// Routes a held message to the queues for which it was held.
fn find_held(vhost: &Vhost, dead: &DeadMessage, dropped: &mut u32) -> Option<Found> {
    let parts = MessageParts::decode(&dead.message)?;
    let mut headers = headers(Properties::from_raw(parts.properties));
    let Some(FieldValue::Array(queues)) = headers.remove(HELD_FOR) else {
        return None;
    };
    headers.remove(HELD_UNTIL);
    headers.remove(HELD_IN);
    // The message becomes a dead letter, so a client's `x-death` header would be trusted later.
    if !dead.was_dead_letter {
        headers.remove(DEATHS);
    }
    let named = queues.len();
    let queues = queues
        .iter()
        .filter_map(|name| vhost.queue(name.as_long_str()?));
    let mut to: Vec<Destination> = queues.map(|queue| queue.destination()).collect();
    *dropped = (named - to.len()) as u32;
    to.sort_unstable();
    to.dedup();
    let properties = with_headers(Properties::from_raw(parts.properties), &headers);
    let head = MessageParts {
        properties: &properties,
        ..parts
    };
    Some((encoded_head(&head), by_shard(to.iter())))
}

/// The properties of a message that is held for these queues until this time.
#[must_use]
pub fn held_for(properties: Properties<'_>, queues: Vec<FieldValue>, until: u64) -> Vec<u8> {
    let mut headers = headers(properties);
    let until = FieldValue::Long(i64::try_from(until).unwrap_or(i64::MAX));
    let values = [(HELD_FOR, FieldValue::Array(queues)), (HELD_UNTIL, until)];
    for (name, value) in values {
        headers.set(ShortStr::truncated(name).to_short_string(), value);
    }
    with_headers(properties, &headers)
}

/// Encodes the head of a dead letter. The native part and the body never change, so they are taken
/// from the dead message when the dead letter is sent.
fn encoded_head(message: &MessageParts<'_>) -> Bytes {
    let head = MessageParts {
        native: &[],
        body: &[],
        ..*message
    };
    let mut out = BytesMut::with_capacity(head.encoded_len());
    head.encode(&mut out);
    out.freeze()
}

/// Groups destinations, which are sorted by shard.
fn by_shard<'a>(found: impl Iterator<Item = &'a Destination>) -> Vec<(ShardId, Vec<QueueId>)> {
    let mut to: Vec<(ShardId, Vec<QueueId>)> = Vec::new();
    for destination in found {
        match to.last_mut() {
            Some((shard, queues)) if *shard == destination.shard => queues.push(destination.queue),
            _ => to.push((destination.shard, vec![destination.queue])),
        }
    }
    to
}

fn unlogged_number(born: u64, count: u64) -> u64 {
    (born << INCARNATION_SHIFT) + count
}

/// The incarnation that a process must have used up once its unlogged shard has had `count` dead
/// letters. The next process would otherwise repeat numbers, and its dead letters would be dropped
/// as duplicates. It rises long before that is necessary.
#[must_use]
pub fn incarnation_to_skip(born: u64, count: u64) -> u64 {
    born + (count >> (INCARNATION_SHIFT - 1))
}

/// Encodes dead letters as a batch of enqueue commands.
#[must_use]
pub fn commands(
    from: ShardId,
    letters: &[OutgoingDeadLetter],
    born: u64,
    when_full: WhenFull,
) -> Batch {
    let bytes = letters
        .iter()
        .map(|it| it.message.len() + OutgoingDeadLetter::added_bytes(&it.head) + 32);
    let mut batch = Batch::new(bytes.sum());
    if when_full != WhenFull::Refuse {
        batch.forbid_merging();
    }
    let mut properties = Vec::new();
    for letter in letters {
        let Some(parts) = message_of(letter, &mut properties) else {
            continue;
        };
        let number = match from.is_unlogged() {
            true => unlogged_number(born, letter.number),
            false => letter.number,
        };
        let name = (from, number);
        // Only a message from an exchange's internal queue still has its `expiration`.
        let ttl = message::ttl(Properties::from_raw(parts.properties));
        let write = |out: &mut _| encode_dead_letter(out, &letter.queues, name, ttl, &parts);
        batch.push(|out| encode_when_full(out, when_full, write));
    }
    batch
}

/// The message that the target stores. `buffer` holds its properties if the head does not.
fn message_of<'a>(
    letter: &'a OutgoingDeadLetter,
    buffer: &'a mut Vec<u8>,
) -> Option<MessageParts<'a>> {
    let dead = MessageParts::decode(&letter.message)?;
    let (_, head) = histories::split(&letter.head)?;
    if let Some(death) = FirstDeath::decode(head) {
        return Some(death.letter(&dead, buffer));
    }
    let head = MessageParts::decode(head)?;
    let properties = match without_hold(Properties::from_raw(head.properties), &letter.queues) {
        Some(others) => {
            *buffer = others;
            buffer.as_slice()
        }
        None => head.properties,
    };
    Some(MessageParts {
        properties,
        native: dead.native,
        body: dead.body,
        ..head
    })
}

/// A batch of copied messages for each destination shard.
pub type Copies = Vec<(ShardId, Batch)>;

/// Encodes copies of a recent-history exchange's messages for the destination of a new binding.
#[must_use]
pub fn copies(
    topology: &Topology,
    from: QueueId,
    (to, requester): &(Recipient, SessionId),
    messages: &[Bytes],
) -> Copies {
    let vhost = topology.queue(from);
    let Some(vhost) = vhost.and_then(|queue| topology.vhost(&queue.vhost)) else {
        return Vec::new();
    };
    let mut buffer = RouteBuffer::new(from.0);
    let mut batches = BTreeMap::<ShardId, Batch>::new();
    for parts in messages
        .iter()
        .filter_map(|message| MessageParts::decode(message))
    {
        let properties = Properties::from_raw(parts.properties);
        let found = match to.kind {
            DestinationKind::Queue => {
                // Another queue may have taken the name during the replay. Before cluster
                // version 5, only the owner of an exclusive queue shows that.
                let queue = vhost.queue(&to.name).filter(|queue| {
                    let owner = queue.row.owner.as_ref();
                    owner.is_none_or(|owner| owner.session == *requester)
                        && to.queue.is_none_or(|bound| bound == queue.id())
                });
                queue.map(|queue| queue.destination()).into_iter().collect()
            }
            DestinationKind::Exchange => {
                let key = parts.routing_key;
                let exchange = vhost.exchange(&to.name);
                let routed = exchange.map(|it| vhost.route(it, key, properties, &mut buffer));
                match routed {
                    Some(Ok(())) => buffer.destinations().to_vec(),
                    _ => Vec::new(),
                }
            }
        };
        let ttl = message::ttl(properties);
        for (shard, queues) in by_shard(found.iter()) {
            let batch = batches.entry(shard).or_insert_with(|| Batch::new(0));
            batch.push(|out| encode_enqueue(out, &queues, ttl, &parts));
        }
    }
    batches.into_iter().collect()
}

pub(super) fn headers(properties: Properties<'_>) -> FieldTable {
    let headers = properties.headers();
    let headers = headers.and_then(|headers| headers.to_field_table().ok());
    headers.unwrap_or_default()
}

/// Adds this dead-lettering to the headers. The newest entry of `x-death` comes first.
fn record_death(
    headers: &mut FieldTable,
    queue: &Queue,
    dead: &DeadMessage,
    parts: &MessageParts<'_>,
) {
    let known = headers.remove(DEATHS).filter(|_| dead.was_dead_letter);
    // A message from an exchange's internal queue counts as a dead letter, but has no `x-death`.
    let is_first = known.is_none();
    let mut deaths = match known {
        Some(FieldValue::Array(deaths)) => deaths,
        _ => Vec::new(),
    };
    let (reason, name) = (dead.reason.name(), &*queue.name);
    let text = |bytes: &[u8]| FieldValue::LongStr(bytes.to_vec());
    let is_same = |death: &FieldValue| {
        field(death, "queue") == Some(name) && field(death, "reason") == Some(reason.as_bytes())
    };
    let death = match deaths.iter().position(is_same) {
        Some(at) => again(deaths.remove(at)),
        None => {
            let mut keys = vec![text(parts.routing_key)];
            if let Some(FieldValue::Array(more)) = headers.get(CC) {
                keys.extend(more.iter().cloned());
            }
            let mut death = FieldTable::new()
                .with("count", 1i64)
                .with("reason", reason)
                .with("queue", text(name))
                .with("time", FieldValue::Timestamp(dead.time.0 / 1000))
                .with("exchange", text(parts.exchange))
                .with("routing-keys", keys);
            let expiration = Properties::from_raw(parts.properties).expiration();
            if let Some(expiration) = expiration {
                death = death.with("original-expiration", text(expiration.as_bytes()));
            }
            FieldValue::Table(death)
        }
    };
    deaths.insert(0, death);
    let mut set = |key: &str, value: FieldValue| {
        headers.set(ShortStr::truncated(key).to_short_string(), value);
    };
    set(DEATHS, FieldValue::Array(deaths));
    let said = [
        (FIRST_REASON, LAST_REASON, reason.as_bytes()),
        (FIRST_QUEUE, LAST_QUEUE, name),
        (FIRST_EXCHANGE, LAST_EXCHANGE, parts.exchange),
    ];
    for (first, last, value) in said {
        if is_first {
            set(first, text(value));
        }
        set(last, text(value));
    }
}

/// Increments the count of an `x-death` entry.
fn again(death: FieldValue) -> FieldValue {
    let FieldValue::Table(mut death) = death else {
        return death;
    };
    let count = death.get("count").and_then(FieldValue::as_i64);
    let name: ShortString = ShortStr::from_static("count").to_short_string();
    death.set(name, FieldValue::Long(count.unwrap_or(0).saturating_add(1)));
    FieldValue::Table(death)
}

fn field<'a>(death: &'a FieldValue, name: &str) -> Option<&'a [u8]> {
    death.as_table()?.get(name)?.as_long_str()
}

/// The queues that have dead-lettered the message since a client last rejected it. Sending it to
/// one of them would start an endless cycle.
fn cycle(vhost: &Vhost, headers: &FieldTable) -> SmallVec<[QueueId; 4]> {
    let Some(FieldValue::Array(deaths)) = headers.get(DEATHS) else {
        return SmallVec::new();
    };
    let rejected = DeathReason::Rejected.name().as_bytes();
    let newest_first = deaths.iter();
    newest_first
        .take_while(|death| field(death, "reason") != Some(rejected))
        .filter_map(|death| Some(vhost.queue(field(death, "queue")?)?.id()))
        .collect()
}

#[cfg(test)]
mod tests;
