//! The keys of AMQP connections and channels.

use warren_broker_model::definitions::QueueKind;

use crate::keys::{Section, key, put, put_some};
use crate::units::Unit;
use crate::values::{boolean, integer, integer_or_infinity, one_of};

/// The handshake of AMQP connections.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Connections {
    pub heartbeat_secs: u16,
    pub frame_max: u32,
    pub(crate) initial_frame_max: Option<u32>,
    pub channel_max: u16,
    pub session_max: u16,
    pub link_max: u16,
    pub permits_address_v1: bool,
    /// In milliseconds.
    pub handshake_timeout: u64,
    /// In milliseconds.
    pub ssl_handshake_timeout: u64,
}

/// How AMQP channels consume and publish.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Channels {
    pub consumer_max_per_channel: Option<u32>,
    pub default_consumer_prefetch: u16,
    pub default_global_prefetch: u16,
    pub delivery_limit_counts_nack: bool,
    pub stuck_consumer_seconds: u64,
    pub worker_finish_seconds: u64,
    /// The default of the queue leader locator is `client-local` instead of `balanced`.
    pub queues_are_client_local: bool,
    /// An interceptor is enabled if it is `Some`. The value says whether it overwrites.
    pub timestamp_interceptor: Option<bool>,
    pub routing_node_interceptor: Option<bool>,
}

const QUEUE_KINDS: &[(&str, QueueKind)] = &[
    ("classic", QueueKind::Classic),
    ("quorum", QueueKind::Quorum),
    ("stream", QueueKind::Stream),
    ("rabbit_classic_queue", QueueKind::Classic),
    ("rabbit_quorum_queue", QueueKind::Quorum),
    ("rabbit_stream_queue", QueueKind::Stream),
];

