//! Tests redeclarations and their error texts.

use std::collections::BTreeSet;

use warren_cluster_core::ids::{NodeId, ShardId};
use warren_protocol::ShortString;
use warren_protocol::table::FieldTable;

use super::*;
use crate::definitions::{ExchangeKind, Owner, arguments};

fn wanted(flags: &str, arguments: FieldTable) -> DeclareQueue {
    DeclareQueue {
        name: b"Q".to_vec(),
        passive: false,
        durable: flags.contains('d'),
        exclusive: flags.contains('x'),
        auto_delete: flags.contains('a'),
        arguments,
    }
}

fn row(flags: &str, kind: QueueKind, arguments: FieldTable) -> QueueRow {
    let owner = Owner {
        session: SessionId(7),
        node: NodeId(1),
        incarnation: 1,
    };
    QueueRow {
        kind,
        durable: flags.contains('d'),
        auto_delete: flags.contains('a'),
        owner: flags.contains('x').then(|| Box::new(owner)),
        shard: ShardId(1),
        created: None,
        home: None,
        arguments,
    }
}

fn none() -> FieldTable {
    FieldTable::new()
}

fn text_of(result: Result<(), Exception>) -> String {
    result.map_or_else(|error| error.text, |()| "ok".to_owned())
}

/// Redeclares a queue. `expected` is `ok`, or the key that differs and the end of the error text.
fn check_redeclare(present: &QueueRow, wanted: &DeclareQueue, expected: &str) {
    let session = Some(SessionId(7));
    let found = check_queue("/", QueueKind::Classic, present, wanted, session);
    let expected = match expected.split_once(": ") {
        Some((key, rest)) => {
            format!("inequivalent arg '{key}' for queue 'Q' in vhost '/': received {rest}")
        }
        None => expected.to_owned(),
    };
    assert_eq!(text_of(found), expected);
}

#[test]
fn queue_redeclaration_must_match_flags_and_type() {
    let check = |present, again, arguments, expected| {
        let present = row(present, QueueKind::Classic, none());
        check_redeclare(&present, &wanted(again, arguments), expected);
    };
    check("d", "d", none(), "ok");
    check("x", "x", none(), "ok");
    check("", "", none().with("x-queue-type", "classic"), "ok");
    check("d", "d", none().with("x-mine", 1), "ok");
    check("d", "", none(), "durable: 'false' but current is 'true'");
    check("", "da", none(), "durable: 'true' but current is 'false'");
    check(
        "d",
        "da",
        none(),
        "auto_delete: 'true' but current is 'false'",
    );
    let quorum = none().with("x-queue-type", "quorum");
    check(
        "d",
        "d",
        quorum,
        "x-queue-type: 'quorum' but current is 'classic'",
    );
    let locator = none().with("x-queue-leader-locator", "balanced");
    let expected = "x-queue-leader-locator: the value 'balanced' of type 'longstr' \
                    but current is none";
    check("d", "d", locator, expected);
}

#[test]
fn queue_redeclaration_must_match_known_arguments() {
    let ttl = |value: FieldValue| none().with("x-message-ttl", value);
    let present = row("d", QueueKind::Classic, ttl(FieldValue::Long(10)));
    let check = |arguments, expected| check_redeclare(&present, &wanted("d", arguments), expected);
    let missing = "x-message-ttl: none but current is the value '10' of type 'long'";
    check(none(), missing);
    check(ttl(FieldValue::Byte(10)), "ok");
    check(
        ttl(FieldValue::SignedInt(11)),
        "x-message-ttl: '11' but current is '10'",
    );
    let quorum = || none().with("x-queue-type", "quorum");
    let present = row("d", QueueKind::Quorum, quorum());
    check_redeclare(&present, &wanted("d", quorum()), "ok");
}

#[test]
fn only_the_owning_connection_can_redeclare_an_exclusive_queue() {
    let cases = [
        ("x", "x", Some(7), true),
        ("x", "x", Some(8), false),
        ("x", "", Some(7), false),
        ("", "x", Some(7), false),
        ("", "", None, true),
        ("x", "", None, false),
        ("", "x", None, false),
    ];
    for (present, again, session, good) in cases {
        let present = row(present, QueueKind::Classic, none());
        let wanted = wanted(again, none());
        let session = session.map(SessionId);
        let result = check_queue("/", QueueKind::Classic, &present, &wanted, session);
        let locked = result.is_err_and(|error| error.code == ReplyCode::ResourceLocked);
        assert_eq!(!locked, good, "{present:?} {wanted:?}");
    }
    for (present, again) in [("dx", "x"), ("x", "dx")] {
        let present = row(present, QueueKind::Classic, none());
        check_redeclare(&present, &wanted(again, none()), "ok");
    }
    let exclusive = row("x", QueueKind::Classic, none());
    assert!(check_exclusive("/", b"Q", &exclusive, Some(SessionId(7))).is_ok());
    let text = text_of(check_exclusive("/", b"Q", &exclusive, Some(SessionId(8))));
    assert_eq!(
        text,
        "cannot obtain exclusive access to locked queue 'Q' in vhost '/'. It could be originally \
         declared on another connection or the exclusive property value does not match that of \
         the original declaration."
    );
}

