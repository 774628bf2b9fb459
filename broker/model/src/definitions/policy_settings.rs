//! Validates the keys and values of a policy definition, with RabbitMQ's error texts.
//!
//! Invariant: a key is refused if ignoring it would change what happens to messages. A policy key
//! has the same effect as the queue argument of that name ([`crate::topology`] combines them).

use warren_cluster_core::machine::ReadReplicas;
use warren_protocol::table::{FieldTable, FieldValue};

use super::arguments::{CACHE_SIZE_MAX, EXPIRY_MS_MAX, LOCATORS, erlang_value, is_max_age};
use super::grouping::{self, GroupMode, GroupSource, Grouping, POLICY_KEYS};
use super::{ApplyTo, Pattern, PolicyKind, PolicyRow, QueueKind, delivery_rate, links};

/// A key of a policy's definition, and its validation.
struct Setting {
    key: &'static str,
    /// Whether operator policies can set the key, too.
    operator: bool,
    takes: fn(&FieldValue) -> bool,
    /// The words that complete the error text "… is not a valid".
    kind: &'static str,
    support: Support,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Support {
    Enforced,
    /// The key has no effect, as in current RabbitMQ.
    Accepted,
    /// Warren does not implement the key yet, and refuses it.
    Unsupported,
}

/// The value of `overflow` with which a full queue slows its publishers instead of rejecting
/// messages.
pub const SLOW_PUBLISH: &str = "slow-publish";

/// The setting that makes queues hold messages until a time in a header.
pub const HOLD_UNTIL: &str = "hold-until-header";

/// The setting that makes `basic.nack` count towards the delivery limit.
pub const COUNTS_NACK: &str = "delivery-limit-counts-nack";

/// The setting that adds non-voting replicas to the shards of streams.
pub const READ_REPLICAS: &str = "read-replicas";

/// The end of RabbitMQ's error text for a policy with unknown keys.
pub const UNKNOWN_KEYS: &str = "are not recognised policy settings";

/// A policy with one of these keys applies only to streams.
const STREAM_KEYS: [&str; 4] = [
    READ_REPLICAS,
    "max-age",
    "stream-max-segment-size-bytes",
    "initial-cluster-size",
];

/// A policy with one of these keys does not apply to streams.
const QUEUE_KEYS: [&str; 14] = [
    delivery_rate::KEY,
    POLICY_KEYS.source,
    "expires",
    "message-ttl",
    "dead-letter-exchange",
    "dead-letter-routing-key",
    "dead-letter-strategy",
    "max-length",
    "max-in-memory-length",
    "max-in-memory-bytes",
    "overflow",
    "queue-mode",
    "delivery-limit",
    "target-group-size",
];

const SETTINGS: &[Setting] = &[
    Setting::user("alternate-exchange", text, "alternate exchange name"),
    Setting::user("dead-letter-exchange", text, "dead letter exchange name"),
    Setting::user("dead-letter-routing-key", text, "dead letter routing key"),
    Setting::user(
        "dead-letter-strategy",
        |value| one_of(value, &["at-most-once", "at-least-once"]),
        "dead letter strategy",
    ),
    // RabbitMQ limits these times to ten years only in a queue's arguments.
    Setting::both("message-ttl", not_negative, "message TTL"),
    Setting::both("expires", positive, "queue expiry"),
    Setting::both("max-length", not_negative, "maximum length"),
    Setting::both("max-length-bytes", not_negative, "maximum length in bytes"),
    Setting {
        support: Support::Accepted,
        ..Setting::both(
            "max-in-memory-length",
            not_negative,
            "maximum memory in bytes",
        )
    },
    Setting {
        support: Support::Accepted,
        ..Setting::both(
            "max-in-memory-bytes",
            not_negative,
            "maximum memory in bytes",
        )
    },
    Setting::both("overflow", overflow, "overflow value"),
    Setting {
        support: Support::Accepted,
        ..Setting::user(
            "queue-mode",
            |value| one_of(value, &["default", "lazy"]),
            "queue-mode value",
        )
    },
    Setting {
        support: Support::Accepted,
        ..Setting::both(
            "queue-version",
            |value| within(value, 1, 2),
            "queue-version value",
        )
    },
    Setting::user(
        "queue-leader-locator",
        |value| {
            one_of(
                value,
                &["client-local", "balanced", "random", "least-leaders"],
            )
        },
        "queue leader locator value",
    ),
    Setting::both("delivery-limit", integer, "delivery limit"),
    Setting::user("consumer-timeout", not_negative, "consumer timeout"),
    Setting {
        support: Support::Accepted,
        ..Setting::user(
            "consumer-disconnected-timeout",
            not_negative,
            "consumer disconnected timeout",
        )
    },
    Setting::both(
        "delayed-retry-type",
        |value| one_of(value, &["disabled", "all", "failed", "returned"]),
        "delayed retry type",
    ),
    Setting::both("delayed-retry-min", not_negative, "delayed retry minimum"),
    Setting::both("delayed-retry-max", not_negative, "delayed retry maximum"),
    // Warren's extensions, as policy keys so that applications need no change.
    Setting::user(HOLD_UNTIL, not_empty, "header name"),
    Setting::user("drop-after-header", not_empty, "header name"),
    Setting::user(
        "message-deduplication",
        |value| value.as_bool().is_some(),
        "message deduplication value",
    ),
    Setting::user("deduplication-header", not_empty, "header name"),
    Setting::user(
        "cache-size",
        |value| within(value, 1, CACHE_SIZE_MAX),
        "cache size",
    ),
    Setting::user(
        "cache-ttl",
        |value| within(value, 0, EXPIRY_MS_MAX),
        "cache TTL",
    ),
    Setting {
        support: Support::Accepted,
        ..Setting::both("target-group-size", not_negative, "target group size")
    },
    Setting::both(COUNTS_NACK, |it| it.as_bool().is_some(), "boolean"),
    Setting::user("max-age", is_max_age, "max age"),
    Setting::user(
        "stream-max-segment-size-bytes",
        not_negative,
        "segment size",
    )
    .without_effect(),
    Setting::user(
        "stream-filter-size-bytes",
        |it| within(it, 16, 255),
        "filter size",
    )
    .without_effect(),
    Setting::user("initial-cluster-size", not_negative, "cluster size").without_effect(),
    Setting::both("queue-master-locator", master_locator, "master locator").without_effect(),
    Setting::both("ha-mode", ha_mode, "ha-mode value").without_effect(),
    Setting::both("ha-params", ha_params, "ha-params value").without_effect(),
    Setting::both("ha-sync-mode", ha_sync_mode, "ha-sync-mode value").without_effect(),
    Setting::user("ha-sync-batch-size", positive, "batch size").without_effect(),
    Setting::user("ha-promote-on-shutdown", ha_promotion, "promotion rule").without_effect(),
    Setting::user("ha-promote-on-failure", ha_promotion, "promotion rule").without_effect(),
    Setting::user(links::POLICY_UPSTREAM, text, "upstream name"),
    Setting::user(links::POLICY_UPSTREAM_SET, text, "upstream set name"),
    Setting::user(links::POLICY_UPSTREAM_PATTERN, pattern, "upstream pattern"),
    Setting::user(
        POLICY_KEYS.source,
        |it| GroupSource::of(it).is_some(),
        grouping::SOURCES,
    ),
    Setting::user(
        POLICY_KEYS.mode,
        |it| GroupMode::of(it).is_some(),
        grouping::MODES,
    ),
    Setting::user(
        POLICY_KEYS.batch_size,
        |it| grouping::batch_size(it).is_some(),
        grouping::BATCH_SIZES,
    ),
    Setting::both(
        delivery_rate::KEY,
        |it| delivery_rate::interval_nanos(it).is_some(),
        delivery_rate::RATES,
    ),
    Setting::unsupported("member-placement-tag"),
    Setting::user(
        READ_REPLICAS,
        |it| read_replicas(it).is_some(),
        "number of read replicas (use 0 to 1000, or per-zone)",
    ),
];

impl Setting {
    const fn both(key: &'static str, takes: fn(&FieldValue) -> bool, kind: &'static str) -> Self {
        Self {
            key,
            operator: true,
            takes,
            kind,
            support: Support::Enforced,
        }
    }

