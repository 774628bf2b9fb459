//! A client of the `Statistics` service. Collects pages into lists and converts rows to JSON with
//! RabbitMQ's field names.

use serde_json::{Value, json};
use tonic::Status;

use super::client::{self, Connection};
use super::output::lossy;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::statistics_client::StatisticsClient;

/// The maximum number of connections that one request closes.
const CLOSED_AT_ONCE: usize = 1000;

pub(super) struct Statistics(StatisticsClient<Connection>);

/// A channel with the connection that it belongs to.
#[derive(Clone, Copy)]
pub(super) struct Channel<'a> {
    pub(super) connection: &'a proto::ClientConnection,
    pub(super) channel: &'a proto::ClientChannel,
}

/// A consumer with the channel that it belongs to.
#[derive(Clone, Copy)]
pub(super) struct Consumer<'a> {
    pub(super) of: Channel<'a>,
    pub(super) consumer: &'a proto::ClientConsumer,
}

impl Statistics {
    pub(super) fn new(connection: Connection) -> Self {
        Self(StatisticsClient::new(connection).max_decoding_message_size(client::ANSWER_BYTES_MAX))
    }

    pub(super) async fn overview(&mut self) -> Result<proto::Overview, Status> {
        let response = self.0.get_overview(proto::GetOverviewRequest {}).await?;
        Ok(response.into_inner())
    }

    pub(super) async fn queues(
        &mut self,
        request: proto::ListQueueStatusRequest,
    ) -> Result<Vec<proto::QueueStatus>, Status> {
        let mut pages = self.0.list_queue_status(request).await?.into_inner();
        let mut all = Vec::new();
        while let Some(page) = pages.message().await? {
            all.extend(page.queues);
        }
        Ok(all)
    }

    pub(super) async fn connections(
        &mut self,
        request: proto::ListConnectionsRequest,
    ) -> Result<Vec<proto::ClientConnection>, Status> {
        let mut pages = self.0.list_connections(request).await?.into_inner();
        let mut all = Vec::new();
        while let Some(page) = pages.message().await? {
            all.extend(page.connections);
        }
        Ok(all)
    }

    /// Returns the number of connections that still existed and were closed.
    pub(super) async fn close(
        &mut self,
        connections: &[proto::ClientConnection],
        reason: &str,
    ) -> Result<u64, Status> {
        let mut closed = 0;
        // An empty list is sent too, because the call fails if a node has not reported its
        // connections.
        let none = connections.is_empty().then_some(connections);
        for some in connections.chunks(CLOSED_AT_ONCE).chain(none) {
            let request = proto::CloseConnectionsRequest {
                ids: some.iter().map(|it| it.id).collect(),
                reason: reason.to_owned(),
            };
            closed += self.0.close_connections(request).await?.get_ref().closed;
        }
        Ok(closed)
    }
}

pub(super) fn channels(connections: &[proto::ClientConnection]) -> Vec<Channel<'_>> {
    let mut all = Vec::new();
    for connection in connections {
        all.extend(connection.channels.iter().map(|channel| Channel {
            connection,
            channel,
        }));
    }
    all
}

/// The consumers, sorted by vhost and queue. With `queue`, only those of that queue.
pub(super) fn consumers<'a>(channels: &[Channel<'a>], queue: Option<&str>) -> Vec<Consumer<'a>> {
    let mut all: Vec<Consumer<'a>> = Vec::new();
    for &of in channels {
        all.extend(
            of.channel
                .consumers
                .iter()
                .map(|consumer| Consumer { of, consumer }),
        );
    }
    all.retain(|it| queue.is_none_or(|name| it.consumer.queue == name));
    all.sort_by_key(|it| (&it.of.connection.vhost, &it.consumer.queue));
    all
}

/// Parses a JSON field of a gRPC message. Invalid JSON becomes null.
pub(super) fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

pub(super) fn rates_json(rates: Option<proto::MessageRates>) -> Value {
    let it = rates.unwrap_or_default();
    json!({ "publish": it.publish, "deliver": it.deliver, "ack": it.ack,
        "redeliver": it.redeliver })
}

