//! Keeps a leader from sending a batch back to the follower that forwarded it (decision 0177).
//!
//! The append has a *reference* instead of the entry's data: a marker u8, then origin u64, seq u64
//! and CRC-32C u32, little endian. No entry is that short.
//!
//! Invariants:
//! - Raft and the log never see a reference. An append ends before an entry that cannot be
//!   restored, which Raft treats like a lost message.
//! - A leader sends one reference per entry at most, so a retransmission has the data.

use std::collections::{BTreeMap, VecDeque};

use bytes::{BufMut, Bytes};

use super::Replica;
use crate::batch::Header;
use crate::broken;
use crate::consensus::{Entry, EntryKind, Message};
use crate::ids::{Index, Instant, NodeId, OriginId, Seq, Term};
use crate::machine::Machine;

const MARKER: u8 = 0xff;
const REFERENCE_BYTES: usize = 21;
/// A smaller entry is cheaper to send than to track.
const ENTRY_BYTES_MIN: usize = 512;
/// An outcome can overtake its append, so answered batches are kept too, within these limits.
const KEPT_BYTES_MAX: usize = 16 << 20;
const KEPT_MILLIS: u64 = 5_000;
/// The limit for the answered batches of all shards. A node with a stalled or full disk gets the
/// outcomes of all its batches, but no appends.
const NODE_BYTES_MAX: usize = 64 << 20;
/// The capacity that an empty list of batches keeps.
const SLOTS_KEPT: usize = 16;

type BatchId = (OriginId, Seq);

#[derive(Debug, Default)]
pub(crate) struct BatchReferences {
    /// On a leader: the entries that a follower has forwarded, and has not been sent yet.
    senders: BTreeMap<Index, (Term, NodeId)>,
    /// On a follower: its forwarded batches that no append has named yet, in ascending order.
    kept: VecDeque<(BatchId, Instant, Bytes)>,
    kept_bytes: usize,
}

fn id_of(data: &[u8]) -> Option<BatchId> {
    Header::decode(data).ok().map(|it| (it.origin, it.seq))
}

fn reference((origin, seq): BatchId, data: &[u8]) -> [u8; REFERENCE_BYTES] {
    let mut reference = [MARKER; REFERENCE_BYTES];
    let mut rest = &mut reference[1..];
    rest.put_u64_le(origin.0);
    rest.put_u64_le(seq.0);
    rest.put_u32_le(crc32c::crc32c(data));
    reference
}

/// The batch that an entry refers to, or `None` if the entry has its data.
fn referred(entry: &Entry) -> Option<BatchId> {
    if entry.kind != EntryKind::Normal || entry.data.len() != REFERENCE_BYTES {
        return None;
    }
    let mut rest = entry.data.strip_prefix(&[MARKER])?;
    let origin = OriginId(crate::read::u64(&mut rest).ok()?);
    Some((origin, Seq(crate::read::u64(&mut rest).ok()?)))
}

impl BatchReferences {
    fn keep(&mut self, data: &Bytes, now: Instant) {
        let Some(id) = id_of(data) else {
            return;
        };
        let batch = (id, now, data.clone());
        self.kept_bytes += data.len();
        match self.kept.binary_search_by_key(&id, |it| it.0) {
            // A retransmission can have a newer header.
            Ok(at) => self.kept_bytes -= std::mem::replace(&mut self.kept[at], batch).2.len(),
            Err(at) => self.kept.insert(at, batch),
        }
    }

    fn take(&mut self, id: BatchId) -> Option<Bytes> {
        let at = self.kept.binary_search_by_key(&id, |it| it.0).ok()?;
        let (_, _, data) = self.kept.remove(at)?;
        self.kept_bytes -= data.len();
        Some(data)
    }

    /// Enforces the limits. The batches from `unanswered` on stay, because they share their memory
    /// with the origin.
    fn trim(&mut self, unanswered: Option<BatchId>, bytes_max: usize, now: Instant) {
        while let Some(&(id, since, _)) = self.kept.front()
            && unanswered.is_none_or(|first| id.0 != first.0 || id < first)
            && (self.kept_bytes > bytes_max || since.plus_millis(KEPT_MILLIS) <= now)
        {
            self.take(id);
        }
        if self.kept.is_empty() {
            self.kept.shrink_to(SLOTS_KEPT);
        }
    }

    fn shorten(&mut self, to: NodeId, entry: &mut Entry) {
        if self.senders.get(&entry.index) == Some(&(entry.term, to))
            && let Some(id) = id_of(&entry.data)
        {
            self.senders.remove(&entry.index);
            entry.data = Bytes::copy_from_slice(&reference(id, &entry.data));
        }
    }

    /// Returns whether the entry has its data afterwards.
    fn restore(&mut self, entry: &mut Entry) -> bool {
        let Some(id) = referred(entry) else {
            if !self.kept.is_empty()
                && let Some(id) = id_of(&entry.data)
            {
                self.take(id);
            }
            return true;
        };
        let data = match broken!("wrong_batch_restored") {
            true => self.kept.front().map(|it| it.2.clone()),
            false => self
                .take(id)
                .filter(|it| reference(id, it) == entry.data[..]),
        };
        let Some(data) = data else {
            return false;
        };
        entry.data = data;
        true
    }

    /// Replaces the entries that the receiver of an outgoing message already has.
    pub(crate) fn shorten_append(&mut self, message: &mut Message) {
        let to = message.to.node();
        for entry in message.entries_mut() {
            self.shorten(to, entry);
        }
    }

