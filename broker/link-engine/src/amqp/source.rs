//! The source of a link: starts and cancels its consumer, and settles its deliveries.
//!
//! Invariant: before the connection closes, the unacknowledged deliveries are returned with
//! `basic.nack`. A close alone would count as a failed delivery of each of them.

use warren_broker_model::definitions::arguments::age_millis;
use warren_broker_model::definitions::links::Uri;
use warren_cluster_core::broken;
use warren_cluster_core::ids::Instant;
use warren_protocol::methods::{BasicAck, BasicCancel, BasicConsume, BasicNack, BasicQos};
use warren_protocol::{FieldTable, FieldValue, Method, Properties, ShortStr, ShortString, Table};

use super::client::{Error, Event};
use super::connection::Connection;
use super::methods;
use super::mirror::Mirror;
use super::setup::{self, Setup};
use crate::context::{Context, Facts};
use crate::journal::Journal;
use crate::message::{Delivery, Message};
use crate::plan::Job;
use crate::position::{Relative, Start};

const OFFSET: &str = "x-stream-offset";
const FILTER: &str = "x-stream-filter";
const PRIORITY: &str = "x-priority";
const COUNT_MILLIS: u64 = 2000;
/// A source is silent if it has owed a response for this many times [`COUNT_MILLIS`].
const SILENT_PERIODS: u32 = 15;
/// A shovel repeats its binding after this many times [`COUNT_MILLIS`] without a delivery. The
/// broker does not report that the source exchange was deleted together with it.
const IDLE_PERIODS: u32 = 30;
/// How long a closing source waits for `basic.cancel-ok`.
const CANCEL_MILLIS: u64 = 1000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Consumer {
    Absent,
    /// The response to `basic.consume` has not arrived.
    Starting,
    Active,
    /// Deliveries can still arrive.
    Cancelling,
}

pub(crate) enum SourceEvent {
    Delivered(Delivery),
    /// See [`Event::Oversized`].
    Oversized(u64),
    /// A message cannot be converted, for this reason.
    Unreadable(String),
    /// The consumer was not started, because the source is a stream.
    FoundStream,
    /// The source seems to be a stream, but its broker does not say so.
    SuspectedStream,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Preparing,
    Ready,
    /// Waits for the last deliveries until this time, in order to return them.
    Returning(Instant),
}

pub(crate) struct Source {
    pub(crate) connection: Connection,
    pub(crate) consumer: Consumer,
    phase: Phase,
    setup: Setup,
    mirror: Option<Mirror>,
    tag: ShortString,
    /// The starting consumer has an argument that only streams refuse.
    is_probing: bool,
    /// The channel is opening again after the refused probe.
    is_reopening: bool,
    has_prefetch: bool,
    /// The channel may have unacknowledged deliveries.
    has_deliveries: bool,
    count_at: Instant,
    is_counting: bool,
    /// The periods since the last event in which a response was missing.
    silent_periods: u32,
    /// The periods since the last delivery in which the consumer was active and the queue empty.
    idle_periods: u32,
}

impl Source {
    pub(crate) fn new(uri: &Uri, (facts, journal): (&Facts, &Journal), now: Instant) -> Self {
        let (title, setup) = (facts.spec.title(), Setup::new(facts, journal));
        let tag = match &facts.job {
            Job::Shovel(shovel, _) => Some(shovel.consumer_tag.clone()),
            Job::Exchange(it, _) | Job::Queue(it, ..) => it.consumer_tag.clone(),
        };
        let tag = tag.filter(|it| !it.as_bytes().is_empty());
        Self {
            tag: tag.unwrap_or_else(|| ShortStr::truncated(&title).to_short_string()),
            connection: Connection::new(uri, title, facts.message_bytes_max, now),
            consumer: Consumer::Absent,
            phase: Phase::Preparing,
            mirror: match &facts.job {
                Job::Exchange(it, _) => Some(Mirror::new(setup.queue.clone(), it.max_hops)),
                Job::Shovel(..) | Job::Queue(..) => None,
            },
            setup,
            is_probing: false,
            is_reopening: false,
            has_prefetch: false,
            has_deliveries: false,
            count_at: now.plus_millis(COUNT_MILLIS),
            is_counting: false,
            silent_periods: 0,
            idle_periods: 0,
        }
    }

    pub(crate) fn is_preparing(&self) -> bool {
        self.phase == Phase::Preparing
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.phase == Phase::Ready
    }

    /// Declares what the consumer needs. Returns true when the source has become ready.
    pub(crate) fn prepare(
        &mut self,
        (facts, journal): (&mut Facts, &mut Journal),
        cx: &mut Context<'_>,
    ) -> Result<bool, Error> {
        let connection = &mut self.connection;
        if !self.setup.proceed(connection, (facts, journal), cx)? {
            return Ok(false);
        }
        if let Some(mirror) = &mut self.mirror
            && !mirror.proceed(connection, facts, cx)?
        {
            return Ok(false);
        }
        self.phase = Phase::Ready;
        Ok(true)
    }

