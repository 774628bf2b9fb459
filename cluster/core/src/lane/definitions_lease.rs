//! The lease that bounds how stale this node's definitions can be (rule 10).
//!
//! A node regularly asks the leader of shard 0 for the current version. Once the node has applied
//! that version, its definitions are as fresh as the time of the request.
//!
//! Invariants:
//! - Definitions count as fresh for at most `STALENESS_MILLIS_MAX` after that time. A node that
//!   commits a change waits equally long for nodes that have not acknowledged it.
//! - A leader responds only within its lease and with all committed entries applied, so no node
//!   becomes fresh without a committed change. Only nodes that were fresh at the commit matter, and
//!   each later response lists the nodes that may still be fresh.
//! - A new leader does not know which leases its predecessor granted, so it reports all nodes as
//!   possibly fresh until those leases have expired. A leader that has just started also counts
//!   nodes that it has never heard from.

use std::collections::BTreeMap;

use super::Lane;
use crate::broken;
use crate::consensus::Members;
use crate::ids::{Instant, NodeId, ShardId};
use crate::machine::Machine;
use crate::peer_message::{Mail, PeerMessage};
use crate::rows::Version;
use crate::timing::{BEAT_MILLIS, OUTDATED_MILLIS, STALENESS_MILLIS_MAX};

/// How often the leader is asked: with each beat, as few answers may be lost.
const ASK_MILLIS: u64 = BEAT_MILLIS - 10;
/// Whoever has had an answer in this time can wait for the next.
const PATIENT_MILLIS: u64 = 4 * BEAT_MILLIS;
/// In the stamp of a question whose answer somebody waits for.
const HURRIES: u64 = 1 << 63;
/// Of what a leader had so long ago, whoever is to be fresh or to lead has all.
const BEHIND_MILLIS: u64 = 1_000;
/// The leader may know later than others that a node is no member any more.
const LEFT_MILLIS: u64 = 2 * OUTDATED_MILLIS;
/// Stands for all that left before the leader started and may still be fresh: no node has this id.
const UNHEARD_OF: NodeId = NodeId(0);

#[derive(Debug, Default)]
pub(super) struct DefinitionsLease {
    until: Instant,
    /// Answers to what was asked before this do not count: this node may have stood still since.
    since: Instant,
    /// Nobody else may change the definitions, or wants to know them.
    alone: bool,
    /// Whom this node asked last, and when.
    asked: Option<(NodeId, Instant)>,
    /// When the oldest question was asked whose answer this node has not caught up with.
    behind: Option<(Instant, Version)>,
    /// Others that may be fresh, and what they acted on a moment ago, as the leader says.
    others: BTreeMap<NodeId, Version>,
    /// The definitions that the leader had when it said so, and when it was asked.
    said: (Version, Instant),
    /// The definitions that an answer in a hurry was wanted for.
    hurried: Version,
    /// On the leader: questions that wait for an answer, by node: their stamps.
    asks: BTreeMap<NodeId, u64>,
    /// On the leader: when it last answered a node, and what that one acted on when it asked.
    granted: BTreeMap<NodeId, (Instant, Version)>,
    /// On the leader: since when it is.
    leads_since: Option<Instant>,
    /// What this node had a while ago, and at the last look.
    marks: [(Instant, Version); 2],
    /// The members at the last look, and those that have ceased to be ones and may still be fresh.
    members: Vec<NodeId>,
    left: Vec<(NodeId, Instant)>,
    /// When it looked first: who had left by then, only the leader knows.
    born: Option<Instant>,
}

impl DefinitionsLease {
    fn extend(&mut self, asked: Instant) {
        self.until = self.until.max(asked.plus_millis(STALENESS_MILLIS_MAX));
    }

    /// Whether the node may still route without these definitions, which are agreed on.
    pub(super) fn may_lack(&self, node: NodeId, version: Version) -> bool {
        match self.others.get(&node) {
            Some(has) => *has < version,
            None => self.said.0 < version,
        }
    }

    /// Whether the node routes nothing at the moment; false where nobody can say.
    pub(super) fn is_stale(&self, node: NodeId, now: Instant) -> bool {
        self.is_told(now) && !self.others.contains_key(&node)
    }

