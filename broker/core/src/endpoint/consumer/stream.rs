//! Consumes from streams. A consumer keeps its position here and requests one page at a time.
//!
//! The consumer also attaches to the shard's leader, with an empty window. The leader therefore
//! counts and cancels it like any other consumer, but delivers nothing itself.
//!
//! Invariants:
//! - The position advances only with the answer to the one request in flight. A change of replica
//!   therefore causes neither a gap nor a duplicate.
//! - The unwritten messages of a consumer take at most two windows of bytes, plus two messages.
//!   The rest of one sub-batch may wait behind them.
//! - A stored offset never passes a message that is unacknowledged or was requeued.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use warren_cluster_core::ids::ShardId;
use warren_protocol::{Properties, Property};

use super::deliver::parts;
use super::holders::HolderState;
use super::{Consumers, Subscription};
use crate::dispatch::work::Work;
use crate::endpoint::context::StepContext;
use crate::endpoint::permissions::FoundQueue;
use crate::endpoint::{Endpoint, short};
use crate::exception::Exception;
use crate::ids::{Holder, MessageId, QueueId, Token};
use crate::message::{self, MessageParts};
use crate::shard::effect::Delivered;
use crate::shard::input::{Attach, Input, Verdict, Window};
use crate::shard::stream::{
    Entry, Filter, OFFSETS_MAX, Position, Read, Requester, Selection, Source, Start, StreamAnswer,
    StreamInput, StreamReply, StreamRequest,
};

const OFFSET_HEADER: &[u8] = b"x-stream-offset";
/// The maximum number of bytes that the offset header adds to a message.
const OFFSET_HEADER_BYTES: usize = 32;

/// The settings of a new consumer that only streams have.
#[derive(Debug)]
pub(crate) struct StreamSubscription {
    pub(crate) start: Start,
    pub(crate) filter: Option<Filter>,
    /// The name under which the broker stores the consumer's offset.
    pub(crate) name: Option<Bytes>,
}

/// The progress of a stream consumer.
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    phase: Phase,
    /// The token of the seek or read in flight.
    awaited: Option<Token>,
    /// The position after the last page, including `surplus`.
    position: Position,
    /// The messages of the last page beyond its limits. A page always has whole sub-batches.
    surplus: VecDeque<Entry>,
    /// The limits of the read in flight.
    wanted: Window,
    /// The last answer has not shown whether the stream has more messages.
    may_have_more: bool,
    filter: Option<Arc<Filter>>,
    source: Source,
    unwritten_bytes: u64,
    tracking: Option<Tracking>,
    /// The deliveries that the client allows, if the consumer has link credit.
    credit: u32,
    /// The offset from which a recall reads its one page.
    recall_from: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The consumer is finding its start position. The token is for the attach request that
    /// follows.
    Seeking(Token),
    Attaching,
    Reading,
    Stopped,
}

#[derive(Clone, Debug)]
struct Tracking {
    name: Bytes,
    stored: u64,
    unsettled: BTreeSet<u64>,
    /// The lowest offset that the client has requeued, or `u64::MAX`.
    requeued: u64,
}

/// The requests that stream consumers send at the end of the step.
#[derive(Debug, Default)]
pub(crate) struct StreamWork {
    may_read: BTreeSet<u32>,
    /// The offsets to store. They are kept apart from the consumers, because a channel may close in
    /// the step of its last ack.
    offsets: BTreeMap<u32, (ShardId, QueueId, Bytes, u64)>,
}

impl Consumers {
    /// Like [`Consumers::attach`], for a stream consumer whose protocol requests the pages itself.
    pub(crate) fn attach_reader(
        &mut self,
        queue: FoundQueue,
        tag: &[u8],
        endpoint: &mut Endpoint,
        work: &mut Work,
    ) -> (u32, Token) {
        let number = endpoint.issue_holder();
        let token = endpoint.token(self.channel);
        let subscription = Subscription {
            tag: short(tag),
            auto_ack: true,
            ..Subscription::default()
        };
        let state = self.holder_state(number, queue, subscription);
        let attach = attach_request(endpoint.holder(number), &state, token);
        endpoint.holders.insert(state);
        self.active += 1;
        endpoint.request(queue.shard, Input::Attach(attach), work);
        (number, token)
    }

