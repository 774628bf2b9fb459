//! Tests the definitions lease: when a node counts as fresh, and which responses wait for it
//! (rule 10).

use bytes::Bytes;

use super::remote_queues::{Net, key};
use crate::batch::Outcome;
use crate::ids::ShardId;
use crate::inbox::Input;
use crate::lane::founding;
use crate::rows::{RowKey, Write};

/// Three nodes that have a replica of the definitions each, and which of them leads: it comes
/// first, then the others.
fn cluster() -> (Net, [usize; 3]) {
    let (net, leader) = Net::of_three(ShardId::DEFINITIONS);
    (net, [leader, (leader + 1) % 3, (leader + 2) % 3])
}

/// For how many milliseconds a node may route by what it has.
fn fresh(net: &Net, at: usize) -> u64 {
    let lane = net.nodes[at].lane.as_ref().expect("started");
    lane.definitions_valid_until().micros_since(net.now.mono) / 1000
}

fn put(net: &mut Net, at: usize, ticket: u32) {
    let row = RowKey {
        kind: 7,
        key: Bytes::copy_from_slice(&ticket.to_be_bytes()),
    };
    let value = Bytes::from_static(b"row");
    net.transact_in(ShardId::DEFINITIONS, at, ticket, Write::Put { row, value });
    net.pass(40);
}

#[test]
fn a_node_that_hears_nobody_is_fresh_for_a_second() {
    let (mut net, [leader, one, other]) = cluster();
    for at in 0..3 {
        assert!(fresh(&net, at) > 600, "{}", fresh(&net, at));
    }
    net.unlink(leader, one);
    net.unlink(other, one);
    net.pass(700);
    assert!((1..350).contains(&fresh(&net, one)), "{}", fresh(&net, one));
    net.pass(400);
    assert_eq!(fresh(&net, one), 0);
    assert!(fresh(&net, other) > 600 && fresh(&net, leader) > 600);
    net.link(leader, one);
    net.pass(300);
    assert!(fresh(&net, one) > 600, "{}", fresh(&net, one));
}

/// Nothing passes between a node and the leader of the definitions, one way or both ways: a third
/// one passes on what they say, and no moment goes by in which the node may not route.
#[test]
fn one_broken_link_keeps_nobody_from_the_definitions() {
    for broken in [&[(0, 1), (1, 0)][..], &[(0, 1)], &[(1, 0)]] {
        let (mut net, nodes) = cluster();
        let [leader, one, other] = nodes;
        let leads = |net: &Net| {
            let status = net.lane(other).status(ShardId::DEFINITIONS);
            status.and_then(|it| it.leader)
        };
        let before = leads(&net);
        for (from, to) in broken {
            net.mute(nodes[*from], nodes[*to]);
        }
        let mut answered = 0;
        for step in 0..300 {
            if step == 75 {
                // After three seconds the link is given up.
                for (from, to) in broken {
                    net.give_up(nodes[*from], nodes[*to]);
                }
            }
            let at = [leader, one, other][step % 3];
            put(&mut net, at, step as u32);
            answered += (0..3).map(|at| net.answered(at).len()).sum::<usize>();
            assert!(fresh(&net, one) > 0, "{broken:?}, step {step}");
        }
        assert!(answered > 250, "{broken:?}: {answered}");
        assert_eq!(leads(&net), before, "nobody stood for election");
        // And so it is when the link is back.
        net.link(leader, one);
        net.pass(3_000);
        let lane = net.lane(one);
        assert!(lane.store.mail.relays.is_empty());
        put(&mut net, one, 1_000);
        assert_eq!(net.answered(one).len(), 1);
    }
}

/// Neither follower hears the leader for a moment, and each asks it through the other one; then the
/// link between these two breaks, and both detours with it.
#[test]
fn a_leader_stays_when_the_ways_around_to_all_others_break() {
    let (mut net, [leader, one, other]) = cluster();
    let leads = |net: &Net, at: usize| {
        let status = net.lane(at).status(ShardId::DEFINITIONS);
        status.and_then(|it| it.leader)
    };
    let before = leads(&net, leader);
    net.mute(leader, one);
    net.mute(leader, other);
    let around = |net: &Net| {
        let relays = net.lane(leader).store.mail.relays.values();
        relays.filter(|it| it.is_proven).count()
    };
    let mut rounds = 0;
    while around(&net) < 2 {
        assert!(rounds < 15, "both ask through each other");
        net.pass(40);
        rounds += 1;
    }
    net.mute(one, other);
    net.mute(other, one);
    net.link_one_way(leader, one);
    net.link_one_way(leader, other);
    for _ in 0..100 {
        net.pass(40);
        for at in [leader, one, other] {
            assert_eq!(leads(&net, at), before, "nobody stands for election");
            assert!(fresh(&net, at) > 0);
        }
    }
}

