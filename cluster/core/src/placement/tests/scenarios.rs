//! Tests placement in specific scenarios, such as growing a cluster or losing a node.

use super::fake_cluster::{FakeCluster, NodeState, is_even};
use crate::ids::{NodeId, ShardId};
use crate::members::ReadReplicas;
use crate::placement::{
    Obstacle, Options, Shard, nodes_of_zone, quorum_risk, removal_risk, stop_risk,
};

const SHARDS: u32 = 24;

pub(super) fn cluster(nodes: usize) -> FakeCluster {
    let mut fake = FakeCluster::new(SHARDS, "a");
    for _ in 1..nodes {
        fake.add("a");
    }
    fake.settle();
    fake.check_converged();
    fake
}

fn zones(nodes_each: usize) -> FakeCluster {
    let mut fake = FakeCluster::new(SHARDS, "a");
    for at in 1..nodes_each * 3 {
        fake.add(["a", "b", "c"][at % 3]);
    }
    fake.settle();
    fake.check_converged();
    fake
}

fn check_sizes(fake: &FakeCluster) {
    for shard in &fake.cluster.shards {
        let members = &shard.members;
        let sizes = (members.voters.len(), members.all().count());
        let wanted = (fake.voters_wanted(shard.id), fake.copies_wanted(shard.id));
        assert_eq!(sizes, wanted, "shard {}", shard.id);
    }
}

/// Readiness waits for that size.
#[test]
fn every_shard_of_a_new_cluster_reaches_the_published_size() {
    for nodes in 1..=7 {
        let size = Options::default().shard_size(nodes);
        for Shard { id, members, .. } in &cluster(nodes).cluster.shards {
            assert!(
                members.all().count() >= size.replicas && members.voters.len() >= size.voters,
                "shard {id} of {nodes} nodes has {members:?}"
            );
        }
    }
}

#[test]
fn a_cluster_grows_from_one_node_to_twelve() {
    let mut fake = cluster(1);
    assert!(fake.plan().is_empty());
    for nodes in 2..=12 {
        fake.made = 0;
        fake.add("a");
        fake.settle();
        fake.check_converged();
        check_sizes(&fake);
        assert!(fake.plan().is_empty());
        assert!(is_even(&fake.copies()), "{:?}", fake.copies());
        if nodes > 2 {
            assert!(is_even(&fake.leaders()), "{:?}", fake.leaders());
        }
        if nodes > 3 {
            // Only the new node's share of the replicas moves, and the node gets a replica of shard
            // 0.
            let share = SHARDS as usize * 3 / nodes;
            assert_eq!(fake.made, share + 1, "{nodes} nodes");
        }
    }
}

#[test]
fn two_nodes_have_one_voter_and_one_learner_per_shard() {
    let fake = cluster(2);
    for shard in &fake.cluster.shards {
        assert_eq!(shard.members.voters.len(), 1);
        assert_eq!(shard.members.learners.len(), 1);
    }
}

#[test]
fn every_node_has_the_definitions_and_five_vote() {
    let fake = zones(4);
    let members = &fake.cluster.shards[0].members;
    assert_eq!((members.voters.len(), members.learners.len()), (5, 7));
    assert_eq!(fake.zones(&fake.cluster.shards[0]), (3, 2));
}

#[test]
fn three_zones_have_a_voter_each() {
    let fake = zones(4);
    for shard in &fake.cluster.shards[1..] {
        assert_eq!(fake.zones(shard), (3, 1), "shard {}", shard.id);
    }
    assert!(is_even(&fake.copies()), "{:?}", fake.copies());
    assert!(is_even(&fake.leaders()), "{:?}", fake.leaders());
    for zone in ["a", "b", "c"] {
        let lost = nodes_of_zone(&fake.cluster, zone);
        assert_eq!(lost.len(), 4);
        assert_eq!(quorum_risk(&fake.cluster, &lost), []);
    }
}

#[test]
fn zone_with_one_node_gets_a_replica_of_every_shard() {
    let mut fake = cluster(4);
    fake.add("b");
    fake.settle();
    fake.check_converged();
    for shard in &fake.cluster.shards[1..] {
        assert_eq!(fake.zones(shard), (2, 2), "shard {}", shard.id);
    }
    assert_eq!(fake.copies(), [12, 12, 12, 12, 24]);
}

