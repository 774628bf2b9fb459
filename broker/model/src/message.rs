//! The stored format of a message. The same bytes are logged and delivered, without re-encoding.
//!
//! Layout, little endian: exchange length u8, routing key length u8, format u16 (0 or 1),
//! properties length u32, then exchange, routing key, properties (AMQP's wire form: flags and
//! fields) and the body to the end. The format 0xffff is reserved for the routes of dead letters.
//!
//! In format 1, the properties are followed by a [`native`] part and its length u32 (decision
//! 0121). The properties length includes both, so the body is found in the same way. Format 2 is a
//! [`sub_batch`].

pub mod amqp10;
pub mod filter;
mod group_key;
pub mod native;
pub mod native_frames;
pub mod sub_batch;

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use warren_protocol::table::{Table, Value};
use warren_protocol::{Properties, Property};

/// The size of the fixed fields before the exchange's name.
pub const HEAD_BYTES: usize = 8;

const NATIVE_FORMAT: u8 = 1;

/// The parts of a message, borrowed from their buffers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MessageParts<'a> {
    /// The exchange's name, which has at most 255 bytes.
    pub exchange: &'a [u8],
    /// The routing key, which has at most 255 bytes.
    pub routing_key: &'a [u8],
    /// AMQP's property flags and fields. Empty means no properties.
    pub properties: &'a [u8],
    /// The metadata of a protocol other than AMQP 0-9-1, of which `properties` is a projection.
    /// Empty means format 0.
    pub native: &'a [u8],
    pub body: &'a [u8],
}

impl<'a> MessageParts<'a> {
    /// Bytes that [`MessageParts::encode`] appends.
    #[inline]
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        HEAD_BYTES
            + self.exchange.len()
            + self.routing_key.len()
            + self.properties.len()
            + self.native_len()
            + self.body.len()
    }

    #[inline]
    fn native_len(&self) -> usize {
        match self.native.len() {
            0 => 0,
            len => len + size_of::<u32>(),
        }
    }

    /// Appends the message. Names longer than 255 bytes, which the protocol cannot carry, are
    /// truncated.
    #[inline]
    pub fn encode(&self, out: &mut BytesMut) {
        let exchange = &self.exchange[..self.exchange.len().min(255)];
        let routing_key = &self.routing_key[..self.routing_key.len().min(255)];
        out.reserve(self.encoded_len());
        let format = u8::from(!self.native.is_empty()) * NATIVE_FORMAT;
        out.put_slice(&[exchange.len() as u8, routing_key.len() as u8, format, 0]);
        out.put_u32_le((self.properties.len() + self.native_len()) as u32);
        out.put_slice(exchange);
        out.put_slice(routing_key);
        out.put_slice(self.properties);
        if format == NATIVE_FORMAT {
            out.put_slice(self.native);
            out.put_u32_le(self.native.len() as u32);
        }
        out.put_slice(self.body);
    }

    /// Splits a message into its parts. Returns `None` if the lengths exceed the bytes.
    #[must_use]
    #[inline(always)]
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (head, rest) = bytes.split_first_chunk::<HEAD_BYTES>()?;
        let properties = u32::from_le_bytes([head[4], head[5], head[6], head[7]]) as usize;
        let (exchange, rest) = rest.split_at_checked(usize::from(head[0]))?;
        let (routing_key, rest) = rest.split_at_checked(usize::from(head[1]))?;
        let (properties, body) = rest.split_at_checked(properties)?;
        let (properties, native) = match head[2] {
            NATIVE_FORMAT => split_native(properties)?,
            _ => (properties, &[][..]),
        };
        Some(Self {
            exchange,
            routing_key,
            properties,
            native,
            body,
        })
    }
}

#[inline]
fn split_native(metadata: &[u8]) -> Option<(&[u8], &[u8])> {
    let (both, len) = metadata.split_last_chunk()?;
    both.split_at_checked(both.len().checked_sub(u32::from_le_bytes(*len) as usize)?)
}

/// The number of bytes before the body of an encoded message.
#[must_use]
#[inline]
pub fn head_len(message: &[u8]) -> u32 {
    let head = message.first_chunk::<HEAD_BYTES>();
    head.map_or(0, |head| {
        let names = u32::from(head[0]) + u32::from(head[1]);
        let properties = u32::from_le_bytes([head[4], head[5], head[6], head[7]]);
        (names + HEAD_BYTES as u32).saturating_add(properties)
    })
}

/// Whether this build knows the format of an encoded message. A later version may write another
/// format.
#[must_use]
#[inline]
pub fn is_known(message: &[u8]) -> bool {
    matches!(
        message.get(2..4),
        None | Some([0 | NATIVE_FORMAT | sub_batch::FORMAT, 0])
    )
}

