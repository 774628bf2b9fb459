//! Writes a routed message into the batches of its queues.

use std::sync::Arc;

use smallvec::SmallVec;
use warren_cluster_core::broken;
use warren_cluster_core::ids::ShardId;
use warren_protocol::{FieldValue, Properties, Table};

use super::accounting::Fate;
use super::{Producer, Publish, routing};
use crate::definitions::HOLDING_QUEUE;
use crate::dispatch::dead_letters;
use crate::dispatch::publish::ConfirmRun;
use crate::dispatch::publish::OwnBatch;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::ids::QueueId;
use crate::message::{self, MessageParts};
use crate::shard::command::broadcast::{chunk_queues, encode_chunk};
use crate::shard::command::{WhenFull, encode_enqueue, encode_migrated};
use crate::topology::{Destination, PublishRules, Vhost};

/// The number of destination queues that need no allocation. Most messages have no more.
const FEW_QUEUES: usize = 4;
/// The maximum number of chunks for which the session looks up which queues can refuse a broadcast.
/// For a larger one, only the leaders check that.
const LOOKED_UP_CHUNKS_MAX: usize = 16;
/// The maximum number of log entries that a broadcast proposes together. That many entries cost as
/// much as one full chunk of queues, however few queues each has.
const ENTRIES_PER_CHUNK: usize = 16;

/// The queues of a message.
#[derive(Clone, Copy)]
struct Receivers<'a> {
    /// Queues whose batches are shared with other messages.
    shared: &'a [Destination],
    /// Queues that can refuse the message. Their batches contain no other message.
    alone: &'a [Destination],
    /// The properties and the holding queue, if the message is held for some queues.
    held: Option<(&'a [u8], Destination)>,
    is_migrated: bool,
}

/// The queues of a message, grouped by how they treat it.
#[derive(Default)]
struct QueueGroups {
    shared: SmallVec<[Destination; FEW_QUEUES]>,
    alone: Vec<Destination>,
    /// The names of the queues for which the message is held, and the time until which it is held.
    waiting_for: Vec<FieldValue>,
    until: u64,
}

impl QueueGroups {
    /// Looks up each queue, and uses the credit of the queues that slow their publishers.
    #[inline(always)]
    fn fill(
        &mut self,
        channel: u16,
        vhost: Option<&Vhost>,
        found: &[Destination],
        headers: Option<Table<'_>>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        let topology = cx.env.topology;
        for to in found {
            if vhost.is_some_and(|vhost| !vhost.queue_may_refuse(*to)) {
                self.shared.push(*to);
                continue;
            }
            let queue = topology.queue(to.queue);
            let intake = vhost
                .zip(queue)
                .map_or_else(PublishRules::default, |(vhost, queue)| {
                    vhost.intake(queue, headers)
                });
            if let Some(limit) = intake.slows_at {
                endpoint.use_queue_credit(channel, to, limit, cx);
            }
            match queue.zip(intake.held_until) {
                Some((queue, time)) => {
                    if broken!("hold_header_ignored") {
                        self.shared.push(*to);
                    }
                    self.waiting_for
                        .push(FieldValue::LongStr(queue.name.to_vec()));
                    self.until = time.max(self.until);
                }
                None if intake.refuses => self.alone.push(*to),
                None => self.shared.push(*to),
            }
        }
    }
}

/// How a message is written into batches of its own.
#[derive(Clone, Copy)]
struct Chunking<'a> {
    parts: &'a MessageParts<'a>,
    run: Option<ConfirmRun>,
    /// The number of queues per batch.
    queues: usize,
    alone: OwnBatch<'a>,
}

