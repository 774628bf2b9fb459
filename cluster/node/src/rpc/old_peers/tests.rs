//! Tests the check of peers against a server that reports a chosen version.

use std::sync::atomic::{AtomicU32, Ordering};

use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};
use warren_cluster_core::ids::{ReplicaId, Time};
use warren_cluster_core::members::{Cluster as ClusterRow, Versioned};
use warren_cluster_core::rows::Version;

use super::*;
use crate::local::{LANES, Local, Membership};
use crate::net::grpc::Routes;
use crate::net::listener::{Listener, Port};
use crate::proto::node_v1 as proto;
use crate::proto::node_v1::node_server::{Node, NodeServer};
use crate::testing::{Cluster, TempDir, wall_clock};

const PEER: NodeId = NodeId(1);
const ME: NodeId = NodeId(2);
const OLD: u32 = OLDEST_CLUSTER_VERSION - 1;

/// A peer that responds only to `Describe`.
struct Peer {
    version: AtomicU32,
    reports_peers: bool,
}

type Reply<T> = Result<Response<T>, Status>;

fn unused<T>() -> Reply<T> {
    Err(Status::unimplemented("the test does not use this call"))
}

#[tonic::async_trait]
impl Node for Peer {
    type WatchStream = BoxStream<proto::WatchResponse>;
    type AskStream = BoxStream<proto::AskResponse>;

    async fn describe(&self, _: Request<DescribeRequest>) -> Reply<proto::DescribeResponse> {
        Ok(Response::new(proto::DescribeResponse {
            version: self.version.load(Ordering::Relaxed),
            peers: self.reports_peers.then(proto::Peers::default),
            ..proto::DescribeResponse::default()
        }))
    }

    async fn look(&self, _: Request<proto::LookRequest>) -> Reply<proto::LookResponse> {
        unused()
    }

    async fn dismiss(&self, _: Request<proto::DismissRequest>) -> Reply<proto::DismissResponse> {
        unused()
    }

    async fn leave(&self, _: Request<proto::LeaveRequest>) -> Reply<proto::LeaveResponse> {
        unused()
    }

    async fn recover(&self, _: Request<proto::RecoverRequest>) -> Reply<proto::RecoverResponse> {
        unused()
    }

    async fn watch(&self, _: Request<proto::WatchRequest>) -> Reply<Self::WatchStream> {
        unused()
    }

    async fn ask(&self, _: Request<proto::AskRequest>) -> Reply<Self::AskStream> {
        unused()
    }
}

/// A member's data directory that this release has not opened, and the member's running peer.
struct Rig {
    dir: TempDir,
    credentials: Arc<Credentials>,
    peer: Arc<Peer>,
    peers: Addresses,
    port: Port,
}

impl Rig {
    async fn new(version: u32, reports_peers: bool) -> Self {
        let cluster = Cluster::new(7);
        let peer = Arc::new(Peer {
            version: version.into(),
            reports_peers,
        });
        let routes = Routes::new(NodeServer::from_arc(Arc::clone(&peer)));
        let address = "127.0.0.2:0".parse().expect("an address");
        let listener = Listener::bind(address).await.expect("binds");
        let keys = cluster.keys(PEER.0, wall_clock());
        let port = listener.start_standalone(&keys.certificate, &keys.key, routes, QUERY_TIMEOUT);
        let port = port.expect("starts");
        let peers = vec![(PEER, vec![port.address().to_string()])];

        let dir = TempDir::new("old-peers");
        let membership = Membership {
            cluster: cluster.id(),
            node: ME,
            shards: 1,
            replica: Some(ReplicaId::new(ME, 1)),
            peers: peers.clone(),
        };
        local::adopt(dir.path(), &membership).expect("writes");
        let keys = cluster.keys(ME.0, wall_clock());
        Files::new(dir.path()).store_node(&keys).expect("writes");
        Self {
            dir,
            credentials: Arc::new(Credentials::new(&keys).expect("credentials")),
            peer,
            peers,
            port,
        }
    }
}

fn directory(version: u32) -> Directory {
    let value = ClusterRow {
        id: 7,
        version,
        name: String::new(),
        shards: 1,
        created_at: Time(0),
    };
    let version = Version(1);
    Directory {
        cluster: Some(Versioned { value, version }),
        ..Directory::default()
    }
}

#[tokio::test]
async fn first_start_is_refused_only_while_an_old_peer_is_running() {
    let rig = Rig::new(OLD, false).await;
    let refused = refuse_old_peers(rig.dir.path()).await;
    let text = refused.expect_err("the peer is too old").to_string();
    for part in ["node 1 at 127.0.0.2:", "before 0.5.0", "Stop all nodes"] {
        assert!(text.contains(part), "{text}");
    }
    rig.port.stop().await;
    refuse_old_peers(rig.dir.path()).await.expect("it is down");
}

#[tokio::test]
async fn previous_release_is_accepted_even_while_it_claims_version_1() {
    for version in [OLDEST_CLUSTER_VERSION, 1] {
        let rig = Rig::new(version, true).await;
        refuse_old_peers(rig.dir.path()).await.expect("is recent");
    }
}

#[tokio::test]
async fn old_peer_does_not_prevent_the_restart_of_an_upgraded_node() {
    let rig = Rig::new(OLD, false).await;
    drop(Local::open(rig.dir.path(), 1, LANES).expect("opens"));
    refuse_old_peers(rig.dir.path()).await.expect("is upgraded");
}

#[tokio::test]
async fn old_peer_gets_no_link_until_it_is_upgraded() {
    let rig = Rig::new(OLD, false).await;
    let mut gate = VersionGate::new(Arc::clone(&rig.credentials));
    let upgrading = directory(OLDEST_CLUSTER_VERSION);
    assert_eq!(gate.filter(&upgrading, &rig.peers), []);
    gate.next_result().await;
    assert!(gate.logged_at.contains_key(&PEER));
    assert_eq!(gate.filter(&upgrading, &rig.peers), []);

    rig.peer.version.store(CLUSTER_VERSION, Ordering::Relaxed);
    gate.next_result().await;
    assert_eq!(gate.filter(&upgrading, &rig.peers), rig.peers);
}

#[tokio::test]
async fn cluster_of_the_newest_version_links_without_a_query() {
    let rig = Rig::new(CLUSTER_VERSION, true).await;
    let mut gate = VersionGate::new(Arc::clone(&rig.credentials));
    let upgraded = directory(CLUSTER_VERSION);
    assert_eq!(gate.filter(&upgraded, &rig.peers), rig.peers);
    assert!(gate.queries.is_empty());
}
