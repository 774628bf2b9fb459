//! Tests the precedence between queue arguments and policies.

use super::*;
use crate::definitions::{
    ApplyTo, Overflow, ParameterKey, PolicyKey, PolicyKind, PolicyRow, QueueOptions,
    policy_settings,
};

/// The options of a queue with these arguments, user policy and operator policy. An empty table
/// means no policy.
fn options(
    kind: QueueKind,
    arguments: &FieldTable,
    user: &FieldTable,
    operator: &FieldTable,
) -> QueueOptions {
    let mut world = World::new();
    for (kind, definition) in [(PolicyKind::User, user), (PolicyKind::Operator, operator)] {
        let (vhost, name) = ("/", "policy");
        let row = PolicyRow {
            pattern: "^q$".to_owned(),
            apply_to: ApplyTo::All,
            priority: 0,
            definition: definition.clone(),
        };
        let key = PolicyKey { vhost, kind, name }.encode();
        let value = (!definition.is_empty()).then(|| row.encode());
        world.change(RowStore::Replicated, key, value);
    }
    let row = QueueRow {
        kind,
        arguments: arguments.clone(),
        ..queue_row(None)
    };
    let (vhost, name) = ("/", b"q".as_slice());
    let key = QueueKey { vhost, name }.encode();
    world.change(RowStore::Replicated, key, Some(row.encode()));
    let vhost = world.topology.vhost("/").expect("it is there");
    let queue = vhost.queue(b"q").expect("it is there");
    let options = world.topology.options(queue);
    let refuses = options.overflow != Overflow::DropHead;
    assert_eq!(
        vhost.intake(queue, None).refuses,
        refuses,
        "sessions know it, too"
    );
    options
}

#[test]
fn overflow_policy_overrides_the_argument_only_for_a_quorum_queue() {
    let say = |key: &'static str, refuses: Option<bool>| {
        let value = refuses.map(|it| if it { "reject-publish" } else { "drop-head" });
        value.map_or_else(FieldTable::new, |value| FieldTable::new().with(key, value))
    };
    let (yes, no) = (Some(true), Some(false));
    for (argument, user, operator, classic, quorum) in [
        (yes, None, None, true, true),
        (None, yes, None, true, true),
        (yes, no, None, true, false),
        (no, yes, None, false, true),
        (no, no, yes, true, true),
        (yes, yes, no, false, false),
    ] {
        for (kind, refuses) in [(QueueKind::Classic, classic), (QueueKind::Quorum, quorum)] {
            let argument = say("x-overflow", argument);
            let (user, operator) = (say("overflow", user), say("overflow", operator));
            let is = options(kind, &argument, &user, &operator).overflow;
            let case = format!("{kind:?} {argument:?} {user:?} {operator:?}");
            assert_eq!(is == Overflow::RejectPublish, refuses, "{case}");
        }
    }
}

#[test]
fn at_least_once_dead_lettering_needs_a_quorum_queue_with_reject_publish() {
    let none = FieldTable::new();
    let policy = FieldTable::new()
        .with("dead-letter-exchange", "x")
        .with("dead-letter-strategy", "at-least-once");
    let refuses = policy.clone().with("overflow", "reject-publish");
    let argument = FieldTable::new().with("x-dead-letter-strategy", "at-most-once");
    for (kind, arguments, policy, expected) in [
        (QueueKind::Quorum, &none, &refuses, true),
        (QueueKind::Classic, &none, &refuses, false),
        (QueueKind::Quorum, &none, &policy, false),
        (QueueKind::Quorum, &argument, &refuses, false),
    ] {
        let target = options(kind, arguments, policy, &none).dead_letters;
        let keeps = target.is_some_and(|target| target.at_least_once);
        assert_eq!(keeps, expected, "{kind:?} {arguments:?} {policy:?}");
    }
}

#[test]
fn policy_with_quorum_settings_is_ignored_for_classic_queues() {
    let nothing = FieldTable::new();
    for key in ["target-group-size", "delivery-limit"] {
        let policy = FieldTable::new().with("max-length", 7).with(key, 3);
        let length = |kind| options(kind, &nothing, &policy, &nothing).max_length;
        assert_eq!(length(QueueKind::Classic), None, "{key}");
        assert_eq!(length(QueueKind::Quorum), Some(7), "{key}");
    }
}

