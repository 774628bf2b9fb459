//! Tests starting and fencing incarnations against real rows and a real topology.

use warren_cluster_core::ids::Incarnation;
use warren_cluster_core::rows::{Committed, Rows, Version};
use warren_protocol::FieldTable;

use super::*;
use crate::definitions::{
    BindingKey, DestinationKind, ExchangeKey, ExchangeKind, ExchangeRow, Owner, QueueKind,
    QueueRow, VhostKey, VhostRow, changes,
};
use crate::ids::SessionId;

const HERE: NodeId = NodeId(1);
const THERE: NodeId = NodeId(2);

struct World {
    topology: Topology,
    replicated: Rows,
    /// The unlogged rows of this node and of another one.
    local: [Rows; 2],
}

fn home(node: NodeId, incarnation: u64) -> NodeIncarnation {
    NodeIncarnation { node, incarnation }
}

impl World {
    fn new() -> Self {
        let mut topology = Topology::new(1);
        topology.set_home(HERE);
        let rows = |node| Rows::beginning_at(Version::local(node, Incarnation(1)));
        let mut world = Self {
            topology,
            replicated: Rows::default(),
            local: [rows(HERE), rows(THERE)],
        };
        let row = VhostKey { name: "/" }.encode();
        let value = VhostRow::default().encode();
        world.write(vec![Write::Put { row, value }]);
        for node in [HERE, THERE] {
            let began = begin(&world.topology, home(node, 1), false);
            assert_eq!(world.run(began).len(), 1);
        }
        world
    }

    fn write(&mut self, writes: Vec<Write>) -> Vec<Change> {
        let preconditions = Vec::new();
        self.run(vec![Transaction {
            preconditions,
            writes,
        }])
    }

    /// Applies transactions to the definitions, and returns the changes.
    fn run(&mut self, transactions: Vec<Transaction>) -> Vec<Change> {
        let mut all = Vec::new();
        for transaction in transactions {
            let mut changes = Vec::new();
            let committed = self.replicated.transact(&transaction, &mut changes);
            assert!(matches!(committed, Committed::Yes { .. }), "{committed:?}");
            let applied = self.topology.apply(RowStore::Replicated, &changes);
            applied.expect("our own rows");
            all.extend(changes);
        }
        all
    }

    fn run_local(&mut self, node: NodeId, transaction: &Transaction) {
        let mut changes = Vec::new();
        let rows = &mut self.local[(node.0 - 1) as usize];
        let committed = rows.transact(transaction, &mut changes);
        assert!(matches!(committed, Committed::Yes { .. }), "{committed:?}");
        let applied = self.topology.apply(RowStore::Local, &changes);
        applied.expect("our own rows");
    }

    fn exchange(&mut self, name: &str, durable: bool) {
        let row = ExchangeRow {
            kind: ExchangeKind::Fanout,
            durable,
            auto_delete: durable,
            internal: false,
            arguments: FieldTable::new(),
        };
        self.run(vec![changes::create_exchange(
            "/",
            name.as_bytes(),
            &row,
            None,
        )]);
    }

    fn queue(&mut self, name: &str, home: NodeIncarnation) {
        let create = changes::create_queue(
            "/",
            name.as_bytes(),
            RowStore::Replicated,
            &row(home, false),
        );
        self.run(vec![create]);
    }

    /// Creates a node-local exclusive queue that is bound to an exchange.
    fn own_queue(&mut self, name: &str, home: NodeIncarnation, exchange: &str) {
        let row = row(home, true);
        let mut create = changes::create_queue("/", name.as_bytes(), RowStore::Local, &row);
        create.writes.push(binding(exchange, name));
        self.run_local(home.node, &create);
    }

