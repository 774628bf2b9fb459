//! A node's lease with a shard leader. While the lease is valid, the leader has not declared the
//! node down, so its deliveries are still valid.
//!
//! A leader that has not heard from a node for `DECLARE_DOWN_MILLIS` requeues that node's
//! unacknowledged messages. A paused process may later find old deliveries in its socket buffers,
//! which other consumers have already acknowledged.
//!
//! Invariants:
//! - The lease starts when the node sent a message that the leader answered. It therefore expires
//!   before the leader can declare the node down.
//! - After expiry, no effect is passed to sessions until the leader confirms the lease or receives
//!   a new claim.

use super::Replica;
use super::clients::LocalClient;
use crate::broken;
use crate::ids::{Incarnation, Instant, NodeId, Seq};
use crate::machine::{Machine, ShardClient};
use crate::peer_message::{ClientMessage, Mail};
use crate::send_buffer::Parts;
use crate::timing::NODE_LEASE_MILLIS;

/// The number of low bits in a claim's incarnation that count the claims of one process.
const CLAIMS_BITS: u32 = 16;
/// The sequence number of a probe. A leader that still has the node's claim responds with an
/// acknowledgement, and any other leader requests a new claim.
const NO_INPUT: Seq = Seq(u64::MAX);

/// This node's lease with the current leader of one shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct NodeLease {
    /// When this node sent the newest message that the leader is known to have received.
    renewed_at: Instant,
    /// Responses to messages from before this time are ignored, because this node may have been
    /// paused since.
    since: Instant,
    lapsed: bool,
    /// The expiry has been reported to the sessions.
    is_reported: bool,
}

impl NodeLease {
    /// Starts a lease at a time when the node holds no deliveries that the leader could revoke.
    pub(super) fn begin(now: Instant) -> Self {
        Self {
            renewed_at: now,
            ..Self::default()
        }
    }

    /// Ends the lease, because this node and its clock may have been paused until now.
    fn invalidate(&mut self, now: Instant) {
        (self.renewed_at, self.since) = (Instant(0), now.next());
        self.lapsed = true;
    }

    fn is_current(&self, now: Instant) -> bool {
        self.renewed_at >= self.since && now < self.renewed_at.plus_millis(NODE_LEASE_MILLIS)
    }

    /// Whether the leader's effects may be passed to the sessions now.
    pub(super) fn holds(&mut self, now: Instant) -> bool {
        self.lapsed |= !self.is_current(now);
        !self.lapsed || broken!("delivers_after_lease_expiry")
    }

    /// Extends the lease, because the leader has responded to a message that was sent at `sent`.
    fn renew(&mut self, sent: Instant, now: Instant) {
        self.lapsed |= !self.is_current(now);
        if sent >= self.since {
            self.renewed_at = self.renewed_at.max(sent);
        }
    }

    /// Handles the leader's confirmation that it has not declared the node down. Returns true if
    /// that restores an expired lease.
    pub(super) fn confirm(&mut self, now: Instant) -> bool {
        let confirmed = self.lapsed && self.is_current(now);
        if confirmed {
            (self.lapsed, self.is_reported) = (false, false);
        }
        confirmed
    }
}

/// The incarnation of a process's first claim. All claims of the node's next process have larger
/// ones.
pub(super) fn first_claim(incarnation: Incarnation) -> Incarnation {
    Incarnation(incarnation.0 << CLAIMS_BITS)
}

impl<M: Machine> LocalClient<M> {
    /// Prepares a new claim. Effects that the leader sent for the previous claim are then ignored.
    pub(super) fn restart_claim(&mut self) {
        // A logged shard's origin has spare bits above the count. See `lane::recovery::origin`.
        let bits = if self.shard.is_unlogged() {
            CLAIMS_BITS
        } else {
            2 * CLAIMS_BITS
        };
        let last = self.incarnation.0 | ((1 << bits) - 1);
        self.incarnation = Incarnation((self.incarnation.0 + 1).min(last));
        self.claimed = None;
    }

