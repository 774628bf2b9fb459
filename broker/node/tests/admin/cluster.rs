//! Tests the status of nodes and shards, and the refusal of invalid cluster operations.

use std::time::Duration;

use tonic::Code;
use warren_cluster::token::JoinToken;
use warren_cluster_core::members::NodeState;
use warren_runtime::cluster::{self as operate, maintenance};

use super::nodes::eventually;
use super::*;
use warren_api::admin_v1::cluster_client::ClusterClient;

async fn client(node: &Node) -> ClusterClient<Channel> {
    ClusterClient::new(node.admin().await)
}

fn code<T>(answer: Result<T, Status>) -> (Code, String) {
    let status = answer.err().expect("is refused");
    (status.code(), status.message().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn single_node_cluster_reports_its_status_and_shards() {
    let node = Node::start(|_| {}).await;
    node.import(FIXTURE, proto::ImportOptions::default())
        .await
        .expect("imports");
    let mut cluster = client(&node).await;
    let answer = cluster.cluster_status(proto::ClusterStatusRequest {}).await;
    let status = answer.expect("answers").into_inner();
    assert!(status.settled, "{status:?}");
    assert_eq!((status.shards, status.shards_settled), (4, 5));
    assert_eq!(status.nodes.len(), 1);
    let first = &status.nodes[0];
    assert_eq!((first.id, first.replicas, first.leaders), (1, 4, 4));
    // A single node is never quorum-critical, because there is no other node to wait for.
    assert!(first.reachable && !first.quorum_critical);

    let answer = cluster.list_shards(proto::ListShardsRequest {}).await;
    let shards = answer.expect("answers").into_inner().shards;
    assert_eq!(shards.len(), 5);
    let durable = node.broker.topology();
    let durable = durable.queues().count() as u32;
    assert!(durable > 0);
    assert_eq!(shards.iter().map(|it| it.queues).sum::<u32>(), durable);
    assert!(shards.iter().all(|it| it.leader == 1 && it.settled));

    let request = proto::PredictLossRequest {
        nodes: vec![1],
        zone: String::new(),
    };
    let answer = cluster.predict_loss(request).await;
    let loss = answer.expect("answers").into_inner();
    assert_eq!(
        (loss.shards.len(), loss.queue_count),
        (5, u64::from(durable))
    );

    let request = proto::PredictLossRequest {
        nodes: Vec::new(),
        zone: "nowhere".to_owned(),
    };
    let (kind, text) = code(cluster.predict_loss(request).await);
    assert_eq!(kind, Code::NotFound);
    assert!(text.contains("`nowhere`"), "{text}");

    let request = proto::RebalanceRequest { dry_run: true };
    let plan = cluster.rebalance(request).await.expect("answers");
    assert_eq!(plan.into_inner(), proto::RebalanceResponse::default());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_node_cannot_be_drained_removed_or_replaced() {
    let node = Node::start(|_| {}).await;
    node.import(FIXTURE, proto::ImportOptions::default())
        .await
        .expect("imports");
    let version = node.version();
    let mut cluster = client(&node).await;
    let drained = cluster
        .drain_node(proto::DrainNodeRequest {
            node: 1,
            until_restart: false,
        })
        .await;
    let (kind, text) = code(drained);
    assert_eq!(kind, Code::FailedPrecondition);
    assert!(text.contains("the last active node"), "{text}");
    let request = proto::RemoveNodeRequest {
        node: 1,
        force: false,
    };
    let (kind, text) = code(cluster.remove_node(request).await);
    assert_eq!(kind, Code::FailedPrecondition);
    let queue = {
        let topology = node.broker.topology();
        let queue = topology.queues().next().expect("the file has queues");
        String::from_utf8_lossy(&queue.name).into_owned()
    };
    assert!(
        text.contains("no majority") && text.contains(&queue),
        "{text}"
    );
    let request = proto::RemoveNodeRequest {
        node: 1,
        force: true,
    };
    assert_eq!(
        code(cluster.remove_node(request).await).0,
        Code::FailedPrecondition
    );
    let request = proto::ReplaceNodeRequest { node: 1, by: 2 };
    assert_eq!(
        code(cluster.replace_node(request).await).0,
        Code::FailedPrecondition
    );

    assert_eq!(node.version(), version, "nothing has changed");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_nodes_shards_and_invalid_requests_are_refused() {
    let node = Node::start(|_| {}).await;
    let version = node.version();
    let mut cluster = client(&node).await;
    let request = proto::DrainNodeRequest {
        node: 7,
        until_restart: false,
    };
    assert_eq!(code(cluster.drain_node(request).await).0, Code::NotFound);
    let request = proto::RemoveNodeRequest {
        node: 7,
        force: true,
    };
    assert_eq!(code(cluster.remove_node(request).await).0, Code::NotFound);
    let request = proto::MoveReplicaRequest {
        shard: 1,
        from: 1,
        to: 7,
    };
    assert_eq!(code(cluster.move_replica(request).await).0, Code::NotFound);
    let request = proto::TransferLeaderRequest { shard: 9, to: 1 };
    assert_eq!(
        code(cluster.transfer_leader(request).await).0,
        Code::NotFound
    );
    let request = proto::RecoverShardRequest {
        shard: 1,
        node: 1,
        confirm: true,
    };
    let (kind, text) = code(cluster.recover_shard(request).await);
    assert_eq!(kind, Code::FailedPrecondition);
    assert!(text.contains("nothing to recover"), "{text}");

    for (uses, ttl_seconds) in [(5000, 0), (1, u64::MAX)] {
        let request = proto::CreateJoinTokenRequest { uses, ttl_seconds };
        let (kind, _) = code(cluster.create_join_token(request).await);
        assert_eq!(kind, Code::InvalidArgument);
    }
    let cut_off = format!("{}-1234-5678", "ab".repeat(32));
    for (fingerprint, why) in [("zz", "64 hexadecimal"), (cut_off.as_str(), "16 digits")] {
        let request = proto::AddNodeRequest {
            address: "127.0.0.1:1".to_owned(),
            fingerprint: fingerprint.to_owned(),
        };
        let (kind, text) = code(cluster.add_node(request).await);
        assert_eq!(kind, Code::InvalidArgument);
        assert!(text.contains(why), "{text}");
    }
    assert_eq!(node.version(), version, "nothing has changed");
    node.stop().await;
}

/// Runs the startup steps that precede opening the data directory.
async fn prepared(config: &Config) -> Result<(), String> {
    let prepared =
        tokio::time::timeout(WITHIN, warren::node::cluster::prepare(config, now(), 64)).await;
    let prepared = prepared.expect("decides");
    prepared.map(drop).map_err(|error| format!("{error:#}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_join_is_repeated_and_completed_join_is_not() {
    let node = Node::start(|_| {}).await;
    let day = Duration::from_secs(86_400);
    let token = node.cluster.create_join_token(1, day).await;
    let token = token.expect("a token").to_string();
    let file = node.folder.join("token");
    std::fs::write(&file, &token).expect("writes");
    let blank = Config {
        data_dir: node.folder.join("second"),
        cluster: "127.0.0.1:0".parse().expect("an address"),
        ..Config::default()
    };
    let by_file = Config {
        join: vec![node.cluster.address().to_string()],
        bootstrap_token_file: Some(file),
        ..blank.clone()
    };
    assert_eq!(prepared(&by_file).await, Ok(()));
    let files = Files::new(&blank.data_dir);
    let joined = files.node().expect("whole").expect("a member");

    for missing in ["tls/node.pem", "tls/ca.key"] {
        let path = blank.data_dir.join(missing);
        std::fs::remove_file(path).expect("as when it was cut short");
    }
    assert_eq!(prepared(&by_file).await, Ok(()));
    let again = files.node().expect("whole").expect("a member");
    assert_eq!(
        again.node, joined.node,
        "its use of the token was spent before"
    );

    let garbled = Config {
        join_token: Some("garbled".to_owned()),
        ..blank.clone()
    };
    assert_eq!(prepared(&garbled).await, Ok(()), "it needs none");
    let awaits = Config {
        await_join: true,
        ..blank
    };
    assert_eq!(prepared(&awaits).await, Ok(()));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rewritten_token_file_is_used_for_the_next_join_attempt() {
    let node = Node::start(|_| {}).await;
    let token = node
        .cluster
        .create_join_token(1, Duration::from_secs(86_400));
    let token = token.await.expect("a token");
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await;
    let silent = silent.expect("listens");
    let old = JoinToken {
        addresses: vec![silent.local_addr().expect("is bound").to_string()],
        ..token.clone()
    };
    let file = node.folder.join("token");
    std::fs::write(&file, old.to_string()).expect("writes");
    let config = Config {
        data_dir: node.folder.join("second"),
        cluster: "127.0.0.1:0".parse().expect("an address"),
        join: old.addresses,
        bootstrap_token_file: Some(file.clone()),
        ..Config::default()
    };
    let write = async {
        // A connection shows that the node has read the old token.
        let connected = silent.accept().await.expect("is asked");
        std::fs::write(&file, token.to_string()).expect("writes");
        drop((connected, silent));
    };
    let (joined, ()) = tokio::join!(prepared(&config), write);
    assert_eq!(joined, Ok(()));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_join_token_is_refused_and_the_bootstrap_token_file_is_deleted() {
    let beside = |config: &mut Config| {
        config.bootstrap_token_file = Some(config.data_dir.with_file_name("token"));
    };
    let node = Node::start(beside).await;
    let file = node.folder.join("token");
    let written = std::fs::read_to_string(&file).expect("the first node writes it");
    let first = JoinToken::parse(&written).expect("a token");
    let mut cluster = client(&node).await;
    let request = proto::CreateJoinTokenRequest::default();
    let made = cluster.create_join_token(request).await;
    let made = made.expect("makes one").into_inner();
    let list = async |cluster: &mut ClusterClient<Channel>| {
        let listed = cluster.list_join_tokens(proto::ListJoinTokensRequest {});
        let listed = listed.await.expect("lists").into_inner().tokens;
        let listed = listed.into_iter().map(|it| (it.id, it.uses_left));
        listed.collect::<std::collections::BTreeMap<_, _>>()
    };
    let both = [(first.id.to_string(), 64), (made.id.clone(), 1)];
    assert_eq!(list(&mut cluster).await, both.into());
    for id in [first.id.to_string(), made.id.clone()] {
        let request = proto::RevokeJoinTokenRequest { id };
        let revoked = cluster.revoke_join_token(request.clone()).await;
        revoked.expect("withdraws");
        let again = cluster.revoke_join_token(request).await;
        assert_eq!(code(again).0, Code::NotFound);
    }
    assert_eq!(list(&mut cluster).await, [].into());
    eventually("the file is removed", async || !file.exists()).await;
    let late = Config {
        data_dir: node.folder.join("second"),
        cluster: "127.0.0.1:0".parse().expect("an address"),
        join_token: Some(made.token),
        ..Config::default()
    };
    let refused = prepared(&late).await.expect_err("refused");
    assert!(
        refused.contains("does not recognise the join token"),
        "{refused}"
    );
    let request = proto::RevokeJoinTokenRequest { id: "7".to_owned() };
    let refused = cluster.revoke_join_token(request).await;
    assert_eq!(code(refused).0, Code::InvalidArgument);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_ends_a_drain_only_if_no_permanent_one_has_come_before_or_after_it() {
    let first = Node::start(|_| {}).await;
    let second = events::joined(&first).await;
    let (id, who) = (second.cluster.node(), &"test");
    let is_drained = || second.cluster.directory().nodes[&id].value.state == NodeState::Draining;
    for permanent in [
        &[false][..],
        &[false, true],
        &[true, false],
        &[false, false],
    ] {
        for is_permanent in permanent {
            eventually("the drain is accepted", async || match is_permanent {
                true => operate::drain_node(&first.broker, who, id).await.is_ok(),
                false => maintenance::drain(&second.broker, who).await.is_ok(),
            })
            .await;
            eventually("the node is drained", async || is_drained()).await;
        }
        maintenance::end_after_restart(&second.broker).await;
        assert_eq!(is_drained(), permanent.contains(&true), "{permanent:?}");
        let resumed = operate::resume_node(&second.broker, who, id).await;
        resumed.expect("resumes");
    }
    second.stop().await;
    first.stop().await;
}

/// The futures are polled in turn, so the steps of both operations alternate in the log.
#[tokio::test(flavor = "multi_thread")]
async fn permanent_drain_outlasts_a_concurrent_stop_hook_and_a_concurrent_restart() {
    let first = Node::start(|_| {}).await;
    let second = events::joined(&first).await;
    let (broker, id, who) = (&second.broker, second.cluster.node(), &"test");
    let hook = async || maintenance::drain(broker, who).await.is_ok();
    let permanent = async || operate::drain_node(broker, who, id).await.is_ok();
    for round in 0..20 {
        if round % 2 == 0 {
            eventually("both drains are accepted", async || {
                tokio::join!(permanent(), hook()) == (true, true)
            })
            .await;
        } else {
            eventually("the hook is accepted", hook).await;
            eventually("the drain is accepted", async || {
                tokio::join!(permanent(), maintenance::end_after_restart(broker)).0
            })
            .await;
        }
        maintenance::end_after_restart(broker).await;
        let state = second.cluster.directory().nodes[&id].value.state;
        assert_eq!(state, NodeState::Draining, "round {round}");
        let resumed = operate::resume_node(broker, who, id).await;
        resumed.expect("resumes");
    }
    second.stop().await;
    first.stop().await;
}
