//! Quotas slow or block only their own clients.

use std::sync::Arc;

use warren_cluster_core::ids::ShardId;
use warren_protocol::methods::{BasicAck, QueueDeclare, QueueDelete};
use warren_protocol::{FieldTable, Properties, Table};

use super::consumers::{basic_get, consume};
use super::delivery_order::drain;
use super::discards::levels;
use super::exchange_types::{self, exchange};
use super::external;
use super::limits::open;
use super::world::{World, publish_frames, short};
use crate::client::State;
use crate::definitions::{DefaultQuotas, Quota, Quotas, UserLimits, VhostLimits};
use crate::operations::{limits, users};
use crate::quotas::{Meters, Sharing, StoredBytes, Tenant};

/// The node's periodic work for quotas.
#[derive(Default)]
pub(crate) struct Periods {
    meters: Meters,
    sharing: Sharing,
    stored: StoredBytes,
}

impl Periods {
    /// Sets a quota of the vhost. Clients must connect afterwards.
    pub(crate) fn start(world: &mut World, quota: Quota, limit: Option<u64>) -> Self {
        let mut periods = Self::default();
        for tenant in [Tenant::Vhost("/".into()), Tenant::User("guest".into())] {
            periods.meters.insert(tenant, Arc::default());
        }
        world.endpoint_options().meters = Arc::new(periods.meters.clone());
        if limit.is_some() {
            set(world, quota, limit);
        }
        periods.measure(world);
        periods
    }

    /// Ends enough periods for all earlier messages to count as measured.
    pub(crate) fn measure(&mut self, world: &World) {
        let quotas = Tenant::Vhost("/".into()).quotas(&world.topology, &DefaultQuotas::default());
        let limit = quotas.limit(Quota::StoredBytes).unwrap_or(u64::MAX);
        for _ in 0..4 {
            let shards = (1..).map(ShardId).zip(world.lane.shards());
            let shards = shards.filter_map(|(id, shard)| {
                Some((
                    id,
                    self.stored.measure(
                        id,
                        |at| shard.measure(at),
                        |_| Some(("/".into(), limit)),
                    )?,
                ))
            });
            let shards = shards.collect();
            let limits = (&world.topology, &DefaultQuotas::default());
            self.sharing
                .end_period(&self.meters, shards, limits, world.now);
        }
    }

    fn stored_bytes(&self) -> u64 {
        self.meters[&Tenant::Vhost("/".into())].stored_bytes()
    }
}

pub(crate) fn set(world: &mut World, quota: Quota, limit: Option<u64>) {
    let change = |it: &mut VhostLimits| it.quotas = it.quotas.with(quota, limit);
    let transaction = limits::change_of_vhost(&world.topology, "/", change);
    world.transact(&transaction.expect("is valid"));
}

fn wait(world: &mut World, client: usize, millis: u64) -> Vec<String> {
    world.wait_ms(millis);
    world.bytes(client, &[]);
    world.said(client)
}

#[test]
fn rate_of_a_user_slows_its_open_connection_and_no_other_user() {
    let mut world = World::new();
    Periods::start(&mut world, Quota::Messages, None);
    world.user("ann", ".*");
    let [slowed, other] = ["guest", "ann"].map(|it| world.connect_as(it));
    let limits = UserLimits::of_table(&FieldTable::new().with("max-message-rate", 10_i64));
    let transaction = users::set_limits(&world.topology, "guest", limits);
    world.transact(&transaction.expect("is valid"));
    for _ in 0..30 {
        world.publish(slowed, 1, "q1", "x");
        world.publish(other, 1, "q2", "x");
    }
    assert_eq!(["q1", "q2"].map(|it| levels(&world, it).ready), [11, 30]);
    assert_eq!(world.session(slowed).info().state, State::Flow);
    for expected in (13..30).step_by(2).chain([30]) {
        assert!(wait(&mut world, slowed, 200).is_empty());
        assert_eq!(levels(&world, "q1").ready, expected);
    }
}

