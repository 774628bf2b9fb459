//! Tests the chunks of a broadcast, and the limits on a session's memory in both directions.

use warren_protocol::methods::{BasicGet, ConfirmSelect};
use warren_protocol::{FieldTable, Properties};

use super::dead_letters::{dead_letters_to, world};
use super::delivery_order::{consume, delivered, drain};
use super::discards::{discards, levels, limited};
use super::world::{World, publish_frames, short};
use crate::definitions::ExchangeKind;
use crate::discards::Discard;
use crate::dispatch::work::Item;
use crate::endpoint::event::Event;
use crate::shard::effect::Effect;
use crate::shard::input::Input;

#[test]
fn held_broadcasts_respect_the_limit_in_flight_and_are_confirmed_after_all_chunks() {
    let mut world = World::new();
    world.endpoint_options().broadcast_chunk_queues = 1;
    world.endpoint_options().in_flight_bytes_max = 1;
    world.endpoint_options().copied_bytes_max = 1;
    world.exchange("all", ExchangeKind::Fanout, false);
    world.bind("all", "q1", "");
    world.bind("all", "q3", "");
    let client = world.connect();
    world.send(client, 1, ConfirmSelect { nowait: true });
    // The publishes are held until the get has its response.
    world.hold = true;
    world.send(
        client,
        1,
        BasicGet {
            queue: short("q2"),
            no_ack: true,
        },
    );
    for body in [b"a", b"b"] {
        world.bytes(
            client,
            &publish_frames(1, "all", "", Properties::EMPTY, body),
        );
    }
    let (session, request) = world.waiting.pop_front().unwrap();
    let Item::Request {
        input: Input::Get { token, .. },
        ..
    } = request
    else {
        panic!("expected the get, found {request:?}");
    };
    world.event(
        client,
        Event::Shard(Effect::GetResult {
            session,
            token,
            message: None,
            ready: 0,
        }),
    );
    assert_eq!(world.waiting.len(), 2, "the chunks of the first broadcast");
    assert!(!world.said(client).concat().contains("basic.ack"));
    world.release();
    assert!(world.said(client).concat().contains("basic.ack"));
    consume(&mut world, client, "q3", &FieldTable::new());
    assert_eq!(delivered(&mut world, &[client]), ["0:a", "0:b"]);
}

#[test]
fn session_pauses_its_consumers_until_it_has_written_their_messages() {
    let mut world = World::new();
    (
        world.options.unwritten_bytes_max,
        world.options.unwritten_deliveries_min,
    ) = (0, 0);
    let client = world.connect();
    consume(&mut world, client, "q1", &FieldTable::new());
    world.hold = true;
    for body in ["a", "b", "c"] {
        world.publish(client, 1, "q1", body);
    }
    world.release();
    assert!(world.asked.concat().contains("is_paused: true"));
    assert_eq!(delivered(&mut world, &[client]), ["0:a", "0:b", "0:c"]);
}

#[test]
fn limited_queues_share_a_batch_and_only_full_ones_refuse() {
    let dying = dead_letters_to("q2")
        .with("x-overflow", "reject-publish-dlx")
        .with("x-max-length", 1);
    let mut queues = Vec::new();
    for number in 0..8 {
        queues.extend(
            [
                ("full", limited(1)),
                ("free", limited(9)),
                ("dying", dying.clone()),
            ]
            .map(|(name, arguments)| (format!("{name}{number}"), arguments)),
        );
    }
    let (mut world, client) = world(&Vec::from_iter(
        queues.iter().map(|it| (&*it.0, it.1.clone())),
    ));
    for (name, _) in &queues {
        world.bind("amq.fanout", name, "");
    }
    world.send(client, 1, ConfirmSelect { nowait: true });
    for response in ["basic.ack", "basic.nack"] {
        world.hold = true;
        world.bytes(
            client,
            &publish_frames(1, "amq.fanout", "", Properties::EMPTY, b"x"),
        );
        let batches = world
            .waiting
            .iter()
            .filter(|it| matches!(it.1, Item::Propose { .. }));
        assert!(batches.count() <= world.lane.shards().count());
        world.release();
        assert!(world.said(client).concat().contains(response));
    }
    world.wait_ms(1000);
    for (name, _) in &queues {
        assert_eq!(
            levels(&world, name).ready,
            1 + u64::from(name.starts_with("free")),
            "{name}"
        );
    }
    assert_eq!(levels(&world, "q2").ready, 8);
}

