//! The simulated network. Like real links, it has one connection per traffic class for each ordered
//! pair of nodes.
//!
//! Invariants:
//! - A message arrives complete, at most once, and in order within its connection.
//! - The connections of one direction fail together. Messages in flight are then lost, except a few
//!   that the receiver had already buffered.
//! - An old connection delivers nothing once a newer one exists.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use warren_cluster_core::ids::{NodeId, Seq, ShardId};
use warren_cluster_core::peer_message::{self, ClientMessage, Envelope, PeerMessage, TrafficClass};

use super::bandwidth::{CLASSES, SendQueues};
use super::retransmissions::Retransmissions;
use crate::rng::Rng;

/// A link is closed if its bytes are unacknowledged for this long.
const SILENCE_MICROS: u64 = 1_000_000;
/// The maximum time until a node notices that its peer's process has exited.
const RESET_MICROS: u64 = 30_000;
/// The maximum delay before a lost link is dialed again, and the maximum delay between failed
/// attempts. The second is long, so that one direction often connects well before the other.
const REDIAL_MICROS: u64 = 400_000;
const RETRY_MICROS: u64 = 2_000_000;
/// The minimum latency of a link.
const DELAY_MICROS: u64 = 100;
/// A message that takes longer than this may miss its receiver's timeout.
const SLOW_MICROS: u64 = 100_000;
/// TCP's first retransmission timeout, which doubles with each further loss.
const RETRANSMIT_MICROS: u64 = 200_000;

/// The network's view of the nodes.
pub(crate) trait Nodes {
    /// The node's incarnation, or `None` if it is not running.
    fn incarnation(&self, node: NodeId) -> Option<u64>;
    /// Whether `node` knows `other`, and so tries to connect to it.
    fn knows(&self, node: NodeId, other: NodeId) -> bool;
}

/// A network event for one node.
#[derive(Debug)]
pub(crate) enum Event {
    Received {
        from: NodeId,
        class: TrafficClass,
        envelope: Bytes,
    },
    Connected(NodeId),
    Lost(NodeId),
    Retransmitting(NodeId),
}

/// A fault that is tied to a particular message about a shard, for scenarios that need exact
/// timing.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cue {
    /// From the first acknowledgement of the shard's inputs on, delay messages of its class by this
    /// many microseconds.
    DelayFromAck(ShardId, u64),
    /// Drop all messages until a claim for the shard is sent.
    LostUntilClaim(ShardId),
}

impl Cue {
    fn is_in(self, envelope: &Bytes) -> bool {
        let mut messages = peer_message::open(envelope).into_iter().flatten();
        messages.any(|(about, message)| {
            let PeerMessage::Client { message, .. } = message else {
                return false;
            };
            match (self, message) {
                (Self::DelayFromAck(shard, _), ClientMessage::Ack { .. })
                | (Self::LostUntilClaim(shard), ClientMessage::Input { seq: Seq(1), .. }) => {
                    shard == about
                }
                _ => false,
            }
        })
    }
}

/// The current loss rate and delay of the whole network.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NetworkConditions {
    /// The number of messages per 1,000 that are dropped, as by a full send queue.
    pub(crate) lost: u64,
    /// The maximum additional delay of a message.
    pub(crate) delay_micros: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Net {
    links: BTreeMap<(NodeId, NodeId), DirectedLink>,
    pub(crate) conditions: NetworkConditions,
    /// Relayed packets from this node and relayed effects to it are dropped, so that they cannot
    /// avoid a staged delay.
    pub(crate) without_relays: Option<NodeId>,
    /// Replaces the random latency of all links.
    pub(crate) fixed_delay_micros: Option<u64>,
    /// The time at which a message was last dropped.
    pub(crate) lost_at: u64,
    /// The size of all envelopes that were sent.
    #[cfg(test)]
    pub(crate) sent_bytes: usize,
    /// The bandwidth of each link. If it is limited, messages move only through
    /// [`Self::transmit`] and [`Self::read`].
    pub(crate) bytes_per_second: Option<u64>,
}

/// The faults of one direction of a link.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Impairment {
    pub(crate) is_blocked: bool,
    /// The number of packets per 1,000 that are lost, and that TCP sends again.
    pub(crate) loss_permille: u64,
    /// The bandwidth of each connection.
    pub(crate) bytes_per_second: Option<u64>,
    /// A larger message stalls its connection, as on a path that silently drops large packets.
    pub(crate) packet_bytes_max: Option<usize>,
}

