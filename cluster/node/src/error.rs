//! Errors from opening a data directory.

use std::path::PathBuf;

/// What stands in the way of a start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("data folder {} is in use by {}", folder.display(), holder(*pid))]
    Locked { folder: PathBuf, pid: Option<u32> },
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("local store of data folder {}: {cause}", folder.display())]
    Store { folder: PathBuf, cause: String },
    /// The folder belongs to another version, or was made with other options.
    #[error("data folder {}: {cause}", folder.display())]
    Foreign { folder: PathBuf, cause: String },
    /// A start without it would vote as if nothing had ever been confirmed.
    #[error(
        "the log is missing: {} is gone or empty. Is its disk mounted? If the disk is lost, so is \
         this node: remove it from its cluster and start it with an empty data folder",
        folder.display()
    )]
    LogMissing { folder: PathBuf },
    /// The data conflicts with what other nodes have seen.
    #[error(
        "{cause}. The node does not start while {} exists. To replace the node, run `warren node \
         remove --force` on another node and join with an empty data folder. To use this data \
         instead, see \"Disaster recovery\" in the manual",
        file.display()
    )]
    Quarantined { file: PathBuf, cause: String },
    /// What is on disk cannot be trusted: the log or a checkpoint is damaged.
    #[error("cannot recover {}: {cause}", folder.display())]
    Recovery { folder: PathBuf, cause: String },
    #[error("shards did not start within {seconds} s: the disk does not answer")]
    Stalled { seconds: u64 },
}

fn holder(pid: Option<u32>) -> String {
    pid.map_or_else(
        || "another process".to_owned(),
        |pid| format!("process {pid}"),
    )
}
