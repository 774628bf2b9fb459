//! Encodes and decodes the commands in a queue shard's log entries.
//!
//! Each command starts with a tag byte. Numbers are little endian, and runs of message ids are
//! LEB128 deltas. The entry header holds the format version. Decoding borrows from the entry and
//! never allocates or panics. A [`Command`] has been fully validated.

pub(crate) mod broadcast;
pub(crate) mod copies;
mod dead;
mod enqueue;
pub(crate) mod id_runs;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::{BufMut, BytesMut};
use warren_cluster_core::batch::Batch;
use warren_cluster_core::ids::ShardId;
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;
use warren_cluster_core::rows::Version;

use crate::ids::{Holder, MessageId, QueueId, SessionId, Token};
use crate::message::MessageParts;

pub use self::enqueue::MIGRATED_SINCE;
use self::enqueue::decode_enqueue;
pub(crate) use self::enqueue::encode_migrated;
use super::backup::{self, BackupCommand};
use super::command::id_runs::{CountedRuns, Runs, encode_counted, encode_runs};
use super::queue::dead::DeathReason;
use super::stream::command::{STREAM, StreamCommand};

pub(crate) use dead::{encode_arrived, encode_mark_dead, encode_route, encode_withdraw};

pub(super) const ENQUEUE: u8 = 1;
const CREATE: u8 = 2;
const DROP: u8 = 3;
const CLOSE: u8 = 4;
const SETTLE: u8 = 5;
const RETURN: u8 = 6;
const PURGE: u8 = 7;
const RESERVE: u8 = 8;
const BARRIER: u8 = 9;
const CONFIGURE: u8 = 10;
const MARK_DEAD: u8 = 11;
const ROUTE: u8 = 12;
const ARRIVED: u8 = 13;
const ACTIVATE: u8 = 14;
const REJECT_PUBLISH: u8 = 15;
const DELIVERY_MARKS: u8 = 16;
const UPGRADE: u8 = 17;
const ARRIVED_AT_QUEUE: u8 = 18;
pub(super) const BACKUP: u8 = 19;
const REJECT_NEXT_PUBLISH: u8 = 20;
pub(super) const MQTT: u8 = 28;
const ANNOTATE: u8 = 29;
const SUPERSEDE: u8 = 30;
const WITHDRAW: u8 = 34;
/// The tag of a gap notice, which is never applied ([`copies::gap_notice`]).
const GAP_NOTICE: u8 = 35;
const MARK_DELIVERED: u8 = 36;

/// The first cluster version whose nodes can apply [`Command::Supersede`].
pub(crate) const SUPERSEDE_SINCE: u32 = 6;
/// The first cluster version whose nodes can apply [`DeadCommand::Withdraw`].
pub(crate) const WITHDRAW_SINCE: u32 = 6;
/// The first cluster version whose nodes can apply [`Command::MarkDelivered`].
pub(crate) const MARK_DELIVERED_SINCE: u32 = 6;

const TTL: u8 = 1;
const DEAD_LETTER: u8 = 2;
/// The two bits of an enqueue's flags that hold a [`WhenFull`].
const WHEN_FULL: u8 = 12;
/// The flag of an enqueue for which the leader checks the length limit of each queue.
const CHECKED: u8 = 16;
/// Encoded in place of the number of queues to mark a [`Target`] as `limited`. Such a target always
/// has exactly one queue.
const LIMITED: u32 = u32::MAX;
const AUTO_DELETE: u8 = 1;
const UNUSED: u8 = 1;

/// The maximum TTL of a message. It is ten years, as in RabbitMQ.
pub const TTL_MILLIS_MAX: u64 = 315_360_000_000;

/// What the leader does with a message for a full `reject-publish` queue. All values but the first
/// need cluster version 3.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WhenFull {
    /// Refuses a publish that is alone in its batch.
    Refuse = 0,
    /// Discards a publish without confirms, so that a refusal always means a failure.
    Discard = 4,
    /// Refuses a dead letter, which its source sends again.
    Wait = 8,
    /// Accepts a dead letter that cannot wait, because its source queue is being deleted or an
    /// MQTT store is stalled.
    Exceed = 12,
}

/// The receiver of one ordered sequence of dead letters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Target {
    pub shard: ShardId,
    /// A queue that can refuse dead letters has its own sequence, so that it blocks no other queue.
    pub limited: Option<QueueId>,
}