impl Producer {
    /// Writes a message for at least one queue. Returns the number of batches that contain it.
    #[inline(always)]
    pub(crate) fn enqueue(
        &mut self,
        parts: &MessageParts<'_>,
        found: &[Destination],
        queues: &mut Vec<QueueId>,
        seq: Option<u64>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> u32 {
        self.begin_enqueue(parts, found, endpoint, cx);
        if let [only] = found
            && cx.vhost.is_some_and(|vhost| !vhost.may_refuse())
        {
            // The usual case of one queue gets its own inlined copy of the code, without the
            // handling of several queues.
            let receivers = Receivers {
                shared: std::slice::from_ref(only),
                alone: &[],
                held: None,
                is_migrated: false,
            };
            self.enqueue_all(parts, receivers, queues, seq, endpoint, cx)
        } else {
            self.enqueue_slow_path(parts, found, queues, seq, endpoint, cx)
        }
    }

    #[inline(always)]
    pub(super) fn begin_enqueue(
        &mut self,
        parts: &MessageParts<'_>,
        found: &[Destination],
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.account(parts, Fate::Queues(found), endpoint, cx);
        if let Some(to) = found.first() {
            endpoint.flow.last_queue = to.queue;
        }
        if !endpoint.publisher.is_open() {
            // A deduplicating queue must see the ack of a message before its value is published
            // again.
            endpoint.settles.flush(cx.work);
        }
    }

    /// Applies `slow-publish` to a message that a shard routes later.
    pub(crate) fn use_credit_of_route(
        &self,
        publish: &Publish<'_>,
        properties: Properties<'_>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Some(vhost) = cx.vhost.filter(|it| it.may_slow_or_hold()) else {
            return;
        };
        let mut routing = endpoint.take_routing();
        if routing.route(vhost, publish, properties).is_ok() {
            let (found, _) = routing.found();
            QueueGroups::default().fill(self.channel, Some(vhost), found, None, endpoint, cx);
        }
        endpoint.put_routing(routing);
    }

