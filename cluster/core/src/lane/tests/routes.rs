//! Tests that all traffic takes a relay while a link is broken, and returns when it is steady.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::remote_queues::Net;
use crate::batch::Outcome;
use crate::ids::{NodeId, ShardId, Term};
use crate::inbox::Input;
use crate::leadership::{Impediment, LeaderChange, Reason, Stage};
use crate::members::CLUSTER_VERSION;
use crate::members::fixtures::bootstrap_rows;

const SHARD: ShardId = ShardId(1);
/// The time within which a batch is stored after its route has failed.
const PAUSE_MILLIS: u64 = 1_400;

/// Fully linked nodes that all have replicas, and the position of the shard's leader.
pub(super) fn cluster(count: usize) -> (Net, usize) {
    cluster_of_version(count, CLUSTER_VERSION)
}

pub(super) fn cluster_of_version(count: usize, version: u32) -> (Net, usize) {
    let ids = (1..=count as u64).map(NodeId).collect();
    let mut net = Net::founded_by(ids, count as u64, 1);
    for one in 0..count {
        (0..one).for_each(|other| net.link(one, other));
    }
    net.pass(3_000);
    for write in bootstrap_rows(version, 1).writes {
        net.transact_in(ShardId::DEFINITIONS, 0, None, write);
    }
    net.pass(1_000);
    let (_, leader) = leaders(&net)[0].expect("a leader is elected");
    (net, leader.0 as usize - 1)
}

/// Three nodes, and their positions with the shard's leader first.
fn three() -> (Net, [usize; 3]) {
    let (net, leader) = cluster(3);
    (net, [0, 1, 2].map(|it| (leader + it) % 3))
}

fn leaders(net: &Net) -> [Option<(Term, NodeId)>; 2] {
    [SHARD, ShardId::DEFINITIONS].map(|shard| net.lane(0).status(shard)?.leader)
}

fn relay(net: &Net, from: usize, to: usize) -> Option<NodeId> {
    net.lane(from).relays().get(&net.id(to)).copied()
}

fn cut(net: &mut Net, one: usize, other: usize) {
    net.drop_silently(one, other);
    net.drop_silently(other, one);
}

fn assert_stored(net: &mut Net, at: usize, shard: ShardId, ticket: u32) {
    net.propose_to(shard, at, ticket, &[u64::from(ticket)]);
    net.pass(PAUSE_MILLIS);
    assert_eq!(net.done(at), [(ticket, Outcome::Stored)]);
}

#[test]
fn batches_cross_a_broken_link_once_and_in_order_without_an_election() {
    for broken in [&[(0, 1), (1, 0)][..], &[(0, 1)], &[(1, 0)]] {
        let (mut net, nodes) = three();
        let [leader, one, other] = nodes;
        let before = leaders(&net);
        let unlogged = ShardId::queues_of(net.id(leader));
        for (from, to) in broken {
            net.drop_silently(nodes[*from], nodes[*to]);
        }
        let mut stored = 0;
        for step in 0..120 {
            match step {
                30 => net.disconnect(nodes[broken[0].0], nodes[broken[0].1]),
                40 => net.link(leader, one),
                80 => assert_eq!(relay(&net, one, leader), Some(net.id(other))),
                _ => {}
            }
            for shard in [SHARD, unlogged] {
                net.propose_to(shard, one, 0, &[step]);
            }
            net.pass(80);
            stored += net.done(one).len() as u64;
            assert!(step < 11 || stored == 2 * (step + 1), "{broken:?}: {step}");
            assert!(!net.lane(leader).is_down(net.id(one), net.now.mono));
        }
        for shard in [SHARD, unlogged] {
            let values = net.lane(leader).machine(shard).expect("hosted").values();
            assert_eq!(values, Vec::from_iter(0..120));
        }
        assert_eq!(leaders(&net), before);
        assert!((0..3).all(|at| net.lane(at).relays().is_empty()));
    }
}

