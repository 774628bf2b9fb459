//! Parses configuration values, such as numbers, addresses and lists.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub enum LogFormat {
    #[default]
    Text,
    Json,
    Ecs,
}

/// A time of day, in UTC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TimeOfDay {
    /// Since midnight.
    pub minutes: u32,
}

/// `HH:MM`, or `off`.
pub(super) fn time_of_day(value: &toml::Value) -> Result<Option<TimeOfDay>, String> {
    let text = text(value)?;
    if text == "off" {
        return Ok(None);
    }
    let wrong = || format!("'{text}' is neither HH:MM nor 'off'");
    let (hours, minutes) = text.split_once(':').ok_or_else(wrong)?;
    let number = |digits: &str, limit: u32| {
        let two = digits.len() == 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        let number = digits.parse::<u32>().ok();
        let number = number.filter(|number| two && *number < limit);
        number.ok_or_else(wrong)
    };
    let minutes = number(hours, 24)? * 60 + number(minutes, 60)?;
    Ok(Some(TimeOfDay { minutes }))
}

/// A whole number within `low..=high`, which may be written as a string.
pub(super) fn integer<T: TryFrom<u64>>(
    value: &toml::Value,
    low: u64,
    high: u64,
) -> Result<T, String> {
    let number = match value {
        toml::Value::Integer(number) => {
            u64::try_from(*number).map_err(|_| format!("{number} is negative"))?
        }
        toml::Value::String(text) => text
            .trim()
            .parse()
            .map_err(|_| format!("'{text}' is not a whole number"))?,
        other => return Err(format!("{other} is not a whole number")),
    };
    let in_range = T::try_from(number)
        .ok()
        .filter(|_| (low..=high).contains(&number));
    in_range.ok_or_else(|| format!("{number} is not between {low} and {high}"))
}

/// Like [`integer`], but `infinity` is `None`.
pub(super) fn integer_or_infinity<T: TryFrom<u64>>(
    value: &toml::Value,
    low: u64,
    high: u64,
) -> Result<Option<T>, String> {
    match value.as_str() {
        Some("infinity") => Ok(None),
        _ => integer(value, low, high).map(Some),
    }
}

/// A number from 0 to `high`.
pub(super) fn fraction(value: &toml::Value, high: f64) -> Result<f64, String> {
    let number = match value {
        toml::Value::Float(number) => *number,
        toml::Value::Integer(number) => *number as f64,
        toml::Value::String(text) => text
            .trim()
            .parse()
            .map_err(|_| format!("'{text}' is not a number"))?,
        other => return Err(format!("{other} is not a number")),
    };
    if (0.0..=high).contains(&number) {
        Ok(number)
    } else {
        Err(format!("{number} is not between 0 and {high}"))
    }
}

pub(super) fn text(value: &toml::Value) -> Result<String, String> {
    match value {
        toml::Value::String(text) => Ok(text.clone()),
        // The error does not repeat the value, because it may be a password.
        other => {
            let found = other.type_str();
            Err(format!(
                "expected a string, not {found}; put the value in quotes"
            ))
        }
    }
}

/// Parses a log level, by RabbitMQ's name or Warren's, or filter directives. Any other single word
/// is refused, because as a directive it would silence all other output, including errors.
pub fn log_level(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.contains(['=', ',', '[', ':']) {
        let parsed = EnvFilter::try_new(text);
        return match parsed {
            Ok(_) => Ok(with_current_targets(text)),
            Err(error) => Err(format!("'{text}': {error}")),
        };
    }
    let lower = text.to_ascii_lowercase();
    let level = match lower.as_str() {
        "notice" | "warning" => "warn",
        "critical" | "alert" | "emergency" => "error",
        "none" => "off",
        other => other,
    };
    if level.is_empty() || level.parse::<LevelFilter>().is_err() {
        return Err(format!(
            "'{text}' is not a log level (error, warn, info, debug, trace or none)"
        ));
    }
    Ok(level.to_owned())
}

/// The modules of `warren_cluster` that logged in 0.3.0 and have moved, with their current paths.
const MOVED_CLUSTER_MODULES: &[(&str, &str)] = &[
    ("address_announcer", "cluster::address_announcer"),
    ("administration", "cluster::administration"),
    ("disk", "driver::disk"),
    ("erasure", "certificates::erasure"),
    ("event_log", "rpc::event_log"),
    ("fatal", "util::fatal"),
    ("formation", "membership::formation"),
    ("grpc", "net::grpc"),
    ("link", "net::link"),
    ("log_throttle", "util::log_throttle"),
    ("lost_credentials", "certificates::lost_credentials"),
    ("node_rpc", "rpc"),
    ("peers", "driver::peers"),
    ("placement_driver", "cluster::placement_driver"),
    ("renewal", "certificates::renewal"),
    ("signing", "tls::signer"),
    ("watch", "cluster::watch"),
];

