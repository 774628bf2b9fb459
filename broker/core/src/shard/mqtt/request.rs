//! The requests of MQTT connections to their stores, and the replies.

use bytes::{BufMut, Bytes, BytesMut};

use super::{Listing, Owner, Query, RetainedDelivery, UnsentRetained};
use crate::ids::{MessageId, QueueId, Token};
use crate::message::{MessageParts, native};

/// The maximum number of a session's QoS 2 publishes that wait for PUBREL. Connections enforce this
/// limit and the next three, so that a session fits into a chunk of a checkpoint.
pub const INCOMING_MAX: usize = 8192;
/// The maximum number of a session's incomplete QoS 2 deliveries.
pub const OUTGOING_MAX: usize = 1024;
/// The maximum number of a session's unacknowledged retained messages.
pub const RETAINED_MAX: usize = 60;
/// The maximum number of filters in [`UnsentRetained`].
pub const UNSENT_FILTERS_MAX: usize = 4096;
/// The cluster version from which leaders answer [`MqttRequest::Lifetimes`].
pub const LIFETIMES_SINCE: u32 = 6;
/// The difference between the clocks of healthy nodes (rule 12).
pub const SKEW_MILLIS: u64 = 500;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MqttInput {
    pub store: QueueId,
    pub owner: Owner,
    pub token: Token,
    pub request: MqttRequest,
}

/// A request can be repeated after a failover, so each is idempotent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MqttRequest {
    /// Makes the connection the session's owner. Answered by [`MqttReply::Connected`].
    Connect(ConnectRequest),
    /// Shows that the connection still exists. Answered only by [`MqttReply::Ended`].
    Watch,
    /// Reads the session's current state. Answered by [`MqttReply::Connected`].
    Describe,
    /// Gives the session its queue, which is then deleted when the session ends. A former owner
    /// may send this too, so that the queue that it has declared is not left behind.
    Adopt {
        queue: QueueId,
        client_id: Bytes,
    },
    Update(Vec<PacketStep>),
    /// Waits until the store has forwarded all messages of the client with this hash.
    Flush {
        publisher: u64,
    },
    /// Answered by [`MqttReply::NextId`].
    NextId,
    /// Asks whether a retained message of `size` encoded bytes is within the quota. Answered by
    /// [`MqttReply::Fits`].
    CheckQuota {
        topic: Bytes,
        size: u64,
    },
    /// Asks the queue of a subscription, instead of a store, when its messages from this id on
    /// expire. Answered by [`MqttReply::Lifetimes`]. It needs [`LIFETIMES_SINCE`].
    Lifetimes(MessageId),
    /// Reads the next retained messages whose topics follow `after`.
    ReadRetained {
        filter: Bytes,
        after: Bytes,
        /// See [`UnsentRetained::live_from`].
        live_from: Option<u64>,
    },
    Disconnect {
        publishes_will: bool,
        /// A [`SessionRecord`] with a new expiry, or no bytes.
        record: Bytes,
    },
    /// Deletes the will of an offline session, unless a connection with a newer ticket has set it.
    CancelWill {
        client_id: Bytes,
        ticket: u64,
    },
    /// An operator's query. Answered by [`MqttReply::Listing`].
    Inspect(Query),
    /// Disconnects a client for an operator, as if its connection were lost. The reply is
    /// [`EndReason::TakenOver`] if a connection with a newer ticket has taken the session.
    Evict {
        client_id: Bytes,
        ticket: u64,
        /// The session also ends, whatever its expiry interval.
        ends_session: bool,
    },
}