impl From<ShardId> for Target {
    fn from(shard: ShardId) -> Self {
        Self {
            shard,
            limited: None,
        }
    }
}

impl Target {
    pub(super) fn all_in(shard: ShardId) -> RangeInclusive<Self> {
        let limited = Some(QueueId(u64::MAX));
        shard.into()..=Self { shard, limited }
    }

    pub(super) fn encode_queues(self, queues: &[QueueId], out: &mut impl BufMut) {
        debug_assert!(self.limited.is_none_or(|queue| queues == [queue]));
        out.put_u32_le(self.limited.map_or(queues.len() as u32, |_| LIMITED));
        queues.iter().for_each(|queue| out.put_u64_le(queue.0));
    }

    pub(super) fn decode_queues<'a>(
        shard: ShardId,
        reader: &mut Reader<'a>,
    ) -> Result<(Self, Queues<'a>), Malformed> {
        let count = reader.u32()?;
        let len = if count == LIMITED { 1 } else { count as usize };
        let queues = Queues(reader.take(len.saturating_mul(8))?);
        let limited = queues.iter().next().filter(|_| count == LIMITED);
        Ok((Self { shard, limited }, queues))
    }
}

/// The initial state of a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Create<'a> {
    pub queue: QueueId,
    pub auto_delete: bool,
    /// The queue's first delivery reservation. Messages below this id may be delivered.
    pub reserved: MessageId,
    /// The encoded options. They are stored unchanged, including those of later versions.
    pub options: &'a [u8],
}

/// Removes the messages from `first` to below `end`, except those in `kept`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Purge<'a> {
    pub queue: QueueId,
    pub first: MessageId,
    pub end: MessageId,
    pub kept: Runs<'a>,
}

/// Adds headers to a queued message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Annotation<'a> {
    pub queue: QueueId,
    pub message: MessageId,
    /// The entries of a field table.
    pub headers: &'a [u8],
}

impl<'a> Annotation<'a> {
    pub(super) fn encode(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.queue.0);
        out.put_u64_le(self.message.0);
        out.put_u32_le(self.headers.len() as u32);
        out.put_slice(self.headers);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let (queue, message) = (QueueId(reader.u64()?), MessageId(reader.u64()?));
        let len = reader.u32()? as usize;
        Ok(Self {
            queue,
            message,
            headers: reader.take(len)?,
        })
    }
}

