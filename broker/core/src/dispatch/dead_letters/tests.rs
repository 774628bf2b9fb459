//! Tests dead-letter routing against real definitions.

use std::sync::Arc;

use warren_cluster_core::ids::Time;
use warren_cluster_core::read::Reader;

use super::*;
use crate::definitions::{
    ApplyTo, BindingKey, ExchangeKey, ExchangeKind, ExchangeRow, HOLDING_QUEUE, PolicyKey,
    PolicyKind, PolicyRow, QueueKey, QueueRow, VhostKey, VhostRow,
};
use crate::ids::MessageId;
use crate::shard::command::broadcast::CHUNK_QUEUES;
use crate::shard::command::{Command, decode};
use crate::shard::input::Input;

const NOW: Time = Time(1_700_000_000_000);

/// An exchange `x` with an internal queue, bound to all these queues in one shard. The queue
/// `later` holds messages until the time in their `eta` header.
fn topology(kind: ExchangeKind, queues: &[&str]) -> Topology {
    let vhost = "/";
    let exchange = ExchangeRow {
        kind,
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: FieldTable::new().with("x-delayed-type", "fanout"),
    };
    let policy = PolicyRow {
        pattern: "^later$".to_owned(),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition: FieldTable::new().with("hold-until-header", "eta"),
    };
    let policy_key = PolicyKey {
        vhost,
        kind: PolicyKind::User,
        name: "hold",
    };
    let exchange_key = ExchangeKey { vhost, name: b"x" };
    let mut rows = vec![
        (
            VhostKey { name: vhost }.encode(),
            VhostRow::default().encode(),
        ),
        (exchange_key.encode(), exchange.encode()),
        (policy_key.encode(), policy.encode()),
    ];
    let own = kind.own_queue().map(|own| own.name(b"x"));
    let names = queues.iter().map(|name| name.as_bytes());
    for name in names.chain([HOLDING_QUEUE]).chain(own.as_deref()) {
        let row = QueueRow::durable_classic(ShardId(3));
        rows.push((QueueKey { vhost, name }.encode(), row.encode()));
    }
    for name in queues {
        let binding = BindingKey {
            vhost,
            source: b"x",
            destination: name.as_bytes(),
            destination_kind: DestinationKind::Queue,
            routing_key: b"",
            arguments: FieldTable::new(),
        };
        rows.push((binding.encode(), BindingKey::value()));
    }
    crate::testing::topology_of(rows)
}

fn encoded(parts: &MessageParts<'_>) -> Bytes {
    let mut out = BytesMut::new();
    parts.encode(&mut out);
    out.freeze()
}

fn queue_of(topology: &Topology, name: &[u8]) -> QueueId {
    let queue = topology.vhost("/").and_then(|vhost| vhost.queue(name));
    queue.expect("it is there").id()
}

/// An expired message of the queue `from`, which has no dead-letter target.
fn expired(topology: &Topology, from: &[u8], parts: &MessageParts<'_>) -> DeadMessage {
    DeadMessage {
        shard: ShardId(1),
        queue: queue_of(topology, from),
        id: MessageId(1),
        reason: DeathReason::Expired,
        time: NOW,
        was_dead_letter: false,
        targets: Vec::new().into(),
        looked_up: Vec::new(),
        message: encoded(parts),
    }
}

/// The queues and the encoded message of each dead letter that this route sends.
fn sent(route: Input, dead: &DeadMessage) -> Vec<(Vec<QueueId>, Vec<u8>)> {
    let Input::Route { head, to, .. } = route else {
        unreachable!("the definitions are there");
    };
    let letters: Vec<OutgoingDeadLetter> = to
        .iter()
        .zip(1..)
        .map(|((_, queues), number)| OutgoingDeadLetter {
            number,
            queues: queues.as_slice().into(),
            head: head.clone(),
            message: dead.message.clone(),
        })
        .collect();
    let batch = commands(ShardId(1), &letters, 1, WhenFull::Refuse);
    let mut reader = Reader::new("letters", batch.payload());
    let mut all = Vec::new();
    while !reader.is_empty() {
        let Ok(Command::Enqueue {
            queues, message, ..
        }) = decode(&mut reader)
        else {
            unreachable!("a letter");
        };
        all.push((queues.iter().collect(), message.to_vec()));
    }
    all
}

