//! Receives from an AMQP 1.0 address.
//!
//! Invariants:
//! - The credit and the unsettled deliveries together never exceed the prefetch count.
//! - Before the connection closes, the unsettled deliveries are released. A close alone would count
//!   as a failed delivery of each of them.

use std::collections::BTreeMap;

use bytes::BytesMut;
use warren_broker_model::definitions::OwnQueue;
use warren_broker_model::definitions::links::Uri;
use warren_broker_model::message::amqp10::{Buffers, EXCHANGE, ROUTING_KEY};
use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;
use warren_protocol::amqp10::client::{self, Event, FRAME_BYTES_MAX, LinkSettings, Piece};
use warren_protocol::amqp10::{
    DecodeError, DeliveryState, Map, Performative, Role, Sections, Value, Writer, frame,
};
use warren_protocol::limits::BODY_BYTES_MAX;
use warren_protocol::{FieldValue, ShortString};

use super::Connection;
use crate::amqp::{self, Consumer, Error, SourceEvent};
use crate::context::{Context, Facts};
use crate::journal::Journal;
use crate::message::{Delivery, Message};
use crate::plan::Job;
use crate::position::Start;

const OFFSET_FILTER: &str = "rabbitmq:stream-offset-spec";
/// Warren and RabbitMQ offer this capability only on links from streams.
const STREAM_CAPABILITY: &str = "AMQP_FILTEX_PROP_V1_0";
/// The oldest version of RabbitMQ that is known to offer it.
const STREAM_CAPABILITY_SINCE: (u32, u32) = (4, 2);
/// How long a cancelled consumer waits for the broker to confirm that it has no credit.
const CANCEL_MILLIS: u64 = 1000;
const TRIM_MILLIS: u64 = 2000;
/// The bytes by which a message may exceed the limit for bodies.
const METADATA_BYTES: u64 = 256 * 1024;
/// More deliveries than any prefetch count allows.
const UNSETTLED_MAX: usize = 1 << 17;

pub(crate) struct Source {
    pub(crate) connection: Connection,
    pub(crate) consumer: Consumer,
    address: String,
    queue: ShortString,
    is_preparing: bool,
    is_finishing: bool,
    /// The link, once the broker has attached it.
    link: Option<u32>,
    prefetch: u16,
    cancelled_at: Option<Instant>,
    trim_at: Instant,
    inbox: Inbox,
    body_limit: u64,
    is_paused: bool,
    /// The source may be a stream that the link takes for a queue.
    probes: bool,
}

/// Joins frames into deliveries.
#[derive(Default)]
struct Inbox {
    /// The delivery id of each tag.
    unsettled: BTreeMap<u64, u32>,
    last_tag: u64,
    /// The bytes so far of a delivery whose last frame is missing.
    received: Option<u64>,
    partial: Vec<u8>,
    /// A larger delivery is not buffered.
    bytes_max: u64,
    buffers: Buffers,
}

impl Inbox {
    fn handle_piece(&mut self, piece: Piece<'_>) -> Option<SourceEvent> {
        let before = self.received.take();
        let bytes = before.unwrap_or(0) + piece.payload.len() as u64;
        if (before.is_some() || !piece.is_last) && bytes <= self.bytes_max {
            self.partial.extend_from_slice(piece.payload);
        }
        if !piece.is_last {
            self.received = Some(bytes);
            return None;
        }
        let joined = std::mem::take(&mut self.partial);
        if piece.is_aborted {
            return None;
        }
        self.last_tag += 1;
        self.unsettled.insert(self.last_tag, piece.delivery_id);
        if bytes > self.bytes_max {
            return Some(SourceEvent::Oversized(bytes));
        }
        Some(
            match self.convert(before.map_or(piece.payload, |_| &joined)) {
                Ok(delivery) => SourceEvent::Delivered(delivery),
                Err(error) => SourceEvent::Unreadable(error.to_string()),
            },
        )
    }

    fn convert(&mut self, payload: &[u8]) -> Result<Delivery, DecodeError> {
        let sections = Sections::scan(payload)?;
        let parts = self.buffers.fill(&sections)?;
        let name = |key| ShortString::try_from(sections.annotations.get(key)?.as_text()?).ok();
        Ok(Delivery {
            tag: self.last_tag,
            redelivered: !sections.header.first_acquirer,
            message: Message {
                exchange: name(EXCHANGE).unwrap_or_default(),
                routing_key: name(ROUTING_KEY).unwrap_or_default(),
                properties: parts.properties.to_vec(),
                native: parts.native.to_vec(),
                body: parts.body.to_vec(),
            },
        })
    }
}

