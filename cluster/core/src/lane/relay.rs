//! Relays messages about definitions and unlogged rows around a broken link.
//!
//! If a link fails in one or both directions, a third node that reaches both ends forwards these
//! messages. One broken link therefore separates no node from the definitions or their leader. All
//! other traffic waits for the link.
//!
//! Invariants:
//! - A message is relayed at most once.
//! - Until a node responds through a relay, it is sent only requests, with backoff. This avoids
//!   sending all data to a node that is down.

use std::collections::BTreeMap;

use super::{Lane, Lifecycle};
use crate::ids::{Instant, NodeId, Now, ShardId};
use crate::inbox::Outputs;
use crate::machine::Machine;
use crate::peer_message::{PeerMessage, RelayRoute, Relayed, TrafficClass};
use crate::timing::{IDLE_UNANSWERED_MILLIS, PROVEN_MILLIS, SILENT_MILLIS, UNANSWERED_MILLIS};

/// Between the first two questions; doubled as long as nothing comes of them.
const ASK_MILLIS: u64 = 150;
const DOUBLINGS_MAX: u32 = 4;
/// If the leader was silent on every path and is then heard directly, it is slow. For this long,
/// missing responses then do not suggest a broken link.
const SLOW_MILLIS: u64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct Relays {
    ways: BTreeMap<NodeId, PeerPath>,
    /// Who leads the definitions, and when it answered last, or began to.
    leader: Option<(NodeId, Instant)>,
    /// For how many milliseconds its answers may be missing.
    patience: u64,
    /// When it last responded on any path, and until when it counts as slow.
    responded: Instant,
    slow_until: Instant,
    /// When all were looked at last.
    looked: Instant,
}

/// How things are with one other node.
#[derive(Clone, Copy, Debug)]
struct PeerPath {
    /// When it last said something straight.
    heard: Instant,
    /// Through whom word of it came last, and when.
    around: Option<(NodeId, Instant)>,
    /// Until when it wants to be told around.
    wanted_until: Instant,
    /// Questions that were sent around without an answer, and when it is time for the next.
    tries: u32,
    next_try: Instant,
}

impl PeerPath {
    fn new(now: Instant) -> Self {
        Self {
            heard: now,
            around: None,
            wanted_until: Instant(0),
            tries: 0,
            next_try: Instant(0),
        }
    }

    /// Keeps the current relay while it works, because each change causes a retransmission. Bulk
    /// data can still arrive through an earlier relay seconds later.
    fn heard_through(&mut self, via: NodeId, class: TrafficClass, now: Instant) {
        let kept_millis = match class {
            TrafficClass::Control => UNANSWERED_MILLIS,
            TrafficClass::Data | TrafficClass::Effects => PROVEN_MILLIS,
        };
        if self
            .around
            .is_none_or(|(current, at)| current == via || at.plus_millis(kept_millis) <= now)
        {
            self.around = Some((via, now));
        }
    }

    /// Through whom word of it came of late.
    fn proven(&self, now: Instant) -> Option<NodeId> {
        let lease = |(_, at): &(NodeId, Instant)| now < at.plus_millis(PROVEN_MILLIS);
        self.around.filter(lease).map(|(via, _)| via)
    }
}

impl Relays {
    /// The node has said something itself.
    pub(super) fn heard(&mut self, node: NodeId, now: Instant) {
        if let Some(way) = self.ways.get_mut(&node) {
            let was_silent = way.heard.max(self.responded).plus_millis(self.patience) <= now;
            if was_silent && self.leader.is_some_and(|it| it.0 == node) {
                self.slow_until = now.plus_millis(SLOW_MILLIS);
            }
            way.heard = now;
        }
    }

    /// The leader of the definitions has answered itself.
    pub(super) fn answered(&mut self, by: NodeId, now: Instant) {
        if let Some((leader, at)) = &mut self.leader
            && *leader == by
        {
            *at = now;
            self.responded = now;
        }
    }

