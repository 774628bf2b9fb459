//! RabbitMQ's plugins: what Warren has of them is always on.

/// Built in.
pub(crate) const BUILT_IN: [&str; 8] = [
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_event_exchange",
    "rabbitmq_message_deduplication",
    "rabbitmq_prometheus",
    "rabbitmq_random_exchange",
    "rabbitmq_recent_history_exchange",
];

/// Those of which Warren has a part, or that only serve others.
pub(crate) fn is_partly_there(name: &str) -> bool {
    [
        "rabbitmq_management",
        "rabbitmq_management_agent",
        "rabbitmq_web_dispatch",
    ]
    .contains(&name)
}

/// What somebody has to know who enables it.
pub(crate) fn note(name: &str) -> Option<String> {
    if name == "rabbitmq_management" {
        return Some(format!(
            "of {name} Warren has the HTTP API, and no web page"
        ));
    }
    let is_there = BUILT_IN.contains(&name) || is_partly_there(name);
    (!is_there).then(|| format!("Warren has nothing like {name}"))
}
