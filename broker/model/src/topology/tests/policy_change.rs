//! Tests the prediction of a policy change.

use super::*;
use crate::definitions::{ApplyTo, PolicyKey, PolicyKind, PolicyRow};
use crate::topology::policy_change::{
    Backlog, FilledTargets, PolicyChange, QueueImpact, Relation, Warning,
};

/// 1,000 messages of 10 bytes.
const BACKLOG: Backlog = Backlog {
    ready: 1000,
    ready_bytes: 10_000,
    awaiting_retry: 0,
    dead: 0,
    consumers: 0,
};

fn key(name: &str) -> PolicyKey<'_> {
    let kind = match name {
        "operator" => PolicyKind::Operator,
        _ => PolicyKind::User,
    };
    PolicyKey {
        vhost: "/",
        kind,
        name,
    }
}

fn policy(pattern: &str, priority: i64, definition: FieldTable) -> PolicyRow {
    PolicyRow {
        pattern: pattern.to_owned(),
        apply_to: ApplyTo::All,
        priority,
        definition,
    }
}

fn limit(messages: i32) -> FieldTable {
    FieldTable::new().with("max-length", messages)
}

/// A vhost with the queues `q` and `dead`, the stream `log`, and these policies.
fn world(policies: &[(&str, PolicyRow)]) -> World {
    let mut world = World::new();
    for name in ["q", "dead"] {
        world.queue(RowStore::Replicated, name, true);
    }
    let stream = QueueRow {
        kind: QueueKind::Stream,
        ..queue_row(None)
    };
    let row = QueueKey {
        vhost: "/",
        name: b"log",
    }
    .encode();
    world.change(RowStore::Replicated, row, Some(stream.encode()));
    for (name, row) in policies {
        world.change(RowStore::Replicated, key(name).encode(), Some(row.encode()));
    }
    world
}

fn change(world: &World, name: &str, row: Option<PolicyRow>) -> PolicyChange {
    PolicyChange::new(&world.topology, key(name), row).expect("has the vhost")
}

fn impact(change: &PolicyChange, queue: &str, backlog: Option<Backlog>) -> Option<QueueImpact> {
    let queue = change.vhost().queue(queue.as_bytes()).expect("exists");
    change.impact(queue, || backlog)
}

/// The effect of a new policy for `q`.
fn of_new(definition: FieldTable, backlog: Option<Backlog>) -> QueueImpact {
    let change = change(&world(&[]), "new", Some(policy("^q$", 0, definition)));
    assert!(impact(&change, "dead", backlog).is_none());
    impact(&change, "q", backlog).expect("matches")
}

fn kinds(impact: &QueueImpact) -> Vec<&'static str> {
    impact.warnings.iter().map(Warning::kind).collect()
}

#[test]
fn length_limits_remove_the_excess_and_other_settings_only_warn() {
    let one = |key: &'static str, value: i32| FieldTable::new().with(key, value);
    for (definition, dropped, is_estimate, warning) in [
        (limit(100), 900, false, "length-limit"),
        (limit(1000), 0, false, "length-limit"),
        (one("max-length-bytes", 995), 901, true, "length-limit"),
        (
            limit(5).with("max-length-bytes", 995),
            995,
            false,
            "length-limit",
        ),
        (
            limit(100).with("overflow", "reject-publish"),
            0,
            false,
            "rejects-publishes",
        ),
        (
            limit(100).with("overflow", "slow-publish"),
            0,
            false,
            "slows-publishers",
        ),
        (one("message-ttl", 1), 0, false, "message-ttl"),
        (one("expires", 1), 0, false, "expires"),
    ] {
        let found = of_new(definition, Some(BACKLOG));
        assert_eq!(
            (found.dropped(), found.is_estimate, kinds(&found)),
            (Some(dropped), is_estimate, vec![warning])
        );
        assert_eq!(found.expires(), warning == "expires");
    }
}

#[test]
fn loss_is_unknown_without_statistics_unless_the_change_can_remove_nothing() {
    assert_eq!(of_new(limit(100), None).dropped(), None);
    let ttl = FieldTable::new().with("message-ttl", 90_000);
    let found = of_new(ttl, None);
    assert_eq!((found.dropped(), found.ready), (Some(0), None));
    assert!(found.warnings[0].to_string().contains("after 90 s"));
}

