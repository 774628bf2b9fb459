//! The effects that a shard's leader emits. Most go to one session, in order. The others are
//! handled by the leader's node.

use bytes::Bytes;
use warren_cluster_core::ids::{NodeId, ShardId, Time};
use warren_cluster_core::rows::Version;

use super::command::WhenFull;
use super::stream::StreamReply;
use crate::definitions::DeadLetterTarget;
use crate::ids::{MessageId, QueueId, SessionId, Token};
use crate::shard::input::Recipient;

pub use crate::shard::queue::dead::DeathReason;

/// A message on its way to a holder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delivered {
    pub id: MessageId,
    pub redelivered: bool,
    /// Failed deliveries so far (`x-delivery-count`).
    /// Of quorum queues: how often it was out before, in the upper half.
    pub delivery_count: u32,
    /// Encoded as [`crate::message::MessageParts`].
    pub message: Bytes,
}

impl Delivered {
    /// The total size of these messages.
    pub(crate) fn bytes(messages: &[Self]) -> usize {
        messages.iter().map(|it| it.message.len()).sum()
    }
}

/// A message that died in its queue; somebody is to say where it goes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadMessage {
    pub shard: ShardId,
    pub queue: QueueId,
    pub id: MessageId,
    pub reason: DeathReason,
    pub time: Time,
    /// It had come as a dead letter.
    pub was_letter: bool,
    /// Where its letters go: where its queue sent them when it died. Where nobody takes them there,
    /// the next one holds.
    pub targets: Vec<DeadLetterTarget>,
    /// The nodes whose local definitions were fetched after the message was enqueued.
    pub looked_up: Vec<NodeId>,
    /// Encoded as [`crate::message::MessageParts`].
    pub message: Bytes,
}

/// A dead letter on its way to the queues of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OutgoingLetter {
    pub number: u64,
    pub queues: Box<[QueueId]>,
    /// Exchange, key and properties, encoded as [`crate::message::MessageParts`] without a body.
    pub head: Bytes,
    /// The dead message, of which the body goes.
    pub message: Bytes,
}

/// Why a consumer was not attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    NoQueue,
    /// The queue has an exclusive consumer, or has consumers and this one wants to be exclusive.
    ExclusiveUse,
}

/// A message that waits in its queue, as operators see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WaitingMessage {
    pub id: MessageId,
    /// When it goes on or out, where it waits for that: it is delayed, held, or rests.
    pub due: Option<Time>,
    /// When it was appended. Only streams know that.
    pub stored: Option<Time>,
    /// Bytes of its body.
    pub size: u64,
    /// Its exchange and its routing key; `None` where no node has it as it was published.
    pub names: Option<(Bytes, Bytes)>,
    /// The encoded message with its body truncated. Empty if it was not requested or is corrupt.
    pub content: Bytes,
}

/// Some of the messages that wait in a queue, in the order of their ids.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MessagePage {
    pub messages: Vec<WaitingMessage>,
    /// Where to look further; `None` when that was all.
    pub next: Option<MessageId>,
}

/// The answer to a question.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    NoQueue,
    Counts {
        ready: u64,
        unacked: u64,
        consumers: u32,
    },
    Purged {
        messages: u64,
    },
    /// The queue is closed: gone for publishers and consumers. Its row can be deleted.
    Closed {
        messages: u64,
    },
    /// The queue's pending dead letters and the bytes of their bodies.
    Pending {
        messages: u64,
        bytes: u64,
    },
    InUse,
    NotEmpty,
    /// What the queue has is where it was wanted.
    Recalled,
    Messages(Box<MessagePage>),
    Backup(Box<super::backup::Response>),
    Stream(Box<StreamReply>),
}

