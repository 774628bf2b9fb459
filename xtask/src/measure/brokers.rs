//! Starts the brokers to be measured, each with its own ports and directory. Dropping a broker
//! stops it by process id and deletes its data.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use warren_launcher::{self as launcher, Process, Starting, free_port};

use crate::run::Call;
use crate::workspace::Workspace;

/// Debian's scripts, without the wrapper that changes the user.
const DEBIAN_RABBITMQ: &str = "/usr/lib/rabbitmq/bin";
/// Names another directory with `rabbitmq-server`, `rabbitmqctl`, `erl` and `epmd`.
const RABBITMQ_VARIABLE: &str = "WARREN_RABBITMQ";
/// Between the ports of `warren dev` and those of somebody's own.
pub(super) const DEV_OFFSET: &str = "3000";

/// A running broker.
#[derive(Debug)]
pub(crate) struct Broker {
    pub(crate) name: &'static str,
    pub(crate) version: String,
    /// Where AMQP is spoken, with a user who may do everything; of several nodes with commas.
    pub(crate) uri: String,
    /// The processes that do the work, a node each: whose CPU time and memory count.
    pub(crate) pids: Vec<u32>,
    /// The processes to stop at the end.
    children: Vec<Process>,
    /// The output of `warren` up to its ready line.
    output: String,
    /// The port of Erlang's name service that was started along.
    epmd_port: Option<u16>,
    folder: PathBuf,
    /// The data of Warren's first node, which has the administrator's certificate.
    pub(super) data: PathBuf,
}

impl Broker {
    /// One of which nothing runs yet.
    fn new(name: &'static str, version: String, folder: &Path) -> Self {
        Self {
            name,
            version,
            uri: String::new(),
            pids: Vec::new(),
            children: Vec::new(),
            output: String::new(),
            epmd_port: None,
            folder: folder.to_owned(),
            data: folder.join("data"),
        }
    }

    /// Starts the `warren` at `binary`, with `flags` on top.
    ///
    /// # Errors
    /// When it does not say that it is ready.
    pub(crate) fn warren(binary: &Path, flags: &[&str]) -> Result<Self> {
        let mut broker = Self::new("warren", version(binary)?, &folder("warren")?);
        let mut command = Command::new(binary);
        launcher::add_start_arguments(&mut command, &broker.data, launcher::ANY_PORTS);
        broker.start_warren(command.args(flags))?;
        broker.uri = uri([launcher::address(&broker.output, "amqp")?.to_owned()].into_iter());
        broker.pids = vec![broker.children[0].0.id()];
        broker.announce();
        Ok(broker)
    }

    /// Starts so many nodes as `warren dev` does, with all shards in place.
    ///
    /// # Errors
    /// When it does not say that it is ready.
    pub(crate) fn warren_cluster(binary: &Path, nodes: usize) -> Result<Self> {
        let folder = folder("warren-cluster")?;
        let mut command = Command::new(binary);
        command.args(["dev", "--nodes", &nodes.to_string()]);
        command.args(["--port-offset", DEV_OFFSET, "--keep"]);
        let mut broker = Self::new("warren", version(binary)?, &folder);
        broker.start_warren(command.arg(folder.join("data")))?;
        broker.data.push("node-1");
        let nodes = || broker.output.lines().filter_map(node_line);
        broker.uri = uri(nodes().map(|(_, amqp)| amqp));
        broker.pids = nodes().map(|(pid, _)| pid).collect();
        broker.announce();
        Ok(broker)
    }

    /// Where one of [`Self::warren_cluster`]'s nodes, from 0, has its port `http`, or `metrics`.
    pub(super) fn address(&self, node: usize, port: &str) -> Option<String> {
        let mut words = self.output.split_whitespace();
        words.by_ref().filter(|word| *word == port).nth(node)?;
        words.next().map(str::to_owned)
    }

    /// Starts the RabbitMQ in `WARREN_RABBITMQ`, or else Debian's. `None` if there is neither.
    ///
    /// # Errors
    /// When it does not answer in time.
    pub(crate) fn rabbitmq() -> Result<Option<Self>> {
        Self::rabbitmq_nodes(1, "")
    }

    /// Like [`Self::rabbitmq`], with the shovel plugin.
    pub(super) fn rabbitmq_with_shovel() -> Result<Option<Self>> {
        Self::rabbitmq_nodes(1, "rabbitmq_shovel")
    }

    pub(super) const fn is_rabbitmq(&self) -> bool {
        self.epmd_port.is_some()
    }

