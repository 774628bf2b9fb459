//! Tests operations on several nodes: moves, refusals that prevent data loss, and forced recovery.

use tonic::{Code, Streaming};
use warren_broker_core::definitions::changes::queue_shard;
use warren_cluster_core::ids::ShardId;

use super::*;
use warren_api::admin_v1::cluster_client::ClusterClient;
use warren_api::admin_v1::users_client::UsersClient;

/// The timeout for replica moves and leader elections.
const MOVED_WITHIN: Duration = Duration::from_secs(90);
/// The polling interval of [`eventually`].
const POLL_PERIOD: Duration = Duration::from_millis(50);
const DAY: Duration = Duration::from_secs(86_400);

type Client = ClusterClient<Channel>;

async fn client(node: &Node) -> Client {
    ClusterClient::new(node.admin().await)
}

/// Starts a cluster of `count` nodes, and waits until every shard has all its replicas. Queues are
/// imported on the first node.
pub(super) async fn nodes(count: u32) -> Vec<Node> {
    let first = Node::start(|config| config.shards = 2).await;
    let imported = first.import(FIXTURE, proto::ImportOptions::default());
    imported.await.expect("imports");
    let token = first.cluster.create_join_token(count, DAY).await;
    let token = token.expect("a token").to_string();
    let at = first.cluster.address().to_string();
    let mut nodes = vec![first];
    for _ in 1..count {
        let joins = |config: &mut Config| {
            config.join = vec![at.clone()];
            config.join_token = Some(token.clone());
        };
        nodes.push(Node::start(joins).await);
    }
    let mut cluster = client(&nodes[0]).await;
    eventually("all is settled", async || {
        let status = status(&mut cluster).await;
        status.settled && status.nodes.len() == count as usize
    })
    .await;
    nodes
}

/// Polls until the condition holds.
pub(super) async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let mut period = tokio::time::interval(POLL_PERIOD);
    let polling = async {
        while !condition().await {
            period.tick().await;
        }
    };
    let found = tokio::time::timeout(MOVED_WITHIN, polling).await;
    assert!(found.is_ok(), "not in time: {what}");
}

async fn status(cluster: &mut Client) -> proto::ClusterStatusResponse {
    let answer = cluster.cluster_status(proto::ClusterStatusRequest {}).await;
    answer.expect("answers").into_inner()
}

async fn shards(cluster: &mut Client) -> Vec<proto::Shard> {
    let answer = cluster.list_shards(proto::ListShardsRequest {}).await;
    answer.expect("answers").into_inner().shards
}

/// The shards without their log positions, which advance in the background.
async fn layout(cluster: &mut Client) -> Vec<proto::Shard> {
    let mut all = shards(cluster).await;
    for shard in &mut all {
        shard.committed = 0;
        for replica in &mut shard.replicas {
            (replica.last, replica.last_term) = (None, None);
        }
    }
    all
}

fn ids(status: &proto::ClusterStatusResponse) -> Vec<u64> {
    status.nodes.iter().map(|node| node.id).collect()
}

/// The sorted ids of the nodes with a replica of the shard.
fn on(shard: &proto::Shard) -> Vec<u64> {
    let mut on: Vec<u64> = shard.replicas.iter().map(|it| it.node).collect();
    on.sort_unstable();
    on
}

fn refusal<T>(answer: Result<T, Status>) -> String {
    let status = answer.err().expect("is refused");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
    status.message().to_owned()
}

/// Repeats the request while the removal is unsafe, because a busy machine can delay heartbeats.
async fn replace(
    cluster: &mut Client,
    node: u64,
    by: u64,
) -> Result<tonic::Response<Streaming<proto::WorkProgress>>, Status> {
    let mut last = None;
    eventually("the removal is safe", async || {
        let request = proto::ReplaceNodeRequest { node, by };
        let answer = last.insert(cluster.replace_node(request).await).as_ref();
        !answer.is_err_and(|it| it.message().contains("would have no majority"))
    })
    .await;
    last.expect("has asked")
}

/// Follows an operation's progress until it finishes, and returns its last message.
async fn done(answer: Result<tonic::Response<Streaming<proto::WorkProgress>>, Status>) -> String {
    let mut steps = answer.expect("begins").into_inner();
    let mut last = proto::WorkProgress::default();
    let working = async {
        while !last.finished {
            let step = steps.message().await.expect("goes on");
            last = step.expect("the last one says that it is");
            assert!(last.done <= last.total, "{last:?}");
        }
    };
    let done = tokio::time::timeout(MOVED_WITHIN, working).await;
    assert!(done.is_ok(), "not in time: {last:?}");
    assert_eq!(last.done, last.total, "{last:?}");
    last.text
}

