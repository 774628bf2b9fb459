//! Gets messages one by one, settles them, and waits until the settlements are committed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use warren_broker_core::endpoint::internal::{Request, Response};
use warren_broker_core::shard::input::Verdict;
use warren_protocol::{ReplyCode, ShortString};

use super::driver::Driver;
use super::{Caller, Error, Message, permit, short};
use crate::broker::Broker;

/// What becomes of messages that were got: RabbitMQ's `ackmode`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AckMode {
    /// They go back.
    Requeue,
    /// They are gone.
    Ack,
    /// They go back as failed deliveries.
    RejectAndRequeue,
    /// They become dead letters.
    Reject,
}

impl AckMode {
    pub const ALL: [Self; 4] = [
        Self::Requeue,
        Self::Ack,
        Self::RejectAndRequeue,
        Self::Reject,
    ];

    /// RabbitMQ's.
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
pub struct Got {
    pub message: Message,
    pub redelivered: bool,
    /// Messages that were ready behind it.
    pub remaining: u32,
}

/// Takes messages out of a queue. Those that are not settled go back when it is dropped.
pub struct Getter {
    driver: Driver,
    queue: ShortString,
    /// Messages that may still be got.
    left: u64,
    /// Delivery tags: the last one that is settled, and the last one of all.
    settled: u64,
    got: u64,
    _permit: OwnedSemaphorePermit,
}

impl Getter {
    /// Messages that one call may hold, and for how long: consumers do not get them meanwhile.
    pub const COUNT_MAX: u64 = 50_000;
    pub const HOLD_MAX: Duration = Duration::from_secs(120);

    /// For `count` messages at most, and no more than are ready when the first is got.
    pub async fn open(
        broker: &Arc<Broker>,
        caller: &Caller,
        queue: Bytes,
        count: u64,
    ) -> Result<Self, Error> {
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
    }

    /// How many it has got.
    pub fn got(&self) -> u64 {
        self.got
    }

    /// How many more it will get at most.
    pub(super) fn left(&self) -> u64 {
        self.left
    }

    /// How many it will have got in the end, at most; 0 before the first.
    pub(super) fn total(&self) -> u64 {
        if self.got == 0 {
            0
        } else {
            self.got + self.left
        }
    }

    pub async fn next(&mut self) -> Result<Option<Got>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        let queue = self.queue.clone();
        self.driver.submit(Request::Get { queue });
        // Replies may all be there at once, and the thread has other tasks.
        tokio::task::coop::consume_budget().await;
        let Response::Got(Some(got)) = self.driver.response().await? else {
            self.left = 0;
            return Ok(None);
        };
        self.left -= 1;
        if self.got == 0 {
            self.left = self.left.min(got.remaining);
        }
        self.got += 1;
        Ok(Some(Got {
            message: Message {
                exchange: got.exchange,
                routing_key: got.routing_key,
                properties: got.properties,
                body: got.body,
            },
            redelivered: got.redelivered,
            remaining: u32::try_from(got.remaining).unwrap_or(u32::MAX),
        }))
    }

    /// Settles all that was got.
    pub async fn settle(mut self, mode: AckMode) -> Result<(), Error> {
        self.settle_each(std::iter::repeat(mode)).await
    }

    /// Settles what is not yet, in the order in which it was got.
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