/// One command, borrowed from its entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command<'a> {
    /// Adds a message to each of the queues. Missing and closed queues are skipped.
    Enqueue {
        queues: Queues<'a>,
        /// The TTL in milliseconds from the entry's time. It is at most [`TTL_MILLIS_MAX`].
        ttl: Option<u64>,
        /// For a dead letter: its source shard and sequence number, which identify a duplicate.
        dead_letter_id: Option<(ShardId, u64)>,
        when_full: WhenFull,
        /// A migration has moved the message. It needs [`MIGRATED_SINCE`].
        is_migrated: bool,
        /// The message, encoded as [`MessageParts`].
        message: &'a [u8],
    },
    /// Creates the queue, unless the shard has it.
    Create(Create<'a>),
    /// Sets the options of these queues. It has no effect if the shard has applied a newer version.
    Configure {
        version: Version,
        options: &'a [u8],
        queues: Queues<'a>,
    },
    /// Removes the queue and its messages.
    Drop {
        queue: QueueId,
    },
    /// Stops the queue from accepting and delivering messages.
    Close {
        queue: QueueId,
        /// The queue has expired or lost its last consumer. No client has deleted it.
        unused: bool,
        /// If this is not 0, the command has an effect only if the queue's next message id equals
        /// it.
        if_next: MessageId,
    },
    /// Removes these messages.
    Settle {
        queue: QueueId,
        runs: Runs<'a>,
    },
    /// Lets a deduplicating queue accept these messages' values again, while they are still queued.
    Supersede {
        queue: QueueId,
        runs: Runs<'a>,
    },
    /// Records that these messages were delivered, so that later leaders mark them as redelivered.
    MarkDelivered {
        queue: QueueId,
        runs: Runs<'a>,
    },
    /// Sets the number of failed deliveries of these messages.
    Return {
        queue: QueueId,
        runs: CountedRuns<'a>,
    },
    Purge(Purge<'a>),
    Annotate(Annotation<'a>),
    /// Messages below `reserved` may have been delivered.
    Reserve {
        queue: QueueId,
        reserved: MessageId,
    },
    /// Changes nothing. It tells the session that all earlier commands are applied.
    Barrier {
        session: SessionId,
        token: Token,
    },
    Dead(DeadCommand<'a>),
    Backup(BackupCommand<'a>),
    /// A command for a stream, still encoded.
    Stream(&'a [u8]),
    /// A command for an MQTT session, still encoded.
    Mqtt(&'a [u8]),
    /// Later commands are applied by the rules of this cluster version.
    Upgrade {
        version: u32,
    },
    /// Dead-letters a message that a full queue has refused.
    RejectPublish {
        queue: QueueId,
        /// The message, encoded as [`MessageParts`].
        message: &'a [u8],
    },
    /// Like `RejectPublish` for each queue, with the message of the enqueue that follows.
    RejectNextPublish(Queues<'a>),
    /// Sets the single active consumer.
    Activate {
        queue: QueueId,
        holder: Holder,
    },
    /// Records which messages of a queue with priorities were delivered.
    DeliveryMarks {
        queue: QueueId,
        below: Bounds<'a>,
    },
}

/// A command about dead messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeadCommand<'a> {
    /// Marks these messages as dead.
    MarkDead {
        queue: QueueId,
        reason: DeathReason,
        runs: Runs<'a>,
    },
    /// Records the route of a dead message. Only the first route counts.
    Route {
        queue: QueueId,
        message: MessageId,
        /// The message's new exchange, key and properties, encoded as [`MessageParts`] without a
        /// body.
        head: &'a [u8],
        to: Targets<'a>,
    },
    /// Records that a target has stored all dead letters up to this number.
    Arrived { at: Target, upto: u64 },
    /// Removes the routes of the messages that have a dead letter up to this number for a target,
    /// because their bodies are corrupt. They are routed again after a repair.
    Withdraw { at: Target, upto: u64 },
}

/// The destination queues of a dead message, grouped by target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Targets<'a> {
    shards: u32,
    bytes: &'a [u8],
}

impl<'a> Targets<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let shards = reader.u32()?;
        let mut walk = reader.clone();
        for _ in 0..shards {
            read_target(&mut walk)?;
        }
        let bytes = reader.take(walk.position() - reader.position())?;
        Ok(Self { shards, bytes })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Target, Queues<'a>)> + use<'a> {
        let mut reader = Reader::new("targets", self.bytes);
        (0..self.shards).map_while(move |_| read_target(&mut reader).ok())
    }
}

fn read_target<'a>(reader: &mut Reader<'a>) -> Result<(Target, Queues<'a>), Malformed> {
    Target::decode_queues(ShardId(reader.u32()?), reader)
}

/// For each listed priority band, the id below which all messages were delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds<'a>(&'a [u8]);

const BOUND_BYTES: usize = 9;

impl<'a> Bounds<'a> {
    pub(crate) fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let count = usize::from(reader.u16()?);
        reader.take(count * BOUND_BYTES).map(Self)
    }

    pub fn iter(&self) -> impl Iterator<Item = (u8, u64)> + use<'a> {
        let bounds = self.0.as_chunks::<BOUND_BYTES>().0.iter();
        bounds.map(|[band, id @ ..]| (*band, u64::from_le_bytes(*id)))
    }
}

/// Appends what [`Bounds::decode`] reads.
pub(crate) fn encode_bounds(out: &mut impl BufMut, below: &BTreeMap<u8, u64>) {
    out.put_u16_le(below.len() as u16);
    for (band, id) in below {
        out.put_u8(*band);
        out.put_u64_le(*id);
    }
}

/// The destinations of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queues<'a>(&'a [u8]);

impl<'a> Queues<'a> {
    // Inlined because it runs for each message.
    #[inline(always)]
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let Some(bytes) = (reader.u32()? as usize).checked_mul(8) else {
            return Err(reader.malformed("too many queues"));
        };
        Ok(Self(reader.take(bytes)?))
    }

    #[inline(always)]
    fn encode(queues: &[QueueId], out: &mut BytesMut) {
        out.put_u32_le(queues.len() as u32);
        for queue in queues {
            out.put_u64_le(queue.0);
        }
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = QueueId> + use<'a> {
        let words = self.0.as_chunks::<8>().0.iter();
        words.map(|word| QueueId(u64::from_le_bytes(*word)))
    }
}

