//! Provides the broker under test: an external one, or a `warren` node or cluster started for the
//! run.
//!
//! A started node gets free ports, an empty data directory and a log file. In a cluster, clients
//! are spread over the nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use warren_launcher::{
    ANY_PORTS, Running, Starting, add_start_arguments, address, set_aged, until, vary_threads,
};

use crate::list;
use crate::outcome::Outcome;

/// The time in which all shards of a cluster must have their replicas.
const SETTLE_LIMIT: Duration = Duration::from_secs(60);
/// The largest allowed value of `WARREN_CLUSTER`.
const NODES_MAX: usize = 9;
/// The clients, in the order in which nodes are assigned to them.
const CLIENTS: [&str; 7] = [
    "raw",
    "lapin",
    "pika",
    "amqplib",
    "amqp091-go",
    "java",
    "frameworks",
];
/// The handshake timeout of a started broker. RabbitMQ's default is 10 s.
const HANDSHAKE_TIMEOUT_MS: &str = "3000";

/// The directory for the tests' builds and files.
pub(crate) fn scratch_folder() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("conformance")
}

/// The broker under test.
pub(crate) struct Broker {
    source: Source,
    started: OnceLock<Result<Vec<String>, String>>,
    running: Mutex<Vec<Node>>,
}

enum Source {
    Urls(Vec<String>),
    Binary {
        binary: PathBuf,
        nodes: usize,
    },
    /// No valid broker is configured, so every check has this outcome.
    None(Outcome),
}

struct Node {
    running: Running,
    folder: PathBuf,
}

impl Broker {
    /// Reads `AMQP_URL`, `WARREN_BIN` and `WARREN_CLUSTER`, without starting a broker yet.
    pub(crate) fn from_environment() -> Self {
        let set = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let source = match (set("AMQP_URL"), set("WARREN_BIN")) {
            (Some(urls), _) => Source::Urls(urls.split(',').map(str::to_owned).collect()),
            (None, Some(binary)) => match set("WARREN_CLUSTER").map(|text| text.parse()) {
                None => Source::binary(binary, 1),
                Some(Ok(nodes @ 1..=NODES_MAX)) => Source::binary(binary, nodes),
                Some(_) => Source::None(Outcome::Failed(format!(
                    "WARREN_CLUSTER must be a number from 1 to {NODES_MAX}"
                ))),
            },
            (None, None) => Source::None(Outcome::CannotRun(
                "set AMQP_URL (a running broker) or WARREN_BIN (the warren to start)".to_owned(),
            )),
        };
        Self {
            source,
            started: OnceLock::new(),
            running: Mutex::default(),
        }
    }

    /// The AMQP URL that a client tests, starting the broker at first use.
    pub(crate) fn url(&self, client: &str) -> Result<&str, Outcome> {
        let urls = match &self.source {
            Source::Urls(urls) => urls,
            Source::None(outcome) => return Err(outcome.clone()),
            Source::Binary { binary, nodes } => {
                let started = self.started.get_or_init(|| {
                    self.start(binary, *nodes)
                        .map_err(|error| format!("{error:#}"))
                });
                let failed = |reason: &String| Outcome::Failed(reason.clone());
                started.as_ref().map_err(failed)?
            }
        };
        let at = CLIENTS.iter().position(|known| *known == client);
        let at = at.expect("every client is in the list");
        Ok(&urls[at % urls.len()])
    }

    /// Whether the operator's setup for this check exists. The suite creates it in a broker that it
    /// starts. For an external broker, `AMQP_OPERATED` lists the prepared checks.
    pub(crate) fn is_operated_for(&self, check: &str) -> bool {
        let needs_operator = list::OPERATED.iter().any(|(needing, _)| *needing == check);
        let named = std::env::var("AMQP_OPERATED").unwrap_or_default();
        let is_named = named.split(',').any(|it| it == check);
        !needs_operator || is_named || matches!(self.source, Source::Binary { .. })
    }