impl MqttRequest {
    /// Whether the request changes nothing, so that it can be dropped safely.
    pub(in crate::shard) fn is_query(&self) -> bool {
        matches!(
            self,
            Self::Describe
                | Self::NextId
                | Self::Lifetimes(_)
                | Self::CheckQuota { .. }
                | Self::Flush { .. }
                | Self::ReadRetained { .. }
                | Self::Inspect(_)
        )
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConnectRequest {
    /// The number from [`MqttReply::Ticket`]. With 0, the request only asks for a ticket.
    pub ticket: u64,
    pub clean_start: bool,
    /// The encoded [`SessionRecord`].
    pub record: Bytes,
    pub will: Option<Will>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Will {
    /// The seconds between the end of the connection and the will's publication.
    pub delay: u32,
    /// The message, encoded as [`MessageParts`] with an MQTT part.
    pub message: Bytes,
}

/// A step in the exchange with this packet id, or in a change of subscriptions. At QoS 1, only
/// retained messages have steps.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PacketStep {
    /// The client has sent PUBREL for its publish.
    Released(u16),
    /// The server is about to send this message of the session's queue, or one of another queue.
    Sending(u16, Option<MessageId>),
    /// The server is about to send a retained message.
    SendingRetained(RetainedDelivery),
    /// The client has sent PUBREC, so the message is removed from the queue.
    Received(u16),
    /// The client has sent PUBCOMP or PUBACK.
    Completed(u16),
    /// The connection is about to change the bindings of its queue (true), or has finished.
    Rebinding(bool),
    /// Replaces the session's unsent retained messages.
    Unsent(UnsentRetained),
    /// The retained messages for the filter with this hash are sent up to this topic.
    SentUpTo(u32, Box<[u8]>),
}

impl PacketStep {
    /// Whether the step only records that work is complete. If a crash loses it, the session's next
    /// connection repeats that work, so no packet waits for its commit.
    #[must_use]
    pub fn is_deferrable(&self) -> bool {
        match self {
            Self::Rebinding(has_begun) => !has_begun,
            Self::Unsent(it) => it.filters.is_empty(),
            _ => false,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MqttReply {
    /// The connection's place in the order of takeovers. Its node repeats the request with this
    /// number.
    Ticket(u64),
    Connected(Connected),
    Done,
    /// The connection does not own the session. Any request can get this reply.
    Ended(EndReason),
    /// The id of the store's next message.
    NextId(u64),
    /// Whether the retained message is within the quota.
    Fits(bool),
    /// The remaining milliseconds of consecutive ids, of which there is at least one. They are 0
    /// for a message that has expired or has left the queue.
    Lifetimes(Vec<u32>),
    /// A page of retained messages, which may be empty. `next` is the `after` of the next page.
    Retained {
        messages: Vec<Bytes>,
        next: Option<Bytes>,
    },
    Listing(Listing),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EndReason {
    TakenOver,
    /// The connection's node was unreachable for too long, or the session's queue was deleted.
    Lost,
    /// The session was refused because of the limit on sessions or a full disk.
    Full,
    /// An operator has disconnected the client or has ended its session.
    Evicted,
}

/// The state with which a connection begins.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Connected {
    pub is_present: bool,
    pub queue: Option<QueueId>,
    /// The QoS 2 publishes that wait for PUBREL.
    pub incoming: Vec<u16>,
    /// The incomplete QoS 2 deliveries, oldest first. One without a message continues with PUBREL.
    pub outgoing: Vec<(u16, Option<MessageId>)>,
    /// The retained messages to resend, oldest first.
    pub retained: Vec<RetainedDelivery>,
    pub unsent: UnsentRetained,
    /// An earlier connection's change of the queue's bindings may still commit.
    pub is_rebinding: bool,
    /// Messages of an earlier connection, such as its will, are still being forwarded.
    pub has_forwarded: bool,
}

/// The part of a session that is stored as a message, and is therefore in backups.
///
/// The routing key is the client id. Native part, little endian: tag u8, expiry u32, queue u64.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionRecord<'a> {
    pub client_id: &'a [u8],
    pub expiry: u32,
    /// The queue that had the session's name when the record was written.
    pub queue: Option<QueueId>,
}

impl<'a> SessionRecord<'a> {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut native = vec![native::MQTT_SESSION];
        native.put_u32_le(self.expiry);
        native.put_u64_le(self.queue.unwrap_or_default().0);
        let parts = MessageParts {
            routing_key: self.client_id,
            native: &native,
            ..MessageParts::default()
        };
        let mut out = BytesMut::new();
        parts.encode(&mut out);
        out.freeze()
    }

    /// Returns `None` for any other message.
    #[must_use]
    pub fn decode(message: &'a [u8]) -> Option<Self> {
        let parts = MessageParts::decode(message)?;
        let fields = parts.native.strip_prefix(&[native::MQTT_SESSION])?;
        let (expiry, queue) = fields.split_first_chunk()?;
        let queue = u64::from_le_bytes(queue.try_into().ok()?);
        Some(Self {
            client_id: parts.routing_key,
            expiry: u32::from_le_bytes(*expiry),
            queue: (queue != 0).then_some(QueueId(queue)),
        })
    }
}

/// A will from a backup, on its way to its session store.
///
/// The routing key is the client id, and the body is the will. Native part: tag u8, delay u32.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestoredWill<'a> {
    /// It is empty if the backup does not tell the client.
    pub client_id: &'a [u8],
    pub delay: u32,
    pub message: &'a [u8],
}

impl<'a> RestoredWill<'a> {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut native = vec![native::MQTT_RESTORED_WILL];
        native.put_u32_le(self.delay);
        let parts = MessageParts {
            routing_key: self.client_id,
            native: &native,
            body: self.message,
            ..MessageParts::default()
        };
        let mut out = BytesMut::new();
        parts.encode(&mut out);
        out.freeze()
    }

    /// Returns `None` for any other message.
    #[must_use]
    pub fn decode(message: &'a [u8]) -> Option<Self> {
        let parts = MessageParts::decode(message)?;
        let delay = parts.native.strip_prefix(&[native::MQTT_RESTORED_WILL])?;
        Some(Self {
            client_id: parts.routing_key,
            delay: u32::from_le_bytes(delay.try_into().ok()?),
            message: parts.body,
        })
    }
}