    fn names(&self) -> String {
        let vhost = self.topology.vhost("/").expect("made at first");
        let queues = vhost.queues().map(|queue| queue.name.to_string());
        let exchanges = vhost.exchanges().filter(|it| !it.is_predeclared());
        let exchanges = exchanges.map(|exchange| exchange.name.to_string());
        let mut names: Vec<_> = queues.chain(exchanges).collect();
        names.sort();
        names.join(" ")
    }
}

fn row(home: NodeIncarnation, exclusive: bool) -> QueueRow {
    let owner = Owner {
        session: SessionId::new(home.node, 1),
        node: home.node,
        incarnation: home.incarnation,
    };
    QueueRow {
        kind: QueueKind::Classic,
        durable: false,
        auto_delete: false,
        owner: exclusive.then(|| Box::new(owner)),
        home: (!exclusive).then(|| Box::new(home)),
        shard: ShardId::queues_of(home.node),
        created: None,
        arguments: FieldTable::new(),
    }
}

fn binding(source: &str, queue: &str) -> Write {
    let key = BindingKey {
        vhost: "/",
        source: source.as_bytes(),
        destination: queue.as_bytes(),
        destination_kind: DestinationKind::Queue,
        routing_key: b"",
        arguments: FieldTable::new(),
    };
    Write::Put {
        row: key.encode(),
        value: BindingKey::value(),
    }
}

#[test]
fn new_incarnation_deletes_the_transient_queues_of_the_previous_one() {
    let mut world = World::new();
    world.queue("q", home(HERE, 1));
    world.queue("q of another", home(THERE, 1));
    world.exchange("x", false);
    world.exchange("auto-delete", true);
    world.write(vec![
        binding("auto-delete", "q"),
        binding("x", "q of another"),
    ]);
    assert!(
        begin(&world.topology, home(HERE, 1), false).is_empty(),
        "it goes on"
    );
    let before = world.topology.clone();
    let began = begin(&world.topology, home(HERE, 2), false);
    let changes = world.run(began);
    assert_eq!(world.names(), "q of another x", "the cluster is served");
    let vhost = world.topology.vhost("/").expect("it stays");
    assert_eq!(vhost.bindings().count(), 1);
    assert_eq!(world.topology.tombstones().count(), 0);
    let [(shard, Input::Drop { .. })] = dropped(&before, &changes)[..] else {
        panic!("one queue is dropped");
    };
    assert_eq!(shard, ShardId::queues_of(HERE));
    assert!(begin(&world.topology, home(HERE, 2), false).is_empty());
    assert!(world.topology.is_over(home(HERE, 1)));
    assert!(!world.topology.is_over(home(HERE, 2)));
}

#[test]
fn fence_deletes_the_queues_of_an_incarnation_and_blocks_new_ones() {
    let mut world = World::new();
    world.queue("kept", home(HERE, 1));
    world.queue("q", home(THERE, 1));
    world.exchange("x", false);
    world.exchange("auto-delete", true);
    world.own_queue("own", home(THERE, 1), "auto-delete");
    // A queue that the node was about to create when it was fenced.
    let (version, _) = world.topology.incarnation(THERE).expect("begun");
    let mut late = changes::create_queue(
        "/",
        b"late",
        RowStore::Replicated,
        &row(home(THERE, 1), false),
    );
    let incarnation = Precondition::Unchanged(IncarnationRow::key(THERE), version);
    late.preconditions.push(incarnation);
    let fenced = fence(&world.topology, THERE);
    let changes = world.run(fenced);
    assert_eq!(fences(&changes), [(THERE, 1)]);
    assert_eq!(
        world.names(),
        "kept own x",
        "its own rows go with its mirror"
    );
    assert!(fence(&world.topology, THERE).is_empty(), "done");
    assert!(fence(&world.topology, NodeId(9)).is_empty(), "never seen");
    let committed = world.replicated.transact(&late, &mut Vec::new());
    assert!(matches!(committed, Committed::Conflict { .. }));
    assert!(world.topology.is_over(home(THERE, 1)));
    let began = begin(&world.topology, home(THERE, 2), false);
    let changes = world.run(began);
    assert_eq!(
        fences(&changes),
        [(THERE, 1)],
        "what is older than this one"
    );
}

