//! Tests the definitions lease: when a node counts as fresh, and which responses wait for it
//! (rule 10).

use bytes::Bytes;

use super::remote_queues::Net;
use crate::batch::Outcome;
use crate::consensus::MemberChange;
use crate::ids::{NodeId, ShardId};
use crate::inbox::Input;
use crate::lane::founding;
use crate::rows::{RowKey, Transaction, WaitFor, Write};

/// Three nodes with replicas of shard 0, and their positions with the leader first.
fn cluster() -> (Net, [usize; 3]) {
    let (net, leader) = Net::of_three(ShardId::DEFINITIONS);
    (net, [leader, (leader + 1) % 3, (leader + 2) % 3])
}

/// The remaining time of a node's definitions lease, in milliseconds.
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
fn partitioned_node_keeps_its_lease_for_at_most_a_second() {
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

/// The link between a node and the leader of shard 0 fails in one or both directions. The third
/// node relays their messages, so the lease never expires.
#[test]
fn relay_keeps_the_lease_valid_when_the_link_to_the_leader_breaks() {
    for broken in [&[(0, 1), (1, 0)][..], &[(0, 1)], &[(1, 0)]] {
        let (mut net, nodes) = cluster();
        let [leader, one, other] = nodes;
        let leads = |net: &Net| {
            let status = net.lane(other).status(ShardId::DEFINITIONS);
            status.and_then(|it| it.leader)
        };
        let before = leads(&net);
        for (from, to) in broken {
            net.drop_silently(nodes[*from], nodes[*to]);
        }
        let mut answered = 0;
        for step in 0..300 {
            if step == 75 {
                // After three seconds, the link is reported as disconnected.
                for (from, to) in broken {
                    net.disconnect(nodes[*from], nodes[*to]);
                }
            }
            let at = [leader, one, other][step % 3];
            put(&mut net, at, step as u32);
            answered += (0..3).map(|at| net.answered(at).len()).sum::<usize>();
            assert!(fresh(&net, one) > 0, "{broken:?}, step {step}");
        }
        assert!(answered > 250, "{broken:?}: {answered}");
        assert_eq!(leads(&net), before, "the leader has not changed");
        // The relay ends when the link works again.
        net.link(leader, one);
        net.pass(6_000);
        assert!(net.lane(one).relays().is_empty());
        put(&mut net, one, 1_000);
        assert_eq!(net.answered(one).len(), 1);
    }
}

/// Links fail and recover at random while all nodes change rows. When a change is acknowledged,
/// every node with a valid lease must have it.
#[test]
fn acknowledged_change_is_on_every_node_that_has_a_lease() {
    let mut answers = 0;
    for seed in 0..crate::cases!(60) {
        let (mut net, _) = cluster();
        net.random = seed;
        for step in 0..150 {
            let (a, b) = (net.below(3) as usize, net.below(3) as usize);
            match net.below(24) {
                0 if a != b => net.drop_silently(a, b),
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
                let acknowledged: Vec<_> = (0..3).flat_map(|at| net.answered(at)).collect();
                answers += acknowledged.len();
                let newest = acknowledged.into_iter().max().unwrap_or_default();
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
    assert!(answers > crate::cases!(3_000), "{answers}");
}

/// Submits an empty transaction, and runs the lanes without letting any time pass.
fn await_applied(net: &mut Net, at: usize, ticket: u32) {
    let transact = Input::Transact {
        shard: ShardId::DEFINITIONS,
        transaction: Transaction::default(),
        wait: WaitFor::Everywhere(ticket),
    };
    net.input(at, transact);
}

fn has_propagated(net: &Net, at: usize) -> bool {
    let lane = net.lane(at);
    let rows = lane.rows(ShardId::DEFINITIONS).expect("hosted");
    lane.propagated().includes(rows.version())
}

#[test]
fn empty_transaction_waits_for_a_lagging_node_but_not_for_a_heartbeat() {
    let (mut net, [leader, one, other]) = cluster();
    net.held_up = Some(other);
    put(&mut net, leader, 1);
    let entries = net.entries.clone();
    await_applied(&mut net, one, 2);
    assert_eq!(net.committed(one), []);
    assert!(!has_propagated(&net, one));
    assert_eq!(net.entries, entries, "nothing is logged");
    net.release_held();
    assert_eq!(net.committed(one), [2]);
    assert!(has_propagated(&net, one));
}

#[test]
fn node_learns_that_the_changes_of_other_nodes_have_propagated() {
    for is_partitioned in [false, true] {
        let (mut net, [leader, one, other]) = cluster();
        if is_partitioned {
            net.unlink(leader, other);
            net.unlink(one, other);
        }
        put(&mut net, leader, 1);
        while is_partitioned && fresh(&net, other) > 0 {
            assert!(!has_propagated(&net, one));
            net.pass(40);
        }
        net.pass(800);
        assert!(has_propagated(&net, one), "{is_partitioned}");
    }
}

#[test]
fn stopping_node_acknowledges_a_change_only_after_the_other_nodes_have_it() {
    let (mut net, [leader, _, other]) = cluster();
    net.held_up = Some(other);
    let row = RowKey {
        kind: 7,
        key: Bytes::new(),
    };
    net.transact_in(ShardId::DEFINITIONS, leader, 1, Write::Delete { row });
    net.input(leader, Input::Stop);
    assert_eq!(net.committed(leader), []);
    net.release_held();
    net.pass(400);
    assert_eq!(net.committed(leader), [1]);
}

/// A new leader does not know which leases its predecessor has granted.
#[test]
fn new_leader_waits_until_its_predecessors_leases_have_expired() {
    let (mut net, [leader, one, other]) = cluster();
    net.unlink(one, other);
    // Only the old leader knows that the other node has a lease.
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

#[test]
fn new_leader_responds_to_a_request_from_before_its_first_commit() {
    let (mut net, [leader, one, other]) = cluster();
    net.stalled = Some(one);
    let to = founding(ShardId::DEFINITIONS, net.id(one));
    net.transfer(ShardId::DEFINITIONS, leader, to);
    net.crash(leader);
    // The remaining voter can vote, but does not get the new leader's first entry.
    (net.stalled, net.held_up) = (None, Some(other));
    net.pass(400);
    let replica = &net.lane(one).shards.rows[0];
    assert!(replica.consensus().leader_term().is_some() && replica.serving_term().is_none());
    assert!(fresh(&net, other) <= 600);
    // No time passes, so no further request is due.
    net.release_held();
    assert!(fresh(&net, other) > 800, "{}", fresh(&net, other));
}

/// The leader of a queue shard cannot hear the leader of shard 0, and gets batches that need newer
/// definitions.
#[test]
fn queue_shard_stores_batches_while_its_link_to_shard_0_is_broken() {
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
        net.drop_silently(from, to);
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

/// Without a relay, the leader of a queue shard cannot get the definitions. It transfers its
/// leadership before it refuses a batch, and does not get it back.
#[test]
fn node_that_lacks_definitions_loses_its_leadership() {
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
        net.drop_silently(from, to);
    }
    put(&mut net, other, 1);
    net.propose_to(shard, other, 1, &[1]);
    net.pass(3_500);
    assert_eq!(net.done(other), [(1, Outcome::Stored)]);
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

/// A leader that waited for a successor here would never refuse the batch, and neither would the
/// following leaders.
#[test]
fn batch_is_refused_if_no_voter_has_its_definitions() {
    let shard = ShardId(1);
    for has_current_voter in [false, true] {
        let mut net = Net::founded_by(Vec::from_iter((1..=5).map(NodeId)), 5, 1);
        for a in 0..5 {
            (0..a).for_each(|b| net.link(a, b));
        }
        net.pass(5_000);
        let [definitions_leader, sender, leader, follower, spare] = [0, 1, 2, 3, 4];
        for (shard, to) in [(ShardId::DEFINITIONS, definitions_leader), (shard, leader)] {
            let to = founding(shard, net.id(to));
            (0..5).for_each(|at| net.transfer(shard, at, to));
        }
        net.pass(1_000);
        for at in [definitions_leader, sender, spare] {
            remove_from(shard, &mut net, leader, at);
        }
        let unlogged = ShardId::queues_of(net.id(leader));
        for shard in [shard, unlogged] {
            net.propose_to(shard, sender, 0, &[0]);
            net.pass(1_000);
            assert_eq!(net.done(sender), [(0, Outcome::Stored)]);
        }

        net.relays = false;
        net.drop_silently(definitions_leader, leader);
        if !has_current_voter {
            net.drop_silently(definitions_leader, follower);
        }
        put(&mut net, sender, 1);
        net.propose_to(shard, sender, 1, &[1]);
        // The leader also lacks the definitions for a batch to one of its existing queues.
        net.propose_to(unlogged, sender, 2, &[0]);
        net.pass(3_500);
        let outcome = match has_current_voter {
            true => Outcome::Stored,
            false => Outcome::Refused,
        };
        let mut done = net.done(sender);
        done.sort_by_key(|it| it.0);
        assert_eq!(done, [(1, outcome), (2, Outcome::Stored)]);
        let has_resigned = net.lane(leader).shards.led_term(shard).is_none();
        assert_eq!(has_resigned, has_current_voter);
    }
}

#[test]
fn partitioned_leader_loses_its_definitions_lease() {
    let (mut net, [leader, one, other]) = cluster();
    net.unlink(leader, one);
    net.unlink(leader, other);
    net.pass(2_000);
    assert_eq!(fresh(&net, leader), 0);
    // The other two nodes have elected a new leader.
    assert!(fresh(&net, one) > 600 && fresh(&net, other) > 600);
}

#[test]
fn response_waits_for_a_node_without_a_direct_link() {
    let (mut net, [leader, one, other]) = cluster();
    put(&mut net, one, 1);
    assert_eq!(net.committed(one), [1]);
    net.drop_silently(one, other);
    net.drop_silently(other, one);
    put(&mut net, one, 2);
    assert_eq!(net.committed(one), [], "the other one may not have it");
    net.pass(400);
    assert_eq!(net.committed(one), [2], "the leader knows that it has");
    net.pass(2_000);
    put(&mut net, one, 3);
    assert_eq!(net.committed(one), [3], "it now responds through a relay");
    // A partitioned node may route with its old definitions for one second.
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

/// Unlogged rows also use a relay, and the response waits for them to arrive.
#[test]
fn unlogged_rows_are_relayed_around_a_broken_link() {
    let (_, [leader, one, other]) = cluster();
    for (from, to) in [(one, other), (one, leader), (leader, one)] {
        let (mut net, _) = cluster();
        // Leases are tracked only once the definitions have a version.
        put(&mut net, one, 0);
        net.pass(400);
        net.committed(one);
        net.drop_silently(from, to);
        net.drop_silently(to, from);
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
fn suspended_node_must_renew_its_leases() {
    let (mut net, [leader, one, _]) = cluster();
    let leads = |net: &Net| {
        let lease = net.lane(leader).shards.rows[0].consensus().lease_until();
        lease > net.now.mono
    };
    net.lost = 100;
    assert!(leads(&net) && fresh(&net, leader) > 600 && fresh(&net, one) > 600);
    for at in [leader, one] {
        net.nodes[at].lane.as_mut().expect("started").note_suspend();
    }
    net.pass(10);
    assert!(!leads(&net));
    assert_eq!((fresh(&net, leader), fresh(&net, one)), (0, 0));
    net.lost = 0;
    net.pass(400);
    assert!(leads(&net) && fresh(&net, leader) > 600 && fresh(&net, one) > 600);
}

/// The leader removes the replica of shard 0 that a node has.
fn remove(net: &mut Net, leader: usize, at: usize) {
    remove_from(ShardId::DEFINITIONS, net, leader, at);
}

fn remove_from(shard: ShardId, net: &mut Net, leader: usize, at: usize) {
    let members = net.lane(leader).status(shard).expect("hosted").members;
    let id = net.id(at);
    let voter = members.voters.iter().find(|it| it.node() == id);
    let changes = vec![MemberChange::Remove(*voter.expect("a voter"))];
    let inputs = &mut net.nodes[leader].inputs;
    inputs.push_back(Input::ChangeMembers { shard, changes });
    net.pass(120);
    let members = net.lane(leader).status(shard).expect("hosted").members;
    assert!(members.voters.iter().all(|it| it.node() != id));
}

#[test]
fn last_node_waits_for_the_lease_of_a_removed_member() {
    let (mut net, [leader, one, other]) = cluster();
    put(&mut net, leader, 1);
    net.pass(400);
    assert_eq!(net.committed(leader), [1]);
    net.unlink(leader, other);
    net.unlink(one, other);
    put(&mut net, leader, 2);
    remove(&mut net, leader, other);
    remove(&mut net, leader, one);
    assert!(fresh(&net, other) > 0);
    while fresh(&net, other) > 0 {
        assert_eq!(net.committed(leader), [], "it may route without the row");
        net.pass(40);
    }
    net.pass(2_000);
    assert_eq!(net.committed(leader), [2]);
}

/// The leader's last report to the slow node is from a time when the removed member had no lease.
#[test]
fn node_that_applies_a_change_and_a_removal_in_one_step_waits_for_the_removed_member() {
    let mut net = Net::founded_by((1..=5).map(NodeId).collect(), 5, 1);
    (0..5).for_each(|a| (0..a).for_each(|b| net.link(a, b)));
    net.pass(5_000);
    let leads = |at: &usize| net.lane(*at).shards.rows[0].serving_term().is_some();
    let leader = (0..5).find(leads).expect("a leader is elected");
    let (slow, removed) = ((leader + 1) % 5, (leader + 2) % 5);
    let others = || (0..5).filter(|at| *at != removed);
    net.relays = false;
    put(&mut net, slow, 1);
    net.pass(400);
    assert_eq!(net.committed(slow), [1]);
    others().for_each(|at| net.unlink(at, removed));
    net.pass(1_400);

    net.stalled = Some(leader);
    put(&mut net, slow, 2);
    let transaction = std::mem::take(&mut net.nodes[leader].inputs);
    net.stalled = Some(slow);
    others().for_each(|at| net.link(at, removed));
    while fresh(&net, removed) == 0 {
        net.pass(40);
    }
    others().for_each(|at| net.unlink(at, removed));
    net.nodes[leader].inputs = transaction;
    remove(&mut net, leader, removed);

    // No newer report arrives before the entries are applied.
    net.drop_silently(leader, slow);
    net.stalled = None;
    assert!(fresh(&net, removed) > 200);
    while fresh(&net, removed) > 0 {
        assert_eq!(net.committed(slow), [], "it may route without the row");
        net.pass(40);
    }
    net.pass(1_000);
    assert_eq!(net.committed(slow), [2]);
}

#[test]
fn last_node_of_a_shrunk_cluster_responds_immediately() {
    let (mut net, [leader, one, other]) = cluster();
    put(&mut net, leader, 1);
    assert_eq!(net.committed(leader), [1]);
    for at in [one, other] {
        remove(&mut net, leader, at);
    }
    net.crash(one);
    net.crash(other);
    net.pass(10_000);
    for ticket in 2..6 {
        put(&mut net, leader, ticket);
        assert_eq!(net.committed(leader), [ticket]);
    }
}

/// Responses wait only for members, so a joining node would route without acknowledged changes.
#[test]
fn node_that_is_not_a_member_yet_gets_no_lease() {
    let mut net = Net::founded_by(vec![NodeId(1), NodeId(2)], 3, 1);
    for (a, b) in [(0, 1), (0, 2), (1, 2)] {
        net.link(a, b);
    }
    net.pass(5_000);
    let leads = |at: &usize| net.lane(*at).shards.rows[0].serving_term().is_some();
    let leader = (0..2).find(leads).expect("a leader is elected");
    let (joiner, stamp) = (net.id(2), net.now.mono.0);
    let lane = net.nodes[leader].lane.as_mut().expect("started");
    let version = lane.shards.rows[0].machine().version();
    lane.definitions_lease
        .receive_request(joiner, stamp, version);
    net.pass(200);
    let holders = Vec::from_iter(net.lane(leader).definitions_lease.others());
    assert_eq!(holders, [net.id(1 - leader)]);
    assert_eq!(fresh(&net, 2), 0);
}

#[test]
fn transaction_that_a_relay_has_lost_is_resent_when_the_relay_ends() {
    let (mut net, [leader, one, _]) = cluster();
    net.drop_silently(leader, one);
    net.drop_silently(one, leader);
    net.pass(2_000);
    put(&mut net, one, 1);
    assert_eq!(net.committed(one), [1]);
    // The relay stays in use during the probation of the link.
    net.link(leader, one);
    net.relays = false;
    let version = |net: &Net| net.lane(leader).shards.rows[0].machine().version();
    let before = version(&net);
    put(&mut net, one, 2);
    assert_eq!(version(&net), before, "the relay has lost it");
    net.relays = true;
    net.pass(net.lane(one).shards.options.resend_after_millis * 3 / 4);
    assert_eq!(net.committed(one), [2]);
}
