//! A producer that publishes on schedule, in batches, and tracks confirms.
//!
//! Invariants:
//! - The number of unconfirmed messages never exceeds the confirm window.
//! - Sequence numbers are consecutive per target. A republished message keeps its number and
//!   scheduled time, and is sent before newer ones.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use warren_protocol::amqp10::client::{Client, Event as Frame};
use warren_protocol::amqp10::{DeliveryState, serial_distance};
use warren_protocol::hot::{self, Hot};
use warren_protocol::methods::{ChannelClose, ConfirmSelect};
use warren_protocol::mqtt::{Packet, Reason};
use warren_protocol::stream::ServerFrame;
use warren_protocol::{FrameKind, Method, Properties, ShortStr};

use super::batch::{Batch, Shape};
use super::check::Sent;
use super::client::{self, Connection};
use super::confirms::Confirms;
use super::context::{CHANNEL, Context, Control, Event, Phase};
use super::gauge::{Gauge, Totals};
use super::groups::BLANK_KEY;
use super::schedule::Schedule;
use super::stamp::{self, Stamp};
use super::uri::{Protocol, Uri};
use super::{amqp10, mqtt, stomp, stream_protocol};
use warren_platform::Timer;

/// The pause between two connection attempts.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

/// The time limit for closing the connection.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);

/// The time between two updates of the quota under `--max-queued`. Waking a producer for every
/// received message would make the load generator the bottleneck.
const TOP_UP_NS: u64 = 1_000_000;
/// Many producers top up less often, so that together they wake only once in this time.
const TOP_UP_NS_PER_PRODUCER: u64 = 200_000;

/// A producer's final record of its sent messages, by stream.
pub(super) type Ended = Vec<(u32, Sent)>;

#[derive(Debug)]
struct Publisher {
    context: Arc<Context>,
    control: Control,
    id: u32,
    first_stream: u32,
    /// The next sequence number of each stream.
    next: Vec<u64>,
    /// Messages taken from the schedule so far.
    taken: u64,
    share: Option<u64>,
    /// The limit on `taken` that `--max-queued` sets, and the time of its next update.
    quota: u64,
    top_up_ns: u64,
    schedule: Option<Schedule>,
    timer: Timer,
    confirms: Option<Confirms>,
    /// Messages to send again after a lost connection.
    resend: VecDeque<Stamp>,
    /// Messages that the broker has nacked. They are kept only for `--check`.
    nacked: Vec<Stamp>,
    random: u64,
    /// New messages in the batch that is being written.
    batch_new: u64,
    /// The next message, or the rest of the last one, waits for credit in AMQP 1.0.
    lacks_credit: bool,
}

/// Publishes until the producer has sent its share or the load ends.
///
/// # Errors
/// If the connection is lost, unless the producer may reconnect.
pub(super) async fn run(context: Arc<Context>, control: Control, id: u32) -> Result<Ended> {
    let mut publisher = Publisher::new(context, control, id)?;
    let (mut connection, mut batch) = publisher.connect(id).await?;
    publisher.control.notify(Event::Ready).await;
    while publisher.control.phase() == Phase::Setup {
        publisher.control.changed().await;
    }
    publisher.start();
    let mut attempt = id;
    while let Err(error) = publisher.publish(&mut connection, &mut batch).await {
        if !publisher.context.plan.reconnect {
            return Err(error);
        }
        publisher.connection_lost(&mut batch);
        drop(connection);
        (connection, batch) = loop {
            attempt += 1;
            if publisher.control.phase() == Phase::Stop {
                return Ok(publisher.end());
            }
            match publisher.connect(attempt).await {
                Ok(connected) => break connected,
                Err(_) => tokio::time::sleep(RECONNECT_PAUSE).await,
            }
        };
        publisher.gauge().reconnects.add(1);
    }
    publisher.control.notify(Event::Finished).await;
    // Without confirms, a slow broker may not have read all messages yet. Dropping the connection
    // would lose them, so the time limit begins only after the consumers have finished.
    tokio::select! {
        _ = close(connection) => {}
        () = publisher.control.after_stop(CLOSE_LIMIT) => {}
    }
    Ok(publisher.end())
}

