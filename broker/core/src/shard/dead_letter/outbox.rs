//! The replicated outbox of routed dead letters, and duplicate detection for incoming ones.
//!
//! A dead message stays in its queue, undeliverable, until all its copies (*dead letters*) have
//! arrived. The route is decided once and is logged before the first copy is sent. The current
//! leader sends the remaining copies in sequence order. The receiving shard remembers the highest
//! sequence number of each sender and ignores duplicates (rule 9).
//!
//! Invariants:
//! - Sequence numbers increase even after a forced recovery, because they then start from its
//!   epoch. Before [`EPOCH_NUMBERS_SINCE`], that relies on the time.
//! - `dead_letters` is bounded by the leader's limit on dead letters in flight.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;
use smallvec::SmallVec;
use warren_cluster_core::broken;
use warren_cluster_core::ids::{ShardId, Term, Time};
use warren_cluster_core::machine::Malformed;
use warren_cluster_core::read::Reader;

use crate::ids::{MessageId, QueueId};
use crate::shard::command::Target;

/// `1 << NUMBERS_BITS` dead letters can be numbered per millisecond before the numbers overtake the
/// clock.
const NUMBERS_BITS: u32 = 14;
/// The cluster version from which a recovered shard's numbers start from its epoch.
pub(super) const EPOCH_NUMBERS_SINCE: u32 = 6;
/// The numbers of recovered shards have this bit, which no number from a clock reaches.
const RECOVERED: u64 = 1 << 63;
/// Epochs count seconds, and this many bits number the dead letters of each.
const EPOCH_NUMBERS_BITS: u32 = 31;
/// The size of an encoded dead letter without its queues and its head.
const FIXED_BYTES: usize = 36;

/// The queues of one dead letter.
type Destinations = SmallVec<[QueueId; 1]>;

/// A target's dead letters with their numbers, in ascending order.
type Sequence = VecDeque<(u64, RoutedDeadLetter)>;

/// A dead letter for some queues of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::shard) struct RoutedDeadLetter {
    /// The source queue and message.
    pub(in crate::shard) queue: QueueId,
    pub(in crate::shard) message: MessageId,
    pub(in crate::shard) to: Destinations,
    /// See [`crate::shard::effect::OutgoingDeadLetter::head`].
    pub(in crate::shard) head: Bytes,
}

impl RoutedDeadLetter {
    /// The dead letter's size in a checkpoint.
    fn bytes(&self) -> u64 {
        (FIXED_BYTES + size_of_val(&*self.to) + self.head.len()) as u64
    }
}

#[derive(Clone, Debug, Default)]
pub(in crate::shard) struct Outbox {
    /// The newest sequence number that this shard has used.
    last: u64,
    /// No sequence is empty.
    dead_letters: BTreeMap<Target, Sequence>,
    /// The newest number that was accepted from each source shard.
    taken: BTreeMap<ShardId, u64>,
    /// Like `taken`, for each existing queue that has its own sequence.
    taken_by_queue: BTreeMap<(QueueId, ShardId), u64>,
    /// The number of dead letters per message. A message with only one may have no entry.
    left: BTreeMap<(QueueId, MessageId), u32>,
    len: usize,
    bytes: u64,
}

impl Outbox {
    /// The number of dead letters that have not arrived.
    pub(in crate::shard) fn len(&self) -> usize {
        self.len
    }

    pub(in crate::shard) fn last_number(&self) -> u64 {
        self.last
    }

    /// The size of the dead letters in a checkpoint.
    pub(in crate::shard) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Skips all numbers that the shard may have used before the forced recovery that has begun the
    /// epoch of `term`. The entries that the recovery has lost may have had any time.
    pub(super) fn skip_lost_numbers(&mut self, term: Term) {
        if let Ok(epoch @ 1..) = u32::try_from(term.epoch()) {
            let first = RECOVERED | u64::from(epoch) << EPOCH_NUMBERS_BITS;
            self.last = self.last.max(first);
        }
    }