#[test]
fn excess_counts_as_dead_lettered_only_if_another_queue_receives_it() {
    for (exchange, key, dead_lettered, warning) in [
        ("", "dead", 900, None),
        ("", "missing", 0, Some("dead-letters-unroutable")),
        ("missing", "dead", 0, Some("dead-letters-unroutable")),
        ("amq.fanout", "dead", 0, Some("dead-letters-unroutable")),
        ("", "q", 0, Some("dead-letter-cycle")),
    ] {
        let definition = limit(100).with("dead-letter-exchange", exchange);
        let found = of_new(
            definition.with("dead-letter-routing-key", key),
            Some(BACKLOG),
        );
        assert_eq!(
            (
                found.dead_lettered(),
                found.dropped(),
                kinds(&found).get(1).copied()
            ),
            (Some(dead_lettered), Some(900 - dead_lettered), warning),
            "{exchange} {key}"
        );
    }
}

#[test]
fn policy_that_also_limits_the_dead_letter_queue_is_pointed_out() {
    let definition = limit(100).with("dead-letter-exchange", "");
    let definition = definition.with("dead-letter-routing-key", "dead");
    let change = change(&world(&[]), "all", Some(policy("", 0, definition)));
    let found = impact(&change, "q", Some(BACKLOG)).expect("matches");
    assert_eq!(
        kinds(&found),
        ["length-limit", "dead-letter-target-limited"]
    );
    // The second source finds the target full.
    let (mut filled, empty) = (FilledTargets::default(), Some(Backlog::default()));
    assert_eq!(dropped_with(&change, &mut filled, empty), Some(800));
    assert_eq!(dropped_with(&change, &mut filled, empty), Some(900));
    assert_eq!(
        dropped_with(&change, &mut FilledTargets::default(), None),
        None
    );
}

/// The loss that `q` causes if every other queue has the backlog `others`.
fn dropped_with(
    change: &PolicyChange,
    filled: &mut FilledTargets,
    others: Option<Backlog>,
) -> Option<u64> {
    let mut found = impact(change, "q", Some(BACKLOG)).expect("matches");
    let source = found.queue.id();
    change.fill_targets(&mut found, filled, |it| {
        if it.id() == source {
            Some(BACKLOG)
        } else {
            others
        }
    });
    found.dropped()
}

#[test]
fn every_limited_target_counts_once_and_too_many_targets_make_the_loss_unknown() {
    for (count, dropped) in [(1, Some(0)), (3, Some(1600)), (17, None)] {
        let mut world = world(&[
            ("small", policy("^target", 0, limit(100))),
            ("large", policy("^target0$", 1, limit(5000))),
        ]);
        for name in (0..count).map(|n| format!("target{n}")) {
            world.queue(RowStore::Replicated, &name, true);
            for key in ["a", "b"] {
                let bound = Bound {
                    source: "amq.fanout".to_owned(),
                    destination: name.clone(),
                    kind: DestinationKind::Queue,
                    key: key.to_owned(),
                    arguments: FieldTable::new(),
                };
                world.bind(RowStore::Replicated, &bound, true);
            }
        }
        let plain = limit(100).with("dead-letter-exchange", "amq.fanout");
        for definition in [plain.clone().with("dead-letter-routing-key", "k"), plain] {
            let change = change(&world, "p", Some(policy("^q$", 0, definition)));
            let (mut filled, empty) = (FilledTargets::default(), Some(Backlog::default()));
            assert_eq!(
                dropped_with(&change, &mut filled, empty),
                dropped,
                "{count}"
            );
        }
    }
}

#[test]
fn loss_is_unknown_if_a_target_overflows_into_another_limited_queue() {
    let passes_to = |messages: i32, queue: &'static str| {
        let definition = limit(messages).with("dead-letter-exchange", "");
        definition.with("dead-letter-routing-key", queue)
    };
    for (room, last, dropped) in [
        (100, "limited", None),
        (900, "limited", Some(0)),
        (100, "endless", Some(0)),
    ] {
        let mut world = world(&[
            ("middle", policy("^dead$", 0, passes_to(room, last))),
            ("last", policy("^limited$", 0, limit(100))),
        ]);
        world.queue(RowStore::Replicated, last, true);
        let change = change(&world, "p", Some(policy("^q$", 0, passes_to(100, "dead"))));
        let (mut filled, empty) = (FilledTargets::default(), Some(Backlog::default()));
        assert_eq!(
            dropped_with(&change, &mut filled, empty),
            dropped,
            "{room} {last}"
        );
    }
}