/// The counts are null while the queue's leader does not respond.
pub(super) fn queue_json(status: &proto::QueueStatus) -> Value {
    let it = status.queue.clone().unwrap_or_default();
    let discards = status.discards.iter();
    let discards = discards.map(|it| (it.reason.clone(), Value::from(it.messages)));
    let discards: Value = discards.collect();
    json!({
        "vhost": status.vhost,
        "name": lossy(&it.name),
        "type": it.kind,
        "state": it.counts.map_or("down", |_| "running"),
        "problem": status.problem,
        "pause": status.pause.as_ref().map(|it| json!({
            "user": it.user,
            "reason": it.reason,
            "since_ms": it.since_ms,
            "until_ms": it.until_ms,
        })),
        "durable": it.durable,
        "auto_delete": it.auto_delete,
        "exclusive": it.exclusive,
        "arguments": parsed(&it.arguments),
        "policy": it.policy,
        "operator_policy": it.operator_policy,
        "messages": it.counts.map(|it| it.ready + it.unacked + status.pending_dead_letters),
        "messages_dlx": it.counts.map(|_| status.pending_dead_letters),
        "messages_ready": it.counts.map(|it| it.ready),
        "messages_unacknowledged": it.counts.map(|it| it.unacked),
        "message_bytes": it.counts.map(|_| status.bytes),
        "consumers": it.counts.map(|it| it.consumers),
        "leader": status.leader,
        "members": status.members,
        "online": status.online,
        "rates": rates_json(status.rates),
        "discards": discards,
        "discards_complete": status.discards_complete,
    })
}

pub(super) fn connection_json(it: &proto::ClientConnection) -> Value {
    let tls = it.tls.clone().unwrap_or_default();
    json!({
        "name": it.name,
        "user_provided_name": it.client_name,
        "node": it.node,
        "user": it.user,
        "vhost": it.vhost,
        "state": it.state,
        "blocked_reason": it.blocked_reason,
        "peer_host": it.peer_host,
        "peer_port": it.peer_port,
        "host": it.host,
        "port": it.port,
        "protocol": protocol(it),
        "auth_mechanism": it.mechanism,
        "client_properties": parsed(&it.client_properties),
        "connected_at": it.connected_ms,
        "frame_max": it.frame_max,
        "channel_max": it.channel_max,
        "timeout": it.heartbeat_seconds,
        "channels": it.channels.len(),
        "ssl": it.tls.is_some(),
        "ssl_protocol": tls.protocol,
        "ssl_cipher": tls.cipher,
        "ssl_key_exchange": tls.key_exchange,
        "peer_cert_subject": tls.subject,
        "peer_cert_issuer": tls.issuer,
        "peer_cert_validity": tls.validity,
        "recv_oct": it.received_bytes,
        "recv_cnt": it.reads,
        "send_oct": it.sent_bytes,
        "send_cnt": it.writes,
        "send_pend": it.pending_bytes,
        "rates": { "recv_oct": it.receive_rate, "send_oct": it.send_rate },
    })
}

/// Nodes before 0.4.0 report no protocol.
pub(super) fn protocol(connection: &proto::ClientConnection) -> &str {
    match connection.protocol.as_str() {
        "" => "AMQP 0-9-1",
        name => name,
    }
}

impl Channel<'_> {
    pub(super) fn name(&self) -> String {
        format!("{} ({})", self.connection.name, self.channel.number)
    }

    pub(super) fn json(&self) -> Value {
        let Self {
            connection,
            channel,
        } = self;
        json!({
            "name": self.name(),
            "connection": connection.name,
            "number": channel.number,
            "node": connection.node,
            "user": connection.user,
            "vhost": connection.vhost,
            "state": connection.state,
            "confirm": channel.confirm,
            "transactional": channel.transactional,
            "prefetch_count": channel.prefetch,
            "global_prefetch_count": channel.global_prefetch,
            "consumer_count": channel.consumers.len(),
            "messages_unacknowledged": channel.unacked,
            "messages_unconfirmed": channel.unconfirmed,
            "messages_uncommitted": channel.messages_uncommitted,
            "acks_uncommitted": channel.acks_uncommitted,
            "rates": rates_json(channel.rates),
        })
    }
}

impl Consumer<'_> {
    pub(super) fn json(&self) -> Value {
        let it = self.consumer;
        json!({
            "vhost": self.of.connection.vhost,
            "queue_name": lossy(&it.queue),
            "consumer_tag": lossy(&it.tag),
            "channel": self.of.name(),
            "user": self.of.connection.user,
            "ack_required": it.ack_required,
            "exclusive": it.exclusive,
            "active": it.active,
            "priority": it.priority,
            "prefetch_count": it.prefetch,
            "messages_unacknowledged": it.unacked,
            "client_name": self.of.connection.client_name,
            "progress": self.progress(),
            "unsettled_seconds": it.unsettled_seconds,
        })
    }

    /// A node before 0.4.0 sends no progress.
    pub(super) fn progress(&self) -> &str {
        match self.consumer.progress.as_str() {
            "" => "unknown",
            progress => progress,
        }
    }
}
