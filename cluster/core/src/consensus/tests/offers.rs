//! Tests when a leader makes a commit offer, and when a follower uses one.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{settle, start, tick};
use crate::consensus::{CommitOffer, Consensus, MemberChange};
use crate::ids::{Index, Instant, NodeId, ReplicaId, Term};
use crate::timing::TICK_MILLIS;

const LEARNER: ReplicaId = ReplicaId(9);
const NOW: Instant = Instant(60 * TICK_MILLIS * 1000);

/// A leader and a follower that have appended the entry `index`, and have not synced it.
struct Pair {
    leader: Consensus,
    follower: Consensus,
    index: Index,
    leader_ready: u64,
    follower_ready: u64,
}

impl Pair {
    fn among(voters: u64) -> Self {
        let voters = Vec::from_iter(1..=voters);
        let mut replicas = BTreeMap::new();
        for id in voters.iter().copied().chain([LEARNER.0]) {
            let mut start = start(id, &voters);
            start.members.learners.push(LEARNER);
            replicas.insert(ReplicaId(id), Consensus::new(start).expect("valid"));
        }
        for ticks in 1..=60 {
            let now = Instant(0).plus_millis(ticks * TICK_MILLIS);
            for replica in replicas.values_mut() {
                tick(replica, &[], now);
            }
            settle(&mut replicas, &mut BTreeMap::new(), now);
        }
        let (_, leader) = replicas[&LEARNER].leader().expect("is elected");
        let mut leader = replicas.remove(&leader).expect("a member");
        let (id, mut follower) = replicas.pop_first().expect("another voter");
        leader.propose(Bytes::from_static(b"a")).expect("leads");
        let ready = leader.ready().expect("an entry");
        for message in ready.messages.into_iter().filter(|it| it.to == id) {
            follower.step(message, NOW).expect("valid");
        }
        Self {
            index: leader.last().0,
            leader_ready: ready.number,
            follower_ready: follower.ready().expect("an entry").number,
            leader,
            follower,
        }
    }

    fn offer(&self) -> Option<CommitOffer> {
        self.leader
            .commit_offer(self.follower.replica(), self.index)
    }

    fn sync_leader(&mut self) -> Option<CommitOffer> {
        self.leader.on_persisted(self.leader_ready);
        self.offer()
    }

    fn sync_follower(&mut self) {
        self.follower.on_persisted(self.follower_ready);
    }

    fn accept(&mut self, offer: CommitOffer) {
        self.follower
            .accept_offer(self.leader.replica().node(), offer);
    }

    fn is_committed(&self) -> bool {
        self.follower.hard().commit == self.index
    }
}

#[test]
fn follower_commits_only_after_both_syncs() {
    let mut pair = Pair::among(3);
    assert_eq!(pair.offer(), None);
    let offer = pair.sync_leader().expect("is offered");
    pair.accept(offer);
    assert!(!pair.is_committed());
    pair.sync_follower();
    assert!(pair.is_committed());
}

#[test]
fn leader_offers_only_to_a_replica_that_completes_a_majority() {
    for voters in 2..=5 {
        let mut pair = Pair::among(voters);
        assert_eq!(pair.sync_leader().is_some(), voters <= 3, "{voters}");
        assert_eq!(pair.leader.commit_offer(LEARNER, pair.index), None);
    }
}

#[test]
fn leader_makes_no_offer_during_a_membership_change() {
    let mut pair = Pair::among(3);
    assert!(pair.sync_leader().is_some());
    let change = [MemberChange::Voter(LEARNER)];
    pair.leader.propose_members(&change).expect("leads");
    assert_eq!(pair.offer(), None);
}

#[test]
fn offer_with_another_sender_receiver_or_term_is_ignored() {
    let mut pair = Pair::among(3);
    pair.sync_follower();
    let offer = pair.sync_leader().expect("is offered");
    pair.follower.accept_offer(NodeId(7), offer);
    pair.accept(CommitOffer {
        to: LEARNER,
        ..offer
    });
    for term in [offer.term.0 - 1, offer.term.0 + 1].map(Term) {
        pair.accept(CommitOffer { term, ..offer });
    }
    assert!(!pair.is_committed());
    pair.accept(offer);
    assert!(pair.is_committed());
}

#[test]
fn offer_ends_with_its_term() {
    let mut pair = Pair::among(3);
    let offer = pair.sync_leader().expect("is offered");
    pair.accept(offer);
    let heartbeat = raft::prelude::Message {
        msg_type: raft::prelude::MessageType::MsgHeartbeat,
        from: pair.leader.replica().0,
        to: offer.to.0,
        term: offer.term.0 + 1,
        ..raft::prelude::Message::default()
    };
    let heartbeat = crate::consensus::Message::of(&heartbeat);
    pair.follower.step(heartbeat, NOW).expect("valid");
    pair.sync_follower();
    assert!(!pair.is_committed() && !pair.follower.is_offered(pair.index));
}