    const fn user(key: &'static str, takes: fn(&FieldValue) -> bool, kind: &'static str) -> Self {
        Self {
            operator: false,
            ..Self::both(key, takes, kind)
        }
    }

    /// A setting without effect, for mirrored queues or streams.
    const fn without_effect(self) -> Self {
        Self {
            support: Support::Accepted,
            ..self
        }
    }

    const fn unsupported(key: &'static str) -> Self {
        Self {
            support: Support::Unsupported,
            ..Self::both(key, |_| true, key)
        }
    }
}

/// Why a policy's definition is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SettingError {
    /// RabbitMQ refuses the setting too, with this text.
    Invalid(String),
    /// Warren does not support the setting yet.
    NotSupported(String),
}

/// Validates a policy's settings, and the queue types to which they apply.
///
/// # Errors
/// Those of [`check`], or a setting of deliveries in a policy for streams.
pub fn check_policy(policy: &PolicyRow, of: PolicyKind) -> Result<(), SettingError> {
    check(&policy.definition, of)?;
    for key in [POLICY_KEYS.source, delivery_rate::KEY] {
        if policy.apply_to == ApplyTo::Streams && policy.definition.get(key).is_some() {
            let text =
                format!("{key} cannot apply to streams, because each consumer reads all messages");
            return Err(SettingError::Invalid(text));
        }
    }
    Ok(())
}

