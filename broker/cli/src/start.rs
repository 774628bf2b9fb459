//! `warren start`: reads the configuration, runs a node until it is told to stop.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::builder::NonEmptyStringValueParser;

use warren_config::{Config, LogFormat, environment, log_level};

/// Flags win over `WARREN_*` variables, those over the file, that over the defaults.
#[derive(clap::Args, Default)]
pub(crate) struct Arguments {
    /// Configuration file: TOML, or a rabbitmq.conf.
    #[arg(long, value_name = "FILE", env = "WARREN_CONFIG")]
    config: Option<PathBuf>,
    /// Folder of the node's data (default: ./warren-data).
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The node's name (default: warren@HOST).
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    node_name: Option<String>,
    /// Where AMQP clients connect (default: 127.0.0.1:5672). Port 0 is any free one.
    #[arg(long, value_name = "IP:PORT")]
    amqp_addr: Option<SocketAddr>,
    /// Where the HTTP API answers (default: 127.0.0.1:15672).
    #[arg(long, value_name = "IP:PORT")]
    http_addr: Option<SocketAddr>,
    /// Where Prometheus reads metrics (default: 127.0.0.1:15692).
    #[arg(long, value_name = "IP:PORT")]
    metrics_addr: Option<SocketAddr>,
    /// Where other nodes connect (default: 127.0.0.1:25672).
    #[arg(long, value_name = "IP:PORT")]
    cluster_addr: Option<SocketAddr>,
    /// Where other nodes reach this one's cluster port (default: where it listens).
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// The zone (availability zone, rack) that the node is in.
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Join the cluster of the node there (ignored on a folder that has joined).
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "await_join")]
    join: Vec<String>,
    /// The file that the join token is in.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["token", "await_join"])]
    token_file: Option<PathBuf>,
    /// The join token (or in the environment: WARREN_JOIN_TOKEN). The process list may show it.
    #[arg(long, value_name = "TOKEN", conflicts_with = "await_join")]
    token: Option<String>,
    /// The first node of a cluster writes a join token there; one that joins waits for it.
    #[arg(long, value_name = "FILE")]
    bootstrap_token_file: Option<PathBuf>,
    /// Nodes that the cluster is to have: that token and its file go when they have joined.
    #[arg(long, value_name = "NODES", value_parser = clap::value_parser!(u16).range(1..))]
    bootstrap_expect: Option<u16>,
    /// Wait for `warren node add`, which is given the fingerprint and code that this prints.
    #[arg(long)]
    await_join: bool,
    /// Start a new cluster on an empty data folder, although the node belonged to another one.
    #[arg(long, conflicts_with_all = ["join", "token", "await_join"])]
    new_cluster: bool,
    /// error, warn, info, debug, trace or filter directives (default: info).
    #[arg(long, value_name = "LEVEL", value_parser = log_level)]
    log_level: Option<String>,
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<LogFormat>,
    /// Check the configuration and exit.
    #[arg(long)]
    pub(super) check: bool,
}

/// The server's entry points. The binary passes them in, so this crate does not link the server.
pub struct Server {
    /// Validates a configuration and the log file without starting anything.
    pub check: fn(&Config, Option<&Path>) -> anyhow::Result<()>,
    /// Runs a node until it stops, and returns the exit code.
    pub run: fn(Config) -> anyhow::Result<i32>,
}

/// Runs a node and returns the exit code.
pub(crate) fn run(arguments: &Arguments, server: &Server) -> anyhow::Result<i32> {
    run_with(arguments.load(Config::default())?, arguments, server)
}

pub(super) fn run_with(
    config: Config,
    arguments: &Arguments,
    server: &Server,
) -> anyhow::Result<i32> {
    if !arguments.check {
        return (server.run)(config);
    }
    (server.check)(&config, config.log_file().as_deref())?;
    println!("configuration ok");
    Ok(0)
}

impl Arguments {
    /// Applies the configuration file, the `WARREN_*` variables and the flags to `defaults`.
    pub(super) fn load(&self, defaults: Config) -> anyhow::Result<Config> {
        let mut config = defaults.load(self.config.as_deref(), &environment())?;
        self.apply(&mut config);
        Ok(config)
    }

    fn apply(&self, config: &mut Config) {
        config.bootstrap_expect = self.bootstrap_expect.or(config.bootstrap_expect);
        if let Some(dir) = &self.data_dir {
            config.data_dir.clone_from(dir);
        }
        if let Some(name) = &self.node_name {
            config.node_name.clone_from(name);
        }
        if let Some(address) = self.amqp_addr {
            config.amqp = vec![address];
        }
        if let Some(address) = self.http_addr {
            config.http = address;
        }
        if let Some(address) = self.metrics_addr {
            config.metrics = address;
        }
        if let Some(address) = self.cluster_addr {
            config.cluster = address;
        }
        self.apply_cluster(config);
        if let Some(level) = &self.log_level {
            config.logging.console.level = Some(level.clone());
        }
        if let Some(format) = self.log_format {
            config.logging.console.format = format;
        }
    }
    fn apply_cluster(&self, config: &mut Config) {
        if let Some(address) = &self.advertise {
            config.advertise = Some(address.clone());
        }
        if let Some(zone) = &self.zone {
            config.zone.clone_from(zone);
        }
        if !self.join.is_empty() {
            config.join.clone_from(&self.join);
        }
        if let Some(token) = &self.token {
            config.join_token = Some(token.clone());
        }
        if let Some(path) = &self.token_file {
            config.join_token_file = Some(path.clone());
        }
        if let Some(path) = &self.bootstrap_token_file {
            config.bootstrap_token_file = Some(path.clone());
        }
        config.await_join |= self.await_join;
        config.new_cluster |= self.new_cluster;
    }
}
