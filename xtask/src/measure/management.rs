//! `measure management`: how long the HTTP API and the metrics take on three nodes with 100,000
//! queues, nearly all of which have messages, and 18,000 connections; and what publishers notice.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::admin::Admin;
use super::awake::become_idle;
use super::brokers::{self, Broker};
use super::connections::Clients;
use super::process::Usage;
use super::table::{Figures, Series, field, markdown};
use super::{contents, http};
use crate::arguments::Arguments;
use crate::run::Call;

const QUEUES: u64 = 100_000;
const CONNECTIONS_EACH: u64 = 6000;
const FILL: &str = "perf throughput --producers 1 --consumers 0 --predeclared --keep --durable \
                    --random --confirm 1000 --size 16 --messages 400000 --prefix many --json";
/// It leaves two cores idle half of the time: else the percentile is that of the machine.
const TRAFFIC: &str = "perf latency --rate 500 --producers 3 --consumers 3 --queues 3 --durable \
                       --persistent --confirm 100 --ack multiple:10 --prefetch 1000 --warmup 0.2 \
                       --time 2 --prefix steady --keep --json";
const DECLARE: &str = "perf throughput --durable --messages 1 --json --keep --prefix";
/// Well after its time has begun to count.
const WARM: Duration = Duration::from_millis(500);
const IMPORT_LIMIT: Duration = Duration::from_secs(120);
/// Between two rounds of requests: snapshots are made anew meanwhile.
const PAUSE: Duration = Duration::from_secs(2);
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(7);
/// After this without a request nodes do not exchange statistics any more.
const FORGOTTEN: Duration = Duration::from_secs(66);
/// Of each figure in a round.
const SAMPLES: usize = 3;
/// The time of one run of the publishers, and how many fill a cycle of heartbeats and surveys.
/// These move the p99 by more than is looked for, so runs are compared at the same place in it.
const SLOT: Duration = Duration::from_millis(2500);
const SLOTS: usize = 12;
/// Blocks of a round: each has one cycle for each of [`BESIDE`].
const BLOCKS: u32 = 7;
/// Twice this is within the time for which nodes exchange statistics.
const WATCHED: Duration = Duration::from_secs(25);

/// Hundredths of a second for which the host may take cores away in a run that counts as quiet.
const STOLEN_QUIET: u64 = 2;

/// Two seconds of the publishers.
#[derive(Clone, Copy, Default, Debug)]
struct Run {
    /// Of the time to a confirm, in microseconds.
    p99: f64,
    /// See [`stolen`].
    stolen: u64,
    /// Of the requests beside them, in milliseconds: they give way, and so take longer.
    slowest: f64,
}

type Turn = [Run; BESIDE.len()];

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

