//! Generates the manual's table of configuration keys, and tests that the manual is current.

mod cluster;
mod operations;

use std::fmt::Write as _;

use super::Config;
use super::keys;

/// A key, its default as it would be written (empty: none), and what it is for.
type Row = (&'static str, &'static str, &'static str);

const SECTIONS: &[(&str, &[Row])] = &[
    (
        "Node",
        &[
            (
                "warren.node_name",
                "",
                "The node's name. Default: `warren@` followed by the host name.",
            ),
            (
                "warren.data_dir",
                "./warren-data",
                "The directory that contains all of the node's data.",
            ),
            (
                "warren.pid_file",
                "",
                "A file that contains the process ID while the node runs.",
            ),
            (
                "warren.io_threads",
                "",
                "The number of connection threads. Default: the number of CPU cores minus one.",
            ),
            (
                "warren.shutdown_timeout",
                "8000",
                "The time limit for a graceful shutdown, in milliseconds.",
            ),
            (
                "shutdown_timeout",
                "8000",
                "An alias of `warren.shutdown_timeout`.",
            ),
        ],
    ),
    (
        "Addresses",
        &[
            (
                "listeners.tcp.default",
                "127.0.0.1:5672",
                "The AMQP listener: a port, or an IP address and port.",
            ),
            (
                "listeners.tcp",
                "",
                "`none` disables plain AMQP. `listeners.tcp.NAME` adds another listener.",
            ),
            (
                "proxy_protocol",
                "false",
                "AMQP connections must begin with a \
                 [PROXY header](../operate/tls.md#behind-a-load-balancer).",
            ),
            (
                "warren.listeners.tcp",
                "",
                "A list of AMQP listener addresses.",
            ),
            ("management.tcp.port", "15672", "The port of the HTTP API."),
            (
                "management.tcp.ip",
                "127.0.0.1",
                "The IP address of the HTTP API.",
            ),
            (
                "management.path_prefix",
                "",
                "A prefix for the URL paths of the HTTP API.",
            ),
            (
                "management.http.max_body_size",
                "",
                "Lowers the maximum size of a request body, in bytes.",
            ),
            (
                "warren.management.trusted_proxies",
                "",
                "Addresses and networks of the HTTP proxies whose `X-Forwarded-For` is trusted.",
            ),
            (
                "management.cors.allow_origins",
                "",
                "A list of origins that may call the HTTP API from a browser (CORS), or `*`.",
            ),
            (
                "management.cors.max_age",
                "1800",
                "How long browsers may cache a CORS preflight response, in seconds.",
            ),
            (
                "prometheus.tcp.port",
                "15692",
                "The port of the metrics endpoint.",
            ),
            (
                "management.login_session_timeout",
                "480",
                "Minutes after which a login to the web console expires.",
            ),
            (
                "warren.management.loopback_hosts",
                "",
                "Further host names under which `loopback_users` may log in over HTTP.",
            ),
            (
                "management.csp.policy",
                "",
                "Replaces the `Content-Security-Policy` header.",
            ),
            (
                "management.hsts.policy",
                "",
                "The `Strict-Transport-Security` header.",
            ),
            (
                "management.headers.frame_options",
                "",
                "The `X-Frame-Options` header. By default, no page may embed the console.",
            ),
            (
                "prometheus.path",
                "/metrics",
                "An additional path for the metrics.",
            ),
            (
                "prometheus.return_per_object_metrics",
                "false",
                "`/metrics` has [a series for each object](metrics.md).",
            ),
            (
                "prometheus.tcp.ip",
                "127.0.0.1",
                "The IP address of the metrics endpoint.",
            ),
            (
                "warren.cluster_addr",
                "127.0.0.1:25672",
                "The address of the cluster port, used by other nodes and by admin commands.",
            ),
            (
                "distribution.listener.interface",
                "127.0.0.1",
                "The IP address of the cluster port.",
            ),
            (
                "distribution.listener.port_range.min",
                "",
                "A lower bound for the cluster port. A lower port is raised to this number.",
            ),
            (
                "distribution.listener.port_range.max",
                "",
                "An upper bound for the cluster port. A higher port is lowered to this number.",
            ),
            (
                "warren.advertise",
                "",
                "The `HOST:PORT` at which other nodes reach the cluster port. Default: its listen \
                 address.",
            ),
        ],
    ),
    (
        "TLS",
        &[
            (
                "listeners.ssl.default",
                "",
                "The AMQP listener with [TLS](../operate/tls.md). The usual port is 5671.",
            ),
            (
                "listeners.ssl",
                "",
                "`listeners.ssl.NAME` adds another AMQP listener with TLS.",
            ),
            (
                "ssl_options.certfile",
                "",
                "A PEM file with the server certificate and its intermediate CA certificates.",
            ),
            (
                "ssl_options.keyfile",
                "",
                "A PEM file with the private key. Not needed if `certfile` contains the key.",
            ),
            (
                "ssl_options.password",
                "",
                "The password of an encrypted private key.",
            ),
            (
                "ssl_options.cacertfile",
                "",
                "CA certificates for verifying clients and for completing the server's chain.",
            ),
            (
                "ssl_options.verify",
                "verify_none",
                "`verify_peer` requests and verifies client certificates.",
            ),
            (
                "ssl_options.fail_if_no_peer_cert",
                "",
                "With `verify_peer`, `false` also accepts clients without a certificate.",
            ),
            (
                "ssl_options.depth",
                "10",
                "The maximum number of intermediate CAs in a client's chain.",
            ),
            (
                "ssl_options.versions",
                "tlsv1.3,tlsv1.2",
                "The allowed TLS versions. Versions before 1.2 are not supported.",
            ),
            (
                "ssl_options.ciphers",
                "",
                "The allowed cipher suites, by OpenSSL name. AES-GCM and ChaCha20 are supported.",
            ),
            (
                "ssl_options.honor_cipher_order",
                "true",
                "Prefer the server's cipher order to the client's. By default AES-128 is first.",
            ),
            (
                "ssl_handshake_timeout",
                "5000",
                "The time limit for the PROXY header and TLS handshake on AMQP ports, in \
                 milliseconds.",
            ),
            (
                "auth_mechanisms",
                "PLAIN,AMQPLAIN",
                "The allowed SASL mechanisms. `EXTERNAL` authenticates by client certificate.",
            ),
            (
                "ssl_cert_login_from",
                "distinguished_name",
                "The certificate field that contains the user name: `distinguished_name`, \
                 `common_name` or `subject_alternative_name`.",
            ),
            (
                "ssl_cert_login_san_type",
                "dns",
                "The type of subject alternative name to use: `dns`, `ip`, `email` or `uri`.",
            ),
            (
                "ssl_cert_login_san_index",
                "0",
                "The index of the subject alternative name to use, among names of its type.",
            ),
            (
                "management.ssl.port",
                "",
                "The HTTPS port of the API. `management.ssl` accepts all keys of `ssl_options`.",
            ),
            (
                "management.ssl.ip",
                "",
                "The IP address of the HTTPS listener. Default: 127.0.0.1.",
            ),
            (
                "prometheus.ssl.port",
                "",
                "The HTTPS port for metrics. `prometheus.ssl` accepts all keys of `ssl_options`.",
            ),
            (
                "prometheus.ssl.ip",
                "",
                "The IP address of the HTTPS listener. Default: 127.0.0.1.",
            ),
        ],
    ),
    ("Cluster", cluster::ROWS),
    (
        "First user and vhost",
        &[
            (
                "load_definitions",
                "",
                "A definitions file, or a directory of such files, to import at every start.",
            ),
            (
                "definitions.skip_if_unchanged",
                "false",
                "Skip `load_definitions` if the files have not changed since the last import.",
            ),
            (
                "warren.definitions.watch",
                "false",
                "Import `load_definitions` again whenever its files change.",
            ),
            (
                "default_user",
                "",
                "The name of the first user of a new cluster. Default: `guest`.",
            ),
            (
                "default_pass",
                "",
                "The first user's password. Default: `guest`.",
            ),
            (
                "default_vhost",
                "/",
                "The name of the first vhost of a new cluster.",
            ),
            (
                "default_user_tags",
                "administrator",
                "The first user's tags, as a list.",
            ),
            (
                "default_user_tags.administrator",
                "true",
                "Whether the first user has the tag `administrator`.",
            ),
            (
                "default_user_tags.management",
                "false",
                "Whether the first user has the tag `management`.",
            ),
            (
                "default_user_tags.monitoring",
                "false",
                "Whether the first user has the tag `monitoring`.",
            ),
            (
                "default_user_tags.policymaker",
                "false",
                "Whether the first user has the tag `policymaker`.",
            ),
            (
                "default_user_tags.impersonator",
                "false",
                "Whether the first user has the tag `impersonator`.",
            ),
            (
                "default_permissions.configure",
                ".*",
                "The first user's configure permission, as a regular expression.",
            ),
            (
                "default_permissions.write",
                ".*",
                "The first user's write permission, as a regular expression.",
            ),
            (
                "default_permissions.read",
                ".*",
                "The first user's read permission, as a regular expression.",
            ),
            (
                "loopback_users",
                "guest",
                "Users that may log in only over loopback. `none` removes the restriction.",
            ),
            (
                "password_hashing_module",
                "warren_password_hashing_argon2id",
                "The hashing algorithm for passwords set through this node. For hashes that \
                 RabbitMQ can import, use `rabbit_password_hashing_sha256` or \
                 `rabbit_password_hashing_sha512`.",
            ),
        ],
    ),
    (
        "Connections",
        &[
            (
                "heartbeat",
                "60",
                "The heartbeat timeout proposed to clients, in seconds. 0 proposes no heartbeats.",
            ),
            (
                "frame_max",
                "131072",
                "The maximum AMQP frame size, in bytes.",
            ),
            (
                "channel_max",
                "2047",
                "The maximum number of channels per connection.",
            ),
            (
                "connection_max",
                "infinity",
                "The maximum number of connections per node. The open file limit also applies.",
            ),
            (
                "ranch_connection_max",
                "infinity",
                "Works like `connection_max`. If both are set, the lower limit applies.",
            ),
            (
                "channel_max_per_node",
                "infinity",
                "The maximum number of channels per node.",
            ),
            (
                "tcp_listen_options.backlog",
                "",
                "The accept backlog of AMQP listeners. Default: 4096.",
            ),
            (
                "tcp_listen_options.sndbuf",
                "",
                "The send buffer size of AMQP sockets, in bytes. Default: automatic.",
            ),
            (
                "tcp_listen_options.recbuf",
                "",
                "The receive buffer size of AMQP sockets, in bytes. Default: automatic.",
            ),
            (
                "max_message_size",
                "16MiB",
                "The maximum message size, up to 512 MiB.",
            ),
            (
                "consumer_max_per_channel",
                "infinity",
                "The maximum number of consumers per channel.",
            ),
            (
                "consumer_timeout",
                "1800000",
                "The acknowledgement timeout for consumers of quorum queues, in milliseconds. 0 \
                 disables it. An argument or policy overrides it. The queue leader's value \
                 applies, so set the same value on all nodes.",
            ),
            (
                "default_consumer_prefetch",
                "0",
                "The prefetch count per consumer if `basic.qos` is not used. 0 means no limit.",
            ),
            (
                "warren.default_global_prefetch",
                "0",
                "The prefetch count per channel if `basic.qos` is not used. 0 means no limit.",
            ),
            (
                "warren.delivery_limit_counts_nack",
                "false",
                "Count `basic.nack` towards the delivery limit, as RabbitMQ did before 4.3. The \
                 policy key `delivery-limit-counts-nack` overrides it. Set the same value on all \
                 nodes.",
            ),
            (
                "message_interceptors.incoming.set_header_timestamp.overwrite",
                "",
                "If set, published messages get the `timestamp` property and the \
                 `timestamp_in_ms` header. `false` keeps the values that a publisher has set.",
            ),
            (
                "message_interceptors.incoming.set_header_routing_node.overwrite",
                "",
                "If set, published messages get the `x-routed-by` header with the name of the \
                 node. `false` keeps the value that a publisher has set.",
            ),
            (
                "default_queue_type",
                "classic",
                "`classic`, `quorum` or `stream`: the type of a durable queue that is declared \
                 without one, unless its vhost has a default. All types are replicated. Set the \
                 same value on all nodes.",
            ),
            (
                "handshake_timeout",
                "10000",
                "The time limit for the AMQP handshake and login, in milliseconds.",
            ),
        ],
    ),
    (
        "Memory and disk",
        &[
            (
                "total_memory_available_override_value",
                "",
                "The memory available to the node. Default: the machine's memory or cgroup limit.",
            ),
            (
                "vm_memory_high_watermark.relative",
                "0.6",
                "Publishers are blocked when the node uses more than this fraction of its memory.",
            ),
            (
                "vm_memory_high_watermark.absolute",
                "",
                "Publishers are blocked when the node uses more than this many bytes of memory.",
            ),
            (
                "disk_free_limit.relative",
                "",
                "Publishers are blocked when free disk space is below this multiple of the node's \
                 memory.",
            ),
            (
                "disk_free_limit.absolute",
                "50000000",
                "Publishers are blocked when free disk space is below this many bytes.",
            ),
            (
                "log.sync",
                "data",
                "`data` confirms a publish after it is synced to disk. `os` confirms it after it \
                 is written to the operating system's cache, which a power failure can lose.",
            ),
            (
                "log.segment_bytes",
                "64MiB",
                "The size of each segment file of the message log, from 1 MiB to 1 GiB.",
            ),
            (
                "log.recent_bytes",
                "64MiB",
                "The size of the in-memory cache of recent messages.",
            ),
        ],
    ),
];

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/configuration.md"
);
/// The table begins behind this line, and goes to the end.
const BEGIN: &str = "<!-- The rest is written by `WRITE_DOCS=1 cargo test -p warren-config`. -->\n";

