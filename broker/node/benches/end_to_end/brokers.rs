//! Selects the brokers to measure, and starts local nodes on free loopback ports.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use warren_launcher::{self as launcher, Running, Starting};

/// Not `AMQP_URL`, which may be set for an application and name a production broker.
const URL: &str = "WARREN_BENCH_URL";
/// The only variable that local nodes inherit.
const THREADS: &str = "WARREN_IO_THREADS";

pub(crate) enum Target {
    External(Vec<String>),
    Local {
        nodes: usize,
        started: Option<Cluster>,
    },
}

impl Target {
    /// The broker in `WARREN_BENCH_URL`, or else one local node and then three.
    pub(crate) fn from_environment() -> Result<Vec<Self>> {
        let Some(urls) = env::var_os(URL) else {
            return Ok([1, 3]
                .map(|nodes| Self::Local {
                    nodes,
                    started: None,
                })
                .into());
        };
        let urls = Vec::from_iter(urls.to_string_lossy().split(',').map(str::to_owned));
        ensure!(
            urls.iter().all(|url| url.starts_with("amqp://")),
            "{URL} must be a comma-separated list of amqp:// URLs; for TLS, use `warren perf`"
        );
        Ok(vec![Self::External(urls)])
    }

    pub(crate) fn name(&self) -> String {
        match self {
            Self::External(_) => "external".to_owned(),
            Self::Local { nodes, .. } => format!("{nodes}-node"),
        }
    }

    /// One URL per node. The first call starts local nodes.
    pub(crate) fn urls(&mut self) -> Result<&[String]> {
        Ok(match self {
            Self::External(urls)
            | Self::Local {
                started: Some(Cluster { urls, .. }),
                ..
            } => urls,
            Self::Local { nodes, started } => &started.insert(Cluster::start(*nodes)?).urls,
        })
    }
}

/// Local nodes. Dropping the cluster kills them and deletes their data.
pub(crate) struct Cluster {
    nodes: Vec<Running>,
    urls: Vec<String>,
    directory: PathBuf,
}

impl Cluster {
    fn start(count: usize) -> Result<Self> {
        // The system's temporary directory may be in memory, where a sync costs nothing.
        let name = format!("bench-{}-{count}", std::process::id());
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        fs::create_dir_all(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        let mut cluster = Self {
            nodes: Vec::new(),
            urls: Vec::new(),
            directory,
        };
        for number in 1..=count {
            cluster
                .add(number)
                .with_context(|| format!("cannot start node {number}"))?;
        }
        launcher::until("all replicas to be placed", launcher::READY_LIMIT, || {
            cluster.is_settled()
        })?;
        Ok(cluster)
    }

    fn add(&mut self, number: usize) -> Result<()> {
        let data = self.directory.join(number.to_string());
        let mut command = warren();
        command.envs(env::var_os(THREADS).map(|threads| (THREADS, threads)));
        launcher::add_start_arguments(&mut command, &data, launcher::ANY_PORTS);
        command.arg(format!("--node-name=bench{number}@localhost"));
        command
            .arg("--bootstrap-token-file")
            .arg(self.directory.join("token"));
        if let Some(first) = self.nodes.first() {
            command.args(["--join", launcher::address(&first.ready_line, "cluster")?]);
        }
        let node = Starting::spawn(&mut command, data.with_extension("log"))?.wait(&data)?;
        let address = launcher::address(&node.ready_line, "amqp")?;
        self.urls.push(format!("amqp://guest:guest@{address}/%2f"));
        self.nodes.push(node);
        Ok(())
    }

    /// Whether every node leads a shard, and no replica remains to be moved.
    fn is_settled(&self) -> Result<bool> {
        let mut command = warren();
        command.args(["cluster", "status", "--json", "--data-dir"]);
        let output = command.arg(self.directory.join("1")).output()?;
        let status: Value = serde_json::from_slice(&output.stdout).with_context(|| {
            format!(
                "`warren cluster status` failed: {}",
                String::from_utf8_lossy(&output.stderr)
            )
        })?;
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let leaders = nodes.filter(|node| node["leaders"].as_u64() > Some(0));
        Ok(status["settled"] == true && leaders.count() == self.nodes.len())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.clear();
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            eprintln!("cannot remove {}: {error}", self.directory.display());
        }
    }
}

/// Runs `WARREN_BIN`, or else the binary that cargo built for this benchmark. The environment is
/// empty, because a variable such as `WARREN_SERVER` could name another cluster.
fn warren() -> Command {
    let binary = env::var_os("WARREN_BIN");
    let mut command = Command::new(binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_warren").into()));
    command.env_clear();
    command
}
