//! A node starts with a wrong clock, while only one of its two peers is running.

use super::*;

const SECOND: u64 = 1_000_000;

#[test]
fn node_that_starts_with_a_clock_ahead_does_not_advance_the_time_of_a_shard() {
    let mut led_by_wrong_clock = 0;
    for seed in 0..6 {
        let mut cluster = Cluster::new(seed, 3);
        cluster.advance(3 * SECOND);
        (0..3).for_each(|at| cluster.crash(at));
        let wrong = seed as usize % 2;
        cluster.nodes[wrong].skew = 3_600_000;
        (0..2).for_each(|at| cluster.start(at));
        for _ in 0..50 {
            cluster.propose(wrong);
            cluster.advance(SECOND / 10);
        }
        let lane = cluster.nodes[wrong].lane.as_ref().expect("runs");
        let now = cluster.now(1 - wrong).wall.0;
        for replica in &lane.shards.queues[1..] {
            let (_, leader) = replica.leader().expect("has a leader");
            led_by_wrong_clock += u32::from(leader == cluster.nodes[wrong].id);
            let time = replica.applied_time().0;
            assert!((now - 3_000..now + 500).contains(&time), "seed {seed}");
        }
    }
    assert!(led_by_wrong_clock > 0);
}
