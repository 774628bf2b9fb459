//! Routes all messages for a peer through a third node while the direct link does not work.

use std::collections::BTreeMap;

use super::flow::Flow;
use super::path::Probe;
use super::{Peer, Peers, WORK_CLASSES};
use crate::ids::NodeId;
use crate::peer_message::TrafficClass;
use crate::peer_message::packet::Signal;
use crate::timing::LINK_SILENCE_MILLIS;

/// The maximum number of new relays that one probe tries. Its repetitions try the other nodes.
const RELAYS_PROBED_MAX: usize = 8;

/// A change that the rest of the lane must handle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RouteChange {
    Connected,
    /// The peer stays reachable, but earlier messages to it may be lost.
    Rerouted,
    Disconnected,
}

impl Peers {
    pub(crate) fn relays(&self) -> BTreeMap<NodeId, NodeId> {
        let peers = self.all.iter();
        peers
            .filter_map(|(node, peer)| Some((*node, peer.path.via?)))
            .collect()
    }

    /// Returns the relays if they have changed since the last call.
    #[inline]
    pub(crate) fn take_relays(&mut self) -> Option<BTreeMap<NodeId, NodeId>> {
        std::mem::take(&mut self.have_relays_changed).then(|| self.relays())
    }

    #[inline]
    pub(crate) fn take_changes(&mut self) -> Vec<(NodeId, RouteChange)> {
        std::mem::take(&mut self.changes)
    }

    pub(super) fn is_linked(&self, node: NodeId) -> bool {
        self.all.get(&node).is_some_and(|it| it.path.is_linked)
    }

    /// Records that this node's link to `node` was established or lost.
    pub(crate) fn set_link(&mut self, node: NodeId, is_linked: bool) {
        let path = &mut self.peer(node).path;
        path.set_linked(is_linked);
        match (path.via, is_linked) {
            (None, true) => self.note_change(node, RouteChange::Connected),
            (None, false) => self.note_change(node, RouteChange::Disconnected),
            (Some(_), _) => {}
        }
        self.needs_review = true;
        for other in self.nodes_where(|_| true) {
            if other != node {
                self.drop_relay(other, node);
                self.signal(other, None, Signal::LinkChanged(node));
            }
        }
    }

    pub(crate) fn note_retransmission(&mut self, node: NodeId) {
        self.peer(node).path.has_retransmitted = true;
    }

    /// Stops using `relay` for `node`, until a new probe has passed through it.
    pub(super) fn drop_relay(&mut self, node: NodeId, relay: NodeId) {
        let Some(peer) = self.all.get_mut(&node) else {
            return;
        };
        peer.path.forget_response(relay);
        if peer.path.via == Some(relay) {
            peer.path.restart_round();
            self.needs_review = true;
            self.set_route(node, None);
        }
    }

    pub(super) fn set_route(&mut self, node: NodeId, via: Option<NodeId>) {
        self.stamp.epoch += 1;
        let stamp = self.stamp;
        let peer = self.peer(node);
        let was_reachable = peer.path.is_reachable();
        peer.stamps.begin_route(stamp);
        peer.path.via = via;
        let change = match (was_reachable, peer.path.is_reachable()) {
            (_, false) => RouteChange::Disconnected,
            (false, true) => RouteChange::Connected,
            (true, true) => RouteChange::Rerouted,
        };
        self.note_change(node, change);
        self.have_relays_changed = true;
    }

    fn note_change(&mut self, node: NodeId, change: RouteChange) {
        let now = self.now;
        self.peer(node).flows.iter_mut().for_each(Flow::restart);
        match change {
            RouteChange::Connected => {
                self.connected.insert(node);
                self.peer(node).heard_at = now;
            }
            // A new route must not postpone the time at which a silent node is declared down.
            RouteChange::Rerouted => {}
            RouteChange::Disconnected => {
                if self.connected.remove(&node) {
                    self.peer(node).disconnected_at = now;
                }
                // The peer may return at another place.
                self.peer(node).distance.forget();
            }
        }
        self.changes.push((node, change));
    }

    #[inline]
    pub(crate) fn needs_review(&self) -> bool {
        self.needs_review
    }

    /// Changes routes and sends probes. Returns true if the next tick must run on time.
    pub(crate) fn review(&mut self) -> bool {
        let now = self.now;
        self.needs_review = false;
        let mut is_searching = false;
        for node in self.nodes_where(|_| true) {
            // Both ends prefer the same relay, and different pairs prefer different ones.
            let spread = self.me.0.wrapping_add(node.0) as usize;
            self.review_flows(node);
            let Peer { path, flows, .. } = self.peer(node);
            let was_overdue = path.is_overdue();
            let via = path.choose(spread, now);
            if was_overdue && !path.is_overdue() {
                // The routes were compared, so the next comparison needs new evidence.
                flows.iter_mut().for_each(|it| it.excuse(now));
            }
            if via != path.via {
                self.set_route(node, via);
            }
            let path = &mut self.peer(node).path;
            let probe = path.take_probe(now);
            is_searching |= path.is_searching(now);
            if let Some(probe) = probe {
                self.send_probe(node, &probe, spread);
            }
        }
        is_searching
    }

    /// Sends the marks that are due, and tells the path whether its work is overdue.
    fn review_flows(&mut self, node: NodeId) {
        let now = self.now;
        let peer = self.peer(node);
        if peer.is_absent_for(LINK_SILENCE_MILLIS, now) {
            // A paused peer is late on every route, and needs time once it runs again.
            peer.flows.iter_mut().for_each(|it| it.excuse(now));
        }
        peer.path.set_overdue(peer.overdue_class(now));
        for at in 0..WORK_CLASSES.len() {
            if let Some(mark) = self.peer(node).flows[at].take_mark(now) {
                self.send_mark(node, at, mark);
            }
        }
    }

    fn send_probe(&mut self, node: NodeId, probe: &Probe, spread: usize) {
        let (round, suspects_link) = (probe.round, probe.suspects_link);
        let small = Signal::Probe {
            round,
            suspects_link,
        };
        let is_padded = probe.class != TrafficClass::Control && self.pads_probes;
        let signal = |is_first: bool| match is_padded && is_first {
            true => Signal::LargeProbe { round },
            false => small,
        };
        let path = &mut self.peer(node).path;
        let (current, is_overdue) = (path.via, path.is_overdue());
        let direct = signal(is_padded && path.take_large_probe());
        self.signal_on(probe.class, node, None, direct);
        if current.is_some() && is_overdue {
            self.signal_on(probe.class, node, current, signal(probe.attempt == 0));
        } else if current.is_some() {
            // The relay's marks show that it works, and a probe must not wait in its backlog.
            self.signal(node, current, small);
            if probe.attempt == 0 {
                return;
            }
        }
        let mut relays = self.nodes_where(|peer| peer.path.may_relay(self.now));
        relays.retain(|relay| *relay != node && Some(*relay) != current);
        let tried = probe.attempt * RELAYS_PROBED_MAX;
        let first = spread.wrapping_add(tried) % relays.len().max(1);
        // Beside a working relay, the others are first tried in the second attempt.
        let skipped = usize::from(current.is_some() && !is_overdue) * RELAYS_PROBED_MAX;
        let signal = signal(tried < skipped + relays.len());
        relays.rotate_left(first);
        for relay in relays.into_iter().take(RELAYS_PROBED_MAX) {
            self.signal_on(probe.class, node, Some(relay), signal);
        }
    }
}
