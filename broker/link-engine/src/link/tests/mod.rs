//! Tests whole links against broker behaviour and definitions that the simulator does not have.

mod memory;
mod rig;

use warren_broker_model::definitions::links::Component;
use warren_broker_model::definitions::{
    BindingKey, DestinationKind, QueueKey, QueueKind, QueueRow,
};
use warren_cluster_core::ids::ShardId;
use warren_protocol::{FieldTable, FieldValue};

use self::rig::{MESSAGE_BYTES_MAX, Rig, START_SECONDS};
use super::State;
use crate::journal::{STREAM_LEAD, Stored};
use crate::testing::put;

const SOURCE: &str = "amqp://source?heartbeat=0";
const NODE_DOWN: &str =
    "NOT_FOUND - home node 'rabbit@b' of durable queue 'q' in vhost '/' is down or inaccessible";

/// A shovel with `source` as the value of `key`.
fn shovel(key: &'static str, source: &str) -> FieldTable {
    let keys = FieldTable::new().with("src-uri", SOURCE).with(key, source);
    let keys = keys.with("dest-uri", "amqp://destination?heartbeat=0");
    keys.with("dest-queue", "to").with("reconnect-delay", 1)
}

fn stream_shovel(start: &str) -> FieldTable {
    let arguments = FieldTable::new().with("x-stream-offset", start);
    shovel("src-queue", "from").with("src-consumer-args", arguments)
}

fn defined(keys: FieldTable) -> Rig {
    let mut rig = Rig::new();
    rig.define(Component::Shovel, "s", Some(keys));
    rig
}

fn running(keys: FieldTable) -> Rig {
    let mut rig = defined(keys);
    rig.start();
    rig.expect(State::Running, "");
    rig
}

fn federated() -> Rig {
    let mut rig = Rig::new();
    let upstream = FieldTable::new().with("uri", SOURCE);
    rig.define(Component::Upstream, "old", Some(upstream));
    rig.federate("old");
    rig.start();
    rig.expect(State::Running, "");
    rig
}

fn has_warned(rig: &Rig, text: &str) -> bool {
    rig.warnings.iter().any(|it| it.contains(text))
}

#[test]
fn server_named_queue_on_a_node_that_is_down_is_not_replaced() {
    let mut rig = running(shovel("src-exchange", "in"));
    rig.stop();
    rig.change_state(|it| it.queue = Some("amq.gen-old".to_owned()));
    rig.source.refusal = Some(NODE_DOWN);
    rig.start();
    rig.expect(State::Failed, "is down or inaccessible");
    assert_eq!(rig.source.queues.len(), 1);

    rig.source.refusal = None;
    rig.run_for(2000);
    rig.expect(State::Running, "");
    let queue = rig.state().and_then(|it| it.queue);
    assert_eq!(queue.as_deref(), Some("amq.gen-1"));
    assert!(rig.link().note().contains("messages were missed"));
}

#[test]
fn user_who_may_bind_any_queue_but_declare_only_server_named_ones_keeps_one_such_queue() {
    let mut rig = defined(shovel("src-exchange", "in"));
    rig.source.has_narrow_permissions = true;
    for _ in 0..2 {
        rig.start();
        rig.expect(State::Running, "");
        assert!(rig.link().note().contains("server-named queue 'amq.gen-0'"));
        rig.stop();
    }
    assert_eq!(rig.source.queues.len(), 1);
}

#[test]
fn shovel_binds_its_queue_again_only_after_a_minute_without_messages() {
    let mut rig = running(shovel("src-exchange", "in"));
    rig.run_for(50_000);
    rig.source.deliver(None);
    rig.run_for(50_000);
    assert_eq!(rig.source.binds, 1);
    rig.run_for(15_000);
    assert_eq!(rig.source.binds, 2);
    rig.expect(State::Running, "");
}

