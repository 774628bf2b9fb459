//! A consumer that parses deliveries in place, and counts, checks and acknowledges them.
//!
//! Invariants:
//! - There is no allocation or copy per message.
//! - All messages of one read are acknowledged with one write.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use warren_protocol::methods::{BasicConsume, BasicDeliver, BasicQos};
use warren_protocol::{
    ContentHeader, FieldTable, FieldValue, Frame, FrameKind, Method, ShortStr, Table, hot,
};

use super::arguments::Ack;
use super::client::{self, Connection};
use super::context::{CHANNEL, Context, Control, Event, Phase};
use super::gauge::locked;
use super::histogram::Histogram;
use super::stamp::Stamp;

/// The pause between two connection attempts.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug)]
struct Consumer {
    context: Arc<Context>,
    control: Control,
    id: u32,
    /// The number of missing `basic.consume-ok` responses.
    starting: u32,
    /// The coordinator has been notified that this consumer is ready.
    has_reported_ready: bool,
}

/// The message that is being received.
#[derive(Debug, Clone, Copy, Default)]
struct Arriving {
    delivery_tag: u64,
    redelivered: bool,
    queue: u32,
    /// The content header has not arrived yet.
    header: bool,
    body_bytes: u64,
    /// The first body frame, which has the stamp, has been read.
    stamped: bool,
}

/// The delivery state of one connection.
#[derive(Debug)]
struct Reader<'a> {
    context: &'a Context,
    consumer: u32,
    arriving: Arriving,
    ack: Ack,
    /// The number of messages since the last `multiple` acknowledgement.
    unacked: u32,
    last_tag: u64,
    counts: Counts,
}

/// The counts of one read.
#[derive(Debug, Default)]
struct Counts {
    received: u64,
    fresh: u64,
    redelivered: u64,
    foreign: u64,
}

/// Consumes until the load stops.
///
/// # Errors
/// If the connection is lost, unless the consumer may reconnect.
pub(super) async fn run(context: Arc<Context>, control: Control, id: u32) -> Result<()> {
    let mut consumer = Consumer {
        context,
        control,
        id,
        starting: 0,
        has_reported_ready: false,
    };
    let mut attempt = id;
    loop {
        let error = match consumer.work(attempt).await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        if !(consumer.context.plan.reconnect && consumer.has_reported_ready) {
            return Err(error);
        }
        if consumer.control.phase() == Phase::Stop {
            return Ok(());
        }
        attempt += 1;
        tokio::time::sleep(RECONNECT_PAUSE).await;
    }
}

impl Consumer {
    /// Connects, consumes, closes.
    async fn work(&mut self, attempt: u32) -> Result<()> {
        let context = Arc::clone(&self.context);
        let mut connection = self.subscribe(attempt).await?;
        if self.has_reported_ready {
            context.consumer_gauge(self.id).reconnects.add(1);
        }
        let mut reader = Reader {
            context: &context,
            consumer: self.id,
            arriving: Arriving::default(),
            ack: context.plan.ack,
            unacked: 0,
            last_tag: 0,
            counts: Counts::default(),
        };
        while self.control.phase() != Phase::Stop {
            let read = connection.fill()?;
            if read {
                self.read(&mut connection, &mut reader)?;
            }
            let written = connection.flush()?;
            if self.starting == 0 && !self.has_reported_ready {
                self.has_reported_ready = true;
                self.control.notify(Event::Ready).await;
            }
            if read {
                tokio::task::yield_now().await;
                continue;
            }
            tokio::select! {
                biased;
                ready = connection.ready(!written) => ready?,
                () = self.control.changed() => {}
            }
        }
        reader.settle_rest(&mut connection);
        // The load is over, so a failed close changes nothing.
        let _ = tokio::time::timeout(Duration::from_secs(1), connection.close()).await;
        Ok(())
    }

    /// Connects, and starts a consumer on each of its queues.
    async fn subscribe(&mut self, attempt: u32) -> Result<Connection> {
        let plan = &self.context.plan;
        let mut connection = self.context.connect(plan.consumer_uri(attempt)).await?;
        if plan.prefetch > 0 {
            let qos = BasicQos {
                prefetch_size: 0,
                prefetch_count: plan.prefetch,
                // Quorum queues do not support a global prefetch, so the count applies per queue.
                global: false,
            };
            connection.call(CHANNEL, &Method::BasicQos(qos)).await?;
        }
        self.starting = 0;
        let arguments = plan
            .stream_offset
            .as_deref()
            .map_or_else(Vec::new, |offset| {
                let offset = offset
                    .parse()
                    .map_or_else(|_| offset.into(), FieldValue::Long);
                FieldTable::new().with("x-stream-offset", offset).to_bytes()
            });
        for queue in plan.sources(self.id) {
            let name = plan.consumed_name(queue);
            let tag = queue.to_string();
            let consume = BasicConsume {
                queue: ShortStr::new(name.as_bytes())?,
                consumer_tag: ShortStr::new(tag.as_bytes())?,
                no_local: false,
                no_ack: plan.ack == Ack::Auto,
                exclusive: false,
                nowait: false,
                arguments: Table::from_raw(&arguments),
            };
            connection.put(CHANNEL, &Method::BasicConsume(consume));
            self.starting += 1;
        }
        Ok(connection)
    }