/// Links break and come back, one way and both ways, while rows change at all nodes: what was
/// answered at one of them is known, in that moment, to all that route.
#[test]
fn what_is_answered_is_known_wherever_messages_are_routed() {
    let mut answers = 0;
    for seed in 0..60 {
        let (mut net, _) = cluster();
        net.random = seed;
        for step in 0..150 {
            let (a, b) = (net.below(3) as usize, net.below(3) as usize);
            match net.below(24) {
                0 if a != b => net.mute(a, b),
                1 if a != b => net.unlink(a, b),
                2 => {
                    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
                        net.link(a, b);
                    }
                }
                _ => {}
            }
            let row = RowKey {
                kind: 7,
                key: Bytes::copy_from_slice(&[step]),
            };
            let value = Bytes::from_static(b"row");
            let put = Write::Put { row, value };
            net.transact_in(ShardId::DEFINITIONS, a, u32::from(step), put);
            for _ in 0..net.below(6) {
                net.pass(40);
                let told: Vec<_> = (0..3).flat_map(|at| net.answered(at)).collect();
                answers += told.len();
                let newest = told.into_iter().max().unwrap_or_default();
                for at in 0..3 {
                    let rows = net.lane(at).rows(ShardId::DEFINITIONS);
                    let has = rows.expect("hosted").version();
                    let knows = has >= newest || fresh(&net, at) == 0;
                    assert!(
                        knows,
                        "seed {seed}, step {step}: node {at} misses {newest:?}"
                    );
                }
            }
        }
    }
    assert!(answers > 3_000, "{answers}");
}

/// A new leader does not know whom the one before has told that it is fresh.
#[test]
fn a_new_leader_waits_for_whom_the_one_before_may_have_answered() {
    let (mut net, [leader, one, other]) = cluster();
    net.unlink(one, other);
    // Nobody but the leader knows that the other one is fresh, and that one is gone.
    let to = founding(ShardId::DEFINITIONS, net.id(one));
    net.transfer(ShardId::DEFINITIONS, leader, to);
    net.unlink(leader, other);
    put(&mut net, one, 1);
    while fresh(&net, other) > 0 {
        assert_eq!(net.committed(one), [], "the other one may route still");
        net.pass(40);
    }
    net.pass(400);
    assert_eq!(net.committed(one), [1]);
}

/// A batch that was made with newer definitions than the leader of its shard has, who cannot hear
/// the leader of the definitions.
#[test]
fn one_broken_link_stops_no_queue() {
    let (mut net, [leader, one, other]) = cluster();
    let shard = ShardId(1);
    let to = founding(shard, net.id(one));
    for at in 0..3 {
        net.transfer(shard, at, to);
    }
    net.pass(1_000);
    let leads = |net: &Net| net.lane(other).status(shard).and_then(|it| it.leader);
    assert_eq!(leads(&net).map(|it| it.1), Some(net.id(one)));
    for (from, to) in [(leader, one), (one, leader)] {
        net.mute(from, to);
    }
    for ticket in 0..100 {
        put(&mut net, other, ticket);
        net.propose_to(shard, other, ticket, &[u64::from(ticket)]);
        net.pass(60);
    }
    net.pass(1_000);
    let done = net.done(other);
    assert_eq!(done.len(), 100);
    assert!(done.iter().all(|it| it.1 == Outcome::Stored), "{done:?}");
}

/// Nobody passes on what the leader of the definitions says: who leads a queue shard without them
/// gives it to one who has them, and does not get it back.
#[test]
fn who_lacks_definitions_for_long_leads_nothing() {
    let (mut net, [leader, one, other]) = cluster();
    let shard = ShardId(1);
    let to = founding(shard, net.id(one));
    for at in 0..3 {
        net.transfer(shard, at, to);
    }
    net.pass(1_000);
    net.propose_to(shard, other, 0, &[0]);
    assert_eq!(net.done(other), [(0, Outcome::Stored)]);
    net.relays = false;
    for (from, to) in [(leader, one), (one, leader)] {
        net.mute(from, to);
    }
    put(&mut net, other, 1);
    net.propose_to(shard, other, 1, &[1]);
    net.pass(3_500);
    assert_eq!(net.done(other), [(1, Outcome::Refused)]);
    let leads = |net: &Net| net.lane(other).status(shard).and_then(|it| it.leader);
    assert_ne!(leads(&net).map(|it| it.1), Some(net.id(one)));
    for at in 0..3 {
        net.transfer(shard, at, to);
    }
    net.pass(1_000);
    net.propose_to(shard, other, 2, &[2]);
    net.pass(1_000);
    assert_eq!(net.done(other), [(2, Outcome::Stored)]);
    assert_ne!(leads(&net).map(|it| it.1), Some(net.id(one)));
}