/// The encoded filters that start a stream's consumer. They are empty without a start.
fn filters(job: &Job, start: Start) -> BytesMut {
    let configured = job
        .shovel()
        .and_then(|it| it.consumer_arguments.get("x-stream-offset"));
    let time = |seconds: u64| Value::Timestamp(seconds.cast_signed().saturating_mul(1000));
    let value = match (start, configured) {
        (Start::First, _) => Value::String(b"first"),
        (Start::Offset(offset), _) => Value::Ulong(offset),
        (Start::Time(seconds), _) | (_, Some(&FieldValue::Timestamp(seconds))) => time(seconds),
        (_, Some(FieldValue::LongStr(text))) => Value::String(text),
        (_, Some(number)) => Value::Ulong(number.as_i64().unwrap_or(0).max(0).unsigned_abs()),
        (_, None) => return BytesMut::new(),
    };
    Writer::collect(|writer| {
        writer.map(|it| {
            _ = it
                .symbol(OFFSET_FILTER)
                .described_by_name(OFFSET_FILTER)
                .value(value);
        });
    })
}

impl Source {
    pub(crate) fn new(uri: &Uri, (address, queue): (&str, &ShortString), facts: &Facts) -> Self {
        Self {
            connection: Connection::new(uri, facts),
            consumer: Consumer::Absent,
            address: address.to_owned(),
            queue: queue.clone(),
            is_preparing: true,
            is_finishing: false,
            link: None,
            prefetch: 0,
            cancelled_at: None,
            trim_at: Instant::default(),
            inbox: Inbox {
                bytes_max: facts.message_bytes_max.min(BODY_BYTES_MAX) + METADATA_BYTES,
                ..Inbox::default()
            },
            body_limit: u64::MAX,
            is_paused: false,
            probes: false,
        }
    }

    pub(crate) fn is_preparing(&self) -> bool {
        self.is_preparing && !self.is_finishing
    }

    pub(crate) fn is_ready(&self) -> bool {
        !self.is_preparing && !self.is_finishing
    }

    pub(crate) fn prepare(
        &mut self,
        (facts, _): (&mut Facts, &mut Journal),
        _: &mut Context<'_>,
    ) -> Result<bool, Error> {
        if self.uri().address.is_none() && OwnQueue::is_internal_name(self.queue.as_bytes()) {
            let text = format!("access to system queue '{}' is not allowed", self.queue);
            return Err(Error::Other(text));
        }
        self.is_preparing = !self.connection.log_in()?;
        facts.route.source_cluster = self
            .connection
            .client
            .cluster_name
            .clone()
            .unwrap_or_default();
        facts.route.source_uri = self.uri().to_string();
        Ok(!self.is_preparing)
    }

    pub(crate) fn queue(&self) -> &ShortString {
        &self.queue
    }

    pub(crate) fn uri(&self) -> &Uri {
        &self.connection.uri
    }

    pub(crate) fn set_body_limit(&mut self, bytes: u64) {
        self.body_limit = bytes;
    }

    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    pub(crate) fn awaits_memory(&self) -> bool {
        self.connection.wire.is_waiting
    }

    /// The size of a delivery is unknown until its last frame, so it counts as the largest size.
    pub(crate) fn arriving_bytes(&self) -> u64 {
        self.inbox.received.map_or(0, |_| self.inbox.bytes_max)
    }

    pub(crate) fn discard_bodies(&mut self) {
        (self.inbox.bytes_max, self.is_paused) = (0, false);
        self.connection.wire.is_waiting = false;
    }

    pub(crate) fn can_consume(&self) -> bool {
        self.is_ready() && self.consumer == Consumer::Absent
    }

    pub(crate) fn consume(&mut self, job: &Job, (start, probes): (Start, bool), prefetch: u16) {
        self.probes = probes;
        (self.prefetch, self.consumer) = (prefetch, Consumer::Active);
        // Only a stream needs a new link. Closing the link to a topic would end its subscription.
        if let Some(link) = self.link.take_if(|_| start != Start::Configured) {
            self.connection
                .client
                .detach(link, &mut self.connection.wire.output);
            (
                self.inbox.unsettled,
                self.inbox.received,
                self.inbox.partial,
            ) = Default::default();
        }
        if self.link.is_none() {
            self.connection.attach(&LinkSettings {
                role: Role::Receiver,
                address: &self.address,
                is_settled: false,
                filter: Map::parse(&filters(job, start)),
            });
            self.consumer = Consumer::Starting;
        }
    }

    pub(crate) fn cancel(&mut self) {
        if matches!(self.consumer, Consumer::Starting | Consumer::Active) {
            (self.consumer, self.cancelled_at) = (Consumer::Cancelling, None);
            if let Some(link) = self.link {
                self.connection
                    .client
                    .set_credit(link, 0, &mut self.connection.wire.output);
            }
        }
    }

    pub(crate) fn acknowledge(&mut self, tag: u64, multiple: bool) {
        self.settle(
            (if multiple { 0 } else { tag }, tag),
            DeliveryState::Accepted,
        );
    }

