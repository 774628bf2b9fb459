//! `measure masses`: the effect of bulk work on other traffic. A million messages expire, are
//! dead-lettered or are purged at once, and a policy is applied to 100,000 queues.

use std::path::Path;
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::admin::Admin;
use super::awake::Awake;
use super::brokers::{self, Broker};
use super::table::{Figures, field, markdown};
use super::{contents, http};
use crate::arguments::Arguments;
use crate::run::Call;

/// Its queues are transient: what a disk does meanwhile is another matter.
const TRAFFIC: &str = "perf latency --rate 1000 --producers 5 --consumers 5 --queues 5 \
                       --confirm 1000 --ack multiple:100 --prefetch 1000 --warmup 1 --time 5 \
                       --json";
const FILL: &str = "perf throughput --durable --consumers 0 --confirm 10000 --keep --json";
/// The traffic runs, and what it is to notice has not begun.
const WARM: Duration = Duration::from_millis(1500);
/// After this the longest turn is one from then on.
const FORGOTTEN: Duration = Duration::from_secs(30);
const LETTERS: u64 = 1_000_000;
const LETTERS_LIMIT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(200);
const QUEUES: u64 = 100_000;
const IMPORT_LIMIT: Duration = Duration::from_secs(120);

/// Names of figures: the latency of others, that as a ratio, and the longest turn.
const EXPIRE: [&str; 3] = [
    "p99 of others while 1M messages expire, µs",
    "p99 of others as a ratio, 1M messages expire",
    "longest turn while 1M messages expire, ms",
];
const DIE: [&str; 3] = [
    "p99 of others while 1M dead letters go, µs",
    "p99 of others as a ratio, 1M dead letters go",
    "longest turn while 1M dead letters go, ms",
];
const PURGE: [&str; 3] = [
    "p99 of others while 10M messages are purged, µs",
    "p99 of others as a ratio, 10M messages are purged",
    "longest turn while 10M messages are purged, ms",
];
const POLICY: [&str; 3] = [
    "p99 of others while 100,000 queues get a policy, µs",
    "p99 of others as a ratio, 100,000 queues get a policy",
    "longest turn while 100,000 queues get a policy, ms",
];

/// A node, and who may do everything to it.
struct Bench<'a> {
    binary: &'a Path,
    node: Broker,
    admin: Admin,
}

/// Does it in each of `--rounds`.
///
/// # Errors
/// When something of it fails.
pub(super) fn run(arguments: &mut Arguments, profile: &str) -> Result<()> {
    let rounds = arguments.rounds(3)?;
    arguments.finish()?;
    let binary = brokers::build_warren(profile)?;
    let _awake = Awake::keep()?;
    let mut figures = Figures::default();
    for round in 1..=rounds {
        println!("\n# round {round} of {rounds}");
        measure(EXPIRE, &binary, &mut figures, |bench| {
            bench.fill(
                "ttl",
                1_000_000,
                &["--size", "16", "--queue-arg", "x-message-ttl=42000"],
            )?;
            Ok(Box::new(|_| Ok(())))
        })?;
        let seconds = measure(DIE, &binary, &mut figures, |bench| {
            bench.fill("letters", 1, &[])?;
            bench.fill("dead", LETTERS, &["--size", "1024"])?;
            let letters = json!({
                "max-length": 0, "dead-letter-exchange": "", "dead-letter-routing-key": "letters-0",
            });
            Ok(Box::new(move |bench| {
                bench.policy("^dead-0$", &letters)?;
                bench.await_letters()
            }))
        })?;
        figures.add("dead letters of 1 KiB per second", LETTERS as f64 / seconds);
        measure(PURGE, &binary, &mut figures, |bench| {
            bench.fill("purged", 10_000_000, &["--size", "16"])?;
            let purge = ["queue", "purge", "purged-0"];
            Ok(Box::new(move |bench| bench.admin.timed(&purge).map(drop)))
        })?;
        measure(POLICY, &binary, &mut figures, |bench| {
            let path = bench.node.file("definitions.json");
            let all = (0..QUEUES).map(|at| contents::queue(&format!("many-{at}"), &json!({})));
            contents::write(&path, vec![("queues", Box::new(all))])?;
            let words = ["definitions", "import", &path.to_string_lossy()];
            bench.admin.timed_within(&words, IMPORT_LIMIT)?;
            let length = json!({ "max-length": 1000 });
            Ok(Box::new(move |bench| bench.policy("^many-", &length)))
        })?;
    }
    println!(
        "\nMedians of {rounds} rounds (least..most).\n\n{}\n- traffic: `warren {TRAFFIC}`",
        markdown(&["one node", ""], &figures.rows())
    );
    Ok(())
}

