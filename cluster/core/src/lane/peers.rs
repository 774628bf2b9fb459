//! Tracks which nodes are connected or down, and tells the other components about changes.

use std::collections::{BTreeMap, BTreeSet};

use super::routes::RouteChange;
use super::{DEFINITIONS, Lane};
use crate::broken;
use crate::ids::{Instant, NodeId, ShardId};
use crate::machine::Machine;
use crate::timing::DECLARE_DOWN_MILLIS;

/// How long the disk and clock reports of an unconnected node are kept. A live node repeats them
/// sooner.
const UNCONNECTED_REPORT_MILLIS: u64 = 2_000;

/// The nodes to which this node can send, directly or through a relay.
#[derive(Debug, Default)]
pub(super) struct Peers {
    connected: BTreeSet<NodeId>,
    disconnected_at: BTreeMap<NodeId, Instant>,
    /// When unconnected nodes last reported their disk or clock. Such a report either precedes the
    /// connection, or was in flight when the node died.
    reported_at: BTreeMap<NodeId, Instant>,
    /// The time of the lane's first step. A node that never connected counts as absent since then.
    started_at: Option<Instant>,
}

impl Peers {
    /// Records the time of the first call.
    pub(super) fn note_start(&mut self, now: Instant) {
        self.started_at.get_or_insert(now);
    }

    fn connect(&mut self, node: NodeId) {
        self.connected.insert(node);
        self.disconnected_at.remove(&node);
        self.reported_at.remove(&node);
    }

    /// Records that a node has reported its disk or its clock.
    pub(super) fn note_report(&mut self, node: NodeId, now: Instant) {
        if !self.is_connected(node) {
            self.reported_at.insert(node, now);
        }
    }

    /// Removes and returns a node whose reports have expired.
    fn take_expired_reporter(&mut self, now: Instant) -> Option<NodeId> {
        let mut reports = self.reported_at.iter();
        let (&node, _) =
            reports.find(|(_, at)| at.plus_millis(UNCONNECTED_REPORT_MILLIS) <= now)?;
        self.reported_at.remove(&node);
        Some(node)
    }

    fn disconnect(&mut self, node: NodeId, now: Instant) {
        if self.connected.remove(&node) {
            self.disconnected_at.insert(node, now);
        }
    }

    #[inline]
    pub(super) fn connected(&self) -> &BTreeSet<NodeId> {
        &self.connected
    }