async fn close(connection: Connection) -> Result<()> {
    match connection.protocol {
        Protocol::Amqp => close_amqp(connection).await,
        Protocol::Amqp10 => amqp10::close(connection).await,
        Protocol::Mqtt(_) => mqtt::close(connection).await,
        Protocol::Stomp => stomp::close(connection).await,
        Protocol::Stream => stream_protocol::close(connection).await,
    }
}

/// Closes the channel first, because a broker may drop a channel's unprocessed publishes when its
/// connection closes.
async fn close_amqp(mut connection: Connection) -> Result<()> {
    let close = ChannelClose {
        reply_code: 200,
        reply_text: ShortStr::from_static("bye"),
        class_id: 0,
        method_id: 0,
    };
    connection
        .call(CHANNEL, &Method::ChannelClose(close))
        .await?;
    connection.close().await
}

impl Publisher {
    fn new(context: Arc<Context>, control: Control, id: u32) -> Result<Self> {
        let plan = &context.plan;
        Ok(Self {
            id,
            control,
            // `Plan` has checked that all streams have a number.
            first_stream: plan.first_stream(id) as u32,
            next: vec![0; plan.targets(id).count()],
            taken: 0,
            share: plan.share(id),
            quota: u64::MAX,
            top_up_ns: 0,
            schedule: None,
            timer: Timer::new()?,
            confirms: plan.confirm.map(Confirms::new),
            resend: VecDeque::new(),
            nacked: Vec::new(),
            random: 0x9e37_79b9_7f4a_7c15 ^ u64::from(id) << 32 | 1,
            batch_new: 0,
            lacks_credit: false,
            context,
        })
    }

    async fn connect(&self, attempt: u32) -> Result<(Connection, Batch)> {
        let plan = &self.context.plan;
        let uri = plan.uri(attempt);
        match uri.protocol {
            Protocol::Amqp => self.connect_amqp(uri).await,
            Protocol::Amqp10 => amqp10::open_producer(plan, uri, self.id).await,
            Protocol::Mqtt(_) => mqtt::open_producer(plan, uri, self.id).await,
            Protocol::Stream => stream_protocol::open_producer(plan, uri, self.id).await,
            Protocol::Stomp => {
                let connection = stomp::open(uri, plan.options()).await?;
                Ok((connection, stomp::batch(plan, self.id)))
            }
        }
    }

    async fn connect_amqp(&self, uri: &Uri) -> Result<(Connection, Batch)> {
        let plan = &self.context.plan;
        let mut connection = self.context.connect(uri).await?;
        if plan.confirm.is_some() {
            let select = Method::ConfirmSelect(ConfirmSelect { nowait: false });
            connection.call(CHANNEL, &select).await?;
        }
        let mode = if plan.persistent { 2 } else { 1 };
        let mut properties = Properties::EMPTY.edit().delivery_mode(mode);
        if plan.groups.is_some() {
            properties = properties.app_id(ShortStr::from_static(BLANK_KEY));
        }
        let properties = properties.finish();
        let shape = Shape {
            exchange: plan.exchange(),
            mandatory: plan.mandatory,
            properties: &properties,
            body: &stamp::blank_body(plan.size, plan.run),
            frame_max: connection.frame_max,
        };
        let keys = plan.targets(self.id).map(|queue| plan.queue_name(queue));
        let batch = Batch::new(CHANNEL, keys, &shape)?.with_groups(plan.groups, &shape);
        Ok((connection, batch))
    }

    fn gauge(&self) -> &Gauge {
        self.context.producer_gauge(self.id)
    }

    /// Counts the batch's new messages as sent. If its connection was lost, they are sent again.
    fn count_batch(&mut self) {
        let messages = std::mem::take(&mut self.batch_new);
        self.gauge().sent.add(messages);
    }