/// What others are to notice.
type Event = Box<dyn FnOnce(&Bench<'_>) -> Result<()>>;

/// Runs the event that `prepare` returns on a new node. Returns its duration in seconds.
fn measure(
    names: [&'static str; 3],
    binary: &Path,
    figures: &mut Figures,
    prepare: impl FnOnce(&Bench<'_>) -> Result<Event>,
) -> Result<f64> {
    let node = Broker::warren_cluster(binary, 1)?;
    let admin = Admin::new(binary, &node);
    let bench = Bench {
        binary,
        node,
        admin,
    };
    let event = prepare(&bench)?;
    let alone = bench.beside(|| Ok(()))?;
    thread::sleep(FORGOTTEN);
    let mut seconds = 0.0;
    let beside = bench.beside(|| {
        let began = Instant::now();
        event(&bench)?;
        seconds = began.elapsed().as_secs_f64();
        Ok(())
    })?;
    figures.add(names[0], beside);
    figures.add(names[1], beside / alone);
    figures.add(names[2], bench.longest_turn()? * 1e3);
    Ok(seconds)
}

impl Bench<'_> {
    /// Publishes so many messages to the queue `PREFIX-0`.
    fn fill(&self, prefix: &str, messages: u64, flags: &[&str]) -> Result<()> {
        let call = Call::new(self.binary).args(FILL.split(' '));
        let call = call.args(["--prefix", prefix, "--messages", &messages.to_string()]);
        let call = call.args(flags.iter().copied());
        call.args(["--uri", &self.node.uri]).output().map(drop)
    }

    /// Waits until all dead letters are in their queue.
    fn await_letters(&self) -> Result<()> {
        let began = Instant::now();
        while field(
            &self.admin.json(&["queue", "show", "letters-0"])?,
            "/messages",
        )? < LETTERS as f64
        {
            ensure!(
                began.elapsed() < LETTERS_LIMIT,
                "the dead letters did not arrive"
            );
            thread::sleep(POLL);
        }
        Ok(())
    }

    fn policy(&self, pattern: &str, definition: &Value) -> Result<()> {
        let definition = definition.to_string();
        let words = ["policy", "set", pattern, pattern, &definition];
        self.admin.timed(&words).map(drop)
    }

    /// The 99th percentile of the traffic's latency, in microseconds, while `what` goes on.
    fn beside(&self, what: impl FnOnce() -> Result<()>) -> Result<f64> {
        let call = Call::new(self.binary).args(TRAFFIC.split(' '));
        let traffic: Child = call.args(["--uri", &self.node.uri]).spawn()?;
        thread::sleep(WARM);
        what()?;
        let output = traffic.wait_with_output().context("the traffic")?;
        ensure!(output.status.success(), "the traffic failed");
        let summary: Value = serde_json::from_slice(&output.stdout)?;
        field(&summary, "/latency_us/p99")
    }

    /// What the node says of its longest turn of late, in seconds.
    fn longest_turn(&self) -> Result<f64> {
        let mut text = Vec::new();
        http::get(&self.node, (0, "metrics"), "/metrics", &mut text)?;
        let text = String::from_utf8(text)?;
        let mut lines = text.lines();
        let value = lines.find_map(|line| line.strip_prefix("warren_turn_longest_seconds "));
        Ok(value.context("no such metric")?.parse()?)
    }
}
