//! Starts the brokers to be measured, each with its own ports and directory. Dropping a broker
//! stops it by process id and deletes its data.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use warren_launcher::{self as launcher, Process, Starting, free_port};
use xtask_call::Call;

use crate::delays::BrokerDelays;
use crate::process::Usage;

/// Debian's scripts, without the wrapper that changes the user.
const DEBIAN_RABBITMQ: &str = "/usr/lib/rabbitmq/bin";
/// Names another directory with `rabbitmq-server`, `rabbitmqctl`, `erl` and `epmd`.
const RABBITMQ_VARIABLE: &str = "WARREN_RABBITMQ";
const STREAM_PLUGIN: &str = "rabbitmq_stream";
/// Shifts the ports of `warren dev`, so that they do not collide with a developer's own cluster.
pub(crate) const DEV_OFFSET: &str = "3000";
/// The cluster ports of all nodes that `warren dev` can start with [`DEV_OFFSET`].
const DEV_CLUSTER_PORTS: RangeInclusive<u16> = 28_672..=28_691;

static IS_AGED: AtomicBool = AtomicBool::new(false);

/// Sets whether the nodes that start later have the counters of ten years.
pub(crate) fn set_aged(is_aged: bool) {
    IS_AGED.store(is_aged, Ordering::Relaxed);
}

/// A running broker, which is one node or a cluster.
#[derive(Debug)]
pub(crate) struct Broker {
    pub(crate) name: &'static str,
    pub(crate) version: String,
    /// The AMQP URIs of all nodes, separated by commas. Their user has all permissions.
    pub(crate) uri: String,
    /// The process of each node, whose CPU time and memory are measured.
    pub(crate) pids: Vec<u32>,
    /// The data directory of Warren's first node, which has the administrator's certificate.
    pub(crate) data: PathBuf,
    pub(crate) delays: BrokerDelays,
    /// The processes to stop at the end.
    children: Vec<Process>,
    /// The output of `warren` up to its ready line, or RabbitMQ's stream listeners in that form.
    output: String,
    /// The port of Erlang's name service, which RabbitMQ starts.
    epmd_port: Option<u16>,
    /// It is deleted after the processes have stopped.
    directory: TempDir,
}

impl Broker {
    /// Creates the broker's directory, but starts no process.
    fn new(name: &'static str, version: String) -> Result<Self> {
        let directory = TempDir::new(name)?;
        Ok(Self {
            name,
            version,
            uri: String::new(),
            pids: Vec::new(),
            data: directory.0.join("data"),
            delays: BrokerDelays::default(),
            children: Vec::new(),
            output: String::new(),
            epmd_port: None,
            directory,
        })
    }

    /// Starts one Warren node with additional `flags`, and waits until it is ready.
    pub(crate) fn warren(binary: &Path, flags: &[&str]) -> Result<Self> {
        Self::one_node(binary, flags, None, None)
    }

    /// Starts one Warren node with this data directory.
    pub(crate) fn warren_in(binary: &Path, data: &Path) -> Result<Self> {
        Self::one_node(binary, &[], None, Some(data))
    }

    /// Starts a cluster with `warren dev`, and waits until all shards are placed.
    pub(crate) fn warren_cluster(binary: &Path, nodes: usize) -> Result<Self> {
        Self::cluster(binary, nodes, &[], None)
    }

    /// Like [`Self::warren_cluster`], with the listener `stream`.
    pub(crate) fn warren_with_streams(binary: &Path, nodes: usize) -> Result<Self> {
        Self::cluster(binary, nodes, &["--protocols", "stream"], None)
    }

    /// Starts one node or a cluster. Without `threads`, the nodes choose their number of connection
    /// threads.
    pub(crate) fn warren_with_threads(
        binary: &Path,
        nodes: usize,
        threads: Option<usize>,
    ) -> Result<Self> {
        match nodes {
            1 => Self::one_node(binary, &[], threads, None),
            _ => Self::cluster(binary, nodes, &[], threads),
        }
    }

    fn one_node(
        binary: &Path,
        flags: &[&str],
        threads: Option<usize>,
        data: Option<&Path>,
    ) -> Result<Self> {
        let mut broker = Self::new("warren", version(binary)?)?;
        if let Some(data) = data {
            data.clone_into(&mut broker.data);
        }
        let mut command = Command::new(binary);
        launcher::add_start_arguments(&mut command, &broker.data, launcher::ANY_PORTS);
        broker.start_warren(command.args(flags), threads)?;
        broker.uri = uris([launcher::address(&broker.output, "amqp")?.to_owned()].into_iter());
        broker.pids = vec![broker.children[0].0.id()];
        broker.finish_start()?;
        Ok(broker)
    }