#[test]
fn exchange_redeclaration_must_match_the_existing_exchange() {
    let present = ExchangeRow {
        kind: ExchangeKind::Topic,
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: none().with("alternate-exchange", "ae").with("x-other", 1),
    };
    let same = DeclareExchange {
        name: b"X".to_vec(),
        kind: b"topic".to_vec(),
        passive: false,
        durable: true,
        auto_delete: false,
        internal: false,
        arguments: none().with("alternate-exchange", "ae"),
    };
    assert_eq!(check_exchange("/", &present, &same), Ok(()));
    let direct = DeclareExchange {
        kind: b"direct".to_vec(),
        ..same.clone()
    };
    let internal = DeclareExchange {
        internal: true,
        ..same.clone()
    };
    let other = DeclareExchange {
        arguments: none().with("alternate-exchange", "b"),
        ..same.clone()
    };
    let without = DeclareExchange {
        arguments: none(),
        ..same
    };
    let cases = [
        (direct, "type", "'direct' but current is 'topic'"),
        (internal, "internal", "'true' but current is 'false'"),
        (other, "alternate-exchange", "'b' but current is 'ae'"),
        (
            without,
            "alternate-exchange",
            "none but current is the value 'ae' of type 'longstr'",
        ),
    ];
    for (wanted, key, rest) in cases {
        assert_eq!(
            text_of(check_exchange("/", &present, &wanted)),
            format!("inequivalent arg '{key}' for exchange 'X' in vhost '/': received {rest}")
        );
    }
}

/// Validates the declaration of a new queue with these arguments.
fn check_new(flags: &str, arguments: FieldTable) -> Result<QueueKind, (ReplyCode, String)> {
    let result = arguments::check_queue("/", QueueKind::Classic, &wanted(flags, arguments));
    result.map_err(|error| (error.code, error.text))
}

