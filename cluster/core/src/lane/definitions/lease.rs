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

use super::Definitions;
use crate::broken;
use crate::consensus::Members;
use crate::ids::{Index, Instant, NodeId, ShardId};
use crate::lane::{DEFINITIONS, Lane};
use crate::machine::Machine;
use crate::peer_message::{Mail, PeerMessage};
use crate::replica::Replica;
use crate::rows::{Rows, Version};
use crate::timing::{HEARTBEAT_MILLIS, LEASE_EXPIRY_WAIT_MILLIS, STALENESS_MILLIS_MAX};

/// The interval between requests to the leader. It is one heartbeat, because the lease survives
/// only a few lost responses.
const REQUEST_MILLIS: u64 = HEARTBEAT_MILLIS - 10;
/// The response to a node can wait for the next heartbeat if the node got its last response within
/// this time.
const PATIENT_MILLIS: u64 = 4 * HEARTBEAT_MILLIS;
/// The bit in a request's stamp that asks for an immediate response.
const URGENT: u64 = 1 << 63;
/// To get a lease or a leadership, a node must have the definitions that existed this long ago.
const BEHIND_MILLIS: u64 = 1_000;
/// The maximum number of grants that wait for this node to apply their version. It covers the
/// periodic requests of one lease.
const EARLY_GRANTS_MAX: usize = 1 + (STALENESS_MILLIS_MAX / REQUEST_MILLIS) as usize;
/// How long a removed member may still be fresh. The leader may learn of a removal later than other
/// nodes.
const LEFT_MILLIS: u64 = 2 * LEASE_EXPIRY_WAIT_MILLIS;
/// Stands for the nodes that left before the leader started and may still be fresh. No node has
/// this id.
const UNKNOWN_NODES: NodeId = NodeId(0);

/// This node's lease and, on the leader of shard 0, the leases of the other nodes.
#[derive(Debug, Default)]
pub(crate) struct DefinitionsLease {
    until: Instant,
    /// Responses to requests from before this time are ignored, because this node may have been
    /// paused since.
    since: Instant,
    /// This node is the only member of shard 0, so its definitions cannot be stale.
    alone: bool,
    /// The recipient and the time of the last periodic request.
    last_request: Option<(NodeId, Instant)>,
    /// The grants whose version this node has yet to apply: the request's time and that version.
    early_grants: Vec<(Instant, Version)>,
    /// The other nodes that may be fresh according to the leader, with their applied versions.
    others: BTreeMap<NodeId, Version>,
    /// The leader's version when it reported `others`, and the time of that request.
    reported: (Version, Instant),
    /// The newest version for which an urgent request was sent.
    urgent_version: Version,
    /// On the leader: the stamp of each node's unanswered request.
    requests: BTreeMap<NodeId, u64>,
    /// On the leader: when it last responded to each node, and the version in that node's request.
    granted: BTreeMap<NodeId, (Instant, Version)>,
    /// On the leader: when its leadership began.
    leads_since: Option<Instant>,
    /// Two samples of this node's version, taken `BEHIND_MILLIS` apart. The older one is first.
    samples: [(Instant, Version); 2],
    /// The members of shard 0 at the last update.
    members: Vec<NodeId>,
    /// The index of the last membership change or snapshot, and when this node noticed it.
    members_changed: Option<(Index, Instant)>,
    /// Removed members that may still be fresh, and the times of their removal.
    left: Vec<(NodeId, Instant)>,
    /// The time of the first step. Only the leader knows the nodes that left before it.
    started_at: Option<Instant>,
    /// When each node last fetched this node's unlogged rows, or reported that it lacks them.
    catch_ups: BTreeMap<NodeId, Instant>,
}

impl DefinitionsLease {
    fn extend(&mut self, requested: Instant) {
        self.until = self.until.max(requested.plus_millis(STALENESS_MILLIS_MAX));
    }

    /// Whether the node may still route without this committed version of the definitions.
    pub(crate) fn may_lack(&self, node: NodeId, version: Version) -> bool {
        match self.others.get(&node) {
            Some(has) => *has < version,
            None => self.reported.0 < version,
        }
    }

    /// Whether the node is known to have no lease, so that it routes nothing.
    pub(crate) fn is_stale(&self, node: NodeId, now: Instant) -> bool {
        self.has_recent_report(now) && !self.others.contains_key(&node)
    }

