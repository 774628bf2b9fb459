//! Tests batches that a follower completes before the leader knows that they are committed.

use super::remote_queues::Net;
use super::routes::cluster;
use crate::batch::Outcome;
use crate::ids::ShardId;
use crate::inbox::Input;

const SHARD: ShardId = ShardId(1);

fn values(net: &Net, at: usize) -> Vec<u64> {
    net.lane(at).machine(SHARD).expect("hosted").values()
}

fn resume_disk(net: &mut Net, at: usize) {
    net.nodes[at].disk.set_stalled(false);
    net.input(at, Input::Tick);
}

/// The leader and a follower sync that follower's batch 2, but the acknowledgement is lost. The
/// third disk stalls. Returns the nodes' positions in that order.
fn unacknowledged() -> (Net, [usize; 3]) {
    let (mut net, leader) = cluster(3);
    let [follower, third] = [1, 2].map(|it| (leader + it) % 3);
    net.propose_to(SHARD, follower, 1, &[1]);
    net.pass(400);
    assert_eq!(net.done(follower), [(1, Outcome::Stored)]);
    for node in &mut net.nodes {
        node.disk.set_stalled(true);
    }
    net.propose_to(SHARD, follower, 2, &[2]);
    net.drop_silently(follower, leader);
    resume_disk(&mut net, follower);
    assert_eq!(net.done(follower), [], "only one disk has the batch");
    resume_disk(&mut net, leader);
    assert_eq!(values(&net, leader), [1]);
    (net, [leader, follower, third])
}

#[test]
fn batch_that_a_follower_has_completed_survives_without_that_follower() {
    let (mut net, [leader, follower, third]) = unacknowledged();
    assert_eq!(net.done(follower), [(2, Outcome::Stored)]);
    (0..3).for_each(|at| net.crash(at));
    net.nodes[third].disk.set_stalled(false);
    net.start(leader);
    net.start(third);
    net.link(leader, third);
    net.pass(8_000);
    assert_eq!(values(&net, third), [1, 2]);
}

#[test]
fn origin_stays_open_if_it_acknowledges_an_outcome_before_the_leader_has_it() {
    let (mut net, [leader, follower, _]) = unacknowledged();
    assert_eq!(net.done(follower), [(2, Outcome::Stored)]);
    net.link_one_way(follower, leader);
    net.propose_to(SHARD, follower, 3, &[3]);
    net.pass(400);
    assert_eq!(net.done(follower), [(3, Outcome::Stored)]);
    assert_eq!(values(&net, leader), [1, 2, 3]);
}

#[test]
fn follower_with_a_stalled_disk_gets_the_leaders_outcome_without_delay() {
    let (mut net, leader) = cluster(3);
    let [follower, third] = [1, 2].map(|it| (leader + it) % 3);
    net.propose_to(SHARD, follower, 1, &[1]);
    for at in [follower, third] {
        net.nodes[at].disk.set_stalled(true);
    }
    net.propose_to(SHARD, follower, 2, &[2]);
    assert_eq!(net.done(follower), [(1, Outcome::Stored)]);
    resume_disk(&mut net, third);
    assert_eq!(net.done(follower), [(2, Outcome::Stored)]);
}
