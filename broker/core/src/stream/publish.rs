//! Publishers, their messages and their confirms.
//!
//! Invariants:
//! - A named publisher gets no confirm after a refused message (decision 0186).
//! - Flow control applies within a frame, whose sub-batches can be far larger than the frame.

use std::collections::VecDeque;

use bytes::Bytes;
use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;
use warren_protocol::stream::{Code, DecodeError, Entry, ServerFrame, Unpacked};

use super::StreamSession;
use super::respond::{Request, Stop, count_error, pass, require};
use crate::auth::access::{Access, Resource};
use crate::client::{Client, Lifecycle as _, Need, PublisherInfo};
use crate::definitions::limits::NAME_BYTES_MAX;
use crate::dispatch::publish::ConfirmRun;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::endpoint::flow::quotas::Stores;
use crate::endpoint::permissions::FoundQueue;
use crate::endpoint::producer::Producer;
use crate::endpoint::producer::accounting::Fate;
use crate::endpoint::producer::confirms::{Confirm, ConfirmTracker};
use crate::endpoint::rejections::Rejection;
use crate::ids::QueueId;
use crate::message::amqp10::VerbatimBuffers;
use crate::message::sub_batch::{SUB_BATCH_BYTES_MAX, SUB_BATCHES_SINCE, StoredBatch};
use crate::shard::stream::AppendBuilder;
use crate::topology::Destination;

/// A command takes no further entry once it has this size.
const COMMAND_BYTES: usize = 256 << 10;
/// A publisher waits while its unconfirmed sub-batches have this size after decompression. A small
/// frame could otherwise keep the connection's thread busy for seconds.
const DECOMPRESSED_BYTES_MAX: usize = 8 << 20;

/// A publishing id, a filter value and their entry.
type Published<'a> = (u64, &'a str, Entry<'a>);

pub(super) struct Publisher {
    pub(super) queue: FoundQueue,
    pub(super) stream: Box<str>,
    /// Empty for a publisher without deduplication.
    pub(super) name: Bytes,
    /// When the name's last successful registration was sent.
    pub(super) registered_at: Option<Instant>,
    /// The client has sent this declaration more than once, so it may have stopped waiting for it.
    is_repeated: bool,
    pub(super) incarnation: u32,
    /// The results of the commands, each of which has one number.
    results: ConfirmTracker,
    in_flight: VecDeque<Sent>,
    /// The sum over `in_flight`.
    decompressed_bytes: usize,
    confirmed: u64,
    errored: u64,
    /// The request that deletes the publisher after its last confirm.
    pub(super) deletion: Option<Request>,
}

/// A command without a result.
#[derive(Default)]
struct Sent {
    ids: Vec<u64>,
    messages: u64,
    decompressed_bytes: usize,
    /// The highest id in this command and in those that were in flight when it was sent.
    highest: Option<u64>,
}

/// The buffers of a connection that is publishing.
#[derive(Default)]
pub(super) struct Scratch {
    message: VerbatimBuffers,
    command: AppendBuilder,
}

impl Scratch {
    /// Adds an entry to the command, and returns its number of messages.
    #[inline]
    fn add(
        &mut self,
        (_, filter_value, entry): Published<'_>,
        publisher: &Publisher,
        (producer, endpoint): (&mut Producer, &mut Endpoint),
        cx: &mut StepContext<'_, '_>,
    ) -> Result<u64, DecodeError> {
        let routing_key = publisher.stream.as_bytes();
        let found = [publisher.destination()];
        let stores_sub_batches = cx.env.topology.cluster_version() >= SUB_BATCHES_SINCE;
        let mut add = |message: &[u8]| {
            let mut parts = self.message.fill(message, filter_value);
            parts.routing_key = routing_key;
            producer.account(&parts, Fate::Queues(&found), endpoint, cx);
            self.command.add(&parts);
        };
        let batch = match entry {
            Entry::Message(message) => {
                add(message);
                return Ok(1);
            }
            Entry::SubBatch(_) if !filter_value.is_empty() => {
                return Err(DecodeError::Malformed("a sub-batch has a filter value"));
            }
            Entry::SubBatch(batch) => batch,
        };
        // This also checks a sub-batch that is stored compressed, so that it stops no reader.
        let mut buffer = Vec::new();
        let Unpacked { messages, exact } = batch.examine(SUB_BATCH_BYTES_MAX, &mut buffer)?;
        if let Some(batch) = exact.filter(|_| stores_sub_batches) {
            let stored = StoredBatch { routing_key, batch };
            producer.account_sub_batch((&stored, &messages), found[0], endpoint, cx);
            self.command.add_sub_batch(&stored);
        } else {
            messages.into_iter().for_each(add);
        }
        Ok(batch.messages.into())
    }
}

