//! Compatibility with released versions: their data directories open with nothing missing, and
//! their clusters can be upgraded. Only the latest release allows a rolling upgrade, which runs
//! under load. Each release has its own module.

mod full_stop;
mod v0_1;
mod v0_2;
mod v0_3;
mod v0_4;
mod v0_5;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;

use crate::broker::Node;
use crate::cluster::{CRITICAL, FAILOVER_LIMIT, Load};
use crate::transient_objects::Trio;
use crate::{Context, Ignored, http, system};

pub(crate) use v0_1::*;
pub(crate) use v0_2::*;
pub(crate) use v0_3::*;
pub(crate) use v0_4::*;
pub(crate) use v0_5::*;

/// The longest wait for a node's background work, such as catching up.
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// Enough queues that every node leads some of them.
const QUEUES: usize = 12;

/// A stopped node with the data directory that a release wrote.
fn node_with_data_of(context: &Context, release: &str) -> Result<Node> {
    let node = Node::new(context, release)?;
    std::fs::create_dir_all(node.data())?;
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/{release}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(&archive).arg("-C").arg(node.data());
    ensure!(tar.status()?.success(), "cannot unpack {archive:?}");
    Ok(node)
}

fn binary_of(release: &str) -> Result<PathBuf> {
    let variable = format!("WARREN_BIN_{}", release.to_uppercase());
    if let Some(path) = std::env::var_os(&variable).filter(|path| !path.is_empty()) {
        return Ok(path.into());
    }
    let missing = format!("{variable} is not set: `cargo xtask released {release}` builds it");
    let is_ci = std::env::var("CI").is_ok_and(|value| value == "true");
    ensure!(!is_ci, "{missing}");
    Err(Ignored(missing).into())
}

fn await_safe_stop(trio: &Trio, node: usize) -> Result<()> {
    // On a busy machine, the load can keep a follower of the unoptimised release behind for good.
    let http = trio.node(node).address("http");
    let mut response = (0, String::new());
    system::until("a node that may be stopped", WAIT_LIMIT, || {
        response = http::send(&http, "GET", CRITICAL)?;
        Ok(response.0 == 200)
    })
    .with_context(|| format!("node {node} has answered {response:?}"))
}

/// Upgrades one node once its health check allows it, under checked load on the other nodes.
/// Returns the number of publishes that were nacked.
fn upgrade(context: &Context, runtime: &Runtime, trio: &mut Trio, node: usize) -> Result<u64> {
    await_safe_stop(trio, node)?;
    let others = [1, 2].map(|next| trio.node((node + next) % 3).uri());
    let name = format!("upgrade-{node}");
    let mut load = runtime.block_on(Load::start(&name, QUEUES, &others, &others))?;
    runtime.block_on(load.goes_on(Instant::now(), FAILOVER_LIMIT))?;
    trio.replace(node, &context.binary)?;
    runtime.block_on(load.goes_on(Instant::now(), FAILOVER_LIMIT))?;
    let tally = runtime.block_on(load.finish())?;
    println!(
        "{name}: {} confirmed, {} nacked",
        tally.confirmed, tally.refused
    );
    Ok(tally.refused)
}
