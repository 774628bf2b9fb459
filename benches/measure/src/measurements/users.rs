//! `measure users`: runs `warren perf users` on a new cluster, and kills and restarts one node.
//!
//! A failed run still prints the figures of the phases that it finished.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::value_parser;
use serde_json::Value;
use warren_launcher::memory_peak_bytes;
use xtask_call::Call;

use super::restart::{NODE, Restarted};
use crate::admin::{self, Admin, wait};
use crate::brokers::Broker;
use crate::process::Usage;
use crate::table::{Figures, markdown, side_by_side};
use crate::users_load::UsersLoad;

const MIB: f64 = 1024.0 * 1024.0;
/// The measurement ends both fault phases with a signal, long before these times.
const LOAD: &str = "--keep --prefix inbox --fault-time 86400,86400";
const KILLED: &str = "fault-1";
const RESTARTED: &str = "fault-2";
/// The node stays down long enough to be fenced, and also until its users are back.
const DOWNTIME: Duration = Duration::from_secs(15);
/// The load continues for this long after the restarted node leads shards again.
const AFTER_RESTART: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(250);
/// A node serves clients if this load succeeds on it.
const PROBE: &str = "perf throughput --durable --persistent --confirm 1 --messages 1 --check \
                     --patience 60";

const CPU: &str = "/broker_cpu_seconds";
const PEAK: &str = "/node_rss_peak_bytes";
const DELIVERY: &str = "/latency_us/max";
const UNRELATED: &str = "/unrelated_confirm_latency_us/max";

/// A label, a phase, a field of that phase, and a divisor.
type Row = (&'static str, &'static str, &'static str, f64);

#[rustfmt::skip]
fn rows(users: f64, messages: f64, memory: f64) -> Vec<Row> {
    vec![
        ("arrival, s", "arrival", "/seconds", 1.0),
        ("arrival: CPU time per user, µs", "arrival", CPU, users / 1e6),
        ("arrival: slowest unrelated confirm, ms", "arrival", UNRELATED, 1e3),
        ("arrival: peak memory, MiB", "arrival", PEAK, MIB),
        ("idle, millicores", "idle", "/broker_cores", 1e-3),
        ("steady: memory, MiB", "steady", "/node_rss_bytes", MIB),
        ("steady: CPU time per message, µs", "steady", CPU, messages / 1e6),
        ("steady: delivery p50, ms", "steady", "/latency_us/p50", 1e3),
        ("steady: delivery p99, ms", "steady", "/latency_us/p99", 1e3),
        ("broadcast, s", "broadcast", "/seconds", 1.0),
        ("broadcast: CPU time, s", "broadcast", CPU, 1.0),
        ("broadcast: slowest unrelated confirm, ms", "broadcast", UNRELATED, 1e3),
        ("broadcast: slowest unrelated delivery, ms", "broadcast", DELIVERY, 1e3),
        ("broadcast: peak memory, MiB", "broadcast", PEAK, MIB),
        ("broadcast: peak memory, % of steady", "broadcast", PEAK, memory / 100.0),
        ("reconnect storm, s", "reconnect", "/seconds", 1.0),
        ("reconnect storm: CPU time per user, µs", "reconnect", CPU, users / 1e6),
        ("reconnect storm: slowest unrelated confirm, ms", "reconnect", UNRELATED, 1e3),
        ("reconnect storm: peak memory, MiB", "reconnect", PEAK, MIB),
        ("kill: slowest unrelated confirm, ms", KILLED, UNRELATED, 1e3),
        ("kill: slowest confirm of a direct message, ms", KILLED, "/confirm_latency_us/max", 1e3),
        ("kill: slowest delivery to a connected user, ms", KILLED, DELIVERY, 1e3),
        ("kill: until all users are back, s", KILLED, "/offline_seconds", 1.0),
        ("kill: peak memory, MiB", KILLED, PEAK, MIB),
        ("kill: peak memory, % of steady", KILLED, PEAK, memory / 100.0),
        ("restart: slowest unrelated confirm, ms", RESTARTED, UNRELATED, 1e3),
        ("restart: slowest delivery, ms", RESTARTED, DELIVERY, 1e3),
        ("restart: peak memory of the other nodes, MiB", RESTARTED, PEAK, MIB),
    ]
}

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The numbers of users to measure
    #[arg(long, value_name = "N,N..", default_value = "100000,1000000")]
    #[arg(value_delimiter = ',', value_parser = value_parser!(u64).range(1..))]
    users: Vec<u64>,
    /// The cluster size. It must be at least 3, because one node is killed
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u16).range(3..))]
    nodes: u16,
    /// The `warren` that generates the load [default: the measured one]
    #[arg(long, value_name = "FILE")]
    load_bin: Option<PathBuf>,
    /// Abort the run if a node uses more memory [default: 1500, plus 1 per 200 users]
    #[arg(long, value_name = "MIB")]
    memory_max: Option<u64>,
    /// Further flags for `warren perf users`
    #[arg(last = true, value_name = "ARGS")]
    load_flags: Vec<String>,
}

