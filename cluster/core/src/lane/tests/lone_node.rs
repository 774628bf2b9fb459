//! Tests that the last node of a cluster does not wait for the nodes that are gone.

use super::remote_queues::Net;
use crate::batch::Outcome;
use crate::ids::{NodeId, ShardId};
use crate::inbox::Input;
use crate::timing::DECLARE_DOWN_MILLIS;

const SHARD: ShardId = ShardId(1);

/// Node 1 has the only replica of every shard. Node 2 has published to it, and is gone.
fn shrunk_cluster() -> Net {
    let mut net = Net::founded_by(vec![NodeId(1)], 2, 1);
    net.link(0, 1);
    net.pass(1_000);
    net.propose_to(SHARD, 1, 1, &[1]);
    net.pass(200);
    assert_eq!(net.done(1), [(1, Outcome::Stored)]);
    net.crash(1);
    net
}

fn assert_declares_node_down_and_stops_ticking(mut net: Net) {
    let down = |net: &Net| net.lane(0).machine(SHARD).expect("hosted").down.clone();
    net.pass(DECLARE_DOWN_MILLIS / 2);
    assert_eq!(down(&net), []);
    assert!(net.lane(0).deadline().is_some());
    net.pass(DECLARE_DOWN_MILLIS);
    assert_eq!(down(&net), [NodeId(2)]);
    net.pass(20_000);
    assert_eq!(net.lane(0).deadline(), None);
}

#[test]
fn lone_node_declares_a_departed_node_down() {
    assert_declares_node_down_and_stops_ticking(shrunk_cluster());
}

#[test]
fn lone_node_declares_a_former_node_down_after_a_restart() {
    let mut net = shrunk_cluster();
    net.crash(0);
    net.start(0);
    assert_declares_node_down_and_stops_ticking(net);
}

#[test]
fn last_node_to_shut_down_does_not_wait_for_a_leader_that_has_stopped() {
    let (mut net, leader) = Net::of_three(SHARD);
    let last = (leader + 1) % 3;
    net.crash((leader + 2) % 3);
    net.drop_silently(last, leader);
    net.propose_to(SHARD, last, 1, &[1]);
    net.input(last, Input::Stop);
    assert!(
        net.lane(last).lifecycle.is_stopping(),
        "its batch has no outcome"
    );
    net.crash(leader);
    net.disconnect(last, leader);
    let lane = net.lane(last);
    assert!(lane.lifecycle.is_stopped(), "{}", lane.unfinished());
}
