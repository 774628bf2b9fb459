//! The first death of a message, which only appends headers (decision 0106).
//!
//! The new headers follow from the message and a few facts. A route logs these facts as its *short
//! head*, and the headers are written once, when the dead letter is sent.
//!
//! Layout of a short head, little endian: `OutgoingDeadLetter::SHORT_HEAD`, reason u8, seconds u64,
//! then the source queue, the target exchange and an optional routing key, each after its length
//! u32.

use bytes::{BufMut, Bytes};
use warren_cluster_core::read::Reader;
use warren_protocol::{Properties, Property};

use super::{
    BCC, CC, FIRST_EXCHANGE, FIRST_QUEUE, FIRST_REASON, HELD_IN, LAST_EXCHANGE, LAST_QUEUE,
    LAST_REASON,
};
use crate::message::{self, DEATHS, MessageParts};
use crate::shard::effect::{DeathReason, OutgoingDeadLetter};

/// The headers that dead-lettering replaces or removes.
const EDITED: [&str; 10] = [
    DEATHS,
    FIRST_REASON,
    FIRST_QUEUE,
    FIRST_EXCHANGE,
    LAST_REASON,
    LAST_QUEUE,
    LAST_EXCHANGE,
    CC,
    BCC,
    HELD_IN,
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FirstDeath<'a> {
    pub(super) reason: DeathReason,
    /// The time of the death, in seconds since 1970.
    pub(super) seconds: u64,
    /// The name of the source queue.
    pub(super) queue: &'a [u8],
    pub(super) exchange: &'a [u8],
    /// Replaces the message's own routing key.
    pub(super) routing_key: Option<&'a [u8]>,
}

/// Whether dead-lettering leaves all existing headers of the message unchanged.
pub(super) fn only_appends(message: &MessageParts<'_>) -> bool {
    let headers = Properties::from_raw(message.properties).headers();
    let is_edited = |name: &[u8]| EDITED.iter().any(|it| it.as_bytes() == name);
    let mut entries = headers.unwrap_or_default().iter();
    !message::hides_bcc(message.properties)
        && entries.all(|entry| entry.is_ok_and(|(name, _)| !is_edited(name.as_bytes())))
}

impl<'a> FirstDeath<'a> {
    pub(super) fn short_head(&self) -> Bytes {
        let names = || {
            [self.queue, self.exchange]
                .into_iter()
                .chain(self.routing_key)
        };
        let mut out = Vec::with_capacity(13 + names().map(|it| 4 + it.len()).sum::<usize>());
        out.put_slice(&OutgoingDeadLetter::SHORT_HEAD);
        out.put_u8(self.reason.code());
        out.put_u64_le(self.seconds);
        for name in names() {
            out.put_u32_le(name.len() as u32);
            out.put_slice(name);
        }
        out.into()
    }

    /// Returns `None` if the head is not a short one.
    pub(super) fn decode(head: &'a [u8]) -> Option<Self> {
        fn name<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
            let len = reader.u32().ok()?;
            reader.take(len as usize).ok()
        }
        let facts = head.strip_prefix(&OutgoingDeadLetter::SHORT_HEAD)?;
        let mut reader = Reader::new("short head", facts);
        Some(Self {
            reason: DeathReason::from_code(reader.u8().ok()?)?,
            seconds: reader.u64().ok()?,
            queue: name(&mut reader)?,
            exchange: name(&mut reader)?,
            routing_key: name(&mut reader),
        })
    }

    /// The dead letter of a message for which [`only_appends`] holds. Its properties replace the
    /// contents of `out`.
    pub(super) fn letter(
        &self,
        message: &MessageParts<'a>,
        out: &'a mut Vec<u8>,
    ) -> MessageParts<'a> {
        let old = Properties::from_raw(message.properties);
        let mut flags = 0;
        out.clear();
        out.put_u16(0);
        for property in Property::ALL {
            if property == Property::Headers {
                sized(out, |out| self.write_headers(message, out));
            } else if property != Property::Expiration
                && let Some(field) = old.raw_field(property)
            {
                out.put_slice(field);
            } else {
                continue;
            }
            flags |= property.flag();
        }
        out[..2].copy_from_slice(&flags.to_be_bytes());
        MessageParts {
            exchange: self.exchange,
            routing_key: self.routing_key.unwrap_or(message.routing_key),
            properties: out,
            ..*message
        }
    }

    fn write_headers(&self, message: &MessageParts<'_>, out: &mut Vec<u8>) {
        let properties = Properties::from_raw(message.properties);
        let reason = self.reason.name().as_bytes();
        out.put_slice(properties.headers().unwrap_or_default().as_bytes());
        tagged(field(out, DEATHS), b'A', |out| {
            tagged(out, b'F', |out| {
                number(field(out, "count"), b'l', 1);
                text(field(out, "reason"), reason);
                text(field(out, "queue"), self.queue);
                number(field(out, "time"), b'T', self.seconds);
                text(field(out, "exchange"), message.exchange);
                tagged(field(out, "routing-keys"), b'A', |out| {
                    text(out, message.routing_key);
                });
                if let Some(expiration) = properties.expiration() {
                    text(field(out, "original-expiration"), expiration.as_bytes());
                }
            });
        });
        text(field(out, FIRST_REASON), reason);
        text(field(out, LAST_REASON), reason);
        text(field(out, FIRST_QUEUE), self.queue);
        text(field(out, LAST_QUEUE), self.queue);
        text(field(out, FIRST_EXCHANGE), message.exchange);
        text(field(out, LAST_EXCHANGE), message.exchange);
    }
}

#[inline]
fn field<'a>(out: &'a mut Vec<u8>, name: &str) -> &'a mut Vec<u8> {
    out.push(name.len() as u8);
    out.extend_from_slice(name.as_bytes());
    out
}

fn number(out: &mut Vec<u8>, tag: u8, value: u64) {
    out.push(tag);
    out.extend_from_slice(&value.to_be_bytes());
}

fn text(out: &mut Vec<u8>, value: &[u8]) {
    out.push(b'S');
    out.extend_from_slice(&(value.len() as u32).to_be_bytes());
    out.extend_from_slice(value);
}

fn tagged(out: &mut Vec<u8>, tag: u8, write: impl FnOnce(&mut Vec<u8>)) {
    out.push(tag);
    sized(out, write);
}

fn sized(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend_from_slice(&[0; 4]);
    let start = out.len();
    write(out);
    let len = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&len.to_be_bytes());
}
