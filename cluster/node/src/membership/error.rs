//! Errors from joining a cluster and from starting a member's services.

use std::path::PathBuf;

use warren_cluster_core::ids::NodeId;

use crate::join::JoinError;
use crate::tls;

/// The release of `OLDEST_CLUSTER_VERSION`.
pub(crate) const OLDEST_RELEASE: &str = "0.5.0";

/// Why a node cannot join or start its cluster services.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Tls(#[from] tls::Error),
    #[error(transparent)]
    TempDir(#[from] crate::local::error::Error),
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The data directory is not empty. Its data must not be mixed with another cluster's
    /// definitions.
    #[error("cannot join with data directory {}: {cause}", dir.display())]
    NotBlank { dir: PathBuf, cause: String },
    #[error("data directory {}: {cause}", dir.display())]
    Foreign { dir: PathBuf, cause: String },
    #[error(
        "node {node} at {address} runs a release before {OLDEST_RELEASE}, from which a rolling \
         upgrade is not supported. This node has not changed its data. Stop all nodes, and then \
         start them with this release. To avoid downtime, upgrade all nodes to {OLDEST_RELEASE} \
         first"
    )]
    OldPeer { node: NodeId, address: String },
    #[error("cannot bootstrap the cluster: {0}")]
    NotBootstrapped(String),
    #[error(
        "cannot reach the definitions leader within {seconds} s; check that a majority of nodes is \
         running"
    )]
    NotReady { seconds: u64 },
    #[error("clustering was already started for this lane")]
    Started,
    #[error("the cluster is unavailable: {0}")]
    Unavailable(String),
    #[error("{0}")]
    Discovery(String),
}
