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
use crate::timing::NODE_LEASE_MILLIS;

/// Claims that can be made anew in an incarnation of the node, to one leader.
const CLAIMS_BITS: u32 = 16;
/// The number of no input: whoever counts the node in answers with what it has, and whoever does
/// not asks for the claim.
const NO_INPUT: Seq = Seq(u64::MAX);

/// See the module.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct NodeLease {
    /// When the newest word was sent that the leader is known to have had.
    heard: Instant,
    /// Answers to words from before this do not count: this node may have stood still since.
    since: Instant,
    lapsed: bool,
    /// It was noticed that it has.
    noticed: bool,
}

impl NodeLease {
    /// Nothing that the leader could take back was sent before this.
    pub(super) fn begin(now: Instant) -> Self {
        Self {
            heard: now,
            ..Self::default()
        }
    }

    /// This node may have stood still until now, and its clock with it.
    fn doubt(&mut self, now: Instant) {
        (self.heard, self.since) = (Instant(0), now.next());
        self.lapsed = true;
    }

    fn runs(&self, now: Instant) -> bool {
        self.heard >= self.since && now < self.heard.plus_millis(NODE_LEASE_MILLIS)
    }

    /// Whether what comes of the leader now may be handed on.
    pub(super) fn holds(&mut self, now: Instant) -> bool {
        self.lapsed |= !self.runs(now);
        !self.lapsed || broken!("taken_back_is_handed_on")
    }

    /// The leader has answered a word that was sent at `sent`.
    fn renew(&mut self, sent: Instant, now: Instant) {
        self.lapsed |= !self.runs(now);
        if sent >= self.since {
            self.heard = self.heard.max(sent);
        }
    }

    /// The leader counts the node in, and said so after its newest answer. True when that was in
    /// doubt.
    pub(super) fn confirm(&mut self, now: Instant) -> bool {
        let confirmed = self.lapsed && self.runs(now);
        if confirmed {
            (self.lapsed, self.noticed) = (false, false);
        }
        confirmed
    }
}

/// The incarnation in which a node makes its first claim: those of its next process are later than
/// all that follow it.
pub(super) fn first_claim(incarnation: Incarnation) -> Incarnation {
    Incarnation(incarnation.0 << CLAIMS_BITS)
}

impl<M: Machine> LocalClient<M> {
    /// The claim is to be made again, and what the leader sent after the last one does not count.
    pub(super) fn claim_anew(&mut self) {
        let last = self.incarnation.0 | ((1 << CLAIMS_BITS) - 1);
        self.incarnation = Incarnation((self.incarnation.0 + 1).min(last));
        self.claimed = None;
    }
}

impl<M: Machine, T: Copy> Replica<M, T> {
    /// Whether sessions here have or want something of the shard.
    pub(crate) fn has_holders(&self) -> bool {
        self.client.sessions.has_holders()
    }

    /// This node may have stood still until now, for longer than its clock says. Where it decides
    /// alone nobody can have taken anything back.
    pub(crate) fn doubt_lease(&mut self, now: Instant) {
        let decides_alone = self.leads.is_some() && self.consensus.is_alone();
        if !decides_alone {
            self.client.lease.doubt(now);
        }
    }

    /// Whether it is news that what they were sent may have been taken back.
    pub(crate) fn has_lapsed(&mut self) -> bool {
        let lease = &mut self.client.lease;
        let news = lease.lapsed && !std::mem::replace(&mut lease.noticed, lease.lapsed);
        news && self.has_holders()
    }

    /// Whether they deal with a leader on that node.
    pub(crate) fn deals_with(&self, node: NodeId) -> bool {
        self.client
            .claimed
            .is_some_and(|(_, leader)| leader == node)
    }

    /// Another node has answered a word that was sent at `sent`. Where it leads, and may have ruled
    /// this one out before, it is asked whether it has.
    pub(crate) fn was_heard(&mut self, by: NodeId, sent: Instant, now: Instant, mail: &mut Mail) {
        let Some((term, leader)) = self.client.claimed.filter(|(_, leader)| *leader == by) else {
            return;
        };
        self.client.lease.renew(sent, now);
        if !self.client.lease.holds(now) {
            let question = ClientMessage::Input {
                seq: NO_INPUT,
                bytes: Vec::new(),
            };
            self.deal(leader, term, self.client.incarnation, question, mail);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Term;
    use crate::rows::Rows;
    use crate::testing::replica;

    fn at(millis: u64) -> Instant {
        Instant(millis * 1000)
    }

    #[test]
    fn a_lease_that_was_renewed_in_time_holds() {
        let mut lease = NodeLease::begin(at(0));
        for now in (0..10_000).step_by(500) {
            lease.renew(at(now), at(now + 100));
            assert!(lease.holds(at(now + 500)));
        }
        assert!(!lease.confirm(at(10_000)), "nobody doubts it");
        assert!(!lease.holds(at(9_500 + NODE_LEASE_MILLIS)));
    }

    #[test]
    fn a_lapsed_lease_needs_the_leaders_word() {
        let mut lease = NodeLease::begin(at(0));
        // Answers that were on their way while this node stood still say nothing of today.
        lease.renew(at(500), at(9_000));
        assert!(!lease.confirm(at(9_000)));
        lease.renew(at(9_000), at(9_001));
        assert!(!lease.holds(at(9_001)), "it may have been ruled out before");
        assert!(lease.confirm(at(9_002)));
        assert!(lease.holds(at(9_003)));
    }

    #[test]
    fn a_clock_that_stood_still_counts_for_nothing() {
        let mut lease = NodeLease::begin(at(0));
        lease.renew(at(500), at(600));
        lease.doubt(at(700));
        lease.renew(at(600), at(701));
        assert!(!lease.holds(at(701)) && !lease.confirm(at(701)));
        lease.renew(at(702), at(703));
        assert!(lease.confirm(at(704)) && lease.holds(at(704)));
    }

    #[test]
    fn nobody_takes_back_what_a_node_decides_alone() {
        let mut replica = replica();
        for (leads, lapses) in [(Some(Term(1)), false), (None, true)] {
            replica.leads = leads;
            replica.doubt_lease(at(9));
            assert_eq!(replica.client.lease.lapsed, lapses);
        }
    }

    #[test]
    fn claims_of_a_later_process_are_later() {
        let mut client = LocalClient::<Rows>::new(first_claim(Incarnation(3)));
        for _ in 0..3 {
            let before = client.incarnation;
            client.claim_anew();
            assert!(client.incarnation > before);
        }
        client.incarnation = Incarnation(first_claim(Incarnation(4)).0 - 1);
        client.claim_anew();
        assert!(client.incarnation < first_claim(Incarnation(4)));
    }
}