/// The test cases. Each line has a queue type, an argument with an invalid value, and the end of
/// RabbitMQ's error text.
const WRONG_VALUES: &str = concat!(
    r#"
classic x-expires=0: {value_zero,0}
classic x-expires=-1: {value_negative,-1}
classic x-expires=soon: "expected integer, got longstr"
classic x-message-ttl=-1: {value_negative,-1}
classic x-message-ttl=315360000001: {value_too_large,315360000001}
classic x-dead-letter-exchange=1: {unacceptable_type,long}
classic x-dead-letter-routing-key=k: routing_key_but_no_dlx_defined
quorum x-dead-letter-strategy=twice: invalid_dlx_strategy
classic x-max-length=-5: {value_negative,-5}
classic x-max-length-bytes=-5: {value_negative,-5}
quorum x-max-in-memory-length=-5: {value_negative,-5}
quorum x-max-in-memory-bytes=-5: {value_negative,-5}
classic x-max-priority=256: {max_value_exceeded,256}
classic x-max-priority=-1: {value_negative,-1}
classic x-overflow=explode: invalid_overflow
quorum x-queue-mode=lazy of queue type rabbit_quorum_queue
classic x-queue-version=3: "unsupported queue version '3'"
classic x-single-active-consumer=1: {unacceptable_type,long}
classic x-queue-type=foo: "unsupported queue type 'foo'"
quorum x-quorum-initial-group-size=0: {value_zero,0}
classic x-max-age=7x of queue type rabbit_classic_queue
classic x-stream-max-segment-size-bytes=-1 of queue type rabbit_classic_queue
classic x-dead-letter-strategy=at-least-once of queue type rabbit_classic_queue
classic x-initial-cluster-size=0 of queue type rabbit_classic_queue
classic x-queue-leader-locator=here: invalid_queue_locator_arg
quorum x-delivery-limit=many: "expected integer, got longstr"
classic x-delivery-limit=many of queue type rabbit_classic_queue
quorum x-consumer-timeout=-1: {value_negative,-1}
quorum x-consumer-disconnected-timeout=-1: {value_negative,-1}
quorum x-delayed-retry-type=some: invalid_delayed_retry_type
quorum x-delayed-retry-min=-1: {value_negative,-1}
quorum x-delayed-retry-max=-1: {value_negative,-1}
quorum x-member-placement-tag=: empty_value
classic x-message-deduplication=1: {unacceptable_type,long}
classic x-deduplication-header=: empty_value
classic x-placement-group=: empty_value
classic x-cache-size=0: {value_zero,0}
classic x-cache-size=100001: {max_value_exceeded,100001}
classic x-cache-ttl=-1: {value_negative,-1}
classic x-group-by=1: x-group-by is not a valid group source (routing-key, group-id or "#,
    r"header:NAME, with a name of 1 to 200 bytes)
classic x-group-mode=fair: x-group-mode requires x-group-by
classic x-group-batch-size=2: x-group-batch-size requires x-group-by
"
);

#[test]
fn invalid_argument_values_are_refused_with_rabbitmq_texts() {
    // Only streams check this value.
    let mut tested = BTreeSet::from(["x-stream-filter-size-bytes"]);
    for row in WRONG_VALUES.lines().filter(|row| !row.is_empty()) {
        let (kind, given) = row.split_once(' ').expect("a type");
        let (key, rest) = given.split_once('=').expect("an argument");
        let (value, ending) = rest.split_at(rest.find([':', ' ']).expect("a text"));
        let value = match value.parse::<i64>() {
            Ok(number) => FieldValue::from(number),
            Err(_) => value.into(),
        };
        let mut arguments = none().with("x-queue-type", kind);
        arguments.set(ShortString::try_from(key).expect("short"), value);
        let text = format!("invalid arg '{key}' for queue 'Q' in vhost '/'{ending}");
        let expected = Err((ReplyCode::PreconditionFailed, text));
        assert_eq!(check_new("d", arguments), expected, "{row}");
        tested.insert(key);
    }
    let known: BTreeSet<_> = RULES.iter().map(|rule| rule.key).collect();
    assert_eq!(tested, known, "each has a row");
}

#[test]
fn arguments_are_refused_or_accepted_but_never_ignored() {
    let text = "argument 'x-member-placement-tag' is not supported yet";
    let expected = Err((ReplyCode::NotImplemented, text.to_owned()));
    let arguments = none()
        .with("x-queue-type", "quorum")
        .with("x-member-placement-tag", "zone");
    assert_eq!(check_new("d", arguments), expected);
    for key in [
        "x-expires",
        "x-message-ttl",
        "x-max-length",
        "x-max-length-bytes",
        "x-max-priority",
    ] {
        let arguments = none().with(key, 10);
        assert_eq!(check_new("d", arguments), Ok(QueueKind::Classic));
    }
    let active = |value: bool| none().with("x-single-active-consumer", value);
    for value in [true, false] {
        assert_eq!(check_new("d", active(value)), Ok(QueueKind::Classic));
    }
    let unknown = none().with("x-mine", 1).with("foo", "bar");
    assert_eq!(check_new("", unknown), Ok(QueueKind::Classic));
    let mode = none()
        .with("x-queue-mode", "lazy")
        .with("x-queue-version", 2);
    assert_eq!(check_new("d", mode), Ok(QueueKind::Classic));
    let mode = none().with("x-queue-mode", 7);
    assert_eq!(check_new("d", mode), Ok(QueueKind::Classic));
}

#[test]
fn quorum_and_stream_declarations_are_validated_for_their_type() {
    let quorum = || none().with("x-queue-type", "quorum");
    let check = |flags: &str, arguments| check_new(flags, arguments).map_err(|(_, text)| text);
    assert_eq!(check("d", quorum()), Ok(QueueKind::Quorum));
    let size = quorum().with("x-quorum-initial-group-size", 3);
    assert_eq!(check("d", size), Ok(QueueKind::Quorum));
    for key in ["x-group-mode", "x-group-batch-size"] {
        let arguments = quorum().with("x-group-by", "group-id").with(key, 0);
        let text = check("d", arguments).expect_err("is invalid");
        assert!(text.contains(&format!("invalid arg '{key}'")), "{text}");
    }
    let wrong = |name| {
        Err(format!(
            "invalid property '{name}' for queue 'Q' in vhost '/'"
        ))
    };
    assert_eq!(check("", quorum()), wrong("non-durable"));
    assert_eq!(check("dx", quorum()), wrong("exclusive-owner"));
    assert_eq!(check("da", quorum()), wrong("auto-delete"));
    let lazy = quorum().with("x-queue-mode", "lazy");
    let text = "invalid arg 'x-queue-mode' for queue 'Q' in vhost '/' \
                of queue type rabbit_quorum_queue";
    assert_eq!(check("d", lazy), Err(text.to_owned()));
    let stream = none().with("x-queue-type", "stream");
    assert_eq!(check_new("d", stream), Ok(QueueKind::Stream));

    let named = "Cannot declare a server-named queue for type rabbit_quorum_queue";
    let server_named = arguments::check_server_named(QueueKind::Classic, &wanted("d", quorum()));
    assert_eq!(
        server_named.map_err(|error| error.text),
        Err(named.to_owned())
    );

    let kind = |flags| queue_kind(QueueKind::Quorum, &wanted(flags, none()));
    assert_eq!(kind("d"), QueueKind::Quorum);
    assert_eq!(kind("dx"), QueueKind::Classic);
}

#[test]
fn number_as_string_is_accepted() {
    for key in ["x-delivery-limit", "x-consumer-timeout"] {
        let kind = check_new("d", none().with("x-queue-type", "quorum").with(key, "100"));
        assert_eq!(kind, Ok(QueueKind::Quorum));
    }
}
