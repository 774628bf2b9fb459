//! Runs the exchanges of leaderships for an hour of simulated traffic.

use super::*;
use crate::consensus::Members;
use crate::ids::Index;
use crate::lane::ShardHealth;
use crate::members::fixtures::node;
use crate::members::{Replicas, Versioned};
use crate::rows::Version;

const MIB: u64 = 1 << 20;

/// Three nodes and six shards, of which node 1 leads shards 1 and 4.
fn directory() -> Directory {
    let (mut directory, version) = (Directory::default(), Version(1));
    for id in 1..=3 {
        let value = node(id);
        directory
            .nodes
            .insert(NodeId(id), Versioned { value, version });
    }
    for shard in 0..6 {
        let voter = |at| ReplicaId::new(NodeId(1 + u64::from(shard + at) % 3), 1);
        let value = Replicas {
            voters: (0..3).map(voter).collect(),
            ..Replicas::default()
        };
        directory
            .replicas
            .insert(ShardId(shard + 1), Versioned { value, version });
    }
    directory
}

/// Runs an hour with the work per second that `rate` gives for a shard at a second. Returns the
/// seconds of the exchanges, and the final leaders.
fn run(rate: impl Fn(u32, u64) -> u64) -> (Vec<u64>, Vec<u64>) {
    run_with(rate, |_, _| (0, 0))
}

/// Like [`run`]. `consumers` gives the node of a shard's consumers, and their round trips per
/// second.
fn run_with(
    rate: impl Fn(u32, u64) -> u64,
    consumers: impl Fn(u32, u64) -> (u64, u64),
) -> (Vec<u64>, Vec<u64>) {
    let mut round_trips = [RoundTrips::default(); 7];
    let (mut directory, mut balancer) = (directory(), LoadBalancer::default());
    let (mut work, mut exchanges) = ([0; 7], Vec::new());
    for second in (0..3600).step_by(5) {
        let led = directory.replicas.iter().map(|(shard, row)| {
            work[shard.0 as usize] += 5 * rate(shard.0, second);
            let (node, per_second) = consumers(shard.0, second);
            let (node, counted) = (NodeId(node), &mut round_trips[shard.0 as usize]);
            let count = u64::from(counted.node == node) * counted.count + 5 * per_second;
            *counted = RoundTrips { node, count };
            let status = ShardStatus {
                shard: *shard,
                replica: row.value.voters.first().copied(),
                leader: None,
                members: Members::default(),
                applied: Default::default(),
                committed: Index(0),
                last: Default::default(),
                matched: Vec::new(),
                health: ShardHealth {
                    work: work[shard.0 as usize],
                    round_trips: *counted,
                    ..ShardHealth::default()
                },
            };
            (*shard, status)
        });
        balancer.sample(&led.collect(), Time(second * 1000));
        let changes = balancer.exchange(&directory, Time(second * 1000));
        exchanges.extend((!changes.is_empty()).then_some(second));
        for Change { shard, wanted, .. } in changes {
            let voters = &mut directory.replicas.get_mut(&shard).unwrap().value.voters;
            voters.sort_by_key(|it| it.node() != wanted.voters[0]);
        }
    }
    let rows = directory.replicas.values();
    (
        exchanges,
        rows.map(|it| it.value.voters[0].node().0).collect(),
    )
}

#[test]
fn two_busy_shards_on_one_node_are_separated_once() {
    let (exchanges, mut leaders) = run(|shard, _| u64::from(shard % 3 == 1) * 50 * MIB);
    assert_eq!(exchanges, [60]);
    assert_ne!(leaders[0], leaders[3]);
    leaders.sort_unstable();
    assert_eq!(leaders, [1, 1, 2, 2, 3, 3]);
}

#[test]
fn single_busy_shard_light_load_and_noise_move_nothing() {
    assert_eq!(run(|shard, _| u64::from(shard == 1) * 50 * MIB).0, []);
    assert_eq!(run(|shard, _| u64::from(shard % 3 == 1) * MIB / 2).0, []);
    let noise = |shard, second| (u64::from(shard) * 7 + second / 5 * 13) % 21 * 5 * MIB;
    assert_eq!(run(noise).0, []);
}

#[test]
fn load_that_alternates_between_nodes_causes_no_oscillation() {
    let is_busy = |shard, second| u64::from(shard % 3) == second / 10 % 3;
    let (exchanges, _) = run(|shard, second| u64::from(is_busy(shard, second)) * 50 * MIB);
    assert!(exchanges.len() <= 2, "{exchanges:?}");
}

/// Runs an hour with 1 KiB of work per round trip.
fn run_consumers(consumers: impl Fn(u32, u64) -> (u64, u64)) -> (Vec<u64>, Vec<u64>) {
    run_with(|shard, second| consumers(shard, second).1 << 10, &consumers)
}

#[test]
fn leader_moves_to_waiting_consumers_once_in_exchange_for_the_idlest_shard() {
    let rate = |shard, _| u64::from(shard <= 2) * MIB / 2;
    let (exchanges, leaders) = run_with(rate, |shard, _| (2, u64::from(shard == 1) * 2000));
    assert_eq!((exchanges, leaders), (vec![5], vec![2, 2, 3, 1, 1, 3]));
}

#[test]
fn leader_stays_for_slow_or_local_consumers_and_for_a_node_without_a_voter() {
    for (node, rate) in [(2, 150), (1, 2000), (9, 2000)] {
        let (exchanges, _) = run_consumers(|shard, _| (node, u64::from(shard == 1) * rate));
        assert_eq!(exchanges, [], "{rate} per second from node {node}");
    }
}

#[test]
fn leader_stays_if_the_round_trips_are_a_small_part_of_its_work() {
    let rate = |shard, _| u64::from(shard == 1) * 200 * MIB;
    let (exchanges, _) = run_with(rate, |shard, _| (2, u64::from(shard == 1) * 1000));
    assert_eq!(exchanges, []);
}

#[test]
fn load_does_not_separate_shards_from_their_consumers() {
    let (exchanges, _) = run_consumers(|shard, _| (1, u64::from(shard % 3 == 1) * 10_000));
    assert_eq!(exchanges, []);
}

#[test]
fn leader_stays_with_consumers_that_keep_up_after_the_move() {
    // Shard 2 is as busy as shard 1, so load alone would separate them again.
    let rate = |shard, _| u64::from(shard <= 2) * 10 * MIB;
    let consumers = |shard, second| match shard {
        1 | 2 if second <= 5 => (2, 2000),
        _ => (2, 0),
    };
    assert_eq!(run_with(rate, consumers).0, [5]);
}

#[test]
fn node_gets_no_more_than_its_share_of_leaderships() {
    let (exchanges, leaders) = run_consumers(|_, _| (2, 600));
    assert_eq!((exchanges, leaders), (vec![], vec![1, 2, 3, 1, 2, 3]));
}

#[test]
fn consumers_that_keep_changing_their_node_move_the_leader_at_most_once_per_minute() {
    let (exchanges, _) =
        run_consumers(|shard, second| (1 + second / 25 % 3, u64::from(shard == 1) * 600));
    assert!(exchanges.len() > 10, "{exchanges:?}");
    assert!(exchanges.windows(2).all(|it| it[1] - it[0] >= 60));
}
