//! Finds the streams whose named consumers have missed messages, or cannot store their offsets.

use warren_broker_core::definitions::delivery_rate::THROTTLES_SINCE;
use warren_broker_core::shard::stats::QueueLevels;
use warren_broker_core::shard::stream::OFFSETS_MAX;
use warren_broker_core::topology::Topology;

use super::kinds::Kind;

/// The problem, and its number of messages or offsets.
pub(super) fn problem(topology: &Topology, levels: &QueueLevels) -> Option<(Kind, u64)> {
    // A node of an earlier version cannot read a report with these kinds.
    if levels.stored_offsets == 0 || topology.cluster_version() < THROTTLES_SINCE {
        return None;
    }
    // A full table with an overtaken offset still takes a new name.
    if levels.missed > 0 {
        return Some((Kind::ConsumerOvertaken, levels.missed));
    }
    let is_full = levels.stored_offsets >= OFFSETS_MAX as u64;
    is_full.then_some((Kind::OffsetsFull, levels.stored_offsets))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overtaken_consumer_and_full_table_are_problems_once_all_nodes_know_them() {
        let mut topology = Topology::new(1);
        let levels = |missed, stored_offsets| QueueLevels {
            missed,
            stored_offsets,
            ..QueueLevels::default()
        };
        assert_eq!(problem(&topology, &levels(5, 1)), None);
        topology.set_cluster_version(THROTTLES_SINCE);
        let full = OFFSETS_MAX as u64;
        for (levels, expected) in [
            (levels(0, full - 1), None),
            (levels(0, full), Some((Kind::OffsetsFull, full))),
            (levels(5, full), Some((Kind::ConsumerOvertaken, 5))),
        ] {
            assert_eq!(problem(&topology, &levels), expected);
        }
    }
}
