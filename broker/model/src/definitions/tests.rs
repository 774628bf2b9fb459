//! Tests that rows and keys round-trip, that arbitrary bytes are decoded or refused, and that rows
//! of older versions still decode (`testdata/rows.txt`).

use proptest::prelude::*;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::rows::{RowKey, Version};
use warren_protocol::table::FieldTable;

use super::*;
use crate::ids::{QueueId, SessionId};

/// Decodes a key and a value of any kind, and formats the result.
fn read(kind: u8, key: &[u8], value: &[u8]) -> Result<String, RowError> {
    Ok(match kind {
        kind::VHOST => format!(
            "{:?} {:?}",
            VhostKey::decode(key)?,
            VhostRow::decode(value)?
        ),
        kind::USER => {
            let row = UserRow::decode(value)?;
            format!(
                "{:?} {row:?} {:?}",
                UserKey::decode(key)?,
                row.password_hash
            )
        }
        kind::PERMISSION => {
            let key = PermissionKey::decode(key)?;
            format!("{key:?} {:?}", PermissionRow::decode(value)?)
        }
        kind::TOPIC_PERMISSION => {
            let key = TopicPermissionKey::decode(key)?;
            format!("{key:?} {:?}", TopicPermissionRow::decode(value)?)
        }
        kind::EXCHANGE => {
            let key = ExchangeKey::decode(key)?;
            format!("{key:?} {:?}", ExchangeRow::decode(value)?)
        }
        kind::QUEUE => format!(
            "{:?} {:?}",
            QueueKey::decode(key)?,
            QueueRow::decode(value)?
        ),
        kind::BINDING => {
            BindingKey::check_value(value)?;
            format!("{:?}", BindingKey::decode(key)?)
        }
        kind::TOMBSTONE => {
            let queue = Tombstone::decode_key(key)?;
            format!("{:?}", Tombstone::decode(queue, value)?)
        }
        kind::INCARNATION => {
            let node = IncarnationRow::decode_key(key)?;
            format!("{node:?} {:?}", IncarnationRow::decode(value)?)
        }
        value => {
            let field = "kind";
            return Err(RowError::Unknown { field, value });
        }
    })
}

const KINDS: std::ops::RangeInclusive<u8> = kind::VHOST..=kind::TOMBSTONE;

fn queue_row() -> QueueRow {
    let owner = Owner {
        session: SessionId(7),
        node: NodeId(8),
        incarnation: 9,
    };
    QueueRow {
        kind: QueueKind::Quorum,
        durable: true,
        auto_delete: false,
        owner: Some(Box::new(owner)),
        shard: ShardId(5),
        created: Some(Version(6)),
        home: None,
        arguments: FieldTable::new().with("x-queue-type", "quorum"),
    }
}

const HOME: NodeIncarnation = NodeIncarnation {
    node: NodeId(2),
    incarnation: 3,
};

fn transient_exchange(durable: ExchangeRow) -> ExchangeRow {
    ExchangeRow {
        durable: false,
        ..durable
    }
}

fn transient_queue() -> QueueRow {
    QueueRow {
        owner: None,
        home: Some(Box::new(HOME)),
        durable: false,
        ..queue_row()
    }
}

fn tombstone() -> (RowKey, bytes::Bytes) {
    let tombstone = Tombstone {
        queue: QueueId(258),
        shard: ShardId(3),
    };
    match tombstone.put() {
        warren_cluster_core::rows::Write::Put { row, value } => (row, value),
        _ => panic!("a tombstone is put"),
    }
}

fn incarnation() -> (RowKey, bytes::Bytes) {
    let incarnation = IncarnationRow {
        incarnation: HOME.incarnation,
        fenced: true,
    };
    match incarnation.put(HOME.node) {
        warren_cluster_core::rows::Write::Put { row, value } => (row, value),
        _ => panic!("a life is put"),
    }
}