    /// Adds a message's dead letters, one per target, and returns their number.
    pub(in crate::shard) fn post(
        &mut self,
        (queue, message): (QueueId, MessageId),
        head: &[u8],
        targets: impl Iterator<Item = (Target, Destinations)>,
        now: Time,
    ) -> u32 {
        let (mut count, mut shared) = (0, None);
        for (target, to) in targets {
            let head = shared.get_or_insert_with(|| self.share_head(target, head));
            let letter = RoutedDeadLetter {
                queue,
                message,
                to,
                head: head.clone(),
            };
            self.last = (self.last + 1).max(now.0 << NUMBERS_BITS);
            let number = self.last;
            self.account(target, &letter).push_back((number, letter));
            count += 1;
        }
        if count > 1 {
            self.left.insert((queue, message), count);
        }
        count
    }

    /// Messages that die together usually have equal heads, which then share one allocation.
    fn share_head(&self, to: Target, head: &[u8]) -> Bytes {
        match self.dead_letters.get(&to).and_then(VecDeque::back) {
            Some((_, previous)) if previous.head == head => previous.head.clone(),
            _ => Bytes::copy_from_slice(head),
        }
    }

    /// Counts a new dead letter, and returns the sequence to which the caller must add it.
    fn account(&mut self, to: Target, letter: &RoutedDeadLetter) -> &mut Sequence {
        self.len += 1;
        self.bytes += letter.bytes();
        self.dead_letters.entry(to).or_default()
    }

    /// The number of dead letters for this target.
    pub(in crate::shard) fn count(&self, to: Target) -> usize {
        self.dead_letters.get(&to).map_or(0, VecDeque::len)
    }

    /// The dead letters for a target whose number is above `after`, in order.
    pub(in crate::shard) fn for_target(
        &self,
        to: Target,
        after: u64,
    ) -> impl DoubleEndedIterator<Item = (u64, &RoutedDeadLetter)> {
        let all = self.dead_letters.get(&to).into_iter();
        let letters = all.flat_map(move |all| all.range(all.partition_point(|it| it.0 <= after)..));
        letters.map(|(number, letter)| (*number, letter))
    }

    /// The shards that have at least one target with dead letters.
    pub(in crate::shard) fn target_shards(&self) -> impl Iterator<Item = ShardId> {
        let first = self.dead_letters.keys().next().map(|it| it.shard);
        std::iter::successors(first, |shard| {
            let after = (
                Bound::Excluded(*Target::all_in(*shard).end()),
                Bound::Unbounded,
            );
            let next = self.dead_letters.range(after).next();
            next.map(|(it, _)| it.shard)
        })
    }

    /// The targets in this shard that have dead letters.
    pub(in crate::shard) fn targets_in(&self, shard: ShardId) -> impl Iterator<Item = Target> {
        let targets = self.dead_letters.range(Target::all_in(shard));
        targets.map(|(it, _)| *it)
    }

    /// Removes a target's dead letters up to this number. Returns the messages that have no others.
    pub(in crate::shard) fn arrived(&mut self, at: Target, upto: u64) -> Vec<(QueueId, MessageId)> {
        let Some(letters) = self.dead_letters.get_mut(&at) else {
            return Vec::new();
        };
        let count = letters.partition_point(|it| it.0 <= upto);
        let mut messages = Vec::with_capacity(count);
        for (_, letter) in letters.drain(..count) {
            self.len -= 1;
            self.bytes -= letter.bytes();
            let message = (letter.queue, letter.message);
            if count_down(&mut self.left, &message) {
                messages.push(message);
            }
        }
        if letters.is_empty() {
            self.dead_letters.remove(&at);
        } else if letters.len() * 8 < letters.capacity() {
            letters.shrink_to(letters.len() * 2);
        }
        messages
    }

    /// Finds the messages that have a dead letter up to this number for a target, and removes their
    /// dead letters for all targets.
    pub(super) fn withdraw(&mut self, at: Target, upto: u64) -> BTreeSet<(QueueId, MessageId)> {
        let first = self.for_target(at, 0).take_while(|it| it.0 <= upto);
        let messages = BTreeSet::from_iter(first.map(|(_, it)| (it.queue, it.message)));
        self.dead_letters.retain(|_, letters| {
            letters.retain(|(_, letter)| {
                let message = (letter.queue, letter.message);
                let is_withdrawn = messages.contains(&message);
                if is_withdrawn {
                    self.len -= 1;
                    self.bytes -= letter.bytes();
                    self.left.remove(&message);
                }
                !is_withdrawn
            });
            !letters.is_empty()
        });
        messages
    }