#[test]
fn throttled_publishers_share_the_whole_rate_in_few_batches() {
    let mut world = World::new();
    Periods::start(&mut world, Quota::Messages, Some(200));
    let queues = ["q1", "q2"];
    let clients = queues.map(|queue| {
        let client = world.connect();
        (0..1000).for_each(|_| world.publish(client, 1, queue, "x"));
        client
    });
    let lengths = |world: &World| queues.map(|it| levels(world, it).ready);
    let first = lengths(&world);
    let mut batches = 0;
    for _ in 0..800 {
        let before = lengths(&world);
        world.wait_ms(5);
        for client in clients {
            world.bytes(client, &[]);
        }
        batches += u32::from(lengths(&world) != before);
    }
    assert!(batches <= 80, "{batches}");
    let added = [0, 1].map(|at: usize| lengths(&world)[at] - first[at]);
    assert!((755..=802).contains(&(added[0] + added[1])), "{added:?}");
    assert!(added.iter().all(|it| *it >= 160), "{added:?}");
}

#[test]
fn default_rate_applies_to_each_connection_separately() {
    let mut world = World::new();
    world.endpoint_options().default_quotas.connection =
        Quotas::default().with(Quota::Messages, Some(2));
    for expected in [3, 6] {
        let client = world.connect();
        (0..9).for_each(|_| world.publish(client, 1, "q1", "x"));
        assert_eq!(levels(&world, "q1").ready, expected);
    }
}

#[test]
fn debt_outlasts_its_connection_and_ends_with_its_quota() {
    let mut world = World::new();
    Periods::start(&mut world, Quota::Bytes, Some(10));
    let first = world.connect();
    world.publish(first, 1, "unroutable", &"x".repeat(1000));
    world.disconnect(first);
    let second = world.connect();
    world.publish(second, 1, "q1", "x");
    assert!(world.said(second).concat().contains("max-byte-rate (10)"));
    assert!(wait(&mut world, second, 1000).is_empty());
    set(&mut world, Quota::Bytes, None);
    assert_eq!(wait(&mut world, second, 1000), ["0 connection.unblocked()"]);
    assert_eq!(levels(&world, "q1").ready, 1);
}

#[test]
fn publisher_of_a_full_vhost_unblocks_itself_by_consuming() {
    let mut world = World::new();
    let mut periods = Periods::start(&mut world, Quota::StoredBytes, Some(1000));
    let client = world.connect();
    world.publish(client, 1, "q1", &"x".repeat(1000));
    periods.measure(&world);
    world.publish(client, 1, "q1", "waits");
    assert!(
        world
            .said(client)
            .concat()
            .contains("max-stored-bytes (1000)")
    );
    wait(&mut world, client, 250);
    world.send(client, 1, consume("q1", "t", false));
    assert!(world.said(client).concat().contains("basic.deliver"));
    world.send(
        client,
        1,
        BasicAck {
            delivery_tag: 1,
            multiple: false,
        },
    );
    let mut said = wait(&mut world, client, 1000);
    periods.measure(&world);
    said.extend(wait(&mut world, client, 1000));
    assert_eq!(said[0], "0 connection.unblocked()");
    assert!(said[1].ends_with("waits"), "{said:?}");
}

/// Publishes, with a measurement after each message, until the client is blocked. Returns the
/// stored bytes.
fn fill(world: &mut World, periods: &mut Periods, client: usize, queue: &str) -> u64 {
    for _ in 0..1000 {
        world.publish(client, 1, queue, &"x".repeat(100));
        periods.measure(world);
        if wait(world, client, 250).concat().contains("is reached") {
            return periods.stored_bytes();
        }
    }
    panic!("the publisher to {queue} is never blocked");
}

#[test]
fn full_vhost_has_limited_space_for_other_queues_and_for_workers() {
    let mut world = World::new();
    let mut periods = Periods::start(&mut world, Quota::StoredBytes, Some(20_000));
    let [flooding, other, worker, idle] = [(); 4].map(|()| world.connect());
    let mut percent =
        |world: &mut World, client, queue| fill(world, &mut periods, client, queue) / 200;
    assert_eq!(percent(&mut world, flooding, "q1"), 100);
    world.queue("results", 1);
    let beside = percent(&mut world, other, "q2");
    assert!((110..=115).contains(&beside), "{beside}");
    world.send(worker, 1, basic_get("q1", false));
    assert_eq!(percent(&mut world, worker, "results"), 120);
    world.publish(idle, 1, "unroutable", "stores nothing");
    assert!(wait(&mut world, idle, 6000).is_empty());
    assert_eq!(world.session(idle).info().state, State::Running);
}

#[test]
fn delayed_copies_wait_for_space_and_are_not_lost() {
    [30, 120].into_iter().for_each(route_delayed_copies);
}

