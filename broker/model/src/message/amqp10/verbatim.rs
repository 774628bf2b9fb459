//! Stores the messages of the stream protocol, which are usually but not always AMQP 1.0 sections.
//!
//! The native part is [`STREAM`], a length u16 in little endian, that many bytes that precede the
//! map of annotations, and the native part of AMQP 1.0. Bytes that cannot be converted are stored
//! as the body, and the native part then ends after a length of 0.
//!
//! Invariant: a stream client receives exactly the bytes that a stream client has published.

use bytes::{BufMut as _, BytesMut};
use warren_protocol::amqp10::Sections;
use warren_protocol::{Properties, Table};

use super::values::{put_bytes, put_short};
use super::{Buffers, History, NativePart, deliver};
use crate::message::native::STREAM;
use crate::message::{FILTER_VALUE, MessageParts};

/// The converted parts of one message. A session reuses them, and frees them when it is idle.
#[derive(Default)]
pub struct VerbatimBuffers {
    sections: Buffers,
    native: Vec<u8>,
    headers: Vec<u8>,
    properties: Vec<u8>,
}

impl VerbatimBuffers {
    /// Converts a message. An empty filter value means none. The result has no routing key.
    #[inline]
    pub fn fill<'a>(&'a mut self, message: &'a [u8], filter_value: &str) -> MessageParts<'a> {
        let Some((prefix, body)) = only_data(message).filter(|_| filter_value.is_empty()) else {
            return self.fill_any(message, filter_value);
        };
        self.native.clear();
        self.native.extend_from_slice(&[STREAM, 0, 0]);
        let native = NativePart {
            prefix,
            ..NativePart::default()
        };
        native.encode(&mut self.native);
        MessageParts {
            properties: &[0, 0],
            native: &self.native,
            body,
            ..MessageParts::default()
        }
    }

    fn fill_any<'a>(&'a mut self, message: &'a [u8], filter_value: &str) -> MessageParts<'a> {
        let opaque = MessageParts {
            properties: &[0, 0],
            body: message,
            ..MessageParts::default()
        };
        let (lead, mut parts) = convert(message, &mut self.sections).unwrap_or((0, opaque));
        self.native.clear();
        self.native.put_u8(STREAM);
        self.native.put_u16_le(lead);
        self.native.extend_from_slice(&message[..usize::from(lead)]);
        self.native.extend_from_slice(parts.native);
        parts.native = &self.native;
        if !filter_value.is_empty() {
            let properties = Properties::from_raw(parts.properties);
            self.headers.clear();
            if let Some(others) = properties.headers() {
                // `convert` has validated the table.
                let _ = others.copy_without(FILTER_VALUE, &mut self.headers);
            }
            put_short(FILTER_VALUE, &mut self.headers);
            put_bytes(b'S', filter_value.as_bytes(), &mut self.headers);
            self.properties = properties
                .edit()
                .headers(Table::from_raw(&self.headers))
                .finish();
            parts.properties = &self.properties;
        }
        parts
    }
}

/// The prefix and the content of a message that consists of one data section.
#[inline]
fn only_data(message: &[u8]) -> Option<(&[u8], &[u8])> {
    let (prefix, len) = match *message {
        [0, 0x53, 0x75, 0xa0, len, ..] => (5, u32::from(len)),
        [0, 0x53, 0x75, 0xb0, a, b, c, d, ..] => (8, u32::from_be_bytes([a, b, c, d])),
        _ => return None,
    };
    Some(message.split_at(prefix)).filter(|it| it.1.len() == len as usize)
}

/// Also returns the number of leading bytes that the parts omit.
#[inline]
fn convert<'a>(message: &'a [u8], buffers: &'a mut Buffers) -> Option<(u16, MessageParts<'a>)> {
    let sections = Sections::scan(message).ok()?;
    let kept = sections.encoded_annotations.len()
        + sections.bare_head.len()
        + sections.body_and_footer.len();
    let parts = buffers.fill(&sections).ok()?;
    Properties::from_raw(parts.properties).validate().ok()?;
    Some((u16::try_from(message.len() - kept).ok()?, parts))
}

/// The leading bytes and the native part of AMQP 1.0, if a stream client has published the message.
#[inline]
pub(super) fn split(native: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&[STREAM, low, high], rest) = native.split_first_chunk::<3>()? else {
        return None;
    };
    rest.split_at_checked(usize::from(u16::from_le_bytes([low, high])))
}

/// Appends a message for a stream client. Only the messages of other protocols are converted.
#[inline]
pub fn write_verbatim(parts: &MessageParts<'_>, out: &mut BytesMut) {
    let rest = match split(parts.native).map(|(lead, it)| (lead, NativePart::decode(it))) {
        Some((lead, Some(native))) if native.splits.is_empty() => {
            put(lead, out);
            put(native.annotations, out);
            put(native.bare_head, out);
            put(native.prefix, out);
            [parts.body, native.footer]
        }
        Some((lead, Some(native))) => {
            out.extend_from_slice(lead);
            out.extend_from_slice(native.annotations);
            deliver::write_bare(native, parts.body, out)
        }
        Some((_, None)) => [parts.body, &[]],
        None => return write_converted(parts, out),
    };
    for part in rest {
        put(part, out);
    }
}

/// Most parts are empty, and even an empty copy calls `memcpy`.
#[inline(always)]
fn put(part: &[u8], out: &mut BytesMut) {
    if !part.is_empty() {
        out.extend_from_slice(part);
    }
}

#[inline(never)]
fn write_converted(parts: &MessageParts<'_>, out: &mut BytesMut) {
    let properties = crate::message::visible(parts.properties);
    let parts = MessageParts {
        properties: &properties,
        ..*parts
    };
    for part in deliver::encode(&parts, History::default(), out) {
        out.extend_from_slice(part);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortcut_for_one_data_section_stores_the_same_parts() {
        let sections = b"\0\x53\x75\xb0\0\0\0\x02ab\0\x53\x75\xa0\x01c\0\x53\x75\xa0\0";
        let mut short = VerbatimBuffers::default();
        let mut general = VerbatimBuffers::default();
        for end in 0..=sections.len() {
            for message in (0..end).map(|start| &sections[start..end]) {
                let parts = short.fill(message, "");
                assert_eq!(parts, general.fill_any(message, ""));
                let mut out = BytesMut::new();
                write_verbatim(&parts, &mut out);
                assert_eq!(out, message);
            }
        }
    }

    #[test]
    fn stream_clients_get_the_published_bytes_and_other_protocols_get_the_body() {
        let annotated = b"\0\x53\x70\xc0\x02\x01\x41\0\x53\x72\xc1\x07\x02\xa3\x03x-a\x41\
            \0\x53\x75\xa0\x03abc";
        let messages: [&[u8]; 3] = [b"\0\x53\x75\xa0\x03abc", annotated, b"abc"];
        let mut buffers = VerbatimBuffers::default();
        for message in messages {
            let parts = buffers.fill(message, "eu");
            assert_eq!(parts.body, b"abc");
            let mut out = BytesMut::new();
            write_verbatim(&parts, &mut out);
            assert_eq!(out.split(), message);
            write_converted(&parts, &mut out);
            let sections = Sections::scan(&out).expect("valid");
            assert_eq!(sections.data, Some(&b"abc"[..]));
            assert!(sections.annotations.get("x-stream-filter-value").is_some());
        }
    }
}
