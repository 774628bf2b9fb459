//! The log's disk interface, expressed as operations and completions.
//!
//! The log relies on these guarantees:
//! - Every operation completes exactly once, with its token, in any order.
//! - An operation that depends on another is issued only after the other has completed.
//! - `Create`, `Rename` and `Remove` complete after the directory is synced. A `Write` with `sync`
//!   completes after the file's data is synced. A checkpoint file may be lost in a power failure
//!   until it is renamed.
//! - The driver never retries a failed operation.

use std::fmt;

use bytes::Bytes;

use crate::ids::{Index, ReplicaId, SegmentId, ShardId};
pub use crate::log::contents::Contents;
use crate::log::{CopyLabel, Position};

/// A file in a lane's directory. Its name on disk is its `Display` form.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FileName {
    Segment(SegmentId),
    /// A complete, durable checkpoint.
    Checkpoint {
        shard: ShardId,
        number: u64,
    },
    /// A checkpoint that is being written. It is discarded after a crash.
    CheckpointPart {
        shard: ShardId,
        number: u64,
    },
    /// An empty file. It says that the compacted bodies from this position on include a part of a
    /// replica's copy.
    PartialCopy {
        label: CopyLabel,
        from: Position,
    },
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Segment(id) if id.is_compacted() => {
                write!(f, "survivors-{:010}.segment", id.number())
            }
            Self::Segment(id) => write!(f, "log-{:010}.segment", id.number()),
            Self::Checkpoint { shard, number } => write!(f, "shard-{shard}-{number}.checkpoint"),
            Self::CheckpointPart { shard, number } => write!(f, "shard-{shard}-{number}.part"),
            Self::PartialCopy { label, from } => {
                let CopyLabel {
                    shard,
                    replica,
                    epoch,
                    index,
                } = label;
                let (replica, from) = (replica.0, from.as_u64());
                write!(f, "shard-{shard}-{replica}-{epoch}-{index}-{from}.copy")
            }
        }
    }
}

impl FileName {
    /// Parses a file's name. Returns `None` if the file does not belong to the log.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let found = Self::parse_loosely(name)?;
        (found.to_string() == name).then_some(found)
    }

    fn parse_loosely(name: &str) -> Option<Self> {
        let (stem, kind) = name.rsplit_once('.')?;
        if kind == "segment" {
            let (series, number) = stem.split_once('-')?;
            let number: u32 = number.parse().ok()?;
            let id = match series {
                "log" => SegmentId(number),
                "survivors" => SegmentId::compacted(number),
                _ => return None,
            };
            return (id.number() == number && !id.is_memory()).then_some(Self::Segment(id));
        }
        let (shard, number) = stem.strip_prefix("shard-")?.split_once('-')?;
        let shard = ShardId(shard.parse().ok()?);
        if kind == "copy" {
            let mut words = number.split('-').map(str::parse);
            let mut next = || words.next()?.ok();
            let label = CopyLabel {
                shard,
                replica: ReplicaId(next()?),
                epoch: u32::try_from(next()?).ok()?,
                index: Index(next()?),
            };
            let from = Position::from_u64(next()?);
            return Some(Self::PartialCopy { label, from });
        }
        let number = number.parse().ok()?;
        match kind {
            "checkpoint" => Some(Self::Checkpoint { shard, number }),
            "part" => Some(Self::CheckpointPart { shard, number }),
            _ => None,
        }
    }
}

/// Matches a completion to its operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Token(pub u64);

/// A disk operation for the driver to perform.
#[derive(Clone, Debug)]
pub enum Op {
    /// Creates or replaces the file, and writes `zeroed` bytes of zeros. It then syncs the file and
    /// the directory, except for an unfinished checkpoint.
    Create {
        file: FileName,
        zeroed: u64,
        token: Token,
    },
    /// Writes from `offset`, extending the file if necessary. In the main log, some bytes after the
    /// write may become zeros.
    Write {
        file: FileName,
        offset: u64,
        contents: Contents,
        /// Whether the write completes only after `fdatasync`.
        sync: bool,
        /// The log does not expect to read these bytes, so they need not enter the page cache.
        uncached: bool,
        token: Token,
    },
    /// Reads `len` bytes, or fewer if the file ends earlier.
    Read {
        file: FileName,
        offset: u64,
        len: u32,
        token: Token,
    },
    /// Renames a file, replaces any file with the new name, and syncs the directory.
    Rename {
        from: FileName,
        to: FileName,
        token: Token,
    },
    /// Removes a file. It succeeds if the file does not exist.
    Remove { file: FileName, token: Token },
}

/// The disk thread that performs an operation. Separate threads keep slow operations from delaying
/// the log's sync. Writes keep their order only within one queue, and reads keep no order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Queue {
    /// Writes to the main log.
    Log,
    /// Slow operations that no client waits for.
    Bulk,
    Read,
}

impl Op {
    #[must_use]
    pub fn token(&self) -> Token {
        match self {
            Self::Create { token, .. }
            | Self::Write { token, .. }
            | Self::Read { token, .. }
            | Self::Rename { token, .. }
            | Self::Remove { token, .. } => *token,
        }
    }

    /// The operation's file. For a rename it is the new name.
    #[must_use]
    pub fn file(&self) -> FileName {
        match self {
            Self::Create { file, .. }
            | Self::Write { file, .. }
            | Self::Read { file, .. }
            | Self::Rename { to: file, .. }
            | Self::Remove { file, .. } => *file,
        }
    }

    #[must_use]
    pub fn queue(&self) -> Queue {
        match self {
            Self::Write {
                file: FileName::Segment(id),
                ..
            } if !id.is_compacted() => Queue::Log,
            Self::Read { .. } => Queue::Read,
            _ => Queue::Bulk,
        }
    }
}

/// The result of a disk operation.
#[derive(Clone, Debug)]
pub struct Completion {
    pub token: Token,
    pub result: Result<Data, DiskError>,
}

/// The output of a successful operation.
#[derive(Clone, Debug)]
pub enum Data {
    Done,
    /// The bytes of a `Read`.
    Bytes(Bytes),
}

/// The reason why a disk operation failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DiskError {
    #[error("no space left on the device")]
    Full,
    #[error("{0}")]
    Io(String),
}

/// Blocking access to the disk, for recovery at startup, when no client waits for the lane.
pub trait RecoveryDisk {
    /// Lists the log's files with their lengths in bytes, after making their names durable.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError>;

    /// Reads `len` bytes from `offset`, or fewer if the file ends earlier.
    ///
    /// # Errors
    /// Fails if the file does not exist or cannot be read.
    fn read(&mut self, file: FileName, offset: u64, len: usize) -> Result<Bytes, DiskError>;

    /// Writes the bytes, creating or extending the file if necessary.
    ///
    /// # Errors
    /// Fails if the disk is full or the write fails.
    fn write(&mut self, file: FileName, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;

    /// Makes the file's name durable, and everything that this process has written to it.
    ///
    /// # Errors
    /// Fails if the sync fails. The node must not start then.
    fn sync(&mut self, file: FileName) -> Result<(), DiskError>;

    /// Shortens the file to at most `len` bytes, and syncs it.
    ///
    /// # Errors
    /// Fails on an I/O error. The node must not start then.
    fn truncate(&mut self, file: FileName, len: u64) -> Result<(), DiskError>;

    /// Removes the file if it exists.
    ///
    /// # Errors
    /// Fails on an I/O error. The node must not start then.
    fn remove(&mut self, file: FileName) -> Result<(), DiskError>;
}
