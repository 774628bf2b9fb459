//! Backs off a leader's retransmissions of entries.
//!
//! raft-rs repeats an unanswered probe after every heartbeat response, and a whole window after
//! late responses. Heartbeats overtake entries, so a slow follower would get copies faster than it
//! can read them. Dropping a copy is safe, because Raft tolerates the loss of any message.
//!
//! Invariant: the first retransmission of a window starts without delay. Only further ones wait.

use std::collections::BTreeMap;
use std::ops::Range;

use raft::prelude::Message;

use crate::ids::{Instant, ReplicaId};
use crate::timing::QUICK_RETRY_MILLIS;

/// The maximum number of times that the timeout doubles without progress.
const DOUBLINGS_MAX: u32 = 3;
/// Retransmissions below this size are not delayed, because they cost little more than the
/// heartbeat that caused them.
const BYTES_MIN: usize = 1 << 10;

/// The appends for one follower. As in Raft, an append has the index before its first entry.
#[derive(Default)]
struct Sent {
    term: u64,
    previous: Range<u64>,
    /// The last entry of all appends.
    highest: u64,
    /// The indexes that the last retransmission covers, and when they may be sent again.
    repeated: Range<u64>,
    again_at: Instant,
    doublings: u32,
}

#[derive(Default)]
pub(super) struct Retransmissions(BTreeMap<u64, Sent>);

impl Retransmissions {
    /// Returns false if the message repeats entries too early. Shortens a repeated probe.
    #[inline]
    pub(super) fn admit(&mut self, message: &mut Message, now: Instant) -> bool {
        if message.entries.is_empty() {
            return true;
        }
        let sent = self.0.entry(message.to).or_default();
        if sent.term != message.term {
            *sent = Sent {
                term: message.term,
                ..Sent::default()
            };
        }
        if message.index < sent.previous.end && !sent.rewind(message, now) {
            return false;
        }
        sent.previous = message.index..last_index(message);
        sent.highest = sent.highest.max(sent.previous.end);
        true
    }

    /// Resets the backoff for a follower, because the appends that were sent to it are known to be
    /// lost.
    pub(super) fn forget(&mut self, peer: ReplicaId) {
        self.0.remove(&peer.0);
    }
}

impl Sent {
    /// Updates the backoff, and returns whether a retransmission may start with this message.
    #[cold]
    fn rewind(&mut self, message: &mut Message, now: Instant) -> bool {
        let bytes: usize = message.entries.iter().map(|it| it.data.len()).sum();
        if bytes < BYTES_MIN && last_index(message) >= self.highest {
            return true;
        }
        self.doublings = match self.repeated.contains(&message.index) {
            true if now < self.again_at => return false,
            true if message.index == self.repeated.start => DOUBLINGS_MAX.min(self.doublings + 1),
            _ => 0,
        };
        if message.index == self.previous.start {
            // The previous probe may still be in transit. If it is lost, the response to this
            // entry restarts the replication.
            message.entries.truncate(1);
        }
        self.repeated = message.index..self.highest;
        self.again_at = now.plus_millis(QUICK_RETRY_MILLIS << self.doublings);
        true
    }
}

fn last_index(message: &Message) -> u64 {
    message.index + message.entries.len() as u64
}

#[cfg(test)]
mod tests {
    use raft::prelude::Entry;

    use super::*;

    #[test]
    fn third_copy_of_an_entry_waits_for_a_growing_timeout() {
        let mut retransmissions = Retransmissions::default();
        let mut sent = |index, millis| {
            let entry = Entry {
                data: vec![0; BYTES_MIN].into(),
                ..Entry::default()
            };
            let entries = vec![entry; 10].into();
            let mut message = Message {
                index,
                entries,
                ..Message::default()
            };
            let is_sent = retransmissions.admit(&mut message, Instant(0).plus_millis(millis));
            if is_sent { message.entries.len() } else { 0 }
        };
        for expected in [10, 10, 0] {
            assert_eq!([sent(20, 0), sent(30, 0)], [expected; 2]);
        }
        assert_eq!(sent(40, 0), 10, "new entries");
        assert_eq!([500, 1_499, 1_500].map(|at| sent(20, at)), [10, 0, 1]);
        assert_eq!(sent(5, 1_500), 10, "the follower's log is shorter");
    }
}
