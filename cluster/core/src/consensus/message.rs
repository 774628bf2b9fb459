//! The Raft messages between the replicas of a shard, and their encoding.
//!
//! Layout, little endian: kind u8, flags u8 (1: reject, 2: with a snapshot, 4: at rest), zero u16,
//! context length u32, entries u32, then u64: from, to, term, log term, index, commit, commit term,
//! reject hint, requested snapshot, priority, stamp; then the snapshot (index u64, term u64,
//! members), the context, and the entries: term u64, index u64, kind u8, three zeros, length u32,
//! data.
//!
//! Warren adds two fields to Raft's. `stamp` is the sender's monotonic time in a heartbeat, and is
//! echoed in the response. `at rest` (flag 4) means that neither the heartbeat nor its response is
//! urgent. Decoding rejects message kinds that are local to a replica.

use bytes::{Buf, BufMut, Bytes};
use raft::prelude::{Message as RaftMessage, MessageType, Snapshot};

use super::{Entry, EntryKind, Members};
use crate::footprint::cacheable;
use crate::ids::{Index, Instant, ReplicaId, Term};
use crate::machine::Malformed;
use crate::read;
use crate::send_buffer::SendBuffer;

const REJECT: u8 = 1;
const SNAPSHOT: u8 = 2;
const AT_REST: u8 = 4;
const FIXED_BYTES: usize = 12 + 11 * 8;
/// The maximum size of a message's `context`. A valid one has only a few bytes.
const CONTEXT_BYTES_MAX: u32 = 256;
const ENTRY_HEAD_BYTES: usize = 24;
/// The maximum size of a membership change, which bounds the input of the protobuf parser.
const CHANGE_BYTES_MAX: usize = 4096;

/// A Raft message from one replica to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    pub from: ReplicaId,
    pub to: ReplicaId,
    kind: u8,
    reject: bool,
    term: Term,
    log_term: Term,
    index: Index,
    commit: Index,
    commit_term: Term,
    reject_hint: u64,
    request_snapshot: u64,
    priority: i64,
    pub(super) stamp: Instant,
    pub(super) at_rest: bool,
    snapshot: Option<SnapshotOf>,
    context: Bytes,
    entries: Vec<Entry>,
}

/// The metadata of a Raft snapshot. Its contents are transferred separately.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotOf {
    pub index: Index,
    pub term: Term,
    pub members: Members,
}