/// The delayed messages have this percentage of the limit, and each goes to ten queues.
fn route_delayed_copies(percent: u64) {
    let mut world = World::new();
    let mut periods = Periods::start(&mut world, Quota::StoredBytes, Some(20_000));
    let client = world.connect();
    let names = Vec::from_iter((0..10).map(|it| format!("copy{it}")));
    names.iter().for_each(|it| _ = world.queue(it, 1));
    let bindings = Vec::from_iter(names.iter().map(|it| (it.as_str(), "")));
    let arguments = FieldTable::new().with("x-delayed-type", "fanout");
    exchange(
        &mut world,
        client,
        "x-delayed-message",
        &arguments,
        &bindings,
    );
    let headers = FieldTable::new().with("x-delay", 60_000);
    for _ in 0..50 {
        exchange_types::publish(&mut world, client, "", &headers, None);
        periods.measure(&world);
    }
    let limit = periods.stored_bytes() * 100 / percent;
    set(&mut world, Quota::StoredBytes, Some(limit));
    periods.measure(&world);
    world.wait_ms(60_000);
    let mut arrived = 0;
    for _ in 0..50 {
        for _ in 0..10 {
            periods.measure(&world);
            assert!(
                periods.stored_bytes() < limit * 150 / 100,
                "{}",
                periods.stored_bytes()
            );
            world.wait_ms(250);
        }
        for name in &names {
            arrived += levels(&world, name).ready;
            drain(&mut world, client, name, true);
        }
    }
    assert_eq!(arrived, 500);
}

#[test]
fn deletion_discards_the_dead_letters_for_whose_copies_the_vhost_has_no_space() {
    let arguments = FieldTable::new()
        .with("x-dead-letter-exchange", "amq.fanout")
        .with("x-message-ttl", 60_000);
    let (mut world, _) = super::dead_letters::world(&[("source", arguments)]);
    for name in (0..20).map(|it| format!("copy{it}")) {
        world.queue(&name, 1);
        world.bind("amq.fanout", &name, "");
    }
    let mut periods = Periods::start(&mut world, Quota::StoredBytes, Some(20_000));
    let [publisher, client] = [(); 2].map(|()| world.connect());
    fill(&mut world, &mut periods, publisher, "source");
    world.disconnect(publisher);
    world.wait_ms(60_000);
    let delete = QueueDelete {
        queue: short("source"),
        if_unused: false,
        if_empty: false,
        nowait: false,
    };
    world.send(client, 1, delete);
    assert!(
        wait(&mut world, client, 1000)
            .concat()
            .contains("delete-ok")
    );
    periods.measure(&world);
    assert!(
        periods.stored_bytes() < 26_000,
        "{}",
        periods.stored_bytes()
    );
}

#[test]
fn rate_shows_its_reason_although_the_client_is_not_told() {
    let mut world = World::new();
    Periods::start(&mut world, Quota::Messages, Some(10));
    let client = world.connect();
    (0..30).for_each(|_| world.publish(client, 1, "q1", "x"));
    assert!(world.said(client).is_empty());
    let reason = world.session(client).info().blocked_reason;
    assert!(reason.is_some_and(|it| it.contains("max-message-rate (10)")));
}

#[test]
fn last_publishes_of_a_closed_connection_become_a_debt() {
    let mut world = World::new();
    Periods::start(&mut world, Quota::Messages, Some(10));
    let client = world.connect();
    (0..300).for_each(|_| world.publish(client, 1, "q1", "x"));
    let now = world.now;
    world.session(client).overdraw_rates_from(now);
    wait(&mut world, client, 250);
    assert_eq!(levels(&world, "q1").ready, 300);
    let next = world.connect();
    world.publish(next, 1, "q1", "x");
    wait(&mut world, next, 20_000);
    assert_eq!(levels(&world, "q1").ready, 300);
    wait(&mut world, next, 10_000);
    assert_eq!(levels(&world, "q1").ready, 301);
}