    /// The slow path: for several queues, moves, or queues that can refuse or delay a
    /// message.
    #[inline(never)]
    pub(super) fn enqueue_slow_path(
        &mut self,
        parts: &MessageParts<'_>,
        found: &[Destination],
        queues: &mut Vec<QueueId>,
        seq: Option<u64>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> u32 {
        if cx.vhost.is_some_and(|vhost| !vhost.may_refuse()) {
            let receivers = Receivers {
                shared: found,
                alone: &[],
                held: None,
                is_migrated: self.is_migrating,
            };
            return self.enqueue_all(parts, receivers, queues, seq, endpoint, cx);
        }
        let topology = cx.env.topology;
        let vhost = topology.vhost(endpoint.vhost_name());
        if found.len() > LOOKED_UP_CHUNKS_MAX * endpoint.options.broadcast_chunk_queues
            && vhost.is_some_and(|vhost| !vhost.may_slow_or_hold())
        {
            // Looking up a million queues would block this thread. Leaders check them in chunks.
            let receivers = Receivers {
                shared: &[],
                alone: found,
                held: None,
                is_migrated: self.is_migrating,
            };
            return self.enqueue_all(parts, receivers, queues, seq, endpoint, cx);
        }
        let properties = Properties::from_raw(parts.properties);
        let in_headers = vhost.filter(|_| properties.headers().is_some());
        let waiting = in_headers.and_then(|vhost| vhost.queue(HOLDING_QUEUE));
        let headers = properties.headers().filter(|_| waiting.is_some());
        let mut groups = QueueGroups::default();
        let vhost = vhost.map(Arc::as_ref);
        groups.fill(self.channel, vhost, found, headers, endpoint, cx);
        let (waiting_for, until) = (groups.waiting_for, groups.until);
        let is_held = !waiting_for.is_empty();
        let held = is_held.then(|| dead_letters::held_for(properties, waiting_for, until));
        let held = held
            .as_deref()
            .zip(waiting.map(|queue| queue.destination()));
        let receivers = Receivers {
            shared: &groups.shared,
            alone: &groups.alone,
            held,
            is_migrated: self.is_migrating,
        };
        self.enqueue_all(parts, receivers, queues, seq, endpoint, cx)
    }

    #[inline(always)]
    fn enqueue_all(
        &mut self,
        parts: &MessageParts<'_>,
        receivers: Receivers<'_>,
        queues: &mut Vec<QueueId>,
        seq: Option<u64>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> u32 {
        let (found, alone, held) = (receivers.shared, receivers.alone, receivers.held);
        // The `expiration` property was validated on arrival, and has not changed since.
        let ttl = message::ttl(Properties::from_raw(parts.properties));

        let wide = endpoint.options.broadcast_chunk_queues;
        let chunk = chunk_queues(wide, parts.encoded_len());
        let group = if alone.len() > 1 { chunk } else { 1 };
        let batches = routing::batches(found, chunk)
            + routing::batches(alone, group)
            + u32::from(held.is_some());
        let is_large =
            batches > 1 && parts.body.len() * batches as usize > endpoint.options.copied_bytes_max;
        let body = is_large.then(|| Arc::new(parts.body.to_vec()));
        let run = seq.map(|first| ConfirmRun {
            channel: self.channel,
            incarnation: self.incarnation,
            first,
            count: 1,
            spread: batches > 1,
        });
        let chunking = |queues, may_be_refused, per_round| Chunking {
            parts,
            run,
            queues,
            alone: OwnBatch {
                may_be_refused,
                per_round,
                body: body.as_ref(),
            },
        };
        routing::each_shard(found, queues, |shard, queues| {
            if is_large || queues.len() > wide {
                let chunking = chunking(chunk, false, 1);
                return self.enqueue_chunks((shard, queues), chunking, endpoint, cx);
            }
            let write = |out: &mut _| encode_enqueue(out, queues, ttl, parts);
            let write = |out: &mut _| encode_migrated(out, receivers.is_migrated, write);
            let number = endpoint.publisher.push(shard, run, cx.work, write);
            self.batches_end = self.batches_end.max(number + 1);
        });
        routing::each_shard(alone, queues, |shard, queues| {
            let per_round = (wide / queues.len().min(group)).clamp(1, ENTRIES_PER_CHUNK) as u16;
            let is_paced = is_large || alone.len() > wide;
            let chunking = chunking(group, true, if is_paced { per_round } else { 0 });
            self.enqueue_chunks((shard, queues), chunking, endpoint, cx);
        });
        if endpoint.is_sample(parts.body.len()) {
            let all = found.iter().chain(alone).copied();
            endpoint.sample(self.channel, all.chain(held.map(|it| it.1)), cx);
        }
        if let Some((properties, to)) = held {
            self.enqueue_held((parts, properties), to, run, endpoint, cx);
        }
        batches
    }

    /// Writes a held message into the holding queue. `properties` name its real destinations.
    fn enqueue_held(
        &mut self,
        (parts, properties): (&MessageParts<'_>, &[u8]),
        to: Destination,
        run: Option<ConfirmRun>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        let parts = MessageParts {
            properties,
            ..*parts
        };
        let write = |out: &mut _| encode_enqueue(out, &[to.queue], None, &parts);
        let write = |out: &mut _| encode_migrated(out, self.is_migrating, write);
        let number = endpoint.publisher.push(to.shard, run, cx.work, write);
        self.batches_end = self.batches_end.max(number + 1);
    }

    /// Writes batches that contain only this message.
    #[inline(never)]
    fn enqueue_chunks(
        &mut self,
        (shard, queues): (ShardId, &[QueueId]),
        chunking: Chunking<'_>,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        let Chunking {
            parts, run, alone, ..
        } = chunking;
        let when_full = if run.is_some() {
            WhenFull::Refuse
        } else {
            WhenFull::Discard
        };
        let when_full = alone.may_be_refused.then_some(when_full);
        let ttl = message::ttl(Properties::from_raw(parts.properties));
        let message = match alone.body {
            Some(body) => (
                &MessageParts {
                    body: &[],
                    ..*parts
                },
                body.len(),
            ),
            None => (parts, 0),
        };
        for queues in queues.chunks(chunking.queues) {
            let write = |out: &mut _| encode_chunk(out, (queues, when_full), ttl, message);
            let write = |out: &mut _| encode_migrated(out, self.is_migrating, write);
            self.batches_end =
                endpoint
                    .publisher
                    .push_own_batch((shard, alone), run, cx.work, write)
                    + 1;
        }
    }
}