#[test]
fn throttled_shovel_empties_its_source_although_its_window_outlasts_the_consumer_timeout() {
    let run_one_second = |rig: &mut Rig| {
        rig.run_for(500);
        rig.destination.confirm_next();
        rig.run_for(500);
    };
    for is_rabbitmq in [false, true] {
        let mut rig = running(shovel("src-queue", "from"));
        (rig.source.is_rabbitmq, rig.destination.is_throttled) = (is_rabbitmq, true);
        let (mut left, mut consumers) = (40, 0);
        for _ in 0..100 {
            run_one_second(&mut rig);
            if left > 0 && rig.source.consumers.len() > consumers {
                consumers = rig.source.consumers.len();
                (0..left).for_each(|_| rig.source.deliver(None));
                (0..5).for_each(|_| run_one_second(&mut rig));
                left -= std::mem::take(&mut rig.source.acknowledged);
                rig.source.time_out_consumer();
            }
        }
        assert_eq!(left, 0);
        // The first timeout repeats 21 messages, and each later one repeats one.
        assert!(rig.destination.publishes <= 40 + 21 + consumers as u64);
    }
}

#[test]
fn unavailable_destination_queue_is_not_counted_as_lost() {
    for (refusal, losses) in [(NODE_DOWN, 0), ("NOT_FOUND - no queue 'home node ''", 1)] {
        let mut rig = running(shovel("src-queue", "from"));
        rig.source.deliver(None);
        rig.run_for(100);
        rig.destination.refusal = Some(refusal);
        rig.run_for(2000);
        rig.stop();
        assert_eq!(rig.state().map(|it| it.destination_losses), Some(losses));
    }
}

#[test]
fn unavailable_queue_of_a_deleted_link_is_named_in_the_log() {
    let mut rig = running(shovel("src-exchange", "in"));
    rig.define(Component::Shovel, "s", None);
    rig.source.refusal = Some(NODE_DOWN);
    rig.stop();
    assert!(has_warned(&rig, "delete 'shovel: in -> home:/:s'"));
}

/// A stopped shovel whose state is restored, while another cluster consumes from its queue.
fn rehearsal() -> Rig {
    let mut rig = running(shovel("src-exchange", "in"));
    rig.stop();
    rig.change_state(|it| it.is_restored = true);
    rig.source.queues.values_mut().for_each(|it| *it = 1);
    rig.start();
    rig.expect(State::Failed, "the cluster that made the backup");
    assert_eq!((rig.source.binds, rig.source.consumers.len()), (1, 1));
    rig
}

#[test]
fn restored_link_takes_its_queue_over_only_when_the_other_consumer_is_gone() {
    let mut rig = rehearsal();
    rig.source.queues.values_mut().for_each(|it| *it = 0);
    rig.run_for(2000);
    rig.expect(State::Running, "");
    assert_eq!(rig.state().map(|it| it.is_restored), Some(false));
}

#[test]
fn deleted_link_keeps_a_queue_that_it_has_not_taken_over() {
    let mut rig = rehearsal();
    rig.define(Component::Shovel, "s", None);
    rig.source.queues.values_mut().for_each(|it| *it = 0);
    rig.stop();
    assert_eq!(rig.source.queues.len(), 1);
}

/// Stops the link of the upstream `old`, and lets the policy select another one at the same broker.
fn replace_upstream(rig: &mut Rig) {
    rig.stop();
    let upstream = FieldTable::new().with("uri", SOURCE);
    rig.define(Component::Upstream, "new", Some(upstream));
    rig.federate("new");
    rig.source.queues.values_mut().for_each(|it| *it = 1);
}

#[test]
fn new_link_that_inherits_a_restored_queue_also_waits_for_the_other_consumer() {
    let mut rig = federated();
    replace_upstream(&mut rig);
    rig.change_state(|it| it.is_restored = true);
    rig.start();
    rig.expect(State::Failed, "the cluster that made the backup");
}

