//! The queries that a backup or a restore sends to a shard's leader, and their responses.

use bytes::Bytes;
use warren_cluster_core::ids::Time;

use crate::ids::QueueId;
use crate::shard::effect::DeathReason;

/// A query. Each one that names the running backup renews its lease.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Query {
    /// Asks whether the backup is running. Answered by [`Response::Running`].
    Status { backup: u64 },
    /// Lists the snapshot from this queue and id on. Answered by [`Response::Index`].
    Index { backup: u64, from: (QueueId, u64) },
    /// Reads the messages in these ranges. Answered by [`Response::Messages`]. The range of a
    /// stream must be the only one.
    Read {
        backup: u64,
        ranges: Vec<IdRange>,
        /// The response may use [`SavedMessage::copy_of`].
        shares_bodies: bool,
    },
    /// Asks for each queue's latest id from a source. Answered by [`Response::Restored`].
    Restored(Vec<(QueueId, u64)>),
    /// Asks how many messages queues hold. Answered by [`Response::Contents`].
    Contents(Vec<QueueId>),
    /// Keeps the shard's queues from expiring for one lease. Answered by an empty
    /// [`Response::Restored`]. Needs [`super::LOSSLESS_RESTORES_SINCE`].
    KeepQueues,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// The shard has no snapshot, or the query needs a cut that was not logged.
    NoSnapshot,
    /// The shard has the snapshot of another backup.
    Busy,
    /// The backup is running. `history` lists the backups that this one can be based on.
    Running { history: Vec<u64> },
    /// A part of the snapshot's listing, which continues at `next`.
    Index {
        runs: Vec<Run>,
        next: Option<(QueueId, u64)>,
    },
    /// The first messages of the ranges, in order: at least one, and about a megabyte without the
    /// copies.
    Messages(Vec<SavedMessage>),
    /// Each queue's latest restored id. It is 0 for no message, and `None` for a queue that the
    /// shard does not have.
    Restored(Vec<Option<u64>>),
    /// The contents of each queue. A queue that the shard does not have counts as empty.
    Contents(Vec<QueueContents>),
}

/// The contents of a queue before a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QueueContents {
    /// Ready and unacknowledged messages, or the retained messages of a stream.
    pub messages: u64,
    /// Dead letters and due delayed messages that have not reached their targets.
    pub pending: u64,
    /// Whether a restore has written to the queue, and no purge has emptied it since.
    pub was_restored: bool,
}

/// Consecutive messages of a queue, including both ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IdRange {
    pub queue: QueueId,
    pub first: u64,
    pub last: u64,
}

/// Consecutive messages whose mutable state, such as being dead-lettered, is the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Run {
    pub ids: IdRange,
    pub delivery_count: u16,
    /// The reason for dead-lettering, if the messages are pending dead letters.
    pub death: Option<DeathReason>,
    /// A digest of the annotations that consumers have added to each message.
    pub annotations: Option<u64>,
}

/// The state of a queued message, apart from its bytes and its delivery count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MessageState {
    /// When the message expires or its delay ends. A dead message has no expiry. In a stream, this
    /// is when the message was stored.
    pub expiry: Option<Time>,
    pub death: Option<DeathReason>,
    /// Whether the message came into its queue as a dead letter.
    pub was_dead_letter: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedMessage {
    pub queue: QueueId,
    pub id: u64,
    pub state: MessageState,
    /// Encoded as [`crate::message::MessageParts`]. Empty if it is corrupt on all replicas.
    pub message: Bytes,
    /// The position of an earlier message of the same response that has the same bytes. A link
    /// carries only this position.
    pub copy_of: Option<u16>,
}

const DEAD: u8 = 0b100;
const REASON: u8 = 0b11;
const WAS_DEAD_LETTER: u8 = 0b1000;

impl MessageState {
    pub const ENCODED_BYTES: usize = 9;

    /// A flags byte and the expiry. The log, the links and the backup files all use this format.
    #[must_use]
    pub fn encode(self) -> [u8; Self::ENCODED_BYTES] {
        let mut bytes = [0; Self::ENCODED_BYTES];
        bytes[0] = Self::death_code(self.death) + u8::from(self.was_dead_letter) * WAS_DEAD_LETTER;
        bytes[1..].copy_from_slice(&self.expiry.map_or(0, |it| it.0).to_le_bytes());
        bytes
    }

    /// Decodes the result of `encode`. Returns `None` if the length is wrong or a flag is unknown.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (flags, expiry) = bytes.split_first()?;
        let expiry = u64::from_le_bytes(expiry.try_into().ok()?);
        (flags & !(DEAD | REASON | WAS_DEAD_LETTER) == 0).then(|| Self {
            expiry: (expiry > 0).then_some(Time(expiry)),
            death: Self::death_of(*flags),
            was_dead_letter: flags & WAS_DEAD_LETTER != 0,
        })
    }

    /// The code of a dead-lettering reason, or 0 for a message that is not dead.
    #[must_use]
    pub fn death_code(death: Option<DeathReason>) -> u8 {
        death.map_or(0, |reason| DEAD | reason.code())
    }

    #[must_use]
    pub fn death_of(code: u8) -> Option<DeathReason> {
        DeathReason::from_code(code & REASON).filter(|_| code & DEAD != 0)
    }
}