    fn cluster(
        binary: &Path,
        nodes: usize,
        flags: &[&str],
        threads: Option<usize>,
    ) -> Result<Self> {
        let mut broker = Self::new("warren", version(binary)?)?;
        let mut command = Command::new(binary);
        command.args(["dev", "--nodes", &nodes.to_string()]);
        command.args(["--port-offset", DEV_OFFSET, "--keep"]);
        command.arg(&broker.data).args(flags);
        broker.delays.add_peers(DEV_CLUSTER_PORTS)?;
        broker.start_warren(&mut command, threads)?;
        broker.data.push("node-1");
        let nodes = || broker.output.lines().filter_map(node_line);
        broker.uri = uris(nodes().map(|(_, amqp)| amqp));
        broker.pids = nodes().map(|(pid, _)| pid).collect();
        broker.finish_start()?;
        Ok(broker)
    }

    /// The address of a listener such as `http` or `stream` of a node, counted from 0.
    pub(crate) fn address(&self, node: usize, listener: &str) -> Option<String> {
        if let Ok(address) = launcher::address(&self.output, listener) {
            return Some(address.to_owned());
        }
        let mut words = self.output.split_whitespace();
        words.by_ref().filter(|word| *word == listener).nth(node)?;
        words.next().map(str::to_owned)
    }

    /// Starts the RabbitMQ in `WARREN_RABBITMQ`, or else Debian's, and waits until it accepts
    /// connections. Returns `None` if there is neither.
    pub(crate) fn rabbitmq() -> Result<Option<Self>> {
        Self::rabbitmq_with("", "")
    }

    /// Like [`Self::rabbitmq`], with the shovel plugin.
    pub(crate) fn rabbitmq_with_shovel() -> Result<Option<Self>> {
        Self::rabbitmq_with("rabbitmq_shovel", "")
    }

    /// Like [`Self::rabbitmq`], with these plugins and these lines of `rabbitmq.conf`.
    pub(crate) fn rabbitmq_with(plugins: &str, config: &str) -> Result<Option<Self>> {
        Self::rabbitmq_nodes(1, plugins, config)
    }

    /// Like [`Self::rabbitmq`], with a cluster of three nodes.
    pub(crate) fn rabbitmq_cluster() -> Result<Option<Self>> {
        Self::rabbitmq_joined(3, "")
    }

    /// Like [`Self::rabbitmq`], with the listener `stream` on each node.
    pub(crate) fn rabbitmq_with_streams(nodes: usize) -> Result<Option<Self>> {
        Self::rabbitmq_joined(nodes, STREAM_PLUGIN)
    }

    fn rabbitmq_joined(nodes: usize, plugins: &str) -> Result<Option<Self>> {
        let broker = Self::rabbitmq_nodes(nodes, plugins, "")?;
        if let Some(broker) = &broker {
            broker
                .rabbitmqctl()
                .args(["await_online_nodes", nodes.to_string().as_str()])
                .run()?;
        }
        Ok(broker)
    }

    pub(crate) const fn is_rabbitmq(&self) -> bool {
        self.epmd_port.is_some()
    }

    /// Runs `rabbitmqctl` against the first node of a RabbitMQ.
    pub(crate) fn rabbitmqctl(&self) -> Call {
        Call::new(rabbitmq_directory().join("rabbitmqctl"))
            .args(["--silent", "-n", &node_name(0)])
            .env("PATH", rabbitmq_path())
            .env("HOME", self.directory.0.to_string_lossy())
            .env(
                "ERL_EPMD_PORT",
                self.epmd_port.unwrap_or_default().to_string(),
            )
    }

