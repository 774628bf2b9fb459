//! Validates queue and exchange arguments, with RabbitMQ's error texts.
//!
//! Invariant: an argument that RabbitMQ knows is supported, accepted because it would change
//! nothing in Warren, or refused with 540. It is never silently ignored. Arguments that RabbitMQ
//! does not know either are accepted.

use warren_protocol::ReplyCode;
use warren_protocol::table::{FieldTable, FieldValue};

use super::grouping::{ARGUMENTS, Grouping};
use super::{ExchangeKind, QueueKind, deduplication, delayed_type, exchange};
use crate::definitions::DeclareQueue;
use crate::exception::{Exception, resource};

/// The longest TTL or expiry that RabbitMQ accepts: ten years.
pub(crate) const EXPIRY_MS_MAX: i64 = 10 * 365 * 86_400 * 1000;
const PRIORITY_MAX: i64 = 255;
/// The maximum number of header values that a queue remembers for deduplication.
pub(super) const CACHE_SIZE_MAX: i64 = 100_000;
const STREAM_SEGMENT_BYTES_MAX: i64 = 3_000_000_000;
/// The longest prefix of a server-named queue.
const NAME_PREFIX_BYTES_MAX: usize = 64;

const QUEUE_TYPE: &str = "x-queue-type";
/// The value of `x-queue-type` that RabbitMQ exports for the default type. Tools pass it back.
const UNDEFINED_TYPE: &str = "undefined";
pub(super) const CONSUMER_TIMEOUT: &str = "x-consumer-timeout";
pub(super) const FILTER_SIZE: &str = "x-stream-filter-size-bytes";
const DELIVERY_LIMIT: &str = "x-delivery-limit";
const NAME_PREFIX: &str = "x-name-prefix";
const ALTERNATE_EXCHANGE: &str = "alternate-exchange";

/// The result of validating an argument. Its error is the Erlang term at the end of RabbitMQ's
/// reply text.
type Checked = Result<(), String>;

/// A queue argument that RabbitMQ knows.
pub(super) struct Rule {
    pub(super) key: &'static str,
    /// The queue types that accept the argument.
    types: Types,
    check: fn(&FieldValue, &FieldTable) -> Checked,
    /// False if a declaration with this argument is refused as not implemented.
    is_supported: bool,
    /// Other queue types ignore the argument instead of refusing it, as some RabbitMQ version from
    /// 3.8 to 4.2 does. This is never set for a limit or a guarantee.
    is_tolerated: bool,
}

#[derive(Clone, Copy)]
struct Types {
    classic: bool,
    quorum: bool,
    stream: bool,
}

const ALL: Types = Types {
    stream: true,
    ..BOTH
};

const BOTH: Types = Types {
    classic: true,
    quorum: true,
    stream: false,
};
const CLASSIC: Types = Types {
    classic: true,
    quorum: false,
    stream: false,
};
const QUORUM: Types = Types {
    classic: false,
    quorum: true,
    stream: false,
};
const STREAM: Types = Types {
    classic: false,
    quorum: false,
    stream: true,
};

