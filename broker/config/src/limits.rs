//! Optional limits on objects, memory, sockets and requests, with their keys.

use warren_broker_core::topology::object_limits::ObjectLimits;

use super::keys::{Key, put};
use super::values::{integer, size};

#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    pub objects: ObjectLimits,
    pub channels: Option<usize>,
    /// A second limit in addition to `connection_max`.
    pub connections: Option<usize>,
    /// Replaces the detected amount of memory.
    pub total_memory_bytes: Option<u64>,
    pub http_body_bytes: Option<usize>,
    pub tcp: TcpOptions,
}

/// Socket options of the AMQP listeners.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpOptions {
    pub backlog: Option<usize>,
    pub send_buffer_bytes: Option<usize>,
    pub receive_buffer_bytes: Option<usize>,
}

pub(super) const KEYS: &[Key] = &[
    Key {
        name: "vhost_max",
        set: |c, v| put(limit(v), &mut c.limits.objects.vhosts),
    },
    Key {
        name: "cluster_queue_limit",
        set: |c, v| put(limit(v), &mut c.limits.objects.queues),
    },
    Key {
        name: "cluster_exchange_limit",
        set: |c, v| put(limit(v), &mut c.limits.objects.exchanges),
    },
    Key {
        name: "channel_max_per_node",
        set: |c, v| put(limit(v), &mut c.limits.channels),
    },
    Key {
        name: "ranch_connection_max",
        set: |c, v| put(limit(v), &mut c.limits.connections),
    },
    Key {
        name: "management.http.max_body_size",
        set: |c, v| put(limit(v), &mut c.limits.http_body_bytes),
    },
    Key {
        name: "tcp_listen_options.backlog",
        set: |c, v| put(limit(v), &mut c.limits.tcp.backlog),
    },
    Key {
        name: "tcp_listen_options.sndbuf",
        set: |c, v| put(limit(v), &mut c.limits.tcp.send_buffer_bytes),
    },
    Key {
        name: "tcp_listen_options.recbuf",
        set: |c, v| put(limit(v), &mut c.limits.tcp.receive_buffer_bytes),
    },
    Key {
        name: "total_memory_available_override_value",
        set: |c, v| put(memory(v), &mut c.limits.total_memory_bytes),
    },
];

fn limit(value: &toml::Value) -> Result<Option<usize>, String> {
    match value.as_str() {
        Some("infinity") => Ok(None),
        // Socket options are 32-bit integers, and no other count comes near that.
        _ => integer(value, 0, u64::MAX).map(|it| Some(it.min(i32::MAX as u64) as usize)),
    }
}

fn memory(value: &toml::Value) -> Result<Option<u64>, String> {
    if value.as_str() == Some("undefined") {
        return Ok(None);
    }
    match size(value)? {
        0 => Err("the amount of memory must be greater than 0".to_owned()),
        bytes => Ok(Some(bytes)),
    }
}