    /// Warren supports everything that the suite checks, so only an external broker may lack a
    /// feature. Otherwise, a broken exchange type would look like a disabled plugin.
    pub(crate) fn judge(&self, outcome: Outcome) -> Outcome {
        match (&self.source, outcome) {
            (Source::Binary { .. }, Outcome::Unsupported(reason)) => {
                Outcome::Failed(format!("Warren must not skip this check: {reason}"))
            }
            (_, outcome) => outcome,
        }
    }

    fn start(&self, binary: &Path, count: usize) -> Result<Vec<String>> {
        let mut nodes = self.running.lock().expect("no holder panics");
        let mut urls = Vec::new();
        for number in 0..count {
            let folder = scratch_folder().join(format!("broker-{}-{number}", std::process::id()));
            let mut command = Command::new(binary);
            // A single node has one connection thread, and three nodes have 2, 4 and 8.
            vary_threads(&mut command, number + usize::from(count > 1));
            if count > 1 {
                set_aged(&mut command);
            }
            let node = start_node(command, folder, nodes.first())?;
            let amqp = address(&node.running.ready_line, "amqp")?;
            urls.push(format!("amqp://guest:guest@{amqp}/%2f"));
            nodes.push(node);
        }
        for (check, words) in list::OPERATED {
            run(binary, &nodes[0], words).with_context(|| format!("the setting for {check}"))?;
        }
        if count > 1 {
            settle(binary, &nodes)?;
        }
        Ok(urls)
    }

    /// Stops the nodes that the suite has started. Each must exit with status 0.
    pub(crate) fn stop(&self) -> Result<(), String> {
        for node in self.running.lock().expect("no holder panics").drain(..) {
            node.running.stop().map_err(|error| format!("{error:#}"))?;
            fs::remove_dir_all(&node.folder).map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

impl Source {
    fn binary(binary: String, nodes: usize) -> Self {
        Self::Binary {
            binary: PathBuf::from(binary),
            nodes,
        }
    }
}

/// Starts a node, which joins `first` if that is given.
fn start_node(mut command: Command, folder: PathBuf, first: Option<&Node>) -> Result<Node> {
    fs::create_dir_all(&folder)?;
    let data = folder.join("data");
    add_start_arguments(&mut command, &data, ANY_PORTS);
    let token = first.map_or(&folder, |first| &first.folder).join("token");
    command.arg("--bootstrap-token-file").arg(token);
    if let Some(first) = first {
        command.args(["--join", address(&first.running.ready_line, "cluster")?]);
    }
    command.env_remove("WARREN_CLUSTER");
    command.env("WARREN_HANDSHAKE_TIMEOUT", HANDSHAKE_TIMEOUT_MS);
    let running = Starting::spawn(&mut command, folder.join("log"))?.wait(&data)?;
    Ok(Node { running, folder })
}

/// Runs a `warren` subcommand as the node's administrator, and returns its output.
fn run(binary: &Path, node: &Node, words: &[&str]) -> Result<String> {
    let mut command = Command::new(binary);
    command.args(words).arg("--data-dir");
    let output = command.arg(node.folder.join("data")).output()?;
    let [text, error] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    ensure!(output.status.success(), "{text}{error}");
    Ok(text.into_owned())
}

/// Waits until the cluster reports that all nodes have joined and all replicas are in place.
fn settle(binary: &Path, nodes: &[Node]) -> Result<()> {
    let mut last = String::new();
    let settled = until("the cluster to settle", SETTLE_LIMIT, || {
        let output = run(binary, &nodes[0], &["cluster", "status", "--json"]);
        last = output.unwrap_or_else(|error| error.to_string());
        let status: Value = serde_json::from_str(&last).unwrap_or_default();
        let joined = status["nodes"].as_array().map_or(0, Vec::len);
        Ok(joined == nodes.len() && status["settled"] == true)
    });
    settled.context(last)
}