pub(super) const SECTION: Section = Section {
    title: Some("Connections"),
    keys: &[
        key("heartbeat")
            .default("60s")
            .unit(Unit::Seconds)
            .about("The heartbeat timeout proposed to clients. 0 proposes no heartbeats.")
            .sets(|c, v| put(integer(v, 0, 65_535), &mut c.connections.heartbeat_secs)),
        key("handshake_timeout")
            .default("10s")
            .unit(Unit::Milliseconds)
            .about("The time limit for the AMQP handshake and login.")
            .sets(|c, v| {
                let timeout = integer(v, 1, 3_600_000);
                put(timeout, &mut c.connections.handshake_timeout)
            }),
        key("ssl_handshake_timeout")
            .default("5s")
            .unit(Unit::Milliseconds)
            .about("The time limit for the PROXY header and TLS handshake on messaging ports.")
            .sets(|c, v| {
                let timeout = integer(v, 1, 3_600_000);
                put(timeout, &mut c.connections.ssl_handshake_timeout)
            }),
        key("frame_max")
            .default("128KiB")
            .unit(Unit::Bytes)
            .about("The maximum AMQP frame size.")
            .sets(|c, v| {
                let bytes = integer(v, 4096, (1 << 31) - 1);
                put(bytes, &mut c.connections.frame_max)
            }),
        key("initial_frame_max")
            .unit(Unit::Bytes)
            .about(
                "The maximum AMQP 0-9-1 frame size during the login. Values from 8 KiB to 1 MiB \
                 apply. Default: 8 KiB, or 64 KiB with OAuth 2.",
            )
            .sets(|c, v| {
                let bytes = integer(v, 0, u32::MAX.into());
                put(bytes.map(Some), &mut c.connections.initial_frame_max)
            }),
        key("max_message_size")
            .default("16MiB")
            .unit(Unit::Bytes)
            .about("The maximum message size, up to 512 MiB.")
            .sets(|c, v| put(integer(v, 1, 512 << 20), &mut c.max_message_size)),
        key("channel_max")
            .default("2047")
            .about("The maximum number of channels per connection.")
            .sets(|c, v| put(integer(v, 1, 65_535), &mut c.connections.channel_max)),
        key("session_max_per_connection")
            .default("64")
            .about("The maximum number of sessions per AMQP 1.0 connection.")
            .sets(|c, v| put(integer(v, 1, 65_535), &mut c.connections.session_max)),
        key("link_max_per_session")
            .default("256")
            .about("The maximum number of links per AMQP 1.0 session.")
            .sets(|c, v| put(integer(v, 1, 65_535), &mut c.connections.link_max)),
        key("deprecated_features.permit.amqp_address_v1")
            .default("true")
            .about("Accept RabbitMQ's older AMQP 1.0 addresses, such as `/queue/NAME`.")
            .sets(|c, v| put(boolean(v), &mut c.connections.permits_address_v1)),
        key("consumer_max_per_channel")
            .default("infinity")
            .about("The maximum number of consumers per channel.")
            .sets(|c, v| {
                let limit = integer_or_infinity(v, 1, u32::MAX.into());
                put(limit, &mut c.channels.consumer_max_per_channel)
            }),
        key("consumer_timeout")
            .default("30m")
            .unit(Unit::Milliseconds)
            .about(
                "The acknowledgement timeout for consumers of quorum queues. 0 disables it. An \
                 argument or policy overrides it. The queue leader's value applies, so set the \
                 same value on all nodes.",
            )
            .sets(|c, v| put(integer(v, 0, (1 << 63) - 1), &mut c.consumer_timeout)),
        key("warren.stuck_consumer_seconds")
            .default("60s")
            .unit(Unit::Seconds)
            .about(
                "A consumer is reported as stuck if it settles nothing, reads nothing or gives no \
                 credit for this long. The value of the consumer's node applies.",
            )
            .sets(|c, v| {
                put(
                    integer(v, 1, 31_536_000),
                    &mut c.channels.stuck_consumer_seconds,
                )
            }),
        key("warren.worker_finish_seconds")
            .default("20s")
            .unit(Unit::Seconds)
            .about(
                "How long a drain waits for workers to acknowledge their messages of \
                 [ordered groups](groups.md#maintenance). A shutdown waits for at most three \
                 eighths of `warren.shutdown_timeout`.",
            )
            .sets(|c, v| put(integer(v, 0, 3600), &mut c.channels.worker_finish_seconds)),
        key("default_consumer_prefetch")
            .default("0")
            .about("The prefetch count per consumer if `basic.qos` is not used. 0 means no limit.")
            .sets(|c, v| put(prefetch(v), &mut c.channels.default_consumer_prefetch)),
        key("warren.default_global_prefetch")
            .default("0")
            .about("The prefetch count per channel if `basic.qos` is not used. 0 means no limit.")
            .sets(|c, v| put(prefetch(v), &mut c.channels.default_global_prefetch)),
        key("warren.delivery_limit_counts_nack")
            .default("false")
            .about(
                "Count `basic.nack` towards the delivery limit, as RabbitMQ did before 4.3. The \
                 policy key `delivery-limit-counts-nack` overrides it. Set the same value on all \
                 nodes.",
            )
            .sets(|c, v| put(boolean(v), &mut c.channels.delivery_limit_counts_nack)),
        key("message_interceptors.incoming.set_header_timestamp.overwrite")
            .about(
                "If set, published messages get the `timestamp` property and the \
                 `timestamp_in_ms` header. `false` keeps the values that a publisher has set.",
            )
            .sets(|c, v| put_some(boolean(v), &mut c.channels.timestamp_interceptor)),
        key("message_interceptors.incoming.set_header_routing_node.overwrite")
            .about(
                "If set, published messages get the `x-routed-by` header with the name of the \
                 node. `false` keeps the value that a publisher has set.",
            )
            .sets(|c, v| put_some(boolean(v), &mut c.channels.routing_node_interceptor)),
        key("default_queue_type")
            .default("classic")
            .about(
                "`classic`, `quorum` or `stream`: the type of a durable queue that is declared \
                 without one, unless its vhost has a default. All types are replicated. Set the \
                 same value on all nodes.",
            )
            .sets(|c, v| put(one_of(v, QUEUE_KINDS), &mut c.default_queue_kind)),
    ],
};

fn prefetch(value: &toml::Value) -> Result<u16, String> {
    integer(value, 0, 65_535)
}
