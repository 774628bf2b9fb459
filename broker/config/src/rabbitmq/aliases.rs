//! Rewrites older keys and special values of RabbitMQ into the forms that Warren knows.

use super::Setting;
use crate::keys;

/// The keys that RabbitMQ accepts with larger values than Warren can use, with Warren's maximum.
const MAXIMA: [(&str, u32); 9] = [
    ("channel_max", 65_535),
    ("default_consumer_prefetch", 65_535),
    ("frame_max", 2_147_483_647),
    ("handshake_timeout", 3_600_000),
    ("heartbeat", 65_535),
    ("management.cors.max_age", 31_536_000),
    ("max_message_size", 536_870_912),
    ("ssl_handshake_timeout", 3_600_000),
    ("vm_memory_high_watermark.relative", 1),
];
/// The limits that have the forms `.absolute` and `.relative`.
const LIMITS: [&str; 2] = ["vm_memory_high_watermark", "disk_free_limit"];

pub(super) fn is_limit(key: &str) -> bool {
    LIMITS.contains(&key)
}

/// Reduces the numbers that are above Warren's maximum, and returns a note for each.
pub(super) fn cap(settings: &mut [Setting]) -> Vec<String> {
    let capped = settings.iter_mut().filter_map(|setting| {
        let (key, max) = MAXIMA.iter().find(|it| it.0 == setting.key)?;
        let number = number_of(setting)?;
        // A large fraction is rather a size that lacks `.absolute`, which RabbitMQ refuses too.
        let is_mistake = *max == 1 && !setting.is_erlang;
        (number > f64::from(*max) && !is_mistake).then(|| {
            setting.value = max.to_string();
            format!("{}: '{key}' is reduced to {max}", setting.place)
        })
    });
    capped.collect()
}

/// The setting's value in the unit of its key, so that `1GiB` equals `1073741824`.
fn number_of(setting: &Setting) -> Option<f64> {
    let unit = keys::find(&setting.key).and_then(|it| it.unit);
    match unit.map(|it| it.convert(&setting.value)) {
        Some(Ok(Some(number))) => Some(number as f64),
        // This also reads Erlang's `infinity`.
        _ => setting.value.parse().ok(),
    }
}

/// Gives keys of older versions their current names.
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
            ("mqtt.subscription_ttl", "undefined") => "infinity".clone_into(value),
            (
                "web_mqtt.allow_origins" | "web_stomp.allow_origins" | "web_amqp.allow_origins",
                "none",
            ) => value.clear(),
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
    for limit in LIMITS {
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

/// A management listener in the older form uses AMQP's certificate if it has none of its own.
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
