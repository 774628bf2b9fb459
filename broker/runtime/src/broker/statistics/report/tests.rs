//! Tests the encoding of statistics between nodes.

use warren_broker_core::endpoint::counters::Count;
use warren_broker_core::ids::{Holder, QueueId};

use super::*;

fn beyond<T: Part>(now: &T, known: &T) -> Bytes {
    let mut out = Vec::new();
    now.encode_beyond(known, &mut out);
    out.into()
}

#[test]
fn only_changed_queues_are_sent() {
    let queues = |ids: std::ops::Range<u64>, busy| {
        let ready = |id| 1 + u64::from(id == busy);
        let levels = ids.clone().map(|id| QueueLevels {
            id: QueueId(id),
            ready: ready(id),
            ..QueueLevels::default()
        });
        let traffic = ids.map(|id| (QueueId(id), Traffic::of(Count::Ack, ready(id))));
        Queues {
            levels: table::Table::of(levels.map(|it| (it.id, it))),
            traffic: table::Table::of(traffic),
            ..Queues::default()
        }
    };
    let (known, now) = (queues(0..1000, 5), queues(2..1001, 6));
    let bytes = beyond(&now, &known);
    assert!(bytes.len() < 80, "{} bytes", bytes.len());
    assert_eq!(Queues::decode_beyond(&known, bytes), Ok(now));
}

#[test]
fn only_changed_connections_are_sent() {
    let connection = |session, state: &str| {
        let connection = Connection {
            session,
            state: state.to_owned(),
            ..Connection::default()
        };
        (connection.id(), Arc::new(connection))
    };
    let known = Connections {
        open: (0..1000).map(|id| connection(id, "running")).collect(),
        changes: Arc::default(),
    };
    let mut now = known.clone();
    now.open.remove(&SessionId(3));
    now.open
        .extend([connection(4, "blocked"), connection(1000, "running")]);
    let bytes = beyond(&now, &known);
    assert!(bytes.len() < 80, "{} bytes", bytes.len());
    assert_eq!(Connections::decode_beyond(&known, bytes), Ok(now));
}

#[test]
fn only_changed_consumers_are_sent() {
    let part = |channel: &Channel| {
        let channels = vec![channel.clone()];
        let connection = Arc::new(Connection {
            channels,
            ..Connection::default()
        });
        Connections {
            open: ById::from_iter([(connection.id(), connection)]),
            changes: Arc::default(),
        }
    };
    let set = |number, unacked| {
        (
            number,
            Some(Consumer {
                number,
                unacked,
                ..Consumer::default()
            }),
        )
    };
    let mut channel = Channel::default();
    channel.consumers.update((1..=5000).map(|it| set(it, 0)));
    let known = part(&channel);
    let removed = (1..100).chain([9000]).map(|it| (it, None));
    channel
        .consumers
        .update(removed.chain([set(5001, 0), set(700, 3)]));
    let listed = channel.consumers.iter().map(|it| (it.number, it.unacked));
    assert!(listed.eq((100..=5001).map(|it| (it, if it == 700 { 3 } else { 0 }))));
    assert_eq!(channel.consumers.count(), 4902);

    let now = part(&channel);
    let delta = beyond(&now, &known);
    assert!(delta.len() < 500);
    assert_eq!(Connections::decode_beyond(&known, delta), Ok(now));
}

#[test]
fn queues_round_trip_and_truncated_bytes_are_refused() {
    let levels = QueueLevels {
        id: QueueId(7),
        ready: 3,
        bytes: 30,
        active: Some(Holder {
            session: SessionId(9),
            number: 2,
        }),
        ..QueueLevels::default()
    };
    let traffic = [(QueueId(7), Traffic::of(Count::Ack, 5))];
    let queues = Queues {
        led: vec![1],
        levels: table::Table::of([(levels.id, levels)].into_iter()),
        traffic: table::Table::of(traffic.into_iter()),
        ..Queues::default()
    };
    let nothing = Queues::default();
    let bytes = beyond(&queues, &nothing);
    // Other versions read these bytes, so they must not change.
    let known = b"\x26\x0a\x00\x12\x01\x01\
                  \x1a\x0e\x0d\x07\0\0\x03\x1e\0\0\0\0\0\x01\x09\x02\
                  \x22\x0f\x0e\x07\0\0\0\0\0\0\0\0\0\0\0\0\x05";
    assert_eq!(bytes, &known[..]);
    assert_eq!(Queues::decode_beyond(&nothing, bytes.clone()), Ok(queues));
    assert!(Queues::decode_beyond(&nothing, bytes.slice(..bytes.len() - 1)).is_err());
}

#[test]
fn node_without_discards_differs_from_a_node_that_does_not_count_them() {
    let mut counted = QueueDiscards::default();
    counted.recent = 3;
    let some = table::Table::of([(QueueId(7), counted)].into_iter());
    let mut known = Queues::default();
    for discards in [None, Some(table::Table::default()), Some(some)] {
        let now = Queues {
            discards,
            troubles: ConsumerTroubles {
                stuck_queues: vec![1],
                stuck_after_seconds: 60,
                ..ConsumerTroubles::default()
            },
            ..Queues::default()
        };
        let read = Queues::decode_beyond(&known, beyond(&now, &known));
        assert_eq!(read.as_ref(), Ok(&now));
        known = now;
    }
}

#[test]
fn counters_of_a_later_version_are_ignored() {
    let counters = Counters::decode(&b"\x08\x02\xf8\x01\x09"[..]);
    assert_eq!(counters, Ok(Counters(Traffic::of(Count::Publish, 2))));
}

#[test]
fn connection_name_yields_ipv4_and_ipv6_addresses() {
    let connection = Connection {
        name: "[::1]:4000 -> 127.0.0.1:5672".to_owned(),
        ..Connection::default()
    };
    assert_eq!(connection.ends(), [("::1", 4000), ("127.0.0.1", 5672)]);
}

fn connection_of(protocol: &str, properties: &FieldTable) -> Connection {
    Connection {
        other_protocol: Some(protocol.to_owned()),
        client_properties: properties.to_bytes().into(),
        ..Connection::default()
    }
}

#[test]
fn api_writes_versions_of_mqtt_with_dashes() {
    for (reported, listed) in [
        ("MQTT 3.1.0", "MQTT 3-1"),
        ("MQTT 3.1.1", "MQTT 3-1-1"),
        ("Web MQTT 5.0", "Web MQTT 5-0"),
        ("STOMP 1.2", "STOMP 1.2"),
    ] {
        let connection = connection_of(reported, &FieldTable::new());
        assert_eq!(connection.api_protocol_name(), listed);
    }
}

#[test]
fn amqp10_client_without_a_name_is_named_after_its_container() {
    let unnamed = FieldTable::new().with("container_id", "container");
    let named = unnamed.clone().with("connection_name", "name");
    for (protocol, properties, name) in [
        ("AMQP 1-0", &unnamed, Some("container")),
        ("AMQP 1-0", &named, Some("name")),
        ("STOMP 1.2", &unnamed, None),
    ] {
        let connection = connection_of(protocol, properties);
        assert_eq!(connection.user_provided_name(), name.map(str::as_bytes));
    }
}
