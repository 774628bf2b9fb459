//! Tests topology lookups before and after deletions.

use warren_cluster_core::ids::Incarnation;

use super::*;
use crate::definitions::{Tombstone, kind};

fn bound(source: &str, destination: &str, key: &str) -> Bound {
    Bound {
        source: source.to_owned(),
        destination: destination.to_owned(),
        kind: DestinationKind::Queue,
        key: key.to_owned(),
        arguments: FieldTable::new(),
    }
}

fn keys(bindings: impl Iterator<Item = Binding>) -> Vec<String> {
    let mut keys: Vec<_> = bindings
        .map(|binding| binding.routing_key.to_text())
        .collect();
    keys.sort_unstable();
    keys
}

#[test]
fn subscription_has_the_qos_of_its_arguments_or_else_qos_1() {
    use warren_protocol::mqtt::QoS;

    let options = |byte: i64| {
        FieldTable::new().with(crate::definitions::mqtt::OPTIONS, FieldValue::Long(byte))
    };
    for (arguments, expected) in [
        (options(0), QoS::AtMostOnce),
        (options(1), QoS::AtLeastOnce),
        (FieldTable::new(), QoS::AtLeastOnce),
    ] {
        let mut world = World::new();
        world.queue(RowStore::Replicated, "q", true);
        let binding = Bound {
            arguments,
            ..bound("amq.topic", "q", "a")
        };
        world.bind(RowStore::Replicated, &binding, true);
        let vhost = world.topology.vhost("/").expect("every world has it");
        let queue = vhost.queue(b"q").expect("it was declared");
        assert!(vhost.has_subscription(queue, |_, qos| qos == expected));
        assert!(!vhost.has_subscription(queue, |_, qos| qos != expected));
    }
}

#[test]
fn every_vhost_has_the_predeclared_exchanges() {
    let world = World::new();
    let vhost = world.topology.vhost("/").expect("it is there");
    let mut names: Vec<_> = vhost
        .exchanges()
        .map(|exchange| exchange.name.to_text())
        .collect();
    names.sort_unstable();
    let expected = [
        "",
        "amq.direct",
        "amq.fanout",
        "amq.headers",
        "amq.match",
        "amq.rabbitmq.event",
        "amq.rabbitmq.trace",
        "amq.topic",
    ];
    assert_eq!(names, expected);
    assert!(vhost.exchanges().all(|exchange| exchange.is_predeclared()));
    let default = vhost.exchange(b"").expect("it is there");
    assert!(default.is_default());
    assert!(
        vhost
            .exchange(b"amq.rabbitmq.trace")
            .is_some_and(|trace| trace.row.internal)
    );
}

#[test]
fn bindings_are_found_from_both_ends() {
    let mut world = World::new();
    world.queue(RowStore::Replicated, "q", true);
    world.queue(RowStore::Replicated, "qq", true);
    for (source, destination, key) in [
        ("amq.direct", "q", "1"),
        ("amq.topic", "q", "2"),
        ("amq.direct", "qq", "3"),
        ("amq.direct", "", "4"),
    ] {
        world.bind(RowStore::Replicated, &bound(source, destination, key), true);
    }
    world.bind(RowStore::Local, &bound("amq.direct", "q", "5"), true);
    let vhost = world.topology.vhost("/").expect("it is there");
    assert_eq!(
        keys(vhost.bindings_of_source(b"amq.direct")),
        ["1", "3", "4", "5"]
    );
    assert_eq!(keys(vhost.bindings_of_source(b"amq.")), [""; 0]);
    let to = |name: &[u8]| keys(vhost.bindings_of_destination(DestinationKind::Queue, name));
    assert_eq!(to(b"q"), ["1", "2", "5"]);
    assert_eq!(to(b"qq"), ["3"]);
    let exchanges = vhost.bindings_of_destination(DestinationKind::Exchange, b"q");
    assert_eq!(exchanges.count(), 0);
    let key = bound("amq.topic", "q", "2").key().encode();
    let found = vhost.binding(&key).expect("it is there");
    assert_eq!(found.row_key(), key);
    assert_eq!(vhost.bindings().count(), 5);
}

