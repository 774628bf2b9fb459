//! The memory that a log entry occupies while a cache keeps it (rule 14).
//!
//! Under a light load, most entries have about a hundred bytes, and their overhead is larger than
//! their data. A cache that counted only their length would be several times its limit.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::send_buffer::detached;

/// An entry below this size is cheap to copy.
const SMALL_BYTES: usize = 2048;
/// The other bytes that a small entry's buffer may have. The headers of an envelope with one entry
/// fit, so such an entry is not copied.
const SLACK_BYTES: usize = 192;
/// The buffer's reference count, and the allocator's headers for both.
const ALLOCATION_BYTES: usize = 64;
/// A cache's queue may have this many slots in addition to two per entry.
const SPARE_SLOTS: usize = 256;

/// Prepares a received entry, which is part of a buffer of `whole` bytes, for the caches. A large
/// entry keeps sharing its buffer, whose rest is mostly other entries that the caches count too.
pub(crate) fn cacheable(entry: Bytes, whole: usize) -> Bytes {
    if entry.len() >= SMALL_BYTES {
        detached(entry, whole)
    } else if whole > entry.len() + SLACK_BYTES {
        Bytes::copy_from_slice(&entry)
    } else {
        entry
    }
}

/// The memory of an entry with this data, in a queue of `Slot` that [`shrink`] keeps small.
pub(crate) fn entry_bytes<Slot>(data: &[u8]) -> u64 {
    (data.len() + SLACK_BYTES + ALLOCATION_BYTES + 2 * size_of::<Slot>()) as u64
}

/// Frees the slots that [`entry_bytes`] does not count. A ring buffer writes to all its slots in
/// turn, so they would stay resident after a burst of entries.
pub(crate) fn shrink<Slot>(queue: &mut VecDeque<Slot>) {
    if queue.capacity() > 2 * queue.len() + SPARE_SLOTS {
        queue.shrink_to(queue.len() + queue.len() / 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_entry_is_copied_only_if_its_buffer_exceeds_the_counted_size() {
        for len in [40, 300, SMALL_BYTES - 1] {
            for (other_bytes, is_shared) in [(SLACK_BYTES, true), (SLACK_BYTES + 1, false)] {
                let buffer = Bytes::from(vec![7; len + other_bytes]);
                let kept = cacheable(buffer.slice(..len), buffer.len());
                assert_eq!(kept, buffer[..len]);
                assert_eq!(kept.as_ptr() == buffer.as_ptr(), is_shared, "{len}");
            }
        }
    }

    #[test]
    fn large_entries_share_their_buffer() {
        let buffer = Bytes::from(vec![7; 3 * SMALL_BYTES]);
        let kept = cacheable(buffer.slice(..SMALL_BYTES), buffer.len());
        assert_eq!(kept.as_ptr(), buffer.as_ptr());
    }
}