/// The error is the reason for refusing the entry.
#[inline]
fn check_size(entry: Entry<'_>, endpoint: &Endpoint) -> Result<(), String> {
    let size = match entry {
        Entry::Message(it) => return endpoint.check_size(it.len() as u64).map_err(|it| it.text),
        Entry::SubBatch(it) => u64::from(it.size),
    };
    let limit = (SUB_BATCH_BYTES_MAX as u64).min(endpoint.options.max_message_size);
    match size <= limit {
        true => Ok(()),
        false => Err(format!(
            "a decompressed sub-batch of {size} bytes exceeds the limit of {limit} bytes"
        )),
    }
}

impl Publisher {
    fn destination(&self) -> Destination {
        Destination {
            shard: self.queue.shard,
            queue: self.queue.id,
        }
    }

    #[inline]
    fn is_over_quota(&self, client: &mut Client, now: Instant) -> bool {
        let endpoint = &mut client.endpoint;
        endpoint.is_over_quota(now)
            && endpoint.quota_holds_copies(&[self.destination()], Stores::OnlyCopies, now)
    }

    pub(super) fn info(&self, id: u8) -> PublisherInfo {
        PublisherInfo {
            id,
            queue: self.queue.id,
            name: self.name.clone(),
            unconfirmed: self.unconfirmed(),
            confirmed: self.confirmed,
            errored: self.errored,
        }
    }

    pub(super) fn unconfirmed(&self) -> u64 {
        self.in_flight.iter().map(|it| it.messages).sum()
    }

    fn is_unused(&self) -> bool {
        self.confirmed + self.errored == 0 && self.in_flight.is_empty() && self.deletion.is_none()
    }

    pub(super) fn batch_done(&mut self, run: &ConfirmRun, is_refused: bool) {
        if run.incarnation == self.incarnation {
            self.results.batch_done(run, is_refused);
        }
    }

    fn submit(
        &mut self,
        (id, mut sent): (u8, Sent),
        command: &mut AppendBuilder,
        client: &mut Client,
        cx: &mut StepContext<'_, '_>,
    ) {
        let after = self.in_flight.back().and_then(|it| it.highest);
        sent.highest = after.max(sent.ids.iter().copied().max());
        self.decompressed_bytes += sent.decompressed_bytes;
        self.in_flight.push_back(sent);
        let run = ConfirmRun {
            channel: id.into(),
            incarnation: self.incarnation,
            first: self.results.issue(),
            count: 1,
            spread: false,
        };
        client.endpoint.flow.last_queue = self.queue.id;
        let batches = &mut client.endpoint.publisher;
        batches.push(self.queue.shard, Some(run), cx.work, |out| {
            command.finish(self.queue.id, &self.name, after, out);
        });
    }
}

fn write_errors(
    publisher: u8,
    ids: impl IntoIterator<Item = u64>,
    code: Code,
    client: &mut Client,
) {
    let errors = Vec::from_iter(ids.into_iter().map(|id| (id, code)));
    count_error(client, code, errors.len() as u64);
    ServerFrame::PublishError { publisher, errors }.encode(client.out());
}

impl StreamSession {
    pub(super) fn declare_publisher(
        &mut self,
        request: Request,
        id: u8,
        (name, stream): (&str, &str),
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let queue = self.available_stream(Access::Write, stream, cx)?;
        require(name.len() <= NAME_BYTES_MAX)?;
        let is_repeated = self.remove_abandoned(id, queue.id, name);
        require(!self.publishers.contains_key(&id))?;
        let name = Bytes::copy_from_slice(name.as_bytes());
        let is_taken = self
            .publishers
            .values()
            .any(|it| it.queue.id == queue.id && it.name == name);
        require(name.is_empty() || !is_taken)?;
        let publisher = Publisher {
            queue,
            stream: stream.into(),
            name: name.clone(),
            registered_at: None,
            is_repeated,
            incarnation: self.client.incarnation(),
            results: ConfirmTracker::default(),
            in_flight: VecDeque::new(),
            decompressed_bytes: 0,
            confirmed: 0,
            errored: 0,
            deletion: None,
        };
        self.interrupted.remove(&id);
        self.publishers.insert(id, Box::new(publisher));
        self.channel.producer.wants_confirms = true;
        if name.is_empty() {
            self.respond(request, Code::OK);
        } else {
            self.register_name(id, Some(request), cx);
        }
        self.watch(queue, cx);
        Ok(())
    }

