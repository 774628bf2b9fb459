//! The format of a block: about a megabyte of messages, ascending by queue and id.
//!
//! Each record has the queue u64, the id u64, the message's state, its length u32 and the stored
//! message. If an earlier record of the block has the same message, the length is `u32::MAX`, and
//! the number u32 of that record follows. Numbers are little endian.
//!
//! Invariant: a block never refers to another block, so it is read, reused and lost as a whole.

use std::collections::HashMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use warren_broker_core::ids::QueueId;
use warren_broker_core::message::{self, MessageParts};
use warren_broker_core::shard::backup::{MessageState, SavedMessage};

use super::catalog::BlockPlace;
use crate::backup::encryption::{self, Key};

/// A block is closed when it has this size, unless it has repeated messages.
pub(super) const BLOCK_BYTES: usize = 1 << 20;
/// The limit for a block's repeated messages, apart from the largest one.
const REPEATED_BYTES_MAX: usize = 8 << 20;
/// The messages of earlier blocks are forgotten when there are more than this many.
const SEEN_MESSAGES_MAX: usize = 1 << 17;
/// Takes the place of the length in a record that refers to an earlier one.
const REFERENCE: u32 = u32::MAX;
/// The size of a record with a reference.
const REFERENCE_BYTES: usize = 24 + MessageState::ENCODED_BYTES;

/// Fills one block after another, and stores equal messages once per block.
///
/// A message is *repeated* if an earlier block has it too, which suggests that more queues have it.
/// A block grows until it has as many other bytes as repeated ones. Otherwise, a megabyte of unread
/// broadcasts would close the block before the next queue could refer to them.
#[derive(Default)]
pub(super) struct Builder {
    /// The number of the open block.
    block: u64,
    bytes: Vec<u8>,
    records: u32,
    repeated_bytes: usize,
    largest_repeated_bytes: usize,
    /// The latest record of each message, by its CRC32C and length.
    seen: HashMap<(u32, usize), Stored>,
}

#[derive(Clone, Copy)]
struct Stored {
    block: u64,
    record: u32,
    /// Where the message begins in its block.
    offset: usize,
}

impl Builder {
    /// Appends the messages of one response, except the corrupt ones, which are empty.
    pub(super) fn add(&mut self, messages: &[SavedMessage]) {
        let originals = messages.iter().filter(|it| it.copy_of.is_none());
        let bytes: usize = originals.map(|it| it.message.len()).sum();
        self.bytes.reserve(bytes + REFERENCE_BYTES * messages.len());
        let mut records = Vec::<Option<u32>>::with_capacity(messages.len());
        for saved in messages {
            // A copy that the leader has marked needs no comparison, however large it is.
            let original = saved.copy_of.and_then(|at| *records.get(usize::from(at))?);
            records.push((!saved.message.is_empty()).then(|| self.append(saved, original)));
        }
    }

    /// Returns the number of the record that has the message's bytes.
    fn append(&mut self, saved: &SavedMessage, original: Option<u32>) -> u32 {
        self.bytes.put_u64_le(saved.queue.0);
        self.bytes.put_u64_le(saved.id);
        self.bytes.put_slice(&saved.state.encode());
        let original = original.or_else(|| self.find_or_remember(&saved.message));
        if let Some(record) = original {
            self.bytes.put_u32_le(REFERENCE);
            self.bytes.put_u32_le(record);
        } else {
            self.bytes.put_u32_le(saved.message.len() as u32);
            self.bytes.put_slice(&saved.message);
        }
        self.records += 1;
        original.unwrap_or(self.records - 1)
    }

    /// Finds the record of the open block that has this message. If there is none, the caller must
    /// append the length and the message next.
    fn find_or_remember(&mut self, message: &[u8]) -> Option<u32> {
        let key = (crc32c::crc32c(message), message.len());
        match self.seen.get(&key).copied() {
            Some(earlier) if earlier.block != self.block => {
                self.repeated_bytes += message.len();
                self.largest_repeated_bytes = self.largest_repeated_bytes.max(message.len());
            }
            // Different messages can have the same checksum.
            Some(earlier) if self.bytes[earlier.offset..].starts_with(message) => {
                return Some(earlier.record);
            }
            _ => {}
        }
        let stored = Stored {
            block: self.block,
            record: self.records,
            offset: self.bytes.len() + size_of::<u32>(),
        };
        self.seen.insert(key, stored);
        None
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records == 0
    }