    /// Whether the leader's recent report lists the node as possibly fresh.
    pub(crate) fn may_route(&self, node: NodeId, now: Instant) -> bool {
        self.has_recent_report(now) && self.others.contains_key(&node)
    }

    /// Whether the node has recently asked the leader for a lease. A new leader lists the other
    /// members without a version.
    pub(crate) fn is_granted_to(&self, node: NodeId) -> bool {
        self.others.get(&node).is_some_and(|it| *it > Version(0))
    }

    pub(crate) fn started_at(&self) -> Option<Instant> {
        self.started_at
    }

    /// Notes that a node may have regained its lease, which earlier reports do not show.
    pub(crate) fn note_catch_up(&mut self, node: NodeId, now: Instant) {
        self.catch_ups.insert(node, now);
    }

    /// The nodes that may route without first catching up on this node's unlogged rows
    /// ([`super::row_catch_up`]). A node can occur more than once.
    pub(crate) fn routers(&self, members: &Members, now: Instant) -> impl Iterator<Item = NodeId> {
        let known = members.nodes().chain(self.others());
        let returned = self
            .catch_ups
            .iter()
            .filter(move |(_, at)| **at >= self.reported.1);
        known
            .filter(move |node| !self.is_stale(*node, now))
            .chain(returned.map(|(node, _)| *node))
    }

    fn has_recent_report(&self, now: Instant) -> bool {
        self.reported.0 > Version(0) && now < self.reported.1.plus_millis(STALENESS_MILLIS_MAX)
    }

    /// The other nodes that may be fresh: those that the leader reported, and recently removed
    /// members.
    pub(crate) fn others(&self) -> impl Iterator<Item = NodeId> {
        let left = self.left.iter().map(|(node, _)| *node);
        self.others.keys().copied().chain(left)
    }

    /// Whether only the members and [`Self::others`] can lack this version. A node needs the
    /// leader's report to learn of members that it never saw. That is possible after a start, after
    /// a partition, and after a step that has both added and removed a member.
    pub(crate) fn knows_all(&self, version: Version, now: Instant) -> bool {
        let is_old = |(_, at): (Index, Instant)| at.plus_millis(LEFT_MILLIS) <= now;
        let has_followed = self.has_recent_report(now) && self.members_changed.is_some_and(is_old);
        self.alone || self.reported.0 >= version || has_followed
    }

    /// Notes the members that were removed since the last call. `index` is that of the last
    /// membership change.
    pub(crate) fn update_members(&mut self, members: &Members, index: Index, now: Instant) {
        self.started_at.get_or_insert(now);
        if self.members_changed.is_none_or(|(known, _)| known != index) {
            self.members_changed = Some((index, now));
        }
        let lasts = |(_, since): &(NodeId, Instant)| now < since.plus_millis(LEFT_MILLIS);
        self.left.retain(lasts);
        if !members.nodes().eq(self.members.iter().copied()) {
            let left = self.members.iter().filter(|it| members.on(**it).is_none());
            self.left.extend(left.map(|it| (*it, now)));
            self.members = members.nodes().collect();
        }
    }

    /// Ends the lease, because this node may have been paused until now.
    pub(crate) fn invalidate(&mut self, now: Instant) {
        (self.until, self.since) = (Instant(0), now.next());
        self.last_request = None;
        self.early_grants.clear();
        // The pause has also made the leader's last report of fresh nodes outdated.
        self.reported.1 = Instant(0);
    }

    /// Drops the pending requests from and to a node.
    pub(crate) fn disconnected(&mut self, node: NodeId) {
        self.requests.remove(&node);
        self.last_request.take_if(|(to, _)| *to == node);
    }

    /// Queues another node's request. `known` is the version that it routes with.
    pub(crate) fn receive_request(&mut self, from: NodeId, stamp: u64, known: Version) {
        // A periodic request must not make an urgent one wait for the next heartbeat.
        let requested = self.requests.entry(from).or_default();
        *requested = stamp | (*requested & URGENT);
        let granted = self.granted.entry(from).or_default();
        granted.1 = known;
    }

