//! Lists, reads and verifies the backups in this node's store.
//!
//! Invariant: a storage that does not respond causes an error, and never a report of corruption.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use warren_broker_core::interchange::{FILE_BYTES_MAX, parse};

use super::encryption::{self, Key};
use super::link_states::LINK_STATES;
use super::manifest::{self, FileSum, Hasher, MANIFEST, Manifest};
use super::write::marked_backup;
use super::{Backups, Error, Info, stamp};
use crate::background;
use crate::storage::{self, Kind};

const CONCURRENT_READS: usize = 8;
const PART_BYTES: u64 = 4 << 20;
pub(super) const TOO_LARGE_TO_SEND: &str = "the backup is too large to send to another node";

/// A part of a backup, or the description of its fault.
pub(super) type Checked<T> = Result<Result<T, String>, Error>;

impl Backups {
    /// The backups of all clusters, oldest first.
    pub async fn list(&self) -> Result<Vec<Info>, Error> {
        let reads = stream::iter(self.names().await?).map(|name| self.info(name));
        let found: Vec<_> = reads.buffered(CONCURRENT_READS).try_collect().await?;
        let mut found = Vec::from_iter(found.into_iter().flatten());
        found.sort_unstable_by(|a, b| (a.created_ms, &a.name).cmp(&(b.created_ms, &b.name)));
        Ok(found)
    }

    /// Reads a backup and returns its faults. It checks only the lengths of the packs with the
    /// messages, because reading them takes a [job](super::jobs).
    pub async fn verify(&self, name: &str, who: &str) -> Result<(Info, Vec<String>), Error> {
        let _held = self.take_job("a backup verification", who).await?;
        let manifest = self.existing_manifest(name).await?;
        let info = self.describe(name.to_owned(), &manifest);
        let mut faults = match manifest {
            Ok(manifest) => self.faults_of_files(name, &manifest).await?,
            Err(fault) => vec![fault],
        };
        faults.extend(info.messages.and_then(super::Messages::fault));
        Ok((info, faults))
    }

    async fn faults_of_files(&self, name: &str, manifest: &Manifest) -> Result<Vec<String>, Error> {
        let mut faults = Vec::from_iter(self.fault_of_definitions(name, manifest).await?);
        if manifest.messages.is_some() {
            faults.extend(self.faults_of_message_files(name, manifest).await?);
        }
        Ok(faults)
    }

    /// Compares a stored file with its checksum, and holds only one part of it in memory.
    pub(super) async fn read_back(&self, name: &str, sum: &FileSum) -> Checked<()> {
        let files = self.store().list(name).await?;
        let Some(file) = files.iter().find(|it| it.name == sum.name) else {
            return Ok(Err(format!("{} is missing", sum.name)));
        };
        let path = format!("{name}/{}", sum.name);
        let mut hasher = Hasher::new();
        for start in (0..file.bytes).step_by(PART_BYTES as usize) {
            let range = start..file.bytes.min(start + PART_BYTES);
            let part = match self.store().get_range(&path, range).await {
                Ok(part) => part,
                Err(error) => return fault_of(&sum.name, error).map(Err),
            };
            let hash = move || {
                hasher.update(&part);
                hasher
            };
            hasher = background::spawn(hash).await?;
        }
        Ok(sum.compare(&hasher.finish(&sum.name)))
    }

    /// The definitions file of a backup whose checksums are correct.
    pub async fn read(&self, name: &str) -> Result<(Info, Bytes), Error> {
        let manifest = self.existing_manifest(name).await?;
        let info = self.describe(name.to_owned(), &manifest);
        let file = match manifest {
            Ok(manifest) => self.definitions(name, &manifest).await?,
            Err(fault) => Err(fault),
        };
        Ok((info, file.map_err(|fault| Error::damaged(name, fault))?))
    }

    /// Finds this cluster's newest backup, and updates the status and the metric.
    pub(super) async fn refresh_newest(&self) -> Result<(), Error> {
        let (before, newest) = (self.status(), self.newest(|_| true).await?);
        let newest = newest.map(|it| it.created_ms);
        // A backup that was completed meanwhile may be missing from the list.
        if self.status().newest_ms == before.newest_ms {
            self.set_newest(newest);
        }
        if self.has_daily_messages() {
            let newest = self.newest(|it| it.messages.is_some()).await?;
            if self.status().newest_messages_ms == before.newest_messages_ms {
                self.set_newest_with_messages(newest.map(|it| it.created_ms));
            }
        }
        Ok(())
    }

    /// This cluster's newest backup for which `is_wanted` is true.
    pub(super) async fn newest(&self, is_wanted: fn(&Info) -> bool) -> Result<Option<Info>, Error> {
        let mut names = self.names().await?;
        names.sort_by_cached_key(|name| stamp::of_name(name));
        while let Some(name) = names.pop() {
            // A backup from the future was created while the clock was ahead.
            let counts =
                |it: &Info| it.is_ours() && it.created_ms <= self.now_ms() && is_wanted(it);
            if let Some(info) = self.info(name).await?.filter(counts) {
                return Ok(Some(info));
            }
        }
        Ok(None)
    }

    /// The names of backups, without those that are being written or deleted.
    async fn names(&self) -> Result<Vec<String>, Error> {
        let entries = self.store().list("").await?;
        let marked = BTreeSet::from_iter(entries.iter().filter_map(|it| marked_backup(&it.name)));
        let mut names = Vec::new();
        for name in entries.iter().map(|it| it.name.as_str()) {
            if stamp::of_name(name).is_some()
                && (!marked.contains(name) || self.has_manifest(name).await?)
            {
                names.push(name.to_owned());
            }
        }
        Ok(names)
    }

