//! Saves, verifies and restores the messages of a backup (decision 0083).
//!
//! Messages are stored in *blocks*, and blocks in *packs*, which all backups of a cluster share.
//! A backup has a *catalog* for each shard, which says where the messages of each queue are.
//!
//! Invariants:
//! - A pack is never changed, and is deleted only when no backup lists it.
//! - A catalog is complete, so a backup does not need the directory of an earlier one.
//! - Memory use depends on the size of one catalog, and not on the size of the messages.

mod block;
mod catalog;
mod conflicts;
mod expiring_queues;
mod import;
mod mqtt;
mod pack_writer;
mod packs;
mod restore;
mod save;
mod shards;
mod source;
mod streams;
mod submit;
mod targets;

pub use import::import_retained;
pub use restore::RestoreOptions;
pub(super) use save::Saving;
pub(super) use shards::Snapshot;
pub(super) use source::Source;
pub(super) use streams::summary;