#[test]
fn after_a_zone_is_added_each_voter_of_a_shard_is_in_its_own_zone() {
    let mut fake = zones(2);
    fake.add("d");
    fake.settle();
    fake.check_converged();
    assert!(is_even(&fake.copies()), "{:?}", fake.copies());
    for shard in &fake.cluster.shards[1..] {
        assert_eq!(fake.zones(shard), (3, 1), "shard {}", shard.id);
    }
}

#[test]
fn draining_node_leads_no_shard_and_keeps_its_replicas() {
    let mut fake = cluster(4);
    let copies = fake.copies();
    fake.made = 0;
    fake.set(NodeId(2), NodeState::Draining);
    fake.settle();
    fake.check_converged();
    let leaders = fake.leaders();
    assert_eq!(leaders[1], 0);
    let others = [leaders[0], leaders[2], leaders[3]];
    assert!(is_even(&others), "{others:?}");
    assert_eq!((fake.copies(), fake.made), (copies, 0));
    fake.set(NodeId(2), NodeState::Active);
    fake.settle();
    assert!(is_even(&fake.leaders()), "{:?}", fake.leaders());
    assert_eq!(fake.made, 0);
}

#[test]
fn sole_voter_transfers_its_shards_when_it_drains() {
    let mut fake = cluster(2);
    fake.set(NodeId(1), NodeState::Draining);
    fake.settle();
    fake.check_converged();
    check_sizes(&fake);
    assert_eq!(fake.leaders(), [0, SHARDS as usize + 1]);
    fake.set(NodeId(1), NodeState::Active);
    assert!(fake.plan().is_empty(), "and stays there");
}

#[test]
fn draining_the_only_node_changes_nothing() {
    let mut fake = cluster(1);
    fake.set(NodeId(1), NodeState::Draining);
    assert!(fake.plan().is_empty());
}

#[test]
fn removed_node_loses_all_its_replicas() {
    for nodes in [12, 5, 4, 3, 2] {
        let mut fake = cluster(nodes);
        fake.made = 0;
        let had = fake.copies()[0];
        fake.set(NodeId(1), NodeState::Leaving);
        assert_eq!(shards_losing_quorum_of(&fake, 1), []);
        fake.settle();
        fake.check_converged();
        check_sizes(&fake);
        assert_eq!(fake.cluster.nodes.len(), nodes - 1);
        assert!(is_even(&fake.copies()), "{:?}", fake.copies());
        let moved = if nodes > 3 { had } else { 0 };
        assert_eq!(fake.made, moved, "{nodes} nodes");
    }
}

fn shards_losing_quorum_of(fake: &FakeCluster, node: u64) -> Vec<ShardId> {
    let risk = removal_risk(&fake.cluster, &fake.options, fake.now, &[NodeId(node)]);
    risk.unwrap_or_default().shards
}

#[test]
fn the_last_node_cannot_be_removed() {
    let mut fake = cluster(1);
    let all: Vec<_> = (0..=SHARDS).map(ShardId).collect();
    assert_eq!(shards_losing_quorum_of(&fake, 1), all);
    fake.set(NodeId(1), NodeState::Leaving);
    let plan = fake.plan();
    assert!(plan.is_empty());
    let held = (ShardId(3), Obstacle::NoRoom(NodeId(1)));
    assert!(plan.blocked.contains(&held), "{:?}", plan.blocked);
}

#[test]
fn brief_outage_moves_no_replicas() {
    let mut fake = cluster(4);
    fake.made = 0;
    fake.kill(NodeId(3));
    fake.settle();
    assert_eq!(fake.made, 0);
    fake.revive(NodeId(3));
    fake.settle();
    fake.check_converged();
    assert_eq!(fake.made, 0);
    assert!(is_even(&fake.leaders()), "{:?}", fake.leaders());
}

#[test]
fn long_outage_replaces_the_nodes_replicas_and_its_return_rebalances() {
    let mut fake = cluster(5);
    let had = fake.copies()[2];
    fake.made = 0;
    fake.kill(NodeId(3));
    fake.wait_out_the_delay();
    fake.settle();
    assert_eq!(fake.copies()[2], 0);
    assert!(fake.made <= had + 3, "{} copies for {had}", fake.made);
    for shard in &fake.cluster.shards[1..] {
        assert!(
            shard
                .members
                .voters
                .iter()
                .all(|id| fake.is_alive(id.node()))
        );
    }
    // Shard 0 keeps five voters, because the four live ones can still lose one more.
    assert_eq!(fake.cluster.shards[0].members.voters.len(), 5);
    fake.revive(NodeId(3));
    fake.settle();
    fake.check_converged();
    check_sizes(&fake);
    assert!(is_even(&fake.copies()), "{:?}", fake.copies());
}