    /// Like [`Consumers::attach`], for a stream.
    pub(crate) fn attach_to_stream(
        &mut self,
        queue: FoundQueue,
        (subscription, stream): (Subscription, StreamSubscription),
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) -> (u32, Token) {
        let number = endpoint.issue_holder();
        let (seek, attach) = (endpoint.token(self.channel), endpoint.token(self.channel));
        let StreamSubscription {
            start,
            filter,
            name,
        } = stream;
        let mut state = self.holder_state(number, queue, subscription);
        state.stream = Some(Box::new(Cursor {
            phase: Phase::Seeking(attach),
            awaited: Some(seek),
            position: Position::default(),
            surplus: VecDeque::new(),
            wanted: Window::STREAM,
            may_have_more: false,
            filter: filter.map(Arc::new),
            source: Source::Nearest,
            unwritten_bytes: 0,
            credit: 0,
            recall_from: None,
            tracking: name.clone().map(|name| Tracking {
                name,
                stored: 0,
                unsettled: BTreeSet::new(),
                requeued: u64::MAX,
            }),
        }));
        endpoint.holders.insert(state);
        self.active += 1;
        endpoint.flush_streams(cx.work);
        let request = StreamRequest::Seek { start, name };
        endpoint.request_from_stream((queue.shard, queue.id), (number, seek), request, cx.work);
        (number, attach)
    }
}

impl Endpoint {
    pub(crate) fn request_from_stream(
        &mut self,
        (shard, queue): (ShardId, QueueId),
        (consumer, token): (u32, Token),
        request: StreamRequest,
        work: &mut Work,
    ) {
        let requester = Requester {
            session: self.id,
            token,
            consumer,
        };
        let input = StreamInput {
            queue,
            requester,
            request,
        };
        self.request(shard, Input::Stream(Box::new(input)), work);
    }

    fn cursor(&mut self, number: u32) -> Option<&mut Cursor> {
        self.holders.get_mut(number)?.stream.as_deref_mut()
    }

    /// Starts to read, if the attached consumer is a stream consumer.
    pub(crate) fn start_reading(&mut self, number: u32) {
        if let Some(cursor) = self
            .cursor(number)
            .filter(|it| it.phase == Phase::Attaching)
        {
            cursor.phase = Phase::Reading;
            self.stream_changed(number);
        }
    }

    /// A recall replaces the read in flight with one that does not wait at the end of the stream.
    pub(super) fn set_stream_credit(&mut self, number: u32, credit: u32, recalls: bool) {
        if let Some(cursor) = self.cursor(number) {
            cursor.credit = credit;
            if recalls {
                (cursor.awaited, cursor.source) = (None, Source::LeaderNow);
                cursor.recall_from = Some(cursor.offset());
            }
        }
        self.stream_changed(number);
    }

    /// Whether this token belongs to the read of a recall.
    pub(crate) fn is_stream_recall(&mut self, number: u32, token: Token) -> bool {
        self.cursor(number)
            .is_some_and(|it| it.recall_from.is_some() && it.awaited == Some(token))
    }

    /// Stops reading after the page of a recall. Returns whether the stream may have more messages.
    pub(crate) fn end_stream_recall(&mut self, number: u32) -> bool {
        self.cursor(number).is_some_and(|cursor| {
            cursor.credit = 0;
            let has_advanced = cursor.recall_from.take() != Some(cursor.offset());
            let was_refused = cursor.source == Source::Leader;
            // A filtered read of a busy stream always advances, so that alone cannot decide.
            was_refused || cursor.may_have_more || has_advanced && !cursor.position.is_at_end()
        })
    }

    /// Drops the pages that still arrive for the consumer.
    pub(super) fn stop_reading(&mut self, number: u32) {
        if let Some(cursor) = self.cursor(number) {
            (cursor.phase, cursor.awaited) = (Phase::Stopped, None);
        }
    }

