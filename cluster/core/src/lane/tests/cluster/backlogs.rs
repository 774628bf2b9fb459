//! Tests that one shard's backlog on a link does not delay the other shards.

use super::disks::three;
use super::*;
use crate::leadership::Reason;

const BUSY: ShardId = ShardId(1);
const QUIET: ShardId = ShardId(2);

fn publish(cluster: &mut Cluster, at: usize, shard: ShardId, bytes: u32) -> u64 {
    let first = cluster.next_value;
    cluster.next_value += 1;
    cluster.nodes[at].inputs.push_back(Input::Propose {
        shard,
        batch: put(&[first], bytes),
        ticket: Ticket::Values {
            shard,
            first,
            count: 1,
        },
    });
    first
}

fn lane(cluster: &Cluster, at: usize) -> &Lane<Double, Ticket> {
    cluster.nodes[at].lane.as_ref().expect("is running")
}

#[test]
fn appends_that_exceed_a_links_rate_delay_neither_other_shards_nor_the_definitions() {
    let (mut cluster, [leader, follower, _]) = three();
    for (shard, to) in [(QUIET, follower), (ShardId::DEFINITIONS, leader)] {
        let to = crate::lane::founding(shard, cluster.nodes[to].id);
        for node in &mut cluster.nodes {
            let reason = Reason::Preferred;
            let transfer = Input::TransferLeadership { shard, to, reason };
            node.inputs.push_back(transfer);
        }
    }
    cluster.run(2_000);
    let link = (cluster.nodes[leader].id, cluster.nodes[follower].id);
    cluster.narrow = Some((link, Instant(0)));
    for round in 0..3 {
        let value = publish(&mut cluster, leader, QUIET, 20_000);
        cluster.transact(leader);
        // The busy shard gets twice the rate of the link.
        for _ in 0..40 {
            publish(&mut cluster, leader, BUSY, 200_000);
            cluster.run(50);
        }
        let stored = cluster.stored.get(&QUIET);
        assert!(stored.is_some_and(|it| it.contains(&value)), "{round}");
        let versions = [leader, follower].map(|at| {
            let rows = lane(&cluster, at).rows(ShardId::DEFINITIONS);
            rows.expect("is hosted").version()
        });
        assert_eq!(versions[0], versions[1], "{round}");
    }
    assert!(lane(&cluster, leader).relays().is_empty());
    cluster.run(20_000);
    let values = |at| lane(&cluster, at).machine(BUSY).map(Double::values);
    assert_eq!(values(follower).map(|it| it.len()), Some(120));
}
