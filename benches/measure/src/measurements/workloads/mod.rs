//! `measure workloads` and the other comparisons in `catalog.rs`: run a list of `warren perf`
//! workloads on this Warren, an earlier Warren and RabbitMQ, and print medians, ratios and targets.
//!
//! All brokers get their load from the same build of `warren perf`. Warren is restarted for each
//! load, so that it inherits no state. RabbitMQ takes longer to start than most loads run, so it
//! keeps running, and each load deletes its queues.

mod catalog;
mod replicas;
mod results;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::builder::RangedU64ValueParser;
use serde_json::{Value, json};
use warren_launcher::THREAD_COUNTS;
use xtask_call::Call;

use crate::admin::Admin;
use crate::brokers::Broker;
use crate::checked_load::CheckedLoad;
use crate::table::{Series, field};
use crate::{chart, disk};
use catalog::{
    CHECKED, DEAD_LETTER_QUEUE, ONE_NODE, REGIONS, RabbitQueues, THREE_NODES, TRANSIENT, Workload,
    ZONES,
};
use results::{Column, Row};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Run only the workloads that have a result whose name contains this text; may be repeated
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// How long a throughput or latency load is measured, after a warm-up of half that time
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Also measure this earlier `warren`. Targets refer to version 0.3.0, or to 0.4.0 in `zones`
    #[arg(long, value_name = "FILE", value_parser = crate::existing_file)]
    baseline: Option<PathBuf>,
    /// Do not measure RabbitMQ, even if it is installed
    #[arg(long)]
    no_rabbitmq: bool,
    /// Run Warren with each of these numbers of connection threads, and compare them with the first
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=1024))]
    threads: Vec<usize>,
}

#[derive(clap::Args)]
pub(crate) struct CheckedOptions {
    #[command(flatten)]
    options: Options,
    /// The size of a backlog. RabbitMQ gets a twentieth of a large one, which takes about as long
    #[arg(long, value_name = "N", default_value_t = 5_000_000)]
    messages: u64,
    /// Also measure this running broker, with the workloads for one node except dead-lettering
    #[arg(long, value_name = "URI")]
    other: Option<String>,
    /// Write an SVG chart of the ratios to RabbitMQ
    #[arg(long, value_name = "FILE", conflicts_with = "no_rabbitmq")]
    chart: Option<PathBuf>,
}

/// The selected workloads of one list.
pub(super) struct Comparison<'a> {
    workloads: Vec<&'static Workload>,
    options: &'a Options,
    /// Set only for the workloads that run with `--check`.
    checked: Option<&'a CheckedOptions>,
    /// If it is empty, Warren chooses its number of threads.
    threads: &'a [usize],
}

pub(super) fn checked(options: &CheckedOptions) -> Result<Comparison<'_>> {
    Comparison::new(CHECKED.iter(), &options.options, Some(options))
}

pub(super) fn of_workers(options: &CheckedOptions) -> Result<Comparison<'_>> {
    let workloads = CHECKED.iter().filter(|it| it.has_baseline_target());
    Comparison::new(workloads, &options.options, Some(options))
}

pub(super) fn of_threads(options: &CheckedOptions) -> Result<Comparison<'_>> {
    let workloads = CHECKED.iter().filter(|it| it.has_small_messages());
    let mut comparison = Comparison::new(workloads, &options.options, Some(options))?;
    if comparison.threads.is_empty() {
        comparison.threads = &THREAD_COUNTS;
    }
    Ok(comparison)
}

pub(super) fn in_zones(options: &CheckedOptions) -> Result<Comparison<'_>> {
    Comparison::new(ZONES.iter(), &options.options, Some(options))
}

pub(super) fn in_regions(options: &CheckedOptions) -> Result<Comparison<'_>> {
    Comparison::new(REGIONS.iter(), &options.options, Some(options))
}

pub(super) fn transient(options: &CheckedOptions) -> Result<Comparison<'_>> {
    Comparison::new(TRANSIENT.iter(), &options.options, Some(options))
}

pub(super) fn on_one_node(options: &Options) -> Result<Comparison<'_>> {
    Comparison::new(ONE_NODE.iter(), options, None)
}