/// The queue arguments, in the order in which RabbitMQ checks them.
pub(super) const RULES: &[Rule] = &[
    Rule::accepted("x-expires", BOTH, expires),
    Rule::accepted("x-message-ttl", BOTH, expiry),
    Rule::accepted("x-dead-letter-exchange", BOTH, text),
    Rule::accepted("x-dead-letter-routing-key", BOTH, dead_letter_key),
    Rule::accepted("x-dead-letter-strategy", QUORUM, dead_letter_strategy),
    Rule::accepted("x-max-length", BOTH, not_negative),
    Rule::accepted("x-max-length-bytes", ALL, not_negative),
    Rule::accepted("x-max-in-memory-length", QUORUM, not_negative).tolerated(),
    Rule::accepted("x-max-in-memory-bytes", QUORUM, not_negative).tolerated(),
    Rule::accepted("x-max-priority", CLASSIC, max_priority),
    Rule::accepted("x-overflow", BOTH, overflow),
    Rule::accepted("x-queue-mode", CLASSIC, anything),
    Rule::accepted("x-queue-version", CLASSIC, queue_version),
    Rule::accepted("x-single-active-consumer", BOTH, boolean),
    Rule::accepted(QUEUE_TYPE, ALL, queue_type),
    Rule::accepted("x-quorum-initial-group-size", QUORUM, positive).tolerated(),
    Rule::accepted("x-max-age", STREAM, max_age),
    Rule::accepted("x-stream-max-segment-size-bytes", STREAM, segment_size),
    Rule::accepted(FILTER_SIZE, STREAM, filter_size).tolerated(),
    Rule::accepted("x-initial-cluster-size", STREAM, positive),
    Rule::accepted("x-queue-leader-locator", ALL, leader_locator),
    Rule::accepted(DELIVERY_LIMIT, QUORUM, integer_or_digits),
    Rule::accepted(CONSUMER_TIMEOUT, ALL, consumer_timeout),
    Rule::accepted("x-consumer-disconnected-timeout", QUORUM, not_negative).tolerated(),
    Rule::accepted("x-delayed-retry-type", QUORUM, retry_type).tolerated(),
    Rule::accepted("x-delayed-retry-min", QUORUM, not_negative).tolerated(),
    Rule::accepted("x-delayed-retry-max", QUORUM, not_negative).tolerated(),
    Rule::refused("x-member-placement-tag", QUORUM, not_empty).tolerated(),
    // The arguments of RabbitMQ's message deduplication plugin.
    Rule::accepted("x-message-deduplication", BOTH, boolean),
    Rule::accepted("x-deduplication-header", BOTH, not_empty),
    Rule::accepted("x-cache-size", BOTH, cache_size),
    Rule::accepted("x-cache-ttl", BOTH, expiry),
    Rule::accepted(super::shard_choice::PLACEMENT_GROUP, ALL, not_empty),
    Rule::accepted(ARGUMENTS.source, BOTH, |_, all| {
        grouping(ARGUMENTS.source, all)
    }),
    Rule::accepted(ARGUMENTS.mode, BOTH, |_, all| grouping(ARGUMENTS.mode, all)),
    Rule::accepted(ARGUMENTS.batch_size, BOTH, |_, all| {
        grouping(ARGUMENTS.batch_size, all)
    }),
];

/// Whether an argument of this name has a meaning for a queue, an exchange or a binding.
#[must_use]
pub fn is_known(name: &str) -> bool {
    const OF_ROUTING: [&str; 6] = [
        ALTERNATE_EXCHANGE,
        "hash-header",
        "hash-property",
        "x-delayed-type",
        "x-match",
        "x-recent-history-length",
    ];
    OF_ROUTING.contains(&name) || RULES.iter().any(|rule| rule.key == name)
}

impl Rule {
    const fn refused(
        key: &'static str,
        types: Types,
        check: fn(&FieldValue, &FieldTable) -> Checked,
    ) -> Self {
        Self {
            is_supported: false,
            ..Self::accepted(key, types, check)
        }
    }

    /// An argument that Warren enforces, or that would change nothing.
    const fn accepted(
        key: &'static str,
        types: Types,
        check: fn(&FieldValue, &FieldTable) -> Checked,
    ) -> Self {
        Self {
            key,
            types,
            check,
            is_supported: true,
            is_tolerated: false,
        }
    }

    const fn tolerated(self) -> Self {
        Self {
            is_tolerated: true,
            ..self
        }
    }

    pub(super) fn is_known_to(&self, kind: QueueKind) -> bool {
        match kind {
            QueueKind::Classic => self.types.classic,
            QueueKind::Quorum => self.types.quorum,
            QueueKind::Stream => self.types.stream,
        }
    }
}

