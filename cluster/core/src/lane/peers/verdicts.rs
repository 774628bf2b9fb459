//! Decides which node is at fault, from the observations that all nodes report to each other.
//!
//! A node is *unsteady* if it keeps crashing or falling silent, and *poorly linked* if most of its
//! links fail. Every node reaches the same verdict. That includes the faulty node, which may have
//! lost its own memory.
//!
//! Invariants:
//! - A graceful shutdown is not a failure.
//! - Silences make a node unsteady only if at least two, and more than half, of the other nodes
//!   report them. A node with a bad network, or one bad link, therefore blames no healthy node.
//! - No safety rule depends on a verdict.

use std::collections::{BTreeMap, BTreeSet};

use super::history::History;
use super::{Peer, Peers};
use crate::consensus::Members;
use crate::ids::{Incarnation, Instant, NodeId};
use crate::peer_message::{Observation, SteadinessReport};
use crate::status::Failures;
use crate::timing::{DECLARE_DOWN_MILLIS, KEEPALIVE_MILLIS, SETTLE_MILLIS};

#[derive(Debug, Default)]
pub(super) struct Verdicts {
    own: SteadinessReport,
    report_at: Instant,
    unsteady: BTreeMap<NodeId, Failures>,
    /// Packet loss rarely causes a silence, but it causes this verdict within seconds.
    poorly_linked: Option<NodeId>,
    /// The latest period in which this node's own network could explain the silence of a peer.
    doubt_since: Instant,
    doubt_until: Instant,
}

impl Verdicts {
    pub(super) fn new(incarnation: Incarnation) -> Self {
        let mut verdicts = Self::default();
        verdicts.own.incarnation = incarnation;
        verdicts
    }

    pub(super) fn unsteady(&self) -> &BTreeMap<NodeId, Failures> {
        &self.unsteady
    }

    /// The peers with which this node keeps losing contact.
    pub(super) fn failing_peers(&self) -> impl Iterator<Item = NodeId> {
        let failing = self.own.peers.iter().filter(|it| it.1.failures.is_some());
        failing.map(|it| *it.0)
    }
}

/// Whether `count` is most of one node's links. A break between two of three zones affects half.
fn are_most_links(count: usize, members: &BTreeSet<NodeId>) -> bool {
    count > 1 && 3 * count >= 2 * (members.len() - 1)
}

/// Exchanging observations.
impl Peers {
    /// This node's observations.
    pub(crate) fn report(&self) -> &SteadinessReport {
        &self.verdicts.own
    }

    pub(crate) fn announce_stop(&mut self) {
        self.verdicts.own.is_stopping = true;
    }

    pub(crate) fn receive_report(&mut self, from: NodeId, report: SteadinessReport) {
        let (me, now, is_down) = (self.me, self.now, self.is_down(from));
        match &mut self.peer(from).history {
            Some(history) => history.receive(me, report, is_down, now),
            none => *none = Some(History::new(report, now)),
        }
    }

    /// Updates this node's report and the verdicts if that is due. Returns whether it was.
    pub(crate) fn review_verdicts(&mut self, members: &BTreeSet<NodeId>) -> bool {
        let now = self.now;
        for (node, peer) in &mut self.all {
            let is_down = peer.is_absent_for(DECLARE_DOWN_MILLIS, now);
            peer.history.take_if(|_| !members.contains(node));
            if let Some(history) = &mut peer.history {
                history.tick(is_down, now);
                if peer.path.has_failed(now) {
                    history.note_failed_link(now);
                }
            }
        }
        if now < self.verdicts.report_at {
            return false;
        }
        self.verdicts.report_at = now.plus_millis(KEEPALIVE_MILLIS);
        self.note_lossy_links(&self.nodes_where(|it| it.path.is_lossy(now)), members);
        self.judge(members);
        true
    }

    pub(super) fn judge(&mut self, members: &BTreeSet<NodeId>) {
        const NEVER_HEARD: Observation = Observation {
            is_silent: true,
            has_failed_link: false,
            failures: None,
        };
        let observed = members.iter().filter(|it| **it != self.me).map(|node| {
            let history = self.history(*node);
            (
                *node,
                history.map_or(NEVER_HEARD, |it| it.observation(self.now)),
            )
        });
        let observed = observed.filter(|it| it.1 != Observation::default());
        self.verdicts.own.peers = observed.collect();
        let unsteady = members
            .iter()
            .filter_map(|it| Some((*it, self.failures_of(*it)?)));
        self.verdicts.unsteady = unsteady.collect();
        self.verdicts.poorly_linked = self.find_poorly_linked(members);
    }

    fn history(&self, node: NodeId) -> Option<&History> {
        self.all.get(&node)?.history.as_ref()
    }

    /// The valid report of this node or a peer.
    fn report_of(&self, node: NodeId) -> Option<&SteadinessReport> {
        match node == self.me {
            true => Some(self.report()),
            false => self.history(node)?.report(self.now),
        }
    }

    /// One observation of `node` from each other node that has a valid report.
    fn observations(&self, node: NodeId) -> impl Iterator<Item = Observation> + Clone {
        let witnesses = self.all.keys().copied().chain([self.me]);
        let reports = witnesses
            .filter(move |it| *it != node)
            .filter_map(|it| self.report_of(it));
        reports.map(move |report| report.peers.get(&node).copied().unwrap_or_default())
    }

    /// Whether a node has announced its shutdown.
    pub(crate) fn is_stopping(&self, node: NodeId) -> bool {
        self.report_of(node).is_some_and(|it| it.is_stopping)
    }
}