impl Message {
    /// Whether the message may overtake entries, as votes, heartbeats and responses may. An empty
    /// append that announces a commit may not. The follower would reject it, and the leader would
    /// resend all entries.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.entries.is_empty() && self.kind != MessageType::MsgAppend as u8
    }

    /// Whether the message may wait for the lane's next round of heartbeats. That applies to a
    /// heartbeat and its response while the leader has its lease or is idle.
    #[must_use]
    pub fn can_wait(&self) -> bool {
        self.at_rest
    }

    #[must_use]
    pub fn has_entries(&self) -> bool {
        !self.entries.is_empty()
    }

    pub(crate) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub(crate) fn entries_mut(&mut self) -> &mut Vec<Entry> {
        &mut self.entries
    }

    /// The sender's commit index.
    pub(crate) fn commit(&self) -> Index {
        self.commit
    }

    /// A message without any content.
    #[cfg(test)]
    fn of_type(msg_type: MessageType) -> Self {
        Self::of(&RaftMessage {
            msg_type,
            ..RaftMessage::default()
        })
    }

    #[cfg(test)]
    pub(crate) fn empty_append() -> Self {
        Self::of_type(MessageType::MsgAppend)
    }

    #[cfg(test)]
    pub(crate) fn entries_count(&self) -> usize {
        self.entries.len()
    }

    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    pub(super) fn is_heartbeat(&self) -> bool {
        self.kind == MessageType::MsgHeartbeat as u8
    }

    pub(super) fn is_heartbeat_response(&self) -> bool {
        self.kind == MessageType::MsgHeartbeatResponse as u8
    }

    /// Drops the commit notices and acknowledgements that a later message makes redundant. raft-rs
    /// sends a notice for each acknowledgement, and acknowledges each notice, so a node with a
    /// backlog would send dozens of them together.
    pub(super) fn drop_superseded(messages: &mut Vec<Self>) {
        if messages.len() < 2 {
            return;
        }
        let mut kept = 0;
        for at in 0..messages.len() {
            if !messages[at].is_superseded(&messages[at + 1..]) {
                if kept < at {
                    messages.swap(kept, at);
                }
                kept += 1;
            }
        }
        messages.truncate(kept);
    }

    fn is_superseded(&self, later: &[Self]) -> bool {
        let kinds = [
            MessageType::MsgAppend as u8,
            MessageType::MsgAppendResponse as u8,
        ];
        if self.has_entries() || self.reject || !kinds.contains(&self.kind) {
            return false;
        }
        let next = later
            .iter()
            .find(|it| (it.to, it.kind) == (self.to, self.kind));
        next.is_some_and(|it| it.term == self.term && !it.reject && it.index >= self.index)
    }

    /// The snapshot that the message announces.
    #[must_use]
    pub fn snapshot(&self) -> Option<&SnapshotOf> {
        self.snapshot.as_ref()
    }

    /// Appends the encoding. The data of large entries is attached without copying.
    pub fn encode(&self, out: &mut SendBuffer) {
        let flags = if self.reject { REJECT } else { 0 }
            | if self.snapshot.is_some() { SNAPSHOT } else { 0 }
            | if self.at_rest { AT_REST } else { 0 };
        let context = u32::try_from(self.context.len()).expect("a context is small");
        let entries = u32::try_from(self.entries.len()).expect("a message has few entries");
        // The fields are assembled first, because each append to the buffer is a call.
        let mut head = [0; FIXED_BYTES];
        head[..2].copy_from_slice(&[self.kind, flags]);
        head[4..8].copy_from_slice(&context.to_le_bytes());
        head[8..12].copy_from_slice(&entries.to_le_bytes());
        let words = [
            self.from.0,
            self.to.0,
            self.term.0,
            self.log_term.0,
            self.index.0,
            self.commit.0,
            self.commit_term.0,
            self.reject_hint,
            self.request_snapshot,
            self.priority.cast_unsigned(),
            self.stamp.0,
        ];
        head[12..].copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
        let fixed = out.open();
        fixed.put_slice(&head);
        if let Some(snapshot) = &self.snapshot {
            fixed.put_u64_le(snapshot.index.0);
            fixed.put_u64_le(snapshot.term.0);
            snapshot.members.encode(fixed);
        }
        fixed.put_slice(&self.context);
        for entry in &self.entries {
            let length = u32::try_from(entry.data.len()).expect("entries are below 1 GiB");
            let mut head = [0; ENTRY_HEAD_BYTES];
            head[..8].copy_from_slice(&entry.term.0.to_le_bytes());
            head[8..16].copy_from_slice(&entry.index.0.to_le_bytes());
            head[16] = entry.kind as u8;
            head[20..].copy_from_slice(&length.to_le_bytes());
            out.open().put_slice(&head);
            out.attach(&entry.data);
        }
    }

    /// Decodes the result of [`Self::encode`]. `bytes` is part of a buffer of `whole` bytes. An
    /// entry's data is copied if it is only a small part of that buffer (rule 14).
    ///
    /// # Errors
    /// Fails if the bytes are malformed, or if the message type is local to a replica.
    pub fn decode(bytes: &Bytes, whole: usize) -> Result<Self, Malformed> {
        let mut rest = bytes.clone();
        let read = read(&mut rest, whole);
        read.map_err(|cause| Malformed {
            what: "Raft message",
            at: bytes.len() - rest.len(),
            cause,
        })
    }

    pub(super) fn of(message: &RaftMessage) -> Self {
        let snapshot = message.snapshot.as_ref().map(|snapshot| {
            let metadata = snapshot.get_metadata();
            SnapshotOf {
                index: Index(metadata.index),
                term: Term(metadata.term),
                members: Members::of(metadata.get_conf_state()),
            }
        });
        Self {
            from: ReplicaId(message.from),
            to: ReplicaId(message.to),
            kind: message.msg_type as u8,
            reject: message.reject,
            term: Term(message.term),
            log_term: Term(message.log_term),
            index: Index(message.index),
            commit: Index(message.commit),
            commit_term: Term(message.commit_term),
            reject_hint: message.reject_hint,
            request_snapshot: message.request_snapshot,
            priority: message.priority,
            stamp: Instant(0),
            at_rest: false,
            snapshot,
            context: message.context.clone(),
            entries: message.entries.iter().map(Entry::of).collect(),
        }
    }

    pub(super) fn into_raft(self) -> RaftMessage {
        let mut message = RaftMessage {
            from: self.from.0,
            to: self.to.0,
            term: self.term.0,
            log_term: self.log_term.0,
            index: self.index.0,
            commit: self.commit.0,
            commit_term: self.commit_term.0,
            reject: self.reject,
            reject_hint: self.reject_hint,
            request_snapshot: self.request_snapshot,
            priority: self.priority,
            context: self.context,
            ..RaftMessage::default()
        };
        message.set_msg_type(peer_kind(self.kind).expect("checked when it was read"));
        if let Some(of) = self.snapshot {
            message.set_snapshot(of.into_raft());
        }
        let entries = self.entries.into_iter().map(Entry::into_raft);
        message.set_entries(entries.collect::<Vec<_>>().into());
        message
    }
}