/// Validates the declaration of a new queue, and returns the queue's type.
///
/// # Errors
/// 406 for values, keys and properties that RabbitMQ refuses. 540 for a feature that Warren lacks.
pub fn check_queue(
    vhost: &str,
    default: QueueKind,
    wanted: &DeclareQueue,
) -> Result<QueueKind, Exception> {
    let name = resource("queue", &wanted.name, vhost);
    let given = || {
        let values = RULES.iter().map(|rule| wanted.arguments.get(rule.key));
        let given = RULES.iter().zip(values);
        given.filter_map(|(rule, value)| Some((rule, value?)))
    };
    let check = |(rule, value): (&Rule, &FieldValue)| {
        (rule.check)(value, &wanted.arguments).map_err(|reason| {
            let key = rule.key;
            Exception::precondition(format!("invalid arg '{key}' for {name}: {reason}"))
        })
    };
    // Check the type first, because it determines which other arguments are checked.
    given()
        .filter(|(rule, _)| rule.key == QUEUE_TYPE)
        .try_for_each(check)?;
    let kind = queue_kind(default, wanted);
    given()
        .filter(|(rule, _)| rule.is_known_to(kind))
        .try_for_each(check)?;
    if let Some((rule, _)) = given().find(|(rule, _)| !rule.is_known_to(kind) && !rule.is_tolerated)
    {
        return Err(Exception::precondition(format!(
            "invalid arg '{}' for {name} of queue type rabbit_{}_queue",
            rule.key,
            kind.name()
        )));
    }
    if kind != QueueKind::Classic {
        check_replicated_properties(&name, wanted)?;
    }
    let given = || given().filter(|(rule, _)| rule.is_known_to(kind));
    let unsupported = given().filter(|(rule, _)| !rule.is_supported);
    let named = unsupported.map(|(rule, _)| format!("'{}'", rule.key));
    check_none_unsupported(&named.collect::<Vec<_>>())?;
    Ok(kind)
}

/// Returns 540 if there are unsupported arguments. The error names all of them, so that the user
/// can remove them in one go.
fn check_none_unsupported(arguments: &[String]) -> Result<(), Exception> {
    let text = match arguments {
        [] => return Ok(()),
        [one] => format!("argument {one} is not supported yet"),
        all => format!("arguments {} are not supported yet", all.join(", ")),
    };
    Err(Exception::new(ReplyCode::NotImplemented, text))
}

/// The type in `x-queue-type`. Without that argument, a durable queue that is neither exclusive nor
/// auto-delete gets the vhost's default type, and any other queue is classic.
#[must_use]
pub fn queue_kind(default: QueueKind, wanted: &DeclareQueue) -> QueueKind {
    match wanted
        .arguments
        .get(QUEUE_TYPE)
        .and_then(FieldValue::as_str)
        .filter(|kind| *kind != UNDEFINED_TYPE)
    {
        Some("quorum") => QueueKind::Quorum,
        Some("stream") => QueueKind::Stream,
        None if wanted.durable && !wanted.exclusive && !wanted.auto_delete => default,
        _ => QueueKind::Classic,
    }
}

/// Checks that a queue of the declared type may be server-named.
///
/// # Errors
/// 406 for a quorum queue or a stream.
pub fn check_server_named(default: QueueKind, wanted: &DeclareQueue) -> Result<(), Exception> {
    match queue_kind(default, wanted) {
        QueueKind::Classic => Ok(()),
        kind => Err(Exception::precondition(format!(
            "Cannot declare a server-named queue for type rabbit_{}_queue",
            kind.name()
        ))),
    }
}

fn check_replicated_properties(name: &str, wanted: &DeclareQueue) -> Result<(), Exception> {
    let wrong = if wanted.auto_delete {
        "auto-delete"
    } else if wanted.exclusive {
        "exclusive-owner"
    } else if !wanted.durable {
        "non-durable"
    } else {
        return Ok(());
    };
    Err(Exception::precondition(format!(
        "invalid property '{wrong}' for {name}"
    )))
}

