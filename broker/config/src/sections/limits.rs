//! The keys of optional limits on objects, connections, sockets and requests.

use warren_broker_model::definitions::{DefaultQuotas, Quota, Quotas};
use warren_broker_model::topology::object_limits::ObjectLimits;

use crate::keys::{Section, key, put};
use crate::units::Unit;
use crate::values::{boolean, integer_or_infinity};

/// `None` means unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Limits {
    vhosts: Option<usize>,
    queues: Option<usize>,
    exchanges: Option<usize>,
    pub channels: Option<usize>,
    /// A second limit in addition to `connection_max`.
    pub connections: Option<usize>,
    /// Replaces the detected amount of memory.
    pub total_memory_bytes: Option<u64>,
    pub http_body_bytes: Option<usize>,
    pub tcp: TcpOptions,
    pub quotas: DefaultQuotas,
}

/// Socket options of one protocol's listeners.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TcpOptions {
    pub backlog: Option<usize>,
    pub send_buffer_bytes: Option<usize>,
    pub receive_buffer_bytes: Option<usize>,
}

impl Limits {
    pub fn objects(&self) -> ObjectLimits {
        ObjectLimits {
            vhosts: self.vhosts,
            queues: self.queues,
            exchanges: self.exchanges,
        }
    }
}

pub(super) const SECTION: Section = Section {
    title: Some("Limits"),
    keys: &[
        key("vhost_max")
            .default("infinity")
            .about("The maximum number of vhosts. Set the same value on all nodes.")
            .sets(|c, v| put(limit(v), &mut c.limits.vhosts)),
        key("cluster_queue_limit")
            .default("infinity")
            .about("The maximum number of queues. Set the same value on all nodes.")
            .sets(|c, v| put(limit(v), &mut c.limits.queues)),
        key("cluster_exchange_limit")
            .default("infinity")
            .about(
                "The maximum number of exchanges, including the predeclared ones. Set the same \
                 value on all nodes.",
            )
            .sets(|c, v| put(limit(v), &mut c.limits.exchanges)),
        key("connection_max")
            .default("infinity")
            .about("The maximum number of connections per node. The open file limit also applies.")
            .sets(|c, v| put(integer_or_infinity(v, 0, 1 << 32), &mut c.connection_max)),
        key("ranch_connection_max")
            .default("infinity")
            .about("Works like `connection_max`. If both are set, the lower limit applies.")
            .sets(|c, v| put(limit(v), &mut c.limits.connections)),
        key("channel_max_per_node")
            .default("infinity")
            .about("The maximum number of channels per node.")
            .sets(|c, v| put(limit(v), &mut c.limits.channels)),
        key("warren.quotas.external_user.max_message_rate")
            .default("infinity")
            .about("Published messages per second of each external user.")
            .sets(|c, v| rate(v, Quota::Messages, &mut c.limits.quotas.external_user)),
        key("warren.quotas.external_user.max_byte_rate")
            .default("infinity")
            .unit(Unit::Bytes)
            .about("Published bytes per second of each external user.")
            .sets(|c, v| rate(v, Quota::Bytes, &mut c.limits.quotas.external_user)),
        key("warren.quotas.external_user.max_declaration_rate")
            .default("infinity")
            .about("Declarations per second of each external user.")
            .sets(|c, v| rate(v, Quota::Declarations, &mut c.limits.quotas.external_user)),
        key("warren.quotas.external_user.max_connection_rate")
            .default("infinity")
            .about("New connections per second of each external user.")
            .sets(|c, v| rate(v, Quota::Connections, &mut c.limits.quotas.external_user)),
        key("warren.quotas.connection.max_message_rate")
            .default("infinity")
            .about("Published messages per second of each connection.")
            .sets(|c, v| rate(v, Quota::Messages, &mut c.limits.quotas.connection)),
        key("warren.quotas.connection.max_byte_rate")
            .default("infinity")
            .unit(Unit::Bytes)
            .about("Published bytes per second of each connection.")
            .sets(|c, v| rate(v, Quota::Bytes, &mut c.limits.quotas.connection)),
        key("warren.quotas.connection.max_declaration_rate")
            .default("infinity")
            .about("Declarations per second of each connection.")
            .sets(|c, v| rate(v, Quota::Declarations, &mut c.limits.quotas.connection)),
        key("warren.quotas.connection.replaced_by_user")
            .default("false")
            .about("If a user has its own rate, that rate of each connection does not apply to it.")
            .sets(|c, v| put(boolean(v), &mut c.limits.quotas.is_replaced_by_user)),
        key("tcp_listen_options.backlog")
            .about("The accept backlog of AMQP listeners. Default: 4096.")
            .sets(|c, v| put(limit(v), &mut c.limits.tcp.backlog)),
        key("tcp_listen_options.sndbuf")
            .unit(Unit::Bytes)
            .about("The send buffer size of AMQP sockets. Default: automatic.")
            .sets(|c, v| put(limit(v), &mut c.limits.tcp.send_buffer_bytes)),
        key("tcp_listen_options.recbuf")
            .unit(Unit::Bytes)
            .about("The receive buffer size of AMQP sockets. Default: automatic.")
            .sets(|c, v| put(limit(v), &mut c.limits.tcp.receive_buffer_bytes)),
        key("management.http.max_body_size")
            .unit(Unit::Bytes)
            .about("Lowers the maximum size of a request body in the HTTP API.")
            .sets(|c, v| put(limit(v), &mut c.limits.http_body_bytes)),
    ],
};

fn rate(value: &toml::Value, quota: Quota, quotas: &mut Quotas) -> Result<(), String> {
    *quotas = quotas.with(quota, integer_or_infinity(value, 1, 1 << 50)?);
    Ok(())
}

pub(super) fn limit(value: &toml::Value) -> Result<Option<usize>, String> {
    let limit = integer_or_infinity::<u64>(value, 0, u64::MAX)?;
    // Socket options are 32-bit integers, and no other count comes near that.
    Ok(limit.map(|it| it.min(i32::MAX as u64) as usize))
}