    pub(super) fn is_full(&self) -> bool {
        let other_bytes = self.bytes.len() - self.repeated_bytes;
        other_bytes >= self.repeated_bytes.clamp(BLOCK_BYTES, REPEATED_BYTES_MAX)
            || self.repeated_bytes - self.largest_repeated_bytes >= REPEATED_BYTES_MAX
    }

    /// Returns the open block and the number of its messages, and begins the next block.
    pub(super) fn take_block(&mut self) -> (Vec<u8>, u64) {
        if self.seen.len() > SEEN_MESSAGES_MAX {
            self.seen.clear();
        }
        self.block += 1;
        self.repeated_bytes = 0;
        self.largest_repeated_bytes = 0;
        let records = std::mem::take(&mut self.records);
        (std::mem::take(&mut self.bytes), records.into())
    }
}

fn label(place: &BlockPlace) -> String {
    format!("{}@{}", place.pack, place.offset)
}

/// Encrypts a block for its place, and completes the place with length and checksum.
pub(super) fn seal(block: Vec<u8>, place: &mut BlockPlace, key: Option<&Key>) -> Vec<u8> {
    let sealed = encryption::seal(key, &label(place), block);
    (place.bytes, place.crc32c) = (sealed.len() as u64, crc32c::crc32c(&sealed));
    sealed
}

/// `None` if the block is corrupt.
pub(super) fn open(
    sealed: Bytes,
    place: &BlockPlace,
    key: Option<&Key>,
) -> Option<Vec<SavedMessage>> {
    let sealed = Some(sealed).filter(|it| crc32c::crc32c(it) == place.crc32c)?;
    let mut rest = encryption::open(key, &label(place), sealed)?;
    let mut messages = Vec::<SavedMessage>::new();
    while !rest.is_empty() {
        let (queue, id) = (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?);
        let state = MessageState::decode(&take(&mut rest, MessageState::ENCODED_BYTES)?)?;
        // A replica stops at a command with a message that it cannot read.
        let is_valid = |it: &Bytes| message::is_known(it) && MessageParts::decode(it).is_some();
        let message = match rest.try_get_u32_le().ok()? {
            REFERENCE => {
                let record = rest.try_get_u32_le().ok()? as usize;
                messages.get(record)?.message.clone()
            }
            len => take(&mut rest, len as usize).filter(is_valid)?,
        };
        messages.push(SavedMessage {
            queue: QueueId(queue),
            id,
            state,
            message,
            copy_of: None,
        });
    }
    Some(messages)
}