/// Removes `x-name-prefix` from the arguments and returns it. It replaces `amq.gen` as the prefix
/// of a server-generated name.
///
/// # Errors
/// 406 if the value is not a long string, or is too long.
pub fn take_name_prefix(
    vhost: &str,
    arguments: &mut FieldTable,
) -> Result<Option<Vec<u8>>, Exception> {
    let reason = match arguments.remove(NAME_PREFIX) {
        None => return Ok(None),
        Some(FieldValue::LongStr(prefix)) if prefix.len() <= NAME_PREFIX_BYTES_MAX => {
            return Ok(Some(prefix));
        }
        Some(FieldValue::LongStr(prefix)) => format!("{{value_too_long,{}}}", prefix.len()),
        Some(value) => unacceptable(&value),
    };
    let name = resource("queue", b"", vhost);
    Err(Exception::precondition(format!(
        "invalid arg '{NAME_PREFIX}' for {name}: {reason}"
    )))
}

/// Validates the type and the arguments of a new exchange.
///
/// # Errors
/// 406 for an invalid argument, such as an alternate exchange that is not a long string, or a
/// delayed exchange without a routing type.
pub fn check_exchange(
    vhost: &str,
    name: &[u8],
    (kind, arguments): (ExchangeKind, &FieldTable),
) -> Result<(), Exception> {
    match kind {
        ExchangeKind::Delayed => check_delayed(arguments)?,
        ExchangeKind::RecentHistory => check_history(arguments)?,
        ExchangeKind::Deduplicating if arguments.get("x-cache-size").is_none() => {
            return Err(Exception::precondition(CACHE_SIZE_NEEDED));
        }
        _ => {}
    }
    if kind == ExchangeKind::Deduplicating {
        check_deduplication(arguments)?;
    }
    let deduplicates = arguments.get("x-message-deduplication");
    let deduplicates = deduplicates.and_then(FieldValue::as_bool) == Some(true);
    if deduplicates {
        check_deduplication(arguments)?;
        if kind.own_queue().is_some() {
            let kind = kind.name();
            let text = format!("an exchange of type '{kind}' cannot have x-message-deduplication");
            return Err(Exception::precondition(text));
        }
    }
    match arguments.get(ALTERNATE_EXCHANGE) {
        None | Some(FieldValue::LongStr(_)) => Ok(()),
        Some(other) => Err(Exception::precondition(format!(
            "invalid type '{}' for arg '{ALTERNATE_EXCHANGE}' in {}",
            other.type_name(),
            resource("exchange", name, vhost)
        ))),
    }
}

fn check_history(arguments: &FieldTable) -> Result<(), Exception> {
    let key = "x-recent-history-length";
    match arguments.get(key) {
        Some(value) if value.as_i64().is_none_or(|length| length <= 0) => {
            let value = erlang_value(value);
            let text = format!("Invalid argument {value}, '{key}' must be a positive integer");
            Err(Exception::precondition(text))
        }
        _ => Ok(()),
    }
}

const CACHE_SIZE_NEEDED: &str =
    "Missing or invalid argument, 'x-cache-size' must be an integer greater than 0";

/// Performs the checks of RabbitMQ's deduplication plugin, with the plugin's error texts.
fn check_deduplication(arguments: &FieldTable) -> Result<(), Exception> {
    let is_wrong = |key| {
        let found = arguments.get(key);
        found.is_some_and(|value| exchange::count(value).is_none())
    };
    let invalid = |text: &str| Err(Exception::precondition(text));
    if is_wrong("x-cache-size") {
        return invalid(CACHE_SIZE_NEEDED);
    }
    if is_wrong("x-cache-ttl") {
        return invalid("Invalid argument, 'x-cache-ttl' must be an integer greater than 0");
    }
    let persistence = arguments.get("x-cache-persistence");
    let is_known = |value: &FieldValue| matches!(value.as_str(), Some("disk" | "memory"));
    if persistence.is_some_and(|value| !is_known(value)) {
        return invalid(
            "Invalid argument, 'x-cache-persistence' must be either 'disk' or 'memory'",
        );
    }
    let size = deduplication(arguments).size;
    if i64::from(size) > CACHE_SIZE_MAX {
        let text = format!("Invalid argument, 'x-cache-size' must not exceed {CACHE_SIZE_MAX}");
        return invalid(&text);
    }
    Ok(())
}

