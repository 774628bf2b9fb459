//! Creates, verifies and lists backups. A backup is a directory named `warren-<cluster>-<UTC time>`
//! with `definitions.json` and `manifest.json`, in a [`BackupStore`]. It may also have
//! `link_states` and `messages`.
//!
//! Invariants:
//! - The manifest is written last, after the other files have been read back.
//! - An old backup is deleted only after a newer one of the same cluster has been verified.
//! - Backups of other clusters are never deleted.
//! - Names from callers are never interpreted as paths.

mod definitions;
mod encryption;
mod export;
pub mod jobs;
mod link_states;
mod manifest;
mod messages;
mod monitor;
mod parts;
pub mod peers;
mod read;
mod scan;
mod schedule;
mod selection;
mod stamp;
mod write;

use std::sync::Arc;
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use tokio::time::Instant;
use warren_cluster::task::{BoxFuture, spawn};
use warren_cluster::tls::ClusterId;

pub use self::definitions::{definitions_to_restore, links_to_restore};
pub use self::encryption::Warning;
pub use self::manifest::Messages;
use self::messages::Saving;
pub use self::messages::import_retained;
pub use self::selection::Selection;
use crate::broker::Broker;
use crate::broker::backup_state::BackupState;
pub use crate::broker::backup_state::{Status, overdue_hours};
use crate::exclusive_job::{Busy, ExclusiveJob, Held};
use crate::lock::lock;
use crate::storage::{self, BackupStore};

const FAILED: &str = "warren_backup_failed_total";
const LAST_SUCCESS: &str = "warren_backup_last_success_timestamp_seconds";
const LAST_WITH_MESSAGES: &str = "warren_backup_messages_last_success_timestamp_seconds";
/// The log of a node needs free segments in addition to its disk limit.
const SPARE_SEGMENTS: u64 = 4;
const DAY_MS: u64 = 24 * 3_600_000;
const SCHEDULE: &str = "the schedule";
const SCHEDULE_WAIT: Duration = Duration::from_secs(30);
const JOB_PERIOD: Duration = Duration::from_millis(50);

