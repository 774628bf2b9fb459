//! `measure workloads`: checked workloads on this Warren, an earlier Warren, RabbitMQ and any other
//! running broker. Warren is started for each round, and RabbitMQ for each workload.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use super::brokers::{self, Broker};
use super::chart;
use super::checked_load::CheckedLoad;
use super::disk;
use super::table::{Series, field, markdown, ratio};
use crate::arguments::Arguments;

const TEN_QUEUES: &str = "throughput --producers 10 --consumers 10 --queues 10 --confirm 1000 \
                          --ack multiple:100 --prefetch 1000";
const RATE: &str = "/receive_rate";
const PUBLISHED: &str = "/publish_phase/rate";
const DRAINED: &str = "/drain_phase/rate";

struct Workload {
    nodes: usize,
    flags: &'static str,
    /// The name of each result, and its JSON pointer in the load's summary.
    results: &'static [(&'static str, &'static str)],
}

const WORKLOADS: &[Workload] = &[
    Workload {
        nodes: 1,
        flags: "throughput --size 1m --confirm 20 --ack each --prefetch 20",
        results: &[("1 MiB bodies, 20 in flight", RATE)],
    },
    Workload {
        nodes: 1,
        flags: "throughput --confirm 1 --ack multiple:100 --prefetch 1000",
        results: &[("one publisher that waits for every confirm", RATE)],
    },
    Workload {
        nodes: 1,
        flags: "throughput --producers 100 --consumers 100 --queues 100 --confirm 1 \
                --ack multiple:100 --prefetch 1000",
        results: &[(
            "100 publishers and queues, each waiting for every confirm",
            RATE,
        )],
    },
    Workload {
        nodes: 1,
        flags: "backlog --confirm 1000 --ack multiple:100 --prefetch 1000",
        results: &[
            ("publishing a backlog", PUBLISHED),
            ("draining a backlog", DRAINED),
        ],
    },
    Workload {
        nodes: 1,
        flags: "backlog --confirm 1000 --ack multiple:100 --prefetch 1000 \
                --queue-arg x-queue-type=stream --stream-offset first",
        results: &[
            ("publishing to a stream", PUBLISHED),
            ("replaying a stream", DRAINED),
        ],
    },
    Workload {
        nodes: 1,
        flags: TEN_QUEUES,
        results: &[("10 publishers, consumers and queues", RATE)],
    },
    Workload {
        nodes: 1,
        flags: "backlog --confirm 1000 --ack each --prefetch 1 --messages 20000",
        results: &[("draining a backlog with prefetch 1", DRAINED)],
    },
    Workload {
        nodes: 1,
        flags: "fanout --queues 50 --confirm 100 --ack multiple:100 --prefetch 1000",
        results: &[("fanout to 50 queues, deliveries", RATE)],
    },
    Workload {
        nodes: 3,
        flags: TEN_QUEUES,
        results: &[
            ("10 queues on three nodes", RATE),
            (
                "10 queues on three nodes, per CPU-second of all nodes",
                "/messages_per_broker_cpu_second",
            ),
        ],
    },
];

struct Settings {
    binary: PathBuf,
    baseline: Option<PathBuf>,
    other: Option<String>,
    rounds: usize,
    seconds: u32,
    messages: u64,
}

/// One result of a workload on each broker.
struct Row {
    name: &'static str,
    series: [Series; 4],
}

/// The columns of the table, as indexes into [`Row::series`].
const BROKERS: [&str; 4] = ["RabbitMQ", "other", "baseline", "Warren"];
const RABBITMQ: usize = 0;
const OTHER: usize = 1;
const BASELINE: usize = 2;
const WARREN: usize = 3;