#[test]
fn restored_link_shares_a_queue_that_another_link_of_its_cluster_has_taken_over() {
    let mut rig = federated();
    replace_upstream(&mut rig);
    rig.start();
    rig.stop();
    rig.change_state(|it| it.is_restored = true);
    rig.start();
    rig.expect(State::Running, "");
}

#[test]
fn exchange_link_repairs_its_upstream_without_a_delay_but_not_repeatedly() {
    let mut rig = federated();
    rig.run_for(10_000);
    for (state, failures) in [(State::Running, 1), (State::Failed, 2)] {
        rig.source.queues.clear();
        rig.run_for(2500);
        rig.expect(state, "");
        assert_eq!(rig.link().counts().failures, failures);
    }
}

#[test]
fn exchange_link_repeats_its_bindings_every_minute_although_it_has_deliveries() {
    let mut rig = federated();
    rig.bind(b"one");
    for binds in [1, 2, 2, 3] {
        rig.source.deliver(None);
        rig.run_for(35_000);
        assert_eq!(rig.source.exchange_binds, binds);
    }
}

#[test]
fn mqtt_filter_with_a_dot_is_also_bound_upstream_with_rabbitmqs_key() {
    let mut rig = federated();
    let key = BindingKey {
        vhost: "/",
        source: b"amq.topic",
        destination: b"mqtt-subscription-aqos1",
        destination_kind: DestinationKind::Queue,
        routing_key: b"spBv1/0.plant",
        arguments: FieldTable::new(),
    };
    put(&mut rig.topology, key.encode(), BindingKey::value());
    rig.bind(b"not/mqtt");
    rig.run_for(1000);
    let keys = Vec::from_iter(&rig.source.bound_keys);
    assert_eq!(keys, ["not/mqtt", "spBv1.0.plant", "spBv1/0.plant"]);
}

#[test]
fn idle_exchange_link_notices_a_deleted_upstream_exchange_and_binds_it_again() {
    let mut rig = federated();
    rig.bind(b"one");
    rig.run_for(70_000);
    rig.source.lacks_exchange = true;
    rig.run_for(62_000);
    rig.expect(State::Failed, "no exchange");

    let binds = rig.source.exchange_binds;
    rig.source.lacks_exchange = false;
    rig.run_for(10_000);
    rig.expect(State::Running, "");
    assert!(rig.source.exchange_binds > binds);
}

#[test]
fn link_with_a_new_address_keeps_its_old_queue_and_names_it_in_the_log() {
    let other_login = "amqp://user:password@source";
    for (uri, warns) in [(other_login, false), ("amqp://other", true)] {
        let mut shovelled = running(shovel("src-exchange", "in"));
        let keys = shovel("src-exchange", "in").with("src-uri", uri);
        shovelled.define(Component::Shovel, "s", Some(keys));
        let mut federated = federated();
        let keys = FieldTable::new().with("uri", uri);
        federated.define(Component::Upstream, "old", Some(keys));
        for mut rig in [shovelled, federated] {
            rig.stop();
            assert_eq!(rig.source.queues.len(), 1);
            assert_eq!(has_warned(&rig, "may no longer use its queue"), warns);
        }
    }
}

#[test]
fn policy_that_selects_an_undefined_upstream_keeps_the_queue_and_the_state() {
    let mut rig = federated();
    rig.federate("new");
    rig.stop();
    assert!(rig.source.queues.len() == 1 && rig.state().is_some());
    assert!(has_warned(&rig, "not defined"));
}

#[test]
fn deleting_the_upstream_that_a_policy_names_deletes_the_queue_and_the_state() {
    let mut rig = federated();
    rig.define(Component::Upstream, "old", None);
    rig.stop();
    assert!(rig.source.queues.is_empty() && rig.state().is_none());
}

