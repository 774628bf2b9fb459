//! Rejects duplicate messages by the value of a header, while the original is in the queue or
//! within a time window.
//!
//! The cache uses the timestamps of log entries, so all replicas agree. It is part of checkpoints.

use std::collections::{BTreeMap, VecDeque};

use sha2::{Digest, Sha256};
use warren_cluster_core::ids::Time;
use warren_protocol::Properties;
use warren_protocol::table::Value;

use crate::definitions::Deduplication;
use crate::message::MessageParts;

/// A hash of a header value.
type Fingerprint = [u8; 16];

/// Each value with the id and the time of its message. `order` has the oldest first, and `known` is
/// an index.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeduplicationCache {
    order: VecDeque<(Fingerprint, u64, Time)>,
    known: BTreeMap<Fingerprint, (u64, Time)>,
}

/// The size of an entry in a checkpoint.
pub(crate) const ENCODED_BYTES: usize = 32;

/// The maximum number of values if they are kept while their messages are in the queue.
const PRESENT_MAX: usize = 100_000;

/// The bit that marks an entry's time as the end of its own time to live instead of its arrival.
const OWN_END: u64 = 1 << 63;

impl DeduplicationCache {
    /// Records the value of a new message. Returns false if it is a duplicate within the window.
    pub(super) fn insert(
        &mut self,
        value: Fingerprint,
        (id, now): (u64, Time),
        window: &Deduplication,
        is_there: impl Fn(u64) -> bool,
    ) -> bool {
        let (size, while_there) = match window.size {
            0 => (PRESENT_MAX, true),
            size => (size as usize, false),
        };
        let is_over = |of: &u64, time: &Time| {
            let end = match time.0 & OWN_END {
                0 => window.ttl.map(|ttl| time.0.saturating_add(ttl)),
                _ => Some(time.0 & !OWN_END),
            };
            end.is_some_and(|end| end <= now.0) || (while_there && !is_there(*of))
        };
        while self.order.len() > size || self.order.front().is_some_and(|it| is_over(&it.1, &it.2))
        {
            self.forget_first();
        }
        let known = self.known.get(&value);
        if known.is_some_and(|(of, time)| !is_over(of, time)) {
            return false;
        }
        self.known.insert(value, (id, now));
        self.order.push_back((value, id, now));
        if self.order.len() > size {
            self.forget_first();
        }
        true
    }

    /// Gives the value that was just inserted its own time to live, in milliseconds.
    pub(super) fn keep_newest_for(&mut self, ttl: u64) {
        if let Some((value, id, time)) = self.order.back_mut() {
            *time = Time(time.0.saturating_add(ttl).min(OWN_END - 1) | OWN_END);
            self.known.insert(*value, (*id, *time));
        }
    }

    /// Ends the window of the values that the messages from `first` to `last` have added.
    pub(super) fn expire(&mut self, first: u64, last: u64) {
        let start = self.order.partition_point(|it| it.1 < first);
        let entries = self.order.range_mut(start..).take_while(|it| it.1 <= last);
        for (value, id, time) in entries {
            *time = Time(OWN_END);
            if let Some(known) = self.known.get_mut(value).filter(|it| it.0 == *id) {
                known.1 = *time;
            }
        }
    }

    /// The id of the newest message that was accepted with this value.
    pub(super) fn message_with(&self, value: Fingerprint) -> Option<u64> {
        self.known.get(&value).map(|it| it.0)
    }

    /// Lets the next message with this value count as new.
    pub(super) fn forget(&mut self, value: Fingerprint) {
        self.known.remove(&value);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    fn forget_first(&mut self) {
        if let Some((value, id, _)) = self.order.pop_front()
            && self.known.get(&value).is_some_and(|it| it.0 == id)
        {
            self.known.remove(&value);
        }
    }

    /// The entries in their checkpoint format, oldest first.
    pub(crate) fn encoded(&self) -> impl Iterator<Item = [u8; ENCODED_BYTES]> {
        self.order.iter().map(|(value, id, time)| {
            let mut entry = [0; ENCODED_BYTES];
            entry[..16].copy_from_slice(value);
            entry[16..24].copy_from_slice(&id.to_le_bytes());
            entry[24..].copy_from_slice(&time.0.to_le_bytes());
            entry
        })
    }

    /// Rebuilds the cache from the output of [`Self::encoded`].
    pub(crate) fn restore(entries: &[[u8; ENCODED_BYTES]]) -> Self {
        let mut seen = Self::default();
        for entry in entries {
            let mut value = Fingerprint::default();
            value.copy_from_slice(&entry[..16]);
            let (words, _) = entry[16..].as_chunks::<8>();
            let [id, time] = [words[0], words[1]].map(u64::from_le_bytes);
            seen.known.insert(value, (id, Time(time)));
            seen.order.push_back((value, id, Time(time)));
        }
        seen
    }
}

/// The message's `x-cache-ttl` header.
pub(super) fn cache_ttl(message: &[u8]) -> Option<u64> {
    let headers = Properties::from_raw(MessageParts::decode(message)?.properties).headers()?;
    u64::try_from(headers.get(b"x-cache-ttl").ok()??.as_i64()?).ok()
}

/// The fingerprint of a message's header. `None` if it is missing or has no scalar value.
pub(super) fn fingerprint(message: &[u8], header: &[u8]) -> Option<Fingerprint> {
    let parts = MessageParts::decode(message)?;
    let headers = Properties::from_raw(parts.properties).headers()?;
    let mut hash = Sha256::new();
    match headers.get(header).ok()?? {
        Value::LongStr(text) => hash.update(text.as_bytes()),
        Value::Binary(bytes) => hash.update(bytes),
        Value::Bool(value) => hash.update([1, u8::from(value)]),
        Value::Float(value) => hash.update(f64::from(value).to_le_bytes()),
        Value::Double(value) => hash.update(value.to_le_bytes()),
        number => {
            hash.update([0]);
            hash.update(number.as_i64()?.to_le_bytes());
        }
    }
    let digest = hash.finalize();
    digest.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_accepted_again_after_its_window() {
        let window = Deduplication {
            header: Box::default(),
            size: 2,
            ttl: Some(10),
        };
        let mut seen = DeduplicationCache::default();
        let mut insert = |value: u8, now| {
            let message = (u64::from(value), Time(now));
            seen.insert([value; 16], message, &window, |_| false)
        };
        assert!(insert(1, 0) && !insert(1, 9), "within its time");
        assert!(insert(1, 10) && insert(2, 10) && insert(3, 10));
        assert!(!insert(2, 11) && insert(1, 11), "two are known");
        let entries: Vec<_> = seen.encoded().collect();
        let restored = DeduplicationCache::restore(&entries);
        assert_eq!((restored.order, restored.known), (seen.order, seen.known));
    }
}
