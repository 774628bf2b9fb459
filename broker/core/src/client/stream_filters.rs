//! Reads the filters with which an AMQP 1.0 receiver attaches to a stream.
//!
//! Invariant: the broker echoes exactly the filters that it applies.

use bytes::{Bytes, BytesMut};
use warren_cluster_core::ids::Time;
use warren_protocol::amqp10::{Map, Value, Writer};

use crate::endpoint::consumer::stream::StreamSubscription;
use crate::message::filter::{Expression, Kind};
use crate::shard::stream::{Filter, Start};

/// The maximum number of filter values. Each read from another node carries them.
const VALUES_MAX: usize = 4096;

#[derive(Default)]
struct Filters<'a> {
    start: Option<Start>,
    values: Vec<Bytes>,
    matches_unfiltered: Option<bool>,
    expressions: Vec<(Value<'a>, Value<'a>)>,
}

/// Also returns the encoded map of the applied filters. Filters of unknown types are not applied.
///
/// # Errors
/// If a filter of a known type is invalid or repeated. Ignoring it would select wrong messages.
pub(crate) fn subscription(set: Option<Map<'_>>) -> Result<(StreamSubscription, BytesMut), String> {
    let (mut filters, mut applied) = (Filters::default(), Vec::new());
    for (key, filter) in set.unwrap_or_default().iter() {
        let (descriptor, value) = match filter {
            Value::Described(it) => (it.descriptor(), it.value()),
            _ => (key, filter),
        };
        // Some clients name the type of a filter only in its key.
        if filters.add(descriptor, value)? || filters.add(key, value)? {
            applied.push((key, filter));
        }
    }
    let expressions = Some(filters.expressions).filter(|it| !it.is_empty());
    let expression = expressions
        .map(|it| Expression::compile(&encode(&it)))
        .transpose()?;
    let is_filtered = expression.is_some() || !filters.values.is_empty();
    let matches_unfiltered = filters.matches_unfiltered == Some(true);
    let filter = Filter::new(filters.values, matches_unfiltered).and(expression);
    let subscription = StreamSubscription {
        start: filters.start.unwrap_or(Start::Next),
        filter: is_filtered.then_some(filter),
        name: None,
    };
    Ok((subscription, encode(&applied)))
}

fn encode(entries: &[(Value<'_>, Value<'_>)]) -> BytesMut {
    Writer::collect(|writer| {
        writer.map(|map| {
            entries
                .iter()
                .for_each(|it| _ = map.value(it.0).value(it.1));
        });
    })
}

impl<'a> Filters<'a> {
    /// Returns whether the filter is applied.
    fn add(&mut self, descriptor: Value<'a>, value: Value<'a>) -> Result<bool, String> {
        let name = descriptor.as_str().unwrap_or_default();
        let invalid = |expected: &str| format!("the filter '{name}' must be {expected}");
        let repeated = || format!("a consumer can have only one filter '{name}'");
        match (name, value) {
            (_, Value::Null) => return Ok(false),
            (_, Value::Map(map)) if map.is_empty() => return Ok(false),
            ("rabbitmq:stream-offset-spec", _) => {
                if self.start.is_some() {
                    return Err(repeated());
                }
                let expected = "first, last, next, an offset, a timestamp or an age such as 1h";
                self.start = Some(start(value).ok_or_else(|| invalid(expected))?);
            }
            ("rabbitmq:stream-filter", _) => {
                if !self.values.is_empty() {
                    return Err(repeated());
                }
                let expected = format!("a string or a list of at most {VALUES_MAX} strings");
                self.values = values(value).ok_or_else(|| invalid(&expected))?;
            }
            ("rabbitmq:stream-match-unfiltered", Value::Bool(flag)) => {
                if self.matches_unfiltered.replace(flag).is_some() {
                    return Err(repeated());
                }
            }
            ("rabbitmq:stream-match-unfiltered", _) => return Err(invalid("a boolean")),
            _ if Kind::of(descriptor).is_some() => self.expressions.push((descriptor, value)),
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn start(value: Value<'_>) -> Option<Start> {
    match value {
        Value::String(text) | Value::Symbol(text) => super::stream_arguments::named_start(text),
        Value::Timestamp(millis) => Some(Start::Time(Time(millis.max(0).unsigned_abs()))),
        _ => Some(Start::Offset(value.as_i64()?.max(0).unsigned_abs())),
    }
}

fn values(value: Value<'_>) -> Option<Vec<Bytes>> {
    let text = |it: Value<'_>| it.as_text().map(Bytes::copy_from_slice);
    match value {
        Value::List(list) if list.len() <= VALUES_MAX => list.iter().map(text).collect(),
        Value::Array(array) if array.len() <= VALUES_MAX => array.iter().map(text).collect(),
        _ => Some(vec![text(value)?]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subscribe(filters: &[(&str, &str)]) -> Result<(StreamSubscription, BytesMut), String> {
        let write = |map: &mut Writer<'_>| {
            for (name, value) in filters {
                map.symbol(value).described_by_name(name).string(value);
            }
        };
        subscription(Map::parse(&Writer::collect(|it| _ = it.map(write))))
    }

    #[test]
    fn unknown_filters_are_not_echoed_and_invalid_ones_are_refused() {
        let (offset, sql) = ("rabbitmq:stream-offset-spec", "amqp:sql-filter");
        let (found, echo) = subscribe(&[(offset, "1m"), ("other", "x"), (sql, "TRUE")]).unwrap();
        assert_eq!(
            (found.start, found.filter.is_some()),
            (Start::Age(60_000), true)
        );
        let keys = Map::parse(&echo)
            .unwrap()
            .iter()
            .filter_map(|it| it.0.as_str());
        assert_eq!(Vec::from_iter(keys), ["1m", "TRUE"]);
        assert!(subscribe(&[(offset, "soon")]).unwrap_err().contains(offset));
        for name in [sql, offset, "rabbitmq:stream-filter"] {
            let error = subscribe(&[(name, "first"), (name, "last")]).unwrap_err();
            assert!(error.contains("only one"), "{error}");
        }
    }
}
