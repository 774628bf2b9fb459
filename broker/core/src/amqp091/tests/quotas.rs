//! Quotas slow or block only their own clients.

use std::sync::Arc;

use warren_cluster_core::ids::ShardId;
use warren_protocol::methods::{BasicAck, QueueDeclare};
use warren_protocol::{FieldTable, Properties, Table};

use super::consumers::consume;
use super::discards::levels;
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
        for _ in 0..4 {
            let shards = (1..).map(ShardId).zip(world.lane.shards());
            let shards = shards.filter_map(|(id, shard)| {
                Some((
                    id,
                    self.stored
                        .measure(id, |at| shard.measure(at), |_| Some("/".into()))?,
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
    world.publish(client, 1, "q2", "waits");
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
    assert!(wait(&mut world, client, 1000).is_empty());
    periods.measure(&world);
    assert_eq!(periods.stored_bytes(), 0);
    assert_eq!(wait(&mut world, client, 1000), ["0 connection.unblocked()"]);
    assert_eq!(levels(&world, "q2").ready, 1);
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
