//! Checks the permission for a delayed will again when it is published.
//!
//! A connection cancels its own will if its user loses the permission. A delayed will outlasts its
//! connection, so it names its user and its client in a header, which no subscriber receives.

use bytes::BytesMut;
use warren_protocol::{FieldValue, Properties};

use super::dead_letters::{headers, with_headers};
use crate::auth::access::{Access, AccessCache, Resource};
use crate::message::MessageParts;
use crate::shard::mqtt::Will;
use crate::topology::{Topology, Vhost};

/// Its value is an array, which no property of an MQTT client is converted to.
const AUTHOR: &str = "x-mqtt-will-author";

/// Encodes a will that is published `delay` seconds after the end of its connection.
/// `user` is the internal user whose permissions apply. Without one, the will is not checked again.
#[must_use]
pub fn encode(parts: &MessageParts<'_>, delay: u32, user: Option<&str>, client_id: &str) -> Will {
    let mut message = BytesMut::new();
    if let Some(user) = user.filter(|_| delay > 0) {
        let published = Properties::from_raw(parts.properties);
        let mut headers = headers(published);
        while headers.remove(AUTHOR).is_some() {}
        let author = [user, client_id].map(|it| FieldValue::LongStr(it.into()));
        let properties = &with_headers(published, &headers.with(AUTHOR, author.to_vec()));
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
        && let [user, client_id] = &author[..]
    {
        let mut access = AccessCache::new(user.as_str()?.into(), vhost.name().clone())
            .with_client_id(client_id.as_str().map(Into::into));
        let (write, exchange) = (Access::Write, parts.exchange);
        access
            .check(topology, write, Resource::Exchange(exchange))
            .ok()?;
        access
            .check_topic(topology, write, exchange, parts.routing_key)
            .ok()?;
        return Some(with_headers(published, &headers));
    }
    Some(parts.properties.to_vec())
}