    /// Replaces the references in a received message with this node's batches.
    pub(crate) fn restore_append(&mut self, message: &mut Message) {
        let entries = message.entries_mut();
        if let Some(missing) = entries.iter_mut().position(|it| !self.restore(it)) {
            entries.truncate(missing);
        }
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Keeps a batch that this node forwards, until the leader's append for it arrives.
    pub(super) fn keep_forwarded(&mut self, data: &Bytes, now: Instant) {
        if data.len() >= ENTRY_BYTES_MIN && self.is_here() && !self.shard().is_rows() {
            self.batch_references.keep(data, now);
            self.trim_own_references(KEPT_BYTES_MAX, now);
        }
    }

    /// Records that a follower has the data of the newest entry, unless this leader has changed,
    /// refused or deferred the follower's batch.
    pub(super) fn note_forwarded(&mut self, from: NodeId, data: &Bytes) {
        if data.len() >= ENTRY_BYTES_MIN
            && !self.shard().is_rows()
            && self.consensus.members().on(from).is_some()
            && let Some(entry) = self.consensus.entry(self.consensus.last().0)
            && std::ptr::eq(&entry.data[..], &data[..])
        {
            let senders = &mut self.batch_references.senders;
            senders.insert(entry.index, (entry.term, from));
        }
    }

    /// Enforces the limits for all replicas of a node. Runs at every tick.
    pub(crate) fn trim_batch_references(replicas: &mut [Self], now: Instant) {
        let answered = |it: &Self| {
            it.batch_references
                .kept_bytes
                .saturating_sub(it.origin.bytes())
        };
        let fits = replicas.iter().map(answered).sum::<usize>() <= NODE_BYTES_MAX;
        for replica in replicas {
            replica.trim_own_references(if fits { KEPT_BYTES_MAX } else { 0 }, now);
        }
    }

    /// A follower that lags gets whole entries, because it may have restarted.
    fn trim_own_references(&mut self, bytes_max: usize, now: Instant) {
        let (applied, _) = self.applied();
        let references = &mut self.batch_references;
        references.senders.retain(|index, _| *index > applied);
        references.trim(self.origin.position(), bytes_max, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{Batch, Kind};
    use crate::ids::Time;

    const ORIGIN: OriginId = OriginId(4);
    const FOLLOWER: NodeId = NodeId(2);

    fn entry(seq: u64, filler: u8) -> Entry {
        Entry {
            term: Term(1),
            index: Index(seq),
            kind: EntryKind::Normal,
            data: Batch::of(&[filler; ENTRY_BYTES_MIN]).seal(Header {
                kind: Kind::Numbered,
                commands: 0,
                origin: ORIGIN,
                seq: Seq(seq),
                acked_below: Seq(1),
                time: Time(0),
            }),
        }
    }

    fn shortened(seq: u64) -> Entry {
        let mut entry = entry(seq, 0);
        entry.data = Bytes::copy_from_slice(&reference((ORIGIN, Seq(seq)), &entry.data));
        entry
    }

    #[test]
    fn only_the_first_append_to_the_forwarding_node_has_a_reference() {
        let mut leader = BatchReferences::default();
        leader.senders.insert(Index(1), (Term(1), FOLLOWER));
        let sent = [NodeId(3), FOLLOWER, FOLLOWER].map(|to| {
            let mut entry = entry(1, 0);
            leader.shorten(to, &mut entry);
            entry
        });
        assert_eq!(sent, [entry(1, 0), shortened(1), entry(1, 0)]);
    }

    #[test]
    fn append_ends_before_a_batch_that_is_missing_or_differs() {
        for second in [None, Some(entry(2, 9))] {
            let mut follower = crate::testing::replica();
            for kept in [entry(1, 0), entry(3, 0)].into_iter().chain(second) {
                follower.batch_references.keep(&kept.data, Instant(0));
            }
            let mut message = Message::empty_append();
            message.entries_mut().extend([1, 2, 3].map(shortened));
            follower.batch_references.restore_append(&mut message);
            assert_eq!(message.entries(), [entry(1, 0)]);
        }
    }

    #[test]
    fn answered_batches_of_all_shards_share_one_limit() {
        let mut data = vec![0; KEPT_BYTES_MAX];
        let start = entry(1, 0).data;
        data[..start.len()].copy_from_slice(&start);
        let data = Bytes::from(data);
        let fitting = NODE_BYTES_MAX / KEPT_BYTES_MAX;
        for (shards, expected) in [(fitting, NODE_BYTES_MAX), (fitting + 1, 0)] {
            let mut replicas = Vec::from_iter((0..shards).map(|_| crate::testing::replica()));
            for replica in &mut replicas {
                replica.batch_references.keep(&data, Instant(0));
            }
            Replica::trim_batch_references(&mut replicas, Instant(0));
            let kept = replicas.iter().map(|it| it.batch_references.kept_bytes);
            assert_eq!(kept.sum::<usize>(), expected);
        }
    }

    #[test]
    fn batch_is_kept_until_its_append_arrives_or_it_is_answered_and_old() {
        let mut follower = BatchReferences::default();
        for seq in [1, 2, 1, 2] {
            follower.keep(&entry(seq, 0).data, Instant(0));
        }
        for (millis, count) in [(KEPT_MILLIS - 1, 2), (KEPT_MILLIS, 1)] {
            follower.trim(
                Some((ORIGIN, Seq(2))),
                KEPT_BYTES_MAX,
                Instant(0).plus_millis(millis),
            );
            assert_eq!(follower.kept.len(), count);
        }
        assert!(follower.restore(&mut entry(2, 0)));
        assert_eq!(follower.kept_bytes, 0);
    }
}
