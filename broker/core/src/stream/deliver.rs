//! Requests the pages of a subscription, and writes them as chunks.
//!
//! Invariants:
//! - The position advances only with the answer to the one request in flight.
//! - A subscription holds at most one page, and requests none without credit.
//! - The offsets of a chunk are consecutive, because clients derive them from the first one.
//! - A sub-batch is delivered as it is stored only if the client can decompress it, and wants all
//!   of its messages.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use warren_cluster_core::ids::{Instant, Time};
use warren_protocol::stream::{ChunkWriter, Code, OffsetSpec, ServerFrame};

use super::StreamSession;
use super::requests::ask;
use crate::client::SubscriptionInfo;
use crate::definitions::QueueKind;
use crate::endpoint::Endpoint;
use crate::endpoint::context::StepContext;
use crate::endpoint::counters::Count;
use crate::endpoint::permissions::FoundQueue;
use crate::ids::Token;
use crate::message::MessageParts;
use crate::message::amqp10::write_verbatim;
use crate::message::sub_batch::{SUB_BATCHES_SINCE, StoredBatch, is_sub_batch, offsets_of};
use crate::shard::stream::{
    Filter, Position, Read, Run, Selection, Source, Start, StreamAnswer, StreamRequest,
};

/// Pages start small and then double, because a client decodes a whole chunk before it passes on
/// the first message.
const FIRST_PAGE_MESSAGES: u32 = 128;
const PAGE_MESSAGES_MAX: u32 = 8192;
const PAGE_BYTES_MAX: usize = 256 << 10;
/// A page exceeds its size by up to a block. As one chunk, it needs one credit and one buffer.
const CHUNK_BYTES_MAX: usize = 2 * PAGE_BYTES_MAX;
/// The size that the pages of all subscriptions of a connection share.
const CONNECTION_BYTES: usize = 4 << 20;
/// Clients show a chunk's timestamp for all its messages, so a chunk spans at most this time.
const CHUNK_MILLIS: u64 = 1_000;
/// A group's member gets one chunk per published batch, as from RabbitMQ. Most clients process the
/// chunks that they have after their deactivation, while the next member gets the same messages.
const MEMBER_CHUNK_MILLIS: u64 = 0;
/// The shortest time between two requests for the end of the stream.
const END_MILLIS: u64 = 1_000;

/// The chunks that a client can take.
#[derive(Clone, Copy)]
struct Shape {
    frame_max: usize,
    millis_max: u64,
    has_sub_batches: bool,
}

/// The progress of a subscription.
pub(super) struct Reader {
    /// The stream, and the consumer's holder number.
    holder: (FoundQueue, u32),
    /// The start of a seek for which the client names none.
    start: Start,
    /// `None` while the consumer is inactive or is seeking.
    position: Option<Position>,
    /// The token of the seek or read in flight.
    awaited: Option<Token>,
    source: Source,
    filter: Option<Arc<Filter>>,
    page: VecDeque<Run>,
    /// The offset from which the page was requested. Its first sub-batch can begin before that.
    page_start: u64,
    page_messages: u32,
    /// In chunks.
    credit: u32,
    delivered: u64,
    /// It is set if the client's `Deliver` frames include the end of the stream.
    end: Option<End>,
}

struct End {
    offset: u64,
    awaited: Option<Token>,
    due: Instant,
}

fn start_of(spec: OffsetSpec) -> Option<Start> {
    Some(match spec {
        OffsetSpec::None => return None,
        OffsetSpec::First => Start::Offset(0),
        OffsetSpec::Last => Start::Last,
        OffsetSpec::Next => Start::Next,
        OffsetSpec::Offset(offset) => Start::Offset(offset),
        OffsetSpec::Timestamp(millis) => Start::Time(Time(millis.max(0).unsigned_abs())),
    })
}

impl Reader {
    pub(super) fn new(
        holder: (FoundQueue, u32),
        start: OffsetSpec,
        credit: u16,
        filter: Option<Filter>,
    ) -> Self {
        Self {
            holder,
            start: start_of(start).unwrap_or(Start::Next),
            position: None,
            awaited: None,
            source: Source::Nearest,
            filter: filter.map(Arc::new),
            page: VecDeque::new(),
            page_start: 0,
            page_messages: FIRST_PAGE_MESSAGES,
            credit: credit.into(),
            delivered: 0,
            end: None,
        }
    }

    pub(super) fn info(&self, id: u8, is_active_member: Option<bool>) -> SubscriptionInfo {
        let unwritten = self.page.front().map(|it| it.offset.max(self.page_start));
        SubscriptionInfo {
            id,
            queue: self.holder.0.id,
            number: self.holder.1,
            credit: self.credit,
            delivered: self.delivered,
            next_offset: self.position.map(|it| unwritten.unwrap_or(it.offset)),
            is_active_member,
        }
    }

    pub(super) fn track_end(&mut self, now: Instant) {
        self.end = Some(End {
            offset: 0,
            awaited: None,
            due: now,
        });
    }

