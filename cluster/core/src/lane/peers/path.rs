//! Chooses the route to one peer: the direct link, or a relay.
//!
//! A *round* sends the same probe on several routes, and compares their responses. It begins when
//! the link is silent, or when the work on the current route is overdue ([`super::flow`]). The
//! probe then takes the connection of that work.
//!
//! Invariants:
//! - A relay is chosen only if it has carried a response that the current route has not. A peer
//!   that is dead, paused or slow on all routes therefore gets no relay.
//! - A link that has failed is used again only after a probation, or if no relay works.

use std::collections::BTreeSet;

use super::is_within;
use crate::ids::{Instant, NodeId};
use crate::peer_message::TrafficClass;
use crate::timing::{
    DECLARE_DOWN_MILLIS, LINK_GRACE_MILLIS, LINK_PROBATION_MILLIS, LINK_RESET_MILLIS,
    LINK_SILENCE_MILLIS, PROBE_MILLIS, SUSPECT_MILLIS,
};

#[derive(Debug, Default)]
pub(super) struct Path {
    /// The relay in use.
    pub(super) via: Option<NodeId>,
    /// This node's outgoing link is established.
    pub(super) is_linked: bool,
    /// When the last packet arrived on the direct control connection.
    pub(super) link_heard_at: Option<Instant>,
    /// The connection of the current route whose work is overdue.
    overdue: Option<TrafficClass>,
    /// The connection on which the link has failed, unless that was by its silence.
    failed_class: Option<TrafficClass>,
    /// TCP has retransmitted since the peer's last packet on any route.
    pub(super) has_retransmitted: bool,
    /// When the link last lost packets although the peer was running.
    lossy_at: Option<Instant>,
    /// The peer suspects the link, and this node has sent no probe since.
    pub(super) is_suspected_by_peer: bool,
    /// When the link was last in use without being suspected.
    worked_at: Option<Instant>,
    /// When a relay was last in use.
    relayed_at: Instant,
    /// Since when the link has responded in every round.
    responsive_since: Option<Instant>,
    probation_millis: u64,
    round: Option<Round>,
    /// The number of the latest round.
    rounds: u64,
    probed_at: Option<Instant>,
    /// The round of the large probe on the link that has had no response.
    large_probe: Option<u64>,
}

#[derive(Debug, Default)]
struct Round {
    began_at: Instant,
    attempts: usize,
    first_response_at: Option<Instant>,
    has_direct_response: bool,
    /// The relays that have carried a response.
    relays: BTreeSet<NodeId>,
}

/// A probe that is due.
pub(super) struct Probe {
    pub(super) round: u64,
    pub(super) class: TrafficClass,
    /// The number of earlier probes in the round.
    pub(super) attempt: usize,
    pub(super) suspects_link: bool,
}

impl Path {
    pub(super) fn is_reachable(&self) -> bool {
        self.is_linked || self.via.is_some()
    }

    /// Whether the peer is worth trying as a relay to other nodes.
    pub(super) fn may_relay(&self, now: Instant) -> bool {
        self.is_linked && is_within(DECLARE_DOWN_MILLIS, self.link_heard_at, now)
    }

    /// Whether a working link has just needed a relay, or packet loss stalls it.
    pub(super) fn has_failed(&self, now: Instant) -> bool {
        (self.probation_millis > 0 && now < self.relayed_at.plus_millis(DECLARE_DOWN_MILLIS))
            || (self.via.is_none() && self.is_overdue() && self.is_lossy(now))
    }

    /// Whether a link that has failed repeatedly has only just been taken into use again.
    pub(super) fn is_on_trial(&self, now: Instant) -> bool {
        self.probation_millis > *LINK_PROBATION_MILLIS.start()
            && now
                < self
                    .relayed_at
                    .plus_millis(DECLARE_DOWN_MILLIS + LINK_RESET_MILLIS)
    }

    pub(super) fn is_lossy(&self, now: Instant) -> bool {
        is_within(DECLARE_DOWN_MILLIS, self.lossy_at, now)
    }

    /// Whether the direct link is in use, and has just lost packets.
    pub(super) fn loses_packets(&self, now: Instant) -> bool {
        self.via.is_none() && (self.has_retransmitted || self.is_lossy(now))
    }

    /// Records a packet from the peer on any route. The one before it arrived at `previous`. A
    /// retransmission during a long silence shows an outage instead of packet loss.
    pub(super) fn note_packet(&mut self, previous: Instant, now: Instant) {
        let has_retransmitted = std::mem::take(&mut self.has_retransmitted);
        if has_retransmitted && now < previous.plus_millis(SUSPECT_MILLIS) {
            self.lossy_at = Some(now);
        }
    }

