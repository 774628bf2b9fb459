//! The firehose tracer: copies published and delivered messages to `amq.rabbitmq.trace`.
//!
//! Invariant: no confirm and no delivery waits for a copy, and copies are not traced again.

use warren_cluster_core::batch::Batch;
use warren_protocol::{FieldTable, FieldValue, Properties};

use super::Endpoint;
use super::context::StepContext;
use crate::discards::Discard;
use crate::dispatch::work::Item;
use crate::event_exchange::{UNAWAITED_BATCH, receivers, text};
use crate::ids::QueueId;
use crate::message::{self, MessageParts};
use crate::shard::command::encode_enqueue;
use crate::shard::effect::Delivered;
use crate::topology::Destination;

const DELIVER: &[u8] = b"deliver.";
const TRACE: &[u8] = b"amq.rabbitmq.trace";

impl Endpoint {
    /// Traces a message that was routed to these queues, if the vhost is traced.
    #[cold]
    pub(super) fn trace_publish(
        &mut self,
        channel: u16,
        parts: &MessageParts<'_>,
        found: &[Destination],
        cx: &mut StepContext<'_, '_>,
    ) {
        let topology = cx.env.topology;
        if topology
            .vhost(self.vhost_name())
            .is_none_or(|it| !it.is_traced())
        {
            return;
        }
        let queues = found.iter().filter_map(|to| topology.queue(to.queue));
        let queues: Vec<_> = queues.map(|queue| text(&queue.name)).collect();
        let headers = self.headers(channel, parts, cx);
        let headers = headers.with("routed_queues", queues);
        let key = [b"publish.", parts.exchange].concat();
        self.trace(&key, &headers, parts.body, cx);
    }

    /// Traces deliveries from a queue.
    pub(crate) fn trace_deliveries(
        &mut self,
        channel: u16,
        queue: QueueId,
        messages: &[Delivered],
        cx: &mut StepContext<'_, '_>,
    ) {
        let topology = cx.env.topology;
        let Some(queue) = topology.queue(queue) else {
            return;
        };
        let vhost = topology.vhost(&queue.vhost);
        if vhost.is_none_or(|vhost| !vhost.is_traced()) {
            return;
        }
        let key = [DELIVER, &*queue.name].concat();
        for delivered in messages {
            let parts = MessageParts::decode(&delivered.message);
            let Some(parts) = parts.filter(|parts| parts.exchange != TRACE) else {
                continue;
            };
            let headers = self.headers(channel, &parts, cx);
            let headers = headers.with("redelivered", i32::from(delivered.redelivered));
            self.trace(&key, &headers, parts.body, cx);
        }
    }

    fn headers(
        &self,
        channel: u16,
        parts: &MessageParts<'_>,
        cx: &StepContext<'_, '_>,
    ) -> FieldTable {
        let user = &*self.principal.user;
        FieldTable::new()
            .with("exchange_name", text(parts.exchange))
            .with("routing_keys", vec![text(parts.routing_key)])
            .with(
                "properties",
                properties(Properties::from_raw(&message::visible(parts.properties))),
            )
            .with("node", cx.env.home.node.0.to_string())
            .with("vhost", self.vhost_name())
            .with("connection", self.peer.address.to_string())
            .with("channel", i32::from(channel))
            .with("user", user)
    }

    fn trace(
        &mut self,
        key: &[u8],
        headers: &FieldTable,
        body: &[u8],
        cx: &mut StepContext<'_, '_>,
    ) {
        let vhost = cx.env.topology.vhost(self.vhost_name());
        let Some((vhost, exchange)) = vhost.and_then(|it| Some((it, it.exchange(TRACE)?))) else {
            return;
        };
        let properties = Properties::EMPTY.edit().headers_from(headers).finish();
        let parts = MessageParts {
            exchange: TRACE,
            routing_key: key,
            properties: &properties,
            native: &[],
            body,
        };
        for to in receivers(vhost, exchange, &parts, self.random.next_u64()) {
            let write = |out: &mut _| encode_enqueue(out, &[to.queue], None, &parts);
            if !key.starts_with(DELIVER) {
                self.publisher.push_copy(to.shard, cx.work, write);
            } else if self.flow.alarm.is_some() {
                self.counters().discards[Discard::CopyFailed] += 1;
            } else {
                // A copy that waits for disk space must not use the consumer's publish credit,
                // because its acknowledgements would no longer be read.
                let mut batch = Batch::new(0);
                batch.push(write);
                cx.work.items.push(Item::Propose {
                    shard: to.shard,
                    batch,
                    number: UNAWAITED_BATCH,
                });
            }
        }
    }
}

/// Converts the properties to a table, keyed by their names.
fn properties(properties: Properties<'_>) -> FieldTable {
    let number = |number: Option<u8>| number.map(|it| FieldValue::from(i32::from(it)));
    let texts = [
        ("content_type", properties.content_type()),
        ("content_encoding", properties.content_encoding()),
        ("correlation_id", properties.correlation_id()),
        ("reply_to", properties.reply_to()),
        ("expiration", properties.expiration()),
        ("message_id", properties.message_id()),
        ("type", properties.message_type()),
        ("user_id", properties.user_id()),
        ("app_id", properties.app_id()),
        ("cluster_id", properties.cluster_id()),
    ];
    let texts = texts.map(|(name, value)| (name, value.map(|value| text(value.as_bytes()))));
    let headers = properties.headers();
    let headers = headers.and_then(|headers| headers.to_field_table().ok());
    let others = [
        ("headers", headers.map(FieldValue::Table)),
        ("delivery_mode", number(properties.delivery_mode())),
        ("priority", number(properties.priority())),
        (
            "timestamp",
            properties.timestamp().map(FieldValue::Timestamp),
        ),
    ];
    let all = texts.into_iter().chain(others);
    let some = all.filter_map(|(name, value)| Some((name, value?)));
    some.fold(FieldTable::new(), |table, (name, value)| {
        table.with(name, value)
    })
}