impl SnapshotOf {
    pub(super) fn into_raft(self) -> Snapshot {
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = self.index.0;
        metadata.term = self.term.0;
        metadata.set_conf_state(self.members.into_raft());
        snapshot
    }
}

/// Decodes a message type that replicas may send to each other.
fn peer_kind(kind: u8) -> Option<MessageType> {
    use MessageType as T;
    let all = [
        T::MsgAppend,
        T::MsgAppendResponse,
        T::MsgRequestVote,
        T::MsgRequestVoteResponse,
        T::MsgSnapshot,
        T::MsgHeartbeat,
        T::MsgHeartbeatResponse,
        T::MsgTimeoutNow,
        T::MsgRequestPreVote,
        T::MsgRequestPreVoteResponse,
    ];
    all.into_iter().find(|it| *it as u8 == kind)
}

fn read(rest: &mut Bytes, whole: usize) -> Result<Message, &'static str> {
    if rest.len() < FIXED_BYTES {
        return Err(read::TRUNCATED);
    }
    let kind = rest.get_u8();
    if peer_kind(kind).is_none() {
        return Err("invalid message type");
    }
    let flags = rest.get_u8();
    if rest.get_u16_le() != 0 || flags & !(REJECT | SNAPSHOT | AT_REST) != 0 {
        return Err("unknown flags");
    }
    let (context, entries) = (rest.get_u32_le(), rest.get_u32_le());
    if context > CONTEXT_BYTES_MAX {
        return Err("the context is too long");
    }
    let mut message = Message {
        kind,
        reject: flags & REJECT != 0,
        from: ReplicaId(rest.get_u64_le()),
        to: ReplicaId(rest.get_u64_le()),
        term: Term(rest.get_u64_le()),
        log_term: Term(rest.get_u64_le()),
        index: Index(rest.get_u64_le()),
        commit: Index(rest.get_u64_le()),
        commit_term: Term(rest.get_u64_le()),
        reject_hint: rest.get_u64_le(),
        request_snapshot: rest.get_u64_le(),
        priority: rest.get_u64_le().cast_signed(),
        stamp: Instant(rest.get_u64_le()),
        at_rest: flags & AT_REST != 0,
        snapshot: None,
        context: Bytes::new(),
        entries: Vec::new(),
    };
    if flags & SNAPSHOT != 0 {
        message.snapshot = Some(SnapshotOf {
            index: Index(read::u64(rest)?),
            term: Term(read::u64(rest)?),
            members: Members::decode(rest)?,
        });
    } else if kind == MessageType::MsgSnapshot as u8 {
        return Err("the snapshot has no index");
    }
    if rest.len() < context as usize {
        return Err(read::TRUNCATED);
    }
    message.context = Bytes::copy_from_slice(&rest.split_to(context as usize));
    // The capacity is bounded by the input's size, because the count is not trusted.
    let most = rest.len() / ENTRY_HEAD_BYTES;
    message.entries.reserve(most.min(entries as usize));
    for _ in 0..entries {
        message.entries.push(read_entry(rest, whole)?);
    }
    if rest.is_empty() {
        Ok(message)
    } else {
        Err("unexpected trailing bytes")
    }
}

