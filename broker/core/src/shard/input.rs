//! The inputs that only a shard's leader handles: consumers, credit, settlements and queries.
//!
//! Inputs are not replicated. If the result must be durable (a settle, a requeue or a close), the
//! leader proposes a command.

use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::rows::Version;

use super::command::Target;
use super::group_report::GroupQuery;
use super::mqtt::MqttInput;
use super::stream::StreamInput;
use crate::definitions::DestinationKind;
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};

pub use super::queue::annotations::ANNOTATION_BYTES_MAX;

/// The cluster version from which a session can send [`Verdict::Withheld`] and
/// [`Verdict::TooLarge`].
pub const SET_ASIDE_SINCE: u32 = 6;

/// The part of a queue's definition that its shard needs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct QueueConfig {
    /// The queue is deleted when its last consumer leaves. It stays if it never had one.
    pub auto_delete: bool,
    /// Encoded as [`crate::definitions::QueueOptions`].
    pub options: Bytes,
    /// The version of the definitions that `options` come from. It keeps a lagging leader from
    /// restoring older options.
    pub version: Version,
    pub cluster_version: u32,
    /// An MQTT session will probably adopt the queue, in the entry that also creates it.
    pub awaits_adoption: bool,
}

/// The messages and bytes that a leader may send to a consumer before it needs more credit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Window {
    pub messages: u32,
    pub bytes: u64,
}

impl Window {
    /// The window with which a consumer starts.
    pub const DEFAULT: Self = Self {
        messages: 2048,
        bytes: 256 << 10,
    };

    /// The window of a stream consumer, which requests its messages instead.
    pub const STREAM: Self = Self {
        messages: 0,
        bytes: 0,
    };

    /// The message limit under a channel's shared prefetch limit, which is 0 if there is none.
    #[must_use]
    pub fn message_limit(self, shared: u16) -> u32 {
        match shared {
            0 => self.messages,
            shared => self.messages.min(u32::from(shared)),
        }
    }
}

/// A new consumer and its settings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attach {
    pub holder: Holder,
    pub queue: QueueId,
    /// Messages are settled when they are sent to the session.
    pub auto_ack: bool,
    pub exclusive: bool,
    /// `x-priority`. The consumer with the highest priority that has credit is served first.
    pub priority: i32,
    /// The maximum number of unacknowledged messages. 0 is no limit.
    pub prefetch: u32,
    /// The consumer's own timeout in milliseconds, which overrides the queue's. 0 is no limit.
    pub timeout: Option<u32>,
    pub window: Window,
    /// Identifies the response.
    pub token: Token,
}

/// How a holder settles its messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The messages are removed.
    Ack,
    /// The messages are redelivered. `failed` counts a failed delivery, as after `basic.reject`.
    Requeue { failed: bool },
    /// The client never got the messages, so they are requeued without a retry delay, and no
    /// delivery is counted.
    Unsent,
    /// Like `Unsent`, but the messages wait until this consumer has ended. Later ones pass them.
    Withheld,
    /// Like `Unsent`, but only another consumer gets the messages. They are dropped once all
    /// consumers have answered this.
    TooLarge,
    /// The messages are dropped or dead-lettered.
    Reject,
}

/// Settles a run of one holder's messages, including both ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settle {
    pub queue: QueueId,
    pub holder: Holder,
    pub first: MessageId,
    pub last: MessageId,
    pub verdict: Verdict,
}

impl Settle {
    /// Returning all remaining messages as unsent also stops their consumer. With a separate input
    /// for that, the next single active consumer could get newer messages first.
    #[inline]
    pub(crate) fn stops_consumer(&self) -> bool {
        self.verdict == Verdict::Unsent && self.last.0 == u64::MAX
    }
}

/// Adds headers to a delivered message, before its consumer requeues or rejects it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Annotate {
    pub queue: QueueId,
    pub holder: Holder,
    pub message: MessageId,
    /// The entries of a field table.
    pub headers: Bytes,
}

/// The destination of a binding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recipient {
    pub kind: DestinationKind,
    pub name: Bytes,
    /// Tells the bound queue from a later one of the same name.
    pub queue: Option<QueueId>,
    /// The version of the binding's row, which identifies its replay. It needs cluster version 6.
    pub binding: Option<Version>,
}