/// A new or slow node may receive other nodes' local rows before their vhost.
#[test]
fn node_local_rows_wait_for_their_vhost() {
    let mut world = World::empty();
    world.put_vhost("/other");
    world.bind(RowStore::Local, &bound("x", "q", "k"), true);
    world.queue(RowStore::Local, "q", true);
    world.queue(RowStore::Local, "gone", true);
    world.queue(RowStore::Local, "gone", false);
    let row = exchange_row(ExchangeKind::Direct, None);
    world.exchange(RowStore::Local, "x", Some(&row));
    // Replicated rows arrive in order, so a row without its vhost was written after the vhost was
    // deleted.
    world.queue(RowStore::Replicated, "late", true);
    assert_eq!(world.topology.dangling().count(), 4);
    assert_eq!(world.topology.queues().count(), 0);
    world.put_vhost("/");
    let vhost = world.topology.vhost("/").expect("it is there");
    assert!(vhost.queue(b"q").is_some());
    assert!(vhost.queue(b"gone").is_none() && vhost.queue(b"late").is_none());
    let routed = world.route("x", "k", &FieldTable::new());
    assert_eq!(routed.expect("routes"), ["q"]);
    assert_eq!(world.topology.dangling().count(), 1);
    // A new vhost of the same name does not inherit the rows of the old one.
    world.change(RowStore::Replicated, VhostKey { name: "/" }.encode(), None);
    assert_eq!(world.topology.dangling().count(), 4);
    world.put_vhost("/");
    assert_eq!(world.topology.queues().count(), 0);
    assert_eq!(world.topology.dangling().count(), 4);
}

#[test]
fn dangling_rows_are_listed_until_their_ends_exist() {
    let mut world = World::new();
    let dangling = |world: &World| world.topology.dangling().count();
    world.bind(RowStore::Local, &bound("x", "q", "k"), true);
    assert_eq!(dangling(&world), 1);
    world.queue(RowStore::Local, "q", true);
    assert_eq!(dangling(&world), 1);
    world.exchange(
        RowStore::Replicated,
        "x",
        Some(&exchange_row(ExchangeKind::Topic, None)),
    );
    assert_eq!(dangling(&world), 0);
    world.exchange(RowStore::Replicated, "x", None);
    let (store, row, version) = world.topology.dangling().next().expect("the binding");
    assert_eq!((store, version), (RowStore::Local, Version(1)));
    assert_eq!(row, bound("x", "q", "k").key().encode());
    world.bind(RowStore::Local, &bound("x", "q", "k"), false);
    assert_eq!(dangling(&world), 0);

    world.queue(RowStore::Replicated, "d", true);
    world.change(RowStore::Replicated, VhostKey { name: "/" }.encode(), None);
    let left: Vec<_> = world
        .topology
        .dangling()
        .map(|(store, row, _)| (store, row.kind))
        .collect();
    assert_eq!(
        left,
        [
            (RowStore::Replicated, kind::QUEUE),
            (RowStore::Local, kind::QUEUE)
        ]
    );
    assert_eq!(world.topology.queues().count(), 0);
    world.queue(RowStore::Replicated, "d", false);
    world.queue(RowStore::Local, "q", false);
    assert_eq!(dangling(&world), 0);
}