    pub(super) fn awaits(&self, token: Token) -> bool {
        self.awaited == Some(token)
            || self
                .end
                .as_ref()
                .is_some_and(|it| it.awaited == Some(token))
    }

    pub(super) fn seek(
        &mut self,
        spec: OffsetSpec,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        self.request_end(endpoint, cx);
        let start = start_of(spec).unwrap_or(self.start);
        let seek = StreamRequest::Seek { start, name: None };
        self.awaited = Some(ask(endpoint, self.holder, seek, cx));
    }

    /// Drops the page, and the answer to the request in flight.
    pub(super) fn stop(&mut self) {
        (self.position, self.awaited) = (None, None);
        self.page = VecDeque::new();
    }

    /// Takes an answer that it awaits. Returns whether it was for the seek or the read.
    pub(super) fn handle_answer(&mut self, token: Token, answer: StreamAnswer) -> bool {
        if self.awaited.take_if(|it| *it == token).is_none() {
            if let (Some(end), StreamAnswer::Position(position)) = (&mut self.end, answer) {
                (end.offset, end.awaited) = (position.offset, None);
            }
            return false;
        }
        match answer {
            StreamAnswer::Position(position) => self.position = Some(position),
            StreamAnswer::Page { entries, next } => {
                self.handle_page(entries.into_iter().map(Run::from).collect(), next);
            }
            StreamAnswer::Runs { runs, next } => self.handle_page(runs.into(), next),
            _ => self.source = Source::Leader,
        }
        true
    }

    fn handle_page(&mut self, page: VecDeque<Run>, next: Position) {
        let before = self.position.replace(next).map(|it| it.offset);
        self.source = self.source.after_page(before != Some(next.offset));
        self.page = page;
        self.page_start = before.unwrap_or(0);
        self.page_messages = PAGE_MESSAGES_MAX.min(2 * self.page_messages);
    }

    fn request_end(&mut self, endpoint: &mut Endpoint, cx: &mut StepContext<'_, '_>) {
        if let Some(end) = self
            .end
            .as_mut()
            .filter(|it| it.awaited.is_none() && it.due <= cx.now)
        {
            let seek = StreamRequest::Seek {
                start: Start::Next,
                name: None,
            };
            end.awaited = Some(ask(endpoint, self.holder, seek, cx));
            end.due = cx.now.plus_millis(END_MILLIS);
        }
    }

    fn request_page(
        &mut self,
        bytes: usize,
        endpoint: &mut Endpoint,
        cx: &mut StepContext<'_, '_>,
    ) {
        if let Some(from) = self.position.filter(|_| self.awaited.is_none()) {
            let read = Read {
                from,
                messages: self.page_messages,
                bytes: bytes as u32,
                filter: self.filter.clone(),
                source: self.source,
                // Whole blocks would defeat a lower limit.
                accepts_runs: self.page_messages == PAGE_MESSAGES_MAX && bytes == PAGE_BYTES_MAX,
            };
            self.awaited = Some(ask(endpoint, self.holder, StreamRequest::Read(read), cx));
        }
    }

    fn passes_on(&self, stored: &StoredBatch<'_>, offset: u64, shape: Shape) -> bool {
        shape.has_sub_batches
            && self.filter.is_none()
            && offset >= self.page_start
            && ChunkWriter::fits(&stored.batch, shape.frame_max)
    }

    /// Replaces a sub-batch at the front of the page with its messages, unless it is passed on.
    /// Returns whether it has done that. The error is the answer `Corrupt`.
    fn unpack_front(&mut self, shape: Shape) -> Result<bool, StreamAnswer> {
        let needs_unpacking = self.page.front().is_some_and(|run| {
            let batch = run.front().map(|it| it.1).filter(|it| is_sub_batch(it));
            let passes = |it| self.passes_on(&it, run.offset, shape);
            batch.is_some_and(|it| !StoredBatch::decode(it).is_some_and(passes))
        });
        let Some(mut run) = self.page.front().filter(|_| needs_unpacking).cloned() else {
            return Ok(false);
        };
        let Some(entry) = run.take_front() else {
            return Ok(false);
        };
        let (messages, rest) = entry.unpack(Selection {
            from: self.page_start,
            filter: self.filter.as_deref(),
            now: 0,
        })?;
        self.page.pop_front();
        if rest.is_some() {
            self.position = rest;
            self.page.clear();
        } else if run.offset < run.end {
            self.page.push_front(run);
        }
        for message in messages.into_iter().rev() {
            self.page.push_front(message.into());
        }
        Ok(true)
    }