/// The summary of a backup, from its manifest.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Info {
    pub name: String,
    pub created_ms: u64,
    pub bytes: u64,
    pub objects: u64,
    /// Whether another cluster created it.
    pub is_foreign: bool,
    /// Why its manifest cannot be read.
    pub fault: Option<String>,
    #[serde(default)]
    pub is_encrypted: bool,
    pub messages: Option<Messages>,
    /// Why a configured key does not prove that the backup is unchanged.
    pub warning: Option<Warning>,
    /// The name that its cluster had. Empty if it is unknown.
    #[serde(default)]
    pub cluster_name: String,
    #[serde(default)]
    pub has_link_states: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("'{name}' is not a valid backup name; see `warren backup list`")]
    Name { name: String },
    #[error("there is no backup '{name}' in {location}")]
    Unknown { name: String, location: String },
    #[error("{name}: {}", faults.join("; "))]
    Damaged { name: String, faults: Vec<String> },
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Key(String),
    /// The shards cannot do their part.
    #[error("{0}")]
    Cluster(String),
    #[error(transparent)]
    Storage(#[from] storage::Error),
    #[error(transparent)]
    Busy(#[from] Busy),
    #[error("cannot write the temporary files of the restore in {directory}: {cause}")]
    Temporary {
        directory: String,
        cause: std::io::Error,
    },
    #[error("node {node}: {cause}")]
    Peer { node: u64, cause: String },
    #[error("the backup task ended unexpectedly: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

impl Error {
    fn damaged(name: &str, fault: String) -> Self {
        let (name, faults) = (name.to_owned(), vec![fault]);
        Self::Damaged { name, faults }
    }
}

/// The backups in this node's store. [`peers`] adds those in other nodes' directories.
#[derive(Clone)]
pub struct Backups {
    broker: Arc<Broker>,
    cluster: ClusterId,
    store: BackupStore,
    /// Read unencrypted backups although a key is configured.
    allows_unencrypted: bool,
    /// A larger definitions file is read in parts.
    whole_bytes_max: u64,
}

/// Creates the daily backups and monitors the storage, for as long as it is polled.
pub async fn run(backups: Arc<Backups>) {
    tokio::join!(schedule::run(&backups), monitor::run(&backups));
}

impl Backups {
    pub fn of(broker: &Arc<Broker>) -> Self {
        describe_counter!(FAILED, "Failed backups.");
        describe_gauge!(LAST_SUCCESS, "Unix time of the last successful backup.");
        describe_gauge!(
            LAST_WITH_MESSAGES,
            "Unix time of the last backup with messages."
        );
        counter!(FAILED).increment(0);
        Self {
            broker: Arc::clone(broker),
            cluster: broker.lane().cluster(),
            store: broker.backups.store.clone(),
            allows_unencrypted: false,
            whole_bytes_max: storage::OBJECT_BYTES_MAX as u64,
        }
    }

    /// A copy for a caller that has chosen whether to trust unencrypted backups.
    #[must_use]
    pub fn allowing_unencrypted(&self, allows_unencrypted: bool) -> Self {
        Self {
            allows_unencrypted,
            ..self.clone()
        }
    }

    /// The disk space that a backup or a restore must leave free for the node.
    fn spare_disk_bytes(&self) -> u64 {
        let segments = SPARE_SEGMENTS * u64::from(self.broker.config().storage.segment_bytes);
        self.broker.limits().disk_free.saturating_add(segments)
    }

    /// A copy that reads smaller files in parts too, so that tests need no large backup.
    #[must_use]
    pub fn in_parts_above(&self, whole_bytes_max: u64) -> Self {
        Self {
            whole_bytes_max,
            ..self.clone()
        }
    }

    pub fn store(&self) -> &BackupStore {
        &self.store
    }

    /// Held while a backup is created or verified.
    pub fn job(&self) -> &Arc<ExclusiveJob> {
        &self.state().job
    }

    /// Waits for a scheduled backup, which a caller cannot foresee. The first one runs at startup.
    async fn take_job(&self, what: &'static str, who: &str) -> Result<Held, Busy> {
        let until = Instant::now() + SCHEDULE_WAIT;
        loop {
            match self.job().take(what, who) {
                Err(busy) if busy.who == SCHEDULE && Instant::now() < until => {
                    tokio::time::sleep(JOB_PERIOD).await;
                }
                taken => return taken,
            }
        }
    }

    /// The result of the latest checks. This does not access the storage.
    pub fn status(&self) -> Status {
        lock(&self.state().status).clone()
    }

    /// Creates a backup of the definitions. The work continues if the caller is cancelled.
    pub fn create<'a>(&'a self, who: &'a str) -> BoxFuture<'a, Result<Info, Error>> {
        Box::pin(async move {
            let (held, backups) = (self.take_job("a backup", who).await?, self.clone());
            let created = spawn(async move {
                let _held = held;
                backups.write_and_prune(None).await
            });
            created.await?
        })
    }

    /// Writes a backup and reads it back. Then deletes expired backups and unused packs.
    async fn write_and_prune(&self, messages: Option<Saving<'_>>) -> Result<Info, Error> {
        let created = self.write(messages).await;
        self.report(&created);
        let pruned = match &created {
            Ok(info) => self.prune(info).await,
            Err(_) => Ok(()),
        };
        if let Err(error) = pruned.and(self.delete_unused_packs().await) {
            tracing::warn!(%error, "cannot delete expired backups");
            self.state().failed.notify_one();
        }
        created
    }

    fn report(&self, created: &Result<Info, Error>) {
        match created {
            Ok(info) => {
                self.set_newest(Some(info.created_ms));
                if info.messages.is_some() {
                    self.set_newest_with_messages(Some(info.created_ms));
                }
                if let Some(fault) = info.messages.and_then(Messages::fault) {
                    self.report_failure(&fault);
                }
                tracing::info!(
                    backup = info.name,
                    objects = info.objects,
                    bytes = info.bytes,
                    messages = info.messages.map(|it| it.count),
                    "backup created"
                );
            }
            Err(error) => {
                self.report_failure(&error.to_string());
                self.state().failed.notify_one();
            }
        }
    }

    fn report_failure(&self, error: &str) {
        counter!(FAILED).increment(1);
        tracing::error!(%error, folder = self.store().location(), "backup failed");
        let me = Some(self.broker.lane().node());
        let text = format!("a backup failed: {error}");
        self.broker
            .events()
            .publish_event("backup-failed", me, None, text);
    }

    /// The value can decrease, because a backup from a clock that was ahead must not count.
    fn set_newest(&self, created_ms: Option<u64>) {
        lock(&self.state().status).newest_ms = created_ms;
        if let Some(created_ms) = created_ms {
            gauge!(LAST_SUCCESS).set((created_ms / 1000) as f64);
        }
    }

    /// The metric exists only with daily message backups, because its alert expects them.
    fn set_newest_with_messages(&self, created_ms: Option<u64>) {
        lock(&self.state().status).newest_messages_ms = created_ms;
        if let Some(created_ms) = created_ms.filter(|_| self.has_daily_messages()) {
            gauge!(LAST_WITH_MESSAGES).set((created_ms / 1000) as f64);
        }
    }

    pub fn has_daily_messages(&self) -> bool {
        let config = &self.broker.config().backup;
        config.messages && config.time.is_some()
    }

    fn state(&self) -> &BackupState {
        &self.broker.backups
    }

    fn now_ms(&self) -> u64 {
        self.broker.lane().now().wall.0
    }
}