    /// Runs `rabbitmqctl` against the first node of a RabbitMQ.
    pub(super) fn rabbitmqctl(&self) -> Call {
        Call::new(rabbitmq_directory().join("rabbitmqctl"))
            .args(["--silent", "-n", &node_name(0)])
            .env("PATH", rabbitmq_path())
            .env("HOME", self.folder.to_string_lossy())
            .env(
                "ERL_EPMD_PORT",
                self.epmd_port.unwrap_or_default().to_string(),
            )
    }

    /// Starts three of them as a cluster.
    ///
    /// # Errors
    /// As [`Self::rabbitmq`].
    pub(crate) fn rabbitmq_cluster() -> Result<Option<Self>> {
        let broker = Self::rabbitmq_nodes(3, "")?;
        if let Some(broker) = &broker {
            broker
                .rabbitmqctl()
                .args(["await_online_nodes", "3"])
                .run()?;
        }
        Ok(broker)
    }

    fn rabbitmq_nodes(count: usize, plugins: &str) -> Result<Option<Self>> {
        let server = rabbitmq_directory().join("rabbitmq-server");
        if !server.exists() {
            let is_named = std::env::var_os(RABBITMQ_VARIABLE).is_some();
            ensure!(
                !is_named,
                "{RABBITMQ_VARIABLE} is set, but {} is missing",
                server.display()
            );
            return Ok(None);
        }
        let folder = folder("rabbitmq")?;
        let epmd_port = free_port()?;
        let mut broker = Self::new("rabbitmq", String::new(), &folder);
        broker.epmd_port = Some(epmd_port);
        let version = broker.rabbitmqctl().arg("version").quiet().output()?;
        version.trim().clone_into(&mut broker.version);
        let mut nodes = Vec::new();
        for at in 0..count {
            let port = free_port()?;
            let folder = broker.folder.join(at.to_string());
            fs::create_dir(&folder).context("cannot make a folder")?;
            let plugins = format!("[{plugins}].\n");
            fs::write(folder.join("enabled_plugins"), plugins).context("cannot write plugins")?;
            let child = start_rabbitmq(&folder, (at, count), (port, epmd_port))?;
            nodes.push((folder.join("pid"), port));
            broker.children.push(child.process);
        }
        broker.uri = uri(nodes.iter().map(|(_, port)| format!("127.0.0.1:{port}")));
        launcher::until("RabbitMQ to answer", launcher::READY_LIMIT, || {
            for (child, (pid_file, _)) in broker.children.iter_mut().zip(&nodes) {
                if let Some(status) = child.0.try_wait()? {
                    let log = launcher::tail(&pid_file.with_file_name("stderr"));
                    bail!("RabbitMQ exited with {status}: {log}");
                }
            }
            let pid = |file: &PathBuf| fs::read_to_string(file).ok()?.trim().parse().ok();
            broker.pids = nodes.iter().filter_map(|(file, _)| pid(file)).collect();
            Ok(broker.pids.len() == count && nodes.iter().all(|(_, port)| answers(*port)))
        })?;
        broker.announce();
        Ok(Some(broker))
    }

    /// Where a file may be that goes with the broker.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    fn start_warren(&mut self, command: &mut Command) -> Result<()> {
        let starting = start(command, &self.folder)?;
        let output = starting.output_until("ready");
        // `warren dev` must be stopped gracefully even after a failure, so that it stops its nodes.
        self.children.push(starting.process);
        self.output = output?.0.join("\n");
        Ok(())
    }

    fn announce(&self) {
        let (name, version) = (self.name, &self.version);
        println!("# {name} {version} is pid {:?} at {}", self.pids, self.uri);
    }

    fn stop(&mut self) -> Result<()> {
        let mut children = std::mem::take(&mut self.children);
        children.iter_mut().try_for_each(Process::terminate)?;
        for child in &mut children {
            launcher::wait(&mut child.0, launcher::STOP_LIMIT)?;
        }
        Ok(())
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        if let Err(error) = self.stop() {
            eprintln!("xtask: {error:#}; the broker was killed");
        }
        if let Some(port) = self.epmd_port {
            // Ends only the one that listens on this port; it may have ended by itself.
            let epmd = Command::new("epmd")
                .env("PATH", rabbitmq_path())
                .args(["-port", &port.to_string(), "-kill"])
                .output();
            if let Err(error) = epmd {
                eprintln!("xtask: cannot end epmd on port {port}: {error}");
            }
        }
        if let Err(error) = fs::remove_dir_all(&self.folder) {
            eprintln!("xtask: cannot remove {}: {error}", self.folder.display());
        }
    }
}

/// Builds `warren` and returns its path, unless `WARREN_BIN` names an existing binary.
///
/// # Errors
/// When it does not build.
pub(super) fn build_warren(profile: &str) -> Result<PathBuf> {
    if let Some(binary) = std::env::var_os("WARREN_BIN") {
        return Ok(binary.into());
    }
    Call::cargo("build")
        .args(["--profile", profile, "--package", "warren"])
        .run()?;
    Ok(Workspace::load()?.binary(profile, "warren"))
}