    pub(crate) fn queue(&self) -> &ShortString {
        &self.setup.queue
    }

    pub(crate) fn has_generated_queue(&self) -> bool {
        setup::is_generated(self.queue())
    }

    pub(crate) fn uri(&self) -> &Uri {
        self.connection.client.uri()
    }

    /// The ready messages of the queue. `None` if the user may not see them.
    pub(crate) fn backlog(&self) -> Option<u32> {
        self.setup.backlog
    }

    /// Whether the broker stores the offset of a stream consumer with these arguments.
    pub(crate) fn stores_offset(&self, arguments: &FieldTable) -> bool {
        let is_wanted = arguments.get("x-stream-automatic-offset-tracking");
        is_wanted.and_then(FieldValue::as_bool) == Some(true) && !self.connection.client.is_rabbitmq
    }

    /// Whether a stream consumer with these arguments gets every offset. In RabbitMQ, the records
    /// of stored offsets take up offsets too.
    pub(crate) fn delivers_every_offset(&self, arguments: &FieldTable) -> bool {
        arguments.get(FILTER).is_none() && !self.connection.client.is_rabbitmq
    }

    /// The start of a stream consumer with these arguments, if it depends on the time.
    pub(crate) fn relative_start(arguments: &FieldTable) -> Option<Relative> {
        match arguments
            .get(OFFSET)
            .map_or(Some("next"), FieldValue::as_str)?
        {
            "next" => Some(Relative::Age(0)),
            "last" => Some(Relative::Last),
            age => age_millis(age).map(Relative::Age),
        }
    }

    /// Whether the broker sends heartbeats but no responses, for example without a queue leader.
    pub(crate) fn is_silent(&self) -> bool {
        self.silent_periods >= SILENT_PERIODS
    }

    /// Makes [`Self::next_event`] pause before a body of more than `bytes`.
    pub(crate) fn set_body_limit(&mut self, bytes: u64) {
        self.connection.client.body_limit = bytes;
    }

