//! Passes the changes of [`super::peers`] on to the lane's other components, and sends this node's
//! reports about its peers.

use std::collections::{BTreeMap, BTreeSet};

use super::definitions::Definitions;
use super::peers::RouteChange;
use super::remote_queues::Hosts;
use super::{DEFINITIONS, Lane};
use crate::broken;
use crate::ids::{Instant, NodeId, ShardId};
use crate::machine::Machine;
use crate::members::HANDOVERS_SINCE;
use crate::peer_message::PeerMessage;
use crate::status::PeerStatus;

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Whether a node has been disconnected or silent for longer than any lease lasts.
    #[must_use]
    pub fn is_down(&self, node: NodeId, now: Instant) -> bool {
        self.peers.is_down_at(node, now)
    }

    /// The nodes to which this node can send, directly or through a relay.
    #[must_use]
    pub fn reachable(&self) -> &BTreeSet<NodeId> {
        self.peers.connected()
    }

    /// The relay of each peer whose direct link is not in use.
    #[must_use]
    pub fn relays(&self) -> BTreeMap<NodeId, NodeId> {
        self.peers.relays()
    }

    /// A node to which this node has no path, although at least half of the nodes have one.
    #[must_use]
    pub fn missed_peer(&self) -> Option<NodeId> {
        self.peers.missed_peer()
    }

    /// This node's view of the other nodes, and of its paths to them.
    #[must_use]
    pub fn peer_status(&self, now: Instant) -> PeerStatus {
        self.peers.status(now)
    }

    pub(super) fn set_link(&mut self, node: NodeId, is_linked: bool, now: Instant) {
        if self.peers.is_empty() {
            self.lease_renewals.start(now);
        }
        self.peers.set_link(node, is_linked);
        self.apply_route_changes(now);
    }

    pub(super) fn tick_peers(&mut self) {
        for node in self.peers.unheard() {
            if self.forget_reports(node) {
                self.transfers.disconnected(node);
            }
        }
        let members = self.shards.rows[DEFINITIONS].consensus().members();
        let nodes = BTreeSet::from_iter(members.nodes());
        self.peers.pads_probes = self.shards.cluster_version() >= HANDOVERS_SINCE;
        self.peers.tick(&nodes);
        if self.peers.review_verdicts(&nodes) {
            let report = PeerMessage::Steadiness(self.peers.report().clone());
            for node in self.peers.connected() {
                let mail = &mut self.shards.store.mail;
                mail.send_with_idle_heartbeat(*node, ShardId::LOCAL_DEFINITIONS, &report);
            }
        }
        self.peers.review_own_network(members);
        // Leaders and claims change, so windows are scaled at every tick while a peer is distant.
        if !self.peers.needs_scaling() {
            return;
        }
        let most = self.shards.store.limits.window_scale_max;
        let scale = |node: NodeId| self.peers.window_scale(node).unwrap_or(1).min(most);
        for replica in &mut self.shards.queues {
            replica.scale_windows(&scale);
        }
        for replica in self.remote_queues.replicas_mut() {
            replica.scale_windows(&scale);
        }
    }

    /// Tells the other nodes that the end of this process is not a crash.
    pub(super) fn announce_stop(&mut self) {
        self.peers.announce_stop();
        let report = PeerMessage::Steadiness(self.peers.report().clone());
        for node in self.peers.connected() {
            self.shards
                .store
                .mail
                .send(*node, ShardId::LOCAL_DEFINITIONS, &report);
        }
    }

    pub(super) fn review_routes(&mut self, now: Instant) {
        if !self.peers.needs_review() || self.lifecycle.is_stopped() || broken!("no_relay") {
            return;
        }
        if self.peers.review() {
            self.shards.ticker.require_next();
        }
        self.apply_route_changes(now);
    }

    pub(super) fn apply_route_changes(&mut self, now: Instant) {
        for (node, change) in self.peers.take_changes() {
            match change {
                RouteChange::Connected => self.connected(node, now),
                RouteChange::Rerouted if broken!("reroute_not_resent") => {}
                RouteChange::Rerouted => {
                    self.forget_messages_in_flight(node);
                    self.connected(node, now);
                    self.lease_renewals.repeat();
                    self.shards.ticker.require_next();
                }
                RouteChange::Disconnected => {
                    self.forget_reports(node);
                    self.forget_messages_in_flight(node);
                    self.row_sync.disconnected(node);
                }
            }
        }
    }

    fn forget_messages_in_flight(&mut self, node: NodeId) {
        self.shards.store.mail.disconnected(node);
        self.transfers.disconnected(node);
        self.definitions_lease.disconnected(node);
        self.shards
            .queues
            .iter_mut()
            .for_each(|it| it.disconnected(node));
        self.shards
            .rows
            .iter_mut()
            .for_each(|it| it.disconnected(node));
    }

    /// Handles a new route. Earlier messages may have been lost, so they are repeated (rule 15).
    fn connected(&mut self, node: NodeId, now: Instant) {
        self.shards.store.log.retry_lost_bodies();
        self.repairs.node_connected(now);
        self.shards.ticker.wake();
        self.disks.report_again();
        let mail = &mut self.shards.store.mail;
        for replica in &mut self.shards.queues {
            replica.connected(node, mail);
            self.shards.dirty.insert(replica.shard());
        }
        self.shards.rows[DEFINITIONS].connected(node, mail);
        self.shards.dirty.insert(ShardId::DEFINITIONS);
        Hosts::of(self).host_connected(node);
        Definitions::of(self).start_row_feed(node, now);
        self.peers.repeat_post_report(node);
    }

    /// Forgets a node's disk and clock. Returns whether it had reported either.
    fn forget_reports(&mut self, node: NodeId) -> bool {
        let had_disk = self.peers.disk_of(node).is_some();
        self.disks.is_outdated |= self.peers.set_disk(node, None);
        self.clock.forget(node) || had_disk
    }
}