#[derive(Debug, Default)]
struct DirectedLink {
    /// If the link is connected, the incarnation of its receiver.
    up: Option<u64>,
    /// No packets pass.
    blocked: bool,
    /// The number of packets per 1,000 that are lost, and that TCP sends again.
    loss_permille: u64,
    bytes_per_second: Option<u64>,
    /// When each connection has sent its backlog at that rate.
    busy_until: [u64; CLASSES],
    packet_bytes_max: Option<usize>,
    retransmissions: Retransmissions,
    /// The additional delay of every message, by traffic class.
    slow_micros: [u64; CLASSES],
    cue: Option<Cue>,
    unsent: SendQueues,
    queues: [VecDeque<(u64, Bytes)>; CLASSES],
    /// The time at which the sender notices that the link is broken.
    notice_at: Option<u64>,
    dial_at: u64,
    /// The link is about to be reset, and is dialed again after this many microseconds.
    reset_for: Option<u64>,
}

impl DirectedLink {
    fn unread_bytes(&self) -> [usize; CLASSES] {
        self.queues
            .each_ref()
            .map(|queue| queue.iter().map(|it| it.1.len()).sum())
    }

    /// The delay that packet loss adds to a message. Too many losses in a row reset the link.
    fn retransmission_micros(&mut self, rng: &mut Rng) -> u64 {
        let mut micros = 0;
        while self.loss_permille > 0 && rng.permille(self.loss_permille) {
            micros = 2 * micros + RETRANSMIT_MICROS;
            if micros > 2 * SILENCE_MICROS {
                self.reset_for = Some(REDIAL_MICROS);
                break;
            }
        }
        micros
    }

    fn end_delays(&mut self) {
        self.slow_micros = [0; CLASSES];
        self.busy_until = [0; CLASSES];
        self.cue = None;
        // Deliver the delayed messages now, because new messages would wait behind them.
        for (at, _) in self.queues.iter_mut().flatten() {
            *at = 0;
        }
    }

    /// Closes the link. If `arrives` is set, the receiver still gets a random prefix of the
    /// messages in flight.
    fn close(&mut self, arrives: bool, now: u64, rng: &mut Rng) {
        self.up = None;
        self.retransmissions = Retransmissions::default();
        self.unsent = SendQueues::default();
        self.busy_until = [0; CLASSES];
        self.notice_at = None;
        self.dial_at = now + rng.below(REDIAL_MICROS);
        for queue in &mut self.queues {
            let left = if arrives {
                rng.below(queue.len() as u64 + 1) as usize
            } else {
                0
            };
            queue.truncate(left);
        }
    }
}

impl Net {
    /// Adds links between a new node and all others.
    pub(crate) fn add(&mut self, node: NodeId, others: impl Iterator<Item = NodeId>) {
        for other in others {
            self.links.insert((node, other), DirectedLink::default());
            self.links.insert((other, node), DirectedLink::default());
        }
    }

    /// Blocks one direction of a link until [`Self::unblock`] or [`Self::heal`].
    pub(crate) fn block(&mut self, from: NodeId, to: NodeId) {
        if let Some(link) = self.links.get_mut(&(from, to)) {
            link.blocked = true;
        }
    }

    pub(crate) fn impair(&mut self, ends: (NodeId, NodeId), impairment: Impairment) {
        if let Some(link) = self.links.get_mut(&ends) {
            if link.bytes_per_second.is_some() && impairment.bytes_per_second.is_none() {
                link.end_delays();
            }
            link.blocked = impairment.is_blocked;
            link.loss_permille = impairment.loss_permille;
            link.bytes_per_second = impairment.bytes_per_second;
            link.packet_bytes_max = impairment.packet_bytes_max;
        }
    }

    /// Unblocks one random direction of a link. Returns false if none is blocked.
    pub(crate) fn unblock(&mut self, rng: &mut Rng) -> bool {
        let mut blocked: Vec<_> = self
            .links
            .values_mut()
            .filter(|link| link.blocked)
            .collect();
        if blocked.is_empty() {
            return false;
        }
        let at = rng.below(blocked.len() as u64) as usize;
        blocked[at].blocked = false;
        true
    }

    /// Sets the additional delay of each connection from `from` to `to`.
    pub(crate) fn slow(&mut self, from: NodeId, to: NodeId, micros: [u64; CLASSES]) {
        if let Some(link) = self.links.get_mut(&(from, to)) {
            link.slow_micros = micros;
        }
    }

    /// Resets one direction of a link, and keeps it down for `micros`. The other direction stays
    /// up.
    pub(crate) fn reset(&mut self, from: NodeId, to: NodeId, micros: u64) {
        let link = self.links.get_mut(&(from, to));
        if let Some(link) = link.filter(|link| link.up.is_some()) {
            link.reset_for = Some(micros);
        }
    }

    pub(crate) fn cue(&mut self, from: NodeId, to: NodeId, cue: Cue) {
        if let Some(link) = self.links.get_mut(&(from, to)) {
            link.cue = Some(cue);
        }
    }