pub(super) fn on_three_nodes(options: &Options) -> Result<Comparison<'_>> {
    Comparison::new(THREE_NODES.iter(), options, None)
}

/// The state that lasts for a whole comparison.
struct Bench<'a> {
    /// The measured `warren`, which also generates every load.
    binary: &'a Path,
    rabbitmq: Option<Broker>,
    bandwidth: Series,
}

impl<'a> Comparison<'a> {
    fn new(
        all: impl Iterator<Item = &'static Workload>,
        options: &'a Options,
        checked: Option<&'a CheckedOptions>,
    ) -> Result<Self> {
        let mut workloads = Vec::from_iter(all);
        let names = Vec::from_iter(workloads.iter().flat_map(|it| it.results).map(|it| it.0));
        for text in &options.only {
            ensure!(
                names.iter().any(|it| it.contains(text.as_str())),
                "--only {text:?} matches none of: {}",
                names.join("; ")
            );
        }
        let is_named = |name: &str| options.only.iter().any(|it| name.contains(it.as_str()));
        workloads
            .retain(|it| options.only.is_empty() || it.results.iter().any(|it| is_named(it.0)));
        Ok(Self {
            workloads,
            options,
            checked,
            threads: &options.threads,
        })
    }

    /// # Errors
    /// If a broker does not start, or a load or its check fails.
    pub(super) fn run(&self, binary: &Path, rounds: usize) -> Result<()> {
        let mut bench = Bench {
            binary,
            rabbitmq: None,
            bandwidth: Series::default(),
        };
        let mut rows = Vec::new();
        for workload in &self.workloads {
            let first = rows.len();
            let results = workload.results.iter();
            rows.extend(results.map(|it| Row::new(*it, self.threads.len())));
            for round in 1..=rounds {
                println!("\n# {}: round {round} of {rounds}", workload.name());
                self.measure((workload, round), &mut bench, &mut rows[first..])?;
            }
        }
        let has_one_unit = self.checked.is_some() && rows.iter().all(Row::is_rate);
        let table = results::brokers_table(if has_one_unit { "messages/s" } else { "" }, &rows);
        println!("\nMedians of {rounds} rounds (least..most).\n\n{table}");
        if self.threads.len() > 1 {
            println!("{}", results::threads_table(self.threads, &rows));
        }
        if let Some(threads) = self.threads.first() {
            println!("- connection threads in the table of brokers: {threads}");
        }
        if !bench.bandwidth.0.is_empty() {
            let bandwidth = bench.bandwidth.shown();
            println!("- synced writes of the disk, MiB/s: {bandwidth}");
        }
        let check = self.checked.map_or("", |_| " --check");
        for workload in &self.workloads {
            let (name, flags) = (workload.name(), self.flags(workload));
            println!("- {name}: `warren perf {flags}{check}`");
        }
        let chart = self.checked.and_then(|it| it.chart.as_ref());
        chart.map_or(Ok(()), |path| draw(&rows, path))
    }

    /// The workload's flags, with its duration or size.
    fn flags(&self, workload: &Workload) -> String {
        let mut flags = workload.flags.to_owned();
        if let Some(CheckedOptions { messages, .. }) = self.checked {
            if !workload.is_transient {
                flags += " --durable --persistent";
            }
            if flags.starts_with("backlog") && !flags.contains("--messages") {
                flags += &format!(" --messages {messages}");
            }
        }
        let subcommand = workload.flags.split(' ').next();
        if matches!(subcommand, Some("throughput" | "fanout" | "latency")) {
            let seconds = self.options.seconds;
            if !flags.contains("--warmup") {
                flags += &format!(" --warmup {}", f64::from(seconds) / 2.0);
            }
            flags += &format!(" --time {seconds}");
        }
        flags
    }

