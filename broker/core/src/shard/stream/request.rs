//! The requests that sessions and operators send about a stream, and their answers.
//!
//! Invariant: every request is answered, and repeating a request is harmless.

use std::sync::Arc;

use bytes::Bytes;
use warren_cluster_core::ids::Time;
use warren_protocol::Properties;

use super::run::Run;
use crate::ids::{QueueId, SessionId, Token};
use crate::message::filter::{Evaluation, Expression};
use crate::message::{FILTER_VALUE, MessageParts};
use crate::shard::effect::{Effect, Reply};
use crate::shard::queue::stream_clients::Role;

/// The receiver of an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Requester {
    pub session: SessionId,
    pub token: Token,
    /// The holder number of the consumer, or 0.
    pub consumer: u32,
}

/// A request with its stream and its sender.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamInput {
    pub queue: QueueId,
    pub requester: Requester,
    pub request: StreamRequest,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StreamRequest {
    /// Finds the position of a new consumer. The offset stored under `name` takes precedence, and
    /// is created if it is missing. Answered by `Position` or `TooManyOffsets`.
    Seek { start: Start, name: Option<Bytes> },
    /// Requests a page of messages. Answered by `Page`, `Runs`, `Elsewhere` or `Corrupt`.
    Read(Read),
    /// Stores or deletes a named offset. Answered by `Stored` or `TooManyOffsets`.
    Store { name: Bytes, offset: Option<u64> },
    /// Requests the stream's size and stored offsets. Answered by `Summary`.
    Describe,
    /// Requests a stored offset. Answered by `Number`. This request and the following ones need
    /// cluster version 5.
    QueryOffset(Bytes),
    /// Requests a producer's highest publishing id. A new name is registered, but only into the
    /// first half of the table. Answered by `Number` or `TooManyProducers`.
    QuerySequence(Bytes),
    /// Registers a producer, with `last` as its highest id if it is new. Answered by `Number`
    /// or `TooManyProducers`.
    RaiseSequence { name: Bytes, last: Option<u64> },
    /// Waits for the deletion of the stream. Answered by `Unchanged` after a minute.
    Watch,
    /// Joins a group if necessary, and waits for a new role. The consumer must be attached.
    /// Answered by `Role`, `Unchanged` or `TooManyMembers`.
    AwaitRole(Membership),
    /// Requests the highest publishing id of each producer. Answered by `Sequences`.
    ListSequences,
}

/// A consumer's view of its place in a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    pub group: Bytes,
    /// The position of the stream in its super stream, or 0. The group's first member sets it.
    pub partition: u32,
    /// The role that the consumer has assumed. `SteppingDown` reports that it has stopped.
    /// `Outside` requests the current role.
    pub known: Role,
}

/// The value of `x-stream-offset`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// This offset, or the oldest retained message if that is later.
    Offset(u64),
    /// The batch that was published last.
    Last,
    Next,
    Time(Time),
    /// This many milliseconds before now.
    Age(u64),
}

/// A position in a stream. It is valid on every replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Position {
    pub offset: u64,
    /// Messages that were stored before this time are skipped.
    pub not_before: Time,
    /// The id of the block that contains `offset`, and the byte at which that message begins.
    pub(super) hint: (u64, u32),
}

/// The replica that serves a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    /// This node's replica if it is up to date, and otherwise the leader.
    Nearest,
    Leader,
    /// The leader, which answers with an empty page instead of waiting at the end of the stream.
    LeaderNow,
}

/// A request for the next messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Read {
    pub from: Position,
    /// The page ends at this number of messages, or once it has this many bytes. Its last sub-batch
    /// can exceed both. A read of no messages is answered immediately.
    pub messages: u32,
    pub bytes: u32,
    pub filter: Option<Arc<Filter>>,
    pub source: Source,
    /// Allows the answer `Runs`, which ignores `messages` and can exceed `bytes` by one block.
    pub accepts_runs: bool,
}

/// Selects messages by their `x-stream-filter-value` header, and by an expression.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Filter {
    /// The filter values, sorted. If there are none, only the expression applies.
    pub(super) values: Vec<Bytes>,
    pub(super) matches_unfiltered: bool,
    /// The page also has the messages between two matches that were stored together.
    pub(super) fills_gaps: bool,
    pub(super) expression: Option<Expression>,
}

