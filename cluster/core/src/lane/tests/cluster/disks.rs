//! Clusters with backlogs, and disks that are full or slow.

use super::*;
use crate::inbox::Recovery;
use crate::lane::ShardHealth;
use crate::lane::rebuild::Rebuild;
use crate::lane::tests::double::SHARE;
use crate::members::recovery::{Diagnosis, diagnose};
use crate::members::{CLUSTER_VERSION, fixtures};

const SHARD: ShardId = ShardId(1);
const BODY_BYTES: u32 = 2_000;

pub(super) fn three() -> (Cluster, [usize; 3]) {
    nodes()
}

/// A cluster of the current version, with the leader of [`SHARD`] and then its followers.
fn nodes<const N: usize>() -> (Cluster, [usize; N]) {
    let mut cluster = Cluster::new(1, N as u64);
    cluster.nodes[0].inputs.push_back(Input::Transact {
        shard: ShardId::DEFINITIONS,
        transaction: fixtures::bootstrap_rows(CLUSTER_VERSION, SHARDS),
        wait: WaitFor::Nothing,
    });
    cluster.run(4_000);
    let first = leader(&cluster);
    (cluster, std::array::from_fn(|next| (first + next) % N))
}

fn leader(cluster: &Cluster) -> usize {
    let leads = |node: &Node| node.lane.as_ref()?.machine(SHARD).map(|it| it.leads);
    cluster
        .nodes
        .iter()
        .position(|node| leads(node) == Some(true))
        .expect("a leader")
}

impl Cluster {
    /// Advances time while the nodes measure their free disk space.
    pub(super) fn run(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            for node in &mut self.nodes {
                let bytes = node.disk.free_bytes();
                node.inputs.push_back(Input::FreeDisk { bytes });
            }
            self.advance(10_000);
        }
    }

    fn publish(&mut self, at: usize, count: u64) {
        self.fan_out(at, count, 1);
    }

    /// Publishes bodies that `queues` messages share.
    fn fan_out(&mut self, at: usize, count: u64, queues: u64) {
        for first in self.next_value..self.next_value + count {
            let mut batch = put(&[first], BODY_BYTES);
            for _ in 1..queues {
                batch.push(|out| out.extend([SHARE]));
            }
            self.nodes[at].inputs.push_back(Input::Propose {
                shard: SHARD,
                batch,
                ticket: Ticket::Values {
                    shard: SHARD,
                    first,
                    count: 1,
                },
            });
            self.run(20);
        }
        self.next_value += count;
        self.run(3_000);
    }

    fn consume(&mut self, ids: impl Iterator<Item = u64>) {
        let at = leader(self);
        let inputs = ids.map(|id| Input::Machine {
            shard: SHARD,
            input: Ask::Drop(id),
        });
        self.nodes[at].inputs.extend(inputs);
        self.run(30_000);
    }

    fn lane(&self, at: usize) -> &Lane<Double, Ticket> {
        self.nodes[at].lane.as_ref().expect("it runs")
    }

    fn values(&self, at: usize) -> Vec<u64> {
        self.lane(at).machine(SHARD).expect("hosted").values()
    }

    fn health(&self, at: usize) -> ShardHealth {
        self.lane(at).status(SHARD).expect("hosted").health
    }

    /// Asserts that the node has exactly these messages and their bodies, before and after a crash.
    fn assert_has(&mut self, at: usize, values: impl Iterator<Item = u64>) {
        let values = Vec::from_iter(values);
        for _ in 0..2 {
            assert_eq!(self.values(at), values);
            assert_eq!(
                self.health(at).bytes,
                values.len() as u64 * u64::from(BODY_BYTES)
            );
            self.crash(at);
            self.start(at);
            self.run(3_000);
        }
    }
}

#[test]
fn a_replica_fetches_only_the_bodies_that_it_missed() {
    let (mut cluster, [first, _, away]) = three();
    cluster.publish(first, 1000);
    cluster.crash(away);
    cluster.publish(first, 50);
    cluster.consume(1..=10);
    let lane = cluster.nodes[first].lane.as_mut().expect("it runs");
    lane.shards
        .consensus(SHARD)
        .expect("hosted")
        .compact(Index(u64::MAX));
    assert_eq!(cluster.health(first).lagging.len(), 1);

    let disk = &mut cluster.nodes[away].disk;
    disk.set_bytes_limit(disk.used_bytes() * 5 / 4);
    cluster.sent_bytes = 0;
    cluster.start(away);
    cluster.run(3_000);
    assert_eq!(cluster.health(first).lagging, []);
    assert!(
        cluster.sent_bytes < 100 * BODY_BYTES as usize,
        "{}",
        cluster.sent_bytes
    );
    cluster.assert_has(away, 11..=1050);
}

