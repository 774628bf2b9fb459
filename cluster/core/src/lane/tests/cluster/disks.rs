//! Three nodes with backlogs, and disks that are full or slow.

use super::*;
use crate::lane::ShardHealth;
use crate::members::{CLUSTER_VERSION, fixtures};

const SHARD: ShardId = ShardId(1);
const BODY_BYTES: u32 = 2_000;

/// A cluster of the current version, with the leader of [`SHARD`] and its two followers.
fn three() -> (Cluster, [usize; 3]) {
    let mut cluster = Cluster::new(1, 3);
    cluster.nodes[0].inputs.push_back(Input::Transact {
        shard: ShardId::DEFINITIONS,
        transaction: fixtures::founding_rows(CLUSTER_VERSION, SHARDS),
        wait: WaitFor::Nothing,
    });
    cluster.run(4_000);
    let first = leader(&cluster);
    (cluster, [0, 1, 2].map(|next| (first + next) % 3))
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
    /// Lets time pass while the nodes measure their disks.
    fn run(&mut self, millis: u64) {
        for _ in 0..millis / 10 {
            for node in &mut self.nodes {
                let bytes = node.disk.free_bytes();
                node.inputs.push_back(Input::FreeDisk { bytes });
            }
            self.advance(10_000);
        }
    }

    fn publish(&mut self, at: usize, count: u64) {
        for first in self.next_value..self.next_value + count {
            self.nodes[at].inputs.push_back(Input::Propose {
                shard: SHARD,
                batch: put(&[first], BODY_BYTES),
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
        self.run(20_000);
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

    /// The node has exactly these messages, with their bodies, also after a crash.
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
    lane.consensus(SHARD)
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
    assert_eq!(cluster.health(first), cluster.health(small));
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
        assert_eq!(cluster.health(first).impaired.len(), impaired, "{millis:?}");
    }
}
