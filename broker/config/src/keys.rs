//! The table of all configuration keys and their setters.

use super::values::{
    MemoryLimit, address, boolean, fraction, hashing, integer, list, listeners, name, path,
    path_prefix, queue_kind, size, text,
};
use super::{Config, browser, limits, logging, otlp, s3, tls};

type Set = fn(&mut Config, &toml::Value) -> Result<(), String>;

/// A key and what it changes.
pub(super) struct Key {
    pub(super) name: &'static str,
    pub(super) set: Set,
}

impl Key {
    pub(super) fn set(&self, config: &mut Config, value: &toml::Value) -> Result<(), String> {
        config.secret_files.remove(self.name);
        (self.set)(config, value)
    }
}

/// `listeners.tcp.default` is `WARREN_LISTENERS_TCP_DEFAULT`.
fn variable(name: &str) -> String {
    let name = name.strip_prefix("warren.").unwrap_or(name);
    format!("WARREN_{}", name.replace('.', "_").to_ascii_uppercase())
}

/// Variables that other parts of Warren read themselves.
pub(super) const IGNORED_VARIABLES: &[&str] = &[
    "WARREN_CONFIG",
    super::container::DEFAULTS,
    "WARREN_BIN",
    "WARREN_SERVER",
    "WARREN_PASSWORD",
    "WARREN_PASSWORD_FILE",
    "WARREN_LOG",
    "WARREN_FROM",
    "WARREN_FROM_AMQP",
    "WARREN_FROM_USER",
    "WARREN_FROM_PASSWORD",
    "WARREN_FROM_PASSWORD_FILE",
];

/// Keys for which a variable without a value says something. Any other such variable is what a
/// compose file makes of one that is not set, and counts as that.
pub(super) const MAY_BE_EMPTY: &[&str] = &[
    "default_permissions.configure",
    "default_permissions.write",
    "default_permissions.read",
    "loopback_users",
];

/// RabbitMQ's queue leader locators, and whether each means the declaring node.
const LEADER_LOCATORS: &[(&str, bool)] = &[
    ("balanced", false),
    ("client-local", true),
    ("least-leaders", false),
    ("min-masters", false),
    ("random", false),
];

/// Keys that had another name, which goes on to count: the old and the present one.
const RENAMED: &[(&str, &str)] = &[
    ("log.young_bytes", "log.recent_bytes"),
    ("queue_master_locator", "queue_leader_locator"),
    ("management.load_definitions", "load_definitions"),
    ("definitions.local.path", "load_definitions"),
];

pub(super) fn put<T>(value: Result<T, String>, field: &mut T) -> Result<(), String> {
    *field = value?;
    Ok(())
}

/// Those with a row of their own in the manual.
pub(super) fn listed() -> impl Iterator<Item = &'static Key> {
    [
        KEYS,
        super::amqp_client::KEYS,
        super::backup::KEYS,
        browser::KEYS,
        super::formation::KEYS,
        limits::KEYS,
        logging::KEYS,
        otlp::KEYS,
        s3::KEYS,
        tls::AMQP_KEYS,
        tls::LOGIN_KEYS,
    ]
    .into_iter()
    .flatten()
}

fn all() -> impl Iterator<Item = &'static Key> {
    listed().chain(tls::HTTP_KEYS.into_iter().flatten())
}