    /// Runs one round of a workload on every broker.
    fn measure(
        &self,
        (workload, round): (&Workload, usize),
        bench: &mut Bench<'_>,
        rows: &mut [Row],
    ) -> Result<()> {
        let binary = bench.binary;
        let mut record = |column: Column, summary: Value| {
            for row in rows.iter_mut() {
                let (label, pointer) = (format!("{column:?}: {}", row.name), row.pointer);
                // RabbitMQ's elections are not counted.
                if pointer != catalog::ELECTIONS || !matches!(column, Column::RabbitMq) {
                    row.series(column).record(label, field(&summary, pointer)?);
                }
            }
            anyhow::Ok(())
        };
        let load = |broker: &Broker| self.load((workload, round), binary, broker);
        for at in 0..self.threads.len().max(1) {
            let threads = self.threads.get(at).copied();
            let warren = Broker::warren_with_threads(binary, workload.nodes, threads)?;
            record(Column::Warren(at), load(&warren)?)?;
            if workload.flags.contains("--size 1m") {
                let bandwidth = disk::synced_bandwidth(&warren.data)?;
                bench.bandwidth.record("disk", bandwidth);
            }
            drop(warren);
            if let Some(baseline) = &self.options.baseline {
                let baseline = Broker::warren_with_threads(baseline, workload.nodes, threads)?;
                if workload.is_supported_by(&baseline) {
                    record(Column::Baseline(at), load(&baseline)?)?;
                }
            }
        }
        // Another broker's CPU time is unknown, and its policies cannot be set.
        let other = self.checked.and_then(|it| it.other.as_ref());
        if let Some(uri) = other.filter(|_| workload.nodes == 1 && !workload.is_dead_lettering()) {
            let load = CheckedLoad::start(binary, &self.flags(workload), uri, &[])?;
            record(Column::Other, load.finish()?)?;
        }
        if !self.options.no_rabbitmq
            && let Some(rabbitmq) = bench.rabbitmq_for(workload)?
        {
            record(Column::RabbitMq, load(rabbitmq)?)?;
        }
        Ok(())
    }

    /// Runs the workload's load, and returns its summary.
    fn load(
        &self,
        (workload, round): (&Workload, usize),
        binary: &Path,
        broker: &Broker,
    ) -> Result<Value> {
        let mut flags = self.flags(workload);
        let queue_type = match workload.rabbitmq {
            RabbitQueues::Quorum if broker.is_rabbitmq() => " --queue-arg x-queue-type=quorum",
            _ => "",
        };
        if workload.compares_replicas {
            return replicas::run(binary, &flags, queue_type, broker);
        }
        if broker.is_rabbitmq() {
            flags = with_smaller_backlog(&flags);
        }
        flags += queue_type;
        if self.checked.is_none() {
            return run_unchecked(binary, &flags, broker);
        }
        if !workload.is_dead_lettering() {
            return CheckedLoad::start(binary, &flags, &broker.uri, &broker.pids)?.finish();
        }
        // RabbitMQ still has the policies of the earlier rounds.
        let prefix = format!("dying-{round}");
        flags += &format!(" --prefix {prefix}");
        let load = CheckedLoad::until_move(binary, &flags, &broker.uri, &broker.pids)?;
        dead_letter_all(binary, broker, &format!("{prefix}-0"))?;
        load.finish()
    }
}

impl Bench<'_> {
    /// Returns `None` if RabbitMQ is not installed, or does not run this workload.
    fn rabbitmq_for(&mut self, workload: &Workload) -> Result<Option<&Broker>> {
        if workload.rabbitmq == RabbitQueues::Skipped {
            return Ok(None);
        }
        let is_unfit = |it: &mut Broker| it.pids.len() != workload.nodes;
        drop(
            self.rabbitmq
                .take_if(|it| is_unfit(it) || workload.needs_new_broker()),
        );
        if self.rabbitmq.is_none() {
            self.rabbitmq = match workload.nodes {
                1 => Broker::rabbitmq()?,
                _ => Broker::rabbitmq_cluster()?,
            };
        }
        Ok(self.rabbitmq.as_ref())
    }
}

/// RabbitMQ would need many minutes for a backlog that keeps Warren busy for ten seconds.
fn with_smaller_backlog(flags: &str) -> String {
    let mut words = flags
        .split_whitespace()
        .skip_while(|it| *it != "--messages");
    let Some(size) = words.nth(1).and_then(|it| it.parse::<u64>().ok()) else {
        return flags.to_owned();
    };
    let smaller = (size / 20).max(size.min(50_000));
    flags.replace(
        &format!("--messages {size}"),
        &format!("--messages {smaller}"),
    )
}

