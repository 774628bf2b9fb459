//! Tests that no prefix of an import lets a publish meet incomplete routes.

use serde_json::{Value, json};

use super::*;

const USER: &str = r#""users": [{"name": "app", "password": "p", "tags": []}],
    "permissions": [{"user": "app", "vhost": "v", "configure": "", "write": ".*", "read": ""}]"#;

/// A file in which the exchange `new` and `amq.fanout` each lead to all queues.
fn file(queues: usize) -> Definitions {
    let names = || (0..queues).map(|number| format!("{number:0200}"));
    let queue = |name| json!({"vhost": "v", "name": name, "durable": true});
    let bindings = names().flat_map(|name| {
        ["new", "amq.fanout"].map(|source| {
            json!({"vhost": "v", "source": source, "destination": name,
                "destination_type": "queue", "routing_key": ""})
        })
    });
    read(&format!(
        r#"{{"vhosts": [{{"name": "v"}}], {USER}, "queues": {}, "bindings": {},
        "exchanges": [{{"vhost": "v", "name": "new", "type": "fanout", "durable": true}}]}}"#,
        Value::from_iter(names().map(queue)),
        Value::from_iter(bindings),
    ))
}

fn world(json: &str) -> World {
    let mut world = World::with(json);
    world.topology.set_cluster_version(UNFINISHED_IMPORTS_SINCE);
    world
}

fn live_vhost() -> World {
    world(&format!(
        r#"{{"vhosts": [{{"name": "v"}}], {USER},
        "queues": [{{"vhost": "v", "name": "old", "durable": true}}]}}"#
    ))
}

impl World {
    /// The number of queues that a publish reaches, or `None` if it fails or waits.
    fn reached(&self, exchange: &str) -> Option<usize> {
        let vhost = self.topology.vhost("v")?;
        vhost.exchange(exchange.as_bytes())?;
        let bindings = vhost.bindings();
        let bound = bindings.filter(|it| *it.source == *exchange.as_bytes());
        (!self.topology.awaits_import("v", exchange.as_bytes())).then(|| bound.count())
    }

    /// Imports a file, and calls `check` after each transaction.
    fn import_stepwise(&mut self, file: &Definitions, check: impl Fn(&Self)) {
        for planned in self.plan(file, &OPTIONS).transactions {
            let committed = self.commit(planned.store, &planned.transaction);
            assert!(matches!(committed, Committed::Yes { .. }), "{committed:?}");
            check(self);
        }
        assert!(!self.topology.has_unfinished_imports());
    }
}

#[test]
fn user_and_permission_follow_the_last_binding_in_any_cluster_version() {
    for queues in [1, 2000] {
        World::new().import_stepwise(&file(queues), |world| {
            let topology = &world.topology;
            let admits = topology.user("app").is_some() || topology.grants("app", "v").is_some();
            assert!(!admits || world.reached("new") == Some(queues));
        });
    }
}

#[test]
fn publishes_to_a_new_or_empty_vhost_wait_for_all_its_bindings() {
    for (before, queues) in [
        ("{}", 1),
        ("{}", 2000),
        (r#"{"vhosts":[{"name":"v"}]}"#, 2000),
    ] {
        world(before).import_stepwise(&file(queues), |world| {
            for exchange in ["new", "amq.fanout"] {
                assert!(world.reached(exchange).is_none_or(|it| it == queues));
            }
        });
    }
}

#[test]
fn only_publishes_to_new_exchanges_wait_in_a_vhost_that_has_queues() {
    live_vhost().import_stepwise(&file(2000), |world| {
        assert!(world.reached("new").is_none_or(|it| it == 2000));
        assert!(world.reached("amq.fanout").is_some() && world.reached("").is_some());
    });
    assert_eq!(live_vhost().plan(&file(1), &OPTIONS).transactions.len(), 1);
}

#[test]
fn publishes_wait_after_an_interruption_or_a_part_until_an_import_completes() {
    let (file, mut interrupted) = (file(2000), live_vhost());
    for planned in &interrupted.plan(&file, &OPTIONS).transactions[..2] {
        interrupted.commit(planned.store, &planned.transaction);
    }
    let unrelated = r#"{"exchanges": [{"vhost": "v", "name": "other", "type": "direct"}]}"#;
    interrupted.import(&read(unrelated), &OPTIONS);
    assert_eq!(interrupted.reached("other"), Some(0));
    assert!(interrupted.topology.awaits_import("v", b"new"));
    interrupted.import(&self::file(2100), &OPTIONS);
    assert_eq!(interrupted.reached("new"), Some(2100));
    assert!(!interrupted.topology.has_unfinished_imports());

    let partial = PlanOptions {
        part: Part::Earlier,
        ..OPTIONS
    };
    let mut world = world("{}");
    world.import(&read(r#"{"vhosts":[{"name":"v"}]}"#), &partial);
    world.import(&file, &partial);
    world.import(&read(unrelated), &OPTIONS);
    assert_eq!(world.reached("amq.fanout"), None);
    world.import(&parse(b"{}", Some("v")).expect("is valid"), &OPTIONS);
    assert_eq!(world.reached("amq.fanout"), Some(2000));
}
