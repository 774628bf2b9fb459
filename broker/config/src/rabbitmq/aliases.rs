//! Rewrites older keys and special values of RabbitMQ into the forms that Warren knows.

use super::Setting;

/// Gives keys of older versions their present names.
pub(super) fn rename(settings: &mut Vec<Setting>) {
    drop_overridden(settings);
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
            // Erlang's form is `{Global, Count}`.
            ("default_consumer_prefetch.false", _) => "default_consumer_prefetch".to_owned(),
            ("default_consumer_prefetch.true", _) => "warren.default_global_prefetch".to_owned(),
            ("rabbitmq_message_timestamp.overwrite_timestamps", _) => {
                "message_interceptors.incoming.set_header_timestamp.overwrite".to_owned()
            }
            ("ssl.versions", _) => "ssl_options.versions".to_owned(),
            ("disk_free_limit", _) => format!("{key}.absolute"),
            ("vm_memory_high_watermark", _) => format!("{key}.relative"),
            _ => key.replace("management.listener.ssl_opts.", "management.ssl."),
        };
        match (key.as_str(), value.as_str()) {
            ("consumer_timeout", "undefined" | "false" | "infinity") => "0".clone_into(value),
            ("channel_max", "0") => "65535".clone_into(value),
            ("frame_max", "0") => *value = i32::MAX.to_string(),
            ("channel_max_per_node", "0") => "infinity".clone_into(value),
            ("management.cors.allow_origins", "none") => value.clear(),
            _ => {}
        }
    }
    if kind == "ssl" {
        share_certificate(settings);
    }
}

/// Removes settings over which RabbitMQ prefers another key, whatever their order.
fn drop_overridden(settings: &mut Vec<Setting>) {
    for limit in ["vm_memory_high_watermark", "disk_free_limit"] {
        let is = |it: &Setting, form| it.is_conf_text && it.key.strip_prefix(limit) == Some(form);
        if settings.iter().any(|it| is(it, ".absolute")) {
            settings.retain(|it| !is(it, ".relative"));
        }
    }
    if settings
        .iter()
        .any(|it| it.key.starts_with("ssl_options.versions"))
    {
        settings.retain(|it| it.key != "ssl.versions");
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