/// Whether an encoded message has format 1.
#[inline]
#[must_use]
pub fn has_native(message: &[u8]) -> bool {
    message.get(2) == Some(&NATIVE_FORMAT)
}

/// The body of an encoded message, without a copy. Returns `None` if the message is malformed.
#[inline]
#[must_use]
pub fn body(message: &Bytes) -> Option<Bytes> {
    let parts = MessageParts::decode(message)?;
    Some(message.slice(message.len() - parts.body.len()..))
}

/// The `expiration` property in milliseconds, if there is one. It was validated at publish time.
#[must_use]
#[inline]
pub fn ttl(properties: Properties<'_>) -> Option<u64> {
    if !properties.has(Property::Expiration) {
        return None;
    }
    let text = properties.expiration()?;
    let text = text.as_bytes();
    // "-0" is valid. Negative numbers were refused at publish time.
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    str::from_utf8(digits).ok()?.parse().ok()
}

/// Whether `x-delay` asks for a delay that cannot be read. False, void and an empty string are how
/// dynamically typed clients say that there is no delay.
#[must_use]
pub fn has_bad_delay(headers: Table<'_>) -> bool {
    match headers.get(DELAY.as_bytes()) {
        Ok(None | Some(Value::Bool(false) | Value::Void)) | Err(_) => false,
        Ok(Some(Value::LongStr(text))) if text.as_bytes().is_empty() => false,
        Ok(Some(_)) => delay(headers).is_none(),
    }
}

/// The `x-delay` header: how many milliseconds a delayed exchange holds the message. It is 0 or
/// less after the delay.
#[must_use]
pub fn delay(headers: Table<'_>) -> Option<i64> {
    match headers.get(DELAY.as_bytes()).ok()?? {
        Value::LongStr(text) => str::from_utf8(text.as_bytes()).ok()?.parse().ok(),
        Value::Float(millis) => whole(millis.into()),
        Value::Double(millis) => whole(millis),
        number => number.as_i64(),
    }
}

/// Returns `None` if the value is not a number or is too large.
fn whole(millis: f64) -> Option<i64> {
    (millis.abs() < i64::MAX as f64).then_some(millis as i64)
}

/// The largest timestamp that is read as seconds, which is in the year 5138. Larger ones are
/// milliseconds.
const SECONDS_MAX: f64 = 1e11;

/// The time in a header, in milliseconds since 1970. The header is an RFC 3339 date (UTC if it has
/// no zone), or a number of seconds or milliseconds.
#[must_use]
pub fn time_in(headers: Table<'_>, name: &[u8]) -> Option<u64> {
    let number = match headers.get(name).ok()?? {
        Value::LongStr(text) => return time_of_text(text.as_bytes()),
        Value::Binary(text) => return time_of_text(text),
        Value::Timestamp(seconds) => seconds as f64,
        Value::Float(number) => f64::from(number),
        Value::Double(number) => number,
        number => number.as_i64()? as f64,
    };
    millis(number)
}

fn millis(number: f64) -> Option<u64> {
    let millis = if number > SECONDS_MAX {
        number
    } else {
        number * 1000.0
    };
    (millis >= 0.0).then_some(millis as u64)
}

fn time_of_text(text: &[u8]) -> Option<u64> {
    let text = str::from_utf8(text).ok()?.trim();
    match text.parse() {
        Ok(number) => millis(number),
        Err(_) => date(text),
    }
}

fn date(text: &str) -> Option<u64> {
    let mut text = text.replacen(' ', "T", 1);
    let (_, time) = text.split_once('T')?;
    match time.find(['Z', 'z', '+', '-']) {
        None => text.push('Z'),
        // Some programs write the zone as `+0100`.
        Some(zone) if time.len() - zone == 5 && time.is_ascii() => text.insert(text.len() - 2, ':'),
        Some(_) => {}
    }
    let date = OffsetDateTime::parse(&text, &Rfc3339).ok()?;
    u64::try_from(date.unix_timestamp_nanos() / 1_000_000).ok()
}

/// The time until which a message is held, from the header that the broker added.
#[must_use]
pub fn held_until(headers: Table<'_>) -> Option<u64> {
    let until = headers.get(HELD_UNTIL.as_bytes()).ok()??.as_i64()?;
    u64::try_from(until).ok()
}

/// Whether a message was dead-lettered by a queue, as opposed to only delayed or held.
#[inline]
#[must_use]
pub fn was_dead_lettered(message: &[u8]) -> bool {
    let parts = MessageParts::decode(message).unwrap_or_default();
    let headers = Properties::from_raw(parts.properties).headers();
    headers.is_some_and(|headers| matches!(headers.get(DEATHS.as_bytes()), Ok(Some(_))))
}

