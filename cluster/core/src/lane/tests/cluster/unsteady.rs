//! Elections among three nodes, of which one keeps crashing.

use super::*;
use crate::members::{CLUSTER_VERSION, fixtures};

const SECOND: u64 = 1_000_000;

/// A cluster whose node at position 0 has been restarted three times.
fn after_restarts(seed: u64, is_graceful: bool) -> Cluster {
    let mut cluster = Cluster::new(seed, 3);
    cluster.nodes[0].inputs.push_back(Input::Transact {
        shard: ShardId::DEFINITIONS,
        transaction: fixtures::bootstrap_rows(CLUSTER_VERSION, SHARDS),
        wait: WaitFor::Nothing,
    });
    cluster.advance(5 * SECOND);
    for _ in 0..3 {
        if is_graceful {
            cluster.nodes[0].inputs.push_back(Input::Stop);
            cluster.advance(SECOND / 100);
        }
        cluster.crash(0);
        cluster.advance(2 * SECOND);
        cluster.start(0);
        cluster.advance(4 * SECOND);
    }
    cluster
}

fn status(cluster: &Cluster, at: usize) -> crate::lane::ShardStatus {
    let lane = cluster.nodes[at].lane.as_ref().expect("runs");
    lane.status(ShardId(1)).expect("hosted")
}

fn leader_at(cluster: &Cluster) -> usize {
    let (_, node) = status(cluster, 0).leader.expect("has a leader");
    node.0 as usize - 1
}

#[test]
fn all_nodes_avoid_a_node_after_its_crashes_but_not_after_graceful_restarts() {
    for (is_graceful, expected) in [(false, &[NodeId(1)][..]), (true, &[])] {
        let cluster = after_restarts(1, is_graceful);
        for at in 0..3 {
            let health = status(&cluster, at).health;
            assert_eq!(
                Vec::from_iter(health.impaired().map(|it| it.node())),
                expected
            );
        }
    }
}

#[test]
fn unsteady_node_is_elected_only_if_the_other_voter_lacks_entries() {
    for seed in 1..=6 {
        let mut cluster = after_restarts(seed, false);
        let leader = leader_at(&cluster);
        let follower = 3 - leader;
        let lacks_entries = seed == 1;
        if lacks_entries {
            cluster.crash(follower);
            (0..10).for_each(|_| cluster.propose(leader));
            cluster.advance(SECOND);
            cluster.start(follower);
        }
        cluster.crash(leader);
        cluster.advance(5 * SECOND);
        let expected = if lacks_entries { 0 } else { follower };
        assert_eq!(leader_at(&cluster), expected, "seed {seed}");
    }
}