    pub(crate) fn waits_for_cue(&self, from: NodeId, to: NodeId) -> bool {
        let link = self.links.get(&(from, to));
        link.is_some_and(|link| link.cue.is_some())
    }

    /// Ends all network faults.
    pub(crate) fn heal(&mut self) {
        self.conditions = NetworkConditions::default();
        self.without_relays = None;
        for link in self.links.values_mut() {
            link.blocked = false;
            link.end_delays();
        }
    }

    /// Ends all delays from `from` to `to`.
    pub(crate) fn end_delays(&mut self, from: NodeId, to: NodeId) {
        if let Some(link) = self.links.get_mut(&(from, to)) {
            link.end_delays();
        }
    }

    /// Closes the links of a node whose process has exited.
    pub(crate) fn close_links_of(&mut self, node: NodeId, now: u64, rng: &mut Rng) {
        for ((from, to), link) in &mut self.links {
            if *from == node {
                link.close(true, now, rng);
            } else if *to == node {
                link.queues.iter_mut().for_each(VecDeque::clear);
            }
        }
    }

    /// Whether every message from `from` to `to` arrives without significant delay.
    pub(crate) fn is_healthy(&self, from: NodeId, to: NodeId) -> bool {
        let slowest = |link: &DirectedLink| link.slow_micros.into_iter().max().unwrap_or(0);
        let soon =
            |link: &DirectedLink| slowest(link) + self.conditions.delay_micros <= SLOW_MICROS;
        let link = self.links.get(&(from, to));
        let calm = link.is_some_and(|link| link.up.is_some() && !link.blocked && soon(link));
        calm && self.conditions.lost == 0
    }

    /// Whether the node is connected to all running nodes in both directions.
    pub(crate) fn reaches_all(&self, node: NodeId, nodes: &impl Nodes) -> bool {
        let mut links = self.links.iter();
        links.all(|((from, to), link)| {
            let other = if *from == node { *to } else { *from };
            let concerns = *from == node || *to == node;
            !concerns || link.up.is_some() || nodes.incarnation(other).is_none()
        })
    }

    /// Sends an envelope from a node.
    pub(crate) fn post(&mut self, from: NodeId, mail: &Envelope, now: u64, rng: &mut Rng) {
        let conditions = self.conditions;
        let Some(link) = self.links.get_mut(&(from, mail.to)) else {
            return;
        };
        if link.up.is_none() {
            return;
        }
        let class = match mail.class {
            TrafficClass::Control => 0,
            TrafficClass::Data => 1,
            TrafficClass::Effects => 2,
        };
        let envelope = Bytes::from(mail.parts.concat());
        #[cfg(test)]
        {
            self.sent_bytes += envelope.len();
        }
        if let Some(Cue::DelayFromAck(_, micros)) = link.cue.take_if(|cue| cue.is_in(&envelope)) {
            link.slow_micros[class] = micros;
        }
        // A leader that already uses a relay would send its deliveries around the delayed link.
        let must_be_direct = self.without_relays == Some(from)
            || (self.without_relays == Some(mail.to) && mail.class == TrafficClass::Effects);
        let is_staged_loss = matches!(link.cue, Some(Cue::LostUntilClaim(_)))
            || (must_be_direct && peer_message::is_relayed(&envelope));
        if rng.permille(conditions.lost) || is_staged_loss {
            self.lost_at = now;
            return;
        }
        if self.bytes_per_second.is_some() {
            return link.unsent.push(class, envelope);
        }
        let delay = rng.below(DELAY_MICROS * 4) + rng.below(conditions.delay_micros + 1);
        let sent_at = now + link.retransmission_micros(rng);
        link.retransmissions
            .add(class, now + RETRANSMIT_MICROS..sent_at);
        let delay = self.fixed_delay_micros.unwrap_or(DELAY_MICROS + delay);
        if let Some(rate) = link.bytes_per_second {
            let micros = envelope.len() as u64 * 1_000_000 / rate;
            link.busy_until[class] = link.busy_until[class].max(now) + micros;
        }
        let at = sent_at.max(link.busy_until[class]) + delay + link.slow_micros[class];
        link.queues[class].push_back((at, envelope));
    }

    /// Lets a node write to its links for `micros`.
    pub(crate) fn transmit(&mut self, from: NodeId, now: u64, micros: u64) {
        let Some(rate) = self.bytes_per_second else {
            return;
        };
        for (_, link) in self
            .links
            .iter_mut()
            .filter(|(ends, link)| ends.0 == from && !link.blocked)
        {
            for (class, envelope) in link.unsent.transmit(micros, rate, link.unread_bytes()) {
                link.queues[class].push_back((now, envelope));
            }
            if link.up.is_some() && link.unsent.has_timed_out() {
                link.reset_for = Some(REDIAL_MICROS);
            }
        }
    }