    /// Handles the leader's response to the request with this stamp. `applied` is the version that
    /// this node routes with.
    pub(crate) fn receive_grant(
        &mut self,
        (stamp, version): (u64, Version),
        others: &[(NodeId, Version)],
        applied: Version,
        now: Instant,
    ) {
        let requested = Instant(stamp & !URGENT);
        // The request is from an earlier process, or from before a pause.
        if requested > now || requested < self.since {
            return;
        }
        // Responses can arrive out of order.
        if version >= self.reported.0 || self.reported.1 < requested {
            self.others = others.iter().copied().collect();
            self.reported = (version, requested);
        }
        if applied >= version {
            self.extend(requested);
        } else {
            // The oldest grants stay, because a node that always lags would never reach the newest.
            self.early_grants.truncate(EARLY_GRANTS_MAX - 1);
            self.early_grants.push((requested, version));
        }
    }

    /// Extends the lease if it was waiting for this node to apply `version`.
    fn caught_up(&mut self, version: Version) {
        let reached = self.early_grants.extract_if(.., |it| it.1 <= version);
        if let Some((requested, _)) = reached.max() {
            self.extend(requested);
        }
    }

    /// On the leader: updates the list of fresh nodes, and responds to the pending requests.
    ///
    /// Only members get a lease, because all other nodes know the members and wait for them.
    fn grant_requests(
        &mut self,
        version: Version,
        (me, members): (NodeId, &Members),
        now: Instant,
        mail: &mut Mail,
    ) {
        let mut urgent = Vec::new();
        let behind = self.samples[0].1;
        let granted = &mut self.granted;
        // A node whose definitions are far behind gets no lease. Otherwise the responses to all
        // changes would have to wait for that node.
        self.requests.retain(|node, stamp| {
            let known = granted.get_mut(node).filter(|granted| granted.1 >= behind);
            let Some(granted) = known.filter(|_| members.on(*node).is_some()) else {
                return false;
            };
            if granted.0.plus_millis(PATIENT_MILLIS) < now || *stamp & URGENT != 0 {
                urgent.push(*node);
            }
            granted.0 = now;
            true
        });
        let others = members.nodes().filter(|node| *node != me);
        self.update_fresh_nodes(version, others, now);
        for (node, stamp) in std::mem::take(&mut self.requests) {
            let others = self.others.iter().filter(|(other, _)| **other != node);
            let peer_message = PeerMessage::DefinitionsLease {
                stamp,
                version,
                nodes: others.map(|(other, it)| (*other, *it)).collect(),
            };
            if urgent.contains(&node) {
                mail.send(node, ShardId::DEFINITIONS, &peer_message);
            } else {
                mail.send_with_heartbeat(node, ShardId::DEFINITIONS, &peer_message);
            }
        }
    }

    /// On the leader: recomputes the nodes that may be fresh.
    fn update_fresh_nodes(
        &mut self,
        version: Version,
        all: impl Iterator<Item = NodeId>,
        now: Instant,
    ) {
        let lasts = |at: Instant| now < at.plus_millis(LEASE_EXPIRY_WAIT_MILLIS);
        let since = *self.leads_since.get_or_insert(now);
        self.granted.retain(|_, (at, _)| lasts(*at));
        self.reported = (version, now);
        if lasts(since) {
            // The previous leader may have granted a lease to any member, including removed ones.
            let left = self.left.iter().map(|(node, _)| *node);
            for node in all.chain(left) {
                let known = self.granted.get(&node).map(|it| it.1);
                self.others.insert(node, known.unwrap_or_default());
            }
            if self.started_at.is_some_and(lasts) {
                self.others.insert(UNKNOWN_NODES, Version(0));
            } else {
                self.others.remove(&UNKNOWN_NODES);
            }
            return;
        }
        let others = self.granted.iter().map(|(node, it)| (node, &it.1));
        // Most steps have no request, so the list is rebuilt only if it has changed.
        if !self.others.iter().eq(others.clone()) {
            self.others = others.map(|(node, it)| (*node, *it)).collect();
        }
    }

    /// The version that this node had at least `BEHIND_MILLIS` ago.
    pub(crate) fn earlier_version(&self) -> Version {
        self.samples[0].1
    }

    fn sample(&mut self, version: Version, now: Instant) {
        if self.samples[1].0.plus_millis(BEHIND_MILLIS) <= now {
            self.samples = [self.samples[1], (now, version)];
        }
    }