fn sections() -> impl Iterator<Item = &'static (&'static str, &'static [Row])> {
    SECTIONS.iter().chain(operations::SECTIONS)
}

fn rows() -> impl Iterator<Item = &'static Row> {
    sections().flat_map(|(_, rows)| *rows)
}

fn table() -> String {
    let mut text = String::new();
    for (title, rows) in sections() {
        let _ = write!(
            text,
            "\n## {title}\n\n| key | default | description |\n|---|---|---|\n"
        );
        for (key, default, about) in *rows {
            let default = match *default {
                "" => String::new(),
                default => format!("`{default}`"),
            };
            let _ = writeln!(text, "| `{key}` | {default} | {about} |");
        }
    }
    text
}

#[test]
fn every_key_is_in_the_manual_with_its_default() {
    let mut listed: Vec<_> = rows().map(|(key, ..)| *key).collect();
    let mut known: Vec<_> = keys::listed().map(|key| key.name).collect();
    listed.sort_unstable();
    known.sort_unstable();
    assert_eq!(listed, known);
    let defaults = format!("{:?}", Config::default());
    for (key, default, _) in rows().filter(|(_, default, _)| !default.is_empty()) {
        let mut config = Config::default();
        let known = keys::find(key).expect("compared above");
        let set = known.set(&mut config, &toml::Value::String((*default).to_owned()));
        assert_eq!(set, Ok(()), "{key}");
        assert_eq!(format!("{config:?}"), defaults, "{key}");
    }
}

#[test]
fn the_manuals_page_is_current() {
    crate::manual::compare(PAGE, BEGIN, &table());
}
