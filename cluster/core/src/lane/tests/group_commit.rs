//! Tests that transactions share entries, and that versions go only to the nodes that wait.

use bytes::Bytes;

use super::remote_queues::{Net, key};
use super::routes::cluster;
use crate::ids::ShardId;
use crate::inbox::Input;
use crate::rows::{Committed, Precondition, Transaction, Version, WaitFor, Write};

const SHARD: ShardId = ShardId::DEFINITIONS;

/// Creates a row unless it exists.
fn create(row: u32, ticket: u32) -> Input<super::double::Ask, u32> {
    let (row, value) = (key(row.into()), Bytes::new());
    Input::Transact {
        shard: SHARD,
        transaction: Transaction {
            preconditions: vec![Precondition::Absent(row.clone())],
            writes: vec![Write::Put { row, value }],
        },
        wait: WaitFor::Everywhere(ticket),
    }
}

fn version(net: &Net, at: usize) -> Version {
    net.lane(at).rows(SHARD).expect("hosted").version()
}

fn applied(net: &Net) -> u64 {
    net.lane(0).status(SHARD).expect("hosted").applied.0.0
}

/// Five nodes whose leases are established, and whose origins are open.
fn five() -> Net {
    let (mut net, _) = cluster(5);
    (0..5).for_each(|at| net.input(at, create(1000 + at as u32, 0)));
    net.pass(3_000);
    for node in &mut net.nodes {
        node.outputs.committed.clear();
    }
    net
}

#[test]
fn transactions_share_an_entry_and_keep_their_own_results() {
    for at in 0..5 {
        let mut net = five();
        let (before, index) = (version(&net, at), applied(&net));
        for ticket in 0..99 {
            net.nodes[at].inputs.push_back(create(ticket / 2, ticket));
        }
        net.input(at, create(49, 99));
        assert_eq!(applied(&net) - index, 1);

        let mut results = std::mem::take(&mut net.nodes[at].outputs.committed);
        results.sort_by_key(|it| it.0);
        let expected = (0..100).map(|ticket: u32| {
            let first = Version(before.0 + 1 + u64::from(ticket / 2));
            let (row, found) = (key((ticket / 2).into()), Some(first));
            match ticket % 2 {
                0 => (ticket, Some(Committed::Yes { first })),
                _ => (ticket, Some(Committed::Conflict { row, found })),
            }
        });
        assert_eq!(results, Vec::from_iter(expected));
    }
}

#[test]
fn version_goes_to_the_sender_immediately_and_to_the_others_with_a_heartbeat() {
    let mut net = five();
    let pairs = |net: &Net| {
        let all = (0..5).flat_map(|at| (0..5).map(move |of| (at, of)));
        let knows = |&(at, of): &(usize, usize)| {
            net.lane(at).row_sync.version_of(net.id(of)) == version(net, of)
        };
        all.filter(knows).count()
    };
    net.input(3, create(1, 1));
    assert_eq!(net.nodes[3].outputs.committed.len(), 1);
    assert_eq!(pairs(&net), 4);
    net.pass(240);
    assert_eq!(pairs(&net), 20);
}

#[test]
fn response_waits_for_its_own_entry_on_every_node_and_for_no_later_entry() {
    let mut net = five();
    let (_, leader) = net
        .lane(0)
        .status(SHARD)
        .and_then(|it| it.leader)
        .expect("elected");
    let [one, other, slow] = [0, 1, 2].map(|it| (leader.0 as usize + it) % 5);
    net.nodes[one].inputs.push_back(create(1, 1));
    net.input(other, create(2, 2));
    assert_eq!(net.nodes[one].outputs.committed.len(), 1);
    assert_eq!(net.nodes[other].outputs.committed.len(), 1);

    net.drop_silently(leader.0 as usize - 1, slow);
    net.input(one, create(3, 3));
    assert!(version(&net, slow) < version(&net, one));
    assert_eq!(net.nodes[one].outputs.committed.len(), 1);
}
