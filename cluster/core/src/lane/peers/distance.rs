//! Measures the round trip to each peer, so that the windows can grow with it (decision 0176).
//!
//! Invariant: the estimate is the shortest recent round trip on the control connection. A backlog
//! of messages therefore does not enlarge the windows that limit it.

use std::collections::VecDeque;

use super::Peers;
use crate::ids::NodeId;

/// The round trip for which the windows have their basic size.
const BASE_MICROS: u64 = 4_000;
/// The number of round trips that an estimate needs, and the number that it covers.
const SAMPLES_MIN: usize = 4;
const SAMPLES_MAX: usize = 32;

/// The recent round trips to a peer, in microseconds.
#[derive(Debug, Default)]
pub(super) struct Distance(VecDeque<u64>);

impl Distance {
    fn add(&mut self, micros: u64) {
        self.0.truncate(SAMPLES_MAX - 1);
        self.0.push_front(micros);
    }

    pub(super) fn forget(&mut self) {
        self.0.clear();
    }

    fn scale(&self) -> Option<usize> {
        let shortest = self
            .0
            .iter()
            .min()
            .filter(|_| self.0.len() >= SAMPLES_MIN)?;
        usize::try_from((shortest / BASE_MICROS).max(1)).ok()
    }
}

impl Peers {
    pub(crate) fn note_round_trip(&mut self, node: NodeId, micros: u64) {
        self.peer(node).distance.add(micros);
    }

    /// Whether any peer is distant, or was at the previous call.
    pub(crate) fn needs_scaling(&mut self) -> bool {
        let is_distant = self.all.values().any(|it| it.distance.scale() > Some(1));
        std::mem::replace(&mut self.had_distant_peer, is_distant) || is_distant
    }

    /// The factor for the windows to a peer, if enough round trips are known.
    pub(crate) fn window_scale(&self, node: NodeId) -> Option<usize> {
        self.all.get(&node)?.distance.scale()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scale_follows_the_shortest_recent_round_trip() {
        let mut distance = Distance::default();
        for (count, micros, scale) in [
            (SAMPLES_MIN - 1, 900_000, None),
            (1, 60_000, Some(15)),
            (1, 2_000, Some(1)),
            (SAMPLES_MAX - 1, 60_000, Some(1)),
            (1, 60_000, Some(15)),
        ] {
            (0..count).for_each(|_| distance.add(micros));
            assert_eq!(distance.scale(), scale);
        }
        distance.forget();
        assert_eq!(distance.scale(), None);
    }
}
