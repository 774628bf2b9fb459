//! Tests that a node routes without another node's unlogged rows only after it has reported that.

use bytes::{Bytes, BytesMut};

use super::remote_queues::{Net, key};
use crate::batch::HEADER_BYTES;
use crate::ids::{NodeId, ShardId};
use crate::lane::admission::Admission;
use crate::lane::definitions::Definitions;
use crate::members::fixtures::{bootstrap_rows, removal};
use crate::rows::{RowGap, RowKey, Transaction, Version, WaitFor, Write};

/// Three nodes, and their positions with the leader of shard 0 first.
fn cluster() -> (Net, [usize; 3]) {
    let (mut net, leader) = Net::of_three(ShardId::DEFINITIONS);
    for write in bootstrap_rows(crate::members::CLUSTER_VERSION, 1).writes {
        net.transact_in(ShardId::DEFINITIONS, leader, None, write);
    }
    net.pass(1_000);
    (net, [leader, (leader + 1) % 3, (leader + 2) % 3])
}

fn bind(net: &mut Net, at: usize) {
    let (key, value) = (Bytes::from_static(b"binding"), Bytes::new());
    let put = Write::Put {
        row: RowKey { kind: 7, key },
        value,
    };
    net.write(ShardId::LOCAL_DEFINITIONS, at, WaitFor::Routers(1), put);
    net.pass(40);
}

fn routes(net: &Net, at: usize) -> bool {
    net.now.mono < net.lane(at).definitions_valid_until()
}

fn wait_until_routing(net: &mut Net, at: usize, millis_max: u64) {
    let end = net.now.mono.plus_millis(millis_max);
    while !routes(net, at) {
        assert!(net.now.mono < end, "node {at} does not route");
        net.pass(40);
    }
}

fn gaps(net: &Net, at: usize) -> Vec<RowGap> {
    let rows = net.lane(at).rows(ShardId::DEFINITIONS).expect("hosted");
    rows.all().iter().filter_map(RowGap::of).collect()
}

fn gap(owner: u64, router: u64) -> RowGap {
    RowGap {
        owner: NodeId(owner),
        router: NodeId(router),
        copied: Version(0),
    }
}

fn put(row: RowKey) -> Write {
    let value = Bytes::new();
    Write::Put { row, value }
}

fn isolate(net: &mut Net, at: usize) {
    (0..3).for_each(|other| net.unlink(at, other));
    net.pass(2_000);
}

#[test]
fn returning_node_gets_the_rows_of_a_live_node_through_a_relay_before_it_routes() {
    for restarts in [false, true] {
        let (mut net, [leader, owner, router]) = cluster();
        isolate(&mut net, router);
        bind(&mut net, owner);
        assert_eq!(
            net.committed(owner),
            [1],
            "a node without a lease delays nothing"
        );
        if restarts {
            net.crash(router);
            net.start(router);
        }
        net.link(leader, router);
        wait_until_routing(&mut net, router, 3_000);
        assert!(net.nodes[router].knows(b"binding"));
        assert_eq!(gaps(&net, leader), []);
    }
}

#[test]
fn restarted_node_reports_an_unreachable_node() {
    let (mut net, [leader, owner, router]) = cluster();
    isolate(&mut net, owner);
    net.crash(router);
    net.start(router);
    net.link(leader, router);
    wait_until_routing(&mut net, router, 3_500);
    let gap = RowGap {
        owner: net.id(owner),
        router: net.id(router),
        copied: Version(0),
    };
    assert_eq!(gaps(&net, router), [gap]);
}

#[test]
fn node_does_not_route_for_as_long_as_its_report_is_not_stored() {
    let (mut net, [leader, owner, router]) = cluster();
    isolate(&mut net, router);
    bind(&mut net, owner);
    net.unlink(leader, owner);
    net.held_up = Some(leader);
    net.link(leader, router);
    for _ in 0..500 {
        net.pass(40);
        assert!(!routes(&net, router));
    }
    assert!(net.now.mono < net.lane(router).definitions_lease.valid_until());
    net.release_held();
    wait_until_routing(&mut net, router, 6_000);
    let is_expected = |it: &RowGap| (it.owner, it.router) == (net.id(owner), net.id(router));
    assert!(gaps(&net, leader).iter().any(is_expected));
}

#[test]
fn silently_lost_report_delays_routing_only_briefly() {
    for has_open_origin in [false, true] {
        let (mut net, [leader, owner, router]) = cluster();
        if has_open_origin {
            net.transact_in(ShardId::DEFINITIONS, router, None, put(key(1)));
        }
        net.crash(owner);
        net.pass(5_000);
        net.held_up = Some(leader);
        let lane = net.nodes[router].lane.as_mut().expect("started");
        Definitions::of(lane).begin_row_catch_up(net.now.mono);
        net.pass(120);
        net.lose_held();
        assert_eq!(gaps(&net, leader), []);
        wait_until_routing(&mut net, router, 600);
        assert_eq!(gaps(&net, leader).len(), 1);
    }
}

