//! Sends a forwarded message to the queues that were bound to a recent-history exchange between its
//! route and its arrival in the history, and whose replay may therefore lack it (decision 0042).
//!
//! The route's head records the newest bindings that the route has seen. Its layout, little endian:
//! `OutgoingDeadLetter::HISTORY_HEAD`, the length u32 of the entries, the entries, and the ordinary
//! head. An entry has the id u64 of a history, a count u32, and that many versions u64.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::read::Reader;
use warren_cluster_core::rows::Version;
use warren_protocol::Properties;

use super::{Copies, by_shard, message_of};
use crate::definitions::{DestinationKind, PENDING_REPLAYS_SINCE};
use crate::ids::QueueId;
use crate::message::{self, MessageParts};
use crate::shard::command::encode_enqueue;
use crate::shard::effect::OutgoingDeadLetter;
use crate::topology::{Binding, Destination, RouteBuffer, Topology, Vhost};

/// The encoded entry of each history, for one topology.
#[derive(Debug, Default)]
pub(super) struct KnownBindings(BTreeMap<QueueId, Vec<u8>>);

impl KnownBindings {
    /// Adds the entries of these histories to a head.
    pub(super) fn add_to(
        &mut self,
        head: Bytes,
        histories: &[Destination],
        topology: &Topology,
    ) -> Bytes {
        if histories.is_empty() || topology.cluster_version() < PENDING_REPLAYS_SINCE {
            return head;
        }
        let mut entries = Vec::new();
        for history in histories.iter().map(|it| it.queue) {
            let known = self.0.entry(history);
            entries.put_slice(known.or_insert_with(|| entry(topology, history)));
        }
        let len = (entries.len() as u32).to_le_bytes();
        let parts = [&OutgoingDeadLetter::HISTORY_HEAD[..], &len, &entries, &head];
        parts.concat().into()
    }
}

/// The vhost of a history, and the bindings of its exchange.
fn bindings_of(
    topology: &Topology,
    history: QueueId,
) -> Option<(&Vhost, impl Iterator<Item = Binding>)> {
    let queue = topology.queue(history)?;
    let vhost = topology.vhost(&queue.vhost)?;
    Some((&**vhost, vhost.bindings_of_source(queue.exchange()?.1)))
}

/// Shard 0 and each node number their rows separately, so an entry has a version for each of them.
fn entry(topology: &Topology, history: QueueId) -> Vec<u8> {
    let mut newest = BTreeMap::<Option<NodeId>, Version>::new();
    for binding in bindings_of(topology, history)
        .into_iter()
        .flat_map(|it| it.1)
    {
        let known = newest.entry(binding.version.node()).or_default();
        *known = binding.version.max(*known);
    }
    let mut out = Vec::new();
    out.put_u64_le(history.0);
    out.put_u32_le(newest.len() as u32);
    newest.values().for_each(|it| out.put_u64_le(it.0));
    out
}

/// Splits a head into its entries, which most heads lack, and the ordinary head.
pub(super) fn split(head: &[u8]) -> Option<(&[u8], &[u8])> {
    let Some(rest) = head.strip_prefix(&OutgoingDeadLetter::HISTORY_HEAD) else {
        return Some((&[], head));
    };
    let (len, rest) = rest.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*len) as usize)
}

/// Each history in a head, with its encoded versions.
fn entries(head: &[u8]) -> impl Iterator<Item = (QueueId, &[u8])> {
    let mut reader = Reader::new("histories", split(head).unwrap_or_default().0);
    std::iter::from_fn(move || {
        let history = QueueId(reader.u64().ok()?);
        let len = (reader.u32().ok()? as usize).checked_mul(8)?;
        Some((history, reader.take(len).ok()?))
    })
}

fn is_known(binding: Version, versions: &[u8]) -> bool {
    let versions = versions.as_chunks().0.iter();
    let mut versions = versions.map(|it| Version(u64::from_le_bytes(*it)));
    versions.any(|newest| match binding.node() {
        None => newest.node().is_none() && binding <= newest,
        Some(_) => newest.includes(binding),
    })
}

/// Copies the dead letters that a history has stored to the bindings that their routes have not
/// seen. Also returns the number of copied messages.
#[must_use]
pub fn copies_for_new_bindings(
    topology: &Topology,
    letters: &[OutgoingDeadLetter],
) -> (usize, Copies) {
    let (mut new_bindings, mut batches) = (BTreeMap::new(), BTreeMap::<ShardId, Batch>::new());
    let (mut copied, mut buffer) = (0, Vec::new());
    for letter in letters {
        let Some(parts) = message_of(letter, &mut buffer) else {
            continue;
        };
        let mut found = Vec::new();
        for (history, known) in entries(&letter.head).filter(|it| letter.queues.contains(&it.0)) {
            let Some((vhost, bindings)) = bindings_of(topology, history) else {
                continue;
            };
            let new = new_bindings.entry((history, known)).or_insert_with(|| {
                Vec::from_iter(bindings.filter(|it| !is_known(it.version, known)))
            });
            for binding in new {
                add_destinations(vhost, binding, (letter.number, &parts), &mut found);
            }
        }
        found.sort_unstable();
        found.dedup();
        copied += usize::from(!found.is_empty());
        let ttl = message::ttl(Properties::from_raw(parts.properties));
        for (shard, queues) in by_shard(found.iter()) {
            let batch = batches.entry(shard).or_insert_with(|| Batch::new(0));
            batch.push(|out| encode_enqueue(out, &queues, ttl, &parts));
        }
    }
    (copied, batches.into_iter().collect())
}

fn add_destinations(
    vhost: &Vhost,
    binding: &Binding,
    (random, parts): (u64, &MessageParts<'_>),
    found: &mut Vec<Destination>,
) {
    let name = &binding.destination;
    if binding.destination_kind == DestinationKind::Queue {
        found.extend(vhost.queue(name).map(|it| it.destination()));
    } else if let Some(exchange) = vhost.exchange(name) {
        let (key, properties) = (parts.routing_key, Properties::from_raw(parts.properties));
        let mut buffer = RouteBuffer::new(random);
        if vhost.route(exchange, key, properties, &mut buffer).is_ok() {
            found.extend_from_slice(buffer.destinations());
        }
    }
}
