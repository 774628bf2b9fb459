//! Routes all messages for a peer through a third node while the direct link is broken.
//!
//! This layer lies between the links and the rest of the lane, which sees a relayed peer as
//! connected, and a change of route as a reconnection (rule 15).
//!
//! Invariants:
//! - A relay forwards a packet only from its original sender, and only on the direct link to its
//!   final receiver. No packet can loop, and the lane keeps none beyond the current step.
//! - Within a traffic class, an envelope of an earlier route is recognised as late once an envelope
//!   of a later route has arrived.

mod path;
mod posts;

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::ids::{Incarnation, Instant, NodeId};
use crate::peer_message::packet::{Content, EMPTY_ENVELOPE, Packet, Signal, Stamp, relay_header};
use crate::peer_message::{Envelope, HeartbeatRound, TrafficClass, can_wait};
use path::{Path, Probe};
use posts::PostCounts;

/// The maximum number of new relays that one probe tries. Its repetitions try the other nodes.
const RELAYS_PROBED_MAX: usize = 8;
/// A node that is neither a member nor reachable is forgotten this long after its last packet.
const FORGET_MILLIS: u64 = 10_000;

/// A change that the rest of the lane must handle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RouteChange {
    Connected,
    /// The peer stays reachable, but earlier messages to it may be lost.
    Rerouted,
    Disconnected,
}

/// How a packet has arrived.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    /// The other end of the link.
    pub(super) from: NodeId,
    pub(super) class: TrafficClass,
    pub(super) at: Instant,
}

/// An envelope for this node.
pub(super) struct Delivery {
    /// The original sender.
    pub(super) from: NodeId,
    pub(super) envelope: Bytes,
    /// An envelope on a later route has overtaken this one.
    pub(super) is_late: bool,
}

/// The routes between this node and its peers.
pub(super) struct Routes {
    me: NodeId,
    /// The stamp of the newest route to any peer.
    stamp: Stamp,
    needs_review: bool,
    peers: BTreeMap<NodeId, Peer>,
    changes: Vec<(NodeId, RouteChange)>,
    have_relays_changed: bool,
    /// This step's signals and forwarded packets, which take direct links.
    outbox: Vec<Envelope>,
    lost_posts: u64,
}

#[derive(Default)]
struct Peer {
    path: Path,
    /// The current route's headers for an urgent envelope, and for one that can wait.
    headers: [Bytes; 2],
    incarnation: Option<Incarnation>,
    /// The newest stamp that has arrived in each traffic class.
    newest: [Option<Stamp>; TrafficClass::ALL.len()],
    received_at: Instant,
    posts: PostCounts,
}

fn headers(stamp: Stamp) -> [Bytes; 2] {
    [false, true].map(|can_wait| stamp.header(can_wait))
}

/// Choosing routes.
impl Routes {
    pub(super) fn new(me: NodeId, incarnation: Incarnation) -> Self {
        Self {
            me,
            stamp: Stamp {
                incarnation,
                epoch: 0,
            },
            needs_review: false,
            peers: BTreeMap::new(),
            changes: Vec::new(),
            have_relays_changed: false,
            outbox: Vec::new(),
            lost_posts: 0,
        }
    }

    pub(super) fn relays(&self) -> BTreeMap<NodeId, NodeId> {
        let peers = self.peers.iter();
        peers
            .filter_map(|(node, peer)| Some((*node, peer.path.via?)))
            .collect()
    }

    /// The peers whose direct link is stalled, or has just needed a relay.
    pub(super) fn failed_links(&self, now: Instant) -> Vec<NodeId> {
        self.nodes_where(|path| path.has_failed(now))
    }

    /// The running peers to which packets have just been lost.
    pub(super) fn lossy_links(&self, now: Instant) -> Vec<NodeId> {
        self.nodes_where(|path| path.is_lossy(now))
    }

