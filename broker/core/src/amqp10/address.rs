//! Parses both versions of RabbitMQ's address format.

use std::borrow::Cow;

use warren_protocol::amqp10::address::{EXCHANGES, QUEUES};
use warren_protocol::client::percent_decode;

use crate::definitions::limits::NAME_BYTES_MAX;

pub(super) const MANAGEMENT: &str = "/management";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Address<'a> {
    Queue(Cow<'a, str>),
    /// A queue that is declared if it is missing. Only version 1 has this form.
    DeclaredQueue(Cow<'a, str>),
    /// An exchange and a routing key. Without a key, each message's subject is used.
    Exchange(Cow<'a, str>, Option<Cow<'a, str>>),
}

impl<'a> Address<'a> {
    pub(super) fn parse_v2(text: &'a str) -> Option<Self> {
        if let Some(queue) = text.strip_prefix(QUEUES) {
            return decode(queue).filter(|it| !it.is_empty()).map(Self::Queue);
        }
        let rest = text.strip_prefix(EXCHANGES)?;
        let (exchange, key) = rest.split_once('/').unwrap_or((rest, ""));
        let exchange = decode(exchange).filter(|it| !it.is_empty() && it != "amq.default")?;
        Some(Self::Exchange(exchange, Some(decode(key)?)))
    }

    pub(super) fn parse_v1(text: &'a str) -> Option<Self> {
        let key = |text: &str| fitting(text.replace("%2F", "/").into());
        let name = |text: &str| key(text).filter(|it| !it.is_empty());
        Some(match Vec::from_iter(text.splitn(5, '/'))[..] {
            ["", "queue"] => Self::Exchange("".into(), None),
            ["", "queue", queue] => Self::DeclaredQueue(name(queue)?),
            ["", "amq", "queue", queue] => Self::Queue(name(queue)?),
            ["", "topic", topic] => Self::Exchange("amq.topic".into(), Some(key(topic)?)),
            ["", "exchange", exchange] => Self::Exchange(key(exchange)?, None),
            ["", "exchange", exchange, text] => Self::Exchange(key(exchange)?, Some(key(text)?)),
            ["", ..] => return None,
            _ => Self::DeclaredQueue(name(text)?),
        })
    }
}

fn fitting(name: Cow<'_, str>) -> Option<Cow<'_, str>> {
    (name.len() <= NAME_BYTES_MAX).then_some(name)
}

/// Decodes a path segment that is a name or a routing key.
pub(super) fn decode(segment: &str) -> Option<Cow<'_, str>> {
    if segment.contains('/') {
        return None;
    }
    fitting(match segment.contains('%') {
        true => percent_decode(segment).ok()?.into(),
        false => segment.into(),
    })
}
