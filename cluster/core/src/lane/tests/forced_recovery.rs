//! Tests the forced recovery of shards whose majority is permanently lost.

use bytes::Bytes;

use super::remote_queues::{Net, key};
use crate::batch::Outcome;
use crate::consensus::MemberChange;
use crate::ids::{NodeId, ReplicaId, ShardId};
use crate::inbox::{Input, Recovery};
use crate::members::Replicas;
use crate::members::recovery::{Diagnosis, diagnose};
use crate::rows::{Version, Write};

const ROWS: ShardId = ShardId::DEFINITIONS;
const SHARD: ShardId = ShardId(1);

fn stored(ticket: u32) -> (u32, Outcome) {
    (ticket, Outcome::Stored)
}

pub(super) fn put(net: &mut Net, at: usize, number: u64) {
    let (row, value) = (key(number), Bytes::from_static(b"row"));
    net.transact_in(ROWS, at, number as u32, Write::Put { row, value });
    net.pass(400);
}

fn recover(net: &mut Net, at: usize, shard: ShardId) {
    let recovery = Recovery {
        shard,
        may_start_empty: false,
        writes: Vec::new(),
    };
    net.input(at, Input::Recover(recovery));
}

/// Changes the members of a shard, as placement would.
pub(super) fn change(net: &mut Net, (shard, at): (ShardId, usize), change: MemberChange) {
    let changes = vec![change];
    net.input(at, Input::ChangeMembers { shard, changes });
    net.pass(1_000);
}

/// A cluster of this many nodes. The first bootstraps it and leads the shard, and the next two are
/// voters.
pub(super) fn cluster(nodes: u64, shard: ShardId) -> Net {
    let mut net = Net::founded_by(vec![NodeId(1)], nodes, 1);
    let nodes = nodes as usize;
    for at in 0..nodes {
        (0..at).for_each(|other| net.link(at, other));
    }
    net.pass(1_000);
    for at in [1, 2] {
        let replica = ReplicaId::new(net.id(at), 100);
        net.input(at, Input::AddReplica { shard, replica });
        change(&mut net, (shard, 0), MemberChange::Learner(replica));
        change(&mut net, (shard, 0), MemberChange::Voter(replica));
    }
    net
}

/// Only the third voter of shard 0 survives, and the learner on a fourth node has one more row.
/// That node learns of its new replica only from the leader's Raft messages.
#[test]
fn learner_that_is_ahead_adopts_the_recovered_definitions() {
    for crashes in [false, true] {
        let mut net = cluster(4, ROWS);
        let (shard, replica) = (ROWS, ReplicaId::new(NodeId(4), 100));
        net.input(3, Input::AddReplica { shard, replica });
        change(&mut net, (ROWS, 0), MemberChange::Learner(replica));
        put(&mut net, 0, 1);
        (0..4).for_each(|at| net.unlink(at, 2));
        put(&mut net, 0, 2);
        assert_eq!(net.nodes[3].definitions.len(), 2);
        assert_eq!(net.nodes[2].definitions.len(), 1);

        net.crash(0);
        net.crash(1);
        net.pass(2_000);
        recover(&mut net, 2, shard);
        if crashes {
            // The old replica is removed, and no row names its successor.
            net.input(3, Input::RemoveReplica { shard, replica });
            net.pass(1_000);
            net.crash(3);
            net.start(3);
            net.input(3, Input::AddReplica { shard, replica });
        }
        net.link(2, 3);
        let after = ReplicaId::new(NodeId(4), 101);
        change(&mut net, (ROWS, 2), MemberChange::Learner(after));
        put(&mut net, 2, 3);
        let status = net.lane(3).status(ROWS).expect("hosted");
        assert_eq!(status.replica, Some(after));
        let known: Vec<_> = net.nodes[3].definitions.keys().cloned().collect();
        assert_eq!(known, [key(1), key(3)]);
        // The recovered definitions also survive a restart.
        net.crash(3);
        net.start(3);
        net.link(2, 3);
        put(&mut net, 2, 4);
        assert_eq!(net.nodes[3].definitions.len(), 3);
    }
}

#[test]
fn write_that_waits_for_a_recovery_does_not_reuse_a_lost_version() {
    let mut net = cluster(3, ROWS);
    put(&mut net, 2, 1);
    assert_eq!(net.answered(2), [Version(1)]);
    (0..2).for_each(|at| net.unlink(at, 2));
    put(&mut net, 0, 2);
    net.crash(0);
    net.crash(1);
    put(&mut net, 2, 3);
    net.pass(2_000);
    recover(&mut net, 2, ROWS);
    net.pass(20_000);
    assert_eq!(net.answered(2), [Version((1 << 32) + 2)]);
    net.crash(2);
    net.start(2);
    assert_eq!(net.nodes[2].restored(), Some(Version((1 << 32) + 2)));
}