/// The number of bytes that [`encode_enqueue`] appends.
#[must_use]
pub fn enqueue_len(queues: usize, ttl: Option<u64>, message: &MessageParts<'_>) -> usize {
    let ttl = if ttl.is_some() { 8 } else { 0 };
    1 + 1 + ttl + 4 + 8 * queues + 4 + message.encoded_len()
}

/// Bytes that precede the message in an enqueue command.
// If it were inlined, the compiler would move it out of the branch for streams, and it would slow
// all queues.
#[inline(never)]
pub(super) fn enqueue_head_len(queues: Queues<'_>, has_ttl: bool, is_dead_letter: bool) -> u32 {
    2 + 8 * u32::from(has_ttl) + 12 * u32::from(is_dead_letter) + 4 + queues.0.len() as u32 + 4
}

/// Appends an enqueue command. This is the only copy that a publish makes of its body. The message
/// expires `ttl` milliseconds after its entry's time, and at most [`TTL_MILLIS_MAX`].
pub fn encode_enqueue(
    out: &mut BytesMut,
    queues: &[QueueId],
    ttl: Option<u64>,
    message: &MessageParts<'_>,
) {
    out.reserve(enqueue_len(queues.len(), ttl, message));
    out.put_u8(ENQUEUE);
    if let Some(ttl) = ttl {
        out.put_u8(TTL);
        out.put_u64_le(ttl.min(TTL_MILLIS_MAX));
    } else {
        out.put_u8(0);
    }
    put_message(out, queues, message);
}

/// Appends a dead letter that the shard `from` sends under this number.
pub fn encode_dead_letter(
    out: &mut BytesMut,
    queues: &[QueueId],
    (from, number): (ShardId, u64),
    ttl: Option<u64>,
    message: &MessageParts<'_>,
) {
    out.reserve(enqueue_len(queues.len(), ttl, message) + 12);
    out.put_u8(ENQUEUE);
    out.put_u8(if ttl.is_some() {
        DEAD_LETTER | TTL
    } else {
        DEAD_LETTER
    });
    if let Some(ttl) = ttl {
        out.put_u64_le(ttl.min(TTL_MILLIS_MAX));
    }
    out.put_u32_le(from.0);
    out.put_u64_le(number);
    put_message(out, queues, message);
}

/// Appends the enqueue or dead letter that `write` encodes, with this setting.
pub fn encode_when_full(
    out: &mut BytesMut,
    when_full: WhenFull,
    write: impl FnOnce(&mut BytesMut),
) {
    let flags = out.len() + 1;
    write(out);
    out[flags] |= when_full as u8;
}

pub(crate) fn encode_upgrade(out: &mut BytesMut, version: u32) {
    out.put_u8(UPGRADE);
    out.put_u32_le(version);
}

fn put_message(out: &mut BytesMut, queues: &[QueueId], message: &MessageParts<'_>) {
    Queues::encode(queues, out);
    let at = out.len();
    out.put_u32_le(0);
    message.encode(out);
    let len = (out.len() - at - 4) as u32;
    out[at..at + 4].copy_from_slice(&len.to_le_bytes());
}

/// Appends a create command. Options never exceed 64 KiB, and longer ones would be truncated.
pub fn encode_create(out: &mut BytesMut, create: &Create<'_>) {
    let options = &create.options[..create.options.len().min(usize::from(u16::MAX))];
    put_head(out, CREATE, create.queue);
    out.put_u8(if create.auto_delete { AUTO_DELETE } else { 0 });
    out.put_u64_le(create.reserved.0);
    out.put_u16_le(options.len() as u16);
    out.put_slice(options);
}

/// Appends a configure command. Options are limited as in [`encode_create`].
pub(crate) fn encode_configure(
    out: &mut BytesMut,
    version: Version,
    options: &[u8],
    queues: &[QueueId],
) {
    let options = &options[..options.len().min(usize::from(u16::MAX))];
    out.put_u8(CONFIGURE);
    out.put_u64_le(version.0);
    out.put_u16_le(options.len() as u16);
    out.put_slice(options);
    Queues::encode(queues, out);
}

