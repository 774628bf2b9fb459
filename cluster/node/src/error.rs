//! Errors from opening a data directory.

use std::path::PathBuf;

/// What stands in the way of a start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("data directory {} is in use by {}", folder.display(), holder(*pid))]
    Locked { folder: PathBuf, pid: Option<u32> },
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("local store of data directory {}: {cause}", folder.display())]
    Store { folder: PathBuf, cause: String },
    /// The folder belongs to another version, or was made with other options.
    #[error("data directory {}: {cause}", folder.display())]
    Foreign { folder: PathBuf, cause: String },
    /// A start without it would vote as if nothing had ever been confirmed.
    #[error(
        "the log is missing: {} does not exist or is empty. Check that its disk is mounted. If the \
         disk is lost, remove this node from its cluster and start it with an empty data directory",
        folder.display()
    )]
    LogMissing { folder: PathBuf },
    /// The data conflicts with what other nodes have seen.
    #[error(
        "{cause}. The node does not start while {} exists. To replace the node, run `warren node \
         remove --force` on another node and join with an empty data directory. To use this data \
         instead, see \"Disaster recovery\" in the manual",
        file.display()
    )]
    Quarantined { file: PathBuf, cause: String },
    /// What is on disk cannot be trusted: the log or a checkpoint is damaged.
    #[error("cannot recover {}: {cause}", folder.display())]
    Recovery { folder: PathBuf, cause: String },
    #[error("shards did not start within {seconds} s, because the disk does not respond")]
    Stalled { seconds: u64 },
}

fn holder(pid: Option<u32>) -> String {
    pid.map_or_else(
        || "another process".to_owned(),
        |pid| format!("process {pid}"),
    )
}