fn check_delayed(arguments: &FieldTable) -> Result<(), Exception> {
    let routes_as = arguments.get("x-delayed-type");
    let Some(routes_as) = routes_as.and_then(FieldValue::as_long_str) else {
        let text = "Invalid argument, 'x-delayed-type' must be an existing exchange type";
        return Err(Exception::precondition(text));
    };
    if delayed_type(arguments).is_none() {
        let routes_as = String::from_utf8_lossy(routes_as);
        let text = format!("unknown exchange type '{routes_as}'");
        return Err(Exception::precondition(text));
    }
    Ok(())
}

/// The 403 error for a new queue or exchange (`kind`) whose name begins with `amq.`.
#[must_use]
pub fn reserved(kind: &str, name: &[u8]) -> Exception {
    let name = String::from_utf8_lossy(name);
    let text = format!("{kind} name '{name}' contains reserved prefix 'amq.*'");
    Exception::new(ReplyCode::AccessRefused, text)
}

/// Formats a value as Erlang's `~tp` does in RabbitMQ's reply texts.
#[must_use]
pub fn erlang_value(value: &FieldValue) -> String {
    match value {
        FieldValue::LongStr(text) | FieldValue::Binary(text) => {
            format!("<<\"{}\">>", String::from_utf8_lossy(text))
        }
        FieldValue::Bool(value) => value.to_string(),
        FieldValue::Timestamp(seconds) => seconds.to_string(),
        FieldValue::Float(value) => format!("{value:?}"),
        FieldValue::Double(value) => format!("{value:?}"),
        FieldValue::Decimal { scale, value } => format!("{{{scale},{value}}}"),
        FieldValue::Void => "undefined".to_owned(),
        FieldValue::Array(values) => {
            let typed =
                |value: &FieldValue| format!("{{{},{}}}", value.type_name(), erlang_value(value));
            let values: Vec<_> = values.iter().map(typed).collect();
            format!("[{}]", values.join(","))
        }
        FieldValue::Table(table) => {
            let fields = table.iter().map(|(name, value)| {
                let (kind, value) = (value.type_name(), erlang_value(value));
                format!("{{<<\"{name}\">>,{kind},{value}}}")
            });
            format!("[{}]", fields.collect::<Vec<_>>().join(","))
        }
        FieldValue::Byte(_)
        | FieldValue::UnsignedByte(_)
        | FieldValue::Short(_)
        | FieldValue::UnsignedShort(_)
        | FieldValue::SignedInt(_)
        | FieldValue::UnsignedInt(_)
        | FieldValue::Long(_) => value.as_i64().unwrap_or_default().to_string(),
    }
}

fn unacceptable(value: &FieldValue) -> String {
    format!("{{unacceptable_type,{}}}", value.type_name())
}

/// RabbitMQ's error term for a value of type `type_name` in place of an integer.
#[must_use]
pub fn not_an_integer(type_name: &str) -> String {
    format!("\"expected integer, got {type_name}\"")
}

fn number(value: &FieldValue) -> Result<i64, String> {
    let number = value.as_i64();
    number.ok_or_else(|| not_an_integer(value.type_name()))
}

fn one_of(value: &FieldValue, known: &[&str], reason: &str) -> Checked {
    let text = value.as_long_str().ok_or_else(|| unacceptable(value))?;
    let found = known.iter().any(|known| known.as_bytes() == text);
    found.then_some(()).ok_or_else(|| reason.to_owned())
}