#[test]
fn leader_without_space_for_definitions_admits_only_reports() {
    let (mut net, [leader, ..]) = cluster();
    let lane = net.nodes[leader].lane.as_mut().expect("started");
    lane.shards.store.log.set_free_disk(0);
    lane.shards.store.log.expect_entries(1 << 30);
    let row = gap(1, 2).key();
    for (writes, is_admitted) in [
        (vec![], false),
        (vec![put(key(1))], false),
        (vec![put(row.clone()), put(key(1))], false),
        (vec![put(row.clone())], true),
        (vec![Write::Delete { row }], true),
    ] {
        let transaction = Transaction {
            preconditions: Vec::new(),
            writes,
        };
        let mut entry = BytesMut::zeroed(HEADER_BYTES);
        transaction.encode(&mut entry);
        let admits = Admission::of(lane).admit(ShardId::DEFINITIONS, &entry.freeze());
        assert_eq!(admits, is_admitted, "{transaction:?}");
    }
}

#[test]
fn reports_about_a_removed_node_are_deleted_and_its_own_reports_are_kept() {
    let (mut net, [leader, ..]) = cluster();
    let (own, about, late) = (gap(1, 9), gap(9, 1), gap(9, 2));
    for (write, expected) in [
        (put(own.key()), vec![own]),
        (put(about.key()), vec![own, about]),
        (removal(NodeId(9)), vec![own]),
        (put(late.key()), vec![own]),
    ] {
        net.transact_in(ShardId::DEFINITIONS, leader, None, write);
        net.pass(1_000);
        assert_eq!(gaps(&net, leader), expected);
    }
}

#[test]
fn dead_node_does_not_delay_routing_and_its_copied_rows_are_not_reported_as_missing() {
    let (mut net, [leader, owner, router]) = cluster();
    bind(&mut net, owner);
    let bound = net.answered(owner)[0];
    net.crash(owner);
    isolate(&mut net, router);
    net.link(leader, router);
    for _ in 0..100 {
        net.pass(40);
        let has_lease = net.now.mono < net.lane(router).definitions_lease.valid_until();
        assert_eq!(routes(&net, router), has_lease);
    }
    let gaps = gaps(&net, router);
    assert!(gaps.iter().any(|it| it.router == net.id(router)));
    assert!(gaps.iter().all(|it| it.copied.includes(bound)), "{gaps:?}");
}

#[test]
fn change_is_not_acknowledged_while_a_routing_node_lacks_it() {
    let (mut net, [leader, owner, router]) = cluster();
    net.relays = false;
    net.unlink(owner, router);
    bind(&mut net, owner);
    net.pass(10_000);
    assert_eq!(net.committed(owner), []);
    net.unlink(leader, router);
    net.pass(2_000);
    assert_eq!(net.committed(owner), [1]);
}

#[test]
fn change_fails_if_a_routing_node_never_gets_it() {
    let (mut net, [_, owner, router]) = cluster();
    net.relays = false;
    net.unlink(owner, router);
    bind(&mut net, owner);
    net.pass(31_000);
    assert_eq!(net.nodes[owner].outputs.committed, [(1, None)]);
}

#[test]
fn change_waits_for_a_node_that_has_caught_up_since_the_leaders_last_report() {
    let (mut net, [leader, owner, router]) = cluster();
    isolate(&mut net, router);
    net.relays = false;
    net.drop_silently(leader, owner);
    net.link(leader, router);
    net.link(owner, router);
    wait_until_routing(&mut net, router, 1_000);
    net.drop_silently(owner, router);
    bind(&mut net, owner);
    assert_eq!(net.committed(owner), []);
}

#[test]
fn owner_that_restarts_after_its_response_is_asked_again() {
    let (mut net, [leader, owner, router]) = cluster();
    bind(&mut net, owner);
    let id = net.id(owner);
    let before_restart = net.lane(router).row_sync.copied_version(id);
    net.crash(owner);
    net.start(owner);
    net.link(leader, owner);
    net.link(router, owner);
    net.pass(2_000);
    let lane = net.nodes[router].lane.as_mut().expect("started");
    assert!(!lane.row_sync.copied_version(id).includes(before_restart));
    Definitions::of(lane).begin_row_catch_up(net.now.mono);
    lane.row_catch_up
        .receive_response(id, u64::MAX, before_restart);
    assert!(!routes(&net, router));
    wait_until_routing(&mut net, router, 1_000);
    assert_eq!(gaps(&net, leader), []);
}
