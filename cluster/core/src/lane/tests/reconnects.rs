//! Tests that a response is resent if the two directions of a link connect at different times.

use super::remote_queues::Net;
use crate::batch::Outcome;
use crate::ids::{NodeId, ShardId};

const SHARD: ShardId = ShardId(1);
/// The length of an outage, which is far below the retransmission timeout.
const BREAK_MILLIS: u64 = 400;

/// Lets a node's batch reach the leader while the link back is still disconnected.
fn answered_late(net: &mut Net, node: usize, leader: usize, shard: ShardId, ticket: u32) {
    net.relays = false;
    net.unlink(node, leader);
    net.propose_to(shard, node, ticket, &[u64::from(ticket)]);
    net.pass(BREAK_MILLIS);
    net.link_one_way(node, leader);
    net.pass(BREAK_MILLIS);
    assert_eq!(net.done(node), [], "the link back is disconnected");
    net.link_one_way(leader, node);
    net.pass(40);
}

#[test]
fn lost_outcome_is_resent_as_soon_as_the_link_reconnects() {
    let (mut net, leader) = Net::of_three(SHARD);
    let node = (leader + 1) % 3;
    // The first batch opens the origin. That response is lost, and the batch waits for it.
    for ticket in 1..4 {
        answered_late(&mut net, node, leader, SHARD, ticket);
        assert_eq!(net.done(node), [(ticket, Outcome::Stored)]);
    }
    let values = net.lane(leader).machine(SHARD).expect("hosted").values();
    assert_eq!(values, [1, 2, 3], "once each");
}

#[test]
fn host_of_unlogged_queues_resends_a_lost_outcome_after_a_reconnection() {
    let (mut net, _) = Net::of_three(SHARD);
    let shard = ShardId::queues_of(NodeId(1));
    net.propose_to(shard, 1, 1, &[1]);
    assert_eq!(net.done(1), [(1, Outcome::Stored)]);
    answered_late(&mut net, 1, 0, shard, 2);
    assert_eq!(net.done(1), [(2, Outcome::Stored)]);
}
