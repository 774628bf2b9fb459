//! The message counters of a session.

use std::collections::BTreeMap;

use warren_protocol::methods::{BasicAck, BasicGet, BasicReject, ChannelClose, ConfirmSelect};
use warren_protocol::{FieldTable, Properties};

use super::delivery_order::consume;
use super::world::{World, publish_flagged, publish_frames, short};
use crate::endpoint::counters::{ChannelCounters, Count, Traffic};

fn of(counts: &[(Count, u64)]) -> Traffic {
    let mut traffic = Traffic::default();
    counts.iter().for_each(|(count, n)| traffic[*count] = *n);
    traffic
}

fn by_exchange(tally: ChannelCounters) -> BTreeMap<Vec<u8>, Traffic> {
    let mut all = BTreeMap::<Vec<u8>, Traffic>::new();
    for (name, traffic) in tally.exchanges.into_entries() {
        *all.entry(name.as_bytes().to_vec()).or_default() += &traffic;
    }
    all
}

fn of_queues(tally: ChannelCounters) -> Traffic {
    let mut all = Traffic::default();
    tally.queues.into_entries().for_each(|(_, it)| all += &it);
    all
}

#[test]
fn a_publish_counts_once_however_many_queues_get_it() {
    let mut world = World::new();
    let client = world.connect();
    world.bind("amq.fanout", "q1", "");
    world.bind("amq.fanout", "q2", "");
    world.send(client, 1, ConfirmSelect { nowait: false });
    let empty = Properties::EMPTY;
    world.bytes(
        client,
        &publish_frames(1, "amq.fanout", "", empty, &[0; 101]),
    );
    world.publish(client, 1, "nowhere", "dropped");
    world.bytes(
        client,
        &publish_flagged(1, ("", "nowhere"), (true, false), empty, b"back"),
    );
    world.said(client);
    let (number, tally) = world.session(client).take_counters().channels.remove(0);
    assert_eq!((number, tally.confirms), (1, 3));
    assert_eq!(
        (&tally.sizes.counts[..3], tally.sizes.bytes),
        (&[2, 1, 0][..], 112)
    );
    let exchanges = by_exchange(*tally);
    let routed = [
        (Count::Publish, 1),
        (Count::PublishConfirm, 1),
        (Count::Routed, 2),
    ];
    assert_eq!(exchanges[&b"amq.fanout"[..]], of(&routed));
    let unroutable = [
        (Count::Publish, 2),
        (Count::PublishConfirm, 2),
        (Count::ReturnUnroutable, 1),
        (Count::DropUnroutable, 1),
    ];
    assert_eq!(exchanges[&b""[..]], of(&unroutable));
    assert!(world.session(client).take_counters().channels.is_empty());
}

#[test]
fn what_a_closed_channel_has_counted_stays_with_its_session() {
    let mut world = World::new();
    let client = world.connect();
    for body in ["one", "two"] {
        world.publish(client, 1, "q1", body);
    }
    for queue in ["q1", "q2"] {
        let (queue, no_ack) = (short(queue), false);
        world.send(client, 1, BasicGet { queue, no_ack });
    }
    let (delivery_tag, requeue) = (1, true);
    world.send(
        client,
        1,
        BasicReject {
            delivery_tag,
            requeue,
        },
    );
    consume(&mut world, client, "q1", &FieldTable::new());
    let (delivery_tag, multiple) = (3, true);
    world.send(
        client,
        1,
        BasicAck {
            delivery_tag,
            multiple,
        },
    );
    let close = ChannelClose {
        reply_code: 200,
        reply_text: short(""),
        class_id: 0,
        method_id: 0,
    };
    world.send(client, 1, close);
    let tally = world.session(client).take_counters();
    assert_eq!((tally.channels.len(), tally.channels_closed), (0, 1));
    let expected = [
        (Count::Get, 1),
        (Count::GetEmpty, 1),
        (Count::Deliver, 2),
        (Count::Redeliver, 1),
        (Count::Ack, 2),
    ];
    assert_eq!(of_queues(tally.closed), of(&expected));
}

#[test]
fn no_count_is_lost_among_many_exchanges() {
    let mut world = World::new();
    let client = world.connect();
    let names: Vec<String> = (0..20).map(|number| format!("x{number}")).collect();
    for name in &names {
        world.exchange(name, crate::definitions::ExchangeKind::Fanout, false);
    }
    for name in names.iter().cycle().take(60) {
        world.bytes(client, &publish_frames(1, name, "", Properties::EMPTY, b""));
    }
    let (_, tally) = world.session(client).take_counters().channels.remove(0);
    let published = by_exchange(*tally)
        .into_values()
        .map(|it| it[Count::Publish]);
    assert_eq!(published.collect::<Vec<_>>(), [3; 20]);
}