/// One row of each kind.
fn examples() -> Vec<(RowKey, bytes::Bytes)> {
    let (user, vhost) = ("u", "/");
    let binding = BindingKey {
        vhost,
        source: b"s",
        destination: b"d",
        destination_kind: DestinationKind::Exchange,
        routing_key: b"k",
        arguments: FieldTable::new().with("b", 1).with("a", "x"),
    };
    let topic = TopicPermissionKey {
        user,
        vhost,
        exchange: b"x",
    };
    let vhost_row = VhostRow {
        description: "d".to_owned(),
        tags: vec!["t".to_owned()],
        default_queue_type: "quorum".to_owned(),
        generation: 0,
    };
    let user_row = UserRow {
        password_hash: vec![1, 2, 3, 4, 5],
        algorithm: HashingAlgorithm::Sha512,
        tags: vec!["administrator".to_owned(), "t".to_owned()],
        limits: UserLimits {
            connections_max: Some(3),
            channels_max: None,
            ..UserLimits::default()
        },
        generation: 0,
    };
    let permission = PermissionRow {
        configure: "^c".to_owned(),
        write: String::new(),
        read: ".*".to_owned(),
    };
    let topic_row = TopicPermissionRow {
        write: "w".to_owned(),
        read: "r".to_owned(),
    };
    let exchange = ExchangeRow {
        kind: ExchangeKind::Headers,
        durable: true,
        auto_delete: true,
        internal: true,
        arguments: FieldTable::new().with("alternate-exchange", "ae"),
    };
    let name: &[u8] = b"n";
    vec![
        (VhostKey { name: vhost }.encode(), vhost_row.encode()),
        (UserKey { name: user }.encode(), user_row.encode()),
        (PermissionKey { user, vhost }.encode(), permission.encode()),
        (topic.encode(), topic_row.encode()),
        (ExchangeKey { vhost, name }.encode(), exchange.encode()),
        (
            ExchangeKey { vhost, name }.encode(),
            transient_exchange(exchange).encode(),
        ),
        (QueueKey { vhost, name }.encode(), queue_row().encode()),
        (
            QueueKey { vhost, name }.encode(),
            transient_queue().encode(),
        ),
        (binding.encode(), BindingKey::value()),
        tombstone(),
        incarnation(),
    ]
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<_> = text
        .chars()
        .filter_map(|digit| digit.to_digit(16))
        .collect();
    digits
        .chunks(2)
        .map(|pair| (pair[0] * 16 + pair[1]) as u8)
        .collect()
}

/// Each line of the file is `kind key value = decoded form`. Never remove a released format from
/// it.
#[test]
fn rows_of_every_released_format_decode() {
    let mut kinds = Vec::new();
    for line in include_str!("testdata/rows.txt").lines() {
        let (bytes, expected) = line.split_once(" = ").expect("bytes = meaning");
        let mut words = bytes.split(' ');
        let mut word = || words.next().unwrap_or_default();
        let kind = word().parse().expect("a number");
        kinds.push(kind);
        let (key, value) = (unhex(word()), unhex(word()));
        assert_eq!(read(kind, &key, &value).as_deref(), Ok(expected), "{line}");
    }
    assert!(KINDS.into_iter().all(|kind| kinds.contains(&kind)));
    assert!(kinds.contains(&kind::INCARNATION));
}

#[test]
fn rows_are_written_as_in_the_newest_format() {
    let text: String = examples()
        .iter()
        .map(|(row, value)| {
            let meaning = read(row.kind, &row.key, value).expect("it was just written");
            format!(
                "{} {} {} = {meaning}\n",
                row.kind,
                hex(&row.key),
                hex(value)
            )
        })
        .collect();
    assert!(
        include_str!("testdata/rows.txt").ends_with(&text),
        "now:\n{text}"
    );
}