/// Validates a policy's settings.
///
/// # Errors
/// An unknown or unsupported key, a key that operator policies cannot set, or an invalid value.
pub fn check(definition: &FieldTable, of: PolicyKind) -> Result<(), SettingError> {
    if definition.is_empty() {
        return Err(SettingError::Invalid("no policy provided".to_owned()));
    }
    let known = |key: &[u8]| {
        let mut settings = SETTINGS.iter();
        settings.find(|it| it.key.as_bytes() == key && (it.operator || of == PolicyKind::User))
    };
    let unknown = definition
        .iter()
        .filter(|(key, _)| known(key.as_bytes()).is_none());
    let unknown = unknown.map(|(key, value)| {
        let key = String::from_utf8_lossy(key.as_bytes()).into_owned();
        format!("{{<<\"{key}\">>,{}}}", erlang_value(value))
    });
    let unknown: Vec<String> = unknown.collect();
    if !unknown.is_empty() {
        let text = format!("[{}] {UNKNOWN_KEYS}", unknown.join(","));
        return Err(SettingError::Invalid(text));
    }
    let upstreams = links::POLICY_KEYS
        .iter()
        .filter_map(|it| definition.get(it));
    if upstreams.count() > 1 {
        let text = "cannot specify federation-upstream, federation-upstream-set or \
                    federation-upstream-pattern together";
        return Err(SettingError::Invalid(text.to_owned()));
    }
    let overflow = definition.get("overflow").and_then(FieldValue::as_str);
    if overflow == Some(SLOW_PUBLISH) && definition.get("max-length").is_none() {
        let text = format!("overflow '{SLOW_PUBLISH}' requires max-length");
        return Err(SettingError::Invalid(text));
    }
    for (key, value) in definition.iter() {
        let Some(setting) = known(key.as_bytes()) else {
            continue;
        };
        if !(setting.takes)(value) {
            let text = format!("{} is not a valid {}", erlang_value(value), setting.kind);
            return Err(SettingError::Invalid(text));
        }
        if setting.support == Support::Unsupported {
            let text = format!("policy setting '{}' is not supported yet", setting.key);
            return Err(SettingError::NotSupported(text));
        }
    }
    let grouping = Grouping::read(definition, POLICY_KEYS);
    grouping.map(drop).map_err(SettingError::Invalid)
}

#[must_use]
pub fn has_ordered_groups(definition: &FieldTable) -> bool {
    Grouping::read(definition, POLICY_KEYS)
        .is_ok_and(|it| it.is_some_and(|it| it.mode.is_ordered()))
}

#[must_use]
pub fn has_upstream(definition: &FieldTable) -> bool {
    let mut keys = links::POLICY_KEYS.iter();
    keys.any(|it| definition.get(it).is_some())
}

