//! Appends the headers of a message's first death without decoding its other headers.
//!
//! This is the common case, and building a `FieldTable` for it costs about thirty allocations.

use bytes::BufMut;
use warren_protocol::Properties;

use super::{
    BCC, CC, FIRST_EXCHANGE, FIRST_QUEUE, FIRST_REASON, LAST_EXCHANGE, LAST_QUEUE, LAST_REASON,
};
use crate::message::{DEATHS, MessageParts};
use crate::shard::effect::DeadMessage;

/// The encoded headers of the dead letter, or `None` if existing headers have to be edited.
pub(super) fn headers(
    queue: &[u8],
    dead: &DeadMessage,
    parts: &MessageParts<'_>,
) -> Option<Vec<u8>> {
    let properties = Properties::from_raw(parts.properties);
    let existing = properties.headers().unwrap_or_default();
    let reason = dead.reason.name().as_bytes();
    let summary = [
        (FIRST_REASON, reason),
        (LAST_REASON, reason),
        (FIRST_QUEUE, queue),
        (LAST_QUEUE, queue),
        (FIRST_EXCHANGE, parts.exchange),
        (LAST_EXCHANGE, parts.exchange),
    ];
    for entry in existing.iter() {
        let (name, _) = entry.ok()?;
        let mut edited = summary.iter().map(|it| it.0).chain([DEATHS, CC, BCC]);
        if edited.any(|it| it.as_bytes() == name.as_bytes()) {
            return None;
        }
    }
    let mut out = Vec::with_capacity(existing.as_bytes().len() + 512);
    out.put_slice(existing.as_bytes());
    sized(field(&mut out, DEATHS), b'A', |out| {
        sized(out, b'F', |out| {
            number(field(out, "count"), b'l', 1);
            text(field(out, "reason"), reason);
            text(field(out, "queue"), queue);
            number(field(out, "time"), b'T', dead.time.0 / 1000);
            text(field(out, "exchange"), parts.exchange);
            sized(field(out, "routing-keys"), b'A', |out| {
                text(out, parts.routing_key);
            });
            if let Some(expiration) = properties.expiration() {
                text(field(out, "original-expiration"), expiration.as_bytes());
            }
        });
    });
    for (name, value) in summary {
        text(field(&mut out, name), value);
    }
    Some(out)
}

fn field<'a>(out: &'a mut Vec<u8>, name: &str) -> &'a mut Vec<u8> {
    out.push(name.len() as u8);
    out.put_slice(name.as_bytes());
    out
}

fn number(out: &mut Vec<u8>, tag: u8, value: u64) {
    out.push(tag);
    out.put_u64(value);
}

fn text(out: &mut Vec<u8>, value: &[u8]) {
    sized(out, b'S', |out| out.put_slice(value));
}

fn sized(out: &mut Vec<u8>, tag: u8, write: impl FnOnce(&mut Vec<u8>)) {
    out.put_slice(&[tag, 0, 0, 0, 0]);
    let start = out.len();
    write(out);
    let len = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&len.to_be_bytes());
}
