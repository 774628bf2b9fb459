//! Batches of commands, and the fixed header at the start of each log entry.
//!
//! A batch is numbered, stored and answered as a whole. Its writer reserves space for the header
//! ([`Batch::new`]) and the lane fills it in. The bytes of a publish are therefore copied only
//! once, from the socket buffer into the batch.
//!
//! Layout, little endian: version u8, kind u8, zero u16, commands u32, origin u64, seq u64,
//! acked_below u64, time u64.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use crate::ids::{OriginId, Seq, Time};

/// The version that this build writes.
pub const VERSION: u8 = 1;

/// The source and purpose of a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A numbered batch of an origin. A duplicate is skipped as a whole.
    Numbered = 1,
    /// Commands of the shard's leader. They are not numbered, because each is idempotent.
    Leader = 2,
    /// Opens an origin for a node, and closes the origins of that node's earlier incarnations. It
    /// has no commands, and its sequence number is the incarnation.
    Open = 3,
    /// A numbered batch that the leader refused. It is logged so that its number has an outcome.
    Refused = 4,
    /// The part of a numbered batch that the leader accepted. It is applied, and its outcome is
    /// [`Outcome::Refused`].
    Partial = 5,
}

/// The result of a numbered batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The whole batch was applied, so every destination that still exists has the messages.
    Stored,
    /// The leader refused the batch because of a limit or an alarm, or accepted only a part
    /// ([`Kind::Partial`]).
    Refused,
}

impl Outcome {
    #[must_use]
    pub fn is_stored(self) -> bool {
        self == Self::Stored
    }
}

/// The decoded header of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    pub kind: Kind,
    /// How many commands follow.
    pub commands: u32,
    /// The batch's origin, or 0 if it has none. For [`Kind::Open`] it is the node's id.
    pub origin: OriginId,
    pub seq: Seq,
    /// The sender has received the outcomes of all lower numbers, so the shard may forget them.
    pub acked_below: Seq,
    /// The wall-clock time of the proposal. It is applied as no less than the previous entry's
    /// time.
    pub time: Time,
}

/// The reason why an entry's header cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("entry of {0} bytes is shorter than its header")]
    Short(usize),
    #[error("entry has version {0}, this build reads up to {VERSION}")]
    Version(u8),
    #[error("entry has unknown kind {0}")]
    Kind(u8),
}

/// The size of an encoded header.
pub const HEADER_BYTES: usize = 40;

/// Encoded commands for a shard, preceded by space for the entry's header.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Batch {
    bytes: BytesMut,
    /// The end of the last command, until [`Self::copy_shared`] appends it to `bytes`.
    shared: Option<Arc<Vec<u8>>>,
    commands: u32,
    /// How many of the commands came from [`Self::push_deferrable`].
    deferrable: u32,
    /// One of the commands came from [`Self::push_prerequisite`].
    has_prerequisite: bool,
    /// The batch must not be merged with others.
    alone: bool,
    uses_reserve: bool,
    /// The number of such batches that are proposed together ([`Self::pace`]). It is 0 for an
    /// ordinary batch.
    per_round: u16,
    source: u64,
}

/// This much unused capacity is not worth a reallocation.
const SPARE_BYTES: usize = 128;