    /// Forgets the list of fresh nodes together with its version. An empty list would otherwise
    /// claim that a removed member has no lease.
    fn forget_report(&mut self) {
        self.others.clear();
        self.catch_ups.clear();
        self.reported.0 = Version(0);
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// The time until which sessions may route with this node's definitions. After it, other nodes
    /// may have acknowledged changes that this node lacks.
    #[must_use]
    pub fn definitions_valid_until(&self) -> Instant {
        if self.row_catch_up.blocks_routing() {
            return Instant(0);
        }
        self.definitions_lease.valid_until()
    }
}

impl<M: Machine, T: Copy> Definitions<'_, M, T> {
    /// The leader of shard 0, if it is another node and is reachable directly or through a relay.
    fn reachable_definitions_leader(&self) -> Option<NodeId> {
        let (_, leader) = self.shards.rows[DEFINITIONS].leader()?;
        self.peers.is_connected(leader).then_some(leader)
    }

    /// Asks the leader immediately which nodes may still lack this version, because a response
    /// waits for that.
    pub(crate) fn query_lease_holders(&mut self, version: Version, now: Instant) {
        if let Some(leader) = self.reachable_definitions_leader() {
            let known = self.row_sync.announced_version();
            self.definitions_lease.request_urgently(
                leader,
                version,
                known,
                now,
                &mut self.shards.store.mail,
            );
        }
    }

    /// Sends the periodic request to the leader, if it is due.
    pub(crate) fn renew_definitions_lease(&mut self, now: Instant) {
        if let Some(leader) = self.reachable_definitions_leader() {
            let known = self.row_sync.announced_version();
            self.definitions_lease
                .request_if_due(leader, known, now, &mut self.shards.store.mail);
        }
    }
}

impl DefinitionsLease {
    pub(crate) fn valid_until(&self) -> Instant {
        if self.alone || broken!("stale_definitions") {
            Instant(u64::MAX)
        } else {
            self.until
        }
    }

    /// Sends a periodic request. It waits for the next heartbeat unless the lease has expired.
    fn request_if_due(&mut self, leader: NodeId, known: Version, now: Instant, mail: &mut Mail) {
        let is_recent =
            |(to, at): (NodeId, Instant)| to == leader && now < at.plus_millis(REQUEST_MILLIS);
        if self.last_request.is_some_and(is_recent) {
            return;
        }
        self.last_request = Some((leader, now));
        if self.until <= now {
            let stamp = now.0 | URGENT;
            mail.send(
                leader,
                ShardId::DEFINITIONS,
                &PeerMessage::LeaseRequest { stamp, known },
            );
        } else {
            let stamp = now.0;
            mail.send_with_heartbeat(
                leader,
                ShardId::DEFINITIONS,
                &PeerMessage::LeaseRequest { stamp, known },
            );
        }
    }

    /// Sends one urgent request per version, unless the leader's last report covers that version.
    fn request_urgently(
        &mut self,
        leader: NodeId,
        version: Version,
        known: Version,
        now: Instant,
        mail: &mut Mail,
    ) {
        if self.reported.0 < version && self.urgent_version < version {
            self.urgent_version = version;
            let stamp = now.0 | URGENT;
            mail.send(
                leader,
                ShardId::DEFINITIONS,
                &PeerMessage::LeaseRequest { stamp, known },
            );
        }
    }

    /// Grants the pending requests if this node leads shard 0, and updates its own lease.
    pub(crate) fn end_step<T: Copy>(
        &mut self,
        replica: &Replica<Rows, T>,
        me: NodeId,
        now: Instant,
        mail: &mut Mail,
    ) {
        let version = replica.machine().version();
        self.caught_up(version);
        self.sample(version, now);
        let members = replica.consensus().members();
        self.update_members(members, replica.consensus().members_at(), now);
        self.alone = replica.serving_term().is_some() && replica.consensus().is_alone();
        if self.alone {
            // A single node has no other lease holders, except the recently removed members in
            // `left`.
            self.forget_report();
            return;
        }
        if replica.serving_term().is_none() {
            self.leads_since = None;
            // Nodes send a request as soon as they learn of an election, which is before the new
            // leader can respond. It keeps these requests, because their leases are running out.
            if replica.consensus().leader_term().is_none() {
                self.redirect(replica, mail);
                self.requests.clear();
                self.granted.clear();
            }
            return;
        }
        let consensus = replica.consensus();
        if now < consensus.lease_until() && replica.applied().0 >= consensus.hard().commit {
            // The definitions lease is not capped at the leader's Raft lease, because a leadership
            // transfer ends that one early.
            self.extend(now);
            self.grant_requests(version, (me, members), now, mail);
        }
    }