    fn start(&mut self) {
        let plan = &self.context.plan;
        if let (Phase::Publish { start_ns }, Some(rate)) = (self.control.phase(), plan.rate) {
            self.schedule = Some(Schedule::new(start_ns, rate, self.id, plan.producers));
        }
    }

    /// Publishes until all messages are sent and confirmed, or the load stops.
    async fn publish(&mut self, connection: &mut Connection, batch: &mut Batch) -> Result<()> {
        loop {
            let phase = self.control.phase();
            let publishing = matches!(phase, Phase::Publish { .. });
            if batch.is_written() {
                let client = connection.amqp10.as_mut().map(|it| &mut it.client);
                self.next_batch(batch, client, publishing);
                if phase == Phase::Stop || (batch.is_written() && self.is_done(publishing)) {
                    return Ok(());
                }
            }
            let idle = batch.is_written();
            let written = batch.write(connection)?;
            let read = connection.fill()?;
            if read {
                self.read(connection)?;
            }
            if phase == Phase::Stop {
                return Ok(());
            }
            if read || (written && !idle) {
                // The other workers on this thread must get their turn.
                tokio::task::yield_now().await;
            } else {
                self.wait(connection, !written, publishing).await?;
            }
        }
    }

    /// Whether all messages have been sent and confirmed.
    fn is_done(&self, publishing: bool) -> bool {
        let all_taken = !publishing || self.share.is_some_and(|share| self.taken >= share);
        let confirmed = self
            .confirms
            .as_ref()
            .is_none_or(|all| all.outstanding() == 0);
        all_taken && confirmed && self.resend.is_empty() && !self.lacks_credit
    }

    /// Waits for the broker, the next message that is due, or the next phase.
    async fn wait(&mut self, connection: &Connection, write: bool, publish: bool) -> Result<()> {
        let due = if !publish || write || self.lacks_credit || !self.may_send() {
            None
        } else if self.taken >= self.quota {
            Some(self.top_up_ns)
        } else {
            self.schedule.as_ref().map(|it| it.due(self.taken))
        };
        let until = due.map_or(0, |due| due.saturating_sub(self.context.clock.now()));
        tokio::select! {
            biased;
            ready = connection.ready(write) => ready,
            waited = self.timer.wait(until), if due.is_some() => Ok(waited?),
            () = self.control.changed() => Ok(()),
        }
    }

    fn may_send(&self) -> bool {
        self.share.is_none_or(|share| self.taken < share)
            && self.confirms.as_ref().is_none_or(Confirms::has_capacity)
    }

    /// Counts the written batch, and fills the next one with the messages that may be sent now.
    fn next_batch(&mut self, batch: &mut Batch, mut client: Option<&mut Client>, publishing: bool) {
        batch.clear();
        self.count_batch();
        let now = self.context.clock.now();
        self.top_up(now);
        let has_entries = self.context.plan.protocol() == Protocol::Stream;
        self.lacks_credit = client.as_mut().is_some_and(|it| !batch.resume(it));
        while !batch.is_full() && self.confirms.as_ref().is_none_or(Confirms::has_capacity) {
            let stamp = match self.resend.pop_front() {
                Some(stamp) => stamp,
                None if publishing => match self.take(now) {
                    Some(stamp) => stamp,
                    None => break,
                },
                None => break,
            };
            let target = stamp.stream - self.first_stream;
            match &mut client {
                None if has_entries => batch.push_entry(target as u8, &stamp),
                None => batch.push(target as usize, &stamp),
                Some(client) if client.can_send(target) => {
                    batch.push_amqp10(client, target, &stamp);
                }
                Some(_) => {
                    self.lacks_credit = true;
                    return self.resend.push_front(stamp);
                }
            }
            if let Some(confirms) = &mut self.confirms {
                confirms.sent(stamp);
            }
        }
    }