/// An integer, a string that contains one, or a float, which is rounded down. RabbitMQ 4.2 does not
/// check the type of the delivery limit and the consumer timeout, and some frameworks send every
/// argument as a string.
#[must_use]
pub fn lenient_integer(value: &FieldValue) -> Option<i64> {
    let float = match value {
        FieldValue::Float(number) => f64::from(*number),
        FieldValue::Double(number) => *number,
        _ => return value.as_i64().or_else(|| value.as_str()?.parse().ok()),
    };
    float.is_finite().then(|| float.floor() as i64)
}

fn integer_or_digits(value: &FieldValue, _: &FieldTable) -> Checked {
    lenient_integer(value)
        .map(drop)
        .ok_or_else(|| not_an_integer(value.type_name()))
}

fn consumer_timeout(value: &FieldValue, arguments: &FieldTable) -> Checked {
    let number = lenient_integer(value).map(FieldValue::from);
    not_negative(number.as_ref().unwrap_or(value), arguments)
}

fn boolean(value: &FieldValue, _: &FieldTable) -> Checked {
    value
        .as_bool()
        .map(|_| ())
        .ok_or_else(|| unacceptable(value))
}

fn text(value: &FieldValue, _: &FieldTable) -> Checked {
    let text = value.as_long_str().map(|_| ());
    text.ok_or_else(|| unacceptable(value))
}

fn not_empty(value: &FieldValue, arguments: &FieldTable) -> Checked {
    text(value, arguments)?;
    if value.as_long_str().is_some_and(<[u8]>::is_empty) {
        return Err("empty_value".to_owned());
    }
    Ok(())
}

fn not_negative(value: &FieldValue, _: &FieldTable) -> Checked {
    match number(value)? {
        found if found < 0 => Err(format!("{{value_negative,{found}}}")),
        _ => Ok(()),
    }
}

fn positive(value: &FieldValue, arguments: &FieldTable) -> Checked {
    not_negative(value, arguments)?;
    match number(value)? {
        0 => Err("{value_zero,0}".to_owned()),
        _ => Ok(()),
    }
}

fn cache_size(value: &FieldValue, arguments: &FieldTable) -> Checked {
    positive(value, arguments)?;
    match number(value)? {
        found if found > CACHE_SIZE_MAX => Err(format!("{{max_value_exceeded,{found}}}")),
        _ => Ok(()),
    }
}

fn expiry(value: &FieldValue, arguments: &FieldTable) -> Checked {
    not_negative(value, arguments)?;
    match number(value)? {
        found if found > EXPIRY_MS_MAX => Err(format!("{{value_too_large,{found}}}")),
        _ => Ok(()),
    }
}

fn expires(value: &FieldValue, arguments: &FieldTable) -> Checked {
    if number(value)? == 0 {
        return Err("{value_zero,0}".to_owned());
    }
    expiry(value, arguments)
}

fn max_priority(value: &FieldValue, arguments: &FieldTable) -> Checked {
    not_negative(value, arguments)?;
    match number(value)? {
        found if found > PRIORITY_MAX => Err(format!("{{max_value_exceeded,{found}}}")),
        _ => Ok(()),
    }
}

fn dead_letter_key(value: &FieldValue, arguments: &FieldTable) -> Checked {
    text(value, arguments)?;
    let exchange = arguments.get("x-dead-letter-exchange");
    let known = exchange.map(|_| ());
    known.ok_or_else(|| "routing_key_but_no_dlx_defined".to_owned())
}

/// Leaves the errors of other keys to their own rules, so that the client sees the right name.
fn grouping(key: &str, arguments: &FieldTable) -> Checked {
    match Grouping::read(arguments, ARGUMENTS) {
        Err(reason) if reason.starts_with(key) => Err(reason),
        _ => Ok(()),
    }
}

fn dead_letter_strategy(value: &FieldValue, _: &FieldTable) -> Checked {
    let known = ["at-most-once", "at-least-once"];
    one_of(value, &known, "invalid_dlx_strategy")
}