    /// Reports the leader of shard 0 to the nodes that sent their request to this follower. The
    /// leader's own messages may not reach them.
    fn redirect<T: Copy>(&self, replica: &Replica<Rows, T>, mail: &mut Mail) {
        if self.requests.is_empty() {
            return;
        }
        if let Some((term, node)) = replica.leader() {
            for to in self.requests.keys().filter(|to| **to != node) {
                mail.send(
                    *to,
                    ShardId::DEFINITIONS,
                    &PeerMessage::Leader { node, term },
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_to_a_request_from_before_a_pause_is_ignored() {
        let requested = Instant(5_000_000);
        let mut lease = DefinitionsLease::default();
        // The monotonic clock was paused together with the machine.
        lease.invalidate(requested);
        lease.receive_grant((requested.0, Version(7)), &[], Version(7), requested);
        assert_eq!(lease.until, Instant(0));
        let next = requested.next();
        lease.receive_grant((next.0, Version(7)), &[], Version(7), next);
        assert_eq!(lease.until, next.plus_millis(STALENESS_MILLIS_MAX));
    }

    #[test]
    fn node_that_catches_up_gets_the_newest_lease_that_its_version_allows() {
        let at = |number: u64| Instant(5_000_000).plus_millis(number * REQUEST_MILLIS);
        let mut lease = DefinitionsLease::default();
        for number in 0..100 {
            let grant = (at(number).0, Version(10 + number / 3));
            lease.receive_grant(grant, &[], Version(9), at(number));
        }
        assert_eq!(lease.early_grants.len(), EARLY_GRANTS_MAX);
        assert_eq!(lease.until, Instant(0));
        for (version, number) in [(10, 2), (11, 5), (43, 99)] {
            lease.caught_up(Version(version));
            assert_eq!(lease.until, at(number).plus_millis(STALENESS_MILLIS_MAX));
        }
    }

    #[test]
    fn node_needs_the_leader_to_learn_of_members_that_it_never_saw() {
        let at = |millis: u64| Instant(5_000_000).plus_millis(millis);
        let (reported, next) = (Version(7), Version(8));
        let mut lease = DefinitionsLease::default();
        lease.update_members(&Members::default(), Index(1), at(0));
        assert!(!lease.knows_all(reported, at(1)));
        lease.receive_grant((at(1).0, reported), &[], reported, at(2));
        assert!(
            lease.knows_all(reported, at(2)),
            "the leader names all others"
        );
        assert!(!lease.knows_all(next, at(2)), "as of then");
        assert!(!lease.knows_all(next, at(LEFT_MILLIS)), "it was cut off");
        let later = at(LEFT_MILLIS - 1);
        lease.receive_grant((later.0, reported), &[], reported, later);
        assert!(
            lease.knows_all(next, at(LEFT_MILLIS)),
            "it would have seen it"
        );
        lease.update_members(&Members::default(), Index(3), at(LEFT_MILLIS));
        assert!(
            !lease.knows_all(next, at(LEFT_MILLIS)),
            "a member came and went in one step"
        );
    }

    #[test]
    fn restarted_leader_reports_that_unknown_nodes_may_be_fresh() {
        let at = |millis: u64| Instant(5_000_000).plus_millis(millis);
        let (version, no_members) = (Version(7), std::iter::empty::<NodeId>);
        let mut lease = DefinitionsLease::default();
        lease.update_members(&Members::default(), Index(1), at(0));
        lease.update_fresh_nodes(version, no_members(), at(100));
        assert!(lease.others().any(|node| lease.may_lack(node, version)));
        lease.update_fresh_nodes(version, no_members(), at(LEASE_EXPIRY_WAIT_MILLIS));
        assert_eq!(
            lease.others().next(),
            None,
            "the leases of removed members have expired"
        );
    }
}