#[test]
fn a_full_follower_stops_and_catches_up_once_the_backlog_fits() {
    let (mut cluster, [first, _, small]) = three();
    cluster.nodes[small].disk.set_bytes_limit(600_000);
    cluster.publish(small, 600);
    assert_eq!((cluster.stored[&SHARD].len(), cluster.refused), (600, 0));
    assert_eq!(cluster.health(first).lagging.len(), 1);
    assert!(
        cluster
            .health(small)
            .catch_up
            .is_some_and(|it| it.waits_for_space)
    );
    let alarm = cluster.lane(small).disk_alarm(cluster.now);
    assert!(alarm.is_full && !alarm.blocks_publishers);

    // The remaining messages fit only after the consumed ones have left the disk.
    cluster.consume(1..=500);
    // Only the leader counts the shard's work, and knows why it leads.
    let mut expected = cluster.health(first);
    (expected.work, expected.leader_reason) = (0, None);
    assert_eq!(cluster.health(small), expected);
    cluster.assert_has(small, 501..=600);
}

#[test]
fn publishes_wait_in_order_while_a_majority_has_no_space() {
    for publisher in 0..3 {
        let (mut cluster, [first, second, third]) = three();
        cluster.nodes[second].disk.set_bytes_limit(800_000);
        cluster.nodes[third].disk.set_bytes_limit(700_000);
        cluster.publish(publisher, 350);
        assert!(cluster.stored[&SHARD].len() < 350 && cluster.health(first).is_blocked);
        assert!(
            cluster
                .lane(publisher)
                .disk_alarm(cluster.now)
                .blocks_publishers
        );

        // Every segment keeps a third of its messages.
        let stays = |id: &u64| id.is_multiple_of(3) || *id > 250;
        cluster.consume((1..=350).filter(|id| !stays(id)));
        assert_eq!((cluster.stored[&SHARD].len(), cluster.refused), (350, 0));
        assert!(
            !cluster
                .lane(publisher)
                .disk_alarm(cluster.now)
                .blocks_publishers
        );
        cluster.assert_has(third, (1..=350).filter(stays));
    }
}

#[test]
fn leader_whose_entry_fits_on_no_follower_resigns_so_that_settles_commit() {
    // With the lower limit, the disks do not count as full.
    for limit in [500_000, 0] {
        let (mut cluster, [first, second, third]) = three();
        cluster.publish(first, 10);
        // Another program fills both disks, and the leader appends before it learns of that.
        for at in [second, third] {
            let disk = &mut cluster.nodes[at].disk;
            disk.set_bytes_limit(disk.used_bytes() + 200_000);
            let bytes = disk.free_bytes();
            let limit = Input::FreeDiskLimit { bytes: limit };
            cluster.nodes[at]
                .inputs
                .extend([limit, Input::FreeDisk { bytes }]);
        }
        cluster.nodes[first].inputs.push_back(Input::Propose {
            shard: SHARD,
            batch: put(&[11], 400_000),
            ticket: Ticket::Values {
                shard: SHARD,
                first: 11,
                count: 1,
            },
        });
        cluster.run(20_000);
        cluster.consume(1..=8);
        assert_eq!(cluster.values(second), [9, 10]);
    }
}

#[test]
fn a_paused_follower_uses_its_reserve_when_the_other_follower_fails() {
    let (mut cluster, [first, second, full]) = three();
    cluster.nodes[full].disk.set_bytes_limit(500_000);
    cluster.nodes[full]
        .inputs
        .push_back(Input::FreeDiskLimit { bytes: 500_000 });
    cluster.run(100);
    cluster.publish(first, 10);
    assert_eq!(
        (cluster.values(first).len(), cluster.values(full).len()),
        (10, 0)
    );
    cluster.crash(second);
    cluster.consume(1..=8);
    assert_eq!(cluster.values(full), [9, 10]);
}