    /// Removes an unused publisher that a new declaration replaces, and returns whether it had the
    /// same id. The Java client sends a declaration that times out three times, and then takes a
    /// new id. It never recovers a producer whose declaration is refused.
    fn remove_abandoned(&mut self, id: u8, queue: QueueId, name: &str) -> bool {
        let takes_name = !name.is_empty() && !self.publishers.contains_key(&id);
        let is_abandoned = |other: &u8, it: &mut Box<Publisher>| {
            let is_replaced = *other == id || takes_name && it.is_repeated;
            is_replaced && it.queue.id == queue && it.name == name && it.is_unused()
        };
        let removed = self.publishers.extract_if(.., is_abandoned).next();
        removed.is_some_and(|(other, _)| other == id)
    }

    pub(super) fn delete_publisher(
        &mut self,
        request: Request,
        id: u8,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let publisher = self
            .publishers
            .get_mut(&id)
            .filter(|it| it.deletion.is_none());
        publisher.ok_or(Stop::Refused(Code::NO_PUBLISHER))?.deletion = Some(request);
        self.confirm(cx);
        Ok(())
    }

    pub(super) fn publish<'a>(
        &mut self,
        id: u8,
        entries: impl ExactSizeIterator<Item = Published<'a>>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<(), Stop> {
        let mut entries = entries.skip(self.published_entries);
        while entries.len() > 0 {
            pass(!self.is_stalled())?;
            let refusal = match self.publish_refusal(id, cx)? {
                None => self.write_command(id, &mut entries, cx)?,
                refusal => refusal,
            };
            if let Some(refusal) = refusal {
                self.refuse_entries(id, entries.map(|it| it.0), &refusal, cx);
                break;
            }
        }
        self.published_entries = 0;
        Ok(())
    }

    /// Refuses the rest of a frame. That ends a named publisher, because after a higher id, a retry
    /// of a refused message would be confirmed as a duplicate.
    #[cold]
    fn refuse_entries(
        &mut self,
        id: u8,
        ids: impl ExactSizeIterator<Item = u64>,
        (code, reason): &(Code, String),
        cx: &mut StepContext<'_, '_>,
    ) {
        let count = ids.len() as u64;
        let stream = self.interrupted.get(&id);
        if stream.is_some_and(|it| cx.env.topology.queue(*it).is_some()) {
            self.client.endpoint.count_not_stored(count);
        } else if count > 0 {
            let endpoint = &mut self.client.endpoint;
            endpoint.count_rejected(Rejection::Invalid, count, reason);
            write_errors(id, ids, *code, &mut self.client);
        }
        let Some(publisher) = self.publishers.get_mut(&id) else {
            return;
        };
        publisher.errored += count;
        if !publisher.name.is_empty() && publisher.deletion.is_none() {
            let queue = publisher.queue.id;
            self.end_stream(queue, cx);
            // Later frames need errors too, or the client would resend only their higher ids.
            self.interrupted.remove(&id);
        }
    }

    /// The error for the remaining entries of a frame, if there is one.
    fn publish_refusal(
        &mut self,
        id: u8,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Option<(Code, String)>, Stop> {
        let is_ahead = |it: &Publisher| it.decompressed_bytes >= DECOMPRESSED_BYTES_MAX;
        if self.publishers.get(&id).is_some_and(|it| is_ahead(it)) {
            self.confirm(cx);
        }
        let client = &mut self.client;
        let Some(publisher) = self.publishers.get(&id).filter(|it| it.deletion.is_none()) else {
            return Ok(Some((
                Code::NO_PUBLISHER,
                format!("publisher {id} does not exist"),
            )));
        };
        self.awaits_registration = publisher.registered_at.is_none() && !publisher.name.is_empty();
        self.awaits_confirms = is_ahead(publisher);
        if self.awaits_registration || self.awaits_confirms {
            return Err(Stop::Later);
        }
        if client.endpoint.must_block_content(cx) || publisher.is_over_quota(client, cx.now) {
            client.endpoint.block_publish(cx);
            return Err(Stop::Later);
        }
        let stream = publisher.stream.as_bytes();
        if cx.env.topology.queue(publisher.queue.id).is_none() {
            return Ok(Some((
                Code::NO_STREAM,
                client.endpoint.no_queue(stream).text,
            )));
        }
        let need = Need::Resource(Access::Write, Resource::Queue(stream));
        pass(client.may_start_request(&[need], cx))?;
        Ok(client
            .check(need, cx)
            .err()
            .map(|it| (Code::ACCESS_REFUSED, it.text)))
    }

    /// Takes the next entries into one command. Returns the error for the remaining entries, if a
    /// named publisher must not continue.
    fn write_command<'a>(
        &mut self,
        id: u8,
        entries: &mut impl Iterator<Item = Published<'a>>,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Option<(Code, String)>, Stop> {
        let publisher = self
            .publishers
            .get_mut(&id)
            .expect("the frame's publisher was checked");
        let client = &mut self.client;
        let producer = &mut self.channel.producer;
        let scratch = self.scratch.get_or_insert_default();
        let mut sent = Sent::default();
        let mut refusal = None;
        while scratch.command.bytes() < COMMAND_BYTES
            && sent.decompressed_bytes < DECOMPRESSED_BYTES_MAX
            && !publisher.is_over_quota(client, cx.now)
            && let Some(entry) = entries.next()
        {
            self.published_entries += 1;
            if let Err(reason) = check_size(entry.2, &client.endpoint) {
                client
                    .endpoint
                    .count_rejected(Rejection::Invalid, 1, &reason);
                publisher.errored += 1;
                write_errors(id, [entry.0], Code::PRECONDITION_FAILED, client);
                if publisher.name.is_empty() {
                    continue;
                }
                refusal = Some((Code::PRECONDITION_FAILED, reason));
                break;
            }
            let accounts = (&mut *producer, &mut client.endpoint);
            sent.messages += scratch.add(entry, publisher, accounts, cx)?;
            if let Entry::SubBatch(batch) = entry.2 {
                sent.decompressed_bytes += batch.size_max();
            }
            sent.ids.push(entry.0);
            if !publisher.name.is_empty() {
                scratch.command.end_entry(entry.0);
            }
        }
        let is_oversized = scratch.command.bytes() > 2 * COMMAND_BYTES;
        if !sent.ids.is_empty() {
            publisher.submit((id, sent), &mut scratch.command, client, cx);
        }
        if is_oversized {
            self.scratch = None;
        }
        Ok(refusal)
    }

    /// Writes the confirms that are due, and completes the deletion of publishers.
    pub(super) fn confirm(&mut self, cx: &mut StepContext<'_, '_>) {
        let mut interrupted = Vec::new();
        let mut deleted = Vec::new();
        for (&publisher, state) in &mut self.publishers {
            if state.may_be_forgotten(cx.now) {
                interrupted.push(state.queue.id);
                continue;
            }
            while let Some((_, result)) = state.results.pop_in_order()
                && let Some(sent) = state.in_flight.pop_front()
            {
                let Sent { ids, messages, .. } = sent;
                state.decompressed_bytes -= sent.decompressed_bytes;
                if result == Confirm::Stored {
                    state.confirmed += messages;
                    self.channel.producer.count_confirms(messages);
                    ServerFrame::Confirm { publisher, ids }.encode(self.client.out());
                    continue;
                }
                state.errored += messages;
                self.client.endpoint.count_not_stored(messages);
                if !state.name.is_empty() && !broken!("stream_confirm_after_refusal") {
                    interrupted.push(state.queue.id);
                    break;
                }
                write_errors(publisher, ids, Code::STREAM_UNAVAILABLE, &mut self.client);
            }
            if let Some(request) = state.deletion.filter(|_| state.in_flight.is_empty()) {
                deleted.push((publisher, request));
            }
        }
        for (publisher, request) in deleted {
            self.publishers.remove(&publisher);
            self.respond(request, Code::OK);
        }
        for queue in interrupted {
            self.end_stream(queue, cx);
        }
    }
}