    /// Takes the oldest message of a class that has arrived for a node.
    pub(crate) fn read(&mut self, to: NodeId, class: TrafficClass) -> Option<(NodeId, Bytes)> {
        let links = self.links.iter_mut().filter(|(ends, _)| ends.1 == to);
        let queues = links.filter_map(|(ends, link)| {
            let queue = &mut link.queues[class as usize];
            Some((queue.front()?.0, ends.0, queue))
        });
        let (_, from, queue) = queues.min_by_key(|it| it.0)?;
        Some((from, queue.pop_front()?.1))
    }

    /// The bytes in each link's send queues and sockets, by traffic class.
    pub(crate) fn buffered(&self) -> impl Iterator<Item = ((NodeId, NodeId), [usize; CLASSES])> {
        self.links.iter().map(|(ends, link)| {
            let unread = link.unread_bytes();
            (
                *ends,
                std::array::from_fn(|class| link.unsent.bytes[class] + unread[class]),
            )
        })
    }

    /// Advances all links to `now`, and returns the resulting events with the nodes that get them.
    pub(crate) fn step(
        &mut self,
        nodes: &impl Nodes,
        now: u64,
        rng: &mut Rng,
    ) -> Vec<(NodeId, Event)> {
        let mut events = Vec::new();
        let blocked: Vec<_> = self.links.iter().filter(|it| it.1.blocked).collect();
        let blocked: Vec<(NodeId, NodeId)> = blocked.into_iter().map(|it| *it.0).collect();
        for (&(from, to), link) in &mut self.links {
            let arrives = nodes.incarnation(to).is_some() && !link.blocked;
            if nodes.incarnation(from).is_some() {
                // TCP acknowledgements travel in the opposite direction, so a block in either
                // direction stalls the link.
                let silent = link.blocked || blocked.contains(&(to, from));
                advance_link(link, (from, to), silent, nodes, now, rng, &mut events);
            }
            if link.up.is_some() {
                let losses = link.retransmissions.check(to, now);
                events.extend(losses.into_iter().map(|it| (from, it)));
            }
            if self.bytes_per_second.is_some() {
                continue;
            }
            let bytes_max = link.packet_bytes_max.unwrap_or(usize::MAX);
            let due = |it: &mut (u64, Bytes)| arrives && it.0 <= now && it.1.len() <= bytes_max;
            for (class, queue) in TrafficClass::ALL.into_iter().zip(&mut link.queues) {
                while let Some((_, envelope)) = queue.pop_front_if(due) {
                    events.push((
                        to,
                        Event::Received {
                            from,
                            class,
                            envelope,
                        },
                    ));
                }
            }
        }
        events
    }
}

/// Whether the envelope has more messages than a whole run needs. This shows that nodes respond to
/// each message with many, which would exhaust memory before the run ends.
pub(super) fn is_flood(mail: &Envelope) -> bool {
    const MESSAGES_MAX: usize = 50_000;
    let bytes: usize = mail.parts.iter().map(Bytes::len).sum();
    let open = || peer_message::open(&mail.parts.concat().into());
    bytes > MESSAGES_MAX && open().is_ok_and(|messages| messages.len() > MESSAGES_MAX)
}

/// Connects or closes one direction of a link whose sender is running.
fn advance_link(
    link: &mut DirectedLink,
    (from, to): (NodeId, NodeId),
    silent: bool,
    nodes: &impl Nodes,
    now: u64,
    rng: &mut Rng,
    events: &mut Vec<(NodeId, Event)>,
) {
    let incarnation = nodes.incarnation(to);
    let knows = nodes.knows(from, to);
    let Some(of) = link.up else {
        if !knows || now < link.dial_at || incarnation.is_none() {
            return;
        }
        if silent {
            link.dial_at = now + rng.below(RETRY_MICROS);
            return;
        }
        link.queues.iter_mut().for_each(VecDeque::clear);
        link.up = incarnation;
        events.push((from, Event::Connected(to)));
        return;
    };
    if let Some(micros) = link.reset_for.take() {
        link.close(false, now, rng);
        link.dial_at = now + micros;
        events.push((from, Event::Lost(to)));
        return;
    }
    let gone = incarnation != Some(of);
    if knows && !gone && !silent {
        link.notice_at = None;
        return;
    }
    let notice_at = *link.notice_at.get_or_insert_with(|| {
        let latest = if silent {
            SILENCE_MICROS / 3
        } else {
            RESET_MICROS
        };
        now + if silent { SILENCE_MICROS } else { 0 } + rng.below(latest)
    });
    // A restarted node resets the connections to its previous incarnation.
    let reset = gone && incarnation.is_some();
    if !knows || reset || now >= notice_at {
        link.close(!gone && !link.blocked, now, rng);
        events.push((from, Event::Lost(to)));
    }
}
