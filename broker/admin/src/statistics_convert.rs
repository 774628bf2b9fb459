//! Converts cluster, queue and connection statistics to gRPC messages.

use bytes::Bytes;
use warren_broker_core::definitions::QueueKind;
use warren_broker_core::endpoint::counters::Count;
use warren_broker_core::interchange::arguments_text;
use warren_broker_core::shard::command::MIGRATED_SINCE;
use warren_broker_core::topology::{Queue, Vhost};
use warren_runtime::broker::events;

use super::lists;
use warren_api::admin_v1 as proto;
use warren_runtime::broker::health::QueueProblems;
use warren_runtime::broker::statistics::history::{Figure, Series};
use warren_runtime::broker::statistics::report::{Channel, Connection};
use warren_runtime::broker::statistics::{NodeView, Subject, View};

const DELIVERIES: [Figure; 4] = [
    Figure::of(Count::Deliver),
    Figure::of(Count::DeliverNoAck),
    Figure::of(Count::Get),
    Figure::of(Count::GetNoAck),
];

/// `rate` returns the growth per second of a sum of counters.
fn rates(rate: impl Fn(&[Figure]) -> f64) -> proto::MessageRates {
    proto::MessageRates {
        publish: rate(&[Figure::of(Count::Publish)]),
        deliver: rate(&DELIVERIES),
        ack: rate(&[Figure::of(Count::Ack)]),
        redeliver: rate(&[Figure::of(Count::Redeliver)]),
    }
}

pub(super) fn overview(view: &View, cluster_name: String) -> proto::Overview {
    let names = || view.topology.vhosts().map(|it| &**it.name());
    let totals = view.totals(names());
    let rate = |figures: &[Figure]| {
        let of = |name| view.rate(Subject::Totals, Series::Vhost(name).key(), figures);
        names().fold(0.0, |sum, name| sum + of(name))
    };
    proto::Overview {
        cluster_name,
        nodes: view.nodes.iter().map(node).collect(),
        queues: view
            .topology
            .vhosts()
            .map(|it| it.queues().len() as u64)
            .sum(),
        ready: totals.ready,
        unacked: totals.unacked,
        connections: totals.connections,
        channels: totals.channels,
        consumers: totals.consumers,
        rates: Some(rates(rate)),
    }
}

fn node(node: &NodeView) -> proto::NodeUsage {
    let name = node.name.clone();
    let Some(summary) = &node.summary else {
        return proto::NodeUsage {
            name,
            ..Default::default()
        };
    };
    let process = &summary.process;
    let alarms = [
        ("memory", process.memory_alarm),
        ("disk", process.disk_alarm),
    ];
    proto::NodeUsage {
        name,
        reported: true,
        memory_used: process.memory_used,
        memory_limit: process.memory_limit,
        disk_free: process.disk_free,
        alarms: alarms
            .iter()
            .filter(|it| it.1)
            .map(|it| it.0.to_owned())
            .collect(),
        connections: summary.vhosts.iter().map(|it| it.connections).sum(),
        uptime_ms: process.uptime_millis,
    }
}

pub(super) fn queue_rates(view: &View, queue: &Queue) -> proto::MessageRates {
    let key = Series::Queue(queue.id()).key();
    rates(|figures| view.rate(Subject::Queues, key, figures))
}

pub(super) fn queue(
    view: &View,
    problems: &QueueProblems,
    vhost: &Vhost,
    queue: &Queue,
) -> proto::QueueStatus {
    let (levels, shard) = (view.levels(queue), queue.row.shard);
    let counts = levels.map(|it| proto::QueueCounts {
        ready: it.ready,
        unacked: it.unacked,
        consumers: it.consumers,
    });
    let name = |node: &NodeView| node.name.clone();
    let discards = view.discards(queue.id());
    let discards = discards
        .by_reason()
        .map(|(reason, messages)| proto::DiscardCount {
            reason: reason.name().to_owned(),
            messages,
        });
    proto::QueueStatus {
        problem: problems
            .most_urgent(view, queue)
            .map(|it| it.name().to_owned()),
        pause: view
            .topology
            .active_pause(queue.id(), events::now_millis())
            .map(|it| proto::QueuePause {
                user: it.user.clone(),
                reason: it.reason.clone(),
                since_ms: it.since_ms,
                until_ms: it.until_ms,
            }),
        discards: discards.collect(),
        discards_complete: view.has_all_discards(),
        vhost: vhost.name().to_string(),
        queue: Some(proto::Queue {
            counts,
            ..lists::queue(vhost, queue, None)
        }),
        bytes: levels.map_or(0, |it| it.bytes),
        leader: view.leader(shard).map(name).unwrap_or_default(),
        members: view.members(shard).map(name).collect(),
        online: view
            .members(shard)
            .filter(|it| it.is_running)
            .map(name)
            .collect(),
        rates: Some(queue_rates(view, queue)),
        memory: levels.map_or(0, |it| it.memory()),
        persistent: levels.map_or(0, |it| it.on_disk(it.messages())),
        pending_dead_letters: levels.map_or(0, |it| it.dead),
        id: Some(queue.id().0),
        stored: levels.map(|it| it.published),
        migrated: levels.map(|it| it.migrated).filter(|_| {
            queue.row.kind != QueueKind::Stream && view.topology.cluster_version() >= MIGRATED_SINCE
        }),
        has_capacity: levels.is_some_and(|it| it.has_capacity),
        unacked_bytes: levels.map_or(0, |it| it.unacked_bytes()),
        in_memory: shard.is_unlogged(),
        head_timestamp: levels.map(|it| it.head_timestamp).filter(|it| *it > 0),
        owner: queue.row.owner.as_ref().map(|it| it.session.0),
    }
}