    /// Settles a range of tags, with one frame for each run of delivery ids.
    fn settle(&mut self, (from, to): (u64, u64), outcome: DeliveryState<'_>) {
        let settled = self.inbox.unsettled.extract_if(from..=to, |_, _| true);
        let mut ids = settled.map(|it| it.1).peekable();
        while let Some(first) = ids.next() {
            let mut last = first;
            while let Some(next) = ids.next_if(|it| last.checked_add(1) == Some(*it)) {
                last = next;
            }
            client::settle((first, last), outcome, &mut self.connection.wire.output);
        }
    }

    /// Whether the next frame begins a delivery for which the link has no memory.
    fn must_wait(&self) -> bool {
        let admits_all = !self.is_paused && self.body_limit >= self.inbox.bytes_max;
        if !admits_all
            && self.inbox.received.is_none()
            && let Ok(Some((frame, _))) = frame::parse(&self.connection.wire.input, FRAME_BYTES_MAX)
            && let Ok((Performative::Transfer(transfer), payload)) = Performative::parse(frame.body)
        {
            return self.is_paused || transfer.more || payload.len() as u64 > self.body_limit;
        }
        false
    }

    pub(crate) fn next_event(&mut self) -> Result<Option<SourceEvent>, Error> {
        loop {
            self.connection.wire.is_waiting = self.must_wait();
            self.connection.wire.admitted_bytes =
                self.inbox.received.map_or(0, |_| FRAME_BYTES_MAX as usize);
            if self.awaits_memory() {
                return self.connection.check().map(|()| None);
            }
            if self.inbox.unsettled.len() > UNSETTLED_MAX {
                return Err(Error::Other(
                    "the broker sends more than its credit allows".to_owned(),
                ));
            }
            let version = self.connection.client.rabbitmq_version;
            let taken = self.connection.read(|event| {
                if let Event::Attached(link, offered) = event {
                    self.link = Some(link);
                    if self.probes && version.is_some() && offered.contains(STREAM_CAPABILITY) {
                        // The link gets no credit until the shovel has chosen its start.
                        self.consumer = Consumer::Absent;
                        return Some(SourceEvent::FoundStream);
                    }
                }
                self.consumer = match (event, self.consumer) {
                    (Event::Transfer(piece), _) => return self.inbox.handle_piece(piece),
                    (Event::Attached(..), Consumer::Starting) => Consumer::Active,
                    (Event::Attached(..), _) => Consumer::Absent,
                    (Event::Flow(link), Consumer::Cancelling) if self.link == Some(link) => {
                        Consumer::Absent
                    }
                    (_, unchanged) => unchanged,
                };
                None
            });
            let Some(event) = taken.inspect_err(|_| self.consumer = Consumer::Absent)? else {
                return Ok(None);
            };
            if let Some(SourceEvent::Delivered(it)) = &event
                && std::mem::take(&mut self.probes)
                && version.is_some_and(|it| it < STREAM_CAPABILITY_SINCE)
                && amqp::Source::offset_of(&it.message).is_some()
            {
                // A message in a queue can have this annotation too, so it proves nothing.
                return Ok(Some(SourceEvent::SuspectedStream));
            }
            if event.is_some() {
                return Ok(event);
            }
        }
    }

    /// Grants credit. Returns true when it is time to free unused buffers.
    pub(crate) fn tend(&mut self, _: &Facts, _: bool, cx: &mut Context<'_>) -> bool {
        if let Some(link) = self.link {
            let Connection { client, wire, .. } = &mut self.connection;
            let free = u32::from(self.prefetch).saturating_sub(self.inbox.unsettled.len() as u32);
            if self.consumer == Consumer::Active && free > client.credit(link) {
                client.set_credit(link, free, &mut wire.output);
            }
            self.limit_cancel(cx);
        }
        if !cx.is_due(self.trim_at) {
            return false;
        }
        (self.trim_at, self.inbox.buffers) = (cx.after(TRIM_MILLIS), Buffers::default());
        true
    }

    fn limit_cancel(&mut self, cx: &mut Context<'_>) {
        if self.consumer == Consumer::Cancelling {
            let since = *self.cancelled_at.get_or_insert(cx.now.mono);
            if cx.is_due(since.plus_millis(CANCEL_MILLIS)) {
                self.consumer = Consumer::Absent;
                cx.repeat();
            }
        }
    }

    /// Releases unsettled deliveries and closes. Returns true when the source can be dropped.
    pub(crate) fn finish(&mut self, _: &Facts, cx: &mut Context<'_>) -> bool {
        self.is_finishing = true;
        if !self.connection.is_closing() {
            self.discard_bodies();
            self.cancel();
            while let Ok(Some(_)) = self.next_event() {}
            self.limit_cancel(cx);
            if self.consumer != Consumer::Absent {
                return false;
            }
            if !broken!("link_closes_without_release") {
                self.settle((0, u64::MAX), DeliveryState::Released);
            }
        }
        self.connection.finish(cx)
    }
}