#[test]
fn node_that_starts_with_a_broken_link_uses_a_relay() {
    let (mut net, [leader, one, other]) = three();
    for ticket in 1..3 {
        net.crash(one);
        net.start(one);
        net.link(one, other);
        assert_stored(&mut net, one, SHARD, ticket);
        assert!(net.lane(one).definitions_valid_until() > net.now.mono);
        assert!(net.lane(leader).incarnation_of(net.id(one)).is_some());
    }
    net.link(leader, one);
    net.pass(200);
    assert_eq!(relay(&net, leader, one), None, "the link has not failed");
}

#[test]
fn node_that_is_silent_on_all_routes_gets_no_relay_and_is_declared_down() {
    let (mut net, [leader, one, other]) = three();
    cut(&mut net, one, leader);
    cut(&mut net, one, other);
    net.pass(2_000);
    assert!(net.lane(leader).is_down(net.id(one), net.now.mono));
    assert!(net.nodes.iter().all(|it| it.outputs.relays.is_none()));
}

#[test]
fn flapping_link_stays_unused_until_it_is_steady() {
    let (mut net, [leader, one, other]) = three();
    let before = leaders(&net);
    for ticket in 0..5 {
        net.unlink(leader, one);
        assert_stored(&mut net, one, SHARD, ticket);
        net.link(leader, one);
        net.pass(2_000);
        assert_eq!(relay(&net, one, leader), Some(net.id(other)));
    }
    net.pass(4_000);
    assert_eq!(relay(&net, one, leader), None);
    // The next failure doubles the probation.
    net.unlink(leader, one);
    net.pass(400);
    net.link(leader, one);
    for expected in [Some(net.id(other)), None] {
        net.pass(6_000);
        assert_eq!(relay(&net, one, leader), expected);
    }
    assert_eq!(leaders(&net), before);
}

#[test]
fn link_with_a_stalled_data_connection_is_avoided_although_it_answers_probes() {
    let (mut net, [leader, one, other]) = three();
    assert_stored(&mut net, one, SHARD, 1);
    net.stalled_links.insert((one, leader));
    net.propose_to(SHARD, one, 2, &[2]);
    net.pass(PAUSE_MILLIS);
    assert_eq!(relay(&net, one, leader), Some(net.id(other)));
    assert_eq!(net.done(one), [(2, Outcome::Stored)]);
    net.pass(20_000);
    assert_eq!(relay(&net, one, leader), Some(net.id(other)));
    net.stalled_links.clear();
    net.pass(6_000);
    assert_eq!(relay(&net, one, leader), None);
}

#[test]
fn relay_whose_onward_connection_is_stalled_is_replaced() {
    let (mut net, leader) = cluster(5);
    let one = (leader + 1) % 5;
    net.unlink(leader, one);
    assert_stored(&mut net, one, SHARD, 1);
    let first = relay(&net, one, leader).expect("has a relay");
    net.stalled_links.insert((first.0 as usize - 1, leader));
    net.propose_to(SHARD, one, 2, &[2]);
    net.pass(2_000);
    assert_ne!(relay(&net, one, leader), Some(first));
    assert_eq!(net.done(one), [(2, Outcome::Stored)]);
}

#[test]
fn peer_that_pauses_with_work_in_flight_gets_no_relay() {
    let (mut net, [leader, one, _]) = three();
    net.stalled = Some(one);
    for ticket in 0..20 {
        net.propose_to(SHARD, leader, ticket, &[1]);
        net.pass(80);
    }
    net.stalled = None;
    net.pass(2_000);
    assert!(net.nodes.iter().all(|it| it.outputs.relays.is_none()));
}

#[test]
fn link_on_probation_is_used_if_the_only_relay_fails() {
    let (mut net, [leader, one, other]) = three();
    net.unlink(leader, one);
    net.pass(400);
    net.link(leader, one);
    cut(&mut net, one, other);
    assert_stored(&mut net, one, SHARD, 1);
}