    /// Whether the node may be fresh, by what the leader said a moment ago.
    pub(super) fn may_route(&self, node: NodeId, now: Instant) -> bool {
        self.is_told(now) && self.others.contains_key(&node)
    }

    fn is_told(&self, now: Instant) -> bool {
        self.said.0 > Version(0) && now < self.said.1.plus_millis(STALENESS_MILLIS_MAX)
    }

    /// Others that may be fresh, as the leader says, or have been members until now.
    pub(super) fn others(&self) -> impl Iterator<Item = NodeId> {
        let left = self.left.iter().map(|(node, _)| *node);
        self.others.keys().copied().chain(left)
    }

    /// Whether [`Self::others`] and the members are all that may lack these definitions. A node
    /// that has only just started does not know who left before, until the leader says so.
    pub(super) fn knows_all(&self, version: Version, now: Instant) -> bool {
        let lasts = |born: Instant| now < born.plus_millis(LEFT_MILLIS);
        self.alone || self.said.0 >= version || !self.born.is_none_or(lasts)
    }

    /// Looks who is no member any more.
    fn look_at_members(&mut self, members: &Members, now: Instant) {
        self.born.get_or_insert(now);
        let lasts = |(_, since): &(NodeId, Instant)| now < since.plus_millis(LEFT_MILLIS);
        self.left.retain(lasts);
        if !members.nodes().eq(self.members.iter().copied()) {
            let left = self.members.iter().filter(|it| members.on(**it).is_none());
            self.left.extend(left.map(|it| (*it, now)));
            self.members = members.nodes().collect();
        }
    }

    /// This node may have stood still until now.
    pub(super) fn doubt(&mut self, now: Instant) {
        (self.until, self.since) = (Instant(0), now.next());
        (self.asked, self.behind) = (None, None);
        // Nor is it known who else is fresh.
        self.said.1 = Instant(0);
    }

    /// There is no way to the node: what it asked is not answered.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.asks.remove(&node);
        self.asked.take_if(|(asked, _)| *asked == node);
    }

    /// Another node asks, and acts on these definitions.
    pub(super) fn ask(&mut self, from: NodeId, stamp: u64, known: Version) {
        // A periodic request must not make an urgent one wait for the next heartbeat.
        let asked = self.asks.entry(from).or_default();
        *asked = stamp | (*asked & HURRIES);
        let granted = self.granted.entry(from).or_default();
        granted.1 = known;
    }

    /// The leader's answer to what this node asked at `stamp`.
    pub(super) fn answered(
        &mut self,
        (stamp, version): (u64, Version),
        others: &[(NodeId, Version)],
        acts_on: Version,
        now: Instant,
    ) {
        let asked = Instant(stamp & !HURRIES);
        // From before this process began, if anything.
        if asked > now || asked < self.since {
            return;
        }
        // Of two answers the later may come first.
        if version >= self.said.0 || self.said.1 < asked {
            self.others = others.iter().copied().collect();
            self.said = (version, asked);
        }
        if acts_on >= version {
            self.extend(asked);
        } else {
            self.behind.get_or_insert((asked, version));
        }
    }

    /// This node acts on all definitions up to `version`.
    pub(super) fn caught_up(&mut self, version: Version) {
        if let Some((asked, _)) = self.behind.take_if(|(_, behind)| *behind <= version) {
            self.extend(asked);
        }
    }

    /// This node leads: looks who may be fresh, and answers those who asked.
    ///
    /// Members alone are answered: all others know them, and wait for them.
    fn answer(
        &mut self,
        version: Version,
        (me, members): (NodeId, &Members),
        now: Instant,
        mail: &mut Mail,
    ) {
        let mut in_need = Vec::new();
        let behind = self.marks[0].1;
        let granted = &mut self.granted;
        // Whoever is far behind is not fresh, whatever it is told: nobody is to wait for it.
        self.asks.retain(|node, stamp| {
            let known = granted.get_mut(node).filter(|granted| granted.1 >= behind);
            let Some(granted) = known.filter(|_| members.on(*node).is_some()) else {
                return false;
            };
            if granted.0.plus_millis(PATIENT_MILLIS) < now || *stamp & HURRIES != 0 {
                in_need.push(*node);
            }
            granted.0 = now;
            true
        });
        let others = members.nodes().filter(|node| *node != me);
        self.look_who_may_route(version, others, now);
        for (node, stamp) in std::mem::take(&mut self.asks) {
            let others = self.others.iter().filter(|(other, _)| **other != node);
            let peer_message = PeerMessage::DefinitionsLease {
                stamp,
                version,
                nodes: others.map(|(other, it)| (*other, *it)).collect(),
            };
            if in_need.contains(&node) {
                mail.send(node, ShardId::DEFINITIONS, &peer_message);
            } else {
                mail.send_with_beat(node, ShardId::DEFINITIONS, &peer_message);
            }
        }
    }
}

