//! The list of enabled plugins, which decides whether other machines can reach the HTTP listeners.
//!
//! Without its plugin a listener stays on the loopback address, for local health checks. Without
//! any list both plugins count as enabled, as in RabbitMQ's management image.

use std::net::Ipv4Addr;
use std::path::PathBuf;

use super::variables::Variables;
use super::{Config, Environment, Error, erlang, exists, read};
use crate::protocols::OptionalProtocol;

/// The plugins whose listeners stay open on loopback if they are disabled.
pub const LISTENING: [&str; 2] = ["rabbitmq_management", "rabbitmq_prometheus"];

pub struct EnabledPlugins {
    /// `None` if there is no list.
    pub names: Option<Vec<String>>,
    /// `None` if `RABBITMQ_ENABLED_PLUGINS` overrides the file.
    pub file: Option<PathBuf>,
}

impl EnabledPlugins {
    pub fn read(environment: &Environment) -> Result<Self, Error> {
        Self::of(&mut Variables::with_file(environment)?)
    }

    pub(super) fn of(variables: &mut Variables) -> Result<Self, Error> {
        let file = variables.path("ENABLED_PLUGINS_FILE", "/etc/rabbitmq/enabled_plugins");
        if let Some(list) = variables.take("ENABLED_PLUGINS") {
            let names = list.split([',', ' ']).filter(|it| !it.is_empty());
            let all = LISTENING
                .into_iter()
                .chain(OptionalProtocol::ALL.map(OptionalProtocol::plugin));
            let names = Some(match list == "ALL" {
                true => all.map(String::from).collect(),
                false => names.map(String::from).collect(),
            });
            return Ok(Self { names, file: None });
        }
        let names = exists(&file).then(|| erlang::names(&read(&file)?, &file.to_string_lossy()));
        Ok(Self {
            names: names.transpose()?,
            file: Some(file),
        })
    }
}

/// For each of [`LISTENING`], whether `names` contains it or a plugin that depends on it.
pub fn listeners(names: &[String]) -> [bool; 2] {
    let has = |suffix| names.iter().any(|it| it.ends_with(suffix));
    [
        has("_management") || has("rabbitmq_top") || has("rabbitmq_tracing"),
        has("_prometheus"),
    ]
}

pub(super) fn restrict_listeners(config: &mut Config, names: &[String]) {
    let addresses = [
        (&mut config.http, &mut config.https),
        (&mut config.metrics, &mut config.metrics_https),
    ];
    let plugins = LISTENING.into_iter().zip(listeners(names));
    for ((plugin, is_enabled), (plain, tls)) in plugins.zip(addresses) {
        if is_enabled {
            continue;
        }
        if !plain.ip().is_loopback() {
            plain.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        tls.ip = Some(plain.ip());
        let note = format!("{plugin} is not enabled, so its ports are open only on loopback");
        config.notes.push(note);
    }
}
