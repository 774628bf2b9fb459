//! Tests that killing a node under load loses no confirmed message, invents none and keeps the
//! order.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;

use crate::Context;
use crate::broker::{Node, Running};
use crate::perf::Perf;
use crate::seed::Seed;

/// Two producers and two consumers, with the flags that `--check` requires.
const LOAD: &str = "--durable --persistent --confirm 200 --check --reconnect --producers 2 \
                    --consumers 2 --queues 2 --ack multiple:20 --prefetch 100 --patience 30 \
                    --until-stopped";
/// The longest time for which a ready node runs. After one kill in four, the node is also killed
/// within `START_MS` of its start.
const LIFETIME_MS: u64 = 1_500;
const START_MS: u64 = 150;
const LIMIT: Duration = Duration::from_secs(120);

pub(crate) fn kill_9_under_confirmed_load(context: &Context, _: &Runtime) -> Result<()> {
    let mut seed = context.seed("kill_9_under_confirmed_load");
    let kills = context.choose(5, 30);
    let node = Node::new(context, "kills")?;
    let mut running = node.start()?;
    let load = Perf::start(&node, "throughput", LOAD)?;
    // `warren perf` reconnects only after its setup, so an earlier kill would end it.
    load.await_traffic(LIMIT)?;
    for _ in 0..kills {
        // tidy: allow sleep: the seed chooses the time of the kill
        thread::sleep(seed.millis(LIFETIME_MS));
        running = kill_and_start(&node, running, &mut seed)?;
    }
    let summary = load.stop(LIMIT)?;
    let (confirmed, reconnects) = (summary.count("confirmed")?, summary.count("reconnects")?);
    println!("{kills} kills, {reconnects} connections made again, {confirmed} messages confirmed");
    ensure!(confirmed > 0, "the load never ran");
    ensure!(reconnects >= kills, "a kill went unnoticed");
    running.stop()
}

/// Kills the node, sometimes again during its start, and returns it once it is ready.
fn kill_and_start(node: &Node, running: Running, seed: &mut Seed) -> Result<Running> {
    running.kill()?;
    if seed.one_in(4) {
        let starting = node.spawn()?;
        // tidy: allow sleep: the seed chooses the time of the kill
        thread::sleep(seed.millis(START_MS));
        starting.kill()?;
    }
    node.start()
}