    pub(super) async fn has_manifest(&self, name: &str) -> Result<bool, Error> {
        let files = self.store().list(name).await?;
        Ok(files.iter().any(|it| it.name == MANIFEST))
    }

    async fn info(&self, name: String) -> Result<Option<Info>, Error> {
        let manifest = self.manifest(&name).await?;
        // Some S3 services keep listing a directory for a while after its last object is deleted.
        let is_empty = async || self.store().list(&name).await.is_ok_and(|it| it.is_empty());
        let is_gone = manifest.is_err() && is_empty().await;
        Ok((!is_gone).then(|| self.describe(name, &manifest)))
    }

    pub(super) fn describe(&self, name: String, manifest: &Result<Manifest, String>) -> Info {
        let (stamped, read) = (stamp::of_name(&name).unwrap_or(0), manifest.as_ref().ok());
        Info {
            has_link_states: read.is_some_and(|it| it.sum_of(LINK_STATES).is_ok()),
            warning: read.and_then(|it| self.authenticate(&name, it).ok()?),
            cluster_name: read.map(|it| it.cluster_name.clone()).unwrap_or_default(),
            name,
            created_ms: read.map_or(stamped, |it| it.created_ms),
            bytes: read.map_or(0, |it| it.files.iter().map(|file| file.bytes).sum()),
            objects: read.map_or(0, |it| it.objects),
            is_foreign: read.is_some_and(|it| it.cluster != self.cluster.to_string()),
            fault: manifest.as_ref().err().cloned(),
            is_encrypted: read.is_some_and(|it| it.key.is_some()),
            messages: read.and_then(|it| it.messages),
        }
    }

    pub(super) async fn existing_manifest(&self, name: &str) -> Checked<Manifest> {
        if stamp::of_name(name).is_none() {
            let name = name.to_owned();
            return Err(Error::Name { name });
        }
        if self.store().list(name).await?.is_empty() {
            let (name, location) = (name.to_owned(), self.store().location());
            return Err(Error::Unknown { name, location });
        }
        self.manifest(name).await
    }

    pub(super) async fn manifest(&self, name: &str) -> Checked<Manifest> {
        let file = self.file(name, MANIFEST, manifest::BYTES_LIMIT).await?;
        let manifest = file.and_then(|it| Manifest::decode(&it));
        Ok(manifest.and_then(|it| self.authenticate(name, &it).map(|_| it)))
    }

    async fn definitions(&self, name: &str, manifest: &Manifest) -> Checked<Bytes> {
        if self.large_file(name, manifest)?.is_some() {
            return Err(Error::Invalid(TOO_LARGE_TO_SEND.to_owned()));
        }
        let key = self.key_of(name, manifest)?;
        self.listed_file((name, manifest), manifest.definitions(), key)
            .await
    }

    /// Reads a file that the manifest lists, compares its checksum and decrypts it.
    pub(super) async fn listed_file(
        &self,
        (name, manifest): (&str, &Manifest),
        file: &str,
        key: Option<Key>,
    ) -> Checked<Bytes> {
        let limit = manifest.bytes_of(file).max(FILE_BYTES_MAX as u64);
        let (bytes, sum) = (self.file(name, file, limit).await?, manifest.sum_of(file));
        let label = manifest.label(name, file);
        let open = move || {
            let (bytes, sum) = (bytes?, sum?);
            sum.check(&bytes)?;
            let opened = encryption::open(key.as_ref(), &label, bytes);
            let cause = "cannot be decrypted, because it or the manifest was modified";
            opened.ok_or_else(|| format!("{} {cause}", sum.name))
        };
        Ok(background::spawn(open).await?)
    }

    /// Checks that the definitions and link states match the manifest and can be imported.
    pub(super) async fn fault_of_definitions(
        &self,
        name: &str,
        manifest: &Manifest,
    ) -> Result<Option<String>, Error> {
        let check = |file: Bytes| {
            let checked = parse(&file, None).and_then(|it| it.check());
            checked.map_err(|error| format!("definitions.json cannot be read: {error}"))
        };
        let fault = if let Some(file) = self.large_file(name, manifest)? {
            background::spawn(move || file.fault()).await?
        } else {
            let file = self.definitions(name, manifest).await?;
            background::spawn(move || file.and_then(check).err()).await?
        };
        match fault {
            None => Ok(self.link_states(name, manifest).await?.err()),
            fault => Ok(fault),
        }
    }

    async fn file(&self, name: &str, file: &str, limit: u64) -> Checked<Bytes> {
        match self.store().get(&format!("{name}/{file}"), limit).await {
            Ok(bytes) => Ok(Ok(bytes)),
            Err(error) if error.cause.kind == Kind::TooLarge => {
                Ok(Err(format!("{file} exceeds the limit of {limit} bytes")))
            }
            Err(error) => fault_of(file, error).map(Err),
        }
    }
}

/// Describes why a file cannot be read, unless the storage gave no usable response.
pub(super) fn fault_of(file: &str, error: storage::Error) -> Result<String, Error> {
    match error.cause.kind {
        Kind::Missing => Ok(format!("{file} is missing")),
        Kind::TooLarge | Kind::Refused | Kind::Denied => {
            Ok(format!("{file} cannot be read: {}", error.cause.text))
        }
        Kind::Unavailable => Err(error.into()),
    }
}

impl Info {
    /// Whether its manifest proves that this cluster created it.
    pub(super) fn is_ours(&self) -> bool {
        self.fault.is_none() && !self.is_foreign
    }
}