    /// Whether a round waits for responses that may still arrive soon.
    pub(super) fn is_searching(&self, now: Instant) -> bool {
        self.round.as_ref().is_some_and(|round| {
            round.first_response_at.is_some()
                || now < round.began_at.plus_millis(DECLARE_DOWN_MILLIS)
        })
    }

    /// Discards the current round, because its probes took links that have changed since.
    pub(super) fn restart_round(&mut self) {
        self.round = None;
        self.probed_at = None;
    }

    /// Forgets the link's failures, because the peer's restart explains them.
    pub(super) fn forget_failures(&mut self) {
        self.link_heard_at = None;
        self.worked_at = None;
        self.lossy_at = None;
        self.failed_class = None;
        self.probation_millis = 0;
    }

    /// Discards a relay's response, because that relay has lost a link since.
    pub(super) fn forget_response(&mut self, relay: NodeId) {
        if let Some(round) = &mut self.round {
            round.relays.remove(&relay);
        }
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.overdue.is_some()
    }

    pub(super) fn set_overdue(&mut self, class: Option<TrafficClass>) {
        if self.overdue != class {
            // The current round has probed another connection.
            self.restart_round();
        }
        self.overdue = class;
    }

    /// Whether the link gets a large probe in this round. It has at most one in flight, because a
    /// small probe behind that one proves the same.
    pub(super) fn take_large_probe(&mut self) -> bool {
        let is_free = self.large_probe.is_none();
        self.large_probe.get_or_insert(self.rounds);
        is_free
    }

    pub(super) fn set_linked(&mut self, is_linked: bool) {
        (self.is_linked, self.large_probe) = (is_linked, None);
        self.restart_round();
    }

    pub(super) fn note_response(&mut self, number: u64, via: Option<NodeId>, now: Instant) {
        self.large_probe
            .take_if(|it| via.is_none() && *it <= number);
        if let Some(round) = self.round.as_mut().filter(|_| number == self.rounds) {
            round.first_response_at.get_or_insert(now);
            round.has_direct_response |= via.is_none();
            round.relays.extend(via);
        }
    }

    fn suspects_link(&self, now: Instant) -> bool {
        !self.is_linked
            || self.is_overdue()
            || !is_within(LINK_SILENCE_MILLIS, self.link_heard_at, now)
            || (self.via.is_some() && self.responsive_since.is_none())
    }

    /// Returns the probe that is due, and begins a round if necessary.
    pub(super) fn take_probe(&mut self, now: Instant) -> Option<Probe> {
        let suspects_link = self.suspects_link(now);
        let interval = match self.round {
            Some(_) if self.is_searching(now) || self.is_suspected_by_peer => PROBE_MILLIS,
            Some(_) => SUSPECT_MILLIS,
            None if self.via.is_some() => 2 * PROBE_MILLIS,
            None if suspects_link || self.is_suspected_by_peer => PROBE_MILLIS,
            None => return None,
        };
        if is_within(interval, self.probed_at, now) {
            return None;
        }
        self.probed_at = Some(now);
        self.is_suspected_by_peer = false;
        self.rounds += u64::from(self.round.is_none());
        let round = self.round.get_or_insert_with(|| Round {
            began_at: now,
            ..Round::default()
        });
        round.attempts += 1;
        Some(Probe {
            round: self.rounds,
            class: self
                .overdue
                .or(self.failed_class)
                .unwrap_or(TrafficClass::Control),
            attempt: round.attempts - 1,
            suspects_link,
        })
    }

    /// Ends the round if it is complete, and returns the relay to use from now on. `spread` selects
    /// one of several working relays.
    pub(super) fn choose(&mut self, spread: usize, now: Instant) -> Option<NodeId> {
        let current = self.via;
        // A peer cannot respond before its own link has connected, so a link that begins to work
        // during a round must not be judged by that round.
        let has_worked = is_within(LINK_RESET_MILLIS, self.worked_at, now);
        if current.is_some() {
            self.relayed_at = now;
        } else if !self.suspects_link(now) && (has_worked || self.round.is_none()) {
            self.worked_at = Some(now);
        }
        if self.relayed_at.plus_millis(2 * LINK_PROBATION_MILLIS.end()) <= now {
            self.probation_millis = 0;
        }
        let Some(round) = self.round.take_if(|it| it.is_complete(current, now)) else {
            return current;
        };
        let overdue = self.overdue.take();
        let via = self.route_after(&round, spread, now);
        self.failed_class = match current {
            Some(_) => self.failed_class.or(overdue),
            None => overdue,
        };
        self.failed_class.take_if(|_| via.is_none());
        via
    }