/// Sets a policy that dead-letters all messages of the queue.
fn dead_letter_all(binary: &Path, broker: &Broker, queue: &str) -> Result<()> {
    let definition = json!({
        "max-length": 0, "dead-letter-exchange": "", "dead-letter-routing-key": DEAD_LETTER_QUEUE,
    });
    let (pattern, definition) = (format!("^{queue}$"), definition.to_string());
    let policy = [queue, pattern.as_str(), definition.as_str()];
    if broker.is_rabbitmq() {
        return broker.rabbitmqctl().arg("set_policy").args(policy).run();
    }
    let words = [&["policy", "set"][..], &policy[..]].concat();
    Admin::new(binary, broker).timed(&words).map(drop)
}

/// Runs `warren perf`, and returns its summary.
fn run_unchecked(binary: &Path, flags: &str, broker: &Broker) -> Result<Value> {
    let output = Call::new(binary)
        .arg("perf")
        .args(flags.split_whitespace())
        .args(["--json", "--uri", broker.uri.as_str()])
        .args(broker.pids.iter().map(|pid| format!("--pid={pid}")))
        .output()?;
    serde_json::from_str(&output).context("the load's summary is not JSON")
}

fn draw(rows: &[Row], path: &Path) -> Result<()> {
    let rates = rows.iter().filter(|row| row.is_rate());
    let bars = rates.map(|row| Some((row.name, row.speedup()?)));
    let bars: Option<Vec<_>> = bars.collect();
    let svg = chart::ratios(&bars.context("--chart needs RabbitMQ")?);
    std::fs::write(path, svg).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(only: &[&str]) -> CheckedOptions {
        CheckedOptions {
            options: Options {
                only: only.iter().map(|it| (*it).to_owned()).collect(),
                seconds: 3,
                baseline: None,
                no_rabbitmq: false,
                threads: Vec::new(),
            },
            messages: 7,
            other: None,
            chart: None,
        }
    }

    #[test]
    fn selected_workload_gets_a_duration_or_a_size() {
        let flags = |it: Comparison<'_>| it.flags(it.workloads[0]);
        for (only, end) in [
            (
                "fanout",
                "1000 --durable --persistent --warmup 1.5 --time 3",
            ),
            ("replaying", "first --durable --persistent --messages 7"),
            (
                "with prefetch 1",
                "--messages 250000 --durable --persistent",
            ),
            ("queued, on three", "12 --durable --persistent --time 3"),
            ("transient", "--size 16 --warmup 1.5 --time 3"),
            (
                "dead",
                "--moved-to dead --durable --persistent --messages 7",
            ),
        ] {
            let flags = flags(checked(&options(&[only])).unwrap());
            assert!(flags.ends_with(end), "{flags}");
        }
        let churn = options(&["cycles"]).options;
        assert_eq!(flags(on_one_node(&churn).unwrap()), "churn --time 10");
    }

    #[test]
    fn only_large_backlogs_are_smaller_for_rabbitmq() {
        for (size, smaller) in [(5_000_000, 250_000), (250_000, 50_000), (200, 200)] {
            let flags = |size: u64| format!("backlog --messages {size} --confirm 200");
            assert_eq!(with_smaller_backlog(&flags(size)), flags(smaller));
        }
        assert_eq!(with_smaller_backlog("fanout"), "fanout");
    }

    #[test]
    fn every_text_of_only_must_match_a_workload() {
        let two = options(&["fanout", "dead"]);
        assert_eq!(checked(&two).unwrap().workloads.len(), 2);
        assert!(checked(&options(&["fanout", "cycles"])).is_err());
    }

    #[test]
    fn workers_and_threads_select_their_workloads() {
        let all = options(&[]);
        let (workers, threads) = (of_workers(&all).unwrap(), of_threads(&all).unwrap());
        assert_eq!((workers.workloads.len(), workers.threads.len()), (6, 0));
        assert_eq!(threads.workloads.len(), 2);
        assert_eq!(threads.threads, THREAD_COUNTS);
    }
}
