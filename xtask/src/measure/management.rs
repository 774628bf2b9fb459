//! `measure management`: how long the HTTP API and the metrics take on three nodes with 100,000
//! queues, nearly all of which have messages, and 18,000 connections; and what publishers notice.

use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::admin::Admin;
use super::brokers::{self, Broker};
use super::connections::Clients;
use super::table::{Figures, field, markdown};
use super::{contents, http};
use crate::arguments::Arguments;
use crate::run::Call;

const QUEUES: u64 = 100_000;
const CONNECTIONS_EACH: u64 = 6000;
const FILL: &str = "perf throughput --producers 1 --consumers 0 --predeclared --keep --durable \
                    --random --confirm 1000 --size 16 --messages 400000 --prefix many --json";
/// It leaves two cores idle half of the time: else the percentile is that of the machine.
const TRAFFIC: &str = "perf latency --rate 500 --producers 3 --consumers 3 --queues 3 --durable \
                       --persistent --confirm 100 --ack multiple:10 --prefetch 1000 --warmup 1 \
                       --time 10 --json";
const IMPORT_LIMIT: Duration = Duration::from_secs(120);
/// Between two rounds of requests: snapshots are made anew meanwhile.
const PAUSE: Duration = Duration::from_secs(2);
/// After this without a request nodes do not exchange statistics any more.
const FORGOTTEN: Duration = Duration::from_secs(66);
/// Of each figure in a round.
const SAMPLES: usize = 3;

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
pub(super) fn run(arguments: &mut Arguments) -> Result<()> {
    let rounds = arguments.rounds(4)?;
    arguments.finish()?;
    let binary = brokers::build_warren()?;
    let cluster = Broker::warren_cluster(&binary, 3)?;
    let _clients = fill(&binary, &cluster)?;
    let mut figures = Figures::default();
    let mut sets = [const { Vec::new() }; 3];
    for round in 1..=rounds {
        println!("\n# round {round} of {rounds}");
        if round > 1 {
            thread::sleep(FORGOTTEN);
        }
        let mut take = |set: usize, requests| -> Result<()> {
            for _ in 0..SAMPLES {
                sets[set].push(beside(&binary, &cluster, requests)?);
            }
            Ok(())
        };
        take(0, &[])?;
        // The first requests fetch what the other nodes have.
        let first = POLLED.iter().map(|request| time(&cluster, request));
        let first = first.collect::<Result<Vec<_>>>()?;
        figures.add(
            "the first page after a minute without requests, ms",
            first[0],
        );
        take(1, &POLLED)?;
        take(2, &WHOLE[..1])?;
        for _ in 0..SAMPLES {
            thread::sleep(PAUSE);
            for request in POLLED.iter().chain(&WHOLE) {
                figures.add(request.0, time(&cluster, request)?);
            }
        }
    }
    let names = [
        "p99 of publishers while nobody asks, µs",
        "the same beside the pages and `/metrics`, µs",
        "the same beside lists of all queues, µs",
    ];
    for (name, set) in names.into_iter().zip(sets) {
        set.into_iter().for_each(|p99| figures.add(name, p99));
    }
    println!(
        "\nMedians of {rounds} rounds (least..most).\n\n{}\n- publishers: `warren {TRAFFIC}`",
        markdown(&["three nodes", ""], &figures.rows())
    );
    Ok(())
}

fn fill(binary: &Path, cluster: &Broker) -> Result<Vec<Clients>> {
    let path = cluster.file("definitions.json");
    let all = (0..QUEUES).map(|at| contents::queue(&format!("many-{at}"), &json!({})));
    contents::write(&path, vec![("queues", Box::new(all))])?;
    let words = ["definitions", "import", &path.to_string_lossy()];
    Admin::new(binary, cluster).timed_within(&words, IMPORT_LIMIT)?;
    let call = Call::new(binary).args(FILL.split(' '));
    call.args(["--queues", &QUEUES.to_string(), "--uri", &cluster.uri])
        .output()?;
    let mut clients = Vec::new();
    for (at, uri) in cluster.uri.split(',').enumerate() {
        let mut opened = Clients::open(binary, uri, at, CONNECTIONS_EACH, "1")?;
        opened.all_open(uri, CONNECTIONS_EACH)?;
        clients.push(opened);
    }
    Ok(clients)
}

/// Milliseconds until the whole answer is there.
fn time(cluster: &Broker, (_, port, path): &Request) -> Result<f64> {
    let began = Instant::now();
    http::get(cluster, port, path, &mut io::sink())?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

/// Lowers this thread's priority: who reads the answers would be on another machine.
fn give_way() -> Result<()> {
    let thread = std::fs::read_link("/proc/thread-self")?;
    let id = thread.file_name().context("a thread without an id")?;
    let renice = Call::new("renice").args(["19", "-p", &id.to_string_lossy()]);
    renice.quiet().output().map(drop)
}

/// The 99th percentile of the time to a confirm, in microseconds, while these requests are made
/// every other second.
fn beside(binary: &Path, cluster: &Broker, requests: &[Request]) -> Result<f64> {
    let call = Call::new(binary).args(TRAFFIC.split(' '));
    let mut traffic = call.args(["--uri", &cluster.uri]).spawn()?;
    thread::scope(|scope| {
        let asking = scope.spawn(|| {
            give_way()?;
            while traffic.try_wait()?.is_none() {
                for request in requests {
                    time(cluster, request)?;
                }
                thread::sleep(PAUSE);
            }
            anyhow::Ok(())
        });
        asking.join().ok().context("the requests have panicked")?
    })?;
    let output = traffic.wait_with_output().context("the traffic")?;
    ensure!(output.status.success(), "the traffic failed");
    let summary: Value = serde_json::from_slice(&output.stdout)?;
    field(&summary, "/confirm_latency_us/p99")
}
