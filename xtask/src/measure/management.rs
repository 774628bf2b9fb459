//! `measure management`: how long the HTTP API and the metrics take on three nodes with 100,000
//! queues, nearly all of which have messages, and 18,000 connections.

use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;

use super::admin::Admin;
use super::brokers::{self, Broker};
use super::connections::Clients;
use super::process::Usage;
use super::table::{Figures, markdown};
use super::{contents, http};
use crate::arguments::Arguments;
use crate::run::Call;

const QUEUES: u64 = 100_000;
const CONNECTIONS_EACH: u64 = 6000;
const FILL: &str = "perf throughput --producers 1 --consumers 0 --predeclared --keep --durable \
                    --random --confirm 1000 --size 16 --messages 400000 --prefix many --json";
const DECLARE: &str = "perf throughput --durable --messages 1 --json --keep --prefix";
const IMPORT_LIMIT: Duration = Duration::from_secs(120);
/// Between two rounds of requests: snapshots are made anew meanwhile.
const PAUSE: Duration = Duration::from_secs(2);
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(7);
/// After this without a request nodes do not exchange statistics any more.
const FORGOTTEN: Duration = Duration::from_secs(66);
/// Of each figure in a round.
const SAMPLES: usize = 3;
/// Twice this is within the time for which nodes exchange statistics.
const WATCHED: Duration = Duration::from_secs(25);

/// The name of a figure, the port and the path.
type Request = (&'static str, &'static str, &'static str);

/// What a web page and Prometheus ask for again and again.
const POLLED: [Request; 7] = [
    (
        "a page of queues, ms",
        "http",
        "/api/queues?page=500&page_size=100",
    ),
    (
        "the same, the longest first, ms",
        "http",
        "/api/queues?page=1&sort=messages&sort_reverse=true",
    ),
    (
        "the same, by a regular expression, ms",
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
/// First requests, each at a node that has yet to fetch from the others what it needs.
const FIRST: [(usize, Request); 5] = [
    (0, POLLED[0]),
    (1, POLLED[1]),
    (2, POLLED[2]),
    (0, POLLED[5]),
    (0, POLLED[6]),
];
const WHOLE: [Request; 3] = [
    ("all queues, ms", "http", "/api/queues"),
    ("all connections, ms", "http", "/api/connections"),
    (
        "`/metrics/per-object`, ms",
        "metrics",
        "/metrics/per-object",
    ),
];

/// Asks for everything in each of `--rounds`.
///
/// # Errors
/// When something of it fails.
pub(super) fn run(arguments: &mut Arguments, profile: &str) -> Result<()> {
    let rounds = arguments.rounds(3)?;
    arguments.finish()?;
    let binary = brokers::build_warren(profile)?;
    let cluster = Broker::warren_cluster(&binary, 3)?;
    fill(&binary, &cluster)?;
    let _clients = connect(&binary, &cluster)?;
    // A snapshot from before the connections has no page 90 of them.
    thread::sleep(SNAPSHOT_AGE_MAX);
    let (mut figures, mut first) = (Figures::default(), Figures::default());
    for round in 1..=rounds {
        println!("\n# round {round} of {rounds}");
        for (node, request) in FIRST {
            // A new queue: no index is of the present, as among real clients.
            let call = Call::new(&binary).args(DECLARE.split(' '));
            let name = format!("new-{round}-{node}");
            call.args([&name, "--uri", &cluster.uri]).quiet().output()?;
            first.add(request.0, time_at(&cluster, node, &request)?);
            thread::sleep(PAUSE);
        }
        for _ in 0..SAMPLES {
            thread::sleep(PAUSE);
            for request in POLLED.iter().chain(&WHOLE) {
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
    Ok(())
}

/// Declares 100,000 queues, and publishes messages to nearly all of them.
pub(super) fn fill(binary: &Path, cluster: &Broker) -> Result<()> {
    let path = cluster.file("definitions.json");
    let all = (0..QUEUES).map(|at| contents::queue(&format!("many-{at}"), &json!({})));
    contents::write(&path, vec![("queues", Box::new(all))])?;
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
        opened.all_open(uri, CONNECTIONS_EACH)?;
        clients.push(opened);
    }
    Ok(clients)
}

/// Milliseconds until the whole answer of the first node is there.
fn time(cluster: &Broker, request: &Request) -> Result<f64> {
    time_at(cluster, 0, request)
}

fn time_at(cluster: &Broker, node: usize, (_, port, path): &Request) -> Result<f64> {
    let began = Instant::now();
    http::get(cluster, (node, port), path, &mut io::sink())?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

/// Compares CPU time in the minute after a request, when nodes exchange statistics, and later.
fn exchange(cluster: &Broker, figures: &mut Figures) -> Result<()> {
    POLLED
        .iter()
        .try_for_each(|it| time(cluster, it).map(drop))?;
    let end = Instant::now() + FORGOTTEN;
    let name = "processor time while nodes exchange statistics, ms a second";
    figures.add(name, processor_time(cluster)?);
    thread::sleep(end.saturating_duration_since(Instant::now()));
    figures.add(
        "processor time without requests, ms a second",
        processor_time(cluster)?,
    );
    Ok(())
}

/// Milliseconds a second, of all nodes.
fn processor_time(cluster: &Broker) -> Result<f64> {
    let before = Usage::total(&cluster.pids)?.cpu_seconds;
    thread::sleep(WATCHED);
    let seconds = Usage::total(&cluster.pids)?.cpu_seconds - before;
    Ok(seconds * 1e3 / WATCHED.as_secs_f64())
}
