//! The routing table of a headers exchange. Every binding is checked for every message.
//!
//! Matching follows RabbitMQ:
//! - Values are compared within three classes: integers, floats, and strings or byte arrays.
//! - If a header occurs twice, the last value is used.
//! - A void value in a binding only requires the header to be present.
//! - Fields that start with `x-` are matched only in the `-with-x` modes.

use std::sync::Arc;

use imbl::OrdMap;
use smallvec::SmallVec;
use warren_protocol::table::{FieldTable, FieldValue, Table as RawTable, Value};

use super::table::Link;
use super::target::TargetRef;
use crate::exception::Exception;

const X_MATCH: &str = "x-match";

/// The number of headers that are matched without an allocation.
const HEADERS_INLINE: usize = 8;

/// A message's headers, read once for all bindings.
struct Headers<'a>(SmallVec<[(&'a [u8], Value<'a>); HEADERS_INLINE]>);

/// The bindings of a headers exchange, each with its condition.
#[derive(Clone, Default)]
pub(super) struct HeadersTable(OrdMap<Link, Matcher>);

/// The condition that one binding puts on a message's headers.
#[derive(Clone)]
struct Matcher {
    mode: Mode,
    arguments: Arc<FieldTable>,
}

/// The meaning of `x-match`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mode {
    any: bool,
    with_x: bool,
}

impl HeadersTable {
    pub(super) fn insert(&mut self, arguments: FieldTable, link: Link) {
        // Bindings are validated when they are created. An unknown mode is treated as "all".
        let mode = Mode::of(&arguments).unwrap_or(Mode::ALL);
        // Neighbours often have the same arguments, and then share them.
        let previous = self.0.get_prev(&link).map(|it| &it.1.arguments);
        let shared = previous.filter(|it| ***it == arguments).cloned();
        let arguments = shared.unwrap_or_else(|| Arc::new(arguments));
        self.0.insert(link, Matcher { mode, arguments });
    }

    pub(super) fn remove(&mut self, link: &Link) {
        self.0.remove(link);
    }

    /// Calls `show` with the target of each binding that these headers match.
    pub(super) fn for_each(&self, headers: RawTable<'_>, mut show: impl FnMut(TargetRef<'_>)) {
        let headers = Headers::read(headers);
        for (link, matcher) in &self.0 {
            if matcher.accepts(&headers) {
                show(link.target.borrowed());
            }
        }
    }
}

impl<'a> Headers<'a> {
    /// The headers were validated at publish time. Unreadable ones are treated as absent.
    fn read(headers: RawTable<'a>) -> Self {
        let fields = headers.iter().map_while(Result::ok);
        Self(
            fields
                .map(|(name, value)| (name.as_bytes(), value))
                .collect(),
        )
    }

    fn get(&self, name: &[u8]) -> Option<Value<'a>> {
        let mut latest_first = self.0.iter().rev();
        let found = latest_first.find(|(found, _)| *found == name);
        found.map(|(_, value)| *value)
    }
}

/// Refuses a binding to a headers exchange with an invalid `x-match`.
///
/// # Errors
/// 406, with RabbitMQ's text.
pub fn check_binding(arguments: &FieldTable) -> Result<(), Exception> {
    Mode::of(arguments).map(|_| ())
}

impl Mode {
    const ALL: Self = Self {
        any: false,
        with_x: false,
    };

    fn of(arguments: &FieldTable) -> Result<Self, Exception> {
        let Some(value) = arguments.get(X_MATCH) else {
            return Ok(Self::ALL);
        };
        let Some(text) = value.as_long_str() else {
            return Err(Exception::precondition(format!(
                "Invalid x-match field type {} (value {}); expected longstr",
                value.type_name(),
                crate::definitions::arguments::erlang_value(value),
            )));
        };
        let (any, with_x) = match text {
            b"all" => (false, false),
            b"any" => (true, false),
            b"all-with-x" => (false, true),
            b"any-with-x" => (true, true),
            _ => {
                return Err(Exception::precondition(format!(
                    "Invalid x-match field value {}; expected all, any, all-with-x, or any-with-x",
                    crate::definitions::arguments::erlang_value(value),
                )));
            }
        };
        Ok(Self { any, with_x })
    }
}