#[test]
fn policy_sets_the_retry_type_and_the_smallest_delays_win() {
    let say = |prefix: &str, words: &str| {
        let words = words.split_whitespace();
        let fields: Vec<_> = words
            .map(|word| format!("{prefix}delayed-retry-{word}"))
            .collect();
        table(fields.iter().map(String::as_str))
    };
    let both = [
        ("type=failed min=10", "", "failed 10-10"),
        ("type=failed min=10 max=0", "", "failed 10-10"),
        ("type=failed min=10 max=30", "", "failed 10-30"),
        ("type=failed min=10", "type=returned", "returned 10-10"),
        ("type=failed min=10 max=30", "min=5 max=40", "failed 5-30"),
        ("type=failed min=10", "min=20 max=40", "failed 10-40"),
        ("type=failed min=10", "type=disabled", ""),
        ("type=disabled min=10", "type=failed", "failed 10-10"),
        ("type=failed", "", ""),
    ];
    let by_operators = [
        (
            "type=failed min=10",
            "",
            "type=returned max=50",
            "returned 10-50",
        ),
        ("min=10", "type=failed", "type=disabled", ""),
        (
            "",
            "type=failed min=10 max=90",
            "min=5 max=40",
            "failed 5-40",
        ),
    ];
    let both = both.map(|(argument, policy, expected)| (argument, policy, "", expected));
    for (argument, policy, operator, expected) in both.into_iter().chain(by_operators) {
        let (arguments, user) = (say("x-", argument), say("", policy));
        let operators = say("", operator);
        let options = options(QueueKind::Quorum, &arguments, &user, &operators);
        let retry = options.delayed_retry.map_or_else(String::new, |retry| {
            let which = if retry.failed { "failed" } else { "returned" };
            format!("{which} {}-{}", retry.min, retry.max)
        });
        assert_eq!(retry, expected, "{argument}, {policy}, {operator}");
    }
}

impl World {
    /// Declares a queue with this `x-overflow`, or deletes it.
    fn overflow_of_queue(&mut self, name: &str, overflow: Option<&'static str>) {
        let row = overflow.map(|overflow| QueueRow {
            arguments: FieldTable::new().with("x-overflow", overflow),
            ..queue_row(None)
        });
        let (vhost, name) = ("/", name.as_bytes());
        let key = QueueKey { vhost, name }.encode();
        self.change(RowStore::Replicated, key, row.map(|row| row.encode()));
    }

    /// Sets a policy for queues that match the pattern, or deletes it.
    fn policy(&mut self, name: &str, definition: Option<(&str, FieldTable)>) {
        let row = definition.map(|(pattern, definition)| PolicyRow {
            pattern: pattern.to_owned(),
            apply_to: ApplyTo::Queues,
            priority: 0,
            definition,
        });
        let (vhost, kind) = ("/", PolicyKind::User);
        let key = PolicyKey { vhost, kind, name }.encode();
        self.change(RowStore::Replicated, key, row.map(|row| row.encode()));
    }

    fn may_refuse(&self) -> bool {
        let vhost = self.topology.vhost("/").expect("it is there");
        vhost.may_refuse()
    }
}

fn intake(topology: &Topology, queue: &str) -> PublishRules {
    let vhost = topology.vhost("/").expect("it is there");
    let queue = vhost.queue(queue.as_bytes()).expect("it is there");
    let headers = FieldTable::new().with("eta", 5).to_bytes();
    vhost.intake(queue, Some(warren_protocol::Table::from_raw(&headers)))
}

#[test]
fn publishes_check_their_queues_only_while_some_queue_may_refuse() {
    let mut world = World::new();
    let refuses = || FieldTable::new().with("overflow", "reject-publish");
    assert!(!world.may_refuse());
    world.overflow_of_queue("a", Some("reject-publish"));
    world.overflow_of_queue("b", Some("reject-publish-dlx"));
    world.overflow_of_queue("a", None);
    assert!(world.may_refuse(), "b is there");
    world.overflow_of_queue("b", Some("drop-head"));
    assert!(!world.may_refuse(), "b is another now");
    world.policy("p", Some(("^none", refuses())));
    assert!(world.may_refuse());
    world.policy("p", Some(("^none", FieldTable::new().with("expires", 5))));
    assert!(!world.may_refuse());
    let tracing = ParameterKey::tracing("/").encode();
    let on = ParameterRow::new(true).encode();
    world.change(RowStore::Replicated, tracing.clone(), Some(on));
    assert!(world.may_refuse(), "copies are made");
    world.change(RowStore::Replicated, tracing, None);
    assert!(!world.may_refuse());
}

#[test]
fn publish_rules_follow_the_policies_of_their_snapshot() {
    let mut world = World::new();
    world.queue(RowStore::Replicated, "q", true);
    world.queue(RowStore::Replicated, "other", true);
    let plain = PublishRules::default();
    let refuses = PublishRules {
        refuses: true,
        ..plain
    };
    let slows = PublishRules {
        slows_at: Some(7),
        held_until: Some(5000),
        ..plain
    };
    let slow_publish = FieldTable::new()
        .with("overflow", policy_settings::SLOW_PUBLISH)
        .with("max-length", 7)
        .with("hold-until-header", "eta");
    let reject = FieldTable::new().with("overflow", "reject-publish");
    for (definition, expected) in [
        (None, plain),
        (Some(reject), refuses),
        (Some(slow_publish), slows),
    ] {
        let before = world.topology.clone();
        let known = intake(&before, "q");
        world.policy("p", definition.map(|it| ("^q$", it)));
        // The second call uses the cache. An older snapshot still gets its own result.
        for _ in 0..2 {
            assert_eq!(intake(&world.topology, "q"), expected);
            assert_eq!(intake(&world.topology, "other"), plain);
        }
        assert_eq!(intake(&before, "q"), known);
        assert_eq!(intake(&world.topology, "q"), expected);
    }
}
