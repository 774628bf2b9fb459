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
use crate::rng::Rng;

/// Bytes without an acknowledgement for so long: the link is given up.
const SILENCE_MICROS: u64 = 1_000_000;
/// A process that is gone says so soon.
const RESET_MICROS: u64 = 30_000;
/// Between a link that is lost and the next attempt; and between two that fail, so that of two ways
/// one is there for a while before the other.
const REDIAL_MICROS: u64 = 400_000;
const RETRY_MICROS: u64 = 2_000_000;
/// How long the shortest way takes.
const DELAY_MICROS: u64 = 100;
/// What takes longer may come too late for whoever waits for it.
const SLOW_MICROS: u64 = 100_000;

/// Which nodes run and what they know, as far as links care.
pub(crate) trait Nodes {
    /// The incarnation of a node that runs.
    fn incarnation(&self, node: NodeId) -> Option<u64>;
    /// Whether the node is to have a link to the other one.
    fn knows(&self, node: NodeId, other: NodeId) -> bool;
}

/// What a node hears.
#[derive(Debug)]
pub(crate) enum Event {
    Received {
        from: NodeId,
        class: TrafficClass,
        envelope: Bytes,
    },
    Connected(NodeId),
    Lost(NodeId),
}

/// A message about a shard that a way waits for, for accidents that depend on the very moment.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cue {
    /// From the first word of what has come, messages of its class take so much longer.
    LateFromAnswer(ShardId, u64),
    /// No message finds room before a claim.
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
                (Self::LateFromAnswer(shard, _), ClientMessage::Got { .. })
                | (Self::LostUntilClaim(shard), ClientMessage::Input { seq: Seq(1), .. }) => {
                    shard == about
                }
                _ => false,
            }
        })
    }
}

/// How the network is at the moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NetworkConditions {
    /// Of 1,000 messages, those that find no room.
    pub(crate) lost: u64,
    /// A message takes up to so much longer.
    pub(crate) delay_micros: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Net {
    ways: BTreeMap<(NodeId, NodeId), DirectedLink>,
    pub(crate) weather: NetworkConditions,
    /// When a message last found no room.
    pub(crate) lost_at: u64,
    /// The bandwidth of each link. If it is limited, messages move only through
    /// [`Self::transmit`] and [`Self::read`].
    pub(crate) bytes_per_second: Option<u64>,
}

#[derive(Debug, Default)]
struct DirectedLink {
    /// The incarnation of the receiver that it was dialed to.
    up: Option<u64>,
    /// Nothing passes.
    blocked: bool,
    /// Every message takes so much longer, by class.
    slow_micros: [u64; CLASSES],
    cue: Option<Cue>,
    unsent: SendQueues,
    queues: [VecDeque<(u64, Bytes)>; CLASSES],
    /// When its node notices that it is broken.
    notice_at: Option<u64>,
    dial_at: u64,
    /// It is about to be reset, and to be dialed again after so long.
    reset_for: Option<u64>,
}

impl DirectedLink {
    fn unread_bytes(&self) -> [usize; CLASSES] {
        self.queues
            .each_ref()
            .map(|queue| queue.iter().map(|it| it.1.len()).sum())
    }

    fn hurry(&mut self) {
        self.slow_micros = [0; CLASSES];
        self.cue = None;
        // Else what is sent from now on would wait behind what is late.
        for (at, _) in self.queues.iter_mut().flatten() {
            *at = 0;
        }
    }