/// The received and the sent bytes per second.
pub(super) fn byte_rates(view: &View, connection: &Connection) -> [f64; 2] {
    let key = Series::Connection(connection.id()).key();
    [Figure::RECEIVED_BYTES, Figure::SENT_BYTES]
        .map(|it| view.rate(Subject::Connections, key, &[it]))
}

pub(super) fn connection(view: &View, it: &Connection) -> Option<proto::ClientConnection> {
    let node = view.node(it.id().node())?;
    let [(peer_host, peer_port), (host, port)] = it.ends();
    let [receive_rate, send_rate] = byte_rates(view, it);
    Some(proto::ClientConnection {
        id: it.session,
        name: it.name.clone(),
        node: node.name.clone(),
        user: it.user.clone(),
        vhost: it.vhost.clone(),
        state: it.state.clone(),
        blocked_reason: it.blocked_reason.clone().unwrap_or_default(),
        peer_host: peer_host.to_owned(),
        peer_port: peer_port.into(),
        host: host.to_owned(),
        port: port.into(),
        protocol: it.protocol_name().to_owned(),
        protocol_details: arguments_text(&it.protocol_details()),
        mechanism: it.mechanism.clone(),
        client_properties: arguments_text(&it.client_properties()),
        client_name: String::from_utf8_lossy(it.user_provided_name().unwrap_or_default()).into(),
        connected_ms: it.connected_at,
        frame_max: it.frame_max,
        channel_max: it.channel_max,
        heartbeat_seconds: it.heartbeat,
        tls: it.tls.clone().map(|tls| proto::ConnectionTls {
            protocol: tls.protocol,
            cipher: tls.cipher,
            key_exchange: tls.key_exchange,
            subject: tls.subject,
            issuer: tls.issuer,
            validity: tls.validity,
        }),
        received_bytes: it.socket.received_bytes,
        sent_bytes: it.socket.sent_bytes,
        pending_bytes: it.socket.pending_bytes,
        reads: it.socket.reads,
        writes: it.socket.writes,
        receive_rate,
        send_rate,
        channels: it
            .channels
            .iter()
            .map(|one| channel(view, it, one))
            .collect(),
    })
}

fn channel(view: &View, connection: &Connection, it: &Channel) -> proto::ClientChannel {
    let key = Series::Channel(connection.id(), it.incarnation).key();
    let consumers = view
        .consumers_of(connection, it)
        .map(|it| proto::ClientConsumer {
            tag: it.consumer.tag.clone(),
            queue: Bytes::copy_from_slice(&it.queue.name),
            ack_required: !it.consumer.auto_ack,
            exclusive: it.consumer.exclusive,
            active: view.is_active(&it),
            priority: it.consumer.priority,
            prefetch: it.consumer.prefetch,
            unacked: it.consumer.unacked,
            progress: view.progress(&it).name().to_owned(),
            unsettled_seconds: it.unsettled_seconds(),
            arguments: arguments_text(&it.arguments()),
        });
    proto::ClientChannel {
        number: it.number,
        confirm: it.confirm,
        transactional: it.transactional,
        prefetch: it.prefetch,
        global_prefetch: it.global_prefetch,
        unacked: it.unacked,
        unconfirmed: it.unconfirmed,
        messages_uncommitted: it.messages_uncommitted,
        acks_uncommitted: it.acks_uncommitted,
        rates: Some(rates(|figures| {
            view.rate(Subject::Connections, key, figures)
        })),
        consumers: consumers.collect(),
    }
}
