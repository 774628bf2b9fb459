//! Builds the configuration of `rabbitmq-server` from RabbitMQ's paths, variables and defaults.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use socket2::{Domain, Socket, Type};

use super::variables::Variables;
use super::{Config, Environment, Error, apply, enabled_plugins, plugins, settings_in};
use crate::formation::SECRET_CHARACTERS_MIN;
use crate::hostname;

impl Config {
    /// The IP address of an AMQP listener for which only a port is configured. RabbitMQ also
    /// listens on IPv6, and many clients resolve `localhost` to `::1`.
    pub(crate) fn amqp_interface(&self) -> IpAddr {
        match self.is_drop_in && has_dual_stack() {
            true => Ipv6Addr::UNSPECIFIED.into(),
            false => self.interface,
        }
    }
}

/// Whether IPv6 is enabled and its sockets also accept IPv4. Most containers have no IPv6.
fn has_dual_stack() -> bool {
    let loopback = SocketAddr::from((Ipv6Addr::LOCALHOST, 0)).into();
    Socket::new(Domain::IPV6, Type::STREAM, None).is_ok_and(|socket| {
        socket.only_v6().is_ok_and(|only| !only) && socket.bind(&loopback).is_ok()
    })
}

/// The node's data directory, for commands that run on the same machine.
pub fn data_dir(environment: &Environment) -> PathBuf {
    let own = environment
        .get("WARREN_DATA_DIR")
        .filter(|it| !it.is_empty());
    // A command must find the node even if the configuration has been broken since its start.
    let configured = || match config(environment) {
        Ok(config) => config.data_dir,
        Err(_) => Variables::with_file(environment)
            .unwrap_or_else(|_| Variables::new(environment))
            .data_dir(),
    };
    own.map_or_else(configured, PathBuf::from)
}

/// Appends `@HOST` to a node name that has no host.
pub fn node_name(name: &str) -> String {
    if name.contains('@') {
        name.to_owned()
    } else {
        format!("{name}@{}", hostname())
    }
}

/// Reads RabbitMQ's files and variables.
///
/// # Errors
/// A setting is invalid, or is unsupported and unsafe to ignore.
pub fn config(environment: &Environment) -> Result<Config, Error> {
    let mut variables = Variables::with_file(environment)?;
    let interface = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let mut config = Config {
        node_name: "rabbit".to_owned(),
        data_dir: variables.data_dir(),
        interface,
        is_drop_in: true,
        ..Config::default()
    };
    for address in [&mut config.http, &mut config.metrics, &mut config.cluster] {
        address.set_ip(interface);
    }
    config.amqp = vec![(config.amqp_interface(), config.amqp[0].port()).into()];
    let files = variables.files(&mut config.notes)?;
    let settings = settings_in(&files, true, &variables.all)?;
    super::record_files(&mut config, &files)?;
    config.amqp_client.configuration_files = files.into_iter().filter(|it| it.is_file()).collect();
    apply(&mut config, variables.settings(settings)?)?;
    config.node_name = node_name(&config.node_name);
    if config.formation.discovers_peers() {
        let cookie = variables.cookie()?;
        if cookie
            .as_ref()
            .is_some_and(|it| it.len() < SECRET_CHARACTERS_MIN)
        {
            config.notes.push(format!(
                "the Erlang cookie has fewer than {SECRET_CHARACTERS_MIN} characters, although its \
                 holder can administer the cluster; use a long random value"
            ));
        }
        config.formation.cookie = cookie;
    }
    if let Some(names) = enabled_plugins::EnabledPlugins::of(&mut variables)?.names {
        plugins::enable(&mut config, &names);
        enabled_plugins::restrict_listeners(&mut config, &names);
    }
    config.notes.extend(rabbitmq_data_warning(&config.data_dir));
    config.notes.extend(variables.unused()?);
    Ok(config)
}

/// Warns about RabbitMQ's data in the same volume, because its queues would seem to be lost.
fn rabbitmq_data_warning(data: &Path) -> Option<String> {
    let mut siblings = std::fs::read_dir(data.parent()?)
        .ok()?
        .flatten()
        .map(|it| it.path());
    let directory = siblings.find(|it| it.join("msg_stores").is_dir())?;
    Some(format!(
        "{} contains RabbitMQ data; Warren does not read or change its users, queues and messages",
        directory.display()
    ))
}