fn overflow(value: &FieldValue, _: &FieldTable) -> Checked {
    let known = ["drop-head", "reject-publish", "reject-publish-dlx"];
    one_of(value, &known, "invalid_overflow")
}

/// Accepts any value. It is used for obsolete arguments.
fn anything(_: &FieldValue, _: &FieldTable) -> Checked {
    Ok(())
}

fn queue_version(value: &FieldValue, arguments: &FieldTable) -> Checked {
    not_negative(value, arguments)?;
    match number(value)? {
        1 | 2 => Ok(()),
        found => Err(format!("\"unsupported queue version '{found}'\"")),
    }
}

fn queue_type(value: &FieldValue, arguments: &FieldTable) -> Checked {
    text(value, arguments)?;
    let found = value.as_long_str().unwrap_or_default();
    match found {
        b"classic" | b"quorum" | b"stream" => Ok(()),
        _ if found == UNDEFINED_TYPE.as_bytes() => Ok(()),
        _ => {
            let found = String::from_utf8_lossy(found);
            Err(format!("\"unsupported queue type '{found}'\""))
        }
    }
}

pub(super) const LOCATORS: [&str; 5] = [
    "client-local",
    "balanced",
    "random",
    "least-leaders",
    "min-masters",
];

fn leader_locator(value: &FieldValue, _: &FieldTable) -> Checked {
    one_of(value, &LOCATORS, "invalid_queue_locator_arg")
}

pub(super) fn is_max_age(value: &FieldValue) -> bool {
    max_age(value, &FieldTable::new()).is_ok()
}

fn retry_type(value: &FieldValue, _: &FieldTable) -> Checked {
    let known = ["disabled", "all", "failed", "returned"];
    one_of(value, &known, "invalid_delayed_retry_type")
}

fn max_age(value: &FieldValue, arguments: &FieldTable) -> Checked {
    text(value, arguments)?;
    let millis = value.as_str().and_then(age_millis);
    millis.map(drop).ok_or_else(|| "invalid_max_age".to_owned())
}

/// The milliseconds of an age such as `7D`. A month has 30 days, and a year has 365.
#[must_use]
pub fn age_millis(text: &str) -> Option<u64> {
    const DAY: u64 = 86_400;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let seconds = match unit {
        "Y" => 365 * DAY,
        "M" => 30 * DAY,
        "D" => DAY,
        "h" => 3600,
        "m" => 60,
        "s" => 1,
        _ => return None,
    };
    let number = number.parse::<u64>().ok().filter(|it| *it > 0)?;
    Some(number.saturating_mul(seconds * 1000))
}

fn segment_size(value: &FieldValue, arguments: &FieldTable) -> Checked {
    not_negative(value, arguments)?;
    match number(value)? {
        found if found > STREAM_SEGMENT_BYTES_MAX => Err(format!(
            "{{error,\"Exceeded max value for x-stream-max-segment-size-bytes: {found}\"}}"
        )),
        _ => Ok(()),
    }
}

fn filter_size(value: &FieldValue, _: &FieldTable) -> Checked {
    match number(value)? {
        16..=255 => Ok(()),
        found if found < 16 => Err(format!("{{value_too_low,{found}}}")),
        found => Err(format!("{{value_too_big,{found}}}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn float_is_a_delivery_limit_or_consumer_timeout() {
        for key in [DELIVERY_LIMIT, CONSUMER_TIMEOUT] {
            let accepts = |number| {
                let wanted = DeclareQueue {
                    name: b"q".to_vec(),
                    passive: false,
                    durable: true,
                    exclusive: false,
                    auto_delete: false,
                    arguments: FieldTable::new().with(key, FieldValue::Double(number)),
                };
                check_queue("/", QueueKind::Quorum, &wanted).is_ok()
            };
            assert!(accepts(20.0));
            assert!(!accepts(f64::NAN));
        }
        assert_eq!(lenient_integer(&FieldValue::Float(20.5)), Some(20));
    }
}