    /// Records the number of an incoming dead letter. Returns false if it is a duplicate.
    pub(in crate::shard) fn take(&mut self, from: ShardId, number: u64) -> bool {
        let newest = self.taken.entry(from).or_default();
        let is_new = number > *newest || broken!("dead_letter_duplicated");
        *newest = number.max(*newest);
        is_new
    }

    /// The number of the newest dead letter in the queue's own sequence from a shard.
    pub(in crate::shard) fn taken_by(&self, queue: QueueId, from: ShardId) -> u64 {
        self.taken_by_queue.get(&(queue, from)).map_or(0, |it| *it)
    }

    /// Like [`Self::take`], for a dead letter in the queue's own sequence.
    pub(in crate::shard) fn take_for(
        &mut self,
        queue: QueueId,
        from: ShardId,
        number: u64,
    ) -> bool {
        let newest = self.taken_by_queue.entry((queue, from)).or_default();
        std::mem::replace(newest, number.max(*newest)) < number || broken!("dead_letter_duplicated")
    }

    /// Forgets the sequences of a deleted queue.
    pub(in crate::shard) fn forget(&mut self, queue: QueueId) {
        let all = (queue, ShardId(0))..=(queue, ShardId(u32::MAX));
        self.taken_by_queue
            .extract_if(all, |_, _| true)
            .for_each(drop);
    }

    /// The position of each queue's own sequence, as [`Self::decode_taken`] reads it.
    pub(in crate::shard) fn encoded_taken(&self) -> impl Iterator<Item = Vec<u8>> {
        self.taken_by_queue.iter().map(|((queue, from), number)| {
            [
                &queue.0.to_le_bytes()[..],
                &from.0.to_le_bytes(),
                &number.to_le_bytes(),
            ]
            .concat()
        })
    }

    pub(in crate::shard) fn decode_taken(
        &mut self,
        reader: &mut Reader<'_>,
    ) -> Result<(), Malformed> {
        let key = (QueueId(reader.u64()?), ShardId(reader.u32()?));
        self.taken_by_queue.insert(key, reader.u64()?);
        Ok(())
    }

    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.last == 0 && self.taken.is_empty()
    }

    /// Appends the sequence numbers, for the start of a checkpoint.
    pub(in crate::shard) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.last.to_le_bytes());
        out.extend_from_slice(&(self.taken.len() as u32).to_le_bytes());
        for (shard, newest) in &self.taken {
            out.extend_from_slice(&shard.0.to_le_bytes());
            out.extend_from_slice(&newest.to_le_bytes());
        }
    }

    pub(in crate::shard) fn decode(&mut self, reader: &mut Reader<'_>) -> Result<(), Malformed> {
        self.last = reader.u64()?;
        for _ in 0..reader.u32()? {
            let shard = ShardId(reader.u32()?);
            self.taken.insert(shard, reader.u64()?);
        }
        Ok(())
    }

    /// Each dead letter, as [`Self::decode_dead_letter`] reads it.
    pub(in crate::shard) fn encoded(&self) -> impl Iterator<Item = Vec<u8>> {
        let targets = self.dead_letters.iter();
        let all = targets.flat_map(|(to, letters)| letters.iter().map(move |it| (to, it)));
        all.map(|(to, (number, letter))| {
            let mut out = Vec::with_capacity(64 + letter.head.len());
            out.extend_from_slice(&to.shard.0.to_le_bytes());
            out.extend_from_slice(&number.to_le_bytes());
            out.extend_from_slice(&letter.queue.0.to_le_bytes());
            out.extend_from_slice(&letter.message.0.to_le_bytes());
            to.encode_queues(&letter.to, &mut out);
            out.extend_from_slice(&(letter.head.len() as u32).to_le_bytes());
            out.extend_from_slice(&letter.head);
            out
        })
    }

    pub(in crate::shard) fn decode_dead_letter(
        &mut self,
        reader: &mut Reader<'_>,
    ) -> Result<(), Malformed> {
        let to = ShardId(reader.u32()?);
        let number = reader.u64()?;
        let queue = QueueId(reader.u64()?);
        let message = MessageId(reader.u64()?);
        let (to, queues) = Target::decode_queues(to, reader)?;
        let head = reader.u32()? as usize;
        let letter = RoutedDeadLetter {
            queue,
            message,
            to: queues.iter().collect(),
            head: Bytes::copy_from_slice(reader.take(head)?),
        };
        // A checkpoint's chunks may come in any order.
        let known = self.dead_letters.get(&to);
        let found = known.map_or(Err(0), |all| all.binary_search_by_key(&number, |it| it.0));
        let Err(at) = found else {
            return Err(reader.malformed("duplicate dead letter"));
        };
        *self.left.entry((queue, message)).or_default() += 1;
        self.account(to, &letter).insert(at, (number, letter));
        Ok(())
    }
}