#[test]
fn queues_are_found_by_id_and_owner() {
    let mut world = World::new();
    let durable = world.queue(RowStore::Replicated, "durable", true);
    let key = |name: &'static str| QueueKey {
        vhost: "/",
        name: name.as_bytes(),
    };
    for (name, session) in [("a", 5), ("b", 5), ("c", 6)] {
        let value = queue_row(Some(session)).encode();
        world.change(RowStore::Local, key(name).encode(), Some(value));
    }
    let owned = |world: &World, session| {
        let queues = world.topology.queues_owned_by(SessionId(session));
        queues.map(|queue| queue.name.to_text()).collect::<Vec<_>>()
    };
    assert_eq!(owned(&world, 5), ["a", "b"]);
    assert_eq!(owned(&world, 6), ["c"]);
    assert_eq!(owned(&world, 4), [""; 0]);
    world.change(RowStore::Local, key("a").encode(), None);
    assert_eq!(owned(&world, 5), ["b"]);

    let id = QueueId(durable.0);
    assert!(world.topology.queue(id).is_some());
    let other = world.topology.queue(QueueId::local(durable.0));
    assert_eq!(
        other.map(|queue| queue.name.to_text()).as_deref(),
        Some("b")
    );
    // The row is rewritten with the version that created it.
    let again = QueueRow {
        created: Some(durable),
        ..queue_row(None)
    };
    world.change(
        RowStore::Replicated,
        key("durable").encode(),
        Some(again.encode()),
    );
    let queue = world.topology.queue(id).expect("it kept its id");
    assert_ne!(queue.version(), durable);
    let vhost = world.topology.vhost("/").expect("it is there");
    let by_name = vhost.queue(b"durable").expect("it is there");
    assert!(std::ptr::eq(by_name, queue));
    world.queue(RowStore::Replicated, "durable", false);
    assert!(world.topology.queue(id).is_none());
    assert_eq!(world.topology.queues().count(), 2);
}

#[test]
fn tombstones_are_listed_until_they_are_deleted() {
    let mut world = World::new();
    let tombstone = Tombstone {
        queue: QueueId(9),
        shard: ShardId(4),
    };
    let warren_cluster_core::rows::Write::Put { row, value } = tombstone.put() else {
        panic!("a tombstone is put");
    };
    world.change(RowStore::Replicated, row.clone(), Some(value));
    assert_eq!(
        world.topology.tombstones().collect::<Vec<_>>(),
        [&tombstone]
    );
    world.change(RowStore::Replicated, row, None);
    assert_eq!(world.topology.tombstones().count(), 0);
}

#[test]
fn unreadable_rows_are_reported_and_the_rest_is_applied() {
    let mut topology = Topology::new(1);
    let change = |version, row, value: &[u8]| Change {
        row,
        value: Some(Bytes::copy_from_slice(value)),
        version: Version(version),
    };
    let changes = [
        change(1, VhostKey { name: "bad" }.encode(), &[200]),
        change(
            2,
            VhostKey { name: "good" }.encode(),
            &VhostRow::default().encode(),
        ),
    ];
    let error = topology
        .apply(RowStore::Replicated, &changes)
        .expect_err("one is bad");
    assert_eq!(
        error.to_string(),
        "definitions row '\\x00\\x03bad' of kind 1 and version 1: the row has format 200, \
         but this version of Warren reads only formats up to 2"
    );
    assert!(topology.vhost("good").is_some());
    assert!(topology.vhost("bad").is_none());
    assert_eq!(topology.version(RowStore::Replicated), Version(2));
}

#[test]
fn clone_is_not_affected_by_later_changes() {
    let mut world = World::new();
    world.queue(RowStore::Replicated, "q", true);
    world.bind(RowStore::Replicated, &bound("amq.topic", "q", "a.#"), true);
    let before = world.topology.clone();
    world.bind(RowStore::Replicated, &bound("amq.topic", "q", "a.#"), false);
    world.queue(RowStore::Replicated, "q", false);
    assert_eq!(
        world.route("amq.topic", "a.b", &FieldTable::new()),
        Ok(vec![])
    );
    world.topology = before;
    world.cache.clear();
    let names = vec!["q".to_owned()];
    assert_eq!(
        world.route("amq.topic", "a.b", &FieldTable::new()),
        Ok(names)
    );
}

/// A node that was disconnected receives only the last row, not the deletion before it.
#[test]
fn redeclared_exchange_routes_by_its_new_arguments() {
    let mut world = World::new();
    let mut row = exchange_row(ExchangeKind::Delayed, None);
    row.arguments = FieldTable::new().with("x-delayed-type", "direct");
    world.exchange(RowStore::Replicated, "e", Some(&row));
    world.queue(RowStore::Replicated, "q", true);
    world.bind(RowStore::Replicated, &bound("e", "q", "a.*"), true);
    let nothing = FieldTable::new();
    assert_eq!(world.route("e", "a.b", &nothing), Ok(Vec::new()));
    row.arguments = FieldTable::new().with("x-delayed-type", "topic");
    world.exchange(RowStore::Replicated, "e", Some(&row));
    assert_eq!(world.route("e", "a.b", &nothing), Ok(vec!["q".to_owned()]));
    assert_eq!(world.topology.dangling().count(), 0);
}

