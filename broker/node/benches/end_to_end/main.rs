//! End-to-end benchmarks through lapin. `docs/operate/load-testing.md` describes their use.
//!
//! Every message has a sequence number. A lost, duplicated or reordered message fails the run.

mod brokers;
mod client;
mod workloads;

use std::time::Duration;

use anyhow::Result;
use criterion::{Criterion, SamplingMode, Throughput};
use tokio::runtime::Runtime;

use brokers::Target;
use workloads::WORKLOADS;

fn main() -> Result<()> {
    let runtime = Runtime::new()?;
    let mut criterion = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_secs(2))
        .configure_from_args();
    for mut target in Target::from_environment()? {
        let mut group = criterion.benchmark_group(target.name());
        group.sampling_mode(SamplingMode::Flat);
        for workload in WORKLOADS {
            group.throughput(Throughput::Elements(workload.messages_per_round()));
            group.bench_function(workload.name, |bencher| {
                // Nodes start on first use, so `--list` and filters start no unneeded ones.
                let urls = or_fail(target.urls());
                bencher.iter_custom(|rounds| or_fail(runtime.block_on(workload.run(urls, rounds))));
            });
        }
    }
    criterion.final_summary();
    Ok(())
}

/// Criterion cannot return an error. A panic unwinds, which also stops the nodes.
fn or_fail<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("the benchmark failed: {error:#}"))
}