impl Matcher {
    fn accepts(&self, headers: &Headers<'_>) -> bool {
        for (name, wanted) in self.arguments.iter() {
            let name = name.as_bytes();
            if name == X_MATCH.as_bytes() || (!self.mode.with_x && name.starts_with(b"x-")) {
                continue;
            }
            let matches = headers
                .get(name)
                .is_some_and(|found| value_matches(wanted, found));
            if matches == self.mode.any {
                return matches;
            }
        }
        !self.mode.any
    }
}

fn value_matches(wanted: &FieldValue, found: Value<'_>) -> bool {
    if let (Some(wanted), Some(found)) = (wanted.as_i64(), found.as_i64()) {
        return wanted == found;
    }
    if let (Some(wanted), Some(found)) = (bytes_of(wanted), bytes_of_header(found)) {
        return wanted == found;
    }
    match (wanted, found) {
        (FieldValue::Void, _) => true,
        (FieldValue::Bool(wanted), Value::Bool(found)) => *wanted == found,
        (FieldValue::Timestamp(wanted), Value::Timestamp(found)) => *wanted == found,
        (FieldValue::Float(wanted), Value::Float(found)) => *wanted == found,
        (FieldValue::Float(wanted), Value::Double(found)) => f64::from(*wanted) == found,
        (FieldValue::Double(wanted), Value::Float(found)) => *wanted == f64::from(found),
        (FieldValue::Double(wanted), Value::Double(found)) => *wanted == found,
        (
            FieldValue::Decimal { scale, value },
            Value::Decimal {
                scale: found_scale,
                value: found_value,
            },
        ) => *scale == found_scale && *value == found_value,
        // Inside tables and arrays, the types must be equal too.
        (FieldValue::Table(wanted), Value::Table(found)) => wanted.to_bytes() == found.as_bytes(),
        (FieldValue::Array(_), Value::Array(found)) => {
            let mut bytes = Vec::new();
            wanted.encode(&mut bytes);
            // Skip the type byte and the length.
            bytes.get(5..) == Some(found.as_bytes())
        }
        _ => false,
    }
}

/// The bytes of a string or of a byte array, which some clients use for text.
fn bytes_of(value: &FieldValue) -> Option<&[u8]> {
    match value {
        FieldValue::LongStr(bytes) | FieldValue::Binary(bytes) => Some(bytes),
        _ => None,
    }
}

fn bytes_of_header(value: Value<'_>) -> Option<&[u8]> {
    match value {
        Value::LongStr(text) => Some(text.as_bytes()),
        Value::Binary(bytes) => Some(bytes),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use warren_protocol::ShortString;

    use super::*;

    fn matches(wanted: &FieldValue, headers: &[FieldValue]) -> bool {
        let name = ShortString::try_from("h").expect("short");
        let headers = headers.iter().map(|value| (name.clone(), value.clone()));
        let headers = headers.collect::<FieldTable>().to_bytes();
        let found = Headers::read(RawTable::from_raw(&headers)).get(b"h");
        found.is_some_and(|found| value_matches(wanted, found))
    }

    #[test]
    fn values_of_different_types_in_one_class_are_equal() {
        let text = || FieldValue::from("red");
        let bytes = || FieldValue::Binary(b"red".to_vec());
        let tenths = |value| FieldValue::Decimal { scale: 1, value };
        let classes = [
            vec![text(), bytes()],
            vec![
                FieldValue::Byte(5),
                FieldValue::UnsignedShort(5),
                FieldValue::SignedInt(5),
                FieldValue::Long(5),
            ],
            vec![FieldValue::Float(1.5), FieldValue::Double(1.5)],
            vec![FieldValue::Double(5.0)],
            vec![tenths(50)],
            vec![FieldValue::Bool(true)],
            vec![FieldValue::Timestamp(5)],
            vec![FieldValue::Array(vec![text()])],
            vec![FieldValue::Array(vec![bytes()])],
        ];
        for (at, class) in classes.iter().enumerate() {
            for (of, other) in classes.iter().enumerate() {
                for (wanted, found) in class.iter().flat_map(|a| other.iter().map(move |b| (a, b)))
                {
                    let found = std::slice::from_ref(found);
                    assert_eq!(matches(wanted, found), at == of, "{wanted:?} {found:?}");
                }
            }
        }
    }

    #[test]
    fn the_last_of_two_headers_with_one_name_is_matched() {
        let twice = [FieldValue::from("old"), FieldValue::from("new")];
        assert!(matches(&twice[1], &twice));
        assert!(!matches(&twice[0], &twice));
        assert!(matches(&FieldValue::Void, &twice));
        assert!(!matches(&FieldValue::Void, &[]));
    }
}