impl DefinitionsLease {
    /// On the leader: who may be fresh.
    fn look_who_may_route(
        &mut self,
        version: Version,
        all: impl Iterator<Item = NodeId>,
        now: Instant,
    ) {
        let lasts = |at: Instant| now < at.plus_millis(OUTDATED_MILLIS);
        let since = *self.leads_since.get_or_insert(now);
        self.granted.retain(|_, (at, _)| lasts(*at));
        self.said = (version, now);
        if lasts(since) {
            // The leader before this one may have answered any of them, and those that have left.
            let left = self.left.iter().map(|(node, _)| *node);
            for node in all.chain(left) {
                let known = self.granted.get(&node).map(|it| it.1);
                self.others.insert(node, known.unwrap_or_default());
            }
            if self.born.is_some_and(lasts) {
                self.others.insert(UNHEARD_OF, Version(0));
            } else {
                self.others.remove(&UNHEARD_OF);
            }
            return;
        }
        let others = self.granted.iter().map(|(node, it)| (node, &it.1));
        // In nearly every step nobody asks, and nothing has changed.
        if !self.others.iter().eq(others.clone()) {
            self.others = others.map(|(node, it)| (*node, *it)).collect();
        }
    }

    /// The definitions that this node had a while ago.
    pub(super) fn had(&self) -> Version {
        self.marks[0].1
    }

    fn mark(&mut self, version: Version, now: Instant) {
        if self.marks[1].0.plus_millis(BEHIND_MILLIS) <= now {
            self.marks = [self.marks[1], (now, version)];
        }
    }