#[test]
fn local_bindings_are_deleted_with_their_replicated_exchange() {
    let mut world = World::new();
    world.exchange("d", true);
    world.own_queue("mine", home(HERE, 1), "d");
    world.own_queue("theirs", home(THERE, 1), "d");
    let row = ExchangeKey {
        vhost: "/",
        name: b"d",
    }
    .encode();
    let changes = world.write(vec![Write::Delete { row }]);
    let orphans = orphans(&world.topology, &changes).expect("one binding");
    assert_eq!(orphans.writes.len(), 1);
    world.run_local(HERE, &orphans);
    world.exchange("d", true);
    let vhost = world.topology.vhost("/").expect("it stays");
    let left: Vec<_> = vhost.bindings_of_source(b"d").collect();
    assert_eq!(left.len(), 1, "the other node deletes its own");
    assert_eq!(&*left[0].destination, b"theirs");
}

#[test]
fn local_queues_are_deleted_with_their_vhost() {
    let mut world = World::new();
    world.exchange("d", true);
    world.own_queue("mine", home(HERE, 1), "d");
    let row = VhostKey { name: "/" }.encode();
    let changes = world.write(vec![Write::Delete { row }]);
    let orphans = orphans(&world.topology, &changes).expect("a queue and a binding");
    let deletes = |write: &&Write| matches!(write, Write::Delete { .. });
    assert_eq!(orphans.writes.iter().filter(deletes).count(), 2);
    world.run_local(HERE, &orphans);
    assert_eq!(world.topology.tombstones().count(), 1, "its shard is told");
}

#[test]
fn last_queue_of_a_previous_incarnation_is_deleted_when_it_appears() {
    let mut world = World::new();
    // Right after a start, the topology lacks the last rows.
    let early = world.topology.clone();
    world.queue("last", home(HERE, 1));
    let began = begin(&early, home(HERE, 2), false);
    world.run(began);
    assert_eq!(world.names(), "last");
    let left = begin(&world.topology, home(HERE, 2), false);
    world.run(left);
    assert_eq!(world.names(), "");
    assert!(begin(&world.topology, home(HERE, 2), false).is_empty());
}

#[test]
fn transient_exchange_is_deleted_only_after_the_whole_cluster_was_down() {
    let mut world = World::new();
    world.exchange("durable", true);
    world.exchange("x", false);
    world.queue("kept", home(THERE, 1));
    world.write(vec![binding("x", "kept")]);
    let was_paused = |heard: Option<u64>| {
        let incarnation = |_| heard.map(Incarnation);
        was_cluster_down(&world.topology, &[THERE], incarnation)
    };
    assert_eq!(was_paused(Some(1)), Some(false), "goes on");
    assert_eq!(was_paused(Some(0)), Some(false), "is being renewed");
    assert_eq!(was_paused(None), None, "may go on");
    assert_eq!(was_paused(Some(2)), Some(true), "starts, too");
    assert_eq!(was_cluster_down(&world.topology, &[], |_| None), Some(true));
    let new = NodeId(3);
    let incarnation = |_| Some(Incarnation(2));
    let known = was_cluster_down(&world.topology, &[THERE, new], incarnation);
    assert_eq!(known, None, "it may have begun while this node was away");
    // Both nodes start. The later one conflicts with the other's new incarnation.
    let late = begin(&world.topology, home(THERE, 2), true);
    let began = begin(&world.topology, home(HERE, 2), true);
    world.run(began);
    assert_eq!(world.names(), "durable kept");
    let vhost = world.topology.vhost("/").expect("it stays");
    assert_eq!(vhost.bindings().count(), 0);
    world.exchange("new", false);
    let committed = world.replicated.transact(&late[0], &mut Vec::new());
    assert!(matches!(committed, Committed::Conflict { .. }));
    assert!(begin(&world.topology, home(HERE, 2), true).is_empty());
}

