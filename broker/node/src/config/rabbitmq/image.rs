//! A node that is started as `rabbitmq-server`: RabbitMQ's places, variables and defaults.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use socket2::{Domain, Socket, Type};

use super::{Config, Environment, Error, Setting, apply, conf, erlang, plugins, read, settings_in};
use crate::config::hostname;

/// Variables, without `RABBITMQ_`, and their keys. With `_FILE` they name a file with the value.
const VARIABLES: [(&str, &str); 5] = [
    ("DEFAULT_USER", "default_user"),
    ("DEFAULT_PASS", "default_pass"),
    ("DEFAULT_VHOST", "default_vhost"),
    ("NODENAME", "warren.node_name"),
    ("DIST_PORT", "warren.cluster_addr"),
];

/// The `RABBITMQ_` variables that nobody has asked for yet.
struct Variables(Environment);

impl Variables {
    fn new(environment: &Environment) -> Self {
        let set = environment.iter().filter(|(_, value)| !value.is_empty());
        let own = set.filter_map(|(name, value)| {
            Some((name.strip_prefix("RABBITMQ_")?.to_owned(), value.clone()))
        });
        Self(own.collect())
    }

    fn path(&mut self, name: &str, usual: &str) -> PathBuf {
        self.0
            .remove(name)
            .unwrap_or_else(|| usual.to_owned())
            .into()
    }

    /// Below both of the folders that people mount.
    fn data_dir(&mut self) -> PathBuf {
        let base = self.path("MNESIA_BASE", "/var/lib/rabbitmq/mnesia");
        self.0
            .remove("MNESIA_DIR")
            .map_or(base, PathBuf::from)
            .join("warren")
    }

    /// Takes those of `rabbitmq-env.conf` that the environment does not have.
    fn add_file(&mut self) -> Result<(), Error> {
        let path = self.path("CONF_ENV_FILE", "/etc/rabbitmq/rabbitmq-env.conf");
        if !exists(&path) {
            return Ok(());
        }
        let text = read(&path)?.replace("export ", "");
        for line in conf::settings(&text, &path.display().to_string(), &Environment::new())? {
            if line.value.contains(['$', '`']) {
                return Err(
                    line.refused("no shell reads this file: write the value itself".to_owned())
                );
            }
            let unquoted = line
                .value
                .strip_prefix('"')
                .and_then(|it| it.strip_suffix('"'));
            let name = line.key.trim_start_matches("RABBITMQ_").to_owned();
            self.0
                .entry(name)
                .or_insert_with(|| unquoted.unwrap_or(&line.value).to_owned());
        }
        Ok(())
    }

    /// In the order in which they count.
    fn files(&mut self) -> Result<Vec<PathBuf>, Error> {
        let is_named = self.0.contains_key("CONFIG_FILE");
        let main = self.path("CONFIG_FILE", "/etc/rabbitmq/rabbitmq");
        let spellings = [
            main.clone(),
            main.with_added_extension("conf"),
            main.with_added_extension("config"),
        ];
        let found = spellings.into_iter().find(|it| exists(it));
        // A folder is what Docker mounts in place of a file that is not there.
        found.as_deref().map(read).transpose()?;
        if is_named && found.is_none() {
            return Err(Error::Read {
                path: main,
                cause: std::io::ErrorKind::NotFound.into(),
            });
        }
        let mut more = self.path("CONFIG_FILES", "/etc/rabbitmq/conf.d");
        if more.ends_with("*.conf") {
            more.pop();
        }
        let advanced = self.path("ADVANCED_CONFIG_FILE", "/etc/rabbitmq/advanced.config");
        Ok(found
            .into_iter()
            .chain([more, advanced])
            .filter(|it| exists(it))
            .collect())
    }

    /// Those of the files, and behind them those of the variables.
    fn settings(&mut self, mut settings: Vec<Setting>) -> Result<Vec<Setting>, Error> {
        let place = |name: &str| format!("environment variable RABBITMQ_{name}");
        for name in ["SERVER_ADDITIONAL_ERL_ARGS", "SERVER_START_ARGS"] {
            settings.extend(erlang::flags(
                &self.0.remove(name).unwrap_or_default(),
                &place(name),
            )?);
        }
        let has_listeners = settings
            .iter()
            .any(|it| it.key.starts_with("listeners.tcp"));
        let mut set = |name, key: &str, value| {
            settings.push(Setting {
                place: place(name),
                key: key.to_owned(),
                value,
            });
        };
        for (name, key) in VARIABLES {
            if let Some(file) = self.0.remove(&format!("{name}_FILE")) {
                set(
                    name,
                    key,
                    read(Path::new(&file))?.trim_end_matches('\n').to_owned(),
                );
            }
            if let Some(value) = self.0.remove(name) {
                set(name, key, value);
            }
        }
        let (ip, port) = (self.0.remove("NODE_IP_ADDRESS"), self.0.remove("NODE_PORT"));
        if !has_listeners && (ip.is_some() || port.is_some()) {
            let ip = ip.map_or_else(String::new, |ip| ip + ":");
            let port = port.as_deref().unwrap_or("5672");
            set("NODE_PORT", "listeners.tcp", ip + port);
        }
        if let Some(name) = self
            .0
            .keys()
            .find(|it| it.contains("SSL_") && it.ends_with("FILE"))
        {
            let cause = "TLS is set up by ssl_options in rabbitmq.conf".to_owned();
            return Err(Error::Malformed {
                place: place(name),
                cause,
            });
        }
        Ok(settings)
    }