/// What goes on while publishers are measured.
const BESIDE: [(&str, &[Request]); 3] = [
    ("without a request", &[]),
    ("beside the pages and `/metrics`", &POLLED),
    ("beside a list of all queues", &[WHOLE[0]]),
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
    let _clients = fill(&binary, &cluster)?;
    // Its queues are declared before anything counts.
    beside(&binary, &cluster, &[])?;
    // A snapshot from before the connections has no page 90 of them.
    thread::sleep(SNAPSHOT_AGE_MAX);
    let (mut figures, mut first) = (Figures::default(), Figures::default());
    let mut turns = Vec::new();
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
        for _ in 0..BLOCKS {
            turns.extend(take_turns(&binary, &cluster)?);
            // A shift, by which requests meet every moment of a survey's period.
            thread::sleep(SLOT / BLOCKS);
        }
        exchange(&binary, &cluster, &mut figures)?;
    }
    let publishers = (0..BESIDE.len()).map(|at| compare(&turns, at));
    println!(
        "\nMedians of {rounds} rounds (least..most).\n\n{}\n{}\n{}\n\
         - publishers: `warren {TRAFFIC}`",
        markdown(&["three nodes", ""], &figures.rows()),
        markdown(&["after a minute without requests", ""], &first.rows()),
        markdown(
            &[
                "publishers",
                "p99, µs",
                "ratio",
                "quiet runs",
                "their ratio",
                "slowest request, ms"
            ],
            &Vec::from_iter(publishers)
        )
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

/// Milliseconds until the whole answer of the first node is there.
fn time(cluster: &Broker, request: &Request) -> Result<f64> {
    time_at(cluster, 0, request)
}

fn time_at(cluster: &Broker, node: usize, (_, port, path): &Request) -> Result<f64> {
    let began = Instant::now();
    http::get(cluster, (node, port), path, &mut io::sink())?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

/// What it costs that nodes exchange statistics, which they do all through the turns: the minute
/// after a request beside the next one.
fn exchange(binary: &Path, cluster: &Broker, figures: &mut Figures) -> Result<()> {
    let publish = |name, figures: &mut Figures| {
        let began = Instant::now();
        while began.elapsed() < WATCHED {
            figures.add(name, beside(binary, cluster, &[])?.p99);
        }
        anyhow::Ok(())
    };
    POLLED
        .iter()
        .try_for_each(|it| time(cluster, it).map(drop))?;
    let end = Instant::now() + FORGOTTEN;
    let name = "processor time while nodes exchange statistics, ms a second";
    figures.add(name, processor_time(cluster)?);
    publish("p99 of publishers meanwhile, µs", figures)?;
    thread::sleep(end.saturating_duration_since(Instant::now()));
    publish("p99 of publishers while nobody has asked, µs", figures)?;
    figures.add("processor time then, ms a second", processor_time(cluster)?);
    Ok(())
}

/// Milliseconds a second, of all nodes.
fn processor_time(cluster: &Broker) -> Result<f64> {
    let before = Usage::total(&cluster.pids)?.cpu_seconds;
    thread::sleep(WATCHED);
    let seconds = Usage::total(&cluster.pids)?.cpu_seconds - before;
    Ok(seconds * 1e3 / WATCHED.as_secs_f64())
}

/// A row of the table: these runs beside those without a request. Quiet ones seldom come in pairs.
fn compare(turns: &[Turn], at: usize) -> Vec<String> {
    let p99s = Series(turns.iter().map(|turn| turn[at].p99).collect());
    let (ratio, error) = geometric_mean(turns.iter().map(|turn| turn[at].p99 / turn[0].p99));
    let quiet = |at: usize| {
        let runs = turns.iter().map(move |turn| turn[at]);
        runs.filter(|it| it.stolen <= STOLEN_QUIET).map(|it| it.p99)
    };
    let [own, base] = [at, 0].map(|at| geometric_mean(quiet(at)));
    let quiet_ratio = own.0 / base.0;
    let quiet_error = quiet_ratio * (own.1 / own.0).hypot(base.1 / base.0);
    vec![
        BESIDE[at].0.to_owned(),
        p99s.shown(),
        format!("{ratio:.2} ± {error:.2}"),
        quiet(at).count().to_string(),
        format!("{quiet_ratio:.2} ± {quiet_error:.2}"),
        Series(turns.iter().map(|turn| turn[at].slowest).collect()).shown(),
    ]
}

/// With its standard error.
fn geometric_mean(values: impl Iterator<Item = f64>) -> (f64, f64) {
    let logs: Vec<f64> = values.map(f64::ln).collect();
    let count = logs.len() as f64;
    let mean = logs.iter().sum::<f64>() / count;
    let variance = logs.iter().map(|it| (it - mean).powi(2)).sum::<f64>() / (count - 1.0);
    (mean.exp(), mean.exp() * (variance / count).sqrt())
}

/// Hundredths of a second for which the host of a virtual machine has kept its cores waiting.
fn stolen() -> Result<u64> {
    let times = std::fs::read_to_string("/proc/stat")?;
    let stolen = times.split_whitespace().nth(8);
    Ok(stolen.context("/proc/stat has no stolen time")?.parse()?)
}

/// A block: in each slot the publishers' p99 beside each of [`BESIDE`], in an order by chance.
fn take_turns(binary: &Path, cluster: &Broker) -> Result<[Turn; SLOTS]> {
    let (mut turns, chance) = ([Turn::default(); SLOTS], RandomState::new());
    let mut next = Instant::now();
    for cycle in 0..BESIDE.len() {
        for (slot, turn) in turns.iter_mut().enumerate() {
            let mut order = Vec::from_iter(0..BESIDE.len());
            order.sort_by_key(|at| chance.hash_one((slot, at)));
            turn[order[cycle]] = beside(binary, cluster, BESIDE[order[cycle]].1)?;
            next += SLOT;
            if let Some(late) = Instant::now().checked_duration_since(next) {
                println!("# the next run begins {late:.0?} late");
            }
            thread::sleep(next.saturating_duration_since(Instant::now()));
        }
    }
    for turn in &turns {
        println!("# {turn:.0?}");
    }
    Ok(turns)
}

/// A run that begins with these requests.
fn beside(binary: &Path, cluster: &Broker, requests: &[Request]) -> Result<Run> {
    let before = stolen()?;
    let call = Call::new(binary).args(TRAFFIC.split(' '));
    let traffic = call.args(["--uri", &cluster.uri]).quiet().spawn()?;
    let slowest = thread::scope(|scope| {
        let asking = scope.spawn(|| {
            // Who reads the answers would be on another machine.
            become_idle()?;
            thread::sleep(WARM);
            let mut times = requests.iter().map(|it| time(cluster, it));
            times.try_fold(0.0, |slowest, time| anyhow::Ok(time?.max(slowest)))
        });
        asking.join().ok().context("the requests have panicked")?
    })?;
    let output = traffic.wait_with_output().context("the traffic")?;
    ensure!(output.status.success(), "the traffic failed");
    let summary: Value = serde_json::from_slice(&output.stdout)?;
    Ok(Run {
        p99: field(&summary, "/confirm_latency_us/p99")?,
        stolen: stolen()? - before,
        slowest,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn twice_and_half_are_no_change() {
        let (ratio, error) = super::geometric_mean([2.0, 0.5].into_iter());
        assert_eq!(format!("{ratio:.2} {error:.2}"), "1.00 0.69");
    }
}
