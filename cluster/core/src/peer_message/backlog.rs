//! Holds the large messages for one peer until its route has capacity, and lets shards take turns.
//!
//! All shards share one data connection. Without this queue, one shard's backlog would wait in the
//! socket, and the definitions and all other shards would wait behind it.
//!
//! Invariant: the messages of one shard keep their order.

use std::collections::BTreeMap;

use crate::ids::ShardId;
use crate::send_buffer::SendBuffer;

/// A smaller message waits only for earlier messages of its shard.
const HELD_BYTES_MIN: usize = 8 << 10;
/// Beyond this size, messages are passed on to the link, which has a limit of its own.
const BYTES_MAX: usize = 256 << 20;

/// A fair queue. A message's *turn* is the number of bytes that each waiting shard will have sent
/// by the time at which that message is sent.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    messages: BTreeMap<(u64, ShardId), SendBuffer>,
    /// The last turn and the number of messages of each waiting shard.
    shards: BTreeMap<ShardId, (u64, usize)>,
    turn: u64,
    bytes: usize,
}

impl Backlog {
    /// Whether a message must join this backlog, which may not exist yet.
    #[inline]
    pub(super) fn takes(backlog: Option<&Self>, shard: ShardId, bytes: usize) -> bool {
        bytes >= HELD_BYTES_MIN || backlog.is_some_and(|it| it.shards.contains_key(&shard))
    }

    pub(super) fn push(&mut self, shard: ShardId, message: SendBuffer) {
        let (turn, count) = self.shards.entry(shard).or_insert((self.turn, 0));
        *turn += message.len() as u64;
        *count += 1;
        self.bytes += message.len();
        self.messages.insert((*turn, shard), message);
    }

    /// Removes the next message, unless `credit` is used up, and deducts its bytes.
    pub(super) fn pop(&mut self, credit: &mut u64) -> Option<SendBuffer> {
        if *credit == 0 && self.bytes <= BYTES_MAX {
            return None;
        }
        let ((turn, shard), message) = self.messages.pop_first()?;
        match self.shards.get_mut(&shard) {
            Some((_, count)) if *count > 1 => *count -= 1,
            _ => _ = self.shards.remove(&shard),
        }
        (self.turn, self.bytes) = (turn, self.bytes - message.len());
        *credit = credit.saturating_sub(message.len() as u64);
        Some(message)
    }

    pub(super) fn count(&self, shard: ShardId) -> usize {
        self.shards.get(&shard).map_or(0, |it| it.1)
    }

    pub(super) fn remove(&mut self, shard: ShardId) {
        self.shards.remove(&shard);
        self.messages.retain(|(_, of), _| *of != shard);
        self.bytes = self.messages.values().map(SendBuffer::len).sum();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn push(backlog: &mut Backlog, shard: u32, bytes: usize) {
        let mut message = SendBuffer::default();
        message.attach(&Bytes::from(vec![0; bytes]));
        backlog.push(ShardId(shard), message);
    }

    fn pop(backlog: &mut Backlog, mut credit: u64) -> Vec<usize> {
        std::iter::from_fn(|| Some(backlog.pop(&mut credit)?.len())).collect()
    }

    #[test]
    fn shards_get_equal_bytes_and_keep_their_order() {
        let mut backlog = Backlog::default();
        for bytes in [100, 101, 1, 102] {
            push(&mut backlog, 1, bytes);
        }
        assert_eq!(pop(&mut backlog, 1), [100]);
        for bytes in [40, 41, 42] {
            push(&mut backlog, 2, bytes);
        }
        assert_eq!(pop(&mut backlog, 0), []);
        assert!(Backlog::takes(Some(&backlog), ShardId(1), 1));
        assert!(!Backlog::takes(Some(&backlog), ShardId(3), 1));
        assert_eq!(pop(&mut backlog, 1_000), [40, 41, 101, 1, 42, 102]);
        assert!(backlog.is_empty() && !Backlog::takes(Some(&backlog), ShardId(1), 1));
    }

    #[test]
    fn messages_beyond_the_limit_need_no_credit() {
        let mut backlog = Backlog::default();
        for (shard, bytes) in [(1, 10), (1, BYTES_MAX - 20), (2, 20)] {
            push(&mut backlog, shard, bytes);
        }
        assert_eq!(pop(&mut backlog, 0), [10]);
        backlog.remove(ShardId(1));
        assert_eq!((backlog.bytes, backlog.count(ShardId(2))), (20, 1));
    }
}