/// The keys that a policy of this kind may have.
pub fn keys(of: PolicyKind) -> impl Iterator<Item = &'static str> {
    let allowed = SETTINGS
        .iter()
        .filter(move |it| it.operator || of == PolicyKind::User);
    allowed.map(|it| it.key)
}

/// Whether a queue of this type accepts all of the policy's settings. If not, the next matching
/// policy applies to the queue.
#[must_use]
pub fn suits(definition: &FieldTable, kind: QueueKind) -> bool {
    let foreign: &[&str] = match kind {
        QueueKind::Classic => &[
            "delivery-limit",
            "dead-letter-strategy",
            "max-in-memory-length",
            "max-in-memory-bytes",
            "target-group-size",
        ],
        QueueKind::Quorum => &["queue-mode"],
        QueueKind::Stream => &QUEUE_KEYS,
    };
    definition.iter().all(|(key, _)| {
        let key = key.as_bytes();
        let is_in = |keys: &[&str]| keys.iter().any(|it| it.as_bytes() == key);
        let is_foreign = is_in(foreign) || (kind != QueueKind::Stream && is_in(&STREAM_KEYS));
        !is_foreign && (kind == QueueKind::Classic || !is_mirroring_key(key))
    })
}

/// Whether the key belongs to RabbitMQ's former queue mirroring. Definitions files still contain
/// such keys.
#[must_use]
pub fn is_mirroring_key(key: &[u8]) -> bool {
    key.starts_with(b"ha-") || key == b"queue-master-locator"
}

/// Replaces a policy that only configured mirroring with one that has no effect. The replacement
/// still shadows policies of lower priority on the same queues. As in RabbitMQ, it shadows them
/// only for classic queues. Both brokers can import the replacement.
#[must_use]
pub fn mirroring_placeholder(policy: PolicyRow, of: PolicyKind) -> PolicyRow {
    let definition = FieldTable::new();
    match of {
        PolicyKind::User => PolicyRow {
            definition: definition.with("queue-mode", "default"),
            ..policy
        },
        PolicyKind::Operator => PolicyRow {
            definition: definition.with("queue-version", 2_i64),
            apply_to: match policy.apply_to {
                ApplyTo::All | ApplyTo::Queues => ApplyTo::ClassicQueues,
                apply_to => apply_to,
            },
            ..policy
        },
    }
}

/// Whether none of the policy's settings has an effect.
#[must_use]
pub fn is_idle(definition: &FieldTable) -> bool {
    definition.iter().all(|(key, _)| {
        let mut settings = SETTINGS.iter();
        let setting = settings.find(|it| it.key.as_bytes() == key.as_bytes());
        setting.is_some_and(|it| it.support == Support::Accepted)
    })
}

/// Parses the value of [`READ_REPLICAS`].
pub(crate) fn read_replicas(value: &FieldValue) -> Option<ReadReplicas> {
    let per_zone = value.as_str() == Some("per-zone");
    let count = if per_zone { 0 } else { value.as_i64()? };
    let count = u16::try_from(count).ok().filter(|it| *it <= 1000)?;
    Some(ReadReplicas { count, per_zone })
}

fn text(value: &FieldValue) -> bool {
    value.as_long_str().is_some()
}

fn pattern(value: &FieldValue) -> bool {
    let is_usable = |text| Pattern::new(text).check().is_ok();
    value.as_str().is_some_and(is_usable)
}

fn not_empty(value: &FieldValue) -> bool {
    let text = value.as_long_str();
    text.is_some_and(|text| !text.is_empty() && text.len() <= 200)
}

fn one_of(value: &FieldValue, known: &[&str]) -> bool {
    value.as_str().is_some_and(|value| known.contains(&value))
}

fn ha_mode(value: &FieldValue) -> bool {
    one_of(value, &["all", "exactly", "nodes"])
}

fn ha_params(value: &FieldValue) -> bool {
    positive(value) || value.as_array().is_some_and(|nodes| nodes.iter().all(text))
}

fn ha_sync_mode(value: &FieldValue) -> bool {
    one_of(value, &["automatic", "manual"])
}

