//! Writes and deletes backups. Both take several steps, and a bucket cannot rename a directory.
//!
//! A marker object therefore exists for as long as either is in progress. A marked directory
//! without a manifest is not listed, and a later backup of the same cluster deletes it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use warren_broker_core::topology::Topology;

use super::encryption::{self, Key};
use super::link_states::{self, LINK_STATES};
use super::manifest::{FileSum, MANIFEST, Manifest};
use super::messages::{Saving, Snapshot};
use super::{Backups, DAY_MS, Error, Info, SCHEDULE, stamp};
use crate::background;
use crate::storage::Entry;

/// A running backup renews its marker, so the node that wrote an older one has stopped.
const MARKER_LIFETIME: Duration = Duration::from_millis(DAY_MS);

/// A backup that is being written.
pub(super) struct Draft {
    pub(super) name: String,
    pub(super) manifest: Manifest,
    pub(super) key: Option<Key>,
}

/// The backup that a marker named `.part-<cluster id>-<node>-<backup>` refers to.
pub(super) fn marked_backup(key: &str) -> Option<&str> {
    let backup = &key[key.find("-warren-")? + 1..];
    (key.starts_with(".part-") && stamp::of_name(backup).is_some()).then_some(backup)
}

impl Backups {
    pub(super) async fn write(&self, messages: Option<Saving<'_>>) -> Result<Info, Error> {
        self.delete_abandoned(&self.store().list("").await?).await;
        let key = self.keys()?.into_iter().next();
        let before = Arc::clone(&self.broker.topology());
        let links = background::spawn(move || link_states::encode(&before)).await?;
        let snapshot = match messages {
            Some(_) => Some(Snapshot::take(&self.broker).await?),
            None => None,
        };
        let (created_ms, topology) = match &snapshot {
            Some(snapshot) => (snapshot.time_ms, Arc::clone(&snapshot.topology)),
            None => (self.now_ms(), Arc::clone(&self.broker.topology())),
        };
        let mut manifest = self.new_manifest(created_ms);
        manifest.set_format(key.as_ref(), messages.is_some());
        let cluster = stamp::file_name(&manifest.cluster_name);
        let name = format!("warren-{cluster}-{}", stamp::of_time(created_ms));
        let marker = self.mark(&name).await?;
        let draft = Draft {
            name: name.clone(),
            manifest,
            key,
        };
        let files = (topology, links);
        let written = tokio::select! {
            written = self.write_files(draft, files, snapshot.zip(messages)) => written,
            never = self.renew_marker(&name) => match never {},
        };
        warn_of_leftovers(self.remove_marker(&marker).await);
        written
    }

    /// Deletes what this node was writing when it stopped, without waiting for the next backup.
    pub(super) async fn delete_unfinished(&self) -> Result<(), Error> {
        let (entries, prefix) = (self.store().list("").await?, self.marker_prefix());
        if entries.iter().any(|it| it.name.starts_with(&prefix))
            && let Ok(_held) = self.job().take("a cleanup of backups", SCHEDULE)
        {
            self.delete_abandoned(&entries).await;
            warn_of_leftovers(self.delete_unused_packs().await);
        }
        Ok(())
    }

    /// `entries` lists the root of the store. The caller must hold the node's backup job.
    async fn delete_abandoned(&self, entries: &[Entry]) {
        for entry in entries.iter().filter(|it| self.is_abandoned(it)) {
            if entry.is_directory {
                // Up to 0.2.0, this was a directory with the files of an unfinished backup.
                let deleted = self.store().delete_directory(&entry.name).await;
                warn_of_leftovers(deleted.map_err(Error::from));
            } else {
                warn_of_leftovers(self.remove_marker(&entry.name).await);
            }
        }
    }

    /// Keeps other nodes from taking a long backup for abandoned.
    async fn renew_marker(&self, name: &str) -> Infallible {
        loop {
            tokio::time::sleep(MARKER_LIFETIME / 24).await;
            if let Err(error) = self.mark(name).await {
                tracing::warn!(%error, "cannot renew the marker of the running backup");
            }
        }
    }

    fn new_manifest(&self, created_ms: u64) -> Manifest {
        Manifest {
            cluster: self.cluster.to_string(),
            cluster_name: self.broker.cluster_name(),
            node: self.broker.config().node_name.clone(),
            created: stamp::readable(created_ms),
            created_ms,
            ..Manifest::default()
        }
    }

