//! Divides the node's resident memory by use.
//!
//! Invariant: the values come from counters, and take no time per queue, message or connection.

use std::collections::BTreeSet;

use warren_broker_core::shard::stats::QueueLevels;
use warren_cluster_core::ids::ShardId;

use super::Scrape;
use super::text::{Text, gauge};

// These estimates follow from the sizes of the records (decisions 0085 and 0171).
/// The definitions of a queue with two bindings, which are three rows.
const QUEUE_DEFINITION_BYTES: u64 = 250;
const ROW_BYTES: u64 = QUEUE_DEFINITION_BYTES / 3;
/// One replica of a queue, with its share of a consumer.
const REPLICA_BYTES: u64 = 400;
const CONNECTION_BYTES: u64 = 5000;

pub(super) fn write(scrape: &Scrape, text: &mut Text<'_>) {
    let process = &scrape.snapshot.summary.process;
    let uses = known_uses(scrape);
    let known = uses.iter().map(|(_, bytes)| bytes).sum();
    let anonymous = process.memory_used.saturating_sub(process.memory_of_code);
    let (allocator, other) = remainder(anonymous, heap_bytes(), known);
    text.begin(gauge(
        "memory_bytes",
        "Resident memory by use. Most values are estimates.",
    ));
    let rest = [("code", process.memory_of_code), ("other", other)];
    let allocator = allocator.map(|bytes| ("allocator", bytes));
    for (name, bytes) in uses.into_iter().chain(rest).chain(allocator) {
        text.sample(&[("use", name.as_bytes())], bytes);
    }
}

fn known_uses(scrape: &Scrape) -> [(&'static str, u64); 9] {
    let (live, lane) = (&scrape.live, &scrape.live.memory);
    let replicas = scrape.snapshot.summary.replicas.iter();
    let mut hosted = BTreeSet::from_iter(replicas.map(|it| ShardId(it.shard)));
    hosted.insert(ShardId::queues_of(scrape.broker.home().node));
    let queues = |is_counted: &dyn Fn(ShardId) -> bool| -> u64 {
        let counts = scrape.topology.queue_counts();
        let counted = counts.filter(|(shard, _)| is_counted(*shard));
        counted.map(|(_, count)| u64::from(count)).sum()
    };
    // The rows of transient queues are not replicated, but every node has a copy.
    let transient_definitions = queues(&ShardId::is_unlogged) * QUEUE_DEFINITION_BYTES;
    let definitions = lane.definition_rows * ROW_BYTES + transient_definitions;
    let hosted_queues = queues(&|shard| hosted.contains(&shard));
    let unsent = live.links.iter().flat_map(|it| it.waiting_bytes.iter());
    let unsent = unsent.sum::<usize>() as u64;
    let index = lane.references * QueueLevels::REFERENCE_BYTES;
    [
        ("definitions", definitions),
        ("queues", hosted_queues * REPLICA_BYTES),
        ("message_index", index),
        ("transient_messages", live.status.memory_bytes),
        ("write_cache", lane.write_cache_bytes),
        ("read_cache", lane.read_cache_bytes),
        ("raft_entries", lane.raft_entry_bytes),
        ("in_flight", lane.in_flight_bytes + unsent),
        ("connections", live.connections as u64 * CONNECTION_BYTES),
    ]
}

/// The allocator's overhead, if the `heap` in use is known, and the unexplained memory.
fn remainder(anonymous: u64, heap: Option<u64>, known: u64) -> (Option<u64>, u64) {
    let allocator = heap.map(|heap| anonymous.saturating_sub(heap));
    let used = anonymous - allocator.unwrap_or(0);
    (allocator, used.saturating_sub(known))
}

#[cfg(target_env = "gnu")]
fn heap_bytes() -> Option<u64> {
    warren_runtime::allocator::heap_bytes()
}

/// Only the wrapper of glibc's allocator counts the bytes in use.
#[cfg(not(target_env = "gnu"))]
fn heap_bytes() -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remainder_completes_the_resident_memory_and_is_never_negative() {
        assert_eq!(remainder(100, Some(70), 50), (Some(30), 20));
        assert_eq!(remainder(100, None, 50), (None, 50));
        assert_eq!(remainder(100, Some(120), 50), (Some(0), 50));
        assert_eq!(remainder(100, Some(70), 90), (Some(30), 0));
    }
}
