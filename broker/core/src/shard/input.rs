//! The inputs that only a shard's leader handles: consumers, credit, settlements and queries.
//!
//! Inputs are not replicated. If the result must be durable (a settle, a requeue or a close), the
//! leader proposes a command.

use bytes::Bytes;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::rows::Version;

use super::command::Target;
use super::stream::StreamInput;
use crate::definitions::DestinationKind;
use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};

/// The cluster version from which [`Input::List`] can request the contents of messages.
pub const BROWSING_SINCE: u32 = 3;
/// The cluster version from which a session can send [`Input::Pause`].
pub const PAUSES_SINCE: u32 = 4;

/// What a queue is asked to be, as far as its shard must know.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct QueueConfig {
    /// Deleted when its last consumer goes (only if it ever had one).
    pub auto_delete: bool,
    /// Limits, dead letters and the like, encoded as [`crate::definitions::QueueOptions`].
    pub options: Bytes,
    /// Of the definitions that they are made from: a leader that lags behind brings none back.
    pub version: Version,
    pub cluster_version: u32,
}

/// How much a consumer's session can take before it says that it has written some.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Window {
    pub messages: u32,
    pub bytes: u64,
}

impl Window {
    /// The window of a stream consumer, which requests its messages instead.
    pub const STREAM: Self = Self {
        messages: 0,
        bytes: 0,
    };

    /// Its messages, where a limit of `shared` is over the consumer too; 0 is none.
    #[must_use]
    pub fn most(self, shared: u16) -> u32 {
        match shared {
            0 => self.messages,
            shared => self.messages.min(u32::from(shared)),
        }
    }
}

/// A consumer that wants messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attach {
    pub holder: Holder,
    pub queue: QueueId,
    /// Settled as they are handed to the session.
    pub auto_ack: bool,
    pub exclusive: bool,
    /// `x-priority`: the highest with credit is served first.
    pub priority: i32,
    /// Messages out at once; 0 is no limit.
    pub prefetch: u32,
    /// Milliseconds that it may hold a message, in place of what its queue says; 0 is no limit.
    pub timeout: Option<u32>,
    pub window: Window,
    /// Names the answer.
    pub token: Token,
}

/// What becomes of messages that a consumer held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Acknowledged: gone.
    Ack,
    /// Back to its place, redelivered; a failed delivery (`reject`, a lost session) is counted.
    Requeue { failed: bool },
    /// Refused without requeue: dropped.
    Reject,
}

/// A run of messages of one holder, both ends included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settle {
    pub queue: QueueId,
    pub holder: Holder,
    pub first: MessageId,
    pub last: MessageId,
    pub verdict: Verdict,
}

/// Where a binding leads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recipient {
    pub kind: DestinationKind,
    pub name: Bytes,
}

/// An input of a queue shard's leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// Makes the queue if the shard does not have it. No answer; ordered before what follows.
    Create {
        queue: QueueId,
        config: QueueConfig,
    },
    /// As `Create`, but makes no queue: it may have been dropped since its row was read.
    Configure {
        queue: QueueId,
        config: QueueConfig,
    },
    /// Drops the queue whose definition is gone: its row has a tombstone. Consumers are cancelled.
    Drop {
        queue: QueueId,
    },
    /// A conditional delete, shard first: commits `close`, which decides it. Answered by
    /// [`super::effect::Reply::Closed`], `InUse`, `NotEmpty` or `NoQueue`.
    Close {
        queue: QueueId,
        if_unused: bool,
        if_empty: bool,
        asker: SessionId,
        token: Token,
    },
    /// Answered by [`super::effect::Effect::Attached`] or `Refused`.
    Attach(Attach),
    /// `basic.cancel`: no more messages; those that are out stay out. Answered by `Detached`
    /// after the last delivery.
    Detach {
        queue: QueueId,
        holder: Holder,
        token: Token,
    },
    /// The holder is gone: detached, and what it held goes back, counted as a failed delivery.
    /// Also ends a `basic.get` holder. No answer.
    Gone {
        queue: QueueId,
        holder: Holder,
    },
    /// The session has written this much of what it was handed.
    Credit {
        queue: QueueId,
        holder: Holder,
        messages: u32,
        bytes: u64,
    },
    Settle(Settle),
    /// Answered by [`super::effect::Effect::Settled`] once all settles before it from this
    /// session are committed in this shard (`tx.commit`).
    SettleBarrier {
        session: SessionId,
        token: Token,
    },
    /// Answered by [`super::effect::Effect::Got`].
    Get {
        queue: QueueId,
        holder: Holder,
        auto_ack: bool,
        token: Token,
    },
    /// Drops every ready message. Answered by `Reply::Purged` when committed.
    Purge {
        queue: QueueId,
        asker: SessionId,
        token: Token,
    },
    /// Some of what waits in the queue, which stays there. Answered by `Reply::Messages`.
    List {
        queue: QueueId,
        /// The first message that is wanted, and how many.
        from: MessageId,
        limit: u32,
        /// Requests the contents too, with at most this many bytes of each body.
        body_bytes: Option<u32>,
        asker: SessionId,
        token: Token,
    },
    /// Drops those of these messages that wait, and makes no dead letters of them. Answered as a
    /// purge is.
    Discard {
        queue: QueueId,
        messages: Vec<MessageId>,
        asker: SessionId,
        token: Token,
    },
    /// Answered by `Reply::Pending`. Needs cluster version 3.
    CountPending {
        queue: QueueId,
        asker: SessionId,
        token: Token,
    },
    /// Like `Count`, but counts only the consumers that can take a message now and whose priority
    /// is not negative. That excludes federation links. Needs cluster version 3.
    CountDemand {
        queue: QueueId,
        asker: SessionId,
        token: Token,
    },
    /// Answered by `Reply::Backup`. Needs cluster version 3.
    Backup {
        query: Box<super::backup::Query>,
        asker: SessionId,
        token: Token,
    },
    /// Answered by `Reply::Counts`.
    Count {
        queue: QueueId,
        asker: SessionId,
        token: Token,
    },
    /// What the queue has is to be copied to where a new binding leads. Answered by
    /// `Reply::Recalled` when it is there.
    Recall {
        queue: QueueId,
        to: Recipient,
        asker: SessionId,
        token: Token,
    },
    /// The session is gone: as `Gone` for every holder of it in this shard. No answer.
    SessionGone {
        session: SessionId,
    },
    /// Stops or resumes the deliveries to all consumers of a session. No answer.
    Pause {
        session: SessionId,
        is_paused: bool,
    },
    /// Where a dead message goes: nowhere without a queue. `head` as in the command.
    Post {
        queue: QueueId,
        message: MessageId,
        head: Bytes,
        to: Vec<(Target, Vec<QueueId>)>,
        /// Copies that are left out because of a cycle or, for a held message, a deleted queue.
        dropped: u32,
    },
    /// A dead message names a queue that may exist on `node` and is not known here yet.
    LookUp {
        queue: QueueId,
        message: MessageId,
        node: NodeId,
    },
    /// Nobody can say yet where a dead message goes.
    PutOff {
        queue: QueueId,
        message: MessageId,
        millis: u64,
    },
    /// Reads the timestamps of the oldest messages, for statistics. It never leaves the node.
    ReadHeads(Vec<QueueId>),
    /// What came of a batch of dead letters.
    Forwarded {
        batch: u32,
        stored: bool,
    },
    /// What the sessions of a node have and hold in this shard, for a leader that is new or was
    /// out of its sight: the first thing that it hears of that node (rule 7). What an earlier
    /// claim said, and this one does not, is gone.
    Claim(Claim),
    /// Answered by `Reply::Stream`. Needs cluster version 3.
    Stream(Box<StreamInput>),
}

