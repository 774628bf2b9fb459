//! Publishes numbered messages with lapin, and checks the numbers of deliveries.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_lite::StreamExt as _;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicPublishOptions};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Consumer};

const BODY_BYTES: usize = 1024;
/// One acknowledgement covers at most this many deliveries.
const ACK_EVERY: u64 = 100;
/// A broker that does not respond for this long fails the run.
const PATIENCE: Duration = Duration::from_secs(30);

/// Awaits a response of the broker, with a time limit. `what` names the response in errors.
pub(crate) async fn response<T>(
    what: &str,
    future: impl Future<Output = lapin::Result<T>>,
) -> Result<T> {
    let result = tokio::time::timeout(PATIENCE, future).await;
    let result = result.with_context(|| format!("waited {PATIENCE:?} for {what}"))?;
    result.with_context(|| format!("error while waiting for {what}"))
}

/// Publishes messages with consecutive numbers to one destination.
pub(crate) struct Sender {
    pub(crate) channel: Channel,
    pub(crate) exchange: String,
    pub(crate) routing_key: String,
    pub(crate) properties: BasicProperties,
    pub(crate) next: u64,
}

impl Sender {
    /// Publishes `count` messages. In confirm mode, it then waits for all their confirms.
    pub(crate) async fn send(&mut self, count: u64) -> Result<()> {
        let (mut body, mut confirms) = ([b'x'; BODY_BYTES], Vec::new());
        for _ in 0..count {
            body[..8].copy_from_slice(&self.next.to_be_bytes());
            self.next += 1;
            let publish = self.channel.basic_publish(
                self.exchange.as_str().into(),
                self.routing_key.as_str().into(),
                BasicPublishOptions::default(),
                &body,
                self.properties.clone(),
            );
            confirms.push(response("the broker to read a publish", publish).await?);
        }
        for confirm in confirms {
            let confirm = response("a confirm", confirm).await?;
            ensure!(!confirm.is_nack(), "the broker rejected a publish");
        }
        Ok(())
    }
}

/// A consumer that expects consecutive numbers. It needs a channel of its own, because it
/// acknowledges several deliveries at a time.
pub(crate) struct Receiver {
    channel: Channel,
    consumer: Consumer,
    queue: String,
    no_ack: bool,
    next: u64,
}

impl Receiver {
    /// `next` is the number of the first message in the queue.
    pub(crate) async fn new(
        channel: &Channel,
        queue: &str,
        no_ack: bool,
        next: u64,
    ) -> Result<Self> {
        let options = BasicConsumeOptions {
            no_ack,
            ..BasicConsumeOptions::default()
        };
        let consume =
            channel.basic_consume(queue.into(), "".into(), options, FieldTable::default());
        Ok(Self {
            channel: channel.clone(),
            consumer: response("basic.consume-ok", consume).await?,
            queue: queue.to_owned(),
            no_ack,
            next,
        })
    }

    /// Receives, checks and acknowledges `count` messages. Returns the last one.
    pub(crate) async fn receive(&mut self, count: u64) -> Result<Delivery> {
        for _ in 1..count {
            self.receive_one(self.next.is_multiple_of(ACK_EVERY))
                .await?;
        }
        self.receive_one(true).await
    }

    async fn receive_one(&mut self, acknowledge: bool) -> Result<Delivery> {
        let (queue, expected) = (&self.queue, self.next);
        let delivery = response("a delivery", self.consumer.try_next()).await;
        let delivery = delivery
            .and_then(|it| it.context("the broker cancelled the consumer"))
            .with_context(|| format!("message {expected} did not arrive from {queue}"))?;
        let body = Some(&delivery.data).filter(|body| body.len() == BODY_BYTES);
        let number = body.and_then(|body| body.first_chunk());
        let number =
            number.with_context(|| format!("{queue} delivered a body of the wrong size"))?;
        let number = u64::from_be_bytes(*number);
        ensure!(
            number == expected,
            "{queue} delivered message {number} instead of {expected}: a message was lost, \
             duplicated or reordered"
        );
        self.next += 1;
        if acknowledge && !self.no_ack {
            let options = BasicAckOptions { multiple: true };
            let ack = self.channel.basic_ack(delivery.delivery_tag, options);
            response("the broker to read an acknowledgement", ack).await?;
        }
        Ok(delivery)
    }

    pub(crate) async fn cancel(self) -> Result<()> {
        let cancel = self
            .channel
            .basic_cancel(self.consumer.tag(), Default::default());
        response("basic.cancel-ok", cancel).await
    }
}