    /// Makes [`Self::next_event`] pause before every message that it has not begun to buffer.
    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        self.connection.client.is_paused = is_paused;
    }

    pub(crate) fn awaits_memory(&self) -> bool {
        self.connection.client.awaits_memory()
    }

    /// The full size of the body that is being buffered.
    pub(crate) fn arriving_bytes(&self) -> u64 {
        self.connection.client.arriving_bytes()
    }

    /// Reads all further deliveries of this connection without using memory for their bodies.
    pub(crate) fn discard_bodies(&mut self) {
        self.connection.client.discard_bodies();
    }

    pub(crate) fn offset_of(message: &Message) -> Option<u64> {
        let headers = Properties::from_raw(&message.properties).headers()?;
        let offset = headers.get(OFFSET.as_bytes()).ok()??.as_i64()?;
        offset.try_into().ok()
    }

    pub(crate) fn can_consume(&self) -> bool {
        self.is_ready() && self.consumer == Consumer::Absent && !self.is_reopening
    }

    /// Starts the consumer. With `probes`, a stream answers with [`SourceEvent::FoundStream`].
    pub(crate) fn consume(&mut self, job: &Job, (start, probes): (Start, bool), prefetch: u16) {
        let mut arguments = match job {
            Job::Shovel(shovel, _) => shovel.consumer_arguments.clone(),
            Job::Exchange(..) => FieldTable::new(),
            // The upstream's own consumers come first.
            Job::Queue(..) => FieldTable::new().with(PRIORITY, -1),
        };
        arguments = match start {
            Start::Configured => arguments,
            Start::First => arguments.with(OFFSET, "first"),
            Start::Offset(offset) => arguments.with(OFFSET, offset.cast_signed()),
            Start::Time(seconds) => arguments.with(OFFSET, FieldValue::Timestamp(seconds)),
        };
        // AMQP cannot ask for a queue's type. A queue ignores the default priority.
        self.is_probing = probes && arguments.get(PRIORITY).is_none();
        if self.is_probing {
            arguments = arguments.with(PRIORITY, 0);
        }
        let client = &mut self.connection.client;
        if !std::mem::replace(&mut self.has_prefetch, true) {
            client.send(&Method::BasicQos(BasicQos {
                prefetch_size: 0,
                prefetch_count: prefetch,
                global: false,
            }));
        }
        client.send(&Method::BasicConsume(BasicConsume {
            queue: self.setup.queue.as_short_str(),
            consumer_tag: self.tag.as_short_str(),
            no_local: false,
            no_ack: false,
            exclusive: false,
            nowait: false,
            arguments: Table::from_raw(&arguments.to_bytes()),
        }));
        self.consumer = Consumer::Starting;
    }

    pub(crate) fn cancel(&mut self) {
        if matches!(self.consumer, Consumer::Starting | Consumer::Active) {
            let cancel = BasicCancel {
                consumer_tag: self.tag.as_short_str(),
                nowait: false,
            };
            self.connection.send(&Method::BasicCancel(cancel));
            self.consumer = Consumer::Cancelling;
        }
    }

    pub(crate) fn acknowledge(&mut self, delivery_tag: u64, multiple: bool) {
        let ack = BasicAck {
            delivery_tag,
            multiple,
        };
        self.connection.send(&Method::BasicAck(ack));
    }

    /// The next event that has arrived already.
    pub(crate) fn next_event(&mut self) -> Result<Option<SourceEvent>, Error> {
        loop {
            let event = match self.connection.next_event() {
                Ok(None) => return Ok(None),
                Ok(Some(event)) => event,
                Err(error) => return self.failed(error).map(Some),
            };
            self.silent_periods = 0;
            match event {
                Event::Delivered(delivery) => {
                    self.idle_periods = 0;
                    return Ok(Some(SourceEvent::Delivered(delivery)));
                }
                Event::Oversized(bytes) => return Ok(Some(SourceEvent::Oversized(bytes))),
                Event::Declared(declared) => {
                    (self.setup.backlog, self.is_counting) = (Some(declared.messages), false);
                }
                Event::Consuming => {
                    (self.is_probing, self.has_deliveries) = (false, true);
                    if self.consumer == Consumer::Starting {
                        self.consumer = Consumer::Active;
                    }
                }
                Event::Cancelled => self.consumer = Consumer::Absent,
                Event::Ready => self.is_reopening = false,
                _ => {}
            }
        }
    }

    fn failed(&mut self, error: Error) -> Result<SourceEvent, Error> {
        self.consumer = Consumer::Absent;
        let Error::Channel { code, text } = &error else {
            return Err(error);
        };
        (self.has_prefetch, self.has_deliveries) = (false, false);
        (self.is_reopening, self.is_counting) = (true, false);
        let is_probe = std::mem::take(&mut self.is_probing) && *code == Error::PRECONDITION_FAILED;
        match is_probe && text.contains(PRIORITY) {
            true => Ok(SourceEvent::FoundStream),
            false => Err(error),
        }
    }

    /// Updates the backlog and the upstream's bindings. Returns true every few seconds.
    ///
    /// Counting the backlog keeps the queue from expiring. Without a consumer, that happens only
    /// with `keeps_queue`.
    pub(crate) fn tend(&mut self, facts: &Facts, keeps_queue: bool, cx: &mut Context<'_>) -> bool {
        if let Some(mirror) = &mut self.mirror {
            mirror.follow(&mut self.connection, facts, cx);
        }
        if !cx.is_due(self.count_at) {
            return false;
        }
        self.count_at = cx.after(COUNT_MILLIS);
        self.silent_periods += u32::from(self.is_counting || self.consumer == Consumer::Starting);
        let is_empty = !self.is_counting && self.backlog().is_none_or(|it| it == 0);
        self.idle_periods += u32::from(is_empty && self.consumer == Consumer::Active);
        if self.idle_periods >= IDLE_PERIODS {
            self.idle_periods = 0;
            if self.mirror.is_none() {
                self.setup.bind_again(&mut self.connection, facts);
            }
        }
        let may_count = self.consumer == Consumer::Active || (keeps_queue && self.can_consume());
        if may_count && self.backlog().is_some() && !self.is_counting {
            self.is_counting = true;
            let count = methods::find_queue(&self.setup.queue);
            self.connection.send(&count);
        }
        true
    }

    /// Returns the unacknowledged deliveries and closes. Returns true when it can be dropped.
    pub(crate) fn finish(&mut self, facts: &Facts, cx: &mut Context<'_>) -> bool {
        if self.connection.is_closing() {
            return self.connection.finish(cx);
        }
        let until = match self.phase {
            Phase::Returning(until) => until,
            Phase::Preparing | Phase::Ready => cx.after(CANCEL_MILLIS),
        };
        self.phase = Phase::Returning(until);
        self.discard_bodies();
        // Otherwise the broker would deliver the returned messages to this consumer again.
        self.cancel();
        while self.consumer != Consumer::Absent && !matches!(self.next_event(), Ok(None)) {}
        if self.consumer != Consumer::Absent && !cx.is_due(until) {
            return false;
        }
        // RabbitMQ's streams refuse a nack. Warren's queues accept a stream's consumer arguments,
        // so there the source may be a queue although the link expects a stream.
        let refuses_nack = facts.reads_stream && self.connection.client.is_rabbitmq;
        if self.has_deliveries && !refuses_nack && !broken!("link_closes_without_nack") {
            let nack = BasicNack {
                delivery_tag: 0,
                multiple: true,
                requeue: true,
            };
            self.connection.send(&Method::BasicNack(nack));
        }
        self.connection.finish(cx)
    }
}