/// An effect of a queue shard. They may be lost with the leader; each can be asked for again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Messages for a consumer (`number` of the session's), in order.
    Deliver {
        session: SessionId,
        number: u32,
        queue: QueueId,
        messages: Vec<Delivered>,
    },
    /// The answer to `Get`: the message, if there was one, and how many are ready after it.
    Got {
        session: SessionId,
        token: Token,
        message: Option<Delivered>,
        ready: u64,
    },
    Attached {
        session: SessionId,
        token: Token,
    },
    Refused {
        session: SessionId,
        token: Token,
        refusal: Refusal,
    },
    /// No delivery to this consumer comes after it.
    Detached {
        session: SessionId,
        token: Token,
    },
    /// The queue is gone from under this consumer.
    Cancelled {
        session: SessionId,
        number: u32,
        queue: QueueId,
    },
    /// This consumer or getter held a message for longer than it may, which is so many
    /// milliseconds: what it held is others' now.
    Overdue {
        session: SessionId,
        number: u32,
        queue: QueueId,
        timeout: u64,
    },
    Settled {
        session: SessionId,
        token: Token,
    },
    Reply {
        asker: SessionId,
        token: Token,
        reply: Reply,
    },
    /// A queue is closed, because it is unused or because somebody `asked`: whoever drives the
    /// node deletes its row (conditional on the id) unless that one does; then it sends `Drop`.
    Closed {
        queue: QueueId,
        asked: bool,
    },
    /// The shard does not have the queue (any more): its tombstone can go.
    Dropped {
        queue: QueueId,
    },
    /// A queue was not given options, as the shard knows of newer definitions than they were made
    /// of: queues are to be told again by a node that has this version.
    Outdated {
        version: Version,
    },
    /// Answered by [`super::input::Input::Post`], `PutOff` or `LookUp`.
    Died(DeadMessage),
    /// Fetches the local definitions of a node. Answered by [`super::input::Input::Forwarded`].
    CatchUp {
        from: ShardId,
        node: NodeId,
        batch: u32,
    },
    /// Letters for another shard, in order. Answered by [`super::input::Input::Forwarded`].
    Letters {
        from: ShardId,
        to: ShardId,
        batch: u32,
        /// They were refused before: some of their queues may be gone.
        again: bool,
        when_full: WhenFull,
        letters: Vec<OutgoingLetter>,
    },
    /// Copies of a queue's messages, in order. Answered by [`super::input::Input::Forwarded`].
    Copies {
        from: ShardId,
        batch: u32,
        queue: QueueId,
        to: Box<Recipient>,
        messages: Vec<Bytes>,
    },
}

impl Effect {
    /// The timeout of an [`Effect::Overdue`] that a forced recovery has caused.
    pub(crate) const REVOKED: u64 = u64::MAX;

    /// The messages of an [`Effect::Deliver`]. Other effects have none.
    pub(super) fn deliveries(&self) -> &[Delivered] {
        match self {
            Self::Deliver { messages, .. } => messages,
            _ => &[],
        }
    }

    /// Whether both effects deliver the same contents, as those of a broadcast do.
    pub(super) fn repeats(&self, other: &Self) -> bool {
        let (ours, theirs) = (self.deliveries(), other.deliveries());
        let is_same = |(a, b): (&Delivered, &Delivered)| {
            std::ptr::eq(&a.message[..], &b.message[..]) || a.message == b.message
        };
        !ours.is_empty() && ours.len() == theirs.len() && ours.iter().zip(theirs).all(is_same)
    }

    /// The session that it goes to, if it goes to one.
    #[must_use]
    #[inline]
    pub fn session(&self) -> Option<SessionId> {
        match self {
            Self::Deliver { session, .. }
            | Self::Got { session, .. }
            | Self::Attached { session, .. }
            | Self::Refused { session, .. }
            | Self::Detached { session, .. }
            | Self::Cancelled { session, .. }
            | Self::Overdue { session, .. }
            | Self::Settled { session, .. }
            | Self::Reply { asker: session, .. } => Some(*session),
            Self::Closed { .. }
            | Self::Dropped { .. }
            | Self::Outdated { .. }
            | Self::Died(_)
            | Self::CatchUp { .. }
            | Self::Letters { .. }
            | Self::Copies { .. } => None,
        }
    }
}