impl Batch {
    /// An empty batch with capacity for this many bytes of commands.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        let mut bytes = BytesMut::with_capacity(HEADER_BYTES + capacity);
        bytes.resize(HEADER_BYTES, 0);
        Self {
            bytes,
            shared: None,
            commands: 0,
            deferrable: 0,
            has_prerequisite: false,
            alone: false,
            uses_reserve: false,
            per_round: 0,
            source: 0,
        }
    }

    /// A batch of one encoded command.
    #[must_use]
    pub fn of(command: &[u8]) -> Self {
        let mut batch = Self::new(command.len());
        batch.push(|out| out.extend_from_slice(command));
        batch
    }

    /// Appends one command that `write` encodes.
    pub fn push(&mut self, write: impl FnOnce(&mut BytesMut)) {
        if self.bytes.is_empty() {
            self.bytes.resize(HEADER_BYTES, 0);
        }
        write(&mut self.bytes);
        self.commands += 1;
    }

    /// Like [`Self::push`], for a leader's command for which no client waits.
    pub fn push_deferrable(&mut self, write: impl FnOnce(&mut BytesMut)) {
        self.push(write);
        self.deferrable += 1;
    }

    /// Like [`Self::push_deferrable`], for a command that must precede the next batch of any node.
    pub fn push_prerequisite(&mut self, write: impl FnOnce(&mut BytesMut)) {
        self.push_deferrable(write);
        self.has_prerequisite = true;
    }

    pub(crate) fn has_prerequisite(&self) -> bool {
        self.has_prerequisite
    }

    /// Whether all commands came from [`Self::push_deferrable`].
    pub(crate) fn is_deferrable(&self) -> bool {
        self.deferrable == self.commands
    }

    /// Ends the last command of a paced batch with bytes that other batches share, such as the body
    /// of a large broadcast. The lane copies them only when it proposes the batch.
    pub fn end_with(&mut self, shared: Arc<Vec<u8>>) {
        debug_assert!(self.per_round > 0);
        self.shared = Some(shared);
    }

    /// The length of the shared bytes ([`Self::end_with`]), which [`Self::payload`] and
    /// [`Self::len`] do not include yet.
    pub(crate) fn shared_len(&self) -> usize {
        self.shared.as_ref().map_or(0, |it| it.len())
    }

    /// The size of the commands in the log.
    pub(crate) fn full_len(&self) -> usize {
        self.len() + self.shared_len()
    }

    /// Completes the last command by copying the shared bytes from [`Self::end_with`] into the
    /// batch.
    pub fn copy_shared(&mut self) {
        if let Some(shared) = self.shared.take() {
            self.bytes.extend_from_slice(&shared);
        }
    }

    /// Appends the commands of another batch.
    pub fn append(&mut self, other: &Self) {
        if other.is_empty() {
            return;
        }
        if self.bytes.is_empty() {
            self.bytes.resize(HEADER_BYTES, 0);
        }
        self.bytes.extend_from_slice(&other.bytes[HEADER_BYTES..]);
        self.commands += other.commands;
    }

    /// Reserves capacity for this many more bytes of commands.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    /// Prevents merging with other batches, so that this batch has its own entry and outcome.
    pub fn forbid_merging(&mut self) {
        self.alone = true;
    }

    /// Whether [`Self::forbid_merging`] was called, so that the batch needs its own entry.
    #[must_use]
    pub fn is_unmergeable(&self) -> bool {
        self.alone
    }

    /// Marks the batch as a chunk of a large job, such as a broadcast. A node proposes `per_round`
    /// such batches to a shard and then waits for their outcomes, so that other batches can be
    /// proposed in between.
    pub fn pace(&mut self, per_round: u16) {
        self.per_round = per_round;
    }

    pub(crate) fn per_round(&self) -> u16 {
        self.per_round
    }

    /// Sets the id of the batch's publisher, its *source*. A batch never overtakes a paced batch of
    /// the same source.
    pub fn set_source(&mut self, source: u64) {
        self.source = source;
    }

    pub(crate) fn source(&self) -> u64 {
        self.source
    }

    /// Lets the batch use the reserve of a full disk. It is then stored or refused, and never waits
    /// for space.
    pub fn use_reserve(&mut self) {
        self.uses_reserve = true;
    }

    pub(crate) fn uses_reserve(&self) -> bool {
        self.uses_reserve
    }

    /// The encoded commands, without the header.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.bytes.get(HEADER_BYTES..).unwrap_or_default()
    }

    /// The number of commands.
    #[must_use]
    pub fn commands(&self) -> u32 {
        self.commands
    }

    /// Bytes of commands, without the header.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len().saturating_sub(HEADER_BYTES)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.commands == 0
    }

    /// Writes the header, with the batch's own number of commands, and returns the entry's bytes.
    #[must_use]
    pub fn seal(mut self, header: Header) -> Bytes {
        debug_assert!(self.shared.is_none());
        if self.bytes.is_empty() {
            self.bytes.resize(HEADER_BYTES, 0);
        }
        let header = Header {
            commands: self.commands,
            ..header
        };
        self.bytes[..HEADER_BYTES].copy_from_slice(&header.encode());
        if self.bytes.len() * 4 < self.bytes.capacity() {
            // The entry stays in memory for a while, so it must not keep a mostly empty buffer
            // (rule 14).
            return Bytes::copy_from_slice(&self.bytes);
        }
        if self.bytes.capacity() > self.bytes.len() + self.bytes.len() / 4 + SPARE_BYTES {
            // Caches count an entry's length. Shrinking the buffer usually copies nothing.
            return Vec::from(self.bytes).into_boxed_slice().into();
        }
        self.bytes.freeze()
    }
}

