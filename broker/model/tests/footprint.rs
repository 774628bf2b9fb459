//! Limits the memory and the allocations of the topology per user. This is a program of its own,
//! because it replaces the allocator. Run it with `--nocapture` to see the figures.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

use warren_broker_model::definitions::{
    BindingKey, DestinationKind, ExchangeKey, ExchangeKind, ExchangeRow, Owner, QueueKey, QueueRow,
    RowStore, VhostKey, VhostRow, mqtt,
};
use warren_broker_model::ids::SessionId;
use warren_broker_model::topology::Topology;
use warren_cluster_core::ids::{NodeId, ShardId};
use warren_cluster_core::rows::{Change, RowTable, Version};
use warren_protocol::{FieldTable, FieldValue};

const USERS: i64 = 4000;
/// The number of users whose rows share a commit.
const GROUP: usize = 8;

thread_local! {
    static BYTES: Cell<i64> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<i64> = const { Cell::new(0) };
    static ALLOCATIONS: Cell<i64> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The size of a block in glibc's allocator, including its header.
fn block_bytes(layout: Layout) -> i64 {
    (layout.size() + 8).next_multiple_of(16).max(32) as i64
}

// SAFETY: all memory comes from the system's allocator, and the counters allocate nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        BYTES.set(BYTES.get() + block_bytes(layout));
        PEAK_BYTES.set(PEAK_BYTES.get().max(BYTES.get()));
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        BYTES.set(BYTES.get() - block_bytes(layout));
        // SAFETY: the caller upholds the contract of `GlobalAlloc`.
        unsafe { System.dealloc(block, layout) }
    }
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Durable,
    Exclusive,
    Mqtt,
    LongKeys,
    UniqueArguments,
}

/// The queue and the two bindings of the user who arrives at this position.
fn user(kind: Kind, position: i64) -> [Change; 3] {
    let number = position * 7919 % USERS;
    let (mut name, mut key) = (format!("inbox.{number}"), format!("user.{number}.#"));
    let mut row = QueueRow::durable_classic(ShardId(1 + number as u32 % 64));
    let (mut broadcast, mut arguments) = (("all", ""), FieldTable::new());
    match kind {
        Kind::Durable => {}
        Kind::Exclusive => {
            let node = NodeId(1 + number as u64 % 3);
            let session = SessionId::new(node, number as u64 % 60);
            row.shard = ShardId::queues_of(node);
            row.owner = Some(Box::new(Owner {
                session,
                node,
                incarnation: 1,
            }));
        }
        Kind::Mqtt => {
            name = format!("mqtt-subscription-device-{number}qos1");
            row.arguments = FieldTable::new().with(mqtt::MARKER, FieldValue::Bool(true));
            arguments = arguments.with(mqtt::OPTIONS, FieldValue::Long(1));
            broadcast = ("amq.topic", "firmware");
        }
        Kind::LongKeys => (name, key) = (format!("{number:x<250}"), format!("{number:y<250}")),
        Kind::UniqueArguments => {
            row.arguments = FieldTable::new().with("x-message-ttl", FieldValue::Long(number));
        }
    }
    let (vhost, name) = ("/", name.as_bytes());
    let bind = |(source, key): (&str, &str)| {
        let key = BindingKey {
            vhost,
            source: source.as_bytes(),
            destination: name,
            destination_kind: DestinationKind::Queue,
            routing_key: key.as_bytes(),
            arguments: arguments.clone(),
        };
        (key.encode(), BindingKey::value())
    };
    let queue = (QueueKey { vhost, name }.encode(), row.encode());
    let mut version = Version(1_000_000 + 3 * position as u64);
    [queue, bind(("amq.topic", &key)), bind(broadcast)].map(|(row, value)| {
        version.0 += 1;
        Change {
            row,
            value: Some(value),
            version,
        }
    })
}

fn fanout() -> Change {
    let row = ExchangeRow {
        kind: ExchangeKind::Fanout,
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: FieldTable::new(),
    };
    let (vhost, name) = ("/", b"all");
    Change {
        row: ExchangeKey { vhost, name }.encode(),
        value: Some(row.encode()),
        version: Version(2),
    }
}

