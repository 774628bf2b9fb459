//! Tests which frames overtake blocked publishes, and the limits of deferred input.

use std::sync::atomic::Ordering::Relaxed;

use proptest::prelude::*;
use warren_protocol::Properties;
use warren_protocol::methods::{BasicAck, ChannelOpen, ConfirmSelect, TxCommit, TxSelect};

use super::consumers::consume;
use super::discards::levels;
use super::external::{connect, token};
use super::unsent::force_close;
use super::world::{World, publish_frames};
use crate::discards::Discard;
use crate::endpoint::event::Event;

const ACK: BasicAck = BasicAck {
    delivery_tag: 1,
    multiple: false,
};

fn length(world: &World, queue: &str) -> u64 {
    let levels = levels(world, queue);
    levels.ready + levels.unacked
}

fn set_alarm(world: &mut World, client: usize, is_raised: bool) {
    world.event(
        client,
        Event::Blocked(is_raised.then(|| "low on memory".into())),
    );
    world.wait_ms(0);
    world.bytes(client, &[]);
}

/// A client whose publish to `q2` is deferred, while `q1` has one message.
fn blocked(prepare: impl FnOnce(&mut World, usize)) -> (World, usize) {
    let mut world = World::new();
    let client = world.connect();
    world.publish(client, 1, "q1", "a");
    prepare(&mut world, client);
    set_alarm(&mut world, client, true);
    world.publish(client, 1, "q2", "status");
    world.wait_ms(250);
    world.bytes(client, &[]);
    (world, client)
}

#[test]
fn client_consumes_and_acknowledges_on_any_channel() {
    for channel in [1, 2] {
        let (mut world, client) = blocked(|_, _| {});
        world.send(client, 2, ChannelOpen);
        world.send(client, channel, consume("q1", "t", false));
        world.send(client, channel, ACK);
        assert_eq!((length(&world, "q1"), length(&world, "q2")), (0, 0));
        set_alarm(&mut world, client, false);
        assert_eq!(length(&world, "q2"), 1);
    }
}

#[test]
fn transaction_keeps_its_order() {
    let (mut world, client) = blocked(|world, client| {
        world.send(client, 1, consume("q1", "t", false));
        world.send(client, 1, TxSelect);
    });
    world.send(client, 1, ACK);
    world.send(client, 1, TxCommit);
    assert_eq!((length(&world, "q1"), length(&world, "q2")), (1, 0));
    set_alarm(&mut world, client, false);
    assert_eq!((length(&world, "q1"), length(&world, "q2")), (0, 1));
}

#[test]
fn lost_connection_publishes_an_overtaken_message_and_counts_any_other() {
    for acknowledges in [false, true] {
        let (mut world, client) = blocked(|_, _| {});
        world.send(client, 1, consume("q1", "t", false));
        if acknowledges {
            world.send(client, 1, ACK);
        }
        assert!(world.session(client).defers_end_of_input());
        assert!(!world.session(client).wants_read());
        world.disconnect(client);
        assert_eq!(length(&world, "q2"), u64::from(acknowledges));
        let discards = world.session(client).take_counters().discards;
        assert_eq!(discards[Discard::PublishFailed], u64::from(!acknowledges));
    }
}

#[test]
fn unread_messages_without_confirms_are_counted_once_wherever_the_alarm_begins() {
    let plain = publish_frames(1, "", "q2", Properties::EMPTY, &[0; 5000]);
    let confirmed = publish_frames(2, "", "q2", Properties::EMPTY, b"x");
    let input = [&plain[..], &confirmed, &plain, &plain].concat();
    let cases = [(0, 0), (30, 0), (3000, 0), (0, 250), (3000, 250)].into_iter();
    for ((before, wait_ms), is_closed) in cases.flat_map(|it| [(it, false), (it, true)]) {
        let mut world = World::new();
        let client = world.connect();
        world.send(client, 2, ChannelOpen);
        world.send(client, 2, ConfirmSelect { nowait: false });
        world.bytes(client, &input[..before]);
        set_alarm(&mut world, client, true);
        world.bytes(client, &input[before..]);
        world.wait_ms(wait_ms);
        world.bytes(client, &[]);
        if is_closed {
            force_close(&mut world, client);
            world.bytes(client, &[]);
        }
        let unread = &input[input.len() - world.unread(client)..];
        world.session(client).discard_input(unread);
        world.disconnect(client);
        let counted = world.session(client).take_counters().discards[Discard::PublishFailed];
        assert_eq!(counted, 3, "{before} {wait_ms} {is_closed}");
    }
}