/// Crashes all other nodes and recovers the shard. Asserts that the replica is the leader and the
/// only member, also after a restart.
fn assert_recovers_alone(net: &mut Net, at: usize, shard: ShardId) {
    let others = (0..net.nodes.len()).filter(|other| *other != at);
    others.for_each(|other| net.crash(other));
    net.pass(5_000);
    recover(net, at, shard);
    for when in ["recovered", "restarted"] {
        net.pass(100);
        let status = net.lane(at).status(shard).expect("hosted");
        let is_alone = status.replica.is_some_and(|id| status.members.is_only(id));
        let leads = status.leader.is_some_and(|(_, node)| node == net.id(at));
        assert!(is_alone && leads, "{when}: {status:?}");
        net.crash(at);
        net.start(at);
    }
}

/// A cluster of three voters and a learner, and the replicas of its nodes.
fn with_learner(shard: ShardId) -> (Net, [ReplicaId; 4]) {
    let mut net = cluster(4, shard);
    let replica = ReplicaId::new(NodeId(4), 100);
    net.input(3, Input::AddReplica { shard, replica });
    change(&mut net, (shard, 0), MemberChange::Learner(replica));
    let replica = |at| net.lane(at).status(shard).and_then(|it| it.replica);
    let replicas = [0, 1, 2, 3].map(|at| replica(at).expect("hosted"));
    (net, replicas)
}

#[test]
fn empty_replica_is_not_recovered() {
    let (shard, mut net) = (SHARD, cluster(4, SHARD));
    let replica = ReplicaId::new(NodeId(4), 100);
    net.input(3, Input::AddReplica { shard, replica });
    (0..3).for_each(|at| net.crash(at));
    net.pass(5_000);
    recover(&mut net, 3, shard);
    let status = net.lane(3).status(shard).expect("hosted");
    assert!(status.members.voters.is_empty(), "{status:?}");
}

#[test]
fn a_learner_can_be_recovered() {
    for shard in [ROWS, SHARD] {
        assert_recovers_alone(&mut with_learner(shard).0, 3, shard);
    }
}

/// The last leader has entries that never reached a majority.
#[test]
fn recovery_succeeds_with_uncommitted_entries_and_membership_changes() {
    use MemberChange::{Remove, Voter};
    for (shard, case) in [ROWS, SHARD]
        .into_iter()
        .flat_map(|it| [it; 4].into_iter().zip(0..))
    {
        let (mut net, [first, _, third, fourth]) = with_learner(shard);
        (1..4).for_each(|at| net.drop_silently(0, at));
        let changes = match case {
            0 => Vec::new(),
            1 => vec![Voter(fourth)],
            2 => vec![Voter(fourth), Remove(third)],
            _ => vec![Remove(first)],
        };
        if !changes.is_empty() {
            net.input(0, Input::ChangeMembers { shard, changes });
        }
        put(&mut net, 0, 1);
        propose(&mut net, 0, 1);
        let status = net.lane(0).status(shard).expect("hosted");
        assert!(status.last.0 > status.applied.0, "{status:?}");
        assert_recovers_alone(&mut net, 0, shard);
    }
}

/// The old voters commit a joint configuration. It cannot be left, because the new voter has
/// crashed.
#[test]
fn recovery_succeeds_during_joint_consensus() {
    use MemberChange::{Remove, Voter};
    for shard in [ROWS, SHARD] {
        let (mut net, [_, second, third, fourth]) = with_learner(shard);
        net.crash(3);
        let changes = vec![Voter(fourth), Remove(second), Remove(third)];
        net.input(0, Input::ChangeMembers { shard, changes });
        let status = net.lane(0).status(shard).expect("hosted");
        assert!(!status.members.outgoing.is_empty(), "{status:?}");
        assert_recovers_alone(&mut net, 0, shard);
    }
}

#[test]
fn restored_definitions_report_the_version_of_their_last_delete() {
    let mut net = cluster(4, ROWS);
    put(&mut net, 0, 1);
    put(&mut net, 0, 2);
    net.transact_in(ROWS, 0, 3, Write::Delete { row: key(2) });
    net.pass(400);
    assert_eq!(net.nodes[3].restored(), Some(Version(0)));
    let (shard, replica) = (ROWS, ReplicaId::new(NodeId(4), 100));
    net.input(3, Input::AddReplica { shard, replica });
    change(&mut net, (ROWS, 0), MemberChange::Learner(replica));
    assert_eq!(net.nodes[3].restored(), Some(Version(3)), "by an install");
    net.crash(3);
    net.start(3);
    assert_eq!(net.nodes[3].restored(), Some(Version(3)), "by a start");
}

