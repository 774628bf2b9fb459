//! Tests that a forwarded batch does not travel back to its follower.

use super::double::put;
use super::remote_queues::Net;
use super::routes::cluster;
use crate::batch::Outcome;
use crate::ids::ShardId;
use crate::inbox::Input;

const SHARD: ShardId = ShardId(1);
const BODY_BYTES: u32 = 100_000;

fn publish(net: &mut Net, at: usize) {
    let input = Input::Propose {
        shard: SHARD,
        batch: put(&[7], BODY_BYTES),
        ticket: 1,
    };
    net.input(at, input);
    net.pass(80);
    assert_eq!(net.done(at), [(1, Outcome::Stored)]);
}

/// Checks that all replicas have the batch, and returns how often it has crossed a link.
fn crossings(net: &mut Net) -> usize {
    net.pass(2_000);
    for at in 0..3 {
        assert_eq!(net.lane(at).machine(SHARD).expect("hosted").values(), [7]);
    }
    net.data_bytes / BODY_BYTES as usize
}

#[test]
fn batch_of_a_follower_crosses_twice() {
    let (mut net, leader) = cluster(3);
    publish(&mut net, (leader + 1) % 3);
    assert_eq!(crossings(&mut net), 2);
}

#[test]
fn reference_may_follow_its_outcome_and_a_lost_one_is_replaced_by_the_batch() {
    for is_lost in [false, true] {
        let (mut net, leader) = cluster(3);
        let follower = (leader + 1) % 3;
        net.held_up = Some(follower);
        publish(&mut net, follower);
        match is_lost {
            true => net.lose_held(),
            false => net.release_held(),
        }
        assert_eq!(crossings(&mut net) > 2, is_lost);
    }
}
