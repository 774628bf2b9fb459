//! Keeps a node apart from peers that are older than the previous release (decision 0192).
//!
//! Invariants:
//! - At its first start with this release, a node refuses to open its log if such a peer responds.
//! - Until the cluster has the newest version, a node links only with peers that it has checked.
//!   An old peer therefore never receives log entries that it would apply by other rules.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;
use warren_cluster_core::ids::NodeId;
use warren_cluster_core::members::{CLUSTER_VERSION, Directory, OLDEST_CLUSTER_VERSION};

use crate::join::Addresses;
use crate::local;
use crate::membership::error::{Error, OLDEST_RELEASE};
use crate::net::grpc;
use crate::proto::node_v1::DescribeRequest;
use crate::proto::node_v1::node_client::NodeClient;
use crate::tls::{Credentials, Files};

/// The longest delay of a first start by a peer that neither responds nor refuses the connection.
const START_TIMEOUT: Duration = Duration::from_millis(1500);
/// The time limit of a running node's query, which a busy peer must be able to meet.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a peer that is down or too old is queried again.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The interval between two errors about the same peer.
const LOG_PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Release {
    Supported,
    TooOld,
}

/// Asks a peer for its version. Returns `None` if the peer does not report one in time.
async fn query(
    credentials: &Credentials,
    (node, addresses): (NodeId, &[String]),
    within: Duration,
) -> Option<Release> {
    let dial = credentials.grpc_to(Some(node)).ok()?;
    let call = async {
        let channel = grpc::connect(addresses, &dial, within).await.ok()?;
        Some(NodeClient::new(channel).describe(DescribeRequest {}).await)
    };
    match timeout(within, call).await.ok()?? {
        Ok(response) => {
            // Any release claims version 1 while it lacks the CA key, but only 0.5.0 and later
            // ones report their peers.
            let report = response.into_inner();
            let is_old = report.version < OLDEST_CLUSTER_VERSION && report.peers.is_none();
            Some(if is_old {
                Release::TooOld
            } else {
                Release::Supported
            })
        }
        // A node that has just joined refuses all callers until a link has brought it the rows.
        // Its admission has checked its version.
        Err(status) if status.code() == Code::PermissionDenied && node > credentials.node() => {
            Some(Release::Supported)
        }
        Err(_) => None,
    }
}

/// Checks the peers of the data directory `dir`, before this release opens its log for the first
/// time. Later starts are not refused, because one forgotten node could then block all restarts.
///
/// # Errors
/// If a running peer is too old for a rolling upgrade, or the directory cannot be read.
pub async fn refuse_old_peers(dir: &Path) -> Result<(), Error> {
    let peers = local::peers_before_upgrade(dir)?;
    // The start restores or reports missing keys later.
    let Ok(Some(keys)) = Files::new(dir).node() else {
        return Ok(());
    };
    let credentials = Arc::new(Credentials::new(&keys)?);
    let has_just_joined = !local::log::is_written(dir)?;
    let others = peers.into_iter().filter(|it| it.0 != keys.node);
    let mut queries = JoinSet::from_iter(others.map(|(node, addresses)| {
        let credentials = Arc::clone(&credentials);
        async move {
            let release = query(&credentials, (node, &addresses), START_TIMEOUT).await;
            (node, addresses.join(", "), release)
        }
    }));
    while let Some(result) = queries.join_next().await {
        match result {
            Ok((node, address, Some(Release::TooOld))) => {
                return Err(Error::OldPeer { node, address });
            }
            // Nodes that join together would otherwise wait for each other's timeout.
            Ok((.., Some(Release::Supported))) if has_just_joined => break,
            _ => {}
        }
    }
    Ok(())
}

/// Whether a member may not have been upgraded. The newest version needs every member's report.
pub(crate) fn may_have_old_peers(directory: &Directory) -> bool {
    let cluster = directory.cluster.as_ref();
    cluster.is_some_and(|row| row.value.version < CLUSTER_VERSION)
}

/// Selects the peers with which this node may link.
pub(crate) struct VersionGate {
    credentials: Arc<Credentials>,
    supported: BTreeSet<NodeId>,
    /// The peers that have a query in flight.
    queried: BTreeSet<NodeId>,
    queries: JoinSet<(NodeId, Option<Release>)>,
    logged_at: BTreeMap<NodeId, Instant>,
}

impl VersionGate {
    pub(crate) fn new(credentials: Arc<Credentials>) -> Self {
        Self {
            credentials,
            supported: BTreeSet::new(),
            queried: BTreeSet::new(),
            queries: JoinSet::new(),
            logged_at: BTreeMap::new(),
        }
    }

    /// Returns the peers that are not too old, and begins a query for each of the other ones.
    pub(crate) fn filter(&mut self, directory: &Directory, peers: &Addresses) -> Addresses {
        if !may_have_old_peers(directory) {
            return peers.clone();
        }
        let is_supported = |it: &(NodeId, Vec<String>)| self.supported.contains(&it.0);
        let (allowed, unchecked): (Addresses, Addresses) =
            peers.iter().cloned().partition(is_supported);
        for (node, addresses) in unchecked {
            if !self.queried.insert(node) {
                continue;
            }
            let credentials = Arc::clone(&self.credentials);
            self.queries.spawn(async move {
                let release = query(&credentials, (node, &addresses), QUERY_TIMEOUT).await;
                if release != Some(Release::Supported) {
                    sleep(RETRY_PAUSE).await;
                }
                (node, release)
            });
        }
        allowed
    }

    /// Waits until a query has ended. The caller must then call [`Self::filter`] again.
    pub(crate) async fn next_result(&mut self) {
        let Some(Ok((node, release))) = self.queries.join_next().await else {
            return std::future::pending().await;
        };
        self.queried.remove(&node);
        match release {
            Some(Release::Supported) => _ = self.supported.insert(node),
            Some(Release::TooOld) => self.log_old_peer(node),
            None => {}
        }
    }

    fn log_old_peer(&mut self, node: NodeId) {
        let last = self.logged_at.get(&node);
        if last.is_none_or(|at| at.elapsed() >= LOG_PERIOD) {
            self.logged_at.insert(node, Instant::now());
            tracing::error!(
                %node,
                "another node runs a release before {OLDEST_RELEASE}, so this node does not link \
                 with it; stop that node, and start it with the same release as this node"
            );
        }
    }
}

#[cfg(test)]
mod tests;