    fn rabbitmq_nodes(count: usize, plugins: &str, config: &str) -> Result<Option<Self>> {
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
        let epmd_port = free_port()?;
        let mut broker = Self::new("rabbitmq", String::new())?;
        broker.epmd_port = Some(epmd_port);
        let version = broker.rabbitmqctl().arg("version").quiet().output()?;
        version.trim().clone_into(&mut broker.version);
        let mut nodes = Vec::new();
        let peer_ports = (0..count)
            .map(|_| free_port())
            .collect::<Result<Vec<_>>>()?;
        broker.delays.add_peers(peer_ports.iter().copied())?;
        for (index, peer_port) in peer_ports.into_iter().enumerate() {
            let port = free_port()?;
            let directory = broker.file(&index.to_string());
            fs::create_dir(&directory).context("cannot create the node's directory")?;
            fs::write(directory.join("enabled_plugins"), format!("[{plugins}].\n"))
                .context("cannot write enabled_plugins")?;
            let ports = (port, peer_port, epmd_port);
            let mut config = config.to_owned();
            if plugins == STREAM_PLUGIN {
                let address = format!("127.0.0.1:{}", free_port()?);
                config += &format!("stream.listeners.tcp.1 = {address}\n");
                config += "stream.advertised_host = 127.0.0.1\n";
                broker.output += &format!("stream {address}\n");
            }
            let child = start_rabbitmq(&directory, &config, (index, count), ports, &broker.delays)?;
            nodes.push((directory.join("pid"), port));
            broker.children.push(child.process);
        }
        broker.uri = uris(nodes.iter().map(|(_, port)| format!("127.0.0.1:{port}")));
        launcher::until("RabbitMQ to start", launcher::READY_LIMIT, || {
            for (child, (pid_file, _)) in broker.children.iter_mut().zip(&nodes) {
                if let Some(status) = child.0.try_wait()? {
                    let log = launcher::tail(&pid_file.with_file_name("stderr"));
                    bail!("RabbitMQ exited with {status}: {log}");
                }
            }
            let pid = |file: &PathBuf| fs::read_to_string(file).ok()?.trim().parse().ok();
            broker.pids = nodes.iter().filter_map(|(file, _)| pid(file)).collect();
            Ok(broker.pids.len() == count && nodes.iter().all(|(_, port)| accepts_amqp(*port)))
        })?;
        broker.finish_start()?;
        Ok(Some(broker))
    }

    /// Starts the `mosquitto` in the `PATH`, and waits until it listens on `port`.
    pub(crate) fn mosquitto(config: &str, port: u16) -> Result<Self> {
        let help = Command::new("mosquitto").arg("-h").output();
        let help = String::from_utf8(help.context("mosquitto is not in the PATH")?.stdout)?;
        let version = help.split_whitespace().nth(2).unwrap_or_default();
        let mut broker = Self::new("mosquitto", version.to_owned())?;
        let path = broker.file("mosquitto.conf");
        fs::write(&path, config).context("cannot write mosquitto.conf")?;
        let mut command = Command::new("mosquitto");
        command.arg("-c").arg(path);
        let mut child = start(&mut command, &broker.directory.0, &broker.delays)?.process;
        launcher::until("Mosquitto to start", launcher::READY_LIMIT, || {
            if let Some(status) = child.0.try_wait()? {
                let log = launcher::tail(&broker.file("stderr"));
                bail!("Mosquitto exited with {status}: {log}");
            }
            Ok(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok())
        })?;
        broker.uri = format!("mqtt://127.0.0.1:{port}");
        broker.pids = vec![child.0.id()];
        broker.children.push(child);
        broker.finish_start()?;
        Ok(broker)
    }

    /// A path for a file that is deleted together with the broker.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.0.join(name)
    }

    /// The CPU time of all nodes so far, in seconds.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        Ok(Usage::total(&self.pids)?.cpu_seconds)
    }

    /// The largest value of a memory metric among the nodes, in MiB.
    pub(crate) fn largest_mib(&self, metric: impl Fn(&Usage) -> u64) -> Result<f64> {
        let mut max = 0;
        for pid in &self.pids {
            max = max.max(metric(&Usage::of(*pid)?));
        }
        Ok(max as f64 / f64::from(1 << 20))
    }

    fn start_warren(&mut self, command: &mut Command, threads: Option<usize>) -> Result<()> {
        if let Some(threads) = threads {
            println!("# connection threads per node: {threads}");
            launcher::set_threads(command, threads);
        }
        if IS_AGED.load(Ordering::Relaxed) {
            launcher::set_aged(command);
        }
        let starting = start(command, &self.directory.0, &self.delays)?;
        let output = starting.output_until("ready");
        // `warren dev` must be stopped gracefully even after a failure, so that it stops its nodes.
        self.children.push(starting.process);
        self.output = output?.0.join("\n");
        Ok(())
    }

    fn finish_start(&self) -> Result<()> {
        let (name, version) = (self.name, &self.version);
        println!("# {name} {version} is pid {:?} at {}", self.pids, self.uri);
        self.delays.verify(&self.pids)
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
            eprintln!("measure: {error:#}; the broker was killed");
        }
        if let Some(port) = self.epmd_port {
            // This stops only the epmd on this port, which may have exited already.
            let epmd = Command::new("epmd")
                .env("PATH", rabbitmq_path())
                .args(["-port", &port.to_string(), "-kill"])
                .output();
            if let Err(error) = epmd {
                eprintln!("measure: cannot stop epmd on port {port}: {error}");
            }
        }
    }
}

/// A new directory in the system's temporary directory. It is deleted when dropped.
#[derive(Debug)]
pub(crate) struct TempDir(pub(crate) PathBuf);