#[test]
fn statistics_and_quotas_both_see_a_change_and_metadata_counts() {
    let mut world = World::new();
    let mut periods = Periods::start(&mut world, Quota::StoredBytes, Some(1 << 20));
    let name = "q".repeat(200);
    world.queue(&name, 1);
    let client = world.connect();
    let reported = |world: &World| {
        let mut changes = Vec::new();
        for shard in world.lane.shards() {
            shard.begin_statistics();
            shard.take_changes(0, usize::MAX, &mut changes);
        }
        changes
            .iter()
            .filter_map(|it| it.1)
            .map(|it| it.ready)
            .sum::<u64>()
    };
    world.publish(client, 1, &name, "");
    assert_eq!(reported(&world), 1);
    periods.measure(&world);
    let one = periods.stored_bytes();
    assert!(one > 264, "{one}");
    world.publish(client, 1, &name, "");
    periods.measure(&world);
    assert_eq!((periods.stored_bytes(), reported(&world)), (2 * one, 2));
}

#[test]
fn declaration_waits_for_its_rate_and_is_cancelled_with_its_connection() {
    let declare = |queue: &'static str| QueueDeclare {
        queue: short(queue),
        passive: false,
        durable: true,
        exclusive: false,
        auto_delete: false,
        nowait: false,
        arguments: Table::from_raw(&[]),
    };
    let mut world = World::new();
    Periods::start(&mut world, Quota::Declarations, Some(1));
    let client = world.connect();
    for queue in ["a", "b", "c", "d"] {
        world.send(client, 1, declare(queue));
    }
    assert_eq!(world.said(client).len(), 2);
    assert!(wait(&mut world, client, 999).is_empty());
    assert_eq!(wait(&mut world, client, 1).len(), 1);
    world.disconnect(client);
    assert!(world.session(client).is_over());
    let vhost = world.topology.vhost("/").expect("exists");
    assert!(vhost.queue(b"d").is_none());
    let client = world.connect();
    world.send(client, 1, declare("d"));
    assert_eq!(wait(&mut world, client, 1000).len(), 1);
}

#[test]
fn connections_wait_for_their_rate_and_are_refused_beyond_five_seconds() {
    let mut world = World::new();
    Periods::start(&mut world, Quota::Connections, Some(1));
    let all = [(); 9].map(|()| open(&mut world));
    assert!(all[..2].iter().all(|it| it.1.contains("open-ok")));
    assert!(
        all[7..]
            .iter()
            .all(|it| it.1.contains("max-connection-rate (1)"))
    );
    for (client, said) in &all[2..7] {
        assert!(said.is_empty() && world.said(*client).is_empty());
        assert_eq!(wait(&mut world, *client, 1000), ["0 connection.open-ok()"]);
    }
}

#[test]
fn metadata_of_every_message_counts() {
    let mut world = World::new();
    let mut periods = Periods::start(&mut world, Quota::StoredBytes, Some(1 << 20));
    world.bind("amq.fanout", "q1", "");
    let client = world.connect();
    let mut growth = |key: &str| {
        let before = periods.stored_bytes();
        let frames = publish_frames(1, "amq.fanout", key, Properties::EMPTY, b"x");
        world.bytes(client, &frames);
        periods.measure(&world);
        periods.stored_bytes() - before
    };
    let least = growth("");
    for bytes in [0_u8, 100].repeat(10) {
        assert_eq!(growth(&"k".repeat(bytes.into())), least + u64::from(bytes));
    }
}

#[test]
fn connections_of_an_external_user_share_the_default_rate() {
    let mut world = World::new();
    let meters = Meters::from([(Tenant::External("oauth2:x:a".into()), Arc::default())]);
    let options = world.endpoint_options();
    options.meters = Arc::new(meters);
    options.default_quotas.external_user = Quotas::default().with(Quota::Messages, Some(2));
    for (user, expected) in [(Some("a"), 3), (Some("a"), 3), (Some("b"), 6), (None, 15)] {
        let client = match user {
            Some(name) => external::connect(&mut world, external::token(name, "write:*/*")),
            None => world.connect(),
        };
        (0..9).for_each(|_| world.publish(client, 1, "q1", "x"));
        assert_eq!(levels(&world, "q1").ready, expected);
    }
}

#[test]
fn blocked_publisher_is_told_a_new_reason() {
    let mut world = World::new();
    let mut periods = Periods::start(&mut world, Quota::StoredBytes, Some(10));
    let client = world.connect();
    (0..2).for_each(|_| world.publish(client, 1, "q1", "x"));
    assert!(
        wait(&mut world, client, 6000)
            .concat()
            .contains("is being measured")
    );
    periods.measure(&world);
    assert!(
        wait(&mut world, client, 250)
            .concat()
            .contains("max-stored-bytes (10)")
    );
}
