//! Starts, kills and restarts `warren` processes.
//!
//! A `Node` keeps its ports, data and log file across restarts.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;

use anyhow::Result;
use warren_launcher::{LISTENERS, Starting, add_start_arguments, vary_threads};
pub(crate) use warren_launcher::{Process, Running};

use crate::Context;
use crate::folder::{Folder, disk_bytes};
use crate::system;

/// The variables that configure this suite. They are not passed on to nodes.
pub(crate) const OWN_VARIABLES: [&str; 15] = [
    "WARREN_FAULTS_KEEP",
    "WARREN_FAULTS_NET",
    "WARREN_FAULTS",
    "WARREN_FAULTS_SEED",
    "WARREN_FAULTS_ROUNDS",
    "WARREN_BIN",
    "WARREN_RABBITMQ",
    "WARREN_RABBITMQADMIN",
    "WARREN_RABBITMQADMIN_PYTHON",
    "WARREN_HTTP_CLIENT",
    "WARREN_BIN_ACE249D",
    "WARREN_BIN_A58E50CD",
    "WARREN_BIN_45FA73EE",
    "WARREN_BIN_F0D1319D",
    "WARREN_BIN_EED8EC44",
];

/// Enables MQTT and STOMP, on ports that the system chooses.
const PROTOCOL_SETTINGS: [(&str, &str); 6] = [
    ("WARREN_PROTOCOLS", "all"),
    ("WARREN_MQTT_LISTENERS_TCP_DEFAULT", "127.0.0.1:0"),
    ("WARREN_STOMP_LISTENERS_TCP_DEFAULT", "127.0.0.1:0"),
    ("WARREN_WEB_MQTT_TCP_LISTENER", "127.0.0.1:0"),
    ("WARREN_WEB_STOMP_TCP_LISTENER", "127.0.0.1:0"),
    ("WARREN_WEB_AMQP_TCP_LISTENER", "127.0.0.1:0"),
];

/// A node's settings, data and ports, whether or not its process is running.
pub(crate) struct Node {
    /// The binary for administrative commands.
    binary: PathBuf,
    /// The binary that the node runs.
    program: PathBuf,
    folder: Folder,
    data: PathBuf,
    settings: Vec<(&'static str, String)>,
    /// The program that `warren` runs under, with its arguments.
    wrapper: Vec<String>,
    /// Flags of `warren start` in addition to the data directory and the addresses.
    flags: Vec<String>,
    host: String,
    ports: [u16; 4],
    /// Selects the number of connection threads.
    number: usize,
    has_protocols: bool,
}

impl Node {
    pub(crate) fn new(context: &Context, name: &str) -> Result<Self> {
        let mut node = Self::at(context, name, "127.0.0.1", [0; 4])?;
        node.change_ports()?;
        Ok(node)
    }

    /// A node that listens on the given host and ports.
    pub(crate) fn at(context: &Context, name: &str, host: &str, ports: [u16; 4]) -> Result<Self> {
        let folder = Folder::new(name)?;
        Ok(Self {
            binary: context.binary.clone(),
            program: context.binary.clone(),
            data: folder.path().join("data"),
            folder,
            settings: Vec::new(),
            wrapper: Vec::new(),
            flags: Vec::new(),
            host: host.to_owned(),
            ports,
            number: context.next_node_number.fetch_add(1, Ordering::Relaxed),
            has_protocols: false,
        })
    }

    /// Sets or replaces an environment variable (`WARREN_..`) of the process.
    pub(crate) fn set(&mut self, name: &'static str, value: impl Into<String>) {
        self.settings.retain(|(set, _)| *set != name);
        self.settings.push((name, value.into()));
    }

    /// Changes the node's binary, from its next start on.
    pub(crate) fn set_program(&mut self, program: &Path) {
        program.clone_into(&mut self.program);
    }

    /// Enables MQTT and STOMP whenever the node runs the binary under test.
    pub(crate) fn enable_protocols(&mut self) {
        self.has_protocols = true;
    }

    /// Also enables MQTT and STOMP in a released binary, which must be 0.4.0 or later.
    pub(crate) fn enable_protocols_in_any_binary(&mut self) {
        for (name, value) in PROTOCOL_SETTINGS {
            self.set(name, value);
        }
    }

    /// Enables all protocols, including the stream protocol, which 0.4.0 does not have.
    pub(crate) fn enable_stream_protocol(&mut self) {
        self.enable_protocols();
        self.set("WARREN_PROTOCOLS", "all,stream");
        self.set("WARREN_STREAM_LISTENERS_TCP_DEFAULT", "127.0.0.1:0");
    }

    /// Runs the node under a wrapper program, such as `strace`.
    pub(crate) fn run_under(&mut self, program: &[&str]) {
        self.wrapper = program.iter().map(ToString::to_string).collect();
    }

    /// Adds flags to `warren start`.
    pub(crate) fn add_flags(&mut self, flags: &[&str]) {
        self.flags.extend(flags.iter().map(ToString::to_string));
    }

    /// Moves the node to other free ports, from its next start on.
    pub(crate) fn change_ports(&mut self) -> Result<()> {
        for port in &mut self.ports {
            *port = system::free_port()?;
        }
        Ok(())
    }

    /// Moves the node to another host, from its next start on.
    pub(crate) fn move_to(&mut self, host: &str) {
        host.clone_into(&mut self.host);
    }

    pub(crate) fn keep_data_in(&mut self, data: PathBuf) {
        self.data = data;
    }

    pub(crate) fn data(&self) -> &Path {
        &self.data
    }

    /// The directory that contains the node's data directory and log file.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub(crate) fn binary(&self) -> &Path {
        &self.binary
    }

    pub(crate) fn address(&self, which: &str) -> String {
        let at = LISTENERS.iter().position(|name| *name == which);
        let port = self.ports[at.expect("tests name addresses that there are")];
        format!("{}:{port}", self.host)
    }

    pub(crate) fn uri(&self) -> String {
        format!("amqp://guest:guest@{}/%2f", self.address("amqp"))
    }

    pub(crate) fn log_path(&self) -> PathBuf {
        self.folder.path().join("log")
    }

    /// The disk space that the data directory uses.
    pub(crate) fn disk_bytes(&self) -> Result<u64> {
        Ok(disk_bytes(&self.data)?)
    }

    /// The command line that starts this node.
    pub(crate) fn command(&self) -> Command {
        let mut words = self.wrapper.iter().map(String::as_str);
        let mut command = match words.next() {
            Some(program) => {
                let mut command = Command::new(program);
                command.args(words).arg(&self.program);
                command
            }
            None => Command::new(&self.program),
        };
        let addresses = LISTENERS.map(|name| self.address(name));
        add_start_arguments(&mut command, &self.data, addresses);
        command.args(&self.flags);
        vary_threads(&mut command, self.number);
        if self.has_protocols && self.program == self.binary {
            command.envs(PROTOCOL_SETTINGS);
        }
        for name in OWN_VARIABLES {
            command.env_remove(name);
        }
        command
            .envs(self.settings.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null());
        command
    }

    /// Starts the process without waiting for it.
    pub(crate) fn spawn(&self) -> Result<Starting> {
        Starting::spawn(&mut self.command(), self.log_path())
    }

    /// Like [`Self::spawn`], but redirects the log.
    pub(crate) fn spawn_logging_to(&self, log: impl Into<Stdio>) -> Result<Starting> {
        Starting::spawn_redirected(self.command().stderr(log), self.log_path())
    }

    /// Starts the process and waits until it can serve.
    pub(crate) fn start(&self) -> Result<Running> {
        self.spawn()?.wait(&self.data)
    }
}
