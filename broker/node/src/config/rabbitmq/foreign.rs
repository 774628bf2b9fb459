//! RabbitMQ's keys that Warren does not have. One is refused where a node without it would let in
//! whom it should not, or keep messages otherwise than its operator believes.

use super::Setting;

#[derive(Clone, Copy)]
pub(super) enum Verdict {
    /// It says what is so anyway.
    Holds,
    PassedOver(&'static str),
    Refused(&'static str),
}

/// Beginnings of keys, each with the one value that says what is so anyway.
const HOLDING: [(&str, &str); 15] = [
    ("auth_backends", "internal"),
    ("auth_backends", "rabbit_auth_backend_internal"),
    ("cluster_formation.peer_discovery_backend", "classic_config"),
    (
        "cluster_formation.peer_discovery_backend",
        "rabbit_peer_discovery_classic_config",
    ),
    ("definitions.import_backend", "local_filesystem"),
    ("log.console", "true"),
    ("log.file", "false"),
    ("management.listener.ssl", "true"),
    ("management.listener.ssl", "false"),
    ("management.disable_basic_auth", "false"),
    ("prometheus.authentication.enabled", "false"),
    ("management.restrictions", "false"),
    ("prometheus.tcp.listener", "none"),
    ("prometheus.path", "/metrics"),
    ("ssl_options.crl_check", "false"),
];

/// Beginnings of keys, with blanks between them; the first that fits counts.
pub(super) const TABLE: [(Verdict, &str); 12] = [
    (
        Verdict::Refused(
            "not supported: users are Warren's own, checked by password or certificate alone",
        ),
        "auth_backends credential_validator default_users management.disable_basic_auth \
         prometheus.authentication ssl_options.crl trust_store",
    ),
    (
        Verdict::Refused("what a user may do over HTTP depends on tags and permissions alone"),
        "management.restrictions",
    ),
    (
        Verdict::Refused(
            "Warren has no peer discovery: remove it, and join by warren.join and a token",
        ),
        "cluster_formation.peer_discovery_backend cluster_formation.classic_config cluster_nodes",
    ),
    (
        Verdict::Refused("set it as a policy or a limit, by a command or in a definitions file"),
        "default_policies default_limits",
    ),
    (
        Verdict::Refused("definitions are loaded from local files alone"),
        "definitions.import_backend definitions.https definitions.tls",
    ),
    (
        Verdict::PassedOver("Warren has no such limit"),
        "vhost_max cluster_queue_limit cluster_exchange_limit channel_max_per_node \
         default_consumer_prefetch ranch_connection_max total_memory_available_override_value",
    ),
    (
        Verdict::PassedOver("Warren speaks AMQP 0-9-1 alone"),
        "mqtt stomp web_mqtt web_stomp stream amqp1_0 session_max link_max anonymous_login",
    ),
    (
        Verdict::PassedOver("Warren has no such plugin"),
        "auth_oauth2 auth_ldap auth_http auth_cache federation shovel \
         message_interceptors rabbitmq_",
    ),
    (
        Verdict::PassedOver("log lines go to standard error, as log.console.level says"),
        "log. log_levels",
    ),
    (
        Verdict::PassedOver("Warren's TLS has no such choice"),
        "ssl_options.depth ssl_options.honor_ecc_order ssl_options.reuse_sessions \
         ssl_options.secure_renegotiate ssl_options.client_renegotiation ssl_options.dh \
         ssl_options.log_ \
         ssl_options.hibernate_after ssl_options.bypass_pem_cache ssl_allow_poodle_attack",
    ),
    (
        Verdict::PassedOver("Warren's HTTP ports have no such choice"),
        "management. management_agent prometheus. collect_statistics",
    ),
    (
        Verdict::PassedOver("it tunes a part of RabbitMQ that Warren does not have"),
        "background_gc channel_operation_timeout channel_tick classic_queue cluster_formation \
         cluster_keepalive cluster_partition_handling cluster_tags credit_flow definitions. \
         delegate_count deprecated_features distribution erlang. hipe_compile initial_frame_max \
         kernel khepri lazy_queue memory_monitor mirroring mnesia msg_store net_ticktime node_tags \
         num_acceptors queue_index queue_leader_locator queue_master_locator quorum_ raft. \
         reverse_dns_lookups socket_writer sysmon_handler tcp_listen_options \
         vm_memory_calculation_strategy vm_memory_high_watermark_paging_ratio",
    ),
];

pub(super) fn judge(key: &str, value: &str) -> Option<Verdict> {
    // A key of TLS that is misspelt is no more passed over there than here.
    let tls = ["management.ssl.", "prometheus.ssl."]
        .iter()
        .find_map(|it| key.strip_prefix(it));
    let key = tls.map_or_else(|| key.to_owned(), |rest| format!("ssl_options.{rest}"));
    if HOLDING
        .iter()
        .any(|(begin, holds)| key.starts_with(begin) && value == *holds)
    {
        return Some(Verdict::Holds);
    }
    let found = TABLE
        .iter()
        .find(|(_, all)| all.split(' ').any(|it| key.starts_with(it)));
    found.map(|(verdict, _)| *verdict)
}

/// Gives keys of older versions their present names.
pub(super) fn rename(settings: &mut Vec<Setting>) {
    let ssl = settings
        .iter()
        .rfind(|it| it.key == "management.listener.ssl");
    let kind = if ssl.is_some_and(|it| it.value == "true") {
        "ssl"
    } else {
        "tcp"
    };
    for Setting { key, value, .. } in settings.iter_mut() {
        *key = match (key.as_str(), key.strip_prefix("management.listener.")) {
            (_, Some(rest @ ("port" | "ip"))) => format!("management.{kind}.{rest}"),
            ("disk_free_limit", _) => format!("{key}.absolute"),
            ("vm_memory_high_watermark", _) => format!("{key}.relative"),
            _ => key.replace("management.listener.ssl_opts.", "management.ssl."),
        };
        match (key.as_str(), value.as_str()) {
            ("consumer_timeout", "undefined") => "0".clone_into(value),
            ("channel_max", "0") => "65535".clone_into(value),
            _ => {}
        }
    }
    if kind == "ssl" {
        share_certificate(settings);
    }
}

/// A management listener of the older form has AMQP's certificate where it has none of its own.
fn share_certificate(settings: &mut Vec<Setting>) {
    if settings
        .iter()
        .any(|it| it.key == "management.ssl.certfile")
    {
        return;
    }
    let shared = settings.iter().filter_map(|it| {
        let name = it.key.strip_prefix("ssl_options.")?;
        let key = format!("management.ssl.{name}");
        ["certfile", "keyfile", "password"]
            .contains(&name)
            .then(|| Setting { key, ..it.clone() })
    });
    settings.extend(Vec::from_iter(shared));
}