const KEYS: &[Key] = &[
    Key {
        name: "warren.node_name",
        set: |c, v| put(name(v), &mut c.node_name),
    },
    Key {
        name: "warren.data_dir",
        set: |c, v| put(text(v).map(Into::into), &mut c.data_dir),
    },
    Key {
        name: "warren.pid_file",
        set: |c, v| put(path(v), &mut c.pid_file),
    },
    Key {
        name: "listeners.tcp.default",
        set: |c, v| put(listeners(v, c.amqp_interface()), &mut c.amqp),
    },
    Key {
        name: "listeners.tcp",
        set: |c, v| put(listeners(v, c.amqp_interface()), &mut c.amqp),
    },
    Key {
        name: "listeners.ssl.default",
        set: |c, v| put(listeners(v, c.amqp_interface()), &mut c.amqps),
    },
    Key {
        name: "listeners.ssl",
        set: |c, v| put(listeners(v, c.amqp_interface()), &mut c.amqps),
    },
    Key {
        name: "management.ssl.port",
        set: |c, v| put(port(v), &mut c.https.port),
    },
    Key {
        name: "management.ssl.ip",
        set: |c, v| put(ip(v).map(Some), &mut c.https.ip),
    },
    Key {
        name: "prometheus.ssl.port",
        set: |c, v| put(port(v), &mut c.metrics_https.port),
    },
    Key {
        name: "prometheus.ssl.ip",
        set: |c, v| put(ip(v).map(Some), &mut c.metrics_https.ip),
    },
    Key {
        name: "proxy_protocol",
        set: |c, v| put(boolean(v), &mut c.proxy_protocol),
    },
    Key {
        name: "ssl_handshake_timeout",
        set: |c, v| put(integer(v, 1, 3_600_000), &mut c.ssl_handshake_timeout),
    },
    Key {
        name: "warren.listeners.tcp",
        set: |c, v| {
            let fallback = (c.interface, 0).into();
            c.amqp = list(v)?
                .into_iter()
                .map(|item| address(&toml::Value::String(item), fallback))
                .collect::<Result<_, _>>()?;
            if c.amqp.is_empty() {
                Err("the list is empty".into())
            } else {
                Ok(())
            }
        },
    },
    Key {
        name: "management.tcp.port",
        set: |c, v| put(address(v, c.http), &mut c.http),
    },
    Key {
        name: "management.tcp.ip",
        set: |c, v| ip(v).map(|ip| c.http.set_ip(ip)),
    },
    Key {
        name: "management.path_prefix",
        set: |c, v| put(path_prefix(v), &mut c.path_prefix),
    },
    Key {
        name: "warren.management.trusted_proxies",
        set: |c, v| put(super::values::networks(v), &mut c.trusted_proxies),
    },
    Key {
        name: "management.cors.allow_origins",
        set: |c, v| put(list(v), &mut c.cors.origins),
    },
    Key {
        name: "management.cors.max_age",
        set: |c, v| put(integer(v, 0, 31_536_000), &mut c.cors.max_age),
    },
    Key {
        name: "prometheus.return_per_object_metrics",
        set: |c, v| put(boolean(v), &mut c.prometheus.per_object),
    },
    Key {
        name: "prometheus.tcp.port",
        set: |c, v| put(address(v, c.metrics), &mut c.metrics),
    },
    Key {
        name: "prometheus.tcp.ip",
        set: |c, v| ip(v).map(|ip| c.metrics.set_ip(ip)),
    },
    Key {
        name: "warren.cluster_addr",
        set: |c, v| put(address(v, c.cluster), &mut c.cluster),
    },
    Key {
        name: "distribution.listener.interface",
        set: |c, v| ip(v).map(|ip| c.cluster.set_ip(ip)),
    },
    Key {
        name: "distribution.listener.port_range.min",
        set: |c, v| clamp_cluster_port(c, v, u16::max),
    },
    Key {
        name: "distribution.listener.port_range.max",
        set: |c, v| clamp_cluster_port(c, v, u16::min),
    },
    Key {
        name: "prometheus.path",
        set: |c, v| put(path_prefix(v), &mut c.prometheus.path),
    },
    Key {
        name: "warren.advertise",
        set: |c, v| put(text(v).map(Some), &mut c.advertise),
    },
    Key {
        name: "warren.zone",
        set: |c, v| put(text(v), &mut c.zone),
    },
    Key {
        name: "warren.kubernetes.node_name",
        set: |c, v| put(name(v).map(Some), &mut c.kubernetes.node_name),
    },
    Key {
        name: "warren.kubernetes.service_account_dir",
        set: |c, v| put(path(v), &mut c.kubernetes.service_account_dir),
    },
    Key {
        name: "warren.join",
        set: |c, v| put(list(v), &mut c.join),
    },
    Key {
        name: "warren.join_token",
        set: |c, v| put(text(v).map(Some), &mut c.join_token),
    },
    Key {
        name: "warren.join_token_file",
        set: |c, v| put(text(v).map(|it| Some(it.into())), &mut c.join_token_file),
    },
    Key {
        name: "warren.bootstrap_token_file",
        set: |c, v| {
            put(
                text(v).map(|it| Some(it.into())),
                &mut c.bootstrap_token_file,
            )
        },
    },
    Key {
        name: "warren.bootstrap_expect",
        set: |c, v| {
            put(
                integer(v, 1, 65535).map(|n| Some(n as u16)),
                &mut c.bootstrap_expect,
            )
        },
    },
    Key {
        name: "warren.await_join",
        set: |c, v| put(boolean(v), &mut c.await_join),
    },
    Key {
        name: "warren.new_cluster",
        set: |c, v| put(boolean(v), &mut c.formation.new_cluster),
    },
    Key {
        name: "load_definitions",
        set: |c, v| put(text(v).map(|it| Some(it.into())), &mut c.definitions.path),
    },
    Key {
        name: "definitions.skip_if_unchanged",
        set: |c, v| put(boolean(v), &mut c.definitions.skip_if_unchanged),
    },
    Key {
        name: "warren.definitions.watch",
        set: |c, v| put(boolean(v), &mut c.definitions.watch),
    },
    Key {
        name: "default_user",
        set: |c, v| put(text(v).map(Some), &mut c.default_user),
    },
    Key {
        name: "default_pass",
        set: |c, v| put(text(v).map(Some), &mut c.default_pass),
    },
    Key {
        name: "default_vhost",
        set: |c, v| put(text(v), &mut c.defaults.vhost),
    },
    Key {
        name: "default_user_tags",
        set: |c, v| match v {
            toml::Value::Table(tags) => tags.iter().try_for_each(|(name, v)| tag(c, name, v)),
            _ => put(list(v), &mut c.defaults.user_tags),
        },
    },
    Key {
        name: "default_user_tags.administrator",
        set: |c, v| tag(c, "administrator", v),
    },
    Key {
        name: "default_user_tags.management",
        set: |c, v| tag(c, "management", v),
    },
    Key {
        name: "default_user_tags.monitoring",
        set: |c, v| tag(c, "monitoring", v),
    },
    Key {
        name: "default_user_tags.policymaker",
        set: |c, v| tag(c, "policymaker", v),
    },
    Key {
        name: "default_user_tags.impersonator",
        set: |c, v| tag(c, "impersonator", v),
    },
    Key {
        name: "default_permissions.configure",
        set: |c, v| put(text(v), &mut c.defaults.permissions[0]),
    },
    Key {
        name: "default_permissions.write",
        set: |c, v| put(text(v), &mut c.defaults.permissions[1]),
    },
    Key {
        name: "default_permissions.read",
        set: |c, v| put(text(v), &mut c.defaults.permissions[2]),
    },
    Key {
        name: "loopback_users",
        set: |c, v| {
            // `loopback_users.NAME = false`: each speaks for itself alone.
            if let toml::Value::Table(users) = v {
                for (user, is_bound) in users {
                    c.loopback_users.retain(|known| known != user);
                    if boolean(is_bound)? {
                        c.loopback_users.push(user.clone());
                    }
                }
                return Ok(());
            }
            c.loopback_users = list(v)?;
            // RabbitMQ's way to say that nobody is bound to loopback.
            c.loopback_users.retain(|user| user != "none");
            Ok(())
        },
    },
    Key {
        name: "password_hashing_module",
        set: |c, v| put(hashing(v), &mut c.password_hashing),
    },
    Key {
        name: "default_queue_type",
        set: |c, v| put(queue_kind(v), &mut c.default_queue_kind),
    },
    Key {
        name: "heartbeat",
        set: |c, v| {
            put(
                integer(v, 0, u64::from(u16::MAX)).map(|n| n as u16),
                &mut c.connections.heartbeat_secs,
            )
        },
    },
    Key {
        name: "frame_max",
        set: |c, v| {
            put(
                integer(v, 4096, (1 << 31) - 1).map(|n| n as u32),
                &mut c.connections.frame_max,
            )
        },
    },
    Key {
        name: "channel_max",
        set: |c, v| {
            put(
                integer(v, 1, 65535).map(|n| n as u16),
                &mut c.connections.channel_max,
            )
        },
    },
    Key {
        name: "connection_max",
        set: |c, v| {
            c.connection_max = match v.as_str() {
                Some("infinity") => None,
                _ => Some(integer(v, 0, 1 << 32)? as usize),
            };
            Ok(())
        },
    },
    Key {
        name: "max_message_size",
        set: |c, v| {
            let bytes = size(v)?;
            if bytes == 0 || bytes > 536_870_912 {
                return Err(format!("{bytes} is not between 1 and 536870912"));
            }
            c.max_message_size = bytes;
            Ok(())
        },
    },
    Key {
        name: "consumer_max_per_channel",
        set: |c, v| {
            c.channels.consumer_max_per_channel = match v.as_str() {
                Some("infinity") => None,
                _ => Some(integer(v, 1, u64::from(u32::MAX))? as u32),
            };
            Ok(())
        },
    },
    Key {
        name: "consumer_timeout",
        set: |c, v| {
            put(
                integer(v, 0, i64::MAX.unsigned_abs()),
                &mut c.consumer_timeout,
            )
        },
    },
    Key {
        name: "default_consumer_prefetch",
        set: |c, v| {
            put(
                integer(v, 0, 65_535).map(|n| n as u16),
                &mut c.channels.default_consumer_prefetch,
            )
        },
    },
    Key {
        name: "warren.default_global_prefetch",
        set: |c, v| {
            put(
                integer(v, 0, 65_535).map(|n| n as u16),
                &mut c.channels.default_global_prefetch,
            )
        },
    },
    Key {
        name: "warren.delivery_limit_counts_nack",
        set: |c, v| put(boolean(v), &mut c.channels.delivery_limit_counts_nack),
    },
    Key {
        name: "message_interceptors.incoming.set_header_timestamp.overwrite",
        set: |c, v| put(boolean(v).map(Some), &mut c.channels.timestamp_interceptor),
    },
    Key {
        name: "message_interceptors.incoming.set_header_routing_node.overwrite",
        set: |c, v| {
            put(
                boolean(v).map(Some),
                &mut c.channels.routing_node_interceptor,
            )
        },
    },
    Key {
        name: "handshake_timeout",
        set: |c, v| {
            put(
                integer(v, 1, 3_600_000),
                &mut c.connections.handshake_timeout,
            )
        },
    },
    Key {
        name: "cluster_name",
        set: |c, v| put(name(v).map(Some), &mut c.cluster_name),
    },
    Key {
        name: "warren.io_threads",
        set: |c, v| {
            put(
                integer(v, 1, 1024).map(|n| Some(n as usize)),
                &mut c.io_threads,
            )
        },
    },
    Key {
        name: "vm_memory_high_watermark.relative",
        set: |c, v| {
            put(
                fraction(v, 1.0).map(MemoryLimit::Relative),
                &mut c.memory_high_watermark,
            )
        },
    },
    Key {
        name: "vm_memory_high_watermark.absolute",
        set: |c, v| {
            put(
                size(v).map(MemoryLimit::Absolute),
                &mut c.memory_high_watermark,
            )
        },
    },
    Key {
        name: "disk_free_limit.absolute",
        set: |c, v| {
            (c.disk_free_limit, c.disk_free_relative) = (size(v)?, None);
            Ok(())
        },
    },
    Key {
        name: "disk_free_limit.relative",
        set: |c, v| put(fraction(v, 1000.0).map(Some), &mut c.disk_free_relative),
    },
    Key {
        name: "warren.cluster.fence_after",
        // Longer than any leader can act on its own.
        set: |c, v| put(integer(v, 3_000, 86_400_000), &mut c.fence_after),
    },
    Key {
        name: "warren.shutdown_timeout",
        set: |c, v| put(integer(v, 1, 3_600_000), &mut c.shutdown_timeout),
    },
    Key {
        name: "shutdown_timeout",
        set: |c, v| put(integer(v, 1, 3_600_000), &mut c.shutdown_timeout),
    },
    Key {
        name: "cluster.shards",
        set: |c, v| put(integer(v, 1, 4096).map(|n| n as u32), &mut c.shards),
    },
    Key {
        name: "queue_leader_locator",
        set: |c, v| {
            let is_local = super::values::one_of(v, LEADER_LOCATORS);
            put(is_local, &mut c.channels.queues_are_client_local)
        },
    },
    Key {
        name: "cluster.replace_after",
        set: |c, v| put(integer(v, 1, 31_536_000), &mut c.replace_after_secs),
    },
    Key {
        name: "cluster.transfer_rate",
        set: |c, v| put(size(v), &mut c.transfer_rate),
    },
    Key {
        name: "warren.audit.max_size",
        set: |c, v| {
            let enough = |bytes| match bytes < 16 << 20 {
                true => Err("the audit log needs at least 16MiB".to_owned()),
                false => Ok(bytes),
            };
            put(size(v).and_then(enough), &mut c.audit.max_bytes)
        },
    },
    Key {
        name: "warren.audit.keep_days",
        set: |c, v| {
            let days = integer(v, 1, 36_500).map(|n| n as u32);
            put(days, &mut c.audit.keep_days)
        },
    },
    Key {
        name: "log.sync",
        set: |c, v| {
            c.storage.log_sync = match v.as_str() {
                Some("data") => true,
                Some("os") => false,
                _ => return Err(format!("{v} is neither 'data' nor 'os'")),
            };
            Ok(())
        },
    },
    Key {
        name: "log.segment_bytes",
        set: |c, v| {
            let bytes = size(v)?;
            if !(1 << 20..=1 << 30).contains(&bytes) {
                return Err(format!("{bytes} is not between 1 MiB and 1 GiB"));
            }
            c.storage.segment_bytes = bytes as u32;
            Ok(())
        },
    },
    Key {
        name: "log.recent_bytes",
        set: |c, v| put(size(v), &mut c.storage.recent_bytes),
    },
];