/// Judging nodes and links.
impl Peers {
    fn failures_of(&self, node: NodeId) -> Option<Failures> {
        let observations = self.observations(node);
        let reported = observations.clone().filter_map(|it| it.failures);
        let worst = reported.clone().max()?;
        if reported.count() > (observations.count() / 2).max(1) {
            return Some(worst);
        }
        // A new incarnation proves a crash, so one witness is enough.
        (worst.crashes >= Failures::REPEATED).then_some(Failures {
            silences: 0,
            ..worst
        })
    }

    pub(crate) fn is_unsteady(&self, node: NodeId) -> bool {
        self.verdicts.unsteady.contains_key(&node) && !crate::broken!("unsteady_nodes_lead")
    }

    /// A tie names no node, because the named node resigns, and another voter must be able to lead.
    fn find_poorly_linked(&self, members: &BTreeSet<NodeId>) -> Option<NodeId> {
        let failed = |node| {
            let others = members.iter();
            others.filter(|it| self.has_link_failed(node, **it)).count()
        };
        let mut counts = Vec::from_iter(members.iter().map(|it| (failed(*it), *it)));
        counts.sort_unstable();
        let [(second, _), (most, node)] = *counts.last_chunk::<2>()?;
        (most > second && are_most_links(most, members)).then_some(node)
    }

    pub(crate) fn is_poorly_linked(&self, node: NodeId) -> bool {
        self.verdicts.poorly_linked == Some(node)
    }

    /// One end's report is enough, because reports reach a node with a bad network late.
    fn has_link_failed(&self, one: NodeId, other: NodeId) -> bool {
        let reports = |witness: NodeId, peer: NodeId| {
            let observation = self.report_of(witness).and_then(|it| it.peers.get(&peer));
            observation.is_some_and(|it| it.has_failed_link)
        };
        reports(one, other) || reports(other, one)
    }

    /// Any network loses a few packets, so that counts only if most links of either end are bad at
    /// once. A peer often notices the loss before the node that has it.
    pub(super) fn note_lossy_links(&mut self, lossy: &[NodeId], members: &BTreeSet<NodeId>) {
        let (me, now) = (self.me, self.now);
        let is_bad = |node: &&NodeId| lossy.contains(node) || self.has_link_failed(me, **node);
        let is_own_fault = are_most_links(members.iter().filter(is_bad).count(), members);
        for peer in lossy {
            // A poorly linked third node explains the other failures of both ends.
            if self
                .verdicts
                .poorly_linked
                .is_some_and(|it| it != me && it != *peer)
            {
                continue;
            }
            let is_bad = |node: &&NodeId| **node == me || self.has_link_failed(*peer, **node);
            if (is_own_fault || are_most_links(members.iter().filter(is_bad).count(), members))
                && let Some(history) = &mut self.peer(*peer).history
            {
                history.doubt_link(now);
            }
        }
    }

    pub(super) fn doubts_link(&self, node: NodeId) -> bool {
        self.history(node)
            .is_some_and(|it| it.doubts_link(self.now))
    }

    /// A node to which this node has no path, although at least half of the nodes have one.
    pub(crate) fn missed_peer(&self) -> Option<NodeId> {
        let silent = self.report().peers.iter().filter(|it| it.1.is_silent);
        silent.map(|it| *it.0).find(|node| {
            let observations = self.observations(*node);
            2 * observations.clone().filter(|it| it.is_silent).count() <= observations.count()
        })
    }
}

/// Deciding whether a peer's silence is its own fault. `members` are those of shard 0.
impl Peers {
    /// Whether this node hears a majority, and loses no packets on the way to it.
    fn has_good_network(&self, members: &Members) -> bool {
        let loses_packets = |peer: &Peer| peer.path.loses_packets(self.now);
        let is_heard = |node| {
            node == self.me
                || !(self.is_suspected(node) || self.all.get(&node).is_some_and(loses_packets))
        };
        members.is_quorum(|it| is_heard(it.node())) && !self.is_poorly_linked(self.me)
    }

    /// Extends the doubt, because a healthy peer needs time to be heard once the network works.
    pub(crate) fn review_own_network(&mut self, members: &Members) {
        if !self.has_good_network(members) {
            if self.verdicts.doubt_until <= self.now {
                self.verdicts.doubt_since = self.now;
            }
            self.verdicts.doubt_until = self.now.plus_millis(DECLARE_DOWN_MILLIS);
        }
    }

    pub(crate) fn trusts_own_network(&self, members: &Members) -> bool {
        self.verdicts.doubt_until <= self.now && self.has_good_network(members)
    }

    pub(crate) fn has_doubted_too_long(&self) -> bool {
        self.now < self.verdicts.doubt_until
            && self.verdicts.doubt_since.plus_millis(SETTLE_MILLIS) <= self.now
    }

    /// This node's own network cannot explain a silence that a majority observes.
    pub(crate) fn may_blame(&self, silent: NodeId, members: &Members) -> bool {
        let agrees =
            |node| node == self.me || (!self.is_down(node) && self.witnesses_silence(node, silent));
        self.trusts_own_network(members)
            || (self.is_down(silent) && members.is_quorum(|it| agrees(it.node())))
    }

    pub(super) fn witnesses_silence(&self, witness: NodeId, node: NodeId) -> bool {
        self.history(witness)
            .is_some_and(|it| it.witnesses_silence(node))
    }
}
