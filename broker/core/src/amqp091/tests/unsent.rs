//! Messages that were assigned to a consumer, which ended before they were sent.

use warren_protocol::methods::{BasicAck, TxSelect};
use warren_protocol::{FieldTable, FieldValue};

use super::dead_letters::{get, world};
use super::delivery_order::{consume, delivered, publish, quorum};
use super::world::World;
use crate::endpoint::event::Event;

/// A node whose queue has a retry delay and one message.
pub(crate) fn world_with_retries(queue: &str) -> World {
    let retried = quorum()
        .with("x-delayed-retry-type", "all")
        .with("x-delayed-retry-min", 50);
    let (mut world, client) = world(&[(queue, retried)]);
    publish(&mut world, client, queue, "sent");
    world
}

pub(crate) fn force_close(world: &mut World, client: usize) {
    let text = "maintenance".into();
    world.event(client, Event::Close { text });
}

/// Lets the shard assign another message before it learns that `end` has ended the consumer.
fn end_during_delivery(world: &mut World, queue: &str, end: impl FnOnce(&mut World)) {
    let publisher = world.connect();
    world.hold = true;
    publish(world, publisher, queue, "unsent");
    end(world);
    world.release();
}

/// Checks that only the one message that the consumer has received is delayed and counted.
#[track_caller]
pub(crate) fn assert_only_sent_message_counts(
    world: &mut World,
    queue: &str,
    failed: bool,
    end: impl FnOnce(&mut World),
) {
    end_during_delivery(world, queue, end);
    let client = world.connect();
    let next_counts = |world: &mut World| {
        let (headers, _) = get(world, client, queue)?;
        let count = |name| headers.get(name).and_then(FieldValue::as_i64);
        Some((count("x-acquired-count"), count("x-delivery-count")))
    };
    assert_eq!(next_counts(world), Some((None, None)));
    assert_eq!(next_counts(world), None);
    world.wait_ms(50);
    assert_eq!(next_counts(world), Some((Some(1), failed.then_some(1))));
}

fn consumer(world: &mut World) -> usize {
    let client = world.connect();
    consume(world, client, "q", &FieldTable::new());
    assert_eq!(delivered(world, &[client]).len(), 1);
    client
}

fn ack(world: &mut World, client: usize, delivery_tag: u64) {
    world.send(
        client,
        1,
        BasicAck {
            delivery_tag,
            multiple: false,
        },
    );
}

#[test]
fn closed_channel_or_connection_counts_only_sent_messages() {
    for ending in ["forced", "lost", "channel error"] {
        for has_uncommitted_ack in [false, true] {
            let mut world = world_with_retries("q");
            let client = consumer(&mut world);
            if has_uncommitted_ack {
                world.send(client, 1, TxSelect);
                ack(&mut world, client, 1);
            }
            let end = |world: &mut World| match ending {
                "forced" => force_close(world, client),
                "lost" => world.disconnect(client),
                _ => ack(world, client, 99),
            };
            assert_only_sent_message_counts(&mut world, "q", ending != "forced", end);
        }
    }
}
