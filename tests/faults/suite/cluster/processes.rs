//! Tests killed and paused nodes in a cluster.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::runtime::Runtime;

use super::{Cluster, survive};
use crate::Context;
use crate::perf::Perf;

/// The clients use all nodes, including the killed one. They reconnect and publish again.
const PERF: &str = "--durable --persistent --confirm 100 --check --reconnect --producers 3 \
                    --consumers 3 --queues 3 --ack multiple:20 --prefetch 100 --rate 600 \
                    --patience 60 --time 6";
const PERF_LIMIT: Duration = Duration::from_secs(180);

pub(crate) fn cluster_kill_9(context: &Context, runtime: &Runtime) -> Result<()> {
    let mut seed = context.seed("cluster_kill_9");
    let rounds = context.rounds(2, 5);
    let mut cluster = Cluster::start(context, "cluster-kill", |_, _| Ok(()))?;
    let uris = (0..cluster.nodes.len()).map(|at| cluster.uri(at));
    let uris: Vec<_> = uris.collect();
    for _ in 0..rounds {
        let victim = seed.below(cluster.nodes.len());
        let mut perf = None::<Perf>;
        let tally = runtime.block_on(survive(
            &mut cluster,
            "kill",
            victim,
            async |cluster| {
                if let Some(previous) = perf.take() {
                    previous.wait(PERF_LIMIT)?;
                }
                // Started only now, so that it still runs at the kill however slow the setup was.
                let started = Perf::start_at(&cluster.nodes[0], &uris, "throughput", PERF)?;
                perf.insert(started).await_traffic(PERF_LIMIT)?;
                cluster.kill(victim)?;
                Ok(Instant::now())
            },
            |cluster| cluster.start_again(victim),
        ))?;
        let summary = perf.context("the load was not started")?.wait(PERF_LIMIT)?;
        println!(
            "{} confirmed on the surviving nodes; on all nodes {} confirmed, {} reconnects, \
             {} duplicates by resending, {} by redelivery",
            tally.confirmed,
            summary.count("confirmed")?,
            summary.count("reconnects")?,
            summary.count("duplicated_by_resend")?,
            summary.count("duplicated_by_redelivery")?,
        );
    }
    cluster.stop()
}

pub(crate) fn cluster_stopped_process(context: &Context, runtime: &Runtime) -> Result<()> {
    let mut seed = context.seed("cluster_stopped_process");
    let mut cluster = Cluster::start(context, "cluster-stop", |_, _| Ok(()))?;
    for _ in 0..context.rounds(1, 3) {
        let victim = seed.below(cluster.nodes.len());
        let tally = runtime.block_on(survive(
            &mut cluster,
            "stop",
            victim,
            async |cluster| {
                cluster.running(victim)?.signal(libc::SIGSTOP)?;
                Ok(Instant::now())
            },
            |cluster| cluster.running(victim)?.signal(libc::SIGCONT),
        ))?;
        println!("{} confirmed", tally.confirmed);
    }
    cluster.stop().context("after SIGCONT")
}