/// An input of a queue shard's leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// Creates the queue, unless the shard has it. It has no response, and later inputs wait for
    /// it.
    Create {
        queue: QueueId,
        config: QueueConfig,
    },
    /// Like `Create`, but only for an existing queue. The queue may have been dropped since its row
    /// was read.
    Configure {
        queue: QueueId,
        config: QueueConfig,
    },
    /// Drops a queue whose row has a tombstone, and cancels its consumers.
    Drop {
        queue: QueueId,
    },
    /// Decides a conditional delete by committing a close command (rule 1). Answered by
    /// [`super::effect::Reply::Closed`], `InUse`, `NotEmpty` or `NoQueue`.
    Close {
        queue: QueueId,
        if_unused: bool,
        if_empty: bool,
        requester: SessionId,
        token: Token,
    },
    /// Adds a consumer. Answered by [`super::effect::Effect::Attached`] or `Refused`.
    Attach(Attach),
    /// `basic.cancel`. The holder keeps its unacknowledged messages. Answered by `Detached`, after
    /// the last delivery.
    Detach {
        queue: QueueId,
        holder: Holder,
        token: Token,
    },
    /// Removes a consumer or a `basic.get` holder. Its messages are requeued as failed deliveries.
    /// It has no response.
    RemoveHolder {
        queue: QueueId,
        holder: Holder,
    },
    /// Extends a consumer's window by the deliveries that its session has written.
    Credit {
        queue: QueueId,
        holder: Holder,
        messages: u32,
        bytes: u64,
    },
    /// Delivers what a consumer's window allows, and then takes its message credit away. Answered
    /// by `Reply::Counts`, whose `ready` is 0 unless the window was too small, or by `NoQueue`.
    Drain {
        queue: QueueId,
        holder: Holder,
        token: Token,
    },
    /// It has no response.
    Annotate(Box<Annotate>),
    Settle(Settle),
    /// Answered by [`super::effect::Effect::Settled`] once all settles before it from this
    /// session are committed in this shard (`tx.commit`).
    SettleBarrier {
        session: SessionId,
        token: Token,
    },
    /// A `basic.get`. Answered by [`super::effect::Effect::GetResult`].
    Get {
        queue: QueueId,
        holder: Holder,
        auto_ack: bool,
        /// An operator's move takes the message, also from a queue that is paused or has a rate.
        ignores_throttle: bool,
        token: Token,
    },
    /// Drops every ready message. Answered by `Reply::Purged` when committed.
    Purge {
        queue: QueueId,
        requester: SessionId,
        token: Token,
    },
    /// Lists queued messages without consuming them. Answered by `Reply::Messages`.
    List {
        queue: QueueId,
        /// The first id to list, and the maximum number of messages.
        from: MessageId,
        limit: u32,
        /// Requests the contents too, with at most this many bytes of each body.
        body_bytes: Option<u32>,
        requester: SessionId,
        token: Token,
    },
    /// Lists the largest and blocked groups. Answered by `Reply::Groups`.
    Groups(GroupQuery),
    /// Drops these messages if they are queued, without dead-lettering them. Answered like a purge.
    Discard {
        queue: QueueId,
        messages: Vec<MessageId>,
        /// Another queue has confirmed copies of the messages, so they do not count as discarded.
        were_moved: bool,
        requester: SessionId,
        token: Token,
    },
    /// Counts a queue's pending dead letters. Answered by `Reply::Pending`.
    CountPending {
        queue: QueueId,
        requester: SessionId,
        token: Token,
    },
    /// Like `Count`, but counts only the consumers that can take a message now and whose priority
    /// is not negative. That excludes federation links. A limited backlog of blocked groups does
    /// not count as ready.
    CountDemand {
        queue: QueueId,
        requester: SessionId,
        token: Token,
    },
    /// A query of a backup or restore. Answered by `Reply::Backup`.
    Backup {
        query: Box<super::backup::Query>,
        requester: SessionId,
        token: Token,
    },
    /// Counts a queue's messages and consumers. Answered by `Reply::Counts`.
    Count {
        queue: QueueId,
        requester: SessionId,
        token: Token,
    },
    /// Copies the messages of a recent-history queue to the destination of a new binding. Answered
    /// by `Reply::Recalled` once they are stored.
    Recall {
        queue: QueueId,
        to: Recipient,
        requester: SessionId,
        token: Token,
    },
    /// Like `RemoveHolder`, for all holders of a session that has ended. It has no response.
    SessionEnded {
        session: SessionId,
    },
    /// Stops or resumes the deliveries to all consumers of a session. No answer.
    Pause {
        session: SessionId,
        is_paused: bool,
    },
    /// The route of a dead message. An empty route discards it. `head` is the message's new
    /// exchange, routing key and properties.
    Route {
        queue: QueueId,
        message: MessageId,
        head: Bytes,
        /// Messages that die together share their targets.
        to: Arc<[(Target, Vec<QueueId>)]>,
        /// Copies that are left out because of a cycle or, for a held message, a deleted queue.
        dropped: u32,
    },
    /// A dead message names a queue that may exist on `node` and is not known here yet.
    LookUp {
        queue: QueueId,
        message: MessageId,
        node: NodeId,
    },
    /// The node cannot route a dead message now. The leader requests the route again after
    /// `millis`.
    PostponeRouting {
        queue: QueueId,
        message: MessageId,
        millis: u64,
    },
    /// The vhost lacks the space for a dead message's copies. Only this queue's messages wait.
    AwaitSpace {
        queue: QueueId,
        message: MessageId,
    },
    /// Reads the timestamps of the oldest messages, for statistics. It never leaves the node.
    ReadHeads(Vec<QueueId>),
    /// The node sends the copies of this many messages in `parts` batches, which all have this
    /// number. Each of them is answered by `Forwarded`.
    Copying {
        batch: u32,
        parts: u32,
        messages: u32,
    },
    /// The outcome of a batch of dead letters or copies, or of a lookup.
    Forwarded {
        batch: u32,
        stored: bool,
    },
    /// A node's first input to a new leader, or to a leader that has declared it down (rule 7). It
    /// replaces the node's earlier claim.
    Claim(Claim),
    /// A request about a stream. Answered by `Reply::Stream`.
    Stream(Box<StreamInput>),
    /// A request to an MQTT store. Answered by `Reply::Mqtt`.
    Mqtt(Box<MqttInput>),
}