/// An answer with the consumer that asked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamReply {
    pub consumer: u32,
    pub answer: StreamAnswer,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StreamAnswer {
    /// The stream was deleted. Any request can get this answer.
    Gone,
    Position(Position),
    /// A page of messages. It is empty if the filter matched nothing, or if no message arrived for
    /// some seconds.
    Page {
        entries: Vec<Entry>,
        next: Position,
    },
    /// A page that ends with a block, and whose messages the replica has not examined.
    Runs {
        runs: Vec<Run>,
        next: Position,
    },
    /// The replica cannot serve the read now. The next read goes to the leader.
    Elsewhere,
    /// No reachable replica has an intact copy of these offsets.
    Corrupt {
        first: u64,
        last: u64,
    },
    Stored,
    TooManyOffsets,
    Summary(Summary),
    Number(Option<u64>),
    Sequences(Vec<(Bytes, u64)>),
    Role(Role),
    TooManyMembers,
    TooManyProducers,
    /// The request has stopped waiting, and can be repeated.
    Unchanged,
}

/// A message of a stream, or a stored sub-batch. A sub-batch can begin before the requested offset,
/// and no filter has been applied to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub offset: u64,
    /// When the message was stored.
    pub time: Time,
    /// Encoded as [`MessageParts`]. It shares the buffer of its whole block.
    pub message: Bytes,
}

/// A stream as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    pub first: u64,
    pub next: u64,
    pub bytes: u64,
    pub offsets: Vec<ConsumerOffset>,
}

/// The stored offset of a named consumer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConsumerOffset {
    pub name: Bytes,
    /// The offset at which the consumer continues.
    pub offset: u64,
    /// The number of retained messages from that offset on.
    pub lag: u64,
}

impl Requester {
    pub(super) fn answer(self, answer: StreamAnswer) -> Effect {
        let consumer = self.consumer;
        Effect::Reply {
            requester: self.session,
            token: self.token,
            reply: Reply::Stream(Box::new(StreamReply { consumer, answer })),
        }
    }
}

impl StreamInput {
    /// Whether this node's replica may serve the request, even as a follower.
    #[must_use]
    pub fn is_local_read(&self) -> bool {
        matches!(&self.request, StreamRequest::Read(read) if read.source == Source::Nearest)
    }
}

impl Source {
    /// The source of the read that follows a page. A replica that returns no messages may lag
    /// without knowing it, so the next read goes to the leader.
    pub(crate) fn after_page(self, has_advanced: bool) -> Self {
        match (self, has_advanced) {
            (Self::Nearest, false) | (Self::LeaderNow, true) => Self::LeaderNow,
            _ => Self::Nearest,
        }
    }
}

impl Position {
    pub(super) const NO_HINT: (u64, u32) = (0, 0);

    /// Whether a [`Source::LeaderNow`] read that has advanced to here has reached the stream's end.
    pub(crate) fn is_at_end(self) -> bool {
        self.hint == Self::NO_HINT
    }

    /// A position that is known not to be the stream's end.
    pub(super) fn before_more(offset: u64) -> Self {
        Self {
            // No block has this id.
            hint: (u64::MAX, 0),
            ..Self::new(offset, Time(0))
        }
    }

    /// The first message from `offset` on that was not stored before `not_before`.
    #[must_use]
    pub fn new(offset: u64, not_before: Time) -> Self {
        Self {
            offset,
            not_before,
            hint: Self::NO_HINT,
        }
    }
}

impl Filter {
    /// Creates a filter for these values. With `matches_unfiltered`, messages without a filter
    /// value are selected too.
    #[must_use]
    pub fn new(mut values: Vec<Bytes>, matches_unfiltered: bool) -> Self {
        values.sort_unstable();
        Self {
            values,
            matches_unfiltered,
            fills_gaps: false,
            expression: None,
        }
    }

    /// Adds an expression. Other nodes can read it from cluster version 4 on.
    #[must_use]
    pub fn and(self, expression: Option<Expression>) -> Self {
        Self { expression, ..self }
    }

    /// Sets whether the messages between two matches of one published batch are selected too. A
    /// node of version 5 ignores that.
    #[must_use]
    pub fn filling_gaps(self, fills_gaps: bool) -> Self {
        Self { fills_gaps, ..self }
    }

    pub(super) fn matches(&self, message: &[u8], evaluation: &mut Evaluation) -> bool {
        let parts = MessageParts::decode(message).unwrap_or_default();
        let expression = self.expression.as_ref();
        (self.values.is_empty() || self.has_value(&parts))
            && expression.is_none_or(|it| it.matches(&parts, evaluation))
    }

    fn has_value(&self, parts: &MessageParts<'_>) -> bool {
        let headers = Properties::from_raw(parts.properties).headers();
        let value = headers.and_then(|it| it.get(FILTER_VALUE).ok()??.as_long_str());
        value.map_or(self.matches_unfiltered, |value| {
            let found = self.values.binary_search_by(|it| it[..].cmp(value));
            // As in RabbitMQ, a message with an empty value counts as unfiltered.
            found.is_ok() || value.is_empty() && self.matches_unfiltered
        })
    }
}
