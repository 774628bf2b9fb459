//! Reads the arguments of a stream consumer.

use bytes::Bytes;
use warren_cluster_core::ids::Time;
use warren_protocol::table::Value;
use warren_protocol::{ReplyCode, Table};

use super::Subscribe;
use crate::definitions::arguments::{age_millis, erlang_value};
use crate::endpoint::consumer::stream::StreamSubscription;
use crate::exception::Exception;
use crate::shard::stream::{Filter, Start};

const OFFSET: &str = "x-stream-offset";
const FILTER: &str = "x-stream-filter";
const MATCH_UNFILTERED: &str = "x-stream-match-unfiltered";
/// The argument with which a consumer lets the broker store its offset. LavinMQ has one with this
/// name and purpose.
const TRACKING: &str = "x-stream-automatic-offset-tracking";

/// The arguments of a consumer, and its stream as errors name it.
struct Arguments<'a> {
    table: Table<'a>,
    stream: &'a str,
}

/// Checks a consumer of `stream`, with RabbitMQ's errors.
pub(super) fn subscription(
    consume: &Subscribe<'_>,
    stream: &str,
) -> Result<StreamSubscription, Exception> {
    let table = consume.arguments;
    let arguments = Arguments { table, stream };
    let start = arguments.start()?;
    if arguments.get("x-priority")?.is_some() {
        let text =
            format!("invalid arg 'x-priority' for {stream} of queue type rabbit_stream_queue");
        return Err(Exception::new(ReplyCode::PreconditionFailed, text));
    }
    if consume.prefetch == 0 {
        let text = format!("consumer prefetch count is not set for stream {stream}");
        return Err(Exception::new(ReplyCode::PreconditionFailed, text));
    }
    if consume.auto_ack {
        let text = format!("automatic acknowledgement not supported by stream {stream}");
        return Err(Exception::new(ReplyCode::NotImplemented, text));
    }
    let name = consume.tag;
    let name = arguments.flag(TRACKING)?.then_some(name);
    if name.is_some_and(<[u8]>::is_empty) {
        let cause = "the consumer needs a consumer tag, which names its stored offset";
        return Err(arguments.invalid(TRACKING, cause));
    }
    Ok(StreamSubscription {
        start,
        filter: arguments.filter()?,
        name: name.map(Bytes::copy_from_slice),
    })
}

pub(super) fn named_start(text: &[u8]) -> Option<Start> {
    match text {
        b"first" => Some(Start::Offset(0)),
        b"last" => Some(Start::Last),
        b"next" => Some(Start::Next),
        _ => age_millis(str::from_utf8(text).ok()?).map(Start::Age),
    }
}

impl<'a> Arguments<'a> {
    fn get(&self, key: &str) -> Result<Option<Value<'a>>, Exception> {
        Ok(self.table.get(key.as_bytes())?)
    }

    fn invalid(&self, key: &str, cause: &str) -> Exception {
        let text = format!("invalid arg '{key}' for {}: {cause}", self.stream);
        Exception::new(ReplyCode::PreconditionFailed, text)
    }

    fn flag(&self, key: &str) -> Result<bool, Exception> {
        let value = self.get(key)?.map_or(Some(false), Value::as_bool);
        value.ok_or_else(|| self.invalid(key, "expected a boolean"))
    }

    fn start(&self) -> Result<Start, Exception> {
        let Some(value) = self.get(OFFSET)? else {
            return Ok(Start::Next);
        };
        let start = match value {
            Value::LongStr(text) => named_start(text.as_bytes()),
            Value::Binary(text) => named_start(text),
            Value::Timestamp(seconds) => Some(Start::Time(Time(seconds.saturating_mul(1000)))),
            number => number
                .as_i64()
                .map(|it| Start::Offset(it.max(0).unsigned_abs())),
        };
        if let Some(start) = start {
            return Ok(start);
        }
        let shown = self.table.to_field_table()?;
        let shown = shown.get(OFFSET).map(erlang_value).unwrap_or_default();
        let kind = value.type_name();
        let cause = format!("{{invalid_stream_offset_arg,{{{kind},{shown}}}}}");
        Err(self.invalid(OFFSET, &cause))
    }

    fn filter(&self) -> Result<Option<Filter>, Exception> {
        let Some(value) = self.get(FILTER)? else {
            return Ok(None);
        };
        let text = |value: Value<'_>| value.as_long_str().map(Bytes::copy_from_slice);
        let values: Option<Vec<Bytes>> = match value.as_array() {
            Some(array) => array.iter().map(|it| text(it.ok()?)).collect(),
            None => text(value).map(|it| vec![it]),
        };
        let Some(values) = values.filter(|it| !it.is_empty()) else {
            return Err(self.invalid(FILTER, "expected a string or a non-empty array of strings"));
        };
        Ok(Some(Filter::new(values, self.flag(MATCH_UNFILTERED)?)))
    }
}