/// Proposes a batch, and returns all new outcomes at that node.
fn propose(net: &mut Net, at: usize, ticket: u32) -> Vec<(u32, Outcome)> {
    net.propose_to(SHARD, at, ticket, &[u64::from(ticket)]);
    net.pass(1_000);
    net.done(at)
}

/// Two voters lead in turn while the third is down, and are then lost. A node without a replica has
/// therefore seen terms that the survivor never reached. That node uses the shard `before` those
/// terms, `meanwhile`, or both.
fn find_recovered(before: bool, meanwhile: bool) -> Vec<(u32, Outcome)> {
    let (shard, mut net) = (SHARD, cluster(4, SHARD));
    if before {
        assert_eq!(propose(&mut net, 3, 0), [stored(0)]);
    }
    net.crash(2);
    for round in 0..6 {
        let (from, to) = (round % 2, (round + 1) % 2);
        let status = net.lane(from).status(shard).expect("hosted");
        let mut voters = status.members.voters.into_iter();
        let successor = voters.find(|it| it.node() == net.id(to));
        net.transfer(shard, from, successor.expect("a voter"));
        net.pass(1_000);
    }
    if meanwhile {
        assert_eq!(propose(&mut net, 3, 1), [stored(1)]);
    }
    net.crash(0);
    net.crash(1);
    net.start(2);
    net.link(2, 3);
    recover(&mut net, 2, shard);
    net.pass(2_000);
    let mut done = propose(&mut net, 3, 2);
    done.extend(propose(&mut net, 3, 3));
    done
}

#[test]
fn node_that_has_seen_later_terms_finds_the_recovered_leader() {
    assert_eq!(find_recovered(true, false), [stored(2), stored(3)]);
}

/// The recovered shard lacks a confirmed batch, so the origin's next number follows a gap.
#[test]
fn origin_continues_in_a_shard_that_has_lost_some_of_its_batches() {
    for before in [false, true] {
        assert_eq!(find_recovered(before, true), [stored(2), stored(3)]);
    }
}

/// The surviving voter has received outcomes, but not the entries that they belong to.
#[test]
fn recovered_replica_continues_its_own_origin() {
    for before in [false, true] {
        let (shard, mut net) = (SHARD, cluster(3, SHARD));
        if before {
            assert_eq!(propose(&mut net, 2, 0), [stored(0)]);
        }
        net.held_up = Some(2);
        assert_eq!(propose(&mut net, 2, 1), [stored(1)]);
        net.crash(0);
        net.crash(1);
        net.lose_held();
        net.pass(2_000);
        recover(&mut net, 2, shard);
        net.pass(1_000);
        let mut done = propose(&mut net, 2, 2);
        done.extend(propose(&mut net, 2, 3));
        assert_eq!(done, [stored(2), stored(3)]);
    }
}

fn values(net: &Net, at: usize) -> Vec<u64> {
    let mut values = net.lane(at).machine(SHARD).expect("hosted").values();
    values.sort_unstable();
    values
}

/// Takes one step towards an empty shard on this node.
fn start_empty(net: &mut Net, at: usize) {
    let (shard, replica) = (SHARD, ReplicaId::new(net.id(at), 200));
    net.input(at, Input::AddReplica { shard, replica });
    let recovery = Recovery {
        shard,
        may_start_empty: true,
        writes: Vec::new(),
    };
    net.input(at, Input::Recover(recovery));
    net.pass(200);
}

/// Each of three nodes has used the shard, and may have a batch in flight when it is emptied.
#[test]
fn an_emptied_shard_stores_every_unanswered_and_later_batch_once() {
    for in_flight in 0..8 {
        let mut net = cluster(6, SHARD);
        for at in 3..6 {
            assert_eq!(propose(&mut net, at, 1), [stored(1)]);
        }
        (0..3).for_each(|at| net.crash(at));
        let mut expected = Vec::new();
        for at in (3..6).filter(|at| (in_flight >> (at - 3)) & 1 == 1) {
            assert_eq!(propose(&mut net, at, 10 + at as u32), []);
            expected.push(10 + at as u64);
        }
        (0..3).for_each(|_| start_empty(&mut net, 3));
        for at in 3..6 {
            let done = propose(&mut net, at, 20 + at as u32);
            assert!(done.iter().all(|it| it.1 == Outcome::Stored), "{done:?}");
            expected.push(20 + at as u64);
        }
        assert_eq!(values(&net, 3), expected);

        net.crash(3);
        net.start(3);
        net.link(3, 4);
        let (shard, replica) = (SHARD, ReplicaId::new(net.id(4), 201));
        net.input(4, Input::AddReplica { shard, replica });
        change(&mut net, (shard, 3), MemberChange::Learner(replica));
        assert_eq!(
            values(&net, 4),
            expected,
            "after a restart, on a new replica"
        );
    }
}

