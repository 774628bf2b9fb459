//! Tests the placement of MQTT's queues, and the lifetime of shared subscriptions.

use warren_cluster_core::ids::Instant;

use super::*;
use crate::definitions::changes::create_own_queue;
use crate::definitions::mqtt::{MARKER, MqttLimits, StoreLayout, session_queue};

const SHARE: &str = "mqtt-share-group/a";

fn marked(name: &str) -> Operation {
    let mut declare = queue(name, true, false);
    if let Operation::DeclareQueue(it) = &mut declare {
        it.arguments = FieldTable::new().with(MARKER, true);
    }
    declare
}

fn members() -> Operation {
    let mut declare = exchange(SHARE, "fanout", true);
    if let Operation::DeclareExchange(it) = &mut declare {
        it.internal = true;
    }
    declare
}

/// The limit on sessions decides the layout of new stores.
fn prefer(topology: &mut Topology, layout: StoreLayout) {
    let sessions = match layout {
        StoreLayout::Narrow => 100,
        StoreLayout::Wide => 1_000_000,
    };
    topology.set_mqtt_limits(MqttLimits {
        sessions,
        ..MqttLimits::default()
    });
}

#[test]
fn stores_share_their_shards_with_their_sessions() {
    let mut world = World::new();
    for id in ["a", "b", "c", "d", "e"] {
        assert_eq!(world.run(1, Operation::DeclareMqttStores), Ok(Answer::Done));
        let name = declared(world.run(1, marked(&format!("mqtt-subscription-{id}qos1"))));
        let vhost = world.topology.vhost("/").expect("exists");
        let queue = vhost.queue(name.as_bytes()).expect("is declared");
        let store = vhost.session_store(id.as_bytes());
        assert_eq!(store.map(|it| it.row.shard), Some(queue.row.shard));
        assert_eq!(vhost.own_queues().count(), 65);
        let limit = MqttLimits::default().queued_messages;
        assert_eq!(world.topology.options(queue).max_length, Some(limit));
    }
}

#[test]
fn vhost_keeps_the_stores_that_it_got_at_its_first_connection() {
    for layout in StoreLayout::ALL {
        let mut world = World::new();
        for preferred in [layout, StoreLayout::Wide] {
            prefer(&mut world.topology, preferred);
            assert_eq!(world.run(1, Operation::DeclareMqttStores), Ok(Answer::Done));
        }
        let vhost = world.vhost();
        assert_eq!(vhost.own_queues().count(), layout as usize + 1);
        for id in 0..=u8::MAX {
            let store = vhost.session_store(&[id]).expect("is declared");
            assert_eq!(store.mqtt_store(), Some(layout.store_of(&[id])));
        }
    }
}

#[test]
fn vhost_without_stores_gets_the_layout_of_its_imported_sessions() {
    let chooser = 64_u32.chooser(0);
    for layout in StoreLayout::ALL {
        let mut world = World::new();
        for id in [&b"a"[..], b"sensor-1"] {
            let shard = chooser.of_session("/", layout, id);
            world.transact(
                ShardId::DEFINITIONS,
                &create_own_queue("/", &session_queue(id), shard),
            );
        }
        assert_eq!(world.topology.choose_mqtt_layout("/", &chooser), layout);
    }
}

#[test]
fn shared_queue_is_deleted_with_the_queue_of_its_last_member() {
    let mut world = World::new();
    assert_eq!(refused(world.run(1, marked(SHARE))).0, 404);
    assert_eq!(world.run(1, members()), Ok(Answer::Done));
    let sessions = [("q1", false), ("q2", true)];
    for (name, is_clean) in sessions {
        declared(world.run(1, queue(name, true, is_clean)));
        let join = Operation::Bind(bind(SHARE, name, DestinationKind::Queue));
        assert_eq!(world.run(1, join), Ok(Answer::Done));
    }
    declared(world.run(1, marked(SHARE)));
    let remaining = sessions.map(|(name, _)| {
        let delete = Operation::DeleteQueue {
            name: name.into(),
            if_unused: false,
            if_empty: false,
        };
        world.run(1, delete).expect("is deleted");
        world.topology.queues().count()
    });
    assert_eq!(remaining, [2, 0]);
}