    /// Whether sessions on this node consume from the shard, or wait for its response.
    pub(crate) fn has_holders(&self) -> bool {
        self.sessions.has_holders()
    }

    /// Returns true once after the lease has expired, if sessions hold deliveries that may have
    /// been revoked.
    pub(crate) fn take_lease_expiry(&mut self) -> bool {
        self.lease.lapsed
            && !std::mem::replace(&mut self.lease.is_reported, true)
            && self.has_holders()
    }

    /// Whether this node's current claim went to a leader on `node`.
    pub(crate) fn has_claim_with(&self, node: NodeId) -> bool {
        self.claimed.is_some_and(|(_, leader)| leader == node)
    }

    /// Handles a node's response to the renewal that was sent at `sent`. If the lease with that
    /// leader had already expired, a probe asks whether this node was declared down.
    pub(crate) fn renew_lease(&mut self, by: NodeId, sent: Instant, now: Instant, mail: &mut Mail) {
        if !self.has_claim_with(by) {
            return;
        }
        self.lease.renew(sent, now);
        if !self.lease.holds(now) {
            let probe = ClientMessage::Input {
                seq: NO_INPUT,
                bytes: Parts::new(),
            };
            self.send(probe, mail);
        }
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Ends the lease after a possible pause. A leader without other members is exempt, because no
    /// other node can have requeued its deliveries.
    pub(crate) fn invalidate_lease(&mut self, now: Instant) {
        let decides_alone = self.serving_term.is_some() && self.consensus.is_alone();
        if !decides_alone {
            self.client.lease.invalidate(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ShardId, Term};
    use crate::rows::Rows;
    use crate::testing::replica;

    fn at(millis: u64) -> Instant {
        Instant(millis * 1000)
    }

    #[test]
    fn lease_that_is_renewed_in_time_stays_valid() {
        let mut lease = NodeLease::begin(at(0));
        for now in (0..10_000).step_by(500) {
            lease.renew(at(now), at(now + 100));
            assert!(lease.holds(at(now + 500)));
        }
        assert!(!lease.confirm(at(10_000)), "the lease has not expired");
        assert!(!lease.holds(at(9_500 + NODE_LEASE_MILLIS)));
    }

    #[test]
    fn expired_lease_needs_the_leaders_confirmation() {
        let mut lease = NodeLease::begin(at(0));
        // A response that was in flight during a pause does not renew the lease.
        lease.renew(at(500), at(9_000));
        assert!(!lease.confirm(at(9_000)));
        lease.renew(at(9_000), at(9_001));
        assert!(
            !lease.holds(at(9_001)),
            "the node may have been declared down"
        );
        assert!(lease.confirm(at(9_002)));
        assert!(lease.holds(at(9_003)));
    }

    #[test]
    fn renewal_from_before_a_pause_is_ignored() {
        let mut lease = NodeLease::begin(at(0));
        lease.renew(at(500), at(600));
        lease.invalidate(at(700));
        lease.renew(at(600), at(701));
        assert!(!lease.holds(at(701)) && !lease.confirm(at(701)));
        lease.renew(at(702), at(703));
        assert!(lease.confirm(at(704)) && lease.holds(at(704)));
    }

    #[test]
    fn pause_does_not_expire_the_lease_of_a_sole_leader() {
        let mut replica = replica();
        for (leads, lapses) in [(Some(Term(1)), false), (None, true)] {
            replica.serving_term = leads;
            replica.invalidate_lease(at(9));
            assert_eq!(replica.client.lease.lapsed, lapses);
        }
    }

    #[test]
    fn claims_of_a_later_process_have_larger_incarnations() {
        let origin = |process: u64, random: u64| first_claim(Incarnation(process << 16 | random));
        let mut client = LocalClient::<Rows>::new(ShardId(1), origin(3, 0x7fff));
        for _ in 0..100_000 {
            let before = client.incarnation;
            client.restart_claim();
            assert!(client.incarnation > before);
        }
        client.incarnation = Incarnation(origin(4, 0).0 - 1);
        client.restart_claim();
        assert!(client.incarnation < origin(4, 0));
    }
}