/// Decrements a count. Returns true if it reaches zero or is missing.
fn count_down<K: Ord>(counts: &mut BTreeMap<K, u32>, key: &K) -> bool {
    let Some(count) = counts.get_mut(key) else {
        return true;
    };
    *count -= 1;
    let is_last = *count == 0;
    if is_last {
        counts.remove(key);
    }
    is_last
}

#[cfg(test)]
mod tests {
    use super::*;

    fn post(letters: &mut Outbox, message: u64, targets: &[Target], now: Time) {
        let queues = || Destinations::from_slice(&[QueueId(9)]);
        let targets = targets.iter().map(|it| (*it, queues()));
        letters.post((QueueId(1), MessageId(message)), b"head", targets, now);
    }

    #[test]
    fn message_is_removed_when_its_last_dead_letter_arrives() {
        let mut letters = Outbox::default();
        let (a, b) = (ShardId(1).into(), ShardId(2).into());
        post(&mut letters, 1, &[a, b], Time(5));
        post(&mut letters, 2, &[a], Time(5));
        let targets = letters
            .target_shards()
            .flat_map(|it| letters.targets_in(it));
        assert!(targets.eq([a, b]));
        let numbers: Vec<u64> = letters.for_target(a, 0).map(|(number, _)| number).collect();
        assert_eq!(numbers, [5 << 14, (5 << 14) + 2]);
        assert_eq!(letters.for_target(a, numbers[0]).count(), 1);
        assert_eq!(letters.arrived(a, numbers[0]), []);
        assert_eq!(letters.arrived(b, u64::MAX), [(QueueId(1), MessageId(1))]);
        assert_eq!(letters.arrived(a, u64::MAX), [(QueueId(1), MessageId(2))]);
        assert_eq!((letters.len(), letters.bytes()), (0, 0));
        post(&mut letters, 3, &[a], Time(4));
        let next = letters.for_target(a, 0).map(|(number, _)| number).next();
        assert_eq!(next, Some((5 << 14) + 3), "whatever the clock says");
    }

    #[test]
    fn duplicates_are_detected_after_a_checkpoint() {
        let mut letters = Outbox::default();
        let from = ShardId(7);
        assert!(letters.take(from, 3) && letters.take(from, 5));
        assert!(!letters.take(from, 4) && !letters.take(from, 5));
        let (a, b) = (ShardId(1).into(), ShardId(2).into());
        post(&mut letters, 1, &[a, b], Time(5));
        post(&mut letters, 2, &[a], Time(5));
        let (mut head, mut restored) = (Vec::new(), Outbox::default());
        letters.encode(&mut head);
        let read = restored.decode(&mut Reader::new("letters", &head));
        assert_eq!(read, Ok(()));
        for bytes in Vec::from_iter(letters.encoded()).into_iter().rev() {
            let read = restored.decode_dead_letter(&mut Reader::new("letter", &bytes));
            assert_eq!(read, Ok(()));
        }
        assert!(!restored.take(from, 5) && restored.take(from, 6));
        assert_eq!(restored.dead_letters, letters.dead_letters);
        assert_eq!(restored.bytes(), letters.encoded().flatten().count() as u64);
        assert_eq!(restored.last, letters.last);
        assert_eq!(restored.arrived(b, u64::MAX), []);
        let both = [1, 2].map(|id| (QueueId(1), MessageId(id)));
        assert_eq!(restored.arrived(a, u64::MAX), both);
    }

    #[test]
    fn checkpoint_with_a_repeated_number_is_refused() {
        let (mut letters, mut restored) = (Outbox::default(), Outbox::default());
        post(&mut letters, 1, &[ShardId(1).into()], Time(5));
        let bytes = Vec::from_iter(letters.encoded().flatten());
        let mut decode = || restored.decode_dead_letter(&mut Reader::new("letter", &bytes));
        assert_eq!(decode(), Ok(()));
        assert!(decode().is_err());
    }
}
