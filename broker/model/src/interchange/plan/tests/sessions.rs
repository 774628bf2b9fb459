//! Tests MQTT sessions in imports, exports and comparisons.

use warren_cluster_core::ids::ShardId;

use super::*;
use crate::definitions::changes::create_own_queue;
use crate::definitions::mqtt::{MqttLimits, StoreLayout};
use crate::interchange::{SessionExpiries, export_with_sessions};

const SESSION: &str = "mqtt-subscription-aqos1";

fn file(name: &str, arguments: &str) -> Definitions {
    read(&format!(
        r#"{{"vhosts":[{{"name":"/"}}],
            "queues":[{{"vhost":"/","name":"{name}","durable":true,"arguments":{arguments}}}]}}"#
    ))
}

fn expires(file: &Definitions, name: &str) -> Option<i64> {
    let arguments = &file.contents["/"].queues[name].arguments;
    arguments.get("x-expires")?.as_i64()
}

#[test]
fn imported_session_without_an_expiry_gets_the_maximum() {
    let marked = r#"{"x-mqtt":true}"#;
    for (name, arguments, session_expiry_seconds_max, expected) in [
        (SESSION, marked, 60, Some(60_000)),
        (SESSION, marked, 0, Some(1000)),
        (SESSION, marked, u32::MAX, None),
        (SESSION, r#"{"x-mqtt":true,"x-expires":5}"#, 60, Some(5)),
        (SESSION, "{}", 60, None),
        ("mqtt-share-g/t", marked, 60, None),
    ] {
        let options = PlanOptions {
            session_expiry_seconds_max,
            ..OPTIONS
        };
        let mut world = World::new();
        assert_eq!(world.import(&file(name, arguments), &options).blocked, []);
        let found = expires(&world.export(Scope::Cluster), name);
        assert_eq!(found, expected, "{name} {arguments}");
    }
}

#[test]
fn changed_expiry_is_a_conflict_and_a_difference_unless_the_queue_is_a_session() {
    for (name, count) in [(SESSION, 0), ("orders", 1)] {
        for changed in [r#"{"x-expires":9}"#, "{}"] {
            let [first, changed] = [r#"{"x-expires":5}"#, changed].map(|it| file(name, it));
            let mut world = World::new();
            world.import(&first, &OPTIONS);
            assert_eq!(world.plan(&changed, &OPTIONS).blocked.len(), count);
            assert_eq!(diff(&first, &changed).len(), count);
        }
    }
}

#[test]
fn export_has_the_current_expiry_of_a_session() {
    let mut world = World::new();
    world.import(&file(SESSION, r#"{"x-expires":5}"#), &OPTIONS);
    let vhost = world.topology.vhost("/").expect("it was made");
    let queue = vhost.queue(SESSION.as_bytes()).expect("it was made").id();
    for (seconds, expected) in [(40, Some(40_000)), (u32::MAX, None)] {
        let sessions = SessionExpiries::from([(queue, seconds)]);
        let options = export_options(Scope::Cluster);
        let mut text = Vec::new();
        let emit = &mut |piece: &[u8]| text.extend_from_slice(piece);
        export_with_sessions(&world.topology, &options, &sessions, emit).expect("it exists");
        let exported = parse(&text, None).expect("it can be read");
        assert_eq!(expires(&exported, SESSION), expected);
    }
}

/// Each session has a subscription for each of the keys.
fn sessions(clients: &[String], keys: &[&str]) -> Definitions {
    let (mut queues, mut bindings) = (Vec::new(), Vec::new());
    for client in clients {
        let name = format!("mqtt-subscription-{client}qos1");
        queues.push(serde_json::json!({ "vhost": "/", "name": name, "durable": true }));
        bindings.extend(keys.iter().map(|key| {
            serde_json::json!({
                "vhost": "/", "source": "amq.topic", "destination": name,
                "destination_type": "queue", "routing_key": key,
            })
        }));
    }
    let vhosts = serde_json::json!([{ "name": "/" }]);
    let file = serde_json::json!({ "vhosts": vhosts, "queues": queues, "bindings": bindings });
    read(&file.to_string())
}

#[test]
fn session_in_use_keeps_its_own_subscriptions_and_is_not_created_again() {
    let clients = ["a", "ended", "idle"].map(String::from);
    for options in [OPTIONS, PRUNE] {
        let mut world = World::new();
        let present = [clients[0].clone(), clients[2].clone()];
        world.import(&sessions(&present, &["both", "new"]), &OPTIONS);
        let mut old = sessions(&clients, &["both", "old"]);
        let contents = old.contents.get_mut("/").expect("it has the vhost");
        contents.sessions_in_use = [SESSION, "mqtt-subscription-endedqos1"]
            .map(Into::into)
            .into();
        let plan = world.import(&old, &options);
        assert_eq!(plan.blocked, []);
        assert!(plan.notes.lines()[0].starts_with("skipped 3 MQTT subscriptions"));

        let found = &world.export(Scope::Cluster).contents["/"];
        let keys = |queue: &str| {
            let bound = found.bindings.values().filter(|it| it.destination == queue);
            Vec::from_iter(BTreeSet::from_iter(bound.map(|it| &*it.routing_key))).join(" ")
        };
        assert_eq!(found.queues.len(), 2);
        assert_eq!(keys(SESSION), "both new");
        let idle = if options.prune {
            "both old"
        } else {
            "both new old"
        };
        assert_eq!(keys("mqtt-subscription-idleqos1"), idle);
    }
}

/// A session whose only subscription is in this group.
fn member_of(group: &str) -> Definitions {
    let queue = |name: &str| serde_json::json!({ "vhost": "/", "name": name, "durable": true });
    let binding = |source: &str, destination: &str| {
        serde_json::json!({
            "vhost": "/", "source": source, "destination": destination,
            "destination_type": "queue", "routing_key": "t",
        })
    };
    let file = serde_json::json!({
        "vhosts": [{ "name": "/" }],
        "exchanges": [{
            "vhost": "/", "name": group, "type": "fanout", "durable": true,
            "auto_delete": true, "internal": true,
        }],
        "queues": [queue(group), queue(SESSION)],
        "bindings": [binding("amq.topic", group), binding(group, SESSION)],
    });
    read(&file.to_string())
}

/// The number of queues without the stores, which an import of sessions also creates.
fn imported_queues(world: &World) -> usize {
    let queues = world.topology.queues();
    queues.filter(|it| it.mqtt_store().is_none()).count()
}

#[test]
fn session_in_use_keeps_its_new_group_and_the_group_that_it_has_left_stays_unbound() {
    let (left, joined) = ("mqtt-share-left/t", "mqtt-share-joined/t");
    for options in [OPTIONS, PRUNE] {
        let mut world = World::new();
        world.import(&member_of(joined), &OPTIONS);
        let mut old = member_of(left);
        let contents = old.contents.get_mut("/").expect("it has the vhost");
        contents.sessions_in_use.insert(SESSION.to_owned());
        assert_eq!(world.import(&old, &options).blocked, []);

        let vhost = world.topology.vhost("/").expect("it was imported");
        let bound = BTreeSet::from_iter(vhost.bindings().map(|it| it.destination.to_text()));
        assert_eq!(Vec::from_iter(bound), [joined, SESSION]);
        assert_eq!(imported_queues(&world), 3);
    }
}

#[test]
fn interrupted_import_leaves_no_session_without_its_subscriptions() {
    let clients = Vec::from_iter((0..1500).map(|it| format!("{it:0>200}")));
    let mut world = World::new();
    let plan = world.plan(&sessions(&clients, &["a", "b", "c"]), &OPTIONS);
    assert!(plan.transactions.len() > 3);
    for planned in &plan.transactions {
        world.commit(planned.store, &planned.transaction);
        let vhost = world.topology.vhost("/").expect("it comes first");
        assert_eq!(vhost.bindings().count(), 3 * imported_queues(&world));
    }
    assert_eq!(imported_queues(&world), clients.len());
}

#[test]
fn interrupted_import_leaves_no_large_session_with_only_one_of_its_queues() {
    let clients = Vec::from_iter((0..8).map(|it| format!("{it:0>200}")));
    let keys = Vec::from_iter((0..250).map(|it| format!("{it:0>200}")));
    let mut file = sessions(&clients, &Vec::from_iter(keys.iter().map(String::as_str)));
    let queues = &mut file.contents.get_mut("/").expect("it has the vhost").queues;
    for (name, queue) in queues.clone() {
        queues.insert(name.replace("qos1", "qos0"), queue);
    }
    let mut world = World::new();
    let plan = world.plan(&file, &OPTIONS);
    assert!(plan.transactions.len() > 2);
    for planned in &plan.transactions {
        world.commit(planned.store, &planned.transaction);
        let vhost = world.topology.vhost("/").expect("it comes first");
        let expected = keys.len() * imported_queues(&world);
        assert_eq!(2 * vhost.bindings().count(), expected);
    }
    assert_eq!(imported_queues(&world), 2 * clients.len());
}

fn create_stores(layout: StoreLayout) -> Transaction {
    let mut stores = Transaction::default();
    for store in layout.stores() {
        let one = create_own_queue("/", &store.queue(), ShardId(1));
        stores.preconditions.extend(one.preconditions);
        stores.writes.extend(one.writes);
    }
    stores
}

#[test]
fn no_transaction_of_an_import_for_wide_stores_commits_after_narrow_stores() {
    let clients = Vec::from_iter((0..1500).map(|it| format!("{it:0>200}")));
    for has_narrow_stores in [false, true] {
        let mut world = World::with(r#"{"vhosts":[{"name":"/"}]}"#);
        let plan = world.plan(&sessions(&clients, &["a", "b", "c"]), &OPTIONS);
        assert!(plan.transactions.len() > 1);
        if has_narrow_stores {
            world.commit(RowStore::Replicated, &create_stores(StoreLayout::Narrow));
        }
        for planned in &plan.transactions {
            let result = world.commit(planned.store, &planned.transaction);
            assert_eq!(
                matches!(result, Committed::Conflict { .. }),
                has_narrow_stores
            );
        }
    }
}

#[test]
fn imported_sessions_conflict_with_stores_of_the_other_layout_in_either_order() {
    for (sessions, other, order) in [
        (100, StoreLayout::Wide, [0, 1]),
        (100, StoreLayout::Wide, [1, 0]),
        (1_000_000, StoreLayout::Narrow, [0, 1]),
        (1_000_000, StoreLayout::Narrow, [1, 0]),
    ] {
        let stores = create_stores(other);
        let mut world = World::with(r#"{"vhosts":[{"name":"/"}]}"#);
        world.topology.set_mqtt_limits(MqttLimits {
            sessions,
            ..MqttLimits::default()
        });
        let plan = world.plan(&file(SESSION, "{}"), &OPTIONS);
        assert_eq!(plan.transactions.len(), 1);
        let both = [&plan.transactions[0].transaction, &stores];
        let results = order.map(|at| world.commit(RowStore::Replicated, both[at]));
        assert!(matches!(
            results,
            [Committed::Yes { .. }, Committed::Conflict { .. }]
        ));
    }
}