    /// Whether the direct link to `node` is in use, and has just lost packets.
    pub(super) fn loses_packets(&self, node: NodeId, now: Instant) -> bool {
        let peer = self.peers.get(&node);
        peer.is_some_and(|Peer { path, .. }| {
            path.via.is_none() && (path.has_retransmitted || path.is_lossy(now))
        })
    }

    /// Returns the relays if they have changed since the last call.
    #[inline]
    pub(super) fn take_relays(&mut self) -> Option<BTreeMap<NodeId, NodeId>> {
        std::mem::take(&mut self.have_relays_changed).then(|| self.relays())
    }

    #[inline]
    pub(super) fn take_changes(&mut self) -> Vec<(NodeId, RouteChange)> {
        std::mem::take(&mut self.changes)
    }

    fn peer(&mut self, node: NodeId) -> &mut Peer {
        self.peers.entry(node).or_insert_with(|| Peer {
            headers: headers(self.stamp),
            ..Peer::default()
        })
    }

    fn nodes_where(&self, is_wanted: impl Fn(&Path) -> bool) -> Vec<NodeId> {
        let peers = self.peers.iter().filter(|(_, peer)| is_wanted(&peer.path));
        peers.map(|(node, _)| *node).collect()
    }

    fn is_linked(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|it| it.path.is_linked)
    }

    /// Records that this node's link to `node` was established or lost.
    pub(super) fn set_link(&mut self, node: NodeId, is_linked: bool) {
        let path = &mut self.peer(node).path;
        path.is_linked = is_linked;
        path.restart_round();
        match (path.via, is_linked) {
            (None, true) => self.changes.push((node, RouteChange::Connected)),
            (None, false) => self.changes.push((node, RouteChange::Disconnected)),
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

    pub(super) fn note_retransmission(&mut self, node: NodeId) {
        self.peer(node).path.has_retransmitted = true;
    }

    pub(super) fn note_stall(&mut self, node: NodeId, now: Instant) {
        self.peer(node).path.stalled_at = Some(now);
        self.needs_review = true;
    }

    /// Stops using `relay` for `node`, until a new probe has passed through it.
    fn drop_relay(&mut self, node: NodeId, relay: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        peer.path.forget_response(relay);
        if peer.path.via == Some(relay) {
            peer.path.restart_round();
            self.needs_review = true;
            self.set_route(node, None);
        }
    }

    fn set_route(&mut self, node: NodeId, via: Option<NodeId>) {
        self.stamp.epoch += 1;
        let headers = headers(self.stamp);
        let peer = self.peer(node);
        let was_reachable = peer.path.is_reachable();
        peer.headers = headers;
        peer.path.via = via;
        let change = match (was_reachable, peer.path.is_reachable()) {
            (_, false) => RouteChange::Disconnected,
            (false, true) => RouteChange::Connected,
            (true, true) => RouteChange::Rerouted,
        };
        self.changes.push((node, change));
        self.have_relays_changed = true;
    }

    /// Updates the other `members`, to which this node needs routes, and requests a review.
    pub(super) fn tick(&mut self, members: &[NodeId], now: Instant) {
        self.peers.retain(|node, peer| {
            peer.path.is_reachable()
                || members.contains(node)
                || now < peer.received_at.plus_millis(FORGET_MILLIS)
        });
        for node in members {
            self.peer(*node);
        }
        self.needs_review = true;
    }

    #[inline]
    pub(super) fn needs_review(&self) -> bool {
        self.needs_review
    }

    /// Changes routes and sends probes. Returns true if the next tick must run on time.
    pub(super) fn review(&mut self, now: Instant) -> bool {
        self.needs_review = false;
        let mut is_searching = false;
        for node in self.nodes_where(|_| true) {
            // Both ends prefer the same relay, and different pairs prefer different ones.
            let spread = self.me.0.wrapping_add(node.0) as usize;
            let path = &mut self.peer(node).path;
            let via = path.choose(spread, now);
            if via != path.via {
                self.set_route(node, via);
            }
            let path = &mut self.peer(node).path;
            let probe = path.take_probe(now);
            is_searching |= path.is_searching(now);
            if let Some(probe) = probe {
                self.send_probe(node, &probe, spread, now);
            }
        }
        is_searching
    }

    fn send_probe(&mut self, node: NodeId, probe: &Probe, spread: usize, now: Instant) {
        let signal = Signal::Probe {
            round: probe.round,
            suspects_link: probe.suspects_link,
        };
        self.signal(node, None, signal);
        let current = self.peer(node).path.via;
        if current.is_some() {
            self.signal(node, current, signal);
            if probe.attempt == 0 {
                return;
            }
        }
        let mut relays = self.nodes_where(|path| path.may_relay(now));
        relays.retain(|relay| *relay != node && Some(*relay) != current);
        let first = spread.wrapping_add(probe.attempt * RELAYS_PROBED_MAX) % relays.len().max(1);
        relays.rotate_left(first);
        for relay in relays.into_iter().take(RELAYS_PROBED_MAX) {
            self.signal(node, Some(relay), signal);
        }
    }
}

/// Sending and receiving packets.
impl Routes {
    fn signal(&mut self, node: NodeId, via: Option<NodeId>, signal: Signal) {
        let mut parts = Vec::from_iter(via.map(|_| relay_header(self.me, node)));
        parts.push(signal.encode(self.stamp.incarnation));
        self.send_directly(via.unwrap_or(node), signal.class(), parts);
    }

    fn send_directly(&mut self, to: NodeId, class: TrafficClass, parts: Vec<Bytes>) {
        if self.is_linked(to) {
            self.outbox.push(Envelope { to, class, parts });
        }
    }

    /// Addresses this step's envelopes, which begin at `first`, and adds this layer's own packets.
    pub(super) fn dispatch(
        &mut self,
        round: HeartbeatRound,
        mail: &mut Vec<Envelope>,
        first: usize,
    ) {
        if round == HeartbeatRound::Full {
            self.send_post_reports();
            // A peer suspects a link that carries nothing in a full round.
            let class = TrafficClass::Control;
            for to in self.nodes_where(|path| path.is_linked && path.via.is_none()) {
                if !mail[first..]
                    .iter()
                    .any(|it| it.to == to && it.class == class)
                {
                    let parts = vec![Bytes::from_static(EMPTY_ENVELOPE)];
                    mail.push(Envelope { to, class, parts });
                }
            }
        }
        for envelope in &mut mail[first..] {
            let peer = self.peer(envelope.to);
            let can_wait = envelope.parts.first().is_some_and(|it| can_wait(it));
            let header = peer.headers[usize::from(can_wait)].clone();
            envelope.parts.insert(0, header);
            if let Some(relay) = peer.path.via {
                envelope.parts.insert(0, relay_header(self.me, envelope.to));
                envelope.to = relay;
            }
        }
        mail.append(&mut self.outbox);
    }

    /// Handles a packet, whose encoding is `bytes`. Returns its envelope if that is for this node.
    pub(super) fn receive(
        &mut self,
        arrival: Arrival,
        packet: Packet,
        bytes: &Bytes,
        now: Instant,
    ) -> Option<Delivery> {
        let delivery = match packet.ends {
            None => self.accept(arrival.from, arrival, packet.content, now),
            Some((from, to)) if from == to => None,
            Some((from, to)) if to == self.me => self.accept(from, arrival, packet.content, now),
            Some((from, to)) => {
                if from == arrival.from {
                    self.send_directly(to, arrival.class, vec![bytes.clone()]);
                }
                None
            }
        };
        if arrival.class == TrafficClass::Control {
            self.peer(arrival.from).path.heard_at = Some(arrival.at);
        }
        delivery
    }

    fn accept(
        &mut self,
        from: NodeId,
        arrival: Arrival,
        content: Content,
        now: Instant,
    ) -> Option<Delivery> {
        match content {
            Content::Envelope(stamp, envelope) => {
                let is_late = stamp.is_some_and(|stamp| {
                    self.note_sender(from, stamp.incarnation, now);
                    let newest = &mut self.peer(from).newest[arrival.class as usize];
                    *newest = Some(stamp).max(*newest);
                    Some(stamp) < *newest
                });
                Some(Delivery {
                    from,
                    envelope,
                    is_late,
                })
            }
            Content::Signal(incarnation, signal) => {
                self.note_sender(from, incarnation, now);
                let via = Some(arrival.from).filter(|it| *it != from);
                self.handle_signal(from, incarnation, via, signal, now);
                None
            }
        }
    }

    /// Ends the relayed route to a peer that has restarted, as its link would have ended.
    fn note_sender(&mut self, node: NodeId, incarnation: Incarnation, now: Instant) {
        let peer = self.peer(node);
        peer.path.note_packet(peer.received_at, now);
        peer.received_at = now;
        if peer.incarnation < Some(incarnation) {
            peer.incarnation = Some(incarnation);
            peer.posts = PostCounts::default();
            peer.path.forget_failures();
            if let Some(relay) = peer.path.via {
                self.drop_relay(node, relay);
            }
        }
    }

    fn handle_signal(
        &mut self,
        from: NodeId,
        sender: Incarnation,
        via: Option<NodeId>,
        signal: Signal,
        now: Instant,
    ) {
        match signal {
            Signal::Probe {
                round,
                suspects_link,
            } => {
                self.signal(from, via, Signal::Response { round });
                self.peer(from).path.is_suspected_by_peer |= suspects_link && via.is_some();
            }
            Signal::Response { round } if self.is_linked(via.unwrap_or(from)) => {
                let is_stalled = self.peer(via.unwrap_or(from)).path.is_stalled(now);
                self.peer(from)
                    .path
                    .note_response(round, via, is_stalled, now);
            }
            Signal::Response { .. } => {}
            Signal::LinkChanged(node) => self.drop_relay(node, from),
            Signal::PostsSent { total, receiver } => {
                self.receive_post_report(from, sender, receiver, total);
            }
        }
        self.needs_review = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives node 1 an empty envelope on its link from node 2.
    fn receive(routes: &mut Routes, ends: (u64, u64), stamp: (u64, u64)) -> Option<Delivery> {
        let stamp = Stamp {
            incarnation: Incarnation(stamp.0),
            epoch: stamp.1,
        };
        let header = relay_header(NodeId(ends.0), NodeId(ends.1));
        let bytes = Bytes::from([header, stamp.header(false), EMPTY_ENVELOPE.into()].concat());
        let arrival = Arrival {
            from: NodeId(2),
            class: TrafficClass::Data,
            at: Instant(0),
        };
        let packet = Packet::decode(&bytes).expect("is valid");
        routes.receive(arrival, packet, &bytes, Instant(0))
    }

    #[test]
    fn packet_is_forwarded_only_from_its_sender_and_on_the_link_to_its_receiver() {
        let mut routes = Routes::new(NodeId(1), Incarnation(1));
        routes.set_link(NodeId(2), true);
        routes.set_link(NodeId(3), true);
        routes.set_route(NodeId(4), Some(NodeId(3)));
        for (ends, forwarded) in [((2, 3), 1), ((4, 3), 0), ((2, 4), 0), ((2, 2), 0)] {
            assert!(receive(&mut routes, ends, (1, 0)).is_none());
            let mut mail = Vec::new();
            routes.dispatch(HeartbeatRound::None, &mut mail, 0);
            assert_eq!(mail.len(), forwarded, "{ends:?}");
        }
    }

    #[test]
    fn envelope_is_late_after_one_of_a_later_route_or_process() {
        let mut routes = Routes::new(NodeId(1), Incarnation(1));
        let are_late = [(1, 2), (1, 1), (1, 2), (2, 0), (1, 3)].map(|stamp| {
            receive(&mut routes, (3, 1), stamp)
                .expect("is for node 1")
                .is_late
        });
        assert_eq!(are_late, [false, true, false, false, true]);
    }
}