fn take(rest: &mut Bytes, len: usize) -> Option<Bytes> {
    (len <= rest.len()).then(|| rest.split_to(len))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(message: &'static [u8], key: Option<&Key>) -> (SavedMessage, BlockPlace, Vec<u8>) {
        let saved = saved(3, 4, &Bytes::from_static(message));
        let mut builder = Builder::default();
        builder.add(std::slice::from_ref(&saved));
        let mut place = BlockPlace::default();
        let sealed = seal(builder.take_block().0, &mut place, key);
        (saved, place, sealed)
    }

    fn saved(queue: u64, id: u64, message: &Bytes) -> SavedMessage {
        SavedMessage {
            queue: QueueId(queue),
            id,
            state: MessageState::default(),
            message: message.clone(),
            copy_of: None,
        }
    }

    /// A message with an empty head, and a body that begins with the number.
    fn numbered(number: u64, len: usize) -> Bytes {
        let mut bytes = vec![0; len];
        bytes[8..16].copy_from_slice(&number.to_le_bytes());
        bytes.into()
    }

    fn read_back(block: Vec<u8>) -> Option<Vec<SavedMessage>> {
        let mut place = BlockPlace::default();
        let sealed = seal(block, &mut place, None);
        open(sealed.into(), &place, None)
    }

    /// Saves queues that all have these messages, checks that each block can be read without the
    /// others, and returns the sizes of the blocks.
    fn block_sizes(mut builder: Builder, queues: u64, messages: &[Bytes]) -> Vec<usize> {
        let mut sizes = Vec::new();
        let mut expected = Vec::new();
        for queue in 1..=queues {
            for (id, message) in (1..).zip(messages) {
                expected.push(saved(queue, id, message));
                builder.add(&expected[expected.len() - 1..]);
                if builder.is_full() || (queue, id) == (queues, messages.len() as u64) {
                    let (block, count) = builder.take_block();
                    sizes.push(block.len());
                    assert_eq!(count, expected.len() as u64);
                    assert!(read_back(block) == Some(std::mem::take(&mut expected)));
                }
            }
        }
        sizes
    }

    #[test]
    fn broadcast_is_stored_once() {
        let messages = [numbered(1, 1024)];
        let record = REFERENCE_BYTES - 4 + 1024;
        let shared = block_sizes(Builder::default(), 500, &messages);
        assert_eq!(shared, [record + 499 * REFERENCE_BYTES]);
    }

    #[test]
    fn broadcasts_that_exceed_a_block_are_stored_at_most_twice() {
        for (count, len) in [(48, 64 << 10), (1, REPEATED_BYTES_MAX + 1)] {
            let messages = Vec::from_iter((0..count).map(|number| numbered(number, len)));
            let bytes: usize = block_sizes(Builder::default(), 5, &messages).iter().sum();
            let limit = messages.len() * (2 * len + 5 * REFERENCE_BYTES);
            assert!(bytes <= limit, "{count} messages take {bytes} bytes");
        }
    }

    #[test]
    fn block_has_a_limit_if_queues_share_more_than_it_can_hold() {
        let messages = Vec::from_iter((0..12).map(|number| numbered(number, BLOCK_BYTES)));
        let sizes = block_sizes(Builder::default(), 2, &messages);
        let limit = REPEATED_BYTES_MAX + 2 * BLOCK_BYTES;
        assert!(sizes.iter().all(|it| *it < limit), "{sizes:?}");
    }

    #[test]
    fn copy_keeps_its_own_state_and_finds_its_original_after_a_corrupt_message() {
        let original = saved(1, 2, &numbered(1, 100));
        let mut copy = saved(2, 1, &original.message);
        copy.state.was_dead_letter = true;
        let marked = SavedMessage {
            copy_of: Some(1),
            ..copy.clone()
        };
        let mut builder = Builder::default();
        builder.add(&[saved(1, 1, &Bytes::new()), original.clone(), marked]);
        let (block, count) = builder.take_block();
        assert_eq!((block.len(), count), (2 * REFERENCE_BYTES - 4 + 100, 2));
        assert_eq!(read_back(block), Some(vec![original, copy]));
    }

    #[test]
    fn different_messages_with_the_same_checksum_keep_their_bytes() {
        // The CRC of any bytes that end with their own CRC is a constant.
        let messages = [1, 2].map(|number| {
            let mut bytes = numbered(number, 16).to_vec();
            let checksum = crc32c::crc32c(&bytes);
            bytes.put_u32_le(checksum);
            Bytes::from(bytes)
        });
        assert_eq!(crc32c::crc32c(&messages[0]), crc32c::crc32c(&messages[1]));
        let sizes = block_sizes(Builder::default(), 1, &messages);
        assert_eq!(sizes, [2 * (REFERENCE_BYTES - 4 + 20)]);
    }

    #[test]
    fn reference_to_a_record_that_does_not_precede_it_is_refused() {
        let message = numbered(1, 16);
        let mut builder = Builder::default();
        builder.add(&[saved(1, 1, &message), saved(2, 1, &message)]);
        let (mut block, _) = builder.take_block();
        assert!(read_back(block.clone()).is_some());
        let at = block.len() - 4;
        block[at] = 1;
        assert_eq!(read_back(block), None);
    }

    #[test]
    fn block_reads_back_and_any_changed_byte_is_noticed() {
        for key in [None, Some(&Key::new("key"))] {
            let (saved, place, bytes) = sealed(b"\0\0\0\0\0\0\0\0body", key);
            assert_eq!(open(bytes.clone().into(), &place, key), Some(vec![saved]));
            for at in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[at] ^= 0x10;
                assert_eq!(open(changed.into(), &place, key), None);
            }
        }
    }

    #[test]
    fn message_that_a_shard_could_not_apply_is_refused() {
        for message in [
            &b"\0\0\x01\0\0\0\0\0newer format"[..],
            b"\xff\0\0\0\0\0\0\0",
        ] {
            let (_, place, bytes) = sealed(message, None);
            assert_eq!(open(bytes.into(), &place, None), None);
        }
    }
}
