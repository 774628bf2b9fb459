//! `measure management`: how long the HTTP API and the metrics take on three nodes with 100,000
//! queues, nearly all of which have messages, and 18,000 connections. It also measures how much
//! listing all queues delays publisher confirms.

use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use xtask_call::Call;

use super::connections::Clients;
use crate::admin::Admin;
use crate::brokers::Broker;
use crate::table::{Figures, Series, field, markdown};
use crate::{definitions_file, http};

const QUEUES: u64 = 100_000;
const CONNECTIONS_EACH: u64 = 6000;
const FILL: &str = "perf throughput --producers 1 --consumers 0 --predeclared --keep --durable \
                    --random --confirm 1000 --size 16 --messages 400000 --prefix many --json";
const DECLARE: &str = "perf throughput --durable --messages 1 --json --keep --prefix";
const IMPORT_LIMIT: Duration = Duration::from_secs(120);
/// The pause between groups of requests, during which the nodes create new statistics snapshots.
const PAUSE: Duration = Duration::from_secs(2);
/// After this time without a request, the nodes have stopped exchanging statistics.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(66);
/// How often a round repeats each request.
const SAMPLES: usize = 3;
/// CPU time is measured over this period. It is less than half of [`EXCHANGE_TIMEOUT`].
const CPU_PERIOD: Duration = Duration::from_secs(25);
const P99_TARGET_MS: f64 = 20.0;
const WHILE_LISTING: &str = "confirm p99 while all queues are listed";
/// The load is light, because on saturated cores the percentile would describe the machine.
const TRAFFIC: &str = "perf latency --rate 500 --producers 3 --consumers 3 --queues 3 --durable \
                       --persistent --confirm 100 --ack multiple:10 --prefetch 1000 --warmup 0.2 \
                       --time 5 --prefix steady --keep --json";