fn read_entry(rest: &mut Bytes, whole: usize) -> Result<Entry, &'static str> {
    if rest.len() < ENTRY_HEAD_BYTES {
        return Err(read::TRUNCATED);
    }
    let (term, index) = (Term(rest.get_u64_le()), Index(rest.get_u64_le()));
    let kind = EntryKind::decode(rest.get_u8()).map_err(|error| error.cause)?;
    rest.advance(3);
    let length = rest.get_u32_le() as usize;
    if rest.len() < length {
        return Err(read::TRUNCATED);
    }
    if kind != EntryKind::Normal && length > CHANGE_BYTES_MAX {
        return Err("the membership change is too long");
    }
    Ok(Entry {
        term,
        index,
        kind,
        data: cacheable(rest.split_to(length), whole),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixture;

    fn message() -> Message {
        let entry = |index, kind, data: &[u8]| Entry {
            term: Term(3),
            index: Index(index),
            kind,
            data: Bytes::copy_from_slice(data),
        };
        Message {
            from: ReplicaId(1 << 32 | 5),
            to: ReplicaId(2 << 32 | 5),
            kind: MessageType::MsgAppend as u8,
            reject: true,
            term: Term(3),
            log_term: Term(2),
            index: Index(8),
            commit: Index(7),
            commit_term: Term(1),
            reject_hint: 6,
            request_snapshot: 4,
            priority: -1,
            stamp: Instant(99),
            at_rest: false,
            snapshot: Some(SnapshotOf {
                index: Index(5),
                term: Term(2),
                members: Members {
                    voters: vec![ReplicaId(1)],
                    learners: vec![ReplicaId(2)],
                    auto_leave: true,
                    ..Members::default()
                },
            }),
            context: Bytes::from_static(b"CampaignTransfer"),
            entries: vec![
                entry(9, EntryKind::Normal, b"commands"),
                entry(10, EntryKind::MembersChange, b""),
            ],
        }
    }

    #[test]
    fn only_redundant_notices_and_acknowledgements_are_dropped() {
        for kind in [MessageType::MsgAppend, MessageType::MsgAppendResponse] {
            let empty = |to, index| Message {
                to: ReplicaId(to),
                kind: kind as u8,
                reject: false,
                index: Index(index),
                entries: Vec::new(),
                ..message()
            };
            let needed = [
                empty(3, 1),
                Message {
                    entries: message().entries,
                    ..empty(2, 5)
                },
                empty(2, 8),
                empty(2, 7),
                Message {
                    reject: true,
                    ..empty(2, 8)
                },
                empty(2, 9),
                Message {
                    term: Term(9),
                    ..empty(2, 9)
                },
            ];
            let mut messages = [&[empty(2, 4), empty(2, 5)][..], &needed].concat();
            Message::drop_superseded(&mut messages);
            assert_eq!(messages, needed);
        }
    }

    fn bytes(message: &Message) -> Bytes {
        let mut parts = SendBuffer::default();
        message.encode(&mut parts);
        parts.into_bytes()
    }

    #[test]
    fn encoding_matches_the_fixture() {
        let bytes = Bytes::from(fixture("replica_message_v1.hex", &bytes(&message())));
        assert_eq!(Message::decode(&bytes, 0), Ok(message()));
    }

    #[test]
    fn conversion_to_raft_rs_and_back_is_lossless() {
        let there = Message {
            stamp: Instant(0),
            ..message()
        };
        assert_eq!(Message::of(&there.clone().into_raft()), there);
    }

    #[test]
    fn truncated_or_local_message_is_rejected() {
        let whole = bytes(&message());
        for cut in 0..whole.len() {
            assert!(Message::decode(&whole.slice(..cut), 0).is_err());
        }
        for kind in [0, 1, 2, 10, 11, 12, 13, 15, 16, 19, 255] {
            let mut changed = whole.to_vec();
            changed[0] = kind;
            assert!(Message::decode(&changed.into(), 0).is_err(), "kind {kind}");
        }
        let mut many = whole.to_vec();
        many[8..12].fill(255);
        assert!(Message::decode(&many.into(), 0).is_err());
    }
}