    /// Handles the answer to a request. Returns the messages to deliver.
    ///
    /// # Errors
    /// 406 if the next messages are corrupt, or if the stream cannot store another offset.
    pub(crate) fn handle_stream_reply(
        &mut self,
        token: Token,
        StreamReply { consumer, answer }: StreamReply,
        cx: &mut StepContext<'_, '_>,
    ) -> Result<Vec<Delivered>, Exception> {
        let holder = self.holder(consumer);
        let Some(holding) = self.holders.get_mut(consumer) else {
            return Ok(Vec::new());
        };
        let cursor = holding.stream.as_deref_mut();
        let Some(cursor) = cursor.filter(|it| it.awaited == Some(token)) else {
            return Ok(Vec::new());
        };
        cursor.awaited = None;
        let (queue, shard) = (holding.queue, holding.shard);
        let mut messages = Vec::new();
        let filter = cursor.filter.as_deref();
        let answer = answer.unpacked(Selection {
            from: cursor.position.offset,
            filter,
            now: filter.map_or(0, |_| (self.options.clock)()),
        });
        match answer {
            StreamAnswer::Position(position) => cursor.start_at(position),
            StreamAnswer::Page { entries, next } => messages = cursor.handle_page(entries, next),
            StreamAnswer::Elsewhere => cursor.source = Source::Leader,
            // The stream was deleted. The leader will cancel the consumer, or refuse the attach
            // request.
            StreamAnswer::Gone if cursor.phase == Phase::Reading => cursor.phase = Phase::Stopped,
            StreamAnswer::Corrupt { .. } | StreamAnswer::TooManyOffsets => {
                let name = cx.env.topology.queue(queue).map(|it| &*it.name);
                return Err(failure(&answer, &self.queue_text(name.unwrap_or_default())));
            }
            _ => {}
        }
        holding.window += messages.len() as u32;
        if let Phase::Seeking(token) = cursor.phase {
            cursor.phase = Phase::Attaching;
            let attach = attach_request(holder, holding, token);
            self.request(shard, Input::Attach(attach), cx.work);
        }
        self.stream_changed(consumer);
        Ok(messages)
    }

    /// The client has settled a message of a stream. The message stays in the stream.
    #[inline(never)]
    pub(super) fn settle_in_stream(&mut self, number: u32, offset: u64, verdict: Verdict) {
        if let Some(tracking) = self.cursor(number).and_then(|it| it.tracking.as_mut()) {
            tracking.unsettled.remove(&offset);
            if matches!(verdict, Verdict::Requeue { .. }) {
                tracking.requeued = tracking.requeued.min(offset);
            }
        }
        self.stream_changed(number);
        self.holders.remove_if_spent(number);
    }

    /// Notes that a stream consumer may have capacity for a page, or a new offset to store.
    #[inline(never)]
    pub(super) fn stream_changed(&mut self, number: u32) {
        let Some(holding) = self.holders.get_mut(number) else {
            return;
        };
        let Some(cursor) = holding.stream.as_deref_mut() else {
            return;
        };
        let written = std::mem::take(&mut holding.written_bytes);
        cursor.unwritten_bytes = cursor.unwritten_bytes.saturating_sub(written);
        let work = self.streams.get_or_insert_default();
        work.may_read.insert(number);
        let next = cursor.offset();
        if let Some(tracking) = &mut cursor.tracking {
            let offset = tracking.unsettled.first().copied().unwrap_or(next);
            let offset = offset.min(tracking.requeued);
            if std::mem::replace(&mut tracking.stored, offset) != offset {
                let store = (holding.shard, holding.queue, tracking.name.clone(), offset);
                work.offsets.insert(number, store);
            }
        }
    }

    /// Sends the changed offsets, and a read for each stream consumer that has capacity.
    #[inline(never)]
    pub(crate) fn flush_streams(&mut self, work: &mut Work) {
        let Some(due) = self.streams.take() else {
            return;
        };
        for (shard, queue, name, offset) in due.offsets.into_values() {
            let (token, offset) = (self.token(0), Some(offset));
            let request = StreamRequest::Store { name, offset };
            self.request_from_stream((shard, queue), (0, token), request, work);
        }
        for number in due.may_read {
            let Some(holding) = self.holders.get(number) else {
                continue;
            };
            let Some(mut read) = next_read(holding, self.options.window) else {
                continue;
            };
            let stream = (holding.shard, holding.queue);
            let token = self.token(holding.channel);
            if let Some(cursor) = self.cursor(number) {
                cursor.awaited = Some(token);
                cursor.wanted = Window {
                    messages: read.messages,
                    bytes: read.bytes.into(),
                };
                // The answer then only wakes the session, which has the messages already.
                if !cursor.surplus.is_empty() {
                    (read.messages, read.filter) = (0, None);
                }
            }
            self.request_from_stream(stream, (number, token), StreamRequest::Read(read), work);
        }
    }
}

fn attach_request(holder: Holder, holding: &HolderState, token: Token) -> Attach {
    Attach {
        holder,
        queue: holding.queue,
        auto_ack: false,
        exclusive: false,
        priority: 0,
        prefetch: holding.prefetch,
        timeout: None,
        window: Window::STREAM,
        token,
    }
}