pub(crate) fn encode_annotation(out: &mut BytesMut, annotation: &Annotation<'_>) {
    out.put_u8(ANNOTATE);
    annotation.encode(out);
}

pub(crate) fn encode_drop(out: &mut BytesMut, queue: QueueId) {
    put_head(out, DROP, queue);
}

pub(crate) fn encode_close(out: &mut BytesMut, queue: QueueId, unused: bool, if_next: MessageId) {
    put_head(out, CLOSE, queue);
    out.put_u8(if unused { UNUSED } else { 0 });
    out.put_u64_le(if_next.0);
}

/// Appends a settle command. The runs must ascend, with gaps between them.
pub(crate) fn encode_settle(out: &mut BytesMut, queue: QueueId, runs: &[(u64, u64)]) {
    put_head(out, SETTLE, queue);
    encode_runs(out, runs);
}

pub(crate) fn encode_delivered(out: &mut BytesMut, queue: QueueId, runs: &[(u64, u64)]) {
    put_head(out, MARK_DELIVERED, queue);
    encode_runs(out, runs);
}

pub(crate) fn encode_supersede(out: &mut BytesMut, queue: QueueId, runs: &[(u64, u64)]) {
    put_head(out, SUPERSEDE, queue);
    encode_runs(out, runs);
}

/// Appends a return command. Each run has its first id, last id and number of failed deliveries.
/// The runs must ascend.
pub(crate) fn encode_return(out: &mut BytesMut, queue: QueueId, runs: &[(u64, u64, u16)]) {
    put_head(out, RETURN, queue);
    encode_counted(out, runs);
}

pub(crate) fn encode_purge(
    out: &mut BytesMut,
    queue: QueueId,
    window: (u64, u64),
    kept: &[(u64, u64)],
) {
    put_head(out, PURGE, queue);
    out.put_u64_le(window.0);
    out.put_u64_le(window.1);
    encode_runs(out, kept);
}

pub(crate) fn encode_reserve(out: &mut BytesMut, queue: QueueId, reserved: MessageId) {
    put_head(out, RESERVE, queue);
    out.put_u64_le(reserved.0);
}

/// Appends the mark that no message from `from` on was ever delivered. It is encoded as a
/// reservation of 0, followed by a reservation below the current one. Earlier versions ignore both
/// commands, and a leader proposes neither for another reason.
pub(crate) fn push_undelivered_mark(batch: &mut Batch, queue: QueueId, from: MessageId) {
    batch.push(|out| encode_reserve(out, queue, MessageId(0)));
    batch.push(|out| encode_reserve(out, queue, from));
}

pub(crate) fn encode_barrier(out: &mut BytesMut, session: SessionId, token: Token) {
    out.put_u8(BARRIER);
    out.put_u64_le(session.0);
    out.put_u64_le(token.0);
}

pub(crate) fn encode_activate(out: &mut BytesMut, queue: QueueId, holder: Holder) {
    put_head(out, ACTIVATE, queue);
    out.put_u64_le(holder.session.0);
    out.put_u32_le(holder.number);
}

pub(crate) fn encode_delivery_marks(out: &mut BytesMut, queue: QueueId, below: &BTreeMap<u8, u64>) {
    put_head(out, DELIVERY_MARKS, queue);
    encode_bounds(out, below);
}

/// Appends a message that a full queue has refused.
pub(crate) fn encode_reject_publish(out: &mut BytesMut, queue: QueueId, message: &[u8]) {
    put_head(out, REJECT_PUBLISH, queue);
    out.put_u32_le(message.len() as u32);
    out.put_slice(message);
}

fn put_head(out: &mut BytesMut, tag: u8, queue: QueueId) {
    out.put_u8(tag);
    out.put_u64_le(queue.0);
}

/// Whether a batch begins with a dead letter. If so, all its commands are dead letters.
pub(crate) fn is_dead_letter(commands: &[u8]) -> bool {
    matches!(commands, [ENQUEUE, flags, ..] if flags & DEAD_LETTER != 0)
}