/// The directive with the current path of its module, if the module has moved since 0.3.0.
fn with_moved_module(directive: &str) -> Option<String> {
    let (package, path) = directive.trim_start().split_once("::")?;
    let (module, rest) = path.split_at(path.find([':', '=', '[']).unwrap_or(path.len()));
    let current = match (package, module) {
        ("warren_cluster", _) => MOVED_CLUSTER_MODULES.iter().find(|it| it.0 == module)?.1,
        ("warren_links", "link") => "task",
        _ => return None,
    };
    Some(format!("{package}::{current}{rest}"))
}

/// Translates the log targets of released versions, because a directive that matches no module has
/// no effect. In 0.2.0, the broker's modules were in the crate `warren`.
fn with_current_targets(filter: &str) -> String {
    let translate = |directive: &str| {
        let Some(path) = directive.trim_start().strip_prefix("warren::") else {
            return with_moved_module(directive).unwrap_or_else(|| directive.to_owned());
        };
        match path.split([':', '=', '[']).next() {
            Some("node" | "start") => directive.to_owned(),
            Some("admin" | "config" | "http" | "net") => format!("warren_{path}"),
            Some("prometheus") => format!("warren_http::{path}"),
            _ => format!("warren_runtime::{path}"),
        }
    };
    Vec::from_iter(filter.split(',').map(translate)).join(",")
}

/// A string that is not blank.
pub(super) fn name(value: &toml::Value) -> Result<String, String> {
    let text = text(value)?;
    if text.trim().is_empty() {
        return Err("the name must not be empty; omit the key to use the default".into());
    }
    Ok(text)
}

/// A name that fits into AMQP's short strings.
pub(super) fn short_name(value: &toml::Value) -> Result<String, String> {
    let name = name(value)?;
    match name.len() {
        ..=255 => Ok(name),
        bytes => Err(format!(
            "the name has {bytes} bytes, but the maximum is 255"
        )),
    }
}

pub(super) fn boolean(value: &toml::Value) -> Result<bool, String> {
    match value {
        toml::Value::Boolean(flag) => Ok(*flag),
        toml::Value::String(text) if text == "true" => Ok(true),
        toml::Value::String(text) if text == "false" => Ok(false),
        other => Err(format!("{other} is neither true nor false")),
    }
}

/// Selects one of the named choices, ignoring case.
pub(super) fn one_of<T: Copy>(value: &toml::Value, all: &[(&str, T)]) -> Result<T, String> {
    let text = text(value)?;
    let found = all
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(text.trim()));
    found.map(|(_, it)| *it).ok_or_else(|| {
        let names: Vec<&str> = all.iter().map(|(name, _)| *name).collect();
        format!("'{text}' is not one of {}", names.join(", "))
    })
}

/// The values of `key.1`, `key.2` and so on in numerical order, after the named items.
fn numbered(table: &toml::Table) -> impl Iterator<Item = &toml::Value> {
    let mut entries: Vec<_> = table.iter().collect();
    entries.sort_by_key(|(name, _)| name.parse::<u64>().ok());
    entries.into_iter().map(|(_, value)| value)
}

/// One address, a table of addresses under any names, or `none`.
pub(super) fn listeners(value: &toml::Value, ip: IpAddr) -> Result<Vec<SocketAddr>, String> {
    match value {
        toml::Value::Table(all) => numbered(all)
            .map(|it| address(it, (ip, 0).into()))
            .collect(),
        toml::Value::String(text) if text == "none" => Ok(Vec::new()),
        one => Ok(vec![address(one, (ip, 0).into())?]),
    }
}

/// A list of IP addresses and CIDR networks.
pub(super) fn networks(value: &toml::Value) -> Result<Vec<ipnet::IpNet>, String> {
    let network = |text: &String| {
        let parsed = text
            .parse::<IpAddr>()
            .map(Into::into)
            .or_else(|_| text.parse());
        parsed.map_err(|_| format!("'{text}' is not an IP address or a network such as 10.0.0.0/8"))
    };
    list(value)?.iter().map(network).collect()
}