/// Runs the workloads that have a result whose name contains `--only`, or all of them.
///
/// # Errors
/// If a broker does not start, or a load or its check fails.
pub(super) fn run(arguments: &mut Arguments, profile: &str) -> Result<()> {
    let rounds = arguments.rounds(5)?;
    let only: String = arguments.value("--only")?.unwrap_or_default();
    let (baseline, other) = (arguments.value("--baseline")?, arguments.value("--other")?);
    let seconds = arguments.value("--seconds")?.unwrap_or(10);
    let messages = arguments.value("--messages")?.unwrap_or(400_000);
    let chart: Option<PathBuf> = arguments.value("--chart")?;
    arguments.finish()?;
    let is_selected = |it: &&Workload| it.results.iter().any(|it| it.0.contains(&only));
    let workloads = Vec::from_iter(WORKLOADS.iter().filter(is_selected));
    let names = Vec::from_iter(WORKLOADS.iter().flat_map(|it| it.results).map(|it| it.0));
    ensure!(
        !workloads.is_empty(),
        "--only matches none of: {}",
        names.join("; ")
    );
    let settings = Settings {
        binary: brokers::build_warren(profile)?,
        baseline,
        other,
        rounds,
        seconds,
        messages,
    };
    let (mut rows, mut bandwidth) = (Vec::new(), Series::default());
    for workload in &workloads {
        rows.extend(workload.measure(&settings, &mut bandwidth)?);
    }
    let head = [
        &["messages/s"][..],
        &BROKERS,
        &["Warren / RabbitMQ", "Warren / baseline"],
    ];
    let table = markdown(&head.concat(), &Vec::from_iter(rows.iter().map(Row::cells)));
    println!("\nMedians of {rounds} rounds (least..most).\n\n{table}");
    println!("- synced writes of the disk, MiB/s: {}", bandwidth.shown());
    for workload in workloads {
        let (name, flags) = (workload.results[0].0, workload.flags(&settings));
        println!("- {name}: `warren perf {flags} --check`");
    }
    chart.map_or(Ok(()), |path| draw(&rows, &path))
}

fn draw(rows: &[Row], path: &Path) -> Result<()> {
    let bar = |Row { name, series }: &Row| {
        Some((*name, series[WARREN].median()? / series[RABBITMQ].median()?))
    };
    let bars: Option<Vec<_>> = rows.iter().map(bar).collect();
    let svg = chart::ratios(&bars.context("--chart needs RabbitMQ")?);
    std::fs::write(path, svg).with_context(|| format!("cannot write {}", path.display()))
}

impl Row {
    fn cells(&self) -> Vec<String> {
        let mut cells = vec![self.name.to_owned()];
        cells.extend(self.series.iter().map(Series::shown));
        let warren = Some(&self.series[WARREN]);
        cells.extend([RABBITMQ, BASELINE].map(|base| ratio(warren, &self.series[base])));
        cells
    }
}

impl Workload {
    fn flags(&self, settings: &Settings) -> String {
        let Settings {
            seconds, messages, ..
        } = settings;
        let end = if self.flags.contains("--messages") {
            String::new()
        } else if self.flags.starts_with("backlog") {
            format!("--messages {messages}")
        } else {
            format!("--warmup {} --time {seconds}", f64::from(*seconds) / 2.0)
        };
        format!("{} --durable --persistent {end}", self.flags)
    }

    fn measure(&self, settings: &Settings, bandwidth: &mut Series) -> Result<Vec<Row>> {
        let mut rows = Vec::from_iter(self.results.iter().map(|(name, _)| Row {
            name,
            series: Default::default(),
        }));
        let mut load = |column: usize, uris: &str, pids: &[u32]| {
            let is_quorum = column == RABBITMQ && self.nodes > 1;
            let more = if is_quorum {
                " --queue-arg x-queue-type=quorum"
            } else {
                ""
            };
            let flags = self.flags(settings) + more;
            let summary = CheckedLoad::start(&settings.binary, &flags, uris, pids)?.finish()?;
            for (row, (_, pointer)) in rows.iter_mut().zip(self.results) {
                row.series[column].take(BROKERS[column], field(&summary, pointer)?);
            }
            anyhow::Ok(())
        };
        let rabbitmq = match self.nodes {
            1 => Broker::rabbitmq()?,
            _ => Broker::rabbitmq_cluster()?,
        };
        // Released versions have no streams.
        let baseline = settings
            .baseline
            .as_ref()
            .filter(|_| !self.flags.contains("stream"));
        for round in 1..=settings.rounds {
            println!(
                "\n# {}: round {round} of {}",
                self.results[0].0, settings.rounds
            );
            for (column, binary) in [(WARREN, Some(&settings.binary)), (BASELINE, baseline)] {
                let broker = match (binary, self.nodes) {
                    (None, _) => continue,
                    (Some(binary), 1) => Broker::warren(binary, &[])?,
                    (Some(binary), nodes) => Broker::warren_cluster(binary, nodes)?,
                };
                load(column, &broker.uri, &broker.pids)?;
                if column == WARREN && self.flags.contains("--size 1m") {
                    bandwidth.take("disk", disk::synced_bandwidth(&broker.data)?);
                }
            }
            // The CPU time of another broker is unknown, so it runs only those for one node.
            if let Some(uri) = settings.other.as_ref().filter(|_| self.nodes == 1) {
                load(OTHER, uri, &[])?;
            }
            if let Some(broker) = &rabbitmq {
                load(RABBITMQ, &broker.uri, &broker.pids)?;
            }
        }
        Ok(rows)
    }
}