impl Header {
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        out[0] = VERSION;
        out[1] = self.kind as u8;
        out[4..8].copy_from_slice(&self.commands.to_le_bytes());
        out[8..16].copy_from_slice(&self.origin.0.to_le_bytes());
        out[16..24].copy_from_slice(&self.seq.0.to_le_bytes());
        out[24..32].copy_from_slice(&self.acked_below.0.to_le_bytes());
        out[32..40].copy_from_slice(&self.time.0.to_le_bytes());
        out
    }

    /// A copy of the entry with this header in place of its own.
    #[must_use]
    pub fn put_into(&self, entry: &[u8]) -> Bytes {
        let mut bytes = BytesMut::from(entry);
        bytes[..HEADER_BYTES].copy_from_slice(&self.encode());
        bytes.freeze()
    }

    /// Decodes the header at the start of an entry.
    ///
    /// # Errors
    /// Fails if the entry is too short, or has an unknown version or kind.
    pub fn decode(entry: &[u8]) -> Result<Self, Error> {
        let Some(head) = entry.first_chunk::<HEADER_BYTES>() else {
            return Err(Error::Short(entry.len()));
        };
        if head[0] != VERSION {
            return Err(Error::Version(head[0]));
        }
        let kind = match head[1] {
            1 => Kind::Numbered,
            2 => Kind::Leader,
            3 => Kind::Open,
            4 => Kind::Refused,
            5 => Kind::Partial,
            other => return Err(Error::Kind(other)),
        };
        let word = |at: usize| {
            let mut bytes = [0; 8];
            bytes.copy_from_slice(&head[at..at + 8]);
            u64::from_le_bytes(bytes)
        };
        Ok(Self {
            kind,
            commands: u32::from_le_bytes([head[4], head[5], head[6], head[7]]),
            origin: OriginId(word(8)),
            seq: Seq(word(16)),
            acked_below: Seq(word(24)),
            time: Time(word(32)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_batch_keeps_little_more_memory_than_its_length() {
        for length in (1_000..200_000).step_by(7_000) {
            let mut batch = Batch::new(100_000);
            batch.push(|out| out.resize(length, 0));
            let entry = batch.seal(Header {
                kind: Kind::Numbered,
                commands: 0,
                origin: OriginId(1),
                seq: Seq(1),
                acked_below: Seq(1),
                time: Time(0),
            });
            let capacity = entry.try_into_mut().unwrap().capacity();
            assert!(capacity <= length * 5 / 4 + SPARE_BYTES, "{length}");
        }
    }

    #[test]
    fn sealed_batch_decodes_to_its_header_and_commands() {
        let mut batch = Batch::new(8);
        batch.push(|out| out.extend_from_slice(b"abc"));
        batch.push(|out| out.extend_from_slice(b"d"));
        assert_eq!((batch.commands(), batch.len()), (2, 4));
        let (mut both, empty) = (Batch::default(), Batch::default());
        both.append(&batch);
        both.append(&empty);
        both.append(&batch);
        assert_eq!((both.commands(), both.len()), (4, 8));
        let header = Header {
            kind: Kind::Numbered,
            commands: 0,
            origin: OriginId(7),
            seq: Seq(8),
            acked_below: Seq(6),
            time: Time(99),
        };
        let entry = batch.seal(header);
        assert_eq!(
            Header::decode(&entry),
            Ok(Header {
                commands: 2,
                ..header
            })
        );
        assert_eq!(&entry[HEADER_BYTES..], b"abcd");
    }

    #[test]
    fn short_header_and_unknown_version_or_kind_are_rejected() {
        assert_eq!(Header::decode(b"short"), Err(Error::Short(5)));
        let mut bytes = [0; HEADER_BYTES];
        bytes[0] = 9;
        assert_eq!(Header::decode(&bytes), Err(Error::Version(9)));
        bytes[0] = VERSION;
        bytes[1] = 77;
        assert_eq!(Header::decode(&bytes), Err(Error::Kind(77)));
    }
}
