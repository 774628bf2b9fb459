//! Tests that the accepted part of a batch is stored once, and that the batch stays refused.

use super::double::LAST_THAT_FITS;
use super::remote_queues::Net;
use crate::batch::Outcome;
use crate::ids::ShardId;

const SHARD: ShardId = ShardId(1);

/// A follower proposes a batch, of which the other two nodes commit a part. The follower receives
/// neither the entry nor the outcome. Returns the follower and the leader.
fn outcome_is_lost() -> (Net, usize, usize) {
    let (mut net, leader) = Net::of_three(SHARD);
    let node = (leader + 1) % 3;
    net.propose_to(SHARD, node, 1, &[1]);
    net.pass(400);
    assert_eq!(net.done(node), [(1, Outcome::Stored)]);
    net.relays = false;
    net.unlink(node, leader);
    net.propose_to(SHARD, node, 2, &[LAST_THAT_FITS, 2]);
    net.link_one_way(node, leader);
    net.pass(400);
    assert_eq!(values(&net, leader), [1, LAST_THAT_FITS]);
    assert_eq!(net.done(node), []);
    (net, node, leader)
}

fn values(net: &Net, node: usize) -> Vec<u64> {
    net.lane(node).machine(SHARD).expect("hosted").values()
}

fn assert_refused_and_stored_once(net: &mut Net, node: usize) {
    net.propose_to(SHARD, node, 3, &[3]);
    net.pass(5_000);
    assert_eq!(
        net.done(node),
        [(2, Outcome::Refused), (3, Outcome::Stored)]
    );
    for replica in 0..3 {
        assert_eq!(values(net, replica), [1, LAST_THAT_FITS, 3]);
    }
}

#[test]
fn resent_batch_is_refused_again_and_its_part_is_stored_once() {
    let (mut net, node, leader) = outcome_is_lost();
    net.unlink(node, leader);
    net.link(node, leader);
    assert_refused_and_stored_once(&mut net, node);
}

#[test]
fn batch_is_still_refused_after_the_replicas_that_stored_its_part_restart() {
    let (mut net, node, leader) = outcome_is_lost();
    let others = [leader, (leader + 2) % 3];
    others.into_iter().for_each(|at| net.crash(at));
    others.into_iter().for_each(|at| net.start(at));
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        net.link(a, b);
    }
    assert_refused_and_stored_once(&mut net, node);
}
