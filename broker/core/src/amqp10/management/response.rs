//! The status codes and bodies of management responses, with RabbitMQ's fields and types.

use bytes::{Bytes, BytesMut};
use sha2::{Digest as _, Sha256};
use warren_protocol::FieldTable;
use warren_protocol::amqp10::{Writer, descriptor};
use warren_protocol::percent::encode;

use super::table;
use crate::definitions::{Bind, DestinationKind, QueueRow};

pub(super) struct Response {
    status: u16,
    body: BytesMut,
}

pub(super) struct QueueInfo<'a> {
    pub(super) name: &'a [u8],
    pub(super) vhost: &'a str,
    /// A direct reply-to address has no row.
    pub(super) row: Option<&'a QueueRow>,
    pub(super) durable: bool,
    pub(super) messages: u64,
    pub(super) consumers: u32,
    /// The names of the queue's nodes, the preferred leader first.
    pub(super) replicas: Vec<String>,
}

impl Response {
    fn new(status: u16, body: impl FnOnce(&mut Writer<'_>)) -> Self {
        Self {
            status,
            body: Writer::collect(body),
        }
    }

    pub(super) fn done() -> Self {
        Self::new(204, |body| _ = body.null())
    }

    pub(super) fn error(status: u16, text: &str) -> Self {
        Self::new(status, |body| _ = body.string(text))
    }

    pub(super) fn removed(messages: u64) -> Self {
        Self::new(200, |body| {
            _ = body.map(|map| _ = map.string("message_count").ulong(messages));
        })
    }

    pub(super) fn queue(status: u16, info: &QueueInfo<'_>) -> Self {
        let row = info.row;
        let kind = row.map_or("rabbit_volatile_queue", |it| it.kind.name());
        let arguments = row.map(|it| it.arguments.clone().with("x-queue-type", kind));
        let fields = |map: &mut Writer<'_>| {
            map.string("name").string(info.name);
            map.string("vhost").string(info.vhost);
            map.string("type").string(kind);
            map.string("durable").bool(info.durable);
            map.string("auto_delete")
                .bool(row.is_none_or(|it| it.auto_delete));
            map.string("exclusive")
                .bool(row.is_none_or(|it| it.owner.is_some()));
            table::write(&arguments.unwrap_or_default(), map.string("arguments"));
            map.string("message_count").ulong(info.messages);
            map.string("consumer_count").uint(info.consumers);
            map.string("replicas").string_array(&info.replicas);
            if let Some(leader) = info.replicas.first() {
                map.string("leader").string(leader);
            }
        };
        Self::new(status, |body| _ = body.map(fields))
    }

    /// Lists the binding once for each table of arguments.
    pub(super) fn bindings<'a>(bind: &Bind, all: impl Iterator<Item = &'a FieldTable>) -> Self {
        let (field, parameter) = match bind.destination_kind {
            DestinationKind::Queue => ("destination_queue", "dstq"),
            DestinationKind::Exchange => ("destination_exchange", "dste"),
        };
        let [source, destination, key] =
            [&bind.source, &bind.destination, &bind.routing_key].map(|it| encode(it));
        let path = format!("/bindings/src={source};{parameter}={destination};key={key};args=");
        let items = |list: &mut Writer<'_>| {
            for arguments in all {
                list.map(|map| {
                    map.string("source").string(&bind.source);
                    map.string(field).string(&bind.destination);
                    map.string("binding_key").string(&bind.routing_key);
                    table::write(arguments, map.string("arguments"));
                    map.string("location")
                        .string(format!("{path}{}", fingerprint(arguments)));
                });
            }
        };
        Self::new(200, |body| _ = body.list(items))
    }

    /// The message that answers the request with this encoded id.
    pub(super) fn encode(&self, request_id: &[u8]) -> Bytes {
        let message = Writer::collect(|sections| {
            sections.composite(descriptor::PROPERTIES, |fields| {
                fields
                    .null()
                    .null()
                    .null()
                    .string(self.status.to_string())
                    .null()
                    .raw(request_id);
            });
            sections.described(descriptor::APPLICATION_PROPERTIES);
            sections.map(|map| _ = map.string("http:response").string("1.1"));
            sections.described(descriptor::AMQP_VALUE).raw(&self.body);
        });
        message.freeze()
    }
}

/// Identifies a binding's arguments in its path. It is empty if there are none.
pub(super) fn fingerprint(arguments: &FieldTable) -> String {
    if arguments.is_empty() {
        return String::new();
    }
    let hash = Sha256::digest(arguments.to_bytes());
    format!(
        "{:016x}",
        u64::from_be_bytes(hash.first_chunk().copied().unwrap_or_default())
    )
}