fn next_read(holding: &HolderState, window: Window) -> Option<Read> {
    let cursor = holding.stream.as_deref()?;
    let allowed = match holding.has_link_credit {
        true => cursor.credit,
        false => holding.prefetch.saturating_sub(holding.outstanding),
    };
    let messages = allowed.min(window.messages).saturating_sub(holding.window);
    let may_read = cursor.phase == Phase::Reading && cursor.awaited.is_none();
    (may_read && messages > 0 && cursor.unwritten_bytes < window.bytes).then(|| Read {
        from: cursor.position,
        messages,
        bytes: u32::try_from(window.bytes).unwrap_or(u32::MAX),
        filter: cursor.filter.clone(),
        source: cursor.source,
        accepts_runs: false,
    })
}

/// The error for the answers `Corrupt` and `TooManyOffsets`.
pub(crate) fn failure(answer: &StreamAnswer, stream: &str) -> Exception {
    Exception::precondition(match answer {
        StreamAnswer::Corrupt { first, last } => format!(
            "offsets {first} to {last} are corrupt on all reachable replicas of {stream}; \
             consume from offset {} to skip them",
            last.saturating_add(1)
        ),
        _ => format!("{stream} already stores the maximum of {OFFSETS_MAX} consumer offsets"),
    })
}

impl Cursor {
    fn start_at(&mut self, position: Position) {
        self.position = position;
        if let Some(tracking) = &mut self.tracking {
            tracking.stored = position.offset;
        }
    }

    /// The offset after the messages that were passed on.
    fn offset(&self) -> u64 {
        let waiting = self.surplus.front();
        waiting.map_or(self.position.offset, |it| it.offset)
    }

    /// Takes a page, and returns the messages that are within the limits of its read.
    fn limit_page(&mut self, entries: Vec<Entry>, next: Position) -> Vec<Entry> {
        self.may_have_more = !self.surplus.is_empty();
        if self.surplus.is_empty() {
            self.source = self.source.after_page(next.offset != self.position.offset);
            self.position = next;
            self.surplus = entries.into();
        } else {
            self.source = Source::Nearest;
        }
        let mut bytes = 0;
        let allowed = self.surplus.iter().take(self.wanted.messages as usize);
        let allowed = allowed.take_while(|it| {
            let has_room = bytes < self.wanted.bytes;
            bytes += it.message.len() as u64;
            has_room
        });
        let count = allowed.count();
        if count == self.surplus.len() {
            return std::mem::take(&mut self.surplus).into();
        }
        self.may_have_more = true;
        self.surplus.drain(..count).collect()
    }

    fn handle_page(&mut self, entries: Vec<Entry>, next: Position) -> Vec<Delivered> {
        let entries = self.limit_page(entries, next);
        if let Some(tracking) = &mut self.tracking {
            let offsets = entries.iter().map(|entry| entry.offset);
            tracking.unsettled.extend(offsets);
        }
        let sizes = entries.iter().map(|it| it.message.len());
        let mut buffer = BytesMut::with_capacity(sizes.map(|it| it + OFFSET_HEADER_BYTES).sum());
        let mut properties = Vec::new();
        let delivered = entries.iter().map(|entry| {
            let parts = parts(&entry.message);
            add_offset(
                &message::visible(parts.properties),
                entry.offset,
                &mut properties,
            );
            let properties = &properties;
            MessageParts {
                properties,
                ..parts
            }
            .encode(&mut buffer);
            self.unwritten_bytes += buffer.len() as u64;
            Delivered {
                id: MessageId(entry.offset),
                redelivered: false,
                delivery_count: 0,
                message: buffer.split().freeze(),
            }
        });
        delivered.collect()
    }
}

/// Sets `out` to the properties with the `x-stream-offset` header. This splices the encoded form,
/// because the properties editor would allocate several times per message.
fn add_offset(stored: &[u8], offset: u64, out: &mut Vec<u8>) {
    let properties = Properties::from_raw(stored);
    let len = |property| properties.raw_field(property).map_or(0, <[u8]>::len);
    let start = 2 + len(Property::ContentType) + len(Property::ContentEncoding);
    out.clear();
    out.put_u16(properties.flags() | Property::Headers.flag());
    out.put_slice(stored.get(2..start).unwrap_or_default());
    out.put_u32(0);
    let table = out.len();
    if let Some(headers) = properties.headers()
        && headers.copy_without(OFFSET_HEADER, out).is_err()
    {
        out.truncate(table);
        out.put_slice(headers.as_bytes());
    }
    out.put_u8(OFFSET_HEADER.len() as u8);
    out.put_slice(OFFSET_HEADER);
    out.put_u8(b'l');
    out.put_u64(offset);
    let size = (out.len() - table) as u32;
    out[table - 4..table].copy_from_slice(&size.to_be_bytes());
    let rest = stored.get(start + len(Property::Headers)..);
    out.put_slice(rest.unwrap_or_default());
}