#[test]
fn a_leader_that_hears_of_nobody_is_fresh_for_a_second_after_its_lease() {
    let (mut net, [leader, one, other]) = cluster();
    net.unlink(leader, one);
    net.unlink(leader, other);
    net.pass(2_000);
    assert_eq!(fresh(&net, leader), 0);
    // The others have another one.
    assert!(fresh(&net, one) > 600 && fresh(&net, other) > 600);
}

#[test]
fn an_answer_waits_for_a_node_that_there_is_no_straight_way_to() {
    let (mut net, [leader, one, other]) = cluster();
    put(&mut net, one, 1);
    assert_eq!(net.committed(one), [1]);
    net.mute(one, other);
    net.mute(other, one);
    put(&mut net, one, 2);
    assert_eq!(net.committed(one), [], "the other one may not have it");
    net.pass(400);
    assert_eq!(net.committed(one), [2], "the leader knows that it has");
    net.pass(2_000);
    put(&mut net, one, 3);
    assert_eq!(net.committed(one), [3], "it says so itself by now");
    // One that nobody hears of may act on what it had for a second.
    net.unlink(leader, other);
    put(&mut net, one, 4);
    assert_eq!(net.committed(one), []);
    while fresh(&net, other) > 0 {
        assert_eq!(net.committed(one), []);
        net.pass(40);
    }
    net.pass(400);
    assert_eq!(net.committed(one), [4]);
    put(&mut net, one, 5);
    assert_eq!(net.committed(one), [5], "it is not waited for again");
}

/// Unlogged rows find their way around a broken link, too, before they are answered for.
#[test]
fn unlogged_rows_go_around_a_broken_link() {
    let (_, [leader, one, other]) = cluster();
    for (from, to) in [(one, other), (one, leader), (leader, one)] {
        let (mut net, _) = cluster();
        // The nodes know of definitions.
        put(&mut net, one, 0);
        net.pass(400);
        net.committed(one);
        net.mute(from, to);
        net.mute(to, from);
        let row = RowKey {
            kind: 7,
            key: Bytes::from_static(b"own"),
        };
        let value = Bytes::from_static(b"row");
        let put = Write::Put { row, value };
        net.transact_in(ShardId::LOCAL_DEFINITIONS, from, 1, put);
        let mut rounds = 0;
        while !net.nodes[to].knows(b"own") {
            assert!(net.committed(from).is_empty() && rounds < 60);
            net.pass(40);
            rounds += 1;
        }
        net.pass(40);
        assert_eq!(net.committed(from), [1]);
    }
}

#[test]
fn a_node_that_slept_asks_before_it_acts() {
    let (mut net, [leader, one, _]) = cluster();
    let leads = |net: &Net| {
        let lease = net.lane(leader).rows[0].consensus().lease_until();
        lease > net.now.mono
    };
    net.lost = 100;
    assert!(leads(&net) && fresh(&net, leader) > 600 && fresh(&net, one) > 600);
    for at in [leader, one] {
        net.nodes[at].lane.as_mut().expect("started").slept();
    }
    net.pass(10);
    assert!(!leads(&net));
    assert_eq!((fresh(&net, leader), fresh(&net, one)), (0, 0));
    net.lost = 0;
    net.pass(400);
    assert!(leads(&net) && fresh(&net, leader) > 600 && fresh(&net, one) > 600);
}

#[test]
fn the_last_node_of_a_cluster_answers_at_once() {
    let (mut net, leader) = Net::of_three(ShardId::DEFINITIONS);
    let time = |net: &mut Net, ticket: u64| {
        let (row, value) = (key(ticket), Bytes::from_static(b"row"));
        let put = Write::Put { row, value };
        net.transact_in(ShardId::DEFINITIONS, leader, ticket as u32, put);
        for step in 0..100 {
            if !net.answered(leader).is_empty() {
                return step * 40;
            }
            net.pass(40);
        }
        9999
    };
    let before = time(&mut net, 1);
    for at in 0..3 {
        if at != leader {
            let members = net
                .lane(leader)
                .status(ShardId::DEFINITIONS)
                .expect("there")
                .members;
            let id = net.id(at);
            let gone = members.voters.iter().find(|it| it.node() == id).copied();
            let changes = vec![crate::consensus::MemberChange::Remove(
                gone.expect("a voter"),
            )];
            let shard = ShardId::DEFINITIONS;
            net.nodes[leader]
                .inputs
                .push_back(Input::ChangeMembers { shard, changes });
            net.pass(200);
        }
    }
    let members = net
        .lane(leader)
        .status(ShardId::DEFINITIONS)
        .expect("there")
        .members;
    assert_eq!(members.voters.len(), 1);
    for at in 0..3 {
        if at != leader {
            net.crash(at);
        }
    }
    net.pass(10_000);
    let after: Vec<u64> = (2..6).map(|ticket| time(&mut net, ticket)).collect();
    assert!(
        after.iter().all(|it| *it <= 100),
        "before {before}, then {after:?}"
    );
}
