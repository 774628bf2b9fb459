//! Creates, verifies and lists backups of all definitions. A backup is a directory named
//! `warren-<cluster>-<UTC time>` with `definitions.json` and `manifest.json`.
//!
//! Invariants:
//! - A backup is named `.part-..` until it has been written, synced and read back.
//! - An old backup is deleted only after a newer one of the same cluster has been verified.
//! - Names from callers are never interpreted as paths.
//!
//! These functions block on the disk. Call them on a background thread while holding
//! [`Backups::job`].

mod files;
mod manifest;
pub mod peers;
mod schedule;
mod stamp;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use warren_broker_core::interchange::{Exported, FILE_BYTES_MAX, Scope, parse};
use warren_cluster::tls::ClusterId;

use self::files::{DEFINITIONS, PartialBackup};
use self::manifest::{FileSum, Manifest};
use crate::broker::Broker;
use crate::definitions::export;
use crate::exclusive_job::ExclusiveJob;

pub use schedule::run;

const FAILED: &str = "warren_backup_failed_total";
const LAST_SUCCESS: &str = "warren_backup_last_success_timestamp_seconds";
const DAY_MS: u64 = 24 * 3_600_000;
/// No backup takes as long: whoever began it has died.
const PART_LIFE: Duration = Duration::from_millis(DAY_MS);

/// What is known of a backup.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Info {
    pub name: String,
    pub created_ms: u64,
    pub bytes: u64,
    pub objects: u64,
    /// Why its manifest cannot be read.
    pub fault: Option<String>,
}

/// Why something cannot be done with backups.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("'{name}' is not a valid backup name; see `warren backup list`")]
    Name { name: String },
    #[error("there is no backup '{name}' in {}", folder.display())]
    Unknown { name: String, folder: PathBuf },
    #[error("{name}: {}", faults.join("; "))]
    Damaged { name: String, faults: Vec<String> },
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
}

/// The backups of a node's cluster.
pub struct Backups {
    broker: Arc<Broker>,
    folder: PathBuf,
    cluster: ClusterId,
}

impl Backups {
    pub fn of(broker: &Arc<Broker>) -> Self {
        describe_counter!(FAILED, "Failed backups.");
        describe_gauge!(LAST_SUCCESS, "Unix time of the last successful backup.");
        counter!(FAILED).increment(0);
        let config = broker.config();
        let folder = config.backup.folder.clone();
        let folder = folder.unwrap_or_else(|| config.data_dir.join("backups"));
        Self {
            broker: Arc::clone(broker),
            folder,
            cluster: broker.lane().cluster(),
        }
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Of those who make or verify backups.
    pub fn job(&self) -> &Arc<ExclusiveJob> {
        &self.broker.backup_job
    }

    /// Makes a backup, reads it back, and deletes those that have become too old.
    pub fn create(&self) -> Result<Info, Error> {
        let made = self.write();
        match &made {
            Ok(info) => {
                note_success(info.created_ms);
                tracing::info!(
                    backup = info.name,
                    objects = info.objects,
                    bytes = info.bytes,
                    "backup created"
                );
                self.prune(info);
            }
            Err(error) => {
                counter!(FAILED).increment(1);
                tracing::error!(%error, folder = %self.folder.display(), "backup failed");
                let me = Some(self.broker.lane().node());
                let text = format!("a backup failed: {error}");
                self.broker.events().tell("backup-failed", me, None, text);
            }
        }
        made
    }

    /// All that are there, the oldest first; of any cluster.
    pub fn list(&self) -> Result<Vec<Info>, Error> {
        let mut found: Vec<_> = files::names(&self.folder)?
            .into_iter()
            .map(|name| self.info(name))
            .collect();
        found.sort_unstable_by(|a, b| (a.created_ms, &a.name).cmp(&(b.created_ms, &b.name)));
        Ok(found)
    }

    /// Reads a backup back; gives what is wrong with it.
    pub fn verify(&self, name: &str) -> Result<(Info, Vec<String>), Error> {
        let folder = self.path(name)?;
        let faults = faults(&folder);
        Ok((self.info(name.to_owned()), faults))
    }

    /// The definitions of a backup that is as it was written.
    pub fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        let folder = self.path(name)?;
        let damaged = |faults| Error::Damaged {
            name: name.to_owned(),
            faults,
        };
        let manifest = Manifest::read(&folder).map_err(|fault| damaged(vec![fault]))?;
        let file = definitions(&folder, &manifest);
        let file = file.map_err(|fault| damaged(vec![fault]))?;
        let faults = manifest.faults_of(DEFINITIONS, &file);
        if faults.is_empty() {
            Ok(file)
        } else {
            Err(damaged(faults))
        }
    }

    fn path(&self, name: &str) -> Result<PathBuf, Error> {
        if stamp::of_name(name).is_none() {
            let name = name.to_owned();
            return Err(Error::Name { name });
        }
        let path = self.folder.join(name);
        if !path.is_dir() {
            return Err(Error::Unknown {
                name: name.to_owned(),
                folder: self.folder.clone(),
            });
        }
        Ok(path)
    }