#[test]
fn truncated_or_newer_rows_never_decode_as_the_original() {
    for (row, value) in examples() {
        for cut in 0..row.key.len() {
            // A truncated key may be valid with fewer arguments, but must never decode to the same
            // key.
            let whole = read(row.kind, &row.key, &value);
            assert_ne!(read(row.kind, &row.key[..cut], &value), whole);
        }
        for cut in 0..value.len() {
            let whole = read(row.kind, &row.key, &value);
            assert_ne!(read(row.kind, &row.key, &value[..cut]), whole);
        }
        let known = match row.kind {
            kind::USER => 3,
            kind::VHOST => 2,
            _ => 1,
        };
        let found = known + 1;
        let newer = [&[found][..], &value[1..]].concat();
        assert_eq!(
            read(row.kind, &row.key, &newer),
            Err(RowError::Version { found, known })
        );
    }
}

#[test]
fn binding_key_ignores_the_order_of_arguments() {
    let key = |arguments| {
        let key = BindingKey {
            vhost: "/",
            source: b"s",
            destination: b"d",
            destination_kind: DestinationKind::Queue,
            routing_key: b"k",
            arguments,
        };
        key.encode()
    };
    let ab = FieldTable::new().with("a", 1).with("b", 2);
    let ba = FieldTable::new().with("b", 2).with("a", 1);
    assert_eq!(key(ab.clone()), key(ba));
    assert_ne!(key(ab), key(FieldTable::new().with("a", 1)));
    assert_ne!(key(FieldTable::new()), key(FieldTable::new().with("a", 1)));
    for key in [key(FieldTable::new()), key(FieldTable::new().with("a", 1))] {
        let (vhost, fields) = BindingFields::decode(&key.key).expect("it was just encoded");
        assert_eq!(fields.encode(vhost), key);
    }
}

#[test]
fn queue_id_is_the_version_of_the_row_that_created_it() {
    let fresh = QueueRow {
        created: None,
        ..queue_row()
    };
    assert_eq!(fresh.id(RowStore::Replicated, Version(4)), QueueId(4));
    assert_eq!(fresh.id(RowStore::Local, Version(4)), QueueId::local(4));
    assert_eq!(
        queue_row().id(RowStore::Replicated, Version(40)),
        QueueId(6)
    );
}

#[test]
fn only_uniquely_named_exclusive_queues_and_their_bindings_are_local() {
    assert_eq!(RowStore::of_queue(true, false), RowStore::Replicated);
    assert_eq!(RowStore::of_queue(true, true), RowStore::Local);
    assert_eq!(RowStore::of_queue(false, true), RowStore::Replicated);
    assert_eq!(
        RowStore::of_binding(RowStore::Replicated, RowStore::Local),
        RowStore::Local
    );
    assert_eq!(
        RowStore::of_binding(RowStore::Replicated, RowStore::Replicated),
        RowStore::Replicated
    );
    for store in [RowStore::Replicated, RowStore::Local] {
        assert_eq!(RowStore::of_shard(store.shard()), Some(store));
    }
    assert_eq!(RowStore::of_shard(ShardId(1)), None);
}

proptest! {
    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(
        kind in KINDS,
        key in proptest::collection::vec(any::<u8>(), 0..40),
        value in proptest::collection::vec(any::<u8>(), 0..60),
    ) {
        let versioned = [&[1][..], &value].concat();
        let _ = read(kind, &key, &value);
        let _ = read(kind, &key, &versioned);
    }

    #[test]
    fn keys_with_arbitrary_names_round_trip(
        vhost in ".{0,9}",
        names in proptest::array::uniform3(any::<[u8; 5]>()),
    ) {
        let key = BindingKey {
            vhost: &vhost,
            source: &names[0],
            destination: &names[1],
            destination_kind: DestinationKind::Queue,
            routing_key: &names[2],
            arguments: FieldTable::new(),
        };
        let encoded = key.encode();
        prop_assert_eq!(BindingKey::decode(&encoded.key), Ok(key));
    }
}

#[test]
fn user_has_the_newest_format_only_with_a_generation() {
    for (generation, format) in [(0, 1), (7, 3)] {
        let row = UserRow {
            generation,
            ..UserRow::default()
        };
        assert_eq!(row.encode()[0], format);
        assert_eq!(UserRow::decode(&row.encode()), Ok(row));
    }
}
