//! A gateway: one connection that subscribes its users and acknowledges each of their messages.
//! After a failure it connects to another broker and declares everything again.

use std::convert::Infallible;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::BytesMut;
use warren_protocol::content::ContentHeader;
use warren_protocol::methods::BasicAck;
use warren_protocol::{Frame, FrameKind, Method};

use super::attempts::Attempts;
use super::ledger::{DIRECT, Ledger};
use super::shared::Shared;
use super::topology::{self, Users, WINDOW};
use crate::context::CHANNEL;
use crate::stamp::Stamp;

/// Runs until it is cancelled. `earlier` is the number of connections that it has already lost.
pub(super) async fn run(shared: Arc<Shared>, number: u32, earlier: usize) {
    let mut attempts = Attempts::new(number, shared.flags.common.uri.len(), earlier);
    loop {
        let Err(error) = serve(&shared, number, &mut attempts).await;
        shared.ledger().disconnected(number);
        shared.back_off(&mut attempts, error).await;
    }
}

async fn serve(shared: &Shared, number: u32, attempts: &mut Attempts) -> Result<Infallible> {
    let mut connection = shared.connect(attempts).await?;
    let users = topology::users_of(shared, number);
    let mut gateway = Gateway {
        shared,
        number,
        offline: users.len(),
        unsubscribed: users,
        online_since_ns: u64::MAX,
        delivery: Delivery::default(),
        body_start: Vec::new(),
    };
    for user in gateway.unsubscribed.by_ref().take(WINDOW) {
        topology::subscribe(shared, user, &mut connection.out);
    }
    loop {
        while !connection.transfer().await? {}
        let mut out = std::mem::take(&mut connection.out);
        {
            let mut ledger = shared.ledger();
            while let Some(frame) = connection.next_frame()? {
                gateway.handle(&frame, &mut ledger, &mut out)?;
            }
        }
        connection.out = out;
        // A socket that always has data must not starve the other gateways.
        tokio::task::yield_now().await;
    }
}

struct Gateway<'a> {
    shared: &'a Shared,
    number: u32,
    unsubscribed: Users,
    /// The number of users without a `basic.consume-ok`.
    offline: usize,
    online_since_ns: u64,
    delivery: Delivery,
    /// The stamp of the current delivery. The rest of the body is not kept.
    body_start: Vec<u8>,
}

#[derive(Default)]
struct Delivery {
    user: u32,
    tag: u64,
    redelivered: bool,
    bytes_left: u64,
}

impl Gateway<'_> {
    fn handle(&mut self, frame: &Frame<'_>, ledger: &mut Ledger, out: &mut BytesMut) -> Result<()> {
        let payload = frame.payload;
        self.delivery.bytes_left = match frame.kind {
            FrameKind::Heartbeat => return Ok(()),
            FrameKind::Method => return self.handle_method(payload, ledger, out),
            FrameKind::Header => ContentHeader::parse(payload)?.body_size,
            FrameKind::Body => {
                let wanted = Stamp::BYTES_WITH_RUN - self.body_start.len();
                self.body_start
                    .extend_from_slice(&payload[..wanted.min(payload.len())]);
                let left = self.delivery.bytes_left.checked_sub(payload.len() as u64);
                left.context("received a body that is longer than its header states")?
            }
        };
        if self.delivery.bytes_left == 0 {
            self.record_delivery(ledger);
            let ack = BasicAck {
                delivery_tag: self.delivery.tag,
                multiple: false,
            };
            ack.encode_frame(CHANNEL, out);
        }
        Ok(())
    }

    fn handle_method(
        &mut self,
        payload: &[u8],
        ledger: &mut Ledger,
        out: &mut BytesMut,
    ) -> Result<()> {
        match self.shared.method(payload)? {
            Method::BasicConsumeOk(_) if self.offline > 0 => {
                ledger.subscribed(self.number);
                self.offline -= 1;
                if let Some(user) = self.unsubscribed.next() {
                    topology::subscribe(self.shared, user, out);
                } else if self.offline == 0 {
                    self.online_since_ns = self.shared.clock.now();
                }
            }
            Method::BasicDeliver(deliver) => {
                let user = deliver.consumer_tag.as_str()?.parse::<u32>();
                self.delivery = Delivery {
                    user: user.context("received a delivery for an unknown consumer")?,
                    tag: deliver.delivery_tag,
                    redelivered: deliver.redelivered,
                    bytes_left: 0,
                };
                self.body_start.clear();
            }
            _ => {}
        }
        Ok(())
    }

    fn record_delivery(&self, ledger: &mut Ledger) {
        let Shared {
            gauge, clock, run, ..
        } = self.shared;
        gauge.received.add(1);
        gauge.redelivered.add(self.delivery.redelivered.into());
        let has_run = self.body_start.len() == Stamp::BYTES_WITH_RUN;
        let Some(stamp) = Stamp::read(&self.body_start, *run).filter(|_| has_run) else {
            gauge.foreign.add(1);
            return;
        };
        let is_first = ledger.received(self.delivery.user, stamp, self.delivery.redelivered);
        // The time that a gateway needs to return is reported separately.
        if is_first && stamp.stream == DIRECT && stamp.due_ns >= self.online_since_ns {
            gauge
                .latency()
                .record(clock.now().saturating_sub(stamp.due_ns));
        }
    }
}
