//! Backs off the appends with which a leader probes a follower's log.
//!
//! raft-rs repeats an unanswered probe, with all its entries, after every heartbeat response.
//! Heartbeats overtake entries, so a slow follower would get copies faster than it can read them.
//! Dropping a copy is safe, because Raft tolerates the loss of any message.

use std::collections::BTreeMap;

use raft::prelude::Message;

use crate::ids::{Instant, ReplicaId};

/// The time before the first repetition, and how often it doubles.
const TIMEOUT_MILLIS: u64 = 500;
const DOUBLINGS_MAX: u32 = 3;
/// A smaller probe costs little more than the heartbeat that caused it.
const BYTES_MIN: usize = 1 << 10;

struct Probe {
    /// The leader's term, and the index before the first entry.
    position: (u64, u64),
    doublings: u32,
    sent_at: Instant,
}

/// The last large probe for each follower that is being probed.
#[derive(Default)]
pub(super) struct Probes(BTreeMap<u64, Probe>);

impl Probes {
    /// Drops the probes that are repeated too early.
    pub(super) fn filter(
        &mut self,
        messages: &mut Vec<Message>,
        is_probed: impl Fn(u64) -> bool,
        now: Instant,
    ) {
        if !self.0.is_empty() {
            self.0.retain(|peer, _| is_probed(*peer));
        }
        messages.retain(|it| it.entries.is_empty() || !is_probed(it.to) || self.admit(it, now));
    }

    /// The last probe for this follower is known to be lost.
    pub(super) fn forget(&mut self, peer: ReplicaId) {
        self.0.remove(&peer.0);
    }

    fn admit(&mut self, message: &Message, now: Instant) -> bool {
        let bytes: usize = message.entries.iter().map(|it| it.data.len()).sum();
        if bytes < BYTES_MIN {
            return true;
        }
        let position = (message.term, message.index);
        let last = self.0.get(&message.to).filter(|it| it.position == position);
        if last.is_some_and(|it| now < it.sent_at.plus_millis(TIMEOUT_MILLIS << it.doublings)) {
            return false;
        }
        let doublings = last.map_or(0, |it| (it.doublings + 1).min(DOUBLINGS_MAX));
        self.0.insert(
            message.to,
            Probe {
                position,
                doublings,
                sent_at: now,
            },
        );
        true
    }
}