    /// It is closed: of what is on its way the receiver has the first few.
    fn close(&mut self, arrives: bool, now: u64, rng: &mut Rng) {
        self.up = None;
        self.unsent = SendQueues::default();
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
    /// A node joins those that there are.
    pub(crate) fn add(&mut self, node: NodeId, others: impl Iterator<Item = NodeId>) {
        for other in others {
            self.ways.insert((node, other), DirectedLink::default());
            self.ways.insert((other, node), DirectedLink::default());
        }
    }

    /// Nothing passes from one to the other, until [`Self::unblock`].
    pub(crate) fn block(&mut self, from: NodeId, to: NodeId) {
        if let Some(way) = self.ways.get_mut(&(from, to)) {
            way.blocked = true;
        }
    }

    /// One of the ways that are blocked is open again; false when none is.
    pub(crate) fn unblock(&mut self, rng: &mut Rng) -> bool {
        let mut blocked: Vec<_> = self.ways.values_mut().filter(|way| way.blocked).collect();
        if blocked.is_empty() {
            return false;
        }
        let at = rng.below(blocked.len() as u64) as usize;
        blocked[at].blocked = false;
        true
    }

    /// The connections of a way take so much longer from here on.
    pub(crate) fn slow(&mut self, from: NodeId, to: NodeId, micros: [u64; CLASSES]) {
        if let Some(way) = self.ways.get_mut(&(from, to)) {
            way.slow_micros = micros;
        }
    }

    /// The way is lost at once and for so long, while the other way holds.
    pub(crate) fn reset(&mut self, from: NodeId, to: NodeId, micros: u64) {
        let way = self.ways.get_mut(&(from, to));
        if let Some(way) = way.filter(|way| way.up.is_some()) {
            way.reset_for = Some(micros);
        }
    }

    pub(crate) fn cue(&mut self, from: NodeId, to: NodeId, cue: Cue) {
        if let Some(way) = self.ways.get_mut(&(from, to)) {
            way.cue = Some(cue);
        }
    }

    pub(crate) fn waits_for_cue(&self, from: NodeId, to: NodeId) -> bool {
        let way = self.ways.get(&(from, to));
        way.is_some_and(|way| way.cue.is_some())
    }

    /// All is well.
    pub(crate) fn heal(&mut self) {
        self.weather = NetworkConditions::default();
        for way in self.ways.values_mut() {
            way.blocked = false;
            way.hurry();
        }
    }

    /// Nothing is late any more between one and the other.
    pub(crate) fn hurry(&mut self, from: NodeId, to: NodeId) {
        if let Some(way) = self.ways.get_mut(&(from, to)) {
            way.hurry();
        }
    }

    /// A node's process is gone.
    pub(crate) fn died(&mut self, node: NodeId, now: u64, rng: &mut Rng) {
        for ((from, to), way) in &mut self.ways {
            if *from == node {
                way.close(true, now, rng);
            } else if *to == node {
                way.queues.iter_mut().for_each(VecDeque::clear);
            }
        }
    }

    /// Whether every message from one node to the other comes, and soon.
    pub(crate) fn is_calm(&self, from: NodeId, to: NodeId) -> bool {
        let slowest = |way: &DirectedLink| way.slow_micros.into_iter().max().unwrap_or(0);
        let soon = |way: &DirectedLink| slowest(way) + self.weather.delay_micros <= SLOW_MICROS;
        let way = self.ways.get(&(from, to));
        let calm = way.is_some_and(|way| way.up.is_some() && !way.blocked && soon(way));
        calm && self.weather.lost == 0
    }

    /// Whether all ways between the node and the others are there.
    pub(crate) fn reaches_all(&self, node: NodeId, nodes: &impl Nodes) -> bool {
        let mut ways = self.ways.iter();
        ways.all(|((from, to), way)| {
            let other = if *from == node { *to } else { *from };
            let concerns = *from == node || *to == node;
            !concerns || way.up.is_some() || nodes.incarnation(other).is_none()
        })
    }

    /// Sends what a node has for another one.
    pub(crate) fn post(&mut self, from: NodeId, mail: &Envelope, now: u64, rng: &mut Rng) {
        let weather = self.weather;
        let Some(way) = self.ways.get_mut(&(from, mail.to)) else {
            return;
        };
        if way.up.is_none() {
            return;
        }
        let class = match mail.class {
            TrafficClass::Control => 0,
            TrafficClass::Data => 1,
            TrafficClass::Effects => 2,
        };
        let envelope = Bytes::from(mail.parts.concat());
        if let Some(Cue::LateFromAnswer(_, micros)) = way.cue.take_if(|cue| cue.is_in(&envelope)) {
            way.slow_micros[class] = micros;
        }
        if rng.permille(weather.lost) || matches!(way.cue, Some(Cue::LostUntilClaim(_))) {
            self.lost_at = now;
            return;
        }
        if self.bytes_per_second.is_some() {
            return way.unsent.push(class, envelope);
        }
        let delay = rng.below(DELAY_MICROS * 4) + rng.below(weather.delay_micros + 1);
        let at = now + DELAY_MICROS + delay + way.slow_micros[class];
        way.queues[class].push_back((at, envelope));
    }

    /// Lets a node write to its links for `micros`.
    pub(crate) fn transmit(&mut self, from: NodeId, now: u64, micros: u64) {
        let Some(rate) = self.bytes_per_second else {
            return;
        };
        for (_, link) in self
            .ways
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
        let links = self.ways.iter_mut().filter(|(ends, _)| ends.1 == to);
        let queues = links.filter_map(|(ends, link)| {
            let queue = &mut link.queues[class as usize];
            Some((queue.front()?.0, ends.0, queue))
        });
        let (_, from, queue) = queues.min_by_key(|it| it.0)?;
        Some((from, queue.pop_front()?.1))
    }

    /// The bytes in each link's send queues and sockets, by traffic class.
    pub(crate) fn buffered(&self) -> impl Iterator<Item = ((NodeId, NodeId), [usize; CLASSES])> {
        self.ways.iter().map(|(ends, link)| {
            let unread = link.unread_bytes();
            (
                *ends,
                std::array::from_fn(|class| link.unsent.bytes[class] + unread[class]),
            )
        })
    }

    /// What happened by now, in the order of the nodes that hear of it.
    pub(crate) fn turn(
        &mut self,
        nodes: &impl Nodes,
        now: u64,
        rng: &mut Rng,
    ) -> Vec<(NodeId, Event)> {
        let mut events = Vec::new();
        let blocked: Vec<_> = self.ways.iter().filter(|it| it.1.blocked).collect();
        let blocked: Vec<(NodeId, NodeId)> = blocked.into_iter().map(|it| *it.0).collect();
        for (&(from, to), way) in &mut self.ways {
            let arrives = nodes.incarnation(to).is_some() && !way.blocked;
            if nodes.incarnation(from).is_some() {
                // Acknowledgements come the other way.
                let silent = way.blocked || blocked.contains(&(to, from));
                turn_way(way, (from, to), silent, nodes, now, rng, &mut events);
            }
            if self.bytes_per_second.is_some() {
                continue;
            }
            let due = |letter: &mut (u64, Bytes)| arrives && letter.0 <= now;
            for (class, queue) in TrafficClass::ALL.into_iter().zip(&mut way.queues) {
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

/// Whether it has more messages than a whole run has cause for: nodes answer each one with many,
/// and memory would end before the run does.
pub(super) fn is_flood(mail: &Envelope) -> bool {
    const MESSAGES_MAX: usize = 50_000;
    let bytes: usize = mail.parts.iter().map(Bytes::len).sum();
    let open = || peer_message::open(&mail.parts.concat().into());
    bytes > MESSAGES_MAX && open().is_ok_and(|messages| messages.len() > MESSAGES_MAX)
}

/// Looks whether the way from a node that runs holds.
fn turn_way(
    way: &mut DirectedLink,
    (from, to): (NodeId, NodeId),
    silent: bool,
    nodes: &impl Nodes,
    now: u64,
    rng: &mut Rng,
    events: &mut Vec<(NodeId, Event)>,
) {
    let incarnation = nodes.incarnation(to);
    let knows = nodes.knows(from, to);
    let Some(of) = way.up else {
        if !knows || now < way.dial_at || incarnation.is_none() {
            return;
        }
        if silent {
            way.dial_at = now + rng.below(RETRY_MICROS);
            return;
        }
        way.queues.iter_mut().for_each(VecDeque::clear);
        way.up = incarnation;
        events.push((from, Event::Connected(to)));
        return;
    };
    if let Some(micros) = way.reset_for.take() {
        way.close(false, now, rng);
        way.dial_at = now + micros;
        events.push((from, Event::Lost(to)));
        return;
    }
    let gone = incarnation != Some(of);
    if knows && !gone && !silent {
        way.notice_at = None;
        return;
    }
    let notice_at = *way.notice_at.get_or_insert_with(|| {
        let latest = if silent {
            SILENCE_MICROS / 3
        } else {
            RESET_MICROS
        };
        now + if silent { SILENCE_MICROS } else { 0 } + rng.below(latest)
    });
    // One that has come back resets what its earlier incarnation was sent.
    let reset = gone && incarnation.is_some();
    if !knows || reset || now >= notice_at {
        way.close(!gone && !way.blocked, now, rng);
        events.push((from, Event::Lost(to)));
    }
}
