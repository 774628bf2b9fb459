//! Finds the *unsteady* nodes, which keep crashing, pausing or losing packets.
//!
//! Each node counts its peers' failures and reports them to all nodes, so every node reaches the
//! same verdict. That includes the unsteady node, which may have lost its own memory.
//!
//! Invariants:
//! - A graceful shutdown is not a failure.
//! - Silences make a node unsteady only if at least two, and more than half, of the other nodes
//!   report them. A node with a bad network, or one bad link, therefore blames no healthy node.
//! - The verdict only changes the preference among leaders, so no safety rule depends on it.

mod history;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use self::history::History;
use super::{DEFINITIONS, Lane};
use crate::consensus::Members;
use crate::ids::{Incarnation, Instant, NodeId, ReplicaId, ShardId};
use crate::machine::Machine;
use crate::peer_message::{Observation, PeerMessage, SteadinessReport};
use crate::status::{Failures, PeerStatus};
use crate::timing::{IDLE_HEARTBEAT_MILLIS, KEEPALIVE_MILLIS};

#[derive(Debug)]
pub(super) struct Steadiness {
    me: NodeId,
    own: SteadinessReport,
    /// The members that have sent a report.
    peers: BTreeMap<NodeId, History>,
    unsteady: BTreeMap<NodeId, Failures>,
    /// The one node at which most links have recently failed. Packet loss rarely causes a silence,
    /// but it causes this within seconds.
    poorly_linked: Option<NodeId>,
    /// A clock that stops while this node is paused.
    running_millis: u64,
    last_tick: Instant,
    report_at: Instant,
}

/// Whether `count` is most of one node's links. A break between two of three zones affects half.
fn are_most_links(count: usize, members: &BTreeSet<NodeId>) -> bool {
    count > 1 && 3 * count >= 2 * (members.len() - 1)
}

impl Steadiness {
    pub(super) fn new(me: NodeId, incarnation: Incarnation) -> Self {
        Self {
            me,
            own: SteadinessReport {
                incarnation,
                ..SteadinessReport::default()
            },
            peers: BTreeMap::new(),
            unsteady: BTreeMap::new(),
            poorly_linked: None,
            running_millis: 0,
            last_tick: Instant(0),
            report_at: Instant(0),
        }
    }

    pub(super) fn receive(&mut self, from: NodeId, report: SteadinessReport) {
        if let Some(history) = self.peers.get_mut(&from) {
            history.receive(self.me, report, self.running_millis);
        } else {
            self.peers
                .insert(from, History::new(report, self.running_millis));
        }
    }

    /// Returns whether a report is due.
    fn tick(&mut self, now: Instant) -> bool {
        self.running_millis += (now.micros_since(self.last_tick) / 1000).min(IDLE_HEARTBEAT_MILLIS);
        self.last_tick = now;
        for history in self.peers.values_mut() {
            history.tick(self.running_millis);
        }
        let is_due = self.report_at <= now;
        if is_due {
            self.report_at = now.plus_millis(KEEPALIVE_MILLIS);
        }
        is_due
    }

