//! Release ace249d (cluster version 1). After an upgrade, newer features become available and the
//! CA key is erased from the log, both without an operator's help.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use lapin::types::{AMQPValue, FieldTable};
use tokio::runtime::Runtime;

use super::{QUEUES, WAIT_LIMIT, binary_of, full_stop, node_with_data_of};
use crate::admin::done;
use crate::broker::Node;
use crate::client::{Client, Kind};
use crate::cluster::{FAILOVER_LIMIT, Load};
use crate::secrets::{authority_key, files_with, keeps_apart};
use crate::transient_objects::{Trio, eventually};
use crate::{Context, file_permissions, system};

const RELEASE: &str = "ace249d";

/// The fixture has three queues bound to a fanout exchange with 2,000 messages each, and one
/// message of 5 MB. Two thirds of the first 500 messages in the queue `quorum` are acknowledged.
pub(crate) fn data_of_ace249d_opens(context: &Context, runtime: &Runtime) -> Result<()> {
    let node = node_with_data_of(context, RELEASE)?;
    let key = authority_key(&node)?;
    ensure!(!keeps_apart(&node, &key)?, "the log has it, too");
    let running = node.start()?;
    // The old key must be erased even after a rotation and a crash.
    system::until("a rotation", WAIT_LIMIT, || {
        Ok(done(&node, &["cluster", "rotate-authority"]).is_ok())
    })?;
    running.kill()?;
    let running = node.start()?;
    must_erase(&node, &key)?;
    // The erasure has moved the messages that were stored next to the key.
    running.kill()?;
    let running = node.start()?;
    runtime.block_on(async {
        find_all(&node).await?;
        must_dead_letter(&node).await
    })?;
    running.stop()
}

fn must_erase(node: &Node, key: &str) -> Result<()> {
    let mark = node.data().join("key-erased");
    system::until("the key's erasure", WAIT_LIMIT, || Ok(mark.exists()))?;
    ensure!(
        files_with(&node.data().join("lane-0"), key)?.is_empty(),
        "the authority's key is still in the log"
    );
    Ok(())
}

async fn find_all(node: &Node) -> Result<()> {
    let client = Client::connect(&node.uri()).await?;
    client.must_hold("classic", 2001).await?;
    client.must_hold("l\u{e9}a/\u{65e5}\u{672c}", 2000).await?;
    let left = (0..2000).filter(|number| *number >= 500 || number % 3 == 0);
    for number in left {
        let message = client.get("quorum").await?;
        let message = message.with_context(|| format!("message {number} is gone"))?;
        let expected = format!("m{number:05}{}", "x".repeat(number % 700));
        ensure!(
            message.data == expected.as_bytes(),
            "message {number} has changed"
        );
    }
    let more = client.get("quorum").await?;
    ensure!(more.is_none(), "a message that was acknowledged is back");
    client.close().await
}

/// The cluster keeps version 1 until the missing node has stored the CA key.
pub(crate) fn full_stop_upgrade_from_ace249d_with_a_missing_node(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let released = binary_of(RELEASE)?;
    let mut trio = Trio::start_with(context, "upgraded", |node| {
        node.set_program(&released);
        node.run_under(&file_permissions::OPEN);
    })?;
    full_stop::upgrade_with_a_missing_node(context, runtime, &mut trio, (&released, 1))?;
    runtime.block_on(must_dead_letter(trio.node(0)))?;
    let key = authority_key(trio.node(0))?;
    for node in 0..3 {
        must_erase(trio.node(node), &key)?;
        file_permissions::only_the_owners(trio.node(node).data())?;
    }
    let mut fourth = Node::new(context, "upgraded-4")?;
    fourth.set(
        "WARREN_JOIN_TOKEN",
        done(trio.node(0), &["cluster", "token"])?,
    );
    let _running = fourth.start()?;
    must_erase(&fourth, &key)?;
    runtime.block_on(must_rotate(&trio))?;
    trio.stop()
}

/// Rotates the cluster's CA under load. An earlier personal certificate stays valid until it is
/// revoked.
async fn must_rotate(trio: &Trio) -> Result<()> {
    let folder = trio.node(0).folder().join("ann");
    done(
        trio.node(0),
        &["admin", "add", "ann", "--output", &folder.to_string_lossy()],
    )?;
    let is_let_in = |node: usize| {
        let mut list = Command::new(trio.node(node).binary());
        list.args([
            "user",
            "list",
            "--server",
            &trio.node(node).address("cluster"),
        ]);
        list.arg("--data-dir")
            .arg(&folder)
            .output()
            .is_ok_and(|it| it.status.success())
    };
    let all = [0, 1, 2].map(|node| trio.node(node).uri());
    let mut load = Load::start("rotation", QUEUES, &all, &all).await?;
    load.goes_on(Instant::now(), FAILOVER_LIMIT).await?;
    let former = authority_key(trio.node(2))?;
    done(trio.node(1), &["cluster", "rotate-authority"])?;
    ensure!(authority_key(trio.node(2))? != former, "it is the same");
    load.goes_on(Instant::now(), FAILOVER_LIMIT).await?;
    ensure!(load.finish().await?.refused == 0, "publishes were refused");
    ensure!((0..3).all(is_let_in), "she is shut out");
    done(trio.node(2), &["admin", "revoke", "ann"])?;
    system::until("the revocation", WAIT_LIMIT, || Ok(!(0..3).any(is_let_in)))
}

/// The arguments of a queue that dead-letters its messages after 100 ms.
fn mortal() -> FieldTable {
    let text = |text: &str| AMQPValue::LongString(text.into());
    let arguments = [
        ("x-message-ttl", AMQPValue::LongInt(100)),
        ("x-dead-letter-exchange", text("")),
        ("x-dead-letter-routing-key", text("letters")),
    ];
    let arguments = arguments.map(|(name, value)| (name.into(), value));
    FieldTable::from(BTreeMap::from(arguments))
}

/// Messages must expire and be dead-lettered, which version 0.1.0 cannot do.
async fn must_dead_letter(node: &Node) -> Result<()> {
    let client = Client::connect(&node.uri()).await?;
    client.declare("letters", Kind::Durable).await?;
    client
        .declare_with("mortal", Kind::Durable, mortal())
        .await?;
    client.publish("mortal", b"late").await?;
    eventually("a dead letter", || client.must_hold("letters", 1)).await?;
    client.must_hold("mortal", 0).await?;
    client.close().await
}