#[test]
fn a_disk_is_slow_only_in_comparison_with_the_others() {
    let (mut cluster, [first, ..]) = three();
    for (millis, impaired) in [([100, 0, 0], 1), ([100, 100, 100], 0), ([0, 0, 0], 0)] {
        for (node, millis) in cluster.nodes.iter_mut().zip(millis) {
            node.slow_micros = millis * 1000;
        }
        cluster.publish(first, 150);
        assert_eq!(
            cluster.health(first).impaired().count(),
            impaired,
            "{millis:?}"
        );
    }
}

#[test]
fn bodies_that_queues_share_are_compacted_and_fetched_once() {
    let (mut cluster, [first, second, away]) = three();
    cluster.crash(away);
    cluster.fan_out(first, 200, 6);
    for at in [first, second] {
        let disk = &mut cluster.nodes[at].disk;
        disk.set_bytes_limit(disk.used_bytes() + 120_000);
    }
    cluster.run(1_000);
    assert!(cluster.health(first).is_blocked);
    // A quarter of the bodies stay, each with six references.
    cluster.consume((1..=1200).filter(|id| (id - 1) / 6 % 4 != 0));
    assert!(!cluster.health(first).is_blocked);
    // Each copy's record names one of the messages that share it. Those messages are consumed
    // before the restart.
    cluster.consume((1..=1200).step_by(24));
    let left = (1..=200).step_by(4).flat_map(|value| [value; 5]);

    let lane = cluster.nodes[first].lane.as_mut().expect("it runs");
    lane.shards
        .consensus(SHARD)
        .expect("hosted")
        .compact(Index(u64::MAX));
    cluster.sent_bytes = 0;
    cluster.start(away);
    cluster.run(3_000);
    assert!(
        cluster.sent_bytes < 100 * BODY_BYTES as usize,
        "{}",
        cluster.sent_bytes
    );
    cluster.assert_has(second, left.clone());
    cluster.assert_has(away, left);
}

#[test]
fn a_leader_can_be_recovered_if_its_only_follower_has_no_space() {
    let (mut cluster, [first, lost, small]) = three();
    cluster.nodes[small].disk.set_bytes_limit(300_000);
    cluster.publish(first, 400);
    cluster.crash(lost);
    cluster.run(8_000);
    let [leader, follower] =
        [first, small].map(|at| cluster.lane(at).status(SHARD).expect("hosted"));
    let diagnosis = diagnose(&Default::default(), &[&leader, &follower], NodeId(1));
    assert_eq!(diagnosis, Diagnosis::Minority(&leader));
    cluster.nodes[first]
        .inputs
        .push_back(Input::Recover(Recovery {
            shard: SHARD,
            may_start_empty: false,
            writes: Vec::new(),
        }));
    cluster.run(1_000);
    cluster.consume(1..=399);
    assert_eq!(cluster.values(first), [400]);
}

#[test]
fn repeated_reports_of_one_install_do_not_keep_a_transfer_alive() {
    let (mut cluster, [first, _, small]) = three();
    cluster.nodes[small].disk.set_bytes_limit(600_000);
    cluster.publish(small, 400);
    let (from, later) = (cluster.nodes[small].id, cluster.now.plus_millis(60_000));
    let lane = cluster.nodes[first].lane.as_mut().expect("it runs");
    Rebuild::of(lane).begin_transfer(SHARD, later);
    let (_, (index, term), members) = lane.shards.queues[1].position();
    let (replica, _) = lane.transfers.receiver(SHARD).expect("a transfer");
    for second in 0..=5 {
        let members = members.clone();
        let report = peer_message::Transfer {
            replica,
            index,
            number: 0,
            kind: TransferKind::Installed { term, members },
        };
        let now = later.plus_millis(second * 1_000);
        Rebuild::of(lane).receive_transfer_request(from, SHARD, report, now);
        Rebuild::of(lane).send_transfers(now);
        assert_eq!(lane.transfers.is_active(SHARD), second < 5);
    }
}

