//! The effects that a shard's leader emits. Most go to one session, in order. The others are
//! handled by the leader's node.

use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;
use warren_cluster_core::ids::{NodeId, ShardId, Time};
use warren_cluster_core::rows::Version;

use super::command::WhenFull;
use super::mqtt::MqttReply;
use super::stream::StreamReply;
use crate::definitions::DeadLetterTarget;
use crate::ids::{MessageId, QueueId, SessionId, Token};
use crate::shard::input::Recipient;

pub use crate::shard::queue::dead::DeathReason;

/// A message that is delivered to a holder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delivered {
    pub id: MessageId,
    pub redelivered: bool,
    /// The lower 16 bits count the failed deliveries (`x-delivery-count`). In a quorum queue, the
    /// upper 16 bits count all earlier deliveries.
    pub delivery_count: u32,
    /// The message, encoded as [`crate::message::MessageParts`].
    pub message: Bytes,
}

/// The messages for one consumer. A single message, as in a broadcast, needs no allocation.
pub type DeliveredList = SmallVec<[Delivered; 1]>;
/// The rest of a [`DeliveredList`].
pub(crate) type DeliveredIter = smallvec::IntoIter<[Delivered; 1]>;

impl Delivered {
    /// The total size of these messages.
    pub(crate) fn bytes(messages: &[Self]) -> usize {
        messages.iter().map(|it| it.message.len()).sum()
    }
}

/// A dead message that the node is asked to route.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadMessage {
    pub shard: ShardId,
    pub queue: QueueId,
    pub id: MessageId,
    pub reason: DeathReason,
    pub time: Time,
    /// The message had arrived in its queue as a dead letter.
    pub was_dead_letter: bool,
    /// The first target is the one that the queue had when the message was dead-lettered. The next
    /// one applies if the first has no route.
    pub targets: Arc<[DeadLetterTarget]>,
    /// The nodes whose local definitions were fetched after the message was enqueued.
    pub looked_up: Vec<NodeId>,
    /// The message, encoded as [`crate::message::MessageParts`].
    pub message: Bytes,
}

/// A dead letter for some queues of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OutgoingDeadLetter {
    pub number: u64,
    pub queues: SmallVec<[QueueId; 1]>,
    /// Exchange, key and properties, encoded as [`crate::message::MessageParts`] without a body. If
    /// it starts with `SHORT_HEAD`, the node derives them from `message` instead.
    pub head: Bytes,
    /// The dead message.
    pub message: Bytes,
}

impl OutgoingDeadLetter {
    /// The start of a head that has only the facts of a first death (decision 0106). No message has
    /// this format number.
    pub(crate) const SHORT_HEAD: [u8; 4] = [0, 0, 0xff, 0xff];
    /// The start of a head whose route includes a recent-history exchange (decision 0042).
    pub(crate) const HISTORY_HEAD: [u8; 4] = [0, 0, 0xfe, 0xff];

    /// The approximate number of bytes that this head adds to the dead message.
    pub(crate) fn added_bytes(head: &[u8]) -> usize {
        match head.starts_with(&Self::SHORT_HEAD) {
            // The headers have about 256 fixed bytes, and repeat the names three times.
            true => 256 + 3 * head.len(),
            false => head.len(),
        }
    }
}

/// Why a consumer was not attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    NoQueue,
    /// The queue has an exclusive consumer, or has consumers and this one wants to be exclusive.
    ExclusiveUse,
}

/// A queued message, as operators see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WaitingMessage {
    pub id: MessageId,
    /// When the message is forwarded or redelivered, if it is delayed, held or waiting for a retry.
    pub due: Option<Time>,
    /// When the message was appended. Only streams know that.
    pub stored: Option<Time>,
    /// The size of the message's body.
    pub size: u64,
    /// The message's exchange and routing key. `None` if the message is corrupt on all nodes.
    pub names: Option<(Bytes, Bytes)>,
    /// The encoded message with its body truncated. Empty if it was not requested or is corrupt.
    pub content: Bytes,
}

/// A page of queued messages, in the order of their ids.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MessagePage {
    pub messages: Vec<WaitingMessage>,
    /// The first id of the next page. `None` on the last page.
    pub next: Option<MessageId>,
}