#[test]
fn link_with_a_failed_destination_is_starting_until_its_queue_is_bound() {
    let mut rig = defined(shovel("src-exchange", "in"));
    (rig.destination.is_down, rig.source.is_mute) = (true, true);
    rig.start();
    rig.expect(State::Starting, "");
    rig.source.is_mute = false;
    rig.run_for(500);
    rig.expect(State::Failed, "destination");
    assert_eq!(rig.source.binds, 1);
}

#[test]
fn link_that_waits_for_its_destination_counts_its_source_and_keeps_it_from_expiring() {
    let mut rig = defined(shovel("src-queue", "from"));
    rig.destination.is_down = true;
    rig.start();
    (rig.source.passive_declares, rig.source.ready_messages) = (0, 7);
    rig.run_for(10_000);
    assert!(rig.source.passive_declares >= 4 && rig.source.consumers.is_empty());
    assert_eq!(rig.link().counts().backlog, Some(7));
}

#[test]
fn source_that_does_not_respond_makes_the_link_blocked_until_it_does() {
    let mut rig = running(shovel("src-queue", "from"));
    rig.source.is_mute = true;
    rig.run_for(25_000);
    rig.expect(State::Running, "");
    rig.run_for(10_000);
    rig.expect(State::Blocked, "the source has not responded");
    rig.source.is_mute = false;
    rig.run_for(100);
    rig.expect(State::Running, "");
}

#[test]
fn deleted_source_queue_is_declared_again_with_a_note() {
    let mut rig = running(shovel("src-queue", "from"));
    assert_eq!(rig.link().note(), "");
    rig.source.queues.clear();
    rig.run_for(4000);
    rig.expect(State::Running, "");
    assert!(rig.link().note().contains("without its bindings"));
}

#[test]
fn shovel_from_a_local_auto_delete_queue_stays_on_its_node() {
    for auto_delete in [false, true] {
        let mut rig = defined(shovel("src-queue", "from").with("src-uri", "amqp://"));
        let row = QueueRow {
            kind: QueueKind::Classic,
            durable: true,
            auto_delete,
            owner: None,
            home: None,
            shard: ShardId(1),
            created: None,
            arguments: FieldTable::new(),
        };
        let (vhost, name) = ("/", &b"from"[..]);
        let key = QueueKey { vhost, name }.encode();
        put(&mut rig.topology, key, row.encode());
        rig.start();
        assert_eq!(rig.link().prefers_to_stay(), auto_delete);
    }
}

#[test]
fn queue_that_has_replaced_a_stream_gets_its_messages_back_with_a_nack() {
    let mut rig = running(stream_shovel("first"));
    rig.source.deliver(Some(0));
    rig.run_for(100);
    rig.stop();
    rig.start();
    rig.source.nacks = 0;
    rig.source.deliver(None);
    rig.run_for(100);
    rig.expect(State::Failed, "is now a queue");
    assert_eq!((rig.source.nacks, rig.destination.publishes), (1, 1));
}

#[test]
fn stream_of_rabbitmq_gets_no_nack() {
    for (is_rabbitmq, nacks) in [(true, 0), (false, 1)] {
        let mut rig = defined(stream_shovel("first"));
        rig.source.is_rabbitmq = is_rabbitmq;
        rig.start();
        rig.stop();
        assert_eq!(rig.source.nacks, nacks);
    }
}

#[test]
fn stream_without_arguments_is_read_from_the_first_start_if_the_destination_is_down_or_slow() {
    for (is_down, is_mute) in [(false, false), (true, false), (false, true)] {
        let mut rig = defined(shovel("src-queue", "from"));
        rig.source.is_stream = true;
        (rig.destination.is_down, rig.destination.is_mute) = (is_down, is_mute);
        rig.start();
        rig.run_for(if is_mute { 6000 } else { 0 });
        (rig.destination.is_down, rig.destination.is_mute) = (false, false);
        rig.run_for(1000);
        rig.expect(State::Running, "");
        let start = (is_down || is_mute).then_some(FieldValue::Timestamp(START_SECONDS));
        assert_eq!(rig.source.consumers, [start]);
    }
}

