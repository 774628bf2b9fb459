//! Released versions: a data folder of theirs opens whole, and a cluster of theirs is upgraded node
//! by node. What only today's version can do works soon afterwards, and nobody has to see to that.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lapin::types::{AMQPValue, FieldTable};
use tokio::runtime::Runtime;

use crate::admin::done;
use crate::broker::Node;
use crate::client::{Client, Kind};
use crate::cluster::{CRITICAL, FAILOVER_LIMIT, Load};
use crate::homes::{Trio, eventually, must_fail};
use crate::secrets::{authority_key, files_with, keeps_apart};
use crate::{Context, Ignored, http, modes, system};

/// Written by the build of commit ace249d: three queues bound to a fanout exchange with 2,000
/// messages each, of 6 bytes and more, and one of 5 MB; of the first 500 in the queue `quorum` a
/// third is left.
const FIRST: &str = "testdata/ace249d.tar.gz";
/// For a node to be one that may be stopped.
const FIT_LIMIT: Duration = Duration::from_secs(60);
/// Of the load, so that every node leads some of them.
const QUEUES: usize = 12;
/// Messages in the queue that is there from before the upgrade until after it.
const KEPT: u64 = 500;

pub(crate) fn data_of_the_first_release_opens(context: &Context, runtime: &Runtime) -> Result<()> {
    let node = Node::new(context, "released")?;
    std::fs::create_dir_all(node.data())?;
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(FIRST);
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(archive).arg("-C").arg(node.data());
    ensure!(tar.status()?.success(), "tar cannot open the folder");
    let key = authority_key(&node)?;
    ensure!(!keeps_apart(&node, &key)?, "the log has it, too");
    let running = node.start()?;
    // A rotation and a crash in between do not end the erasure.
    system::until("a rotation", FIT_LIMIT, || {
        Ok(done(&node, &["cluster", "rotate-authority"]).is_ok())
    })?;
    running.kill()?;
    let running = node.start()?;
    must_erase(&node, &key)?;
    // The messages beside the key have moved.
    running.kill()?;
    let running = node.start()?;
    runtime.block_on(async {
        find_all(&node).await?;
        must_send_letters(&node).await
    })?;
    running.stop()
}

fn must_erase(node: &Node, key: &str) -> Result<()> {
    let mark = node.data().join("key-erased");
    system::until("the key's erasure", FIT_LIMIT, || Ok(mark.exists()))?;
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

/// Three released nodes become today's one after the other, each once its health check allows it,
/// beside load on the others.
pub(crate) fn nodes_of_the_first_release_are_upgraded_one_by_one(
    context: &Context,
    runtime: &Runtime,
) -> Result<()> {
    let released = released_binary()?;
    let mut trio = Trio::start_with(context, "upgraded", |node| {
        node.set_program(&released);
        node.run_under(&modes::OPEN);
    })?;
    runtime.block_on(keep(&trio))?;
    // Released nodes refuse some publishes while they stop; who publishes is told.
    let (mut confirmed, mut refused) = (0, 0);
    for node in 0..3 {
        let others = [1, 2].map(|next| trio.node((node + next) % 3).uri());
        let name = format!("upgrade-{node}");
        let mut load = runtime.block_on(async {
            let mut load = Load::start(&name, QUEUES, &others, &others).await?;
            load.goes_on(Instant::now(), FAILOVER_LIMIT).await?;
            anyhow::Ok(load)
        })?;
        let http = trio.node(node).address("http");
        system::until("a node that may be stopped", FIT_LIMIT, || {
            Ok(http::send(&http, "GET", CRITICAL)?.0 == 200)
        })?;
        trio.replace(node, &context.binary)?;
        let tally = runtime.block_on(async {
            load.goes_on(Instant::now(), FAILOVER_LIMIT).await?;
            load.finish().await
        })?;
        confirmed += tally.confirmed;
        refused += tally.refused;
        if node < 2 {
            runtime.block_on(must_refuse(&trio, node))?;
        }
    }
    println!("beside the upgrade {confirmed} messages were confirmed, {refused} refused");
    runtime.block_on(must_send_letters(trio.node(0)))?;
    let key = authority_key(trio.node(0))?;
    for node in 0..3 {
        must_erase(trio.node(node), &key)?;
        modes::only_the_owners(trio.node(node).data())?;
    }
    let mut fourth = Node::new(context, "upgraded-4")?;
    fourth.set(
        "WARREN_JOIN_TOKEN",
        done(trio.node(0), &["cluster", "token"])?,
    );
    let _running = fourth.start()?;
    must_erase(&fourth, &key)?;
    runtime.block_on(async {
        must_have_kept(&trio).await?;
        must_rotate(&trio).await
    })?;
    trio.stop()
}

/// The cluster gets another authority beside load. A person's certificate of before goes on, until
/// it is revoked.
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
    system::until("the revocation", FIT_LIMIT, || Ok(!(0..3).any(is_let_in)))
}

fn released_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("WARREN_RELEASED_BIN").filter(|path| !path.is_empty()) {
        return Ok(path.into());
    }
    let missing = "WARREN_RELEASED_BIN is not set: `cargo xtask released` builds it";
    let is_ci = std::env::var("CI").is_ok_and(|value| value == "true");
    ensure!(!is_ci, "{missing}");
    Err(Ignored(missing.to_owned()).into())
}

async fn keep(trio: &Trio) -> Result<()> {
    let client = trio.client(0).await?;
    client.declare("kept", Kind::Durable).await?;
    for number in 0..KEPT {
        client.publish("kept", &number.to_be_bytes()).await?;
    }
    client.close().await
}

/// The messages of the old version are there, and their queue obeys a policy.
async fn must_have_kept(trio: &Trio) -> Result<()> {
    let client = trio.client(1).await?;
    let is_next = |number: u64, body: &[u8]| {
        ensure!(body == number.to_be_bytes(), "{number} is {body:?}");
        Ok(())
    };
    client.drain("kept", KEPT, is_next).await?;
    let limit = r#"{"max-length":3}"#;
    done(trio.node(2), &["policy", "set", "few", "^kept$", limit])?;
    for _ in 0..5 {
        client.publish("kept", b"new").await?;
    }
    eventually("the policy holds", || client.must_hold("kept", 3)).await?;
    client.close().await
}

/// Messages that die in 100 ms, and where they go.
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

/// What the nodes that are still to come do not know is refused.
async fn must_refuse(trio: &Trio, node: usize) -> Result<()> {
    let client = trio.client(node).await?;
    let declared = client.declare_with("mortal", Kind::Durable, mortal()).await;
    must_fail("a time to live", declared, "until all nodes of the cluster")
}

/// Messages expire and become dead letters, as soon as the cluster's version has risen by itself.
async fn must_send_letters(node: &Node) -> Result<()> {
    eventually("the cluster's version rises", || async {
        // A refusal closes the connection.
        let client = Client::connect(&node.uri()).await?;
        client.declare("letters", Kind::Durable).await?;
        client
            .declare_with("mortal", Kind::Durable, mortal())
            .await?;
        client.close().await
    })
    .await?;
    let client = Client::connect(&node.uri()).await?;
    client.publish("mortal", b"late").await?;
    eventually("a dead letter", || client.must_hold("letters", 1)).await?;
    client.must_hold("mortal", 0).await?;
    client.close().await
}