#[test]
fn dead_node_keeps_its_replicas_if_no_node_can_replace_it() {
    let mut fake = cluster(3);
    fake.kill(NodeId(2));
    fake.wait_out_the_delay();
    fake.settle();
    check_sizes(&fake);
    assert_eq!(fake.copies(), [SHARDS as usize; 3]);
    // After the operator removes the dead node, each shard has one voter and one learner.
    fake.set(NodeId(2), NodeState::Leaving);
    fake.settle();
    fake.check_converged();
    check_sizes(&fake);
}

#[test]
fn definitions_lose_dead_voters_when_that_makes_them_safer() {
    let mut fake = cluster(5);
    fake.kill(NodeId(4));
    fake.kill(NodeId(5));
    fake.wait_out_the_delay();
    fake.settle();
    let members = &fake.cluster.shards[0].members;
    let voters: Vec<_> = members.voters.iter().map(|id| id.node().0).collect();
    assert_eq!((voters, members.learners.len()), (vec![1, 2, 3], 2));
    fake.revive(NodeId(4));
    fake.revive(NodeId(5));
    fake.settle();
    check_sizes(&fake);
}

/// Seven nodes, of which these are dead and two others cannot leave yet.
fn with_two_blocked_removals(dead: &[NodeId]) -> FakeCluster {
    let mut fake = cluster(7);
    dead.iter().for_each(|node| fake.kill(*node));
    fake.wait_out_the_delay();
    fake.set(NodeId(4), NodeState::Leaving);
    fake.set(NodeId(5), NodeState::Leaving);
    fake.settle();
    assert_eq!(fake.cluster.shards[0].members.voters.len(), 5);
    fake
}

/// Revives the dead nodes, and asserts that the two leaving nodes are then removed.
fn assert_removals_finish(mut fake: FakeCluster, dead: &[NodeId]) {
    dead.iter().for_each(|node| fake.revive(*node));
    fake.settle();
    fake.check_converged();
    check_sizes(&fake);
    assert_eq!(fake.cluster.nodes.len(), 5);
}

#[test]
fn removal_waits_for_a_replacement_instead_of_reducing_the_voters() {
    let dead = [NodeId(7)];
    let fake = with_two_blocked_removals(&dead);
    let held = fake.plan().blocked;
    let waits = |node| held.contains(&(ShardId::DEFINITIONS, Obstacle::NoRoom(NodeId(node))));
    assert!(waits(4) || waits(5), "{held:?}");
    assert_removals_finish(fake, &dead);
}

/// A leaving node may be needed by a shard that has no leader.
#[test]
fn a_removal_waits_while_shards_have_no_leader() {
    let dead = [6, 7].map(NodeId);
    let fake = with_two_blocked_removals(&dead);
    let held = fake.plan().blocked;
    let unled = |hold: &Obstacle| matches!(hold, Obstacle::NoMajority { .. });
    assert!(held.iter().any(|(_, hold)| unled(hold)), "{held:?}");
    for leaving in [4, 5].map(NodeId) {
        assert!(
            fake.takes_part(leaving).1,
            "{leaving} keeps the definitions"
        );
    }
    assert_removals_finish(fake, &dead);
}

#[test]
fn shard_without_a_majority_is_reported_and_not_changed() {
    let mut fake = cluster(4);
    fake.kill(NodeId(1));
    let risky = quorum_risk(&fake.cluster, &[NodeId(2)]);
    assert!(!risky.is_empty());
    assert_eq!(stop_risk(&fake.cluster, NodeId(2)).unwrap().shards, risky);
    fake.kill(NodeId(2));
    // Shards that have already lost their majority are not at risk, but they still need their
    // remaining voters.
    let risk = quorum_risk(&fake.cluster, &[NodeId(3)]);
    let needs = stop_risk(&fake.cluster, NodeId(3)).unwrap().shards;
    assert!(risky.iter().all(|shard| !risk.contains(shard)));
    assert!(risky.iter().any(|shard| needs.contains(shard)));
    assert!(risk.iter().all(|shard| needs.contains(shard)));
    fake.wait_out_the_delay();
    fake.settle();
    let plan = fake.plan();
    assert!(plan.is_empty(), "{plan:#?}");
    let held: Vec<_> = plan.blocked.iter().map(|(shard, _)| *shard).collect();
    assert_eq!(held, risky);
    assert_eq!(
        plan.blocked[0].1,
        Obstacle::NoMajority {
            alive: 1,
            voters: 3
        }
    );
    let broken = shards_losing_quorum_of(&fake, 1);
    assert_eq!(broken, risky, "removing it would not help them");
}