#[test]
fn an_empty_start_survives_a_crash_between_its_steps() {
    let mut net = cluster(5, SHARD);
    assert_eq!(propose(&mut net, 4, 1), [stored(1)]);
    (0..3).for_each(|at| net.crash(at));
    start_empty(&mut net, 3);
    net.crash(3);
    net.start(3);
    net.link(3, 4);
    assert_eq!(propose(&mut net, 4, 2), [stored(2)]);
    assert_eq!(values(&net, 3), [2]);
}

#[test]
fn a_batch_in_flight_that_the_survivor_has_is_not_stored_again() {
    let mut net = cluster(4, SHARD);
    assert_eq!(propose(&mut net, 3, 1), [stored(1)]);
    net.relays = false;
    net.drop_silently(0, 3);
    assert_eq!(propose(&mut net, 3, 2), []);
    assert_eq!(values(&net, 2), [1, 2]);
    (0..2).for_each(|at| net.crash(at));
    net.pass(2_000);
    recover(&mut net, 2, SHARD);
    assert_eq!(propose(&mut net, 3, 3), [stored(2), stored(3)]);
    assert_eq!(values(&net, 2), [1, 2, 3]);
}

/// The recovered shard gives the log indexes of the lost openings to other entries.
#[test]
fn origins_lost_in_a_rollback_do_not_collide_with_new_ones() {
    for padding in 0..8 {
        let mut net = cluster(5, SHARD);
        net.held_up = Some(2);
        (0..padding).for_each(|_| drop(propose(&mut net, 0, 0)));
        for at in 2..5 {
            assert_eq!(propose(&mut net, at, 1), [stored(1)]);
        }
        (0..2).for_each(|at| net.crash(at));
        net.lose_held();
        (2..5).for_each(|at| assert_eq!(propose(&mut net, at, at as u32), []));
        recover(&mut net, 2, SHARD);
        for at in 2..5 {
            assert_eq!(propose(&mut net, at, 9), [stored(at as u32), stored(9)]);
        }
        assert_eq!(values(&net, 2), [2, 3, 4, 9, 9, 9]);
    }
}

#[test]
fn a_restarted_replica_knows_that_its_entries_are_committed() {
    let mut net = cluster(3, SHARD);
    assert_eq!(propose(&mut net, 0, 1), [stored(1)]);
    net.pass(1_000);
    (0..3).for_each(|at| net.crash(at));
    net.start(1);
    assert_eq!(values(&net, 1), [1]);
}

#[test]
fn need_for_a_recovery_is_diagnosed_from_the_reachable_replicas() {
    let (mut net, replicas) = with_learner(SHARD);
    (0..4).for_each(|at| net.unlink(at, 2));
    propose(&mut net, 0, 1);
    let statuses = [0, 1, 2, 3].map(|at| net.lane(at).status(SHARD).expect("hosted"));
    let [leader, voter, behind, learner] = &statuses;
    let (mut row, here) = (Replicas::default(), NodeId(3));
    assert_eq!(
        diagnose(&row, &[leader, behind], here),
        Diagnosis::Led(NodeId(1))
    );
    assert_eq!(diagnose(&row, &[voter, behind], here), Diagnosis::Electing);
    assert_eq!(diagnose(&row, &[leader], here), Diagnosis::Minority(leader));
    assert_eq!(
        diagnose(&row, &[behind, learner], here),
        Diagnosis::Minority(learner)
    );
    assert_eq!(diagnose(&row, &[], here), Diagnosis::Lost);
    (row.voters, row.abandoned) = (vec![replicas[2]], vec![replicas[3]]);
    let resumed = diagnose(&row, &[behind, learner], here);
    assert_eq!(resumed, Diagnosis::Minority(behind));
    row.to_delete.push(replicas[3]);
    assert_eq!(diagnose(&row, &[learner], here), Diagnosis::Lost);
}