#[test]
fn forced_close_publishes_an_overtaken_message_that_awaits_its_confirm() {
    let (mut world, client) = blocked(|world, client| {
        world.send(client, 1, consume("q1", "t", false));
        world.send(client, 1, ConfirmSelect { nowait: false });
    });
    world.send(client, 1, ACK);
    force_close(&mut world, client);
    assert_eq!((length(&world, "q1"), length(&world, "q2")), (0, 1));
}

#[test]
fn overtaken_message_is_published_at_the_limit_in_flight_when_the_token_expires() {
    let mut world = World::new();
    world.endpoint_options().in_flight_bytes_max = 1;
    let client = connect(&mut world, token("ann", "read:*/* write:*/*"));
    world.publish(client, 1, "q1", "a");
    world.send(client, 1, consume("q1", "t", false));
    world.hold = true;
    world.publish(client, 1, "q2", "in flight");
    world.publish(client, 1, "q2", "deferred");
    world.wait_ms(2000);
    world.send(client, 1, ACK);
    world.wait_ms(8000);
    world.release();
    assert!(world.said(client).concat().contains("credential expired"));
    assert_eq!((length(&world, "q1"), length(&world, "q2")), (0, 2));
}

#[test]
fn acknowledgement_does_not_overtake_a_publish_that_will_be_refused() {
    for (exchange, permitted) in [("missing", ".*"), ("", "^q1$")] {
        let (mut world, client) = blocked(|_, _| {});
        world.user("guest", permitted);
        world.send(client, 1, consume("q1", "t", false));
        let result = publish_frames(1, exchange, "q2", Properties::EMPTY, b"result");
        world.bytes(client, &result);
        world.send(client, 1, ACK);
        set_alarm(&mut world, client, false);
        assert_eq!(levels(&world, "q1").ready, 1);
    }
}

#[test]
fn deferred_messages_behind_a_refused_one_are_counted() {
    let (mut world, client) = blocked(|_, _| {});
    world.publish(client, 1, "q2", "second");
    world.publish(client, 1, "q2", "third");
    world.user("guest", "^q1$");
    set_alarm(&mut world, client, false);
    let discards = world.session(client).take_counters().discards;
    assert_eq!(discards[Discard::PublishFailed], 2);
}

#[test]
fn deferred_input_is_limited_per_connection_and_per_node() {
    let body = "x".repeat(3000);
    for (consumes, of_others, limit) in
        [(false, 0, 4096), (true, 0, 1 << 20), (true, 32 << 20, 4096)]
    {
        let (mut world, client) = blocked(|_, _| {});
        world.options.deferred_bytes.store(of_others, Relaxed);
        if consumes {
            world.send(client, 1, consume("q1", "t", false));
        }
        let bytes = publish_frames(1, "", "q2", Properties::EMPTY, body.as_bytes()).repeat(400);
        world.bytes(client, &bytes);
        assert!((limit / 2..=limit).contains(&(bytes.len() - world.unread(client))));
        assert!(!world.session(client).wants_read());
        set_alarm(&mut world, client, false);
        assert_eq!(length(&world, "q2"), 401);
        assert_eq!(world.options.deferred_bytes.load(Relaxed), of_others);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn alarms_at_any_byte_hold_no_acknowledgement_and_lose_no_message(
        reads in prop::collection::vec((1..4000_usize, any::<bool>()), 0..24),
    ) {
        let mut world = World::new();
        let client = world.connect();
        world.send(client, 1, consume("q1", "t", false));
        let mut bytes = bytes::BytesMut::new();
        for delivery_tag in 1..=8 {
            world.publish(client, 1, "q1", "a");
            let body = vec![b'x'; delivery_tag as usize * 1000];
            bytes.extend_from_slice(&publish_frames(1, "", "q2", Properties::EMPTY, &body));
            BasicAck { delivery_tag, ..ACK }.encode_frame(1, &mut bytes);
        }
        for (size, is_raised) in reads.into_iter().chain([(usize::MAX, true)]) {
            set_alarm(&mut world, client, is_raised);
            world.bytes(client, &bytes.split_to(size.min(bytes.len())));
            world.wait_ms(250);
            world.bytes(client, &[]);
        }
        prop_assert_eq!(length(&world, "q1"), 0);
        set_alarm(&mut world, client, false);
        prop_assert_eq!(length(&world, "q2"), 8);
    }
}