    fn route_after(&mut self, round: &Round, spread: usize, now: Instant) -> Option<NodeId> {
        let current = self.via;
        if round.has_direct_response {
            let since = *self.responsive_since.get_or_insert(now);
            if current.is_none() || since.plus_millis(self.probation_millis) <= now {
                return None;
            }
        } else {
            self.responsive_since = None;
        }
        if current.is_some_and(|it| round.relays.contains(&it)) {
            return current;
        }
        let position = spread.checked_rem(round.relays.len())?;
        // A link that is merely the last to connect after a start or a partition has not failed.
        if is_within(LINK_RESET_MILLIS, self.worked_at.take(), now) {
            let (shortest, longest) = LINK_PROBATION_MILLIS.into_inner();
            self.probation_millis = (2 * self.probation_millis).clamp(shortest, longest);
        }
        round.relays.iter().nth(position).copied()
    }
}

impl Round {
    fn is_complete(&self, current: Option<NodeId>, now: Instant) -> bool {
        let Some(first) = self.first_response_at else {
            return current.is_some() && self.began_at.plus_millis(LINK_RESET_MILLIS) <= now;
        };
        // The current relay gets more time than the link, because a relay is normally slower.
        if current.is_some_and(|it| !self.relays.contains(&it)) {
            return first.plus_millis(LINK_SILENCE_MILLIS) <= now;
        }
        self.has_direct_response || first.plus_millis(LINK_GRACE_MILLIS) <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_a_failure_of_the_link_only_if_the_peer_is_heard_meanwhile() {
        for (silence, expected) in [(SUSPECT_MILLIS - 1, true), (SUSPECT_MILLIS, false)] {
            let now = Instant(0).plus_millis(silence);
            let mut path = Path {
                has_retransmitted: true,
                overdue: Some(TrafficClass::Data),
                ..Path::default()
            };
            assert!(!path.has_failed(now));
            path.note_packet(Instant(0), now);
            assert_eq!(path.has_failed(now), expected);
            assert!(!path.is_lossy(now.plus_millis(DECLARE_DOWN_MILLIS)));
        }
    }

    #[test]
    fn unanswered_round_is_a_failure_only_if_the_link_worked_when_it_began() {
        let (start, relay) = (Instant(0).plus_millis(60_000), Some(NodeId(3)));
        // The peer is new, or returns from a partition, or was heard all along.
        for (heard_at, expected) in [
            (None, false),
            (Some(Instant(0)), false),
            (Some(start), true),
        ] {
            let mut path = Path {
                is_linked: true,
                is_suspected_by_peer: true,
                link_heard_at: heard_at,
                worked_at: heard_at,
                ..Path::default()
            };
            assert_eq!(path.choose(0, start), None);
            let probe = path.take_probe(start).expect("is due");
            path.note_response(probe.round, relay, start);
            // The peer's own link has connected too late for the direct response.
            let end = start.plus_millis(LINK_GRACE_MILLIS);
            path.link_heard_at = Some(end);
            path.via = path.choose(0, end);
            assert_eq!(path.via, relay);

            let later = end.plus_millis(2 * PROBE_MILLIS);
            let probe = path.take_probe(later).expect("is due");
            path.note_response(probe.round, relay, later);
            path.note_response(probe.round, None, later);
            assert_eq!(path.choose(0, later), relay.filter(|_| expected));
            assert_eq!(path.has_failed(later), expected, "{heard_at:?}");
        }
    }

    #[test]
    fn link_that_has_failed_twice_is_not_trusted_as_soon_as_it_is_retried() {
        for (probation_millis, millis, expected) in
            [(5_000, 0, false), (10_000, 0, true), (10_000, 5_000, false)]
        {
            let path = Path {
                probation_millis,
                ..Path::default()
            };
            assert_eq!(path.is_on_trial(Instant(0).plus_millis(millis)), expected);
        }
    }

    #[test]
    fn link_has_at_most_one_large_probe_in_flight() {
        let mut path = Path::default();
        assert!(path.take_large_probe());
        path.note_response(0, Some(NodeId(3)), Instant(0));
        assert!(!path.take_large_probe());
        path.note_response(0, None, Instant(0));
        assert!(path.take_large_probe());
    }

    #[test]
    fn link_must_pass_its_probation_on_the_connection_that_was_overdue() {
        let (start, relay) = (Instant(0), Some(NodeId(3)));
        let mut path = Path {
            is_linked: true,
            link_heard_at: Some(start),
            ..Path::default()
        };
        assert!(path.take_probe(start).is_none());
        path.set_overdue(Some(TrafficClass::Effects));
        let probe = path.take_probe(start).expect("is due");
        path.note_response(probe.round, relay, start);
        path.via = path.choose(0, start.plus_millis(LINK_GRACE_MILLIS));
        assert_eq!((path.via, path.is_overdue()), (relay, false));
        let probe = path.take_probe(start.plus_millis(2 * PROBE_MILLIS));
        assert_eq!(probe.map(|it| it.class), Some(TrafficClass::Effects));
    }
}