/// A label, a listener and a path.
type Request = (&'static str, &'static str, &'static str);

/// The requests that the web console and Prometheus repeat.
const POLLED: [Request; 7] = [
    (
        "a page of queues, ms",
        "http",
        "/api/queues?page=500&page_size=100",
    ),
    (
        "a page of queues sorted by length, ms",
        "http",
        "/api/queues?page=1&sort=messages&sort_reverse=true",
    ),
    (
        "a page of queues filtered by a regular expression, ms",
        "http",
        "/api/queues?page=1&name=7.*7$&use_regex=true",
    ),
    ("one queue, ms", "http", "/api/queues/%2F/many-777"),
    ("the overview, ms", "http", "/api/overview"),
    (
        "a page of connections, ms",
        "http",
        "/api/connections?page=90&page_size=100",
    ),
    ("`/metrics`, ms", "metrics", "/metrics"),
];
/// Cold requests. Each goes to a node that must first fetch the statistics from the other nodes.
const FIRST: [(usize, Request); 5] = [
    (0, POLLED[0]),
    (1, POLLED[1]),
    (2, POLLED[2]),
    (0, POLLED[5]),
    (0, POLLED[6]),
];
const FULL_LISTS: [Request; 3] = [
    ("all queues, ms", "http", "/api/queues"),
    ("all connections, ms", "http", "/api/connections"),
    (
        "`/metrics/per-object`, ms",
        "metrics",
        "/metrics/per-object",
    ),
];

pub(super) fn run(binary: &Path, rounds: usize) -> Result<()> {
    let cluster = Broker::warren_cluster(binary, 3)?;
    fill(binary, &cluster)?;
    let confirms = confirms_during_lists(binary, &cluster, rounds)?;
    let _clients = connect(binary, &cluster)?;
    // The lists have started the exchange of statistics, but the first requests must be cold.
    thread::sleep(EXCHANGE_TIMEOUT);
    let (mut figures, mut first) = (Figures::default(), Figures::default());
    for round in 1..=rounds {
        println!("\n# round {round} of {rounds}");
        for (node, request) in FIRST {
            // A new queue makes the cached indexes stale, as real clients would.
            let call = Call::new(binary).args(DECLARE.split(' '));
            let name = format!("new-{round}-{node}");
            call.args([&name, "--uri", &cluster.uri]).quiet().output()?;
            first.add(request.0, time_at(&cluster, node, &request)?);
            thread::sleep(PAUSE);
        }
        for _ in 0..SAMPLES {
            thread::sleep(PAUSE);
            for request in POLLED.iter().chain(&FULL_LISTS) {
                figures.add(request.0, time(&cluster, request)?);
            }
        }
        exchange(&cluster, &mut figures)?;
    }
    println!(
        "\nMedians of {rounds} rounds (least..most).\n\n{}\n{}",
        markdown(&["three nodes", ""], &figures.rows()),
        markdown(&["after a minute without requests", ""], &first.rows())
    );
    let p99 = confirms.of(WHILE_LISTING).and_then(Series::median);
    let is_met = p99.is_some_and(|p99| p99 < P99_TARGET_MS);
    println!(
        "{}\n- publishers: `warren {TRAFFIC}`\n\
         - confirm p99 under {P99_TARGET_MS} ms while 100,000 queues are listed: {}",
        markdown(&["without the idle connections", "ms"], &confirms.rows()),
        if is_met { "met" } else { "missed" }
    );
    Ok(())
}

/// Declares 100,000 queues, and publishes messages to nearly all of them.
fn fill(binary: &Path, cluster: &Broker) -> Result<()> {
    let path = cluster.file("definitions.json");
    definitions_file::write_queues(&path, "many", QUEUES)?;
    let words = ["definitions", "import", &path.to_string_lossy()];
    Admin::new(binary, cluster).timed_within(&words, IMPORT_LIMIT)?;
    let call = Call::new(binary).args(FILL.split(' '));
    call.args(["--queues", &QUEUES.to_string(), "--uri", &cluster.uri])
        .output()?;
    Ok(())
}

fn connect(binary: &Path, cluster: &Broker) -> Result<Vec<Clients>> {
    let mut clients = Vec::new();
    for (at, uri) in cluster.uri.split(',').enumerate() {
        let mut opened = Clients::open(binary, uri, at, CONNECTIONS_EACH, "1")?;
        opened.wait_until_open(uri, CONNECTIONS_EACH)?;
        clients.push(opened);
    }
    Ok(clients)
}

/// The milliseconds until the first node has sent its whole response.
fn time(cluster: &Broker, request: &Request) -> Result<f64> {
    time_at(cluster, 0, request)
}

fn time_at(cluster: &Broker, node: usize, (_, listener, path): &Request) -> Result<f64> {
    let began = Instant::now();
    http::get(cluster, (node, listener), path, &mut io::sink())?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

/// Compares CPU time in the minute after a request, when nodes exchange statistics, and later.
fn exchange(cluster: &Broker, figures: &mut Figures) -> Result<()> {
    POLLED
        .iter()
        .try_for_each(|it| time(cluster, it).map(drop))?;
    let end = Instant::now() + EXCHANGE_TIMEOUT;
    let label = "CPU time while nodes exchange statistics, ms per second";
    figures.add(label, cpu_time(cluster)?);
    thread::sleep(end.saturating_duration_since(Instant::now()));
    figures.add(
        "CPU time without requests, ms per second",
        cpu_time(cluster)?,
    );
    Ok(())
}

/// The CPU time of all nodes, in milliseconds per second.
fn cpu_time(cluster: &Broker) -> Result<f64> {
    let before = cluster.cpu_seconds()?;
    thread::sleep(CPU_PERIOD);
    Ok((cluster.cpu_seconds()? - before) * 1e3 / CPU_PERIOD.as_secs_f64())
}

/// Each round runs the publishers without and with a client that lists all queues repeatedly.
fn confirms_during_lists(binary: &Path, cluster: &Broker, rounds: usize) -> Result<Figures> {
    let mut figures = Figures::default();
    for _ in 0..rounds {
        figures.add("confirm p99 without lists", confirm_p99(binary, cluster)?);
        let p99 = thread::scope(|scope| {
            let publishers = scope.spawn(|| confirm_p99(binary, cluster));
            while !publishers.is_finished() {
                figures.add("one list", time(cluster, &FULL_LISTS[0])?);
            }
            publishers.join().ok().context("a thread has panicked")?
        })?;
        figures.add(WHILE_LISTING, p99);
    }
    Ok(figures)
}

/// Runs the publishers, and returns their 99th percentile in milliseconds.
pub(super) fn confirm_p99(binary: &Path, cluster: &Broker) -> Result<f64> {
    let call = Call::new(binary).args(TRAFFIC.split(' '));
    let summary = call.args(["--uri", &cluster.uri]).quiet().output()?;
    Ok(field(&serde_json::from_str(&summary)?, "/confirm_latency_us/p99")? / 1e3)
}
