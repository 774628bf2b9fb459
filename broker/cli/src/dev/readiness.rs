//! Waits until all shards of the development cluster have their replicas and clients can connect.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::timeout;
use tonic::transport::Channel;
use warren_cluster::grpc;
use warren_cluster::tls::{self, Files};

use crate::health::is_open;
use warren_api::admin_v1 as proto;
use warren_api::admin_v1::cluster_client::ClusterClient;

/// The interval between two status requests, and the time limit for each.
const PERIOD: Duration = Duration::from_millis(250);
const LIMIT: Duration = Duration::from_secs(5);

/// A node's addresses, and the data directory with the administrator certificate.
pub(super) struct NodeAddress {
    pub(super) address: String,
    pub(super) amqp: SocketAddr,
    pub(super) data: PathBuf,
}

impl NodeAddress {
    /// Connects to the admin API. Returns `None` while the node does not respond.
    pub(super) async fn connect(&self) -> Option<Channel> {
        let keys = Files::new(&self.data).admin().ok().flatten()?;
        let dial = tls::admin_client(&keys).ok()?;
        let addresses = std::slice::from_ref(&self.address);
        grpc::connect(addresses, &dial, LIMIT).await.ok()
    }
}

/// Waits until one node reports that all of `nodes` are reachable and every shard has its replicas,
/// and until all nodes accept clients.
pub(super) async fn wait(nodes: Vec<NodeAddress>) {
    let mut period = tokio::time::interval(PERIOD);
    loop {
        for node in &nodes {
            period.tick().await;
            let status = timeout(LIMIT, status_of(node)).await.ok().flatten();
            let is_settled = status.is_some_and(|status| is_settled(&status, nodes.len()));
            if is_settled && accept_clients(&nodes).await {
                return;
            }
        }
    }
}

/// A node serves the admin API before it opens its AMQP port.
async fn accept_clients(nodes: &[NodeAddress]) -> bool {
    for node in nodes {
        if timeout(LIMIT, is_open(node.amqp)).await != Ok(true) {
            return false;
        }
    }
    true
}

fn is_settled(status: &proto::ClusterStatusResponse, nodes: usize) -> bool {
    let reachable_nodes = status.nodes.iter().filter(|node| node.reachable).count();
    reachable_nodes == nodes && status.nodes.len() == nodes && status.settled
}

/// `None` while the node does not respond.
async fn status_of(node: &NodeAddress) -> Option<proto::ClusterStatusResponse> {
    let mut client = ClusterClient::new(node.connect().await?);
    let status = client.cluster_status(proto::ClusterStatusRequest {}).await;
    Some(status.ok()?.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_is_ready_only_if_all_nodes_are_reachable_and_it_has_settled() {
        let status = |reachable: &[bool], settled| proto::ClusterStatusResponse {
            nodes: reachable
                .iter()
                .map(|reachable| proto::NodeStatus {
                    reachable: *reachable,
                    ..proto::NodeStatus::default()
                })
                .collect(),
            settled,
            ..proto::ClusterStatusResponse::default()
        };
        assert!(is_settled(&status(&[true; 3], true), 3));
        assert!(!is_settled(&status(&[true; 3], false), 3));
        assert!(
            !is_settled(&status(&[true; 2], true), 3),
            "one has not joined"
        );
        assert!(!is_settled(&status(&[true, true, false], true), 3));
    }
}
