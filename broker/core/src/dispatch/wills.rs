//! Checks the permission for a delayed will again when it is published.
//!
//! A connection cancels its own will if its user loses the permission. A delayed will outlasts its
//! connection, so it names its user and its client in a header, which no subscriber receives. Only
//! the connection's node can ask a remote backend about its user, in a [`WillReview`].

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use warren_protocol::{FieldValue, Properties};

use super::dead_letters::{headers, with_headers};
use crate::auth::access::{Access, AccessCache, Resource};
use crate::auth::external::{Authorizer, Question};
use crate::message::MessageParts;
use crate::shard::mqtt::{MqttInput, Will};
use crate::topology::{Destination, Topology, Vhost};

/// Its value is an array, which no property of an MQTT client is converted to. It has the internal
/// user or no value, the client id, and the delay, for restores. Version 0.4.0 omitted the delay.
const AUTHOR: &str = "x-mqtt-will-author";
/// A review starts this long before its will is due, which covers a backend's default time limit.
const REVIEW_LEAD: Duration = Duration::from_secs(6);

/// The questions that a node must put to a backend shortly before a delayed will is due.
#[derive(Debug)]
pub struct WillReview {
    pub store: Destination,
    pub client_id: Arc<str>,
    /// The time from now until the will is due.
    pub delay: Duration,
    pub authorizer: Arc<dyn Authorizer>,
    pub questions: Vec<Question>,
    /// The request to send to the store if the backend denies any of the questions.
    pub cancel: MqttInput,
}

impl WillReview {
    /// The time to wait before the first question.
    #[must_use]
    pub fn pause(&self) -> Duration {
        self.delay.saturating_sub(REVIEW_LEAD).max(self.delay / 2)
    }
}

/// Encodes a will that is published `delay` seconds after the end of its connection.
/// `user` is the internal user whose permissions the store checks again.
#[must_use]
pub fn encode(
    parts: &MessageParts<'_>,
    delay: u32,
    (user, client_id): (Option<&str>, &str),
) -> Will {
    let mut message = BytesMut::new();
    if delay > 0 {
        let published = Properties::from_raw(parts.properties);
        let mut headers = headers(published);
        while headers.remove(AUTHOR).is_some() {}
        let text = |it: &str| FieldValue::LongStr(it.into());
        let delay = FieldValue::Long(delay.into());
        let author = vec![user.map_or(FieldValue::Void, text), text(client_id), delay];
        let properties = &with_headers(published, &headers.with(AUTHOR, author));
        MessageParts {
            properties,
            ..*parts
        }
        .encode(&mut message);
    } else {
        parts.encode(&mut message);
    }
    let message = message.freeze();
    Will { delay, message }
}

/// The client id and the delay in a delayed will. The delay is 0 if the will does not have it.
pub(super) fn client_and_delay(parts: &MessageParts<'_>) -> Option<(Vec<u8>, u32)> {
    let FieldValue::Array(author) =
        headers(Properties::from_raw(parts.properties)).remove(AUTHOR)?
    else {
        return None;
    };
    let delay = author.get(2).and_then(|it| it.as_i64()?.try_into().ok());
    Some((author.get(1)?.as_long_str()?.to_vec(), delay.unwrap_or(0)))
}

/// The properties with which a store publishes a message, or `None` for a forbidden will.
pub(super) fn authorize(
    topology: &Topology,
    vhost: &Vhost,
    parts: &MessageParts<'_>,
) -> Option<Vec<u8>> {
    let published = Properties::from_raw(parts.properties);
    let author = published.headers().map(|it| it.get(AUTHOR.as_bytes()));
    if matches!(author, Some(Ok(Some(_))))
        && let mut headers = headers(published)
        && let Some(FieldValue::Array(author)) = headers.remove(AUTHOR)
        && let [user, client_id, ..] = &author[..]
    {
        if let Some(user) = user.as_str() {
            let mut access = AccessCache::new(user.into(), vhost.name().clone())
                .with_client_id(client_id.as_str().map(Into::into));
            let (write, exchange) = (Access::Write, parts.exchange);
            access
                .check(topology, write, Resource::Exchange(exchange))
                .ok()?;
            access
                .check_topic(topology, write, exchange, parts.routing_key)
                .ok()?;
        }
        return Some(with_headers(published, &headers));
    }
    Some(parts.properties.to_vec())
}
