//! Joins blocks into packs, and uploads a few packs at a time. Each one is read back and compared.

use bytes::Bytes;
use metrics::{counter, describe_counter};
use tokio::task::JoinSet;

use super::block::{self, BLOCK_BYTES};
use super::catalog::BlockPlace;
use super::packs::{self, PackList, PackUse};
use crate::background;
use crate::backup::encryption::Key;
use crate::backup::write::Draft;
use crate::backup::{Backups, Error};

const UPLOADED: &str = "warren_backup_uploaded_bytes_total";
const PACK_BYTES: usize = 8 << 20;
const UPLOADS_MAX: usize = 3;

pub(super) struct PackWriter {
    backups: Backups,
    backup: String,
    key: Option<Key>,
    /// The time and the snapshot of the backup.
    origin: (u64, u64),
    open: Vec<u8>,
    uploads: JoinSet<Result<(), Error>>,
    written: PackList,
}

impl PackWriter {
    pub(super) fn new(backups: &Backups, draft: &Draft, snapshot: u64) -> Self {
        describe_counter!(UPLOADED, "Bytes of messages that backups have stored.");
        Self {
            backups: backups.clone(),
            backup: draft.name.clone(),
            key: draft.key.clone(),
            origin: (draft.manifest.created_ms, snapshot),
            open: Vec::new(),
            uploads: JoinSet::new(),
            written: PackList::new(),
        }
    }

    fn open_name(&self) -> String {
        packs::name(self.origin.0, self.origin.1, self.written.len() as u32)
    }

    pub(super) async fn add(&mut self, block: Vec<u8>, messages: u64) -> Result<BlockPlace, Error> {
        let mut place = BlockPlace {
            pack: self.open_name(),
            offset: self.open.len() as u64,
            messages,
            ..BlockPlace::default()
        };
        let (mut open, key) = (std::mem::take(&mut self.open), self.key.clone());
        let seal = move || {
            let sealed = block::seal(block, &mut place, key.as_ref());
            if open.is_empty() {
                open.reserve(PACK_BYTES + 2 * BLOCK_BYTES);
            }
            open.extend_from_slice(&sealed);
            (open, place)
        };
        let place;
        (self.open, place) = background::spawn(seal).await?;
        if self.open.len() >= PACK_BYTES {
            self.close().await?;
        }
        Ok(place)
    }

    async fn close(&mut self) -> Result<(), Error> {
        self.await_uploads(UPLOADS_MAX - 1).await?;
        let (name, pack) = (self.open_name(), std::mem::take(&mut self.open));
        let (bytes, used) = (pack.len() as u64, 0);
        self.check_space(bytes).await?;
        let directory = packs::directory(&self.backups.cluster.to_string());
        let upload = upload(
            self.backups.clone(),
            self.backup.clone(),
            format!("{directory}/{name}"),
            pack.into(),
        );
        self.uploads.spawn(upload);
        self.written.insert(name, PackUse { bytes, used });
        Ok(())
    }

    /// The directory may be on the data disk, where a backup must not cause a disk alarm.
    async fn check_space(&self, bytes: u64) -> Result<(), Error> {
        let (store, spare) = (self.backups.store(), self.backups.spare_disk_bytes());
        match store.free_bytes().await {
            Some(free) if free.saturating_sub(UPLOADS_MAX as u64 * bytes) < spare => {
                Err(Error::Cluster(format!(
                    "{} has only {free} bytes free, and a backup leaves {spare} bytes to the \
                     node; free some space, or store backups elsewhere",
                    store.location()
                )))
            }
            _ => Ok(()),
        }
    }

    async fn await_uploads(&mut self, remaining: usize) -> Result<(), Error> {
        while self.uploads.len() > remaining
            && let Some(done) = self.uploads.join_next().await
        {
            done??;
        }
        Ok(())
    }

    /// Returns the new packs when all are stored.
    pub(super) async fn finish(&mut self) -> Result<PackList, Error> {
        if !self.open.is_empty() {
            self.close().await?;
        }
        self.await_uploads(0).await?;
        Ok(std::mem::take(&mut self.written))
    }

    /// Waits for the uploads of a failed backup, so that its cleanup finds all packs.
    pub(super) async fn abandon(mut self) {
        while self.uploads.join_next().await.is_some() {}
    }
}

async fn upload(backups: Backups, name: String, path: String, pack: Bytes) -> Result<(), Error> {
    let bytes = pack.len() as u64;
    backups.store().put(&path, pack.clone()).await?;
    let stored = backups.store().get_range(&path, 0..bytes).await?;
    if background::spawn(move || stored != pack).await? {
        let faults = vec![format!("{path} was read back with other contents")];
        return Err(Error::Damaged { name, faults });
    }
    counter!(UPLOADED).increment(bytes);
    Ok(())
}