    /// Whether nothing can be heard of the node but around others.
    fn misses(&self, node: NodeId, way: &PeerPath, now: Instant) -> bool {
        let unanswered = self
            .leader
            .is_some_and(|(leader, at)| leader == node && at.plus_millis(self.patience) <= now);
        // A relay only adds to the load of a leader that is late on every path.
        let is_slow = now < self.slow_until || self.responded.plus_millis(SILENT_MILLIS) <= now;
        (unanswered && !is_slow) || way.heard.plus_millis(SILENT_MILLIS) <= now
    }
}

impl<M: Machine, T: Copy> Lane<M, T> {
    /// Looks which of the nodes that have the definitions cannot be talked to.
    pub(super) fn tick_relays(&mut self, now: Instant) {
        let me = self.options.node;
        let leader = self.rows[0].leader().map(|(_, leader)| leader);
        let leader = leader.filter(|leader| *leader != me);
        let members = self.rows[0].consensus().members();
        let nodes: Vec<_> = members.nodes().filter(|node| *node != me).collect();
        let relays = &mut self.relays;
        relays.patience = if self.idle {
            IDLE_UNANSWERED_MILLIS
        } else {
            UNANSWERED_MILLIS
        };
        // Whoever stood still heard nobody meanwhile.
        let paused = relays.looked.plus_millis(UNANSWERED_MILLIS) <= now;
        relays.looked = now;
        let known = relays.leader.map(|(leader, _)| leader);
        if paused || known != leader {
            relays.leader = leader.map(|leader| (leader, now));
            relays.responded = now;
        }
        if known != leader {
            relays.slow_until = Instant(0);
        }
        relays.ways.retain(|node, _| nodes.contains(node));
        for &node in &nodes {
            let way = relays
                .ways
                .entry(node)
                .or_insert_with(|| PeerPath::new(now));
            if paused {
                way.heard = now;
            }
        }
        let gone = self.store.mail.relays.keys().copied();
        let gone: Vec<_> = gone.filter(|node| !nodes.contains(node)).collect();
        for node in nodes.into_iter().chain(gone) {
            self.look_for_relay(node, now);
        }
    }

    /// Begins, goes on with or ends what goes around to a node.
    fn look_for_relay(&mut self, node: NodeId, now: Instant) {
        let before = self.store.mail.relays.get(&node).copied();
        let after = self.relay_to(node, now);
        let proven = |relay_route: Option<RelayRoute>| {
            relay_route.filter(|it| it.is_proven).map(|it| it.via)
        };
        match after {
            Some(relay_route) => self.store.mail.relays.insert(node, relay_route),
            None => self.store.mail.relays.remove(&node),
        };
        let (was, is) = (proven(before), proven(after));
        if was != is && (is.is_some() || self.nodes.contains(&node)) {
            // What was sent since the link broke is lost, and so may be what went around last.
            self.rows[0].connected(node, &mut self.store.mail);
            self.touched.insert(ShardId::DEFINITIONS);
            self.rows_connected_around(node, now);
        } else if was != is {
            self.rows_disconnected(node);
        }
        let asks = after.is_some_and(|relay_route| !relay_route.is_proven);
        let due = |way: &&mut PeerPath| asks && way.next_try <= now;
        if let Some(way) = self.relays.ways.get_mut(&node).filter(due) {
            way.next_try = now.plus_millis(ASK_MILLIS << way.tries.min(DOUBLINGS_MAX));
            way.tries += 1;
            let known = self.known();
            let mail = &mut self.store.mail;
            mail.send(node, ShardId::LOCAL_DEFINITIONS, &known);
        }
    }

    /// How rows get to the node, if not straight.
    fn relay_to(&mut self, node: NodeId, now: Instant) -> Option<RelayRoute> {
        let way = self.relays.ways.get(&node).copied()?;
        let is_wanted = self.relays.misses(node, &way, now) || !self.nodes.contains(&node);
        if !is_wanted && way.wanted_until <= now {
            if let Some(way) = self.relays.ways.get_mut(&node) {
                way.tries = 0;
            }
            return None;
        }
        let proven = way.proven(now).filter(|via| self.nodes.contains(via));
        let via = proven.or_else(|| {
            // One after the other of those that there is a way to.
            let others = || self.nodes.iter().filter(|other| **other != node);
            let count = others().count().max(1);
            others().nth(way.tries as usize % count).copied()
        })?;
        Some(RelayRoute {
            from: self.options.node,
            via,
            is_wanted,
            is_heard: way.wanted_until <= now && self.nodes.contains(&node),
            is_proven: proven.is_some(),
        })
    }