#[test]
fn similar_bindings_and_exclusive_queues_share_their_memory() {
    let mut world = World::new();
    for name in ["a", "b"] {
        let key = QueueKey {
            vhost: "/",
            name: name.as_bytes(),
        };
        world.change(
            RowStore::Replicated,
            key.encode(),
            Some(queue_row(Some(5)).encode()),
        );
        world.bind(
            RowStore::Replicated,
            &bound("amq.fanout", name, "key"),
            true,
        );
    }
    let queues = Vec::from_iter(world.topology.queues());
    assert!(Arc::ptr_eq(&queues[0].row, &queues[1].row));
    let bindings = Vec::from_iter(world.topology.vhost("/").expect("it exists").bindings());
    assert!(std::ptr::eq(&*bindings[0], &*bindings[1]));
    assert!(world.topology.owners(NodeId(0)).eq([SessionId(5)]));
}

/// After a forced recovery, a checkpoint can give the ids of a discarded history to other queues.
#[test]
fn queues_that_swap_their_ids_keep_their_bindings() {
    let mut world = World::new();
    let [a, b] = ["a", "b"].map(|name| {
        world.bind(RowStore::Replicated, &bound("amq.direct", name, name), true);
        world.queue(RowStore::Replicated, name, true)
    });
    let changes = [(b"a", b), (b"b", a)].map(|(name, version)| Change {
        row: QueueKey { vhost: "/", name }.encode(),
        value: Some(queue_row(None).encode()),
        version,
    });
    assert_eq!(world.topology.apply(RowStore::Replicated, &changes), Ok(()));
    for name in ["a", "b"] {
        let routed = world.route("amq.direct", name, &FieldTable::new());
        assert_eq!(routed, Ok(vec![name.to_owned()]));
    }
    assert_eq!(world.topology.dangling().count(), 0);
}

#[test]
fn dangling_rows_of_other_nodes_are_left_to_those_nodes() {
    let mut world = World::new();
    world.topology.set_home(NodeId(2));
    world.queue(RowStore::Local, "q", true);
    for node in 1..=3 {
        let first = Version::local(NodeId(node), Incarnation(1));
        world.versions.insert(RowStore::Local, first.0);
        for queue in ["q", "missing"] {
            world.bind(RowStore::Local, &bound("x", queue, &node.to_string()), true);
        }
    }
    let own = world.topology.dangling_in(RowStore::Local);
    assert!(own.map(|it| it.2.node()).eq([Some(NodeId(2)); 2]));
    assert_eq!(world.topology.dangling().count(), 6);
    let vhost = world.topology.vhost("/").expect("it exists");
    assert_eq!(vhost.bindings_of_source(b"x").count(), 6);
    assert_eq!(vhost.count_bindings_of_source(b"x"), 6);
}

#[test]
fn queues_of_many_vhosts_share_their_fields_until_they_are_deleted() {
    let mut world = World::empty();
    let vhosts = Vec::from_iter((0..260).map(|it| format!("v{it}")));
    for vhost in &vhosts {
        world.put_vhost(vhost);
    }
    let set_all = |world: &mut World, round: u8, is_present: bool| {
        for vhost in &vhosts {
            for shard in 1..=64_u8 {
                let row = QueueRow::durable_classic(ShardId(shard.into()));
                let name = &[round, shard];
                let key = QueueKey { vhost, name }.encode();
                world.change(RowStore::Replicated, key, is_present.then(|| row.encode()));
            }
        }
    };
    set_all(&mut world, 1, true);
    set_all(&mut world, 2, true);
    let fields = world.topology.queues().map(|it| Arc::as_ptr(&it.shared));
    assert_eq!(
        std::collections::BTreeSet::from_iter(fields).len(),
        260 * 64
    );
    set_all(&mut world, 1, false);
    set_all(&mut world, 2, false);
    assert!(world.topology.indexes.recent_rows.is_empty());
}