#[test]
fn batch_that_is_lost_on_the_second_hop_is_resent_when_that_link_reconnects() {
    let (mut net, [leader, one, other]) = three();
    net.unlink(leader, one);
    assert_stored(&mut net, one, SHARD, 1);
    net.drop_silently(other, leader);
    net.propose_to(SHARD, one, 2, &[2]);
    assert_eq!(net.done(one), []);
    net.link_one_way(other, leader);
    net.pass(200);
    assert_eq!(net.done(one), [(2, Outcome::Stored)]);
}

#[test]
fn only_the_posts_that_a_broken_link_has_lost_are_counted() {
    let (mut net, [leader, one, _]) = three();
    let to = net.id(leader);
    let post = || Input::Post {
        to,
        bytes: Bytes::from_static(b"reply"),
    };
    net.input(one, post());
    cut(&mut net, leader, one);
    for arrived in 1..3 {
        net.input(one, post());
        net.pass(2_000);
        let outputs = &net.nodes[leader].outputs;
        assert_eq!((outputs.posts.len(), outputs.lost_posts), (arrived, 1));
    }
}

#[test]
fn post_that_the_direct_link_overtakes_still_arrives() {
    let (mut net, [leader, one, other]) = three();
    let to = net.id(leader);
    let post = |text| Input::Post {
        to,
        bytes: Bytes::from_static(text),
    };
    net.unlink(leader, one);
    net.pass(400);
    net.held_up = Some(other);
    net.input(one, post(b"first"));
    net.link(leader, one);
    net.pass(6_000);
    net.input(one, post(b"later"));
    net.release_held();
    let posts = net.nodes[leader].outputs.posts.iter();
    assert_eq!(
        Vec::from_iter(posts.map(|it| it.1.clone())),
        ["later", "first"]
    );
}

#[test]
fn two_zones_of_ten_nodes_spread_over_the_third_zone_and_replace_a_failed_relay() {
    let (mut net, leader) = cluster(10);
    let before = leaders(&net);
    let at = |offset: usize| (leader + offset) % 10;
    let pairs = Vec::from_iter((0..12).map(|it| (at(it % 3), at(3 + it / 3))));
    for (one, other) in &pairs {
        cut(&mut net, *one, *other);
    }
    assert_stored(&mut net, at(3), SHARD, 1);
    let relays = pairs.iter().map(|it| relay(&net, it.0, it.1));
    let third_zone = (7..10).map(|it| Some(net.id(at(it))));
    assert_eq!(BTreeSet::from_iter(relays), BTreeSet::from_iter(third_zone));
    let used = relay(&net, at(3), leader).expect("has a relay");
    cut(&mut net, leader, used.0 as usize - 1);
    assert_stored(&mut net, at(3), SHARD, 2);
    assert_eq!(leaders(&net), before);
}

#[test]
fn node_with_mostly_failed_links_resigns_and_is_offered_no_leadership() {
    let (mut net, leader) = cluster(4);
    for offset in 1..3 {
        cut(&mut net, leader, (leader + offset) % 4);
    }
    net.pass(6_000);
    let after = leaders(&net);
    let (_, successor) = after[0].expect("a leader is elected");
    assert_ne!(successor, net.id(leader));
    let reason = Reason::Impeded(Impediment::PoorLinks);
    for (at, stage) in [
        (leader, Stage::Offered { to: successor }),
        (successor.0 as usize - 1, Stage::Began),
    ] {
        let change = LeaderChange {
            shard: SHARD,
            reason,
            stage,
        };
        assert!(
            net.nodes[at].outputs.leader_changes.contains(&change),
            "{change:?}"
        );
    }
    let status = net.lane(leader).status(SHARD).expect("knows the shard");
    let replica = status.replica.expect("has a replica");
    net.transfer(SHARD, successor.0 as usize - 1, replica);
    assert_stored(&mut net, leader, SHARD, 1);
    assert_eq!(leaders(&net), after);
}

