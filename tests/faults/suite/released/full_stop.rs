//! Upgrades clusters of releases that are too old for a rolling upgrade.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};
use tokio::runtime::Runtime;
use warren_cluster_core::members::CLUSTER_VERSION;

use super::{QUEUES, WAIT_LIMIT, await_safe_stop};
use crate::broker::Node;
use crate::client::Kind;
use crate::cluster::{FAILOVER_LIMIT, Load};
use crate::transient_objects::{Trio, eventually};
use crate::{Context, admin, refusals, system};

/// The number of messages that stay in the queue `kept` throughout the upgrade.
const KEPT: u64 = 500;
/// A part of the errors about a node of an old release.
const TOO_OLD: &str = "runs a release before 0.5.0";

/// Stops all nodes, and starts them with the binary under test.
pub(super) fn upgrade(context: &Context, runtime: &Runtime, trio: &mut Trio) -> Result<()> {
    fill_and_stop(runtime, trio, &context.binary)?;
    trio.start_together(&[0, 1, 2])?;
    await_version(trio.node(0), CLUSTER_VERSION)?;
    runtime.block_on(check_messages(trio, 1))
}

/// Upgrades two nodes, whose cluster must work and reach `version`. The third node returns with the
/// binary `released`, which must get no link, and then with the binary under test.
pub(super) fn upgrade_with_a_missing_node(
    context: &Context,
    runtime: &Runtime,
    trio: &mut Trio,
    (released, version): (&Path, u32),
) -> Result<()> {
    fill_and_stop(runtime, trio, &context.binary)?;
    trio.start_together(&[0, 1])?;
    await_version(trio.node(0), version)?;

    trio.stop_for(2, released)?;
    let mut old = trio.node(2).spawn()?;
    system::until("the error about the old node", WAIT_LIMIT, || {
        Ok(fs::read_to_string(trio.node(0).log_path())?.contains(TOO_OLD))
    })?;
    runtime.block_on(async {
        let upgraded = [0, 1].map(|node| trio.node(node).uri());
        let mut load = Load::start("missing", QUEUES, &upgraded, &upgraded).await?;
        load.goes_on(Instant::now(), FAILOVER_LIMIT).await?;
        load.finish().await
    })?;
    old.process.0.kill()?;
    old.process.0.wait()?;
    ensure!(old.line("ready").is_err(), "the old node has become ready");

    trio.replace(2, &context.binary)?;
    await_version(trio.node(2), CLUSTER_VERSION)?;
    // Without node 0, every commit needs the node that was missing.
    await_safe_stop(trio, 0)?;
    trio.stop_for(0, &context.binary)?;
    runtime.block_on(check_messages(trio, 2))?;
    trio.start_again(0)
}

/// A node that meets running nodes of the binary `released` must exit without changing its data,
/// and must then start with that binary again.
pub(super) fn must_refuse_rolling_upgrade(
    context: &Context,
    runtime: &Runtime,
    trio: &mut Trio,
    released: &Path,
) -> Result<()> {
    runtime.block_on(publish_messages(trio))?;
    await_safe_stop(trio, 2)?;
    trio.stop_for(2, &context.binary)?;
    let before = contents(trio.node(2))?;
    let output = refusals::run(&mut trio.node(2).command())?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(1) && text.contains(TOO_OLD) && text.contains("Stop all"),
        "{}: {text}",
        output.status
    );
    ensure!(contents(trio.node(2))? == before, "the data has changed");
    trio.replace(2, released)?;
    runtime.block_on(check_messages(trio, 2))
}

/// The node's identity, keys and log.
fn contents(node: &Node) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut paths = vec![node.data().join("identity")];
    for directory in ["tls", "lane-0"] {
        for entry in fs::read_dir(node.data().join(directory))? {
            paths.push(entry?.path());
        }
    }
    let files = paths.into_iter().filter(|path| path.is_file());
    files
        .map(|path| Ok((path.clone(), fs::read(path)?)))
        .collect()
}

fn fill_and_stop(runtime: &Runtime, trio: &mut Trio, next_binary: &Path) -> Result<()> {
    runtime.block_on(publish_messages(trio))?;
    (0..3).try_for_each(|node| await_safe_stop(trio, node))?;
    (0..3).try_for_each(|node| trio.stop_for(node, next_binary))
}

fn await_version(node: &Node, version: u32) -> Result<()> {
    system::until(&format!("cluster version {version}"), WAIT_LIMIT, || {
        let status = admin::json(node, &["cluster", "status"]);
        Ok(status.is_ok_and(|it| it["version"] == version))
    })
}

async fn publish_messages(trio: &Trio) -> Result<()> {
    let client = trio.client(0).await?;
    client.declare("kept", Kind::Durable).await?;
    for number in 0..KEPT {
        client.publish("kept", &number.to_be_bytes()).await?;
    }
    client.close().await
}

/// The old version's messages must still exist, and a new policy must apply to their queue.
async fn check_messages(trio: &Trio, node: usize) -> Result<()> {
    let client = trio.client(node).await?;
    let is_next = |number: u64, body: &[u8]| {
        ensure!(body == number.to_be_bytes(), "{number} is {body:?}");
        Ok(())
    };
    client.drain("kept", KEPT, is_next).await?;
    let policy = ["policy", "set", "few", "^kept$", r#"{"max-length":3}"#];
    admin::done(trio.node(node), &policy)?;
    for _ in 0..5 {
        client.publish("kept", b"new").await?;
    }
    eventually("the policy applies", || client.must_hold("kept", 3)).await?;
    client.close().await
}
