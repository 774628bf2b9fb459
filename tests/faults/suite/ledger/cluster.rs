//! Starts and operates a cluster of real processes, through the command line and the HTTP API.
//!
//! Invariant: only interfaces of version 0.3.0 are required, so the test can also run that binary.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use super::clients::Endpoint;
use super::flow::Step;
use super::load::Endpoints;
use crate::broker::{Node, Process, Running};
use crate::cluster::net::Net;
use crate::http::{self, Api};
use crate::system::eventually;
use crate::{Context, system};

/// A command can wait for 420 s itself, which outlasts the probation of an unsteady node. It then
/// explains what it waited for.
const COMMAND_LIMIT: Duration = Duration::from_secs(480);
/// A node that was silent repeatedly is not ready for up to five minutes, even after a restart.
const READY_LIMIT: Duration = Duration::from_secs(420);
const PRINTED_LOG_LINES: usize = 12;

/// Whether the binary has MQTT and STOMP.
pub(super) fn has_protocols(context: &Context) -> Result<bool> {
    Ok(!version(context)?.starts_with("warren 0.3."))
}

/// Whether the binary has groups, quotas and the stream protocol.
pub(super) fn is_after_0_4(context: &Context) -> Result<bool> {
    Ok(has_protocols(context)? && !version(context)?.starts_with("warren 0.4."))
}

fn version(context: &Context) -> Result<String> {
    let output = Command::new(&context.binary).arg("--version").output()?;
    Ok(String::from_utf8(output.stdout)?)
}

struct Member {
    name: String,
    node: Node,
    running: Option<Running>,
}

/// The metrics of all running nodes.
#[derive(Default)]
pub(super) struct Metrics {
    /// The Raft term of each replica. It changes with every new leader.
    pub(super) terms: Vec<String>,
    /// Discarded messages by reason.
    pub(super) discards: BTreeMap<String, u64>,
}

pub(super) struct Cluster<'a> {
    context: &'a Context,
    /// The beginning of the nodes' names.
    prefix: String,
    backups: PathBuf,
    /// The AMQP port of the first member, which no operation removes.
    port: u16,
    members: Vec<Member>,
    /// The number of members that the cluster has ever had.
    created: usize,
    /// Without a network, all nodes use the loopback address.
    net: Option<&'a Net>,
    settings: Vec<(&'static str, String)>,
    /// A member whose data is not in its own folder.
    data_dir: Option<(usize, PathBuf)>,
    pub(super) endpoints: Endpoints,
}

impl<'a> Cluster<'a> {
    pub(super) fn new(context: &'a Context, prefix: &str, port: u16, backups: &Path) -> Self {
        Self {
            context,
            prefix: prefix.to_owned(),
            backups: backups.to_owned(),
            port,
            members: Vec::new(),
            created: 0,
            net: None,
            settings: Vec::new(),
            data_dir: None,
            endpoints: Endpoints::default(),
        }
    }

    /// Gives each future node its own namespace. All its addresses then stay the same across
    /// restarts.
    pub(super) fn in_network(mut self, net: &'a Net) -> Self {
        self.net = Some(net);
        self
    }