    /// Stores a file of the backup, and adds it to the manifest.
    pub(super) async fn put_file(
        &self,
        draft: &mut Draft,
        (file, contents): (&str, Vec<u8>),
        key: Option<Key>,
    ) -> Result<(), Error> {
        let (name, label) = (file.to_owned(), draft.manifest.label(&draft.name, file));
        let seal = move || {
            let sealed = encryption::seal(key.as_ref(), &label, contents);
            (FileSum::of(&name, &sealed), sealed)
        };
        let (sum, sealed) = background::spawn(seal).await?;
        draft.manifest.files.push(sum);
        let path = format!("{}/{file}", draft.name);
        Ok(self.store().put(&path, sealed.into()).await?)
    }

    async fn write_files(
        &self,
        mut draft: Draft,
        (topology, links): (Arc<Topology>, Option<Vec<u8>>),
        messages: Option<(Snapshot, Saving<'_>)>,
    ) -> Result<Info, Error> {
        self.put_definitions(&mut draft, topology).await?;
        if let Some(links) = links {
            let key = draft.key.clone();
            self.put_file(&mut draft, (LINK_STATES, links), key).await?;
        }
        if let Some((snapshot, saving)) = messages {
            self.save_messages(&mut draft, snapshot, saving).await?;
        }
        draft.manifest.complete(&draft.name, draft.key.as_ref());
        let Draft { name, manifest, .. } = draft;
        let mut faults = Vec::from_iter(self.link_states(&name, &manifest).await?.err());
        for sum in &manifest.files {
            if sum.name == manifest.definitions() {
                faults.extend(self.read_back(&name, sum).await?.err());
            }
        }
        if manifest.messages.is_some() {
            faults.extend(self.faults_of_message_files(&name, &manifest).await?);
        }
        if !faults.is_empty() {
            return Err(Error::Damaged { name, faults });
        }
        let path = format!("{name}/{MANIFEST}");
        self.store().put(&path, manifest.encode()).await?;
        match self.manifest(&name).await? {
            Err(fault) => {
                self.store().delete(&path).await?;
                Err(Error::damaged(&name, fault))
            }
            manifest => Ok(self.describe(name, &manifest)),
        }
    }

    /// Deletes expired backups, now that `newest` is verified. One backup per day of retention is
    /// kept in any case, because all backups seem expired to a clock that is far ahead. The newest
    /// backup with messages is kept too, because a backup of only definitions does not replace it.
    pub(super) async fn prune(&self, newest: &Info) -> Result<(), Error> {
        let days = self.broker.config().backup.keep_days;
        let until = newest.created_ms.saturating_sub(u64::from(days) * DAY_MS);
        let mut ours = self.list().await?;
        ours.retain(Info::is_ours);
        let with_messages = ours.iter().rfind(|it| it.messages.is_some()).cloned();
        ours.truncate(ours.len().saturating_sub(days as usize));
        ours.retain(|it| it.created_ms < until && with_messages.as_ref() != Some(it));
        let mut outcome = Ok(());
        for old in ours {
            // One backup that cannot be deleted must not keep the others.
            outcome = outcome.and(self.delete(&old.name).await);
        }
        outcome
    }

    async fn delete(&self, name: &str) -> Result<(), Error> {
        let marker = self.mark(name).await?;
        self.store().delete(&format!("{name}/{MANIFEST}")).await?;
        self.remove_marker(&marker).await?;
        tracing::info!(backup = name, "expired backup deleted");
        Ok(())
    }

    fn marker_prefix(&self) -> String {
        format!(".part-{}-{}-", self.cluster, self.broker.lane().node())
    }

    async fn mark(&self, name: &str) -> Result<String, Error> {
        let marker = format!("{}{name}", self.marker_prefix());
        self.store().put(&marker, Bytes::from("\n")).await?;
        Ok(marker)
    }

    /// Other nodes may be working in the same store, so their markers must be old.
    fn is_abandoned(&self, entry: &Entry) -> bool {
        let age = entry.modified.and_then(|it| it.elapsed().ok());
        entry.name.starts_with(&self.marker_prefix())
            || (entry.name.starts_with(&format!(".part-{}-", self.cluster))
                && age.is_some_and(|age| age >= MARKER_LIFETIME))
    }

    /// Deletes a marker, and before that its backup unless the backup is complete.
    async fn remove_marker(&self, marker: &str) -> Result<(), Error> {
        if let Some(backup) = marked_backup(marker)
            && !self.has_manifest(backup).await?
        {
            self.store().delete_directory(backup).await?;
        }
        Ok(self.store().delete(marker).await?)
    }
}

/// The next backup tries again, so this failure does not fail the current one.
fn warn_of_leftovers(cleanup: Result<(), Error>) {
    if let Err(error) = cleanup {
        tracing::warn!(%error, "cannot delete the temporary files of a backup");
    }
}