fn port(value: &toml::Value) -> Result<Option<u16>, String> {
    integer(value, 0, u16::MAX.into()).map(|it| Some(it as u16))
}

fn clamp_cluster_port(
    config: &mut Config,
    bound: &toml::Value,
    clamp: fn(u16, u16) -> u16,
) -> Result<(), String> {
    let bound = integer(bound, 1, u16::MAX.into())? as u16;
    config.cluster.set_port(clamp(config.cluster.port(), bound));
    Ok(())
}

fn ip(value: &toml::Value) -> Result<std::net::IpAddr, String> {
    let text = text(value)?;
    let ip = match text.trim() {
        "localhost" | "loopback" => "127.0.0.1",
        "any" => "0.0.0.0",
        other => other,
    };
    ip.parse()
        .map_err(|_| format!("'{text}' is not an IP address"))
}

fn tag(config: &mut Config, tag: &str, value: &toml::Value) -> Result<(), String> {
    let set = boolean(value)?;
    config.defaults.user_tags.retain(|present| present != tag);
    if set {
        config.defaults.user_tags.push(tag.to_owned());
    }
    Ok(())
}

pub(super) fn find(name: &str) -> Option<&'static Key> {
    let renamed = RENAMED.iter().find(|(old, _)| *old == name);
    let name = renamed.map_or(name, |(_, present)| present);
    all().find(|key| key.name == name)
}

pub(super) fn find_variable(wanted: &str) -> Option<&'static Key> {
    let names = all().map(|key| key.name);
    let mut names = names.chain(RENAMED.iter().map(|(old, _)| *old));
    find(names.find(|name| variable(name) == wanted)?)
}

/// What to say after "unknown key": that it is RabbitMQ's and not built, or the nearest name.
pub(super) fn hint(unknown: &str) -> String {
    let foreign = || " (a key of RabbitMQ that is not supported yet)".to_owned();
    all()
        .map(|key| (distance(unknown, key.name), key.name))
        .min()
        .filter(|(distance, _)| *distance <= 2)
        .map(|(_, name)| format!(" (did you mean '{name}'?)"))
        .or_else(|| super::rabbitmq::is_foreign(unknown).then(foreign))
        .unwrap_or_default()
}

/// Levenshtein distance, for hints.
fn distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut corner = row[0];
        row[0] = i + 1;
        for (j, y) in b.bytes().enumerate() {
            let next = (corner + usize::from(x != y))
                .min(row[j] + 1)
                .min(row[j + 1] + 1);
            corner = row[j + 1];
            row[j + 1] = next;
        }
    }
    row[b.len()]
}