/// All that a node's sessions have and hold in a shard.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Claim {
    pub node: NodeId,
    pub holders: Vec<ClaimedHolder>,
}

/// A consumer, or somebody who holds messages of a queue without being one any more.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClaimedHolder {
    pub queue: QueueId,
    pub holder: Holder,
    /// Its terms, with the window that is left, while it is a consumer.
    pub consumer: Option<Attach>,
    /// What it holds: runs of ids, both ends included, ascending.
    pub held: Vec<(u64, u64)>,
}

impl Input {
    /// The queue that it is about.
    pub(super) fn queue(&self) -> Option<QueueId> {
        match self {
            Self::Create { queue, .. }
            | Self::Configure { queue, .. }
            | Self::Drop { queue }
            | Self::Close { queue, .. }
            | Self::Detach { queue, .. }
            | Self::Gone { queue, .. }
            | Self::Credit { queue, .. }
            | Self::Get { queue, .. }
            | Self::Purge { queue, .. }
            | Self::List { queue, .. }
            | Self::Discard { queue, .. }
            | Self::Count { queue, .. }
            | Self::CountPending { queue, .. }
            | Self::CountDemand { queue, .. }
            | Self::Recall { queue, .. } => Some(*queue),
            Self::Attach(attach) => Some(attach.queue),
            Self::Stream(input) => Some(input.queue),
            Self::Settle(settle) => Some(settle.queue),
            Self::SettleBarrier { .. }
            | Self::Backup { .. }
            | Self::SessionGone { .. }
            | Self::Pause { .. }
            | Self::Post { .. }
            | Self::PutOff { .. }
            | Self::LookUp { .. }
            | Self::ReadHeads(_)
            | Self::Forwarded { .. }
            | Self::Claim(_) => None,
        }
    }

    /// The session that it comes from.
    pub(super) fn session(&self) -> Option<SessionId> {
        match self {
            Self::Create { .. }
            | Self::Configure { .. }
            | Self::Drop { .. }
            | Self::Post { .. }
            | Self::PutOff { .. }
            | Self::LookUp { .. }
            | Self::ReadHeads(_)
            | Self::Forwarded { .. }
            | Self::Claim(_) => None,
            Self::Attach(attach) => Some(attach.holder.session),
            Self::Stream(input) => Some(input.asker.session),
            Self::Settle(settle) => Some(settle.holder.session),
            Self::Detach { holder, .. }
            | Self::Gone { holder, .. }
            | Self::Credit { holder, .. }
            | Self::Get { holder, .. } => Some(holder.session),
            Self::Close { asker, .. }
            | Self::Purge { asker, .. }
            | Self::List { asker, .. }
            | Self::Discard { asker, .. }
            | Self::Count { asker, .. }
            | Self::CountPending { asker, .. }
            | Self::CountDemand { asker, .. }
            | Self::Backup { asker, .. }
            | Self::Recall { asker, .. } => Some(*asker),
            Self::SettleBarrier { session, .. }
            | Self::SessionGone { session }
            | Self::Pause { session, .. } => Some(*session),
        }
    }

    /// Whether it makes its session a holder.
    pub(super) fn is_of(&self, gone: SessionId) -> bool {
        match self {
            Self::Attach(attach) => attach.holder.session == gone,
            Self::Get { holder, .. } => holder.session == gone,
            _ => false,
        }
    }
}