#[test]
fn queues_that_only_have_the_names_of_mqtt_are_neither_limited_nor_deleted() {
    let mut world = World::new();
    for name in [SHARE, "mqtt-subscription-aqos1"] {
        declared(world.run(1, queue(name, true, false)));
    }
    let delete = Operation::DeleteExchange {
        name: SHARE.into(),
        if_unused: false,
    };
    for operation in [members(), delete] {
        assert_eq!(world.run(1, operation), Ok(Answer::Done));
    }
    let topology = &world.topology;
    let queues = topology.queues().filter(|it| it.mqtt_store().is_none());
    let limits = queues.map(|it| topology.options(it).max_length);
    assert_eq!(Vec::from_iter(limits), [None, None]);
}

#[test]
fn unbound_group_and_session_queue_are_cleaned_up_after_the_grace_period() {
    let mut world = World::new();
    let unmarked = queue("mqtt-subscription-bqos1", true, false);
    for operation in [
        Operation::DeclareMqttStores,
        members(),
        marked("mqtt-subscription-aqos1"),
        unmarked,
    ] {
        world.run(1, operation).expect("is declared");
    }
    let (mut leftovers, mut work) = (mqtt_leftovers::MqttLeftovers::default(), Work::default());
    let states = [0, 9, 10].map(|millis| {
        leftovers.step(
            &world.topology,
            Instant(0).plus_millis(millis),
            10,
            &mut work,
        );
        world.carry_out(&mut work);
        declared(world.run(1, marked(&format!("mqtt-subscription-{millis}qos1"))));
        let offers = world.asked.iter().filter(|it| matches!(it, Input::Mqtt(_)));
        (world.has_exchange(SHARE), offers.count())
    });
    assert_eq!(states, [(true, 0), (true, 0), (false, 1)]);
}

#[test]
fn low_limit_on_sessions_is_shared_by_few_stores() {
    let mut topology = World::new().topology;
    let layouts = [100, 1_000_000].map(|sessions| {
        topology.set_mqtt_limits(MqttLimits {
            sessions,
            ..MqttLimits::default()
        });
        topology.choose_mqtt_layout("/", &64_u32.chooser(0))
    });
    assert_eq!(layouts, [StoreLayout::Narrow, StoreLayout::Wide]);
}

#[test]
fn session_queue_and_stores_that_are_declared_with_different_limits_agree_on_the_shard() {
    fn with_64_shards(topology: &Topology) -> OperationContext<'_> {
        OperationContext {
            shards: &64,
            ..context(topology, 0)
        }
    }
    // The two layouts put this client into different shards.
    let name = "mqtt-subscription-sensor-1qos1";
    let actor = Actor {
        user: None,
        vhost: Arc::from("/"),
        session: None,
    };
    for (first_planned, first_committed) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let mut world = World::new();
        prefer(&mut world.topology, StoreLayout::Narrow);
        let mut operations = [queue(name, true, false), Operation::DeclareMqttStores];
        operations.rotate_left(first_planned);
        let mut started = operations.map(|operation| {
            let mut work = Work::default();
            let context = with_64_shards(&world.topology);
            let progress = Control::start(operation, &actor, &context, Token(7), &mut work);
            prefer(&mut world.topology, StoreLayout::Wide);
            (progress, work)
        });
        started.rotate_left(first_committed);
        for (mut progress, mut work) in started {
            while let Progress::Waiting(control) = progress {
                let response = world.carry_out(&mut work).expect("has a transaction");
                progress = control.resume(response, &with_64_shards(&world.topology), &mut work);
            }
        }
        let queue = world.vhost().queue(name.as_bytes()).expect("is declared");
        let store = world.vhost().session_store(b"sensor-1");
        assert_eq!(store.map(|it| it.row.shard), Some(queue.row.shard));
    }
}