    /// Gives each future node these further settings.
    pub(super) fn with_settings(mut self, settings: Vec<(&'static str, String)>) -> Self {
        self.settings = settings;
        self
    }

    pub(super) fn with_data_dir(mut self, of_member: Option<(usize, PathBuf)>) -> Self {
        self.data_dir = of_member;
        self
    }

    /// An empty cluster with other node names and the same backups.
    pub(super) fn successor(&self, port: u16) -> Self {
        let prefix = format!("new-{}", self.prefix);
        Self::new(self.context, &prefix, port, &self.backups)
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn size(&self) -> usize {
        self.members.len()
    }

    pub(super) fn name(&self, member: usize) -> String {
        self.members[member].name.clone()
    }

    pub(super) fn node(&self, member: usize) -> &Node {
        &self.members[member].node
    }

    fn process(&self, member: usize) -> Result<&Running> {
        let running = self.members[member].running.as_ref();
        running.context("the node is not running")
    }

    pub(super) fn endpoint(&self, member: usize) -> Result<Endpoint> {
        let ready_line = self.process(member)?.ready_line.clone();
        Ok(Endpoint::new(ready_line))
    }

    pub(super) fn signal(&self, member: usize, signal: libc::c_int) -> Result<()> {
        self.process(member)?.signal(signal)
    }

    pub(super) fn address(&self, listener: &str) -> String {
        self.members[0].node.address(listener)
    }

    /// Starts nodes until there are `size`, and waits for their replicas.
    pub(super) fn grow(&mut self, size: usize) -> Result<()> {
        // A first node without peers bootstraps immediately. An election would take seconds.
        for size in [1, size] {
            let first = self.size();
            while self.size() < size {
                let member = self.new_member()?;
                self.members.push(member);
            }
            self.start(first..size)?;
        }
        self.await_all_replicas()
    }

    pub(super) fn await_all_replicas(&self) -> Result<()> {
        self.run(&format!("cluster resize {}", self.size()))
            .map(drop)
    }

    /// Removes all but the first `size` members from the cluster, and stops them.
    pub(super) fn shrink(&mut self, size: usize) -> Result<()> {
        self.run(&format!("cluster resize {size}"))?;
        let removed = self.members.split_off(size);
        self.update_endpoints();
        for member in removed {
            let running = member.running.context("the node is not running")?;
            running.signal(libc::SIGTERM)?;
            // The status is not checked, because a removed node restarts itself in order to idle,
            // and has no signal handler at that moment.
            running.wait()?;
        }
        Ok(())
    }

    fn new_member(&mut self) -> Result<Member> {
        self.created += 1;
        let name = format!("{}{}", self.prefix, self.created);
        let mut ports = [self.port; 4];
        for port in &mut ports[usize::from(self.members.is_empty())..] {
            *port = system::free_port()?;
        }
        let mut node = Node::at(self.context, &format!("ledger-{name}"), "127.0.0.1", ports)?;
        node.set("WARREN_NODE_NAME", &name);
        let secret = format!("the secret of the cluster {}", self.prefix);
        node.set("WARREN_CLUSTER_SECRET", secret);
        node.set("WARREN_CLUSTER_SHARDS", "3");
        node.set("WARREN_BACKUP_FOLDER", self.backups.to_string_lossy());
        node.set("WARREN_BACKUP_TIME", "off");
        // With Argon2, the logins would take most of the test's CPU time.
        let hashing = "rabbit_password_hashing_sha256";
        node.set("WARREN_PASSWORD_HASHING_MODULE", hashing);
        let has_stream_protocol = is_after_0_4(self.context)?;
        if has_stream_protocol {
            node.enable_stream_protocol();
        } else if has_protocols(self.context)? {
            node.enable_protocols();
        }
        if let Some(net) = self.net {
            net.place(&mut node, self.size());
            if has_stream_protocol {
                let address = format!("{}:5552", Net::host(self.size()));
                node.set("WARREN_STREAM_LISTENERS_TCP_DEFAULT", address);
            }
        }
        if let Some((_, path)) = self.data_dir.as_ref().filter(|it| it.0 == self.size()) {
            node.keep_data_in(path.clone());
        }
        for (name, value) in &self.settings {
            node.set(name, value);
        }
        Ok(Member {
            name,
            node,
            running: None,
        })
    }

    /// Starts these members together, and waits until they are ready.
    pub(super) fn start(&mut self, members: impl IntoIterator<Item = usize>) -> Result<()> {
        let members = Vec::from_iter(members);
        self.launch(&members)?;
        members
            .into_iter()
            .try_for_each(|it| self.await_ready(it))?;
        self.update_endpoints();
        Ok(())
    }

    /// Waits for the readiness probe.
    pub(super) fn await_ready(&self, member: usize) -> Result<()> {
        let probe = || http::get(&self.node(member).address("metrics"), "/health/ready");
        system::eventually_within(READY_LIMIT, probe).map(drop)
    }

    /// Starts these members together, and waits only until they listen.
    pub(super) fn launch(&mut self, members: &[usize]) -> Result<()> {
        let peers = self.members.iter().map(|it| it.node.address("cluster"));
        let (peers, mut starting) = (Vec::from_iter(peers), Vec::new());
        for &at in members {
            let node = &mut self.members[at].node;
            if peers.len() > 1 {
                node.set("WARREN_JOIN", peers.join(","));
            }
            starting.push((at, node.spawn()?));
        }
        for (at, process) in starting {
            let Member {
                name,
                node,
                running,
            } = &mut self.members[at];
            let started = process.wait(node.data());
            *running = Some(started.with_context(|| format!("{name} did not start"))?);
        }
        Ok(())
    }

    /// Makes the clients of the flows use all running nodes.
    pub(super) fn update_endpoints(&self) {
        let running = self.members.iter().filter_map(|it| it.running.as_ref());
        let endpoints = running.map(|it| Endpoint::new(it.ready_line.clone()));
        self.endpoints.set(endpoints);
    }

    /// Sends SIGKILL or SIGTERM to all these members, and then waits for them to exit.
    pub(super) fn stop(
        &mut self,
        members: impl IntoIterator<Item = usize>,
        is_crash: bool,
    ) -> Result<()> {
        let mut stopping = Vec::new();
        for at in members {
            let running = self.members[at].running.take();
            let mut running = running.context("the node is not running")?;
            running.must_run()?;
            running.signal(if is_crash {
                libc::SIGKILL
            } else {
                libc::SIGTERM
            })?;
            stopping.push((self.name(at), running));
        }
        self.update_endpoints();
        for (name, running) in stopping {
            let status = running.wait()?;
            ensure!(is_crash || status.success(), "{name} ended with {status}");
        }
        Ok(())
    }

    /// Forgets the stopped members from index `size` on, and deletes their data.
    pub(super) fn truncate(&mut self, size: usize) {
        self.members.truncate(size);
    }

    pub(super) fn erase_disk(&self, member: usize) -> Result<()> {
        Ok(fs::remove_dir_all(self.members[member].node.data())?)
    }

    /// Fails if a node has exited by itself.
    pub(super) fn must_run(&mut self) -> Result<()> {
        let mut running = self.members.iter_mut().filter_map(|it| it.running.as_mut());
        running.try_for_each(Running::must_run)
    }

    fn running(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|it| it.running.is_some())
    }

    /// Runs a subcommand against a member. Returns its exit code, standard output and error.
    fn execute(&self, member: usize, words: &str) -> Result<(Option<i32>, String, String)> {
        let node = &self.members[member].node;
        let [out, err] = ["stdout", "stderr"].map(|name| node.folder().join(name));
        let mut command = Command::new(node.binary());
        command
            .args(words.split(' '))
            .arg("--data-dir")
            .arg(node.data())
            .args(["--server", &node.address("cluster")])
            .env("WARREN_FROM_PASSWORD", "guest")
            .stdin(Stdio::null())
            .stdout(File::create(&out)?)
            .stderr(File::create(&err)?);
        let mut process = Process(command.spawn()?);
        let code = system::wait(&mut process.0, COMMAND_LIMIT).map_or(None, |it| it.code());
        Ok((code, fs::read_to_string(out)?, fs::read_to_string(err)?))
    }

    /// Runs a subcommand that must exit with one of `codes`, and returns its standard output and
    /// error. It is repeated after exit code 1, which an election can cause at any time.
    pub(super) fn run_at(
        &self,
        member: usize,
        words: &str,
        codes: &[i32],
    ) -> Result<(String, String)> {
        let mut last_error = String::new();
        let (code, out, err) = eventually(|| {
            let (code, out, err) = self.execute(member, words)?;
            if code != Some(1) {
                return Ok((code, out, err));
            }
            if err != last_error {
                println!("  repeating `warren {words}` after: {}", err.trim());
                last_error.clone_from(&err);
            }
            bail!("`warren {words}` failed: {out}{err}")
        })?;
        let is_expected = code.is_some_and(|it| codes.contains(&it));
        ensure!(
            is_expected,
            "`warren {words}` ended with {code:?}: {out}{err}"
        );
        Ok((out, err))
    }

    /// Runs a subcommand that must succeed against the first member, and returns its output.
    pub(super) fn run(&self, words: &str) -> Result<String> {
        Ok(self.run_at(0, words, &[0])?.0)
    }

    pub(super) fn json(&self, words: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.run(&format!("{words} --json"))?,
        )?)
    }

    fn api(&self) -> Result<Api> {
        let member = self.running().next().context("no node is running")?;
        Ok(Api::of(&member.node).login("guest", "guest"))
    }

    /// `path` is relative to `/api/`.
    pub(super) fn get(&self, path: &str) -> Result<Value> {
        self.api()?.get(&format!("/api/{path}"))
    }

    pub(super) fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.get(path)?)?)
    }

    pub(super) fn has_mqtt(&self) -> Result<bool> {
        has_protocols(self.context)
    }

    pub(super) fn apply(&self, step: &Step) -> Result<()> {
        match step {
            Step::Request { method, path, body } => self.request(method, path, body),
            Step::Client(run) => eventually(|| run(&self.endpoints.next()?)),
            Step::Await { path, fields } => eventually(|| {
                let has_fields = |entry: &Value| {
                    let mut fields = fields.as_object().into_iter().flatten();
                    fields.all(|(key, value)| entry[key] == *value)
                };
                let is_listed = self.list(path)?.iter().any(has_fields);
                ensure!(is_listed, "/api/{path} has no entry with {fields}");
                Ok(())
            }),
        }
    }

    /// Sends a request that must succeed. It is repeated after a server error.
    pub(super) fn request(&self, method: &str, path: &str, body: &Value) -> Result<()> {
        let request = format!("{method} /api/{path}");
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let api = self.api()?.with("content-type", "application/json");
        let reply = eventually(|| {
            let reply = api.send(&request, &body)?;
            ensure!(reply.status < 500, "{request}: {}", reply.text);
            Ok(reply)
        })?;
        // An earlier attempt may have deleted the object.
        let is_deleted = method == "DELETE" && reply.status == 404;
        ensure!(
            reply.status < 300 || is_deleted,
            "{request}: {}",
            reply.text
        );
        Ok(())
    }

    pub(super) fn metrics(&self) -> Result<Metrics> {
        let mut metrics = Metrics::default();
        for member in self.running() {
            let text = eventually(|| http::get(&member.node.address("metrics"), "/metrics"))?;
            for line in text.lines() {
                if line.starts_with("rabbitmq_raft_term{") {
                    metrics.terms.push(line.to_owned());
                }
                let discards = line.strip_prefix("warren_messages_discarded_total{reason=\"");
                if let Some((reason, count)) = discards.and_then(|it| it.split_once("\"} ")) {
                    let total = metrics.discards.entry(reason.to_owned()).or_default();
                    *total += count.parse::<u64>()?;
                }
            }
        }
        ensure!(!metrics.terms.is_empty(), "the metrics have no Raft terms");
        Ok(metrics)
    }

    /// The links, the queues with messages, the discards and the latest warnings, for a failure.
    pub(super) fn describe(&self) -> String {
        let mut text = String::new();
        for link in self.list("links").unwrap_or_default() {
            let fields = ["name", "node", "state", "error", "forwarded", "pending"];
            let fields = fields.map(|key| format!("{key}={}", link[key]));
            let _ = writeln!(text, "  link {}", fields.join(" "));
        }
        for queue in self.list("queues").unwrap_or_default() {
            if queue["messages"] != 0 {
                let fields = ["name", "messages", "messages_unacknowledged", "consumers"];
                let fields = fields.map(|key| format!("{key}={}", queue[key]));
                let _ = writeln!(text, "  queue {}", fields.join(" "));
            }
        }
        for Member { name, node, .. } in &self.members {
            let metrics = http::get(&node.address("metrics"), "/metrics").unwrap_or_default();
            let discards = metrics
                .lines()
                .filter(|it| it.starts_with("warren_messages_discarded") && !it.ends_with(" 0"));
            let log = fs::read_to_string(node.log_path()).unwrap_or_default();
            let is_notable = |it: &&str| ["WARN", "ERROR", "panic"].iter().any(|w| it.contains(w));
            let warnings = Vec::from_iter(log.lines().filter(is_notable));
            let latest = &warnings[warnings.len().saturating_sub(PRINTED_LOG_LINES)..];
            for line in discards.chain(latest.iter().copied()) {
                let _ = writeln!(text, "  {name}: {line}");
            }
        }
        text
    }
}
