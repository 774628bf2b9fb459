//! `measure workloads`: five checked workloads on this Warren, an earlier Warren, RabbitMQ and any
//! other running broker. Brokers that it starts are new for each workload and round.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use super::brokers::{self, Broker};
use super::checked_load::CheckedLoad;
use super::table::{Series, field, markdown, ratio};
use crate::arguments::Arguments;

const TEN_QUEUES: &str = "throughput --producers 10 --consumers 10 --queues 10 --confirm 1000 \
                          --ack multiple:100 --prefetch 1000";

struct Workload {
    name: &'static str,
    nodes: usize,
    flags: &'static str,
    /// The JSON pointer of the result in the load's summary.
    pointer: &'static str,
    /// The target, as a multiple of the result of version 0.2.0 (a58e50cd).
    target: f64,
}

const WORKLOADS: &[Workload] = &[
    Workload {
        name: "1 MiB bodies, 20 in flight, messages/s",
        nodes: 1,
        flags: "throughput --size 1m --confirm 20 --ack each --prefetch 20",
        pointer: "/receive_rate",
        target: 1.6,
    },
    Workload {
        name: "100 publishers and queues, each waiting for every confirm, messages/s",
        nodes: 1,
        flags: "throughput --producers 100 --consumers 100 --queues 100 --confirm 1 \
                --ack multiple:100 --prefetch 1000",
        pointer: "/receive_rate",
        target: 2.0,
    },
    Workload {
        name: "publishing a backlog, messages/s",
        nodes: 1,
        flags: "backlog --confirm 1000 --ack multiple:100 --prefetch 1000",
        pointer: "/publish_phase/rate",
        target: 1.8,
    },
    Workload {
        name: "10 publishers, consumers and queues, messages/s",
        nodes: 1,
        flags: TEN_QUEUES,
        pointer: "/receive_rate",
        target: 1.4,
    },
    Workload {
        name: "10 queues on three nodes, messages per CPU-second of all nodes",
        nodes: 3,
        flags: TEN_QUEUES,
        pointer: "/messages_per_broker_cpu_second",
        target: 1.6,
    },
];

struct Settings {
    binary: PathBuf,
    baseline: Option<PathBuf>,
    other: Option<String>,
    seconds: u32,
    messages: u64,
}

#[derive(Default)]
struct Results {
    rabbitmq: Series,
    other: Series,
    baseline: Series,
    warren: Series,
}

/// Runs the workloads whose name contains `--only`, or all of them.
///
/// # Errors
/// If a broker does not start, or a load or its check fails.
pub(super) fn run(arguments: &mut Arguments, profile: &str) -> Result<()> {
    let rounds = arguments.rounds(3)?;
    let only: String = arguments.value("--only")?.unwrap_or_default();
    let (baseline, other) = (arguments.value("--baseline")?, arguments.value("--other")?);
    let seconds = arguments.value("--seconds")?.unwrap_or(10);
    let messages = arguments.value("--messages")?.unwrap_or(400_000);
    arguments.finish()?;
    let workloads = Vec::from_iter(WORKLOADS.iter().filter(|it| it.name.contains(&only)));
    let names = Vec::from_iter(WORKLOADS.iter().map(|it| it.name)).join("; ");
    ensure!(!workloads.is_empty(), "--only matches none of: {names}");
    let binary = brokers::build_warren(profile)?;
    let settings = Settings {
        binary,
        baseline,
        other,
        seconds,
        messages,
    };
    let mut rows = Vec::new();
    for workload in &workloads {
        let mut results = Results::default();
        for round in 1..=rounds {
            println!("\n# {}: round {round} of {rounds}", workload.name);
            workload.measure(&settings, &mut results)?;
        }
        rows.push(vec![
            workload.name.to_owned(),
            results.rabbitmq.shown(),
            results.other.shown(),
            results.baseline.shown(),
            results.warren.shown(),
            ratio(Some(&results.warren), &results.baseline),
            format!("{} ×", workload.target),
        ]);
    }
    let head = [
        "workload",
        "RabbitMQ",
        "other",
        "baseline",
        "Warren",
        "Warren / baseline",
        "target against 0.2.0",
    ];
    println!(
        "\nMedians of {rounds} rounds (least..most).\n\n{}",
        markdown(&head, &rows)
    );
    for workload in workloads {
        println!(
            "- {}: `warren perf {} --check`",
            workload.name,
            workload.flags(&settings)
        );
    }
    Ok(())
}

impl Workload {
    fn flags(&self, settings: &Settings) -> String {
        let Settings {
            seconds, messages, ..
        } = settings;
        let end = if self.flags.starts_with("backlog") {
            format!("--messages {messages}")
        } else {
            format!("--warmup {} --time {seconds}", f64::from(*seconds) / 5.0)
        };
        format!("{} --durable --persistent {end}", self.flags)
    }

    fn measure(&self, settings: &Settings, results: &mut Results) -> Result<()> {
        let load = |uris: &str, pids: &[u32], more: &str| {
            let flags = format!("{} {more}", self.flags(settings));
            let summary = CheckedLoad::start(&settings.binary, &flags, uris, pids)?.finish()?;
            field(&summary, self.pointer)
        };
        let warren = |binary: &Path| {
            let broker = match self.nodes {
                1 => Broker::warren(binary, &[])?,
                nodes => Broker::warren_cluster(binary, nodes)?,
            };
            load(&broker.uri, &broker.pids, "")
        };
        results.warren.take("Warren", warren(&settings.binary)?);
        if let Some(baseline) = &settings.baseline {
            results.baseline.take("baseline", warren(baseline)?);
        }
        // The CPU time of another broker is unknown, so it runs only the workloads for one node.
        if let Some(uri) = settings.other.as_ref().filter(|_| self.nodes == 1) {
            results.other.take("other", load(uri, &[], "")?);
        }
        let (rabbitmq, more) = match self.nodes {
            1 => (Broker::rabbitmq()?, ""),
            _ => (
                Broker::rabbitmq_cluster()?,
                "--queue-arg x-queue-type=quorum",
            ),
        };
        if let Some(broker) = rabbitmq {
            results
                .rabbitmq
                .take("RabbitMQ", load(&broker.uri, &broker.pids, more)?);
        }
        Ok(())
    }
}