    #[inline]
    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.connected.contains(&node)
    }

    /// Whether no other node is connected.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.connected.is_empty()
    }

    /// Whether a node has been disconnected or silent for [`DECLARE_DOWN_MILLIS`].
    /// `last_received_at` is the time of its last message.
    pub(super) fn is_down(
        &self,
        node: NodeId,
        last_received_at: Option<Instant>,
        now: Instant,
    ) -> bool {
        let since = match last_received_at.filter(|_| self.is_connected(node)) {
            Some(last_received_at) => Some(last_received_at),
            None => self.disconnected_at.get(&node).copied().or(self.started_at),
        };
        since.is_some_and(|since| since.plus_millis(DECLARE_DOWN_MILLIS) <= now)
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Whether a node has been disconnected or silent for longer than any lease lasts.
    #[must_use]
    pub fn is_down(&self, node: NodeId, now: Instant) -> bool {
        self.peers
            .is_down(node, self.row_sync.last_received_at(node), now)
    }

    /// The nodes to which this node can send, directly or through a relay.
    #[must_use]
    pub fn reachable(&self) -> &BTreeSet<NodeId> {
        self.peers.connected()
    }

    /// The relay of each peer whose direct link is not in use.
    #[must_use]
    pub fn relays(&self) -> BTreeMap<NodeId, NodeId> {
        self.routes.relays()
    }

    pub(super) fn set_link(&mut self, node: NodeId, is_linked: bool, now: Instant) {
        self.routes.set_link(node, is_linked);
        self.apply_route_changes(now);
    }

    /// Watches the routes to the other members of shard 0.
    pub(super) fn tick_routes(&mut self, now: Instant) {
        let members = self.rows[DEFINITIONS].consensus().members().nodes();
        let others = Vec::from_iter(members.filter(|node| *node != self.options.node));
        self.routes.tick(&others, now);
    }

    pub(super) fn review_routes(&mut self, now: Instant) {
        if !self.routes.needs_review() || self.lifecycle.is_stopped() || broken!("no_relay") {
            return;
        }
        if self.routes.review(now) {
            self.ticker.require_next();
        }
        self.apply_route_changes(now);
    }

    pub(super) fn apply_route_changes(&mut self, now: Instant) {
        for (node, change) in self.routes.take_changes() {
            match change {
                RouteChange::Connected => self.connected(node, now),
                RouteChange::Rerouted if broken!("reroute_not_resent") => {}
                RouteChange::Rerouted => self.rerouted(node, now),
                RouteChange::Disconnected => self.disconnected(node, now),
            }
        }
    }

    /// Repeats the messages that the previous route may have lost.
    fn rerouted(&mut self, node: NodeId, now: Instant) {
        let last_received_at = self.row_sync.last_received_at(node);
        self.forget_messages_in_flight(node);
        self.connected(node, now);
        // A new route must not postpone the time at which a silent node is declared down.
        self.row_sync
            .note_message(node, last_received_at.unwrap_or(now));
        self.lease_renewals.repeat();
        self.ticker.require_next();
    }

    fn forget_messages_in_flight(&mut self, node: NodeId) {
        self.transfers.disconnected(node);
        self.definitions_lease.disconnected(node);
        self.queues.iter_mut().for_each(|it| it.disconnected(node));
        self.rows.iter_mut().for_each(|it| it.disconnected(node));
    }

    /// Handles a new route. Earlier messages may have been lost, so they are repeated (rule 15).
    fn connected(&mut self, node: NodeId, now: Instant) {
        if self.peers.is_empty() {
            self.lease_renewals.start(now);
        }
        self.peers.connect(node);
        self.store.log.retry_lost_bodies();
        self.repairs.node_connected(now);
        self.ticker.wake();
        self.disks.report_again();
        let mail = &mut self.store.mail;
        for replica in &mut self.queues {
            replica.connected(node, mail);
            self.dirty.insert(replica.shard());
        }
        self.rows[DEFINITIONS].connected(node, mail);
        self.dirty.insert(ShardId::DEFINITIONS);
        self.host_connected(node);
        self.start_row_feed(node, now);
        self.routes.repeat_post_report(node);
    }

    /// Drops the reports that arrived after their node's disconnection.
    pub(super) fn expire_reports(&mut self, now: Instant) {
        while let Some(node) = self.peers.take_expired_reporter(now) {
            self.forget_reports(node);
            self.transfers.disconnected(node);
        }
    }

    fn forget_reports(&mut self, node: NodeId) {
        self.disks.update(node, None);
        self.clock.forget(node);
    }

    fn disconnected(&mut self, node: NodeId, now: Instant) {
        self.peers.disconnect(node, now);
        self.forget_reports(node);
        self.forget_messages_in_flight(node);
        self.row_sync.disconnected(node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_down_a_timeout_after_the_start_its_last_message_or_its_disconnection() {
        let (node, at) = (NodeId(2), |millis| Instant(0).plus_millis(millis));
        let assert_absent_since = |peers: &Peers, last_received_at, since| {
            assert!(!peers.is_down(node, last_received_at, at(since + DECLARE_DOWN_MILLIS - 1)));
            assert!(peers.is_down(node, last_received_at, at(since + DECLARE_DOWN_MILLIS)));
        };
        let mut peers = Peers::default();
        peers.note_start(at(10));
        assert_absent_since(&peers, None, 10);
        peers.connect(node);
        assert_absent_since(&peers, Some(at(20)), 20);
        peers.disconnect(node, at(30));
        assert_absent_since(&peers, Some(at(20)), 30);
    }

    #[test]
    fn report_expires_only_if_its_node_stays_unconnected_and_silent() {
        let at = |millis| Instant(0).plus_millis(millis);
        let [dead, connecting, connected, repeating] = [2, 3, 4, 5].map(NodeId);
        let mut peers = Peers::default();
        peers.connect(connected);
        for node in [dead, connecting, connected, repeating] {
            peers.note_report(node, at(0));
        }
        peers.connect(connecting);
        peers.note_report(repeating, at(1_000));
        let expiry = UNCONNECTED_REPORT_MILLIS;
        assert_eq!(peers.take_expired_reporter(at(expiry - 1)), None);
        assert_eq!(peers.take_expired_reporter(at(expiry)), Some(dead));
        assert_eq!(peers.take_expired_reporter(at(expiry)), None);
    }
}