#[test]
fn lost_zone_is_replaced_and_gets_replicas_again_when_it_returns() {
    let mut fake = zones(4);
    let lost = nodes_of_zone(&fake.cluster, "b");
    lost.iter().for_each(|node| fake.kill(*node));
    fake.settle();
    assert!(
        fake.cluster
            .shards
            .iter()
            .all(|shard| shard.leader.is_some())
    );
    fake.wait_out_the_delay();
    fake.settle();
    for shard in &fake.cluster.shards {
        let voters = &shard.members.voters;
        assert!(voters.iter().all(|id| fake.is_alive(id.node())));
    }
    lost.iter().for_each(|node| fake.revive(*node));
    fake.settle();
    fake.check_converged();
    for shard in &fake.cluster.shards[1..] {
        assert_eq!(fake.zones(shard), (3, 1), "shard {}", shard.id);
    }
    assert!(is_even(&fake.copies()), "{:?}", fake.copies());
}

#[test]
fn large_shards_are_spread_evenly_over_the_nodes() {
    let mut fake = FakeCluster::new(SHARDS, "a");
    for _ in 1..5 {
        fake.add("a");
    }
    fake.settle();
    for shard in fake.cluster.shards.clone() {
        let on_first = shard.members.on(NodeId(1)).is_some();
        fake.weigh(shard.id, if on_first { 10_000 } else { 100 });
    }
    let before = fake.weights();
    fake.settle();
    fake.check_converged();
    let after = fake.weights();
    let apart = |weights: &[usize]| weights.iter().max().unwrap() - weights.iter().min().unwrap();
    let mean = after.iter().sum::<usize>() / after.len();
    assert!(
        apart(&before) * 2 > mean && apart(&after) * 100 <= mean * 20,
        "{before:?} {after:?}"
    );
    assert!(is_even(&fake.copies()), "{:?}", fake.copies());
}

#[test]
fn each_replication_factor_gives_an_odd_number_of_voters() {
    for (replication, voters, copies) in [(1, 1, 1), (2, 1, 2), (4, 3, 4), (5, 5, 5), (0, 1, 1)] {
        let mut fake = FakeCluster::new(SHARDS, "a");
        fake.options = Options {
            replication,
            ..fake.options
        };
        for _ in 1..6 {
            fake.add("a");
        }
        fake.settle();
        let members = &fake.cluster.shards[7].members;
        let sizes = (members.voters.len(), members.all().count());
        assert_eq!(sizes, (voters, copies), "factor {replication}");
        assert!(is_even(&fake.copies()), "{:?}", fake.copies());
        assert!(fake.plan().is_empty());
    }
}

#[test]
fn empty_shards_are_exempt_from_the_limit_on_concurrent_copies() {
    let mut fake = FakeCluster::new(SHARDS, "a");
    fake.add("a");
    fake.add("a");
    let copied = |fake: &FakeCluster| {
        let changes = fake.plan().changes;
        let queues = changes.iter().filter(|it| it.shard != ShardId::DEFINITIONS);
        queues.count()
    };
    // New nodes get shard 0 first.
    while copied(&fake) == 0 {
        assert!(fake.turn());
    }
    assert!(copied(&fake) <= fake.options.copying_max);
    fake.empty_logs();
    assert!(copied(&fake) > fake.options.copying_max);
}

#[test]
fn layout_reports_its_reasons_and_its_postponed_changes() {
    let mut fake = cluster(4);
    fake.set(NodeId(1), NodeState::Leaving);
    let plan = fake.plan();
    assert!(!plan.changes.is_empty() && plan.waiting > 0);
    for change in &plan.changes {
        assert_eq!(change.reason.to_string(), "node 1 is being removed");
        let wanted = &change.wanted;
        let learns = wanted.learners.contains(&NodeId(1));
        assert!(!wanted.voters.contains(&NodeId(1)));
        assert!(!learns || change.shard == ShardId::DEFINITIONS);
    }
    assert!(fake.plan().moves.len() > fake.options.copying_max);
}