    /// Handles all complete frames that have been read.
    fn read(&mut self, connection: &mut Connection, reader: &mut Reader<'_>) -> Result<()> {
        let context = Arc::clone(&self.context);
        let gauge = context.consumer_gauge(self.id);
        let now = context.clock.now();
        let mut latency = gauge.latency();
        let mut acks = std::mem::take(&mut connection.out);
        while let Some(frame) = connection.next_frame()? {
            match frame.kind {
                FrameKind::Method => match Method::parse(frame.payload)? {
                    Method::BasicDeliver(deliver) => reader.delivery(&deliver)?,
                    Method::BasicConsumeOk(_) => self.starting = self.starting.saturating_sub(1),
                    method => {
                        if let Some(error) = client::refusal(&method) {
                            return Err(error);
                        }
                    }
                },
                FrameKind::Header | FrameKind::Body => {
                    if reader.content(&frame, now, &mut latency)? {
                        reader.settle(&mut acks);
                    }
                }
                FrameKind::Heartbeat => {}
            }
        }
        connection.out = acks;
        let counts = std::mem::take(&mut reader.counts);
        gauge.received.add(counts.received);
        gauge.fresh.add(counts.fresh);
        gauge.redelivered.add(counts.redelivered);
        gauge.foreign.add(counts.foreign);
        if counts.received > 0 {
            gauge.last_ns.set(now);
        }
        Ok(())
    }
}

impl Reader<'_> {
    #[inline]
    fn delivery(&mut self, deliver: &BasicDeliver<'_>) -> Result<()> {
        let tag = deliver.consumer_tag.as_bytes();
        let digit = |sum: u32, digit: &u8| sum * 10 + u32::from(digit.wrapping_sub(b'0'));
        self.arriving = Arriving {
            delivery_tag: deliver.delivery_tag,
            redelivered: deliver.redelivered,
            // Each consumer tag is the number of its queue.
            queue: tag.iter().fold(0, digit),
            header: true,
            body_bytes: 0,
            stamped: false,
        };
        Ok(())
    }

    /// Handles a header or body frame. Returns whether the message is complete.
    #[inline]
    fn content(&mut self, frame: &Frame<'_>, now: u64, latency: &mut Histogram) -> Result<bool> {
        if frame.kind == FrameKind::Header {
            if !self.arriving.header {
                bail!("received a content header without basic.deliver");
            }
            self.arriving.header = false;
            self.arriving.body_bytes = ContentHeader::parse(frame.payload)?.body_size;
            if self.arriving.body_bytes == 0 {
                self.stamped(b"", now, latency);
            }
            return Ok(self.arriving.body_bytes == 0);
        }
        if !self.arriving.stamped {
            self.arriving.stamped = true;
            self.stamped(frame.payload, now, latency);
        }
        let bytes = frame.payload.len() as u64;
        let rest = self.arriving.body_bytes.checked_sub(bytes);
        self.arriving.body_bytes =
            rest.context("received a body that is longer than its header states")?;
        Ok(self.arriving.body_bytes == 0)
    }

    /// Counts and checks a message by the stamp at the start of its body.
    #[inline]
    fn stamped(&mut self, body: &[u8], now: u64, latency: &mut Histogram) {
        self.counts.received += 1;
        let redelivered = self.arriving.redelivered;
        self.counts.redelivered += u64::from(redelivered);
        let Some(stamp) = Stamp::read(body, self.context.plan.run) else {
            self.counts.foreign += u64::from(self.context.plan.size >= Stamp::BYTES);
            self.counts.fresh += u64::from(!redelivered);
            return;
        };
        if stamp.due_ns >= self.context.measured_from_ns() {
            latency.record(now.saturating_sub(stamp.due_ns));
        }
        let fresh = match self.context.check(self.arriving.queue) {
            Some(check) => locked(check).received(self.consumer, &stamp, redelivered),
            None => !redelivered,
        };
        self.counts.fresh += u64::from(fresh);
    }

    /// Acknowledges the message that has just been completed, as the `--ack` mode requires.
    #[inline]
    fn settle(&mut self, out: &mut bytes::BytesMut) {
        self.last_tag = self.arriving.delivery_tag;
        match self.ack {
            Ack::Auto => {}
            Ack::Each => hot::encode_ack(out, CHANNEL, self.last_tag, false),
            Ack::Multiple(count) => {
                self.unacked += 1;
                if self.unacked >= count {
                    self.unacked = 0;
                    hot::encode_ack(out, CHANNEL, self.last_tag, true);
                }
            }
        }
    }

    fn settle_rest(&mut self, connection: &mut Connection) {
        if self.unacked > 0 {
            hot::encode_ack(&mut connection.out, CHANNEL, self.last_tag, true);
        }
    }
}