/// Binds eight queues of each kind to `amq.fanout`. The limited ones take one message.
fn limited_and_plain_queues() -> World {
    let dying = dead_letters_to("q2")
        .with("x-overflow", "reject-publish-dlx")
        .with("x-max-length", 1);
    let kinds = [
        ("full", limited(1)),
        ("dying", dying),
        ("plain", FieldTable::new()),
    ];
    let queues = (0..8).flat_map(|number| {
        let kinds = kinds.iter();
        kinds.map(move |(kind, arguments)| (format!("{kind}{number}"), arguments.clone()))
    });
    let queues = Vec::from_iter(queues);
    let (mut world, _) = world(&Vec::from_iter(
        queues.iter().map(|it| (&*it.0, it.1.clone())),
    ));
    for (name, _) in &queues {
        world.bind("amq.fanout", name, "");
    }
    world
}

#[test]
fn broadcast_without_confirms_is_counted_or_dead_lettered_by_full_queues() {
    // With chunks of one queue, the publisher does not look up which queues have a limit.
    for chunk_queues in [512, 1] {
        let mut world = limited_and_plain_queues();
        world.endpoint_options().broadcast_chunk_queues = chunk_queues;
        let client = world.connect();
        let frames = publish_frames(1, "amq.fanout", "", Properties::EMPTY, b"x");
        world.bytes(client, &frames.repeat(3));
        world.wait_ms(1000);
        assert!(world.said(client).is_empty(), "the connection stays open");
        for (kind, ready) in [("full", 1), ("dying", 1), ("plain", 3)] {
            let mut queues = (0..8).map(|number| levels(&world, &format!("{kind}{number}")));
            assert!(queues.all(|it| it.ready == ready), "{kind}");
        }
        assert_eq!(levels(&world, "q2").ready, 16);
        assert_eq!(discards(&mut world, client), [(Discard::QueueFull, 16)]);
    }
}

#[test]
fn large_broadcast_is_nacked_if_the_leader_finds_one_of_its_queues_full() {
    let mut world = limited_and_plain_queues();
    world.endpoint_options().broadcast_chunk_queues = 2;
    for name in (0..16).map(|number| format!("other{number}")) {
        world.queue(&name, 1);
        world.bind("amq.fanout", &name, "");
    }
    let client = world.connect();
    world.send(client, 1, ConfirmSelect { nowait: true });
    for response in ["basic.ack", "basic.nack"] {
        let frames = publish_frames(1, "amq.fanout", "", Properties::EMPTY, b"x");
        world.bytes(client, &frames);
        assert!(world.said(client).concat().contains(response));
    }
    assert!((0..8).all(|number| levels(&world, &format!("full{number}")).ready == 1));
    assert!((0..8).all(|number| levels(&world, &format!("plain{number}")).ready == 2));
}

#[test]
fn dead_lettered_broadcasts_keep_their_order_if_a_step_routes_only_some() {
    let source = FieldTable::new()
        .with("x-dead-letter-exchange", "amq.fanout")
        .with("x-message-ttl", 10);
    let (mut world, client) = world(&[("source", source)]);
    world.endpoint_options().broadcast_chunk_queues = 1;
    let names = Vec::from_iter((0..40).map(|number| format!("user{number}")));
    for (name, shard) in names.iter().zip([1, 2].into_iter().cycle()) {
        world.queue(name, shard);
        world.bind("amq.fanout", name, "");
    }
    for body in ["a", "b", "c", "d", "e"] {
        world.publish(client, 1, "source", body);
    }
    (0..5).for_each(|_| world.wait_ms(10));
    for name in &names {
        assert_eq!(drain(&mut world, client, name, true), "a b c d e");
    }
}