fn route(topology: &Topology, dead: &DeadMessage) -> Input {
    Router::default().route(topology, dead, CHUNK_QUEUES)
}

/// Routes a message with these headers from the queue `from`. Returns the queues and the headers of
/// each dead letter.
fn passed(
    topology: &Topology,
    from: &[u8],
    (headers, was_dead_letter): (&FieldTable, bool),
) -> Vec<(Vec<QueueId>, FieldTable)> {
    let properties = Properties::EMPTY.edit().headers_from(headers).finish();
    let parts = MessageParts {
        properties: &properties,
        body: b"body",
        ..MessageParts::default()
    };
    let dead = DeadMessage {
        was_dead_letter,
        ..expired(topology, from, &parts)
    };
    let mut all = Vec::new();
    for (queues, message) in sent(route(topology, &dead), &dead) {
        let parts = MessageParts::decode(&message).expect("a message");
        assert_eq!(parts.body, b"body");
        let headers = super::headers(Properties::from_raw(parts.properties));
        all.push((queues, headers));
    }
    all
}

fn target(exchange: &[u8], routing_key: Option<&str>) -> Arc<[DeadLetterTarget]> {
    Arc::new([DeadLetterTarget {
        exchange: exchange.into(),
        routing_key: routing_key.map(|it| it.as_bytes().into()),
        at_least_once: false,
    }])
}

#[test]
fn message_from_a_deduplicating_exchange_is_held_for_its_queue() {
    let topology = topology(ExchangeKind::Deduplicating, &["later", "now"]);
    let queue = |name: &[u8]| queue_of(&topology, name);
    let (later, now) = (vec![queue(b"later")], vec![queue(b"now")]);
    let until = |millis: u64| {
        let time = FieldValue::Long((NOW.0 + millis) as i64);
        FieldTable::new().with("eta", time)
    };
    let over = until(0);
    let letters = passed(&topology, b"amq.deduplicated.x", (&over, false));
    assert_eq!(letters, [([&later[..], &now].concat(), over)]);

    let due = until(50);
    let mut letters = passed(&topology, b"amq.deduplicated.x", (&due, false));
    let (waits_in, waiting) = letters.pop().expect("it waits");
    assert_eq!(letters, [(now, due.clone())], "as it was published");
    assert_eq!(waits_in, [queue(HOLDING_QUEUE)]);
    let properties = Properties::EMPTY.edit().headers_from(&waiting).finish();
    let headers = Properties::from_raw(&properties).headers();
    assert_eq!(headers.and_then(message::held_until), Some(NOW.0 + 50));
    let letters = passed(&topology, HOLDING_QUEUE, (&waiting, true));
    assert_eq!(letters, [(later, due)], "as it was published");
}

#[test]
fn smallest_delay_is_negated_without_overflow() {
    let topology = topology(ExchangeKind::Delayed, &["q"]);
    let headers = FieldTable::new().with(DELAY, i64::MIN);
    let letters = passed(&topology, b"amq.delayed.x", (&headers, false));
    let expected = FieldTable::new().with(DELAY, i64::MAX);
    assert_eq!(letters, [(vec![queue_of(&topology, b"q")], expected)]);
}

#[test]
fn first_death_is_encoded_like_any_other_and_has_a_short_head() {
    let topology = topology(ExchangeKind::Fanout, &["q", "dead"]);
    let properties = Properties::EMPTY
        .edit()
        .content_type(ShortStr::from_static("text/plain"))
        .headers_from(&FieldTable::new().with("trace", "abc"))
        .expiration(ShortStr::from_static("5"))
        .message_id(ShortStr::from_static("17"))
        .finish();
    for (properties, key) in [
        (&properties[..], None),
        (&properties[..], Some("")),
        (&[][..], Some("other")),
    ] {
        let parts = MessageParts {
            exchange: b"in",
            routing_key: b"key",
            properties,
            native: &[],
            body: b"body",
        };
        let dead = DeadMessage {
            targets: target(b"x", key),
            ..expired(&topology, b"q", &parts)
        };
        let vhost = topology.vhost("/").expect("a vhost");
        let queue = vhost.queue(b"q").expect("a queue");
        let edited = find_by(
            vhost,
            queue,
            &dead.targets[0],
            (&dead, &parts),
            &mut Notes::default(),
        );
        let expected = [&edited.expect("a route").0[..], parts.body].concat();
        let route = route(&topology, &dead);
        let Input::Route { head, dropped, .. } = &route else {
            unreachable!("the definitions are there");
        };
        let is_short = FirstDeath::decode(head).is_some();
        assert_eq!((is_short, *dropped), (true, 1));
        let to = vec![queue_of(&topology, b"dead")];
        assert_eq!(sent(route, &dead), [(to, expected)]);
    }
}