async fn recover(
    cluster: &mut Client,
    shard: u32,
    node: u64,
    confirm: bool,
) -> Result<proto::RecoverShardResponse, Status> {
    let request = proto::RecoverShardRequest {
        shard,
        node,
        confirm,
    };
    let answer = cluster.recover_shard(request).await;
    answer.map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_recovery_requires_a_lost_majority_and_confirmation() {
    let mut nodes = nodes(3).await;
    let mut cluster = client(&nodes[0]).await;
    for confirm in [false, true] {
        let text = refusal(recover(&mut cluster, 1, 1, confirm).await);
        assert!(text.contains("nothing to recover"), "{text}");
    }
    gone(nodes.pop().expect("three")).await;
    // Two of three nodes are a majority, whether or not they have elected a leader yet.
    let text = refusal(recover(&mut cluster, 1, 1, true).await);
    let is_refused = text.contains("nothing to recover") || text.contains("a majority");
    assert!(is_refused, "{text}");
    gone(nodes.pop().expect("two")).await;
    eventually("nobody leads", async || {
        let shards = shards(&mut cluster).await;
        shards.iter().all(|shard| shard.leader == 0)
    })
    .await;

    let version = nodes[0].version();
    let before = layout(&mut cluster).await;
    for node in [0, 1] {
        let shown = recover(&mut cluster, 1, node, false).await.expect("shows");
        assert!(!shown.recovered);
        let replicas: Vec<_> = shown.replicas.iter().map(|it| it.node).collect();
        assert_eq!(replicas.len(), 3, "{replicas:?}");
        let left = shown.replicas.iter().filter(|it| it.last.is_some());
        let left: Vec<_> = left.collect();
        assert_eq!((left.len(), left[0].node), (1, 1), "{left:?}");
        let (last, term) = (left[0].last.expect("is there"), left[0].last_term);
        let term = term.expect("is there");
        let ends = format!("on node 1 ends at entry {last} of term {term}.");
        assert!(shown.text.contains(&ends), "{}", shown.text);
        let lost = "confirmed, and acknowledgements";
        assert!(shown.text.contains(lost), "{}", shown.text);
    }
    let text = refusal(recover(&mut cluster, 1, 2, true).await);
    assert!(text.contains("node 2 has no replica"), "{text}");
    let text = refusal(recover(&mut cluster, 1, 1, true).await);
    assert!(text.contains("recover shard 0 first"), "{text}");
    assert_eq!(nodes[0].version(), version, "nothing has changed");
    assert_eq!(layout(&mut cluster).await, before, "here neither");

    for shard in 0..=2 {
        let recovered = recover(&mut cluster, shard, 1, true).await;
        let recovered = recovered.expect("acts");
        assert!(recovered.recovered);
        let leads = format!("Node 1 now leads shard {shard} as its only replica");
        assert!(recovered.text.contains(&leads), "{}", recovered.text);
    }
    assert!(shards(&mut cluster).await.iter().all(|it| it.leader == 1));
    let leap = nodes[0].version().0 - version.0;
    assert!(leap > 1 << 32, "beyond what the lost replicas had");
    let text = refusal(recover(&mut cluster, 1, 1, true).await);
    assert!(text.contains("nothing to recover"), "{text}");
    gone(nodes.pop().expect("one")).await;
}

/// The node may have missed a revocation of its caller.
#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_leader_serves_cluster_status_but_refuses_other_calls() {
    let mut nodes = nodes(2).await;
    let second = nodes.pop().expect("two");
    let channel = second.admin().await;
    let mut users = UsersClient::new(channel.clone());
    let list = proto::ListUsersRequest {};
    users.list_users(list).await.expect("the first one leads");
    gone(nodes.pop().expect("one")).await;
    eventually("its definitions may be old", async || {
        second.broker.lane().is_behind()
    })
    .await;
    let refused = users.list_users(list).await.expect_err("is refused");
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("cannot verify"), "{refused}");
    let mut cluster = ClusterClient::new(channel);
    assert_eq!(ids(&status(&mut cluster).await), [1, 2]);
    assert_eq!(shards(&mut cluster).await.len(), 3);
    gone(second).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replacement_node_takes_over_the_replicas_of_the_leaving_node() {
    let nodes = nodes(4).await;
    let mut cluster = client(&nodes[0]).await;
    let before = shards(&mut cluster).await;
    let text = refusal(replace(&mut cluster, 2, 2).await);
    assert!(text.contains("cannot replace itself"), "{text}");
    let answer = replace(&mut cluster, 2, 9).await;
    assert_eq!(answer.err().map(|it| it.code()), Some(Code::NotFound));
    let unchanged = shards(&mut cluster).await;
    assert!(unchanged.iter().map(on).eq(before.iter().map(on)));

    let text = done(replace(&mut cluster, 2, 4).await).await;
    assert_eq!(text, "node 2 has left the cluster");
    let after = shards(&mut cluster).await;
    for (old, new) in before.iter().zip(&after) {
        let (was, is) = (on(old), on(new));
        assert!(!is.contains(&2), "{new:?}");
        assert_eq!(is, [1, 3, 4], "shard {} was on {was:?}", new.id);
    }
    // The status no longer lists a node that has left.
    assert_eq!(ids(&status(&mut cluster).await), [1, 3, 4]);
    let left = tokio::time::timeout(MOVED_WITHIN, nodes[1].cluster.dismissed()).await;
    left.expect("it learns that it has left");
    let text = done(replace(&mut cluster, 2, 4).await).await;
    assert_eq!(text, "node 2 has left the cluster");
    for node in nodes {
        gone(node).await;
    }
}