/// The consumers and unacknowledged messages of a node's sessions in one shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Claim {
    pub node: NodeId,
    pub holders: Vec<ClaimedHolder>,
}

/// A consumer, or a holder that only has unacknowledged messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClaimedHolder {
    pub queue: QueueId,
    pub holder: Holder,
    /// The consumer's settings with its remaining window, unless it is cancelled.
    pub consumer: Option<Attach>,
    /// The holder's unacknowledged messages, as ascending runs of ids that include both ends.
    pub held: Vec<(u64, u64)>,
}

impl Input {
    /// The queue that the input refers to.
    pub(super) fn queue(&self) -> Option<QueueId> {
        match self {
            Self::Create { queue, .. }
            | Self::Configure { queue, .. }
            | Self::Drop { queue }
            | Self::Close { queue, .. }
            | Self::Detach { queue, .. }
            | Self::RemoveHolder { queue, .. }
            | Self::Credit { queue, .. }
            | Self::Drain { queue, .. }
            | Self::Get { queue, .. }
            | Self::Purge { queue, .. }
            | Self::List { queue, .. }
            | Self::Discard { queue, .. }
            | Self::Count { queue, .. }
            | Self::CountPending { queue, .. }
            | Self::CountDemand { queue, .. }
            | Self::Recall { queue, .. } => Some(*queue),
            Self::Attach(attach) => Some(attach.queue),
            Self::Groups(query) => Some(query.queue),
            Self::Stream(input) => Some(input.queue),
            Self::Mqtt(input) => Some(input.store),
            Self::Settle(settle) => Some(settle.queue),
            Self::Annotate(input) => Some(input.queue),
            Self::SettleBarrier { .. }
            | Self::Backup { .. }
            | Self::SessionEnded { .. }
            | Self::Pause { .. }
            | Self::Route { .. }
            | Self::PostponeRouting { .. }
            | Self::AwaitSpace { .. }
            | Self::LookUp { .. }
            | Self::ReadHeads(_)
            | Self::Copying { .. }
            | Self::Forwarded { .. }
            | Self::Claim(_) => None,
        }
    }

    /// Whether the node has made the input for a leader on the same node.
    #[inline]
    pub(crate) fn is_of_node(&self) -> bool {
        matches!(
            self,
            Self::Create { .. }
                | Self::Configure { .. }
                | Self::Drop { .. }
                | Self::Route { .. }
                | Self::PostponeRouting { .. }
                | Self::AwaitSpace { .. }
                | Self::LookUp { .. }
                | Self::ReadHeads(_)
                | Self::Copying { .. }
                | Self::Forwarded { .. }
        )
    }

    /// The session that sent the input.
    pub(super) fn session(&self) -> Option<SessionId> {
        match self {
            Self::Create { .. }
            | Self::Configure { .. }
            | Self::Drop { .. }
            | Self::Route { .. }
            | Self::PostponeRouting { .. }
            | Self::AwaitSpace { .. }
            | Self::LookUp { .. }
            | Self::ReadHeads(_)
            | Self::Copying { .. }
            | Self::Forwarded { .. }
            | Self::Claim(_) => None,
            Self::Attach(attach) => Some(attach.holder.session),
            Self::Groups(query) => Some(query.requester),
            Self::Stream(input) => Some(input.requester.session),
            Self::Mqtt(input) => Some(input.owner.session),
            Self::Settle(settle) => Some(settle.holder.session),
            Self::Annotate(input) => Some(input.holder.session),
            Self::Detach { holder, .. }
            | Self::RemoveHolder { holder, .. }
            | Self::Credit { holder, .. }
            | Self::Drain { holder, .. }
            | Self::Get { holder, .. } => Some(holder.session),
            Self::Close { requester, .. }
            | Self::Purge { requester, .. }
            | Self::List { requester, .. }
            | Self::Discard { requester, .. }
            | Self::Count { requester, .. }
            | Self::CountPending { requester, .. }
            | Self::CountDemand { requester, .. }
            | Self::Backup { requester, .. }
            | Self::Recall { requester, .. } => Some(*requester),
            Self::SettleBarrier { session, .. }
            | Self::SessionEnded { session }
            | Self::Pause { session, .. } => Some(*session),
        }
    }

    /// Whether the input would make this session a holder.
    pub(super) fn is_of(&self, gone: SessionId) -> bool {
        match self {
            Self::Attach(attach) => attach.holder.session == gone,
            Self::Get { holder, .. } => holder.session == gone,
            _ => false,
        }
    }
}