#[test]
fn shovel_of_version_0_3_that_keeps_routing_and_names_a_user_still_runs() {
    let keys = shovel("src-queue", "from").with("dest-uri", "amqp://user@");
    let mut rig = running(keys.with("dest-keep-routing", true));
    rig.source.deliver(None);
    rig.run_for(100);
    assert!(rig.link().next_to_move().is_some());
}

#[test]
fn restarted_shovel_of_an_empty_stream_continues_at_the_time_of_its_first_start() {
    for (start, age_seconds) in [("next", 0), ("last", 0), ("1h", 3600)] {
        let mut rig = running(stream_shovel(start));
        rig.stop();
        rig.start();
        let late = FieldValue::Timestamp(START_SECONDS - age_seconds);
        assert_eq!(rig.source.consumers, [Some(start.into()), Some(late)]);
    }
}

#[test]
fn stream_shovel_that_cannot_store_its_position_stops_acknowledging_at_its_lead() {
    let (mut rig, messages) = (running(stream_shovel("first")), STREAM_LEAD + 500);
    rig.store_failure = Some(Stored::Unavailable);
    for offset in 0..messages {
        rig.source.deliver(Some(offset.cast_signed()));
        if offset % 500 == 499 {
            rig.run_for(300);
        }
    }
    rig.expect(State::Blocked, "cannot store");
    assert_eq!(rig.source.acknowledged, STREAM_LEAD);
    rig.store_failure = None;
    rig.run_for(1500);
    rig.expect(State::Running, "");
    assert_eq!(rig.source.acknowledged, messages);
}

#[test]
fn link_whose_state_another_node_has_written_finishes_without_overwriting_it() {
    let mut rig = running(stream_shovel("first"));
    rig.change_state(|it| it.forwarded = 99);
    rig.source.deliver(Some(0));
    rig.run_for(3000);
    assert!(rig.link().is_finished());
    assert_eq!(rig.state().map(|it| it.forwarded), Some(99));
}

#[test]
fn ordered_shovel_consumes_only_after_the_source_has_closed_its_previous_connection() {
    let mut rig = defined(shovel("src-queue", "from").with("dest-keep-order", true));
    rig.source.is_locked = true;
    rig.start();
    assert!(rig.link().note().contains("previous connection"));
    rig.run_for(35_000);
    rig.expect(State::Failed, "previous connection");
    assert_eq!(rig.source.consumers.len(), 0);
    rig.source.is_locked = false;
    rig.run_for(1000);
    rig.expect(State::Running, "");
    assert_eq!((rig.source.consumers.len(), rig.link().note()), (1, ""));
}

#[test]
fn ordered_shovel_that_may_not_declare_its_lock_runs_with_a_note() {
    let mut rig = defined(shovel("src-queue", "from").with("dest-keep-order", true));
    rig.source.has_narrow_permissions = true;
    rig.start();
    rig.expect(State::Running, "");
    assert!(rig.link().note().contains("can change the order"));
}

#[test]
fn link_restarts_at_an_oversized_message_only_if_no_delivery_limit_counts_that() {
    let queue = || shovel("src-queue", "from");
    let local = || queue().with("src-uri", "amqp://");
    for (keys, restarts) in [
        (local(), true),
        (stream_shovel("first"), true),
        (queue(), false),
        (local().with("src-delete-after", 5), false),
    ] {
        let mut rig = running(keys);
        let body = vec![0; MESSAGE_BYTES_MAX + 1];
        rig.source.deliver_body(Some(0), &body);
        rig.run_for(50_000);
        rig.expect(State::Failed, "max_message_size");
        assert!(!rig.link().is_finished());
        rig.run_for(15_000);
        assert_eq!(rig.link().is_finished(), restarts);
        assert_eq!(rig.source.acknowledged, 0);
    }
}
