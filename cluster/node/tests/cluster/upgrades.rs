//! Tests the cluster version after a full stop of a cluster with old rows.

use warren_cluster_core::members::{CLUSTER_VERSION, OLDEST_CLUSTER_VERSION};
use warren_cluster_core::rows::WaitFor;

use super::*;

/// This retries, because a placement round that began while all nodes responded may raise the
/// version again.
pub(super) async fn set_version(node: &Node, version: u32) {
    retried("the cluster's version", async || {
        let directory = node.cluster.directory();
        let is_set = directory.cluster.as_ref().map(|it| it.value.version) == Some(version);
        if !is_set {
            node.handle.submit(&mut vec![Input::Transact {
                shard: ShardId::DEFINITIONS,
                transaction: directory.put_version(version).expect("is one"),
                wait: WaitFor::Nothing,
            }]);
        }
        is_set.then_some(()).ok_or(directory)
    })
    .await;
}

async fn await_version(node: &Node, version: u32) {
    eventually(&format!("version {version}"), || {
        let directory = node.cluster.directory();
        (directory.cluster.as_ref()?.value.version == version).then_some(())
    })
    .await;
}

/// Version 1 stays while a node is missing, so the restarted nodes find it in their rows.
#[tokio::test(flavor = "multi_thread")]
async fn old_cluster_works_without_a_node_and_is_upgraded_when_that_node_returns() {
    let (dirs, [one, two, three]) = three("full-stop").await;
    three.cluster.stop().await;
    drop(three);
    eventually("it is missed", || {
        let is_missed = |it: &Node| !it.cluster.reachable().borrow().contains(&NodeId(3));
        (is_missed(&one) && is_missed(&two)).then_some(())
    })
    .await;
    set_version(&one, 1).await;
    await_version(&two, 1).await;
    one.propose(1).await;
    let addresses = [one, two].map(|node| node.cluster.address());

    let one = open(&dirs[0], listener_again(addresses[0]).await).await;
    let two = open(&dirs[1], listener_again(addresses[1]).await).await;
    two.cluster.ready(PATIENCE).await.expect("is ready");
    two.propose(2).await;
    await_version(&one, 1).await;
    one.handle.submit(&mut vec![Input::Transact {
        shard: ShardId::DEFINITIONS,
        transaction: one.cluster.directory().put_version(2).expect("is one"),
        wait: WaitFor::Nothing,
    }]);
    await_version(&one, OLDEST_CLUSTER_VERSION).await;

    let three = start(&dirs[2], None).await;
    three.has(&[1, 2]).await;
    await_version(&three, CLUSTER_VERSION).await;
}