#[test]
fn another_policy_can_gain_or_lose_precedence() {
    let keeps = FieldTable::new().with("dead-letter-exchange", "amq.fanout");
    let world = world(&[
        ("low", policy("", 0, limit(10))),
        ("high", policy("^q$", 5, keeps.clone())),
    ]);
    for (name, row, relation, after, dropped) in [
        ("high", None, Relation::Released, "low", 990),
        (
            "high",
            Some(policy("^x$", 5, keeps.clone())),
            Relation::Released,
            "low",
            990,
        ),
        (
            "high",
            Some(policy("^q$", -1, keeps)),
            Relation::Overridden,
            "low",
            990,
        ),
        (
            "new",
            Some(policy("q", 1, limit(1))),
            Relation::Overridden,
            "high",
            0,
        ),
        (
            "new",
            Some(policy("q", 9, limit(1))),
            Relation::Applies,
            "new",
            999,
        ),
        (
            "operator",
            Some(policy("q", 0, limit(400))),
            Relation::Applies,
            "operator",
            600,
        ),
    ] {
        let found = impact(&change(&world, name, row), "q", Some(BACKLOG)).expect("is concerned");
        let policy = found.policies[1].as_ref().map(|it| &*it.name);
        assert_eq!(
            (found.relation, policy, found.dropped()),
            (relation, Some(after), Some(dropped))
        );
        let is_replaced = ["low", "new"].contains(&after);
        assert_eq!(
            kinds(&found).contains(&"no-dead-letter-exchange"),
            is_replaced
        );
    }
    assert!(impact(&change(&world, "low", None), "q", Some(BACKLOG)).is_none());
}

#[test]
fn switching_to_drop_head_enforces_a_limit_that_the_queue_already_exceeds() {
    let slows = limit(10).with("overflow", "slow-publish");
    let rejects = limit(10).with("overflow", "reject-publish");
    for before in [slows, rejects] {
        let world = world(&[("p", policy("q", 0, before))]);
        let change = change(&world, "p", Some(policy("q", 0, limit(10))));
        let found = impact(&change, "q", Some(BACKLOG)).expect("matches");
        assert_eq!(found.dropped(), Some(990));
        let changed = change.changed_settings(&found.queue);
        assert_eq!(
            Vec::from_iter(changed.iter().map(|it| &it.key)),
            ["overflow"]
        );
    }
}

#[test]
fn stream_loses_the_larger_of_its_oversized_and_its_expired_parts() {
    let retention = FieldTable::new()
        .with("max-length-bytes", 6000)
        .with("max-age", "1m");
    let change = change(&world(&[]), "p", Some(policy("log", 0, retention)));
    let found = impact(&change, "log", Some(BACKLOG)).expect("matches");
    assert_eq!(found.uncounted_age, Some(60_000));
    for (expired, dropped) in [(Some(0), Some(400)), (Some(700), Some(700)), (None, None)] {
        let mut found = found.clone();
        found.add_expired(expired);
        assert_eq!(found.dropped(), dropped);
    }
}

#[test]
fn exchange_that_loses_its_alternate_exchange_is_found() {
    let alternate = FieldTable::new().with("alternate-exchange", "amq.fanout");
    let world = world(&[("ae", policy("topic", 0, alternate))]);
    for (priority, wins) in [(-1, false), (1, true)] {
        let change = change(&world, "new", Some(policy("", priority, limit(1))));
        let exchange = change
            .vhost()
            .exchange(b"amq.topic")
            .expect("is predeclared");
        assert_eq!(change.loses_alternate(exchange), wins);
        assert_eq!(change.applies_to_exchange(exchange), wins);
    }
}

#[test]
fn prediction_does_not_affect_publishers_after_another_policy_is_set() {
    let mut world = world(&[]);
    let rejects = limit(1).with("overflow", "reject-publish");
    let predicted = change(&world, "p", Some(policy("q", 0, rejects)));
    let found = impact(&predicted, "q", Some(BACKLOG)).expect("matches");
    assert_eq!(predicted.changed_settings(&found.queue).len(), 2);
    let harmless = policy("q", 0, limit(5)).encode();
    world.change(RowStore::Replicated, key("p").encode(), Some(harmless));
    let vhost = world.topology.vhost("/").expect("exists");
    assert!(!vhost.intake(&found.queue, None).refuses);
}