    /// This node does not lead.
    fn follow(&mut self) {
        self.asks.clear();
        self.granted.clear();
        self.leads_since = None;
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Until when sessions may route by the definitions that this node acts on: later ones may be
    /// answered for at other nodes by then.
    #[must_use]
    pub fn definitions_valid_until(&self) -> Instant {
        if self.definitions_lease.alone || broken!("stale_definitions") {
            Instant(u64::MAX)
        } else {
            self.definitions_lease.until
        }
    }

    /// The leader of the definitions, if it is another node that there is a way to.
    fn leader_to_ask(&self) -> Option<NodeId> {
        let (_, leader) = self.rows[0].leader()?;
        let around = || self.store.mail.relays.contains_key(&leader);
        (self.nodes.contains(&leader) || around()).then_some(leader)
    }

    /// Somebody waits for word of who may still lack these definitions: asks the leader at once.
    pub(super) fn hurry_leader(&mut self, version: Version, now: Instant) {
        if self.definitions_lease.said.0 >= version || self.definitions_lease.hurried >= version {
            return;
        }
        if let Some(leader) = self.leader_to_ask() {
            self.definitions_lease.hurried = version;
            let ask = PeerMessage::Ask {
                stamp: now.0 | HURRIES,
                known: self.shared.told(),
            };
            self.store.mail.send(leader, ShardId::DEFINITIONS, &ask);
        }
    }

    /// Asks the leader, when it is time.
    pub(super) fn ask_leader(&mut self, now: Instant) {
        let Some(leader) = self.leader_to_ask() else {
            return;
        };
        let due = |at: Instant| at.plus_millis(ASK_MILLIS) <= now;
        if self
            .definitions_lease
            .asked
            .is_none_or(|(asked, at)| asked != leader || due(at))
        {
            self.definitions_lease.asked = Some((leader, now));
            let hurries = self.definitions_lease.until <= now;
            let ask = PeerMessage::Ask {
                stamp: now.0 | if hurries { HURRIES } else { 0 },
                known: self.shared.told(),
            };
            let mail = &mut self.store.mail;
            if hurries {
                mail.send(leader, ShardId::DEFINITIONS, &ask);
            } else {
                mail.send_with_beat(leader, ShardId::DEFINITIONS, &ask);
            }
        }
    }

    /// The end of a step: answers who asked, if this node leads, and looks how fresh it is itself.
    pub(super) fn keep_lease(&mut self, now: Instant) {
        let version = self.rows[0].machine().version();
        self.definitions_lease.caught_up(version);
        self.definitions_lease.mark(version, now);
        let replica = &self.rows[0];
        let members = replica.consensus().members();
        self.definitions_lease.look_at_members(members, now);
        self.definitions_lease.alone = replica.leads().is_some() && replica.consensus().is_alone();
        if self.definitions_lease.alone {
            // Whoever has left counts for a moment still, and by that alone.
            self.definitions_lease.others.clear();
            return;
        }
        if replica.leads().is_none() {
            self.redirect();
            self.definitions_lease.follow();
            return;
        }
        let lease = replica.consensus().lease_until();
        if lease <= now {
            self.definitions_lease.asks.clear();
            return;
        }
        if replica.applied().0 >= replica.consensus().hard().commit {
            // Not to the end of its lease: a lead that is handed over ends earlier.
            self.definitions_lease.extend(now);
            let members = (self.options.node, replica.consensus().members());
            let mail = &mut self.store.mail;
            self.definitions_lease.answer(version, members, now, mail);
        }
    }

    /// Whoever asks this node and should ask another one is told so: it may not hear that one.
    fn redirect(&mut self) {
        if self.definitions_lease.asks.is_empty() {
            return;
        }
        if let Some((term, node)) = self.rows[0].leader() {
            for asks in self
                .definitions_lease
                .asks
                .keys()
                .filter(|asks| **asks != node)
            {
                let leader = PeerMessage::Leader { node, term };
                self.store.mail.send(*asks, ShardId::DEFINITIONS, &leader);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_asked_just_before_a_pause_does_not_count_after_it() {
        let asked = Instant(5_000_000);
        let mut lease = DefinitionsLease::default();
        // The clock stood still with the machine.
        lease.doubt(asked);
        lease.answered((asked.0, Version(7)), &[], Version(7), asked);
        assert_eq!(lease.until, Instant(0));
        let next = asked.next();
        lease.answered((next.0, Version(7)), &[], Version(7), next);
        assert_eq!(lease.until, next.plus_millis(STALENESS_MILLIS_MAX));
    }

    #[test]
    fn a_node_that_has_just_started_does_not_know_who_left_before() {
        let at = |millis: u64| Instant(5_000_000).plus_millis(millis);
        let (said, next) = (Version(7), Version(8));
        let mut lease = DefinitionsLease::default();
        lease.look_at_members(&Members::default(), at(0));
        assert!(!lease.knows_all(said, at(1)));
        lease.answered((at(1).0, said), &[], said, at(2));
        assert!(lease.knows_all(said, at(2)), "the leader names all others");
        assert!(!lease.knows_all(next, at(2)), "as of then");
        assert!(
            lease.knows_all(next, at(LEFT_MILLIS)),
            "it would have seen it"
        );
    }

    #[test]
    fn a_leader_that_has_just_started_says_that_others_may_be_fresh() {
        let at = |millis: u64| Instant(5_000_000).plus_millis(millis);
        let (version, nobody) = (Version(7), std::iter::empty::<NodeId>);
        let mut lease = DefinitionsLease::default();
        lease.look_at_members(&Members::default(), at(0));
        lease.look_who_may_route(version, nobody(), at(100));
        assert!(lease.others().any(|node| lease.may_lack(node, version)));
        lease.look_who_may_route(version, nobody(), at(OUTDATED_MILLIS));
        assert_eq!(lease.others().next(), None, "whoever left is not by now");
    }
}