/// A property flag that AMQP leaves unused and that no client can set. It marks stored properties
/// whose `BCC` header is kept for dead-lettering and must be removed before delivery.
const HIDES_BCC: u8 = 0b10;

/// Whether the properties have a hidden `BCC` header.
#[inline]
#[must_use]
pub fn hides_bcc(properties: &[u8]) -> bool {
    properties.get(1).is_some_and(|it| it & HIDES_BCC != 0)
}

/// Marks the `BCC` header as hidden if `hides` is true. Editing properties removes the mark.
#[inline]
#[must_use]
pub fn hiding_bcc(mut properties: Vec<u8>, hides: bool) -> Vec<u8> {
    if hides && let Some(flags) = properties.get_mut(1) {
        *flags |= HIDES_BCC;
    }
    properties
}

/// The properties without the `BCC` header, or `None` if they have no headers.
#[cold]
#[must_use]
pub fn without_bcc(properties: Properties<'_>) -> Option<Vec<u8>> {
    let mut kept = Vec::new();
    properties.headers()?.copy_without(b"BCC", &mut kept).ok()?;
    Some(properties.edit().headers(Table::from_raw(&kept)).finish())
}

/// Stored properties as a client may see them.
#[inline]
#[must_use]
pub fn visible(properties: &[u8]) -> Cow<'_, [u8]> {
    if hides_bcc(properties) {
        Cow::Owned(without_bcc(Properties::from_raw(properties)).unwrap_or_default())
    } else {
        Cow::Borrowed(properties)
    }
}

/// The header by which stream consumers filter.
pub const FILTER_VALUE: &[u8] = b"x-stream-filter-value";
/// The header with a message's dead-lettering history.
pub const DEATHS: &str = "x-death";

/// The header with the time until which a message is held, in milliseconds since 1970.
pub const HELD_UNTIL: &str = "x-held-until";

/// The header with a message's delay in milliseconds.
pub const DELAY: &str = "x-delay";

#[cfg(test)]
mod tests {
    use warren_protocol::FieldValue;

    use super::*;

    #[test]
    fn common_time_formats_are_parsed() {
        let seconds = 1_798_070_400.5;
        for (value, expected) in [
            (FieldValue::from("2026-12-24T00:00:00.500000+00:00"), true),
            ("2026-12-24T01:00:00.5+01:00".into(), true),
            ("2026-12-24 00:00:00.5".into(), true),
            ("2026-12-23T23:00:00.5-0100".into(), true),
            (FieldValue::Binary(b"2026-12-24T00:00:00.5Z".to_vec()), true),
            ("1798070400.5".into(), true),
            ("1798070400500".into(), true),
            (FieldValue::Double(seconds), true),
            (FieldValue::Long(1_798_070_400_500), true),
            (FieldValue::Void, false),
            ("soon".into(), false),
            (FieldValue::Long(-1), false),
        ] {
            let headers = warren_protocol::FieldTable::new().with("eta", value.clone());
            let bytes = headers.to_bytes();
            let found = time_in(Table::from_raw(&bytes), b"eta");
            assert_eq!(found, expected.then_some(1_798_070_400_500), "{value:?}");
        }
    }

    #[test]
    fn message_parts_round_trip_in_both_formats() {
        round_trip(b"");
        round_trip(b"\x02sections");
    }

    #[test]
    fn native_part_that_is_longer_than_the_metadata_is_refused() {
        let message = |len| [0, 0, 1, 0, 5, 0, 0, 0, 2, len, 0, 0, 0];
        assert!(MessageParts::decode(&message(1)).is_some());
        assert_eq!(MessageParts::decode(&message(2)), None);
    }

    fn round_trip(native: &[u8]) {
        let parts = MessageParts {
            exchange: b"amq.topic",
            routing_key: b"a.b",
            properties: &[0, 0],
            native,
            body: b"hi",
        };
        let mut out = BytesMut::new();
        parts.encode(&mut out);
        assert_eq!(out.len(), parts.encoded_len());
        assert!(is_known(&out) && has_native(&out) != native.is_empty());
        assert_eq!(MessageParts::decode(&out), Some(parts));
        assert_eq!(head_len(&out) as usize, out.len() - 2);
        assert_eq!(body(&out.clone().freeze()), Some(Bytes::from_static(b"hi")));
        for cut in 0..out.len() - 2 {
            assert_eq!(MessageParts::decode(&out[..cut]), None, "cut at {cut}");
        }
    }
}
