//! The manual's table of keys, made from here and compared with the page: `docs/reference/configuration.md`.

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
                "The node's name: `warren@` and the machine's name unless set.",
            ),
            (
                "warren.data_dir",
                "./warren-data",
                "The folder with all data of the node.",
            ),
            (
                "warren.pid_file",
                "",
                "A file that contains the process ID while the node runs.",
            ),
            (
                "warren.io_threads",
                "",
                "Threads that serve connections: one less than there are cores unless set.",
            ),
            (
                "warren.shutdown_timeout",
                "8000",
                "Milliseconds that a stop may take.",
            ),
            ("shutdown_timeout", "8000", "The same."),
        ],
    ),
    (
        "Addresses",
        &[
            (
                "listeners.tcp.default",
                "127.0.0.1:5672",
                "Where AMQP clients connect: a port, or an address with a port.",
            ),
            (
                "listeners.tcp",
                "",
                "`none`, or more such addresses as `listeners.tcp.NAME`.",
            ),
            (
                "proxy_protocol",
                "false",
                "AMQP connections must begin with a [PROXY header](../operate/tls.md#behind-a-load-balancer).",
            ),
            (
                "warren.listeners.tcp",
                "",
                "Several such addresses, as a list.",
            ),
            ("management.tcp.port", "15672", "The port of the HTTP API."),
            (
                "management.tcp.ip",
                "127.0.0.1",
                "The address that it listens at.",
            ),
            (
                "management.path_prefix",
                "",
                "A path in front of its `/api`.",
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
                "Sites whose pages may call it, as a list, or `*`.",
            ),
            (
                "management.cors.max_age",
                "1800",
                "Seconds for which browsers remember that.",
            ),
            ("prometheus.tcp.port", "15692", "The port of the metrics."),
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
                "The address that they listen at.",
            ),
            (
                "warren.cluster_addr",
                "127.0.0.1:25672",
                "Where other nodes and the admin commands connect.",
            ),
            (
                "distribution.listener.interface",
                "127.0.0.1",
                "That address without its port.",
            ),
            (
                "distribution.listener.port_range.min",
                "",
                "Raises that port to this number.",
            ),
            (
                "distribution.listener.port_range.max",
                "",
                "Lowers that port to this number.",
            ),
            (
                "warren.advertise",
                "",
                "Where other nodes reach that port, if elsewhere: `HOST:PORT`.",
            ),
        ],
    ),
    (
        "TLS",
        &[
            (
                "listeners.ssl.default",
                "",
                "Where AMQP clients connect with [TLS](../operate/tls.md): 5671 is the usual port.",
            ),
            (
                "listeners.ssl",
                "",
                "More such addresses, as `listeners.ssl.NAME`.",
            ),
            (
                "ssl_options.certfile",
                "",
                "The node's certificate in PEM form, and those of its issuers.",
            ),
            (
                "ssl_options.keyfile",
                "",
                "Its key, unless that is in the same file.",
            ),
            (
                "ssl_options.password",
                "",
                "What the key is encrypted with.",
            ),
            (
                "ssl_options.cacertfile",
                "",
                "The authorities of clients, and the issuers that `certfile` lacks.",
            ),
            (
                "ssl_options.verify",
                "verify_none",
                "`verify_peer` asks clients for a certificate, and checks it.",
            ),
            (
                "ssl_options.fail_if_no_peer_cert",
                "",
                "`false` lets clients without one in, too.",
            ),
            (
                "ssl_options.depth",
                "10",
                "The maximum number of intermediate CAs in a client's chain.",
            ),
            (
                "ssl_options.versions",
                "tlsv1.3,tlsv1.2",
                "Versions that are allowed. Older ones are never offered.",
            ),
            (
                "ssl_options.ciphers",
                "",
                "Ciphers that are allowed, by OpenSSL's names. AES-GCM and ChaCha20 are offered.",
            ),
            (
                "ssl_options.honor_cipher_order",
                "true",
                "Their order counts, and not the client's. Without a list AES-128 goes first.",
            ),
            (
                "ssl_handshake_timeout",
                "5000",
                "Milliseconds for a PROXY header and TLS's handshake on AMQP's ports.",
            ),
            (
                "auth_mechanisms",
                "PLAIN,AMQPLAIN",
                "How clients may log in; `EXTERNAL` is by their certificate.",
            ),
            (
                "ssl_cert_login_from",
                "distinguished_name",
                "What of it names the user; or `common_name`, `subject_alternative_name`.",
            ),
            (
                "ssl_cert_login_san_type",
                "dns",
                "The kind of that alternative name; or `ip`, `email`, `uri`.",
            ),
            ("ssl_cert_login_san_index", "0", "Which one of that kind."),
            (
                "management.ssl.port",
                "",
                "The HTTP API's port with TLS. `management.ssl` has all keys of `ssl_options`.",
            ),
            (
                "management.ssl.ip",
                "",
                "The address that it listens at: 127.0.0.1 unless set.",
            ),
            (
                "prometheus.ssl.port",
                "",
                "The metrics' port with TLS. `prometheus.ssl` has all keys of `ssl_options`.",
            ),
            (
                "prometheus.ssl.ip",
                "",
                "The address that it listens at: 127.0.0.1 unless set.",
            ),
        ],
    ),
    (
        "Cluster",
        &[
            (
                "cluster_name",
                "",
                "The name that clients and operators see: that of the first node unless set.",
            ),
            (
                "vhost_max",
                "infinity",
                "The maximum number of vhosts. Set the same value on all nodes.",
            ),
            ("cluster_queue_limit", "infinity", "The same for queues."),
            (
                "cluster_exchange_limit",
                "infinity",
                "The same for exchanges, including the predeclared ones.",
            ),
            (
                "warren.zone",
                "",
                "The zone (rack, building) that the node is in: replicas are spread over zones.",
            ),
            (
                "warren.join",
                "",
                "Members of the cluster that a new node joins, `HOST:PORT` each.",
            ),
            ("warren.join_token", "", "The token that lets it in."),
            (
                "warren.join_token_file",
                "",
                "The file that this token is in.",
            ),
            (
                "warren.bootstrap_token_file",
                "",
                "A file in which the first node writes a token and others find theirs.",
            ),
            (
                "warren.bootstrap_expect",
                "",
                "Nodes that the cluster is to have: that token goes when they have joined.",
            ),
            (
                "warren.await_join",
                "false",
                "A new node waits until a member adds it.",
            ),
            (
                "warren.new_cluster",
                "false",
                "Start a new cluster on an empty data folder, even if the node was in another.",
            ),
            (
                "warren.cluster.fence_after",
                "10000",
                "Milliseconds until a node out of reach loses its exclusive and transient queues.",
            ),
            (
                "cluster.shards",
                "64",
                "Shards that queues are spread over. It is fixed when the cluster is made.",
            ),
            (
                "cluster.replace_after",
                "600",
                "Seconds after which the replicas of a node that is away are made elsewhere.",
            ),
            (
                "cluster.transfer_rate",
                "64MiB",
                "Bytes a second with which a replica is rebuilt.",
            ),
        ],
    ),
    (
        "First user and vhost",
        &[
            (
                "load_definitions",
                "",
                "A definitions file, or a folder of them, that each start imports.",
            ),
            (
                "definitions.skip_if_unchanged",
                "false",
                "They are imported only when they have changed.",
            ),
            (
                "default_user",
                "",
                "The user that a new node begins with: `guest` unless set.",
            ),
            (
                "default_pass",
                "",
                "The user's password: `guest` unless set.",
            ),
            (
                "default_vhost",
                "/",
                "The vhost that a new node begins with.",
            ),
            (
                "default_user_tags",
                "administrator",
                "The user's tags, as a list.",
            ),
            (
                "default_user_tags.administrator",
                "true",
                "The user has this tag.",
            ),
            ("default_user_tags.management", "false", "The same."),
            ("default_user_tags.monitoring", "false", "The same."),
            ("default_user_tags.policymaker", "false", "The same."),
            ("default_user_tags.impersonator", "false", "The same."),
            (
                "default_permissions.configure",
                ".*",
                "What the user may declare and delete, as a regular expression.",
            ),
            ("default_permissions.write", ".*", "Where it may publish."),
            ("default_permissions.read", ".*", "What it may consume."),
            (
                "loopback_users",
                "guest",
                "Users that can log in from the node's machine alone; `none`: nobody.",
            ),
            (
                "password_hashing_module",
                "warren_password_hashing_argon2id",
                "How passwords are hashed that are set at this node. RabbitMQ can check \
                 `rabbit_password_hashing_sha256` and `rabbit_password_hashing_sha512`.",
            ),
        ],
    ),
    (
        "Connections",
        &[
            (
                "heartbeat",
                "60",
                "Seconds between heartbeats that the node suggests to clients; 0: none.",
            ),
            ("frame_max", "131072", "Bytes of the largest AMQP frame."),
            ("channel_max", "2047", "Channels of a connection."),
            (
                "connection_max",
                "infinity",
                "Connections of the node. File descriptors limit them, too.",
            ),
            (
                "ranch_connection_max",
                "infinity",
                "The same. The lower limit applies.",
            ),
            (
                "channel_max_per_node",
                "infinity",
                "Channels of all connections of the node.",
            ),
            (
                "tcp_listen_options.backlog",
                "",
                "The accept backlog of AMQP listeners: 4096 unless set.",
            ),
            (
                "tcp_listen_options.sndbuf",
                "",
                "Bytes of an AMQP socket's send buffer: automatic unless set.",
            ),
            (
                "tcp_listen_options.recbuf",
                "",
                "The same for the receive buffer.",
            ),
            (
                "max_message_size",
                "16MiB",
                "Bytes of the largest message; at most 512 MiB.",
            ),
            (
                "consumer_max_per_channel",
                "infinity",
                "Consumers of a channel.",
            ),
            (
                "consumer_timeout",
                "1800000",
                "Milliseconds that a consumer of a quorum queue may hold a message, unless an \
                 argument or a policy says another time; 0: no limit. The value of the node that \
                 leads the queue counts: give all nodes the same.",
            ),
            (
                "default_consumer_prefetch",
                "0",
                "The prefetch count of consumers on a channel without `basic.qos`; 0: no limit.",
            ),
            (
                "warren.default_global_prefetch",
                "0",
                "The channel-wide prefetch count of a channel without `basic.qos`; 0: no limit.",
            ),
            (
                "warren.delivery_limit_counts_nack",
                "false",
                "Count `basic.nack` towards the delivery limit, as RabbitMQ did before 4.3. The \
                 policy key `delivery-limit-counts-nack` overrides it. Give all nodes the same.",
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
                "`classic` or `quorum`: the type of a durable queue that is declared without one, \
                 unless its vhost has a default. Both are replicated. Give all nodes the same.",
            ),
            (
                "handshake_timeout",
                "10000",
                "Milliseconds that a client has to log in.",
            ),
        ],
    ),
    (
        "Memory and disk",
        &[
            (
                "total_memory_available_override_value",
                "",
                "The node's memory: that of the machine or control group unless set.",
            ),
            (
                "vm_memory_high_watermark.relative",
                "0.6",
                "Publishers are blocked above this part of the node's memory.",
            ),
            (
                "vm_memory_high_watermark.absolute",
                "",
                "The same in bytes.",
            ),
            (
                "disk_free_limit.relative",
                "",
                "Publishers wait while less disk is free than so many times the memory.",
            ),
            (
                "disk_free_limit.absolute",
                "50000000",
                "Publishers are blocked when the disk has fewer bytes free.",
            ),
            (
                "log.sync",
                "data",
                "A publish is confirmed once it is on disk (`data`), or the system has it (`os`).",
            ),
            (
                "log.segment_bytes",
                "64MiB",
                "Bytes of a file of the message log, from 1 MiB to 1 GiB.",
            ),
            (
                "log.recent_bytes",
                "64MiB",
                "Bytes of recent messages that are kept in memory.",
            ),
        ],
    ),
    (
        "Backups",
        &[
            (
                "warren.backup.folder",
                "",
                "Where backups of the definitions go: `backups` in the data folder unless set.",
            ),
            (
                "warren.backup.time",
                "02:00",
                "When one is made every day; `off`: never.",
            ),
            (
                "warren.backup.keep_days",
                "30",
                "Days for which they are kept.",
            ),
        ],
    ),
    (
        "Audit log",
        &[
            (
                "warren.audit.max_size",
                "512MiB",
                "Disk that the [audit log](../operate/audit.md) takes on each node at most; 16MiB or more.",
            ),
            (
                "warren.audit.keep_days",
                "90",
                "Days after which its records are deleted.",
            ),
        ],
    ),
    (
        "Log lines",
        &[
            (
                "log.default.level",
                "",
                "`error`, `warn`, `info`, `debug`, `trace` or `none`: `info` unless set.",
            ),
            (
                "log.dir",
                "",
                "The directory of the log file. Setting it enables the file `NODE.log`.",
            ),
            (
                "log.file",
                "",
                "The name or path of the log file, or `false`.",
            ),
            (
                "log.file.level",
                "",
                "The level for the file, if it differs from the default.",
            ),
            ("log.file.formatter", "text", "`text` or `json`."),
            (
                "log.file.rotation.size",
                "0",
                "The size at which the file is rotated; 0: never.",
            ),
            (
                "log.file.rotation.date",
                "",
                "When the file is rotated, in UTC: `$D0` daily, `$W0D23` weekly, `$M1D0` monthly.",
            ),
            (
                "log.file.rotation.count",
                "0",
                "The number of rotated files that are kept.",
            ),
            ("motd_file", "", "A file whose text is logged at the start."),
            (
                "log.console.level",
                "",
                "The level for standard error, if it differs from the default.",
            ),
            (
                "log.console.formatter",
                "text",
                "The form of its log lines: `text` or `json`.",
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

fn rows() -> impl Iterator<Item = &'static Row> {
    SECTIONS.iter().flat_map(|(_, rows)| *rows)
}

fn table() -> String {
    let mut text = String::new();
    for (title, rows) in SECTIONS {
        let _ = write!(
            text,
            "\n## {title}\n\n| key | default | what it is |\n|---|---|---|\n"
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