fn without_users() -> Topology {
    let vhost = Change {
        row: VhostKey { name: "/" }.encode(),
        value: Some(VhostRow::default().encode()),
        version: Version(1),
    };
    let mut topology = Topology::new(1);
    apply(&mut topology, &[vhost, fanout()], 1);
    topology
}

fn deletion(change: Change) -> Change {
    Change {
        value: None,
        ..change
    }
}

/// Applies commits of this many rows, and returns the added bytes and the number of allocations.
fn apply(topology: &mut Topology, changes: &[Change], rows: usize) -> (i64, i64) {
    let before = (BYTES.get(), ALLOCATIONS.get());
    for commit in changes.chunks(rows) {
        let _published = topology.clone();
        assert_eq!(topology.apply(RowStore::Replicated, commit), Ok(()));
    }
    (BYTES.get() - before.0, ALLOCATIONS.get() - before.1)
}

fn check(kind: Kind, bytes_max: i64, allocations_max: i64) {
    let mut rows = Vec::from_iter((0..USERS).flat_map(|it| user(kind, it)));
    let mut topology = without_users();
    let (bytes, allocations) = apply(&mut topology, &rows, 3 * GROUP);
    let leaving = (0..USERS)
        .filter(|it| it % 10 > 0)
        .flat_map(|it| user(kind, it));
    let left = bytes + apply(&mut topology, &Vec::from_iter(leaving.map(deletion)), 300).0;
    rows.sort_unstable_by(|a, b| a.row.cmp(&b.row));
    let (loaded, at_start) = apply(&mut without_users(), &rows, rows.len());
    let [bytes, allocations, left, loaded, at_start] =
        [bytes, allocations, left, loaded, at_start].map(|it| it / USERS);
    println!("{kind:?}: {bytes} bytes and {allocations} allocations per arrival");
    println!("{kind:?}: {loaded} bytes and {at_start} allocations per user at a start");
    assert!(bytes.max(loaded) <= bytes_max);
    assert!(allocations <= allocations_max && at_start <= allocations_max / 3);
    assert!(
        left <= bytes / 4,
        "a tenth of the users keep {left} of {bytes} bytes"
    );
}

#[test]
fn users_with_durable_queues_stay_within_their_limits() {
    check(Kind::Durable, 165, 15);
}

#[test]
fn users_with_exclusive_queues_stay_within_their_limits() {
    check(Kind::Exclusive, 175, 16);
}

#[test]
fn mqtt_sessions_stay_within_their_limits() {
    check(Kind::Mqtt, 285, 24);
}

#[test]
fn long_keys_take_proportional_memory() {
    check(Kind::LongKeys, 2100, 42);
}

#[test]
fn unique_arguments_take_proportional_memory() {
    check(Kind::UniqueArguments, 620, 25);
}

#[test]
fn start_needs_little_more_memory_than_its_result() {
    for (kind, bytes_max) in [(Kind::Durable, 150), (Kind::Exclusive, 175)] {
        let mut rows = RowTable::default();
        (0..USERS)
            .flat_map(|it| user(kind, it))
            .for_each(|it| rows.apply(&it));
        let mut topology = without_users();
        PEAK_BYTES.set(BYTES.get());
        assert_eq!(topology.restore(&[], &rows), Ok(()));
        let bytes = (PEAK_BYTES.get() - BYTES.get()) / USERS;
        println!("{kind:?}: {bytes} temporary bytes per user at a start");
        assert!(bytes <= bytes_max);
        let vhost = topology.vhost("/").expect("the vhost exists");
        assert_eq!(vhost.bindings().count(), 2 * USERS as usize);
    }
}

#[test]
fn deleting_an_exchange_allocates_nothing_per_binding() {
    let rows = Vec::from_iter((0..1000).flat_map(|it| user(Kind::Durable, it)));
    let mut topology = without_users();
    apply(&mut topology, &rows, rows.len());
    assert!(apply(&mut topology, &[deletion(fanout())], 1).1 < 20);
    assert_eq!(topology.dangling().count(), 1000);
}
