//! Sends and receives packets on their routes, and forwards those of other nodes.
//!
//! Invariants:
//! - A relay forwards a packet only from its original sender, and only on the direct link to its
//!   final receiver. No packet can loop, and the lane keeps none beyond the current step.
//! - Within a traffic class, an envelope of an earlier route is recognised as late once an envelope
//!   of a later route has arrived.

use bytes::Bytes;

use super::posts::PostCounts;
use super::{Peers, WORK_CLASSES};
use crate::ids::{Incarnation, Instant, NodeId};
use crate::peer_message::packet::{Content, EMPTY_ENVELOPE, Packet, Signal, Stamp, relay_header};
use crate::peer_message::{Envelope, HeartbeatRound, TrafficClass, can_wait};

/// The bit that tells a mark from the number of a round. The lowest bit selects the mark's flow.
const MARK: u64 = 1 << 63;

/// How a packet has arrived.
#[derive(Clone, Copy)]
pub(crate) struct Arrival {
    /// The other end of the link.
    pub(crate) from: NodeId,
    pub(crate) class: TrafficClass,
    pub(crate) at: Instant,
}

/// An envelope for this node.
pub(crate) struct Delivery {
    /// The original sender.
    pub(crate) from: NodeId,
    pub(crate) envelope: Bytes,
    /// An envelope on a later route has overtaken this one.
    pub(crate) is_late: bool,
}

/// The stamps of the routes to and from one peer.
#[derive(Default)]
pub(super) struct Stamps {
    /// The current route's headers for an urgent envelope, and for one that can wait.
    headers: [Bytes; 2],
    /// The newest stamp that has arrived in each traffic class.
    newest: [Option<Stamp>; TrafficClass::ALL.len()],
}

impl Stamps {
    pub(super) fn new(route: Stamp) -> Self {
        let mut stamps = Self::default();
        stamps.begin_route(route);
        stamps
    }

    pub(super) fn begin_route(&mut self, stamp: Stamp) {
        self.headers = [false, true].map(|can_wait| stamp.header(can_wait));
    }
}

impl Peers {
    pub(super) fn signal(&mut self, node: NodeId, via: Option<NodeId>, signal: Signal) {
        self.signal_on(TrafficClass::Control, node, via, signal);
    }

    pub(super) fn signal_on(
        &mut self,
        class: TrafficClass,
        node: NodeId,
        via: Option<NodeId>,
        signal: Signal,
    ) {
        let mut parts = Vec::from_iter(via.map(|_| relay_header(self.me, node)));
        parts.push(signal.encode(self.stamp.incarnation));
        self.send_directly(via.unwrap_or(node), class, parts);
    }

    /// Sends a mark of the flow at this position. On the wire it is a probe.
    pub(super) fn send_mark(&mut self, node: NodeId, at: usize, mark: u64) {
        let signal = Signal::Probe {
            round: MARK | mark << 1 | at as u64,
            suspects_link: false,
        };
        let via = self.peer(node).path.via;
        self.signal_on(WORK_CLASSES[at], node, via, signal);
    }

    fn send_directly(&mut self, to: NodeId, class: TrafficClass, parts: Vec<Bytes>) {
        if self.is_linked(to) {
            self.outbox.push(Envelope { to, class, parts });
        }
    }

    /// Counts work on the current route to `node`, and sends a mark behind it if one is due.
    #[inline]
    fn add_to_flow(&mut self, node: NodeId, class: TrafficClass, bytes: usize) {
        let (now, flow) = (self.now, WORK_CLASSES.iter().position(|it| *it == class));
        if let Some(at) = flow
            && let peer = self.peer(node)
            && peer.path.is_reachable()
            && let Some(mark) = peer.flows[at].add(bytes, now)
        {
            self.send_mark(node, at, mark);
        }
    }

    /// Counts relayed bytes on the link that carries them, because its own work waits behind them.
    fn add_to_link(&mut self, node: NodeId, class: TrafficClass, bytes: usize) {
        if self.all.get(&node).is_some_and(|it| it.path.via.is_none()) {
            self.add_to_flow(node, class, bytes);
        }
    }

    /// Addresses this step's envelopes, which begin at `first`, and adds this layer's own packets.
    pub(crate) fn dispatch(
        &mut self,
        round: HeartbeatRound,
        mail: &mut Vec<Envelope>,
        first: usize,
    ) {
        if round == HeartbeatRound::Full {
            // A peer suspects a link that carries nothing in a full round.
            let class = TrafficClass::Control;
            for to in self.nodes_where(|peer| peer.path.is_linked && peer.path.via.is_none()) {
                if !mail[first..]
                    .iter()
                    .any(|it| it.to == to && it.class == class)
                {
                    let parts = vec![Bytes::from_static(EMPTY_ENVELOPE)];
                    mail.push(Envelope { to, class, parts });
                }
            }
        }
        // A mark must directly follow the bytes that it counts, so earlier ones go first.
        let mut at = first + self.insert_outbox(mail, first);
        while let Some(envelope) = mail.get_mut(at) {
            let (node, class) = (envelope.to, envelope.class);
            let peer = self.peer(node);
            let can_wait = envelope.parts.first().is_some_and(|it| can_wait(it));
            let header = peer.stamps.headers[usize::from(can_wait)].clone();
            envelope.parts.insert(0, header);
            let bytes = envelope.parts.iter().map(Bytes::len).sum();
            if let Some(relay) = peer.path.via {
                envelope.parts.insert(0, relay_header(self.me, node));
                envelope.to = relay;
                self.add_to_link(relay, class, bytes);
            }
            self.add_to_flow(node, class, bytes);
            at += 1 + self.insert_outbox(mail, at + 1);
        }
        if round == HeartbeatRound::Full {
            self.send_post_reports();
            mail.append(&mut self.outbox);
        }
    }