/// An array of strings, numbered keys, or one string with commas.
pub(super) fn list(value: &toml::Value) -> Result<Vec<String>, String> {
    match value {
        toml::Value::Array(items) => items.iter().map(text).collect(),
        toml::Value::Table(items) => numbered(items).map(text).collect(),
        toml::Value::String(all) => Ok(all
            .split(',')
            .map(|item| item.trim().to_owned())
            .filter(|item| !item.is_empty())
            .collect()),
        other => Err(format!("{other} is not a list")),
    }
}

/// A URL path with a leading slash and no trailing one, or the empty string.
pub(super) fn path_prefix(value: &toml::Value) -> Result<String, String> {
    let text = text(value)?;
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "/-._~".contains(it);
    match text.trim_matches('/') {
        "" => Ok(String::new()),
        path if path.chars().all(is_plain) => Ok(format!("/{path}")),
        _ => Err(format!(
            "'{text}' may contain only letters, digits and /-._~"
        )),
    }
}

/// An HTTP URL without a slash at its end. The error does not repeat it, in case it has a secret.
pub(super) fn http_url(value: &toml::Value) -> Result<String, String> {
    let text = text(value)?;
    let text = text.trim().trim_end_matches('/');
    let is_valid = text.parse::<hyper::Uri>().is_ok_and(|url| {
        let host = url.host().unwrap_or_default();
        let port = url.port().map(|it| format!(":{it}")).unwrap_or_default();
        matches!(url.scheme_str(), Some("http" | "https"))
            && !host.is_empty()
            && url
                .authority()
                .is_some_and(|it| *it == format!("{host}{port}"))
    });
    match is_valid && !text.contains(['?', '#']) {
        true => Ok(text.to_owned()),
        false => {
            Err("expected http[s]://HOST[:PORT][/PATH], without credentials or a query".into())
        }
    }
}

/// `IP:PORT`, or only a port, which keeps the IP address of `default`.
pub(super) fn address(value: &toml::Value, default: SocketAddr) -> Result<SocketAddr, String> {
    if let toml::Value::String(text) = value
        && let Some((ip, port)) = text.trim().rsplit_once(':')
    {
        let ip = if ip == "localhost" { "127.0.0.1" } else { ip };
        // RabbitMQ writes IPv6 addresses without brackets.
        let parsed = format!("{ip}:{port}")
            .parse()
            .or_else(|_| format!("[{ip}]:{port}").parse());
        return parsed.map_err(|_| format!("'{text}' is not IP:PORT"));
    }
    Ok(SocketAddr::new(default.ip(), port(value)?))
}

pub(super) fn port(value: &toml::Value) -> Result<u16, String> {
    integer(value, 0, 65_535)
}

pub(super) fn ip(value: &toml::Value) -> Result<IpAddr, String> {
    let text = text(value)?;
    let ip = match text.trim() {
        "localhost" | "loopback" => "127.0.0.1",
        "any" => "0.0.0.0",
        other => other,
    };
    ip.parse()
        .map_err(|_| format!("'{text}' is not an IP address"))
}

pub(super) fn path(value: &toml::Value) -> Result<PathBuf, String> {
    text(value).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_url_needs_a_scheme_and_a_host_and_has_no_secret() {
        let parse = |text: &str| http_url(&text.into());
        assert_eq!(
            parse(" https://[::1]:9/a/ ").as_deref(),
            Ok("https://[::1]:9/a")
        );
        for text in [
            "h:1",
            "s3://h",
            "http://",
            "http://h:x",
            "http://u:p@h",
            "http://h?t=1",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn log_filters_of_released_versions_select_the_same_modules() {
        let filter = log_level("warn,warren::http=debug,warren::tls::files=off,warren::node=info");
        let expected = "warn,warren_http=debug,warren_runtime::tls::files=off,warren::node=info";
        assert_eq!(filter.as_deref(), Ok(expected));
        for (released, current) in [
            ("cluster::link=off", "cluster::net::link=off"),
            ("cluster::link::dial", "cluster::net::link::dial"),
            ("cluster::signing=debug", "cluster::tls::signer=debug"),
            ("cluster::join=debug", "cluster::join=debug"),
            ("links::link=debug", "links::task=debug"),
        ] {
            let expected = format!("info,warren_{current}");
            for filter in [&format!("info,warren_{released}"), &expected] {
                assert_eq!(log_level(filter).as_ref(), Ok(&expected));
            }
        }
    }
}