    fn plugins(&mut self) -> Result<Vec<String>, Error> {
        let file = self.path("ENABLED_PLUGINS_FILE", "/etc/rabbitmq/enabled_plugins");
        match self.0.remove("ENABLED_PLUGINS") {
            Some(names) => Ok(names.split(',').map(|it| it.trim().to_owned()).collect()),
            None if file.is_file() => erlang::names(&read(&file)?, &file.display().to_string()),
            None => Ok(Vec::new()),
        }
    }
}

impl Config {
    /// Where AMQP listens when a port alone is given. RabbitMQ has IPv6 there, too, and many
    /// clients take `localhost` for `::1`.
    pub(in crate::config) fn amqp_interface(&self) -> IpAddr {
        match self.is_drop_in && has_dual_stack() {
            true => Ipv6Addr::UNSPECIFIED.into(),
            false => self.interface,
        }
    }
}

/// Whether IPv6 is on, which it is not in most containers, and its sockets take IPv4, too.
fn has_dual_stack() -> bool {
    let loopback = SocketAddr::from((Ipv6Addr::LOCALHOST, 0)).into();
    Socket::new(Domain::IPV6, Type::STREAM, None).is_ok_and(|socket| {
        socket.only_v6().is_ok_and(|only| !only) && socket.bind(&loopback).is_ok()
    })
}

/// Also what cannot be looked at: a node must not start without it, and its reader says why.
fn exists(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

/// The plugins that a node is asked for, for the commands beside it.
pub(crate) fn enabled_plugins(environment: &Environment) -> Result<Vec<String>, Error> {
    let mut variables = Variables::new(environment);
    variables.add_file()?;
    variables.plugins()
}

/// Where the node has its data, for the commands beside it.
pub(crate) fn data_dir(environment: &Environment) -> PathBuf {
    let own = environment
        .get("WARREN_DATA_DIR")
        .filter(|it| !it.is_empty());
    let configured = || {
        config(environment)
            .map_or_else(|_| Variables::new(environment).data_dir(), |it| it.data_dir)
    };
    own.map_or_else(configured, PathBuf::from)
}

/// A node's whole name, of one that may lack the machine's.
pub(crate) fn node_name(name: &str) -> String {
    if name.contains('@') {
        name.to_owned()
    } else {
        format!("{name}@{}", hostname())
    }
}

/// What RabbitMQ's files and variables say.
///
/// # Errors
/// Where one of them is wrong, or asks for what it is not safe to pass over.
pub(crate) fn config(environment: &Environment) -> Result<Config, Error> {
    let mut variables = Variables::new(environment);
    variables.add_file()?;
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
    let mut settings = Vec::new();
    for path in variables.files()? {
        settings.extend(settings_in(&path, environment)?);
    }
    apply(&mut config, variables.settings(settings)?)?;
    config.node_name = node_name(&config.node_name);
    config.notes.extend(
        variables
            .plugins()?
            .iter()
            .filter_map(|it| plugins::note(it)),
    );
    config.notes.extend(left_behind(&config.data_dir));
    let unused = variables.0.keys().map(|it| {
        let hint = match it.as_str() {
            "LOAD_DEFINITIONS" => ": the key load_definitions loads a file",
            _ => "",
        };
        format!("environment variable RABBITMQ_{it} is passed over, unless a file names it{hint}")
    });
    config.notes.extend(unused);
    Ok(config)
}

/// A word about a RabbitMQ's data in the same volume: its queues would seem to be lost.
fn left_behind(data: &Path) -> Option<String> {
    let mut beside = std::fs::read_dir(data.parent()?)
        .ok()?
        .flatten()
        .map(|it| it.path());
    let folder = beside.find(|it| it.join("msg_stores").is_dir())?;
    Some(format!(
        "{} has a RabbitMQ's users, queues and messages: they are left alone, and not read",
        folder.display()
    ))
}