#[test]
fn dead_letters_are_followed_through_bound_and_alternate_exchanges() {
    const UNROUTABLE: Option<&str> = Some("dead-letters-unroutable");
    let alternate = FieldTable::new().with("alternate-exchange", "amq.fanout");
    let mut world = world(&[("p", policy("^by-policy$", 0, alternate))]);
    for (name, alternate) in [
        ("to-unbound", Some("amq.match")),
        ("to-fanout", Some("amq.fanout")),
        ("by-policy", None),
    ] {
        let row = exchange_row(ExchangeKind::Direct, alternate);
        world.exchange(RowStore::Replicated, name, Some(&row));
    }
    for (source, kind, destination) in [
        ("amq.fanout", DestinationKind::Queue, "dead"),
        ("amq.direct", DestinationKind::Queue, "dead"),
        ("amq.topic", DestinationKind::Exchange, "amq.match"),
    ] {
        let bound = Bound {
            source: source.to_owned(),
            destination: destination.to_owned(),
            kind,
            key: "k".to_owned(),
            arguments: FieldTable::new(),
        };
        world.bind(RowStore::Replicated, &bound, true);
    }
    for (exchange, key, warning) in [
        ("amq.fanout", None, None),
        ("to-fanout", None, None),
        ("amq.direct", Some("k"), None),
        ("amq.direct", None, Some("dead-letter-route-uncertain")),
        ("amq.topic", None, UNROUTABLE),
        ("to-unbound", None, UNROUTABLE),
        ("to-unbound", Some("k"), UNROUTABLE),
        // The change itself removes this alternate exchange.
        ("by-policy", Some("k"), UNROUTABLE),
    ] {
        let mut definition = limit(100).with("dead-letter-exchange", exchange);
        if let Some(key) = key {
            definition = definition.with("dead-letter-routing-key", key);
        }
        let change = change(&world, "p", Some(policy("^q$", 0, definition)));
        let found = impact(&change, "q", Some(BACKLOG)).expect("matches");
        assert_eq!(kinds(&found).get(1).copied(), warning, "{exchange}");
        let dropped = match warning {
            None => Some(0),
            UNROUTABLE => Some(900),
            Some(_) => None,
        };
        assert_eq!(found.dropped(), dropped, "{exchange}");
    }
    let vhost = world.topology.vhost("/").expect("exists");
    let unchanged = vhost.exchange(b"by-policy").expect("exists");
    assert!(unchanged.alternate().is_some());
}

#[test]
fn kept_dead_letters_count_as_dropped_if_the_queue_loses_at_least_once() {
    let to = |key: &'static str| {
        let definition = FieldTable::new().with("dead-letter-exchange", "");
        definition.with("dead-letter-routing-key", key)
    };
    let keeps = to("missing").with("dead-letter-strategy", "at-least-once");
    let keeps = keeps.with("overflow", "reject-publish");
    let mut world = world(&[("p", policy("safe", 0, keeps.clone()))]);
    let quorum = QueueRow {
        kind: QueueKind::Quorum,
        ..queue_row(None)
    };
    let row = QueueKey {
        vhost: "/",
        name: b"safe",
    };
    world.change(RowStore::Replicated, row.encode(), Some(quorum.encode()));
    let backlog = Some(Backlog { dead: 7, ..BACKLOG });
    for (definition, backlog, dropped) in [
        (None, backlog, Some(7)),
        (None, None, None),
        (Some(to("missing")), backlog, Some(7)),
        (Some(limit(100)), backlog, Some(907)),
        (Some(to("dead")), backlog, Some(0)),
        (Some(keeps.with("max-length", 1)), backlog, Some(0)),
    ] {
        let change = change(&world, "p", definition.map(|it| policy("safe", 0, it)));
        let found = impact(&change, "safe", backlog).expect("is concerned");
        assert_eq!(found.dropped(), dropped, "{:?}", found.warnings);
    }
}

#[test]
fn dead_letter_queue_with_a_ttl_is_pointed_out() {
    let ttl = FieldTable::new().with("message-ttl", 1000);
    let world = world(&[("ttl", policy("dead", 0, ttl))]);
    let definition = limit(100).with("dead-letter-exchange", "");
    let definition = definition.with("dead-letter-routing-key", "dead");
    let change = change(&world, "p", Some(policy("q", 0, definition)));
    let found = impact(&change, "q", Some(BACKLOG)).expect("matches");
    assert_eq!(kinds(&found), ["length-limit", "dead-letter-target-ttl"]);
}

#[test]
fn matching_queue_whose_type_lacks_a_key_is_unsuited() {
    let definition = limit(100).with("delivery-limit", 3);
    let change = change(&world(&[]), "p", Some(policy("q", 0, definition)));
    let queues = ["q", "dead"].map(|it| change.vhost().queue(it.as_bytes()).expect("exists"));
    assert_eq!(queues.map(|it| change.is_unsuited(it)), [true, false]);
}

#[test]
fn policy_that_displaces_ordered_groups_warns() {
    let by = |source: &'static str| FieldTable::new().with("group-by", source);
    let mut world = world(&[]);
    let row = policy("^q$", 0, by("group-id"));
    world.change(
        RowStore::Replicated,
        key("old").encode(),
        Some(row.encode()),
    );
    for (definition, warns) in [
        (limit(5000), true),
        (by("routing-key"), true),
        (by("group-id").with("group-mode", "fair"), true),
        (by("group-id").with("group-mode", "ordered-fair"), false),
    ] {
        let change = change(&world, "new", Some(policy("^q$", 1, definition)));
        let found = impact(&change, "q", Some(BACKLOG)).expect("matches");
        assert_eq!(kinds(&found).contains(&"loses-group-order"), warns);
    }
}