#[test]
fn message_gets_the_same_route_after_any_other_message_as_alone() {
    for kind in [ExchangeKind::Direct, ExchangeKind::Random] {
        let topology = topology(kind, &["q", "a", "b"]);
        let message = |routing_key: &[u8], headers: &FieldTable| {
            let properties = Properties::EMPTY.edit().headers_from(headers).finish();
            let parts = MessageParts {
                routing_key,
                properties: &properties,
                ..MessageParts::default()
            };
            DeadMessage {
                targets: target(b"", None),
                ..expired(&topology, b"q", &parts)
            }
        };
        let plain = FieldTable::new();
        let copy = FieldTable::new().with(CC, vec![FieldValue::from("b")]);
        let mut all = vec![message(b"a", &copy), message(b"b", &plain)];
        let changes: [&dyn Fn(&mut DeadMessage); 5] = [
            &|it| it.id = MessageId(2),
            &|it| it.reason = DeathReason::Rejected,
            &|it| it.time = Time(NOW.0 + 1000),
            &|it| it.queue = queue_of(&topology, b"a"),
            &|it| it.targets = target(b"", Some("b")),
        ];
        for change in changes {
            all.push(message(b"a", &plain));
            change(all.last_mut().expect("just added"));
        }
        all.extend((1..9).map(|id| DeadMessage {
            id: MessageId(id),
            targets: target(b"x", Some("")),
            ..message(b"a", &plain)
        }));
        for (first, second) in all.iter().flat_map(|a| all.iter().map(move |b| (a, b))) {
            let mut router = Router::default();
            for dead in [first, second] {
                let routed = router.route(&topology, dead, CHUNK_QUEUES);
                assert_eq!(routed, route(&topology, dead), "after {first:?}");
            }
        }
    }
}

#[test]
fn a_delayed_broadcast_is_divided_into_chunks() {
    let names = Vec::from_iter((0..1100).map(|number| format!("user.{number}")));
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let topology = topology(ExchangeKind::Delayed, &names);
    let letters = passed(&topology, b"amq.delayed.x", (&FieldTable::new(), false));
    assert!(letters.iter().map(|it| it.0.len()).eq([512, 512, 76]));
    let all = names.iter().map(|it| queue_of(&topology, it.as_bytes()));
    assert!(letters.into_iter().flat_map(|it| it.0).eq(all));
}

#[test]
fn native_part_survives_deaths_and_delays() {
    let topology = topology(ExchangeKind::Delayed, &["from", "to"]);
    let target = DeadLetterTarget {
        routing_key: Some(b"to"[..].into()),
        ..DeadLetterTarget::default()
    };
    let (native, body) = (&b"\x02sections"[..], &b"body"[..]);
    let mut message = encoded(&MessageParts {
        native,
        body,
        ..MessageParts::default()
    })
    .to_vec();
    for from in [&b"from"[..], b"from", b"amq.delayed.x"] {
        let dead = DeadMessage {
            targets: [target.clone()].into(),
            ..expired(
                &topology,
                from,
                &MessageParts::decode(&message).expect("is valid"),
            )
        };
        (_, message) = sent(route(&topology, &dead), &dead).remove(0);
        let parts = MessageParts::decode(&message).expect("is valid");
        assert_eq!((parts.native, parts.body), (native, body));
    }
}

#[test]
fn numbers_of_an_unlogged_shard_rise_beyond_32_bits_and_across_a_restart() {
    use super::{incarnation_to_skip, unlogged_number};

    for count in [1, (1 << 32) - 1, 1 << 32, 1 << 49] {
        assert!(unlogged_number(7, count) < unlogged_number(7, count + 1));
        // The node may not have noticed the last billion.
        let next = incarnation_to_skip(7, count.saturating_sub(1 << 30)) + 1;
        assert!(
            unlogged_number(7, count) < unlogged_number(next, 1),
            "{count}"
        );
    }
}