fn ha_promotion(value: &FieldValue) -> bool {
    one_of(value, &["always", "when-synced"])
}

fn master_locator(value: &FieldValue) -> bool {
    one_of(value, &LOCATORS)
}

fn positive(value: &FieldValue) -> bool {
    within(value, 1, i64::MAX)
}

fn overflow(value: &FieldValue) -> bool {
    one_of(
        value,
        &[
            "drop-head",
            "reject-publish",
            "reject-publish-dlx",
            SLOW_PUBLISH,
        ],
    )
}

fn within(value: &FieldValue, least: i64, most: i64) -> bool {
    value
        .as_i64()
        .is_some_and(|it| (least..=most).contains(&it))
}

fn integer(value: &FieldValue) -> bool {
    value.as_i64().is_some()
}

fn not_negative(value: &FieldValue) -> bool {
    within(value, 0, i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use warren_protocol::ShortString;

    use super::*;

    /// Each line has a setting with an invalid value, and the expected error. The text is
    /// RabbitMQ's if RabbitMQ has the setting.
    const WRONG_VALUES: &str = concat!(
        r#"
alternate-exchange=1: 1 is not a valid alternate exchange name
dead-letter-exchange=1: 1 is not a valid dead letter exchange name
dead-letter-routing-key=1: 1 is not a valid dead letter routing key
dead-letter-strategy=twice: <<"twice">> is not a valid dead letter strategy
message-ttl=soon: <<"soon">> is not a valid message TTL
message-ttl=-1: -1 is not a valid message TTL
expires=0: 0 is not a valid queue expiry
max-length=-1: -1 is not a valid maximum length
max-length-bytes=-1: -1 is not a valid maximum length in bytes
max-in-memory-length=-1: -1 is not a valid maximum memory in bytes
max-in-memory-bytes=-1: -1 is not a valid maximum memory in bytes
overflow=explode: <<"explode">> is not a valid overflow value
queue-mode=fast: <<"fast">> is not a valid queue-mode value
queue-version=3: 3 is not a valid queue-version value
queue-leader-locator=here: <<"here">> is not a valid queue leader locator value
delivery-limit=many: <<"many">> is not a valid delivery limit
consumer-timeout=-1: -1 is not a valid consumer timeout
consumer-disconnected-timeout=-1: -1 is not a valid consumer disconnected timeout
delayed-retry-type=some: <<"some">> is not a valid delayed retry type
delayed-retry-min=-1: -1 is not a valid delayed retry minimum
delayed-retry-max=-1: -1 is not a valid delayed retry maximum
hold-until-header=: <<"">> is not a valid header name
drop-after-header=: <<"">> is not a valid header name
message-deduplication=1: 1 is not a valid message deduplication value
deduplication-header=: <<"">> is not a valid header name
cache-size=0: 0 is not a valid cache size
cache-ttl=-1: -1 is not a valid cache TTL
target-group-size=-1: -1 is not a valid target group size
delivery-limit-counts-nack=1: 1 is not a valid boolean
group-by=1: 1 is not a valid group source (routing-key, group-id or "#,
        r#"header:NAME, with a name of 1 to 200 bytes)
group-mode=1: 1 is not a valid group mode (ordered, fair or ordered-fair)
group-batch-size=0: 0 is not a valid group batch size (1 to 65535)
max-delivery-rate=0: 0 is not a valid max-delivery-rate (messages per second, or a text with "#,
        r#"/s, /min or /h; at least 1/h)
max-age=-1: -1 is not a valid max age
read-replicas=-1: -1 is not a valid number of read replicas (use 0 to 1000, or per-zone)
stream-max-segment-size-bytes=-1: -1 is not a valid segment size
stream-filter-size-bytes=-1: -1 is not a valid filter size
initial-cluster-size=-1: -1 is not a valid cluster size
queue-master-locator=-1: -1 is not a valid master locator
ha-mode=-1: -1 is not a valid ha-mode value
ha-params=-1: -1 is not a valid ha-params value
ha-sync-mode=-1: -1 is not a valid ha-sync-mode value
ha-sync-batch-size=-1: -1 is not a valid batch size
ha-promote-on-shutdown=-1: -1 is not a valid promotion rule
ha-promote-on-failure=-1: -1 is not a valid promotion rule
federation-upstream=1: 1 is not a valid upstream name
federation-upstream-set=1: 1 is not a valid upstream set name
federation-upstream-pattern=(: <<"(">> is not a valid upstream pattern
"#
    );

    #[test]
    fn invalid_setting_values_are_refused_with_rabbitmq_texts() {
        let mut tested = BTreeSet::new();
        for row in WRONG_VALUES.lines().filter(|row| !row.is_empty()) {
            let (given, text) = row.split_once(": ").expect("a text");
            let (key, value) = given.split_once('=').expect("a setting");
            let value = match value.parse::<i64>() {
                Ok(number) => FieldValue::from(number),
                Err(_) => value.into(),
            };
            let mut definition = FieldTable::new();
            definition.set(ShortString::try_from(key).expect("short"), value);
            let expected = Err(SettingError::Invalid(text.to_owned()));
            assert_eq!(check(&definition, PolicyKind::User), expected, "{row}");
            tested.insert(key);
        }
        let (unsupported, known): (Vec<_>, Vec<_>) = SETTINGS
            .iter()
            .partition(|setting| setting.support == Support::Unsupported);
        let known: BTreeSet<_> = known.iter().map(|setting| setting.key).collect();
        assert_eq!(tested, known, "each has a row");
        for key in unsupported.into_iter().map(|setting| setting.key) {
            let text = format!("policy setting '{key}' is not supported yet");
            let definition = FieldTable::new().with(key, 1);
            let found = check(&definition, PolicyKind::User);
            assert_eq!(found, Err(SettingError::NotSupported(text)));
        }
    }

    #[test]
    fn keys_of_streams_and_mirroring_select_queue_types_as_in_rabbitmq() {
        for (key, value, expected) in [
            ("max-age", FieldValue::from("7D"), [false, false]),
            ("stream-max-segment-size-bytes", 1000.into(), [false, false]),
            ("initial-cluster-size", 3.into(), [false, false]),
            ("stream-filter-size-bytes", 32.into(), [true, true]),
            ("queue-master-locator", "min-masters".into(), [true, false]),
            ("ha-mode", "exactly".into(), [true, false]),
            ("ha-params", 2.into(), [true, false]),
            (COUNTS_NACK, true.into(), [true, true]),
        ] {
            let policy = PolicyRow {
                definition: FieldTable::new().with(key, value).with("max-length", 1),
                ..PolicyRow::default()
            };
            assert!(check_policy(&policy, PolicyKind::User).is_ok(), "{key}");
            let kinds = [QueueKind::Classic, QueueKind::Quorum];
            assert_eq!(
                kinds.map(|it| suits(&policy.definition, it)),
                expected,
                "{key}"
            );
        }
    }

    #[test]
    fn settings_are_validated_for_user_and_operator_policies() {
        let invalid = |text: &str| Err(SettingError::Invalid(text.to_owned()));
        let one = |key: &'static str, value: FieldValue| FieldTable::new().with(key, value);
        for (definition, of, expected) in [
            (
                FieldTable::new(),
                PolicyKind::User,
                invalid("no policy provided"),
            ),
            (one("message-ttl", 5.into()), PolicyKind::Operator, Ok(())),
            (
                one("expires", i64::MAX.into()).with("message-ttl", i64::MAX),
                PolicyKind::User,
                Ok(()),
            ),
            (
                one("delayed-retry-min", 5.into()),
                PolicyKind::Operator,
                Ok(()),
            ),
            (
                one("dead-letter-exchange", "x".into()),
                PolicyKind::User,
                Ok(()),
            ),
            (
                one("dead-letter-exchange", "x".into()),
                PolicyKind::Operator,
                invalid(
                    "[{<<\"dead-letter-exchange\">>,<<\"x\">>}] are not recognised policy settings",
                ),
            ),
            (
                one("nope", 1.into()),
                PolicyKind::User,
                invalid("[{<<\"nope\">>,1}] are not recognised policy settings"),
            ),
        ] {
            assert_eq!(check(&definition, of), expected, "{definition:?}");
        }
    }
}