impl TempDir {
    pub(crate) fn new(name: &str) -> Result<Self> {
        let parent = std::env::temp_dir();
        let stem = format!("warren-measure-{}-{name}", std::process::id());
        let mut paths = (0..100).map(|attempt| parent.join(format!("{stem}-{attempt}")));
        let created = paths.find(|path| fs::create_dir(path).is_ok()).map(Self);
        created.with_context(|| format!("cannot create a directory in {}", parent.display()))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("measure: cannot remove {}: {error}", self.0.display());
        }
    }
}

/// The AMQP URIs of these addresses, separated by commas.
fn uris(addresses: impl Iterator<Item = String>) -> String {
    let uris: Vec<_> = addresses
        .map(|address| format!("amqp://guest:guest@{address}"))
        .collect();
    uris.join(",")
}

fn version(binary: &Path) -> Result<String> {
    let output = Call::new(binary).arg("--version").quiet().output()?;
    Ok(output.trim().to_owned())
}

fn rabbitmq_directory() -> PathBuf {
    std::env::var_os(RABBITMQ_VARIABLE).map_or_else(|| DEBIAN_RABBITMQ.into(), PathBuf::from)
}

/// The `PATH` in which RabbitMQ's scripts find their own Erlang first.
fn rabbitmq_path() -> String {
    let inherited = std::env::var("PATH").unwrap_or_default();
    format!("{}:{inherited}", rabbitmq_directory().display())
}

/// The name of a RabbitMQ node.
fn node_name(index: usize) -> String {
    format!("measure-{}-{index}@localhost", std::process::id())
}

/// Starts one of `count` nodes. Its configuration lists all of them, so that they form a cluster.
fn start_rabbitmq(
    directory: &Path,
    config: &str,
    (index, count): (usize, usize),
    (port, peer_port, epmd_port): (u16, u16, u16),
    delays: &BrokerDelays,
) -> Result<Starting> {
    let mut config = config.to_owned();
    if count > 1 {
        config += "cluster_formation.peer_discovery_backend = classic_config\n";
        for node in 0..count {
            let name = node_name(node);
            config += &format!(
                "cluster_formation.classic_config.nodes.{} = {name}\n",
                node + 1
            );
        }
    }
    if !config.is_empty() {
        fs::write(directory.join("rabbitmq.conf"), config).context("cannot write rabbitmq.conf")?;
    }
    // Erlang keeps the cookie that the nodes share in the home directory.
    let home = directory.parent().unwrap_or(directory);
    let path = |name: &str| directory.join(name);
    let mut command = Command::new(rabbitmq_directory().join("rabbitmq-server"));
    command
        .env("PATH", rabbitmq_path())
        .env("HOME", home)
        .env("RABBITMQ_NODENAME", node_name(index))
        .env("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1")
        .env("RABBITMQ_NODE_PORT", port.to_string())
        .env("RABBITMQ_DIST_PORT", peer_port.to_string())
        .env("ERL_EPMD_PORT", epmd_port.to_string())
        .env("ERL_EPMD_ADDRESS", "127.0.0.1")
        .env("RABBITMQ_MNESIA_BASE", path("mnesia"))
        .env("RABBITMQ_LOG_BASE", path("log"))
        .env("RABBITMQ_CONF_ENV_FILE", path("rabbitmq-env.conf"))
        .env("RABBITMQ_CONFIG_FILE", path("rabbitmq"))
        .env("RABBITMQ_ENABLED_PLUGINS_FILE", path("enabled_plugins"))
        .env("RABBITMQ_PID_FILE", path("pid"));
    start(&mut command, directory, delays)
}

/// Parses the process id and the AMQP address from the line that `warren dev` prints for a node.
pub(crate) fn node_line(line: &str) -> Option<(u32, String)> {
    let mut words = line.strip_prefix("node ")?.split_whitespace();
    let pid = words.by_ref().skip_while(|word| *word != "pid").nth(1)?;
    let amqp = words.skip_while(|word| *word != "amqp").nth(1)?;
    Some((pid.parse().ok()?, amqp.to_owned()))
}

fn start(command: &mut Command, directory: &Path, delays: &BrokerDelays) -> Result<Starting> {
    delays.apply(command);
    let shown: Vec<_> = command
        .get_args()
        .map(|arg| arg.to_string_lossy())
        .collect();
    let program = command.get_program().to_string_lossy().into_owned();
    println!("+ {program} {} &", shown.join(" "));
    Starting::spawn(command, directory.join("stderr"))
}

/// Whether a server on this loopback port responds to AMQP's protocol header.
pub(crate) fn accepts_amqp(port: u16) -> bool {
    let probe = || -> std::io::Result<()> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        stream.write_all(b"AMQP\0\0\x09\x01")?;
        stream.read_exact(&mut [0])
    };
    probe().is_ok()
}
