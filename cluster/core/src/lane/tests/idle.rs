//! Tests that idle shards send fewer heartbeats without delaying new work or failover.

use super::remote_queues::Net;
use crate::batch::Outcome;
use crate::ids::ShardId;
use crate::timing::{HEARTBEAT_MILLIS, IDLE_HEARTBEAT_MILLIS};

const SHARD: ShardId = ShardId(1);

/// Three nodes with an idle shard, and the position of its leader.
fn cluster() -> (Net, usize) {
    let (mut net, leader) = Net::of_three(SHARD);
    net.pass(3_000);
    (net, leader)
}

/// The remaining time of the leader's lease, in milliseconds.
fn lease(net: &Net, leader: usize) -> u64 {
    let at = super::super::queue_at(SHARD, &net.lane(leader).shards.options).expect("hosted");
    let lease = net.lane(leader).shards.queues[at].consensus().lease_until();
    lease.micros_since(net.now.mono) / 1000
}

#[test]
fn idle_leader_renews_its_lease_as_soon_as_it_has_work() {
    let (mut net, leader) = cluster();
    // The outage is shorter than the election timeout.
    net.lost = 100;
    net.pass(560);
    assert_eq!(lease(&net, leader), 0);
    net.lost = 0;
    net.propose_to(SHARD, leader, 1, &[1]);
    assert_eq!(net.done(leader), [(1, Outcome::Stored)]);
    assert!(lease(&net, leader) > IDLE_HEARTBEAT_MILLIS);
    // The leader keeps its lease while it is active.
    for _ in 0..6 {
        net.pass(HEARTBEAT_MILLIS);
        assert!(lease(&net, leader) > 0);
    }
}

#[test]
fn idle_leader_sends_heartbeats_half_as_often() {
    let (mut net, leader) = cluster();
    // Each round has four messages: two heartbeats and their responses.
    let beats = |net: &mut Net, millis: u64| {
        net.messages.clear();
        net.pass(millis);
        net.messages[&SHARD] / 4
    };
    let often = |millis: u64| millis / HEARTBEAT_MILLIS - 2..=millis / HEARTBEAT_MILLIS + 3;
    // The upper bound includes the heartbeats that raft-rs sends by itself.
    let seldom =
        |millis: u64| millis / IDLE_HEARTBEAT_MILLIS - 1..=millis / IDLE_HEARTBEAT_MILLIS * 3 / 2;
    let idle = beats(&mut net, 6_000);
    assert!(seldom(6_000).contains(&idle), "{idle}");
    net.propose_to(SHARD, leader, 1, &[1]);
    let busy = beats(&mut net, 1_500);
    assert!(often(1_500).contains(&busy), "{busy}");
    net.pass(1_000);
    let idle = beats(&mut net, 6_000);
    assert!(seldom(6_000).contains(&idle), "{idle}");
}

#[test]
fn idle_leader_keeps_its_leadership_and_is_replaced_when_it_fails() {
    let (mut net, leader) = cluster();
    let leads = |net: &Net, at: usize| net.lane(at).status(SHARD).and_then(|it| it.leader);
    let before = leads(&net, leader);
    net.pass(20_000);
    assert_eq!(leads(&net, (leader + 1) % 3), before);
    for other in [(leader + 1) % 3, (leader + 2) % 3] {
        net.unlink(leader, other);
    }
    net.pass(1_500);
    let after = leads(&net, (leader + 1) % 3);
    assert_ne!(after, before);
    assert_eq!(after, leads(&net, (leader + 2) % 3));
}