struct Setup<'a> {
    binary: &'a Path,
    load_binary: &'a Path,
    options: &'a Options,
}

/// # Errors
/// If the load fails, the node does not return, or a node exceeds `--memory-max`.
pub(super) fn run(binary: &Path, rounds: usize, options: &Options) -> Result<()> {
    let (sizes, nodes) = (&options.users, options.nodes);
    let setup = Setup {
        binary,
        load_binary: options.load_bin.as_deref().unwrap_or(binary),
        options,
    };
    let mut columns = Vec::from_iter(sizes.iter().map(|_| Figures::default()));
    let result = (1..=rounds).try_for_each(|round| {
        sizes
            .iter()
            .zip(&mut columns)
            .try_for_each(|(users, figures)| {
                println!("\n# {users} users: round {round} of {rounds}");
                measure(&setup, *users, figures)
            })
    });
    let names = Vec::from_iter(sizes.iter().map(|users| format!("{users} users")));
    let head = [""].into_iter().chain(names.iter().map(String::as_str));
    let head = Vec::from_iter(head.chain(["last / first"]));
    println!(
        "\nMedians of {rounds} rounds (least..most) on {nodes} nodes. CPU time is the total of all \
         nodes, including background work. Memory is that of the largest node.\n\n{}",
        markdown(&head, &side_by_side(&columns))
    );
    result
}

fn measure(setup: &Setup<'_>, users: u64, figures: &mut Figures) -> Result<()> {
    let cluster = Broker::warren_cluster(setup.binary, setup.options.nodes.into())?;
    let mut flags = Vec::from_iter(LOAD.split(' ').map(str::to_owned));
    flags.extend([format!("--users={users}"), format!("--uri={}", cluster.uri)]);
    flags.extend(cluster.pids.iter().map(|pid| format!("--pid={pid}")));
    flags.extend_from_slice(&setup.options.load_flags);
    let mut load = UsersLoad::start(setup.load_binary, &flags)?;

    let limit_mib = setup.options.memory_max.unwrap_or(1500 + users / 200);
    let (pids, load_pid) = (cluster.pids.clone(), load.pid());
    let (new_pid, restarts) = mpsc::channel();
    let guard = thread::spawn(move || guard_memory(pids, load_pid, limit_mib, &restarts));
    let restart = kill_and_restart(setup, &cluster, &load, &new_pid);
    if restart.is_err() {
        load.interrupt()?;
    }
    let summary = load.finish();
    drop(new_pid);
    let guarded = guard.join().ok().context("the memory guard panicked")?;
    let summary = summary?;
    add_phases(&summary, figures);
    for (label, figure) in restart.iter().flatten() {
        figures.add(label, *figure);
    }
    for count in [
        "lost",
        "duplicated",
        "reordered",
        "nacked",
        "blocked",
        "reconnects",
    ] {
        figures.add(
            count,
            summary[count]
                .as_f64()
                .context("the summary lacks a count")?,
        );
    }
    guarded?;
    restart?;
    ensure!(
        summary["ok"] == true,
        "the load failed: {}",
        summary["errors"]
    );
    Ok(())
}