/// Reads the next command.
///
/// # Errors
/// If the bytes are not a command of this version.
pub(crate) fn decode<'a>(reader: &mut Reader<'a>) -> Result<Command<'a>, Malformed> {
    Ok(match reader.u8()? {
        ENQUEUE => decode_enqueue(reader)?,
        CREATE => decode_create(reader)?,
        DROP => Command::Drop {
            queue: QueueId(reader.u64()?),
        },
        CLOSE => Command::Close {
            queue: QueueId(reader.u64()?),
            unused: flag(reader, UNUSED)?,
            if_next: MessageId(reader.u64()?),
        },
        SETTLE => Command::Settle {
            queue: QueueId(reader.u64()?),
            runs: Runs::decode(reader)?,
        },
        SUPERSEDE => Command::Supersede {
            queue: QueueId(reader.u64()?),
            runs: Runs::decode(reader)?,
        },
        MARK_DELIVERED => Command::MarkDelivered {
            queue: QueueId(reader.u64()?),
            runs: Runs::decode(reader)?,
        },
        RETURN => Command::Return {
            queue: QueueId(reader.u64()?),
            runs: CountedRuns::decode(reader)?,
        },
        PURGE => decode_purge(reader)?,
        RESERVE => Command::Reserve {
            queue: QueueId(reader.u64()?),
            reserved: MessageId(reader.u64()?),
        },
        BARRIER => Command::Barrier {
            session: SessionId(reader.u64()?),
            token: Token(reader.u64()?),
        },
        ANNOTATE => Command::Annotate(Annotation::decode(reader)?),
        CONFIGURE => decode_configure(reader)?,
        ACTIVATE => Command::Activate {
            queue: QueueId(reader.u64()?),
            holder: Holder {
                session: SessionId(reader.u64()?),
                number: reader.u32()?,
            },
        },
        REJECT_PUBLISH => Command::RejectPublish {
            queue: QueueId(reader.u64()?),
            message: {
                let len = reader.u32()? as usize;
                reader.take(len)?
            },
        },
        REJECT_NEXT_PUBLISH => Command::RejectNextPublish(Queues::decode(reader)?),
        DELIVERY_MARKS => Command::DeliveryMarks {
            queue: QueueId(reader.u64()?),
            below: Bounds::decode(reader)?,
        },
        UPGRADE => Command::Upgrade {
            version: reader.u32()?,
        },
        BACKUP => Command::Backup(backup::decode(reader)?),
        tag @ (MARK_DEAD | ROUTE | ARRIVED | ARRIVED_AT_QUEUE | WITHDRAW) => {
            Command::Dead(dead::decode(tag, reader)?)
        }
        MQTT => Command::Mqtt(super::mqtt::wire::bytes(reader)?),
        STREAM => Command::Stream(StreamCommand::skip(reader)?),
        _ => return Err(reader.malformed("unknown command")),
    })
}

fn decode_purge<'a>(reader: &mut Reader<'a>) -> Result<Command<'a>, Malformed> {
    Ok(Command::Purge(Purge {
        queue: QueueId(reader.u64()?),
        first: MessageId(reader.u64()?),
        end: MessageId(reader.u64()?),
        kept: Runs::decode(reader)?,
    }))
}

fn decode_configure<'a>(reader: &mut Reader<'a>) -> Result<Command<'a>, Malformed> {
    let version = Version(reader.u64()?);
    let len = usize::from(reader.u16()?);
    let options = reader.take(len)?;
    let queues = Queues::decode(reader)?;
    Ok(Command::Configure {
        version,
        options,
        queues,
    })
}

fn decode_create<'a>(reader: &mut Reader<'a>) -> Result<Command<'a>, Malformed> {
    let queue = QueueId(reader.u64()?);
    let auto_delete = flag(reader, AUTO_DELETE)?;
    let reserved = MessageId(reader.u64()?);
    let len = usize::from(reader.u16()?);
    let options = reader.take(len)?;
    Ok(Command::Create(Create {
        queue,
        auto_delete,
        reserved,
        options,
    }))
}

/// Reads a byte of flags, in which only `known` may be set.
fn flag(reader: &mut Reader<'_>, known: u8) -> Result<bool, Malformed> {
    match reader.u8()? {
        0 => Ok(false),
        flags if flags == known => Ok(true),
        _ => Err(reader.malformed("unknown flags")),
    }
}

#[cfg(test)]
mod tests;
