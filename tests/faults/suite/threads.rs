//! Runs short forms of the benchmarks' workloads with each number of connection threads.
//!
//! A stall, or a lost, duplicated or reordered message fails the test. Rates do not.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;
use warren_launcher::THREAD_COUNTS;

use crate::Context;
use crate::broker::Node;
use crate::perf::Perf;

/// The time limit for one workload. It only keeps the test from hanging.
const LOAD_LIMIT: Duration = Duration::from_secs(120);

/// The load of `warren perf`, its number of messages, and its other flags.
const WORKLOADS: [(&str, u64, &str); 6] = [
    ("throughput", 200_000, "--size 16 --producers 10"),
    (
        "throughput",
        100_000,
        "--size 16 --queues 10 --producers 10 --consumers 10 --durable --persistent",
    ),
    (
        "throughput",
        2_000,
        "--size 1k --durable --persistent --confirm 100 --prefetch 1 --ack each",
    ),
    (
        "throughput",
        2_000,
        "--size 1k --queues 20 --producers 20 --consumers 20 --durable --persistent --confirm 1",
    ),
    ("fanout", 2_000, "--size 1k --queues 10"),
    (
        "backlog",
        20_000,
        "--size 1k --durable --persistent --confirm 2000 --prefetch 500 --ack multiple:100",
    ),
];

pub(crate) fn workloads_deliver_every_message_with_any_number_of_threads(
    context: &Context,
    _: &Runtime,
) -> Result<()> {
    for threads in THREAD_COUNTS {
        let mut node = Node::new(context, &format!("threads-{threads}"))?;
        node.set("WARREN_IO_THREADS", threads.to_string());
        let running = node.start()?;
        for (number, (load, messages, flags)) in WORKLOADS.into_iter().enumerate() {
            let flags =
                format!("{flags} --messages {messages} --prefix w{number} --check --patience 30");
            let name = format!("`{load} {flags}` with {threads} threads");
            let summary = Perf::start(&node, load, &flags)?.wait(LOAD_LIMIT);
            let received = summary.with_context(|| name.clone())?.count("received")?;
            ensure!(received >= messages, "{name} received {received} messages");
        }
        running.stop()?;
    }
    Ok(())
}