    fn info(&self, name: String) -> Info {
        let read = Manifest::read(&self.folder.join(&name));
        let stamped = stamp::of_name(&name).unwrap_or(0);
        match read {
            Ok(manifest) => Info {
                name,
                created_ms: manifest.created_ms,
                bytes: manifest.files.iter().map(|file| file.bytes).sum(),
                objects: manifest.objects,
                fault: None,
            },
            Err(fault) => Info {
                name,
                created_ms: stamped,
                bytes: 0,
                objects: 0,
                fault: Some(fault),
            },
        }
    }

    /// What only this node gives names to.
    fn part_prefix(&self) -> String {
        format!(".part-{}-{}-", self.cluster, self.broker.lane().node())
    }

    fn write(&self) -> Result<Info, Error> {
        files::make_folder(&self.folder)?;
        let prefix = self.part_prefix();
        files::remove_parts(&self.folder, &prefix, Duration::ZERO);
        // Those of other nodes, which may be at work in the same folder, or be gone for good.
        let of_cluster = format!(".part-{}-", self.cluster);
        files::remove_parts(&self.folder, &of_cluster, PART_LIFE);
        let created_ms = self.broker.lane().now().wall.0;
        let stamp = stamp::of_time(created_ms);
        let part = PartialBackup::new(self.folder.join(format!("{prefix}{stamp}")))?;
        let (sum, exported) = self.write_definitions(&part)?;
        let (bytes, objects) = (sum.bytes, exported.objects);
        let cluster_name = self.broker.cluster_name();
        let cluster = stamp::file_name(&cluster_name);
        let manifest = Manifest {
            cluster: self.cluster.to_string(),
            cluster_name,
            node: self.broker.config().node_name.clone(),
            created: stamp::readable(created_ms),
            created_ms,
            objects,
            notes: exported.notes,
            files: vec![sum],
            ..Manifest::default()
        };
        manifest.write(&part)?;
        let name = format!("warren-{cluster}-{stamp}");
        let faults = faults(part.path());
        if !faults.is_empty() {
            return Err(Error::Damaged { name, faults });
        }
        part.publish(&self.folder, &name)?;
        Ok(Info {
            name,
            created_ms,
            bytes,
            objects,
            fault: None,
        })
    }

    fn write_definitions(&self, part: &PartialBackup) -> Result<(FileSum, Exported), Error> {
        let mut file = part.create(DEFINITIONS)?;
        let internal_exchanges = true;
        let exported = export(
            &self.broker,
            Scope::Cluster,
            internal_exchanges,
            &mut |piece| file.write(piece),
        );
        // The scope is the whole cluster, which is always there.
        let exported = exported.unwrap_or_default();
        Ok((file.finish()?, exported))
    }

    /// Deletes what is older than it need be, now that `newest` is there and verified. As many as
    /// there are days stay in any case: by a clock that is ahead all are old.
    fn prune(&self, newest: &Info) {
        let days = self.broker.config().backup.keep_days;
        let until = newest.created_ms.saturating_sub(u64::from(days) * DAY_MS);
        let found = match self.list() {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(%error, "cannot list backups to delete the expired ones");
                return;
            }
        };
        let is_ours = |info: &&Info| info.fault.is_none() && self.is_ours(&info.name);
        let ours = found.iter().rev().filter(is_ours).skip(days as usize);
        for old in ours.filter(|info| info.created_ms < until) {
            let gone = self.folder.join(format!("{}old", self.part_prefix()));
            match files::remove(&self.folder.join(&old.name), &gone) {
                Ok(()) => {
                    tracing::info!(backup = old.name.as_str(), "expired backup deleted");
                }
                Err(error) => tracing::warn!(%error, "cannot delete an expired backup"),
            }
        }
    }

    fn is_ours(&self, name: &str) -> bool {
        let manifest = Manifest::read(&self.folder.join(name));
        manifest.is_ok_and(|manifest| manifest.cluster == self.cluster.to_string())
    }

    /// When the newest of this cluster was made, by what is on disk.
    fn newest_ms(&self) -> Option<u64> {
        let found = self.list().ok()?;
        let whole = found.iter().filter(|info| info.fault.is_none());
        // One that was made while the clock was ahead would stand for all until then.
        let now = self.broker.lane().now().wall.0;
        let mut past = whole.rev().filter(|info| info.created_ms <= now);
        let newest = past.find(|info| self.is_ours(&info.name))?;
        note_success(newest.created_ms);
        Some(newest.created_ms)
    }
}

/// Not the latest that was ever told: one of a clock that was ahead would stand for all.
fn note_success(created_ms: u64) {
    gauge!(LAST_SUCCESS).set((created_ms / 1000) as f64);
}

/// The file with the definitions, however long it was when it was written.
fn definitions(folder: &Path, manifest: &Manifest) -> Result<Vec<u8>, String> {
    let limit = manifest.bytes_of(DEFINITIONS).max(FILE_BYTES_MAX as u64);
    files::read(&folder.join(DEFINITIONS), limit)
}

/// What is wrong with a backup's files.
fn faults(folder: &Path) -> Vec<String> {
    let manifest = match Manifest::read(folder) {
        Ok(manifest) => manifest,
        Err(fault) => return vec![fault],
    };
    let file = match definitions(folder, &manifest) {
        Ok(file) => file,
        Err(fault) => return vec![fault],
    };
    let mut faults = manifest.faults_of(DEFINITIONS, &file);
    if faults.is_empty()
        && let Err(error) = parse(&file, None).and_then(|found| found.check())
    {
        faults.push(format!("{DEFINITIONS} cannot be read: {error}"));
    }
    faults
}
