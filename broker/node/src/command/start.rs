//! `warren start`: reads the configuration, runs a node until it is told to stop.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::builder::NonEmptyStringValueParser;

use crate::config::{Config, LogFormat, environment, log_level};
use crate::definitions::first_user;
use crate::node::{self, telemetry};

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

/// Runs a node; gives the exit code.
pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<i32> {
    run_with(arguments.load(Config::default())?, arguments)
}

/// Prints the warnings, and reads the files that the configuration names.
pub(super) fn check(config: &Config, log_file: Option<&Path>) -> anyhow::Result<()> {
    for note in &config.notes {
        eprintln!("warren: warning: {note}");
    }
    // Only the first start of a cluster's first node looks at it.
    if config.join.is_empty() && !config.data_dir.join("lane-0").exists() {
        first_user(config)?;
    }
    crate::ports::Port::configured(config)?;
    node::preload::Preload::read(config)?;
    log_file.map_or(Ok(()), node::log_file::check)?;
    motd(config).map(drop)
}

fn motd(config: &Config) -> anyhow::Result<String> {
    let Some(path) = &config.logging.motd_file else {
        return Ok(String::new());
    };
    std::fs::read_to_string(path).with_context(|| format!("motd_file: {}", path.display()))
}

pub(super) fn run_with(config: Config, arguments: &Arguments) -> anyhow::Result<i32> {
    if arguments.check {
        check(&config, config.log_file().as_deref())?;
        println!("configuration ok");
        return Ok(0);
    }
    let motd = motd(&config)?;
    telemetry::start(&config)?;
    motd.lines().for_each(|line| tracing::info!("{line}"));
    for note in &config.notes {
        tracing::warn!("{note}");
    }
    #[cfg(target_env = "gnu")]
    crate::ALLOCATOR.start().context("cannot start a thread")?;
    let cores = std::thread::available_parallelism().map_or(2, usize::from);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(config.io_threads(cores))
        .thread_name("warren-io")
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    match runtime.block_on(node::run(config)) {
        Ok(code) => Ok(code),
        Err(error) => {
            // Behind what the log says already, and without waiting for whoever reads it.
            telemetry::say_why(&error);
            Ok(1)
        }
    }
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
