//! RabbitMQ's plugins and feature flags: what Warren has of them is always on.

/// In whole or in part.
pub(crate) const BUILT_IN: [&str; 11] = [
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_event_exchange",
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_message_deduplication",
    "rabbitmq_prometheus",
    "rabbitmq_random_exchange",
    "rabbitmq_recent_history_exchange",
    "rabbitmq_web_dispatch",
];

/// Names, and what they are here.
pub(crate) const FEATURE_FLAGS: [(&str, &str); 9] = [
    ("detailed_queues_endpoint", "Queues with all their fields"),
    ("drop_unroutable_metric", "Unroutable messages are counted"),
    ("empty_basic_get_metric", "Gets of nothing are counted"),
    ("implicit_default_bindings", "Queues are bound by name"),
    ("khepri_db", "Definitions are replicated by Raft"),
    ("maintenance_mode_status", "Nodes can be drained"),
    ("quorum_queue", "Queues of the type quorum"),
    ("user_limits", "Limits of a user's connections and channels"),
    ("virtual_host_metadata", "Descriptions and tags of vhosts"),
];

/// What somebody has to know who enables it.
pub(crate) fn note(name: &str) -> Option<String> {
    if name == "rabbitmq_management" {
        return Some(format!(
            "of {name} Warren has the HTTP API, and no web page"
        ));
    }
    (!BUILT_IN.contains(&name)).then(|| format!("Warren has nothing like {name}"))
}