#[test]
fn leaving_node_loses_shard_0_last() {
    let mut fake = cluster(4);
    fake.set(NodeId(1), NodeState::Leaving);
    while fake.turn() {
        let has = |shard: &Shard| shard.members.on(NodeId(1)).is_some();
        let (definitions, queues) = fake.cluster.shards.split_at(1);
        assert!(has(&definitions[0]) || !queues.iter().any(has));
    }
    fake.check_converged();
    check_sizes(&fake);
    assert_eq!(fake.cluster.nodes.len(), 3);
}

#[test]
fn leaving_node_keeps_shard_0_during_a_brief_outage() {
    let mut fake = cluster(4);
    fake.set(NodeId(1), NodeState::Leaving);
    fake.kill(NodeId(1));
    for _ in 0..50 {
        fake.turn();
        let has = |shard: &Shard| shard.members.on(NodeId(1)).is_some();
        let (definitions, queues) = fake.cluster.shards.split_at(1);
        assert!(has(&definitions[0]) || !queues.iter().any(has));
    }
    fake.revive(NodeId(1));
    fake.settle();
    fake.check_converged();
    assert_eq!(fake.cluster.nodes.len(), 3);
}

/// Seed 75 of the cluster simulator: the row had already moved a shard, but its members had not
/// changed yet, and its leader's report was briefly missing.
#[test]
fn leaving_node_keeps_shard_0_while_a_leaders_report_is_missing() {
    let mut fake = cluster(4);
    fake.set(NodeId(1), NodeState::Leaving);
    for turn in 0..1_000 {
        fake.hide_reports(NodeId(1), turn % 10 != 0);
        fake.turn();
        let (queues, definitions) = fake.takes_part(NodeId(1));
        assert!(definitions || !queues, "turn {turn}");
    }
    fake.settle();
    fake.check_converged();
    assert_eq!(fake.cluster.nodes.len(), 3);
}

#[test]
fn move_to_a_node_that_stays_down_is_abandoned() {
    let mut fake = cluster(4);
    fake.set(NodeId(1), NodeState::Leaving);
    fake.turn();
    let busy = fake.cluster.shards.iter().filter(|shard| shard.is_busy);
    let (busy, to): (Vec<_>, Vec<_>) = busy
        .map(|shard| (shard.id, shard.wanted.voters.clone()))
        .unzip();
    assert!(!busy.is_empty() && to.iter().all(|to| to.contains(&NodeId(4))));
    fake.kill(NodeId(4));
    fake.wait_out_the_delay();
    fake.set(NodeId(1), NodeState::Active);
    fake.settle();
    fake.check_converged();
    for id in busy {
        let shard = fake.cluster.shards.iter().find(|shard| shard.id == id);
        let voters = &shard.expect("it is there").members.voters;
        let nodes: Vec<u64> = voters.iter().map(|it| it.node().0).collect();
        assert_eq!(nodes, [1, 2, 3], "shard {id}");
    }
}

#[test]
fn read_replicas_are_learners_that_survive_a_node_removal_and_end_with_their_row() {
    let mut fake = zones(3);
    let readers = |count, per_zone| ReadReplicas { count, per_zone };
    let wanted = [readers(2, false), readers(0, true), readers(500, false)];
    fake.request_readers(&Vec::from_iter((1..).map(ShardId).zip(wanted)));
    let sizes = |fake: &FakeCluster| {
        let rows = (1..=4).map(|shard| fake.row(ShardId(shard)));
        Vec::from_iter(rows.map(|row| (row.voters.len(), row.learners.len())))
    };
    fake.settle();
    assert_eq!(sizes(&fake), [(3, 2), (3, 3), (3, 6), (3, 0)]);
    let zone = |node: NodeId| {
        fake.cluster
            .nodes
            .iter()
            .find(|it| it.id == node)
            .map(|it| &it.zone)
    };
    let learners = fake.row(ShardId(2)).learners.iter();
    let zones = std::collections::BTreeSet::from_iter(learners.map(|it| zone(it.node())));
    assert_eq!(zones.len(), 3);

    fake.set(fake.row(ShardId(1)).learners[0].node(), NodeState::Removed);
    fake.settle();
    assert_eq!(sizes(&fake), [(3, 2), (3, 3), (3, 5), (3, 0)]);
    assert!(fake.plan().is_empty());

    fake.request_readers(&[]);
    fake.settle();
    fake.check_converged();
    check_sizes(&fake);
}