/// The response to a request.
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
    /// The queue no longer exists for publishers and consumers, and its row can be deleted.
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
    /// The exchange's recent history has been copied to the new binding.
    Recalled,
    Messages(Box<MessagePage>),
    Groups(Box<super::group_report::GroupReport>),
    Backup(Box<super::backup::Response>),
    Stream(Box<StreamReply>),
    Mqtt(Box<MqttReply>),
}

/// An output of a queue shard. Effects can be lost with the leader, so each can be requested again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Messages for the session's consumer with this number, in order.
    Deliver {
        session: SessionId,
        number: u32,
        queue: QueueId,
        messages: DeliveredList,
    },
    /// The response to `Get`. `ready` is the number of messages that remain.
    GetResult {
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
    /// No delivery to the consumer follows this effect.
    Detached {
        session: SessionId,
        token: Token,
    },
    /// The consumer's queue was deleted.
    Cancelled {
        session: SessionId,
        number: u32,
        queue: QueueId,
    },
    /// The holder has exceeded its timeout, which is given in milliseconds. Its messages were
    /// requeued.
    ConsumerTimeout {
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
        requester: SessionId,
        token: Token,
        reply: Reply,
    },
    /// A queue was closed. If `asked` is set, a client is deleting it, and otherwise it was unused.
    /// The node deletes the row of that queue id unless the client does, and then sends `Drop`.
    Closed {
        queue: QueueId,
        asked: bool,
    },
    /// The shard does not have the queue, so its tombstone can be deleted.
    Dropped {
        queue: QueueId,
    },
    /// Options were ignored because the shard knows newer definitions. The node sends the options
    /// of its queues again once it has this version.
    Outdated {
        version: Version,
    },
    /// Asks the node to route a dead message. Answered by [`super::input::Input::Route`],
    /// `PostponeRouting` or `LookUp`.
    RouteRequest(DeadMessage),
    /// Fetches the local definitions of a node. Answered by [`super::input::Input::Forwarded`].
    CatchUp {
        from: ShardId,
        node: NodeId,
        batch: u32,
    },
    /// Dead letters for a target shard, in order. Answered by [`super::input::Input::Forwarded`].
    DeadLetters {
        from: ShardId,
        to: ShardId,
        batch: u32,
        /// The batch was refused before, perhaps because its queues were deleted.
        again: bool,
        when_full: WhenFull,
        letters: Vec<OutgoingDeadLetter>,
    },
    /// Asks the node to copy these stored dead letters to the bindings that recent-history
    /// exchanges have gained since their routes. Answered by [`super::input::Input::Forwarded`].
    StoredInHistory {
        from: ShardId,
        batch: u32,
        letters: Vec<OutgoingDeadLetter>,
    },
    /// Copies of a queue's messages, in order. Answered by [`super::input::Input::Forwarded`].
    Copies {
        from: ShardId,
        batch: u32,
        queue: QueueId,
        /// The destination, and the session that has bound it.
        to: Box<(Recipient, SessionId)>,
        messages: Vec<Bytes>,
    },
}

impl Effect {
    /// The timeout of an [`Effect::ConsumerTimeout`] that a forced recovery has caused.
    pub(crate) const REVOKED: u64 = u64::MAX;
    /// The timeout of an [`Effect::ConsumerTimeout`] which only reports that a default limit has
    /// dropped messages. The consumer stays attached and keeps its deliveries.
    pub(crate) const OVERFLOWED: u64 = u64::MAX - 1;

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

    /// The session that receives the effect, if any.
    #[must_use]
    #[inline]
    pub fn session(&self) -> Option<SessionId> {
        match self {
            Self::Deliver { session, .. }
            | Self::GetResult { session, .. }
            | Self::Attached { session, .. }
            | Self::Refused { session, .. }
            | Self::Detached { session, .. }
            | Self::Cancelled { session, .. }
            | Self::ConsumerTimeout { session, .. }
            | Self::Settled { session, .. }
            | Self::Reply {
                requester: session, ..
            } => Some(*session),
            Self::Closed { .. }
            | Self::Dropped { .. }
            | Self::Outdated { .. }
            | Self::RouteRequest(_)
            | Self::CatchUp { .. }
            | Self::DeadLetters { .. }
            | Self::StoredInHistory { .. }
            | Self::Copies { .. } => None,
        }
    }
}