#[test]
fn partitioned_node_keeps_its_batches_for_unlogged_queues_for_a_limited_time() {
    for (millis, outcome) in [(5_000, Outcome::Stored), (13_000, Outcome::Refused)] {
        let (mut net, [third, router, host]) = three();
        net.unlink(router, host);
        net.unlink(router, third);
        net.propose_to(ShardId::queues_of(net.id(host)), router, 1, &[10]);
        net.pass(millis);
        // The node regains its majority before it hears the host.
        net.relays = false;
        net.link(router, third);
        net.pass(1_000);
        net.link(router, host);
        net.pass(2_000);
        assert_eq!(net.done(router), [(1, outcome)], "after {millis} ms");
    }
}

#[test]
fn node_that_loses_packets_waits_before_it_blames_a_silent_host() {
    let (mut net, [third, router, host]) = three();
    let node = net.id(third);
    net.relays = false;
    net.unlink(router, host);
    net.propose_to(ShardId::queues_of(net.id(host)), router, 1, &[10]);
    for _ in 0..8 {
        net.input(router, Input::LinkRetransmitting { node });
        net.pass(500);
    }
    assert_eq!(net.done(router), []);
    net.pass(5_000);
    assert_eq!(net.done(router), [(1, Outcome::Refused)]);
}

#[test]
fn node_with_recently_failed_links_blames_a_host_that_the_majority_cannot_hear() {
    let (mut net, [third, router, host]) = three();
    for node in [net.id(third), net.id(host)] {
        net.input(router, Input::LinkRetransmitting { node });
    }
    net.pass(1_500);
    assert!(net.lane(router).peers.is_poorly_linked(net.id(router)));
    net.crash(host);
    net.propose_to(ShardId::queues_of(net.id(host)), router, 1, &[10]);
    net.pass(3_500);
    // A batch without copies has this outcome for any cause, but doubt would delay it for 10 s.
    assert_eq!(net.done(router), [(1, Outcome::Refused)]);
}

#[test]
fn stopping_leader_refuses_only_the_batches_of_other_stopping_nodes() {
    for (is_sender_stopping, outcome) in [(false, Outcome::Stored), (true, Outcome::Refused)] {
        let (mut net, [leader, sender, _]) = three();
        assert_stored(&mut net, sender, SHARD, 1);
        if is_sender_stopping {
            net.input(sender, Input::AnnounceStop);
        }
        // The leader's own batch delays its shutdown.
        net.lost = 100;
        net.propose_to(SHARD, leader, 2, &[2]);
        net.input(leader, Input::Stop);
        net.lost = 0;
        assert!(!net.nodes[leader].outputs.stopped);
        net.propose_to(SHARD, sender, 3, &[3]);
        net.pass(3_000);
        assert!(net.nodes[leader].outputs.stopped);
        net.crash(leader);
        net.pass(3_000);
        assert_eq!(net.done(sender), [(3, outcome)]);
    }
}

#[test]
fn longest_wait_names_its_shard_and_its_cause() {
    use crate::lane::WaitCause;

    for is_route in [true, false] {
        let (mut net, [leader, one, other]) = three();
        assert_stored(&mut net, one, SHARD, 1);
        assert_eq!(net.lane(one).longest_wait(net.now.mono), None);
        if is_route {
            net.stalled_links.extend([(one, leader), (one, other)]);
        } else {
            net.nodes
                .iter_mut()
                .for_each(|it| it.disk.set_stalled(true));
        }
        net.propose_to(SHARD, one, 2, &[2]);
        net.pass(6_000);
        let wait = net.lane(one).longest_wait(net.now.mono).expect("waits");
        let cause = match is_route {
            true => WaitCause::Route(net.id(leader)),
            false => WaitCause::Leader(net.id(leader)),
        };
        assert_eq!(
            (wait.shard, wait.millis / 1000, wait.cause),
            (SHARD, 5, cause)
        );
    }
}
