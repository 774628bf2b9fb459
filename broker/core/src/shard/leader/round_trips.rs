//! Counts how often consumers wait for a round trip to the leader, so that placement can move the
//! leader to their node.
//!
//! Invariant: the count belongs to one node, and restarts if other nodes have a large share.

use warren_cluster_core::ids::NodeId;
use warren_cluster_core::machine::RoundTrips;

/// The limit of a node's lead, so that its earlier traffic is soon forgotten.
const LEAD_MAX: u8 = 128;
/// A round trip of another node cancels this many of the counted node. The counted node therefore
/// needs more than three quarters of all round trips.
const OTHER_NODE_WEIGHT: u8 = 3;

/// A weighted majority vote, which needs no state per node.
#[derive(Debug, Default)]
pub(in crate::shard) struct RoundTripCounter {
    counted: RoundTrips,
    lead: u8,
}

impl RoundTripCounter {
    /// Counts a round trip of a client of `node`.
    pub(super) fn add(&mut self, node: NodeId) {
        if node != self.counted.node {
            self.lead = self.lead.saturating_sub(OTHER_NODE_WEIGHT);
            if self.lead > 0 {
                return;
            }
            self.counted = RoundTrips { node, count: 0 };
        }
        self.counted.count += 1;
        self.lead = LEAD_MAX.min(self.lead + 1);
    }

    pub(in crate::shard) fn counted(&self) -> RoundTrips {
        self.counted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The node and its count after `rounds` repetitions of round trips from these nodes.
    fn add(counter: &mut RoundTripCounter, nodes: &[u64], rounds: usize) -> (u64, u64) {
        for node in nodes.repeat(rounds) {
            counter.add(NodeId(node));
        }
        (counter.counted().node.0, counter.counted().count)
    }

    #[test]
    fn node_with_most_round_trips_is_counted_until_its_consumer_moves() {
        let mut counter = RoundTripCounter::default();
        assert_eq!(add(&mut counter, &[2, 2, 2, 2, 2, 1], 1000), (2, 5000));
        let (node, count) = add(&mut counter, &[3], 1000);
        assert_eq!(node, 3);
        assert!((950..1000).contains(&count), "{count}");
    }

    #[test]
    fn no_count_grows_if_several_nodes_have_a_large_share() {
        for nodes in [&[1, 2][..], &[1, 2, 3], &[1, 1, 2]] {
            let (_, count) = add(&mut RoundTripCounter::default(), nodes, 1000);
            assert!(count < 3, "{nodes:?}");
        }
    }
}