    /// Writes the next chunk of the page, and returns its number of messages.
    fn write_chunk(&mut self, id: u8, shape: Shape, out: &mut BytesMut) -> u64 {
        let (Some(first), Some(last)) = (self.page.front(), self.page.back()) else {
            return 0;
        };
        let offset = first.offset;
        let Some((first_time, ..)) = first.front() else {
            // The replica examines the messages of a small page, and so reports the corruption.
            self.position = Some(Position::new(offset.max(self.page_start), Time(0)));
            self.page_messages = FIRST_PAGE_MESSAGES;
            self.page.clear();
            return 0;
        };
        let committed = self.end.as_ref().map(|it| it.offset.max(last.end) - 1);
        let mut chunk = ChunkWriter::new(out, id, committed);
        let mut count = 0;
        let mut bytes = 0;
        while count < u64::from(PAGE_MESSAGES_MAX)
            && bytes < CHUNK_BYTES_MAX
            && let Some(run) = self.page.front()
            && let Some((time, message, size)) = run.front()
            && run.offset == offset + count
            && time.0.saturating_sub(first_time.0) <= shape.millis_max
        {
            let added = if is_sub_batch(message) {
                let stored = StoredBatch::decode(message);
                let Some(stored) = stored.filter(|it| self.passes_on(it, run.offset, shape)) else {
                    match self.unpack_front(shape) {
                        Ok(true) => continue,
                        _ => break,
                    }
                };
                let is_added = chunk.push_sub_batch(shape.frame_max, stored.batch);
                is_added.then(|| (offsets_of(message), stored.batch.size_max()))
            } else {
                // A session has encoded the message, so this cannot fail.
                let parts = MessageParts::decode(message).unwrap_or_default();
                let is_added = chunk.push(shape.frame_max, |out| write_verbatim(&parts, out));
                is_added.then_some((1, size))
            };
            let (Some((messages, plain_bytes)), Some(run)) = (added, self.page.front_mut()) else {
                break;
            };
            count += u64::from(messages);
            bytes += plain_bytes;
            run.advance(messages, size);
            if run.offset >= run.end {
                self.page.pop_front();
            }
        }
        chunk.finish(offset, first_time.0 as i64);
        self.credit -= 1;
        self.delivered += count;
        count
    }
}

impl StreamSession {
    pub(super) fn add_credit(&mut self, subscription: u8, credit: u16) {
        let Some(state) = self.subscriptions.get_mut(&subscription) else {
            let code = Code::NO_SUBSCRIPTION;
            return self.send(&ServerFrame::CreditRefused { code, subscription });
        };
        state.reader.credit = state.reader.credit.saturating_add(credit.into());
        self.mark_ready(subscription);
    }

    pub(super) fn mark_ready(&mut self, id: u8) {
        if !self.ready.contains(&id) {
            self.ready.push_back(id);
        }
    }

    /// Whether chunks may differ from those of 0.5.0, which had only the selected single messages.
    pub(super) fn has_published_chunks(&self, cx: &StepContext<'_, '_>) -> bool {
        let is_new = || cx.env.topology.initial_version() >= SUB_BATCHES_SINCE;
        self.options.published_chunks.unwrap_or_else(is_new)
    }

    /// Serves the subscriptions in turn, one chunk at a time, while the outbox has space.
    pub(super) fn deliver(&mut self, cx: &mut StepContext<'_, '_>) {
        let has_sub_batches = self.handshake.reads_sub_batches && self.has_published_chunks(cx);
        let client = &mut self.client;
        let page_bytes = PAGE_BYTES_MAX.min(CONNECTION_BYTES / self.subscriptions.len().max(1));
        let frame_max = match self.handshake.frame_max {
            0 => usize::MAX,
            bytes => bytes as usize,
        };
        while client.is_open()
            && client.has_room()
            && !client.outbox.is_closed()
            && let Some(id) = self.ready.pop_front()
        {
            let Some(state) = self
                .subscriptions
                .get_mut(&id)
                .filter(|it| it.reader.credit > 0)
            else {
                continue;
            };
            if !state.reader.page.is_empty() && !state.check_lease(&mut client.endpoint, cx) {
                continue;
            }
            let shape = Shape {
                frame_max,
                millis_max: match state.membership {
                    Some(_) => MEMBER_CHUNK_MILLIS,
                    None => CHUNK_MILLIS,
                },
                has_sub_batches,
            };
            let reader = &mut state.reader;
            match reader.unpack_front(shape) {
                Ok(false) => {}
                // The filter may have left nothing, and another sub-batch may follow.
                Ok(true) => {
                    self.ready.push_front(id);
                    continue;
                }
                Err(corrupt) => {
                    let queue = state.queue.id;
                    self.remove_subscription(id, Code::PRECONDITION_FAILED, cx);
                    return self.close_for(queue, &corrupt, cx);
                }
            }
            if let count @ 1.. = reader.write_chunk(id, shape, client.out()) {
                let consumers = &mut self.channel.consumers;
                let queue = (reader.holder.0.id, QueueKind::Stream);
                consumers.count_deliveries(queue, Count::DeliverNoAck, count, 0);
                reader.request_end(&mut client.endpoint, cx);
            }
            if !reader.page.is_empty() {
                self.ready.push_back(id);
            } else if reader.credit > 0 {
                reader.request_page(page_bytes, &mut client.endpoint, cx);
            }
        }
    }
}
