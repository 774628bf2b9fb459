//! The format of a block: about a megabyte of messages, ascending by queue and id.
//!
//! Each record has the queue u64, the id u64, the message's state, its length u32 and the stored
//! message. Numbers are little endian.

use bytes::{Buf as _, BufMut as _, Bytes};
use warren_broker_core::ids::QueueId;
use warren_broker_core::message::{self, MessageParts};
use warren_broker_core::shard::backup::{MessageState, SavedMessage};

use super::catalog::BlockPlace;
use crate::backup::encryption::{self, Key};

/// A block is closed when it has this size.
pub(super) const BLOCK_BYTES: usize = 1 << 20;

pub(super) fn append(block: &mut Vec<u8>, saved: &SavedMessage) {
    block.put_u64_le(saved.queue.0);
    block.put_u64_le(saved.id);
    block.put_slice(&saved.state.encode());
    block.put_u32_le(saved.message.len() as u32);
    block.put_slice(&saved.message);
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
    let (mut rest, mut messages) = (encryption::open(key, &label(place), sealed)?, Vec::new());
    while !rest.is_empty() {
        let (queue, id) = (rest.try_get_u64_le().ok()?, rest.try_get_u64_le().ok()?);
        let state = MessageState::decode(&take(&mut rest, MessageState::ENCODED_BYTES)?)?;
        let len = rest.try_get_u32_le().ok()? as usize;
        // A replica stops at a command with a message that it cannot read.
        let is_valid = |it: &Bytes| message::is_known(it) && MessageParts::decode(it).is_some();
        messages.push(SavedMessage {
            queue: QueueId(queue),
            id,
            state,
            message: take(&mut rest, len).filter(is_valid)?,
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
        let saved = SavedMessage {
            queue: QueueId(3),
            id: 4,
            state: MessageState::default(),
            message: Bytes::from_static(message),
        };
        let (mut block, mut place) = (Vec::new(), BlockPlace::default());
        append(&mut block, &saved);
        let sealed = seal(block, &mut place, key);
        (saved, place, sealed)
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