#[test]
fn receiver_that_does_not_respond_lets_other_replicas_have_their_transfers() {
    let (mut cluster, [first, _, _, small, also_small]) = nodes();
    for at in [small, also_small] {
        cluster.nodes[at].disk.set_bytes_limit(600_000);
    }
    cluster.publish(first, 400);
    let lane = cluster.nodes[first].lane.as_mut().expect("it runs");
    // No message is delivered from here on, so each transfer times out.
    let receivers = [1, 2, 3].map(|minutes| {
        let now = cluster.now.plus_millis(minutes * 60_000);
        Rebuild::of(lane).send_transfers(now);
        Rebuild::of(lane).begin_transfer(SHARD, now);
        lane.transfers.receiver(SHARD).expect("a transfer").0
    });
    assert_ne!(receivers[0], receivers[1]);
    assert_eq!(receivers[0], receivers[2]);
}

/// One receiver gets offers, and repeats a request whose response never arrives.
fn assert_stalled_receiver_loses_its_turn(is_withheld: TransferFilter) {
    let (mut cluster, [first, _, _, stalled, waiting]) = nodes();
    cluster.crash(stalled);
    cluster.crash(waiting);
    cluster.publish(first, 5);
    let lane = cluster.nodes[first].lane.as_mut().expect("it runs");
    let consensus = lane.shards.consensus(SHARD).expect("hosted");
    consensus.compact(Index(u64::MAX));
    let id = cluster.nodes[stalled].id;
    cluster.network.withheld = Some((id, is_withheld));
    cluster.start(stalled);
    cluster.run(8_000);
    let (receiver, _) = cluster.lane(first).transfers.receiver(SHARD).expect("runs");
    assert_eq!(receiver.node(), id);
    cluster.start(waiting);
    cluster.run(30_000);
    assert_eq!(cluster.values(stalled), []);
    assert_eq!(cluster.values(waiting), [1, 2, 3, 4, 5]);
    cluster.network.withheld = None;
    cluster.run(10_000);
    assert_eq!(cluster.values(stalled), [1, 2, 3, 4, 5]);
}

#[test]
fn receiver_that_gets_no_chunks_lets_other_replicas_have_their_transfers() {
    assert_stalled_receiver_loses_its_turn(|it| matches!(it, TransferKind::Chunk { .. }));
}

#[test]
fn receiver_that_gets_no_bodies_lets_other_replicas_have_their_transfers() {
    assert_stalled_receiver_loses_its_turn(|it| matches!(it, TransferKind::Bodies { .. }));
}

#[test]
fn disk_report_that_arrives_after_its_node_has_died_is_forgotten() {
    let (mut cluster, [first, _, small]) = three();
    cluster.nodes[small].disk.set_bytes_limit(600_000);
    cluster.publish(first, 400);
    let dead = cluster.nodes[small].id;
    let report = cluster.lane(first).peers.disk_of(dead).cloned();
    assert!(cluster.lane(first).peers.has_full_disk(dead));
    cluster.crash(small);
    cluster.run(100);
    let now = cluster.now(first);
    let lane = cluster.nodes[first].lane.as_mut().expect("it runs");
    let (shard, report) = (
        ShardId::DEFINITIONS,
        PeerMessage::Disk(report.expect("a report")),
    );
    lane.receive_shard_message(dead, shard, report, now, &mut Outputs::default());
    // So far, the node could also be about to reconnect.
    cluster.run(1_000);
    assert!(cluster.lane(first).peers.has_full_disk(dead));
    cluster.run(8_000);
    assert!(!cluster.lane(first).peers.has_full_disk(dead));
    assert_eq!(cluster.lane(first).transfers.receiver(SHARD), None);
}

#[test]
fn batches_are_stored_while_all_disks_are_slow() {
    for (seed, millis) in [(1, 600), (2, 800), (3, 1_000), (4, 1_500)] {
        let mut cluster = Cluster::new(seed, 3);
        cluster.advance(3_000_000);
        let slow = |node: &mut Node| node.slow_micros = millis * 1_000;
        cluster.nodes.iter_mut().for_each(slow);
        let mut before = 0;
        for _ in 0..3 {
            for round in 0..80 {
                cluster.propose(round % 3);
                cluster.advance(250_000);
            }
            let stored: usize = cluster.stored.values().map(BTreeSet::len).sum();
            assert!(stored > before, "{millis} ms: {stored} after {before}");
            before = stored;
        }
        cluster
            .nodes
            .iter_mut()
            .for_each(|node| node.slow_micros = 0);
        cluster.settle();
    }
}
