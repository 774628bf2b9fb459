//! Tests that a response is resent if the two directions of a link connect at different times.

use super::remote_queues::Net;
use crate::batch::Outcome;
use crate::ids::{NodeId, ShardId};

const SHARD: ShardId = ShardId(1);
/// Far less than what an answer is waited for before its batch is sent again.
const BREAK_MILLIS: u64 = 400;

/// The batch of a node arrives while there is no way back.
fn answered_late(net: &mut Net, node: usize, leader: usize, shard: ShardId, ticket: u32) {
    net.unlink(node, leader);
    net.propose_to(shard, node, ticket, &[u64::from(ticket)]);
    net.pass(BREAK_MILLIS);
    net.link_one_way(node, leader);
    net.pass(BREAK_MILLIS);
    assert_eq!(net.done(node), [], "there is no way for the answer");
    net.link_one_way(leader, node);
    net.pass(40);
}

#[test]
fn an_answer_that_found_no_way_comes_as_soon_as_there_is_one() {
    let (mut net, leader) = Net::of_three(SHARD);
    let node = (leader + 1) % 3;
    // The first opens the node's sequence: that answer is lost, and the batch waits behind it.
    for ticket in 1..4 {
        answered_late(&mut net, node, leader, SHARD, ticket);
        assert_eq!(net.done(node), [(ticket, Outcome::Stored)]);
    }
    let values = net.lane(leader).machine(SHARD).expect("hosted").values();
    assert_eq!(values, [1, 2, 3], "once each");
}

#[test]
fn so_does_the_answer_of_a_host() {
    let (mut net, _) = Net::of_three(SHARD);
    let shard = ShardId::queues_of(NodeId(1));
    net.propose_to(shard, 1, 1, &[1]);
    assert_eq!(net.done(1), [(1, Outcome::Stored)]);
    answered_late(&mut net, 1, 0, shard, 2);
    assert_eq!(net.done(1), [(2, Outcome::Stored)]);
}