    /// Returns the number of packets that it has inserted.
    #[inline]
    fn insert_outbox(&mut self, mail: &mut Vec<Envelope>, at: usize) -> usize {
        let count = self.outbox.len();
        if count > 0 {
            mail.splice(at..at, self.outbox.drain(..));
        }
        count
    }

    /// Handles a packet, whose encoding is `bytes`. Returns its envelope if that is for this node.
    pub(crate) fn receive(
        &mut self,
        arrival: Arrival,
        packet: Packet,
        bytes: &Bytes,
    ) -> Option<Delivery> {
        let delivery = match packet.ends {
            None => self.accept(arrival.from, arrival, packet.content),
            Some((from, to)) if from == to => None,
            Some((from, to)) if to == self.me => self.accept(from, arrival, packet.content),
            Some((from, to)) => {
                if from == arrival.from {
                    self.send_directly(to, arrival.class, vec![bytes.clone()]);
                    self.add_to_link(to, arrival.class, bytes.len());
                }
                None
            }
        };
        if arrival.class == TrafficClass::Control {
            let waited = self.stepped_at.map_or(0, |it| it.micros_since(arrival.at));
            let at = Instant(self.now.0.saturating_sub(waited));
            self.peer(arrival.from).path.link_heard_at = Some(at);
        }
        delivery
    }

    fn accept(&mut self, from: NodeId, arrival: Arrival, content: Content) -> Option<Delivery> {
        let now = self.now;
        let peer = self.peer(from);
        peer.path.note_packet(peer.heard_at, now);
        peer.heard_at = now;
        match content {
            Content::Envelope(stamp, envelope) => {
                let is_late = stamp.is_some_and(|stamp| {
                    self.note_sender(from, stamp.incarnation);
                    let newest = &mut self.peer(from).stamps.newest[arrival.class as usize];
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
                self.note_sender(from, incarnation);
                let via = Some(arrival.from).filter(|it| *it != from);
                self.handle_signal(from, incarnation, via, signal);
                None
            }
        }
    }

    /// Ends the relayed route to a peer that has restarted, as its link would have ended.
    fn note_sender(&mut self, node: NodeId, incarnation: Incarnation) {
        let peer = self.peer(node);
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
    ) {
        let now = self.now;
        match signal {
            // Marks are frequent, and change no route.
            Signal::Probe { round, .. } if round & MARK != 0 => {
                return self.signal(from, via, Signal::Response { round });
            }
            Signal::Response { round } if round & MARK != 0 => {
                let flow = &mut self.peer(from).flows[(round & 1) as usize];
                return flow.note_response((round & !MARK) >> 1, now);
            }
            Signal::Probe {
                round,
                suspects_link,
            } => {
                self.signal(from, via, Signal::Response { round });
                self.peer(from).path.is_suspected_by_peer |= suspects_link && via.is_some();
            }
            Signal::LargeProbe { round } => self.signal(from, via, Signal::Response { round }),
            Signal::Response { round } if self.is_linked(via.unwrap_or(from)) => {
                self.peer(from).path.note_response(round, via, now);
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
    fn receive(peers: &mut Peers, ends: (u64, u64), stamp: (u64, u64)) -> Option<Delivery> {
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
        peers.receive(arrival, packet, &bytes)
    }

    #[test]
    fn packet_is_forwarded_only_from_its_sender_and_on_the_link_to_its_receiver() {
        let mut peers = Peers::new(NodeId(1), Incarnation(1));
        peers.set_link(NodeId(2), true);
        peers.set_link(NodeId(3), true);
        peers.set_route(NodeId(4), Some(NodeId(3)));
        peers.dispatch(HeartbeatRound::None, &mut Vec::new(), 0);
        for (ends, forwarded) in [((2, 3), 1), ((4, 3), 0), ((2, 4), 0), ((2, 2), 0)] {
            assert!(receive(&mut peers, ends, (1, 0)).is_none());
            let mut mail = Vec::new();
            peers.dispatch(HeartbeatRound::None, &mut mail, 0);
            assert_eq!(mail.len(), forwarded, "{ends:?}");
        }
    }

    #[test]
    fn mark_follows_exactly_the_bytes_that_it_counts_on_each_hop() {
        let (relay, peer, class) = (NodeId(2), NodeId(3), TrafficClass::Data);
        let mut peers = Peers::new(NodeId(1), Incarnation(1));
        peers.set_link(relay, true);
        peers.set_route(peer, Some(relay));
        peers.dispatch(HeartbeatRound::None, &mut Vec::new(), 0);
        peers.send_mark(peer, 0, 0);
        let parts = vec![Bytes::from(vec![1; 1 << 20])];
        let mut mail = vec![
            Envelope {
                to: peer,
                class,
                parts
            };
            2
        ];
        peers.dispatch(HeartbeatRound::None, &mut mail, 0);
        let are_large = mail.iter().map(|it| it.parts.concat().len() > 1 << 20);
        let expected = [false, true, false, false, true, false, false];
        assert_eq!(Vec::from_iter(are_large), expected);
    }

    #[test]
    fn envelope_is_late_after_one_of_a_later_route_or_process() {
        let mut peers = Peers::new(NodeId(1), Incarnation(1));
        let are_late = [(1, 2), (1, 1), (1, 2), (2, 0), (1, 3)].map(|stamp| {
            receive(&mut peers, (3, 1), stamp)
                .expect("is for node 1")
                .is_late
        });
        assert_eq!(are_late, [false, true, false, false, true]);
    }
}