/// Stops a node without transferring leadership, so that the others see a crash.
async fn gone(node: Node) {
    node.cluster.stop().await;
    node.remove().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_from_shards_without_a_majority_names_the_queues_and_needs_force() {
    let mut nodes = nodes(3).await;
    let mut cluster = client(&nodes[0]).await;
    for dead in nodes.split_off(1) {
        gone(dead).await;
    }
    eventually("nobody leads", async || {
        let shards = shards(&mut cluster).await;
        shards.iter().all(|shard| shard.leader == 0)
    })
    .await;
    // Recover only shard 0, so that the definitions can be changed again.
    let recovered = recover(&mut cluster, 0, 1, true).await.expect("acts");
    assert!(recovered.recovered);
    let mut request = proto::RemoveNodeRequest {
        node: 2,
        force: false,
    };
    let text = refusal(cluster.remove_node(request).await);
    let wanted = "cannot remove node 2: these shards would have no majority: 1, 2; \
                  affected queues: ";
    let queues = text.strip_prefix(wanted).expect(&text);
    let topology = nodes[0].broker.topology().clone();
    assert!(topology.queues().next().is_some());
    for queue in topology.queues() {
        let name = format!("{}/{}", queue.vhost, String::from_utf8_lossy(&queue.name));
        let name = name.strip_prefix("//").unwrap_or(&name).to_owned();
        assert!(queues.contains(&name), "{name}: {queues}");
    }
    let status_before = status(&mut cluster).await;
    assert_eq!(ids(&status_before), [1, 2, 3], "nothing has changed");

    request.force = true;
    let text = done(cluster.remove_node(request).await).await;
    assert_eq!(text, "node 2 has left the cluster");
    assert_eq!(ids(&status(&mut cluster).await), [1, 3]);
    gone(nodes.remove(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bootstrap_token_waits_for_a_majority() {
    let mut nodes = nodes(3).await;
    for dead in nodes.split_off(1) {
        gone(dead).await;
    }
    let (first, path) = (&nodes[0], nodes[0].folder.join("token"));
    let recovery = async {
        let attempt = first.cluster.create_join_token(1, DAY).await;
        assert!(attempt.is_err(), "a single attempt times out");
        recover(&mut client(first).await, 0, 1, true)
            .await
            .expect("acts");
    };
    let (begun, ()) = tokio::join!(
        warren_runtime::tasks::bootstrap::begin(&first.cluster, &path, None),
        recovery
    );
    begun.expect("has waited");
    assert!(path.exists());
    gone(nodes.remove(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_without_a_survivor_starts_empty_and_new_queues_avoid_dead_shards() {
    let mut nodes = nodes(4).await;
    let lost = on(&shards(&mut client(&nodes[0]).await).await[1]);
    let id = (1..=4).find(|id| !lost.contains(id)).expect("one of four");
    let left = nodes.remove(id as usize - 1);
    // A replica that was moved away counts as a survivor until its node has deleted it.
    eventually("the node has no replica of shard 1", async || {
        let status = left.broker.lane().shard_status(ShardId(1));
        status.is_none_or(|it| it.replica.is_none())
    })
    .await;
    for dead in nodes {
        gone(dead).await;
    }
    let mut cluster = client(&left).await;
    recover(&mut cluster, 0, id, true).await.expect("acts");
    let shown = recover(&mut cluster, 1, id, false).await.expect("shows");
    assert!(
        !shown.recovered && shown.text.contains("starts empty"),
        "{shown:?}"
    );
    recover(&mut cluster, 1, id, true).await.expect("acts");
    assert_eq!(shards(&mut cluster).await[1].leader, id);
    eventually("new queues avoid shard 2", async || {
        (0..8).all(|draw| queue_shard(draw, &*left.broker).0 == 1)
    })
    .await;
    gone(left).await;
}
