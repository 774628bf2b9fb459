//! Gets messages one by one, settles them, and waits until the settlements are committed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use warren_broker_core::endpoint::internal::{Request, Response};
use warren_broker_core::shard::input::Verdict;
use warren_cluster::task::BoxFuture;
use warren_protocol::{ReplyCode, ShortString};

use super::driver::Driver;
use super::{Caller, Error, Message, permit, short};
use crate::broker::Broker;

/// How fetched messages are settled. This is RabbitMQ's `ackmode`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AckMode {
    /// They are requeued.
    Requeue,
    /// They are removed.
    Ack,
    /// They are requeued as failed deliveries.
    RejectAndRequeue,
    /// They are dead-lettered.
    Reject,
}

impl AckMode {
    pub const ALL: [Self; 4] = [
        Self::Requeue,
        Self::Ack,
        Self::RejectAndRequeue,
        Self::Reject,
    ];

    /// RabbitMQ's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Requeue => "ack_requeue_true",
            Self::Ack => "ack_requeue_false",
            Self::RejectAndRequeue => "reject_requeue_true",
            Self::Reject => "reject_requeue_false",
        }
    }

    fn verdict(self) -> Verdict {
        match self {
            Self::Requeue => Verdict::Requeue { failed: false },
            Self::Ack => Verdict::Ack,
            Self::RejectAndRequeue => Verdict::Requeue { failed: true },
            Self::Reject => Verdict::Reject,
        }
    }

    /// Whether messages leave their queue.
    pub fn removes(self) -> bool {
        matches!(self, Self::Ack | Self::Reject)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FetchedMessage {
    pub message: Message,
    pub redelivered: bool,
    /// The number of ready messages behind it.
    pub remaining: u32,
}

/// Takes messages out of a queue. Unsettled messages are requeued when it is dropped.
pub struct Getter {
    driver: Driver,
    queue: ShortString,
    /// The number of messages that it may still get.
    left: u64,
    /// The delivery tags of the last settled message and of the last fetched one.
    settled: u64,
    got: u64,
    _permit: OwnedSemaphorePermit,
}

impl Getter {
    /// The limits on how many messages one call holds and for how long, because consumers cannot
    /// get them meanwhile.
    pub const COUNT_MAX: u64 = 50_000;
    pub const HOLD_MAX: Duration = Duration::from_secs(120);

    /// Lets an operator get messages although the queue is paused or has a delivery rate.
    pub fn ignore_throttle(&mut self) {
        self.driver.session.begin_transfer();
    }

    /// Gets at most `count` messages, and no more than are ready at the first get.
    pub fn open<'a>(
        broker: &'a Arc<Broker>,
        caller: &'a Caller,
        queue: Bytes,
        count: u64,
    ) -> BoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            let queue = short("queue's name", &queue)?.to_short_string();
            if queue.as_bytes().is_empty() {
                let text = format!("no queue '' in vhost '{}'", caller.vhost);
                return Err(Error::refused(ReplyCode::NotFound, &text));
            }
            let permit = permit(broker, caller).await?;
            Ok(Self {
                driver: Driver::open(broker, caller, false)?,
                queue,
                left: count,
                settled: 0,
                got: 0,
                _permit: permit,
            })
        })
    }

    /// The number of fetched messages.
    pub fn got(&self) -> u64 {
        self.got
    }

    /// The maximum number of further messages.
    pub(super) fn left(&self) -> u64 {
        self.left
    }

    /// The maximum number of messages in total. It is 0 before the first get.
    pub(super) fn total(&self) -> u64 {
        if self.got == 0 {
            0
        } else {
            self.got + self.left
        }
    }

    pub fn fetch_next(&mut self) -> BoxFuture<'_, Result<Option<FetchedMessage>, Error>> {
        Box::pin(async move {
            if self.left == 0 {
                return Ok(None);
            }
            let queue = self.queue.clone();
            self.driver.submit(Request::Get { queue });
            // All replies may be ready immediately, and the thread has other tasks.
            tokio::task::coop::consume_budget().await;
            let Response::GetResult(Some(got)) = self.driver.response().await? else {
                // Unsettled messages may block the rest of their ordered groups.
                if self.settled == self.got {
                    self.left = 0;
                }
                return Ok(None);
            };
            self.left -= 1;
            if self.got == 0 {
                self.left = self.left.min(got.remaining);
            }
            self.got += 1;
            Ok(Some(FetchedMessage {
                message: Message {
                    exchange: got.exchange,
                    routing_key: got.routing_key,
                    properties: got.properties,
                    native: got.native,
                    body: got.body,
                },
                redelivered: got.redelivered,
                remaining: u32::try_from(got.remaining).unwrap_or(u32::MAX),
            }))
        })
    }

    /// Settles all fetched messages.
    pub fn settle(mut self, mode: AckMode) -> BoxFuture<'static, Result<(), Error>> {
        Box::pin(async move { self.settle_each(std::iter::repeat(mode)).await })
    }

    /// Settles the unsettled messages in the order in which they were fetched.
    pub(super) async fn settle_each(
        &mut self,
        modes: impl Iterator<Item = AckMode>,
    ) -> Result<(), Error> {
        if self.settled == self.got {
            return Ok(());
        }
        let verdicts = (self.settled + 1..=self.got).zip(modes.map(AckMode::verdict));
        self.driver.submit(Request::Settle(verdicts.collect()));
        self.settled = self.got;
        self.driver.response().await.map(drop)
    }
}
