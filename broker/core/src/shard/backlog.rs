//! The deliveries that a leader has postponed: those of broadcasts, and those for a congested node
//! or a paused session. Their messages stay in their queues, so the order in each queue holds.
//!
//! Invariants:
//! - A *parked* consumer gets no messages, and is in one of these lists until it is released.
//! - A queue is deferred at most once, and a consumer has at most one turn per kind of traffic.
//! - The lists take turns, and an ordinary message gives a parked consumer an ordinary turn. An
//!   ordinary delivery therefore does not wait for a whole broadcast.
//! - An entry may outlive its queue or consumer, and then does no harm.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use warren_cluster_core::ids::NodeId;

use crate::ids::{Holder, SessionId};

/// The maximum number of a resumed session's turns that precede its node's next ordinary delivery.
/// Further turns wait with the bulk work, because they would delay the node's other sessions.
const RESUMED_ORDINARY_MAX: u32 = 1024;

/// Why a queue is being served.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Traffic {
    Ordinary,
    /// The queue is one of many that have become ready together.
    Bulk,
}

/// Why a consumer is parked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Parked {
    /// The consumer is ready, and only the channel to its node is full.
    Delayed,
    /// The consumer's session is paused, or its node is down.
    Unavailable,
}

/// An entry of the backlog: the slot of a queue to serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Turn {
    pub(crate) slot: u32,
    pub(crate) traffic: Traffic,
    /// The parked consumer to release. Without one, the queue itself was deferred.
    pub(crate) consumer: Option<Holder>,
}

/// A list of parked consumers by their node, or the list of deferred queues.
type List = Option<(NodeId, Traffic)>;

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// The turns that wait in each list. No list is empty.
    lists: BTreeMap<List, VecDeque<Turn>>,
    last_served: List,
    /// The paused sessions, with their parked consumers.
    paused: BTreeMap<SessionId, Vec<Turn>>,
    /// Nodes that are declared down, until all their holders are removed.
    departing: BTreeSet<NodeId>,
}

impl Backlog {
    pub(super) fn defer(&mut self, slot: u32) {
        let turn = Turn {
            slot,
            traffic: Traffic::Bulk,
            consumer: None,
        };
        self.lists.entry(None).or_default().push_back(turn);
    }

    /// Whether any consumer could have a [`Self::reason_to_park`].
    #[inline]
    pub(crate) fn may_park(&self, congested: &[NodeId]) -> bool {
        !(congested.is_empty() && self.paused.is_empty() && self.departing.is_empty())
    }

    /// Why the session's consumers must not be served now.
    pub(crate) fn reason_to_park(
        &self,
        session: SessionId,
        congested: &[NodeId],
    ) -> Option<Parked> {
        if self.paused.contains_key(&session) {
            Some(Parked::Unavailable)
        } else if congested.contains(&session.node()) {
            Some(Parked::Delayed)
        } else {
            self.departing
                .contains(&session.node())
                .then_some(Parked::Unavailable)
        }
    }

    /// Schedules the release of a parked consumer of the queue in `slot`.
    pub(crate) fn add_turn(&mut self, (slot, traffic): (u32, Traffic), holder: Holder) {
        let node = holder.session.node();
        let turn = Turn {
            slot,
            traffic,
            consumer: Some(holder),
        };
        if let Some(parked) = self.paused.get_mut(&holder.session) {
            parked.push(turn);
        } else if !self.departing.contains(&node) {
            // The consumer of a departing node needs no turn, because it is about to be removed.
            self.push((node, traffic), turn);
        }
    }

    fn push(&mut self, list: (NodeId, Traffic), turn: Turn) {
        self.lists.entry(Some(list)).or_default().push_back(turn);
    }

    pub(super) fn set_paused(&mut self, session: SessionId, is_paused: bool) {
        if is_paused {
            self.paused.entry(session).or_default();
        } else {
            let mut ordinary = 0;
            for turn in self.paused.remove(&session).unwrap_or_default() {
                ordinary += u32::from(turn.traffic == Traffic::Ordinary);
                let traffic = match ordinary > RESUMED_ORDINARY_MAX {
                    true => Traffic::Bulk,
                    false => turn.traffic,
                };
                self.push((session.node(), traffic), turn);
            }
        }
    }

    /// Parks the consumers of a node that is declared down, until they are all removed.
    pub(super) fn begin_departure(&mut self, node: NodeId) {
        if self.departing.insert(node) {
            self.paused.retain(|session, _| session.node() != node);
            self.lists
                .retain(|list, _| list.is_none_or(|it| it.0 != node));
        }
    }

    pub(super) fn end_departure(&mut self, node: NodeId) {
        self.departing.remove(&node);
    }

    /// A node whose holders are still to be removed.
    pub(super) fn departing_node(&self) -> Option<NodeId> {
        self.departing.first().copied()
    }

    /// Whether anything is postponed that does not wait for a paused session.
    #[inline]
    pub(super) fn is_busy(&self) -> bool {
        !self.lists.is_empty() || !self.departing.is_empty()
    }

    /// Whether there is work that can be done now.
    pub(super) fn is_ready(&self, congested: &[NodeId]) -> bool {
        !self.departing.is_empty() || self.ready_lists(congested).next().is_some()
    }

    fn ready_lists(&self, congested: &[NodeId]) -> impl Iterator<Item = List> {
        let lists = self.lists.keys().copied();
        lists.filter(move |list| list.is_none_or(|it| !congested.contains(&it.0)))
    }

    pub(super) fn next(&mut self, congested: &[NodeId]) -> Option<Turn> {
        let list = self
            .ready_lists(congested)
            .min_by_key(|list| *list <= self.last_served)?;
        self.last_served = list;
        let turns = self.lists.get_mut(&list)?;
        let turn = turns.pop_front();
        if turns.is_empty() {
            self.lists.remove(&list);
        }
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_session_does_not_wait_for_all_consumers_of_a_resumed_session() {
        let [resumed, other] = [1, 2].map(|it| SessionId::new(NodeId(2), it));
        let holder = |session, number| Holder { session, number };
        let count = 10 * RESUMED_ORDINARY_MAX;
        let mut backlog = Backlog::default();
        backlog.set_paused(resumed, true);
        for slot in 0..count {
            backlog.add_turn((slot, Traffic::Ordinary), holder(resumed, slot));
        }
        backlog.set_paused(resumed, false);
        backlog.add_turn((count, Traffic::Ordinary), holder(other, 0));
        let turns: Vec<_> = std::iter::from_fn(|| backlog.next(&[])).collect();
        assert_eq!(turns.len(), count as usize + 1);
        assert!(turns.iter().all(|it| it.traffic == Traffic::Ordinary));
        assert!(turns[..turns.len() / 4].iter().any(|it| it.slot == count));
    }
}