/// Where AMQP is spoken, of all these addresses.
fn uri(addresses: impl Iterator<Item = String>) -> String {
    let uris: Vec<_> = addresses
        .map(|address| format!("amqp://guest:guest@{address}"))
        .collect();
    uris.join(",")
}

fn version(binary: &Path) -> Result<String> {
    let said = Call::new(binary).arg("--version").quiet().output()?;
    Ok(said.trim().to_owned())
}

fn rabbitmq_directory() -> PathBuf {
    std::env::var_os(RABBITMQ_VARIABLE).map_or_else(|| DEBIAN_RABBITMQ.into(), PathBuf::from)
}

/// The `PATH` in which RabbitMQ's scripts find their own Erlang first.
fn rabbitmq_path() -> String {
    let inherited = std::env::var("PATH").unwrap_or_default();
    format!("{}:{inherited}", rabbitmq_directory().display())
}

/// The name of a RabbitMQ node of ours.
fn node_name(at: usize) -> String {
    format!("measure-{}-{at}@localhost", std::process::id())
}

/// Starts the node `at` of so many, which find each other by what their configuration says.
fn start_rabbitmq(
    folder: &Path,
    (at, count): (usize, usize),
    (port, epmd_port): (u16, u16),
) -> Result<Starting> {
    if count > 1 {
        let mut config = "cluster_formation.peer_discovery_backend = classic_config\n".to_owned();
        for node in 0..count {
            let name = node_name(node);
            config += &format!(
                "cluster_formation.classic_config.nodes.{} = {name}\n",
                node + 1
            );
        }
        fs::write(folder.join("rabbitmq.conf"), config).context("cannot write settings")?;
    }
    let within = |name: &str| folder.join(name).to_string_lossy().into_owned();
    // Where Erlang keeps the cookie that its nodes share.
    let home = folder.parent().unwrap_or(folder);
    let mut command = Command::new(rabbitmq_directory().join("rabbitmq-server"));
    command
        .env("PATH", rabbitmq_path())
        .env("HOME", home)
        .env("RABBITMQ_NODENAME", node_name(at))
        .env("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1")
        .env("RABBITMQ_NODE_PORT", port.to_string())
        .env("RABBITMQ_DIST_PORT", free_port()?.to_string())
        .env("ERL_EPMD_PORT", epmd_port.to_string())
        .env("ERL_EPMD_ADDRESS", "127.0.0.1")
        .env("RABBITMQ_MNESIA_BASE", within("mnesia"))
        .env("RABBITMQ_LOG_BASE", within("log"))
        .env("RABBITMQ_CONF_ENV_FILE", within("rabbitmq-env.conf"))
        .env("RABBITMQ_CONFIG_FILE", within("rabbitmq"))
        .env("RABBITMQ_ENABLED_PLUGINS_FILE", within("enabled_plugins"))
        .env("RABBITMQ_PID_FILE", within("pid"));
    start(&mut command, folder)
}

/// The process and the AMQP address of a line that `warren dev` prints for a node.
pub(super) fn node_line(line: &str) -> Option<(u32, String)> {
    let mut words = line.strip_prefix("node ")?.split_whitespace();
    let pid = words.by_ref().skip_while(|word| *word != "pid").nth(1)?;
    let amqp = words.skip_while(|word| *word != "amqp").nth(1)?;
    Some((pid.parse().ok()?, amqp.to_owned()))
}

fn start(command: &mut Command, folder: &Path) -> Result<Starting> {
    let shown: Vec<_> = command
        .get_args()
        .map(|arg| arg.to_string_lossy())
        .collect();
    let program = command.get_program().to_string_lossy().into_owned();
    println!("+ {program} {} &", shown.join(" "));
    Starting::spawn(command, folder.join("stderr"))
}

/// A new folder for a broker's data, where temporary files go.
pub(super) fn folder(name: &str) -> Result<PathBuf> {
    let stem = format!("warren-measure-{}-{name}", std::process::id());
    for attempt in 0..100 {
        let path = std::env::temp_dir().join(format!("{stem}-{attempt}"));
        if fs::create_dir(&path).is_ok() {
            return Ok(path);
        }
    }
    bail!(
        "cannot make a folder like {}/{stem}-0",
        std::env::temp_dir().display()
    )
}

/// Whether somebody on `port` answers AMQP's protocol header.
pub(super) fn answers(port: u16) -> bool {
    let ask = || -> std::io::Result<()> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"AMQP\0\0\x09\x01")?;
        stream.read_exact(&mut [0])
    };
    ask().is_ok()
}