    fn top_up(&mut self, now: u64) {
        let plan = &self.context.plan;
        if plan.max_queued.is_some() && now >= self.top_up_ns {
            let totals = Totals::of(self.context.gauges());
            let quota = plan.quota(self.id, totals.fresh, totals.nacked);
            self.quota = quota.unwrap_or(u64::MAX);
            self.top_up_ns =
                now + TOP_UP_NS.max(TOP_UP_NS_PER_PRODUCER * u64::from(plan.producers));
        }
    }

    /// The next new message, if it is due.
    #[inline]
    fn take(&mut self, now: u64) -> Option<Stamp> {
        if self.taken >= self.quota || self.share.is_some_and(|share| self.taken >= share) {
            return None;
        }
        let due_ns = match &self.schedule {
            Some(schedule) => Some(schedule.due(self.taken)).filter(|due| *due <= now)?,
            None => now,
        };
        let target = self.target();
        let sequence = self.next[target];
        self.next[target] += 1;
        self.taken += 1;
        self.batch_new += 1;
        Some(Stamp {
            resent: false,
            stream: self.first_stream + target as u32,
            sequence,
            due_ns,
        })
    }

    #[inline]
    fn target(&mut self) -> usize {
        let targets = self.next.len() as u64;
        if targets == 1 {
            return 0;
        }
        if !self.context.plan.random {
            return (self.taken % targets) as usize;
        }
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random % targets) as usize
    }

    /// Handles all complete frames that have been read.
    fn read(&mut self, connection: &mut Connection) -> Result<()> {
        let now = self.context.clock.now();
        match connection.protocol {
            Protocol::Amqp => self.read_amqp(connection, now),
            Protocol::Amqp10 => self.read_amqp10(connection, now),
            Protocol::Mqtt(_) => self.read_mqtt(connection, now),
            Protocol::Stomp => self.read_stomp(connection, now),
            Protocol::Stream => self.read_stream(connection, now),
        }
    }

    fn read_amqp10(&mut self, connection: &mut Connection, now: u64) -> Result<()> {
        amqp10::keep_alive(connection, now);
        amqp10::read(connection, |frame, _, _| {
            let (Frame::Outcome { first, last, state }, Some(confirms)) = (frame, &self.confirms)
            else {
                return Ok(());
            };
            // A delivery id is the lower half of the previous tag.
            let (oldest, next) = (confirms.first_tag(), confirms.next_tag());
            let tag = |id| next.min(oldest + u64::from(serial_distance((oldest - 1) as u32, id)));
            let tags = tag(first)..tag(last.wrapping_add(1));
            match state {
                Some(DeliveryState::Accepted) if tags.start == oldest && !tags.is_empty() => {
                    self.confirmed(tags.end - 1, true, now);
                }
                Some(DeliveryState::Accepted) => tags.for_each(|it| self.confirmed(it, false, now)),
                _ => tags.for_each(|it| self.refused(it, false)),
            }
            Ok(())
        })
    }

    fn read_mqtt(&mut self, connection: &mut Connection, now: u64) -> Result<()> {
        while let Some(packet) = mqtt::next(connection)? {
            let (Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubComp(ack)) = packet else {
                continue;
            };
            let first_tag = self.confirms.as_ref().map_or(1, Confirms::first_tag);
            let tag = mqtt::tag_of(ack.id, first_tag);
            if ack.reason == Reason::NO_MATCHING_SUBSCRIBERS {
                self.gauge().returned.add(1);
            }
            // At QoS 2, a message occupies the window until its PUBCOMP.
            if ack.reason.is_error() {
                self.refused(tag, false);
            } else if !matches!(packet, Packet::PubRec(_)) {
                self.confirmed(tag, false, now);
            }
        }
        Ok(())
    }

    fn read_stomp(&mut self, connection: &mut Connection, now: u64) -> Result<()> {
        while let Some(frame) = stomp::next(connection)? {
            self.confirmed(frame.number("receipt-id")?, false, now);
        }
        Ok(())
    }

    fn read_stream(&mut self, connection: &mut Connection, now: u64) -> Result<()> {
        while let Some((frame, _)) = stream_protocol::next(connection)? {
            match frame {
                ServerFrame::Confirm { ids, .. } => {
                    let oldest = self.confirms.as_ref().map_or(1, Confirms::first_tag);
                    let run = ids
                        .iter()
                        .zip(oldest..)
                        .take_while(|(id, tag)| **id == *tag)
                        .count();
                    if let Some(&last) = ids[..run].last() {
                        self.confirmed(last, true, now);
                    }
                    for &id in &ids[run..] {
                        self.confirmed(id, false, now);
                    }
                }
                ServerFrame::PublishError { errors, .. } => {
                    for (id, _) in errors {
                        self.refused(id, false);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn read_amqp(&mut self, connection: &mut Connection, now: u64) -> Result<()> {
        while let Some(frame) = connection.next_frame()? {
            if frame.kind != FrameKind::Method {
                continue; // heartbeats, and the content of what is returned
            }
            match hot::parse(frame.payload) {
                Some(Hot::Ack(ack)) => self.confirmed(ack.delivery_tag, ack.multiple, now),
                Some(Hot::Nack(nack)) => self.refused(nack.delivery_tag, nack.multiple),
                _ => self.other(&Method::parse(frame.payload)?)?,
            }
        }
        Ok(())
    }

    fn other(&self, method: &Method<'_>) -> Result<()> {
        if let Some(error) = client::refusal(method) {
            return Err(error);
        }
        match method {
            Method::BasicReturn(_) => self.gauge().returned.add(1),
            Method::ConnectionBlocked(_) => self.gauge().blocked.add(1),
            _ => {}
        }
        Ok(())
    }

    fn confirmed(&mut self, tag: u64, multiple: bool, now: u64) {
        let Some(confirms) = &mut self.confirms else {
            return;
        };
        let gauge = self.context.producer_gauge(self.id);
        let measured_from = self.context.measured_from_ns();
        let mut latency = gauge.confirm_latency();
        let mut count = 0;
        confirms.settle(tag, multiple, |stamp| {
            count += 1;
            if stamp.due_ns >= measured_from {
                latency.record(now.saturating_sub(stamp.due_ns));
            }
        });
        gauge.confirmed.add(count);
        gauge.last_ns.set(now);
    }

    fn refused(&mut self, tag: u64, multiple: bool) {
        let Some(confirms) = &mut self.confirms else {
            return;
        };
        let gauge = self.context.producer_gauge(self.id);
        let keep = self.context.plan.check;
        let nacked = &mut self.nacked;
        confirms.settle(tag, multiple, |stamp| {
            gauge.nacked.add(1);
            if keep {
                nacked.push(stamp);
            }
        });
    }

    /// Queues the unconfirmed messages to be sent again, before those that were already queued.
    fn connection_lost(&mut self, batch: &mut Batch) {
        batch.clear();
        self.count_batch();
        let Some(confirms) = &mut self.confirms else {
            return;
        };
        let mut again: VecDeque<Stamp> = confirms
            .take_unconfirmed()
            .map(|stamp| Stamp {
                resent: true,
                ..stamp
            })
            .collect();
        self.context
            .producer_gauge(self.id)
            .resent
            .add(again.len() as u64);
        again.append(&mut self.resend);
        self.resend = again;
    }

    fn end(mut self) -> Ended {
        self.count_batch();
        let outstanding = self
            .confirms
            .iter_mut()
            .flat_map(Confirms::take_unconfirmed);
        let mut unconfirmed: Vec<_> = outstanding
            .chain(self.resend.drain(..))
            .chain(self.nacked.drain(..))
            .map(|stamp| (stamp.stream, stamp.sequence))
            .collect();
        unconfirmed.sort_unstable();
        let mut streams: Ended = (self.first_stream..)
            .zip(&self.next)
            .map(|(stream, count)| {
                let sent = Sent {
                    count: *count,
                    unconfirmed: Vec::new(),
                };
                (stream, sent)
            })
            .collect();
        for (stream, sequence) in unconfirmed {
            let at = (stream - self.first_stream) as usize;
            streams[at].1.unconfirmed.push(sequence);
        }
        streams
    }
}