    /// Passes on what another node has for a third one, or takes what came around.
    pub(super) fn take_relayed(
        &mut self,
        (via, at): (NodeId, Instant),
        relayed: Relayed,
        now: Now,
        outputs: &mut Outputs<M::Effect, T>,
    ) {
        let (from, to) = (relayed.from, relayed.to);
        if to != self.options.node {
            if from == via && self.nodes.contains(&to) && self.course != Lifecycle::Stopped {
                let relayed = PeerMessage::Relayed(relayed);
                let mail = &mut self.store.mail;
                mail.send(to, ShardId::LOCAL_DEFINITIONS, &relayed);
            }
            return;
        }
        // Members alone are known here.
        let Some(way) = self.relays.ways.get_mut(&from) else {
            return;
        };
        way.around.take_if(|it| !self.nodes.contains(&it.0));
        way.heard_through(via, relayed.class, now.mono);
        (way.tries, way.next_try) = (0, Instant(0));
        if relayed.is_wanted {
            way.wanted_until = now.mono.plus_millis(PROVEN_MILLIS);
        }
        self.look_for_relay(from, now.mono);
        let peer_messages = match relayed.open() {
            Ok(peer_messages) => peer_messages,
            Err(malformed) => {
                outputs.foreign.push((via, malformed));
                return;
            }
        };
        for (shard, peer_message) in peer_messages {
            match (shard, peer_message) {
                (_, PeerMessage::Relayed(_)) => {}
                (ShardId::LOCAL_DEFINITIONS, peer_message) => {
                    self.hear_of_rows((from, at), peer_message, now, outputs);
                }
                (ShardId::DEFINITIONS, peer_message) => {
                    if matches!(peer_message, PeerMessage::DefinitionsLease { .. }) {
                        self.relays.responded = now.mono;
                    }
                    self.deliver(from, shard, peer_message, now, outputs);
                }
                _ => {}
            }
        }
    }

    /// Whether a node is gone, as far as anybody can tell: there is no word of it from others
    /// either.
    #[must_use]
    pub fn is_lost(&self, node: NodeId, now: Instant) -> bool {
        let way = self.relays.ways.get(&node);
        self.is_gone(node, now) && way.is_none_or(|way| way.proven(now).is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_that_is_only_slow_gets_no_relay_unless_it_is_silent() {
        let (leader, at) = (NodeId(1), |millis| Instant(0).plus_millis(millis));
        let mut relays = Relays {
            leader: Some((leader, at(0))),
            patience: UNANSWERED_MILLIS,
            ..Relays::default()
        };
        assert!(relays.misses(leader, &PeerPath::new(at(0)), at(500)));
        relays.ways.insert(leader, PeerPath::new(at(0)));
        relays.heard(leader, at(600));
        relays.answered(leader, at(600));
        let path = PeerPath::new(at(600));
        assert!(!relays.misses(leader, &path, at(1_200)));
        assert!(relays.misses(leader, &path, at(600 + SILENT_MILLIS)));
    }

    #[test]
    fn relay_changes_only_after_the_current_one_has_fallen_silent() {
        let mut path = PeerPath::new(Instant(0));
        for (via, class, millis, expected) in [
            (2, TrafficClass::Control, 0, 2),
            (3, TrafficClass::Control, 1, 2),
            (3, TrafficClass::Data, UNANSWERED_MILLIS, 2),
            (3, TrafficClass::Control, UNANSWERED_MILLIS, 3),
        ] {
            let now = Instant(0).plus_millis(millis);
            path.heard_through(NodeId(via), class, now);
            assert_eq!(path.proven(now), Some(NodeId(expected)));
        }
    }
}