    /// Updates this node's report and the verdicts.
    fn review(&mut self, members: &BTreeSet<NodeId>) {
        const NEVER_HEARD: Observation = Observation {
            is_silent: true,
            has_failed_link: false,
            failures: None,
        };
        self.peers.retain(|node, _| members.contains(node));
        let observed = members.iter().filter(|it| **it != self.me).map(|node| {
            let history = self.peers.get(node);
            (
                *node,
                history.map_or(NEVER_HEARD, |it| it.observation(self.running_millis)),
            )
        });
        self.own.peers = observed
            .filter(|it| it.1 != Observation::default())
            .collect();
        let verdicts = members
            .iter()
            .filter_map(|it| Some((*it, self.verdict(*it)?)));
        self.unsteady = verdicts.collect();
        self.poorly_linked = self.find_poorly_linked(members);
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

    /// One end's report is enough, because reports reach a node with a bad network late.
    fn has_link_failed(&self, one: NodeId, other: NodeId) -> bool {
        let reports = |witness: NodeId, peer: NodeId| {
            let report = match self.peers.get(&witness) {
                Some(history) => history.report(self.running_millis),
                None => (witness == self.me).then_some(&self.own),
            };
            let observation = report.and_then(|it| it.peers.get(&peer));
            observation.is_some_and(|it| it.has_failed_link)
        };
        reports(one, other) || reports(other, one)
    }

    /// Any network loses a few packets, so that counts only if most links of either end are bad at
    /// once. A peer often notices the loss before the node that has it.
    fn note_lossy_links(&mut self, lossy: &[NodeId], members: &BTreeSet<NodeId>) {
        let is_bad = |node: &&NodeId| lossy.contains(node) || self.has_link_failed(self.me, **node);
        let is_own_fault = are_most_links(members.iter().filter(is_bad).count(), members);
        for peer in lossy {
            // A poorly linked third node explains the other failures of both ends.
            if self
                .poorly_linked
                .is_some_and(|it| it != self.me && it != *peer)
            {
                continue;
            }
            let is_bad = |node: &&NodeId| **node == self.me || self.has_link_failed(*peer, **node);
            if (is_own_fault || are_most_links(members.iter().filter(is_bad).count(), members))
                && let Some(history) = self.peers.get_mut(peer)
            {
                history.doubt_link(self.running_millis);
            }
        }
    }

    fn note_failed_link(&mut self, node: NodeId) {
        if let Some(history) = self.peers.get_mut(&node) {
            history.note_failed_link(self.running_millis);
        }
    }

    fn doubts_link(&self, node: NodeId) -> bool {
        let history = self.peers.get(&node);
        history.is_some_and(|it| it.doubts_link(self.running_millis))
    }

    /// Whether a peer has announced its shutdown.
    pub(super) fn is_stopping(&self, node: NodeId) -> bool {
        let history = self.peers.get(&node);
        let report = history.and_then(|it| it.report(self.running_millis));
        report.is_some_and(|it| it.is_stopping)
    }

    /// Whether the peer `witness` currently cannot hear `node`.
    pub(super) fn witnesses_silence(&self, witness: NodeId, node: NodeId) -> bool {
        let history = self.peers.get(&witness);
        history.is_some_and(|it| it.witnesses_silence(node, self.running_millis))
    }

    pub(super) fn is_poorly_linked(&self, node: NodeId) -> bool {
        self.poorly_linked == Some(node)
    }

    /// One observation of `node` from each other node that has a valid report.
    fn observations(&self, node: NodeId) -> impl Iterator<Item = Observation> + Clone {
        let peers = self.peers.iter();
        let reports = peers.filter_map(|(id, it)| Some((*id, it.report(self.running_millis)?)));
        let witnesses = reports
            .chain([(self.me, &self.own)])
            .filter(move |it| it.0 != node);
        witnesses.map(move |(_, report)| report.peers.get(&node).copied().unwrap_or_default())
    }

    fn verdict(&self, node: NodeId) -> Option<Failures> {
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

    fn missed_peer(&self) -> Option<NodeId> {
        let silent = self.own.peers.iter().filter(|it| it.1.is_silent);
        silent.map(|it| *it.0).find(|node| {
            let observations = self.observations(*node);
            2 * observations.clone().filter(|it| it.is_silent).count() <= observations.count()
        })
    }

    pub(super) fn is_unsteady(&self, node: NodeId) -> bool {
        self.unsteady.contains_key(&node) && !crate::broken!("unsteady_nodes_lead")
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    pub(super) fn tick_steadiness(&mut self, now: Instant) {
        if self.steadiness.tick(now) {
            for node in self.routes.failed_links(now) {
                self.steadiness.note_failed_link(node);
            }
            let members = self.rows[DEFINITIONS].consensus().members();
            let members = BTreeSet::from_iter(members.nodes());
            let lossy = self.routes.lossy_links(now);
            self.steadiness.note_lossy_links(&lossy, &members);
            self.steadiness.review(&members);
            let report = PeerMessage::Steadiness(self.steadiness.own.clone());
            for node in self.peers.connected() {
                self.store.mail.send_with_idle_heartbeat(
                    *node,
                    ShardId::LOCAL_DEFINITIONS,
                    &report,
                );
            }
        }
    }

    /// Tells the other nodes that the end of this process is not a crash.
    pub(super) fn announce_stop(&mut self) {
        self.steadiness.own.is_stopping = true;
        let report = PeerMessage::Steadiness(self.steadiness.own.clone());
        for node in self.peers.connected() {
            self.store
                .mail
                .send(*node, ShardId::LOCAL_DEFINITIONS, &report);
        }
    }

    /// The members that should not lead a shard. An unsteady node is listed only if a healthy voter
    /// can lead, because it is still a better leader than a node with a full disk.
    pub(super) fn impaired_members(&self, members: &Members) -> Vec<ReplicaId> {
        let is_healthy = |node| {
            (node == self.options.node || self.peers.is_connected(node))
                && !self.is_impaired(node)
                && !self.steadiness.is_poorly_linked(node)
                && !self.steadiness.is_unsteady(node)
        };
        let has_healthy_voter = || members.voters.iter().any(|it| is_healthy(it.node()));
        let impaired = members.all().filter(|it| {
            self.is_impaired(it.node())
                || self.steadiness.is_poorly_linked(it.node())
                || (self.steadiness.is_unsteady(it.node()) && has_healthy_voter())
        });
        impaired.collect()
    }

    /// A node to which this node has no path, although at least half of the nodes have one.
    #[must_use]
    pub fn missed_peer(&self) -> Option<NodeId> {
        self.steadiness.missed_peer()
    }

    /// This node's view of the other nodes, and of its paths to them.
    #[must_use]
    pub fn peer_status(&self, now: Instant) -> PeerStatus {
        let connected = self.peers.connected().iter().copied();
        let reached = BTreeSet::from_iter(connected.filter(|it| !self.is_down(*it, now)));
        let relays = self.relays();
        let observed = self.steadiness.own.peers.iter();
        PeerStatus {
            direct: reached
                .iter()
                .copied()
                .filter(|it| !relays.contains_key(it) && !self.steadiness.doubts_link(*it))
                .collect(),
            reached,
            full: self.disks.recently_full().collect(),
            suspected: observed
                .filter(|it| it.1.failures.is_some())
                .map(|it| *it.0)
                .collect(),
            unsteady: self.steadiness.unsteady.clone(),
            is_stopping: self.steadiness.own.is_stopping,
        }
    }
}