#[test]
fn restarted_majority_keeps_the_transient_exchanges_while_a_node_may_be_partitioned() {
    let mut world = World::new();
    let third = NodeId(3);
    world.run(begin(&world.topology, home(third, 1), false));
    let was_down = |has_third: bool| {
        let incarnation = |node| (node == THERE || has_third).then_some(Incarnation(2));
        was_cluster_down(&world.topology, &[THERE, third], incarnation)
    };
    assert_eq!([false, true].map(was_down), [Some(false), Some(true)]);
}

/// The node was fenced before it served any client, so its earlier outage check no longer applies.
#[test]
fn node_that_is_fenced_at_startup_keeps_the_transient_exchanges() {
    let mut world = World::new();
    let mut standstill = OutageCheck::default();
    let first = home(HERE, 2);
    assert!(OutageCheck::is_open(&world.topology, first));
    standstill.record(first, true);
    let began = begin(&world.topology, first, standstill.was_before(first));
    world.run(began);
    world.run(fence(&world.topology, HERE));
    world.exchange("x", false);
    assert_eq!(next(&world.topology, first, true), Next::NewIncarnation);
    // Another task of the node takes the new incarnation.
    let second = home(HERE, 3);
    let began = begin(&world.topology, second, false);
    world.run(began);
    assert!(!OutageCheck::is_open(&world.topology, second));
    let left = next(&world.topology, second, standstill.was_before(second));
    assert_eq!(left, Next::Done);
    assert_eq!(world.names(), "x");
}

#[test]
fn a_reachable_fenced_node_does_not_count_as_restarted() {
    let mut world = World::new();
    world.run(fence(&world.topology, THERE));
    let restarted = was_cluster_down(&world.topology, &[THERE], |_| Some(Incarnation(2)));
    assert_eq!(restarted, Some(false));
}

/// A starting node's definitions can lack the latest commits.
#[test]
fn fence_that_has_ended_does_not_hide_an_outage() {
    let mut world = World::new();
    world.run(fence(&world.topology, THERE));
    let outdated = begin(&world.topology, home(HERE, 2), false);
    world.run(begin(&world.topology, home(THERE, 2), false));
    let committed = world.replicated.transact(&outdated[0], &mut Vec::new());
    assert!(matches!(committed, Committed::Conflict { .. }));
    let was_down = was_cluster_down(&world.topology, &[THERE], |_| Some(Incarnation(3)));
    assert_eq!(was_down, Some(true));
}

#[test]
fn fenced_nodes_rejoin_without_conflicts() {
    let mut world = World::new();
    for node in [HERE, THERE] {
        world.run(fence(&world.topology, node));
    }
    let renewals = [HERE, THERE].map(|node| begin(&world.topology, home(node, 2), false));
    assert_eq!(world.run(renewals.concat()).len(), 2);
}

#[test]
fn a_fence_deletes_many_queues_in_pages_and_spares_a_new_incarnation() {
    let mut world = World::new();
    world.exchange("auto-delete", true);
    for name in (0..=2 * SWEPT_QUEUES_MAX).map(|it| it.to_string()) {
        world.queue(&name, home(THERE, 1));
        world.write(vec![binding("auto-delete", &name)]);
    }
    world.run(fence(&world.topology, THERE));
    assert_eq!(world.topology.queues().count(), SWEPT_QUEUES_MAX + 1);
    world.run(continue_fence(&world.topology, THERE));
    assert_eq!(
        world.names(),
        format!("{} auto-delete", 2 * SWEPT_QUEUES_MAX)
    );
    world.run(begin(&world.topology, home(THERE, 2), false));
    assert_eq!(world.names(), "");
    assert_eq!(world.topology.dangling().count(), 0);
    assert_eq!(continue_fence(&world.topology, THERE), []);
}
