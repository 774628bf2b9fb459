//! Getting messages one by one, and settling them in a transaction, whose end says that the queue's
//! log has it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use warren_protocol::ReplyCode;
use warren_protocol::methods::{BasicAck, BasicGet, BasicNack, BasicReject, TxCommit, TxSelect};

use super::client::{CHANNEL, Client, Reply};
use super::{Caller, Error, Message, place, short};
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
    client: Client,
    queue: Bytes,
    /// Messages that may still be got.
    left: u64,
    /// Delivery tags: the last one that is settled, and the last one of all.
    settled: u64,
    got: u64,
    _place: OwnedSemaphorePermit,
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
        // To a session the empty name is that of the queue which it has declared last.
        if short("queue's name", &queue)?.is_empty() {
            let text = format!("no queue '' in vhost '{}'", caller.vhost);
            return Err(Error::refused(ReplyCode::NotFound, &text));
        }
        let place = place(broker, caller).await?;
        let mut client = Client::open(broker, caller, false)?;
        TxSelect.encode_frame(CHANNEL, &mut client.input);
        Ok(Self {
            client,
            queue,
            left: count,
            settled: 0,
            got: 0,
            _place: place,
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
        let get = BasicGet {
            queue: short("queue's name", &self.queue)?,
            no_ack: false,
        };
        get.encode_frame(CHANNEL, &mut self.client.input);
        // Replies may all be there at once, and the thread has other tasks.
        tokio::task::coop::consume_budget().await;
        let Reply::Got(got) = self.client.reply().await? else {
            self.left = 0;
            return Ok(None);
        };
        self.left -= 1;
        if self.got == 0 {
            self.left = self.left.min(got.remaining.into());
        }
        self.got += 1;
        Ok(Some(got))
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
        let out = &mut self.client.input;
        for (delivery_tag, mode) in (self.settled + 1..=self.got).zip(modes) {
            let (multiple, requeue) = (false, !mode.removes());
            match mode {
                AckMode::Ack => BasicAck {
                    delivery_tag,
                    multiple,
                }
                .encode_frame(CHANNEL, out),
                AckMode::Requeue => BasicNack {
                    delivery_tag,
                    multiple,
                    requeue,
                }
                .encode_frame(CHANNEL, out),
                AckMode::Reject | AckMode::RejectAndRequeue => BasicReject {
                    delivery_tag,
                    requeue,
                }
                .encode_frame(CHANNEL, out),
            }
        }
        self.settled = self.got;
        TxCommit.encode_frame(CHANNEL, out);
        self.client.reply().await.map(drop)
    }
}