/// Kills the nodes before a runaway exhausts the machine's memory. Runs until `restarts`, which
/// carries the process ID of the restarted node, is closed.
fn guard_memory(
    mut pids: Vec<u32>,
    load: u32,
    limit_mib: u64,
    restarts: &Receiver<u32>,
) -> Result<()> {
    loop {
        match restarts.recv_timeout(POLL) {
            Ok(pid) => pids.push(pid),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        // The ID of an ended process may be reused, so it must never be signalled.
        let mut peak = 0;
        pids.retain(|pid| {
            memory_peak_bytes(*pid)
                .map(|bytes| peak = bytes.max(peak))
                .is_ok()
        });
        if peak >> 20 > limit_mib {
            Call::new("kill")
                .arg("-KILL")
                .args(pids.iter().map(u32::to_string))
                .status()?;
            Call::new("kill").arg(load.to_string()).status()?;
            bail!("a node exceeded {limit_mib} MiB (--memory-max), so the cluster was killed");
        }
    }
}

/// Returns the figures that the load cannot measure itself.
fn kill_and_restart(
    setup: &Setup<'_>,
    cluster: &Broker,
    load: &UsersLoad,
    new_pid: &Sender<u32>,
) -> Result<Vec<(&'static str, f64)>> {
    let mut node = Restarted::new(cluster)?;
    load.await_phase(KILLED)?;
    node.stop("-KILL")?;
    thread::sleep(DOWNTIME);
    load.end_phase()?;
    load.await_phase(RESTARTED)?;

    let began = Instant::now();
    node.start(setup.binary)?;
    new_pid.send(node.pid).context("the cluster was killed")?;
    let until = |what, is_done: &dyn Fn() -> bool| {
        wait(what, || {
            memory_peak_bytes(node.pid).context("the restarted node has exited")?;
            let is_done = is_done();
            if !is_done {
                thread::sleep(POLL);
            }
            Ok(is_done)
        })?;
        anyhow::Ok(began.elapsed().as_secs_f64())
    };
    let uri = cluster
        .uri
        .split(',')
        .nth(NODE - 1)
        .context("the node has no URI")?;
    let serving = until("a delivery on the restarted node", &|| {
        serves(setup.load_binary, uri)
    })?;
    let admin = Admin::new(setup.binary, cluster);
    let settled = until("a settled cluster", &|| is_settled(&admin))?;
    thread::sleep(AFTER_RESTART);
    let (peak, generator) = (memory_peak_bytes(node.pid)?, Usage::of(load.pid())?);
    load.end_phase()?;
    Ok(vec![
        (
            "restart: peak memory of the restarted node, MiB",
            peak as f64 / MIB,
        ),
        ("restart: until the node serves clients, s", serving),
        (
            "restart: until it leads shards and all are settled, s",
            settled,
        ),
        ("load generator: CPU time, s", generator.cpu_seconds),
        (
            "load generator: peak memory, MiB",
            generator.resident_peak as f64 / MIB,
        ),
    ])
}

fn serves(binary: &Path, uri: &str) -> bool {
    let probe = Call::new("timeout")
        .arg("120")
        .arg(binary.to_string_lossy());
    probe
        .args(PROBE.split(' '))
        .args(["--uri", uri])
        .output()
        .is_ok()
}

fn is_settled(admin: &Admin) -> bool {
    admin.json(&["cluster", "status"]).is_ok_and(|status| {
        let leaders = admin::node(&status, NODE).and_then(|node| node["leaders"].as_u64());
        status["settled"] == true && leaders > Some(0)
    })
}

fn add_phases(summary: &Value, figures: &mut Figures) {
    let field = |name: &str, pointer: &str| {
        let mut phases = summary["phases"].as_array()?.iter();
        let phase = phases.find(|phase| phase["name"] == name && phase["finished"] == true)?;
        phase.pointer(pointer)?.as_f64()
    };
    let steady = |pointer| field("steady", pointer).unwrap_or(f64::NAN);
    let users = summary["users"].as_f64().unwrap_or(f64::NAN);
    for (label, phase, pointer, divisor) in rows(users, steady("/sent"), steady("/node_rss_bytes"))
    {
        if let Some(value) = field(phase, pointer) {
            figures.add(label, value / divisor);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn costs_are_per_user_or_message_and_unfinished_phases_are_omitted() {
        let summary = json!({"users": 500_000, "phases": [
            {"name": "arrival", "finished": true, "broker_cpu_seconds": 100},
            {"name": "steady", "finished": true, "broker_cpu_seconds": 10, "sent": 250_000},
            {"name": "broadcast", "finished": false, "broker_cpu_seconds": 1},
        ]});
        let mut figures = Figures::default();
        add_phases(&summary, &mut figures);
        let median = |label| figures.of(label)?.median();
        assert_eq!(median("arrival: CPU time per user, µs"), Some(200.0));
        assert_eq!(median("steady: CPU time per message, µs"), Some(40.0));
        assert_eq!(median("broadcast: CPU time, s"), None);
    }
}
